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
pub(super) fn apply_realtime_bandwidth(cgroup_paths: &Paths, runtime: Option<u64>, period: Option<u64>) -> Result<()> {
    if runtime.is_none() && period.is_none() {
        return Ok(());
    }
    let unsupported_error = || KernelError::Config("the kernel does not support CPU real-time scheduler".to_owned());
    let cpu_dir = cgroup_paths
        .controller_directory("cpu")
        .filter(|cpu_dir| cpu_dir.join(RUNTIME).exists())
        .ok_or_else(unsupported_error)?;
    if let Some(period) = period {
        write_cgroup_file(&cpu_dir.join(PERIOD), &period.to_string())?;
    }
    let Some(runtime) = runtime else { return Ok(()) };
    let ancestors = cpu_dir.ancestors().skip(1).take(cgroup_paths.parent.len()).map(Path::to_owned).collect::<Vec<_>>();
    raise_ancestor_runtime(&cpu_dir, &ancestors, runtime * SECOND / period.unwrap_or(SECOND).max(1));
    write_cgroup_file(&cpu_dir.join(RUNTIME), &runtime.to_string())
}

/// Raises the real-time runtime of skep's cgroups above `cpu_dir` (nearest first) to what their children need. If the host
/// has too little, the kernel reports that for the container's cgroup.
fn raise_ancestor_runtime(cpu_dir: &Path, ancestors: &[PathBuf], runtime: u64) {
    let mut required_runtimes = Vec::new();
    let (mut descendant, mut required_runtime) = (cpu_dir, runtime);
    for ancestor in ancestors {
        let siblings = subdirectories(ancestor).unwrap_or_default().into_iter().filter(|child| child != descendant);
        required_runtime += siblings.map(|child| read_number(&child.join(RUNTIME))).sum::<u64>();
        required_runtimes.push((ancestor.join(RUNTIME), required_runtime));
        descendant = ancestor;
    }
    for (file, required_runtime) in
        required_runtimes.into_iter().rev().filter(|(file, required_runtime)| read_number(file) < *required_runtime)
    {
        if let Err(error) = write_cgroup_file(&file, &required_runtime.to_string()) {
            tracing::debug!(%error, "cannot raise the real-time runtime of a parent cgroup");
        }
    }
}
