//! Converts the flags of `run` and `create` to Docker's container create request.

use anyhow::{Context, Result, anyhow, bail};
use skep_common::HealthCheck;
use skep_common::mount_point::normalised;
use skep_common::names::is_cdi_device;
use skep_engine::docker::create::{
    Config, CreateRequest, DeviceMapping, DeviceRequest, EndpointAddresses, EndpointSettings, HealthConfig, HostConfig,
    LogConfig, NetworkingConfig, PortBinding, Resources,
};
use skep_engine::docker::mount::Mount;
use skep_engine::docker::{Empty, Maybe, Named};
use skep_engine::host::containers::CreateContainer;
use skep_engine::host::containers::mounts::{format_as_bind_string, to_docker};
use skep_runtime::Attach;

use crate::args::container::{ContainerFlags, CpuFlags, MemoryFlags};
use crate::parse::network::NetworkSpec;
use crate::parse::{env, mount, options, port};

fn into_anyhow<T>(result: Result<T, String>) -> Result<T> {
    result.map_err(|error| anyhow!(error))
}

/// Builds the request from the flags. `terminal` is the initial terminal size in rows and columns.
pub(crate) fn create_request_from_flags(
    flags: &ContainerFlags,
    positionals: &[String],
    attached_streams: Attach,
    terminal: Option<(u16, u16)>,
) -> Result<CreateContainer> {
    let (image, cmd) = positionals.split_first().ok_or_else(|| anyhow!("no image given"))?;
    let restart_policy = into_anyhow(options::parse_restart_policy(flags.restart.as_deref().unwrap_or_default()))?;
    if flags.rm && restart_policy.name != "no" {
        bail!("conflicting options: cannot specify both --restart and --rm");
    }
    let name = flags.name.as_deref().filter(|name| !name.is_empty()).map(options::parse_container_name).transpose();
    let or_empty = |text: &Option<String>| text.clone().unwrap_or_default();
    let (network_mode, endpoints) = networks_from_flags(flags)?;
    let Mounts { binds, volumes, mounts, tmpfs } = into_anyhow(mounts_from_flags(flags))?;
    let config = Config {
        hostname: or_empty(&flags.hostname),
        domainname: or_empty(&flags.domainname),
        user: or_empty(&flags.user),
        attach_stdin: attached_streams.stdin,
        attach_stdout: attached_streams.stdout,
        attach_stderr: attached_streams.stderr,
        exposed_ports: Some(parse_exposed_ports(&flags.expose)?),
        tty: flags.tty,
        open_stdin: flags.interactive,
        stdin_once: flags.interactive && attached_streams.stdin,
        env: Some(into_anyhow(env::merge_env_files_and_flags(&flags.environment.env_file, &flags.environment.env))?),
        cmd: Some(cmd.to_vec()),
        healthcheck: into_anyhow(flags.health.to_health_check())?.map(to_docker_health_config),
        image: image.clone(),
        volumes: Some(volumes),
        working_dir: or_empty(&flags.workdir),
        entrypoint: flags.entrypoint.as_ref().map(|program| match program.is_empty() {
            true => Vec::new(),
            false => vec![program.clone()],
        }),
        labels: Some(into_anyhow(env::merge_label_files_and_flags(&flags.label_file, &flags.label))?),
        stop_signal: flags.stop_signal.clone(),
        stop_timeout: flags.stop_timeout,
        ..Config::default()
    };
    let body = CreateRequest {
        config,
        host_config: Some(HostConfig {
            restart_policy,
            network_mode,
            binds: Some((!binds.is_empty()).then_some(binds)),
            mounts: Some(mounts),
            tmpfs: Some(tmpfs),
            console_size: flags.tty.then_some(terminal).flatten().map(|(rows, columns)| [rows, columns]),
            ..host_config_from_flags(flags)?
        }),
        networking_config: Some(NetworkingConfig { endpoints_config: Some(endpoints) }),
        ..CreateRequest::default()
    };
    Ok(CreateContainer {
        name: into_anyhow(name)?,
        platform: flags.platform.clone(),
        body,
        ..CreateContainer::default()
    })
}

fn to_optional_api_list<T: Clone>(list: &[T]) -> Maybe<Vec<T>> {
    Some(Some(list.to_vec()))
}

fn host_config_from_flags(flags: &ContainerFlags) -> Result<HostConfig> {
    Ok(HostConfig {
        log_config: LogConfig {
            kind: flags.log_driver.clone().unwrap_or_default(),
            config: Some(env::key_values_to_map(&flags.log_opt)),
        },
        port_bindings: Some(parse_port_bindings(&flags.publish)?),
        auto_remove: flags.rm,
        volumes_from: to_optional_api_list(&flags.volumes_from),
        cap_add: to_optional_api_list(&flags.cap_add),
        cap_drop: to_optional_api_list(&flags.cap_drop),
        cgroupns_mode: flags.cgroupns.clone().unwrap_or_default(),
        dns: Some(Some(flags.dns.iter().map(ToString::to_string).collect())),
        dns_options: to_optional_api_list(&flags.dns_option),
        dns_search: to_optional_api_list(&flags.dns_search),
        extra_hosts: Some(Some(flags.add_host.iter().map(|(name, address)| format!("{name}:{address}")).collect())),
        group_add: to_optional_api_list(&flags.group_add),
        init: flags.init.map(Some),
        links: to_optional_api_list(&flags.link),
        ipc_mode: flags.ipc.clone().unwrap_or_default(),
        isolation: flags.isolation.clone(),
        oom_score_adj: flags.oom_score_adj,
        pid_mode: flags.pid.clone().unwrap_or_default(),
        privileged: flags.privileged,
        publish_all_ports: flags.publish_all,
        readonly_rootfs: flags.read_only,
        security_opt: Some(Some(resolve_security_options(&flags.security_opt)?).filter(|options| !options.is_empty())),
        volume_driver: flags.volume_driver.clone(),
        uts_mode: flags.uts.clone().unwrap_or_default(),
        userns_mode: flags.userns.clone(),
        runtime: flags.runtime.clone(),
        shm_size: flags.shm_size,
        storage_opt: Some(flags.storage_opt.iter().cloned().collect()),
        sysctls: Some(env::key_values_to_map(&flags.sysctl)),
        resources: resources_from_flags(flags)?,
        annotations: Some(env::key_values_to_map(&flags.annotation)),
        ..HostConfig::default()
    })
}

fn resources_from_flags(flags: &ContainerFlags) -> Result<Resources> {
    let (names, paths): (Vec<&String>, Vec<&String>) = flags.device.iter().partition(|text| is_cdi_device(text));
    let names: Vec<String> = names.into_iter().cloned().collect();
    let cdi_request = DeviceRequest { driver: "cdi".to_owned(), device_ids: Some(names), ..DeviceRequest::default() };
    let cdi_request = Some(cdi_request).filter(|request| request.device_ids.iter().any(|names| !names.is_empty()));
    Ok(Resources {
        blkio_weight: flags.blkio_weight,
        blkio_weight_device: to_optional_api_list(&flags.block_devices.blkio_weight_device),
        blkio_device_read_bps: to_optional_api_list(&flags.block_devices.device_read_bps),
        blkio_device_write_bps: to_optional_api_list(&flags.block_devices.device_write_bps),
        blkio_device_read_iops: to_optional_api_list(&flags.block_devices.device_read_iops),
        blkio_device_write_iops: to_optional_api_list(&flags.block_devices.device_write_iops),
        memory_swappiness: flags.memory_swappiness.map(Some),
        devices: Some(Some(paths.into_iter().map(|text| parse_device_mapping(text)).collect::<Result<_>>()?)),
        device_requests: Some(Some(flags.gpus.iter().cloned().chain(cdi_request).collect())),
        device_cgroup_rules: Some(Some(flags.device_cgroup_rule.clone())),
        oom_kill_disable: Some(Some(flags.oom_kill_disable)),
        pids_limit: Some(flags.pids_limit),
        ulimits: Some(Some(flags.ulimit.clone())),
        ..cpu_and_memory_limits(&flags.processors, &flags.memory)
    })
}

/// Converts the CPU and memory flags to resource limits.
pub(crate) fn cpu_and_memory_limits(cpu: &CpuFlags, memory: &MemoryFlags) -> Resources {
    let to_i64 = |value: Option<u64>| value.map(|value| i64::try_from(value).unwrap_or(i64::MAX));
    Resources {
        cpu_shares: to_i64(cpu.cpu_shares),
        memory: memory.memory,
        nano_cpus: cpu.cpus,
        cpu_period: to_i64(cpu.cpu_period),
        cpu_quota: cpu.cpu_quota,
        cpu_realtime_period: cpu.cpu_rt_period,
        cpu_realtime_runtime: cpu.cpu_rt_runtime,
        cpuset_cpus: cpu.cpuset_cpus.clone(),
        cpuset_mems: cpu.cpuset_mems.clone(),
        memory_reservation: memory.memory_reservation,
        memory_swap: memory.memory_swap,
        ..Resources::default()
    }
}

/// Mounts, split as the Docker CLI does: the request has a separate field for each flag.
struct Mounts {
    binds: Vec<String>,
    volumes: Named<Empty>,
    mounts: Vec<Mount>,
    tmpfs: Named<String>,
}

fn mounts_from_flags(flags: &ContainerFlags) -> Result<Mounts, String> {
    let volume_specs = flags.volume.iter().map(|text| mount::parse_volume(text)).collect::<Result<Vec<_>, _>>()?;
    let mut tmpfs = Named::default();
    for spec in &flags.tmpfs {
        if tmpfs.get(&spec.target).is_some() {
            return Err(format!("Duplicate mount point: {}", normalised(&spec.target)));
        }
        tmpfs.set(&spec.target, spec.tmpfs_options.clone());
    }
    if let Some(spec) = flags.mount.iter().find(|spec| !spec.relabel.is_empty()) {
        let options = format!("{}{}", if spec.read_only { "ro," } else { "" }, spec.relabel);
        return Err(format!(
            "--mount takes relabel only in a service: use -v {}:{}:{options}",
            spec.source, spec.target
        ));
    }
    let mut mounts: Vec<Mount> = flags.mount.iter().map(to_docker).collect();
    let (mut binds, mut volumes) = (Vec::new(), Named::default());
    for spec in &volume_specs {
        match format_as_bind_string(spec) {
            // A `-v` value with only a target path is an anonymous volume, which another mount may override.
            Some(text) if text == spec.target => volumes.set(&text, Empty {}),
            Some(text) => binds.push(text),
            // The `-v` syntax cannot express the mount if the working directory's name has a colon.
            None => mounts.push(to_docker(spec)),
        }
    }
    Ok(Mounts { binds, volumes, mounts, tmpfs })
}

/// The port bindings of `--publish`, keyed by container port.
pub(crate) fn parse_port_bindings(publish_specs: &[String]) -> Result<Named<Option<Vec<PortBinding>>>> {
    let mut bindings = Named::<Option<Vec<PortBinding>>>::default();
    for text in publish_specs {
        for port in into_anyhow(port::parse_published_ports(text))? {
            let key = format!("{}/{}", port.container, port.protocol);
            bindings.entry(&key).get_or_insert_default().push(PortBinding {
                host_ip: port.host_ip.map(|address| address.to_string()).unwrap_or_default(),
                host_port: match port.host {
                    None => String::new(),
                    Some((first_port, last_port)) if first_port == last_port => first_port.to_string(),
                    Some((first_port, last_port)) => format!("{first_port}-{last_port}"),
                },
            });
        }
    }
    Ok(bindings)
}

fn parse_exposed_ports(expose_specs: &[String]) -> Result<Named<Empty>> {
    let mut ports = Named::default();
    for text in expose_specs {
        for (number, protocol) in into_anyhow(port::parse_exposed_port_range(text))? {
            ports.set(&format!("{number}/{protocol}"), Empty {});
        }
    }
    Ok(ports)
}

/// Replaces the path of a seccomp profile with the file's contents. Other options are passed to the engine unchanged.
pub(crate) fn resolve_security_options(values: &[String]) -> Result<Vec<String>> {
    let resolve_option = |text: &String| match text.split_once('=').or_else(|| text.split_once(':')) {
        Some(("seccomp", "unconfined" | "builtin")) | None => Ok(text.clone()),
        Some(("seccomp", file)) => {
            let profile =
                crate::remote::read_text(file).with_context(|| format!("opening seccomp profile ({file}) failed"))?;
            serde_json::from_str::<serde_json::Value>(&profile)
                .with_context(|| format!("compacting json for seccomp profile ({file}) failed"))?;
            Ok(format!("seccomp={profile}"))
        }
        Some(_) => Ok(text.clone()),
    };
    values.iter().map(resolve_option).collect()
}

/// Converts a health check to Docker's request format.
fn to_docker_health_config(spec: HealthCheck) -> HealthConfig {
    HealthConfig {
        test: Some(spec.test),
        interval: Some(spec.interval_ns),
        timeout: Some(spec.timeout_ns),
        start_period: Some(spec.start_period_ns),
        start_interval: Some(spec.start_interval_ns),
        retries: Some(spec.retries),
    }
}

/// Parses `--device`: `SOURCE[:TARGET][:MODE]`, or a CDI device name.
pub(crate) fn parse_device_mapping(text: &str) -> Result<DeviceMapping> {
    if is_cdi_device(text) {
        return Ok(DeviceMapping { path_on_host: text.to_owned(), ..DeviceMapping::default() });
    }
    let fields: Vec<&str> = text.split(':').collect();
    let is_access_mode = |text: &str| !text.is_empty() && text.bytes().all(|byte| b"rwm".contains(&byte));
    let (source, target, access_mode) = match *fields.as_slice() {
        [source] => (source, source, "rwm"),
        [source, access_mode] if is_access_mode(access_mode) => (source, source, access_mode),
        [source, target] => (source, target, "rwm"),
        [source, target, access_mode] if is_access_mode(access_mode) => (source, target, access_mode),
        [_, _, access_mode] => bail!("invalid device specification: {text}: invalid device mode: {access_mode}"),
        _ => bail!("invalid device specification: {text}"),
    };
    Ok(DeviceMapping {
        path_on_host: source.to_owned(),
        path_in_container: target.to_owned(),
        cgroup_permissions: access_mode.to_owned(),
    })
}

/// The network mode and the endpoints. `--ip`, `--mac-address` and `--network-alias` apply to the first network.
fn networks_from_flags(flags: &ContainerFlags) -> Result<(String, Named<EndpointSettings>)> {
    let is_exclusive_mode =
        |spec: &NetworkSpec| matches!(spec.name.as_str(), "host" | "none") || spec.name.starts_with("container:");
    let mut endpoints: Named<EndpointSettings> = Named::default();
    if let [only_network] = flags.network.as_slice()
        && is_exclusive_mode(only_network)
    {
        let settings = EndpointSettings { aliases: Some(flags.network_alias.clone()), ..EndpointSettings::default() };
        endpoints.set(&only_network.name, settings);
        return Ok((only_network.name.clone(), endpoints));
    }
    if flags.network.iter().any(is_exclusive_mode) {
        bail!("conflicting options: cannot attach both user-defined and non-user-defined network-modes");
    }
    for spec in &flags.network {
        if endpoints.get(&spec.name).is_some() {
            bail!("network {:?} is specified multiple times", spec.name);
        }
        endpoints.set(&spec.name, to_endpoint_settings(spec));
    }
    let mode = flags.network.first().map_or("default", |spec| spec.name.as_str());
    let has_address = flags.ip.is_some() || flags.ip6.is_some() || !flags.link_local_ip.is_empty();
    let has_endpoint_flags = has_address || flags.mac_address.is_some() || !flags.network_alias.is_empty();
    if has_endpoint_flags {
        let primary_endpoint = endpoints.entry(mode);
        primary_endpoint.mac_address = match primary_endpoint.mac_address.is_empty() {
            true => flags.mac_address.clone().unwrap_or_default(),
            false => primary_endpoint.mac_address.clone(),
        };
        primary_endpoint.aliases.get_or_insert_default().extend(flags.network_alias.iter().cloned());
        if let Some(address) = flags.ip {
            primary_endpoint
                .ipam_config
                .get_or_insert_default()
                .ipv4_address
                .get_or_insert_with(|| address.to_string());
        }
        if let Some(address) = flags.ip6 {
            primary_endpoint
                .ipam_config
                .get_or_insert_default()
                .ipv6_address
                .get_or_insert_with(|| address.to_string());
        }
        if !flags.link_local_ip.is_empty() {
            let addresses = primary_endpoint.ipam_config.get_or_insert_default().link_local_ips.get_or_insert_default();
            addresses.extend(flags.link_local_ip.iter().cloned());
        }
    }
    Ok((mode.to_owned(), endpoints))
}

/// Converts a network attachment to Docker's endpoint settings.
pub(crate) fn to_endpoint_settings(spec: &NetworkSpec) -> EndpointSettings {
    let addresses = EndpointAddresses {
        ipv4_address: spec.address.map(|address| address.to_string()),
        ipv6_address: spec.ipv6_address.map(|address| address.to_string()),
        link_local_ips: Some(spec.link_local.clone()).filter(|addresses| !addresses.is_empty()),
    };
    EndpointSettings {
        ipam_config: Some(addresses).filter(|addresses| *addresses != EndpointAddresses::default()),
        mac_address: spec.mac_address.clone().unwrap_or_default(),
        aliases: Some(spec.aliases.clone()),
        driver_opts: Some(spec.driver_options.clone()).filter(|options| !options.is_empty()),
        gw_priority: Some(spec.gateway_priority),
        ..EndpointSettings::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn device_flag_parses_container_path_and_permissions() {
        let found = parse_device_mapping("/dev/fuse:/dev/x:r").unwrap();
        assert_eq!((found.path_in_container.as_str(), found.cgroup_permissions.as_str()), ("/dev/x", "r"));
        assert_eq!(parse_device_mapping("/dev/fuse:rw").unwrap().path_in_container, "/dev/fuse");
        assert!(parse_device_mapping("/dev/fuse:/dev/x:q").is_err());
    }

    #[test]
    fn security_opt_passes_plain_options_and_reports_missing_seccomp_file() {
        assert_eq!(resolve_security_options(&["no-new-privileges".to_owned()]).unwrap(), ["no-new-privileges"]);
        let error = resolve_security_options(&["seccomp=/nowhere.json".to_owned()]).unwrap_err();
        assert!(format!("{error:#}").contains("/nowhere.json"));
    }

    #[test]
    fn publish_flag_keeps_host_port_ranges_and_addresses() {
        let bindings = parse_port_bindings(&["8000-8010:80".to_owned(), "127.0.0.1:53:53/udp".to_owned()]).unwrap();
        let first = bindings.get("80/tcp").cloned().flatten().unwrap().remove(0);
        assert_eq!((first.host_ip.as_str(), first.host_port.as_str()), ("", "8000-8010"));
        let second = bindings.get("53/udp").cloned().flatten().unwrap().remove(0);
        assert_eq!((second.host_ip.as_str(), second.host_port.as_str()), ("127.0.0.1", "53"));
    }
}
