//! Reads one log block by block, and parses only the entries that may match.

use std::collections::VecDeque;
use std::io;

use memchr::{memchr, memrchr};

use super::LogFilter;
use crate::logs::entry::{LogEntry, parse_log_line};
use crate::logs::lines::{LINE_MAX, LineJoiner};
use crate::logs::part::{LogSegment, SegmentReader};

const BLOCK: usize = 64 << 10;
/// The size limit of an entry. A longer entry is treated as corruption, such as the zeros that a power cut leaves.
const ENTRY_MAX: usize = 1 << 20;

/// The position in a log at which an entry starts.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    /// The number of files left to read, including the current one. It is counted from the newest file, because the oldest files are
    /// evicted.
    pub(super) files: usize,
    pub(super) offset: u64,
}

impl Position {
    pub(super) const START: Self = Self { files: usize::MAX, offset: 0 };
}

pub(super) struct Scanner {
    filter: LogFilter,
    /// The unread files, newest first. The last one is being read.
    segments: Vec<LogSegment>,
    reader: Option<SegmentReader>,
    /// The offset of the buffer in its file.
    offset: u64,
    buffer: Vec<u8>,
    filled: usize,
    joiner: LineJoiner,
    /// The matching lines, for the caller to take.
    pub(super) lines: VecDeque<LogEntry>,
}

impl Scanner {
    pub(super) fn new(mut segments: Vec<LogSegment>, start: Position, filter: LogFilter) -> Self {
        let offset = if start.files <= segments.len() { start.offset } else { 0 };
        segments.truncate(start.files);
        let (line_joiner, matching_lines) = Default::default();
        Self {
            filter,
            segments,
            reader: None,
            offset,
            buffer: vec![0; BLOCK],
            filled: 0,
            joiner: line_joiner,
            lines: matching_lines,
        }
    }

    /// Returns the position in the log files from which a new `Scanner` could resume. Returns `None` in the middle of a long line that is
    /// split over several log entries.
    pub(super) fn position(&self) -> Option<Position> {
        self.joiner.is_empty().then_some(Position { files: self.segments.len(), offset: self.offset })
    }

    /// Adds the next block's matches to `lines`. Returns false if nothing was left.
    pub(super) fn scan_block(&mut self) -> io::Result<bool> {
        let Some(segment) = self.segments.last() else {
            let Some(line) = self.joiner.take_unfinished() else { return Ok(false) };
            self.lines.extend(self.filter.accepts(&line).then_some(line));
            return Ok(true);
        };
        let file_reader = match &mut self.reader {
            Some(file_reader) => file_reader,
            None => self.reader.insert(segment.read_from(self.offset, false)?),
        };
        let count = file_reader.read(&mut self.buffer[self.filled..])?;
        if count == 0 {
            self.segments.pop();
            (self.reader, self.offset, self.filled) = (None, 0, 0);
            return Ok(true);
        }
        self.filled += count;
        match memrchr(b'\n', &self.buffer[..self.filled]) {
            Some(newline) => {
                self.scan_entries(newline + 1);
                self.consume(newline + 1);
            }
            None if self.filled >= ENTRY_MAX => self.consume(self.filled),
            None if self.filled == self.buffer.len() => self.buffer.resize(self.filled * 2, 0),
            None => {}
        }
        Ok(true)
    }

    fn consume(&mut self, length: usize) {
        self.buffer.copy_within(length..self.filled, 0);
        self.filled -= length;
        self.offset += length as u64;
    }

    /// Scans the first `length` bytes of the buffer, which end with a newline.
    fn scan_entries(&mut self, length: usize) {
        let mut unscanned_bytes = &self.buffer[..length];
        // Skip the fast regex prefilter if the block may contain a long line split over several log entries, because a match could span two
        // of them. Such an entry is long enough to contain a whole `LINE_MAX / 2` chunk without a newline, which is how it is detected.
        let has_split_lines = unscanned_bytes.chunks_exact(LINE_MAX / 2).any(|chunk| memchr(b'\n', chunk).is_none());
        let prefilter = self
            .filter
            .pattern
            .as_ref()
            .and_then(|grep_pattern| grep_pattern.stored.as_ref())
            .filter(|_| !has_split_lines);
        loop {
            if let Some(prefilter) = prefilter.filter(|_| self.joiner.is_empty()) {
                let Some(match_end) = prefilter.shortest_match(unscanned_bytes) else { return };
                unscanned_bytes =
                    &unscanned_bytes[memrchr(b'\n', &unscanned_bytes[..match_end]).map_or(0, |newline| newline + 1)..];
            }
            let Some(newline) = memchr(b'\n', unscanned_bytes) else { return };
            let line = parse_log_line(&unscanned_bytes[..=newline]).and_then(|entry| self.joiner.join(entry));
            self.lines.extend(line.filter(|line| self.filter.accepts(line)));
            unscanned_bytes = &unscanned_bytes[newline + 1..];
        }
    }
}
