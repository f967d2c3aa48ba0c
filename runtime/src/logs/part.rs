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
    /// Bytes that were in it when it was opened.
    length: u64,
    /// For a compressed file, the fingerprint of the original.
    source: Option<String>,
}

/// How a line counts in the search for the tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TailMatch {
    /// The line counts towards the tail.
    Counts,
    /// The line is skipped.
    Passes,
    /// No earlier line counts.
    Ends,
}

impl LogSegment {
    /// Opens the file at one of these paths, if it exists.
    ///
    /// # Errors
    /// It cannot be read.
    pub(super) fn open(plain: &Path, compressed: Option<&Path>) -> io::Result<Option<Self>> {
        if let Some(file) = open_if_exists(plain)? {
            return Self::new(file, None).map(Some);
        }
        let Some(mut file) = compressed.map(open_if_exists).transpose()?.flatten() else { return Ok(None) };
        let decoder = GzDecoder::new(&file);
        let comment = decoder.header().and_then(|header| String::from_utf8(header.comment()?.to_vec()).ok());
        file.rewind()?;
        Self::new(file, Some(comment.unwrap_or_default())).map(Some)
    }

    fn new(file: File, source: Option<String>) -> io::Result<Self> {
        Ok(Self { length: file.metadata()?.len(), file: file.into(), source })
    }

    /// Whether both are the same file, or one is a compressed copy of the other.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(super) fn is_same_file(&self, other: &Self) -> io::Result<bool> {
        let (own, others) = (self.file.metadata()?, other.file.metadata()?);
        Ok(match (&self.source, &other.source) {
            // The inode of an open file is not reused, and a file that is still written to has no stable fingerprint
            // yet.
            (None, None) => own.ino() == others.ino(),
            (Some(source), None) => *source == file_fingerprint(&others),
            (None, Some(source)) => *source == file_fingerprint(&own),
            (Some(one), Some(other)) => one == other,
        })
    }

    /// Whether the file has no line from `time` or later.
    pub(super) fn is_older_than(&self, time: Timestamp) -> bool {
        // The kernel takes mtime from a clock that lags by a tick, so it can be in the second before the last line's timestamp.
        self.file.metadata().is_ok_and(|status| status.mtime() < time.as_second() - 1)
    }

    /// The offset at which the last `left` matching lines begin, or all if there are fewer. `left` is reduced by the
    /// number found.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn find_tail_start(
        &self,
        left: &mut usize,
        mut look: impl FnMut(&[u8]) -> TailMatch,
    ) -> io::Result<u64> {
        if self.source.is_some() {
            self.find_tail_forwards(left, &mut look)
        } else {
            self.find_tail_backwards(left, &mut look)
        }
    }

    /// From the end, block by block.
    fn find_tail_backwards(&self, left: &mut usize, look: &mut dyn FnMut(&[u8]) -> TailMatch) -> io::Result<u64> {
        let mut position = self.file.metadata()?.len().min(self.length);
        let mut start = position;
        // What is between the position and the first line that was looked at.
        let mut rest = Vec::new();
        while *left > 0 && position > 0 {
            let size = position.min(BLOCK);
            position -= size;
            let mut block = vec![0; size as usize];
            self.file.read_exact_at(&mut block, position)?;
            block.append(&mut rest);
            let mut end = block.len();
            while *left > 0 && end > 0 {
                let begin = block[..end - 1].iter().rposition(|byte| *byte == b'\n').map(|newline| newline + 1);
                let Some(begin) = begin.or((position == 0).then_some(0)) else { break };
                match look(&block[begin..end]) {
                    TailMatch::Counts => {
                        *left -= 1;
                        start = position + begin as u64;
                    }
                    TailMatch::Passes => {}
                    TailMatch::Ends => *left = 0,
                }
                end = begin;
            }
            block.truncate(end);
            rest = block;
        }
        Ok(start)
    }

    /// From the beginning: there is no other way through a compressed file.
    fn find_tail_forwards(&self, left: &mut usize, look: &mut dyn FnMut(&[u8]) -> TailMatch) -> io::Result<u64> {
        (&*self.file).rewind()?;
        let mut lines = BufReader::new(Inflated(MultiGzDecoder::new(&*self.file)));
        let (mut starts, mut position, mut line) = (VecDeque::new(), 0, Vec::new());
        let mut ended = false;
        while *left > 0 && lines.read_until(b'\n', &mut line)? > 0 {
            match look(&line) {
                TailMatch::Counts => starts.push_back(position),
                TailMatch::Passes => {}
                TailMatch::Ends => (starts, ended) = (VecDeque::new(), true),
            }
            if starts.len() > *left {
                starts.pop_front();
            }
            position += line.len() as u64;
            line.clear();
        }
        *left = if ended { 0 } else { *left - starts.len() };
        Ok(starts.front().copied().unwrap_or(position))
    }

    /// Reads from this offset: either including later appends, or up to the length at open time.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn read_from(&self, start: u64, follow: bool) -> io::Result<SegmentReader> {
        if self.source.is_some() {
            (&*self.file).rewind()?;
            let mut text = BufReader::new(Inflated(MultiGzDecoder::new(Arc::clone(&self.file))));
            io::copy(&mut (&mut text).take(start), &mut io::sink())?;
            return Ok(SegmentReader::Compressed(Box::new(text)));
        }
        (&*self.file).seek(SeekFrom::Start(start))?;
        let length = if follow { u64::MAX } else { self.length.saturating_sub(start) };
        Ok(SegmentReader::Plain(BufReader::new(Arc::clone(&self.file)).take(length)))
    }
}

/// Opens a log's files, newest first, and stops before the first one that `is_end` accepts.
///
/// # Errors
/// A file cannot be read.
pub(super) fn open_segments(log: &Path, is_end: impl Fn(&LogSegment) -> bool) -> io::Result<Vec<LogSegment>> {
    let (mut segments, mut gaps) = (Vec::new(), 0);
    // In this order, a file that is rotated meanwhile is met again, not missed.
    for index in 0.. {
        let [plain, compressed] = rotated_paths(log, index);
        let found = if index == 0 { LogSegment::open(log, None) } else { LogSegment::open(&plain, Some(&compressed)) };
        match found? {
            Some(segment) if is_end(&segment) => break,
            Some(segment) => {
                gaps = 0;
                if !segments.iter().any(|other| is_same_segment(other, &segment)) {
                    segments.push(segment);
                }
            }
            // During a rotation, one index has no file.
            None if gaps > 0 => break,
            None => gaps += 1,
        }
    }
    Ok(segments)
}

/// A file that cannot be inspected counts as the same, since it cannot be read either.
pub(super) fn is_same_segment(one: &LogSegment, other: &LogSegment) -> bool {
    one.is_same_file(other).unwrap_or(true)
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
        let is_damage =
            |kind| matches!(kind, ErrorKind::InvalidInput | ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
        match self.0.read(buffer) {
            Err(error) if is_damage(error.kind()) => Ok(0),
            read => read,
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
    /// As [`Read::read`].
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(text) => text.read(buffer),
            Self::Compressed(text) => text.read(buffer),
        }
    }

    /// Adds to `line` until it is whole, or there is no more.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(text) => text.read_until(b'\n', line),
            Self::Compressed(text) => text.read_until(b'\n', line),
        }
    }

    /// Detects that the file is shorter than what was read, of which the last `partial` bytes are an incomplete line:
    /// it was truncated, or a partial write was undone. If so, seeks back and returns true.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn handle_truncation(&mut self, partial: usize) -> io::Result<bool> {
        let Self::Plain(text) = self else { return Ok(false) };
        let text = text.get_mut();
        let (position, length) = (text.stream_position()?, text.get_ref().metadata()?.len());
        if length >= position {
            return Ok(false);
        }
        let whole = position - partial as u64;
        text.seek(SeekFrom::Start(if length >= whole { whole } else { 0 }))?;
        Ok(true)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::logs::file::compress_rotated_file;

    /// The text after the last `left` lines with an `x` begin, and how many are missing.
    fn last(text: &str, mut left: usize, is_compressed: bool) -> (String, usize) {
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
        let look = |line: &[u8]| match line {
            b"end\n" => TailMatch::Ends,
            line if line.contains(&b'x') => TailMatch::Counts,
            _ => TailMatch::Passes,
        };
        let start = part.find_tail_start(&mut left, look).unwrap();
        (text_from(&part, start), left)
    }

    fn text_from(part: &LogSegment, start: u64) -> String {
        let (mut text, mut read) = (part.read_from(start, false).unwrap(), Vec::new());
        while text.read_line(&mut read).unwrap() > 0 {}
        String::from_utf8(read).unwrap()
    }

    #[test]
    fn the_last_lines_are_found_from_the_end() {
        let long = format!("x first\n{}\nx last\n", "x".repeat(3 * BLOCK as usize));
        for is_compressed in [false, true] {
            let last = |text: &str, left| last(text, left, is_compressed);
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
    fn a_damaged_file_is_read_as_far_as_it_goes() {
        let directory = tempfile::tempdir().unwrap();
        let (plain, compressed) = (directory.path().join("a.1"), directory.path().join("a.1.gz"));
        let lines: String = (0..1000).map(|number| format!("{number}\n")).collect();
        std::fs::write(&plain, &lines).unwrap();
        compress_rotated_file(&plain).unwrap();
        let whole = std::fs::read(&compressed).unwrap();
        let zeros = vec![0; whole.len()];
        for (content, is_all_there) in [
            (&whole[..whole.len() - 1], true),
            (&whole[..whole.len() / 2], false),
            (&whole[..5], false),
            (&whole[..0], false),
            (&zeros[..], false),
        ] {
            std::fs::write(&compressed, content).unwrap();
            let part = LogSegment::open(&plain, Some(&compressed)).unwrap().unwrap();
            let text = text_from(&part, part.find_tail_start(&mut 2000, |_| TailMatch::Counts).unwrap());
            assert!(lines.starts_with(&text));
            assert_eq!(text == lines, is_all_there, "{} bytes", content.len());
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
    fn what_comes_later_is_for_followers() {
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
    fn who_gets_the_inode_of_another_is_not_that_one() {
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
        fn from_the_end_as_from_the_beginning(
            lines in proptest::collection::vec("[xo]{0,3}", 0..20), left in 0_usize..8,
        ) {
            let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
            let expected = last(&text, left, true);
            // What passes at the very end is shown by neither, and is not asked for.
            prop_assume!(left > 0 && lines.iter().any(|line| line.contains('x')));
            prop_assert_eq!(last(&text, left, false), expected);
        }
    }
}
