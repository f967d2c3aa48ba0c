//! `make bench`: skep beside docker, podman, crun and runc, on this machine, in interleaved runs, and how its figures stand to
//! the targets.
//!
//! Every figure is a median over the rounds; in each round every contender has its turn, so that a busy moment of the
//! machine meets them all. `SKEP_BENCH_ROUNDS` sets how many. A contender that cannot be started here is left out, and the
//! reason is printed. `SKEP_BENCH_PEERS` names the container engines that take part besides skep, parted by commas. For `containers`,
//! `SKEP_BENCH_BEFORE` is the path of another skep, which then takes part as `before`. `SKEP_BENCH_MIB` is how large the
//! images and files of `images` and `volumes` are. With the name of a part as its argument it measures that alone.
#![allow(clippy::print_stdout, reason = "this is a program for people")]

mod api;
mod builds;
mod calls;
mod chart;
mod churn;
mod compose;
mod containers;
mod contender;
mod failures;
mod files;
mod images;
mod install;
mod log_search;
mod measure;
mod metrics;
mod migrate;
mod peers;
mod problems;
mod proxy;
mod releases;
mod scale;
mod services;
mod stacks;
mod status;
mod traffic;
mod volumes;
mod writes;

use std::process::Command;

use anyhow::{Result, ensure};
use skep_tests::program::run;
use skep_tests::skep;

use contender::Contender;

/// A benchmark's name, its function, which takes the number of rounds, and the default without `SKEP_BENCH_ROUNDS`.
type Part = (&'static str, fn(usize) -> Result<()>, usize);

/// The benchmarks that can be run individually: name, function and default number of rounds.
const PARTS: [Part; 21] = [
    ("containers", containers::measure, 15),
    ("calls", calls::measure, 5),
    ("compose", compose::measure, 5),
    ("images", images::measure, 5),
    ("builds", builds::measure, 5),
    ("peers", peers::measure, 5),
    ("failures", failures::measure, 20),
    ("writes", writes::measure, 3),
    ("swarm", services::measure, 3),
    ("scale", scale::measure, 1),
    ("changes", changes, 1),
    ("stacks", stacks::measure, 5),
    ("releases", releases::measure, 5),
    ("traffic", traffic::measure, 5),
    ("proxy", proxy::measure, 3),
    ("churn", churn::measure, 3),
    ("api", api::measure, 9),
    ("volumes", volumes::measure, 3),
    ("migrate", migrate::measure, 3),
    ("status", status::measure, 5),
    ("install", install::measure, 3),
];

fn main() -> Result<()> {
    let rounds: Option<usize> = std::env::var("SKEP_BENCH_ROUNDS").ok().and_then(|text| text.parse().ok());
    let selected: Vec<String> = std::env::args().skip(1).collect();
    let is_selected = |name: &str| selected.is_empty() || selected.iter().any(|part| part == name);
    let names = PARTS.map(|(name, ..)| name);
    for part in &selected {
        ensure!(names.contains(&part.as_str()), "unknown part {part}: choose from {}", names.join(", "));
    }
    for (_, measure, default_rounds) in PARTS.into_iter().filter(|(name, ..)| is_selected(name)) {
        measure(rounds.unwrap_or(default_rounds).max(1))?;
    }
    chart::write()
}

/// Measures the cost of one more backend on a node, with an example program of skep-net that sets its own rounds.
fn changes(_: usize) -> Result<()> {
    let program = skep::binary()?.with_file_name("examples").join("changes");
    let output = run(&mut Command::new(program))?.success()?;
    println!("\na change, with so many services on a node; target: at most 50 ms, however many:\n{output}");
    Ok(())
}

/// The contenders in running order, reversed every other round because the order affects the results.
fn turns(contenders: &[Contender], round: usize) -> Box<dyn Iterator<Item = &Contender> + '_> {
    if round.is_multiple_of(2) { Box::new(contenders.iter()) } else { Box::new(contenders.iter().rev()) }
}
