//! Follows a release to its end, and reports what became of each service. The leader advances it and enforces its limits.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::ListServices;
use skep_engine::swarm::services::progress::{ServiceCheck, ServiceOutcome};
use skep_engine::swarm::stacks::{
    Release, ReleaseAction, ReleaseFailureKind, ReleaseService, ReleaseStage, ReleaseState, StartedRelease,
    stack_filters,
};
use tokio::time::{Instant, sleep};

use crate::commands::service::converge::{
    PROGRESS_TIMEOUT_DEFAULT, StatusLines, WaitOptions, describe_failure, expiry, log_excerpt,
};
use crate::format::printable;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the client fetches the reasons why services have not converged yet.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for asking why services have not converged. A slow answer must not delay fetching the log of a failed task, which a rollback
/// may remove.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long after `--timeout` the client ends the wait if the leader has not.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// Waits until the release has ended, or until all that remains is the promotion of a canary.
pub(super) async fn wait_for_release(swarm: &Swarm, started: &StartedRelease, options: WaitOptions) -> Result<()> {
    let release = &started.release;
    let mut release_follower = Follower {
        swarm,
        release: release.clone(),
        screen: StatusLines::scrolling(options.quiet),
        checks: Vec::new(),
        checked_at: Instant::now(),
        log: None,
    };
    tokio::select! {
        result = release_follower.follow(options) => result?,
        _ = tokio::signal::ctrl_c() => {
            let hint = format!("Use `skep stack history {}` to check progress.", release.stack);
            if release_follower.release.failure.is_none() {
                bail!("interrupted before the release was complete; it goes on. {hint}");
            }
        }
    }
    if release_follower
        .release
        .services
        .iter()
        .any(|it| matches!(it.stage(), ReleaseStage::Reverted | ReleaseStage::Reverting))
    {
        for name in &started.deployed.changed_secrets {
            eprintln!(
                "WARNING: secret {name} has its previous value again. If that is no longer valid, run `skep secret update {name}`"
            );
        }
    }
    release_follower.report(options)?;
    warn_of_other_services(swarm, &release_follower.release).await;
    Ok(())
}

/// Names the changes that wait while an unchanged service has not converged, since they may wait for ever.
pub(super) fn warn_of_blocked_services(release: &Release) {
    let in_stage = |stage| release.services.iter().filter(move |service| service.stage() == stage);
    if in_stage(ReleaseStage::Applied).any(|service| service.action() == ReleaseAction::Keep) {
        for service in in_stage(ReleaseStage::Waiting).filter(|service| service.action() == ReleaseAction::Update) {
            eprintln!("WARNING: service {} is not updated yet: it {}", service.name, printable::line(&service.message));
        }
    }
}

/// Names the stack's services that run although they are not of this release. A failed listing does not fail the deploy.
async fn warn_of_other_services(swarm: &Swarm, release: &Release) {
    let services =
        swarm.list_services(&ListServices { filters: stack_filters(&release.stack) }).await.unwrap_or_default();
    for service in services.iter().filter(|it| release.services.iter().all(|entry| entry.name != it.name())) {
        if service.service_status.as_ref().is_some_and(|status| status.running_tasks > 0) {
            eprintln!("WARNING: service {} still runs, and is not part of release {}", service.name(), release.number);
        }
    }
}

struct Follower<'a> {
    swarm: &'a Swarm,
    release: Release,
    screen: StatusLines,
    /// The latest convergence status of each service that is still converging.
    checks: Vec<ServiceCheck>,
    checked_at: Instant,
    /// The failed task's log, fetched as soon as the failure is known.
    log: Option<String>,
}

impl Follower<'_> {
    async fn follow(&mut self, options: WaitOptions) -> Result<()> {
        // The rollback of an atomic release may start after the release's timeout has already expired.
        let rollback_timeout = options.timeout.map(|timeout| timeout.max(PROGRESS_TIMEOUT_DEFAULT));
        for (state, timeout) in
            [(ReleaseState::Running, options.timeout), (ReleaseState::RollingBack, rollback_timeout)]
        {
            let wait_result = tokio::select! {
                wait_result = self.poll_during(state, options) => wait_result,
                () = expiry(timeout.map(|timeout| timeout + TIMEOUT_MARGIN)) => {
                    Err(anyhow::anyhow!("timed out, and the managers have not reported its end"))
                }
            };
            if wait_result.is_err() && self.release.failure.is_some() {
                eprintln!("{}", self.failure_text());
            }
            let Release { number, stack, .. } = &self.release;
            wait_result
                .with_context(|| format!("stopped waiting for release {number} (see `skep stack history {stack}`)"))?;
        }
        if let (Some(failure), Some(log)) = (&self.release.rollback_failure, &mut self.log) {
            *log += &format!("\nThe rollback failed too: {}", describe_failure(failure));
            *log += &log_excerpt(self.swarm, &failure.task_id).await;
        }
        Ok(())
    }

    async fn poll_during(&mut self, state: ReleaseState, options: WaitOptions) -> Result<()> {
        loop {
            if let (Some(failure), None) = (&self.release.failure, &self.log) {
                self.log = Some(log_excerpt(self.swarm, &failure.task_id).await);
            }
            self.show_progress();
            if self.release.state() != state || is_at_rest(&self.release, &self.checks, options) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
            self.refresh_checks().await;
            self.release = self.swarm.refresh_release(&self.release).await?.context("the stack was removed")?;
        }
    }

    async fn refresh_checks(&mut self) {
        let converging_services = self.release.services.iter().filter(|service| is_converging(service));
        let ids: Vec<String> = converging_services.map(|service| service.service_id.clone()).collect();
        if ids.is_empty() || self.checked_at.elapsed() < CHECK_INTERVAL {
            return;
        }
        // Errors are ignored because the checks only explain the progress. Service failures are reported by the release, and unreachable
        // managers by the request for the release.
        let request = self.swarm.check_services(&ids, Some(Duration::MAX));
        if let Ok(Ok(service_checks)) = tokio::time::timeout(CHECK_TIMEOUT, request).await {
            self.checks = service_checks;
        }
        self.checked_at = Instant::now();
    }

    fn show_progress(&mut self) {
        for service in &self.release.services {
            let detail = find_check(&self.checks, service).and_then(|check| check.detail.as_ref());
            let cause = detail.map_or("", |detail| &detail.cause);
            // An unchanged service appears only if it holds up the release.
            let should_show_service = service.action() != ReleaseAction::Keep
                || self.screen.has_line(&service.name)
                || !matches!(service.stage(), ReleaseStage::Waiting | ReleaseStage::Done | ReleaseStage::Skipped);
            let text = progress_text(service, cause);
            if should_show_service && !text.is_empty() {
                self.screen.set_line(&service.name, &text);
            }
        }
    }

    fn failure_text(&self) -> String {
        let cause = self.release.failure.as_ref().map(describe_failure).unwrap_or_default();
        format!("release {} failed: {cause}{}", self.release.number, self.log.as_deref().unwrap_or_default())
    }

    fn report(&self, options: WaitOptions) -> Result<()> {
        let release @ Release { number, stack, .. } = &self.release;
        for service in release.services.iter().filter(|it| has_warning(it)) {
            eprintln!("WARNING: service {}: {}", service.name, printable::line(&service.message));
        }
        match (release.state(), &release.failure) {
            // Scripts take an empty output to mean that nothing has changed.
            (ReleaseState::Succeeded, _) if release.services.iter().all(|it| it.action() == ReleaseAction::Keep) => {}
            (ReleaseState::Succeeded, _) => self.screen.print_final_message(&format!("Release {number} succeeded.")),
            (ReleaseState::Running, None) => self.screen.print_final_message(&format!(
                "Release {number} waits for `skep service promote` or `skep service abort`."
            )),
            (ReleaseState::Superseded, None) => {
                bail!("release {number} was superseded by a later one: see `skep stack history {stack}`")
            }
            _ if is_tolerated(release, options) => {
                eprintln!("WARNING: {}\n{}", self.failure_text(), describe_aftermath(release))
            }
            _ => bail!("{}\n{}", self.failure_text(), describe_aftermath(release)),
        }
        Ok(())
    }
}

fn has_warning(service: &ReleaseService) -> bool {
    matches!(service.stage(), ReleaseStage::Done | ReleaseStage::Reverted) && !service.message.is_empty()
}

fn is_converging(service: &ReleaseService) -> bool {
    matches!(service.stage(), ReleaseStage::Applied | ReleaseStage::Reverting)
        && service.action() != ReleaseAction::Remove
}

fn find_check<'a>(checks: &'a [ServiceCheck], service: &ReleaseService) -> Option<&'a ServiceCheck> {
    checks.iter().find(|check| check.service_id == service.service_id)
}

/// Whether the CLI can stop waiting for a stack release that is still running. This is the case if only canary updates remain, or if the
/// release has a failure and every service still updating is stalled.
fn is_at_rest(release: &Release, service_checks: &[ServiceCheck], options: WaitOptions) -> bool {
    let services_in_stage = |stage| release.services.iter().filter(move |service| service.stage() == stage);
    let is_stalled =
        |service| find_check(service_checks, service).is_some_and(|check| check.outcome() == ServiceOutcome::Stalled);
    release.state() == ReleaseState::Running
        && match services_in_stage(ReleaseStage::Applied).next() {
            None => services_in_stage(ReleaseStage::Canary).next().is_some(),
            Some(_) => {
                release.failure.is_some()
                    && !is_tolerated(release, options)
                    && services_in_stage(ReleaseStage::Applied).all(is_stalled)
            }
        }
}

/// Whether a failed release exits with 0 under `--fail-on-rollback=false`: the failed updates were rolled back by their failure action, and no service's
/// change was withheld.
fn is_tolerated(release: &Release, options: WaitOptions) -> bool {
    let Some(failure) = release.failure.as_ref().filter(|it| it.kind() == ReleaseFailureKind::RolledBack) else {
        return false;
    };
    let is_stage_acceptable = |service: &ReleaseService| match service.stage() {
        ReleaseStage::Failed => service.name == failure.service || service.failure_kind == Some(failure.kind),
        ReleaseStage::Skipped => service.action() == ReleaseAction::Keep,
        ReleaseStage::Reverted => service.name == failure.service,
        ReleaseStage::Applied => release.state() == ReleaseState::Running,
        _ => true,
    };
    !options.strict && release.state() != ReleaseState::Superseded && release.services.iter().all(is_stage_acceptable)
}

fn progress_text(service: &ReleaseService, cause: &str) -> String {
    let message = &service.message;
    match (service.stage(), service.action()) {
        (ReleaseStage::Waiting | ReleaseStage::Canary, _) => message.clone(),
        (ReleaseStage::Applied, _) => cause.to_owned(),
        (ReleaseStage::Done, ReleaseAction::Remove) | (ReleaseStage::Reverted, ReleaseAction::Create) => {
            "removed".into()
        }
        (ReleaseStage::Done, _) => "converged".into(),
        (ReleaseStage::Failed, _) => format!("failed: {message}"),
        (ReleaseStage::Skipped, _) => format!("skipped: {message}"),
        (ReleaseStage::Reverting, _) => message.clone(),
        (ReleaseStage::Reverted, _) => "rolled back".into(),
    }
}

/// Describes the state after a failed release: the services grouped by outcome, and the release that is running or can be restored.
fn describe_aftermath(release: &Release) -> String {
    let outcome_label = |service: &ReleaseService| match (service.stage(), service.action()) {
        (ReleaseStage::Failed, _) => Some("Failed"),
        (ReleaseStage::Reverted, ReleaseAction::Create) | (ReleaseStage::Done, ReleaseAction::Remove) => {
            Some("Removed")
        }
        (ReleaseStage::Reverted, _) => Some("Rolled back"),
        (_, ReleaseAction::Keep) => None,
        (ReleaseStage::Waiting | ReleaseStage::Skipped, ReleaseAction::Create) => Some("Not started"),
        (ReleaseStage::Waiting | ReleaseStage::Skipped, _) => Some("Not changed"),
        (ReleaseStage::Done, _) => Some("Changed"),
        (ReleaseStage::Applied | ReleaseStage::Canary | ReleaseStage::Reverting, _) => Some("Not finished"),
    };
    let mut services_by_outcome = std::collections::BTreeMap::<_, Vec<&str>>::new();
    for (outcome_label, service) in
        release.services.iter().filter_map(|service| Some((outcome_label(service)?, service)))
    {
        services_by_outcome.entry(outcome_label).or_default().push(&service.name);
    }
    let stack = &release.stack;
    let conclusion = match (release.state(), release.previous_good) {
        (ReleaseState::RolledBack, _) if release.services.iter().any(has_warning) => {
            "The release was undone, except as the warnings say.".to_owned()
        }
        (ReleaseState::RolledBack, 0) => "The services are as they were before this release.".to_owned(),
        // Other commands may have changed the stack since the last good release, so the message does not claim that this release is
        // running.
        (ReleaseState::RolledBack, last_good) => {
            format!("The release was undone. The last good release is {last_good}.")
        }
        _ if release.rollback_failure.as_ref().is_some_and(|it| it.kind() == ReleaseFailureKind::RouteRefused) => {
            "The previous services run again, and the route still fails. A rollback does not undo what a job has done to the data."
                .to_owned()
        }
        (ReleaseState::RollingBack, _) => format!("The rollback continues: see `skep stack history {stack}`."),
        (ReleaseState::Superseded, _) => {
            format!("A later release has superseded it: see `skep stack history {stack}`.")
        }
        (_, 0) => format!("The stack has no earlier good release, so its services stay: see `skep stack ps {stack}`."),
        _ if release.services.iter().all(|service| service.action() == ReleaseAction::Keep) => {
            format!(
                "Nothing was changed. `skep stack rollback {stack}` returns to the version before the one that runs."
            )
        }
        (_, last_good) if release.options.as_ref().is_some_and(|options| options.rollback_to == last_good) => {
            format!("Release {last_good} no longer works. `skep stack history {stack}` lists the earlier ones.")
        }
        (_, last_good) => {
            let has_secrets = release.blobs.iter().any(|blob| blob.is_secret);
            let note = if has_secrets { " Add --with-secrets if a secret has changed since." } else { "" };
            format!(
                "The last good release is {last_good}: `skep stack rollback --to {last_good} {stack}` returns to it.{note}"
            )
        }
    };
    let kept_services = release.services.iter().filter(|it| {
        it.stage() == ReleaseStage::Failed
            && release.rollback_failure.is_some()
            && it.failure_kind() == ReleaseFailureKind::Refused
    });
    let kept_lines = kept_services.map(|it| format!("Not undone: {}: {}", it.name, printable::line(&it.message)));
    let summary_lines =
        services_by_outcome.iter().map(|(outcome_label, names)| format!("{outcome_label}: {}", names.join(", ")));
    summary_lines.chain(kept_lines).chain([conclusion]).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use skep_engine::swarm::stacks::ReleaseFailure;

    use super::*;

    /// A release in which `db` has failed, and the update of `web` is at `stage`.
    fn release(state: ReleaseState, kind: ReleaseFailureKind, stage: ReleaseStage) -> Release {
        let service = |(name, stage): (&str, ReleaseStage)| ReleaseService {
            name: name.into(),
            service_id: name.into(),
            action: ReleaseAction::Update.into(),
            stage: stage.into(),
            ..ReleaseService::default()
        };
        Release {
            state: state.into(),
            services: [("db", ReleaseStage::Failed), ("web", stage)].map(service).into(),
            failure: Some(ReleaseFailure { kind: kind.into(), service: "db".into(), ..ReleaseFailure::default() }),
            ..Release::default()
        }
    }

    #[test]
    fn stack_deploy_tolerates_service_rollback_unless_strict_or_other_services_incomplete() {
        use ReleaseFailureKind::{Paused, RolledBack};
        for (kind, stage, strict, expected) in [
            (RolledBack, ReleaseStage::Done, false, true),
            (RolledBack, ReleaseStage::Done, true, false),
            (RolledBack, ReleaseStage::Skipped, false, false),
            (RolledBack, ReleaseStage::Failed, false, false),
            (RolledBack, ReleaseStage::Applied, false, false),
            (Paused, ReleaseStage::Done, false, false),
        ] {
            let options = WaitOptions { strict, ..WaitOptions::default() };
            assert_eq!(
                is_tolerated(&release(ReleaseState::Failed, kind, stage), options),
                expected,
                "{kind:?} {stage:?}"
            );
        }
    }

    #[test]
    fn failed_stack_deploy_stops_waiting_once_remaining_service_stalls() {
        let release = release(ReleaseState::Running, ReleaseFailureKind::JobFailed, ReleaseStage::Applied);
        for (outcome, expected) in [(ServiceOutcome::Working, false), (ServiceOutcome::Stalled, true)] {
            let check = ServiceCheck { service_id: "web".into(), outcome: outcome.into(), ..ServiceCheck::default() };
            assert_eq!(is_at_rest(&release, &[check], WaitOptions::default()), expected);
        }
    }
}
