//! `make bench`: skep beside docker, podman, crun and runc, on this machine, in interleaved runs, and how its figures stand to
//! the targets.
//!
//! Every figure is a median over the rounds; in each round every contender has its turn, so that a busy moment of the
//! machine meets them all. `SKEP_BENCH_ROUNDS` sets how many. A contender that cannot be started here is left out, and the
//! reason is printed. For `containers`, `SKEP_BENCH_PEERS` names those that take part besides skep, parted by commas;
//! `SKEP_BENCH_BEFORE` is the path of another skep, which then takes part as `before`. `SKEP_BENCH_MIB` is how large the
//! images and files of `images` and `volumes` are. With the name of a part as its argument it measures that alone.
#![allow(clippy::print_stdout, reason = "this is a program for people")]

mod api;
mod churn;
mod containers;
mod contender;
mod failures;
mod files;
mod images;
mod install;
mod log_search;
mod measure;
mod metrics;
mod peers;
mod problems;
mod proxy;
mod releases;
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

/// A part's name, what measures it so many times, and how many times without `SKEP_BENCH_ROUNDS`.
type Part = (&'static str, fn(usize) -> Result<()>, usize);

/// What can be measured by itself: its name, who does it, and in how many rounds unless somebody says otherwise.
const PARTS: [Part; 16] = [
    ("containers", containers::measure, 15),
    ("images", images::measure, 5),
    ("peers", peers::measure, 5),
    ("failures", failures::measure, 20),
    ("writes", writes::measure, 3),
    ("swarm", services::measure, 3),
    ("changes", changes, 1),
    ("stacks", stacks::measure, 5),
    ("releases", releases::measure, 5),
    ("traffic", traffic::measure, 5),
    ("proxy", proxy::measure, 3),
    ("churn", churn::measure, 3),
    ("api", api::measure, 9),
    ("volumes", volumes::measure, 3),
    ("status", status::measure, 5),
    ("install", install::measure, 3),
];

fn main() -> Result<()> {
    let rounds: Option<usize> = std::env::var("SKEP_BENCH_ROUNDS").ok().and_then(|text| text.parse().ok());
    let only = std::env::args().nth(1);
    let is_asked = |name: &str| only.as_ref().is_none_or(|only| only == name);
    let names = PARTS.map(|(name, ..)| name);
    ensure!(
        names.into_iter().any(is_asked),
        "{}: the parts that can be measured by themselves are {}",
        only.as_deref().unwrap_or_default(),
        names.join(", ")
    );
    for (_, measure, usual) in PARTS.into_iter().filter(|(name, ..)| is_asked(name)) {
        measure(rounds.unwrap_or(usual).max(1))?;
    }
    Ok(())
}

/// What one more backend costs a node: an example program of skep-net tells. It has rounds of its own.
fn changes(_: usize) -> Result<()> {
    let program = skep::binary()?.with_file_name("examples").join("changes");
    let told = run(&mut Command::new(program))?.success()?;
    println!("\na change, with so many services on a node; target: at most 50 ms, however many:\n{told}");
    Ok(())
}

/// The contenders in the order of their turns: every other round backwards, for who follows whom has its price.
fn turns(contenders: &[Contender], round: usize) -> Box<dyn Iterator<Item = &Contender> + '_> {
    if round.is_multiple_of(2) { Box::new(contenders.iter()) } else { Box::new(contenders.iter().rev()) }
}
