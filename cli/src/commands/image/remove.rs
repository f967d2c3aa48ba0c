//! `rmi`, `image prune` and `tag`.

use anyhow::Result;
use skep_engine::docker::image::Deleted;
use skep_engine::host::images::{PlatformChoice, PruneImages};
use skep_engine::swarm::maintenance::PruneSelection;
use skep_image::Reference;

use super::require_single_platform;
use crate::args::image::{Prune, Remove, Tag};
use crate::commands::all_nodes;
use crate::commands::compose::project::print_warnings;
use crate::commands::container::prune::{print_reclaimed_space, print_removed, prompt_confirmation};
use crate::context::Node;
use crate::failure::for_each_name;
use crate::parse::filter;

/// Implements `skep rmi`.
pub(crate) fn remove_images(node: &Node, args: &Remove) -> Result<i32> {
    node.runtime()?;
    let platform = PlatformChoice::read(require_single_platform(&args.platform)?)?;
    for_each_name(&args.images, |name| {
        let format_removal = |removal: &Deleted| match removal {
            Deleted::Untagged(name) => format!("Untagged: {name}"),
            Deleted::Deleted(id) => format!("Deleted: {id}"),
        };
        let removal = node.engine().remove_image(name, args.force, &platform)?;
        Ok(removal.iter().map(format_removal).collect::<Vec<_>>().join("\n"))
    })
}

/// Implements `skep image prune`.
pub(crate) fn prune_images(node: &Node, args: &Prune) -> Result<i32> {
    let mut request = PruneImages { filters: filter::to_filters(&args.filter) };
    if args.all {
        request.filters.set("dangling", "false");
    }
    let warning = match request.all()? {
        true => "WARNING! This will remove all images without at least one container associated to them.",
        false => "WARNING! This will remove all dangling images.",
    };
    if args.all_nodes {
        let selection = PruneSelection { images: Some(request.filters), ..PruneSelection::default() };
        return all_nodes::prune(node, selection, warning, args.force);
    }
    if !args.force && !prompt_confirmation(warning)? {
        return Ok(0);
    }
    print_reclaimed_space(prune_images_without_prompt(node, &request)?)?;
    Ok(0)
}

/// Prunes without prompting, prints the removed images, and returns the bytes reclaimed.
pub(crate) fn prune_images_without_prompt(node: &Node, request: &PruneImages) -> Result<u64> {
    let (prune_report, warning) = node.engine().prune_images(request)?;
    print_warnings(warning.as_slice());
    print_removed("Deleted Images:", &format_pruned_images(&prune_report.images_deleted))?;
    Ok(prune_report.space_reclaimed)
}

/// The lines of a prune report.
pub(crate) fn format_pruned_images(removed: &[Deleted]) -> Vec<String> {
    let format_removal = |removed: &Deleted| match removed {
        Deleted::Untagged(name) => format!("untagged: {name}"),
        Deleted::Deleted(id) => format!("deleted: {id}"),
    };
    removed.iter().map(format_removal).collect()
}

/// Implements `skep tag`.
pub(crate) fn tag_image(node: &Node, args: &Tag) -> Result<i32> {
    node.runtime()?;
    let target: Reference = args.target.parse()?;
    node.engine().tag_image(&args.source, &target)?;
    Ok(0)
}
