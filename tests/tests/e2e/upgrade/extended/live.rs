//! A running swarm of the previous release is upgraded node by node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use skep_tests::http::Connection;
use skep_tests::releases::PREVIOUS;
use skep_tests::swarm::{self, containers, wait_running, wait_status};
use skep_tests::volumes::{TRANSFER_PORT, names, path};
use skep_tests::{Lab, Node, wait_until};

use super::{installed_lab, swarm_upgrade};
use crate::backup_origins::{read, write};
use crate::join::filter_input;
use crate::swarm_upgrade::runs_new_binary;
use crate::upgrade::processes;
use crate::volume_moves::{LIMIT, assert_warns, skep, wait_output};

/// A client that keeps one connection to each node, and reports a failure when one breaks.
fn persistent_client(lab: &Lab, port: u16) -> swarm::Client<'_> {
    let mut connections = BTreeMap::new();
    Box::new(move |node| {
        let address = node.at(port);
        let connect = || lab.node(1).namespace.inside(move || Connection::to(address));
        let mut connection =
            connections.remove(&node.name).map_or_else(connect, Ok).map_err(|error| format!("connect: {error:#}"))?;
        let response =
            connection.ask("GET", "/lasting", "").map_err(|error| format!("established connection: {error:#}"))?;
        assert_eq!(response.status, 200);
        connections.insert(node.name.clone(), connection);
        Ok(())
    })
}

const PORT: u16 = 8080;
const SLEEPER: &str = "--stop-grace-period 0s busybox sleep 100000";
const PROTECTED: &str = "edited.internal:80,allow=203.0.113.0/24";

/// The binaries of both releases, in the lab's directory.
struct Binaries {
    old: PathBuf,
    new: PathBuf,
}

impl Binaries {
    fn of(lab: &Lab) -> Self {
        let copy = |from: PathBuf, name| {
            let path = lab.directory().join(name);
            fs::copy(from, &path).unwrap();
            path
        };
        Self {
            old: copy(PREVIOUS.binary().unwrap(), "skep-old"),
            new: copy(skep_tests::skep::binary().unwrap(), "skep-new"),
        }
    }

    /// The command lines of both releases on `node`.
    fn clients(&self, node: &Node) -> [Node; 2] {
        [&self.old, &self.new].map(|binary| node.clone().with_binary(binary.clone()))
    }
}

fn installed(node: &Node) -> PathBuf {
    node.home.join("skep")
}

/// Replaces the binary of `node`, as a package manager does.
fn install(binary: &Path, node: &Node) {
    let next = installed(node).with_extension("next");
    fs::hard_link(binary, &next).unwrap();
    fs::rename(next, installed(node)).unwrap();
}

/// Starts a web server on every node, behind the routing mesh.
fn serve(lab: &Lab) {
    let count = lab.nodes.len();
    skep(lab.node(1), &format!("service create -d --name web --replicas {count} -p {PORT}:80 nginx")).ok();
    wait_running(lab.node(1), "web", count);
    swarm::wait_answers(lab, PORT, count);
}

/// Runs `work` while clients send requests over new and established connections. None may fail, and no container may stop.
#[track_caller]
fn without_interruption(lab: &Lab, work: impl FnOnce()) {
    let before = processes(lab, "");
    let clients = vec![swarm::passer_by(lab, PORT), persistent_client(lab, PORT), persistent_client(lab, PORT)];
    let ((), failures) = swarm::under_load(&lab.nodes, clients, work);
    assert!(failures.is_empty(), "{failures:#?}");
    let mut after = processes(lab, "");
    after.retain(|name, _| before.contains_key(name));
    assert_eq!(after, before);
}

/// Creates a service through `manager`, and waits until it runs on `node`.
#[track_caller]
fn create_on(manager: &Node, node: &Node, name: &str, flags: &str) {
    let line = format!("service create -d --name {name} --constraint node.hostname=={} {flags} {SLEEPER}", node.name);
    wait_until(LIMIT, "a service to be created", || {
        let created = skep(manager, &line);
        (created.code == 0 || created.stderr.contains("exists")).then_some(()).ok_or(created.to_string())
    });
    wait_running(manager, name, 1);
}

/// The name of both a service without tasks and its volume, whose data on `node` the swarm knows.
fn guarded(node: &Node) -> String {
    format!("db-{}", node.name)
}

fn create_guarded(manager: &Node, node: &Node) {
    let name = guarded(node);
    create_on(manager, node, &name, &format!("--volume-affinity --mount src={name},dst=/data"));
    write(node, &name, "rows");
    wait_until(LIMIT, "the data's ID", || {
        let id = skep(manager, &format!("volume ls --all-nodes --filter name={name} --format {{{{.DataID}}}}")).ok();
        (!id.is_empty()).then_some(()).ok_or(id)
    });
    stop_guarded(manager, node);
}

fn stop_guarded(manager: &Node, node: &Node) {
    skep(manager, &format!("service scale -d {}=0", guarded(node))).ok();
    wait_until(LIMIT, "the task to be removed", || {
        let left = skep(node, &format!("ps -aq --filter name={}", guarded(node))).ok()
            + &skep(manager, &format!("service ps -q {}", guarded(node))).ok();
        left.is_empty().then_some(()).ok_or(left)
    });
}

/// Asserts that `node` itself refuses to start a task on missing and on other data, and that both command lines show why.
#[track_caller]
fn assert_guards_data(binaries: &Binaries, manager: &Node, node: &Node) {
    let name = guarded(node);
    let (volume, aside) = (path(node, &name).parent().unwrap().to_owned(), node.root.join("aside"));
    let assert_refuses = |error: &str| {
        skep(manager, &format!("service scale -d {name}=1")).ok();
        wait_until(LIMIT, error, || {
            let tasks = swarm::tasks(manager, &name);
            assert!(!containers(node).iter().any(|it| it.starts_with(&name)), "{} has started {tasks:?}", node.name);
            // A task that the scheduler holds back stays pending.
            let is_refused =
                tasks.iter().any(|task| !task.current.starts_with("Pending") && task.error.contains(error));
            is_refused.then_some(()).ok_or(format!("{tasks:#?}"))
        });
        for client in binaries.clients(manager) {
            wait_output(&client, &format!("service ps {name} --format {{{{.Reason}}}}"), "data-unavailable");
        }
    };
    // The leader's probes would find the problem first, and the task would never reach the node.
    filter_input(node, &[&format!("tcp dport {TRANSFER_PORT} reject with tcp reset")]);
    fs::rename(&volume, &aside).unwrap();
    assert_refuses("was not found");
    assert!(!names(node).contains(&name));
    stop_guarded(manager, node);
    skep(node, &format!("volume create {name}")).ok();
    write(node, &name, "other rows");
    assert_refuses("has other data");
    stop_guarded(manager, node);

    fs::remove_dir_all(&volume).unwrap();
    fs::rename(&aside, &volume).unwrap();
    filter_input(node, &[]);
    skep(manager, &format!("service scale -d {name}=1")).ok();
    wait_running(manager, &name, 1);
    assert_eq!(read(node, &name), "rows");
    stop_guarded(manager, node);
}

/// Asserts that the command lines of both releases get warnings and task reasons from the leader, through each of `managers`.
#[track_caller]
fn assert_clients_are_informed(binaries: &Binaries, managers: &[&Node]) {
    for client in managers.iter().flat_map(|manager| binaries.clients(manager)) {
        let opened = skep(
            &client,
            "service update -d --route-rm edited.internal --route-add edited.internal:80,compress edited",
        );
        assert_warns(&opened, &["edited.internal becomes open", "allow=203.0.113.0/24"]);
        skep(&client, &format!("service update -d --route-add {PROTECTED} edited")).ok();
        // No client can derive this reason from the error's text.
        assert_eq!(skep(&client, "service ps unstartable --format {{.Reason}}").ok(), "start-failed");
        let newest = skep(&client, "stack history gated --format {{.Number}},{{.Result}}").ok();
        assert!(newest.contains("2,running"), "{newest}");
    }
}

#[test]
fn running_swarm_of_the_previous_release_is_upgraded_by_hand() {
    let mut lab = Lab::new(4).unwrap().patient();
    let binaries = Binaries::of(&lab);
    lab.nodes = lab.nodes.iter().map(|node| node.clone().with_binary(installed(node))).collect();
    lab.nodes.iter().for_each(|node| install(&binaries.old, node));
    swarm::form(&lab, 3);
    let [one, two, three, worker] = [1, 2, 3, 4].map(|number| lab.node(number));
    serve(&lab);
    // This includes the backup repositories, and the stack release that waits.
    PREVIOUS.populate(&lab, one).unwrap();
    skep(one, "run -d --rm --name temporary busybox sleep 100000").ok();
    create_on(one, worker, "edited", &format!("--route {PROTECTED}"));
    [two, three, worker].iter().for_each(|node| create_guarded(one, node));
    let back_up = |manager, node| skep(manager, &format!("volume backup {} --target second", guarded(node))).ok();

    let upgrade = |node: &Node, manager: &Node| {
        // From here on the new CLI talks to the old agent.
        install(&binaries.new, node);
        assert_eq!(skep(node, "info -f {{.Swarm.LocalNodeState}}").ok(), "active");
        node.stop_agent();
        node.start_agent().unwrap();
        create_on(manager, node, &format!("on-{}", node.name), "");
        wait_status(manager, &node.name, "Ready");
    };
    without_interruption(&lab, || {
        // A new node under an old leader.
        upgrade(two, one);
        assert_guards_data(&binaries, one, two);
        assert_clients_are_informed(&binaries, &[one, two]);
        back_up(two, two);
        assert_eq!(swarm::wait_leader(&lab).name, one.name);

        // The last old manager catches up with a new leader, which two new managers have elected without it.
        upgrade(one, two);
        swarm::wait_leader(&lab);
        three.stop_agent();
        create_on(one, worker, "without-the-old", "");
        three.start_agent().unwrap();
        create_on(three, three, "by-the-old", "");
        assert_guards_data(&binaries, one, three);
        assert_clients_are_informed(&binaries, &[one, three]);
        assert_ne!(swarm::wait_leader(&lab).name, three.name);

        // An old worker, after the schema level has risen with the last manager.
        upgrade(three, one);
        swarm::wait_leader(&lab);
        assert_guards_data(&binaries, one, worker);
        assert_clients_are_informed(&binaries, &[three]);
        back_up(one, worker);

        upgrade(worker, one);
        assert_guards_data(&binaries, one, worker);
    });

    // The new release manages the containers that the old one started.
    fs::remove_file(&binaries.old).unwrap();
    for node in &lab.nodes {
        let name = swarm::container_of(node, "web");
        assert_eq!(node.skep(&["exec", &name, "echo", "hello"]).ok(), "hello");
        assert!(node.skep(&["logs", &name]).ok().contains("GET / HTTP"));
    }
    for node in [two, worker] {
        skep(one, &format!("volume restore {} --target second --node {} --as copy-{1}", guarded(node), node.name)).ok();
        assert_eq!(read(node, &format!("copy-{}", node.name)), "rows");
    }
    PREVIOUS.verify(one, 1);
    PREVIOUS.verify_history(&lab, one).unwrap();
    PREVIOUS.verify_other_objects(&lab, one).unwrap();
    PREVIOUS.verify_routes_and_backups(&lab, one);
    skep(one, "update --restart always --pids-limit 50 box").ok();
    skep(one, "run --rm --network container:box busybox true").ok();
    skep(one, "restart -t 0 box").ok();
    PREVIOUS.verify(one, 2);
    skep(one, "restart -t 0 temporary").ok();
    skep(one, "exec temporary true").ok();
    skep(one, "rm -f box temporary attached").ok();
    skep(one, &format!("service rm {}", skep(one, "service ls -q").ok())).ok();
    wait_until(LIMIT, "no containers", || {
        let all: Vec<String> = lab.nodes.iter().flat_map(containers).collect();
        all.is_empty().then_some(()).ok_or(format!("{all:?}"))
    });
}

#[test]
fn swarm_upgrade_of_the_previous_release_installs_this_one_and_stops_no_container() {
    let (hosts, lab) = installed_lab(&[PREVIOUS; 4]);
    swarm::form(&lab, 3);
    serve(&lab);
    skep(lab.node(4), "run -d --name standalone busybox sleep 100000").ok();
    without_interruption(&lab, || _ = swarm_upgrade(&lab, lab.node(2), &[]).ok());
    assert!(hosts.iter().all(runs_new_binary));
    assert_eq!(swarm_upgrade(&lab, lab.node(2), &[]).ok().matches("up to date").count(), 4);
    create_on(lab.node(1), lab.node(4), "later", "");
}
