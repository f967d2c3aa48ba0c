//! Tunnels: bytes between a client at a manager and the container of a task, on whichever node it runs.
//!
//! The leader does not connect to the node. It sends a request on the node's subscription stream, and the node calls back. From then on
//! each side's request stream is the other's response stream. Nothing is buffered here: flow control windows provide backpressure.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use skep_cluster_api::TunnelPart;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_model::error::Error;
use skep_cluster_model::{BrokerRequest, NodeId, TaskId, TunnelEnd};
use skep_common::ErrorKind;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::broker::{LogBroker, NodeSender};

/// How long a node may take to open its end of a tunnel: it starts a process, perhaps on a busy host.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a node to reconnect after a leader change.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LEADER_CHANGED: &str = "the swarm has another leader now: run the command again";

/// The stream of messages from one side of a tunnel.
pub type Parts = BoxStream<'static, Result<TunnelPart, Status>>;

/// A client waiting for the node to call back.
pub(super) struct PendingTunnel {
    node: NodeId,
    /// The messages from the client.
    parts: Parts,
    called: oneshot::Sender<Parts>,
}

/// Removes the pending tunnel when its client stops waiting.
struct PendingTunnelGuard<'a> {
    broker: &'a LogBroker,
    id: String,
}

impl Drop for PendingTunnelGuard<'_> {
    fn drop(&mut self) {
        self.broker.pending_tunnels().remove(&self.id);
    }
}

impl LogBroker {
    /// Asks `node` to open its end of a tunnel and connects it to the client stream `client_messages`. Returns the node's stream.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`]: the node is not listening or does not call back.
    pub async fn open_tunnel(
        &self,
        node: &NodeId,
        task_id: TaskId,
        tunnel_target: Option<TunnelEnd>,
        client_messages: Parts,
    ) -> Result<Parts, Error> {
        let unavailable_error = |reason: String| Error::new(ErrorKind::Unavailable, reason);
        let name = self.node_display_name(node);
        let unreachable_error =
            || unavailable_error(format!("node {name} cannot be reached now: see `skep node ls`, and try again"));
        let request_tx = self
            .clock()
            .timeout(RECONNECT_TIMEOUT, self.wait_for_node_listener(node))
            .await
            .map_err(|_| unreachable_error())?;
        let (callback_tx, callback_rx) = oneshot::channel();
        let pending_guard = PendingTunnelGuard { broker: self, id: self.new_id() };
        let leadership_token = self.stop_token();
        let pending_tunnel = PendingTunnel {
            node: node.clone(),
            parts: stream_until_leadership_lost(client_messages, leadership_token.clone()),
            called: callback_tx,
        };
        self.pending_tunnels().insert(pending_guard.id.clone(), pending_tunnel);
        let request = BrokerRequest::Tunnel { id: pending_guard.id.clone(), task_id, end: tunnel_target };
        request_tx.try_send(Ok(request.into())).map_err(|_| unreachable_error())?;
        // Cancel safe: a caller that drops this has abandoned the tunnel.
        tokio::select! {
            () = leadership_token.cancelled() => Err(unavailable_error(LEADER_CHANGED.to_owned())),
            () = request_tx.closed() => Err(unreachable_error()),
            callback_rx = callback_rx => match callback_rx {
                Ok(node_messages) => {
                    // The node's stream error never gives a reason.
                    let interrupted_error = unavailable_error(format!("node {name} broke off"));
                    let map_stream_error = move |_: Status| Status::from(interrupted_error.clone());
                    Ok(stream_until_leadership_lost(node_messages.map_err(map_stream_error).boxed(), leadership_token.clone()))
                }
                Err(_) => Err(unreachable_error()),
            },
            () = self.clock().sleep(OPEN_TIMEOUT) => Err(unavailable_error(format!("node {name} did not answer in time"))),
        }
    }

    /// The request channel to a node, once it is listening.
    async fn wait_for_node_listener(&self, node: &NodeId) -> NodeSender {
        loop {
            match self.node_sender(node).filter(|request_tx| !request_tx.is_closed()) {
                Some(request_tx) => return request_tx,
                None => self.clock().sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Handles a node's callback for a tunnel. Returns the client's stream.
    ///
    /// # Errors
    /// No client is waiting for this tunnel.
    pub(super) async fn accept_tunnel_callback(
        &self,
        node: &NodeId,
        mut node_messages: Streaming<TunnelPart>,
    ) -> Result<Parts, Status> {
        let Some(Part::Serves(id)) = node_messages.message().await?.and_then(|first_message| first_message.part) else {
            return Err(Status::invalid_argument("the tunnel request has no ID"));
        };
        let disconnected_error = || Status::cancelled("the tunnel's client has disconnected");
        let mut tunnels_by_id = self.pending_tunnels();
        // A node may accept tunnels only for its own tasks.
        if tunnels_by_id.get(&id).is_none_or(|client| client.node != *node) {
            return Err(disconnected_error());
        }
        let client = tunnels_by_id.remove(&id).ok_or_else(disconnected_error)?;
        drop(tunnels_by_id);
        client.called.send(node_messages.boxed()).map_err(|_| disconnected_error())?;
        Ok(client.parts)
    }
}

/// Forwards the stream until this manager loses leadership, then ends it with the reason.
fn stream_until_leadership_lost(messages: Parts, stop: CancellationToken) -> Parts {
    let stop_token = stop.clone();
    let final_status = futures::stream::once(async move { stop_token.is_cancelled() })
        .filter(|is_stopped| std::future::ready(*is_stopped))
        .map(|_| Err(Error::new(ErrorKind::Unavailable, LEADER_CHANGED).into()));
    messages.take_until(stop.cancelled_owned()).chain(final_status).boxed()
}
