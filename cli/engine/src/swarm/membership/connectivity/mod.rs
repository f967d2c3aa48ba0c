//! Checks that this node is a working member of its swarm: its status, its node port and its tunnel, in both directions.
//!
//! Only a failed connection to the leader is an error. A failed connection to another node may be that node's fault, so it is a warning.

mod assess;

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use skep_cluster_api::{InfoRequest, LocalState, ProbeCallerRequest, ProbedNode};
use skep_cluster_transport::client::Client;
use skep_common::blocking::try_blocking;
use skep_net::{Finding, MarkerListener, TunnelState};

use self::assess::Observation;
use crate::ErrorKind;
use crate::client::Role;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// How long `swarm join` waits for the connectivity check by default. Slow hosts need much of this time to set up their tunnels and
/// firewall rules.
pub const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(45);
/// How long the connectivity check waits for warnings to clear, once it finds no other problem.
const WARNING_GRACE: Duration = Duration::from_secs(3);
/// The timeout of the first probe attempt. Early attempts are short because they race with the node's network setup; later ones allow for
/// slow links.
const FIRST_ATTEMPT: Duration = Duration::from_millis(20);
const LONGEST_ATTEMPT: Duration = Duration::from_secs(2);

/// The result of a connectivity check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectivityReport {
    /// This node's role.
    pub role: Role,
    /// Why the node does not work.
    pub problems: Vec<Finding>,
    /// Minor problems, and checks that could not be run.
    pub warnings: Vec<Finding>,
    /// Whether one of the problems is that traffic should be encrypted and is not.
    pub(crate) is_plain_text: bool,
}

impl ConnectivityReport {
    /// The problems with their remedies, as indented lines.
    pub fn format_problems(&self) -> String {
        let format_finding = |finding: &Finding| format!("  {}\n    remedy: {}", finding.problem, finding.remedy);
        self.problems.iter().map(format_finding).collect::<Vec<_>>().join("\n")
    }
}

impl Engine {
    /// Repeats the connectivity check until it passes or `timeout` expires.
    ///
    /// # Errors
    /// The agent is not running or cannot reach a leader.
    pub async fn check_connectivity(&self, timeout: Duration) -> Result<ConnectivityReport> {
        let client = self.connect_to_local_agent().await?;
        let (started_at, mut attempt_timeout) = (Instant::now(), FIRST_ATTEMPT);
        let mut first_pass = None;
        while started_at.elapsed() < timeout {
            match self.observe_connectivity(&client, attempt_timeout).await.map(|probe_results| probe_results.assess())
            {
                Ok(report) if report.problems.is_empty() => {
                    let since_first_pass = first_pass.get_or_insert_with(Instant::now).elapsed();
                    let may_clear = report.warnings.iter().any(|warning| warning.silent_node.is_some());
                    if !may_clear || since_first_pass >= WARNING_GRACE {
                        return Ok(report);
                    }
                }
                Err(error) if error.kind() == ErrorKind::NotInSwarm => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(attempt_timeout / 2).await;
            attempt_timeout = (attempt_timeout * 3 / 2).min(LONGEST_ATTEMPT);
        }
        let mut probe_results = self.observe_connectivity(&client, LONGEST_ATTEMPT).await?;
        let leader = probe_results.probe.leader.as_ref();
        let unresponsive_leader = leader.filter(|leader| probe_results.tunnel_to(leader) == Some(TunnelState::Silent));
        if let Some(leader) = unresponsive_leader.and_then(data_path_address) {
            probe_results.receives_udp = receives_udp_from_leader(&client, leader).await;
        }
        let (mut report, engine) = (probe_results.assess(), self.clone());
        if !report.problems.is_empty() {
            report.problems.extend(try_blocking(move || Ok(engine.diagnose_firewall())).await?);
        }
        Ok(report)
    }

    async fn observe_connectivity(&self, client: &Client, timeout: Duration) -> Result<Observation> {
        // Allow extra time, because a TLS handshake takes several round trips and the peer logs an interrupted handshake.
        let timeout_ms = u32::try_from(timeout.as_millis() + 1500).unwrap_or(u32::MAX);
        let probe_response = client.probe_connectivity(ProbeCallerRequest { timeout_ms, marker: 0 }).await;
        let info = client.info(InfoRequest {}).await?;
        let probe_response = probe_response.map_err(|error| match info.error.is_empty() {
            true => Error::from(error),
            false => Error::new(error.kind(), info.error.clone()),
        })?;
        let peer_addresses: Vec<Ipv4Addr> =
            probe_response.leader.iter().chain(&probe_response.others).filter_map(data_path_address).collect();
        let engine = self.clone();
        let tunnel_states =
            try_blocking(move || Ok(engine.runtime()?.net().probe_tunnels(&peer_addresses, timeout)?)).await;
        Ok(Observation {
            tunnel_error: tunnel_states.as_ref().err().map(|error| chain_of(error)),
            tunnels: tunnel_states.unwrap_or_default(),
            receives_udp: None,
            is_behind_nat: probe_response.source_addr.parse().is_ok_and(is_foreign_address),
            is_active: info.state() == LocalState::Active,
            has_locked_keys: info.unlock_version >= probe_response.unlock_version,
            agent_error: info.error,
            probe: probe_response,
        })
    }
}

/// Whether the leader's datagrams reach this node's data path port; `None` if that cannot be tested.
async fn receives_udp_from_leader(client: &Client, leader_address: Ipv4Addr) -> Option<bool> {
    let listener = MarkerListener::open(leader_address).ok()?;
    let datagram_marker = u64::from(std::process::id());
    let (receive_result, send_result) = tokio::join!(
        try_blocking(move || Ok(listener.receives(datagram_marker, LONGEST_ATTEMPT))),
        tokio::time::timeout(
            LONGEST_ATTEMPT,
            client.probe_connectivity(ProbeCallerRequest { timeout_ms: 0, marker: datagram_marker })
        ),
    );
    send_result.ok()?.ok().and(receive_result.ok())
}

fn data_path_address(node: &ProbedNode) -> Option<Ipv4Addr> {
    node.data_path_addr.parse().ok()
}

fn is_foreign_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}
