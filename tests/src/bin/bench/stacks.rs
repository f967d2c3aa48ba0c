//! Benchmarks of a swarm with many services: how soon a stack is planned, that the same again changes nothing, and what
//! it costs to look at all of it.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_tests::api::{client, script};
use skep_tests::dashboard::Feed;
use skep_tests::program::{self, Followed};
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::measure::{median, ms, timed};
use crate::metrics::{self, scrape};

const SERVICES: usize = 200;
/// The number of tasks per service.
const TASKS: usize = 5;
/// The number of services with running tasks. The others' tasks stay pending, or a thousand containers would distort the measurement.
const RUNNING: usize = 10;
/// The number of metrics scrapes per round.
const SCRAPES: usize = 10;
/// How long the CPU use of the agent and the dashboard is sampled.
const WATCHED: Duration = Duration::from_secs(10);
/// Clock ticks per second, as the kernel reports them (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
/// Longer than anything takes.
const LIMIT: Duration = Duration::from_secs(120);

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(1)?;
    let node = lab.node(1);
    let _agent = metrics::agent(node)?;
    swarm::init(node);
    let file = lab.directory().join("compose.yaml");
    write(&file)?;
    let file = file.display().to_string();

    let plan = || -> Result<f64> {
        let times = (0..rounds).map(|_| Ok(ms(timed(&mut node.command(&["stack", "plan", "-c", &file, "bench"]))?)));
        Ok(median(&times.collect::<Result<Vec<f64>>>()?))
    };
    let deploy = || timed(&mut node.command(&["stack", "deploy", "-d", "-c", &file, "bench"]));
    let new = plan()?;
    let first_deploy = ms(deploy()?);
    wait_settled(node);
    let deployed_plan = plan()?;
    let before = transactions(node)?;
    let redeploys = (0..rounds).map(|_| Ok(ms(deploy()?))).collect::<Result<Vec<f64>>>()?;
    let written = transactions(node)? - before;
    println!("\na stack of {SERVICES} services with {TASKS} tasks each");
    println!("read and planned: {new:.0} ms, and {deployed_plan:.0} ms where it is deployed; target: at most 300");
    println!(
        "deployed: {first_deploy:.0} ms; the same again: {:.0} ms and {written} transactions (0)",
        median(&redeploys)
    );

    println!("{} of its {} tasks run, the others wait for a node", RUNNING * TASKS, SERVICES * TASKS);
    let scraped = (0..rounds * SCRAPES).map(|_| {
        let start = Instant::now();
        scrape(node)?;
        Ok(ms(start.elapsed()))
    });
    let scraped = median(&scraped.collect::<Result<Vec<f64>>>()?);
    println!("metrics, scraped: {scraped:.1} ms; target: at most 50");
    measure_dashboard(node, rounds)
}

/// Writes the stack file.
fn write(file: &Path) -> Result<()> {
    // A network has only 254 addresses by default.
    let mut text = "networks: {default: {ipam: {config: [{subnet: 172.28.0.0/16}]}}}\nservices:\n".to_owned();
    for number in 0..SERVICES {
        let placement = if number < RUNNING { "" } else { ", placement: {constraints: [node.labels.room==large]}" };
        text.push_str(&format!(
            "  service{number}:\n    image: busybox\n    command: sleep 100000\n    stop_signal: SIGKILL\n    \
             environment: {{NUMBER: \"{number}\"}}\n    labels: {{tier: back}}\n    \
             deploy: {{replicas: {TASKS}{placement}}}\n"
        ));
    }
    Ok(fs::write(file, text)?)
}

/// The sum of a node's metric samples whose line starts with `name`.
fn metric_sum(node: &Node, name: &str) -> Result<u64> {
    metrics::sum(&scrape(node)?, name)
}

/// How many changes the managers have written.
fn transactions(node: &Node) -> Result<u64> {
    metric_sum(node, "skep_raft_commit_seconds_count{")
}

/// Waits until all schedulable tasks run and no more transactions are written.
fn wait_settled(node: &Node) {
    wait_until(LIMIT, "the tasks to run or to wait", || {
        let read = |name| metric_sum(node, name).map_err(|error| error.to_string());
        let (running, all) = (read("skep_tasks{node=\"node1\",state=\"running\"}")?, read("skep_tasks{")?);
        let has_converged = running == (RUNNING * TASKS) as u64 && all >= (SERVICES * TASKS) as u64;
        let before = read("skep_raft_commit_seconds_count{")?;
        thread::sleep(Duration::from_secs(1));
        let written = read("skep_raft_commit_seconds_count{")? - before;
        (has_converged && written == 0).then_some(()).ok_or(format!("{running} of {all} run, {written} transactions"))
    });
}

/// Measures the dashboard: its load time in a browser, and the CPU use of agent and dashboard while a page is open.
fn measure_dashboard(node: &Node, rounds: usize) -> Result<()> {
    let mut serving = Followed::start(&mut node.command(&["dashboard", "--listen", "tcp://127.0.0.1:0"]))?;
    let address = serving.until("/?token=").pop().context("no address")?.trim().to_owned();
    let mut programs = node.agents();
    programs.push(serving.pid().try_into()?);
    let share = || {
        let before = computed(&programs);
        thread::sleep(WATCHED);
        (computed(&programs) - before) / WATCHED.as_secs_f64() * 100.0
    };
    let baseline = share();
    // Send a page's requests without a browser, which would compete for the CPUs.
    let mut page = Feed::open(node, &address)?;
    let mut polls = node.namespace.command();
    polls.args(["curl", "-sf", "--rate", "30/m"]);
    polls.args((0..WATCHED.as_secs() / 2 + 2).map(|_| address.replace("/?", "/status?")));
    let polls = program::start(&mut polls)?;
    // Skip the initial full snapshot.
    thread::sleep(Duration::from_secs(2));
    let watched = share() - baseline;
    polls.finish(LIMIT)?.success()?;
    page.until("service0")?;
    println!("a page that is open: {watched:.1} % of a processor; target: at most 1");

    let mut browser = node.namespace.command();
    // One extra visit warms up the newly started browser.
    browser.arg("node").arg(script("paint.js")).arg(&address).arg((rounds + 1).to_string());
    browser.env("NODE_PATH", client("node/node_modules")?).env("HOME", &node.home);
    let visits = program::start(&mut browser)?.finish(LIMIT)?.success()?;
    let (mut painted, mut rendered) = (Vec::new(), Vec::new());
    for visit in visits.lines().skip(1) {
        let (first, complete) = visit.split_once(' ').with_context(|| format!("no times: {visit}"))?;
        painted.push(first.parse::<f64>()?);
        rendered.push(complete.parse::<f64>()?);
    }
    println!(
        "a page in Chromium: first paint after {:.0} ms, the swarm on it after {:.0} ms; target: at most 300",
        median(&painted),
        median(&rendered)
    );
    serving.stop();
    Ok(())
}

/// The total CPU time of these processes, in seconds.
fn computed(pids: &[i32]) -> f64 {
    let ticks = pids.iter().map(|pid| {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // Fields 14 and 15 of proc(5), found after the process name, which may contain anything.
        let fields = text.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
        fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>()
    });
    ticks.sum::<f64>() / TICKS_PER_SECOND
}
