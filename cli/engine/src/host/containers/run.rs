//! `run`: creates a container, starts it, and cleans up after a `--rm` container.
//!
//! Everything here blocks. An async runtime is started only for a container on an overlay, whose address the swarm allocates.

use skep_runtime::{Attach, Runtime, Session};

use super::leases::Lease;
use super::{CreateContainer, CreateProgress, RemoveContainer};
use crate::engine::{Engine, block_on_new_runtime};
use crate::error::{Error, Result};

/// A container that was created and can be started.
pub struct NewContainer {
    engine: Engine,
    runtime: Runtime,
    leases: Vec<Lease>,
    auto_remove: bool,
    /// The new container's ID.
    pub id: String,
    /// Warnings for the user from creating the container.
    pub warnings: Vec<String>,
}

impl Engine {
    /// [`Self::create_container`] for a caller outside an async runtime.
    ///
    /// # Errors
    /// Same errors as [`Self::create_container`].
    pub fn create_container_blocking(&self, request: &CreateContainer) -> Result<NewContainer> {
        let created_container = match self.begin_container_creation(request)? {
            CreateProgress::Made(created_container) => created_container,
            CreateProgress::OnOverlays(pending_creation) => {
                block_on_new_runtime(self.finish_container_creation(*pending_creation))??
            }
        };
        Ok(NewContainer {
            engine: self.clone(),
            runtime: self.runtime()?,
            leases: self.container_address_leases(&created_container.id)?,
            auto_remove: request.body.host_config.as_ref().is_some_and(|host| host.auto_remove),
            id: created_container.id,
            warnings: created_container.warnings,
        })
    }

    /// `release_address_leases` for a caller outside an async runtime.
    ///
    /// # Errors
    /// The async runtime cannot be started.
    pub fn release_address_leases_blocking(&self, leases: &[Lease]) -> Result<()> {
        if leases.is_empty() { Ok(()) } else { block_on_new_runtime(self.release_address_leases(leases)) }
    }
}

impl NewContainer {
    /// Starts the container in the background, and returns the warnings.
    ///
    /// # Errors
    /// The container did not start. As in Docker, it is not removed unless it has `--rm`.
    pub fn start(&self) -> Result<Vec<String>> {
        self.runtime.start(&self.id).map_err(|error| self.clean_up_failed_start(error))
    }

    /// Starts the container with its streams attached. Call [`Self::release_leases_after_exit`] when it has exited.
    ///
    /// # Errors
    /// Same errors as [`Self::start`].
    pub fn start_attached(&self, attach_streams: Attach) -> Result<Session> {
        self.runtime.start_attached(&self.id, attach_streams).map_err(|error| self.clean_up_failed_start(error))
    }

    /// Releases the overlay addresses of a `--rm` container, which its shim has removed.
    ///
    /// # Errors
    /// Same errors as [`Engine::release_address_leases_blocking`].
    pub fn release_leases_after_exit(&self) -> Result<()> {
        if self.auto_remove { self.engine.release_address_leases_blocking(&self.leases) } else { Ok(()) }
    }

    fn clean_up_failed_start(&self, error: skep_runtime::Error) -> Error {
        if self.auto_remove {
            // Report the start error, not cleanup errors; the next command and the agent remove any leftovers.
            self.engine.begin_container_removal(&self.id, RemoveContainer { force: true, volumes: true }).ok();
            self.release_leases_after_exit().ok();
        }
        error.into()
    }
}
