//! The connectivity probe, through this node's agent.

use super::Client;
use super::volumes::unwrap_response;
use crate::api::connectivity_client::ConnectivityClient;
use crate::api::{ProbeCallerRequest, ProbeCallerResponse};
use crate::error::Error;

impl Client {
    /// Tests the node port between this node and others, and returns the leader's view of this node.
    ///
    /// # Errors
    /// The leader is unreachable. The kind is `NotSupported` if its release or the agent's has no such probe.
    pub async fn probe_connectivity(&self, request: ProbeCallerRequest) -> Result<ProbeCallerResponse, Error> {
        unwrap_response(ConnectivityClient::new(self.channel.clone()).probe_caller(request).await, "a manager")
    }
}
