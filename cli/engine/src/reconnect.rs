//! Answers of the managers that go on, and break off when another one leads.

use std::time::Duration;

use skep_cluster::Error;

/// How often the managers are asked again for what broke off, each time after a pause.
const ATTEMPTS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

/// Asks whoever leads now for the rest of what ended with `error`.
///
/// # Errors
/// What the managers refuse; the last reason if nobody leads for long.
pub(crate) async fn ask_again<T, F: Future<Output = Result<T, Error>>>(
    mut error: Error,
    ask: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 0..ATTEMPTS {
        tracing::debug!(%error, "asking again");
        match ask().await {
            Err(refused) if refused.is_retryable() => error = refused,
            answered => return answered,
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(error)
}
