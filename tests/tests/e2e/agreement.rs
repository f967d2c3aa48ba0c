//! What managers answer while they are killed, started again and cut off has to fit together.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use skep_tests::swarm::{self, containers, wait_running};
use skep_tests::{Lab, Node, program, wait_until};

use crate::library::example;

/// The engine's example `history`: clients of every manager, which judge the answers when they are told to end.
struct Clients {
    process: Child,
    /// A line for each change that was answered: the number of the manager that was asked.
    progress: PathBuf,
    said: PathBuf,
}

impl Clients {
    fn of(lab: &Lab) -> Self {
        let (progress, said) = (lab.directory().join("progress"), lab.directory().join("said"));
        let mut command = program::bound_to_us(&example("history").display().to_string());
        command.args(lab.nodes.iter().flat_map(|node| [&node.root, &node.run_root]));
        command.stdin(Stdio::piped()).stdout(File::create(&progress).unwrap()).stderr(File::create(&said).unwrap());
        Self { process: command.spawn().unwrap(), progress, said }
    }

    /// Waits until every client of these nodes may have had a change answered that was asked for after now.
    #[track_caller]
    fn wait_answered(&self, nodes: &[&Node]) {
        let answered = |node: &Node| {
            let number = node.name.trim_start_matches("node");
            fs::read_to_string(&self.progress).unwrap().lines().filter(|line| *line == number).count()
        };
        let before: Vec<usize> = nodes.iter().map(|node| answered(node)).collect();
        wait_until(Duration::from_secs(60), "changes to be answered", || {
            let late = nodes.iter().zip(&before).find(|(node, before)| answered(node) < *before + 5);
            late.is_none().then_some(()).ok_or_else(|| format!("{late:?}: {}", fs::read_to_string(&self.said).unwrap()))
        });
    }

    /// Lets them end, and judge.
    fn finish(mut self) {
        drop(self.process.stdin.take());
        let status = wait_until(Duration::from_secs(60), "the last answers", || {
            let status = self.process.try_wait().map_err(|error| error.to_string())?;
            status.ok_or_else(|| fs::read_to_string(&self.said).unwrap())
        });
        assert!(status.success(), "{}", fs::read_to_string(&self.said).unwrap());
    }
}

/// The leader and the others, as `asked` knows them.
fn roles<'a>(lab: &'a Lab, asked: &Node) -> (&'a Node, Vec<&'a Node>) {
    let leader = wait_until(Duration::from_secs(30), "a leader", || {
        let listed = asked.skep(&["node", "ls", "--format", "{{.ManagerStatus}} {{.Hostname}}"]);
        let found = listed.stdout.lines().find_map(|line| line.strip_prefix("Leader "));
        found.map(ToOwned::to_owned).ok_or(listed.to_string())
    });
    let (leaders, others): (Vec<&Node>, Vec<&Node>) = lab.nodes.iter().partition(|node| node.name == leader);
    (leaders[0], others)
}

#[test]
fn answers_fit_together_whatever_happens_to_the_managers() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 3);
    let everybody: Vec<&Node> = lab.nodes.iter().collect();
    let clients = Clients::of(&lab);
    clients.wait_answered(&everybody);
    let created = ["service", "create", "-d", "--replicas", "2", "--stop-grace-period", "0s", "--name"];
    // Several elections may pass before somebody leads.
    let create = |node: &Node, name| {
        wait_until(Duration::from_secs(60), "a service to be made", || {
            let made = node.skep(&[&created[..], &[name, "busybox", "sleep", "1000"]].concat());
            (made.code == 0 || made.stderr.contains("exists")).then_some(()).ok_or(made.to_string())
        });
    };

    let (_, others) = roles(&lab, lab.node(1));
    others[0].kill_agent();
    create(others[1], "without-a-follower");
    others[0].start_agent().unwrap();
    clients.wait_answered(&everybody);

    let (leader, others) = roles(&lab, lab.node(1));
    leader.kill_agent();
    create(others[0], "without-the-leader");
    clients.wait_answered(&others);
    leader.start_agent().unwrap();
    clients.wait_answered(&everybody);

    let (leader, others) = roles(&lab, lab.node(1));
    leader.partition().unwrap();
    create(others[1], "without-a-cable");
    clients.wait_answered(&others);
    leader.heal().unwrap();
    clients.wait_answered(&everybody);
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
