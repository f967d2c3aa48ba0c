//! `save`: writes images to a tar archive that docker, containerd, podman and skopeo can load.
//!
//! The format is that of `docker save` since version 25: an OCI layout plus Docker's `manifest.json`. Layers are
//! written as stored, compressed or not, and are verified while being copied.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};

use serde_json::{Value, json};
use skep_common::ErrorKind;
use tar::{Builder, EntryType, Header};
use thiserror::Error;

use crate::digest::{Digest, Hasher};
use crate::export::ExportManifest;
use crate::load::{NAME_ANNOTATION, TAG_ANNOTATION, blob_name};
use crate::reference::Reference;
use crate::store::{GcRoots, Image, ImageStore, IoContext, Lease, StoreError};

const BUFFER_BYTES: usize = 1 << 20;
const BLOCK: u64 = 512;

/// Why images could not be saved.
#[derive(Debug, Error)]
pub enum SaveError {
    /// The images cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The archive cannot be written.
    #[error("cannot write the archive")]
    Write(#[source] io::Error),
}

impl SaveError {
    /// The error's kind.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            SaveError::Store(error) => error.kind(),
            SaveError::Write(_) => ErrorKind::Internal,
        }
    }
}

/// An image to save, with a lease that prevents its removal.
#[derive(Debug)]
pub struct SavedImage {
    /// The image to save.
    pub image: Image,
    /// The image's references in the archive.
    pub names: Vec<Reference>,
    _lease: Lease,
}

impl SavedImage {
    /// Resolves one argument of `save`: an image name, a repository without a tag (all its images), or an id (saved
    /// without a name).
    ///
    /// # Errors
    /// The same errors as [`ImageStore::resolve`].
    pub fn find(store: &ImageStore, name_or_id: &str) -> Result<Vec<SavedImage>, StoreError> {
        let tags = match Reference::repository(name_or_id) {
            Some(repository) => store.repository_tags(&repository)?,
            None => Vec::new(),
        };
        if tags.is_empty() {
            let (image, lease) = store.resolve_pinned(name_or_id)?;
            let by_name = name_or_id.parse::<Reference>().ok().filter(|name| image.references.contains(name));
            return Ok(vec![SavedImage { image, names: by_name.into_iter().collect(), _lease: lease }]);
        }
        let pin_image = |(name, id): (Reference, crate::ImageId)| {
            let (image, lease) = store.resolve_pinned(&id.to_string())?;
            Ok(SavedImage { image, names: vec![name], _lease: lease })
        };
        tags.into_iter().map(pin_image).collect()
    }
}

/// Writes the images to an archive. Blocks, and buffers one megabyte regardless of their size.
///
/// # Errors
/// See [`SaveError`]. After an error, the output is not a valid archive.
pub fn save(store: &ImageStore, images: &[SavedImage], output: impl Write) -> Result<(), SaveError> {
    save_without_layers(store, images, &[], output)
}

/// As [`save`], but leaves out the blobs of the layers with these diff IDs, for a receiver that has them.
///
/// # Errors
/// The same errors as [`save`].
pub fn save_without_layers(
    store: &ImageStore,
    images: &[SavedImage],
    omitted_diff_ids: &[Digest],
    output: impl Write,
) -> Result<(), SaveError> {
    let work_dir = store.create_work_dir()?;
    let blobs = images.iter().flat_map(|saved_image| store.layer_archives(&saved_image.image)).collect();
    store.protect_from_gc(&work_dir, &GcRoots { blobs, ..GcRoots::default() })?;
    let mut exports_by_image: BTreeMap<crate::ImageId, (ExportManifest, Vec<Reference>)> = BTreeMap::new();
    let mut omitted_blobs = BTreeSet::new();
    for SavedImage { image, names, .. } in images {
        let export_manifest = ExportManifest::for_image(store, image)?;
        let layers = image.layers.iter().zip(&export_manifest.layers);
        omitted_blobs
            .extend(layers.filter(|(layer, _)| omitted_diff_ids.contains(&layer.diff_id)).map(|(_, blob)| blob.digest));
        let (_, references) = exports_by_image.entry(image.id).or_insert((export_manifest, Vec::new()));
        references.extend(names.iter().cloned());
        references.sort();
        references.dedup();
    }
    let mut blobs: BTreeMap<Digest, Option<&[u8]>> = BTreeMap::new();
    for (export_manifest, _) in exports_by_image.values() {
        blobs.insert(export_manifest.digest, Some(&export_manifest.bytes));
        blobs.extend(export_manifest.layers.iter().chain([&export_manifest.config]).map(|blob| (blob.digest, None)));
    }
    blobs.retain(|digest, _| !omitted_blobs.contains(digest));
    let mut archive = TarWriter { output };
    archive.write_directory("blobs/")?;
    let algorithms: BTreeSet<&str> = blobs.keys().map(Digest::algorithm).collect();
    algorithms.iter().try_for_each(|algorithm| archive.write_directory(&format!("blobs/{algorithm}/")))?;
    for (digest, bytes) in blobs {
        let name = blob_name(&digest);
        match bytes {
            Some(bytes) => archive.write_document(&name, bytes)?,
            None => archive.write_blob(store, &digest, &name)?,
        }
    }
    let manifests: Vec<Value> = exports_by_image
        .values()
        .flat_map(|(export_manifest, names)| oci_index_entries(export_manifest, names))
        .collect();
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": manifests,
    });
    archive.write_document("index.json", index.to_string().as_bytes())?;
    let entries: Value = exports_by_image
        .values()
        .map(|(export_manifest, names)| docker_manifest_entry(export_manifest, names))
        .collect();
    archive.write_document("manifest.json", entries.to_string().as_bytes())?;
    archive.write_document("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    archive.finish()
}

/// One index entry per name, or a single unnamed entry.
fn oci_index_entries(export_manifest: &ExportManifest, names: &[Reference]) -> Vec<Value> {
    let entry = json!({"mediaType": export_manifest.media_type, "digest": export_manifest.digest, "size": export_manifest.bytes.len()});
    if names.is_empty() {
        return vec![entry];
    }
    let entry_for_name = |name: &Reference| {
        let mut entry = entry.clone();
        entry["annotations"] = json!({NAME_ANNOTATION: name.canonical(), TAG_ANNOTATION: name.tag()});
        entry
    };
    names.iter().map(entry_for_name).collect()
}

fn docker_manifest_entry(export_manifest: &ExportManifest, names: &[Reference]) -> Value {
    let layers: Vec<String> = export_manifest.layers.iter().map(|layer| blob_name(&layer.digest)).collect();
    let names: Option<Vec<String>> =
        (!names.is_empty()).then(|| names.iter().map(Reference::familiar_reference).collect());
    json!({"Config": blob_name(&export_manifest.config.digest), "RepoTags": names, "Layers": layers})
}

/// A tar header with zero owner and mtime, so that archives are reproducible. It is preceded by a long-name entry if
/// the name does not fit, as with sha512 digests.
pub(crate) fn tar_header(name: &str, kind: EntryType, mode: u32, size: u64) -> io::Result<Vec<u8>> {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    let mut archive = Builder::new(Vec::new());
    archive.append_data(&mut header, name, io::empty())?;
    // Take the bytes before the builder appends the end-of-archive marker.
    Ok(std::mem::take(archive.get_mut()))
}

/// The number of zero bytes that pad `size` to a whole tar block.
pub(crate) fn tar_padding(size: u64) -> u64 {
    size.next_multiple_of(BLOCK) - size
}

/// A tar archive that is being written.
struct TarWriter<W> {
    output: W,
}

impl<W: Write> TarWriter<W> {
    fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), SaveError> {
        self.output.write_all(bytes).map_err(SaveError::Write)
    }

    fn tar_header(&mut self, name: &str, kind: EntryType, mode: u32, size: u64) -> Result<(), SaveError> {
        self.write_bytes(&tar_header(name, kind, mode, size).map_err(SaveError::Write)?)
    }

    fn tar_padding(&mut self, size: u64) -> Result<(), SaveError> {
        self.write_bytes(&[0; BLOCK as usize][..tar_padding(size) as usize])
    }

    fn write_directory(&mut self, name: &str) -> Result<(), SaveError> {
        self.tar_header(name, EntryType::Directory, 0o755, 0)
    }

    fn write_document(&mut self, name: &str, bytes: &[u8]) -> Result<(), SaveError> {
        self.tar_header(name, EntryType::Regular, 0o644, bytes.len() as u64)?;
        self.write_bytes(bytes)?;
        self.tar_padding(bytes.len() as u64)
    }

    fn write_blob(&mut self, store: &ImageStore, digest: &Digest, name: &str) -> Result<(), SaveError> {
        let path = store.blob_path(digest);
        let mut file = File::open(&path).during("open", &path)?;
        let size = file.metadata().during("examine", &path)?.len();
        self.tar_header(name, EntryType::Regular, 0o644, size)?;
        let mut hasher = Hasher::with_algorithm_of(digest);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut remaining_bytes = size;
        while remaining_bytes > 0 {
            let chunk_size = buffer.len().min(usize::try_from(remaining_bytes).unwrap_or(usize::MAX));
            file.read_exact(&mut buffer[..chunk_size]).during("read", &path)?;
            hasher.update(&buffer[..chunk_size]);
            self.write_bytes(&buffer[..chunk_size])?;
            remaining_bytes -= chunk_size as u64;
        }
        let actual_digest = hasher.finish();
        if actual_digest != *digest {
            return Err(StoreError::DamagedBlob { expected: *digest, actual: actual_digest }.into());
        }
        self.tar_padding(size)
    }

    fn finish(mut self) -> Result<(), SaveError> {
        self.write_bytes(&[0; 2 * BLOCK as usize])?;
        self.output.flush().map_err(SaveError::Write)
    }
}

impl From<SaveError> for skep_common::error::Error {
    fn from(error: SaveError) -> Self {
        Self::wrap(error.kind(), error)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::builder::Draft;

    /// A writer that repacks a layer and collects garbage before it accepts any bytes.
    struct Busy<'a> {
        store: &'a ImageStore,
        layer: Digest,
        written: Vec<u8>,
    }

    impl Write for Busy<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.written.is_empty() {
                let work = self.store.create_work_dir().unwrap();
                let packed = work.path().join("packed");
                std::fs::write(&packed, "packed").unwrap();
                self.store.replace_layer_archive(&self.layer, Digest::of(b"packed"), &packed).unwrap();
                self.store.prune(false, &|_| Vec::new()).unwrap();
            }
            self.written.extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn image_save_keeps_its_layer_blob_during_concurrent_repack() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let mut draft = Draft::new(&store, None).unwrap();
        // Two blocks of zeros end an archive.
        let layer = draft.add_layer([0_u8; 1024].as_slice()).unwrap();
        draft.finish(serde_json::Map::new(), &["app".parse().unwrap()]).unwrap();
        let images = SavedImage::find(&store, "app").unwrap();
        let mut output = Busy { store: &store, layer, written: Vec::new() };
        save(&store, &images, &mut output).unwrap();
        assert_eq!(store.layer_blob_digest(&layer), Some(Digest::of(b"packed")));
        store.prune(false, &|_| Vec::new()).unwrap();
        assert!(!store.blob_path(&layer).exists());
    }
}
