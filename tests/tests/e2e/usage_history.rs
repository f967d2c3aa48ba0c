//! The CPU and memory history that nodes record, as the dashboard serves it.

use serde_json::Value;
use skep_tests::program::{self, Followed};
use skep_tests::{Lab, swarm, wait_until};

use crate::volume_moves::{LIMIT, skep};

const MIB: u64 = 1 << 20;

#[test]
fn usage_history_sums_over_nodes_and_reports_unresponsive_node() {
    let lab = Lab::new(2).unwrap().patient();
    swarm::form(&lab, 1);
    let (manager, worker) = (lab.node(1), lab.node(2));
    // Each task is busy, and has a buffer of 32 MiB.
    let load = "--init --limit-cpu 0.2 busybox dd if=/dev/zero of=/dev/null bs=32M";
    skep(manager, &format!("service create -d --name busy --mode global {load}")).ok();
    swarm::wait_running(manager, "busy", 2);
    // A new agent takes its first sample within seconds.
    for node in [manager, worker] {
        node.kill_agent();
        node.start_agent().unwrap();
    }
    swarm::wait_leader(&lab);
    let mut dashboard = Followed::start(&mut manager.command(&["dashboard"])).unwrap();
    dashboard.until("http://localhost:8080");
    let wait_for_history = |object: &str, memory_min: u64| {
        wait_until(2 * LIMIT, "a current sample", || {
            let mut curl = manager.namespace.command();
            curl.args(["curl", "-s", "--unix-socket"]).arg(manager.run_root.join("dashboard.sock"));
            let body = program::run(curl.arg(format!("http://localhost/{object}/usage"))).unwrap().stdout;
            let history: Value = serde_json::from_str(&body).unwrap_or_default();
            let last = &history["points"][1439];
            let is_measured = last["nanoCpus"].as_u64() > Some(0) && last["memoryBytes"].as_u64() >= Some(memory_min);
            is_measured.then_some(history).ok_or(body.replace("null,", ""))
        })
    };

    let both = wait_for_history("services/busy", 64 * MIB);
    assert_eq!(both["missingNodes"], Value::Array(Vec::new()));
    assert_eq!(both["points"][0], Value::Null);
    wait_for_history("nodes/node2", 64 * MIB);

    worker.kill_agent();
    let one = wait_for_history("services/busy", 32 * MIB);
    assert_eq!(one["missingNodes"][0]["hostname"], "node2");
    assert!(one["points"][1439]["memoryBytes"].as_u64() < Some(64 * MIB));
    dashboard.stop();
}
