//! A compact snapshot of all nodes, services, tasks and networks, followed by a stream of changes, for live displays.
//!
//! Docker has no equivalent of this swarm overview. Its fields are specific to skep, and few because there may be thousands of tasks.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use futures::stream::BoxStream;
use serde::Serialize;
use skep_cluster_api::{
    ContainerHealth, Network, Node, NodeState, PortConfig, PublishMode, Service, ServiceSpec, Task, UpdateState,
    WatchSwarmResponse, service_spec,
};

use crate::client::Swarm;
use crate::convert::enum_names::EnumName;
use crate::error::{Error, Result};
use crate::swarm::stacks::NAMESPACE;

/// A full snapshot, or the objects that changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overview {
    /// Whether this is a delta, in which omitted objects are unchanged. Otherwise it is complete.
    pub changes: bool,
    /// The swarm's nodes; in a delta, only the changed ones.
    pub nodes: Vec<NodeLine>,
    /// The swarm's services; in a delta, only the changed ones.
    pub services: Vec<ServiceLine>,
    /// Tasks, including finished ones in the task history.
    pub tasks: Vec<TaskLine>,
    /// The swarm's networks; in a delta, only the changed ones.
    pub networks: Vec<NetworkLine>,
    /// IDs of removed objects of any kind.
    pub gone: Vec<String>,
}

/// A node in the overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeLine {
    /// The node's ID.
    pub id: String,
    /// The node's host name.
    pub name: String,
    /// `manager` or `worker`.
    pub role: &'static str,
    /// `ready`, `down`, …; `unready` if it is connected but cannot take tasks.
    pub state: &'static str,
    /// `active`, `pause` or `drain`.
    pub availability: &'static str,
    /// The node's address.
    pub address: String,
    /// Whether the node is the Raft leader.
    pub leads: bool,
    /// The node's error or status message; empty if there is none.
    pub trouble: String,
    /// CPU capacity, in billionths of a CPU.
    pub nano_cpus: i64,
    /// Memory capacity, in bytes.
    pub memory_bytes: i64,
    /// The node's skep version.
    pub version: String,
    /// The labels set through the managers.
    pub labels: BTreeMap<String, String>,
}

/// A service in the overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceLine {
    /// The service's ID.
    pub id: String,
    /// The service's name.
    pub name: String,
    /// The service's stack; empty if it has none.
    pub stack: String,
    /// `replicated`, `global`, …
    pub mode: &'static str,
    /// The image as requested, without its digest.
    pub image: String,
    /// The desired replica count, if its mode has one.
    pub replicas: Option<u64>,
    /// Whether the replica count is autoscaled.
    pub autoscaled: bool,
    /// Published ports.
    pub ports: Vec<PortLine>,
    /// The IDs of the service's networks.
    pub networks: Vec<String>,
    /// The spec version of the last update; tasks with a lower one predate it.
    pub version: u64,
    /// Whether there is a previous specification to roll back to.
    pub has_previous: bool,
    /// The state of the service's last update; empty if there was none.
    pub update: &'static str,
    /// The managers' status message for the service's last update.
    pub update_message: String,
    /// The service's allocation error; empty if there is none.
    pub trouble: String,
}

/// A published port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PortLine {
    /// The port on the nodes.
    pub published: u32,
    /// The port in the containers.
    pub target: u32,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'static str,
    /// Host mode: published only on nodes that run a task.
    pub is_hosts: bool,
}

/// A task in the overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TaskLine {
    /// The task's ID.
    pub id: String,
    /// The ID of the task's service.
    pub service: String,
    /// The task's slot; 0 for a global service.
    pub slot: u64,
    /// The ID of the task's node; empty until it is assigned.
    pub node: String,
    /// The task's current state.
    pub state: &'static str,
    /// The task's desired state.
    pub desired: &'static str,
    /// When the task entered its current state, in milliseconds since 1970.
    pub since: i64,
    /// The image as requested, without its digest.
    pub image: String,
    /// The service's spec version when the task was created.
    pub version: u64,
    /// `healthy` or `unhealthy`; empty without a health check.
    pub health: &'static str,
    /// Why the task failed or is waiting; otherwise empty.
    pub trouble: String,
    /// Whether restart backoff delays this task, because earlier tasks in its slot failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_crash_loop: bool,
}

/// A network in the overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NetworkLine {
    /// The network's ID.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// The network's stack; empty if it has none.
    pub stack: String,
    /// The network's driver, such as `overlay`.
    pub driver: String,
    /// The network's subnets.
    pub subnets: Vec<String>,
    /// Whether standalone containers may attach to the network.
    pub attachable: bool,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether this is the ingress network, which load-balances published ports.
    pub ingress: bool,
    /// The network's allocation error; empty if there is none.
    pub trouble: String,
}

/// A stream of swarm overviews: a full snapshot, followed by deltas.
pub type Overviews = BoxStream<'static, Result<Overview>>;

impl Swarm {
    /// Streams a full snapshot, then changes. The stream breaks on a leader change; the new leader starts with a full
    /// snapshot.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`].
    pub async fn overview(&self) -> Result<Overviews> {
        let responses = self.client().watch_swarm().await?;
        Ok(Box::pin(responses.map_ok(Overview::from).map_err(Error::from)))
    }
}

impl From<WatchSwarmResponse> for Overview {
    fn from(response: WatchSwarmResponse) -> Self {
        Self {
            changes: response.changes,
            nodes: response.nodes.iter().map(to_node_line).collect(),
            services: response.services.iter().map(to_service_line).collect(),
            tasks: response.tasks.iter().map(to_task_line).collect(),
            networks: response.networks.iter().map(to_network_line).collect(),
            gone: response.gone_ids,
        }
    }
}

/// The first non-empty string.
fn first_non_empty<'a>(texts: impl IntoIterator<Item = &'a String>) -> String {
    texts.into_iter().find(|text| !text.is_empty()).cloned().unwrap_or_default()
}

fn stack_name(labels: &BTreeMap<String, String>) -> String {
    labels.get(NAMESPACE).cloned().unwrap_or_default()
}

/// An image reference without its pinned digest.
fn strip_digest(pinned_reference: &str) -> String {
    pinned_reference.split('@').next().unwrap_or_default().to_owned()
}

fn to_node_line(node: &Node) -> NodeLine {
    let spec = node.spec.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let resources = description.resources.unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    let manager = node.manager_status.clone().unwrap_or_default();
    let is_unready =
        status.state() == NodeState::Ready && skep_cluster_model::Node::from(node.clone()).unready_reason().is_some();
    NodeLine {
        id: node.id.clone(),
        name: description.hostname,
        role: node.role().word(),
        state: if is_unready { "unready" } else { status.state().word() },
        availability: spec.availability().word(),
        leads: manager.leader,
        trouble: first_non_empty([&manager.trouble, &status.message]),
        address: status.addr,
        nano_cpus: resources.nano_cpus,
        memory_bytes: resources.memory_bytes,
        version: description.engine_version,
        labels: spec.annotations.unwrap_or_default().labels,
    }
}

fn to_service_line(service: &Service) -> ServiceLine {
    let spec = service.spec.clone().unwrap_or_default();
    let update_status = service.update_status.clone().unwrap_or_default();
    let (mode, replicas) = mode_and_replicas(service, &spec);
    let annotations = spec.annotations.unwrap_or_default();
    let task = spec.task.unwrap_or_default();
    ServiceLine {
        id: service.id.clone(),
        stack: stack_name(&annotations.labels),
        name: annotations.name,
        mode,
        image: strip_digest(&task.container.unwrap_or_default().image),
        replicas,
        autoscaled: spec.autoscale.is_some(),
        ports: service.endpoint.iter().flat_map(|endpoint| &endpoint.ports).map(to_port_line).collect(),
        networks: task.networks.into_iter().map(|network| network.target).collect(),
        version: if update_status.since_version == 0 { service.spec_version } else { update_status.since_version },
        has_previous: service.previous_spec.is_some(),
        update: update_status.state().word(),
        update_message: if update_status.state() == UpdateState::Unknown {
            String::new()
        } else {
            update_status.message
        },
        trouble: service.allocation_error.clone(),
    }
}

/// Docker's name for the mode, and the desired replica count.
fn mode_and_replicas(service: &Service, spec: &ServiceSpec) -> (&'static str, Option<u64>) {
    let autoscaled_replicas = service.autoscale.filter(|_| spec.autoscale.is_some()).map(|status| status.replicas);
    match (&spec.schedule, &spec.mode) {
        (Some(_), _) => ("cron", None),
        (None, Some(service_spec::Mode::Global(_))) => ("global", None),
        (None, Some(service_spec::Mode::GlobalJob(_))) => ("global job", None),
        (None, Some(service_spec::Mode::ReplicatedJob(job))) => ("replicated job", Some(job.total_completions)),
        (None, Some(service_spec::Mode::Replicated(mode))) => {
            ("replicated", Some(autoscaled_replicas.unwrap_or(mode.replicas)))
        }
        (None, None) => ("replicated", None),
    }
}

fn to_port_line(port: &PortConfig) -> PortLine {
    PortLine {
        published: port.published_port,
        target: port.target_port,
        protocol: port.protocol().word(),
        is_hosts: port.publish_mode() == PublishMode::Host,
    }
}

fn to_task_line(task: &Task) -> TaskLine {
    let status = task.status.clone().unwrap_or_default();
    let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
    let since_ns = if status.applied_at_ns == 0 { status.timestamp_ns } else { status.applied_at_ns };
    let is_crash_loop =
        task.not_before_ns != 0 && skep_cluster_model::Task::from(task.clone()).crash_loop_until_ns().is_some();
    TaskLine {
        id: task.id.clone(),
        service: task.service_id.clone(),
        slot: task.slot,
        node: task.node_id.clone(),
        state: status.state().word(),
        desired: task.desired_state().word(),
        since: since_ns / 1_000_000,
        image: container.map(|container| strip_digest(&container.image)).unwrap_or_default(),
        version: task.spec_version,
        health: match status.container.unwrap_or_default().health() {
            ContainerHealth::Unknown => "",
            ContainerHealth::Healthy => "healthy",
            ContainerHealth::Unhealthy => "unhealthy",
        },
        trouble: mark_crash_loop(is_crash_loop, first_non_empty([&status.err, &task.waits_for, &task.waits_out])),
        is_crash_loop,
    }
}

/// Adds a crash loop prefix to the reason why a task is not running, if restart backoff delays the task.
fn mark_crash_loop(is_crash_loop: bool, reason: String) -> String {
    match (is_crash_loop, reason.is_empty()) {
        (false, _) => reason,
        (true, true) => "crash loop".to_owned(),
        (true, false) => format!("crash loop: {reason}"),
    }
}

fn to_network_line(network: &Network) -> NetworkLine {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let subnets = network.ipam.iter().map(|pool| &pool.subnet).chain([&spec.ipv6_subnet]);
    NetworkLine {
        id: network.id.clone(),
        stack: stack_name(&annotations.labels),
        name: annotations.name,
        subnets: subnets.filter(|subnet| !subnet.is_empty()).cloned().collect(),
        driver: spec.driver,
        attachable: spec.attachable,
        internal: spec.internal,
        ingress: spec.ingress,
        trouble: network.allocation_error.clone(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::{
        Annotations, Autoscale, AutoscaleStatus, ContainerSpec, ReplicatedService, TaskSpec, TaskState, TaskStatus,
    };

    use super::*;

    fn of_nginx() -> Option<TaskSpec> {
        let container = ContainerSpec { image: "nginx:1@sha256:abc".to_owned(), ..ContainerSpec::default() };
        Some(TaskSpec { container: Some(container), ..TaskSpec::default() })
    }

    #[test]
    fn overview_service_line_shows_desired_state() {
        let labels = [(NAMESPACE.to_owned(), "shop".to_owned())].into();
        let spec = ServiceSpec {
            annotations: Some(Annotations { name: "shop_web".to_owned(), labels }),
            task: of_nginx(),
            mode: Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 3 })),
            ..ServiceSpec::default()
        };
        let fixed = Service { id: "s".to_owned(), spec: Some(spec.clone()), ..Service::default() };
        let line = to_service_line(&fixed);
        assert_eq!((&*line.name, &*line.stack, &*line.image), ("shop_web", "shop", "nginx:1"));
        assert_eq!((line.mode, line.replicas, line.update, line.autoscaled), ("replicated", Some(3), "", false));
        // A leftover autoscale status is ignored once the service no longer autoscales.
        let called_for = Some(AutoscaleStatus { replicas: 7, ..AutoscaleStatus::default() });
        assert_eq!(to_service_line(&Service { autoscale: called_for, ..fixed.clone() }).replicas, Some(3));
        let spec = Some(ServiceSpec { autoscale: Some(Autoscale::default()), ..spec });
        assert_eq!(to_service_line(&Service { spec, autoscale: called_for, ..fixed }).replicas, Some(7));
    }

    #[test]
    fn overview_shows_restart_backoff_as_crash_loop() {
        let mut task = Task { not_before_ns: 9, failures: 3, ..Task::default() };
        task.set_desired_state(TaskState::Ready);
        assert_eq!(to_task_line(&task).trouble, "crash loop");
        assert_eq!(serde_json::json!(to_task_line(&task))["isCrashLoop"], true);
        assert_eq!(to_task_line(&Task { failures: 1, ..task }).trouble, "");
    }

    #[test]
    fn overview_task_line_explains_why_task_is_not_running() {
        let mut status = TaskStatus { applied_at_ns: 5_000_000, timestamp_ns: 1, ..TaskStatus::default() };
        status.set_state(TaskState::Pending);
        let mut waits = Task { waits_for: "db is to come first".to_owned(), spec: of_nginx(), ..Task::default() };
        waits.set_desired_state(TaskState::Running);
        waits.status = Some(status.clone());
        let line = to_task_line(&waits);
        assert_eq!(
            (line.state, line.desired, line.since, &*line.trouble),
            ("pending", "running", 5, "db is to come first")
        );
        let err = "no suitable node".to_owned();
        let stuck = Task { status: Some(TaskStatus { err, ..status }), ..waits };
        assert_eq!(to_task_line(&stuck).trouble, "no suitable node");
    }
}
