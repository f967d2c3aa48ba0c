//! The rule for deletion: no command removes a volume that a service's spec names.
//!
//! That includes an outdated copy. A higher generation elsewhere does not prove that its writes are there: a restore raises it too.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{Platform, Release, ReleaseAction, VolumeCopy};
use skep_cluster_model::{DataLabel, Mount, Node, NodeDescription, Service, ServiceSpec, is_directory};
use skep_cluster_store::View;
use skep_common::names::image_volume_name;

use super::Inventory;
use crate::releases::history::is_stack_removed;
use crate::releases::pending_specs;

/// The maximum number of slots that a message lists by name.
const NAMED_SLOTS_MAX: usize = 3;
/// The nodes are asked about the directories of this many new slots of a service.
const TEMPLATE_SLOTS_MAX: u64 = 100;

/// The name that a source of a service has, with `*` for the part that depends on the slot or the node.
pub(super) fn name_pattern(service: &Service, source: &str) -> Option<String> {
    if !source.contains("{{") {
        return Some(source.to_owned());
    }
    let expand = |slot: u64| {
        let (hostname, architecture) = (slot.to_string(), slot.to_string());
        let platform = Some(Platform { architecture, ..Platform::default() });
        let description = Some(NodeDescription { hostname, platform, ..NodeDescription::default() });
        let node = Node { id: slot.to_string().into(), description, ..Node::default() };
        service.expand_source(source.into(), slot, Some(&node))
    };
    // Two expansions that have no digit in common at either end.
    let (one, other) = (expand(1)?, expand(9_876_543_210)?);
    let prefix: String = one.chars().zip(other.chars()).map_while(|(a, b)| (a == b).then_some(a)).collect();
    let suffix = one.chars().rev().zip(other.chars().rev()).map_while(|(a, b)| (a == b).then_some(a)).collect_vec();
    Some(if one == other { one.into_owned() } else { format!("{prefix}*{}", String::from_iter(suffix.iter().rev())) })
}

/// For [`skep_cluster_api::KeptVolumes::names`]. The previous specs count, because a rollback needs their volumes.
pub(super) fn kept_names(view: &View) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    let pending = Vec::from_iter(pending_specs(view).map(|spec| Service { spec, ..Service::default() }));
    let existing = view.services().values().map(AsRef::as_ref).filter(|service: &&Service| !service.pending_delete);
    for service in pending.iter().chain(existing) {
        let name = service.name();
        // Turning affinity off does not make a volume a cache that may be removed.
        let is_cache =
            |mount: &&Mount| !service.ignores_data() && service.data_label(Some(mount)) == Some(DataLabel::Disposable);
        let patterns_of = |spec: &ServiceSpec| {
            spec.task
                .data_mounts()
                .filter(|it| !is_cache(it))
                .filter_map(|mount| name_pattern(service, &mount.source))
                .collect_vec()
        };
        for pattern in service.previous_spec.iter().flat_map(patterns_of) {
            names.entry(pattern).or_insert_with(|| format!("a rollback of service {name} would mount it"));
        }
        let reason = || match service.id.is_empty() {
            true => format!("a release gives it to service {name}"),
            false => format!("service {name} mounts it"),
        };
        let image_volumes = service.image_volumes.iter().map(|target| image_volume_name(&format!("{name}.*"), target));
        names.extend(patterns_of(&service.spec).into_iter().chain(image_volumes).map(|pattern| (pattern, reason())));
    }
    names
}

/// The host directories that a service's slots mount, for [`skep_cluster_api::ReportVolumesRequest::directories`].
pub(crate) fn directories_of(service: &Service) -> Vec<String> {
    let has_template = service.spec.task.container.mounts.iter().any(|mount| mount.source.contains("{{"));
    let last_slot = if has_template { service.most_replicas().clamp(1, TEMPLATE_SLOTS_MAX) } else { 1 };
    let slots = (1..=last_slot).chain(service.volume_nodes.keys().copied().filter(|_| has_template));
    slots
        .flat_map(|slot| service.data_sources(slot, None))
        .map(|it| it.name)
        .filter(|name| is_directory(name))
        .collect()
}

/// The directories that every node is asked about.
pub(super) fn asked_directories(view: &View, inventory: &Inventory) -> BTreeSet<String> {
    let services = view.services().values().filter(|it| !it.pending_delete && !it.spec.mode.is_global());
    services.flat_map(|it| directories_of(it)).chain(inventory.planned_directories.iter().flatten().cloned()).collect()
}

/// The rule for a recorded copy.
pub(crate) fn prune_protection(view: &View, copy: &VolumeCopy) -> Option<String> {
    let slot_names = view.slots_keeping(copy).take(NAMED_SLOTS_MAX).map(|(service, slot)| match slot {
        0 => service.name().to_owned(),
        _ => format!("{}.{slot}", service.name()),
    });
    let slot_names = slot_names.collect_vec();
    if !slot_names.is_empty() {
        return Some(format!("it has the data of {}", slot_names.join(", ")));
    }
    match view.copies_of_volume(&copy.name).find_map(|other| view.slots_keeping(other).next()) {
        Some((service, _)) => Some(format!("service {} mounts it", service.name())),
        None => stack_that_dropped(view, copy).map(|stack| format!("a rollback of stack {stack} would mount it")),
    }
}

/// The stack whose latest release has removed a service that used the copy.
fn stack_that_dropped<'a>(view: &'a View, copy: &VolumeCopy) -> Option<&'a str> {
    let has_dropped = |release: &&Release| {
        let mut removed = release.services.iter().filter(|it| it.action() == ReleaseAction::Remove);
        removed.any(|it| copy.parsed_slots().any(|(name, _)| name == it.name)) && !is_stack_removed(view, release)
    };
    view.latest_releases().find(has_dropped).map(|release| release.stack.as_str())
}
