//! A client connection that holds a connection permit and lingers on close.

use std::any::Any;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

use crate::transfer::ActivityCounts;

/// How long to keep reading after the final response: a client that is cut off mid-request, after a brief stall, would
/// not see why it was rejected. Shorter than the server's shutdown grace period.
const LINGER_TIMEOUT: Duration = Duration::from_secs(4);

/// A bidirectional byte stream.
pub(super) trait Stream: Any + AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: Any + AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Counts as an open connection until dropped.
pub(super) struct ConnectionPermit {
    present: watch::Sender<ActivityCounts>,
    _slot: OwnedSemaphorePermit,
}

impl ConnectionPermit {
    pub(super) fn new(semaphore_permit: OwnedSemaphorePermit, activity: &watch::Sender<ActivityCounts>) -> Self {
        activity.send_modify(|activity| activity.active += 1);
        Self { present: activity.clone(), _slot: semaphore_permit }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.present.send_modify(|counts| counts.active -= 1);
    }
}

/// A client connection that counts against the server's connection limit until it is dropped, even after an HTTP upgrade has passed it to
/// another task.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    /// The permit that counts against the connection limit. `None` once the connection is dropped.
    permit: Option<ConnectionPermit>,
}

impl Connection {
    pub(super) fn new(stream: Box<dyn Stream>, permit: ConnectionPermit) -> Self {
        Self { stream, permit: Some(permit) }
    }

    /// A duplicate of the file descriptor, if this is a Unix socket.
    pub(super) fn duplicate_unix_socket_fd(&self) -> Option<OwnedFd> {
        let stream: &dyn Any = self.stream.as_ref();
        stream.downcast_ref::<UnixStream>()?.as_fd().try_clone_to_owned().ok()
    }
}

impl Drop for Connection {
    /// Drains the socket in the background before closing it. The kernel resets a socket that is closed with unread data, and the client
    /// may then lose the last response.
    fn drop(&mut self) {
        let (Some(permit), Ok(runtime)) = (self.permit.take(), Handle::try_current()) else { return };
        let stream = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        runtime.spawn(async move {
            timeout(LINGER_TIMEOUT, shutdown_and_drain(stream)).await.ok();
            drop(permit);
        });
    }
}

/// Shuts down the write half and reads until the peer does the same.
async fn shutdown_and_drain(mut stream: Box<dyn Stream>) {
    // Errors mean that the client has already disconnected.
    stream.shutdown().await.ok();
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok();
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use tokio::io::AsyncReadExt;
    use tokio::net::UnixStream;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn lingering_close_delivers_response_despite_unread_input() {
        let present = watch::Sender::new(ActivityCounts::default());
        let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let (server, mut client) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(Box::new(server), ConnectionPermit::new(slot, &present));
        client.write_all(b"typed").await.unwrap();
        connection.write_all(b"answer").await.unwrap();
        drop(connection);
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "answer");
        drop(client);
        present.subscribe().wait_for(|present| present.active == 0).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn lingering_close_lets_stalled_client_finish_its_request() {
        let present = watch::Sender::new(ActivityCounts::default());
        let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let (server, mut client) = tokio::io::duplex(8);
        drop(Connection::new(Box::new(server), ConnectionPermit::new(slot, &present)));
        tokio::time::sleep(Duration::from_secs(3)).await;
        client.write_all(b"more than there is room for").await.unwrap();
    }
}
