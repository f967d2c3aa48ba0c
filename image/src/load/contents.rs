//! Reads the files of an image archive in one pass: documents into memory, layers unpacked into a staging directory.
//!
//! The files arrive from a pipe in any order, and the index that assigns them to images may come last. So every file
//! that is itself an archive is staged as it is read; whatever no image needs is removed with the work directory.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};
use std::sync::Arc;

use super::LoadError;
use crate::config::CONFIG_BYTES_MAX;
use crate::digest::Digest;
use crate::pull::{LayerEvent, Progress};
use crate::stage::{Incoming, StageError, Staged, stage};
use crate::store::{Holds, ImageStore, Work};
use crate::unpack::{Files, ListedFile, UnpackError, is_archive};

/// Where an OCI layout keeps its blobs.
pub(super) const BLOBS: &str = "blobs/";
/// The names of all files and all documents together, each as often as it is asked for, in bytes.
const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
const LINKS_MAX: usize = 8;
const HEADER_BYTES: u64 = 512;
const PROGRESS_BYTES: u64 = 1 << 20;

/// The name of a blob's file in an OCI layout.
pub(crate) fn blob_name(digest: &Digest) -> String {
    format!("{BLOBS}{}/{}", digest.algorithm(), digest.hex())
}

/// The digest that a file is called by, if it is a blob's.
pub(super) fn digest_in(name: &str) -> Option<Digest> {
    name.trim_start_matches("./").strip_prefix(BLOBS)?.replacen('/', ":", 1).parse().ok()
}

/// Rejects a file whose digest differs from the one in its name. A link can put any file in a blob's place.
fn check(name: &str, digest_like: impl FnOnce(&Digest) -> Digest) -> Result<(), LoadError> {
    match digest_in(name).map(|claimed| (claimed, digest_like(&claimed))) {
        Some((claimed, actual)) if claimed != actual => Err(LoadError::WrongDigest { name: name.to_owned(), actual }),
        _ => Ok(()),
    }
}

/// A file of the archive.
enum Content {
    Document(Vec<u8>),
    Layer(Layer),
    Link(String),
    /// It is damaged or cannot be unpacked, which is an error only if an image needs it.
    Refused(LoadError),
}

/// A layer of the archive.
#[derive(Clone)]
pub(super) struct Layer {
    pub(super) diff_id: Digest,
    pub(super) blob: Digest,
    /// `None` if the store had it.
    pub(super) staged: Option<Arc<Staged>>,
}

/// The files by name.
#[derive(Default)]
pub(super) struct Contents {
    files: BTreeMap<String, Content>,
    documents_bytes: usize,
}

/// The state of reading one archive.
pub(super) struct Reader<'a> {
    pub(super) store: &'a ImageStore,
    pub(super) work: &'a Work,
    pub(super) progress: &'a dyn Progress,
    /// What the store had, and must keep.
    pub(super) held: Holds,
    /// The layers of the store, by the blobs that they were unpacked from.
    pub(super) known: BTreeMap<Digest, Digest>,
    /// How many layers were staged: each has a directory of its own, whatever the archive calls it.
    pub(super) staged: usize,
}

impl Reader<'_> {
    pub(super) fn read(&mut self, archive: impl BufRead) -> Result<Contents, LoadError> {
        let mut files = Files::new(archive);
        let mut contents = Contents::default();
        while let Some(file) = files.next().map_err(LoadError::Archive)? {
            contents.count(file.name.len() + file.target.as_ref().map_or(0, String::len))?;
            let content = self.content(&mut files, &file, &mut contents)?;
            contents.files.insert(file.name, content);
        }
        Ok(contents)
    }

    fn content(
        &mut self,
        data: &mut impl Read,
        file: &ListedFile,
        contents: &mut Contents,
    ) -> Result<Content, LoadError> {
        if let Some(target) = &file.target {
            return Ok(Content::Link(target.clone()));
        }
        let claimed = digest_in(&file.name);
        if let Some(blob) = claimed
            && let Some(layer) = self.known_layer(blob)?
        {
            return Ok(Content::Layer(layer));
        }
        let mut start = Vec::new();
        data.by_ref().take(HEADER_BYTES).read_to_end(&mut start).map_err(LoadError::Read)?;
        if file.size > 0 && (is_archive(&start) || file.size > CONFIG_BYTES_MAX) {
            return self.layer(start.chain(data), file, claimed);
        }
        data.read_to_end(&mut start).map_err(LoadError::Read)?;
        contents.count(start.len())?;
        Ok(match check(&file.name, |claimed| claimed.of_same_kind(&start)) {
            Ok(()) => Content::Document(start),
            Err(error) => Content::Refused(error),
        })
    }

    /// A layer that the store has, by the digest of its blob; a plain one's is its diff id.
    fn known_layer(&mut self, blob: Digest) -> Result<Option<Layer>, LoadError> {
        let diff_id = self.known.get(&blob).copied().unwrap_or(blob);
        // Held first, so that it is still there afterwards if it is now.
        if !self.held.layers.contains(&diff_id) && self.store.has_layer(&diff_id)? {
            self.held.layers.insert(diff_id);
            self.store.hold(self.work, &self.held)?;
        }
        // One whose own archive is lost is made whole by this one.
        let is_whole = self.store.has_layer(&diff_id)? && self.store.has_archive(&diff_id);
        let is_here = is_whole && self.held.layers.contains(&diff_id);
        Ok(is_here.then_some(Layer { diff_id, blob, staged: None }))
    }

    fn layer(&mut self, data: impl Read, file: &ListedFile, claimed: Option<Digest>) -> Result<Content, LoadError> {
        self.staged += 1;
        let number = self.staged;
        let [copy, directory] = ["blob", "layer"].map(|name| self.work.path().join(format!("{name}-{number}")));
        let shown = claimed.unwrap_or_else(|| shown_name(&file.name));
        let tell = |current| self.progress.layer(&shown, LayerEvent::Loading { current, total: file.size });
        let data = Told { data, read: 0, told: 0, tell };
        let mut incoming = Incoming::new(data, Some(&copy), claimed.as_ref(), Arc::default())?.eager();
        match stage(&mut incoming, &directory) {
            Ok(staged) => {
                self.progress.layer(&shown, LayerEvent::Loading { current: file.size, total: file.size });
                let Staged { diff_id, blob, .. } = staged;
                Ok(Content::Layer(Layer { diff_id, blob, staged: Some(Arc::new(staged)) }))
            }
            Err(error @ (StageError::Read(_) | StageError::Store(_))) => Err(LoadError::of_layer(&file.name, error)),
            Err(error) => Ok(Content::Refused(LoadError::of_layer(&file.name, error))),
        }
    }
}

/// Old archives name a layer's directory by 64 digits, which serve to show it as well as any.
fn shown_name(name: &str) -> Digest {
    let directory = name.split('/').next().unwrap_or_default();
    Digest::from_hex(directory).unwrap_or_else(|| Digest::of(name.as_bytes()))
}

impl Contents {
    pub(super) fn has(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// Counts what is kept in memory.
    fn count(&mut self, bytes: usize) -> Result<(), LoadError> {
        self.documents_bytes += bytes;
        if self.documents_bytes <= DOCUMENTS_BYTES_MAX {
            return Ok(());
        }
        let reason = format!("its documents and names have more than {DOCUMENTS_BYTES_MAX} bytes");
        Err(LoadError::Archive(UnpackError::Limit { reason }))
    }

    pub(super) fn document(&mut self, name: &str) -> Result<Vec<u8>, LoadError> {
        let found = self.resolve(name);
        let bytes = match self.files.get(&found) {
            Some(Content::Document(bytes)) => bytes.clone(),
            _ => return Err(self.refusal(found)),
        };
        // A short archive can name a long document for each of thousands of images.
        self.count(bytes.len())?;
        check(name, |claimed| claimed.of_same_kind(&bytes))?;
        Ok(bytes)
    }

    pub(super) fn layer(&mut self, name: &str) -> Result<Layer, LoadError> {
        let found = self.resolve(name);
        let layer = match self.files.get(&found) {
            Some(Content::Layer(layer)) => layer.clone(),
            _ => return Err(self.refusal(found)),
        };
        check(name, |_| layer.blob)?;
        Ok(layer)
    }

    /// Follows links: `docker save` wrote one for a layer that it had written already.
    fn resolve(&self, name: &str) -> String {
        let mut name = name.trim_start_matches("./");
        for _ in 0..LINKS_MAX {
            match self.files.get(name) {
                Some(Content::Link(target)) => name = target,
                _ => break,
            }
        }
        name.to_owned()
    }

    fn refusal(&mut self, name: String) -> LoadError {
        match self.files.remove(&name) {
            Some(Content::Refused(error)) => error,
            _ => LoadError::Missing { name },
        }
    }
}

/// A stream that tells how much of it was read.
struct Told<R, F> {
    data: R,
    read: u64,
    told: u64,
    tell: F,
}

impl<R: Read, F: Fn(u64)> Read for Told<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.data.read(buffer)?;
        self.read += count as u64;
        if self.read - self.told >= PROGRESS_BYTES {
            self.told = self.read;
            (self.tell)(self.read);
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_counts_as_often_as_it_is_asked_for() {
        let mut contents = Contents::default();
        contents.files.insert("config".to_owned(), Content::Document(vec![0; 1 << 20]));
        let had = (0..1000).take_while(|_| contents.document("config").is_ok()).count();
        assert_eq!(had << 20, DOCUMENTS_BYTES_MAX);
    }
}
