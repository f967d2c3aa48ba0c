//! A seeded test of two stacks from one file, with native routes and Traefik's labels. Deploys, hand edits, rollbacks, removals and
//! failures happen in random order, and strangers send requests in every second.
//!
//! `make sim-protection SEED=1 SEEDS=500` runs more seeds.

mod file;
mod operator;
mod requests;

use self::operator::Operator;

const DEFAULT_SEEDS: u64 = 12;
const STEPS_PER_SEED: usize = 14;

/// Returns the log of a run in which a stranger has reached a protected task.
fn run(seed: u64, is_remembered: bool) -> Result<(), String> {
    let mut operator = Operator::new(seed, is_remembered)?;
    (0..STEPS_PER_SEED).try_for_each(|_| operator.step())?;
    operator.finish()
}

#[test]
fn random_changes_never_let_a_stranger_reach_a_protected_task() {
    let read = |name, default: u64| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = read("SKEP_PROTECTION_SEED", 1);
    let failures =
        (first..first + read("SKEP_PROTECTION_SEEDS", DEFAULT_SEEDS)).filter_map(|seed| run(seed, true).err());
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n\n"));
}

#[test]
fn model_detects_routes_that_follow_the_specs_alone() {
    let failures = Vec::from_iter((1..=4 * DEFAULT_SEEDS).filter_map(|seed| run(seed, false).err()));
    for violation in ["without its protection", "by the login of"] {
        assert!(failures.iter().any(|log| log.contains(violation)), "{violation}");
    }
}
