//! `image inspect`.

use anyhow::Result;
use serde_json::Value;
use skep_engine::host::images::PlatformChoice;

use crate::args::image::Inspect;
use crate::commands::inspect::print_objects;
use crate::context::Node;

/// Implements `skep image inspect`.
pub(crate) fn inspect_images(node: &Node, args: &Inspect) -> Result<i32> {
    node.runtime()?;
    let platform = PlatformChoice::read(args.platform.as_deref())?;
    print_objects(&args.images, args.format.as_deref(), |name| inspect_json(node, name, &platform))
}

/// An image as Docker's inspect JSON.
pub(crate) fn inspect_json(node: &Node, name: &str, platform: &PlatformChoice) -> Result<Value> {
    Ok(serde_json::to_value(node.engine().inspect_image(name, platform)?)?)
}
