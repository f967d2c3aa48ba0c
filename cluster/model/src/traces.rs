//! Tracing support: the spans that are exported to a trace collector when they end.
//!
//! Exported spans are ordinary `tracing` spans, so they also appear in the log. The exporter selects them by their `tracing` target. They
//! inherit the fields of enclosing spans, so a nested span need not repeat which swarm task it belongs to.

use std::fmt::Display;

use tracing::{Instrument, Span};

/// The `tracing` target of traced spans.
pub const TRACED: &str = "skep_cluster::traced";

/// Runs `work` in a span and records a failure in the span's `error` field.
///
/// # Errors
/// The error of `work`.
pub async fn traced<T, E: Display>(span: Span, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let result = work.instrument(span.clone()).await;
    if let Err(error) = &result {
        span.record("error", tracing::field::display(error));
    }
    result
}
