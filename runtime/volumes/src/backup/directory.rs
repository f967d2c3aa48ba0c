//! A repository in a directory, which several nodes may share over NFS.
//!
//! No operation follows a symbolic link inside the backup repository, because any node can write there and skep accesses it as root. The
//! path of the repository itself is chosen by the operator, and may contain symbolic links.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use rustic_core::FileType;
use rustix::fs::{AtFlags, Mode, mkdirat, unlinkat};
use rustix::io::Errno;
use skep_common::confined::{Links, Missing, ResolveError, descriptor_path, resolve};
use tempfile::NamedTempFile;

use super::backend::lock;
use super::store::{CONFIG, OBJECT_BYTES_MAX, Object, Store, parse_object_name};
use crate::error::{Context, Result, invalid_data};
use crate::tree::content::read_up_to;
use crate::tree::inode::{Inode, open_directory, open_root};

/// Objects are written here, and then renamed.
const TEMPORARY_DIRECTORY: &str = "tmp";
const TEMPORARY_PREFIX: &str = "skep-upload-";
const RESERVE: &str = "tmp/reserve";
const RESERVE_BYTES: usize = 4 << 20;
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_hours(24);

/// An access may take this long, plus the time for its data at `BYTES_PER_SECOND_MIN`.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The deadlines of the accesses that this process has in progress.
static DEADLINES: Mutex<Vec<Instant>> = Mutex::new(Vec::new());

/// Whether this process waits for a repository's file system, and every such access is overdue. A system call has no timeout, so another
/// thread has to ask.
pub fn is_directory_hanging() -> bool {
    lock(&DEADLINES).iter().max().is_some_and(|deadline| *deadline < Instant::now())
}

/// Runs an access that transfers `bytes`, where [`is_directory_hanging`] sees it.
fn watched<T>(bytes: usize, access: impl FnOnce() -> T) -> T {
    let deadline = Instant::now() + ACCESS_TIMEOUT + Duration::from_secs(bytes as u64 / BYTES_PER_SECOND_MIN);
    lock(&DEADLINES).push(deadline);
    let result = access();
    lock(&DEADLINES).retain(|other| *other != deadline);
    result
}

pub(super) struct DirectoryStore {
    url: String,
    root: PathBuf,
}

impl DirectoryStore {
    pub(super) fn new(url: &str) -> Self {
        Self { url: url.to_owned(), root: url.into() }
    }

    /// Opens a directory below the root. Every access goes through this function. A root that has been removed is not recreated.
    fn open_directory(&self, path: &str, create_if_missing: bool) -> io::Result<File> {
        let root = File::open(self.root.join("."))?;
        match resolve(root.as_fd(), path.as_bytes(), Links::Refuse, Missing::Fail) {
            Ok(fd) => open_directory(&fd.into(), OsStr::new(".")),
            // Create the directory here, because one created by `resolve` would be neither private nor synced to disk.
            Err(ResolveError::NotFound) if create_if_missing => {
                let (parent, name) = self.open_parent(path.trim_end_matches('/'), true)?;
                match mkdirat(&parent, name, Mode::RWXU) {
                    Ok(()) | Err(Errno::EXIST) => sync_directory(&parent)?,
                    Err(error) => return Err(error.into()),
                }
                self.open_directory(path, false)
            }
            Err(ResolveError::Symlink(name)) => Err(symlink_error(&name)),
            Err(error) => Err(error.into()),
        }
    }

    fn open_parent<'a>(&self, path: &'a str, create_if_missing: bool) -> io::Result<(File, &'a str)> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.open_directory(parent, create_if_missing)?, name))
    }

    fn with_temporary_file<T>(
        &self,
        bytes: usize,
        operation: impl FnOnce(NamedTempFile) -> io::Result<T>,
    ) -> Result<T> {
        let run_operation = || {
            let directory = self.open_directory(TEMPORARY_DIRECTORY, true)?;
            operation(tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempfile_in(descriptor_path(&directory))?)
        };
        watched(bytes, run_operation).context("write to the backup repository", &self.root)
    }

    /// The paths and statuses of the entries. A missing directory counts as empty: copies of a bucket have no empty directories.
    fn list_directory(&self, path: &str) -> Result<Vec<(String, Metadata)>> {
        let read_entries = || {
            let mut entries = Vec::new();
            let Some(directory) = if_found(self.open_directory(path, false))? else { return Ok(entries) };
            for entry in fs::read_dir(descriptor_path(&directory))? {
                let entry = entry?;
                let name = entry.file_name().to_str().map(|name| format!("{path}/{name}"));
                entries.extend(name.zip(if_found(watched(0, || entry.metadata()))?));
            }
            io::Result::Ok(entries)
        };
        watched(0, read_entries).context("list", &self.root.join(path))
    }
}

impl Store for DirectoryStore {
    fn url(&self) -> &str {
        &self.url
    }

    fn create(&self) -> Result<()> {
        let mut names = ["data", "index", "keys", "locks", "snapshots"].into_iter();
        create_root(&self.root)
            .and_then(|()| names.try_for_each(|name| self.open_directory(name, true).map(drop)))
            .context("create the backup repository", &self.root)
    }

    fn list_in(&self, directory: &str) -> Result<Vec<Object>> {
        watched(0, || open_root(&self.root))?;
        let mut entries = self.list_directory(directory)?;
        if directory == FileType::Pack.dirname() {
            entries.retain(|(path, status)| path.len() == "data/00".len() && !status.is_file());
            entries = entries.iter().map(|(path, _)| self.list_directory(path)).collect::<Result<Vec<_>>>()?.concat();
        }
        let mut stored_objects = Vec::new();
        for (path, status) in entries {
            let Some(id) = parse_object_name(directory, &path) else { continue };
            refuse_link(&path, &status).context("list", &self.root)?;
            if status.is_file() {
                stored_objects.push(Object {
                    id,
                    size: status.len(),
                    modified: modified(&status).ok(),
                    is_archived: false,
                });
            }
        }
        Ok(stored_objects)
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let read_range = || {
            let (directory, name) = self.open_parent(name, false)?;
            let (inode, range) = (open_entry(&directory, name)?, range.unwrap_or(0..OBJECT_BYTES_MAX));
            let mut read_buffer = vec![0; range.end.min(inode.status.len()).saturating_sub(range.start) as usize];
            let length =
                watched(read_buffer.len(), || read_up_to(&inode.open_for_reading()?, range.start, &mut read_buffer))?;
            Ok(Bytes::from(read_buffer).slice(..length))
        };
        if_found(watched(0, read_range)).context("read", &self.root.join(name))
    }

    fn write(&self, name: &str, data: &Bytes) -> Result<()> {
        self.with_temporary_file(data.len(), |file| {
            let (directory, file_name) = self.open_parent(name, true)?;
            file.as_file().write_all(data)?;
            file.as_file().sync_all()?;
            let path = Path::new(&descriptor_path(&directory)).join(file_name);
            match if name == CONFIG { file.persist_noclobber(path) } else { file.persist(path) } {
                Err(failure) if failure.error.kind() != io::ErrorKind::AlreadyExists => Err(failure.error),
                _ => sync_directory(&directory),
            }
        })
    }

    fn remove(&self, name: &str) -> Result<()> {
        let remove_object = || {
            let (directory, name) = self.open_parent(name, false)?;
            unlinkat(&directory, name, AtFlags::empty())?;
            sync_directory(&directory)
        };
        if_found(watched(0, remove_object)).map(drop).context("remove", &self.root.join(name))
    }

    fn now(&self) -> Result<Timestamp> {
        self.with_temporary_file(0, |file| modified(&file.as_file().metadata()?))
    }

    fn set_reserve(&self, is_kept: bool) {
        if !is_kept {
            self.remove(RESERVE).ok();
        } else if matches!(self.read(RESERVE, Some(0..1)), Ok(None)) {
            self.write(RESERVE, &vec![0; RESERVE_BYTES].into()).ok();
        }
    }

    fn remove_abandoned_writes(&self) -> Result<()> {
        let (now, prefix) = (self.now()?, format!("{TEMPORARY_DIRECTORY}/{TEMPORARY_PREFIX}"));
        for (path, status) in self.list_directory(TEMPORARY_DIRECTORY)? {
            if path.starts_with(&prefix)
                && modified(&status).is_ok_and(|modified_at| now.duration_since(modified_at) > ABANDONED_AFTER)
            {
                self.remove(&path)?;
            }
        }
        Ok(())
    }
}

fn open_entry(directory: &File, name: &str) -> io::Result<Inode> {
    let inode = Inode::open(directory, OsStr::new(name))?;
    refuse_link(name, &inode.status).map(|()| inode)
}

fn refuse_link(name: &str, status: &Metadata) -> io::Result<()> {
    if status.is_symlink() { Err(symlink_error(name)) } else { Ok(()) }
}

fn symlink_error(name: &str) -> io::Error {
    invalid_data(format!(
        "{name:?} is a symbolic link, and skep follows none inside a backup repository; move or bind-mount its target there"
    ))
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn modified(status: &Metadata) -> io::Result<Timestamp> {
    Timestamp::try_from(status.modified()?).map_err(io::Error::other)
}

fn create_root(path: &Path) -> io::Result<()> {
    let missing_ancestors: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    missing_ancestors.into_iter().filter_map(Path::parent).try_for_each(|parent| sync_directory(&File::open(parent)?))
}

fn sync_directory(directory: &File) -> io::Result<()> {
    match directory.sync_all() {
        // Some network file systems cannot flush a directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        fsync_result => fsync_result,
    }
}
