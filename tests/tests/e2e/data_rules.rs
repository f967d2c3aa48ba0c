//! With plain commands, a service keeps its directories, the volumes of its image and its host name, and gets no second writer.

use std::fs;

use skep_tests::api::Api;
use skep_tests::volumes::{names, path};
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::volume_inventory::{deploy, wait_no_problems};
use crate::volume_moves::{LIMIT, skep, wait_output};

const QUICK: &str = "--init --no-resolve-image --update-monitor 200ms";

/// Makes an image on every node. It declares the `VOLUME` at `volume`, after `script` has made its files.
fn commit(lab: &Lab, image: &str, volume: &str, script: &str) {
    for node in &lab.nodes {
        node.skep(&["run", "--name", "base", "--network", "none", "busybox", "sh", "-c", script]).ok();
        node.skep(&["commit", "--change", &format!("VOLUME {volume}"), "base", image]).ok();
        skep(node, "rm base").ok();
    }
}

/// Runs a script in the only task of a service, and returns its node and output.
#[track_caller]
fn run_in(lab: &Lab, service: &str, script: &str) -> (String, String) {
    let name = swarm::wait_running(lab.node(1), service, 1).remove(0).node;
    let node = lab.nodes.iter().find(|node| node.name == name).unwrap();
    (name, node.skep(&["exec", &swarm::container_of(node, service), "sh", "-c", script]).ok())
}

/// Runs `create` while only node2 takes tasks.
fn on_second_node(manager: &Node, service: &str, create: impl FnOnce()) {
    skep(manager, "node update --availability pause node1").ok();
    create();
    swarm::wait_running(manager, service, 1);
    skep(manager, "node update --availability active node1").ok();
}

fn database_stack(service: &str, image: &str, mount: &str) -> String {
    format!(
        "services: {{{service}: {{image: {image}, command: sleep 1000, stop_signal: SIGKILL, volumes: [{mount}], \
         deploy: {{update_config: {{monitor: 200ms}}}}}}}}\nvolumes: {{data: {{}}, pgdata: {{}}}}\n"
    )
}

#[test]
fn task_stays_with_its_bind_directory_and_waits_if_that_has_lost_its_files() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two, directory) = (lab.node(1), lab.node(2), lab.directory().join("pg"));
    let stack = database_stack("db", "busybox", &format!("'{}:/db'", directory.display()));
    on_second_node(one, "shop_db", || drop(deploy(one, "-d", "shop", &stack).ok()));
    let (_, host_name) = run_in(&lab, "shop_db", "echo orders >/db/file; hostname");
    two.partition().unwrap();
    wait_output(one, "service ps --no-trunc shop_db", "its volumes are on node2");
    two.heal().unwrap();
    swarm::wait_status(one, "node2", "Ready");
    wait_until(LIMIT, "the next task", || {
        (skep(two, "ps -aq").ok().lines().count() == 2).then_some(()).ok_or(String::new())
    });
    skep(one, "service update --force shop_db").ok();
    assert_eq!(run_in(&lab, "shop_db", "hostname"), ("node2".to_owned(), host_name));
    skep(one, "node update --availability drain node2").fails_saying(1, &["shop_db.1", "directory"]);
    skep(one, "node update --availability active node2").ok();

    skep(one, "service scale shop_db=0").ok();
    wait_until(LIMIT, "no container", || skep(two, "ps -aq").ok().is_empty().then_some(()).ok_or(String::new()));
    fs::rename(&directory, directory.with_file_name("unmounted")).unwrap();
    skep(one, "service scale -d shop_db=1").ok();
    wait_output(one, "service ps --no-trunc shop_db", "was not found on node2");
    assert!(!directory.exists());
    fs::rename(directory.with_file_name("unmounted"), &directory).unwrap();
    assert_eq!(run_in(&lab, "shop_db", "cat /db/file"), ("node2".to_owned(), "orders".to_owned()));
    wait_no_problems(one);
}

#[test]
fn volume_of_an_image_follows_its_replica_and_gets_the_files_of_the_next_image() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let one = lab.node(1);
    commit(&lab, "app:1", "/app", "mkdir -p /app/lib; echo 1 >/app/code; echo 1 >/app/lib/gone; echo 1 >/app/settings");
    commit(&lab, "app:2", "/app", "mkdir /app; echo 2 >/app/code; echo 2 >/app/settings");
    let create = || drop(skep(one, &format!("service create --name app {QUICK} app:1 sleep 1000")).ok());
    on_second_node(one, "app", create);
    run_in(&lab, "app", "echo orders >/app/lib/data; echo edited >/app/settings");
    wait_output(one, "volume ls --all-nodes --format {{.Name}}:{{.Service}}", "app.1.VOLUME-app:app.1");
    skep(one, "node update --availability drain node2").fails_saying(1, &["app.1", "VOLUME-app"]);
    skep(one, "node update --availability active node2").ok();

    skep(one, "service update --no-resolve-image --image app:2 app").ok();
    let files = "cd /app; echo $(cat code settings lib/*)";
    assert_eq!(run_in(&lab, "app", files), ("node2".to_owned(), "2 edited orders".to_owned()));
    skep(one, "service update --mount-add src=data,dst=/app app")
        .fails_saying(1, &["has its files in app.1.VOLUME-app"]);
    skep(one, "service rm app").ok();
    create();
    assert_eq!(run_in(&lab, "app", "cat /app/code /app/lib/data"), ("node2".to_owned(), "1\norders".to_owned()));
    skep(one, "node update --availability drain --move-volumes node2").ok();
    assert_eq!(run_in(&lab, "app", "cat /app/lib/data"), ("node1".to_owned(), "orders".to_owned()));
    wait_no_problems(one);
}

#[test]
fn caches_and_unwritten_volumes_of_an_image_do_not_block_a_drain() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let one = lab.node(1);
    commit(&lab, "web", "/cache", "true");
    let writes = "touch${IFS}/cache/file;exec${IFS}sleep${IFS}1000";
    on_second_node(one, "idle", || {
        for line in [
            format!("two --replicas 2 web sh -c {writes}"),
            format!("cache --mount src=cache,dst=/cache,volume-label=skep.data=disposable busybox sh -c {writes}"),
            "empty --mount src=empty,dst=/data busybox sleep 1000".to_owned(),
            "reader --replicas 2 --mount type=bind,src=/etc,dst=/host,ro busybox sleep 1000".to_owned(),
            "idle web sleep 1000".to_owned(),
        ] {
            skep(one, &format!("service create {QUICK} --name {line}")).ok();
        }
    });
    skep(one, "node update --availability drain --wait node2").ok();
    assert_eq!(skep(lab.node(2), "ps -q").ok(), "");
    wait_no_problems(one);
}

#[test]
fn renamed_service_or_volume_is_refused_unless_the_data_is_safe() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let one = lab.node(1);
    commit(&lab, "database", "/db/data", "mkdir -p /db/data");
    let run = |flags: &str, service, mount| {
        deploy(one, &format!("--resolve-image never {flags}"), "shop", &database_stack(service, "database", mount))
    };
    on_second_node(one, "shop_db", || drop(run("--atomic", "db", "'data:/db'").ok()));
    run_in(&lab, "shop_db", "echo orders >/db/data/file");
    assert!(path(lab.node(2), "shop_data").join("data/file").exists(), "the VOLUME is part of the named mount");

    run("-d", "db", "'pgdata:/db'")
        .fails_saying(1, &["has its files in shop_data", "`name: shop_data`", "service rm shop_db"]);
    run("-d", "postgres", "'data:/db'").fails_saying(1, &["shop_db still writes to shop_data", "--prune"]);
    skep(one, "service scale -d shop_db=2").fails_saying(1, &["skep.data=shared", "skep.data=separate"]);
    let api = Api::serve(one, "data").unwrap();
    api.docker(&["service", "scale", "-d", "shop_db=2"]).fails_saying(1, &["skep.data=shared"]);
    let second = "service create -d --no-resolve-image --name again --mount src=shop_data,dst=/db database sleep 1000";
    api.docker(&Vec::from_iter(second.split(' '))).fails_saying(1, &["second writer"]);

    run("--atomic --prune", "postgres", "'data:/db'").ok();
    assert_eq!(run_in(&lab, "shop_postgres", "cat /db/data/file"), ("node2".to_owned(), "orders".to_owned()));
    assert_eq!([names(one), names(lab.node(2))].concat(), ["shop_data"]);
}

#[test]
fn start_first_update_stops_the_old_task_first_at_a_volume_of_the_image() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    commit(&lab, "database", "/data", "true");
    let script = "mkdir /data/lock || exit 1; trap 'rmdir /data/lock; exit' TERM; sleep 1000 & wait";
    let line = format!(
        "service create --name db {QUICK} --update-order start-first --mount src=data,dst=/data database sh -c"
    );
    node.skep(&Vec::from_iter(line.split(' ').chain([script]))).ok();
    skep(node, "service update --env-add A=1 db").ok();
    assert!(!skep(node, "service ps db").ok().contains("Failed"));
}

#[test]
fn one_command_removes_a_dead_manager_and_names_its_data() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 3);
    let one = lab.node(1);
    skep(one, &format!("service create --name db {QUICK} --constraint node.hostname==node3 --mount src=data,dst=/db busybox sleep 1000")).ok();
    lab.node(3).crash().unwrap();
    swarm::wait_status(one, "node3", "Down");
    let removed = skep(one, "node rm node3");
    assert!(removed.code == 0 && removed.stderr.contains("skep volume restore data --target"), "{removed}");
    wait_output(one, "service ps --no-trunc db", "was on the removed node node3");
}

#[test]
fn compose_service_keeps_the_volume_of_its_image_until_down_removes_volumes() {
    let lab = Lab::new(1).unwrap();
    let (node, file) = (lab.node(1), lab.directory().join("compose.yaml"));
    (1..=2).for_each(|version| {
        commit(&lab, &format!("app:{version}"), "/app", &format!("mkdir /app; echo {version} >/app/code"))
    });
    let compose = |line: &str| skep(node, &format!("compose -p shop -f {} {line}", file.display())).ok();
    let up = |image: &str| {
        fs::write(&file, format!("services: {{app: {{image: '{image}', command: sleep 1000, stop_signal: SIGKILL}}}}"))
            .unwrap();
        compose("up -d");
        compose("exec app sh -c echo${IFS}$(cat${IFS}/app/*)")
    };
    up("app:1");
    compose("exec app sh -c echo${IFS}orders>/app/data");
    assert_eq!(up("app:2"), "2 orders");
    compose("down");
    assert_eq!(up("app:1"), "1 orders");
    compose("down");
    compose("down -v");
    assert_eq!((names(node), up("app:1")), (Vec::new(), "1".to_owned()));
}

#[test]
fn task_keeps_running_if_its_new_image_has_its_volume_at_another_path() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    commit(&lab, "db:17", "/db/data", "true");
    commit(&lab, "db:18", "/db", "true");
    let run = |flags: &str, image, mount| {
        deploy(node, &format!("--resolve-image never {flags}"), "shop", &database_stack("db", image, mount))
    };
    run("--atomic", "'db:17'", "'data:/db/data'").ok();
    run_in(&lab, "shop_db", "echo orders >/db/data/file");
    run("-d", "'db:17'", "").fails_saying(1, &["has its files in shop_data, and would get shop_db.1.VOLUME-db-data"]);
    run("-d", "'db:17'", "'data:/db/dat'").fails_saying(1, &["has its files in shop_data"]);
    skep(node, "service update --mount-rm /db/data shop_db").fails_saying(1, &["has its files in shop_data"]);
    let reason = "the new image has its VOLUME at /db,";
    let container = swarm::container_of(node, "shop_db");
    run("--prune", "'db:18'", "'data:/db/data'").fails_saying(1, &[reason]);
    assert_eq!(swarm::container_of(node, "shop_db"), container);
    run("--prune", "'db:18'", "'data:/db'").ok();
    assert_eq!(run_in(&lab, "shop_db", "cat /db/file").1, "orders");

    skep(node, &format!("service create --name bare {QUICK} db:17 sleep 1000")).ok();
    run_in(&lab, "bare", "echo orders >/db/data/file");
    skep(node, "service update --no-resolve-image --image db:18 bare").fails_saying(1, &[reason]);
    skep(node, "service rollback bare").ok();
    assert_eq!(run_in(&lab, "bare", "cat /db/data/file").1, "orders");
}

#[test]
fn prune_keeps_the_volume_of_a_service_that_the_latest_release_has_removed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    deploy(node, "--atomic", "shop", &database_stack("db", "busybox", "'data:/db'")).ok();
    run_in(&lab, "shop_db", "echo orders >/db/file");
    deploy(node, "--atomic --prune", "shop", &database_stack("web", "busybox", "")).ok();
    wait_until(LIMIT, "one container", || {
        (skep(node, "ps -aq").ok().lines().count() == 1).then_some(()).ok_or(String::new())
    });
    skep(node, "volume prune --all --all-nodes --force").ok();
    skep(node, "stack rollback shop").ok();
    assert_eq!(run_in(&lab, "shop_db", "cat /db/file").1, "orders");
}

#[test]
fn compose_up_is_refused_if_a_service_would_lose_or_share_its_files() {
    let lab = Lab::new(1).unwrap();
    let (node, file) = (lab.node(1), lab.directory().join("compose.yaml"));
    commit(&lab, "db:17", "/db/data", "true");
    commit(&lab, "db:18", "/db", "true");
    let compose = |line: &str| skep(node, &format!("compose -p shop -f {} {line}", file.display()));
    let up = |flags: &str, service, image, mount| {
        fs::write(&file, database_stack(service, image, mount)).unwrap();
        compose(&format!("up -d{flags}"))
    };
    up("", "db", "'db:17'", "").ok();
    compose("exec db touch /db/data/orders").ok();
    up("", "db", "'db:17'", "'data:/db/data'").fails_saying(1, &["/db/data has its files in", "shop_data instead"]);
    up("", "db", "'db:18'", "").fails_saying(1, &["the new image has its VOLUME at /db,"]);
    compose("down").ok();
    skep(node, "volume prune -f").ok();
    up("", "db", "'db:17'", "'data:/db/data'").fails_saying(1, &["/db/data has its files in", "skep volume rm"]);
    up("", "db", "'db:17'", "").ok();
    assert_eq!(compose("exec db ls /db/data").ok(), "orders");

    compose("down -v").ok();
    up("", "db", "'db:17'", "'data:/db/data'").ok();
    compose("exec db touch /db/data/rows").ok();
    up("", "db", "'db:17'", "'pgdata:/db/data'").fails_saying(1, &["has its files in volume shop_data"]);
    up("", "pg", "'db:17'", "'data:/db/data'")
        .fails_saying(1, &["still writes to volume shop_data", "--remove-orphans"]);
    up(" --remove-orphans", "pg", "'db:17'", "'data:/db/data'").ok();
    assert_eq!(compose("exec pg ls /db/data").ok(), "rows");
}

#[test]
fn retiring_a_node_names_the_volume_of_a_service_without_replicas() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let one = lab.node(1);
    let create = format!("service create --name db {QUICK} --mount src=data,dst=/db busybox sleep 1000");
    on_second_node(one, "db", || drop(skep(one, &create).ok()));
    run_in(&lab, "db", "echo orders >/db/file");
    skep(one, "service scale db=0").ok();
    let retire = "node update --availability drain --move-volumes node2";
    skep(one, retire).fails_saying(1, &["skep volume move data --from node2 --to NODE"]);
    skep(one, "volume move data --from node2 --to node1").ok();
    skep(one, retire).ok();
    skep(one, "service scale db=1").ok();
    assert_eq!(run_in(&lab, "db", "cat /db/file"), ("node1".to_owned(), "orders".to_owned()));
}

#[test]
fn last_manager_keeps_a_snapshot_of_its_services_and_secrets_when_it_leaves() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    fs::write(node.home.join("key"), "swordfish").unwrap();
    skep(node, &format!("secret create key {}/key", node.home.display())).ok();
    skep(node, &format!("service create --name app {QUICK} --secret key busybox sleep 1000")).ok();
    let left = skep(node, "swarm leave --force");
    let restore = left.stderr.split('`').nth(1).unwrap().trim_start_matches("skep ");
    skep(node, &format!("{restore} --advertise-addr {}", node.address)).ok();
    wait_output(node, "service ps --no-trunc app", "this swarm was restored");
    assert_eq!(skep(node, "ps -q").ok(), "");
    skep(node, "backup resume --replace-original").ok();
    wait_output(node, "ps --format {{.Names}}", "app.1.");
    assert_eq!(run_in(&lab, "app", "cat /run/secrets/key").1, "swordfish");
}

#[test]
fn container_on_another_node_gets_no_empty_copy_of_a_services_volume() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two) = (lab.node(1), lab.node(2));
    let create = format!("service create --name db {QUICK} --mount src=data,dst=/db busybox sleep 1000");
    on_second_node(one, "db", || drop(skep(one, &create).ok()));
    run_in(&lab, "db", "echo orders >/db/file");
    let read = "run --rm -v data:/db:ro busybox ls /db";
    skep(one, read).fails_saying(125, &["volume data is not on this node", "service db mounts it"]);
    assert_eq!(skep(two, read).ok(), "file");
    skep(one, "run --rm -v other:/db busybox true").ok();
    skep(one, "volume create data").ok();
    assert_eq!(skep(one, read).ok(), "");
}

#[test]
fn database_gets_no_second_server_on_one_node() {
    let lab = Lab::new(1).unwrap();
    let (node, directory, file) = (lab.node(1), lab.directory().join("pg"), lab.directory().join("compose.yaml"));
    swarm::init(node);
    commit(&lab, "database", "/db", "true");
    fs::create_dir(&directory).unwrap();
    for (name, mount) in [("db", "src=data".to_owned()), ("bound", format!("type=bind,src={}", directory.display()))] {
        skep(node, &format!("service create --name {name} {QUICK} --mount {mount},dst=/db database sleep 1000")).ok();
        skep(node, &format!("service scale {name}=2")).fails_saying(1, &["skep.data=shared"]);
    }
    skep(node, "run -d -v data:/db database sleep 1000").fails_saying(125, &["same program on volume data"]);
    skep(node, "run --rm -v data:/db database ls /db").ok();
    commit(&lab, "database:2", "/db", "touch /newer");
    skep(node, "run -d -v data:/db database:2 sleep 1000").fails_saying(125, &["same program on volume data"]);
    skep(node, "service scale db=0").ok();
    skep(node, "run -d --init --name repair -v data:/db database sleep 1000").ok();
    skep(node, "service scale -d db=1").ok();
    wait_output(node, "service ps --no-trunc db", "container repair runs the same program");
    skep(node, "rm -f repair").ok();
    swarm::wait_running(node, "db", 1);
    skep(node, "service update --label-add skep.data=shared --replicas 2 db").ok();

    let compose = |line: &str| skep(node, &format!("compose -p shop -f {} {line}", file.display()));
    fs::write(&file, database_stack("db", "database", "'data:/db'")).unwrap();
    compose("up -d").ok();
    compose("up -d --scale db=2").fails_saying(1, &["same program on volume shop_data", "skep.data=shared"]);
    fs::write(&file, database_stack("db", "database, labels: [skep.data=shared]", "'data:/db'")).unwrap();
    compose("up -d --scale db=2").ok();
}

#[test]
fn deploy_is_refused_for_a_mistyped_path_a_rename_that_starts_empty_and_another_stacks_volume() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    commit(&lab, "database", "/db", "true");
    let run = |stack: &str, text: &str| deploy(node, "--prune --resolve-image never", stack, text);
    let plain = |mount| database_stack("db", "busybox", mount).replace("{data: {}", "{data: {name: fixed}");
    run("shop", &plain("'data:/db'")).ok();
    run_in(&lab, "shop_db", "echo orders >/db/file");
    run("shop", &plain("'data:/bd'")).fails_saying(1, &["/db has its files in fixed"]);
    run("preview", &plain("'data:/db'")).fails_saying(1, &["shop_db still writes to fixed"]);
    run("shop", &database_stack("pg", "busybox", "'pgdata:/db'"))
        .fails_saying(1, &["replaces service shop_db", "name: fixed"]);
    run("shop", &plain("'data:/srv'").replace("command:", "environment: [DATA=/srv], command:")).ok();

    run("wiki", &database_stack("db", "database", "")).ok();
    run_in(&lab, "wiki_db", "echo pages >/db/file");
    wait_output(node, "volume ls --all-nodes --format {{.Name}}:{{.Service}}", "wiki_db.1.VOLUME-db:wiki_db.1");
    run("wiki", &database_stack("pg", "database", "")).fails_saying(1, &["`name: wiki_db.1.VOLUME-db`"]);
    let renamed = database_stack("pg", "database", "'data:/db'");
    run("wiki", &renamed.replace("{data: {}", "{data: {name: wiki_db.1.VOLUME-db}")).ok();
    assert_eq!(run_in(&lab, "wiki_pg", "cat /db/file").1, "pages");
}

mod extended {
    use super::*;

    /// Each writer appends a random ID of its own to one file, which all nodes reach through FUSE.
    #[test]
    fn lone_writer_on_a_shared_file_system_stops_before_its_replacement_starts() {
        let lab = Lab::new(3).unwrap();
        swarm::form(&lab, 3);
        let [disk, share] = ["disk", "share"].map(|name| lab.directory().join(name));
        [&disk, &share].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
        let mut server = std::process::Command::new("bindfs").arg("-f").args([&disk, &share]).spawn().unwrap();
        fs::write(disk.join("log"), "").unwrap();
        wait_until(LIMIT, "the mount", || share.join("log").exists().then_some(()).ok_or(String::new()));
        let one = lab.node(1);
        let mount = format!("type=bind,src={},dst=/db", share.display());
        let line =
            format!("service create --name db {QUICK} --mount {mount} --constraint node.hostname!=node1 busybox sh -c");
        let script = "id=$(cat /proc/sys/kernel/random/uuid); while sleep 0.1; do echo $id >>/db/log; done";
        one.skep(&Vec::from_iter(line.split(' ').chain([script]))).ok();
        let (first, _) = run_in(&lab, "db", "true");
        lab.nodes.iter().find(|node| node.name == first).unwrap().partition().unwrap();
        let log = wait_until(LIMIT, "a second writer", || {
            let log = fs::read_to_string(disk.join("log")).unwrap();
            let later = log.lines().filter(|line| Some(*line) != log.lines().next()).count();
            if later > 30 { Ok(log) } else { Err(log) }
        });
        assert_eq!(Vec::from_iter(log.lines()).chunk_by(|a, b| a == b).count(), 2, "{log}");
        server.kill().unwrap();
        server.wait().unwrap();
    }
}
