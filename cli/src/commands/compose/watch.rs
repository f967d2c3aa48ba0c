//! Follows one container for an attached `compose up`: prints its output, and reports each of its exits.

use std::time::Duration;

use anyhow::Result;
use futures::{TryStreamExt, future};
use jiff::Timestamp;
use skep_engine::docker::container::State;
use skep_engine::host::compose::Member;
use skep_engine::host::streams::WaitCondition;
use skep_engine::{Engine, ErrorKind};
use skep_runtime::LogOptions;
use tokio::sync::{mpsc, watch};

use super::logs::{LogPrinter, open_log};
use crate::format::output;

/// How often a container that waits for its dependencies is checked.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a watcher tells `up`.
pub(super) enum Report<'a> {
    /// One run of a container has ended with this code.
    Exit(&'a Member, i32),
    /// The reader of the output has closed the pipe, or the container cannot be followed.
    Ended(Result<()>),
}

/// Watches a container from before its start.
pub(super) struct Watcher<'a> {
    engine: &'a Engine,
    member: &'a Member,
    /// `None` if the container's output is not shown.
    printer: Option<&'a LogPrinter>,
    since: Timestamp,
    previous_start: String,
    reports: mpsc::UnboundedSender<Report<'a>>,
}

impl<'a> Watcher<'a> {
    /// Begins to watch. The future ends after the container's last exit and output. Once `is_over` is true, it also ends if the
    /// container still runs or has never started.
    pub(super) async fn begin(
        engine: &'a Engine,
        member: &'a Member,
        printer: Option<&'a LogPrinter>,
        reports: mpsc::UnboundedSender<Report<'a>>,
        mut is_over: watch::Receiver<bool>,
    ) -> Result<impl Future<Output = ()> + use<'a>> {
        let first_exit = engine.wait(&member.container.id, WaitCondition::NextExit).await?;
        let previous_start = match engine.inspect_container(&member.container.id, false)?.state {
            State { running: true, .. } => String::new(),
            State { started_at, .. } => started_at,
        };
        let watcher = Self { engine, member, printer, since: Timestamp::now(), previous_start, reports };
        Ok(async move {
            let nothing_more_to_show = async {
                is_over.wait_for(|is_over| *is_over).await.ok();
                if watcher.state()?.is_none_or(|state| !state.running && state.started_at != watcher.previous_start) {
                    future::pending::<()>().await;
                }
                Ok(())
            };
            let result = tokio::select! {
                result = watcher.follow(first_exit) => result,
                result = nothing_more_to_show => result,
            };
            if result.is_err() {
                watcher.reports.send(Report::Ended(result)).ok();
            }
        })
    }

    /// `None` if the container has been removed.
    fn state(&self) -> Result<Option<State>> {
        match self.engine.inspect_container(&self.member.container.id, false) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            details => Ok(Some(details?.state)),
        }
    }

    async fn follow(&self, first_exit: impl Future<Output = skep_engine::Result<i32>>) -> Result<()> {
        self.wait_for_start().await?;
        let (last_code, ()) = future::try_join(self.wait_for_last_exit(first_exit), self.print_output()).await?;
        output::print_line(format!("{} exited with code {last_code}", self.member.name()))
    }

    async fn wait_for_start(&self) -> Result<()> {
        while self.state()?.is_some_and(|state| state.started_at == self.previous_start) {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports each exit at once, because their order decides the exit code of `up`.
    async fn wait_for_last_exit(&self, first_exit: impl Future<Output = skep_engine::Result<i32>>) -> Result<i32> {
        let mut code = first_exit.await?;
        loop {
            self.reports.send(Report::Exit(self.member, code)).ok();
            if !self.state()?.is_some_and(|state| state.running) {
                return Ok(code);
            }
            output::print_line(format!("{} exited with code {code} (restarting)", self.member.name()))?;
            code = self.engine.wait(&self.member.container.id, WaitCondition::NotRunning).await?.await?;
        }
    }

    async fn print_output(&self) -> Result<()> {
        let Some(printer) = self.printer else { return Ok(()) };
        let options = LogOptions { follow: true, since: Some(self.since), ..LogOptions::default() };
        let mut entries = open_log(self.engine, self.member, options).await?;
        while let Some(entry) = entries.try_next().await? {
            if !printer.write_entry(self.member, &entry)? {
                self.reports.send(Report::Ended(Ok(()))).ok();
                break;
            }
        }
        Ok(())
    }
}
