//! `run`: creates a container, starts it, and cleans up after a `--rm` container.
//!
//! Everything here blocks. An async runtime is started only for a container on an overlay, whose address the swarm allocates.

use skep_runtime::{Attach, Runtime, Session};

use super::leases::Lease;
use super::{CreateContainer, CreateProgress, RemoveContainer};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// A container that was created and can be started.
pub struct NewContainer {
    engine: Engine,
    runtime: Runtime,
    leases: Vec<Lease>,
    auto_remove: bool,
    /// Its ID.
    pub id: String,
    /// Warnings of the creation.
    pub warnings: Vec<String>,
}

impl Engine {
    /// [`Self::create_container`] for a caller outside an async runtime.
    ///
    /// # Errors
    /// As [`Self::create_container`].
    pub fn create_container_blocking(&self, request: &CreateContainer) -> Result<NewContainer> {
        let created = match self.begin_container(request)? {
            CreateProgress::Made(created) => created,
            CreateProgress::OnOverlays(unfinished) => block_on(self.finish_container(*unfinished))??,
        };
        Ok(NewContainer {
            engine: self.clone(),
            runtime: self.runtime()?,
            leases: self.leases(&created.id)?,
            auto_remove: request.body.host_config.as_ref().is_some_and(|host| host.auto_remove),
            id: created.id,
            warnings: created.warnings,
        })
    }

    /// [`Self::release`] for a caller outside an async runtime.
    ///
    /// # Errors
    /// The runtime cannot be started.
    pub fn release_blocking(&self, leases: &[Lease]) -> Result<()> {
        if leases.is_empty() { Ok(()) } else { block_on(self.release(leases)) }
    }
}

impl NewContainer {
    /// Starts it in the background, and returns the warnings.
    ///
    /// # Errors
    /// It did not start. As in Docker, it stays unless it has `--rm`.
    pub fn start(&self) -> Result<Vec<String>> {
        self.runtime.start(&self.id).map_err(|error| self.clean_up_failed_start(error))
    }

    /// Starts it with its streams attached. Call [`Self::exited`] when it has exited.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_attached(&self, streams: Attach) -> Result<Session> {
        self.runtime.start_attached(&self.id, streams).map_err(|error| self.clean_up_failed_start(error))
    }

    /// Releases the overlay addresses of a `--rm` container, which its shim has removed.
    ///
    /// # Errors
    /// As [`Engine::release_blocking`].
    pub fn exited(&self) -> Result<()> {
        if self.auto_remove { self.engine.release_blocking(&self.leases) } else { Ok(()) }
    }

    fn clean_up_failed_start(&self, error: skep_runtime::Error) -> Error {
        if self.auto_remove {
            // The start's error is the one to report; the next command and the agent remove what is left.
            self.engine.begin_removal(&self.id, RemoveContainer { force: true, volumes: true }).ok();
            self.exited().ok();
        }
        error.into()
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let failed = |error| Error::new(ErrorKind::Internal, format!("cannot start the async runtime: {error}"));
    Ok(runtime.map_err(failed)?.block_on(work))
}
