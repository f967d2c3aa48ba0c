//! Turns the results of the probes into causes and remedies.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_cluster_api::{ProbeCallerResponse, ProbedNode};
use skep_net::{Finding, TunnelState};

use super::{ConnectivityReport, data_path_address};
use crate::client::Role;
use crate::swarm::encryption::ENCRYPTION_REMEDY;

const NODE_PORT: &str = "7946/tcp";
const SEE_AGENT: &str = "see `skep info` and the agent's log on this node";

/// The probe results from one attempt of the connectivity check.
#[derive(Debug, Default)]
pub(super) struct Observation {
    pub probe: ProbeCallerResponse,
    pub tunnels: BTreeMap<Ipv4Addr, TunnelState>,
    pub tunnel_error: Option<String>,
    /// Whether the leader's UDP datagrams reach this node's data path port; `None` if that was not tested.
    pub receives_udp: Option<bool>,
    /// The managers see this node at an address that it does not have.
    pub is_behind_nat: bool,
    pub is_active: bool,
    /// Whether the encryption of the keys on disk matches the swarm's autolock setting.
    pub has_locked_keys: bool,
    pub agent_error: String,
}

impl Observation {
    pub(super) fn tunnel_to(&self, peer: &ProbedNode) -> Option<TunnelState> {
        self.tunnels.get(&data_path_address(peer)?).copied()
    }

    pub(super) fn assess(&self) -> ConnectivityReport {
        let probe_response = &self.probe;
        let mut problems: Vec<Finding> = self.membership_problem().into_iter().collect();
        if let Some(leader) = &probe_response.leader {
            let inbound_problem = self.inbound_problem(leader);
            // A wrong advertised address would explain all the problems checked below. If the leader can reach this node, the address is
            // correct.
            if let Some(cause) = self.address_problem(leader).filter(|_| inbound_problem.is_some()) {
                problems.insert(0, cause);
            }
            problems.extend(inbound_problem);
            problems.extend(self.peer_problems(leader, self.receives_udp));
        }
        problems.extend(probe_response.encryption_obstacle.iter().map(|obstacle| {
            Finding::new(format!("the traffic between the nodes is not encrypted: {obstacle}"), ENCRYPTION_REMEDY)
        }));
        let peer_findings: Vec<Vec<Finding>> =
            probe_response.others.iter().map(|peer| self.peer_problems(peer, None)).collect();
        let is_isolated_leader =
            probe_response.leader.is_none() && peer_findings.iter().all(|findings| !findings.is_empty());
        let mut warnings: Vec<Finding> = peer_findings.into_iter().flatten().collect();
        if is_isolated_leader {
            problems.append(&mut warnings);
        }
        warnings.extend(
            probe_response.leader.iter().chain(&probe_response.others).filter_map(|peer| self.mtu_warning(peer)),
        );
        if !probe_response.has_ingress_network {
            warnings.push(Finding::new(
                "the tunnel was not checked, because the swarm has no ingress network",
                "run `skep network doctor` once this node has tasks on an overlay",
            ));
        }
        ConnectivityReport {
            role: if probe_response.is_manager { Role::Manager } else { Role::Worker },
            problems,
            warnings,
            is_plain_text: probe_response.encryption_obstacle.is_some(),
        }
    }

    fn membership_problem(&self) -> Option<Finding> {
        let probe_response = &self.probe;
        let cause = if self.agent_error.is_empty() { String::new() } else { format!(": {}", self.agent_error) };
        if probe_response.is_manager && !probe_response.is_reachable_voter {
            let port = probe_response.advertise_addr.rsplit(':').next().unwrap_or_default();
            let remedy = format!("if they cannot connect, {}", self.open_here(&format!("{port}/tcp")));
            Some(Finding::new(format!("this manager is not in the other managers' quorum{cause}"), remedy))
        } else if !probe_response.is_ready || !self.is_active {
            Some(Finding::new(format!("this node is not ready{cause}"), SEE_AGENT))
        } else if probe_response.is_manager && !self.has_locked_keys {
            Some(Finding::new("this manager's keys are not encrypted with the swarm's unlock key yet", SEE_AGENT))
        } else {
            None
        }
    }

    fn address_problem(&self, leader: &ProbedNode) -> Option<Finding> {
        let (advertised_address, source_address) =
            (&self.probe.caller.as_ref()?.data_path_addr, &self.probe.source_addr);
        if *advertised_address == leader.data_path_addr {
            return Some(Finding::new(
                format!("this node and {} both advertise {advertised_address}", leader.hostname),
                "give each node an --advertise-addr on a network that they share",
            ));
        }
        // Ignore a source address that is not IPv4, because the tunnels between nodes use only IPv4.
        if advertised_address.is_empty()
            || advertised_address == source_address
            || source_address.parse::<Ipv4Addr>().ok()?.is_loopback()
        {
            return None;
        }
        let mismatch_message =
            format!("it advertises {advertised_address}, but the managers see it as {source_address}");
        let rejoin_remedy = format!("leave the swarm and join again with --advertise-addr {source_address}");
        Some(match self.is_behind_nat {
            true => Finding::new(
                format!("this node is behind NAT: {mismatch_message}"),
                format!("forward the ports below, then {rejoin_remedy}; or connect the nodes by a VPN"),
            ),
            false => Finding::new(
                format!("this node may use the wrong address: {mismatch_message}"),
                format!(
                    "if the other nodes have no route to {advertised_address}, {rejoin_remedy} and no other --data-path-addr"
                ),
            ),
        })
    }

    fn inbound_problem(&self, leader: &ProbedNode) -> Option<Finding> {
        let error = Some(&self.probe.caller.as_ref()?.node_port_error).filter(|error| !error.is_empty())?;
        let problem = format!("{} cannot reach {NODE_PORT} on this node: {error}", label(leader));
        Some(Finding::new(problem, self.open_here(NODE_PORT)))
    }

    fn peer_problems(&self, peer: &ProbedNode, receives_udp: Option<bool>) -> Vec<Finding> {
        let node_port = (!peer.node_port_error.is_empty()).then(|| {
            Finding::new(
                format!("this node cannot reach {NODE_PORT} on {}: {}", label(peer), peer.node_port_error),
                format!("{}, and check that node's --advertise-addr", open_on(NODE_PORT, &peer.hostname)),
            )
        });
        let tunnel_finding = self.tunnel_problem(peer, receives_udp).filter(|_| self.probe.has_ingress_network);
        node_port.into_iter().chain(tunnel_finding).map(|finding| about_peer(finding, peer)).collect()
    }

    fn tunnel_problem(&self, peer: &ProbedNode, receives_udp: Option<bool>) -> Option<Finding> {
        let (name, port) = (label(peer), format!("{}/udp", self.probe.data_path_port));
        let ingress_error = Some(self.probe.ingress_error.as_str()).filter(|error| !error.is_empty());
        let (cause, remedy) = match (self.tunnel_to(peer), ingress_error, receives_udp) {
            (Some(TunnelState::Silent), None, Some(false)) => {
                (format!("its packets do not reach {port} on this node"), self.open_here(&port))
            }
            (Some(TunnelState::Silent), None, Some(true)) => (
                format!("its packets arrive here, but it does not answer those to its {port}"),
                open_on(&port, &peer.hostname),
            ),
            (Some(TunnelState::Silent), None, None) => ("pings get no reply".to_owned(), open_on(&port, "both nodes")),
            (Some(TunnelState::Silent) | None, ..) => (
                ingress_error
                    .or(self.tunnel_error.as_deref())
                    .unwrap_or("the ingress network does not lead there")
                    .to_owned(),
                "see `skep network doctor` here, and `skep network inspect ingress` on a manager".to_owned(),
            ),
            (Some(_), ..) => return None,
        };
        let remedy = if self.probe.is_encrypted {
            format!("{remedy}; the tunnel is encrypted, so {ENCRYPTION_REMEDY}")
        } else {
            remedy
        };
        Some(Finding::new(format!("the tunnel to {name} does not work: {cause}"), remedy))
    }

    fn mtu_warning(&self, peer: &ProbedNode) -> Option<Finding> {
        (self.tunnel_to(peer)? == TunnelState::SmallPacketsOnly).then(|| {
            let problem = format!("only small packets pass through the tunnel to {}", label(peer));
            about_peer(Finding::new(problem, "give the links between the nodes one MTU"), peer)
        })
    }

    fn open_here(&self, port: &str) -> String {
        match self.is_behind_nat {
            true => format!("forward {port} from {} to this node, and open it here", self.probe.source_addr),
            false => open_on(port, "this node"),
        }
    }
}

fn open_on(port: &str, host: &str) -> String {
    format!("open {port} on {host} (see `skep system check` there) and in any firewall on the way")
}

fn about_peer(finding: Finding, peer: &ProbedNode) -> Finding {
    Finding { silent_node: data_path_address(peer), ..finding }
}

fn label(peer: &ProbedNode) -> String {
    format!("{} ({})", peer.hostname, peer.data_path_addr)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> ProbedNode {
        let (hostname, data_path_addr) = (format!("node{number}"), format!("10.0.0.{number}"));
        ProbedNode { hostname, data_path_addr, ..ProbedNode::default() }
    }

    /// The report of node2, whose leader is node1, after a change to a healthy state.
    fn report(change: impl FnOnce(&mut Observation)) -> ConnectivityReport {
        let probe = ProbeCallerResponse {
            leader: Some(node(1)),
            caller: Some(node(2)),
            others: vec![node(3)],
            source_addr: "10.0.0.2".to_owned(),
            advertise_addr: "10.0.0.2:2399".to_owned(),
            data_path_port: 7789,
            has_ingress_network: true,
            is_ready: true,
            ..ProbeCallerResponse::default()
        };
        let tunnels = [1, 3].map(|number| (Ipv4Addr::new(10, 0, 0, number), TunnelState::Working)).into();
        let mut observation = Observation { probe, tunnels, is_active: true, ..Observation::default() };
        change(&mut observation);
        observation.assess()
    }

    fn counts(change: impl FnOnce(&mut Observation)) -> (usize, usize) {
        let report = report(change);
        (report.problems.len(), report.warnings.len())
    }

    #[test]
    fn connectivity_check_warns_of_silent_tunnel_but_fails_on_isolated_leader() {
        assert_eq!(counts(|_| ()), (0, 0));
        let silence = |it: &mut Observation| it.tunnels.extend([(Ipv4Addr::new(10, 0, 0, 3), TunnelState::Silent)]);
        assert_eq!(counts(silence), (0, 1));
        let as_leader = |it: &mut Observation| {
            silence(it);
            it.probe.leader = None;
        };
        assert_eq!(counts(as_leader), (1, 0));
    }

    #[test]
    fn connectivity_check_fails_on_missing_tunnel_only_with_ingress_network() {
        assert_eq!(counts(|it| it.tunnels.clear()), (1, 1));
        assert_eq!(counts(|it| (it.tunnels, it.probe.has_ingress_network) = (BTreeMap::new(), false)), (0, 1));
    }

    #[test]
    fn connectivity_check_blames_advertise_address_only_if_unreachable() {
        assert_eq!(counts(|it| it.probe.caller = Some(node(9))), (0, 0));
        let unreachable = |number| {
            let caller = ProbedNode { node_port_error: "timeout".to_owned(), ..node(number) };
            report(|it| it.probe.caller = Some(caller)).format_problems()
        };
        assert!(unreachable(9).contains("--advertise-addr 10.0.0.2"));
        assert!(unreachable(1).contains("both advertise 10.0.0.1"));
        assert!(!unreachable(2).contains("advertise"));
    }

    #[test]
    fn connectivity_check_reports_a_manager_that_is_not_a_raft_voter_or_lacks_autolock() {
        assert!(report(|it| it.probe.is_manager = true).format_problems().contains("open 2399/tcp on this node"));
        let voter = report(|it| (it.probe.is_manager, it.probe.is_reachable_voter) = (true, true));
        assert!(voter.format_problems().contains("unlock key"));
    }
}
