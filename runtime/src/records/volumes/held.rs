//! Held volumes: copies of Docker's volumes that are not current, so that no container starts on them and nothing backs them up.
//!
//! The hold is a marker in the volume's directory. Unlike an operation's lock, it does not keep the volume from being removed.

use std::collections::BTreeMap;

use skep_common::files::sync_directory;

use super::locks::{busy_error, read_marker};
use super::{Volume, VolumeRecord, Volumes, store_record};
use crate::error::Result;
use crate::files;

const HELD: &str = "held";

impl Volumes {
    /// Atomically creates an empty volume that is held, unless the volume exists. `is_anonymous` means that its name was generated.
    ///
    /// # Errors
    /// The name is invalid, the volume's path holds files that belong to no volume, or a file cannot be written.
    pub fn create_held(&self, name: &str, labels: &BTreeMap<String, String>, is_anonymous: bool) -> Result<Volume> {
        self.create_filled(name, |directory| {
            Self::create_data_directory(directory)?;
            self.write_marker(directory, HELD, "docker")?;
            store_record(directory, &VolumeRecord::new(labels, &BTreeMap::new(), is_anonymous))
        })
    }

    /// Holds a volume. The caller has the guard of [`Self::exclude_writers`].
    ///
    /// # Errors
    /// The marker cannot be written.
    pub fn hold(&self, name: &str) -> Result<()> {
        self.get(name)?;
        self.write_marker(&self.directory().join(name), HELD, "docker")
    }

    /// Lets containers start on a volume again.
    ///
    /// # Errors
    /// The marker cannot be removed.
    pub fn end_hold(&self, name: &str) -> Result<()> {
        if !self.is_held(name)? {
            return Ok(());
        }
        files::remove_file(&self.directory().join(name).join(HELD))?;
        Ok(sync_directory(&self.directory().join(name))?)
    }

    /// Whether the volume exists and is held.
    ///
    /// # Errors
    /// The marker cannot be read.
    pub fn is_held(&self, name: &str) -> Result<bool> {
        Ok(skep_common::names::is_object_name(name) && read_marker(&self.directory().join(name).join(HELD))?.is_some())
    }

    /// Fails with [`crate::Error::VolumeBusy`] if the volume is held.
    ///
    /// # Errors
    /// It is held, or the marker cannot be read.
    pub fn check_not_held(&self, name: &str) -> Result<()> {
        let reason = "not a current copy of docker's: run `skep migrate docker --switch` on its node";
        if self.is_held(name)? { Err(busy_error(name, reason)) } else { Ok(()) }
    }
}
