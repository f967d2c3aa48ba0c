//! Measures the machine and its tasks once a minute.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use nix::sys::time::TimeValLike;
use nix::time::{ClockId, clock_gettime};
use skep_common::procfs;
use skep_runtime::Runtime;

use super::STEP_MS;
use super::ring::{Moment, Ring, SERVICES_MAX, Sample, Usage};

const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
/// The pause before each of the two readings of the first sample.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// Two readings further apart than this, as after a suspend, leave a gap in the history.
const SPAN_MAX_MS: i64 = 2 * STEP_MS;
/// The length of a clock tick, the unit of CPU time in `/proc/stat`, in nanoseconds.
const TICK_NS: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Counters {
    pub cpu_ns: u64,
    pub memory_bytes: u64,
}

impl Counters {
    fn usage_since(self, earlier_counters: Self, span_ms: u32) -> Usage {
        (self.cpu_ns.saturating_sub(earlier_counters.cpu_ns) / 1000 / u64::from(span_ms), self.memory_bytes / 1024)
    }
}

#[derive(Default)]
pub(super) struct Reading {
    pub time: Moment,
    pub machine: Counters,
    /// The running tasks, by service and container ID; `None` if one cannot be measured.
    pub tasks: BTreeMap<(String, String), Option<Counters>>,
}

/// Records CPU and memory samples while the node is in a swarm. A failure leaves a gap in the history.
pub(crate) async fn record_periodically(runtime: Runtime) {
    let (mut previous_reading, mut sleep_interval, mut is_failing) = (None, FIRST_INTERVAL, false);
    loop {
        tokio::time::sleep(sleep_interval).await;
        let (runtime, baseline_reading) = (runtime.clone(), previous_reading.take());
        let is_first_reading = baseline_reading.is_none();
        let record_result = crate::spawn_blocking(move || record(&runtime, baseline_reading.as_ref())).await;
        sleep_interval = Duration::from_millis(STEP_MS.unsigned_abs());
        match record_result.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(reading) if is_first_reading => (previous_reading, sleep_interval) = (reading, FIRST_INTERVAL),
            Ok(reading) => (previous_reading, is_failing) = (reading, false),
            Err(_) if is_failing => {}
            Err(error) => {
                is_failing = true;
                tracing::warn!(%error, "cannot record the CPU and memory history; retrying every minute");
            }
        }
    }
}

fn record(runtime: &Runtime, previous_reading: Option<&Reading>) -> io::Result<Option<Reading>> {
    let root = &runtime.roots().root;
    if !skep_cluster::node::is_joined(root) {
        return Ok(None);
    }
    let current_reading = Reading::take(runtime)?;
    if let Some(sample) = previous_reading.and_then(|previous_reading| current_reading.sample_since(previous_reading)) {
        Ring::in_root(root).append(&sample)?;
    }
    Ok(Some(current_reading))
}

pub(super) fn now() -> io::Result<Moment> {
    let uptime_ms = clock_gettime(ClockId::CLOCK_BOOTTIME)?.num_milliseconds();
    Ok(Moment { boot_id: procfs::boot_id(), uptime_ms, wall_ms: Timestamp::now().as_millisecond() })
}

/// The time between two readings, if they make a sample.
pub(super) fn span_ms(start: &Moment, end: &Moment) -> Option<u32> {
    Some(end.uptime_ms - start.uptime_ms).filter(|span_ms| (1..=SPAN_MAX_MS).contains(span_ms))?.try_into().ok()
}

impl Reading {
    fn take(runtime: &Runtime) -> io::Result<Self> {
        let mut tasks = BTreeMap::new();
        for (service, container) in runtime.containers_with_label(SERVICE_ID_LABEL).map_err(io::Error::other)? {
            let counters = match runtime.usage(&container) {
                Ok(Some(container_usage)) => Some(Counters {
                    cpu_ns: container_usage.counted.cpu_ns,
                    memory_bytes: container_usage.counted.memory_bytes,
                }),
                Err(error) if !error.is_not_found() => None,
                Ok(None) | Err(_) => continue,
            };
            tasks.insert((service, container), counters);
        }
        let host_counters =
            parse_machine_counters(&fs::read_to_string("/proc/stat")?, &fs::read_to_string("/proc/meminfo")?)
                .ok_or_else(|| io::Error::other("/proc/stat or /proc/meminfo has an unknown format"))?;
        Ok(Self { time: now()?, machine: host_counters, tasks })
    }

    pub(super) fn sample_since(&self, previous_reading: &Self) -> Option<Sample> {
        let span_ms = span_ms(&previous_reading.time, &self.time)?;
        let mut services = BTreeMap::new();
        for (key, counters) in &self.tasks {
            // A container that was not running at the previous reading has used all of its CPU time since that reading.
            let earlier_counters = previous_reading.tasks.get(key).copied().unwrap_or(Some(Counters::default()));
            let usage = counters
                .zip(earlier_counters)
                .map(|(current_counters, earlier_counters)| current_counters.usage_since(earlier_counters, span_ms));
            let service_total: &mut Option<Usage> = services.entry(key.0.clone()).or_insert(Some((0, 0)));
            *service_total = service_total
                .zip(usage)
                .map(|(service_total, usage)| (service_total.0 + usage.0, service_total.1 + usage.1));
        }
        Some(Sample {
            end: self.time.clone(),
            span_ms,
            machine: self.machine.usage_since(previous_reading.machine, span_ms),
            is_truncated: services.len() > SERVICES_MAX,
            services: services.into_iter().take(SERVICES_MAX).collect(),
        })
    }
}

pub(super) fn parse_machine_counters(stat: &str, meminfo: &str) -> Option<Counters> {
    let parse_line_numbers = |text: &str, key: &str| -> Option<Vec<u64>> {
        let line = text.lines().find_map(|line| line.strip_prefix(key))?;
        Some(line.split_ascii_whitespace().map_while(|word| word.parse().ok()).collect())
    };
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = parse_line_numbers(stat, "cpu ")?[..] else {
        return None;
    };
    let read_meminfo_kib = |key| parse_line_numbers(meminfo, key)?.first().copied();
    Some(Counters {
        cpu_ns: (user + nice + system + irq + softirq).wrapping_mul(TICK_NS),
        memory_bytes: read_meminfo_kib("MemTotal:")?.saturating_sub(read_meminfo_kib("MemAvailable:")?) * 1024,
    })
}
