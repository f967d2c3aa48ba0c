//! Configuration and phase of a service's rolling update.

use skep_common::duration::SECOND_NS;

use super::{
    Node, NodeAvailability, Service, TaskSlot, UpdateDetails, UpdateFailureAction, UpdateOrder, UpdateState,
    UpdateStatus,
};

/// Default period for which a new task is monitored for failure.
pub const MONITOR_DEFAULT_NS: i64 = 5 * SECOND_NS;

/// How the tasks of a service are replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct UpdateConfig {
    /// Number of tasks updated at a time; 0: all at once.
    pub parallelism: u64,
    /// Delay between task updates, in nanoseconds.
    pub delay_ns: i64,
    /// The action to take when the update fails.
    pub failure_action: UpdateFailureAction,
    /// Nanoseconds for which a new task is watched; `None`: [`MONITOR_DEFAULT_NS`].
    pub monitor_ns: Option<i64>,
    /// Fraction of tasks that may fail (0 to 1).
    pub max_failure_ratio: f32,
    /// Whether the new task starts before or after the old one stops.
    pub order: UpdateOrder,
    /// Whether the client has set no order. A service that can run twice then starts first.
    pub has_no_order: bool,
    /// Nanoseconds without progress after which a new task counts as failed; 0: no deadline.
    pub progress_deadline_ns: i64,
    /// Number of tasks updated before the update waits for promotion; 0: no canary.
    pub canary: u64,
    /// Maximum number of unavailable tasks while nodes are drained; `None`: one.
    pub max_unavailable: Option<u64>,
}

/// The phase of a service's update.
#[derive(Debug, Clone, PartialEq)]
pub enum Phase {
    /// No update is in progress.
    Idle,
    /// Replacing tasks, in an update or a rollback.
    Active {
        /// The update or rollback configuration, whichever applies.
        config: UpdateConfig,
        /// Whether this is a rollback to the previous spec.
        rollback: bool,
    },
    /// The rolling update is paused. After task failures, it stays paused until the user changes the service. After updating its canary
    /// tasks, it stays paused until it is promoted or aborted.
    Paused,
}

impl Phase {
    /// The update or rollback configuration that applies in this phase, if any.
    pub fn config(&self) -> Option<&UpdateConfig> {
        match self {
            Self::Active { config, .. } => Some(config),
            _ => None,
        }
    }

    /// Whether tasks are being replaced.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Active { .. })
    }
}

/// The status message of an update in progress.
pub const UPDATE_IN_PROGRESS: &str = "update in progress";

impl UpdateStatus {
    /// The status in a state that no failure or dependency has caused.
    pub fn with_state(self, state: UpdateState, message: &str) -> Self {
        Self { state, message: message.to_owned(), details: UpdateDetails::default(), ..self }
    }

    /// The status of an update or a rollback that replaces tasks.
    pub fn in_progress(self, is_rollback: bool) -> Self {
        match is_rollback {
            true => self.with_state(UpdateState::RollbackStarted, "rollback in progress"),
            false => self.with_state(UpdateState::Updating, UPDATE_IN_PROGRESS),
        }
    }
}

impl super::ServiceSpec {
    pub fn starts_first(&self) -> bool {
        self.update.is_some_and(|config| config.order == UpdateOrder::StartFirst)
    }
}

impl Service {
    pub fn update_details(&self) -> Option<&UpdateDetails> {
        self.update_status.as_ref().map(|status| &status.details)
    }

    /// Describes the `--after` condition for which the service's update waits, if it does.
    pub fn dependency_wait(&self) -> Option<&str> {
        self.update_details()?.dependency_wait.as_deref().filter(|_| self.phase().is_active())
    }

    /// The phase of the service's update, as committed.
    pub fn phase(&self) -> Phase {
        let build_active_phase = |rollback| {
            let starts_first = rollback && self.update_details().is_some_and(|details| details.starts_first);
            let order = if starts_first { UpdateOrder::StartFirst } else { UpdateOrder::default() };
            let sequential_config =
                || UpdateConfig { parallelism: 1, order, has_no_order: !starts_first, ..UpdateConfig::default() };
            let config = if rollback { self.spec.rollback } else { self.spec.update };
            Phase::Active { config: config.unwrap_or_else(sequential_config), rollback }
        };
        match self.update_state() {
            UpdateState::Updating => build_active_phase(false),
            UpdateState::RollbackStarted => build_active_phase(true),
            UpdateState::Paused | UpdateState::RollbackPaused | UpdateState::Canary => Phase::Paused,
            UpdateState::Unknown | UpdateState::Completed | UpdateState::RollbackCompleted => Phase::Idle,
        }
    }

    /// The number of canary slots in the active or waiting update; `None` if it has no canary or was promoted.
    pub fn unpromoted_canary_count(&self) -> Option<usize> {
        let is_updating = matches!(self.update_state(), UpdateState::Updating | UpdateState::Canary);
        let is_promoted = self.update_status.as_ref().is_some_and(|status| status.promoted);
        let canary_count = self.spec.update.map_or(0, |config| config.canary);
        (is_updating && !is_promoted && canary_count > 0).then(|| usize::try_from(canary_count).unwrap_or(usize::MAX))
    }

    /// The ID of the node on which a slot's tasks must run, if there is only one.
    pub fn required_node_for_slot<'a>(&'a self, task_slot: &'a TaskSlot) -> Option<&'a str> {
        match task_slot {
            TaskSlot::Node(id) => Some(id.as_str()),
            TaskSlot::Slot(number) => self.node_holding_slot_volumes(*number),
        }
    }

    /// Whether an update skips a slot because its next task could run only on `node`, which accepts no tasks.
    pub fn update_skips_slot(&self, slot: &TaskSlot, node: &Node) -> bool {
        let accepts_no_tasks = node.spec.availability != NodeAvailability::Active || node.is_unready();
        accepts_no_tasks && self.required_node_for_slot(slot) == Some(node.id.as_str())
    }

    /// Whether tasks that the update has not reached yet restart with their old spec.
    pub fn is_rollout_paused_or_canary(&self) -> bool {
        self.phase() == Phase::Paused || self.unpromoted_canary_count().is_some()
    }

    /// The service as it was before its canary update, or before an update that `has_failed`. Slots that the update has not reached still
    /// get their tasks from this earlier spec.
    pub fn with_pre_update_spec(&self, has_failed: bool) -> Option<Self> {
        let is_canary_or_failed = self.unpromoted_canary_count().is_some() || has_failed;
        let spec = self.previous_spec.as_ref().filter(|_| is_canary_or_failed)?.clone();
        Some(Self { spec, spec_version: self.previous_spec_version, ..self.clone() })
    }
}
