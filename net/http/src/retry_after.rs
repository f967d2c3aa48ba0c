//! Passes `Retry-After` from a transport to its caller, past a protocol library that hides response headers, as instant-acme does.

use std::cell::Cell;
use std::time::Duration;

tokio::task_local! {
    static LAST_RETRY_AFTER: Cell<Option<Duration>>;
}

/// Runs `requests`, and also returns the last delay that they have passed to [`record_retry_after`].
pub async fn with_retry_after<T>(requests: impl Future<Output = T>) -> (T, Option<Duration>) {
    LAST_RETRY_AFTER.scope(Cell::new(None), async { (requests.await, LAST_RETRY_AFTER.with(Cell::get)) }).await
}

/// Records a response's delay. It has no effect outside [`with_retry_after`].
pub fn record_retry_after(delay: Duration) {
    LAST_RETRY_AFTER.try_with(|last| last.set(Some(delay))).ok();
}
