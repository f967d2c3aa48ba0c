//! Installs and looks up unpacked layers.
//!
//! A layer's files are synced to disk only when an image that uses it is committed. So a layer without an image is
//! trusted only during the boot in which it was unpacked, unless a build has marked it as synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::files::{Durability, FileLock, store};
use skep_common::procfs::boot_id;

use super::ImageStore;
use super::error::{IoContext, StoreError};
use super::image::{Image, Layer};
use super::remove::list_digest_named_entries;
use crate::digest::Digest;

pub(super) const RECORD: &str = "layer.json";
const SYNCED: &str = "synced";
const LINK_DIGITS_MIN: usize = 12;

/// The metadata stored next to an unpacked layer (`layer.json`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LayerRecord {
    pub(crate) version: u32,
    pub(crate) diff_id: Digest,
    /// The unpacked size of the layer's files, in bytes.
    pub(crate) size: u64,
    /// The compressed blob that the layer was unpacked from.
    pub(crate) blob: Digest,
    /// The name of the layer's short symlink in `l/`.
    #[serde(default)]
    pub(crate) link: String,
    /// The boot ID at the time when the layer was unpacked.
    #[serde(default)]
    pub(crate) boot: String,
}

impl ImageStore {
    /// An installed layer; `None` if it is not there.
    pub(crate) fn find_installed_layer(&self, diff_id: &Digest) -> Result<Option<Layer>, StoreError> {
        let Some(record) = self.read_layer_record(diff_id)? else { return Ok(None) };
        self.ensure_short_link(diff_id, &record.link)?;
        let path = self.layers_directory().join(diff_id.hex()).join("diff");
        Ok(Some(Layer { diff_id: *diff_id, size: record.size, path, link: record.link }))
    }

    /// The blob that a layer was unpacked from. An image that reused the layer may list a different, never fetched blob
    /// with the same content.
    pub(crate) fn layer_blob_digest(&self, diff_id: &Digest) -> Option<Digest> {
        self.read_layer_record(diff_id).ok().flatten().map(|record| record.blob)
    }

    /// The blobs that hold an image's layers. A push may repack a layer at any time, and a removal then deletes the old blob. A reader must
    /// therefore protect these blobs from garbage collection first, and then check which of them exist.
    pub(crate) fn layer_archives(&self, image: &Image) -> BTreeSet<Digest> {
        image.layers.iter().filter_map(|layer| self.layer_blob_digest(&layer.diff_id)).collect()
    }

    /// Whether the blob that a layer was unpacked from still exists, so that it can be exported.
    pub(crate) fn has_layer_archive(&self, diff_id: &Digest) -> bool {
        self.layer_blob_digest(diff_id).is_some_and(|blob| self.blob_path(&blob).exists())
    }

    /// Maps the digests of compressed blobs to the layers that were unpacked from them.
    pub(crate) fn layers_by_blob(&self) -> Result<BTreeMap<Digest, Digest>, StoreError> {
        let layers = list_digest_named_entries(&self.layers_directory())?;
        let with_blob = |(_, diff_id): &(PathBuf, Digest)| Some((self.layer_blob_digest(diff_id)?, *diff_id));
        Ok(layers.iter().filter_map(with_blob).collect())
    }

    /// Whether a layer exists and cannot have lost files in a power failure.
    pub(crate) fn has_layer(&self, diff_id: &Digest) -> Result<bool, StoreError> {
        let Some(record) = self.read_layer_record(diff_id)? else { return Ok(false) };
        if (!record.boot.is_empty() && record.boot == boot_id()) || self.is_layer_synced(diff_id) {
            return Ok(true);
        }
        let _lock = self.lock_shared()?;
        Ok(self.read_index()?.images.values().any(|image| image.layers.contains(diff_id)))
    }

    pub(crate) fn is_layer_synced(&self, diff_id: &Digest) -> bool {
        self.layers_directory().join(diff_id.hex()).join(SYNCED).exists()
    }

    /// Syncs the store, and marks those of the layers that are whole as synced.
    pub(crate) fn sync_layers(&self, diff_ids: &[Digest]) -> Result<(), StoreError> {
        let whole = Vec::from_iter(diff_ids.iter().filter(|diff_id| self.has_layer(diff_id).unwrap_or(false)));
        self.sync_file_system()?;
        for diff_id in whole {
            let path = self.layers_directory().join(diff_id.hex()).join(SYNCED);
            fs::File::create(&path).during("create", &path)?;
        }
        Ok(())
    }

    /// Reads a layer's metadata; a missing or malformed record counts as no layer.
    pub(super) fn read_layer_record(&self, diff_id: &Digest) -> Result<Option<LayerRecord>, StoreError> {
        let path = self.layers_directory().join(diff_id.hex()).join(RECORD);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).during("read", &path),
        };
        match serde_json::from_slice::<LayerRecord>(&bytes) {
            Ok(record) => Ok(Some(record).filter(|record| record.diff_id == *diff_id)),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "malformed layer record; treating the layer as missing");
                Ok(None)
            }
        }
    }

    /// Takes the lock for fetching and unpacking a layer, if it is free.
    pub(crate) fn try_lock_layer(&self, diff_id: &Digest) -> Result<Option<FileLock>, StoreError> {
        Ok(FileLock::try_exclusive(&self.locks_directory().join(diff_id.hex()))?)
    }

    /// Like [`ImageStore::try_lock_layer`], but waits for the lock.
    pub(crate) fn lock_layer(&self, diff_id: &Digest) -> Result<FileLock, StoreError> {
        Ok(FileLock::exclusive(&self.locks_directory().join(diff_id.hex()))?)
    }

    /// Moves an unpacked layer into the store. `staging_dir` holds the finished `diff` directory; the caller holds the
    /// layer's lock.
    pub(crate) fn install_layer(&self, staging_dir: &Path, mut record: LayerRecord) -> Result<(), StoreError> {
        let _lock = self.lock_exclusive()?;
        let layer_dir = self.layers_directory().join(record.diff_id.hex());
        record.link = self.allocate_short_link(&record.diff_id)?;
        record.boot = boot_id();
        let path = staging_dir.join(RECORD);
        store(&path, &record, Durability::Volatile)?;
        if layer_dir.exists() {
            // An existing target directory was left by a power failure or disk damage. It is not mounted, because no image could be loaded
            // with it.
            super::lease::remove_tree(&layer_dir)?;
        }
        fs::rename(staging_dir, &layer_dir).during("create", &layer_dir)
    }

    /// Replaces a layer's archive with a repacked one. The next removal deletes the old blob, unless an image's
    /// manifest lists it: such an image is exported unchanged.
    pub(crate) fn replace_layer_archive(&self, diff_id: &Digest, blob: Digest, file: &Path) -> Result<(), StoreError> {
        let _lock = self.lock_for_index_write()?;
        let Some(mut record) = self.read_layer_record(diff_id)? else { return Ok(()) };
        self.move_file_into_blobs(&blob, file, true)?;
        let old_blob = std::mem::replace(&mut record.blob, blob);
        let path = self.layers_directory().join(diff_id.hex()).join(RECORD);
        store(&path, &record, Durability::Whole)?;
        let mut index = self.read_index()?;
        let local_images = index.images.values_mut().filter(|image| image.manifest.is_none());
        for image in local_images.filter(|image| image.layers.contains(diff_id)) {
            image.blobs.remove(&old_blob);
            image.blobs.insert(blob);
        }
        self.write_index(&index)
    }

    /// Creates the layer's symlink under a short name that no other layer uses.
    fn allocate_short_link(&self, diff_id: &Digest) -> Result<String, StoreError> {
        let hex = diff_id.hex();
        for digit_count in LINK_DIGITS_MIN..=hex.len() {
            let name = &hex[..digit_count];
            let link = self.links_directory().join(name);
            match fs::read_link(&link) {
                Ok(target) if target == link_target(diff_id) => return Ok(name.into()),
                Ok(_) => continue,
                Err(_) => {
                    self.ensure_short_link(diff_id, name)?;
                    return Ok(name.into());
                }
            }
        }
        Ok(hex)
    }

    /// Recreates a layer's short link if it is missing, as after a process was killed partway through a removal.
    fn ensure_short_link(&self, diff_id: &Digest, name: &str) -> Result<(), StoreError> {
        let link = self.links_directory().join(name);
        if fs::read_link(&link).is_ok_and(|target| target == link_target(diff_id)) {
            return Ok(());
        }
        match symlink(link_target(diff_id), &link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error).during("create link", &link),
            _ => Ok(()),
        }
    }
}

/// Returns the target for a layer's short symlink in the store's `l` directory: the relative path of the layer's unpacked `diff` directory.
fn link_target(diff_id: &Digest) -> PathBuf {
    Path::new("../layers").join(diff_id.hex()).join("diff")
}

/// Extracts a layer's diff ID from a symlink target of the form `../layers/HEX/diff`.
pub(super) fn diff_id_from_link_target(target: &Path) -> Option<Digest> {
    let hex = target.parent()?.file_name()?.to_str()?;
    Digest::from_hex(hex)
}
