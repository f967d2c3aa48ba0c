//! Tasks that have failed recently: crash loops, and kills for lack of memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{CRASH_LOOP_WINDOW_NS, SHORT_RUN_NS, Service, ServiceId, SlotState, Task, TaskSlot};
use skep_cluster_store::View;
use skep_common::human::binary_size;

use super::evaluation::stack_of;
use super::{Context, Evaluation, Object};

/// The failed tasks that this leader has seen. They are kept here because the task history limit may remove them from the store.
#[derive(Debug, Clone, Default)]
pub struct FailureLog {
    tasks: BTreeMap<ServiceId, BTreeMap<TaskSlot, Vec<Arc<Task>>>>,
    /// The version of the last view that was processed.
    version: Option<u64>,
}

impl FailureLog {
    /// Records the tasks that have failed since the previous call. For each service replica, the log retains enough failures to detect a
    /// crash loop, plus the last out-of-memory kill.
    pub fn record(&mut self, view: &View) {
        let changes = self.version.replace(view.version()).and_then(|version| view.objects_changed_since(version));
        let changed_tasks: Vec<&Arc<Task>> = match changes {
            Some(changes) => changes.tasks.iter().filter_map(|id| view.tasks().get(id)).collect(),
            None => view.tasks().values().collect(),
        };
        for task in changed_tasks.into_iter().filter(|task| task.has_failed()) {
            let slot = self.tasks.entry(task.service_id.clone()).or_default().entry(task.task_slot()).or_default();
            slot.retain(|other| other.id != task.id);
            slot.push(task.clone());
            slot.sort_by_key(|task| Reverse(task.created_at_version));
            let last_oom = slot.iter().position(|task| is_oom_kill(task));
            let limit = view.problem_threshold(Kind::CrashLoop);
            let retained_failures =
                slot.drain(..).enumerate().filter(|(index, _)| (*index as u64) < limit || Some(*index) == last_oom);
            *slot = retained_failures.map(|(_, task)| task).collect();
        }
    }

    /// Drops the failures that no longer count towards a problem.
    pub(super) fn expire(&mut self, view: &View, now_ns: i64) {
        let limit_ns = CRASH_LOOP_WINDOW_NS.max(view.problem_threshold_ns(Kind::OutOfMemory)).unsigned_abs();
        self.tasks.retain(|id, failures_by_slot| {
            failures_by_slot.retain(|_, tasks| {
                tasks.retain(|task| task.applied_at_ns().abs_diff(now_ns) < limit_ns);
                !tasks.is_empty()
            });
            !failures_by_slot.is_empty() && view.services().contains_key(id)
        });
    }
}

fn is_oom_kill(task: &Task) -> bool {
    task.status.container.as_ref().is_some_and(|container| container.oom_killed)
}

/// The tasks of one service by slot, including the failed ones that the task history has dropped.
pub(super) struct Failures<'a>(BTreeMap<TaskSlot, Vec<&'a Task>>);

impl<'a> Failures<'a> {
    pub(super) fn new(context: Context<'a>, service: &Service, tasks: &[&'a Task]) -> Self {
        let recorded_failures = context
            .reports
            .failures
            .tasks
            .get(&service.id)
            .into_iter()
            .flat_map(|failures_by_slot| failures_by_slot.values().flatten());
        let removed_tasks =
            recorded_failures.map(|task| &**task).filter(|task| !context.view.tasks().contains_key(&task.id));
        let mut tasks_by_slot: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in tasks.iter().copied().chain(removed_tasks) {
            tasks_by_slot.entry(task.task_slot()).or_default().push(task);
        }
        Self(tasks_by_slot)
    }

    fn slot_tasks(&self, task: &Task) -> &[&'a Task] {
        self.0.get(&task.task_slot()).map_or(&[], Vec::as_slice)
    }

    pub(super) fn last_reason(&self, task: &Task) -> &'a str {
        let last_failure = task.failed_attempts(self.slot_tasks(task)).pop();
        last_failure.map_or("the task history no longer has the reason", Task::end_reason)
    }

    /// Whether the task's predecessor has failed within a minute of work, and the task has yet to outlast it. The slot may be about to
    /// fail again, so its problem must not end in between.
    pub(super) fn is_unproven(&self, context: Context<'_>, task: &Task) -> bool {
        let run_ns = task.failed_attempts(self.slot_tasks(task)).pop().map_or(0, Task::run_time_ns);
        (SHORT_RUN_NS..6 * SHORT_RUN_NS).contains(&run_ns)
            && context.age_ns(task.status.running_at_ns) < run_ns + SHORT_RUN_NS
    }

    pub(super) fn slot_state(&self, context: Context<'_>, task: &Task) -> SlotState {
        SlotState::with_threshold(
            task,
            self.slot_tasks(task),
            context.now_ns,
            context.view.problem_threshold(Kind::CrashLoop),
        )
    }

    /// Describes the crash loop that a slot's current task is in, if it is in one.
    pub(super) fn crash_loop(&self, context: Context<'_>, task: &Task) -> Option<String> {
        (task.is_desired_to_run() && self.slot_state(context, task).is_crash_loop())
            .then(|| format!("its tasks keep failing: {}", self.last_reason(task)))
    }

    pub(super) fn check_memory(&self, context: Context<'_>, service: &Service, evaluation: &mut Evaluation) {
        let kill_ns = |task: &Task| match is_oom_kill(task) && task.has_failed() {
            true => Some(task.applied_at_ns()),
            // The container has survived the kill.
            false => {
                let mut findings = context.reports.nodes.get(&task.node_id)?.findings_of(Kind::OutOfMemory);
                Some(context.now_ns.saturating_sub(findings.find(|it| task.id == *it.subject)?.age_ns))
            }
        };
        let kills = self.0.values().flatten().filter_map(|task| Some((kill_ns(task)?, task)));
        // Any change of the tasks may be the repair.
        let kills = kills.filter(|(_, task)| task.spec == service.spec.task);
        let kills = kills
            .filter(|(time_ns, _)| context.age_ns(*time_ns) < context.view.problem_threshold_ns(Kind::OutOfMemory));
        let Some((killed_ns, task)) = kills.max_by_key(|(time_ns, _)| *time_ns) else { return };
        let (name, node) = (service.name(), context.view.node_name(&task.node_id));
        #[allow(clippy::cast_precision_loss)]
        let (cause, flag, key) = match task.spec.resources.limits.memory_bytes {
            0 => (
                format!("a task's process was killed because {node} ran out of memory"),
                "--reserve-memory",
                "reservations",
            ),
            limit_bytes => {
                let limit = binary_size(limit_bytes as f64);
                (format!("a task on {node} ran out of memory, with a limit of {limit}"), "--limit-memory", "limits")
            }
        };
        let remedy = match context.view.latest_release(stack_of(service)) {
            Some(release) => {
                format!("set deploy.resources.{key}.memory higher than in release {}, and deploy again", release.number)
            }
            None => format!("give it more memory with `skep service update {flag} SIZE {name}`"),
        };
        let object = Object::service(service).with_log_of(Some(task));
        evaluation.add(Kind::OutOfMemory, object, cause, remedy).since_ns = killed_ns;
    }
}
