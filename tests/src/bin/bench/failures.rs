//! How long a swarm is without a leader, and its tasks without a node, when machines and agents die.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_tests::swarm::{self, running, wait_running, wait_status};
use skep_tests::{Lab, Node, wait_until};

const MANAGERS: usize = 3;
const TASKS: usize = 4;

/// Kills the leader `rounds` times, then the agent and the cable of a worker and of a leader, and prints how long each was felt.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(4)?;
    swarm::form(&lab, MANAGERS);
    let led: Result<Vec<Duration>> = (0..rounds).map(|round| lose_leader(&lab, round)).collect();
    print("leader killed, to the next write", led?, "2 s, and 4 s for the worst");
    let agent = |node: &Node| {
        node.kill_agent();
        Ok(())
    };
    let killed: Result<Vec<Duration>> =
        (0..rounds.min(5)).map(|_| lose_node(&lab, lab.node(MANAGERS + 1), agent, Node::start_agent)).collect();
    print("agent killed, to its tasks elsewhere", killed?, "6 s");
    let cut: Result<Vec<Duration>> =
        (0..rounds.min(5)).map(|_| lose_node(&lab, lab.node(MANAGERS + 1), Node::partition, Node::heal)).collect();
    print("machine silent, to its tasks elsewhere", cut?, "6 s");
    let of_leader = |lose: &dyn Fn(&Node) -> Result<()>, find: fn(&Node) -> Result<()>| -> Result<Vec<Duration>> {
        (0..rounds.min(5)).map(|_| lose_node(&lab, leader(&lab)?, lose, find)).collect()
    };
    print("leader killed, to its tasks elsewhere", of_leader(&agent, Node::start_agent)?, "6 s");
    print("leader silent, to its tasks elsewhere", of_leader(&Node::partition, Node::heal)?, "6 s");
    Ok(())
}

/// The median and the worst, beside the targets.
pub(crate) fn print(what: &str, mut times: Vec<Duration>, target: &str) {
    times.sort();
    let (Some(median), Some(worst)) = (times.get(times.len() / 2), times.last()) else { return };
    let (median, worst) = (median.as_secs_f64(), worst.as_secs_f64());
    println!("{what}: median {median:.2} s, worst of {} {worst:.2} s; target: at most {target}", times.len());
}

fn leader(lab: &Lab) -> Result<&Node> {
    let listed = lab.node(1).try_skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
    let name = listed.stdout.lines().find_map(|line| line.strip_suffix(" Leader"));
    lab.nodes.iter().find(|node| Some(node.name.as_str()) == name).context("nobody leads")
}

/// From the end of the leader's agent to the end of a write that another manager was asked for at once.
fn lose_leader(lab: &Lab, round: usize) -> Result<Duration> {
    let managers = &lab.nodes[..MANAGERS];
    let leader = leader(lab)?;
    let (gone, left): (Vec<&Node>, Vec<&Node>) = managers.iter().partition(|node| node.name == leader.name);
    let label = format!("round={round}");
    let write = ["node", "update", "--label-add", &label, "node4"];
    let begun = Instant::now();
    gone[0].kill_agent();
    let written = left[0].try_skep(&write)?;
    if written.code != 0 {
        bail!("the write failed after {:?}: {written}", begun.elapsed());
    }
    let took = begun.elapsed();
    gone[0].start_agent()?;
    wait_until(Duration::from_secs(60), "all managers to be there", || {
        let listed = left[0].skep(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"]);
        let there = listed.stdout.lines().filter(|line| ["Ready Reachable", "Ready Leader"].contains(line)).count();
        (there == MANAGERS).then_some(()).ok_or(listed.to_string())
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
    let begun = Instant::now();
    lose(lost)?;
    wait_until(Duration::from_secs(60), "the tasks to run elsewhere", || {
        let tasks = running(manager, "moved");
        let elsewhere = tasks.iter().filter(|task| task.node != lost.name).count();
        (elsewhere == TASKS).then_some(()).ok_or(format!("{tasks:#?}"))
    });
    let took = begun.elapsed();
    find(lost)?;
    wait_status(manager, &lost.name, "Ready");
    manager.skep(&["service", "rm", "moved"]).ok();
    Ok(took)
}
