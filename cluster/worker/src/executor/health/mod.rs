//! Measures the host for the node's health report: its disks, its tunnels, its proxy's routes, its tasks and its own checks.

mod ports;
mod requests;
mod tunnels;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use skep_cluster_api::{FilesystemUsage, NodeHealth};
use skep_cluster_model::Task;
use skep_cluster_model::executor::{ExecutorError, Finding};
use skep_cluster_model::problem_kind::Kind;
use skep_common::error::chain_of;

use self::requests::RequestTracker;
use self::tunnels::{Replies, TunnelTracker};
use self::workload::WorkloadTracker;
use super::volumes::own_disk;
use super::{EngineHooks, ExecutorState, run_on_own_thread};

/// How long the node's health report waits for one measurement, such as a disk's usage.
const TIMEOUT: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the host's checks run while they find nothing. Otherwise they run in every round.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(45);

/// Runs a blocking health measurement, such as reading disk usage, on a dedicated thread. A new call starts only after the previous one has
/// returned, so a hung call occupies at most one thread.
#[derive(Default)]
struct Measurement<T>(Option<BoxFuture<'static, Result<T, ExecutorError>>>);

impl<T: Send + 'static> Measurement<T> {
    async fn take(&mut self, time_limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
        let pending_call = self.0.get_or_insert_with(|| Box::pin(run_on_own_thread(|| Ok(work()))));
        let result = tokio::time::timeout(time_limit, pending_call).await;
        let result = result.map_err(|_| format!("no answer within {} seconds", time_limit.as_secs()))?;
        self.0 = None;
        result.map_err(|error| error.to_string())
    }
}

/// A file system's device number, if it could be measured, and its usage.
type Disk = (Option<u64>, FilesystemUsage);

/// The sampling state that is kept from one node health report to the next.
#[derive(Default)]
pub(super) struct HealthSampler {
    disks: [Measurement<Option<Disk>>; 3],
    pings: Measurement<Replies>,
    tunnels: TunnelTracker,
    outcomes: Measurement<Option<Vec<skep_proxy::Outcomes>>>,
    requests: RequestTracker,
    tasks: Measurement<(Vec<Finding>, BTreeSet<PathBuf>)>,
    workload: Arc<Mutex<WorkloadTracker>>,
    /// The host paths of the tasks' writable mounts, the one being measured, and their file systems.
    mounts: BTreeSet<PathBuf>,
    current_mount: Arc<Mutex<PathBuf>>,
    mount_disks: Measurement<Vec<Disk>>,
    host_checks: Measurement<Vec<(Kind, skep_net::Finding)>>,
    /// When the host was last checked, and the kinds that were found.
    last_host_check: Option<(Instant, BTreeSet<Kind>)>,
}

impl HealthSampler {
    /// Measures the host for a health report. Returns within [`TIMEOUT`].
    pub(super) async fn measure(&mut self, executor: &Arc<ExecutorState>) -> NodeHealth {
        let roots = executor.runtime.roots();
        let paths = [roots.root.clone(), roots.root.join("volumes"), roots.run_root.clone()];
        let disk_measurements = join_all(self.disks.iter_mut().zip(paths).map(|(measurement, path)| async move {
            let disk_path = path.clone();
            let disk = measurement.take(TIMEOUT, move || measure_disk(&disk_path)).await;
            disk.unwrap_or_else(|error| Some(unmeasured_disk(&path, error)))
        }));
        let proxy = Arc::clone(&executor.proxy);
        let outcomes = self.outcomes.take(TIMEOUT, move || proxy.outcomes());
        let peers = executor.lock_endpoint_cache().tunnel_peers();
        let (ping_targets, executor) = (self.tunnels.next_targets(peers), Arc::clone(executor));
        let ping_future = self.pings.take(TIMEOUT, move || ping(&executor, &ping_targets));
        let (mounts, current) = (self.mounts.clone(), Arc::clone(&self.current_mount));
        let mount_disks = self.mount_disks.take(TIMEOUT, move || measure_mounts(&mounts, &current));
        let (disk_measurements, mount_disks, outcomes, ping_replies) =
            tokio::join!(disk_measurements, mount_disks, outcomes, ping_future);
        let hung_mount =
            |error| vec![unmeasured_disk(&self.current_mount.lock().unwrap_or_else(PoisonError::into_inner), error)];

        let mut seen_devices = BTreeSet::new();
        let disk_measurements = disk_measurements
            .into_iter()
            .flatten()
            .chain(mount_disks.unwrap_or_else(hung_mount))
            .filter(|(device, _)| device.is_none_or(|device_number| seen_devices.insert(device_number)));
        self.tunnels.record(&ping_replies.unwrap_or_default());
        let routes_incomplete = !matches!(outcomes, Ok(Some(_)));
        if let Ok(Some(outcomes)) = outcomes {
            self.requests.record(outcomes, Instant::now());
        }
        NodeHealth {
            disks: disk_measurements.map(|(_, usage)| usage).collect(),
            routes_incomplete,
            recent_requests: self.requests.report(),
            ..self.tunnels.report()
        }
    }

    /// Checks the host and the tasks. Returns within [`TIMEOUT`].
    pub(super) async fn find_problems(
        &mut self,
        executor: &Arc<ExecutorState>,
        engine: Option<Arc<dyn EngineHooks>>,
        tasks: Vec<Arc<Task>>,
    ) -> Vec<Finding> {
        let now = Instant::now();
        let (workload, state) = (Arc::clone(&self.workload), Arc::clone(executor));
        let check_tasks = move || {
            let (mut findings, mounts) =
                workload.lock().unwrap_or_else(PoisonError::into_inner).check(&state, &tasks, now);
            findings.extend(own_disk::findings(&state.runtime.roots().root));
            (findings, mounts)
        };
        let is_due = self
            .last_host_check
            .as_ref()
            .is_none_or(|(time, kinds)| !kinds.is_empty() || now - *time >= HOST_CHECK_INTERVAL);
        let check_host = async {
            Some(self.host_checks.take(TIMEOUT, engine.filter(|_| is_due).map(|it| move || it.check_host())?).await)
        };
        let (workload, host) = tokio::join!(self.tasks.take(TIMEOUT, check_tasks), check_host);
        let mut findings = host.map(|host| self.confirm(host, now)).unwrap_or_default();
        if let Ok((task_findings, mounts)) = workload {
            findings.extend(task_findings);
            self.mounts = mounts;
        }
        findings.extend(self.tunnels.findings());
        findings
    }

    /// Keeps the findings of the kinds that the last check had too, because a check may catch a change half way.
    fn confirm(&mut self, result: Result<Vec<(Kind, skep_net::Finding)>, String>, now: Instant) -> Vec<Finding> {
        let remedy = "run `skep system check`";
        let failure =
            |error| (Kind::FeatureFailed, skep_net::Finding::new(format!("the host's checks: {error}"), remedy));
        let found = result.unwrap_or_else(|error| vec![failure(error)]);
        let earlier = self.last_host_check.replace((now, found.iter().map(|(kind, _)| *kind).collect()));
        let confirmed = found.into_iter().filter(|(kind, _)| earlier.as_ref().is_some_and(|it| it.1.contains(kind)));
        let to_finding = |(kind, found): (Kind, skep_net::Finding)| {
            let mut finding = Finding::new(kind, "", found.problem);
            finding.remedy = found.remedy;
            finding
        };
        confirmed.map(to_finding).collect()
    }
}

/// Measures each file system of these paths once, the fullest first. `current` names the path that hangs, if this does not return.
fn measure_mounts(paths: &BTreeSet<PathBuf>, current: &Mutex<PathBuf>) -> Vec<Disk> {
    let mut by_device = BTreeMap::new();
    for path in paths {
        path.clone_into(&mut current.lock().unwrap_or_else(PoisonError::into_inner));
        // A file system such as /proc has no size.
        let has_size = |(_, usage): &Disk| usage.used_bytes + usage.available_bytes > 0 || !usage.error.is_empty();
        if let Some(disk) = measure_disk(path).filter(has_size) {
            by_device.entry(disk.0).or_insert(disk);
        }
    }
    let mut disks = Vec::from_iter(by_device.into_values());
    disks.sort_by_key(|(_, it)| {
        (it.error.is_empty(), it.available_bytes / ((it.used_bytes + it.available_bytes) / 100 + 1))
    });
    disks
}

/// Pings nodes through the tunnels. A missing network namespace is not a tunnel failure, and network configuration repairs or reports it.
fn ping(executor: &ExecutorState, targets: &[Ipv4Addr]) -> Replies {
    let net = executor.runtime.net();
    let replies = net.ping_nodes(targets, PING_TIMEOUT).and_then(|states| net.mark_lossy_tunnels(states));
    replies
        .inspect_err(|error| tracing::debug!(error = chain_of(error), "cannot probe the tunnels"))
        .unwrap_or_default()
}

/// Measures the file system that contains `path`. `None` if the directory does not exist yet.
fn measure_disk(path: &Path) -> Option<Disk> {
    match path.metadata().and_then(|directory| Ok((directory.dev(), rustix::fs::statvfs(path)?))) {
        Ok((device, disk)) => {
            let is_read_only = disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
            let usage = FilesystemUsage {
                path: path.display().to_string(),
                used_bytes: disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize),
                available_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
                used_inodes: disk.f_files.saturating_sub(disk.f_ffree),
                available_inodes: disk.f_ffree.min(disk.f_files),
                // ext4 turns read-only after an error.
                error: if is_read_only { "it is read-only".to_owned() } else { String::new() },
            };
            Some((Some(device), usage))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => None,
        Err(error) => Some(unmeasured_disk(path, error.to_string())),
    }
}

fn unmeasured_disk(path: &Path, error: String) -> Disk {
    (None, FilesystemUsage { path: path.display().to_string(), error, ..FilesystemUsage::default() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_node_health_check_times_out_and_is_not_started_a_second_time() {
        let (release, released) = std::sync::mpsc::channel();
        let (mut measurement, short) = (Measurement::default(), Duration::from_millis(1));
        assert!(measurement.take(short, move || released.recv().unwrap()).await.is_err());
        assert!(measurement.take(short, || 2).await.unwrap_err().starts_with("no answer"));
        release.send(1).unwrap();
        assert_eq!(measurement.take(Duration::MAX, || 3).await, Ok(1));
        assert_eq!(measurement.take(Duration::MAX, || 4).await, Ok(4));
    }

    #[test]
    fn disk_health_reports_dangling_symlink_but_not_missing_directory() {
        let root = tempfile::tempdir().unwrap();
        let volumes = root.path().join("volumes");
        assert_eq!(measure_disk(&volumes), None);
        std::os::unix::fs::symlink("disk", &volumes).unwrap();
        assert!(measure_disk(&volumes).unwrap().1.error.contains("No such file"));
        std::fs::create_dir(root.path().join("disk")).unwrap();
        assert!(measure_disk(&volumes).unwrap().1.available_bytes > 0);
    }
}
