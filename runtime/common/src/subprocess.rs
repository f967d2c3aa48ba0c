//! Other programs that are waited for, but not for ever.

use std::io;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

/// How often a program is looked after that may only take so long.
const LOOK: Duration = Duration::from_millis(5);

/// How a program ended; `None` where it was killed because its time was over.
///
/// # Errors
/// It cannot be waited for, or not be killed.
pub fn end_within(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    // A time that no clock reaches is no limit.
    let end = Instant::now().checked_add(limit);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if end.is_some_and(|end| Instant::now() > end) {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(LOOK);
    }
}
