//! `image distribution`: shows which nodes have each service image.

use anyhow::Result;
use serde_json::{Value, json};
use skep_engine::host::images::Distribution;

use crate::args::image::Distribution as Flags;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::List;

/// Implements `skep image distribution`.
pub(crate) fn print_image_distribution(node: &Node, args: &Flags) -> Result<i32> {
    let images = context::block_on(async { Ok(node.engine().swarm().await?.image_distribution().await?) })?;
    let rows = images.iter().map(|image| distribution_table_row(image, args.no_trunc)).collect();
    let columns = [("IMAGE", "Image"), ("DIGEST", "Digest"), ("NODES", "Nodes"), ("ON ITS WAY TO", "Coming")];
    List { columns: &columns, extra_columns: &[], rows }.print(args.format.as_deref(), None)?;
    Ok(0)
}

fn distribution_table_row(image: &Distribution, no_trunc: bool) -> Value {
    json!({
        "Image": image.image,
        "Digest": if no_trunc { &image.digest } else { human::short_id(&image.digest) },
        "Nodes": image.nodes.join(", "),
        "Coming": image.coming.join(", "),
    })
}
