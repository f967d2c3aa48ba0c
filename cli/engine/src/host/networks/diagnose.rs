//! `skep network doctor`: diagnoses the networking of this host or of all nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skep_cluster_api::ListNodesRequest;
use skep_cluster_model::{Node, TunnelEnd};
use skep_net::Finding;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::checks::Command;
use crate::host::properties::hostname;

/// The timeout for one node's diagnosis, which probes all other nodes and waits for unresponsive ones.
const NODE_DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for listing nodes. It is short because a diagnosis is needed most when the managers do not respond.
const NODE_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of diagnosing one node's networking.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Examined {
    /// The node's name.
    pub node: String,
    /// The problems that were found.
    pub findings: Vec<Finding>,
}

impl Engine {
    /// Diagnoses this host's networking. Blocks. With `should_repair`, also fixes the problems found.
    ///
    /// # Errors
    /// The kernel or the state on disk cannot be read.
    pub fn examine_network(&self, should_repair: bool) -> Result<Examined> {
        let mut findings = self.runtime()?.examine_network(should_repair)?;
        findings.extend(self.check_host_for(Command::NetworkDoctor)?);
        Ok(Examined { node: hostname(), findings })
    }

    /// Omits findings about tunnels to nodes that are known to be down. A worker cannot know which nodes are down.
    pub async fn ignore_findings_for_down_nodes(&self, diagnosis: &mut Examined) {
        let list_nodes = async { self.swarm().await.ok()?.client().list_nodes(ListNodesRequest {}).await.ok() };
        if let Ok(Some(response)) = tokio::time::timeout(NODE_LIST_TIMEOUT, list_nodes).await {
            let nodes: Vec<Node> = response.nodes.into_iter().map(Node::from).collect();
            drop_findings_for_down_nodes(std::slice::from_mut(diagnosis), &nodes);
            explain_address_mismatches(std::slice::from_mut(diagnosis), &nodes);
        }
    }

    /// Diagnoses this host's firewall, limits and installation, regardless of its workloads. Blocks.
    ///
    /// # Errors
    /// The kernel or the state on disk cannot be read.
    pub fn examine_machine(&self) -> Result<Examined> {
        Ok(Examined { node: hostname(), findings: self.check_host_for(Command::SystemCheck)? })
    }
}

impl Swarm {
    /// Diagnoses the networking of all nodes, sorted by name. A failure to diagnose a node is reported as a problem of that node.
    ///
    /// # Errors
    /// The node list cannot be fetched from the managers.
    pub async fn examine_networks(&self, repair: bool) -> Result<Vec<Examined>> {
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes;
        let nodes: Vec<Node> = nodes.into_iter().map(Node::from).collect();
        let mut diagnoses = join_all(nodes.iter().map(async |node| {
            let diagnosis_result =
                tokio::time::timeout(NODE_DIAGNOSIS_TIMEOUT, self.diagnose_node_network(&node.id, repair)).await;
            let timeout_error = || Error::new(ErrorKind::Unavailable, "it did not answer in time");
            let findings = diagnosis_result.unwrap_or_else(|_| Err(timeout_error())).unwrap_or_else(|error| {
                vec![Finding::new(
                    format!("cannot diagnose this node: {}", chain_of(&error)),
                    "see `skep node ls`, and run `skep network doctor` on the node itself",
                )]
            });
            Examined { node: node.hostname().to_owned(), findings }
        }))
        .await;
        drop_findings_for_down_nodes(&mut diagnoses, &nodes);
        explain_address_mismatches(&mut diagnoses, &nodes);
        diagnoses.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(diagnoses)
    }

    async fn diagnose_node_network(&self, node: &str, repair: bool) -> Result<Vec<Finding>> {
        let tunnel = self.client().open_tunnel(node, TunnelEnd::Examination { repair }).await?;
        let (mut local_end, tunnel_end) = tokio::io::duplex(1 << 16);
        let read_response = async {
            let mut text = Vec::new();
            local_end.shutdown().await?;
            local_end.read_to_end(&mut text).await.map(|_| text)
        };
        let (relay_result, text) = tokio::join!(tunnel.relay_bytes(tunnel_end), read_response);
        relay_result?;
        let text = text.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?;
        serde_json::from_slice(&text)
            .map_err(|error| Error::new(ErrorKind::Internal, format!("cannot parse the node's diagnostics: {error}")))
    }
}

/// Reports a down node once, not once per peer. If its host has rejoined as a new node, that address is expected to respond, so findings
/// about it remain.
fn drop_findings_for_down_nodes(diagnoses: &mut [Examined], nodes: &[Node]) {
    let addresses_by_state = |is_down: bool| -> BTreeSet<Ipv4Addr> {
        let nodes = nodes.iter().filter(|node| node.is_down() == is_down);
        nodes.filter_map(|node| node.data_path()?.parse().ok()).collect()
    };
    let down_addresses = &addresses_by_state(true) - &addresses_by_state(false);
    for diagnosis in diagnoses {
        diagnosis.findings.retain(|finding| finding.silent_node.is_none_or(|node| !down_addresses.contains(&node)));
    }
}

/// Reports NAT as a likely cause when an unresponsive node connects from a different address than it advertises.
fn explain_address_mismatches(diagnoses: &mut [Examined], nodes: &[Node]) {
    for finding in diagnoses.iter_mut().flat_map(|diagnosis| &mut diagnosis.findings) {
        let Some(unresponsive_address) = finding.silent_node.map(|address| address.to_string()) else { continue };
        let node = nodes.iter().find(|node| !node.is_down() && node.data_path() == Some(unresponsive_address.as_str()));
        if let Some(node) = node.filter(|node| !node.status.addr.is_empty() && node.status.addr != unresponsive_address)
        {
            finding.problem +=
                &format!(": {} connects from {}, so it may be behind NAT", node.hostname(), node.status.addr);
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::NodeState::{Down, Ready};

    use super::*;

    #[test]
    fn network_doctor_ignores_tunnel_failures_to_down_nodes() {
        let nodes = [(1, Ready), (2, Down), (3, Down), (3, Ready)].map(|(last, state)| {
            let mut node = Node { data_path_addr: format!("10.0.0.{last}"), ..Node::default() };
            node.status.state = state;
            node
        });
        let silent = |last| Finding { silent_node: Some(Ipv4Addr::new(10, 0, 0, last)), ..Finding::default() };
        let mut all = [Examined { node: "other".to_owned(), findings: [1, 2, 3].map(silent).to_vec() }];
        drop_findings_for_down_nodes(&mut all, &nodes);
        assert_eq!(all[0].findings, [1, 3].map(silent));
    }
}
