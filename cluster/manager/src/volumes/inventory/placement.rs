//! The rule for placement: a task runs where its files are, or waits.
//!
//! Two replicas that need a copy each are never sent to the same one by this rule, unless they have shared it before. If several copies
//! could be meant, the task waits.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_model::data_guard::waits_for_data;
use skep_cluster_model::{DataSource, Node, NodeId, Service, Task, TaskState, is_directory};
use skep_cluster_store::View;

use super::locations::{DataMap, Location};
use super::sharing::Sharing;

/// What a slot's volumes mean for its task. A slot without a choice may run on any node within the [`super::Limits`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Choice<'a> {
    Node(&'a str),
    /// With the reason, for the user.
    Wait(String),
    /// The nodes have not reported their volumes since the service changed, or the slot will follow another that is placed first.
    Later,
}

/// The locations of one volume that each slot could mean.
type Meant<'l, 'a> = BTreeMap<u64, Vec<&'l Location<'a>>>;

/// The copies that a task could mean, for each of its volumes.
type Places<'l, 'a> = Vec<(&'l str, Vec<&'l Location<'a>>)>;

/// The node that a slot is pinned to.
fn pinned_node<'a>(view: &'a View, service: &'a Service, task: &Task) -> Option<&'a str> {
    let node = view.node_with_earlier_volumes(service, task).or(service.node_holding_slot_volumes(task.slot))?;
    view.node(node).map(|node| node.id.as_str())
}

/// The sources of a pending task whose place is not decided yet.
fn undecided_sources<'a>(view: &View, service: &'a Service, task: &Task) -> Vec<DataSource<'a>> {
    if task.slot == 0 || task.state() != TaskState::Pending || !task.is_desired_to_run() {
        return Vec::new();
    }
    // The task has the previous spec while an update is paused or held back.
    let spec = service.previous_spec.as_ref().filter(|it| {
        task.spec.container.mounts != service.spec.task.container.mounts
            && it.task.container.mounts == task.spec.container.mounts
    });
    let home = pinned_node(view, service, task).and_then(|id| view.node(id));
    let mut sources = service.data_sources_with(spec.unwrap_or(&service.spec), task.slot, home);
    if let Some(node) = home {
        let copies = view.copies_of_slot(task, Some(node));
        // A pinned slot gets a new directory on its own node.
        sources.retain(|it| {
            !is_directory(&it.name)
                && view.volume_copy(&it.name, &node.id).is_none()
                && copies.iter().all(|copy| copy.name != it.name)
        });
    }
    sources
}

/// The version of the store that the inventory must be newer than to place this task. A volume may have been imported just before.
pub(super) fn awaited_version(view: &View, task: &Task) -> Option<u64> {
    let service = view.services().get(&task.service_id)?;
    (!undecided_sources(view, service, task).is_empty()).then_some(service.meta.version)
}

impl<'a> DataMap<'a> {
    /// The choices for a service's pending tasks, by slot.
    pub(crate) fn choose(&self, service: &'a Service) -> BTreeMap<u64, Choice<'a>> {
        let (view, mut tasks_by_name) = (self.view, BTreeMap::<String, (DataSource<'a>, Vec<&Task>)>::new());
        if service.spec.task.container.mounts.is_empty() && service.image_volumes.is_empty() {
            return BTreeMap::new();
        }
        for task in view.tasks_of_service(&service.id) {
            for source in undecided_sources(view, service, task) {
                tasks_by_name.entry(source.name.clone()).or_insert((source, Vec::new())).1.push(task);
            }
        }
        if !tasks_by_name.is_empty() && !self.inventory.is_newer_than(view, service.meta.version) {
            return tasks_by_name
                .values()
                .flat_map(|(_, tasks)| tasks)
                .map(|task| (task.slot, Choice::Later))
                .collect();
        }
        let locations: BTreeMap<&str, _> =
            tasks_by_name.keys().map(|name| (name.as_str(), self.locations(name))).collect();
        let (mut meant_by_slot, mut followers) = (BTreeMap::<u64, (&Task, Vec<_>)>::new(), BTreeSet::new());
        for (name, (source, tasks)) in &tasks_by_name {
            let (all, slots) = (&locations[name.as_str()], BTreeSet::from_iter(tasks.iter().map(|task| task.slot)));
            let mut meant: Meant<'_, 'a> = match self.sharing(service, source, all) {
                Sharing::Anywhere => continue,
                Sharing::One => {
                    let places = self.meant_by_all(service, tasks[0], name, all);
                    followers.extend(slots.iter().skip(1).filter(|_| places.is_empty()));
                    slots.iter().map(|slot| (*slot, places.clone())).collect()
                }
                Sharing::PerReplica if source.is_writable && !service.spec.mode.is_job() => {
                    self.meant_by_replicas(service, &slots, name, self.separate_copies(service, tasks[0], name, all))
                }
                Sharing::PerReplica => {
                    self.meant_by_followers(service, &slots, self.separate_copies(service, tasks[0], name, all))
                }
            };
            for task in tasks {
                let places = meant.remove(&task.slot).filter(|places| !places.is_empty());
                let (_, volumes) = meant_by_slot.entry(task.slot).or_insert((task, Vec::new()));
                volumes.extend(places.map(|places| (name.as_str(), places)));
            }
        }
        let choose = |(slot, (task, volumes)): (u64, (&Task, Places<'_, 'a>))| {
            let is_guess = service.node_holding_slot_volumes(slot).is_none()
                && volumes.iter().flat_map(|(_, places)| places).all(|it| it.is_unowned());
            let wait = is_guess
                .then(|| self.keep_waiting(task))
                .flatten()
                .or_else(|| self.yield_to_waiting_task(service, &volumes));
            Some((slot, wait.or_else(|| self.reconcile(service, task, volumes))?))
        };
        let slots = Vec::from_iter(meant_by_slot.keys().copied());
        let mut choices: BTreeMap<_, _> = meant_by_slot.into_iter().filter_map(choose).collect();
        // While one replica waits, another must not take one of its copies, or draw other services to an empty one.
        if let Some(wait) = choices.values().find(|choice| matches!(choice, Choice::Wait(_))).cloned() {
            let tasks = tasks_by_name.values().flat_map(|(_, tasks)| tasks).filter(|task| slots.contains(&task.slot));
            for task in tasks {
                let choice = choices.entry(task.slot).or_insert_with(|| wait.clone());
                if matches!(choice, Choice::Node(_)) && view.copies_of_slot(task, None).is_empty() {
                    *choice = wait.clone();
                }
            }
        }
        followers.into_iter().for_each(|slot| _ = choices.entry(slot).or_insert(Choice::Later));
        choices
    }

    /// A new leader has no report of a node that is down. A task that has waited for its data may have waited for that node.
    fn keep_waiting(&self, task: &Task) -> Option<Choice<'a>> {
        let is_allowed = waits_for_data(task).then(|| task.spec.constraint_filter())?;
        let has_reported = |node: &Node| self.inventory.reports(self.view).any(|(it, _)| it.id == node.id);
        let mut nodes = self.view.nodes().values().filter(|node| node.is_down() && !node.has_left());
        let host = nodes.find(|node| is_allowed(node) && !has_reported(node))?.hostname();
        Some(Choice::Wait(format!(
            "its volumes may be on {host}, which is down: start it, or run `skep node rm {host}`"
        )))
    }

    /// A further replica of a running service does not take a removed service's copy while another service waits for a choice of it.
    fn yield_to_waiting_task(&self, service: &Service, volumes: &Places<'_, 'a>) -> Option<Choice<'a>> {
        let is_left = |it: &&Location<'a>| it.users.is_empty() && !it.is_unowned();
        let (name, _) =
            volumes.iter().find(|(_, places)| !service.volume_nodes.is_empty() && places.iter().any(is_left))?;
        let mut others = self.writers_of(name).filter(|it| it.volume_nodes.is_empty());
        let other = others.find(|it| self.view.tasks_of_service(&it.id).any(|task| waits_for_data(task)))?.name();
        Some(Choice::Wait(format!(
            "service {other} may need the same copy of volume {name}: see `skep service ps {other}`"
        )))
    }

    /// The one copy of a name: that on which a replica writes, or else one with files, or else the one that another task has just got.
    fn meant_by_all<'l>(
        &self,
        service: &Service,
        task: &Task,
        name: &str,
        all: &'l [Location<'a>],
    ) -> Vec<&'l Location<'a>> {
        let writes = |user: &Service| self.writers_of(name).any(|it| it.id == user.id);
        let is_of_global_service =
            |it: &Location<'a>| !it.users.is_empty() && it.users.iter().all(|(user, slot)| *slot == 0 && writes(user));
        let copies = || all.iter().filter(|it| !it.is_outdated && !is_of_global_service(it));
        let is_held_by = |it: &Location<'a>, is_holder: &dyn Fn(&Service) -> bool| {
            it.holders.iter().any(|user| !user.spec.mode.is_global() && is_holder(user))
        };
        let mut places =
            copies().filter(|it| is_held_by(it, &|user| user.has_volume_affinity() && writes(user))).collect_vec();
        if places.is_empty() {
            places.extend(copies().filter(|it| it.may_have_files));
        }
        if places.is_empty() {
            places.extend(copies().find(|it| is_held_by(it, &|_| true)));
        }
        let is_allowed = task.spec.constraint_filter();
        // A constraint chooses among several copies, but does not keep a replica from the one that it has used.
        let is_possible =
            |it: &&Location<'a>| self.view.node(it.node_id).is_none_or(&is_allowed) || it.is_used_by(service);
        if places.iter().any(is_possible) {
            places.retain(is_possible);
        }
        self.with_last_run(service, places)
    }

    /// A job that could mean several copies means the one on which it last ran.
    fn with_last_run<'l>(&self, service: &Service, places: Vec<&'l Location<'a>>) -> Vec<&'l Location<'a>> {
        let runs =
            self.view.tasks_of_service(&service.id).filter(|task| task.job_iteration.is_some() && task.has_started());
        let last_run = runs.max_by_key(|task| task.created_at_version);
        let place = last_run.and_then(|task| places.iter().copied().find(|it| task.node_id == it.node_id));
        place.map_or(places, |place| vec![place])
    }

    /// The copies from which replicas that need one each can choose.
    fn separate_copies<'l>(
        &self,
        service: &Service,
        task: &Task,
        name: &str,
        all: &'l [Location<'a>],
    ) -> Vec<&'l Location<'a>> {
        let (view, is_allowed) = (self.view, task.spec.constraint_filter());
        // Such as /var/log: what is on a node is not a service's data before that has run there.
        let is_on_every_node = is_directory(name)
            && view
                .nodes()
                .values()
                .filter(|node| is_allowed(node) && self.inventory.is_known(node))
                .all(|node| self.inventory.volume(&node.id, name).is_some());
        let has_left_it = |it: &Location<'a>| {
            it.slots.iter().any(|(user, _)| *user == service.name() || view.existing_service(user).is_none())
        };
        let is_candidate = |it: &&Location<'a>| {
            it.is_used_by(service)
                || view.node(it.node_id).is_none_or(&is_allowed) && (!is_on_every_node || has_left_it(it))
        };
        all.iter().filter(|it| !it.is_outdated).filter(is_candidate).collect()
    }

    /// A replica means the copy that it has used, or else that of its number in another service, or else a copy that no replica needs.
    fn meant_by_replicas<'l>(
        &self,
        service: &Service,
        slots: &BTreeSet<u64>,
        volume: &str,
        all: Vec<&'l Location<'a>>,
    ) -> Meant<'l, 'a> {
        let (name, service_slots) = (service.name(), self.slots_of(service));
        let has_own_replica =
            |it: &Location<'_>| it.slots.iter().any(|(user, slot)| *user == name && service_slots.contains(slot));
        // A service that has copies of its own joins only the services with which it shares one, and those that were removed.
        let own_copies = all.iter().filter(|it| it.is_used_by(service));
        let partners = BTreeSet::from_iter(own_copies.flat_map(|it| &it.users).map(|(user, _)| &user.id));
        let may_join = |it: &Location<'_>| {
            partners.is_empty()
                || it.users.iter().all(|(user, _)| partners.contains(&user.id))
                || it.slots.iter().any(|(user, _)| self.view.existing_service(user).is_none())
        };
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
                false if unowned.len() > homeless_count && !is_directory(volume) => places.extend(&unowned),
                false => {}
                true if spare.len() > homeless_count => places.clone_from(&spare),
                // The slot's own volume may be empty or lost. Its node then checks it.
                true => places
                    .extend(next_spare.next().or(all.iter().copied().find(|it| it.slots.contains(&(name, *slot))))),
            }
        }
        meant
    }

    /// A job, or a service that only reads, means the copy of a replica that writes. All its tasks may share that.
    fn meant_by_followers<'l>(
        &self,
        service: &Service,
        slots: &BTreeSet<u64>,
        mut copies: Vec<&'l Location<'a>>,
    ) -> Meant<'l, 'a> {
        let owner_slots = |it: &Location<'_>| {
            it.users
                .iter()
                .filter(|(user, _)| user.id != service.id && user.has_volume_affinity())
                .map(|it| it.1)
                .collect_vec()
        };
        let has_owner = copies.iter().any(|it| !owner_slots(it).is_empty());
        copies.retain(|it| if has_owner { !owner_slots(it).is_empty() } else { it.may_have_files });
        let copies = self.with_last_run(service, copies);
        let meant_by = |slot: u64| match copies.len() == 1 || has_owner && service.spec.mode.is_job() {
            true => copies.clone(),
            false => Vec::from_iter(copies.iter().copied().find(|it| owner_slots(it).contains(&slot))),
        };
        slots.iter().map(|slot| (*slot, meant_by(*slot))).collect()
    }

    /// Combines what a task's volumes mean. A directory that the service has never used counts only if no volume does.
    fn reconcile(&self, service: &'a Service, task: &Task, mut volumes: Places<'_, 'a>) -> Option<Choice<'a>> {
        let view = self.view;
        let home = pinned_node(view, service, task).and_then(|id| view.node(id));
        let volume_at_home = home.and_then(|node| {
            let has_data = |name: &String| {
                view.volume_copy(name, &node.id).is_some()
                    || self.inventory.volume(&node.id, name).is_some_and(|it| it.has_files)
            };
            // Only a volume that the slot keeps speaks for its node. If all its volumes change, it is placed like a new slot.
            let is_kept = |name: &String| has_data(name) && volumes.iter().all(|(undecided, _)| undecided != name);
            let kept = task.volume_names(Some(node)).into_iter().find(is_kept)?;
            volumes.retain(|(name, _)| !has_data(&(*name).to_owned()));
            Some((kept, node.id.as_str()))
        });
        let has_named_volume = volumes.iter().any(|(name, _)| !is_directory(name));
        let is_decisive = |name: &str| !is_directory(name) || volume_at_home.is_none() && !has_named_volume;
        volumes.retain(|(name, places)| is_decisive(name) || places.iter().any(|it| it.is_used_by(service)));
        let mut first = volume_at_home;
        for (name, places) in volumes {
            let [place] = places[..] else { return Some(Choice::Wait(describe_ambiguity(service, name, &places))) };
            if let Some(problem) =
                place.record.filter(|_| view.node(place.node_id).is_none()).and_then(|copy| view.data_problem(copy))
            {
                return Some(Choice::Wait(problem));
            }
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

    /// The nodes that are a poor place for a new volume of this task, because they have an outdated copy.
    pub(crate) fn nodes_to_avoid(&self, task: &Task) -> BTreeSet<NodeId> {
        let locations = task.volume_names(None).into_iter().flat_map(|name| self.locations(&name));
        locations.filter(|it| it.is_outdated).map(|it| NodeId::from(it.node_id)).collect()
    }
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
