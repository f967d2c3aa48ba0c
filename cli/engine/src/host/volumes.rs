//! Volumes: create, inspect, list, remove, prune.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_common::files::directory_size;
use skep_runtime::config::MountType;
use skep_runtime::{Subject, Volume};
use skep_worker::mount::validate_volume_driver;
use skep_worker::volume_data::{await_kept_volumes, reason_to_keep, reason_to_refuse_removal};

use crate::docker::container::Summary;
use crate::docker::{reject_unknown_fields, volume as docker};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;

const NO_CONTACT: &str = "this node's agent is not in contact with the leader, so a new service may need it. Prune again when \
                          `skep node ls` shows the node as Ready, or remove the volume with `skep volume rm`";

/// Selects the unused volumes to prune.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneVolumes {
    /// Filters that select the volumes. The supported keys are `all`, `label` and `label!`.
    pub filters: Filters,
}

/// The result of a volume prune.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PrunedVolumes {
    /// Names of the removed volumes.
    pub volumes_deleted: Vec<String>,
    /// Bytes reclaimed.
    pub space_reclaimed: u64,
}

impl PruneVolumes {
    /// Validates the filters; returns whether named volumes are removed too.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn includes_named_volumes(&self) -> Result<bool> {
        self.filters.reject_unknown_keys(&["label", "label!", "all"])?;
        Ok(self.filters.flag("all")?.unwrap_or(false))
    }

    fn selects(&self, volume: &Volume, includes_named: bool) -> bool {
        volume.options.is_empty()
            && (includes_named || volume.anonymous && volume.owner().is_none())
            && self.filters.matches_label_filters(&docker_labels(volume))
    }
}

impl Engine {
    /// Creates a volume, or returns the existing one.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name, [`crate::ErrorKind::NotFound`] for an unknown driver.
    pub fn create_volume(&self, request: &docker::CreateRequest) -> Result<docker::Volume> {
        validate_volume_driver(request.driver.as_deref().unwrap_or_default()).map_err(Error::not_found)?;
        reject_unknown_fields(&request.other)?;
        let name = request.name.as_deref();
        let labels = request.labels.clone().unwrap_or_default();
        let options = request.driver_opts.clone().unwrap_or_default();
        Ok(to_docker_volume(&self.runtime()?.volumes().create(name, &labels, &options)?))
    }

    /// Inspects a volume.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the volume does not exist.
    pub fn inspect_volume(&self, name: &str) -> Result<docker::Volume> {
        Ok(to_docker_volume(&self.runtime()?.volumes().get(name)?))
    }

    /// Lists volumes, sorted by name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn list_volumes(&self, filters: &Filters) -> Result<docker::List> {
        let runtime = self.runtime()?;
        filters.reject_unknown_keys(&["dangling", "driver", "label", "name"])?;
        let (dangling_filter, name_filter) = (filters.flag("dangling")?, filters.names("name")?);
        let used_volumes = if dangling_filter.is_some() { self.volumes_of_containers()? } else { BTreeSet::new() };
        let matches_filters = |volume: &Volume| {
            filters.all_labels_match("label", &docker_labels(volume))
                && name_filter.has(&volume.name)
                && filters.any_value_matches("driver", |driver| driver == "local")
                && dangling_filter.is_none_or(|dangling_filter| dangling_filter != used_volumes.contains(&volume.name))
        };
        let volumes =
            runtime.volumes().list()?.iter().filter(|volume| matches_filters(volume)).map(to_docker_volume).collect();
        Ok(docker::List { volumes, warnings: None })
    }

    /// Lists volumes by name, each with its size and the number of `containers` that use it.
    ///
    /// # Errors
    /// The volumes cannot be read.
    pub(crate) fn list_volumes_with_usage(&self, containers: &[Summary]) -> Result<Vec<docker::Volume>> {
        let uses_volume = |container: &Summary, name: &str| {
            container.mounts.iter().any(|mount| mount.kind == "volume" && mount.name == name)
        };
        let measure_usage = |volume: &Volume| {
            // The size of a volume with mount options is unknown while it is not mounted.
            let size = volume.options.is_empty().then(|| directory_size(&volume.mountpoint).disk_bytes);
            let user_count = containers.iter().filter(|container| uses_volume(container, &volume.name)).count();
            let ref_count = i64::try_from(user_count).unwrap_or(i64::MAX);
            let size = size.map_or(-1, |size| i64::try_from(size).unwrap_or(i64::MAX));
            docker::Volume { usage_data: Some(docker::UsageData { size, ref_count }), ..to_docker_volume(volume) }
        };
        Ok(self.runtime()?.volumes().list()?.iter().map(measure_usage).collect())
    }

    /// Removes a volume; with `force`, a missing one is not an error.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the volume does not exist and `force` is not set, [`crate::ErrorKind::InUse`] if a container
    /// uses the volume or a service names it.
    pub fn remove_volume(&self, name: &str, force: bool) -> Result<()> {
        let runtime = self.runtime()?;
        if let Ok(volume) = runtime.volumes().get(name)
            && self.is_in_swarm()
            && let Some(reason) = reason_to_refuse_removal(&runtime, &volume)?
        {
            let message = format!(
                "remove {name}: volume is in use - {reason}. Remove that service first, or label the volume skep.data=disposable in it"
            );
            return Err(Error::new(crate::ErrorKind::InUse, message));
        }
        Ok(runtime.volumes().remove(name, force)?)
    }

    /// Removes the volumes that no container uses. Volumes whose files are stored elsewhere are skipped, because removing them would free
    /// no space. Volumes with the current data of a service are skipped too; see [`Self::volumes_kept_by_prune`].
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn prune_volumes(&self, request: &PruneVolumes) -> Result<PrunedVolumes> {
        self.prune_volumes_except(request, &BTreeSet::new())
    }

    /// One sentence for each unused volume that this prune selects, but keeps for the swarm.
    ///
    /// # Errors
    /// Same errors as [`Self::prune_volumes`].
    pub fn volumes_kept_by_prune(&self, request: &PruneVolumes) -> Result<Vec<String>> {
        self.describe_kept_volumes(request, &BTreeSet::new())
    }

    pub(crate) fn describe_kept_volumes(
        &self,
        request: &PruneVolumes,
        protected_volumes: &BTreeSet<String>,
    ) -> Result<Vec<String>> {
        let (includes_named, used_volumes) = (request.includes_named_volumes()?, self.volumes_of_containers()?);
        let mut volumes = self.runtime()?.volumes().list()?;
        volumes.retain(|volume| request.selects(volume, includes_named) && !used_volumes.contains(&volume.name));
        let reason_to_keep = self.prune_guard(protected_volumes);
        let format_note =
            |volume: &Volume| Some(format!("volume {} was kept: {}", volume.name, reason_to_keep(volume)?));
        Ok(volumes.iter().filter_map(format_note).collect())
    }

    /// Returns the function that says why one prune must keep a volume.
    fn prune_guard(&self, protected_volumes: &BTreeSet<String>) -> impl Fn(&Volume) -> Option<String> {
        let is_in_contact = LazyCell::new(|| self.is_in_contact_with_leader());
        move |volume| {
            if self.is_in_swarm() {
                let reason = self.runtime().and_then(|runtime| reason_to_keep(&runtime, volume));
                let reason = reason.unwrap_or_else(|error| error.to_string());
                if !reason.is_empty() {
                    return Some(reason);
                }
                // A deploy may have named the volume since the leader last reached this node.
                if !volume.anonymous && !*is_in_contact {
                    return Some(NO_CONTACT.to_owned());
                }
            }
            protected_volumes.contains(&volume.name).then(|| "a service or a volume operation needs it".to_owned())
        }
    }

    fn volumes_of_containers(&self) -> Result<BTreeSet<String>> {
        let mounts = self.runtime()?.list(true)?.into_iter().flat_map(|container| container.mounts);
        let names = mounts.filter_map(|mount| match mount.kind {
            MountType::Volume { name, .. } => Some(name),
            MountType::Bind { .. } | MountType::Image { .. } | MountType::Tmpfs { .. } => None,
        });
        Ok(names.collect())
    }

    /// As [`Self::prune_volumes`], but keeps the volumes in `protected_volumes`, and any that are created meanwhile.
    pub(crate) fn prune_volumes_except(
        &self,
        request: &PruneVolumes,
        protected_volumes: &BTreeSet<String>,
    ) -> Result<PrunedVolumes> {
        let includes_named = request.includes_named_volumes()?;
        if includes_named && self.is_in_swarm() {
            await_kept_volumes(&self.runtime()?);
        }
        let runtime = self.runtime()?;
        let reason_to_keep = self.prune_guard(protected_volumes);
        let is_selected = |volume: &Volume| request.selects(volume, includes_named) && reason_to_keep(volume).is_none();
        let selected_volumes = runtime.volumes().list()?.into_iter().filter(is_selected);
        let size_by_name: BTreeMap<String, u64> =
            selected_volumes.map(|volume| (volume.name, directory_size(&volume.mountpoint).disk_bytes)).collect();
        let removed_volumes =
            runtime.volumes().prune(|volume| is_selected(volume) && size_by_name.contains_key(&volume.name))?;
        let space_reclaimed = removed_volumes.iter().filter_map(|volume| size_by_name.get(&volume.name)).sum();
        runtime.journal().pruned(Subject::Volume, space_reclaimed);
        Ok(PrunedVolumes {
            volumes_deleted: removed_volumes.into_iter().map(|volume| volume.name).collect(),
            space_reclaimed,
        })
    }
}

fn to_docker_volume(volume: &Volume) -> docker::Volume {
    docker::Volume {
        created_at: volume.created.to_string(),
        driver: "local".to_owned(),
        labels: Some(docker_labels(volume)),
        mountpoint: volume.mountpoint.display().to_string(),
        name: volume.name.clone(),
        options: Some(volume.options.clone()),
        scope: "local".to_owned(),
        usage_data: None,
    }
}

/// The label by which Docker marks anonymous volumes.
pub(crate) const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
/// The label of a volume that `migrate docker` has copied. Its value is the source directory.
pub(crate) const SOURCE_LABEL: &str = "skep.migrated-from";

fn docker_labels(volume: &Volume) -> BTreeMap<String, String> {
    let anonymous_label = volume.anonymous.then(|| (ANONYMOUS_LABEL.to_owned(), String::new()));
    anonymous_label.into_iter().chain(volume.labels.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_anonymous_volumes_get_docker_anonymous_label() {
        for anonymous in [true, false] {
            let (name, created, labels, options, mountpoint) = Default::default();
            let converted = to_docker_volume(&Volume { name, created, labels, options, mountpoint, anonymous });
            assert_eq!(converted.labels.unwrap_or_default().contains_key(ANONYMOUS_LABEL), anonymous);
        }
    }
}
