//! A container's log as an async stream.

use futures::Stream;
use skep_common::error::Result;

use super::follow::stream_reader_entries;
use crate::{LogEntry, LogReader};

/// The entries of a log, oldest first. A followed log ends when the container exits. An idle follower holds no thread.
pub fn logs(reader: LogReader) -> impl Stream<Item = Result<LogEntry>> + Send + use<> {
    stream_reader_entries(reader)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};
    use std::io::Write;
    use std::path::Path;
    use std::pin::pin;
    use std::time::{Duration, Instant};

    use futures::{StreamExt, TryStreamExt};
    use serde_json::json;
    use tokio::time::timeout;

    use super::*;
    use crate::LogOptions;
    use crate::asynchronous::fixture::Container;
    use crate::asynchronous::follow::BATCH;

    fn append_line(path: &Path, line: &str) {
        let mut file = File::options().create(true).append(true).open(path).unwrap();
        let entry = json!({"log": format!("{line}\n"), "stream": "stdout", "time": "2026-01-01T00:00:00Z"});
        file.write_all(format!("{entry}\n").as_bytes()).unwrap();
    }

    fn followed(container: &Container) -> impl Stream<Item = Result<LogEntry>> + Send + use<> {
        logs(container.runtime.logs(&container.id, LogOptions { follow: true, ..LogOptions::default() }).unwrap())
    }

    fn text(entry: Option<Result<LogEntry>>) -> String {
        String::from_utf8(entry.unwrap().unwrap().line).unwrap()
    }

    #[tokio::test]
    async fn log_stream_yields_all_batches_then_ends() {
        let container = Container::running();
        let lines: Vec<String> = (0..BATCH * 2 + 7).map(|number| number.to_string()).collect();
        lines.iter().for_each(|line| append_line(&container.log(), line));
        let entries = logs(container.runtime.logs(&container.id, LogOptions::default()).unwrap());
        let entries: Vec<LogEntry> = entries.try_collect().await.unwrap();
        let read: Vec<&str> =
            entries.iter().map(|entry| std::str::from_utf8(&entry.line).unwrap().trim_end()).collect();
        assert_eq!(read, lines);
    }

    #[tokio::test]
    async fn log_follow_survives_rotation_and_ends_with_container() {
        let container = Container::running();
        let (path, rotated) = (container.log(), container.log().with_extension("log.1"));
        append_line(&path, "one");
        let mut entries = pin!(followed(&container));
        assert_eq!(text(entries.next().await), "one\n");
        assert!(timeout(Duration::from_millis(50), entries.next()).await.is_err(), "there is no more, and no end");
        append_line(&path, "two");
        assert_eq!(text(entries.next().await), "two\n");
        append_line(&path, "three");
        fs::rename(&path, &rotated).unwrap();
        append_line(&path, "four");
        assert_eq!(text(entries.next().await), "three\n");
        assert_eq!(text(entries.next().await), "four\n");
        append_line(&path, "five");
        assert_eq!(text(entries.next().await), "five\n");
        // Truncate the log externally.
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        assert!(timeout(Duration::from_millis(50), entries.next()).await.is_err());
        append_line(&path, "six");
        assert_eq!(text(entries.next().await), "six\n");
        // The log rotates more than once between two polls.
        let older = container.log().with_extension("log.2");
        for (from, to) in [(&rotated, &older), (&path, &rotated)] {
            fs::rename(from, to).unwrap();
        }
        append_line(&path, "seven");
        for (from, to) in [(&rotated, &older), (&path, &rotated)] {
            fs::rename(from, to).unwrap();
        }
        append_line(&path, "eight");
        for line in ["seven\n", "eight\n"] {
            assert_eq!(text(entries.next().await), line);
        }
        append_line(&path, "nine");
        container.end(0);
        assert_eq!(text(entries.next().await), "nine\n");
        assert!(entries.next().await.is_none());
    }

    #[tokio::test]
    async fn log_follow_stream_struct_occupies_less_than_2_kib_of_memory() {
        let container = Container::running();
        assert!(size_of_val(&followed(&container)) < 2048);
    }

    /// Whether this process has the file open.
    fn is_open(path: &Path) -> bool {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|target| target == path)
    }

    #[tokio::test]
    async fn dropped_log_follower_closes_log_file() {
        let container = Container::running();
        let path = container.log();
        append_line(&path, "one");
        let mut entries = Box::pin(followed(&container));
        assert_eq!(text(entries.next().await), "one\n");
        assert!(timeout(Duration::from_millis(50), entries.next()).await.is_err());
        assert!(is_open(&path));
        drop(entries);
        // A read that was in progress at the drop finishes first.
        let started = Instant::now();
        while is_open(&path) {
            assert!(started.elapsed() < skep_test_support::slow(Duration::from_secs(10)), "somebody still reads");
            tokio::task::yield_now().await;
        }
    }
}
