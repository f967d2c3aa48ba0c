//! The node's side of a one-off task: its container runs only while its client's tunnel is open.
//!
//! The agent tracks the clients that are attached to one-off tasks only in memory. After a restart it has no attached clients, so it stops
//! the one-off containers that are still running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_cluster_model::executor::{Attended, ExecutorError, OpenedTunnel, TunnelOpenError};
use skep_cluster_model::{Task, TaskId};
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result, chain_of};
use skep_runtime::{Ahead, Attach, Peer, Runtime, Session};
use tokio::sync::watch;

use super::ExecutorState;

/// How long the created container of a one-off task waits for its client to attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an attached client waits for the one-off task's container to start. The leader gives up on the tunnel after a minute.
const START_TIMEOUT: Duration = Duration::from_secs(55);

/// The attached clients by task, each with the outcome of the start once that is known.
#[derive(Clone, Default)]
pub(super) struct OneOffClients(watch::Sender<BTreeMap<TaskId, Option<Result<(), String>>>>);

impl OneOffClients {
    /// Waits until a client has attached to the one-off task, then starts the container by awaiting `start_future`. The result of the start
    /// is also sent to that client.
    pub(super) async fn start_for_client(
        &self,
        task: &TaskId,
        start_future: impl Future<Output = Result<(), ExecutorError>>,
    ) -> Result<(), ExecutorError> {
        if tokio::time::timeout(ATTACH_TIMEOUT, self.wait_until_attached_is(task, true)).await.is_err() {
            return Err(ExecutorError::Fatal("no client has attached to the one-off task".to_owned()));
        }
        let start_result = start_future.await.map_err(|error| error.to_string());
        self.0.send_modify(|clients| {
            clients.entry(task.clone()).and_modify(|client| *client = Some(start_result.clone()));
        });
        // The client has received the error, so there is no retry.
        start_result.map_err(ExecutorError::Fatal)
    }

    pub(super) fn is_attached(&self, task: &TaskId) -> bool {
        self.0.borrow().contains_key(task)
    }

    pub(super) async fn wait_until_attached_is(&self, task: &TaskId, is_attached: bool) {
        self.0.subscribe().wait_for(|clients| clients.contains_key(task) == is_attached).await.ok();
    }

    async fn wait_for_start(&self, task: &TaskId) -> Option<Result<(), String>> {
        let mut receiver = self.0.subscribe();
        let start_results = receiver.wait_for(|start_results| start_results.get(task) != Some(&None)).await.ok()?;
        start_results.get(task)?.clone()
    }
}

/// A client's entry in [`OneOffClients`]. The tunnel owns it, and drops it when it closes.
struct Attachment {
    clients: OneOffClients,
    task: TaskId,
    peer: Option<Peer>,
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.clients.0.send_modify(|clients| drop(clients.remove(&self.task)));
    }
}

#[async_trait]
impl Attended for Attachment {
    async fn signal(&self, number: i32) {
        let Some(peer) = self.peer.clone() else { return };
        if let Err(error) = try_blocking(move || Ok(peer.signal(number)?)).await {
            tracing::debug!(%error, number, "cannot forward the signal to the one-off task");
        }
    }
}

/// Attaches the client to the task's created container, and waits until the task's controller has started the container.
pub(super) async fn attach_and_start(
    executor: &Arc<ExecutorState>,
    task: &TaskId,
    container: String,
    stdin: bool,
) -> Result<OpenedTunnel, TunnelOpenError> {
    let error = match open_tunnel(executor, task, container.clone(), stdin).await {
        Ok(tunnel) => return Ok(tunnel),
        Err(error) => error,
    };
    let runtime = executor.runtime.clone();
    let exit_code = try_blocking(move || Ok(runtime.record(&container)?.1.exit_code)).await;
    Err(TunnelOpenError { message: chain_of(&error), exit_code: exit_code.unwrap_or(1).max(1) })
}

async fn open_tunnel(executor: &ExecutorState, task: &TaskId, container: String, stdin: bool) -> Result<OpenedTunnel> {
    let (runtime, clients) = (executor.runtime.clone(), &executor.one_off_clients);
    let attach_options = Attach { stdin, stdout: true, stderr: true };
    let Ahead::Awaited(pending_attach) =
        try_blocking(move || Ok(runtime.attach_ahead(&container, attach_options)?)).await?
    else {
        return Err(Error::conflict("the one-off task has lost its client, and is stopping"));
    };
    clients.0.send_modify(|clients| drop(clients.insert(task.clone(), None)));
    let attachment = Attachment { clients: clients.clone(), task: task.clone(), peer: None };
    let start_timeout_error = || Error::conflict("the node did not start the task in time");
    let start_result = tokio::time::timeout(START_TIMEOUT, clients.wait_for_start(task)).await;
    start_result.ok().flatten().ok_or_else(start_timeout_error)?.map_err(Error::conflict)?;
    to_tunnel(pending_attach.accept()?.ok_or_else(start_timeout_error)?, attachment)
}

fn to_tunnel(session: Session, mut attachment: Attachment) -> Result<OpenedTunnel> {
    let (terminal, takes_input) = (session.has_terminal(), session.takes_input());
    let (socket, peer) = session.into_parts();
    attachment.peer = Some(peer);
    let stream = tokio::net::UnixStream::from_std(socket)
        .map_err(|source| skep_runtime::Error::System { call: "epoll_ctl", source })?;
    let (stream, warnings) = (Box::new(stream), Vec::new());
    Ok(OpenedTunnel { stream, program: Some(Arc::new(attachment)), terminal, takes_input, warnings })
}

/// Fails if one of the task's volumes is missing. Creating it would give the task an empty volume instead of the service's data.
pub(super) fn require_existing_volumes(runtime: &Runtime, task: &Task) -> Result<(), ExecutorError> {
    task.spec.data_mounts().try_for_each(|mount| {
        runtime.volumes().get(&mount.source).map(drop).map_err(|error| {
            ExecutorError::Fatal(format!("{}: use --volumes none to run without it", chain_of(&error)))
        })
    })
}
