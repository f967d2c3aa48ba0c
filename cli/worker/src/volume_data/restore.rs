//! Fills staging volumes from snapshots, and installs staging volumes.

use std::collections::BTreeMap;
use std::path::Path;

use skep_base::error::{Error, Result};
use skep_cluster::api::{CatalogEntry, RestoreItem};
use skep_cluster::catalog;
use skep_common::files::{self, Durability};
use skep_runtime::{StagingVolume, VolumeOperation, Volumes};

use super::identity;
use super::repository::{RepositoryClient, from_entry, to_entry};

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

    /// Refuses now what [`install`] would refuse after the copy, for callers that cannot stop tasks.
    pub(super) fn check_unused(&self) -> Result<()> {
        self.staging.check_installable(self.replace)?;
        Ok(self.volumes.check_stopped(self.name, |_| true)?)
    }

    /// Calls `write_files` to fill an empty staging volume, which gets the labels and the size limit of the volume that it replaces.
    fn fill(&self, write_files: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.staging.remove()?;
        match self.volumes.get(self.name) {
            Ok(volume) => self.staging.open(&volume.labels, &volume.options)?,
            Err(error) if error.is_not_found() => self.staging.open(&BTreeMap::new(), &BTreeMap::new())?,
            Err(error) => return Err(error.into()),
        }
        write_files(&self.staging.data())?;
        Ok(self.staging.mark_complete()?)
    }

    /// Calls `write_files` to fill the staging volume with data of unknown origin.
    pub(super) fn import(&self, write_files: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.fill(write_files)?;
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
        let snapshot =
            snapshot.ok_or_else(|| Error::bad_argument(format!("no snapshot for volume {}", item.volume)))?;
        let local_identity = identity::read_unless_damaged(&self.volumes, self.name)?;
        self.fill(|data| {
            files::store(&self.staging.state(), &from_entry(snapshot.clone()), Durability::Durable)?;
            identity::update_staged(&self.staging, |staged_identity| {
                *staged_identity =
                    catalog::restored_identity(item, entries, local_identity.as_ref(), &staged_identity.id);
            })?;
            repository.restore(&snapshot.id, data)
        })?;
        Ok(snapshot)
    }
}

/// Installs the staging volumes as a unit. Returns a note for each that has replaced files.
pub(crate) fn install(
    volumes: &Volumes,
    operation: &VolumeOperation,
    names: &[String],
    replace_existing: bool,
) -> Result<Vec<String>> {
    for name in names {
        let staging_volume = operation.staging(name)?;
        // The previous volume was in use during the copy, so its generation may have risen.
        if staging_volume.is_complete()?
            && let Some(previous_identity) = identity::read_unless_damaged(volumes, name)?
        {
            let min_generation = catalog::moved_identity(&previous_identity).generation;
            identity::update_staged(&staging_volume, |staged_identity| {
                staged_identity.generation = staged_identity.generation.max(min_generation)
            })?;
        }
    }
    let retained = names.iter().zip(operation.install_all(names, replace_existing)?);
    Ok(retained
        .filter_map(|(name, retained)| Some(format!("the previous files of {name} are kept as volume {}", retained?)))
        .collect())
}
