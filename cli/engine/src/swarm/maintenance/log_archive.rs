//! Lists, deletes and limits the archived logs of removed tasks, and applies the limits while the agent runs.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_runtime::{ArchivedService, LogArchive, LogArchiveLimits, LogSweeper};

use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// An operation on a node's log archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LogArchiveRequest {
    /// Lists the archive without changing it.
    List,
    /// Deletes the logs of these services or tasks.
    Remove(Vec<String>),
    /// Deletes all logs.
    RemoveAll,
    /// Changes the log archive limits that are not `None`.
    SetLimits {
        /// See [`LogArchiveLimits::max_age_seconds`].
        max_age_seconds: Option<u64>,
        /// See [`LogArchiveLimits::max_bytes`].
        max_bytes: Option<u64>,
    },
}

/// A node's log archive after an operation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LogArchiveReport {
    /// The log archive's current age and size limits.
    pub limits: LogArchiveLimits,
    /// The services that have logs in the archive.
    pub services: Vec<ArchivedService>,
    /// The services whose logs the request deleted.
    pub removed: Vec<ArchivedService>,
    /// The names in a removal request that matched archived logs.
    pub matched: BTreeSet<String>,
}

impl Engine {
    /// Operates on this node's log archive.
    ///
    /// # Errors
    /// The archive's files cannot be read or changed.
    pub fn manage_log_archive(&self, request: &LogArchiveRequest) -> Result<LogArchiveReport> {
        let archive = self.runtime()?.log_archive();
        let (mut removed_logs, mut matched_names) = (Vec::new(), BTreeSet::new());
        match request {
            LogArchiveRequest::List => {}
            LogArchiveRequest::Remove(names) => {
                removed_logs = archive.remove(|log_owner| {
                    matched_names.extend(names.iter().filter(|name| log_owner.is_named(name)).cloned());
                    names.iter().any(|name| log_owner.is_named(name))
                })?;
            }
            LogArchiveRequest::RemoveAll => removed_logs = archive.remove(|_| true)?,
            LogArchiveRequest::SetLimits { max_age_seconds, max_bytes } => {
                archive.set_limits(*max_age_seconds, *max_bytes).map_err(|error| explain_limits_error(error, false))?
            }
        }
        let limits = archive.limits().map_err(|error| explain_limits_error(error, !removed_logs.is_empty()))?;
        Ok(LogArchiveReport { limits, services: archive.list()?, removed: removed_logs, matched: matched_names })
    }
}

fn explain_limits_error(error: skep_runtime::Error, has_removed_logs: bool) -> Error {
    let skep_runtime::Error::Damaged { path, .. } = &error else { return error.into() };
    let prefix = if has_removed_logs { "the logs were deleted, but " } else { "" };
    let fix_hint = "run `skep system log-archive limits` with both --max-age and --max-size";
    Error::new(error.kind(), format!("{prefix}{} is damaged, so its limits do not apply: {fix_hint}", path.display()))
}

/// Periodically enforces the log archive's age and size limits. Never returns.
pub(crate) async fn sweep_periodically(archive: LogArchive) {
    let (mut cached_sweeper, mut last_error) = (None, None);
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let mut sweeper = cached_sweeper.take().unwrap_or_else(|| LogSweeper::new(archive.clone()));
        let Ok((sweep_result, sweeper)) = crate::spawn_blocking(move || (sweeper.sweep_if_due(), sweeper)).await else {
            continue;
        };
        let error = sweep_result.err().map(|error| chain_of(&error));
        if error.is_some() && error != last_error {
            tracing::warn!(error, "cannot apply the limits of the log archive; retrying");
        }
        (cached_sweeper, last_error) = (Some(sweeper), error);
    }
}
