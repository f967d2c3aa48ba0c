//! The `Upgrade` service of a node, and the connection over which a manager calls it on another node.
//!
//! Invariant: **only a current manager may replace a node's binary**. A manager's certificate is not enough, because it stays valid
//! for a while after a demotion.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use skep_cluster_api::upgrade_server::Upgrade;
use skep_cluster_api::{
    BinaryChunk, BinaryStatus, GetBinaryRequest, InstallBinaryResponse, ManagerPeer, RestartAgentRequest,
    RestartAgentResponse,
};
use skep_cluster_model::NodeRole;
use skep_cluster_model::executor::{ExecutorError, Rollback, Upgrader};
use skep_cluster_store::Store;
use skep_cluster_transport::{self as transport, Caller};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::ActiveNode;
use crate::node::node_link::NodeDialer;

impl ActiveNode {
    /// Connects this manager to the node port of the node with this id.
    ///
    /// # Errors
    /// This node is no manager, there is no such node, or it is unreachable.
    pub(in crate::node) async fn channel_to_node(&self, id: &str) -> Result<Channel, Status> {
        let view = self.manager.borrow().as_ref().map(|manager| manager.raft().view());
        let view = view.ok_or_else(|| Status::unavailable("this node is not a running manager"))?;
        self.node_dialer().connect_by_id(&view, id).await
    }

    pub(super) fn node_dialer(&self) -> NodeDialer {
        NodeDialer { tls: self.tls.clone(), timing: self.config.timing, clock: self.config.env.clock.clone() }
    }

    pub(super) fn require_current_manager<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let caller = request.extensions().get::<transport::Peer>().and_then(|peer| peer.caller.as_ref());
        if !is_current_manager(&self.managers.known_managers(), caller) {
            return Err(Status::permission_denied("this node does not know the caller as a manager"));
        }
        Ok(())
    }

    fn authorize_upgrade_request<T>(&self, request: &Request<T>) -> Result<Arc<dyn Upgrader>, Status> {
        self.require_current_manager(request)?;
        self.config.executor.upgrader().ok_or_else(|| {
            Status::unimplemented(
                "this agent cannot be upgraded remotely: install the new release on its host, and restart the agent",
            )
        })
    }
}

#[tonic::async_trait]
impl Upgrade for ActiveNode {
    async fn get_binary(&self, request: Request<GetBinaryRequest>) -> Result<Response<BinaryStatus>, Status> {
        let upgrader = self.authorize_upgrade_request(&request)?;
        let rollback_status = upgrader.rollback().await.map_err(executor_error_to_status)?;
        let status = upgrader.status().await.map_err(executor_error_to_status)?;
        let mut response = Response::new(BinaryStatus { is_connected: self.session.borrow().is_some(), ..status });
        rollback_status.write_to(response.metadata_mut());
        response.metadata_mut().insert(skep_cluster_model::executor::AGENT_PID_KEY, std::process::id().into());
        Ok(response)
    }

    async fn install_binary(
        &self,
        request: Request<Streaming<BinaryChunk>>,
    ) -> Result<Response<InstallBinaryResponse>, Status> {
        let upgrader = self.authorize_upgrade_request(&request)?;
        let mut chunks = request.into_inner();
        let first_chunk = chunks.message().await?.ok_or_else(|| Status::invalid_argument("the binary is empty"))?;
        // A broken stream ends early, and so fails the checksum.
        let remaining_chunks =
            stream::unfold(chunks, |mut chunks| async move { Some((chunks.message().await.ok()??.data, chunks)) });
        let content = stream::iter([first_chunk.data]).chain(remaining_chunks).map(Bytes::from).boxed();
        upgrader.install(&first_chunk.sha256, content).await.map_err(executor_error_to_status)?;
        tracing::info!(sha256 = first_chunk.sha256, "a manager has replaced this node's binary");
        Ok(Response::new(InstallBinaryResponse {}))
    }

    async fn restart_agent(
        &self,
        request: Request<RestartAgentRequest>,
    ) -> Result<Response<RestartAgentResponse>, Status> {
        let upgrader = self.authorize_upgrade_request(&request)?;
        let limit = request.metadata().get(Rollback::LIMIT_KEY).and_then(|limit| limit.to_str().ok()?.parse().ok());
        let limit =
            limit.ok_or_else(|| skep_cluster_model::version::refusal("the command `skep swarm upgrade` is of"))?;
        upgrader.restart(Duration::from_millis(limit)).await.map_err(executor_error_to_status)?;
        tracing::info!("restarting the agent for an upgrade");
        Ok(Response::new(RestartAgentResponse {}))
    }
}

fn is_current_manager(managers: &[ManagerPeer], caller: Option<&Caller>) -> bool {
    let caller = caller.filter(|caller| caller.role == NodeRole::Manager);
    caller.is_some_and(|caller| managers.iter().any(|manager| caller.node_id == manager.node_id))
}

fn executor_error_to_status(error: ExecutorError) -> Status {
    Status::failed_precondition(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_manager_may_upgrade_node_binary() {
        let managers = [ManagerPeer { node_id: "m".into(), addr: "10.0.0.1:2377".into() }];
        let allowed = |id: &str, role| {
            let caller = Caller { node_id: id.into(), role, cluster_id: "c".into(), addr: None };
            is_current_manager(&managers, Some(&caller))
        };
        assert!(allowed("m", NodeRole::Manager));
        assert!(!allowed("demoted", NodeRole::Manager));
        assert!(!allowed("m", NodeRole::Worker));
        assert!(!is_current_manager(&managers, None));
    }
}
