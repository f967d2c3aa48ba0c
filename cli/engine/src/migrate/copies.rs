//! Decides whether a local volume holds the data of the Docker volume with the same name.

use std::os::unix::fs::MetadataExt;

use jiff::Timestamp;
use walkdir::WalkDir;

use crate::docker::volume::Volume;
use crate::volumes::SOURCE_LABEL;

/// Why a local volume does not hold Docker's data.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mismatch {
    NotCopied,
    Outdated,
}

impl Mismatch {
    pub(super) fn find(original: &Volume, local: &skep_runtime::Volume) -> Option<Self> {
        if local.labels.get(SOURCE_LABEL) == Some(&original.mountpoint) {
            return may_have_changed(&original.mountpoint, local.created).then_some(Self::Outdated);
        }
        let shares_files = local
            .options
            .get("device")
            .is_some_and(|device| *device == original.mountpoint || original.options.as_ref() == Some(&local.options));
        (!shares_files).then_some(Self::NotCopied)
    }

    /// The cause and the remedy.
    pub(super) fn explain(self, volume: &str) -> String {
        let cause = match self {
            Self::NotCopied => format!("skep has a volume {volume}, but no record that it is a copy of docker's"),
            Self::Outdated => format!("docker has used volume {volume} since it was copied"),
        };
        format!(
            "{cause}. To replace skep's data with docker's: remove the services and containers that use it (skep ps -a \
             --filter volume={volume}), skep volume rm {volume}, then run this again. To keep skep's data, remove the volume \
             in docker"
        )
    }
}

/// Whether anything in a directory tree has changed since `time`, or cannot be read. The ctime also shows removed files, and programs
/// cannot set it back.
fn may_have_changed(directory: &str, time: Timestamp) -> bool {
    let time = (time.as_second(), i64::from(time.subsec_nanosecond()));
    let mut files = WalkDir::new(directory).into_iter().map(|entry| entry?.metadata());
    !files.all(|file| file.is_ok_and(|file| (file.ctime(), file.ctime_nsec()) <= time))
}
