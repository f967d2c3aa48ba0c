//! Executes a manager's maintenance request on this node.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_common::blocking::try_blocking;
use skep_runtime::config::{MountType, TASK_LABEL};
use skep_worker::ServiceImages;
use tokio::time::{Instant, sleep};

use super::messages::{NodeDiskUsage, NodePrune, PruneReport, PruneSelection, Request};
use crate::ErrorKind;
use crate::docker::volume::Volume;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::filters::Filters;
use crate::host::containers::PruneContainers;
use crate::host::images::PruneImages;
use crate::host::networks::PruneNetworks;
use crate::host::usage::Kind;
use crate::host::volumes::PruneVolumes;
use crate::swarm::usage_history::{read_local_requests, read_local_series};

/// How long the containers of removed tasks may keep a volume in use.
const TASK_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Engine {
    /// Executes a manager's maintenance request. `service_images` is awaited only if images are pruned, immediately before pruning them.
    pub(crate) async fn maintain(
        &self,
        request: &[u8],
        service_images: impl Future<Output = Result<ServiceImages>>,
    ) -> Result<Vec<u8>> {
        let request = serde_json::from_slice(request).map_err(|error| {
            Error::new(
                ErrorKind::NotSupported,
                format!("the node does not understand the request ({error}): upgrade it"),
            )
        })?;
        let engine = self.clone();
        let response = match request {
            Request::DiskUsage { verbose } => {
                let usage = try_blocking(move || engine.disk_usage(&Kind::ALL)).await?;
                let usage_totals = Kind::ALL.map(|kind| kind.totals(&usage));
                serde_json::to_vec(&NodeDiskUsage {
                    totals: usage_totals,
                    details: if verbose { usage } else { Default::default() },
                })
            }
            Request::LogArchive(request) => {
                serde_json::to_vec(&try_blocking(move || engine.manage_log_archive(&request)).await?)
            }
            Request::VolumeUsage { filters } => {
                serde_json::to_vec(&try_blocking(move || engine.measure_volumes(&filters)).await?)
            }
            Request::Prune { selection, spared_volumes } => {
                serde_json::to_vec(&self.prune_selection(selection.normalize()?, spared_volumes, service_images).await)
            }
            Request::UsageHistory { service_id, end_age_ms } => {
                let read_series = move || read_local_series(&engine.roots().root, service_id.as_deref(), end_age_ms);
                serde_json::to_vec(&try_blocking(read_series).await?)
            }
            Request::RouteHistory { route, end_age_ms } => {
                let read_series = move || read_local_requests(&engine.roots().root, &route, end_age_ms);
                serde_json::to_vec(&try_blocking(read_series).await?)
            }
            Request::RemoveVolume { name, created_at } => {
                self.wait_for_tasks_to_release(&name).await?;
                try_blocking(move || engine.remove_volume_created_at(&name, &created_at)).await?;
                serde_json::to_vec(&())
            }
        };
        response.map_err(|error| Error::new(ErrorKind::Internal, format!("cannot encode the answer: {error}")))
    }

    /// Waits for tasks to release `volume`. Also returns after a timeout: the removal's error then names the container.
    async fn wait_for_tasks_to_release(&self, volume: &str) -> Result<()> {
        let deadline = Instant::now() + TASK_REMOVAL_TIMEOUT;
        while Instant::now() < deadline {
            let engine = self.clone();
            let mut task_containers = try_blocking(move || Ok(engine.runtime()?.list(true)?)).await?;
            task_containers.retain(|container| container.labels.contains_key(TASK_LABEL));
            let mounts_this_volume =
                |mount_type: &MountType| matches!(mount_type, MountType::Volume { name, .. } if name == volume);
            if !task_containers
                .iter()
                .flat_map(|container| &container.mounts)
                .any(|mount| mounts_this_volume(&mount.kind))
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn remove_volume_created_at(&self, name: &str, created_at: &str) -> Result<()> {
        match self.inspect_volume(name) {
            Ok(volume) if volume.created_at == created_at => self.remove_volume(name, false),
            Ok(_) => Err(Error::conflict("it was created again after it was listed")),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn measure_volumes(&self, filters: &Filters) -> Result<Vec<Volume>> {
        let names: BTreeSet<String> =
            self.list_volumes(filters)?.volumes.into_iter().map(|volume| volume.name).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let mut volumes = self.disk_usage(&[Kind::Volume])?.volumes;
        volumes.retain(|volume| names.contains(&volume.name));
        Ok(volumes)
    }

    /// Prunes the selected kinds of objects. Containers are pruned first, because they keep the other objects in use.
    async fn prune_selection(
        &self,
        selection: PruneSelection,
        spared_volumes: BTreeSet<String>,
        service_images: impl Future<Output = Result<ServiceImages>>,
    ) -> NodePrune {
        let (mut report, mut kept_volume_notes) = (PruneReport::default(), Vec::new());
        if let Some(filters) = selection.containers {
            let engine = self.clone();
            let result = try_blocking(move || engine.prune_containers(&PruneContainers { filters })).await;
            let pruned_objects = report.record_error("containers", result);
            report.containers = pruned_objects.containers_deleted;
            report.space_reclaimed += pruned_objects.space_reclaimed;
        }
        if let Some(filters) = selection.networks {
            let pruned_objects = report.record_error("networks", self.prune_networks(&PruneNetworks { filters }).await);
            report.networks = pruned_objects.networks_deleted;
            report.record_error("the swarm's networks", pruned_objects.missing.map_or(Ok(()), Err));
        }
        if let Some(filters) = selection.volumes {
            let (engine, request) = (self.clone(), PruneVolumes { filters });
            let result = try_blocking(move || {
                let kept_volume_notes = engine.describe_kept_volumes(&request, &spared_volumes)?;
                Ok((engine.prune_volumes_except(&request, &spared_volumes)?, kept_volume_notes))
            });
            let (pruned_objects, volume_notes) = report.record_error("volumes", result.await);
            kept_volume_notes = volume_notes;
            report.volumes = pruned_objects.volumes_deleted;
            report.space_reclaimed += pruned_objects.space_reclaimed;
        }
        if let Some(filters) = selection.images {
            let (engine, spared_images) = (self.clone(), service_images.await);
            let result = try_blocking(move || {
                let spared_images = spared_images?;
                engine.prune_images_except(&PruneImages { filters }, Some(&|image| spared_images.contains(image)))
            });
            let pruned_objects = report.record_error("images", result.await);
            report.images = pruned_objects.images_deleted;
            report.space_reclaimed += pruned_objects.space_reclaimed;
        }
        if selection.build_cache {
            let engine = self.clone();
            let result = try_blocking(move || engine.prune_builds(&Filters::default()).map(|(_, bytes)| bytes)).await;
            let reclaimed_bytes = report.record_error("the build cache", result);
            report.space_reclaimed += reclaimed_bytes;
        }
        NodePrune { report, kept: kept_volume_notes }
    }
}

impl PruneReport {
    /// Returns the value of one prune step. If the step failed, records its error and returns the default value.
    fn record_error<T: Default>(&mut self, object_kind: &str, result: Result<T>) -> T {
        result.unwrap_or_else(|error| {
            self.errors.push(format!("cannot prune {object_kind}: {}", chain_of(&error)));
            T::default()
        })
    }
}
