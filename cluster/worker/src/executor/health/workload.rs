//! Watches the running tasks: their out-of-memory kills, their ports, and the file systems that they write to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_cluster_model::executor::Finding;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{PortProtocol, Task, TaskId};
use skep_common::sockets::{accept_queues, segments_and_resets};
use skep_runtime::config::MountType;
use skep_runtime::state::HealthStatus;

use super::ExecutorState;
use super::ports::PortWatch;

/// Reading a task's sockets takes milliseconds without the module `tcp_diag`, so only so many are read in a round.
const PORT_READS_MAX: usize = 8;
/// A kill is reported for this long. The leader's threshold may be shorter.
const KILL_MEMORY: Duration = Duration::from_secs(86_400);

#[derive(Default)]
pub(super) struct WorkloadTracker {
    tasks: BTreeMap<TaskId, Watched>,
    has_run: bool,
}

#[derive(Default)]
struct Watched {
    kills: u64,
    /// When the last kill was seen, and the memory limit then.
    last_kill: Option<(Instant, i64)>,
    ports: PortWatch,
}

impl WorkloadTracker {
    /// Returns the findings, and the host paths of the writable mounts. Blocks.
    pub(super) fn check(
        &mut self,
        executor: &ExecutorState,
        tasks: &[Arc<Task>],
        now: Instant,
    ) -> (Vec<Finding>, BTreeSet<PathBuf>) {
        let (mut earlier, mut findings, mut paths) = (std::mem::take(&mut self.tasks), Vec::new(), BTreeSet::new());
        let (runtime, mut port_reads) = (&executor.runtime, 0..PORT_READS_MAX);
        // An assigned task's status is old, so its container says whether it runs.
        let mut tasks = Vec::from_iter(tasks.iter().filter(|task| task.is_desired_to_run()));
        tasks.sort_by_key(|task| earlier.get(&task.id).and_then(|it| it.ports.last_read));
        for task in tasks {
            let Ok(Some(id)) = executor.find_task_container(task) else { continue };
            let Ok((record, state)) = runtime.cached_container_record(&id) else { continue };
            let (Some(init), Ok(kills)) = (state.init, runtime.oom_kill_count(&id)) else { continue };
            // The kills from before this agent started have no known time.
            let first_seen = || Watched { kills: if self.has_run { 0 } else { kills }, ..Watched::default() };
            let mut watched = earlier.remove(&task.id).unwrap_or_else(first_seen);
            watched.record_kills(kills, task.spec.resources.limits.memory_bytes, now);
            let ports = task.endpoint.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
            let ports = Vec::from_iter(ports.filter_map(|port| u16::try_from(port.target_port).ok()));
            let (segments, resets) = segments_and_resets(init.pid);
            if state.health.as_ref().is_some_and(|it| it.status == HealthStatus::Starting) {
                watched.ports = PortWatch::default();
            } else if watched.ports.is_due(segments, now)
                && port_reads.next().is_some()
                && let Ok(queues) = skep_net::in_namespace(format!("/proc/{}/ns/net", init.pid).as_ref(), accept_queues)
            {
                watched.ports.record(&ports, &queues, resets);
                watched.ports.last_read = Some((now, segments));
            }
            findings.extend(watched.findings(&task.id, now));
            paths.extend(record.mounts.iter().filter(|mount| !mount.read_only).filter_map(|mount| match &mount.kind {
                MountType::Bind { source, .. } => Some(source.clone()),
                MountType::Volume { name, .. } => Some(runtime.volumes().data(name)),
                _ => None,
            }));
            self.tasks.insert(task.id.clone(), watched);
        }
        self.has_run = true;
        (findings, paths)
    }
}

impl Watched {
    fn record_kills(&mut self, kills: u64, limit: i64, now: Instant) {
        self.last_kill = self.last_kill.filter(|(time, old_limit)| *old_limit == limit && now - *time < KILL_MEMORY);
        if kills > std::mem::replace(&mut self.kills, kills) {
            self.last_kill = Some((now, limit));
        }
    }

    fn findings(&self, task: &str, now: Instant) -> impl Iterator<Item = Finding> {
        let kill = self.last_kill.map(|(time, _)| {
            let mut finding = Finding::new(Kind::OutOfMemory, task, String::new());
            finding.age = now - time;
            finding
        });
        kill.into_iter().chain(self.ports.finding(task))
    }
}
