//! Turns a node's samples into evenly spaced points.

use std::io;
use std::path::Path;

use super::ring::{Moment, Ring, Usage};
use super::{POINT_COUNT, STEP_MS, sampler};
use crate::ErrorKind;
use crate::error::{Error, Result};

/// How long the newest sample counts as the current usage: until the next sample is overdue.
const FRESH_MS: i64 = STEP_MS + 10_000;

/// One node's CPU and memory usage over time, as pairs of time index and usage. `None` means that no measurement exists for that time.
/// Times at which the node did not run the service are omitted.
pub(crate) type NodeSeries = Vec<(u16, Option<Usage>)>;

#[derive(Clone, Copy, PartialEq)]
enum Value {
    NotRunning,
    Unknown,
    Measured(Usage),
}

/// A usage sample, with how long ago its measurement interval started and ended.
struct Interval {
    start_age_ms: i64,
    end_age_ms: i64,
    value: Value,
}

/// Reads the usage time series of a service, or of the whole host if `service_id` is `None`. The last data point is `end_age_ms` in the
/// past.
pub(crate) fn read_local_series(data_root: &Path, service_id: Option<&str>, end_age_ms: u32) -> Result<NodeSeries> {
    read_until_now(&Ring::in_root(data_root), service_id, end_age_ms)
}

/// As [`read_local_series`], for the requests of a route.
pub(crate) fn read_local_requests(data_root: &Path, route: &str, end_age_ms: u32) -> Result<NodeSeries> {
    read_until_now(&Ring::of_requests(data_root), Some(route), end_age_ms)
}

fn read_until_now(sample_store: &Ring, service_id: Option<&str>, end_age_ms: u32) -> Result<NodeSeries> {
    sampler::now().and_then(|now| read_series(sample_store, service_id, &now, end_age_ms)).map_err(|error| {
        Error::new(ErrorKind::Internal, format!("cannot read {}: {error}", sample_store.directory.display()))
    })
}

pub(super) fn read_series(
    sample_store: &Ring,
    service_id: Option<&str>,
    now: &Moment,
    end_age_ms: u32,
) -> io::Result<NodeSeries> {
    let intervals = read_intervals(sample_store, service_id, now)?;
    let point_at = |index: u16| {
        let age_ms = i64::from(end_age_ms) + i64::from(POINT_COUNT - 1 - index) * STEP_MS;
        let interval_index = intervals.partition_point(|interval| interval.start_age_ms <= age_ms);
        let interval = intervals.get(interval_index)?;
        let interval_covers_point =
            interval.end_age_ms <= age_ms || interval_index == 0 && interval.end_age_ms <= FRESH_MS;
        let service_runs_later = || {
            intervals[..interval_index].last().is_some_and(|later_interval| later_interval.value != Value::NotRunning)
        };
        match interval.value {
            Value::Measured(usage) if interval_covers_point => Some((index, Some(usage))),
            Value::NotRunning if interval_covers_point || !service_runs_later() => None,
            _ => Some((index, None)),
        }
    };
    Ok((0..POINT_COUNT).filter_map(point_at).collect())
}

/// Returns the newest interval first. Ages come from the uptime, which clock steps do not affect. The wall clock only determines when an
/// earlier boot ended.
fn read_intervals(sample_store: &Ring, service_id: Option<&str>, now: &Moment) -> io::Result<Vec<Interval>> {
    let mut samples = Vec::new();
    sample_store.read(|sample| {
        let value = match service_id.map(|id| sample.services.get(id)) {
            None => Value::Measured(sample.machine),
            Some(Some(Some(usage))) => Value::Measured(*usage),
            Some(None) if !sample.is_truncated => Value::NotRunning,
            Some(_) => Value::Unknown,
        };
        samples.push((sample.end, sample.span_ms, value));
    })?;
    let mut intervals: Vec<Interval> = Vec::new();
    for boot_samples in samples.chunk_by(|a, b| a.0.boot_id == b.0.boot_id).rev() {
        let Some((last_moment, ..)) = boot_samples.last() else { continue };
        let (last_age_ms, age_min_ms) = match last_moment.boot_id == now.boot_id {
            true => (now.uptime_ms.saturating_sub(last_moment.uptime_ms), i64::MIN),
            false => (now.wall_ms.saturating_sub(last_moment.wall_ms), now.uptime_ms),
        };
        // Skip a boot that appears to have ended after the next one began, because its wall clock must have been wrong.
        if last_age_ms.saturating_add(STEP_MS)
            < intervals.last().map_or(0, |interval| interval.start_age_ms).max(age_min_ms)
        {
            continue;
        }
        for (end_moment, span_ms, value) in boot_samples.iter().rev() {
            let end_age_ms = last_age_ms.saturating_add(last_moment.uptime_ms.saturating_sub(end_moment.uptime_ms));
            let start_age_ms = end_age_ms.saturating_add(i64::from(*span_ms));
            if intervals.last().is_none_or(|later_interval| later_interval.start_age_ms <= end_age_ms) {
                intervals.push(Interval { start_age_ms, end_age_ms, value: *value });
            }
        }
    }
    Ok(intervals)
}
