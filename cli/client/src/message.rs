//! The messages between the client and a manager: JSON, preceded by its length.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::SocketAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The protocol version, which must be equal on both ends. Raise it with any incompatible change of the frames, the messages or the project
/// bundle.
pub const PROTOCOL: u32 = 1;
/// The prefix of the first line that `skep remote` prints, followed by the protocol number and skep's version. That line has the same
/// format in all protocol versions.
pub const GREETING: &str = "skep-remote-protocol ";
/// The maximum size in bytes of one message or file sent between the remote client and a swarm manager.
pub const BYTES_MAX: usize = 64 << 20;
/// The client's environment variables that affect how output is displayed.
pub const DISPLAY_VARIABLES: [&str; 3] = ["NO_COLOR", "TERM", "TZ"];

/// A message that the client sends on the control stream.
#[derive(Serialize, Deserialize)]
pub enum Control {
    /// Asks whether the host is a working swarm manager. The response is a `Result<(), String>`.
    Probe,
    /// Runs the command on the manager. The response is its exit code.
    Start(Start),
    /// The terminal's new rows and columns.
    Resize(u16, u16),
    /// A signal for the command, by name, because the numbers differ between systems.
    Signal(String),
}

/// A command, and the standard streams that it should see.
#[derive(Serialize, Deserialize)]
pub struct Start {
    /// The command line, without the program's name and `--host`.
    pub arguments: Vec<String>,
    /// The variables in [`DISPLAY_VARIABLES`] that are set.
    pub variables: BTreeMap<String, String>,
    /// Which of stdin, stdout and stderr are terminals.
    pub terminals: [bool; 3],
    /// The terminal's rows and columns.
    pub size: (u16, u16),
    /// Whether stdout and stderr are the same file. They then share a stream, which keeps their order.
    pub merges_output: bool,
}

/// The first message on a stream that the remote command opens to the client. The response is a `Result<T, String>`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Start forwarding stdin.
    Stdin,
    /// Put the terminal into raw mode, or restore it.
    RawTerminal(bool),
    /// Requests the value of an environment variable of the client, if it is set.
    Variable(String),
    /// Read the beginning of a file. The response is a byte count, followed by that many bytes.
    ReadFile {
        /// The file's path as written on the command line.
        path: String,
        /// The most bytes to read.
        limit: usize,
    },
    /// Replace a file with one that only its owner can read.
    WriteFile {
        /// The file's path as written on the command line.
        path: String,
        /// The number of bytes that follow.
        size: usize,
    },
    /// Asks the client to load the Compose files of the named stack, and to send the project serialized as a `Bundle`.
    Project(StackFiles, String),
    /// Requests the output of `stack config`. If the boolean is true, variables are not interpolated.
    StackConfig(StackFiles, bool),
    /// The [`Login`] for a registry and a repository, if there is one.
    Credentials(String, String),
    /// Asks the client to listen on an address. The response is the bound address.
    Listen(SocketAddr),
    /// Wait for a connection to a bound address. The stream then carries that connection.
    Accept(SocketAddr),
    /// Starts an image transfer. The stream then carries the protocol of [`crate::images`].
    Images,
}

/// The flags that select a stack's files.
#[derive(Debug, Serialize, Deserialize)]
pub struct StackFiles {
    /// The Compose files given with `--compose-file`.
    pub files: Vec<String>,
    /// The env files given with `--env-file`.
    pub env_files: Vec<String>,
    /// The profiles enabled with `--profile`.
    pub profiles: Vec<String>,
}

/// The credentials for a registry. The fields have the names of Docker's `config.json`.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Login {
    /// The user name.
    pub username: String,
    /// The password or access token.
    pub password: String,
    /// A refresh token, or empty.
    #[serde(rename = "identitytoken")]
    pub identity_token: String,
    /// A bearer token, or empty.
    #[serde(rename = "registrytoken")]
    pub registry_token: String,
}

/// Writes one message.
///
/// # Errors
/// The message is too large, or the stream fails.
pub fn send<T: Serialize + ?Sized>(mut stream: impl Write, message: &T) -> io::Result<()> {
    let mut bytes = vec![0; 4];
    serde_json::to_writer(&mut bytes, message)?;
    let length = check_size(bytes.len() - 4)? as u32;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    stream.write_all(&bytes)
}

/// Reads one message, and nothing beyond it.
///
/// # Errors
/// The message is too large or invalid, or the stream ends or fails.
pub fn receive<T: DeserializeOwned>(mut stream: impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    Ok(serde_json::from_slice(&receive_bytes(stream, u32::from_be_bytes(length) as usize)?)?)
}

/// Reads a payload of exactly `size` bytes from the stream. The size comes from the preceding protocol message.
///
/// # Errors
/// `size` exceeds the limit, or the stream ends or fails.
pub fn receive_bytes(mut stream: impl Read, size: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; check_size(size)?];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn check_size(size: usize) -> io::Result<usize> {
    match size <= BYTES_MAX {
        true => Ok(size),
        false => Err(io::Error::other(format!("{size} bytes exceed the limit of {} MiB for --host", BYTES_MAX >> 20))),
    }
}
