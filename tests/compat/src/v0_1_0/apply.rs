//! Makes a node's overlay data plane as the file INTENT says (JSON), takes it away again, and so often:
//! `apply ROOT RUN_ROOT INTENT TIMES`. Needs root; keeps to the network namespace it is started in.
#![allow(clippy::disallowed_methods, reason = "a program of its own")]

use std::error::Error;

use skep_net::{Net, NetPaths, NodeIntent};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [root, run_root, intent, times] = arguments.as_slice() else {
        return Err("usage: apply ROOT RUN_ROOT INTENT TIMES".into());
    };
    let net = Net::open(NetPaths::new(root, run_root))?;
    let intent: NodeIntent = serde_json::from_slice(&std::fs::read(intent)?)?;
    for _ in 0..times.parse()? {
        let _report = net.apply_node(&intent)?;
        net.teardown_node()?;
    }
    Ok(())
}
