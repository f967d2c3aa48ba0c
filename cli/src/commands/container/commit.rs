//! `commit`: creates an image from a container's changes.

use anyhow::{Result, bail};
use skep_engine::host::images::CommitContainer;

use crate::args::container::Commit;
use crate::context::Node;
use crate::format::output;

/// Implements `skep commit`.
pub(crate) fn commit_container(node: &Node, args: &Commit) -> Result<i32> {
    if args.no_pause && args.pause.is_some() {
        bail!("conflicting options: --no-pause and --pause cannot be used together");
    }
    let request = CommitContainer {
        container: args.container.clone(),
        reference: args.image.as_deref().map(str::parse).transpose()?,
        author: args.author.clone().unwrap_or_default(),
        comment: args.message.clone().unwrap_or_default(),
        changes: args.change.clone(),
        no_pause: args.no_pause || args.pause == Some(false),
        ..CommitContainer::default()
    };
    output::print_line(node.engine().commit_container(&request)?)?;
    Ok(0)
}
