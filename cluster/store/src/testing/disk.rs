//! A simulated disk with fault injection: it can be slow, full or failing. A power cut loses part of the unsynced data:
//! individual sectors, and the latest directory changes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_cluster_model::env::{Clock, Random, SeededRng};
use skep_common::files::FileError;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::raft::{FileSystem, OpenFile};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// An injected disk fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskFault {
    #[default]
    Nothing,
    /// Every operation takes up to 1.5 seconds.
    Slow,
    /// Files cannot grow.
    Full,
    /// Some writes and syncs fail.
    Failing,
}

/// One host's disk. Clones share state.
#[derive(Debug, Clone)]
pub struct Disk {
    content: Arc<Mutex<Content>>,
    rng: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
}

#[derive(Debug, Default)]
struct Content {
    files: BTreeMap<u64, Stored>,
    names: BTreeMap<PathBuf, u64>,
    /// The directory entries that are guaranteed to survive a power cut.
    synced_names: BTreeMap<PathBuf, u64>,
    /// The unsynced directory changes, in order: names with their files, and removed names.
    renamed: Vec<Vec<(PathBuf, Option<u64>)>>,
    fault: DiskFault,
    /// The number of operations until the power fails, during the last of them.
    operations_left: Option<u64>,
}

/// A file's content as reads see it, and as it is on disk.
#[derive(Debug, Default)]
struct Stored {
    cached: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write(at, bytes) => write(file, *at, bytes),
            Self::Length(length) => file.resize(*length, 0),
        }
    }

    /// Applies the part of the change that reached the disk.
    fn apply_some(&self, file: &mut Vec<u8>, survives: &mut dyn FnMut() -> bool) {
        let Self::Write(at, bytes) = self else {
            if survives() {
                self.apply(file);
            }
            return;
        };
        let mut from = 0;
        while from < bytes.len() {
            let upto = bytes.len().min((at + from) / SECTOR * SECTOR + SECTOR - at);
            if survives() {
                write(file, at + from, &bytes[from..upto]);
            }
            from = upto;
        }
    }
}

fn write(file: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if file.len() < at + bytes.len() {
        file.resize(at + bytes.len(), 0);
    }
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

impl Stored {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.cached);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.synced);
        }
    }

    /// Simulates a failed sync: as in Linux, part of the written data reaches the disk and the rest is forgotten. The file's length is not
    /// lost, because it is in the file system's journal.
    fn fail(&mut self, survives: &mut dyn FnMut() -> bool) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Length(_) => change.apply(&mut self.synced),
                Change::Write(..) => change.apply_some(&mut self.synced, survives),
            }
        }
    }

    /// Only part of the unsynced data reaches the disk.
    fn lose(&mut self, survives: &mut dyn FnMut() -> bool) {
        for change in self.unsynced.drain(..) {
            change.apply_some(&mut self.synced, survives);
        }
    }
}

impl Content {
    fn file(&mut self, path: &Path) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn rename(&mut self, changes: Vec<(PathBuf, Option<u64>)>) {
        name(&mut self.names, &changes);
        self.renamed.push(changes);
    }

    fn sync_names(&mut self) {
        for changes in self.renamed.drain(..) {
            name(&mut self.synced_names, &changes);
        }
    }

    fn make(&mut self, content: &[u8]) -> u64 {
        let number = self.files.last_key_value().map_or(0, |(last, _)| last + 1);
        let mut file = Stored::default();
        file.change(Change::Write(0, content.to_vec()));
        self.files.insert(number, file);
        number
    }

    fn lose_power(&mut self, rng: &SeededRng) {
        let surviving_thirds = rng.number() % 4;
        let mut survives = || rng.number() % 3 < surviving_thirds;
        for file in self.files.values_mut() {
            file.lose(&mut survives);
            file.cached.clone_from(&file.synced);
        }
        let durable = self.renamed.len() as u64 * surviving_thirds / 3;
        self.renamed.truncate(usize::try_from(durable).unwrap_or(usize::MAX));
        self.sync_names();
        self.names.clone_from(&self.synced_names);
        let entries = &self.names;
        self.files.retain(|number, _| entries.values().any(|linked| linked == number));
        self.operations_left = None;
    }
}

fn name(names: &mut BTreeMap<PathBuf, u64>, changes: &[(PathBuf, Option<u64>)]) {
    for (path, file) in changes {
        match file {
            Some(file) => names.insert(path.clone(), *file),
            None => names.remove(path),
        };
    }
}

impl Disk {
    /// An empty disk.
    pub fn new(rng: Arc<SeededRng>, clock: Arc<dyn Clock>) -> Self {
        Self { content: Arc::default(), rng, clock }
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_ill(&self, fault: DiskFault) {
        self.content().fault = fault;
    }

    /// Deletes all files, as an agent does when its node stops being a manager.
    pub fn erase(&self) {
        let mut content = self.content();
        (content.names, content.synced_names, content.renamed) = Default::default();
    }

    /// Clears all current and scheduled faults.
    pub fn heal(&self) {
        let mut content = self.content();
        (content.fault, content.operations_left) = (DiskFault::Nothing, None);
    }

    /// Schedules a power cut in the middle of a disk operation, `operations` from now.
    pub fn lose_power_in(&self, operations: u64) {
        self.content().operations_left = Some(operations);
    }

    /// The power fails now.
    pub fn lose_power(&self, power: &CancellationToken) {
        if !power.is_cancelled() {
            power.cancel();
            self.content().lose_power(&self.rng);
        }
    }

    /// Mounts the disk for a manager, until the power fails.
    pub fn mounted(&self, power: CancellationToken, tasks: TaskTracker) -> Mounted {
        Mounted { disk: self.clone(), power, tasks }
    }
}

/// A disk that is usable while its host has power.
#[derive(Debug, Clone)]
pub struct Mounted {
    disk: Disk,
    power: CancellationToken,
    tasks: TaskTracker,
}

impl Mounted {
    fn with<T>(&self, work: impl FnOnce(&mut Content) -> io::Result<T>) -> io::Result<T> {
        if self.power.is_cancelled() {
            return Err(io::Error::other("no power"));
        }
        work(&mut self.disk.content())
    }

    /// Runs an operation that modifies the disk, unless the disk or the power fails.
    fn change<T>(&self, work: impl FnOnce(&mut Content) -> io::Result<T>) -> io::Result<T> {
        self.with(|content| {
            if let Some(remaining) = &mut content.operations_left {
                *remaining = remaining.saturating_sub(1);
                if *remaining == 0 {
                    // The power fails before or after the operation. The caller never gets its result.
                    if self.disk.rng.number().is_multiple_of(2) {
                        let _ = work(content);
                    }
                    self.power.cancel();
                    content.lose_power(&self.disk.rng);
                    return Err(io::Error::other("the power fails"));
                }
            }
            if content.fault == DiskFault::Failing && self.disk.rng.number().is_multiple_of(4) {
                return Err(io::Error::other("input/output error"));
            }
            work(content)
        })
    }
}

impl FileSystem for Mounted {
    fn begin(&self, work: Box<dyn FnOnce() + Send>) {
        let slow = self.disk.content().fault == DiskFault::Slow;
        let delay = Duration::from_micros(self.disk.rng.number() % if slow { 1_500_000 } else { 2_000 });
        let (passed, power) = (self.disk.clock.sleep(delay), self.power.clone());
        self.tasks.spawn(async move {
            passed.await;
            if !power.is_cancelled() {
                work();
            }
        });
    }

    fn make_directory(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let is_in = |path: &&PathBuf| path.parent() == Some(directory);
        self.with(|content| Ok(content.names.keys().filter(is_in).cloned().collect()))
    }

    fn sync_directory(&self, path: &Path) -> Result<(), FileError> {
        let synced = self.change(|content| {
            content.sync_names();
            Ok(())
        });
        synced.map_err(FileError::context("sync", path))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.with(|content| {
            let number = content.file(path)?;
            Ok(content.files.get(&number).map(|file| file.cached.clone()).unwrap_or_default())
        })
    }

    fn replace(&self, path: &Path, content: &[u8]) -> Result<(), FileError> {
        let replaced = self.change(|disk| {
            if disk.fault == DiskFault::Full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let number = disk.make(content);
            disk.files.entry(number).or_default().sync();
            disk.rename(vec![(path.to_owned(), Some(number))]);
            disk.sync_names();
            Ok(())
        });
        replaced.map_err(FileError::context("write", path))
    }

    fn open(&self, path: &Path, recreate: bool) -> io::Result<Box<dyn OpenFile>> {
        let number = self.with(|content| {
            if !recreate {
                return content.file(path);
            }
            let number = content.make(b"");
            content.rename(vec![(path.to_owned(), Some(number))]);
            Ok(number)
        })?;
        Ok(Box::new(Open { mounted: self.clone(), number }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|content| {
            let number = content.file(from)?;
            content.rename(vec![(to.to_owned(), Some(number)), (from.to_owned(), None)]);
            Ok(())
        })
    }

    fn link(&self, path: &Path, other: &Path) -> io::Result<()> {
        self.change(|content| {
            let number = content.file(path)?;
            content.rename(vec![(other.to_owned(), Some(number))]);
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(|content| {
            content.file(path)?;
            content.rename(vec![(path.to_owned(), None)]);
            Ok(())
        })
    }
}

#[derive(Debug)]
struct Open {
    mounted: Mounted,
    number: u64,
}

impl Open {
    fn of<'a>(&self, content: &'a mut Content) -> &'a mut Stored {
        content.files.entry(self.number).or_default()
    }
}

impl OpenFile for Open {
    fn length(&self) -> io::Result<u64> {
        self.mounted.with(|content| Ok(self.of(content).cached.len() as u64))
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        self.mounted.change(|content| {
            self.of(content).change(Change::Length(length));
            Ok(())
        })
    }

    fn write_some(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let at = usize::try_from(at).map_err(io::Error::other)?;
        self.mounted.change(|content| {
            let is_full = content.fault == DiskFault::Full;
            let file = self.of(content);
            let writable = if is_full { file.cached.len().saturating_sub(at).min(bytes.len()) } else { bytes.len() };
            if writable == 0 && !bytes.is_empty() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.change(Change::Write(at, bytes[..writable].to_vec()));
            Ok(writable)
        })
    }

    fn write(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            written += self.write_some(&bytes[written..], at + written as u64)?;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let is_failing = self.mounted.disk.content().fault == DiskFault::Failing;
        self.mounted.change(|content| {
            let rng = &self.mounted.disk.rng;
            if is_failing && rng.number().is_multiple_of(2) {
                self.of(content).fail(&mut || rng.number().is_multiple_of(2));
                return Err(io::Error::other("input/output error"));
            }
            self.of(content).sync();
            Ok(())
        })
    }
}
