//! Reads one file of a log: the current one, or a rotated one that may be compressed.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Take};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use flate2::read::{GzDecoder, MultiGzDecoder};
use jiff::Timestamp;

use super::file::{file_fingerprint, rotated_paths};

/// The block size for reading backwards, in bytes.
const BLOCK: u64 = 64 << 10;

/// An open log file, which stays readable after rotation.
#[derive(Debug, Clone)]
pub(super) struct LogSegment {
    file: Arc<File>,
    /// The file's length when it was opened.
    length: u64,
    /// For a compressed file, the fingerprint of the original.
    source: Option<String>,
}

/// How a log line affects the search for the last N lines (`--tail`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TailMatch {
    /// The log line counts as one of the last N lines requested with `--tail`.
    Counts,
    /// The line is skipped.
    Passes,
    /// The search ends here: no earlier line can be part of the tail.
    Ends,
}

impl LogSegment {
    /// Opens the file at one of these paths, if it exists.
    ///
    /// # Errors
    /// The log file cannot be read.
    pub(super) fn open(plain_path: &Path, compressed_path: Option<&Path>) -> io::Result<Option<Self>> {
        if let Some(file) = open_if_exists(plain_path)? {
            return Self::new(file, None).map(Some);
        }
        let Some(mut file) = compressed_path.map(open_if_exists).transpose()?.flatten() else { return Ok(None) };
        let decoder = GzDecoder::new(&file);
        let gzip_comment = decoder.header().and_then(|header| String::from_utf8(header.comment()?.to_vec()).ok());
        file.rewind()?;
        Self::new(file, Some(gzip_comment.unwrap_or_default())).map(Some)
    }

    fn new(file: File, source_fingerprint: Option<String>) -> io::Result<Self> {
        Ok(Self { length: file.metadata()?.len(), file: file.into(), source: source_fingerprint })
    }

    /// Whether both are the same file, or one is a compressed copy of the other.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(super) fn is_same_file(&self, other: &Self) -> io::Result<bool> {
        let (this_status, other_status) = (self.file.metadata()?, other.file.metadata()?);
        Ok(match (&self.source, &other.source) {
            // The inode of an open file is not reused, and a file that is still written to has no stable fingerprint
            // yet.
            (None, None) => this_status.ino() == other_status.ino(),
            (Some(source_fingerprint), None) => *source_fingerprint == file_fingerprint(&other_status),
            (None, Some(source_fingerprint)) => *source_fingerprint == file_fingerprint(&this_status),
            (Some(this_fingerprint), Some(other)) => this_fingerprint == other,
        })
    }

    /// Whether the file has no line from `time` or later.
    pub(super) fn is_older_than(&self, time: Timestamp) -> bool {
        // The kernel takes mtime from a clock that lags by a tick, so it can be in the second before the last line's timestamp.
        self.file.metadata().is_ok_and(|status| status.mtime() < time.as_second() - 1)
    }

    /// Returns the offset at which the last `remaining_lines` matching lines begin, or that of the first matching line if there are fewer.
    /// `remaining_lines` is reduced by the number found.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn find_tail_start(
        &self,
        remaining_lines: &mut usize,
        mut classify: impl FnMut(&[u8]) -> TailMatch,
    ) -> io::Result<u64> {
        if self.source.is_some() {
            self.find_tail_forwards(remaining_lines, &mut classify)
        } else {
            self.find_tail_backwards(remaining_lines, &mut classify)
        }
    }

    /// Scans from the end of the file, block by block.
    fn find_tail_backwards(
        &self,
        remaining_lines: &mut usize,
        classify: &mut dyn FnMut(&[u8]) -> TailMatch,
    ) -> io::Result<u64> {
        let mut position = self.file.metadata()?.len().min(self.length);
        let mut tail_start = position;
        // The file is read backwards in blocks. This buffer holds the end of a line whose start lies before `position` and has not been
        // read yet.
        let mut partial_line = Vec::new();
        while *remaining_lines > 0 && position > 0 {
            let size = position.min(BLOCK);
            position -= size;
            let mut block = vec![0; size as usize];
            self.file.read_exact_at(&mut block, position)?;
            block.append(&mut partial_line);
            let mut line_end = block.len();
            while *remaining_lines > 0 && line_end > 0 {
                let line_start =
                    block[..line_end - 1].iter().rposition(|byte| *byte == b'\n').map(|newline| newline + 1);
                let Some(line_start) = line_start.or((position == 0).then_some(0)) else { break };
                match classify(&block[line_start..line_end]) {
                    TailMatch::Counts => {
                        *remaining_lines -= 1;
                        tail_start = position + line_start as u64;
                    }
                    TailMatch::Passes => {}
                    TailMatch::Ends => *remaining_lines = 0,
                }
                line_end = line_start;
            }
            block.truncate(line_end);
            partial_line = block;
        }
        Ok(tail_start)
    }

    /// Scans from the start of the file, the only way to read a compressed one.
    fn find_tail_forwards(
        &self,
        remaining_lines: &mut usize,
        classify: &mut dyn FnMut(&[u8]) -> TailMatch,
    ) -> io::Result<u64> {
        (&*self.file).rewind()?;
        let mut lines = BufReader::new(Inflated(MultiGzDecoder::new(&*self.file)));
        let (mut line_starts, mut position, mut line) = (VecDeque::new(), 0, Vec::new());
        let mut reached_boundary = false;
        while *remaining_lines > 0 && lines.read_until(b'\n', &mut line)? > 0 {
            match classify(&line) {
                TailMatch::Counts => line_starts.push_back(position),
                TailMatch::Passes => {}
                TailMatch::Ends => (line_starts, reached_boundary) = (VecDeque::new(), true),
            }
            if line_starts.len() > *remaining_lines {
                line_starts.pop_front();
            }
            position += line.len() as u64;
            line.clear();
        }
        *remaining_lines = if reached_boundary { 0 } else { *remaining_lines - line_starts.len() };
        Ok(line_starts.front().copied().unwrap_or(position))
    }

    /// Returns a reader for this log file that starts at `start_offset`. With `follow`, it also reads data that is appended later.
    /// Otherwise it stops at the length that the file had when it was opened.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn read_from(&self, start_offset: u64, follow: bool) -> io::Result<SegmentReader> {
        if self.source.is_some() {
            (&*self.file).rewind()?;
            let mut text = BufReader::new(Inflated(MultiGzDecoder::new(Arc::clone(&self.file))));
            io::copy(&mut (&mut text).take(start_offset), &mut io::sink())?;
            return Ok(SegmentReader::Compressed(Box::new(text)));
        }
        (&*self.file).seek(SeekFrom::Start(start_offset))?;
        let length = if follow { u64::MAX } else { self.length.saturating_sub(start_offset) };
        Ok(SegmentReader::Plain(BufReader::new(Arc::clone(&self.file)).take(length)))
    }
}

/// Opens a log's files, newest first, and stops before the first one that `is_end` accepts.
///
/// # Errors
/// A file cannot be read.
pub(super) fn open_segments(log: &Path, is_end: impl Fn(&LogSegment) -> bool) -> io::Result<Vec<LogSegment>> {
    let (mut segments, mut missing_count) = (Vec::new(), 0);
    // Open the newest first, so that a file that is rotated meanwhile is seen twice instead of missed.
    for index in 0.. {
        let [plain_path, compressed_path] = rotated_paths(log, index);
        let open_result = if index == 0 {
            LogSegment::open(log, None)
        } else {
            LogSegment::open(&plain_path, Some(&compressed_path))
        };
        match open_result? {
            Some(segment) if is_end(&segment) => break,
            Some(segment) => {
                missing_count = 0;
                if !segments.iter().any(|other| is_same_segment(other, &segment)) {
                    segments.push(segment);
                }
            }
            // Stop only at the second missing rotated log file. A rotation in progress can leave one gap in the file numbers.
            None if missing_count > 0 => break,
            None => missing_count += 1,
        }
    }
    Ok(segments)
}

/// Whether two log segments are the same file. A file that cannot be inspected counts as the same, since it cannot be read either.
pub(super) fn is_same_segment(segment: &LogSegment, other: &LogSegment) -> bool {
    segment.is_same_file(other).unwrap_or(true)
}

fn open_if_exists(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Decompresses a file. Corruption, as after a power cut, counts as EOF, so that later files are still read.
#[derive(Debug)]
pub(super) struct Inflated<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Inflated<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_corruption =
            |kind| matches!(kind, ErrorKind::InvalidInput | ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
        match self.0.read(buffer) {
            Err(error) if is_corruption(error.kind()) => Ok(0),
            read_result => read_result,
        }
    }
}

/// A sequential reader of one log file.
#[derive(Debug)]
pub(super) enum SegmentReader {
    Plain(Take<BufReader<Arc<File>>>),
    Compressed(Box<BufReader<Inflated<Arc<File>>>>),
}

impl SegmentReader {
    /// Reads from the file like [`Read::read`].
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(text) => text.read(buffer),
            Self::Compressed(text) => text.read(buffer),
        }
    }

    /// Appends to `line` until a newline or the end of the file.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(text) => text.read_until(b'\n', line),
            Self::Compressed(text) => text.read_until(b'\n', line),
        }
    }

    /// Detects that the file has become shorter than the read position, because it was truncated or a partial write was undone. If so,
    /// seeks back and returns true. `partial_len` is the length of the incomplete line that was read last.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn handle_truncation(&mut self, partial_len: usize) -> io::Result<bool> {
        let Self::Plain(plain_reader) = self else { return Ok(false) };
        let plain_reader = plain_reader.get_mut();
        let (position, length) = (plain_reader.stream_position()?, plain_reader.get_ref().metadata()?.len());
        if length >= position {
            return Ok(false);
        }
        let line_start = position - partial_len as u64;
        plain_reader.seek(SeekFrom::Start(if length >= line_start { line_start } else { 0 }))?;
        Ok(true)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::logs::file::compress_rotated_file;

    /// The text from the start of the last `remaining` lines with an `x`, and how many such lines are missing.
    fn last(text: &str, mut remaining: usize, is_compressed: bool) -> (String, usize) {
        let directory = tempfile::tempdir().unwrap();
        let (plain, compressed) = (directory.path().join("a.1"), directory.path().join("a.1.gz"));
        std::fs::write(&plain, text).unwrap();
        let before = LogSegment::open(&plain, None).unwrap().unwrap();
        if is_compressed {
            compress_rotated_file(&plain).unwrap();
        }
        let part = LogSegment::open(&plain, Some(&compressed)).unwrap().unwrap();
        assert!(part.is_same_file(&before).unwrap() && before.is_same_file(&part).unwrap());
        assert_eq!(part.source.is_some(), is_compressed);
        let classify = |line: &[u8]| match line {
            b"end\n" => TailMatch::Ends,
            line if line.contains(&b'x') => TailMatch::Counts,
            _ => TailMatch::Passes,
        };
        let start = part.find_tail_start(&mut remaining, classify).unwrap();
        (text_from(&part, start), remaining)
    }

    fn text_from(part: &LogSegment, start: u64) -> String {
        let (mut text, mut read) = (part.read_from(start, false).unwrap(), Vec::new());
        while text.read_line(&mut read).unwrap() > 0 {}
        String::from_utf8(read).unwrap()
    }

    #[test]
    fn log_tail_is_found_in_plain_and_compressed_files() {
        let long = format!("x first\n{}\nx last\n", "x".repeat(3 * BLOCK as usize));
        for is_compressed in [false, true] {
            let last = |text: &str, count| last(text, count, is_compressed);
            assert_eq!(last("x1\nx2\no\nx3\no\n", 2), ("x2\no\nx3\no\n".to_owned(), 0));
            assert_eq!(last("x1\no\n", 5), ("x1\no\n".to_owned(), 4));
            assert_eq!(last("x1\nend\nx2\n", 5), ("x2\n".to_owned(), 0));
            assert_eq!(last("", 5), (String::new(), 5));
            assert_eq!(last(&long, 1).0, "x last\n");
            assert_eq!(last(&long, 2).0, long[8..]);
            assert_eq!(last(&long, 3), (long.clone(), 0));
        }
        assert_eq!(last("x1\n", 0, false).0, "");
    }

    #[test]
    fn corrupt_compressed_log_is_read_up_to_the_damage() {
        let directory = tempfile::tempdir().unwrap();
        let (plain, compressed) = (directory.path().join("a.1"), directory.path().join("a.1.gz"));
        let lines: String = (0..1000).map(|number| format!("{number}\n")).collect();
        std::fs::write(&plain, &lines).unwrap();
        compress_rotated_file(&plain).unwrap();
        let intact = std::fs::read(&compressed).unwrap();
        let zeros = vec![0; intact.len()];
        for (content, is_complete) in [
            (&intact[..intact.len() - 1], true),
            (&intact[..intact.len() / 2], false),
            (&intact[..5], false),
            (&intact[..0], false),
            (&zeros[..], false),
        ] {
            std::fs::write(&compressed, content).unwrap();
            let part = LogSegment::open(&plain, Some(&compressed)).unwrap().unwrap();
            let text = text_from(&part, part.find_tail_start(&mut 2000, |_| TailMatch::Counts).unwrap());
            assert!(lines.starts_with(&text));
            assert_eq!(text == lines, is_complete, "{} bytes", content.len());
        }
    }

    #[test]
    fn logs_since_reads_a_file_whose_mtime_lags_its_last_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let at = |milliseconds| Timestamp::from_millisecond(milliseconds).unwrap();
        file.as_file().set_modified(at(99_998).into()).unwrap();
        let segment = LogSegment::open(file.path(), None).unwrap().unwrap();
        assert!(!segment.is_older_than(at(100_001)));
        assert!(segment.is_older_than(at(101_000)));
    }

    #[test]
    fn log_lines_written_after_open_are_read_only_when_following() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "one\ntwo\n").unwrap();
        let part = LogSegment::open(file.path(), None).unwrap().unwrap();
        std::fs::write(&file, "one\ntwo\nthree\n").unwrap();
        let start = part.find_tail_start(&mut 1, |_| TailMatch::Counts).unwrap();
        assert_eq!(text_from(&part, start), "two\n");
        let (mut text, mut line) = (part.read_from(start, true).unwrap(), Vec::new());
        while text.read_line(&mut line).unwrap() > 0 {}
        assert_eq!(line, b"two\nthree\n");
    }

    #[test]
    fn new_log_file_reusing_an_inode_is_not_mistaken_for_the_rotated_one() {
        let directory = tempfile::tempdir().unwrap();
        let (plain, compressed) = (directory.path().join("a.1"), directory.path().join("a.1.gz"));
        std::fs::write(&plain, "one").unwrap();
        compress_rotated_file(&plain).unwrap();
        std::fs::write(&plain, "two").unwrap();
        let [one, two] =
            [LogSegment::open(&compressed.with_extension("none"), Some(&compressed)), LogSegment::open(&plain, None)];
        assert!(!one.unwrap().unwrap().is_same_file(&two.unwrap().unwrap()).unwrap());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn backward_and_forward_log_tail_scans_agree(
            lines in proptest::collection::vec("[xo]{0,3}", 0..20), left in 0_usize..8,
        ) {
            let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
            let expected = last(&text, left, true);
            // Skip cases with an empty tail: neither scan's trailing non-matching lines would be shown.
            prop_assume!(left > 0 && lines.iter().any(|line| line.contains('x')));
            prop_assert_eq!(last(&text, left, false), expected);
        }
    }
}
