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
    settings: LogFileSettings,
    /// The JSON attributes added to every `json-file` entry; empty if there are none.
    attributes: String,
    file: Option<File>,
    /// The last known file size: another process may have truncated it.
    size: u64,
    record: Vec<u8>,
    /// The number of entries dropped since the last successful write.
    lost: u64,
    loss_reason: String,
    /// A pipe that closes when the process compressing the last rotated file exits.
    compressor: Option<io::PipeReader>,
    /// Entries queued for the next file, which must wait for the compressor process.
    queued: Vec<LogEntry>,
}

impl LogFile {
    pub(crate) fn new(settings: LogFileSettings) -> Self {
        let attributes = match settings.attributes.is_empty() {
            true => String::new(),
            false => serde_json::to_string(&settings.attributes).unwrap_or_default(),
        };
        let (file, write_buffer, loss_reason) = (None, Vec::new(), String::new());
        let (compressor, queued_entries) = (None, Vec::new());
        let mut log = Self {
            settings,
            attributes,
            file,
            size: 0,
            record: write_buffer,
            lost: 0,
            loss_reason,
            compressor,
            queued: queued_entries,
        };
        log.ensure_file_open().ok();
        log
    }

    /// Writes an entry, or queues it: a full file cannot be rotated until the previous one is compressed.
    pub(crate) fn write(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) {
        if !self.queued.is_empty() || (self.is_full() && self.is_compressing()) {
            return self.queued.push(LogEntry { time, stream, line: text.to_vec(), details: BTreeMap::new() });
        }
        if self.is_full() {
            self.rotate();
        }
        self.write_or_count_lost(time, stream, text);
    }

    /// If log entries are queued until a rotated file has been compressed, returns the pipe that closes when the compression process exits.
    /// Otherwise returns `None`.
    pub(crate) fn blocking_compressor_fd(&self) -> Option<BorrowedFd<'_>> {
        self.compressor.as_ref().filter(|_| !self.queued.is_empty()).map(AsFd::as_fd)
    }

    /// Waits for the compressor to exit and writes the held entries.
    pub(crate) fn resume_after_compression(&mut self) {
        if let Some(mut compressor_pipe) = self.compressor.take() {
            compressor_pipe.read_to_end(&mut Vec::new()).ok();
        }
        for LogEntry { time, stream, line, .. } in mem::take(&mut self.queued) {
            self.write(time, stream, &line);
        }
    }

    /// Writes the queued log entries after the container has exited, and frees the write buffer. Waits up to `timeout` for compression of
    /// the rotated file to finish. After that, the entries are appended to the current file even though it has reached its size limit.
    pub(crate) fn flush_at_exit(&mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while let Some(compressor) = self.blocking_compressor_fd()
            && has_process_exited(compressor, deadline.saturating_duration_since(Instant::now()))
        {
            self.resume_after_compression();
        }
        for LogEntry { time, stream, line, .. } in mem::take(&mut self.queued) {
            self.write_or_count_lost(time, stream, &line);
        }
        self.record = Vec::new();
    }

    fn write_or_count_lost(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) {
        let write_result = self.ensure_file_open().and_then(|()| {
            if self.lost > 0 {
                let notice = LogEntry::dropped_lines_notice(time, self.lost, &self.loss_reason);
                self.append_entry(time, notice.stream, &notice.line)?;
                self.lost = 0;
            }
            self.append_entry(time, stream, text)
        });
        if let Err(error) = write_result {
            self.lost += 1;
            self.loss_reason = error.to_string();
        }
    }

    fn ensure_file_open(&mut self) -> io::Result<()> {
        if self.file.is_some() {
            return Ok(());
        }
        let mut file = File::options().create(true).read(true).append(true).mode(0o640).open(&self.settings.path)?;
        self.size = file.metadata()?.len();
        let mut last_byte = [b'\n'];
        if self.size > 0 {
            file.read_exact_at(&mut last_byte, self.size - 1)?;
        }
        if last_byte != [b'\n'] {
            file.write_all(b"\n")?;
        }
        self.file = Some(file);
        Ok(())
    }

    fn append_entry(&mut self, time: Timestamp, stream: LogStream, text: &[u8]) -> io::Result<()> {
        self.record.clear();
        self.settings.format.encode_entry(&mut self.record, time, stream, text, &self.attributes);
        if let Some(file) = &self.file {
            append_all_or_nothing(file, &self.record)?;
            self.size += self.record.len() as u64;
        }
        Ok(())
    }

    fn is_full(&mut self) -> bool {
        let Some(limit) = self.settings.max_size.filter(|limit| self.size >= *limit) else { return false };
        if let Some(Ok(status)) = self.file.as_ref().map(File::metadata) {
            self.size = status.len();
        }
        self.size >= limit
    }

    /// Whether the last rotated file is still being compressed, and so must not be renamed yet.
    fn is_compressing(&self) -> bool {
        self.compressor.as_ref().is_some_and(|compressor| !has_process_exited(compressor.as_fd(), Duration::ZERO))
    }

    fn rotate(&mut self) {
        // Reset the size now: if no new file can be created, each line would otherwise rotate the remaining files again.
        (self.file, self.size, self.compressor) = (None, 0, None);
        let LogFileSettings { path, max_files, compress, .. } = &self.settings;
        if *max_files <= 1 {
            fs::remove_file(path).ok();
            return;
        }
        for oldest_path in rotated_paths(path, max_files - 1) {
            fs::remove_file(oldest_path).ok();
        }
        for index in (2..*max_files).rev() {
            for (newer_path, older_path) in rotated_paths(path, index - 1).iter().zip(rotated_paths(path, index)) {
                fs::rename(newer_path, older_path).ok();
            }
        }
        let [rotated_path, _] = rotated_paths(path, 1);
        fs::rename(path, &rotated_path).ok();
        if *compress {
            self.compressor = spawn_compressor(&rotated_path).ok();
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
    let mut written_bytes = 0;
    while written_bytes < record.len() {
        match file.write(&record[written_bytes..]) {
            Ok(count) if count > 0 => written_bytes += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            failed_write => {
                if written_bytes > 0 {
                    file.set_len(file.metadata()?.len().saturating_sub(written_bytes as u64))?;
                }
                return Err(failed_write.err().unwrap_or_else(|| io::ErrorKind::WriteZero.into()));
            }
        }
    }
    Ok(())
}

/// Whether a process exits within the timeout, detected by EOF on its otherwise unused output pipe.
fn has_process_exited(output: BorrowedFd<'_>, limit: Duration) -> bool {
    let mut fds = [PollFd::new(output, PollFlags::empty())];
    let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
    poll(&mut fds, timeout).is_ok_and(|count| count > 0)
}

/// Starts `skep __compress`. The returned pipe closes when it exits.
fn spawn_compressor(path: &Path) -> io::Result<io::PipeReader> {
    let (exit_pipe, output) = io::pipe()?;
    Helper::new("skep-compress").args(["__compress"]).args([path]).spawn_detached(None, Some(output.as_fd()))?;
    Ok(exit_pipe)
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
    let temporary_path = with_suffix(path, ".gz.tmp");
    let compress_result = (|| {
        let file = File::options().create(true).write(true).truncate(true).mode(0o640).open(&temporary_path)?;
        let mut writer = GzBuilder::new().comment(file_fingerprint(&status)).write(file, Compression::default());
        io::copy(&mut source, &mut writer)?;
        // Sync the compressed file before deleting the original, or a power cut could lose both.
        writer.finish()?.sync_all()?;
        // `path` may name another file by now, if the rotating process was killed and restarted.
        match fs::metadata(path)?.ino() == status.ino() {
            true => fs::rename(&temporary_path, with_suffix(path, ".gz")),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    })();
    match compress_result {
        Ok(()) => fs::remove_file(path),
        Err(error) => fs::remove_file(&temporary_path).and(Err(error)),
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

    fn write_line(log: &mut LogFile, text: &str) {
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
    fn log_rotation_keeps_max_files() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 100, 3);
        (0..20).for_each(|index| write_line(&mut log, &format!("line {index}")));
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2"]);
        assert_eq!(lines(&directory.path().join("x.log")).last().unwrap(), "line 19\n");
        // A compressed file is rotated in the same way.
        compress_rotated_file(&directory.path().join("x.log.1")).unwrap();
        assert_eq!(names_in(&directory), ["x.log", "x.log.1.gz", "x.log.2"]);
        (0..2).for_each(|index| write_line(&mut log, &format!("line {index}")));
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2.gz"]);
    }

    #[test]
    fn log_with_max_file_1_starts_over_when_full_and_detects_external_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 1);
        ["one", "two"].into_iter().for_each(|text| write_line(&mut log, text));
        assert_eq!(lines(&log.settings.path), ["two\n"]);
        log.settings.max_size = Some(100);
        write_line(&mut log, "three");
        File::options().write(true).open(&log.settings.path).unwrap().set_len(0).unwrap();
        ["four", "five"].into_iter().for_each(|text| write_line(&mut log, text));
        assert_eq!(lines(&log.settings.path), ["four\n", "five\n"]);
    }

    #[test]
    fn rotated_logs_survive_when_new_log_file_cannot_be_created() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 2);
        write_line(&mut log, "one");
        log.rotate();
        fs::create_dir(&log.settings.path).unwrap();
        (0..3).for_each(|_| write_line(&mut log, "lost"));
        assert_eq!(lines(&directory.path().join("x.log.1")), ["one\n"]);
        fs::remove_dir(&log.settings.path).unwrap();
        write_line(&mut log, "two");
        let lines = lines(&log.settings.path);
        assert!(lines[0].starts_with("skep: 3 lines are missing here: Is a directory"), "{lines:?}");
        assert_eq!(lines[1..], ["two\n"]);
    }

    #[test]
    fn log_entries_are_queued_while_rotated_file_is_compressed() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1, 9);
        let (reader, writer) = io::pipe().unwrap();
        log.compressor = Some(OwnedFd::from(reader).into());
        ["one", "two", "three"].into_iter().for_each(|text| write_line(&mut log, text));
        assert!(log.blocking_compressor_fd().is_some());
        assert_eq!(names_in(&directory), ["x.log"]);
        drop(writer);
        log.resume_after_compression();
        assert!(log.blocking_compressor_fd().is_none());
        assert_eq!(names_in(&directory), ["x.log", "x.log.1", "x.log.2"]);
        assert_eq!(lines(&log.settings.path), ["three\n"]);
        // The container exits before the compressor does.
        let (reader, _writer) = io::pipe().unwrap();
        log.compressor = Some(OwnedFd::from(reader).into());
        write_line(&mut log, "four");
        log.flush_at_exit(Duration::ZERO);
        assert!(log.blocking_compressor_fd().is_none());
        assert_eq!(lines(&log.settings.path), ["three\n", "four\n"]);
    }

    #[test]
    fn torn_log_line_does_not_corrupt_the_next_entry() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("x.log"), "{\"log\":\"to").unwrap();
        let mut log = log(&directory, 1000, 1);
        write_line(&mut log, "whole");
        let text = fs::read_to_string(&log.settings.path).unwrap();
        let (torn, rest) = text.split_once('\n').unwrap();
        assert_eq!(torn, "{\"log\":\"to");
        assert_eq!(entry::parse_log_line(rest.as_bytes()).unwrap().line, b"whole\n");
    }

    #[test]
    fn lines_lost_to_write_errors_are_reported_in_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log(&directory, 1000, 1);
        let file = log.file.replace(File::options().write(true).open("/dev/full").unwrap());
        (0..3).for_each(|_| write_line(&mut log, "lost"));
        log.file = file;
        write_line(&mut log, "there");
        let lines = lines(&log.settings.path);
        assert!(lines[0].starts_with("skep: 3 lines are missing here: No space left"), "{lines:?}");
        assert_eq!(lines[1..], ["there\n"]);
    }
}
