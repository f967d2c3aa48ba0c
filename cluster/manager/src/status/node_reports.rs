//! What the nodes report about their health, in the leader's memory. None of it is written to the store.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_common::duration::nanoseconds;

use crate::api::NodeHealth;
use crate::api::{NodeFinding, NodeFindings};
use crate::model::NodeId;
use crate::problems::Kind;

/// The maximum length of a string in a node's health report, in bytes.
const TEXT_MAX: usize = 512;
/// The maximum number of disks, features or loops in a node's health report.
const ENTRIES_MAX: usize = 16;
/// The maximum number of failing tunnels in a node's health report.
const FAILURES_MAX: usize = 64;
pub(crate) const FINDINGS_MAX: usize = 256;
/// The maximum number of routes whose recent requests a node reports.
const ROUTES_MAX: usize = 256;

/// A node's last heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NodeReport {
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
pub(crate) struct NodeReports(Arc<Mutex<BTreeMap<NodeId, Arc<NodeReport>>>>);

impl NodeReports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<NodeReport>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest health report of each node. A node that is down, or has sent this leader no heartbeat yet, has no report.
    pub(crate) fn snapshot(&self) -> BTreeMap<NodeId, Arc<NodeReport>> {
        self.lock().clone()
    }

    /// Stores a heartbeat's report, which arrived at `now_ns` on the leader's clock.
    pub(crate) fn record(
        &self,
        node: &NodeId,
        health: Option<NodeHealth>,
        findings: Option<NodeFindings>,
        now_ns: i64,
    ) {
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
    pub(crate) fn retain(&self, should_keep: impl Fn(&NodeId) -> bool) {
        self.lock().retain(|node_id, _| should_keep(node_id));
    }
}

/// One line without control characters, cut to [`TEXT_MAX`] bytes.
pub(crate) fn bounded_text(text: &str) -> String {
    const ELLIPSIS: &str = "...";
    let (end_offset, suffix) = match text.len() > TEXT_MAX {
        true => (text.floor_char_boundary(TEXT_MAX - ELLIPSIS.len()), ELLIPSIS),
        false => (text.len(), ""),
    };
    text[..end_offset].replace(char::is_control, " ") + suffix
}

/// Truncates a node's findings to their size limits.
pub(crate) fn bounded_findings(mut all: NodeFindings) -> NodeFindings {
    all.findings.truncate(FINDINGS_MAX);
    all.findings.shrink_to_fit();
    for NodeFinding { kind, subject, cause, remedy, .. } in &mut all.findings {
        [kind, subject, cause, remedy].into_iter().for_each(|text| *text = bounded_text(text));
    }
    all
}

/// Truncates a report to its size limits. The node does this before sending, and the leader does it again because it does not rely on the
/// node.
pub(crate) fn bounded(mut health: NodeHealth) -> NodeHealth {
    fn cut<T>(list: &mut Vec<T>, limit: usize) -> bool {
        let exceeds_limit = list.len() > limit;
        list.truncate(limit);
        list.shrink_to_fit();
        exceeds_limit
    }
    cut(&mut health.disks, ENTRIES_MAX);
    health.tunnels_incomplete |= cut(&mut health.dead_tunnels, FAILURES_MAX);
    health.recent_requests.sort_by_key(|requests| Reverse((requests.failed, requests.served)));
    health.routes_incomplete |= health.recent_requests.get(ROUTES_MAX).is_some_and(|requests| requests.failed > 0);
    cut(&mut health.recent_requests, ROUTES_MAX);
    let disk_texts = health.disks.iter_mut().flat_map(|disk| [&mut disk.path, &mut disk.error]);
    let routes = health.recent_requests.iter_mut().map(|requests| &mut requests.route);
    let errors = [&mut health.network_error, &mut health.certificate_error];
    for text in disk_texts.chain(routes).chain(errors).chain(&mut health.dead_tunnels) {
        *text = bounded_text(text);
    }
    for map in [&mut health.failed_features, &mut health.stalled_loops] {
        *map = map.iter().take(ENTRIES_MAX).map(|(name, text)| (bounded_text(name), bounded_text(text))).collect();
    }
    health
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::api::{FilesystemUsage, RouteRequests};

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
