//! A simulated disk with fault injection: it can be slow, full or failing. A power cut loses part of the unsynced data:
//! individual sectors, and the latest directory changes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_common::files::FileError;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::env::{Chance, Clock, SeededRng};
use crate::raft::{FileSystem, OpenFile};

/// So many bytes are written wholly or not at all.
const SECTOR: usize = 512;

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Ill {
    #[default]
    Nothing,
    /// Everything takes up to a second and a half.
    Slow,
    /// No file gets longer.
    Full,
    /// Some writes and syncs fail.
    Failing,
}

/// One machine's disk. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    content: Arc<Mutex<Content>>,
    chance: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
}

#[derive(Debug, Default)]
struct Content {
    files: BTreeMap<u64, Stored>,
    names: BTreeMap<PathBuf, u64>,
    /// The names that a power cut leaves at least.
    synced_names: BTreeMap<PathBuf, u64>,
    /// Since then, in order: names with their files, and names that are gone.
    renamed: Vec<Vec<(PathBuf, Option<u64>)>>,
    ill: Ill,
    /// The power fails with the last of so many operations.
    left: Option<u64>,
}

/// A file as it is read, and as it is on the disk.
#[derive(Debug, Default)]
struct Stored {
    seen: Vec<u8>,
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

    /// A part of it that reached the disk.
    fn apply_some(&self, file: &mut Vec<u8>, is_kept: &mut dyn FnMut() -> bool) {
        let Self::Write(at, bytes) = self else {
            if is_kept() {
                self.apply(file);
            }
            return;
        };
        let mut from = 0;
        while from < bytes.len() {
            let upto = bytes.len().min((at + from) / SECTOR * SECTOR + SECTOR - at);
            if is_kept() {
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
        change.apply(&mut self.seen);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.synced);
        }
    }

    /// A sync fails: what was written gets to the disk in part, and is forgotten, as Linux does it. A file's length is not: that
    /// is in the file system's journal.
    fn fail(&mut self, is_kept: &mut dyn FnMut() -> bool) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Length(_) => change.apply(&mut self.synced),
                Change::Write(..) => change.apply_some(&mut self.synced, is_kept),
            }
        }
    }

    /// Of what was not synced a part gets to the disk.
    fn lose(&mut self, is_kept: &mut dyn FnMut() -> bool) {
        for change in self.unsynced.drain(..) {
            change.apply_some(&mut self.synced, is_kept);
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

    fn lose_power(&mut self, chance: &SeededRng) {
        let kept = chance.number() % 4;
        let mut is_kept = || chance.number() % 3 < kept;
        for file in self.files.values_mut() {
            file.lose(&mut is_kept);
            file.seen.clone_from(&file.synced);
        }
        let durable = self.renamed.len() as u64 * kept / 3;
        self.renamed.truncate(usize::try_from(durable).unwrap_or(usize::MAX));
        self.sync_names();
        self.names.clone_from(&self.synced_names);
        let named = &self.names;
        self.files.retain(|number, _| named.values().any(|known| known == number));
        self.left = None;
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
    /// An empty one.
    pub(crate) fn new(chance: Arc<SeededRng>, clock: Arc<dyn Clock>) -> Self {
        Self { content: Arc::default(), chance, clock }
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_ill(&self, ill: Ill) {
        self.content().ill = ill;
    }

    /// Deletes all files, as an agent does when its node stops being a manager.
    pub(crate) fn erase(&self) {
        let mut content = self.content();
        (content.names, content.synced_names, content.renamed) = Default::default();
    }

    /// Nothing is wrong with it any more, nor will be.
    pub(crate) fn heal(&self) {
        let mut content = self.content();
        (content.ill, content.left) = (Ill::Nothing, None);
    }

    /// The power fails in the middle of what is done with the disk, so many operations later.
    pub(crate) fn lose_power_in(&self, operations: u64) {
        self.content().left = Some(operations);
    }

    /// The power fails now.
    pub(crate) fn lose_power(&self, power: &CancellationToken) {
        if !power.is_cancelled() {
            power.cancel();
            self.content().lose_power(&self.chance);
        }
    }

    /// As a manager has it until the power is gone.
    pub(crate) fn mounted(&self, power: CancellationToken, tasks: TaskTracker) -> Mounted {
        Mounted { disk: self.clone(), power, tasks }
    }
}

/// A disk for as long as its machine has power.
#[derive(Debug, Clone)]
pub(crate) struct Mounted {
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

    /// Something that reaches the disk, unless that fails, or the power does.
    fn change<T>(&self, work: impl FnOnce(&mut Content) -> io::Result<T>) -> io::Result<T> {
        self.with(|content| {
            if let Some(left) = &mut content.left {
                *left = left.saturating_sub(1);
                if *left == 0 {
                    // Before or after the disk has done it. Nobody hears of it any more.
                    if self.disk.chance.number().is_multiple_of(2) {
                        let _ = work(content);
                    }
                    self.power.cancel();
                    content.lose_power(&self.disk.chance);
                    return Err(io::Error::other("the power fails"));
                }
            }
            if content.ill == Ill::Failing && self.disk.chance.number().is_multiple_of(4) {
                return Err(io::Error::other("input/output error"));
            }
            work(content)
        })
    }
}

impl FileSystem for Mounted {
    fn begin(&self, work: Box<dyn FnOnce() + Send>) {
        let slow = self.disk.content().ill == Ill::Slow;
        let delay = Duration::from_micros(self.disk.chance.number() % if slow { 1_500_000 } else { 2_000 });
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
            Ok(content.files.get(&number).map(|file| file.seen.clone()).unwrap_or_default())
        })
    }

    fn replace(&self, path: &Path, content: &[u8]) -> Result<(), FileError> {
        let replaced = self.change(|disk| {
            if disk.ill == Ill::Full {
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

    fn open(&self, path: &Path, anew: bool) -> io::Result<Box<dyn OpenFile>> {
        let number = self.with(|content| {
            if !anew {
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
        self.mounted.with(|content| Ok(self.of(content).seen.len() as u64))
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
            let is_full = content.ill == Ill::Full;
            let file = self.of(content);
            let room = if is_full { file.seen.len().saturating_sub(at).min(bytes.len()) } else { bytes.len() };
            if room == 0 && !bytes.is_empty() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.change(Change::Write(at, bytes[..room].to_vec()));
            Ok(room)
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
        let is_failing = self.mounted.disk.content().ill == Ill::Failing;
        self.mounted.change(|content| {
            let chance = &self.mounted.disk.chance;
            if is_failing && chance.number().is_multiple_of(2) {
                self.of(content).fail(&mut || chance.number().is_multiple_of(2));
                return Err(io::Error::other("input/output error"));
            }
            self.of(content).sync();
            Ok(())
        })
    }
}
