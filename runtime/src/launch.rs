//! launch.json, the shim's configuration: rewritten by every start and lost at reboot.
//!
//! The starting process writes this file. The shim reads it at its start and at every restart, as do `exec` and the cleanup after a killed
//! shim. Invariant: the file is written before any kernel resource of the container is created, except for its network.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_net::HostPort;

use crate::error::{Error, Result};
use crate::files;
use crate::kernel::KernelConfig;
use crate::kernel::process::ProcessId;
use crate::logs::settings::LogSettings;
use crate::records::config::{HealthCheck, RestartPolicy};
use crate::records::roots::ContainerPaths;

/// Everything about one container that its shim has to know.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) version: u32,
    /// The version of skep that the shim runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) release: Option<String>,
    /// The kernel-level configuration.
    pub(crate) container: KernelConfig,
    /// The processes whose namespaces the container joins by PID.
    #[serde(default)]
    pub(crate) joined: Vec<ProcessId>,
    pub(crate) restart: RestartPolicy,
    pub(crate) auto_remove: bool,
    /// Whether the container is a swarm task.
    #[serde(default)]
    pub(crate) is_task: bool,
    /// Whether the container is a build step, which ends when the client that started it disconnects.
    #[serde(default)]
    pub(crate) is_build_step: bool,
    pub(crate) stdin_open: bool,
    pub(crate) stdin_once: bool,
    /// The number of the container's stop signal.
    pub(crate) stop_signal: i32,
    /// How long the container has to exit after its stop signal, in seconds. -1 waits forever.
    pub(crate) stop_timeout: i64,
    #[serde(default)]
    pub(crate) health: Option<HealthCheck>,
    pub(crate) log: LogSettings,
    /// The DNS server at 127.0.0.11, for networks that resolve container names.
    #[serde(default)]
    pub(crate) dns: Option<DnsSettings>,
    /// The `resolv.conf` that the container got without the embedded DNS server. It is stored because the host's file may have changed by
    /// the time the container gets that server.
    #[serde(default)]
    pub(crate) resolv_conf: Option<String>,
    /// Published ports, as they are on the host.
    #[serde(default)]
    pub(crate) ports: Vec<HostPort>,
    /// The published ports that do not forward IPv6 connections.
    #[serde(default)]
    pub(crate) ipv4_ports: Vec<HostPort>,
    /// Names of the environment variables whose values only the shim has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) secret_env: Vec<String>,
}

impl Launch {
    /// Reads the current launch configuration.
    ///
    /// # Errors
    /// The file is missing or corrupt.
    pub(crate) fn load(paths: &ContainerPaths) -> Result<Self> {
        Self::load_if_exists(paths)?
            .ok_or_else(|| Error::file_error("read", paths.launch_file())(io::ErrorKind::NotFound.into()))
    }

    /// Reads the current launch configuration. `None` if the container is not started.
    ///
    /// # Errors
    /// The file is damaged.
    pub(crate) fn load_if_exists(paths: &ContainerPaths) -> Result<Option<Self>> {
        files::load_json(&paths.launch_file())
    }

    /// Writes the launch configuration.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn store(&self, paths: &ContainerPaths) -> Result<()> {
        files::store_json_without_sync(&paths.launch_file(), self)
    }
}

/// The data sources of the container's DNS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DnsSettings {
    /// The DNS record files of the container's networks.
    pub(crate) record_files: Vec<PathBuf>,
    /// Upstream servers for other names; none if this is empty and `host_servers` is false.
    pub(crate) servers: Vec<SocketAddr>,
    /// Use the servers in the host's resolv.conf.
    pub(crate) host_servers: bool,
    /// Maps this container's link aliases to the other containers' real names.
    #[serde(default)]
    pub(crate) links: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_test_support::formats;

    #[test]
    fn launch_json_fixture_deserializes_without_losing_fields() {
        formats::read::<Launch>(include_str!("../tests/formats/launch.json"));
    }
}
