//! Refuses a change of services that would split their data, give it a second writer, or hide it from them.
//!
//! Each rule judges only what the change introduces, so a service that runs today can always be updated.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_api::MountType;
use skep_cluster_model::data_guard::subject;
use skep_cluster_model::one_off::is_one_off;
use skep_cluster_model::{ContainerSpec, DataLabel, DataSource, Mode, Mount, Service, Task, is_directory, source_name};
use skep_cluster_store::View;
use skep_cluster_store::releases::STACK_LABEL;
use skep_common::duration::SECOND_NS;
use skep_common::mount_point::same_place;
use skep_common::names::image_volume_name;

use super::Inventory;
use super::locations::{DataMap, Location};
use super::sharing::Sharing;
use crate::releases::DataRules;

/// Docker's clients create a stack's services one by one. Those that are created within this time belong to one deploy.
const ONE_DEPLOY_NS: i64 = 5 * SECOND_NS;

/// A change of one or more services.
pub(crate) struct Admission<'a> {
    before: DataMap<'a>,
    after: DataMap<'a>,
    /// The IDs of all services of the deploy, if the change is one.
    deploy: Option<&'a BTreeSet<String>>,
    now_ns: i64,
}

impl DataRules for Inventory {
    fn refusals(
        &self,
        views: [&View; 2],
        deploy: &BTreeSet<String>,
        changed: &[&str],
        now_ns: i64,
    ) -> Vec<Option<String>> {
        let admission = Admission::new(views, self, Some(deploy), now_ns);
        changed.iter().map(|id| admission.refusal(id)).collect()
    }
}

impl<'a> Admission<'a> {
    pub(crate) fn new(
        views: [&'a View; 2],
        inventory: &'a Inventory,
        deploy: Option<&'a BTreeSet<String>>,
        now_ns: i64,
    ) -> Self {
        let [before, after] = views.map(|view| DataMap::new(view, inventory));
        Self { before, after, deploy, now_ns }
    }

    /// Why a service must not get its new spec, with the ways on; `None` if it may.
    pub(crate) fn refusal(&self, service_id: &str) -> Option<String> {
        let service = self.after.view.services().get(service_id).filter(|it| !it.pending_delete)?;
        let old = self.before.view.services().get(service_id).map(AsRef::as_ref);
        if is_one_off(&service.spec.annotations) || service.ignores_data() {
            return None;
        }
        let refuse_source = |source: &DataSource<'_>| {
            let locations = self.after.locations(&source.name);
            let is_one_copy = self.after.sharing(service, source, &locations) == Sharing::One;
            self.several_writers(old, service, source, &locations, is_one_copy)
                .or_else(|| is_one_copy.then(|| self.no_common_node(old, service, &source.name))?)
        };
        let sources = if service.spec.mode.is_global() { Vec::new() } else { service.data_sources(1, None) };
        (old.and_then(|old| self.hidden_data(old, service)))
            .or_else(|| self.abandoned_data(service).filter(|_| old.is_none()))
            .or_else(|| self.second_writer(old, service))
            .or_else(|| sources.iter().find_map(refuse_source))
    }

    /// A database's replicas rely on getting a copy each, and a web server's on sharing one. So skep asks wherever it has a choice of nodes,
    /// and wherever a second replica could start on a `VOLUME` of the image, which a database declares for its files.
    fn several_writers(
        &self,
        old: Option<&Service>,
        service: &Service,
        source: &DataSource<'_>,
        locations: &[Location<'_>],
        is_one_copy: bool,
    ) -> Option<String> {
        let name = &source.name;
        let has_several = |it: &Service| {
            let writes = |slot| it.data_sources(slot, None).iter().any(|it| it.is_writable && it.name == *name);
            it.most_replicas() > 1 && writes(1) && writes(2)
        };
        let has_shared = |it: &Location<'_>| it.slots.iter().filter(|(user, _)| *user == service.name()).count() > 1;
        let is_new = has_several(service) && !old.is_some_and(has_several) && !locations.iter().any(has_shared);
        let filters = self
            .after
            .partners(service, name)
            .into_iter()
            .chain([service])
            .map(|it| it.spec.task.constraint_filter())
            .collect_vec();
        let mut nodes =
            self.after.view.nodes().values().filter(|node| node.may_take_tasks() && filters.iter().all(|it| it(node)));
        let is_declared =
            |task: &Task| task.mounted_data().is_some_and(|it| it.declared.iter().any(|it| it == source.target));
        let is_image_volume = service.spec.task.placement.max_replicas_per_node != 1
            && self.before.view.tasks_of_service(&service.id).any(|task| is_declared(task));
        let is_in_doubt = is_one_copy && nodes.nth(1).is_some() || is_image_volume;
        (is_new && is_in_doubt && self.after.label_of(source).is_none()).then(|| {
            format!(
                "several replicas of {} would write to {}, and skep cannot tell whether they need the same files. Add one of these \
                 labels to the volume (`labels`, or `volume-label`), or to the service for all its volumes (`deploy.labels`, or `--label`): \
                 skep.data=shared (one copy, with all replicas on its node, as for uploads), skep.data=separate (a copy on each node, as for a \
                 database cluster), or skep.data=disposable (a cache)",
                service.name(),
                subject(name)
            )
        })
    }

    fn no_common_node(&self, old: Option<&Service>, service: &Service, name: &str) -> Option<String> {
        let allowed_nodes = |it: &Service| {
            let is_allowed = it.spec.task.constraint_filter();
            BTreeSet::from_iter(self.after.view.nodes().values().filter(|node| is_allowed(node)).map(|node| &node.id))
        };
        let is_unchanged = |old: &Service| {
            old.spec.task.placement.constraints == service.spec.task.placement.constraints
                && old.data_sources(1, None).iter().any(|it| it.name == name)
        };
        // A service that fits no node waits for a node or a label, and may then fit with the others.
        let group = self
            .after
            .partners(service, name)
            .into_iter()
            .chain([service])
            .filter(|it| !allowed_nodes(it).is_empty())
            .collect_vec();
        let common_nodes = group.iter().map(|it| allowed_nodes(it)).reduce(|one, other| &one & &other)?;
        (common_nodes.is_empty() && !old.is_some_and(is_unchanged)).then(|| {
            format!(
                "{} mount volume {name}, but their constraints allow no node that they can share it on. Change the constraints, or give each \
                 a volume of its own, or add the label skep.data=separate to the volume if each node is meant to have its own copy",
                group.iter().map(|it| it.name()).sorted().join(" and ")
            )
        })
    }

    /// Finds the service that `service` seems to replace, and that still writes to the same files.
    fn second_writer(&self, old: Option<&Service>, service: &Service) -> Option<String> {
        let view = self.after.view;
        service.written_mounts(&service.spec.task).next().filter(|_| !service.spec.mode.is_job())?;
        let mut others =
            view.services().values().filter(|it| it.id != service.id && !it.pending_delete && !it.spec.mode.is_job());
        others.find_map(|other| {
            let (task, mount) = view.find_contested_mount(other, service)?;
            // Another service may have taken the files over while this one had no replicas.
            let is_resumed = |old: &Service| is_stopped(old) && !is_stopped(service);
            let has_shared = old.is_some_and(|old| old.find_rival_mount(mount).is_some() && !is_resumed(old));
            let is_meant = || {
                let source = service.data_sources(1, None).into_iter().find(|it| Some(it.name.as_str()) == source_name(mount).as_deref());
                source.is_some_and(|it| self.after.label_of(&it) == Some(DataLabel::Shared))
            };
            (!has_shared && self.replaces(service, other, task, mount) && !is_meant()).then(|| {
                format!(
                    "service {} still writes to {}, so {} would be a second writer. If it replaces that service, remove that (`stack deploy \
                     --prune`, or `service rm`). If both are meant to write, add the label skep.data=shared to the volume or to {2}",
                    other.name(),
                    mount.source,
                    service.name()
                )
            })
        })
    }

    fn replaces(&self, service: &Service, other: &Service, task: &Task, mount: &Mount) -> bool {
        let stack_of = |it: &Service| it.spec.annotations.labels.get(STACK_LABEL).cloned();
        let is_same_stack = stack_of(service).is_some() && stack_of(service) == stack_of(other);
        let (new, earlier, is_same_program) = (&service.spec.task, &other.spec.task, has_same_program(service, other));
        // Two stacks that each declare a volume have the same `name` for it by mistake: `external` is the way to share one.
        let declares = |it: &Mount| it.volume_labels.contains_key(STACK_LABEL);
        let is_exclusive = new.single
            || task.mounted_data().is_some_and(|data| data.declared.contains(&mount.target))
            || !is_same_stack && declares(mount) && service.find_rival_mount(mount).is_some_and(declares);
        match self.deploy {
            Some(ids) if is_same_stack || ids.contains(other.id.as_str()) => !ids.contains(other.id.as_str()),
            _ if is_same_stack && self.now_ns - other.meta.created_at_ns < ONE_DEPLOY_NS => false,
            _ => is_same_program && (is_exclusive || is_same_stack && new.container.env == earlier.container.env),
        }
    }

    /// Finds files that a deploy leaves behind when it renames a service: it removes one, and creates another with the same program.
    fn abandoned_data(&self, service: &Service) -> Option<String> {
        let is_removed = |id: &&String| self.after.view.services().get(id.as_str()).is_some_and(|it| it.pending_delete);
        let removed =
            self.deploy?.iter().filter(is_removed).filter_map(|id| self.before.view.services().get(id.as_str()));
        let (sources, replica) = (service.data_sources(1, None), format!("{}.1", service.name()));
        let is_predecessor = |old: &&Arc<Service>| {
            has_same_program(old, service) && old.spec.task.container.env == service.spec.task.container.env
        };
        removed.filter(is_predecessor).filter(|_| !service.is_disposable()).find_map(|old| {
            let DataSource { name, target, .. } = old.data_sources(1, None).into_iter().find(|source| {
                let mount = service.spec.task.container.mounts.iter().find(|it| same_place(&it.target, source.target));
                let replacement = match sources.iter().find(|it| same_place(it.target, source.target)) {
                    Some(replacement) => replacement.name.clone(),
                    // A cache, or files on another server.
                    None if mount.is_some_and(|it| !it.source.is_empty()) => return false,
                    None => image_volume_name(&replica, source.target),
                };
                source.is_writable && self.has_files(&source.name) && !self.has_files(&replacement)
            })?;
            Some(format!(
                "it replaces service {0}, which has the files of {target} in {name}, and would start empty. To keep the data, mount {name} \
                 there (`name: {name}` on a stack's volume). To start empty, run `skep service rm {0}` first, which leaves the files in {name}",
                old.name()
            ))
        })
    }

    /// Finds a path that has files, and whose new source has none.
    fn hidden_data(&self, old: &Service, service: &Service) -> Option<String> {
        if service.spec.task.container.mounts == old.spec.task.container.mounts {
            return None;
        }
        let has_started = self.before.view.tasks_of_service(&old.id).any(|it| it.has_started());
        let slots = self.before.slots_of(old).into_iter().chain([1]).unique();
        let sources = slots.flat_map(|slot| old.data_sources(slot, None).into_iter().map(move |it| (slot, it)));
        sources.filter(|(_, source)| source.is_writable).find_map(|(slot, source)| {
            let (name, target) = (&source.name, source.target);
            let replacement = self.empty_replacement(old, service, slot, &source)?;
            let has_run = has_started || self.before.locations(name).iter().any(|it| it.is_used_by(old));
            let hint = match is_directory(name) {
                true => String::new(),
                false => format!(" (`name: {name}` on a stack's volume)"),
            };
            (has_run && self.has_files(name)).then(|| {
                format!(
                    "{target} has its files in {name}, and would get {replacement} instead, which is empty. To keep the data, mount {name} \
                     there{hint}, or copy it first. To start empty, run `skep service rm {}` first, which leaves the files in {name}",
                    service.name()
                )
            })
        })
    }

    /// What a slot gets in place of `source`, if that has no files.
    fn empty_replacement(
        &self,
        old: &Service,
        service: &Service,
        slot: u64,
        source: &DataSource<'_>,
    ) -> Option<String> {
        let (mounts, replica) = (&service.spec.task.container.mounts, format!("{}.{slot}", old.name()));
        let name_of = |mount| Some(service.expand_source(source_name(mount)?, slot, None)?.into_owned());
        let is_at_path = |it: &&Mount| {
            same_place(&it.target, source.target) || image_volume_name(&replica, &it.target) == source.name
        };
        let name = match mounts.iter().find(is_at_path) {
            Some(mount) if service.data_label(Some(mount)) == Some(DataLabel::Disposable) => return None,
            Some(mount) if mount.r#type() == MountType::Tmpfs => return Some("a temporary mount".to_owned()),
            Some(mount) if mount.source.is_empty() => image_volume_name(&replica, &mount.target),
            // The files on another server cannot be seen from here.
            Some(mount) => name_of(mount)?,
            None => {
                let is_elsewhere = mounts.iter().filter_map(name_of).any(|name| name == source.name);
                let same_settings = ContainerSpec { mounts: mounts.clone(), ..old.spec.task.container.clone() };
                // Nothing has told the program of the new path, so that is a mistyped one.
                if is_elsewhere && same_settings == service.spec.task.container {
                    return Some("a directory of the container".to_owned());
                }
                let is_declared = self.before.view.tasks_of_service(&old.id).any(|task| {
                    // Another image may want the files at another path.
                    (!is_elsewhere
                        || task.status.running_at_ns != 0
                            && task.spec.container.image == service.spec.task.container.image)
                        && task.mounted_data().is_some_and(|data| data.declared.iter().any(|it| it == source.target))
                });
                (is_declared && !service.is_disposable()).then(|| image_volume_name(&replica, source.target))?
            }
        };
        (name != source.name && !self.has_files(&name)).then_some(name)
    }

    fn has_files(&self, name: &str) -> bool {
        self.before.is_on_shared_storage(name)
            || self.before.locations(name).iter().any(|it| it.may_have_files && !it.is_outdated)
    }
}

fn is_stopped(service: &Service) -> bool {
    service.spec.mode == Mode::Replicated(0)
}

fn has_same_program(one: &Service, other: &Service) -> bool {
    let (one, other) = (&one.spec.task, &other.spec.task);
    (one.image_name(), &one.container.command, &one.container.args)
        == (other.image_name(), &other.container.command, &other.container.args)
}
