//! Reading a container's log while it is written.
//!
//! Called by `cli` and by the swarm's executor. Follows rotation: a rotated file is read to its end, then all newer files. With a tail,
//! only the requested lines are read, and they are searched for from the end.
//!
//! Read with [`Follow::try_next`], which never blocks, or as an iterator, which does. A reader may be dropped at any time, and holds one
//! inotify(7) instance while it follows. If there are too many followers, or the user has no instances left, it polls every second.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;

use jiff::Timestamp;

use super::entry::{self, LogEntry, LogStream};
use super::part::{LogSegment, SegmentReader, TailMatch, is_same_segment, open_segments};
use super::settings::readable_log_path;
use crate::error::{Error, Result};
use crate::follow::{Follow, Read};
use crate::runtime::Runtime;
use crate::watch::Watch;

/// The requested part of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOptions {
    /// Follow new output until the container exits.
    pub follow: bool,
    /// Omit entries before this time.
    pub since: Option<Timestamp>,
    /// Omit entries after this time.
    pub until: Option<Timestamp>,
    /// Only this many of the last existing lines.
    pub tail: Option<usize>,
    /// Include standard output.
    pub stdout: bool,
    /// Include standard error.
    pub stderr: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { follow: false, since: None, until: None, tail: None, stdout: true, stderr: true }
    }
}

/// The result of reading a log without blocking.
pub type LogRead = Read<LogEntry>;

/// The entries, oldest first. With `follow`, the iterator's `next` blocks.
#[derive(Debug)]
pub struct LogReader {
    runtime: Runtime,
    id: String,
    path: PathBuf,
    options: LogOptions,
    /// The next log entry to return. The reader buffers only this one entry, so the caller controls how much is read ahead.
    ready: Option<LogEntry>,
    /// The files still to be read, oldest first, each with its start offset.
    waiting: VecDeque<(LogSegment, u64)>,
    /// The current reader and its file.
    text: Option<(SegmentReader, LogSegment)>,
    partial: Vec<u8>,
    watch: Option<Watch>,
    /// The container has stopped writing.
    ended: bool,
}

impl Runtime {
    /// Opens a reader of the container's log.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container matches, or [`Error::LogNotReadable`] if its log driver is `none`, or is a remote driver
    /// with `cache-disabled`.
    pub fn logs(&self, name_or_id: &str, options: LogOptions) -> Result<LogReader> {
        let (record, _) = match self.record(name_or_id) {
            // On a read-only file system the container's exit cannot be recorded, and that is when its last output is needed most.
            Err(Error::File { source, .. }) if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem => self
                .load_record_and_state(&self.resolve(name_or_id)?)?
                .ok_or_else(|| Error::NoSuchContainer(name_or_id.to_owned()))?,
            lookup_result => lookup_result?,
        };
        let paths = self.container_paths(&record.id);
        let path = readable_log_path(&record.config.log, &paths).ok_or(Error::LogNotReadable)?;
        let directory_watch = options.follow.then(|| Watch::for_follower(&paths.directory)).flatten();
        let mut reader = LogReader {
            runtime: self.clone(),
            id: record.id,
            path,
            options,
            ready: None,
            waiting: VecDeque::new(),
            text: None,
            partial: Vec::new(),
            watch: directory_watch,
            ended: false,
        };
        reader.open_newer_files()?;
        reader.seek_to_tail()?;
        Ok(reader)
    }
}

impl LogReader {
    fn log_read_error(&self) -> impl FnOnce(std::io::Error) -> Error + use<> {
        Error::file_error("read", self.path.clone())
    }

    /// Opens the files newer than the current one, so that rotation cannot lose them.
    fn open_newer_files(&mut self) -> Result<()> {
        let should_stop_at = |segment: &LogSegment| {
            self.text.as_ref().is_some_and(|(_, current_segment)| is_same_segment(current_segment, segment))
                || self.options.since.is_some_and(|since| segment.is_older_than(since))
        };
        for segment in open_segments(&self.path, should_stop_at).map_err(self.log_read_error())? {
            if !self.waiting.iter().any(|(other, _)| is_same_segment(other, &segment)) {
                self.waiting.push_front((segment, 0));
            }
        }
        Ok(())
    }

    /// Skips to the requested tail lines.
    fn seek_to_tail(&mut self) -> Result<()> {
        let Some(mut remaining_lines) = self.options.tail else { return Ok(()) };
        let mut tail_segments = VecDeque::new();
        while let Some((log_file, _)) = self.waiting.pop_back() {
            let start_offset = log_file
                .find_tail_start(&mut remaining_lines, |line| classify_tail_line(&self.options, line))
                .map_err(self.log_read_error())?;
            tail_segments.push_front((log_file, start_offset));
            if remaining_lines == 0 {
                break;
            }
        }
        self.waiting = tail_segments;
        Ok(())
    }

    /// Reads until the next log entry is available in `ready`, moving on to the next file in `waiting` whenever the current one ends.
    fn read_queued_segments(&mut self) -> Result<()> {
        while self.read_current_segment()? {
            let Some((segment, start_offset)) = self.waiting.pop_front() else { return Ok(()) };
            self.partial.clear();
            self.text =
                Some((segment.read_from(start_offset, self.options.follow).map_err(self.log_read_error())?, segment));
        }
        Ok(())
    }

    /// Continues reading the open file; returns true at its end.
    fn read_current_segment(&mut self) -> Result<bool> {
        let Some((segment_reader, _)) = self.text.as_mut() else { return Ok(true) };
        while self.ready.is_none() {
            let count = segment_reader.read_line(&mut self.partial).map_err(Error::file_error("read", &self.path))?;
            if count == 0 {
                return Ok(true);
            }
            if !self.partial.ends_with(b"\n") {
                continue;
            }
            // Skip torn lines.
            self.ready = entry::parse_log_line(&self.partial).filter(|entry| matches_filter(&self.options, entry));
            self.partial.clear();
        }
        Ok(false)
    }

    /// Reads appended entries, switching to new files if this one was rotated.
    fn read_appended_entries(&mut self) -> Result<()> {
        if let Some((segment_reader, _)) = self.text.as_mut()
            && segment_reader.handle_truncation(self.partial.len()).map_err(Error::file_error("read", &self.path))?
        {
            self.partial.clear();
        }
        if !self.read_current_segment()? {
            return Ok(());
        }
        self.open_newer_files()?;
        // First read what was appended to the current file before it was rotated.
        self.read_queued_segments()
    }

    /// Whether more output may come: the shim records the container's exit before the log has all its output.
    fn has_live_writer(&self) -> bool {
        let state = self.runtime.load_container_state(&self.id).ok().flatten().unwrap_or_default();
        state.shim.is_some_and(|shim| shim.is_alive())
    }

    fn is_past_until_time(&self) -> bool {
        self.options.until.is_some_and(|until| crate::kernel::process::now() > until)
    }
}

impl Follow for LogReader {
    type Entry = LogEntry;

    fn try_next(&mut self) -> Result<LogRead> {
        loop {
            if let Some(entry) = self.ready.take() {
                return Ok(LogRead::Entry(entry));
            }
            self.read_queued_segments()?;
            if self.ready.is_some() {
                continue;
            }
            if !self.options.follow || self.ended || self.is_past_until_time() {
                return Ok(LogRead::End);
            }
            // Discard notifications before reading, so that a change after the read is noticed.
            if let Some(watch) = &mut self.watch {
                watch.discard_pending_events();
            }
            // Check before reading, so that everything written before the writer exited is still read.
            let has_writer = self.has_live_writer();
            self.read_appended_entries()?;
            if self.ready.is_some() {
                continue;
            }
            if !has_writer {
                self.ended = true;
                continue;
            }
            return Ok(LogRead::Pending);
        }
    }

    fn length(entry: &LogEntry) -> usize {
        entry.line.len()
    }

    fn changes(&self) -> Option<BorrowedFd<'_>> {
        self.watch.as_ref().map(AsFd::as_fd)
    }
}

fn matches_filter(options: &LogOptions, entry: &LogEntry) -> bool {
    let is_stream_selected = match entry.stream {
        LogStream::Stdout => options.stdout,
        LogStream::Stderr => options.stderr,
    };
    is_stream_selected
        && options.since.is_none_or(|since| entry.time >= since)
        && options.until.is_none_or(|until| entry.time <= until)
}

/// Classifies a line for the tail search. Entries are in time order.
fn classify_tail_line(options: &LogOptions, line: &[u8]) -> TailMatch {
    match entry::parse_log_line(line) {
        Some(entry) if matches_filter(options, &entry) => TailMatch::Counts,
        Some(entry) if options.since.is_some_and(|since| entry.time < since) => TailMatch::Ends,
        _ => TailMatch::Passes,
    }
}

impl Iterator for LogReader {
    type Item = Result<LogEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.wait_next().transpose()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use super::*;
    use crate::files;
    use crate::kernel::process;
    use crate::kernel::process::ProcessId;
    use crate::records::config::{self, ContainerConfig, ContainerRecord, ResolvedConfig};
    use crate::records::roots::Roots;
    use crate::records::state::{ContainerState, Status};

    /// A fake container that consists only of its records.
    struct Container {
        runtime: Runtime,
        id: String,
        _directory: tempfile::TempDir,
    }

    impl Container {
        /// An exited container, with the test process standing in for its shim.
        fn ended() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let (root, run_root) = (directory.path().join("root"), directory.path().join("run"));
            let runtime = Runtime::open_existing(Roots { root, run_root, ..Roots::default() }).unwrap();
            let container = Self { runtime, id: skep_common::names::random_id(), _directory: directory };
            let paths = container.runtime.container_paths(&container.id);
            files::make_directory(&paths.directory).unwrap();
            let record = ContainerRecord {
                version: config::VERSION,
                id: container.id.clone(),
                name: "web".to_owned(),
                created: Timestamp::UNIX_EPOCH,
                image_id: String::new(),
                config: ContainerConfig::default(),
                resolved: ResolvedConfig::default(),
                mounts: Vec::new(),
            };
            files::store_json_without_sync(&paths.config_file(), &record).unwrap();
            container.set_shim(Some(process::current_process_id()));
            container
        }

        fn set_shim(&self, shim: Option<ProcessId>) {
            let boot_id = skep_common::procfs::boot_id();
            let state = ContainerState { status: Status::Exited, shim, boot_id, ..ContainerState::default() };
            files::store_json_without_sync(&self.runtime.container_paths(&self.id).state_file(), &state).unwrap();
        }

        fn append_line(&self, text: &str) {
            let path = self.runtime.container_paths(&self.id).log();
            let mut file = File::options().create(true).append(true).open(path).unwrap();
            writeln!(file, "2026-01-02T03:04:05Z stdout F {text}").unwrap();
        }
    }

    #[test]
    fn log_follower_gets_lines_written_after_container_exit() {
        let container = Container::ended();
        container.append_line("one");
        let options = LogOptions { follow: true, ..LogOptions::default() };
        let mut reader = container.runtime.logs(&container.id, options).unwrap();
        let mut next = || match reader.try_next().unwrap() {
            LogRead::Entry(entry) => String::from_utf8(entry.line).unwrap(),
            other => format!("{other:?}"),
        };
        assert_eq!([next(), next()], ["one\n", "Pending"]);
        container.append_line("two");
        container.set_shim(None);
        assert_eq!([next(), next()], ["two\n", "End"]);
    }

    #[test]
    fn logs_without_follow_omit_lines_written_after_open() {
        let container = Container::ended();
        ["one", "two"].into_iter().for_each(|text| container.append_line(text));
        let options = LogOptions { tail: Some(1), ..LogOptions::default() };
        let reader = container.runtime.logs(&container.id, options).unwrap();
        container.append_line("three");
        let lines: Vec<Vec<u8>> = reader.map(|entry| entry.unwrap().line).collect();
        assert_eq!(lines, [b"two\n"]);
    }
}
