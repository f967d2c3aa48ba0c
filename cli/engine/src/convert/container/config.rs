//! Converts Docker's container create request to the runtime's configuration. Each field is either supported or, if it
//! is set, rejected by name.

use std::path::PathBuf;

use skep_common::mount_point;
use skep_runtime::config::{
    ContainerConfig, Device, DeviceRequest, HealthCheck, LogConfig, NetworkMode, RestartPolicy, Ulimit,
};
use skep_worker::mount::validate_volume_driver;

use super::{limits, mounts, networks, ports, validate};
use crate::ErrorKind;
use crate::docker::create::{self as docker, CreateRequest, HealthConfig, HostConfig};
use crate::docker::{Maybe, reject_if_set, reject_unknown_fields};
use crate::error::{Error, Result};

/// The runtime configuration, and warnings for the client.
pub(crate) struct ParsedConfig {
    pub(crate) config: ContainerConfig,
    pub(crate) warnings: Vec<String>,
}

/// Parses a create request, without side effects. Networks are resolved later, by `leases`.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid setting, [`crate::ErrorKind::NotSupported`] for an unsupported one.
pub(crate) fn parse_create_request(name: Option<&str>, request: &CreateRequest) -> Result<ParsedConfig> {
    let requested_config = &request.config;
    let host = request.host_config.clone().unwrap_or_default();
    // docker-py sends `Runtime` at the top level as well as in `HostConfig`. Docker ignores the top-level field.
    request
        .other
        .iter()
        .filter(|(name, _)| *name != "Runtime")
        .try_for_each(|(name, value)| reject_if_set(name, value))?;
    reject_unsupported_fields(&host)?;
    validate::validate_request(request)?;
    let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let (network_mode, endpoints) = networks::parse_network_mode_and_endpoints(request)?;
    let config = ContainerConfig {
        image: requested_config.image.clone(),
        name: name.map(|name| name.strip_prefix('/').unwrap_or(name).to_owned()),
        cmd: requested_config.cmd.clone().unwrap_or_default(),
        entrypoint: requested_config.entrypoint.clone(),
        env: requested_config.env.clone().unwrap_or_default(),
        working_dir: mount_point::target(&requested_config.working_dir)
            .or_else(|| none_if_empty(&requested_config.working_dir)),
        user: none_if_empty(&requested_config.user),
        hostname: none_if_empty(&requested_config.hostname),
        domainname: none_if_empty(&requested_config.domainname),
        tty: requested_config.tty,
        terminal_size: host.console_size.filter(|[rows, _]| *rows > 0).map(|[rows, columns]| (rows, columns)),
        stdin_open: requested_config.open_stdin,
        stdin_once: requested_config.stdin_once,
        attach_stdin: requested_config.attach_stdin,
        attach_stdout: requested_config.attach_stdout,
        attach_stderr: requested_config.attach_stderr,
        labels: requested_config.labels.clone().unwrap_or_default(),
        mounts: mounts::parse_requested_mounts(request)?,
        ports: host.port_bindings.as_ref().map_or_else(|| Ok(Vec::new()), ports::parse_port_bindings)?,
        exposed_ports: requested_config
            .exposed_ports
            .as_ref()
            .map_or_else(|| Ok(Vec::new()), ports::expand_exposed_ports)?,
        health: requested_config.healthcheck.as_ref().map(to_runtime_health_check),
        stop_signal: requested_config.stop_signal.clone().filter(|signal| !signal.is_empty()),
        stop_timeout: requested_config.stop_timeout,
        network: network_mode,
        endpoints,
        ..parse_host_config(host)?
    };
    Ok(discard_unpublishable_ports(config))
}

/// Parses the request's host configuration.
fn parse_host_config(host_config: HostConfig) -> Result<ContainerConfig> {
    let resources = &host_config.resources;
    let list_or_empty = |list: &Option<Option<Vec<String>>>| list.clone().flatten().unwrap_or_default();
    let restart_policy = parse_restart_policy(&host_config.restart_policy)?;
    if host_config.auto_remove && restart_policy != RestartPolicy::No {
        return Err(Error::bad_argument("can't create 'AutoRemove' container with restart policy"));
    }
    Ok(ContainerConfig {
        limits: limits::parse_create_limits(resources)?,
        devices: resources.devices.iter().flatten().flatten().map(parse_device_mapping).collect::<Result<_>>()?,
        device_requests: resources.device_requests.iter().flatten().flatten().map(to_runtime_device_request).collect(),
        device_rules: list_or_empty(&resources.device_cgroup_rules),
        ulimits: resources.ulimits.iter().flatten().flatten().map(to_runtime_ulimit).collect(),
        cgroup_parent: resources.cgroup_parent.clone().filter(|parent| !parent.is_empty()),
        volumes_from: list_or_empty(&host_config.volumes_from),
        publish_all: host_config.publish_all_ports,
        restart: restart_policy,
        auto_remove: host_config.auto_remove,
        cap_add: list_or_empty(&host_config.cap_add),
        cap_drop: list_or_empty(&host_config.cap_drop),
        privileged: host_config.privileged,
        read_only: host_config.readonly_rootfs,
        security_opt: list_or_empty(&host_config.security_opt)
            .iter()
            .map(|text| parse_security_option(text))
            .collect::<Result<_>>()?,
        masked_paths: validate_system_paths("MaskedPaths", &host_config.masked_paths)?,
        read_only_paths: validate_system_paths("ReadonlyPaths", &host_config.readonly_paths)?,
        sysctls: host_config.sysctls.clone().unwrap_or_default(),
        extra_hosts: list_or_empty(&host_config.extra_hosts),
        dns: list_or_empty(&host_config.dns).iter().map(|text| parse_ip_address(text)).collect::<Result<_>>()?,
        dns_search: list_or_empty(&host_config.dns_search),
        dns_options: list_or_empty(&host_config.dns_options),
        log: to_runtime_log_config(&host_config.log_config),
        init: host_config.init.flatten(),
        oom_score_adj: host_config.oom_score_adj,
        shm_size: host_config.shm_size.filter(|bytes| *bytes != 0).map(i64::unsigned_abs),
        storage_opt: host_config.storage_opt.clone().unwrap_or_default(),
        group_add: list_or_empty(&host_config.group_add),
        pid_mode: host_config.pid_mode,
        ipc_mode: host_config.ipc_mode,
        uts_mode: host_config.uts_mode,
        cgroupns_mode: host_config.cgroupns_mode,
        userns_mode: host_config.userns_mode.unwrap_or_default(),
        annotations: host_config.annotations.unwrap_or_default(),
        ..ContainerConfig::default()
    })
}

/// Discards the published ports, with a warning, unless the container has its own network.
fn discard_unpublishable_ports(mut config: ContainerConfig) -> ParsedConfig {
    let mut warnings = Vec::new();
    if config.network != NetworkMode::Endpoints && !config.ports.is_empty() {
        let mode = networks::network_mode_name(&config.network);
        warnings.push(format!("Published ports are discarded when using {mode} network mode"));
        config.ports.clear();
    }
    ParsedConfig { config, warnings }
}

/// Rejects unsupported fields that are set. `ContainerIDFile` is handled by the client, and `ArgsEscaped`, `OnBuild`
/// and `Shell` of the configuration have no effect on a container.
fn reject_unsupported_fields(host_config: &HostConfig) -> Result<()> {
    reject_unknown_fields(&host_config.other)?;
    reject_if_set("Cgroup", &host_config.cgroup)?;
    let reject_unless_default = |name: &str, value: &Option<String>, defaults: &[&str]| {
        reject_if_set(name, &value.as_deref().filter(|value| !defaults.contains(value)))
    };
    let unsupported_error = |reason: String| Error::new(ErrorKind::NotSupported, reason);
    validate_volume_driver(host_config.volume_driver.as_deref().unwrap_or_default()).map_err(unsupported_error)?;
    reject_unless_default("Isolation", &host_config.isolation, &["default"])?;
    reject_unless_default("Runtime", &host_config.runtime, &["libcontainer", "runc", "io.containerd.runc.v2"])?;
    Ok(())
}

/// Converts a restart policy to the runtime's type.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid restart policy.
pub(crate) fn parse_restart_policy(policy: &docker::RestartPolicy) -> Result<RestartPolicy> {
    let count = policy.maximum_retry_count;
    let policy = match policy.name.as_str() {
        "" | "no" => RestartPolicy::No,
        "always" => RestartPolicy::Always,
        "unless-stopped" => RestartPolicy::UnlessStopped,
        "on-failure" => return Ok(RestartPolicy::OnFailure(count)),
        name => {
            return Err(Error::bad_argument(format!(
                "invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or \
                 'unless-stopped'"
            )));
        }
    };
    match count {
        0 => Ok(policy),
        _ => Err(Error::bad_argument("invalid restart policy: maximum retry count can only be used with 'on-failure'")),
    }
}

pub(crate) fn to_runtime_health_check(config: &HealthConfig) -> HealthCheck {
    HealthCheck {
        test: config.test.clone().unwrap_or_default(),
        interval_ns: config.interval.unwrap_or(0),
        timeout_ns: config.timeout.unwrap_or(0),
        start_period_ns: config.start_period.unwrap_or(0),
        start_interval_ns: config.start_interval.unwrap_or(0),
        retries: config.retries.unwrap_or(0),
    }
}

/// Converts a `SecurityOpt` entry to the runtime's form; a seccomp profile is passed by content.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid security option.
pub(crate) fn parse_security_option(text: &str) -> Result<String> {
    let Some((key, value)) = text.split_once('=').or_else(|| text.split_once(':')) else {
        return match text {
            "no-new-privileges" => Ok(text.to_owned()),
            "writable-cgroups" => Ok(format!("{text}=true")),
            "disable" => Ok("label=disable".to_owned()),
            _ => Err(Error::bad_argument(format!("invalid --security-opt: {text:?}"))),
        };
    };
    match (key, value) {
        ("seccomp", "unconfined" | "builtin") => {}
        ("seccomp", profile) => {
            if let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(profile) {
                return Err(Error::bad_argument(format!("Decoding seccomp profile failed: {error}")));
            }
        }
        ("apparmor" | "label" | "no-new-privileges" | "systempaths" | "writable-cgroups", _) => {}
        _ => return Err(Error::bad_argument(format!("invalid --security-opt 2: {text:?}"))),
    }
    Ok(format!("{key}={value}"))
}

/// Validates masked or read-only system paths. Docker's client sends `systempaths=unconfined` as two empty lists.
fn validate_system_paths(name: &str, requested_paths: &Maybe<Vec<String>>) -> Result<Option<Vec<String>>> {
    let paths = requested_paths.clone().flatten();
    if let Some(path) = paths.iter().flatten().find(|path| !path.starts_with('/')) {
        return Err(Error::bad_argument(format!("invalid {name}: {path:?} is not an absolute path")));
    }
    Ok(paths)
}

fn to_runtime_ulimit(limit: &docker::Ulimit) -> Ulimit {
    let to_u64 = |value: i64| u64::try_from(value).unwrap_or(u64::MAX);
    Ulimit { name: limit.name.clone(), soft: to_u64(limit.soft), hard: to_u64(limit.hard) }
}

fn parse_ip_address(text: &str) -> Result<std::net::IpAddr> {
    text.trim().parse().map_err(|_| Error::bad_argument(format!("{text} is not an ip address")))
}

fn to_runtime_log_config(log_config: &docker::LogConfig) -> LogConfig {
    let driver = if log_config.kind.is_empty() { LogConfig::default().driver } else { log_config.kind.clone() };
    LogConfig { driver, options: log_config.config.clone().unwrap_or_default() }
}

fn to_runtime_device_request(request: &docker::DeviceRequest) -> DeviceRequest {
    DeviceRequest {
        driver: request.driver.clone(),
        count: request.count,
        ids: request.device_ids.clone().unwrap_or_default(),
        capabilities: request.capabilities.clone().unwrap_or_default(),
        options: request.options.clone().unwrap_or_default(),
    }
}

/// Converts a device mapping to the runtime's type.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid device mapping.
pub(crate) fn parse_device_mapping(mapping: &docker::DeviceMapping) -> Result<Device> {
    let host_path = &mapping.path_on_host;
    if !host_path.starts_with('/') {
        return Err(Error::bad_argument(format!("{host_path} is not an absolute path")));
    }
    let non_empty_or = |text: &str, fallback: &str| if text.is_empty() { fallback } else { text }.to_owned();
    let permissions = non_empty_or(&mapping.cgroup_permissions, "rwm");
    if !permissions.bytes().all(|byte| b"rwm".contains(&byte)) {
        return Err(Error::bad_argument(format!(
            "invalid device specification: {host_path}: invalid device mode: {permissions}"
        )));
    }
    Ok(Device {
        source: PathBuf::from(host_path),
        target: non_empty_or(&mapping.path_in_container, host_path),
        permissions,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(host: &str) -> Result<ContainerConfig> {
        let host: HostConfig = serde_json::from_str(host).unwrap();
        reject_unsupported_fields(&host)?;
        parse_host_config(host)
    }

    #[test]
    fn masked_and_readonly_paths_are_parsed_independently() {
        let lists = |host: &str| read(host).map(|config| (config.masked_paths, config.read_only_paths));
        assert_eq!(lists(r#"{"MaskedPaths":null}"#).unwrap(), (None, None));
        assert_eq!(lists(r#"{"MaskedPaths":[]}"#).unwrap(), (Some(Vec::new()), None));
        let listed = Some(vec!["/proc/uptime".to_owned()]);
        assert_eq!(lists(r#"{"ReadonlyPaths":["/proc/uptime"]}"#).unwrap(), (None, listed));
        let error = lists(r#"{"MaskedPaths":["proc"]}"#).unwrap_err().to_string();
        assert_eq!(error, "invalid MaskedPaths: \"proc\" is not an absolute path");
    }

    #[test]
    fn runtime_field_accepts_runc_aliases_and_rejects_others() {
        for name in ["", "runc", "io.containerd.runc.v2", "libcontainer"] {
            read(&format!(r#"{{"Runtime":"{name}"}}"#)).unwrap();
        }
        assert!(read(r#"{"Runtime":"kata"}"#).unwrap_err().to_string().contains("Runtime is not supported"));
    }
}
