//! Follows the boundaries of HTTP/1 requests in a client's stream, for two things that hyper does not offer:
//!
//! - It drops `Content-Length` from a chunked request without a trace. The proxy refuses such a request.
//! - It closes a connection with unread data, which resets it and can destroy an early response such as 413. The proxy lingers.
//!
//! hyper alone decides where a request ends, so a disagreement here cannot smuggle one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::connection::Connection;

const LINGER: Duration = Duration::from_secs(5);
/// The start of a line is enough to recognise the framing headers and a chunk's size.
const LINE_BYTES: usize = 64;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    RequestLine,
    Headers {
        length: Option<u64>,
        is_chunked: bool,
    },
    ChunkSize,
    Trailers,
    Http2,
}

#[derive(Default)]
struct Scanner {
    /// Body bytes before `position`.
    skip: u64,
    position: Position,
    line: Vec<u8>,
    is_ambiguous: bool,
}

impl Scanner {
    fn scan(&mut self, mut data: &[u8]) {
        while !data.is_empty() && self.position != Position::Http2 {
            let skipped = self.skip.min(data.len() as u64);
            self.skip -= skipped;
            data = &data[skipped as usize..];
            let end = data.iter().position(|byte| *byte == b'\n');
            self.line.extend_from_slice(&data[..end.unwrap_or(data.len()).min(LINE_BYTES - self.line.len())]);
            let Some(end) = end else { return };
            data = &data[end + 1..];
            (self.position, self.skip) = self.after_line();
            self.is_ambiguous |= matches!(self.position, Position::Headers { length: Some(_), is_chunked: true });
            self.line.clear();
        }
    }

    fn after_line(&self) -> (Position, u64) {
        let line = self.line.trim_ascii_end();
        let value =
            |name: &[u8]| line.split_at_checked(name.len()).filter(|(start, _)| start.eq_ignore_ascii_case(name));
        match (self.position, line) {
            (Position::RequestLine | Position::Trailers, b"") => (Position::RequestLine, 0),
            (Position::RequestLine, b"PRI * HTTP/2.0") => (Position::Http2, 0),
            (Position::RequestLine, _) => (Position::Headers { length: None, is_chunked: false }, 0),
            (Position::Headers { is_chunked: true, .. }, b"") => (Position::ChunkSize, 0),
            (Position::Headers { length, .. }, b"") => (Position::RequestLine, length.unwrap_or(0)),
            (Position::Headers { length, is_chunked }, _) => {
                let length = value(b"content-length:").map(|(_, digits)| leading_number(digits, 10)).or(length);
                (Position::Headers { length, is_chunked: is_chunked || value(b"transfer-encoding:").is_some() }, 0)
            }
            (Position::ChunkSize, _) => match leading_number(line, 16) {
                0 => (Position::Trailers, 0),
                size => (Position::ChunkSize, size.saturating_add(2)),
            },
            (Position::Trailers | Position::Http2, _) => (self.position, 0),
        }
    }

    fn is_between_requests(&self) -> bool {
        self.position == Position::RequestLine && self.skip == 0 && self.line.is_empty()
    }
}

fn leading_number(text: &[u8], radix: u32) -> u64 {
    let digits = text.trim_ascii_start().iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |number, digit| number.saturating_mul(radix.into()).saturating_add(digit.into()))
}

/// A TCP or TLS stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct ClientStream {
    stream: Box<dyn Stream>,
    connection: Arc<Connection>,
    scanner: Scanner,
    linger: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    pub(crate) fn new(stream: Box<dyn Stream>, connection: Arc<Connection>) -> Self {
        Self { stream, connection, scanner: Scanner::default(), linger: None }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if !self.connection.is_upgraded.load(Relaxed) {
            self.scanner.scan(&buffer.filled()[start..]);
            self.connection.has_ambiguous_request.store(self.scanner.is_ambiguous, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
            if this.scanner.is_between_requests() || this.connection.is_upgraded.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let linger = this.linger.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        let mut discarded = [0; 8192];
        while linger.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut buffer))?;
            if buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_headers_make_a_request_ambiguous_however_it_is_split() {
        let both = "POST / HTTP/1.1\r\ntransfer-ENCODING: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n";
        let length = both.len();
        let in_bodies = format!(
            "PUT / HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{both}\
             PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{length:x};a=b\r\n{both}\r\n0\r\nContent-Length: 1\r\n\r\n"
        );
        for size in 1..in_bodies.len() {
            let mut scanner = Scanner::default();
            in_bodies.as_bytes().chunks(size).for_each(|part| scanner.scan(part));
            assert!(!scanner.is_ambiguous && scanner.is_between_requests(), "{size}");
            both.as_bytes().chunks(size).for_each(|part| scanner.scan(part));
            assert!(scanner.is_ambiguous, "{size}");
        }
    }
}
