//! Makes the consistent local copies of the volumes that a backup uploads.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use skep_common::ErrorKind;
use skep_common::error::{Error, Result};
use skep_runtime::{FrozenVolume, Runtime, StagingVolume};
use skep_volumes::{Pass, Progress, clone_tree};

use super::{check_not_cancelled, from_volumes_error, thread_error};

/// The longest time for which containers stay frozen.
const FREEZE_LIMIT: Duration = Duration::from_secs(120);
/// How often the copy is attempted if containers are thawed or restarted during it.
const FREEZE_ATTEMPTS: usize = 3;
/// A live copy that takes longer than this is repeated once, so that the files changed meanwhile need not be copied while the containers
/// are frozen.
const CATCH_UP_AFTER: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Copies a volume to its staging volume.
pub(super) struct VolumeCloner<'a> {
    pub(super) runtime: &'a Runtime,
    pub(super) volume: &'a str,
    pub(super) staging: StagingVolume<'a>,
    pub(super) progress: &'a Progress,
}

impl VolumeCloner<'_> {
    /// Copies at low priority while the containers run, so that the final pass has little to do.
    pub(super) fn copy_live(&self) -> Result<()> {
        self.staging.open(&BTreeMap::new(), &BTreeMap::new())?;
        thread::scope(|scope| {
            let copy_thread = thread::Builder::new().spawn_scoped(scope, || {
                skep_runtime::lower_thread_priority();
                self.copy(Pass::Live, self.progress)
            });
            copy_thread.map_err(thread_error)?.join().unwrap_or_else(|_| Err(panic_error()))
        })
    }

    fn copy(&self, copy_pass: Pass, progress: &Progress) -> Result<()> {
        let source = self.runtime.volumes().data(self.volume);
        clone_tree(&source, &self.staging.data(), &self.staging.state(), copy_pass, progress).map_err(|error| {
            from_volumes_error(error)
                .because(format!("cannot make a local copy of volume {} for the backup", self.volume))
        })
    }
}

/// Runs the final copy pass, so that the staging volumes match their sources exactly. Fails if a container that can write to them is
/// running.
pub(super) fn copy_stopped(cloners: &[VolumeCloner<'_>]) -> Result<()> {
    let mut volume_guards = Vec::new();
    for cloner in cloners {
        cloner.staging.open(&BTreeMap::new(), &BTreeMap::new())?;
        volume_guards.push(cloner.runtime.volumes().exclude_writers(cloner.volume)?);
    }
    cloners.iter().try_for_each(|cloner| cloner.copy(Pass::Final, cloner.progress))
}

/// Copies the volumes consistently by pausing all containers that write to them during the final copy pass. Returns how long the containers
/// were paused.
pub(super) fn copy_paused(cloners: &[VolumeCloner<'_>]) -> Result<Duration> {
    let Some(first_cloner) = cloners.first() else { return Ok(Duration::ZERO) };
    let volumes = cloners.iter().map(|cloner| cloner.volume).collect();
    let paused_copy = PausedCopy { runtime: first_cloner.runtime, progress: first_cloner.progress, cloners, volumes };
    for _ in 0..FREEZE_ATTEMPTS {
        let start_time = Instant::now();
        cloners.iter().try_for_each(VolumeCloner::copy_live)?;
        if start_time.elapsed() > CATCH_UP_AFTER {
            cloners.iter().try_for_each(VolumeCloner::copy_live)?;
        }
        let (freeze_guard, frozen_at) = paused_copy.freeze()?;
        if paused_copy.copy_and_thaw(freeze_guard, frozen_at)? {
            return Ok(frozen_at.elapsed());
        }
    }
    Err(paused_copy.unstable_error())
}

/// The final copy pass over a set of volumes, made while the containers that write to them are frozen.
struct PausedCopy<'a> {
    runtime: &'a Runtime,
    progress: &'a Progress,
    cloners: &'a [VolumeCloner<'a>],
    volumes: Vec<&'a str>,
}

impl PausedCopy<'_> {
    fn freeze(&self) -> Result<(FrozenVolume, Instant)> {
        let start_time = Instant::now();
        while start_time.elapsed() < FREEZE_LIMIT {
            check_not_cancelled(self.progress)?;
            let frozen_at = Instant::now();
            let freeze_guard = self.runtime.freeze_volumes(&self.volumes, FREEZE_LIMIT).map_err(|error| {
                Error::from(error).because(format!(
                    "cannot pause the containers of {} (try consistency stop or none)",
                    self.subject()
                ))
            })?;
            match freeze_guard {
                Some(freeze_guard) => return Ok((freeze_guard, frozen_at)),
                None => thread::sleep(POLL_INTERVAL),
            }
        }
        Err(self.unstable_error())
    }

    /// Copies the volumes, and returns whether the containers that write to them stayed frozen. The copy has its own thread, so that a
    /// stalled disk cannot delay the thaw.
    fn copy_and_thaw(&self, freeze_guard: FrozenVolume, frozen_at: Instant) -> Result<bool> {
        let pass_progress = &Progress::default();
        thread::scope(|scope| {
            let (sender, result_rx) = mpsc::channel();
            let copy_volumes = move || {
                drop(sender.send(self.cloners.iter().try_for_each(|cloner| cloner.copy(Pass::Final, pass_progress))))
            };
            thread::Builder::new().spawn_scoped(scope, copy_volumes).map_err(thread_error)?;
            let copy_result = loop {
                match result_rx.recv_timeout(POLL_INTERVAL) {
                    Ok(copy_result) if freeze_guard.is_intact() => break copy_result.map(|()| true),
                    _ if freeze_guard.has_expired() => break Err(self.suspended_error()),
                    _ if frozen_at.elapsed() >= FREEZE_LIMIT => break Err(self.limit_error()),
                    Ok(_) => break Ok(false),
                    Err(RecvTimeoutError::Disconnected) => break Err(panic_error()),
                    Err(RecvTimeoutError::Timeout) => {}
                }
                if let Err(error) = check_not_cancelled(self.progress) {
                    break Err(error);
                }
            };
            drop(freeze_guard);
            pass_progress.cancelled.store(true, Ordering::Relaxed);
            copy_result
        })
    }

    fn subject(&self) -> String {
        format!("volume{} {}", if self.volumes.len() == 1 { "" } else { "s" }, self.volumes.join(", "))
    }

    fn limit_error(&self) -> Error {
        Error::conflict(format!(
            "cannot copy {} within the {} s for which containers may be paused: use consistency stop, a dump with \
             consistency none, or a file system with reflinks",
            self.subject(),
            FREEZE_LIMIT.as_secs()
        ))
    }

    fn suspended_error(&self) -> Error {
        Error::conflict(format!(
            "the containers of {} were unpaused before the copy was complete, because the process that makes it was \
             suspended: start the backup again",
            self.subject()
        ))
    }

    fn unstable_error(&self) -> Error {
        Error::conflict(format!(
            "cannot keep the containers of {} paused, because they keep starting or stopping: try again when they are stable",
            self.subject()
        ))
    }
}

fn panic_error() -> Error {
    Error::new(ErrorKind::Internal, "the thread that copies the volume panicked")
}
