//! Container lifecycle operations: start, stop, restart, kill, pause, unpause, rename, wait, and status queries. Each
//! is one blocking call to the runtime.

use skep_common::files::FileLock;
use skep_runtime::StopOptions;
use skep_runtime::state::Status;

use super::list::to_docker_ports;
use crate::docker::container::Port;
use crate::engine::Engine;
use crate::error::Result;

impl Engine {
    /// Starts a container, unless it is running. Returns warnings for the user.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or the container cannot be started. In that case [`crate::Error::exit_code`] matches Docker's exit
    /// code.
    pub fn start_container(&self, name_or_id: &str) -> Result<Vec<String>> {
        Ok(self.runtime()?.start(name_or_id)?)
    }

    /// The SELinux warnings that starting this container will return, for clients that cannot receive warnings when they start it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub fn expected_selinux_denials(&self, name_or_id: &str) -> Result<Vec<String>> {
        if !skep_runtime::kernel::selinux::is_enabled() {
            return Ok(Vec::new());
        }
        let runtime = self.runtime()?;
        Ok(runtime.expected_selinux_denials(&runtime.record(name_or_id)?.0))
    }

    /// Stops a container gracefully, and kills it if it does not exit.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist, [`crate::ErrorKind::BadArgument`] for an invalid signal.
    pub fn stop_container(&self, name_or_id: &str, options: &StopOptions) -> Result<()> {
        Ok(self.runtime()?.stop(name_or_id, options)?)
    }

    /// Stops all containers and the proxy for a host shutdown. Containers restart after boot according to their restart policies.
    ///
    /// # Errors
    /// The containers cannot be listed.
    pub fn halt_containers(&self) -> Result<()> {
        self.runtime()?.halt()?;
        self.stop_proxy()
    }

    /// Stops a container if it is running, and starts it. Returns warnings for the user.
    ///
    /// # Errors
    /// Same errors as [`Self::stop_container`] and [`Self::start_container`].
    pub fn restart_container(&self, name_or_id: &str, options: &StopOptions) -> Result<Vec<String>> {
        Ok(self.runtime()?.restart(name_or_id, options)?)
    }

    /// Protects a container that the caller will stop and start from prunes and unforced removals, until the lock is dropped.
    ///
    /// # Errors
    /// Same errors as [`skep_runtime::Runtime::lock_for_restart`].
    pub fn lock_container_for_restart(&self, name_or_id: &str) -> Result<FileLock> {
        Ok(self.runtime()?.lock_for_restart(name_or_id)?)
    }

    /// Sends a signal to a container's init process.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is not running.
    pub fn kill_container(&self, name_or_id: &str, signal: &str) -> Result<()> {
        Ok(self.runtime()?.kill(name_or_id, signal)?)
    }

    /// Pauses a container by freezing its processes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is not running.
    pub fn pause_container(&self, name_or_id: &str) -> Result<()> {
        Ok(self.runtime()?.pause(name_or_id)?)
    }

    /// Unpauses a container by thawing its processes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is not paused.
    pub fn unpause_container(&self, name_or_id: &str) -> Result<()> {
        Ok(self.runtime()?.unpause(name_or_id)?)
    }

    /// Renames a container.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist, [`crate::ErrorKind::Conflict`] if the new name is taken.
    pub fn rename_container(&self, name_or_id: &str, name: &str) -> Result<()> {
        Ok(self.runtime()?.rename(name_or_id, name)?)
    }

    /// Waits for a container's final exit and returns its exit code.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub fn wait_container(&self, name_or_id: &str) -> Result<i32> {
        Ok(self.runtime()?.wait(name_or_id)?)
    }

    /// A container's status.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub fn container_status(&self, name_or_id: &str) -> Result<Status> {
        Ok(self.runtime()?.record(name_or_id)?.1.status)
    }

    /// Resizes a container's terminal.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is not running.
    pub fn resize_container(&self, name_or_id: &str, rows: u16, columns: u16) -> Result<()> {
        Ok(self.runtime()?.resize(name_or_id, rows, columns)?)
    }

    /// The ports that a container has published.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub fn container_ports(&self, name_or_id: &str) -> Result<Vec<Port>> {
        let sandbox = self.runtime()?.details(name_or_id)?.sandbox;
        Ok(sandbox.iter().flat_map(|sandbox| to_docker_ports(&sandbox.ports)).collect())
    }
}
