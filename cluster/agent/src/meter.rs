//! Samples the resource usage of tasks, for autoscaling and usage displays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_cluster_api::TaskUsage;
use skep_cluster_model::TaskId;
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::Executor;

use super::worker::LocalTasks;

/// How long a usage report waits for the tasks' resource usage samples.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Tasks sampled per batch: an overloaded host reports the batches that finished in time.
const BATCH_SIZE: usize = 100;

/// Keeps the previous sample, because CPU usage is the difference between two readings of CPU time.
pub(super) struct UsageSampler {
    executor: Arc<dyn Executor>,
    local: LocalTasks,
    clock: Arc<dyn Clock>,
    last: BTreeMap<TaskId, (Instant, u64)>,
}

impl UsageSampler {
    /// Creates a sampler with no previous samples.
    pub(super) fn new(executor: Arc<dyn Executor>, local_tasks: LocalTasks, clock: Arc<dyn Clock>) -> Self {
        Self { executor, local: local_tasks, clock, last: BTreeMap::new() }
    }

    /// The usage of these tasks since their previous sample. Tasks sampled for the first time are omitted.
    pub(super) async fn sample_task_usage(&mut self, tasks: &[String]) -> Vec<TaskUsage> {
        let requested_ids: BTreeSet<&str> = tasks.iter().map(String::as_str).collect();
        self.last.retain(|task_id, _| requested_ids.contains(task_id.as_str()));
        let local_tasks: Vec<_> = tasks.iter().filter_map(|id| self.local.get(id)).collect();
        let (mut samples, mut task_usages) = (Vec::new(), Vec::new());
        let collect_samples = async {
            for batch in local_tasks.chunks(BATCH_SIZE) {
                let measured_usage = self.executor.usage(batch.to_vec()).await;
                let now = self.clock.instant();
                samples.extend(measured_usage.into_iter().map(|(task, usage)| (task, usage, now)));
            }
        };
        if self.clock.timeout(SAMPLE_TIMEOUT, collect_samples).await.is_err() {
            tracing::debug!("not all tasks could be measured in time");
        }
        for (task, usage, now) in samples {
            let Some((previous_time, cpu_ns)) = self.last.insert(task.id.clone(), (now, usage.cpu_ns)) else {
                continue;
            };
            let elapsed_ms = now.saturating_duration_since(previous_time).as_millis().max(1);
            let cpu_rate = u128::from(usage.cpu_ns.saturating_sub(cpu_ns)) * 1000 / elapsed_ms;
            task_usages.push(TaskUsage {
                task_id: task.id.to_string(),
                nano_cpus: u64::try_from(cpu_rate).unwrap_or(u64::MAX),
                memory_bytes: usage.memory_bytes,
                received_bytes: usage.received_bytes,
                sent_bytes: usage.sent_bytes,
                read_bytes: usage.read_bytes,
                written_bytes: usage.written_bytes,
            });
        }
        task_usages
    }
}
