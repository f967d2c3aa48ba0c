//! Encryption-at-rest keys in `certificates/raft.key`. They encrypt the node's other files, and are themselves
//! encrypted with the unlock key when autolock is on.
//!
//! Only this file depends on the unlock key, so rotating that key replaces one file. When autolock is turned on, a
//! fresh key is put in front of the one that was stored in plaintext, which is dropped once no file is encrypted with
//! it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::NodeError;
use super::layout::{file_error, write_private_file};
use crate::ca::{CaError, UnlockKey};
use crate::model::Cluster;
use crate::raft::DiskKey;

const VERSION: u32 = 1;
/// Size of a file that holds only a raw key, on a node that was never locked.
const PLAIN_BYTES: usize = 32;

/// The key file's format when it holds more than a raw key.
#[derive(Debug, Serialize, Deserialize)]
struct KeyFile {
    /// The file format version.
    version: u32,
    /// [`Autolock::version`].
    lock: u64,
    /// Whether `keys` is encrypted with the unlock key.
    sealed: bool,
    /// The keys, base64-encoded.
    keys: String,
}

/// The swarm's autolock setting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Autolock {
    /// The unlock key, if autolock is on.
    pub key: Option<UnlockKey>,
    /// Grows with every change.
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

/// The keys of this node, in the file and in use.
#[derive(Debug)]
pub(super) struct Keys {
    path: PathBuf,
    disk: Arc<DiskKey>,
    lock: watch::Sender<Autolock>,
}

impl Keys {
    /// Generates and stores the keys of a new node.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn create(path: PathBuf) -> Result<Self, NodeError> {
        let bytes = DiskKey::generate();
        write_private_file(&path, &bytes)?;
        Self::new(path, &bytes, Autolock::default())
    }

    /// Loads the keys from the file.
    ///
    /// # Errors
    /// [`NodeError::Locked`] if the keys are encrypted and no unlock key is given, [`CaError::UnlockKey`] if it is
    /// wrong; or the file is unreadable or corrupt.
    pub(super) fn open(path: PathBuf, unlock: Option<&UnlockKey>) -> Result<Self, NodeError> {
        let written = std::fs::read(&path).map_err(file_error("read", &path))?;
        if written.len() == PLAIN_BYTES {
            return Self::new(path, &written, Autolock::default());
        }
        let damaged = |reason: String| NodeError::Damaged { path: path.clone(), reason };
        let content: KeyFile = serde_json::from_slice(&written).map_err(|error| damaged(error.to_string()))?;
        if content.version > VERSION {
            return Err(damaged(format!("version {} was written by a newer release", content.version)));
        }
        let bytes = STANDARD.decode(&content.keys).map_err(|error| damaged(error.to_string()))?;
        if !content.sealed {
            return Self::new(path, &bytes, Autolock { key: None, version: content.lock });
        }
        let unlock = unlock.ok_or(NodeError::Locked)?;
        let sealing = DiskKey::new(unlock.bytes()).map_err(|error| damaged(error.to_string()))?;
        let bytes = sealing.decrypt(&associated_data(content.lock), &bytes).map_err(|_| CaError::UnlockKey)?;
        Self::new(path, &bytes, Autolock { key: Some(unlock.clone()), version: content.lock })
    }

    fn new(path: PathBuf, bytes: &[u8], lock: Autolock) -> Result<Self, NodeError> {
        let disk = DiskKey::new(bytes).map_err(|error| damaged_file_error(&path, &error))?;
        Ok(Self { path, disk: Arc::new(disk), lock: watch::Sender::new(lock) })
    }

    /// The keys that encrypt the other files.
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

    /// The version of the autolock setting that the file reflects.
    pub(super) fn autolock_version(&self) -> u64 {
        self.autolock_setting().version
    }

    /// Waits until the file reflects this version of the autolock setting or a later one.
    pub(super) async fn wait_for_lock_version(&self, version: u64) {
        // The sender is held here.
        let _ = self.lock.subscribe().wait_for(|lock| lock.version >= version).await;
    }

    /// Encrypts the keys with another unlock key, or with none. If they were in plaintext before, the other files must
    /// be re-encrypted: a fresh key is added, and [`DiskKey::has_older_keys`] holds until [`Keys::drop_older_keys`].
    ///
    /// # Errors
    /// If the file cannot be written. Nothing changes in that case.
    pub(super) fn set_autolock(&self, lock: Autolock) -> Result<(), NodeError> {
        let mut bytes = self.disk.bytes();
        if lock.key.is_some() && !self.is_autolock_enabled() {
            bytes = [DiskKey::generate().as_slice(), &bytes].concat();
        }
        self.write_key_file(&bytes, lock)
    }

    /// Drops the older keys, once no file is encrypted with them.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn drop_older_keys(&self) -> Result<(), NodeError> {
        self.write_key_file(&self.disk.newest_key_bytes(), self.autolock_setting())
    }

    /// Resets the autolock version and leaves the encryption as it is: a swarm recreated from an older state counts
    /// versions from that state.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn reset_lock_version(&self) -> Result<(), NodeError> {
        self.write_key_file(&self.disk.bytes(), Autolock { version: 0, ..self.autolock_setting() })
    }

    /// Switches to a new plaintext key, for a node that is no longer a manager and has no encrypted files.
    ///
    /// # Errors
    /// As [`Keys::set_autolock`].
    pub(super) fn reset_to_unlocked_key(&self) -> Result<(), NodeError> {
        self.write_key_file(&DiskKey::generate(), Autolock::default())
    }

    /// Writes the file before using the keys: data encrypted with an unsaved key would be lost.
    fn write_key_file(&self, bytes: &[u8], lock: Autolock) -> Result<(), NodeError> {
        let written = match (&lock.key, lock.version) {
            (None, 0) if bytes.len() == PLAIN_BYTES => bytes.to_vec(),
            (key, version) => {
                let kept = match key {
                    Some(key) => DiskKey::new(key.bytes())
                        .and_then(|sealing| sealing.encrypt(&associated_data(version), bytes.to_vec()))
                        .map_err(|error| damaged_file_error(&self.path, &error))?,
                    None => bytes.to_vec(),
                };
                let sealed = key.is_some();
                let content = KeyFile { version: VERSION, lock: version, sealed, keys: STANDARD.encode(kept) };
                serde_json::to_vec(&content).map_err(|error| damaged_file_error(&self.path, &error))?
            }
        };
        write_private_file(&self.path, &written)?;
        self.disk.replace_keys(bytes).map_err(|error| damaged_file_error(&self.path, &error))?;
        self.lock.send_replace(lock);
        Ok(())
    }
}

/// The autolock version is authenticated, so write access to the file is not enough to pass off an old key as a newer
/// one.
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
    fn the_file_can_be_read_after_every_step_of_every_change() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("raft.key");
        let keys = Keys::create(path.clone()).unwrap();
        let first = keys.disk_encryption_key().encrypt(b"p", b"in the clear".to_vec()).unwrap();
        let (one, two) = (UnlockKey::generate(), UnlockKey::generate());
        assert!(opened(&path, Some(&one)).is_ok(), "a key that is not needed does no harm");

        keys.set_autolock(Autolock { key: Some(one.clone()), version: 1 }).unwrap();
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

        keys.set_autolock(Autolock { key: Some(two.clone()), version: 2 }).unwrap();
        assert!(matches!(opened(&path, Some(&one)), Err(NodeError::Ca(CaError::UnlockKey))));
        let after = opened(&path, Some(&two)).unwrap();
        assert_eq!((after.autolock_version(), after.disk_encryption_key().has_older_keys()), (2, false));
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &second).unwrap(), b"fresh");

        keys.set_autolock(Autolock { key: None, version: 3 }).unwrap();
        let after = opened(&path, None).unwrap();
        assert_eq!((after.autolock_version(), after.is_autolock_enabled()), (3, false));
        assert_eq!(after.disk_encryption_key().decrypt(b"p", &second).unwrap(), b"fresh");
    }
}
