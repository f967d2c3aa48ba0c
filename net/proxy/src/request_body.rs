//! A request's body, from the client to a task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::body::{BodyError, NextFrame};
use crate::exchange::Exchange;
use crate::incoming::Incoming;
use crate::refusal::Refusal;

/// How long a task has to answer `Expect: 100-continue` before the body is sent anyway. Some servers never answer.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request that probably has no body waits for the end of its stream.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum number of bytes of a streamed body that are recorded for a retry.
const REPLAY_BYTES: usize = 256 << 10;

const BROKEN_BODY: Refusal = Refusal(StatusCode::BAD_REQUEST, "The request's body is incomplete or malformed.\n");

/// A request body on its way from the client to a task. The default is an empty body.
#[derive(Default)]
pub(crate) struct RequestBody {
    /// Bytes already read from the client, which are sent before those of `source`.
    prefix: Bytes,
    source: Option<Box<Source>>,
    recording: Option<Recording>,
}

struct Source {
    incoming: Incoming,
    exchange: Arc<Exchange>,
    /// How many more bytes the client may send.
    allowance: u64,
    /// A future that must complete before the client's body is first read.
    hold: Option<BoxFuture<'static, Result<(), Refusal>>>,
}

/// Starts or abandons an upload that waits for `100 Continue`. Cancelling one of the tokens triggers its action.
#[derive(Clone, Default)]
pub(crate) struct UploadHold {
    pub start: CancellationToken,
    /// Abandons the upload. Has no effect once the upload has started.
    pub abandon: CancellationToken,
}

/// The body data that was read since [`RequestBody::record`].
struct Recording {
    prefix: Bytes,
    /// The streamed bytes. They are copied, because a small frame can keep a large buffer alive.
    streamed: Vec<u8>,
}

impl RequestBody {
    pub(crate) fn new(incoming_body: Incoming, http_exchange: &Arc<Exchange>) -> Self {
        if incoming_body.has_no_more_data() {
            return Self::default();
        }
        http_exchange.progress().is_uploading = true;
        let body_source =
            Source { incoming: incoming_body, exchange: http_exchange.clone(), allowance: u64::MAX, hold: None };
        Self { source: Some(Box::new(body_source)), ..Self::default() }
    }

    pub(crate) fn buffered(content: Bytes) -> Self {
        Self { prefix: content, ..Self::default() }
    }

    /// A copy of an empty or buffered body.
    pub(crate) fn try_clone(&self) -> Option<Self> {
        self.source.is_none().then(|| Self::buffered(self.prefix.clone()))
    }

    /// Limits the remaining bytes to read from the client.
    pub(crate) fn limit(&mut self, bytes: u64) {
        if let Some(source) = &mut self.source {
            source.allowance = source.allowance.min(bytes);
        }
    }

    /// If the client waits for `100 Continue`, delays sending it until the upload is started or abandoned, or until `CONTINUE_TIMEOUT`
    /// passes.
    pub(crate) fn hold(&mut self) -> Option<UploadHold> {
        let source = self.source.as_mut().filter(|source| source.incoming.expectation.is_some())?;
        let upload_hold = UploadHold::default();
        let UploadHold { start: start_token, abandon: abandon_token } = upload_hold.clone();
        source.hold = Some(Box::pin(async move {
            tokio::select! {
                biased;
                () = start_token.cancelled() => Ok(()),
                () = abandon_token.cancelled() => Err(Refusal::NO_RESPONSE),
                () = sleep(CONTINUE_TIMEOUT) => Ok(()),
            }
        }));
        Some(upload_hold)
    }

    /// Waits briefly for the start of a body of unknown length, to learn whether it is empty.
    pub(crate) async fn probe(&mut self) -> Result<(), Refusal> {
        let should_probe_body = |incoming_body: &Incoming| {
            incoming_body.size_hint().exact().is_none() && incoming_body.expectation.is_none()
        };
        if self.prefix.is_empty()
            && self.source.as_ref().is_some_and(|source| should_probe_body(&source.incoming))
            && let Ok(data) = timeout(PROBE_TIMEOUT, std::future::poll_fn(|context| self.poll_source(context))).await
        {
            self.prefix = data?.unwrap_or_default();
        }
        Ok(())
    }

    /// Starts recording the body as it is read, so that [`Self::rewind`] can replay it.
    pub(crate) fn record(&mut self) {
        self.recording = Some(Recording { prefix: self.prefix.clone(), streamed: Vec::new() });
    }

    pub(crate) fn stop_recording(&mut self) {
        self.recording = None;
    }

    /// The body as it was at [`Self::record`], unless too much was read since.
    pub(crate) fn rewind(mut self) -> Option<Self> {
        let Recording { prefix, streamed: streamed_bytes } = self.recording.take()?;
        self.prefix = if streamed_bytes.is_empty() { prefix } else { [&prefix[..], &streamed_bytes].concat().into() };
        Some(self)
    }

    /// Polls for the next non-empty chunk of the client's body; `None` at its end.
    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        while let Some(source) = &mut self.source {
            let data = ready!(source.poll_data(context)).inspect_err(|refusal| {
                source.exchange.progress().upload_error = Some(*refusal);
                self.recording = None;
            })?;
            if data.is_none() || source.incoming.has_no_more_data() {
                source.exchange.progress().is_uploading = false;
                self.source = None;
            }
            if let Some(data) = data.filter(|data| !data.is_empty()) {
                self.recording.take_if(|replay_buffer| {
                    replay_buffer.prefix.len() + replay_buffer.streamed.len() + data.len() > REPLAY_BYTES
                });
                if let Some(recording) = &mut self.recording {
                    recording.streamed.extend_from_slice(&data);
                }
                return Poll::Ready(Ok(Some(data)));
            }
        }
        Poll::Ready(Ok(None))
    }
}

impl Source {
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        if let Some(upload_hold) = &mut self.hold {
            let upload_permission = ready!(upload_hold.as_mut().poll(context));
            self.hold = None;
            upload_permission?;
        }
        let frame = ready!(Pin::new(&mut self.incoming).poll_frame(context)).transpose().map_err(|_| BROKEN_BODY)?;
        // Trailers are dropped: some servers merge them into the headers, which a client could then forge.
        let data = frame.and_then(|frame| frame.into_data().ok());
        let length = data.as_ref().map_or(0, Bytes::len);
        self.allowance = self.allowance.checked_sub(length as u64).ok_or(Refusal::TOO_LARGE)?;
        self.exchange.record_transfer(length, 0);
        Poll::Ready(Ok(data))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let body_chunk = if self.prefix.is_empty() {
            ready!(self.poll_source(context)).map_err(|refusal| refusal.1.trim_end())?
        } else {
            Some(std::mem::take(&mut self.prefix))
        };
        Poll::Ready(body_chunk.map(|body_chunk| Ok(Frame::data(body_chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.prefix.is_empty() && self.source.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let remaining_bytes = self.source.as_ref().map_or(Some(0), |source| source.incoming.size_hint().exact());
        remaining_bytes
            .map(|remaining_bytes| SizeHint::with_exact(remaining_bytes + self.prefix.len() as u64))
            .unwrap_or_default()
    }
}
