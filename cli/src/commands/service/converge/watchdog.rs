//! Polls the leader's verdict on a service, so that a wait ends when the service is stalled or its routes refuse connections.

use std::time::Duration;

use anyhow::{Error, Result, anyhow};
use skep_common::duration::{self, nanoseconds};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::progress::{ServiceCheck, ServiceOutcome, StallTimer};
use skep_engine::swarm::stacks::{ReleaseFailure, ReleaseFailureKind};
use tokio::time::{Instant, sleep, timeout};

use super::{PROGRESS_TIMEOUT_DEFAULT, WaitOptions};
use crate::format::{human, printable};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of the final service check, which only adds detail to an error.
const LAST_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const LOG_LINES: u16 = 20;
const LOG_LINE_WIDTH_MAX: usize = 1000;

pub(super) struct Watchdog<'a> {
    swarm: &'a Swarm,
    service_id: &'a str,
    options: WaitOptions,
    started: Instant,
    timer: StallTimer,
    /// The failure details from the latest service check.
    detail: ReleaseFailure,
}

impl<'a> Watchdog<'a> {
    pub(super) fn new(swarm: &'a Swarm, service_id: &'a str, options: WaitOptions) -> Self {
        let cause = "it has not converged: see `skep service ps`".to_owned();
        let failure_detail = ReleaseFailure { service: service_id.to_owned(), cause, ..ReleaseFailure::default() };
        let (started_at, stall_timer) = (Instant::now(), StallTimer::default());
        Self { swarm, service_id, options, started: started_at, timer: stall_timer, detail: failure_detail }
    }

    /// Returns only when the service has failed, or has been stalled for too long. `show_cause` gets the cause of a stall.
    pub(super) async fn watch(&mut self, show_cause: impl Fn(&str)) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check(None, &show_cause).await {
                return error;
            }
        }
    }

    /// Waits until the leader agrees that the service has converged, and its routes accept connections.
    pub(super) async fn confirm(&mut self, show_cause: impl Fn(&str)) -> Result<()> {
        let route_grace = self.options.progress_timeout.unwrap_or(PROGRESS_TIMEOUT_DEFAULT);
        loop {
            let outcome = self.check(Some(route_grace), &show_cause).await?;
            match outcome {
                ServiceOutcome::Canary => break,
                ServiceOutcome::Converged if self.detail.cause.is_empty() => break,
                ServiceOutcome::Converged => {
                    eprintln!("WARNING: {}", describe_failure(&self.detail));
                    break;
                }
                _ => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks the service once.
    async fn check(&mut self, route_grace: Option<Duration>, show_cause: impl Fn(&str)) -> Result<ServiceOutcome> {
        let service_check = self.request_check(route_grace).await?;
        if self.options.tolerates_refusal && self.detail.kind() == ReleaseFailureKind::RouteRefused {
            return Ok(ServiceOutcome::Converged);
        }
        let stalled_ns = self.timer.observe(&service_check, nanoseconds(self.started.elapsed()));
        let limit_ns = self.options.progress_timeout_ns();
        match service_check.outcome() {
            ServiceOutcome::Failed => return Err(self.error("").await),
            ServiceOutcome::Stalled
                if self.detail.kind() == ReleaseFailureKind::TasksFailed && self.options.progress_timeout.is_some() =>
            {
                return Err(self.error("").await);
            }
            ServiceOutcome::Stalled if (1..=stalled_ns).contains(&limit_ns) => {
                return Err(self.error(&format!("no progress for {}: ", duration::display(limit_ns))).await);
            }
            ServiceOutcome::Stalled => show_cause(&self.detail.cause),
            _ => {}
        }
        Ok(service_check.outcome())
    }

    async fn request_check(&mut self, route_grace: Option<Duration>) -> Result<ServiceCheck> {
        let mut service_checks = self.swarm.check_services(&[self.service_id.to_owned()], route_grace).await?;
        let service_check = service_checks.pop().ok_or_else(|| anyhow!("the manager sent no state for the service"))?;
        self.detail = service_check.detail.clone().unwrap_or_default();
        Ok(service_check)
    }

    /// Replaces an error of the progress stream by one with the service's name and log, if the leader sees a failure too.
    pub(super) async fn explain(&mut self, error: Error) -> Error {
        match timeout(LAST_CHECK_TIMEOUT, self.request_check(None)).await {
            Ok(Ok(service_check)) if service_check.outcome() == ServiceOutcome::Failed => self.error("").await,
            _ => error,
        }
    }

    /// The error for `--timeout`.
    pub(super) async fn timeout_error(&mut self) -> Error {
        // Refresh the failure cause from the leader, unless the cause is that an HTTP route refuses connections. This final request does
        // not probe the routes, so it would overwrite that cause.
        if self.detail.kind() != ReleaseFailureKind::RouteRefused
            && !matches!(timeout(LAST_CHECK_TIMEOUT, self.request_check(None)).await, Ok(Ok(_)))
        {
            self.detail.cause = "the managers do not answer".into();
            self.detail.task_id.clear();
        }
        if self.detail.cause.is_empty() {
            self.detail.cause = "verifying that tasks are stable".into();
        }
        self.error(&format!("timed out after {}: ", duration::display(self.options.timeout_ns()))).await
    }

    async fn error(&self, prefix: &str) -> Error {
        anyhow!("{prefix}{}{}", describe_failure(&self.detail), log_excerpt(self.swarm, &self.detail.task_id).await)
    }
}

/// Formats the name of the failed service and the cause of its failure on one line.
pub(crate) fn describe_failure(failure @ ReleaseFailure { service, cause, .. }: &ReleaseFailure) -> String {
    // Scripts match the start of Docker's message for a paused update.
    printable::line(&match service.as_str() {
        "" => cause.clone(),
        _ if failure.kind() == ReleaseFailureKind::Paused => format!("{cause} (service {service})"),
        _ => format!("service {service}: {cause}"),
    })
}

/// The end of a task's log, to append to an error. It is empty if there is no task or no output.
pub(crate) async fn log_excerpt(swarm: &Swarm, task_id: &str) -> String {
    if task_id.is_empty() {
        return String::new();
    }
    match swarm.last_log_lines(task_id, LOG_LINES).await {
        Ok(lines) if lines.is_empty() => String::new(),
        Ok(lines) => lines.iter().fold(format!("\nLast log lines of task {task_id}:"), |text, line| {
            text + "\n  " + &printable::line(&human::ellipsis(&line.replace('\t', "    "), LOG_LINE_WIDTH_MAX))
        }),
        Err(error) => format!("\nThe log of task {task_id} is not available: {}", printable::line(&error.to_string())),
    }
}
