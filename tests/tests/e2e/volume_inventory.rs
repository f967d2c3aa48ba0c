//! What is on the nodes' disks decides where tasks run, and what a prune keeps.

use std::fs;

use skep_tests::volumes::{find, names, path, write_random};
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

use crate::backup_origins::{read, write};
use crate::recovery::SmallDisk;
use crate::volume_backups::Repository;
use crate::volume_moves::{LIMIT, assert_warns, skep, wait_output};

/// A service that mounts the volume `data` .
const SERVICE: &str = "{image: busybox, command: sleep 1000, stop_signal: SIGKILL, volumes: ['data:/data'], \
                       deploy: {update_config: {monitor: 500ms}}}";

pub(crate) fn deploy(manager: &Node, flags: &str, stack: &str, text: &str) -> Finished {
    let file = manager.home.join("stack.yaml");
    fs::write(&file, text).unwrap();
    skep(manager, &format!("stack deploy {flags} -c {} {stack}", file.display()))
}

fn stack_with(services: &[&str]) -> String {
    let services = Vec::from_iter(services.iter().map(|name| format!("{name}: {SERVICE}")));
    format!("services: {{{}}}\nvolumes: {{data: {{labels: {{team: shop}}}}}}\n", services.join(", "))
}

fn import(node: &Node, volume: &str, content: &str) {
    let archive = node.home.join("data.tar").display().to_string();
    skep(node, "volume create source").ok();
    write(node, "source", content);
    skep(node, &format!("volume export source -o {archive}")).ok();
    skep(node, &format!("volume import {volume} {archive}")).ok();
    skep(node, "volume rm source").ok();
}

pub(crate) fn wait_no_problems(manager: &Node) {
    wait_output(manager, "status", "No problems.");
}

#[test]
fn imported_volume_decides_the_node_and_survives_prunes() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 1);
    let [one, two, three] = [1, 2, 3].map(|number| lab.node(number));
    import(three, "shop_data", "orders");
    let deployed = deploy(one, "--atomic", "shop", &stack_with(&["web", "worker"]));
    assert!(deployed.code == 0 && !deployed.stderr.contains("WARNING"), "{deployed}");
    for service in ["shop_web", "shop_worker"] {
        assert_eq!(swarm::wait_running(one, service, 1)[0].node, "node3");
    }

    import(two, "shop_data", "other orders");
    skep(one, "volume prune -af --all-nodes").ok();
    assert_warns(&skep(two, "volume prune -af"), &["volume shop_data was kept", "mounts it"]);
    assert_eq!([read(two, "shop_data"), read(three, "shop_data")], ["other orders", "orders"]);
    wait_output(one, "status", "the one on node2 has other data");

    skep(one, "stack rm --detach=false shop").ok();
    import(one, "blog_data", "first");
    import(two, "blog_data", "second");
    assert_warns(&deploy(one, "-d", "blog", &stack_with(&["db"])), &["the task will wait", "node1, node2"]);
    wait_output(one, "service ps --no-trunc blog_db", "skep volume use-existing blog_data --from NODE");
    skep(one, "volume use-existing blog_data --from node2").ok();
    assert_eq!(swarm::wait_running(one, "blog_db", 1)[0].node, "node2");
    assert_eq!([read(one, "blog_data"), read(two, "blog_data")], ["first", "second"]);
    wait_no_problems(one);
}

#[test]
fn node_that_the_leader_has_not_reached_prunes_no_named_volume() {
    let lab = Lab::without_images(2).unwrap();
    let node = lab.node(2);
    import(node, "data", "orders");
    let table = "table ip closed { chain input { type filter hook input priority 0; tcp dport 7946 reject; }; }";
    node.namespace.tool(&["nft", table]).unwrap();
    swarm::init(lab.node(1));
    let token = skep(lab.node(1), "swarm join-token -q worker").ok();
    skep(node, &format!("swarm join --no-check --token {token} {}:2377", lab.node(1).address)).ok();
    assert_warns(&skep(node, "volume prune -af"), &["volume data was kept: the leader has not said"]);
    node.namespace.tool(&["nft", "delete table ip closed"]).unwrap();
    wait_output(node, "volume prune -af", "data");
}

/// A swarm of two nodes, of which the worker has the unused volume `shop_data`, and has heard that no service needs it.
fn swarm_with_unused_data() -> Lab {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    skep(lab.node(2), "volume create first").ok();
    wait_output(lab.node(2), "volume prune -af", "first");
    import(lab.node(2), "shop_data", "orders");
    lab
}

#[test]
fn node_whose_agent_is_dead_prunes_no_volume_that_a_deploy_names_meanwhile() {
    let lab = swarm_with_unused_data();
    let (one, two) = (lab.node(1), lab.node(2));
    skep(two, "volume create unused").ok();
    two.kill_agent();
    deploy(one, "-d", "shop", &stack_with(&["db"])).ok();
    assert_warns(&skep(two, "volume prune -af"), &["volume shop_data was kept", "not in contact with the leader"]);

    two.start_agent().unwrap();
    wait_until(LIMIT, "the leader's list of volumes", || {
        let list = fs::read_to_string(two.root.join("volumes/.kept.json")).unwrap();
        list.contains("shop_data").then_some(()).ok_or(list)
    });
    wait_output(two, "volume prune -af", "unused");
    assert_eq!(read(two, "shop_data"), "orders");
}

#[test]
fn node_without_a_leader_prunes_no_named_volume_but_removes_one_by_name() {
    let lab = swarm_with_unused_data();
    let two = lab.node(2);
    lab.node(1).kill_agent();
    wait_output(two, "info", "Error:");
    assert_warns(&skep(two, "volume prune -af"), &["volume shop_data was kept", "skep volume rm"]);
    skep(two, "volume rm shop_data").ok();
}

#[test]
fn prune_keeps_a_volume_that_a_running_release_will_mount() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    deploy(node, "--atomic", "shop", &stack_with(&["db"])).ok();
    import(node, "next", "orders");
    let migration =
        "migrate: {image: busybox, command: sleep 1000, stop_signal: SIGKILL, deploy: {mode: replicated-job}}";
    let waiting =
        format!("{migration}, db: {{depends_on: {{migrate: {{condition: service_completed_successfully}}}}, ");
    deploy(
        node,
        "-d",
        "shop",
        &stack_with(&["db"]).replace("db: {", &waiting).replace("{labels:", "{name: next, labels:"),
    )
    .ok();
    assert_warns(&skep(node, "volume prune -af"), &["volume next was kept: a release gives it to service shop_db"]);
    assert_eq!(read(node, "next"), "orders");
}

#[test]
fn prune_keeps_the_volume_of_a_failed_release_until_one_succeeds() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    deploy(node, "--atomic", "shop", &stack_with(&["web"])).ok();
    import(node, "orders", "imported");
    let broken = "db: {image: busybox, command: 'false', volumes: ['orders:/data']}, web:";
    let stack = stack_with(&["web"]).replace("web:", broken).replace("{data:", "{orders: {external: true}, data:");
    deploy(node, "--atomic --timeout 3s", "shop", &stack).fails_saying(1, &["shop_db"]);
    skep(node, "service inspect shop_db").fails_saying(1, &["shop_db"]);
    wait_until(LIMIT, "only the release to protect the volume", || {
        let pruned = skep(node, "volume prune -af");
        pruned.stderr.contains("a release gives it to service shop_db").then_some(()).ok_or(pruned.to_string())
    });
    let pruned = skep(node, "volume prune -af --all-nodes");
    assert_eq!(read(node, "orders"), "imported", "{pruned}");

    deploy(node, "--atomic", "shop", &stack_with(&["web"])).ok();
    wait_output(node, "volume prune -af", "orders");
}

#[test]
fn copy_that_a_restore_has_replaced_is_brought_back_by_the_printed_commands() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two) = (lab.node(1), lab.node(2));
    Repository::directory(&lab).registered(one);
    import(two, "shop_data", "saved");
    deploy(one, "--atomic", "shop", &stack_with(&["db"])).ok();
    skep(one, "volume backup shop_data --target offsite").ok();
    write(two, "shop_data", "later");
    two.partition().unwrap();
    swarm::wait_status(one, "node2", "Down");
    skep(one, "node rm --force node2").ok();
    skep(one, "volume restore shop_data --target offsite --node node1").ok();
    two.heal().unwrap();
    skep(two, "swarm leave --force").ok();
    swarm::join(one, two, "worker").ok();
    wait_output(one, "volume ls --all-nodes --format {{.Problem}}", "on node2 is an outdated copy");
    skep(one, "volume prune -af --all-nodes").ok();

    let remedy = "volume move shop_data --from node2 --to node1 --replace";
    let chosen = skep(one, "volume use-existing shop_data --from node2");
    assert!(chosen.code == 0 && chosen.to_string().contains(remedy), "{chosen}");
    wait_until(LIMIT, "the move", || skep(one, remedy).success().map_err(|error| error.to_string()));
    assert_eq!(read(one, "shop_data"), "later");
}

#[test]
fn services_with_separate_copies_of_a_volume_are_joined_by_a_move() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two) = (lab.node(1), lab.node(2));
    for (service, node) in [("web", one), ("worker", two)] {
        let options = "--init --label skep.data=separate --update-monitor 500ms --mount src=data,dst=/data";
        let constraint = format!("node.hostname=={}", node.name);
        skep(one, &format!("service create --name {service} {options} --constraint {constraint} busybox sleep 1000"))
            .ok();
        write(node, "data", service);
    }
    skep(one, "service update --constraint-rm node.hostname==node1 web").ok();
    let remedy = "volume move data --from node1 --to node2 --replace";
    skep(one, remedy).ok();
    assert!(["web", "worker"].iter().all(|service| swarm::wait_running(one, service, 1)[0].node == "node2"));
    assert_eq!(read(two, "data"), "web");
    assert_eq!(read(two, &find(two, "data.replaced-")), "worker");
}

#[test]
fn restored_volume_keeps_its_labels_and_goes_with_the_stack_that_declares_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let repository = Repository::directory(&lab).registered(node);
    let labels = |volume: &str| node.skep(&["volume", "inspect", "-f", "{{json .Labels}}", volume]).ok();
    deploy(node, "--atomic", "shop", &stack_with(&["db"])).ok();
    write(node, "shop_data", "orders");
    let original = labels("shop_data");
    skep(node, "volume backup shop_data --target offsite").ok();

    skep(node, "volume restore shop_data --target offsite --as preview_data").ok();
    assert_eq!(labels("preview_data"), r#"{"team":"shop"}"#);
    deploy(node, "--atomic", "preview", &stack_with(&["db"])).ok();
    skep(node, "stack rm --volumes --force preview").ok();
    assert_eq!(names(node), ["shop_data"]);

    skep(node, "stack rm --volumes --force shop").ok();
    assert!(names(node).is_empty());
    skep(node, &repository.local("volume restore shop_data")).ok();
    assert_eq!((labels("shop_data"), read(node, "shop_data")), (original, "orders".to_owned()));
}

#[test]
fn volume_that_fills_most_of_its_disk_is_restored_by_the_printed_steps() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _disk = SmallDisk::under(node);
    swarm::init(node);
    Repository::directory(&lab).registered(node);
    deploy(node, "--atomic", "shop", &stack_with(&["db"])).ok();
    write_random(&path(node, "shop_data").join("ballast"), 26).unwrap();
    write(node, "shop_data", "saved");
    skep(node, "volume backup shop_data --target offsite --consistency none").ok();
    write(node, "shop_data", "a mistake");
    let restore = "volume restore shop_data --target offsite";
    skep(node, restore).fails_saying(1, &["no room", "skep volume rm shop_data"]);

    skep(node, "service rm shop_db").ok();
    wait_until(LIMIT, "the volume to be unused", || {
        skep(node, "volume rm shop_data").success().map_err(|it| it.to_string())
    });
    skep(node, &format!("{restore} --node node1")).ok();
    deploy(node, "--atomic", "shop", &stack_with(&["db"])).ok();
    assert_eq!(read(node, "shop_data"), "saved");
    assert_eq!(swarm::wait_running(node, "shop_db", 1)[0].error, "");
}

#[test]
fn pinned_single_task_survives_a_partition_and_stops_when_its_node_learns_of_its_removal() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two) = (lab.node(1), lab.node(2));
    for (name, flags) in [("pinned", "--mount src=data,dst=/data"), ("free", "")] {
        let options = format!("--init --single --constraint node.role==worker --update-monitor 500ms {flags}");
        skep(one, &format!("service create --name {name} {options} busybox sleep 1000")).ok();
    }
    let wait_containers = |count: usize| {
        wait_until(LIMIT, &format!("{count} running containers"), || {
            let names = skep(two, "ps --format {{.Names}}").ok();
            (names.lines().count() == count).then(|| names.clone()).ok_or(names)
        })
    };
    two.partition().unwrap();
    assert!(wait_containers(1).starts_with("pinned"));
    swarm::wait_status(one, "node2", "Down");
    import(one, "other", "restored");
    skep(one, "service update -d --constraint-rm node.role==worker --mount-add src=other,dst=/data pinned").ok();
    wait_output(one, "service ps --no-trunc pinned", "may still run the previous task");
    wait_output(one, "status", "may still run the previous task");
    skep(one, "node rm node2").fails_saying(1, &["may still run pinned.1", "--force"]);
    skep(one, "node rm --force node2").ok();
    assert!(wait_containers(1).starts_with("pinned"));
    two.heal().unwrap();
    wait_containers(0);
}

mod extended {
    use std::time::{Duration, Instant};

    use skep_tests::database::Database;
    use skep_tests::volumes::format_root;

    use super::*;

    #[test]
    fn postgres_stays_with_its_data_in_a_named_volume_and_in_a_volume_of_its_image() {
        let lab = Lab::new(3).unwrap().patient();
        lab.nodes.iter().for_each(|node| format_root(node, "ext4").unwrap());
        let database = Database::postgres(&lab).unwrap();
        swarm::form(&lab, 3);
        let one = lab.node(1);
        let home_of = |service: &str| {
            let name = swarm::wait_running(one, service, 1).remove(0).node;
            lab.nodes.iter().find(|node| node.name == name).unwrap()
        };
        let stack = format!("{}  reader: {SERVICE}\nvolumes: {{data: {{}}}}\n", database.stack_services());
        deploy(one, "--atomic", "shop", &stack).ok();
        let home = home_of("shop_db");
        database.assert_intact_on(home);
        assert_eq!(home_of("shop_reader").name, home.name);

        skep(one, &format!("node update --availability drain {}", home.name))
            .fails_saying(1, &["shop_db.1", "--move-volumes"]);
        database.assert_intact_on(home);
        skep(one, &format!("node update --availability drain --stop-tasks {}", home.name)).ok();
        wait_output(one, "service ps --no-trunc shop_db", "its volumes are on");
        skep(one, &format!("node update --availability active {}", home.name)).ok();
        assert_eq!(home_of("shop_db").name, home.name);
        skep(one, "stack rm --detach=false shop").ok();

        skep(one, "create --name base --network none postgres true").ok();
        one.skep(&["commit", "--change", "VOLUME /data", "base", "with-volume"]).ok();
        let stack =
            stack.replace("image: postgres", "image: with-volume").replacen("data:/data", "data:/var/lib/pg", 1);
        deploy(one, "--atomic", "blog", &stack).ok();
        let cluster_id = || {
            let home = home_of("blog_db");
            skep(
                home,
                &format!(
                    "exec {} sh -c cat${{IFS}}/data/*/global/pg_control|head${{IFS}}-c8|md5sum",
                    swarm::container_of(home, "blog_db")
                ),
            )
            .ok()
        };
        wait_output(one, "volume ls --all-nodes", "blog_db.1.VOLUME-data");
        let before = cluster_id();
        skep(one, "service update --force blog_db").ok();
        assert_eq!(cluster_id(), before);
        wait_no_problems(one);
    }

    #[test]
    fn postgres_keeps_its_data_through_a_migration_a_partition_and_a_restore_of_older_swarm_state() {
        let lab = Lab::without_images(4).unwrap().patient();
        lab.nodes.iter().for_each(|node| format_root(node, "ext4").unwrap());
        let [one, two, three, four] = [1, 2, 3, 4].map(|number| lab.node(number));
        let database = Database::postgres(&lab).unwrap();
        database.run_container(three);
        swarm::form(&lab, 3);
        let repository = Repository::directory(&lab).registered(one);
        let stack = format!(
            "{}    x-skep: {{single: true}}\nvolumes:\n  data: {{name: data, x-skep: {{backup: {{target: offsite, schedule: '0 3 29 2 *'}}}}}}\n",
            database.stack_services()
        );
        assert_warns(&deploy(one, "-d", "shop", &stack), &["container db.local on node3 writes to volume data"]);
        skep(three, "stop db.local").ok();
        skep(three, "rm db.local").ok();
        skep(one, "volume prune -af --all-nodes").ok();
        database.assert_intact_on(three);

        let writers = database.writers();
        three.partition().unwrap();
        swarm::wait_status(one, "node3", "Down");
        // Longer than the lease of a task that another could replace.
        let fenced_at = Instant::now() + skep_tests::slow(Duration::from_secs(20));
        while Instant::now() < fenced_at {
            database.assert_intact_on(three);
        }
        assert_eq!(database.writers(), writers);
        three.heal().unwrap();
        swarm::wait_leader(&lab);
        database.assert_intact_on(three);

        skep(one, "volume backup data --target offsite").ok();
        repository.register_for_state(one);
        skep(one, "swarm snapshot save --target state").ok();
        skep(one, "volume move data --to node4").ok();
        database.assert_intact_on(four);
        for node in [four, three, two, one] {
            skep(node, "swarm leave --force").ok();
        }
        repository.restore_swarm(one).ok();
        skep(one, "backup resume --replace-original").ok();
        for (node, role) in [(two, "manager"), (three, "manager"), (four, "worker")] {
            swarm::join(one, node, role).ok();
        }
        assert_warns(&skep(four, "volume prune -af"), &["volume data was kept"]);
        database.assert_intact_on(four);
    }
}
