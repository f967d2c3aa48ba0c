//! Finds, decrypts and verifies blobs for a restore.

use std::num::NonZeroU32;
use std::ops::Range;

use bytes::Bytes;
use rustic_core::repofile::{IndexFile, Node, Tree};
use rustic_core::{Id, OpenStatus, Repository};
use zstd::bulk::Decompressor;

use super::backend::Backend;
use super::crypto::{Cipher, OVERHEAD_BYTES, sha256};
use crate::error::{Error, Result};

/// Where a blob is stored.
#[derive(Clone, Copy)]
pub(super) struct Blob {
    pub(super) id: Id,
    /// An index into the list of packs.
    pub(super) pack: u32,
    offset: u32,
    length: u32,
    uncompressed_length: Option<NonZeroU32>,
}

impl Blob {
    pub(super) fn range_in_pack(&self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.length)
    }

    pub(super) fn content_length(&self) -> u64 {
        self.uncompressed_length.map_or(self.length.saturating_sub(OVERHEAD_BYTES), NonZeroU32::get).into()
    }
}

/// The index of a repository. Unlike rustic's, it includes packs that are marked for deletion: a backup that ran during a prune may
/// use them, until the next prune removes the mark.
pub(super) struct Blobs<'a> {
    pub(super) backend: &'a Backend,
    cipher: &'a Cipher,
    /// Each with whether it is marked.
    packs: Vec<(Id, bool)>,
    /// Sorted by ID.
    blobs: Vec<Blob>,
}

impl<'a> Blobs<'a> {
    pub(super) fn load(backend: &'a Backend, cipher: &'a Cipher, repository: &Repository<OpenStatus>) -> Result<Self> {
        let (mut packs, mut blobs) = (Vec::new(), Vec::new());
        for file in backend.convert(repository.stream_files::<IndexFile>())? {
            let (_, file) = backend.convert(file)?;
            for (list, is_marked) in [(file.packs, false), (file.packs_to_delete, true)] {
                for pack in list {
                    blobs.extend(pack.blobs.iter().map(|blob| Blob {
                        id: *blob.id,
                        pack: packs.len() as u32,
                        offset: blob.location.offset,
                        length: blob.location.length,
                        uncompressed_length: blob.location.uncompressed_length,
                    }));
                    packs.push((*pack.id, is_marked));
                }
            }
        }
        blobs.sort_unstable_by_key(|blob| (blob.id, packs[blob.pack as usize].1));
        blobs.dedup_by_key(|blob| blob.id);
        Ok(Self { backend, cipher, packs, blobs })
    }

    pub(super) fn damaged(&self, reason: &str) -> Error {
        self.backend.store.damaged(reason)
    }

    pub(super) fn find(&self, id: &Id) -> Result<Blob> {
        let index = self.blobs.binary_search_by(|blob| blob.id.cmp(id));
        index.map(|index| self.blobs[index]).map_err(|_| self.damaged(&format!("blob {id} is not in the index")))
    }

    pub(super) fn read_pack(&self, pack: u32, range: Range<u64>, is_tree: bool) -> Result<Bytes> {
        self.backend.read_pack(&self.packs[pack as usize].0, range, is_tree)
    }

    /// Returns the content of a stored blob, if it matches the blob's ID.
    pub(super) fn decode(&self, blob: &Blob, stored: &[u8], decompressor: &mut Decompressor<'_>) -> Result<Vec<u8>> {
        let content = self.cipher.decrypt(stored).and_then(|data| match blob.uncompressed_length {
            Some(length) => decompressor.decompress(&data, length.get() as usize).ok(),
            None => Some(data),
        });
        content
            .filter(|content| content.len() as u64 == blob.content_length() && sha256(content) == blob.id)
            .ok_or_else(|| {
                self.damaged(&format!(
                    "blob {} in pack {} does not match its hash",
                    blob.id, self.packs[blob.pack as usize].0
                ))
            })
    }

    /// The entries of a directory, in walk order.
    pub(super) fn read_tree(&self, id: &Id) -> Result<Vec<Node>> {
        let blob = self.find(id)?;
        let json =
            self.decode(&blob, &self.read_pack(blob.pack, blob.range_in_pack(), true)?, &mut Decompressor::default())?;
        let mut tree: Tree =
            serde_json::from_slice(&json).map_err(|_| self.damaged(&format!("tree {id} is invalid")))?;
        tree.nodes.sort_unstable_by(|left, right| left.name().cmp(&right.name()));
        Ok(tree.nodes)
    }
}
