//! How long a swarm is without a leader, and its tasks without a node, when hosts and agents fail.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_tests::swarm::{self, running, wait_running, wait_status};
use skep_tests::{Lab, Node, wait_until};

const MANAGERS: usize = 3;
const TASKS: usize = 4;

/// Kills the leader `rounds` times, then kills the agent and cuts the link of a worker and of a leader, and prints each recovery time.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(4)?;
    swarm::form(&lab, MANAGERS);
    let failovers: Result<Vec<Duration>> = (0..rounds).map(|round| lose_leader(&lab, round)).collect();
    print("leader killed, to the next write", failovers?, "2 s, and 4 s for the worst");
    let agent = |node: &Node| {
        node.kill_agent();
        Ok(())
    };
    let killed: Result<Vec<Duration>> =
        (0..rounds.min(5)).map(|_| lose_node(&lab, lab.node(MANAGERS + 1), agent, Node::start_agent)).collect();
    print("agent killed, to its tasks elsewhere", killed?, "17 s");
    let cut: Result<Vec<Duration>> =
        (0..rounds.min(5)).map(|_| lose_node(&lab, lab.node(MANAGERS + 1), Node::partition, Node::heal)).collect();
    print("machine silent, to its tasks elsewhere", cut?, "6 s");
    let of_leader = |lose: &dyn Fn(&Node) -> Result<()>, find: fn(&Node) -> Result<()>| -> Result<Vec<Duration>> {
        (0..rounds.min(5)).map(|_| lose_node(&lab, leader(&lab)?, lose, find)).collect()
    };
    print("leader killed, to its tasks elsewhere", of_leader(&agent, Node::start_agent)?, "35 s");
    print("leader silent, to its tasks elsewhere", of_leader(&Node::partition, Node::heal)?, "6 s");
    Ok(())
}

/// The median and the worst, beside the targets.
pub(crate) fn print(label: &str, mut times: Vec<Duration>, target: &str) {
    times.sort();
    let (Some(median), Some(worst)) = (times.get(times.len() / 2), times.last()) else { return };
    let (median, worst) = (median.as_secs_f64(), worst.as_secs_f64());
    println!("{label}: median {median:.2} s, worst of {} {worst:.2} s; target: at most {target}", times.len());
}

fn leader(lab: &Lab) -> Result<&Node> {
    let listed = lab.node(1).try_skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
    let name = listed.stdout.lines().find_map(|line| line.strip_suffix(" Leader"));
    lab.nodes.iter().find(|node| Some(node.name.as_str()) == name).context("nobody leads")
}

/// The time from killing the leader's agent until a write, sent immediately to another manager, completes.
fn lose_leader(lab: &Lab, round: usize) -> Result<Duration> {
    let managers = &lab.nodes[..MANAGERS];
    let leader = leader(lab)?;
    let (killed, survivors): (Vec<&Node>, Vec<&Node>) = managers.iter().partition(|node| node.name == leader.name);
    let label = format!("round={round}");
    let write = ["node", "update", "--label-add", &label, "node4"];
    let start = Instant::now();
    killed[0].kill_agent();
    let written = survivors[0].try_skep(&write)?;
    if written.code != 0 {
        bail!("the write failed after {:?}: {written}", start.elapsed());
    }
    let took = start.elapsed();
    killed[0].start_agent()?;
    wait_until(Duration::from_secs(60), "all managers to be there", || {
        let listed = survivors[0].skep(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"]);
        let ready = listed.stdout.lines().filter(|line| ["Ready Reachable", "Ready Leader"].contains(line)).count();
        (ready == MANAGERS).then_some(()).ok_or(listed.to_string())
    });
    Ok(took)
}

/// From the loss of a node to the moment when all tasks run on other nodes.
fn lose_node(
    lab: &Lab,
    lost: &Node,
    lose: impl Fn(&Node) -> Result<()>,
    find: impl Fn(&Node) -> Result<()>,
) -> Result<Duration> {
    let manager = lab.node(if lost.name == "node1" { 2 } else { 1 });
    let replicas = TASKS.to_string();
    manager
        .skep(&["service", "create", "-d", "--name", "moved", "--replicas", &replicas, "busybox", "sleep", "1000"])
        .ok();
    wait_running(manager, "moved", TASKS);
    let start = Instant::now();
    lose(lost)?;
    wait_until(Duration::from_secs(60), "the tasks to run elsewhere", || {
        let tasks = running(manager, "moved");
        let rescheduled = tasks.iter().filter(|task| task.node != lost.name).count();
        (rescheduled == TASKS).then_some(()).ok_or(format!("{tasks:#?}"))
    });
    let took = start.elapsed();
    find(lost)?;
    wait_status(manager, &lost.name, "Ready");
    manager.skep(&["service", "rm", "moved"]).ok();
    Ok(took)
}
