//! Finds out from a stopped Docker manager's Raft log whether its services have changed since an inventory.
//!
//! The log is etcd's WAL. Each entry is a NaCl secretbox under a key that is in a header of the node's private key file. Only the fields
//! that identify a service's version are declared here.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit, StreamCipher};
use skep_common::files::files_with_extension;

use crate::docker::service::Service;

/// The type of a [`Record`] that holds an [`Entry`].
const ENTRY_RECORD: i64 = 2;
/// The kind of an [`Action`] that removes its object.
const REMOVE: i32 = 3;
/// A secretbox starts with its tag, and uses the start of the key stream for that.
const TAG_BYTES: usize = 16;
const TAG_KEY_BYTES: usize = 32;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes, tag = "3")]
    data: Vec<u8>,
}

#[derive(Message)]
struct Entry {
    #[prost(bytes, tag = "4")]
    data: Vec<u8>,
}

#[derive(Message)]
struct MaybeEncrypted {
    /// 0 if the data is not encrypted.
    #[prost(int32, tag = "1")]
    algorithm: i32,
    #[prost(bytes, tag = "2")]
    data: Vec<u8>,
    #[prost(bytes, tag = "3")]
    nonce: Vec<u8>,
}

#[derive(Message)]
struct Transaction {
    #[prost(message, repeated, tag = "2")]
    actions: Vec<Action>,
}

#[derive(Message)]
struct Action {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(message, optional, tag = "3")]
    service: Option<StoredService>,
}

#[derive(Message)]
struct StoredService {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, required, tag = "2")]
    meta: Meta,
}

#[derive(Message)]
struct Meta {
    #[prost(message, required, tag = "1")]
    version: Version,
}

#[derive(Message)]
struct Version {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// The names of the services that have been changed or removed, and the IDs of new ones. `None` if the log cannot be read, as in a swarm
/// with autolock.
pub(super) fn find_changed_services(docker_root: &Path, services: &[Service]) -> Option<Vec<String>> {
    let key_file = fs::read_to_string(docker_root.join("swarm/certificates/swarm-node.key")).ok()?;
    let header = BASE64_STANDARD.decode(key_file.lines().find_map(|line| line.strip_prefix("raft-dek: "))?).ok()?;
    let key = MaybeEncrypted::decode(header.as_slice()).ok().filter(|key| key.algorithm == 0)?.data;
    let mut paths = files_with_extension(&docker_root.join("swarm/raft/wal-v3-encrypted"), "wal");
    paths.sort();
    let (mut last_actions, mut has_transactions) = (BTreeMap::new(), false);
    for path in paths {
        for entry in entries(&fs::read(path).ok()?) {
            for action in decrypt(&entry, &key).into_iter().flat_map(|transaction| transaction.actions) {
                has_transactions = true;
                last_actions.extend(
                    action.service.map(|service| (service.id, (service.meta.version.index, action.kind == REMOVE))),
                );
            }
        }
    }
    let changed = last_actions.into_iter().filter_map(|(id, (index, is_removed))| {
        match services.iter().find(|service| service.id == id) {
            Some(service) => (is_removed || index > service.version.index).then(|| service.name().to_owned()),
            None => (!is_removed).then_some(id),
        }
    });
    has_transactions.then(|| changed.collect())
}

/// Each record follows a word with its length, whose top byte has the length of the padding. Zeros follow the last record.
fn entries(mut file: &[u8]) -> impl Iterator<Item = Entry> {
    let records = std::iter::from_fn(move || {
        let (word, rest) = file.split_first_chunk::<8>()?;
        let length = usize::try_from(u64::from_le_bytes(*word) << 8 >> 8).ok().filter(|length| *length > 0)?;
        let (record, rest) = rest.split_at_checked(length)?;
        file = rest.get(usize::from(word[7] & 7)..)?;
        Record::decode(record).ok()
    });
    records.filter(|record| record.kind == ENTRY_RECORD).filter_map(|record| Entry::decode(record.data.as_slice()).ok())
}

/// `None` for an entry that is no transaction, such as a change of the managers.
fn decrypt(entry: &Entry, key: &[u8]) -> Option<Transaction> {
    let MaybeEncrypted { data, nonce, .. } = MaybeEncrypted::decode(entry.data.as_slice()).ok()?;
    let mut text = [&[0; TAG_KEY_BYTES], data.get(TAG_BYTES..)?].concat();
    XSalsa20::new_from_slices(key, &nonce).ok()?.apply_keystream(&mut text);
    Transaction::decode(&text[TAG_KEY_BYTES..]).ok()
}
