//! Fills a staging volume from a snapshot, and installs staging volumes.

use std::collections::BTreeMap;

use skep_common::files::{self, Durability};
use skep_runtime::{StagingVolume, VolumeOperation, Volumes};
use skep_volumes::{Access, Progress, Snapshot};

use super::repository::RepositoryClient;
use super::snapshots::SnapshotQuery;
use crate::error::Result;

/// The volume that a restore or an import creates or replaces.
pub(crate) struct Destination<'a> {
    volumes: Volumes,
    staging: StagingVolume<'a>,
    name: &'a str,
    replace: bool,
}

impl<'a> Destination<'a> {
    pub(crate) fn new(volumes: Volumes, operation: &'a VolumeOperation, name: &'a str, replace: bool) -> Result<Self> {
        Ok(Self { volumes, staging: operation.staging(name)?, name, replace })
    }

    /// Refuses now what [`Self::install`] would refuse after the copy, for callers that cannot stop tasks.
    pub(super) fn check_unused(&self) -> Result<()> {
        self.staging.check_installable(self.replace)?;
        Ok(self.volumes.check_stopped(self.name, |_| true)?)
    }

    /// Has `write` fill an empty staging volume, which gets the labels and the size limit of the volume that it replaces.
    pub(super) fn fill(&self, write: impl FnOnce(&std::path::Path) -> Result<()>) -> Result<()> {
        self.staging.remove()?;
        match self.volumes.get(self.name) {
            Ok(volume) => self.staging.open(&volume.labels, &volume.options)?,
            Err(error) if error.is_not_found() => self.staging.open(&BTreeMap::new(), &BTreeMap::new())?,
            Err(error) => return Err(error.into()),
        }
        write(&self.staging.data())?;
        Ok(self.staging.mark_complete()?)
    }

    /// Restores a snapshot into the staging volume, unless an earlier attempt has. Returns the snapshot.
    pub(crate) fn download(
        &self,
        access: &Access,
        query: &SnapshotQuery<'_>,
        progress: &Progress,
    ) -> Result<Option<Snapshot>> {
        if self.staging.is_installed()? || self.staging.is_complete()? {
            return Ok(files::load(&self.staging.state()).map_err(skep_runtime::Error::from)?);
        }
        self.staging.check_installable(self.replace)?;
        let mut repository = RepositoryClient::open(access, progress)?;
        let snapshot = query.select(repository.snapshots()?, jiff::Timestamp::now())?;
        self.fill(|data| {
            files::store(&self.staging.state(), &snapshot, Durability::Durable)?;
            repository.restore(&snapshot, data)
        })?;
        Ok(Some(snapshot))
    }

    /// Installs the staging volume. Returns a note for the user if it has replaced files.
    pub(crate) fn install(&self) -> Result<Option<String>> {
        let kept = self.staging.install(self.replace)?;
        Ok(kept.map(|kept| format!("the previous files of {} are kept as volume {kept}", self.name)))
    }
}
