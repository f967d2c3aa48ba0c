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
use skep_cluster::executor::{Attended, CannotOpen, Duplex, Opened};
use skep_cluster::model::{Task, TunnelEnd, TunnelProgram};
use skep_runtime::{Attach, Error, ExecOptions, Owner, Peer, Placement, Session};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use super::{Machine, blocking};
use crate::blocking::aside;
use crate::error::chain_of;

/// A program in a container that does not answer a connection within this time is not there.
const CONNECT: Duration = Duration::from_secs(10);

/// Opens something in the container of a task.
pub(super) async fn open(machine: &Arc<Machine>, task: &Arc<Task>, end: &TunnelEnd) -> Result<Opened, CannotOpen> {
    let (machine, task, end) = (Arc::clone(machine), Arc::clone(task), end.clone());
    let opened = blocking(move || {
        let Some(id) = machine.container_of(&task)? else { return Ok(Err(refusal("the task has no container", 1))) };
        Ok(match end {
            TunnelEnd::Program(program) => execute(&machine, &id, program),
            TunnelEnd::Attach { stdin } => {
                let attach = Attach { stdin, stdout: true, stderr: true };
                machine.runtime.attach(&id, attach).map(Way::session).map_err(|error| of_runtime(&error))
            }
            TunnelEnd::Port(port) => connect(&machine, &id, port).map(Way::Port),
            TunnelEnd::CopyOut { path, follow_link } => {
                copying(move |mut socket| machine.runtime.copy_out(&id, &path, follow_link, &mut socket))
            }
            TunnelEnd::CopyIn { path, within } => copying(move |mut socket| {
                let placement = if within { Placement::Within } else { Placement::Onto };
                machine.runtime.copy_in(&id, &path, placement, Owner::OfArchive, &mut socket)
            }),
            TunnelEnd::Examination { .. } => Err(refusal("diagnostics apply to a node, not to a task", 1)),
        })
    });
    let way = opened.await.map_err(|error| refusal(&error.to_string(), 1))??;
    way.opened().map_err(|error| refusal(&format!("cannot watch the container's streams: {error}"), 1))
}

/// What was opened, before the async runtime has it.
enum Way {
    Session(Box<Session>),
    Port(TcpStream),
    Copy(StdUnixStream, Copying),
    /// A detached exec, which has no stream.
    Nothing,
}

/// Without a program at its end.
fn plain(stream: Box<dyn Duplex>) -> Opened {
    Opened { stream, program: None, terminal: false, takes_input: false, warnings: Vec::new() }
}

impl Way {
    fn session(session: Session) -> Self {
        Self::Session(Box::new(session))
    }

    fn opened(self) -> io::Result<Opened> {
        Ok(match self {
            Self::Session(session) => {
                let (terminal, takes_input) = (session.has_terminal(), session.takes_input());
                let warnings = session.warnings().to_vec();
                let (socket, peer) = session.into_parts();
                let stream = Box::new(tokio::net::UnixStream::from_std(socket)?);
                Opened { program: Some(Arc::new(Program(peer))), terminal, takes_input, warnings, ..plain(stream) }
            }
            Self::Port(socket) => plain(Box::new(tokio::net::TcpStream::from_std(socket)?)),
            Self::Copy(socket, copying) => plain(Box::new(CopyStream {
                socket: tokio::net::UnixStream::from_std(socket)?,
                copying: Some(copying),
            })),
            Self::Nothing => plain(Box::new(tokio::io::empty())),
        })
    }
}

/// Files being copied on a thread that blocks.
type Copying = oneshot::Receiver<skep_runtime::Result<()>>;

/// Copies on a thread of its own, at the other end of a socket.
fn copying(work: impl FnOnce(StdUnixStream) -> skep_runtime::Result<()> + Send + 'static) -> Result<Way, CannotOpen> {
    let failed = |error: io::Error| refusal(&format!("socketpair: {error}"), 1);
    let (near, far) = StdUnixStream::pair().map_err(failed)?;
    near.set_nonblocking(true).map_err(failed)?;
    let (done, copied) = oneshot::channel();
    // Without its socket's other end, it comes to an end by itself.
    let begun = std::thread::Builder::new().name("copying".to_owned()).spawn(move || done.send(work(far)));
    begun.map_err(|error| refusal(&format!("cannot start a thread: {error}"), 1))?;
    Ok(Way::Copy(near, copied))
}

/// An archive stream. If the copy failed, it ends with that error.
struct CopyStream {
    socket: tokio::net::UnixStream,
    /// `None` once its end is known.
    copying: Option<Copying>,
}

impl AsyncRead for CopyStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer)).ok();
        let Some(copying) = self.copying.as_mut().filter(|_| buffer.filled().len() == before) else {
            return Poll::Ready(Ok(()));
        };
        let outcome = ready!(Pin::new(copying).poll(cx));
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

/// The program at the other end of a session.
struct Program(Peer);

#[async_trait]
impl Attended for Program {
    async fn signal(&self, number: i32) {
        let peer = self.0.clone();
        if let Err(error) = aside(move || Ok(peer.signal(number)?)).await {
            tracing::debug!(%error, number, "signal not passed on");
        }
    }
}

fn execute(machine: &Machine, id: &str, program: TunnelProgram) -> Result<Way, CannotOpen> {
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
        true => machine.runtime.exec_detached(id, &options).map(|()| Way::Nothing),
        false => machine.runtime.exec(id, &options).map(Way::session),
    }
    .map_err(|error| of_runtime(&error))
}

/// Connects to a port inside the container: its programs may listen on its loopback only.
fn connect(machine: &Machine, id: &str, port: u16) -> Result<TcpStream, CannotOpen> {
    let (_, state) = machine.runtime.record(id).map_err(|error| of_runtime(&error))?;
    let init =
        state.init.filter(|_| state.status.is_active()).ok_or_else(|| of_runtime(&Error::NotRunning(id.into())))?;
    let namespace = format!("/proc/{}/ns/net", init.pid);
    let to = |address: IpAddr| TcpStream::connect_timeout(&SocketAddr::from((address, port)), CONNECT);
    let connecting = || {
        let stream =
            to(Ipv4Addr::LOCALHOST.into()).or_else(|error| to(Ipv6Addr::LOCALHOST.into()).map_err(|_| error))?;
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true).map(|()| stream)
    };
    let connected = skep_net::in_namespace(Path::new(&namespace), connecting);
    let connected = connected.map_err(|error| refusal(&chain_of(&error), 1))?;
    connected.map_err(|error| refusal(&format!("cannot connect to port {port} in the container: {error}"), 1))
}

fn of_runtime(error: &Error) -> CannotOpen {
    refusal(&chain_of(error), error.exit_code())
}

fn refusal(message: &str, exit_code: i32) -> CannotOpen {
    CannotOpen { message: message.to_owned(), exit_code }
}
