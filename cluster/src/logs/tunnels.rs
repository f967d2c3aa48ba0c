//! Tunnels: bytes between a client at a manager and the container of a task, on whichever node it runs.
//!
//! A node has no open port, so the leader sends it a request on its subscription stream and the node calls back. From
//! then on each side's request stream is the other's response stream. Nothing is buffered here: flow control windows
//! provide backpressure.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use skep_common::ErrorKind;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::broker::{LogBroker, NodeSender};
use crate::api::TunnelPart;
use crate::api::tunnel_part::Part;
use crate::error::Error;
use crate::model::{BrokerRequest, NodeId, TaskId, TunnelEnd};

/// Time for a node to open its end: it starts a process, perhaps on a busy host.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a node to reconnect after a leader change.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LEADER_CHANGED: &str = "the swarm has another leader now: run the command again";

/// The stream of messages from one side of a tunnel.
pub(crate) type Parts = BoxStream<'static, Result<TunnelPart, Status>>;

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
    /// Asks `node` to open its end of a tunnel and connects it to the client stream `parts`. Returns the node's stream.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`]: the node is not listening or does not call back.
    pub(crate) async fn open_tunnel(
        &self,
        node: &NodeId,
        task_id: TaskId,
        end: Option<TunnelEnd>,
        parts: Parts,
    ) -> Result<Parts, Error> {
        let unavailable = |reason: String| Error::new(ErrorKind::Unavailable, reason);
        let name = self.node_display_name(node);
        let away = || unavailable(format!("node {name} cannot be reached now: see `skep node ls`, and try again"));
        let orders =
            self.clock().timeout(RECONNECT_TIMEOUT, self.wait_for_node_listener(node)).await.map_err(|_| away())?;
        let (called, call) = oneshot::channel();
        let guard = PendingTunnelGuard { broker: self, id: self.new_id() };
        let stop = self.stop_token();
        let waiting =
            PendingTunnel { node: node.clone(), parts: stream_until_leadership_lost(parts, stop.clone()), called };
        self.pending_tunnels().insert(guard.id.clone(), waiting);
        let order = BrokerRequest::Tunnel { id: guard.id.clone(), task_id, end };
        orders.try_send(Ok(order.into())).map_err(|_| away())?;
        // Cancel safe: a caller that drops this has abandoned the tunnel.
        tokio::select! {
            () = stop.cancelled() => Err(unavailable(LEADER_CHANGED.to_owned())),
            () = orders.closed() => Err(away()),
            call = call => match call {
                Ok(answers) => {
                    // The node's stream error never gives a reason.
                    let broke_off = unavailable(format!("node {name} broke off"));
                    let lost = move |_: Status| Status::from(broke_off.clone());
                    Ok(stream_until_leadership_lost(answers.map_err(lost).boxed(), stop.clone()))
                }
                Err(_) => Err(Error::not_supported(format!("node {name} runs a release without tunnels: upgrade it"))),
            },
            () = self.clock().sleep(OPEN_TIMEOUT) => Err(unavailable(format!("node {name} did not answer in time"))),
        }
    }

    /// The request channel to a node, once it is listening.
    async fn wait_for_node_listener(&self, node: &NodeId) -> NodeSender {
        loop {
            match self.node_sender(node).filter(|orders| !orders.is_closed()) {
                Some(orders) => return orders,
                None => self.clock().sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Handles a node's callback for a tunnel. Returns the client's stream.
    ///
    /// # Errors
    /// No client waits for it.
    pub(super) async fn accept_tunnel_callback(
        &self,
        node: &NodeId,
        mut parts: Streaming<TunnelPart>,
    ) -> Result<Parts, Status> {
        let Some(Part::Serves(id)) = parts.message().await?.and_then(|first| first.part) else {
            return Err(Status::invalid_argument("the tunnel request has no ID"));
        };
        let disconnected = || Status::cancelled("the tunnel's client has disconnected");
        let mut waiting = self.pending_tunnels();
        // A node may accept tunnels only for its own tasks.
        if waiting.get(&id).is_none_or(|client| client.node != *node) {
            return Err(disconnected());
        }
        let client = waiting.remove(&id).ok_or_else(disconnected)?;
        drop(waiting);
        client.called.send(parts.boxed()).map_err(|_| disconnected())?;
        Ok(client.parts)
    }

    /// Fails a tunnel whose node sent another kind of response because it does not support tunnels.
    pub(super) fn fail_unsupported_tunnel(&self, node: &NodeId, id: &str) {
        let mut waiting = self.pending_tunnels();
        if waiting.get(id).is_some_and(|client| client.node == *node) {
            waiting.remove(id);
        }
    }
}

/// Forwards the stream until this manager loses leadership, then ends it with the reason.
fn stream_until_leadership_lost(parts: Parts, stop: CancellationToken) -> Parts {
    let stopped = stop.clone();
    let last = futures::stream::once(async move { stopped.is_cancelled() })
        .filter(|stopped| std::future::ready(*stopped))
        .map(|_| Err(Error::new(ErrorKind::Unavailable, LEADER_CHANGED).into()));
    parts.take_until(stop.cancelled_owned()).chain(last).boxed()
}
