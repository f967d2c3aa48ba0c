//! Encryption at rest (AES-256-GCM): each record is encrypted with a key that is stored next to the node's private key.

use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use rand::Rng;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

const KEY_BYTES: usize = 32;
/// Bytes added by encryption: the nonce and the tag.
pub(super) const ENCRYPTION_OVERHEAD: usize = NONCE_LEN + 16;

/// Why encryption or decryption failed.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// A key does not have 32 bytes.
    #[error("the key of the raft log is damaged")]
    Key,
    /// The data was encrypted with another key or context, or has been modified.
    #[error("the data is damaged or was not written by this node")]
    Open,
}

/// The keys for a node's files: the newest encrypts, and any of them decrypts. There is more than one only while the
/// files are being re-encrypted.
pub struct DiskKey {
    ring: RwLock<KeyRing>,
}

struct KeyRing {
    /// All keys, concatenated.
    bytes: Vec<u8>,
    keys: Vec<LessSafeKey>,
}

impl KeyRing {
    fn new(bytes: &[u8]) -> Result<Self, EncryptionError> {
        let (chunks, remainder) = bytes.as_chunks::<KEY_BYTES>();
        if chunks.is_empty() || !remainder.is_empty() {
            return Err(EncryptionError::Key);
        }
        let to_key = |key_bytes: &[u8; KEY_BYTES]| UnboundKey::new(&AES_256_GCM, key_bytes).map(LessSafeKey::new);
        let keys = chunks.iter().map(to_key).collect::<Result<_, _>>().map_err(|_| EncryptionError::Key)?;
        Ok(Self { bytes: bytes.to_vec(), keys })
    }
}

impl std::fmt::Debug for DiskKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DiskKey")
    }
}

impl DiskKey {
    /// Random bytes for a new key.
    pub fn generate() -> [u8; KEY_BYTES] {
        let mut bytes = [0; KEY_BYTES];
        rand::rng().fill_bytes(&mut bytes);
        bytes
    }

    /// Builds the keys from the key file's bytes, newest first.
    ///
    /// # Errors
    /// If the length is not a positive multiple of the key size.
    pub fn new(bytes: &[u8]) -> Result<Self, EncryptionError> {
        Ok(Self { ring: RwLock::new(KeyRing::new(bytes)?) })
    }

    fn read_key_ring(&self) -> RwLockReadGuard<'_, KeyRing> {
        self.ring.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The serialized keys, as accepted by [`DiskKey::new`].
    pub fn bytes(&self) -> Vec<u8> {
        self.read_key_ring().bytes.clone()
    }

    /// Returns the raw bytes of the newest encryption key, which are the first `KEY_BYTES` bytes of [`DiskKey::bytes`].
    pub fn newest_key_bytes(&self) -> Vec<u8> {
        self.read_key_ring().bytes[..KEY_BYTES].to_vec()
    }

    /// Whether some files may still be encrypted with an older key.
    pub fn has_older_keys(&self) -> bool {
        self.read_key_ring().keys.len() > 1
    }

    /// Replaces the disk encryption keys with those in `bytes`. The change takes effect for all code that shares this `DiskKey`.
    ///
    /// # Errors
    /// The same errors as [`DiskKey::new`]; the keys then stay unchanged.
    pub fn replace_keys(&self, bytes: &[u8]) -> Result<(), EncryptionError> {
        let ring = KeyRing::new(bytes)?;
        *self.ring.write().unwrap_or_else(PoisonError::into_inner) = ring;
        Ok(())
    }

    /// Encrypts `plaintext`. Decryption needs the same `associated_data`.
    ///
    /// # Errors
    /// If the data is too long to encrypt.
    pub fn encrypt(&self, associated_data: &[u8], mut plaintext: Vec<u8>) -> Result<Vec<u8>, EncryptionError> {
        let mut nonce = [0; NONCE_LEN];
        rand::rng().fill_bytes(&mut nonce);
        self.read_key_ring().keys[0]
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(associated_data), &mut plaintext)
            .map_err(|_| EncryptionError::Key)?;
        let mut ciphertext = nonce.to_vec();
        ciphertext.append(&mut plaintext);
        Ok(ciphertext)
    }

    /// Decrypts the output of [`DiskKey::encrypt`].
    ///
    /// # Errors
    /// If `ciphertext` was not encrypted with these keys and this `associated_data`, or has been modified.
    pub fn decrypt(&self, associated_data: &[u8], ciphertext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let (nonce, body) = ciphertext.split_at_checked(NONCE_LEN).ok_or(EncryptionError::Open)?;
        self.read_key_ring()
            .keys
            .iter()
            .find_map(|candidate_key| {
                let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
                let mut body = body.to_vec();
                let plaintext_len =
                    candidate_key.open_in_place(nonce, Aad::from(associated_data), &mut body).ok()?.len();
                body.truncate(plaintext_len);
                Some(body)
            })
            .ok_or(EncryptionError::Open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_record_decrypts_only_with_same_key_and_context() {
        let key = DiskKey::new(&DiskKey::generate()).unwrap();
        let ciphertext = key.encrypt(b"1", b"text".to_vec()).unwrap();
        assert_eq!(key.decrypt(b"1", &ciphertext).unwrap(), b"text");
        assert!(key.decrypt(b"2", &ciphertext).is_err());
        assert!(DiskKey::new(&DiskKey::generate()).unwrap().decrypt(b"1", &ciphertext).is_err());
        assert!(!ciphertext.windows(4).any(|w| w == b"text"));
        assert!(key.decrypt(b"1", &ciphertext[..5]).is_err());
        assert!(DiskKey::new(b"short").is_err());
    }

    #[test]
    fn new_disk_key_encrypts_and_old_key_decrypts_until_dropped() {
        let key = DiskKey::new(&[1; 32]).unwrap();
        let old = key.encrypt(b"1", b"old".to_vec()).unwrap();
        key.replace_keys(&[[2; 32], [1; 32]].concat()).unwrap();
        assert!(key.has_older_keys());
        let new = key.encrypt(b"1", b"new".to_vec()).unwrap();
        assert_eq!(
            (key.decrypt(b"1", &old).unwrap(), key.decrypt(b"1", &new).unwrap()),
            (b"old".to_vec(), b"new".to_vec())
        );
        assert!(key.replace_keys(&[0; 33]).is_err());
        key.replace_keys(&key.newest_key_bytes()).unwrap();
        assert_eq!(key.decrypt(b"1", &new).unwrap(), b"new");
        assert!(key.decrypt(b"1", &old).is_err() && !key.has_older_keys());
    }
}
