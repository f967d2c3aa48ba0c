//! The layers and temporary files from which a running command makes images.
//!
//! Garbage collection spares every layer that a workspace has returned. A workspace leaves nothing behind when it is dropped, and the
//! next one removes what a killed process left.

use std::io::{BufRead, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::{Map, Value, json};

use crate::config::{ConfigDocument, ConfigError, ImageConfig};
use crate::digest::{Digest, ImageId};
use crate::load::LoadError;
use crate::pull::{Progress, PullError, PullOptions, fetch_unlisted};
use crate::reference::Reference;
use crate::stage::{LayerStream, StageError, stage};
use crate::store::{GcRoots, ImageRecord, ImageStore, IoContext, Layer, StoreError, WorkDir};
use crate::unpack::unpack;

/// A directory on the store's file system, and the layers that its process needs. Several threads may use it at once.
#[derive(Debug)]
pub struct Workspace {
    store: ImageStore,
    work: WorkDir,
    gc_roots: Mutex<GcRoots>,
}

/// An image whose layers a workspace holds. The store need not list it.
#[derive(Debug, Clone, Default)]
pub struct HeldImage {
    /// The whole configuration document.
    pub document: Map<String, Value>,
    /// The document's settings for containers.
    pub config: ImageConfig,
    /// The layers, bottom first.
    pub layers: Vec<Layer>,
}

impl Workspace {
    /// Creates a workspace, and removes those of dead processes.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn new(store: &ImageStore) -> Result<Self, StoreError> {
        store.remove_stale_work_dirs()?;
        Ok(Self { store: store.clone(), work: store.create_work_dir()?, gc_roots: Mutex::default() })
    }

    /// Creates an empty directory, which only its owner can enter. It is removed with the workspace.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn create_directory(&self) -> Result<PathBuf, StoreError> {
        let parent = self.work.path();
        Ok(tempfile::tempdir_in(parent).during("create a directory in", parent)?.keep())
    }

    fn protect(&self, add: impl FnOnce(&mut GcRoots)) -> Result<(), StoreError> {
        let mut gc_roots = self.gc_roots.lock().unwrap_or_else(PoisonError::into_inner);
        add(&mut gc_roots);
        self.store.protect_from_gc(&self.work, &gc_roots)
    }

    /// Holds a layer of the store; `None` if it is not there.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub fn hold_layer(&self, diff_id: &Digest) -> Result<Option<Layer>, StoreError> {
        // In the opposite order, the layer could be deleted between the two steps.
        self.protect(|roots| _ = roots.layers.insert(*diff_id))?;
        if self.store.has_layer(diff_id)? { self.store.find_installed_layer(diff_id) } else { Ok(None) }
    }

    /// Holds an image of the store.
    ///
    /// # Errors
    /// There is no such image, or it is damaged.
    pub fn hold_image(&self, id: &ImageId) -> Result<HeldImage, StoreError> {
        self.protect(|roots| _ = roots.images.insert(*id))?;
        self.store.image(id)?;
        self.hold_configuration(id)
    }

    /// Fetches an image's layers from its registry. Unlike [`crate::pull`], this adds no image and moves no tag.
    ///
    /// # Errors
    /// The same errors as [`crate::pull`].
    pub async fn fetch_image(
        &self,
        reference: &Reference,
        options: &PullOptions,
        progress: &dyn Progress,
    ) -> Result<HeldImage, PullError> {
        let (id, _protects_fetched_content) = fetch_unlisted(&self.store, reference, options, progress).await?;
        Ok(self.hold_configuration(&id)?)
    }

    fn hold_configuration(&self, id: &ImageId) -> Result<HeldImage, StoreError> {
        let (bytes, invalid) = (self.store.config_bytes(id)?, |source| StoreError::Config { id: *id, source });
        let ConfigDocument { config, diff_ids, .. } = ConfigDocument::parse(&id.0, &bytes).map_err(invalid)?;
        let document = serde_json::from_slice(&bytes)
            .map_err(|source| invalid(ConfigError::Malformed { digest: id.0, source }))?;
        self.protect(|roots| roots.layers.extend(&diff_ids))?;
        let find_layer = |diff_id: &Digest| {
            let missing = || StoreError::Damaged { id: *id, reason: format!("layer {diff_id} is missing") };
            self.store.find_installed_layer(diff_id)?.ok_or_else(missing)
        };
        Ok(HeldImage { document, config, layers: diff_ids.iter().map(find_layer).collect::<Result<_, _>>()? })
    }

    /// Stores a layer from a tar archive (plain, gzip or zstd) with OCI whiteouts (`.wh.NAME`, `.wh..wh..opq`). It is unpacked
    /// while it is read, and also stored unmodified. Errors call it `name`.
    ///
    /// # Errors
    /// The archive is unreadable or fails the checks applied to pulled layers, or the store cannot be written.
    pub fn add_layer(&self, name: &str, archive: impl Read) -> Result<Layer, LoadError> {
        let directory = self.create_directory()?;
        let mut stream =
            LayerStream::new(archive, Some(&directory.join("blob")), None, Arc::default())?.with_eager_writeback();
        let staged =
            stage(&mut stream, &directory.join("layer")).map_err(|error| LoadError::from_stage_error(name, error))?;
        self.protect(|roots| {
            roots.layers.insert(staged.diff_id);
            roots.blobs.insert(staged.blob);
        })?;
        staged.install_if_missing(&self.store)?;
        let layer = self.store.find_installed_layer(&staged.diff_id)?;
        layer.ok_or_else(|| LoadError::from_stage_error(name, StageError::Interrupted))
    }

    /// Unpacks a plain tar archive into an empty directory, as a layer is unpacked. Errors call it `name`.
    ///
    /// # Errors
    /// The same errors as [`Self::add_layer`].
    pub fn unpack(name: &str, archive: impl BufRead, directory: &Path) -> Result<(), LoadError> {
        unpack(archive, directory).map(drop).map_err(|source| LoadError::Layer { name: name.to_owned(), source })
    }

    /// Stores an image of held layers under the given names, moving any that belong to another image.
    ///
    /// `configuration` is the document of the OCI image specification (`config.md`) with Docker's additions; its `rootfs` is filled
    /// in here.
    ///
    /// # Errors
    /// The configuration cannot be understood, or the store cannot be written.
    pub fn store_image(
        &self,
        mut configuration: Map<String, Value>,
        layers: &[Layer],
        parent: Option<ImageId>,
        names: &[Reference],
    ) -> Result<ImageId, LoadError> {
        let layers: Vec<Digest> = layers.iter().map(|layer| layer.diff_id).collect();
        configuration.insert("rootfs".to_owned(), json!({"type": "layers", "diff_ids": layers}));
        let bytes = Value::Object(configuration).to_string().into_bytes();
        let id = ImageId(Digest::of(&bytes));
        ConfigDocument::parse(&id.0, &bytes).map_err(LoadError::Config)?;
        let mut held_layers = Vec::new();
        self.protect(|roots| {
            roots.blobs.insert(id.0);
            held_layers.extend(&roots.layers);
        })?;
        self.store.put_blob_if_missing(&self.work, &id.0, &bytes, true)?;
        // A sync waits for every writer on the file system, so a repeated build skips it.
        if self.store.image(&id).is_err() || !held_layers.iter().all(|layer| self.store.is_layer_synced(layer)) {
            self.store.sync_layers(&held_layers)?;
        }
        let blobs = layers.iter().filter_map(|layer| self.store.layer_blob_digest(layer)).chain([id.0]).collect();
        self.store.list_synced_image(&id, ImageRecord { blobs, layers, parent, ..ImageRecord::default() }, names)?;
        Ok(id)
    }
}
