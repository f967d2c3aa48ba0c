//! File locks with flock(2). The kernel releases one when its last descriptor is closed, so a killed holder blocks no
//! other process.
//!
//! A process that removes something containing a lock file unlinks it while holding the lock. So the path is checked
//! again after each wait: a lock on an unlinked file excludes nothing, and is never returned.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::sys::stat::{major, minor};

use super::FileError;
use crate::procfs::ProcessStat;
use crate::waiting;

/// Poll interval when waiting for a lock with a timeout: flock(2) has none.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);
/// How many times the lock list is read to find a holder: an entry is skipped if an earlier lock is released during the
/// read.
const HOLDER_READ_ATTEMPTS: usize = 5;
/// How often a command that waits for a lock checks the state of the holding process.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A command stops waiting for a file lock after this many checks have found that the process holding the lock is suspended.
const SUSPENDED_CHECKS_MAX: u32 = 6;
/// After this many checks, a command stops waiting for a lock whose holder is still running. The holder may be unpacking an image or
/// copying a volume.
const HOLDER_CHECKS_MAX: u32 = 720;

/// A held lock, released on drop (and by the kernel when the process dies).
#[derive(Debug)]
pub struct FileLock {
    file: File,
    /// The process that took the lock. A forked child that drops its copy must not release its parent's lock.
    owner_pid: u32,
    /// Whether the descriptor was handed out, so that a duplicate of it may have to keep the lock.
    is_fd_exposed: AtomicBool,
}

impl Drop for FileLock {
    /// Unlocks explicitly. Closing is not enough while a child that another thread has forked has a copy of the descriptor.
    fn drop(&mut self) {
        if !*self.is_fd_exposed.get_mut() && self.owner_pid == std::process::id() {
            self.file.unlock().ok();
        }
    }
}

impl FileLock {
    fn new(file: File) -> Self {
        Self { file, owner_pid: std::process::id(), is_fd_exposed: AtomicBool::new(false) }
    }

    /// Takes the lock, creating the file (mode 0600) if needed and waiting for the current holder.
    ///
    /// # Errors
    /// The file cannot be opened (for example, its directory is missing) or locked. A process that
    /// [has a user](waiting::set_printer) also gives up on a holder that is suspended or keeps the lock for an hour.
    pub fn exclusive(path: &Path) -> Result<Self, FileError> {
        Self::lock_exclusive(path, waiting::has_user())
    }

    /// Locks an existing directory exclusively, for a short change. It gives up on a stuck holder even in a non-interactive process.
    ///
    /// # Errors
    /// The directory cannot be opened or locked, or the holder is suspended or keeps the lock for an hour.
    pub fn directory(path: &Path) -> Result<Self, FileError> {
        let file = File::open(path).map_err(FileError::context("open", path))?;
        wait_for_holder(path, || file.try_lock()).map_err(FileError::context("lock", path))?;
        Ok(Self::new(file))
    }

    fn lock_exclusive(path: &Path, is_interactive: bool) -> Result<Self, FileError> {
        loop {
            let lock = Self::new(open_lock_file(path, true)?);
            let lock_result =
                if is_interactive { wait_for_holder(path, || lock.file.try_lock()) } else { lock.file.lock() };
            lock_result.map_err(FileError::context("lock", path))?;
            if lock.is_current_file_at(path) {
                return Ok(lock);
            }
        }
    }

    /// Like [`FileLock::exclusive`], but calls `is_stuck` each time `timeout` elapses, and returns `None` if the holder is stuck.
    ///
    /// # Errors
    /// The same errors as [`FileLock::exclusive`].
    pub fn exclusive_within(
        path: &Path,
        timeout: Duration,
        mut is_stuck: impl FnMut() -> bool,
    ) -> Result<Option<Self>, FileError> {
        if let Some(lock) = Self::try_exclusive(path)? {
            return Ok(Some(lock));
        }
        // Waiters in flock(2) are woken immediately and in order, so wait on a thread, which may be left blocked there.
        let (sender, receiver) = mpsc::channel();
        let lock_path = path.to_owned();
        let wait_for_lock = move || drop(sender.send(Self::lock_exclusive(&lock_path, false)));
        let waiter_thread =
            std::thread::Builder::new().spawn(wait_for_lock).map_err(FileError::context("lock", path))?;
        let lock = loop {
            match receiver.recv_timeout(timeout) {
                Ok(lock) => break lock,
                Err(RecvTimeoutError::Timeout) if !is_stuck() => {}
                Err(_) => return Ok(None),
            }
        };
        // Join the thread: some callers go on to do things that require a single-threaded process.
        waiter_thread.join().ok();
        lock.map(Some)
    }

    /// The process that holds the lock exclusively, or one of its shared holders, if visible to this process.
    pub fn holder(path: &Path) -> Option<u32> {
        let metadata = fs::metadata(path).ok()?;
        let lock_file_id = format!("{:02x}:{:02x}:{}", major(metadata.dev()), minor(metadata.dev()), metadata.ino());
        (0..HOLDER_READ_ATTEMPTS)
            .find_map(|_| parse_lock_holder_pid(&lock_file_id, &fs::read_to_string("/proc/locks").ok()?))
    }

    /// Takes a shared lock, waiting for an [exclusive](Self::exclusive) holder. Creates the file (mode 0600) if needed.
    ///
    /// # Errors
    /// The same errors as [`FileLock::exclusive`].
    pub fn shared(path: &Path) -> Result<Self, FileError> {
        loop {
            // Open an existing file read-only: the file system may be read-only or frozen.
            let lock = Self::new(File::open(path).or_else(|_| open_lock_file(path, true))?);
            let lock_result = match waiting::has_user() {
                true => wait_for_holder(path, || lock.file.try_lock_shared()),
                false => lock.file.lock_shared(),
            };
            lock_result.map_err(FileError::context("lock", path))?;
            if lock.is_current_file_at(path) {
                return Ok(lock);
            }
        }
    }

    /// Takes the lock unless it is held, creating the file (mode 0600) if needed.
    ///
    /// # Errors
    /// The same errors as [`FileLock::exclusive`].
    pub fn try_exclusive(path: &Path) -> Result<Option<Self>, FileError> {
        loop {
            match Self::try_lock_file(open_lock_file(path, true)?, path)? {
                Some(lock) if !lock.is_current_file_at(path) => {}
                acquired_lock => return Ok(acquired_lock),
            }
        }
    }

    /// Takes the lock unless it is held. A missing file is not created: it might appear in a directory that is being
    /// removed.
    ///
    /// # Errors
    /// As [`FileLock::exclusive`]; [`FileError::is_not_found`] where there is no such file.
    pub fn attempt_existing(path: &Path) -> Result<Option<Self>, FileError> {
        match Self::try_lock_file(open_lock_file(path, false)?, path)? {
            Some(lock) if !lock.is_current_file_at(path) => {
                Err(FileError::context("open lock", path)(io::ErrorKind::NotFound.into()))
            }
            outcome => Ok(outcome),
        }
    }

    /// Returns false only if the lock is free or its file is missing. A caller that deletes what the lock protects therefore keeps it if
    /// the lock cannot be checked, for example because the process is out of descriptors.
    pub fn may_be_held(path: &Path) -> bool {
        match Self::attempt_existing(path) {
            Ok(lock) => lock.is_none(),
            Err(error) => !error.is_not_found(),
        }
    }

    /// Like [`FileLock::attempt_existing`], but retries until `timeout` has elapsed.
    ///
    /// # Errors
    /// The same errors as [`FileLock::attempt_existing`].
    pub fn existing_within(path: &Path, timeout: Duration) -> Result<Option<Self>, FileError> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(lock) = Self::attempt_existing(path)? {
                return Ok(Some(lock));
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            std::thread::sleep(ATTEMPT_INTERVAL);
        }
    }

    /// Whether `path` still is the file that is locked: it may have been removed meanwhile.
    pub(crate) fn is_current_file_at(&self, path: &Path) -> bool {
        match (self.file.metadata(), fs::metadata(path)) {
            (Ok(locked_metadata), Ok(path_metadata)) => {
                (locked_metadata.dev(), locked_metadata.ino()) == (path_metadata.dev(), path_metadata.ino())
            }
            _ => false,
        }
    }

    /// The locked file itself.
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    fn try_lock_file(file: File, path: &Path) -> Result<Option<Self>, FileError> {
        match file.try_lock() {
            Ok(()) => Ok(Some(Self::new(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(source)) => Err(FileError::context("lock", path)(source)),
        }
    }
}

impl AsFd for FileLock {
    /// A duplicate of this descriptor, in any process, also holds the lock.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.is_fd_exposed.store(true, Ordering::Relaxed);
        self.file.as_fd()
    }
}

/// Repeats `try_lock` until it succeeds, and tells the user which process holds the lock. It polls, because some callers must stay
/// single-threaded.
fn wait_for_holder(path: &Path, try_lock: impl Fn() -> Result<(), TryLockError>) -> io::Result<()> {
    let started_at = Instant::now();
    let (mut last_check, mut holder_pid, mut check_count, mut suspended_checks) = (started_at, None, 0, 0);
    loop {
        match try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(ATTEMPT_INTERVAL.min(started_at.elapsed() / 8)),
            lock_result => return Ok(lock_result?),
        }
        if last_check.elapsed() < waiting::scaled(HOLDER_CHECK_INTERVAL) {
            continue;
        }
        if std::mem::replace(&mut holder_pid, FileLock::holder(path)) != holder_pid {
            (check_count, suspended_checks) = (0, 0);
        }
        let name = holder_pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"));
        if check_count == 0 {
            waiting::announce(&format!("{name}, which holds {}", path.display()));
        }
        let holder_state = holder_pid.and_then(|pid| ProcessStat::of(pid.cast_signed())).map(|stat| stat.state);
        suspended_checks = if holder_state == Some('T') { suspended_checks + 1 } else { 0 };
        (last_check, check_count) = (Instant::now(), check_count + 1);
        let reason = match (suspended_checks, check_count) {
            (SUSPENDED_CHECKS_MAX.., _) => "is suspended: continue it with `kill -CONT`, or end it",
            (_, HOLDER_CHECKS_MAX..) => "does not release it: try again later, or end that process",
            _ => continue,
        };
        return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{name} holds the lock and {reason}")));
    }
}

/// The holder of the lock on the file with that device and inode, from proc_locks(5). Waiters have an arrow before the
/// lock type.
fn parse_lock_holder_pid(file: &str, proc_locks: &str) -> Option<u32> {
    proc_locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        match fields.as_slice() {
            [_, "FLOCK", _, _, pid, locked_file, ..] if *locked_file == file => pid.parse().ok(),
            _ => None,
        }
    })
}

fn open_lock_file(path: &Path, create: bool) -> Result<File, FileError> {
    let open_file = || File::options().create(create).truncate(false).write(true).mode(0o600).open(path);
    open_file().map_err(FileError::context("open lock", path))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn file_lock_that_cannot_be_opened_counts_as_held() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        assert!(!FileLock::may_be_held(&path));
        let guard = FileLock::exclusive(&path).unwrap();
        assert!(FileLock::may_be_held(&path));
        drop(guard);
        assert!(!FileLock::may_be_held(&path));
        let symlink_loop = directory.path().join("loop");
        std::os::unix::fs::symlink("loop", &symlink_loop).unwrap();
        assert!(FileLock::may_be_held(&symlink_loop));
    }

    #[test]
    fn exclusive_file_lock_blocks_others_until_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        assert!(FileLock::attempt_existing(&path).unwrap_err().is_not_found());
        assert!(!path.exists());
        let guard = FileLock::exclusive(&path).unwrap();
        assert!(guard.is_current_file_at(&path));
        assert!(FileLock::try_exclusive(&path).unwrap().is_none());
        assert!(FileLock::attempt_existing(&path).unwrap().is_none());
        assert!(FileLock::existing_within(&path, Duration::from_millis(20)).unwrap().is_none());
        drop(guard);
        assert!(FileLock::attempt_existing(&path).unwrap().is_some());
        assert!(FileLock::try_exclusive(&path).unwrap().is_some());
        assert!(FileLock::existing_within(&path, Duration::ZERO).unwrap().is_some());
    }

    #[test]
    fn dropped_file_lock_is_released_while_a_forked_child_has_its_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        for take_lock in [FileLock::exclusive, FileLock::shared] {
            let lock = take_lock(&path).unwrap();
            // Like fork(2), this shares the open file description, to which the lock belongs.
            let _inherited_file = lock.file.try_clone().unwrap();
            drop(lock);
            assert!(FileLock::try_exclusive(&path).unwrap().is_some());
        }
    }

    #[test]
    fn forked_child_does_not_release_the_file_lock_of_its_parent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let lock = FileLock::exclusive(&path).unwrap();
        let mut copy_in_child = FileLock::new(lock.file.try_clone().unwrap());
        copy_in_child.owner_pid += 1;
        drop(copy_in_child);
        assert!(FileLock::try_exclusive(&path).unwrap().is_none());
    }

    #[test]
    fn file_lock_reports_its_holder_pid_and_stops_waiting_if_the_holder_is_stuck() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = directory.path().join("lock");
        assert_eq!(FileLock::holder(&path), None);
        let guard = FileLock::exclusive_within(&path, Duration::ZERO, || true).unwrap().unwrap();
        assert_eq!(FileLock::holder(&path), Some(std::process::id()));
        let mut polls = 0;
        let mut is_stuck = || {
            polls += 1;
            polls == 3
        };
        assert!(FileLock::exclusive_within(&path, Duration::from_millis(1), &mut is_stuck).unwrap().is_none());
        assert_eq!(polls, 3, "one who is not stuck is waited for");
        let waiting = {
            let path = path.clone();
            let take = move || FileLock::exclusive_within(&path, Duration::from_secs(60), || true).unwrap().is_some();
            std::thread::spawn(take)
        };
        drop(guard);
        assert!(waiting.join().unwrap());
        let locks = "1: FLOCK  ADVISORY  WRITE 12 00:1a:7 0 EOF\n2: FLOCK  ADVISORY  WRITE 34 fe:00:7 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 56 fe:00:8 0 EOF\n3: POSIX  ADVISORY  READ 78 fe:00:8 0 EOF\n";
        assert_eq!(
            (parse_lock_holder_pid("fe:00:7", locks), parse_lock_holder_pid("fe:00:8", locks)),
            (Some(34), None)
        );
    }

    #[test]
    fn shared_file_locks_coexist_and_block_an_exclusive_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let (one, other) = (FileLock::shared(&path).unwrap(), FileLock::shared(&path).unwrap());
        assert!(FileLock::try_exclusive(&path).unwrap().is_none());
        drop((one, other));
        assert!(FileLock::try_exclusive(&path).unwrap().is_some());
    }

    #[test]
    fn duplicated_descriptor_keeps_file_lock_held() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let lock = FileLock::exclusive(&path).unwrap();
        let copy = lock.as_fd().try_clone_to_owned().unwrap();
        drop(lock);
        assert!(FileLock::try_exclusive(&path).unwrap().is_none());
        drop(copy);
        assert!(FileLock::try_exclusive(&path).unwrap().is_some());
    }

    #[test]
    fn waiter_on_removed_lock_file_locks_the_new_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let guard = FileLock::exclusive(&path).unwrap();
        let waiting = {
            let path = path.clone();
            std::thread::spawn(move || FileLock::exclusive(&path).unwrap())
        };
        fs::remove_file(&path).unwrap();
        assert!(!guard.is_current_file_at(&path));
        drop(guard);
        let acquired = waiting.join().unwrap();
        assert!(acquired.is_current_file_at(&path));
        assert!(FileLock::try_exclusive(&path).unwrap().is_none());
    }

    #[test]
    fn lock_file_removed_after_open_is_detected_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        fs::write(&path, []).unwrap();
        let opened = open_lock_file(&path, false).unwrap();
        fs::remove_file(&path).unwrap();
        let orphan = FileLock::try_lock_file(opened, &path).unwrap().unwrap();
        assert!(!orphan.is_current_file_at(&path));
        assert!(FileLock::attempt_existing(&path).unwrap_err().is_not_found());
    }
}
