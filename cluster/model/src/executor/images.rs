//! The executor's interface for sharing image blobs between nodes. Digests are written as in manifests: `sha256:…`.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use skep_cluster_api::{ServiceImages, TellImagesRequest};

use super::ExecutorError;

/// The local images that this node can serve to other nodes.
#[async_trait]
pub trait ImageShelf: Send + Sync + 'static {
    /// The local images to report to the leader.
    async fn images(&self) -> TellImagesRequest;

    /// Copies an image that no registry has from the other nodes.
    async fn fetch_unpublished(&self, _image: &str) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Streams a manifest, config or layer of an image. If the image is still being pulled, waits for it and sends
    /// occasional empty chunks to signal progress.
    fn part(&self, image: &str, digest: &str) -> BoxStream<'static, Result<Bytes, ExecutorError>>;
}

/// Finds other nodes from which to fetch an image.
#[async_trait]
pub trait ImagePeers: Send + Sync + 'static {
    /// The nodes that have an image or are fetching it, best first. Empty if the registry should be used.
    async fn seek(&self, image: &str) -> Vec<Arc<dyn ImagePeer>>;

    /// Finds peers like [`Self::seek`], but also reports unreachable nodes that have the image.
    async fn sources(&self, image: &str, _effort: Effort) -> ImageSources {
        ImageSources { peers: self.seek(image).await, ..ImageSources::default() }
    }

    /// Asks the leader for the images that services use or can be rolled back to. The answer is never cached.
    async fn list_service_images(&self) -> Result<ServiceImages, ExecutorError> {
        Err(ExecutorError::Fatal("this node cannot ask the leader which images services use".to_owned()))
    }
}

/// How hard to try to reach the nodes that have an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// The registry may have the image too, so try each node once and skip those that timed out recently.
    Quick,
    /// Used after a pull from the registry has failed. Tries every node that has the image, and keeps retrying long enough for a node's
    /// agent to restart.
    LastResort,
}

/// The nodes that have an image.
#[derive(Debug, Default)]
pub struct ImageSources {
    /// The connected peers, best first.
    pub peers: Vec<Arc<dyn ImagePeer>>,
    /// One message for each node that has the image but is unreachable, with the node's name and the reason.
    pub unreachable: Vec<String>,
    /// Whether no registry is known to have the image.
    pub is_unpublished: bool,
}

/// Another node that may have an image.
pub trait ImagePeer: Debug + Send + Sync + 'static {
    /// Streams an image blob from the peer node, which serves it with [`ImageShelf::part`]. **The data is not verified against the
    /// digest.** The stream ends with an error after an idle timeout.
    fn part(&self, digest: &str) -> BoxStream<'static, io::Result<Bytes>>;
}
