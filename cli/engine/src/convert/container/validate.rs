//! Checks of a create request that Docker makes at creation, with its messages. Each failure is a 400.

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
    let host = request.host_config.as_ref().map_or(Ok(()), validate_host_config);
    host.and(request.config.healthcheck.as_ref().map_or(Ok(()), validate_health_check)).map_err(Error::bad_argument)
}

fn validate_host_config(host: &HostConfig) -> Result<(), String> {
    let is_container = |mode: &str| mode.strip_prefix("container:").is_some_and(|name| !name.is_empty());
    let (ipc, pid) = (host.ipc_mode.as_str(), host.pid_mode.as_str());
    for (name, mode, is_valid) in [
        ("IPC", ipc, matches!(ipc, "" | "none" | "private" | "host" | "shareable") || is_container(ipc)),
        // The `private` mode is a skep extension, which Podman also has.
        ("PID", pid, matches!(pid, "" | "host" | "private") || is_container(pid)),
        ("UTS", &host.uts_mode, matches!(host.uts_mode.as_str(), "" | "host" | "private")),
        ("cgroup namespace", &host.cgroupns_mode, matches!(host.cgroupns_mode.as_str(), "" | "host" | "private")),
    ] {
        if !is_valid {
            return Err(format!("invalid {name} mode: {mode}"));
        }
    }
    if matches!(host.network_mode.as_str(), "container" | "container:") {
        return Err("invalid network mode: invalid container format container:<name|id>".to_owned());
    }
    for key in host.port_bindings.iter().flat_map(|ports| ports.names()) {
        let port = key.split('/').next().unwrap_or_default();
        if !port.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') {
            // Docker detects an invalid port while decoding the body, so it reports a JSON error.
            return Err(format!("invalid JSON: invalid port '{port}': invalid syntax"));
        }
    }
    if host.shm_size.is_some_and(|bytes| bytes < 0) {
        return Err("SHM size can not be less than 0".to_owned());
    }
    if let Some(score) = host.oom_score_adj.filter(|score| !(-1000..=1000).contains(score)) {
        return Err(format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"));
    }
    if let Some(shares) = host.resources.cpu_shares.filter(|shares| *shares < 0) {
        return Err(format!("invalid CPU shares ({shares}): value must be a positive integer"));
    }
    if host.annotations.as_ref().is_some_and(|annotations| annotations.contains_key("")) {
        return Err("invalid Annotations: the empty string is not permitted as an annotation key".to_owned());
    }
    Ok(())
}

fn validate_health_check(check: &HealthConfig) -> Result<(), String> {
    for (name, time) in [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ] {
        if time.is_some_and(|time| time != 0 && time < MILLISECOND) {
            return Err(format!("{name} in Healthcheck cannot be less than 1ms"));
        }
    }
    match check.retries {
        Some(..0) => Err("Retries in Healthcheck cannot be negative".to_owned()),
        _ => Ok(()),
    }
}

/// Validates the container settings that depend on this host. Also sets the default propagation of bind mounts, and returns warnings about
/// those mounts.
pub(crate) fn validate_on_host(runtime: &Runtime, config: &mut ContainerConfig) -> Result<Vec<String>> {
    if let Some(other) = config.pid_mode.strip_prefix("container:") {
        runtime.record(other).map_err(|error| Error::bad_argument(error.to_string()))?;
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
        other => {
            return Err(Error::bad_argument(format!(
                "invalid mount config: must use either propagation mode \"rslave\" or \"rshared\" when mount source is within the \
                 daemon root, daemon root: {root:?}, bind mount source: {source:?}, propagation: {other:?}"
            )));
        }
    }
    Ok(())
}

impl Engine {
    /// Warnings for the bind mounts of a service whose paths Docker still uses on this node.
    pub(crate) fn docker_path_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).flatten();
        let binds = mounts.filter(|mount| mount.kind == "bind");
        binds
            .filter_map(|mount| self.roots().docker_path_warning(mount.source.as_ref(), mount.read_only == Some(true)))
            .collect()
    }
}
