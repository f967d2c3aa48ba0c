//! Queries about the data in a volume's copies: the expected data, its problems, and the users that need it.

use std::collections::BTreeMap;

use super::View;
use crate::api::{DataExpectation, DataIdentity, DataProblem, DataRule, VolumeCopy, VolumeData};
use crate::data_guard;
use crate::model::{Node, Service, Task};

impl View {
    pub(crate) fn volume_data(&self, copy: &VolumeCopy) -> Option<&VolumeData> {
        self.record(&copy.id)
    }

    /// The identity of the data that a copy should contain, even if that data is currently lost.
    pub(crate) fn data_identity(&self, copy: &VolumeCopy) -> Option<&DataIdentity> {
        self.volume_data(copy)?.identity.as_ref()
    }

    /// Whether this node's copy of a volume is obsolete, because a restore, a move or the operator has chosen another node's.
    pub(crate) fn is_superseded(&self, copy: &VolumeCopy) -> bool {
        self.volume_data(copy).is_some_and(|data_record| data_record.is_superseded && !data_record.is_loss_accepted)
    }

    /// Returns the problem, such as missing or outdated data, found when this copy of a volume was last inspected. Returns
    /// `DataProblem::None` if the user has since run `volume accept-loss`.
    pub(crate) fn probed_problem(&self, copy: &VolumeCopy) -> DataProblem {
        self.volume_data(copy).filter(|data| !data.is_loss_accepted).map_or(DataProblem::None, VolumeData::problem)
    }

    /// Whether this copy of a volume was found missing while a service replica was using it. The store retains its entry even after the
    /// service is removed, because the service may be recreated under any name.
    pub(crate) fn is_known_loss(&self, copy: &VolumeCopy) -> bool {
        self.probed_problem(copy) == DataProblem::Missing && copy.parsed_slots().any(|(_, slot)| slot != 0)
    }

    /// Why a node's copy of a volume does not hold the current data, and how to fix that.
    pub(crate) fn data_problem(&self, copy: &VolumeCopy) -> Option<String> {
        let VolumeCopy { name, hostname, .. } = copy;
        let accept_hint = || data_guard::accept_command(name, hostname);
        match self.probed_problem(copy) {
            _ if self.node(&copy.node_id).is_none() => Some(format!(
                "volume {name} was on the removed node {hostname}: use `skep volume restore`, or {} to start empty",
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
    pub(crate) fn is_guarded(&self, copy: &VolumeCopy) -> bool {
        self.slots_keeping(copy).any(|(service, _)| service.guards_data())
    }

    pub(crate) fn data_expectation(&self, copy: &VolumeCopy, requires_existing_data: bool) -> DataExpectation {
        let data_record = self.volume_data(copy).cloned().unwrap_or_default();
        let mismatch_rule = match () {
            () if data_record.is_loss_accepted => DataRule::Replace,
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

    /// Returns, by volume name, the data identity that each of the task's volumes should have on `node`, and the rule for handling a
    /// mismatch.
    pub(crate) fn task_expectations(&self, task: &Task, node: &Node) -> BTreeMap<String, DataExpectation> {
        let service_guards_data = || self.services().get(&task.service_id).is_some_and(|service| service.guards_data());
        let expectation_for = |name: String| {
            let copy = self.volume_copy(&name, &node.id)?;
            Some((name, self.data_expectation(copy, service_guards_data() || self.is_guarded(copy))))
        };
        task.volume_names(Some(node)).into_iter().filter_map(expectation_for).collect()
    }

    /// Returns an error message if `task` must not start on `node` because one of its volumes there is, for example, missing or outdated.
    /// Based on the last volume inspection reported to the leader.
    pub(crate) fn blocking_problem(&self, task: &Task, node: &Node) -> Option<String> {
        self.task_expectations(task, node).iter().find_map(|(name, expectation)| {
            let copy = self.volume_copy(name, &node.id)?;
            self.data_problem(copy).filter(|_| data_guard::blocks(expectation.rule(), self.probed_problem(copy)))
        })
    }

    /// Returns the warning to show when a task starts with this copy of a volume although it is outdated or has lost its earlier data.
    /// Returns `None` if no warning is needed.
    pub(crate) fn changed_data_warning(&self, copy: &VolumeCopy) -> Option<String> {
        let data = self.volume_data(copy)?;
        let state = match self.probed_problem(copy) {
            DataProblem::None if !data.needs_warning => return None,
            DataProblem::Outdated => "is an outdated copy",
            _ => "no longer has its earlier data",
        };
        let VolumeCopy { name, hostname, .. } = copy;
        Some(format!(
            "started although volume {name} on {hostname} {state}; use `skep volume restore` if there is a backup"
        ))
    }

    /// For the volumes that a task would mount on `node`, returns the copies that its slot last used, on any node.
    pub(crate) fn copies_of_slot(&self, task: &Task, node: Option<&Node>) -> Vec<&VolumeCopy> {
        let (names, slot) = (task.volume_names(node), task.slot_name());
        names.iter().flat_map(|name| self.copies_of_volume(name)).filter(|copy| copy.slots.contains(&slot)).collect()
    }

    /// The node that has a task's volumes, if its slot has since moved to another node with other volumes. This can happen when a service
    /// is rolled back.
    pub(crate) fn node_with_earlier_volumes(&self, service: &Service, task: &Task) -> Option<&str> {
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
