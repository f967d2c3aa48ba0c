//! Compares skep's Engine API with dockerd's: response latency, and memory use with many clients.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde_json::Value;
use skep_tests::api::Api;
use skep_tests::http::Connection;
use skep_tests::{Lab, skep};

use crate::contender;
use crate::measure::{Table, Target, resident, timed};

const LIST: &str = "list of 100 containers";
const LIFECYCLE: &str = "create to delete";
const MEMORY: &str = "memory, 200 streams";
const CONTAINERS: usize = 100;
const STREAMS: usize = 200;
/// The number of memory samples, taken once a second.
const SAMPLES: usize = 20;
/// The number of list requests per contender and round.
const LISTS: usize = 10;
const TARGETS: [(&str, Target); 3] =
    [(LIST, Target::Part("docker", 0.5)), (LIFECYCLE, Target::Part("docker", 0.2)), (MEMORY, Target::Most(20480.0))];

/// A contender's API socket and server process.
struct Server {
    socket: PathBuf,
    pid: i32,
}

/// Prints medians of `rounds`, each contender's in turn.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(2)?;
    let contenders = contender::with_docker(&lab);
    forget(&skep::binary()?)?;
    let api = Api::serve(lab.node(1), "bench")?;
    let mut servers = BTreeMap::from([("skep", Server { socket: api.socket.clone(), pid: api.pid().try_into()? })]);
    if let Some(docker) = contenders.iter().find(|contender| contender.name == "docker") {
        let directory = Path::new(&docker.process_marker);
        let pid = fs::read_to_string(directory.join("pid"))?.trim().parse()?;
        servers.insert(docker.name, Server { socket: directory.join("socket"), pid });
    }
    let mut table = Table::new(&contenders);
    for contender in &contenders {
        timed(&mut contender.command(&["pull", "-q", "busybox"]))?;
    }
    for round in 0..rounds {
        for contender in crate::turns(&contenders, round) {
            let mut client = Connection::open(&servers[contender.name].socket)?;
            let start = Instant::now();
            live(&mut client)?;
            table.add(LIFECYCLE, contender.name, start.elapsed());
        }
    }
    for contender in &contenders {
        (0..CONTAINERS).try_for_each(|number| contender.start_sleeper(&format!("bench-api{number}")))?;
    }
    for round in 0..rounds {
        for contender in crate::turns(&contenders, round) {
            let mut client = Connection::open(&servers[contender.name].socket)?;
            for _ in 0..LISTS {
                let start = Instant::now();
                let listed = client.ask("GET", "/containers/json", "")?;
                table.add(LIST, contender.name, start.elapsed());
                let listed: Vec<Value> = serde_json::from_slice(&listed.body)?;
                ensure!(listed.len() == CONTAINERS, "{} lists {} containers", contender.name, listed.len());
            }
        }
    }
    for contender in &contenders {
        table.add_bytes(MEMORY, contender.name, with_streams(&servers[contender.name])?);
    }
    table.print(&TARGETS);
    Ok(())
}

/// Evicts a binary from the page cache. A freshly written file is cached whole in large folios, each mapped entirely on first access; on
/// users' hosts the binary was installed before boot.
fn forget(program: &Path) -> Result<()> {
    let file = File::open(program)?;
    file.sync_all()?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Runs one full container lifecycle.
fn live(client: &mut Connection) -> Result<()> {
    let mut done = |method: &str, path: &str, body: &str| {
        let response = client.ask(method, path, body)?;
        ensure!((200..300).contains(&response.status), "{method} {path}: {} {}", response.status, response.text());
        Ok::<_, anyhow::Error>(response.body)
    };
    let request = r#"{"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}"#;
    let created: Value = serde_json::from_slice(&done("POST", "/containers/create", request)?)?;
    let id = created["Id"].as_str().context("a container without an id")?;
    done("POST", &format!("/containers/{id}/start"), "")?;
    done("POST", &format!("/containers/{id}/wait"), "")?;
    done("DELETE", &format!("/containers/{id}"), "")?;
    Ok(())
}

/// The memory use of a server that streams to many clients at once.
fn with_streams(server: &Server) -> Result<u64> {
    let mut clients = Vec::new();
    for number in 0..STREAMS {
        let container = format!("/containers/bench-api{}", number % CONTAINERS);
        let path = match number % 3 {
            0 => "/events".to_owned(),
            1 => format!("{container}/logs?follow=1&stdout=1"),
            _ => format!("{container}/stats"),
        };
        let mut client = Connection::open(&server.socket)?;
        let response = client.begin("GET", &path, "")?;
        ensure!(response.status == 200, "{path}: {}", response.status);
        clients.push(client);
    }
    // Each client keeps receiving data during the sampling.
    let mut samples = Vec::new();
    while samples.len() < SAMPLES {
        thread::sleep(Duration::from_secs(1));
        samples.push(resident(server.pid));
    }
    drop(clients);
    samples.sort_unstable();
    Ok(samples[SAMPLES / 2])
}
