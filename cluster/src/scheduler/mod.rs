//! The scheduler assigns each PENDING task to a node: of those that pass every filter, the one with the fewest tasks of
//! the service.
//!
//! All tasks of a service version are placed in one batch, using in-memory counts, so that thousands of tasks cost little more than one. An
//! unschedulable task records the reason in its status. A running task is moved only on request: see [`rebalance`].

mod existing_data;
mod filters;
mod neighbours;
mod nodes;
mod rank;
mod reasons;
mod rebalance;
mod volumes;

pub(crate) use volumes::nodes_for_slots;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::duration::SECOND_NS;

use crate::data_guard;
use crate::model::{NodeId, Service, ServiceId, Task, TaskReason, TaskSlot, TaskState};
use crate::reconciler::{Decision, IdSource, Reconciler};
use crate::store::{ChangeReader, View, update};
use existing_data::{SlotNodes, nodes_with_existing_data};
use filters::{Filter, RejectReason};
use neighbours::{AffinityPreference, AffinityRules};
use nodes::{NodeInfo, NodeInfoCache};
use rank::RankingPreferences;
use reasons::{explain_unschedulable, strip_reason_details};

pub(crate) use rebalance::Rebalancer;

/// How often the details in a pending task's reason are refreshed. They change with every task that starts or ends.
const REASON_REFRESH_INTERVAL_NS: i64 = 30 * SECOND_NS;

/// Placement hints from outside the store. They change constantly, and only break ties.
#[derive(Debug, Clone, Default)]
pub(crate) struct PlacementHints {
    /// The nodes that have the image.
    pub nodes_with_image: BTreeSet<NodeId>,
    /// CPU demand of each node, in quarters of its capacity.
    pub busy: Arc<BTreeMap<NodeId, u32>>,
}

/// Returns the placement hints that nodes have reported, for an image.
pub(crate) type HintSource = Arc<dyn Fn(&str) -> PlacementHints + Send + Sync>;

/// The reconciler that assigns tasks to nodes.
#[derive(Default)]
pub(crate) struct Scheduler {
    reader: ChangeReader,
    survey: NodeInfoCache,
    hint_source: Option<HintSource>,
}

impl Scheduler {
    /// A scheduler that uses the placement hints reported by nodes.
    pub(crate) fn with_hints(hint_source: HintSource) -> Self {
        Self { hint_source: Some(hint_source), ..Self::default() }
    }
}

impl Reconciler for Scheduler {
    fn name(&self) -> &'static str {
        "scheduler"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        self.survey.mark_changed_nodes_stale(self.reader.read_changes(view, now_ns));
        // Also when nothing is pending, so that the next task does not pay for all the accumulated changes.
        let nodes = self.survey.refresh_stale_nodes(view, now_ns);
        let groups = pending_task_groups(view);
        if groups.is_empty() {
            return Decision::default();
        }
        let affinity_rules = AffinityRules::new(view);
        let (hint_source, used_nodes) = (self.hint_source.as_ref(), BTreeSet::new());
        let mut pass =
            SchedulingPass { affinity_rules, nodes, hint_source, now_ns, used_nodes, decision: Decision::default() };
        let is_short = groups.values().flatten().any(|task| !task.status.err.is_empty());
        let mut reserving = if is_short { find_tasks_awaiting_successors(view) } else { Vec::new() };
        for ((claim, ..), tasks) in groups {
            if claim >= SchedulingPriority::Displaced {
                pass.reserve_capacity_of(std::mem::take(&mut reserving));
            }
            let Some(first) = tasks.first() else { continue };
            let filter = Filter::new(first, &pass.affinity_rules);
            let service = view.services().get(&first.service_id).map(AsRef::as_ref);
            let existing = service.map(|service| nodes_with_existing_data(view, service)).unwrap_or_default();
            let (bound, mut free): (Vec<&Task>, Vec<&Task>) =
                tasks.into_iter().partition(|task| required_node(view, service, task, &existing).is_some());
            let moving = OnceCell::new();
            for task in bound {
                let other = pass
                    .find_fallback_node(service, task, &filter, &moving)
                    .filter(|_| !existing.contains_key(&task.slot));
                let node = other.as_ref().map(NodeId::as_str).or_else(|| required_node(view, service, task, &existing));
                pass.assign_to_bound_node(task, node, &filter);
            }
            if claim == SchedulingPriority::Succeeds {
                reserving.extend(pass.defer_until_predecessor_stops(&mut free, &filter));
            }
            let followers = service
                .filter(|_| matches!(claim, SchedulingPriority::Succeeds | SchedulingPriority::Displaced))
                .map(|it| pass.affinity_rules.services_with_affinity_to(it));
            pass.place_tasks(free, &filter, followers.unwrap_or_default());
        }
        let SchedulingPass { used_nodes, decision, .. } = pass;
        self.survey.mark_nodes_stale(used_nodes);
        decision
    }
}

/// Scheduling order: the capacity that a task frees goes to the next task in its slot, however long others have waited.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SchedulingPriority {
    HasVolumes,
    Succeeds,
    /// The task's predecessor ran on a node that now accepts no tasks, so it freed no capacity.
    Displaced,
    None,
}

/// The pending tasks in groups of equivalent ones, in scheduling order.
fn pending_task_groups(view: &View) -> BTreeMap<(SchedulingPriority, &ServiceId, u64), Vec<&Task>> {
    let (mut groups, mut predecessors) = (BTreeMap::<_, Vec<&Task>>::new(), BTreeMap::new());
    for task in view.unassigned_tasks().filter(|task| task.state() == TaskState::Pending && task.is_desired_to_run()) {
        let predecessors: &BTreeMap<TaskSlot, &Task> = predecessors.entry(&task.service_id).or_insert_with(|| {
            let previous = view
                .tasks_of_service(&task.service_id)
                .filter(|it| !it.is_desired_to_run() && it.keeps_reservation_for_successor());
            let mut previous: Vec<&Task> = previous.map(AsRef::as_ref).collect();
            previous.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
            previous.into_iter().map(|it| (it.task_slot(), it)).collect()
        });
        let claim = match view
            .services()
            .get(&task.service_id)
            .and_then(|service| service.node_holding_slot_volumes(task.slot))
        {
            Some(_) => SchedulingPriority::HasVolumes,
            None => match predecessors.get(&task.task_slot()) {
                Some(last) if view.node_of(last).is_some_and(|node| node.may_take_tasks()) => {
                    SchedulingPriority::Succeeds
                }
                Some(_) => SchedulingPriority::Displaced,
                None => SchedulingPriority::None,
            },
        };
        groups.entry((claim, &task.service_id, task.spec_version)).or_default().push(task);
    }
    groups
}

/// The tasks whose replacements have been created and await address allocation.
fn find_tasks_awaiting_successors(view: &View) -> Vec<&Task> {
    let mut upcoming: BTreeMap<&ServiceId, BTreeSet<TaskSlot>> = BTreeMap::new();
    for task in view.unassigned_tasks().filter(|it| it.state() == TaskState::New && it.is_desired_to_run()) {
        if task.status.err.is_empty() {
            upcoming.entry(&task.service_id).or_default().insert(task.task_slot());
        }
    }
    let mut last: BTreeMap<(&ServiceId, TaskSlot), &Task> = BTreeMap::new();
    for (service, slots) in upcoming {
        for task in view
            .tasks_of_service(service)
            .filter(|it| it.keeps_reservation_for_successor() && slots.contains(&it.task_slot()))
        {
            let key = (service, task.task_slot());
            if last.get(&key).is_none_or(|other| other.creation_order_key() < task.creation_order_key()) {
                last.insert(key, task);
            }
        }
    }
    last.into_values().filter(|task| !task.is_desired_to_run()).collect()
}

/// The inputs and decisions of one scheduling pass.
struct SchedulingPass<'a> {
    affinity_rules: AffinityRules<'a>,
    nodes: &'a mut BTreeMap<NodeId, NodeInfo>,
    hint_source: Option<&'a HintSource>,
    now_ns: i64,
    /// Nodes that were assigned a task or have capacity reserved for one.
    used_nodes: BTreeSet<NodeId>,
    decision: Decision,
}

impl<'a> SchedulingPass<'a> {
    /// Reserves these tasks' capacity so that tasks placed later in this pass cannot use it.
    fn reserve_capacity_of(&mut self, tasks: Vec<&Task>) {
        for task in tasks {
            let Some(info) = self.nodes.get_mut(&task.node_id) else { continue };
            info.reserve_for_successor(task);
            self.used_nodes.insert(task.node_id.clone());
        }
    }

    /// With spread preferences, defers tasks whose stopping predecessor still fills its node, since they might
    /// otherwise leave its branch for good. Returns those predecessors.
    fn defer_until_predecessor_stops(&self, tasks: &mut Vec<&Task>, filter: &Filter) -> Vec<&'a Task> {
        let waits = |task: &Task| task.desired_state == TaskState::Ready && !task.spec.placement.spread.is_empty();
        let slots: BTreeSet<u64> = tasks.iter().filter(|it| waits(it)).map(|it| it.slot).collect();
        if slots.is_empty() {
            return Vec::new();
        }
        let is_full = |info: &NodeInfo| {
            matches!(filter.reject_reason(info), Some(RejectReason::Resources | RejectReason::HostPort))
        };
        let all = self.affinity_rules.view.tasks_of_service(&filter.service).map(|it| &**it);
        let stopping = all.filter(|it| !it.is_desired_to_run() && it.is_on_its_node() && slots.contains(&it.slot));
        let filling: Vec<&Task> = stopping.filter(|it| self.nodes.get(&it.node_id).is_some_and(is_full)).collect();
        let filled: BTreeSet<u64> = filling.iter().map(|it| it.slot).collect();
        tasks.retain(|task| !waits(task) || !filled.contains(&task.slot));
        filling
    }

    /// Another node for a task that is pinned because addresses are short, if it does not fit its node or keeps failing
    /// there. A node already on its networks needs no new address either. `moving` caches the service's moving slots.
    fn find_fallback_node(
        &self,
        service: Option<&Service>,
        task: &Task,
        filter: &Filter,
        moving: &OnceCell<BTreeSet<u64>>,
    ) -> Option<NodeId> {
        let home = self.nodes.get(&task.preferred_node).filter(|_| task.node_id.is_empty())?;
        let is_faulty = |info: &NodeInfo| info.has_repeated_service_failures(&task.service_id, task.spec_version);
        if service?.node_holding_slot_volumes(task.slot).is_some()
            || filter.reject_reason(home).is_none() && !is_faulty(home)
        {
            return None;
        }
        let moving = moving.get_or_init(|| {
            let all = self.affinity_rules.view.tasks_of_service(&task.service_id);
            all.filter(|it| it.is_desired_to_run() && it.is_moving_to_other_node()).map(|it| it.slot).collect()
        });
        if moving.contains(&task.slot) {
            // A task that is being moved goes to its target node or nowhere.
            return None;
        }
        let fitting = self
            .nodes
            .values()
            .filter(|info| task.has_load_balancers_on(&info.node) && filter.reject_reason(info).is_none());
        let best =
            fitting.min_by_key(|info| (is_faulty(info), info.service_task_count(&task.service_id), info.tasks))?;
        Some(best.node.id.clone())
    }

    /// Assigns a task whose node is predetermined (global, moving or with volumes), if it fits there.
    fn assign_to_bound_node(&mut self, task: &Task, node: Option<&str>, filter: &Filter) {
        let Some(info) = node.and_then(|node| self.nodes.get_mut(node)) else {
            return set_pending_reason(
                task,
                TaskReason::NoSuitableNode,
                "no suitable node (its node was removed)",
                self.now_ns,
                &mut self.decision,
            );
        };
        if let Some((reason, text)) = volumes::wait_reason(self.affinity_rules.view, task, &info.node) {
            // The task can run on no other node, so reserve its resources while it waits.
            if filter.reject_reason(info).is_none() {
                info.account_for_task(task);
                self.used_nodes.insert(info.node.id.clone());
            }
            set_pending_reason(task, reason, &text, self.now_ns, &mut self.decision);
        } else if filter.reject_reason(info).is_some() {
            let mut reason = explain_unschedulable(filter, [&*info]);
            if task.node_id.is_empty() && task.preferred_node.is_empty() {
                reason = format!("its volumes are on {}: {reason}", info.node.hostname());
            }
            set_pending_reason(task, TaskReason::NoSuitableNode, &reason, self.now_ns, &mut self.decision);
        } else if let Some(assigned) = assign_task(self.affinity_rules.view, task, info, self.now_ns) {
            info.account_for_task(&assigned);
            self.used_nodes.insert(info.node.id.clone());
            self.decision.push_action(update(assigned));
        }
    }

    /// `followers` were co-located with the tasks being replaced, so they are no reason to prefer an emptier node.
    fn place_tasks(&mut self, mut tasks: Vec<&Task>, filter: &Filter, followers: Vec<ServiceId>) {
        let Some(first) = tasks.first() else { return };
        let hints = self.hint_source.map(|hints_for| hints_for(&first.spec.container.image)).unwrap_or_default();
        let mut preferences = build_ranking_preferences(&self.affinity_rules, first, hints);
        preferences
            .pulls
            .extend((!followers.is_empty()).then_some(AffinityPreference { services: followers, weight: 1 }));
        let mut queue = rank::NodeQueue::new(first, self.nodes, filter, preferences, tasks.len());
        tasks.sort_by(|a, b| (a.slot, &a.id).cmp(&(b.slot, &b.id)));
        let mut reason = None;
        for task in tasks {
            let Some(info) = queue.pop_eligible_node(self.nodes, filter) else {
                let reason = reason.get_or_insert_with(|| explain_unschedulable(filter, self.nodes.values()));
                set_pending_reason(task, TaskReason::NoSuitableNode, reason, self.now_ns, &mut self.decision);
                continue;
            };
            if let Some((reason, text)) = volumes::wait_reason(self.affinity_rules.view, task, &info.node) {
                queue.record_placement(info);
                set_pending_reason(task, reason, &text, self.now_ns, &mut self.decision);
                continue;
            }
            let Some(assigned) = assign_task(self.affinity_rules.view, task, info, self.now_ns) else { continue };
            info.account_for_task(&assigned);
            self.used_nodes.insert(info.node.id.clone());
            queue.record_placement(info);
            self.decision.push_action(update(assigned));
        }
    }
}

/// The node on which the task must run. A removed node does not count: its volumes went with it.
fn required_node<'a>(
    view: &'a View,
    service: Option<&'a Service>,
    task: &'a Task,
    existing: &SlotNodes<'a>,
) -> Option<&'a str> {
    let non_empty = |node: &'a NodeId| Some(node.as_str()).filter(|node| !node.is_empty());
    let of_slot = || service?.node_holding_slot_volumes(task.slot).or(existing.get(&task.slot).copied());
    // The allocator may prefer the node of the previous task, from which the volumes have since moved.
    non_empty(&task.node_id)
        .or_else(|| view.node_with_earlier_volumes(service?, task))
        .or_else(|| of_slot().filter(|node| view.nodes().contains_key(*node)))
        .or_else(|| non_empty(&task.preferred_node))
}

fn build_ranking_preferences(
    affinity_rules: &AffinityRules<'_>,
    task: &Task,
    hints: PlacementHints,
) -> RankingPreferences {
    let packed_by =
        affinity_rules.view.uses_binpack_placement(&task.spec).then(|| task.spec.resources.reservations.clone());
    let avoided =
        volumes::nodes_with_superseded_copies(affinity_rules.view, task).into_iter().map(NodeId::from).collect();
    RankingPreferences { pulls: affinity_rules.preferences_for(task), packed_by, hints, avoided }
}

fn assign_task(view: &View, task: &Task, info: &NodeInfo, now_ns: i64) -> Option<Task> {
    let expectations = view.task_expectations(task, &info.node);
    let mut task = task.with_later_state(TaskState::Assigned, "scheduler assigned task to node", now_ns)?;
    data_guard::attach_expectations(&mut task, &expectations);
    let assigned_resources = info.available.select_generic_resources(&task.spec.resources.reservations);
    let volume_warning = volumes::data_warning(view, &task, info);
    Some(Task {
        node_id: info.node.id.clone(),
        preferred_node: NodeId::default(),
        assigned_resources,
        volume_warning,
        ..task
    })
}

fn set_pending_reason(task: &Task, reason: TaskReason, text: &str, now_ns: i64, decision: &mut Decision) {
    let is_same_reason = task.error_reason() == Some(reason);
    if is_same_reason && task.status.err == text {
        return;
    }
    let due = task.meta.updated_at_ns.saturating_add(REASON_REFRESH_INTERVAL_NS);
    if is_same_reason && now_ns < due && strip_reason_details(&task.status.err) == strip_reason_details(text) {
        decision.schedule_wakeup(due);
        return;
    }
    decision.push_action(update(task.clone().with_error(reason, text)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::StoreTransaction;
    use crate::model::{Node, NodeState, NodeStatus, TaskStatus};
    use crate::store::create;

    /// The node chosen for a task, when the first of three nodes already has another task.
    fn chosen(nodes_with_image: &[&str], busy: &[(&str, u32)]) -> String {
        let ready = || NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
        let nodes = ["a", "b", "c"].map(|id| create(Node { id: id.into(), status: ready(), ..Node::default() }));
        let task = |id: &str, state, node: &str| {
            let status = TaskStatus { state, ..TaskStatus::default() };
            let (id, node_id, desired_state) = (id.into(), node.into(), TaskState::Running);
            create(Task { id, node_id, desired_state, status, service_id: "s".into(), slot: 1, ..Task::default() })
        };
        let tasks = [task("old", TaskState::Running, "a"), task("new", TaskState::Pending, "")];
        let (mut view, actions) = (View::default(), nodes.into_iter().chain(tasks).collect());
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let hints = PlacementHints {
            nodes_with_image: nodes_with_image.iter().map(|id| (*id).into()).collect(),
            busy: Arc::new(busy.iter().map(|(id, quarters)| ((*id).into(), *quarters)).collect()),
        };
        let mut scheduler = Scheduler::with_hints(Arc::new(move |_| hints.clone()));
        for unit in scheduler.decide(&view.clone(), 1, &mut String::new).changes {
            view.apply_transaction(&StoreTransaction { actions: unit, ..StoreTransaction::default() }, 2).unwrap();
        }
        view.tasks()["new"].node_id.to_string()
    }

    #[test]
    fn scheduler_breaks_ties_by_cached_image_then_by_load() {
        assert_eq!(chosen(&[], &[]), "b");
        assert_eq!(chosen(&["c"], &[("c", 9)]), "c");
        assert_eq!(chosen(&[], &[("b", 1)]), "c");
        assert_eq!(chosen(&["a"], &[("b", 9), ("c", 9)]), "b", "the service is spread all the same");
    }

    #[test]
    fn scheduler_does_not_rescan_service_per_task_if_preferred_node_is_down() {
        let walks = |tasks: u64| {
            let status = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
            let node = create(Node { id: "a".into(), status, ..Node::default() });
            let mut actions = vec![node, create(Service { id: "s".into(), ..Service::default() })];
            actions.extend((1..=tasks).map(|slot| {
                create(Task {
                    id: format!("t{slot}").into(),
                    service_id: "s".into(),
                    slot,
                    preferred_node: "a".into(),
                    desired_state: TaskState::Running,
                    status: TaskStatus { state: TaskState::Pending, ..TaskStatus::default() },
                    ..Task::default()
                })
            }));
            let mut view = View::default();
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
            View::count_task_scans(|| {
                assert!(!Scheduler::default().decide(&view, 1, &mut String::new).changes.is_empty())
            })
        };
        assert_eq!(walks(20), walks(1));
    }
}
