//! Builds with BuildKit into this host's image store.

use std::io::Read;

use skep_builder::{BuildImage, BuildProgress};
use skep_buildkit::{BuildKit, BuildResult, BuildSession, ImageLoader};
use skep_image::{ImageId, NoProgress, Reference};

use super::LoadImages;
use crate::engine::Engine;
use crate::error::Result;

impl ImageLoader for Engine {
    fn load_built_image(&self, archive: &mut dyn Read, names: &[Reference]) -> Result<Option<ImageId>> {
        let request = LoadImages { names: Some(names.to_vec()), ..LoadImages::default() };
        Ok(self.load_images(&request, archive, &NoProgress)?.first().map(|loaded_image| loaded_image.id))
    }
}

impl Engine {
    /// Builds an image with `server`, and calls `progress` for every step. Dropping the future cancels the build.
    ///
    /// # Errors
    /// Same errors as [`BuildKit::build`].
    pub async fn build_with_buildkit(
        &self,
        server: &BuildKit,
        request: BuildImage,
        build: BuildSession,
        progress: &(dyn Fn(BuildProgress) + Sync),
    ) -> Result<BuildResult> {
        self.require_root()?;
        server.build(self.clone(), request, build, progress).await
    }
}
