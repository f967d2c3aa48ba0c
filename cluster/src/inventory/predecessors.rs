//! Finds the unused data that a volume has probably replaced by a change of its name.

use std::collections::BTreeMap;

use super::locations::DataMap;
use crate::model::Service;
use crate::store::releases::STACK_LABEL;

/// A volume's name, and its node's ID.
type Place<'a> = (&'a str, &'a str);

/// The nodes' volumes, by the keys that they may have in a stack file.
pub(super) type ByKey<'a> = BTreeMap<&'a str, Vec<Place<'a>>>;

impl<'a> DataMap<'a> {
    /// The unused volumes with data under the names that a slot's volume probably had: the slot's earlier volumes, and those with the
    /// same key in another stack or in none.
    pub(super) fn predecessors(&self, service: &Service, slot: u64, name: &str) -> impl Iterator<Item = Place<'a>> {
        let view = self.view;
        let stack = service.spec.annotations.labels.get(STACK_LABEL).map(|stack| format!("{stack}_"));
        let key = stack.as_ref().and_then(|stack| name.strip_prefix(stack));
        let same_key = key.and_then(|key| self.by_key.get_or_init(|| self.index_by_key()).get(key));
        let is_earlier_slot = move |(user, number): (&str, u64)| {
            let was_in_stack =
                || stack.as_ref().is_some_and(|it| user.starts_with(it)) && view.existing_service(user).is_none();
            number == slot && (user == service.name() || was_in_stack())
        };
        let earlier_copies =
            view.volume_copies().values().filter(move |copy| copy.parsed_slots().any(&is_earlier_slot));
        let earlier_copies = earlier_copies.map(|copy| (copy.name.as_str(), copy.node_id.as_str()));
        earlier_copies.chain(same_key.into_iter().flatten().copied()).filter(move |(old_name, node_id)| {
            let found = self.inventory.volume(node_id, old_name);
            view.node(node_id).is_some()
                && found.is_none_or(|it| it.mounts.iter().all(|mount| !mount.task_id.is_empty()))
                && self.services_mounting(old_name).next().is_none()
                && self.locations(old_name).iter().any(|it| it.node_id == *node_id && it.has_data && !it.is_outdated)
        })
    }

    /// The names of the predecessors that are older than a slot's volume. A dead preview's volume is thus none of production's.
    pub(super) fn older_predecessors(&self, service: &Service, slot: u64, name: &str) -> impl Iterator<Item = &'a str> {
        let copies = self.view.copies_of_volume(name).filter_map(|copy| self.inventory.volume(&copy.node_id, name));
        let created_ns = copies.map(|found| found.created_ns).max().unwrap_or(i64::MAX);
        let is_older = move |(old_name, node_id): &Place<'a>| {
            self.inventory.volume(node_id, old_name).is_none_or(|found| found.created_ns <= created_ns)
        };
        self.predecessors(service, slot, name).filter(is_older).map(|(old_name, _)| old_name)
    }

    fn index_by_key(&self) -> ByKey<'a> {
        let mut by_key = ByKey::new();
        for (node, volumes) in self.inventory.reports(self.view) {
            for (name, volume) in volumes {
                // An imported volume has no labels.
                let suffixes = name.match_indices('_').map(|(index, _)| (&name[..index], &name[index + 1..]));
                let keys = suffixes
                    .chain([("", name.as_str())])
                    .filter(|(prefix, _)| volume.stack.is_empty() || volume.stack == *prefix);
                keys.for_each(|(_, key)| by_key.entry(key).or_default().push((name, node.id.as_str())));
            }
        }
        by_key
    }
}
