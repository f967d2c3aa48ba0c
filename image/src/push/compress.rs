//! Compresses uncompressed layers with gzip before a push. The store keeps the compressed blob from then on.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;

use super::PushError;
use crate::digest::{Digest, Hasher, ImageId};
use crate::export::{ExportManifest, is_uncompressed};
use crate::store::{ImageStore, IoContext, StoreError, WorkDir};

const BUFFER_BYTES: usize = 256 << 10;

/// Compresses the image for pushing. Content that came from a registry is left unchanged.
pub(super) fn compress_for_push(store: &ImageStore, id: &ImageId) -> Result<ExportManifest, PushError> {
    let image = store.image(id)?;
    let export_manifest = ExportManifest::for_image(store, &image)?;
    if !image.repo_digests.is_empty() || !export_manifest.layers.iter().any(is_uncompressed) {
        return Ok(export_manifest);
    }
    store.remove_stale_work_dirs()?;
    let work_dir = store.create_work_dir()?;
    for layer in &image.layers {
        let blob = store.layer_blob_digest(&layer.diff_id);
        // An uncompressed archive's digest equals its layer's diff ID.
        if blob == Some(layer.diff_id) {
            compress_layer(store, &work_dir, &layer.diff_id)?;
        }
    }
    Ok(ExportManifest::from_stored_layers(store, &image)?)
}

fn compress_layer(store: &ImageStore, work_dir: &WorkDir, diff_id: &Digest) -> Result<(), PushError> {
    let (source, target) = (store.blob_path(diff_id), work_dir.path().join(diff_id.hex()));
    let mut uncompressed_file = File::open(&source).during("open", &source)?;
    let file = File::create(&target).during("create", &target)?;
    let output = BufWriter::with_capacity(BUFFER_BYTES, HashingWriter { file, hasher: Hasher::new() });
    let mut encoder = GzEncoder::new(output, Compression::default());
    let mut hasher = Hasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = uncompressed_file.read(&mut buffer).during("read", &source)?;
        if count == 0 {
            break;
        }
        hasher.update(&buffer[..count]);
        encoder.write_all(&buffer[..count]).map_err(PushError::Compress)?;
    }
    let actual_digest = hasher.finish();
    if actual_digest != *diff_id {
        return Err(StoreError::DamagedBlob { expected: *diff_id, actual: actual_digest }.into());
    }
    let output = encoder.finish().map_err(PushError::Compress)?;
    let output = output.into_inner().map_err(|error| PushError::Compress(error.into_error()))?;
    Ok(store.replace_layer_archive(diff_id, output.hasher.finish(), &target)?)
}

struct HashingWriter {
    file: File,
    hasher: Hasher,
}

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
