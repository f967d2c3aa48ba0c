//! Terminal build progress (`--progress tty`): one line per step, with the latest output of running steps.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use jiff::Timestamp;

use super::steps::{Step, StepOutcome, Steps, format_byte_progress, seconds};
use crate::format::printable;
use crate::terminal;

/// How many output lines of a step are shown.
const LAST_LINES: usize = 6;
/// The default size, if the terminal reports none.
const DEFAULT_SIZE: (u16, u16) = (24, 80);

/// The region of the terminal that is redrawn.
#[derive(Debug)]
pub(super) struct Screen(ProgressBar);

impl Screen {
    pub(super) fn new() -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("{msg}") {
            bar.set_style(style);
        }
        Self(bar)
    }

    pub(super) fn draw_steps(&self, steps: &Steps) {
        let (rows, columns) = usable_terminal_size();
        let mut lines = render_progress_lines(steps, steps.server_time(Timestamp::now()), columns);
        // Keep the heading and the last lines.
        let excess_lines = lines.len().saturating_sub(rows.saturating_sub(1).max(2));
        lines.drain(1..=excess_lines);
        self.0.set_message(lines.join("\n"));
    }

    /// Prints the final state of all build steps.
    pub(super) fn print_final_state(&self, steps: &Steps) {
        self.0.finish_and_clear();
        eprintln!(
            "{}",
            render_progress_lines(steps, steps.server_time(Timestamp::now()), usable_terminal_size().1).join("\n")
        );
    }
}

fn usable_terminal_size() -> (usize, usize) {
    let (rows, columns) = terminal::terminal_size().unwrap_or(DEFAULT_SIZE);
    // Leave the last column empty, because a full line may wrap.
    (rows.into(), usize::from(columns).saturating_sub(1))
}

fn render_progress_lines(steps: &Steps, now: Timestamp, columns: usize) -> Vec<String> {
    let build_start = steps.all.iter().filter_map(|step| step.status.started).min().unwrap_or(now);
    let finished_count = steps.all.iter().filter(|step| step.outcome().is_some()).count();
    let step_count = steps.all.len();
    let is_finished = finished_count == step_count && step_count > 0;
    let finished_suffix = if is_finished { " FINISHED" } else { "" };
    let mut lines = vec![format!(
        "[+] Building {:.1}s ({finished_count}/{step_count}){finished_suffix}",
        seconds(build_start, now).max(0.0)
    )];
    let mut started_steps: Vec<&Step> = steps.all.iter().filter(|step| step.has_started()).collect();
    started_steps.sort_by_key(|step| step.status.started);
    started_steps.into_iter().for_each(|step| push_step_lines(step, now, columns, &mut lines));
    lines
}

fn push_step_lines(step: &Step, now: Timestamp, columns: usize, lines: &mut Vec<String>) {
    let status_prefix = match step.outcome() {
        Some(StepOutcome::Cached) => "CACHED ",
        Some(StepOutcome::Canceled) => "CANCELED ",
        Some(StepOutcome::Failed) => "ERROR ",
        Some(StepOutcome::Done) | None => "",
    };
    lines.push(format_row_with_time(&format!(" => {status_prefix}{}", step.status.name), step.seconds(now), columns));
    for count in &step.counts {
        let elapsed_seconds = count.started.map(|start| seconds(start, count.completed.unwrap_or(now)).max(0.0));
        lines.push(format_row_with_time(
            &format!(" => => {}{}", count.name, format_byte_progress(count)),
            elapsed_seconds.unwrap_or_default(),
            columns,
        ));
    }
    if step.outcome().is_none() {
        let last_lines = &step.output_lines[step.output_lines.len().saturating_sub(LAST_LINES)..];
        lines.extend(last_lines.iter().map(|line| sanitize_line(&format!(" => => # {line}"), columns)));
    }
}

/// A row padded to the terminal width, with the time at its end.
fn format_row_with_time(text: &str, seconds: f64, columns: usize) -> String {
    let time = format!(" {seconds:.1}s");
    let text_width = columns.saturating_sub(time.len());
    format!("{:<text_width$}{time}", sanitize_line(text, text_width))
}

/// Strips control characters, which could move the cursor, and truncates to the line width.
fn sanitize_line(text: &str, columns: usize) -> String {
    text.chars().filter(|character| !printable::is_control(*character)).take(columns).collect()
}

#[cfg(test)]
mod tests {
    use super::super::steps::tests::{at, step, step_output, steps};
    use super::*;

    #[test]
    fn tty_build_progress_shows_output_of_running_steps() {
        let mut all = Steps::default();
        all.apply_update(steps(vec![step("a", 0, Some(12)), step("b", 10, None)]), at(0));
        all.apply_update(step_output("b", 11, "\u{1b}a word that is too long\n"), at(0));
        let lines = render_progress_lines(&all, at(15), 24);
        let row = |text: &str, time: &str| format!("{text:<19} {time}");
        let expected = [
            "[+] Building 1.5s (1/2)".to_owned(),
            row(" => step a", "1.2s"),
            row(" => step b", "0.5s"),
            " => => # 0.100 a word th".to_owned(),
        ];
        assert_eq!(lines, expected);
        all.apply_update(steps(vec![step("b", 10, Some(15))]), at(0));
        assert!(render_progress_lines(&all, at(15), 24)[0].ends_with("(2/2) FINISHED"));
    }
}
