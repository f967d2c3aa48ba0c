//! `GET /containers/json`: lists and filters containers, newest first.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_common::files::directory_size;
use skep_common::port::parse_exposed;
use skep_image::Reference;
use skep_net::{BoundPort, PortProtocol};
use skep_runtime::config::{MountType, NetworkMode, TASK_LABEL};
use skep_runtime::state::Status;
use skep_runtime::{ContainerSummary, Runtime};

use super::inspect::{endpoints_by_network, health_status_name, to_docker_mount_point};
use super::status::format_container_status;
use crate::docker::Named;
use crate::docker::container::{Port, Summary, SummaryHealth, SummaryHost, SummaryNetworks};
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::{Filters, Names, parse_go_bool};

/// The supported filter keys. `isolation` only distinguishes Windows containers, so all of skep's containers have the same value.
const FILTERS: [&str; 15] = [
    "id",
    "name",
    "label",
    "exited",
    "status",
    "ancestor",
    "before",
    "since",
    "volume",
    "network",
    "publish",
    "expose",
    "health",
    "is-task",
    "isolation",
];
const STATES: [&str; 7] = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];
const HEALTH: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

/// Selects the containers to list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListContainers {
    /// Include containers that are not running.
    pub all: bool,
    /// List at most this many of the newest containers, running or not.
    pub limit: Option<usize>,
    /// Include each container's writable layer size and total size.
    pub size: bool,
    /// Omit network settings, except published ports.
    pub brief: bool,
    /// The filters that containers must match.
    pub filters: Filters,
}

impl Engine {
    /// Lists containers, newest first; by default only running ones.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, [`crate::ErrorKind::NotFound`] if a filter names a container that does not
    /// exist.
    pub fn list_containers(&self, request: &ListContainers) -> Result<Vec<Summary>> {
        let runtime = self.runtime()?;
        let filter = ContainerFilter::parse(&runtime, request)?;
        let mut containers = match request.brief && request.filters.values("network").is_empty() {
            true => runtime.list(true)?,
            false => runtime.list_with_networks(true)?,
        };
        let mut link_names: std::collections::BTreeMap<String, Vec<String>> = Default::default();
        for container in &containers {
            for link in &container.links {
                link_names
                    .entry(link.container.clone())
                    .or_default()
                    .push(format!("/{}/{}", container.name, link.alias));
            }
        }
        containers.retain(|container| filter.matches(container));
        containers.truncate(request.limit.unwrap_or(usize::MAX));
        let now = Timestamp::now();
        let summaries = containers.into_iter().map(|container| {
            let mut docker_summary = to_docker_summary(&runtime, container, now, request);
            docker_summary.names.extend(link_names.remove(&docker_summary.id).unwrap_or_default());
            docker_summary
        });
        Ok(summaries.collect())
    }
}

/// The parsed filters of a request.
struct ContainerFilter<'a> {
    filters: &'a Filters,
    names: Names,
    all: bool,
    before: Option<Timestamp>,
    since: Option<Timestamp>,
    ancestors: Vec<AncestorFilter>,
    /// Resolved names of the filter's networks, which may be specified by ID.
    networks: BTreeMap<&'a str, String>,
}

impl<'a> ContainerFilter<'a> {
    fn parse(runtime: &Runtime, request: &'a ListContainers) -> Result<Self> {
        let filters = &request.filters;
        filters.reject_unknown_keys(&FILTERS)?;
        filters.validate_values("status", &STATES)?;
        filters.validate_values("health", &HEALTH)?;
        filters.validate_values_with("exited", |code| code.parse::<i32>().is_ok())?;
        filters.validate_values_with("is-task", |value| parse_go_bool(value).is_some())?;
        filters.validate_values_with("publish", |ports| parse_exposed(ports).is_some())?;
        filters.validate_values_with("expose", |ports| parse_exposed(ports).is_some())?;
        let creation_time_for = |key: &str| -> Result<Option<Timestamp>> {
            let Some(name) = filters.values(key).first() else { return Ok(None) };
            Ok(Some(runtime.record(name)?.0.created))
        };
        let network =
            |name_or_id: &'a String| Some((name_or_id.as_str(), runtime.net().networks().get(name_or_id).ok()?.name));
        let filters_by_state = !filters.values("status").is_empty() || !filters.values("exited").is_empty();
        Ok(Self {
            names: filters.names("name")?,
            all: request.all || request.limit.is_some() || filters_by_state,
            before: creation_time_for("before")?,
            since: creation_time_for("since")?,
            ancestors: filters.values("ancestor").iter().map(|image| AncestorFilter::parse(runtime, image)).collect(),
            networks: filters.values("network").iter().filter_map(network).collect(),
            filters,
        })
    }

    fn matches(&self, container: &ContainerSummary) -> bool {
        let filters = self.filters;
        let health_status = container
            .state
            .health
            .as_ref()
            .map_or("none", |health_status| health_status_name(&container.state, health_status));
        let exited_with =
            |code: &str| container.state.status == Status::Exited && container.state.exit_code.to_string() == code;
        let is_task = container.labels.contains_key(TASK_LABEL);
        (self.all || matches!(container.state.status, Status::Running | Status::Paused | Status::Restarting))
            && self.before.is_none_or(|time| container.created < time)
            && self.since.is_none_or(|time| container.created > time)
            && filters.any_value_matches("id", |id| container.id.starts_with(id))
            && self.names.has_any(&[&container.name, &format!("/{}", container.name)])
            && filters.all_labels_match("label", &container.labels)
            && filters.any_value_matches("status", |status| container.state.status.as_str() == status)
            && filters.any_value_matches("exited", exited_with)
            && (self.ancestors.is_empty()
                || self.ancestors.iter().any(|image| image.matches_image(&container.image, &container.image_id)))
            && filters
                .any_value_matches("volume", |volume| mount_sources_and_targets(container).any(|mount| mount == volume))
            && filters.any_value_matches("network", |network| self.is_on_network(container, network))
            && filters.any_value_matches("publish", |ports| publishes_port_in_range(container, ports))
            && filters.any_value_matches("expose", |ports| exposes_port_in_range(container, ports))
            && filters.any_value_matches("health", |value| value == health_status)
            && filters.any_value_matches("is-task", |value| parse_go_bool(value) == Some(is_task))
    }

    /// Whether the container is on the network with this name or ID. The IDs of non-local networks are known only while the container runs.
    fn is_on_network(&self, container: &ContainerSummary, network: &str) -> bool {
        let mut endpoints = container.sandbox.iter().flat_map(|sandbox| &sandbox.endpoints);
        container.networks.iter().any(|name| name == network || self.networks.get(network) == Some(name))
            || endpoints.any(|endpoint| endpoint.network.to_string().starts_with(network))
    }
}

/// The image of an `ancestor` filter.
#[derive(Debug)]
struct AncestorFilter {
    reference: String,
    name: Option<String>,
    id: Option<String>,
}

impl AncestorFilter {
    fn parse(runtime: &Runtime, reference: &str) -> Self {
        let id = runtime.images().resolve(reference).ok().map(|image| image.id.to_string());
        Self { reference: reference.to_owned(), name: canonical_image_name(reference), id }
    }

    /// Whether a container with this image name and ID matches: it has the same image under any name, or was created
    /// from this name, which may since have moved to another image.
    fn matches_image(&self, image: &str, image_id: &str) -> bool {
        let strip_algorithm = |id: &'_ str| id.trim_start_matches("sha256:").to_owned();
        self.id.as_deref() == Some(image_id)
            || image == self.reference
            || self.name.is_some() && self.name == canonical_image_name(image)
            || strip_algorithm(image_id).starts_with(&strip_algorithm(&self.reference))
    }
}

/// A name with registry and tag: `alpine` is `docker.io/library/alpine:latest`.
fn canonical_image_name(image: &str) -> Option<String> {
    image.parse::<Reference>().ok().map(|reference| reference.canonical())
}

fn publishes_port_in_range(container: &ContainerSummary, port_range: &str) -> bool {
    parse_exposed(port_range).is_some_and(|(first_port, last_port, protocol)| {
        container
            .ports()
            .iter()
            .any(|port| (first_port..=last_port).contains(&port.host_port) && port.protocol == protocol)
    })
}

fn exposes_port_in_range(container: &ContainerSummary, port_range: &str) -> bool {
    parse_exposed(port_range).is_some_and(|(first_port, last_port, protocol)| {
        let in_range = |port: u16, port_protocol| (first_port..=last_port).contains(&port) && port_protocol == protocol;
        container.ports().iter().any(|port| in_range(port.container_port, port.protocol))
            || exposed_ports(container).any(|(port, port_protocol)| in_range(port, port_protocol))
    })
}

fn exposed_ports(container: &ContainerSummary) -> impl Iterator<Item = (u16, PortProtocol)> {
    let port_ranges = container.exposed.iter().filter_map(|text| parse_exposed(text));
    port_ranges.flat_map(|(first_port, last_port, protocol)| (first_port..=last_port).map(move |port| (port, protocol)))
}

/// The values that the `volume` filter matches: mount targets, volume names and host paths.
fn mount_sources_and_targets(container: &ContainerSummary) -> impl Iterator<Item = String> {
    container.mounts.iter().flat_map(|mount_point| {
        let source = match &mount_point.kind {
            MountType::Bind { source, .. } => Some(source.display().to_string()),
            MountType::Volume { name, .. } => Some(name.clone()),
            MountType::Image { source, .. } => Some(source.clone()),
            MountType::Tmpfs { .. } => None,
        };
        source.into_iter().chain([mount_point.target.clone()])
    })
}

/// A container's writable layer size and total size, in bytes.
pub(super) fn compute_container_disk_sizes(runtime: &Runtime, id: &str, image_id: &str) -> (i64, i64) {
    let writable_bytes = directory_size(&runtime.files(id).upper).disk_bytes;
    let image_bytes = runtime.images().resolve(image_id).map_or(0, |image| image.size);
    let to_i64 = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    (to_i64(writable_bytes), to_i64(writable_bytes.saturating_add(image_bytes)))
}

fn to_docker_summary(
    runtime: &Runtime,
    container: ContainerSummary,
    now: Timestamp,
    request: &ListContainers,
) -> Summary {
    let (size_rw, size_root_fs) =
        request.size.then(|| compute_container_disk_sizes(runtime, &container.id, &container.image_id)).unzip();
    Summary {
        names: vec![format!("/{}", container.name)],
        created: container.created.as_second(),
        ports: to_summary_ports(&container),
        size_rw,
        size_root_fs,
        state: container.state.status.as_str().to_owned(),
        status: format_container_status(&container.state, now),
        host_config: SummaryHost {
            network_mode: format_network_mode(&container),
            annotations: container.annotations.clone(),
        },
        network_settings: if request.brief { SummaryNetworks::default() } else { to_summary_networks(&container) },
        mounts: container
            .mounts
            .iter()
            .map(|mount_point| to_docker_mount_point(mount_point, &runtime.volumes()))
            .collect(),
        health: container.state.health.as_ref().map(|health| SummaryHealth {
            status: health_status_name(&container.state, health).to_owned(),
            failing_streak: health.failing_streak,
        }),
        image_manifest_descriptor: None,
        id: container.id,
        image: container.image,
        image_id: container.image_id,
        command: container.command,
        labels: container.labels,
    }
}

fn to_summary_networks(container: &ContainerSummary) -> SummaryNetworks {
    let mut networks: Named<_> = container.networks.iter().map(|name| (name.clone(), Default::default())).collect();
    for (name, endpoint) in container.sandbox.iter().flat_map(|sandbox| endpoints_by_network(&container.id, sandbox)) {
        networks.set(&name, endpoint);
    }
    SummaryNetworks { networks }
}

fn format_network_mode(container: &ContainerSummary) -> String {
    match &container.network {
        NetworkMode::Container(other_container) => format!("container:{other_container}"),
        _ => container.networks.first().cloned().unwrap_or_default(),
    }
}

/// Exposed ports that are not published, then those that are.
fn to_summary_ports(container: &ContainerSummary) -> Vec<Port> {
    let is_published = |port: &(u16, PortProtocol)| {
        container.ports().iter().any(|bound_port| (bound_port.container_port, bound_port.protocol) == *port)
    };
    let unpublished_ports = exposed_ports(container).filter(|port| !is_published(port)).map(|(port, protocol)| Port {
        private_port: port,
        kind: protocol.to_string(),
        ..Port::default()
    });
    unpublished_ports.chain(to_docker_ports(container.ports())).collect()
}

/// Converts published ports to Docker's format.
pub(super) fn to_docker_ports(bound: &[BoundPort]) -> impl Iterator<Item = Port> {
    bound.iter().map(|port| Port {
        ip: Some(port.host_ip.to_string()),
        private_port: port.container_port,
        public_port: Some(port.host_port),
        kind: port.protocol.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestor_filter_matches_any_form_of_image_name_or_id() {
        let is_match = |image: &str, reference: &str| {
            let ancestor =
                AncestorFilter { reference: reference.to_owned(), name: canonical_image_name(reference), id: None };
            ancestor.matches_image(image, "sha256:0123456789abcdef")
        };
        for reference in ["alpine", "alpine:latest", "docker.io/library/alpine", "library/alpine", "0123456789ab"] {
            assert!(is_match("alpine", reference), "{reference}");
        }
        for reference in ["alpine:3", "alpin", "quay.io/library/alpine", "1234"] {
            assert!(!is_match("alpine", reference), "{reference}");
        }
        let renamed = AncestorFilter {
            reference: "mine".to_owned(),
            name: canonical_image_name("mine"),
            id: Some("sha256:01".to_owned()),
        };
        assert!(renamed.matches_image("alpine", "sha256:01"));
    }
}
