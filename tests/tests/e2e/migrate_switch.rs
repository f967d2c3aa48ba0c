//! `migrate docker` with Debian's dockerd: prepare, switch and back, while a database commits.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::database::Database;
use skep_tests::dockerd::Dockerd;
use skep_tests::volumes::{names, wait_names, write_random};
use skep_tests::{Finished, Lab, Node, manual, swarm, wait_until};

use crate::backup_origins::{read, write};
use crate::manual::{read_page, run_script};
use crate::recovery::SmallDisk;
use crate::volume_moves::{LIMIT, skep, wait_output};

const SLEEPER: &str = "--stop-signal KILL busybox sleep 100000";

/// A node that has both engines.
struct Host<'a> {
    node: &'a Node,
    dockerd: RefCell<Dockerd>,
}

impl<'a> Host<'a> {
    fn new(lab: &'a Lab, number: usize) -> Self {
        Self { node: lab.node(number), dockerd: Dockerd::start(lab, lab.node(number), &[]).unwrap().into() }
    }

    #[track_caller]
    fn docker(&self, line: &str) -> String {
        self.dockerd.borrow().docker(&Vec::from_iter(line.split_whitespace())).ok()
    }

    #[track_caller]
    fn wait_docker(&self, line: &str, expected: &str) {
        wait_until(LIMIT * 2, line, || {
            let output = self.dockerd.borrow().docker(&Vec::from_iter(line.split_whitespace()));
            output.stdout.contains(expected).then_some(()).ok_or(output.to_string())
        });
    }

    fn command_line(&self, flags: &str) -> String {
        format!("migrate docker --from {} {flags}", self.dockerd.borrow().address())
    }

    fn migrate(&self, flags: &str) -> Finished {
        skep(self.node, &self.command_line(flags))
    }

    /// Kills the command later and later, until it ends first.
    #[track_caller]
    fn migrate_with_kills(&self, flags: &str) {
        let (line, mut delay) = (self.command_line(flags), Duration::from_millis(4));
        loop {
            let running = self.node.spawn(&Vec::from_iter(line.split_whitespace())).unwrap();
            std::thread::sleep(delay);
            kill(Pid::from_raw(running.pid().try_into().unwrap()), Signal::SIGKILL).unwrap();
            let finished = running.finish(LIMIT).unwrap();
            if finished.code != 128 + 9 {
                finished.ok();
                return;
            }
            delay = delay * 5 / 4;
        }
    }

    fn stop(&self) {
        self.dockerd.borrow_mut().stop().unwrap();
    }

    fn start_without_waiting(&self) {
        self.dockerd.borrow_mut().start_again().unwrap();
    }

    fn start(&self) {
        self.start_without_waiting();
        self.dockerd.borrow().wait_until_ready().unwrap();
    }

    fn docker_volume(&self, name: &str) -> PathBuf {
        self.dockerd.borrow().root.join("volumes").join(name).join("_data")
    }

    fn running(&self) -> Vec<String> {
        let mut names = swarm::containers(self.node);
        names.sort();
        names
    }
}

/// Runs the commands in a section of the guide, on those of its nodes that exist.
fn follow_guide(lab: &Lab, hosts: &[Host<'_>], heading: &str) {
    let page = read_page(lab, "docs/migrating.md");
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    assert!(manual::count_commands(section).unwrap() >= 4, "{section}");
    let shell = |number: usize, script: &str| {
        let Some(host) = hosts.get(number - 1) else { return run_script(lab, 1, "true") };
        match script.trim() {
            "systemctl disable --now docker.socket docker" => host.stop(),
            "systemctl enable --now docker.socket docker" => host.start(),
            "systemctl enable --now --no-block docker.socket docker" => host.start_without_waiting(),
            script => return run_script(lab, number, &script.replace("migrate docker", &host.command_line(""))),
        }
        run_script(lab, number, "true")
    };
    manual::run(section, LIMIT, shell).unwrap();
}

#[test]
fn host_moves_to_skep_and_back_by_the_guide_without_losing_a_commit() {
    let lab = Lab::new(2).unwrap();
    let (database, hosts) = (Database::sqlite(&lab).unwrap(), [Host::new(&lab, 1)]);
    let [host] = &hosts;
    host.docker("network create app");
    host.docker(&format!("run -d --name db --network app --restart always {}", database.docker_arguments()));
    host.docker("run -d --name web --network app --restart unless-stopped -p 8080:80 nginx");
    host.docker(&format!("run -d --name plain --restart always {SLEEPER}"));
    host.docker("run --name seed -v data:/data busybox cp /etc/passwd /data/seeded");
    fs::remove_file(host.docker_volume("data").join("seeded")).unwrap();
    host.docker("exec plain touch /upload.jpg /tmp/scratch");
    let rule = "DOCKER-USER -s 192.0.2.0/24 -j DROP";
    host.node.namespace.tool(&Vec::from_iter(["iptables", "-I"].into_iter().chain(rule.split(' ')))).unwrap();
    database.wait_for_commits();

    host.migrate("").fails_saying(1, &[rule, "--accept firewall"]);
    host.migrate("--accept firewall").ok();
    skep(host.node, "start db").fails_saying(1, &["volume data is not a current copy", "--switch"]);
    host.migrate("--switch").fails_saying(1, &["dockerd is running"]);
    let page = || swarm::fetch(lab.node(2), host.node, 8080, "/");
    for is_last in [false, true] {
        wait_until(LIMIT, "docker's port", page);
        follow_guide(&lab, &hosts, "A host");
        assert_eq!(host.running(), ["db", "plain", "web"]);
        skep(host.node, "exec plain ls /upload.jpg /tmp/scratch").ok();
        wait_until(LIMIT, "skep's port", page);
        database.assert_intact_on(host.node);
        assert_eq!(host.migrate("--switch").ok(), "This host has switched already.");
        if !is_last {
            follow_guide(&lab, &hosts, "Go back");
            assert_eq!((host.running().len(), host.docker("ps -q").lines().count()), (0, 3));
            assert_eq!(fs::read_dir(host.docker_volume("data").join("..")).unwrap().count(), 2, "the old files stay");
            database.wait_for_commits();
        }
    }
    assert!(
        !skep_tests::volumes::path(host.node, "data").join("seeded").exists(),
        "the one-off container has run again"
    );
}

#[test]
fn each_phase_of_a_migration_can_be_killed_and_run_again() {
    let lab = Lab::new(1).unwrap();
    let (database, host) = (Database::sqlite(&lab).unwrap(), Host::new(&lab, 1));
    host.docker("network create app");
    host.docker(&format!("run -d --name db --network app --restart always {}", database.docker_arguments()));
    write_random(&host.docker_volume("data").join("ballast"), 32).unwrap();
    let ballast = fs::read(host.docker_volume("data").join("ballast")).unwrap();
    for _ in 0..2 {
        database.wait_for_commits();
        host.migrate_with_kills("--force");
        host.stop();
        host.migrate_with_kills("--switch");
        database.assert_intact_on(host.node);
        host.migrate_with_kills("--back");
        assert!(fs::read(host.docker_volume("data").join("ballast")).unwrap() == ballast);
        host.start();
    }
    database.wait_for_commits();
    host.migrate("--force").ok();
    host.stop();
    host.migrate("--switch").ok();
    database.assert_intact_on(host.node);
}

#[test]
fn switch_waits_for_a_copy_that_is_being_started() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1);
    host.docker(&format!("run -d --name app --restart always {SLEEPER}"));
    host.migrate("--force").ok();
    host.stop();
    let network_lock = fs::File::create(host.node.run_root.join("net/.lock")).unwrap();
    network_lock.lock().unwrap();
    let id = skep(host.node, "inspect -f {{.Id}} app").ok();
    let starting = host.node.spawn(&["start", "app"]).unwrap();
    wait_until(LIMIT, "the start to have the container's lock", || {
        let lock = fs::File::open(host.node.root.join("containers").join(&id).join("lock")).unwrap();
        lock.try_lock().is_err().then_some(()).ok_or(String::new())
    });
    let switching = host.node.spawn(&Vec::from_iter(host.command_line("--switch").split_whitespace())).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    network_lock.unlock().unwrap();
    for command in [starting, switching] {
        command.finish(LIMIT).unwrap().ok();
    }
    assert_eq!(host.running(), ["app"]);
}

#[test]
fn volume_that_has_changed_on_both_sides_is_refused_in_both_directions() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1);
    host.docker(&format!("run -d --name app --restart always -v data:/data {SLEEPER}"));
    host.docker(&format!("run -d --name without-restart {SLEEPER}"));
    host.migrate("--back").fails_saying(1, &["not prepared"]);
    host.migrate("--force").ok();
    host.docker("create --name late busybox true");
    host.stop();
    host.migrate("--switch").fails_saying(1, &["created or removed container late"]);
    host.start();
    host.migrate("--force").ok();
    host.stop();
    host.migrate("--switch").ok();
    assert_eq!(host.running(), ["app", "without-restart"]);
    skep(host.node, "stop without-restart").ok();
    write(host.node, "data", "skep's");

    host.start();
    host.docker("exec app touch /data/from-docker");
    let is_refused = |run: Finished| {
        let fragments = ["changed both in docker and in skep", "docker's: ", "skep's: ", "1 files"];
        assert!(run.code == 1 && fragments.iter().all(|it| run.stdout.contains(it)), "{run}");
    };
    is_refused(host.migrate("--force"));
    host.stop();
    is_refused(host.migrate("--switch"));
    is_refused(host.migrate("--back"));
    assert_eq!((host.running(), read(host.node, "data")), (vec!["app".to_owned()], "skep's".to_owned()));

    let original = host.docker_volume("data");
    fs::rename(&original, original.with_extension("old")).unwrap();
    skep(host.node, &format!("run -d --name tool -v data:/data:ro -v /scratch {SLEEPER}")).ok();
    assert!(host.migrate("--back").ok().contains("docker has no such volume"));
    host.start();
    host.migrate("--force").ok();
    assert_eq!(skep(host.node, "inspect -f {{.State.Status}} tool").ok(), "exited");
    assert_eq!(host.docker("exec app ls /data").lines().count(), 1);
    assert!(!original.join("from-docker").exists() && original.with_extension("old").join("from-docker").exists());
}

#[test]
fn full_disk_fails_each_phase_and_leaves_the_data_where_it_was() {
    let lab = Lab::new(1).unwrap();
    let dockers_disk = lab.directory().join("node1/docker");
    fs::create_dir_all(&dockers_disk).unwrap();
    mount(Some("none"), &dockers_disk, Some("tmpfs"), MsFlags::empty(), Some("size=96m")).unwrap();
    let (_disk, host) = (SmallDisk::under(lab.node(1)), Host::new(&lab, 1));
    let original = host.docker_volume("data");
    host.docker(&format!("run -d --name app --restart always -v data:/data {SLEEPER}"));
    let resize = |mib| write_random(&original.join("ballast"), mib).unwrap();
    resize(60);
    host.migrate("--force").fails_saying(1, &["cannot migrate volume data", "full"]);
    assert_eq!(names(host.node), [""; 0]);
    resize(1);
    host.migrate("--force").ok();
    resize(60);
    host.stop();
    host.migrate("--switch").fails_saying(1, &["cannot migrate volume data", "full"]);
    assert_eq!(host.running(), [""; 0]);
    resize(25);
    host.migrate("--switch").ok();
    write(host.node, "data", "new");

    write_random(&original.with_file_name("filler"), 50).unwrap();
    host.migrate("--back").fails_saying(1, &["do not start dockerd", "full"]);
    fs::remove_file(original.with_file_name("filler")).unwrap();
    host.migrate("--back").ok();
    assert_eq!(fs::read_dir(&original).unwrap().count(), 2);
}

/// Docker's swarm of three: the database on node3, a global service, a secret, and a service that has ended.
fn furnish_swarm(hosts: &[Host<'_>; 3], database: &Database) {
    let [one, two, three] = hosts;
    one.docker(&format!("swarm init --advertise-addr {}", one.node.address));
    for worker in [two, three] {
        worker.docker(&format!(
            "swarm join --token {} {}:2377",
            one.docker("swarm join-token -q worker"),
            one.node.address
        ));
    }
    one.docker("node update --label-add disk=fast node3");
    one.docker("network create -d overlay --attachable back");
    one.docker("config create page /etc/debian_version");
    one.docker("secret create key /etc/debian_version");
    let create = "service create -d --restart-delay 100ms --name";
    one.docker(&format!(
        "{create} db --network back --constraint node.labels.disk==fast {}",
        database.docker_arguments()
    ));
    one.docker(&format!("{create} agent --mode global --secret key --mount src=state,dst=/state {SLEEPER}"));
    one.docker(&format!("{create} web --network back --config src=page,target=/www/page -p 8080:80 nginx"));
    one.wait_docker("service ls --format {{.Name}}:{{.Replicas}}", "agent:3/3\ndb:1/1\nweb:1/1");
    one.docker(&format!(
        "{create} zero --restart-condition on-failure --mount src=runs,dst=/runs busybox mktemp -p /runs"
    ));
    one.wait_docker("service ps --format {{.CurrentState}} zero", "Complete");
    database.wait_for_commits();
}

fn assert_swarm_runs(lab: &Lab, database: &Database) {
    database.assert_intact_on(lab.node(3));
    swarm::wait_running(lab.node(1), "agent", 3);
    assert_eq!(skep(lab.node(1), "service ps -q zero").ok(), "", "a service that had ended has run again");
    let secret = format!("exec {} cat /run/secrets/key", swarm::container_of(lab.node(2), "agent"));
    assert_eq!(skep(lab.node(2), &secret).ok(), fs::read_to_string("/etc/debian_version").unwrap().trim());
    for node in &lab.nodes {
        wait_until(LIMIT, "the published port", || swarm::fetch(lab.node(1), node, 8080, "/"));
        assert_eq!(fs::read_dir(node.root.join("migration/secrets")).into_iter().flatten().count(), 0);
    }
}

#[test]
fn swarm_moves_to_skep_and_back_by_the_guide_without_its_registry() {
    let mut lab = Lab::new(3).unwrap();
    let database = Database::sqlite(&lab).unwrap();
    let hosts = [1, 2, 3].map(|number| Host::new(&lab, number));
    furnish_swarm(&hosts, &database);
    hosts[1].docker(&format!("run -d --name attached --network back {SLEEPER}"));
    let mut dockerds = hosts.map(|host| host.dockerd).into_iter();
    lab.registry.stop();
    let hosts = [1, 2, 3].map(|number| Host { node: lab.node(number), dockerd: dockerds.next().unwrap() });

    assert!(hosts.iter().all(|host| !host.migrate("--dry-run").ok().contains("/www/page")), "a config is no loss");
    follow_guide(&lab, &hosts, "A swarm");
    assert_swarm_runs(&lab, &database);
    assert!(hosts[1].running().contains(&"attached".to_owned()));
    follow_guide(&lab, &hosts, "Go back");
    database.wait_for_commits();
    hosts[0].wait_docker("service ls --format {{.Name}}:{{.Replicas}}", "agent:3/3\ndb:1/1");
}

#[test]
fn switch_refuses_services_that_have_changed_since_the_preparation() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1);
    host.docker(&format!("swarm init --advertise-addr {}", host.node.address));
    let create = |name: &str| host.docker(&format!("service create -d --replicas 0 --name {name} {SLEEPER}"));
    for name in ["earlier", "kept", "removed", "updated"] {
        create(name);
    }
    host.docker("service rm earlier");
    host.migrate("--force").ok();
    host.docker("service update -d --env-add V=2 updated");
    host.docker("service rm removed");
    let new_id = create("new");
    host.stop();
    let refusal = host.migrate("--switch").fails_saying(1, &["services have changed", "removed", "updated", &new_id]);
    assert_eq!(refusal.split(['(', ')']).nth(1).unwrap().split(", ").count(), 3, "{refusal}");

    host.start();
    host.wait_docker("service ls", "new");
    host.migrate("--force").ok();
    host.stop();
    swarm::init(host.node);
    assert!(!host.migrate("--switch").ok().contains("cannot be read"));
    assert_eq!(skep(host.node, "service ls --format {{.Name}}").ok(), "kept\nnew\nupdated");
}

#[test]
fn service_is_not_created_before_its_node_has_a_copy_and_waits_for_that_node_to_switch() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (Host::new(&lab, 1), Host::new(&lab, 2));
    one.docker(&format!("swarm init --advertise-addr {}", one.node.address));
    two.docker(&format!("swarm join --token {} {}:2377", one.docker("swarm join-token -q worker"), one.node.address));
    one.docker("secret create key /etc/debian_version");
    one.docker("run --rm -v data:/data busybox touch /data/earlier-task");
    one.docker("node update --availability pause node1");
    let mounts = "--mount src=data,dst=/data --mount src=log,dst=/log";
    one.docker(&format!("service create -q --name db --secret key {mounts} {SLEEPER}"));
    one.docker("node update --availability active node1");
    let file = one.node.root.join("migration/secrets").join(one.docker("secret ls -q"));
    let prepared = one.migrate("--force");
    assert!(prepared.code == 1 && prepared.stdout.contains(&format!("scp node2:{}", file.display())), "{prepared}");
    two.migrate("--force").ok();
    fs::copy(two.node.root.join("migration/secrets").join(file.file_name().unwrap()), &file).unwrap();
    one.migrate("--force").ok();
    fs::write(two.docker_volume("data").join("row"), "last").unwrap();
    one.stop();
    two.stop();

    let refused = |fragment: &str| {
        let run = one.migrate("--switch");
        assert!(run.code == 1 && run.stdout.contains(fragment), "{run}");
    };
    refused("run skep swarm init");
    swarm::init(one.node);
    refused("its volume data is on node2");
    assert_eq!(skep(one.node, "service ls -q").ok(), "");
    swarm::join(one.node, two.node, "worker").ok();
    let switched = one.migrate("--switch");
    assert!(switched.code == 0 && switched.stderr.contains("--switch` on node2"), "{switched}");
    assert_eq!([one.running(), two.running()].concat(), [""; 0]);
    two.migrate("--switch").ok();
    swarm::wait_running(one.node, "db", 1);
    assert_eq!(skep(two.node, &format!("exec {} cat /data/row", swarm::container_of(two.node, "db"))).ok(), "last");
    wait_output(one.node, "status", "db uses volume data on node2, and the one on node1 has other data");

    skep(one.node, "volume use-existing data --from node2").ok();
    skep_tests::wait_until(crate::volume_moves::LIMIT, "the unused copy to be removable", || {
        let removed = skep(one.node, "volume rm data");
        (removed.code == 0).then_some(()).ok_or(removed.stderr)
    });
    skep(one.node, "volume move data --to node1").ok();
    wait_names(two.node, &[]);
    let refused = two.migrate("--back");
    assert!(refused.code == 1 && refused.stdout.contains("skep volume move data --to node2"), "{refused}");
    let refused = one.migrate("--back");
    assert!(refused.code == 1 && refused.stdout.contains("volume log: docker has it on another node"), "{refused}");
}

#[test]
fn replicas_that_share_a_volume_return_to_the_nodes_on_which_docker_ran_them() {
    let lab = Lab::new(2).unwrap();
    let hosts = [1, 2].map(|number| Host::new(&lab, number));
    let [one, two] = &hosts;
    one.docker(&format!("swarm init --advertise-addr {}", one.node.address));
    two.docker(&format!("swarm join --token {} {}:2377", one.docker("swarm join-token -q worker"), one.node.address));
    one.docker(&format!("service create -d --name web --replicas 2 --init --mount src=uploads,dst=/uploads {SLEEPER}"));
    one.wait_docker("service ls", "2/2");
    // The first replica's node is where a follower would go by itself.
    let first = one.docker("service ps --filter name=web.1 --format {{.Node}} web");
    let other = if first == "node1" { "node2" } else { "node1" };
    one.docker(&format!("node update --availability pause {first}"));
    one.docker(&format!("service create -d --name worker --mount src=uploads,dst=/uploads {SLEEPER}"));
    one.wait_docker("service ls", "1/1");
    one.docker(&format!("node update --availability active {first}"));
    for host in &hosts {
        fs::write(host.docker_volume("uploads").join("file"), &host.node.name).unwrap();
    }
    let prepared = [two, one].map(|host| host.migrate("--force").ok()).concat();
    assert!(
        prepared.contains(&format!("node.hostname=={other} worker")) && !prepared.contains("docker-init"),
        "{prepared}"
    );
    hosts.iter().for_each(Host::stop);
    swarm::form(&lab, 1);
    [two, one].iter().for_each(|host| drop(host.migrate("--switch").ok()));
    assert_eq!(swarm::wait_running(one.node, "worker", 1)[0].node, other);
    assert_eq!(skep(one.node, "service ps --filter name=web.1 --format {{.Node}} web").ok(), first);
    skep(one.node, "status").ok();
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::api::{client, finish};

    use super::*;

    fn postgres_swarm_survives(orders: [[usize; 3]; 2]) {
        let lab = Lab::new(3).unwrap().patient();
        let (database, hosts) = (Database::postgres(&lab).unwrap(), [1, 2, 3].map(|number| Host::new(&lab, number)));
        furnish_swarm(&hosts, &database);
        hosts[1].docker("run --rm -v data:/data busybox touch /data/earlier-task");
        for (order, is_last) in orders.into_iter().zip([false, true]) {
            hosts.iter().rev().for_each(|host| drop(host.migrate("--force").ok()));
            hosts.iter().for_each(Host::stop);
            swarm::form(&lab, 1);
            order.iter().for_each(|number| hosts[number - 1].migrate_with_kills("--switch"));
            assert_swarm_runs(&lab, &database);
            if !is_last {
                order.iter().for_each(|number| hosts[number - 1].migrate_with_kills("--back"));
                hosts.iter().rev().for_each(Host::start_without_waiting);
                database.wait_for_commits();
                hosts[0].wait_docker("service ls --format {{.Name}}:{{.Replicas}}", "agent:3/3\ndb:1/1\nweb:1/1");
            }
        }
    }

    #[test]
    fn postgres_swarm_loses_no_commit_if_the_manager_goes_first() {
        postgres_swarm_survives([[1, 2, 3], [1, 3, 2]]);
    }

    #[test]
    fn postgres_swarm_loses_no_commit_if_the_idle_worker_goes_first() {
        postgres_swarm_survives([[2, 1, 3], [2, 3, 1]]);
    }

    #[test]
    fn postgres_swarm_loses_no_commit_if_its_worker_goes_first() {
        postgres_swarm_survives([[3, 1, 2], [3, 2, 1]]);
    }

    #[test]
    fn compose_project_in_the_containerd_image_store_starts_in_the_order_of_its_dependencies() {
        let lab = Lab::new(1).unwrap();
        let (node, settings, file) =
            (lab.node(1), lab.directory().join("daemon.json"), lab.directory().join("compose.yaml"));
        fs::write(&settings, r#"{"features": {"containerd-snapshotter": true}}"#).unwrap();
        let options = ["--config-file", settings.to_str().unwrap(), "--userland-proxy=false"];
        let dockerd = Dockerd::start_program(&client("builders/usr/sbin/dockerd").unwrap(), &lab, node, &options);
        let host = Host { node, dockerd: dockerd.unwrap().into() };
        assert!(host.docker("info").contains("io.containerd.snapshotter"));
        let image = format!("{}/library/busybox", lab.registry.address);
        let project = format!(
            "name: shop\nvolumes: {{data: {{}}}}\nservices:\n  \
             db: {{image: {image}, init: false, stop_signal: SIGKILL, tmpfs: [/ready], command: sh -c 'sleep 2; touch /ready/yes; sleep 1d', \
             healthcheck: {{test: ls /ready/yes, interval: 200ms, retries: 100}}}}\n  \
             migrate: {{image: {image}, volumes: ['data:/data'], command: sh -c 'echo >>/data/migrations'}}\n  \
             app: {{image: {image}, stop_signal: SIGKILL, volumes: ['data:/data'], command: sleep 1d, depends_on: \
             {{db: {{condition: service_healthy}}, migrate: {{condition: service_completed_successfully}}}}}}\n"
        );
        fs::write(&file, project).unwrap();
        let mut compose = node.namespace.command();
        compose.arg(client("conda/bin/docker-compose").unwrap()).env("DOCKER_HOST", host.dockerd.borrow().address());
        finish(compose.arg("--file").arg(&file).args(["up", "--detach"])).ok();

        host.migrate("--force").ok();
        assert!(!host.migrate("--force").ok().contains("Bringing image"));
        host.stop();
        host.migrate("--switch").ok();
        assert_eq!(host.running(), ["shop-app-1", "shop-db-1"]);
        let starts = skep(node, "events --since 0 --until 0s --filter event=start --format {{.Time}}").ok();
        let starts = Vec::from_iter(starts.lines().map(|time| time.parse::<i64>().unwrap()));
        assert!(
            starts.len() == 2 && starts[1] - starts[0] >= 2,
            "the application has not waited for the database: {starts:?}"
        );
        assert_eq!(skep(node, "exec shop-app-1 wc -l /data/migrations").ok(), "1 /data/migrations");
    }
}
