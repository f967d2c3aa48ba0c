//! `skep remote`: serves one client on stdin and stdout. Its command ends with the connection.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, geteuid};
use skep_client::message::{self, Control, DISPLAY_VARIABLES, GREETING, PROTOCOL, Request, Start};
use skep_client::{Connection, Stream, VERSION};
use skep_engine::swarm::nodes::ListNodes;

use super::stdio::{self, Terminals};
use crate::context::{self, Node};
use crate::{docker_host, failure};

/// How long a manager has to answer before the client tries the next one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

struct Supervision {
    is_connected: bool,
    has_images: bool,
}

enum Event {
    Control(Control),
    Disconnected,
    ImagesRequested,
    /// The command has exited, and is not yet reaped, so its process ID is still safe to signal.
    Exited,
}

/// Implements `skep remote`.
pub(crate) fn serve(node: &Node) -> Result<i32> {
    // With an SSH forced command, `SSH_ORIGINAL_COMMAND` holds the command that the client tried to run.
    let is_other_command = std::env::var("SSH_ORIGINAL_COMMAND").is_ok_and(|command| !command.contains("skep remote"));
    ensure!(!is_other_command && !io::stdin().is_terminal(), "`skep remote` serves only `skep -H ssh://HOST COMMAND`");
    if !geteuid().is_root() {
        let error =
            Command::new("sudo").arg("-n").arg(context::current_binary()?).args(std::env::args_os().skip(1)).exec();
        return Err(error).context("swarm commands need root, and sudo cannot be started");
    }
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    output.write_all(format!("{GREETING}{PROTOCOL} {VERSION}\n").as_bytes())?;
    let connection = Connection::new(io::stdin(), output);
    let mut control_stream = connection.open()?;
    let stdio_streams = [connection.open()?, connection.open()?, connection.open()?];
    loop {
        match message::receive(&mut control_stream) {
            Ok(Control::Probe) => {
                message::send(&mut control_stream, &probe(node).map_err(|error| failure::format_error_chain(&error)))?;
            }
            Ok(Control::Start(start_request)) => {
                return run_session(node, connection, control_stream, stdio_streams, start_request);
            }
            Ok(_) => bail!("the client sent no command"),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => return Ok(1),
            Err(error) => return Err(error).context("cannot read the client's command"),
        }
    }
}

fn probe(node: &Node) -> Result<()> {
    let node_query = async { Ok(node.engine().swarm().await?.list_nodes(&ListNodes::default()).await.map(drop)?) };
    context::block_on_current_thread(async {
        tokio::time::timeout(PROBE_TIMEOUT, node_query)
            .await
            .ok()
            .context("its agent does not answer, or reaches no leader")?
    })
}

fn run_session(
    node: &Node,
    connection: Connection,
    control_stream: Stream,
    streams: [Stream; 3],
    start_request: Start,
) -> Result<i32> {
    let socket_name = format!("skep-remote-{:032x}", rand::random::<u128>());
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&socket_name)?)?;
    let (mut child, terminals) =
        start_command(node, &socket_name, &start_request, streams).context("cannot start the command")?;
    let pid = Pid::from_raw(child.id() as i32);
    let (sender, events) = mpsc::channel();
    watch(control_stream.clone(), pid, &sender);
    thread::spawn(move || {
        if let Err(error) = relay_requests(&listener, pid, &start_request.arguments, &connection, &sender) {
            eprintln!("Error: cannot relay the command's requests: {error}");
            sender.send(Event::Disconnected).ok();
        }
    });
    let Supervision { is_connected, has_images } = supervise(pid, &terminals, &events)?;
    let status = child.wait()?;
    if has_images && !status.success() {
        super::images::remove_unfinished(node);
    }
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    // The client closes the connection when it has all the output.
    let is_output_delivered = is_connected
        && message::send(control_stream, &code).is_ok()
        && events.iter().any(|event| matches!(event, Event::Disconnected));
    Ok(i32::from(!is_output_delivered))
}

/// Passes the client's events on until the command has exited, and ends the command when the client is gone.
fn supervise(command_pid: Pid, terminals: &Terminals, events: &Receiver<Event>) -> Result<Supervision> {
    let mut state = Supervision { is_connected: true, has_images: false };
    loop {
        match events.recv()? {
            Event::Control(Control::Signal(name)) => kill(command_pid, name.parse::<Signal>()?)?,
            Event::Control(Control::Resize(rows, columns)) => {
                terminals.resize(rows, columns)?;
                kill(command_pid, Signal::SIGWINCH)?;
            }
            Event::ImagesRequested => state.has_images = true,
            Event::Disconnected | Event::Control(_) => {
                state.is_connected = false;
                // Use SIGKILL, because `service attach` would forward any other signal to the task.
                kill(command_pid, Signal::SIGKILL)?;
            }
            Event::Exited => return Ok(state),
        }
    }
}

fn start_command(
    node: &Node,
    socket_name: &str,
    start_request: &Start,
    stdio_streams: [Stream; 3],
) -> Result<(Child, Terminals)> {
    let [stdin, stdout, stderr] = stdio_streams;
    let mut command = Command::new(context::current_binary()?);
    command.args(node.child_process_flags()).args(["remote", "--socket", socket_name]).current_dir("/");
    docker_host::force_local_target(&mut command);
    for name in DISPLAY_VARIABLES {
        // Reject values that are paths, because `TZ` can also name a file.
        let is_plain_name = |value: &&String| !value.contains("..") && !value.starts_with(['/', ':']);
        command.envs(start_request.variables.get(name).filter(is_plain_name).map(|value| (name, value)));
    }
    let mut terminals = Terminals::default();
    let (parent_end, input) = terminals.open_stream(start_request.terminals[0], true)?;
    thread::spawn(move || stdio::forward_input(stdin, parent_end));
    let mut open_output = |stream: Stream, is_terminal| {
        let (parent_end, child_end) = terminals.open_stream(is_terminal, false)?;
        // Ignore the error, because a pty reports its end as one. When the client stops reading, the command gets a broken pipe.
        thread::spawn(move || skep_client::copy(parent_end, stream).ok());
        io::Result::Ok(child_end)
    };
    let output = open_output(stdout, start_request.terminals[1])?;
    let error_output = if start_request.merges_output {
        output.try_clone()?
    } else {
        open_output(stderr, start_request.terminals[2])?
    };
    terminals.resize(start_request.size.0, start_request.size.1)?;
    Ok((command.stdin(input).stdout(output).stderr(error_output).spawn()?, terminals))
}

/// Turns the client's messages and the command's exit into events.
fn watch(mut control_stream: Stream, command_pid: Pid, events: &Sender<Event>) {
    let (message_sender, exit_sender) = (events.clone(), events.clone());
    thread::spawn(move || {
        while let Ok(message) = message::receive(&mut control_stream) {
            message_sender.send(Event::Control(message)).ok();
        }
        message_sender.send(Event::Disconnected).ok();
    });
    thread::spawn(move || {
        while waitid(Id::Pid(command_pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) == Err(nix::Error::EINTR) {}
        exit_sender.send(Event::Exited).ok();
    });
}

/// Sends the command-line arguments over the child process's first connection, and relays each later connection to the remote client.
fn relay_requests(
    listener: &UnixListener,
    command_pid: Pid,
    arguments: &[String],
    connection: &Connection,
    events: &Sender<Event>,
) -> io::Result<()> {
    // Accept only connections from the command's PID, because any process can connect to an abstract socket.
    let accept_connection = || loop {
        let (socket, _) = listener.accept()?;
        if getsockopt(&socket, sockopt::PeerCredentials)?.pid() == command_pid.as_raw() {
            return io::Result::Ok(socket);
        }
    };
    message::send(accept_connection()?, arguments)?;
    loop {
        let (socket, connection, events) = (accept_connection()?, connection.clone(), events.clone());
        // Ignore errors here, because the child command reports a failed request itself.
        thread::Builder::new().spawn(move || relay_request(&socket, &connection, &events).ok())?;
    }
}

fn relay_request(socket: &UnixStream, connection: &Connection, events: &Sender<Event>) -> io::Result<()> {
    let request: Request = message::receive(socket)?;
    if matches!(request, Request::Images) {
        events.send(Event::ImagesRequested).ok();
    }
    let mut stream = connection.open()?;
    message::send(&mut stream, &request)?;
    skep_client::relay(&stream, socket, UnixStream::shutdown);
    Ok(())
}
