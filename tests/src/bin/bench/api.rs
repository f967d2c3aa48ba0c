//! Docker's Engine API beside dockerd's: how soon it answers, and how much memory it takes with many clients.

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
const LIFE: &str = "create to delete";
const MEMORY: &str = "memory, 200 streams";
const CONTAINERS: usize = 100;
const STREAMS: usize = 200;
/// So often it is looked how much memory they take, once a second.
const LOOKS: usize = 20;
/// So often a list is asked for in each turn.
const LISTS: usize = 10;
const TARGETS: [(&str, Target); 3] =
    [(LIST, Target::Part("docker", 0.5)), (LIFE, Target::Part("docker", 0.2)), (MEMORY, Target::Most(20480.0))];

/// Where a contender is asked, and the process that answers.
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
        let directory = Path::new(&docker.belongs);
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
            let begun = Instant::now();
            live(&mut client)?;
            table.add(LIFE, contender.name, begun.elapsed());
        }
    }
    for contender in &contenders {
        (0..CONTAINERS).try_for_each(|number| contender.start_sleeper(&format!("bench-api{number}")))?;
    }
    for round in 0..rounds {
        for contender in crate::turns(&contenders, round) {
            let mut client = Connection::open(&servers[contender.name].socket)?;
            for _ in 0..LISTS {
                let begun = Instant::now();
                let listed = client.ask("GET", "/containers/json", "")?;
                table.add(LIST, contender.name, begun.elapsed());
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

/// Has a program read from the disk again. One that was just written lies in memory as a whole, in large pieces, each of which a
/// process gets with the first byte that it needs: on users' machines it was there before they were started.
fn forget(program: &Path) -> Result<()> {
    let file = File::open(program)?;
    file.sync_all()?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// A container's whole life.
fn live(client: &mut Connection) -> Result<()> {
    let mut done = |method: &str, path: &str, body: &str| {
        let answer = client.ask(method, path, body)?;
        ensure!((200..300).contains(&answer.status), "{method} {path}: {} {}", answer.status, answer.text());
        Ok::<_, anyhow::Error>(answer.body)
    };
    let asked = r#"{"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}"#;
    let made: Value = serde_json::from_slice(&done("POST", "/containers/create", asked)?)?;
    let id = made["Id"].as_str().context("a container without an id")?;
    done("POST", &format!("/containers/{id}/start"), "")?;
    done("POST", &format!("/containers/{id}/wait"), "")?;
    done("DELETE", &format!("/containers/{id}"), "")?;
    Ok(())
}

/// The memory of a server that tells many clients at once what happens.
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
        let answer = client.begin("GET", &path, "")?;
        ensure!(answer.status == 200, "{path}: {}", answer.status);
        clients.push(client);
    }
    // Each is told something again and again meanwhile.
    let mut looks = Vec::new();
    while looks.len() < LOOKS {
        thread::sleep(Duration::from_secs(1));
        looks.push(resident(server.pid));
    }
    drop(clients);
    looks.sort_unstable();
    Ok(looks[LOOKS / 2])
}
