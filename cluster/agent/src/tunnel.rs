//! The node's end of a tunnel: opens its target, connects to the leader and copies bytes both ways.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use skep_cluster_api::log_broker_client::LogBrokerClient;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::{TunnelFailed, TunnelOpened};
use skep_cluster_model::TunnelEnd;
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::{Controller, Executor, OpenedTunnel, TunnelOpenError};
use skep_cluster_model::tunnel::{self, SEND_QUEUE_DEPTH, tunnel_message};
use skep_cluster_transport::ConnectionKind;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::ManagerLink;

/// How long a process has to read the remaining input of a disconnected client.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a tunnel's target. `container` is `None` if the task is not on this node.
///
/// # Errors
/// The target cannot be opened, or this release does not support it.
pub(super) async fn open_tunnel_target(
    executor: &dyn Executor,
    container: Option<Arc<dyn Controller>>,
    tunnel_end: Option<&TunnelEnd>,
) -> Result<OpenedTunnel, TunnelOpenError> {
    match (container, tunnel_end) {
        (_, None) => Err(tunnel_open_error("the node's skep release does not support this operation: upgrade it")),
        (_, Some(TunnelEnd::Examination { repair })) => {
            let findings =
                executor.examine_network(*repair).await.map_err(|error| tunnel_open_error(&error.to_string()))?;
            let stream = Box::new(tokio::io::join(std::io::Cursor::new(findings), tokio::io::sink()));
            Ok(OpenedTunnel { stream, program: None, terminal: false, takes_input: false, warnings: Vec::new() })
        }
        (Some(container), Some(tunnel_end)) => container.open(tunnel_end).await,
        (None, _) => Err(tunnel_open_error("the task is no longer on its node")),
    }
}

/// Relays a tunnel until it ends. Dropping the future cuts the tunnel and closes its target.
///
/// # Errors
/// The leader is unreachable, or the client no longer waits for the tunnel.
pub(super) async fn relay_tunnel_to_leader(
    managers: &dyn ManagerLink,
    clock: &dyn Clock,
    opened_tunnel: Result<OpenedTunnel, TunnelOpenError>,
    tunnel_id: String,
) -> Result<(), Status> {
    let part = match &opened_tunnel {
        Ok(opened_tunnel) => Part::Opened(TunnelOpened {
            terminal: opened_tunnel.terminal,
            takes_input: opened_tunnel.takes_input,
            warnings: opened_tunnel.warnings.clone(),
        }),
        Err(TunnelOpenError { message, exit_code }) => {
            Part::Failed(TunnelFailed { message: message.clone(), exit_code: *exit_code })
        }
    };
    let (sender, receiver) = mpsc::channel(SEND_QUEUE_DEPTH);
    for part in [Part::Serves(tunnel_id), part] {
        // The channel has capacity for both messages.
        let _ = sender.try_send(tunnel_message(part));
    }
    let channel =
        managers.channel(ConnectionKind::Alone).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let response = LogBrokerClient::new(channel).serve_tunnel(ReceiverStream::new(receiver)).await?;
    let mut inbound_parts = response.into_inner();
    let Ok(OpenedTunnel { stream, program: process, .. }) = opened_tunnel else {
        drop(sender);
        // Closing the stream before the leader has read the error would drop the error.
        while inbound_parts.next().await.is_some_and(|inbound_message| inbound_message.is_ok()) {}
        return Ok(());
    };
    let forward_signal = |signal_number| {
        let process = process.clone();
        async move {
            if let Some(process) = process {
                process.signal(signal_number).await;
            }
        }
    };
    let drain_timeout = async { clock.sleep(DRAIN_TIMEOUT).await };
    if let Err(error) =
        tunnel::relay_bytes(stream, inbound_parts, sender, forward_signal, &Notify::new(), drain_timeout).await
    {
        tracing::debug!(%error, "the tunnel was cut");
    }
    Ok(())
}

fn tunnel_open_error(message: &str) -> TunnelOpenError {
    TunnelOpenError { message: message.to_owned(), exit_code: 1 }
}
