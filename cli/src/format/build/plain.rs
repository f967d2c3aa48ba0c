//! Plain build progress (`--progress plain`): steps are numbered, and each step's output is kept together where
//! possible.

use jiff::Timestamp;
use skep_engine::host::images::StepCount;

use super::steps::{Step, StepOutcome, Steps, format_byte_progress, seconds};

/// Seconds that the current step may be silent before other running steps are printed.
const SILENCE_SECONDS_MAX: f64 = 5.0;
/// A build step's progress counter is printed again after it advances by this fraction of its total, or after this many seconds.
const COUNTER_STEP_FRACTION: f64 = 0.05;
const COUNTER_INTERVAL_SECONDS: f64 = 5.0;

/// Renders build progress as plain lines, and tracks what has been printed so far.
#[derive(Debug, Default)]
pub(super) struct PlainRenderer {
    /// The output already printed for each build step.
    printed: Vec<PrintedStep>,
    /// The last step number assigned.
    number: usize,
    /// The step being printed, and when it last printed.
    current: Option<(usize, Timestamp)>,
}

#[derive(Debug, Default)]
struct PrintedStep {
    /// The step's number in the output; 0 until the step is first printed.
    number: usize,
    lines: usize,
    counts: Vec<StepCount>,
    is_over: bool,
}

impl PrintedStep {
    fn counters_to_print<'a>(&self, step: &'a Step) -> Vec<&'a StepCount> {
        let find_last_printed =
            |counter: &StepCount| self.counts.iter().find(|printed_counter| printed_counter.name == counter.name);
        step.counts.iter().filter(|counter| should_print_counter(counter, find_last_printed(counter))).collect()
    }

    fn has_unprinted_output(&self, step: &Step) -> bool {
        let step_changed = self.number == 0
            || step.outcome().is_some()
            || step.complete_output_lines().len() > self.lines
            || !self.counters_to_print(step).is_empty();
        step.has_started() && !self.is_over && step_changed
    }
}

fn should_print_counter(counter: &StepCount, last_printed: Option<&StepCount>) -> bool {
    let Some(last_printed) = last_printed else { return true };
    let increase = counter.current.saturating_sub(last_printed.current) as f64;
    let elapsed_seconds =
        last_printed.at.zip(counter.at).map(|(printed_at, now)| seconds(printed_at, now)).unwrap_or_default();
    let exceeds_threshold =
        increase >= COUNTER_STEP_FRACTION * counter.total as f64 || elapsed_seconds >= COUNTER_INTERVAL_SECONDS;
    last_printed.completed.is_none() && (counter.completed.is_some() || (increase > 0.0 && exceeds_threshold))
}

impl PlainRenderer {
    /// Returns the build progress lines that have not been printed yet.
    pub(super) fn render_new_lines(&mut self, steps: &Steps, now: Timestamp) -> String {
        self.printed.resize_with(steps.all.len(), PrintedStep::default);
        let mut rendered_output = String::new();
        while let Some(step_index) = self.next_step_to_print(steps, now) {
            self.write_step(step_index, &steps.all[step_index], now, &mut rendered_output);
        }
        rendered_output
    }

    /// Chooses the build step whose output to print next. The step that is already being printed comes first, then finished steps. Other
    /// running steps are chosen only if the current step has stopped producing output.
    fn next_step_to_print(&self, steps: &Steps, now: Timestamp) -> Option<usize> {
        let has_new_output = |index: &usize| self.printed[*index].has_unprinted_output(&steps.all[*index]);
        let current_index = self.current.map(|(index, _)| index).filter(has_new_output);
        let finished_step =
            (0..steps.all.len()).filter(|index| steps.all[*index].outcome().is_some() && has_new_output(index));
        let finished_step = finished_step.min_by_key(|index| steps.all[*index].status.completed);
        let can_switch_step =
            self.current.is_none_or(|(_, last_printed_at)| seconds(last_printed_at, now) > SILENCE_SECONDS_MAX);
        current_index
            .or(finished_step)
            .or_else(|| (0..steps.all.len()).find(has_new_output).filter(|_| can_switch_step))
    }

    fn write_step(&mut self, index: usize, step: &Step, now: Timestamp, text: &mut String) {
        if self.current.is_none_or(|(current_index, _)| current_index != index) {
            if let Some((previous_index, _)) = self.current {
                text.push_str(&format!("#{} ...\n", self.printed[previous_index].number));
            }
            if self.number > 0 {
                text.push('\n');
            }
            if self.printed[index].number == 0 {
                self.number += 1;
                self.printed[index].number = self.number;
            }
            text.push_str(&format!("#{} {}\n", self.printed[index].number, step.status.name));
        }
        self.current = Some((index, now));
        let printed_step = &mut self.printed[index];
        let step_number = printed_step.number;
        let counters: Vec<StepCount> = printed_step.counters_to_print(step).into_iter().cloned().collect();
        for count in counters {
            text.push_str(&format!("#{step_number} {}\n", format_counter(&count)));
            printed_step.counts.retain(|printed_counter| printed_counter.name != count.name);
            printed_step.counts.push(count);
        }
        step.complete_output_lines()[printed_step.lines..]
            .iter()
            .for_each(|line| text.push_str(&format!("#{step_number} {line}\n")));
        printed_step.lines = step.complete_output_lines().len();
        if let Some(outcome) = step.outcome() {
            let status = match outcome {
                StepOutcome::Done => format!("DONE {:.1}s", step.seconds(now)),
                StepOutcome::Cached => "CACHED".to_owned(),
                StepOutcome::Canceled => "CANCELED".to_owned(),
                StepOutcome::Failed => format!("ERROR: {}", step.status.error),
            };
            text.push_str(&format!("#{step_number} {status}\n"));
            printed_step.is_over = true;
            self.current = None;
        }
    }
}

fn format_counter(counter: &StepCount) -> String {
    let elapsed = counter.started.zip(counter.completed.or(counter.at)).map(|(start, end)| seconds(start, end));
    let elapsed =
        elapsed.filter(|elapsed| *elapsed > 0.01).map(|elapsed| format!(" {elapsed:.1}s")).unwrap_or_default();
    let done_suffix = if counter.completed.is_some() { " done" } else { "" };
    format!("{}{}{elapsed}{done_suffix}", counter.name, format_byte_progress(counter))
}

#[cfg(test)]
mod tests {
    use skep_engine::host::images::BuildProgress;

    use super::super::steps::tests::{at, step, step_output, steps};
    use super::*;

    #[test]
    fn plain_build_progress_groups_output_of_concurrent_steps() {
        let (mut all, mut plain) = (Steps::default(), PlainRenderer::default());
        let mut render = |update: BuildProgress, tenths: i64| {
            all.apply_update(update, at(tenths));
            plain.render_new_lines(&all, at(tenths))
        };
        assert_eq!(render(steps(vec![step("a", 0, None), step("b", 0, None)]), 0), "#1 step a\n");
        assert_eq!(render(step_output("b", 1, "later\n"), 1), "");
        assert_eq!(render(step_output("a", 2, "one\ntwo\nthr"), 2), "#1 0.200 one\n#1 0.200 two\n");
        let cached = skep_engine::host::images::BuildStep { is_cached: true, ..step("c", 3, Some(3)) };
        assert_eq!(render(steps(vec![cached]), 3), "#1 ...\n\n#2 step c\n#2 CACHED\n\n#3 step b\n#3 0.100 later\n");
        assert_eq!(
            render(steps(vec![step("b", 0, Some(12)), step("a", 0, Some(13))]), 13),
            "#3 DONE 1.2s\n\n#1 step a\n#1 0.200 thr\n#1 DONE 1.3s\n"
        );
    }

    #[test]
    fn plain_build_progress_throttles_byte_counters() {
        let (mut all, mut plain) = (Steps::default(), PlainRenderer::default());
        all.apply_update(steps(vec![step("a", 0, None)]), at(0));
        let mut render = |current: u64, tenths: i64, is_done: bool| {
            let count = StepCount {
                step: "a".to_owned(),
                name: "layer".to_owned(),
                current,
                total: 1000,
                at: Some(at(tenths)),
                started: Some(at(0)),
                completed: is_done.then(|| at(tenths)),
            };
            all.apply_update(BuildProgress { counts: vec![count], ..BuildProgress::default() }, at(tenths));
            plain.render_new_lines(&all, at(tenths))
        };
        assert_eq!(render(10, 1, false), "#1 step a\n#1 layer 10B / 1kB 0.1s\n");
        assert_eq!(render(20, 2, false), "");
        assert_eq!(render(100, 3, false), "#1 layer 100B / 1kB 0.3s\n");
        assert_eq!(render(1000, 4, true), "#1 layer 1kB / 1kB 0.4s done\n");
        assert_eq!(render(1000, 60, true), "");
    }
}
