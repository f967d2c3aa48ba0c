//! Encryption-at-rest keys in `certificates/raft.key`. They encrypt the node's other files, and are themselves
//! encrypted with the unlock key when autolock is on.
//!
//! The autolock unlock key encrypts only `raft.key` and the key files of upgrade snapshots. Enabling autolock adds a new primary data
//! encryption key, because the previous one was stored in plaintext. The previous key is deleted once no file is encrypted with it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use skep_cluster_model::Cluster;
use skep_cluster_store::backup::UpgradeSnapshots;
use skep_cluster_store::raft::DiskKey;
use skep_cluster_transport::pki::{CaError, UnlockKey};
use tokio::sync::watch;

use super::NodeError;
use super::layout::{file_error, write_private_file};

const VERSION: u32 = 1;
/// Size of a file that holds only a raw key, on a node that was never locked.
const PLAIN_BYTES: usize = 32;

/// The key file's format when it holds more than a raw key.
#[derive(Debug, Serialize, Deserialize)]
struct KeyFile {
    /// The file format version.
    version: u32,
    /// The [`Autolock::version`] that this file reflects.
    lock: u64,
    /// Whether `keys` is encrypted with the unlock key.
    sealed: bool,
    /// The disk encryption keys, base64-encoded.
    keys: String,
}

/// The swarm's autolock setting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Autolock {
    /// The unlock key, if autolock is on.
    pub key: Option<UnlockKey>,
    /// A counter that increases with every change of the autolock setting.
    pub version: u64,
}

impl Autolock {
    /// # Errors
    /// If the swarm's unlock key is malformed.
    pub(super) fn from_cluster(cluster: &Cluster) -> Result<Self, CaError> {
        let key = Some(&cluster.unlock_key).filter(|key| !key.is_empty());
        Ok(Self { key: key.map(|key| UnlockKey::parse(key)).transpose()?, version: cluster.unlock_version })
    }
}

/// This node's encryption-at-rest keys, both in the key file and in memory.
#[derive(Debug)]
pub(super) struct Keys {
    path: PathBuf,
    disk: Arc<DiskKey>,
    lock: watch::Sender<Autolock>,
    /// Held while the keys of the upgrade snapshots are rewritten.
    rewriting: Mutex<()>,
}

impl Keys {
    /// Generates and stores the keys of a new node.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn create(path: PathBuf, lock: Autolock) -> Result<Self, NodeError> {
        let bytes = DiskKey::generate();
        let keys = Self::new(path, &bytes, lock.clone())?;
        keys.write_key_file(&bytes, &lock)?;
        Ok(keys)
    }

    /// Loads the keys from the file.
    ///
    /// # Errors
    /// [`NodeError::Locked`] if the keys are encrypted and no unlock key is given, [`CaError::UnlockKey`] if it is
    /// wrong; or the file is unreadable or corrupt.
    pub(super) fn open(path: PathBuf, unlock_key: Option<&UnlockKey>) -> Result<Self, NodeError> {
        let file_content = std::fs::read(&path).map_err(file_error("read", &path))?;
        if file_content.len() == PLAIN_BYTES {
            return Self::new(path, &file_content, Autolock::default());
        }
        let damaged_error = |reason: String| NodeError::Damaged { path: path.clone(), reason };
        let content: KeyFile =
            serde_json::from_slice(&file_content).map_err(|error| damaged_error(error.to_string()))?;
        if content.version > VERSION {
            return Err(super::state::newer_format_error(path, content.version));
        }
        let bytes = STANDARD.decode(&content.keys).map_err(|error| damaged_error(error.to_string()))?;
        if !content.sealed {
            return Self::new(path, &bytes, Autolock { key: None, version: content.lock });
        }
        let unlock_key = unlock_key.ok_or(NodeError::Locked)?;
        let wrapping_key = DiskKey::new(unlock_key.bytes()).map_err(|error| damaged_error(error.to_string()))?;
        let bytes = wrapping_key.decrypt(&associated_data(content.lock), &bytes).map_err(|_| CaError::UnlockKey)?;
        Self::new(path, &bytes, Autolock { key: Some(unlock_key.clone()), version: content.lock })
    }

    fn new(path: PathBuf, bytes: &[u8], autolock: Autolock) -> Result<Self, NodeError> {
        let disk_key = DiskKey::new(bytes).map_err(|error| damaged_file_error(&path, &error))?;
        Ok(Self { path, disk: Arc::new(disk_key), lock: watch::Sender::new(autolock), rewriting: Mutex::default() })
    }

    /// The keys that encrypt the node's state files on disk.
    pub(super) fn disk_encryption_key(&self) -> Arc<DiskKey> {
        self.disk.clone()
    }

    fn autolock_setting(&self) -> Autolock {
        self.lock.borrow().clone()
    }

    /// Whether a restart needs the unlock key.
    pub(super) fn is_autolock_enabled(&self) -> bool {
        self.autolock_setting().key.is_some()
    }

    /// The version of the swarm's autolock setting with which the key file was written.
    pub(super) fn autolock_version(&self) -> u64 {
        self.autolock_setting().version
    }

    /// Waits until the file reflects this version of the autolock setting or a later one.
    pub(super) async fn wait_for_lock_version(&self, version: u64) {
        // Cannot fail: `self` holds the sender.
        let _ = self.lock.subscribe().wait_for(|autolock_setting| autolock_setting.version >= version).await;
    }

    /// Encrypts the keys with another unlock key, or with none. If they were in plaintext before, the other files must
    /// be re-encrypted: a fresh key is added, and [`DiskKey::has_older_keys`] holds until [`Keys::drop_older_keys`].
    ///
    /// After a crash at any step, the unlock key that opens the key file also opens the keys of `snapshots`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub(super) fn set_autolock(&self, lock: Autolock, snapshots: &UpgradeSnapshots) -> Result<(), NodeError> {
        let _rewriting = self.rewriting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(old_key) = self.autolock_setting().key {
            let interim_keys = lock.key.clone().map(|new_key| vec![old_key.clone(), new_key]).unwrap_or_default();
            snapshots.encrypt_keys(&[old_key], &interim_keys).map_err(NodeError::from_cluster_error)?;
        }
        let mut bytes = self.disk.bytes();
        if lock.key.is_some() && !self.is_autolock_enabled() {
            bytes = [DiskKey::generate().as_slice(), &bytes].concat();
        }
        self.write_key_file(&bytes, &lock)?;
        // Re-encrypt the key files of the upgrade snapshots before notifying watchers of the new autolock setting. Commands wait for that
        // notification and then treat the change as complete.
        let encrypt_result = snapshots.encrypt_keys(&[], lock.key.as_slice());
        self.lock.send_replace(lock);
        encrypt_result.map_err(NodeError::from_cluster_error)
    }

    /// Encrypts the key files of the upgrade snapshots with the current unlock key, or leaves them in plaintext if autolock is off.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub(super) fn encrypt_snapshot_keys(&self, snapshots: &UpgradeSnapshots) -> Result<(), NodeError> {
        let _rewriting = self.rewriting.lock().unwrap_or_else(PoisonError::into_inner);
        snapshots.encrypt_keys(&[], self.autolock_setting().key.as_slice()).map_err(NodeError::from_cluster_error)
    }

    /// Drops the older keys, once no file is encrypted with them.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn drop_older_keys(&self) -> Result<(), NodeError> {
        self.replace(&self.disk.newest_key_bytes(), self.autolock_setting())
    }

    /// Resets the autolock version and leaves the encryption as it is: a swarm recreated from an older state counts
    /// versions from that state.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn reset_lock_version(&self) -> Result<(), NodeError> {
        self.replace(&self.disk.bytes(), Autolock { version: 0, ..self.autolock_setting() })
    }

    /// Switches to a new plaintext key, for a node that is no longer a manager and has no encrypted files.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn reset_to_unlocked_key(&self) -> Result<(), NodeError> {
        self.replace(&DiskKey::generate(), Autolock::default())
    }

    fn replace(&self, bytes: &[u8], lock: Autolock) -> Result<(), NodeError> {
        self.write_key_file(bytes, &lock)?;
        self.lock.send_replace(lock);
        Ok(())
    }

    /// Writes the file before using the keys: data encrypted with an unsaved key would be lost.
    fn write_key_file(&self, bytes: &[u8], autolock: &Autolock) -> Result<(), NodeError> {
        let file_content = match (&autolock.key, autolock.version) {
            (None, 0) if bytes.len() == PLAIN_BYTES => bytes.to_vec(),
            (unlock_key, autolock_version) => {
                let stored_keys = match unlock_key {
                    Some(unlock_key) => DiskKey::new(unlock_key.bytes())
                        .and_then(|wrapping_key| {
                            wrapping_key.encrypt(&associated_data(autolock_version), bytes.to_vec())
                        })
                        .map_err(|error| damaged_file_error(&self.path, &error))?,
                    None => bytes.to_vec(),
                };
                let is_encrypted = unlock_key.is_some();
                let content = KeyFile {
                    version: VERSION,
                    lock: autolock_version,
                    sealed: is_encrypted,
                    keys: STANDARD.encode(stored_keys),
                };
                serde_json::to_vec(&content).map_err(|error| damaged_file_error(&self.path, &error))?
            }
        };
        write_private_file(&self.path, &file_content)?;
        self.disk.replace_keys(bytes).map_err(|error| damaged_file_error(&self.path, &error))
    }
}

/// The associated data for encrypting the key file. It authenticates the autolock version, so that write access to the file is not enough
/// to pass off an old key as a newer one.
fn associated_data(version: u64) -> Vec<u8> {
    format!("keys {version}").into_bytes()
}

fn damaged_file_error(path: &Path, error: &dyn std::error::Error) -> NodeError {
    NodeError::Damaged { path: path.to_owned(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(path: &Path, key: Option<&UnlockKey>) -> Result<Keys, NodeError> {
        Keys::open(path.to_owned(), key)
    }

    #[test]
    fn raft_key_file_is_readable_after_every_step_of_autolock_change() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("raft.key");
        let keys = Keys::create(path.clone(), Autolock::default()).unwrap();
        let snapshots = UpgradeSnapshots::new(directory.path());
        let first = keys.disk_encryption_key().encrypt(b"p", b"in the clear".to_vec()).unwrap();
        let (one, two) = (UnlockKey::generate(), UnlockKey::generate());
        assert!(opened(&path, Some(&one)).is_ok(), "a key that is not needed does no harm");

        keys.set_autolock(Autolock { key: Some(one.clone()), version: 1 }, &snapshots).unwrap();
        assert!(matches!(opened(&path, None), Err(NodeError::Locked)));
        assert!(matches!(opened(&path, Some(&two)), Err(NodeError::Ca(CaError::UnlockKey))));
        let after = opened(&path, Some(&one)).unwrap();
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &first).unwrap(), b"in the clear");
        assert!(after.disk_encryption_key().has_older_keys() && after.is_autolock_enabled());

        let second = keys.disk_encryption_key().encrypt(b"p", b"fresh".to_vec()).unwrap();
        keys.drop_older_keys().unwrap();
        let after = opened(&path, Some(&one)).unwrap();
        assert!(after.disk_encryption_key().decrypt(b"p", &first).is_err(), "what was in the clear opens nothing");
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &second).unwrap(), b"fresh");

        keys.set_autolock(Autolock { key: Some(two.clone()), version: 2 }, &snapshots).unwrap();
        assert!(matches!(opened(&path, Some(&one)), Err(NodeError::Ca(CaError::UnlockKey))));
        let after = opened(&path, Some(&two)).unwrap();
        assert_eq!((after.autolock_version(), after.disk_encryption_key().has_older_keys()), (2, false));
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &second).unwrap(), b"fresh");

        keys.set_autolock(Autolock { key: None, version: 3 }, &snapshots).unwrap();
        let after = opened(&path, None).unwrap();
        assert_eq!((after.autolock_version(), after.is_autolock_enabled()), (3, false));
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &second).unwrap(), b"fresh");
    }

    #[test]
    fn upgrade_snapshots_remain_decryptable_when_unlock_key_rotation_is_interrupted() {
        let directory = tempfile::tempdir().unwrap();
        let (path, snapshots) = (directory.path().join("raft.key"), UpgradeSnapshots::new(directory.path()));
        let unlock_keys = [(); 3].map(|()| UnlockKey::generate());
        let lock = |index: usize| Autolock { key: unlock_keys.get(index).cloned(), version: index as u64 + 1 };
        let keys = Keys::create(path.clone(), lock(0)).unwrap();
        assert!(matches!(opened(&path, None), Err(NodeError::Locked)));
        let snapshot_key = snapshots.directory().join("20260101T000000Z.key");
        std::fs::create_dir(snapshots.directory()).unwrap();
        std::fs::write(&snapshot_key, [7; 32]).unwrap();
        let content = || std::fs::read(&snapshot_key).unwrap();
        let opens =
            |key: &UnlockKey| skep_cluster_store::backup::decode_key(&content(), Some(&key.to_string())).is_ok();
        keys.encrypt_snapshot_keys(&snapshots).unwrap();
        assert_eq!(unlock_keys.each_ref().map(opens), [true, false, false]);

        let obstacle = directory.path().join(".raft.key.tmp");
        std::fs::create_dir(&obstacle).unwrap();
        keys.set_autolock(lock(1), &snapshots).unwrap_err();
        assert_eq!(unlock_keys.each_ref().map(opens), [true, true, false]);
        std::fs::remove_dir(&obstacle).unwrap();

        let keys = opened(&path, Some(&unlock_keys[0])).unwrap();
        keys.set_autolock(lock(2), &snapshots).unwrap();
        assert_eq!(unlock_keys.each_ref().map(opens), [false, false, true]);
        keys.set_autolock(lock(3), &snapshots).unwrap();
        assert_eq!(content(), [7; 32]);
    }
}
