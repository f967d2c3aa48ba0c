//! The operations on a repository.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id};
use skep_image::Environment;

use super::archiver::{Source, archive};
use super::backend::{Backend, restart_if_stale};
use super::check::{CheckOptions, CheckReport, check};
use super::directory::DirectoryStore;
use super::keys::unlock;
use super::locks::{LockKind, with_lock};
use super::order::{after_tag, expired, sort_as_saved};
use super::prune::Deletion;
use super::repair::repair_suspects;
use super::restore::restore;
use super::s3::S3Store;
use super::secrets::{parse_credentials, parse_password};
use super::store::{Store, to_hex};
use super::survey::Inspector;
use super::{Access, Listing, NewSnapshot, Retention, Snapshot, prune};
use crate::error::{Error, Result};
use crate::tree::path::TreePath;
use crate::{Pass, Progress};

/// An unlocked restic repository. It keeps no cache on disk, and several nodes may use it at once. Calls that write hold one of restic's locks.
pub struct Repository {
    backend: Backend,
}

impl fmt::Debug for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Repository").field(&self.backend.store.url()).finish()
    }
}

impl Repository {
    /// Opens a repository. With `create`, a missing one is created, and so is its bucket or directory.
    ///
    /// # Errors
    /// Fails if the store is unreachable or denies access, the repository is missing or damaged, or the password is wrong.
    pub fn open(access: &Access, environment: &Environment, create: bool) -> Result<Self> {
        let password = parse_password(&access.password)?;
        let store: Arc<dyn Store> = if access.url.starts_with('/') {
            Arc::new(DirectoryStore::new(&access.url))
        } else {
            Arc::new(S3Store::new(&access.url, parse_credentials(&access.credentials)?, environment)?)
        };
        let (key, config) = unlock(&store, &password, create)?;
        if !matches!(config.version, 1 | 2) {
            return Err(Error::new(format!(
                "the backup repository {} has format version {}: use one with version 1 or 2",
                access.url, config.version
            )));
        }
        Ok(Self { backend: Backend { store, cipher: key.cipher, config, suspects: Mutex::default() } })
    }

    /// Lists the snapshots, oldest first. Those of one path are in the order in which they were saved, even if their dates are not.
    /// Damaged snapshot files are left out.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.list()?.snapshots)
    }

    /// Like [`Self::snapshots`], but also lists the damaged snapshot files.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn list(&self) -> Result<Listing> {
        let mut snapshot_files = self.backend.read_snapshots(|_| true)?;
        sort_as_saved(&mut snapshot_files.files);
        Ok(Listing {
            snapshots: snapshot_files.files.into_iter().map(summarize).collect(),
            unreadable: snapshot_files.unreadable.iter().map(|object| to_hex(&object.id)).collect(),
        })
    }

    /// Backs up the directory `source`. Only new content is uploaded.
    ///
    /// With `Pass::Live`, the backup skips files whose metadata proves them unchanged since the latest snapshot with the same name and
    /// host. With `Pass::Final` it reads every file, because `source` is then normally a newly made clone of the volume.
    ///
    /// # Errors
    /// Fails, and saves no snapshot, if any file cannot be read or stored.
    pub fn back_up(
        &self,
        source: &Path,
        pass: Pass,
        new_snapshot: &NewSnapshot,
        progress: &Progress,
    ) -> Result<Snapshot> {
        self.back_up_after(None, source, pass, new_snapshot, progress)
    }

    /// As [`Self::back_up`], but compares the files with the snapshot that has the full ID `parent`, if that exists with the same name.
    ///
    /// # Errors
    /// The same errors as [`Self::back_up`].
    pub fn back_up_after(
        &self,
        parent: Option<&str>,
        source: &Path,
        pass: Pass,
        new: &NewSnapshot,
        progress: &Progress,
    ) -> Result<Snapshot> {
        let name = TreePath::parse(new.name.as_bytes()).ok().filter(|name| name.depth() > 0);
        let name = name.ok_or_else(|| Error::new(format!("{:?} is not a valid path in a snapshot", new.name)))?;
        let path = format!("/{}", name.display());
        let mut snapshot = SnapshotFile {
            time: new.time.to_zoned(TimeZone::UTC),
            hostname: new.hostname.clone(),
            program_version: concat!("skep ", env!("CARGO_PKG_VERSION")).to_owned(),
            ..SnapshotFile::default()
        };
        new.tags.iter().for_each(|tag| snapshot.tags.add(tag.clone()));
        snapshot.paths.add(path.clone());
        let mut earlier_snapshots = self.backend.read_snapshots(|_| true)?.files;
        earlier_snapshots.retain(|file| file.paths.contains(&path));
        sort_as_saved(&mut earlier_snapshots);
        for file in earlier_snapshots.iter().filter(|file| file.time.timestamp() > new.time) {
            snapshot.tags.add(after_tag(file));
        }
        let requested_parent = earlier_snapshots.iter().find(|file| Some(file.id.to_hex().as_str()) == parent);
        let parent = requested_parent.or_else(|| earlier_snapshots.iter().rfind(|file| file.hostname == new.hostname));
        snapshot.parent = parent.map(|file| file.id);
        let source = Source { root: source, name: &name, pass, parent: parent.map(|file| file.tree), progress };
        let attempt = || {
            self.backend.check_not_replaced()?;
            archive(&self.backend, &source, snapshot.clone()).map(summarize)
        };
        with_lock(&self.backend, LockKind::Shared, || {
            self.backend.store.set_reserve(true);
            restart_if_stale(attempt)
        })
    }

    /// Restores a snapshot, given its ID or a unique prefix, into the empty directory `target`. The files are verified and durable on
    /// return.
    ///
    /// # Errors
    /// Fails if the snapshot is missing or damaged, or the target cannot be written. The caller removes what was restored until then.
    pub fn restore(&self, id: &str, target: &Path, progress: &Progress) -> Result<()> {
        let matching_snapshots =
            self.backend.read_snapshots(|candidate| !id.is_empty() && candidate.to_hex().starts_with(id))?;
        let store = &self.backend.store;
        let quantifier = match (matching_snapshots.files.as_slice(), matching_snapshots.unreadable.len()) {
            ([snapshot], 0) => return restore(&self.backend, snapshot, target, progress),
            ([], 1) => return Err(store.damaged(&format!("the file of snapshot {id} cannot be decrypted"))),
            ([], 0) => "no",
            _ => "more than one",
        };
        let url = store.url();
        Err(Error::new(format!("the backup repository {url} has {quantifier} snapshot {id:?}: see `skep backup ls`")))
    }

    /// Among the snapshots that have all of `tags`, removes those that `retention` does not select, and returns their number. If all
    /// counts are 0, it removes none. Snapshots whose dates contradict their order do not displace each other.
    ///
    /// # Errors
    /// Fails if a snapshot cannot be read or removed.
    pub fn forget(&self, tags: &[String], retention: &Retention) -> Result<u64> {
        self.forget_except(tags, retention, "")
    }

    /// Like [`Self::forget`], but never removes the snapshot with the full ID `protected_id`.
    ///
    /// # Errors
    /// The same errors as [`Self::forget`].
    pub(crate) fn forget_except(&self, tags: &[String], retention: &Retention, protected_id: &str) -> Result<u64> {
        if *retention == Retention::default() {
            return Ok(0);
        }
        self.backend.check_deletable()?;
        let mut tagged_snapshots = self.backend.read_snapshots(|_| true)?.files;
        tagged_snapshots.retain(|file| tags.iter().all(|tag| file.tags.contains(tag)));
        let expired_ids = expired(&tagged_snapshots, retention)
            .map_err(|error| Error::new(format!("cannot apply the retention: {}", error.display_log())))?;
        let ids = Vec::from_iter(expired_ids.iter().map(|id| to_hex(id)).filter(|id| id != protected_id));
        self.remove_snapshots(&ids).map(|()| ids.len() as u64)
    }

    /// Removes snapshots by their full IDs, in this order. A missing one is no error. Their data stays until it is pruned.
    ///
    /// # Errors
    /// Fails if an ID is invalid, or the store rejects the deletion.
    pub fn remove_snapshots(&self, ids: &[String]) -> Result<()> {
        let ids = parse_ids(ids)?;
        let remove = || ids.iter().try_for_each(|id| self.backend.remove(FileType::Snapshot, id));
        if ids.is_empty() { Ok(()) } else { self.with_reserve(|| with_lock(&self.backend, LockKind::Shared, remove)) }
    }

    /// Looks for missing and damaged objects. Backups, prunes and other checks may run meanwhile.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or has no intact key. Other damage is in the report.
    pub fn check(&self, options: &CheckOptions, progress: &Progress) -> Result<CheckReport> {
        check(&self.backend, options, progress)
    }

    /// Repairs the packs that seemed damaged to earlier calls, as a check would. If there are none, it sends no request.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn repair_noticed_damage(&self, progress: &Progress) -> Result<()> {
        repair_suspects(&self.backend, progress)
    }

    /// Returns the full IDs from `ids` whose snapshots exist but cannot be restored. The result matches that of a check that reads no file
    /// data.
    ///
    /// # Errors
    /// Fails if an ID is invalid, or the store cannot be read.
    pub fn damaged_among(&self, ids: &[String], progress: &Progress) -> Result<Vec<String>> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let (ids, mut inspector) = (parse_ids(ids)?, Inspector::new(&self.backend, progress));
        restart_if_stale(|| {
            let repository_scan = inspector.survey(self.backend.read_snapshots(|id| ids.contains(id))?, |_| false)?;
            Ok(repository_scan.damaged.iter().map(to_hex).collect())
        })
    }

    /// Marks unreferenced data, and deletes data that was marked a day ago and is still unreferenced. The delay is 30 days while a snapshot
    /// is damaged. Backups, checks and other prunes may run meanwhile.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn prune(&self) -> Result<()> {
        self.with_reserve(|| prune::prune(&self.backend, Deletion::Delayed))
    }

    /// Like [`Self::prune`], but deletes unreferenced data at once, unless a snapshot is damaged.
    ///
    /// # Errors
    /// As [`Self::prune`]. Also fails if another process holds a lock.
    pub fn prune_now(&self) -> Result<()> {
        self.with_reserve(|| prune::prune(&self.backend, Deletion::Now))
    }

    /// Lends the store's reserve to `work`, which frees space.
    fn with_reserve(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        self.backend.store.set_reserve(false);
        work().inspect(|()| self.backend.store.set_reserve(true))
    }

    /// Whether no prune has finished for a day, by the store's clock.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn is_prune_due(&self) -> Result<bool> {
        prune::is_due(&self.backend)
    }
}

fn parse_ids(snapshot_ids: &[String]) -> Result<Vec<Id>> {
    snapshot_ids
        .iter()
        .map(|id| id.parse().map_err(|_| Error::new(format!("{id:?} is not a full snapshot ID"))))
        .collect()
}

fn summarize(file: SnapshotFile) -> Snapshot {
    Snapshot {
        id: to_hex(&file.id),
        time: file.time.timestamp(),
        tags: file.tags.iter().cloned().collect(),
        bytes: file.summary.map_or(0, |summary| summary.total_bytes_processed),
        hostname: file.hostname,
    }
}
