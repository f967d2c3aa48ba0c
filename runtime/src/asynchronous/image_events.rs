//! Records pulls and removals of images in the event journal.

use futures::future::BoxFuture;
use skep_common::blocking::try_blocking;
use skep_image::{Image, Progress, PullError, PullOptions, Pulled, Reference, Removed};

use crate::Runtime;
use crate::kernel::process::now;

/// Pulls an image and logs a `pull` event. The future is boxed so that it is compiled only in this crate.
///
/// # Errors
/// Same errors as [`skep_image::pull`].
pub fn pull_and_log_event<'a>(
    runtime: &'a Runtime,
    reference: &'a Reference,
    options: &'a PullOptions,
    progress: &'a dyn Progress,
) -> BoxFuture<'a, Result<Pulled, PullError>> {
    Box::pin(async move {
        let pulled_image = skep_image::pull(runtime.images(), reference, options, progress).await?;
        let (runtime, reference, id) = (runtime.clone(), reference.clone(), pulled_image.id);
        let log_result = try_blocking(move || {
            let labels = runtime.images().image(&id)?.config.labels;
            runtime.journal().record_image_event(
                "pull",
                &reference.familiar_reference(),
                &reference.familiar_name(),
                &labels,
            );
            // Only tags need the time of the last check, because a reference by digest never becomes stale.
            if reference.digest().is_none() {
                runtime.images().set_last_checked_at(&id, now())?;
            }
            Ok(())
        });
        // Ignore errors, because the image may have been removed since it was pulled.
        log_result.await.ok();
        Ok(pulled_image)
    })
}

/// Writes `untag` and `delete` events to the journal for the removed images that are in `known_images`.
pub fn log_removal_events(runtime: &Runtime, known_images: &[Image], removed: &[Removed]) {
    for removed in removed {
        let (action, image) = match removed {
            Removed::Untagged(name) => ("untag", known_images.iter().find(|image| has_reference(image, name))),
            // Layers are deleted too, but produce no events.
            Removed::Deleted(id) => ("delete", known_images.iter().find(|image| image.id.to_string() == *id)),
        };
        if let Some(image) = image {
            let id = image.id.to_string();
            runtime.journal().record_image_event(action, &id, &id, &image.config.labels);
        }
    }
}

fn has_reference(image: &Image, name: &str) -> bool {
    image.references.iter().chain(&image.repo_digests).any(|reference| reference.familiar_reference() == name)
}
