//! Turns a blocking reader of a growing file (a log or the event journal) into an async stream.

use std::collections::VecDeque;

use futures::{Stream, stream};
use skep_runtime::{Follow, Read};
use tokio::net::unix::pipe::Receiver;

use crate::blocking::blocking_read;
use crate::error::Result;

/// Entries per batch: files are read on a blocking thread.
pub(super) const BATCH: usize = 256;
/// The byte limit of a batch, which stays in memory until the client reads it.
const BATCH_BYTES: usize = 128 << 10;

/// The entries, oldest first. An idle follower holds no thread.
pub(super) fn stream_reader_entries<R: Follow<Entry: Send> + Send + 'static>(
    reader: R,
) -> impl Stream<Item = Result<R::Entry>> + Send + use<R> {
    let changes = reader.changes().and_then(|fd| fd.try_clone_to_owned().ok());
    // An inotify(7) instance can be read like a pipe.
    let changes = changes.and_then(|fd| Receiver::from_owned_fd_unchecked(fd).ok());
    let follower = Follower { reader: Some(Box::new(reader)), changes, ready: VecDeque::new() };
    stream::try_unfold(follower, async |mut follower| Ok(follower.next_entry().await?.map(|entry| (entry, follower))))
}

struct Follower<R: Follow> {
    /// `None` at the end. Boxed to keep the futures that it moves through small.
    reader: Option<Box<R>>,
    /// Readable when there may be more; without it, the reader is only polled.
    changes: Option<Receiver>,
    ready: VecDeque<R::Entry>,
}

impl<R: Follow<Entry: Send> + Send + 'static> Follower<R> {
    async fn next_entry(&mut self) -> Result<Option<R::Entry>> {
        loop {
            if let Some(entry) = self.ready.pop_front() {
                return Ok(Some(entry));
            }
            let Some(mut reader) = self.reader.take() else { return Ok(None) };
            let (reader, ready, ended) = blocking_read(move || {
                let (ready, ended) = read_entry_batch(reader.as_mut())?;
                Ok((reader, ready, ended))
            })
            .await?;
            let max_wait = reader.patience();
            self.ready = ready;
            if !ended {
                self.reader = Some(reader);
            }
            if self.ready.is_empty() && !ended {
                tokio::time::timeout(max_wait, wait_for_change(self.changes.as_ref())).await.ok();
            }
        }
    }
}

async fn wait_for_change(changes: Option<&Receiver>) {
    let Some(changes) = changes else { return std::future::pending().await };
    while changes.readable().await.is_ok() {
        // Declared after the await, so that it is not part of every waiting future.
        let mut events = [0; 4096];
        // If there is no event, the last read has consumed it.
        if changes.try_read(&mut events).is_ok() {
            return;
        }
    }
}

/// Reads a bounded batch of the available entries, and returns whether that was all of them.
fn read_entry_batch<R: Follow>(reader: &mut R) -> Result<(VecDeque<R::Entry>, bool)> {
    let (mut ready, mut bytes) = (VecDeque::new(), 0);
    while ready.len() < BATCH && bytes < BATCH_BYTES {
        match reader.try_next()? {
            Read::Entry(entry) => {
                bytes += R::length(&entry);
                ready.push_back(entry);
            }
            Read::Pending => return Ok((ready, false)),
            Read::End => return Ok((ready, true)),
        }
    }
    Ok((ready, false))
}
