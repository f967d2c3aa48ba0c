//! Runs the program `managers` with a few seeds.

#[allow(dead_code, reason = "the test does not call `main`")]
#[path = "../examples/managers.rs"]
mod managers;

use std::process::Command;

/// Set in the child process that runs one seed.
const SEED: &str = "SKEP_TEST_SEED";

/// Each seed gets a new process, as in `make sim-managers`, because Tokio's random numbers depend on a process-wide counter.
#[test]
fn control_api_is_linearizable_under_power_network_and_disk_faults() {
    if let Ok(seed) = std::env::var(SEED) {
        println!("{}", managers::run_seed(seed.parse().unwrap()).unwrap());
        return;
    }
    for seed in 1..=20 {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["programs::control_api_is_linearizable", "--nocapture"]);
        let output = command.env(SEED, seed.to_string()).env_remove("RUST_LOG").output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("seed {seed}: ")), "seed {seed} did not run");
    }
}
