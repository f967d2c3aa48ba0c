//! Volumes in a swarm: affinity and its warnings, moves under a database that keeps committing, and export and import.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_tests::database::Database;
use skep_tests::program::{self, tool};
use skep_tests::volumes::{self, Sample, Stall, TRANSFER_PORT, path, wait_names, wait_state, write_random};
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

use crate::recovery::SmallDisk;

pub(crate) const LIMIT: Duration = Duration::from_secs(120);
const MONITOR: &str = "--update-monitor=500ms";

/// Runs `skep` with the space-separated arguments of `line`.
#[track_caller]
pub(crate) fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

/// Repeats a command until its output contains `text`.
#[track_caller]
pub(crate) fn wait_output(node: &Node, line: &str, text: &str) {
    wait_until(LIMIT, text, || {
        let finished = skep(node, line);
        finished.stdout.contains(text).then_some(()).ok_or(finished.to_string())
    });
}

#[track_caller]
pub(crate) fn assert_warns(finished: &Finished, fragments: &[&str]) {
    let output = format!("{}{}", finished.stdout, finished.stderr);
    assert!(
        finished.code == 0 && fragments.iter().all(|fragment| output.contains(fragment)),
        "expected {fragments:?}:\n{finished}"
    );
}

/// A directory with one file, bind-mounted within its file system until this is dropped.
pub(crate) struct Share {
    source: tempfile::TempDir,
    point: PathBuf,
}

impl Share {
    /// Creates the directory in `parent`, and mounts it at `point`.
    pub(crate) fn mount(parent: &Path, point: PathBuf) -> Self {
        let source = tempfile::tempdir_in(parent).unwrap();
        fs::write(source.path().join("shared"), "kept").unwrap();
        tool(&["mount", "--mkdir", "--bind", source.path().to_str().unwrap(), point.to_str().unwrap()]).unwrap();
        Self { source, point }
    }

    #[track_caller]
    pub(crate) fn assert_intact(&self) {
        assert!(self.source.path().join("shared").exists(), "the mounted files were deleted");
        assert!(self.point.join("shared").exists(), "the mount was moved or removed");
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        nix::mount::umount2(&self.point, nix::mount::MntFlags::MNT_DETACH).ok();
    }
}

/// A manager and a worker.
pub(crate) fn sqlite_swarm() -> (Lab, Database) {
    let lab = Lab::without_images(2).unwrap().patient();
    swarm::form(&lab, 1);
    let database = Database::sqlite(&lab).unwrap();
    (lab, database)
}

/// Starts a move of `data` and keeps it in `phase` while `interrupt` runs. Returns the operation's ID.
fn interrupt_move(
    manager: &Node,
    database: &Database,
    [from, to]: [&Node; 2],
    phase: &str,
    interrupt: impl FnOnce(),
) -> String {
    let stall_in = |stalled: &str| {
        (phase == stalled).then(|| {
            write_random(&path(from, "data").join("ballast"), 4).unwrap();
            Stall::new(&to.namespace, TRANSFER_PORT).unwrap()
        })
    };
    database.hold_shutdown(true).unwrap();
    let mut stall = stall_in("copying");
    let id = skep(manager, &format!("volume move -d data --to {}", to.name)).ok();
    let is_stopped = matches!(phase, "finalizing" | "verifying");
    if is_stopped {
        wait_state(manager, &id, &["stopping"]);
        stall = stall_in("finalizing");
        database.hold_shutdown(false).unwrap();
    }
    wait_state(manager, &id, &[phase]);
    stall.iter().for_each(Stall::wait);
    if phase == "verifying" {
        // From here on, falling back to the source would lose commits.
        database.assert_intact_on(to);
    }
    interrupt();
    if !is_stopped {
        database.hold_shutdown(false).unwrap();
    }
    id
}

#[test]
fn volume_move_keeps_database_commits_and_file_metadata() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    database.create_service(one, one, &[MONITOR, "--single", "--mount=src=files,dst=/files,volume-label=team=shop"]);
    let sample = Sample::create(&path(one, "files")).unwrap();
    skep(one, "volume move data --to node1").fails_saying(1, &["already on node1"]);
    skep(one, "volume move missing --to node2").fails_saying(1, &["no such volume"]);
    skep(one, "create --name outsider -v data:/data sqlite").ok();
    skep(one, "volume move data --to node2").fails_saying(1, &["outsider"]);
    skep(one, "rm outsider").ok();

    for (from, to) in [(one, two), (two, one)] {
        assert_eq!(skep(one, &format!("volume move data --to {}", to.name)).ok(), "data,files");
        database.assert_intact_on(to);
        sample.assert_in(&path(to, "files"));
        assert_eq!(skep(to, "volume inspect -f {{.Labels.team}} files").ok(), "shop");
        wait_names(from, &[]);
        let listed = skep(one, "volume ls --all-nodes --format {{.Node}},{{.Name}},{{.Service}},{{.LastBackup}}").ok();
        assert_eq!(listed, format!("{0},data,db.1,never\n{0},files,db.1,never", to.name));
    }
    assert_eq!(database.writers(), 3, "each move restarts the task once");
    let listed = skep(one, "volume ps --format {{.Kind}},{{.Node}},{{.Destination}},{{.State}}").ok();
    assert!(listed.starts_with("move,node2,node1,complete\nmove,node1,node2,complete\n"), "{listed}");
}

#[test]
fn mount_inside_volume_blocks_move_or_its_cleanup() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    database.create_service(one, one, &[MONITOR]);
    let mount = || Share::mount(&one.root, path(one, "data").join("media"));
    let share = mount();
    let refused = skep(one, "volume move data --to node2");
    share.assert_intact();
    refused.fails_saying(1, &["volume data", "_data/media is a mount point"]);
    assert_eq!(database.writers(), 1);
    drop(share);

    let mut late = None;
    let id = interrupt_move(one, &database, [one, two], "finalizing", || late = Some(mount()));
    wait_output(one, "volume ps --format {{.Message}}", "is blocked: node1: cannot remove volume data");
    assert!(path(one, "data").join("db").exists());
    late.unwrap().assert_intact();
    wait_names(one, &[]);
    wait_until(LIMIT, "the note to disappear", || {
        let (_, message) = wait_state(one, &id, &["complete"]);
        message.is_empty().then_some(()).ok_or(message)
    });
    database.assert_intact_on(two);
}

#[test]
fn node_drain_moves_volume_once_destination_is_available() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    database.create_service(one, two, &[MONITOR, "--volume-on-drain=move"]);
    skep(one, "node update --availability pause node1").ok();
    skep(one, "node update --availability drain node2").fails_saying(1, &["db.1", "the node stays drained"]);
    wait_output(one, "service ps --no-trunc db", "stays on its drained node");
    database.assert_intact_on(two);
    skep(one, "node update --availability active node1").ok();
    database.assert_intact_on(one);
    wait_names(two, &[]);
}

#[test]
fn timed_out_or_cancelled_volume_move_leaves_task_with_its_data() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    database.create_service(one, one, &["--update-monitor=1h", "--restart-condition=none"]);
    write_random(&path(one, "data").join("ballast"), 4).unwrap();
    let stall = Stall::new(&two.namespace, TRANSFER_PORT).unwrap();
    skep(one, "volume move data --to node2 --timeout 1s").fails_saying(1, &["timed out", "copying"]);
    drop(stall);
    database.assert_intact_on(one);
    assert_eq!(database.writers(), 1);

    for (phase, home) in [("copying", one), ("stopping", one), ("finalizing", one), ("verifying", two)] {
        wait_names(two, &[]);
        let id = interrupt_move(one, &database, [one, two], phase, || {
            assert_ne!(skep(one, "volume rm data").code, 0, "{phase}");
            skep(one, "volume cancel data").ok();
        });
        assert!(wait_state(one, &id, &["failed"]).1.contains("cancelled"), "{phase}");
        database.assert_intact_on(home);
    }
    assert!(database.commits_in(one, &volumes::find(one, "data.moved-")) > 0);
}

#[test]
fn volume_move_to_full_disk_fails_and_frees_space() {
    let lab = Lab::without_images(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    let _disk = SmallDisk::under(two);
    swarm::form(&lab, 1);
    let database = Database::sqlite(&lab).unwrap();
    database.create_service(one, one, &[MONITOR]);
    let ballast = path(one, "data").join("ballast");
    write_random(&ballast, 64).unwrap();
    skep(one, "volume move data --to node2").fails_saying(1, &["space"]);
    database.assert_intact_on(one);
    assert_eq!(database.writers(), 1);
    wait_names(two, &[]);
    write_random(&ballast, 8).unwrap();
    skep(one, "volume move data --to node2").ok();
    database.assert_intact_on(two);
}

#[test]
fn volume_move_does_not_put_two_replicas_on_same_volume() {
    let lab = Lab::new(2).unwrap().patient();
    swarm::form(&lab, 1);
    let one = lab.node(1);
    skep(
        one,
        "service create -d --init --name db --replicas 2 --label skep.data=separate --mount src=data,dst=/d busybox sleep 999",
    )
    .ok();
    swarm::wait_running(one, "db", 2);
    for slot in ["db.1", "db.2"] {
        wait_output(one, "volume ls --all-nodes", slot);
    }
    skep(one, "volume move data --to node2").fails_saying(1, &["several nodes", "--from"]);
    skep(one, "volume move data --from node1 --to node2 --replace").fails_saying(1, &["volume data", "node2"]);
    assert_eq!(swarm::tasks(one, "db").len(), 2);
}

#[test]
fn plain_stack_keeps_its_database_through_a_drain_a_new_deploy_and_the_retirement_of_its_node() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    let file = one.home.join("stack.yaml");
    fs::write(&file, database.stack_services() + "volumes:\n  data:\n").unwrap();
    let deploy = || skep(one, &format!("stack deploy -d -c {} shop", file.display())).ok();
    skep(one, "node update --availability pause node1").ok();
    deploy();
    database.assert_intact_on(two);
    skep(one, "node update --availability active node1").ok();
    let ways_on = ["shop_db.1", "volume shop_data", "--move-volumes", "--stop-tasks"];
    skep(one, "node update --availability drain node2").fails_saying(1, &ways_on);
    skep(two, "swarm leave").fails_saying(1, &["shop_db.1 (volume shop_data)", "--move-volumes"]);
    database.assert_intact_on(two);

    skep(one, "stack rm --detach=false shop").ok();
    deploy();
    wait_output(one, "service ps --no-trunc shop_db", "its volumes are on node2");
    skep(one, "node update --availability active node2").ok();
    database.assert_intact_on(two);
    wait_names(one, &[]);

    skep(one, "node update --availability drain --move-volumes node2").ok();
    database.assert_intact_on(one);
    wait_names(two, &[]);
    skep(two, "swarm leave").ok();
}

#[test]
fn volume_export_and_import_keep_metadata_and_work_with_gnu_tar() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    skep(node, "volume create data").ok();
    let sample = Sample::create(&path(node, "data")).unwrap();
    let [ours, gnu, unpacked] =
        ["ours.tar", "gnu.tar", "unpacked"].map(|name| node.home.join(name).display().to_string());
    node.skep(&["volume", "export", "data", "-o", &ours]).ok();
    let mut import = node.command(&["volume", "import", "copy", "-"]);
    program::start(import.stdin(File::open(&ours).unwrap())).unwrap().finish(LIMIT).unwrap().ok();
    sample.assert_in(&path(node, "copy"));

    fs::create_dir(&unpacked).unwrap();
    let tar = ["tar", "--xattrs", "--xattrs-include=*", "--numeric-owner", "-C"];
    tool(&[&tar[..], &[&unpacked, "-xf", &ours]].concat()).unwrap();
    // GNU tar sets a default ACL before it fills the directory, so it is compared on content alone.
    let source = path(node, "data").display().to_string();
    tool(&["diff", "-r", "--no-dereference", "--exclude=fifo", &source, &unpacked]).unwrap();
    tool(&[&tar[..], &[&source, "--sparse", "-cf", &gnu, "."]].concat()).unwrap();
    node.skep(&["volume", "import", "copy", &gnu]).fails_saying(1, &["has files", "--replace"]);
    node.skep(&["volume", "import", "--replace", "copy", &gnu]).ok();
    sample.assert_in(&path(node, "copy"));
    sample.assert_in(&path(node, &volumes::find(node, "copy.replaced-")));

    let (before, archive) = (volumes::names(node), fs::read(&ours).unwrap());
    let without_end_marker = archive.iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(512);
    for length in [0, 100, archive.len() / 2, without_end_marker] {
        fs::write(&ours, &archive[..length]).unwrap();
        for name in ["new", "data"] {
            node.skep(&["volume", "import", "--replace", name, &ours]).fails_saying(1, &["archive"]);
        }
    }
    assert_eq!(volumes::names(node), before);
    sample.assert_in(&path(node, "data"));
}

mod extended {
    use super::*;

    #[derive(Clone, Copy, PartialEq)]
    enum Victim {
        Source,
        Destination,
        Leader,
    }

    /// Moves PostgreSQL between two workers once for each phase, and kills the victim in it.
    fn kill_in_each_phase(victim: Victim, kill: fn(&Node)) {
        let managers = if victim == Victim::Leader { 3 } else { 1 };
        let lab = Lab::without_images(managers + 2).unwrap().patient();
        swarm::form(&lab, managers.into());
        let (manager, database) = (lab.node(1), Database::postgres(&lab).unwrap());
        let [mut home, mut other] = [1, 2].map(|number| lab.node(usize::from(managers) + number));
        // Layers from a peer would use the port that is stalled.
        skep(other, "pull -q postgres").ok();
        database.create_service(manager, home, &["--single"]);
        let sample = Sample::create(&path(home, "data")).unwrap();
        for phase in ["copying", "stopping", "finalizing", "verifying"] {
            let leader = swarm::wait_leader(&lab);
            let node = match victim {
                Victim::Source => home,
                Victim::Destination => other,
                Victim::Leader => leader,
            };
            skep(manager, "service update -d --update-monitor=1h db").ok();
            let id = interrupt_move(manager, &database, [home, other], phase, || kill(node));
            if victim == Victim::Leader {
                // Restarted at once, it would lead again.
                let survivor = lab.node(if node.name == "node1" { 2 } else { 1 });
                wait_until(LIMIT, "another leader", || {
                    let written = skep(survivor, &format!("node update --label-add phase={phase} node1"));
                    written.success().map_err(|error| error.to_string())
                });
            }
            node.start_agent().unwrap();
            swarm::wait_leader(&lab);
            skep(manager, &format!("service update -d {MONITOR} db")).ok();
            let (state, message) = wait_state(manager, &id, &["complete", "failed"]);
            eprintln!("killed {} while {phase}: {state} {message}", node.name);
            // The managers may give up on a node before it is back.
            assert!(
                state == "complete" || victim != Victim::Leader && message.contains("is down"),
                "{phase}: {message}"
            );
            if state == "complete" || phase == "verifying" {
                (home, other) = (other, home);
            }
            database.assert_intact_on(home);
            sample.assert_in(&path(home, "data"));
            if state == "complete" || phase != "verifying" {
                wait_names(other, &[]);
            }
        }
    }

    #[test]
    fn postgres_survives_killed_source_agent_in_each_volume_move_phase() {
        kill_in_each_phase(Victim::Source, Node::kill_agent);
    }

    #[test]
    fn postgres_survives_crashed_source_in_each_volume_move_phase() {
        kill_in_each_phase(Victim::Source, |node| node.crash().unwrap());
    }

    #[test]
    fn postgres_survives_crashed_destination_in_each_volume_move_phase() {
        kill_in_each_phase(Victim::Destination, |node| node.crash().unwrap());
    }

    #[test]
    fn postgres_survives_killed_leader_in_each_volume_move_phase() {
        kill_in_each_phase(Victim::Leader, Node::kill_agent);
    }

    #[test]
    fn volume_move_returns_task_to_source_if_destination_stays_down() {
        let (lab, database) = sqlite_swarm();
        let (one, two) = (lab.node(1), lab.node(2));
        database.create_service(one, one, &[MONITOR, "--single"]);
        let id = interrupt_move(one, &database, [one, two], "finalizing", || two.partition().unwrap());
        wait_state(one, &id, &["failed"]);
        database.assert_intact_on(one);
        two.heal().unwrap();
        swarm::wait_status(one, "node2", "Ready");
        skep(one, "volume move data --to node2").ok();
        database.assert_intact_on(two);
    }
}
