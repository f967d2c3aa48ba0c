//! The rule for starting empty: a task that starts away from data that it probably means says so.

use std::cmp::Reverse;

use itertools::Itertools;

use super::Likelihood;
use super::locations::{DataMap, Location};
use crate::data_guard::use_command;
use crate::model::{Node, Service, Task};

impl<'a> DataMap<'a> {
    /// The warning for a task that is assigned to `node`; empty if its volumes there are the ones that it means.
    pub(crate) fn start_warning(&self, task: &Task, node: &Node, at_least: Likelihood) -> String {
        let view = self.view;
        let Some(service) = view.services().get(&task.service_id) else { return String::new() };
        let warn_of_volume = |name: &String| {
            let record = view.volume_copy(name, &node.id);
            let changed_data = || view.changed_data_warning(record?);
            let has_slot = |copy: &crate::api::VolumeCopy| copy.slots.contains(&task.slot_name());
            if record.is_some_and(has_slot)
                && (task.slot == 0 || view.copies_of_volume(name).filter(|it| has_slot(it)).count() == 1)
            {
                return changed_data();
            }
            let (here, elsewhere): (Vec<_>, Vec<_>) =
                self.locations(name).into_iter().partition(|it| node.id == it.node_id);
            let here = here.into_iter().next().unwrap_or_default();
            let is_written = task.writable_volume_names(Some(node)).contains(name);
            let is_new = !here.has_data && elsewhere.iter().all(|it| !it.has_data);
            (self
                .meant_copy(service, task, &here, &elsewhere)
                .map(|there| self.describe_copy(service, name, &here, there, node)))
            .or_else(changed_data)
            .or_else(|| self.sharing_warning(service, task, name, &here).filter(|_| is_written))
            .or_else(|| is_new.then(|| self.renamed_volume_warning(service, task, name, at_least))?)
        };
        task.volume_names(Some(node)).iter().find_map(warn_of_volume).unwrap_or_default()
    }

    /// Another node's volume of the same name that the task may mean instead of the one `here`.
    fn meant_copy<'l>(
        &self,
        service: &Service,
        task: &Task,
        here: &Location<'a>,
        elsewhere: &'l [Location<'a>],
    ) -> Option<&'l Location<'a>> {
        let (view, own_slots, is_allowed) = (self.view, self.slots_of(service), task.spec.constraint_filter());
        let is_predecessor = |(name, slot): &(&str, u64)| *slot == task.slot && view.existing_service(name).is_none();
        let is_meant = |there: &&Location<'a>| {
            let numbers_other_replica =
                there.slots.iter().any(|(_, slot)| *slot != task.slot && own_slots.contains(slot));
            let mut others = there.users.iter().map(|(user, _)| *user).filter(|user| user.id != service.id).peekable();
            let is_excluded = view.node(there.node_id).is_some_and(|node| !is_allowed(node));
            if task.slot == 0 {
                others.any(|user| user.has_volume_affinity() && !here.is_used_by(user)) && !service.guards_data()
            } else if there.slots.difference(&here.slots).any(is_predecessor) {
                true
            } else if here.has_data && is_excluded {
                let has_owner = |it: &Location<'_>| it.users.iter().any(|(user, _)| user.has_volume_affinity());
                others.any(Service::has_volume_affinity) && !has_owner(here) && !here.is_unowned()
            } else if others.peek().is_some() {
                let is_missed = |user: &Service| match here.is_used_by(user) {
                    true => there.has_files() && !numbers_other_replica,
                    false => there.has_files() || !here.has_files(),
                };
                others.any(|user| (user.guards_data() || service.guards_data()) && is_missed(user))
            } else {
                let follows_owner =
                    here.users.iter().any(|(user, _)| user.id != service.id && user.has_volume_affinity());
                !there.is_used_by(service) && !numbers_other_replica && (service.guards_data() || !follows_owner)
            }
        };
        let has_or_had_data =
            |it: &&Location<'a>| it.has_data || it.record.is_some_and(|copy| view.is_known_loss(copy));
        let mut copies = elsewhere.iter().filter(|it| !it.is_outdated).filter(has_or_had_data);
        let is_own = |it: &&Location<'a>| {
            task.slot != 0 && !service.spec.mode.is_job() && it.slots.contains(&(service.name(), task.slot))
        };
        elsewhere.iter().filter(|it| !it.is_outdated).find(is_own).or_else(|| copies.find(is_meant))
    }

    fn describe_copy(
        &self,
        service: &Service,
        name: &str,
        here: &Location<'_>,
        there: &Location<'_>,
        node: &Node,
    ) -> String {
        let (host, own_host, kind) =
            (there.hostname, node.hostname(), if here.has_data { "a different" } else { "a new" });
        let remedy = match there.users.iter().find(|(user, _)| user.id != service.id) {
            _ if self.view.node(there.node_id).is_none() => {
                "that node was removed; use `skep volume restore` if there is a backup".to_owned()
            }
            _ if there.record.is_some_and(|copy| self.view.is_known_loss(copy)) => {
                "it is missing there; use `skep volume restore` if there is a backup".to_owned()
            }
            Some((user, slot)) => {
                let (user, command) = (user.name(), use_command(name, host));
                let then = if service.has_volume_affinity() { format!(", and run {command}") } else { String::new() };
                return format!(
                    "the task has {kind} volume {name} on {own_host}, not that of {user}.{slot} on {host}; to share that, add the \
                     constraint node.hostname=={host}{then}"
                );
            }
            None => format!("`skep volume move {name} --from {host} --to {own_host} --replace` brings it here"),
        };
        format!("data left behind on {host}: the task has {kind} volume {name}; {remedy}")
    }

    fn renamed_volume_warning(
        &self,
        service: &Service,
        task: &Task,
        name: &str,
        at_least: Likelihood,
    ) -> Option<String> {
        const LISTED_MAX: usize = 4;
        self.predecessors(service, task.slot, name, at_least).next()?;
        let created_ns = |(name, node_id): &(&str, &str)| self.inventory.volume(node_id, name).map(|it| it.created_ns);
        let candidates = self.predecessors(service, task.slot, name, Likelihood::Possible);
        let mut candidates =
            candidates.sorted_by_key(|it| Reverse(created_ns(it))).unique_by(|(old_name, _)| *old_name);
        let (old_name, node_id) = candidates.next()?;
        let others = candidates.take(LISTED_MAX).map(|(other_name, _)| other_name).join(", ");
        let (meant, place) = (if others.is_empty() { old_name } else { "NAME" }, self.view.node_name(node_id));
        let others = if others.is_empty() { others } else { format!(", as do {others}") };
        Some(format!(
            "volume {name} starts empty, while the unused volume {old_name} on {place} has data{others}; if this service needs that data, mount \
             {meant} instead, with `name: {meant}` in a stack file"
        ))
    }

    /// The warning for a replica with affinity that begins to write to another replica's volume, unless constraints ask for that.
    fn sharing_warning(&self, service: &Service, task: &Task, name: &str, here: &Location<'_>) -> Option<String> {
        let is_shared = here.users.iter().any(|(user, slot)| user.id == service.id && *slot != task.slot);
        let (nodes, is_allowed) = (self.view.nodes(), task.spec.constraint_filter());
        let is_intended =
            || !task.spec.single && nodes.len() > 1 && nodes.values().filter(|it| is_allowed(it)).count() == 1;
        (is_shared && service.has_volume_affinity() && !is_intended()).then(|| {
            format!(
                "shares volume {name} on {} with another replica; for separate data, use --replicas-max-per-node 1 or put \
                 {{{{.Task.Slot}}}} in the volume's name",
                here.hostname
            )
        })
    }
}
