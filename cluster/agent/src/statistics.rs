//! Per-service container resource usage on this node, for the agent's metrics endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::{Executor, Usage};
use skep_cluster_model::metrics::ServiceUsage;
use skep_cluster_model::{Task, TaskId};

use super::worker::LocalTasks;

/// Sampling interval, independent of scrapes, so that a scrape does not have to read a thousand containers.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Samples usage periodically, if container metrics are enabled.
pub(super) async fn sample_service_usage_periodically(
    executor: Arc<dyn Executor>,
    local_tasks: LocalTasks,
    AgentEnv { clock, measures: metrics, .. }: AgentEnv,
) {
    if !metrics.has_container_metrics() {
        return;
    }
    let mut totals = UsageTotals::default();
    loop {
        let samples = executor.usage(local_tasks.all_assigned_tasks()).await;
        metrics.set_service_usage(totals.add_sample(&samples));
        clock.sleep(SAMPLE_INTERVAL).await;
    }
}

/// Accumulates container usage, so that a service's totals do not drop when a container is removed.
#[derive(Debug, Default)]
struct UsageTotals {
    /// Each task's usage in the previous sample, or `None` before the first sample.
    last: Option<BTreeMap<TaskId, Usage>>,
    services: BTreeMap<String, ServiceUsage>,
}

impl UsageTotals {
    /// Adds the latest container samples and returns the usage by service name.
    fn add_sample(&mut self, samples: &[(Arc<Task>, Usage)]) -> BTreeMap<String, ServiceUsage> {
        let last_samples = self.last.take();
        let mut services: BTreeMap<String, ServiceUsage> = BTreeMap::new();
        for (task, usage) in samples {
            // Usage from before the first sample is not counted: it would show as a spike after each agent start.
            let previous_usage = last_samples
                .as_ref()
                .map_or(*usage, |last_samples| last_samples.get(&task.id).copied().unwrap_or_default());
            let name = &task.service_annotations.name;
            let service = services.entry(name.clone()).or_insert_with(|| {
                let accumulated_usage = self.services.get(name).map(|previous| previous.used).unwrap_or_default();
                ServiceUsage { containers: 0, used: Usage { memory_bytes: 0, ..accumulated_usage } }
            });
            service.containers += 1;
            service.used = service.used.saturating_sum(&usage.usage_since(&previous_usage));
        }
        self.last = Some(samples.iter().map(|(task, usage)| (task.id.clone(), *usage)).collect());
        self.services = services;
        self.services.clone()
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::Annotations;

    use super::*;

    fn found(id: &str, cpu_ns: u64, memory_bytes: u64) -> (Arc<Task>, Usage) {
        let service_annotations = Annotations { name: "web".into(), ..Annotations::default() };
        let task = Task { id: id.into(), service_annotations, ..Task::default() };
        (Arc::new(task), Usage { cpu_ns, memory_bytes, ..Usage::default() })
    }

    #[test]
    fn service_cpu_counter_is_monotonic_across_container_changes() {
        let mut tally = UsageTotals::default();
        let mut sample = |found: &[(Arc<Task>, Usage)]| {
            let usage = tally.add_sample(found).get("web").copied();
            usage.map(|usage| (usage.containers, usage.used.cpu_ns, usage.used.memory_bytes))
        };
        assert_eq!(sample(&[found("a", 100, 7)]), Some((1, 0, 7)), "it ran before this agent");
        assert_eq!(sample(&[found("a", 130, 5), found("b", 20, 2)]), Some((2, 50, 7)));
        assert_eq!(sample(&[found("b", 25, 2)]), Some((1, 55, 2)), "one is gone, and what it used is not");
        assert_eq!(sample(&[]), None);
    }
}
