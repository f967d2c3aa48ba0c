//! Converts Docker's service JSON to the swarm's specification. [`super::service_to_docker`] does the reverse.
//!
//! A request is merged over the existing specification: set fields replace, unset ones are kept. A new service is
//! merged over an empty one, so create and update follow the same rules. Unsupported fields are rejected by name for
//! every caller; nothing is silently ignored.

use serde::Serialize;
use skep_cluster_api::{
    Affinity, Autoscale, BackupPolicy, BackupRetention, BlobReference, ContainerSpec, Dependency, Device, EndpointSpec,
    GlobalJob, GlobalService, HealthCheck, Hook, LogDriver, Mount, NetworkAttachmentSpec, Placement, Platform,
    PortConfig, PublishMode, ReplicatedJob, ReplicatedService, ResourceRequirements, Resources, RestartCondition,
    RestartPolicy, Schedule, ServiceSpec, TaskSpec, Ulimit, UpdateConfig, UpdateFailureAction, service_spec,
};
use skep_common::limits;
use skep_common::names::is_cdi_device;
use skep_worker::mount;

use super::enum_names::{EnumName, MASQUERADE};
use super::{generic_resources, privileges};
use crate::ErrorKind;
use crate::convert::RUNTIME;
use crate::convert::container::config::parse_device_mapping;
use crate::convert::container::mounts::parse_docker_mount;
use crate::convert::routes::to_canonical_routes;
use crate::docker::create::{DeviceMapping, HealthConfig};
use crate::docker::mount::{self as docker_mount, Driver};
use crate::docker::{reject_if_set, reject_unknown_fields, service as docker};
use crate::error::{Error, Result};

/// The log driver of a service that has log options but names no driver.
const LOG_DRIVER_DEFAULT: &str = "json-file";

/// The default file mode of a secret or config.
const FILE_MODE_DEFAULT: u32 = 0o444;

/// The default number of tasks that an update replaces at a time, as in Docker's client.
pub(crate) const PARALLELISM_DEFAULT: u64 = 1;

/// Parses an enum name; `error_message` builds the error for an unknown one. Go's empty string means unset.
fn parse_enum<T: EnumName>(input: Option<&str>, error_message: impl FnOnce(&str) -> String) -> Result<Option<T>> {
    match input {
        None | Some("") => Ok(None),
        Some(name) => match T::from_name(name) {
            Some(enum_variant) => Ok(Some(enum_variant)),
            None => Err(Error::bad_argument(error_message(name))),
        },
    }
}

fn invalid_value_message(field: &str) -> impl FnOnce(&str) -> String {
    move |value| format!("invalid {field}: {value:?}")
}

/// Overwrites `field` if a value is given.
fn set_if_some<T: Clone>(field: &mut T, value: Option<&T>) {
    if let Some(value) = value {
        field.clone_from(value);
    }
}

fn reject_if_present<T: Serialize>(name: &str, value: Option<&T>) -> Result<()> {
    value.map_or(Ok(()), |value| reject_if_set(name, value))
}

/// Converts the request for a new service.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid value, [`ErrorKind::NotSupported`] for an unsupported one.
pub(crate) fn to_proto_spec(request: &docker::ServiceSpec) -> Result<ServiceSpec> {
    let placement = request.task_template.placement.as_ref();
    let is_global = request.mode.global.is_some() || request.mode.global_job.is_some();
    if is_global && placement.is_some_and(|placement| placement.max_replicas.is_some()) {
        return Err(Error::bad_argument(
            "replicas-max-per-node can only be used with replicated or replicated-job mode",
        ));
    }
    let mut spec = ServiceSpec::default();
    merge_spec(&mut spec, request)?;
    spec.mode.get_or_insert(service_spec::Mode::Replicated(ReplicatedService { replicas: 1 }));
    if spec.schedule.is_some() && request.task_template.restart_policy.is_none() {
        // A scheduled job is not restarted by default: its next run is the retry.
        let policy = spec.task.get_or_insert_default().restart.get_or_insert_default();
        policy.set_condition(RestartCondition::None);
    }
    Ok(spec)
}

/// Merges a Docker service spec from an API request into the swarm's service spec.
///
/// # Errors
/// Same errors as [`to_proto_spec`].
pub(crate) fn merge_spec(spec: &mut ServiceSpec, docker_settings: &docker::ServiceSpec) -> Result<()> {
    reject_unknown_fields(&docker_settings.other)?;
    let annotations = spec.annotations.get_or_insert_default();
    set_if_some(&mut annotations.name, docker_settings.name.as_ref());
    set_if_some(&mut annotations.labels, docker_settings.labels.as_ref());
    let task = spec.task.get_or_insert_default();
    merge_task_spec(task, &docker_settings.task_template)?;
    let template_networks = docker_settings.task_template.networks.as_ref();
    // Clients older than API 1.25 send the networks outside the task template.
    let networks = template_networks
        .filter(|networks| !networks.is_empty())
        .or(docker_settings.networks.as_ref())
        .or(template_networks);
    if let Some(networks) = networks {
        task.networks = networks.iter().map(to_proto_network).collect();
    }
    if let Some(mode) = to_proto_mode(&docker_settings.mode)? {
        spec.mode = Some(mode);
    }
    if let Some(schedule) = &docker_settings.schedule {
        merge_schedule(spec.schedule.get_or_insert_default(), schedule)?;
    }
    if let Some(update_config) = &docker_settings.update_config {
        merge_update_config(&mut spec.update, update_config, true)?;
    }
    if let Some(rollback_config) = &docker_settings.rollback_config {
        merge_update_config(&mut spec.rollback, rollback_config, false)?;
    }
    if let Some(autoscale) = &docker_settings.autoscale {
        merge_autoscale(&mut spec.autoscale, autoscale);
    }
    set_if_some(&mut spec.rebalance, docker_settings.rebalance.as_ref());
    set_if_some(&mut spec.rebalance_parallelism, docker_settings.rebalance_parallelism.as_ref());
    merge_volume_settings(spec, docker_settings)?;
    if let Some(routes) = &docker_settings.routes {
        spec.routes = to_canonical_routes(routes)?;
    }
    if let Some(dependencies) = &docker_settings.after {
        spec.after = dependencies.iter().map(to_proto_dependency).collect::<Result<_>>()?;
    }
    merge_endpoint(spec.endpoint.get_or_insert_default(), &docker_settings.endpoint_spec.clone().unwrap_or_default())
}

fn merge_volume_settings(spec: &mut ServiceSpec, docker_spec: &docker::ServiceSpec) -> Result<()> {
    if let Some(affinity_enabled) = docker_spec.volume_affinity {
        (spec.volume_affinity, spec.no_volume_affinity) = (affinity_enabled, !affinity_enabled);
    }
    if let Some(is_single) = docker_spec.task_template.single {
        spec.no_single = !is_single;
    }
    match docker_spec.volume_on_drain.as_deref() {
        None => {}
        Some(action @ ("" | "stay" | "move")) => spec.move_volumes_on_drain = action == "move",
        Some(other) => return Err(Error::bad_argument(format!("invalid volume-on-drain {other:?}: use stay or move"))),
    }
    if let Some(backups) = &docker_spec.volume_backups {
        spec.backups = backups.iter().map(to_proto_backup).collect::<Result<_>>()?;
    }
    Ok(())
}

/// Converts a backup policy. The managers validate its volume, target and schedule.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown consistency mode.
pub(crate) fn to_proto_backup(docker_backup: &docker::VolumeBackup) -> Result<BackupPolicy> {
    let mut policy = BackupPolicy {
        volume: docker_backup.volume.clone(),
        target: docker_backup.target.clone(),
        schedule: docker_backup.schedule.clone().unwrap_or_default(),
        time_zone: docker_backup.time_zone.clone().unwrap_or_default(),
        pre_hook: docker_backup.pre_hook.clone().unwrap_or_default(),
        post_hook: docker_backup.post_hook.clone().unwrap_or_default(),
        keep: docker_backup.keep.as_ref().map(|keep| BackupRetention {
            last: keep.last.unwrap_or_default(),
            hourly: keep.hourly.unwrap_or_default(),
            daily: keep.daily.unwrap_or_default(),
            weekly: keep.weekly.unwrap_or_default(),
            monthly: keep.monthly.unwrap_or_default(),
            yearly: keep.yearly.unwrap_or_default(),
        }),
        ..BackupPolicy::default()
    };
    let consistency = parse_enum(docker_backup.consistency.as_deref(), |mode| {
        format!("invalid backup consistency {mode:?}: use pause, stop or none")
    })?;
    policy.set_consistency(consistency.unwrap_or_default());
    Ok(policy)
}

/// Converts a dependency: a service to wait for.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown condition.
pub(crate) fn to_proto_dependency(docker_dependency: &docker::Dependency) -> Result<Dependency> {
    let mut dependency = Dependency { service: docker_dependency.service.clone(), ..Dependency::default() };
    let condition = parse_enum(docker_dependency.condition.as_deref(), |condition| {
        format!("invalid condition {condition:?}, only started, healthy and completed are supported")
    })?;
    dependency.set_condition(condition.unwrap_or_default());
    Ok(dependency)
}

/// Merges the autoscaling settings. A maximum of 0 disables autoscaling.
fn merge_autoscale(autoscale_spec: &mut Option<Autoscale>, docker_autoscale: &docker::Autoscale) {
    let autoscale = autoscale_spec.get_or_insert(Autoscale { min_replicas: 1, ..Autoscale::default() });
    set_if_some(&mut autoscale.min_replicas, docker_autoscale.min_replicas.as_ref());
    set_if_some(&mut autoscale.max_replicas, docker_autoscale.max_replicas.as_ref());
    set_if_some(&mut autoscale.cpu_percent, docker_autoscale.cpu_percent.as_ref());
    set_if_some(&mut autoscale.memory_percent, docker_autoscale.memory_percent.as_ref());
    if docker_autoscale.max_replicas == Some(0) {
        *autoscale_spec = None;
    }
}

fn to_proto_mode(mode: &docker::Mode) -> Result<Option<service_spec::Mode>> {
    let replicated_mode = mode.replicated.as_ref().map(|mode| {
        let replicas = mode.replicas.unwrap_or(1);
        service_spec::Mode::Replicated(ReplicatedService { replicas })
    });
    let replicated_job = mode.replicated_job.as_ref().map(|job| {
        let max_concurrent = job.max_concurrent.unwrap_or(1);
        let total_completions = job.total_completions.unwrap_or(max_concurrent);
        service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions })
    });
    let global_mode = mode.global.as_ref().map(|_| service_spec::Mode::Global(GlobalService {}));
    let global_job = mode.global_job.as_ref().map(|_| service_spec::Mode::GlobalJob(GlobalJob {}));
    let mut requested_modes = [replicated_mode, replicated_job, global_mode, global_job].into_iter().flatten();
    match (requested_modes.next(), requested_modes.next()) {
        (_, Some(_)) => Err(Error::bad_argument("must specify only one service mode")),
        (mode, None) => Ok(mode),
    }
}

fn merge_schedule(schedule: &mut Schedule, docker_schedule: &docker::Schedule) -> Result<()> {
    set_if_some(&mut schedule.cron, docker_schedule.cron.as_ref());
    set_if_some(&mut schedule.time_zone, docker_schedule.time_zone.as_ref());
    schedule.history = docker_schedule.history.or(schedule.history);
    let overlap_policy = parse_enum(docker_schedule.overlap.as_deref(), |overlap_policy| {
        format!("invalid overlap {overlap_policy:?}, only allow, forbid and replace are supported")
    })?;
    if let Some(overlap_policy) = overlap_policy {
        schedule.set_overlap(overlap_policy);
    }
    Ok(())
}

fn merge_update_config(
    config: &mut Option<UpdateConfig>,
    docker_config: &docker::UpdateConfig,
    may_roll_back: bool,
) -> Result<()> {
    let config = config.get_or_insert_with(|| UpdateConfig {
        parallelism: PARALLELISM_DEFAULT,
        has_no_order: true,
        ..UpdateConfig::default()
    });
    set_if_some(&mut config.parallelism, docker_config.parallelism.as_ref());
    set_if_some(&mut config.delay_ns, docker_config.delay.as_ref());
    config.monitor_ns = docker_config.monitor.or(config.monitor_ns);
    set_if_some(&mut config.progress_deadline_ns, docker_config.progress_deadline.as_ref());
    set_if_some(&mut config.canary, docker_config.canary.as_ref());
    config.max_unavailable = docker_config.max_unavailable.or(config.max_unavailable);
    if let Some(ratio) = docker_config.max_failure_ratio.clone() {
        config.max_failure_ratio = ratio.checked()?.value();
    }
    let invalid_action_message = |action: &str| format!("invalid failure action {action:?}");
    match parse_enum(docker_config.failure_action.as_deref(), invalid_action_message)? {
        Some(UpdateFailureAction::Rollback) if !may_roll_back => {
            return Err(Error::bad_argument(invalid_action_message(UpdateFailureAction::Rollback.word())));
        }
        Some(action) => config.set_failure_action(action),
        None => {}
    }
    let update_order = parse_enum(docker_config.order.as_deref(), |update_order| {
        format!("invalid order {update_order:?}, only start-first and stop-first are supported")
    })?;
    if let Some(update_order) = update_order {
        config.set_order(update_order);
        config.has_no_order = false;
    }
    Ok(())
}

fn merge_endpoint(endpoint: &mut EndpointSpec, docker_endpoint: &docker::EndpointSpec) -> Result<()> {
    if let Some(ports) = &docker_endpoint.ports {
        endpoint.ports = ports.iter().map(to_proto_port).collect::<Result<_>>()?;
    }
    let mode = parse_enum(docker_endpoint.mode.as_deref(), |mode| {
        format!("invalid endpoint mode {mode:?}, only vip and dnsrr are supported")
    })?;
    if let Some(mode) = mode {
        endpoint.set_mode(mode);
    }
    let balancing_method = parse_enum(docker_endpoint.balance.as_deref(), |balancing_method| {
        format!(
            "invalid endpoint balance {balancing_method:?}, only round-robin, least-connections and source are supported"
        )
    })?;
    if let Some(balancing_method) = balancing_method {
        endpoint.set_balance(balancing_method);
    }
    set_if_some(&mut endpoint.idle_timeout_ns, docker_endpoint.idle_timeout.as_ref());
    Ok(())
}

/// Converts a published port.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown enum name.
pub(crate) fn to_proto_port(port: &docker::PortConfig) -> Result<PortConfig> {
    let mut proto_port = PortConfig {
        name: port.name.clone().unwrap_or_default(),
        target_port: port.target_port.unwrap_or_default(),
        published_port: port.published_port.unwrap_or_default(),
        host_ip: port.host_ip.clone().unwrap_or_default(),
        ..PortConfig::default()
    };
    proto_port.set_protocol(
        parse_enum(port.protocol.as_deref(), invalid_value_message("PortConfig.Protocol"))?.unwrap_or_default(),
    );
    proto_port.set_publish_mode(
        parse_enum(port.publish_mode.as_deref(), invalid_value_message("PortConfig.PublishMode"))?.unwrap_or_default(),
    );
    proto_port.masquerade = match port.source.as_deref() {
        None | Some("" | "client") => false,
        Some(MASQUERADE) if proto_port.publish_mode() == PublishMode::Ingress => true,
        Some(MASQUERADE) => {
            return Err(Error::bad_argument("source=masquerade is for ports of the routing mesh, not for mode=host"));
        }
        Some(invalid_source) => {
            return Err(Error::bad_argument(format!(
                "invalid source value {invalid_source}: use client or masquerade"
            )));
        }
    };
    Ok(proto_port)
}

/// Converts a network attachment.
pub(crate) fn to_proto_network(network: &docker::NetworkAttachmentConfig) -> NetworkAttachmentSpec {
    NetworkAttachmentSpec {
        target: network.target.clone().unwrap_or_default(),
        aliases: network.aliases.clone().unwrap_or_default(),
        driver_opts: network.driver_opts.clone().unwrap_or_default(),
        virtual_address: network.virtual_address.clone().unwrap_or_default(),
    }
}

/// Converts a secret reference.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for a non-numeric owner.
pub(crate) fn to_proto_secret(reference: &docker::FileReference) -> Result<BlobReference> {
    to_blob_reference(reference, reference.secret_id.as_ref(), reference.secret_name.as_ref())
}

/// Converts a config reference.
///
/// # Errors
/// As [`to_proto_secret`], and [`ErrorKind::NotSupported`] for a config without a file target.
pub(crate) fn to_proto_config(reference: &docker::FileReference) -> Result<BlobReference> {
    if reference.runtime.as_ref().is_some_and(|runtime| !runtime.is_null()) {
        return Err(Error::new(
            ErrorKind::NotSupported,
            "a config with a Runtime target is not supported: use a File target",
        ));
    }
    to_blob_reference(reference, reference.config_id.as_ref(), reference.config_name.as_ref())
}

fn to_blob_reference(
    docker_reference: &docker::FileReference,
    referenced_id: Option<&String>,
    name: Option<&String>,
) -> Result<BlobReference> {
    let file = docker_reference.file.clone().unwrap_or_default();
    let name = name.cloned().unwrap_or_default();
    let parse_id = |field: &str, text: Option<String>| match text.as_deref() {
        None | Some("") => Ok(0),
        Some(text) => text
            .parse()
            .map_err(|_| Error::bad_argument(format!("invalid {field} of {name}: {text:?} is not a number"))),
    };
    let is_env = match docker_reference.kind.as_deref() {
        None | Some("" | "mount") => false,
        Some("env") => true,
        Some(other) => return Err(Error::bad_argument(format!("invalid type {other:?} of {name}: use mount or env"))),
    };
    Ok(BlobReference {
        blob_id: referenced_id.cloned().unwrap_or_default(),
        target: file.name.unwrap_or_else(|| name.clone()),
        uid: parse_id("uid", file.uid)?,
        gid: parse_id("gid", file.gid)?,
        mode: file.mode.unwrap_or(FILE_MODE_DEFAULT),
        version: docker_reference.content_version.unwrap_or_default(),
        on_change: docker_reference.on_change.clone().unwrap_or_default(),
        in_place: false,
        is_env,
        name,
    })
}

/// Converts a ulimit.
pub(crate) fn to_proto_ulimit(limit: &docker::Ulimit) -> Ulimit {
    Ulimit {
        name: limit.name.clone().unwrap_or_default(),
        soft: limit.soft.unwrap_or_default(),
        hard: limit.hard.unwrap_or_default(),
    }
}

fn merge_task_spec(task: &mut TaskSpec, docker_settings: &docker::TaskSpec) -> Result<()> {
    reject_unknown_fields(&docker_settings.other)?;
    reject_if_present("PluginSpec", docker_settings.plugin_spec.as_ref())?;
    reject_if_present("NetworkAttachmentSpec", docker_settings.network_attachment_spec.as_ref())?;
    if let Some(runtime) = docker_settings.runtime.as_deref().filter(|runtime| !["", RUNTIME].contains(runtime)) {
        return Err(Error::new(ErrorKind::NotSupported, format!("the runtime {runtime:?} is not supported")));
    }
    merge_container(
        task.container.get_or_insert_default(),
        &docker_settings.container_spec.clone().unwrap_or_default(),
    )?;
    if let Some(docker_resources) = &docker_settings.resources {
        merge_resources(task.resources.get_or_insert_default(), docker_resources)?;
    }
    if let Some(docker_policy) = &docker_settings.restart_policy {
        merge_restart_policy(task.restart.get_or_insert_default(), docker_policy)?;
    }
    if let Some(docker_placement) = &docker_settings.placement {
        merge_placement(task.placement.get_or_insert_default(), docker_placement);
    }
    if let Some(docker_driver) = &docker_settings.log_driver {
        let is_unset = docker_driver.name.as_deref() == Some("")
            && docker_driver.options.as_ref().is_none_or(|options| options.is_empty());
        task.log_driver =
            (!is_unset).then(|| to_proto_log_driver(&merge_log_driver(task.log_driver.as_ref(), docker_driver)));
    }
    set_if_some(&mut task.single, docker_settings.single.as_ref());
    task.stop_drain_ns = docker_settings.stop_drain.or(task.stop_drain_ns);
    if docker_settings.force_update != 0 {
        task.force_update = docker_settings.force_update;
    }
    Ok(())
}

/// Log options without a driver name are merged into the options of the current log driver.
pub(crate) fn merge_log_driver(current_driver: Option<&LogDriver>, requested_driver: &Driver) -> Driver {
    let extra_options =
        requested_driver.options.as_ref().filter(|options| requested_driver.name.is_none() && !options.is_empty());
    let Some((current_driver, extra_options)) = current_driver.zip(extra_options) else {
        return requested_driver.clone();
    };
    let mut options = current_driver.options.clone();
    options.extend(extra_options.clone());
    Driver { name: Some(current_driver.name.clone()), options: Some(options) }
}

/// Converts a log driver.
pub(crate) fn to_proto_log_driver(driver: &Driver) -> LogDriver {
    let name = driver.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(LOG_DRIVER_DEFAULT);
    LogDriver { name: name.to_owned(), options: driver.options.clone().unwrap_or_default() }
}

fn merge_resources(
    requirements: &mut ResourceRequirements,
    docker_resources: &docker::ResourceRequirements,
) -> Result<()> {
    if let Some(docker_limits) = &docker_resources.limits {
        limits::check_memory(docker_limits.memory_bytes)?;
        if docker_limits.pids.is_some_and(|pids| pids < 0) {
            return Err(Error::bad_argument("--limit-pids cannot be negative"));
        }
        reject_if_present("GenericResources", docker_limits.generic_resources.as_ref())?;
        merge_resource_amounts(&mut requirements.limits, docker_limits);
        set_if_some(&mut requirements.limit_pids, docker_limits.pids.as_ref());
    }
    if let Some(docker_reservations) = &docker_resources.reservations {
        merge_resource_amounts(&mut requirements.reservations, docker_reservations);
        if let Some(resources) = &docker_reservations.generic_resources {
            requirements.reservations.get_or_insert_default().generic =
                generic_resources::parse_reservations(resources)?;
        }
    }
    requirements.swap_bytes = docker_resources.swap_bytes.or(requirements.swap_bytes);
    if let Some(swappiness) = docker_resources.memory_swappiness {
        // In Docker, a swappiness of -1 means the node's default.
        requirements.memory_swappiness = Some(swappiness).filter(|value| *value != -1);
        limits::check_swappiness(requirements.memory_swappiness)?;
    }
    Ok(())
}

fn merge_resource_amounts(resource_amounts: &mut Option<Resources>, docker_amounts: &docker::Amounts) {
    // A request that sets neither CPU nor memory leaves the stored resource amounts unchanged.
    if docker_amounts.nano_cpus.is_some() || docker_amounts.memory_bytes.is_some() {
        let resource_amounts = resource_amounts.get_or_insert_default();
        set_if_some(&mut resource_amounts.nano_cpus, docker_amounts.nano_cpus.as_ref());
        set_if_some(&mut resource_amounts.memory_bytes, docker_amounts.memory_bytes.as_ref());
    }
}

fn merge_restart_policy(policy: &mut RestartPolicy, docker_policy: &docker::RestartPolicy) -> Result<()> {
    let restart_condition = parse_enum(docker_policy.condition.as_deref(), |restart_condition| {
        format!("invalid restart condition {restart_condition:?}, only none, on-failure and any are supported")
    })?;
    if let Some(restart_condition) = restart_condition {
        policy.set_condition(restart_condition);
    }
    policy.delay_ns = docker_policy.delay.or(policy.delay_ns);
    set_if_some(&mut policy.max_attempts, docker_policy.max_attempts.as_ref());
    set_if_some(&mut policy.window_ns, docker_policy.window.as_ref());
    policy.delay_max_ns = docker_policy.max_delay.or(policy.delay_max_ns);
    Ok(())
}

fn merge_placement(placement: &mut Placement, requested: &docker::Placement) {
    set_if_some(&mut placement.constraints, requested.constraints.as_ref());
    set_if_some(&mut placement.max_replicas_per_node, requested.max_replicas.as_ref());
    if let Some(requested) = &requested.preferences {
        (placement.spread, placement.affinities) = split_preferences(requested);
    }
    if let Some(platforms) = &requested.platforms {
        let to_proto_platform = |platform: &docker::Platform| Platform {
            architecture: platform.architecture.clone().unwrap_or_default(),
            os: platform.os.clone().unwrap_or_default(),
        };
        placement.platforms = platforms.iter().map(to_proto_platform).collect();
    }
}

/// Splits placement preferences into spread labels and service affinities.
pub(crate) fn split_preferences(preferences: &[docker::Preference]) -> (Vec<String>, Vec<Affinity>) {
    let spread_preferences = preferences.iter().filter_map(|preference| preference.spread.as_ref());
    let affinities = preferences.iter().filter_map(|preference| preference.affinity.as_ref());
    (
        spread_preferences.map(|spread| spread.spread_descriptor.clone()).collect(),
        affinities.map(|affinity| Affinity { service: affinity.service.clone(), weight: affinity.weight }).collect(),
    )
}

fn merge_container(container: &mut ContainerSpec, requested: &docker::ContainerSpec) -> Result<()> {
    reject_unknown_fields(&requested.other)?;
    reject_if_set("Isolation", &requested.isolation.as_deref().filter(|isolation| *isolation != "default"))?;
    set_if_some(&mut container.image, requested.image.as_ref());
    set_if_some(&mut container.labels, requested.labels.as_ref());
    set_if_some(&mut container.command, requested.command.as_ref());
    set_if_some(&mut container.args, requested.args.as_ref());
    set_if_some(&mut container.hostname, requested.hostname.as_ref());
    set_if_some(&mut container.env, requested.env.as_ref());
    set_if_some(&mut container.dir, requested.dir.as_ref());
    set_if_some(&mut container.user, requested.user.as_ref());
    set_if_some(&mut container.groups, requested.groups.as_ref());
    set_if_some(&mut container.init, requested.init.as_ref());
    set_if_some(&mut container.tty, requested.tty.as_ref());
    set_if_some(&mut container.open_stdin, requested.open_stdin.as_ref());
    set_if_some(&mut container.read_only, requested.read_only.as_ref());
    set_if_some(&mut container.stop_signal, requested.stop_signal.as_ref());
    container.stop_grace_period_ns = requested.stop_grace_period.or(container.stop_grace_period_ns);
    set_if_some(&mut container.hosts, requested.hosts.as_ref());
    set_if_some(&mut container.sysctls, requested.sysctls.as_ref());
    // Keep capability names as the client spelled them: Ansible updates a service until it reads back what it requested.
    set_if_some(&mut container.cap_add, requested.capability_add.as_ref());
    set_if_some(&mut container.cap_drop, requested.capability_drop.as_ref());
    set_if_some(&mut container.oom_score_adj, requested.oom_score_adj.as_ref());
    set_if_some(&mut container.privileged, requested.privileged.as_ref());
    set_if_some(&mut container.pid_mode, requested.pid_mode.as_ref());
    set_if_some(&mut container.ipc_mode, requested.ipc_mode.as_ref());
    set_if_some(&mut container.userns_mode, requested.userns_mode.as_ref());
    set_if_some(&mut container.shm_size_bytes, requested.shm_size.as_ref());
    set_if_some(&mut container.post_start, requested.post_start.as_deref().map(to_proto_hooks).as_ref());
    set_if_some(&mut container.pre_stop, requested.pre_stop.as_deref().map(to_proto_hooks).as_ref());
    if let Some(devices) = &requested.devices {
        container.devices = devices.iter().map(to_proto_device).collect::<Result<_>>()?;
    }
    if requested.security_opt.is_some() || requested.privileges.is_some() {
        let options = requested.security_opt.as_deref().unwrap_or_default();
        container.security_opt = privileges::to_security_options(options, requested.privileges.as_ref())?;
    }
    if let Some(dns) = &requested.dns_config {
        set_if_some(&mut container.dns_nameservers, dns.nameservers.as_ref());
        set_if_some(&mut container.dns_search, dns.search.as_ref());
        set_if_some(&mut container.dns_options, dns.options.as_ref());
    }
    if let Some(mounts) = &requested.mounts {
        container.mounts = mounts.iter().map(to_proto_mount).collect::<Result<_>>()?;
    }
    if let Some(secrets) = &requested.secrets {
        container.secrets = secrets.iter().map(to_proto_secret).collect::<Result<_>>()?;
    }
    if let Some(configs) = &requested.configs {
        container.configs = configs.iter().map(to_proto_config).collect::<Result<_>>()?;
    }
    if let Some(ulimits) = &requested.ulimits {
        container.ulimits = ulimits.iter().map(to_proto_ulimit).collect();
    }
    if let Some(requested) = &requested.healthcheck {
        merge_health_check(container.health_check.get_or_insert_default(), requested);
    }
    Ok(())
}

fn to_proto_hooks(requested: &[docker::Hook]) -> Vec<Hook> {
    let to_hook = |requested: &docker::Hook| Hook {
        command: requested.cmd.clone(),
        env: requested.env.clone(),
        user: requested.user.clone(),
        dir: requested.working_dir.clone(),
        privileged: requested.privileged,
    };
    requested.iter().map(to_hook).collect()
}

/// Converts a device, given by its path or name on the task's node.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid device mapping.
pub(crate) fn to_proto_device(mapping: &DeviceMapping) -> Result<Device> {
    let name = &mapping.path_on_host;
    if is_cdi_device(name) {
        return Ok(Device { source: name.clone(), target: name.clone(), permissions: String::new() });
    }
    let parsed_device = parse_device_mapping(mapping)?;
    let host_path = parsed_device.source.to_string_lossy().into_owned();
    Ok(Device { source: host_path, target: parsed_device.target, permissions: parsed_device.permissions })
}

/// In a health check, zero values and an empty command inherit the image's setting or the default.
fn merge_health_check(health_check: &mut HealthCheck, docker_check: &HealthConfig) {
    // Setting any health check option re-enables a disabled check.
    if health_check.test.first().is_some_and(|kind| kind == "NONE") {
        health_check.test.clear();
    }
    set_if_some(&mut health_check.test, docker_check.test.as_ref());
    set_if_some(&mut health_check.interval_ns, docker_check.interval.as_ref());
    set_if_some(&mut health_check.timeout_ns, docker_check.timeout.as_ref());
    set_if_some(&mut health_check.start_period_ns, docker_check.start_period.as_ref());
    set_if_some(&mut health_check.start_interval_ns, docker_check.start_interval.as_ref());
    if let Some(retries) = docker_check.retries.filter(|retries| *retries >= 0) {
        health_check.retries = u32::try_from(retries).unwrap_or(u32::MAX);
    }
}

/// Converts a mount.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid mount, [`ErrorKind::NotSupported`] for options that tasks do not support.
pub(crate) fn to_proto_mount(requested_mount: &docker_mount::Mount) -> Result<Mount> {
    let mount_spec = parse_docker_mount(requested_mount)?;
    reject_if_set("BindOptions.NonRecursive", &mount_spec.not_recursive)?;
    reject_if_set("BindOptions.ReadOnlyNonRecursive", &mount_spec.writable_below)?;
    reject_if_set("TmpfsOptions.Options", &mount_spec.tmpfs_options)?;
    mount::validate_mount(&mount_spec).map_err(Error::bad_argument)?;
    Ok(mount::to_proto_mount_spec(&mount_spec))
}

#[cfg(test)]
mod tests;
