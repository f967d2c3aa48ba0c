//! Container configuration: all options of `create`, `run` and `update`.
//!
//! Built by `cli` (or the swarm executor) and stored unchanged in config.json, together with the settings from the image. Unknown fields
//! are tolerated; missing fields get their defaults.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
pub use skep_common::HealthCheck;
use skep_net::{PortMapping, PublishedPort};

pub use crate::cdi::DeviceRequest;
pub use crate::kernel::{BlockLimit, BlockLimitKind, CgroupLimits, Device, Layers, MemoryFile, OwnIds, Ulimit};

/// Version of config.json and state.json that this module writes.
pub(crate) const VERSION: u32 = 1;

/// A container's requested configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    /// The image: a reference, an ID or an ID prefix. It must be present on this host.
    pub image: String,
    /// The root file system of a build step, which has no image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_step: Option<StepRoot>,
    /// A preassigned ID of 64 hexadecimal digits; `None` generates one.
    pub id: Option<String>,
    /// The name; `None` generates one.
    pub name: Option<String>,
    /// The command's arguments; if empty, the image's `Cmd` is used.
    pub cmd: Vec<String>,
    /// The executable and its first arguments; `None` uses the image's, and an empty list (or one empty string) means none. When set, the
    /// image's `cmd` is not used.
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables as `NAME=value`; a `NAME` without a value removes the image's variable of that name.
    pub env: Vec<String>,
    /// Working directory inside the container.
    pub working_dir: Option<String>,
    /// `user[:group]`, names or numbers.
    pub user: Option<String>,
    /// Host name; `None` for the short id.
    pub hostname: Option<String>,
    /// The replica or Compose service whose volumes the container mounts in place of new anonymous ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_owner: Option<String>,
    /// Whether the container gets new anonymous volumes although its owner has some.
    #[serde(skip)]
    pub renews_volumes: bool,
    /// NIS domain name.
    pub domainname: Option<String>,
    /// Run an init that forwards signals to the program and reaps orphans. Only applies if the container has its own
    /// PID namespace; `None` means `false`.
    pub init: Option<bool>,
    /// Standard streams are a pseudo-terminal.
    pub tty: bool,
    /// Initial size of the terminal, (rows, columns).
    pub terminal_size: Option<(u16, u16)>,
    /// Standard input stays open, whether attached to or not.
    pub stdin_open: bool,
    /// Standard input is closed once the first client leaves.
    pub stdin_once: bool,
    /// Whether `--attach stdin` was given. Stored for `inspect`.
    pub attach_stdin: bool,
    /// Whether `--attach stdout` was given. Stored for `inspect`.
    pub attach_stdout: bool,
    /// Whether `--attach stderr` was given. Stored for `inspect`.
    pub attach_stderr: bool,
    /// Labels; the image's are added.
    pub labels: BTreeMap<String, String>,
    /// The file systems to mount into the container, such as volumes and bind mounts.
    pub mounts: Vec<MountSpec>,
    /// In-memory files. Their contents are supplied at each start: [`Runtime::start_with`](crate::Runtime::start_with).
    pub memory_files: Vec<MemoryFile>,
    /// Names of environment variables whose values are in memory only. The values are supplied at each start, like the contents of
    /// `memory_files`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secret_env: Vec<String>,
    /// `--volumes-from`: container, optionally `:ro`.
    pub volumes_from: Vec<String>,
    /// The network mode.
    pub network: NetworkMode,
    /// Networks to join; an empty list with [`NetworkMode::Endpoints`] means the default bridge.
    pub endpoints: Vec<EndpointConfig>,
    /// Published ports.
    pub ports: Vec<PortMapping>,
    /// `-P`: publish all exposed ports.
    pub publish_all: bool,
    /// Exposed ports (`80/tcp`); the image's are added.
    pub exposed_ports: Vec<String>,
    /// The restart policy.
    pub restart: RestartPolicy,
    /// Remove the container when it exits.
    pub auto_remove: bool,
    /// The container's resource limits.
    pub limits: Limits,
    /// Capabilities added; `ALL` is all.
    pub cap_add: Vec<String>,
    /// Capabilities dropped; `ALL` is all.
    pub cap_drop: Vec<String>,
    /// Full access to the host.
    pub privileged: bool,
    /// The root file system is read-only.
    pub read_only: bool,
    /// `seccomp=unconfined`, `seccomp=JSON` (the content, not the file), `no-new-privileges`,
    /// `systempaths=unconfined`…
    pub security_opt: Vec<String>,
    /// Masked paths; `None` for Docker's defaults.
    pub masked_paths: Option<Vec<String>>,
    /// Read-only paths; `None` for Docker's defaults.
    pub read_only_paths: Option<Vec<String>>,
    /// Health check; `None` for the image's.
    pub health: Option<HealthCheck>,
    /// The stop signal; `None` for the image's, else SIGTERM.
    pub stop_signal: Option<String>,
    /// Seconds that `stop` waits before it kills the container; -1 waits forever. `None` means 10.
    pub stop_timeout: Option<i64>,
    /// Resource limits of processes.
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters of the container's namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// More lines of /etc/hosts: `name:address`.
    pub extra_hosts: Vec<String>,
    /// DNS servers; empty for the host's.
    pub dns: Vec<IpAddr>,
    /// DNS search domains.
    pub dns_search: Vec<String>,
    /// Options of resolv.conf.
    pub dns_options: Vec<String>,
    /// Log driver and its options.
    pub log: LogConfig,
    /// Out-of-memory score adjustment.
    pub oom_score_adj: Option<i32>,
    /// Size of /dev/shm, bytes; `None` for 64 MiB.
    pub shm_size: Option<u64>,
    /// `--storage-opt`: `size` limits the writable layer.
    pub storage_opt: BTreeMap<String, String>,
    /// Supplementary groups.
    pub group_add: Vec<String>,
    /// Host devices to make available in the container.
    pub devices: Vec<Device>,
    /// Devices of the Container Device Interface, and graphics cards.
    pub device_requests: Vec<DeviceRequest>,
    /// Additional rules for the devices cgroup (`--device-cgroup-rule`).
    pub device_rules: Vec<String>,
    /// `--pid`: empty for a namespace of its own, `host`, or `container:ID`.
    pub pid_mode: String,
    /// `--ipc`: empty or `private`, `host`, or `container:ID`.
    pub ipc_mode: String,
    /// `--uts`: empty or `host`.
    pub uts_mode: String,
    /// `--cgroupns`: empty or `private`, or `host`.
    pub cgroupns_mode: String,
    /// `--userns`: empty for the host's default, `host`, or `auto` for a private ID range, sized by `auto:size=NUMBER`.
    pub userns_mode: String,
    /// The parent cgroup; `None` for the node's default.
    pub cgroup_parent: Option<String>,
    /// Annotations, for `inspect`.
    pub annotations: BTreeMap<String, String>,
    /// The Engine API request as the client wrote it, for `inspect`. The runtime reads only its ranges of host ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<serde_json::Value>,
}

/// The root file system of a build step. The build owns these files, and also the sources of the step's bind mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRoot {
    /// The lower layers; at least one.
    pub layers: Layers,
    /// The parent of the overlay's upper and work directories.
    pub directory: PathBuf,
}

impl StepRoot {
    /// The directory with the step's changes, in the format of overlayfs. It outlives the container.
    pub fn upper(&self) -> PathBuf {
        self.directory.join("upper")
    }
}

/// A mount as the user specified it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSpec {
    /// The mount type and source.
    #[serde(flatten)]
    pub kind: MountType,
    /// Absolute path inside the container.
    pub target: String,
    /// Whether the mount is read-only.
    #[serde(default)]
    pub read_only: bool,
}

/// Kinds of mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "type")]
pub enum MountType {
    /// A directory or file of the host.
    Bind {
        /// Absolute path on the host.
        source: PathBuf,
        /// Create the directory if it is missing (`-v` does, `--mount` does not).
        #[serde(default)]
        create_source: bool,
        /// The mount propagation mode, such as `rprivate` or `rslave`. Empty means `rprivate`.
        #[serde(default)]
        propagation: String,
        /// Exclude submounts.
        #[serde(default)]
        non_recursive: bool,
        /// Submounts stay writable even if this mount is read-only.
        #[serde(default)]
        writable_below: bool,
        /// SELinux relabeling: `Z` for this container only, `z` shared by all containers; empty keeps the label.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        relabel: String,
    },
    /// A volume.
    Volume {
        /// The volume name; empty for a new anonymous volume.
        #[serde(default)]
        name: String,
        /// Do not fill an empty volume from the image.
        #[serde(default)]
        no_copy: bool,
        /// The volume's labels, if it has to be created.
        #[serde(default)]
        labels: BTreeMap<String, String>,
        /// The volume's driver options, if it has to be created: see [`Volume::options`](crate::Volume::options).
        #[serde(default)]
        options: BTreeMap<String, String>,
        /// The path in the volume to mount; empty for the whole volume.
        #[serde(default)]
        subpath: String,
    },
    /// The files of an image, read-only.
    Image {
        /// The image's name, as the user specified it.
        source: String,
        /// The image ID, set when the container is created.
        #[serde(default)]
        id: String,
        /// The path in the image to mount; empty for the whole image.
        #[serde(default)]
        subpath: String,
    },
    /// A file system in memory.
    Tmpfs {
        /// Comma-separated options, as in mount(8).
        #[serde(default)]
        options: String,
    },
}

/// A container's network mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// The networks listed as endpoints, or the default bridge.
    #[default]
    Endpoints,
    /// The host's network namespace.
    Host,
    /// A loopback and nothing else.
    None,
    /// The network namespace of another container, by name or ID.
    Container(String),
}

/// One network to join.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointConfig {
    /// The name, ID or ID prefix of a local network, or the ID of an overlay network.
    pub network: String,
    /// Whether the network is a swarm overlay.
    pub overlay: bool,
    /// The name of a swarm network, for `inspect` and `ps`; `None` for a local one.
    pub network_name: Option<String>,
    /// The name of a local network if `network` is hexadecimal. `inspect` and `ps` show it, and a start verifies it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_name: Option<String>,
    /// The IPv4 address; on overlays, the cluster assigns it.
    pub address: Option<Ipv4Addr>,
    /// Whether the swarm chose `address`, so that it is not part of the configuration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub address_is_assigned: bool,
    /// The driver options as they were requested, for `inspect`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_options: BTreeMap<String, String>,
    /// IPv6 address, on local networks that have them.
    pub ipv6_address: Option<Ipv6Addr>,
    /// Additional link-local addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// The interface name in the container; `None` for `eth0` and so on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Kernel parameters of the endpoint's interface; `IFNAME` is a placeholder for the interface name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// MAC address (`02:42:…`).
    pub mac: Option<String>,
    /// Further names on this network.
    pub aliases: Vec<String>,
    /// Links: aliases for other containers that only this one sees.
    pub links: Vec<Link>,
    /// The endpoint with the highest priority gets the default route.
    pub gateway_priority: i32,
    /// Routing mesh ports that are forwarded to this container, on the ingress network.
    pub published: Vec<PublishedPort>,
    /// TCP ports that the HTTP proxies may connect to on the ingress network, each with its container port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub route_ports: Vec<(u16, u16)>,
}

impl EndpointConfig {
    /// The network's name if it is recorded, or else the reference that the user gave.
    pub(crate) fn display_name(&self) -> &str {
        self.network_name.as_ref().or(self.local_name.as_ref()).unwrap_or(&self.network)
    }
}

/// A link: another container under an alias.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The linked container's name or ID.
    pub container: String,
    /// The linked container's alias in this container.
    pub alias: String,
}

/// When a container is started again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// Never restart the container.
    #[default]
    No,
    /// After a non-zero exit, at most this many times; 0 is unlimited.
    OnFailure(u32),
    /// Always, unless stopped by the user; also at boot.
    Always,
    /// Like `Always`, but does not restart at boot if the user had stopped the container.
    UnlessStopped,
}

/// A container's resource limits. `None` means no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// The CPU limit in nano-CPUs. It is another form of the CPU quota, so only one of them can be set.
    pub nano_cpus: Option<i64>,
    /// Limits that map directly to cgroup settings.
    #[serde(flatten)]
    pub cgroup: CgroupLimits,
}

/// The log driver and its options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    /// One of [`LOG_DRIVERS`](crate::LOG_DRIVERS) or `none`; empty is `json-file`.
    pub driver: String,
    /// The `--log-opt` options.
    pub options: BTreeMap<String, String>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { driver: "json-file".to_owned(), options: BTreeMap::new() }
    }
}

/// config.json: the requested configuration, and how it was resolved at creation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// Version of this format.
    pub version: u32,
    /// The container's ID: 64 hexadecimal digits.
    pub id: String,
    /// The container name, without Docker's leading slash.
    pub name: String,
    /// When the container was created.
    pub created: Timestamp,
    /// The ID of the container's image (`sha256:…`).
    pub image_id: String,
    /// The configuration as requested.
    pub config: ContainerConfig,
    /// The configuration after applying the image's settings and the defaults.
    pub resolved: ResolvedConfig,
    /// The container's mounts, with names assigned to all volumes.
    pub mounts: Vec<MountPoint>,
}

/// The label that holds the ID of a container's swarm task.
pub const TASK_LABEL: &str = "com.docker.swarm.task.id";

impl ContainerRecord {
    /// Whether the container belongs to a swarm task, which runs once and is then replaced.
    pub fn is_task(&self) -> bool {
        self.resolved.labels.contains_key(TASK_LABEL)
    }

    /// Names of the networks that the container is, or will be, on.
    pub fn network_names(&self) -> Vec<String> {
        let config = &self.config;
        match &config.network {
            NetworkMode::Host => vec!["host".to_owned()],
            NetworkMode::None => vec!["none".to_owned()],
            NetworkMode::Container(_) => Vec::new(),
            NetworkMode::Endpoints if config.endpoints.is_empty() => vec!["bridge".to_owned()],
            NetworkMode::Endpoints => {
                config.endpoints.iter().map(|endpoint| endpoint.display_name().to_owned()).collect()
            }
        }
    }
}

/// A container's configuration merged with its image's.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResolvedConfig {
    /// Program and first arguments.
    pub entrypoint: Vec<String>,
    /// The command or arguments that follow the entrypoint.
    pub cmd: Vec<String>,
    /// Environment variables, without the container-specific defaults (HOSTNAME, TERM).
    pub env: Vec<String>,
    /// Working directory.
    pub working_dir: String,
    /// The user that the process runs as, in the form `user[:group]`.
    pub user: String,
    /// The container's labels, including those of its image.
    pub labels: BTreeMap<String, String>,
    /// The exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// The container's ID mapping, if it does not use the host's IDs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_ids: Option<OwnIds>,
    /// The name of the signal that stops the container.
    pub stop_signal: String,
    /// Seconds that `stop` waits before it kills the container; -1 waits forever.
    pub stop_timeout: i64,
    /// The health check; `None` if there is none or it is disabled.
    pub health: Option<HealthCheck>,
    /// Published ports, those of `-P` included.
    pub ports: Vec<PortMapping>,
}

/// A mount of a container, as in docker's `inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountPoint {
    /// The mount's type and source.
    #[serde(flatten)]
    pub kind: MountType,
    /// Path inside the container.
    pub target: String,
    /// Whether the mount is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// Created for this container alone, and removed with it (`rm -v`, `--rm`).
    #[serde(default)]
    pub anonymous: bool,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use skep_test_support::formats;

    #[test]
    fn container_config_json_from_another_release_is_read_without_loss() {
        formats::read::<ContainerRecord>(include_str!("../../tests/formats/config.json"));
    }

    #[test]
    fn stored_limits_and_ulimits_keep_their_json_format() {
        let written = serde_json::json!({
            "memory": 67108864, "memory_reservation": null, "memory_swap": -1, "nano_cpus": 1500000000,
            "cpu_quota": null, "cpu_period": null, "cpu_shares": u64::MAX, "cpuset_cpus": "0-1", "cpuset_mems": null,
            "pids": 50, "blkio_weight": 300, "oom_kill_disable": true,
        });
        let limits: Limits = serde_json::from_value(written.clone()).unwrap();
        let cgroup = CgroupLimits {
            memory: Some(64 << 20),
            memory_swap: Some(-1),
            cpu_shares: Some(u64::MAX),
            cpuset_cpus: Some("0-1".to_owned()),
            pids: Some(50),
            blkio_weight: Some(300),
            oom_kill_disable: true,
            ..CgroupLimits::default()
        };
        assert_eq!(limits, Limits { nano_cpus: Some(1_500_000_000), cgroup });
        assert_eq!(serde_json::to_value(&limits).unwrap(), written);
        assert_eq!(serde_json::from_str::<Limits>("{}").unwrap(), Limits::default());
        let written = r#"{"name":"nofile","soft":10,"hard":18446744073709551615}"#;
        let ulimit: Ulimit = serde_json::from_str(written).unwrap();
        assert_eq!(ulimit, Ulimit { name: "nofile".to_owned(), soft: 10, hard: u64::MAX });
        assert_eq!(serde_json::to_string(&ulimit).unwrap(), written);
    }
}
