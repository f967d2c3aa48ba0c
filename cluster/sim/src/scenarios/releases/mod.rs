//! A seeded test of deploys that fail at any stage, while tasks, nodes and the leader die and other deploys overtake
//! them. Edits by hand, secret updates, restores and rollbacks come between them.
//!
//! The real control API, release driver and reconcilers run. The [`oracle`] knows only the deployed files and the
//! containers on the nodes. The client is gone as soon as it has sent its request.
//!
//! `make sim-releases SEED=1 SEEDS=500` runs more seeds.

mod oracle;
mod scenario;
mod stack;

use std::ops::Range;

use skep_cluster_api::ReleaseState;
use skep_cluster_model::version::LEVEL;

use self::scenario::{Method, Scenario};
use self::stack::{FAILURES, SERVICES};

const DEFAULT_SEEDS: u64 = 8;
/// Histories in which a secret update, a restore or a second deploy meets a release that fails.
const RARE_SEEDS: [u64; 7] = [11, 12, 15, 101, 103, 120, 142];
const DEPLOYS_PER_SEED: usize = 5;
const RELEASE_METHODS: [Method; 4] =
    [Method::Release, Method::PlainRelease, Method::AtomicRelease, Method::AtomicRelease];

fn seeds() -> Range<u64> {
    let read = |name, default: u64| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = read("SKEP_RELEASES_SEED", 1);
    first..first + read("SKEP_RELEASES_SEEDS", DEFAULT_SEEDS)
}

fn run_random_deploys(seed: u64, level: u32, methods: &[Method]) {
    let mut scenario = Scenario::new(seed, level, methods[0]);
    for _ in 0..DEPLOYS_PER_SEED {
        let file = scenario.random_file();
        scenario.deploy(file, scenario.pick(methods));
        for _ in 0..scenario.pick(&[0, 1, 2, 4]) {
            scenario.ticks(scenario.pick(&[0, 1, 2, 3, 5, 8, 13]));
            scenario.inject_fault();
        }
        // Otherwise the next deploy overtakes this one.
        if scenario.pick(&[true, true, false]) {
            scenario.settle();
            scenario.maybe_edit_by_hand();
            scenario.maybe_restore_database();
            scenario.maybe_roll_back();
        }
    }
    scenario.settle();
    scenario.deploy_good_file(methods[0]);
}

#[test]
fn random_releases_start_only_admitted_specs_and_keep_services_up() {
    seeds().for_each(|seed| run_random_deploys(seed, LEVEL, &RELEASE_METHODS));
}

#[test]
fn rare_histories_keep_secrets_holds_and_restore_marks() {
    RARE_SEEDS.into_iter().for_each(|seed| run_random_deploys(seed, LEVEL, &RELEASE_METHODS));
}

#[test]
fn random_updates_without_a_release_start_only_admitted_specs_and_keep_services_up() {
    for seed in seeds() {
        run_random_deploys(seed, if seed % 2 == 0 { LEVEL } else { LEVEL - 1 }, &[Method::Updates]);
    }
}

#[test]
fn failure_of_any_awaited_service_fails_stack_deploy_or_rolls_it_back_if_atomic() {
    for (method, result) in [(Method::Release, ReleaseState::Failed), (Method::AtomicRelease, ReleaseState::RolledBack)]
    {
        // A release does not wait for a scheduled run.
        let stages = SERVICES.into_iter().filter(|name| *name != "report");
        for (seed, (name, behaviour)) in (0..).zip(stages.zip(FAILURES.into_iter().cycle())) {
            let mut scenario = Scenario::new(seed, LEVEL, method);
            let file = scenario.new_file(&SERVICES);
            scenario.set_fate(&file[name], behaviour);
            scenario.deploy(file, method);
            assert_eq!(scenario.settle(), Some(result), "{name}");
        }
    }
}
