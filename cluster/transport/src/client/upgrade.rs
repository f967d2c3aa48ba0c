//! Calls of the `Upgrade` service of any node, through this manager's agent.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use skep_cluster_api::upgrade_client::UpgradeClient;
use skep_cluster_api::{BinaryChunk, BinaryStatus, GetBinaryRequest, RestartAgentRequest};
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::Rollback;
use tonic::Request;

use super::{AgentChannel, Client, TARGET_NODE};

const CHUNK_BYTES: usize = 255 << 10;

impl Client {
    /// Which binary a node runs and has installed, and the state of its rollback.
    ///
    /// # Errors
    /// The node is unreachable, or refuses.
    pub async fn upgrade_status(&self, node_id: &str) -> Result<(BinaryStatus, Rollback), Error> {
        let response = self.upgrade_client().get_binary(request_targeting_node(node_id, GetBinaryRequest {})?).await?;
        let rollback_state = Rollback::read_from(response.metadata());
        Ok((response.into_inner(), rollback_state))
    }

    /// The process ID of a node's agent.
    ///
    /// # Errors
    /// The node is unreachable, or refuses.
    pub async fn agent_pid_on(&self, node_id: &str) -> Result<Option<u32>, Error> {
        let response = self.upgrade_client().get_binary(request_targeting_node(node_id, GetBinaryRequest {})?).await?;
        Ok(response
            .metadata()
            .get(skep_cluster_model::executor::AGENT_PID_KEY)
            .and_then(|pid| pid.to_str().ok()?.parse().ok()))
    }

    /// Replaces a node's binary on disk.
    ///
    /// # Errors
    /// The node is unreachable, or rejects the request. In either case its binary is unchanged.
    pub async fn install_binary(&self, node_id: &str, sha256: &str, binary: Bytes) -> Result<(), Error> {
        let mut sha256 = sha256.to_owned();
        let chunks = (0..binary.len()).step_by(CHUNK_BYTES).map(move |start_offset| BinaryChunk {
            data: binary.slice(start_offset..binary.len().min(start_offset + CHUNK_BYTES)).into(),
            sha256: std::mem::take(&mut sha256),
        });
        self.upgrade_client().install_binary(request_targeting_node(node_id, stream::iter(chunks))?).await?;
        Ok(())
    }

    /// Has a node's agent execute the installed binary, and returns before it has done so. If the new agent does not connect within
    /// `limit`, the node restores its previous binary.
    ///
    /// # Errors
    /// The node is unreachable, or its binary does not run.
    pub async fn restart_agent(&self, node_id: &str, limit: Duration) -> Result<(), Error> {
        let mut request = request_targeting_node(node_id, RestartAgentRequest {})?;
        request.metadata_mut().insert(Rollback::LIMIT_KEY, u64::try_from(limit.as_millis()).unwrap_or(u64::MAX).into());
        self.upgrade_client().restart_agent(request).await?;
        Ok(())
    }

    fn upgrade_client(&self) -> UpgradeClient<AgentChannel> {
        UpgradeClient::new(self.channel.clone())
    }
}

pub(super) fn request_targeting_node<T>(node_id: &str, message: T) -> Result<Request<T>, Error> {
    let id = node_id.parse().map_err(|_| Error::bad_argument(format!("invalid node id {node_id:?}")))?;
    let mut request = Request::new(message);
    request.metadata_mut().insert(TARGET_NODE, id);
    Ok(request)
}
