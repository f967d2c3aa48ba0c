//! Gives commands access to the user's files, environment variables, credentials and ports. With `--host`, the command runs on a manager
//! while those resources are on the client's machine. Each access then connects to the parent `skep remote` process, which relays the
//! request to the client.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::{self, UnixStream};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use serde::de::DeserializeOwned;
use skep_client::message::{self, Login, Request, StackFiles};
use skep_common::input::{self, FILE_BYTES_MAX};
use skep_compose::{Bundle, Loaded, Project};
use skep_image::Credentials;

use crate::args::stack::FileFlags;

/// The socket of `skep remote`, in the process that runs a client's command.
pub(super) static PARENT: OnceLock<net::SocketAddr> = OnceLock::new();
/// Whether the remote client's command has `--with-registry-auth`.
pub(super) static WITH_REGISTRY_AUTH: AtomicBool = AtomicBool::new(false);

/// Whether this process runs the command of a remote client.
pub(crate) fn is_active() -> bool {
    PARENT.get().is_some()
}

pub(crate) fn uses_client_credentials() -> bool {
    WITH_REGISTRY_AUTH.load(Ordering::Relaxed)
}

/// Sends a request and its body. Returns the response, and the stream for any data that follows it.
fn exchange<T: DeserializeOwned>(request: &Request, body: &[u8]) -> io::Result<(T, UnixStream)> {
    let mut stream = UnixStream::connect_addr(PARENT.get().ok_or(io::ErrorKind::NotConnected)?)?;
    let send_result = message::send(&stream, request).and_then(|()| stream.write_all(body));
    let response: Result<T, String> = send_result
        .and_then(|()| message::receive(&stream))
        .map_err(|error| io::Error::other(format!("no valid answer from the client: {error}")))?;
    Ok((response.map_err(io::Error::other)?, stream))
}

pub(super) fn call<T: DeserializeOwned>(request: &Request) -> io::Result<T> {
    Ok(exchange(request, &[])?.0)
}

/// Reads a file that the user has named, with or without `--host`, and refuses one of more than `limit` bytes.
pub(crate) fn read_file(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    let bytes = read_beginning(path, limit + 1)?;
    input::check_size(&bytes, limit)?;
    Ok(bytes)
}

/// Reads the first `limit` bytes of such a file.
pub(crate) fn read_beginning(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    if is_active() {
        let (size, stream) = exchange(&Request::ReadFile { path: path.as_ref().display().to_string(), limit }, &[])?;
        return message::receive_bytes(stream, size);
    }
    input::read(std::fs::File::open(path)?.take(limit as u64), limit)
}

/// Reads a text file that the user has named, with or without `--host`.
pub(crate) fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(input::decode(&read_file(path, FILE_BYTES_MAX)?)?.into_owned())
}

/// Reads one of the user's environment variables, from the client under `--host` and locally otherwise.
#[allow(clippy::disallowed_methods, reason = "variables are read before anything is changed")]
pub(crate) fn read_variable(name: &str) -> Option<String> {
    if !is_active() {
        return std::env::var(name).ok();
    }
    // If the client cannot be queried, the command must not continue as if the environment variable were unset.
    call(&Request::Variable(name.to_owned())).unwrap_or_else(|error| {
        eprintln!("Error: cannot read the variable {name}: {error}");
        std::process::exit(1)
    })
}

/// Replaces a file on the client with one that only its owner can read.
pub(crate) fn write_private_file(path: &Path, bytes: &[u8]) -> Result<()> {
    Ok(exchange::<()>(&Request::WriteFile { path: path.display().to_string(), size: bytes.len() }, bytes).map(drop)?)
}

/// Requests the remote client to load a stack's Compose files, and prints the warnings.
pub(crate) fn load_stack_project(flags: &FileFlags, name: &str) -> Result<Project> {
    let Loaded { project, warnings } =
        call::<Bundle>(&Request::Project(stack_files(flags), name.to_owned()))?.unpack()?;
    ensure!(project.name == name, "the client sent the stack {}, not {name}", project.name);
    crate::commands::compose::project::print_warnings(&warnings);
    Ok(project)
}

pub(super) fn stack_files(flags: &FileFlags) -> StackFiles {
    StackFiles { files: flags.compose_file.clone(), env_files: flags.env_file.clone(), profiles: flags.profile.clone() }
}

/// The client's credentials for a repository.
pub(crate) fn find_credentials(registry: &str, repository: &str) -> Result<Option<Credentials>, String> {
    let request = Request::Credentials(registry.to_owned(), repository.to_owned());
    let none_if_empty = |token: String| (!token.is_empty()).then_some(token);
    Ok(call::<Option<Login>>(&request).map_err(|error| error.to_string())?.map(|login| Credentials {
        username: login.username,
        password: login.password,
        identity_token: none_if_empty(login.identity_token),
        registry_token: none_if_empty(login.registry_token),
    }))
}

/// Turns raw mode on or off on the client's terminal, to match this process's terminal. Does nothing without `--host`.
pub(crate) fn set_raw_terminal(is_raw: bool) -> io::Result<()> {
    if is_active() { call(&Request::RawTerminal(is_raw)) } else { Ok(()) }
}

/// Asks the remote client to listen on an address, and returns the address that it bound.
pub(crate) fn listen(address: SocketAddr) -> io::Result<SocketAddr> {
    call(&Request::Listen(address))
}

/// Waits for a connection to an address that [`listen`] has returned.
pub(crate) fn accept(address: SocketAddr) -> io::Result<UnixStream> {
    Ok(exchange::<()>(&Request::Accept(address), &[])?.1)
}

/// Opens a stream to [`skep_client::images`]. A lost connection is reported as end of file.
pub(crate) fn open_image_stream() -> Result<UnixStream> {
    Ok(exchange::<()>(&Request::Images, &[])?.1)
}
