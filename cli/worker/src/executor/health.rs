//! Measures the host for the node's health report: its disks, its tunnels and its proxy's routes.

mod tunnels;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use skep_base::error::chain_of;
use skep_cluster::api::{FilesystemUsage, NodeHealth, RouteFailure};
use skep_cluster::executor::ExecutorError;
use skep_common::duration::nanoseconds;

use self::tunnels::{Replies, TunnelTracker};
use super::{ExecutorState, run_on_own_thread};

/// How long the node's health report waits for one measurement, such as a disk's usage.
const TIMEOUT: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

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
    routes: Measurement<Option<Vec<skep_proxy::RouteFailure>>>,
    pings: Measurement<Replies>,
    tunnels: TunnelTracker,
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
        let routes = self.routes.take(TIMEOUT, move || proxy.route_failures());
        let peers = executor.lock_endpoint_cache().tunnel_peers();
        let (ping_targets, executor) = (self.tunnels.next_targets(peers), Arc::clone(executor));
        let ping_future = self.pings.take(TIMEOUT, move || ping(&executor, &ping_targets));
        let (disk_measurements, routes, ping_replies) = tokio::join!(disk_measurements, routes, ping_future);

        let mut seen_devices = BTreeSet::new();
        let disk_measurements = disk_measurements
            .into_iter()
            .flatten()
            .filter(|(device, _)| device.is_none_or(|device_number| seen_devices.insert(device_number)));
        let routes = routes.ok().flatten();
        let to_api = |failure: skep_proxy::RouteFailure| RouteFailure {
            route: failure.route,
            service_id: failure.service_id,
            duration_ns: nanoseconds(failure.duration),
            error: failure.error,
        };
        self.tunnels.record(&ping_replies.unwrap_or_default());
        NodeHealth {
            disks: disk_measurements.map(|(_, usage)| usage).collect(),
            routes_incomplete: routes.is_none(),
            failing_routes: routes.into_iter().flatten().map(to_api).collect(),
            ..self.tunnels.report()
        }
    }
}

/// Pings nodes through the tunnels. A missing network namespace is not a tunnel failure, and network configuration repairs or reports it.
fn ping(executor: &ExecutorState, targets: &[Ipv4Addr]) -> Replies {
    let replies = executor.runtime.net().ping_nodes(targets, PING_TIMEOUT);
    replies
        .inspect_err(|error| tracing::debug!(error = chain_of(error), "cannot probe the tunnels"))
        .unwrap_or_default()
}

/// Measures the file system that contains `path`. `None` if the directory does not exist yet.
fn measure_disk(path: &Path) -> Option<Disk> {
    match path.metadata().and_then(|directory| Ok((directory.dev(), rustix::fs::statvfs(path)?))) {
        Ok((device, disk)) => {
            let usage = FilesystemUsage {
                path: path.display().to_string(),
                used_bytes: disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize),
                available_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
                used_inodes: disk.f_files.saturating_sub(disk.f_ffree),
                available_inodes: disk.f_ffree.min(disk.f_files),
                error: String::new(),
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
