//! `POST /containers/prune`: removes stopped containers.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_common::files::directory_size;
use skep_runtime::config::TASK_LABEL;
use skep_runtime::state::Status;
use skep_runtime::{RemoveOptions, Subject};

use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::time::parse_time_arg;

/// Which containers to remove.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneContainers {
    /// Filters that select the containers. The supported keys are `until`, `label` and `label!`.
    pub filters: Filters,
}

/// The result of a prune.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PrunedContainers {
    /// IDs of the removed containers.
    pub containers_deleted: Vec<String>,
    /// Bytes reclaimed.
    pub space_reclaimed: u64,
}

impl PruneContainers {
    /// Validates the filters, before the user is asked to confirm.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn check(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["until", "label", "label!"])
    }
}

impl Engine {
    /// Removes stopped containers.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn prune_containers(&self, request: &PruneContainers) -> Result<PrunedContainers> {
        request.check()?;
        let runtime = self.runtime()?;
        let now = Timestamp::now();
        let cutoff_time = request.filters.values("until").first().map(|text| parse_time_arg(text, now)).transpose()?;
        let mut prune_report = PrunedContainers::default();
        for container in runtime.list(true)? {
            let is_stopped = matches!(container.state.status, Status::Created | Status::Exited | Status::Dead);
            // A task in the ready state is waiting to start, and needs its image and volumes.
            let is_ready_task = container.state.status == Status::Created
                && container.state.error.is_empty()
                && container.labels.contains_key(TASK_LABEL);
            let should_prune = is_stopped
                && !is_ready_task
                && cutoff_time.is_none_or(|cutoff_time| container.created < cutoff_time)
                && request.filters.matches_label_filters(&container.labels);
            if !should_prune {
                continue;
            }
            let size = directory_size(&runtime.files(&container.id).upper).disk_bytes;
            match runtime.remove(&container.id, &RemoveOptions { force: false, volumes: false }) {
                Ok(()) => {
                    prune_report.space_reclaimed += size;
                    prune_report.containers_deleted.push(container.id);
                }
                // The container was started or removed concurrently.
                Err(error) => {
                    tracing::warn!(container = container.id, %error, "cannot prune the container; skipping it")
                }
            }
        }
        runtime.journal().pruned(Subject::Container, prune_report.space_reclaimed);
        Ok(prune_report)
    }
}
