//! Queries about the data in a volume's copies: the expected data, its problems, and the users that need it.

use std::collections::BTreeMap;

use skep_cluster_api::{DataExpectation, DataIdentity, DataProblem, DataRule, VolumeCopy, VolumeData};
use skep_cluster_model::{DataLabel, Mount, Node, Service, ServiceSpec, Task, data_guard, is_directory};

use super::View;

impl View {
    pub fn volume_data(&self, copy: &VolumeCopy) -> Option<&VolumeData> {
        self.record(&copy.id)
    }

    /// The identity of the data that a copy should contain, even if that data is currently lost.
    pub fn data_identity(&self, copy: &VolumeCopy) -> Option<&DataIdentity> {
        self.volume_data(copy)?.identity.as_ref()
    }

    /// Whether this node's copy of a volume is obsolete, because a restore, a move or the operator has chosen another node's.
    pub fn is_superseded(&self, copy: &VolumeCopy) -> bool {
        self.volume_data(copy).is_some_and(|data_record| data_record.is_superseded && !data_record.is_loss_accepted)
    }

    /// Returns the problem, such as missing or outdated data, found when this copy of a volume was last inspected. Returns
    /// `DataProblem::None` if the user has since run `volume accept-loss`.
    pub fn probed_problem(&self, copy: &VolumeCopy) -> DataProblem {
        self.volume_data(copy).filter(|data| !data.is_loss_accepted).map_or(DataProblem::None, VolumeData::problem)
    }

    /// Whether this copy of a volume was found missing while a service replica was using it. The store retains its entry even after the
    /// service is removed, because the service may be recreated under any name.
    pub fn is_known_loss(&self, copy: &VolumeCopy) -> bool {
        self.probed_problem(copy) == DataProblem::Missing && copy.parsed_slots().any(|(_, slot)| slot != 0)
    }

    /// Why a node's copy of a volume does not hold the current data, and how to fix that.
    pub fn data_problem(&self, copy: &VolumeCopy) -> Option<String> {
        let VolumeCopy { name, hostname, .. } = copy;
        let accept_hint = || data_guard::accept_command(name, hostname);
        match self.probed_problem(copy) {
            _ if self.node(&copy.node_id).is_none() => Some(format!(
                "{} was on the removed node {hostname}: {}, or run {} to start empty",
                data_guard::subject(name),
                data_guard::restore_advice(name, None),
                accept_hint()
            )),
            DataProblem::Outdated if self.is_superseded(copy) => Some(format!(
                "volume {name} on {hostname} is an outdated copy, which another has replaced: remove it, or run {} to use it as \
                 separate data",
                data_guard::use_command(name, hostname)
            )),
            problem => data_guard::describe(problem, name, hostname),
        }
    }

    /// Whether a service needs exactly this copy's data. If so, no task of any service may start on a substitute volume, which starting the
    /// task would create.
    pub fn is_guarded(&self, copy: &VolumeCopy) -> bool {
        let node = self.node(&copy.node_id);
        self.slots_keeping(copy).any(|(service, slot)| {
            let mut specs = std::iter::once(&service.spec).chain(&service.previous_spec);
            let current = specs.find(|spec| service.mounts_volume(&spec.task, slot, &copy.name, node));
            current
                .is_some_and(|spec| service.data_sources_with(spec, slot, node).iter().any(|it| it.name == copy.name))
        })
    }

    pub fn data_expectation(&self, copy: &VolumeCopy, requires_existing_data: bool) -> DataExpectation {
        let data_record = self.volume_data(copy).cloned().unwrap_or_default();
        let mismatch_rule = match () {
            () if data_record.is_loss_accepted => DataRule::Replace,
            // Like a loss, this outlives the service that has found it.
            () if data_record.problem() == DataProblem::OtherData && !copy.slots.is_empty() => DataRule::Require,
            () if !requires_existing_data => DataRule::Adopt,
            () if data_record.is_released => DataRule::RefuseOutdated,
            () => DataRule::Require,
        };
        let identity = data_record.identity.map(|DataIdentity { id, generation, replaced_ids, .. }| DataIdentity {
            id,
            generation,
            replaced_ids,
            ..DataIdentity::default()
        });
        DataExpectation { identity, rule: mismatch_rule.into(), is_superseded: data_record.is_superseded }
    }

    /// The names of a task's volumes and directories that are not disposable.
    pub fn needed_names(&self, task: &Task, node: Option<&Node>) -> Vec<String> {
        let (Some(service), mut names) = (self.services().get(&task.service_id), task.volume_names(node)) else {
            return Vec::new();
        };
        for (mount, source) in task.spec.recorded_mounts() {
            if service.data_label(Some(mount)) == Some(DataLabel::Disposable) {
                names.retain(|name| task.volume_name(&source, node).as_deref() != Some(name));
            }
        }
        names
    }

    /// Finds a writable mount of a task of `earlier` to whose files `later` would write too, although neither means to share them.
    pub fn find_contested_mount<'a>(&'a self, earlier: &'a Service, later: &Service) -> Option<(&'a Task, &'a Mount)> {
        earlier.written_mounts(&earlier.spec.task).find(|mount| later.find_rival_mount(mount).is_some())?;
        let is_allowed = later.spec.task.constraint_filter();
        self.tasks_of_service(&earlier.id).filter(|task| task.has_started()).find_map(|task| {
            let is_within_reach = |mount: &Mount| match task.mounted_data() {
                Some(data) if data.shared.contains(&mount.target) => true,
                Some(data) if !data.local.contains(&mount.target) => false,
                _ => self.node_of(task).is_some_and(&is_allowed),
            };
            let mut mounts =
                earlier.written_mounts(&task.spec).filter(|it| earlier.data_label(Some(it)) != Some(DataLabel::Shared));
            Some((task.as_ref(), mounts.find(|it| is_within_reach(it) && later.find_rival_mount(it).is_some())?))
        })
    }

    /// Why a service must not return to `older_spec`: that lacks a volume or a directory to which the service writes now.
    pub fn rollback_refusal(&self, service: &Service, older_spec: &ServiceSpec) -> Option<String> {
        let is_storage = |mount: &Mount| {
            let mut reports = self.tasks_of_service(&service.id).filter_map(|task| task.mounted_data());
            !is_directory(&mount.source)
                || reports.any(|it| it.local.contains(&mount.target) || it.shared.contains(&mount.target))
        };
        let is_kept = |mount: &Mount| {
            older_spec.task.container.mounts.iter().any(|it| (&it.source, &it.target) == (&mount.source, &mount.target))
        };
        let Mount { source, target, .. } =
            service.written_mounts(&service.spec.task).find(|it| !is_kept(it) && is_storage(it))?;
        Some(format!(
            "service {} now writes to {source} at {target}, so a rollback would hide that data. Keep today's mounts, and deploy or update \
             with the earlier image or settings",
            service.name()
        ))
    }

    /// Whether another image than that of `older_spec` has become ready on a `VOLUME` that `older_spec` would mount too.
    pub fn may_have_upgraded_data(&self, service: &Service, older_spec: &ServiceSpec) -> bool {
        let (image, older) = (&service.spec.task.container.image, &older_spec.task.container);
        let was_ready = |task: &Task| {
            task.status.running_at_ns != 0
                && (task.has_health_check()
                    || !task.has_exited()
                    || task.run_time_ns() >= service.monitor_period_ns(false))
        };
        let has_volume = |task: &Task| {
            let Some(data) = task.mounted_data() else { return false };
            let mut declared = service.written_mounts(&task.spec).filter(|it| data.declared.contains(&it.target));
            !data.written.is_empty() || declared.any(|mount| older.mounts.iter().any(|it| it.source == mount.source))
        };
        let mut new_tasks = self.tasks_of_service(&service.id).filter(|task| task.spec.container.image == *image);
        *image != older.image && new_tasks.any(|task| was_ready(task) && has_volume(task))
    }

    /// Returns, by volume name, the data identity that each of the task's volumes should have on `node`, and the rule for handling a
    /// mismatch.
    pub fn task_expectations(&self, task: &Task, node: &Node) -> BTreeMap<String, DataExpectation> {
        let needed_names = self.needed_names(task, Some(node));
        let expectation_for = |name: String| {
            let copy = self.volume_copy(&name, &node.id)?;
            let expectation = self.data_expectation(copy, needed_names.contains(&name) || self.is_guarded(copy));
            Some((name, expectation))
        };
        task.volume_names(Some(node)).into_iter().filter_map(expectation_for).collect()
    }

    /// Returns an error message if `task` must not start on `node` because one of its volumes there is, for example, missing or outdated.
    /// Based on the last volume inspection reported to the leader.
    pub fn blocking_problem(&self, task: &Task, node: &Node) -> Option<String> {
        self.task_expectations(task, node).iter().find_map(|(name, expectation)| {
            let copy = self.volume_copy(name, &node.id)?;
            self.data_problem(copy).filter(|_| data_guard::blocks(expectation.rule(), self.probed_problem(copy)))
        })
    }

    /// For the volumes that a task would need on `node`, returns the copies that its slot last used, on any node.
    pub fn copies_of_slot(&self, task: &Task, node: Option<&Node>) -> Vec<&VolumeCopy> {
        let (names, slot) = (self.needed_names(task, node), task.slot_name());
        names.iter().flat_map(|name| self.copies_of_volume(name)).filter(|copy| copy.slots.contains(&slot)).collect()
    }

    /// The node that has a task's volumes, if its slot has since moved to another node with other volumes. This can happen when a service
    /// is rolled back.
    pub fn node_with_earlier_volumes(&self, service: &Service, task: &Task) -> Option<&str> {
        let pinned_node = self.node(service.node_holding_slot_volumes(task.slot)?)?;
        let is_on_pinned_node = |copy: &VolumeCopy| pinned_node.id == copy.node_id.as_str();
        let copies = self.copies_of_slot(task, Some(pinned_node));
        let earlier_copy = *copies.first().filter(|_| !copies.iter().any(|copy| is_on_pinned_node(copy)))?;
        let slot = task.slot_name();
        // Check whether the replica has switched to different volumes on the node that it is pinned to. If not, it only ran elsewhere while
        // volume affinity was off, and should return to its volume on the pinned node.
        let uses_other_volumes = self.volume_copy(&earlier_copy.name, &pinned_node.id).is_none()
            || self.volume_copies().values().any(|copy| is_on_pinned_node(copy) && copy.slots.contains(&slot));
        self.node(&earlier_copy.node_id).filter(|_| uses_other_volumes).map(|node| node.id.as_str())
    }
}
