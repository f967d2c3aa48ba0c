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
use skep_engine::host::streams::{Attachment, DetachKeys};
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
    let prepared_attach = PreparedAttach::new(&node, &id, &params).await?;
    let output_framing = Framing::for_terminal(prepared_attach.has_terminal);
    let on_stdin_eof = prepared_attach.silence;
    let run_session = move |reader| prepared_attach.into_output_stream(reader, on_stdin_eof, output_framing);
    Ok(hijack.respond_and_run_session(output_framing.content_type(version), run_session))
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
    let all_streams = Flag(version < Version(42));
    let resolve_stream_flag = |flag: Flag| Flag(flag.0 || all_streams.0);
    let params = AttachParams {
        stdin: resolve_stream_flag(params.stdin),
        stdout: resolve_stream_flag(params.stdout),
        stderr: resolve_stream_flag(params.stderr),
        ..params
    };
    let prepared_attach = PreparedAttach::new(&node, &id, &params).await?;
    Ok(upgrade.on_upgrade(move |socket| serve_websocket(socket, prepared_attach, version)))
}

async fn serve_websocket(socket: WebSocket, prepared_attach: PreparedAttach, version: Version) {
    let (mut websocket_sink, messages) = socket.split();
    let client_input = messages.filter_map(|message| {
        future::ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Text(text)) => Some(Ok(Bytes::copy_from_slice(text.as_bytes()))),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    let client_input = Box::new(StreamReader::new(Box::pin(client_input)));
    // Closing the websocket detaches the client.
    let mut output_chunks = prepared_attach.into_output_stream(client_input, StdinEofAction::Leaves, Framing::Raw);
    let mut partial_char = Vec::new();
    loop {
        // Cancel safe: a chunk is either received whole or stays in the stream.
        let message = match timeout(LIVENESS_PROBE_INTERVAL, output_chunks.next()).await {
            Ok(Some(Ok(chunk))) => to_websocket_message(chunk, &mut partial_char, version),
            Ok(_) => break,
            Err(_) => Message::Ping(Bytes::new()),
        };
        if websocket_sink.send(message).await.is_err() {
            return;
        }
    }
    websocket_sink.close().await.ok();
}

/// Wraps output in a websocket message: binary, or text before API 1.28. For text, `utf8_buffer` holds the first bytes of a UTF-8 character
/// that is split across chunks.
fn to_websocket_message(output: Bytes, utf8_buffer: &mut Vec<u8>, version: Version) -> Message {
    if version >= Version(28) {
        return Message::Binary(output);
    }
    utf8_buffer.extend_from_slice(&output);
    let invalid_tail = utf8_buffer.utf8_chunks().last().map(|chunk| chunk.invalid()).unwrap_or_default();
    let is_truncated = std::str::from_utf8(invalid_tail).is_err_and(|error| error.error_len().is_none());
    let partial_char = utf8_buffer.split_off(utf8_buffer.len() - if is_truncated { invalid_tail.len() } else { 0 });
    let text = mem::replace(utf8_buffer, partial_char);
    Message::Text(String::from_utf8_lossy(&text).into_owned().into())
}

/// An attach request that is set up but not yet connected to the client.
struct PreparedAttach {
    has_terminal: bool,
    silence: StdinEofAction,
    /// The container's log entries from before the attach request.
    logged: logs::Entries,
    /// The attachment that delivers the container's live output.
    attachment: Option<Attachment>,
    keys: Option<Vec<u8>>,
}

impl PreparedAttach {
    async fn new(node: &Node, id: &str, params: &AttachParams) -> Result<Self> {
        let keys = parse_detach_keys(&params.detach_keys)?;
        // A client that only reads the logs is not attached to stdin.
        let stdin = params.stdin.0 && params.stream.0;
        let selected_streams = Attach { stdin, stdout: params.stdout.0, stderr: params.stderr.0 };
        let attachment = node.engine.attach_ahead(id, selected_streams).await?;
        let log_entries = match params.logs.0 {
            true => {
                let logs_until = Some(Timestamp::now());
                let (stdout, stderr) = (selected_streams.stdout, selected_streams.stderr);
                let options = LogOptions { until: logs_until, stdout, stderr, ..LogOptions::default() };
                node.engine.logs(id, options).await?.boxed()
            }
            false => stream::empty().boxed(),
        };
        Ok(Self {
            has_terminal: attachment.has_terminal,
            silence: StdinEofAction::from_flags(attachment.takes_input, attachment.ends_input),
            logged: log_entries,
            attachment: Some(attachment).filter(|_| params.stream.0),
            keys,
        })
    }

    fn into_output_stream(self, reader: ClientReader, on_stdin_eof: StdinEofAction, framing: Framing) -> OutputChunks {
        let log_frames = self.logged.map(move |entry| match entry {
            Ok(entry) => Ok(framing.encode_frame(logs::to_frame_channel(entry.stream), &entry.line)),
            Err(error) => Err(to_io_error(&error)),
        });
        let Some(attachment) = self.attachment else { return log_frames.boxed() };
        let keys = self.has_terminal.then(|| DetachKeys::new(self.keys.as_deref()));
        log_frames
            .chain(stream_attached_output(
                attachment,
                StdinForwarder { typed: reader, keys, silence: on_stdin_eof },
                framing,
            ))
            .boxed()
    }
}

/// Streams the process's output until it exits or the client detaches. If the container has yet to start, the stream waits for the start
/// and misses no output.
fn stream_attached_output(
    attachment: Attachment,
    forwarder: StdinForwarder,
    framing: Framing,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let output_stream_future = async move {
        let session = match attachment.await_session().await {
            Ok(session) => session,
            Err(error) => return stream::iter([Err(to_io_error(&error))]).left_stream(),
        };
        let input = session.input();
        let wait_for_detach = async move {
            if forwarder.forward_until_detach(&input).await {
                input.send(Input::Leave).await.ok();
            }
        };
        let output_frames = session.outputs().filter_map(move |output| future::ready(frame_output(output, framing)));
        output_frames.take_until(wait_for_detach).right_stream()
    };
    stream::once(output_stream_future).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attach_websocket_switches_from_text_to_binary_messages_at_api_1_28() {
        let messages = |version| {
            let mut rest = Vec::new();
            [&b"a\xc3"[..], b"\xa4\xff", b"b"]
                .map(|piece| to_websocket_message(piece.into(), &mut rest, Version(version)))
        };
        assert_eq!(messages(27), ["a", "\u{e4}\u{fffd}", "b"].map(|text| Message::Text(text.into())));
        assert_eq!(messages(28), [&b"a\xc3"[..], b"\xa4\xff", b"b"].map(|piece| Message::Binary(piece.into())));
    }
}
