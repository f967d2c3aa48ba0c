//! How many writes per second a swarm's managers accept over the local socket, as an HTTP server or a script would send them.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use skep_tests::http::Connection;
use skep_tests::program::run;
use skep_tests::{Lab, Node, skep, swarm};

use crate::contender;
use crate::measure::timed;

const SECONDS: u64 = 3;
/// Concurrent clients, and the target writes per second with one manager and with three.
const CLIENTS: [(u32, [u64; 2]); 2] = [(1, [3000, 1200]), (16, [10_000, 5000])];

/// Prints medians of `rounds` for one manager, docker's in turn with skep's, and for three of skep's.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(2)?;
    swarm::init(lab.node(1));
    let docker = match contender::docker(&lab) {
        Ok(docker) => {
            timed(&mut docker.command(&["swarm", "init", "--advertise-addr", &docker.address]))?;
            Some(Path::new(&docker.process_marker).join("socket"))
        }
        Err(error) => {
            println!("left out: docker: {error:#}");
            None
        }
    };
    for (clients, [target, _]) in CLIENTS {
        let (mut skep_rates, mut docker_rates) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            skep_rates.push(of_skep(lab.node(1), clients, &[])?);
            if let Some(socket) = &docker {
                docker_rates.push(of_docker(socket, clients, round)?);
            }
        }
        print("one manager", clients, "skep", skep_rates, Some(target));
        print("one manager", clients, "docker", docker_rates, None);
    }
    print_parts(lab.node(1))?;
    drop(lab);
    let lab = Lab::new(3)?;
    swarm::form(&lab, 3);
    for (clients, [_, target]) in CLIENTS {
        let written: Result<Vec<u64>> = (0..rounds).map(|_| of_skep(lab.node(1), clients, &[])).collect();
        print("three managers", clients, "skep", written?, Some(target));
    }
    Ok(())
}

fn print(managers: &str, clients: u32, name: &str, mut written: Vec<u64>, target: Option<u64>) {
    written.sort_unstable();
    if let Some(median) = written.get(written.len() / 2) {
        let target = target.map(|minimum| format!("; target: at least {minimum}")).unwrap_or_default();
        println!("configs made in a second, {managers}, {clients} at a time, {name}: {median}{target}");
    }
}

/// Prints the unavoidable costs of one client's write: a call and a sync.
fn print_parts(node: &Node) -> Result<()> {
    const RECORD: [u8; 256] = [1; 256];
    const SYNCS: u32 = 2000;
    let calls = of_skep(node, 1, &["read"])?;
    let file = File::create(node.root.join("synced"))?;
    // Preallocate the file, as the log does.
    file.write_all_at(&RECORD.repeat(SYNCS as usize), 0)?;
    file.sync_all()?;
    let call = Duration::from_secs(1) / u32::try_from(calls)?.max(1);
    let mut sync = Duration::ZERO;
    for number in 0..u64::from(SYNCS) {
        // A disk that was idle during the call is slower than one that is kept busy.
        thread::sleep(call);
        let started_at = Instant::now();
        file.write_all_at(&RECORD, number * RECORD.len() as u64)?;
        file.sync_data()?;
        sync += started_at.elapsed() / SYNCS;
    }
    let both = 1.0 / (call + sync).as_secs_f64();
    println!(
        "a call that writes nothing takes {call:.0?}, a sync of this disk {sync:.0?}: {both:.0} of both in a second"
    );
    Ok(())
}

/// Uses the example program of `skep-engine`, built next to the binary: a slower client would be the bottleneck.
fn of_skep(node: &Node, clients: u32, extra_args: &[&str]) -> Result<u64> {
    let program = skep::binary()?.with_file_name("examples").join("writes");
    let numbers = [clients.to_string(), SECONDS.to_string()];
    Ok(run(Command::new(program).args([&node.root, &node.run_root]).args(numbers).args(extra_args))?
        .success()?
        .trim()
        .parse()?)
}

fn of_docker(socket: &Path, clients: u32, round: usize) -> Result<u64> {
    let start = Instant::now();
    let counts: Result<Vec<u64>> = thread::scope(|scope| {
        let client =
            |client| scope.spawn(move || make_configs(socket, &format!("bench-{round}-{clients}-{client}"), start));
        let running: Vec<_> = (0..clients).map(client).collect();
        running.into_iter().map(|client| client.join().unwrap_or_else(|_| Ok(0))).collect()
    });
    Ok(counts?.iter().sum::<u64>() / SECONDS)
}

/// Creates configs sequentially over one connection, for [`SECONDS`].
fn make_configs(socket: &Path, prefix: &str, start: Instant) -> Result<u64> {
    let mut docker = Connection::open(socket)?;
    let mut created = 0;
    while start.elapsed() < Duration::from_secs(SECONDS) {
        let body = format!(r#"{{"Name":"{prefix}-{created}","Data":"YmVuY2g="}}"#);
        let response = docker.ask("POST", "/configs/create", &body)?;
        ensure!(response.status == 201, "{}: {}", response.status, response.text());
        created += 1;
    }
    Ok(created)
}
