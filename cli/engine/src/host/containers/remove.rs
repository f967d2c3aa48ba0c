//! `DELETE /containers/ID`.

use serde::{Deserialize, Serialize};
use skep_common::blocking::try_blocking;
use skep_runtime::RemoveOptions;

use super::leases;
use crate::engine::Engine;
use crate::error::Result;

/// Options for removing a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoveContainer {
    /// Kill the container if it is running.
    pub force: bool,
    /// Also remove the container's anonymous volumes.
    #[serde(rename = "v")]
    pub volumes: bool,
}

impl Engine {
    /// Removes a link by its name, `CONTAINER/ALIAS`. Both containers stay.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the link does not exist, [`crate::ErrorKind::BadArgument`] if `name` does not have the form
    /// `CONTAINER/ALIAS`.
    pub fn remove_link(&self, name: &str) -> Result<()> {
        Ok(self.runtime()?.remove_link(name)?)
    }

    /// Removes a container and releases its swarm address leases.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is running.
    pub async fn remove_container(&self, name_or_id: &str, options: RemoveContainer) -> Result<()> {
        let (engine, name) = (self.clone(), name_or_id.to_owned());
        let address_leases = try_blocking(move || engine.begin_container_removal(&name, options)).await?;
        self.release_address_leases(&address_leases).await;
        Ok(())
    }

    /// The blocking form of [`Self::remove_container`], for callers without an async runtime. Returns the container's
    /// leases, to be passed to `release_address_leases`.
    ///
    /// # Errors
    /// Same errors as [`Self::remove_container`].
    pub fn begin_container_removal(&self, name_or_id: &str, options: RemoveContainer) -> Result<Vec<leases::Lease>> {
        let runtime = self.runtime()?;
        let address_leases = match runtime.record(name_or_id) {
            Ok((record, _)) => leases::container_leases(&record),
            Err(error) if error.is_not_found() => return Err(error.into()),
            // A container with an unreadable record can still be removed.
            Err(_) => Vec::new(),
        };
        match runtime.remove(name_or_id, &RemoveOptions { force: options.force, volumes: options.volumes }) {
            // The container was removed concurrently.
            Err(error) if options.force && error.is_not_found() => {}
            remove_result => remove_result?,
        }
        Ok(address_leases)
    }
}
