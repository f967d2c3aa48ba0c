//! What is ready together is sent together.
//!
//! HTTP/2 flushes whenever it has nothing else at hand: a call would leave as its head, its message and its end, each with a turn
//! through TLS and the kernel at both ends.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// What is larger is worth a write of its own, and is not copied.
const BUFFER_BYTES: usize = 4 << 10;
/// So often a flush lets the others go first, as long as they add something: for a call's message, and for its end.
const TURNS_MAX: u8 = 2;

/// A stream whose flush gives the tasks that can run their turn first. It waits for no time, and for nobody else.
#[derive(Debug)]
pub(super) struct Corked<S> {
    stream: BufWriter<S>,
    /// Bytes in the buffer before the last turn.
    seen: usize,
    turns: u8,
}

impl<S: AsyncWrite> Corked<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream: BufWriter::with_capacity(BUFFER_BYTES, stream), seen: 0, turns: 0 }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let waiting = self.stream.buffer().len();
        if waiting > self.seen && self.turns < TURNS_MAX {
            (self.seen, self.turns) = (waiting, self.turns + 1);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        (self.seen, self.turns) = (0, 0);
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn what_follows_at_once_goes_along_and_nothing_stays_behind() {
        let mut corked = Corked::new(Vec::new());
        for (part, sent) in [("a", ""), ("b", ""), ("c", "abc"), ("d", "abc")] {
            corked.write_all(part.as_bytes()).await.unwrap();
            drop(corked.flush().now_or_never());
            assert_eq!(corked.stream.get_ref(), sent.as_bytes());
        }
        corked.write_all(b"e").await.unwrap();
        corked.flush().await.unwrap();
        assert_eq!(corked.stream.get_ref(), b"abcde");
    }
}
