//! Real-time CPU bandwidth in cgroup v1 (Documentation/scheduler/sched-rt-group.rst of the kernel).
//!
//! A new cgroup has no real-time budget, and the budgets of siblings together cannot exceed their parent's.

use std::path::{Path, PathBuf};

use super::limits::read_number;
use super::{KernelError, Paths, Result, subdirectories, write_cgroup_file};

const RUNTIME: &str = "cpu.rt_runtime_us";
const PERIOD: &str = "cpu.rt_period_us";
/// The default period, in microseconds.
const SECOND: u64 = 1_000_000;

/// Gives a container `runtime` microseconds of each `period`.
pub(super) fn apply_realtime_bandwidth(paths: &Paths, runtime: Option<u64>, period: Option<u64>) -> Result<()> {
    if runtime.is_none() && period.is_none() {
        return Ok(());
    }
    let missing = || KernelError::Config("the kernel does not support CPU real-time scheduler".to_owned());
    let own = paths.controller_directory("cpu").filter(|own| own.join(RUNTIME).exists()).ok_or_else(missing)?;
    if let Some(period) = period {
        write_cgroup_file(&own.join(PERIOD), &period.to_string())?;
    }
    let Some(runtime) = runtime else { return Ok(()) };
    let ancestors = own.ancestors().skip(1).take(paths.parent.len()).map(Path::to_owned).collect::<Vec<_>>();
    raise_ancestor_runtime(&own, &ancestors, runtime * SECOND / period.unwrap_or(SECOND).max(1));
    write_cgroup_file(&own.join(RUNTIME), &runtime.to_string())
}

/// Raises the real-time runtime of skep's cgroups above `own` (nearest first) to what their children need. If the host
/// has too little, the kernel reports that for the container's cgroup.
fn raise_ancestor_runtime(own: &Path, ancestors: &[PathBuf], runtime: u64) {
    let mut needed = Vec::new();
    let (mut below, mut wanted) = (own, runtime);
    for ancestor in ancestors {
        let others = subdirectories(ancestor).unwrap_or_default().into_iter().filter(|child| child != below);
        wanted += others.map(|child| read_number(&child.join(RUNTIME))).sum::<u64>();
        needed.push((ancestor.join(RUNTIME), wanted));
        below = ancestor;
    }
    for (file, wanted) in needed.into_iter().rev().filter(|(file, wanted)| read_number(file) < *wanted) {
        if let Err(error) = write_cgroup_file(&file, &wanted.to_string()) {
            tracing::debug!(%error, "cannot raise the real-time runtime of a parent cgroup");
        }
    }
}
