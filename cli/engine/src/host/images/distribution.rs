//! Which nodes of the swarm have the images of its services.

use serde::Serialize;

use crate::client::Swarm;
use crate::error::Result;

/// An image that services are pinned to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Distribution {
    /// The image reference that the services use.
    pub image: String,
    /// The digest of the image's manifest or index.
    pub digest: String,
    /// Host names of the nodes that have the image.
    pub nodes: Vec<String>,
    /// Host names of the nodes that are pulling the image.
    pub coming: Vec<String>,
}

impl Swarm {
    /// The images of services, each with the nodes that have it. The data lags by a few seconds.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a swarm manager.
    pub async fn image_distribution(&self) -> Result<Vec<Distribution>> {
        let images = self.client().list_images().await?.into_iter();
        let to_distribution = |image: skep_cluster_api::ImagePlaces| Distribution {
            image: image.name,
            digest: image.digest,
            nodes: image.here,
            coming: image.coming,
        };
        Ok(images.map(to_distribution).collect())
    }
}
