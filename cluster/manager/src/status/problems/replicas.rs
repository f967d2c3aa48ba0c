//! Checks that the replicas of a replicated or global service are running. A replica that is being started, replaced or moved is not
//! reported as a problem.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{
    Mode, Node, RestartCondition, SHORT_RUN_NS, Service, SlotState, Task, TaskSlot, TaskState, UpdateState,
};
use skep_common::duration::SECOND_NS;

use super::remedy::{describe_wait, node_remedy};
use super::subject::Subject;
use super::summary::{State, Summary};
use super::{Evaluation, Object};
use crate::orchestrator::restart::restart_policy_allows_restart;

/// A backup or a clone may pause the users of a volume for two minutes.
const VOLUME_PAUSE_NS: i64 = 150 * SECOND_NS;

/// How long a service may have no running task while its tasks are replaced.
const GAP_NS: i64 = 30 * SECOND_NS;

const EXITED_FOR_GOOD: &str = "its task has exited with 0, and is not restarted: use the restart condition `any`, or `none` if it is meant to end";

enum Replica<'a> {
    Running,
    /// It runs, but has yet to outlast a task that has failed.
    Unproven(Fault<'a>),
    Starting,
    /// The replica has exited with 0 and is not replaced. It serves no port, and is meant to end: it ran briefly, or never restarts.
    Finished,
    Broken(Fault<'a>),
}

struct Fault<'a> {
    cause: String,
    since_ns: i64,
    /// The absent node that causes this fault.
    node: Option<&'a Node>,
}

#[derive(Default)]
struct Tally<'a> {
    total: u64,
    running: u64,
    starting: u64,
    faults: Vec<Fault<'a>>,
}

impl<'a> Tally<'a> {
    fn add(&mut self, replica: Replica<'a>, count: u64) {
        self.total += count;
        match replica {
            Replica::Running => self.running += count,
            Replica::Unproven(fault) => {
                self.running += count;
                self.faults.push(fault);
            }
            Replica::Starting => self.starting += count,
            Replica::Finished => {}
            Replica::Broken(fault) => self.faults.push(fault),
        }
    }
}

pub(super) fn check(service_context: &Subject<'_>, evaluation: &mut Evaluation) -> Summary {
    let (service, affected_object) = (service_context.service, Object::service(service_context.service));
    if let Some(cause) =
        service_context.tasks.iter().find_map(|task| service_context.failures.crash_loop(service_context.context, task))
    {
        evaluation.add(Kind::CrashLoop, service_context.failing_object(), cause, service_context.remedy());
    }
    let Tally { total: total_count, running: running_count, starting: starting_count, mut faults } =
        count_replicas(service_context);
    if running_count == 0 && faults.is_empty() {
        faults.extend(find_long_gap(service_context));
    }
    // While replicas are still starting or failing, mark the service's problems as unknown so that they stay open. They are resolved only
    // when the tasks are running, not when a restart begins.
    if starting_count > 0 || !faults.is_empty() {
        evaluation.mark_unknown(Kind::ServiceDegraded, affected_object.id);
        if running_count == 0 {
            evaluation.mark_unknown(Kind::ServiceDown, affected_object.id);
            evaluation.mark_unknown(Kind::CrashLoop, affected_object.id);
        }
    }
    // The problem is attributed to a down node only if no replica has a fault of its own. The node that failed last is chosen, because the
    // alerts for the others may already have been sent.
    let down_since = |replica_fault: &Fault<'_>| replica_fault.node.map(|node| Reverse(node.status.since_ns));
    if let Some(replica_fault) =
        faults.iter().min_by_key(|replica_fault| (down_since(replica_fault), replica_fault.since_ns))
    {
        let fault_times = faults.iter().map(|replica_fault| replica_fault.since_ns);
        let (kind, state, since_ns) = match running_count {
            0 => (Kind::ServiceDown, State::Down, fault_times.max()),
            _ => (Kind::ServiceDegraded, State::Degraded, fault_times.min()),
        };
        let cause = format!("{running_count} of {total_count} tasks running: {}", replica_fault.cause);
        let problem = match replica_fault.node {
            Some(node) => evaluation.add(kind, affected_object, cause, node_remedy(node)),
            None => evaluation.add(kind, service_context.failing_object(), cause, service_context.remedy()),
        };
        problem.since_ns = since_ns.unwrap_or(0).max(replica_fault.node.map_or(0, |node| node.status.since_ns));
        problem.caused_by_node = replica_fault.node.map(|node| node.id.to_string()).unwrap_or_default();
        return Summary::new(state, &replica_fault.cause);
    }
    match service.update_status.as_ref() {
        Some(status) if service.phase().is_active() || status.state == UpdateState::Canary => {
            Summary::new(State::Updating, &status.message)
        }
        _ if starting_count > 0 => Summary::new(State::Starting, service_context.verdict().1),
        _ if running_count > 0 => Summary::new(State::Running, ""),
        _ if total_count > 0 => Summary::new(State::Completed, ""),
        _ => Summary::new(State::Stopped, ""),
    }
}

/// Finds a task that is slow to start in a slot that has served before.
fn find_long_gap<'a>(subject: &Subject<'a>) -> Option<Fault<'a>> {
    let is_starting = |task: &&&Task| {
        task.desired_state == TaskState::Running && (TaskState::Assigned..TaskState::Running).contains(&task.state())
    };
    subject.tasks.iter().filter(is_starting).find_map(|task| {
        let earlier =
            subject.tasks.iter().filter(|it| it.task_slot() == task.task_slot() && it.status.running_at_ns != 0);
        let since_ns = earlier.map(|it| it.applied_at_ns()).max()?.max(task.applied_at_ns());
        let cause =
            "the old task has stopped, and the new one still pulls its image or awaits its health check".to_owned();
        (subject.context.age_ns(since_ns) > GAP_NS).then_some(Fault { cause, since_ns, node: None })
    })
}

fn count_replicas<'a>(service_context: &Subject<'a>) -> Tally<'a> {
    let service = service_context.context.view.admitted_service(service_context.service);
    let mut tasks_by_slot: BTreeMap<TaskSlot, Vec<&Task>> = BTreeMap::new();
    for task in &service_context.tasks {
        tasks_by_slot.entry(task.task_slot()).or_default().push(task);
    }
    let Mode::Replicated(replicas) = service.spec.mode else {
        return count_global_replicas(service_context, &service, &tasks_by_slot);
    };
    let (desired_count, mut replica_counts) = (service.effective_replicas(replicas), Tally::default());
    for tasks in tasks_by_slot.values().filter(|_| desired_count > 0) {
        replica_counts.add(judge_slot(service_context, tasks, 0), 1);
    }
    if replica_counts.total < desired_count {
        replica_counts.add(judge_slot(service_context, &[], 0), desired_count - replica_counts.total);
    }
    replica_counts
}

fn count_global_replicas<'a>(
    subject: &Subject<'a>,
    service: &Service,
    slots: &BTreeMap<TaskSlot, Vec<&'a Task>>,
) -> Tally<'a> {
    let meets_constraints = service.spec.task.constraint_filter();
    let nodes: Vec<&Node> = subject.context.members().filter(|node| meets_constraints(node)).collect();
    let mut replica_counts = Tally::default();
    for node in nodes.iter().filter(|node| node.may_keep_tasks()) {
        let tasks = slots.get(&TaskSlot::Node(node.id.clone())).map_or(&[][..], Vec::as_slice);
        if node.may_take_tasks() || tasks.iter().any(|task| task.is_desired_to_run() || task.has_failed()) {
            replica_counts.add(judge_slot(subject, tasks, node.meta.updated_at_ns), 1);
        }
    }
    if replica_counts.total == 0 {
        let last_to_fail = nodes.iter().max_by_key(|node| (!node.is_drained(), !node.is_down(), node.status.since_ns));
        let cause = "no node that can take tasks meets its constraints".to_owned();
        let node = last_to_fail.and_then(|node| subject.context.absent_node(&node.id));
        replica_counts.add(Replica::Broken(Fault { cause, since_ns: 0, node }), 0);
    }
    replica_counts
}

/// Classifies one service replica, for example as running, starting or broken, from its current and past `tasks`. If it has no task, the
/// timeout for creating one counts from `needed_ns` or from the service's last change, whichever is later.
fn judge_slot<'a>(service_context: &Subject<'a>, tasks: &[&'a Task], needed_ns: i64) -> Replica<'a> {
    let (context, view) = (service_context.context, service_context.context.view);
    let is_on_down_node = |task: &Task| !task.node_id.is_empty() && view.node_of(task).is_none_or(Node::is_down);
    // The RUNNING state alone is not enough, because a task in a crash loop runs briefly on each attempt.
    let is_stable = |task: &Task| {
        context.age_ns(task.status.running_at_ns) >= SHORT_RUN_NS
            || service_context.failures.slot_state(context, task) == SlotState::Running
    };
    let failures = &service_context.failures;
    let mut serving =
        tasks.iter().filter(|it| it.is_running_as_desired() && !it.status.draining && !is_on_down_node(it));
    if let Some(task) = serving.find(|task| is_stable(task)) {
        if !failures.is_unproven(context, task) || failures.crash_loop(context, task).is_some() {
            return Replica::Running;
        }
        let cause = format!("a task has just been restarted: {}", failures.last_reason(task));
        return Replica::Unproven(Fault { cause, since_ns: task.meta.created_at_ns, node: None });
    }
    let missing_replica = |since_ns| match service_context.missing_tasks_cause(since_ns) {
        Some(cause) => Replica::Broken(Fault { cause, since_ns: 0, node: None }),
        None => Replica::Starting,
    };
    let Some(task) = tasks.iter().copied().max_by_key(|task| (task.is_desired_to_run(), task.creation_order_key()))
    else {
        return missing_replica(needed_ns);
    };
    let previous_task = tasks.iter().copied().filter(|it| it.id != task.id).max_by_key(|it| it.creation_order_key());
    let lost_task =
        [Some(task), previous_task].into_iter().flatten().find(|task| is_on_down_node(task) && !task.has_exited());
    let home_node_id =
        service_context.service.node_holding_slot_volumes(task.slot).or(lost_task.map(|task| task.node_id.as_str()));
    let node = home_node_id.and_then(|id| context.absent_node(id)).filter(|node| node.is_down());
    let broken_replica = |cause, node| Replica::Broken(Fault { cause, since_ns: task.applied_at_ns(), node });
    if !task.is_desired_to_run() {
        let will_not_restart = !restart_policy_allows_restart(task) && (task.slot > 0 || task.has_exited());
        let serves_ports = !service_context.service.route_ports().is_empty()
            || !service_context.service.spec.endpoint.ports.is_empty();
        let is_one_shot =
            task.spec.restart_policy().condition == RestartCondition::None || task.run_time_ns() < SHORT_RUN_NS;
        return match task.state() {
            TaskState::Complete if will_not_restart && !serves_ports && !task.has_failed() => match is_one_shot {
                true => Replica::Finished,
                false => broken_replica(EXITED_FOR_GOOD.to_owned(), node),
            },
            _ if will_not_restart => {
                broken_replica(format!("its restart policy does not replace a task: {}", task.end_reason()), node)
            }
            _ if view.node_of(task).is_some_and(|node| !node.may_take_tasks()) => Replica::Finished,
            _ => missing_replica(needed_ns.max(task.meta.updated_at_ns)),
        };
    }
    if task.is_running_as_desired() && task.status.draining && !is_on_down_node(task) {
        if !task.spec.container.mounts.is_empty() && context.age_ns(task.meta.updated_at_ns) < VOLUME_PAUSE_NS {
            return Replica::Starting;
        }
        let name = view.node_name(&task.node_id);
        return broken_replica(format!("its container on {name} is paused, or is being stopped after a failure"), None);
    }
    if let Some(cause) = service_context.obstacle(task) {
        return match service_context.awaited_node(task) {
            Some(node) => broken_replica(describe_wait(node), Some(node)),
            None => broken_replica(cause, node),
        };
    }
    // A nonzero failure count alone does not mean that this task is a retry, because a task moved to another node inherits that count. Only
    // a retry also has a restart delay (`not_before_ns`).
    let is_retry = previous_task
        .map_or(task.failures > 0 && task.not_before_ns != 0, |it| it.has_failed() && it.spec == task.spec);
    if task.has_failed() || is_retry {
        return broken_replica(service_context.failures.last_reason(task).to_owned(), None);
    }
    match task.waits_out.as_str() {
        _ if task.state() == TaskState::Running && !is_on_down_node(task) => Replica::Running,
        "" => node.map_or(Replica::Starting, |node| broken_replica(describe_wait(node), Some(node))),
        reason if tasks.iter().any(|task| is_on_down_node(task) && !task.has_exited()) => {
            broken_replica(reason.to_owned(), node)
        }
        _ => Replica::Starting,
    }
}
