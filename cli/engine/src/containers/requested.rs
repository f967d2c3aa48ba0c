//! Stores a container's `Config` and `HostConfig` as they were requested, and shows them so.
//!
//! Terraform and Ansible compare `inspect` with their request, and Watchtower creates a container from it. So only what Docker
//! resolves may differ: the image's settings, defaults, IDs of other containers, and what `update` has changed. Tasks, and containers
//! of 0.1.0, have no stored request; they show what [`super::inspect`] derives from the runtime's record.

use skep_common::mount_point::{same_place, target};
use skep_image::ImageConfig;
use skep_runtime::config::{ContainerRecord, HealthCheck};

use crate::convert::container::config::to_runtime_health_check;
use crate::convert::container::mounts::parse_bind;
use crate::convert::container::to_go_set;
use crate::docker::container::{Container, MountPoint};
use crate::docker::create::{Config, CreateRequest, HealthConfig, HostConfig, Resources};

/// The request to store, with the image's settings merged into its `Config`.
pub(super) fn encode_request_for_storage(request: &CreateRequest, image: &ImageConfig) -> Option<serde_json::Value> {
    let mut config = request.config.clone();
    let variable_name = |variable: &String| variable.split('=').next().unwrap_or_default().to_owned();
    let requested = config.env.take().unwrap_or_default();
    let image_env = image
        .env
        .iter()
        .filter(|variable| requested.iter().all(|other| variable_name(other) != variable_name(variable)));
    config.env = Some(requested.iter().chain(image_env).cloned().collect());
    if config.working_dir.is_empty() {
        config.working_dir.clone_from(&image.working_dir);
    } else if let Some(clean_dir) = target(&config.working_dir) {
        config.working_dir = clean_dir;
    }
    config.stop_signal = config.stop_signal.filter(|signal| !signal.is_empty()).or(image.stop_signal.clone());
    config.healthcheck = merge_health_check_with_image(
        config.healthcheck.as_ref().map(to_runtime_health_check),
        image.healthcheck.clone(),
    );
    let volumes = config.volumes.iter().flat_map(|volumes| volumes.names()).map(str::to_owned);
    let volumes: Vec<String> = volumes.chain(image.volumes.iter().cloned()).collect();
    config.volumes = (!volumes.is_empty()).then(|| to_go_set(&volumes));
    serde_json::to_value(CreateRequest { config, host_config: request.host_config.clone(), ..CreateRequest::default() })
        .ok()
}

fn merge_health_check_with_image(requested: Option<HealthCheck>, image: Option<HealthCheck>) -> Option<HealthConfig> {
    requested.as_ref().or(image.as_ref())?;
    let (requested, image) = (requested.unwrap_or_default(), image.unwrap_or_default());
    let first_nonzero =
        |field: fn(&HealthCheck) -> i64| [&requested, &image].map(field).into_iter().find(|value| *value != 0);
    Some(HealthConfig {
        test: [&requested.test, &image.test].into_iter().find(|test| !test.is_empty()).cloned(),
        interval: first_nonzero(|check| check.interval_ns),
        timeout: first_nonzero(|check| check.timeout_ns),
        start_period: first_nonzero(|check| check.start_period_ns),
        start_interval: first_nonzero(|check| check.start_interval_ns),
        retries: first_nonzero(|check| check.retries),
    })
}

/// Replaces the derived settings of `container` by the requested ones.
pub(super) fn overlay_requested_settings(mut container: Container, record: &ContainerRecord) -> Container {
    let Some(Ok(request)) = record.config.request.clone().map(serde_json::from_value::<CreateRequest>) else {
        return container;
    };
    let (derived, host) = (container.config, request.host_config.unwrap_or_default());
    container.config = Config {
        hostname: derived.hostname,
        user: derived.user,
        exposed_ports: derived.exposed_ports.filter(|ports| !ports.is_empty()),
        cmd: derived.cmd,
        entrypoint: derived.entrypoint,
        labels: derived.labels,
        ..request.config
    };
    // Docker lists only the tmpfs mounts of `Mounts`.
    let is_tmpfs = |mount: &MountPoint| {
        host.tmpfs.iter().flat_map(|tmpfs_mounts| tmpfs_mounts.names()).any(|path| same_place(path, &mount.destination))
    };
    container.mounts.retain(|mount| !is_tmpfs(mount));
    container.mounts.iter_mut().for_each(|mount| mount.mode = requested_mount_mode(mount, &host));
    container.host_config = merge_requested_host_config(container.host_config, host);
    container
}

/// The mount's options as they were written in `Binds`. Docker shows `z` for a volume without options, unless the volume comes from the
/// image or from `Volumes`.
fn requested_mount_mode(mount: &MountPoint, host: &HostConfig) -> String {
    let is_mount_target = |target: &str| same_place(target, &mount.destination);
    let default_mode = if mount.kind == "volume" { "z" } else { "" };
    match host
        .binds
        .iter()
        .flatten()
        .flatten()
        .find(|text| parse_bind(text).is_ok_and(|spec| is_mount_target(&spec.target)))
    {
        Some(text) => text.split(':').nth(2).unwrap_or(default_mode),
        None if host.mounts.iter().flatten().any(|other| is_mount_target(&other.target)) => default_mode,
        None => "",
    }
    .to_owned()
}

fn merge_requested_host_config(derived: HostConfig, requested: HostConfig) -> HostConfig {
    let keeps_mode =
        !matches!(requested.network_mode.as_str(), "" | "default") && !requested.network_mode.starts_with("container:");
    let default_mode =
        if derived.network_mode.starts_with("container:") { derived.network_mode.clone() } else { "bridge".to_owned() };
    let resources = Resources {
        cgroup_parent: Some(requested.resources.cgroup_parent.unwrap_or_default()),
        devices: requested.resources.devices.or(derived.resources.devices.clone()),
        ..derived.resources
    };
    HostConfig {
        network_mode: if keeps_mode { requested.network_mode } else { default_mode },
        binds: Some(requested.binds.flatten()),
        mounts: requested.mounts.filter(|mounts| !mounts.is_empty()),
        tmpfs: requested.tmpfs.filter(|tmpfs| tmpfs.names().next().is_some()),
        port_bindings: Some(requested.port_bindings.unwrap_or_default()),
        security_opt: Some(requested.security_opt.flatten()),
        container_id_file: Some(requested.container_id_file.unwrap_or_default()),
        volume_driver: Some(requested.volume_driver.unwrap_or_default()),
        userns_mode: Some(requested.userns_mode.unwrap_or_default()),
        isolation: Some(requested.isolation.unwrap_or_default()),
        console_size: Some(requested.console_size.unwrap_or_default()),
        runtime: requested.runtime.filter(|runtime| !runtime.is_empty()).or(derived.runtime),
        resources,
        ..derived
    }
}
