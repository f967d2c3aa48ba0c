//! Exec, attach, port forwarding and file copy for a task's container, tunnelled to the node that runs it.
//!
//! A task is named SERVICE, SERVICE.SLOT, SERVICE.NODE (for a global service), or as `service ps` names it. SERVICE alone selects the
//! running task in the lowest slot.

use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use futures::future::BoxFuture;
use skep_cluster_model::tunnel::{Signals, Tunnel};
use skep_cluster_model::{TunnelEnd, TunnelProgram};
use skep_common::blocking::try_blocking;
use skep_runtime::{ExecOptions, FarEnd, Session};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};

/// A session with a process in a task's container.
pub struct TaskSession {
    /// The exec or attach session, which has the same interface as a session with a local container.
    pub session: Session,
    /// Warnings from starting the process.
    pub warnings: Vec<String>,
    /// Relays the session's data while it is polled; ends after the session.
    pub carrying: BoxFuture<'static, ()>,
}

impl Swarm {
    /// Runs a process in a task's container. The process gets a hangup if the session ends without detaching.
    ///
    /// # Errors
    /// The command cannot be run, with Docker's message and exit code; [`ErrorKind::NotFound`], [`ErrorKind::Conflict`] if no
    /// such task is running, [`ErrorKind::Unavailable`] if its node is unreachable.
    pub async fn exec_in_task(&self, task: &str, options: ExecOptions) -> Result<TaskSession> {
        let process_spec = to_tunnel_program(options, false);
        session_over_tunnel(self.client().open_tunnel(task, TunnelEnd::Program(process_spec)).await?)
    }

    /// As [`Swarm::exec_in_task`], but the process and its children are ended if the session ends without detaching.
    ///
    /// # Errors
    /// Same errors as [`Swarm::exec_in_task`].
    pub async fn exec_in_task_until_disconnect(&self, task: &str, options: ExecOptions) -> Result<TaskSession> {
        let mut tunnel = self.client().open_tunnel(task, TunnelEnd::Program(to_tunnel_program(options, false))).await?;
        let delivery = tunnel.first_delivery();
        let mut task_session = session_over_tunnel(tunnel)?;
        task_session.session.terminate_on_disconnect()?;
        // Wait until the node has that request, because a disconnect discards what is in transit.
        tokio::select! {
            () = delivery => {}
            () = &mut task_session.carrying => task_session.carrying = std::future::ready(()).boxed(),
        }
        Ok(task_session)
    }

    /// Runs a detached process in a task's container.
    ///
    /// # Errors
    /// Same errors as [`Swarm::exec_in_task`].
    pub async fn exec_in_task_detached(&self, task: &str, options: ExecOptions) -> Result<()> {
        let process_spec = to_tunnel_program(options, true);
        let tunnel = self.client().open_tunnel(task, TunnelEnd::Program(process_spec)).await?;
        Ok(tunnel.relay_bytes(tokio::io::empty()).await?)
    }

    /// Attaches to the streams of a task's main process.
    ///
    /// # Errors
    /// As [`Swarm::exec_in_task`].
    pub async fn attach_to_task(&self, task: &str, stdin: bool) -> Result<TaskSession> {
        session_over_tunnel(self.client().open_tunnel(task, TunnelEnd::Attach { stdin }).await?)
    }

    /// Connects to a TCP port within the container of a task.
    ///
    /// # Errors
    /// As [`Swarm::exec_in_task`]; [`ErrorKind::Conflict`] if no process listens on the port.
    pub async fn connect_to_task(&self, task: &str, port: u16) -> Result<Tunnel> {
        Ok(self.client().open_tunnel(task, TunnelEnd::Port(port)).await?)
    }

    /// Copies files out of a task's container: `unpack_archive` gets a tar archive whose first entry is `path`. With
    /// `follow_link`, a symbolic link at `path` is followed.
    ///
    /// # Errors
    /// The errors of [`Swarm::exec_in_task`] and of `unpack_archive`.
    pub async fn copy_from_task<T: Send + 'static>(
        &self,
        task: &str,
        path: &str,
        follow_link: bool,
        unpack_archive: impl FnOnce(UnixStream) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let remote_end = TunnelEnd::CopyOut { path: path.to_owned(), follow_link };
        copy_over_tunnel(self.client().open_tunnel(task, remote_end).await?, unpack_archive).await
    }

    /// Copies files into a task's container: `pack_archive` writes a tar archive. Its first entry is extracted as `path`; with
    /// `into_directory`, everything is extracted into that directory.
    ///
    /// # Errors
    /// The errors of [`Swarm::exec_in_task`] and of `pack_archive`.
    pub async fn copy_to_task<T: Send + 'static>(
        &self,
        task: &str,
        path: &str,
        into_directory: bool,
        pack_archive: impl FnOnce(UnixStream) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let remote_end = TunnelEnd::CopyIn { path: path.to_owned(), within: into_directory };
        copy_over_tunnel(self.client().open_tunnel(task, remote_end).await?, pack_archive).await
    }
}

/// Reads or writes an archive on a thread at the local end of a tunnel.
async fn copy_over_tunnel<T: Send + 'static>(
    tunnel: Tunnel,
    transfer_archive: impl FnOnce(UnixStream) -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    let (blocking_socket, async_socket) = blocking_and_async_socket_pair()?;
    let mut archive_task = pin!(try_blocking(move || {
        let archive_result = transfer_archive(blocking_socket);
        archive_result.map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))
    }));
    let mut relay_future = pin!(tunnel.relay_bytes(async_socket));
    // Cancel safe: the other future is still polled afterwards, unless it has no work left.
    tokio::select! {
        carried = &mut relay_future => {
            // A remote error is the cause of any local one, so report it first.
            carried?;
            archive_task.await
        }
        archive_result = &mut archive_task => {
            let archive_result = archive_result?;
            relay_future.await?;
            Ok(archive_result)
        }
    }
}

/// A socket pair with one blocking and one async end.
fn blocking_and_async_socket_pair() -> Result<(UnixStream, tokio::net::UnixStream)> {
    let to_error = |source| skep_runtime::Error::System { call: "socketpair", source };
    let (blocking_socket, async_socket) = UnixStream::pair().map_err(to_error)?;
    async_socket.set_nonblocking(true).map_err(to_error)?;
    Ok((blocking_socket, tokio::net::UnixStream::from_std(async_socket).map_err(to_error)?))
}

fn to_tunnel_program(options: ExecOptions, detached: bool) -> TunnelProgram {
    TunnelProgram {
        args: options.args,
        env: options.env,
        user: options.user,
        working_dir: options.working_dir,
        tty: options.tty,
        terminal_size: options.terminal_size,
        stdin: options.stdin && !detached,
        privileged: options.privileged,
        detached,
    }
}

/// Creates a session over a tunnel that carries the session protocol.
fn session_over_tunnel(tunnel: Tunnel) -> Result<TaskSession> {
    let (blocking_socket, async_socket) = blocking_and_async_socket_pair()?;
    let (error_sender, error_receiver) = channel();
    let remote_end = RemoteTaskEnd { signals: tunnel.signals(), broken: Mutex::new(error_receiver) };
    let open_response = tunnel.opened.clone();
    let remote_session =
        Session::remote(blocking_socket, Arc::new(remote_end), open_response.terminal, open_response.takes_input)?;
    let relay_future = async move {
        if let Err(error) = tunnel.relay_bytes(async_socket).await {
            // The session may already have ended.
            let _ = error_sender.send(error.to_string());
        }
    };
    Ok(TaskSession { session: remote_session, warnings: open_response.warnings, carrying: relay_future.boxed() })
}

/// The session's remote end, on the task's node.
#[derive(Debug)]
struct RemoteTaskEnd {
    signals: Signals,
    /// Why the tunnel broke.
    broken: Mutex<Receiver<String>>,
}

impl FarEnd for RemoteTaskEnd {
    fn signal(&self, number: i32) -> skep_runtime::Result<()> {
        self.signals.send(number);
        Ok(())
    }

    fn after_hang_up(&self) -> skep_runtime::Result<i32> {
        let error_receiver = self.broken.lock().unwrap_or_else(PoisonError::into_inner);
        let reason = error_receiver
            .recv()
            .unwrap_or_else(|_| "the process that supervised it on its node was killed".to_owned());
        Err(skep_runtime::Error::Refused(format!("lost the connection to the process: {reason}")))
    }
}
