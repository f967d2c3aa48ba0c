//! Runs twenty seeds of the manager simulation; `make sim-managers` runs any number.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::process::Command;

/// By a program of its own, in which all chance follows from the seed: what fails here fails there again.
#[test]
fn answers_fit_together_whatever_power_networks_and_disks_do() {
    let own = std::env::current_exe().unwrap();
    let program = own.parent().and_then(|deps| deps.parent()).unwrap().join("examples/managers");
    assert!(program.exists(), "{} is missing: run `cargo build -p skep-cluster --examples`", program.display());
    let ended = Command::new(program).args(["1", "20"]).env_remove("RUST_LOG").output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}
