//! The state of a build's steps, accumulated from BuildKit's status updates.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use skep_common::human;
use skep_engine::images::{BuildProgress, BuildStep, StepCount, StepOutput};

/// How many output lines of a failed step are repeated.
const LAST_LINES: usize = 10;
/// Significant digits of sizes.
const DIGITS: usize = 3;
/// The error suffix of a step that was canceled because another failed; BuildKit gives no other indication.
const CANCELED: &str = "context canceled";

/// All steps, in order of first appearance.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pub all: Vec<Step>,
    /// The index of each step, by ID.
    places: HashMap<String, usize>,
    /// How many seconds the local clock is ahead of the server's.
    ahead: Option<f64>,
    place: Option<String>,
}

/// One build step.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub told: BuildStep,
    /// The start and end time of each run of the step.
    spans: BTreeMap<Timestamp, Option<Timestamp>>,
    pub counts: Vec<StepCount>,
    /// Its output lines, each with its elapsed seconds; the last may be incomplete.
    pub said: Vec<String>,
    is_open: bool,
}

/// How a step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepOutcome {
    Done,
    Cached,
    Canceled,
    Failed,
}

impl Steps {
    /// Applies an update; `now` is local time.
    pub(super) fn apply_update(&mut self, news: BuildProgress, now: Timestamp) {
        for told in news.steps {
            if let Some(started) = told.started {
                self.ahead.get_or_insert_with(|| seconds(started, now));
            }
            match self.find_step_mut(&told.id) {
                Some(step) => step.apply_step_status(told),
                None => {
                    self.places.insert(told.id.clone(), self.all.len());
                    let mut step = Step::default();
                    step.apply_step_status(told);
                    self.all.push(step);
                }
            }
        }
        for count in news.counts {
            if let Some(step) = self.find_step_mut(&count.step) {
                match step.counts.iter_mut().find(|known| known.name == count.name) {
                    Some(known) => *known = count,
                    None => step.counts.push(count),
                }
            }
        }
        for output in news.output {
            if let Some(step) = self.find_step_mut(&output.step) {
                step.append_output(&output);
            }
        }
        for (step, warning) in news.warnings {
            if let Some(step) = self.find_step_mut(&step) {
                step.is_open = false;
                step.said.push(format!("WARN: {warning}"));
            }
        }
        self.place = news.place.or(self.place.take());
    }

    fn find_step_mut(&mut self, id: &str) -> Option<&mut Step> {
        self.all.get_mut(*self.places.get(id)?)
    }

    /// Converts local time to the server's clock.
    pub(super) fn server_time(&self, now: Timestamp) -> Timestamp {
        let ahead = jiff::SignedDuration::try_from_secs_f64(self.ahead.unwrap_or_default()).unwrap_or_default();
        now.checked_sub(ahead).unwrap_or(now)
    }

    /// The last output of the failed steps, and the location in the Dockerfile.
    pub(super) fn format_failed_steps(&self) -> String {
        let mut text = String::new();
        for step in self.all.iter().filter(|step| step.outcome() == Some(StepOutcome::Failed)) {
            text.push_str(&format!("------\n > {}:\n", step.told.name));
            let last = &step.said[step.said.len().saturating_sub(LAST_LINES)..];
            last.iter().for_each(|line| text.push_str(&format!("{line}\n")));
            text.push_str("------\n");
        }
        text + self.place.as_deref().unwrap_or_default()
    }
}

impl Step {
    fn apply_step_status(&mut self, told: BuildStep) {
        if let Some(started) = told.started {
            self.spans.insert(started, told.completed);
        }
        // Ignore an update without a start time for a step that has already started.
        if self.told.started.is_none() || told.started.is_some() {
            self.told = told;
        }
    }

    fn append_output(&mut self, output: &StepOutput) {
        let text = String::from_utf8_lossy(&output.text);
        for line in text.split_inclusive('\n') {
            let words = line.trim_end_matches(['\n', '\r']);
            match self.said.last_mut().filter(|_| self.is_open) {
                Some(last) => last.push_str(words),
                None => {
                    let began = self.spans.keys().next_back().copied();
                    let after = began.zip(output.at).map(|(began, at)| seconds(began, at).max(0.0)).unwrap_or_default();
                    let digits = if after < 10.0 { 3 } else { 2 };
                    self.said.push(format!("{after:.digits$} {words}"));
                }
            }
            self.is_open = !line.ends_with('\n');
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.told.started.is_some()
    }

    /// Its complete output lines.
    pub(super) fn complete_output_lines(&self) -> &[String] {
        &self.said[..self.said.len() - usize::from(self.is_open && self.outcome().is_none())]
    }

    pub(super) fn outcome(&self) -> Option<StepOutcome> {
        self.told.completed?;
        Some(match &self.told {
            told if told.error.ends_with(CANCELED) => StepOutcome::Canceled,
            told if !told.error.is_empty() => StepOutcome::Failed,
            told if told.is_cached => StepOutcome::Cached,
            _ => StepOutcome::Done,
        })
    }

    /// The step's running time, in seconds.
    pub(super) fn seconds(&self, now: Timestamp) -> f64 {
        self.spans.iter().map(|(began, ended)| seconds(*began, ended.unwrap_or(now)).max(0.0)).sum()
    }
}

/// The seconds between two timestamps.
pub(super) fn seconds(from: Timestamp, to: Timestamp) -> f64 {
    to.duration_since(from).as_secs_f64()
}

/// ` 1.2MB / 3MB`, as far as it is known.
pub(super) fn format_byte_progress(count: &StepCount) -> String {
    let size = |bytes: u64| human::size(bytes as f64, DIGITS);
    match (count.current, count.total) {
        (0, 0) => String::new(),
        (current, 0) => format!(" {}", size(current)),
        (current, total) => format!(" {} / {}", size(current), size(total)),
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

    pub(in super::super) fn said(id: &str, tenths: i64, text: &str) -> BuildProgress {
        let output =
            StepOutput { step: id.to_owned(), at: Some(at(tenths)), stream: 1, text: text.as_bytes().to_vec() };
        BuildProgress { output: vec![output], ..BuildProgress::default() }
    }

    pub(in super::super) fn steps(steps: Vec<BuildStep>) -> BuildProgress {
        BuildProgress { steps, ..BuildProgress::default() }
    }

    #[test]
    fn a_failed_step_tells_its_last_words() {
        let mut all = Steps::default();
        all.apply_update(steps(vec![step("a", 0, None)]), at(0));
        (0..12).for_each(|line| all.apply_update(said("a", line, &format!("{line}\n")), at(0)));
        all.apply_update(said("a", 20, "half a "), at(0));
        assert_eq!(all.all[0].complete_output_lines().len(), 12);
        all.apply_update(said("a", 20, "line"), at(0));
        let failed = BuildStep { error: "exit code: 1".to_owned(), ..step("a", 0, Some(21)) };
        let canceled = BuildStep { error: "x: context canceled".to_owned(), ..step("b", 0, Some(21)) };
        all.apply_update(steps(vec![failed, canceled]), at(0));
        all.apply_update(BuildProgress { place: Some("Dockerfile:3\n".to_owned()), ..BuildProgress::default() }, at(0));
        let told = all.format_failed_steps();
        assert!(told.starts_with("------\n > step a:\n0.300 3\n"), "{told}");
        assert!(told.ends_with("2.000 half a line\n------\nDockerfile:3\n") && !told.contains("step b"), "{told}");
    }

    #[test]
    fn the_server_s_clock_need_not_be_ours() {
        let mut all = Steps::default();
        all.apply_update(steps(vec![step("a", 0, None)]), at(1000));
        assert_eq!(all.server_time(at(1015)), at(15));
        all.apply_update(steps(vec![step("a", 0, Some(10)), step("a", 20, None)]), at(1020));
        assert!((all.all[0].seconds(at(25)) - 1.5).abs() < 0.001);
    }
}
