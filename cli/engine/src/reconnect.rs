//! Reconnects a streaming request to the managers after a leader change.

use std::time::Duration;

use skep_cluster_model::error::Error;

/// How many times an interrupted request is retried, with a delay between attempts.
const RETRY_ATTEMPTS: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Repeats a request that failed with `error`, against the current leader.
///
/// # Errors
/// The managers' rejection, or the last error if there is no leader for a long time.
pub(crate) async fn retry_request<T, F: Future<Output = Result<T, Error>>>(
    mut error: Error,
    send_request: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 0..RETRY_ATTEMPTS {
        tracing::debug!(%error, "asking again");
        match send_request().await {
            Err(retry_error) if retry_error.is_retryable() => error = retry_error,
            request_result => return request_result,
        }
        tokio::time::sleep(skep_common::waiting::scaled(RETRY_DELAY)).await;
    }
    Err(error)
}
