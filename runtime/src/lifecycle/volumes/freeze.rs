//! Freezes the containers that can write to a volume, for a crash-consistent copy.
//!
//! Each shim thaws its container when the connection that asked for the freeze closes, so a killed caller leaves nothing frozen.

use std::fs;
use std::os::unix::net::UnixStream;
use std::time::SystemTime;

use crate::error::{Error, Result};
use crate::records::state::Status;
use crate::records::volumes::locks::VolumeGuard;
use crate::runtime::Runtime;
use crate::streams::control::Request;

/// While this exists, a volume's writers are frozen and starts of its containers wait. Containers that the user has paused stay
/// paused afterwards.
#[derive(Debug)]
pub struct FrozenVolume {
    runtime: Runtime,
    /// Each writer's ID and [`Runtime::suspended_since`].
    writers: Vec<(String, SystemTime)>,
    _connections: Vec<UnixStream>,
    _gate: VolumeGuard,
}

impl FrozenVolume {
    /// Whether no writer has run since the freeze. A stop or an `unpause` thaws a container, and a restart policy starts one.
    pub fn is_intact(&self) -> bool {
        self.writers.iter().all(|(id, since)| self.runtime.suspended_since(id) == Some(*since))
    }
}

impl Runtime {
    /// Freezes the writers of a volume. `None` if one is starting or exiting, or another freeze is in progress: try again shortly.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`], or a container cannot be frozen.
    pub fn freeze_volume(&self, name: &str) -> Result<Option<FrozenVolume>> {
        let volumes = self.volumes();
        volumes.get(name)?;
        volumes.repair_users(name)?;
        let gate = match volumes.close_start_gate(name) {
            Err(Error::VolumeBusy { .. }) => return Ok(None),
            gate => gate?,
        };
        let mut users = volumes.read_users(name)?;
        users.retain(|user| user.is_active && user.can_write);
        if users.iter().any(|user| !user.state.status.is_active()) {
            return Ok(None);
        }
        let (mut writers, mut connections) = (Vec::new(), Vec::new());
        for user in users {
            if user.state.status != Status::Restarting {
                match self.freeze_until_stream_closes(&user.record.id) {
                    Err(Error::NotRunning(_)) => return Ok(None),
                    connection => connections.push(connection?),
                }
            }
            let Some(since) = self.suspended_since(&user.record.id) else { return Ok(None) };
            writers.push((user.record.id, since));
        }
        Ok(Some(FrozenVolume { runtime: self.clone(), writers, _connections: connections, _gate: gate }))
    }

    /// When the state of a container that is paused or waiting to restart last changed; `None` if it may be executing.
    fn suspended_since(&self, id: &str) -> Option<SystemTime> {
        // The shim records a thaw or a start after the fact. It has one thread, so it has done that once it answers a request.
        self.query_shim(id, &Request::Reload).ok()?;
        let status = self.load_container_state(id).ok()??.status;
        let modified = fs::metadata(self.container_paths(id).state_file()).ok()?.modified().ok()?;
        matches!(status, Status::Paused | Status::Restarting).then_some(modified)
    }
}
