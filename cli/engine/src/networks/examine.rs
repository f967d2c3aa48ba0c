//! What is wrong with the network of this machine, or of all nodes.

use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skep_cluster::model::TunnelEnd;
use skep_net::Finding;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::hostname;
use crate::nodes::ListNodes;
use crate::swarm::Swarm;

/// What a node has to look at itself: it asks all others, and waits for those that do not answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// What was found on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Examined {
    /// Its name.
    pub node: String,
    /// What is wrong.
    pub findings: Vec<Finding>,
}

impl Engine {
    /// What is wrong with the network of this machine. Blocks. With `repair`, what is not as it should be is put right.
    ///
    /// # Errors
    /// The kernel or the state on disk cannot be read.
    pub fn examine_network(&self, repair: bool) -> Result<Examined> {
        Ok(Examined { node: hostname(), findings: self.runtime()?.examine_network(repair)? })
    }

    /// What is wrong with the firewall and the limits of this machine, whatever runs on it. Blocks.
    ///
    /// # Errors
    /// The kernel or the state on disk cannot be read.
    pub fn examine_machine(&self) -> Result<Examined> {
        Ok(Examined { node: hostname(), findings: self.runtime()?.net().examine_machine()? })
    }
}

impl Swarm {
    /// The same of all nodes, by name. A node that cannot look is a finding of its own.
    ///
    /// # Errors
    /// The managers do not tell which nodes there are.
    pub async fn examine_networks(&self, repair: bool) -> Result<Vec<Examined>> {
        let nodes = self.list_nodes(&ListNodes::default()).await?;
        let mut all = join_all(nodes.iter().map(async |node| {
            let asked = tokio::time::timeout(PATIENCE, self.examine_node(&node.id, repair)).await;
            let late = || Error::new(ErrorKind::Unavailable, "it did not answer in time");
            let findings = asked.unwrap_or_else(|_| Err(late())).unwrap_or_else(|error| {
                vec![Finding {
                    problem: format!("it cannot be asked: {}", chain_of(&error)),
                    remedy: "see `skep node ls`, and run `skep network doctor` on the node itself".to_owned(),
                    repaired: false,
                }]
            });
            Examined { node: node.hostname().to_owned(), findings }
        }))
        .await;
        all.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(all)
    }

    async fn examine_node(&self, node: &str, repair: bool) -> Result<Vec<Finding>> {
        let tunnel = self.client().open_tunnel(node, TunnelEnd::Examination { repair }).await?;
        let (mut near, far) = tokio::io::duplex(1 << 16);
        let reading = async {
            let mut text = Vec::new();
            near.shutdown().await?;
            near.read_to_end(&mut text).await.map(|_| text)
        };
        let (carried, text) = tokio::join!(tunnel.carry(far), reading);
        carried?;
        let text = text.map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()))?;
        serde_json::from_slice(&text).map_err(|error| Error::new(ErrorKind::Internal, format!("its answer: {error}")))
    }
}
