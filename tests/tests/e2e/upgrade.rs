//! This version takes over from the earlier releases: their stored data and, in `make test-all`, their running swarms.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_tests::http::Connection;
use skep_tests::images::tutorial::welcome;
use skep_tests::releases::{Earlier, FIRST, FIXTURE_ADDRESS, FOURTH, SECOND, THIRD};
use skep_tests::swarm::{self, containers, wait_mesh, wait_running, wait_status};
use skep_tests::{Lab, Node, skep, wait_until};

/// The binaries of both releases, in the lab's directory.
struct Releases {
    before: PathBuf,
    after: PathBuf,
}

impl Releases {
    fn of(lab: &Lab, earlier: Earlier) -> Self {
        let (under_test, before) = (skep::binary().unwrap(), earlier.binary().unwrap());
        let copy = |from: &Path, name| {
            let path = lab.directory().join(name);
            fs::copy(from, &path).unwrap();
            path
        };
        Self { before: copy(&before, "skep-before"), after: copy(&under_test, "skep-after") }
    }

    /// Replaces the binary of `node` with `release`, as a package manager does.
    fn install(release: &Path, node: &Node) {
        let path = installed(node);
        let new = path.with_extension("new");
        fs::hard_link(release, &new).unwrap();
        fs::rename(new, path).unwrap();
    }
}

fn installed(node: &Node) -> PathBuf {
    node.home.join("skep")
}

/// The containers of `service` on all nodes, with their init PIDs.
pub(crate) fn processes(lab: &Lab, service: &str) -> BTreeMap<String, String> {
    let of_service = |node: &Node| containers(node).into_iter().filter(|name| name.starts_with(service));
    let process = |node: &Node, name: String| {
        let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", &name]).ok();
        (name, pid)
    };
    lab.nodes.iter().flat_map(|node| of_service(node).map(|name| process(node, name)).collect::<Vec<_>>()).collect()
}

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

fn upgrade_a_running_swarm(earlier: Earlier) {
    let mut lab = Lab::new(3).unwrap().patient();
    let releases = Releases::of(&lab, earlier);
    lab.nodes = lab.nodes.iter().map(|node| node.clone().with_binary(installed(node))).collect();
    lab.nodes.iter().for_each(|node| Releases::install(&releases.before, node));
    swarm::form(&lab, 3);
    let one = lab.node(1);
    let create = |node: &Node, args: &[&str]| node.skep(&[&["service", "create", "-d", "--name"], args].concat());
    create(one, &["web", "--replicas", "3", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 3);
    wait_mesh(&lab, 8080, &welcome("latest"));
    let before = processes(&lab, "web.");
    assert_eq!(before.len(), 3);
    earlier.populate(&lab, one).unwrap();
    one.skep(&["run", "-d", "--rm", "--name", "temporary", "busybox", "sleep", "1000"]).ok();

    let write = |manager: &Node, name: &str| {
        wait_until(Duration::from_secs(90), "a service to be made", || {
            let created = create(manager, &[name, "--stop-grace-period", "0s", "busybox", "sleep", "1000"]);
            (created.code == 0 || created.stderr.contains("exists")).then_some(()).ok_or(created.to_string())
        });
    };
    let upgrade = |node: &Node, other: &Node| {
        // From here on the new CLI talks to the old agent.
        Releases::install(&releases.after, node);
        assert!(node.skep(&["node", "ls"]).ok().contains("Leader"));
        node.stop_agent();
        node.start_agent().unwrap();
        wait_status(other, &node.name, "Ready");
        let names = [format!("by-{}", node.name), format!("beside-{}", node.name)];
        write(node, &names[0]);
        write(other, &names[1]);
        names.iter().for_each(|name| _ = wait_running(node, name, 1));
    };
    let registries = one.registries.display().to_string();
    let use_new_feature = || lab.node(2).skep(&["config", "create", "registries", &registries]);

    let mut clients = vec![swarm::passer_by(&lab, 8080)];
    // The first release has no conntrack zones in tasks, and each node's upgrade resets established connections once.
    let allowed_resets = if earlier.commit == FIRST.commit { lab.nodes.len() } else { 0 };
    if allowed_resets == 0 {
        clients.extend((0..3).map(|_| persistent_client(&lab, 8080)));
    }
    let ((), failures) = swarm::under_load(&lab.nodes, clients, || {
        let three = lab.node(3);
        // Upgrade the leader first.
        upgrade(one, lab.node(2));
        upgrade(lab.node(2), three);
        // The last old manager follows an upgraded leader.
        three.stop_agent();
        write(one, "without-the-old");
        three.start_agent().unwrap();
        wait_status(one, "node3", "Ready");
        write(three, "by-the-old");
        wait_running(three, "by-the-old", 1);
        let created = use_new_feature();
        assert!(created.code == 0 || created.stderr.contains("every manager"), "{created}");
        upgrade(three, one);
    });
    assert!(failures.len() <= allowed_resets, "{failures:#?}");
    assert!(failures.iter().all(|failure| failure.contains("Connection reset")), "{failures:#?}");
    assert_eq!(processes(&lab, "web."), before, "nothing was started again");

    // Features of the new release work as soon as all managers run it.
    wait_until(Duration::from_secs(90), "the new release to be used", || {
        let created = use_new_feature();
        (created.code == 0 || created.stderr.contains("exists")).then_some(()).ok_or(created.to_string())
    });
    // The new release manages the containers that the old one started.
    fs::remove_file(&releases.before).unwrap();
    for node in &lab.nodes {
        let name = swarm::container_of(node, "web");
        assert_eq!(node.skep(&["exec", &name, "echo", "hello"]).ok(), "hello");
        assert!(node.skep(&["logs", &name]).ok().contains("GET / HTTP"));
    }
    earlier.verify(one, 1);
    earlier.verify_history(&lab, one).unwrap();
    earlier.verify_routes_and_backups(&lab, one);
    one.skep(&["update", "--restart", "always", "--pids-limit", "50", "box"]).ok();
    one.skep(&["run", "--rm", "--network", "container:box", "busybox", "true"]).ok();
    one.skep(&["restart", "-t", "0", "box"]).ok();
    earlier.verify(one, 2);
    let restart = one.skep(&["restart", "-t", "0", "temporary"]);
    if [FIRST.commit, SECOND.commit].contains(&earlier.commit) {
        // The shims of these releases would delete the container.
        restart.fails_saying(1, &["--rm"]);
    } else {
        restart.ok();
    }
    one.skep(&["exec", "temporary", "true"]).ok();
    one.skep(&["rm", "-f", "box", "temporary"]).ok();
    let services = one.skep(&["service", "ls", "-q"]).ok();
    one.skep(&[&["service", "rm"], &services.lines().collect::<Vec<_>>()[..]].concat()).ok();
    wait_until(Duration::from_secs(40), "no containers", || {
        let all: Vec<String> = lab.nodes.iter().flat_map(containers).collect();
        all.is_empty().then_some(()).ok_or(format!("{all:?}"))
    });
}

/// A fixture's containers name the cgroup of the lab that wrote it. The lab that has this number now would kill them when it ends.
fn adopt_cgroups(node: &Node) {
    let stored_parent = regex::Regex::new(r"/skep-lab\d+/node1").unwrap();
    for container in fs::read_dir(node.root.join("containers")).unwrap() {
        let directory = container.unwrap().path();
        for path in ["config.json", "state.json"].map(|name| directory.join(name)).iter().filter(|path| path.exists()) {
            let record = fs::read_to_string(path).unwrap();
            fs::write(path, &*stored_parent.replace_all(&record, node.cgroup_parent.as_str())).unwrap();
        }
    }
}

fn open_stored_data(earlier: Earlier) {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    fs::create_dir_all(&node.root).unwrap();
    let (archive, root) = (earlier.fixture().display().to_string(), node.root.display().to_string());
    skep_tests::program::tool(&["tar", "--xattrs", "--xattrs-include=*", "-xpzf", &archive, "-C", &root]).unwrap();
    adopt_cgroups(node);
    node.namespace.tool(&["ip", "address", "add", FIXTURE_ADDRESS, "dev", "eth0"]).unwrap();
    node.start_agent().unwrap();
    wait_status(node, "node1", "Ready");
    node.skep(&["start", "box"]).ok();
    earlier.verify(node, 2);
    earlier.verify_history(&lab, node).unwrap();
    earlier.verify_routes_and_backups(&lab, node);
}

#[test]
fn version_is_newer_than_that_of_every_earlier_release() {
    let parse = |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u32>>();
    let output = skep_tests::program::tool(&[skep::binary().unwrap().to_str().unwrap(), "--version"]).unwrap();
    let version = parse(output.split(' ').nth(2).unwrap());
    for release in skep_tests::releases::ALL {
        assert!(
            version > parse(release.version),
            "{output}: raise the version in Cargo.toml above that of {release:?}"
        );
    }
}

#[test]
fn upgrade_reads_all_data_stored_by_first_release() {
    open_stored_data(FIRST);
}

#[test]
fn current_version_reads_data_directory_written_by_skep_0_1_0() {
    open_stored_data(SECOND);
}

#[test]
fn current_version_reads_data_directory_written_by_skep_0_2_0() {
    open_stored_data(THIRD);
}

#[test]
fn current_version_reads_data_directory_written_by_the_preview_of_0_3_0() {
    open_stored_data(FOURTH);
}

/// Only in `make test-all`, which builds the earlier releases.
mod extended {
    use super::*;
    use crate::backup_origins::{read, write};
    use crate::volume_backups::{BACKUP, RESTORE, Repository};
    use crate::volume_moves::skep;

    #[test]
    fn volume_backup_and_restore_work_when_swarm_leader_runs_skep_0_2_0() {
        let lab = Lab::without_images(1).unwrap();
        let node = lab.node(1);
        swarm::init(&node.clone().with_binary(THIRD.binary().unwrap()));
        Repository::directory(&lab).registered(node);
        skep(node, "volume create data").ok();
        write(node, "data", "saved");
        let id = skep(node, BACKUP).ok();
        assert_eq!(skep(node, "backup ls -q offsite").ok(), id);
        assert!(skep(node, "volume ls --all-nodes --format {{.LastBackup}}").ok().ends_with("ago"));
        write(node, "data", "changed");
        for line in [&format!("{RESTORE} --dry-run"), &format!("{RESTORE} --origin abc"), "backup check offsite"] {
            skep(node, line).fails_saying(1, &["upgrade"]);
        }
        assert_eq!(read(node, "data"), "changed");
        skep(node, RESTORE).fails_saying(0, &[&id]);
        assert_eq!(read(node, "data"), "saved");
    }

    #[test]
    fn running_swarm_of_first_release_is_upgraded() {
        upgrade_a_running_swarm(FIRST);
    }

    #[test]
    fn running_skep_0_1_0_swarm_upgrades_to_the_current_version() {
        upgrade_a_running_swarm(SECOND);
    }

    #[test]
    fn running_skep_0_2_0_swarm_upgrades_to_the_current_version() {
        upgrade_a_running_swarm(THIRD);
    }

    #[test]
    fn running_swarm_of_the_preview_of_0_3_0_upgrades_to_the_current_version() {
        upgrade_a_running_swarm(FOURTH);
    }
}
