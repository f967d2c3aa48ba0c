//! The Compose project model, with the specification's field names and long syntax.
#![allow(missing_docs)] // The fields' documentation is the specification's: https://github.com/compose-spec/compose-spec

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::extensions::{FileExtensions, PortExtensions, ServiceExtensions, VolumeExtensions};
use crate::values::{Bytes, Cpus, FileMode, Microseconds, Nanoseconds};

/// A map from names to string values.
pub type Texts = BTreeMap<String, String>;
/// Variables by name; one without a value is unset.
pub type Variables = BTreeMap<String, Option<String>>;

/// The top-level keys that remain after the files are merged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Model {
    pub name: String,
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, Blob>,
    pub configs: BTreeMap<String, Blob>,
    pub models: BTreeMap<String, Value>,
}

/// One service. Keys that skep does not support are kept as written.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Service {
    pub annotations: Texts,
    pub attach: Option<bool>,
    pub blkio_config: Option<BlockIo>,
    pub build: Option<Build>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub cgroup: Option<String>,
    pub cgroup_parent: Option<String>,
    pub command: Option<Vec<String>>,
    pub configs: Vec<FileMount>,
    pub container_name: Option<String>,
    pub cpu_count: Option<i64>,
    pub cpu_percent: Option<f64>,
    pub cpu_period: Option<Microseconds>,
    pub cpu_quota: Option<Microseconds>,
    pub cpu_rt_period: Option<Microseconds>,
    pub cpu_rt_runtime: Option<Microseconds>,
    pub cpu_shares: Option<i64>,
    pub cpus: Option<Cpus>,
    pub cpuset: Option<String>,
    pub credential_spec: Option<Value>,
    pub depends_on: BTreeMap<String, Dependency>,
    pub deploy: Option<Deploy>,
    pub develop: Option<Value>,
    pub device_cgroup_rules: Vec<String>,
    pub devices: Vec<Device>,
    pub dns: Vec<String>,
    pub dns_opt: Vec<String>,
    pub dns_search: Vec<String>,
    pub domainname: Option<String>,
    pub entrypoint: Option<Vec<String>>,
    pub env_file: Vec<EnvFile>,
    pub environment: Variables,
    pub expose: Vec<String>,
    pub external_links: Vec<String>,
    pub extra_hosts: Vec<String>,
    pub gpus: Vec<DeviceRequest>,
    pub group_add: Vec<String>,
    pub healthcheck: Option<HealthCheck>,
    pub hostname: Option<String>,
    pub image: Option<String>,
    pub init: Option<bool>,
    pub ipc: Option<String>,
    pub isolation: Option<String>,
    pub label_file: Vec<String>,
    pub labels: Texts,
    pub links: Vec<String>,
    pub logging: Option<Logging>,
    pub mac_address: Option<String>,
    pub mem_limit: Option<Bytes>,
    pub mem_reservation: Option<Bytes>,
    pub mem_swappiness: Option<i64>,
    pub memswap_limit: Option<Bytes>,
    pub models: BTreeMap<String, Value>,
    pub network_mode: Option<String>,
    pub networks: BTreeMap<String, Option<Attachment>>,
    pub oom_kill_disable: Option<bool>,
    pub oom_score_adj: Option<i32>,
    pub pid: Option<String>,
    pub pids_limit: Option<i64>,
    pub platform: Option<String>,
    pub ports: Vec<Port>,
    pub post_start: Vec<Hook>,
    pub pre_start: Vec<Value>,
    pub pre_stop: Vec<Hook>,
    pub privileged: Option<bool>,
    pub profiles: Vec<String>,
    pub provider: Option<Value>,
    pub pull_policy: Option<String>,
    pub pull_refresh_after: Option<String>,
    pub read_only: Option<bool>,
    pub restart: Option<String>,
    pub runtime: Option<String>,
    pub scale: Option<u64>,
    pub secrets: Vec<FileMount>,
    pub security_opt: Vec<String>,
    pub shm_size: Option<Bytes>,
    pub stdin_open: Option<bool>,
    pub stop_grace_period: Option<Nanoseconds>,
    pub stop_signal: Option<String>,
    pub storage_opt: Texts,
    pub sysctls: Texts,
    pub tmpfs: Vec<String>,
    pub tty: Option<bool>,
    pub ulimits: BTreeMap<String, Ulimit>,
    pub use_api_socket: Option<bool>,
    pub user: Option<String>,
    pub userns_mode: Option<String>,
    pub uts: Option<String>,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
    pub working_dir: Option<String>,
    #[serde(rename = "x-skep")]
    pub extensions: ServiceExtensions,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockIo {
    pub device_read_bps: Vec<BlockRate>,
    pub device_read_iops: Vec<BlockRate>,
    pub device_write_bps: Vec<BlockRate>,
    pub device_write_iops: Vec<BlockRate>,
    pub weight: Option<u16>,
    pub weight_device: Vec<BlockWeight>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockRate {
    pub path: String,
    pub rate: Bytes,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockWeight {
    pub path: String,
    pub weight: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Build {
    pub additional_contexts: Texts,
    pub args: Variables,
    pub cache_from: Vec<String>,
    pub cache_to: Vec<String>,
    pub context: Option<String>,
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub entitlements: Vec<String>,
    pub extra_hosts: Vec<String>,
    pub isolation: Option<String>,
    pub labels: Texts,
    pub network: Option<String>,
    pub no_cache: Option<bool>,
    pub no_cache_filter: Vec<String>,
    pub platforms: Vec<String>,
    pub privileged: Option<bool>,
    pub provenance: Option<String>,
    pub pull: Option<bool>,
    pub sbom: Option<String>,
    pub secrets: Vec<FileMount>,
    pub shm_size: Option<Bytes>,
    pub ssh: Texts,
    pub tags: Vec<String>,
    pub target: Option<String>,
    pub ulimits: BTreeMap<String, Ulimit>,
}

/// A secret or config mounted as a file in a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FileMount {
    pub source: String,
    pub target: Option<String>,
    pub uid: Option<String>,
    pub gid: Option<String>,
    pub mode: Option<FileMode>,
    #[serde(rename = "x-skep")]
    pub extensions: FileExtensions,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dependency {
    pub condition: Condition,
    pub restart: bool,
    pub required: bool,
}

impl Default for Dependency {
    fn default() -> Self {
        Self { condition: Condition::Started, restart: false, required: true }
    }
}

/// The state that a dependency must reach before the dependent service starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    #[default]
    #[serde(rename = "service_started")]
    Started,
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deploy {
    pub endpoint_mode: Option<String>,
    pub labels: Texts,
    pub mode: Option<String>,
    pub placement: Placement,
    pub replicas: Option<u64>,
    pub resources: Resources,
    pub restart_policy: Option<RestartPolicy>,
    pub rollback_config: Option<UpdateConfig>,
    pub update_config: Option<UpdateConfig>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    pub constraints: Vec<String>,
    pub max_replicas_per_node: Option<u64>,
    pub preferences: Vec<Preference>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Preference {
    pub spread: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Resources {
    pub limits: Option<Limits>,
    pub reservations: Option<Reservations>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    pub cpus: Option<Cpus>,
    pub memory: Option<Bytes>,
    pub pids: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reservations {
    pub cpus: Option<Cpus>,
    pub devices: Vec<DeviceRequest>,
    pub generic_resources: Vec<GenericResource>,
    pub memory: Option<Bytes>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GenericResource {
    pub discrete_resource_spec: Option<DiscreteResource>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiscreteResource {
    pub kind: String,
    pub value: i64,
}

/// A request for devices by capability. A count of -1 means all.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeviceRequest {
    pub capabilities: Vec<String>,
    pub count: Option<i64>,
    pub device_ids: Vec<String>,
    pub driver: Option<String>,
    pub options: Texts,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    pub condition: Option<String>,
    pub delay: Option<Nanoseconds>,
    pub max_attempts: Option<u64>,
    pub window: Option<Nanoseconds>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateConfig {
    pub delay: Option<Nanoseconds>,
    pub failure_action: Option<String>,
    pub max_failure_ratio: Option<f32>,
    pub monitor: Option<Nanoseconds>,
    pub order: Option<String>,
    pub parallelism: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Device {
    pub source: String,
    pub target: String,
    pub permissions: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EnvFile {
    pub path: String,
    pub required: bool,
    pub format: Option<String>,
}

impl Default for EnvFile {
    fn default() -> Self {
        Self { path: String::new(), required: true, format: None }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheck {
    pub disable: bool,
    pub interval: Option<Nanoseconds>,
    pub retries: Option<i64>,
    pub start_interval: Option<Nanoseconds>,
    pub start_period: Option<Nanoseconds>,
    pub test: Vec<String>,
    pub timeout: Option<Nanoseconds>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Logging {
    pub driver: Option<String>,
    pub options: Texts,
}

/// A service's attachment to a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Attachment {
    pub aliases: Vec<String>,
    pub driver_opts: Texts,
    pub gw_priority: Option<i32>,
    pub interface_name: Option<String>,
    pub ipv4_address: Option<String>,
    pub ipv6_address: Option<String>,
    pub link_local_ips: Vec<String>,
    pub mac_address: Option<String>,
    pub priority: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Port {
    pub name: Option<String>,
    pub mode: Option<String>,
    pub host_ip: Option<String>,
    pub target: u16,
    /// The host port, or a range from which one is chosen.
    pub published: Option<String>,
    pub protocol: Option<String>,
    pub app_protocol: Option<String>,
    #[serde(rename = "x-skep")]
    pub extensions: PortExtensions,
}

/// A command that runs in a container after it starts or before it stops.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Hook {
    pub command: Vec<String>,
    pub environment: Variables,
    pub privileged: bool,
    pub user: Option<String>,
    pub working_dir: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Mount {
    pub r#type: String,
    pub source: Option<String>,
    pub target: String,
    pub read_only: bool,
    pub consistency: Option<String>,
    pub bind: Option<Bind>,
    pub volume: Option<VolumeMount>,
    pub tmpfs: Option<Tmpfs>,
    pub image: Option<ImageMount>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Bind {
    pub create_host_path: Option<bool>,
    pub propagation: Option<String>,
    pub recursive: Option<String>,
    pub selinux: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeMount {
    pub labels: Texts,
    pub nocopy: bool,
    pub subpath: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tmpfs {
    pub mode: Option<FileMode>,
    pub size: Option<Bytes>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImageMount {
    pub subpath: Option<String>,
}

/// A top-level network. `name` is its name in the engine, as opposed to its key in the Compose file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Network {
    pub name: String,
    pub attachable: bool,
    pub driver: Option<String>,
    pub driver_opts: Texts,
    pub enable_ipv4: Option<bool>,
    pub enable_ipv6: Option<bool>,
    pub external: bool,
    pub internal: bool,
    pub ipam: Ipam,
    pub labels: Texts,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ipam {
    pub driver: Option<String>,
    pub config: Vec<Pool>,
    pub options: Texts,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Pool {
    pub subnet: Option<String>,
    pub gateway: Option<String>,
    pub ip_range: Option<String>,
    pub aux_addresses: Texts,
}

/// A top-level volume. `name` is its name in the engine, as opposed to its key in the Compose file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Volume {
    pub name: String,
    pub driver: Option<String>,
    pub driver_opts: Texts,
    pub external: bool,
    pub labels: Texts,
    #[serde(rename = "x-skep")]
    pub extensions: VolumeExtensions,
}

/// A top-level secret or config. `name` is its name in the engine, as opposed to its key in the Compose file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Blob {
    pub name: String,
    pub content: Option<String>,
    pub driver: Option<String>,
    pub driver_opts: Texts,
    pub environment: Option<String>,
    pub external: bool,
    pub file: Option<String>,
    pub labels: Texts,
    pub template_driver: Option<String>,
}
