//! Reads and writes content-addressed blobs. Only small ones (manifests and configs) are held in memory.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use super::ImageStore;
use super::error::{IoContext, StoreError};
use super::lease::WorkDir;
use crate::digest::Digest;

impl ImageStore {
    /// Reads and verifies a blob; `None` if it does not exist.
    pub(crate) fn read_blob(&self, digest: &Digest, bytes_max: u64) -> Result<Option<Vec<u8>>, StoreError> {
        let path = self.blob_path(digest);
        let Some(file) = self.open_blob(digest)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.take(bytes_max + 1).read_to_end(&mut bytes).during("read", &path)?;
        verify_digest(digest, &bytes)?;
        Ok(Some(bytes))
    }

    /// Opens a raw blob for serving or unpacking; `None` if it is missing.
    ///
    /// # Errors
    /// The blob exists but cannot be opened.
    pub(crate) fn open_blob(&self, digest: &Digest) -> Result<Option<File>, StoreError> {
        let path = self.blob_path(digest);
        match File::open(&path) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).during("open", &path),
        }
    }

    /// Whether a blob of this size exists. A manifest's size cannot be trusted, so a blob of another size stays until
    /// verified bytes replace it.
    pub(crate) fn has_blob(&self, digest: &Digest, size: u64) -> bool {
        fs::metadata(self.blob_path(digest)).is_ok_and(|metadata| metadata.len() == size)
    }

    /// Stores bytes under their digest unless the blob exists. Bytes with a different digest are rejected, as they
    /// would replace a good blob.
    pub(crate) fn put_blob_if_missing(
        &self,
        work_dir: &WorkDir,
        digest: &Digest,
        bytes: &[u8],
        is_durable: bool,
    ) -> Result<(), StoreError> {
        if self.has_blob(digest, bytes.len() as u64) {
            return Ok(());
        }
        verify_digest(digest, bytes)?;
        let temp_path = work_dir.path().join(format!("small-{}", digest.hex()));
        fs::write(&temp_path, bytes).during("write", &temp_path)?;
        self.move_file_into_blobs(digest, &temp_path, is_durable)
    }

    /// Renames a verified file into the blob store. Without `is_durable` it can be lost on power failure; it is verified
    /// on each use and fetched again if damaged.
    pub(crate) fn move_file_into_blobs(
        &self,
        digest: &Digest,
        file: &Path,
        is_durable: bool,
    ) -> Result<(), StoreError> {
        let path = self.blob_path(digest);
        if is_durable {
            File::open(file).and_then(|file| file.sync_all()).during("sync", file)?;
        }
        fs::rename(file, &path).during("create", &path)
    }

    /// Removes a blob that does not match its digest.
    pub(crate) fn remove_damaged_blob(&self, digest: &Digest) -> Result<(), StoreError> {
        let path = self.blob_path(digest);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).during("remove", &path),
            _ => Ok(()),
        }
    }
}

fn verify_digest(digest: &Digest, bytes: &[u8]) -> Result<(), StoreError> {
    let actual_digest = digest.digest_with_same_algorithm(bytes);
    if actual_digest == *digest {
        Ok(())
    } else {
        Err(StoreError::DamagedBlob { expected: *digest, actual: actual_digest })
    }
}
