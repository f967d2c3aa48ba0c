//! The size limits of a node's health report.

use std::cmp::Reverse;

use skep_cluster_api::{NodeFinding, NodeFindings, NodeHealth};

/// The maximum length of a string in a node's health report, in bytes.
const TEXT_MAX: usize = 512;
/// The maximum number of disks, features or loops in a node's health report.
const ENTRIES_MAX: usize = 16;
/// The maximum number of failing tunnels in a node's health report.
const FAILURES_MAX: usize = 64;
pub const FINDINGS_MAX: usize = 256;
/// The maximum number of routes whose recent requests a node reports.
const ROUTES_MAX: usize = 256;

/// One line without control characters, cut to `TEXT_MAX` bytes.
pub fn bounded_text(text: &str) -> String {
    const ELLIPSIS: &str = "...";
    let (end_offset, suffix) = match text.len() > TEXT_MAX {
        true => (text.floor_char_boundary(TEXT_MAX - ELLIPSIS.len()), ELLIPSIS),
        false => (text.len(), ""),
    };
    text[..end_offset].replace(char::is_control, " ") + suffix
}

/// Truncates a node's findings to their size limits.
pub fn bounded_findings(mut all: NodeFindings) -> NodeFindings {
    all.findings.truncate(FINDINGS_MAX);
    all.findings.shrink_to_fit();
    for NodeFinding { kind, subject, cause, remedy, .. } in &mut all.findings {
        [kind, subject, cause, remedy].into_iter().for_each(|text| *text = bounded_text(text));
    }
    all
}

/// Truncates a report to its size limits. The node does this before sending, and the leader does it again because it does not rely on the
/// node.
pub fn bounded(mut health: NodeHealth) -> NodeHealth {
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
