//! Converts a swarm task to its container's configuration. No I/O.

use std::collections::BTreeMap;

use skep_cluster_api::MountType;
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{
    BlobKind, BlobReference, ContainerSpec, Device as ModelDevice, GRACE_DEFAULT_NS, HealthCheck as ModelHealthCheck,
    Mount, PortConfig, PublishMode, Resources, Task, TaskSpec, Ulimit as ModelUlimit, blob_references,
};
use skep_common::duration;
use skep_net::interface_options::parse_interface_options;
use skep_net::{PortMapping, PublishedPort};
use skep_runtime::config::{
    CgroupLimits, ContainerConfig, Device, DeviceRequest, EndpointConfig, HealthCheck, Limits, LogConfig, MemoryFile,
    MountSpec, NetworkMode, RestartPolicy, TASK_LABEL, Ulimit,
};

use super::template::TemplateContext;
use crate::{mount, ports};

/// The container's name: `web.1.TASKID`, or `web.NODEID.TASKID` of a global service.
pub(crate) fn task_container_name(task: &Task) -> String {
    let service = &task.service_annotations.name;
    match task.slot {
        0 => format!("{service}.{}.{}", task.node_id, task.id),
        slot => format!("{service}.{slot}.{}", task.id),
    }
}

/// Builds a task's container configuration; `find_assigned_network` looks up a network assigned to this node.
pub(crate) fn container_config(
    task: &Task,
    hostname: &str,
    find_assigned_network: impl Fn(&str) -> Option<AssignedNetworkInfo>,
) -> Result<ContainerConfig, ExecutorError> {
    let template_context = TemplateContext::new(task, hostname);
    let (spec, container) = (&task.spec, &task.spec.container);
    let (network, endpoints) = build_network_endpoints(task, find_assigned_network)?;
    let mut config = ContainerConfig {
        image: container.image.clone(),
        name: Some(task_container_name(task)),
        cmd: container.args.clone(),
        entrypoint: (!container.command.is_empty()).then(|| container.command.clone()),
        env: container.env.iter().map(|variable| template_context.expand(variable)).collect::<Result<_, _>>()?,
        working_dir: non_empty(&container.dir),
        user: non_empty(&container.user),
        hostname: non_empty(&template_context.expand(&container.hostname)?),
        init: container.init.then_some(true),
        tty: container.tty,
        stdin_open: container.open_stdin,
        stdin_once: skep_cluster_model::one_off::is_one_off(&task.service_annotations),
        labels: task_container_labels(task),
        mounts: build_mount_specs(container, &template_context)?,
        secret_env: container.secrets.iter().filter(|it| it.is_env).map(|it| it.target.clone()).collect(),
        memory_files: blob_references(container)
            .filter(|(_, reference)| !reference.is_env)
            .map(|(kind, reference)| to_memory_file(kind, reference))
            .collect(),
        network,
        endpoints,
        ports: host_mode_port_mappings(task),
        // A task is one-shot: the orchestrator creates its replacement.
        restart: RestartPolicy::No,
        limits: to_container_limits(spec),
        cap_add: container.cap_add.clone(),
        cap_drop: container.cap_drop.clone(),
        read_only: container.read_only,
        health: container.health_check.as_ref().map(to_runtime_health_check),
        stop_signal: non_empty(&container.stop_signal),
        stop_timeout: Some(stop_grace_period_seconds(container)),
        ulimits: container.ulimits.iter().map(to_runtime_ulimit).collect(),
        sysctls: container.sysctls.clone(),
        extra_hosts: container.hosts.iter().filter_map(|line| parse_extra_host(line)).collect(),
        dns: container.dns_nameservers.iter().filter_map(|address| address.parse().ok()).collect(),
        dns_search: container.dns_search.clone(),
        dns_options: container.dns_options.clone(),
        oom_score_adj: i32::try_from(container.oom_score_adj).ok().filter(|score| *score != 0),
        group_add: container.groups.clone(),
        privileged: container.privileged,
        devices: container.devices.iter().filter(|device| !device.is_named()).map(to_runtime_device).collect(),
        device_requests: build_cdi_device_request(container).into_iter().collect(),
        pid_mode: container.pid_mode.clone(),
        ipc_mode: container.ipc_mode.clone(),
        userns_mode: container.userns_mode.clone(),
        shm_size: u64::try_from(container.shm_size_bytes).ok().filter(|bytes| *bytes != 0),
        security_opt: container.security_opt.clone(),
        ..ContainerConfig::default()
    };
    config.env.extend(task.assigned_resources.iter().flat_map(generic_resource_env_vars));
    if let Some(driver) = task.log_driver() {
        config.log = LogConfig { driver: driver.name.clone(), options: driver.options.clone() };
    }
    Ok(config)
}

/// The labels of a task's container.
pub fn task_container_labels(task: &Task) -> BTreeMap<String, String> {
    let name = task_container_name(task);
    let swarm_labels = [
        ("com.docker.swarm.node.id", task.node_id.as_str()),
        ("com.docker.swarm.service.id", task.service_id.as_str()),
        ("com.docker.swarm.service.name", task.service_annotations.name.as_str()),
        ("com.docker.swarm.task", ""),
        (TASK_LABEL, task.id.as_str()),
        ("com.docker.swarm.task.name", name.as_str()),
    ];
    let mut labels = task.spec.container.labels.clone();
    labels.extend(swarm_labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels
}

/// `DOCKER_RESOURCE_KIND` variables, with the names or the count of the units assigned to the task.
fn generic_resource_env_vars(assigned_resources: &Resources) -> Vec<String> {
    let format_variable = |kind: &String, value: String| format!("DOCKER_RESOURCE_{}={value}", kind.to_uppercase());
    let named_resource_vars =
        assigned_resources.named.iter().map(|(kind, units)| format_variable(kind, units.names.join(",")));
    named_resource_vars
        .chain(assigned_resources.generic.iter().map(|(kind, count)| format_variable(kind, count.to_string())))
        .collect()
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn build_network_endpoints(
    task: &Task,
    find_assigned_network: impl Fn(&str) -> Option<AssignedNetworkInfo>,
) -> Result<(NetworkMode, Vec<EndpointConfig>), ExecutorError> {
    let network_targets = task.spec.networks.iter().map(|network| network.target.as_str());
    match network_targets.into_iter().find(|target| matches!(*target, "host" | "none")) {
        Some("host") => return Ok((NetworkMode::Host, Vec::new())),
        Some(_) => return Ok((NetworkMode::None, Vec::new())),
        None => {}
    }
    let mut endpoints = Vec::new();
    for attachment in &task.networks {
        let id = &attachment.network_id;
        if *id == "bridge" {
            let bridge_endpoint =
                EndpointConfig { network: id.to_string(), aliases: attachment.aliases.clone(), ..Default::default() };
            endpoints.push((false, bridge_endpoint));
            continue;
        }
        // The managers assign the network to this node together with the task; the task waits until that assignment arrives.
        let network_info = find_assigned_network(id)
            .ok_or_else(|| ExecutorError::Temporary(format!("network {id} has not reached this node yet")))?;
        if network_info.is_local {
            let local_endpoint = EndpointConfig {
                network: id.to_string(),
                network_name: Some(network_info.name),
                aliases: attachment.aliases.clone(),
                ..EndpointConfig::default()
            };
            endpoints.push((false, local_endpoint));
            continue;
        }
        let address = attachment.address.split('/').next().unwrap_or_default();
        let address = address
            .parse()
            .map_err(|_| ExecutorError::Fatal(format!("the task has an invalid address {:?}", attachment.address)))?;
        let endpoint = EndpointConfig {
            network: id.to_string(),
            overlay: true,
            network_name: Some(network_info.name),
            address: Some(address),
            aliases: attachment.aliases.clone(),
            published: if network_info.ingress { ingress_published_ports(task) } else { Vec::new() },
            route_ports: if network_info.ingress { route_ports(task) } else { Vec::new() },
            ..EndpointConfig::default()
        };
        endpoints.push((network_info.ingress, endpoint));
    }
    for (_, endpoint) in &mut endpoints {
        let requested_network =
            task.spec.networks.iter().find(|requested_network| requested_network.target.as_str() == endpoint.network);
        let options =
            requested_network.map(|requested_network| requested_network.driver_opts.clone()).unwrap_or_default();
        (endpoint.interface, endpoint.sysctls) =
            parse_interface_options(options).map_err(|error| ExecutorError::Fatal(error.to_string()))?;
    }
    // Sort the ingress network last, so that eth0 is on the service's own network, where users expect it.
    endpoints.sort_by_key(|(is_ingress, _)| *is_ingress);
    Ok((NetworkMode::Endpoints, endpoints.into_iter().map(|(_, endpoint)| endpoint).collect()))
}

/// The routing mesh's published ports that forward to the task.
pub(crate) fn ingress_published_ports(task: &Task) -> Vec<PublishedPort> {
    let to_published_port = |port: &PortConfig| {
        Some(PublishedPort {
            host_ip: None,
            published: to_nonzero_port(port.published_port)?,
            target: to_nonzero_port(port.target_port)?,
            protocol: ports::to_net_protocol(port.protocol),
            // Masquerading is done on the node where the connection came in.
            masquerade: false,
        })
    };
    task.endpoint.ports.iter().filter(|port| port.is_ingress()).filter_map(to_published_port).collect()
}

/// The ports that HTTP proxies dial, each with its container port.
pub(crate) fn route_ports(task: &Task) -> Vec<(u16, u16)> {
    let mut ports: Vec<u16> =
        task.endpoint.route_ports.iter().filter_map(|route_port| to_nonzero_port(route_port.port)).collect();
    ports.dedup();
    ports.into_iter().map(|port| (skep_cluster_model::dialled_port(task.id.as_str(), port), port)).collect()
}

fn to_nonzero_port(port: u32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}

fn host_mode_port_mappings(task: &Task) -> Vec<PortMapping> {
    let to_port_mapping = |port: &PortConfig| {
        Some(PortMapping {
            host_ip: port.host_ip.parse().ok(),
            host_port: to_nonzero_port(port.published_port),
            container_port: to_nonzero_port(port.target_port)?,
            protocol: ports::to_net_protocol(port.protocol),
        })
    };
    task.endpoint
        .ports
        .iter()
        .filter(|port| port.publish_mode == PublishMode::Host)
        .filter_map(to_port_mapping)
        .collect()
}

fn build_mount_specs(
    container: &ContainerSpec,
    template_context: &TemplateContext,
) -> Result<Vec<MountSpec>, ExecutorError> {
    let to_mount_spec = |proto_mount: &Mount| {
        let mut spec = mount::from_proto_mount(proto_mount);
        if spec.kind == mount::Kind::Bind {
            spec.relabel =
                mount::relabel::from_container_labels(&container.labels, &spec.source).map_err(ExecutorError::Fatal)?;
        }
        spec.source = template_context.expand(&spec.source)?;
        spec.target = template_context.expand(&spec.target)?;
        for value in spec.volume_options.values_mut().chain(spec.volume_labels.values_mut()) {
            *value = template_context.expand(value)?;
        }
        mount::to_runtime_mount(&spec).map_err(ExecutorError::Fatal)
    };
    container.mounts.iter().map(to_mount_spec).collect()
}

/// The images mounted into a task's container, besides its own.
pub(crate) fn mounted_images(task: &Task, hostname: &str) -> Result<Vec<String>, ExecutorError> {
    let template_context = TemplateContext::new(task, hostname);
    let image_mounts = task.spec.container.mounts.iter().filter(|mount| mount.r#type() == MountType::Image);
    image_mounts.map(|mount| template_context.expand(&mount.source)).collect()
}

fn to_memory_file(kind: BlobKind, reference: &BlobReference) -> MemoryFile {
    MemoryFile { target: reference.path(kind), uid: reference.uid, gid: reference.gid, mode: reference.mode }
}

fn to_container_limits(spec: &TaskSpec) -> Limits {
    let (limits, reservations) = (&spec.resources.limits, &spec.resources.reservations);
    let positive_or_none = |value: i64| (value > 0).then_some(value);
    let cgroup = CgroupLimits {
        memory: positive_or_none(limits.memory_bytes),
        memory_reservation: positive_or_none(reservations.memory_bytes),
        pids: positive_or_none(spec.resources.limit_pids),
        // A container's swap limit covers memory plus swap.
        memory_swap: spec.resources.swap_bytes.map(|swap| match swap {
            0.. => limits.memory_bytes.saturating_add(swap),
            _ => -1,
        }),
        memory_swappiness: spec.resources.memory_swappiness,
        ..CgroupLimits::default()
    };
    Limits {
        nano_cpus: positive_or_none(limits.nano_cpus).map(|cpus| cpus.max(skep_common::limits::NANO_CPUS_MIN)),
        cgroup,
    }
}

/// The update that brings a container's limits to its task's; `None` if they match. A removed limit is set to the
/// maximum.
pub(crate) fn compute_limits_update(current: &Limits, spec: &TaskSpec) -> Option<Limits> {
    let desired = to_container_limits(spec);
    let new_value_if_changed = |current: Option<i64>, desired: Option<i64>, unset_value: i64| {
        let (current, desired) = (current.unwrap_or(unset_value), desired.unwrap_or(unset_value));
        (current != desired).then_some(desired)
    };
    let cpus = new_value_if_changed(current.nano_cpus, desired.nano_cpus, 0);
    // Swap follows memory: without a memory limit there is no swap limit.
    let memory_and_swap = |limits: &Limits| match limits.cgroup.memory {
        None | Some(i64::MAX) => (i64::MAX, Some(-1)),
        Some(memory) => (memory, limits.cgroup.memory_swap),
    };
    let memory = Some(memory_and_swap(&desired)).filter(|desired| *desired != memory_and_swap(current));
    let limits = Limits {
        nano_cpus: cpus.filter(|cpus| *cpus > 0),
        cgroup: CgroupLimits {
            memory: memory.map(|(memory, _)| memory),
            memory_swap: memory.and_then(|(_, swap)| swap),
            pids: new_value_if_changed(current.cgroup.pids, desired.cgroup.pids, -1),
            cpu_quota: cpus.filter(|cpus| *cpus == 0).map(|_| -1),
            ..CgroupLimits::default()
        },
    };
    (limits != Limits::default()).then_some(limits)
}

fn to_runtime_health_check(check: &ModelHealthCheck) -> HealthCheck {
    HealthCheck {
        test: check.test.clone(),
        interval_ns: check.interval_ns,
        timeout_ns: check.timeout_ns,
        start_period_ns: check.start_period_ns,
        start_interval_ns: check.start_interval_ns,
        retries: check.retries.into(),
    }
}

/// The container's stop grace period in whole seconds, rounded up.
pub(crate) fn stop_grace_period_seconds(container: &ContainerSpec) -> i64 {
    let nanoseconds = container.stop_grace_period_ns.unwrap_or(GRACE_DEFAULT_NS).max(0);
    nanoseconds / duration::SECOND_NS + i64::from(nanoseconds % duration::SECOND_NS > 0)
}

fn to_runtime_ulimit(limit: &ModelUlimit) -> Ulimit {
    let to_u64 = |value: i64| u64::try_from(value).unwrap_or(u64::MAX);
    Ulimit { name: limit.name.clone(), soft: to_u64(limit.soft), hard: to_u64(limit.hard) }
}

fn to_runtime_device(device: &ModelDevice) -> Device {
    let (target, permissions) = (device.target.clone(), device.permissions.clone());
    Device { source: device.source.clone().into(), target, permissions }
}

fn build_cdi_device_request(container: &ContainerSpec) -> Option<DeviceRequest> {
    let cdi_devices = container.devices.iter().filter(|device| device.is_named());
    let names: Vec<String> = cdi_devices.map(|device| device.source.clone()).collect();
    (!names.is_empty()).then(|| DeviceRequest::of_names(names))
}

/// Converts a hosts-file line such as `10.0.0.1 db.test db` to `db.test db:10.0.0.1`.
fn parse_extra_host(line: &str) -> Option<String> {
    let (address, names) = line.trim().split_once(char::is_whitespace)?;
    Some(format!("{}:{address}", names.split_whitespace().collect::<Vec<_>>().join(" ")))
}

/// The network details that a task's container needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AssignedNetworkInfo {
    pub(crate) name: String,
    pub(crate) ingress: bool,
    /// Whether the network is local rather than an overlay, so that this host allocates its addresses.
    pub(crate) is_local: bool,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_model::{Annotations, Endpoint, NetworkAttachment, NetworkAttachmentSpec};

    use super::*;

    fn task() -> Task {
        Task {
            id: "t1".into(),
            slot: 3,
            node_id: "n1".into(),
            service_id: "s1".into(),
            service_annotations: Annotations { name: "web".to_owned(), ..Annotations::default() },
            spec: TaskSpec {
                container: ContainerSpec {
                    image: "nginx:latest@sha256:ab".to_owned(),
                    env: vec!["WHO={{.Node.Hostname}}".to_owned()],
                    hosts: vec!["10.0.0.1 db".to_owned()],
                    stop_grace_period_ns: Some(1_500_000_000),
                    ..ContainerSpec::default()
                },
                ..TaskSpec::default()
            },
            networks: vec![
                NetworkAttachment {
                    network_id: "ing".into(),
                    address: "10.0.0.7/24".to_owned(),
                    ..NetworkAttachment::default()
                },
                NetworkAttachment {
                    network_id: "app".into(),
                    address: "10.0.1.3/24".to_owned(),
                    ..NetworkAttachment::default()
                },
            ],
            endpoint: Endpoint {
                ports: vec![
                    PortConfig { target_port: 80, published_port: 8080, ..PortConfig::default() },
                    PortConfig {
                        target_port: 81,
                        published_port: 0,
                        publish_mode: PublishMode::Host,
                        ..PortConfig::default()
                    },
                ],
                ..Endpoint::default()
            },
            ..Task::default()
        }
    }

    fn known(id: &str) -> Option<AssignedNetworkInfo> {
        Some(AssignedNetworkInfo { name: format!("{id}-net"), ingress: id == "ing", is_local: false })
    }

    #[test]
    fn swarm_task_converts_to_container_config() {
        let config = container_config(&task(), "host1", known).unwrap();
        assert_eq!(config.name.as_deref(), Some("web.3.t1"));
        assert_eq!(config.env, ["WHO=host1"]);
        assert_eq!(config.extra_hosts, ["db:10.0.0.1"]);
        assert_eq!(config.stop_timeout, Some(2));
        assert_eq!(config.labels["com.docker.swarm.service.name"], "web");
        let networks: Vec<_> = config.endpoints.iter().map(|endpoint| endpoint.network.as_str()).collect();
        assert_eq!(networks, ["app", "ing"]);
        assert!(config.endpoints[0].published.is_empty());
        let published: Vec<_> =
            config.endpoints[1].published.iter().map(|port| (port.published, port.target)).collect();
        assert_eq!(published, [(8080, 80)], "those of the task itself");
        assert_eq!(config.ports.len(), 1);
        assert_eq!((config.ports[0].container_port, config.ports[0].host_port), (81, None));
    }

    #[test]
    fn task_network_driver_options_set_interface_name_and_sysctls() {
        let mut task = task();
        let options = [
            ("com.docker.network.endpoint.ifname", "lan0"),
            ("com.docker.network.endpoint.sysctls", "net.ipv4.conf.IFNAME.forwarding=1"),
        ];
        let driver_opts = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        task.spec.networks =
            vec![NetworkAttachmentSpec { target: "app".into(), driver_opts, ..NetworkAttachmentSpec::default() }];
        let endpoints = container_config(&task, "host1", known).unwrap().endpoints;
        assert_eq!((endpoints[0].interface.as_deref(), endpoints[1].interface.as_deref()), (Some("lan0"), None));
        assert_eq!(endpoints[0].sysctls["net.ipv4.conf.IFNAME.forwarding"], "1");
    }

    #[test]
    fn task_image_mount_source_expands_templates() {
        let mut task = task();
        let mut tools = Mount { source: "tools:{{.Service.Name}}".to_owned(), ..Mount::default() };
        tools.set_type(MountType::Image);
        task.spec.container.mounts = vec![Mount { source: "data".to_owned(), ..Mount::default() }, tools];
        assert_eq!(mounted_images(&task, "host1").unwrap(), ["tools:web"]);
    }

    #[test]
    fn resource_limit_update_adds_and_removes_container_cpu_and_memory_limits() {
        let mut spec = TaskSpec::default();
        let none = to_container_limits(&spec);
        assert_eq!(compute_limits_update(&none, &spec), None);
        spec.resources.limits.memory_bytes = 64 << 20;
        spec.resources.limits.nano_cpus = 500_000_000;
        let added = compute_limits_update(&none, &spec).unwrap();
        assert_eq!(
            (added.cgroup.memory, added.nano_cpus, added.cgroup.pids),
            (Some(64 << 20), Some(500_000_000), None)
        );
        assert_eq!(compute_limits_update(&to_container_limits(&spec), &spec), None);
        let without_swap = to_container_limits(&spec);
        spec.resources.swap_bytes = Some(1 << 20);
        let swapping = compute_limits_update(&without_swap, &spec).unwrap().cgroup;
        assert_eq!((swapping.memory, swapping.memory_swap), (Some(64 << 20), Some(65 << 20)), "of both together");
        let removed = compute_limits_update(&to_container_limits(&spec), &TaskSpec::default()).unwrap();
        assert_eq!(
            (removed.cgroup.memory, removed.nano_cpus, removed.cgroup.cpu_quota),
            (Some(i64::MAX), None, Some(-1))
        );
        assert_eq!(removed.cgroup.memory_swap, Some(-1));
    }

    #[test]
    fn task_with_unassigned_network_gets_retryable_error() {
        assert!(container_config(&task(), "host1", |_| None).unwrap_err().is_retryable());
    }

    #[test]
    fn task_on_host_network_uses_host_network_mode() {
        let mut task = task();
        let network = NetworkAttachmentSpec { target: "host".into(), ..NetworkAttachmentSpec::default() };
        task.spec.networks = vec![network];
        assert_eq!(container_config(&task, "host1", known).unwrap().network, NetworkMode::Host);
    }
}
