//! Makes the consistent local copy of a volume that a backup uploads.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use skep_runtime::{FrozenVolume, Runtime, StagingVolume};
use skep_volumes::{Pass, Progress, clone_tree};

use super::{check_not_cancelled, from_volumes_error, thread_error};
use crate::ErrorKind;
use crate::error::{Error, Result};

/// The longest time for which containers stay frozen.
const FREEZE_LIMIT: Duration = Duration::from_secs(120);
/// How often the copy is attempted if containers are thawed or restarted during it.
const FREEZE_ATTEMPTS: usize = 3;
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
            let copy = thread::Builder::new().spawn_scoped(scope, || {
                skep_runtime::lower_thread_priority();
                self.copy(Pass::Live, self.progress)
            });
            copy.map_err(thread_error)?.join().unwrap_or_else(|_| Err(panic_error()))
        })
    }

    /// Makes the copy exact. Fails if a writer is running.
    pub(super) fn copy_stopped(&self) -> Result<()> {
        self.staging.open(&BTreeMap::new(), &BTreeMap::new())?;
        let _gate = self.runtime.volumes().exclude_writers(self.volume)?;
        self.copy(Pass::Final, self.progress)
    }

    /// Makes an exact copy, with the writers frozen for its last pass.
    pub(super) fn copy_paused(&self) -> Result<()> {
        for _ in 0..FREEZE_ATTEMPTS {
            self.copy_live()?;
            if self.copy_and_thaw(self.freeze()?)? {
                return Ok(());
            }
        }
        Err(self.unstable_error())
    }

    fn freeze(&self) -> Result<FrozenVolume> {
        let started = Instant::now();
        while started.elapsed() < FREEZE_LIMIT {
            check_not_cancelled(self.progress)?;
            let frozen = self.runtime.freeze_volume(self.volume).map_err(|error| {
                let volume = self.volume;
                Error::from(error)
                    .because(format!("cannot pause the containers of volume {volume} (try consistency stop or none)"))
            })?;
            match frozen {
                Some(frozen) => return Ok(frozen),
                None => thread::sleep(POLL_INTERVAL),
            }
        }
        Err(self.unstable_error())
    }

    /// Returns whether the writers stayed frozen. The copy has its own thread, so that a stalled disk cannot delay the thaw.
    fn copy_and_thaw(&self, frozen: FrozenVolume) -> Result<bool> {
        let (started, pass) = (Instant::now(), &Progress::default());
        thread::scope(|scope| {
            let (sender, copied) = mpsc::channel();
            let copy = move || drop(sender.send(self.copy(Pass::Final, pass)));
            thread::Builder::new().spawn_scoped(scope, copy).map_err(thread_error)?;
            let result = loop {
                match copied.recv_timeout(POLL_INTERVAL) {
                    Ok(result) if frozen.is_intact() => break result.map(|()| true),
                    Ok(_) => break Ok(false),
                    Err(RecvTimeoutError::Disconnected) => break Err(panic_error()),
                    Err(RecvTimeoutError::Timeout) if started.elapsed() > FREEZE_LIMIT => break Err(self.limit_error()),
                    Err(RecvTimeoutError::Timeout) => {}
                }
                if let Err(error) = check_not_cancelled(self.progress) {
                    break Err(error);
                }
            };
            drop(frozen);
            pass.cancelled.store(true, Ordering::Relaxed);
            result
        })
    }

    fn copy(&self, pass: Pass, progress: &Progress) -> Result<()> {
        let source = self.runtime.volumes().data(self.volume);
        clone_tree(&source, &self.staging.data(), &self.staging.state(), pass, progress).map_err(|error| {
            from_volumes_error(error)
                .because(format!("cannot make a local copy of volume {} for the backup", self.volume))
        })
    }

    fn limit_error(&self) -> Error {
        Error::conflict(format!(
            "volume {} was not copied within the {} s for which its containers may be paused: use consistency stop, a dump \
             with consistency none, or a file system with reflinks",
            self.volume,
            FREEZE_LIMIT.as_secs()
        ))
    }

    fn unstable_error(&self) -> Error {
        Error::conflict(format!(
            "cannot keep the containers of volume {} paused, because they keep starting or stopping: try again when they are stable",
            self.volume
        ))
    }
}

fn panic_error() -> Error {
    Error::new(ErrorKind::Internal, "the thread that copies the volume panicked")
}
