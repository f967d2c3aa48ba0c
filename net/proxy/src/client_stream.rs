//! The wrapper around a client's TCP or TLS stream that hyper or h2 reads and writes.
//!
//! - Input passes through a [`Scanner`].
//! - Over HTTP/1, interim responses are written between hyper's messages.
//! - Closing a connection with unread data resets it, which can destroy an early response such as 413. So the stream keeps reading and
//!   discarding input for a while before it closes.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::connection::Connection;
use crate::exchange::Exchange;
use crate::lock;
use crate::scan::{Http1Scanner, Http2Scanner, PREFACE, Scanner};

const LINGER: Duration = Duration::from_secs(5);
const FIRST_READ_BYTES: usize = 1024;

/// A TCP or TLS stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The handle through which request handlers access a stream that hyper or h2 owns.
#[derive(Default)]
pub(crate) struct StreamControl {
    /// Encoded interim responses, and the waker of the task that waits until they are dequeued for writing.
    queued: Mutex<(Vec<u8>, Option<Waker>)>,
    responses: AtomicU64,
    ping_listeners: Mutex<Vec<Weak<Exchange>>>,
}

impl StreamControl {
    /// Queues `data` to be written at hyper's next flush, which follows each poll of its service.
    pub(crate) fn queue(&self, data: &[u8]) {
        lock(&self.queued).0.extend(data);
    }

    /// Ready once the queued interim responses have been taken for writing, so that they are certain to precede hyper's next message.
    pub(crate) fn poll_dequeued(&self, context: &Context<'_>) -> Poll<()> {
        let (queued_bytes, waker) = &mut *lock(&self.queued);
        if queued_bytes.is_empty() {
            return Poll::Ready(());
        }
        *waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn dequeue(&self) -> Bytes {
        let (queued_bytes, waker) = std::mem::take(&mut *lock(&self.queued));
        if let Some(waker) = waker {
            waker.wake();
        }
        queued_bytes.into()
    }

    pub(crate) fn count_response(&self) {
        self.responses.fetch_add(1, Relaxed);
    }

    /// Makes the client's HTTP/2 pings restart the idle timeout of this request and its response.
    pub(crate) fn count_pings_for(&self, http_exchange: &Arc<Exchange>) {
        let mut listeners = lock(&self.ping_listeners);
        listeners.retain(|listener| listener.strong_count() > 0);
        listeners.push(Arc::downgrade(http_exchange));
    }

    fn record_ping(&self) {
        lock(&self.ping_listeners).iter().filter_map(Weak::upgrade).for_each(|it| it.record_transfer(0, 0));
    }
}

pub(crate) struct ClientStream {
    stream: Box<dyn Stream>,
    connection: Arc<Connection>,
    control: Arc<StreamControl>,
    scanner: Scanner,
    /// Bytes from the client that the request `Scanner` has already inspected, buffered until the HTTP library's next read.
    scanned: Bytes,
    /// Input that the scanner could not consume yet: a part of a character or of a frame.
    unscanned: Vec<u8>,
    /// Interim responses that must be written before hyper's output.
    interim: Bytes,
    linger: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    /// Wraps a client's stream, reading from it until the HTTP version is known.
    pub(crate) async fn open(mut stream: Box<dyn Stream>, connection: Arc<Connection>) -> io::Result<Self> {
        let mut initial_bytes = Vec::with_capacity(FIRST_READ_BYTES);
        while initial_bytes.len() < PREFACE.len() && PREFACE.starts_with(&initial_bytes) {
            if stream.read_buf(&mut initial_bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let scanner = if initial_bytes.starts_with(PREFACE) {
            Scanner::Http2(Http2Scanner::new())
        } else {
            Scanner::Http1(Http1Scanner::default())
        };
        let (stream_control, scanned_input, interim_response) = Default::default();
        let mut client_stream = Self {
            stream,
            connection,
            control: stream_control,
            scanner,
            scanned: scanned_input,
            unscanned: initial_bytes,
            interim: interim_response,
            linger: None,
        };
        client_stream.receive(&[]);
        Ok(client_stream)
    }

    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.scanner, Scanner::Http2(_))
    }

    pub(crate) fn control(&self) -> Arc<StreamControl> {
        self.control.clone()
    }

    /// Scans `input`, and returns how many of its bytes the reader can use in place, which is usually all. Output that cannot be used in
    /// place is stored in `scanned`.
    fn receive(&mut self, input: &[u8]) -> usize {
        if let Scanner::Http1(scanner) = &mut self.scanner {
            scanner.responses = self.control.responses.load(Relaxed);
        }
        let mut in_place_len = 0;
        if self.unscanned.is_empty() {
            let (consumed_len, rewritten_input) = self.scanner.scan(input);
            self.unscanned = input[consumed_len..].to_vec();
            match rewritten_input {
                Some(rewritten_input) => self.scanned = rewritten_input.into(),
                None => in_place_len = consumed_len,
            }
        } else {
            self.unscanned.extend(input);
            if let (consumed_len @ 1.., rewritten_input) = self.scanner.scan(&self.unscanned) {
                let remainder = self.unscanned.split_off(consumed_len);
                self.scanned = rewritten_input.unwrap_or(std::mem::replace(&mut self.unscanned, remainder)).into();
            }
        }
        match &mut self.scanner {
            Scanner::Http1(scanner) => self.connection.has_ambiguous_request.store(scanner.is_ambiguous, Relaxed),
            Scanner::Http2(scanner) => {
                if std::mem::take(&mut scanner.has_ping) {
                    self.control.record_ping();
                }
            }
        }
        in_place_len
    }

    fn poll_write_interim(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interim.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.interim))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.interim.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start_offset = buffer.filled().len();
        while self.scanned.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            if buffer.filled().len() == start_offset || self.connection.is_upgraded.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            let in_place_len = self.receive(&buffer.filled()[start_offset..]);
            buffer.set_filled(start_offset + in_place_len);
            if in_place_len > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let length = self.scanned.len().min(buffer.remaining());
        buffer.put_slice(&self.scanned.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(context))?;
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_interim(context))?;
        // hyper flushes only once its own buffer is empty, so the previous response is complete.
        self.interim = self.control.dequeue();
        ready!(self.poll_write_interim(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let client_stream = self.get_mut();
        if client_stream.linger.is_none() {
            ready!(Pin::new(&mut client_stream.stream).poll_shutdown(context))?;
            let is_between_requests = matches!(&client_stream.scanner, Scanner::Http1(it) if it.is_between_requests());
            if is_between_requests || client_stream.connection.is_upgraded.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let linger_timer = client_stream.linger.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        let mut discard_buffer = [0; 8192];
        while linger_timer.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut discard_buffer);
            ready!(Pin::new(&mut client_stream.stream).poll_read(context, &mut buffer))?;
            if buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
