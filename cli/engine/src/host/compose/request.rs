//! Converts a Compose service to a container create request, with Docker Compose's names and labels. No I/O.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use skep_compose::model::{Attachment, BlockRate, Condition, Port, Service};
use skep_compose::{Project, Warning};
use skep_net::interface_options::INTERFACE_OPTION;

use super::shared::{
    self, collect_device_requests, effective_resource_limits, invalid_project_error, to_device_mappings,
    to_docker_mount as to_mount, to_env_list, to_health_config, with_labels,
};
use super::{CONFIG_FILES, CONTAINER_NUMBER, DEPENDS_ON, ONE_OFF, PROJECT, SERVICE, VERSION, WORKING_DIRECTORY};
use crate::docker::create::{
    Config, CreateRequest, DeviceRequest, EndpointAddresses, EndpointSettings, HostConfig, LogConfig, NetworkingConfig,
    PortBinding, Resources, RestartPolicy, ThrottleDevice, Ulimit, WeightDevice,
};
use crate::docker::mount::{BindOptions, Mount};
use crate::docker::{Empty, Named};
use crate::error::Result;
use crate::host::containers::CreateContainer;

/// Unsupported keys of a Compose service, each with the reason or an alternative.
const UNSUPPORTED_KEYS: &[(&str, &str)] = &[
    ("credential_spec", "not supported: it applies only to Windows containers"),
    ("pre_start", "define it as a separate service and make this one depend on it"),
    ("provider", "not supported: a service must run containers; set `image` or `build` instead"),
    ("use_api_socket", "mount the socket of `skep api` as a volume"),
];

/// The `deploy` keys that have no effect on a single host.
const SWARM_ONLY_DEPLOY_KEYS: &[&[&str]] = &[
    &["endpoint_mode"],
    &["labels"],
    &["placement"],
    &["resources", "reservations", "cpus"],
    &["resources", "reservations", "generic_resources"],
    &["restart_policy", "delay"],
    &["restart_policy", "window"],
    &["rollback_config"],
    &["update_config"],
];

/// Keys of a secret or config that have no effect when it is only a file in a container.
const SWARM_ONLY_SECRET_KEYS: &[(&str, &str)] = &[
    ("driver", "the content comes from its file or variable"),
    ("driver_opts", "the content comes from its file or variable"),
    ("labels", "on one host, no object is stored that could have labels"),
    ("name", "on one host, no object is stored that could have a name"),
    ("template_driver", "the content is not expanded as a template"),
];

/// Existing containers, by service.
pub(super) type ContainersByService = BTreeMap<String, Vec<ContainerRef>>;

/// A container to which other services of the project may refer.
#[derive(Debug, Clone)]
pub(super) struct ContainerRef {
    pub(super) id: String,
    pub(super) name: String,
}

/// Identifies one of a service's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerInstance {
    /// A replica that `up` creates, numbered from 1.
    Number(u64),
    /// A one-off container that `run` creates.
    OneOff {
        /// Whether the one-off container publishes the service's ports.
        has_ports: bool,
    },
}

/// Rejects, or warns about, keys that are not supported on a single host.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], naming the line in the Compose file.
pub(super) fn validate_service(project: &Project, service_key: &str, warnings: &mut Vec<Warning>) -> Result<()> {
    let is_set = |field: &str| project.place(&["services", service_key, field]).is_some();
    if let Some((field, message)) = UNSUPPORTED_KEYS.iter().find(|(field, _)| is_set(field)) {
        return Err(invalid_project_error(project.key_error(&["services", service_key, field], message)));
    }
    let Some(service) = project.services.get(service_key) else { return Ok(()) };
    shared::validate_common_keys(project, service_key, service, warnings)?;
    check_protections(project, service_key, service)?;
    warn_ignored_keys(project, service_key, service, warnings);
    warn_swarm_only_keys(project, service_key, service, warnings);
    warnings.extend(super::extensions::ignored_key_warnings(project, service_key, service));
    Ok(())
}

/// Refuses the protections that a single host cannot give.
fn check_protections(project: &Project, service_key: &str, service: &Service) -> Result<()> {
    let refuse = |path: &[&str], message: &str| Err(invalid_project_error(project.key_error(path, message)));
    let mut binds = service.volumes.iter().filter_map(|volume| volume.bind.as_ref());
    if binds.any(|bind| bind.selinux.is_some() && (bind.recursive.is_some() || bind.create_host_path == Some(false))) {
        return refuse(
            &["services", service_key, "volumes"],
            "selinux cannot be combined with recursive or create_host_path",
        );
    }
    for name in service.volumes.iter().filter_map(|mount| mount.source.as_deref()) {
        if project.volumes.get(name).is_some_and(|volume| !volume.extensions.backup.is_empty()) {
            let message = "only a swarm makes these backups: use `skep stack deploy`, or move the key to a file that only the swarm gets";
            return refuse(&["volumes", name, skep_compose::extensions::KEY, "backup"], message);
        }
    }
    for (section, files, definitions) in
        [("secrets", &service.secrets, &project.secrets), ("configs", &service.configs, &project.configs)]
    {
        for file in files {
            let path = definitions.get(&file.source).and_then(|definition| definition.file.as_ref());
            let Some((path, mode)) = path.zip(file.mode) else { continue };
            if std::fs::metadata(path).is_ok_and(|status| status.mode() & !mode.0 & 0o006 != 0) {
                let message = format!(
                    "{path} is mounted with its own mode, which gives others more than {:o}: run chmod on it, or remove `mode`",
                    mode.0
                );
                return refuse(&["services", service_key, section], &message);
            }
        }
    }
    Ok(())
}

/// Warns about `deploy` keys that apply only in a swarm.
fn warn_swarm_only_keys(project: &Project, service_key: &str, service: &Service, warnings: &mut Vec<Warning>) {
    for fields in SWARM_ONLY_DEPLOY_KEYS {
        let path = [&["services", service_key, "deploy"][..], *fields].concat();
        if project.place(&path).is_some() {
            warnings.push(project.warning(&path, "only in a swarm: see `skep stack deploy`"));
        }
    }
    if service.restart.is_some() && service.deploy.as_ref().is_some_and(|deploy| deploy.restart_policy.is_some()) {
        let message = "only in a swarm: on one machine `restart` counts";
        warnings.push(project.warning(&["services", service_key, "deploy", "restart_policy"], message));
    }
    let mode = service.deploy.as_ref().and_then(|deploy| deploy.mode.as_deref());
    if mode.is_some_and(|mode| mode != "replicated") {
        let message = "only in a swarm: one machine has as many containers as `replicas` says";
        warnings.push(project.warning(&["services", service_key, "deploy", "mode"], message));
    }
}

/// Warns about the keys of a Compose service that are ignored.
fn warn_ignored_keys(project: &Project, service_key: &str, service: &Service, warnings: &mut Vec<Warning>) {
    for (field, is_set) in [("cpu_count", service.cpu_count.is_some()), ("cpu_percent", service.cpu_percent.is_some())]
    {
        if is_set {
            warnings.push(
                project.warning(&["services", service_key, field], "ignored: it applies only to Windows containers"),
            );
        }
    }
    for (section, files, definitions) in
        [("secrets", &service.secrets, &project.secrets), ("configs", &service.configs, &project.configs)]
    {
        for file in files {
            let Some(definition) = definitions.get(&file.source) else { continue };
            for (field, message) in SWARM_ONLY_SECRET_KEYS {
                let path = [section, file.source.as_str(), *field];
                if project.place(&path).is_some() {
                    warnings.push(project.warning(&path, format!("only in a swarm: {message}")));
                }
            }
            if definition.file.is_some() && (file.uid.is_some() || file.gid.is_some() || file.mode.is_some()) {
                let message = format!(
                    "uid, gid and mode of {} are ignored: the host file is bind-mounted with its own owner \
                         and mode",
                    file.source
                );
                warnings.push(project.warning(&["services", service_key, section], message));
            }
        }
    }
}

/// Builds the create request for one container of a service.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for a reference to a missing container, naming the line in the Compose file.
pub(super) fn to_create_container(
    project: &Project,
    service_key: &str,
    instance: ContainerInstance,
    existing_containers: &ContainersByService,
) -> Result<CreateContainer> {
    let service = project.services.get(service_key).cloned().unwrap_or_default();
    let name = match (instance, &service.container_name) {
        (ContainerInstance::Number(_), Some(name)) => Some(name.clone()),
        (ContainerInstance::Number(number), None) => Some(format!("{}-{service_key}-{number}", project.name)),
        (ContainerInstance::OneOff { .. }, _) => None,
    };
    let resolver = ServiceResolver { project, key: service_key, present: existing_containers };
    let (network_mode, endpoints) = resolve_network_endpoints(&resolver, &service, instance)?;
    let ports = match instance {
        // Publish no ports for the one-off container, because the service's regular containers already hold them.
        ContainerInstance::OneOff { has_ports: false } => &[][..],
        _ => &service.ports[..],
    };
    let mut exposed_ports = Named::default();
    for port in
        service.expose.iter().map(|port| with_default_protocol(port)).chain(ports.iter().map(format_port_and_protocol))
    {
        exposed_ports.set(&port, Empty {});
    }
    let body = CreateRequest {
        config: Config {
            hostname: service.hostname.clone().unwrap_or_default(),
            domainname: service.domainname.clone().unwrap_or_default(),
            user: service.user.clone().unwrap_or_default(),
            exposed_ports: Some(exposed_ports),
            tty: service.tty.unwrap_or_default(),
            open_stdin: service.stdin_open.unwrap_or_default(),
            env: Some(to_env_list(&service.environment)),
            cmd: service.command.clone(),
            image: shared::image_name_for_service(&project.name, service_key, &service),
            working_dir: service.working_dir.clone().unwrap_or_default(),
            entrypoint: service.entrypoint.clone(),
            mac_address: service.mac_address.clone(),
            labels: Some(build_container_labels(project, service_key, &service, instance)),
            stop_signal: service.stop_signal.clone(),
            stop_timeout: service.stop_grace_period.map(|time| time.0.div_euclid(1_000_000_000)),
            healthcheck: service.healthcheck.as_ref().map(to_health_config),
            ..Config::default()
        },
        host_config: Some(build_host_config(&resolver, &service, network_mode, ports)?),
        networking_config: Some(NetworkingConfig { endpoints_config: Some(endpoints) }),
        ..CreateRequest::default()
    };
    Ok(CreateContainer { name, platform: service.platform.clone(), body, ..CreateContainer::default() })
}

fn build_container_labels(
    project: &Project,
    service_key: &str,
    service: &Service,
    instance: ContainerInstance,
) -> BTreeMap<String, String> {
    let condition_name = |condition| match condition {
        Condition::Started => "service_started",
        Condition::Healthy => "service_healthy",
        Condition::Completed => "service_completed_successfully",
    };
    let dependencies = service.depends_on.iter();
    let dependencies = dependencies
        .map(|(name, dependency)| format!("{name}:{}:{}", condition_name(dependency.condition), dependency.restart));
    let (dependencies, directory) =
        (dependencies.collect::<Vec<_>>().join(","), project.directory.display().to_string());
    let files: Vec<String> = project.files.iter().map(|file| file.display().to_string()).collect();
    let files = files.join(",");
    let (replica_number, is_one_off) = match instance {
        ContainerInstance::Number(replica_number) => (replica_number.to_string(), "False"),
        ContainerInstance::OneOff { .. } => ("1".to_owned(), "True"),
    };
    let compose_labels = [
        (PROJECT, project.name.as_str()),
        (SERVICE, service_key),
        (CONTAINER_NUMBER, replica_number.as_str()),
        (ONE_OFF, is_one_off),
        (DEPENDS_ON, dependencies.as_str()),
        (WORKING_DIRECTORY, directory.as_str()),
        (CONFIG_FILES, files.as_str()),
        (VERSION, crate::VERSION),
    ];
    with_labels(&service.labels, compose_labels)
}

/// Resolves service references to containers.
struct ServiceResolver<'a> {
    project: &'a Project,
    key: &'a str,
    present: &'a ContainersByService,
}

impl ServiceResolver<'_> {
    /// The ID of a service's first container. An ID is used so that containers that share its resources are recreated
    /// with it.
    fn first_container_id(&self, field: &str, service: &str) -> Result<&str> {
        let first_container = self.present.get(service).and_then(|containers| containers.first());
        first_container.map(|container| container.id.as_str()).ok_or_else(|| {
            let message = format!("service {service} is referenced, but has no container");
            invalid_project_error(self.project.key_error(&["services", self.key, field], message))
        })
    }

    /// Translates `service:NAME` to Docker's `container:ID`.
    fn resolve_namespace_mode(&self, field: &str, mode: &Option<String>) -> Result<String> {
        match mode.as_deref() {
            Some(mode) => match mode.strip_prefix("service:") {
                Some(service) => Ok(format!("container:{}", self.first_container_id(field, service)?)),
                None => Ok(mode.to_owned()),
            },
            None => Ok(String::new()),
        }
    }

    fn resolve_volumes_from(&self, service: &Service) -> Result<Vec<String>> {
        let resolve_source = |text: &String| match text.strip_prefix("container:") {
            Some(container) => Ok(container.to_owned()),
            None => {
                let (service, mode) = text.split_once(':').unwrap_or((text, "rw"));
                Ok(format!("{}:{mode}", self.first_container_id("volumes_from", service)?))
            }
        };
        service.volumes_from.iter().map(resolve_source).collect()
    }

    /// Every container of each linked service, by what `identify` returns, with its link alias.
    fn resolve_links(&self, service: &Service, identify: fn(&ContainerRef) -> &str) -> Vec<String> {
        let service_links = service.links.iter().flat_map(|text| {
            let (linked_service, alias) = text.split_once(':').unwrap_or((text, text));
            let containers = self.present.get(linked_service).into_iter().flatten();
            containers.map(move |container| format!("{}:{alias}", identify(container)))
        });
        service_links.chain(service.external_links.iter().cloned()).collect()
    }
}

/// The network mode, which is the first network, and the endpoint settings for each network.
fn resolve_network_endpoints(
    resolver: &ServiceResolver<'_>,
    service: &Service,
    instance: ContainerInstance,
) -> Result<(String, Named<EndpointSettings>)> {
    if service.network_mode.is_some() {
        return Ok((resolver.resolve_namespace_mode("network_mode", &service.network_mode)?, Named::default()));
    }
    let mut attachments: Vec<(&str, Attachment)> = Vec::new();
    for (key, attachment) in &service.networks {
        if let Some(network) = resolver.project.networks.get(key) {
            attachments.push((&network.name, attachment.clone().unwrap_or_default()));
        }
    }
    attachments.sort_by_key(|(_, attachment)| std::cmp::Reverse(attachment.priority.unwrap_or_default()));
    let links = resolver.resolve_links(service, |container| &container.name);
    let to_endpoint = |(name, network_attachment): &(&str, Attachment)| {
        let mut aliases = network_attachment.aliases.clone();
        if matches!(instance, ContainerInstance::Number(_)) {
            aliases.push(resolver.key.to_owned());
        }
        let mut options = network_attachment.driver_opts.clone();
        options.extend(network_attachment.interface_name.clone().map(|name| (INTERFACE_OPTION.to_owned(), name)));
        let settings = EndpointSettings {
            ipam_config: Some(EndpointAddresses {
                ipv4_address: network_attachment.ipv4_address.clone(),
                ipv6_address: network_attachment.ipv6_address.clone(),
                link_local_ips: Some(network_attachment.link_local_ips.clone())
                    .filter(|addresses| !addresses.is_empty()),
            }),
            links: Some(links.clone()).filter(|links| !links.is_empty()),
            aliases: Some(aliases),
            mac_address: network_attachment.mac_address.clone().unwrap_or_default(),
            driver_opts: Some(options).filter(|options| !options.is_empty()),
            gw_priority: network_attachment.gw_priority,
            ..EndpointSettings::default()
        };
        ((*name).to_owned(), settings)
    };
    let mode = attachments.first().map_or("none", |(name, _)| *name).to_owned();
    Ok((mode, attachments.iter().map(to_endpoint).collect()))
}

fn build_host_config(
    resolver: &ServiceResolver<'_>,
    service: &Service,
    network_mode: String,
    ports: &[Port],
) -> Result<HostConfig> {
    let mut port_bindings: Named<Option<Vec<PortBinding>>> = Named::default();
    for port in ports {
        let binding = PortBinding {
            host_ip: port.host_ip.clone().unwrap_or_default(),
            host_port: port.published.clone().unwrap_or_default(),
        };
        port_bindings.entry(&format_port_and_protocol(port)).get_or_insert_default().push(binding);
    }
    let tmpfs = service.tmpfs.iter().map(|text| {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        (target.to_owned(), options.to_owned())
    });
    let logging = service.logging.clone().unwrap_or_default();
    let (binds, mounts) = build_binds_and_mounts(resolver.project, service);
    // A link on the default bridge is bound to one container, and the name may still be that of its predecessor.
    let legacy_links = (service.network_mode.as_deref() == Some("bridge"))
        .then(|| resolver.resolve_links(service, |container| &container.id));
    Ok(HostConfig {
        links: legacy_links.filter(|links| !links.is_empty()).map(Some),
        binds: Some(Some(binds)),
        log_config: LogConfig { kind: logging.driver.unwrap_or_default(), config: Some(logging.options) },
        network_mode,
        port_bindings: Some(port_bindings),
        restart_policy: to_restart_policy(service),
        volumes_from: Some(Some(resolver.resolve_volumes_from(service)?)),
        cap_add: Some(Some(service.cap_add.clone())),
        cap_drop: Some(Some(service.cap_drop.clone())),
        cgroupns_mode: service.cgroup.clone().unwrap_or_default(),
        dns: Some(Some(service.dns.clone())),
        dns_options: Some(Some(service.dns_opt.clone())),
        dns_search: Some(Some(service.dns_search.clone())),
        extra_hosts: Some(Some(service.extra_hosts.iter().map(|host| host.replacen('=', ":", 1)).collect())),
        group_add: Some(Some(service.group_add.clone())),
        ipc_mode: resolver.resolve_namespace_mode("ipc", &service.ipc)?,
        oom_score_adj: service.oom_score_adj,
        pid_mode: resolver.resolve_namespace_mode("pid", &service.pid)?,
        privileged: service.privileged.unwrap_or_default(),
        readonly_rootfs: service.read_only.unwrap_or_default(),
        security_opt: Some(Some(service.security_opt.clone())),
        storage_opt: Some(service.storage_opt.clone()).filter(|options| !options.is_empty()),
        tmpfs: Some(tmpfs.collect()),
        uts_mode: service.uts.clone().unwrap_or_default(),
        userns_mode: service.userns_mode.clone(),
        shm_size: service.shm_size.map(|size| size.0),
        sysctls: Some(service.sysctls.clone()),
        runtime: service.runtime.clone(),
        isolation: service.isolation.clone(),
        resources: to_docker_resources(service),
        mounts: Some(mounts),
        init: service.init.map(Some),
        annotations: Some(service.annotations.clone()).filter(|annotations| !annotations.is_empty()),
        ..HostConfig::default()
    })
}

/// Applies the default of `create_host_path`. It is no part of the fingerprint, because it has no effect on a container that exists.
pub(super) fn create_missing_bind_sources(project: &Project, service_key: &str, request: &mut CreateContainer) {
    let volumes = project.services.get(service_key).map_or(&[][..], |service| &service.volumes);
    for mount in request.body.host_config.iter_mut().flat_map(|host| &mut host.mounts).flatten() {
        let volume = volumes.iter().find(|volume| volume.target == mount.target);
        if let (Some(volume), Some(options)) = (volume, &mut mount.bind_options) {
            options.create_mountpoint = volume.bind.as_ref().and_then(|bind| bind.create_host_path).or(Some(true));
        }
    }
}

/// Converts a service's volumes, secrets and configs to `Binds` and `Mounts`. SELinux relabeling can only be requested in the `Binds` form.
fn build_binds_and_mounts(project: &Project, service: &Service) -> (Vec<String>, Vec<Mount>) {
    let (mut binds, mut mounts) = (Vec::new(), Vec::new());
    for mount_spec in &service.volumes {
        let bind = mount_spec.bind.clone().unwrap_or_default();
        match bind.selinux {
            Some(label) => {
                let read_only = mount_spec.read_only.then(|| "ro".to_owned());
                let options: Vec<String> = [Some(label), read_only, bind.propagation].into_iter().flatten().collect();
                let source = mount_spec.source.as_deref().unwrap_or_default();
                binds.push(format!("{source}:{}:{}", mount_spec.target, options.join(",")));
            }
            None => {
                let mut mount = to_mount(project, mount_spec, (PROJECT, project.name.as_str()));
                // A named volume is created before the containers that mount it, so the mount needs no labels or driver options.
                if let Some(options) = mount.volume_options.as_mut().filter(|_| mount_spec.source.is_some()) {
                    (options.labels, options.driver_config) = (None, None);
                }
                mounts.push(mount);
            }
        }
    }
    for (files, file_definitions, directory) in
        [(&service.secrets, &project.secrets, "/run/secrets/"), (&service.configs, &project.configs, "/")]
    {
        for file in files {
            if let Some(source) = file_definitions.get(&file.source).and_then(|definition| definition.file.clone()) {
                mounts.push(Mount {
                    kind: "bind".to_owned(),
                    source,
                    target: file_mount_target(file, directory),
                    read_only: Some(true),
                    bind_options: Some(BindOptions::default()),
                    ..Mount::default()
                });
            }
        }
    }
    (binds, mounts)
}

/// The path of a secret or config inside the container.
pub(super) fn file_mount_target(file: &skep_compose::model::FileMount, directory: &str) -> String {
    match file.target.as_deref() {
        Some(target) if target.starts_with('/') => target.to_owned(),
        target => format!("{directory}{}", target.unwrap_or(&file.source)),
    }
}

fn format_port_and_protocol(port: &Port) -> String {
    format!("{}/{}", port.target, port.protocol.as_deref().unwrap_or("tcp"))
}

fn with_default_protocol(port: &str) -> String {
    if port.contains('/') { port.to_owned() } else { format!("{port}/tcp") }
}

fn to_restart_policy(service: &Service) -> RestartPolicy {
    let deploy_policy = service.deploy.as_ref().and_then(|deploy| deploy.restart_policy.as_ref());
    match (&service.restart, deploy_policy) {
        (Some(policy), _) => {
            let (name, count) = policy.split_once(':').unwrap_or((policy, ""));
            RestartPolicy { name: name.to_owned(), maximum_retry_count: count.parse().unwrap_or_default() }
        }
        (None, Some(deploy_policy)) => {
            let count = u32::try_from(deploy_policy.max_attempts.unwrap_or_default()).unwrap_or(u32::MAX);
            let (name, maximum_retry_count) = match deploy_policy.condition.as_deref() {
                Some("none" | "no") => ("no", 0),
                Some("on-failure") => ("on-failure", count),
                None | Some("" | "any") => ("always", 0),
                Some(name) => (name, 0),
            };
            RestartPolicy { name: name.to_owned(), maximum_retry_count }
        }
        (None, None) => RestartPolicy::default(),
    }
}

fn to_docker_resources(service: &Service) -> Resources {
    let limits = effective_resource_limits(service);
    let reserved_resources =
        service.deploy.as_ref().and_then(|deploy| deploy.resources.reservations.clone()).unwrap_or_default();
    let to_device_request = |request: skep_compose::model::DeviceRequest| DeviceRequest {
        driver: request.driver.unwrap_or_default(),
        count: request.count.unwrap_or(if request.device_ids.is_empty() { -1 } else { 0 }),
        device_ids: Some(request.device_ids).filter(|ids| !ids.is_empty()),
        capabilities: Some(vec![request.capabilities]),
        options: Some(request.options),
    };
    let ulimits = service.ulimits.iter();
    let ulimits = ulimits.map(|(name, limit)| Ulimit { name: name.clone(), soft: limit.soft, hard: limit.hard });
    let blkio = service.blkio_config.clone().unwrap_or_default();
    let to_throttle_devices = |rates: Vec<BlockRate>| {
        let to_throttle_device = |rate: BlockRate| ThrottleDevice { path: rate.path, rate: rate.rate.0.unsigned_abs() };
        Some(Some(rates.into_iter().map(to_throttle_device).collect()))
    };
    let weight_devices = blkio.weight_device.into_iter();
    Resources {
        cpu_shares: service.cpu_shares,
        memory: limits.memory.map(|memory| memory.0),
        nano_cpus: limits.cpus.map(|cpus| cpus.0),
        cgroup_parent: service.cgroup_parent.clone(),
        blkio_weight: blkio.weight,
        blkio_weight_device: Some(Some(
            weight_devices.map(|device| WeightDevice { path: device.path, weight: device.weight }).collect(),
        )),
        blkio_device_read_bps: to_throttle_devices(blkio.device_read_bps),
        blkio_device_write_bps: to_throttle_devices(blkio.device_write_bps),
        blkio_device_read_iops: to_throttle_devices(blkio.device_read_iops),
        blkio_device_write_iops: to_throttle_devices(blkio.device_write_iops),
        cpu_period: service.cpu_period.map(|time| time.0),
        cpu_quota: service.cpu_quota.map(|time| time.0),
        cpu_realtime_period: service.cpu_rt_period.map(|time| time.0),
        cpu_realtime_runtime: service.cpu_rt_runtime.map(|time| time.0),
        cpuset_cpus: service.cpuset.clone(),
        devices: Some(Some(to_device_mappings(service))),
        device_cgroup_rules: Some(Some(service.device_cgroup_rules.clone())),
        device_requests: Some(Some(collect_device_requests(service).into_iter().map(to_device_request).collect())),
        memory_reservation: reserved_resources.memory.or(service.mem_reservation).map(|memory| memory.0),
        memory_swap: service.memswap_limit.map(|memory| memory.0),
        memory_swappiness: service.mem_swappiness.map(Some),
        oom_kill_disable: service.oom_kill_disable.map(Some),
        pids_limit: limits.pids.map(Some),
        ulimits: Some(Some(ulimits.collect())),
        ..Resources::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::host::compose::fixture::project;

    fn request_for(keys: &str, instance: ContainerInstance) -> Result<(Option<String>, Value)> {
        let text =
            format!("services:\n  db: {{image: db}}\n  web:\n    image: nginx\n    {}\n", keys.replace('\n', "\n    "));
        let present = ContainersByService::from([(
            "db".to_owned(),
            vec![ContainerRef { id: "1d".to_owned(), name: "app-db-1".to_owned() }],
        )]);
        let request = to_create_container(&project(&text), "web", instance, &present)?;
        Ok((request.name, serde_json::to_value(request.body).unwrap()))
    }

    #[test]
    fn compose_restart_conditions_map_to_container_restart_policies() {
        for (condition, policy) in [
            ("no", "no"),
            ("None", "no"),
            ("unless-stopped", "unless-stopped"),
            ("ON-FAILURE", "on-failure"),
            ("any", "always"),
            ("always", "always"),
        ] {
            let keys = format!("deploy: {{restart_policy: {{condition: '{condition}'}}}}");
            let (_, body) = request_for(&keys, ContainerInstance::Number(1)).unwrap();
            assert_eq!(body["HostConfig"]["RestartPolicy"]["Name"], policy, "{condition}");
        }
    }

    #[test]
    fn container_name_labels_and_network_match_docker_compose() {
        let (name, body) =
            request_for("depends_on: [db]\nports: [\"127.0.0.1:8080:80\"]", ContainerInstance::Number(2)).unwrap();
        assert_eq!(name.as_deref(), Some("app-web-2"));
        let labels = &body["Labels"];
        let values = ["project", "project.config_files", "service", "container-number", "oneoff", "depends_on"]
            .map(|label| labels[format!("com.docker.compose.{label}")].as_str().unwrap());
        assert_eq!(values, ["app", "/p/compose.yaml", "web", "2", "False", "db:service_started:false"]);
        assert_eq!(body["HostConfig"]["NetworkMode"], "app_default");
        assert_eq!(body["NetworkingConfig"]["EndpointsConfig"]["app_default"]["Aliases"], json!(["web"]));
        let binding = json!([{"HostIp": "127.0.0.1", "HostPort": "8080"}]);
        assert_eq!(body["HostConfig"]["PortBindings"]["80/tcp"], binding);
        let (name, body) = request_for("ports: [\"80:80\"]", ContainerInstance::OneOff { has_ports: false }).unwrap();
        assert_eq!((name, &body["HostConfig"]["PortBindings"]), (None, &json!({})), "its service has them");
        let (_, body) = request_for("ports: [\"80:80\"]", ContainerInstance::OneOff { has_ports: true }).unwrap();
        assert_eq!(body["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"], "80");
    }

    #[test]
    fn compose_interface_name_becomes_endpoint_driver_option() {
        let (_, body) =
            request_for("networks: {default: {interface_name: lan}}", ContainerInstance::Number(1)).unwrap();
        let endpoint = &body["NetworkingConfig"]["EndpointsConfig"]["app_default"];
        assert_eq!(endpoint["DriverOpts"], json!({"com.docker.network.endpoint.ifname": "lan"}));
    }

    #[test]
    fn ignored_or_unsupported_compose_keys_are_reported_with_line() {
        let text = "services:\n  web:\n    image: a\n    \
                    cpu_percent: 5\n    deploy: {restart_policy: {delay: 5s}}\n    secrets: [{source: s, mode: 0400}]\nsecrets:\n  s:\n    file: ./s\n    \
                    template_driver: golang\n";
        let mut warnings = Vec::new();
        validate_service(&project(text), "web", &mut warnings).unwrap();
        let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        for expected in [
            "/p/compose.yaml:4: services.web.cpu_percent: ",
            "/p/compose.yaml:5: services.web.deploy.restart_policy.delay: ",
            "/p/compose.yaml:10: secrets.s.template_driver: ",
            "/p/compose.yaml:6: services.web.secrets: ",
        ] {
            assert!(warnings.iter().any(|warning| warning.starts_with(expected)), "{expected}: {warnings:?}");
        }
        for (field, value) in [
            ("restart", "on-failure:x"),
            ("volumes", "[{type: npipe, source: a, target: /a}]"),
            ("use_api_socket", "true"),
            ("provider", "{type: model}"),
        ] {
            let text = format!("services:\n  web:\n    image: a\n    {field}: {value}\n");
            let error = validate_service(&project(&text), "web", &mut Vec::new()).unwrap_err().to_string();
            assert!(error.starts_with(&format!("/p/compose.yaml:4: services.web.{field}: ")), "{error}");
        }
    }

    #[test]
    fn compose_service_settings_reach_container_host_config() {
        let keys = "init: true\ncap_add: [NET_ADMIN]\nsysctls: {net.core.somaxconn: 5}\nulimits: {nofile: 5}\n\
                    devices: [\"/dev/fuse:/dev/f:r\"]\ngpus: all";
        let (_, body) = request_for(keys, ContainerInstance::Number(1)).unwrap();
        let host = &body["HostConfig"];
        let lists = [&host["CapAdd"], &host["Ulimits"], &host["DeviceRequests"][0]["Capabilities"]];
        assert_eq!(
            lists,
            [&json!(["NET_ADMIN"]), &json!([{"Name": "nofile", "Soft": 5, "Hard": 5}]), &json!([["gpu"]])]
        );
        assert_eq!((&host["Init"], &host["Sysctls"]), (&json!(true), &json!({"net.core.somaxconn": "5"})));
        assert_eq!(host["Devices"][0]["PathInContainer"], "/dev/f");
    }

    #[test]
    fn compose_network_priority_and_static_address_are_applied() {
        let text = "services:\n  web:\n    image: a\n    networks: {a: {priority: 1}, b: {priority: 2, ipv4_address: 10.0.0.5}}\n\
                    networks: {a: {}, b: {external: true}}\n";
        let request =
            to_create_container(&project(text), "web", ContainerInstance::Number(1), &ContainersByService::new())
                .unwrap();
        let body = serde_json::to_value(request.body).unwrap();
        assert_eq!(body["HostConfig"]["NetworkMode"], "b");
        let endpoints = &body["NetworkingConfig"]["EndpointsConfig"];
        assert_eq!(endpoints["b"]["IPAMConfig"]["IPv4Address"], "10.0.0.5");
        assert!(endpoints["app_a"].is_object());
    }

    #[test]
    fn compose_selinux_bind_option_and_cpu_rt_runtime_reach_host_config() {
        let (_, body) =
            request_for("volumes: [\"/a:/b:Z,ro,rslave\"]\ncpu_rt_runtime: 400ms", ContainerInstance::Number(1))
                .unwrap();
        assert_eq!(body["HostConfig"]["Binds"], json!(["/a:/b:Z,ro,rslave"]));
        assert_eq!(body["HostConfig"]["CpuRealtimeRuntime"], 400_000);
    }

    #[test]
    fn compose_links_volumes_from_and_pid_resolve_to_service_containers() {
        let keys = "links: [\"db:mysql\"]\nvolumes_from: [\"db:ro\"]\npid: service:db";
        let (_, body) = request_for(keys, ContainerInstance::Number(1)).unwrap();
        let host = &body["HostConfig"];
        assert_eq!((&host["VolumesFrom"], &host["PidMode"]), (&json!(["1d:ro"]), &json!("container:1d")));
        let links = &body["NetworkingConfig"]["EndpointsConfig"]["app_default"]["Links"];
        assert_eq!(*links, json!(["app-db-1:mysql"]));
    }
}
