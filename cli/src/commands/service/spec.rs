//! Converts the flags of `service create` and `service update` to Docker's service spec. Pure, except for reading
//! `--env-file`.

use anyhow::{Result, anyhow, bail};
use skep_common::names::capabilities;
use skep_engine::docker::mount::Driver;
use skep_engine::docker::service::{
    Amounts, Autoscale, ContainerSpec, DiscreteResource, DnsConfig, EndpointSpec, GenericResource, Mode,
    NetworkAttachmentConfig, Placement, Ratio, Replicated, ReplicatedJob, ResourceRequirements, RestartPolicy,
    Schedule, ServiceSpec, TaskSpec, Ulimit, UpdateConfig,
};
use skep_engine::docker::{Empty, create};
use skep_engine::host::containers::mounts::to_docker;
use skep_engine::mount::relabel;

use crate::args::service::{Common, Create, RollbackFlags, UpdateFlags};
use crate::commands::container::request::{parse_device_mapping, resolve_security_options};
use crate::parse::env;
use crate::parse::network::NetworkSpec;

fn into_anyhow<T>(result: Result<T, String>) -> Result<T> {
    result.map_err(|error| anyhow!(error))
}

/// Builds the service spec from the `service create` flags. Network names stay as the user gave them.
pub(crate) fn service_spec_from_flags(args: &Create) -> Result<ServiceSpec> {
    let (image, command_args) = args.words.split_first().ok_or_else(|| anyhow!("no image given"))?;
    let common_flags = &args.common;
    let mut labels = env::key_values_to_map(&args.container_label);
    labels.extend(relabel::to_container_labels(&args.mount));
    let container = ContainerSpec {
        image: Some(image.clone()),
        labels: Some(labels),
        args: Some(command_args.to_vec()),
        env: Some(into_anyhow(env::merge_env_files_and_flags(&args.env_file, &args.env))?),
        groups: Some(args.group.clone()),
        mounts: Some(args.mount.iter().map(to_docker).collect()),
        hosts: Some(args.host.iter().map(|(name, address)| format!("{address} {name}")).collect()),
        dns_config: Some(DnsConfig {
            nameservers: Some(args.dns.iter().map(ToString::to_string).collect()),
            search: Some(args.dns_search.clone()),
            options: Some(args.dns_option.clone()),
        }),
        secrets: Some(args.secret.clone()),
        configs: Some(args.config.clone()),
        sysctls: Some(env::key_values_to_map(&args.sysctl)),
        ulimits: Some(args.ulimit.iter().map(to_service_ulimit).collect()),
        capability_add: Some(capabilities(&common_flags.cap_add)),
        capability_drop: Some(capabilities(&common_flags.cap_drop)),
        devices: Some(args.device.iter().map(|text| parse_device_mapping(text)).collect::<Result<_>>()?),
        security_opt: Some(resolve_security_options(&args.security_opt)?),
        ..ContainerSpec::default()
    };
    let mut spec = ServiceSpec {
        name: args.name.clone(),
        labels: Some(env::key_values_to_map(&args.label)),
        task_template: TaskSpec {
            container_spec: Some(container),
            networks: Some(into_anyhow(args.network.iter().map(to_network_attachment).collect())?),
            placement: Some(Placement {
                constraints: Some(args.constraint.clone()),
                preferences: Some(args.placement_pref.clone()),
                ..Placement::default()
            }),
            ..TaskSpec::default()
        },
        mode: parse_service_mode(&args.mode, common_flags.replicas, common_flags.max_concurrent)?,
        endpoint_spec: Some(EndpointSpec {
            ports: Some(args.publish.iter().flatten().cloned().collect()),
            ..EndpointSpec::default()
        }),
        after: Some(common_flags.after.clone()),
        routes: none_if_default(args.route.clone()),
        volume_backups: none_if_default(args.volume_backup.clone()),
        ..ServiceSpec::default()
    };
    apply_common_flags(&mut spec, common_flags)?;
    if !args.generic_resource.is_empty() {
        let reservations = spec.task_template.resources.get_or_insert_default().reservations.get_or_insert_default();
        reservations.generic_resources = Some(args.generic_resource.iter().map(to_generic_resource).collect());
    }
    match (args.mode.as_str(), &spec.schedule) {
        ("cron", Some(Schedule { cron: Some(_), .. })) => {}
        ("cron", _) => bail!("a cron job needs a --schedule, such as \"0 3 * * *\""),
        (_, Some(_)) => bail!("schedule, time-zone, overlap and history can only be used with cron mode"),
        _ => {}
    }
    Ok(spec)
}

fn parse_service_mode(name: &str, replicas: Option<u64>, max_concurrent: Option<u64>) -> Result<Mode> {
    match name {
        "global" | "global-job" if replicas.is_some() => {
            bail!("replicas can only be used with replicated or replicated-job mode")
        }
        "replicated" | "global" | "global-job" | "cron" if max_concurrent.is_some() => {
            bail!("max-concurrent can only be used with replicated-job mode")
        }
        "replicated" => Ok(Mode { replicated: Some(Replicated { replicas }), ..Mode::default() }),
        "global" => Ok(Mode { global: Some(Empty {}), ..Mode::default() }),
        "replicated-job" | "cron" => {
            let job = ReplicatedJob { max_concurrent: max_concurrent.or(replicas), total_completions: replicas };
            Ok(Mode { replicated_job: Some(job), ..Mode::default() })
        }
        "global-job" => Ok(Mode { global_job: Some(Empty {}), ..Mode::default() }),
        other => bail!("Unknown mode: {other}: use replicated, global, replicated-job, global-job or cron"),
    }
}

/// The log driver from `--log-driver` and `--log-opt`; `None` if neither is given.
pub(crate) fn log_driver_from_flags(name: Option<&String>, options: &[String]) -> Option<Driver> {
    let has_log_flags = name.is_some() || !options.is_empty();
    has_log_flags.then(|| Driver { name: name.cloned(), options: Some(env::key_values_to_map(options)) })
}

/// Applies the flags shared by `create` and `update`. Fields without a flag stay unset.
pub(crate) fn apply_common_flags(spec: &mut ServiceSpec, flags: &Common) -> Result<()> {
    let task = &mut spec.task_template;
    apply_container_flags(task.container_spec.get_or_insert_default(), flags)?;
    task.resources = Some(ResourceRequirements {
        limits: Some(Amounts {
            nano_cpus: flags.limit_cpu,
            memory_bytes: flags.limit_memory,
            pids: flags.limit_pids,
            ..Amounts::default()
        }),
        reservations: Some(Amounts {
            nano_cpus: flags.reserve_cpu,
            memory_bytes: flags.reserve_memory,
            ..Amounts::default()
        }),
        swap_bytes: flags.memory_swap.flatten(),
        memory_swappiness: flags.memory_swappiness,
    });
    task.restart_policy = none_if_default(RestartPolicy {
        condition: flags.restart_condition.clone(),
        delay: flags.restart_delay,
        max_attempts: flags.restart_max_attempts,
        window: flags.restart_window,
        max_delay: flags.restart_max_delay,
    });
    task.single = flags.single;
    task.stop_drain = flags.stop_drain;
    if flags.replicas_max_per_node.is_some() {
        task.placement.get_or_insert_default().max_replicas = flags.replicas_max_per_node;
    }
    task.log_driver = log_driver_from_flags(flags.log_driver.as_ref(), &flags.log_opt);
    spec.schedule = none_if_default(Schedule {
        cron: flags.schedule.clone(),
        time_zone: flags.time_zone.clone(),
        overlap: flags.overlap.clone(),
        history: flags.history,
    });
    spec.update_config = none_if_default(update_config_from_flags(&flags.update)?);
    spec.rollback_config = none_if_default(rollback_config_from_flags(&flags.rollback)?);
    spec.autoscale = none_if_default(Autoscale {
        min_replicas: flags.autoscale.autoscale_min,
        max_replicas: flags.autoscale.autoscale_max,
        cpu_percent: flags.autoscale.autoscale_cpu,
        memory_percent: flags.autoscale.autoscale_memory,
    });
    spec.rebalance = flags.rebalance;
    spec.rebalance_parallelism = flags.rebalance_parallelism;
    spec.volume_affinity = flags.volume_affinity;
    spec.volume_on_drain.clone_from(&flags.volume_on_drain);
    if flags.endpoint_mode.is_some() {
        spec.endpoint_spec.get_or_insert_default().mode.clone_from(&flags.endpoint_mode);
    }
    if flags.endpoint_balance.is_some() {
        spec.endpoint_spec.get_or_insert_default().balance.clone_from(&flags.endpoint_balance);
    }
    if flags.endpoint_idle_timeout.is_some() {
        spec.endpoint_spec.get_or_insert_default().idle_timeout = flags.endpoint_idle_timeout;
    }
    Ok(())
}

/// `None` if no flag set any of the value's fields.
fn none_if_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn apply_container_flags(container: &mut ContainerSpec, flags: &Common) -> Result<()> {
    container.hostname.clone_from(&flags.hostname);
    container.user.clone_from(&flags.user);
    container.dir.clone_from(&flags.workdir);
    container.stop_signal.clone_from(&flags.stop_signal);
    container.command.clone_from(&flags.entrypoint);
    container.tty = flags.tty;
    container.read_only = flags.read_only;
    container.init = flags.init;
    if flags.credential_spec.is_some() {
        bail!("credential specs are for Windows, and skep runs only Linux containers");
    }
    container.isolation.clone_from(&flags.isolation);
    container.privileged = flags.privileged;
    container.pid_mode.clone_from(&flags.pid);
    container.ipc_mode.clone_from(&flags.ipc);
    container.userns_mode.clone_from(&flags.userns);
    container.shm_size = flags.shm_size;
    container.oom_score_adj = flags.oom_score_adj;
    container.stop_grace_period = flags.stop_grace_period;
    let health_flags = &flags.health;
    container.healthcheck = into_anyhow(health_flags.to_health_check())?.map(|check| create::HealthConfig {
        test: (health_flags.no_healthcheck || health_flags.health_cmd.is_some()).then_some(check.test),
        interval: health_flags.health_interval,
        timeout: health_flags.health_timeout,
        start_period: health_flags.health_start_period,
        start_interval: health_flags.health_start_interval,
        retries: health_flags.health_retries,
    });
    Ok(())
}

fn update_config_from_flags(flags: &UpdateFlags) -> Result<UpdateConfig> {
    Ok(UpdateConfig {
        parallelism: flags.update_parallelism,
        delay: flags.update_delay,
        failure_action: flags.update_failure_action.clone(),
        monitor: flags.update_monitor,
        max_failure_ratio: flags.update_max_failure_ratio.map(Ratio::try_from).transpose()?,
        order: flags.update_order.clone(),
        progress_deadline: flags.update_progress_deadline,
        canary: flags.update_canary,
        max_unavailable: flags.max_unavailable,
    })
}

fn rollback_config_from_flags(flags: &RollbackFlags) -> Result<UpdateConfig> {
    Ok(UpdateConfig {
        parallelism: flags.rollback_parallelism,
        delay: flags.rollback_delay,
        failure_action: flags.rollback_failure_action.clone(),
        monitor: flags.rollback_monitor,
        max_failure_ratio: flags.rollback_max_failure_ratio.map(Ratio::try_from).transpose()?,
        order: flags.rollback_order.clone(),
        progress_deadline: flags.rollback_progress_deadline,
        ..UpdateConfig::default()
    })
}

/// Converts a network attachment, keeping the name that the user gave.
pub(crate) fn to_network_attachment(spec: &NetworkSpec) -> Result<NetworkAttachmentConfig, String> {
    let has_address = spec.ipv6_address.is_some() || !spec.link_local.is_empty();
    if has_address || spec.mac_address.is_some() || spec.gateway_priority != 0 {
        let name = &spec.name;
        return Err(format!(
            "network {name}: ip6, link-local-ip, mac-address and gw-priority are for single containers, not for services"
        ));
    }
    Ok(NetworkAttachmentConfig {
        target: Some(spec.name.clone()),
        aliases: Some(spec.aliases.clone()),
        driver_opts: Some(spec.driver_options.clone()),
        virtual_address: spec.address.map(|address| address.to_string()),
    })
}

fn to_generic_resource((resource_kind, count): &(String, i64)) -> GenericResource {
    let discrete_resource = DiscreteResource { kind: Some(resource_kind.clone()), value: Some(*count) };
    GenericResource { discrete_resource_spec: Some(discrete_resource), ..GenericResource::default() }
}

/// Converts a ulimit to Docker's request format.
pub(crate) fn to_service_ulimit(limit: &create::Ulimit) -> Ulimit {
    Ulimit { name: Some(limit.name.clone()), soft: Some(limit.soft), hard: Some(limit.hard) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use skep_engine::swarm::services;

    use super::*;
    use crate::args::{Command, service, usage};

    fn read(line: &str) -> Result<ServiceSpec> {
        let argv: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        match usage::parse_command_line(&argv).unwrap().command {
            Some(Command::Service(service::Command::Create(args))) => {
                let request = service_spec_from_flags(&args)?;
                services::check(&request)?;
                Ok(request)
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn service_create_flags_convert_to_spec() {
        let spec = read(
            "skep service create --name web --replicas 3 -p 8080:80 --network app -e A=1 --limit-memory 64m \
             --restart-condition on-failure --update-parallelism 2 --constraint node.role==worker \
             --placement-pref spread=node.labels.zone --generic-resource GPU=2 --log-opt max-size=1m nginx sleep 1",
        )
        .unwrap();
        let task = spec.task_template;
        assert_eq!(spec.mode.replicated.unwrap().replicas, Some(3));
        assert_eq!(spec.endpoint_spec.unwrap().ports.unwrap()[0].published_port, Some(8080));
        assert_eq!(task.networks.unwrap()[0].target.as_deref(), Some("app"));
        let resources = task.resources.unwrap();
        assert_eq!(resources.limits.unwrap().memory_bytes, Some(64 << 20));
        assert_eq!(
            resources.reservations.unwrap().generic_resources,
            Some(vec![to_generic_resource(&("GPU".to_owned(), 2))])
        );
        assert_eq!(task.restart_policy.unwrap().condition.as_deref(), Some("on-failure"));
        assert_eq!(task.placement.unwrap().preferences.unwrap().len(), 1);
        assert_eq!(task.log_driver.unwrap().name, None);
        let update = UpdateConfig { parallelism: Some(2), ..UpdateConfig::default() };
        assert_eq!((spec.update_config, spec.rollback_config), (Some(update), None));
        let container = task.container_spec.unwrap();
        assert_eq!((container.image.as_deref(), container.args.unwrap().len()), (Some("nginx"), 2));
        assert_eq!(container.env.unwrap(), ["A=1"]);
    }

    #[test]
    fn replicated_job_max_concurrent_defaults_to_replicas() {
        for (flags, max_concurrent, total_completions) in [
            ("", None, None),
            ("--replicas 5 ", Some(5), Some(5)),
            ("--replicas 5 --max-concurrent 2 ", Some(2), Some(5)),
            ("--max-concurrent 2 ", Some(2), None),
        ] {
            let spec = read(&format!("skep service create --mode replicated-job {flags}x")).unwrap();
            assert_eq!(spec.mode.replicated_job, Some(ReplicatedJob { max_concurrent, total_completions }), "{flags}");
        }
    }

    #[test]
    fn service_create_rejects_conflicting_flags() {
        for (line, expected) in [
            ("skep service create --mode global --replicas 2 x", "replicas can only be used"),
            ("skep service create --mode global --replicas-max-per-node 2 x", "replicas-max-per-node can only"),
            ("skep service create --mode global-job --replicas-max-per-node 2 x", "replicas-max-per-node can only"),
            ("skep service create --mode global-job --replicas 2 x", "replicas can only be used"),
            ("skep service create --mode global-job --max-concurrent 2 x", "max-concurrent can only be used with"),
            ("skep service create --max-concurrent 2 x", "max-concurrent can only be used with replicated-job mode"),
            (
                "skep service create --mode replicated-job --update-delay 1s x",
                "update and rollback configuration is not supported for jobs",
            ),
            ("skep service create --mode global-job --rollback-order stop-first x", "is not supported for jobs"),
            ("skep service create --mode cron x", "a cron job needs a --schedule"),
            ("skep service create --mode cron --time-zone UTC x", "a cron job needs a --schedule"),
            ("skep service create --mode cron --schedule @daily --max-concurrent 2 x", "max-concurrent can only be"),
            ("skep service create --mode cron --schedule @daily --overlap no x", "invalid overlap \"no\""),
            ("skep service create --schedule @daily x", "can only be used with cron mode"),
            ("skep service create --mode foo x", "Unknown mode: foo"),
            ("skep service create --volume-on-drain go x", "use stay or move"),
            ("skep service create --volume-backup volume=a,target=b,schedule=c,consistency=d x", "use pause, stop"),
            ("skep service create --secret a,type=env,target=A -e A=1 x", "also sets this variable"),
            ("skep service create --secret a,type=variable x", "use mount or env"),
            ("skep service create --config a,type=env x", "only a secret can be"),
            ("skep service create --endpoint-mode dnsrr -p 80:80 x", "can't be used with dnsrr"),
            ("skep service create --constraint nonsense x", "nonsense"),
            ("skep service create --constraint node.hostname>=3 x", "compare a label"),
            ("skep service create --placement-pref spread=node.shoe x", "'spread=node.shoe'"),
            ("skep service create -e A={{.Node.Hostname x", "cannot expand"),
            ("skep service create --limit-memory 1m x", "Minimum memory limit"),
            ("skep service create --memory-swap 64m x", "You should always set the Memory limit"),
            ("skep service create --memory-swappiness 101 x", "valid memory swappiness range is 0-100"),
            ("skep service create --isolation hyperv x", "Isolation is not supported"),
            ("skep service create --device vendor.com/gpu x", "vendor.com/gpu is not an absolute path"),
            ("skep service create --security-opt nonsense x", "invalid --security-opt"),
            ("skep service create --update-order x y", "invalid order"),
            ("skep service create --rollback-max-failure-ratio inf x", "the failure ratio inf is not between 0 and 1"),
            ("skep service create --network name=app,ip6=fd00::7 x", "are for single containers"),
            (
                "skep service create --mount type=bind,src=/a,dst=/b,bind-recursive=disabled x",
                "BindOptions.NonRecursive",
            ),
            ("skep service create --mount src=vol,dst=/b,volume-subpath=../c x", "relative path within the volume"),
            ("skep service create --mount src=vol,dst=/b,volume-opt=type=nfs x", "missing required option"),
            ("skep service create --mount src=vol,dst=/b,volume-driver=rexray x", "use \"local\""),
            ("skep service create --secret a --secret source=b,target=a x", "duplicate secret target for b"),
            ("skep service create --config source=a,target=/proc/a x", "invalid config target"),
            ("skep service create --mount type=tmpfs,dst=/a --mount type=tmpfs,dst=/a/ x", "Duplicate mount point"),
        ] {
            let error = format!("{:#}", read(line).unwrap_err());
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
