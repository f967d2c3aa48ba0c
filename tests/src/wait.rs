//! Waiting for something to become true, never for time to pass.

use std::thread;
use std::time::{Duration, Instant};

pub use skep_test_support::{paced, slow};

/// Polls `condition` until it returns `Ok`, for at most `limit` (scaled on slow hosts), and returns its value.
///
/// # Panics
/// On timeout, with `description` and the last error from `condition`.
#[track_caller]
pub fn wait_until<T>(limit: Duration, description: &str, mut condition: impl FnMut() -> Result<T, String>) -> T {
    match try_until(limit, &mut condition) {
        Ok(value) => value,
        Err(reason) => panic!("waited {:?} for {description}: {reason}", slow(limit)),
    }
}

/// Like [`wait_until`], but returns the last reason instead of panicking.
///
/// # Errors
/// On timeout, the last error from `condition`.
pub fn try_until<T>(limit: Duration, condition: &mut impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + slow(limit);
    let (mut pause, longest) = (Duration::from_millis(10), Duration::from_millis(250));
    loop {
        let started = Instant::now();
        match condition() {
            Ok(value) => return Ok(value),
            Err(reason) if Instant::now() > deadline => return Err(reason),
            // Sleep longer than the check took, to leave most of a busy CPU to the work being waited for.
            Err(_) => thread::sleep((started.elapsed() * 3).min(paced(longest)).max(pause)),
        }
        pause = (pause * 2).min(longest);
    }
}
