//! Turns a blocking reader of a growing file (a log or the event journal) into an async stream.

use std::collections::VecDeque;

use futures::{Stream, stream};
use skep_common::blocking::blocking_read;
use skep_common::error::Result;
use tokio::net::unix::pipe::Receiver;

use crate::{Follow, Read};

/// Maximum number of entries per batch. Entries are batched because each read runs on a blocking thread.
pub(super) const BATCH: usize = 256;
/// The byte limit of one batch of log or journal entries, which stays in memory until the client reads it.
const BATCH_BYTES: usize = 128 << 10;

/// Streams the reader's entries, oldest first. The stream holds no thread while it waits for new entries.
pub(super) fn stream_reader_entries<R: Follow<Entry: Send> + Send + 'static>(
    reader: R,
) -> impl Stream<Item = Result<R::Entry>> + Send + use<R> {
    let inotify_fd = reader.changes().and_then(|fd| fd.try_clone_to_owned().ok());
    // An inotify(7) instance can be read like a pipe.
    let inotify_fd = inotify_fd.and_then(|fd| Receiver::from_owned_fd_unchecked(fd).ok());
    let follower = Follower { reader: Some(Box::new(reader)), changes: inotify_fd, ready: VecDeque::new() };
    stream::try_unfold(follower, async |mut follower| Ok(follower.next_entry().await?.map(|entry| (entry, follower))))
}

struct Follower<R: Follow> {
    /// `None` once the reader has reached its end. Boxed to keep the futures that hold it small.
    reader: Option<Box<R>>,
    /// An inotify descriptor that becomes readable when there may be new entries. If it is `None`, the reader is only polled.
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
            let (reader, entries, reached_end) = blocking_read(move || {
                let (entries, reached_end) = read_entry_batch(reader.as_mut())?;
                Ok((reader, entries, reached_end))
            })
            .await?;
            let max_wait = reader.patience();
            self.ready = entries;
            if !reached_end {
                self.reader = Some(reader);
            }
            if self.ready.is_empty() && !reached_end {
                tokio::time::timeout(max_wait, wait_for_change(self.changes.as_ref())).await.ok();
            }
        }
    }
}

async fn wait_for_change(inotify_fd: Option<&Receiver>) {
    let Some(inotify_fd) = inotify_fd else { return std::future::pending().await };
    while inotify_fd.readable().await.is_ok() {
        // The buffer is declared after the await, so that it is not stored in every waiting future.
        let mut events = [0; 4096];
        // If no inotify event is available, the previous read already consumed it, so keep waiting.
        if inotify_fd.try_read(&mut events).is_ok() {
            return;
        }
    }
}

/// Reads a bounded batch of the available entries. Also returns whether the reader has reached its end.
fn read_entry_batch<R: Follow>(reader: &mut R) -> Result<(VecDeque<R::Entry>, bool)> {
    let (mut entries, mut batch_bytes) = (VecDeque::new(), 0);
    while entries.len() < BATCH && batch_bytes < BATCH_BYTES {
        match reader.try_next()? {
            Read::Entry(entry) => {
                batch_bytes += R::length(&entry);
                entries.push_back(entry);
            }
            Read::Pending => return Ok((entries, false)),
            Read::End => return Ok((entries, true)),
        }
    }
    Ok((entries, false))
}
