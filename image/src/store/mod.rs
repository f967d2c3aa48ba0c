//! The local image store: original blobs, unpacked layers and image references.
//!
//! ```text
//! ROOT/images/
//!   lock                      flock: exclusive to change anything below, shared to read index.json
//!   index.json                images and names (see `index`), replaced as a whole
//!   fresh.json                images not yet synced to disk (see `unsynced`)
//!   blobs/sha256/HEX          manifests, configurations, layers as they came: verified, immutable (and blobs/sha512)
//!   layers/HEX/layer.json     one unpacked layer, by diff id: its size and its short name
//!   layers/HEX/diff/          its tree, with whiteouts as overlayfs has them: immutable
//!   layers/HEX/synced         exists if the layer is known to be on the disk, even without an image
//!   steps/HEX                 the result of a build step, by its cache key (see `steps`)
//!   l/SHORT -> ../layers/HEX/diff    so that a mount of 200 layers fits into one page of options
//!   locks/HEX                 flock: held while a layer is fetched and unpacked
//!   work/RANDOM/              unfinished files of one process and what it protects (see `lease`)
//! ```
//!
//! Invariants:
//! - A blob or layer is renamed to its final name only when it is complete and verified.
//! - An image is listed in `index.json` only once all its blobs and layers are installed and synced to disk.
//! - Nothing is removed that index.json, a step's result or a running process's work directory refers to.
//! - No lock is held for long: unpacking and deleting trees happen outside of the store's lock.
//!
//! A process killed at any point leaves at most a work directory, a link without its layer, or blobs and layers without an image. The next
//! pull removes the work directory, and the next image removal cleans up all of these.

mod blobs;
mod error;
mod image;
mod index;
mod last_use;
mod layers;
mod lease;
mod remove;
mod steps;
mod unsynced;

pub use self::lease::Lease;
pub use self::unsynced::IndexVersion;
pub use error::StoreError;
pub use image::{Image, ImageUser, Layer, Removed, overlay_lowers};
pub use steps::{StepResult, StoredStep};

pub(crate) use self::lease::{GcRoots, WorkDir};
pub(crate) use error::IoContext;
pub(crate) use index::ImageRecord;
pub(crate) use layers::LayerRecord;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use skep_common::files::{Durability, FileLock, replace_with_reserve};

use crate::config::{CONFIG_BYTES_MAX, ConfigDocument, ConfigError};
use crate::digest::{Digest, ImageId};
use crate::reference::Reference;
use index::{INDEX_VERSION, Index, Lookup};

/// The image store in one directory. Cheap to open and to clone; many processes may use it at once.
#[derive(Debug, Clone)]
pub struct ImageStore {
    root: PathBuf,
}

impl ImageStore {
    /// Opens the store in a directory, which is created if it is missing.
    ///
    /// # Errors
    /// If the directory cannot be made.
    pub fn open(root: &Path) -> Result<ImageStore, StoreError> {
        for directory in ["blobs/sha256", "blobs/sha512", "layers", "l", "locks", "steps", "work"] {
            let path = root.join(directory);
            if !path.is_dir() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).during("create directory", &path)?;
            }
        }
        // The path must be absolute: mount(2) gets names relative to one of its subdirectories, whatever the caller's working directory is.
        let root = std::path::absolute(root).during("find", root)?;
        Ok(ImageStore { root })
    }

    /// The store's directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.root
    }

    /// Finds an image by name, ID or ID prefix.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no image matches, or [`StoreError::AmbiguousId`] if an ID prefix matches several. Also fails if the
    /// image is damaged.
    pub fn resolve(&self, name_or_id: &str) -> Result<Image, StoreError> {
        let _lock = self.lock_shared()?;
        self.resolve_image_under_lock(name_or_id)
    }

    /// Finds an image as [`ImageStore::resolve`] does, and keeps it from being removed while the lease lives.
    ///
    /// Hold the lease until the container created from the image is visible to `in_use` of [`ImageStore::remove`].
    ///
    /// # Errors
    /// The same errors as [`ImageStore::resolve`].
    pub fn resolve_pinned(&self, name_or_id: &str) -> Result<(Image, Lease), StoreError> {
        let _lock = self.lock_shared()?;
        let image = self.resolve_image_under_lock(name_or_id)?;
        let lock = FileLock::shared(&self.lease_path(&image.id))?;
        self.record_use(&image.id);
        Ok((image, Lease { _lock: lock }))
    }

    /// An image by its full id.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no image has this ID. Also fails if the image is damaged.
    pub fn image(&self, id: &ImageId) -> Result<Image, StoreError> {
        let _lock = self.lock_shared()?;
        self.load_indexed_image(&self.read_index()?, id)
    }

    /// The complete config document of an image, including fields that skep does not know.
    ///
    /// # Errors
    /// The same errors as [`ImageStore::image`].
    pub fn configuration(&self, id: &ImageId) -> Result<serde_json::Map<String, serde_json::Value>, StoreError> {
        let _lock = self.lock_shared()?;
        if !self.read_index()?.images.contains_key(id) {
            return Err(StoreError::NotFound { name: id.to_string() });
        }
        let malformed_error = |source| ConfigError::Malformed { digest: id.0, source };
        serde_json::from_slice(&self.config_bytes(id)?)
            .map_err(|source| StoreError::Config { id: *id, source: malformed_error(source) })
    }

    /// All images, the newest first. Damaged ones are left out, with a warning in the log.
    ///
    /// # Errors
    /// If the list cannot be read.
    pub fn list(&self) -> Result<Vec<Image>, StoreError> {
        let _lock = self.lock_shared()?;
        let index = self.read_index()?;
        let mut images = Vec::with_capacity(index.images.len());
        for id in index.images.keys() {
            match self.load_indexed_image(&index, id) {
                Ok(image) => images.push(image),
                Err(error) => tracing::warn!(image.id = %id, %error, "cannot load image; omitting it from the list"),
            }
        }
        images.sort_by(|a, b| b.created.cmp(&a.created).then(a.id.cmp(&b.id)));
        Ok(images)
    }

    /// Adds a tag to an image, and removes that tag from any other image.
    ///
    /// # Errors
    /// If there is no such image, or the index cannot be read or written.
    pub fn tag(&self, name_or_id: &str, new_tag: &Reference) -> Result<(), StoreError> {
        let _lock = self.lock_for_index_write()?;
        let mut index = self.read_index()?;
        let id = self.find_image_id(&index, name_or_id)?.0;
        index.references.insert(new_tag.without_digest(), id);
        self.write_index(&index)
    }

    fn resolve_image_under_lock(&self, name_or_id: &str) -> Result<Image, StoreError> {
        let index = self.read_index()?;
        let (id, _) = self.find_image_id(&index, name_or_id)?;
        self.load_indexed_image(&index, &id)
    }

    fn find_image_id(&self, index: &Index, name_or_id: &str) -> Result<(ImageId, Option<Reference>), StoreError> {
        match index.find_by_name_or_id(name_or_id) {
            Lookup::ById(id) => Ok((id, None)),
            Lookup::ByReference(id, reference) => Ok((id, Some(reference))),
            Lookup::Ambiguous(count) => Err(StoreError::AmbiguousId { prefix: name_or_id.into(), count }),
            Lookup::Nothing => match name_or_id.parse::<Reference>() {
                Ok(reference) => Err(StoreError::NotFound { name: reference.familiar_reference() }),
                Err(_) if name_or_id.starts_with("sha256:") || Digest::from_hex(name_or_id).is_some() => {
                    Err(StoreError::NotFound { name: name_or_id.into() })
                }
                Err(error) => Err(StoreError::InvalidName(error)),
            },
        }
    }

    fn load_indexed_image(&self, index: &Index, id: &ImageId) -> Result<Image, StoreError> {
        let record = index.images.get(id).ok_or_else(|| StoreError::NotFound { name: id.to_string() })?;
        let bytes = self.config_bytes(id)?;
        let document = ConfigDocument::parse(&id.0, &bytes).map_err(|source| StoreError::Config { id: *id, source })?;
        let mut layers = Vec::with_capacity(document.diff_ids.len());
        for diff_id in &document.diff_ids {
            let layer = self.find_installed_layer(diff_id)?;
            let missing_layer_reason = || format!("layer {diff_id} is missing");
            layers.push(layer.ok_or_else(|| StoreError::Damaged { id: *id, reason: missing_layer_reason() })?);
        }
        let (references, repo_digests) =
            index.references_of_image(id).into_iter().partition(|name| name.digest().is_none());
        Ok(Image {
            id: *id,
            references,
            repo_digests,
            manifest: record.manifest,
            parent: record.parent.filter(|parent| index.images.contains_key(parent)),
            architecture: document.architecture,
            os: document.os,
            variant: document.variant,
            listed_for: record.listed_for.clone(),
            created: document.created,
            author: document.author,
            config: document.config,
            history: document.history,
            size: layers.iter().map(|layer| layer.size).sum(),
            layers,
            links: self.links_directory(),
        })
    }

    pub(crate) fn config_bytes(&self, id: &ImageId) -> Result<Vec<u8>, StoreError> {
        let missing_config_error = || StoreError::Damaged { id: *id, reason: "its configuration is missing".into() };
        self.read_blob(&id.0, CONFIG_BYTES_MAX)?.ok_or_else(missing_config_error)
    }

    /// Adds an image to the index under the given names. All its blobs and layers must be installed.
    pub(crate) fn commit_image(
        &self,
        id: &ImageId,
        record: ImageRecord,
        names: &[Reference],
    ) -> Result<(), StoreError> {
        // Sync first: the index must not refer to data that a power failure could lose.
        self.sync_file_system()?;
        self.list_synced_image(id, record, names)
    }

    /// Like [`ImageStore::commit_image`], for an image whose blobs and layers are on the disk.
    pub(crate) fn list_synced_image(
        &self,
        id: &ImageId,
        record: ImageRecord,
        names: &[Reference],
    ) -> Result<(), StoreError> {
        let _lock = self.lock_exclusive()?;
        let mut index = self.read_index()?;
        index.insert_image(id, record, names);
        self.record_use(id);
        self.write_index(&index)
    }

    /// The local tags of a repository, each with its image.
    ///
    /// # Errors
    /// If the list of images cannot be read.
    pub fn repository_tags(&self, repository: &Reference) -> Result<Vec<(Reference, ImageId)>, StoreError> {
        let _lock = self.lock_shared()?;
        let names = self.read_index()?.references.into_iter();
        Ok(names.filter(|(name, _)| name.digest().is_none() && name.name() == repository.name()).collect())
    }

    /// Maps each known repository digest to its image.
    ///
    /// # Errors
    /// If the list of images cannot be read.
    pub fn images_by_repo_digest(&self) -> Result<BTreeMap<Digest, ImageId>, StoreError> {
        let _lock = self.lock_shared()?;
        Ok(self.read_index()?.references.iter().filter_map(|(name, id)| Some((*name.digest()?, *id))).collect())
    }

    /// The digests that were assigned here or on another node, and not by a registry, each with its image.
    ///
    /// # Errors
    /// If the list of images cannot be read.
    pub fn unpublished_digests(&self) -> Result<BTreeMap<Digest, ImageId>, StoreError> {
        let _lock = self.lock_shared()?;
        let index = self.read_index()?;
        let is_pinned =
            |(name, id): &(&Reference, &ImageId)| index.images.get(*id).is_some_and(|it| it.pinned.contains(*name));
        Ok(index.references.iter().filter(is_pinned).filter_map(|(name, id)| Some((*name.digest()?, *id))).collect())
    }

    /// When a registry was last queried for this image by tag, or else when the image was stored. `None` if unknown.
    #[must_use]
    pub fn last_checked_at(&self, id: &ImageId) -> Option<Timestamp> {
        // Blobs are immutable, so the config blob's mtime can be used to store the time of the last registry check.
        Timestamp::try_from(fs::metadata(self.blob_path(&id.0)).ok()?.modified().ok()?).ok()
    }

    /// Records when a registry was queried for an image.
    ///
    /// # Errors
    /// If the image is not here, or its file cannot be changed.
    pub fn set_last_checked_at(&self, id: &ImageId, time: Timestamp) -> Result<(), StoreError> {
        let path = self.blob_path(&id.0);
        fs::File::open(&path).and_then(|file| file.set_modified(time.into())).during("change", &path)
    }

    /// Whether the image with this tag is known to have been in the tag's registry repository, which may have a newer
    /// one by now.
    ///
    /// # Errors
    /// If the list of images cannot be read.
    pub fn is_from_registry(&self, tag: &Reference) -> Result<bool, StoreError> {
        let _lock = self.lock_shared()?;
        let index = self.read_index()?;
        Ok(index.find_reference(tag).is_some_and(|(_, id)| index.is_from_registry(tag, &id)))
    }

    /// The tags for which [`ImageStore::is_from_registry`] is false, each with its image. Corrupt images are skipped.
    pub(crate) fn local_only_tags(&self) -> Result<Vec<(Reference, Image)>, StoreError> {
        let _lock = self.lock_shared()?;
        let index = self.read_index()?;
        let tags = index.references.iter().filter(|(name, _)| name.digest().is_none());
        let local_tags = tags.filter(|(tag, id)| !index.is_from_registry(tag, id));
        Ok(local_tags.filter_map(|(tag, id)| Some((tag.clone(), self.load_indexed_image(&index, id).ok()?))).collect())
    }

    /// The repositories known to have held a blob of a local image.
    pub(crate) fn repositories_with_blob(&self, blob: &Digest) -> Result<Vec<Reference>, StoreError> {
        let _lock = self.lock_shared()?;
        let index = self.read_index()?;
        let has_blob = |id: &ImageId| index.images.get(id).is_some_and(|image| image.blobs.contains(blob));
        // Pulled and pushed images have a digest reference.
        let references = index.references.iter().filter(|(name, id)| name.digest().is_some() && has_blob(id));
        Ok(references.map(|(name, _)| name.clone()).collect())
    }

    /// Returns the image ID of a reference, without loading the image.
    pub(crate) fn lookup_image_id(&self, reference: &Reference) -> Result<Option<ImageId>, StoreError> {
        let _lock = self.lock_shared()?;
        Ok(self.read_index()?.find_reference(reference).map(|(_, id)| id))
    }

    /// Creates a work directory that does not yet protect anything from garbage collection.
    pub(crate) fn create_work_dir(&self) -> Result<WorkDir, StoreError> {
        let _lock = self.lock_shared()?;
        WorkDir::create(&self.work_directory(), &GcRoots::default())
    }

    /// Replaces the set that a work directory protects from garbage collection. Listed content that existed before the
    /// call is safe after it.
    pub(crate) fn protect_from_gc(&self, work_dir: &WorkDir, gc_roots: &GcRoots) -> Result<(), StoreError> {
        let _lock = self.lock_shared()?;
        work_dir.set_gc_roots(gc_roots)
    }

    /// Reads all images and names, including unsynced ones.
    fn read_index(&self) -> Result<Index, StoreError> {
        let mut index = self.read_durable_index()?;
        if let Some(unsynced_index) = self.read_unsynced_index()? {
            index.images.extend(unsynced_index.images);
            index.references.extend(unsynced_index.references);
        }
        Ok(index)
    }

    fn read_durable_index(&self) -> Result<Index, StoreError> {
        let path = self.index_path();
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Index::default()),
            Err(error) => return Err(error).during("read", &path),
        };
        #[derive(serde::Deserialize)]
        struct Versioned {
            version: u32,
        }
        let malformed_error = |source| StoreError::MalformedIndex { path: path.clone(), source };
        let Versioned { version } = serde_json::from_slice(&bytes).map_err(malformed_error)?;
        if version > INDEX_VERSION {
            return Err(StoreError::NewerFormat { path, version });
        }
        serde_json::from_slice(&bytes).map_err(malformed_error)
    }

    /// Writes the index. The caller must have read `index` under the lock that it still holds.
    fn write_index(&self, index: &Index) -> Result<(), StoreError> {
        let (path, unsynced_path) = (self.index_path(), self.unsynced_index_path());
        let has_unsynced_index = unsynced_path.exists();
        if has_unsynced_index {
            self.sync_file_system()?;
        }
        let json = serde_json::to_vec_pretty(index).map_err(io::Error::from).during("write", &path)?;
        replace_with_reserve(&path, &json, 0o600, Durability::Whole)?;
        match has_unsynced_index {
            true => fs::remove_file(&unsynced_path).during("remove", &unsynced_path),
            false => Ok(()),
        }
    }

    /// Takes the store's exclusive lock ([`Self::lock_exclusive`]) in order to write `index.json`. Any unsynced images are flushed to disk
    /// first, so that the sync performed under the lock is short.
    fn lock_for_index_write(&self) -> Result<FileLock, StoreError> {
        if self.unsynced_index_path().exists() {
            self.sync_file_system()?;
        }
        self.lock_exclusive()
    }

    fn lock_exclusive(&self) -> Result<FileLock, StoreError> {
        Ok(FileLock::exclusive(&self.root.join("lock"))?)
    }

    fn lock_shared(&self) -> Result<FileLock, StoreError> {
        Ok(FileLock::shared(&self.root.join("lock"))?)
    }

    fn index_path(&self) -> PathBuf {
        self.root.join("index.json")
    }

    fn work_directory(&self) -> PathBuf {
        self.root.join("work")
    }

    /// The directory that the names of [`overlay_lowers`] are relative to.
    #[must_use]
    pub fn links_directory(&self) -> PathBuf {
        self.root.join("l")
    }

    fn layers_directory(&self) -> PathBuf {
        self.root.join("layers")
    }

    fn locks_directory(&self) -> PathBuf {
        self.root.join("locks")
    }

    /// The file on which each lease of an image holds a shared lock. A removal either deletes the file or finds it locked.
    fn lease_path(&self, id: &ImageId) -> PathBuf {
        self.locks_directory().join(id.0.hex())
    }

    pub(crate) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs").join(digest.algorithm()).join(digest.hex())
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
