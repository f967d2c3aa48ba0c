//! Builds the "no suitable node" message of an unschedulable task: Docker's text for each reason, with details in
//! parentheses.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_common::human::binary_size;

use super::filters::{Filter, Refusal};
use super::nodes::NodeInfo;
use crate::model::{Kind, Node, NodeAvailability, Platform};

/// So many constraints are named.
const NAMED_MAX: usize = 3;

/// "no suitable node (…)": the most frequent reason first.
pub(super) fn explain<'n>(filter: &Filter, nodes: impl IntoIterator<Item = &'n NodeInfo>) -> String {
    let mut refused: BTreeMap<Refusal, Vec<&NodeInfo>> = BTreeMap::new();
    for info in nodes {
        if let Some(refusal) = filter.refuse(info) {
            refused.entry(refusal).or_default().push(info);
        }
    }
    let mut refused: Vec<_> = refused.into_iter().collect();
    refused.sort_by_key(|(refusal, nodes)| (Reverse(nodes.len()), *refusal));
    let reasons: Vec<String> = refused.iter().map(|(refusal, nodes)| reason(filter, *refusal, nodes)).collect();
    if reasons.is_empty() {
        "no suitable node".to_owned()
    } else {
        format!("no suitable node ({})", reasons.join("; "))
    }
}

/// A reason without what changes with every task that comes or goes: the brackets within its brackets.
pub(super) fn outline(reason: &str) -> String {
    let mut depth = 0_i32;
    let is_outside = |c: &char| {
        let before = depth;
        depth += i32::from(*c == '(') - i32::from(*c == ')');
        before.max(depth) < 2
    };
    reason.chars().filter(is_outside).collect()
}

fn reason(filter: &Filter, refusal: Refusal, nodes: &[&NodeInfo]) -> String {
    let on = if nodes.len() == 1 { "1 node".to_owned() } else { format!("{} nodes", nodes.len()) };
    match refusal {
        Refusal::NotReady => {
            let states = counted(nodes.iter().map(|info| state(&info.node)));
            let states: Vec<String> = states.into_iter().map(|(state, count)| format!("{count} {state}")).collect();
            format!("{on} not available for new tasks ({})", states.join(", "))
        }
        Refusal::Resources => format!("insufficient resources on {on} ({})", shortages(filter, nodes)),
        Refusal::Constraint => {
            let unmet = counted(nodes.iter().flat_map(|info| filter.unmet(info)));
            let unmet = unmet.into_iter().take(NAMED_MAX).map(|(text, count)| format!("{text} on {count}"));
            format!("scheduling constraints not satisfied on {on} ({})", unmet.collect::<Vec<_>>().join(", "))
        }
        Refusal::Device => {
            let missing = counted(nodes.iter().flat_map(|info| filter.missing(info)));
            let missing = missing.into_iter().take(NAMED_MAX).map(|(name, count)| format!("{name} on {count}"));
            format!("devices missing on {on} ({})", missing.collect::<Vec<_>>().join(", "))
        }
        Refusal::Platform => {
            let name = |platform: &Platform| format!("{}/{}", platform.os, platform.architecture);
            let platforms: Vec<String> = filter.platforms.iter().map(name).collect();
            format!("unsupported platform on {on} (the image is for {})", platforms.join(", "))
        }
        Refusal::Release => {
            let unknown = counted(nodes.iter().filter_map(|info| filter.unknown(info)));
            let unknown: Vec<&str> = unknown.into_iter().map(|(part, _)| part).collect();
            format!("outdated release of skep on {on} (without {})", unknown.join(", "))
        }
        Refusal::HostPort => {
            let is_taken = |port| nodes.iter().any(|info| info.host_ports.contains(port));
            let taken = filter.host_ports.iter().filter(|port| is_taken(*port));
            let taken: Vec<String> = taken.map(|(_, port)| port.to_string()).collect();
            format!("host-mode port already in use on {on} ({})", taken.join(", "))
        }
        Refusal::MaxReplicas => format!("max replicas per node limit exceed ({} on {on})", filter.max_replicas),
    }
}

/// How often each comes, the most frequent first.
fn counted<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<(&'a str, usize)> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    texts.for_each(|text| *counts.entry(text).or_default() += 1);
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts
}

fn state(node: &Node) -> &'static str {
    match node.spec.availability {
        _ if node.is_down() => "down",
        NodeAvailability::Drain => "drained",
        NodeAvailability::Pause => "paused",
        NodeAvailability::Active if node.cannot_write() => "unable to write",
        NodeAvailability::Active => "not heard of",
    }
}

/// Of each kind that is short, what is needed and which node has most of it.
fn shortages(filter: &Filter, nodes: &[&NodeInfo]) -> String {
    let mut most: BTreeMap<Kind, (i64, i64, &NodeInfo)> = BTreeMap::new();
    for info in nodes {
        for (kind, needed) in info.available.short_of(&filter.reserved) {
            let free = info.available.amount(&kind);
            let best = most.entry(kind).or_insert((needed, free, info));
            if free > best.1 {
                *best = (needed, free, info);
            }
        }
    }
    let told = most.into_iter().map(|(kind, (needed, free, info))| {
        let node = if info.node.hostname().is_empty() { &*info.node.id } else { info.node.hostname() };
        let (needed, free) = (amount(&kind, needed), amount(&kind, free.max(0)));
        format!("{}: needs {needed}, most free {free} on {node}", name(&kind))
    });
    told.collect::<Vec<_>>().join("; ")
}

fn name(kind: &Kind) -> &str {
    match kind {
        Kind::Cpus => "CPUs",
        Kind::Memory => "memory",
        Kind::Generic(name) => name,
    }
}

fn amount(kind: &Kind, amount: i64) -> String {
    #[allow(clippy::cast_precision_loss)]
    match kind {
        Kind::Cpus => (amount as f64 / 1e9).to_string(),
        Kind::Memory => binary_size(amount as f64),
        Kind::Generic(_) => amount.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_has_no_details() {
        let reason = "no suitable node (constraints on 2 nodes (zone in (a, b) on 2); 1 node down)";
        assert_eq!(outline(reason), "no suitable node (constraints on 2 nodes ; 1 node down)");
    }
}
