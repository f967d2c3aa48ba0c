//! The backup file of `swarm snapshot save`: the whole state of a swarm, from which another node can restore it.
//!
//! Layout: `magic, length, description, encrypted state`. The description is plain text and holds the checksum of the
//! encrypted state. The state contains the swarm's keys, so it is encrypted as on the managers' disks, with a key
//! stored in a separate file.

mod key_file;
mod upgrade;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use prost::Message;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use skep_cluster_api::StoreSnapshot;
use skep_cluster_model::error::Error;
use skep_common::ErrorKind;

use crate::View;
use crate::raft::DiskKey;
pub use key_file::{decode_key, is_key_locked};
pub use upgrade::UpgradeSnapshots;

const MAGIC: &[u8; 8] = b"SKEPSNP1";

/// The unencrypted metadata of a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Description {
    /// The swarm's ID.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
    /// The state's version; greater than that of every earlier state.
    pub version: u64,
    /// When the snapshot was saved, in nanoseconds since the epoch.
    pub saved_at_ns: i64,
    /// The skep version that saved the snapshot.
    pub release: String,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of services.
    pub services: usize,
    /// Number of networks.
    pub networks: usize,
    /// Number of tasks, including ended ones.
    pub tasks: usize,
    /// The SHA-256 of the encrypted state, in hexadecimal.
    #[serde(rename = "SHA256")]
    pub sha256: String,
}

fn corrupt_error(reason: &str) -> Error {
    Error::bad_argument(format!("invalid swarm snapshot: {reason}"))
}

fn sha256_hex(ciphertext: &[u8]) -> String {
    hex::encode(digest(&SHA256, ciphertext))
}

fn parse_snapshot_key(bytes: &[u8]) -> Result<DiskKey, Error> {
    DiskKey::new(bytes).map_err(|_| {
        Error::bad_argument("the snapshot's key must have 32 bytes: pass the .key file that was saved with it")
    })
}

/// Generates random bytes for a new snapshot encryption key.
pub fn new_key() -> Vec<u8> {
    DiskKey::generate().to_vec()
}

/// Encodes this state as an encrypted snapshot file.
///
/// # Errors
/// If the key is invalid.
pub fn encode_encrypted_snapshot(view: &View, key_bytes: &[u8], now_ns: i64) -> Result<Vec<u8>, Error> {
    let mut description = Description {
        cluster_id: view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
        version: view.version(),
        saved_at_ns: now_ns,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        nodes: view.nodes().len(),
        services: view.services().len(),
        networks: view.networks().len(),
        tasks: view.tasks().len(),
        sha256: String::new(),
    };
    let internal_error = |error: &dyn std::error::Error| Error::new(ErrorKind::Internal, error.to_string());
    let ciphertext = parse_snapshot_key(key_bytes)?
        .encrypt(MAGIC, view.to_snapshot().encode_to_vec())
        .map_err(|error| internal_error(&error))?;
    description.sha256 = sha256_hex(&ciphertext);
    let description = serde_json::to_vec(&description).map_err(|error| internal_error(&error))?;
    let length = u32::try_from(description.len()).map_err(|error| internal_error(&error))?;
    Ok([MAGIC.as_slice(), &length.to_le_bytes(), &description, &ciphertext].concat())
}

/// Reads a snapshot file. A swarm's state has no size limit, so the header decides: of any other file only the first bytes are returned,
/// which [`describe`] refuses.
///
/// # Errors
/// If the file cannot be read.
pub fn read_snapshot_file(path: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    (&mut file).take(MAGIC.len() as u64).read_to_end(&mut bytes)?;
    if bytes == MAGIC {
        file.read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// The description and the encrypted state, after verifying the checksum.
fn split_and_verify(file_bytes: &[u8]) -> Result<(Description, &[u8]), Error> {
    let remaining_bytes =
        file_bytes.strip_prefix(MAGIC).ok_or_else(|| corrupt_error("the file header is not recognized"))?;
    let sections = remaining_bytes.split_at_checked(4).and_then(|(length, remaining_bytes)| {
        let length = u32::from_le_bytes(length.try_into().ok()?);
        remaining_bytes.split_at_checked(usize::try_from(length).ok()?)
    });
    let (description, ciphertext) = sections.ok_or_else(|| corrupt_error("the file is truncated"))?;
    let description: Description =
        serde_json::from_slice(description).map_err(|_| corrupt_error("its description cannot be read"))?;
    if sha256_hex(ciphertext) != description.sha256 {
        return Err(corrupt_error("checksum mismatch"));
    }
    Ok((description, ciphertext))
}

/// Describes a snapshot file. With its key, also verifies that it is usable.
///
/// # Errors
/// If the file is corrupt, is not encrypted with this key, or was written by a newer release.
pub fn describe(file: &[u8], key: Option<&[u8]>) -> Result<Description, Error> {
    if let Some(key) = key {
        decrypt_snapshot(file, key)?;
    }
    Ok(split_and_verify(file)?.0)
}

/// Decrypts a snapshot file and returns the swarm state in it.
///
/// # Errors
/// The same errors as [`describe`].
pub fn decrypt_snapshot(file_bytes: &[u8], key_bytes: &[u8]) -> Result<View, Error> {
    let (_, ciphertext) = split_and_verify(file_bytes)?;
    let plaintext = parse_snapshot_key(key_bytes)?.decrypt(MAGIC, ciphertext);
    let plaintext = plaintext.map_err(|_| {
        Error::bad_argument("the snapshot was encrypted with another key: pass the key file that was saved with it")
    })?;
    let snapshot: StoreSnapshot =
        crate::raft::read_whole(&plaintext).map_err(|error| Error::new(ErrorKind::NotSupported, error.to_string()))?;
    Ok(View::from_snapshot(snapshot))
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Cluster, Service};

    use super::*;
    use crate::create;

    fn state() -> View {
        let mut view = View::default();
        let cluster = Cluster { id: "c".into(), ..Cluster::default() };
        let actions = vec![create(cluster), create(Service { id: "secret".into(), ..Service::default() })];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 7).unwrap();
        view
    }

    /// Users keep snapshot files across releases. `SKEP_GOLDEN=write` creates the golden file if it is missing.
    #[test]
    fn swarm_snapshot_from_earlier_release_is_readable() {
        let (path, key) = (concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/formats/saved"), [7; 32]);
        if std::env::var("SKEP_GOLDEN").is_ok_and(|mode| mode == "write") && !Path::new(path).exists() {
            std::fs::write(path, encode_encrypted_snapshot(&state(), &key, 5).unwrap()).unwrap();
        }
        let file = std::fs::read(path).expect("SKEP_GOLDEN=write makes it");
        let described = describe(&file, Some(&key)).unwrap();
        assert_eq!((&*described.cluster_id, described.version, described.saved_at_ns), ("c", 7, 5));
        assert_eq!((described.nodes, described.services, described.networks, described.tasks), (0, 1, 0, 0));
        assert_eq!(decrypt_snapshot(&file, &key).unwrap().services(), state().services());
    }

    #[test]
    fn swarm_snapshot_round_trips_and_rejects_wrong_key_or_corruption() {
        let (view, key) = (state(), new_key());
        let file = encode_encrypted_snapshot(&view, &key, 5).unwrap();
        assert!(!file.windows(6).any(|window| window == b"secret"));
        let description = describe(&file, Some(&key)).unwrap();
        assert_eq!((&*description.cluster_id, description.version, description.services), ("c", 7, 1));
        assert_eq!(decrypt_snapshot(&file, &key).unwrap().services(), view.services());
        let refused = |file: &[u8], key: &[u8]| describe(file, Some(key)).unwrap_err().kind();
        assert_eq!(refused(&file, &new_key()), ErrorKind::BadArgument);
        for byte in (0..MAGIC.len() + 4).chain([file.len() / 2, file.len() - 1]) {
            let mut damaged = file.clone();
            damaged[byte] ^= 1;
            assert_eq!(refused(&damaged, &key), ErrorKind::BadArgument, "byte {byte}");
            assert_eq!(refused(&file[..byte], &key), ErrorKind::BadArgument, "cut at {byte}");
        }
    }
}
