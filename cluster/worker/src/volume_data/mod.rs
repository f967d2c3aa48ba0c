//! The files of this host's volumes: export, import, backup and restore. Everything here blocks.
//!
//! The swarm's executor also uses these modules to carry out its volume operations. Volume locks and temporary staging volumes are provided
//! by [`skep_runtime::VolumeOperation`]. File copying and the backup repository format are implemented in `skep_volumes`.

pub(crate) mod backup;
mod clone;
mod commands;
mod helper;
pub(crate) mod hooks;
pub(crate) mod identity;
mod labels;
mod last_backups;
pub(crate) mod marks;
pub(crate) mod repository;
pub(crate) mod restore;
pub(crate) mod swarm_state;
pub(crate) mod verify;

use std::sync::atomic::Ordering;

use skep_common::ErrorKind;
use skep_common::error::{Error, Result};
use skep_volumes::Progress;

pub use commands::{
    RepositoryFiles, RestoreOptions, Verification, VerifyOptions, back_up_volumes, check_backups, export_volume,
    fetch_swarm_snapshot, import_volume, list_backup_catalog, prune_backups, remove_backups, restore_volumes,
    verify_backup,
};
pub use helper::run_helper;
pub use marks::{await_kept_volumes, reason_to_keep, reason_to_refuse_creation, reason_to_refuse_removal};

/// The labels that name the stack or the Compose project to which a volume belongs.
pub const OWNER_LABELS: [&str; 2] = ["com.docker.stack.namespace", "com.docker.compose.project"];

pub(crate) fn from_volumes_error(error: skep_volumes::Error) -> Error {
    to_error(error.to_string(), error.is_retryable())
}

fn to_error(message: String, is_retryable: bool) -> Error {
    Error::new(if is_retryable { ErrorKind::Unavailable } else { ErrorKind::Internal }, message)
}

fn check_not_cancelled(progress: &Progress) -> Result<()> {
    match progress.cancelled.load(Ordering::Relaxed) {
        true => Err(Error::new(ErrorKind::Unavailable, "the operation was cancelled")),
        false => Ok(()),
    }
}

pub(crate) fn thread_error(error: std::io::Error) -> Error {
    Error::new(ErrorKind::Unavailable, format!("cannot start a thread: {error}"))
}

pub(crate) fn now_ns() -> i64 {
    i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}
