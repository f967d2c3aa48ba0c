//! `ROOT/swarm/upgrade`: the record of a new agent that is on trial.
//!
//! The old agent writes `trial.json`. The new agent deletes it when it works; otherwise the watchdog renames it to `rollback.json`.
//! Only one of the two can succeed. **Every later version must delete that file**, or earlier versions roll it back.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result, chain_of};
use skep_common::files::{self, Durability, FileLock};
use skep_common::procfs;
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;

/// How long a new agent must stay connected. It adopts its tasks and programs the network meanwhile.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The record of an unconfirmed agent upgrade, with everything that the watchdog needs to roll it back.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    pub binary: PathBuf,
    pub old_sha256: String,
    pub new_sha256: String,
    /// How long the new agent has to connect.
    pub limit: Duration,
    /// The agent's process, which stays the same when it executes the new binary.
    pub pid: i32,
    pub start_ticks: u64,
    pub boot_id: String,
    pub arguments: Vec<OsString>,
    /// Why the upgrade was rolled back.
    pub failure: Option<String>,
}

impl Trial {
    pub(super) fn is_agent_running(&self) -> bool {
        self.boot_id == procfs::boot_id() && procfs::start_ticks(self.pid) == Some(self.start_ticks)
    }
}

#[derive(Debug, Clone)]
pub(super) struct TrialStore {
    directory: PathBuf,
}

impl TrialStore {
    pub(super) fn new(data_root: &Path) -> Self {
        Self { directory: data_root.join("swarm/upgrade") }
    }

    fn trial_path(&self) -> PathBuf {
        self.directory.join("trial.json")
    }

    fn rollback_path(&self) -> PathBuf {
        self.directory.join("rollback.json")
    }

    /// The watchdog holds this lock while it runs.
    pub(super) fn lock_path(&self) -> PathBuf {
        self.directory.join("watchdog.lock")
    }

    pub(super) fn is_watched(&self) -> bool {
        matches!(FileLock::attempt_existing(&self.lock_path()), Ok(None))
    }

    pub(super) fn is_undecided(&self) -> bool {
        self.trial_path().exists()
    }

    pub(super) fn begin(&self, trial: &Trial) -> Result<()> {
        files::make_directory(&self.directory)?;
        files::remove_file(&self.rollback_path())?;
        Ok(files::store(&self.trial_path(), trial, Durability::Durable)?)
    }

    pub(super) fn load_undecided(&self) -> Result<Option<Trial>> {
        load(&self.trial_path())
    }

    pub(super) fn load_failed(&self) -> Result<Option<Trial>> {
        load(&self.rollback_path())
    }

    /// Ends the upgraded agent's trial period without a rollback, unless its outcome is already decided.
    pub(super) fn end(&self) -> Result<()> {
        if self.is_undecided() {
            files::remove_file(&self.trial_path())?;
            files::sync_directory(&self.directory)?;
        }
        Ok(())
    }

    /// Marks the pending agent upgrade as failed, so that the old binary is restored. Does nothing if the upgrade's trial period has
    /// already ended.
    pub(super) fn fail(&self, pending_upgrade: Trial, reason: String) -> Result<()> {
        match fs::rename(self.trial_path(), self.rollback_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            rename_result => rename_result.map_err(Error::file("rename", &self.trial_path()))?,
        }
        tracing::error!("returning to the old binary: {reason}");
        // A full disk must not prevent the rollback.
        files::store(&self.rollback_path(), &Trial { failure: Some(reason), ..pending_upgrade }, Durability::Durable)
            .ok();
        Ok(())
    }

    /// Runs in the upgraded agent. Ends its trial period once the node works, so that the watchdog does not roll it back.
    pub(super) async fn end_when_ready(self, unready_reason: impl Fn() -> Option<String>) {
        let (mut last_unready_at, mut last_logged_message) = (Instant::now(), String::new());
        while self.is_undecided() {
            if let Some(reason) = unready_reason() {
                if reason != last_logged_message {
                    tracing::info!("the upgrade is not complete: {reason}");
                }
                (last_unready_at, last_logged_message) = (Instant::now(), reason);
            } else if last_unready_at.elapsed() >= SETTLE_TIME {
                if let Err(error) = try_blocking(move || self.end()).await {
                    tracing::error!(error = chain_of(&error), "cannot record that the upgrade is complete");
                }
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn load(path: &Path) -> Result<Option<Trial>> {
    files::load(path).map_err(|error| super::failure(chain_of(&error)))
}
