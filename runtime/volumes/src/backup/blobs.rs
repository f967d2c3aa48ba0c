//! Finds, reads and verifies blobs. A blob may have copies in several packs.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Mutex;

use bytes::Bytes;
use rustic_core::Id;
use rustic_core::repofile::{BlobType, Node, Tree};
use zstd::bulk::Decompressor;

use super::backend::lock;
use super::index::Index;
use super::pack::{Blob, BlobKey};
use crate::error::{Error, Result};

/// The size of the cached ranges in which pack files are read to load tree blobs (directory listings). Tree blobs are small, so this avoids
/// a separate storage request for each directory.
const WINDOW_BYTES: u64 = 256 << 10;
const WINDOWS_MAX: usize = 64;

/// Looks up and reads the blobs of an index. A pack is identified by its position in [`Index::packs`].
pub(super) struct Blobs<'a> {
    pub(super) index: Index<'a>,
    /// Pairs of pack index and blob position, sorted by blob, with each blob's best copy first. Every node chooses the same copy.
    sorted: Vec<(u32, u32)>,
    /// The packs in which a read has failed unexpectedly.
    pub(super) suspects: Mutex<BTreeSet<usize>>,
    /// Cached windows of pack data, keyed by pack and offset. The most recently used comes last.
    windows: Mutex<VecDeque<((usize, u64), Bytes)>>,
}

impl<'a> Blobs<'a> {
    pub(super) fn new(index: Index<'a>) -> Self {
        let mut sorted_locations = Vec::new();
        for (pack_index, pack) in (0..).zip(&index.packs) {
            sorted_locations.extend((0..pack.blobs.len() as u32).map(|position| (pack_index, position)));
        }
        sorted_locations.sort_unstable_by_key(|&(pack_index, position): &(u32, u32)| {
            let pack = &index.packs[pack_index as usize];
            let blob = &pack.blobs[position as usize];
            (blob.key(), blob.is_lost, pack.is_archived(), pack.is_faulty, pack.state, pack_index, position)
        });
        Self { index, sorted: sorted_locations, suspects: Mutex::default(), windows: Mutex::default() }
    }

    fn copies(&self, key: BlobKey) -> impl Iterator<Item = (usize, Blob)> {
        let blob_at = move |&(pack, position): &(u32, u32)| {
            (pack as usize, self.index.packs[pack as usize].blobs[position as usize])
        };
        let first_index = self.sorted.partition_point(|entry| blob_at(entry).1.key() < key);
        self.sorted[first_index..].iter().map(blob_at).take_while(move |(_, blob)| blob.key() == key)
    }

    /// Looks up a blob in the backup repository's index, and returns the position of the preferred pack file and the blob's location in it.
    /// Unlike `holder`, this may return a copy that is known to be unreadable.
    pub(super) fn find(&self, key: BlobKey) -> Result<(usize, Blob)> {
        self.copies(key).next().ok_or_else(|| self.unreadable(key))
    }

    /// The pack that has the best copy of the blob, ignoring copies that are lost.
    pub(super) fn holder(&self, key: BlobKey) -> Option<usize> {
        self.copies(key).find(|(_, blob)| !blob.is_lost).map(|(pack, _)| pack)
    }

    /// Whether a new snapshot may refer to the blob without storing it.
    pub(super) fn is_reusable(&self, key: BlobKey) -> bool {
        self.copies(key).any(|(pack_index, _)| {
            let pack = &self.index.packs[pack_index];
            pack.is_live_and_online() && !pack.is_faulty && !lock(&self.suspects).contains(&pack_index)
        })
    }

    pub(super) fn damaged(&self, reason: &str) -> Error {
        self.index.backend.store.damaged(reason)
    }

    pub(super) fn unreadable(&self, key: BlobKey) -> Error {
        self.damaged(&match self.copies(key).next().map(|(pack, _)| &self.index.packs[pack]) {
            None => format!("blob {} is missing", key.0),
            Some(pack) if pack.object.is_none() => format!("{} is missing", pack.name()),
            Some(pack) => format!("blob {} in pack {} does not match its hash", key.0, pack.id),
        })
    }

    /// Reads a byte range of a pack. Returns fewer bytes if the pack is truncated or missing.
    pub(super) fn read_pack(&self, pack_index: usize, range: Range<u64>) -> Result<Bytes> {
        Ok(self.index.backend.store.read(&self.index.packs[pack_index].name(), Some(range))?.unwrap_or_default())
    }

    fn read_window(&self, pack_index: usize, window_start: u64) -> Result<Bytes> {
        let mut cached_windows = lock(&self.windows);
        let window_bytes = match cached_windows
            .iter()
            .position(|(key, _)| *key == (pack_index, window_start))
            .and_then(|cache_index| cached_windows.remove(cache_index))
        {
            Some((_, window_bytes)) => window_bytes,
            None => self.read_pack(pack_index, window_start..window_start + WINDOW_BYTES)?,
        };
        if cached_windows.len() == WINDOWS_MAX {
            cached_windows.pop_front();
        }
        cached_windows.push_back(((pack_index, window_start), window_bytes.clone()));
        Ok(window_bytes)
    }

    /// The content of the blob's first intact copy, if there is one.
    pub(super) fn read(&self, key: BlobKey) -> Result<Option<Vec<u8>>> {
        for (pack_index, blob) in self.copies(key) {
            let range = blob.range_in_pack();
            let window_start = range.start - range.start % WINDOW_BYTES;
            let (data_offset, pack_data) = if blob.kind == BlobType::Tree && range.end <= window_start + WINDOW_BYTES {
                (window_start, self.read_window(pack_index, window_start)?)
            } else {
                (range.start, self.read_pack(pack_index, range)?)
            };
            let cipher = &self.index.backend.cipher;
            if let Some(content) =
                blob.decode(blob.stored_in(&pack_data, data_offset), cipher, &mut Decompressor::default())
            {
                return Ok(Some(content));
            }
            if !blob.is_lost && lock(&self.suspects).insert(pack_index) {
                lock(&self.index.backend.suspects).push(self.index.packs[pack_index].id);
            }
        }
        Ok(None)
    }

    /// The entries of a directory, in walk order; `None` if its tree is lost.
    pub(super) fn try_read_tree(&self, id: &Id) -> Result<Option<Vec<Node>>> {
        let Some(json) = self.read((*id, BlobType::Tree))? else { return Ok(None) };
        let mut tree: Tree =
            serde_json::from_slice(&json).map_err(|_| self.index.backend.unsupported(&format!("tree {id}")))?;
        tree.nodes.sort_unstable_by(|left, right| left.name().cmp(&right.name()));
        Ok(Some(tree.nodes))
    }

    pub(super) fn read_tree(&self, id: &Id) -> Result<Vec<Node>> {
        self.try_read_tree(id)?.ok_or_else(|| self.unreadable((*id, BlobType::Tree)))
    }
}
