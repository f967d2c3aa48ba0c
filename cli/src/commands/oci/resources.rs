//! Converts the flags of `oci update` to the `resources` object of an OCI spec.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_common::input::{self, FILE_BYTES_MAX};

use crate::args::oci::Update;

/// Reads the `--resources` file, and overrides its values with the other flags.
pub(super) fn resources_from_flags(args: &Update) -> Result<Value> {
    let mut resources = match &args.resources {
        Some(path) => {
            read_resources_file(path).with_context(|| format!("cannot read the --resources file {}", path.display()))?
        }
        None => json!({}),
    };
    for (resource_group, name, value) in [
        ("blockIO", "weight", json!(args.blkio_weight)),
        ("cpu", "period", json!(args.cpu_period)),
        ("cpu", "quota", json!(args.cpu_quota)),
        ("cpu", "burst", json!(args.cpu_burst)),
        ("cpu", "realtimeRuntime", json!(args.cpu_rt_runtime)),
        ("cpu", "realtimePeriod", json!(args.cpu_rt_period)),
        ("cpu", "shares", json!(args.cpu_share)),
        ("cpu", "idle", json!(args.cpu_idle)),
        ("cpu", "cpus", json!(args.cpuset_cpus)),
        ("cpu", "mems", json!(args.cpuset_mems)),
        ("memory", "limit", json!(args.memory)),
        ("memory", "reservation", json!(args.memory_reservation)),
        ("memory", "swap", json!(args.memory_swap)),
        // A pids limit of 0 becomes 1, because the existing process would already exceed 0.
        ("pids", "limit", json!(args.pids_limit.map(|limit| if limit == 0 { 1 } else { limit }))),
    ] {
        if !value.is_null() {
            resources[resource_group][name] = value;
        }
    }
    Ok(resources)
}

fn read_resources_file(path: &Path) -> Result<Value> {
    let bytes = match path == Path::new("-") {
        true => input::read(std::io::stdin(), FILE_BYTES_MAX)?,
        false => input::read_file(path)?,
    };
    Ok(serde_json::from_str(&input::decode(&bytes)?)?)
}
