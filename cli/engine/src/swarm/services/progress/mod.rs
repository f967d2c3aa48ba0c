//! Tracks a service's convergence as a stream of progress events for a waiting client to display.
//!
//! Task states are evaluated with the same code that the managers use ([`skep_cluster_model`]). No I/O except in the methods of [`Swarm`].

mod checks;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde::{Deserialize, Serialize};
pub use skep_cluster_api::{ServiceCheck, ServiceOutcome};
use skep_cluster_api::{WatchServiceRequest, WatchServiceResponse};
use skep_cluster_model::{Mode, Node, NodeId, Service, ServiceTasks, Task, TaskId, TaskSlot, TaskState, UpdateState};
pub use skep_cluster_model::{PROGRESS_TIMEOUT_DEFAULT_NS, StallTimer};
use tokio::time::{Instant, Interval, interval};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::convert::enum_names::EnumName;
use crate::error::{Error, Result};
use crate::reconnect::retry_request;
use crate::time::{rfc3339, timestamp};

/// How often the remaining seconds of the monitor period are reported.
const TICK: Duration = Duration::from_millis(200);

/// The number of progress steps until a task is running.
const STEPS: usize = 9;

/// The number of progress steps until a job's task completes.
const JOB_STEPS: usize = 10;

/// A progress event of a converging service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The update failed and is being rolled back, with the reason.
    RollingBack(String),
    /// The update status of a service with dependencies: which one it is waiting for.
    Updating(String),
    /// A global service has no tasks yet.
    NoTasks,
    /// The progress of each task.
    Tasks(Tasks),
    /// The running and desired task counts.
    Overall {
        /// The number of running tasks.
        running: usize,
        /// The desired number of tasks.
        expected: usize,
        /// Whether the counts are for a rollback.
        rolling_back: bool,
    },
    /// All tasks are running, and must not fail for this many more seconds.
    Verifying(u64),
    /// A task failed during the monitor period.
    Unstable,
    /// The canary is running and the update awaits a decision, with the managers' message. The last event.
    Canary(String),
    /// The service is a scheduled job. The value is its next start time in RFC 3339 format. This event ends the progress stream.
    Scheduled(String),
    /// A job's progress.
    Job(JobProgress),
    /// All of a job's tasks completed successfully. The last event.
    JobComplete,
    /// The service has converged. The last event, or the second to last after a rollback.
    Converged(String),
    /// The update was rolled back, with the managers' message.
    RolledBack(String),
}

/// How many tasks of a job are done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress {
    /// The number of tasks that completed successfully.
    pub completed: usize,
    /// The total number of tasks.
    pub expected: usize,
    /// The number of active tasks and the concurrency limit; `None` for a global job.
    pub active: Option<(usize, usize)>,
}

/// The current task of each slot or node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tasks {
    /// The desired number of tasks.
    pub expected: usize,
    /// Whether tasks are identified by node instead of by slot.
    pub on_nodes: bool,
    /// The number of progress steps until a task reaches its desired state.
    pub steps: usize,
    /// The progress of each task, ordered by slot or node.
    pub tasks: Vec<Progress>,
}

/// The progress of one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The task's slot number in sortable form, or its node ID.
    pub place: String,
    /// The name of the task's node, if the task is identified by node.
    pub node: Option<String>,
    /// Docker's name for the task's state. `None` if the task is neither in nor approaching its desired state.
    pub state: Option<String>,
    /// The task's progress step, out of [`Tasks::steps`].
    pub step: usize,
    /// Why the task failed or is waiting; otherwise empty.
    pub error: String,
}

/// Events until the service has converged, or an error if it never will.
pub type Progresses = BoxStream<'static, Result<Event>>;

impl Swarm {
    /// Follows a service until every task runs and has done so for the update's monitor time, or a job until it is done.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service. The stream ends with an error when the update is paused, a job has failed
    /// permanently, the service is removed or the managers become unreachable.
    pub async fn follow_service(&self, service: &str) -> Result<Progresses> {
        let progress_stream = ProgressStream {
            swarm: Some(self.clone()),
            service: service.to_owned(),
            watched: self.watch_service_changes(service).await?,
            newest: ServiceSnapshot::default(),
            has_snapshot: false,
            tick: interval(TICK),
            convergence: Convergence::default(),
            events: VecDeque::new(),
            failure: None,
            ended: false,
        };
        Ok(stream::unfold(progress_stream, |mut progress_stream| async move {
            let event = progress_stream.next_progress_event().await?;
            Some((event, progress_stream))
        })
        .boxed())
    }

    /// Streams a service's full state, followed by its changes. The full state is sent again after a leader change.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service. The stream ends with an error if there is no leader for a long time.
    pub(super) async fn watch_service_changes(
        &self,
        service: &str,
    ) -> Result<BoxStream<'static, Result<WatchServiceResponse>>> {
        let request =
            WatchServiceRequest { r#ref: service.to_owned(), changes: true, ..WatchServiceRequest::default() };
        let initial_stream = self.client().watch_service(request.clone()).await?;
        let stream_state = Some((self.client().clone(), request, initial_stream));
        let messages = stream::unfold(stream_state, async |stream_state| {
            let (client, request, mut watch_stream) = stream_state?;
            loop {
                let reconnect_result = match watch_stream.next().await? {
                    Ok(message) => return Some((Ok(message), Some((client, request, watch_stream)))),
                    Err(error) if error.is_retryable() => {
                        retry_request(error, || client.watch_service(request.clone())).await
                    }
                    Err(error) => Err(error),
                };
                match reconnect_result {
                    Ok(new_stream) => watch_stream = new_stream,
                    Err(error) => return Some((Err(error.into()), None)),
                }
            }
        });
        Ok(messages.boxed())
    }
}

/// The observed state of a service, as model types.
#[derive(Debug, Default)]
struct ServiceSnapshot {
    /// The watched service; `None` before the first watch message, and after the service is removed.
    service: Option<Service>,
    tasks: BTreeMap<TaskId, Task>,
    nodes: BTreeMap<NodeId, Node>,
}

impl ServiceSnapshot {
    /// Applies a watch message.
    fn apply_watch_message(&mut self, message: WatchServiceResponse) {
        if !message.changes {
            *self = Self::default();
        }
        self.service = message.service.filter(|_| !message.removed).map(Service::from);
        self.tasks.retain(|id, _| !message.gone_task_ids.iter().any(|removed_id| *id == removed_id.as_str()));
        self.tasks.extend(message.tasks.into_iter().map(Task::from).map(|task| (task.id.clone(), task)));
        self.nodes.extend(message.nodes.into_iter().map(Node::from).map(|node| (node.id.clone(), node)));
    }

    fn tasks_of<'a>(&'a self, service: &'a Service) -> ServiceTasks<'a> {
        ServiceTasks::new(service, self.tasks.values().map(|task| (task, self.nodes.get(&task.node_id))))
    }
}

/// The state of a progress stream between events.
struct ProgressStream {
    /// The connection to the swarm; `None` in tests, which have no leader.
    swarm: Option<Swarm>,
    service: String,
    watched: BoxStream<'static, Result<WatchServiceResponse>>,
    newest: ServiceSnapshot,
    /// Whether the first watch message, with the service's full state, has been received.
    has_snapshot: bool,
    tick: Interval,
    convergence: Convergence,
    events: VecDeque<Event>,
    failure: Option<Error>,
    ended: bool,
}

impl ProgressStream {
    async fn next_progress_event(&mut self) -> Option<Result<Event>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(Ok(event));
            }
            if self.ended {
                return None;
            }
            // Deliver earlier events before the error.
            if let Some(failure) = self.failure.take() {
                self.ended = true;
                return Some(Err(failure));
            }
            self.failure = self.wait_and_evaluate_snapshot().await.err();
        }
    }

    /// Asks the swarm leader whether a global job without tasks will not run at all. A rollback restores a job's spec without running the
    /// job. Only the leader can distinguish that case from a job whose tasks are not created yet.
    async fn is_global_run_skipped(&mut self) -> Result<bool> {
        let Some(service) = self.newest.service.as_ref().filter(|it| it.spec.mode == Mode::GlobalJob) else {
            return Ok(false);
        };
        let Some(swarm) = &self.swarm else { return Ok(false) };
        let has_tasks = !self.newest.tasks_of(service).job_tasks().is_empty();
        Ok(!has_tasks && swarm.check_service(&service.id).await?.is_some_and(|check| check.is_run_skipped))
    }

    async fn wait_and_evaluate_snapshot(&mut self) -> Result<()> {
        tokio::select! {
            // Cancel-safe: a message is either taken whole or still in the stream.
            message = self.watched.next() => match message {
                Some(message) => {
                    self.newest.apply_watch_message(message?);
                    self.has_snapshot = true;
                    if self.is_global_run_skipped().await? {
                        self.events.push_back(Event::JobComplete);
                        self.ended = true;
                        return Ok(());
                    }
                }
                None => return Err(Error::new(ErrorKind::Unavailable, format!(
                    "the manager ended the connection; use `skep service ps {}` to check progress", self.service
                ))),
            },
            // Cancel-safe, as documented for `Interval::tick`.
            _ = self.tick.tick() => {}
        }
        if self.has_snapshot {
            self.ended = self.convergence.evaluate_snapshot(&self.newest, Instant::now(), &mut self.events)?;
        }
        Ok(())
    }
}

fn next_run_event(service: &Service) -> Event {
    Event::Scheduled(rfc3339(timestamp(service.job_status.map_or(0, |status| status.next_execution_ns))))
}

/// State carried between two observations of a service.
#[derive(Debug, Default)]
struct Convergence {
    converged_at: Option<Instant>,
    rolling_back: bool,
    /// The final message of an update that was rolled back.
    last_word: Option<String>,
}

impl Convergence {
    /// Evaluates one snapshot of the service. Returns true when the progress stream should end.
    fn evaluate_snapshot(
        &mut self,
        snapshot: &ServiceSnapshot,
        now: Instant,
        events: &mut VecDeque<Event>,
    ) -> Result<bool> {
        // A service has converged only after all its tasks have run for the whole monitor period; any setback restarts that period.
        let Some(service) = &snapshot.service else {
            return Err(Error::not_found("the service was removed"));
        };
        if service.spec.schedule.is_some() {
            events.push_back(next_run_event(service));
            return Ok(true);
        }
        if service.spec.mode.is_job() {
            return report_job_progress(service, snapshot, events);
        }
        self.report_update_status(service, events)?;
        if let Some(status) = service.update_status.as_ref().filter(|status| status.state == UpdateState::Canary) {
            let scale_progress = snapshot.tasks_of(service).canary_scale_progress();
            let scale_progress =
                scale_progress.map(|(running, expected)| Event::Overall { running, expected, rolling_back: false });
            let canary_ready = scale_progress.is_none();
            if !canary_ready {
                events.extend(pending_task_reason(snapshot).map(Event::Updating));
            }
            events.push_back(scale_progress.unwrap_or_else(|| Event::Canary(status.message.clone())));
            return Ok(canary_ready);
        }
        let monitor_duration = monitor_period(service, self.rolling_back);
        if let Some(converged_since) = self.converged_at
            && now.duration_since(converged_since) >= monitor_duration
        {
            if let Some((cause, _)) = snapshot.tasks_of(service).final_failure() {
                return Err(Error::conflict(cause));
            }
            events.push_back(Event::Converged(service.id.to_string()));
            events.extend(self.last_word.take().map(Event::RolledBack));
            return Ok(true);
        }
        match (self.push_task_events(service, snapshot, events), self.converged_at) {
            (true, converged_since) => {
                let converged_since = *self.converged_at.insert(converged_since.unwrap_or(now));
                events.push_back(Event::Verifying(ceil_seconds(
                    monitor_duration.saturating_sub(now.duration_since(converged_since)),
                )));
            }
            (false, Some(_)) => {
                events.push_back(Event::Unstable);
                self.converged_at = None;
            }
            (false, None) => {}
        }
        Ok(false)
    }

    /// Reports the update's status; fails if it is paused.
    fn report_update_status(&mut self, service: &Service, events: &mut VecDeque<Event>) -> Result<()> {
        let Some(status) = &service.update_status else { return Ok(()) };
        let paused_error =
            |operation: &str| Err(Error::conflict(format!("service {operation} paused: {}", status.message)));
        match status.state {
            UpdateState::Updating => {
                self.rolling_back = false;
                if !service.spec.after.is_empty() {
                    events.push_back(Event::Updating(status.message.clone()));
                }
            }
            UpdateState::Paused => return paused_error("update"),
            UpdateState::RollbackStarted => {
                if !self.rolling_back && !status.message.is_empty() {
                    events.push_back(Event::RollingBack(status.message.clone()));
                } else if !service.spec.after.is_empty() {
                    events.push_back(Event::Updating(status.message.clone()));
                }
                self.rolling_back = true;
            }
            UpdateState::RollbackPaused => return paused_error("rollback"),
            UpdateState::RollbackCompleted => {
                if self.converged_at.is_none() {
                    self.last_word = Some(status.message.clone());
                }
                self.rolling_back = true;
            }
            UpdateState::Unknown | UpdateState::Completed | UpdateState::Canary => {}
        }
        Ok(())
    }

    /// Emits task events; returns true when all desired tasks are running.
    fn push_task_events(&self, service: &Service, snapshot: &ServiceSnapshot, events: &mut VecDeque<Event>) -> bool {
        let service_tasks = snapshot.tasks_of(service);
        let newest_tasks = service_tasks.newest_per_slot();
        let replicas = match service.spec.mode {
            Mode::Replicated(replicas) => Some(service.effective_replicas(replicas)),
            _ => None,
        };
        // For a global service, expect as many tasks as currently exist. Only the orchestrator knows which nodes should have a task, and it
        // creates all of those tasks at once.
        let expected_count =
            replicas.map_or(newest_tasks.len(), |replicas| usize::try_from(replicas).unwrap_or(usize::MAX));
        let running_count =
            newest_tasks.values().filter(|task| task.is_desired_to_run() && task.state() == TaskState::Running).count();
        let on_nodes = replicas.is_none();
        if on_nodes && newest_tasks.is_empty() {
            events.push_back(Event::NoTasks);
            return service_tasks.are_all_outdated() && !service.phase().is_active();
        }
        let tasks = newest_tasks.iter().map(|(slot, task)| task_progress(slot, task, &snapshot.nodes)).collect();
        events.push_back(Event::Tasks(Tasks { expected: expected_count, on_nodes, steps: STEPS, tasks }));
        events.push_back(Event::Overall {
            running: running_count,
            expected: expected_count,
            rolling_back: self.rolling_back,
        });
        let finished_count =
            newest_tasks.values().filter(|task| service_tasks.is_finished_without_restart(task)).count();
        running_count + finished_count == expected_count && !service.phase().is_active()
    }
}

/// Why a task that should run is not running, if any task reports a reason.
fn pending_task_reason(snapshot: &ServiceSnapshot) -> Option<String> {
    let pending_tasks =
        snapshot.tasks.values().filter(|task| task.is_desired_to_run() && task.state() < TaskState::Running);
    pending_tasks.flat_map(|task| [&task.status.err, &task.waits_for]).find(|reason| !reason.is_empty()).cloned()
}

/// Reports a job's current iteration; returns true when it is done.
fn report_job_progress(service: &Service, snapshot: &ServiceSnapshot, events: &mut VecDeque<Event>) -> Result<bool> {
    let by_slot = snapshot.tasks_of(service).job_tasks();
    let has_failed = |task: &Task| matches!(task.state(), TaskState::Failed | TaskState::Rejected);
    let completed_count = by_slot.values().filter(|task| task.has_completed()).count();
    let active_count = by_slot.values().filter(|task| task.is_desired_to_run() && !task.has_completed()).count();
    let to_usize = |number| usize::try_from(number).unwrap_or(usize::MAX);
    // A stack's rollback restores a job's spec without running it.
    let is_run_skipped = by_slot.is_empty()
        && service.job_iteration().is_some()
        && service.job_status.is_some_and(|job_status| job_status.completions == 0);
    let (expected_count, active_max) = match service.spec.mode {
        Mode::ReplicatedJob(_) if is_run_skipped => (0, Some(0)),
        Mode::ReplicatedJob(job) => (to_usize(job.total_completions), Some(to_usize(job.max_concurrent))),
        _ => (by_slot.len(), None),
    };
    let concurrency_limit = active_max.map(|limit| limit.min(expected_count.saturating_sub(completed_count)));
    events.push_back(Event::Job(JobProgress {
        completed: completed_count,
        expected: expected_count,
        active: concurrency_limit.map(|limit| (active_count, limit)),
    }));
    if by_slot.is_empty() && concurrency_limit.is_none() {
        return Ok(false);
    }
    let tasks = by_slot.iter().map(|(slot, task)| Progress {
        state: Some(task.state().word().to_owned()),
        step: if task.has_completed() { JOB_STEPS } else { task_state_to_step(task.state()) },
        ..task_progress(slot, task, &snapshot.nodes)
    });
    events.push_back(Event::Tasks(Tasks {
        expected: expected_count,
        on_nodes: concurrency_limit.is_none(),
        steps: JOB_STEPS,
        tasks: tasks.collect(),
    }));
    if completed_count == expected_count {
        events.push_back(Event::JobComplete);
        return Ok(true);
    }
    // A slot's replacement task is created atomically with the end of its predecessor.
    let has_failed_permanently = |task: &&Task| has_failed(task) || task.slot > 0 && !task.has_completed();
    if active_count == 0 && by_slot.len() == expected_count && by_slot.values().any(has_failed_permanently) {
        let incomplete_count = expected_count - completed_count;
        return Err(Error::conflict(format!(
            "the job failed: {incomplete_count} out of {expected_count} tasks did not complete"
        )));
    }
    Ok(false)
}

fn task_progress(task_slot: &TaskSlot, task: &Task, nodes: &BTreeMap<NodeId, Node>) -> Progress {
    let (task_slot, node) = match task_slot {
        TaskSlot::Slot(slot) => (format!("{slot:020}"), None),
        TaskSlot::Node(id) => {
            let node = nodes.get(id).filter(|node| node.description.is_some());
            (id.to_string(), Some(node.map_or(id.to_string(), |node| node.hostname().to_owned())))
        }
    };
    let is_active = task.is_desired_to_run() && task.state() <= TaskState::Running;
    Progress {
        place: task_slot,
        node,
        state: is_active.then(|| task.state().word().to_owned()),
        step: task_state_to_step(task.state()),
        error: [&task.status.err, &task.waits_for]
            .into_iter()
            .find(|text| !text.is_empty())
            .cloned()
            .unwrap_or_default(),
    }
}

fn monitor_period(service: &Service, rolling_back: bool) -> Duration {
    Duration::from_nanos(service.monitor_period_ns(rolling_back).unsigned_abs())
}

/// Whole seconds, rounded up, at least one.
fn ceil_seconds(duration: Duration) -> u64 {
    (duration.as_secs() + u64::from(duration.subsec_nanos() > 0)).max(1)
}

fn task_state_to_step(state: TaskState) -> usize {
    match state {
        TaskState::New => 1,
        TaskState::Pending => 3,
        TaskState::Assigned => 4,
        TaskState::Accepted => 5,
        TaskState::Preparing => 6,
        TaskState::Ready => 7,
        TaskState::Starting => 8,
        _ => STEPS,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
