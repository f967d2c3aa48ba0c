//! Validates service specs, and all names and sizes, before anything is stored. The error messages are Docker's.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use prost::Message;
use skep_cluster_api as api;
use skep_cluster_model::calendar::Calendar;
use skep_cluster_model::error::Error;
use skep_cluster_model::{
    Affinity, Annotations, Balance, BlobKind, ContainerSpec, DATA_LABEL, DataLabel, EndpointMode, EndpointSpec, Mode,
    PREDEFINED_NETWORKS, Placement, ResourceRequirements, Resources, SPEC_BYTES_MAX, ServiceSpec, TaskSpec,
    UpdateConfig, check_blob_references, constraints,
};
use skep_cluster_store::View;
use skep_common::{limits, mount_point, names};

use super::refs::{resolve_blob_reference, resolve_network};
use super::{container, dependencies, ports};

const REPLICAS_MAX: u64 = 100_000;
/// The smallest CPU limit or reservation, as in swarmkit. Nodes round a limit up to the kernel's minimum.
const NANO_CPUS_MIN: i64 = 1_000_000;
/// The maximum weight of an affinity, in units of tasks.
const AFFINITY_MAX: i64 = 1000;
/// The bytes of each manager's memory that the per-task copies of one service's spec may use.
const COPIES_BYTES_MAX: u64 = 1 << 30;
/// The allowed range of a connection's idle timeout, in nanoseconds. A larger value could overflow in the kernel.
const IDLE_TIMEOUT_NS: RangeInclusive<i64> = 1_000_000_000..=30 * 24 * 3600 * 1_000_000_000;

/// A `BadArgument` error.
pub(super) fn invalid_argument_error(text: impl Into<String>) -> Error {
    Error::bad_argument(text)
}

/// Validates a DNS-style name: letters and digits, with `-` and `_` between them.
///
/// # Errors
/// If the name is invalid; the message is Docker's.
pub(super) fn check_name(annotations: &Annotations) -> Result<(), Error> {
    names::check_swarm_name(&annotations.name).map_err(|error| invalid_argument_error(error.to_string()))
}

/// Parses a requested service spec. Older stored specs may lack fields that a new one must have.
///
/// # Errors
/// If a field is missing or unknown, or the spec is too large.
pub(crate) fn parse_service_spec(requested_spec: api::ServiceSpec) -> Result<ServiceSpec, Error> {
    check_name(requested_spec.annotations.as_ref().unwrap_or(&Annotations::default()))?;
    if requested_spec.task.as_ref().is_none_or(|task| task.container.is_none()) {
        return Err(invalid_argument_error("TaskSpec: missing runtime"));
    }
    if requested_spec.mode.is_none() {
        return Err(invalid_argument_error("the mode of the service is missing"));
    }
    let bytes = requested_spec.encoded_len() as u64;
    let requested_spec = ServiceSpec::from(requested_spec);
    check_service_spec_size(bytes, &requested_spec)?;
    Ok(requested_spec)
}

fn check_service_spec_size(spec_bytes: u64, spec: &ServiceSpec) -> Result<(), Error> {
    let tasks = match spec.mode {
        Mode::Replicated(replicas) => spec
            .autoscale
            .as_ref()
            .map_or(replicas, |autoscale_config| autoscale_config.max_replicas)
            .clamp(1, REPLICAS_MAX),
        Mode::ReplicatedJob(job) => job.total_completions.clamp(1, REPLICAS_MAX),
        Mode::Global | Mode::GlobalJob => 1,
    };
    let limit = SPEC_BYTES_MAX.min(COPIES_BYTES_MAX / tasks);
    if spec_bytes <= limit {
        return Ok(());
    }
    Err(invalid_argument_error(format!(
        "the specification has {spec_bytes} bytes, and with {tasks} tasks may have at most {limit}: put large data in a \
         config"
    )))
}

/// Limits the encoded size of `message` with its labels and options: every manager holds it in memory, and often nodes do
/// too.
///
/// # Errors
/// If the encoded message exceeds the size limit.
pub(crate) fn check_encoded_size(subject: &str, message: &impl Message) -> Result<(), Error> {
    let encoded_size = message.encoded_len() as u64;
    if encoded_size <= SPEC_BYTES_MAX {
        return Ok(());
    }
    Err(invalid_argument_error(format!(
        "the labels and options of {subject} have {encoded_size} bytes, and may have at most {SPEC_BYTES_MAX}: put large data \
         in a config"
    )))
}

/// Checks a service's spec and replaces the names of networks, secrets and configs by their IDs. `service_id` is set on an update.
///
/// # Errors
/// The validation error, in Docker's wording.
pub(super) fn check_service(view: &View, spec: &mut ServiceSpec, service_id: Option<&str>) -> Result<(), Error> {
    check_name(&spec.annotations)?;
    container::validate_service_networks(spec)?;
    check_task_spec(view, &mut spec.task)?;
    if let Mode::Replicated(replicas) = spec.mode
        && replicas > REPLICAS_MAX
    {
        return Err(invalid_argument_error(format!("{replicas} replicas exceed the limit of {REPLICAS_MAX}")));
    }
    check_job_spec(spec)?;
    check_single_requires_replicated(spec)?;
    check_data_labels(spec)?;
    crate::volumes::calls::backups::check_volume_settings(view, spec)?;
    dependencies::resolve_dependencies(view, spec, service_id)?;
    check_autoscale(spec)?;
    check_update_config(spec.update.as_ref())?;
    check_update_config(spec.rollback.as_ref())?;
    check_endpoint(&spec.endpoint)?;
    ports::check_published_ports(view, &spec.endpoint.ports, service_id)
}

fn check_job_spec(spec: &ServiceSpec) -> Result<(), Error> {
    if let Some(schedule) = &spec.schedule {
        if !matches!(spec.mode, Mode::ReplicatedJob(_)) {
            return Err(invalid_argument_error("only a replicated job can have a schedule: use --mode cron"));
        }
        Calendar::new(schedule).map_err(|error| invalid_argument_error(error.to_string()))?;
    }
    if !spec.mode.is_job() {
        return Ok(());
    }
    if let Mode::ReplicatedJob(job) = spec.mode
        && job.total_completions > REPLICAS_MAX
    {
        return Err(invalid_argument_error(format!(
            "{} completions exceed the limit of {REPLICAS_MAX}",
            job.total_completions
        )));
    }
    match (&spec.update, &spec.rollback) {
        (None, None) => Ok(()),
        (Some(_), _) => Err(invalid_argument_error("Jobs may not have an update config: leave out --update-…")),
        (None, Some(_)) => Err(invalid_argument_error("Jobs may not have a rollback config: leave out --rollback-…")),
    }
}

fn check_single_requires_replicated(spec: &ServiceSpec) -> Result<(), Error> {
    match spec.mode {
        Mode::Replicated(_) => Ok(()),
        _ if !spec.task.single => Ok(()),
        _ => Err(invalid_argument_error("single can only be used with replicated mode")),
    }
}

fn check_data_labels(spec: &ServiceSpec) -> Result<(), Error> {
    let volume_labels = spec.task.container.mounts.iter().map(|mount| &mount.volume_labels);
    let mut values = volume_labels
        .chain([&spec.annotations.labels, &spec.task.container.labels])
        .filter_map(|it| it.get(DATA_LABEL));
    match values.find(|value| DataLabel::parse(value).is_none()) {
        Some(value) => Err(invalid_argument_error(format!(
            "invalid label {DATA_LABEL}={value}: use disposable, shared or separate"
        ))),
        None => Ok(()),
    }
}

fn check_autoscale(spec: &ServiceSpec) -> Result<(), Error> {
    let Some(limits) = &spec.autoscale else { return Ok(()) };
    if !matches!(spec.mode, Mode::Replicated(_)) {
        return Err(invalid_argument_error("autoscale can only be used with replicated mode"));
    }
    if !(1..=REPLICAS_MAX).contains(&limits.min_replicas)
        || !(limits.min_replicas..=REPLICAS_MAX).contains(&limits.max_replicas)
    {
        return Err(invalid_argument_error(format!(
            "autoscale: invalid range of {} to {} tasks: it must be ascending, and within 1 to {REPLICAS_MAX}",
            limits.min_replicas, limits.max_replicas
        )));
    }
    if limits.cpu_percent == 0 && limits.memory_percent == 0 {
        return Err(invalid_argument_error(
            "autoscale: specify a target load with --autoscale-cpu or --autoscale-memory",
        ));
    }
    let resources = &spec.task.resources;
    if limits.memory_percent > 0 && resources.limits.memory_bytes == 0 && resources.reservations.memory_bytes == 0 {
        return Err(invalid_argument_error(
            "autoscale: a memory target is a percentage of --limit-memory or --reserve-memory: set one of them",
        ));
    }
    Ok(())
}

fn check_task_spec(view: &View, task: &mut TaskSpec) -> Result<(), Error> {
    let container = &task.container;
    if container.image.is_empty() {
        return Err(invalid_argument_error("ContainerSpec: image reference must be provided"));
    }
    if container.image.chars().any(char::is_whitespace) {
        return Err(invalid_argument_error(format!(
            "ContainerSpec: {:?} is not a valid repository/tag",
            container.image
        )));
    }
    let mount_targets = || container.mounts.iter().map(|mount| mount.target.as_str());
    if let Some(target) = mount_targets().find(|target| !target.starts_with('/')) {
        return Err(invalid_argument_error(format!("invalid mount target {target:?}: it must be an absolute path")));
    }
    if let Some(target) = mount_point::duplicate(mount_targets()) {
        return Err(invalid_argument_error(format!("ContainerSpec: duplicate mount point: {target}")));
    }
    container::validate_container_spec(container)?;
    resolve_blob_references(view, &mut task.container)?;
    check_resources(&task.resources)?;
    if let Some(restart_policy) = &task.restart {
        if restart_policy.delay_ns.is_some_and(|delay| delay < 0) {
            return Err(invalid_argument_error("TaskSpec: restart-delay cannot be negative"));
        }
        if restart_policy.delay_max_ns.is_some_and(|delay| delay < 0) {
            return Err(invalid_argument_error("TaskSpec: restart-max-delay cannot be negative"));
        }
        if restart_policy.window_ns < 0 {
            return Err(invalid_argument_error("TaskSpec: restart-window cannot be negative"));
        }
    }
    check_placement(&task.placement)?;
    for attachment in &mut task.networks {
        if PREDEFINED_NETWORKS.contains(&attachment.target.as_str()) {
            continue;
        }
        let network = resolve_network(view, &attachment.target)?;
        if network.spec.ingress {
            return Err(invalid_argument_error(format!(
                "Service cannot be explicitly attached to the ingress network {:?}",
                network.name()
            )));
        }
        if !attachment.virtual_address.is_empty() && !network.is_overlay() {
            let (name, address) = (network.name(), &attachment.virtual_address);
            return Err(invalid_argument_error(format!(
                "network {name}: addresses are assigned by each node, so a virtual IP cannot be set: leave out \
                 {address}"
            )));
        }
        attachment.target = network.id.clone();
    }
    let unique_networks: BTreeSet<_> = task.networks.iter().map(|attachment| attachment.target.as_str()).collect();
    if unique_networks.len() < task.networks.len() {
        return Err(invalid_argument_error("a service cannot be attached to the same network twice"));
    }
    Ok(())
}

fn check_placement(placement: &Placement) -> Result<(), Error> {
    constraints::parse(&placement.constraints).map_err(|error| invalid_argument_error(error.to_string()))?;
    constraints::check_spread(&placement.spread).map_err(|error| invalid_argument_error(error.to_string()))?;
    for Affinity { service, weight } in &placement.affinities {
        if service.is_empty() {
            return Err(invalid_argument_error("invalid placement preference: an affinity needs a service"));
        }
        if *weight == 0 || weight.unsigned_abs() > AFFINITY_MAX.unsigned_abs() {
            return Err(invalid_argument_error(format!(
                "invalid placement preference for service {service}: the weight must be between 1 and {AFFINITY_MAX}"
            )));
        }
    }
    Ok(())
}

/// Resolves a container's references to secrets and configs, including their versions.
fn resolve_blob_references(view: &View, container: &mut ContainerSpec) -> Result<(), Error> {
    check_blob_references(container).map_err(|error| invalid_argument_error(error.to_string()))?;
    let secrets = container.secrets.iter_mut().map(|reference| (BlobKind::Secret, reference));
    for (kind, reference) in secrets.chain(container.configs.iter_mut().map(|reference| (BlobKind::Config, reference)))
    {
        let stored_object = resolve_blob_reference(view, kind, reference)?;
        reference.version = match reference.version {
            _ if reference.updates_in_running_task() => 0,
            0 => stored_object.version,
            version => version,
        };
        if stored_object.to_node_assignment(reference.version).is_none() {
            let (name, version) = (stored_object.name(), reference.version);
            return Err(Error::conflict(format!("version {version} of {kind} {name} is no longer kept")));
        }
        if reference.is_env {
            stored_object.check_env_value(reference.version).map_err(invalid_argument_error)?;
        }
        reference.blob_id = stored_object.id.to_string();
        stored_object.name().clone_into(&mut reference.name);
    }
    view.restrict_in_place_updates(container);
    Ok(())
}

fn check_resources(requirements: &ResourceRequirements) -> Result<(), Error> {
    let limit_error = |error: limits::LimitError| invalid_argument_error(error.to_string());
    let check_cpus = |resources: &Resources| {
        if resources.nano_cpus != 0 && resources.nano_cpus < NANO_CPUS_MIN {
            #[allow(clippy::cast_precision_loss)]
            let (cpus, min_cpus) = (resources.nano_cpus as f64 / 1e9, NANO_CPUS_MIN as f64 / 1e9);
            return Err(invalid_argument_error(format!("invalid cpu value {cpus}: Must be at least {min_cpus}")));
        }
        Ok(())
    };
    if !requirements.limits.generic.is_empty() || !requirements.limits.named.is_empty() {
        return Err(invalid_argument_error("generic resources can be reserved, not limited"));
    }
    if let Some(resource_kind) = requirements.reservations.named.keys().next() {
        return Err(invalid_argument_error(format!(
            "generic resources are reserved by number: use {resource_kind}=NUMBER"
        )));
    }
    if let Some((resource_kind, count)) = requirements.reservations.generic.iter().find(|(_, count)| **count < 1) {
        return Err(invalid_argument_error(format!(
            "invalid generic resource {resource_kind}={count}: the number must be at least 1"
        )));
    }
    check_cpus(&requirements.limits)?;
    check_cpus(&requirements.reservations)?;
    let (memory_limit, reserved_memory) = (requirements.limits.memory_bytes, requirements.reservations.memory_bytes);
    limits::check_memory(Some(memory_limit)).map_err(limit_error)?;
    limits::check_reservation(Some(memory_limit), Some(reserved_memory)).map_err(limit_error)?;
    if reserved_memory < 0 {
        return Err(limit_error(limits::LimitError::ReservationTooSmall));
    }
    if memory_limit == 0 && requirements.swap_bytes.is_some_and(|swap| swap > 0) {
        return Err(limit_error(limits::LimitError::SwapWithoutMemory));
    }
    if requirements.swap_bytes.is_some_and(|swap| swap < -1) {
        return Err(invalid_argument_error("invalid swap limit: expected a number of bytes, or -1 for unlimited"));
    }
    limits::check_swappiness(requirements.memory_swappiness).map_err(limit_error)?;
    if requirements.limit_pids < 0 {
        return Err(invalid_argument_error("the limit of processes cannot be negative"));
    }
    Ok(())
}

fn check_update_config(update_config: Option<&UpdateConfig>) -> Result<(), Error> {
    let Some(update_config) = update_config else { return Ok(()) };
    if update_config.delay_ns < 0 {
        return Err(invalid_argument_error("TaskSpec: update-delay cannot be negative"));
    }
    if update_config.progress_deadline_ns < 0 {
        return Err(invalid_argument_error("TaskSpec: update-progress-deadline cannot be negative"));
    }
    if update_config.monitor_ns.is_some_and(|monitor_ns| monitor_ns < 0) {
        return Err(invalid_argument_error("TaskSpec: update-monitor cannot be negative"));
    }
    if !(0.0..=1.0).contains(&update_config.max_failure_ratio) {
        return Err(invalid_argument_error("TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1"));
    }
    Ok(())
}

fn check_endpoint(endpoint: &EndpointSpec) -> Result<(), Error> {
    if endpoint.mode == EndpointMode::Dnsrr && endpoint.balance != Balance::default() {
        return Err(invalid_argument_error(
            "EndpointSpec: a balancing method cannot be used in dnsrr mode: clients choose among the addresses",
        ));
    }
    check_idle_timeout(endpoint)?;
    let mut published_ports = BTreeSet::new();
    for port in &endpoint.ports {
        if port.target_port == 0 || port.target_port > 65535 || port.published_port > 65535 {
            return Err(invalid_argument_error(format!(
                "invalid port {}:{}: ports are 1 to 65535",
                port.published_port, port.target_port
            )));
        }
        if !port.host_ip.is_empty() && port.host_ip.parse::<IpAddr>().is_err() {
            return Err(invalid_argument_error(format!(
                "invalid host address {:?}: specify an IP address of a node, or omit it",
                port.host_ip
            )));
        }
        let is_ingress = port.is_ingress();
        if is_ingress && endpoint.mode == EndpointMode::Dnsrr {
            return Err(invalid_argument_error(format!(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode: publish {} with mode=host, or \
                 use --endpoint-mode vip",
                port.target_port
            )));
        }
        if port.published_port != 0 && !published_ports.insert((port.published_port, port.protocol)) {
            let number = port.published_port;
            let address_hint =
                if port.host_ip.is_empty() { "" } else { ": without an address, it is on all of both families" };
            return Err(invalid_argument_error(format!(
                "EndpointSpec: duplicate published ports provided: {number} is listed twice{address_hint}"
            )));
        }
    }
    Ok(())
}

fn check_idle_timeout(endpoint: &EndpointSpec) -> Result<(), Error> {
    if endpoint.idle_timeout_ns == 0 {
        return Ok(());
    }
    if !IDLE_TIMEOUT_NS.contains(&endpoint.idle_timeout_ns) {
        return Err(invalid_argument_error(
            "EndpointSpec: the idle timeout must be between a second and 30 days, or 0 for the kernel's default",
        ));
    }
    if endpoint.mode == EndpointMode::Dnsrr {
        return Err(invalid_argument_error(
            "EndpointSpec: an idle timeout cannot be used in dnsrr mode: there is no load balancer between clients \
             and tasks",
        ));
    }
    // Only IPVS counts connections, and its idle timeout is shared by all services.
    if endpoint.balance == Balance::LeastConnections {
        return Err(invalid_argument_error(
            "EndpointSpec: least-connections and an idle timeout cannot be combined: leave out one",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{Mount, StoreTransaction};
    use skep_cluster_model::{NetworkAttachmentSpec, PortConfig, PortProtocol, PublishMode, Service};
    use skep_cluster_store::create;

    use super::*;

    fn spec(name: &str, ports: Vec<PortConfig>) -> ServiceSpec {
        ServiceSpec {
            annotations: Annotations { name: name.into(), ..Annotations::default() },
            task: TaskSpec {
                container: ContainerSpec { image: "nginx".into(), ..ContainerSpec::default() },
                ..TaskSpec::default()
            },
            endpoint: EndpointSpec { ports, ..EndpointSpec::default() },
            ..ServiceSpec::default()
        }
    }

    fn port(published_port: u32, mode: PublishMode) -> PortConfig {
        PortConfig { published_port, target_port: 80, publish_mode: mode, ..PortConfig::default() }
    }

    fn check(view: &View, mut spec: ServiceSpec) -> Result<(), String> {
        check_service(view, &mut spec, None).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn service_name_must_be_a_valid_dns_label() {
        for good in ["a", "web", "web-1", "a_b", "A9"] {
            assert_eq!(check(&View::default(), spec(good, vec![])), Ok(()), "{good}");
        }
        for bad in ["", "-a", "a-", "a.b", "a b", "ä", "../x", &"a".repeat(64)] {
            assert!(check(&View::default(), spec(bad, vec![])).is_err(), "{bad}");
        }
    }

    #[test]
    fn published_port_that_is_in_use_or_reserved_is_rejected() {
        let remedy = "publish another one, or free it by `service update --publish-rm`";
        let mut view = View::default();
        let web = Service {
            id: "w1".into(),
            spec: spec("web", vec![port(8080, PublishMode::Ingress)]),
            ..Default::default()
        };
        let host =
            Service { id: "h1".into(), spec: spec("host", vec![port(9090, PublishMode::Host)]), ..Default::default() };
        let actions = vec![create(web), create(host)];
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        assert_eq!(
            check(&view, spec("other", vec![port(8080, PublishMode::Ingress)])),
            Err(format!("port '8080' is already in use by service 'web' (w1): {remedy}"))
        );
        assert_eq!(
            check(&view, spec("other", vec![port(9090, PublishMode::Ingress)])),
            Err(format!("port '9090' is already in use by service 'host' (h1) as a host-published port: {remedy}"))
        );
        assert_eq!(check(&view, spec("other", vec![port(9090, PublishMode::Host)])), Ok(()));
        assert_eq!(check(&view, spec("other", vec![port(0, PublishMode::Ingress)])), Ok(()));
        let tunnels = PortConfig { protocol: PortProtocol::Udp, ..port(4789, PublishMode::Ingress) };
        for reserved in [tunnels, port(7946, PublishMode::Ingress)] {
            let expected = format!("port '{}' is reserved by the swarm", reserved.published_port);
            let refused = check(&view, spec("other", vec![reserved]));
            assert!(refused.is_err_and(|error| error.to_string().contains(&expected)), "{expected}");
        }
        let mut unchanged = spec("web", vec![port(8080, PublishMode::Ingress)]);
        assert!(check_service(&view, &mut unchanged, Some("w1")).is_ok());
    }

    #[test]
    fn invalid_service_specs_are_rejected_with_docker_messages() {
        let refused = |change: &dyn Fn(&mut ServiceSpec), expected: &str| {
            let mut spec = spec("web", vec![port(80, PublishMode::Ingress)]);
            change(&mut spec);
            let error = check(&View::default(), spec).unwrap_err();
            assert!(error.contains(expected), "{error}");
        };
        refused(&|s| s.endpoint.mode = EndpointMode::Dnsrr, "can't be used with dnsrr mode");
        refused(
            &|s| {
                s.endpoint =
                    EndpointSpec { mode: EndpointMode::Dnsrr, balance: Balance::Source, ..EndpointSpec::default() };
            },
            "a balancing method cannot be used in dnsrr mode",
        );
        let idle = |balance, idle_timeout_ns| EndpointSpec { balance, idle_timeout_ns, ..EndpointSpec::default() };
        refused(&|s| s.endpoint = idle(Balance::Source, 999_999_999), "between a second and 30 days");
        refused(&|s| s.endpoint = idle(Balance::LeastConnections, 1_000_000_000), "cannot be combined");
        refused(&|s| s.task.container.image.clear(), "image reference must be provided");
        refused(
            &|s| {
                let mount = Mount { target: "/data".into(), ..Mount::default() };
                s.task.container.mounts = vec![mount.clone(), mount];
            },
            "duplicate mount point: /data",
        );
        refused(
            &|s| {
                let mount = |target: &str| Mount { target: target.into(), ..Mount::default() };
                s.task.container.mounts = vec![mount("/data"), mount("/x/../data/.")];
            },
            "duplicate mount point: /x/../data/.",
        );
        refused(&|s| s.task.resources.limits.memory_bytes = 1024, "Minimum memory limit allowed is 6MB");
        refused(&|s| s.task.resources.limits.nano_cpus = 999_999, "Must be at least 0.001");
        refused(&|s| s.task.resources.swap_bytes = Some(1 << 20), "You should always set the Memory limit");
        refused(&|s| s.task.resources.memory_swappiness = Some(101), "valid memory swappiness range is 0-100");
        refused(&|s| s.task.resources.reservations.memory_bytes = -1, "Minimum memory reservation allowed is 6MB");
        refused(
            &|s| {
                s.task.resources.limits.memory_bytes = 8 << 20;
                s.task.resources.reservations.memory_bytes = 9 << 20;
            },
            "can not be less than memory reservation limit",
        );
        refused(&|s| s.task.placement.constraints = vec!["node.role".into()], "node.role");
        refused(&|s| s.task.placement.spread = vec!["node.shoe".into()], "'spread=node.shoe'");
        refused(
            &|s| s.task.placement.affinities = vec![Affinity { service: "db".into(), weight: 0 }],
            "the weight must be between 1 and 1000",
        );
        refused(&|s| s.task.resources.reservations.generic = [("GPU".into(), 0)].into(), "must be at least 1");
        refused(
            &|s| s.task.networks = vec![NetworkAttachmentSpec { target: "app".into(), ..Default::default() }],
            "network app not found",
        );
        refused(&|s| s.endpoint.ports.push(port(80, PublishMode::Ingress)), "duplicate published ports");
        refused(&|s| s.endpoint.ports[0].target_port = 70_000, "ports are 1 to 65535");
        refused(&|s| s.update = Some(UpdateConfig { max_failure_ratio: 2.0, ..Default::default() }), "maxfailureratio");
    }

    #[test]
    fn service_spec_without_name_task_or_mode_is_rejected() {
        let complete = || api::ServiceSpec::from(spec("web", Vec::new()));
        assert!(parse_service_spec(complete()).is_ok());
        let refused = |spec: api::ServiceSpec| parse_service_spec(spec).unwrap_err().message().to_owned();
        assert_eq!(refused(api::ServiceSpec { annotations: None, ..complete() }), "meta: name must be provided");
        assert_eq!(refused(api::ServiceSpec { task: None, ..complete() }), "TaskSpec: missing runtime");
        let empty = Some(api::TaskSpec::default());
        assert_eq!(refused(api::ServiceSpec { task: empty, ..complete() }), "TaskSpec: missing runtime");
        assert_eq!(refused(api::ServiceSpec { mode: None, ..complete() }), "the mode of the service is missing");
    }

    #[test]
    fn service_spec_size_limit_counts_replicas_and_autoscale_maximum() {
        let sized = |replicas, autoscale_max: Option<u64>| {
            let autoscale =
                autoscale_max.map(|max_replicas| api::Autoscale { max_replicas, ..api::Autoscale::default() });
            check_service_spec_size(
                100_000,
                &ServiceSpec { mode: Mode::Replicated(replicas), autoscale, ..spec("a", Vec::new()) },
            )
            .is_ok()
        };
        assert!(sized(10_000, None) && sized(1, Some(10_000)));
        assert!(!sized(100_000, None) && !sized(1, Some(100_000)));
    }

    #[test]
    fn minimum_cpu_reservation_is_one_thousandth() {
        let reserve = |nano_cpus: i64| {
            let mut spec = spec("web", vec![]);
            spec.task.resources.reservations.nano_cpus = nano_cpus;
            check(&View::default(), spec)
        };
        assert_eq!(reserve(1_000_000), Ok(()));
        assert_eq!(reserve(100_000), Err("invalid cpu value 0.0001: Must be at least 0.001".into()));
    }
}
