//! The connectivity probe, through this node's agent.

use skep_cluster_api::connectivity_client::ConnectivityClient;
use skep_cluster_api::{ProbeCallerRequest, ProbeCallerResponse};
use skep_cluster_model::error::Error;

use super::Client;

impl Client {
    /// Tests the node port between this node and others, and returns the leader's view of this node.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn probe_connectivity(&self, request: ProbeCallerRequest) -> Result<ProbeCallerResponse, Error> {
        Ok(ConnectivityClient::new(self.channel.clone()).probe_caller(request).await?.into_inner())
    }
}
