//! HTTP connection hijacking: after the response headers, the connection carries a process's raw input and output.
//!
//! As in Docker, this happens whether or not the client requests an upgrade: the status is 101 if it does and 200
//! otherwise, and in both cases stdin follows the request. That is not valid HTTP, so the HTTP server is told to
//! release the connection ([`ConnectionClaim`]).

use std::io::{self, Cursor};
use std::os::fd::OwnedFd;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::header;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::failure::{Failure, Result};
use crate::frames::RAW_STREAM;

/// How often to check that a client is still connected while there is no output.
pub(crate) const LIVENESS_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a client to read the response headers. On a busy host it can stall for seconds.
const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a client that is sending input to read the response headers. Such a client may not read until the server has
/// accepted all of its input.
const HEAD_READ_TIMEOUT_WITH_INPUT: Duration = Duration::from_secs(1);

/// The read half of a hijacked connection.
pub(crate) type ClientReader = Box<dyn AsyncRead + Send + Unpin>;
/// The write half of a hijacked connection.
type ClientWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// A request whose connection is taken over for a process's input and output.
pub(crate) struct Hijack {
    upgrade_requested: bool,
}

/// A response extension that tells the server to hand over the connection instead of sending the response.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the connection has been hijacked")]
pub(crate) struct ConnectionClaim(mpsc::Sender<(ClientReader, ClientWriter, Option<OwnedFd>)>);

impl ConnectionClaim {
    /// Hands the connection over to the hijacking handler, with any bytes already read past the request. For a Unix socket, `unix_fd` is a
    /// duplicate of its descriptor.
    pub(crate) fn transfer_connection(
        &self,
        buffered_input: Bytes,
        unix_fd: Option<OwnedFd>,
        connection: impl AsyncRead + AsyncWrite + Send + 'static,
    ) {
        let (reader, writer) = tokio::io::split(connection);
        // If the receiver is gone, the connection is closed.
        self.0.try_send((Box::new(Cursor::new(buffered_input).chain(reader)), Box::new(writer), unix_fd)).ok();
    }
}

impl Hijack {
    /// Reads and parses the whole request body before the hijack.
    ///
    /// # Errors
    /// The body cannot be read or parsed.
    pub(crate) async fn read_request<T: FromRequest<(), Rejection = Failure>>(request: Request) -> Result<(Self, T)> {
        let upgrade_requested = request.headers().contains_key(header::UPGRADE);
        Ok((Self { upgrade_requested }, T::from_request(request, &()).await?))
    }

    /// Responds and hijacks the connection. `start_session` receives the client's input and returns the output stream; the
    /// connection closes when that stream ends. If the client disconnects, the stream is dropped, which ends the
    /// session.
    #[allow(clippy::disallowed_methods, reason = "it ends with its connection, for which the server waits")]
    pub(crate) fn respond_and_run_session<S>(
        self,
        content_type: &'static str,
        start_session: impl FnOnce(ClientReader) -> S + Send + 'static,
    ) -> Response
    where
        S: Stream<Item = io::Result<Bytes>> + Send + 'static,
    {
        let response_head = self.response_head(content_type);
        let (connection_tx, mut connection_rx) = mpsc::channel(1);
        tokio::spawn(async move {
            let Some((reader, mut writer, unix_fd)) = connection_rx.recv().await else {
                return tracing::debug!("client disconnected before the connection was hijacked");
            };
            let output_chunks = Box::pin(start_session(reader));
            let send_response_future = async {
                send_response_head(&response_head, &mut writer, unix_fd).await?;
                write_output(output_chunks, writer, LIVENESS_PROBE_INTERVAL).await
            };
            if let Err(error) = send_response_future.await {
                tracing::debug!(%error, "hijacked connection closed");
            }
        });
        let mut response = Response::new(Body::empty());
        response.extensions_mut().insert(ConnectionClaim(connection_tx));
        response
    }

    /// The response headers as Docker writes them. Without an upgrade, the content type is always the raw stream.
    fn response_head(&self, content_type: &str) -> String {
        match self.upgrade_requested {
            true => format!(
                "HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
            ),
            false => format!("HTTP/1.1 200 OK\r\nContent-Type: {RAW_STREAM}\r\n\r\n"),
        }
    }
}

/// Sends the response headers and, on a Unix socket, waits until the client has read them. docker-py discards data that
/// arrives with the headers, which may be the process's entire output.
async fn send_response_head(
    response_head: &str,
    writer: &mut ClientWriter,
    unix_fd: Option<OwnedFd>,
) -> io::Result<()> {
    let socket = unix_fd.and_then(|socket| UnixStream::from_std(socket.into()).ok());
    wait_for_write_event(socket.as_ref()).await;
    writer.write_all(response_head.as_bytes()).await?;
    writer.flush().await?;
    wait_for_write_event(socket.as_ref()).await;
    Ok(())
}

/// Waits for the socket's next writable event. A socket is reported writable when it is registered, and again each time the peer reads
/// (`EPOLLET` in epoll(7)).
async fn wait_for_write_event(socket: Option<&UnixStream>) {
    let Some(socket) = socket else { return };
    let input_timeout = async {
        socket.readable().await.ok();
        sleep(HEAD_READ_TIMEOUT_WITH_INPUT).await;
    };
    tokio::select! {
        _ = timeout(HEAD_READ_TIMEOUT, socket.writable()) => {}
        () = input_timeout => {}
    }
    // Clear tokio's cached readiness, so that it waits for the next event.
    socket.try_io(Interest::WRITABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into())).ok();
}

/// Writes output to the client until the stream ends or the client disconnects.
pub(crate) async fn write_output<S>(
    mut chunks: S,
    mut writer: impl AsyncWrite + Unpin,
    probe_interval: Duration,
) -> io::Result<()>
where
    S: Stream<Item = io::Result<Bytes>> + Unpin,
{
    loop {
        // Cancel safe: a chunk is either received whole or stays in the stream.
        match timeout(probe_interval, chunks.next()).await {
            Ok(Some(chunk)) => writer.write_all(&chunk?).await?,
            Ok(None) => return writer.shutdown().await,
            // An empty write fails if the peer has disconnected, but not if it has only closed its write half. With
            // TLS, it is the flush that reaches the socket.
            Err(_) => {
                writer.write(b"").await.map(drop)?;
                writer.flush().await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn hijacked_connection_sends_output_after_half_close_and_fails_after_disconnect() {
        let probe_interval = Duration::from_millis(1);
        let (server, mut client) = UnixStream::pair().unwrap();
        client.shutdown().await.unwrap();
        let (output, mut received) = (stream::iter([Ok(Bytes::from("rest"))]), String::new());
        let (written, read) =
            tokio::join!(write_output(output, server, probe_interval), client.read_to_string(&mut received));
        written.unwrap();
        read.unwrap();
        assert_eq!(received, "rest");
        let (server, client) = UnixStream::pair().unwrap();
        drop(client);
        assert_eq!(
            write_output(stream::pending(), server, probe_interval).await.unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }
}
