//! The run history of a scheduled job, derived from its tasks.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::JobRun;
use skep_cluster_model::{Service, Task, TaskState};

use crate::View;

/// The retained runs, newest first; empty for a service without a schedule.
pub fn list_job_runs(view: &View, service: &Service) -> Vec<JobRun> {
    if service.spec.schedule.is_none() {
        return Vec::new();
    }
    let mut job_runs = Vec::new();
    let mut tasks_by_iteration: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    for task in view.tasks_of_service(&service.id) {
        match task.job_iteration {
            Some(iteration) => tasks_by_iteration.entry(iteration).or_default().push(task),
            None => job_runs.push(to_job_run(view, None, &[task])),
        }
    }
    job_runs.extend(tasks_by_iteration.iter().map(|(iteration, tasks)| to_job_run(view, Some(*iteration), tasks)));
    job_runs.sort_by_key(|run| std::cmp::Reverse((run.started_ns, run.iteration)));
    job_runs
}

fn to_job_run(view: &View, iteration: Option<u64>, tasks: &[&Task]) -> JobRun {
    let state = job_run_state(view, tasks);
    let lost_message = (state == TaskState::Failed && tasks.iter().any(|task| is_task_lost(view, task)))
        .then_some("its node was lost");
    let hold_reason =
        tasks.iter().map(|task| task.waits_for.as_str()).find(|it| state == TaskState::Missed && !it.is_empty());
    let last_task = tasks.iter().filter(|task| task.state() == state).max_by_key(|task| task.applied_at_ns());
    let end_ns = tasks.iter().map(|task| task.applied_at_ns()).max().unwrap_or_default();
    let start_times = tasks.iter().map(|task| match task.job_iteration {
        Some(_) => task.meta.created_at_ns,
        None => task.status.timestamp_ns,
    });
    JobRun {
        iteration,
        state: state.into(),
        started_ns: start_times.min().unwrap_or_default(),
        ended_ns: if state == TaskState::Running { 0 } else { end_ns },
        err: last_task
            .map(|task| task.status.err.as_str())
            .or(lost_message)
            .or(hold_reason)
            .unwrap_or_default()
            .to_owned(),
    }
}

/// The state of a job run, which is the worst outcome of any of its slots. A successful retry cancels a slot's earlier failure.
fn job_run_state(view: &View, tasks: &[&Task]) -> TaskState {
    let completed_slots: BTreeSet<_> =
        tasks.iter().filter(|task| task.has_completed()).map(|task| task.task_slot()).collect();
    let incomplete_tasks: Vec<&&Task> =
        tasks.iter().filter(|task| !completed_slots.contains(&task.task_slot())).collect();
    let any_in_state = |state: TaskState| incomplete_tasks.iter().any(|task| task.state() == state);
    match () {
        () if incomplete_tasks.is_empty() => TaskState::Complete,
        () if incomplete_tasks.iter().any(|task| task.is_desired_to_run()) => TaskState::Running,
        () if any_in_state(TaskState::Missed) => TaskState::Missed,
        () if any_in_state(TaskState::Failed) || any_in_state(TaskState::Rejected) => TaskState::Failed,
        () if incomplete_tasks.iter().any(|task| is_task_lost(view, task)) => TaskState::Failed,
        () if incomplete_tasks.iter().any(|task| !task.waits_for.is_empty()) => TaskState::Missed,
        () => TaskState::Shutdown,
    }
}

/// Whether the task's node disappeared without reporting how the task ended.
fn is_task_lost(view: &View, task: &Task) -> bool {
    let is_unfinished = (TaskState::Assigned..=TaskState::Running).contains(&task.state());
    task.state() == TaskState::Orphaned || is_unfinished && view.node_of(task).is_none_or(|node| node.is_down())
}
