//! The connectivity probe, through this node's agent.

use super::Client;
use crate::api::connectivity_client::ConnectivityClient;
use crate::api::{ProbeCallerRequest, ProbeCallerResponse};
use crate::error::Error;

impl Client {
    /// Tests the node port between this node and others, and returns the leader's view of this node.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn probe_connectivity(&self, request: ProbeCallerRequest) -> Result<ProbeCallerResponse, Error> {
        Ok(ConnectivityClient::new(self.channel.clone()).probe_caller(request).await?.into_inner())
    }
}
