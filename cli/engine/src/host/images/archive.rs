//! `GET /images/get` and `POST /images/load`: saves images to a tar archive and loads them from one.

use std::io::{Read, Write};

use serde::{Deserialize, Serialize};
use skep_image::{Digest, Loaded, Progress, Reference, SavedImage};

use super::PlatformChoice;
use super::compressed::decompress_if_compressed;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// Which images are saved.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SaveImages {
    /// Image names or IDs. A name without a tag selects all tags of its repository.
    pub names: Vec<String>,
    /// The required platform.
    pub platform: Option<String>,
}

/// Which images of an archive are loaded.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadImages {
    /// Load only images for this platform.
    pub platform: Option<String>,
    /// The names that loaded images may get in the local store; defaults to all names in the archive.
    pub names: Option<Vec<Reference>>,
}

impl Engine {
    /// Writes images into a tar archive, an OCI layout that docker loads, too. Blocks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if an image does not exist. Also fails if the archive cannot be written.
    pub fn save_images(&self, request: &SaveImages, output: impl Write) -> Result<()> {
        self.save_images_without_layers(request, &[], output)
    }

    /// As [`Self::save_images`], but leaves out the layers with these diff IDs, for a receiver that has them.
    ///
    /// # Errors
    /// Same errors as [`Self::save_images`].
    pub fn save_images_without_layers(
        &self,
        request: &SaveImages,
        omitted_layers: &[Digest],
        output: impl Write,
    ) -> Result<()> {
        let platform = PlatformChoice::read(request.platform.as_deref())?;
        let runtime = self.runtime()?;
        let mut images = Vec::new();
        for name in &request.names {
            images.extend(SavedImage::find(runtime.images(), name)?);
            images.iter().try_for_each(|saved_image| platform.require_requested_platform(name, &saved_image.image))?;
        }
        skep_image::save_without_layers(runtime.images(), &images, omitted_layers, output)?;
        for SavedImage { image, .. } in &images {
            let id = image.id.to_string();
            runtime.journal().record_image_event("save", &id, &id, &image.config.labels);
        }
        Ok(())
    }

    /// Loads the images of an archive and reports each layer to `progress`. Blocks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the input is not an image archive, or is corrupt.
    pub fn load_images(
        &self,
        request: &LoadImages,
        archive: impl Read,
        progress: &dyn Progress,
    ) -> Result<Vec<Loaded>> {
        let platform = PlatformChoice::read(request.platform.as_deref())?;
        let runtime = self.runtime()?;
        let (archive, is_decompressed) = decompress_if_compressed(archive).map_err(Error::pipe)?;
        let names = request.names.as_deref();
        let loaded_images =
            skep_image::load_stream(runtime.images(), archive, is_decompressed, platform.0.as_ref(), names, progress)?;
        for Loaded { id, .. } in &loaded_images {
            // The image may have been removed meanwhile.
            if let Ok(image) = runtime.images().image(id) {
                runtime.journal().record_image_event("load", &id.to_string(), &id.to_string(), &image.config.labels);
            }
        }
        Ok(loaded_images)
    }
}
