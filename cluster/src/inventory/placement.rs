//! The rule for placement: if a volume's data is on a node, the tasks that mount it under affinity run there.
//!
//! Two replicas of one service are never sent to the same volume by this rule, unless they have shared it before. If several copies could
//! be meant, the task waits.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::locations::{DataMap, Location};
use crate::api::VolumeCopy;
use crate::model::{NodeId, Service, Task, TaskState};
use crate::store::View;

/// What a slot's volumes mean for its task. A slot without a choice may run on any node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Choice<'a> {
    Node(&'a str),
    /// With the reason, for the user.
    Wait(String),
    /// The nodes have not reported their volumes since the service changed.
    AwaitReports,
}

/// The locations of one volume that each slot could mean.
type Meant<'l, 'a> = BTreeMap<u64, Vec<&'l Location<'a>>>;

/// The node that a slot is pinned to.
fn pinned_node<'a>(view: &'a View, service: &'a Service, task: &Task) -> Option<&'a str> {
    let node = view.node_with_earlier_volumes(service, task).or(service.node_holding_slot_volumes(task.slot))?;
    view.node(node).map(|node| node.id.as_str())
}

/// The names of a pending task's volumes whose place is not decided yet.
fn undecided_names(view: &View, service: &Service, task: &Task) -> Vec<String> {
    if task.slot == 0
        || service.spec.no_volume_affinity
        || task.state() != TaskState::Pending
        || !task.is_desired_to_run()
    {
        return Vec::new();
    }
    let mut names = task.volume_names(None);
    if let Some(node) = names.first().and_then(|_| pinned_node(view, service, task)).and_then(|id| view.node(id)) {
        let copies = view.copies_of_slot(task, Some(node));
        names = task.volume_names(Some(node));
        names.retain(|name| view.volume_copy(name, &node.id).is_none() && copies.iter().all(|copy| copy.name != *name));
    }
    names
}

/// The version of the store that the inventory must be newer than to place this task. A volume may have been imported just before.
pub(super) fn awaited_version(view: &View, task: &Task) -> Option<u64> {
    let service = view.services().get(&task.service_id)?;
    (!undecided_names(view, service, task).is_empty()).then_some(service.meta.version)
}

impl<'a> DataMap<'a> {
    /// Whether the service's tasks go to the data of this volume.
    fn follows(&self, service: &Service, name: &str) -> bool {
        service.has_volume_affinity()
            || service.default_volume_affinity && service.spec.mode.is_job()
            || self.services_mounting(name).any(Service::has_volume_affinity)
    }

    /// The choices for a service's pending tasks, by slot.
    pub(crate) fn choose(&self, service: &'a Service) -> BTreeMap<u64, Choice<'a>> {
        let (view, mut tasks_by_name) = (self.view, BTreeMap::<String, Vec<&Task>>::new());
        let tasks = service.spec.task.data_mounts().take(1).flat_map(|_| view.tasks_of_service(&service.id));
        for task in tasks {
            for name in undecided_names(view, service, task).into_iter().filter(|name| self.follows(service, name)) {
                tasks_by_name.entry(name).or_default().push(task);
            }
        }
        if !tasks_by_name.is_empty() && !self.inventory.is_newer_than(view, service.meta.version) {
            return tasks_by_name.values().flatten().map(|task| (task.slot, Choice::AwaitReports)).collect();
        }
        let locations: BTreeMap<&str, _> =
            tasks_by_name.keys().map(|name| (name.as_str(), self.locations(name))).collect();
        let mut meant_by_slot: BTreeMap<u64, (&Task, Vec<_>)> = BTreeMap::new();
        for (name, tasks) in &tasks_by_name {
            let is_allowed = tasks[0].spec.constraint_filter();
            if let Some(wait) = self.wait_for_lost_owner(service, &locations[name.as_str()]) {
                return tasks_by_name.values().flatten().map(|task| (task.slot, wait.clone())).collect();
            }
            let candidates = locations[name.as_str()].iter().filter(|it| !it.is_outdated);
            let candidates = candidates.filter(|it| view.node(it.node_id).is_some_and(&is_allowed)).collect();
            let slots = BTreeSet::from_iter(tasks.iter().map(|task| task.slot));
            let mut meant = match service.has_volume_affinity() {
                true => self.meant_by_replicas(service, &slots, candidates),
                false => meant_by_followers(service, &slots, candidates),
            };
            for task in tasks {
                let places = meant.remove(&task.slot).filter(|places| !places.is_empty());
                let (_, volumes) = meant_by_slot.entry(task.slot).or_insert((task, Vec::new()));
                volumes.extend(places.map(|places| (name.as_str(), places)));
            }
        }
        let choose = |(slot, (task, volumes))| Some((slot, self.reconcile(service, task, volumes)?));
        let slots = Vec::from_iter(meant_by_slot.keys().copied());
        let mut choices: BTreeMap<_, _> = meant_by_slot.into_iter().filter_map(choose).collect();
        // While one replica waits, another must not take one of its copies by random, or draw other services to an empty one.
        if let Some(wait) = choices.values().find(|choice| matches!(choice, Choice::Wait(_))).cloned() {
            slots.into_iter().for_each(|slot| _ = choices.entry(slot).or_insert_with(|| wait.clone()));
        }
        choices
    }

    /// A service without affinity waits while the only copy that it could follow is on a removed node, as that copy's owner does.
    fn wait_for_lost_owner(&self, service: &Service, locations: &[Location<'a>]) -> Option<Choice<'a>> {
        let owned = locations.iter().filter(|it| it.users.iter().any(|(user, _)| user.has_volume_affinity()));
        let lost = owned.exactly_one().ok().filter(|it| self.view.node(it.node_id).is_none())?;
        let is_awaited = |copy: &&VolumeCopy| !self.view.volume_data(copy).is_some_and(|data| data.is_released);
        let problem = self.view.data_problem(lost.record.filter(is_awaited)?);
        problem.filter(|_| !service.has_volume_affinity()).map(Choice::Wait)
    }

    /// A replica means the copy that it has used, or else that of its number in another service, or else a copy that no replica needs.
    fn meant_by_replicas<'l>(
        &self,
        service: &Service,
        slots: &BTreeSet<u64>,
        all: Vec<&'l Location<'a>>,
    ) -> Meant<'l, 'a> {
        let (name, service_slots) = (service.name(), self.slots_of(service));
        let has_own_replica =
            |it: &Location<'_>| it.slots.iter().any(|(user, slot)| *user == name && service_slots.contains(slot));
        // A service that has copies of its own joins only the services with which it shares one.
        let own_copies = all.iter().filter(|it| it.is_used_by(service));
        let partners = BTreeSet::from_iter(own_copies.flat_map(|it| &it.users).map(|(user, _)| &user.id));
        let may_join =
            |it: &Location<'_>| partners.is_empty() || it.users.iter().all(|(user, _)| partners.contains(&user.id));
        let is_global = |it: &Location<'_>| !it.users.is_empty() && it.slots.iter().all(|(_, slot)| *slot == 0);
        let copies = Vec::from_iter(all.iter().copied().filter(|it| it.has_data && may_join(it) && !is_global(it)));
        let numbered = |slot: u64| {
            let own = copies.iter().copied().filter(|it| it.slots.contains(&(name, slot))).collect_vec();
            let has_number = |it: &&Location<'_>| {
                let mut users = it.slots.iter().filter(|(_, number)| *number == slot);
                users.any(|(user, _)| !has_own_replica(it) || self.view.existing_service(user).is_none())
            };
            if own.is_empty() { copies.iter().copied().filter(has_number).collect() } else { own }
        };
        let mut meant: Meant<'l, 'a> = slots.iter().map(|slot| (*slot, numbered(*slot))).collect();
        let taken = BTreeSet::from_iter(meant.values().flatten().map(|it| it.node_id));
        let spare =
            Vec::from_iter(copies.iter().copied().filter(|it| !taken.contains(it.node_id) && !has_own_replica(it)));
        let unowned = Vec::from_iter(spare.iter().copied().filter(|it| it.is_unowned()));
        let (homeless_count, mut next_spare) =
            (meant.values().filter(|it| it.is_empty()).count(), spare.iter().copied());
        for (slot, places) in &mut meant {
            match places.is_empty() {
                false if unowned.len() > homeless_count => places.extend(&unowned),
                false => {}
                true if spare.len() > homeless_count => places.clone_from(&spare),
                // The slot's own volume may be empty or lost. Its node then checks it.
                true => places
                    .extend(next_spare.next().or(all.iter().copied().find(|it| it.slots.contains(&(name, *slot))))),
            }
        }
        meant
    }

    /// Combines what a task's volumes mean. Those that a service with affinity only reads count if nothing else does.
    fn reconcile(
        &self,
        service: &'a Service,
        task: &Task,
        mut volumes: Vec<(&str, Vec<&Location<'a>>)>,
    ) -> Option<Choice<'a>> {
        let view = self.view;
        let home = pinned_node(view, service, task).and_then(|id| view.node(id));
        let volume_at_home = home.and_then(|node| {
            let has_data = |name: &String| {
                view.volume_copy(name, &node.id).is_some()
                    || self.inventory.volume(&node.id, name).is_some_and(|it| it.has_files)
            };
            volumes.retain(|(name, _)| !has_data(&(*name).to_owned()));
            Some((task.volume_names(Some(node)).into_iter().find(has_data)?, node.id.as_str()))
        });
        let written = task.writable_volume_names(home);
        let is_decisive = |name: &str| !service.has_volume_affinity() || written.iter().any(|it| it == name);
        if volume_at_home.is_some() || volumes.iter().any(|(name, _)| is_decisive(name)) {
            volumes.retain(|(name, _)| is_decisive(name));
        } else {
            volumes = Vec::from_iter(volumes.into_iter().find(|(_, places)| places.len() == 1));
        }
        let mut first = volume_at_home;
        for (name, places) in volumes {
            let [place] = places[..] else { return Some(Choice::Wait(describe_ambiguity(service, name, &places))) };
            let (first_name, first_node) = first.get_or_insert_with(|| (name.to_owned(), place.node_id));
            let (host, first_host) = (place.hostname, view.node_name(first_node));
            if *first_node != place.node_id {
                return Some(Choice::Wait(format!(
                    "volume {name} is on {host}, and volume {first_name} on {first_host}: run `skep volume move {name} --from \
                     {host} --to {first_host}`, or move the other"
                )));
            }
            let is_allowed = task.spec.constraint_filter();
            let has_alternative = || view.nodes().values().filter(|node| is_allowed(node)).nth(1).is_some();
            if let Some(writer) = place.standalone_writer().filter(|_| place.slots.is_empty() && has_alternative()) {
                return Some(Choice::Wait(format!(
                    "container {} on {host} writes to volume {name}: stop it, or add the constraint node.hostname=={host} to \
                     share the volume with it",
                    writer.container
                )));
            }
        }
        first.map(|(_, node)| Choice::Node(node))
    }

    /// The nodes that are a poor place for a new volume of this task: they have an outdated copy, or another service that mounts the volume
    /// cannot run there.
    pub(crate) fn nodes_to_avoid(&self, task: &Task) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for name in task.volume_names(None) {
            nodes.extend(self.locations(&name).iter().filter(|it| it.is_outdated).map(|it| NodeId::from(it.node_id)));
            let others = self.services_mounting(&name).filter(|it| it.id != task.service_id && self.follows(it, &name));
            for is_allowed in others.map(|service| service.spec.task.constraint_filter()) {
                nodes.extend(self.view.nodes().values().filter(|node| !is_allowed(node)).map(|node| node.id.clone()));
            }
        }
        nodes
    }
}

/// A job, or a service without affinity of its own, means the copy of a service that has affinity. All its tasks may share that.
fn meant_by_followers<'l, 'a>(
    service: &Service,
    slots: &BTreeSet<u64>,
    mut copies: Vec<&'l Location<'a>>,
) -> Meant<'l, 'a> {
    let owner_slots =
        |it: &Location<'_>| it.users.iter().filter(|(user, _)| user.has_volume_affinity()).map(|it| it.1).collect_vec();
    let has_owner = copies.iter().any(|it| !owner_slots(it).is_empty());
    copies.retain(|it| if has_owner { !owner_slots(it).is_empty() } else { it.has_data });
    let meant_by = |slot: u64| match copies.len() == 1 || has_owner && service.spec.mode.is_job() {
        true => copies.clone(),
        false => Vec::from_iter(copies.iter().copied().find(|it| owner_slots(it).contains(&slot))),
    };
    slots.iter().map(|slot| (*slot, meant_by(*slot))).collect()
}

fn describe_ambiguity(service: &Service, name: &str, places: &[&Location<'_>]) -> String {
    const LISTED_MAX: usize = 8;
    let describe = |place: &&Location<'_>| match place.slots.first() {
        Some((user, slot)) => format!("{} (last used by {user}.{slot})", place.hostname),
        None => place.hostname.to_owned(),
    };
    let listed = places.iter().map(describe).sorted().take(LISTED_MAX).join(", ");
    let remedy = match service.has_volume_affinity() {
        true => format!("run `skep volume use-existing {name} --from NODE`"),
        false => "add the constraint node.hostname==NODE".to_owned(),
    };
    format!("volume {name} has data on {} nodes: {listed}. To choose one, {remedy}", places.len())
}
