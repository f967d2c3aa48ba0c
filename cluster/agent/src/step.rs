//! The task state machine: a pure function from desired state, current state and observed container to the next action.

use skep_cluster_model::executor::ContainerObservation;
use skep_cluster_model::{ContainerStatus, PortStatus, Task, TaskReason, TaskState, TaskStatus};
use skep_common::error::{LEASE_EXPIRED, MACHINE_WENT_DOWN};

/// The next action for a task.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "an action is returned and used at once")]
pub enum Action {
    /// The task has reached a new state.
    Advance(TaskStatus),
    /// Pull the image and create the container.
    Prepare,
    /// Start the container.
    Start,
    /// Run the service's `post_start` hooks in the container.
    PostStart,
    /// Stop the container, then observe it again; `drain` if it may have connections.
    Stop {
        /// The task was serving traffic until now.
        drain: bool,
    },
    /// Stop the unhealthy container, then mark the task FAILED.
    StopUnhealthy,
    /// Wait until the container or the assignment changes.
    Wait,
    /// Wait until the task's networks are set up on this node.
    WaitNetwork,
    /// The task is finished.
    Done,
}

/// The status message of a running task whose container is paused.
const PAUSED: &str = "paused";

/// Decides the next action for `task`, whose status is the one reached on this node.
pub fn decide_next_action(task: &Task, observation: &ContainerObservation, network_ready: bool, now_ns: i64) -> Action {
    let state = task.state();
    let (desired_state, is_paused) = (task.desired_state, task.status.message == PAUSED);
    let advance_to = |state, message: &str, err: String| {
        advanced_task_status(task, observation, state, message, err, now_ns).map_or(Action::Wait, Action::Advance)
    };
    if state > TaskState::Running {
        // The managers gave the task up while this node was unreachable.
        return if observation.running { Action::Stop { drain: false } } else { Action::Done };
    }
    if desired_state > TaskState::Running {
        return if observation.running {
            Action::Stop { drain: state == TaskState::Running }
        } else {
            advance_to(TaskState::Shutdown, "shutdown", String::new())
        };
    }
    match state {
        TaskState::Running | TaskState::Starting if observation.started && !observation.running => {
            action_after_container_exit(task, observation, now_ns)
        }
        TaskState::Running if !observation.exists => {
            advance_to(TaskState::Failed, "failed", "task: its container no longer exists".into())
        }
        // If the task was already reported as draining, it is stopped even if its container has become healthy again.
        TaskState::Running if observation.healthy == Some(false) || task.status.draining && !is_paused => {
            Action::StopUnhealthy
        }
        // A paused task gets no new connections.
        TaskState::Running if observation.paused != is_paused => {
            let message = if observation.paused { PAUSED } else { "started" }.to_owned();
            Action::Advance(TaskStatus { message, draining: observation.paused, ..task.status.clone() })
        }
        TaskState::Running => Action::Wait,
        TaskState::Starting if !observation.running => {
            if network_ready {
                Action::Start
            } else {
                Action::WaitNetwork
            }
        }
        TaskState::Starting if observation.hooks_left => Action::PostStart,
        TaskState::Starting => match observation.healthy {
            Some(false) => Action::StopUnhealthy,
            None if observation.has_health_check => Action::Wait,
            _ => advance_to(TaskState::Running, "started", String::new()),
        },
        TaskState::Ready if desired_state < TaskState::Running => Action::Wait,
        TaskState::Ready if !network_ready => Action::WaitNetwork,
        TaskState::Ready => advance_to(TaskState::Starting, "starting", String::new()),
        // The container can be created only once its networks exist on this node.
        TaskState::Preparing if !network_ready => Action::WaitNetwork,
        TaskState::Preparing => Action::Prepare,
        TaskState::Accepted => advance_to(TaskState::Preparing, "preparing", String::new()),
        _ => advance_to(TaskState::Accepted, "accepted", String::new()),
    }
}

/// The action for a container that exited on its own.
fn action_after_container_exit(task: &Task, observation: &ContainerObservation, now_ns: i64) -> Action {
    let exit_code = observation.container.exit_code;
    let (state, message, err) = match (&observation.error, exit_code) {
        (None, 0) => (TaskState::Complete, "finished", String::new()),
        (None, exit_code) => (TaskState::Failed, "failed", format!("task: non-zero exit ({exit_code})")),
        (Some(error), 0) => (TaskState::Failed, "failed", format!("task: {error}")),
        (Some(error), exit_code) => {
            (TaskState::Failed, "failed", format!("task: non-zero exit ({exit_code}): {error}"))
        }
    };
    advanced_task_status(task, observation, state, message, err, now_ns).map_or(Action::Wait, Action::Advance)
}

/// Why a container that was not asked to stop has failed.
pub(super) fn exit_reason(observation: &ContainerObservation) -> TaskReason {
    // The error strings `MACHINE_WENT_DOWN` and `LEASE_EXPIRED` are part of the container state format.
    match observation.error.as_deref() {
        _ if !observation.exists => TaskReason::ContainerLost,
        _ if observation.container.oom_killed => TaskReason::OutOfMemory,
        Some(MACHINE_WENT_DOWN) => TaskReason::MachineDown,
        Some(LEASE_EXPIRED) => TaskReason::LeaseExpired,
        Some(_) if observation.healthy == Some(false) => TaskReason::Unhealthy,
        _ => TaskReason::Exited,
    }
}

/// The status advanced to a later state, with the observed container details; `None` if the state is not later.
pub fn advanced_task_status(
    task: &Task,
    observation: &ContainerObservation,
    state: TaskState,
    message: &str,
    err: String,
    now_ns: i64,
) -> Option<TaskStatus> {
    let mut next_status = task.status.with_later_state(state, message, now_ns)?;
    next_status.err = err;
    next_status.draining = false;
    if observation.container != ContainerStatus::default() {
        next_status.container = Some(observation.container.clone());
    }
    if !observation.ports.is_empty() {
        next_status.port_status = Some(PortStatus { ports: observation.ports.clone() });
    }
    Some(next_status)
}

/// The status of a task whose container runs, if the managers lack its process or what is at its mounts. Some clients wait only for the
/// container, not for the health check.
pub fn status_with_started_container(task: &Task, observation: &ContainerObservation) -> Option<TaskStatus> {
    let (reported, observed) = (task.status.container.as_ref(), &observation.container);
    let is_reported = match task.state() {
        TaskState::Starting => reported.is_some_and(|it| (it.pid, &it.data) == (observed.pid, &observed.data)),
        TaskState::Running => task.mounted_data() == observed.data.as_ref(),
        _ => true,
    };
    (observation.running && !is_reported)
        .then(|| TaskStatus { container: Some(observed.clone()), ..task.status.clone() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn task(state: TaskState, desired: TaskState) -> Task {
        let mut task = Task { status: TaskStatus { state, ..TaskStatus::default() }, ..Task::default() };
        task.desired_state = desired;
        task
    }

    fn check(state: TaskState, desired: TaskState, observed: &ContainerObservation, expect: &str) {
        let text = match decide_next_action(&task(state, desired), observed, true, 1) {
            Action::Advance(status) => format!("{:?} {}", status.state, status.err).trim_end().to_owned(),
            other => format!("{other:?}"),
        };
        assert_eq!(text, expect);
    }

    const RUNNING: TaskState = TaskState::Running;

    #[test]
    fn a_paused_task_drains_until_it_is_unpaused() {
        let mut task = Task { desired_state: TaskState::Running, ..Task::default() };
        task.status.state = TaskState::Running;
        for paused in [true, false] {
            let observed = ContainerObservation {
                exists: true,
                running: true,
                started: true,
                paused,
                ..ContainerObservation::default()
            };
            let Action::Advance(status) = decide_next_action(&task, &observed, true, 0) else {
                panic!("nothing is reported")
            };
            assert_eq!((status.state, status.draining), (TaskState::Running, paused));
            task.status = status;
            assert!(matches!(decide_next_action(&task, &observed, true, 0), Action::Wait));
        }
    }

    #[test]
    fn task_state_machine_advances_through_lifecycle() {
        let nothing = ContainerObservation::default();
        let created = ContainerObservation { exists: true, ..ContainerObservation::default() };
        let up = ContainerObservation { running: true, started: true, ..created.clone() };
        check(TaskState::Assigned, RUNNING, &nothing, "Accepted");
        check(TaskState::Accepted, RUNNING, &nothing, "Preparing");
        check(TaskState::Preparing, RUNNING, &nothing, "Prepare");
        check(TaskState::Ready, TaskState::Ready, &created, "Wait");
        check(TaskState::Ready, RUNNING, &created, "Starting");
        check(TaskState::Starting, RUNNING, &created, "Start");
        check(TaskState::Starting, RUNNING, &up, "Running");
        check(TaskState::Starting, RUNNING, &ContainerObservation { hooks_left: true, ..up.clone() }, "PostStart");
        check(RUNNING, RUNNING, &up, "Wait");
        check(RUNNING, TaskState::Shutdown, &up, "Stop { drain: true }");
        check(RUNNING, TaskState::Shutdown, &created, "Shutdown");
        check(TaskState::Preparing, TaskState::Remove, &nothing, "Shutdown");
        check(TaskState::Failed, RUNNING, &created, "Done");
        check(TaskState::Orphaned, TaskState::Shutdown, &up, "Stop { drain: false }");
    }

    #[test]
    fn task_completes_or_fails_according_to_container_exit() {
        let mut exited = ContainerObservation { exists: true, started: true, ..ContainerObservation::default() };
        check(RUNNING, RUNNING, &exited, "Complete");
        exited.container.exit_code = 3;
        check(RUNNING, RUNNING, &exited, "Failed task: non-zero exit (3)");
        check(TaskState::Starting, RUNNING, &exited, "Failed task: non-zero exit (3)");
        exited.error = Some("out of memory".into());
        check(RUNNING, RUNNING, &exited, "Failed task: non-zero exit (3): out of memory");
        check(RUNNING, RUNNING, &ContainerObservation::default(), "Failed task: its container no longer exists");
    }

    #[test]
    fn task_with_health_check_is_running_only_once_healthy() {
        let mut up = ContainerObservation {
            exists: true,
            started: true,
            running: true,
            has_health_check: true,
            ..ContainerObservation::default()
        };
        check(TaskState::Starting, RUNNING, &up, "Wait");
        up.healthy = Some(true);
        check(TaskState::Starting, RUNNING, &up, "Running");
        up.healthy = Some(false);
        check(TaskState::Starting, RUNNING, &up, "StopUnhealthy");
        check(RUNNING, RUNNING, &up, "StopUnhealthy");
    }

    #[test]
    fn task_waits_for_networks_before_prepare_and_start() {
        let created = ContainerObservation { exists: true, ..ContainerObservation::default() };
        let nothing = ContainerObservation::default();
        assert_eq!(decide_next_action(&task(TaskState::Preparing, RUNNING), &nothing, false, 1), Action::WaitNetwork);
        assert_eq!(decide_next_action(&task(TaskState::Ready, RUNNING), &created, false, 1), Action::WaitNetwork);
        assert_eq!(decide_next_action(&task(TaskState::Starting, RUNNING), &created, false, 1), Action::WaitNetwork);
    }

    const STATES: [TaskState; 11] = [
        TaskState::New,
        TaskState::Assigned,
        TaskState::Accepted,
        TaskState::Preparing,
        TaskState::Ready,
        TaskState::Starting,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Shutdown,
        TaskState::Failed,
        TaskState::Rejected,
    ];

    proptest! {
        #[test]
        fn task_state_only_advances(state in 0..11_usize, desired in 0..4_usize, bits in 0..32_u8, code in 0..2_i32) {
            let desired = [TaskState::Ready, RUNNING, TaskState::Shutdown, TaskState::Remove][desired];
            let observed = ContainerObservation {
                exists: bits & 1 != 0,
                running: bits & 2 != 0,
                started: bits & 4 != 0,
                healthy: (bits & 8 != 0).then_some(bits & 16 != 0),
                container: ContainerStatus { exit_code: code, ..ContainerStatus::default() },
                ..ContainerObservation::default()
            };
            if let Action::Advance(next) = decide_next_action(&task(STATES[state], desired), &observed, true, 1) {
                prop_assert!(next.state > STATES[state]);
            }
        }
    }
}
