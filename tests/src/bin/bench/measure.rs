//! Measuring, the table of medians, and their targets.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skep_tests::lab::words;
use skep_tests::sweep;

use crate::contender::Contender;

/// So many are at work where several things are done at a time.
const HANDS: usize = 8;

/// Runs `command`, which has to succeed, and returns how long it took.
pub(crate) fn timed(command: &mut Command) -> Result<Duration> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let begun = Instant::now();
    let ended = command
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {command:?}"))?
        .wait_with_output()?;
    let took = begun.elapsed();
    let said = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{command:?}: {}\n{said}", ended.status);
    Ok(took)
}

/// Does something for each number below `count`, eight at a time, and returns how long all of it took.
pub(crate) fn side_by_side(count: usize, work: impl Fn(usize) -> Result<()> + Sync) -> Result<Duration> {
    let begun = Instant::now();
    let hand = |first: usize| (first..count).step_by(HANDS).try_for_each(&work);
    thread::scope(|scope| {
        let hand = &hand;
        let hands: Vec<_> = (0..HANDS).map(|first| scope.spawn(move || hand(first))).collect();
        hands.into_iter().try_for_each(|hand| hand.join().unwrap_or_else(|_| bail!("one of them has panicked")))
    })?;
    Ok(begun.elapsed())
}

/// The memory of the processes that carry `belongs` and whose command line holds `helper`, shared pages by halves,
/// for each of `count` containers. What runs inside the containers does not count.
pub(crate) fn memory_per_container(belongs: &str, helper: &str, count: usize) -> Result<u64> {
    let mut bytes = 0;
    for pid in sweep::pids() {
        let line = words(pid, "cmdline");
        let own = line.iter().chain(&words(pid, "environ")).any(|word| word.contains(belongs));
        let is_helper = line.first().is_some_and(|word| word.contains(helper));
        if own && is_helper {
            bytes += pss(pid);
        }
    }
    ensure!(bytes > 0, "no process of {helper} was found");
    Ok(bytes / count as u64)
}

/// The memory of a process in bytes, of what it shares its part; 0 for one that is gone.
pub(crate) fn pss(pid: i32) -> u64 {
    told(&format!("/proc/{pid}/smaps_rollup"), "Pss:")
}

/// What of that no file holds, in bytes: the rest is code, which the kernel takes back when it needs room.
pub(crate) fn anonymous(pid: i32) -> u64 {
    told(&format!("/proc/{pid}/smaps_rollup"), "Anonymous:")
}

/// The memory of a process in bytes, with all that it shares; 0 for one that is gone.
pub(crate) fn resident(pid: i32) -> u64 {
    told(&format!("/proc/{pid}/status"), "VmRSS:")
}

/// The most memory that `command` has had at any time, in bytes. It has to succeed.
pub(crate) fn peak(command: &mut Command) -> Result<u64> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
    let (status, mut most) = (format!("/proc/{}/status", child.id()), 0);
    loop {
        // Of one that has ended nothing is told any more.
        most = most.max(told(&status, "VmHWM:"));
        if let Some(ended) = child.try_wait()? {
            ensure!(ended.success(), "{command:?}: {ended}");
            return Ok(most);
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// The sum of the peak memory of a process and of its living descendants, in bytes.
pub(crate) fn peak_of_tree(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    let below: u64 = children.split_whitespace().filter_map(|child| child.parse().ok()).map(peak_of_tree).sum();
    below + told(&format!("/proc/{pid}/status"), "VmHWM:")
}

/// What a file of the kernel tells of memory, in bytes; 0 for a process that is gone.
fn told(file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let kilobytes: Option<u64> = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.trim().strip_suffix(" kB"))
        .and_then(|number| number.trim().parse().ok());
    kilobytes.unwrap_or(0) * 1024
}

/// The one in the middle; 0 where there is none.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

/// One figure as a part of another that was taken right beside it, many times.
pub(crate) struct Part {
    median: f64,
    /// Where the true median is in 19 cases of 20.
    within: [f64; 2],
}

impl Part {
    /// Pair by pair. The interval is the sign test's: about the root of their number to either side of the middle.
    pub(crate) fn of(values: &[f64], others: &[f64]) -> Self {
        let mut parts: Vec<f64> = values.iter().zip(others).map(|(value, other)| value / other).collect();
        parts.sort_by(f64::total_cmp);
        let beyond = (parts.len() / 2).saturating_sub(parts.len().isqrt() + 1);
        let within = [parts.get(beyond), parts.iter().nth_back(beyond)].map(|it| it.copied().unwrap_or_default());
        Self { median: median(&parts), within }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { median, within: [least, most] } = self;
        write!(formatter, "{median:.2} [{least:.2}, {most:.2}]")
    }
}

/// In milliseconds.
pub(crate) fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// The upper limit that a figure should meet.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    /// A ratio to the named peer.
    Part(&'static str, f64),
    /// A value in the table's unit.
    Most(f64),
}

/// Medians by measure and contender.
pub(crate) struct Table {
    names: Vec<&'static str>,
    measures: Vec<&'static str>,
    cells: BTreeMap<(&'static str, &'static str), Vec<f64>>,
}

impl Table {
    /// An empty table with a column for each contender.
    pub(crate) fn new(contenders: &[Contender]) -> Self {
        Self::with_columns(contenders.iter().map(|contender| contender.name).collect())
    }

    /// An empty table with these columns.
    pub(crate) fn with_columns(names: Vec<&'static str>) -> Self {
        Self { names, measures: Vec::new(), cells: BTreeMap::new() }
    }

    /// Another value, in milliseconds.
    pub(crate) fn add(&mut self, measure: &'static str, name: &'static str, took: Duration) {
        self.note(measure, name, ms(took));
    }

    /// Another value, in bytes.
    pub(crate) fn add_bytes(&mut self, measure: &'static str, name: &'static str, bytes: u64) {
        // Precise enough: no contender keeps petabytes.
        #[allow(clippy::cast_precision_loss)]
        self.note(measure, name, bytes as f64 / 1024.0);
    }

    fn note(&mut self, measure: &'static str, name: &'static str, value: f64) {
        if !self.measures.contains(&measure) {
            self.measures.push(measure);
        }
        self.cells.entry((measure, name)).or_default().push(value);
    }

    /// Prints the table, and compares skep with each target whose peer took part.
    pub(crate) fn print(&self, targets: &[(&'static str, Target)]) {
        println!("\n{self}");
        for (measure, target) in targets.iter().copied() {
            let Some(own) = self.median(measure, "skep") else { continue };
            match target {
                Target::Part(name, most) => {
                    if let Some(other) = self.median(measure, name) {
                        println!("{measure}: {:.2} of {name}'s; target: at most {most}", own / other);
                    }
                }
                Target::Most(most) => println!("{measure}: {own:.1}; target: at most {most}"),
            }
        }
    }

    /// The median of one cell.
    pub(crate) fn median(&self, measure: &'static str, name: &'static str) -> Option<f64> {
        self.cells.get(&(measure, name)).map(|values| median(values))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:28}", "(ms; memory in KiB)")?;
        for name in &self.names {
            write!(formatter, "{name:>18}")?;
        }
        writeln!(formatter)?;
        for measure in &self.measures {
            write!(formatter, "{measure:28}")?;
            let own = self.median(measure, "skep");
            for name in &self.names {
                let cell = match (self.median(measure, name), own) {
                    (Some(value), Some(own)) if *name != "skep" => {
                        format!("{value:.1} ({:.2})", own / value)
                    }
                    (Some(value), _) => format!("{value:.1}"),
                    (None, _) => "-".to_owned(),
                };
                write!(formatter, "{cell:>18}")?;
            }
            writeln!(formatter)?;
        }
        write!(formatter, "In brackets: skep's figure as a part of this one; less than 1 is better.")
    }
}
