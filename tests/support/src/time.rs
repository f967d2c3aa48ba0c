//! Scales the tests' time limits by the whole number in `SKEP_TEST_SLOW`.

use std::time::Duration;

/// A limit costs time only when a test fails, so the default already allows for a busy machine.
const DEFAULT_FACTOR: u32 = 3;

fn configured_factor() -> Option<u32> {
    std::env::var("SKEP_TEST_SLOW").ok()?.parse().ok().filter(|factor| *factor > 0)
}

/// Scales a time limit that a passing test never reaches.
#[must_use]
pub fn slow(limit: Duration) -> Duration {
    limit * configured_factor().unwrap_or(DEFAULT_FACTOR)
}

/// Scales a time that a passing test does spend, such as a polling interval. It is unchanged by default.
#[must_use]
pub fn paced(interval: Duration) -> Duration {
    interval * configured_factor().unwrap_or(1)
}
