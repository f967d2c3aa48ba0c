//! Validates a container create request as Docker does, with Docker's error messages. Each failure has HTTP status 400.

use std::path::Path;

use skep_runtime::Runtime;
use skep_runtime::config::{ContainerConfig, MountType};

use crate::docker::create::{CreateRequest, HealthConfig, HostConfig};
use crate::docker::service::ServiceSpec;
use crate::engine::Engine;
use crate::error::{Error, Result};

const MILLISECOND: i64 = 1_000_000;

/// Validates the parts of a create request that do not depend on this host.
pub(crate) fn validate_request(request: &CreateRequest) -> Result<()> {
    let host_config_result = request.host_config.as_ref().map_or(Ok(()), validate_host_config);
    host_config_result
        .and(request.config.healthcheck.as_ref().map_or(Ok(()), validate_health_check))
        .map_err(Error::bad_argument)
}

fn validate_host_config(host_config: &HostConfig) -> Result<(), String> {
    let is_container_mode = |mode: &str| mode.strip_prefix("container:").is_some_and(|name| !name.is_empty());
    let (ipc_mode, pid_mode) = (host_config.ipc_mode.as_str(), host_config.pid_mode.as_str());
    for (name, mode, is_valid) in [
        (
            "IPC",
            ipc_mode,
            matches!(ipc_mode, "" | "none" | "private" | "host" | "shareable") || is_container_mode(ipc_mode),
        ),
        // The `private` mode is a skep extension, which Podman also has.
        ("PID", pid_mode, matches!(pid_mode, "" | "host" | "private") || is_container_mode(pid_mode)),
        ("UTS", &host_config.uts_mode, matches!(host_config.uts_mode.as_str(), "" | "host" | "private")),
        (
            "cgroup namespace",
            &host_config.cgroupns_mode,
            matches!(host_config.cgroupns_mode.as_str(), "" | "host" | "private"),
        ),
    ] {
        if !is_valid {
            return Err(format!("invalid {name} mode: {mode}"));
        }
    }
    if matches!(host_config.network_mode.as_str(), "container" | "container:") {
        return Err("invalid network mode: invalid container format container:<name|id>".to_owned());
    }
    for key in host_config.port_bindings.iter().flat_map(|ports| ports.names()) {
        let port = key.split('/').next().unwrap_or_default();
        if !port.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') {
            // Docker detects an invalid port while decoding the body, so it reports a JSON error.
            return Err(format!("invalid JSON: invalid port '{port}': invalid syntax"));
        }
    }
    if host_config.shm_size.is_some_and(|bytes| bytes < 0) {
        return Err("SHM size can not be less than 0".to_owned());
    }
    if let Some(score) = host_config.oom_score_adj.filter(|score| !(-1000..=1000).contains(score)) {
        return Err(format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"));
    }
    if let Some(shares) = host_config.resources.cpu_shares.filter(|shares| *shares < 0) {
        return Err(format!("invalid CPU shares ({shares}): value must be a positive integer"));
    }
    if host_config.annotations.as_ref().is_some_and(|annotations| annotations.contains_key("")) {
        return Err("invalid Annotations: the empty string is not permitted as an annotation key".to_owned());
    }
    Ok(())
}

fn validate_health_check(health_config: &HealthConfig) -> Result<(), String> {
    for (name, duration) in [
        ("Interval", health_config.interval),
        ("Timeout", health_config.timeout),
        ("StartPeriod", health_config.start_period),
        ("StartInterval", health_config.start_interval),
    ] {
        if duration.is_some_and(|duration| duration != 0 && duration < MILLISECOND) {
            return Err(format!("{name} in Healthcheck cannot be less than 1ms"));
        }
    }
    match health_config.retries {
        Some(..0) => Err("Retries in Healthcheck cannot be negative".to_owned()),
        _ => Ok(()),
    }
}

/// Validates the container settings that depend on this host. Also sets the default propagation of bind mounts, and returns warnings about
/// those mounts.
pub(crate) fn validate_on_host(runtime: &Runtime, config: &mut ContainerConfig) -> Result<Vec<String>> {
    if let Some(pid_container) = config.pid_mode.strip_prefix("container:") {
        runtime.record(pid_container).map_err(|error| Error::bad_argument(error.to_string()))?;
    }
    let (roots, mut warnings) = (runtime.roots(), Vec::new());
    for mount in &mut config.mounts {
        let MountType::Bind { source, propagation, .. } = &mut mount.kind else { continue };
        warnings.extend(roots.docker_path_warning(source, mount.read_only));
        if source.starts_with(&roots.root) || roots.root.starts_with(&*source) {
            require_unmount_propagation(&roots.root, source, propagation)?;
        }
    }
    Ok(warnings)
}

/// Requires `rslave` (the default) or `rshared` propagation, because a private copy of the mounts below the data root would keep other
/// containers' volumes mounted.
fn require_unmount_propagation(root: &Path, source: &Path, propagation: &mut String) -> Result<()> {
    match propagation.as_str() {
        "" => "rslave".clone_into(propagation),
        "rslave" | "rshared" => {}
        invalid_propagation => {
            return Err(Error::bad_argument(format!(
                "invalid mount config: must use either propagation mode \"rslave\" or \"rshared\" when mount source is within the \
                 daemon root, daemon root: {root:?}, bind mount source: {source:?}, propagation: {invalid_propagation:?}"
            )));
        }
    }
    Ok(())
}

impl Engine {
    /// Warnings for the bind mounts of a service whose paths Docker still uses on this node.
    pub(crate) fn docker_path_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).flatten();
        let bind_mounts = mounts.filter(|mount| mount.kind == "bind");
        bind_mounts
            .filter_map(|mount| self.roots().docker_path_warning(mount.source.as_ref(), mount.read_only == Some(true)))
            .collect()
    }
}
