//! Waits for the leader's verdict on a change that has started.

use std::time::Duration;

use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::progress::ServiceOutcome;
use skep_engine::swarm::stacks::{Release, ReleaseState, describe_release_failures, release_state_name};
use skep_engine::{Error, Result};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this many verdicts without progress, the page is told why. A task may wait for a moment, as for a port that its predecessor has.
const STALLED_MAX: usize = 20;

pub(crate) async fn of_service(swarm: &Swarm, id: String) -> Result<String> {
    let (ids, mut stalled_count) = ([id], 0);
    loop {
        sleep(POLL_INTERVAL).await;
        // A cron job has converged as soon as it has its schedule, so its newest run decides.
        if let Some(status) = swarm.service(&ids[0]).await?.job_status.filter(|it| it.next_execution.is_some()) {
            let run = status.runs.into_iter().flatten().find(|run| run.iteration == Some(status.job_iteration.index));
            match run.filter(|run| run.ended_at.is_some()) {
                Some(run) if run.state == "complete" => return Ok("Done: the run has completed.".to_owned()),
                Some(run) => {
                    return Err(Error::conflict(format!("the run is {}: {}", run.state, run.err.unwrap_or_default())));
                }
                None => continue,
            }
        }
        let check = swarm.check_services(&ids, None).await?.pop().unwrap_or_default();
        let (outcome, cause) = (check.outcome(), check.detail.unwrap_or_default().cause);
        stalled_count += usize::from(outcome == ServiceOutcome::Stalled);
        match outcome {
            ServiceOutcome::Converged => return Ok("Done: the service has converged.".to_owned()),
            ServiceOutcome::Canary => return Ok("The canary runs, and waits to be promoted.".to_owned()),
            ServiceOutcome::Failed => return Err(Error::conflict(format!("the change has failed: {cause}"))),
            _ if stalled_count >= STALLED_MAX => {
                return Err(Error::conflict(format!("the change is stored, but makes no progress: {cause}")));
            }
            _ => {}
        }
    }
}

pub(crate) async fn of_release(swarm: &Swarm, mut release: Release) -> Result<String> {
    while release.state() == ReleaseState::Running {
        sleep(POLL_INTERVAL).await;
        release = swarm.refresh_release(&release).await?.ok_or_else(|| Error::not_found("the stack was removed"))?;
    }
    let (number, state) = (release.number, release_state_name(release.state()));
    match release.state() {
        ReleaseState::Succeeded => Ok(format!("Done: the rollback has succeeded, as release {number}.")),
        _ => Err(Error::conflict(format!("release {number} {state}: {}", describe_release_failures(&release)))),
    }
}
