//! `node update --availability drain`: names the tasks that cannot leave a node, and follows the others until their replacements run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_cluster_api::{
    DrainMode, GetNodeRequest, ListServicesRequest, ListTasksRequest, ListVolumesRequest, VolumeOperation,
    VolumeOperationKind, VolumeStatus,
};
use skep_cluster_model::{Mode, Node, NodeAvailability, Service, SlotState, Task, TaskReason, TaskState, is_directory};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};
use crate::reconnect::retry_request;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long all remaining work of a drain must be blocked before the wait fails.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
const WAYS_ON: &str = "--move-volumes moves the tasks' volumes to other nodes, but no host directory: copy that, or label the service \
                       skep.data=disposable if its files do not matter. --stop-tasks stops the tasks until the node is active again.";
/// If the caller sets no timeout, waiting for a drain fails once no task has finished moving and no volume has been in transfer for this
/// long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A replacement task is watched for its service's monitor period, but no longer than this.
const MONITOR_MAX: Duration = Duration::from_secs(30);

/// The tasks that a drain has to move.
#[derive(Debug, Default)]
pub struct DrainWatch {
    node_id: String,
    /// The slots that were on the node, by service ID. The swarm may delete their old tasks at any time.
    slots: BTreeMap<String, BTreeSet<u64>>,
    /// When each replacement task was first seen running, by task ID.
    running_since: BTreeMap<String, Instant>,
}

#[derive(Default)]
struct Snapshot {
    node: Node,
    services: Vec<Service>,
    tasks: Vec<Task>,
    operations: Vec<VolumeOperation>,
    volumes: Vec<VolumeStatus>,
}

/// The outstanding work of a drain.
#[derive(Debug, Default)]
struct Remaining {
    lines: Vec<String>,
    /// Whether some of the outstanding work can finish without operator action.
    can_progress: bool,
    is_moving_volumes: bool,
}

impl Swarm {
    /// Records which tasks are on a node. Must be called before the node is drained.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such node. Also fails if the managers are unreachable.
    pub async fn watch_drain(&self, node: &str) -> Result<DrainWatch> {
        let mut drain_watch = DrainWatch { node_id: self.node(node).await?.id, ..DrainWatch::default() };
        let snapshot = self.read_drain_snapshot(&drain_watch.node_id).await?;
        drain_watch.assess(&snapshot);
        Ok(drain_watch)
    }

    /// Waits until the node's tasks have stopped, their replacements run, and its volumes have moved. `report_progress` receives
    /// each new reason for waiting.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the remaining tasks cannot move or the node is no longer drained, or [`ErrorKind::Timeout`] if the wait
    /// times out.
    pub async fn wait_for_drain(
        &self,
        mut watch: DrainWatch,
        timeout: Option<Duration>,
        report_progress: &mut (dyn FnMut(&str) + Send),
    ) -> Result<()> {
        let mut lines = Vec::new();
        let poll_loop = async {
            let (mut unblocked_at, mut progressed_at) = (Instant::now(), Instant::now());
            loop {
                let remaining_work = self.poll_drain(&mut watch).await?;
                remaining_work
                    .lines
                    .iter()
                    .filter(|line| !lines.contains(*line))
                    .for_each(|line| report_progress(line));
                if remaining_work.can_progress {
                    unblocked_at = Instant::now();
                }
                if remaining_work.is_moving_volumes || remaining_work.lines.len() < lines.len() || timeout.is_some() {
                    progressed_at = Instant::now();
                }
                lines = remaining_work.lines;
                if lines.is_empty()
                    || unblocked_at.elapsed() > BLOCKED_TIMEOUT
                    || progressed_at.elapsed() > STALL_TIMEOUT
                {
                    return Ok::<(), Error>(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let (error_kind, cause) = match tokio::time::timeout(timeout.unwrap_or(Duration::MAX), poll_loop).await {
            Ok(Ok(())) if !lines.is_empty() => (ErrorKind::Conflict, "some tasks cannot move"),
            Ok(drain_result) => return drain_result,
            Err(_) => (ErrorKind::Timeout, "the drain did not finish within --timeout"),
        };
        Err(stuck_error(error_kind, cause, &lines))
    }

    async fn poll_drain(&self, watch: &mut DrainWatch) -> Result<Remaining> {
        let read_snapshot = || self.read_drain_snapshot(&watch.node_id);
        let snapshot = match read_snapshot().await {
            Err(error) if error.is_retryable() => retry_request(error, read_snapshot).await?,
            snapshot => snapshot?,
        };
        if snapshot.node.spec.availability != NodeAvailability::Drain {
            return Err(Error::conflict("the node is no longer drained: its availability was changed meanwhile"));
        }
        Ok(watch.assess(&snapshot))
    }

    async fn read_drain_snapshot(&self, node_id: &str) -> Result<Snapshot, skep_cluster_model::error::Error> {
        let client = self.client();
        let snapshot = Snapshot {
            node: client.get_node(GetNodeRequest { r#ref: node_id.to_owned() }).await?.node.unwrap_or_default().into(),
            services: client
                .list_services(ListServicesRequest::default())
                .await?
                .services
                .into_iter()
                .map(Into::into)
                .collect(),
            tasks: client.list_tasks(ListTasksRequest::default()).await?.tasks.into_iter().map(Into::into).collect(),
            ..Snapshot::default()
        };
        let records = client.list_volumes(ListVolumesRequest {}).await?;
        Ok(Snapshot { operations: records.operations, volumes: records.volumes, ..snapshot })
    }
}

/// Names the volumes on the node that belong to a replica without a task, as after scaling down. The drain does not move those.
fn idle_volumes(snapshot: &Snapshot) -> Vec<String> {
    let of_replicas = snapshot.volumes.iter().filter(|it| it.users.iter().any(|user| user.slot != 0));
    let copies = of_replicas.filter_map(|it| it.copy.as_ref());
    let host = snapshot.node.hostname();
    (copies.filter(|copy| snapshot.node.id == copy.node_id.as_str() && !is_directory(&copy.name)))
        .map(|copy| {
            format!(
                "volume {0}: its replica is scaled down; run `skep volume move {0} --from {host} --to NODE`",
                copy.name
            )
        })
        .collect()
}

fn stuck_error(kind: ErrorKind, cause: &str, lines: &[String]) -> Error {
    Error::new(kind, format!("{cause}; the node stays drained\n  {}\n{WAYS_ON}", lines.join("\n  ")))
}

impl DrainWatch {
    fn assess(&mut self, snapshot: &Snapshot) -> Remaining {
        let mut by_service: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
        snapshot.tasks.iter().for_each(|task| by_service.entry(task.service_id.as_str()).or_default().push(task));
        let mut remaining_work = Remaining::default();
        for service in &snapshot.services {
            let mut tasks = by_service.get(service.id.as_str()).cloned().unwrap_or_default();
            tasks.sort_by_key(|task| task.created_at_version);
            self.assess_service(service, &tasks, snapshot.node.spec.drain_mode, &mut remaining_work);
        }
        // Do not wait for tasks to stop on a node that is down, because it reports nothing and the swarm has given up on its tasks.
        for task in snapshot.tasks.iter().filter(|task| self.is_here(task) && !snapshot.node.is_down()) {
            let is_tracked = self.slots.get(task.service_id.as_str()).is_some_and(|slots| slots.contains(&task.slot));
            if task.is_on_its_node() && !(is_tracked && task.is_desired_to_run()) {
                remaining_work.lines.push(format!("{}: a task is stopping", task.service_annotations.name));
                remaining_work.can_progress = true;
            }
        }
        let active_volume_moves = snapshot
            .operations
            .iter()
            .filter(|volume_op| volume_op.kind() == VolumeOperationKind::Move && !volume_op.has_ended());
        for operation in active_volume_moves.filter(|operation| operation.nodes().any(|node| node == self.node_id)) {
            remaining_work.lines.push(format!("volume {}: moving", operation.volumes.join(", ")));
            (remaining_work.can_progress, remaining_work.is_moving_volumes) = (true, true);
        }
        if snapshot.node.spec.drain_mode == DrainMode::MoveVolumes && remaining_work.lines.is_empty() {
            remaining_work.lines = idle_volumes(snapshot);
        }
        remaining_work
    }

    fn is_here(&self, task: &Task) -> bool {
        task.node_id.as_str() == self.node_id
    }

    /// Whether a replacement task has been running for the whole monitor period. One observation is not enough, because a task that crashes
    /// on startup also runs briefly.
    fn has_lasted(&mut self, service: &Service, task: &Task) -> bool {
        let monitor_period = Duration::from_nanos(service.monitor_period_ns(false).unsigned_abs()).min(MONITOR_MAX);
        self.running_since.entry(task.id.to_string()).or_insert_with(Instant::now).elapsed() >= monitor_period
    }

    /// Adds to `remaining_work` the service's slots that were on the node and do not run elsewhere yet. `tasks` is sorted oldest first.
    fn assess_service(&mut self, service: &Service, tasks: &[&Task], mode: DrainMode, remaining_work: &mut Remaining) {
        let Mode::Replicated(replicas) = service.spec.mode else { return };
        let mut tasks_by_slot: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
        tasks.iter().for_each(|task| tasks_by_slot.entry(task.slot).or_default().push(task));
        let is_slot_filled = |tasks: &[&Task]| tasks.iter().any(|task| task.is_desired_to_run());
        let mut tracked_slots = self.slots.remove(service.id.as_str()).unwrap_or_default();
        for (slot, tasks) in tasks_by_slot.iter().filter(|(_, tasks)| is_slot_filled(tasks)) {
            // If the node was already drained, only the task history and the volume locations show that the slot was on it.
            let is_failing = |task: &Task| task.failures > 0 || task.state() == TaskState::Failed;
            let mut started_tasks = tasks.iter().filter(|task| task.status.running_at_ns != 0);
            let ran_here = started_tasks
                .rfind(|started_task| self.is_here(started_task) || !is_failing(started_task))
                .is_some_and(|started_task| self.is_here(started_task));
            let has_volume_on_node = service.volume_nodes.get(slot).is_some_and(|node| node.as_str() == self.node_id);
            if ran_here || has_volume_on_node || tasks.iter().any(|task| self.is_here(task) && task.is_desired_to_run())
            {
                tracked_slots.insert(*slot);
            }
        }
        let has_vacancy = (tasks_by_slot.values().filter(|tasks| is_slot_filled(tasks)).count() as u64) < replicas;
        // One blocked slot blocks the others, because only a limited number of slots may be unavailable at once.
        let is_service_blocked = tasks_by_slot.values().any(|tasks| tasks.iter().any(|task| is_blocked(task, tasks)));
        for slot in &tracked_slots {
            let tasks = tasks_by_slot.get(slot).map_or(&[][..], Vec::as_slice);
            let (newest, is_slot_blocked) =
                (tasks.iter().rfind(|task| task.is_desired_to_run()), tasks.iter().any(|task| is_blocked(task, tasks)));
            let runs_here =
                tasks.iter().any(|task| self.is_here(task) && task.is_desired_to_run() && task.is_on_its_node());
            let reason = match newest {
                Some(task) if mode == DrainMode::Stop && !runs_here && is_slot_blocked && task.node_id.is_empty() => {
                    continue;
                }
                None if mode == DrainMode::Stop => continue,
                Some(task) if task.state() == TaskState::Running && !self.is_here(task) => {
                    if self.has_lasted(service, task) && slot_state(task, tasks).is_serving() {
                        continue;
                    }
                    remaining_work.can_progress = true;
                    "its replacement is being monitored"
                }
                Some(task) => describe_wait(task, tasks),
                None if !has_vacancy || tasks.last().is_some_and(|task| task.state() == TaskState::Complete) => {
                    continue;
                }
                None => "has no replacement; see its restart policy",
            };
            remaining_work.lines.push(format!("{}.{slot}: {reason}", service.spec.annotations.name));
            remaining_work.can_progress |= is_slot_filled(tasks) && !is_service_blocked;
        }
        self.slots.insert(service.id.to_string(), tracked_slots);
    }
}

/// Whether a task blocks the drain because it cannot be scheduled, keeps failing, or has to stay on its node. Waiting for a volume
/// operation does not count, because that ends by itself.
fn is_blocked(task: &Task, slot_tasks: &[&Task]) -> bool {
    task.is_desired_to_run()
        && match task.state() {
            _ if matches!(task.waits_out_reason(), Some(TaskReason::DrainBlocked | TaskReason::NoAddress)) => true,
            TaskState::Running => false,
            state if state < TaskState::Assigned && !task.status.err.is_empty() => {
                !matches!(task.error_reason(), Some(TaskReason::VolumeOperation | TaskReason::PreviousTask))
            }
            _ => slot_state(task, slot_tasks).is_crash_loop(),
        }
}

fn slot_state(task: &Task, slot_tasks: &[&Task]) -> SlotState {
    SlotState::of(task, slot_tasks, i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX))
}

fn describe_wait<'a>(task: &'a Task, slot_tasks: &[&'a Task]) -> &'a str {
    let last_error = slot_tasks.iter().map(|it| &it.status.err).rfind(|error| task.failures > 0 && !error.is_empty());
    let mut reasons = [&task.status.err, &task.waits_for, &task.waits_out].into_iter().chain(last_error);
    let default_reason =
        if task.state() == TaskState::Running { "waits for its turn" } else { "its replacement is starting" };
    reasons.find(|reason| !reason.is_empty()).map_or(default_reason, String::as_str)
}

#[cfg(test)]
mod tests {
    use TaskState::{Failed, Pending, Running, Shutdown, Starting};

    use super::*;

    /// Assesses `web.1` with these tasks: node, state, desired state and error.
    fn assess(watch: &mut DrainWatch, replicas: u64, tasks: &[(&str, TaskState, TaskState, &str)]) -> (String, bool) {
        let mut service = Service::default();
        (service.spec.mode, service.spec.annotations.name) = (Mode::Replicated(replicas), "web".into());
        let tasks = tasks.iter().map(|&(node, state, desired_state, error)| {
            let service_annotations = service.spec.annotations.clone();
            let mut task =
                Task { slot: 1, node_id: node.into(), desired_state, service_annotations, ..Task::default() };
            (task.status.state, task.status.err) = (state, error.into());
            task.status.running_at_ns = i64::from(state >= Running);
            task
        });
        let remaining =
            watch.assess(&Snapshot { tasks: tasks.collect(), services: vec![service], ..Snapshot::default() });
        (remaining.lines.join("|"), remaining.can_progress)
    }

    #[test]
    fn drain_wait_continues_after_replacement_task_crashes() {
        let mut watch = DrainWatch { node_id: "a".into(), ..DrainWatch::default() };
        let (old, failed) = (("a", Shutdown, Shutdown, ""), ("b", Failed, Shutdown, "exit 1"));
        let (line, _) = assess(&mut watch, 1, &[old, failed, ("b", Starting, Running, "")]);
        assert_eq!(line, "web.1: its replacement is starting");
        let (line, _) = assess(&mut watch, 1, &[old, failed, ("b", Running, Running, "")]);
        assert_eq!(line, "web.1: its replacement is being monitored");
    }

    #[test]
    fn node_drain_waits_until_a_replacement_task_runs_even_without_task_history() {
        let mut watch = DrainWatch { node_id: "a".into(), ..DrainWatch::default() };
        watch.running_since.insert(Task::default().id.to_string(), Instant::now() - MONITOR_MAX);
        for (replicas, tasks, line, can_progress) in [
            (1, &[("", Pending, Running, "unrelated")][..], "", false),
            (1, &[("a", Running, Running, "")], "web.1: waits for its turn", true),
            (1, &[("b", Starting, Running, "")], "web.1: its replacement is starting", true),
            (1, &[("", Pending, Running, "no suitable node")], "web.1: no suitable node", false),
            (1, &[("a", Running, Shutdown, ""), ("b", Running, Running, "")], "web: a task is stopping", true),
            (1, &[("a", Shutdown, Shutdown, ""), ("b", Running, Running, "")], "", false),
            (1, &[("a", Shutdown, Shutdown, "")], "web.1: has no replacement; see its restart policy", false),
            (0, &[], "", false),
        ] {
            assert_eq!(assess(&mut watch, replicas, tasks), (line.to_owned(), can_progress), "{tasks:?}");
        }
    }
}
