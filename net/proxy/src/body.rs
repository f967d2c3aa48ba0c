//! Request and response bodies. They are streamed, never buffered.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{StatusCode, Version};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::exchange::Exchange;
use crate::middleware::GzipBody;
use crate::pool::Lease;
use crate::refusal::Refusal;
use crate::upstream::RequestSlot;

pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type NextFrame = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

const BROKEN_BODY: Refusal = Refusal(StatusCode::BAD_REQUEST, "The request's body is incomplete or malformed.\n");

/// From the client to a task. The default is empty.
#[derive(Default)]
pub(crate) struct RequestBody {
    source: Option<(Incoming, Arc<Exchange>)>,
    /// The bytes that may still follow.
    allowance: u64,
    is_http2: bool,
}

impl RequestBody {
    pub(crate) fn new(incoming: Incoming, version: Version, exchange: &Arc<Exchange>) -> Self {
        if incoming.is_end_stream() {
            return Self::default();
        }
        exchange.progress().is_uploading = true;
        Self { source: Some((incoming, exchange.clone())), allowance: u64::MAX, is_http2: version == Version::HTTP_2 }
    }

    pub(crate) fn limit(&mut self, bytes: u64) {
        self.allowance = self.allowance.min(bytes);
    }

    fn finish(&mut self) {
        if let Some((_, exchange)) = self.source.take() {
            exchange.progress().is_uploading = false;
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let this = self.get_mut();
        let Some((incoming, exchange)) = &mut this.source else { return Poll::Ready(None) };
        let refusal =
            match ready!(Pin::new(&mut *incoming).poll_frame(context)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) if data.len() as u64 <= this.allowance => {
                    this.allowance -= data.len() as u64;
                    exchange.record_transfer(data.len(), 0);
                    if incoming.is_end_stream() {
                        this.finish();
                    }
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                // hyper reports a stream that was reset with NO_ERROR as complete.
                None if this.is_http2 && !incoming.is_end_stream() => BROKEN_BODY,
                // Trailers are dropped: some servers merge them into the headers, which a client could then forge.
                None | Some(Ok(Err(_))) => {
                    this.finish();
                    return Poll::Ready(None);
                }
                Some(Ok(Ok(_))) => Refusal::TOO_LARGE,
                Some(Err(_)) => BROKEN_BODY,
            };
        exchange.progress().upload_error = Some(refusal);
        Poll::Ready(Some(Err(refusal.1.trim_end().into())))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.as_ref().map_or(SizeHint::with_exact(0), |(incoming, _)| incoming.size_hint())
    }
}

/// To the client.
pub(crate) enum ResponseBody {
    /// Says nothing about the length.
    Empty,
    Own(Full<Bytes>),
    Task(Box<TaskBody>),
    Gzip(Box<GzipBody>),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        match self.get_mut() {
            Self::Empty => Poll::Ready(None),
            Self::Own(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            Self::Task(body) => body.poll_frame(context),
            Self::Gzip(body) => body.poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Own(body) => body.is_end_stream(),
            Self::Task(body) => body.incoming.is_end_stream(),
            Self::Gzip(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Task(body) => body.incoming.size_hint(),
            Self::Empty | Self::Gzip(_) => SizeHint::default(),
        }
    }
}

/// A task's response. Its connection returns to the pool if both bodies were complete.
pub(crate) struct TaskBody {
    incoming: Incoming,
    exchange: Arc<Exchange>,
    lease: Option<Lease>,
    /// The request on this connection had a body.
    has_upload: bool,
    is_complete: bool,
    /// Created at the first wait, which most responses never have.
    idle: Option<BoxFuture<'static, ()>>,
    _slot: RequestSlot,
}

impl TaskBody {
    pub(crate) fn new(
        incoming: Incoming,
        exchange: Arc<Exchange>,
        lease: Lease,
        has_upload: bool,
        slot: RequestSlot,
    ) -> Self {
        Self { incoming, exchange, lease: Some(lease), has_upload, is_complete: false, idle: None, _slot: slot }
    }

    fn poll_frame(&mut self, context: &mut Context<'_>) -> NextFrame {
        let frame = match Pin::new(&mut self.incoming).poll_frame(context) {
            // hyper reports a stream that was reset with NO_ERROR as complete.
            Poll::Ready(None) if self.lease.as_ref().is_some_and(Lease::is_http2) && !self.incoming.is_end_stream() => {
                Some(Err("the task has reset the stream".into()))
            }
            Poll::Ready(frame) => frame.map(|frame| frame.map_err(BodyError::from)),
            Poll::Pending => {
                let exchange = self.exchange.clone();
                ready!(
                    self.idle
                        .get_or_insert_with(|| Box::pin(async move { exchange.idle().await }))
                        .as_mut()
                        .poll(context)
                );
                self.idle = None;
                Some(Err(io::Error::from(io::ErrorKind::TimedOut).into()))
            }
        };
        match &frame {
            Some(Ok(frame)) => self.exchange.record_transfer(0, frame.data_ref().map_or(0, Bytes::len)),
            Some(Err(error)) => self.exchange.progress().error = Some(format!("incomplete response: {error}")),
            None => self.is_complete = true,
        }
        Poll::Ready(frame)
    }
}

impl Drop for TaskBody {
    fn drop(&mut self) {
        let is_uploading = self.has_upload && self.exchange.progress().is_uploading;
        if (self.is_complete || self.incoming.is_end_stream())
            && !is_uploading
            && let Some(lease) = self.lease.take()
        {
            lease.release();
        }
    }
}
