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
#[non_exhaustive]
pub enum LogArchiveRequest {
    /// Lists the archive without changing it.
    List,
    /// Deletes the logs of these services or tasks.
    Remove(Vec<String>),
    /// Deletes all logs.
    RemoveAll,
    /// Changes the limits that are given.
    SetLimits {
        /// See [`LogArchiveLimits::max_age_seconds`].
        max_age_seconds: Option<u64>,
        /// See [`LogArchiveLimits::max_bytes`].
        max_bytes: Option<u64>,
    },
}

/// A node's log archive after an operation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogArchiveReport {
    /// The limits in force.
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
        let (mut removed, mut matched) = (Vec::new(), BTreeSet::new());
        match request {
            LogArchiveRequest::List => {}
            LogArchiveRequest::Remove(names) => {
                removed = archive.remove(|owner| {
                    matched.extend(names.iter().filter(|name| owner.is_named(name)).cloned());
                    names.iter().any(|name| owner.is_named(name))
                })?;
            }
            LogArchiveRequest::RemoveAll => removed = archive.remove(|_| true)?,
            LogArchiveRequest::SetLimits { max_age_seconds, max_bytes } => {
                archive.set_limits(*max_age_seconds, *max_bytes).map_err(|error| explain_limits_error(error, false))?
            }
        }
        let limits = archive.limits().map_err(|error| explain_limits_error(error, !removed.is_empty()))?;
        Ok(LogArchiveReport { limits, services: archive.list()?, removed, matched })
    }
}

fn explain_limits_error(error: skep_runtime::Error, has_removed: bool) -> Error {
    let skep_runtime::Error::Damaged { path, .. } = &error else { return error.into() };
    let prefix = if has_removed { "the logs were deleted, but " } else { "" };
    let remedy = "run `skep system log-archive limits` with both --max-age and --max-size";
    Error::new(error.kind(), format!("{prefix}{} is damaged, so its limits do not apply: {remedy}", path.display()))
}

/// Keeps the archive within its limits. Never returns.
pub(crate) async fn sweep_periodically(archive: LogArchive) {
    let (mut cached_sweeper, mut last_error) = (None, None);
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let mut sweeper = cached_sweeper.take().unwrap_or_else(|| LogSweeper::new(archive.clone()));
        let Ok((outcome, sweeper)) = crate::spawn_blocking(move || (sweeper.sweep_if_due(), sweeper)).await else {
            continue;
        };
        let error = outcome.err().map(|error| chain_of(&error));
        if error.is_some() && error != last_error {
            tracing::warn!(error, "cannot apply the limits of the log archive; retrying");
        }
        (cached_sweeper, last_error) = (Some(sweeper), error);
    }
}
