//! Keeps a volume and Docker's original in step, in both directions. Everything here blocks.
//!
//! A copy's record has fingerprints of both directory trees from when they had the same content. Files go only from a side that has
//! changed since to one that has not. A held copy has no writes of its own, so it counts as unchanged.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability};
use skep_runtime::Volumes;
use skep_runtime::config::MountType;
use skep_volumes::{Pass, Progress, clone_tree};
use walkdir::WalkDir;

use super::owners::{shift_owners, to_container_id, to_host_id};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::volumes::SOURCE_LABEL;

/// How a local volume relates to Docker's volume of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Relation {
    /// Both have the same content.
    Same,
    /// The copy is held, or only Docker's has changed.
    Behind,
    /// Only the copy has changed, or Docker's files are gone.
    Ahead,
    /// Both have changed, or the volume is no copy. With the cause and the remedy.
    Conflict(String),
}

/// What writes to the original while it is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writers {
    None,
    /// The copy stays held.
    Running,
    /// The user accepts a copy that is made under writes.
    Ignored,
}

/// The metadata of all files in a directory tree.
#[derive(Default)]
struct Survey {
    /// Changes with any write: programs cannot set a ctime back.
    fingerprint: String,
    files: u64,
    bytes: u64,
    changed_at: i64,
}

impl Survey {
    /// `None` if the directory does not exist. Files that vanish meanwhile are left out; their directories have changed then.
    fn take(directory: &Path) -> Result<Option<Self>> {
        if !directory.try_exists().map_err(Error::file("read", directory))? {
            return Ok(None);
        }
        let (mut survey, mut hasher) = (Self::default(), blake3::Hasher::new());
        for entry in WalkDir::new(directory).sort_by_file_name() {
            let (entry, status) = match entry.and_then(|entry| entry.metadata().map(|status| (entry, status))) {
                Err(error) if error.io_error().is_some_and(|it| it.kind() == std::io::ErrorKind::NotFound) => continue,
                found => found.map_err(|error| Error::file("read", directory)(error.into()))?,
            };
            hasher.update([status.mode(), status.uid(), status.gid()].map(u32::to_le_bytes).as_flattened());
            // A rename of the tree changes the root's times, and a new container may replace an empty root.
            if entry.depth() > 0 {
                let times = [status.mtime(), status.mtime_nsec(), status.ctime(), status.ctime_nsec()];
                hasher.update(entry.file_name().as_bytes()).update(times.map(i64::to_le_bytes).as_flattened());
                hasher.update([status.ino(), status.len()].map(u64::to_le_bytes).as_flattened());
            }
            survey.changed_at = survey.changed_at.max(status.mtime());
            if status.is_file() {
                (survey.files, survey.bytes) = (survey.files + 1, survey.bytes.saturating_add(status.len()));
            }
        }
        Ok(Some(Self { fingerprint: hasher.finalize().to_string(), ..survey }))
    }

    fn describe(&self, directory: &Path) -> String {
        let changed_at = Timestamp::from_second(self.changed_at).unwrap_or_default();
        format!("{}, {} files, {} bytes, last written {changed_at}", directory.display(), self.files, self.bytes)
    }
}

pub(super) fn fingerprint(directory: &Path) -> Result<String> {
    Ok(Survey::take(directory)?.unwrap_or_default().fingerprint)
}

/// The fingerprints of two trees with the same content.
#[derive(Clone, Serialize, Deserialize)]
struct Agreement {
    original: String,
    copy: String,
}

/// One of Docker's volumes, and the local volume of the same name.
pub(super) struct VolumePair {
    volumes: Volumes,
    name: String,
    original: PathBuf,
    /// Whether a container with `--userns host` mounts it.
    has_host_ids: bool,
    /// Has the record, and the state of the incremental copy.
    directory: PathBuf,
}

impl Engine {
    pub(super) fn volume_pair(&self, name: &str, original: &str) -> Result<VolumePair> {
        skep_common::names::check_volume_name(name).map_err(skep_runtime::Error::InvalidVolumeName)?;
        let directory = self.migration_directory().join("volumes").join(name);
        let is_this = |kind: &MountType| matches!(kind, MountType::Volume { name: other, .. } if other == name);
        let runtime = self.runtime()?;
        let has_host_ids = super::owners::first_ids(Path::new(original)).is_some()
            && runtime.list(true)?.iter().any(|container| {
                container.mounts.iter().any(|mount| is_this(&mount.kind))
                    && runtime.record(&container.id).is_ok_and(|(record, _)| record.config.userns_mode == "host")
            });
        Ok(VolumePair {
            has_host_ids,
            volumes: runtime.volumes(),
            name: name.to_owned(),
            original: original.into(),
            directory,
        })
    }
}

impl VolumePair {
    pub(super) fn record_file(&self) -> PathBuf {
        self.directory.join("agreed.json")
    }

    /// There are two only while the original is being replaced.
    fn agreements(&self) -> Result<Vec<Agreement>> {
        Ok(files::load(&self.record_file()).map_err(skep_runtime::Error::from)?.unwrap_or_default())
    }

    fn record(&self, agreements: &[Agreement]) -> Result<()> {
        files::make_directory(&self.directory)?;
        Ok(files::store(&self.record_file(), agreements, Durability::Whole)?)
    }

    /// Whether containers may have used a copy since it was last held.
    pub(super) fn was_released(&self) -> Result<bool> {
        Ok(!self.agreements()?.is_empty())
    }

    /// Compares the two trees. The local volume must exist.
    pub(super) fn compare(&self) -> Result<Relation> {
        let (name, local) = (&self.name, self.volumes.get(&self.name)?);
        if self.volumes.is_held(name)? {
            return Ok(Relation::Behind);
        }
        let Some(original) = Survey::take(&self.original)? else { return Ok(Relation::Ahead) };
        let (copy, agreements) = (Survey::take(&local.mountpoint)?.unwrap_or_default(), self.agreements()?);
        let is_copy = local.labels.get(SOURCE_LABEL).is_some_and(|source| self.original == Path::new(source));
        let cause = match agreements.iter().find(|it| it.original == original.fingerprint) {
            Some(agreement) if agreement.copy == copy.fingerprint => return Ok(Relation::Same),
            None if agreements.iter().any(|it| it.copy == copy.fingerprint) => return Ok(Relation::Behind),
            Some(_) if is_copy => return Ok(Relation::Ahead),
            None if is_copy => format!("volume {name} has changed both in docker and in skep"),
            _ => format!("skep has a volume {name}, but no record that it is a copy of docker's"),
        };
        let path = self.original.display();
        Ok(Relation::Conflict(format!(
            "{cause} (docker's: {}; skep's: {}). To keep docker's data, remove the services and containers that use skep's (skep ps \
             -a --filter volume={name}) and run skep volume rm {name}. To keep skep's, stop dockerd and run mv {path} {path}.old. \
             Then run this again",
            original.describe(&self.original),
            copy.describe(&local.mountpoint)
        )))
    }

    /// Brings Docker's files to the local volume, which is created if it is missing.
    pub(super) fn copy_here(
        &self,
        labels: &BTreeMap<String, String>,
        is_anonymous: bool,
        writers: Writers,
    ) -> Result<()> {
        let (name, is_new) = (&self.name, self.volumes.get(&self.name).is_err());
        self.volumes.create_held(name, labels, is_anonymous)?;
        if !self.volumes.is_held(name)? {
            let _no_writers = self.volumes.exclude_writers(name)?;
            match self.compare()? {
                Relation::Conflict(reason) => return Err(Error::conflict(reason)),
                Relation::Ahead => return Ok(()),
                Relation::Same | Relation::Behind => self.volumes.hold(name)?,
            }
        }
        let result = self.fill_held_copy(writers);
        if result.is_err() && is_new {
            // It may have filled the disk that Docker uses too.
            self.volumes.remove(name, true).ok();
        }
        result
    }

    fn fill_held_copy(&self, writers: Writers) -> Result<()> {
        let (target, is_final) = (self.volumes.data(&self.name), writers == Writers::None);
        self.record(&[])?;
        let original = if is_final { fingerprint(&self.original)? } else { String::new() };
        copy_tree(
            &self.original,
            &target,
            &self.directory.join("state"),
            if is_final { Pass::Final } else { Pass::Live },
        )?;
        shift_owners(&target, &self.original, to_container_id)?;
        if is_final && fingerprint(&self.original)? != original {
            return Err(Error::conflict("something wrote to docker's volume during the copy: run this again"));
        }
        if writers != Writers::Running {
            self.record(&[Agreement { original, copy: fingerprint(&target)? }])?;
            self.volumes.end_hold(&self.name)?;
        }
        Ok(())
    }

    /// Gives Docker the local volume's files if they have changed, and holds the volume. Returns where Docker's old files are.
    pub(super) fn copy_back(&self) -> Result<Option<PathBuf>> {
        let _no_writers = self.volumes.exclude_writers(&self.name)?;
        let old_files = match self.compare()? {
            Relation::Conflict(reason) => return Err(Error::conflict(reason)),
            Relation::Same | Relation::Behind => None,
            Relation::Ahead => self.replace_original()?,
        };
        self.volumes.hold(&self.name)?;
        self.record(&[])?;
        Ok(old_files)
    }

    fn replace_original(&self) -> Result<Option<PathBuf>> {
        let (source, state, old) =
            (self.volumes.data(&self.name), self.directory.join("back"), fingerprint(&self.original)?);
        let beside = beside(&self.original, &old);
        if let Err(error) = copy_tree(&source, &beside, &state, Pass::Final) {
            files::remove_tree(&beside).ok();
            return Err(error);
        }
        if !self.has_host_ids {
            shift_owners(&beside, &self.original, to_host_id)?;
        }
        let mut agreements = self.agreements()?;
        agreements.push(Agreement { original: fingerprint(&beside)?, copy: fingerprint(&source)? });
        self.record(&agreements)?;
        exchange(&beside, &self.original)?;
        Ok((!old.is_empty()).then_some(beside))
    }
}

/// Where the replacement of a tree is made, and its old files stay. The name depends on those, so a run after a kill never takes them for
/// its own unfinished copy.
pub(super) fn beside(original: &Path, fingerprint: &str) -> PathBuf {
    original.with_extension(format!("before-skep-{fingerprint:.8}"))
}

/// Swaps two directories, of which the original may be missing.
pub(super) fn exchange(replacement: &Path, original: &Path) -> Result<()> {
    let flags = if original.exists() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
    renameat_with(CWD, replacement, CWD, original, flags)
        .map_err(|errno| Error::file("replace", original)(errno.into()))?;
    Ok(original.parent().map_or(Ok(()), files::sync_directory)?)
}

/// Makes `target` a copy of `source`, and flushes it.
pub(super) fn copy_tree(source: &Path, target: &Path, state: &Path, pass: Pass) -> Result<()> {
    clone_tree(source, target, state, pass, &Progress::default())
        .map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
    File::open(target).and_then(|it| Ok(rustix::fs::syncfs(it)?)).map_err(Error::file("flush", target))
}
