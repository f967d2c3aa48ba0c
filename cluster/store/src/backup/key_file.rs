//! The key file of a snapshot: either the raw key, or that key encrypted with a swarm's unlock key.
//!
//! An encrypted file is a header and one base64 line for each unlock key that opens it. It has two lines only during a
//! rotation of the unlock key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skep_cluster_model::error::Error;
use skep_cluster_transport::pki::UnlockKey;
use skep_common::ErrorKind;

use crate::raft::DiskKey;

const HEADER: &str = "skep locked snapshot key 1\n";

/// Whether the content of a key file is encrypted with an unlock key.
pub fn is_key_locked(content: &[u8]) -> bool {
    content.starts_with(HEADER.as_bytes())
}

/// The snapshot key in the content of a key file.
///
/// # Errors
/// If the content [is locked](is_key_locked), and `unlock_key` is missing or does not decrypt it.
pub fn decode_key(content: &[u8], unlock_key: Option<&str>) -> Result<Vec<u8>, Error> {
    let parsed_unlock_key = unlock_key.and_then(|text| UnlockKey::parse(text).ok());
    decode(content, parsed_unlock_key.as_slice()).ok_or_else(|| {
        Error::bad_argument(match unlock_key {
            None | Some("") => "the key is encrypted because the swarm is autolocked: provide the swarm's unlock key",
            Some(_) => "invalid unlock key: use the last one that the snapshot's manager had while it held this file",
        })
    })
}

/// The snapshot key, if it is raw or one of `unlock_keys` decrypts it.
pub(super) fn decode(content: &[u8], unlock_keys: &[UnlockKey]) -> Option<Vec<u8>> {
    if !is_key_locked(content) {
        return Some(content.to_vec());
    }
    lines(content).find_map(|line| unlock_keys.iter().find_map(|unlock_key| decrypt_line(line, unlock_key)))
}

/// Encodes a key file that any one of `unlock_keys` can decrypt. Without unlock keys, the file holds the raw snapshot key.
pub(super) fn encode(snapshot_key: &[u8], unlock_keys: &[UnlockKey]) -> Result<Vec<u8>, Error> {
    if unlock_keys.is_empty() {
        return Ok(snapshot_key.to_vec());
    }
    let mut content = HEADER.to_owned();
    for unlock_key in unlock_keys {
        let encrypted_key = DiskKey::new(unlock_key.bytes())
            .and_then(|cipher| cipher.encrypt(HEADER.as_bytes(), snapshot_key.to_vec()))
            .map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
        STANDARD.encode_string(encrypted_key, &mut content);
        content.push('\n');
    }
    Ok(content.into_bytes())
}

/// Whether `content` was encoded for exactly these unlock keys.
pub(super) fn is_encoded_for(content: &[u8], unlock_keys: &[UnlockKey]) -> bool {
    lines(content).count() == unlock_keys.len()
        && lines(content).zip(unlock_keys).all(|(line, unlock_key)| decrypt_line(line, unlock_key).is_some())
}

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    let body = content.strip_prefix(HEADER.as_bytes()).unwrap_or_default();
    body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

fn decrypt_line(line: &[u8], unlock_key: &UnlockKey) -> Option<Vec<u8>> {
    DiskKey::new(unlock_key.bytes()).ok()?.decrypt(HEADER.as_bytes(), &STANDARD.decode(line).ok()?).ok()
}
