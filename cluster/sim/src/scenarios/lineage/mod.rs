//! A seeded model test of data identity. Random operator [`actions`] drive the real control API, reconcilers, step plans, catalog and
//! data guard, over simulated disks and one repository. The [`oracle`] knows only who wrote what, and judges the outcome.
//!
//! `make sim-lineage SEED=1 SEEDS=500` runs more seeds. With `SEEDS=1`, a failure is reduced to the actions that it needs.

mod actions;
mod oracle;
mod placement;
mod repository;
mod steps;
mod swarm;

use std::collections::BTreeSet;
use std::ops::Range;

use itertools::Itertools;

use self::actions::{ACTIONS, Action, Operator};
use self::oracle::Invariant;

const ACTIONS_PER_SEED: usize = 40;
const DEFAULT_SEEDS: u64 = 24;

/// Whose rules the swarms follow.
#[derive(Clone, Copy, PartialEq)]
enum Release {
    Current,
    /// The nodes do not report their volumes, so the managers have only their records.
    WithoutReports,
}

/// Stops after the action that violates one of the invariants.
fn run(release: Release, actions: &[Action], stops_at: impl Fn(Invariant) -> bool) -> Operator {
    let mut operator = Operator::new(release);
    for action in actions {
        operator.perform(*action);
        if operator.oracle.violated.iter().copied().any(&stops_at) {
            break;
        }
    }
    operator
}

/// The run without the actions that the violation does not need.
fn shrink(mut actions: Vec<Action>, mut failed: Operator) -> Operator {
    actions.truncate(failed.performed);
    for index in (0..actions.len()).rev() {
        let fewer = [&actions[..index], &actions[index + 1..]].concat();
        let attempt = run(Release::Current, &fewer, |_| true);
        if attempt.oracle.violated == failed.oracle.violated {
            (actions, failed) = (fewer, attempt);
        }
    }
    failed
}

fn seeds() -> Range<u64> {
    let read = |name, default: u64| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = read("SKEP_LINEAGE_SEED", 1);
    first..first + read("SKEP_LINEAGE_SEEDS", DEFAULT_SEEDS)
}

#[test]
fn random_operator_actions_neither_lose_nor_mix_up_data() {
    let (count, mut failed, mut successes) = (seeds().count(), Vec::new(), Vec::new());
    let (mut refusing_seeds, mut waiting_seeds) = (0, 0);
    for seed in seeds() {
        println!("seed {seed}");
        let actions = Action::generate(seed, ACTIONS_PER_SEED);
        let mut outcome = run(Release::Current, &actions, |_| true);
        refusing_seeds += usize::from(outcome.oracle.successes.contains(&oracle::REFUSAL));
        waiting_seeds += usize::from(outcome.oracle.successes.contains(&oracle::WAIT));
        successes.append(&mut outcome.oracle.successes);
        if !outcome.oracle.violated.is_empty() {
            let outcome = if count == 1 { shrink(actions, outcome) } else { outcome };
            println!("{}", outcome.report());
            failed.push(seed);
        }
    }
    let successes = successes.into_iter().counts();
    println!("successes: {:?}", successes.iter().sorted().collect_vec());
    println!(
        "of {count} seeds, {refusing_seeds} have a refusal, {waiting_seeds} a wait with its reason, and {} a violation",
        failed.len()
    );
    assert!(failed.is_empty(), "seeds {failed:?} violate an invariant: reduce one with `make sim-lineage SEED=N`");
    // A swarm that refuses everything violates no invariant.
    let minimum = count / DEFAULT_SEEDS as usize * 3;
    for name in ACTIONS.iter().map(|kind| kind.0).chain(oracle::OUTCOMES) {
        assert!(successes.get(name).unwrap_or(&0) >= &minimum, "{name:?} has succeeded fewer than {minimum} times");
    }
}

#[test]
fn volume_simulation_finds_no_data_safety_violation_for_regression_seeds() {
    for seed in
        [57, 303, 577, 616, 628, 676, 713, 774, 895, 1068, 1186, 1318, 1421, 1552, 1560, 1795, 1887, 1894, 1975, 1994]
    {
        let outcome = run(Release::Current, &Action::generate(seed, ACTIONS_PER_SEED), |_| true);
        assert!(outcome.oracle.violated.is_empty(), "seed {seed}: {}", outcome.report());
    }
}

fn assert_violates(release: Release, invariants: impl IntoIterator<Item = Invariant>) {
    let mut unbroken = BTreeSet::from_iter(invariants);
    for seed in 1..=100 {
        let outcome = run(release, &Action::generate(seed, ACTIONS_PER_SEED), |_| false);
        println!("seed {seed} violates {:?}", outcome.oracle.violated);
        unbroken = &unbroken - &outcome.oracle.violated;
        if unbroken.is_empty() {
            return;
        }
    }
    panic!("no seed violates {unbroken:?}");
}

#[test]
fn volume_simulation_detects_managers_that_go_by_their_records_alone() {
    let invariants = [Invariant::RunsWhereDataIs, Invariant::PruneKeepsNamedVolume];
    assert_violates(Release::WithoutReports, invariants);
}
