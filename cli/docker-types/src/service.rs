//! Services: `GET /services`, `GET /services/ID`, and the body of `POST /services/create` and `/services/ID/update`.
//!
//! Unsupported fields (plugins) are still deserialized and serialized. A request that sets them is rejected when it is
//! converted to the swarm's specification.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};
use skep_common::error::{Error, Result};

use super::Empty;
use super::create::{DeviceMapping, HealthConfig};
use super::json::with_parts;
use super::mount::{Driver, Mount};
use super::privileges::Privileges;

with_parts! {
    ServiceSpec: other;
    TaskSpec: other;
    ContainerSpec: other;
}

/// An object's version. An update must name the version that it is based on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    #[serde(skip_serializing_if = "is_nought")]
    pub index: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // Serde passes the value by reference.
fn is_nought(field_value: &u64) -> bool {
    *field_value == 0
}

/// A service, with its status and previous spec.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: ServiceSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<ServiceSpec>,
    pub endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscale_status: Option<AutoscaleStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocation_error: Option<String>,
}

impl Service {
    /// The counts of `service ls`, as `2/3 (max 1 per node) (autoscale 2-10)`, or as `1/2 (3/5 completed)` for a job.
    pub fn replica_counts(&self) -> String {
        let task_counts = self.service_status.clone().unwrap_or_default();
        let (mode, placement) = (&self.spec.mode, self.spec.task_template.placement.as_ref());
        let max_per_node = placement.and_then(|placement| placement.max_replicas).unwrap_or_default();
        let completed_count = task_counts.completed_tasks;
        let suffix = match &mode.replicated_job {
            Some(job) => format!(" ({completed_count}/{} completed)", job.total_completions.unwrap_or_default()),
            // Completed tasks no longer count as desired.
            None if mode.is_job() => {
                format!(" ({completed_count}/{} completed)", completed_count + task_counts.desired_tasks)
            }
            None if max_per_node > 0 => format!(" (max {max_per_node} per node)"),
            None => String::new(),
        };
        let autoscale_suffix = self.spec.autoscale.as_ref().map(|limits| {
            format!(
                " (autoscale {}-{})",
                limits.min_replicas.unwrap_or_default(),
                limits.max_replicas.unwrap_or_default()
            )
        });
        format!(
            "{}/{}{suffix}{}",
            task_counts.running_tasks,
            task_counts.desired_tasks,
            autoscale_suffix.unwrap_or_default()
        )
    }

    /// The user-assigned name.
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or_default()
    }
}

/// Task counts; present only if the list request asked for them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    pub running_tasks: u64,
    pub desired_tasks: u64,
    pub completed_tasks: u64,
}

/// How many times a job was started, and when it last was.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    pub job_iteration: Version,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_execution: Option<String>,
    // Scheduled jobs are a skep extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_execution: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs: Option<Vec<JobRun>>,
}

/// The outcome of one job run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobRun {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iteration: Option<u64>,
    pub state: String,
    pub started_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub err: Option<String>,
}

/// The status of the last update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The desired state of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct ServiceSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub task_template: TaskSpec,
    pub mode: Mode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<NetworkAttachmentConfig>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_spec: Option<EndpointSpec>,
    // Scheduled jobs are a skep extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// A skep extension: scales the number of tasks with the load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    /// A skep extension: periodically moves tasks to the nodes where new ones would be scheduled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<bool>,
    /// How many tasks rebalancing moves at the same time; defaults to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance_parallelism: Option<u64>,
    /// A skep extension: the services that this service's tasks wait for before starting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<Vec<Dependency>>,
    /// A skep extension: keeps a slot's tasks on the node that has its named volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_affinity: Option<bool>,
    /// A skep extension: whether the service's volumes `stay` on a drained node or `move` to another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_on_drain: Option<String>,
    /// A skep extension: the backup policies of the service's volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_backups: Option<Vec<VolumeBackup>>,
    /// A skep extension: the service's HTTP routes, each in the syntax of `--route`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routes: Option<Vec<String>>,
    /// Whether the spec is a whole stack file's, so that an update resets the skep extensions that it omits. It is not part of the JSON.
    #[serde(skip)]
    pub is_complete: bool,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// How one of a service's volumes is backed up to one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeBackup {
    pub volume: String,
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<BackupRetention>,
    /// The backup's consistency mode: `pause`, `stop` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<String>,
    /// The program to run before the backup, and its arguments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_hook: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub post_hook: Option<Vec<String>>,
}

/// How many snapshots to keep, as for `restic forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRetention {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hourly: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub daily: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weekly: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monthly: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub yearly: Option<u32>,
}

/// A service dependency and its required state: `started`, `healthy` or `completed`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dependency {
    pub service: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
}

impl ServiceSpec {
    /// The mode's name, as shown in lists.
    pub fn mode_word(&self) -> &'static str {
        match (&self.schedule, &self.mode) {
            (Some(_), _) => "cron",
            (None, Mode { global: Some(_), .. }) => "global",
            (None, Mode { replicated_job: Some(_), .. }) => "replicated job",
            (None, Mode { global_job: Some(_), .. }) => "global job",
            _ => "replicated",
        }
    }
}

/// A job's cron schedule.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Schedule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlap: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<u64>,
}

/// Autoscaling bounds, and target load as a percentage of what each task may use. Disabled without a maximum.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Autoscale {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_replicas: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_percent: Option<u32>,
}

/// The replica count that the autoscaler chose, and the load at that time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutoscaleStatus {
    pub replicas: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed_at: Option<String>,
    pub cpu_percent: u32,
    pub memory_percent: u32,
}

/// The service mode; one field is set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mode {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated: Option<Replicated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global: Option<Empty>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated_job: Option<ReplicatedJob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global_job: Option<Empty>,
}

impl Mode {
    /// Whether the tasks run to completion.
    pub fn is_job(&self) -> bool {
        self.replicated_job.is_some() || self.global_job.is_some()
    }
}

/// Replicated mode: a given number of tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replicated {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
}

/// A replicated job: the number of completions and the maximum concurrency.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_completions: Option<u64>,
}

/// The specification of each task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct TaskSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin_spec: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_spec: Option<ContainerSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_attachment_spec: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<NetworkAttachmentConfig>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<Driver>,
    pub force_update: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    /// A skep extension: at most one task runs per slot, even if its node has lost contact with the managers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub single: Option<bool>,
    /// A skep extension: the maximum time to drain a stopping task's connections, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_drain: Option<i64>,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The container of a task; times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct ContainerSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileges: Option<Privileges>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    #[serde(rename = "TTY", skip_serializing_if = "Option::is_none")]
    pub tty: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_stdin: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mounts: Option<Vec<Mount>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_period: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<Vec<String>>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
    pub dns_config: Option<DnsConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Vec<FileReference>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configs: Option<Vec<FileReference>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sysctls: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capability_add: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capability_drop: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ulimits: Option<Vec<Ulimit>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oom_score_adj: Option<i64>,
    // Docker supports the following only for standalone containers. They are named as in `HostConfig`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub devices: Option<Vec<DeviceMapping>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipc_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub userns_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security_opt: Option<Vec<String>>,
    // Docker supports lifecycle hooks only on a single host, through Compose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub post_start: Option<Vec<Hook>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_stop: Option<Vec<Hook>>,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// A command that runs in a task's container after it starts or before it stops. Fields are named as in an exec
/// request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Hook {
    pub cmd: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
}

/// A task's reference to a secret or config. `secret_id` and `secret_name` are set for a secret, `config_id` and `config_name` for a
/// config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileReference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Value>,
    #[serde(rename = "SecretID", skip_serializing_if = "Option::is_none")]
    pub secret_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    #[serde(rename = "ConfigID", skip_serializing_if = "Option::is_none")]
    pub config_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_name: Option<String>,
    /// A skep extension: the content version that tasks get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_version: Option<u64>,
    /// A skep extension: the action to take (`signal=NAME` or `none`) if the secret or config file is updated while a task runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_change: Option<String>,
    /// A skep extension: `env` if `File.Name` names an environment variable; `mount` by default.
    #[serde(rename = "Type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

/// The path, owner and mode of a mounted secret or config file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(rename = "UID", skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    #[serde(rename = "GID", skip_serializing_if = "Option::is_none")]
    pub gid: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// DNS resolver settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nameservers: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Vec<String>>,
}

/// A limit of setrlimit(2).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ulimit {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hard: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub soft: Option<i64>,
}

/// Resource limits and reservations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceRequirements {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Amounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservations: Option<Amounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<i64>,
}

/// The resource amounts of a task's limits or reservations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Amounts {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "Option::is_none")]
    pub nano_cpus: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generic_resources: Option<Vec<GenericResource>>,
}

/// A node resource other than CPU and memory: a named unit, or a count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
}

/// One named unit of a generic resource.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// A generic resource that is given as a number of units.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<i64>,
}

/// A task's restart policy; times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<i64>,
    /// A skep extension: the upper limit for the restart delay, which doubles with each consecutive failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_delay: Option<i64>,
}

/// The placement rules for a service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferences: Option<Vec<Preference>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platforms: Option<Vec<Platform>>,
}

/// A placement preference among eligible nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Preference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
}

/// A skep extension: affinity to another service's tasks, or anti-affinity if the weight is negative.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Affinity {
    pub service: String,
    pub weight: i64,
}

/// Spreads tasks evenly over the values of a label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spread {
    pub spread_descriptor: String,
}

/// An architecture and an operating system.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    #[serde(rename = "OS", skip_serializing_if = "Option::is_none")]
    pub os: Option<String>,
}

/// A network to attach to.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachmentConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aliases: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver_opts: Option<BTreeMap<String, String>>,
    /// A skep extension: the service's virtual IPv4 address on this network; allocated automatically if empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_address: Option<String>,
}

/// Rolling update settings; times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallelism: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_action: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitor: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_failure_ratio: Option<Ratio>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<String>,
    /// A skep extension: a task that makes no progress for this long has failed; 0 means no deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_deadline: Option<i64>,
    /// A skep extension: the number of tasks after which the update waits to be promoted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary: Option<u64>,
    /// A skep extension: how many tasks may be unavailable at once while nodes are drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u64>,
}

/// A ratio that preserves its JSON form, because Go writes zero as `0` while other encoders write `0.0`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Ratio(Number);

impl TryFrom<f32> for Ratio {
    type Error = Error;

    fn try_from(ratio: f32) -> Result<Self> {
        // Convert through the decimal digits, or 0.1 would be reported as 0.10000000149011612.
        let ratio_f64 = ratio.to_string().parse::<f64>().ok();
        // Only invalid ratios, such as infinity, have no JSON number.
        let number = ratio_f64.and_then(Number::from_f64).ok_or_else(|| invalid_ratio_error(ratio))?;
        Self(number).checked()
    }
}

fn invalid_ratio_error(ratio: f32) -> Error {
    Error::bad_argument(format!("the failure ratio {ratio} is not between 0 and 1"))
}

impl Ratio {
    /// Returns the ratio as a float.
    #[allow(clippy::cast_possible_truncation)] // The swarm stores the ratio as an `f32`.
    pub fn value(&self) -> f32 {
        self.0.as_f64().unwrap_or_default() as f32
    }

    /// Validates that the ratio is between 0 and 1.
    ///
    /// # Errors
    /// [`skep_common::ErrorKind::BadArgument`] if the ratio is out of range.
    pub fn checked(self) -> Result<Self> {
        let ratio = self.value();
        if (0.0..=1.0).contains(&ratio) { Ok(self) } else { Err(invalid_ratio_error(ratio)) }
    }
}

/// How the service is reached.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The load balancing method, if not round robin: `least-connections` or `source`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<String>,
    /// A skep extension: how long an idle connection stays mapped to its task, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<PortConfig>>,
}

/// A published port of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published_port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_mode: Option<String>,
    /// The single node address on which the port is published.
    #[serde(rename = "HostIP", skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<String>,
    /// `masquerade`: clients appear to come from the ingress node, as in Docker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

/// A service's endpoint, including its allocated ports and virtual IPs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    pub spec: EndpointSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<PortConfig>>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Option::is_none")]
    pub virtual_ips: Option<Vec<VirtualIp>>,
    /// A skep extension: ports that a node does not publish because a local process was already using them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_ports: Option<Vec<ConflictingPort>>,
}

/// A published port that one node does not forward to the service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConflictingPort {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub hostname: String,
    pub protocol: String,
    pub published_port: u32,
}

/// The address of a service on a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID", skip_serializing_if = "Option::is_none")]
    pub network_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
}

/// The response of `POST /services/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
}
