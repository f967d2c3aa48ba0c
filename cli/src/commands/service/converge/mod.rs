//! Waits for a service to converge, and shows its progress as Docker does.

mod watchdog;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::StreamExt;
use skep_common::duration::{nanoseconds, positive_duration};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::progress::{Event, JobProgress, PROGRESS_TIMEOUT_DEFAULT_NS, Tasks};

use self::watchdog::Watchdog;
pub(crate) use self::watchdog::{describe_failure, log_excerpt};
use crate::args::service::WaitLimits;
use crate::format::{human, output, printable};

pub(crate) const PROGRESS_TIMEOUT_DEFAULT: Duration = Duration::from_nanos(PROGRESS_TIMEOUT_DEFAULT_NS.unsigned_abs());
/// With more tasks than this, no per-task progress bars are shown.
const BARS_MAX: usize = 20;
const STATE_WIDTH: usize = 9;

/// How a command waits for services to converge.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WaitOptions {
    pub quiet: bool,
    /// Whether the wait fails if the service update is rolled back.
    pub strict: bool,
    /// If true, an HTTP route whose backend refuses connections causes a warning instead of an error. Set by commands that deploy nothing
    /// new, such as `service scale`.
    pub tolerates_refusal: bool,
    pub timeout: Option<Duration>,
    /// How long the wait may go without progress before it fails.
    pub progress_timeout: Option<Duration>,
}

impl WaitOptions {
    /// Creates the options for waiting on a service.
    pub(crate) fn new(quiet: bool, fail_on_rollback: bool, limits: &WaitLimits) -> Self {
        let progress_timeout = limits.progress_timeout.map_or(Some(PROGRESS_TIMEOUT_DEFAULT), positive_duration);
        Self {
            quiet,
            strict: fail_on_rollback,
            tolerates_refusal: false,
            timeout: limits.timeout.and_then(positive_duration),
            progress_timeout,
        }
    }

    /// Wait options for a command that is not a deploy, such as `service scale`.
    pub(crate) fn without_deploy(quiet: bool, limits: &WaitLimits) -> Self {
        Self { tolerates_refusal: true, ..Self::new(quiet, false, limits) }
    }

    /// The overall timeout in nanoseconds. 0 means no limit.
    pub(crate) fn timeout_ns(&self) -> i64 {
        self.timeout.map_or(0, nanoseconds)
    }

    /// The limit on time without progress, in nanoseconds. 0 means no limit.
    pub(crate) fn progress_timeout_ns(&self) -> i64 {
        self.progress_timeout.map_or(0, nanoseconds)
    }
}

/// Completes when `time_limit` has elapsed. Never completes if `time_limit` is `None`.
pub(crate) async fn expiry(time_limit: Option<Duration>) {
    match time_limit {
        Some(time_limit) => tokio::time::sleep(time_limit).await,
        None => std::future::pending().await,
    }
}

/// Waits for the services with these IDs to converge, unless the command is detached: each in turn, until its tasks have run
/// for the monitor period or its job is complete.
pub(crate) async fn wait_unless_detached(
    swarm: &Swarm,
    service_ids: &[String],
    detach: bool,
    options: WaitOptions,
) -> Result<()> {
    if detach {
        return Ok(());
    }
    let mut deadline = std::pin::pin!(expiry(options.timeout));
    let mut interrupt_signal = std::pin::pin!(tokio::signal::ctrl_c());
    for service_id in service_ids {
        let mut watchdog = Watchdog::new(swarm, service_id, options);
        tokio::select! {
            result = follow_service(swarm, service_id, &mut watchdog, options.quiet) => result?,
            () = &mut deadline => return Err(watchdog.timeout_error().await),
            _ = &mut interrupt_signal => {
                output::print_line(format!(
                    "Operation continuing in background.\nUse `skep service ps {service_id}` to check progress."
                ))?;
                bail!("interrupted before the update was complete");
            }
        }
    }
    if options.strict { fail_if_rolled_back(swarm, service_ids).await } else { Ok(()) }
}

async fn fail_if_rolled_back(swarm: &Swarm, ids: &[String]) -> Result<()> {
    let mut failures = Vec::new();
    for service_id in ids {
        let service = swarm.service(service_id).await?;
        let status = service.update_status.clone().unwrap_or_default();
        if status.state.is_some_and(|state| state.starts_with("rollback")) {
            let message = status.message.unwrap_or_default();
            // The log only adds to the error, so a failure to find its task is ignored.
            let check = swarm.check_services(std::slice::from_ref(&service.id), None).await.unwrap_or_default().pop();
            let log = log_excerpt(swarm, &check.and_then(|check| check.detail).unwrap_or_default().task_id).await;
            failures.push(format!("service {}: {message}{log}", service.name()));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Shows the progress of one service. It is reported as converged only once the watchdog has confirmed that.
async fn follow_service(swarm: &Swarm, id: &str, watchdog: &mut Watchdog<'_>, quiet: bool) -> Result<()> {
    let view = RefCell::new(ConvergenceView::new(StatusLines::new(quiet)));
    let show_cause = |cause: &str| view.borrow_mut().show_cause(cause);
    let follow_future = async {
        let (mut events, mut final_events) = (swarm.follow_service(id).await?, Vec::new());
        while let Some(event) = events.next().await {
            match event? {
                event @ (Event::Converged(_) | Event::RolledBack(_)) => final_events.push(event),
                event => view.borrow_mut().show_event(event),
            }
        }
        anyhow::Ok(final_events)
    };
    let final_events = tokio::select! {
        result = follow_future => match result {
            Ok(final_events) => final_events,
            Err(error) => return Err(watchdog.explain(error).await),
        },
        error = watchdog.watch(show_cause) => return Err(error),
    };
    if !final_events.is_empty() {
        watchdog.confirm(show_cause).await?;
    }
    final_events.into_iter().for_each(|event| view.borrow_mut().show_event(event));
    Ok(())
}

/// Prints the problems with the volumes of services that have just been deployed, except those in `printed`.
/// The deploy has succeeded, so a failure here is only a warning.
pub(crate) async fn warn_of_volumes(swarm: &Swarm, services: &[String], printed: &[String]) {
    let problems = swarm.volume_problems(services).await;
    for problem in problems.unwrap_or_else(|error| vec![format!("cannot check the volumes: {error}")]) {
        if !printed.contains(&problem) {
            eprintln!("WARNING: {}", printable::line(&problem));
        }
    }
}

/// Renders convergence events as progress lines.
struct ConvergenceView {
    screen: StatusLines,
    /// The line number of each slot or node, in order of first appearance.
    line_numbers: BTreeMap<String, usize>,
}

impl ConvergenceView {
    fn new(status_lines: StatusLines) -> Self {
        Self { screen: status_lines, line_numbers: BTreeMap::new() }
    }

    fn show_event(&mut self, event: Event) {
        match event {
            Event::RollingBack(reason) => self.screen.set_line("rollback", &reason),
            Event::Updating(message) => self.screen.set_line("update status", &message),
            Event::NoTasks => self.screen.set_line("overall progress", "waiting for new tasks"),
            Event::Tasks(tasks) if tasks.expected <= BARS_MAX => self.show_task_progress(&tasks),
            Event::Tasks(_) => {}
            Event::Overall { running: running_tasks, expected: expected_tasks, rolling_back } => {
                let prefix = if rolling_back { "rolling back update: " } else { "" };
                self.screen
                    .set_line("overall progress", &format!("{prefix}{running_tasks} out of {expected_tasks} tasks"));
            }
            Event::Verifying(seconds) => {
                self.screen
                    .set_line("verify", &format!("Waiting {seconds} seconds to verify that tasks are stable..."));
            }
            Event::Job(job) => self.show_job_progress(&job),
            Event::Scheduled(next_run) => self.screen.print_final_message(&format!("next run at {next_run}")),
            Event::JobComplete => self.screen.print_final_message("job complete"),
            Event::Unstable => self.screen.set_line("verify", "Detected task failure"),
            Event::Canary(message) => self.screen.set_line("canary", &message),
            Event::Converged(service) => self.screen.set_line("verify", &format!("Service {service} converged")),
            Event::RolledBack(message) => self.screen.set_line("rollback", &message),
        }
    }

    fn show_cause(&mut self, cause: &str) {
        // A line that wraps cannot be redrawn.
        let width = if self.screen.is_terminal() { 70 } else { usize::MAX };
        self.screen.set_line("waiting", &human::ellipsis(cause, width));
    }

    fn show_job_progress(&mut self, job: &JobProgress) {
        let JobProgress { completed: completed_tasks, expected: expected_tasks, active: active_tasks } = job;
        let count_digits = |number: usize| number.to_string().len();
        let width = count_digits(*expected_tasks);
        match active_tasks {
            None if *expected_tasks == 0 => self.screen.set_line("job progress", "waiting for tasks"),
            _ => self
                .screen
                .set_line("job progress", &format!("{completed_tasks:width$} out of {expected_tasks} complete")),
        }
        if let Some((active_tasks, max_active)) = active_tasks {
            let width = count_digits(*max_active);
            self.screen.set_line("active tasks", &format!("{active_tasks:width$} out of {max_active:width$} tasks"));
        }
    }

    fn show_task_progress(&mut self, progress: &Tasks) {
        let expected_tasks = progress.expected;
        if !progress.on_nodes {
            for number in 1..=expected_tasks {
                self.screen.reserve_line(&format!("{number}/{expected_tasks}"));
            }
        }
        for task in &progress.tasks {
            let next_line_number = self.line_numbers.len() + 1;
            let number = *self.line_numbers.entry(task.place.clone()).or_insert(next_line_number);
            if number > expected_tasks {
                // A slot was removed (scaled down): restart the numbering.
                self.line_numbers.clear();
                return;
            }
            let name = task.node.clone().unwrap_or_else(|| format!("{number}/{expected_tasks}"));
            if !task.error.is_empty() {
                self.screen.set_line(&name, &human::ellipsis(&task.error.replace('\n', " "), 75));
            } else if let Some(state) = &task.state {
                self.screen.set_progress_line(&name, state, (task.step, progress.steps));
            }
        }
    }
}

/// Named status lines: redrawn in place on a terminal, otherwise printed whenever they change.
pub(crate) struct StatusLines {
    terminal: bool,
    quiet: bool,
    lines: Vec<(String, String)>,
}

impl StatusLines {
    /// Creates status lines that go to standard output. Nothing is shown if `quiet` is set.
    pub(crate) fn new(quiet: bool) -> Self {
        Self { terminal: std::io::stdout().is_terminal(), quiet, lines: Vec::new() }
    }

    /// Like [`StatusLines::new`], for lines that are too many or too long to redraw.
    pub(crate) fn scrolling(quiet: bool) -> Self {
        Self { terminal: false, quiet, lines: Vec::new() }
    }

    pub(crate) fn has_line(&self, name: &str) -> bool {
        self.lines.iter().any(|(line_name, _)| line_name == name)
    }

    /// Whether lines can be redrawn.
    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    fn reserve_line(&mut self, name: &str) {
        if self.terminal && !self.has_line(name) {
            self.set_line(name, " ");
        }
    }

    fn set_progress_line(&mut self, name: &str, state: &str, (current_step, total_steps): (usize, usize)) {
        if !self.terminal {
            return self.set_line(name, state);
        }
        self.set_line(name, &format!("{state:STATE_WIDTH$} {}", format_progress_bar(current_step, total_steps)));
    }

    /// Prints a final message that belongs to no named line.
    pub(crate) fn print_final_message(&self, text: &str) {
        if !self.quiet {
            // As with all progress output, a failed write to stdout is ignored.
            output::print_line(text).ok();
        }
    }

    /// Sets the text of the named line, and prints it if it changed.
    pub(crate) fn set_line(&mut self, name: &str, text: &str) {
        if self.quiet {
            return;
        }
        let position = self.lines.iter().position(|(line_name, _)| line_name == name);
        match position.and_then(|position| self.lines.get_mut(position)) {
            Some((_, old_text)) if old_text == text => return,
            Some((_, old_text)) => text.clone_into(old_text),
            None => self.lines.push((name.to_owned(), text.to_owned())),
        }
        let line = printable::line(&format!("{name}: {text}"));
        let mut stdout_lock = std::io::stdout().lock();
        let write_result = match (self.terminal, position) {
            (true, Some(position)) => {
                let lines_up = self.lines.len() - position;
                write!(stdout_lock, "\x1b[{lines_up}A\r\x1b[2K{line}\x1b[{lines_up}B\r")
            }
            _ => writeln!(stdout_lock, "{line}"),
        };
        // The reader may have closed the pipe; the service converges anyway.
        write_result.and_then(|()| stdout_lock.flush()).ok();
    }
}

/// `[=====>     ]`, as docker draws it.
pub(crate) fn format_progress_bar(completed_steps: usize, total_steps: usize) -> String {
    let filled_width = 50 * completed_steps / total_steps.max(1);
    format!("[{}>{}]", "=".repeat(filled_width), " ".repeat(50 - filled_width))
}

#[cfg(test)]
mod tests {
    use skep_engine::swarm::services::progress::Progress;

    use super::*;

    fn task(slot: &str) -> Progress {
        let state = Some("running".to_owned());
        Progress { place: slot.to_owned(), node: None, state, step: 9, error: String::new() }
    }

    #[test]
    fn progress_timeout_has_a_default_and_zero_disables_it() {
        let limit = |strict, progress_timeout| {
            WaitOptions::new(false, strict, &WaitLimits { timeout: None, progress_timeout }).progress_timeout_ns()
        };
        assert_eq!([limit(true, None), limit(false, None)], [PROGRESS_TIMEOUT_DEFAULT_NS; 2]);
        assert_eq!([limit(true, Some(0)), limit(false, Some(7))], [0, 7]);
    }

    #[test]
    fn service_progress_assigns_display_rows_to_tasks_and_clears_them_on_scale_down() {
        let mut view = ConvergenceView::new(StatusLines { terminal: false, quiet: true, lines: Vec::new() });
        let tasks = |expected, slots: &[&str]| {
            let tasks = slots.iter().map(|slot| task(slot)).collect();
            Event::Tasks(Tasks { expected, on_nodes: false, steps: 9, tasks })
        };
        view.show_event(tasks(2, &["7", "9"]));
        assert_eq!(view.line_numbers.get("9"), Some(&2));
        view.show_event(tasks(1, &["9"]));
        assert!(view.line_numbers.is_empty(), "scaled down");
    }
}
