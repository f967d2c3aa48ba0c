//! Takes a body's frames from h2 as they arrive, also while nobody reads the body.
//!
//! h2 needs about 256 bytes for each frame that it holds, and closes the whole connection if small frames use too much. A stalled stream's
//! data therefore waits here, in one buffer that the stream's window limits.

use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use hyper::body::Frame;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

type Item = Result<Frame<Bytes>, h2::Error>;

pub(crate) struct BodyReceiver {
    frames: mpsc::Receiver<Item>,
    _task: AbortOnDropHandle<Option<()>>,
}

impl BodyReceiver {
    pub(crate) fn new(stream: RecvStream) -> Self {
        let (sender, frames) = mpsc::channel(1);
        #[expect(clippy::disallowed_methods, reason = "the task ends with its handle")]
        Self { frames, _task: AbortOnDropHandle::new(tokio::spawn(receive(stream, sender))) }
    }

    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        self.frames.poll_recv(context)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.frames.is_closed() && self.frames.is_empty()
    }
}

async fn receive(mut stream: RecvStream, sender: mpsc::Sender<Item>) -> Option<()> {
    let mut buffer = BytesMut::new();
    let error = loop {
        // Cancel safe: neither future holds data.
        tokio::select! {
            biased;
            data = stream.data() => match data {
                Some(Ok(data)) => buffer.extend_from_slice(&data),
                end => break end.and_then(Result::err),
            },
            permit = sender.reserve(), if !buffer.is_empty() => {
                stream.flow_control().release_capacity(buffer.len()).ok();
                permit.ok()?.send(Ok(Frame::data(std::mem::take(&mut buffer).freeze())));
            }
        }
    };
    if !buffer.is_empty() {
        sender.send(Ok(Frame::data(buffer.freeze()))).await.ok()?;
    }
    let last = match error {
        Some(error) => Err(error),
        None => stream.trailers().await.transpose()?.map(Frame::trailers),
    };
    sender.send(last).await.ok()
}
