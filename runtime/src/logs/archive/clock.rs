//! The clock by which archived logs age: seconds of uptime, summed over boots. A wrong date cannot advance it.

use std::path::Path;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::files;

const FILE: &str = "clock.json";
/// How often the log archive's uptime clock is saved, in seconds. A reboot loses the time since the last save.
pub(super) const SAVE_INTERVAL: u64 = 600;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Reading {
    boot_id: String,
    uptime: u64,
    seconds: u64,
}

impl Reading {
    fn load(directory: &Path) -> Result<Self> {
        match files::load_json(&directory.join(FILE)) {
            Err(Error::Damaged { .. }) => Ok(Self::default()),
            load_result => Ok(load_result?.unwrap_or_default()),
        }
    }

    fn advanced_to(&self, boot_id: String, uptime: u64) -> Self {
        let elapsed = if boot_id == self.boot_id { uptime.saturating_sub(self.uptime) } else { uptime };
        Self { boot_id, uptime, seconds: self.seconds.saturating_add(elapsed) }
    }

    fn advanced(&self) -> Result<Self> {
        let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME);
        let uptime = uptime.map_err(|errno| Error::syscall_error("clock_gettime")(errno.into()))?;
        Ok(self.advanced_to(skep_common::procfs::boot_id(), uptime.tv_sec().unsigned_abs()))
    }
}

pub(super) fn now(directory: &Path) -> Result<u64> {
    Ok(Reading::load(directory)?.advanced()?.seconds)
}

/// Saves the clock if that is due. The clock first advances to at least `latest_archived_at`, a value that it had reached before a reboot.
pub(super) fn save(directory: &Path, latest_archived_at: u64) -> Result<()> {
    let saved_reading = Reading::load(directory)?;
    let now = saved_reading.advanced()?;
    if now.seconds >= latest_archived_at && now.seconds - saved_reading.seconds < SAVE_INTERVAL {
        return Ok(());
    }
    files::store_json(&directory.join(FILE), &Reading { seconds: now.seconds.max(latest_archived_at), ..now })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_archive_clock_sums_uptime_across_boots() {
        let saved = Reading { boot_id: "first".into(), uptime: 100, seconds: 5000 };
        assert_eq!(saved.advanced_to("first".into(), 130).seconds, 5030);
        assert_eq!(saved.advanced_to("second".into(), 130).seconds, 5130);
    }
}
