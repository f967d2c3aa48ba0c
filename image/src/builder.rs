//! Builds an image locally from a base image's layers, new layers on top, and a configuration.
//!
//! ```text
//! Draft::new(store, Some(base)) ─► add_layer(archive) … ─► finish(configuration, names)
//! ```
//!
//! The image is invisible until it is finished, and leaves nothing behind if it is dropped or its process is killed.
//! Its base layers are retained meanwhile, even if the base image is removed.

use std::io::Read;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::config::ConfigDocument;
use crate::digest::{Digest, ImageId};
use crate::load::LoadError;
use crate::reference::Reference;
use crate::stage::{LayerStream, stage};
use crate::store::{GcRoots, ImageRecord, ImageStore, WorkDir};

/// An image under construction.
#[derive(Debug)]
pub struct Draft {
    store: ImageStore,
    work: WorkDir,
    gc_roots: GcRoots,
    diff_ids: Vec<Digest>,
}

impl Draft {
    /// Starts an image with the layers of `base_image`, or with no layers.
    ///
    /// # Errors
    /// If there is no such image, or the store cannot be written.
    pub fn new(store: &ImageStore, base_image: Option<&ImageId>) -> Result<Draft, LoadError> {
        store.remove_stale_work_dirs()?;
        let work_dir = store.create_work_dir()?;
        let mut gc_roots = GcRoots::default();
        gc_roots.images.extend(base_image.copied());
        store.protect_from_gc(&work_dir, &gc_roots)?;
        let mut diff_ids = Vec::new();
        if let Some(base_image) = base_image {
            // Read the base image's layers only after adding the image to the garbage collection roots. In the opposite order, the image
            // could be deleted between the two steps.
            diff_ids.extend(store.image(base_image)?.layers.iter().map(|layer| layer.diff_id));
        }
        gc_roots.layers.extend(&diff_ids);
        store.protect_from_gc(&work_dir, &gc_roots)?;
        Ok(Draft { store: store.clone(), work: work_dir, gc_roots, diff_ids })
    }

    /// Adds a layer from a tar archive (plain, gzip or zstd) with OCI whiteouts (`.wh.NAME`, `.wh..wh..opq`). It is
    /// unpacked while being read and also stored unmodified. Returns its diff ID.
    ///
    /// # Errors
    /// The archive is unreadable or fails the checks applied to pulled layers, or the store cannot be written.
    pub fn add_layer(&mut self, archive: impl Read) -> Result<Digest, LoadError> {
        let layer_index = self.diff_ids.len();
        let [blob_path, directory] =
            ["blob", "layer"].map(|name| self.work.path().join(format!("{name}-{layer_index}")));
        let mut layer_stream =
            LayerStream::new(archive, Some(&blob_path), None, Arc::default())?.with_eager_writeback();
        let staged_layer = stage(&mut layer_stream, &directory)
            .map_err(|error| LoadError::from_stage_error(&format!("{}", layer_index + 1), error))?;
        self.gc_roots.layers.insert(staged_layer.diff_id);
        self.gc_roots.blobs.insert(staged_layer.blob);
        self.store.protect_from_gc(&self.work, &self.gc_roots)?;
        staged_layer.install_if_missing(&self.store)?;
        self.diff_ids.push(staged_layer.diff_id);
        Ok(staged_layer.diff_id)
    }

    /// Stores the image under the given names, moving any that belong to another image.
    ///
    /// `configuration` is the document of the OCI image specification (`config.md`) with docker's additions; its
    /// `rootfs` is filled in here. [`ImageStore::configuration`] has that of the base.
    ///
    /// # Errors
    /// The configuration cannot be understood, or the store cannot be written.
    pub fn finish(self, mut configuration: Map<String, Value>, names: &[Reference]) -> Result<ImageId, LoadError> {
        configuration.insert("rootfs".to_owned(), json!({"type": "layers", "diff_ids": self.diff_ids}));
        let bytes = Value::Object(configuration).to_string().into_bytes();
        let id = ImageId(Digest::of(&bytes));
        ConfigDocument::parse(&id.0, &bytes).map_err(LoadError::Config)?;
        let mut gc_roots = self.gc_roots;
        gc_roots.blobs.insert(id.0);
        self.store.protect_from_gc(&self.work, &gc_roots)?;
        self.store.put_blob_if_missing(&self.work, &id.0, &bytes, true)?;
        let parent = gc_roots.images.first().copied();
        let record = ImageRecord { blobs: gc_roots.blobs, layers: self.diff_ids, parent, ..ImageRecord::default() };
        self.store.commit_image(&id, record, names)?;
        Ok(id)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileTypeExt;

    use super::*;

    fn archive(name: &str, content: &[u8]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, content).unwrap();
        builder.into_inner().unwrap()
    }

    fn store() -> (tempfile::TempDir, ImageStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        (directory, store)
    }

    fn names(text: &str) -> Vec<Reference> {
        vec![text.parse().unwrap()]
    }

    #[test]
    fn built_image_keeps_base_layers_after_base_is_removed() {
        let (directory, store) = store();
        let mut draft = Draft::new(&store, None).unwrap();
        let lower = archive("etc/file", b"old");
        assert_eq!(draft.add_layer(lower.as_slice()).unwrap(), Digest::of(&lower));
        let configuration =
            json!({"os": "linux", "architecture": "amd64", "moby.unknown": 1, "config": {"Cmd": ["a"]}});
        let base = draft.finish(configuration.as_object().unwrap().clone(), &names("base")).unwrap();

        let mut draft = Draft::new(&store, Some(&base)).unwrap();
        let mut configuration = store.configuration(&base).unwrap();
        assert_eq!(configuration["moby.unknown"], 1);
        store.remove("base", true, &|_| Vec::new()).unwrap();
        configuration["config"] = json!({"Cmd": ["b"]});
        draft.add_layer(archive("etc/.wh.file", b"").as_slice()).unwrap();
        let id = draft.finish(configuration, &names("top")).unwrap();
        let image = store.resolve("top").unwrap();
        assert_eq!((image.id, image.config.cmd.as_slice(), image.layers.len()), (id, ["b".to_owned()].as_slice(), 2));
        assert_eq!(fs::read(image.layers[0].path.join("etc/file")).unwrap(), b"old");
        let whiteout = fs::symlink_metadata(image.layers[1].path.join("etc/file")).unwrap();
        assert!(whiteout.file_type().is_char_device());
        assert_eq!(fs::read_dir(directory.path().join("work")).unwrap().count(), 0);
    }

    #[test]
    fn dropped_image_builder_leaves_no_files_in_store_after_prune() {
        let (directory, store) = store();
        let mut draft = Draft::new(&store, None).unwrap();
        draft.add_layer(archive("a", b"a").as_slice()).unwrap();
        let mut outside = archive("up", b"a");
        let header = tar::Header::from_byte_slice(&outside[..512]).clone();
        let mut header = header;
        header.as_old_mut().name[..5].copy_from_slice(b"../up");
        header.set_cksum();
        outside[..512].copy_from_slice(header.as_bytes());
        let error = draft.add_layer(outside.as_slice()).unwrap_err();
        assert!(matches!(error, LoadError::Layer { source: crate::UnpackError::Escape { .. }, .. }), "{error:?}");
        drop(draft);
        store.prune(true, &|_| Vec::new()).unwrap();
        for rest in ["work", "layers", "blobs/sha256", "l"] {
            assert_eq!(fs::read_dir(directory.path().join(rest)).unwrap().count(), 0, "{rest}");
        }
        let missing = ImageId(Digest::of(b"nobody"));
        assert!(matches!(Draft::new(&store, Some(&missing)), Err(LoadError::Store(error)) if error.is_not_found()));
    }
}
