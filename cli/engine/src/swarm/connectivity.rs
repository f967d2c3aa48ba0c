//! Checks that this node is a working member of its swarm: its status, its node port and its tunnel, in both directions.
//!
//! Only a failed connection to the leader is an error. A failed connection to another node may be that node's fault, so it is a warning.

mod assess;

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use skep_cluster::api::{InfoRequest, LocalState, ProbeCallerRequest, ProbedNode};
use skep_cluster::client::Client;
use skep_net::{Finding, MarkerListener, TunnelState};

use self::assess::Observation;
use crate::ErrorKind;
use crate::blocking::run_blocking;
use crate::client::Role;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// How long `swarm join` waits for the connectivity check by default. Slow hosts need much of this time to set up their tunnels and
/// firewall rules.
pub const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(45);
/// How long warnings may take to clear, once nothing else is wrong.
const WARNING_GRACE: Duration = Duration::from_secs(3);
/// The timeout of the first probe attempt. Early attempts are short because they race with the node's network setup; later ones allow for
/// slow links.
const FIRST_ATTEMPT: Duration = Duration::from_millis(20);
const LONGEST_ATTEMPT: Duration = Duration::from_secs(2);

/// The result of a connectivity check.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectivityReport {
    /// This node's role.
    pub role: Role,
    /// Why the node does not work.
    pub problems: Vec<Finding>,
    /// Minor problems, and checks that could not be run.
    pub warnings: Vec<Finding>,
}

impl ConnectivityReport {
    /// The problems with their remedies, as indented lines.
    pub fn format_problems(&self) -> String {
        let format_finding = |finding: &Finding| format!("  {}\n    remedy: {}", finding.problem, finding.remedy);
        self.problems.iter().map(format_finding).collect::<Vec<_>>().join("\n")
    }
}

impl Engine {
    /// Repeats the check until it passes or `timeout` expires.
    ///
    /// # Errors
    /// The agent is not running or cannot reach a leader. [`ErrorKind::NotSupported`] if the agent or the leader is too old for the check.
    pub async fn check_connectivity(&self, timeout: Duration) -> Result<ConnectivityReport> {
        let client = self.connect_to_local_agent().await?;
        let (start, mut attempt_timeout) = (Instant::now(), FIRST_ATTEMPT);
        let mut first_pass = None;
        while start.elapsed() < timeout {
            match self.observe_connectivity(&client, attempt_timeout).await.map(|observation| observation.assess()) {
                Ok(report) if report.problems.is_empty() => {
                    let since_first_pass = first_pass.get_or_insert_with(Instant::now).elapsed();
                    let may_clear = report.warnings.iter().any(|warning| warning.silent_node.is_some());
                    if !may_clear || since_first_pass >= WARNING_GRACE {
                        return Ok(report);
                    }
                }
                Err(error) if matches!(error.kind(), ErrorKind::NotSupported | ErrorKind::NotInSwarm) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(attempt_timeout / 2).await;
            attempt_timeout = (attempt_timeout * 3 / 2).min(LONGEST_ATTEMPT);
        }
        let mut observation = self.observe_connectivity(&client, LONGEST_ATTEMPT).await?;
        let leader = observation.probe.leader.as_ref();
        let unresponsive_leader = leader.filter(|leader| observation.tunnel_to(leader) == Some(TunnelState::Silent));
        if let Some(leader) = unresponsive_leader.and_then(data_path_address) {
            observation.receives_udp = receives_udp_from_leader(&client, leader).await;
        }
        let (mut report, engine) = (observation.assess(), self.clone());
        if !report.problems.is_empty() {
            report.problems.extend(run_blocking(move || Ok(engine.diagnose_firewall())).await?);
        }
        Ok(report)
    }

    async fn observe_connectivity(&self, client: &Client, timeout: Duration) -> Result<Observation> {
        // Allow extra time, because a TLS handshake takes several round trips and the peer logs an interrupted handshake.
        let timeout_ms = u32::try_from(timeout.as_millis() + 1500).unwrap_or(u32::MAX);
        let probe = client.probe_connectivity(ProbeCallerRequest { timeout_ms, marker: 0 }).await;
        let info = client.info(InfoRequest {}).await?;
        let probe = probe.map_err(|error| match info.error.is_empty() {
            true => Error::from(error),
            false => Error::new(error.kind(), info.error.clone()),
        })?;
        let peers: Vec<Ipv4Addr> = probe.leader.iter().chain(&probe.others).filter_map(data_path_address).collect();
        let engine = self.clone();
        let tunnels = run_blocking(move || Ok(engine.runtime()?.net().probe_tunnels(&peers, timeout)?)).await;
        Ok(Observation {
            tunnel_error: tunnels.as_ref().err().map(|error| chain_of(error)),
            tunnels: tunnels.unwrap_or_default(),
            receives_udp: None,
            is_behind_nat: probe.source_addr.parse().is_ok_and(is_foreign_address),
            is_active: info.state() == LocalState::Active,
            has_locked_keys: info.unlock_version >= probe.unlock_version,
            agent_error: info.error,
            probe,
        })
    }
}

/// Whether the leader's datagrams reach this node's data path port; `None` if that cannot be tested.
async fn receives_udp_from_leader(client: &Client, leader: Ipv4Addr) -> Option<bool> {
    let listener = MarkerListener::open(leader).ok()?;
    let marker = u64::from(std::process::id());
    let (received, sent) = tokio::join!(
        run_blocking(move || Ok(listener.receives(marker, LONGEST_ATTEMPT))),
        tokio::time::timeout(LONGEST_ATTEMPT, client.probe_connectivity(ProbeCallerRequest { timeout_ms: 0, marker })),
    );
    sent.ok()?.ok().and(received.ok())
}

fn data_path_address(node: &ProbedNode) -> Option<Ipv4Addr> {
    node.data_path_addr.parse().ok()
}

fn is_foreign_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}
