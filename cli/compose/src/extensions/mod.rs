//! The model of `x-skep`: settings of a swarm that the Compose specification has no keys for.
//!
//! The serde name of each struct is [`KEY`], which tells the deserializer to refuse every unknown key, even `x-…`. A test compares this
//! model with `docs/reference/x-skep.schema.json`.

pub(crate) mod route;
pub(crate) mod spelling;
pub(crate) mod validate;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::route::{Route, RouteOptions};
use crate::values::Nanoseconds;

/// The Compose extension key that holds skep's settings.
pub const KEY: &str = "x-skep";

/// `x-skep` of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep", default)]
pub struct ServiceExtensions {
    /// Prefer nodes that run these services.
    pub affinity: Vec<Affinity>,
    /// Services outside the stack to wait for.
    pub after: Vec<After>,
    /// Avoid nodes that run these services.
    pub anti_affinity: Vec<Affinity>,
    /// Scale the number of replicas with CPU or memory usage.
    pub autoscale: Option<Autoscale>,
    /// Run the service as a scheduled job.
    pub cron: Option<Cron>,
    /// The load balancing method.
    pub endpoint_balance: Option<String>,
    /// How long an idle connection stays routed to its task.
    pub endpoint_idle_timeout: Option<Nanoseconds>,
    /// How many tasks may be unavailable while nodes are drained.
    pub max_unavailable: Option<u64>,
    /// Periodically redistribute the tasks.
    pub rebalance: Option<bool>,
    /// How many tasks are redistributed at once.
    pub rebalance_parallelism: Option<u64>,
    /// The limit of the restart delay, which doubles with each failure.
    pub restart_max_delay: Option<Nanoseconds>,
    /// How long a task of a rollback may make no progress.
    pub rollback_progress_deadline: Option<Nanoseconds>,
    /// HTTP routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// Never run two copies of a replica, even during a partition.
    pub single: Option<bool>,
    /// How long open connections get to finish before a task is stopped.
    pub stop_drain: Option<Nanoseconds>,
    /// How many tasks to update before waiting for `service promote`.
    pub update_canary: Option<u64>,
    /// How long a task of an update may make no progress.
    pub update_progress_deadline: Option<Nanoseconds>,
    /// Keep each replica on the node that has its volumes.
    pub volume_affinity: Option<bool>,
    /// Whether volumes stay on a drained node or move.
    pub volume_on_drain: Option<String>,
}

/// A placement preference relative to another service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep")]
pub struct Affinity {
    /// The name of the service that this placement preference refers to.
    pub service: String,
    /// The weight of the placement preference, counted in tasks; 1 by default.
    pub weight: Option<u32>,
    /// The service is not in this stack, and `service` is its full name.
    #[serde(default)]
    pub external: bool,
}

/// A dependency on a service outside the stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep")]
pub struct After {
    /// The service's full name.
    pub service: String,
    /// The state that the other service must reach; `started` by default.
    pub condition: Option<String>,
}

/// Autoscaling bounds and targets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep")]
pub struct Autoscale {
    /// The minimum number of replicas; 1 by default.
    pub min: Option<u64>,
    /// The maximum number of replicas.
    pub max: u64,
    /// The target CPU usage, in percent.
    pub cpu: Option<u32>,
    /// The target memory usage, in percent.
    pub memory: Option<u32>,
}

/// A job's schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep")]
pub struct Cron {
    /// When the job runs, as a five-field cron expression.
    pub schedule: String,
    /// The time zone of the schedule; UTC by default.
    pub time_zone: Option<String>,
    /// What happens if the previous run is still active.
    pub overlap: Option<String>,
    /// How many finished runs to keep besides the latest.
    pub history: Option<u64>,
}

/// `x-skep` of an entry of a service's `ports`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep", default)]
pub struct PortExtensions {
    /// The source address that tasks see through the routing mesh.
    pub source: Option<String>,
}

/// `x-skep` of an entry of a service's `secrets` or `configs`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep", default)]
pub struct FileExtensions {
    /// With `env`, a secret's `target` names an environment variable.
    pub r#type: Option<String>,
    /// How running tasks are affected by a new version of the secret or config.
    pub on_change: Option<String>,
}

/// `x-skep` of a top-level volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep", default)]
pub struct VolumeExtensions {
    /// Backup policies, one for each target.
    pub backup: Vec<Backup>,
}

/// A backup policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep")]
pub struct Backup {
    /// The name of a backup target.
    pub target: String,
    /// When the backup runs, as a five-field cron expression.
    pub schedule: String,
    /// The time zone of the schedule; UTC by default.
    pub time_zone: Option<String>,
    /// Which snapshots to keep; all by default.
    pub keep: Option<Keep>,
    /// How containers that write to the volume are handled during the backup; `pause` by default.
    pub consistency: Option<String>,
    /// The command to run in the service's container before the backup.
    pub pre_hook: Option<Vec<String>>,
    /// The command to run in the service's container after the backup.
    pub post_hook: Option<Vec<String>>,
    /// The service that owns the backup policy and runs its hooks; by default the service that writes to the volume.
    pub service: Option<String>,
}

/// Snapshot retention, as for `restic forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "x-skep", default)]
pub struct Keep {
    /// How many recent snapshots to keep.
    pub last: Option<u32>,
    /// How many hourly snapshots to keep.
    pub hourly: Option<u32>,
    /// How many daily snapshots to keep.
    pub daily: Option<u32>,
    /// How many weekly snapshots to keep.
    pub weekly: Option<u32>,
    /// How many monthly snapshots to keep.
    pub monthly: Option<u32>,
    /// How many yearly snapshots to keep.
    pub yearly: Option<u32>,
}

impl ServiceExtensions {
    /// The names of the `x-skep` keys that are set.
    pub fn keys(&self) -> Vec<String> {
        let Value::Object(fields) = json!(self) else { return Vec::new() };
        fields.into_iter().filter(|(_, value)| !value.is_null() && *value != json!([])).map(|(key, _)| key).collect()
    }
}

impl FileExtensions {
    /// Whether the secret is an environment variable.
    pub fn is_env(&self) -> bool {
        self.r#type.as_deref() == Some("env")
    }
}
