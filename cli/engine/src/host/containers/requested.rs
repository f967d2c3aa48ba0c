//! Stores a container's `Config` and `HostConfig` as they were requested, so that `inspect` shows them unchanged.
//!
//! `inspect` must return the create request's values, because Terraform and Ansible compare the two and Watchtower recreates containers
//! from the output. As in Docker, the only differences are image settings, defaults, resolved IDs of other containers and changes by
//! `update`. Swarm tasks and containers created by skep 0.1.0 have no stored request, so [`super::inspect`] derives their configuration
//! from the runtime's record.

use skep_common::mount_point::{same_place, target};
use skep_image::ImageConfig;
use skep_runtime::config::{ContainerRecord, HealthCheck};

use crate::convert::container::config::to_runtime_health_check;
use crate::convert::container::mounts::parse_bind;
use crate::convert::container::to_go_set;
use crate::docker::container::{Container, MountPoint};
use crate::docker::create::{Config, CreateRequest, HealthConfig, HostConfig, Resources};

/// The container create request in the form in which it is stored, with the image's settings merged into its `Config`.
pub(super) fn encode_request_for_storage(request: &CreateRequest, image: &ImageConfig) -> Option<serde_json::Value> {
    let mut config = request.config.clone();
    let env_var_name = |variable: &String| variable.split('=').next().unwrap_or_default().to_owned();
    let requested_env = config.env.take().unwrap_or_default();
    let image_env = image.env.iter().filter(|variable| {
        requested_env.iter().all(|requested_var| env_var_name(requested_var) != env_var_name(variable))
    });
    config.env = Some(requested_env.iter().chain(image_env).cloned().collect());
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

fn merge_health_check_with_image(
    requested_check: Option<HealthCheck>,
    image_check: Option<HealthCheck>,
) -> Option<HealthConfig> {
    requested_check.as_ref().or(image_check.as_ref())?;
    let (requested_check, image_check) = (requested_check.unwrap_or_default(), image_check.unwrap_or_default());
    let first_nonzero = |field: fn(&HealthCheck) -> i64| {
        [&requested_check, &image_check].map(field).into_iter().find(|value| *value != 0)
    };
    Some(HealthConfig {
        test: [&requested_check.test, &image_check.test].into_iter().find(|test| !test.is_empty()).cloned(),
        interval: first_nonzero(|check| check.interval_ns),
        timeout: first_nonzero(|check| check.timeout_ns),
        start_period: first_nonzero(|check| check.start_period_ns),
        start_interval: first_nonzero(|check| check.start_interval_ns),
        retries: first_nonzero(|check| check.retries),
    })
}

/// Replaces the settings of `container` that were derived from the runtime's record with those of the original create request.
pub(super) fn overlay_requested_settings(mut container: Container, record: &ContainerRecord) -> Container {
    let Some(Ok(request)) = record.config.request.clone().map(serde_json::from_value::<CreateRequest>) else {
        return container;
    };
    let (derived_config, host_config) = (container.config, request.host_config.unwrap_or_default());
    container.config = Config {
        hostname: derived_config.hostname,
        user: derived_config.user,
        exposed_ports: derived_config.exposed_ports.filter(|ports| !ports.is_empty()),
        cmd: derived_config.cmd,
        entrypoint: derived_config.entrypoint,
        labels: derived_config.labels,
        ..request.config
    };
    // Docker's `inspect` lists tmpfs mounts requested in `HostConfig.Mounts`, but not those in `HostConfig.Tmpfs`.
    let is_tmpfs_entry = |mount: &MountPoint| {
        host_config
            .tmpfs
            .iter()
            .flat_map(|tmpfs_mounts| tmpfs_mounts.names())
            .any(|path| same_place(path, &mount.destination))
    };
    container.mounts.retain(|mount| !is_tmpfs_entry(mount));
    container.mounts.iter_mut().for_each(|mount| mount.mode = requested_mount_mode(mount, &host_config));
    container.host_config = merge_requested_host_config(container.host_config, host_config);
    container
}

/// The mount's options as they were written in `Binds`. Docker shows `z` for a volume without options, unless the volume comes from the
/// image or from `Volumes`.
fn requested_mount_mode(mount: &MountPoint, host_config: &HostConfig) -> String {
    let is_mount_target = |target: &str| same_place(target, &mount.destination);
    let default_mode = if mount.kind == "volume" { "z" } else { "" };
    match host_config
        .binds
        .iter()
        .flatten()
        .flatten()
        .find(|text| parse_bind(text).is_ok_and(|spec| is_mount_target(&spec.target)))
    {
        Some(text) => text.split(':').nth(2).unwrap_or(default_mode),
        None if host_config.mounts.iter().flatten().any(|requested_mount| is_mount_target(&requested_mount.target)) => {
            default_mode
        }
        None => "",
    }
    .to_owned()
}

fn merge_requested_host_config(derived_config: HostConfig, requested_config: HostConfig) -> HostConfig {
    let keep_network_mode = !matches!(requested_config.network_mode.as_str(), "" | "default")
        && !requested_config.network_mode.starts_with("container:");
    let default_mode = if derived_config.network_mode.starts_with("container:") {
        derived_config.network_mode.clone()
    } else {
        "bridge".to_owned()
    };
    let resources = Resources {
        cgroup_parent: Some(requested_config.resources.cgroup_parent.unwrap_or_default()),
        devices: requested_config.resources.devices.or(derived_config.resources.devices.clone()),
        ..derived_config.resources
    };
    HostConfig {
        network_mode: if keep_network_mode { requested_config.network_mode } else { default_mode },
        binds: Some(requested_config.binds.flatten()),
        mounts: requested_config.mounts.filter(|mounts| !mounts.is_empty()),
        tmpfs: requested_config.tmpfs.filter(|tmpfs| tmpfs.names().next().is_some()),
        port_bindings: Some(requested_config.port_bindings.unwrap_or_default()),
        security_opt: Some(requested_config.security_opt.flatten()),
        container_id_file: Some(requested_config.container_id_file.unwrap_or_default()),
        volume_driver: Some(requested_config.volume_driver.unwrap_or_default()),
        userns_mode: Some(requested_config.userns_mode.unwrap_or_default()),
        isolation: Some(requested_config.isolation.unwrap_or_default()),
        console_size: Some(requested_config.console_size.unwrap_or_default()),
        runtime: requested_config.runtime.filter(|runtime| !runtime.is_empty()).or(derived_config.runtime),
        resources,
        ..derived_config
    }
}
