//! `system dial-stdio`: relays the standard streams to the Engine API. `docker -H ssh://HOST` runs it on HOST.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::context::{self, Node};
use crate::install::servers::DIAL_STDIO_SOCKET;

const START_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn relay_stdio_to_api(node: &Node) -> Result<i32> {
    let socket = connect_or_start_api(node)?;
    let (input, sender) = (File::from(io::stdin().as_fd().try_clone_to_owned()?), socket.try_clone()?);
    let forward_stdin = move || {
        // Ignore errors here. If the API has stopped reading, its response gives the reason.
        copy_without_splice(&input, &sender).ok();
        sender.shutdown(Shutdown::Write).ok();
    };
    thread::Builder::new().spawn(forward_stdin)?;
    match copy_without_splice(&socket, &File::from(io::stdout().as_fd().try_clone_to_owned()?)) {
        Err(error) if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
            Err(error.into())
        }
        _ => Ok(0),
    }
}

/// Copies through a buffer: `io::copy` uses splice(2), which holds the pipe's lock while it waits for the socket.
fn copy_without_splice(mut reader: impl Read, mut writer: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(()),
            length => writer.write_all(&buffer[..length])?,
        }
    }
}

/// Connects to the host's API. If none runs, starts one that only root can use and that exits when it is idle. All connections of a
/// client have to reach the same process, which keeps its exec sessions.
fn connect_or_start_api(node: &Node) -> Result<UnixStream> {
    let run_root = &node.engine().roots().run_root;
    let (public_socket, private_socket) = (run_root.join("docker.sock"), run_root.join(DIAL_STDIO_SOCKET));
    match UnixStream::connect(&public_socket) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            bail!(
                "permission denied for {}: log in as root, or as a member of the group docker",
                public_socket.display()
            )
        }
        Err(_) => {}
        Ok(socket) => return Ok(socket),
    }
    if let Ok(socket) = UnixStream::connect(&private_socket) {
        return Ok(socket);
    }
    node.engine().require_root()?;
    let mut api_command = Command::new(context::current_binary()?);
    api_command
        .args(node.child_process_flags())
        .args(["api", "--idle=1m", "--mode=0600"])
        .arg(format!("--listen=unix://{}", private_socket.display()));
    api_command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).current_dir("/").process_group(0);
    // If two commands each start an API process, the second process exits.
    drop(api_command.spawn().context("cannot start `skep api`")?);
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match UnixStream::connect(&private_socket) {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(10)),
            result => return result.context("the Engine API did not start: run `skep api` to see why"),
        }
    }
}
