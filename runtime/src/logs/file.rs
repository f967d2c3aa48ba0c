//! Writes a container's log file, with rotation and compression.
//!
//! Written by one process only; read by [`super::reader`] while it is written. Invariant: a file has only whole lines,
//! except for one that a power cut may have torn. A full disk drops lines and a placeholder entry reports them; it does
//! not stop the container. If a file fills up before the previous one is compressed, the container blocks but its shim
//! does not.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::mem;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flate2::{Compression, GzBuilder};
use jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::LogStream;
use super::entry::LogEntry;
use super::settings::LogFileSettings;
use crate::kernel::helper::Helper;

/// A log file open for writing.
#[derive(Debug)]
pub(crate) struct LogFile {
    kept: LogFileSettings,
    /// The JSON attributes added to every `json-file` entry; empty if there are none.
    attributes: String,
    file: Option<File>,
    /// The last known file size: another process may have truncated it.
    size: u64,
    record: Vec<u8>,
    /// Entries that could not be written since the last one that was, and why.
    lost: u64,
    why: String,
    /// A pipe that closes when the process compressing the last rotated file exits.
    compressor: Option<io::PipeReader>,
    /// Entries for the next file, which has to wait for that process.
    held: Vec<LogEntry>,
}

impl LogFile {
    pub(crate) fn new(kept: LogFileSettings) -> Self {
        let attributes = match kept.attributes.is_empty() {
            true => String::new(),
            false => serde_json::to_string(&kept.attributes).unwrap_or_default(),
        };
        let (file, record, why) = (None, Vec::new(), String::new());
        let (compressor, held) = (None, Vec::new());
        let mut log = Self { kept, attributes, file, size: 0, record, lost: 0, why, compressor, held };
        log.ensure_file_open().ok();
        log
    }

    /// Writes an entry, or holds it: a file that is full stays where it is until the one before it is compressed.
    pub(crate) fn write(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) {
        if !self.held.is_empty() || (self.is_full() && self.is_compressing()) {
            return self.held.push(LogEntry { time, stream, line: text.to_vec(), details: BTreeMap::new() });
        }
        if self.is_full() {
            self.rotate();
        }
        self.write_or_count_lost(time, stream, text);
    }

    /// The compressor's pipe, if entries are held until it closes.
    pub(crate) fn blocking_compressor_fd(&self) -> Option<BorrowedFd<'_>> {
        self.compressor.as_ref().filter(|_| !self.held.is_empty()).map(AsFd::as_fd)
    }

    /// Waits for the compressor to exit and writes the held entries.
    pub(crate) fn resume_after_compression(&mut self) {
        if let Some(mut compressor) = self.compressor.take() {
            compressor.read_to_end(&mut Vec::new()).ok();
        }
        for LogEntry { time, stream, line, .. } in mem::take(&mut self.held) {
            self.write(time, stream, &line);
        }
    }

    /// Called when the container has exited: writes the held entries, into the full file once `patience` has passed,
    /// and frees the write buffer.
    pub(crate) fn flush_at_exit(&mut self, patience: Duration) {
        let end = Instant::now() + patience;
        while let Some(compressor) = self.blocking_compressor_fd()
            && has_process_exited(compressor, end.saturating_duration_since(Instant::now()))
        {
            self.resume_after_compression();
        }
        for LogEntry { time, stream, line, .. } in mem::take(&mut self.held) {
            self.write_or_count_lost(time, stream, &line);
        }
        self.record = Vec::new();
    }

    fn write_or_count_lost(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) {
        let written = self.ensure_file_open().and_then(|()| {
            if self.lost > 0 {
                let missing = LogEntry::dropped_lines_notice(time, self.lost, &self.why);
                self.append_entry(time, missing.stream, &missing.line)?;
                self.lost = 0;
            }
            self.append_entry(time, stream, text)
        });
        if let Err(error) = written {
            self.lost += 1;
            self.why = error.to_string();
        }
    }

    fn ensure_file_open(&mut self) -> io::Result<()> {
        if self.file.is_some() {
            return Ok(());
        }
        let mut file = File::options().create(true).read(true).append(true).mode(0o640).open(&self.kept.path)?;
        self.size = file.metadata()?.len();
        let mut last = [b'\n'];
        if self.size > 0 {
            file.read_exact_at(&mut last, self.size - 1)?;
        }
        if last != [b'\n'] {
            file.write_all(b"\n")?;
        }
        self.file = Some(file);
        Ok(())
    }

    fn append_entry(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) -> io::Result<()> {
        self.record.clear();
        self.kept.format.encode_entry(&mut self.record, time, stream, text, &self.attributes);
        if let Some(file) = &self.file {
            append_all_or_nothing(file, &self.record)?;
            self.size += self.record.len() as u64;
        }
        Ok(())
    }

    fn is_full(&mut self) -> bool {
        let Some(limit) = self.kept.max_size.filter(|limit| self.size >= *limit) else { return false };
        if let Some(Ok(status)) = self.file.as_ref().map(File::metadata) {
            self.size = status.len();
        }
        self.size >= limit
    }

    /// Whether the last file that was rotated has to stay where it is: it is renamed once it is compressed.
    fn is_compressing(&self) -> bool {
        self.compressor.as_ref().is_some_and(|compressor| !has_process_exited(compressor.as_fd(), Duration::ZERO))
    }

    fn rotate(&mut self) {
        // Nothing is full while there is no file: where none can be made, each line would rotate those that are left.
        (self.file, self.size, self.compressor) = (None, 0, None);
        let LogFileSettings { path, max_files, compress, .. } = &self.kept;
        if *max_files <= 1 {
            fs::remove_file(path).ok();
            return;
        }
        for last in rotated_paths(path, max_files - 1) {
            fs::remove_file(last).ok();
        }
        for index in (2..*max_files).rev() {
            for (younger, older) in rotated_paths(path, index - 1).iter().zip(rotated_paths(path, index)) {
                fs::rename(younger, older).ok();
            }
        }
        let [rotated, _] = rotated_paths(path, 1);
        fs::rename(path, &rotated).ok();
        if *compress {
            self.compressor = spawn_compressor(&rotated).ok();
        }
    }
}

/// The uncompressed and compressed paths of a rotated log file; 1 is the newest.
pub(super) fn rotated_paths(log: &Path, index: u32) -> [PathBuf; 2] {
    [format!(".{index}"), format!(".{index}.gz")].map(|suffix| with_suffix(log, &suffix))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Appends all or nothing: part of a line would be taken for a whole one.
fn append_all_or_nothing(mut file: &File, record: &[u8]) -> io::Result<()> {
    let mut written = 0;
    while written < record.len() {
        match file.write(&record[written..]) {
            Ok(count) if count > 0 => written += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            failed => {
                if written > 0 {
                    file.set_len(file.metadata()?.len().saturating_sub(written as u64))?;
                }
                return Err(failed.err().unwrap_or_else(|| io::ErrorKind::WriteZero.into()));
            }
        }
    }
    Ok(())
}

/// Whether a process exits within the timeout, detected by EOF on its otherwise unused output pipe.
fn has_process_exited(output: BorrowedFd<'_>, patience: Duration) -> bool {
    let mut fds = [PollFd::new(output, PollFlags::empty())];
    let timeout = PollTimeout::try_from(patience).unwrap_or(PollTimeout::MAX);
    poll(&mut fds, timeout).is_ok_and(|count| count > 0)
}

/// Starts `skep __compress`. The returned pipe closes when it exits.
fn spawn_compressor(path: &Path) -> io::Result<io::PipeReader> {
    let (end, output) = io::pipe()?;
    Helper::new("skep-compress").args(["__compress"]).args([path]).spawn_detached(None, Some(output.as_fd()))?;
    Ok(end)
}

/// Identifies a file that is no longer written to. The inode alone may be reused once the file is gone.
pub(super) fn file_fingerprint(status: &fs::Metadata) -> String {
    format!("{} {}.{:09}", status.ino(), status.mtime(), status.mtime_nsec())
}

/// Replaces a rotated file with a compressed copy. A follower that read the original recognizes the copy by the
/// [`file_fingerprint`] in its comment.
///
/// # Errors
/// Compression failed, for example on a full disk. The file is unchanged.
pub(crate) fn compress_rotated_file(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let status = source.metadata()?;
    let half = with_suffix(path, ".gz.tmp");
    let compressed = (|| {
        let file = File::options().create(true).write(true).truncate(true).mode(0o640).open(&half)?;
        let mut writer = GzBuilder::new().comment(file_fingerprint(&status)).write(file, Compression::default());
        io::copy(&mut source, &mut writer)?;
        // Before the other one goes: after a power cut, there would be neither.
        writer.finish()?.sync_all()?;
        // It may be another file by now, if the rotating process was killed and restarted.
        match fs::metadata(path)?.ino() == status.ino() {
            true => fs::rename(&half, with_suffix(path, ".gz")),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    })();
    match compressed {
        Ok(()) => fs::remove_file(path),
        Err(error) => fs::remove_file(&half).and(Err(error)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;
    use crate::logs::entry;

    fn log(directory: &tempfile::TempDir, max_size: u64, max_files: u32) -> LogFile {
        let path = directory.path().join("x.log");
        LogFile::new(LogFileSettings { path, max_size: Some(max_size), max_files, ..LogFileSettings::default() })
    }

    fn say(log: &mut LogFile, text: &str) {
        log.write("2026-01-02T03:04:05Z".parse().unwrap(), LogStream::Stdout, format!("{text}\n").as_bytes());
    }

    fn lines(path: &Path) -> Vec<String> {
        let text = fs::read_to_string(path).unwrap();
        let line = |line: &str| {
            String::from_utf8(entry::parse_log_line(format!("{line}\n").as_bytes()).unwrap().line).unwrap()
        };
        text.lines().map(line).collect()
    }

    fn names_in(directory: &tempfile::TempDir) -> Vec<String> {
        let entries = fs::read_dir(directory.path()).unwrap();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_keeps_so_many_files() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 100, 3);
        (0..20).for_each(|index| say(&mut log, &format!("line {index}")));
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2"]);
        assert_eq!(lines(&directory.path().join("x.log")).last().unwrap(), "line 19\n");
        // One that was compressed goes the same way.
        compress_rotated_file(&directory.path().join("x.log.1")).unwrap();
        assert_eq!(names_in(&directory), ["x.log", "x.log.1.gz", "x.log.2"]);
        (0..2).for_each(|index| say(&mut log, &format!("line {index}")));
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2.gz"]);
    }

    #[test]
    fn one_file_begins_anew_and_one_that_was_emptied_is_not_full() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 1);
        ["one", "two"].into_iter().for_each(|text| say(&mut log, text));
        assert_eq!(lines(&log.kept.path), ["two\n"]);
        log.kept.max_size = Some(100);
        say(&mut log, "three");
        File::options().write(true).open(&log.kept.path).unwrap().set_len(0).unwrap();
        ["four", "five"].into_iter().for_each(|text| say(&mut log, text));
        assert_eq!(lines(&log.kept.path), ["four\n", "five\n"]);
    }

    #[test]
    fn where_no_new_file_can_be_made_the_others_stay() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 2);
        say(&mut log, "one");
        log.rotate();
        fs::create_dir(&log.kept.path).unwrap();
        (0..3).for_each(|_| say(&mut log, "lost"));
        assert_eq!(lines(&directory.path().join("x.log.1")), ["one\n"]);
        fs::remove_dir(&log.kept.path).unwrap();
        say(&mut log, "two");
        let lines = lines(&log.kept.path);
        assert!(lines[0].starts_with("skep: 3 lines are missing here: Is a directory"), "{lines:?}");
        assert_eq!(lines[1..], ["two\n"]);
    }

    #[test]
    fn what_comes_while_a_file_is_compressed_is_held() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 9);
        let (reader, writer) = io::pipe().unwrap();
        log.compressor = Some(OwnedFd::from(reader).into());
        ["one", "two", "three"].into_iter().for_each(|text| say(&mut log, text));
        assert!(log.blocking_compressor_fd().is_some());
        assert_eq!(names_in(&directory), ["x.log"]);
        drop(writer);
        log.resume_after_compression();
        assert!(log.blocking_compressor_fd().is_none());
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2"]);
        assert_eq!(lines(&log.kept.path), ["three\n"]);
        // The container ends before that process.
        let (reader, _writer) = io::pipe().unwrap();
        log.compressor = Some(OwnedFd::from(reader).into());
        say(&mut log, "four");
        log.flush_at_exit(Duration::ZERO);
        assert!(log.blocking_compressor_fd().is_none());
        assert_eq!(lines(&log.kept.path), ["three\n", "four\n"]);
    }

    #[test]
    fn a_torn_line_takes_no_other_with_it() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("x.log"), "{\"log\":\"to").unwrap();
        let mut log = log(&directory, 1000, 1);
        say(&mut log, "whole");
        let text = fs::read_to_string(&log.kept.path).unwrap();
        let (torn, rest) = text.split_once('\n').unwrap();
        assert_eq!(torn, "{\"log\":\"to");
        assert_eq!(entry::parse_log_line(rest.as_bytes()).unwrap().line, b"whole\n");
    }

    #[test]
    fn what_could_not_be_written_is_said() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1000, 1);
        let file = log.file.replace(File::options().write(true).open("/dev/full").unwrap());
        (0..3).for_each(|_| say(&mut log, "lost"));
        log.file = file;
        say(&mut log, "there");
        let lines = lines(&log.kept.path);
        assert!(lines[0].starts_with("skep: 3 lines are missing here: No space left"), "{lines:?}");
        assert_eq!(lines[1..], ["there\n"]);
    }
}
