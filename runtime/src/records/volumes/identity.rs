//! Stores which data a volume holds. The content of the identity is the caller's.
//!
//! A volume's first data ID is part of volume.json, so that it costs no extra write. Later changes go to identity.json.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_common::files::Durability;
use skep_common::names;

use super::locks::read_marker;
use super::staging::StagingVolume;
use super::{VolumeRecord, Volumes};
use crate::error::{Error, Result};
use crate::files;

const IDENTITY_FILE: &str = "identity.json";
const HOST_ID: &str = ".host-id";

/// What is stored about the identity of a volume's data.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoredIdentity<T> {
    /// The data ID that was assigned when the volume was created.
    pub first_id: String,
    /// The volume was created before data had IDs, so `first_id` is derived from its creation time.
    pub predates_ids: bool,
    /// The identity that was last written to identity.json, if any.
    pub value: Option<T>,
}

impl Volumes {
    /// Reads the identity of a volume's data.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`], or a file cannot be read.
    pub fn identity<T: DeserializeOwned>(&self, name: &str) -> Result<StoredIdentity<T>> {
        self.get(name)?;
        read_identity(&self.directory().join(name), name)
    }

    /// Durably replaces the stored identity of a volume's data. No volume can be created, removed or replaced meanwhile.
    ///
    /// # Errors
    /// As [`Self::identity`], or the identity cannot be written.
    pub fn update_identity<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        update: impl FnOnce(StoredIdentity<T>) -> T,
    ) -> Result<T> {
        let _lock = self.lock()?;
        let value = update(self.identity(name)?);
        self.write_identity(&self.directory().join(name), &value)?;
        Ok(value)
    }

    /// A random ID of this store of volumes, which is created on first use.
    ///
    /// # Errors
    /// The host ID cannot be read or created.
    pub fn host_id(&self) -> Result<String> {
        loop {
            if let Some(id) = read_marker(&self.directory().join(HOST_ID))? {
                return Ok(id);
            }
            self.write_marker(&self.directory(), HOST_ID, names::short_id(&names::random_id()))?;
        }
    }

    fn write_identity(&self, directory: &Path, value: &impl Serialize) -> Result<()> {
        self.with_reserve(|| files::store_json_with_reserve(&directory.join(IDENTITY_FILE), value, Durability::Durable))
    }
}

impl StagingVolume<'_> {
    /// Like [`Volumes::update_identity`], for the volume that this staging volume will become.
    ///
    /// # Errors
    /// The staging volume has not been opened, or a file cannot be read or written.
    pub fn update_identity<T: Serialize + DeserializeOwned>(
        &self,
        update: impl FnOnce(StoredIdentity<T>) -> T,
    ) -> Result<()> {
        if !self.exists()? {
            return Err(Error::NoSuchVolume(self.name.to_owned()));
        }
        self.volumes.write_identity(&self.staged(), &update(read_identity(&self.staged(), self.name)?))
    }
}

fn read_identity<T: DeserializeOwned>(directory: &Path, name: &str) -> Result<StoredIdentity<T>> {
    let value = files::load_json(&directory.join(IDENTITY_FILE))?;
    let record: VolumeRecord =
        files::load_json(&directory.join("volume.json"))?.ok_or_else(|| Error::NoSuchVolume(name.to_owned()))?;
    // Reverse the timestamp's digits, so that the short forms of two IDs differ.
    let derive_data_id = || format!("{:016x}", record.created.as_nanosecond()).chars().rev().collect();
    Ok(StoredIdentity {
        predates_ids: record.data_id.is_none(),
        first_id: record.data_id.unwrap_or_else(derive_data_id),
        value,
    })
}
