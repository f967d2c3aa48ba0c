//! Converts the swarm's services and tasks to Docker's JSON. [`super::service_from_docker`] does the reverse.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use skep_cluster_api::{
    Affinity, BackupPolicy, BlobKind, BlobReference, ContainerSpec, Dependency, Device, EndpointSpec, Hook, JobRun,
    KeptPort, Mount, Network, PortConfig, Resources, RestartPolicy, Service, ServiceCounts, ServiceSpec, Task,
    TaskSpec, TaskState, UpdateConfig, UpdateState, service_spec,
};
use skep_cluster_model::{GRACE_DEFAULT_NS, MONITOR_DEFAULT_NS, RESTART_DELAY_MAX_DEFAULT_NS, Task as ModelTask};

use super::enum_names::{EnumName, MASQUERADE};
use super::{generic_resources, privileges};
use crate::convert::RUNTIME;
use crate::convert::request_form::{default_restart_policy, restore_spec_as_requested};
use crate::docker::create::{DeviceMapping, HealthConfig};
use crate::docker::mount::{self as docker_mount, Driver};
use crate::docker::{Empty, service as docker, task as docker_task};
use crate::time::{rfc3339, timestamp};

/// Go's `omitempty`: empty values are omitted.
trait UnlessEmpty: Sized {
    fn unless_empty(self) -> Option<Self>;
}

macro_rules! unless_empty {
    ($($kind:ty: $is_empty:expr),+ $(,)?) => {$(
        impl UnlessEmpty for $kind {
            fn unless_empty(self) -> Option<Self> {
                let is_empty: fn(&Self) -> bool = $is_empty;
                (!is_empty(&self)).then_some(self)
            }
        }
    )+};
}

unless_empty! {
    String: String::is_empty,
    BTreeMap<String, String>: BTreeMap::is_empty,
    bool: |flag| !flag,
    i64: |number| *number == 0,
    u64: |number| *number == 0,
    u32: |number| *number == 0,
}

impl<T> UnlessEmpty for Vec<T> {
    fn unless_empty(self) -> Option<Self> {
        (!self.is_empty()).then_some(self)
    }
}

/// `None` if the value equals its type's default.
fn none_if_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn format_time(nanoseconds: i64) -> String {
    rfc3339(timestamp(nanoseconds))
}

/// Converts a service, with its task counts if requested.
pub(crate) fn to_docker_service(service: &Service, task_counts: Option<ServiceCounts>) -> docker::Service {
    let meta = service.meta.unwrap_or_default();
    let status = service.update_status.as_ref().filter(|status| status.state() != UpdateState::Unknown);
    let spec = restore_spec_as_requested(service.spec.as_ref());
    let mut endpoint = to_docker_endpoint(service);
    if spec.endpoint_spec.is_none() && endpoint.virtual_ips.is_none() {
        endpoint.spec = docker::EndpointSpec::default();
    }
    docker::Service {
        id: service.id.clone(),
        version: docker::Version { index: meta.version },
        created_at: format_time(meta.created_at_ns),
        updated_at: format_time(meta.updated_at_ns),
        spec,
        previous_spec: service.previous_spec.as_ref().map(|previous| restore_spec_as_requested(Some(previous))),
        endpoint,
        update_status: status.map(|status| docker::UpdateStatus {
            state: Some(status.state().word().to_owned()),
            started_at: Some(format_time(status.started_at_ns)),
            completed_at: (status.completed_at_ns != 0).then(|| format_time(status.completed_at_ns)),
            message: Some(status.message.clone()),
        }),
        service_status: task_counts.map(|task_counts| docker::ServiceStatus {
            running_tasks: task_counts.running,
            desired_tasks: task_counts.desired,
            completed_tasks: task_counts.completed,
        }),
        job_status: service.job_status.map(|status| docker::JobStatus {
            job_iteration: docker::Version { index: status.iteration },
            last_execution: (status.last_execution_ns != 0).then(|| format_time(status.last_execution_ns)),
            next_execution: (status.next_execution_ns != 0).then(|| format_time(status.next_execution_ns)),
            runs: None,
        }),
        autoscale_status: service.autoscale.map(|status| docker::AutoscaleStatus {
            replicas: status.replicas,
            changed_at: (status.changed_at_ns != 0).then(|| format_time(status.changed_at_ns)),
            cpu_percent: status.cpu_percent,
            memory_percent: status.memory_percent,
        }),
        allocation_error: service.allocation_error.clone().unless_empty(),
    }
}

/// Converts one run of a scheduled job.
pub(crate) fn to_docker_job_run(run: &JobRun) -> docker::JobRun {
    docker::JobRun {
        iteration: run.iteration,
        state: run.state().word().to_owned(),
        started_at: format_time(run.started_ns),
        ended_at: (run.ended_ns != 0).then(|| format_time(run.ended_ns)),
        err: run.err.clone().unless_empty(),
    }
}

/// Converts a service specification.
pub(crate) fn to_docker_spec(spec: Option<&ServiceSpec>) -> docker::ServiceSpec {
    let spec = spec.cloned().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let mode = match spec.mode {
        Some(service_spec::Mode::Global(_)) => docker::Mode { global: Some(Empty {}), ..docker::Mode::default() },
        Some(service_spec::Mode::Replicated(mode)) => docker::Mode {
            replicated: Some(docker::Replicated { replicas: Some(mode.replicas) }),
            ..docker::Mode::default()
        },
        Some(service_spec::Mode::ReplicatedJob(job)) => docker::Mode {
            replicated_job: Some(docker::ReplicatedJob {
                max_concurrent: Some(job.max_concurrent),
                total_completions: Some(job.total_completions),
            }),
            ..docker::Mode::default()
        },
        Some(service_spec::Mode::GlobalJob(_)) => {
            docker::Mode { global_job: Some(Empty {}), ..docker::Mode::default() }
        }
        None => docker::Mode::default(),
    };
    let endpoint = spec.endpoint.unwrap_or_default();
    let mut task_template = to_docker_task_spec(&spec.task.unwrap_or_default());
    task_template.single = task_template.single.or(spec.no_single.then_some(false));
    if spec.schedule.is_some() {
        // For a cron job, an omitted restart policy would be parsed as `none` when a client sends the spec back.
        task_template.restart_policy.get_or_insert_with(default_restart_policy);
    }
    docker::ServiceSpec {
        name: Some(annotations.name),
        labels: Some(annotations.labels),
        task_template,
        mode,
        update_config: spec.update.as_ref().map(to_docker_update_config),
        rollback_config: spec.rollback.as_ref().map(to_docker_update_config),
        is_complete: false,
        networks: None,
        endpoint_spec: Some(docker::EndpointSpec {
            mode: Some(endpoint.mode().word().to_owned()),
            balance: balancing_method_name(&endpoint),
            idle_timeout: endpoint.idle_timeout_ns.unless_empty(),
            ports: to_docker_ports(&endpoint.ports).unless_empty(),
        }),
        schedule: spec.schedule.as_ref().map(|schedule| docker::Schedule {
            cron: Some(schedule.cron.clone()),
            time_zone: schedule.time_zone.clone().unless_empty(),
            overlap: Some(schedule.overlap().word().to_owned()),
            history: schedule.history,
        }),
        autoscale: spec.autoscale.map(|limits| docker::Autoscale {
            min_replicas: Some(limits.min_replicas),
            max_replicas: Some(limits.max_replicas),
            cpu_percent: limits.cpu_percent.unless_empty(),
            memory_percent: limits.memory_percent.unless_empty(),
        }),
        rebalance: spec.rebalance.then_some(true),
        rebalance_parallelism: spec.rebalance_parallelism.unless_empty(),
        volume_affinity: (spec.volume_affinity || spec.no_volume_affinity).then_some(spec.volume_affinity),
        volume_on_drain: spec.move_volumes_on_drain.then(|| "move".to_owned()),
        volume_backups: spec.backups.iter().map(to_docker_backup).collect::<Vec<_>>().unless_empty(),
        routes: spec.routes.clone().unless_empty(),
        after: spec.after.iter().map(to_docker_dependency).collect::<Vec<_>>().unless_empty(),
        other: Map::new(),
    }
}

fn to_docker_backup(policy: &BackupPolicy) -> docker::VolumeBackup {
    let retention = policy.keep.unwrap_or_default();
    docker::VolumeBackup {
        volume: policy.volume.clone(),
        target: policy.target.clone(),
        consistency: Some(policy.consistency().word().to_owned()),
        schedule: policy.schedule.clone().unless_empty(),
        time_zone: policy.time_zone.clone().unless_empty(),
        pre_hook: policy.pre_hook.clone().unless_empty(),
        post_hook: policy.post_hook.clone().unless_empty(),
        keep: none_if_default(docker::BackupRetention {
            last: retention.last.unless_empty(),
            hourly: retention.hourly.unless_empty(),
            daily: retention.daily.unless_empty(),
            weekly: retention.weekly.unless_empty(),
            monthly: retention.monthly.unless_empty(),
            yearly: retention.yearly.unless_empty(),
        }),
    }
}

fn to_docker_dependency(dependency: &Dependency) -> docker::Dependency {
    docker::Dependency {
        service: dependency.service.clone(),
        condition: Some(dependency.condition().word().to_owned()),
    }
}

fn to_docker_task_spec(task: &TaskSpec) -> docker::TaskSpec {
    let requirements = task.resources.clone().unwrap_or_default();
    let mut limits = to_docker_resource_amounts(requirements.limits.as_ref());
    limits.pids = requirements.limit_pids.unless_empty();
    let networks: Vec<docker::NetworkAttachmentConfig> = task
        .networks
        .iter()
        .map(|network| docker::NetworkAttachmentConfig {
            target: Some(network.target.clone()),
            aliases: network.aliases.clone().unless_empty(),
            driver_opts: network.driver_opts.clone().unless_empty(),
            virtual_address: network.virtual_address.clone().unless_empty(),
        })
        .collect();
    docker::TaskSpec {
        container_spec: Some(to_docker_container(&task.container.clone().unwrap_or_default())),
        resources: Some(docker::ResourceRequirements {
            limits: Some(limits),
            reservations: Some(to_docker_resource_amounts(requirements.reservations.as_ref())),
            swap_bytes: requirements.swap_bytes,
            memory_swappiness: requirements.memory_swappiness,
        }),
        restart_policy: task.restart.as_ref().and_then(to_docker_restart_policy),
        placement: Some(to_docker_placement(task)),
        networks: networks.unless_empty(),
        log_driver: task
            .log_driver
            .as_ref()
            .map(|driver| Driver { name: Some(driver.name.clone()), options: Some(driver.options.clone()) }),
        force_update: task.force_update,
        single: task.single.then_some(true),
        stop_drain: task.stop_drain_ns,
        runtime: Some(RUNTIME.to_owned()),
        ..docker::TaskSpec::default()
    }
}

/// The restart policy as requested, without the default maximum delay that every service gets.
fn to_docker_restart_policy(policy: &RestartPolicy) -> Option<docker::RestartPolicy> {
    let delay_max_ns = policy.delay_max_ns.filter(|delay| *delay != RESTART_DELAY_MAX_DEFAULT_NS);
    let requested_policy = RestartPolicy { delay_max_ns, ..*policy };
    (requested_policy != RestartPolicy::default()).then(|| docker::RestartPolicy {
        condition: Some(requested_policy.condition().word().to_owned()),
        delay: requested_policy.delay_ns,
        max_attempts: Some(requested_policy.max_attempts),
        window: requested_policy.window_ns.unless_empty(),
        max_delay: requested_policy.delay_max_ns,
    })
}

fn to_docker_placement(task: &TaskSpec) -> docker::Placement {
    let placement = task.placement.clone().unwrap_or_default();
    let to_spread_preference = |descriptor: &String| docker::Preference {
        spread: Some(docker::Spread { spread_descriptor: descriptor.clone() }),
        affinity: None,
    };
    let to_docker_preference = |affinity: &Affinity| docker::Preference {
        spread: None,
        affinity: Some(docker::Affinity { service: affinity.service.clone(), weight: affinity.weight }),
    };
    let preferences =
        placement.spread.iter().map(to_spread_preference).chain(placement.affinities.iter().map(to_docker_preference));
    let to_docker_platform = |platform: &skep_cluster_api::Platform| docker::Platform {
        architecture: Some(platform.architecture.clone()),
        os: Some(platform.os.clone()),
    };
    docker::Placement {
        preferences: preferences.collect::<Vec<_>>().unless_empty(),
        max_replicas: placement.max_replicas_per_node.unless_empty(),
        platforms: placement.platforms.iter().map(to_docker_platform).collect::<Vec<_>>().unless_empty(),
        constraints: placement.constraints.unless_empty(),
    }
}

fn to_docker_resource_amounts(resources: Option<&Resources>) -> docker::Amounts {
    let resources = resources.cloned().unwrap_or_default();
    docker::Amounts {
        nano_cpus: resources.nano_cpus.unless_empty(),
        memory_bytes: resources.memory_bytes.unless_empty(),
        generic_resources: generic_resources::to_docker_generic_resources(&resources),
        ..docker::Amounts::default()
    }
}

fn to_docker_container(spec: &ContainerSpec) -> docker::ContainerSpec {
    let ulimits = spec.ulimits.iter().map(|limit| docker::Ulimit {
        name: Some(limit.name.clone()),
        hard: Some(limit.hard),
        soft: Some(limit.soft),
    });
    let (privileges, security_opt) = privileges::to_docker_privileges(&spec.security_opt);
    docker::ContainerSpec {
        image: Some(spec.image.clone()),
        labels: spec.labels.clone().unless_empty(),
        command: spec.command.clone().unless_empty(),
        args: spec.args.clone().unless_empty(),
        hostname: spec.hostname.clone().unless_empty(),
        env: spec.env.clone().unless_empty(),
        dir: spec.dir.clone().unless_empty(),
        user: spec.user.clone().unless_empty(),
        groups: spec.groups.clone().unless_empty(),
        init: Some(spec.init),
        stop_signal: spec.stop_signal.clone().unless_empty(),
        tty: spec.tty.unless_empty(),
        open_stdin: spec.open_stdin.unless_empty(),
        read_only: spec.read_only.unless_empty(),
        mounts: spec.mounts.iter().map(to_docker_mount).collect::<Vec<_>>().unless_empty(),
        stop_grace_period: Some(spec.stop_grace_period_ns.unwrap_or(GRACE_DEFAULT_NS)),
        healthcheck: spec.health_check.as_ref().map(|check| HealthConfig {
            test: check.test.clone().unless_empty(),
            interval: check.interval_ns.unless_empty(),
            timeout: check.timeout_ns.unless_empty(),
            start_period: check.start_period_ns.unless_empty(),
            start_interval: check.start_interval_ns.unless_empty(),
            retries: i64::from(check.retries).unless_empty(),
        }),
        hosts: spec.hosts.clone().unless_empty(),
        dns_config: Some(docker::DnsConfig {
            nameservers: spec.dns_nameservers.clone().unless_empty(),
            search: spec.dns_search.clone().unless_empty(),
            options: spec.dns_options.clone().unless_empty(),
        }),
        secrets: to_docker_file_references(BlobKind::Secret, &spec.secrets).unless_empty(),
        configs: to_docker_file_references(BlobKind::Config, &spec.configs).unless_empty(),
        isolation: Some("default".to_owned()),
        sysctls: spec.sysctls.clone().unless_empty(),
        capability_add: spec.cap_add.clone().unless_empty(),
        capability_drop: spec.cap_drop.clone().unless_empty(),
        ulimits: ulimits.collect::<Vec<_>>().unless_empty(),
        oom_score_adj: spec.oom_score_adj.unless_empty(),
        privileged: spec.privileged.unless_empty(),
        devices: spec.devices.iter().map(to_docker_device).collect::<Vec<_>>().unless_empty(),
        pid_mode: spec.pid_mode.clone().unless_empty(),
        ipc_mode: spec.ipc_mode.clone().unless_empty(),
        userns_mode: spec.userns_mode.clone().unless_empty(),
        shm_size: spec.shm_size_bytes.unless_empty(),
        post_start: to_docker_hooks(&spec.post_start).unless_empty(),
        pre_stop: to_docker_hooks(&spec.pre_stop).unless_empty(),
        privileges,
        security_opt: security_opt.unless_empty(),
        ..docker::ContainerSpec::default()
    }
}

fn to_docker_hooks(hooks: &[Hook]) -> Vec<docker::Hook> {
    let convert_hook = |hook: &Hook| docker::Hook {
        cmd: hook.command.clone(),
        env: hook.env.clone(),
        user: hook.user.clone(),
        working_dir: hook.dir.clone(),
        privileged: hook.privileged,
    };
    hooks.iter().map(convert_hook).collect()
}

fn to_docker_file_references(kind: BlobKind, references: &[BlobReference]) -> Vec<docker::FileReference> {
    let convert_reference = |reference: &BlobReference| {
        let (id, name) = (Some(reference.blob_id.clone()), Some(reference.name.clone()));
        let base_reference = docker::FileReference {
            file: Some(docker::FileTarget {
                name: Some(reference.target.clone()),
                uid: Some(reference.uid.to_string()),
                gid: Some(reference.gid.to_string()),
                mode: Some(reference.mode),
            }),
            content_version: reference.version.unless_empty(),
            on_change: reference.on_change.clone().unless_empty(),
            kind: reference.is_env.then(|| "env".to_owned()),
            ..docker::FileReference::default()
        };
        match kind {
            BlobKind::Secret | BlobKind::Login => {
                docker::FileReference { secret_id: id, secret_name: name, ..base_reference }
            }
            BlobKind::Config => docker::FileReference { config_id: id, config_name: name, ..base_reference },
        }
    };
    references.iter().map(convert_reference).collect()
}

fn to_docker_device(device: &Device) -> DeviceMapping {
    DeviceMapping {
        path_on_host: device.source.clone(),
        path_in_container: device.target.clone(),
        cgroup_permissions: device.permissions.clone(),
    }
}

fn to_docker_mount(mount: &Mount) -> docker_mount::Mount {
    docker_mount::Mount {
        kind: mount.r#type().word().to_owned(),
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only.unless_empty(),
        bind_options: none_if_default(docker_mount::BindOptions {
            propagation: mount.bind_propagation.clone().unless_empty(),
            create_mountpoint: mount.bind_create_source.unless_empty(),
            ..docker_mount::BindOptions::default()
        }),
        volume_options: none_if_default(docker_mount::VolumeOptions {
            no_copy: mount.volume_no_copy.unless_empty(),
            labels: mount.volume_labels.clone().unless_empty(),
            subpath: mount.volume_subpath.clone().unless_empty(),
            driver_config: none_if_default(docker_mount::Driver {
                name: mount.volume_driver.clone().unless_empty(),
                options: mount.volume_driver_options.clone().unless_empty(),
            }),
            ..docker_mount::VolumeOptions::default()
        }),
        image_options: none_if_default(docker_mount::ImageOptions {
            subpath: mount.image_subpath.clone().unless_empty(),
            ..docker_mount::ImageOptions::default()
        }),
        tmpfs_options: none_if_default(docker_mount::TmpfsOptions {
            size_bytes: mount.tmpfs_size_bytes.unless_empty(),
            mode: mount.tmpfs_mode.unless_empty(),
            ..docker_mount::TmpfsOptions::default()
        }),
        ..docker_mount::Mount::default()
    }
}

pub(crate) fn to_docker_update_config(config: &UpdateConfig) -> docker::UpdateConfig {
    docker::UpdateConfig {
        parallelism: Some(config.parallelism),
        delay: config.delay_ns.unless_empty(),
        failure_action: Some(config.failure_action().word().to_owned()),
        monitor: Some(config.monitor_ns.unwrap_or(MONITOR_DEFAULT_NS)),
        max_failure_ratio: docker::Ratio::try_from(config.max_failure_ratio).ok(),
        order: (!config.has_no_order).then(|| config.order().word().to_owned()),
        progress_deadline: config.progress_deadline_ns.unless_empty(),
        canary: config.canary.unless_empty(),
        max_unavailable: config.max_unavailable,
    }
}

fn to_docker_ports(ports: &[PortConfig]) -> Vec<docker::PortConfig> {
    let convert_port = |port: &PortConfig| docker::PortConfig {
        name: port.name.clone().unless_empty(),
        protocol: Some(port.protocol().word().to_owned()),
        target_port: Some(port.target_port),
        published_port: port.published_port.unless_empty(),
        publish_mode: Some(port.publish_mode().word().to_owned()),
        host_ip: port.host_ip.clone().unless_empty(),
        source: port.masquerade.then(|| MASQUERADE.to_owned()),
    };
    ports.iter().map(convert_port).collect()
}

/// The name of the load-balancing method; `None` for the default, round robin, which Docker also uses.
fn balancing_method_name(endpoint: &EndpointSpec) -> Option<String> {
    none_if_default(endpoint.balance()).map(|balance| balance.word().to_owned())
}

fn to_docker_endpoint(service: &Service) -> docker::Endpoint {
    let endpoint = service.endpoint.clone().unwrap_or_default();
    let endpoint_spec = service.spec.as_ref().and_then(|spec| spec.endpoint.clone()).unwrap_or_default();
    let convert_vip = |vip: &skep_cluster_api::VirtualIp| docker::VirtualIp {
        network_id: Some(vip.network_id.clone()),
        addr: Some(vip.address.clone()),
    };
    docker::Endpoint {
        spec: docker::EndpointSpec {
            mode: Some(endpoint_spec.mode().word().to_owned()),
            balance: balancing_method_name(&endpoint_spec),
            idle_timeout: endpoint_spec.idle_timeout_ns.unless_empty(),
            ports: to_docker_ports(&endpoint_spec.ports).unless_empty(),
        },
        ports: to_docker_ports(&endpoint.ports).unless_empty(),
        virtual_ips: endpoint.virtual_ips.iter().map(convert_vip).collect::<Vec<_>>().unless_empty(),
        kept_ports: None,
    }
}

/// Converts a published port that a node does not forward because one of the host's processes uses it.
pub(crate) fn to_docker_conflicting_port(conflict: &KeptPort) -> docker::ConflictingPort {
    let port = conflict.port.unwrap_or_default();
    docker::ConflictingPort {
        node_id: conflict.node_id.clone(),
        hostname: conflict.hostname.clone(),
        protocol: port.protocol().word().to_owned(),
        published_port: port.port,
    }
}

/// A network in the format used inside tasks, which differs from that of the network list.
pub(crate) fn to_docker_attached_network(network: &Network) -> Map<String, Value> {
    let meta = network.meta.unwrap_or_default();
    let entry = super::network::swarm_network_to_list_entry(network);
    let ipam_configs = entry.ipam.config.unwrap_or_default();
    let driver = json!({ "Name": entry.ipam.driver });
    let mut spec = json!({
        "Name": entry.name,
        "Labels": entry.labels,
        "DriverConfiguration": { "Name": entry.driver },
        "IPAMOptions": { "Driver": driver },
        "Scope": entry.scope,
    });
    for (name, is_set) in [("Internal", entry.internal), ("Attachable", entry.attachable), ("Ingress", entry.ingress)] {
        if is_set {
            spec[name] = true.into();
        }
    }
    let network_json_fields = [
        ("ID", json!(entry.id)),
        ("Version", json!({ "Index": meta.version })),
        ("CreatedAt", json!(format_time(meta.created_at_ns))),
        ("UpdatedAt", json!(format_time(meta.updated_at_ns))),
        ("Spec", spec),
        ("DriverState", json!({ "Name": entry.driver, "Options": entry.options })),
        ("IPAMOptions", json!({ "Driver": driver, "Configs": ipam_configs })),
    ];
    network_json_fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Converts a task to Docker's JSON.
pub(crate) fn to_docker_task(task: &Task) -> docker_task::Task {
    let meta = task.meta.unwrap_or_default();
    let status = task.status.clone().unwrap_or_default();
    // The desired state of a job's task is `complete`.
    let desired_state = match task.desired_state() {
        TaskState::Running if task.job_iteration.is_some() => TaskState::Complete,
        desired_state => desired_state,
    };
    let port_status = status.port_status.clone().unwrap_or_default();
    let convert_attachment = |network: &skep_cluster_api::NetworkAttachment| docker_task::NetworkAttachment {
        network: Map::from_iter([("ID".to_owned(), json!(network.network_id))]),
        // Omit an empty address, because Prometheus discovers no tasks at all if one has an invalid address.
        addresses: network.address.clone().unless_empty().map(|address| vec![address]),
    };
    let model_task = ModelTask::from(task.clone());
    let reason = model_task.reason().map(|it| (docker_task::Task::REASON_LABEL.to_owned(), it.name().to_owned()));
    docker_task::Task {
        id: task.id.clone(),
        version: docker::Version { index: meta.version },
        created_at: format_time(meta.created_at_ns),
        updated_at: format_time(meta.updated_at_ns),
        labels: Some(BTreeMap::from_iter(reason)),
        spec: to_docker_task_spec(&task.spec.clone().unwrap_or_default()),
        service_id: Some(task.service_id.clone()),
        slot: task.slot.unless_empty(),
        node_id: task.node_id.clone().unless_empty(),
        status: docker_task::TaskStatus {
            timestamp: format_time(status.timestamp_ns),
            state: Some(status.state().word().to_owned()),
            message: status.message.clone().unless_empty(),
            err: status.err.clone().unless_empty(),
            container_status: status.container.as_ref().map(|container| docker_task::ContainerStatus {
                container_id: container.container_id.clone(),
                pid: container.pid,
                exit_code: container.exit_code,
            }),
            port_status: docker_task::PortStatus { ports: to_docker_ports(&port_status.ports).unless_empty() },
            next_start: model_task.crash_loop_until_ns().map(format_time),
            waits_for: task.waits_for.clone().unless_empty().or_else(|| task.waits_out.clone().unless_empty()),
        },
        generic_resources: task.assigned_resources.as_ref().and_then(generic_resources::to_docker_generic_resources),
        desired_state: Some(desired_state.word().to_owned()),
        networks_attachments: task.networks.iter().map(convert_attachment).collect::<Vec<_>>().unless_empty(),
        job_iteration: task.job_iteration.map(|index| docker::Version { index }),
        ..docker_task::Task::default()
    }
}
