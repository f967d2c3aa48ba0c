//! The `builder build` and `builder prune` commands.

use anyhow::Result;

use super::container::prune::{print_reclaimed_space, prompt_confirmation};
use super::image;
use crate::args::build::{Command, Prune};
use crate::args::image::Command as OfImage;
use crate::context::Node;
use crate::parse::filter;

/// Runs a `builder` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Build(args) => image::dispatch(node, OfImage::Build(args)),
        Command::Prune(args) => prune_build_cache(node, &args),
    }
}

fn prune_build_cache(node: &Node, args: &Prune) -> Result<i32> {
    let prune_scope = if args.all { "all build cache" } else { "all dangling build cache" };
    if !args.force && !prompt_confirmation(&format!("WARNING! This will remove {prune_scope}."))? {
        return Ok(0);
    }
    print_reclaimed_space(node.engine().prune_builds(&filter::to_filters(&args.filter))?.1)?;
    Ok(0)
}
