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

/// Writes the log archive's cumulative uptime counter to disk if `SAVE_INTERVAL` has passed since the last save. If a reboot left the
/// counter behind `latest_archived_at`, the time of the newest archived log, it is advanced to that value and saved immediately.
pub(super) fn save(directory: &Path, latest_archived_at: u64) -> Result<()> {
    let saved_reading = Reading::load(directory)?;
    let current_reading = saved_reading.advanced()?;
    if current_reading.seconds >= latest_archived_at && current_reading.seconds - saved_reading.seconds < SAVE_INTERVAL
    {
        return Ok(());
    }
    files::store_json(
        &directory.join(FILE),
        &Reading { seconds: current_reading.seconds.max(latest_archived_at), ..current_reading },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_archive_age_counter_keeps_accumulating_uptime_after_reboot() {
        let saved = Reading { boot_id: "first".into(), uptime: 100, seconds: 5000 };
        assert_eq!(saved.advanced_to("first".into(), 130).seconds, 5030);
        assert_eq!(saved.advanced_to("second".into(), 130).seconds, 5130);
    }
}
