//! The agent's Prometheus metrics. They are passed in with the clock and the RNG, so that each component records its
//! own latencies.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::executor::Usage;

/// A label with its value.
type Label = [(&'static str, String); 1];
type IntGauge = Gauge<u64, AtomicU64>;
/// Reads one metric of a service.
type UsageGetter = fn(&ServiceUsage) -> u64;

/// Histogram bucket bounds, in seconds.
const LATENCIES: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The resource usage of a service's containers on this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceUsage {
    /// Number of running containers.
    pub containers: u64,
    /// The containers' total resource usage. Memory covers running containers only, while the other values include containers that are
    /// gone.
    pub used: Usage,
}

/// The agent's metrics. Clones share the same values.
#[derive(Debug, Clone)]
pub struct AgentMetrics {
    decisions: Family<Label, Histogram>,
    commits: Histogram,
    networks: Histogram,
    drift: Counter,
    /// Container resource usage by service name, or `None` if container metrics are disabled.
    containers: Option<Arc<Mutex<BTreeMap<String, ServiceUsage>>>>,
    pub liveness: crate::liveness::Liveness,
}

impl Default for AgentMetrics {
    fn default() -> Self {
        Self {
            decisions: Family::new_with_constructor(latency_histogram as fn() -> Histogram),
            commits: latency_histogram(),
            networks: latency_histogram(),
            drift: Counter::default(),
            containers: None,
            liveness: crate::liveness::Liveness::default(),
        }
    }
}

/// Creates a latency histogram.
fn latency_histogram() -> Histogram {
    Histogram::new(LATENCIES)
}

impl AgentMetrics {
    /// Creates agent metrics that also collect the resource usage of containers. Used when the agent serves metrics to Prometheus.
    pub fn with_container_metrics() -> Self {
        Self { containers: Some(Arc::default()), ..Self::default() }
    }

    /// Records how long a reconciler took to decide.
    pub fn record_reconcile_latency(&self, reconciler: &str, elapsed: Duration) {
        self.decisions.get_or_create(&[("brain", reconciler.to_owned())]).observe(elapsed.as_secs_f64());
    }

    /// Records the latency of a transaction that was committed and applied locally.
    pub fn record_commit_latency(&self, elapsed: Duration) {
        self.commits.observe(elapsed.as_secs_f64());
    }

    /// Records that the node's networks were applied or checked; `drift_count` is the number of outside changes repaired.
    pub fn observe_network_apply(&self, elapsed: Duration, drift_count: usize) {
        self.networks.observe(elapsed.as_secs_f64());
        self.drift.inc_by(drift_count as u64);
    }

    /// Whether container metrics are enabled.
    pub fn has_container_metrics(&self) -> bool {
        self.containers.is_some()
    }

    /// Sets the current container resource usage, by service.
    pub fn set_service_usage(&self, services: BTreeMap<String, ServiceUsage>) {
        if let Some(stored_usage) = &self.containers {
            *stored_usage.lock().unwrap_or_else(PoisonError::into_inner) = services;
        }
    }

    /// Registers all metrics.
    pub fn register(&self, registry: &mut Registry) {
        let decisions_help = "Time that the swarm's reconcilers take to decide, on the leader";
        registry.register("skep_decision_seconds", decisions_help, self.decisions.clone());
        let commits_help =
            "How long it takes until a change of the swarm's state is committed and applied, on the leader";
        registry.register("skep_raft_commit_seconds", commits_help, self.commits.clone());
        let networks = "Time to apply or check the networks and load balancers of this node";
        registry.register("skep_network_apply_seconds", networks, self.networks.clone());
        let drift_help = "Outside changes to this node's networks and load balancers that were repaired";
        registry.register("skep_network_repaired", drift_help, self.drift.clone());
        if let Some(usage_by_service) = &self.containers {
            register_service_metrics(&usage_by_service.lock().unwrap_or_else(PoisonError::into_inner), registry);
        }
    }
}

fn register_service_metrics(services: &BTreeMap<String, ServiceUsage>, registry: &mut Registry) {
    let values_by_service =
        |get_value: UsageGetter| services.iter().map(move |(name, usage)| (name.clone(), get_value(usage)));
    let containers_help = "Containers of a service that run on this node";
    register_gauges(
        registry,
        ("skep_service_containers", containers_help),
        "service",
        values_by_service(|usage| usage.containers),
    );
    let memory_help = "Memory that the containers of a service use on this node";
    register_gauges(
        registry,
        ("skep_service_memory_bytes", memory_help),
        "service",
        values_by_service(|usage| usage.used.memory_bytes),
    );
    let cpu_seconds = Family::<Label, Counter<f64, AtomicU64>>::default();
    for (name, usage) in services {
        let seconds = Duration::from_nanos(usage.used.cpu_ns).as_secs_f64();
        cpu_seconds.get_or_create(&[("service", name.clone())]).inc_by(seconds);
    }
    let help = "CPU time used by a service's containers on this node";
    registry.register("skep_service_cpu_seconds", help, cpu_seconds);
    let counters: [(&str, &str, UsageGetter); 4] = [
        (
            "skep_service_network_receive_bytes",
            "Network bytes received by a service's containers on this node",
            |usage| usage.used.received_bytes,
        ),
        ("skep_service_network_transmit_bytes", "Network bytes sent by a service's containers on this node", |usage| {
            usage.used.sent_bytes
        }),
        ("skep_service_disk_read_bytes", "Bytes read from disk by a service's containers on this node", |usage| {
            usage.used.read_bytes
        }),
        ("skep_service_disk_written_bytes", "Bytes written to disk by a service's containers on this node", |usage| {
            usage.used.written_bytes
        }),
    ];
    for (name, help, get_value) in counters {
        let metric_family = Family::<Label, Counter>::default();
        for (service, bytes) in values_by_service(get_value) {
            metric_family.get_or_create(&[("service", service)]).inc_by(bytes);
        }
        registry.register(name, help, metric_family);
    }
}

/// Registers a gauge; `name_and_help` is its name and help text.
pub fn register_gauge(registry: &mut Registry, name_and_help: (&str, &str), value: u64) {
    let gauge = IntGauge::default();
    gauge.set(value);
    registry.register(name_and_help.0, name_and_help.1, gauge);
}

/// Registers a gauge with one value for each value of a label.
pub fn register_gauges(
    registry: &mut Registry,
    name_and_help: (&str, &str),
    label: &'static str,
    values: impl Iterator<Item = (String, u64)>,
) {
    let family = Family::<Label, IntGauge>::default();
    for (name, value) in values {
        family.get_or_create(&[(label, name)]).set(value);
    }
    registry.register(name_and_help.0, name_and_help.1, family);
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn metrics_output_contains_recorded_latencies_and_usage() {
        let metrics = AgentMetrics::with_container_metrics();
        metrics.record_reconcile_latency("scheduler", Duration::from_millis(20));
        metrics.record_commit_latency(Duration::from_millis(2));
        metrics.observe_network_apply(Duration::from_millis(7), 3);
        let used = Usage { cpu_ns: 1_500_000_000, memory_bytes: 4096, sent_bytes: 7, ..Usage::default() };
        metrics.set_service_usage([("web".to_owned(), ServiceUsage { containers: 2, used })].into());
        let (mut registry, mut text) = (Registry::default(), String::new());
        metrics.register(&mut registry);
        encode(&mut text, &registry).unwrap();
        for line in [
            "skep_decision_seconds_count{brain=\"scheduler\"} 1",
            "skep_decision_seconds_bucket{le=\"0.01\",brain=\"scheduler\"} 0",
            "skep_decision_seconds_bucket{le=\"0.025\",brain=\"scheduler\"} 1",
            "skep_raft_commit_seconds_count 1",
            "skep_network_apply_seconds_sum 0.007",
            "skep_network_repaired_total 3",
            "skep_service_containers{service=\"web\"} 2",
            "skep_service_cpu_seconds_total{service=\"web\"} 1.5",
            "skep_service_memory_bytes{service=\"web\"} 4096",
            "skep_service_network_transmit_bytes_total{service=\"web\"} 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }

    #[test]
    fn container_usage_metrics_are_omitted_by_default() {
        let metrics = AgentMetrics::default();
        metrics.set_service_usage([("web".to_owned(), ServiceUsage::default())].into());
        let (mut registry, mut text) = (Registry::default(), String::new());
        metrics.register(&mut registry);
        encode(&mut text, &registry).unwrap();
        assert!(!metrics.has_container_metrics() && !text.contains("skep_service_"), "{text}");
    }
}
