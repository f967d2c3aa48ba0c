//! Searches the logs of a node's tasks, in containers and in the archive, and merges the matches by time.
//!
//! A container's log is not read until the time-ordered output reaches that container's creation time. Memory use therefore depends on how
//! many tasks ran concurrently, not on the size of their logs.

mod pattern;
mod scanner;
mod tail;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use jiff::Timestamp;

pub use self::pattern::LogPattern;
use self::scanner::{Position, Scanner};
use self::tail::{Tail, find_tail, last_line_time};
use super::archive::{LogArchive, LogOwner};
use super::entry::{LogEntry, LogStream};
use super::part::{LogSegment, open_segments};
use super::settings::readable_log_path;
use crate::error::{Error, Result};
use crate::files;
use crate::records::config::ContainerRecord;
use crate::runtime::Runtime;

/// The criteria that a log line must meet in a search.
#[derive(Debug, Clone, Default)]
pub struct LogFilter {
    /// Include only log lines that match this pattern.
    pub pattern: Option<Arc<LogPattern>>,
    /// Omit lines before this time.
    pub since: Option<Timestamp>,
    /// Omit lines after this time.
    pub until: Option<Timestamp>,
    /// Include only lines from this stream (stdout or stderr).
    pub stream: Option<LogStream>,
}

impl LogFilter {
    /// Whether a complete log line passes the `since`, `until`, stream and pattern filters.
    pub fn accepts(&self, line: &LogEntry) -> bool {
        self.since.is_none_or(|since| line.time >= since)
            && self.until.is_none_or(|until| line.time <= until)
            && self.stream.is_none_or(|stream| line.stream == stream)
            && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&line.line))
    }
}

/// The parameters of a search of task logs.
#[derive(Debug, Clone, Default)]
pub struct LogQuery {
    /// The criteria that a log line must meet.
    pub filter: LogFilter,
    /// Only the last matches of each log. The archived tasks of one slot count as one log.
    pub tail: Option<usize>,
    /// The time at which to resume an earlier search, by task ID. It takes precedence over `tail`.
    pub resume_at: BTreeMap<String, Timestamp>,
}

/// Selects the tasks of a search, and receives its results.
pub trait LogSink {
    /// Whether to search this task's log.
    fn select(&mut self, owner: &LogOwner) -> bool;
    /// Whether a container may belong to one of the tasks being searched, judging by the container's name alone. Used when its
    /// configuration cannot be read.
    fn may_select(&self, _container_name: &str) -> bool {
        true
    }
    /// Receives a line that matches the query.
    fn line(&mut self, owner: &LogOwner, line: LogEntry);
    /// Reports that a container's log has been searched up to the line with this timestamp.
    fn searched(&mut self, owner: &LogOwner, until: Timestamp);
    /// A log cannot be read. The search continues with the others.
    fn failed(&mut self, error: Error);
    /// Called often while the search makes progress. Returning false cancels the search.
    fn proceed(&mut self) -> bool;
}

/// One task's log.
struct Source {
    container_id: String,
    owner: LogOwner,
    path: PathBuf,
    is_archived: bool,
    filter: LogFilter,
    tail: Option<Tail>,
    /// The container's current and rotated log files, newest first. `None` until they are opened.
    segments: Option<Vec<LogSegment>>,
    scanner: Option<Box<Scanner>>,
}

impl Runtime {
    /// Passes the matching lines of the selected tasks to `sink`, oldest first.
    ///
    /// # Errors
    /// The containers or the archive cannot be listed.
    pub fn search_task_logs(&self, query: &LogQuery, sink: &mut dyn LogSink) -> Result<()> {
        let archive = self.log_archive();
        let mut task_logs = self.select_logs(query, sink)?;
        task_logs.sort_by_key(|source| Reverse(source.owner.created));
        if let Some(limit) = query.tail {
            limit_to_tails(&mut task_logs, &archive, query, limit, sink);
        }
        // The logs being merged, ordered by the time of their next line.
        let mut merge_queue = BTreeMap::new();
        for (index, source) in task_logs.into_iter().rev().enumerate() {
            merge_queue.insert((source.owner.created, index), Box::new(source));
        }
        while sink.proceed()
            && let Some(((_, index), mut source)) = merge_queue.pop_first()
        {
            match source.advance(&archive, sink) {
                Ok(next_time) => merge_queue.extend(next_time.map(|time| ((time, index), source))),
                Err(error) => sink.failed(Error::file_error("read", &source.path)(error)),
            }
        }
        Ok(())
    }

    /// Finds the task logs to search for `query`. Existing containers are listed before the log archive, so that a log that is archived
    /// during the listing is not missed.
    fn select_logs(&self, query: &LogQuery, sink: &mut dyn LogSink) -> Result<Vec<Source>> {
        let mut task_logs = BTreeMap::new();
        let mut add_source = |id: &String, owner: LogOwner, path, is_archived| {
            let since = query.filter.since.max(query.resume_at.get(&owner.task_id).copied());
            let (container_id, filter) = (id.clone(), LogFilter { since, ..query.filter.clone() });
            let log_source =
                Source { container_id, owner, path, is_archived, filter, tail: None, segments: None, scanner: None };
            task_logs.insert(id.clone(), log_source);
        };
        for id in self.all_container_ids()?.iter() {
            let paths = self.container_paths(id);
            let config_paths =
                [paths.config_file(), paths.config_file_during_removal(true), paths.config_file_during_removal(false)];
            match config_paths.iter().find_map(|path| files::load_json::<ContainerRecord>(path).transpose()) {
                Some(Ok(record)) => {
                    let Some(owner) = LogOwner::of(&record).filter(|owner| sink.select(owner)) else { continue };
                    match readable_log_path(&record.config.log, &paths) {
                        Some(path) => add_source(id, owner, path, false),
                        None => sink.failed(Error::LogNotReadable),
                    }
                }
                Some(Err(error)) => {
                    let container_names = self.reserved_names_of(id)?;
                    if container_names.is_empty() || container_names.iter().any(|name| sink.may_select(name)) {
                        sink.failed(error);
                    }
                }
                None => {}
            }
        }
        let archive = self.log_archive();
        for id in archive.ids()? {
            match archive.load_manifest(&id) {
                _ if !sink.proceed() => break,
                Ok(Some(manifest)) if sink.select(&manifest.owner) => {
                    add_source(&id, manifest.owner, archive.log_path(&id), true)
                }
                Ok(_) => {}
                Err(error) => sink.failed(error),
            }
        }
        Ok(task_logs.into_values().collect())
    }
}

/// Limits each log to its last `tail_lines` matches. The archived logs of one slot share that limit. `sources` is ordered newest first.
fn limit_to_tails(
    sources: &mut Vec<Source>,
    archive: &LogArchive,
    query: &LogQuery,
    tail_lines: usize,
    sink: &mut dyn LogSink,
) {
    let mut left_in_slot = BTreeMap::new();
    sources.retain_mut(|log_source| {
        let mut left_in_source = tail_lines;
        let slot = (log_source.owner.service_id.clone(), log_source.owner.slot);
        let remaining_lines =
            if log_source.is_archived { left_in_slot.entry(slot).or_insert(tail_lines) } else { &mut left_in_source };
        if query.resume_at.contains_key(&log_source.owner.task_id) {
            *remaining_lines = 0;
            return true;
        }
        if log_source.is_archived && *remaining_lines == 0 {
            return false;
        }
        let tail_result = log_source.open(archive).and_then(|segments| {
            let tail = find_tail(&segments, &log_source.filter, *remaining_lines, &mut || sink.proceed())?;
            *remaining_lines -= tail.length;
            log_source.tail = Some(tail);
            // Keep a container's log files open, because they may rotate. Archived files do not rotate, and may be too many to keep open.
            log_source.segments = (!log_source.is_archived).then_some(segments);
            Ok(())
        });
        tail_result.map_err(|error| sink.failed(Error::file_error("read", &log_source.path)(error))).is_ok()
    });
}

impl Source {
    fn open(&self, archive: &LogArchive) -> io::Result<Vec<LogSegment>> {
        let mut segments = open_segments(&self.path, |_| false)?;
        // If the log has been archived in the meantime, use the archived files, because those just opened may be incomplete. The
        // container's log files are deleted only after they have been archived.
        if !self.is_archived && archive.contains(&self.container_id) {
            segments = open_segments(&archive.log_path(&self.container_id), |_| false)?;
        }
        segments.retain(|segment| self.filter.since.is_none_or(|since| !segment.is_older_than(since)));
        Ok(segments)
    }

    /// Passes this log's pending line, if any, to `sink`, and returns the time of its next line.
    fn advance(&mut self, archive: &LogArchive, sink: &mut dyn LogSink) -> io::Result<Option<Timestamp>> {
        let scanner = match &mut self.scanner {
            Some(scanner) => scanner,
            None => {
                let segments = self.segments.take().map_or_else(|| self.open(archive), Ok)?;
                self.segments = (!self.is_archived).then(|| segments.clone());
                let start_position = self.tail.map_or(Position::START, |tail| tail.start);
                self.scanner.insert(Box::new(Scanner::new(segments, start_position, self.filter.clone())))
            }
        };
        match (scanner.lines.pop_front(), &mut self.tail) {
            (Some(_), Some(tail)) if tail.skip > 0 => tail.skip -= 1,
            (Some(line), _) => sink.line(&self.owner, line),
            (None, _) => {}
        }
        while scanner.lines.is_empty() && sink.proceed() {
            if !scanner.scan_block()? {
                if let Some(segments) = &self.segments {
                    sink.searched(&self.owner, last_line_time(segments)?);
                }
                break;
            }
        }
        Ok(scanner.lines.front().map(|line| line.time))
    }
}
