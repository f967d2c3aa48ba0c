//! The leader's verdicts on services and releases, and the log lines that explain a failure. Every request has a time limit.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use skep_cluster::api::{CheckServicesRequest, GetReleaseRequest, ListServicesRequest, Release, ServiceCheck};
use skep_cluster::model::{Service, UpdateState};
use skep_common::duration::nanoseconds;
use tokio::time::timeout;

use super::{Event, next_run_event};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};
use crate::reconnect::retry_request;
use crate::services::logs::{ReadServiceLogs, ServiceLog};

/// The timeout for a request, including its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

impl Swarm {
    /// Reports for each service ID whether it has converged, and otherwise why not. With `route_grace`, the leader also
    /// connects to the route ports of converged services, whose tasks have that long to open them.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Unavailable`] if the leader cannot be reached.
    pub async fn check_services(&self, ids: &[String], route_grace: Option<Duration>) -> Result<Vec<ServiceCheck>> {
        let request = CheckServicesRequest {
            service_ids: ids.to_vec(),
            probe_routes: route_grace.is_some(),
            progress_timeout_ns: route_grace.map_or(0, nanoseconds),
        };
        Ok(request_across_elections(|| self.client().check_services(request.clone())).await?.checks)
    }

    /// Asks the leader whether one service has converged.
    pub(crate) async fn check_service(&self, id: &str) -> Result<Option<ServiceCheck>> {
        Ok(self.check_services(&[id.to_owned()], None).await?.pop())
    }

    /// Returns the last progress events that [`Swarm::follow_service`] would emit for each service in `ids`, without waiting. The caller
    /// must already know that these services need no more waiting.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if there is no leader for a long time.
    pub async fn final_events(&self, ids: &[String]) -> Result<Vec<Event>> {
        let response = request_across_elections(|| self.client().list_services(ListServicesRequest::default())).await?;
        let services: Vec<Service> = response.services.into_iter().map(Service::from).collect();
        let events_for_service = |service: &Service| {
            let converged_event = Event::Converged(service.id.to_string());
            match service.update_status.clone().map(|status| (status.state, status.message)) {
                _ if service.spec.schedule.is_some() => vec![next_run_event(service)],
                _ if service.spec.mode.is_job() => vec![Event::JobComplete],
                Some((UpdateState::Canary, message)) => vec![Event::Canary(message)],
                Some((UpdateState::RollbackCompleted, message)) => vec![converged_event, Event::RolledBack(message)],
                _ => vec![converged_event],
            }
        };
        Ok(ids
            .iter()
            .filter_map(|id| services.iter().find(|candidate_service| candidate_service.id == id.as_str()))
            .flat_map(events_for_service)
            .collect())
    }

    /// The current state of a stack release, or `None` if the release was removed.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if there is no leader for a long time.
    pub async fn refresh_release(&self, release: &Release) -> Result<Option<Release>> {
        let request = GetReleaseRequest { stack: release.stack.clone(), number: release.number, with_document: false };
        match request_across_elections(|| self.client().get_release(request.clone())).await {
            Ok(response) => Ok(response.release.filter(|current_release| current_release.id == release.id)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The last lines of a task's log, without line endings.
    ///
    /// # Errors
    /// The task is gone, or its node does not send the log in time.
    pub async fn last_log_lines(&self, task_id: &str, count: u16) -> Result<Vec<String>> {
        let options = ReadServiceLogs { tail: Some(count.into()), ..ReadServiceLogs::default() };
        let to_text = |item: Result<ServiceLog>| match item? {
            ServiceLog::Line(line) => Ok(String::from_utf8_lossy(&line.line).trim_end().to_owned()),
            ServiceLog::Notice(notice) => Err(Error::new(ErrorKind::Unavailable, notice)),
        };
        let read_lines =
            async { self.service_logs(task_id, &options).await?.take(count.into()).map(to_text).try_collect().await };
        timeout(LOG_TIMEOUT, read_lines)
            .await
            .map_err(|_| Error::new(ErrorKind::Timeout, "its node did not answer in time"))?
    }
}

async fn request_across_elections<T, F>(send_request: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = std::result::Result<T, skep_cluster::Error>>,
{
    let request_with_retries = async {
        match send_request().await {
            Err(error) if error.is_retryable() => retry_request(error, &send_request).await,
            final_result => final_result,
        }
    };
    let timeout_error = |_| Error::new(ErrorKind::Unavailable, "the managers do not answer: see `skep node ls`");
    Ok(timeout(REQUEST_TIMEOUT, request_with_retries).await.map_err(timeout_error)??)
}
