//! The `builder build` and `builder prune` commands.

use anyhow::Result;

use super::container::prune::{confirmed, total};
use super::image;
use crate::args::build::{Command, Prune};
use crate::args::image::Command as OfImage;
use crate::context::Node;
use crate::parse::filter;

/// Runs the command that was asked for.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Build(args) => image::dispatch(node, OfImage::Build(args)),
        Command::Prune(args) => prune(node, &args),
    }
}

fn prune(node: &Node, args: &Prune) -> Result<i32> {
    let going = if args.all { "all build cache" } else { "all dangling build cache" };
    if !args.force && !confirmed(&format!("WARNING! This will remove {going}."))? {
        return Ok(0);
    }
    total(node.engine().prune_builds(&filter::all(&args.filter))?)?;
    Ok(0)
}
