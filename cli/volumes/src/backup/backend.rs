//! Connects rustic to a store for one operation, and keeps that operation's first error.
//!
//! rustic logs some errors and continues. Here every call fails after the first error, so rustic can neither save a snapshot that
//! lacks files nor delete data on the basis of an incomplete read.
//!
//! rustic never sees the stored config. It is handed one in memory, which lets us choose the pack size for any repository.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use rustic_core::repofile::{ConfigFile, MasterKey};
use rustic_core::{
    BytesList, ConfigOptions, Credentials, ErrorKind, FileType, Id, KeyOptions, OpenStatus, ReadBackend, Repository,
    RepositoryBackends, RepositoryOptions, RusticError, RusticResult, WriteBackend,
};

use super::crypto::sha256;
use super::store::{Store, object_name};
use crate::error::{Error, Result, printable};

/// The time between marking a pack as unused and deleting it. Just under a day, so that the next daily prune deletes it.
pub(super) const PRUNE_DELAY_HOURS: u32 = 23;
/// A longer backup could refer to packs that were marked and deleted meanwhile. It starts again, and reuses what it has uploaded.
const BACKUP_DURATION_MAX: Duration = Duration::from_secs((PRUNE_DELAY_HOURS as u64 - 1) * 3600);
/// rustic holds about six packs in memory.
const PACK_BYTES: u32 = 12 << 20;
/// Trees are small, so their packs are read in cached windows instead of once for each directory.
const WINDOW_BYTES: u64 = 256 << 10;
const WINDOWS_MAX: usize = 64;

pub(super) struct Backend {
    pub(super) store: Arc<dyn Store>,
    failure: OnceLock<Error>,
    started: SystemTime,
    /// By pack and offset; the most recently used comes last.
    windows: Mutex<VecDeque<((Id, u64), Bytes)>>,
}

impl Backend {
    pub(super) fn new(store: &Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(store),
            failure: OnceLock::new(),
            started: SystemTime::now(),
            windows: Mutex::default(),
        })
    }

    fn new_repository(self: &Arc<Self>) -> Result<Repository<()>> {
        let backends = RepositoryBackends::new(Arc::<Self>::clone(self), None);
        self.convert(Repository::new(&RepositoryOptions::default().no_cache(true), &backends))
    }

    /// A config with a random ID and chunker polynomial. Nothing is stored.
    pub(super) fn generate_config(self: &Arc<Self>, key: &MasterKey) -> Result<ConfigFile> {
        let credentials = Credentials::Masterkey(key.clone());
        let repository = self.new_repository()?.init(&credentials, &KeyOptions::default(), &ConfigOptions::default());
        Ok(self.convert(repository)?.config().clone())
    }

    pub(super) fn open_repository(
        self: &Arc<Self>,
        key: &MasterKey,
        mut config: ConfigFile,
    ) -> Result<Repository<OpenStatus>> {
        (config.datapack_size_limit, config.treepack_size_limit) = (Some(PACK_BYTES), Some(PACK_BYTES));
        let credentials = Credentials::Masterkey(key.clone());
        self.convert(self.new_repository()?.init_with_config(&credentials, &KeyOptions::default(), config))
    }

    /// Fails the operation, unless it has failed already.
    pub(super) fn fail(&self, error: Error) {
        self.failure.get_or_init(|| error);
    }

    pub(super) fn check_failure(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Runs a step unless the operation has failed, and records the step's error.
    pub(super) fn guard<T>(&self, step: impl FnOnce() -> Result<T>) -> Result<T> {
        self.check_failure()?;
        step().inspect_err(|error| self.fail(error.clone()))
    }

    /// Prefers the recorded error. Without one, rustic has rejected data that the store delivered.
    pub(super) fn convert<T>(&self, result: RusticResult<T>) -> Result<T> {
        self.check_failure()?;
        result.map_err(|error| self.store.damaged(&printable(error.display_log().trim_start_matches("Error: "))))
    }

    fn guard_for_rustic<T>(&self, step: impl FnOnce() -> Result<T>) -> RusticResult<T> {
        self.guard(step).map_err(|error| RusticError::new(ErrorKind::Backend, error.to_string()))
    }

    /// Reads exactly this range of a pack.
    pub(super) fn read_pack(&self, pack: &Id, range: Range<u64>, is_tree: bool) -> Result<Bytes> {
        let name = object_name(FileType::Pack, pack);
        let read = |range| {
            self.store.read(&name, Some(range))?.ok_or_else(|| self.store.damaged(&format!("{name} is missing")))
        };
        let window = range.start - range.start % WINDOW_BYTES;
        let (start, data) = if is_tree && range.end <= window + WINDOW_BYTES {
            (window, self.cached_window((*pack, window), || read(window..window + WINDOW_BYTES))?)
        } else {
            (range.start, read(range.clone())?)
        };
        let part = data.get((range.start - start) as usize..(range.end - start) as usize);
        Ok(data.slice_ref(part.ok_or_else(|| self.store.damaged(&format!("{name} is truncated")))?))
    }

    fn cached_window(&self, key: (Id, u64), read: impl FnOnce() -> Result<Bytes>) -> Result<Bytes> {
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        let data = match windows.iter().position(|(cached, _)| *cached == key).and_then(|index| windows.remove(index)) {
            Some((_, data)) => data,
            None => self.guard(read)?,
        };
        if windows.len() == WINDOWS_MAX {
            windows.pop_front();
        }
        windows.push_back((key, data.clone()));
        Ok(data)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.store.url().to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.guard_for_rustic(|| if kind == FileType::Config { Ok(Vec::new()) } else { self.store.list(kind) })
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let name = object_name(kind, id);
        self.guard_for_rustic(|| match self.store.read(&name, None)? {
            Some(data) if sha256(&data) == *id => Ok(data),
            Some(_) => Err(self.store.damaged(&format!("{name} does not match its hash"))),
            // Another node has run forget or prune since the listing.
            None => Err(Error::stale(format!(
                "{name} was removed from the backup repository {}: try again",
                self.store.url()
            ))),
        })
    }

    fn read_partial(&self, _: FileType, id: &Id, cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        self.guard_for_rustic(|| self.read_pack(id, offset.into()..u64::from(offset) + u64::from(length), cacheable))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        object_name(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        self.guard_for_rustic(|| match kind {
            FileType::Config => Ok(()),
            FileType::Snapshot if self.started.elapsed().is_ok_and(|time| time > BACKUP_DURATION_MAX) => {
                Err(Error::stale("the backup took so long that a prune may have deleted some of its data: try again"))
            }
            _ => self.store.write(&object_name(kind, id), content.slice()),
        })
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.guard_for_rustic(|| self.store.remove(&object_name(kind, id)))
    }
}
