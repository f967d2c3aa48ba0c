//! The trait through which the executor calls the engine, on which this crate cannot depend.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::future::BoxFuture;
use skep_cluster_model::Resources;
use skep_cluster_model::executor::NodeNetwork;
use skep_cluster_model::problem_kind::Kind;
use skep_common::error::Result;
use skep_net::Finding;

use crate::images::ServiceImages;

/// Callbacks from the swarm agent's executor into the engine crate. The engine implements these operations because its commands share the
/// same code and state files.
#[async_trait]
pub trait EngineHooks: Send + Sync {
    /// The engine labels and the generic resources that this node advertises. Blocks.
    fn advertised(&self) -> Result<(BTreeMap<String, String>, Resources)>;

    /// Passes the node's network tables to the monitor of the host's firewall; `None` when the node leaves its swarm.
    fn update_firewall(&self, network: Option<&NodeNetwork>);

    /// The problems of this agent, of the host's firewall and of the proxy's ports. Blocks.
    fn diagnose(&self) -> Vec<Finding>;

    /// The findings of the host's checks, each with the kind of problem that it is. Blocks.
    fn check_host(&self) -> Vec<(Kind, Finding)>;

    /// Executes a manager's maintenance request, such as a prune. `service_images` asks the leader which images to keep.
    async fn maintain(&self, request: &[u8], service_images: BoxFuture<'_, Result<ServiceImages>>) -> Result<Vec<u8>>;
}
