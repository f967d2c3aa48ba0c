//! The wire protocol of the shim's control socket, of the socket to its starter, and between the `exec` helper and its
//! client.
//!
//! A connection to a shim begins with one [`Request`] from the client, a connection to the process behind `exec` with
//! one [`ExecRequest`]; what follows depends on it. Frames: one byte kind, four bytes length (big endian), then that many
//! bytes.
//!
//! | kind | direction | payload |
//! |---|---|---|
//! | `R` | from the client | [`Request`] as JSON, first on every connection to a shim |
//! | `X` | from the client | [`ExecRequest`] as JSON, in as many frames as it needs, the last one empty |
//! | `0` | from the client | standard input; empty means EOF |
//! | `w` | from the client | terminal size: rows, columns, two bytes each, big endian |
//! | `o` | from the client | the client no longer reads the output |
//! | `l` | from the client | the client detaches, and the input stays open |
//! | `t` | from the client | terminate the exec's processes if it disconnects |
//! | `h` | from the client | keepalive of a hold |
//! | `1` `2` | to the client | standard output, standard error |
//! | `b` | to the client | [`ExecStarted`] as JSON: the requested program is running |
//! | `f` | to the client | [`ExecStartError`] as JSON: the requested program did not start |
//! | `k` | to the client | done |
//! | `e` | to the client | refused: the reason as text |
//! | `x` | to the client | [`Ended`] as JSON: the process has exited; a container has also been torn down |

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::kernel::ProcessError;
use crate::kernel::process::ProcessId;
use crate::streams::exec::ExecOptions;

/// Longest payload of a frame, bytes.
pub(crate) const PAYLOAD_MAX: usize = 64 << 10;
const HEADER_LEN: usize = 5;

/// The payload with which the shim answers a freeze request ([`Request::Hold`]) to promise that it will notify the client before thawing
/// the container. The notification is a `REFUSED` frame if the client's keepalives have stopped, and a `DONE` frame otherwise.
pub(crate) const HOLD_TRACKED: &[u8] = b"tracked";

/// The frame types of the control protocol.
pub(crate) mod kind {
    pub(crate) const REQUEST: u8 = b'R';
    pub(crate) const EXEC_REQUEST: u8 = b'X';
    pub(crate) const STDIN: u8 = b'0';
    pub(crate) const STDOUT: u8 = b'1';
    pub(crate) const STDERR: u8 = b'2';
    pub(crate) const WINDOW: u8 = b'w';
    pub(crate) const END_OF_OUTPUT: u8 = b'o';
    pub(crate) const LEAVE: u8 = b'l';
    pub(crate) const TERMINATE_ON_DISCONNECT: u8 = b't';
    pub(crate) const KEEPALIVE: u8 = b'h';
    pub(crate) const EXEC_STARTED: u8 = b'b';
    pub(crate) const EXEC_FAILED: u8 = b'f';
    pub(crate) const DONE: u8 = b'k';
    pub(crate) const REFUSED: u8 = b'e';
    pub(crate) const ENDED: u8 = b'x';
}

/// A client's request to the shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Attaches to the standard streams. The shim sends `ENDED` when the process exits.
    Attach { stdin: bool, stdout: bool, stderr: bool },
    /// The shim replies `ENDED` when the container exits; with `next`, even if it will be restarted.
    Wait { next: bool },
    /// Sends the stop signal, then SIGKILL after the timeout. The shim then replies `ENDED`. A field that is `None` uses the container's
    /// setting.
    Stop {
        signal: Option<i32>,
        timeout: Option<i64>,
        /// The container is removed next, so its exit status need not be synced to disk.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        for_removal: bool,
    },
    /// Sends a signal to the container. The shim replies `DONE`.
    Kill { signal: i32 },
    /// Reads an environment variable that holds a secret. The shim replies `DONE` with the value.
    SecretVariable { name: String },
    /// Freezes the container. The shim replies `DONE`.
    Pause,
    /// Thaws the container. The shim replies `DONE`.
    Unpause,
    /// Freezes the container for as long as the connection is open, and replies `DONE` once it is frozen. An already paused container is
    /// left alone.
    Hold,
    /// Resizes the terminal. The shim replies `DONE`.
    Resize { rows: u16, columns: u16 },
    /// Reloads the restart policy after launch.json has changed. The shim replies `DONE`.
    Reload,
    /// Reloads DNS after the container's networks in launch.json have changed. The shim replies `DONE` with the
    /// [`DnsPorts`](skep_net::DnsPorts) of the container's DNS server, which it keeps from now on.
    Names,
    /// New contents of the in-memory files, concatenated in the file at `source`, which exists until `DONE`. For each changed file, its
    /// signal is sent, if it has one. A file without a size stays unchanged.
    Files { source: PathBuf, sizes: Vec<Option<u64>>, signals: Vec<Option<i32>> },
    /// Sets or renews the container's lease: the shim stops the container at `until_ms`, in milliseconds on `CLOCK_BOOTTIME`. `None`
    /// cancels the lease. The shim replies with a `DONE` frame.
    Lease { until_ms: Option<u64> },
}

/// The request that tells the `exec` helper which process to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    /// The container's first process.
    pub(crate) init: ProcessId,
    pub(crate) options: ExecOptions,
    /// Whether the process runs in the background, as with `exec --detach`. Its standard streams are connected to `/dev/null` or, with a
    /// TTY, to a pseudo-terminal that the helper keeps open.
    pub(crate) detached: bool,
}

/// The `exec` helper's reply after it has successfully started the requested command in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExecStarted {
    /// The exec process, as the host sees it.
    pub(crate) process: ProcessId,
    pub(crate) warnings: Vec<String>,
}

/// Why the requested program did not start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExecStartError {
    /// The command cannot be executed in the container.
    Process(ProcessError),
    /// The container has ended.
    NotRunning,
    /// The container is paused.
    Paused,
    /// Any other error, as a message that includes its causes.
    Other(String),
}

/// The exit status of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ended {
    pub(crate) exit_code: i32,
}

/// The report that a shim sends to its starter, once, as one line of JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StartReport {
    /// The process has started.
    Started { warnings: Vec<String> },
    /// The program failed to start.
    Failed { message: String, exit_code: i32 },
}

/// The single message that a starter sends to a shim. Descriptors are attached in this order: container's lock, starter's mount namespace,
/// attached client, DNS UDP socket, DNS TCP socket, file contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartRequest {
    pub(crate) attach: bool,
    pub(crate) dns: bool,
    pub(crate) restarted: bool,
    /// The size of each of the container's in-memory files, in bytes.
    #[serde(default)]
    pub(crate) files: Vec<u64>,
    /// When the container is stopped unless its lease is renewed, as in [`Request::Lease`].
    #[serde(default)]
    pub(crate) lease_until_ms: Option<u64>,
}

/// A frame ready to be written.
pub(crate) fn encode_frame(frame_kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + payload.len());
    push_frame(&mut bytes, frame_kind, payload);
    bytes
}

/// Appends a frame to a buffer; a payload that is too long becomes several frames.
pub(crate) fn push_frame(buffer: &mut Vec<u8>, frame_kind: u8, payload: &[u8]) {
    let mut remaining_payload = payload;
    loop {
        let (chunk, tail) = remaining_payload.split_at(remaining_payload.len().min(PAYLOAD_MAX));
        buffer.push(frame_kind);
        buffer.extend_from_slice(&(chunk.len() as u32).to_be_bytes());
        buffer.extend_from_slice(chunk);
        remaining_payload = tail;
        if remaining_payload.is_empty() {
            return;
        }
    }
}

/// A frame with a value as JSON.
pub(crate) fn encode_json_frame<T: Serialize>(frame_kind: u8, value: &T) -> Vec<u8> {
    encode_frame(frame_kind, &serde_json::to_vec(value).unwrap_or_default())
}

/// Collects bytes into frames.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    buffer: Vec<u8>,
}

impl Decoder {
    /// Appends received bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next whole frame.
    ///
    /// # Errors
    /// The frame exceeds the maximum length.
    pub(crate) fn next_frame(&mut self) -> io::Result<Option<(u8, Vec<u8>)>> {
        let Some((header, _)) = self.buffer.split_first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        if length > PAYLOAD_MAX {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let frame_kind = header[0];
        if self.buffer.len() < HEADER_LEN + length {
            return Ok(None);
        }
        let payload = self.buffer[HEADER_LEN..HEADER_LEN + length].to_vec();
        self.buffer.drain(..HEADER_LEN + length);
        if self.buffer.is_empty() {
            self.buffer = Vec::new();
        }
        Ok(Some((frame_kind, payload)))
    }
}

/// Appends a JSON value, which may be longer than one frame, as frames of one kind followed by an empty frame.
pub(crate) fn push_chunked_json<T: Serialize>(buffer: &mut Vec<u8>, frame_kind: u8, value: &T) {
    push_frame(buffer, frame_kind, &serde_json::to_vec(value).unwrap_or_default());
    push_frame(buffer, frame_kind, b"");
}

/// Blocks until it has read a JSON value written by [`push_chunked_json`].
pub(crate) fn read_chunked_json<T: serde::de::DeserializeOwned>(
    stream: &mut UnixStream,
    expected_kind: u8,
) -> io::Result<T> {
    let mut text = Vec::new();
    loop {
        match read_frame(stream)? {
            Some((frame_kind, chunk)) if frame_kind == expected_kind && chunk.is_empty() => {
                return Ok(serde_json::from_slice(&text)?);
            }
            Some((frame_kind, chunk)) if frame_kind == expected_kind => text.extend(chunk),
            Some(_) => return Err(io::ErrorKind::InvalidData.into()),
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Reads one frame, waiting for it; `None` at the end of the connection.
pub(crate) fn read_frame(stream: &mut impl Read) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut header = [0; HEADER_LEN];
    let mut bytes_read = 0;
    while bytes_read < HEADER_LEN {
        match stream.read(&mut header[bytes_read..]) {
            Ok(0) => return Ok(None),
            Ok(count) => bytes_read += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if length > PAYLOAD_MAX {
        return Err(io::Error::from(io::ErrorKind::InvalidData));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    Ok(Some((header[0], payload)))
}

/// Sends a frame with a value as JSON.
pub(crate) fn send_json_frame<T: Serialize>(stream: &mut UnixStream, frame_kind: u8, value: &T) -> io::Result<()> {
    stream.write_all(&encode_json_frame(frame_kind, value))
}

/// Sends a request, the first thing on every connection.
pub(crate) fn send_request(stream: &mut UnixStream, request: &Request) -> io::Result<()> {
    send_json_frame(stream, kind::REQUEST, request)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::streams::codec::OutputDecoder;
    use proptest::prelude::*;
    use serde_json::Value;
    use skep_test_support::formats;

    /// A shim runs the release that started its container, while a command may run another release.
    #[test]
    fn shim_control_protocol_is_compatible_across_releases() {
        fn is_understood<T: Serialize + serde::de::DeserializeOwned>(fixture: &Value) {
            let text = fixture.to_string();
            formats::is_written(&formats::read::<T>(&text), &text);
        }
        let fixture: Value = serde_json::from_str(include_str!("../../tests/formats/shim.json")).unwrap();
        fixture["requests"].as_array().unwrap().iter().for_each(is_understood::<Request>);
        is_understood::<skep_net::DnsPorts>(&fixture["names"]);
        is_understood::<Ended>(&fixture["ended"]);
        assert_eq!(encode_frame(kind::REQUEST, b"\"hold\""), b"R\0\0\0\x06\"hold\"");
        let of_client = [kind::STDIN, kind::WINDOW, kind::END_OF_OUTPUT, kind::LEAVE];
        let of_shim = [kind::STDOUT, kind::STDERR, kind::DONE, kind::REFUSED, kind::ENDED];
        assert_eq!((&of_client, &of_shim), (b"0wol", b"12kex"));
    }

    #[test]
    fn oversized_shim_control_frame_is_rejected() {
        let mut decoder = Decoder::default();
        decoder.push(&[b'1', 0xff, 0, 0, 0]);
        assert!(decoder.next_frame().is_err());
    }

    #[test]
    fn chunked_json_longer_than_one_frame_round_trips() {
        let args: Vec<String> = vec!["x".repeat(PAYLOAD_MAX), "y".repeat(PAYLOAD_MAX)];
        let mut bytes = Vec::new();
        push_chunked_json(&mut bytes, kind::EXEC_REQUEST, &args);
        let (mut sender, mut receiver) = UnixStream::pair().unwrap();
        let writer = std::thread::spawn(move || sender.write_all(&bytes));
        assert_eq!(read_chunked_json::<Vec<String>>(&mut receiver, kind::EXEC_REQUEST).unwrap(), args);
        writer.join().unwrap().unwrap();
        assert!(read_chunked_json::<Vec<String>>(&mut receiver, kind::EXEC_REQUEST).is_err());
    }

    /// Frames from any process that holds the socket, fed in one piece and decoded as both a shim and a client do.
    #[test]
    fn hostile_shim_control_frames_are_parsed_or_rejected() {
        let resize = encode_json_frame(kind::REQUEST, &Request::Resize { rows: 24, columns: 80 });
        let input = [
            encode_frame(kind::STDIN, b"text"),
            encode_frame(kind::WINDOW, &[0, 24, 0, 80]),
            encode_frame(kind::LEAVE, b""),
        ]
        .concat();
        let output =
            [encode_frame(kind::STDOUT, b"text"), encode_json_frame(kind::ENDED, &Ended { exit_code: 7 })].concat();
        skep_test_support::fuzz_bytes::each(&[resize, input, output], |bytes| {
            let mut decoder = Decoder::default();
            decoder.push(bytes);
            while let Ok(Some((_, payload))) = decoder.next_frame() {
                assert!(payload.len() <= PAYLOAD_MAX);
                _ = serde_json::from_slice::<Request>(&payload);
            }
            let mut client = OutputDecoder::default();
            client.push(bytes);
            while let Ok(Some(_)) = client.decode() {}
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn shim_control_frames_are_reassembled_from_any_chunk_size(
            payloads in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 0..8),
            cut in 1_usize..64,
        ) {
            let mut bytes = Vec::new();
            for payload in &payloads {
                push_frame(&mut bytes, kind::STDOUT, payload);
            }
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for part in bytes.chunks(cut) {
                decoder.push(part);
                while let Some((_, payload)) = decoder.next_frame().unwrap() {
                    seen.push(payload);
                }
            }
            prop_assert_eq!(seen, payloads);
        }
    }
}
