//! The packs of a repository: what the index files say about them, compared with what the store has.
//!
//! Pack files that are marked for deletion, or were retired as damaged, are listed under rustic's index key `packs_to_delete`, which restic
//! ignores.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};

use super::backend::{Backend, map_in_parallel};
use super::pack::{Blob, pack_size, read_header};
use super::store::{Object, object_name};
use crate::error::Result;

pub(super) const INDEX_FILE_BLOBS: usize = 50_000;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct IndexFile {
    #[serde(deserialize_with = "null_as_empty")]
    pub(super) packs: Vec<IndexEntry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    packs_to_delete: Vec<IndexEntry>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct IndexEntry {
    id: Id,
    #[serde(deserialize_with = "null_as_empty")]
    pub(super) blobs: Vec<Blob>,
    /// The timestamp of this index entry, which the format requires for a pack that is to be deleted. skep never reads it, since the clock
    /// of the host that wrote it may be wrong.
    #[serde(skip_deserializing)]
    time: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    retired: bool,
}

impl IndexEntry {
    pub(super) fn new(id: Id, blobs: Vec<Blob>, time: Timestamp) -> Self {
        Self { id, blobs, time: time.to_string(), retired: false }
    }
}

/// Deserializes `null` as an empty list, because Go writes an empty list that way.
pub(super) fn null_as_empty<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> std::result::Result<Vec<T>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// The state of a pack. If index files disagree, the state declared first here takes precedence.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    /// The pack is damaged, and a repair has copied its readable blobs.
    Retired,
    /// Backups may refer to the pack.
    Live,
    /// A prune has found the pack unused, and a later prune may delete it.
    Marked,
    /// The pack belongs to a running or killed backup, or its index file is lost.
    #[default]
    Unindexed,
}

#[derive(Default)]
pub(super) struct Pack {
    pub(super) id: Id,
    pub(super) state: State,
    pub(super) blobs: Vec<Blob>,
    /// The pack's object in the store; `None` if it is missing.
    pub(super) object: Option<Object>,
    /// Whether the pack is missing, or its size or content is wrong.
    pub(super) is_faulty: bool,
    /// The index files that list this pack.
    pub(super) files: Vec<Id>,
}

impl Pack {
    pub(super) fn name(&self) -> String {
        object_name(FileType::Pack, &self.id)
    }

    pub(super) fn has_expected_size(&self) -> bool {
        self.object.is_some_and(|object| object.size == pack_size(&self.blobs))
    }

    pub(super) fn is_archived(&self) -> bool {
        self.object.is_some_and(|pack_object| pack_object.is_archived)
    }

    pub(super) fn is_live_and_online(&self) -> bool {
        self.state == State::Live && self.object.is_some() && !self.is_archived()
    }

    fn compare_with_store(&mut self) {
        self.is_faulty = self.state == State::Retired || !self.has_expected_size();
        self.blobs.iter_mut().for_each(|blob| blob.is_lost = self.is_faulty);
    }
}

/// The new states of packs, by their position in [`Index::packs`].
pub(super) type Changes = BTreeMap<usize, State>;

pub(super) struct Index<'a> {
    pub(super) backend: &'a Backend,
    pub(super) files: BTreeMap<Id, Object>,
    pub(super) damaged_files: Vec<Object>,
    /// The repository's packs, sorted by ID.
    pub(super) packs: Vec<Pack>,
}

impl<'a> Index<'a> {
    /// Reads the index files and then lists the packs. Writers work in the opposite order, so a new pack never seems missing.
    pub(super) fn load(backend: &'a Backend) -> Result<Self> {
        let mut index = Self::read_files(backend)?;
        index.add_listing(backend.store.list(FileType::Pack)?)?;
        Ok(index)
    }

    pub(super) fn read_files(backend: &'a Backend) -> Result<Self> {
        let (mut files, mut damaged_files, mut packs) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        // A listing is not atomic: during a prune, it can miss both a file and its replacement.
        for _ in 0..2 {
            let mut index_objects = backend.store.list(FileType::Index)?;
            index_objects.retain(|object| files.insert(object.id, *object).is_none());
            let contents = map_in_parallel(&index_objects, |object| backend.read_json(FileType::Index, object))?;
            for (object, content) in index_objects.into_iter().zip(contents) {
                match content {
                    Some(file) => merge_file(&mut packs, object.id, file),
                    None => damaged_files.push(object),
                }
            }
        }
        Ok(Self { backend, files, damaged_files, packs: packs.into_values().collect() })
    }

    pub(super) fn add_listing(&mut self, listed_packs: Vec<Object>) -> Result<()> {
        let mut listed_packs: BTreeMap<Id, Object> =
            listed_packs.into_iter().map(|object| (object.id, object)).collect();
        for pack in &mut self.packs {
            pack.object = listed_packs.remove(&pack.id);
        }
        // Some object stores list new objects late, so probe each unlisted pack file directly.
        let unlisted_objects = map_in_parallel(&self.packs, |pack| {
            if pack.object.is_some() {
                return Ok(None);
            }
            let size = pack_size(&pack.blobs);
            let last_byte = self.backend.store.read(&pack.name(), Some(size - 1..size + 1))?;
            Ok(last_byte.filter(|last_byte| last_byte.len() == 1).map(|_| Object {
                id: pack.id,
                size,
                ..Object::default()
            }))
        })?;
        self.packs.iter_mut().zip(unlisted_objects).for_each(|(pack, object)| pack.object = pack.object.or(object));
        self.packs.extend(listed_packs.into_iter().map(|(id, object)| Pack {
            id,
            object: Some(object),
            ..Pack::default()
        }));
        self.packs.sort_unstable_by_key(|pack| pack.id);
        self.packs.iter_mut().for_each(Pack::compare_with_store);
        Ok(())
    }

    /// Reads the headers of the packs whose blobs no index file lists.
    pub(super) fn read_headers(&mut self) -> Result<()> {
        let headers = map_in_parallel(&self.packs, |pack| {
            let object = pack.object.filter(|object| pack.blobs.is_empty() && !object.is_archived);
            object.map(|object| read_header(self.backend, &object)).transpose()
        })?;
        for (pack, header) in self.packs.iter_mut().zip(headers) {
            if let Some(blobs) = header {
                pack.blobs = blobs;
                pack.compare_with_store();
            }
        }
        Ok(())
    }

    /// Whether no prune or repair has replaced an index file since it was read.
    pub(super) fn is_current(&self) -> Result<bool> {
        let index_ids = self.backend.store.list_ids(FileType::Index)?;
        Ok(self.files.keys().all(|id| index_ids.contains(id)))
    }

    pub(super) fn check_current(&self) -> Result<()> {
        self.backend.check_not_replaced()?;
        if self.is_current()? { Ok(()) } else { Err(self.backend.changed()) }
    }

    /// Replaces the index files that list a changed pack, or list a pack twice. The old files are removed last.
    pub(super) fn rewrite(&self, changes: &Changes) -> Result<()> {
        self.check_current()?;
        let packs = || self.packs.iter().enumerate();
        let changed_packs =
            packs().filter(|(pack_index, pack)| changes.contains_key(pack_index) || pack.files.len() > 1);
        let replaced_files: BTreeSet<Id> = changed_packs.flat_map(|(_, pack)| pack.files.iter().copied()).collect();
        let (mut live_entries, mut marked_entries, now) = (Vec::new(), Vec::new(), self.backend.store.now()?);
        for (pack_index, pack) in packs() {
            let current_state = pack.files.iter().any(|file| replaced_files.contains(file)).then_some(pack.state);
            match changes.get(&pack_index).copied().or(current_state) {
                Some(State::Live) => live_entries.push(IndexEntry::new(pack.id, pack.blobs.clone(), now)),
                Some(State::Marked) => marked_entries.push(IndexEntry::new(pack.id, pack.blobs.clone(), now)),
                // Write the index entry of a damaged (retired) pack file with an empty blob list, so that programs which do not know that state do not
                // deduplicate against its data.
                Some(State::Retired) => {
                    marked_entries.push(IndexEntry { retired: true, ..IndexEntry::new(pack.id, Vec::new(), now) });
                }
                Some(State::Unindexed) | None => {}
            }
        }
        self.write_files(live_entries, |packs| IndexFile { packs, ..IndexFile::default() })?;
        // Write the pack files marked for deletion to index files of their own. Prune uses an index file's modification time to determine
        // how long ago its packs were marked.
        self.write_files(marked_entries, |packs_to_delete| IndexFile { packs_to_delete, ..IndexFile::default() })?;
        map_in_parallel(&Vec::from_iter(replaced_files), |id| self.backend.remove(FileType::Index, id)).map(drop)
    }

    fn write_files(&self, mut entries: Vec<IndexEntry>, to_file: fn(Vec<IndexEntry>) -> IndexFile) -> Result<()> {
        while !entries.is_empty() {
            let mut blob_count = 0;
            let split_index = entries.iter().rposition(|index_entry| {
                blob_count += index_entry.blobs.len();
                blob_count >= INDEX_FILE_BLOBS
            });
            self.backend.write_json(FileType::Index, &to_file(entries.split_off(split_index.unwrap_or(0))))?;
        }
        Ok(())
    }
}

fn merge_file(packs: &mut BTreeMap<Id, Pack>, file_id: Id, file: IndexFile) {
    for (entries, state) in [(file.packs, State::Live), (file.packs_to_delete, State::Marked)] {
        for entry in entries {
            let pack = packs.entry(entry.id).or_insert_with(|| Pack { id: entry.id, ..Pack::default() });
            pack.state = pack.state.min(if entry.retired { State::Retired } else { state });
            pack.files.push(file_id);
            pack.blobs.extend(entry.blobs);
            pack.blobs.sort_unstable_by_key(|blob| blob.offset);
            pack.blobs.dedup_by_key(|blob| blob.offset);
            pack.blobs.shrink_to_fit();
        }
    }
}
