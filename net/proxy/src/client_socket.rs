//! A client's TCP socket, below TLS.
//!
//! HTTP/1.0, which nginx uses as a front proxy, has no chunked encoding. A response of unknown length ends with its connection, so only a
//! TCP reset can show that it is incomplete.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

#[derive(Clone, Default)]
pub(crate) struct ResetOnAbort(Arc<AtomicBool>);

impl ResetOnAbort {
    /// From the next write on, the kernel resets the connection if it is closed without a shutdown, even if the proxy is killed.
    pub(crate) fn enable(&self) {
        self.0.store(true, Relaxed);
    }
}

pub(crate) struct ClientSocket {
    stream: TcpStream,
    reset: ResetOnAbort,
    has_zero_linger: bool,
}

impl ClientSocket {
    pub(crate) fn new(stream: TcpStream, reset: &ResetOnAbort) -> Self {
        Self { stream, reset: reset.clone(), has_zero_linger: false }
    }

    fn writer(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if !self.has_zero_linger && self.reset.0.load(Relaxed) {
            SockRef::from(&self.stream).set_linger(Some(Duration::ZERO))?;
            self.has_zero_linger = true;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The response is complete, and a reset would discard what the kernel has not sent yet.
        if self.has_zero_linger {
            SockRef::from(&self.stream).set_linger(None)?;
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
