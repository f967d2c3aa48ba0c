//! Tests of the usage history, with real files and given times.
#![allow(clippy::unwrap_used)]

use std::fs;

use super::ring::{FILES_MAX, Moment, Ring, SERVICES_MAX, Sample};
use super::sampler::{Counters, Reading, parse_machine_counters};
use super::series::read_series;
use super::*;

/// Times are in minutes.
fn moment(boot_id: &str, uptime: i64, wall: i64) -> Moment {
    Moment { boot_id: boot_id.into(), uptime_ms: uptime * STEP_MS, wall_ms: wall * STEP_MS }
}

fn sample(end: Moment, cpu: u64) -> Sample {
    let services = [("web".to_owned(), Some((cpu, 1)))].into();
    Sample { end, span_ms: 60_000, machine: (cpu, 1), services, is_truncated: false }
}

fn ring_with(samples: impl IntoIterator<Item = Sample>) -> (tempfile::TempDir, Ring) {
    let directory = tempfile::tempdir().unwrap();
    let ring = Ring { directory: directory.path().join("usage") };
    samples.into_iter().for_each(|sample| ring.append(&sample).unwrap());
    (directory, ring)
}

/// The CPU use of `web` from its first point on: `-` is a gap, and `?` marks a partial sum.
fn chart(nodes: &[(&Ring, Moment)]) -> String {
    let mut sum = Sum::new();
    nodes
        .iter()
        .for_each(|(ring, now)| sum.add(HistoryOf::Service("web"), &read_series(ring, Some("web"), now, 0).unwrap()));
    let points = sum.points().into_iter().skip_while(Option::is_none).map(|point| match point {
        Some(point) => format!("{}{}", point.nano_cpus / 1_000_000, if point.is_partial { "?" } else { "" }),
        None => "-".to_owned(),
    });
    Vec::from_iter(points).join(" ")
}

#[test]
fn usage_history_ignores_clock_steps_and_preserves_gaps() {
    let samples = [(1, 500, 1), (2, 9_000_000, 2), (3, 0, 3), (6, 505, 4)];
    let (_directory, ring) = ring_with(samples.map(|(uptime, wall, cpu)| sample(moment("a", uptime, wall), cpu)));
    assert_eq!(chart(&[(&ring, moment("a", 6, 77))]), "1 2 3 - - 4");
    assert_eq!(chart(&[(&ring, moment("a", 9, 77))]), "1 2 3 - - 4 - - -");
    assert_eq!(chart(&[(&ring, moment("a", 2000, 77))]), "");
}

#[test]
fn usage_history_positions_pre_reboot_samples_using_last_wall_clock_time() {
    let ends = [moment("a", 1, 0), moment("a", 2, 500), moment("b", 1, 0)];
    let (_directory, ring) = ring_with(ends.into_iter().zip(1..).map(|(end, cpu)| sample(end, cpu)));
    assert_eq!(chart(&[(&ring, moment("b", 1, 0))]), "3");
    assert_eq!(chart(&[(&ring, moment("b", 1, 503))]), "1 2 - - 3");
}

#[test]
fn service_usage_history_marks_total_incomplete_when_a_node_misses_a_sample() {
    let (_first, steady) = ring_with((1..=5).map(|minute| sample(moment("a", minute, minute), 1)));
    let (_second, late) = ring_with([12, 14, 15].map(|minute| sample(moment("b", minute, 900), 10)));
    let (_third, unrelated) = ring_with([Sample { services: [].into(), ..sample(moment("c", 1, 1), 0) }]);
    let nodes = [(&steady, moment("a", 5, 5)), (&late, moment("b", 15, 900)), (&unrelated, moment("c", 5, 5))];
    assert_eq!(chart(&nodes), "1 11 1? 11 11");
}

#[test]
fn usage_history_retains_a_full_day_and_drops_older_samples() {
    let end = |count: i64| Moment { uptime_ms: count * 60_700, ..moment("a", 0, 0) };
    let (_directory, ring) = ring_with((1..=1561).map(|count| Sample { span_ms: 60_700, ..sample(end(count), 1) }));
    assert_eq!(fs::read_dir(&ring.directory).unwrap().count(), FILES_MAX);
    let series = read_series(&ring, None, &end(1562), 0).unwrap();
    assert_eq!(series.iter().filter(|(_, usage)| usage.is_some()).count(), usize::from(POINT_COUNT));
}

#[test]
fn usage_history_corruption_loses_only_damaged_samples() {
    let (_directory, ring) = ring_with([1, 2].map(|minute| sample(moment("a", minute, 0), 1)));
    let file = fs::File::options().write(true).open(ring.directory.join("0.jsonl")).unwrap();
    file.set_len(file.metadata().unwrap().len() - 9).unwrap();
    ring.append(&sample(moment("a", 3, 0), 3)).unwrap();
    fs::write(ring.directory.join("1.jsonl"), vec![0xff; 1 << 20]).unwrap();
    ring.append(&sample(moment("a", 4, 0), 4)).unwrap();
    assert_eq!(chart(&[(&ring, moment("a", 4, 0))]), "1 - 3 4");
}

/// Each task has its service, its container and its CPU seconds.
fn reading(minute: i64, tasks: &[(&str, &str, Option<u64>)]) -> Reading {
    let counters = |seconds: u64| Counters { cpu_ns: seconds * 1_000_000_000, memory_bytes: 2048 };
    let tasks = tasks.iter().map(|&(service, id, seconds)| ((service.into(), id.into()), seconds.map(counters)));
    Reading { time: moment("a", minute, 0), tasks: tasks.collect(), ..Reading::default() }
}

#[test]
fn usage_sample_sums_tasks_per_service_without_guessing_missing_data() {
    let before = reading(1, &[("web", "old", Some(600)), ("web", "gone", Some(50)), ("db", "d", None)]);
    let tasks = [("web", "old", Some(660)), ("web", "new", Some(30)), ("db", "d", Some(9000))];
    let services = reading(2, &tasks).sample_since(&before).unwrap().services;
    assert_eq!((services["web"], services["db"]), (Some((1500, 4)), None));
    assert!(reading(9, &tasks).sample_since(&before).is_none());
}

#[test]
fn usage_history_reports_gap_for_service_when_node_exceeds_max_service_count() {
    let names = Vec::from_iter((0..SERVICES_MAX).map(|number| number.to_string()).chain(["web".to_owned()]));
    let tasks = Vec::from_iter(names.iter().map(|name| (name.as_str(), "c", Some(1))));
    let (_directory, ring) = ring_with(reading(2, &tasks).sample_since(&reading(1, &[])));
    assert_eq!(read_series(&ring, Some("web"), &moment("a", 2, 0), 0).unwrap(), [(POINT_COUNT - 1, None)]);
}

#[test]
fn host_usage_excludes_idle_time_and_reclaimable_memory() {
    let meminfo = "MemTotal: 10 kB\nMemFree: 1 kB\nMemAvailable: 7 kB\n";
    let counters = parse_machine_counters("cpu  1 2 3 400 500 6 7 800 1 0\ncpu0 1\n", meminfo);
    assert_eq!(counters, Some(Counters { cpu_ns: 190_000_000, memory_bytes: 3072 }));
    assert_eq!(parse_machine_counters("cpu  1 2\n", meminfo), None);
}

#[test]
fn request_history_has_the_rates_of_busy_routes_also_after_a_restart_of_the_proxy() {
    let reading = |uptime, totals: [(u64, u64); 3]| {
        (moment("a", uptime, 0), ["busy", "idle", "restarted"].map(String::from).into_iter().zip(totals).collect())
    };
    let (earlier, later) = (reading(1, [(10, 1), (5, 0), (90, 9)]), reading(3, [(30, 2), (5, 0), (8, 0)]));
    let sample = requests::sample_between(&earlier, &later).unwrap();
    assert_eq!(sample.services, [("busy".into(), Some((10, 1))), ("restarted".into(), Some((4, 0)))].into());
}
