//! Freezes the containers that can write to a volume, for a crash-consistent copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, SystemTime};

use crate::error::{Error, Result};
use crate::lifecycle::hold::Hold;
use crate::records::state::Status;
use crate::records::volumes::locks::VolumeGuard;
use crate::runtime::Runtime;
use crate::streams::control::Request;

/// While this exists, a volume's writers are frozen and starts of its containers wait. Containers that the user has paused stay
/// paused afterwards.
#[derive(Debug)]
pub struct FrozenVolume {
    runtime: Runtime,
    /// The containers that can write to the volume but whose shims will not report a thaw, as pairs of container ID and
    /// [`Runtime::suspended_since`] time. If that time changes, the container may have run during the copy.
    untracked: Vec<(String, SystemTime)>,
    holds: Vec<Hold>,
    _gates: Vec<VolumeGuard>,
}

impl FrozenVolume {
    /// Whether no container that can write to the volume has run since the freeze. A stop or an `unpause` thaws a container, and a restart
    /// policy starts one.
    pub fn is_intact(&self) -> bool {
        self.holds.iter().filter(|freeze_hold| freeze_hold.is_tracked).all(Hold::is_intact)
            && self
                .untracked
                .iter()
                .all(|(container_id, suspended_at)| self.runtime.suspended_since(container_id) == Some(*suspended_at))
    }

    /// Whether the freeze of any container has timed out. A shim thaws its container if this process stops sending keepalives, as it does
    /// while suspended.
    pub fn has_expired(&self) -> bool {
        self.holds.iter().any(Hold::has_expired)
    }
}

impl Drop for FrozenVolume {
    fn drop(&mut self) {
        // Each hold waits for its shim when it is dropped, and a slow shim must not keep the other containers frozen.
        self.holds.iter().for_each(Hold::release);
    }
}

impl Runtime {
    /// Freezes the writers of volumes. `None` if one is starting or exiting, or another freeze is in progress: try again shortly. The
    /// writers are thawed after `limit`, whatever the caller does.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`] if a volume does not exist. Also fails if a container cannot be frozen.
    pub fn freeze_volumes(&self, names: &[&str], limit: Duration) -> Result<Option<FrozenVolume>> {
        let (volumes, names) = (self.volumes(), BTreeSet::from_iter(names));
        // Repair before blocking starts on the volumes, because a repair may itself start a container.
        for name in &names {
            volumes.get(name)?;
            volumes.repair_users(name)?;
        }
        let (mut volume_guards, mut writing_containers) = (Vec::new(), BTreeMap::new());
        for name in names {
            match volumes.close_start_gate(name) {
                Err(Error::VolumeBusy { .. }) => return Ok(None),
                volume_guard => volume_guards.push(volume_guard?),
            }
            let active_writers = volumes.read_users(name)?.into_iter().filter(|user| user.is_active && user.can_write);
            writing_containers.extend(active_writers.map(|user| (user.record.id, user.state.status)));
        }
        if writing_containers.values().any(|status| !status.is_active()) {
            return Ok(None);
        }
        let (mut untracked_writers, mut freeze_holds) = (Vec::new(), Vec::new());
        for (id, status) in writing_containers {
            let freeze_hold = match (status != Status::Restarting).then(|| self.hold(&id, limit)).transpose() {
                Err(Error::NotRunning(_)) => return Ok(None),
                freeze_hold => freeze_hold?,
            };
            if !freeze_hold.as_ref().is_some_and(|freeze_hold| freeze_hold.is_tracked) {
                let Some(suspended_at) = self.suspended_since(&id) else { return Ok(None) };
                untracked_writers.push((id, suspended_at));
            }
            freeze_holds.extend(freeze_hold);
        }
        Ok(Some(FrozenVolume {
            runtime: self.clone(),
            untracked: untracked_writers,
            holds: freeze_holds,
            _gates: volume_guards,
        }))
    }

    /// When the state of a container that is paused or waiting to restart last changed; `None` if it may be executing.
    fn suspended_since(&self, container_id: &str) -> Option<SystemTime> {
        // The shim records a thaw or a start only afterwards. Once it has responded to a request, its state file is up to date.
        self.query_shim(container_id, &Request::Reload).ok()?;
        let status = self.load_container_state(container_id).ok()??.status;
        let state_mtime = fs::metadata(self.container_paths(container_id).state_file()).ok()?.modified().ok()?;
        matches!(status, Status::Paused | Status::Restarting).then_some(state_mtime)
    }
}
