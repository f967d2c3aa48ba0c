//! What the nodes report about their health, in the leader's memory. None of it is written to the store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_cluster_api::{NodeFinding, NodeFindings, NodeHealth};
use skep_cluster_model::NodeId;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::report_limits::{FINDINGS_MAX, bounded, bounded_findings};
use skep_common::duration::nanoseconds;

/// A node's last heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeReport {
    /// `None` if the node runs a release that does not report its health.
    pub health: Option<NodeHealth>,
    /// `None` until the node's checks have run.
    pub findings: Option<NodeFindings>,
    /// How far the node's clock is ahead of the leader's; negative if it is behind, and 0 without `health`.
    pub clock_offset_ns: i64,
    /// The clock offset measured from the last heartbeat alone.
    pub last_clock_sample_ns: i64,
}

impl NodeReport {
    /// Whether the node may have left findings out.
    pub(crate) fn is_full(&self) -> bool {
        self.findings.as_ref().is_some_and(|it| it.findings.len() >= FINDINGS_MAX)
    }

    pub(crate) fn findings_of(&self, kind: Kind) -> impl Iterator<Item = &NodeFinding> {
        self.findings.iter().flat_map(|it| &it.findings).filter(move |finding| finding.kind == kind.name())
    }
}

/// The reports of the nodes that are in session with this leader. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct NodeReports(Arc<Mutex<BTreeMap<NodeId, Arc<NodeReport>>>>);

impl NodeReports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<NodeReport>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest health report of each node. A node that is down, or has sent this leader no heartbeat yet, has no report.
    pub fn snapshot(&self) -> BTreeMap<NodeId, Arc<NodeReport>> {
        self.lock().clone()
    }

    /// Stores a heartbeat's report, which arrived at `now_ns` on the leader's clock.
    pub fn record(&self, node: &NodeId, health: Option<NodeHealth>, findings: Option<NodeFindings>, now_ns: i64) {
        // Limited to a century, so that arithmetic on an offset cannot overflow.
        let max_offset_ns = nanoseconds(Duration::from_secs(100 * 365 * 86_400));
        let offset_sample_ns = health
            .as_ref()
            .map_or(0, |health| health.time_ns.saturating_sub(now_ns).clamp(-max_offset_ns, max_offset_ns));
        let (health, findings) = (health.map(bounded), findings.map(bounded_findings));
        let mut health_reports = self.lock();
        // A delayed heartbeat makes the node's clock look slow, so of the last two measured offsets, use the one closer to zero.
        let previous_report = health_reports.get(node).filter(|report| report.health.is_some());
        let previous_sample = previous_report.map_or(offset_sample_ns, |report| report.last_clock_sample_ns);
        let clock_offset_ns = std::cmp::min_by_key(previous_sample, offset_sample_ns, |offset| offset.abs());
        health_reports.insert(
            node.clone(),
            Arc::new(NodeReport { health, findings, clock_offset_ns, last_clock_sample_ns: offset_sample_ns }),
        );
    }

    /// Forgets the reports of all nodes for which `should_keep` is false.
    pub fn retain(&self, should_keep: impl Fn(&NodeId) -> bool) {
        self.lock().retain(|node_id, _| should_keep(node_id));
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use skep_cluster_api::{FilesystemUsage, RouteRequests};

    use super::*;

    #[test]
    fn node_health_report_lists_and_strings_are_bounded() {
        let text = || "é\x1b\n".repeat(1000);
        let map = || (0..200).map(|number| (format!("{number}{}", text()), text())).collect();
        let health = NodeHealth {
            disks: vec![FilesystemUsage { path: text(), error: text(), ..FilesystemUsage::default() }; 200],
            time_ns: i64::MIN,
            network_error: text(),
            dead_tunnels: vec![text(); 200],
            recent_requests: vec![RouteRequests { route: text(), failed: 1, ..RouteRequests::default() }; 300],
            certificate_error: text(),
            failed_features: map(),
            stalled_loops: map(),
            ..NodeHealth::default()
        };
        let reports = NodeReports::default();
        reports.record(&"n".into(), Some(health), None, 1);
        let stored = reports.snapshot()["n"].health.clone().unwrap();
        assert!(stored.encoded_len() < 256 << 10, "{}", stored.encoded_len());
        assert!(stored.tunnels_incomplete && stored.routes_incomplete);
        assert!(!format!("{stored:?}").contains('\\'), "a control character is left");
    }

    #[test]
    fn single_delayed_heartbeat_is_not_reported_as_clock_offset() {
        let reports = NodeReports::default();
        let offsets = [0, -900, 1, 500, 501, 0].map(|offset| {
            reports.record(
                &"n".into(),
                Some(NodeHealth { time_ns: 1000 + offset, ..NodeHealth::default() }),
                None,
                1000,
            );
            reports.snapshot()["n"].clock_offset_ns
        });
        assert_eq!(offsets, [0, 0, 1, 1, 500, 0]);
        reports.record(&"n".into(), None, None, 1000);
        assert_eq!(*reports.snapshot()["n"], NodeReport::default());
    }
}
