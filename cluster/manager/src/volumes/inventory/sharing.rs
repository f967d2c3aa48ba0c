//! Decides whether the tasks that mount a name need one copy, one each, or none in particular, and which nodes that rules out.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{FoundVolume, Storage};
use skep_cluster_model::{DataLabel, DataSource, Mode, Node, NodeId, Service, Task, is_directory};

use super::locations::{DataMap, Location};

/// How a service's tasks use the copies of a volume or a host directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Any node that has the files will do: nothing writes to them, or they are not on a local disk.
    Anywhere,
    /// All tasks use one copy.
    One,
    /// Each replica has its own copy.
    PerReplica,
}

/// The nodes on which a task that is not tied to a copy must not start.
#[derive(Debug, Clone, Default)]
pub(crate) struct Limits {
    /// The reason for each node.
    pub excluded: BTreeMap<NodeId, String>,
    /// Why no node may have two of the service's tasks, if none may.
    pub one_per_node: Option<String>,
}

fn is_replica(service: &Service, slot: u64) -> bool {
    slot != 0 && !service.spec.mode.is_job()
}

impl<'a> DataMap<'a> {
    /// What the nodes have reported under a name, including directories that are empty or missing.
    fn reports_of(&self, name: &str) -> impl Iterator<Item = (&'a Node, &'a FoundVolume)> {
        self.inventory.reports(self.view).filter_map(move |(node, all)| Some((node, all.get(name)?)))
    }

    /// The services that write to a name.
    pub(super) fn writers_of(&self, name: &str) -> impl Iterator<Item = &'a Service> {
        self.mounts_of(name).filter(|mount| mount.is_writable).map(|mount| mount.service)
    }

    /// The label of a source: its own, or else another service's for it, or else the one on a node's volume.
    pub(super) fn label_of(&self, source: &DataSource<'_>) -> Option<DataLabel> {
        let of_others =
            self.mounts_of(&source.name).filter_map(|mount| mount.label).filter(|_| !is_directory(&source.name));
        let on_disk = self.reports_of(&source.name).filter_map(|(_, found)| DataLabel::parse(&found.data_label));
        source.label.into_iter().chain(of_others).chain(on_disk).next()
    }

    pub(super) fn is_on_shared_storage(&self, name: &str) -> bool {
        self.reports_of(name).any(|(_, found)| found.storage() == Storage::Shared)
    }

    pub(super) fn sharing(&self, service: &Service, source: &DataSource<'_>, locations: &[Location<'a>]) -> Sharing {
        let (name, label) = (source.name.as_str(), self.label_of(source));
        let is_written = source.is_writable || !is_directory(name) && self.writers_of(name).next().is_some();
        if !is_written
            || label == Some(DataLabel::Disposable)
            || self.reports_of(name).any(|(_, it)| it.storage() != Storage::Local)
        {
            return Sharing::Anywhere;
        }
        let is_spread = service.spec.task.placement.max_replicas_per_node == 1 && service.most_replicas() > 1;
        // That is how an earlier release, or Docker, has left the services that mount it.
        let is_in_use_twice = || {
            let has_replica = |it: &&Location<'a>| {
                it.users
                    .iter()
                    .any(|(user, slot)| is_replica(user, *slot) && self.writers_of(name).any(|it| it.id == user.id))
            };
            let copies = || locations.iter().filter(|it| it.is_needed());
            // So have the replicas of a service that was removed.
            let removed_slots = copies().filter(|it| it.may_have_files).flat_map(|it| {
                let removed =
                    it.slots.iter().filter(|(user, slot)| *slot != 0 && self.view.existing_service(user).is_none());
                removed.map(|(user, _)| (*user, it.node_id))
            });
            copies().filter(has_replica).nth(1).is_some() || !removed_slots.unique().map(|(user, _)| user).all_unique()
        };
        match label {
            _ if source.depends_on_node => Sharing::PerReplica,
            Some(DataLabel::Shared) => Sharing::One,
            Some(_) => Sharing::PerReplica,
            None if is_directory(name) || is_spread || is_in_use_twice() => Sharing::PerReplica,
            None if self.writers_of(name).all(|it| it.spec.mode.is_global()) => Sharing::PerReplica,
            None => Sharing::One,
        }
    }

    /// The other services that must run on the same copy of a name as `service`.
    pub(super) fn partners(&self, service: &Service, name: &str) -> Vec<&'a Service> {
        let others = self.mounts_of(name).map(|mount| mount.service);
        others.filter(|it| it.id != service.id && !it.spec.mode.is_global()).collect()
    }

    /// `name`, and the names that must be on its node because a service mounts them beside it, or beside another of them.
    fn linked_names(&self, name: &str) -> BTreeSet<String> {
        let (mut linked, mut pending) = (BTreeSet::from([name.to_owned()]), vec![name.to_owned()]);
        while let Some(name) = pending.pop() {
            for service in self.mounts_of(&name).map(|mount| mount.service).filter(|it| !it.spec.mode.is_global()) {
                let is_one_copy =
                    |it: &DataSource<'_>| self.sharing(service, it, &self.locations(&it.name)) == Sharing::One;
                let sources =
                    service.data_sources(1, None).into_iter().filter(is_one_copy).map(|it| it.name).collect_vec();
                if sources.contains(&name) {
                    pending.extend(sources.into_iter().filter(|it| linked.insert(it.clone())));
                }
            }
        }
        linked
    }

    /// The nodes that a new copy of `name` must avoid, with the reasons: a service that needs it could not run there.
    fn nodes_without_partners(&self, service: &Service, name: &str) -> BTreeMap<NodeId, String> {
        let (mut excluded, nodes) = (BTreeMap::new(), || self.view.nodes().values());
        let planned =
            self.planned_specs().iter().filter(|it| it.annotations.name != service.name() && !it.mode.is_global());
        let linked_names = self.linked_names(name);
        let home = linked_names.iter().filter(|it| *it != name).find_map(|other| {
            let copies = self.locations(other).into_iter().filter(Location::is_needed);
            copies.exactly_one().ok().map(|copy| (other, copy))
        });
        if let Some((other, copy)) = home {
            let reason = format!("{name} is needed beside volume {other}, which is on {}", copy.hostname);
            excluded.extend(nodes().filter(|it| it.id != copy.node_id).map(|it| (it.id.clone(), reason.clone())));
        }
        for linked in &linked_names {
            let planned = planned.clone().filter(|it| it.task.data_mounts().any(|mount| mount.source == *linked));
            for spec in self.partners(service, linked).into_iter().map(|it| &it.spec).chain(planned) {
                let (is_allowed, partner) = (spec.task.constraint_filter(), &spec.annotations.name);
                let reason = || format!("{partner} shares volume {linked}, and cannot run there");
                excluded.extend(nodes().filter(|node| !is_allowed(node)).map(|node| (node.id.clone(), reason())));
            }
        }
        excluded
    }

    /// The limits for a service's tasks that are like `task`.
    pub(crate) fn limits(&self, service: &'a Service, task: &Task) -> Limits {
        let mut limits = Limits::default();
        for source in service.data_sources(task.slot, None) {
            let (name, locations) = (&source.name, self.locations(&source.name));
            match self.sharing(service, &source, &locations) {
                Sharing::Anywhere => {
                    let lacking = self.nodes_lacking(service, task, name).into_iter();
                    limits
                        .excluded
                        .extend(lacking.map(|id| (id.clone(), format!("the files of {name} are not there"))));
                }
                Sharing::One => limits.excluded.extend(self.nodes_without_partners(service, name)),
                Sharing::PerReplica => {
                    let is_one_name = service.data_sources(task.slot + 1, None).iter().any(|it| it.name == *name);
                    let is_doubled = locations
                        .iter()
                        .any(|it| it.slots.iter().filter(|(user, _)| *user == service.name()).count() > 1);
                    let is_separate =
                        self.label_of(&source).is_some() || !is_directory(name) && !source.depends_on_node;
                    if source.is_writable
                        && matches!(service.spec.mode, Mode::Replicated(_))
                        && is_one_name
                        && is_separate
                        && !is_doubled
                    {
                        limits.one_per_node = Some(format!(
                            "each replica needs its own {name}; to share it, use the label skep.data=shared"
                        ));
                    }
                }
            }
        }
        limits
    }

    /// The nodes on which a task would get a new, empty source, while another node has files under that name. A service that has never
    /// run may create it, unless it can run on a node that has them.
    fn nodes_lacking(&self, service: &Service, task: &Task, name: &str) -> BTreeSet<&'a NodeId> {
        let (view, is_allowed, is_shared) = (self.view, task.spec.constraint_filter(), self.is_on_shared_storage(name));
        let has_files = |found: &FoundVolume| found.has_files || found.storage() == Storage::Shared;
        let has_run = view
            .tasks_of_service(&service.id)
            .any(|it| it.has_started() && it.spec.container.mounts == task.spec.container.mounts);
        let is_disposable =
            self.reports_of(name).any(|(_, it)| DataLabel::parse(&it.data_label) == Some(DataLabel::Disposable));
        if is_disposable
            || !self.reports_of(name).any(|(node, found)| has_files(found) && (has_run || is_allowed(node)))
        {
            return BTreeSet::new();
        }
        let is_lacking = |found: Option<&FoundVolume>| match found {
            // An empty local directory is then a mount point on which the share is not mounted.
            Some(found) => found.is_missing || is_shared && !has_files(found),
            None => !is_directory(name),
        };
        self.inventory.reports(view).filter(|(_, all)| is_lacking(all.get(name))).map(|(node, _)| &node.id).collect()
    }
}
