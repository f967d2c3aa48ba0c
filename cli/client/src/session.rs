//! Runs one command: chooses a manager, and relays output and signals until the command ends.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use signal_hook::consts::{SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};

use crate::destination::Destination;
use crate::local::Local;
use crate::message::{self, Control};
use crate::ssh::Ssh;
use crate::terminal::{self, Blocking, RawMode};
use crate::{Connection, Invocation, Stream, copy, signals};

/// The signals that go to the command. SIGHUP keeps its disposition, so that `nohup` works.
const FORWARDED: [(i32, &str); 5] =
    [(SIGINT, "SIGINT"), (SIGQUIT, "SIGQUIT"), (SIGTERM, "SIGTERM"), (SIGUSR1, "SIGUSR1"), (SIGUSR2, "SIGUSR2")];
/// The timeout of an SSH login. It is long enough to type a passphrase or confirm a host key.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);

/// An event that another thread reports to the main thread.
pub(crate) enum Event {
    /// The result of the SSH login to the host with this index.
    Connected(usize, Result<Option<Link>>),
    Signal(i32),
    /// Switch the terminal into or out of raw mode, and send the response on the stream.
    RawTerminal(bool, Stream),
    OutputEnded(io::Result<()>),
    Exited(io::Result<i32>),
    /// Something failed on this machine.
    Failed(anyhow::Error),
}

/// A multiplexed connection to a swarm manager, with the four streams that the manager opens first: control, stdin, stdout and stderr.
pub(crate) struct Link {
    connection: Connection,
    control: Stream,
    stdio: [Stream; 3],
}

enum Login {
    Ready(Ssh, Link),
    Interrupted(i32),
}

struct Session {
    sender: Sender<Event>,
    events: Receiver<Event>,
}

/// Runs the command on the first host that is a working manager, and returns its exit code. A command that has started is never
/// repeated on another host. `skep_command` is the command that runs the full skep program here, if there is one.
///
/// # Errors
/// No host can run the command, the connection is lost, or the command's input or output fails.
pub fn run(invocation: &Invocation, skep_command: Option<Vec<OsString>>) -> Result<i32> {
    let (hosts, arguments) = (invocation.destinations()?, invocation.arguments()?);
    let (sender, events) = mpsc::channel();
    let session = Session { sender: sender.clone(), events };
    let watched_signals = FORWARDED.into_iter().map(|(signal, _)| signal).chain([SIGWINCH]);
    signals::watch(watched_signals, move |signal| drop(sender.send(Event::Signal(signal))))?;
    for (index, destination) in hosts.iter().enumerate() {
        match session.log_in(destination, index, index + 1 < hosts.len()) {
            Ok(Login::Interrupted(signal)) => return Ok(128 + signal),
            Ok(Login::Ready(ssh, manager_link)) => {
                let connection = manager_link.connection.clone();
                let client_state = Arc::new(Local::new(
                    arguments,
                    skep_command,
                    manager_link.stdio[0].clone(),
                    session.sender.clone(),
                ));
                let command_result = session.run_command(manager_link, &client_state, &destination.host);
                connection.close("the command has ended");
                client_state.wait_for_cleanup();
                ssh.wait();
                return command_result;
            }
            Err(error) if hosts.len() == 1 => bail!("cannot use {}: {error:#}", destination.host),
            Err(error) => crate::warn(&format!("cannot use {}: {error:#}", destination.host)),
        }
    }
    bail!("none of the {} hosts can be used, so the command did not run", hosts.len())
}

impl Session {
    fn spawn(&self, work: impl FnOnce() -> Event + Send + 'static) {
        let sender = self.sender.clone();
        thread::spawn(move || drop(sender.send(work())));
    }

    /// Logs in to a host over SSH. With `should_probe`, also checks that the host is a working manager. The last host is not probed,
    /// because running the command there gives a more precise error.
    fn log_in(&self, destination: &Destination, index: usize, should_probe: bool) -> Result<Login> {
        let (mut ssh, wait_for_greeting) = Ssh::start(destination)?;
        let establish_link =
            move || wait_for_greeting()?.map(|connection| Link::accept(connection, should_probe)).transpose();
        self.spawn(move || Event::Connected(index, establish_link()));
        loop {
            match self.events.recv_timeout(LOGIN_TIMEOUT).ok().context("the login took more than two minutes")? {
                Event::Connected(host_index, manager_link) if host_index == index => {
                    let manager_link = manager_link?.ok_or_else(|| ssh.explain_exit())?;
                    return Ok(Login::Ready(ssh, manager_link));
                }
                Event::Signal(signal) if signal != SIGWINCH => return Ok(Login::Interrupted(signal)),
                _ => {}
            }
        }
    }

    fn run_command(&self, manager_link: Link, client_state: &Arc<Local>, host: &str) -> Result<i32> {
        let Link { connection, control: mut control_stream, stdio: [_, stdout, stderr] } = manager_link;
        let start_message = Control::Start(terminal::describe(client_state.arguments().to_vec()));
        message::send(&mut control_stream, &start_message).map_err(|error| connection_lost(host, &error))?;
        self.spawn(move || forward_output(stdout, io::stdout()));
        self.spawn(move || forward_output(stderr, io::stderr()));
        let exit_stream = control_stream.clone();
        self.spawn(move || Event::Exited(message::receive(exit_stream)));
        let (request_connection, client_state) = (connection.clone(), Arc::clone(client_state));
        thread::spawn(move || client_state.serve_requests(&request_connection));
        self.wait_for_exit(&connection, &mut control_stream, host)
    }

    fn wait_for_exit(&self, connection: &Connection, control_stream: &mut Stream, host: &str) -> Result<i32> {
        let (mut exit_code, mut open_outputs, mut raw_mode) = (None, 2, None);
        let connection_lost_error = |error: io::Error| connection_lost(host, &error);
        loop {
            match self.events.recv()? {
                Event::Signal(signal) if signal != SIGWINCH && (exit_code.is_some() || connection.is_stalled()) => {
                    return Ok(128 + signal);
                }
                Event::Signal(signal) => forward_signal(control_stream, signal),
                Event::RawTerminal(is_raw, stream) => {
                    drop(raw_mode.take());
                    raw_mode = is_raw.then(RawMode::enter).transpose().context("cannot set up the terminal")?;
                    message::send(stream, &Ok::<(), String>(())).ok();
                }
                Event::OutputEnded(outcome) => outcome.map(|()| open_outputs -= 1).map_err(connection_lost_error)?,
                Event::Exited(outcome) => exit_code = Some(outcome.map_err(connection_lost_error)?),
                Event::Failed(error) => return Err(error),
                Event::Connected(..) => {}
            }
            if let (Some(exit_code), 0) = (exit_code, open_outputs) {
                return Ok(exit_code);
            }
        }
    }
}

impl Link {
    fn accept(connection: Connection, should_probe: bool) -> Result<Self> {
        let mut control_stream = connection.accept()?;
        let stdio = [connection.accept()?, connection.accept()?, connection.accept()?];
        if should_probe {
            message::send(&mut control_stream, &Control::Probe)?;
            message::receive::<Result<(), String>>(&mut control_stream)?.map_err(anyhow::Error::msg)?;
        }
        Ok(Self { connection, control: control_stream, stdio })
    }
}

fn forward_signal(control_stream: &mut Stream, signal: i32) {
    let (rows, columns) = terminal::size();
    let name = FORWARDED.iter().find(|(number, _)| *number == signal).map(|(_, name)| (*name).to_owned());
    // The thread that reads this stream reports a lost connection.
    message::send(control_stream, &name.map_or(Control::Resize(rows, columns), Control::Signal)).ok();
}

fn forward_output(mut stream: Stream, output: impl AsFd) -> Event {
    match copy(&mut stream, Blocking(output)) {
        // Closing the stream passes the broken pipe on to the remote command.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Event::OutputEnded(Ok(())),
        Err(error) if error.raw_os_error().is_some() => Event::Failed(anyhow!("cannot write the output: {error}")),
        copy_result => Event::OutputEnded(copy_result),
    }
}

fn connection_lost(host: &str, cause: &io::Error) -> anyhow::Error {
    anyhow!(
        "lost the connection to {host}: {cause}. A change that the swarm has already accepted goes on, so check its \
         state before you repeat the command"
    )
}
