//! The scheduler assigns each PENDING task to a node: of those that pass every filter, the one with the fewest tasks of
//! the service.
//!
//! All tasks of a service version are placed in one batch, using in-memory counts, so that thousands of tasks cost little more than one. An
//! unschedulable task records the reason in its status. A running task is moved only on request: see `rebalance`.

mod filters;
mod neighbours;
mod nodes;
pub mod preview;
mod rank;
mod reasons;
mod rebalance;
mod volumes;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_model::{NodeId, Service, ServiceId, Task, TaskReason, TaskSlot, TaskState};
use skep_cluster_store::{ChangeReader, View, update};
use skep_common::duration::SECOND_NS;

use crate::reconciler::{Decision, IdSource, Reconciler};
use crate::volumes::inventory::{Choice, DataMap, Inventory, SharedInventory};
use filters::{Filter, RejectReason};
use neighbours::{AffinityPreference, AffinityRules};
use nodes::{NodeInfo, NodeInfoCache};
pub use preview::preview;
use rank::RankingPreferences;
use reasons::{explain_unschedulable, strip_reason_details};
pub use rebalance::Rebalancer;
pub(crate) use volumes::nodes_for_slots;

/// How often the details in a pending task's reason are refreshed. They change with every task that starts or ends.
const REASON_REFRESH_INTERVAL_NS: i64 = 30 * SECOND_NS;

/// Placement hints from outside the store. They change constantly, and only break ties.
#[derive(Debug, Clone, Default)]
pub struct PlacementHints {
    /// The nodes that have the image.
    pub nodes_with_image: BTreeSet<NodeId>,
    /// CPU demand of each node, in quarters of its capacity.
    pub busy: Arc<BTreeMap<NodeId, u32>>,
}

/// Returns the placement hints that nodes have reported, for an image.
pub type HintSource = Arc<dyn Fn(&str) -> PlacementHints + Send + Sync>;

/// The reconciler that assigns tasks to nodes.
#[derive(Default)]
pub struct Scheduler {
    reader: ChangeReader,
    survey: NodeInfoCache,
    hint_source: Option<HintSource>,
    inventory: SharedInventory,
}

impl Reconciler for Scheduler {
    fn name(&self) -> &'static str {
        "scheduler"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _: IdSource<'_>) -> Decision {
        self.schedule(view, &self.inventory.get(), now_ns)
    }

    fn inventory(&self) -> Option<&SharedInventory> {
        Some(&self.inventory)
    }
}

impl Scheduler {
    /// A scheduler that uses what the nodes report: their volumes, and placement hints.
    pub fn new(inventory: SharedInventory, hint_source: Option<HintSource>) -> Self {
        Self { hint_source, inventory, ..Self::default() }
    }

    fn schedule(&mut self, view: &View, inventory: &Inventory, now_ns: i64) -> Decision {
        self.survey.mark_changed_nodes_stale(self.reader.read_changes(view, now_ns));
        // Refresh the nodes even when no task is pending, so that the next task is not delayed by all the accumulated changes.
        let nodes = self.survey.refresh_stale_nodes(view, now_ns);
        let task_groups = pending_task_groups(view);
        if task_groups.is_empty() {
            return Decision::default();
        }
        let affinity_rules = AffinityRules::new(view);
        let (hint_source, used_nodes) = (self.hint_source.as_ref(), BTreeSet::new());
        let (data, decision) = (DataMap::new(view, inventory), Decision::default());
        let mut scheduling_pass =
            SchedulingPass { affinity_rules, data, nodes, hint_source, now_ns, used_nodes, decision };
        let has_unschedulable_tasks = task_groups.values().flatten().any(|task| !task.status.err.is_empty());
        let mut awaiting_successors =
            if has_unschedulable_tasks { find_tasks_awaiting_successors(view) } else { Vec::new() };
        for ((priority, ..), mut tasks) in task_groups {
            if priority >= SchedulingPriority::Displaced {
                scheduling_pass.reserve_capacity_of(std::mem::take(&mut awaiting_successors));
            }
            // A task that starts only after its running predecessor has stopped may take that one's room.
            let predecessors = running_predecessors(view, &tasks);
            for task in tasks.extract_if(.., |task| predecessors.contains_key(&task.task_slot())) {
                let predecessor = predecessors[&task.task_slot()];
                scheduling_pass.change_node_of(predecessor, NodeInfo::disregard_task);
                scheduling_pass.place_group(priority, vec![task]);
                scheduling_pass.change_node_of(predecessor, NodeInfo::account_for_task);
            }
            awaiting_successors.extend(scheduling_pass.place_group(priority, tasks));
        }
        let SchedulingPass { used_nodes, decision, .. } = scheduling_pass;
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
    let (mut task_groups, mut predecessors) = (BTreeMap::<_, Vec<&Task>>::new(), BTreeMap::new());
    for task in view.unassigned_tasks().filter(|task| task.state() == TaskState::Pending && task.is_desired_to_run()) {
        let predecessors: &BTreeMap<TaskSlot, &Task> = predecessors.entry(&task.service_id).or_insert_with(|| {
            let previous_tasks =
                view.tasks_of_service(&task.service_id).filter(|old_task| old_task.keeps_reservation_for_successor());
            let mut previous_tasks: Vec<&Task> = previous_tasks.map(AsRef::as_ref).collect();
            previous_tasks.sort_by(|a, b| a.creation_order_key().cmp(&b.creation_order_key()));
            previous_tasks.into_iter().map(|old_task| (old_task.task_slot(), old_task)).collect()
        });
        let priority = match view
            .services()
            .get(&task.service_id)
            .and_then(|service| service.node_holding_slot_volumes(task.slot))
        {
            Some(_) => SchedulingPriority::HasVolumes,
            None => match predecessors.get(&task.task_slot()) {
                Some(predecessor) if view.node_of(predecessor).is_some_and(|node| node.may_take_tasks()) => {
                    SchedulingPriority::Succeeds
                }
                Some(_) => SchedulingPriority::Displaced,
                None => SchedulingPriority::None,
            },
        };
        task_groups.entry((priority, &task.service_id, task.spec_version)).or_default().push(task);
    }
    task_groups
}

/// By slot, the running tasks that are stopped once one of `tasks` is prepared.
fn running_predecessors<'a>(view: &'a View, tasks: &[&Task]) -> BTreeMap<TaskSlot, &'a Task> {
    let slots = BTreeSet::from_iter(tasks.iter().filter(|it| it.waits_only_for_predecessor()).map(|it| it.task_slot()));
    let service_id = tasks.first().filter(|_| !slots.is_empty()).map(|task| &task.service_id);
    let running =
        service_id.into_iter().flat_map(|id| view.tasks_of_service(id)).filter(|it| it.is_running_as_desired());
    running.map(|task| (task.task_slot(), task.as_ref())).filter(|(slot, _)| slots.contains(slot)).collect()
}

/// The tasks whose replacements have been created and await address allocation.
fn find_tasks_awaiting_successors(view: &View) -> Vec<&Task> {
    let mut replaced_slots: BTreeMap<&ServiceId, BTreeSet<TaskSlot>> = BTreeMap::new();
    for task in view.unassigned_tasks().filter(|it| it.state() == TaskState::New && it.is_desired_to_run()) {
        if task.status.err.is_empty() {
            replaced_slots.entry(&task.service_id).or_default().insert(task.task_slot());
        }
    }
    let mut last_task_by_slot: BTreeMap<(&ServiceId, TaskSlot), &Task> = BTreeMap::new();
    for (service, slots) in replaced_slots {
        for task in view
            .tasks_of_service(service)
            .filter(|it| it.keeps_reservation_for_successor() && slots.contains(&it.task_slot()))
        {
            let key = (service, task.task_slot());
            if last_task_by_slot
                .get(&key)
                .is_none_or(|latest_task| latest_task.creation_order_key() < task.creation_order_key())
            {
                last_task_by_slot.insert(key, task);
            }
        }
    }
    last_task_by_slot.into_values().filter(|task| !task.is_desired_to_run()).collect()
}

/// The inputs and decisions of one scheduling pass.
struct SchedulingPass<'a> {
    affinity_rules: AffinityRules<'a>,
    data: DataMap<'a>,
    nodes: &'a mut BTreeMap<NodeId, NodeInfo>,
    hint_source: Option<&'a HintSource>,
    now_ns: i64,
    /// Nodes that were assigned a task or have capacity reserved for one.
    used_nodes: BTreeSet<NodeId>,
    decision: Decision,
}

impl<'a> SchedulingPass<'a> {
    /// Places equivalent tasks. Returns the stopping predecessors for whose room some of them wait.
    fn place_group(&mut self, priority: SchedulingPriority, mut tasks: Vec<&'a Task>) -> Vec<&'a Task> {
        let view = self.data.view;
        let Some(first_task) = tasks.first() else { return Vec::new() };
        if view.is_inert(&first_task.service_id) {
            let text = "this swarm was restored: run `skep backup resume --replace-original`, or `skep backup resume --drill SERVICE`";
            tasks.iter().for_each(|task| {
                set_pending_reason(task, TaskReason::NotResumed, text, self.now_ns, &mut self.decision)
            });
            return Vec::new();
        }
        let mut filter = Filter::new(first_task, &self.affinity_rules);
        let service = view.services().get(&first_task.service_id).map(AsRef::as_ref);
        let mut data_nodes = service.map(|service| self.data.choose(service)).unwrap_or_default();
        for (slot, node_id) in volumes::nodes_with_anonymous_volumes(view, &tasks) {
            let fits = |info: &NodeInfo| {
                filter.reject_reason(info).is_none()
                    && !info.has_repeated_service_failures(&first_task.service_id, first_task.spec_version)
            };
            if service.is_some_and(|it| it.node_holding_slot_volumes(slot).is_none())
                && self.nodes.get(node_id).is_some_and(fits)
            {
                data_nodes.entry(slot).or_insert(Choice::Node(node_id));
            }
        }
        tasks.retain(|task| match data_nodes.get(&task.slot) {
            Some(Choice::Wait(text)) => {
                set_pending_reason(task, TaskReason::DataUnavailable, text, self.now_ns, &mut self.decision);
                false
            }
            choice => choice != Some(&Choice::Later),
        });
        let (bound_tasks, mut unbound_tasks): (Vec<&Task>, Vec<&Task>) =
            tasks.into_iter().partition(|task| required_node(view, service, task, &data_nodes).is_some());
        let moving_slots = OnceCell::new();
        for task in bound_tasks {
            let fallback_node = self
                .find_fallback_node(service, task, &filter, &moving_slots)
                .filter(|_| !data_nodes.contains_key(&task.slot));
            let node =
                fallback_node.as_ref().map(NodeId::as_str).or_else(|| required_node(view, service, task, &data_nodes));
            self.assign_to_bound_node(task, node, &filter);
        }
        if let Some((service, task)) = service.zip(unbound_tasks.first()) {
            filter.data = self.data.limits(service, task);
        }
        let stopping_tasks = match priority {
            SchedulingPriority::Succeeds => self.defer_until_predecessor_stops(&mut unbound_tasks, &filter),
            _ => Vec::new(),
        };
        let dependent_services = service
            .filter(|_| matches!(priority, SchedulingPriority::Succeeds | SchedulingPriority::Displaced))
            .map(|task_service| self.affinity_rules.services_with_affinity_to(task_service));
        self.place_tasks(unbound_tasks, &filter, dependent_services.unwrap_or_default());
        stopping_tasks
    }

    fn change_node_of(&mut self, task: &Task, change: impl Fn(&mut NodeInfo, &Task)) {
        self.nodes.get_mut(&task.node_id).into_iter().for_each(|info| change(info, task));
        self.used_nodes.insert(task.node_id.clone());
    }

    /// Reserves these tasks' capacity so that tasks placed later in this pass cannot use it.
    fn reserve_capacity_of(&mut self, tasks: Vec<&Task>) {
        for task in tasks {
            let Some(node_info) = self.nodes.get_mut(&task.node_id) else { continue };
            node_info.reserve_for_successor(task);
            self.used_nodes.insert(task.node_id.clone());
        }
    }

    /// With spread preferences, defers tasks whose stopping predecessor still fills its node. Such tasks might otherwise move permanently
    /// to another spread group. Returns those predecessors.
    fn defer_until_predecessor_stops(&self, tasks: &mut Vec<&Task>, filter: &Filter) -> Vec<&'a Task> {
        let may_be_deferred =
            |task: &Task| task.desired_state == TaskState::Ready && !task.spec.placement.spread.is_empty();
        let deferrable_slots: BTreeSet<u64> = tasks
            .iter()
            .filter(|service_task| may_be_deferred(service_task))
            .map(|service_task| service_task.slot)
            .collect();
        if deferrable_slots.is_empty() {
            return Vec::new();
        }
        let is_full = |info: &NodeInfo| {
            matches!(filter.reject_reason(info), Some(RejectReason::Resources | RejectReason::HostPort))
        };
        let service_tasks =
            self.affinity_rules.view.tasks_of_service(&filter.service).map(|service_task| &**service_task);
        let stopping_tasks = service_tasks.filter(|service_task| {
            !service_task.is_desired_to_run()
                && service_task.is_on_its_node()
                && deferrable_slots.contains(&service_task.slot)
        });
        let blocking_tasks: Vec<&Task> =
            stopping_tasks.filter(|service_task| self.nodes.get(&service_task.node_id).is_some_and(is_full)).collect();
        let blocked_slots: BTreeSet<u64> = blocking_tasks.iter().map(|service_task| service_task.slot).collect();
        tasks.retain(|task| !may_be_deferred(task) || !blocked_slots.contains(&task.slot));
        blocking_tasks
    }

    /// Finds another node for a task that is pinned because network addresses are scarce, if the task does not fit its node or keeps
    /// failing there. Only nodes that are already on the task's networks qualify, because they need no new address. `moving_slots` caches
    /// the service's moving slots.
    fn find_fallback_node(
        &self,
        service: Option<&Service>,
        task: &Task,
        node_filter: &Filter,
        moving_slots: &OnceCell<BTreeSet<u64>>,
    ) -> Option<NodeId> {
        let pinned_node = self.nodes.get(&task.preferred_node).filter(|_| task.node_id.is_empty())?;
        let has_repeated_failures =
            |info: &NodeInfo| info.has_repeated_service_failures(&task.service_id, task.spec_version);
        if service?.node_holding_slot_volumes(task.slot).is_some()
            || node_filter.reject_reason(pinned_node).is_none() && !has_repeated_failures(pinned_node)
        {
            return None;
        }
        let moving_slots = moving_slots.get_or_init(|| {
            let service_tasks = self.affinity_rules.view.tasks_of_service(&task.service_id);
            service_tasks
                .filter(|service_task| service_task.is_desired_to_run() && service_task.is_moving_to_other_node())
                .map(|service_task| service_task.slot)
                .collect()
        });
        if moving_slots.contains(&task.slot) {
            // A task that is being moved goes to its target node or nowhere.
            return None;
        }
        let eligible_nodes = self
            .nodes
            .values()
            .filter(|info| task.has_load_balancers_on(&info.node) && node_filter.reject_reason(info).is_none());
        let best_node = eligible_nodes
            .min_by_key(|info| (has_repeated_failures(info), info.service_task_count(&task.service_id), info.tasks))?;
        Some(best_node.node.id.clone())
    }

    /// Assigns a task whose node is predetermined (global, moving or with volumes), if it fits there.
    fn assign_to_bound_node(&mut self, task: &Task, node: Option<&str>, filter: &Filter) {
        let Some(node_info) = node.and_then(|node| self.nodes.get_mut(node)) else {
            return set_pending_reason(
                task,
                TaskReason::NoSuitableNode,
                "no suitable node (its node was removed)",
                self.now_ns,
                &mut self.decision,
            );
        };
        if let Some((reason, text)) = volumes::wait_reason(self.affinity_rules.view, task, &node_info.node) {
            // The task can run on no other node, so reserve its resources while it waits.
            if filter.reject_reason(node_info).is_none() {
                node_info.account_for_task(task);
                self.used_nodes.insert(node_info.node.id.clone());
            }
            set_pending_reason(task, reason, &text, self.now_ns, &mut self.decision);
        } else if filter.reject_reason(node_info).is_some() {
            let (mut kind, mut reason) = (TaskReason::NoSuitableNode, explain_unschedulable(filter, [&*node_info]));
            if task.node_id.is_empty() && task.preferred_node.is_empty() {
                reason = format!("its volumes are on {}: {reason}", node_info.node.hostname());
                if node_info.node.is_down() {
                    // Without a pin, only this reason tells the next leader not to start the task elsewhere.
                    let service = self.data.view.services().get(&task.service_id);
                    if service.is_some_and(|it| it.node_holding_slot_volumes(task.slot).is_none()) {
                        kind = TaskReason::DataUnavailable;
                    }
                    let node = self.data.view.node_reference(&node_info.node.id);
                    let force = if self.data.view.unfenced_tasks(&node_info.node.id).next().is_some() {
                        "--force "
                    } else {
                        ""
                    };
                    reason += &format!("; if that node is lost, run `skep node rm {force}{node}`");
                }
                if !task.spec.constraint_filter()(&node_info.node) {
                    reason += "; `skep volume move` takes them along, and `skep volume use-existing` chooses another node's copy";
                }
            }
            set_pending_reason(task, kind, &reason, self.now_ns, &mut self.decision);
        } else if let Some(assigned_task) =
            assign_task(self.affinity_rules.view, &mut self.data, task, node_info, self.now_ns)
        {
            node_info.account_for_task(&assigned_task);
            self.used_nodes.insert(node_info.node.id.clone());
            self.decision.push_action(update(assigned_task));
        }
    }

    /// Assigns the tasks to nodes. When the tasks replace earlier ones, `dependent_services` lists the services with affinity to them.
    /// Tasks of those services do not count against a node, because they are meant to run alongside these tasks.
    fn place_tasks(&mut self, mut tasks: Vec<&Task>, filter: &Filter, dependent_services: Vec<ServiceId>) {
        let Some(first_task) = tasks.first() else { return };
        let hints = self.hint_source.map(|hints_for| hints_for(&first_task.spec.container.image)).unwrap_or_default();
        let mut preferences = build_ranking_preferences(&self.affinity_rules, first_task, hints);
        preferences.avoided = self.data.nodes_to_avoid(first_task);
        preferences.pulls.extend(
            (!dependent_services.is_empty()).then_some(AffinityPreference { services: dependent_services, weight: 1 }),
        );
        let mut node_queue = rank::NodeQueue::new(first_task, self.nodes, filter, preferences, tasks.len());
        tasks.sort_by(|a, b| (a.slot, &a.id).cmp(&(b.slot, &b.id)));
        let mut reason = None;
        for task in tasks {
            let Some(node_info) = node_queue.pop_eligible_node(self.nodes, filter) else {
                let reason = reason.get_or_insert_with(|| explain_unschedulable(filter, self.nodes.values()));
                set_pending_reason(task, TaskReason::NoSuitableNode, reason, self.now_ns, &mut self.decision);
                continue;
            };
            if let Some((reason, text)) = volumes::wait_reason(self.affinity_rules.view, task, &node_info.node) {
                node_queue.record_placement(node_info);
                set_pending_reason(task, reason, &text, self.now_ns, &mut self.decision);
                continue;
            }
            let Some(assigned_task) =
                assign_task(self.affinity_rules.view, &mut self.data, task, node_info, self.now_ns)
            else {
                continue;
            };
            node_info.account_for_task(&assigned_task);
            self.used_nodes.insert(node_info.node.id.clone());
            node_queue.record_placement(node_info);
            self.decision.push_action(update(assigned_task));
        }
    }
}

/// The node on which the task must run. A removed node does not count: its volumes went with it.
fn required_node<'a>(
    view: &'a View,
    service: Option<&'a Service>,
    task: &'a Task,
    data_nodes: &BTreeMap<u64, Choice<'a>>,
) -> Option<&'a str> {
    let non_empty = |node: &'a NodeId| Some(node.as_str()).filter(|node| !node.is_empty());
    let slot_data_node = || match data_nodes.get(&task.slot) {
        Some(Choice::Node(node)) => Some(*node),
        _ => service?.node_holding_slot_volumes(task.slot),
    };
    // The allocator may prefer the node of the previous task, from which the volumes have since moved.
    non_empty(&task.node_id)
        .or_else(|| view.node_with_earlier_volumes(service?, task))
        .or_else(|| slot_data_node().filter(|node| view.nodes().contains_key(*node)))
        .or_else(|| non_empty(&task.preferred_node))
}

fn build_ranking_preferences(
    affinity_rules: &AffinityRules<'_>,
    task: &Task,
    hints: PlacementHints,
) -> RankingPreferences {
    let packed_by =
        affinity_rules.view.uses_binpack_placement(&task.spec).then(|| task.spec.resources.reservations.clone());
    RankingPreferences { pulls: affinity_rules.preferences_for(task), packed_by, hints, avoided: BTreeSet::new() }
}

fn assign_task(view: &View, data: &mut DataMap<'_>, task: &Task, info: &NodeInfo, now_ns: i64) -> Option<Task> {
    let volume_expectations = view.task_expectations(task, &info.node);
    let mut task = task.with_later_state(TaskState::Assigned, "scheduler assigned task to node", now_ns)?;
    task.status.details.expected_data = volume_expectations;
    let assigned_resources = info.available.select_generic_resources(&task.spec.resources.reservations);
    let task = Task { node_id: info.node.id.clone(), preferred_node: NodeId::default(), assigned_resources, ..task };
    data.claim(&task);
    Some(task)
}

fn set_pending_reason(task: &Task, reason: TaskReason, text: &str, now_ns: i64, decision: &mut Decision) {
    let is_same_reason = task.error_reason() == Some(reason);
    if is_same_reason && task.status.err == text {
        return;
    }
    let refresh_at_ns = task.meta.updated_at_ns.saturating_add(REASON_REFRESH_INTERVAL_NS);
    if is_same_reason && now_ns < refresh_at_ns && strip_reason_details(&task.status.err) == strip_reason_details(text)
    {
        decision.schedule_wakeup(refresh_at_ns);
        return;
    }
    decision.push_action(update(task.clone().with_error(reason, text)));
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Node, NodeState, NodeStatus, TaskStatus};
    use skep_cluster_store::create;

    use super::*;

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
        let mut scheduler = Scheduler::new(SharedInventory::default(), Some(Arc::new(move |_| hints.clone())));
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
