//! Copies a volume between nodes: a line of JSON that describes it, then the tree protocol of `skep_volumes`.
//!
//! The sender and the receiver are threads that each block on one end of a socket pair. Closing the other end interrupts the thread.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use skep_cluster_api::{DataIdentity, VolumeOperation};
use skep_cluster_model::catalog;
use skep_cluster_model::executor::{Duplex, ExecutorError, VolumeSource};
use skep_common::ErrorKind;
use skep_common::error::{Error, Result, chain_of};
use skep_runtime::Volumes;
use skep_volumes::{Pass, Progress, receive_tree, send_tree};
use tokio::io::AsyncWriteExt;

use super::steps::Step;
use super::{ActiveOperation, CancelOnDrop, to_step_error};
use crate::executor::run_on_own_thread;
use crate::volume_data::identity::{self, IdentityRecord};
use crate::volume_data::{from_volumes_error, thread_error};

const HEADER_BYTES_MAX: u64 = 4 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// The header that the source node sends before the files.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Header {
    labels: BTreeMap<String, String>,
    options: BTreeMap<String, String>,
    /// Whether the source node has locked the volume, so that this transfer can be the final copy pass.
    is_locked: bool,
    /// The identity of the volume's data.
    identity: Option<IdentityRecord>,
}

/// A node's permission to read volumes. Dropping it ends the transfers.
#[derive(Default)]
pub(super) struct Offer {
    destination: String,
    volumes: Vec<String>,
    transfers: Vec<(Weak<UnixStream>, CancelOnDrop)>,
}

impl Offer {
    pub(super) fn allow(&mut self, operation: &VolumeOperation) {
        self.destination.clone_from(&operation.destination);
        self.volumes.clone_from(&operation.volumes);
        self.transfers.retain(|(socket, _)| socket.strong_count() > 0);
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        for socket in self.transfers.iter().filter_map(|(socket, _)| socket.upgrade()) {
            socket.shutdown(Shutdown::Both).ok();
        }
    }
}

fn connection_error(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the volume transfer between the nodes was interrupted: {error}"))
}

fn socket_pair() -> Result<(UnixStream, tokio::net::UnixStream), ExecutorError> {
    let pair = UnixStream::pair().and_then(|(blocking, async_end)| {
        async_end.set_nonblocking(true)?;
        Ok((blocking, tokio::net::UnixStream::from_std(async_end)?))
    });
    pair.map_err(|error: io::Error| ExecutorError::Temporary(format!("cannot create a socket pair: {error}")))
}

/// Starts a thread that sends a volume, if it was offered to `caller`.
pub(super) async fn start_sending(
    volumes: Volumes,
    active_operation: &ActiveOperation,
    operation_id: &str,
    name: &str,
    caller: &str,
) -> Result<Box<dyn Duplex>, ExecutorError> {
    let (socket, stream) = socket_pair()?;
    let (socket, progress) = (Arc::new(socket), Progress::default());
    match active_operation.lock_offer().as_mut() {
        Some(transfer_offer)
            if transfer_offer.destination == caller
                && transfer_offer.volumes.iter().any(|offered_volume| offered_volume == name) =>
        {
            transfer_offer.transfers.push((Arc::downgrade(&socket), CancelOnDrop(progress.clone())));
        }
        // Return a retryable error, because the list of nodes that may copy a volume is lost when the agent restarts. The swarm leader
        // restores it by repeating this phase of the volume move.
        _ => {
            return Err(ExecutorError::Temporary(format!(
                "the source node has not offered volume {name} to node {caller}"
            )));
        }
    }
    let (operation_id, name) = (operation_id.to_owned(), name.to_owned());
    let start_sender = move || -> Result<()> {
        let operation = volumes.operation(&operation_id)?;
        operation.check_not_ended()?;
        let is_locked = operation.has_locked(&name)?;
        let volume = volumes.get(&name)?;
        let identity = Some(identity::get(&volumes, &name)?.into());
        let header = Header { labels: volume.labels, options: volume.options, is_locked, identity };
        let run_sender = move || {
            if let Err(error) = send_volume(&header, &volume.mountpoint, &socket, &progress) {
                // The destination node reports the error to the leader.
                tracing::debug!(volume = name, error = chain_of(&error), "the transfer ended early");
            }
        };
        std::thread::Builder::new().name("volume-sender".to_owned()).spawn(run_sender).map(drop).map_err(thread_error)
    };
    run_on_own_thread(move || start_sender().map_err(to_step_error)).await?;
    Ok(Box::new(stream))
}

fn send_volume(header: &Header, data: &std::path::Path, mut socket: &UnixStream, progress: &Progress) -> Result<()> {
    let mut line = serde_json::to_vec(header).map_err(connection_error)?;
    line.push(b'\n');
    socket.write_all(&line).map_err(connection_error)?;
    send_tree(data, socket, socket, progress).map_err(from_volumes_error)
}

/// Updates the operation's staging volumes from the source node.
pub(super) async fn receive_volumes(step: &Arc<Step>, source: &dyn VolumeSource) -> Result<(), ExecutorError> {
    for name in step.run_on_thread(volumes_to_receive).await? {
        let remote_stream = source.connect(&name).await?;
        let (socket, local_socket) = socket_pair()?;
        let mut receive_future = std::pin::pin!(step.run_on_thread(move |step| receive_volume(step, &name, &socket)));
        tokio::select! {
            result = &mut receive_future => result?,
            () = relay(remote_stream, local_socket) => receive_future.await?,
        }
    }
    Ok(())
}

/// Returns the names of the volumes that still have to be copied from the source node. Fails if one of them cannot be installed on this
/// node.
fn volumes_to_receive(step: &Step) -> Result<Vec<String>> {
    let operation = step.open_operation()?;
    let mut pending_volumes = Vec::new();
    for name in &step.operation.volumes {
        let staging_volume = operation.staging(name)?;
        let is_stale_step =
            staging_volume.is_installed()? || (matches!(step.pass(), Pass::Live) && staging_volume.is_complete()?);
        if !is_stale_step {
            staging_volume.check_installable(step.operation.replace)?;
            pending_volumes.push(name.clone());
        }
    }
    Ok(pending_volumes)
}

fn receive_volume(step: &Step, name: &str, socket: &UnixStream) -> Result<()> {
    let (mut input, mut line) = (BufReader::new(socket), Vec::new());
    input.by_ref().take(HEADER_BYTES_MAX).read_until(b'\n', &mut line).map_err(connection_error)?;
    let header: Header = serde_json::from_slice(&line).map_err(connection_error)?;
    let is_final_pass = matches!(step.pass(), Pass::Final);
    if is_final_pass && !header.is_locked {
        return Err(Error::new(ErrorKind::Unavailable, format!("volume {name} is not locked on the source node")));
    }
    let source_identity = header.identity.map(DataIdentity::from);
    if let Some(source_identity) = &source_identity {
        catalog::check_expected(name, source_identity, step.details.expected.get(name))?;
    }
    let operation = step.open_operation()?;
    let staging_volume = operation.staging(name)?;
    staging_volume.open(&header.labels, &header.options)?;
    receive_tree(&staging_volume.data(), &staging_volume.state(), step.pass(), input, socket, &step.progress)
        .map_err(from_volumes_error)?;
    if is_final_pass {
        identity::update_staged(&staging_volume, |staged_identity| match &source_identity {
            Some(source_identity) => *staged_identity = catalog::moved_identity(source_identity),
            None => staged_identity.predates_ids = true,
        })?;
        staging_volume.mark_complete()?;
    }
    Ok(())
}

/// Copies in both directions. The receiving thread sees any failure as an early end of file.
async fn relay(remote_stream: Box<dyn Duplex>, mut local_socket: tokio::net::UnixStream) {
    let (remote_reader, mut remote_writer) = tokio::io::split(remote_stream);
    let (mut local_reader, mut local_writer) = local_socket.split();
    let download_future = async {
        let mut reader = tokio::io::BufReader::with_capacity(BUFFER_BYTES, remote_reader);
        tokio::io::copy_buf(&mut reader, &mut local_writer).await.ok();
        local_writer.shutdown().await.ok();
    };
    let upload_future = async {
        tokio::io::copy(&mut local_reader, &mut remote_writer).await.ok();
        // Keep draining the receiving thread's writes, so that it goes on to read the error that a failed source has sent.
        tokio::io::copy(&mut local_reader, &mut tokio::io::sink()).await.ok();
    };
    tokio::select! {
        () = download_future => {}
        () = upload_future => {}
    }
    // The source node has disconnected. Discard the receiving thread's writes, so that they neither block nor fail before it has read the
    // remaining data.
    tokio::io::copy(&mut local_reader, &mut tokio::io::sink()).await.ok();
}
