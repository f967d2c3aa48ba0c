//! `/containers/ID/attach`: attaches to a container's main process, whether it is running or about to be started.

use std::{future, io, mem};

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{SinkExt, Stream, StreamExt};
use jiff::Timestamp;
use serde::Deserialize;
use skep_engine::streams::{Attachment, DetachKeys};
use skep_runtime::{Attach, Input, LogOptions};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::logs;
use super::session::{StdinEofAction, StdinForwarder, frame_output, parse_detach_keys, to_io_error};
use crate::Node;
use crate::failure::Result;
use crate::frames::Framing;
use crate::hijack::{ClientReader, Hijack, LIVENESS_PROBE_INTERVAL};
use crate::query::{Flag, IgnoredBody, Query};
use crate::version::Version;

/// The output stream sent to a client.
type OutputChunks = BoxStream<'static, io::Result<Bytes>>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AttachParams {
    logs: Flag,
    stream: Flag,
    stdin: Flag,
    stdout: Flag,
    stderr: Flag,
    #[serde(rename = "detachKeys")]
    detach_keys: String,
}

/// `POST /containers/ID/attach`
pub(super) async fn attach_to_container(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<AttachParams>,
    request: Request,
) -> Result<Response> {
    let (hijack, IgnoredBody) = Hijack::read_request(request).await?;
    let attached = PreparedAttach::new(&node, &id, &params).await?;
    let framing = Framing::for_terminal(attached.has_terminal);
    let silence = attached.silence;
    let connected = move |typed| attached.into_output_stream(typed, silence, framing);
    Ok(hijack.respond_and_run_session(framing.content_type(version), connected))
}

/// `GET /containers/ID/attach/ws`: stdout and stderr in one stream, in the order the process writes them.
pub(super) async fn attach_websocket(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<AttachParams>,
    upgrade: WebSocketUpgrade,
) -> Result<Response> {
    // Before API 1.42, a client could not select streams.
    let all = Flag(version < Version(42));
    let or_all = |flag: Flag| Flag(flag.0 || all.0);
    let params = AttachParams {
        stdin: or_all(params.stdin),
        stdout: or_all(params.stdout),
        stderr: or_all(params.stderr),
        ..params
    };
    let attached = PreparedAttach::new(&node, &id, &params).await?;
    Ok(upgrade.on_upgrade(move |socket| serve_websocket(socket, attached, version)))
}

async fn serve_websocket(socket: WebSocket, attached: PreparedAttach, version: Version) {
    let (mut sink, messages) = socket.split();
    let typed = messages.filter_map(|message| {
        future::ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Text(text)) => Some(Ok(Bytes::copy_from_slice(text.as_bytes()))),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    let typed = Box::new(StreamReader::new(Box::pin(typed)));
    // Closing the websocket detaches the client.
    let mut pieces = attached.into_output_stream(typed, StdinEofAction::Leaves, Framing::Raw);
    let mut rest = Vec::new();
    loop {
        // Cancel safe: a chunk is either received whole or stays in the stream.
        let message = match timeout(LIVENESS_PROBE_INTERVAL, pieces.next()).await {
            Ok(Some(Ok(piece))) => to_websocket_message(piece, &mut rest, version),
            Ok(_) => break,
            Err(_) => Message::Ping(Bytes::new()),
        };
        if sink.send(message).await.is_err() {
            return;
        }
    }
    sink.close().await.ok();
}

/// Wraps output in a websocket message: binary, or text before API 1.28. For text, `rest` buffers a UTF-8 character
/// split across chunks.
fn to_websocket_message(piece: Bytes, rest: &mut Vec<u8>, version: Version) -> Message {
    if version >= Version(28) {
        return Message::Binary(piece);
    }
    rest.extend_from_slice(&piece);
    let end = rest.utf8_chunks().last().map(|chunk| chunk.invalid()).unwrap_or_default();
    let is_cut = std::str::from_utf8(end).is_err_and(|error| error.error_len().is_none());
    let partial_char = rest.split_off(rest.len() - if is_cut { end.len() } else { 0 });
    let text = mem::replace(rest, partial_char);
    Message::Text(String::from_utf8_lossy(&text).into_owned().into())
}

/// An attach request that is set up but not yet connected to the client.
struct PreparedAttach {
    has_terminal: bool,
    silence: StdinEofAction,
    /// Logged output so far.
    logged: logs::Entries,
    /// Live output from now on.
    attachment: Option<Attachment>,
    keys: Option<Vec<u8>>,
}

impl PreparedAttach {
    async fn new(node: &Node, id: &str, params: &AttachParams) -> Result<Self> {
        let keys = parse_detach_keys(&params.detach_keys)?;
        // A client that only reads the logs is not attached to stdin.
        let stdin = params.stdin.0 && params.stream.0;
        let streams = Attach { stdin, stdout: params.stdout.0, stderr: params.stderr.0 };
        let attachment = node.engine.attach_ahead(id, streams).await?;
        let logged = match params.logs.0 {
            true => {
                let until = Some(Timestamp::now());
                let (stdout, stderr) = (streams.stdout, streams.stderr);
                let options = LogOptions { until, stdout, stderr, ..LogOptions::default() };
                node.engine.logs(id, options).await?.boxed()
            }
            false => stream::empty().boxed(),
        };
        Ok(Self {
            has_terminal: attachment.has_terminal,
            silence: StdinEofAction::from_flags(attachment.takes_input, attachment.ends_input),
            logged,
            attachment: Some(attachment).filter(|_| params.stream.0),
            keys,
        })
    }

    fn into_output_stream(self, reader: ClientReader, on_stdin_eof: StdinEofAction, framing: Framing) -> OutputChunks {
        let logged = self.logged.map(move |entry| match entry {
            Ok(entry) => Ok(framing.encode_frame(logs::to_frame_channel(entry.stream), &entry.line)),
            Err(error) => Err(to_io_error(&error)),
        });
        let Some(attachment) = self.attachment else { return logged.boxed() };
        let keys = self.has_terminal.then(|| DetachKeys::new(self.keys.as_deref()));
        logged
            .chain(stream_attached_output(
                attachment,
                StdinForwarder { typed: reader, keys, silence: on_stdin_eof },
                framing,
            ))
            .boxed()
    }
}

/// Streams the process's output until it exits or the client detaches. If the container has yet to start, the stream
/// begins with its first byte.
fn stream_attached_output(
    attachment: Attachment,
    forwarder: StdinForwarder,
    framing: Framing,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let started = async move {
        let session = match attachment.await_session().await {
            Ok(session) => session,
            Err(error) => return stream::iter([Err(to_io_error(&error))]).left_stream(),
        };
        let input = session.input();
        let detached = async move {
            if forwarder.forward_until_detach(&input).await {
                input.send(Input::Leave).await.ok();
            }
        };
        let pieces = session.outputs().filter_map(move |output| future::ready(frame_output(output, framing)));
        pieces.take_until(detached).right_stream()
    };
    stream::once(started).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attach_websocket_sends_text_before_api_1_28_and_binary_since() {
        let messages = |version| {
            let mut rest = Vec::new();
            [&b"a\xc3"[..], b"\xa4\xff", b"b"]
                .map(|piece| to_websocket_message(piece.into(), &mut rest, Version(version)))
        };
        assert_eq!(messages(27), ["a", "\u{e4}\u{fffd}", "b"].map(|text| Message::Text(text.into())));
        assert_eq!(messages(28), [&b"a\xc3"[..], b"\xa4\xff", b"b"].map(|piece| Message::Binary(piece.into())));
    }
}
