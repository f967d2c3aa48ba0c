//! Receives an image layer by layer, so that the sender can leave out the layers that the store has.
//!
//! Received layers stay in the work directory until the image is complete, so an abandoned transfer adds nothing to the
//! store. Layers that were found in the store are protected from removal meanwhile.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use super::LoadError;
use crate::config::{CONFIG_BYTES_MAX, ConfigDocument};
use crate::digest::{Digest, ImageId};
use crate::manifest::LAYERS_MAX;
use crate::stage::{LayerStream, StagedLayer, stage};
use crate::store::{GcRoots, Image, ImageRecord, ImageStore, Lease, WorkDir};

/// An image that is being received.
#[derive(Debug)]
pub struct IncomingImage {
    store: ImageStore,
    work: WorkDir,
    held: GcRoots,
    diff_ids: Vec<Digest>,
    missing: BTreeSet<Digest>,
    staged: Vec<StagedLayer>,
}

impl IncomingImage {
    /// Starts receiving an image with these layers, bottom first.
    ///
    /// # Errors
    /// There are too many layers, or the store cannot be written.
    pub fn begin(store: &ImageStore, diff_ids: &[Digest]) -> Result<IncomingImage, LoadError> {
        if diff_ids.len() > LAYERS_MAX {
            return Err(LoadError::NoImage { reason: "it lists too many layers" });
        }
        store.remove_stale_work_dirs()?;
        let work_dir = store.create_work_dir()?;
        let gc_roots = GcRoots { layers: diff_ids.iter().copied().collect(), ..GcRoots::default() };
        store.protect_from_gc(&work_dir, &gc_roots)?;
        let mut missing_layers = BTreeSet::new();
        for diff_id in &gc_roots.layers {
            // Without its archive, a layer cannot be served to other nodes.
            if !store.has_layer(diff_id)? || !store.has_layer_archive(diff_id) {
                missing_layers.insert(*diff_id);
            }
        }
        Ok(IncomingImage {
            store: store.clone(),
            work: work_dir,
            held: gc_roots,
            diff_ids: diff_ids.to_vec(),
            missing: missing_layers,
            staged: Vec::new(),
        })
    }

    /// The diff IDs of the layers that still have to be added.
    #[must_use]
    pub fn missing_layers(&self) -> &BTreeSet<Digest> {
        &self.missing
    }

    /// Unpacks and verifies a missing layer from a tar archive (plain, gzip or zstd).
    ///
    /// # Errors
    /// Fails if `diff_id` is not one of the layers still to be received, if the archive's content does not match `diff_id`, or if the
    /// archive fails the validation applied to pulled layers.
    pub fn add_layer(&mut self, diff_id: &Digest, archive: impl Read) -> Result<(), LoadError> {
        if !self.missing.contains(diff_id) {
            return Err(LoadError::NoImage { reason: "it has a layer that was not requested" });
        }
        let name = diff_id.to_string();
        let [blob_copy_path, directory] =
            ["blob", "layer"].map(|kind| self.work.path().join(format!("{kind}-{}", diff_id.hex())));
        let mut stream = LayerStream::new(archive, Some(&blob_copy_path), None, Arc::default())?.with_eager_writeback();
        let staged_layer = stage(&mut stream, &directory).map_err(|error| LoadError::from_stage_error(&name, error))?;
        if staged_layer.diff_id != *diff_id {
            return Err(LoadError::WrongDiffId { name, expected: *diff_id, actual: staged_layer.diff_id });
        }
        self.missing.remove(diff_id);
        self.staged.push(staged_layer);
        Ok(())
    }

    /// Stores the image without a name. The lease keeps it from being pruned.
    ///
    /// # Errors
    /// A layer is still missing, the configuration lists other layers, or the store cannot be written.
    pub fn finish(mut self, config: &[u8]) -> Result<(Image, Lease), LoadError> {
        if let Some(diff_id) = self.missing.first() {
            return Err(LoadError::Missing { name: format!("layer {diff_id}") });
        }
        if config.len() as u64 > CONFIG_BYTES_MAX {
            return Err(LoadError::NoImage { reason: "its configuration is too large" });
        }
        let id = ImageId(Digest::of(config));
        if ConfigDocument::parse(&id.0, config).map_err(LoadError::Config)?.diff_ids != self.diff_ids {
            return Err(LoadError::NoImage { reason: "its configuration lists other layers than were announced" });
        }
        self.held.images.insert(id);
        self.held.blobs.extend(self.staged.iter().map(|layer| layer.blob).chain([id.0]));
        self.store.protect_from_gc(&self.work, &self.held)?;
        self.staged.iter().try_for_each(|layer| layer.install_if_missing(&self.store))?;
        self.store.put_blob_if_missing(&self.work, &id.0, config, true)?;
        let record = ImageRecord { blobs: self.held.blobs, layers: self.diff_ids, ..ImageRecord::default() };
        self.store.commit_image(&id, record, &[])?;
        Ok(self.store.resolve_pinned(&id.to_string())?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{SavedImage, pin_image_to_digest, save_without_layers};

    fn layer(content: &str) -> (Digest, Vec<u8>) {
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, "file", content.as_bytes()).unwrap();
        let archive = builder.into_inner().unwrap();
        (Digest::of(&archive), archive)
    }

    fn config(diff_ids: &[Digest]) -> Vec<u8> {
        json!({"rootfs": {"type": "layers", "diff_ids": diff_ids}}).to_string().into_bytes()
    }

    fn store() -> (tempfile::TempDir, ImageStore) {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        (directory, store)
    }

    fn receive(store: &ImageStore, contents: &[&str]) -> ImageId {
        let layers: Vec<_> = contents.iter().map(|content| layer(content)).collect();
        let diff_ids: Vec<Digest> = layers.iter().map(|(diff_id, _)| *diff_id).collect();
        let mut incoming = IncomingImage::begin(store, &diff_ids).unwrap();
        layers.iter().for_each(|(diff_id, archive)| incoming.add_layer(diff_id, archive.as_slice()).unwrap());
        incoming.finish(&config(&diff_ids)).unwrap().0.id
    }

    #[test]
    fn image_transfer_needs_only_the_missing_layers_despite_a_concurrent_prune() {
        let (_directory, store) = store();
        let prune = || store.prune(true, &|_| Vec::new()).unwrap();
        receive(&store, &["base"]);
        let (top, archive) = layer("top");
        let diff_ids = [layer("base").0, top, top];
        let mut incoming = IncomingImage::begin(&store, &diff_ids).unwrap();
        assert_eq!(*incoming.missing_layers(), [top].into());
        prune();
        incoming.add_layer(&top, archive.as_slice()).unwrap();
        prune();
        let (image, _lease) = incoming.finish(&config(&diff_ids)).unwrap();
        prune();
        assert_eq!(store.image(&image.id).unwrap().layers.len(), 3);
        assert!(diff_ids.iter().all(|diff_id| store.has_layer_archive(diff_id)));
    }

    #[test]
    fn wrong_or_incomplete_image_transfer_leaves_no_files() {
        let (directory, store) = store();
        let ((a, archive), (b, _)) = (layer("a"), layer("b"));
        let mut incoming = IncomingImage::begin(&store, &[a, b]).unwrap();
        incoming.add_layer(&a, archive.as_slice()).unwrap();
        assert!(matches!(incoming.add_layer(&a, archive.as_slice()), Err(LoadError::NoImage { .. })));
        assert!(matches!(incoming.add_layer(&b, archive.as_slice()), Err(LoadError::WrongDiffId { .. })));
        assert!(matches!(incoming.finish(&config(&[a, b])), Err(LoadError::Missing { .. })));
        let mut incoming = IncomingImage::begin(&store, &[a]).unwrap();
        incoming.add_layer(&a, archive.as_slice()).unwrap();
        assert!(matches!(incoming.finish(&config(&[b])), Err(LoadError::NoImage { .. })));
        for name in ["work", "layers", "blobs/sha256", "l"] {
            assert_eq!(std::fs::read_dir(directory.path().join(name)).unwrap().count(), 0, "{name}");
        }
    }

    #[test]
    fn an_image_is_pinned_by_id_when_its_tag_has_moved() {
        let (_directory, store) = store();
        let (built, other, tag) = (receive(&store, &["a"]), receive(&store, &["b"]), "app:1".parse().unwrap());
        store.tag(&other.to_string(), &tag).unwrap();
        let pinned = pin_image_to_digest(&store, &built, &tag).unwrap();
        assert_eq!(store.resolve(&pinned.familiar_reference()).unwrap().id, built);
    }

    #[test]
    fn image_save_leaves_out_only_the_layers_that_the_caller_excludes() {
        let (_directory, store) = store();
        let images = SavedImage::find(&store, &receive(&store, &["a", "b"]).to_string()).unwrap();
        let mut output = Vec::new();
        save_without_layers(&store, &images, &[layer("a").0], &mut output).unwrap();
        let mut archive = tar::Archive::new(output.as_slice());
        let names: Vec<_> = archive.entries().unwrap().map(|it| it.unwrap().path().unwrap().into_owned()).collect();
        let has = |content| names.iter().any(|name| name.ends_with(layer(content).0.hex()));
        assert_eq!((has("a"), has("b")), (false, true));
    }
}
