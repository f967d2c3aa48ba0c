//! Stores a volume's identity: metadata that distinguishes its contents from those of another volume with the same name. The caller defines
//! the identity's type; this module only saves and loads it as JSON.
//!
//! The ID that identifies a new volume's contents is stored in `volume.json`, so creating a volume needs no additional file write. Later
//! updates of the volume's identity are stored in `identity.json`.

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
pub struct StoredIdentity<T> {
    /// The data ID that was assigned when the volume was created.
    pub first_id: String,
    /// True if the volume was created by a skep release that did not assign IDs to volume contents. `first_id` is then derived from the
    /// volume's creation time.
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
        let new_identity = update(self.identity(name)?);
        self.write_identity(&self.directory().join(name), &new_identity)?;
        Ok(new_identity)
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
    /// Updates the identity metadata of a volume that is still being filled in its staging directory. It works like
    /// [`Volumes::update_identity`], and the volume keeps the identity when it is moved into place.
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
    let saved_identity = files::load_json(&directory.join(IDENTITY_FILE))?;
    let record: VolumeRecord =
        files::load_json(&directory.join("volume.json"))?.ok_or_else(|| Error::NoSuchVolume(name.to_owned()))?;
    // Reverse the timestamp's digits, so that the short forms of two IDs differ.
    let derive_data_id = || format!("{:016x}", record.created.as_nanosecond()).chars().rev().collect();
    Ok(StoredIdentity {
        predates_ids: record.data_id.is_none(),
        first_id: record.data_id.unwrap_or_else(derive_data_id),
        value: saved_identity,
    })
}
