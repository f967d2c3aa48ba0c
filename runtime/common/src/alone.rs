//! Deprecated: blocking work always runs on another thread.

/// Runs `work`.
#[deprecated(note = "it has no effect: call the closure")]
pub fn alone<T>(work: impl FnOnce() -> T) -> T {
    work()
}

/// Always false.
#[deprecated(note = "an async thread must never block")]
pub fn is_alone() -> bool {
    false
}
