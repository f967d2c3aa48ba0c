//! Waits for the conditions of `depends_on` and of `up`, judged by the containers' current state.

use std::time::Duration;

use skep_common::blocking::blocking_read;
use skep_compose::model::Condition;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Member, OnProgress, report_progress};
use crate::ErrorKind;
use crate::docker::container::State;
use crate::engine::Engine;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a container has to stay up for `up`. A program with a bad configuration usually ends sooner.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// How long `up --wait` lets a restart policy try to bring up a container without a health check. Such a program may just be waiting for
/// its database.
const RESTART_PATIENCE: Duration = Duration::from_secs(10);

/// The same for `up --detach`, if another service has only just started. A database may need this long to create its files.
const DEPENDENCY_PATIENCE: Duration = Duration::from_secs(60);

/// A condition that one container has to meet. [`Condition::Started`] means that it stays up, and is healthy if it has a health check.
pub(super) struct Requirement<'a> {
    member: &'a Member,
    condition: Condition,
    /// The service that starts anyway if the condition fails.
    pub(super) optional_for: Option<&'a str>,
    /// The `StartedAt` of the container's current run, and how far into the wait that run was first seen.
    run: Option<(String, Duration)>,
    was_met: bool,
    /// If set, the container only has to stay up or to exit with 0, and its restart policy may try for this long.
    survival_timeout: Option<Duration>,
}

impl<'a> Requirement<'a> {
    pub(super) fn new(member: &'a Member, condition: Condition) -> Self {
        Self { member, condition, optional_for: None, run: None, was_met: false, survival_timeout: None }
    }

    /// The container must not fail at once. Its health does not matter.
    pub(super) fn survival(member: &'a Member, starts_with_others: bool) -> Self {
        let survival_timeout = Some(if starts_with_others { DEPENDENCY_PATIENCE } else { RESTART_PATIENCE });
        Self { survival_timeout, ..Self::new(member, Condition::Started) }
    }

    /// Whether the container meets the condition in this state, `elapsed` into the wait. The error says why it never will.
    fn is_met(&mut self, state: &State, elapsed: Duration) -> std::result::Result<bool, String> {
        self.run.take_if(|(started_at, _)| *started_at != state.started_at);
        let (_, first_seen) = self.run.get_or_insert_with(|| (state.started_at.clone(), elapsed));
        let has_settled = elapsed.saturating_sub(*first_seen) >= SETTLING_TIME;
        if let Some(timeout) = self.survival_timeout {
            self.was_met |= match state.status.as_str() {
                _ if self.was_met => true,
                "running" | "paused" => has_settled,
                "restarting" if elapsed < timeout => false,
                "restarting" => return Err(format!("exited ({}) and keeps restarting", state.exit_code)),
                _ if state.exit_code == 0 => true,
                _ => return Err(format!("exited ({})", state.exit_code)),
            };
            return Ok(self.was_met);
        }
        let health = state.health.as_ref().map(|health| health.status.as_str()).filter(|status| *status != "none");
        let has_succeeded = state.status == "exited" && state.exit_code == 0;
        let is_met = match (self.condition, state.status.as_str(), health) {
            (condition, ..) if has_succeeded && (condition == Condition::Completed || self.was_met) => true,
            (_, "created", _) => return Err("has not been started".to_owned()),
            (Condition::Completed, ..) if state.running => false,
            (Condition::Completed, ..) => {
                return Err(format!("didn't complete successfully: exit {}", state.exit_code));
            }
            (.., Some("unhealthy")) if state.running => return Err("is unhealthy".to_owned()),
            (Condition::Healthy, _, None) if state.running => return Err("has no healthcheck configured".to_owned()),
            (_, "restarting", _) if elapsed < RESTART_PATIENCE => false,
            (condition, "running", None | Some("healthy")) => condition == Condition::Healthy || has_settled,
            (_, "running" | "paused", _) => false,
            _ => return Err(format!("exited ({})", state.exit_code)),
        };
        self.was_met = is_met;
        Ok(is_met)
    }
}

impl Engine {
    /// Waits until all requirements are met at the same time.
    ///
    /// # Errors
    /// A requirement that is not optional fails, `timeout` elapses, or `abandoned` is cancelled.
    pub(super) async fn wait_for_requirements(
        &self,
        mut requirements: Vec<Requirement<'_>>,
        timeout: Option<Duration>,
        abandoned: &CancellationToken,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let began = Instant::now();
        loop {
            let (elapsed, mut unmet) = (began.elapsed(), Vec::new());
            for mut requirement in std::mem::take(&mut requirements) {
                let (engine, member) = (self.clone(), requirement.member);
                let id = member.container.id.clone();
                let state = blocking_read(move || Ok(engine.inspect_container(&id, false)?.state)).await?;
                match requirement.is_met(&state, elapsed) {
                    Ok(is_met) => {
                        unmet.extend((!is_met).then(|| member.name()));
                        requirements.push(requirement);
                    }
                    Err(reason) => {
                        let failure = format!("container {} {reason}", member.name());
                        let Some(service) = requirement.optional_for else { return Err(Error::conflict(failure)) };
                        let warning = format!("{service} starts without {}: {failure}", member.service);
                        report_progress(progress, "Warning", &warning, "");
                    }
                }
            }
            if unmet.is_empty() {
                return Ok(());
            }
            if let Some(timeout) = timeout.filter(|timeout| elapsed >= *timeout) {
                let message = format!("timeout after {}s waiting for {}", timeout.as_secs(), unmet.join(", "));
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            if abandoned.is_cancelled() {
                return Err(Error::conflict(format!("stopped waiting for {}", unmet.join(", "))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::container::{Health, Summary};

    /// The verdict on the last of these states, each of the form `SECOND RUN STATUS EXIT_CODE [HEALTH]`.
    fn verdict(condition: Condition, states: &[&str]) -> String {
        let member = Member { service: "a".to_owned(), number: 1, is_one_off: false, container: Summary::default() };
        let mut requirement = Requirement::new(&member, condition);
        let verdicts = states.iter().map(|text| {
            let words: Vec<&str> = text.split(' ').collect();
            let state = State {
                started_at: words[1].to_owned(),
                status: words[2].to_owned(),
                running: ["running", "restarting", "paused"].contains(&words[2]),
                exit_code: words[3].parse().unwrap_or(-1),
                health: words.get(4).map(|status| Health { status: (*status).to_owned(), ..Health::default() }),
                ..State::default()
            };
            let verdict = requirement.is_met(&state, Duration::from_secs(words[0].parse().unwrap_or(0)));
            verdict.map_or_else(|reason| reason, |is_met| is_met.to_string())
        });
        verdicts.collect::<Vec<_>>().pop().unwrap_or_default()
    }

    #[test]
    fn container_is_up_once_one_run_has_lasted() {
        for (states, expected) in [
            (&["0 a running 0"][..], "false"),
            (&["0 a running 0 healthy"], "false"),
            (&["0 a running 0", "1 a running 0"], "true"),
            (&["0 a running 0", "5 a running 0 starting"], "false"),
            (&["0 a running 0", "5 a paused 0"], "false"),
            (&["0 a running 0", "1 a exited 0"], "exited (0)"),
            (&["0 a running 0", "1 a running 0", "2 a exited 0"], "true"),
            (&["0 a running 0", "1 a running 0", "2 a exited 1"], "exited (1)"),
            (&["0 a restarting 1", "1 b running 0"], "false"),
            (&["0 a restarting 1", "1 b running 0", "2 b running 0"], "true"),
            (&["10 a restarting 1"], "exited (1)"),
            (&["0 a restarting 1 unhealthy"], "is unhealthy"),
        ] {
            assert_eq!(verdict(Condition::Started, states), expected, "{states:?}");
        }
    }

    #[test]
    fn dependency_is_judged_by_its_health_or_its_last_exit() {
        for (condition, state, expected) in [
            (Condition::Healthy, "0 a running 0 healthy", "true"),
            (Condition::Healthy, "0 a running 0", "has no healthcheck configured"),
            (Condition::Healthy, "0 a exited 0 healthy", "exited (0)"),
            (Condition::Completed, "0 a exited 0", "true"),
            (Condition::Completed, "99 a restarting 1", "false"),
            (Condition::Completed, "0 a exited 3", "didn't complete successfully: exit 3"),
            (Condition::Completed, "0 a created 0", "has not been started"),
        ] {
            assert_eq!(verdict(condition, &[state]), expected, "{state}");
        }
    }
}
