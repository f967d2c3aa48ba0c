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

/// Parses an enum name; `refused` builds the error for an unknown one. Go's empty string means unset.
fn parse_enum<T: EnumName>(given: Option<&str>, refused: impl FnOnce(&str) -> String) -> Result<Option<T>> {
    match given {
        None | Some("") => Ok(None),
        Some(word) => match T::of_word(word) {
            Some(value) => Ok(Some(value)),
            None => Err(Error::bad_argument(refused(word))),
        },
    }
}

fn invalid_value_message(what: &str) -> impl FnOnce(&str) -> String {
    move |word| format!("invalid {what}: {word:?}")
}

/// Overwrites `field` if a value is given.
fn set_if_some<T: Clone>(field: &mut T, given: Option<&T>) {
    if let Some(given) = given {
        field.clone_from(given);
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
        // The next run is the next try.
        let policy = spec.task.get_or_insert_default().restart.get_or_insert_default();
        policy.set_condition(RestartCondition::None);
    }
    Ok(spec)
}

/// Merges a request into a specification.
///
/// # Errors
/// As [`to_proto_spec`].
pub(crate) fn merge_spec(spec: &mut ServiceSpec, given: &docker::ServiceSpec) -> Result<()> {
    reject_unknown_fields(&given.other)?;
    let annotations = spec.annotations.get_or_insert_default();
    set_if_some(&mut annotations.name, given.name.as_ref());
    set_if_some(&mut annotations.labels, given.labels.as_ref());
    let task = spec.task.get_or_insert_default();
    merge_task_spec(task, &given.task_template)?;
    let in_template = given.task_template.networks.as_ref();
    // Clients of before version 1.25 have them beside the template.
    let networks = in_template.filter(|networks| !networks.is_empty()).or(given.networks.as_ref()).or(in_template);
    if let Some(networks) = networks {
        task.networks = networks.iter().map(to_proto_network).collect();
    }
    if let Some(mode) = to_proto_mode(&given.mode)? {
        spec.mode = Some(mode);
    }
    if let Some(given) = &given.schedule {
        merge_schedule(spec.schedule.get_or_insert_default(), given)?;
    }
    if let Some(given) = &given.update_config {
        merge_update_config(&mut spec.update, given, true)?;
    }
    if let Some(given) = &given.rollback_config {
        merge_update_config(&mut spec.rollback, given, false)?;
    }
    if let Some(given) = &given.autoscale {
        merge_autoscale(&mut spec.autoscale, given);
    }
    set_if_some(&mut spec.rebalance, given.rebalance.as_ref());
    set_if_some(&mut spec.rebalance_parallelism, given.rebalance_parallelism.as_ref());
    merge_volume_settings(spec, given)?;
    if let Some(routes) = &given.routes {
        spec.routes = to_canonical_routes(routes)?;
    }
    if let Some(after) = &given.after {
        spec.after = after.iter().map(to_proto_dependency).collect::<Result<_>>()?;
    }
    merge_endpoint(spec.endpoint.get_or_insert_default(), &given.endpoint_spec.clone().unwrap_or_default())
}

fn merge_volume_settings(spec: &mut ServiceSpec, given: &docker::ServiceSpec) -> Result<()> {
    if let Some(is_on) = given.volume_affinity {
        (spec.volume_affinity, spec.no_volume_affinity) = (is_on, !is_on);
    }
    match given.volume_on_drain.as_deref() {
        None => {}
        Some(action @ ("" | "stay" | "move")) => spec.move_volumes_on_drain = action == "move",
        Some(other) => return Err(Error::bad_argument(format!("invalid volume-on-drain {other:?}: use stay or move"))),
    }
    if let Some(backups) = &given.volume_backups {
        spec.backups = backups.iter().map(to_proto_backup).collect::<Result<_>>()?;
    }
    Ok(())
}

/// Converts a backup policy. The managers validate its volume, target and schedule.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown consistency mode.
pub(crate) fn to_proto_backup(given: &docker::VolumeBackup) -> Result<BackupPolicy> {
    let mut policy = BackupPolicy {
        volume: given.volume.clone(),
        target: given.target.clone(),
        schedule: given.schedule.clone().unwrap_or_default(),
        time_zone: given.time_zone.clone().unwrap_or_default(),
        pre_hook: given.pre_hook.clone().unwrap_or_default(),
        post_hook: given.post_hook.clone().unwrap_or_default(),
        keep: given.keep.as_ref().map(|keep| BackupRetention {
            last: keep.last.unwrap_or_default(),
            hourly: keep.hourly.unwrap_or_default(),
            daily: keep.daily.unwrap_or_default(),
            weekly: keep.weekly.unwrap_or_default(),
            monthly: keep.monthly.unwrap_or_default(),
            yearly: keep.yearly.unwrap_or_default(),
        }),
        ..BackupPolicy::default()
    };
    let consistency = parse_enum(given.consistency.as_deref(), |mode| {
        format!("invalid backup consistency {mode:?}: use pause, stop or none")
    })?;
    policy.set_consistency(consistency.unwrap_or_default());
    Ok(policy)
}

/// A service to wait for.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown condition.
pub(crate) fn to_proto_dependency(given: &docker::Dependency) -> Result<Dependency> {
    let mut before = Dependency { service: given.service.clone(), ..Dependency::default() };
    let condition = parse_enum(given.condition.as_deref(), |condition| {
        format!("invalid condition {condition:?}, only started, healthy and completed are supported")
    })?;
    before.set_condition(condition.unwrap_or_default());
    Ok(before)
}

/// A maximum of 0 disables autoscaling.
fn merge_autoscale(limits: &mut Option<Autoscale>, given: &docker::Autoscale) {
    let set = limits.get_or_insert(Autoscale { min_replicas: 1, ..Autoscale::default() });
    set_if_some(&mut set.min_replicas, given.min_replicas.as_ref());
    set_if_some(&mut set.max_replicas, given.max_replicas.as_ref());
    set_if_some(&mut set.cpu_percent, given.cpu_percent.as_ref());
    set_if_some(&mut set.memory_percent, given.memory_percent.as_ref());
    if given.max_replicas == Some(0) {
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
    let mut given = [replicated, replicated_job, global, global_job].into_iter().flatten();
    match (given.next(), given.next()) {
        (_, Some(_)) => Err(Error::bad_argument("must specify only one service mode")),
        (mode, None) => Ok(mode),
    }
}

fn merge_schedule(schedule: &mut Schedule, given: &docker::Schedule) -> Result<()> {
    set_if_some(&mut schedule.cron, given.cron.as_ref());
    set_if_some(&mut schedule.time_zone, given.time_zone.as_ref());
    schedule.history = given.history.or(schedule.history);
    let overlap = parse_enum(given.overlap.as_deref(), |overlap| {
        format!("invalid overlap {overlap:?}, only allow, forbid and replace are supported")
    })?;
    if let Some(overlap) = overlap {
        schedule.set_overlap(overlap);
    }
    Ok(())
}

fn merge_update_config(
    config: &mut Option<UpdateConfig>,
    given: &docker::UpdateConfig,
    may_roll_back: bool,
) -> Result<()> {
    let config =
        config.get_or_insert_with(|| UpdateConfig { parallelism: PARALLELISM_DEFAULT, ..UpdateConfig::default() });
    set_if_some(&mut config.parallelism, given.parallelism.as_ref());
    set_if_some(&mut config.delay_ns, given.delay.as_ref());
    config.monitor_ns = given.monitor.or(config.monitor_ns);
    set_if_some(&mut config.progress_deadline_ns, given.progress_deadline.as_ref());
    set_if_some(&mut config.canary, given.canary.as_ref());
    config.max_unavailable = given.max_unavailable.or(config.max_unavailable);
    if let Some(ratio) = given.max_failure_ratio.clone() {
        config.max_failure_ratio = ratio.checked()?.value();
    }
    let refused = |action: &str| format!("invalid failure action {action:?}");
    match parse_enum(given.failure_action.as_deref(), refused)? {
        Some(UpdateFailureAction::Rollback) if !may_roll_back => {
            return Err(Error::bad_argument(refused(UpdateFailureAction::Rollback.word())));
        }
        Some(action) => config.set_failure_action(action),
        None => {}
    }
    let order = parse_enum(given.order.as_deref(), |order| {
        format!("invalid order {order:?}, only start-first and stop-first are supported")
    })?;
    if let Some(order) = order {
        config.set_order(order);
    }
    Ok(())
}

fn merge_endpoint(endpoint: &mut EndpointSpec, given: &docker::EndpointSpec) -> Result<()> {
    if let Some(ports) = &given.ports {
        endpoint.ports = ports.iter().map(to_proto_port).collect::<Result<_>>()?;
    }
    let mode = parse_enum(given.mode.as_deref(), |mode| {
        format!("invalid endpoint mode {mode:?}, only vip and dnsrr are supported")
    })?;
    if let Some(mode) = mode {
        endpoint.set_mode(mode);
    }
    let balance = parse_enum(given.balance.as_deref(), |balance| {
        format!("invalid endpoint balance {balance:?}, only round-robin, least-connections and source are supported")
    })?;
    if let Some(balance) = balance {
        endpoint.set_balance(balance);
    }
    set_if_some(&mut endpoint.idle_timeout_ns, given.idle_timeout.as_ref());
    Ok(())
}

/// A published port.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown enum name.
pub(crate) fn to_proto_port(port: &docker::PortConfig) -> Result<PortConfig> {
    let mut wanted = PortConfig {
        name: port.name.clone().unwrap_or_default(),
        target_port: port.target_port.unwrap_or_default(),
        published_port: port.published_port.unwrap_or_default(),
        host_ip: port.host_ip.clone().unwrap_or_default(),
        ..PortConfig::default()
    };
    wanted.set_protocol(
        parse_enum(port.protocol.as_deref(), invalid_value_message("PortConfig.Protocol"))?.unwrap_or_default(),
    );
    wanted.set_publish_mode(
        parse_enum(port.publish_mode.as_deref(), invalid_value_message("PortConfig.PublishMode"))?.unwrap_or_default(),
    );
    wanted.masquerade = match port.source.as_deref() {
        None | Some("" | "client") => false,
        Some(MASQUERADE) if wanted.publish_mode() == PublishMode::Ingress => true,
        Some(MASQUERADE) => {
            return Err(Error::bad_argument("source=masquerade is for ports of the routing mesh, not for mode=host"));
        }
        Some(other) => {
            return Err(Error::bad_argument(format!("invalid source value {other}: use client or masquerade")));
        }
    };
    Ok(wanted)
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
pub(crate) fn to_proto_secret(given: &docker::FileReference) -> Result<BlobReference> {
    to_blob_reference(given, given.secret_id.as_ref(), given.secret_name.as_ref())
}

/// Converts a config reference.
///
/// # Errors
/// As [`to_proto_secret`], and [`ErrorKind::NotSupported`] for a config without a file target.
pub(crate) fn to_proto_config(given: &docker::FileReference) -> Result<BlobReference> {
    if given.runtime.as_ref().is_some_and(|runtime| !runtime.is_null()) {
        return Err(Error::new(
            ErrorKind::NotSupported,
            "a config with a Runtime target is not supported: use a File target",
        ));
    }
    to_blob_reference(given, given.config_id.as_ref(), given.config_name.as_ref())
}

fn to_blob_reference(
    given: &docker::FileReference,
    id: Option<&String>,
    name: Option<&String>,
) -> Result<BlobReference> {
    let file = given.file.clone().unwrap_or_default();
    let name = name.cloned().unwrap_or_default();
    let number = |what: &str, text: Option<String>| match text.as_deref() {
        None | Some("") => Ok(0),
        Some(text) => {
            text.parse().map_err(|_| Error::bad_argument(format!("invalid {what} of {name}: {text:?} is not a number")))
        }
    };
    let is_env = match given.kind.as_deref() {
        None | Some("" | "mount") => false,
        Some("env") => true,
        Some(other) => return Err(Error::bad_argument(format!("invalid type {other:?} of {name}: use mount or env"))),
    };
    Ok(BlobReference {
        blob_id: id.cloned().unwrap_or_default(),
        target: file.name.unwrap_or_else(|| name.clone()),
        uid: number("uid", file.uid)?,
        gid: number("gid", file.gid)?,
        mode: file.mode.unwrap_or(FILE_MODE_DEFAULT),
        version: given.content_version.unwrap_or_default(),
        on_change: given.on_change.clone().unwrap_or_default(),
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

fn merge_task_spec(task: &mut TaskSpec, given: &docker::TaskSpec) -> Result<()> {
    reject_unknown_fields(&given.other)?;
    reject_if_present("PluginSpec", given.plugin_spec.as_ref())?;
    reject_if_present("NetworkAttachmentSpec", given.network_attachment_spec.as_ref())?;
    if let Some(runtime) = given.runtime.as_deref().filter(|runtime| !["", RUNTIME].contains(runtime)) {
        return Err(Error::new(ErrorKind::NotSupported, format!("the runtime {runtime:?} is not supported")));
    }
    merge_container(task.container.get_or_insert_default(), &given.container_spec.clone().unwrap_or_default())?;
    if let Some(given) = &given.resources {
        merge_resources(task.resources.get_or_insert_default(), given)?;
    }
    if let Some(given) = &given.restart_policy {
        merge_restart_policy(task.restart.get_or_insert_default(), given)?;
    }
    if let Some(given) = &given.placement {
        merge_placement(task.placement.get_or_insert_default(), given);
    }
    if let Some(given) = &given.log_driver {
        let is_unset = given.name.as_deref() == Some("") && given.options.as_ref().is_none_or(|it| it.is_empty());
        task.log_driver = (!is_unset).then(|| to_proto_log_driver(&merge_log_driver(task.log_driver.as_ref(), given)));
    }
    set_if_some(&mut task.single, given.single.as_ref());
    task.stop_drain_ns = given.stop_drain.or(task.stop_drain_ns);
    if given.force_update != 0 {
        task.force_update = given.force_update;
    }
    Ok(())
}

/// Options without a driver name are merged into those of the current driver.
pub(crate) fn merge_log_driver(present: Option<&LogDriver>, given: &Driver) -> Driver {
    let more = given.options.as_ref().filter(|options| given.name.is_none() && !options.is_empty());
    let Some((present, more)) = present.zip(more) else { return given.clone() };
    let mut options = present.options.clone();
    options.extend(more.clone());
    Driver { name: Some(present.name.clone()), options: Some(options) }
}

/// Converts a log driver.
pub(crate) fn to_proto_log_driver(driver: &Driver) -> LogDriver {
    let name = driver.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(LOG_DRIVER_DEFAULT);
    LogDriver { name: name.to_owned(), options: driver.options.clone().unwrap_or_default() }
}

fn merge_resources(requirements: &mut ResourceRequirements, given: &docker::ResourceRequirements) -> Result<()> {
    if let Some(given) = &given.limits {
        limits::check_memory(given.memory_bytes)?;
        if given.pids.is_some_and(|pids| pids < 0) {
            return Err(Error::bad_argument("--limit-pids cannot be negative"));
        }
        reject_if_present("GenericResources", given.generic_resources.as_ref())?;
        merge_resource_amounts(&mut requirements.limits, given);
        set_if_some(&mut requirements.limit_pids, given.pids.as_ref());
    }
    if let Some(given) = &given.reservations {
        merge_resource_amounts(&mut requirements.reservations, given);
        if let Some(resources) = &given.generic_resources {
            requirements.reservations.get_or_insert_default().generic =
                generic_resources::parse_reservations(resources)?;
        }
    }
    requirements.swap_bytes = given.swap_bytes.or(requirements.swap_bytes);
    if let Some(swappiness) = given.memory_swappiness {
        // -1 is docker's word for "as the node has it".
        requirements.memory_swappiness = Some(swappiness).filter(|value| *value != -1);
        limits::check_swappiness(requirements.memory_swappiness)?;
    }
    Ok(())
}

fn merge_resource_amounts(amounts: &mut Option<Resources>, given: &docker::Amounts) {
    // An empty object asks for nothing.
    if given.nano_cpus.is_some() || given.memory_bytes.is_some() {
        let amounts = amounts.get_or_insert_default();
        set_if_some(&mut amounts.nano_cpus, given.nano_cpus.as_ref());
        set_if_some(&mut amounts.memory_bytes, given.memory_bytes.as_ref());
    }
}

fn merge_restart_policy(policy: &mut RestartPolicy, given: &docker::RestartPolicy) -> Result<()> {
    let condition = parse_enum(given.condition.as_deref(), |condition| {
        format!("invalid restart condition {condition:?}, only none, on-failure and any are supported")
    })?;
    if let Some(condition) = condition {
        policy.set_condition(condition);
    }
    policy.delay_ns = given.delay.or(policy.delay_ns);
    set_if_some(&mut policy.max_attempts, given.max_attempts.as_ref());
    set_if_some(&mut policy.window_ns, given.window.as_ref());
    policy.delay_max_ns = given.max_delay.or(policy.delay_max_ns);
    Ok(())
}

fn merge_placement(placement: &mut Placement, given: &docker::Placement) {
    set_if_some(&mut placement.constraints, given.constraints.as_ref());
    set_if_some(&mut placement.max_replicas_per_node, given.max_replicas.as_ref());
    if let Some(given) = &given.preferences {
        (placement.spread, placement.affinities) = split_preferences(given);
    }
    if let Some(platforms) = &given.platforms {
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
        affinities.map(|liked| Affinity { service: liked.service.clone(), weight: liked.weight }).collect(),
    )
}

fn merge_container(container: &mut ContainerSpec, given: &docker::ContainerSpec) -> Result<()> {
    reject_unknown_fields(&given.other)?;
    reject_if_set("Isolation", &given.isolation.as_deref().filter(|isolation| *isolation != "default"))?;
    set_if_some(&mut container.image, given.image.as_ref());
    set_if_some(&mut container.labels, given.labels.as_ref());
    set_if_some(&mut container.command, given.command.as_ref());
    set_if_some(&mut container.args, given.args.as_ref());
    set_if_some(&mut container.hostname, given.hostname.as_ref());
    set_if_some(&mut container.env, given.env.as_ref());
    set_if_some(&mut container.dir, given.dir.as_ref());
    set_if_some(&mut container.user, given.user.as_ref());
    set_if_some(&mut container.groups, given.groups.as_ref());
    set_if_some(&mut container.init, given.init.as_ref());
    set_if_some(&mut container.tty, given.tty.as_ref());
    set_if_some(&mut container.open_stdin, given.open_stdin.as_ref());
    set_if_some(&mut container.read_only, given.read_only.as_ref());
    set_if_some(&mut container.stop_signal, given.stop_signal.as_ref());
    container.stop_grace_period_ns = given.stop_grace_period.or(container.stop_grace_period_ns);
    set_if_some(&mut container.hosts, given.hosts.as_ref());
    set_if_some(&mut container.sysctls, given.sysctls.as_ref());
    // Keep the spelling: Ansible updates a service until it reads back what it requested.
    set_if_some(&mut container.cap_add, given.capability_add.as_ref());
    set_if_some(&mut container.cap_drop, given.capability_drop.as_ref());
    set_if_some(&mut container.oom_score_adj, given.oom_score_adj.as_ref());
    set_if_some(&mut container.privileged, given.privileged.as_ref());
    set_if_some(&mut container.pid_mode, given.pid_mode.as_ref());
    set_if_some(&mut container.ipc_mode, given.ipc_mode.as_ref());
    set_if_some(&mut container.userns_mode, given.userns_mode.as_ref());
    set_if_some(&mut container.shm_size_bytes, given.shm_size.as_ref());
    set_if_some(&mut container.post_start, given.post_start.as_deref().map(to_proto_hooks).as_ref());
    set_if_some(&mut container.pre_stop, given.pre_stop.as_deref().map(to_proto_hooks).as_ref());
    if let Some(devices) = &given.devices {
        container.devices = devices.iter().map(to_proto_device).collect::<Result<_>>()?;
    }
    if given.security_opt.is_some() || given.privileges.is_some() {
        let options = given.security_opt.as_deref().unwrap_or_default();
        container.security_opt = privileges::to_security_options(options, given.privileges.as_ref())?;
    }
    if let Some(dns) = &given.dns_config {
        set_if_some(&mut container.dns_nameservers, dns.nameservers.as_ref());
        set_if_some(&mut container.dns_search, dns.search.as_ref());
        set_if_some(&mut container.dns_options, dns.options.as_ref());
    }
    if let Some(mounts) = &given.mounts {
        container.mounts = mounts.iter().map(to_proto_mount).collect::<Result<_>>()?;
    }
    if let Some(secrets) = &given.secrets {
        container.secrets = secrets.iter().map(to_proto_secret).collect::<Result<_>>()?;
    }
    if let Some(configs) = &given.configs {
        container.configs = configs.iter().map(to_proto_config).collect::<Result<_>>()?;
    }
    if let Some(ulimits) = &given.ulimits {
        container.ulimits = ulimits.iter().map(to_proto_ulimit).collect();
    }
    if let Some(given) = &given.healthcheck {
        merge_health_check(container.health_check.get_or_insert_default(), given);
    }
    Ok(())
}

fn to_proto_hooks(given: &[docker::Hook]) -> Vec<Hook> {
    let hook = |given: &docker::Hook| Hook {
        command: given.cmd.clone(),
        env: given.env.clone(),
        user: given.user.clone(),
        dir: given.working_dir.clone(),
        privileged: given.privileged,
    };
    given.iter().map(hook).collect()
}

/// Converts a device, given by its path or name on the task's node.
///
/// # Errors
/// [`ErrorKind::BadArgument`].
pub(crate) fn to_proto_device(given: &DeviceMapping) -> Result<Device> {
    let name = &given.path_on_host;
    if is_cdi_device(name) {
        return Ok(Device { source: name.clone(), target: name.clone(), permissions: String::new() });
    }
    let wanted = parse_device_mapping(given)?;
    let source = wanted.source.to_string_lossy().into_owned();
    Ok(Device { source, target: wanted.target, permissions: wanted.permissions })
}

/// In a health check, zero values and an empty command inherit the image's setting or the default.
fn merge_health_check(check: &mut HealthCheck, given: &HealthConfig) {
    // Setting any health check option re-enables a disabled check.
    if check.test.first().is_some_and(|word| word == "NONE") {
        check.test.clear();
    }
    set_if_some(&mut check.test, given.test.as_ref());
    set_if_some(&mut check.interval_ns, given.interval.as_ref());
    set_if_some(&mut check.timeout_ns, given.timeout.as_ref());
    set_if_some(&mut check.start_period_ns, given.start_period.as_ref());
    set_if_some(&mut check.start_interval_ns, given.start_interval.as_ref());
    if let Some(retries) = given.retries.filter(|retries| *retries >= 0) {
        check.retries = u32::try_from(retries).unwrap_or(u32::MAX);
    }
}

/// A mount.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid mount, [`ErrorKind::NotSupported`] for options that tasks do not support.
pub(crate) fn to_proto_mount(given: &docker_mount::Mount) -> Result<Mount> {
    let wanted = parse_docker_mount(given)?;
    reject_if_set("BindOptions.NonRecursive", &wanted.not_recursive)?;
    reject_if_set("BindOptions.ReadOnlyNonRecursive", &wanted.writable_below)?;
    reject_if_set("TmpfsOptions.Options", &wanted.tmpfs_options)?;
    mount::validate_mount(&wanted).map_err(Error::bad_argument)?;
    Ok(mount::to_proto_mount_spec(&wanted))
}

#[cfg(test)]
mod tests;
