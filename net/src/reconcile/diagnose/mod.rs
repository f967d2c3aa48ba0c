//! Network diagnostics: compares the kernel with the plan, probes connectivity to other nodes, and checks the host's
//! settings.
//!
//! The network diagnostics are run by the CLI, or by the agent at a manager's request. They do not modify the network configuration unless
//! the caller requests a repair.

pub(crate) mod tunnel_probe;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use skep_common::error::chain_of;
use skep_common::files::{FileError, remove_replaced};

use crate::error::{Error, Result};
use crate::host::firewalld;
use crate::kernel::descriptors::raise_open_file_limit;
use crate::kernel::ping::{ProbeReplies, is_udp_corrupted, ping_targets};
use crate::kernel::sysctl;
use crate::model::NetnsId;
use crate::model::intent::OverlayIntent;
use crate::model::names;
use crate::model::results::{Finding, NodeReport};
use crate::net::Net;
use crate::plan;
use crate::reconcile::change_tracker::ChangeTracker;
use crate::reconcile::linux::Linux;
use crate::reconcile::neighbours::find_low_table_limits;
use crate::state::NodeRecord;

/// The conntrack table usage, in percent, from which it is reported.
const CONNTRACK_WARN_PERCENT: u64 = 80;
/// An open file limit below this value is reported. Each network needs a few descriptors, and each published port and each client needs
/// one.
const DESCRIPTORS_MIN: usize = 16_384;

impl Net {
    /// Returns all problems found. With `should_repair`, also corrects the kernel state.
    ///
    /// # Errors
    /// The state or the kernel cannot be read.
    pub fn diagnose_and_repair(&self, should_repair: bool) -> Result<Vec<Finding>> {
        self.in_host_netns(|| {
            let mut findings = self.check_kernel_drift(should_repair)?;
            if should_repair {
                firewalld::trust_bridges(&plan::bridges_in_use(&self.load_state()?));
            }
            if let Some(record) = self.load_node_record()? {
                findings.extend(self.check_mesh_ipv6(&record)?);
                findings.extend(self.check_tunnel_reachability(&record));
            }
            findings.extend(self.check_service_timeouts());
            findings.extend(self.diagnose_swarm_networks(should_repair)?);
            findings.extend(self.diagnose()?);
            findings.extend(check_conntrack_usage());
            Ok(findings)
        })
    }

    /// The checks of a swarm's networks whose cost does not grow with the swarm. [`Net::diagnose_and_repair`] adds a comparison with the
    /// plan and a ping of every node, which an agent makes all the time by itself, and notes that need no action.
    ///
    /// # Errors
    /// The state or the kernel cannot be read.
    pub fn diagnose_swarm_networks(&self, should_repair: bool) -> Result<Vec<Finding>> {
        self.in_host_netns(|| {
            let Some(record) = self.load_node_record()? else { return Ok(Vec::new()) };
            let mut findings = check_duplicate_node_addresses(&record);
            findings
                .extend(check_subnet_overlaps(&record, &self.underlay_info(record.intent.data_path_address)?.routes));
            findings.extend(self.check_tunnel_checksums(&record, should_repair)?);
            Ok(findings)
        })
    }

    fn check_service_timeouts(&self) -> Option<Finding> {
        self.paths.no_service_timeouts_marker().exists().then(|| {
            Finding::new(
                "this kernel has no per-service connection time-outs (CONFIG_NF_CONNTRACK_TIMEOUT): idle connections \
                 of every service use the default time-out",
                "no action is required; to use them, boot a kernel with that option and run `--repair`",
            )
        })
    }

    /// Diagnoses the host itself, regardless of workloads: its firewall, and limits that are too low.
    ///
    /// # Errors
    /// The kernel cannot be read.
    pub fn diagnose_host_settings(&self) -> Result<Vec<Finding>> {
        let mut findings = self.diagnose()?;
        findings.extend(check_conntrack_usage());
        findings.extend(warn_if_neighbour_table_small(&find_low_table_limits(|path| sysctl::read(path).ok())));
        findings.extend(warn_if_file_limit_low(raise_open_file_limit()));
        Ok(findings)
    }

    /// Reports differences between the kernel state and the plan.
    fn check_kernel_drift(&self, should_repair: bool) -> Result<Vec<Finding>> {
        let _lock = self.paths.acquire_lock()?;
        if should_repair {
            // Retry the features that the kernel rejected earlier.
            remove_replaced(&self.paths.no_bridge_rules_marker())?;
            remove_replaced(&self.paths.no_service_timeouts_marker())?;
        }
        let network_state = self.load_state()?;
        let mut kernel = Linux::new(&self.paths);
        let (_, ops) = self.diff_kernel_against_plan(&network_state, &mut ChangeTracker::default(), &mut kernel)?;
        let mut report = NodeReport::default();
        if should_repair && !ops.is_empty() {
            self.repair_kernel_state(&network_state, false, &mut ChangeTracker::default(), &mut kernel, &mut report)?;
        }
        let is_repaired = should_repair && report.failures.is_empty();
        let remedy = match (should_repair, network_state.node.is_some()) {
            (false, true) => "nothing, if it is gone in ten seconds; `--repair` fixes it immediately",
            (false, false) => "`--repair` fixes it, and so does starting the next container",
            (true, _) => "see what could not be repaired",
        };
        let failure_findings = report.failures.iter().map(|failure| {
            Finding::new(
                format!("it could not be repaired: {}", chain_of(&failure.error)),
                "remove the cause of that error",
            )
        });
        let drift_findings = ops.iter().map(|op| Finding {
            problem: op.to_string(),
            remedy: if is_repaired { String::new() } else { remedy.to_owned() },
            repaired: is_repaired,
            silent_node: None,
        });
        Ok(drift_findings.chain(failure_findings).collect())
    }

    /// Reports if local IPv6 clients cannot reach services' published ports, although the routing mesh has IPv6.
    fn check_mesh_ipv6(&self, record: &NodeRecord) -> Result<Option<Finding>> {
        if record.intent.services.iter().all(|service| service.ports.is_empty()) {
            return Ok(None);
        }
        let network_state = self.load_state()?;
        let is_ipv6_blocked = network_state.mesh_ipv6_address().is_some() && network_state.kernel.ipv6.filters_bridged;
        Ok(is_ipv6_blocked.then(|| {
            Finding::new(
                "published ports of services are refused at ::1: bridged frames pass the rules of IPv6 here (br_netfilter)",
                "no action is needed if clients fall back to 127.0.0.1; otherwise run sysctl -w \
                 net.bridge.bridge-nf-call-ip6tables=0",
            )
        }))
    }

    /// Reports nodes that do not respond through the tunnels, or not to MTU-sized packets.
    fn check_tunnel_reachability(&self, record: &NodeRecord) -> Vec<Finding> {
        let mut probes_by_netns: BTreeMap<NetnsId, (u32, BTreeMap<Ipv4Addr, Ipv4Addr>)> = BTreeMap::new();
        let mut covered_nodes = Vec::new();
        // Prefer the ingress network, which all nodes are on; fall back to other networks where it is missing.
        let mut networks: Vec<&OverlayIntent> = record.intent.networks.iter().collect();
        networks.sort_by_key(|network| !network.ingress);
        for network in networks.into_iter().filter(|network| network.lb_address.is_some()) {
            for (node, balancer_address) in remote_balancer_addresses(record, network) {
                if !covered_nodes.contains(&node) {
                    covered_nodes.push(node);
                    let netns_probe_entry = probes_by_netns.entry(plan::balancer_namespace(network));
                    netns_probe_entry
                        .or_insert_with(|| (record.overlay_mtu(network), BTreeMap::new()))
                        .1
                        .insert(balancer_address, node);
                }
            }
        }
        let kernel = Linux::new(&self.paths);
        let (mut findings, mut reachable_nodes) = (Vec::new(), Vec::new());
        for (netns, (mtu, balancers)) in &probes_by_netns {
            let ping_addresses: Vec<Ipv4Addr> = balancers.keys().copied().collect();
            let replies = kernel
                .run_in_namespace(netns, || ping_targets(&ping_addresses, *mtu))
                .map_err(|error| chain_of(&error));
            let replies = replies.and_then(|replies| replies.map_err(|error| error.to_string()));
            match replies {
                Ok(replies) => {
                    for (balancer_address, node) in balancers {
                        let replies = replies.get(balancer_address).copied().unwrap_or_default();
                        findings.extend(describe_tunnel_probe_failure(
                            replies,
                            *node,
                            record.intent.data_path_port,
                            *mtu,
                        ));
                        reachable_nodes.extend(replies.large.then_some(*node));
                    }
                }
                Err(reason) => findings.push(Finding::new(
                    format!("cannot probe {} other nodes from {netns}: {reason}", balancers.len()),
                    "`--repair`, if the namespace is missing",
                )),
            }
        }
        findings.extend(check_tunnel_fragmentation(record, &reachable_nodes));
        findings
    }

    /// Reports corrupted tunnel checksums. Some virtual NICs compute wrong checksums for encapsulated packets: pings pass, and nothing else
    /// does.
    fn check_tunnel_checksums(&self, record: &NodeRecord, should_repair: bool) -> Result<Option<Finding>> {
        // Errors from the checksum probe are ignored here, because a failure to probe has already been reported.
        let has_bad_checksums = || matches!(self.probe_checksum_corruption(record), Ok(Some(true)));
        if !has_bad_checksums() {
            return Ok(None);
        }
        let mut finding = Finding::new(
            "TCP and UDP from here reach no other node through the tunnels, but pings do: their checksums are \
             corrupted on transmit",
            "`skep network doctor --repair` disables checksum offload for overlays",
        );
        if should_repair {
            self.disable_checksum_offload(record)?;
            finding.repaired = !has_bad_checksums();
            finding.remedy = match finding.repaired {
                true => String::new(),
                false => "see whether a firewall between the nodes, or on them, lets only pings through".to_owned(),
            };
        }
        Ok(Some(finding))
    }

    /// Whether pings reach other nodes through the tunnels while UDP does not; `None` if no node replies.
    fn probe_checksum_corruption(&self, record: &NodeRecord) -> Result<Option<bool>> {
        let Some((netns, probe_targets)) = checksum_probe_targets(record) else { return Ok(None) };
        let probe_error = |source| Error::Observe { what: "answers of other nodes", place: netns.to_string(), source };
        Linux::new(&self.paths).run_in_namespace(&netns, || is_udp_corrupted(&probe_targets))?.map_err(probe_error)
    }

    /// Disables checksum offload for current and future tunnels.
    fn disable_checksum_offload(&self, record: &NodeRecord) -> Result<()> {
        let (state, kernel) = (self.load_state()?, Linux::new(&self.paths));
        let marker_path = self.paths.bad_checksums_marker();
        std::fs::write(&marker_path, []).map_err(FileError::context("write", marker_path))?;
        for network in &record.intent.networks {
            let disable_result =
                kernel.disable_checksum_offload(&state.overlay_namespace(&network.id), names::OVERLAY_VXLAN);
            if let Err(failure) = disable_result {
                tracing::warn!(%failure, network.name = network.name, "cannot disable checksum offload");
            }
        }
        Ok(())
    }

    /// Probes whether datagrams reach some other nodes through the tunnels, and disables checksum offload if only pings
    /// do. Returns whether any of those nodes responded.
    ///
    /// # Errors
    /// The probe cannot be run.
    pub fn probe_and_fix_checksums(&self) -> Result<bool> {
        let Some(record) = self.load_node_record()? else { return Ok(false) };
        let is_corrupted = self.probe_checksum_corruption(&record)?;
        if is_corrupted == Some(true) {
            tracing::warn!("this machine's network card corrupts checksums in tunnels: disabling checksum offload");
            self.disable_checksum_offload(&record)?;
        }
        Ok(is_corrupted.is_some())
    }
}

/// The number of nodes to probe with datagrams: even if all nodes probe at once, none gets more probes than it will
/// answer.
const PROBED_NODES_MAX: usize = 3;

/// Chooses the targets for testing checksum offload: the load balancer IPs of the next `PROBED_NODES_MAX` nodes after this one, ordered by
/// node address. Also returns the network namespace from which to send the probes.
fn checksum_probe_targets(record: &NodeRecord) -> Option<(NetnsId, Vec<Ipv4Addr>)> {
    let balanced_networks = record.intent.networks.iter().filter(|network| network.lb_address.is_some());
    let network = balanced_networks.max_by_key(|network| network.ingress)?;
    let mut remote_balancers = remote_balancer_addresses(record, network);
    remote_balancers.sort_by_key(|(node, _)| (*node < record.intent.data_path_address, *node));
    let next_balancers = remote_balancers.into_iter().map(|(_, balancer)| balancer).take(PROBED_NODES_MAX);
    Some((plan::balancer_namespace(network), next_balancers.collect()))
}

/// The other nodes' balancers on a network, by node.
fn remote_balancer_addresses(record: &NodeRecord, network: &OverlayIntent) -> Vec<(Ipv4Addr, Ipv4Addr)> {
    let local_address = record.intent.data_path_address;
    let balancer_endpoints =
        record.intent.endpoints.for_service(&network.id, None).filter(|endpoint| endpoint.names.is_empty());
    balancer_endpoints.map(|it| (it.node_address, it.address)).filter(|(node, _)| *node != local_address).collect()
}

/// Reports nodes that advertise the same address: each gets the other's traffic.
fn check_duplicate_node_addresses(record: &NodeRecord) -> Vec<Finding> {
    let mut findings = Vec::new();
    for network in record.intent.networks.iter().filter(|network| network.ingress) {
        let mut node_counts: BTreeMap<Ipv4Addr, usize> = BTreeMap::new();
        for (node, _) in remote_balancer_addresses(record, network) {
            *node_counts.entry(node).or_default() += 1;
        }
        for (node, node_count) in node_counts.into_iter().filter(|(_, node_count)| *node_count > 1) {
            findings.push(Finding::new(
                format!("{node_count} nodes have the address {node}"),
                "give each node its own address, and rejoin it with --advertise-addr",
            ));
        }
    }
    findings
}

/// Reports overlay subnets that overlap a route of this host, which may have joined after they were created.
fn check_subnet_overlaps(record: &NodeRecord, routes: &[Ipv4Net]) -> Vec<Finding> {
    // Two /1 routes are a default route, as VPNs set it.
    let routes = || routes.iter().filter(|route| route.prefix_len() > 1);
    let mut findings = Vec::new();
    for network in &record.intent.networks {
        for (subnet, _) in network.subnets() {
            if let Some(route) = routes().find(|route| route.contains(&subnet) || subnet.contains(*route)) {
                findings.push(Finding::new(
                    format!(
                        "subnet {subnet} of network {} overlaps with {route}, which this machine has a route to: \
                         containers on the network cannot reach it",
                        network.name
                    ),
                    "recreate the network with another --subnet",
                ));
            }
        }
    }
    findings
}

fn describe_tunnel_probe_failure(replies: ProbeReplies, node: Ipv4Addr, port: u16, mtu: u32) -> Option<Finding> {
    match replies {
        ProbeReplies { small: false, large: false } => Some(Finding {
            problem: format!("node {node} does not answer through the tunnel"),
            remedy: format!(
                "see whether it is up, and open {port}/udp between the nodes, in both directions. A node behind NAT \
                 must join with --advertise-addr; `skep swarm check` on each of the two nodes tests for that"
            ),
            repaired: false,
            silent_node: Some(node),
        }),
        ProbeReplies { large: false, .. } => Some(Finding::new(
            format!("packets of {mtu} octets do not come through the tunnel to node {node}, smaller ones do"),
            MTU_REMEDY,
        )),
        ProbeReplies { .. } => None,
    }
}

/// The remedy for packets that exceed the MTU of the links between nodes.
const MTU_REMEDY: &str = "give the links between the nodes one MTU, or networks a smaller one: `network create --opt \
                       com.docker.network.driver.mtu=1400`";

/// Reports reachable nodes to which tunnel packets are fragmented, which is slow and often blocked by firewalls. The
/// kernel allows fragmentation for tunnels, so the nodes are probed outside them; nodes that ignore pings are skipped.
fn check_tunnel_fragmentation(record: &NodeRecord, nodes: &[Ipv4Addr]) -> Vec<Finding> {
    let max_packet_size = record.intent.networks.iter().map(|network| record.encapsulated_packet_size(network)).max();
    let Some(length) = max_packet_size.filter(|_| !nodes.is_empty()) else { return Vec::new() };
    let replies = ping_targets(nodes, length).unwrap_or_default().into_iter();
    let small_only_nodes = replies.filter(|(_, replies)| replies.small && !replies.large);
    let to_finding = |(node, _): (Ipv4Addr, ProbeReplies)| {
        Finding::new(
            format!("tunnel-sized packets of {length} octets reach node {node} only when fragmented"),
            MTU_REMEDY,
        )
    };
    small_only_nodes.map(to_finding).collect()
}

/// Reports a nearly full conntrack table.
fn check_conntrack_usage() -> Option<Finding> {
    let read_sysctl = |name: &str| sysctl::read(&format!("net/netfilter/{name}")).ok()?.trim().parse::<u64>().ok();
    warn_if_conntrack_nearly_full(read_sysctl("nf_conntrack_count")?, read_sysctl("nf_conntrack_max")?)
}

/// Warns if `count` conntrack entries nearly reach `limit`. A `limit` of 0 means unlimited.
fn warn_if_conntrack_nearly_full(count: u64, limit: u64) -> Option<Finding> {
    (limit > 0 && count.saturating_mul(100) >= limit.saturating_mul(CONNTRACK_WARN_PERCENT)).then(|| {
        Finding::new(
            format!(
                "{count} of {limit} connections that the kernel can track are in use; beyond, new ones are dropped"
            ),
            format!("sysctl -w net.netfilter.nf_conntrack_max={}", limit.saturating_mul(4)),
        )
    })
}

/// Reports the neighbour table sysctls in `low_limits`, which are too small, each with its recommended value.
fn warn_if_neighbour_table_small(low_limits: &[(String, u32)]) -> Option<Finding> {
    let settings: Vec<String> = low_limits.iter().map(|(path, minimum)| format!("{path}={minimum}")).collect();
    (!settings.is_empty()).then(|| {
        Finding::new(
            "the kernel's neighbour table is small: with many containers, new connections fail",
            format!(
                "no action is needed if this host will join a swarm, which enlarges the table; otherwise run \
                     sysctl -w {}",
                settings.join(" ")
            ),
        )
    })
}

fn warn_if_file_limit_low(limit: usize) -> Option<Finding> {
    (limit < DESCRIPTORS_MIN).then(|| {
        Finding::new(
            format!(
                "processes started from here may open {limit} files: too few for many networks and published ports"
            ),
            "run ulimit -n 1048576 before starting skep, or set LimitNOFILE=1048576 in its systemd unit",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnosis_reports_nodes_that_fail_tunnel_probes() {
        let node = Ipv4Addr::new(192, 168, 0, 7);
        let problem = |small, large| {
            describe_tunnel_probe_failure(ProbeReplies { small, large }, node, 4789, 1450)
                .map(|finding| finding.problem)
        };
        assert_eq!(problem(true, true), None);
        assert!(problem(false, false).is_some_and(|problem| problem.contains("192.168.0.7 does not answer")));
        assert!(problem(true, false).is_some_and(|problem| problem.contains("1450 octets")));
    }

    #[test]
    fn diagnosis_warns_of_nearly_full_conntrack_table() {
        assert!(warn_if_conntrack_nearly_full(799, 1000).is_none() && warn_if_conntrack_nearly_full(5, 0).is_none());
        assert!(warn_if_conntrack_nearly_full(800, 1000).is_some_and(|it| it.problem.starts_with("800 of 1000") && it.remedy.ends_with("nf_conntrack_max=4000")));
    }

    #[test]
    fn diagnosis_warns_of_low_file_and_neighbour_table_limits() {
        assert!(warn_if_file_limit_low(4096).is_some() && warn_if_file_limit_low(DESCRIPTORS_MIN).is_none());
        assert!(warn_if_neighbour_table_small(&[]).is_none());
        assert!(
            warn_if_neighbour_table_small(&[("a/b".to_owned(), 7)])
                .is_some_and(|it| it.remedy.ends_with("sysctl -w a/b=7"))
        );
    }
}
