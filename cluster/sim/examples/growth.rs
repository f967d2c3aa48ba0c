//! `make sim`: a scalability benchmark of the managers' CPU time, state size and traffic as a swarm grows.
//!
//! `growth [NODES]...`, from 2, each with 100 tasks per node. Everything runs in one thread and in virtual time: the
//! control API, the store, the reconcilers, the dispatcher's tables, and simulated nodes. One service in ten has a
//! network of its own, as does the small one. Times are CPU times.
#![allow(clippy::disallowed_methods, reason = "a standalone program, not library code")]

use std::process::ExitCode;
use std::time::Duration;

use skep_cluster_sim::{Large, Traffic};

const SIZES: [usize; 3] = [10, 100, 1000];
/// Tasks of each service, and services for each node.
const TASKS: usize = 100;
const SMALL: u64 = 10;
/// The number of small services to create; the median time is reported.
const SMALL_SERVICES: usize = 9;

fn main() -> ExitCode {
    let requested: Result<Vec<usize>, _> = std::env::args().skip(1).map(|size| size.parse()).collect();
    let sizes = match requested {
        Ok(sizes) if sizes.is_empty() => SIZES.to_vec(),
        Ok(sizes) if sizes.iter().all(|size| *size > 1) => sizes,
        _ => {
            eprintln!("growth [NODES]...: numbers of nodes, from 2");
            return ExitCode::from(2);
        }
    };
    println!(
        "{:15}  {:^20}  {:^28}  {:^20}  {:^29}",
        "", "ALL TASKS PLACED", "A SERVICE OF 10 TASKS", "A NODE IS LOST", "ANOTHER LEADER"
    );
    println!(
        "{:>5} {:>9}  {:>8} {:>11}  {:>8} {:>10} {:>8}  {:>8} {:>11}  {:>8} {:>8} {:>11}  {:>8}",
        "NODES",
        "TASKS",
        "TIME",
        "SENT",
        "TIME",
        "SENT",
        "TO NODES",
        "TIME",
        "SENT",
        "WRITES",
        "ALL TOLD",
        "SENT",
        "MEMORY"
    );
    for nodes in sizes {
        if let Err(reason) = row(nodes) {
            eprintln!("{nodes} nodes: {reason}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

fn row(nodes: usize) -> Result<(), String> {
    let refused = |status: tonic::Status| status.message().to_owned();
    let mut swarm = Large::new(nodes);
    let placed = time(|| {
        let with_network = nodes.div_ceil(10);
        (0..with_network).try_for_each(|index| swarm.add_service_with_network(&format!("net{index}"), TASKS as u64))?;
        (with_network..nodes).try_for_each(|index| swarm.add_service(&format!("web{index}"), TASKS as u64))?;
        swarm.settle();
        Ok::<_, tonic::Status>(())
    });
    let placed = placed.map_err(refused)?;
    let tasks = nodes * TASKS;
    expect("tasks run", swarm.world.running().len(), tasks)?;
    let all = swarm.traffic();
    let mut small = Vec::new();
    let mut few = Traffic::default();
    for index in 0..SMALL_SERVICES {
        let name = format!("small{index}");
        let create_time = time(|| {
            swarm.add_service_with_network(&name, SMALL)?;
            swarm.settle();
            Ok::<_, tonic::Status>(())
        });
        small.push(create_time.map_err(refused)?);
        expect("of the small service's tasks are up", swarm.world.up(&name).len() as u64, SMALL)?;
        few = swarm.traffic();
    }
    small.sort_unstable();
    let lost = time(|| {
        swarm.world.cut("node0");
        swarm.settle();
        Ok::<_, String>(())
    })?;
    expect("tasks wait", swarm.world.waiting(), 0)?;
    let moved = swarm.traffic();
    // In the worst case, a client's write queues behind every node's report and every reconciler's first decision.
    let written = time(|| {
        swarm.change_leader();
        swarm.lead();
        swarm.add_service("after", 0).map_err(refused)
    })?;
    // The time until the new leader has sent every node its assignments and has nothing left to reconcile.
    let converge_time = time(|| {
        swarm.settle();
        Ok::<_, String>(())
    })?;
    let all_again = swarm.traffic();
    swarm.world.check();
    let ms = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
    let kib = |sent: &Traffic| format!("{:.1} KiB", sent.bytes as f64 / 1024.0);
    let mib = |sent: &Traffic| format!("{:.1} MiB", sent.bytes as f64 / 1048576.0);
    println!(
        "{nodes:5} {tasks:9}  {:>8} {:>11}  {:>8} {:>10} {:>8}  {:>8} {:>11}  {:>8} {:>8} {:>11}  {:>8}",
        format!("{:.2} s", placed.as_secs_f64()),
        mib(&all),
        ms(small[SMALL_SERVICES / 2]),
        kib(&few),
        few.nodes.len(),
        ms(lost),
        kib(&moved),
        format!("{:.2} s", written.as_secs_f64()),
        format!("{:.2} s", (written + converge_time).as_secs_f64()),
        mib(&all_again),
        format!("{} MiB", peak_memory() >> 20),
    );
    Ok(())
}

fn expect<T: PartialEq + std::fmt::Display>(noun: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{found} {noun}, not {expected}")) }
}

/// The CPU time that `work` takes.
fn time<E>(work: impl FnOnce() -> Result<(), E>) -> Result<Duration, E> {
    let before = computed();
    work()?;
    Ok(computed().saturating_sub(before))
}

/// This thread's CPU time.
fn computed() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|nanoseconds| nanoseconds.parse().ok()).unwrap_or_default())
}

/// This process's peak memory use, in bytes.
fn peak_memory() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()).unwrap_or_default() << 10
}
