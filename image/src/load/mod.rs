//! Loading: from an archive of images to images that are complete, verified and unpacked.
//!
//! ```text
//! stream ─► [decompress] ─► files ─► documents, in memory     ─┐
//!                              └───► layers, staged in one pass ┴─► index.json or manifest.json ─► the store
//! ```
//!
//! Two formats are understood: OCI's layout (`index.json`), which is preferred as it has the manifests, and docker's
//! (`manifest.json`). `docker save` has written both into one archive since version 25.
//!
//! The invariants are those of a pull: images become visible last, nothing unfinished is visible, and a layer that is already stored is not
//! unpacked again.

mod contents;
mod directory;
mod error;
mod incoming;

pub use directory::LayoutDirectory;
pub use error::LoadError;
pub use incoming::IncomingImage;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read};

use serde::Deserialize;

use crate::config::ConfigDocument;
use crate::digest::{Digest, ImageId};
use crate::manifest::{Descriptor, INDEX_DEPTH_MAX, Manifest};
use crate::platform::Platform;
use crate::pull::Progress;
use crate::reference::Reference;
use crate::store::{GcRoots, ImageRecord, ImageStore, WorkDir};
use crate::unpack::{UnpackError, ZeroPadding, decompress_with};
use contents::{ArchiveContents, ArchiveReader, BLOBS, Layer, digest_from_name};

pub(crate) use contents::blob_name;

const INDEX: &str = "index.json";
const DOCKER_MANIFEST: &str = "manifest.json";
/// The annotation in which containerd and Docker store an image's full name.
pub(crate) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotation that holds the tag according to the OCI spec; some tools store the full name in it.
pub(crate) const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";
const BUFFER_BYTES: usize = 1 << 20;

/// An image that was loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// The ID of the loaded image.
    pub id: ImageId,
    /// The names assigned to the image.
    pub names: Vec<Reference>,
    /// The names that were moved from another image, each with that image's ID.
    pub taken: Vec<(Reference, ImageId)>,
}

/// An image of the archive.
struct ArchiveImage {
    id: ImageId,
    names: Vec<Reference>,
    /// The manifests from the archive's index down to the image's own. Empty in Docker's archive format.
    manifests: Vec<(Digest, Vec<u8>)>,
    config: Vec<u8>,
    document: ConfigDocument,
    layers: Vec<Layer>,
}

/// An entry of docker's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerEntry {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Option<Vec<String>>,
}

/// Imports an archive's images into the store. The archive may be compressed with gzip or zstd.
///
/// For a multi-platform image, loads `platform`, or by default the best match for this host. Assigns only the archive's
/// names that are in `names`, or by default all. Blocks.
///
/// # Errors
/// A [`LoadError`] if the archive is unreadable, invalid or only for other platforms, or if the store cannot be written.
pub fn load(
    store: &ImageStore,
    archive: impl Read,
    platform: Option<&Platform>,
    names: Option<&[Reference]>,
    progress: &dyn Progress,
) -> Result<Vec<Loaded>, LoadError> {
    load_stream(store, archive, false, platform, names, progress)
}

/// Like [`load`], for a stream that may be the output of the caller's own decompressor. If it is, set `is_decompressed`: the stream is
/// then read to its end, where the decompressor verifies the checksum.
///
/// # Errors
/// The same errors as [`load`].
pub fn load_stream(
    store: &ImageStore,
    archive: impl Read,
    is_decompressed: bool,
    platform: Option<&Platform>,
    names: Option<&[Reference]>,
    progress: &dyn Progress,
) -> Result<Vec<Loaded>, LoadError> {
    store.remove_stale_work_dirs()?;
    let work_dir = store.create_work_dir()?;
    let layers_by_blob = store.layers_by_blob()?;
    let mut reader =
        ArchiveReader { store, work: &work_dir, progress, gc_roots: GcRoots::default(), layers_by_blob, staged: 0 };
    let (mut archive, is_plain) = decompress_with(archive, ZeroPadding::Allowed).map_err(LoadError::Archive)?;
    let archive_contents = reader.read_archive(BufReader::with_capacity(BUFFER_BYTES, &mut archive))?;
    if is_decompressed || !is_plain {
        // No digest covers the image names, so only the checksum after the last file can show that they are damaged.
        io::copy(&mut archive, &mut io::sink()).map_err(|error| {
            let reason = format!("{error}: copy the archive again, or decompress it first if other data follows it");
            LoadError::Archive(UnpackError::Decompress(io::Error::new(error.kind(), reason)))
        })?;
    }
    let gc_roots = reader.gc_roots;
    let mut archive_images = ImageFinder { contents: archive_contents, platform }.find_images()?;
    if let Some(filter) = names {
        archive_images.iter_mut().for_each(|image| image.names.retain(|name| filter.contains(name)));
    }
    archive_images.into_iter().map(|candidate| install_image(store, &work_dir, &gc_roots, candidate)).collect()
}

/// Moves an image's layers and blobs into the store, then tags the image.
fn install_image(
    store: &ImageStore,
    work_dir: &WorkDir,
    gc_roots: &GcRoots,
    image: ArchiveImage,
) -> Result<Loaded, LoadError> {
    let id = image.id;
    let manifest_digests = image.manifests.iter().map(|(digest, _)| *digest);
    let blob_digests: BTreeSet<Digest> =
        image.layers.iter().map(|layer| layer.blob).chain(manifest_digests).chain([id.0]).collect();
    let mut gc_roots = gc_roots.clone();
    gc_roots.images.insert(id);
    gc_roots.blobs.extend(&blob_digests);
    gc_roots.layers.extend(&image.document.diff_ids);
    store.protect_from_gc(work_dir, &gc_roots)?;
    for staged_layer in image.layers.iter().filter_map(|layer| layer.staged.as_ref()) {
        staged_layer.install_if_missing(store)?;
    }
    for (digest, bytes) in &image.manifests {
        store.put_blob_if_missing(work_dir, digest, bytes, false)?;
    }
    store.put_blob_if_missing(work_dir, &id.0, &image.config, true)?;
    let mut moved_names = Vec::new();
    for name in &image.names {
        moved_names.extend(
            store
                .lookup_image_id(name)?
                .filter(|previous_id| *previous_id != id)
                .map(|previous_id| (name.clone(), previous_id)),
        );
    }
    let manifest = image.manifests.last().map(|(digest, _)| *digest);
    let image_record =
        ImageRecord { manifest, blobs: blob_digests, layers: image.document.diff_ids, ..ImageRecord::default() };
    store.commit_image(&id, image_record, &image.names)?;
    Ok(Loaded { id, names: image.names, taken: moved_names })
}

/// Finds the requested images in a parsed archive.
struct ImageFinder<'a> {
    contents: ArchiveContents,
    platform: Option<&'a Platform>,
}

impl ImageFinder<'_> {
    fn find_images(mut self) -> Result<Vec<ArchiveImage>, LoadError> {
        let images = if self.contents.has_file(INDEX) {
            self.read_oci_layout()?
        } else if self.contents.has_file(DOCKER_MANIFEST) {
            self.read_docker_manifest()?
        } else if self.contents.has_file("repositories") {
            let reason = "it is in the format of docker before 1.10: save the image again with a current one";
            return Err(LoadError::NoImage { reason });
        } else {
            let reason = "it has neither an index.json nor a manifest.json (to load a file system archive, use 'skep \
                         import')";
            return Err(LoadError::NoImage { reason });
        };
        let Some(requested_platform) = self.platform else { return Ok(images) };
        let available_platforms: BTreeSet<String> =
            images.iter().map(|image| image.document.platform().to_string()).collect();
        let images: Vec<ArchiveImage> = images
            .into_iter()
            .filter(|image| requested_platform.can_run_image_for(&image.document.platform()))
            .collect();
        match images.is_empty() {
            false => Ok(images),
            true => Err(no_platform_error(requested_platform, available_platforms)),
        }
    }

    fn read_oci_layout(&mut self) -> Result<Vec<ArchiveImage>, LoadError> {
        let bytes = self.contents.load_document(INDEX)?;
        let index = Manifest::parse(&Digest::of(&bytes), &bytes).map_err(LoadError::Manifest)?;
        let Manifest::Index(entries) = index else {
            return Err(LoadError::NoImage { reason: "its index.json is not an image index" });
        };
        let selected_manifests = self.select_manifests(&entries);
        if selected_manifests.is_empty() {
            return Err(match entries.is_empty() {
                true => LoadError::NoImage { reason: "its index.json lists no manifests" },
                false => self.no_platform_error(entries.iter()),
            });
        }
        selected_manifests.into_iter().map(|(digest, names)| self.resolve_manifest(digest, names)).collect()
    }

    /// Selects one manifest per name from the top-level index.
    fn select_manifests(&self, entries: &[Descriptor]) -> BTreeMap<Digest, Vec<Reference>> {
        let mut by_name: BTreeMap<Option<Reference>, Vec<&Descriptor>> = BTreeMap::new();
        for entry in entries {
            by_name.entry(image_name_from_annotations(entry)).or_default().push(entry);
        }
        let mut names_by_manifest: BTreeMap<Digest, Vec<Reference>> = BTreeMap::new();
        for (name, candidate_entries) in by_name {
            match name {
                Some(name) => {
                    let chosen_digest =
                        self.choose_index_entry(&candidate_entries).map(|position| candidate_entries[position].digest);
                    chosen_digest
                        .into_iter()
                        .for_each(|digest| names_by_manifest.entry(digest).or_default().push(name.clone()));
                }
                None => candidate_entries.iter().filter(|entry| is_image_entry(entry)).for_each(|entry| {
                    names_by_manifest.entry(entry.digest).or_default();
                }),
            }
        }
        names_by_manifest
    }

    /// Picks the image index entry whose platform fits best, among those present in the archive. Falls back to any entry if none matches
    /// this host.
    fn choose_index_entry(&self, entries: &[&Descriptor]) -> Option<usize> {
        let is_present = |entry: &&Descriptor| self.contents.has_file(&blob_name(&entry.digest));
        let present_indexes: Vec<usize> =
            (0..entries.len()).filter(|position| is_present(&entries[*position])).collect();
        let available_platforms = || present_indexes.iter().map(|position| entries[*position].platform.as_ref());
        let best_match = match self.platform {
            Some(platform) => platform.choose_best_match(available_platforms()),
            None => Platform::host()
                .choose_best_match(available_platforms())
                .or_else(|| present_indexes.iter().position(|position| is_image_entry(entries[*position]))),
        };
        best_match.map(|position| present_indexes[position])
    }

    fn no_platform_error<'a>(&self, entries: impl Iterator<Item = &'a Descriptor>) -> LoadError {
        let available_platforms =
            entries.filter_map(|entry| entry.platform.as_ref()).map(Platform::to_string).collect();
        no_platform_error(&self.platform.cloned().unwrap_or_else(Platform::host), available_platforms)
    }

    /// Follows a digest through any nested indexes to an image.
    fn resolve_manifest(&mut self, digest: Digest, names: Vec<Reference>) -> Result<ArchiveImage, LoadError> {
        let mut next_digest = digest;
        let mut manifests = Vec::new();
        for _ in 0..INDEX_DEPTH_MAX {
            let bytes = self.contents.load_document(&blob_name(&next_digest))?;
            let parsed_manifest = Manifest::parse(&next_digest, &bytes).map_err(LoadError::Manifest)?;
            manifests.push((next_digest, bytes));
            match parsed_manifest {
                Manifest::Index(entries) => {
                    let entries: Vec<&Descriptor> = entries.iter().collect();
                    let Some(position) = self.choose_index_entry(&entries) else {
                        return Err(self.no_platform_error(entries.into_iter()));
                    };
                    next_digest = entries[position].digest;
                }
                Manifest::Image(image) => {
                    let config = blob_name(&image.config.digest);
                    let layers = image.layers.iter().map(|layer| blob_name(&layer.digest)).collect();
                    return self.assemble_image(names, manifests, &config, layers);
                }
            }
        }
        Err(LoadError::NoImage { reason: "its indexes are nested too deeply" })
    }

    fn read_docker_manifest(&mut self) -> Result<Vec<ArchiveImage>, LoadError> {
        let bytes = self.contents.load_document(DOCKER_MANIFEST)?;
        let malformed_error = |source| LoadError::Malformed { name: DOCKER_MANIFEST.into(), source };
        let entries: Vec<DockerEntry> = serde_json::from_slice(&bytes).map_err(malformed_error)?;
        let mut images = Vec::new();
        for entry in entries {
            let names = entry.repo_tags.iter().flatten().filter_map(|name| name.parse().ok());
            let names = names.filter(|name: &Reference| name.digest().is_none()).collect();
            images.push(self.assemble_image(names, Vec::new(), &entry.config, entry.layers.unwrap_or_default())?);
        }
        match images.is_empty() {
            false => Ok(images),
            true => Err(LoadError::NoImage { reason: "its manifest.json lists no images" }),
        }
    }

    fn assemble_image(
        &mut self,
        names: Vec<Reference>,
        manifests: Vec<(Digest, Vec<u8>)>,
        config_path: &str,
        layers: Vec<String>,
    ) -> Result<ArchiveImage, LoadError> {
        let bytes = self.contents.load_document(config_path)?;
        // Prefer the digest that the manifest uses, so that the image keeps the ID it had when it was saved.
        let id = ImageId(digest_from_name(config_path).unwrap_or_else(|| Digest::of(&bytes)));
        let config_document = ConfigDocument::parse(&id.0, &bytes).map_err(LoadError::Config)?;
        if layers.len() != config_document.diff_ids.len() {
            return Err(LoadError::LayerCount { layers: layers.len(), diff_ids: config_document.diff_ids.len() });
        }
        let mut loaded_layers = Vec::with_capacity(layers.len());
        for (name, expected_diff_id) in layers.iter().zip(&config_document.diff_ids) {
            let layer = self.contents.load_layer(name)?;
            if layer.diff_id != *expected_diff_id {
                let (name, expected_diff_id, actual_diff_id) = (name.clone(), *expected_diff_id, layer.diff_id);
                return Err(LoadError::WrongDiffId { name, expected: expected_diff_id, actual: actual_diff_id });
            }
            loaded_layers.push(layer);
        }
        Ok(ArchiveImage { id, names, manifests, config: bytes, document: config_document, layers: loaded_layers })
    }
}

/// The image name in an index entry's annotations. A bare tag is ignored because it names no repository.
fn image_name_from_annotations(entry: &Descriptor) -> Option<Reference> {
    let full_name = entry.annotations.get(NAME_ANNOTATION);
    let name = full_name.or_else(|| entry.annotations.get(TAG_ANNOTATION).filter(|name| name.contains([':', '/'])))?;
    name.parse().ok().filter(|name: &Reference| name.digest().is_none())
}

/// Whether the entry is an image. Attestations and signatures are listed next to images, with the OS `unknown` or with their subject.
fn is_image_entry(entry: &Descriptor) -> bool {
    entry.platform.as_ref().is_none_or(|platform| platform.os != "unknown")
        && !entry.annotations.contains_key("io.containerd.manifest.subject")
}

fn no_platform_error(requested_platform: &Platform, available_platforms: BTreeSet<String>) -> LoadError {
    let available_platforms = available_platforms.into_iter().collect::<Vec<_>>().join(", ");
    LoadError::NoPlatform { platform: requested_platform.to_string(), offered: available_platforms }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pull::NoProgress;

    /// Builds a tar archive, skipping files whose names are invalid in tar.
    fn archive<'a>(files: impl IntoIterator<Item = (&'a str, Vec<u8>)>) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(content.len() as u64);
            _ = archive.append_data(&mut header, name, content.as_slice());
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn signature_beside_an_image_in_the_index_is_skipped() {
        let layer = archive([("file", b"x".to_vec())]);
        let config = json!({"os": "linux", "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]}})
            .to_string()
            .into_bytes();
        let describe = |kind: &str, blob: &[u8]| json!({"mediaType": format!("application/vnd.{kind}"), "digest": Digest::of(blob), "size": blob.len()});
        let manifest_with = |layer: Value| {
            let manifest =
                json!({"schemaVersion": 2, "config": describe("oci.image.config.v1+json", &config), "layers": [layer]});
            manifest.to_string().into_bytes()
        };
        let manifests = [describe("oci.image.layer.v1.tar", &layer), describe("dev.sigstore.bundle.v0.3+json", b"{}")]
            .map(manifest_with);
        let mut entries = manifests.each_ref().map(|manifest| describe("oci.image.manifest.v1+json", manifest));
        entries[1]["annotations"] = json!({"io.containerd.manifest.subject": Digest::of(&manifests[0])});
        let index = json!({"schemaVersion": 2, "manifests": entries}).to_string().into_bytes();
        let blobs = [layer, config, b"{}".to_vec()].into_iter().chain(manifests);
        let files = Vec::from_iter(blobs.map(|blob| (format!("blobs/sha256/{}", Digest::of(&blob).hex()), blob)));
        let files = files.iter().map(|(name, blob)| (name.as_str(), blob.clone())).chain([(INDEX, index)]);
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        assert_eq!(load(&store, archive(files).as_slice(), None, None, &NoProgress).unwrap().len(), 1);
    }

    #[test]
    fn hostile_image_archive_documents_are_loaded_or_rejected() {
        let layer = archive([("file", b"x".to_vec())]);
        let valid = json!({
            "manifest.json": [{"Config": "config.json", "RepoTags": ["app:1"], "Layers": ["layer.tar"]}],
            "config.json": {"config": {"Cmd": ["x"]}, "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]}},
        });
        let count_loaded_images = |documents: &Value| {
            // A shared store would grow with each case, so that listing it would make the run time quadratic.
            let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
            let store = ImageStore::open(directory.path()).unwrap();
            let documents = documents.as_object().into_iter().flatten();
            let documents = documents.map(|(name, document)| (name.as_str(), document.to_string().into_bytes()));
            let archive = archive(documents.chain([("layer.tar", layer.clone())]));
            let loaded = load(&store, archive.as_slice(), None, None, &NoProgress).unwrap_or_default();
            let stored = store.list().unwrap();
            assert!(loaded.iter().all(|image| stored.iter().any(|stored| stored.id == image.id)), "{loaded:?}");
            loaded.len()
        };
        assert_eq!(count_loaded_images(&valid), 1);
        skep_test_support::fuzz_json::each(&valid, |documents| {
            count_loaded_images(&documents);
        });
    }
}
