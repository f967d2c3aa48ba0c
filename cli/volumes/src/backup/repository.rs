//! The operations on a repository.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use rustic_core::repofile::{ConfigFile, SnapshotFile};
use rustic_core::{BackupOptions, FileType, OpenStatus, PruneOptions};
use skep_image::Environment;

use super::backend::{Backend, PRUNE_DELAY_HOURS};
use super::blobs::Blobs;
use super::directory::DirectoryStore;
use super::keys::{Key, unlock};
use super::order::{after_tag, expired, sort_as_saved};
use super::restore::restore;
use super::s3::S3Store;
use super::secrets::{parse_credentials, parse_password};
use super::source::Source;
use super::store::{CONFIG, Store};
use super::{Access, NewSnapshot, Retention, Snapshot};
use crate::error::{Error, Result};
use crate::tree::path::TreePath;
use crate::{Pass, Progress};

/// How often an operation starts again because another node has removed a snapshot or an index file.
const RESTARTS_MAX: usize = 5;

/// An unlocked restic repository. It keeps no cache on disk and takes no locks, and several nodes may use it at once.
pub struct Repository {
    store: Arc<dyn Store>,
    key: Key,
    config: ConfigFile,
}

impl fmt::Debug for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Repository").field(&self.store.url()).finish()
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
        Ok(Self { store, key, config })
    }

    /// Lists the snapshots, oldest first. Those of one path are in the order in which they were saved, even if their dates are not.
    ///
    /// # Errors
    /// Fails if one cannot be read.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>> {
        let mut files = self.run(|backend, repository| backend.convert(repository.get_all_snapshots()))?;
        sort_as_saved(&mut files);
        Ok(files.into_iter().map(summarize).collect())
    }

    /// Backs up the directory `source`. Only new content is uploaded.
    ///
    /// A live pass skips the files that are provably unchanged since the latest snapshot with the same name and host. A final pass
    /// reads every file, because its source is normally a new clone.
    ///
    /// # Errors
    /// Fails, and saves no snapshot, if any file cannot be read or stored.
    pub fn back_up(&self, source: &Path, pass: Pass, new: &NewSnapshot, progress: &Progress) -> Result<Snapshot> {
        let name = TreePath::parse(new.name.as_bytes()).ok().filter(|name| name.depth() > 0);
        let name = name.ok_or_else(|| Error::new(format!("{:?} is not a valid path in a snapshot", new.name)))?;
        let name = Path::new("/").join(&*name);
        let mut snapshot = SnapshotFile {
            time: new.time.to_zoned(TimeZone::UTC),
            hostname: new.hostname.clone(),
            program_version: concat!("skep ", env!("CARGO_PKG_VERSION")).to_owned(),
            ..SnapshotFile::default()
        };
        new.tags.iter().for_each(|tag| snapshot.tags.add(tag.clone()));
        let mut options = BackupOptions::default().no_scan(true);
        // rustic_core 0.13 has this inverted: it compares inode numbers only if told to ignore them.
        options.parent_opts.ignore_inode = true;
        options.parent_opts.force = pass == Pass::Final;
        self.run(|backend, repository| {
            self.check_not_replaced()?;
            let mut snapshot = snapshot.clone();
            let is_dated_later = |file: &SnapshotFile| {
                file.time.timestamp() > new.time && file.paths.iter().any(|path| Path::new(path) == name)
            };
            for existing in backend.convert(repository.get_matching_snapshots(is_dated_later))? {
                snapshot.tags.add(after_tag(&existing));
            }
            let repository = backend.convert(repository.to_indexed_ids())?;
            let source = Source {
                root: source.to_owned(),
                name: name.clone(),
                pass,
                started: Timestamp::now(),
                backend: Arc::clone(backend),
                progress: progress.clone(),
            };
            let saved =
                backend.convert(repository.archive(&options, &source, snapshot, std::slice::from_ref(&name)))?;
            self.check_not_replaced()?;
            Ok(summarize(saved))
        })
    }

    /// Restores a snapshot, given its ID or a unique prefix, into the empty directory `target`. The files are verified and durable on
    /// return.
    ///
    /// # Errors
    /// Fails if the snapshot is missing or damaged, or the target cannot be written. The caller removes what was restored until then.
    pub fn restore(&self, id: &str, target: &Path, progress: &Progress) -> Result<()> {
        self.run(|backend, repository| {
            let mut matches = self.store.list(FileType::Snapshot)?;
            matches.retain(|(candidate, _)| !id.is_empty() && candidate.to_hex().starts_with(id));
            let [(found, _)] = matches[..] else {
                let (count, url) = (if matches.is_empty() { "no" } else { "more than one" }, self.store.url());
                return Err(Error::new(format!(
                    "the backup repository {url} has {count} snapshot {id:?}: see `skep backup ls`"
                )));
            };
            let snapshot = SnapshotFile {
                id: found.into(),
                ..backend.convert(repository.get_file::<SnapshotFile>(&found.into()))?
            };
            restore(&Blobs::load(backend, &self.key.cipher, &repository)?, &snapshot, target, progress)
        })
    }

    /// Among the snapshots that have all of `tags`, removes those that `keep` does not select, and returns their number. If all
    /// counts are 0, it removes none. Snapshots whose dates contradict their order do not displace each other.
    ///
    /// # Errors
    /// Fails if a snapshot cannot be read or removed.
    pub fn forget(&self, tags: &[String], keep: &Retention) -> Result<u64> {
        self.forget_except(tags, keep, "")
    }

    /// As [`Self::forget`], but never removes the snapshot with the full ID `spared`.
    ///
    /// # Errors
    /// As [`Self::forget`].
    pub fn forget_except(&self, tags: &[String], keep: &Retention, spared: &str) -> Result<u64> {
        if *keep == Retention::default() {
            return Ok(0);
        }
        self.check_deletable()?;
        self.run(|backend, repository| {
            let tagged = backend
                .convert(repository.get_matching_snapshots(|file| tags.iter().all(|tag| file.tags.contains(tag))))?;
            let mut ids = Vec::from_iter(backend.convert(expired(&tagged, keep))?);
            ids.retain(|id| id.to_hex().as_str() != spared);
            backend.convert(repository.delete_snapshots(&ids))?;
            Ok(ids.len() as u64)
        })
    }

    /// Marks unreferenced data, and deletes what was marked a day ago and is still unreferenced. Backups may run meanwhile.
    ///
    /// # Errors
    /// Fails if the repository is damaged or cannot be written.
    pub fn prune(&self) -> Result<()> {
        let delay = Span::new().hours(i64::from(PRUNE_DELAY_HOURS));
        self.prune_after(delay, delay)
    }

    /// Packs younger than `mark_delay` are left alone, because they may belong to a running backup.
    pub(crate) fn prune_after(&self, mark_delay: Span, delete_delay: Span) -> Result<()> {
        self.check_deletable()?;
        let options = PruneOptions::default().keep_pack(mark_delay).keep_delete(delete_delay);
        self.run(|backend, repository| {
            let plan = backend.convert(repository.prune_plan(&options))?;
            backend.convert(repository.prune(&options, plan))
        })?;
        self.store.remove_abandoned_writes()
    }

    fn check_deletable(&self) -> Result<()> {
        if self.config.append_only == Some(true) {
            return Err(Error::new(format!(
                "cannot delete from the backup repository {}: it is append-only",
                self.store.url()
            )));
        }
        Ok(())
    }

    /// Detects a removed repository, and a lost race to create one on a server without conditional writes.
    fn check_not_replaced(&self) -> Result<()> {
        let config = self.store.read(CONFIG, None)?.and_then(|config| self.key.cipher.decrypt(&config));
        config.map(drop).ok_or_else(|| {
            Error::new(format!(
                "the backup repository {} was removed or replaced: run the backup again",
                self.store.url()
            ))
        })
    }

    fn run<T>(&self, operation: impl Fn(&Arc<Backend>, rustic_core::Repository<OpenStatus>) -> Result<T>) -> Result<T> {
        let mut restarts = 0;
        loop {
            let backend = Backend::new(&self.store);
            // The guard also stops the threads that rustic leaves running after an error.
            match backend.guard(|| operation(&backend, backend.open_repository(&self.key.master, self.config.clone())?))
            {
                Err(error) if error.is_stale() && restarts < RESTARTS_MAX => restarts += 1,
                result => return result,
            }
        }
    }
}

fn summarize(file: SnapshotFile) -> Snapshot {
    Snapshot {
        id: file.id.to_hex().as_str().to_owned(),
        time: file.time.timestamp(),
        tags: file.tags.iter().cloned().collect(),
        bytes: file.summary.map_or(0, |summary| summary.total_bytes_processed),
        hostname: file.hostname,
    }
}
