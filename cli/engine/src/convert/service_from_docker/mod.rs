//! Converts Docker's service JSON to the swarm's specification. [`super::service_to_docker`] does the reverse.
//!
//! A request is merged over the existing specification: set fields replace, unset ones are kept. A new service is
//! merged over an empty one, so create and update follow the same rules. Unsupported fields are rejected by name for
//! every caller; nothing is silently ignored.

use serde::Serialize;
use skep_base::mount;
use skep_cluster::api::{
    Affinity, Autoscale, BackupPolicy, BackupRetention, BlobReference, ContainerSpec, Dependency, Device, EndpointSpec,
    GlobalJob, GlobalService, HealthCheck, Hook, LogDriver, Mount, NetworkAttachmentSpec, Placement, Platform,
    PortConfig, PublishMode, ReplicatedJob, ReplicatedService, ResourceRequirements, Resources, RestartCondition,
    RestartPolicy, Schedule, ServiceSpec, TaskSpec, Ulimit, UpdateConfig, UpdateFailureAction, service_spec,
};
use skep_common::limits;
use skep_common::names::is_cdi_device;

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
        Some(name) => match T::of_word(name) {
            Some(value) => Ok(Some(value)),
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
    let follows_nodes = request.mode.global.is_some() || request.mode.global_job.is_some();
    if follows_nodes && placement.is_some_and(|placement| placement.max_replicas.is_some()) {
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

/// Merges a request into a specification.
///
/// # Errors
/// Same errors as [`to_proto_spec`].
pub(crate) fn merge_spec(spec: &mut ServiceSpec, requested: &docker::ServiceSpec) -> Result<()> {
    reject_unknown_fields(&requested.other)?;
    let annotations = spec.annotations.get_or_insert_default();
    set_if_some(&mut annotations.name, requested.name.as_ref());
    set_if_some(&mut annotations.labels, requested.labels.as_ref());
    let task = spec.task.get_or_insert_default();
    merge_task_spec(task, &requested.task_template)?;
    let template_networks = requested.task_template.networks.as_ref();
    // Clients older than API 1.25 send the networks outside the task template.
    let networks =
        template_networks.filter(|networks| !networks.is_empty()).or(requested.networks.as_ref()).or(template_networks);
    if let Some(networks) = networks {
        task.networks = networks.iter().map(to_proto_network).collect();
    }
    if let Some(mode) = to_proto_mode(&requested.mode)? {
        spec.mode = Some(mode);
    }
    if let Some(requested) = &requested.schedule {
        merge_schedule(spec.schedule.get_or_insert_default(), requested)?;
    }
    if let Some(requested) = &requested.update_config {
        merge_update_config(&mut spec.update, requested, true)?;
    }
    if let Some(requested) = &requested.rollback_config {
        merge_update_config(&mut spec.rollback, requested, false)?;
    }
    if let Some(requested) = &requested.autoscale {
        merge_autoscale(&mut spec.autoscale, requested);
    }
    set_if_some(&mut spec.rebalance, requested.rebalance.as_ref());
    set_if_some(&mut spec.rebalance_parallelism, requested.rebalance_parallelism.as_ref());
    merge_volume_settings(spec, requested)?;
    if let Some(routes) = &requested.routes {
        spec.routes = to_canonical_routes(routes)?;
    }
    if let Some(after) = &requested.after {
        spec.after = after.iter().map(to_proto_dependency).collect::<Result<_>>()?;
    }
    merge_endpoint(spec.endpoint.get_or_insert_default(), &requested.endpoint_spec.clone().unwrap_or_default())
}

fn merge_volume_settings(spec: &mut ServiceSpec, requested: &docker::ServiceSpec) -> Result<()> {
    if let Some(is_on) = requested.volume_affinity {
        (spec.volume_affinity, spec.no_volume_affinity) = (is_on, !is_on);
    }
    match requested.volume_on_drain.as_deref() {
        None => {}
        Some(action @ ("" | "stay" | "move")) => spec.move_volumes_on_drain = action == "move",
        Some(other) => return Err(Error::bad_argument(format!("invalid volume-on-drain {other:?}: use stay or move"))),
    }
    if let Some(backups) = &requested.volume_backups {
        spec.backups = backups.iter().map(to_proto_backup).collect::<Result<_>>()?;
    }
    Ok(())
}

/// Converts a backup policy. The managers validate its volume, target and schedule.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown consistency mode.
pub(crate) fn to_proto_backup(requested: &docker::VolumeBackup) -> Result<BackupPolicy> {
    let mut policy = BackupPolicy {
        volume: requested.volume.clone(),
        target: requested.target.clone(),
        schedule: requested.schedule.clone().unwrap_or_default(),
        time_zone: requested.time_zone.clone().unwrap_or_default(),
        pre_hook: requested.pre_hook.clone().unwrap_or_default(),
        post_hook: requested.post_hook.clone().unwrap_or_default(),
        keep: requested.keep.as_ref().map(|keep| BackupRetention {
            last: keep.last.unwrap_or_default(),
            hourly: keep.hourly.unwrap_or_default(),
            daily: keep.daily.unwrap_or_default(),
            weekly: keep.weekly.unwrap_or_default(),
            monthly: keep.monthly.unwrap_or_default(),
            yearly: keep.yearly.unwrap_or_default(),
        }),
        ..BackupPolicy::default()
    };
    let consistency = parse_enum(requested.consistency.as_deref(), |mode| {
        format!("invalid backup consistency {mode:?}: use pause, stop or none")
    })?;
    policy.set_consistency(consistency.unwrap_or_default());
    Ok(policy)
}

/// Converts a dependency: a service to wait for.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown condition.
pub(crate) fn to_proto_dependency(requested: &docker::Dependency) -> Result<Dependency> {
    let mut dependency = Dependency { service: requested.service.clone(), ..Dependency::default() };
    let condition = parse_enum(requested.condition.as_deref(), |condition| {
        format!("invalid condition {condition:?}, only started, healthy and completed are supported")
    })?;
    dependency.set_condition(condition.unwrap_or_default());
    Ok(dependency)
}

/// A maximum of 0 disables autoscaling.
fn merge_autoscale(limits: &mut Option<Autoscale>, requested: &docker::Autoscale) {
    let autoscale = limits.get_or_insert(Autoscale { min_replicas: 1, ..Autoscale::default() });
    set_if_some(&mut autoscale.min_replicas, requested.min_replicas.as_ref());
    set_if_some(&mut autoscale.max_replicas, requested.max_replicas.as_ref());
    set_if_some(&mut autoscale.cpu_percent, requested.cpu_percent.as_ref());
    set_if_some(&mut autoscale.memory_percent, requested.memory_percent.as_ref());
    if requested.max_replicas == Some(0) {
        *limits = None;
    }
}

fn to_proto_mode(mode: &docker::Mode) -> Result<Option<service_spec::Mode>> {
    let replicated = mode.replicated.as_ref().map(|mode| {
        let replicas = mode.replicas.unwrap_or(1);
        service_spec::Mode::Replicated(ReplicatedService { replicas })
    });
    let replicated_job = mode.replicated_job.as_ref().map(|job| {
        let max_concurrent = job.max_concurrent.unwrap_or(1);
        let total_completions = job.total_completions.unwrap_or(max_concurrent);
        service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions })
    });
    let global = mode.global.as_ref().map(|_| service_spec::Mode::Global(GlobalService {}));
    let global_job = mode.global_job.as_ref().map(|_| service_spec::Mode::GlobalJob(GlobalJob {}));
    let mut modes = [replicated, replicated_job, global, global_job].into_iter().flatten();
    match (modes.next(), modes.next()) {
        (_, Some(_)) => Err(Error::bad_argument("must specify only one service mode")),
        (mode, None) => Ok(mode),
    }
}

fn merge_schedule(schedule: &mut Schedule, requested: &docker::Schedule) -> Result<()> {
    set_if_some(&mut schedule.cron, requested.cron.as_ref());
    set_if_some(&mut schedule.time_zone, requested.time_zone.as_ref());
    schedule.history = requested.history.or(schedule.history);
    let overlap = parse_enum(requested.overlap.as_deref(), |overlap| {
        format!("invalid overlap {overlap:?}, only allow, forbid and replace are supported")
    })?;
    if let Some(overlap) = overlap {
        schedule.set_overlap(overlap);
    }
    Ok(())
}

fn merge_update_config(
    config: &mut Option<UpdateConfig>,
    requested: &docker::UpdateConfig,
    may_roll_back: bool,
) -> Result<()> {
    let config =
        config.get_or_insert_with(|| UpdateConfig { parallelism: PARALLELISM_DEFAULT, ..UpdateConfig::default() });
    set_if_some(&mut config.parallelism, requested.parallelism.as_ref());
    set_if_some(&mut config.delay_ns, requested.delay.as_ref());
    config.monitor_ns = requested.monitor.or(config.monitor_ns);
    set_if_some(&mut config.progress_deadline_ns, requested.progress_deadline.as_ref());
    set_if_some(&mut config.canary, requested.canary.as_ref());
    config.max_unavailable = requested.max_unavailable.or(config.max_unavailable);
    if let Some(ratio) = requested.max_failure_ratio.clone() {
        config.max_failure_ratio = ratio.checked()?.value();
    }
    let invalid_action_message = |action: &str| format!("invalid failure action {action:?}");
    match parse_enum(requested.failure_action.as_deref(), invalid_action_message)? {
        Some(UpdateFailureAction::Rollback) if !may_roll_back => {
            return Err(Error::bad_argument(invalid_action_message(UpdateFailureAction::Rollback.word())));
        }
        Some(action) => config.set_failure_action(action),
        None => {}
    }
    let order = parse_enum(requested.order.as_deref(), |order| {
        format!("invalid order {order:?}, only start-first and stop-first are supported")
    })?;
    if let Some(order) = order {
        config.set_order(order);
    }
    Ok(())
}

fn merge_endpoint(endpoint: &mut EndpointSpec, requested: &docker::EndpointSpec) -> Result<()> {
    if let Some(ports) = &requested.ports {
        endpoint.ports = ports.iter().map(to_proto_port).collect::<Result<_>>()?;
    }
    let mode = parse_enum(requested.mode.as_deref(), |mode| {
        format!("invalid endpoint mode {mode:?}, only vip and dnsrr are supported")
    })?;
    if let Some(mode) = mode {
        endpoint.set_mode(mode);
    }
    let balance = parse_enum(requested.balance.as_deref(), |balance| {
        format!("invalid endpoint balance {balance:?}, only round-robin, least-connections and source are supported")
    })?;
    if let Some(balance) = balance {
        endpoint.set_balance(balance);
    }
    set_if_some(&mut endpoint.idle_timeout_ns, requested.idle_timeout.as_ref());
    Ok(())
}

/// Converts a published port.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown enum name.
pub(crate) fn to_proto_port(port: &docker::PortConfig) -> Result<PortConfig> {
    let mut converted = PortConfig {
        name: port.name.clone().unwrap_or_default(),
        target_port: port.target_port.unwrap_or_default(),
        published_port: port.published_port.unwrap_or_default(),
        host_ip: port.host_ip.clone().unwrap_or_default(),
        ..PortConfig::default()
    };
    converted.set_protocol(
        parse_enum(port.protocol.as_deref(), invalid_value_message("PortConfig.Protocol"))?.unwrap_or_default(),
    );
    converted.set_publish_mode(
        parse_enum(port.publish_mode.as_deref(), invalid_value_message("PortConfig.PublishMode"))?.unwrap_or_default(),
    );
    converted.masquerade = match port.source.as_deref() {
        None | Some("" | "client") => false,
        Some(MASQUERADE) if converted.publish_mode() == PublishMode::Ingress => true,
        Some(MASQUERADE) => {
            return Err(Error::bad_argument("source=masquerade is for ports of the routing mesh, not for mode=host"));
        }
        Some(other) => {
            return Err(Error::bad_argument(format!("invalid source value {other}: use client or masquerade")));
        }
    };
    Ok(converted)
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
    requested: &docker::FileReference,
    id: Option<&String>,
    name: Option<&String>,
) -> Result<BlobReference> {
    let file = requested.file.clone().unwrap_or_default();
    let name = name.cloned().unwrap_or_default();
    let parse_id = |field: &str, text: Option<String>| match text.as_deref() {
        None | Some("") => Ok(0),
        Some(text) => text
            .parse()
            .map_err(|_| Error::bad_argument(format!("invalid {field} of {name}: {text:?} is not a number"))),
    };
    let is_env = match requested.kind.as_deref() {
        None | Some("" | "mount") => false,
        Some("env") => true,
        Some(other) => return Err(Error::bad_argument(format!("invalid type {other:?} of {name}: use mount or env"))),
    };
    Ok(BlobReference {
        blob_id: id.cloned().unwrap_or_default(),
        target: file.name.unwrap_or_else(|| name.clone()),
        uid: parse_id("uid", file.uid)?,
        gid: parse_id("gid", file.gid)?,
        mode: file.mode.unwrap_or(FILE_MODE_DEFAULT),
        version: requested.content_version.unwrap_or_default(),
        on_change: requested.on_change.clone().unwrap_or_default(),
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

fn merge_task_spec(task: &mut TaskSpec, requested: &docker::TaskSpec) -> Result<()> {
    reject_unknown_fields(&requested.other)?;
    reject_if_present("PluginSpec", requested.plugin_spec.as_ref())?;
    reject_if_present("NetworkAttachmentSpec", requested.network_attachment_spec.as_ref())?;
    if let Some(runtime) = requested.runtime.as_deref().filter(|runtime| !["", RUNTIME].contains(runtime)) {
        return Err(Error::new(ErrorKind::NotSupported, format!("the runtime {runtime:?} is not supported")));
    }
    merge_container(task.container.get_or_insert_default(), &requested.container_spec.clone().unwrap_or_default())?;
    if let Some(requested) = &requested.resources {
        merge_resources(task.resources.get_or_insert_default(), requested)?;
    }
    if let Some(requested) = &requested.restart_policy {
        merge_restart_policy(task.restart.get_or_insert_default(), requested)?;
    }
    if let Some(requested) = &requested.placement {
        merge_placement(task.placement.get_or_insert_default(), requested);
    }
    if let Some(requested) = &requested.log_driver {
        let is_unset =
            requested.name.as_deref() == Some("") && requested.options.as_ref().is_none_or(|it| it.is_empty());
        task.log_driver =
            (!is_unset).then(|| to_proto_log_driver(&merge_log_driver(task.log_driver.as_ref(), requested)));
    }
    set_if_some(&mut task.single, requested.single.as_ref());
    task.stop_drain_ns = requested.stop_drain.or(task.stop_drain_ns);
    if requested.force_update != 0 {
        task.force_update = requested.force_update;
    }
    Ok(())
}

/// Options without a driver name are merged into those of the current driver.
pub(crate) fn merge_log_driver(current: Option<&LogDriver>, requested: &Driver) -> Driver {
    let extra_options = requested.options.as_ref().filter(|options| requested.name.is_none() && !options.is_empty());
    let Some((current, extra_options)) = current.zip(extra_options) else { return requested.clone() };
    let mut options = current.options.clone();
    options.extend(extra_options.clone());
    Driver { name: Some(current.name.clone()), options: Some(options) }
}

/// Converts a log driver.
pub(crate) fn to_proto_log_driver(driver: &Driver) -> LogDriver {
    let name = driver.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(LOG_DRIVER_DEFAULT);
    LogDriver { name: name.to_owned(), options: driver.options.clone().unwrap_or_default() }
}

fn merge_resources(requirements: &mut ResourceRequirements, requested: &docker::ResourceRequirements) -> Result<()> {
    if let Some(requested) = &requested.limits {
        limits::check_memory(requested.memory_bytes)?;
        if requested.pids.is_some_and(|pids| pids < 0) {
            return Err(Error::bad_argument("--limit-pids cannot be negative"));
        }
        reject_if_present("GenericResources", requested.generic_resources.as_ref())?;
        merge_resource_amounts(&mut requirements.limits, requested);
        set_if_some(&mut requirements.limit_pids, requested.pids.as_ref());
    }
    if let Some(requested) = &requested.reservations {
        merge_resource_amounts(&mut requirements.reservations, requested);
        if let Some(resources) = &requested.generic_resources {
            requirements.reservations.get_or_insert_default().generic =
                generic_resources::parse_reservations(resources)?;
        }
    }
    requirements.swap_bytes = requested.swap_bytes.or(requirements.swap_bytes);
    if let Some(swappiness) = requested.memory_swappiness {
        // In Docker, -1 means the node's default.
        requirements.memory_swappiness = Some(swappiness).filter(|value| *value != -1);
        limits::check_swappiness(requirements.memory_swappiness)?;
    }
    Ok(())
}

fn merge_resource_amounts(amounts: &mut Option<Resources>, requested: &docker::Amounts) {
    // An empty object changes nothing.
    if requested.nano_cpus.is_some() || requested.memory_bytes.is_some() {
        let amounts = amounts.get_or_insert_default();
        set_if_some(&mut amounts.nano_cpus, requested.nano_cpus.as_ref());
        set_if_some(&mut amounts.memory_bytes, requested.memory_bytes.as_ref());
    }
}

fn merge_restart_policy(policy: &mut RestartPolicy, requested: &docker::RestartPolicy) -> Result<()> {
    let condition = parse_enum(requested.condition.as_deref(), |condition| {
        format!("invalid restart condition {condition:?}, only none, on-failure and any are supported")
    })?;
    if let Some(condition) = condition {
        policy.set_condition(condition);
    }
    policy.delay_ns = requested.delay.or(policy.delay_ns);
    set_if_some(&mut policy.max_attempts, requested.max_attempts.as_ref());
    set_if_some(&mut policy.window_ns, requested.window.as_ref());
    policy.delay_max_ns = requested.max_delay.or(policy.delay_max_ns);
    Ok(())
}

fn merge_placement(placement: &mut Placement, requested: &docker::Placement) {
    set_if_some(&mut placement.constraints, requested.constraints.as_ref());
    set_if_some(&mut placement.max_replicas_per_node, requested.max_replicas.as_ref());
    if let Some(requested) = &requested.preferences {
        (placement.spread, placement.affinities) = split_preferences(requested);
    }
    if let Some(platforms) = &requested.platforms {
        let platform = |platform: &docker::Platform| Platform {
            architecture: platform.architecture.clone().unwrap_or_default(),
            os: platform.os.clone().unwrap_or_default(),
        };
        placement.platforms = platforms.iter().map(platform).collect();
    }
}

/// Splits placement preferences into spread labels and service affinities.
pub(crate) fn split_preferences(preferences: &[docker::Preference]) -> (Vec<String>, Vec<Affinity>) {
    let spread = preferences.iter().filter_map(|preference| preference.spread.as_ref());
    let affinities = preferences.iter().filter_map(|preference| preference.affinity.as_ref());
    (
        spread.map(|spread| spread.spread_descriptor.clone()).collect(),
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
    // Keep the spelling: Ansible updates a service until it reads back what it requested.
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
    let parsed = parse_device_mapping(mapping)?;
    let source = parsed.source.to_string_lossy().into_owned();
    Ok(Device { source, target: parsed.target, permissions: parsed.permissions })
}

/// In a health check, zero values and an empty command inherit the image's setting or the default.
fn merge_health_check(check: &mut HealthCheck, requested: &HealthConfig) {
    // Setting any health check option re-enables a disabled check.
    if check.test.first().is_some_and(|kind| kind == "NONE") {
        check.test.clear();
    }
    set_if_some(&mut check.test, requested.test.as_ref());
    set_if_some(&mut check.interval_ns, requested.interval.as_ref());
    set_if_some(&mut check.timeout_ns, requested.timeout.as_ref());
    set_if_some(&mut check.start_period_ns, requested.start_period.as_ref());
    set_if_some(&mut check.start_interval_ns, requested.start_interval.as_ref());
    if let Some(retries) = requested.retries.filter(|retries| *retries >= 0) {
        check.retries = u32::try_from(retries).unwrap_or(u32::MAX);
    }
}

/// Converts a mount.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid mount, [`ErrorKind::NotSupported`] for options that tasks do not support.
pub(crate) fn to_proto_mount(requested: &docker_mount::Mount) -> Result<Mount> {
    let parsed = parse_docker_mount(requested)?;
    reject_if_set("BindOptions.NonRecursive", &parsed.not_recursive)?;
    reject_if_set("BindOptions.ReadOnlyNonRecursive", &parsed.writable_below)?;
    reject_if_set("TmpfsOptions.Options", &parsed.tmpfs_options)?;
    mount::validate_mount(&parsed).map_err(Error::bad_argument)?;
    Ok(mount::to_proto_mount_spec(&parsed))
}

#[cfg(test)]
mod tests;
