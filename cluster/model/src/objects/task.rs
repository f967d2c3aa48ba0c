//! The task object: its spec, its slot, and its status transitions.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::MountType;
use skep_common::duration::SECOND_NS;

use super::service::host_ports;
use super::task_reason::TaskDetails;
use super::{
    Annotations, ContainerSpec, ContainerStatus, Endpoint, LogDriver, Meta, Mount, NetworkId, NodeId, Placement,
    PortConfig, PortProtocol, Resources, RestartCondition, ServiceId, SlotState, TaskId, TaskReason, TaskState,
};

/// Default restart delay.
pub const RESTART_DELAY_DEFAULT_NS: i64 = 5 * SECOND_NS;
/// Default restart backoff limit for new services.
pub const RESTART_DELAY_MAX_DEFAULT_NS: i64 = 60 * SECOND_NS;
/// A task that ran this long before it ended resets the count of consecutive failures.
const HEALTHY_AFTER_NS: i64 = 30 * SECOND_NS;
/// Default grace period between the stop signal and the forced kill.
pub const GRACE_DEFAULT_NS: i64 = 10 * SECOND_NS;

/// Default connection drain timeout of a stopping task.
const STOP_DRAIN_DEFAULT_NS: i64 = 5 * SECOND_NS;

/// The slot that a task fills in its service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskSlot {
    /// The slot number in a replicated service or job, starting at 1.
    Slot(u64),
    /// A global service has one task per node, so the node ID identifies the slot.
    Node(NodeId),
}

/// A task's resource limits and reservations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ResourceRequirements {
    /// Resource limits.
    pub limits: Resources,
    /// Reserved resources.
    pub reservations: Resources,
    /// Maximum number of processes; 0: no limit.
    pub limit_pids: i64,
    /// Swap in addition to memory; -1: unlimited; `None`: equal to the memory limit.
    pub swap_bytes: Option<i64>,
    /// Swappiness, 0 to 100; `None`: the node's setting.
    pub memory_swappiness: Option<i64>,
}

impl ResourceRequirements {
    /// Identifies the limits that change in a running container. Nodes and managers of different releases compare it.
    pub fn limits_key(&self) -> String {
        let swap = self.swap_bytes.map(|bytes| bytes.to_string()).unwrap_or_default();
        format!("{}/{}/{}/{swap}", self.limits.nano_cpus, self.limits.memory_bytes, self.limit_pids)
    }
}

/// When a task that has ended is replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Which exits trigger a restart.
    pub condition: RestartCondition,
    /// Nanoseconds before the replacement task starts; `None`: `RESTART_DELAY_DEFAULT_NS`.
    pub delay_ns: Option<i64>,
    /// The maximum number of restarts; 0: unlimited.
    pub max_attempts: u64,
    /// The window in which attempts are counted, in nanoseconds; 0: the service's lifetime.
    pub window_ns: i64,
    /// Backoff limit in nanoseconds: the delay doubles with each consecutive failure. `None`: constant delay.
    pub delay_max_ns: Option<i64>,
}

impl RestartPolicy {
    /// Restart backoff: nanoseconds before the next task runs, after this many consecutive failures.
    pub fn backoff_after_failures(&self, failures: u32) -> i64 {
        let base_delay_ns = self.delay_ns.unwrap_or(RESTART_DELAY_DEFAULT_NS).max(0);
        let max_delay = self.delay_max_ns.unwrap_or(base_delay_ns).max(base_delay_ns);
        base_delay_ns.saturating_mul(1 << failures.saturating_sub(1).min(62)).min(max_delay)
    }
}

/// A network that a task is to join.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkAttachmentSpec {
    /// The network ID; in a user request it may be a name.
    pub target: NetworkId,
    /// Network aliases.
    pub aliases: Vec<String>,
    /// Network driver options.
    pub driver_opts: BTreeMap<String, String>,
    /// The service's requested virtual IPv4 address on the network; empty: any.
    pub virtual_address: String,
}

/// The specification of a task.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TaskSpec {
    /// The container spec, which the swarm only passes through.
    pub container: ContainerSpec,
    /// Resource limits and reservations.
    pub resources: ResourceRequirements,
    /// The restart policy; `None` if unspecified.
    pub restart: Option<RestartPolicy>,
    /// Placement constraints and preferences.
    pub placement: Placement,
    /// Networks to join.
    pub networks: Vec<NetworkAttachmentSpec>,
    /// The log driver; `None`: the node's default.
    pub log_driver: Option<LogDriver>,
    /// Counter of `service update --force`.
    pub force_update: u64,
    /// At most one task runs per slot: a node that loses its managers stops it before another is started elsewhere.
    pub single: bool,
    /// Connection drain timeout of a stopping task; `None`: `STOP_DRAIN_DEFAULT_NS`.
    pub stop_drain_ns: Option<i64>,
}

impl TaskSpec {
    /// Whether the task writes to volumes or directories that may be shared. Their backing storage is unknown here, so
    /// two concurrent tasks might write to the same files.
    pub fn writes_shared_mounts(&self) -> bool {
        let is_shared_mount = |mount: &Mount| {
            matches!(mount.r#type(), MountType::Bind | MountType::Volume)
                && !mount.source.is_empty()
                && !mount.read_only
        };
        self.container.mounts.iter().any(is_shared_mount)
    }

    /// Whether a task must stop before its replacement starts, even on another node.
    pub fn requires_stop_before_replacement(&self) -> bool {
        self.single || self.writes_shared_mounts()
    }

    /// The effective restart policy.
    pub fn restart_policy(&self) -> RestartPolicy {
        self.restart.unwrap_or_default()
    }

    /// Connection drain timeout of a stopping task, in nanoseconds.
    pub fn connection_drain_timeout_ns(&self) -> i64 {
        self.stop_drain_ns.unwrap_or(STOP_DRAIN_DEFAULT_NS).max(0)
    }

    /// Nanoseconds between the stop signal and the forced kill.
    pub fn stop_grace_period_ns(&self) -> i64 {
        self.container.stop_grace_period_ns.unwrap_or(GRACE_DEFAULT_NS)
    }
}

/// The host ports that a task has bound.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PortStatus {
    /// Host-mode ports.
    pub ports: Vec<PortConfig>,
}

/// The observed status of a task.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TaskStatus {
    /// The task's state, which only moves forward.
    pub state: TaskState,
    /// When the task reached `state`, in nanoseconds since the epoch (the reporter's clock).
    pub timestamp_ns: i64,
    /// A status message, such as "started" or "preparing".
    pub message: String,
    /// The task's error message; "" if there is none.
    pub err: String,
    /// The status of the task's container; `None` until it exists.
    pub container: Option<ContainerStatus>,
    /// The bound host-mode ports; `None` until they are bound.
    pub port_status: Option<PortStatus>,
    /// When this state was committed, nanoseconds since the epoch (leader's clock).
    pub applied_at_ns: i64,
    /// When the task first ran (leader's clock); 0 if it never did.
    pub running_at_ns: i64,
    /// The node is about to stop the task: its state is unchanged, but it receives no new connections.
    pub draining: bool,
    /// The node's acknowledgement of `--single` (at most one running task per slot). The node echoes `Task::single_since` here once it is
    /// prepared to stop the task when its lease from the managers expires.
    pub single_since: u64,
    /// It is here because [`Task`] is public and can get no field, whereas other crates cannot name this type.
    pub details: TaskDetails,
}

/// One network of a task, with the address that it was given.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkAttachment {
    /// The network ID.
    pub network_id: NetworkId,
    /// The address with prefix length; "" on a predefined network.
    pub address: String,
    /// Network aliases.
    pub aliases: Vec<String>,
}

/// One run of a container in a slot of its service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Task {
    /// The task ID.
    pub id: TaskId,
    /// Common object metadata.
    pub meta: Meta,
    /// A copy of the service's task spec. Later service updates modify only the settings that can change on a running
    /// container.
    pub spec: TaskSpec,
    /// The version of the service spec from which this task's `spec` was copied.
    pub spec_version: u64,
    /// The task's service.
    pub service_id: ServiceId,
    /// 1..n for replicated services and jobs; 0 for global ones, whose slot is the node.
    pub slot: u64,
    /// The assigned node; empty until scheduled.
    pub node_id: NodeId,
    /// The task's name and labels. The name is used as the name of the task's container.
    pub annotations: Annotations,
    /// A copy of the service's annotations.
    pub service_annotations: Annotations,
    /// The task's observed status, as opposed to its desired state.
    pub status: TaskStatus,
    /// The state that the managers want the task to reach.
    pub desired_state: TaskState,
    /// The networks that the task is attached to, with its address on each.
    pub networks: Vec<NetworkAttachment>,
    /// A copy of the service's endpoint (its published ports) from when the task's addresses were allocated.
    pub endpoint: Endpoint,
    /// Restarts of this slot within the policy's window (nanoseconds since the epoch).
    pub restarts_ns: Vec<i64>,
    /// The earliest time at which the task may become RUNNING (nanoseconds since the epoch); 0 for no delay.
    pub not_before_ns: i64,
    /// The generic resources assigned to the task on its node; `None` if it reserves none or is not scheduled yet.
    pub assigned_resources: Option<Resources>,
    /// When the task started waiting to be set to RUNNING, in nanoseconds since the epoch. 0 means since its creation.
    pub waiting_since_ns: i64,
    /// The Raft index of the state for which the task was created; 0 if an older release created the task.
    pub created_at_version: u64,
    /// The number of consecutive failures of earlier tasks in the same slot.
    pub failures: u32,
    /// The job iteration that the task belongs to, if any.
    pub job_iteration: Option<u64>,
    /// The preferred node; empty: any. A task running elsewhere gets a replacement on that node and is then stopped.
    pub preferred_node: NodeId,
    /// Describes the dependency that the task waits for; empty once the dependency is met. The task is not set to RUNNING until then.
    pub waits_for: String,
    /// A message that explains why this task must wait: the task that it replaces may still be running. The task is not set to RUNNING
    /// until the message is empty. If this task is already running, the message instead explains why it is still on a drained node, or why
    /// its update is deferred.
    pub waits_out: String,
    /// If `--single` (at most one running task per replica slot) was enabled after this task was assigned to a node, the version of the
    /// service spec that enabled it. 0 if the task had the option from the start.
    pub single_since: u64,
    /// The swarm's default log driver at task creation, used if the spec sets none.
    pub default_log_driver: Option<LogDriver>,
    /// Whether the service's data is disposable unless a mount says otherwise, so that its anonymous volumes go with the container.
    pub is_disposable: bool,
    /// A copy of [`super::Service::image_volumes`].
    pub image_volumes: Vec<String>,
    /// The host name that the slot's earlier tasks have had; empty if the node chooses one.
    pub host_name: String,
    /// The task is running only once it accepts connections on one of these ports. Its predecessor serves until then.
    pub awaited_ports: Vec<u32>,
}

impl Task {
    /// The effective log driver; `None`: the node's default.
    pub fn log_driver(&self) -> Option<&LogDriver> {
        self.spec.log_driver.as_ref().or(self.default_log_driver.as_ref())
    }

    /// The slot that this task fills in its service.
    pub fn task_slot(&self) -> TaskSlot {
        if self.slot == 0 { TaskSlot::Node(self.node_id.clone()) } else { TaskSlot::Slot(self.slot) }
    }

    /// Orders the tasks of a slot, oldest first, regardless of the clocks of the leaders that created them.
    pub fn creation_order_key(&self) -> (u64, i64, &TaskId) {
        (self.created_at_version, self.meta.created_at_ns, &self.id)
    }

    /// When the task started waiting to be set to RUNNING, in nanoseconds since the epoch.
    pub fn waits_since_ns(&self) -> i64 {
        if self.waiting_since_ns == 0 { self.meta.created_at_ns } else { self.waiting_since_ns }
    }

    /// The task with its timestamps clamped to `now_ns`; `None` if none is later. After the clock was set back, or a
    /// leader's clock was ahead, delays counted from such a timestamp would last too long.
    pub fn clamp_timestamps(&self, now_ns: i64) -> Option<Self> {
        let is_desired_ready = self.desired_state == TaskState::Ready;
        let skew_ns = self.waits_since_ns().saturating_sub(now_ns).max(0);
        let skew_ns = if is_desired_ready || self.state() < TaskState::Running { skew_ns } else { 0 };
        if skew_ns == 0 && self.status.applied_at_ns.max(self.status.running_at_ns) <= now_ns {
            return None;
        }
        let mut task = self.clone();
        if skew_ns > 0 {
            task.waiting_since_ns = now_ns;
            task.not_before_ns = if self.not_before_ns == 0 { 0 } else { self.not_before_ns.saturating_sub(skew_ns) };
        }
        for time_ns in [&mut task.status.applied_at_ns, &mut task.status.running_at_ns] {
            *time_ns = now_ns.min(*time_ns);
        }
        Some(task)
    }

    /// The number of consecutive failures in this task's slot, including its own.
    pub fn consecutive_failure_count(&self) -> u32 {
        let earlier_failures = if self.run_time_ns() >= HEALTHY_AFTER_NS { 0 } else { self.failures };
        match self.state() {
            TaskState::Complete => 0,
            _ => earlier_failures.saturating_add(self.has_failed().into()),
        }
    }

    /// When the restart backoff ends, in nanoseconds since the epoch, if the task's slot is in a crash loop. The task starts then, or is
    /// replaced if it has already failed.
    pub fn crash_loop_until_ns(&self) -> Option<i64> {
        let is_backing_off = self.desired_state == TaskState::Ready && self.not_before_ns != 0;
        (is_backing_off && SlotState::of(self, &[], self.not_before_ns).is_crash_loop()).then_some(self.not_before_ns)
    }

    /// When the task last made progress towards running, in nanoseconds since the epoch; `None` if it is running or is not meant to run.
    pub fn last_progress_ns(&self) -> Option<i64> {
        let is_starting = self.desired_state == TaskState::Running && self.state() < TaskState::Running
            || self.waits_only_for_predecessor() && self.state() < TaskState::Ready;
        is_starting.then(|| self.applied_at_ns().max(self.waits_since_ns()))
    }

    /// Whether nothing but an earlier task of its slot keeps the task from starting once it is prepared.
    pub fn waits_only_for_predecessor(&self) -> bool {
        self.desired_state == TaskState::Ready && self.waits_for.is_empty() && self.not_before_ns == 0
    }

    /// Whether the task's spec or its image has a health check.
    pub fn has_health_check(&self) -> bool {
        self.status.container.as_ref().is_some_and(|it| it.health() != super::ContainerHealth::Unknown)
            || self
                .spec
                .container
                .health_check
                .as_ref()
                .and_then(|it| it.test.first())
                .is_some_and(|kind| kind != "NONE")
    }

    /// Whether the task has exited with 0, and is not meant to serve: it has no port, route or health check.
    pub fn has_done_its_work(&self) -> bool {
        self.state() == TaskState::Complete
            && self.endpoint.ports.is_empty()
            && self.endpoint.route_ports.is_empty()
            && !self.has_health_check()
    }

    /// The task's observed state.
    pub fn state(&self) -> TaskState {
        self.status.state
    }

    /// Whether this is a job task that completed successfully.
    pub fn has_completed(&self) -> bool {
        self.job_iteration.is_some() && self.state() == TaskState::Complete
    }

    /// Whether the desired state is RUNNING or earlier.
    pub fn is_desired_to_run(&self) -> bool {
        self.desired_state <= TaskState::Running
    }

    /// Whether a task on another node will replace this one.
    pub fn is_moving_to_other_node(&self) -> bool {
        !self.node_id.is_empty() && !self.preferred_node.is_empty() && self.preferred_node != self.node_id
    }

    /// Whether rebalancing a service across nodes must stop because its tasks are failing. This is the case if a task created after
    /// `requested_at_ns` (nanoseconds since the epoch) has exited, if a task has exited without being replaced, or if the replacement of a
    /// failed task is still waiting to start.
    pub fn should_stop_rebalance<'a>(tasks: impl IntoIterator<Item = &'a Self>, requested_at_ns: i64) -> bool {
        let tasks: Vec<&Self> = tasks.into_iter().filter(|task| task.desired_state < TaskState::Remove).collect();
        let filled_slots: BTreeSet<TaskSlot> =
            tasks.iter().filter(|task| task.is_desired_to_run()).map(|task| task.task_slot()).collect();
        tasks.iter().any(|task| match task.state() {
            TaskState::Failed | TaskState::Complete if task.status.running_at_ns != 0 => {
                task.meta.created_at_ns >= requested_at_ns || !filled_slots.contains(&task.task_slot())
            }
            _ => task.is_desired_to_run() && !task.is_running_as_desired() && task.failures > 0,
        })
    }

    /// Whether the task is running and is desired to run.
    pub fn is_running_as_desired(&self) -> bool {
        self.state() == TaskState::Running && self.is_desired_to_run()
    }

    /// Whether the task's container ever ran, as far as is known.
    pub fn has_started(&self) -> bool {
        let implies_started =
            |state| matches!(state, TaskState::Starting | TaskState::Running | TaskState::Complete | TaskState::Failed);
        self.status.running_at_ns != 0 || implies_started(self.state())
    }

    /// Whether skep or the host ended the task, so that its exit says nothing about the workload.
    pub fn was_ended_by_platform(&self) -> bool {
        matches!(self.state(), TaskState::Shutdown | TaskState::Orphaned)
            || matches!(self.error_reason(), Some(TaskReason::MachineDown | TaskReason::LeaseExpired))
    }

    /// Whether the resources that this task reserved on its node stay reserved for the next task in its slot.
    pub fn keeps_reservation_for_successor(&self) -> bool {
        self.has_started() && self.job_iteration.is_none()
    }

    /// Whether the task's container is running but has no health check result yet.
    pub fn awaits_first_health_check(&self) -> bool {
        self.state() == TaskState::Starting
            && self.status.container.as_ref().is_some_and(|container_status| container_status.pid != 0)
    }

    /// Whether the task is assigned to its node and has not ended.
    pub fn is_on_its_node(&self) -> bool {
        (TaskState::Assigned..=TaskState::Running).contains(&self.state())
    }

    /// The value of `single_since` for a `--single` task that its node is not told to stop when no manager responds.
    pub const UNFENCED: u64 = u64::MAX;

    /// Whether the task must not run twice: because its spec says so, or because it is the only writer on shared storage.
    pub fn is_single(&self) -> bool {
        self.spec.single || self.single_since != 0
    }

    pub fn is_unfenced(&self) -> bool {
        self.single_since == Self::UNFENCED
    }

    /// Whether the task's node is known to stop it when no manager responds.
    pub fn stops_on_lease_expiry(&self) -> bool {
        self.is_single()
            && !self.is_unfenced()
            && (self.single_since == 0 || self.single_since == self.status.single_since)
    }

    /// Whether the task has an address on the network, or had one.
    pub fn is_attached_to_network(&self, network_id: &str) -> bool {
        self.networks.iter().any(|network| network.network_id == *network_id)
    }

    /// Whether the task has allocated addresses, and the node has a load balancer on each of their networks.
    pub fn has_load_balancers_on(&self, node: &super::Node) -> bool {
        let mut allocated_attachments =
            self.networks.iter().filter(|attachment| !attachment.address.is_empty()).peekable();
        allocated_attachments.peek().is_some()
            && allocated_attachments
                .all(|attachment| node.attachments.iter().any(|it| it.network_id == attachment.network_id))
    }

    /// When the task's current state was committed, in nanoseconds since the epoch (leader's clock).
    pub fn applied_at_ns(&self) -> i64 {
        if self.status.applied_at_ns == 0 { self.status.timestamp_ns } else { self.status.applied_at_ns }
    }

    /// The name of the task's container.
    pub fn name(&self) -> &str {
        &self.annotations.name
    }

    /// The fixed host ports that the task occupies, as (protocol, port).
    pub fn host_ports(&self) -> impl Iterator<Item = (PortProtocol, u32)> + '_ {
        host_ports(&self.endpoint.ports)
    }

    /// The task's fields whose changes must be sent to its node. They exclude the node's own status reports, the object version and the
    /// waiting reasons. No text is copied, because this runs for every task report.
    pub fn assignment_fields(&self) -> impl PartialEq + '_ {
        let Self {
            status,
            meta: _,
            waits_for: _,
            waits_out: _,
            image_volumes: _,
            awaited_ports,
            is_disposable,
            host_name,
            id: task_id,
            spec,
            spec_version,
            service_id,
            slot,
            node_id,
            annotations,
            service_annotations,
            desired_state,
            networks,
            endpoint,
            restarts_ns,
            not_before_ns,
            assigned_resources,
            waiting_since_ns,
            created_at_version,
            failures,
            job_iteration,
            preferred_node,
            single_since,
            default_log_driver,
        } = self;
        (
            (task_id, spec, spec_version, annotations, service_annotations, networks, endpoint, awaited_ports),
            (assigned_resources, default_log_driver, &status.details.expected_data, is_disposable, host_name),
            (service_id, slot, node_id, preferred_node, created_at_version, job_iteration),
            (desired_state, restarts_ns, not_before_ns, waiting_since_ns, failures, single_since),
        )
    }

    /// The task advanced to the given state; `None` unless that state is later.
    pub fn with_later_state(&self, state: TaskState, message: &str, now_ns: i64) -> Option<Self> {
        let status = self.status.with_later_state(state, message, now_ns)?;
        let mut task = self.clone();
        task.set_status(status.into());
        Some(task)
    }
}

impl TaskStatus {
    /// The status of a newly created task.
    pub fn created(now_ns: i64) -> Self {
        Self { timestamp_ns: now_ns, applied_at_ns: now_ns, message: "created".into(), ..Self::default() }
    }

    /// The status advanced to the given state, with no error and the container status preserved; `None` unless that
    /// state is later. `now_ns` is in nanoseconds since the epoch.
    pub fn with_later_state(&self, state: TaskState, message: &str, now_ns: i64) -> Option<Self> {
        if state <= self.state {
            return None;
        }
        Some(Self {
            state,
            timestamp_ns: now_ns,
            applied_at_ns: now_ns,
            running_at_ns: self.first_running_time_ns(state, now_ns),
            message: message.to_owned(),
            err: String::new(),
            ..self.clone()
        })
    }

    /// The status with its node's report applied; `None` if nothing changes or a node may not report that state.
    /// `now_ns` is the leader's clock in nanoseconds since the epoch.
    pub fn with_node_report(&self, reported_status: &Self, now_ns: i64) -> Option<Self> {
        if !(TaskState::Accepted..=TaskState::Rejected).contains(&reported_status.state) {
            return None;
        }
        let next_status = match self.with_later_state(reported_status.state, &reported_status.message, now_ns) {
            Some(next_status) => Self {
                applied_at_ns: next_status.applied_at_ns,
                running_at_ns: next_status.running_at_ns,
                details: self.details.clone(),
                ..reported_status.clone()
            },
            // A report with an unchanged state only updates details, so keep the time of the state change.
            None if reported_status.state == self.state && self.state <= TaskState::Running => Self {
                applied_at_ns: self.applied_at_ns,
                running_at_ns: self.first_running_time_ns(reported_status.state, now_ns),
                timestamp_ns: self.timestamp_ns,
                details: self.details.clone(),
                ..reported_status.clone()
            },
            None => return None,
        };
        (next_status != *self).then_some(next_status)
    }

    fn first_running_time_ns(&self, state: TaskState, now_ns: i64) -> i64 {
        if state == TaskState::Running && self.running_at_ns == 0 { now_ns } else { self.running_at_ns }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus { state, ..TaskStatus::default() }
    }

    #[test]
    fn restart_delay_doubles_up_to_its_maximum() {
        let seconds =
            |policy: RestartPolicy| [0, 1, 2, 3, 4, 5, 99].map(|n| policy.backoff_after_failures(n) / SECOND_NS);
        let growing = RestartPolicy { delay_max_ns: Some(RESTART_DELAY_MAX_DEFAULT_NS), ..RestartPolicy::default() };
        assert_eq!(seconds(growing), [5, 5, 10, 20, 40, 60, 60]);
        assert_eq!(seconds(RestartPolicy::default()), [5; 7], "as an older release stored it");
        assert_eq!(seconds(RestartPolicy { delay_ns: Some(90 * SECOND_NS), ..growing }), [90; 7]);
        assert_eq!(seconds(RestartPolicy { delay_ns: Some(0), ..growing }), [0; 7]);
    }

    #[test]
    fn consecutive_failure_count_resets_after_task_runs_30s_or_completes() {
        let ended = |state, ran_s: i64| {
            let status = TaskStatus {
                state,
                running_at_ns: SECOND_NS,
                applied_at_ns: (1 + ran_s) * SECOND_NS,
                ..TaskStatus::default()
            };
            Task { failures: 3, status, ..Task::default() }.consecutive_failure_count()
        };
        assert_eq!(ended(TaskState::Failed, 29), 4);
        assert_eq!(ended(TaskState::Failed, 30), 1);
        assert_eq!(ended(TaskState::Complete, 1), 0);
        assert_eq!((ended(TaskState::Shutdown, 29), ended(TaskState::Shutdown, 30)), (3, 0));
        assert_eq!(ended(TaskState::Running, 1), 3, "its node is lost");
        let never_ran = TaskStatus { state: TaskState::Rejected, applied_at_ns: 1 << 60, ..TaskStatus::default() };
        assert_eq!(Task { status: never_ran, ..Task::default() }.consecutive_failure_count(), 1);
    }

    #[test]
    fn task_rejected_during_restart_delay_counts_toward_crash_loop() {
        let until = |failures, state| {
            let waiting = Task { failures, desired_state: TaskState::Ready, not_before_ns: 9, ..Task::default() };
            Task { status: status(state), ..waiting }.crash_loop_until_ns()
        };
        assert_eq!((until(2, TaskState::Preparing), until(3, TaskState::Preparing)), (None, Some(9)));
        assert_eq!((until(1, TaskState::Rejected), until(2, TaskState::Rejected)), (None, Some(9)));
    }

    #[test]
    fn task_state_only_advances_and_keeps_first_running_time() {
        let created = TaskStatus { err: "no address".into(), ..TaskStatus::created(1) };
        let pending = created.with_later_state(TaskState::Pending, "pending", 2).unwrap();
        assert_eq!((pending.state, pending.applied_at_ns, pending.err.as_str()), (TaskState::Pending, 2, ""));
        assert_eq!(pending.with_later_state(TaskState::Pending, "again", 3), None);
        assert_eq!(pending.with_later_state(TaskState::New, "back", 3), None);
        let running = pending.with_later_state(TaskState::Running, "started", 4).unwrap();
        let failed = running.with_later_state(TaskState::Failed, "failed", 5).unwrap();
        assert_eq!((failed.running_at_ns, failed.applied_at_ns), (4, 5));
    }

    #[test]
    fn task_status_update_is_ignored_if_state_moves_backwards_or_task_has_terminated() {
        let running = status(TaskState::Starting).with_node_report(&status(TaskState::Running), 5).unwrap();
        assert_eq!(running.running_at_ns, 5);
        assert_eq!(running.with_node_report(&status(TaskState::Starting), 6), None);
        let ended = running.with_node_report(&status(TaskState::Failed), 7).unwrap();
        assert_eq!((ended.running_at_ns, ended.applied_at_ns), (5, 7));
        let repeated = TaskStatus { message: "again".into(), ..status(TaskState::Failed) };
        assert_eq!(ended.with_node_report(&repeated, 8), None);
    }

    #[test]
    fn node_cannot_report_task_as_assigned_orphaned_or_remove() {
        assert_eq!(status(TaskState::Assigned).with_node_report(&status(TaskState::Assigned), 1), None);
        assert_eq!(status(TaskState::Running).with_node_report(&status(TaskState::Orphaned), 1), None);
        // REMOVE sorts between REJECTED and ORPHANED, but is only a desired state.
        assert_eq!(status(TaskState::Running).with_node_report(&status(TaskState::Remove), 1), None);
    }
}
