//! Raft snapshot storage: the newest snapshot is one encrypted file, replaced atomically. The configured number of
//! older ones is kept as `snapshot-INDEX` for operators; nothing here reads them.

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use openraft::{LogId, Snapshot, SnapshotMeta};
use tokio::sync::watch;

use super::files::{FileSystem, file_error};
use super::{DiskKey, Node, RaftError, RaftId, TypeConfig};

const ENCRYPTION_CONTEXT: &[u8] = b"snapshot 1";
/// File name prefix of older snapshots. The index is padded to full width so that names sort by age.
const OLD_SNAPSHOT_PREFIX: &str = "snapshot-";

/// A snapshot's metadata and the encoded `StoreSnapshot`.
#[derive(Debug, Clone)]
pub(super) struct StoredSnapshot {
    /// The ID of the last Raft log entry included in the snapshot, and the Raft membership as of that entry.
    pub meta: SnapshotMeta<RaftId, Node>,
    /// The store's serialized objects.
    pub data: Arc<Vec<u8>>,
}

impl StoredSnapshot {
    /// Converts to openraft's snapshot type.
    pub(super) fn to_openraft(&self) -> Snapshot<TypeConfig> {
        Snapshot { meta: self.meta.clone(), snapshot: Box::new(Cursor::new(self.data.as_ref().clone())) }
    }
}

/// The snapshot file and its contents.
#[derive(Debug)]
pub(super) struct SnapshotFile {
    files: Arc<dyn FileSystem>,
    path: PathBuf,
    key: Arc<DiskKey>,
    /// The newest snapshot. This lock is never held during disk I/O, because async threads take it.
    current: Mutex<Option<StoredSnapshot>>,
    /// Serializes writes to the snapshot files.
    writing: Mutex<()>,
    /// The last Raft log entry that the snapshot file covers.
    reaches: watch::Sender<Option<LogId<RaftId>>>,
}

impl SnapshotFile {
    /// Reads the snapshot at `path`, if there is one.
    ///
    /// # Errors
    /// If the file cannot be read or decrypted.
    pub(super) fn open(file_system: Arc<dyn FileSystem>, path: &Path, key: Arc<DiskKey>) -> Result<Self, RaftError> {
        let current_snapshot = match file_system.read(path) {
            Ok(ciphertext) => {
                let decrypt_error = || RaftError::Sealed { path: path.to_owned() };
                let plaintext = key.decrypt(ENCRYPTION_CONTEXT, &ciphertext).map_err(|_| decrypt_error())?;
                Some(decode_stored_snapshot(&plaintext).ok_or_else(decrypt_error)?)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(file_error("read", path)(error)),
        };
        let last_log_id_tx =
            watch::Sender::new(current_snapshot.as_ref().and_then(|stored_snapshot| stored_snapshot.meta.last_log_id));
        Ok(Self {
            files: file_system,
            path: path.to_owned(),
            key,
            current: Mutex::new(current_snapshot),
            writing: Mutex::new(()),
            reaches: last_log_id_tx,
        })
    }

    /// The file's path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a watch channel with the ID of the last Raft log entry included in the newest snapshot.
    pub(super) fn watch_last_log_id(&self) -> watch::Receiver<Option<LogId<RaftId>>> {
        self.reaches.subscribe()
    }

    /// The newest snapshot.
    pub(super) fn current(&self) -> Option<StoredSnapshot> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the snapshot unless a newer one exists, and keeps the given number of older ones. Blocking.
    ///
    /// # Errors
    /// If the snapshot cannot be written. The previous snapshot then remains.
    pub(super) fn save(&self, new_snapshot: StoredSnapshot, keep_count: u64) -> Result<(), std::io::Error> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let current_snapshot = self.current();
        if current_snapshot.as_ref().is_some_and(|c| c.meta.last_log_id > new_snapshot.meta.last_log_id) {
            return Ok(());
        }
        let meta = serde_json::to_vec(&new_snapshot.meta)?;
        let length = u32::try_from(meta.len()).map_err(std::io::Error::other)?;
        let mut plaintext = length.to_le_bytes().to_vec();
        plaintext.extend(meta);
        plaintext.extend_from_slice(&new_snapshot.data);
        let ciphertext = self.key.encrypt(ENCRYPTION_CONTEXT, plaintext).map_err(std::io::Error::other)?;
        if let Some(previous_snapshot) = current_snapshot.as_ref().filter(|_| keep_count > 0) {
            let index = previous_snapshot.meta.last_log_id.map_or(0, |id| id.index);
            // The hard link to the old snapshot already exists if an earlier attempt crashed before it replaced the snapshot file.
            let _ = self.files.link(&self.path, &self.path.with_file_name(format!("{OLD_SNAPSHOT_PREFIX}{index:020}")));
        }
        self.files.replace(&self.path, &ciphertext).map_err(RaftError::from)?;
        let last_covered = new_snapshot.meta.last_log_id;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(new_snapshot);
        self.reaches.send_replace(last_covered);
        if let Err(error) = self.remove_excess_old_snapshots(usize::try_from(keep_count).unwrap_or(usize::MAX)) {
            tracing::warn!(
                error = skep_cluster_model::error::format_error_chain(&error),
                "cannot remove old snapshots"
            );
        }
        Ok(())
    }

    /// Re-encrypts all snapshots with the newest key. Blocking.
    ///
    /// # Errors
    /// If a snapshot cannot be read or written. The newest can then still be decrypted with its existing key.
    pub(super) fn reencrypt(&self) -> Result<(), RaftError> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let current_snapshot = self.current();
        let newest_path = current_snapshot.is_some().then(|| self.path.clone());
        let old_snapshots = self.list_old_snapshots().map_err(file_error("list the snapshots beside", &self.path))?;
        for path in old_snapshots.into_iter().chain(newest_path) {
            let ciphertext = self.files.read(&path).map_err(file_error("read", &path))?;
            let Ok(plaintext) = self.key.decrypt(ENCRYPTION_CONTEXT, &ciphertext) else {
                tracing::warn!(path = %path.display(), "cannot re-encrypt a damaged snapshot");
                continue;
            };
            let ciphertext = self
                .key
                .encrypt(ENCRYPTION_CONTEXT, plaintext)
                .map_err(std::io::Error::other)
                .map_err(file_error("seal", &path))?;
            self.files.replace(&path, &ciphertext)?;
        }
        Ok(())
    }

    /// The retained older snapshots, sorted by age.
    fn list_old_snapshots(&self) -> Result<Vec<PathBuf>, std::io::Error> {
        let Some(directory) = self.path.parent() else { return Ok(Vec::new()) };
        let is_old_snapshot = |path: &PathBuf| {
            path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(OLD_SNAPSHOT_PREFIX))
        };
        let mut old_snapshots = self.files.list(directory)?;
        old_snapshots.retain(is_old_snapshot);
        old_snapshots.sort();
        Ok(old_snapshots)
    }

    fn remove_excess_old_snapshots(&self, keep_count: usize) -> Result<(), std::io::Error> {
        let old_snapshots = self.list_old_snapshots()?;
        let excess_count = old_snapshots.len().saturating_sub(keep_count);
        old_snapshots.iter().take(excess_count).try_for_each(|path| self.files.remove(path))
    }
}

fn decode_stored_snapshot(plaintext: &[u8]) -> Option<StoredSnapshot> {
    let (length, rest) = plaintext.split_at_checked(4)?;
    let length = usize::try_from(u32::from_le_bytes(length.try_into().ok()?)).ok()?;
    let (metadata_json, data) = rest.split_at_checked(length)?;
    Some(StoredSnapshot { meta: serde_json::from_slice(metadata_json).ok()?, data: Arc::new(data.to_vec()) })
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, LogId, StoredMembership};

    use super::*;
    use crate::raft::files::SystemFiles;

    #[test]
    fn configured_number_of_old_raft_snapshots_is_retained() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let key = Arc::new(DiskKey::new(&[5; 32]).unwrap());
        let file = SnapshotFile::open(Arc::new(SystemFiles::default()), &path, key.clone()).unwrap();
        let mut next = 0;
        let mut save = |older| {
            next += 1;
            let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, 1), next));
            let meta = SnapshotMeta {
                last_log_id,
                last_membership: StoredMembership::default(),
                snapshot_id: next.to_string(),
            };
            file.save(StoredSnapshot { meta, data: Arc::new(vec![1]) }, older).unwrap();
            let mut indexes = Vec::new();
            for entry in std::fs::read_dir(directory.path()).unwrap() {
                let path = entry.unwrap().path();
                let stored = SnapshotFile::open(Arc::new(SystemFiles::default()), &path, key.clone())
                    .unwrap()
                    .current()
                    .unwrap();
                indexes.push(stored.meta.last_log_id.unwrap().index);
            }
            indexes.sort_unstable();
            indexes
        };
        assert_eq!(save(0), [1]);
        assert_eq!(save(0), [2]);
        assert_eq!(save(2), [2, 3]);
        assert_eq!(save(2), [2, 3, 4]);
        assert_eq!(save(2), [3, 4, 5]);
        assert_eq!(save(1), [5, 6]);
        assert_eq!(save(0), [7]);
    }

    #[test]
    fn corrupt_raft_snapshot_is_rejected_with_recovery_hint() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let key = Arc::new(DiskKey::new(&[5; 32]).unwrap());
        let meta = SnapshotMeta {
            last_log_id: Some(LogId::new(CommittedLeaderId::new(1, 1), 1)),
            last_membership: StoredMembership::default(),
            snapshot_id: "1".to_owned(),
        };
        let stored = StoredSnapshot { meta, data: Arc::new(vec![1; 100]) };
        SnapshotFile::open(Arc::new(SystemFiles::default()), &path, key.clone()).unwrap().save(stored, 0).unwrap();
        let intact = std::fs::read(&path).unwrap();
        for byte in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[byte] ^= 1 << (byte % 8);
            std::fs::write(&path, &damaged).unwrap();
            let error = SnapshotFile::open(Arc::new(SystemFiles::default()), &path, key.clone()).unwrap_err();
            assert!(matches!(error, RaftError::Sealed { .. }), "byte {byte}: {error}");
            assert!(error.to_string().contains("skep node demote"), "{error}");
            assert_eq!(std::fs::read(&path).unwrap(), damaged, "a refused file is not touched");
        }
    }
}
