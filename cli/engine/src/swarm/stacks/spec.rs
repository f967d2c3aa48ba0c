//! Converts a Compose service to a swarm service specification, with Docker's names and labels. No I/O.

use std::collections::BTreeSet;

use skep_cluster_model::PREDEFINED_NETWORKS;
use skep_common::names::capabilities;
use skep_compose::model::{self, Condition, FileMount, Port, Service, UpdateConfig as Update};
use skep_compose::{Project, Warning};
use skep_image::Platform;

use super::unsupported_keys::check_unsupported_keys;
use super::{IMAGE, NAMESPACE, devices, names};
use crate::docker::Empty;
use crate::docker::mount::{Driver, Mount};
use crate::docker::service::{
    Amounts, ContainerSpec, Dependency, DiscreteResource, DnsConfig, EndpointSpec, FileReference, FileTarget,
    GenericResource, Hook, Mode, NetworkAttachmentConfig, Placement, PortConfig, Preference, Ratio, Replicated,
    ReplicatedJob, ResourceRequirements, RestartPolicy, ServiceSpec, Spread, TaskSpec, Ulimit, UpdateConfig,
};
use crate::error::Result;
use crate::host::compose::shared::{
    self, DEFAULT_FILE_MODE, desired_replica_count, effective_resource_limits, invalid_project_error, to_docker_mount,
    to_env_list, to_health_config, to_hosts_file_line, with_labels,
};
use crate::swarm::services::drop_ignored_settings;

/// The references between the services of a Compose file, collected once so that converting all services takes linear time.
pub(super) struct References<'a> {
    /// The services whose completion another service waits for.
    awaited: BTreeSet<&'a str>,
    /// The services that another service links to.
    linked: BTreeSet<&'a str>,
}

impl<'a> References<'a> {
    pub(super) fn collect(project: &'a Project) -> Self {
        let dependencies = project.services.values().flat_map(|service| &service.depends_on);
        let completion_dependencies =
            dependencies.filter(|(_, dependency)| dependency.condition == Condition::Completed);
        Self {
            awaited: completion_dependencies.map(|(key, _)| key.as_str()).collect(),
            linked: project.services.values().flat_map(names::parse_service_links).map(|(key, _)| key).collect(),
        }
    }
}

/// Whether a service is deployed as a job.
pub(super) fn is_job(compose_project: &Project, references: &References<'_>, key: &str, service: &Service) -> bool {
    to_service_mode(compose_project, key, service, references.awaited.contains(key)).is_ok_and(|mode| mode.is_job())
}

/// Converts a Compose service to a service specification.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the line of the setting that a swarm does not support.
pub(super) fn to_service_spec(
    project: &Project,
    service_references: &References<'_>,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) -> Result<ServiceSpec> {
    check_unsupported_keys(project, service_key, service, warnings)?;
    let deploy_section = service.deploy.clone().unwrap_or_default();
    let image = image_name(project, service_key, service);
    let namespace = (NAMESPACE, project.name.as_str());
    let qualify_name = |service_key: &str| format!("{}_{service_key}", project.name);
    let dependencies = service.depends_on.iter().map(|(dependency_key, dependency)| Dependency {
        service: qualify_name(dependency_key),
        condition: Some(condition_name(dependency.condition).to_owned()),
    });
    let mode = to_service_mode(project, service_key, service, service_references.awaited.contains(service_key))?;
    let mut spec = ServiceSpec {
        name: Some(qualify_name(service_key)),
        labels: Some(with_labels(&deploy_section.labels, [namespace, (IMAGE, image.as_str())])),
        task_template: TaskSpec {
            container_spec: Some(to_container_spec(project, service_key, service)?),
            resources: Some(to_resource_requirements(service)),
            restart_policy: to_restart_policy(service),
            placement: Some(to_placement(project, service_key, service, &deploy_section.placement)?),
            networks: Some(to_network_attachments(
                project,
                service_key,
                service,
                service_references.linked.contains(service_key),
            )?),
            log_driver: service
                .logging
                .as_ref()
                .map(|logging| Driver { name: logging.driver.clone(), options: Some(logging.options.clone()) }),
            ..TaskSpec::default()
        },
        mode,
        update_config: deploy_section.update_config.as_ref().map(to_update_config).transpose()?,
        rollback_config: deploy_section.rollback_config.as_ref().map(to_update_config).transpose()?,
        endpoint_spec: Some(EndpointSpec {
            mode: deploy_section.endpoint_mode.clone(),
            ports: Some(to_published_ports(project, service_key, service, warnings)?),
            ..EndpointSpec::default()
        }),
        after: Some(dependencies.collect()),
        ..ServiceSpec::default()
    };
    if let (Some(update), Some(rollback)) = (&spec.update_config, &mut spec.rollback_config) {
        rollback.order = rollback.order.take().or(update.order.clone());
    }
    for message in drop_ignored_settings(&mut spec) {
        warnings.push(project.warning(&["services", service_key, "deploy"], message));
    }
    Ok(spec)
}

/// The image name. A build-only service uses the name that `compose build` assigns when no project name is given.
pub(super) fn image_name(project: &Project, service_key: &str, service: &Service) -> String {
    shared::image_name_for_service(&project.usual_name, service_key, service)
}

fn to_container_spec(project: &Project, service_key: &str, service: &Service) -> Result<ContainerSpec> {
    let validate_namespace_mode = |field: &str, mode: &Option<String>| match mode.as_deref() {
        Some(mode) if mode.starts_with("service:") || mode.starts_with("container:") => {
            let message = "tasks may be on different nodes, and share nothing with others";
            Err(invalid_project_error(project.key_error(&["services", service_key, field], message)))
        }
        mode => Ok(Some(mode.unwrap_or_default().to_owned())),
    };
    let to_ulimit = |(name, limit): (&String, &model::Ulimit)| Ulimit {
        name: Some(name.clone()),
        hard: Some(limit.hard),
        soft: Some(limit.soft),
    };
    let mounts =
        service.volumes.iter().map(|volume| to_docker_mount(project, volume, (NAMESPACE, project.name.as_str())));
    let mounts = mounts
        .chain(service.tmpfs.iter().map(|text| parse_tmpfs(project, service_key, text)).collect::<Result<Vec<_>>>()?)
        .collect();
    let mut labels = with_labels(&service.labels, [(NAMESPACE, project.name.as_str())]);
    labels.extend(service.volumes.iter().filter_map(to_relabel_label));
    Ok(ContainerSpec {
        image: Some(image_name(project, service_key, service)),
        labels: Some(labels),
        command: service.entrypoint.clone(),
        args: service.command.clone(),
        hostname: service.hostname.clone(),
        env: Some(to_env_list(&service.environment)),
        dir: service.working_dir.clone(),
        user: service.user.clone(),
        groups: Some(service.group_add.clone()),
        init: service.init,
        stop_signal: service.stop_signal.clone(),
        tty: service.tty,
        open_stdin: service.stdin_open,
        read_only: service.read_only,
        mounts: Some(mounts),
        stop_grace_period: service.stop_grace_period.map(|time| time.0),
        healthcheck: service.healthcheck.as_ref().map(to_health_config),
        hosts: Some(service.extra_hosts.iter().map(|text| to_hosts_file_line(text)).collect()),
        dns_config: Some(DnsConfig {
            nameservers: Some(service.dns.clone()),
            search: Some(service.dns_search.clone()),
            options: Some(service.dns_opt.clone()),
        }),
        secrets: Some(service.secrets.iter().map(|file| to_secret_reference(project, file)).collect()),
        configs: Some(service.configs.iter().map(|file| to_config_reference(project, file)).collect()),
        isolation: service.isolation.clone(),
        sysctls: Some(service.sysctls.clone()),
        capability_add: Some(capabilities(&service.cap_add)),
        capability_drop: Some(capabilities(&service.cap_drop)),
        ulimits: Some(service.ulimits.iter().map(to_ulimit).collect()),
        oom_score_adj: service.oom_score_adj.map(i64::from),
        // Always set the skep-specific fields below, even if the Compose file omits them. A service update keeps the old value of any such
        // field that is unset.
        privileged: Some(service.privileged.unwrap_or_default()),
        devices: Some(devices::to_device_mappings(project, service_key, service)?),
        pid_mode: validate_namespace_mode("pid", &service.pid)?,
        ipc_mode: validate_namespace_mode("ipc", &service.ipc)?,
        userns_mode: Some(service.userns_mode.clone().unwrap_or_default()),
        shm_size: Some(service.shm_size.unwrap_or_default().0),
        security_opt: Some(service.security_opt.clone()),
        post_start: Some(service.post_start.iter().map(to_docker_hook).collect()),
        pre_stop: Some(service.pre_stop.iter().map(to_docker_hook).collect()),
        ..ContainerSpec::default()
    })
}

fn to_relabel_label(mount: &model::Mount) -> Option<(String, String)> {
    let option = mount.bind.as_ref().filter(|_| mount.r#type == "bind")?.selinux.clone()?;
    Some((skep_worker::mount::relabel::label_key(mount.source.as_ref()?), option))
}

fn to_docker_hook(hook: &model::Hook) -> Hook {
    Hook {
        cmd: hook.command.clone(),
        env: to_env_list(&hook.environment),
        user: hook.user.clone().unwrap_or_default(),
        working_dir: hook.working_dir.clone().unwrap_or_default(),
        privileged: hook.privileged,
    }
}

/// Parses `PATH[:OPTIONS]`. Tasks support `size` and `mode`, and options that restate the defaults. Any other
/// is refused, because without the mount its files would go to the disk.
fn parse_tmpfs(project: &Project, service_key: &str, text: &str) -> Result<Mount> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut tmpfs_options = model::Tmpfs::default();
    let is_default_option = |option: &&str| matches!(*option, "" | "rw" | "noexec" | "nosuid" | "nodev");
    for option in options.split(',').filter(|option| !is_default_option(option)) {
        let parse_result = match option.split_once('=') {
            Some(("size", size)) => skep_common::human::parse_binary_size(size).ok().map(|size| {
                tmpfs_options.size = Some(skep_compose::values::Bytes(size));
            }),
            Some(("mode", mode)) => u32::from_str_radix(mode, 8).ok().map(|mode| {
                tmpfs_options.mode = Some(skep_compose::values::FileMode(mode));
            }),
            _ => None,
        };
        if parse_result.is_none() {
            let message =
                format!("a service's tmpfs takes only size and mode: remove the option {option:?} of {target}");
            return Err(invalid_project_error(project.key_error(&["services", service_key, "tmpfs"], message)));
        }
    }
    let (mount_type, target) = ("tmpfs".to_owned(), target.to_owned());
    let mount = model::Mount { r#type: mount_type, target, tmpfs: Some(tmpfs_options), ..model::Mount::default() };
    Ok(to_docker_mount(project, &mount, (NAMESPACE, project.name.as_str())))
}

/// Builds the file target of a secret or config with all fields as `inspect` will report them, so that changes can be detected.
fn to_file_target(file: &FileMount, target: &str) -> FileTarget {
    FileTarget {
        name: Some(file.target.clone().unwrap_or_else(|| target.to_owned())),
        uid: Some(file.uid.clone().unwrap_or_else(|| "0".to_owned())),
        gid: Some(file.gid.clone().unwrap_or_else(|| "0".to_owned())),
        mode: Some(file.mode.map_or(DEFAULT_FILE_MODE, |mode| mode.0)),
    }
}

fn to_secret_reference(project: &Project, file: &FileMount) -> FileReference {
    FileReference {
        file: Some(to_file_target(file, &file.source)),
        secret_name: project.secrets.get(&file.source).map(|secret| secret.name.clone()),
        ..FileReference::default()
    }
}

fn to_config_reference(project: &Project, file: &FileMount) -> FileReference {
    FileReference {
        file: Some(to_file_target(file, &format!("/{}", file.source))),
        config_name: project.configs.get(&file.source).map(|config| config.name.clone()),
        ..FileReference::default()
    }
}

fn condition_name(condition: Condition) -> &'static str {
    match condition {
        Condition::Started => "started",
        Condition::Healthy => "healthy",
        Condition::Completed => "completed",
    }
}

/// The service's mode and task count. A service with a schedule, or whose completion others await, is a job by default.
fn to_service_mode(
    project: &Project,
    service_key: &str,
    service: &Service,
    is_completion_awaited: bool,
) -> Result<Mode> {
    let count = desired_replica_count(service);
    let requested_mode = service.deploy.as_ref().and_then(|deploy| deploy.mode.as_deref());
    let default_mode =
        if is_completion_awaited || service.extensions.cron.is_some() { "replicated-job" } else { "replicated" };
    match requested_mode.unwrap_or(default_mode) {
        "replicated" => Ok(Mode { replicated: Some(Replicated { replicas: Some(count) }), ..Mode::default() }),
        "replicated-job" => {
            let job = ReplicatedJob { max_concurrent: Some(count), total_completions: Some(count) };
            Ok(Mode { replicated_job: Some(job), ..Mode::default() })
        }
        "global" => Ok(Mode { global: Some(Empty {}), ..Mode::default() }),
        "global-job" => Ok(Mode { global_job: Some(Empty {}), ..Mode::default() }),
        unknown_mode => {
            let message =
                format!("unknown mode {unknown_mode:?}: use replicated, global, replicated-job or global-job");
            Err(invalid_project_error(project.key_error(&["services", service_key, "deploy", "mode"], message)))
        }
    }
}

fn to_resource_requirements(service: &Service) -> ResourceRequirements {
    let limits = effective_resource_limits(service);
    let resource_reservations =
        service.deploy.as_ref().and_then(|deploy| deploy.resources.reservations.clone()).unwrap_or_default();
    let discrete_resources =
        resource_reservations.generic_resources.iter().filter_map(|resource| resource.discrete_resource_spec.as_ref());
    let discrete_resources: Vec<GenericResource> = discrete_resources
        .map(|resource| (resource.kind.clone(), resource.value))
        .chain(devices::count_gpus(service))
        .map(|(kind, count)| GenericResource {
            discrete_resource_spec: Some(DiscreteResource { kind: Some(kind), value: Some(count) }),
            named_resource_spec: None,
        })
        .collect();
    ResourceRequirements {
        limits: Some(Amounts {
            nano_cpus: limits.cpus.map(|cpus| cpus.0),
            memory_bytes: limits.memory.map(|memory| memory.0),
            pids: limits.pids,
            ..Amounts::default()
        }),
        reservations: Some(Amounts {
            nano_cpus: resource_reservations.cpus.map(|cpus| cpus.0),
            memory_bytes: resource_reservations.memory.or(service.mem_reservation).map(|memory| memory.0),
            generic_resources: Some(discrete_resources).filter(|discrete_resources| !discrete_resources.is_empty()),
            ..Amounts::default()
        }),
        // Unlike Compose's `memswap_limit`, `swap_bytes` counts only swap.
        swap_bytes: service
            .memswap_limit
            .zip(limits.memory)
            .map(|(memory_and_swap, memory)| (memory_and_swap.0 - memory.0).max(-1)),
        // Send a swappiness of -1 explicitly: an omitted value would stay unchanged on update.
        memory_swappiness: Some(service.mem_swappiness.unwrap_or(-1)),
    }
}

/// The restart policy from `deploy`, or else from the single-host `restart` key.
fn to_restart_policy(service: &Service) -> Option<RestartPolicy> {
    if let Some(policy) = service.deploy.as_ref().and_then(|deploy| deploy.restart_policy.as_ref()) {
        return Some(RestartPolicy {
            condition: policy.condition.as_deref().map(|condition_name| {
                match condition_name {
                    "no" => "none",
                    "always" | "unless-stopped" => "any",
                    other_condition => other_condition,
                }
                .to_owned()
            }),
            delay: policy.delay.map(|time| time.0),
            max_attempts: policy.max_attempts,
            window: policy.window.map(|time| time.0),
            max_delay: None,
        });
    }
    let policy_name = service.restart.as_deref()?;
    let (policy_name, count) = policy_name.split_once(':').unwrap_or((policy_name, ""));
    let restart_condition = match policy_name {
        "always" | "unless-stopped" => "any",
        "on-failure" => "on-failure",
        _ => "none",
    };
    Some(RestartPolicy {
        condition: Some(restart_condition.to_owned()),
        max_attempts: count.parse().ok(),
        ..RestartPolicy::default()
    })
}

/// Converts a service's placement rules. The Compose `platform` becomes a constraint, because the image's own platform comes from the
/// registry and changes with the image.
fn to_placement(
    project: &Project,
    service_key: &str,
    service: &Service,
    placement: &model::Placement,
) -> Result<Placement> {
    let mut constraints = placement.constraints.clone();
    if let Some(text) = service.platform.as_deref().filter(|text| !text.is_empty()) {
        let platform = text.parse::<Platform>();
        let platform = platform
            .map_err(|error| invalid_project_error(project.key_error(&["services", service_key, "platform"], error)))?;
        constraints.push(format!("node.platform.os=={}", platform.os));
        constraints.push(format!("node.platform.arch=={}", platform.architecture));
    }
    let to_preference = |preference: &model::Preference| Preference {
        spread: Some(Spread { spread_descriptor: preference.spread.clone() }),
        affinity: None,
    };
    Ok(Placement {
        constraints: Some(constraints),
        preferences: Some(placement.preferences.iter().map(to_preference).collect()),
        max_replicas: placement.max_replicas_per_node,
        platforms: None,
    })
}

fn to_update_config(update: &Update) -> Result<UpdateConfig> {
    Ok(UpdateConfig {
        parallelism: update.parallelism,
        delay: update.delay.map(|time| time.0),
        failure_action: update.failure_action.clone(),
        monitor: update.monitor.map(|time| time.0),
        max_failure_ratio: update.max_failure_ratio.map(Ratio::try_from).transpose()?,
        order: update.order.clone(),
        ..UpdateConfig::default()
    })
}

fn to_network_attachments(
    project: &Project,
    service_key: &str,
    service: &Service,
    is_link_target: bool,
) -> Result<Vec<NetworkAttachmentConfig>> {
    if let Some(mode) = &service.network_mode {
        if !PREDEFINED_NETWORKS.contains(&mode.as_str()) {
            let message = "tasks may be on different nodes: use networks";
            return Err(invalid_project_error(project.key_error(&["services", service_key, "network_mode"], message)));
        }
        return Ok(vec![NetworkAttachmentConfig { target: Some(mode.clone()), ..NetworkAttachmentConfig::default() }]);
    }
    let mut attachments = Vec::new();
    for (network_key, attachment) in &service.networks {
        let attachment_options = attachment.clone().unwrap_or_default();
        let per_container_keys = [
            ("ipv6_address", attachment_options.ipv6_address.is_some()),
            ("mac_address", attachment_options.mac_address.is_some()),
            ("link_local_ips", !attachment_options.link_local_ips.is_empty()),
            ("interface_name", attachment_options.interface_name.is_some()),
        ];
        if let Some((field, _)) = per_container_keys.iter().find(|(_, is_set)| *is_set) {
            let message =
                "tasks get their addresses from the swarm: reach the service by its name, or by an ipv4_address";
            return Err(invalid_project_error(
                project.key_error(&["services", service_key, "networks", network_key, field], message),
            ));
        }
        let Some(network) = project.networks.get(network_key) else { continue };
        let is_user_defined = !PREDEFINED_NETWORKS.contains(&network.name.as_str());
        attachments.push(NetworkAttachmentConfig {
            target: Some(network.name.clone()),
            aliases: is_user_defined.then(|| {
                if is_link_target {
                    names::service_aliases_on_network(project, service_key, network_key)
                } else {
                    names::aliases_without_links(service_key, service, network_key)
                }
            }),
            driver_opts: Some(attachment_options.driver_opts).filter(|options| !options.is_empty()),
            virtual_address: Some(attachment_options.ipv4_address.unwrap_or_default()),
        });
    }
    Ok(attachments)
}

/// As in `docker stack`, a range publishes each of its ports, and a later file replaces what an earlier one publishes at a port.
fn to_published_ports(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) -> Result<Vec<PortConfig>> {
    let (mut ports, path) = (Vec::<PortConfig>::new(), ["services", service_key, "ports"]);
    for port in &service.ports {
        let Some(text) = port.published.as_deref().filter(|text| !text.is_empty()) else {
            ports.push(to_port_config(port, None));
            continue;
        };
        let invalid_port_error = || {
            invalid_project_error(
                project.key_error(&path, format!("published port {text:?} is neither a port nor a range")),
            )
        };
        let (first_port, last_port) = skep_common::port::parse_range(text).ok_or_else(invalid_port_error)?;
        for new_port in (first_port..=last_port).map(|number| to_port_config(port, Some(number.into()))) {
            let binding_key =
                |it: &PortConfig| (it.published_port, it.protocol.clone().unwrap_or("tcp".into()), it.host_ip.clone());
            let may_override_port = project.files.len() > 1 && first_port > 0;
            match ports.iter_mut().filter(|_| may_override_port).find(|existing_port| {
                existing_port.published_port == new_port.published_port
                    && binding_key(existing_port) == binding_key(&new_port)
            }) {
                Some(existing_port) => {
                    warnings
                        .push(project.warning(&path, format!("port {text} is published twice: the last entry counts")));
                    *existing_port = new_port;
                }
                None => ports.push(new_port),
            }
        }
    }
    Ok(ports)
}

fn to_port_config(port: &Port, published_port: Option<u32>) -> PortConfig {
    PortConfig {
        name: port.name.clone(),
        protocol: port.protocol.clone(),
        target_port: Some(u32::from(port.target)),
        published_port,
        publish_mode: Some(port.mode.clone().unwrap_or_else(|| "ingress".to_owned())),
        host_ip: Some(port.host_ip.clone().unwrap_or_default()),
        source: port.extensions.source.clone(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::host::compose::fixture::project;

    fn spec_and_warnings(keys: &str) -> Result<(Value, Vec<String>)> {
        let project = project(&format!("services:\n  web:\n    image: nginx\n    {}\n", keys.replace('\n', "\n    ")));
        let mut warnings = Vec::new();
        let spec =
            to_service_spec(&project, &References::collect(&project), "web", &project.services["web"], &mut warnings)?;
        Ok((serde_json::to_value(spec).unwrap(), warnings.iter().map(ToString::to_string).collect()))
    }

    #[test]
    fn stack_service_name_and_labels_match_docker() {
        let (spec, warnings) =
            spec_and_warnings("labels: {a: b}\ndeploy: {labels: {c: d}, replicas: 2}\nports: [\"8080:80\"]").unwrap();
        assert_eq!(spec["Name"], "app_web");
        let labels = json!({"c": "d", "com.docker.stack.image": "nginx", "com.docker.stack.namespace": "app"});
        assert_eq!(spec["Labels"], labels);
        let container = &spec["TaskTemplate"]["ContainerSpec"];
        assert_eq!(container["Labels"], json!({"a": "b", "com.docker.stack.namespace": "app"}));
        assert_eq!(spec["Mode"], json!({"Replicated": {"Replicas": 2}}));
        let network = json!([{"Target": "app_default", "Aliases": ["web"], "VirtualAddress": ""}]);
        assert_eq!(spec["TaskTemplate"]["Networks"], network);
        assert_eq!(spec["EndpointSpec"]["Ports"][0]["PublishedPort"], 8080);
        assert!(warnings.is_empty());
    }

    #[test]
    fn compose_service_settings_reach_task_template() {
        let keys = "init: true\ncap_add: [NET_ADMIN]\nsysctls: {net.core.somaxconn: 5}\nulimits: {nofile: 5}\n\
                    devices: [\"/dev/fuse:/dev/f:r\"]\nscale: 3\nmem_limit: 64m";
        let (spec, warnings) = spec_and_warnings(keys).unwrap();
        let container = &spec["TaskTemplate"]["ContainerSpec"];
        let lists = [&container["CapabilityAdd"], &container["Ulimits"]];
        assert_eq!(lists, [&json!(["CAP_NET_ADMIN"]), &json!([{"Name": "nofile", "Soft": 5, "Hard": 5}])]);
        assert_eq!((&container["Init"], &container["Sysctls"]), (&json!(true), &json!({"net.core.somaxconn": "5"})));
        assert_eq!(container["Devices"][0]["PathInContainer"], "/dev/f");
        assert_eq!(spec["TaskTemplate"]["Resources"]["Limits"]["MemoryBytes"], 64 << 20);
        assert_eq!((&spec["Mode"], warnings.len()), (&json!({"Replicated": {"Replicas": 3}}), 0));
    }

    #[test]
    fn overridden_stack_service_keys_produce_warnings() {
        for (keys, expected) in [
            ("scale: 2\ndeploy: {replicas: 3}", "services.web.deploy.replicas: ignored: scale has"),
            ("mem_limit: 1g\ndeploy: {resources: {limits: {memory: 2g}}}", "services.web.mem_limit: ignored"),
            ("deploy: {mode: global, replicas: 3}", "services.web.deploy.replicas: it is left out: each node"),
            ("restart: always\ndeploy: {restart_policy: {condition: none}}", "services.web.restart: not in a swarm"),
        ] {
            let (_, warnings) = spec_and_warnings(keys).unwrap();
            assert!(matches!(&warnings[..], [only] if only.to_string().contains(expected)), "{keys}: {warnings:?}");
        }
        assert!(spec_and_warnings("scale: 2\ndeploy: {replicas: 2}").unwrap().1.is_empty());
    }

    #[test]
    fn compose_keys_unsupported_in_swarm_are_reported_with_line() {
        for (keys, expected) in [
            ("tmpfs: \"/tmp:nosuid,exec\"", "services.web.tmpfs: a service's tmpfs takes only size and mode"),
            ("runtime: runsc", "services.web.runtime: tasks use skep's own runtime"),
            ("cpu_quota: 5000", "services.web.cpu_quota: tasks would have no limit"),
            ("volumes_from: [\"container:x\"]", "services.web.volumes_from: tasks may be on different nodes"),
            ("network_mode: \"container:x\"", "services.web.network_mode: tasks may be on different nodes"),
            ("platform: arm", "services.web.platform: invalid platform \"arm\""),
            ("networks: {default: {ipv6_address: \"fd::1\"}}", "services.web.networks.default.ipv6_address: tasks get"),
            ("restart: sometimes", "services.web.restart: \"sometimes\" is not one of"),
            ("use_api_socket: true", "services.web.use_api_socket: mount /var/run/docker.sock"),
            ("provider: {type: model}", "services.web.provider: a service must run containers"),
        ] {
            let error = spec_and_warnings(keys).map(drop).unwrap_err().to_string();
            assert!(error.starts_with("/p/compose.yaml:4: ") && error.contains(expected), "{error}");
        }
        let (_, warnings) = spec_and_warnings("container_name: mine\nbuild: .").unwrap();
        let message =
            "/p/compose.yaml:4: services.web.container_name: not in a swarm: tasks are called after their service";
        assert!(warnings.len() == 2 && warnings[0].starts_with(message), "{warnings:?}");
        assert!(spec_and_warnings("pull_policy: daily").unwrap().1.is_empty(), "each deploy asks");
        let keys = "pull_policy: never\nnetworks: {default: {gw_priority: 1, priority: 2}}\nvolumes: [\"/a:/a:z\"]";
        let (_, warnings) = spec_and_warnings(keys).unwrap();
        let positions = ["4: services.web.pull_policy", "5: services.web.networks.default.gw_priority"];
        let extra_positions = ["5: services.web.networks.default.priority"];
        assert_eq!(warnings.len(), 3, "`z` is honoured, and needs no warning: {warnings:?}");
        for (message, position) in warnings.iter().zip(positions.into_iter().chain(extra_positions)) {
            assert!(message.starts_with(&format!("/p/compose.yaml:{position}: ")), "{message}");
        }
    }

    #[test]
    fn stack_warns_about_expose_and_depends_on_restart() {
        let text = "services:\n  web:\n    image: a\n    expose: [80]\n    depends_on:\n      db: {restart: true}\n  db: {image: b}\n";
        let (project, mut warnings) = (project(text), Vec::new());
        to_service_spec(&project, &References::collect(&project), "web", &project.services["web"], &mut warnings)
            .unwrap();
        let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        assert!(warnings[0].starts_with("/p/compose.yaml:4: services.web.expose: not in a swarm"), "{warnings:?}");
        assert!(warnings[1].starts_with("/p/compose.yaml:6: services.web.depends_on.db.restart: not"), "{warnings:?}");
    }

    #[test]
    fn stack_service_becomes_a_job_if_another_service_depends_on_its_completion() {
        let text = "services:\n  web:\n    image: a\n    depends_on: {init: {condition: service_completed_successfully}}\n  init: {image: b}\n";
        let project = project(text);
        let spec = |key: &str| {
            to_service_spec(&project, &References::collect(&project), key, &project.services[key], &mut Vec::new())
                .unwrap()
        };
        assert!(spec("init").mode.replicated_job.is_some());
        let after = Dependency { service: "app_init".to_owned(), condition: Some("completed".to_owned()) };
        assert_eq!(spec("web").after.unwrap(), [after]);
    }

    #[test]
    fn compose_lifecycle_hooks_reach_service_spec() {
        let keys = "post_start: [{command: a 'b c', environment: {D: e}, privileged: true}]\n\
                    pre_stop: [{command: [f], user: g, working_dir: /h}]";
        let (spec, warnings) = spec_and_warnings(keys).unwrap();
        let container = &spec["TaskTemplate"]["ContainerSpec"];
        assert_eq!(container["PostStart"], json!([{"Cmd": ["a", "b c"], "Env": ["D=e"], "Privileged": true}]));
        assert_eq!(container["PreStop"], json!([{"Cmd": ["f"], "User": "g", "WorkingDir": "/h"}]));
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    #[test]
    fn compose_userns_mode_reaches_service_spec() {
        let (spec, warnings) = spec_and_warnings("userns_mode: host").unwrap();
        assert_eq!((&spec["TaskTemplate"]["ContainerSpec"]["UsernsMode"], warnings.len()), (&json!("host"), 0));
    }

    #[test]
    fn compose_platform_becomes_placement_constraints() {
        let (spec, warnings) =
            spec_and_warnings("platform: linux/x86_64\ndeploy: {placement: {constraints: [a==b]}}").unwrap();
        let constraints = json!(["a==b", "node.platform.os==linux", "node.platform.arch==amd64"]);
        assert_eq!((&spec["TaskTemplate"]["Placement"]["Constraints"], warnings.len()), (&constraints, 0));
    }

    #[test]
    fn stack_passes_mount_consistency_and_warns_about_app_protocol() {
        let keys = "volumes: [{type: bind, source: /a, target: /b, consistency: cached}]\nports: [{target: 80, app_protocol: http}]";
        let (spec, warnings) = spec_and_warnings(keys).unwrap();
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Consistency"], "cached");
        let expected = "/p/compose.yaml:5: services.web.ports: the app_protocol of 80 is ignored";
        assert!(warnings.len() == 1 && warnings[0].starts_with(expected), "{warnings:?}");
    }

    #[test]
    fn stack_tmpfs_accepts_default_mount_options() {
        let (spec, _) = spec_and_warnings("tmpfs: \"/run:rw,noexec,nosuid,nodev,size=1m\"").unwrap();
        let mount = &spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0];
        assert_eq!((&mount["Target"], &mount["TmpfsOptions"]), (&json!("/run"), &json!({"SizeBytes": 1 << 20})));
    }

    #[test]
    fn build_only_stack_service_uses_compose_image_name() {
        let text = "services:\n  web:\n    build: .\n    container_name: site\n";
        for (text, expected) in [(text.to_owned(), "p-web"), (format!("name: shop\n{text}"), "shop-web")] {
            let (project, mut warnings) = (project(&text), Vec::new());
            let spec = to_service_spec(
                &project,
                &References::collect(&project),
                "web",
                &project.services["web"],
                &mut warnings,
            )
            .unwrap();
            assert_eq!(spec.labels.unwrap()[IMAGE], expected);
            assert_eq!(spec.task_template.container_spec.unwrap().image.as_deref(), Some(expected));
            let names = spec.task_template.networks.unwrap().remove(0).aliases.unwrap();
            assert_eq!((names, warnings.len()), (vec!["web".to_owned(), "site".to_owned()], 1));
        }
    }

    #[test]
    fn ineffective_placement_settings_are_dropped_with_warning() {
        let keys = "deploy: {placement: {preferences: [{spread: node.role}, {spread: node.labels.zone}]}}";
        let (spec, warnings) = spec_and_warnings(keys).unwrap();
        let zone = json!([{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]);
        assert_eq!((&spec["TaskTemplate"]["Placement"]["Preferences"], warnings.len()), (&zone, 1));
        let (spec, warnings) =
            spec_and_warnings("deploy: {mode: global, placement: {max_replicas_per_node: 1}}").unwrap();
        assert_eq!((&spec["TaskTemplate"]["Placement"]["MaxReplicas"], warnings.len()), (&Value::Null, 1));
    }

    #[test]
    fn rollback_config_without_an_order_has_that_of_the_update() {
        for (rollback, order) in [("parallelism: 0", "start-first"), ("order: stop-first", "stop-first")] {
            let text = format!("deploy: {{update_config: {{order: start-first}}, rollback_config: {{{rollback}}}}}");
            assert_eq!(spec_and_warnings(&text).unwrap().0["RollbackConfig"]["Order"], order);
        }
    }

    #[test]
    fn stack_deploy_replaces_failure_action_rollback_with_pause_in_rollback_config() {
        let (spec, warnings) = spec_and_warnings("deploy: {rollback_config: {failure_action: rollback}}").unwrap();
        assert_eq!((&spec["RollbackConfig"]["FailureAction"], warnings.len()), (&json!("pause"), 1));
    }
}
