//! Builds the "no suitable node" message of an unschedulable task: Docker's text for each reason, with details in
//! parentheses.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_cluster_model::{Node, NodeAvailability, Platform, ResourceKind};
use skep_common::human::binary_size;

use super::filters::{Filter, RejectReason};
use super::nodes::NodeInfo;

/// Maximum number of constraints listed in a message.
const LISTED_MAX: usize = 3;

/// Builds the "no suitable node (…)" message, with the most frequent reason first.
pub(super) fn explain_unschedulable<'n>(filter: &Filter, nodes: impl IntoIterator<Item = &'n NodeInfo>) -> String {
    let mut rejected_nodes: BTreeMap<RejectReason, Vec<&NodeInfo>> = BTreeMap::new();
    for info in nodes {
        if let Some(rejection) = filter.reject_reason(info) {
            rejected_nodes.entry(rejection).or_default().push(info);
        }
    }
    let mut rejected_nodes: Vec<_> = rejected_nodes.into_iter().collect();
    rejected_nodes.sort_by_key(|(rejection, nodes)| (Reverse(nodes.len()), *rejection));
    let reasons: Vec<String> =
        rejected_nodes.iter().map(|(rejection, nodes)| describe_reason(filter, *rejection, nodes)).collect();
    if reasons.is_empty() {
        "no suitable node".to_owned()
    } else {
        format!("no suitable node ({})", reasons.join("; "))
    }
}

/// Removes the text in nested parentheses from a "no suitable node" message. That text holds details that change whenever a task starts or
/// ends.
pub(super) fn strip_reason_details(reason: &str) -> String {
    let mut paren_depth = 0_i32;
    let outside_nested_parens = |character: &char| {
        let previous_depth = paren_depth;
        paren_depth += i32::from(*character == '(') - i32::from(*character == ')');
        previous_depth.max(paren_depth) < 2
    };
    reason.chars().filter(outside_nested_parens).collect()
}

fn describe_reason(filter: &Filter, rejection: RejectReason, nodes: &[&NodeInfo]) -> String {
    let node_count = if nodes.len() == 1 { "1 node".to_owned() } else { format!("{} nodes", nodes.len()) };
    match rejection {
        RejectReason::NotReady => {
            let states = count_by_frequency(nodes.iter().map(|info| unavailability_label(&info.node)));
            let states: Vec<String> = states.into_iter().map(|(state, count)| format!("{count} {state}")).collect();
            format!("{node_count} not available for new tasks ({})", states.join(", "))
        }
        RejectReason::Resources => {
            format!("insufficient resources on {node_count} ({})", describe_shortages(filter, nodes))
        }
        RejectReason::Constraint => {
            let unmet_summary = count_by_frequency(nodes.iter().flat_map(|info| filter.unmet_constraints(info)));
            let unmet_summary =
                unmet_summary.into_iter().take(LISTED_MAX).map(|(text, count)| format!("{text} on {count}"));
            format!(
                "scheduling constraints not satisfied on {node_count} ({})",
                unmet_summary.collect::<Vec<_>>().join(", ")
            )
        }
        RejectReason::Device => {
            let missing_summary = count_by_frequency(nodes.iter().flat_map(|info| filter.missing_devices(info)));
            let missing_summary =
                missing_summary.into_iter().take(LISTED_MAX).map(|(label, count)| format!("{label} on {count}"));
            format!("devices missing on {node_count} ({})", missing_summary.collect::<Vec<_>>().join(", "))
        }
        RejectReason::Platform => {
            let format_platform = |platform: &Platform| format!("{}/{}", platform.os, platform.architecture);
            let platforms: Vec<String> = filter.platforms.iter().map(format_platform).collect();
            format!("unsupported platform on {node_count} (the image is for {})", platforms.join(", "))
        }
        RejectReason::Release => {
            let unsupported_features =
                count_by_frequency(nodes.iter().filter_map(|info| filter.unsupported_feature(info)));
            let unsupported_features: Vec<&str> =
                unsupported_features.into_iter().map(|(feature, _)| feature).collect();
            format!("outdated release of skep on {node_count} (without {})", unsupported_features.join(", "))
        }
        RejectReason::HostPort => {
            let is_port_taken = |port| nodes.iter().any(|info| info.host_ports.contains(port));
            let used_ports = filter.host_ports.iter().filter(|port| is_port_taken(*port));
            let used_ports: Vec<String> = used_ports.map(|(_, port)| port.to_string()).collect();
            format!("host-mode port already in use on {node_count} ({})", used_ports.join(", "))
        }
        RejectReason::Data => {
            let obstacles = count_by_frequency(nodes.iter().filter_map(|info| filter.data_obstacle(info)));
            let obstacles: Vec<&str> = obstacles.into_iter().take(LISTED_MAX).map(|(text, _)| text).collect();
            format!("volumes rule out {node_count} ({})", obstacles.join("; "))
        }
        RejectReason::MaxReplicas => {
            format!("max replicas per node limit exceed ({} on {node_count})", filter.max_replicas)
        }
    }
}

/// Counts each value's occurrences, most frequent first.
fn count_by_frequency<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<(&'a str, usize)> {
    let mut count_by_text: BTreeMap<&str, usize> = BTreeMap::new();
    texts.for_each(|text| *count_by_text.entry(text).or_default() += 1);
    let mut count_by_text: Vec<_> = count_by_text.into_iter().collect();
    count_by_text.sort_by_key(|(_, count)| Reverse(*count));
    count_by_text
}

fn unavailability_label(node: &Node) -> &'static str {
    match node.spec.availability {
        _ if node.is_down() => "down",
        NodeAvailability::Drain => "drained",
        NodeAvailability::Pause => "paused",
        NodeAvailability::Active if node.has_network_error() => "unable to change networks",
        NodeAvailability::Active if node.is_unready() => "unable to write",
        NodeAvailability::Active => "not heard of",
    }
}

/// For each insufficient resource kind, describes the amount needed and the node that has the most.
fn describe_shortages(filter: &Filter, nodes: &[&NodeInfo]) -> String {
    let mut most_free: BTreeMap<ResourceKind, (i64, i64, &NodeInfo)> = BTreeMap::new();
    for info in nodes {
        for (kind, needed_amount) in info.available.find_resource_shortages(&filter.reserved) {
            let free_quantity = info.available.free_amount(&kind);
            let best_entry = most_free.entry(kind).or_insert((needed_amount, free_quantity, info));
            if free_quantity > best_entry.1 {
                *best_entry = (needed_amount, free_quantity, info);
            }
        }
    }
    let descriptions = most_free.into_iter().map(|(kind, (needed_amount, free_quantity, info))| {
        let node = if info.node.hostname().is_empty() { &*info.node.id } else { info.node.hostname() };
        let (needed_amount, free_quantity) =
            (format_amount(&kind, needed_amount), format_amount(&kind, free_quantity.max(0)));
        format!("{}: needs {needed_amount}, most free {free_quantity} on {node}", resource_name(&kind))
    });
    descriptions.collect::<Vec<_>>().join("; ")
}

fn resource_name(kind: &ResourceKind) -> &str {
    match kind {
        ResourceKind::Cpus => "CPUs",
        ResourceKind::Memory => "memory",
        ResourceKind::Generic(name) => name,
    }
}

fn format_amount(kind: &ResourceKind, amount: i64) -> String {
    #[allow(clippy::cast_precision_loss)]
    match kind {
        ResourceKind::Cpus => (amount as f64 / 1e9).to_string(),
        ResourceKind::Memory => binary_size(amount as f64),
        ResourceKind::Generic(_) => amount.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strip_reason_details_keeps_only_outermost_parentheses() {
        let reason = "no suitable node (constraints on 2 nodes (zone in (a, b) on 2); 1 node down)";
        assert_eq!(strip_reason_details(reason), "no suitable node (constraints on 2 nodes ; 1 node down)");
    }
}
