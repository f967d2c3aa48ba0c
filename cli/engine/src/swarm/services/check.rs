//! Validates a service specification before any registry or manager is contacted, and produces warnings about it.

use prost::Message;
use skep_cluster_api::service_spec::Mode;
use skep_cluster_api::{EndpointMode, Mount, Node, PublishMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_cluster_model::{SPEC_BYTES_MAX, check_blob_references, constraints};
use skep_common::{mount_point, names};

use crate::error::{Error, Result};

/// Validates a service's specification. The name may be missing, since one can be assigned later.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if the specification is invalid.
pub(super) fn validate_service_spec(spec: &ServiceSpec) -> Result<()> {
    let name = spec.annotations.as_ref().map_or("", |annotations| annotations.name.as_str());
    if !name.is_empty() {
        names::check_swarm_name(name).map_err(|error| Error::bad_argument(error.to_string()))?;
    }
    let bytes = spec.encoded_len() as u64;
    if bytes > SPEC_BYTES_MAX {
        let error_subject = if name.is_empty() { "the new service".to_owned() } else { format!("service {name:?}") };
        return Err(Error::bad_argument(format!(
            "{error_subject}: its specification has {bytes} bytes, and may have at most {SPEC_BYTES_MAX}: keep what is large in \
             a config, and use that"
        )));
    }
    let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
    constraints::parse(placement.map_or(&[], |placement| placement.constraints.as_slice()))
        .map_err(|error| Error::bad_argument(error.to_string()))?;
    constraints::check_spread(placement.map_or(&[], |placement| placement.spread.as_slice()))
        .map_err(|error| Error::bad_argument(error.to_string()))?;
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    reject_duplicate_mounts(container.map_or(&[], |container| container.mounts.as_slice()))?;
    if let Some(container) = container {
        check_blob_references(container).map_err(|error| Error::bad_argument(error.to_string()))?;
    }
    let is_job = matches!(spec.mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)));
    if is_job && (spec.update.is_some() || spec.rollback.is_some()) {
        return Err(Error::bad_argument("update and rollback configuration is not supported for jobs"));
    }
    skep_worker::validate_container_spec(spec)?;
    let endpoint = spec.endpoint.clone().unwrap_or_default();
    let is_ingress = |mode| mode == PublishMode::Ingress;
    if endpoint.mode() == EndpointMode::Dnsrr && endpoint.ports.iter().any(|port| is_ingress(port.publish_mode())) {
        return Err(Error::bad_argument(
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
        ));
    }
    Ok(())
}

/// The warning for a service that requests `start-first` but whose old tasks must stop first.
pub(super) fn start_first_warning(spec: &ServiceSpec) -> Option<String> {
    let starts_first =
        |config: &Option<UpdateConfig>| config.as_ref().is_some_and(|c| c.order() == UpdateOrder::StartFirst);
    let ports = spec.endpoint.as_ref().map_or(&[][..], |endpoint| endpoint.ports.as_slice());
    let port = ports.iter().find(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0);
    let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
    let reason = match port {
        _ if spec.task.as_ref().is_some_and(|task| task.single) => "--single".to_owned(),
        Some(port) => format!("host port {}, which only one task per node can use", port.published_port),
        None if placement.is_some_and(|placement| placement.max_replicas_per_node > 0) => {
            "--replicas-max-per-node once all places on the nodes are taken".to_owned()
        }
        None => return None,
    };
    (starts_first(&spec.update) || starts_first(&spec.rollback))
        .then(|| format!("start-first is not possible with {reason}: old tasks are stopped first"))
}

/// The warning that least-connections balancing does not work on nodes without IPVS, because their nftables rules do not count connections.
pub(super) fn least_connections_warning(nodes: &[Node]) -> Option<String> {
    let descriptions = nodes.iter().filter_map(|node| node.description.as_ref());
    let nftables_nodes = descriptions.filter(|description| description.load_balancer == "nftables");
    let hostnames: Vec<&str> = nftables_nodes.map(|description| description.hostname.as_str()).collect();
    (!hostnames.is_empty()).then(|| {
        format!(
            "least-connections requires IPVS, which these nodes do not use: {}. Connections that arrive there are \
             balanced round-robin",
            hostnames.join(", ")
        )
    })
}

/// Rejects two mounts with the same target.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the target as it was written.
pub(super) fn reject_duplicate_mounts(mounts: &[Mount]) -> Result<()> {
    match mount_point::duplicate(mounts.iter().map(|mount| mount.target.as_str())) {
        Some(target) => Err(Error::bad_argument(format!("Duplicate mount point: {target}"))),
        None => Ok(()),
    }
}

/// The warning for a CPU limit that is below the kernel's minimum, to which nodes raise it.
pub(super) fn cpu_limit_warning(spec: &ServiceSpec) -> Option<String> {
    let limit = spec.task.as_ref()?.resources.as_ref()?.limits.as_ref()?.nano_cpus;
    let is_too_small = (1..skep_common::limits::NANO_CPUS_MIN).contains(&limit);
    is_too_small.then(|| "the CPU limit is below the kernel's minimum; tasks are limited to 0.01 CPUs".to_owned())
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{Annotations, EndpointSpec, NodeDescription, PortConfig};

    use super::*;

    fn named(name: &str) -> ServiceSpec {
        let annotations = Annotations { name: name.to_owned(), ..Annotations::default() };
        ServiceSpec { annotations: Some(annotations), ..ServiceSpec::default() }
    }

    #[test]
    fn service_name_must_be_valid_dns_label() {
        assert!(validate_service_spec(&named("web_1-a")).is_ok());
        assert!(validate_service_spec(&named("")).is_ok());
        let error = validate_service_spec(&named("a.b")).err().map(|error| error.to_string());
        assert_eq!(error.as_deref(), Some("invalid name \"a.b\": name must be valid as a DNS name component"));
    }

    #[test]
    fn oversized_service_spec_is_rejected_before_sending() {
        let mut large = named("web");
        let label = |bytes: usize| [("a".to_owned(), "x".repeat(bytes))].into();
        large.annotations.get_or_insert_default().labels = label(9 << 20);
        let error = validate_service_spec(&large).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(
            error.starts_with("service \"web\": its specification has 9437") && error.contains("config"),
            "{error}"
        );
        large.annotations.get_or_insert_default().name.clear();
        assert!(
            validate_service_spec(&large).is_err_and(|error| error.to_string().starts_with("the new service: its"))
        );
        large.annotations.get_or_insert_default().labels = label(500 << 10);
        assert!(validate_service_spec(&large).is_ok());
    }

    #[test]
    fn start_first_warns_about_host_port_and_max_replicas_per_node() {
        let mut port = PortConfig { published_port: 8080, ..PortConfig::default() };
        port.set_publish_mode(PublishMode::Host);
        let mut update = UpdateConfig::default();
        let spec = |update, port| ServiceSpec {
            update: Some(update),
            endpoint: Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() }),
            ..named("web")
        };
        assert_eq!(start_first_warning(&spec(update, port.clone())), None);
        update.set_order(UpdateOrder::StartFirst);
        assert!(
            start_first_warning(&spec(update, port.clone()))
                .is_some_and(|warning| warning.contains("host port 8080, which only one task"))
        );
        let mut spec = spec(update, PortConfig { published_port: 0, ..port });
        assert_eq!(start_first_warning(&spec), None);
        spec.task.get_or_insert_default().placement.get_or_insert_default().max_replicas_per_node = 1;
        assert!(start_first_warning(&spec).is_some_and(|warning| warning.contains("--replicas-max-per-node")));
    }

    #[test]
    fn least_connections_balancing_warns_about_nodes_that_use_nftables() {
        let node = |hostname: &str, load_balancer: &str| Node {
            description: Some(NodeDescription {
                hostname: hostname.to_owned(),
                load_balancer: load_balancer.to_owned(),
                ..NodeDescription::default()
            }),
            ..Node::default()
        };
        assert_eq!(least_connections_warning(&[node("a", "ipvs"), Node::default()]), None);
        let warning = least_connections_warning(&[node("a", "ipvs"), node("b", "nftables"), node("c", "nftables")]);
        assert!(warning.is_some_and(|message| message.contains("do not use: b, c.")));
    }

    #[test]
    fn ingress_port_with_dnsrr_endpoint_mode_is_rejected() {
        let mut endpoint = EndpointSpec { ports: vec![PortConfig::default()], ..EndpointSpec::default() };
        endpoint.set_mode(EndpointMode::Dnsrr);
        let spec = ServiceSpec { endpoint: Some(endpoint), ..named("web") };
        assert!(validate_service_spec(&spec).is_err_and(|error| error.kind() == crate::ErrorKind::BadArgument));
    }
}
