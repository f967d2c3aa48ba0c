//! The agent's part of `system check` and `network doctor`.

use skep_cluster_api::{GetClusterRequest, InfoRequest, LocalState};
use skep_cluster_transport::client::{Client, ClientError, socket_path};
use skep_common::waiting;
use skep_net::Finding;
use tokio::time::timeout;

use super::FIREWALL_FEATURE;
use super::report::{RESPONSE_TIMEOUT, Report, last_agent_pid};
use crate::engine::Engine;
use crate::error::chain_of;

const HANG_REMEDY: &str =
    "save the output of `skep system dump`, then run `systemctl restart skep-agent`; containers keep running";

impl Engine {
    /// Reports an agent that hangs, does not run, lacks an optional feature, or takes no part in its swarm.
    pub async fn diagnose_agent(&self) -> Vec<Finding> {
        // A rootless user has no agent.
        if self.require_root().is_err() {
            return Vec::new();
        }
        let (membership_finding, agent_report) = tokio::join!(self.diagnose_membership(), Report::fetch(self));
        let mut findings = Vec::from_iter(membership_finding);
        match agent_report {
            Ok(agent_report) => findings.extend(agent_report.iter().flat_map(diagnose_report)),
            Err(error) if findings.is_empty() => {
                findings.push(Finding::new(format!("cannot ask the agent about its loops: {error}"), HANG_REMEDY));
            }
            Err(_) => {}
        }
        findings
    }

    async fn diagnose_membership(&self) -> Option<Finding> {
        let response_timeout = waiting::scaled(RESPONSE_TIMEOUT);
        let client = match Client::connect(&socket_path(&self.roots().run_root)).await {
            Ok(client) => client,
            Err(ClientError::NotRunning) => {
                let problem = "this node is in a swarm, but its agent does not run";
                return self.is_in_swarm().then(|| Finding::new(problem, "systemctl start skep-agent"));
            }
            Err(error) => return Some(Finding::new(chain_of(&error), HANG_REMEDY)),
        };
        let Ok(Ok(info)) = timeout(response_timeout, client.info(InfoRequest::default())).await else {
            let pid_suffix = last_agent_pid(self).map(|pid| format!(" (process {pid})")).unwrap_or_default();
            return Some(Finding::new(format!("the agent{pid_suffix} does not answer"), HANG_REMEDY));
        };
        let reason = match info.state() {
            LocalState::Locked => return Some(Finding::new("this manager is locked", "skep swarm unlock")),
            _ if !info.error.is_empty() => info.error,
            LocalState::Pending => "it has not joined the managers yet".to_owned(),
            // A manager only notices that it was removed or partitioned when it makes a request to the cluster.
            _ if info.control_available => {
                match timeout(response_timeout * 2, client.get_cluster(GetClusterRequest {})).await {
                    Ok(response) => response.err()?.to_string(),
                    Err(_) => "the leader does not answer".to_owned(),
                }
            }
            _ => return None,
        };
        Some(Finding::new(
            format!("this node does not work in its swarm: {reason}"),
            "see `skep node ls` on a manager that works, and the agent's log",
        ))
    }
}

/// Diagnoses the agent that runs in this process, and returns the problems found.
pub(crate) fn diagnose_this_agent() -> Vec<Finding> {
    diagnose_report(&Report::of_this_process())
}

fn diagnose_report(report: &Report) -> Vec<Finding> {
    let stalled_loops = report.loops.iter().filter(|loop_status| loop_status.is_stalled);
    let stalled_loops = stalled_loops.map(|stall| Finding::new(format!("the agent hangs: {stall}"), HANG_REMEDY));
    // Firewall failures are reported by a separate check.
    let features = report.failed_features.iter().filter(|(feature, _)| *feature != FIREWALL_FEATURE);
    let features = features.map(|(feature, error)| {
        Finding::new(
            format!("the agent's feature \"{feature}\" does not work: {error}"),
            "remove that cause; the agent retries, but reads changed settings only when it is restarted",
        )
    });
    stalled_loops.chain(features).collect()
}
