//! The body of a response whose start a middleware has read already.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};

use crate::body::{BodyError, NextFrame, ResponseBody};
use crate::exchange::Exchange;

/// The size of the chunks in which buffered data is sent. Each chunk restarts the idle timeout.
const PIECE_BYTES: usize = 64 << 10;

pub(super) struct ReadAhead {
    pub data: Bytes,
    pub trailers: Option<HeaderMap>,
    /// The unread remainder of the body; `None` if it was read to its end.
    pub rest: Option<ResponseBody>,
    pub exchange: Arc<Exchange>,
}

impl From<ReadAhead> for ResponseBody {
    fn from(body: ReadAhead) -> Self {
        Self::Boxed(body.boxed_unsync())
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let body = self.get_mut();
        if !body.data.is_empty() {
            body.exchange.record_transfer(0, 0);
            return Poll::Ready(Some(Ok(Frame::data(body.data.split_to(body.data.len().min(PIECE_BYTES))))));
        }
        match &mut body.rest {
            Some(remaining_body) => Pin::new(remaining_body).poll_frame(context),
            None => Poll::Ready(body.trailers.take().map(Frame::trailers).map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.trailers.is_none() && self.rest.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.as_ref().map_or(Some(0), |rest| rest.size_hint().exact());
        // Over HTTP/1.1, only a chunked body has trailers.
        let total_length =
            rest.filter(|_| self.trailers.is_none()).and_then(|rest| rest.checked_add(self.data.len() as u64));
        total_length.map(SizeHint::with_exact).unwrap_or_default()
    }
}
