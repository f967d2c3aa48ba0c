//! The public image and layer types that the store returns.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::config::{HistoryEntry, ImageConfig};
use crate::digest::{Digest, ImageId};
use crate::platform::Platform;
use crate::reference::Reference;

/// An image that is on disk, complete and unpacked.
#[derive(Debug, Clone)]
pub struct Image {
    /// The digest of the image's config.
    pub id: ImageId,
    /// The image's tagged references, sorted.
    pub references: Vec<Reference>,
    /// The image's digest references, sorted. Each has the digest of the manifest or index that was pulled.
    pub repo_digests: Vec<Reference>,
    /// The digest of the image's manifest, if the image came from a registry.
    pub manifest: Option<Digest>,
    /// The image that this image was committed from, if that parent is still in the store.
    pub parent: Option<ImageId>,
    /// The architecture, as a GOARCH name.
    pub architecture: String,
    /// The operating system, as a GOOS name.
    pub os: String,
    /// Variant of the architecture.
    pub variant: Option<String>,
    /// Additional platforms for which the pulled image indexes list this image. Builders sometimes omit them from the config.
    pub listed_for: BTreeSet<Platform>,
    /// When the image was built.
    pub created: Option<jiff::Timestamp>,
    /// The author stated in the config.
    pub author: Option<String>,
    /// The defaults for containers of this image.
    pub config: ImageConfig,
    /// The image's build history.
    pub history: Vec<HistoryEntry>,
    /// The unpacked size of all its layers, in bytes.
    pub size: u64,
    /// The image's layers, bottom first.
    pub layers: Vec<Layer>,
    pub(crate) links: PathBuf,
}

/// One layer of an image, unpacked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
    /// The unpacked size of its files, in bytes.
    pub size: u64,
    /// The unpacked tree, with whiteouts in overlayfs format.
    pub path: PathBuf,
    pub(crate) link: String,
}

impl Image {
    /// Returns the working directory for the overlay mount, and the `lowerdir` entries relative to it, topmost first.
    ///
    /// The entries are short names because all options of mount(2) together must fit into one page. An image without layers has no entries.
    /// The caller must then use an empty directory, because overlayfs needs at least one lower directory.
    #[must_use]
    pub fn overlay_lowers(&self) -> (PathBuf, Vec<String>) {
        (self.links.clone(), overlay_lowers(&self.layers))
    }
}

/// The short names of layers that are given bottom first, in the order of `lowerdir`.
#[must_use]
pub fn overlay_lowers(layers: &[Layer]) -> Vec<String> {
    let mut names: Vec<String> = Vec::with_capacity(layers.len());
    for layer in layers.iter().rev() {
        // overlayfs refuses a directory named twice; the upper of two equal layers hides the lower.
        if !names.contains(&layer.link) {
            names.push(layer.link.clone());
        }
    }
    names
}

/// A container that uses an image, as reported to [`crate::ImageStore::remove`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUser {
    /// The container's id.
    pub container: String,
    /// Whether the container is running.
    pub running: bool,
}

/// One line of the output of `rmi`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removed {
    /// An image reference (a tag or digest name) was removed from an image.
    Untagged(String),
    /// An image or a layer was removed.
    Deleted(String),
}

impl std::fmt::Display for Removed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Removed::Untagged(name) => write!(formatter, "Untagged: {name}"),
            Removed::Deleted(id) => write!(formatter, "Deleted: {id}"),
        }
    }
}
