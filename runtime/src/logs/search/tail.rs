//! Finds where the last matching lines of a log begin, without keeping them in memory.

use std::collections::VecDeque;
use std::io;

use jiff::Timestamp;

use super::LogFilter;
use super::scanner::{Position, Scanner};
use crate::logs::entry::parse_log_line;
use crate::logs::lines::is_continued;
use crate::logs::part::{LogSegment, TailMatch};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tail {
    pub(super) start: Position,
    /// The number of matching lines to discard after `start` before reaching the last N lines requested with `--tail`.
    pub(super) skip: usize,
    /// The number of matching lines to output, which is at most the `--tail` limit.
    pub(super) length: usize,
}

/// Locates the last `tail_lines` matches. Gives up when `should_continue` returns false.
pub(super) fn find_tail(
    segments: &[LogSegment],
    filter: &LogFilter,
    tail_lines: usize,
    should_continue: &mut dyn FnMut() -> bool,
) -> io::Result<Tail> {
    if tail_lines == 0 {
        return Ok(Tail::default());
    }
    let start_position = match filter.pattern {
        Some(_) => Position::START,
        // Seek back one extra line, because the backward search finds only the last part of a long line.
        None => seek_backwards(segments, filter, tail_lines.saturating_add(1), should_continue)?,
    };
    let mut scanner = Scanner::new(segments.to_vec(), start_position, filter.clone());
    // Candidate start positions in the log, each with the number of matching lines before it.
    let (mut best_start, mut later_starts, mut match_count) = ((start_position, 0), VecDeque::new(), 0);
    while should_continue() {
        let position = scanner.position();
        if !scanner.scan_block()? {
            break;
        }
        if let Some(position) = position {
            if later_starts.back().is_some_and(|(_, matches_before)| *matches_before == match_count) {
                later_starts.pop_back();
            }
            later_starts.push_back((position, match_count));
        }
        match_count += scanner.lines.drain(..).count();
        while let Some(&next_start) =
            later_starts.front().filter(|(_, matches_before)| *matches_before <= match_count.saturating_sub(tail_lines))
        {
            best_start = next_start;
            later_starts.pop_front();
        }
    }
    Ok(Tail {
        start: best_start.0,
        skip: (match_count - best_start.1).saturating_sub(tail_lines),
        length: match_count.min(tail_lines),
    })
}

fn seek_backwards(
    segments: &[LogSegment],
    filter: &LogFilter,
    mut remaining_lines: usize,
    should_continue: &mut dyn FnMut() -> bool,
) -> io::Result<Position> {
    for (index, segment) in segments.iter().enumerate() {
        let offset = segment.find_tail_start(&mut remaining_lines, |line| match parse_log_line(line) {
            _ if !should_continue() => TailMatch::Ends,
            Some(entry) if !is_continued(&entry) && filter.accepts(&entry) => TailMatch::Counts,
            _ => TailMatch::Passes,
        })?;
        if remaining_lines == 0 {
            return Ok(Position { files: index + 1, offset });
        }
    }
    Ok(Position::START)
}

/// The time of the last complete line, or the epoch.
pub(super) fn last_line_time(segments: &[LogSegment]) -> io::Result<Timestamp> {
    let (mut time, mut remaining_lines) = (Timestamp::UNIX_EPOCH, 1);
    for segment in segments {
        segment.find_tail_start(&mut remaining_lines, |line| {
            match parse_log_line(line).filter(|entry| !is_continued(entry)) {
                Some(entry) => {
                    time = entry.time;
                    TailMatch::Counts
                }
                None => TailMatch::Passes,
            }
        })?;
    }
    Ok(time)
}
