//! `GET /containers/ID/json`: converts a container's record to Docker's inspect JSON. Reading the records is the only
//! I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use jiff::Timestamp;
use serde_json::{Map, Value};
use skep_common::names::short_id;
use skep_net::Sandbox;
use skep_runtime::config::{
    ContainerConfig, ContainerRecord, EndpointConfig, HealthCheck, MountPoint, MountType, NetworkMode, RestartPolicy,
    TASK_LABEL,
};
use skep_runtime::kernel::apparmor;
use skep_runtime::state::{ContainerState, Health, Status};
use skep_runtime::{ContainerDetails, ContainerFiles, Volumes};

use super::list::compute_container_disk_sizes;
use super::requested;
use crate::convert::container::{block, mounts, networks, none_if_empty, to_go_set};
use crate::docker::container::{self as docker, Container, NetworkSettings, State};
use crate::docker::create::{
    self, Config, DeviceMapping, DeviceRequest, EndpointAddresses, EndpointSettings, HealthConfig, HostConfig,
    LogConfig, PortBinding, Resources, Ulimit,
};
use crate::docker::{NEVER, Named};
use crate::engine::Engine;
use crate::error::Result;

impl Engine {
    /// Inspects a container. Computing its size is slow.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub fn inspect_container(&self, name_or_id: &str, include_size: bool) -> Result<Container> {
        let runtime = self.runtime()?;
        let mut details = runtime.details(runtime.link_target(name_or_id).as_deref().unwrap_or(name_or_id))?;
        for link in details.record.config.endpoints.iter_mut().flat_map(|endpoint| &mut endpoint.links) {
            link.container =
                runtime.record(&link.container).map_or(link.container.clone(), |(linked_record, _)| linked_record.name);
        }
        let record = &details.record;
        let (size_rw, size_root_fs) =
            include_size.then(|| compute_container_disk_sizes(&runtime, &record.id, &record.image_id)).unzip();
        let endpoints: Vec<_> = record.network_names().into_iter().zip(record.config.endpoints.clone()).collect();
        let has_run = details.state.status != Status::Created;
        let mut container = Container { size_rw, size_root_fs, ..to_docker_container(details, &runtime.volumes()) };
        if has_run {
            fill_network_ids(&runtime, &endpoints, &mut container.network_settings);
        }
        Ok(container)
    }
}

/// Adds the IDs of networks on which the container has no interface: `host`, `none`, and all those of a stopped container.
/// Portainer disconnects by these IDs.
fn fill_network_ids(
    runtime: &skep_runtime::Runtime,
    endpoints: &[(String, EndpointConfig)],
    settings: &mut NetworkSettings,
) {
    for (name, endpoint_settings) in
        settings.networks.iter_mut().filter(|(_, endpoint_settings)| endpoint_settings.network_id.is_empty())
    {
        endpoint_settings.network_id = match endpoints.iter().find(|(network_name, _)| network_name == name) {
            Some((_, endpoint)) if endpoint.network_name.is_some() => endpoint.network.clone(),
            Some((_, endpoint)) => match runtime.find_local_network(endpoint) {
                Ok(network) => network.id.to_string(),
                // The ID of a removed network is known only if the container was connected by that ID.
                Err(_) if endpoint.network != *name => endpoint.network.clone(),
                Err(_) => String::new(),
            },
            None => runtime.net().networks().get(name).map(|network| network.id.to_string()).unwrap_or_default(),
        };
    }
}

fn to_docker_container(details: ContainerDetails, volumes: &Volumes) -> Container {
    let ContainerDetails { record, state, sandbox, files, cgroup_parent, labels } = details;
    let (process_label, mount_label) = labels.unwrap_or_default();
    let mut argv = record.resolved.entrypoint.iter().chain(&record.resolved.cmd).cloned();
    let log_path = if matches!(record.config.log.driver.as_str(), "" | "json-file") {
        path_to_string(&files.log)
    } else {
        String::new()
    };
    let derived_fields = Container {
        path: argv.next().unwrap_or_default(),
        args: argv.collect(),
        state: to_docker_state(&state),
        image: record.image_id.clone(),
        resolv_conf_path: path_to_string(&files.resolv_conf),
        hostname_path: path_to_string(&files.hostname),
        hosts_path: path_to_string(&files.hosts),
        log_path,
        name: format!("/{}", record.name),
        restart_count: state.restart_count,
        driver: "overlay2".to_owned(),
        platform: "linux".to_owned(),
        host_config: to_docker_host_config(&record, cgroup_parent),
        graph_driver: to_graph_driver_json(&files),
        mounts: record.mounts.iter().map(|mount_point| to_docker_mount_point(mount_point, volumes)).collect(),
        config: to_docker_config(&record),
        process_label,
        mount_label,
        app_armor_profile: effective_apparmor_profile(&record.config),
        network_settings: to_docker_network_settings(&record, sandbox.as_ref()),
        created: record.created.to_string(),
        id: record.id.clone(),
        ..Container::default()
    };
    requested::overlay_requested_settings(derived_fields, &record)
}

fn path_to_string(path: &Path) -> String {
    path.display().to_string()
}

/// The container's AppArmor profile; none if the kernel has no AppArmor.
fn effective_apparmor_profile(config: &ContainerConfig) -> String {
    let requested_profile = config.security_opt.iter().rev().find_map(|option| option.strip_prefix("apparmor="));
    match requested_profile {
        _ if !apparmor::is_enabled() => String::new(),
        Some(profile) => profile.to_owned(),
        None if config.privileged => "unconfined".to_owned(),
        None => apparmor::DEFAULT.to_owned(),
    }
}

fn to_graph_driver_json(files: &ContainerFiles) -> Map<String, Value> {
    let overlay_dirs = [("UpperDir", &files.upper), ("WorkDir", &files.work), ("MergedDir", &files.rootfs)];
    let overlay_dirs: Map<String, Value> =
        overlay_dirs.into_iter().map(|(name, path)| (name.to_owned(), path_to_string(path).into())).collect();
    Map::from_iter([("Name".to_owned(), "overlay2".into()), ("Data".to_owned(), overlay_dirs.into())])
}

/// Converts a mount; `volumes` supplies the host path of a volume.
pub(super) fn to_docker_mount_point(mount_point: &MountPoint, volumes: &Volumes) -> docker::MountPoint {
    let mut mount = docker::MountPoint {
        kind: "tmpfs".to_owned(),
        destination: mount_point.target.clone(),
        mode: if mount_point.read_only { "ro".to_owned() } else { String::new() },
        writable: !mount_point.read_only,
        ..docker::MountPoint::default()
    };
    match &mount_point.kind {
        MountType::Bind { source, propagation, relabel, .. } => {
            if !relabel.is_empty() {
                mount.mode.clone_from(relabel);
            }
            "bind".clone_into(&mut mount.kind);
            mount.source = path_to_string(source);
            mount.propagation = if propagation.is_empty() { "rprivate" } else { propagation }.to_owned();
        }
        MountType::Volume { name, .. } => {
            "volume".clone_into(&mut mount.kind);
            mount.name.clone_from(name);
            mount.source = path_to_string(&volumes.data(name));
            "local".clone_into(&mut mount.driver);
        }
        MountType::Image { source, id, .. } => {
            "image".clone_into(&mut mount.kind);
            mount.name.clone_from(source);
            mount.source.clone_from(id);
            "rprivate".clone_into(&mut mount.propagation);
        }
        MountType::Tmpfs { options } => mount.mode.clone_from(options),
    }
    mount
}

fn to_docker_state(state: &ContainerState) -> State {
    let format_time = |time: Option<Timestamp>| time.map_or_else(|| NEVER.to_owned(), |time| time.to_string());
    State {
        status: state.status.as_str().to_owned(),
        running: state.status.is_active(),
        paused: state.status == Status::Paused,
        restarting: state.status == Status::Restarting,
        oom_killed: state.oom_killed,
        dead: state.status == Status::Dead,
        pid: state.init.map_or(0, |init| init.pid),
        exit_code: state.exit_code,
        error: state.error.clone(),
        started_at: format_time(state.started_at),
        finished_at: format_time(state.finished_at),
        health: state.health.as_ref().map(|health| to_docker_health(state, health)),
    }
}

/// The name of a container's health status. As in Docker, a container that has stopped or waits for its restart is unhealthy.
pub(super) fn health_status_name(state: &ContainerState, health: &Health) -> &'static str {
    if matches!(state.status, Status::Running | Status::Paused) { health.status.as_str() } else { "unhealthy" }
}

fn to_docker_health(state: &ContainerState, health: &Health) -> docker::Health {
    let probe_results = health.log.iter().map(|result| docker::HealthResult {
        start: result.start.to_string(),
        end: result.end.to_string(),
        exit_code: result.exit_code,
        output: result.output.clone(),
    });
    docker::Health {
        status: health_status_name(state, health).to_owned(),
        failing_streak: health.failing_streak,
        log: Some(probe_results.collect()),
    }
}

fn mounts_to_host_config(config: &ContainerConfig) -> HostConfig {
    let convert_mounts =
        if config.labels.contains_key(TASK_LABEL) { mounts::to_task_host_config } else { mounts::to_host_config };
    convert_mounts(&config.mounts)
}

fn to_docker_config(record: &ContainerRecord) -> Config {
    let (config, resolved_config) = (&record.config, &record.resolved);
    let volumes = to_go_set(&mounts::anonymous_volume_targets(&record.mounts, &mounts_to_host_config(config)));
    Config {
        hostname: config.hostname.clone().unwrap_or_else(|| short_id(&record.id).to_owned()),
        domainname: config.domainname.clone().unwrap_or_default(),
        user: resolved_config.user.clone(),
        attach_stdin: config.attach_stdin,
        attach_stdout: config.attach_stdout,
        attach_stderr: config.attach_stderr,
        exposed_ports: Some(to_go_set(&resolved_config.exposed_ports)),
        tty: config.tty,
        open_stdin: config.stdin_open,
        stdin_once: config.stdin_once,
        env: Some(resolved_config.env.clone()),
        cmd: none_if_empty(&resolved_config.cmd),
        image: config.image.clone(),
        volumes: (!volumes.is_empty()).then_some(volumes),
        working_dir: resolved_config.working_dir.clone(),
        entrypoint: none_if_empty(&resolved_config.entrypoint),
        labels: Some(resolved_config.labels.clone()),
        stop_signal: Some(resolved_config.stop_signal.clone()),
        stop_timeout: Some(resolved_config.stop_timeout),
        healthcheck: resolved_config.health.as_ref().map(to_docker_health_config),
        ..Config::default()
    }
}

fn to_docker_health_config(health: &HealthCheck) -> HealthConfig {
    HealthConfig {
        test: Some(health.test.clone()),
        interval: Some(health.interval_ns),
        timeout: Some(health.timeout_ns),
        start_period: Some(health.start_period_ns),
        start_interval: Some(health.start_interval_ns),
        retries: Some(health.retries),
    }
}

/// Converts a restart policy to Docker's name and retry count.
fn to_docker_restart_policy(policy: RestartPolicy) -> create::RestartPolicy {
    let (name, maximum_retry_count) = match policy {
        RestartPolicy::No => ("no", 0),
        RestartPolicy::OnFailure(max_retries) => ("on-failure", max_retries),
        RestartPolicy::Always => ("always", 0),
        RestartPolicy::UnlessStopped => ("unless-stopped", 0),
    };
    create::RestartPolicy { name: name.to_owned(), maximum_retry_count }
}

fn to_docker_port_bindings(record: &ContainerRecord) -> Named<Option<Vec<PortBinding>>> {
    let mut bindings = Named::<Option<Vec<PortBinding>>>::default();
    for port in &record.resolved.ports {
        let key = format!("{}/{}", port.container_port, port.protocol);
        bindings.entry(&key).get_or_insert_default().push(PortBinding {
            host_ip: port.host_ip.map(|address| address.to_string()).unwrap_or_default(),
            host_port: port.host_port.map(|port| port.to_string()).unwrap_or_default(),
        });
    }
    bindings
}

fn to_docker_host_config(record: &ContainerRecord, cgroup_parent: String) -> HostConfig {
    let config = &record.config;
    let mode_or_private = |text: &str| if text.is_empty() { "private" } else { text }.to_owned();
    let addresses = config.dns.iter().map(ToString::to_string).collect();
    let [masked_paths, read_only] = config.system_paths();
    // For a privileged container, Docker shows the masked and read-only paths only if the create request specified them.
    let paths_to_report = |paths: Vec<String>, requested: &Option<Vec<String>>| {
        Some(Some(paths).filter(|_| !config.privileged || requested.is_some()))
    };
    HostConfig {
        log_config: LogConfig { kind: config.log.driver.clone(), config: Some(config.log.options.clone()) },
        network_mode: format_network_mode(config),
        port_bindings: Some(to_docker_port_bindings(record)),
        restart_policy: to_docker_restart_policy(config.restart),
        auto_remove: config.auto_remove,
        volumes_from: Some(none_if_empty(&config.volumes_from)),
        cap_add: Some(none_if_empty(&config.cap_add)),
        cap_drop: Some(none_if_empty(&config.cap_drop)),
        cgroupns_mode: mode_or_private(&config.cgroupns_mode),
        dns: Some(Some(addresses)),
        dns_options: Some(Some(config.dns_options.clone())),
        dns_search: Some(Some(config.dns_search.clone())),
        extra_hosts: Some(none_if_empty(&config.extra_hosts)),
        group_add: Some(none_if_empty(&config.group_add)),
        links: Some(none_if_empty(&format_legacy_links(record))),
        init: config.init.map(Some),
        ipc_mode: mode_or_private(&config.ipc_mode),
        oom_score_adj: Some(config.oom_score_adj.unwrap_or(0)),
        pid_mode: config.pid_mode.clone(),
        privileged: config.privileged,
        publish_all_ports: config.publish_all,
        readonly_rootfs: config.read_only,
        security_opt: Some(none_if_empty(&config.security_opt)),
        masked_paths: paths_to_report(masked_paths, &config.masked_paths),
        readonly_paths: paths_to_report(read_only, &config.read_only_paths),
        uts_mode: config.uts_mode.clone(),
        userns_mode: Some(config.userns_mode.clone()).filter(|mode| !mode.is_empty()),
        shm_size: Some(config.shm_size.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(64 << 20)),
        storage_opt: Some(config.storage_opt.clone()).filter(|options| !options.is_empty()),
        sysctls: Some(config.sysctls.clone()),
        runtime: Some("runc".to_owned()),
        resources: to_docker_resource_limits(config, cgroup_parent),
        annotations: Some(config.annotations.clone()),
        ..mounts_to_host_config(config)
    }
}

/// The links on the default bridge; other links are shown with their network.
fn format_legacy_links(record: &ContainerRecord) -> Vec<String> {
    let bridge_endpoints = record.config.endpoints.iter().filter(|endpoint| endpoint.network == "bridge");
    let links = bridge_endpoints.flat_map(|endpoint| &endpoint.links);
    links.map(|link| format!("/{}:/{}/{}", link.container, record.name, link.alias)).collect()
}

fn to_docker_resource_limits(config: &ContainerConfig, cgroup_parent: String) -> Resources {
    let limits = &config.limits.cgroup;
    // A task's limit is removed by raising it to the maximum.
    let memory = limits.memory.filter(|memory| *memory != i64::MAX);
    let to_signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let devices = config.devices.iter().map(|device| DeviceMapping {
        path_on_host: path_to_string(&device.source),
        path_in_container: device.target.clone(),
        cgroup_permissions: device.permissions.clone(),
    });
    let device_requests = config.device_requests.iter().map(|request| DeviceRequest {
        driver: request.driver.clone(),
        count: request.count,
        device_ids: none_if_empty(&request.ids),
        capabilities: (!request.capabilities.is_empty()).then(|| request.capabilities.clone()),
        options: (request.driver != "cdi").then(|| request.options.clone()),
    });
    // Docker writes unlimited as -1.
    let to_signed_limit = |value: u64| i64::try_from(value).unwrap_or(-1);
    let ulimits = config.ulimits.iter().map(|ulimit| Ulimit {
        name: ulimit.name.clone(),
        soft: to_signed_limit(ulimit.soft),
        hard: to_signed_limit(ulimit.hard),
    });
    Resources {
        cpu_shares: Some(limits.cpu_shares.map_or(0, to_signed)),
        memory: Some(memory.unwrap_or(0)),
        nano_cpus: Some(config.limits.nano_cpus.unwrap_or(0)),
        cgroup_parent: Some(cgroup_parent),
        blkio_weight: Some(limits.blkio_weight.unwrap_or(0)),
        cpu_period: Some(limits.cpu_period.map_or(0, to_signed)),
        cpu_quota: Some(limits.cpu_quota.unwrap_or(0)),
        cpu_realtime_period: limits.cpu_rt_period.map(to_signed),
        cpu_realtime_runtime: limits.cpu_rt_runtime.map(to_signed),
        cpuset_cpus: Some(limits.cpuset_cpus.clone().unwrap_or_default()),
        cpuset_mems: Some(limits.cpuset_mems.clone().unwrap_or_default()),
        devices: Some(Some(devices.collect())),
        device_cgroup_rules: Some(none_if_empty(&config.device_rules)),
        device_requests: Some((!config.device_requests.is_empty()).then(|| device_requests.collect())),
        memory_reservation: Some(limits.memory_reservation.unwrap_or(0)),
        memory_swap: Some(limits.memory_swap.or(memory.map(|memory| memory.saturating_mul(2))).unwrap_or(0)),
        oom_kill_disable: Some(Some(limits.oom_kill_disable)),
        memory_swappiness: limits.memory_swappiness.map(Some),
        // A task without a PID limit reports none, even if it had a limit that was later removed.
        pids_limit: Some(limits.pids.filter(|limit| *limit > 0 || config.request.is_some()).map(|limit| limit.max(0))),
        ulimits: Some(Some(ulimits.collect())),
        ..block::to_docker_resources(&limits.block_devices)
    }
}

fn format_network_mode(config: &ContainerConfig) -> String {
    match &config.network {
        NetworkMode::Host => "host".to_owned(),
        NetworkMode::None => "none".to_owned(),
        NetworkMode::Container(other_container) => format!("container:{other_container}"),
        NetworkMode::Endpoints => match config.endpoints.first() {
            None => "bridge".to_owned(),
            Some(endpoint) => endpoint.network_name.clone().unwrap_or_else(|| endpoint.network.clone()),
        },
    }
}

fn to_docker_network_settings(record: &ContainerRecord, sandbox: Option<&Sandbox>) -> NetworkSettings {
    // Start from the configured endpoints, which a stopped container also has, then add the sandbox's live state.
    let mut settings = NetworkSettings::default();
    for name in record.network_names() {
        settings.networks.insert(name, default_endpoint_settings());
    }
    for (requested, name) in record.config.endpoints.iter().zip(record.network_names()) {
        if let Some(endpoint) = settings.networks.get_mut(&name) {
            endpoint.aliases = none_if_empty(&requested.aliases);
            endpoint.mac_address = requested.mac.clone().unwrap_or_default();
            let links = requested.links.iter().filter(|_| name != "bridge");
            endpoint.links =
                none_if_empty(&links.map(|link| format!("{}:{}", link.container, link.alias)).collect::<Vec<_>>());
            endpoint.gw_priority = Some(requested.gateway_priority);
            endpoint.driver_opts = networks::to_docker_driver_options(requested);
            let link_local: Vec<String> = requested.link_local.iter().map(IpAddr::to_string).collect();
            let requested = EndpointAddresses {
                ipv4_address: requested
                    .address
                    .filter(|_| !requested.address_is_assigned)
                    .map(|address| address.to_string()),
                ipv6_address: requested.ipv6_address.map(|address| address.to_string()),
                link_local_ips: (!link_local.is_empty()).then_some(link_local),
            };
            endpoint.ipam_config = (requested != EndpointAddresses::default()).then_some(requested);
        }
    }
    let Some(sandbox) = sandbox else { return settings };
    settings.sandbox_id.clone_from(&record.id);
    settings.sandbox_key = path_to_string(&sandbox.namespace);
    settings.ports = to_docker_port_map(record, sandbox);
    for (name, endpoint) in endpoints_by_network(&record.id, sandbox) {
        let configured_endpoint = settings.networks.remove(&name).unwrap_or_else(default_endpoint_settings);
        let endpoint = EndpointSettings {
            aliases: configured_endpoint.aliases,
            links: configured_endpoint.links,
            gw_priority: configured_endpoint.gw_priority,
            ipam_config: configured_endpoint.ipam_config,
            driver_opts: configured_endpoint.driver_opts,
            ..endpoint
        };
        if name == "bridge" {
            settings.gateway.clone_from(&endpoint.gateway);
            settings.ip_address.clone_from(&endpoint.ip_address);
            settings.ip_prefix_len = endpoint.ip_prefix_len;
            settings.ipv6_gateway = Some(endpoint.ipv6_gateway.clone());
            settings.global_ipv6_address = Some(endpoint.global_ipv6_address.clone());
            settings.global_ipv6_prefix_len = Some(endpoint.global_ipv6_prefix_len);
            settings.mac_address.clone_from(&endpoint.mac_address);
            settings.endpoint_id.clone_from(&endpoint.endpoint_id);
        }
        settings.networks.insert(name, endpoint);
    }
    settings
}

fn default_endpoint_settings() -> EndpointSettings {
    EndpointSettings { gw_priority: Some(0), dns_names: Some(None), ..EndpointSettings::default() }
}

/// A container's endpoints by network name. As in Docker, the gateway bridge is omitted next to overlays: clients treat
/// every address here as one where the container can be reached.
pub(super) fn endpoints_by_network(id: &str, sandbox: &Sandbox) -> impl Iterator<Item = (String, EndpointSettings)> {
    let is_only_endpoint = sandbox.endpoints.len() == 1;
    sandbox
        .endpoints
        .iter()
        .filter(move |endpoint| is_only_endpoint || endpoint.network_name != skep_net::GATEWAY_BRIDGE)
        .map(|endpoint| {
            let ipv6 = endpoint.ipv6.as_ref();
            let settings = EndpointSettings {
                mac_address: endpoint.mac.to_string(),
                network_id: endpoint.network.to_string(),
                endpoint_id: format!("{}-{}", short_id(id), endpoint.interface),
                gateway: endpoint.gateway.map(|gateway| gateway.to_string()).unwrap_or_default(),
                ip_address: endpoint.ipv4().map(|address| address.addr().to_string()).unwrap_or_default(),
                ip_prefix_len: endpoint.ipv4().map_or(0, |address| address.prefix_len()),
                ipv6_gateway: ipv6.and_then(|ipv6| ipv6.gateway).map(|gateway| gateway.to_string()).unwrap_or_default(),
                global_ipv6_address: ipv6.map(|ipv6| ipv6.address.addr().to_string()).unwrap_or_default(),
                global_ipv6_prefix_len: ipv6.map_or(0, |ipv6| ipv6.address.prefix_len()),
                dns_names: Some(none_if_empty(&endpoint.aliases)),
                ..default_endpoint_settings()
            };
            (endpoint.network_name.clone(), settings)
        })
}

fn to_docker_port_map(record: &ContainerRecord, sandbox: &Sandbox) -> BTreeMap<String, Option<Vec<PortBinding>>> {
    let mut ports: BTreeMap<String, Option<Vec<PortBinding>>> =
        record.resolved.exposed_ports.iter().map(|text| (text.clone(), None)).collect();
    for port in &sandbox.ports {
        let binding = PortBinding { host_ip: port.host_ip.to_string(), host_port: port.host_port.to_string() };
        let key = format!("{}/{}", port.container_port, port.protocol);
        ports.entry(key).or_default().get_or_insert_default().push(binding);
    }
    ports
}
