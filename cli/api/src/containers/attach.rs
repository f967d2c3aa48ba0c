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
use super::session::{Silence, Typist, cut_off, keys, shown};
use crate::Node;
use crate::failure::Result;
use crate::frames::Framing;
use crate::hijack::{Hijack, LOOK_AGAIN, Typed};
use crate::query::{Flag, Ignored, Query};
use crate::version::Version;

/// What a client is sent.
type Pieces = BoxStream<'static, io::Result<Bytes>>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Asked {
    logs: Flag,
    stream: Flag,
    stdin: Flag,
    stdout: Flag,
    stderr: Flag,
    #[serde(rename = "detachKeys")]
    detach_keys: String,
}

/// `POST /containers/ID/attach`
pub(super) async fn attach(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(asked): Query<Asked>,
    request: Request,
) -> Result<Response> {
    let (hijack, Ignored) = Hijack::after(request).await?;
    let attached = Attached::new(&node, &id, &asked).await?;
    let framing = Framing::of_terminal(attached.has_terminal);
    let silence = attached.silence;
    let connected = move |typed| attached.pieces(typed, silence, framing);
    Ok(hijack.connect(framing.content_type(version), connected))
}

/// `GET /containers/ID/attach/ws`: both outputs in one, as the program writes them.
pub(super) async fn attach_websocket(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(asked): Query<Asked>,
    upgrade: WebSocketUpgrade,
) -> Result<Response> {
    // Before API 1.42, a client could not select streams.
    let all = Flag(version < Version(42));
    let or_all = |flag: Flag| Flag(flag.0 || all.0);
    let asked =
        Asked { stdin: or_all(asked.stdin), stdout: or_all(asked.stdout), stderr: or_all(asked.stderr), ..asked };
    let attached = Attached::new(&node, &id, &asked).await?;
    Ok(upgrade.on_upgrade(move |socket| talk(socket, attached, version)))
}

async fn talk(socket: WebSocket, attached: Attached, version: Version) {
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
    let mut pieces = attached.pieces(typed, Silence::Leaves, Framing::Raw);
    let mut rest = Vec::new();
    loop {
        // Cancel safe: a piece is taken as a whole, or left.
        let message = match timeout(LOOK_AGAIN, pieces.next()).await {
            Ok(Some(Ok(piece))) => message(piece, &mut rest, version),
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
fn message(piece: Bytes, rest: &mut Vec<u8>, version: Version) -> Message {
    if version >= Version(28) {
        return Message::Binary(piece);
    }
    rest.extend_from_slice(&piece);
    let end = rest.utf8_chunks().last().map(|chunk| chunk.invalid()).unwrap_or_default();
    let is_cut = std::str::from_utf8(end).is_err_and(|error| error.error_len().is_none());
    let begun = rest.split_off(rest.len() - if is_cut { end.len() } else { 0 });
    let text = mem::replace(rest, begun);
    Message::Text(String::from_utf8_lossy(&text).into_owned().into())
}

/// An attach request that is set up but not yet connected to the client.
struct Attached {
    has_terminal: bool,
    silence: Silence,
    /// Logged output so far.
    said: logs::Entries,
    /// Live output from now on.
    ahead: Option<Attachment>,
    keys: Option<Vec<u8>>,
}

impl Attached {
    async fn new(node: &Node, id: &str, asked: &Asked) -> Result<Self> {
        let keys = keys(&asked.detach_keys)?;
        // A client that only reads the logs is not attached to stdin.
        let stdin = asked.stdin.0 && asked.stream.0;
        let wanted = Attach { stdin, stdout: asked.stdout.0, stderr: asked.stderr.0 };
        let ahead = node.engine.attach_ahead(id, wanted).await?;
        let said = match asked.logs.0 {
            true => {
                let until = Some(Timestamp::now());
                let (stdout, stderr) = (wanted.stdout, wanted.stderr);
                let options = LogOptions { until, stdout, stderr, ..LogOptions::default() };
                node.engine.logs(id, options).await?.boxed()
            }
            false => stream::empty().boxed(),
        };
        Ok(Self {
            has_terminal: ahead.has_terminal,
            silence: Silence::of(ahead.takes_input, ahead.ends_input),
            said,
            ahead: Some(ahead).filter(|_| asked.stream.0),
            keys,
        })
    }

    fn pieces(self, typed: Typed, silence: Silence, framing: Framing) -> Pieces {
        let said = self.said.map(move |entry| match entry {
            Ok(entry) => Ok(framing.frame(logs::channel(entry.stream), &entry.line)),
            Err(error) => Err(cut_off(&error)),
        });
        let Some(ahead) = self.ahead else { return said.boxed() };
        let keys = self.has_terminal.then(|| DetachKeys::new(self.keys.as_deref()));
        said.chain(talked(ahead, Typist { typed, keys, silence }, framing)).boxed()
    }
}

/// Streams the process's output until it exits or the client detaches. If the container has yet to start, the stream
/// begins with its first byte.
fn talked(ahead: Attachment, typist: Typist, framing: Framing) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let begun = async move {
        let session = match ahead.session().await {
            Ok(session) => session,
            Err(error) => return stream::iter([Err(cut_off(&error))]).left_stream(),
        };
        let input = session.input();
        let left = async move {
            if typist.type_into(&input).await {
                input.send(Input::Leave).await.ok();
            }
        };
        let pieces = session.outputs().filter_map(move |output| future::ready(shown(output, framing)));
        pieces.take_until(left).right_stream()
    };
    stream::once(begun).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_websocket_had_text_before_version_1_28() {
        let told = |version| {
            let mut rest = Vec::new();
            [&b"a\xc3"[..], b"\xa4\xff", b"b"].map(|piece| message(piece.into(), &mut rest, Version(version)))
        };
        assert_eq!(told(27), ["a", "\u{e4}\u{fffd}", "b"].map(|text| Message::Text(text.into())));
        assert_eq!(told(28), [&b"a\xc3"[..], b"\xa4\xff", b"b"].map(|piece| Message::Binary(piece.into())));
    }
}
