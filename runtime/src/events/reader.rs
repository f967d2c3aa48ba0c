//! Reads and follows the event journal while it is being written.
//!
//! Follows rotation: the rotated file is still read, since a writer may have opened it before the rotation.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::{Event, Journal};
use crate::error::{Error, Result};
use crate::follow::{Follow, LOOK_AGAIN, Read};
use crate::kernel::process;
use crate::watch::Watch;

/// How long the exit code of a removed container can still be looked up.
const EXIT_CODE_RETENTION: SignedDuration = SignedDuration::from_secs(10);
/// How many journal files may still receive writes.
const ACTIVE_FILES: usize = 2;

/// Events, oldest first. May be dropped at any time.
#[derive(Debug)]
pub struct EventReader {
    journal: Journal,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    /// The journal files, oldest first.
    parts: Vec<JournalFile>,
    ready: VecDeque<Event>,
    watch: Option<Watch>,
    /// The end time has passed, and the journal was read to its end since then.
    ended: bool,
}

/// An open file of the on-disk event log, with the state needed to read it line by line while it grows.
#[derive(Debug)]
struct JournalFile {
    file: File,
    inode: u64,
    /// The partial line read so far.
    line: Vec<u8>,
}

impl JournalFile {
    /// Reads from the current position to the end of the file.
    fn read(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        // At end of file the buffer is empty, so a waiting reader need not keep one.
        let mut reader = BufReader::new(&self.file);
        while reader.read_until(b'\n', &mut self.line)? > 0 {
            if !self.line.ends_with(b"\n") {
                return Ok(());
            }
            // Skip lines truncated by a full disk, and events of unknown types from a newer release.
            events.extend(serde_json::from_slice(&self.line));
            self.line.clear();
        }
        Ok(())
    }
}

impl Journal {
    /// Reads events from `since` to `until`; with neither, only new events. Follows the journal unless `until` is in
    /// the past.
    ///
    /// # Errors
    /// The journal cannot be read.
    pub fn read(&self, since: Option<Timestamp>, until: Option<Timestamp>) -> Result<EventReader> {
        let directory = self.ensure_directory()?;
        let directory_watch = Watch::for_follower(directory);
        let event_journal = self.clone();
        let mut reader = EventReader {
            journal: event_journal,
            since,
            until,
            parts: Vec::new(),
            ready: VecDeque::new(),
            watch: directory_watch,
            ended: false,
        };
        if since.is_none() && until.is_none() {
            reader.parts = reader.open_new_files()?;
            for journal_file in &mut reader.parts {
                journal_file.file.seek(SeekFrom::End(0)).map_err(Error::file_error("read", directory))?;
            }
        }
        Ok(reader)
    }
}

impl Journal {
    /// The exit code of a container that exited recently, even if it has been removed.
    pub fn late_exit_code(&self, id: &str) -> Option<i32> {
        let now = process::now();
        let mut reader = self.read(Some(now - EXIT_CODE_RETENTION), Some(now)).ok()?;
        let mut exit_code = None;
        while let Read::Entry(event) = reader.try_next().ok()? {
            if event.id == id && event.action == "die" {
                exit_code = event.attributes.get("exitCode").and_then(|code| code.parse().ok());
            }
        }
        exit_code
    }
}

impl EventReader {
    /// Opens new journal files, newest first, so that a file rotated meanwhile is seen twice instead of missed.
    fn open_new_files(&self) -> Result<Vec<JournalFile>> {
        let mut new_files: Vec<JournalFile> = Vec::new();
        for path in [self.journal.current_file_path(), self.journal.rotated_file_path()] {
            let file = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                open_result => open_result.map_err(Error::file_error("open", &path))?,
            };
            let inode = file.metadata().map_err(Error::file_error("read", &path))?.ino();
            if self.parts.iter().chain(&new_files).all(|journal_file| journal_file.inode != inode) {
                new_files.insert(0, JournalFile { file, inode, line: Vec::new() });
            }
        }
        Ok(new_files)
    }

    fn read_new_events(&mut self) -> Result<()> {
        let mut new_events = Vec::new();
        let previous_count = self.parts.len();
        let new_files = self.open_new_files()?;
        self.parts.extend(new_files);
        for journal_file in &mut self.parts {
            journal_file.read(&mut new_events).map_err(Error::file_error("read", self.journal.current_file_path()))?;
        }
        if self.parts.len() > previous_count {
            self.parts.drain(..self.parts.len().saturating_sub(ACTIVE_FILES));
        }
        new_events.retain(|event| {
            self.since.is_none_or(|since| event.time >= since) && self.until.is_none_or(|until| event.time <= until)
        });
        // Concurrent writers may have appended out of order.
        new_events.sort_by_key(|event| event.time);
        self.ready.extend(new_events);
        Ok(())
    }
}

impl Follow for EventReader {
    type Entry = Event;

    fn try_next(&mut self) -> Result<Read<Event>> {
        if self.ready.is_empty() && !self.ended {
            // Discard notifications before reading, so that a change after the read is noticed.
            if let Some(watch) = &mut self.watch {
                watch.discard_pending_events();
            }
            self.ended = self.until.is_some_and(|until| process::now() > until);
            self.read_new_events()?;
        }
        Ok(match self.ready.pop_front() {
            Some(event) => Read::Entry(event),
            None if self.ended => Read::End,
            None => Read::Pending,
        })
    }

    fn changes(&self) -> Option<BorrowedFd<'_>> {
        self.watch.as_ref().map(AsFd::as_fd)
    }

    fn patience(&self) -> Duration {
        let time_left =
            self.until.map(|until| Duration::try_from(until.duration_since(process::now())).unwrap_or_default());
        // `until` is inclusive, so wait until just after it.
        time_left.map_or(LOOK_AGAIN, |time_left| LOOK_AGAIN.min(time_left + Duration::from_millis(1)))
    }
}

impl Iterator for EventReader {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Self::Item> {
        self.wait_next().transpose()
    }
}
