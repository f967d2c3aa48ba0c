//! `GET /info` and `GET /version`: information about the host, the skep binary and this node's swarm membership.

mod daemon;

use serde_json::{Map, Value, json};
use skep_cluster_api::{InfoResponse, LocalState, PlacementStrategy};
use skep_common::id_map::in_user_namespace;
use skep_common::procfs::processor_count;
use skep_runtime::cdi::Devices;
use skep_runtime::kernel::{apparmor, cgroup, selinux};
use skep_runtime::state::Status;
use skep_runtime::{LOG_DRIVERS, Runtime};

pub use self::daemon::daemon_version;
use crate::convert::ca::to_docker_external_ca;
use crate::docker::info::{Component, DiscoveredDevice, Info, Peer, SwarmInfo, Version};
use crate::docker::{API_VERSION, swarm as docker_swarm};
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::host::properties;
use crate::{DOCKER_VERSION, VERSION};

impl Engine {
    /// The full system information. A failure to read the swarm part is reported in that part, not returned.
    ///
    /// # Errors
    /// The caller is not root, or the records of containers or images cannot be read.
    pub async fn info(&self) -> Result<Info> {
        let engine = self.clone();
        let host_info = skep_common::blocking::run_blocking(move || engine.machine_info()).await;
        let mut info = host_info.map_err(|failure| {
            crate::Error::new(
                crate::ErrorKind::Internal,
                format!("collecting host information was interrupted: {failure}"),
            )
        })??;
        info.swarm = self.swarm_info().await;
        self.add_swarm_settings(&mut info.swarm).await;
        Ok(info)
    }

    /// System information for this host only. Blocks.
    ///
    /// # Errors
    /// Same errors as [`Engine::info`].
    pub fn machine_info(&self) -> Result<Info> {
        let runtime = self.runtime()?;
        let containers = runtime.list(true)?;
        let count_containers = |predicate: fn(Status) -> bool| {
            containers.iter().filter(|container| predicate(container.state.status)).count() as u64
        };
        let host = nix::sys::utsname::uname().ok();
        let to_text = |value: Option<&std::ffi::OsStr>| {
            value.map(|value| value.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let roots = self.roots();
        let devices = runtime.devices();
        let cdi_devices =
            devices.names().map(|name| DiscoveredDevice { source: "cdi".to_owned(), id: name.to_owned() });
        let cdi_devices: Vec<_> = cdi_devices.collect();
        Ok(Info {
            id: properties::machine_id(),
            containers: containers.len() as u64,
            containers_running: count_containers(|status| matches!(status, Status::Running)),
            containers_paused: count_containers(|status| status == Status::Paused),
            containers_stopped: count_containers(|status| !matches!(status, Status::Running | Status::Paused)),
            images: runtime.images().list()?.len() as u64,
            driver: "overlay".to_owned(),
            logging_driver: "json-file".to_owned(),
            plugins: Some(builtin_plugins()),
            cgroup_driver: if cgroup::are_available() { "cgroupfs" } else { "none" }.to_owned(),
            cgroup_version: Some(properties::cgroup_version().to_owned()),
            kernel_version: to_text(host.as_ref().map(|host| host.release())),
            operating_system: properties::operating_system(),
            os_type: "linux".to_owned(),
            architecture: to_text(host.as_ref().map(|host| host.machine())),
            ncpu: processor_count() as u64,
            mem_total: properties::memory_bytes(),
            name: to_text(host.as_ref().map(|host| host.nodename())),
            server_version: DOCKER_VERSION.to_owned(),
            swarm: inactive_swarm_info(),
            security_options: security_options(&runtime),
            cdi_spec_dirs: Some(roots.device_directories().map(|path| path.to_string_lossy().into_owned()).to_vec()),
            discovered_devices: Some(cdi_devices).filter(|device_list| !device_list.is_empty()),
            warnings: Some(collect_host_warnings(&runtime, &devices)),
            cgroup_parent: Some(roots.cgroup_parent.clone()),
            load_balancer: Some(runtime.net().load_balancer().name().to_owned()),
            root_dir: Some(roots.root.to_string_lossy().into_owned()),
            run_root_dir: Some(roots.run_root.to_string_lossy().into_owned()),
            ..Info::default()
        })
    }

    /// This node's swarm membership.
    pub async fn swarm_info(&self) -> SwarmInfo {
        if !self.is_in_swarm() {
            return inactive_swarm_info();
        }
        let info_future = async { self.swarm().await?.info().await };
        match info_future.await {
            Ok(info_response) => info_response,
            Err(error) => {
                SwarmInfo { local_node_state: "error".to_owned(), error: chain_of(&error), ..SwarmInfo::default() }
            }
        }
    }
}

/// Version and platform information.
pub fn version() -> Version {
    let kernel_version = nix::sys::utsname::uname()
        .map(|uts_name| uts_name.release().to_string_lossy().into_owned())
        .unwrap_or_default();
    Version {
        version: DOCKER_VERSION.to_owned(),
        components: Some(vec![Component { name: "skep".to_owned(), version: VERSION.to_owned(), details: None }]),
        api_version: API_VERSION.to_owned(),
        os: "linux".to_owned(),
        arch: skep_common::host_architecture().to_owned(),
        kernel_version,
        ..Version::default()
    }
}

/// This host's container security options, in Docker's format.
fn security_options(runtime: &Runtime) -> Vec<String> {
    let security_features = [
        ("name=apparmor", apparmor::is_enabled() && !in_user_namespace()),
        ("name=selinux", selinux::is_enabled()),
        ("name=userns", runtime.remaps_ids()),
        ("name=rootless", in_user_namespace()),
    ];
    let enabled_features = security_features.into_iter().filter(|(_, enabled)| *enabled).map(|(name, _)| name);
    enabled_features.chain(["name=seccomp,profile=builtin"]).map(str::to_owned).collect()
}

fn collect_host_warnings(runtime: &Runtime, devices: &Devices) -> Vec<String> {
    let network_findings = runtime.net().diagnose().unwrap_or_default();
    let network_findings = network_findings.iter().map(|finding| format!("{} ({})", finding.problem, finding.remedy));
    let cdi_problems = devices.problems().iter().map(|problem| format!("CDI: {problem}"));
    network_findings
        .chain(cdi_problems)
        .chain(runtime.ignored_docker_settings())
        .chain(selinux::host_warning())
        .collect()
}

/// The built-in plugins, under Docker's names.
pub(crate) fn builtin_plugins() -> Map<String, Value> {
    let network = ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"];
    let plugins = [("Volume", json!(["local"])), ("Network", json!(network)), ("Authorization", Value::Null)];
    let all_plugins = plugins.into_iter().chain([("Log", json!(LOG_DRIVERS))]);
    all_plugins.map(|(name, drivers)| (name.to_owned(), drivers)).collect()
}

fn inactive_swarm_info() -> SwarmInfo {
    SwarmInfo { local_node_state: "inactive".to_owned(), ..SwarmInfo::default() }
}

/// Converts the agent's report of this node's swarm membership.
pub(crate) fn to_docker_swarm_info(info: &InfoResponse) -> SwarmInfo {
    let state = match info.state() {
        LocalState::Inactive => "inactive",
        LocalState::Pending => "pending",
        LocalState::Active => "active",
        LocalState::Error => "error",
        LocalState::Locked => "locked",
    };
    let strategy = match info.placement_strategy() {
        PlacementStrategy::Spread => "spread",
        PlacementStrategy::Binpack => "binpack",
    };
    let manager_peers =
        info.managers.iter().map(|manager| Peer { node_id: manager.node_id.clone(), addr: manager.addr.clone() });
    SwarmInfo {
        node_id: info.node_id.clone(),
        node_addr: Some(info.node_addr.clone()),
        local_node_state: state.to_owned(),
        control_available: info.control_available,
        error: info.error.clone(),
        remote_managers: Some(Some(manager_peers.collect())),
        nodes: Some(info.node_count.into()),
        managers: Some(info.manager_count.into()),
        is_leader: Some(info.is_leader),
        placement_strategy: info.control_available.then(|| strategy.to_owned()),
        cluster: Some(docker_swarm::ClusterInfo {
            id: info.cluster_id.clone(),
            spec: (!info.external_cas.is_empty()).then(|| docker_swarm::SwarmSpec {
                ca_config: docker_swarm::CaConfig {
                    external_cas: Some(info.external_cas.iter().map(to_docker_external_ca).collect()),
                    ..docker_swarm::CaConfig::default()
                },
                ..docker_swarm::SwarmSpec::default()
            }),
            ..docker_swarm::ClusterInfo::default()
        }),
    }
}
