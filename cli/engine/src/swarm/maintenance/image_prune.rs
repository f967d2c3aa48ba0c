//! `image prune` on one host, which keeps the images that the swarm's services and rollbacks need.

use std::time::Duration;

use skep_cluster_api::ListReleaseImagesRequest;
use skep_worker::ServiceImages;

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::images::{PruneImages, PrunedImages};

/// How long an image prune waits for the managers to list the images to keep. The timeout is short because the managers may be unresponsive
/// due to the full disk that the prune is meant to free.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Engine {
    /// Removes images that no container uses. In a swarm, it keeps those of the services and of the stacks' recent releases. Also returns
    /// a warning if the managers could not say which those are.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn prune_images(&self, request: &PruneImages) -> Result<(PrunedImages, Option<String>)> {
        request.all()?;
        let (names, warning) = match self.is_in_swarm().then(|| self.fetch_release_images()) {
            Some(Ok(names)) => (names, None),
            Some(Err(error)) => {
                let warning = format!(
                    "cannot ask which images stack releases need, so all deployed images that did not come from a \
                     registry are kept: {}",
                    chain_of(&error)
                );
                (self.list_locally_pinned_images()?, Some(warning))
            }
            None => (Vec::new(), None),
        };
        let protected_images = ServiceImages::parse(&names);
        let prune_result = match names.is_empty() {
            true => self.prune_images_except(request, None),
            false => self.prune_images_except(request, Some(&|image| protected_images.contains(image))),
        };
        Ok((prune_result?, warning))
    }

    /// Fetches the images that the swarm needs. It uses a separate thread, because the caller may be inside an async runtime.
    fn fetch_release_images(&self) -> Result<Vec<String>> {
        let unavailable_error = |cause: &dyn std::fmt::Display| Error::new(ErrorKind::Unavailable, cause.to_string());
        let fetch_images = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|io_error| unavailable_error(&io_error))?;
            let list_request = async {
                Ok(self.connect_to_local_agent().await?.list_release_images(ListReleaseImagesRequest {}).await?.images)
            };
            let response = runtime.block_on(async { tokio::time::timeout(LOOKUP_TIMEOUT, list_request).await });
            response.map_err(|_| unavailable_error(&"the managers do not answer"))?
        };
        std::thread::scope(|scope| {
            let fetch_thread = std::thread::Builder::new()
                .spawn_scoped(scope, fetch_images)
                .map_err(|io_error| unavailable_error(&io_error))?;
            fetch_thread.join().map_err(|_| unavailable_error(&"the lookup has panicked"))?
        })
    }

    /// The IDs of the images whose digest was pinned locally by a deploy instead of coming from a registry.
    fn list_locally_pinned_images(&self) -> Result<Vec<String>> {
        let (runtime, mut pinned_image_ids) = (self.runtime()?, Vec::new());
        for image in runtime.images().list()? {
            for name in &image.repo_digests {
                if !runtime.images().is_from_registry(name)? {
                    pinned_image_ids.push(image.id.to_string());
                }
            }
        }
        Ok(pinned_image_ids)
    }
}
