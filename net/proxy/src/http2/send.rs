//! Sends a body on an HTTP/2 stream, as fast as the receiver's window allows.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::body::Body;

use crate::body::BodyError;
use crate::headers;

pub(super) struct BodySender {
    pub stream: SendStream<Bytes>,
    /// Data that was read from the body and waits for space in the flow control window.
    data: Bytes,
}

impl BodySender {
    pub(super) fn new(stream: SendStream<Bytes>) -> Self {
        Self { stream, data: Bytes::new() }
    }

    /// Sends the body. Returns `Ready` once h2 has all of it or the stream is reset. An error from the body resets the stream.
    pub(super) fn poll<B>(&mut self, body: &mut B, context: &mut Context<'_>) -> Poll<()>
    where
        B: Body<Data = Bytes, Error = BodyError> + Unpin,
    {
        if let Err(error) = ready!(self.poll_frames(body, context)) {
            // gRPC derives a call's status from the HTTP/2 reset reason. `REFUSED_STREAM` would make the client retry.
            let reason = error.downcast_ref().and_then(h2::Error::reason);
            let reason = reason.filter(|reason| ![Reason::NO_ERROR, Reason::REFUSED_STREAM].contains(reason));
            self.stream.send_reset(reason.unwrap_or(Reason::INTERNAL_ERROR));
        }
        Poll::Ready(())
    }

    fn poll_frames<B>(&mut self, body: &mut B, context: &mut Context<'_>) -> Poll<Result<(), BodyError>>
    where
        B: Body<Data = Bytes, Error = BodyError> + Unpin,
    {
        while self.stream.poll_reset(context).is_pending() {
            if self.data.is_empty() {
                let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(context)?) else {
                    self.stream.send_data(Bytes::new(), true)?;
                    break;
                };
                match frame.into_data() {
                    Ok(body_chunk) => self.data = body_chunk,
                    Err(frame) => {
                        let mut trailers = frame.into_trailers().unwrap_or_default();
                        headers::remove_hop_by_hop(&mut trailers);
                        self.stream.send_trailers(trailers)?;
                        break;
                    }
                }
                // Reserve capacity only when there is data to send, because a reservation takes from the window that all streams share.
                self.stream.reserve_capacity(self.data.len().min(1));
            } else if self.stream.capacity() == 0 {
                ready!(self.stream.poll_capacity(context)).ok_or("the stream is closed")??;
            } else {
                let is_last = body.is_end_stream();
                self.stream.send_data(std::mem::take(&mut self.data), is_last)?;
                if is_last {
                    break;
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
