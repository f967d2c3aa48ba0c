//! Passes a container's lines to its log file in batches, on the disk thread.

use std::mem;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use jiff::Timestamp;

use super::disk::DiskQueue;
use crate::logs::LogStream;
use crate::logs::file::LogFile;

/// A log file and the lines waiting to be written to it.
pub(super) struct QueuedLogFile {
    /// The log file; `None` while the disk thread owns it.
    file: Option<LogFile>,
    /// The slot through which the disk thread returns the file after a write.
    returned: Arc<Mutex<Option<LogFile>>>,
    batch: Batch,
    has_compressor_exited: bool,
}

#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    /// Each log line's timestamp, stream and end offset in the batch's text.
    lines: Vec<(Timestamp, LogStream, usize)>,
}

impl Batch {
    fn write_to(self, file: &mut LogFile) {
        let mut start_offset = 0;
        for (time, stream, end_offset) in self.lines {
            file.write(time, stream, &self.text[mem::replace(&mut start_offset, end_offset)..end_offset]);
        }
    }
}

impl QueuedLogFile {
    pub(super) fn new(file: LogFile) -> Self {
        Self { file: Some(file), returned: Arc::default(), batch: Batch::default(), has_compressor_exited: false }
    }

    pub(super) fn push(&mut self, time: Timestamp, stream: LogStream, line: &[u8]) {
        self.batch.text.extend_from_slice(line);
        self.batch.lines.push((time, stream, self.batch.text.len()));
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.batch.text.len() + size_of_val(self.batch.lines.as_slice())
    }

    pub(super) fn blocking_compressor_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_ref()?.blocking_compressor_fd()
    }

    pub(super) fn on_compressor_exit(&mut self) {
        self.has_compressor_exited = self.blocking_compressor_fd().is_some();
    }

    /// Queues the pending lines, unless the file is busy.
    pub(super) fn submit(&mut self, disk: &mut DiskQueue) {
        self.take_file_back();
        let should_resume = mem::take(&mut self.has_compressor_exited);
        let has_work = should_resume || (!self.batch.lines.is_empty() && self.blocking_compressor_fd().is_none());
        let Some(mut log_writer) = self.file.take_if(|_| has_work) else { return };
        // After a rotated log file has been compressed, first write only the lines that were buffered in the meantime. They may fill the
        // log file again, so new lines wait for the next batch.
        let batch = if should_resume { Batch::default() } else { mem::take(&mut self.batch) };
        let return_slot = Arc::clone(&self.returned);
        disk.submit(move || {
            if should_resume {
                log_writer.resume_after_compression();
            }
            batch.write_to(&mut log_writer);
            *return_slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(log_writer);
        });
        // If there is no disk thread, the write has already finished and no completion event will follow.
        self.submit(disk);
    }

    /// Writes the remaining lines. The disk thread must have finished.
    pub(super) fn flush_at_exit(&mut self, compression_timeout: Duration) {
        self.take_file_back();
        self.has_compressor_exited = false;
        if let Some(file) = &mut self.file {
            mem::take(&mut self.batch).write_to(file);
            file.flush_at_exit(compression_timeout);
        }
    }

    fn take_file_back(&mut self) {
        if self.file.is_none() {
            self.file = self.returned.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
    }
}
