//! Managers' responses must stay consistent while managers are killed, restarted and partitioned.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use skep_tests::swarm::{self, containers, wait_running};
use skep_tests::{Lab, Node, program, wait_until};

use crate::library::example;

/// The engine's `history` example: clients of every manager, which check the responses when they are stopped.
struct Clients {
    process: Child,
    /// One line per acknowledged write: the number of the manager that received it.
    progress: PathBuf,
    stderr_log: PathBuf,
}

impl Clients {
    fn of(lab: &Lab) -> Self {
        let (progress, stderr_log) = (lab.directory().join("progress"), lab.directory().join("said"));
        let mut command = program::bound_to_us(&example("history").display().to_string());
        command.args(lab.nodes.iter().flat_map(|node| [&node.root, &node.run_root]));
        command
            .stdin(Stdio::piped())
            .stdout(File::create(&progress).unwrap())
            .stderr(File::create(&stderr_log).unwrap());
        Self { process: command.spawn().unwrap(), progress, stderr_log }
    }

    /// Waits until each client of these nodes can have had a write acknowledged that was sent after this call.
    #[track_caller]
    fn wait_answered(&self, nodes: &[&Node]) {
        let acknowledged = |node: &Node| {
            let number = node.name.trim_start_matches("node");
            fs::read_to_string(&self.progress).unwrap().lines().filter(|line| *line == number).count()
        };
        let before: Vec<usize> = nodes.iter().map(|node| acknowledged(node)).collect();
        wait_until(Duration::from_secs(60), "changes to be answered", || {
            let lagging = nodes.iter().zip(&before).find(|(node, before)| acknowledged(node) < *before + 5);
            lagging
                .is_none()
                .then_some(())
                .ok_or_else(|| format!("{lagging:?}: {}", fs::read_to_string(&self.stderr_log).unwrap()))
        });
    }

    /// Stops the clients, which then check their history.
    fn finish(mut self) {
        drop(self.process.stdin.take());
        let status = wait_until(Duration::from_secs(60), "the last answers", || {
            let status = self.process.try_wait().map_err(|error| error.to_string())?;
            status.ok_or_else(|| fs::read_to_string(&self.stderr_log).unwrap())
        });
        assert!(status.success(), "{}", fs::read_to_string(&self.stderr_log).unwrap());
    }
}

/// The leader and the other managers, according to `observer`.
fn roles<'a>(lab: &'a Lab, observer: &Node) -> (&'a Node, Vec<&'a Node>) {
    let leader = wait_until(Duration::from_secs(30), "a leader", || {
        let listed = observer.skep(&["node", "ls", "--format", "{{.ManagerStatus}} {{.Hostname}}"]);
        let found = listed.stdout.lines().find_map(|line| line.strip_prefix("Leader "));
        found.map(ToOwned::to_owned).ok_or(listed.to_string())
    });
    let (leaders, others): (Vec<&Node>, Vec<&Node>) = lab.nodes.iter().partition(|node| node.name == leader);
    (leaders[0], others)
}

#[test]
fn manager_responses_stay_consistent_across_kills_restarts_and_partitions() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 3);
    let all_nodes: Vec<&Node> = lab.nodes.iter().collect();
    let clients = Clients::of(&lab);
    clients.wait_answered(&all_nodes);
    let create_args = ["service", "create", "-d", "--replicas", "2", "--stop-grace-period", "0s", "--name"];
    // It may take several elections until there is a leader.
    let create = |node: &Node, name| {
        wait_until(Duration::from_secs(60), "a service to be made", || {
            let result = node.skep(&[&create_args[..], &[name, "busybox", "sleep", "1000"]].concat());
            (result.code == 0 || result.stderr.contains("exists")).then_some(()).ok_or(result.to_string())
        });
    };

    let (_, others) = roles(&lab, lab.node(1));
    others[0].kill_agent();
    create(others[1], "without-a-follower");
    others[0].start_agent().unwrap();
    clients.wait_answered(&all_nodes);

    let (leader, others) = roles(&lab, lab.node(1));
    leader.kill_agent();
    create(others[0], "without-the-leader");
    clients.wait_answered(&others);
    leader.start_agent().unwrap();
    clients.wait_answered(&all_nodes);

    let (leader, others) = roles(&lab, lab.node(1));
    leader.partition().unwrap();
    create(others[1], "without-a-cable");
    clients.wait_answered(&others);
    leader.heal().unwrap();
    clients.wait_answered(&all_nodes);
    clients.finish();

    for name in ["without-a-follower", "without-the-leader", "without-a-cable"] {
        wait_running(lab.node(1), name, 2);
    }
    wait_until(Duration::from_secs(30), "one container for each task", || {
        let mut all: Vec<String> = lab.nodes.iter().flat_map(containers).collect();
        all.sort();
        (all.len() == 6).then_some(()).ok_or(format!("{all:?}"))
    });
}
