//! `service inspect --pretty`.

use std::fmt::Write;

use serde_json::{Value, json};
use skep_common::duration;
use skep_engine::docker;
use skep_engine::docker::create::HealthConfig;
use skep_engine::docker::mount::{Driver, Mount};
use skep_engine::docker::network::Network;
use skep_engine::docker::service::{
    Amounts, ConflictingPort, ContainerSpec, Dependency, FileReference, Mode, PortConfig, Ratio, ResourceRequirements,
    RestartPolicy, Schedule, Service, TaskSpec, UpdateConfig, VolumeBackup,
};
use skep_engine::swarm::services::{GRACE_DEFAULT_NS, RESTART_DELAY_DEFAULT_NS};

use crate::format::human;
use crate::parse::placement::{format_generic_resources, format_placement_preference};

/// The default monitoring period for a new task, in nanoseconds.
const MONITOR_NS: i64 = 5_000_000_000;

/// Formats a service in human-readable form.
pub(crate) fn format_service(service: &Service, networks: &[Network]) -> String {
    let mut pretty_output = String::new();
    // Writing to a string does not fail.
    write_service_details(&mut pretty_output, service, networks).ok();
    pretty_output
}

/// The field's text, or an empty string.
fn or_empty(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// One line for each setting that is not empty.
fn format_settings(indent: &str, settings: &[(&str, Value)]) -> String {
    let formatted_settings = settings.iter().map(|(title, value)| (title, format_setting(value)));
    let non_empty = formatted_settings.filter(|(_, text)| !text.is_empty());
    non_empty.map(|(title, text)| format!("{indent}{title}:\t{text}\n")).collect::<Vec<_>>().concat()
}

/// Formats a setting and its nested values; empty if it is missing, empty or false.
fn format_setting(value: &Value) -> String {
    let format_field =
        |(name, field_value): (&String, &Value)| match (name.as_str(), field_value, format_setting(field_value)) {
            ("Mode", Value::Number(mode), _) => Some(format!("Mode={:04o}", mode.as_u64()?)),
            (_, _, formatted_value) if formatted_value.is_empty() && !field_value.is_string() => None,
            (_, Value::Array(_) | Value::Object(_), formatted_value) => Some(format!("{name}=[{formatted_value}]")),
            (_, _, formatted_value) => Some(format!("{name}={formatted_value}")),
        };
    match value {
        Value::Null | Value::Bool(false) => String::new(),
        Value::Bool(true) | Value::Number(_) => value.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(format_setting).collect::<Vec<_>>().join(", "),
        Value::Object(fields) => fields.iter().filter_map(format_field).collect::<Vec<_>>().join(" "),
    }
}

/// Formats a duration given in nanoseconds; null if it is unset or equals `default_ns`.
fn non_default_duration(duration_ns: Option<i64>, default_ns: Option<i64>) -> Value {
    json!(duration_ns.filter(|duration_ns| Some(*duration_ns) != default_ns).map(duration::display))
}

fn write_service_details(text: &mut String, service: &Service, networks: &[Network]) -> std::fmt::Result {
    let spec = &service.spec;
    writeln!(text, "\nID:\t\t{}\nName:\t\t{}", service.id, service.name())?;
    if let Some(labels) = spec.labels.as_ref().filter(|labels| !labels.is_empty()) {
        writeln!(text, "Labels:")?;
        for (key, value) in labels {
            writeln!(text, " {key}={value}")?;
        }
    }
    write_service_mode(text, &spec.mode)?;
    write_schedule(text, spec.schedule.as_ref())?;
    write_job_status(text, service)?;
    write_autoscale(text, service)?;
    write_update_status(text, service)?;
    let task = &spec.task_template;
    write_dependencies(text, spec.after.as_deref().unwrap_or_default())?;
    write_placement(text, task)?;
    if task.single == Some(true) {
        writeln!(text, " Single:\ttrue")?;
    }
    if let Some(affinity_enabled) = spec.volume_affinity {
        writeln!(text, " Volume Affinity:\t{affinity_enabled}")?;
    }
    if let Some(action) = &spec.volume_on_drain {
        writeln!(text, " Volume On Drain:\t{action}")?;
    }
    let rebalance_settings =
        [("Rebalance", json!(spec.rebalance)), ("Rebalance Parallelism", json!(spec.rebalance_parallelism))];
    text.push_str(&format_settings(" ", &rebalance_settings));
    write_restart_policy(text, task.restart_policy.as_ref())?;
    if !spec.mode.is_job() {
        write_update_config(text, "UpdateConfig", spec.update_config.as_ref(), "Update")?;
        write_update_config(text, "RollbackConfig", spec.rollback_config.as_ref(), "Rollback")?;
    }
    let container = task.container_spec.clone().unwrap_or_default();
    write_container_spec(text, &container)?;
    text.push_str(&format_extra_settings(&container, task));
    write_privileges(text, &container)?;
    write_mounts(text, container.mounts.as_deref().unwrap_or_default())?;
    write_volume_backups(text, spec.volume_backups.as_deref().unwrap_or_default())?;
    write_file_references(text, "Configs", container.configs.as_deref().unwrap_or_default())?;
    write_file_references(text, "Secrets", container.secrets.as_deref().unwrap_or_default())?;
    write_log_driver(text, task.log_driver.as_ref())?;
    write_resources(text, &task.resources.clone().unwrap_or_default())?;
    write_networks(text, task, networks)?;
    let mode = spec.endpoint_spec.as_ref().map_or("", |endpoint| or_empty(&endpoint.mode));
    writeln!(text, "Endpoint Mode:\t{mode}")?;
    if let Some(balancing_method) = spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.balance.as_ref()) {
        writeln!(text, " Balance:\t{balancing_method}")?;
    }
    if let Some(time) = spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.idle_timeout) {
        writeln!(text, " Idle Timeout:\t{}", duration::display(time))?;
    }
    write_ports(text, service.endpoint.ports.as_deref().unwrap_or_default())?;
    for port_conflict in service.endpoint.kept_ports.iter().flatten() {
        let ConflictingPort { hostname, protocol, published_port: port, .. } = port_conflict;
        writeln!(text, " Not on node {hostname}: a program of its own listens on {port}/{protocol}")?;
    }
    if let Some(routes) = &spec.routes {
        writeln!(text, "Routes:\n {}", routes.join("\n "))?;
    }
    write_health_check(text, container.healthcheck.as_ref())?;
    match &service.allocation_error {
        Some(error) => writeln!(text, "Allocation Error:\t{error}"),
        None => Ok(()),
    }
}

fn write_service_mode(text: &mut String, mode: &Mode) -> std::fmt::Result {
    match mode {
        Mode { global: Some(_), .. } => writeln!(text, "Service Mode:\tGlobal"),
        Mode { global_job: Some(_), .. } => writeln!(text, "Service Mode:\tGlobal Job"),
        Mode { replicated: Some(mode), .. } => {
            writeln!(text, "Service Mode:\tReplicated\n Replicas:\t{}", mode.replicas.unwrap_or_default())
        }
        Mode { replicated_job: Some(job), .. } => writeln!(
            text,
            "Service Mode:\tReplicated Job\n Max Concurrent:\t{}\n Total Completions:\t{}",
            job.max_concurrent.unwrap_or_default(),
            job.total_completions.unwrap_or_default()
        ),
        _ => Ok(()),
    }
}

fn write_job_status(text: &mut String, service: &Service) -> std::fmt::Result {
    let Some(status) = &service.job_status else { return Ok(()) };
    writeln!(text, "JobStatus:\n Iteration:\t{}", status.job_iteration.index)?;
    if let Some(last_run_time) = docker::parse_json_time(or_empty(&status.last_execution)) {
        writeln!(text, " Last Execution:\t{}", human::format_time_ago(last_run_time, jiff::Timestamp::now()))?;
    }
    if let Some(next_run_time) = &status.next_execution {
        writeln!(text, " Next Execution:\t{next_run_time}")?;
    }
    let Some(job_runs) = &status.runs else { return Ok(()) };
    writeln!(text, " Runs:")?;
    for run in job_runs {
        let reason = run.err.as_ref().map_or_else(String::new, |err| format!("\t{err}"));
        writeln!(text, "  {}\t{}{reason}", run.started_at, run.state)?;
    }
    Ok(())
}

fn write_schedule(text: &mut String, schedule: Option<&Schedule>) -> std::fmt::Result {
    let Some(schedule) = schedule else { return Ok(()) };
    let zone = schedule.time_zone.as_deref().unwrap_or("UTC");
    writeln!(text, "Schedule:\t{} ({zone})\n Overlap:\t{}", or_empty(&schedule.cron), or_empty(&schedule.overlap))?;
    match schedule.history {
        Some(history_limit) => writeln!(text, " History:\t{history_limit}"),
        None => Ok(()),
    }
}

fn write_autoscale(text: &mut String, service: &Service) -> std::fmt::Result {
    let Some(limits) = &service.spec.autoscale else { return Ok(()) };
    let (min, max) = (limits.min_replicas.unwrap_or_default(), limits.max_replicas.unwrap_or_default());
    writeln!(text, "Autoscale:\n Replicas:\t{min}-{max}")?;
    let status = service.autoscale_status.clone().unwrap_or_default();
    for (name, target_percent, current_percent) in
        [("CPU", limits.cpu_percent, status.cpu_percent), ("Memory", limits.memory_percent, status.memory_percent)]
    {
        if let Some(target_percent) = target_percent {
            writeln!(text, " {name}:\t\t{current_percent}% (target {target_percent}%)")?;
        }
    }
    match service.autoscale_status {
        Some(_) => writeln!(text, " Wanted now:\t{}", status.replicas),
        None => Ok(()),
    }
}

fn write_update_status(text: &mut String, service: &Service) -> std::fmt::Result {
    let Some(status) = &service.update_status else { return Ok(()) };
    writeln!(text, "UpdateStatus:\n State:\t\t{}", or_empty(&status.state))?;
    let now = jiff::Timestamp::now();
    if let Some(start_time) = docker::parse_json_time(or_empty(&status.started_at)) {
        writeln!(text, " Started:\t{}", human::format_time_ago(start_time, now))?;
    }
    if let Some(completion_time) = docker::parse_json_time(or_empty(&status.completed_at)) {
        writeln!(text, " Completed:\t{}", human::format_time_ago(completion_time, now))?;
    }
    writeln!(text, " Message:\t{}", or_empty(&status.message))
}

fn write_dependencies(text: &mut String, dependencies: &[Dependency]) -> std::fmt::Result {
    if dependencies.is_empty() {
        return Ok(());
    }
    let format_dependency =
        |dependency: &Dependency| format!("{}={}", dependency.service, or_empty(&dependency.condition));
    writeln!(text, "After:\t\t{}", dependencies.iter().map(format_dependency).collect::<Vec<_>>().join(" "))
}

fn write_placement(text: &mut String, task: &TaskSpec) -> std::fmt::Result {
    writeln!(text, "Placement:")?;
    let placement = task.placement.clone().unwrap_or_default();
    if let Some(constraints) = placement.constraints {
        writeln!(text, " Constraints:\t[{}]", constraints.join(" "))?;
    }
    if let Some(preferences) = placement.preferences {
        let preferences: Vec<String> = preferences.iter().map(format_placement_preference).collect();
        writeln!(text, " Preferences:\t[{}]", preferences.join(" "))?;
    }
    match placement.max_replicas {
        Some(limit) => writeln!(text, " Max Replicas Per Node:\t{limit}"),
        None => Ok(()),
    }
}

fn write_restart_policy(text: &mut String, policy: Option<&RestartPolicy>) -> std::fmt::Result {
    let Some(policy) = policy else { return Ok(()) };
    let policy_fields = [
        ("Condition", json!(policy.condition.as_deref().filter(|condition| *condition != "any"))),
        ("Delay", non_default_duration(policy.delay, Some(RESTART_DELAY_DEFAULT_NS))),
        ("Max delay", non_default_duration(policy.max_delay, None)),
        ("Max attempts", json!(policy.max_attempts.filter(|attempts| *attempts > 0))),
        ("Window", non_default_duration(policy.window, Some(0))),
    ];
    let formatted_settings = format_settings(" ", &policy_fields);
    if formatted_settings.is_empty() { Ok(()) } else { write!(text, "RestartPolicy:\n{formatted_settings}") }
}

fn write_update_config(text: &mut String, title: &str, config: Option<&UpdateConfig>, kind: &str) -> std::fmt::Result {
    let or_default = |value: Option<&str>, default: &str| value.unwrap_or(default).to_owned();
    let action = or_default(config.and_then(|config| config.failure_action.as_deref()), "pause");
    let update_order = or_default(config.and_then(|config| config.order.as_deref()), "stop-first");
    let parallelism = config.and_then(|config| config.parallelism).unwrap_or(1);
    writeln!(text, "{title}:\n Parallelism:\t{parallelism}")?;
    if let Some(delay) = config.and_then(|config| config.delay).filter(|delay| *delay > 0) {
        writeln!(text, " Delay:\t\t{}", duration::display(delay))?;
    }
    if let Some(canary) = config.and_then(|config| config.canary) {
        writeln!(text, " Canary:\t{canary}")?;
    }
    if let Some(tasks) = config.and_then(|config| config.max_unavailable) {
        writeln!(text, " Max unavailable:\t{tasks}")?;
    }
    if let Some(deadline) = config.and_then(|config| config.progress_deadline).filter(|deadline| *deadline > 0) {
        writeln!(text, " Progress deadline: {}", duration::display(deadline))?;
    }
    let monitor_ns = config.and_then(|config| config.monitor).unwrap_or(MONITOR_NS);
    let failure_ratio = config.and_then(|config| config.max_failure_ratio.as_ref()).map_or(0.0, Ratio::value);
    writeln!(
        text,
        " On failure:\t{action}\n Monitoring Period: {}\n Max failure ratio: {failure_ratio}\n {kind} order:      {update_order}",
        duration::display(monitor_ns),
    )
}

fn write_container_spec(text: &mut String, spec: &ContainerSpec) -> std::fmt::Result {
    writeln!(text, "ContainerSpec:\n Image:\t\t{}", or_empty(&spec.image))?;
    let write_list = |text: &mut String, title: &str, list: &Option<Vec<String>>| match list {
        None => Ok(()),
        Some(list) => writeln!(text, " {title}:\t\t{}", list.join(" ")),
    };
    write_list(text, "Command", &spec.command)?;
    write_list(text, "Args", &spec.args)?;
    write_list(text, "Env", &spec.env)?;
    if let Some(dir) = &spec.dir {
        writeln!(text, " Dir:\t\t{dir}")?;
    }
    if let Some(init) = spec.init {
        writeln!(text, " Init:\t\t{init}")?;
    }
    if let Some(user) = &spec.user {
        writeln!(text, " User: {user}")?;
    }
    for (title, hooks) in [("Post start", &spec.post_start), ("Pre stop", &spec.pre_stop)] {
        for hook in hooks.iter().flatten() {
            writeln!(text, " {title}:\t{}", hook.cmd.join(" "))?;
        }
    }
    Ok(())
}

/// Container settings that Docker's `--pretty` output omits.
fn format_extra_settings(spec: &ContainerSpec, task: &TaskSpec) -> String {
    let mut privileges = spec.privileges.clone().unwrap_or_default();
    if let Some(seccomp) = &mut privileges.seccomp {
        // The seccomp profile is too long to print.
        seccomp.profile = None;
    }
    let labeled_fields = [
        ("Groups", json!(spec.groups)),
        ("Labels", json!(spec.labels)),
        ("Hostname", json!(spec.hostname)),
        ("Extra hosts", json!(spec.hosts)),
        ("DNS config", json!(spec.dns_config)),
        ("Terminal", json!(spec.tty)),
        ("Open stdin", json!(spec.open_stdin)),
        ("Read only", json!(spec.read_only)),
        ("Stop drain", non_default_duration(task.stop_drain, None)),
        ("Stop signal", json!(spec.stop_signal)),
        ("Stop grace period", non_default_duration(spec.stop_grace_period, Some(GRACE_DEFAULT_NS))),
        ("OOM score adj", json!(spec.oom_score_adj)),
        ("Privileges", json!(privileges)),
        ("Security options", json!(spec.security_opt)),
    ];
    format_settings(" ", &labeled_fields)
}

/// Writes privileges, namespace modes, capabilities, sysctls, ulimits and devices.
fn write_privileges(text: &mut String, spec: &ContainerSpec) -> std::fmt::Result {
    if spec.privileged == Some(true) {
        writeln!(text, " Privileged:\ttrue")?;
    }
    let namespace_modes =
        [("PID mode", &spec.pid_mode), ("IPC mode", &spec.ipc_mode), ("User mode", &spec.userns_mode)];
    for (title, mode) in namespace_modes {
        if let Some(mode) = mode {
            writeln!(text, " {title}:\t{mode}")?;
        }
    }
    if let Some(bytes) = spec.shm_size {
        writeln!(text, " Shm size:\t{}", human::binary_size(bytes as f64))?;
    }
    let format_list = |title: &str, list: &Option<Vec<String>>| {
        let list = list.as_ref().filter(|list| !list.is_empty());
        list.map(|list| format!(" {title}: {}\n", list.join(", "))).unwrap_or_default()
    };
    let capabilities = [format_list("Add", &spec.capability_add), format_list("Drop", &spec.capability_drop)].concat();
    if !capabilities.is_empty() {
        write!(text, "Capabilities:\n{capabilities}")?;
    }
    if let Some(sysctls) = &spec.sysctls {
        writeln!(text, "SysCtls:")?;
        for (name, value) in sysctls {
            writeln!(text, " {name}: {value}")?;
        }
    }
    if let Some(ulimits) = &spec.ulimits {
        writeln!(text, "Ulimits:")?;
        for limit in ulimits {
            let (soft, hard) = (limit.soft.unwrap_or_default(), limit.hard.unwrap_or_default());
            writeln!(text, " {}: {soft}:{hard}", or_empty(&limit.name))?;
        }
    }
    if let Some(devices) = &spec.devices {
        writeln!(text, "Devices:")?;
        for device in devices {
            let (source, target) = (&device.path_on_host, &device.path_in_container);
            match device.cgroup_permissions.as_str() {
                // A CDI device has a name instead of a path.
                "" => writeln!(text, " {source}")?,
                permissions => writeln!(text, " {source}:{target}:{permissions}")?,
            }
        }
    }
    Ok(())
}

fn write_log_driver(text: &mut String, driver: Option<&Driver>) -> std::fmt::Result {
    let Some(driver) = driver else { return Ok(()) };
    writeln!(text, "Log Driver:\n Name:\t\t{}", or_empty(&driver.name))?;
    let Some(options) = driver.options.as_ref().filter(|options| !options.is_empty()) else { return Ok(()) };
    writeln!(text, " LogOpts:")?;
    for (name, value) in options {
        writeln!(text, "  {name}:\t{value}")?;
    }
    Ok(())
}

fn write_health_check(text: &mut String, health_check: Option<&HealthConfig>) -> std::fmt::Result {
    let Some(health_check) = health_check else { return Ok(()) };
    let format_duration = |time: Option<i64>| duration::display(time.unwrap_or_default());
    writeln!(
        text,
        " Healthcheck:\n  Interval = {}\n  Retries = {}\n  StartPeriod =\t{}\n  Timeout =\t{}",
        format_duration(health_check.interval),
        health_check.retries.unwrap_or_default(),
        format_duration(health_check.start_period),
        format_duration(health_check.timeout),
    )?;
    if health_check.start_interval.is_some() {
        writeln!(text, "  StartInterval =\t{}", format_duration(health_check.start_interval))?;
    }
    let Some(test_command) = &health_check.test else { return Ok(()) };
    writeln!(text, "  Tests:")?;
    test_command.iter().try_for_each(|arg| writeln!(text, "\t Test = {arg}"))
}

fn write_file_references(text: &mut String, title: &str, files: &[FileReference]) -> std::fmt::Result {
    if !files.is_empty() {
        writeln!(text, "{title}:")?;
    }
    for file in files {
        let target = file.file.as_ref().map_or("", |target| or_empty(&target.name));
        let source = file.config_name.as_deref().or(file.secret_name.as_deref()).unwrap_or_default();
        writeln!(text, " Target:\t{target}\n  Source:\t{source}")?;
        let target_file = file.file.clone().unwrap_or_default();
        let file_fields = [
            ("Type", json!(file.kind)),
            ("UID", json!(target_file.uid.as_deref().filter(|id| *id != "0"))),
            ("GID", json!(target_file.gid.as_deref().filter(|id| *id != "0"))),
            ("Mode", json!(target_file.mode.filter(|mode| *mode != 0o444).map(|mode| format!("{mode:04o}")))),
            ("On change", json!(file.on_change)),
        ];
        text.push_str(&format_settings("  ", &file_fields));
    }
    Ok(())
}

fn write_mounts(text: &mut String, mounts: &[Mount]) -> std::fmt::Result {
    if !mounts.is_empty() {
        writeln!(text, "Mounts:")?;
    }
    for mount in mounts {
        writeln!(
            text,
            " Target:\t{}\n  Source:\t{}\n  ReadOnly:\t{}\n  Type:\t\t{}",
            mount.target,
            mount.source,
            mount.read_only.unwrap_or_default(),
            mount.kind
        )?;
        let options = [
            json!(mount.bind_options),
            json!(mount.volume_options),
            json!(mount.image_options),
            json!(mount.tmpfs_options),
        ];
        text.push_str(&format_settings("  ", &options.map(|options| ("Options", options))));
    }
    Ok(())
}

fn write_volume_backups(text: &mut String, backups: &[VolumeBackup]) -> std::fmt::Result {
    if !backups.is_empty() {
        writeln!(text, "Volume Backups:")?;
    }
    for backup in backups {
        writeln!(text, " Volume:\t{}", backup.volume)?;
        let backup_fields = [
            ("Target", json!(backup.target)),
            ("Schedule", json!(backup.schedule)),
            ("Time zone", json!(backup.time_zone)),
            ("Keep", json!(backup.keep)),
            ("Consistency", json!(backup.consistency)),
            ("Pre hook", json!(backup.pre_hook.as_ref().map(|args| args.join(" ")))),
            ("Post hook", json!(backup.post_hook.as_ref().map(|args| args.join(" ")))),
        ];
        text.push_str(&format_settings("  ", &backup_fields));
    }
    Ok(())
}

fn write_resources(text: &mut String, requirements: &ResourceRequirements) -> std::fmt::Result {
    writeln!(text, "Resources:")?;
    let write_section = |text: &mut String, title: &str, amounts: Option<&Amounts>| {
        let keep_positive = |amount: Option<i64>| amount.filter(|amount| *amount > 0);
        let cpus = keep_positive(amounts.and_then(|amounts| amounts.nano_cpus));
        let memory = keep_positive(amounts.and_then(|amounts| amounts.memory_bytes));
        let pids = keep_positive(amounts.and_then(|amounts| amounts.pids));
        let generic_resources = amounts.and_then(|amounts| amounts.generic_resources.as_deref());
        if cpus.is_some() || memory.is_some() || pids.is_some() || generic_resources.is_some() {
            writeln!(text, " {title}:")?;
        }
        if let Some(cpus) = cpus {
            writeln!(text, "  CPU:\t\t{}", cpus as f64 / 1e9)?;
        }
        if let Some(memory) = memory {
            writeln!(text, "  Memory:\t{}", human::binary_size(memory as f64))?;
        }
        if let Some(pids) = pids {
            writeln!(text, "  PIDs:\t\t{pids}")?;
        }
        if let Some(generic_resources) = generic_resources {
            writeln!(text, "  Generic:\t{}", format_generic_resources(generic_resources))?;
        }
        Ok(())
    };
    write_section(text, "Reservations", requirements.reservations.as_ref())?;
    write_section(text, "Limits", requirements.limits.as_ref())?;
    let format_size = |bytes: i64| if bytes < 0 { "unlimited".to_owned() } else { human::binary_size(bytes as f64) };
    let swap_settings = [
        ("Memory swap", json!(requirements.swap_bytes.map(format_size))),
        ("Swappiness", json!(requirements.memory_swappiness)),
    ];
    text.write_str(&format_settings(" ", &swap_settings))
}

fn write_networks(text: &mut String, task: &TaskSpec, networks: &[Network]) -> std::fmt::Result {
    let Some(attachments) = &task.networks else { return Ok(()) };
    let network_name = |target: &str| {
        let network = networks.iter().find(|network| network.id == target);
        network.map_or_else(|| target.to_owned(), |network| network.name.clone())
    };
    let names: Vec<String> = attachments.iter().map(|network| network_name(or_empty(&network.target))).collect();
    writeln!(text, "Networks: {}", names.join(" "))?;
    for (network_name, network_attachment) in names.iter().zip(attachments) {
        let options = json!({"Aliases": network_attachment.aliases, "DriverOpts": network_attachment.driver_opts, "Address": network_attachment.virtual_address});
        text.push_str(&format_settings(" ", &[(network_name.as_str(), options)]));
    }
    Ok(())
}

fn write_ports(text: &mut String, ports: &[PortConfig]) -> std::fmt::Result {
    if !ports.is_empty() {
        writeln!(text, "Ports:")?;
    }
    for port in ports {
        writeln!(
            text,
            " PublishedPort = {}\n  Protocol = {}\n  TargetPort = {}\n  PublishMode = {}",
            port.published_port.unwrap_or_default(),
            or_empty(&port.protocol),
            port.target_port.unwrap_or_default(),
            or_empty(&port.publish_mode)
        )?;
        if let Some(address) = &port.host_ip {
            writeln!(text, "  HostIP = {address}")?;
        }
        if let Some(source) = &port.source {
            writeln!(text, "  Source = {source}")?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Args;

    use super::*;
    use crate::args::{Command, service, usage};
    use crate::commands::service::spec;

    fn page_with(flags: &str) -> Option<String> {
        let line = format!("skep service create {flags} bb");
        let argv: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        let Command::Service(service::Command::Create(args)) = usage::parse_command_line(&argv).ok()?.command? else {
            return None;
        };
        let mut service = Service { spec: spec::service_spec_from_flags(&args).ok()?, ..Service::default() };
        service.endpoint.ports = service.spec.endpoint_spec.clone()?.ports;
        Some(format_service(&service, &[]))
    }

    #[test]
    fn service_inspect_pretty_reflects_every_create_flag() {
        for flag in service::Create::augment_args(clap::Command::new("create")).get_arguments() {
            let Some(name) = flag.get_long() else { continue };
            let two = |value: &str| ["7", "8"].map(|digit| value.replace('#', digit));
            let values = match name {
                // These flags have no setting in the spec, or are Windows-only.
                "detach" | "quiet" | "no-resolve-image" | "with-registry-auth" | "env-file" => continue,
                "timeout" | "progress-timeout" | "credential-spec" | "isolation" => continue,
                "mode" => ["global", "replicated"].map(str::to_owned),
                "max-concurrent" => two("# --mode=replicated-job"),
                "schedule" => two("# --mode=cron"),
                "history" | "overlap" | "time-zone" => two("# --mode=cron --schedule=@daily"),
                "update-max-failure-ratio" | "rollback-max-failure-ratio" => two("0.#"),
                "container-label" | "label" | "env" | "log-opt" | "generic-resource" => two("a=#"),
                "sysctl" => two("net.a=#"),
                "after" => two("a#=started"),
                "device" => two("/dev/#"),
                "dns" => two("10.0.0.#"),
                "host" => two("a:10.0.0.#"),
                "mount" => two("type=tmpfs,target=/t,tmpfs-size=#"),
                "network" => two("name=a,alias=b#"),
                "secret" | "config" => two("source=a,uid=#"),
                "placement-pref" => two("spread=node.labels.#"),
                "route" => two("a.localhost:#"),
                "ulimit" => two("nofile=#"),
                "volume-backup" => two("volume=a,target=b,schedule=@daily,keep-daily=#"),
                _ if flag.is_require_equals_set() || !flag.get_action().takes_values() => {
                    ["true", "false"].map(str::to_owned)
                }
                _ if flag.get_value_names().is_some_and(|names| names[0].as_str() == "duration") => two("#s"),
                _ => two("#"),
            };
            let [one, other] = values.map(|value| page_with(&format!("--{name}={value}")));
            assert!(one.is_some() && other.is_some(), "--{name} takes other values");
            assert_ne!(one, other, "--{name}");
        }
    }

    #[test]
    fn service_inspect_pretty_shows_nodes_with_port_conflicts() {
        let conflicts = serde_json::json!([{"Hostname": "node2", "Protocol": "tcp", "PublishedPort": 22}]);
        let service = serde_json::json!({"Endpoint": {"KeptPorts": conflicts}});
        let page = format_service(&serde_json::from_value(service).unwrap(), &[]);
        assert!(page.contains(" Not on node node2: a program of its own listens on 22/tcp\n"), "{page}");
    }

    #[test]
    fn service_inspect_pretty_shows_container_settings() {
        let service: Service = serde_json::from_value(serde_json::json!({"Spec": {"TaskTemplate": {
            "ContainerSpec": {
                "Image": "bb", "CapabilityAdd": ["CAP_NET_ADMIN"], "Sysctls": {"net.core.somaxconn": "9"},
                "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}], "Privileged": true, "PidMode": "host",
                "PreStop": [{"Cmd": ["sync", "-f"]}],
                "Devices": [{"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/x", "CgroupPermissions": "r"}],
                "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 5_000_000_000_i64, "Retries": 3},
            },
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
        }}}))
        .unwrap();
        let page = format_service(&service, &[]);
        for expected in [
            " Pre stop:\tsync -f\n",
            "Privileged:\ttrue\n PID mode:\thost\nCapabilities:\n Add: CAP_NET_ADMIN\n",
            "SysCtls:\n net.core.somaxconn: 9\nUlimits:\n nofile: 1:2\nDevices:\n /dev/fuse:/dev/x:r\n",
            "Log Driver:\n Name:\t\tjson-file\n LogOpts:\n  max-size:\t1m\n",
            " Healthcheck:\n  Interval = 5s\n  Retries = 3\n  StartPeriod =\t0s\n  Timeout =\t0s\n  Tests:\n\t Test = CMD-SHELL\n\t Test = true\n",
        ] {
            assert!(page.contains(expected), "no {expected:?} in {page}");
        }
    }
}
