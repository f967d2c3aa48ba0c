//! The JSON that a manager and a node exchange for maintenance.
//!
//! Requests refuse unknown fields: a node must not delete while ignoring a restriction from a newer manager.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::docker::image::Deleted;
use crate::docker::usage::DiskUsage;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::host::containers::PruneContainers;
use crate::host::images::PruneImages;
use crate::host::networks::PruneNetworks;
use crate::host::usage::Totals;
use crate::host::volumes::PruneVolumes;
use crate::time::parse_time_arg;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Request {
    /// Requests the node's disk usage. The response is a [`NodeDiskUsage`].
    DiskUsage { verbose: bool },
    /// Requests an operation on the node's log archive. The response is a [`super::LogArchiveReport`].
    LogArchive(super::LogArchiveRequest),
    /// Requests the node's volumes that match the filters, with their sizes.
    VolumeUsage { filters: Filters },
    /// Prunes the selected objects on the node, except for `spared_volumes`. The response is a [`NodePrune`].
    Prune { selection: PruneSelection, spared_volumes: BTreeSet<String> },
    /// Removes a volume if its creation time is still `created_at`. The response is `null`.
    RemoveVolume { name: String, created_at: String },
    /// Requests the CPU and memory history of a service, or of the host if `service_id` is `None`.
    UsageHistory { service_id: Option<String>, end_age_ms: u32 },
    /// Requests the history of a route's requests and errors.
    RouteHistory { route: String, end_age_ms: u32 },
}

/// The disk usage of one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeDiskUsage {
    /// The totals for each kind of object, in the order of [`crate::host::usage::Kind::ALL`].
    pub totals: [Totals; 4],
    /// The usage of each object. Empty unless details were requested.
    pub details: DiskUsage,
}

/// What to prune: the filters for each kind of object, or `None` to leave that kind alone.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PruneSelection {
    /// Container filters, as in [`PruneContainers`].
    pub containers: Option<Filters>,
    /// Network filters, as in [`PruneNetworks`].
    pub networks: Option<Filters>,
    /// Volume filters, as in [`PruneVolumes`].
    pub volumes: Option<Filters>,
    /// Image filters, as in [`PruneImages`].
    pub images: Option<Filters>,
    /// Whether to clear the build cache.
    pub build_cache: bool,
}

impl PruneSelection {
    /// Validates all filters, and makes `until` absolute, so that it means the same time on every node.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a filter is invalid.
    pub fn normalize(mut self) -> Result<Self> {
        PruneContainers { filters: self.containers.clone().unwrap_or_default() }.check()?;
        PruneNetworks { filters: self.networks.clone().unwrap_or_default() }.check()?;
        PruneVolumes { filters: self.volumes.clone().unwrap_or_default() }.includes_named_volumes()?;
        PruneImages { filters: self.images.clone().unwrap_or_default() }.all()?;
        let now = Timestamp::now();
        for filters in [&mut self.containers, &mut self.networks, &mut self.images].into_iter().flatten() {
            for text in filters.take("until") {
                let invalid_filter_error =
                    |_| Error::bad_argument(format!("invalid filter 'until={text}': use a time or a duration"));
                filters.add("until", parse_time_arg(&text, now).map_err(invalid_filter_error)?.to_string());
            }
        }
        Ok(self)
    }
}

/// What a prune removed on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneReport {
    /// The IDs of the removed containers.
    pub containers: Vec<String>,
    /// The names of the removed networks.
    pub networks: Vec<String>,
    /// The names of the removed volumes.
    pub volumes: Vec<String>,
    /// The image names that were untagged, and the images and layers that were deleted.
    pub images: Vec<Deleted>,
    /// The reclaimed disk space in bytes.
    pub space_reclaimed: u64,
    /// One error message for each kind of object that could not be pruned. The other kinds were still pruned.
    pub errors: Vec<String>,
}

/// What a prune removed and kept on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodePrune {
    /// The objects that the prune removed.
    #[serde(flatten)]
    pub report: PruneReport,
    /// One note for each unused volume that the prune kept for the swarm.
    #[serde(default)]
    pub kept: Vec<String>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_request_with_unknown_or_missing_fields_is_rejected() {
        let parses = |json: &str| serde_json::from_str::<Request>(json).is_ok();
        assert!(parses(r#"{"prune": {"selection": {"images": {}}, "spared_volumes": []}}"#));
        assert!(!parses(r#"{"prune": {"selection": {"dry_run": true}, "spared_volumes": []}}"#));
        assert!(!parses(r#"{"prune": {"selection": {}, "spared_volumes": [], "dry_run": true}}"#));
        assert!(!parses(r#"{"prune": {"selection": {}}}"#));
        assert!(!parses(r#"{"defragment": {}}"#));
    }

    #[test]
    fn prune_validates_filters_and_converts_the_until_filter_to_a_timestamp() {
        let normalize = |key: &str, value: &str| {
            let mut filters = Filters::default();
            filters.add(key, value);
            PruneSelection { images: Some(filters), ..PruneSelection::default() }.normalize()
        };
        for (key, value) in [("nope", "1"), ("until", "soon"), ("dangling", "maybe")] {
            assert!(normalize(key, value).is_err(), "{key}={value}");
        }
        let once = normalize("until", "1h").unwrap();
        assert!(once.images.as_ref().unwrap().values("until")[0].parse::<Timestamp>().is_ok());
        assert_eq!(once.clone().normalize().unwrap().images, once.images);
    }
}
