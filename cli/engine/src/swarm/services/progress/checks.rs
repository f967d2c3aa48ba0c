//! The leader's verdicts on services and releases, and the log lines that explain a failure. Every request has a time limit.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use skep_cluster_api::{CheckServicesRequest, GetReleaseRequest, Release, ServiceCheck};
use skep_common::duration::nanoseconds;
use tokio::time::timeout;

use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};
use crate::reconnect::retry_request;
use crate::swarm::services::logs::{ReadServiceLogs, ServiceLog};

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
    F: Future<Output = std::result::Result<T, skep_cluster_model::error::Error>>,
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
