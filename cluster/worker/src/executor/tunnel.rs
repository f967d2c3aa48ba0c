//! The node's end of a tunnel from a manager into a task's container: exec, attach, port forwarding and file copy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use skep_cluster_model::executor::{Attended, Duplex, OpenedTunnel, TunnelOpenError};
use skep_cluster_model::{LOOPBACK_ONLY, PORT_REFUSED, Task, TunnelEnd, TunnelProgram};
use skep_common::blocking::try_blocking;
use skep_common::error::chain_of;
use skep_runtime::{Attach, ContainerDetails, Error, ExecOptions, Owner, Peer, Placement, Session};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use super::{ExecutorState, run_on_blocking_pool};

/// The timeout for connecting to a process in a container.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a tunnel into a task's container.
pub(super) async fn open_container_tunnel(
    executor: &Arc<ExecutorState>,
    task: &Arc<Task>,
    tunnel_end: &TunnelEnd,
) -> Result<OpenedTunnel, TunnelOpenError> {
    let (executor, task, tunnel_end) = (Arc::clone(executor), Arc::clone(task), tunnel_end.clone());
    let open_future = run_on_blocking_pool(move || {
        let Some(id) = executor.find_task_container(&task)? else {
            return Ok(Err(tunnel_open_error("the task has no container", 1)));
        };
        Ok(match tunnel_end {
            TunnelEnd::Program(exec_spec) => exec_in_container(&executor, &id, exec_spec),
            TunnelEnd::Attach { stdin } => {
                let attach_options = Attach { stdin, stdout: true, stderr: true };
                executor
                    .runtime
                    .attach(&id, attach_options)
                    .map(TunnelTarget::session)
                    .map_err(|error| from_runtime_error(&error))
            }
            TunnelEnd::Port(port) => connect_to_container_port(&executor, &id, port),
            TunnelEnd::CopyOut { path, follow_link } => {
                spawn_copy_thread(move |mut socket| executor.runtime.copy_out(&id, &path, follow_link, &mut socket))
            }
            TunnelEnd::CopyIn { path, within: into_directory } => spawn_copy_thread(move |mut socket| {
                let destination_mode = if into_directory { Placement::Within } else { Placement::Onto };
                executor.runtime.copy_in(&id, &path, destination_mode, Owner::OfArchive, &mut socket)
            }),
            TunnelEnd::Examination { .. } => Err(tunnel_open_error("diagnostics apply to a node, not to a task", 1)),
        })
    });
    let target = open_future.await.map_err(|error| tunnel_open_error(&error.to_string(), 1))??;
    target
        .into_opened()
        .map_err(|error| tunnel_open_error(&format!("cannot watch the container's streams: {error}"), 1))
}

/// The opened tunnel target, before it is registered with the async runtime.
enum TunnelTarget {
    Session(Box<Session>),
    /// A TCP connection to a port in the container, and warnings about the server that listens on it.
    Port(TcpStream, Vec<String>),
    Copy(StdUnixStream, CopyResult),
    /// A detached exec, which has no stream.
    Nothing,
}

/// A tunnel with no process attached.
fn tunnel_without_process(stream: Box<dyn Duplex>) -> OpenedTunnel {
    OpenedTunnel { stream, program: None, terminal: false, takes_input: false, warnings: Vec::new() }
}

impl TunnelTarget {
    fn session(session: Session) -> Self {
        Self::Session(Box::new(session))
    }

    fn into_opened(self) -> io::Result<OpenedTunnel> {
        Ok(match self {
            Self::Session(session) => {
                let (terminal, takes_input) = (session.has_terminal(), session.takes_input());
                let warnings = session.warnings().to_vec();
                let (socket, peer) = session.into_parts();
                let stream = Box::new(tokio::net::UnixStream::from_std(socket)?);
                OpenedTunnel {
                    program: Some(Arc::new(SessionProcess(peer))),
                    terminal,
                    takes_input,
                    warnings,
                    ..tunnel_without_process(stream)
                }
            }
            Self::Port(socket, warnings) => {
                OpenedTunnel { warnings, ..tunnel_without_process(Box::new(tokio::net::TcpStream::from_std(socket)?)) }
            }
            Self::Copy(socket, copy_result) => tunnel_without_process(Box::new(CopyStream {
                socket: tokio::net::UnixStream::from_std(socket)?,
                copying: Some(copy_result),
            })),
            Self::Nothing => tunnel_without_process(Box::new(tokio::io::empty())),
        })
    }
}

/// The result of a file copy on a blocking thread.
type CopyResult = oneshot::Receiver<skep_runtime::Result<()>>;

/// Runs `work`, a blocking file copy into or out of a container, on a dedicated thread. A Unix socket pair carries the data between that
/// thread and the tunnel.
fn spawn_copy_thread(
    work: impl FnOnce(StdUnixStream) -> skep_runtime::Result<()> + Send + 'static,
) -> Result<TunnelTarget, TunnelOpenError> {
    let socketpair_error = |error: io::Error| tunnel_open_error(&format!("socketpair: {error}"), 1);
    let (tunnel_socket, thread_socket) = StdUnixStream::pair().map_err(socketpair_error)?;
    tunnel_socket.set_nonblocking(true).map_err(socketpair_error)?;
    let (result_sender, result_receiver) = oneshot::channel();
    // The thread exits once the other end of its socket is closed.
    let spawn_result =
        std::thread::Builder::new().name("copying".to_owned()).spawn(move || result_sender.send(work(thread_socket)));
    spawn_result.map_err(|error| tunnel_open_error(&format!("cannot start a thread: {error}"), 1))?;
    Ok(TunnelTarget::Copy(tunnel_socket, result_receiver))
}

/// An archive stream. If the copy failed, it ends with that error.
struct CopyStream {
    socket: tokio::net::UnixStream,
    /// `None` once the copy's result is known.
    copying: Option<CopyResult>,
}

impl AsyncRead for CopyStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer)).ok();
        let Some(copy_result) = self.copying.as_mut().filter(|_| buffer.filled().len() == filled_before) else {
            return Poll::Ready(Ok(()));
        };
        let outcome = ready!(Pin::new(copy_result).poll(cx));
        self.copying = None;
        Poll::Ready(match outcome {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(io::Error::other(chain_of(&error))),
            Err(_) => Err(io::Error::other("the copy was interrupted")),
        })
    }
}

impl AsyncWrite for CopyStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The process at the other end of a session.
struct SessionProcess(Peer);

#[async_trait]
impl Attended for SessionProcess {
    async fn signal(&self, number: i32) {
        let signal_target = self.0.clone();
        if let Err(error) = try_blocking(move || Ok(signal_target.signal(number)?)).await {
            tracing::debug!(%error, number, "cannot forward the signal to the container process");
        }
    }
}

fn exec_in_container(
    executor: &ExecutorState,
    container_id: &str,
    program: TunnelProgram,
) -> Result<TunnelTarget, TunnelOpenError> {
    let options = ExecOptions {
        args: program.args,
        env: program.env,
        user: program.user,
        working_dir: program.working_dir,
        tty: program.tty,
        terminal_size: program.terminal_size,
        stdin: program.stdin,
        privileged: program.privileged,
        hangs_up: true,
        id: None,
    };
    match program.detached {
        true => executor.runtime.exec_detached(container_id, &options).map(|()| TunnelTarget::Nothing),
        false => executor.runtime.exec(container_id, &options).map(TunnelTarget::session),
    }
    .map_err(|error| from_runtime_error(&error))
}

/// Connects to a port inside the container: at the address that HTTP proxies use, and then on the loopback interface. The
/// leader's route probe reads the warning and the exit code.
fn connect_to_container_port(executor: &ExecutorState, id: &str, port: u16) -> Result<TunnelTarget, TunnelOpenError> {
    let ContainerDetails { state, sandbox, .. } =
        executor.runtime.details(id).map_err(|error| from_runtime_error(&error))?;
    let route_target = sandbox.and_then(|sandbox| {
        let is_ingress =
            |network: &str| executor.assigned_network(network).is_some_and(|network_info| network_info.ingress);
        Some(sandbox.route_target(sandbox.endpoints.iter().find(|endpoint| is_ingress(endpoint.network.as_str()))?))
    });
    let init_process = state
        .init
        .filter(|_| state.status.is_active())
        .ok_or_else(|| from_runtime_error(&Error::NotRunning(id.into())))?;
    let namespace = format!("/proc/{}/ns/net", init_process.pid);
    let connect_to = |address: IpAddr| TcpStream::connect_timeout(&SocketAddr::from((address, port)), CONNECT_TIMEOUT);
    let try_connect = || {
        let route_attempt = route_target.map(|address| connect_from_loopback(address, port));
        let is_refused = matches!(&route_attempt, Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused);
        let stream = match route_attempt {
            Some(Ok(stream)) => stream,
            route_attempt => connect_to(Ipv4Addr::LOCALHOST.into()).or_else(|error| {
                connect_to(Ipv6Addr::LOCALHOST.into()).map_err(|_| route_attempt.and_then(Result::err).unwrap_or(error))
            })?,
        };
        stream.set_nonblocking(true)?;
        let warnings = Vec::from_iter(is_refused.then(|| LOOPBACK_ONLY.to_owned()));
        stream.set_nodelay(true).map(|()| TunnelTarget::Port(stream, warnings))
    };
    let connect_result = skep_net::in_namespace(Path::new(&namespace), try_connect);
    let connect_result = connect_result.map_err(|error| tunnel_open_error(&chain_of(&error), 1))?;
    connect_result.map_err(|error| {
        let exit_code = if error.kind() == io::ErrorKind::ConnectionRefused { PORT_REFUSED } else { 1 };
        tunnel_open_error(&format!("cannot connect to port {port} in the container: {error}"), exit_code)
    })
}

/// Connects to a local address from 127.0.0.1, the client address that a server expects for a forwarded port.
fn connect_from_loopback(address: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(CONNECT_TIMEOUT))?;
    rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    rustix::net::connect(&socket, &SocketAddr::from((address, port)))?;
    Ok(socket.into())
}

fn from_runtime_error(error: &Error) -> TunnelOpenError {
    tunnel_open_error(&chain_of(error), error.exit_code())
}

fn tunnel_open_error(message: &str, exit_code: i32) -> TunnelOpenError {
    TunnelOpenError { message: message.to_owned(), exit_code }
}
