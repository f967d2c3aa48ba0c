//! Splits a container's output into lines, however it is chunked, and joins the parts of long ones. Pure.

use super::LogStream;
use super::entry::LogEntry;

/// A line longer than this many bytes is split into several entries.
pub(super) const LINE_MAX: usize = 16 << 10;
/// A line longer than this many bytes is read as several lines.
const JOINED_MAX: usize = 1 << 20;

/// Whether the stream's next entry belongs to the same line.
pub(super) fn is_continued(entry: &LogEntry) -> bool {
    entry.line.len() >= LINE_MAX && !entry.line.ends_with(b"\n")
}

/// Joins the entries into which a long line was cut, up to 1 MiB.
#[derive(Debug, Default)]
pub struct LineJoiner {
    unfinished: [Option<LogEntry>; 2],
}

impl LineJoiner {
    /// The line that this entry completes, if any. It has this entry's time.
    pub fn join(&mut self, mut entry: LogEntry) -> Option<LogEntry> {
        let is_continued = is_continued(&entry);
        let unfinished_line = &mut self.unfinished[entry.stream as usize];
        if let Some(mut earlier_part) = unfinished_line.take() {
            earlier_part.line.append(&mut entry.line);
            entry.line = earlier_part.line;
        }
        if is_continued && entry.line.len() < JOINED_MAX {
            *unfinished_line = Some(entry);
            return None;
        }
        Some(entry)
    }

    /// At the end of a log: a line that was never completed. Each stream may have one.
    pub fn take_unfinished(&mut self) -> Option<LogEntry> {
        self.unfinished.iter_mut().find_map(Option::take)
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self.unfinished, [None, None])
    }
}

/// Buffers each stream's incomplete last line.
#[derive(Debug, Default)]
pub(crate) struct LineSplitter {
    partial: [Vec<u8>; 2],
}

impl LineSplitter {
    /// Consumes one stream's output, and emits every complete or overlong line.
    pub(crate) fn feed_output(&mut self, stream: LogStream, mut bytes: &[u8], mut emit: impl FnMut(&[u8])) {
        let partial_line = &mut self.partial[stream as usize];
        while !bytes.is_empty() {
            let remaining_capacity = LINE_MAX - partial_line.len();
            let line_end = bytes.iter().take(remaining_capacity).position(|byte| *byte == b'\n').map(|index| index + 1);
            let (part, rest) = bytes.split_at(line_end.unwrap_or(bytes.len().min(remaining_capacity)));
            bytes = rest;
            if line_end.is_none() && partial_line.len() + part.len() < LINE_MAX {
                partial_line.extend_from_slice(part);
            } else if partial_line.is_empty() {
                emit(part);
            } else {
                let mut line = std::mem::take(partial_line);
                line.extend_from_slice(part);
                emit(&line);
            }
        }
    }

    /// Emits unterminated lines after the container has exited.
    pub(crate) fn flush_partial_lines(&mut self, mut emit_line: impl FnMut(LogStream, &[u8])) {
        for stream in [LogStream::Stdout, LogStream::Stderr] {
            let line = std::mem::take(&mut self.partial[stream as usize]);
            if !line.is_empty() {
                emit_line(stream, &line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_reassembled_across_chunks() {
        let (mut lines, mut emitted) = (LineSplitter::default(), Vec::new());
        for (stream, bytes) in [
            (LogStream::Stdout, b"one\ntw".as_slice()),
            (LogStream::Stderr, b"er\xffr\n"),
            (LogStream::Stdout, b"o\nrest"),
        ] {
            lines.feed_output(stream, bytes, |line| emitted.push((stream, line.to_vec())));
        }
        lines.flush_partial_lines(|stream, line| emitted.push((stream, line.to_vec())));
        let expected = [
            (LogStream::Stdout, b"one\n".to_vec()),
            (LogStream::Stderr, b"er\xffr\n".to_vec()),
            (LogStream::Stdout, b"two\n".to_vec()),
            (LogStream::Stdout, b"rest".to_vec()),
        ];
        assert_eq!(emitted, expected);
    }

    #[test]
    fn overlong_log_line_is_split_at_the_limit() {
        let (mut lines, mut lengths) = (LineSplitter::default(), Vec::new());
        for bytes in [vec![b'x'; LINE_MAX + 10], b"\n".to_vec()] {
            lines.feed_output(LogStream::Stdout, &bytes, |line| lengths.push(line.len()));
        }
        assert_eq!(lengths, [LINE_MAX, 11]);
    }
}
