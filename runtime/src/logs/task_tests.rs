//! Tests of the log archive and the search, on containers that have only their files.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use jiff::Timestamp;
use proptest::prelude::*;
use proptest::sample::select;

use super::entry::Format;
use super::file::{compress_rotated_file, rotated_paths};
use super::lines::{LINE_MAX, LineSplitter};
use crate::records::config::{self, ContainerConfig, ContainerRecord, ResolvedConfig};
use crate::{Error, LogEntry, LogOwner, LogPattern, LogQuery, LogSink, LogStream, LogSweeper, Roots, Runtime, files};

struct Host {
    runtime: Runtime,
    _directory: tempfile::TempDir,
}

#[derive(Default)]
struct Found<'a> {
    lines: Vec<String>,
    errors: Vec<String>,
    /// Runs after the first line.
    interruption: Option<&'a dyn Fn()>,
}

impl LogSink for Found<'_> {
    fn select(&mut self, owner: &LogOwner) -> bool {
        owner.is_named("web")
    }

    fn line(&mut self, _: &LogOwner, line: LogEntry) {
        self.lines.push(String::from_utf8(line.line).unwrap().trim_end_matches('\n').to_owned());
        if let Some(interrupt) = self.interruption.take() {
            interrupt();
        }
    }

    fn searched(&mut self, _: &LogOwner, _: Timestamp) {}

    fn failed(&mut self, error: Error) {
        self.errors.push(error.to_string());
    }

    fn proceed(&mut self) -> bool {
        true
    }
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn query(pattern: Option<&str>, tail: Option<usize>) -> LogQuery {
    let mut query = LogQuery { tail, ..LogQuery::default() };
    query.filter.pattern = pattern.map(|pattern| LogPattern::new(pattern, false).unwrap().into());
    query
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, run_root) = (directory.path().join("root"), directory.path().join("run"));
        Self {
            runtime: Runtime::open_existing(Roots { root, run_root, ..Roots::default() }).unwrap(),
            _directory: directory,
        }
    }

    /// A task that prints a line every 10 seconds from `start` on. Its log has up to three files, the third one compressed.
    fn task(&self, format: Format, start: i64, lines: &[impl AsRef<str>]) -> ContainerRecord {
        let id = skep_common::names::random_id();
        let labels = [("task.id", id.as_str()), ("task.name", "web.1.x"), ("service.id", "s"), ("service.name", "web")];
        let labels = labels.map(|(name, value)| (format!("com.docker.swarm.{name}"), value.to_owned())).into();
        let paths = self.runtime.container_paths(&id);
        let record = ContainerRecord {
            version: config::VERSION,
            name: format!("web{start}"),
            id,
            created: at(start),
            image_id: String::new(),
            config: ContainerConfig { labels, ..ContainerConfig::default() },
            resolved: ResolvedConfig::default(),
            mounts: Vec::new(),
        };
        files::make_directory(&paths.directory).unwrap();
        files::store_json_without_sync(&paths.config_file(), &record).unwrap();
        let mut entries = Vec::new();
        for (second, line) in (start..).step_by(10).zip(lines) {
            LineSplitter::default().feed_output(LogStream::Stdout, format!("{}\n", line.as_ref()).as_bytes(), |part| {
                let mut entry = Vec::new();
                format.encode_entry(&mut entry, at(second), LogStream::Stdout, part, "");
                entries.push(entry);
            });
        }
        for (index, entries) in (0..).zip(entries.rchunks(entries.len().div_ceil(3))) {
            let path = if index == 0 { paths.log() } else { rotated_paths(&paths.log(), index)[0].clone() };
            fs::write(&path, entries.concat()).unwrap();
            if index == 2 {
                compress_rotated_file(&path).unwrap();
            }
        }
        record
    }

    fn remove(&self, task: &ContainerRecord) {
        self.runtime.delete_container_files(&task.id, false).unwrap();
    }

    fn search(&self, query: &LogQuery) -> Vec<String> {
        let mut found = Found::default();
        self.runtime.search_task_logs(query, &mut found).unwrap();
        assert_eq!(found.errors, [""; 0]);
        found.lines
    }

    fn everything(&self) -> String {
        self.search(&LogQuery::default()).join(" ")
    }

    fn in_archive(&self, name: &str) -> PathBuf {
        self.runtime.roots().containers().join("log-archive").join(name)
    }

    fn sweep(&self) -> crate::Result<()> {
        LogSweeper::new(self.runtime.log_archive()).sweep_if_due()
    }
}

#[test]
fn log_archiving_killed_at_any_step_keeps_each_line_exactly_once() {
    let host = Host::new();
    let task = host.task(Format::Json, 1, &["a", "b", "c"]);
    let (paths, entry) = (host.runtime.container_paths(&task.id), host.in_archive(&task.id));
    let inode = paths.log().metadata().unwrap().ino();
    let steps: [&dyn Fn(); 6] = [
        &|| fs::rename(paths.config_file(), paths.config_file_during_removal(false)).unwrap(),
        &|| files::make_directory(&entry).unwrap(),
        &|| fs::hard_link(paths.log(), entry.join("log")).unwrap(),
        &|| host.runtime.archive_task_log(&task).unwrap(),
        &|| fs::remove_file(paths.log()).unwrap(),
        &|| host.remove(&task),
    ];
    for step in steps {
        step();
        host.sweep().unwrap();
        assert_eq!(host.everything(), "a b c");
    }
    let moved = entry.join("log").metadata().unwrap();
    assert_eq!((moved.ino(), moved.nlink()), (inode, 1));
    // A deletion that was killed.
    fs::remove_file(entry.join("task.json")).unwrap();
    host.sweep().unwrap();
    assert!(!entry.exists());
}

#[test]
fn log_search_finds_log_that_is_archived_during_the_search() {
    let host = Host::new();
    host.task(Format::Json, 1, &["a"]);
    let later = host.task(Format::Json, 100, &["b", "c"]);
    let remove = || host.remove(&later);
    let mut found = Found { interruption: Some(&remove), ..Found::default() };
    host.runtime.search_task_logs(&LogQuery::default(), &mut found).unwrap();
    assert_eq!(found.lines, ["a", "b", "c"]);
}

#[test]
fn archived_logs_expire_by_uptime_not_by_date() {
    let host = Host::new();
    // Every date says that this was decades ago.
    let task = host.task(Format::Json, 1, &["a"]);
    host.remove(&task);
    for name in ["", "log", "task.json"] {
        File::open(host.in_archive(&task.id).join(name)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    for (days, expected) in [(6, "a"), (7, "")] {
        let clock = serde_json::json!({"boot_id": "earlier", "uptime": 0, "seconds": days * 86_400});
        fs::write(host.in_archive("clock.json"), clock.to_string()).unwrap();
        host.sweep().unwrap();
        assert_eq!(host.everything(), expected);
    }
}

#[test]
fn log_archive_corruption_is_reported_and_other_logs_stay_readable() {
    let host = Host::new();
    let tasks = [host.task(Format::Json, 1, &["a"]), host.task(Format::Json, 2, &["b"])];
    let log = host.runtime.container_paths(&tasks[1].id).log();
    fs::write(&log, [vec![0; 3 << 20], vec![b'\n'], fs::read(&log).unwrap()].concat()).unwrap();
    tasks.iter().for_each(|task| host.remove(task));
    fs::write(host.in_archive(&tasks[0].id).join("task.json"), "{").unwrap();
    fs::write(host.in_archive(&tasks[0].id).join("task.copy.json"), "{").unwrap();
    fs::write(host.in_archive("limits.json"), "{").unwrap();
    assert!(matches!(host.sweep(), Err(Error::Damaged { .. })));
    let mut found = Found::default();
    host.runtime.search_task_logs(&LogQuery::default(), &mut found).unwrap();
    assert_eq!(found.lines, ["b"]);
    assert!(found.errors[0].contains(&tasks[0].id));
    host.runtime.log_archive().set_limits(Some(60), Some(0)).unwrap();
    host.remove(&host.task(Format::Json, 3, &["c"]));
    assert_eq!(host.everything(), "");
}

#[test]
fn log_search_merges_tasks_by_time_and_applies_one_tail_limit_to_all_removed_tasks() {
    let host = Host::new();
    host.remove(&host.task(Format::Json, 1, &["1", "11"]));
    host.remove(&host.task(Format::Plain, 22, &["22"]));
    let running = host.task(Format::Json, 5, &["5", "15", "25"]);
    assert_eq!(host.everything(), "1 5 11 15 22 25");
    assert_eq!(host.search(&query(None, Some(2))), ["11", "15", "22", "25"]);
    let mut query = query(None, Some(1));
    (query.filter.since, query.filter.until) = (Some(at(5)), Some(at(15)));
    assert_eq!(host.search(&query), ["11", "15"]);
    query.resume_at.insert(running.id, at(2));
    assert_eq!(host.search(&query), ["5", "11", "15"]);
}

#[test]
fn log_search_applies_pattern_and_tail_across_split_lines_and_file_boundaries() {
    let long = |parts: usize| format!("{}needle", "x".repeat(parts * LINE_MAX - 3));
    let many = (0..6000).map(|it| if it % 1500 == 1499 { long(it / 1000) } else { format!("line {it}") }).collect();
    for lines in [many, vec![long(2)]] {
        let host = Host::new();
        host.task(Format::Json, 1, &lines);
        for pattern in [None, Some("needle"), Some("77")] {
            let matches: Vec<_> = lines.iter().filter(|line| line.contains(pattern.unwrap_or(""))).cloned().collect();
            for tail in [None, Some(0), Some(1), Some(3), Some(4500), Some(usize::MAX)] {
                let expected = &matches[tail.map_or(0, |tail| matches.len().saturating_sub(tail))..];
                assert!(host.search(&query(pattern, tail)) == expected, "{pattern:?} {tail:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn log_search_finds_exactly_the_matching_lines(
        lines in prop::collection::vec("[abnÉé\"\\\\\t\r\u{8}\u{c}\u{1b}\u{7f} ]{0,5}", 200),
        patterns in prop::collection::vec(prop::collection::vec(select(vec![
            "a", "n", "é", "(?i)", "\"", r"\\", r"\t", r"\x1b", r"\n", r"\s", ".", ".{2}", "[^a]", "(?:b+)?", "^", "$", r"\b", r"\B",
            "|", "(a|\")*", "(?-u:.)", "stdout",
        ]), 0..4), 20),
        format in select(vec![Format::Json, Format::Plain]),
    ) {
        let host = Host::new();
        host.task(format, 1, &lines);
        for pattern in patterns.iter().map(|parts| parts.concat()) {
            let regex = regex::bytes::Regex::new(&pattern).unwrap();
            let is_match = |line: &&String| regex.is_match(line.strip_suffix('\r').unwrap_or(line).as_bytes());
            let expected: Vec<_> = lines.iter().filter(is_match).cloned().collect();
            prop_assert_eq!(host.search(&query(Some(&pattern), None)), expected, "{}", pattern);
        }
    }
}
