//! Fills staging volumes from snapshots, and installs staging volumes.

use std::collections::BTreeMap;
use std::path::Path;

use skep_cluster_api::{CatalogEntry, RestoreItem};
use skep_cluster_model::catalog;
use skep_common::error::{Error, Result};
use skep_common::files::{self, Durability};
use skep_runtime::{StagingVolume, VolumeOperation, Volumes};

use super::repository::{RepositoryClient, from_entry, to_entry};
use super::{identity, labels};

/// The volume that a restore or an import creates or replaces.
pub(crate) struct Destination<'a> {
    volumes: Volumes,
    pub(crate) staging: StagingVolume<'a>,
    name: &'a str,
    replace: bool,
}

impl<'a> Destination<'a> {
    pub(crate) fn new(
        volumes: Volumes,
        operation: &'a VolumeOperation,
        name: &'a str,
        replace_existing: bool,
    ) -> Result<Self> {
        Ok(Self { volumes, staging: operation.staging(name)?, name, replace: replace_existing })
    }

    /// Fails if the destination volume cannot be replaced or is in use by a running container. Callers that cannot stop tasks use this to
    /// fail before copying data, instead of afterwards in [`install`].
    pub(super) fn check_unused(&self) -> Result<()> {
        self.staging.check_installable(self.replace)?;
        Ok(self.volumes.check_stopped(self.name, |_| true)?)
    }

    /// Calls `write_files` to fill an empty staging volume, which gets the size limit of the volume that it replaces. That volume's
    /// labels are added to `labels`.
    fn fill(&self, mut labels: BTreeMap<String, String>, write_files: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.staging.remove()?;
        match self.volumes.get(self.name) {
            Ok(volume) => {
                labels.extend(volume.labels);
                self.staging.open(&labels, &volume.options)?
            }
            Err(error) if error.is_not_found() => self.staging.open(&labels, &BTreeMap::new())?,
            Err(error) => return Err(error.into()),
        }
        write_files(&self.staging.data())?;
        Ok(self.staging.mark_complete()?)
    }

    /// Calls `write_files` to fill the temporary staging volume with imported files. The files do not come from a known backup snapshot, so
    /// they get a new data ID.
    pub(super) fn import(&self, write_files: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.fill(BTreeMap::new(), write_files)?;
        let Some(previous_identity) = identity::read_unless_damaged(&self.volumes, self.name)? else { return Ok(()) };
        identity::update_staged(&self.staging, |staged_identity| {
            *staged_identity = catalog::replacement_identity(&staged_identity.id, &previous_identity)
        })
    }

    /// The snapshot that an earlier attempt has restored.
    pub(crate) fn downloaded(&self) -> Result<Option<CatalogEntry>> {
        if !self.staging.is_installed()? && !self.staging.is_complete()? {
            return Ok(None);
        }
        Ok(files::load(&self.staging.state()).map_err(skep_runtime::Error::from)?.map(to_entry))
    }

    /// Restores a snapshot into the staging volume. `entries` is the repository's listing.
    pub(crate) fn download(
        &self,
        repository: &mut RepositoryClient,
        entries: &[CatalogEntry],
        item: &RestoreItem,
    ) -> Result<CatalogEntry> {
        let snapshot = item.snapshot.clone();
        let snapshot = snapshot.ok_or_else(|| {
            Error::bad_argument(format!("no snapshot for volume {}: see `skep backup ls`", item.volume))
        })?;
        let local_identity = identity::read_unless_damaged(&self.volumes, self.name)?;
        self.fill(labels::of_restored(item), |data_dir| {
            files::store(&self.staging.state(), &from_entry(snapshot.clone()), Durability::Durable)?;
            identity::update_staged(&self.staging, |staged_identity| {
                *staged_identity =
                    catalog::restored_identity(item, entries, local_identity.as_ref(), &staged_identity.id);
            })?;
            repository.restore(&snapshot.id, data_dir).map_err(|error| self.explain_lack_of_room(error, &snapshot))
        })?;
        Ok(snapshot)
    }

    /// Adds the remedy to a failure of a restore whose disk is nearly full, while the volume that it would replace takes room there.
    fn explain_lack_of_room(&self, error: Error, snapshot: &CatalogEntry) -> Error {
        let name = self.name;
        let written_bytes = files::directory_size(&self.staging.data()).disk_bytes;
        let lacks_room = nix::sys::statvfs::statvfs(&self.staging.data()).is_ok_and(|disk| {
            let usable_bytes =
                disk.blocks_available().saturating_sub(disk.blocks() / 20).saturating_mul(disk.fragment_size());
            usable_bytes.saturating_add(written_bytes) < snapshot.bytes
        });
        if !lacks_room || error.kind().is_retryable() || self.volumes.get(name).is_err() {
            return error;
        }
        error.because(format!(
            "there may be no room for the backup beside volume {name}; to give up its files first, remove what uses the volume, run \
             `skep volume rm {name}` on its node and restore again"
        ))
    }
}

/// Turns the staging volumes into the real volumes `names`, all or none. For each replaced volume whose old files are retained, returns a
/// message that names the volume now holding them.
pub(crate) fn install(
    volumes: &Volumes,
    operation: &VolumeOperation,
    names: &[String],
    replace_existing: bool,
) -> Result<Vec<String>> {
    for name in names {
        let staging_volume = operation.staging(name)?;
        // Raise the staging volume's generation number above that of the volume that it replaces. The old volume stayed in use during the
        // copy, so its generation may have increased.
        if staging_volume.is_complete()?
            && let Some(previous_identity) = identity::read_unless_damaged(volumes, name)?
        {
            let min_generation = catalog::moved_identity(&previous_identity).generation;
            identity::update_staged(&staging_volume, |staged_identity| {
                staged_identity.generation = staged_identity.generation.max(min_generation)
            })?;
        }
    }
    let retained_old_data = names.iter().zip(operation.install_all(names, replace_existing)?);
    Ok(retained_old_data
        .filter_map(|(name, retained_old_data)| {
            Some(format!("the previous files of {name} are kept as volume {}", retained_old_data?))
        })
        .collect())
}
