//! A repository in a directory, which several nodes may share over NFS.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rustic_core::{FileType, Id};

use super::store::{CONFIG, Store, listed_object};
use crate::error::{Context, Result};
use crate::tree::content::read_up_to;
use crate::tree::cursor::Cursor;
use crate::tree::inode::{if_present, open_root};
use crate::tree::path::TreePath;

/// Objects are written here, and then renamed.
const TEMPORARY_DIRECTORY: &str = "tmp";
const TEMPORARY_PREFIX: &str = "skep-upload-";
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

pub(super) struct DirectoryStore {
    url: String,
    root: PathBuf,
}

impl DirectoryStore {
    pub(super) fn new(url: &str) -> Self {
        Self { url: url.to_owned(), root: url.into() }
    }

    fn write_object(&self, name: &str, parts: &[Bytes]) -> io::Result<()> {
        let (path, temporary) = (self.root.join(name), self.root.join(TEMPORARY_DIRECTORY));
        let parent = path.parent().unwrap_or(&self.root);
        // A root that has been unmounted or removed is not created again.
        fs::metadata(&self.root)?;
        create_directories(&temporary)?;
        create_directories(parent)?;
        let file = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempfile_in(temporary)?;
        let mut output = BufWriter::with_capacity(256 << 10, file.as_file());
        parts.iter().try_for_each(|part| output.write_all(part))?;
        output.into_inner()?.sync_all()?;
        match if name == CONFIG { file.persist_noclobber(&path) } else { file.persist(&path) } {
            Err(failure) if failure.error.kind() != io::ErrorKind::AlreadyExists => Err(failure.error),
            _ => sync_parent(&path),
        }
    }
}

impl Store for DirectoryStore {
    fn url(&self) -> &str {
        &self.url
    }

    fn create(&self) -> Result<()> {
        let mut names = ["data", "index", "keys", "locks", "snapshots"].into_iter();
        names
            .try_for_each(|name| create_directories(&self.root.join(name)))
            .context("create the backup repository", &self.root)
    }

    fn list(&self, kind: FileType) -> Result<Vec<(Id, u32)>> {
        open_root(&self.root)?;
        let path = self.root.join(kind.dirname());
        let mut files = list_directory(&path)?;
        if kind == FileType::Pack {
            files =
                files.iter().map(|(name, _)| list_directory(&path.join(name))).collect::<Result<Vec<_>>>()?.concat();
        }
        Ok(files.iter().filter_map(|(name, status)| listed_object(name, status.len())).collect())
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let read = || {
            let inode = Cursor::new(File::open(self.root.join("."))?).open(&TreePath::parse(name.as_bytes())?)?;
            // Offsets in a repository have 32 bits.
            let range = range.unwrap_or(0..u32::MAX.into());
            let mut data = vec![0; range.end.min(inode.status.len()).saturating_sub(range.start) as usize];
            let length = read_up_to(&inode.open_for_reading()?, range.start, &mut data)?;
            Ok(Bytes::from(data).slice(..length))
        };
        match read() {
            Err(error) if io::Error::kind(&error) == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some).context("read", &self.root.join(name)),
        }
    }

    fn write(&self, name: &str, parts: &[Bytes]) -> Result<()> {
        self.write_object(name, parts).context("write to the backup repository", &self.root)
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        if_present(fs::remove_file(&path).and_then(|()| sync_parent(&path))).map(drop).context("remove", &path)
    }

    fn remove_abandoned_writes(&self) -> Result<()> {
        for (name, status) in list_directory(&self.root.join(TEMPORARY_DIRECTORY))? {
            let age = status.modified().ok().and_then(|time| time.elapsed().ok());
            if name.starts_with(TEMPORARY_PREFIX) && age > Some(ABANDONED_AFTER) {
                self.remove(&format!("{TEMPORARY_DIRECTORY}/{name}"))?;
            }
        }
        Ok(())
    }
}

/// A missing directory counts as empty: copies of a bucket have no empty directories.
fn list_directory(path: &Path) -> Result<Vec<(String, fs::Metadata)>> {
    let mut files = Vec::new();
    for entry in if_present(fs::read_dir(path)).context("list", path)?.into_iter().flatten() {
        let entry = entry.context("list", path)?;
        files.extend(entry.file_name().into_string().ok().zip(if_present(entry.metadata()).context("list", path)?));
    }
    Ok(files)
}

fn create_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    missing.into_iter().try_for_each(sync_parent)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match File::open(path.parent().unwrap_or(path))?.sync_all() {
        // Some network file systems cannot flush a directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}
