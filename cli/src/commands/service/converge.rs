//! Waits for a service to converge, and shows its progress as Docker does.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};

use anyhow::Result;
use futures::StreamExt;
use skep_engine::services::progress::{Event, JobProgress, Tasks};
use skep_engine::swarm::Swarm;

use crate::format::{human, output, printable};

/// With more tasks than this, no per-task progress bars are shown.
const BARS_MAX: usize = 20;
const STATE_WIDTH: usize = 9;

/// Waits for each service in turn, until the user interrupts.
pub(crate) async fn wait_for_services(swarm: &Swarm, services: &[String], quiet: bool) -> Result<()> {
    for service in services {
        if !wait_for_convergence(swarm, service, quiet).await? {
            break;
        }
    }
    Ok(())
}

/// As [`wait_for_services`], for `--fail-on-rollback`: fails if the update of one of `updated` was rolled back, or if the user interrupts.
pub(crate) async fn wait_and_fail_on_rollback(
    swarm: &Swarm,
    services: &[String],
    updated: &[String],
    quiet: bool,
) -> Result<()> {
    for service in services {
        if !wait_for_convergence(swarm, service, quiet).await? {
            anyhow::bail!("interrupted before the update was complete");
        }
    }
    let mut failures = Vec::new();
    for id in updated {
        let service = swarm.service(id).await?;
        let status = service.update_status.clone().unwrap_or_default();
        if status.state.is_some_and(|state| state.starts_with("rollback")) {
            failures.push(format!("service {}: {}", service.name(), status.message.unwrap_or_default()));
        }
    }
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Waits until every task runs and has done so for the update's monitor time, or until a job is done. False if the user has
/// interrupted it.
pub(crate) async fn wait_for_convergence(swarm: &Swarm, service: &str, quiet: bool) -> Result<bool> {
    let mut events = swarm.follow_service(service).await?;
    let mut board = ConvergenceView::new(StatusLines::new(quiet));
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            // Cancel-safe: an event is either taken or still in the stream.
            event = events.next() => match event {
                Some(event) => board.show_event(event?),
                None => return Ok(true),
            },
            // Cancel-safe: the future is pinned and resumes.
            _ = &mut interrupt => {
                output::print_line(format!(
                    "Operation continuing in background.\nUse `skep service ps {service}` to check progress."
                ))?;
                return Ok(false);
            }
        }
    }
}

/// Renders convergence events as progress lines.
struct ConvergenceView {
    screen: StatusLines,
    /// The line number of each slot or node, in order of first appearance.
    places: BTreeMap<String, usize>,
}

impl ConvergenceView {
    fn new(screen: StatusLines) -> Self {
        Self { screen, places: BTreeMap::new() }
    }

    fn show_event(&mut self, event: Event) {
        match event {
            Event::RollingBack(why) => self.screen.set_line("rollback", &why),
            Event::Updating(words) => self.screen.set_line("update status", &words),
            Event::NoTasks => self.screen.set_line("overall progress", "waiting for new tasks"),
            Event::Tasks(tasks) if tasks.expected <= BARS_MAX => self.show_task_progress(&tasks),
            Event::Tasks(_) => {}
            Event::Overall { running, expected, rolling_back } => {
                let what = if rolling_back { "rolling back update: " } else { "" };
                self.screen.set_line("overall progress", &format!("{what}{running} out of {expected} tasks"));
            }
            Event::Verifying(seconds) => {
                self.screen
                    .set_line("verify", &format!("Waiting {seconds} seconds to verify that tasks are stable..."));
            }
            Event::Job(job) => self.show_job_progress(&job),
            Event::Scheduled(next) => self.screen.print_final_message(&format!("next run at {next}")),
            Event::JobComplete => self.screen.print_final_message("job complete"),
            Event::Unstable => self.screen.set_line("verify", "Detected task failure"),
            Event::Canary(words) => self.screen.set_line("canary", &words),
            Event::Converged(service) => self.screen.set_line("verify", &format!("Service {service} converged")),
            Event::RolledBack(words) => self.screen.set_line("rollback", &words),
        }
    }

    fn show_job_progress(&mut self, job: &JobProgress) {
        let JobProgress { completed, expected, active } = job;
        let digits = |number: usize| number.to_string().len();
        let width = digits(*expected);
        match active {
            None if *expected == 0 => self.screen.set_line("job progress", "waiting for tasks"),
            _ => self.screen.set_line("job progress", &format!("{completed:width$} out of {expected} complete")),
        }
        if let Some((active, possible)) = active {
            let width = digits(*possible);
            self.screen.set_line("active tasks", &format!("{active:width$} out of {possible:width$} tasks"));
        }
    }

    fn show_task_progress(&mut self, shown: &Tasks) {
        let expected = shown.expected;
        if !shown.on_nodes {
            for number in 1..=expected {
                self.screen.reserve_line(&format!("{number}/{expected}"));
            }
        }
        for task in &shown.tasks {
            let next = self.places.len() + 1;
            let number = *self.places.entry(task.place.clone()).or_insert(next);
            if number > expected {
                // A slot was removed (scaled down): restart the numbering.
                self.places.clear();
                return;
            }
            let name = task.node.clone().unwrap_or_else(|| format!("{number}/{expected}"));
            if !task.error.is_empty() {
                self.screen.set_line(&name, &human::ellipsis(&task.error.replace('\n', " "), 75));
            } else if let Some(state) = &task.state {
                self.screen.set_progress_line(&name, state, (task.step, shown.steps));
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
    /// The standard output; nothing is shown with `quiet`.
    pub(crate) fn new(quiet: bool) -> Self {
        Self { terminal: std::io::stdout().is_terminal(), quiet, lines: Vec::new() }
    }

    /// Whether lines can be drawn again.
    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    fn reserve_line(&mut self, name: &str) {
        if self.terminal && !self.lines.iter().any(|(other, _)| other == name) {
            self.set_line(name, " ");
        }
    }

    fn set_progress_line(&mut self, name: &str, state: &str, (step, steps): (usize, usize)) {
        if !self.terminal {
            return self.set_line(name, state);
        }
        self.set_line(name, &format!("{state:STATE_WIDTH$} {}", format_progress_bar(step, steps)));
    }

    /// Prints a final message that belongs to no named line.
    fn print_final_message(&self, text: &str) {
        if !self.quiet {
            // Write errors are ignored, as for the other lines.
            output::print_line(text).ok();
        }
    }

    /// Sets the text of the named line, and prints it if it changed.
    pub(crate) fn set_line(&mut self, name: &str, text: &str) {
        if self.quiet {
            return;
        }
        let position = self.lines.iter().position(|(other, _)| other == name);
        match position.and_then(|position| self.lines.get_mut(position)) {
            Some((_, old)) if old == text => return,
            Some((_, old)) => text.clone_into(old),
            None => self.lines.push((name.to_owned(), text.to_owned())),
        }
        let line = printable::line(&format!("{name}: {text}"));
        let mut out = std::io::stdout().lock();
        let written = match (self.terminal, position) {
            (true, Some(position)) => {
                let up = self.lines.len() - position;
                write!(out, "\x1b[{up}A\r\x1b[2K{line}\x1b[{up}B\r")
            }
            _ => writeln!(out, "{line}"),
        };
        // The reader may have closed the pipe; the service converges anyway.
        written.and_then(|()| out.flush()).ok();
    }
}

/// `[=====>     ]`, as docker draws it.
pub(crate) fn format_progress_bar(done: usize, all: usize) -> String {
    let filled = 50 * done / all.max(1);
    format!("[{}>{}]", "=".repeat(filled), " ".repeat(50 - filled))
}

#[cfg(test)]
mod tests {
    use skep_engine::services::progress::Progress;

    use super::*;

    fn task(place: &str) -> Progress {
        let state = Some("running".to_owned());
        Progress { place: place.to_owned(), node: None, state, step: 9, error: String::new() }
    }

    #[test]
    fn slots_are_numbered_as_they_come_until_one_goes() {
        let mut board = ConvergenceView::new(StatusLines { terminal: false, quiet: true, lines: Vec::new() });
        let tasks = |expected, places: &[&str]| {
            let tasks = places.iter().map(|place| task(place)).collect();
            Event::Tasks(Tasks { expected, on_nodes: false, steps: 9, tasks })
        };
        board.show_event(tasks(2, &["7", "9"]));
        assert_eq!(board.places.get("9"), Some(&2));
        board.show_event(tasks(1, &["9"]));
        assert!(board.places.is_empty(), "scaled down");
    }
}
