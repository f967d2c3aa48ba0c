//! Waits for a child process with a timeout.

use std::io;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

/// How often the child is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits for a child's exit status; `None` if it timed out and was killed.
///
/// # Errors
/// Waiting for the child or killing it fails.
pub fn wait_or_kill(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    // A deadline that overflows the clock means no limit.
    let deadline = Instant::now().checked_add(limit);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
