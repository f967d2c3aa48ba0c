//! Builds an image locally from a base image's layers, new layers on top, and a configuration.
//!
//! ```text
//! Draft::new(store, Some(base)) ─► add_layer(archive) … ─► finish(configuration, names)
//! ```
//!
//! The image is invisible until it is finished, and leaves nothing behind if it is dropped or its process is killed.
//! Its base layers are retained meanwhile, even if the base image is removed.

use std::io::Read;

use serde_json::{Map, Value};

use crate::digest::{Digest, ImageId};
use crate::load::LoadError;
use crate::reference::Reference;
use crate::store::{ImageStore, Layer};
use crate::workspace::Workspace;

/// An image under construction.
#[derive(Debug)]
pub struct Draft {
    workspace: Workspace,
    base_image: Option<ImageId>,
    layers: Vec<Layer>,
}

impl Draft {
    /// Starts an image with the layers of `base_image`, or with no layers.
    ///
    /// # Errors
    /// If there is no such image, or the store cannot be written.
    pub fn new(store: &ImageStore, base_image: Option<&ImageId>) -> Result<Draft, LoadError> {
        let workspace = Workspace::new(store)?;
        let layers = base_image.map(|id| workspace.hold_image(id)).transpose()?.unwrap_or_default().layers;
        Ok(Draft { workspace, base_image: base_image.copied(), layers })
    }

    /// Adds a layer, as [`Workspace::add_layer`] stores it. Returns its diff ID.
    ///
    /// # Errors
    /// The same errors as [`Workspace::add_layer`].
    pub fn add_layer(&mut self, archive: impl Read) -> Result<Digest, LoadError> {
        let layer = self.workspace.add_layer(&(self.layers.len() + 1).to_string(), archive)?;
        let diff_id = layer.diff_id;
        self.layers.push(layer);
        Ok(diff_id)
    }

    /// Stores the image, as [`Workspace::store_image`] does. [`ImageStore::configuration`] has the configuration of the base.
    ///
    /// # Errors
    /// The same errors as [`Workspace::store_image`].
    pub fn finish(self, configuration: Map<String, Value>, names: &[Reference]) -> Result<ImageId, LoadError> {
        self.workspace.store_image(configuration, &self.layers, self.base_image, names)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileTypeExt;

    use serde_json::json;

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
