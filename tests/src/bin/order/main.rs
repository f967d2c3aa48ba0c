//! `make order`: finds out which of skep's functions are used together, and writes the list by which the linker lays them side by
//! side. Its arguments are the linker's map of the program in `SKEP_BIN`, and the list.
//!
//! A copy of the program gets a breakpoint at each function. This process then watches another of its own that puts the copy to work.
#![allow(clippy::print_stdout, reason = "this is a program for people")]

mod list;
mod map;
mod trace;

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_tests::{Lab, skep, swarm};

use trace::Breakpoints;

/// The argument of the process that is watched.
const WORK: &str = "work";
/// An agent has done all that it does by itself in so much time.
const IDLE: Duration = Duration::from_secs(65);

fn main() -> Result<()> {
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [word] if word == WORK => work(),
        [map, list] => {
            let functions = map::functions(&fs::read_to_string(map).with_context(|| format!("read {map}"))?);
            ensure!(!functions.is_empty(), "{map} names no function in the way that this program knows");
            let copy = skep::binary()?.with_file_name("watched").join("skep");
            let breakpoints = Breakpoints::set(&skep::binary()?, &copy, functions.iter().map(|it| it.address))?;
            let phases = breakpoints.watch(Command::new(std::env::current_exe()?).arg(WORK).env("SKEP_BIN", &copy))?;
            let [_, commands, _, idle, _] = phases.as_slice() else { bail!("the work did not come to its end") };
            let groups = [
                ("Everybody", &commands.intersection(idle).copied().collect()),
                ("Commands and containers", commands),
                ("An agent with nothing to do", idle),
            ];
            let text = list::write(&functions, &groups);
            println!("{list}: {} lines", text.lines().count());
            fs::write(list, text).with_context(|| format!("write {list}"))
        }
        _ => bail!("give the linker's map, and the list that is to be written"),
    }
}

/// What is done all the time, in the phases that [`main`] knows.
fn work() -> Result<()> {
    trace::begin()?;
    let lab = Lab::new(3)?;
    let node = lab.node(1);
    let run = |words: &str| node.skep(&words.split(' ').collect::<Vec<_>>()).ok();
    run("pull -q busybox");
    trace::next_phase()?;
    let commands = [
        "--version",
        "run --rm busybox true",
        "run -d --name one busybox sleep 1000",
        "exec one true",
        "ps",
        "rm -f one",
    ];
    drop(commands.map(run));
    trace::next_phase()?;
    swarm::form(&lab, 3);
    run("service create -d -q --stop-grace-period 0s --name s --replicas 3 busybox sleep 1000");
    swarm::wait_running(node, "s", 3);
    sleep(Duration::from_secs(10));
    trace::next_phase()?;
    sleep(IDLE);
    trace::next_phase()
}
