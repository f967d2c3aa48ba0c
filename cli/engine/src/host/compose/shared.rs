//! Conversions from a Compose service to Docker API types, shared by single-host projects and swarm stacks.

use std::collections::BTreeMap;

use skep_common::input;
use skep_compose::model::{DeviceRequest, HealthCheck, Limits, Mount, Network, Service, Texts, Variables};
use skep_compose::values::{Bytes, Cpus};
use skep_compose::{Project, Source, Warning};
use skep_worker::mount::Kind;

use crate::docker::blob::Data;
use crate::docker::create::{DeviceMapping, HealthConfig};
use crate::docker::mount::{self as docker, BindOptions, ImageOptions, TmpfsOptions, VolumeOptions};
use crate::docker::network::{CreateRequest, Ipam, IpamConfig};
use crate::error::{Error, Result};

/// The default mode of a secret's or config's file.
pub(crate) const DEFAULT_FILE_MODE: u32 = 0o444;

/// Rejects, or warns about, keys that are supported neither on a single host nor in a swarm.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], naming the line in the Compose file.
pub(crate) fn validate_common_keys(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) -> Result<()> {
    for mount in &service.volumes {
        if mount.r#type.parse::<Kind>().is_err() {
            let message = format!("unsupported mount type {:?}: use bind, volume, tmpfs or image", mount.r#type);
            return Err(invalid_project_error(project.key_error(&["services", service_key, "volumes"], message)));
        }
        let is_named_volume = mount.source.as_ref().is_some_and(|source| project.volumes.contains_key(source));
        if is_named_volume && mount.volume.as_ref().is_some_and(|volume| !volume.labels.is_empty()) {
            let message = format!(
                "the labels of {} are ignored: a named volume takes its labels from the top-level \
                         `volumes` section",
                mount.target
            );
            warnings.push(project.warning(&["services", service_key, "volumes"], message));
        }
    }
    if let Some(port) = service.ports.iter().find(|port| port.app_protocol.is_some()) {
        let message =
            format!("the app_protocol of {} is ignored: ports are not handled by application protocol", port.target);
        warnings.push(project.warning(&["services", service_key, "ports"], message));
    }
    warnings.extend(overridden_key_warnings(project, service_key, service));
    let Some(policy) = service.restart.as_deref() else { return Ok(()) };
    let (policy_name, count) = policy.split_once(':').unwrap_or((policy, ""));
    let is_valid_policy = match policy_name {
        "" | "no" | "always" | "unless-stopped" => count.is_empty(),
        "on-failure" => count.is_empty() || count.parse::<u32>().is_ok(),
        _ => false,
    };
    if !is_valid_policy {
        let message = format!("unknown policy {policy:?}: it is no, always, on-failure[:TIMES] or unless-stopped");
        return Err(invalid_project_error(project.key_error(&["services", service_key, "restart"], message)));
    }
    Ok(())
}

/// Warns about settings that are given under two keys with different values.
fn overridden_key_warnings(project: &Project, service_key: &str, service: &Service) -> Vec<Warning> {
    fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
        one.zip(other).is_some_and(|(one, other)| one != other)
    }
    let Some(deploy) = &service.deploy else { return Vec::new() };
    let limits = deploy.resources.limits.clone().unwrap_or_default();
    let reservation = deploy.resources.reservations.as_ref().and_then(|reservation| reservation.memory);
    let key_pairs = [
        ("deploy.replicas", "scale", differ(deploy.replicas, service.scale)),
        ("cpus", "deploy.resources.limits.cpus", differ(service.cpus, limits.cpus)),
        ("mem_limit", "deploy.resources.limits.memory", differ(service.mem_limit, limits.memory)),
        ("pids_limit", "deploy.resources.limits.pids", differ(service.pids_limit, limits.pids)),
        ("mem_reservation", "deploy.resources.reservations.memory", differ(service.mem_reservation, reservation)),
    ];
    let to_warning = |(field, other, _): (&str, &str, bool)| {
        let path: Vec<&str> = ["services", service_key].into_iter().chain(field.split('.')).collect();
        project.warning(&path, format!("ignored: {other} has a different value and takes precedence"))
    };
    key_pairs.into_iter().filter(|(_, _, values_differ)| *values_differ).map(to_warning).collect()
}

/// A service's image name: its `image`, or `PROJECT-SERVICE` if it is only built.
pub(crate) fn image_name_for_service(project: &str, service_key: &str, service: &Service) -> String {
    service.image.clone().unwrap_or_else(|| format!("{project}-{service_key}"))
}

/// `labels` with the labels in `extra_labels` added.
pub(crate) fn with_labels<const N: usize>(labels: &Texts, extra_labels: [(&str, &str); N]) -> Texts {
    let extra_labels = extra_labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
    labels.clone().into_iter().chain(extra_labels).collect()
}

/// Formats variables as `NAME=VALUE`, omitting those without a value.
pub(crate) fn to_env_list(variables: &Variables) -> Vec<String> {
    let defined_variables = variables.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
    defined_variables.map(|(name, value)| format!("{name}={value}")).collect()
}

/// A service's health check; an empty one inherits the image's.
pub(crate) fn to_health_config(health_check: &HealthCheck) -> HealthConfig {
    if health_check.disable {
        return HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() };
    }
    HealthConfig {
        test: Some(health_check.test.clone()).filter(|test| !test.is_empty()),
        interval: health_check.interval.map(|time| time.0),
        timeout: health_check.timeout.map(|time| time.0),
        start_period: health_check.start_period.map(|time| time.0),
        start_interval: health_check.start_interval.map(|time| time.0),
        retries: health_check.retries,
    }
}

/// Converts the devices that are specified by path.
pub(crate) fn to_device_mappings(service: &Service) -> Vec<DeviceMapping> {
    let to_device_mapping = |device: &skep_compose::model::Device| DeviceMapping {
        path_on_host: device.source.clone(),
        path_in_container: device.target.clone(),
        cgroup_permissions: device.permissions.clone().unwrap_or_default(),
    };
    service.devices.iter().map(to_device_mapping).collect()
}

/// The devices requested by capability, from both `gpus` and the `deploy` reservations.
pub(crate) fn collect_device_requests(service: &Service) -> Vec<DeviceRequest> {
    let reservations = service.deploy.as_ref().and_then(|deploy| deploy.resources.reservations.as_ref());
    let reserved_devices = reservations.into_iter().flat_map(|reservations| reservations.devices.clone());
    let gpus = service.gpus.iter().cloned().map(|mut request| {
        if !request.capabilities.iter().any(|capability| capability == "gpu") {
            request.capabilities.push("gpu".to_owned());
        }
        request
    });
    gpus.chain(reserved_devices).collect()
}

/// The resource limits. Those under `deploy` take precedence.
pub(crate) fn effective_resource_limits(service: &Service) -> Limits {
    let limits = service.deploy.as_ref().and_then(|deploy| deploy.resources.limits.clone()).unwrap_or_default();
    Limits {
        cpus: limits.cpus.or(service.cpus).filter(|cpus| *cpus != Cpus(0)),
        memory: limits.memory.or(service.mem_limit).filter(|memory| *memory != Bytes(0)),
        pids: limits.pids.or(service.pids_limit),
    }
}

/// The desired number of containers for a service.
pub(crate) fn desired_replica_count(service: &Service) -> u64 {
    service.scale.or_else(|| service.deploy.as_ref()?.replicas).unwrap_or(1)
}

/// Converts `NAME=ADDRESS` to the swarm's `ADDRESS NAME`.
pub(crate) fn to_hosts_file_line(text: &str) -> String {
    match text.split_once('=') {
        Some((name, address)) => format!("{address} {name}"),
        None => text.to_owned(),
    }
}

/// Converts a mount. A volume gets its engine name, and the project's options in case it must be created.
pub(crate) fn to_docker_mount(project: &Project, mount: &Mount, label: (&str, &str)) -> docker::Mount {
    let source = mount.source.clone().unwrap_or_default();
    let base_mount = docker::Mount {
        kind: mount.r#type.clone(),
        source: source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only.then_some(true),
        consistency: mount.consistency.clone(),
        ..docker::Mount::default()
    };
    match mount.r#type.as_str() {
        "bind" => {
            let bind = mount.bind.clone().unwrap_or_default();
            let has_recursive_mode = |setting: &str| (bind.recursive.as_deref() == Some(setting)).then_some(true);
            let options = BindOptions {
                propagation: bind.propagation.clone(),
                non_recursive: has_recursive_mode("disabled"),
                read_only_non_recursive: has_recursive_mode("writable"),
                read_only_force_recursive: has_recursive_mode("readonly"),
                create_mountpoint: bind.create_host_path.filter(|enabled| *enabled),
                ..BindOptions::default()
            };
            docker::Mount { bind_options: Some(options), ..base_mount }
        }
        "volume" => {
            let (volume, mount_options) = (project.volumes.get(&source), mount.volume.clone().unwrap_or_default());
            let labels = volume.filter(|volume| !volume.external).map(|volume| with_labels(&volume.labels, [label]));
            let options = VolumeOptions {
                no_copy: mount_options.nocopy.then_some(true),
                labels: labels.or_else(|| Some(mount_options.labels).filter(|labels| !labels.is_empty())),
                subpath: mount_options.subpath,
                driver_config: volume.and_then(to_volume_driver_config),
                ..VolumeOptions::default()
            };
            let source = volume.map_or(source, |volume| volume.name.clone());
            docker::Mount { source, volume_options: Some(options), ..base_mount }
        }
        "tmpfs" => {
            let mount_options = mount.tmpfs.clone().unwrap_or_default();
            let (size_bytes, mode) = (mount_options.size.map(|size| size.0), mount_options.mode.map(|mode| mode.0));
            docker::Mount {
                tmpfs_options: Some(TmpfsOptions { size_bytes, mode, ..TmpfsOptions::default() }),
                ..base_mount
            }
        }
        "image" => {
            let subpath = mount.image.clone().unwrap_or_default().subpath;
            docker::Mount { image_options: Some(ImageOptions { subpath, ..ImageOptions::default() }), ..base_mount }
        }
        _ => base_mount,
    }
}

fn to_volume_driver_config(volume: &skep_compose::model::Volume) -> Option<docker::Driver> {
    let options = Some(volume.driver_opts.clone()).filter(|options| !options.is_empty());
    let has_driver_config = !volume.external && (volume.driver.is_some() || options.is_some());
    has_driver_config.then(|| docker::Driver { name: volume.driver.clone(), options })
}

/// The create request for a project's network.
pub(crate) fn to_network_request(network: &Network, labels: Texts, default_driver: &str) -> CreateRequest {
    let to_ipam_config = |pool: &skep_compose::model::Pool| IpamConfig {
        subnet: pool.subnet.clone(),
        gateway: pool.gateway.clone(),
        ip_range: pool.ip_range.clone(),
        auxiliary_addresses: Some(pool.aux_addresses.clone()).filter(|addresses| !addresses.is_empty()),
    };
    CreateRequest {
        name: network.name.clone(),
        driver: network.driver.clone().unwrap_or_else(|| default_driver.to_owned()),
        enable_ipv4: network.enable_ipv4,
        enable_ipv6: network.enable_ipv6.map(Some),
        ipam: Some(Ipam {
            driver: network.ipam.driver.clone().unwrap_or_else(|| "default".to_owned()),
            options: Some(network.ipam.options.clone()).filter(|options| !options.is_empty()),
            config: Some(network.ipam.config.iter().map(to_ipam_config).collect()),
        }),
        internal: network.internal,
        attachable: network.attachable,
        options: Some(network.driver_opts.clone()),
        labels: Some(labels),
        ..CreateRequest::default()
    }
}

/// The contents of a project's secrets or configs by key, except external ones.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if a secret or config has no source. Also fails if a file cannot be read.
pub(crate) fn read_secret_or_config_contents(project: &Project, section: &str) -> Result<BTreeMap<String, Data>> {
    let definitions = if section == "secrets" { &project.secrets } else { &project.configs };
    let mut contents_by_key = BTreeMap::new();
    for (key, definition) in definitions {
        if let Some(bytes) = project.bundled_content(section, key).filter(|_| !definition.external) {
            contents_by_key.insert(key.clone(), Data(bytes.to_vec()));
            continue;
        }
        let data = match project.secret_or_config_source(section, key, definition).map_err(invalid_project_error)? {
            Source::External => continue,
            Source::Text(text) => text.into_bytes(),
            Source::File(path) => input::read_file(&path).map_err(Error::file("read", &path))?,
        };
        contents_by_key.insert(key.clone(), Data(data));
    }
    Ok(contents_by_key)
}

/// Converts a Compose error to a bad argument.
pub(crate) fn invalid_project_error(error: skep_compose::Error) -> Error {
    Error::bad_argument(error.to_string())
}
