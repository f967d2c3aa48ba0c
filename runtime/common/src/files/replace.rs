//! Atomic file replacement.
//!
//! Not `tempfile` or `atomic-write-file`: both choose a new name for each temporary file, so each kill would leak one. Here the temporary
//! file has a fixed name and is guarded by a lock on itself.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate, posix_fallocate};

use super::{FileError, FileLock, parent_of};

/// The block size of most file systems, in bytes.
const BLOCK: usize = 4096;

/// The guarantee about a replaced file's content after a power failure. It determines which fsync(2) calls are made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The file may hold anything after a power cut. For data that a reboot invalidates or that is rewritten soon. No
    /// fsync(2).
    Volatile,
    /// The file holds either the complete old or the complete new content. The content is synced, the rename is not.
    Whole,
    /// The new content is on disk when the call returns. The directory is synced, too.
    Durable,
}

/// Replaces `path` by `content`, with exactly this mode.
///
/// The replacement is atomic: a concurrent reader sees either the complete old file or the complete new one. Concurrent writers of the same
/// file run one at a time, even across processes.
///
/// # Errors
/// The temporary file cannot be made, written or renamed. The old content is then still there.
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> Result<(), FileError> {
    replace_reusing_temporary_file(path, mode, durability, |file| overwrite_file_content(file, path, content))
}

/// Atomically replaces the file like [`replace`], with mode 0600 and no fsync. If another writer is currently replacing the file, returns
/// success without waiting or writing.
pub(super) fn replace_unless_locked(path: &Path, content: &[u8]) -> Result<(), FileError> {
    match FileLock::try_exclusive(&temporary_path(path))? {
        Some(temp_file_lock) => replace_locked(&temp_file_lock, path, 0o600, Durability::Volatile, |file| {
            overwrite_file_content(file, path, content)
        }),
        None => Ok(()),
    }
}

fn overwrite_file_content(mut file: &File, path: &Path, content: &[u8]) -> Result<(), FileError> {
    // Do not truncate first: overwriting existing blocks needs no free space. Truncate afterwards only if needed: freeing blocks takes
    // longer than writing.
    let mut write_content = || {
        file.write_all(content)?;
        let length = content.len() as u64;
        if file.metadata()?.len() > length { file.set_len(length) } else { Ok(()) }
    };
    write_content().map_err(FileError::context("write", path))
}

/// Like [`replace`], but also works on a full disk: the temporary file remains, with space reserved for the next content.
///
/// Use it for records that must be written before anything can be removed, and for one-time events that must be known later. The next
/// content may be one block longer than this one. If another process first takes the space freed by the old content, there is no reserve
/// until the next write.
///
/// # Errors
/// The same errors as [`replace`].
pub fn replace_with_reserve(path: &Path, content: &[u8], mode: u32, durability: Durability) -> Result<(), FileError> {
    replace(path, content, mode, durability)?;
    reserve(path, content.len());
    Ok(())
}

/// Reserves about this many bytes for the next [`replace_with_reserve`] of a file that will grow. Reserves nothing on a
/// full disk.
pub fn reserve(path: &Path, length: usize) {
    // Skip the preallocation if the temporary file is locked, because another writer is already filling it with the file's new content.
    let (Ok(Some(temporary_lock)), Ok(capacity)) =
        (FileLock::try_exclusive(&temporary_path(path)), (length + BLOCK).try_into())
    else {
        return;
    };
    // Allocate beyond the end of the file, so that it need not be truncated when it is written.
    if fallocate(temporary_lock.file(), FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, capacity).is_err() {
        // The current file still has space reserved beyond its end: release that and retry.
        let current_file = File::options().write(true).open(path);
        current_file.and_then(|file| file.set_len(file.metadata()?.len())).ok();
        posix_fallocate(temporary_lock.file(), 0, capacity).ok();
    }
}

/// Like [`replace`], for streamed content: `write_content` receives the new, empty file.
///
/// # Errors
/// The same errors as [`replace`], and errors from `write_content`. The new content is then discarded.
pub fn replace_by<E: From<FileError>>(
    path: &Path,
    mode: u32,
    durability: Durability,
    write_content: impl FnOnce(&File) -> Result<(), E>,
) -> Result<(), E> {
    replace_reusing_temporary_file(path, mode, durability, |file| {
        // A killed writer may have left content in the temporary file.
        file.set_len(0).map_err(FileError::context("write", path))?;
        write_content(file)
    })
}

/// Like [`replace_by`], but `write_content` gets the temporary file as the last writer left it.
fn replace_reusing_temporary_file<E: From<FileError>>(
    path: &Path,
    mode: u32,
    durability: Durability,
    write_content: impl FnOnce(&File) -> Result<(), E>,
) -> Result<(), E> {
    let temp_path = temporary_path(path);
    let temp_file_lock =
        FileLock::exclusive(&temp_path).map_err(|error| FileError::context("write", path)(error.source))?;
    replace_locked(&temp_file_lock, path, mode, durability, write_content)
}

/// Replaces a file atomically, for a caller that holds the lock on the temporary file.
fn replace_locked<E: From<FileError>>(
    temp_file_lock: &FileLock,
    path: &Path,
    mode: u32,
    durability: Durability,
    write_content: impl FnOnce(&File) -> Result<(), E>,
) -> Result<(), E> {
    let (temp_path, file) = (temporary_path(path), temp_file_lock.file());
    let try_replace = || -> Result<(), E> {
        let write_error = |source| E::from(FileError::context("write", path)(source));
        // Set the mode here and not at creation, where the umask would apply.
        file.set_permissions(fs::Permissions::from_mode(mode)).map_err(write_error)?;
        write_content(file)?;
        if durability != Durability::Volatile {
            file.sync_all().map_err(write_error)?;
        }
        fs::rename(&temp_path, path).map_err(write_error)
    };
    if let Err(error) = try_replace() {
        fs::remove_file(&temp_path).ok();
        return Err(error);
    }
    match durability {
        Durability::Durable => sync_directory(parent_of(path)).map_err(E::from),
        Durability::Volatile | Durability::Whole => Ok(()),
    }
}

/// The name of the temporary file by which [`replace`] replaces `path`: hidden, and in the same directory.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let mut name = std::ffi::OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".tmp");
    path.with_file_name(name)
}

/// Syncs a directory, making creations, renames and removals in it durable.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_directory(path: &Path) -> Result<(), FileError> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(FileError::context("sync", path))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io;
    use std::os::unix::fs::MetadataExt;

    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn atomic_replace_sets_content_and_mode_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for (content, mode, durability) in [
            ("first", 0o600, Durability::Volatile),
            ("2", 0o666, Durability::Whole),
            ("the third", 0o640, Durability::Durable),
        ] {
            replace(&path, content.as_bytes(), mode, durability).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, mode);
            assert_eq!(names(directory.path()), ["file"]);
        }
    }

    #[test]
    fn failed_atomic_replace_keeps_old_content_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        replace(&path, b"old", 0o600, Durability::Volatile).unwrap();
        let failed = replace_by(&path, 0o600, Durability::Whole, |mut file| {
            file.write_all(b"half").unwrap();
            Err(FileError::context("read", "elsewhere")(io::ErrorKind::NotFound.into()))
        });
        assert_eq!(failed.unwrap_err().action, "read");
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn atomic_replace_overwrites_temporary_file_of_killed_writer() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(temporary_path(&path), "much longer than what comes").unwrap();
        replace(&path, b"new", 0o600, Durability::Durable).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn concurrent_atomic_replaces_never_mix_contents() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let contents: Vec<String> = ('a'..='h').map(|letter| letter.to_string().repeat(10_000)).collect();
        std::thread::scope(|scope| {
            for content in &contents {
                scope.spawn(|| {
                    for _ in 0..50 {
                        replace(&path, content.as_bytes(), 0o600, Durability::Volatile).unwrap();
                        assert!(contents.contains(&fs::read_to_string(&path).unwrap()));
                    }
                });
            }
        });
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn file_with_reserved_space_is_replaced_on_a_full_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        let tried = std::thread::spawn(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), Some("size=256k")).unwrap();
            let (plain, reserved) = (path.join("plain"), path.join("reserved"));
            replace(&plain, b"first", 0o600, Durability::Volatile).unwrap();
            replace_with_reserve(&reserved, b"first", 0o600, Durability::Volatile).unwrap();
            let mut rest = File::create(path.join("rest")).unwrap();
            let mut fill = || while rest.write_all(&[1; BLOCK]).is_ok() {};
            fill();
            let failed = replace(&plain, b"second", 0o600, Durability::Volatile).unwrap_err();
            assert_eq!(failed.source.kind(), io::ErrorKind::StorageFull);
            for content in ["second", "the third", "4"] {
                fill();
                replace_with_reserve(&reserved, content.as_bytes(), 0o600, Durability::Durable).unwrap();
                assert_eq!(fs::read_to_string(&reserved).unwrap(), content);
            }
            assert_eq!(fs::read_to_string(&plain).unwrap(), "first");
        });
        tried.join().unwrap();
    }

    #[test]
    fn atomic_replace_in_missing_directory_reports_not_found() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("missing/file");
        let error = replace(&path, b"", 0o600, Durability::Whole).unwrap_err();
        assert!(error.is_not_found());
        assert_eq!(error.to_string(), format!("cannot write {}", path.display()));
    }
}
