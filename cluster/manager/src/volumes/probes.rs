//! Volume probes are periodic requests from the swarm leader to each node. The node checks that its volumes hold the data recorded in the
//! cluster store, increments their generation counters, and marks them as protected from pruning.
//!
//! A volume's generation is raised on the node's disk first and in the store afterwards, so only an outdated copy of the volume is ever
//! behind the store. [`ProbePlanner`] makes the decisions, and `exchange` does the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_cluster_api::{
    DataFinding, DataProblem, DataRule, ObjectKind, StoreAction, VolumeCopy, VolumeData, VolumeOperation, VolumeProbe,
    VolumeStepResult,
};
use skep_cluster_model::{Node, NodeState, Task, TaskId, data_guard, is_directory};
use skep_cluster_store::{View, remove, update};

use super::data::edit_record;
use super::inventory::collector::{CONCURRENT_NODES, ROUND};
use crate::volumes::inventory::{Inventory, SharedInventory, prune_protection};

/// A volume is checked in every round while it has a problem, and for this many rounds after its record, node or tasks change. The extra
/// checks let the node detect the first files that a new task writes.
const FOLLOW_UP_ROUNDS: u64 = 5;
/// Every volume is checked at least once in this many intervals of `ROUND`. If a node's disk is rolled back by less than that time, the
/// rollback may go undetected.
const ROUNDS_PER_PERIOD: u64 = 15;

/// A request to one node to compare its volumes with the store.
pub struct Probe {
    pub node_id: String,
    /// The check that the node should run on each volume, including the data that the volume is expected to hold. The key is the volume
    /// name.
    pub volumes: BTreeMap<String, VolumeProbe>,
    /// The volumes' store records at the time when this request was built. The node's result for a volume is discarded if its records have
    /// changed since.
    basis: Vec<(VolumeCopy, Option<VolumeData>)>,
}

/// The state of a volume, its node and its tasks when the volume was last checked. If any field changes, the leader checks the volume again
/// immediately.
#[derive(PartialEq)]
struct Trigger {
    copy_version: u64,
    node_since_ns: i64,
    rule: DataRule,
    prune_protection: String,
    /// The tasks that have started and not ended, and whether each is running.
    started: Vec<(TaskId, bool)>,
    has_waiting_task: bool,
}

struct LastProbe {
    trigger: Trigger,
    round: u64,
    /// The last probe round in which this volume copy is probed again, even if nothing changes.
    repeats_until: u64,
    /// Whether a task may have written to the volume since its generation was last known to have increased.
    owes_generation: bool,
}

/// Decides which volume copies to probe, and which results to store. A new planner probes all copies.
#[derive(Default)]
pub struct ProbePlanner {
    /// When and why each volume was last checked on its node, keyed by `VolumeCopy` ID.
    last: BTreeMap<String, LastProbe>,
    busy_nodes: BTreeSet<String>,
}

impl ProbePlanner {
    /// The probes to send now. `elapsed` is monotonic. Each must be passed to [`Self::finish`].
    pub fn plan(&mut self, view: &View, inventory: &Inventory, elapsed: Duration) -> Vec<Probe> {
        let probe_round = elapsed.as_secs() / ROUND.as_secs();
        let held_copies = copies_of_operations(view, VolumeOperation::holds_tasks);
        // Do not increment the generation counter of volumes that are being moved or restored. The generation of the destination volume is
        // derived from it.
        let frozen_copies = copies_of_operations(view, |volume_operation| {
            volume_operation.is_running() && !volume_operation.destination.is_empty() && !volume_operation.has_switched
        });
        self.last.retain(|id, _| view.volume_copies().contains_key(id) && !held_copies.contains(id));
        // A copy that the store may be wrong about is confirmed only once the inventory shows no newer state of it on another node.
        let is_doubted = |copy: &VolumeCopy| {
            copy.is_unconfirmed
                && (!inventory.is_newer_than(view, 0) || inventory.find_moved_data(view, copy).is_some())
        };
        let mut volumes_by_node: BTreeMap<&str, Vec<&VolumeCopy>> = BTreeMap::new();
        for volume_copy in view.volume_copies().values().filter(|it| !held_copies.contains(&it.id) && !is_doubted(it)) {
            volumes_by_node.entry(&volume_copy.node_id).or_default().push(volume_copy);
        }
        let mut probes = Vec::new();
        for (id, copies) in volumes_by_node {
            let can_probe_node = self.busy_nodes.len() < CONCURRENT_NODES && !self.busy_nodes.contains(id);
            let Some(node) = view.node(id).filter(|node| can_probe_node && node.status.state == NodeState::Ready)
            else {
                continue;
            };
            let tasks = live_tasks_by_volume(view, node);
            let mut probe = Probe { node_id: id.to_owned(), volumes: BTreeMap::new(), basis: Vec::new() };
            for volume_copy in copies {
                let tasks = tasks.get(&volume_copy.name).map_or(&[][..], Vec::as_slice);
                let Some(mut request) = self.request_if_due(view, node, volume_copy, tasks, probe_round) else {
                    continue;
                };
                request.raises_generation &= !frozen_copies.contains(&volume_copy.id);
                probe.volumes.insert(volume_copy.name.clone(), request);
                probe.basis.push((volume_copy.clone(), view.volume_data(volume_copy).cloned()));
            }
            if !probe.volumes.is_empty() {
                self.busy_nodes.insert(id.to_owned());
                probes.push(probe);
            }
        }
        probes
    }

    fn request_if_due(
        &mut self,
        view: &View,
        node: &Node,
        copy: &VolumeCopy,
        tasks: &[&Task],
        probe_round: u64,
    ) -> Option<VolumeProbe> {
        let started_tasks = tasks.iter().filter(|task| task.has_started() && !data_guard::waits_for_data(task));
        let started_tasks: Vec<_> = started_tasks.map(|task| (task.id.clone(), task.is_running_as_desired())).collect();
        let (requires_exact_data, has_started_tasks, problem) =
            (view.is_guarded(copy), !started_tasks.is_empty(), view.probed_problem(copy));
        let mut expected_data = view.data_expectation(copy, requires_exact_data);
        // After a node rejoins or the swarm is restored, the operator may recreate or import a missing volume. Accept such a volume unless
        // it is an outdated copy.
        let may_be_created = copy.is_unconfirmed && problem == DataProblem::Missing;
        if may_be_created && !is_directory(&copy.name) || expected_data.rule() == DataRule::Adopt && !has_started_tasks
        {
            expected_data.set_rule(DataRule::RefuseOutdated);
        }
        let protection = prune_protection(view, copy).unwrap_or_default();
        let probe_trigger = Trigger {
            copy_version: copy.meta.unwrap_or_default().version,
            node_since_ns: node.status.since_ns,
            rule: expected_data.rule(),
            prune_protection: protection.clone(),
            started: started_tasks,
            has_waiting_task: tasks.iter().any(|task| data_guard::waits_for_data(task)),
        };
        let last_probe = self.last.get(&copy.id);
        let (repeats_until, may_have_writes) = match last_probe.filter(|last_probe| last_probe.trigger == probe_trigger)
        {
            None => (
                probe_round + FOLLOW_UP_ROUNDS,
                has_started_tasks || last_probe.is_some_and(|last_probe| !last_probe.trigger.started.is_empty()),
            ),
            Some(last_probe) if probe_round / ROUNDS_PER_PERIOD > last_probe.round / ROUNDS_PER_PERIOD => {
                (last_probe.repeats_until, has_started_tasks && requires_exact_data)
            }
            Some(last_probe) => {
                let needs_repeat_probe =
                    copy.is_unconfirmed || problem != DataProblem::None || probe_trigger.has_waiting_task;
                (probe_round > last_probe.round && (needs_repeat_probe || last_probe.round < last_probe.repeats_until))
                    .then_some((last_probe.repeats_until, false))?
            }
        };
        let owes_generation = may_have_writes || last_probe.is_some_and(|last_probe| last_probe.owes_generation);
        self.last.insert(
            copy.id.clone(),
            LastProbe { trigger: probe_trigger, round: probe_round, repeats_until, owes_generation },
        );
        Some(VolumeProbe { expected: Some(expected_data), raises_generation: owes_generation, kept_for: protection })
    }

    /// Converts a node's volume check results into atomic groups of store actions. A volume whose result is missing or stale is checked
    /// again in the next round.
    pub fn finish(
        &mut self,
        view: &View,
        inventory: &SharedInventory,
        probe: &Probe,
        result: Option<&VolumeStepResult>,
    ) -> Vec<Vec<StoreAction>> {
        self.busy_nodes.remove(&probe.node_id);
        let findings = result.iter().flat_map(|result| &result.probe).flat_map(|findings| &findings.volumes);
        for (name, _) in findings.filter(|(_, finding)| finding.problem() == DataProblem::Missing) {
            inventory.forget(&probe.node_id, name);
        }
        let held_copies = copies_of_operations(view, VolumeOperation::holds_tasks);
        let mut action_groups = Vec::new();
        for (volume_copy, data_record) in &probe.basis {
            let Some(last_probe) =
                self.last.get_mut(&volume_copy.id).filter(|_| !held_copies.contains(&volume_copy.id))
            else {
                continue;
            };
            let are_records_unchanged = view.volume_copy(&volume_copy.name, &volume_copy.node_id) == Some(volume_copy)
                && view.volume_data(volume_copy) == data_record.as_ref();
            let actions = result
                .filter(|_| are_records_unchanged)
                .and_then(|result| result.probe.as_ref()?.volumes.get(&volume_copy.name))
                .map(|finding| record_finding(view, volume_copy, finding));
            match actions {
                Some(_) => last_probe.owes_generation = false,
                None => last_probe.repeats_until = last_probe.repeats_until.max(last_probe.round + 1),
            }
            action_groups.extend(actions.filter(|actions| !actions.is_empty()));
        }
        action_groups
    }

    /// Schedules every known volume to be checked again on its node in the next polling round.
    pub(super) fn repeat_all(&mut self) {
        self.last
            .values_mut()
            .for_each(|last_probe| last_probe.repeats_until = last_probe.repeats_until.max(last_probe.round + 1));
    }
}

/// The IDs of the volume copies that the selected operations affect.
fn copies_of_operations(view: &View, is_selected: impl Fn(&VolumeOperation) -> bool) -> BTreeSet<String> {
    let mut copy_ids = BTreeSet::new();
    for operation in view.operations().filter(|operation| is_selected(operation)) {
        for node in operation.nodes() {
            copy_ids.extend(operation.volumes.iter().map(|name| VolumeCopy::id_of(name, node)));
        }
    }
    copy_ids
}

fn live_tasks_by_volume<'a>(view: &'a View, node: &Node) -> BTreeMap<String, Vec<&'a Task>> {
    let mut tasks: BTreeMap<String, Vec<&Task>> = BTreeMap::new();
    for task in view.tasks_of_node(&node.id).filter(|task| task.is_on_its_node()) {
        for name in task.volume_names(Some(node)) {
            tasks.entry(name).or_default().push(task);
        }
    }
    tasks
}

/// Returns the store actions that save the result of checking one volume on its node. Committing them fails with a version conflict if the
/// `VolumeCopy` or `VolumeData` record has changed in the meantime.
pub fn record_finding(view: &View, copy: &VolumeCopy, finding: &DataFinding) -> Vec<StoreAction> {
    let mut tasks = view.tasks_using_volumes(std::slice::from_ref(&copy.name), &copy.node_id);
    tasks.retain(|task| task.is_desired_to_run() && task.is_on_its_node());
    let is_claimed_by_replica = view.slots_keeping(copy).next().is_some();
    let is_volume_needed = is_claimed_by_replica || !tasks.is_empty() || copy.is_unconfirmed && !copy.slots.is_empty();
    // Nothing else would ever remove the record of a directory that is gone or empty.
    let is_gone = finding.problem() == DataProblem::Missing || is_directory(&copy.name) && finding.identity.is_none();
    if is_gone && !is_volume_needed && !view.is_known_loss(copy) {
        // A user has removed the volume, so delete its record. The no-op `update` makes the transaction fail if the record was modified
        // concurrently, because `remove` does not check the version.
        return vec![update(copy.clone()), remove(ObjectKind::VolumeCopy, &copy.id)];
    }
    // Compare the raw enum number, because a later skep release may report a problem that this release does not know.
    if finding.problem != i32::from(DataProblem::None) {
        return Vec::from_iter(edit_record(view, &copy.id, |data| data.problem = finding.problem));
    }
    let record_update = edit_record(view, &copy.id, |data| {
        *data = VolumeData {
            identity: finding.identity.clone(),
            is_released: data.is_released && !(is_claimed_by_replica && tasks.iter().any(|task| task.has_started())),
            ..VolumeData::default()
        };
    });
    let confirm_action = copy.is_unconfirmed.then(|| update(VolumeCopy { is_unconfirmed: false, ..copy.clone() }));
    record_update.into_iter().chain(confirm_action).collect()
}
