//! Finds out which blobs the snapshots need, and which of them are readable. It writes nothing.

use std::collections::{BTreeSet, HashMap, HashSet};

use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id};
use serde::Deserialize;
use zstd::bulk::Decompressor;

use super::backend::{Backend, Snapshots, lock, map_in_parallel};
use super::blobs::Blobs;
use super::index::{Index, Pack, State, null_as_empty};
use super::pack::BlobKey;
use super::store::Object;
use crate::Progress;
use crate::error::Result;

/// Reads whole packs. It remembers the results, so an operation that starts again does not repeat that work.
pub(super) struct Inspector<'a> {
    pub(super) backend: &'a Backend,
    pub(super) progress: &'a Progress,
    pub(super) bytes_read: u64,
    intact: HashSet<Id>,
    damaged: HashSet<Id>,
}

pub(super) struct Survey<'a> {
    pub(super) blobs: Blobs<'a>,
    pub(super) snapshots: Snapshots,
    pub(super) needed: HashSet<BlobKey>,
    /// The snapshots that cannot be restored, including unreadable ones.
    pub(super) damaged: BTreeSet<Id>,
}

impl<'a> Inspector<'a> {
    pub(super) fn new(backend: &'a Backend, progress: &'a Progress) -> Self {
        Self { backend, progress, bytes_read: 0, intact: HashSet::new(), damaged: HashSet::new() }
    }

    /// Reads the trees of `snapshots`, the packs that seem damaged, and those that `should_read` accepts. The index is read after the
    /// snapshots, so it covers them even if backups are running.
    pub(super) fn survey(&mut self, snapshots: Snapshots, should_read: impl Fn(&Pack) -> bool) -> Result<Survey<'a>> {
        let mut index = Index::load(self.backend)?;
        index.read_headers()?;
        let should_verify_pack = |pack: &Pack| {
            let seems_damaged = pack.is_faulty || self.damaged.contains(&pack.id);
            should_read(pack) || (seems_damaged && pack.state != State::Retired)
        };
        let selected_packs =
            Vec::from_iter((0..index.packs.len()).filter(|pack_index| should_verify_pack(&index.packs[*pack_index])));
        self.inspect(&mut index, &selected_packs)?;
        let mut inspected_packs = HashSet::new();
        loop {
            let blobs = Blobs::new(index);
            let (needed_blobs, damaged_snapshots) = trace_snapshots(&blobs, &snapshots, self.progress)?;
            let suspect_packs = Vec::from_iter(lock(&blobs.suspects).iter().copied());
            if suspect_packs.is_empty() {
                return Survey { blobs, snapshots, needed: needed_blobs, damaged: damaged_snapshots }.confirmed();
            }
            index = blobs.index;
            index.check_current()?;
            if let Some(pack_index) = suspect_packs.iter().find(|pack_index| !inspected_packs.insert(**pack_index)) {
                return Err(self.backend.unreliable(&index.packs[*pack_index].name()));
            }
            self.inspect(&mut index, &suspect_packs)?;
        }
    }

    /// Reads these packs, and records in the index which of their blobs are lost. Returns whether all are intact.
    pub(super) fn inspect(&mut self, index: &mut Index<'_>, pack_indices: &[usize]) -> Result<bool> {
        for batch in pack_indices.chunks(64) {
            let results = map_in_parallel(batch, |pack_index| {
                let pack = &index.packs[*pack_index];
                let is_known_intact = !pack.is_faulty && self.intact.contains(&pack.id);
                let object_to_read =
                    pack.object.filter(|object| !is_known_intact && !object.is_archived && !pack.blobs.is_empty());
                object_to_read.map(|object| self.read_pack(pack, &object)).transpose()
            })?;
            for (pack_index, result) in batch.iter().zip(results) {
                let Some((matches_hash, lost_flags)) = result else { continue };
                let pack = &mut index.packs[*pack_index];
                pack.is_faulty = !matches_hash || !pack.has_expected_size() || lost_flags.contains(&true);
                pack.blobs.iter_mut().zip(lost_flags).for_each(|(blob, is_lost)| blob.is_lost = is_lost);
                self.bytes_read += pack.object.map_or(0, |object| object.size);
                let results = if pack.is_faulty { &mut self.damaged } else { &mut self.intact };
                results.insert(pack.id);
            }
        }
        Ok(pack_indices.iter().all(|pack_index| !index.packs[*pack_index].is_faulty))
    }

    /// Whether the pack matches its hash, and for each blob whether it is lost.
    fn read_pack(&self, pack: &Pack, object: &Object) -> Result<(bool, Vec<bool>)> {
        self.progress.check_cancelled()?;
        let (data, matches_hash) = self.backend.read_object(FileType::Pack, object)?;
        self.progress.add_bytes(data.len() as u64);
        let (cipher, mut decompressor) = (&self.backend.cipher, Decompressor::default());
        let contents = pack.blobs.iter().map(|blob| blob.decode(blob.stored_in(&data, 0), cipher, &mut decompressor));
        Ok((matches_hash, contents.map(|content| content.is_none()).collect()))
    }
}

impl Survey<'_> {
    /// Confirms that the damage found is not just the effect of a concurrent prune or snapshot removal.
    fn confirmed(mut self) -> Result<Self> {
        let index = &self.blobs.index;
        index.check_current()?;
        if !self.damaged.is_empty() {
            let snapshot_ids = index.backend.store.list_ids(FileType::Snapshot)?;
            self.damaged.retain(|id| snapshot_ids.contains(id));
        }
        Ok(self)
    }

    /// The packs that have the best copy of a needed blob.
    pub(super) fn needed_packs(&self) -> BTreeSet<usize> {
        self.needed.iter().filter_map(|blob_key| self.blobs.holder(*blob_key)).collect()
    }
}

/// A restic tree blob (a directory listing), deserialized only as far as the IDs of the subtrees and file content that it references.
#[derive(Deserialize)]
struct References {
    #[serde(deserialize_with = "null_as_empty")]
    nodes: Vec<NodeReferences>,
}

#[derive(Deserialize)]
struct NodeReferences {
    content: Option<Vec<Id>>,
    subtree: Option<Id>,
}

/// Returns the needed blobs and the damaged snapshots. Each tree is read once.
fn trace_snapshots(
    blobs: &Blobs<'_>,
    snapshots: &Snapshots,
    progress: &Progress,
) -> Result<(HashSet<BlobKey>, BTreeSet<Id>)> {
    let (mut needed_blobs, mut completeness_by_tree) = (HashSet::new(), HashMap::<Id, bool>::new());
    // Each tree is pushed twice: first to read it, and then with its subtree IDs, to check its completeness after theirs.
    let mut pending_trees = Vec::from_iter(snapshots.files.iter().map(|file| (*file.tree, None::<Vec<Id>>)));
    while let Some((id, subtrees)) = pending_trees.pop() {
        progress.check_cancelled()?;
        let key = (id, BlobType::Tree);
        if let Some(subtrees) = subtrees {
            if subtrees.iter().any(|subtree| completeness_by_tree.get(subtree) != Some(&true)) {
                completeness_by_tree.insert(id, false);
            }
        } else if needed_blobs.insert(key)
            && let Some(json) = blobs.read(key)?
        {
            let References { nodes } =
                serde_json::from_slice(&json).map_err(|_| blobs.index.backend.unsupported(&format!("tree {id}")))?;
            let data = nodes.iter().flat_map(|node| node.content.iter().flatten()).map(|id| (*id, BlobType::Data));
            completeness_by_tree.insert(id, data.clone().chain([key]).all(|key| blobs.holder(key).is_some()));
            needed_blobs.extend(data);
            let subtrees = nodes.iter().filter_map(|node| node.subtree);
            pending_trees.push((id, Some(subtrees.clone().collect())));
            pending_trees.extend(subtrees.map(|id| (id, None)));
        }
    }
    let incomplete_snapshots =
        snapshots.files.iter().filter(|file| completeness_by_tree.get(&*file.tree) != Some(&true));
    Ok((
        needed_blobs,
        incomplete_snapshots.map(|file| *file.id).chain(snapshots.unreadable.iter().map(|file| file.id)).collect(),
    ))
}
