//! Converts an inspected Docker container to a request that creates an equivalent one. No I/O.

use std::collections::BTreeSet;
use std::path::Path;

use jiff::Timestamp;
use skep_common::mount_point::same_place;
use skep_runtime::config::TASK_LABEL;

use super::inventory::DockerInventory;
use crate::convert::container::mounts::parse_bind;
use crate::docker::Named;
use crate::docker::container::{Container, MountPoint};
use crate::docker::create::{Config, CreateRequest, EndpointSettings, HostConfig, NetworkingConfig, Resources};
use crate::docker::mount::{Mount, VolumeOptions};
use crate::host::containers::CreateContainer;

/// The label in which task containers have their service's name.
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// The prefix of a mode that joins another container's namespace.
const CONTAINER_MODE_PREFIX: &str = "container:";

/// The length of Docker's short container ID.
const SHORT_ID: usize = 12;

/// The container's name without Docker's leading slash.
pub(super) fn container_name(container: &Container) -> &str {
    container.name.trim_start_matches('/')
}

/// Whether the container is a swarm task, which the swarm recreates.
pub(super) fn is_swarm_task(container: &Container) -> bool {
    container.config.labels.as_ref().is_some_and(|labels| labels.contains_key(TASK_LABEL))
}

/// The Docker command that stops the container and keeps it stopped.
pub(super) fn docker_stop_command(container: &Container) -> String {
    match container.config.labels.as_ref().and_then(|labels| labels.get(SERVICE_LABEL)) {
        Some(service) => format!("docker service scale {service}=0"),
        None => format!("docker stop {}", container_name(container)),
    }
}

/// The names of the volumes that the container mounts.
pub(super) fn mounted_volume_names(container: &Container) -> impl Iterator<Item = &str> {
    container.mounts.iter().filter(|mount| mount.kind == "volume").map(|mount| mount.name.as_str())
}

/// Whether the container mounts this volume for writing.
pub(super) fn writes_to(container: &Container, volume: &str) -> bool {
    container.mounts.iter().any(|mount| mount.kind == "volume" && mount.name == volume && mount.writable)
}

/// Whether the container is meant to run once, like that of `compose run` or `run --rm`.
pub(super) fn is_one_off(container: &Container) -> bool {
    container.host_config.auto_remove || compose_label(container, "oneoff") == "True"
}

pub(super) fn compose_label<'a>(container: &'a Container, key: &str) -> &'a str {
    container
        .config
        .labels
        .as_ref()
        .and_then(|labels| labels.get(&format!("com.docker.compose.{key}")))
        .map_or("", |it| it)
}

/// The containers that Compose's `depends_on` names, each with its condition.
pub(super) fn compose_dependencies<'a>(
    container: &'a Container,
    docker: &'a DockerInventory,
) -> Vec<(&'a str, &'a str)> {
    let mut dependencies = Vec::new();
    // Each entry is `SERVICE:CONDITION:RESTART`.
    for mut fields in compose_label(container, "depends_on").split_terminator(',').map(|entry| entry.split(':')) {
        let (service, condition) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
        let is_named = |other: &&Container| {
            compose_label(other, "project") == compose_label(container, "project")
                && compose_label(other, "service") == service
                && !is_one_off(other)
        };
        dependencies.extend(docker.containers.iter().filter(is_named).map(|other| (container_name(other), condition)));
    }
    dependencies
}

/// The container's user-defined networks.
pub(super) fn user_network_names(container: &Container) -> impl Iterator<Item = &str> {
    let names = container.network_settings.networks.keys().map(String::as_str);
    names.filter(|name| !matches!(*name, "bridge" | "host" | "none"))
}

/// Whether a local container can be a current copy of Docker's: it is not older, and has the same volumes and the same values for the
/// settings that can change without a new container.
pub(super) fn is_copy(local: &Container, original: &Container) -> bool {
    let created_at = |container: &Container| container.created.parse::<Timestamp>().ok();
    created_at(local) >= created_at(original)
        && BTreeSet::from_iter(mounted_volume_names(local)) == mounted_volume_names(original).collect()
        && BTreeSet::from_iter(user_network_names(local)) == user_network_names(original).collect()
        && updatable_settings(&local.host_config) == updatable_settings(&original.host_config)
}

/// The main settings of `docker update`. Daemons write an unset one in several ways.
fn updatable_settings(HostConfig { resources, restart_policy, .. }: &HostConfig) -> impl PartialEq {
    let Resources { memory, memory_reservation, nano_cpus, cpu_quota, cpu_shares, pids_limit, .. } = *resources;
    let limits = [memory, memory_reservation, nano_cpus, cpu_quota, cpu_shares, pids_limit.flatten()];
    let restart = Some(restart_policy.clone()).filter(|policy| !matches!(policy.name.as_str(), "" | "no"));
    (limits.map(|limit| limit.filter(|value| *value > 0)), resources.cpuset_cpus.clone().unwrap_or_default(), restart)
}

/// Sorts the containers so that each follows its dependencies.
pub(super) fn sort_by_dependencies(docker: &DockerInventory) -> Vec<&Container> {
    let mut pending_containers: Vec<&Container> =
        docker.containers.iter().filter(|container| !is_swarm_task(container)).collect();
    // Without a stated dependency, as with Compose v1, the order of their last starts has worked.
    pending_containers.sort_by_key(|container| container.state.started_at.parse::<Timestamp>().ok());
    let mut sorted_containers = Vec::new();
    while !pending_containers.is_empty() {
        let names: BTreeSet<&str> = pending_containers.iter().map(|container| container_name(container)).collect();
        let has_pending_dependency = |container: &&Container| {
            container_dependency_names(container, docker).iter().any(|dependency| names.contains(dependency.as_str()))
        };
        let (blocked_containers, ready_containers): (Vec<_>, Vec<_>) =
            pending_containers.iter().copied().partition(has_pending_dependency);
        // Containers in a dependency cycle may be created in any order.
        let has_cycle = ready_containers.is_empty();
        sorted_containers.extend(if has_cycle { blocked_containers.clone() } else { ready_containers });
        pending_containers = if has_cycle { Vec::new() } else { blocked_containers };
    }
    sorted_containers
}

/// The names of the containers whose namespaces `container` shares, to which it links, or on which it depends in Compose.
fn container_dependency_names(container: &Container, docker: &DockerInventory) -> Vec<String> {
    let host_config = &container.host_config;
    let namespace_modes = [&host_config.network_mode, &host_config.pid_mode, &host_config.ipc_mode]
        .map(|mode| replace_id_with_name(mode, docker));
    let namespace_owners =
        namespace_modes.iter().filter_map(|mode| mode.strip_prefix(CONTAINER_MODE_PREFIX).map(str::to_owned));
    let links = host_config.links.iter().flatten().flatten();
    let linked_names = links.map(|link| link.split(':').next().unwrap_or_default().trim_start_matches('/').to_owned());
    let services = compose_dependencies(container, docker).into_iter().map(|(name, _)| name.to_owned());
    namespace_owners
        .chain(linked_names)
        .chain(services)
        .filter(|dependency| dependency != container_name(container))
        .collect()
}

/// Turns each bind mount of a path in one of Docker's volumes into a mount of that volume, so that it follows the data to the copy.
pub(super) fn redirect_mounts(docker: &mut DockerInventory) {
    let DockerInventory { volumes, containers, swarm, redirected_mounts, .. } = docker;
    let mut as_volume = |source: &str, target: &str, is_read_only: bool| {
        let mut volumes = volumes.iter().filter(|volume| volume.mountpoint.ends_with("/_data"));
        let (volume, rest) = volumes.find_map(|it| Some((it, Path::new(source).strip_prefix(&it.mountpoint).ok()?)))?;
        redirected_mounts.insert(source.to_owned());
        let subpath = Some(rest.display().to_string()).filter(|path| !path.is_empty());
        Some(Mount {
            kind: "volume".to_owned(),
            source: volume.name.clone(),
            target: target.to_owned(),
            read_only: is_read_only.then_some(true),
            volume_options: Some(VolumeOptions { no_copy: Some(true), subpath, ..VolumeOptions::default() }),
            ..Mount::default()
        })
    };
    for Container { mounts, host_config, .. } in containers {
        for point in mounts.iter_mut().filter(|point| point.kind == "bind") {
            let Some(mount) = as_volume(&point.source, &point.destination, !point.writable) else { continue };
            (point.kind, point.name) = (mount.kind.clone(), mount.source.clone());
            let is_other = |text: &String| !parse_bind(text).is_ok_and(|bind| same_place(&bind.target, &mount.target));
            host_config.binds.iter_mut().flatten().for_each(|binds| binds.retain(is_other));
            let requested = host_config.mounts.get_or_insert_default();
            requested.retain(|other| !same_place(&other.target, &mount.target));
            requested.push(mount);
        }
    }
    let specs =
        swarm.iter_mut().flat_map(|it| &mut it.services).flat_map(|it| &mut it.spec.task_template.container_spec);
    for mount in specs.flat_map(|spec| spec.mounts.iter_mut().flatten()).filter(|mount| mount.kind == "bind") {
        if let Some(volume) = as_volume(&mount.source, &mount.target, mount.read_only == Some(true)) {
            *mount = volume;
        }
    }
}

/// The request with which Docker's container was created.
pub(super) fn to_create_request(container: &Container, docker: &DockerInventory) -> CreateContainer {
    let host = to_migrated_host_config(container, docker);
    let has_no_endpoints =
        matches!(host.network_mode.as_str(), "host" | "none") || host.network_mode.starts_with(CONTAINER_MODE_PREFIX);
    let endpoints = container.network_settings.networks.iter().filter(|_| !has_no_endpoints);
    let endpoints: Named<EndpointSettings> = endpoints
        .map(|(network, settings)| (network.clone(), requested_endpoint_settings(container, network, settings, docker)))
        .collect();
    let body = CreateRequest {
        config: to_migrated_config(container, docker),
        host_config: Some(host),
        networking_config: Some(NetworkingConfig { endpoints_config: Some(endpoints) }),
        ..CreateRequest::default()
    };
    CreateContainer { name: Some(container_name(container).to_owned()), body, ..CreateContainer::default() }
}

fn short_id(container: &Container) -> &str {
    container.id.get(..SHORT_ID).unwrap_or(&container.id)
}

/// The container's configuration. Docker has already merged the image's settings into it.
fn to_migrated_config(container: &Container, docker: &DockerInventory) -> Config {
    let mut config = container.config.clone();
    let is_default_hostname = config.hostname == short_id(container)
        || config.hostname == docker.info.name && container.host_config.network_mode == "host";
    if is_default_hostname || container.host_config.network_mode.starts_with(CONTAINER_MODE_PREFIX) {
        config.hostname.clear();
        config.domainname.clear();
    }
    // An empty list would select the image's entrypoint, which the user has cleared.
    config.entrypoint = Some(config.entrypoint.filter(|args| !args.is_empty()).unwrap_or_else(|| vec![String::new()]));
    // Clear `Config.Volumes`, because the migrated `HostConfig` already mounts each of the container's volumes by name.
    config.volumes = None;
    config
}

fn to_migrated_host_config(container: &Container, docker: &DockerInventory) -> HostConfig {
    let mut host_config = container.host_config.clone();
    for mode in [&mut host_config.network_mode, &mut host_config.pid_mode, &mut host_config.ipc_mode] {
        *mode = replace_id_with_name(mode, docker);
    }
    // Docker reports its default masked and read-only paths if the user set none. Only empty lists are treated as set by the user.
    for paths in [&mut host_config.masked_paths, &mut host_config.readonly_paths] {
        *paths = paths.take().filter(|paths| paths.as_ref().is_some_and(Vec::is_empty));
    }
    host_config.runtime = host_config.runtime.filter(|runtime| !runtime.starts_with("io.containerd.runc."));
    name_anonymous_volumes(&mut host_config, &container.mounts);
    let implicit_binds = container
        .mounts
        .iter()
        .filter(|mount| mount.kind != "tmpfs" && !is_explicit_mount(&host_config, mount))
        .map(format_bind_spec);
    let binds: Vec<String> = host_config.binds.iter().flatten().flatten().cloned().chain(implicit_binds).collect();
    host_config.binds = Some(Some(binds));
    // The mounts already include the volumes of `--volumes-from`.
    host_config.volumes_from = None;
    host_config
}

/// Fills in the names that Docker generated for anonymous volumes.
fn name_anonymous_volumes(host_config: &mut HostConfig, mounts: &[MountPoint]) {
    for mount_spec in host_config
        .mounts
        .iter_mut()
        .flatten()
        .filter(|mount_spec| mount_spec.kind == "volume" && mount_spec.source.is_empty())
    {
        let mount_point = mounts.iter().find(|mount| same_place(&mount.destination, &mount_spec.target));
        mount_spec.source = mount_point.map(|mount| mount.name.clone()).unwrap_or_default();
    }
}

/// Whether a mount was requested when the container was created. The others are anonymous volumes and volumes of other
/// containers.
fn is_explicit_mount(host_config: &HostConfig, mount: &MountPoint) -> bool {
    let bind_targets =
        host_config.binds.iter().flatten().flatten().filter_map(|text| parse_bind(text).ok()).map(|spec| spec.target);
    let mount_targets = host_config.mounts.iter().flatten().map(|mount_spec| mount_spec.target.clone());
    bind_targets.chain(mount_targets).any(|target| same_place(&target, &mount.destination))
}

fn format_bind_spec(mount: &MountPoint) -> String {
    let source = if mount.kind == "volume" { &mount.name } else { &mount.source };
    let options = if mount.writable { "" } else { ":ro" };
    format!("{source}:{}{options}", mount.destination)
}

/// Replaces the container or network ID in a namespace mode, such as `container:ID`, with its name, because IDs differ after the migration.
fn replace_id_with_name(namespace_mode: &str, docker: &DockerInventory) -> String {
    if let Some(id) = namespace_mode.strip_prefix(CONTAINER_MODE_PREFIX) {
        let referenced_object =
            docker.containers.iter().find(|candidate| !id.is_empty() && candidate.id.starts_with(id));
        return format!(
            "{CONTAINER_MODE_PREFIX}{}",
            referenced_object.map_or(id.trim_start_matches('/'), container_name)
        );
    }
    let referenced_object = docker.networks.iter().find(|network| network.id == namespace_mode);
    referenced_object.map_or_else(|| namespace_mode.to_owned(), |network| network.name.clone())
}

/// The endpoint settings that the user requested. The rest was assigned by Docker: the old addresses, and the
/// container's id as an alias.
fn requested_endpoint_settings(
    container: &Container,
    network: &str,
    settings: &EndpointSettings,
    docker: &DockerInventory,
) -> EndpointSettings {
    let mut aliases = settings.aliases.clone().unwrap_or_default();
    aliases.retain(|alias| alias != short_id(container));
    EndpointSettings {
        // Docker reports an address that the swarm has assigned as if the user had requested it.
        ipam_config: settings.ipam_config.clone().filter(|_| !docker.is_swarm_network(network)),
        links: settings.links.clone(),
        aliases: Some(aliases).filter(|_| network != "bridge"),
        driver_opts: settings.driver_opts.clone(),
        gw_priority: settings.gw_priority,
        ..EndpointSettings::default()
    }
}
