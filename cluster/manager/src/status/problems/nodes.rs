//! Problems of nodes: their sessions, networks, tunnels, disks, clocks and agents.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{FilesystemUsage, NodeHealth};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{DATA_PATH_PORT_DEFAULT, Node, NodeAvailability, NodeState};
use skep_common::duration::{SECOND_NS, nanoseconds};
use skep_common::human;

use super::{Context, Evaluation, Object, describe_duration, list_names};
use crate::ca::longest_certificate_validity;

/// A node pings its peers every ten seconds, and reports the result with its next heartbeat.
const TUNNEL_GRACE_NS: i64 = 25 * SECOND_NS;

/// The kinds of problems that only a node's health report can resolve.
const REPORTED_KINDS: [Kind; 7] = [
    Kind::NodeNetwork,
    Kind::Tunnel,
    Kind::Disk,
    Kind::Clock,
    Kind::LoopStalled,
    Kind::FeatureFailed,
    Kind::NodeCertificate,
];

impl<'a> Context<'a> {
    /// The nodes that have joined, and have not left.
    pub(super) fn members(self) -> impl Iterator<Item = &'a Node> {
        self.view.nodes().values().map(|node| &**node).filter(|node| node.has_registered() && !node.has_left())
    }

    /// The nodes that are up and have reported their health.
    pub(super) fn reporting_nodes(self) -> impl Iterator<Item = (&'a Node, &'a NodeHealth)> {
        let up_nodes = self.members().filter(|node| !node.is_down());
        up_nodes.filter_map(move |node| Some((node, self.reports.nodes.get(&node.id)?.health.as_ref()?)))
    }

    /// Adds what a node has found wrong with its own host to its problem of that kind.
    pub(super) fn add_findings(self, node: &Node, kind: Kind, evaluation: &mut Evaluation) {
        let Some(report) = self.reports.nodes.get(&node.id).filter(|report| report.findings.is_some()) else {
            return evaluation.mark_unknown(kind, &node.id);
        };
        let findings = report.findings_of(kind).filter(|finding| finding.subject.is_empty()).collect_vec();
        if !findings.is_empty() {
            let remedy =
                format!("on {}: {}", node.hostname(), findings.iter().map(|it| &it.remedy).unique().join("; "));
            evaluation.extend(kind, Object::node(node), &findings.iter().map(|it| &it.cause).join("; "), &remedy);
        }
    }

    /// Whether the current leader is still waiting for the first heartbeat of any node that is not marked as down.
    pub(super) fn awaits_reports(self) -> bool {
        self.members().any(|node| !node.is_down() && !self.reports.nodes.contains_key(&node.id))
    }

    /// The node, if it is down, drained or paused, and may come back.
    pub(super) fn absent_node(self, id: &str) -> Option<&'a Node> {
        let node = self.view.node(id).filter(|node| !node.has_left())?;
        (node.is_down() || node.spec.availability != NodeAvailability::Active).then_some(node)
    }
}

/// Reports that traffic between nodes should be encrypted, and why it is not.
fn check_encryption(context: Context<'_>, evaluation: &mut Evaluation) {
    let is_exposed = context.members().nth(1).is_some() && context.view.awaits_encryption();
    if let Some(obstacle) = is_exposed.then(|| context.view.encryption_obstacle()).flatten() {
        let cause = format!("the traffic between the nodes is not encrypted: {obstacle}");
        let remedy = "resolve that, and the swarm switches by itself; `skep swarm update --encrypt=false` accepts a private path";
        evaluation.add(Kind::Unencrypted, Object::swarm(), cause, remedy);
    }
}

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    check_encryption(context, evaluation);
    let (mut unreported_nodes, mut outdated_nodes) = (Vec::new(), Vec::new());
    for node in context.members() {
        let report = context.reports.nodes.get(&node.id).filter(|_| !node.is_down());
        let health = report.and_then(|report| report.health.as_ref());
        match health {
            Some(health) => check_agent(node, health, evaluation),
            None => REPORTED_KINDS.iter().for_each(|kind| evaluation.mark_unknown(*kind, &node.id)),
        }
        if node.is_down() {
            check_down_node(context, node, evaluation);
            continue;
        }
        if report.is_none() || node.status.state != NodeState::Ready {
            evaluation.mark_unknown(Kind::NodeDown, &node.id);
            unreported_nodes.push(node.hostname());
        } else if health.is_none() {
            outdated_nodes.push(node.hostname());
        }
        check_networks(context, node, health, evaluation);
        check_disks(context, node, health, evaluation);
        [Kind::NodeNetwork, Kind::FeatureFailed]
            .into_iter()
            .for_each(|kind| context.add_findings(node, kind, evaluation));
    }
    if !unreported_nodes.is_empty() {
        evaluation.add_pending(&format!("the leader has no report from {} yet", list_names(unreported_nodes)));
    }
    if !outdated_nodes.is_empty() {
        let names = list_names(outdated_nodes);
        evaluation.add_unchecked(&format!(
            "the release of skep on {names} does not report its health: see `skep swarm upgrade`"
        ));
    }
    check_tunnels(context, evaluation);
    check_clocks(context, evaluation);
}

fn check_down_node(context: Context<'_>, node: &Node, evaluation: &mut Evaluation) {
    if node.is_drained() {
        return;
    }
    let (name, id) = (node.hostname(), &node.id);
    let cause = ["the node does not answer", &node.status.message].iter().filter(|it| !it.is_empty()).join(": ");
    let validity_ns = context.view.cluster().map_or(i64::MAX, |it| nanoseconds(longest_certificate_validity(it)));
    let is_expired = node.status.since_ns != 0 && context.now_ns.saturating_sub(node.status.since_ns) > validity_ns;
    let remedy = match context.view.find_rejoined_node(id) {
        Some(_) => format!("check that it is the {name} that has joined again, and run `skep node rm {id}`"),
        None if is_expired && node.manager_status.is_none() => {
            format!("its certificate has expired, so run `skep node rm {id}`, and let the host leave and join again")
        }
        None => {
            format!("start the host, or restore its network; `skep node rm {id}` removes a node that is gone for good")
        }
    };
    evaluation.add(Kind::NodeDown, Object::node(node), cause, remedy).since_ns = node.status.since_ns;
}

fn check_agent(node: &Node, health: &NodeHealth, evaluation: &mut Evaluation) {
    let format_reasons = |reasons_by_name: &BTreeMap<String, String>| {
        reasons_by_name.iter().map(|(name, reason)| format!("{name}: {reason}")).join("; ")
    };
    let name = node.hostname();
    if !health.stalled_loops.is_empty() {
        let remedy = format!("run `skep system dump` on {name} for a bug report, then restart its agent");
        evaluation.add(Kind::LoopStalled, Object::node(node), format_reasons(&health.stalled_loops), remedy);
    }
    if !health.failed_features.is_empty() {
        let remedy = format!("remove the cause on {name}, or change the agent's settings and restart it");
        evaluation.add(Kind::FeatureFailed, Object::node(node), format_reasons(&health.failed_features), remedy);
    }
}

fn check_networks(context: Context<'_>, node: &Node, health: Option<&NodeHealth>, evaluation: &mut Evaluation) {
    let failures = node.network_report.iter().flat_map(|report| &report.failures).filter_map(|(id, reason)| {
        let network = context.view.networks().get(id.as_str()).filter(|network| !network.pending_delete)?;
        Some(format!("network {}: {reason}", network.spec.annotations.name))
    });
    let error = health.map(|health| health.network_error.clone()).filter(|error| !error.is_empty());
    let error = error.or_else(|| node.unready_reason().filter(|_| node.has_network_error()).map(str::to_owned));
    let cause = error.into_iter().chain(failures).join("; ");
    if !cause.is_empty() {
        evaluation.add(
            Kind::NodeNetwork,
            Object::node(node),
            cause,
            format!("run `skep network doctor` on {}", node.hostname()),
        );
    }
}

fn check_disks(context: Context<'_>, node: &Node, health: Option<&NodeHealth>, evaluation: &mut Evaluation) {
    let limit = context.view.problem_threshold(Kind::Disk);
    let disks = health.map_or(&[][..], |health| &health.disks);
    if disks.is_empty() {
        evaluation.mark_unknown(Kind::Disk, &node.id);
    }
    let unready_cause =
        (node.is_unready() && !node.has_network_error()).then(|| format!("the node {}", node.status.message));
    let cause = disks.first().and_then(|disk| describe_disk(disk, limit)).into_iter().chain(unready_cause).join("; ");
    let name = node.hostname();
    if !cause.is_empty() {
        let remedy = format!("check or enlarge the disk of {name}; `skep system df` there shows what uses it");
        evaluation.add(Kind::Disk, Object::node(node), cause, remedy);
    }
    // Each further file system is an object of its own, so that an open alert does not cover it.
    for (disk, cause) in disks.iter().skip(1).filter_map(|disk| Some((disk, describe_disk(disk, limit)?))) {
        let share = |used: u64, available: u64| used / (used.saturating_add(available) / 100 + 1);
        let lacks_inodes =
            share(disk.used_inodes, disk.available_inodes) > share(disk.used_bytes, disk.available_bytes);
        let (path, unit) = (&disk.path, if lacks_inodes { " --inodes" } else { "" });
        let (id, object_name) = (format!("{}:{path}", node.id), format!("{name}:{path}"));
        let remedy =
            format!("check or enlarge that file system on {name}; `du -xh{unit} -d 1 {path}` there shows what uses it");
        evaluation.add(Kind::Disk, Object::new("node", &id, &object_name).on_node(&node.id), cause, remedy);
    }
}

fn describe_disk(disk: &FilesystemUsage, limit_percent: u64) -> Option<String> {
    let percent_over_limit = |used_amount: u64, available: u64| {
        let percent = (u128::from(used_amount) * 100).checked_div(u128::from(used_amount) + u128::from(available))?;
        (percent >= u128::from(limit_percent)).then_some(percent)
    };
    let path = &disk.path;
    if !disk.error.is_empty() {
        return Some(format!("cannot use {path}: {}", disk.error));
    }
    if let Some(percent) = percent_over_limit(disk.used_bytes, disk.available_bytes) {
        #[allow(clippy::cast_precision_loss)]
        return Some(format!("{path} is {percent}% full, with {} left", human::size(disk.available_bytes as f64, 3)));
    }
    percent_over_limit(disk.used_inodes, disk.available_inodes)
        .map(|percent| format!("{path} uses {percent}% of its inodes"))
}

/// Reports dead tunnels. Each is attributed to the node with more dead tunnels or, on a tie, to the node that joined later.
fn check_tunnels(context: Context<'_>, evaluation: &mut Evaluation) {
    let view = context.view;
    let mut dead_tunnel_peers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut are_reports_incomplete = context.awaits_reports();
    let mut losses = BTreeMap::new();
    for (node, health) in context.reporting_nodes() {
        are_reports_incomplete |= health.tunnels_incomplete;
        let lossy = context.reports.nodes.get(&node.id).into_iter().flat_map(|it| it.findings_of(Kind::Tunnel));
        let lossy = lossy.map(|finding| (&finding.subject, Some(finding)));
        for (id, loss) in health.dead_tunnels.iter().map(|id| (id, None)).chain(lossy) {
            let Some(peer) = view.node(id).filter(|peer| !peer.is_down()) else { continue };
            // The failed pings may be from the time when the peer was off.
            if peer.status.since_ns != 0 && context.age_ns(peer.status.since_ns) < TUNNEL_GRACE_NS {
                are_reports_incomplete = true;
                continue;
            }
            dead_tunnel_peers.entry(&node.id).or_default().insert(id);
            dead_tunnel_peers.entry(id).or_default().insert(&node.id);
            losses.extend(loss.into_iter().flat_map(|loss| [(node.id.as_str(), loss), (id.as_str(), loss)]));
        }
    }
    if are_reports_incomplete {
        context.members().for_each(|node| evaluation.mark_unknown(Kind::Tunnel, &node.id));
    }
    let port = view.cluster().map(|it| it.data_path_port).filter(|port| *port != 0).unwrap_or(DATA_PATH_PORT_DEFAULT);
    let node_rank = |id: &str| {
        (dead_tunnel_peers.get(id).map(BTreeSet::len), view.node(id).map(|it| (it.meta.created_at_ns, &it.id)))
    };
    for (id, unreachable_peers) in &dead_tunnel_peers {
        let Some(node) =
            view.node(id).filter(|_| unreachable_peers.iter().any(|peer_id| node_rank(peer_id) < node_rank(id)))
        else {
            evaluation.mark_unknown(Kind::Tunnel, id);
            continue;
        };
        let unreachable_peers = list_names(unreachable_peers.iter().map(|id| view.node_name(id)));
        if let Some(loss) = losses.get(id) {
            let cause = format!("{} between {} and {unreachable_peers}", loss.cause, node.hostname());
            evaluation.add(Kind::Tunnel, Object::node(node), cause, &loss.remedy);
            continue;
        }
        let cause = format!("no overlay traffic passes between {} and {unreachable_peers}", node.hostname());
        let remedy = format!(
            "open {port}/udp between them, and check with `skep network doctor`; a node behind NAT must join with its \
             outer address as --advertise-addr"
        );
        evaluation.add(Kind::Tunnel, Object::node(node), cause, remedy);
    }
}

/// Compares each node's clock with the median, so that a wrong clock on the leader is detected too. Of two middle values, the one closer to
/// the leader's clock is used.
fn check_clocks(context: Context<'_>, evaluation: &mut Evaluation) {
    let clock_offset = |node: &Node| context.reports.nodes.get(&node.id).map_or(0, |report| report.clock_offset_ns);
    let clock_offsets = context.reporting_nodes().map(|(node, _)| clock_offset(node)).sorted().collect_vec();
    let middle_offsets = [clock_offsets.len().saturating_sub(1) / 2, clock_offsets.len() / 2]
        .map(|middle_index| clock_offsets.get(middle_index));
    let Some(&median_offset) = middle_offsets.into_iter().flatten().min_by_key(|offset_ns| offset_ns.unsigned_abs())
    else {
        return;
    };
    let (limit_ns, are_reports_incomplete) = (context.view.problem_threshold_ns(Kind::Clock), context.awaits_reports());
    for (node, _) in context.reporting_nodes() {
        let ahead_ns = clock_offset(node).saturating_sub(median_offset);
        if ahead_ns.saturating_abs() >= limit_ns {
            let direction = if ahead_ns > 0 { "ahead of" } else { "behind" };
            let cause = format!("its clock is {} {direction} the other nodes", describe_duration(ahead_ns));
            let remedy = format!("compare the clocks, and turn on NTP on {} and the others", node.hostname());
            evaluation.add(Kind::Clock, Object::node(node), cause, remedy);
        } else if are_reports_incomplete {
            evaluation.mark_unknown(Kind::Clock, &node.id);
        }
    }
}
