//! The rule for deletion: no prune removes a volume that a service's spec names.
//!
//! That includes an outdated copy. A higher generation elsewhere does not prove that its writes are there: a restore raises it too.

use std::collections::BTreeMap;

use itertools::Itertools;

use super::{DataMap, Inventory};
use crate::api::{Platform, VolumeCopy};
use crate::model::{Node, NodeDescription, Service, TaskSpec};
use crate::releases::pending_specs;
use crate::store::View;

/// The maximum number of slots that a message lists by name.
const NAMED_SLOTS_MAX: usize = 3;

/// The names of the data volumes in one of a service's specs, with `*` for the part that depends on the slot or the node.
pub(super) fn name_patterns<'a>(service: &'a Service, spec: &'a TaskSpec) -> impl Iterator<Item = String> + 'a {
    let expand = |source: &str, slot: u64| {
        let (hostname, architecture) = (slot.to_string(), slot.to_string());
        let platform = Some(Platform { architecture, ..Platform::default() });
        let description = Some(NodeDescription { hostname, platform, ..NodeDescription::default() });
        let node = Node { id: slot.to_string().into(), description, ..Node::default() };
        Some(service.sample_task(slot).volume_name(source, Some(&node))?.into_owned())
    };
    spec.data_mounts().filter_map(move |mount| {
        if !mount.source.contains("{{") {
            return Some(mount.source.clone());
        }
        // Two expansions that have no digit in common at either end.
        let (one, other) = (expand(&mount.source, 1)?, expand(&mount.source, 9_876_543_210)?);
        let prefix: String = one.chars().zip(other.chars()).map_while(|(a, b)| (a == b).then_some(a)).collect();
        let suffix = one.chars().rev().zip(other.chars().rev()).map_while(|(a, b)| (a == b).then_some(a)).collect_vec();
        Some(if one == other { one } else { format!("{prefix}*{}", String::from_iter(suffix.iter().rev())) })
    })
}

/// For [`KeptVolumes::names`]. The previous specs count, because a rollback needs their volumes. So does the unused volume
/// that a service's volume may have replaced.
pub(super) fn kept_names(view: &View, inventory: &Inventory) -> BTreeMap<String, String> {
    let (data, mut names) = (DataMap::new(view, inventory), BTreeMap::new());
    let pending = Vec::from_iter(pending_specs(view).map(|spec| Service { spec, ..Service::default() }));
    let existing = view.services().values().map(AsRef::as_ref).filter(|service: &&Service| !service.pending_delete);
    for service in pending.iter().chain(existing) {
        let slots = service.spec.task.data_mounts().take(1).flat_map(|_| data.slots_of(service).into_iter().chain([1]));
        for slot in slots.unique() {
            for name in service.sample_task(slot).writable_volume_names(None) {
                let old_names =
                    data.older_predecessors(service, slot, &name).filter(|it| !names.contains_key(*it)).collect_vec();
                let reason = || format!("it may have the data from before volume {name} of service {}", service.name());
                names.extend(old_names.into_iter().map(|old_name| (old_name.to_owned(), reason())));
            }
        }
        let reason = || match service.id.is_empty() {
            true => format!("a release gives it to service {}", service.name()),
            false => format!("service {} mounts it", service.name()),
        };
        for spec in std::iter::once(&service.spec).chain(&service.previous_spec) {
            names.extend(name_patterns(service, &spec.task).map(|pattern| (pattern, reason())));
        }
    }
    names
}

impl View {
    /// The rule for a recorded copy.
    pub(crate) fn prune_protection(&self, copy: &VolumeCopy) -> Option<String> {
        let slot_names = self.slots_keeping(copy).take(NAMED_SLOTS_MAX).map(|(service, slot)| match slot {
            0 => service.name().to_owned(),
            _ => format!("{}.{slot}", service.name()),
        });
        let slot_names = slot_names.collect_vec();
        if !slot_names.is_empty() {
            return Some(format!("it has the data of {}", slot_names.join(", ")));
        }
        let (service, _) = self.copies_of_volume(&copy.name).find_map(|other| self.slots_keeping(other).next())?;
        Some(format!("service {} mounts it", service.name()))
    }
}
