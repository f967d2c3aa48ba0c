//! `import`: creates an image from a filesystem tarball.

use std::fs::File;
use std::io;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use skep_engine::host::images::{ImportImage, PlatformChoice};
use skep_image::{NoProgress, RegistrySettings};

use crate::args::image::Import;
use crate::context::{self, Node};
use crate::format::output;

/// Implements `skep import`.
pub(crate) fn import_image(node: &Node, args: &Import) -> Result<i32> {
    let request = ImportImage {
        reference: args.image.as_deref().map(str::parse).transpose()?,
        message: args.message.clone().unwrap_or_default(),
        changes: args.change.clone(),
        platform: PlatformChoice::read(args.platform.as_deref())?,
    };
    let engine = node.engine();
    let image_id = match args.source.as_str() {
        "-" => engine.import_image(&request, &mut io::stdin().lock())?,
        url if url.starts_with("https://") || url.starts_with("http://") => {
            let settings = RegistrySettings::for_environment(&context::registry_environment());
            let import_future = engine.import_image_from(url, &request, &settings, Arc::new(NoProgress));
            context::block_on(async { Ok(import_future.await?) })?
        }
        path => {
            let mut file = File::open(path).with_context(|| format!("cannot open {path}"))?;
            engine.import_image(&request, &mut file)?
        }
    };
    output::print_line(image_id)?;
    Ok(0)
}
