//! `system prune`.

use anyhow::{Result, bail};
use skep_engine::filters::Filters;
use skep_engine::host::containers::PruneContainers;
use skep_engine::host::images::PruneImages;
use skep_engine::host::networks::PruneNetworks;
use skep_engine::host::volumes::PruneVolumes;
use skep_engine::swarm::maintenance::PruneSelection;

use super::container::prune::{print_reclaimed_space, print_removed, prompt_confirmation};
use super::{all_nodes, image, network};
use crate::args::system::Prune;
use crate::context::Node;
use crate::parse::filter;

const FILTERS: [&str; 3] = ["label", "label!", "until"];

/// Implements `skep system prune`.
pub(super) fn prune_system(node: &Node, args: &Prune) -> Result<i32> {
    let filters = filter::to_filters(&args.filter);
    if args.volumes && !filters.values("until").is_empty() {
        bail!("the \"until\" filter is not supported with \"--volumes\"");
    }
    let containers = PruneContainers { filters: filters.clone() };
    let network_prune = PruneNetworks { filters: filters.clone() };
    let volumes = PruneVolumes { filters: filters.clone() };
    let mut images = PruneImages { filters: filters.clone() };
    containers.check()?;
    if args.all {
        images.filters.set("dangling", "false");
    }
    if args.all_nodes {
        let selection = PruneSelection {
            containers: Some(containers.filters),
            networks: Some(network_prune.filters),
            volumes: args.volumes.then_some(volumes.filters),
            images: Some(images.filters),
            build_cache: should_prune_build_cache(&filters),
        };
        return all_nodes::prune(node, selection, &format_prune_warning(args, &filters), args.force);
    }
    if !args.force && !prompt_confirmation(&format_prune_warning(args, &filters))? {
        return Ok(0);
    }
    let prune_report = node.engine().prune_containers(&containers)?;
    print_removed("Deleted Containers:", &prune_report.containers_deleted)?;
    let mut reclaimed_bytes = prune_report.space_reclaimed;
    let network_result = network::remove::prune_networks_without_prompt(node, &network_prune);
    if args.volumes {
        let prune_report = node.engine().prune_volumes(&volumes)?;
        super::volume::follow::print_notes(&node.engine().volumes_kept_by_prune(&volumes)?);
        print_removed("Deleted Volumes:", &prune_report.volumes_deleted)?;
        reclaimed_bytes += prune_report.space_reclaimed;
    }
    reclaimed_bytes += image::remove::prune_images_without_prompt(node, &images)?;
    if should_prune_build_cache(&filters) {
        reclaimed_bytes += node.engine().prune_builds(&Filters::default())?.1;
    }
    print_reclaimed_space(reclaimed_bytes)?;
    // An unreachable swarm fails the network prune; report that last, so that the rest is still pruned.
    network_result.map(|()| 0)
}

/// Whether the build cache is pruned. It is removed as a whole, and has no age or labels to filter by.
fn should_prune_build_cache(filters: &Filters) -> bool {
    ["label", "until"].iter().all(|key| filters.values(key).is_empty())
}

/// The confirmation text: what will be removed, and the filters.
fn format_prune_warning(args: &Prune, filters: &Filters) -> String {
    let mut removal_descriptions = vec!["all stopped containers", "all networks not used by at least one container"];
    if args.volumes {
        removal_descriptions.push("all anonymous volumes not used by at least one container");
    }
    removal_descriptions.push(match args.all {
        true => "all images without at least one container associated to them",
        false => "all dangling images",
    });
    if should_prune_build_cache(filters) {
        removal_descriptions.push(if args.all { "all build cache" } else { "unused build cache" });
    }
    let format_list = |lines: &[String]| lines.iter().map(|line| format!("\n  - {line}")).collect::<String>();
    let removal_descriptions: Vec<String> = removal_descriptions.into_iter().map(str::to_owned).collect();
    let filter_lines = FILTERS.into_iter();
    let filter_lines =
        filter_lines.flat_map(|key| filters.values(key).iter().map(move |value| format!("{key}={value}")));
    let mut filter_lines: Vec<String> = filter_lines.collect();
    filter_lines.sort();
    let filter_note = match filter_lines.is_empty() {
        true => String::new(),
        false => format!("\n  Items to be pruned will be filtered with:{}\n", format_list(&filter_lines)),
    };
    format!("WARNING! This will remove:{}\n{filter_note}", format_list(&removal_descriptions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_prune_warning_matches_docker_wording() {
        let mut args = Prune { all: false, all_nodes: false, filter: Vec::new(), force: false, volumes: false };
        let mut filters = Filters::default();
        let plain = "WARNING! This will remove:\n  - all stopped containers\n  \
                     - all networks not used by at least one container\n  - all dangling images\n  - unused build cache\n";
        assert_eq!(format_prune_warning(&args, &filters), plain);
        (args.all, args.volumes) = (true, true);
        filters.add("label!", "keep");
        assert!(
            format_prune_warning(&args, &filters)
                .ends_with("  - all build cache\n\n  Items to be pruned will be filtered with:\n  - label!=keep\n")
        );
        filters = Filters::default();
        filters.add("until", "1h");
        filters.add("label", "a=b");
        let warning = format_prune_warning(&args, &filters);
        assert!(
            warning.contains("\n  - all anonymous volumes not used by at least one container\n  - all images without")
        );
        assert!(!warning.contains("cache"), "{warning}");
        assert!(warning.ends_with("\n\n  Items to be pruned will be filtered with:\n  - label=a=b\n  - until=1h\n"));
    }
}
