//! Tests of the journal with concurrent writers, rotation, torn writes and concurrent readers.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use jiff::Timestamp;
use tempfile::TempDir;

use super::journal::SIZE_MAX;
use super::*;
use crate::follow::{Follow, Read};
use crate::kernel::process;
use crate::records::roots::Roots;

fn journal() -> (TempDir, Journal) {
    let directory = tempfile::tempdir().unwrap();
    let roots = Roots { run_root: directory.path().join("run"), ..Roots::default() };
    (directory, Journal::new(&roots))
}

fn append_event(journal: &Journal, time: Timestamp, id: &str) {
    let (action, id) = ("create".to_owned(), id.to_owned());
    journal.append(Event { time, subject: Subject::Volume, action, id, attributes: BTreeMap::new() }).unwrap();
}

fn record_event(journal: &Journal, id: &str) {
    journal.record(Subject::Volume, "create", id, BTreeMap::new());
}

/// The IDs of the events that are available now.
fn ids(reader: &mut EventReader) -> Vec<String> {
    let mut ids = Vec::new();
    while let Read::Entry(event) = reader.try_next().unwrap() {
        ids.push(event.id);
    }
    ids
}

fn past(journal: &Journal) -> EventReader {
    journal.read(Some(Timestamp::UNIX_EPOCH), None).unwrap()
}

#[test]
fn events_are_filtered_by_since_and_until() {
    let (_directory, journal) = journal();
    // Concurrent writers may append events out of order.
    for seconds in [10, 30, 20, 40] {
        append_event(&journal, Timestamp::from_second(seconds).unwrap(), &seconds.to_string());
    }
    let read = |since: Option<i64>, until: Option<i64>| {
        let moment = |seconds: Option<i64>| seconds.map(|seconds| Timestamp::from_second(seconds).unwrap());
        let mut reader = journal.read(moment(since), moment(until)).unwrap();
        (ids(&mut reader), reader.try_next().unwrap() == Read::End)
    };
    let strings = |strings: &[&str]| strings.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    assert_eq!(read(Some(20), None), (strings(&["20", "30", "40"]), false));
    assert_eq!(read(None, Some(30)), (strings(&["10", "20", "30"]), true));
    assert_eq!(read(Some(11), Some(29)), (strings(&["20"]), true));
    assert_eq!(read(None, None), (strings(&[]), false));
}

#[test]
fn event_follower_gets_new_events_and_stops_at_until() {
    let (_directory, journal) = journal();
    record_event(&journal, "before");
    let started = process::now();
    let end = started + Duration::from_millis(300);
    let reader = journal.read(None, None).unwrap();
    let ending = journal.read(Some(Timestamp::UNIX_EPOCH), Some(end)).unwrap();
    // The event's timestamp is before `end`, however late it is written.
    append_event(&journal, started, "after");
    assert_eq!(reader.take(1).map(|event| event.unwrap().id).collect::<Vec<_>>(), ["after"]);
    assert_eq!(ending.map(|event| event.unwrap().id).collect::<Vec<_>>(), ["before", "after"]);
    assert!(process::now() > end);
}

#[test]
fn torn_journal_line_loses_only_that_event() {
    let (_directory, journal) = journal();
    record_event(&journal, "one");
    let mut file = File::options().append(true).open(journal.current_file_path()).unwrap();
    let mut following = past(&journal);
    assert_eq!(ids(&mut following), ["one"]);
    file.write_all(b"\n{\"time\":\"2026-01-01T0").unwrap();
    assert!(ids(&mut following).is_empty());
    record_event(&journal, "two");
    file.write_all(b"\xff\0garbage\n{\"time\":\"2026-01-01T00:00:00Z\",\"subject\":\"comet\"}\n").unwrap();
    record_event(&journal, "three");
    assert_eq!(ids(&mut following), ["two", "three"]);
    assert_eq!(ids(&mut past(&journal)), ["one", "two", "three"]);
}

#[test]
fn event_journal_rotation_bounds_size_and_follower_loses_no_events() {
    let (_directory, journal) = journal();
    let text = BTreeMap::from([("text".to_owned(), "x".repeat(100))]);
    let mut following = past(&journal);
    let mut read = Vec::new();
    // Enough events for one rotation, regardless of scheduling.
    let (writers, each) = (4, 2_000);
    std::thread::scope(|scope| {
        let write = |writer: usize| {
            let (journal, text) = (&journal, &text);
            move || {
                (0..each).for_each(|number| {
                    journal.record(Subject::Volume, "create", &format!("{writer}.{number}"), text.clone())
                })
            }
        };
        let at_work: Vec<_> = (0..writers).map(|writer| scope.spawn(write(writer))).collect();
        while at_work.iter().any(|writer| !writer.is_finished()) {
            read.extend(ids(&mut following));
        }
    });
    read.extend(ids(&mut following));
    let mut written: Vec<String> =
        (0..writers).flat_map(|writer| (0..each).map(move |number| format!("{writer}.{number}"))).collect();
    written.sort();
    read.sort();
    assert!(journal.rotated_file_path().exists());
    assert!(read == written, "{} of {}", read.len(), written.len());
    (0..written.len()).for_each(|number| journal.record(Subject::Volume, "create", &number.to_string(), text.clone()));
    let sizes =
        [journal.current_file_path(), journal.rotated_file_path()].map(|path| fs::metadata(path).unwrap().len());
    assert!(sizes.iter().sum::<u64>() < SIZE_MAX * 5 / 2, "{sizes:?}");
    assert_eq!(ids(&mut past(&journal)).last().unwrap(), &(written.len() - 1).to_string());
}

#[test]
fn oversized_event_drops_long_attributes_and_truncates_action() {
    let (_directory, journal) = journal();
    let attributes = BTreeMap::from([("name".to_owned(), "web".to_owned()), ("text".to_owned(), "é".repeat(1 << 20))]);
    journal.record(Subject::Container, &format!("exec_create: {}", "é".repeat(1 << 20)), "c", attributes);
    let Read::Entry(event) = past(&journal).try_next().unwrap() else { panic!("nothing") };
    assert_eq!(event.attributes, BTreeMap::from([("name".to_owned(), "web".to_owned())]));
    assert!(event.action.starts_with("exec_create: é") && event.action.len() < 2_000);
}

#[test]
fn event_journal_write_failure_is_not_fatal() {
    let (directory, journal) = journal();
    fs::write(directory.path().join("run"), "in the way").unwrap();
    record_event(&journal, "lost");
    assert!(journal.read(None, None).is_err());
}
