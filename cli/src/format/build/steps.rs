//! The state of a build's steps, accumulated from BuildKit's status updates.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use skep_common::human;
use skep_engine::host::images::{BuildProgress, BuildStep, StepCount, StepOutput};

/// How many output lines of a failed step are repeated.
const LAST_LINES: usize = 10;
/// Significant digits of sizes.
const DIGITS: usize = 3;
/// The error suffix of a step that was canceled because another failed; BuildKit gives no other indication.
const CANCELED: &str = "context canceled";

/// All build steps, in order of first appearance.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pub all: Vec<Step>,
    /// The index of each step, by ID.
    index_by_id: HashMap<String, usize>,
    /// How many seconds the local clock is ahead of the server's.
    clock_skew: Option<f64>,
    error_location: Option<String>,
}

/// One build step.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub status: BuildStep,
    /// The start and end time of each run of the step.
    spans: BTreeMap<Timestamp, Option<Timestamp>>,
    pub counts: Vec<StepCount>,
    /// The step's output lines, each with its elapsed seconds; the last may be incomplete.
    pub output_lines: Vec<String>,
    is_open: bool,
}

/// How a build step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepOutcome {
    Done,
    Cached,
    Canceled,
    Failed,
}

impl Steps {
    /// Applies a BuildKit progress update; `now` is the time by the local clock.
    pub(super) fn apply_update(&mut self, update: BuildProgress, now: Timestamp) {
        for status in update.steps {
            if let Some(started_at) = status.started {
                self.clock_skew.get_or_insert_with(|| seconds(started_at, now));
            }
            match self.find_step_mut(&status.id) {
                Some(step) => step.apply_step_status(status),
                None => {
                    self.index_by_id.insert(status.id.clone(), self.all.len());
                    let mut step = Step::default();
                    step.apply_step_status(status);
                    self.all.push(step);
                }
            }
        }
        for count in update.counts {
            if let Some(step) = self.find_step_mut(&count.step) {
                match step.counts.iter_mut().find(|existing_counter| existing_counter.name == count.name) {
                    Some(existing_counter) => *existing_counter = count,
                    None => step.counts.push(count),
                }
            }
        }
        for output in update.output {
            if let Some(step) = self.find_step_mut(&output.step) {
                step.append_output(&output);
            }
        }
        for (step, warning) in update.warnings {
            if let Some(step) = self.find_step_mut(&step) {
                step.is_open = false;
                step.output_lines.push(format!("WARN: {warning}"));
            }
        }
        self.error_location = update.place.or(self.error_location.take());
    }

    fn find_step_mut(&mut self, id: &str) -> Option<&mut Step> {
        self.all.get_mut(*self.index_by_id.get(id)?)
    }

    /// Converts local time to the server's clock.
    pub(super) fn server_time(&self, now: Timestamp) -> Timestamp {
        let skew = jiff::SignedDuration::try_from_secs_f64(self.clock_skew.unwrap_or_default()).unwrap_or_default();
        now.checked_sub(skew).unwrap_or(now)
    }

    /// The last output of the failed steps, and the location in the Dockerfile.
    pub(super) fn format_failed_steps(&self) -> String {
        let mut failure_report = String::new();
        for step in self.all.iter().filter(|step| step.outcome() == Some(StepOutcome::Failed)) {
            failure_report.push_str(&format!("------\n > {}:\n", step.status.name));
            let last_lines = &step.output_lines[step.output_lines.len().saturating_sub(LAST_LINES)..];
            last_lines.iter().for_each(|line| failure_report.push_str(&format!("{line}\n")));
            failure_report.push_str("------\n");
        }
        failure_report + self.error_location.as_deref().unwrap_or_default()
    }
}

impl Step {
    fn apply_step_status(&mut self, status: BuildStep) {
        if let Some(started_at) = status.started {
            self.spans.insert(started_at, status.completed);
        }
        // Ignore an update without a start time for a step that has already started.
        if self.status.started.is_none() || status.started.is_some() {
            self.status = status;
        }
    }

    fn append_output(&mut self, output: &StepOutput) {
        let text = String::from_utf8_lossy(&output.text);
        for line in text.split_inclusive('\n') {
            let content = line.trim_end_matches(['\n', '\r']);
            match self.output_lines.last_mut().filter(|_| self.is_open) {
                Some(last_line) => last_line.push_str(content),
                None => {
                    let run_start = self.spans.keys().next_back().copied();
                    let elapsed_seconds = run_start
                        .zip(output.at)
                        .map(|(run_start, output_time)| seconds(run_start, output_time).max(0.0))
                        .unwrap_or_default();
                    let decimal_places = if elapsed_seconds < 10.0 { 3 } else { 2 };
                    self.output_lines.push(format!("{elapsed_seconds:.decimal_places$} {content}"));
                }
            }
            self.is_open = !line.ends_with('\n');
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.status.started.is_some()
    }

    /// Returns the step's complete output lines.
    pub(super) fn complete_output_lines(&self) -> &[String] {
        &self.output_lines[..self.output_lines.len() - usize::from(self.is_open && self.outcome().is_none())]
    }

    pub(super) fn outcome(&self) -> Option<StepOutcome> {
        self.status.completed?;
        Some(match &self.status {
            status if status.error.ends_with(CANCELED) => StepOutcome::Canceled,
            status if !status.error.is_empty() => StepOutcome::Failed,
            status if status.is_cached => StepOutcome::Cached,
            _ => StepOutcome::Done,
        })
    }

    /// The step's running time, in seconds.
    pub(super) fn seconds(&self, now: Timestamp) -> f64 {
        self.spans.iter().map(|(started_at, ended_at)| seconds(*started_at, ended_at.unwrap_or(now)).max(0.0)).sum()
    }
}

/// The seconds between two timestamps.
pub(super) fn seconds(from: Timestamp, to: Timestamp) -> f64 {
    to.duration_since(from).as_secs_f64()
}

/// Formats byte progress such as ` 1.2MB / 3MB`, omitting unknown parts.
pub(super) fn format_byte_progress(counter: &StepCount) -> String {
    let format_size = |bytes: u64| human::size(bytes as f64, DIGITS);
    match (counter.current, counter.total) {
        (0, 0) => String::new(),
        (current_bytes, 0) => format!(" {}", format_size(current_bytes)),
        (current_bytes, total_bytes) => format!(" {} / {}", format_size(current_bytes), format_size(total_bytes)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A timestamp this many tenths of a second after the build started.
    pub(in super::super) fn at(tenths: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_millis(tenths * 100)
    }

    pub(in super::super) fn step(id: &str, started: i64, completed: Option<i64>) -> BuildStep {
        BuildStep {
            id: id.to_owned(),
            name: format!("step {id}"),
            started: Some(at(started)),
            completed: completed.map(at),
            ..BuildStep::default()
        }
    }

    pub(in super::super) fn step_output(id: &str, tenths: i64, text: &str) -> BuildProgress {
        let output =
            StepOutput { step: id.to_owned(), at: Some(at(tenths)), stream: 1, text: text.as_bytes().to_vec() };
        BuildProgress { output: vec![output], ..BuildProgress::default() }
    }

    pub(in super::super) fn steps(steps: Vec<BuildStep>) -> BuildProgress {
        BuildProgress { steps, ..BuildProgress::default() }
    }

    #[test]
    fn failed_build_step_reports_its_last_output_lines() {
        let mut all = Steps::default();
        all.apply_update(steps(vec![step("a", 0, None)]), at(0));
        (0..12).for_each(|line| all.apply_update(step_output("a", line, &format!("{line}\n")), at(0)));
        all.apply_update(step_output("a", 20, "half a "), at(0));
        assert_eq!(all.all[0].complete_output_lines().len(), 12);
        all.apply_update(step_output("a", 20, "line"), at(0));
        let failed = BuildStep { error: "exit code: 1".to_owned(), ..step("a", 0, Some(21)) };
        let canceled = BuildStep { error: "x: context canceled".to_owned(), ..step("b", 0, Some(21)) };
        all.apply_update(steps(vec![failed, canceled]), at(0));
        all.apply_update(BuildProgress { place: Some("Dockerfile:3\n".to_owned()), ..BuildProgress::default() }, at(0));
        let report = all.format_failed_steps();
        assert!(report.starts_with("------\n > step a:\n0.300 3\n"), "{report}");
        assert!(
            report.ends_with("2.000 half a line\n------\nDockerfile:3\n") && !report.contains("step b"),
            "{report}"
        );
    }

    #[test]
    fn build_step_times_tolerate_server_clock_skew() {
        let mut all = Steps::default();
        all.apply_update(steps(vec![step("a", 0, None)]), at(1000));
        assert_eq!(all.server_time(at(1015)), at(15));
        all.apply_update(steps(vec![step("a", 0, Some(10)), step("a", 20, None)]), at(1020));
        assert!((all.all[0].seconds(at(25)) - 1.5).abs() < 0.001);
    }
}
