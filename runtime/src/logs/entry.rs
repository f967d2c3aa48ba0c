//! Encodes and parses log entries. Pure.
//!
//! There are two formats, both line-based so that corruption loses only one entry: docker's JSON, and the shorter one
//! that Kubernetes' runtimes write (`TIME stdout F text`; `P` where the line goes on). A reader takes both.

use std::collections::BTreeMap;
use std::io::Write;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// One of the two output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl LogStream {
    /// Docker's name for the stream.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// An entry of a container's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// When the container printed the line.
    pub time: Timestamp,
    /// The stream that the line was written to.
    pub stream: LogStream,
    /// The text, including its newline; without one, it is a partial line.
    pub line: Vec<u8>,
    /// Extra attributes: the labels, variables and tag that the log driver is configured to record.
    pub details: BTreeMap<String, String>,
}

impl LogEntry {
    /// A placeholder entry that reports `count` dropped lines.
    pub(crate) fn dropped_lines_notice(time: Timestamp, count: u64, reason: &str) -> Self {
        let lines = if count == 1 { "line is" } else { "lines are" };
        let line = format!("skep: {count} {lines} missing here: {reason}\n").into_bytes();
        Self { time, stream: LogStream::Stderr, line, details: BTreeMap::new() }
    }
}

/// How entries are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    /// Docker's `json-file` format.
    #[default]
    Json,
    /// Plain text: time, stream, `F` (full) or `P` (partial), and the line.
    Plain,
}

impl Format {
    /// Appends an entry as one line. `attributes` is a JSON object, or empty.
    pub(crate) fn encode_entry(
        self,
        output: &mut Vec<u8>,
        time: Timestamp,
        stream: LogStream,
        text: &[u8],
        attributes: &str,
    ) {
        let stream = stream.as_str();
        // Writing to memory does not fail.
        match self {
            Self::Json => {
                output.extend_from_slice(b"{\"log\":");
                serde_json::to_writer(&mut *output, &String::from_utf8_lossy(text)).ok();
                write!(output, ",\"stream\":\"{stream}\"").ok();
                if !attributes.is_empty() {
                    write!(output, ",\"attrs\":{attributes}").ok();
                }
                writeln!(output, ",\"time\":\"{time}\"}}").ok();
            }
            Self::Plain => {
                let full_line = text.strip_suffix(b"\n");
                write!(output, "{time} {stream} {} ", if full_line.is_some() { 'F' } else { 'P' }).ok();
                output.extend_from_slice(full_line.unwrap_or(text));
                output.push(b'\n');
            }
        }
    }
}

#[derive(Deserialize)]
struct Json {
    log: String,
    stream: LogStream,
    time: Timestamp,
    #[serde(default)]
    attrs: BTreeMap<String, String>,
}

/// Parses a line in either format; `None` if it is corrupt.
pub(crate) fn parse_log_line(line: &[u8]) -> Option<LogEntry> {
    // A power cut leaves zeros without a newline, and the next entry follows them.
    parse_entry(line).or_else(|| parse_entry(&line[memchr::memrchr(0, line)? + 1..]))
}

fn parse_entry(line: &[u8]) -> Option<LogEntry> {
    if !line.starts_with(b"{") {
        return parse_plain_line(line);
    }
    let Json { log, stream, time, attrs } = serde_json::from_slice(line).ok()?;
    Some(LogEntry { time, stream, line: log.into_bytes(), details: attrs })
}

fn parse_plain_line(line: &[u8]) -> Option<LogEntry> {
    let mut fields = line.strip_suffix(b"\n")?.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let stream = match fields.next()? {
        b"stdout" => LogStream::Stdout,
        b"stderr" => LogStream::Stderr,
        _ => return None,
    };
    let line_ending: &[u8] = match fields.next()? {
        b"F" => b"\n",
        b"P" => b"",
        _ => return None,
    };
    Some(LogEntry { time, stream, line: [fields.next()?, line_ending].concat(), details: BTreeMap::new() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(format: Format, text: &[u8], attributes: &str) -> Vec<u8> {
        let (mut line, time) = (Vec::new(), "2026-01-02T03:04:05.000000006Z".parse().unwrap());
        format.encode_entry(&mut line, time, LogStream::Stderr, text, attributes);
        line
    }

    #[test]
    fn log_entries_are_encoded_in_json_file_and_plain_formats() {
        let text = |line| String::from_utf8(line).unwrap();
        assert_eq!(
            text(written(Format::Json, b"a \"b\"\n", r#"{"tag":"x"}"#)),
            "{\"log\":\"a \\\"b\\\"\\n\",\"stream\":\"stderr\",\"attrs\":{\"tag\":\"x\"},\
             \"time\":\"2026-01-02T03:04:05.000000006Z\"}\n"
        );
        assert_eq!(text(written(Format::Plain, b"a b\n", "")), "2026-01-02T03:04:05.000000006Z stderr F a b\n");
        assert_eq!(text(written(Format::Plain, b"a b", "")), "2026-01-02T03:04:05.000000006Z stderr P a b\n");
        let details = parse_log_line(&written(Format::Json, b"a\n", r#"{"tag":"x"}"#)).unwrap().details;
        assert_eq!(details, [("tag".to_owned(), "x".to_owned())].into());
    }

    #[test]
    fn corrupt_log_lines_do_not_parse() {
        for line in ["", "\n", "{\"log\":\"a\n", "2026-01-02T03:04:05Z stdout F a", "2026 stdout F a\n", "x y\n"] {
            assert_eq!(parse_log_line(line.as_bytes()), None, "{line}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn log_entries_round_trip_in_both_formats(text in "[^\n]{0,20}\n?") {
            for format in [Format::Json, Format::Plain] {
                let line = written(format, text.as_bytes(), "");
                prop_assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
                prop_assert_eq!(parse_log_line(&line).unwrap().line, text.as_bytes());
            }
        }
    }
}
