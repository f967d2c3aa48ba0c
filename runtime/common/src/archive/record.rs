//! Pads an archive that skep writes to whole tar records. GNU tar's `--delete` damages an archive whose last record is incomplete.

use std::io::{self, Write};

/// The default record size of tar: 20 blocks.
const RECORD_BYTES: usize = 10_240;

/// A writer that tracks how full the current tar record is.
#[derive(Debug)]
pub struct RecordWriter<W> {
    output: W,
    /// The number of bytes written since the last record boundary.
    offset: usize,
}

impl<W: Write> RecordWriter<W> {
    /// Starts an archive at the current position of `output`.
    pub fn new(output: W) -> Self {
        Self { output, offset: 0 }
    }

    /// Fills the last record with zeros, and flushes. Call it after the end-of-archive marker.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.output.write_all(&[0; RECORD_BYTES][..(RECORD_BYTES - self.offset) % RECORD_BYTES])?;
        self.output.flush()
    }
}

impl<W: Write> Write for RecordWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.output.write(bytes)?;
        self.offset = (self.offset + length) % RECORD_BYTES;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
