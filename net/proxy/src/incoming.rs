//! A body as it arrives from a client or a task, over either version of HTTP.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Frame, SizeHint};

use crate::body::{BodyError, NextFrame};
use crate::http2::BodyReceiver;
use crate::interim::InterimSender;

/// A body up to this length has too few frames to exhaust a connection's budget.
const SHORT_BODY_BYTES: u64 = 1024;

pub(crate) struct Incoming {
    source: Source,
    /// Set while the client waits for `100 Continue`, which the first read sends.
    pub expectation: Option<InterimSender>,
}

enum Source {
    Http1(hyper::body::Incoming),
    Http2 { stream: RecvStream, remaining: Option<u64>, has_read_data: bool },
    Http2Streaming { receiver: BodyReceiver, remaining: Option<u64> },
}

impl Incoming {
    pub(crate) fn http1(body: hyper::body::Incoming) -> Self {
        Self { source: Source::Http1(body), expectation: None }
    }

    /// Wraps an HTTP/2 stream. Its `Content-Length` can be trusted, because h2 resets a stream whose data has another length.
    pub(crate) fn http2(stream: RecvStream, headers: &HeaderMap) -> Self {
        let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let remaining_bytes = length.or_else(|| stream.is_end_stream().then_some(0));
        let source = match remaining_bytes {
            Some(..=SHORT_BODY_BYTES) => Source::Http2 { stream, remaining: remaining_bytes, has_read_data: false },
            remaining => Source::Http2Streaming { receiver: BodyReceiver::new(stream), remaining },
        };
        Self { source, expectation: None }
    }

    /// Whether all body data has been read, so that at most trailers or an empty frame follow.
    pub(crate) fn has_no_more_data(&self) -> bool {
        self.size_hint().exact() == Some(0) || self.is_end_stream()
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        if let Some(continue_sender) = self.expectation.take() {
            continue_sender.send_continue();
        }
        match &mut self.source {
            Source::Http1(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            Source::Http2 { stream, remaining: remaining_bytes, has_read_data } => {
                if !*has_read_data && let Some(data) = ready!(stream.poll_data(context)?) {
                    stream.flow_control().release_capacity(data.len()).ok();
                    *remaining_bytes = remaining_bytes.map(|bytes| bytes.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                *has_read_data = true;
                Poll::Ready(ready!(stream.poll_trailers(context))?.map(|trailers| Ok(Frame::trailers(trailers))))
            }
            Source::Http2Streaming { receiver, remaining } => {
                let frame = ready!(receiver.poll_frame(context)?);
                let length = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
                *remaining = remaining.map(|bytes| bytes.saturating_sub(length as u64));
                Poll::Ready(frame.map(Ok))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Http2 { stream, .. } => stream.is_end_stream(),
            Source::Http2Streaming { receiver, .. } => receiver.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Http1(body) => body.size_hint(),
            Source::Http2 { remaining: remaining_bytes, .. }
            | Source::Http2Streaming { remaining: remaining_bytes, .. } => {
                remaining_bytes.map(SizeHint::with_exact).unwrap_or_default()
            }
        }
    }
}
