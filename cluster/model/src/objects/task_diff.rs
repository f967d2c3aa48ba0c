//! Compares a task with its service's spec: whether it is dirty and must be replaced, and which changes can be applied
//! in place. The orchestrator replaces dirty tasks, and progress displays count the up-to-date ones.

use std::collections::BTreeMap;

use super::constraints::{self, Constraint};
use super::{BlobReference, Endpoint, EndpointSpec, Node, PortConfig, Service, ServiceSpec, Task, TaskSpec, TaskState};

/// Prefix of the status error of a running task whose in-place update has not been applied.
pub const NOT_ADJUSTED: &str = "not changed yet: ";

/// Whether an update has to replace the task; `node` is its node, if known. Changes that can be applied in place do not
/// count.
pub fn is_dirty(service: &Service, task: &Task, node: Option<&Node>) -> bool {
    task.spec_version != service.spec_version
        && !(endpoint_matches(&service.spec.endpoint, task)
            && can_serve_routes(service, task)
            && spec_matches(&service.spec.task, task, node))
}

/// The tasks that differ from the service only in `max_replicas_per_node` and whose node is within the new limit,
/// updated with that limit. They need not be replaced. `tasks` are the service's tasks that are desired to run.
pub fn within_new_limit<'a>(
    service: &Service,
    tasks: &[&Task],
    node_of: impl Fn(&Task) -> Option<&'a Node>,
) -> Vec<Task> {
    let limit = service.spec.task.placement.max_replicas_per_node;
    let (up_to_date, mut outdated_tasks): (Vec<&Task>, Vec<&Task>) =
        tasks.iter().partition(|task| task.spec.placement.max_replicas_per_node == limit);
    outdated_tasks.sort_by_key(|task| (!task.is_running_as_desired(), task.slot));
    let mut tasks_per_node: BTreeMap<&str, u64> = BTreeMap::new();
    up_to_date.iter().for_each(|task| *tasks_per_node.entry(task.node_id.as_str()).or_default() += 1);
    let mut updated_tasks = Vec::new();
    for task in outdated_tasks.into_iter().filter(|task| !task.node_id.is_empty()) {
        let count = tasks_per_node.entry(task.node_id.as_str()).or_default();
        let mut updated_task = task.clone();
        updated_task.spec.placement.max_replicas_per_node = limit;
        if (limit == 0 || *count < limit) && !is_dirty(service, &updated_task, node_of(task)) {
            *count += 1;
            updated_tasks.push(updated_task);
        }
    }
    updated_tasks
}

impl TaskSpec {
    /// A predicate for the nodes that the placement constraints admit. Constraints on other services admit every node.
    pub fn constraint_filter(&self) -> impl Fn(&Node) -> bool + use<> {
        let rules = constraints::parse_stored_constraints(&self.placement.constraints);
        move |node| rules.iter().all(|rule| rule.matches(node))
    }
}

/// Whether changing a service from `old_spec` to `desired_spec` may require replacing tasks, regardless of their nodes.
pub fn requires_replacement(old_spec: &ServiceSpec, desired_spec: &ServiceSpec) -> bool {
    let mut task = Task { spec: old_spec.task.clone(), ..Task::default() };
    task.status.state = TaskState::Running;
    let (old_ports, new_ports) = (&old_spec.endpoint.ports, &desired_spec.endpoint.ports);
    let is_host_mode = |port: &&PortConfig| !port.is_ingress();
    let gains_routes = old_spec.routes.is_empty() && !desired_spec.routes.is_empty();
    let joins_mesh =
        (gains_routes || new_ports.iter().any(PortConfig::is_ingress)) && !old_ports.iter().any(PortConfig::is_ingress);
    !spec_matches(&desired_spec.task, &task, None)
        || joins_mesh
        || old_ports.iter().filter(is_host_mode).ne(new_ports.iter().filter(is_host_mode))
}

/// Returns a copy of the task with the service changes that can be applied without recreating its container: resource limits, routing mesh
/// ports, restart policy and placement. Returns `None` if nothing changes. If the task must be replaced anyway, only its ports and its
/// secret and config versions are updated.
pub fn updated_in_place(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    let updated_task = with_spec_changes(service, task, node);
    // Check the ports used by HTTP routes separately, because another service's routes can change them while this service's spec stays the
    // same. An outdated task keeps its old route ports, since those match the image that it runs.
    if task.endpoint.route_ports == service.route_ports()
        || !is_on_ingress_network(task)
        || is_dirty(service, task, node)
    {
        return updated_task;
    }
    let mut updated_task = updated_task.unwrap_or_else(|| task.clone());
    updated_task.endpoint.route_ports = service.route_ports().to_vec();
    Some(updated_task)
}

fn with_spec_changes(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    if task.spec_version == service.spec_version || task.state() < TaskState::Pending {
        return None;
    }
    if is_dirty(service, task, node) {
        let with_ports = with_new_ports(service, task, node);
        return with_updated_secret_versions(service, with_ports.as_ref().unwrap_or(task)).or(with_ports);
    }
    let mut updated_task = task.clone();
    if task.spec != service.spec.task {
        updated_task.spec = spec_updated_in_place(&service.spec.task, task, node);
        updated_task.spec.container.registry_auth.clone_from(&task.spec.container.registry_auth);
        updated_task.spec.container.registry_login.clone_from(&task.spec.container.registry_login);
    }
    if updated_task.spec.single && !task.spec.single && task.is_on_its_node() {
        updated_task.single_since = service.spec_version;
    }
    let allocated_endpoint = service
        .endpoint
        .as_ref()
        .filter(|allocated_endpoint| ports_match(&service.spec.endpoint.ports, &allocated_endpoint.ports));
    if let Some(allocated_endpoint) = allocated_endpoint.filter(|allocated_endpoint| {
        is_on_ingress_network(task) || allocated_endpoint.ports.iter().all(|port| !port.is_ingress())
    }) {
        updated_task.endpoint.ports.clone_from(&allocated_endpoint.ports);
    }
    if updated_task.spec.resources != task.spec.resources {
        // Reset the backoff: the task may have failed for lack of resources.
        (updated_task.failures, updated_task.not_before_ns) = (0, 0);
    }
    (updated_task != *task).then_some(updated_task)
}

/// Adds the service's new ingress ports to a task, because the routing mesh forwards all of a service's ports to all of its tasks, even
/// those that an update has not reached. The target ports of the task's existing ports stay unchanged.
fn with_new_ports(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    let was_requested = |existing_port: &PortConfig| {
        let matches_existing = |requested_port: &PortConfig| {
            (requested_port.protocol, requested_port.target_port) == (existing_port.protocol, existing_port.target_port)
        };
        // The service's previous spec does not apply to a task that was created from an even older spec.
        let previous_spec = service.previous_spec.as_ref();
        previous_spec.is_none_or(|previous_spec| {
            previous_spec.endpoint.ports.iter().any(matches_existing) || !spec_matches(&previous_spec.task, task, node)
        })
    };
    let mut ports = task.endpoint.ports.clone();
    for allocated_port in
        service.allocated_ports().iter().filter(|port| port.is_ingress() && is_on_ingress_network(task))
    {
        match ports.iter_mut().find(|existing_port| existing_port.is_same_port(allocated_port)) {
            Some(existing_port) if existing_port.is_ingress() && !was_requested(existing_port) => {
                existing_port.clone_from(allocated_port)
            }
            Some(_) => {}
            None => ports.push(allocated_port.clone()),
        }
    }
    (ports != task.endpoint.ports)
        .then(|| Task { endpoint: Endpoint { ports, ..task.endpoint.clone() }, ..task.clone() })
}

/// Applies in-place secret and config versions without waiting for the rolling update. References are matched by ID,
/// since the update may have reordered them.
fn with_updated_secret_versions(service: &Service, task: &Task) -> Option<Task> {
    let (desired, mut updated_task) = (&service.spec.task.container, None);
    for new_reference in desired.secrets.iter().chain(&desired.configs).filter(|new_reference| new_reference.in_place) {
        let container = &mut updated_task.get_or_insert_with(|| task.clone()).spec.container;
        let existing_references = container.secrets.iter_mut().chain(&mut container.configs);
        existing_references
            .filter(|existing_reference| {
                existing_reference.blob_id == new_reference.blob_id
                    && !existing_reference.updates_in_running_task()
                    && !existing_reference.is_env
            })
            .for_each(|existing_reference| update_secret_version(existing_reference, new_reference));
    }
    updated_task.filter(|updated_task| updated_task != task)
}

/// The task's spec after applying what can be changed in place from `desired`.
fn spec_updated_in_place(desired: &TaskSpec, task: &Task, node: Option<&Node>) -> TaskSpec {
    let mut spec = task.spec.clone();
    // The kernel can change the limits of a running container.
    spec.resources.limits.clone_from(&desired.resources.limits);
    spec.resources.limit_pids = desired.resources.limit_pids;
    spec.resources.swap_bytes = desired.resources.swap_bytes;
    // Only the managers read the restart policy.
    spec.restart = desired.restart;
    // The node reads the drain time when it stops the task.
    spec.stop_drain_ns = desired.stop_drain_ns;
    let reference_lists = [
        (&mut spec.container.secrets, &desired.container.secrets),
        (&mut spec.container.configs, &desired.container.configs),
    ];
    for (current_references, desired_references) in reference_lists {
        current_references
            .iter_mut()
            .zip(desired_references)
            .for_each(|(current, desired)| update_secret_version(current, desired));
    }
    // An unreachable node still follows its previous assignment.
    if task.node_id.is_empty() || node.is_some_and(|node| !node.is_down()) {
        spec.single = desired.single;
    }
    // New registry credentials matter only for the next pull, so a running task is not replaced for them.
    if task.state() == TaskState::Running {
        spec.container.registry_auth.clone_from(&desired.container.registry_auth);
        spec.container.registry_login.clone_from(&desired.container.registry_login);
    }
    // A task may stay if its node satisfies the new placement as well.
    let is_placement_satisfied = node.is_some_and(|node| {
        let placement_constraints = constraints::parse(&desired.placement.constraints);
        // A new placement constraint that refers to other services requires a new task, because the node's other tasks are not checked
        // here.
        let is_existing_rule = |rule: &Constraint| {
            spec.placement.constraints.iter().any(|old_constraint| old_constraint.trim() == rule.text())
        };
        let is_constraint_met =
            |rule: &Constraint| rule.matches(node) && (!rule.is_service_constraint() || is_existing_rule(rule));
        placement_constraints.is_ok_and(|placement_constraints| placement_constraints.iter().all(is_constraint_met))
    });
    if is_placement_satisfied && desired.placement.max_replicas_per_node == spec.placement.max_replicas_per_node {
        spec.placement.clone_from(&desired.placement);
    }
    spec
}

/// Switches a secret or config reference to the desired version, if that version is marked for an in-place update.
fn update_secret_version(current_reference: &mut BlobReference, desired_reference: &BlobReference) {
    if desired_reference.in_place && !current_reference.is_env || desired_reference.version == current_reference.version
    {
        (current_reference.version, current_reference.in_place) =
            (desired_reference.version, desired_reference.in_place);
    }
}

fn spec_matches(desired: &TaskSpec, task: &Task, node: Option<&Node>) -> bool {
    *desired == task.spec || *desired == spec_updated_in_place(desired, task, node)
}

/// Whether the task has an endpoint on the ingress network, so that any routing mesh port can be forwarded to it.
pub fn is_on_ingress_network(task: &Task) -> bool {
    let requested_in_spec = |network: &str| task.spec.networks.iter().any(|attachment| attachment.target == *network);
    task.networks.iter().any(|network| !network.address.is_empty() && !requested_in_spec(&network.network_id))
}

/// Whether the HTTP proxy can reach the task. True if the service has no route ports, or if the task is attached to the ingress network or
/// will be once its addresses are allocated.
fn can_serve_routes(service: &Service, task: &Task) -> bool {
    service.route_ports().is_empty() || !task.endpoint.route_ports.is_empty() || is_on_ingress_network(task)
}

fn endpoint_matches(desired_endpoint: &EndpointSpec, task: &Task) -> bool {
    let Endpoint { ports, .. } = &task.endpoint;
    let filter_ports = |ports: &[PortConfig], ingress: bool| -> Vec<PortConfig> {
        ports.iter().filter(|port| port.is_ingress() == ingress).cloned().collect()
    };
    let ingress_ports = filter_ports(&desired_endpoint.ports, true);
    ports_match(&filter_ports(&desired_endpoint.ports, false), &filter_ports(ports, false))
        && (ingress_ports.is_empty()
            || is_on_ingress_network(task)
            || ports_match(&ingress_ports, &filter_ports(ports, true)))
}

/// Whether the allocated ports match the requested ones; an unspecified published port matches any number.
pub fn ports_match(desired_ports: &[PortConfig], allocated_ports: &[PortConfig]) -> bool {
    let port_matches = |desired_port: &PortConfig, allocated_port: &PortConfig| {
        (desired_port.published_port == 0 || desired_port.published_port == allocated_port.published_port)
            && (&desired_port.name, desired_port.protocol, desired_port.target_port, desired_port.publish_mode)
                == (
                    &allocated_port.name,
                    allocated_port.protocol,
                    allocated_port.target_port,
                    allocated_port.publish_mode,
                )
            && (desired_port.masquerade, &desired_port.host_ip) == (allocated_port.masquerade, &allocated_port.host_ip)
    };
    desired_ports.len() == allocated_ports.len()
        && desired_ports
            .iter()
            .zip(allocated_ports)
            .all(|(desired_port, allocated_port)| port_matches(desired_port, allocated_port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{ContainerSpec, NetworkAttachment, NodeDescription, NodeState, PublishMode, TaskStatus};

    fn spec(change: impl Fn(&mut TaskSpec)) -> TaskSpec {
        let container = ContainerSpec { image: "web:1".into(), ..ContainerSpec::default() };
        let mut spec = TaskSpec { container, ..TaskSpec::default() };
        change(&mut spec);
        spec
    }

    fn node() -> Node {
        let description = NodeDescription { hostname: "a".into(), ..NodeDescription::default() };
        Node { description: Some(description), ..Node::default() }
    }

    fn task(state: TaskState) -> Task {
        let status = TaskStatus { state, ..TaskStatus::default() };
        Task { spec: spec(|_| {}), spec_version: 1, status, ..Task::default() }
    }

    fn service(task: TaskSpec) -> Service {
        Service { spec: ServiceSpec { task, ..ServiceSpec::default() }, spec_version: 2, ..Service::default() }
    }

    fn check(desired: TaskSpec, state: TaskState, dirty: bool) {
        assert_eq!(is_dirty(&service(desired), &task(state), Some(&node())), dirty);
    }

    #[test]
    fn task_is_replaced_only_for_spec_changes_that_need_a_new_container() {
        let container = |change: fn(&mut ContainerSpec)| spec(|s| change(&mut s.container));
        let placed = |constraint: &str| spec(|s| s.placement.constraints = vec![constraint.into()]);
        check(spec(|_| {}), TaskState::Running, false);
        check(container(|c| c.image = "web:2".into()), TaskState::Running, true);
        check(spec(|s| s.force_update = 1), TaskState::Running, true);
        check(spec(|s| s.resources.limits.memory_bytes = 1 << 30), TaskState::Running, false);
        check(spec(|s| s.resources.swap_bytes = Some(0)), TaskState::Running, false);
        check(spec(|s| s.resources.memory_swappiness = Some(0)), TaskState::Running, true);
        check(spec(|s| s.resources.reservations.memory_bytes = 1 << 30), TaskState::Running, true);
        check(container(|c| c.privileged = true), TaskState::Running, true);
        check(container(|c| c.post_start.push(crate::objects::Hook::default())), TaskState::Running, true);
        check(container(|c| c.pre_stop.push(crate::objects::Hook::default())), TaskState::Running, true);
        check(spec(|s| s.restart = Some(crate::objects::RestartPolicy::default())), TaskState::Running, false);
        // New credentials replace only a task that has yet to pull its image.
        check(container(|c| c.registry_auth = "x".into()), TaskState::Running, false);
        check(container(|c| c.registry_auth = "x".into()), TaskState::Preparing, true);
        check(container(|c| c.registry_login = "x".into()), TaskState::Running, false);
        check(container(|c| c.registry_login = "x".into()), TaskState::Preparing, true);
        // A task stays if its node satisfies the new constraints.
        check(placed("node.hostname==a"), TaskState::Running, false);
        check(placed("node.hostname==b"), TaskState::Running, true);
    }

    #[test]
    fn in_place_secret_rotation_does_not_replace_the_task() {
        let secret = |version, in_place| {
            let reference = BlobReference { blob_id: "db".into(), version, in_place, ..BlobReference::default() };
            spec(|spec| spec.container.secrets = vec![reference.clone()])
        };
        let running_task = |spec| Task { spec, ..task(TaskState::Running) };
        let is_replaced = |desired, present| is_dirty(&service(desired), &running_task(present), Some(&node()));
        assert!(is_replaced(secret(2, false), secret(1, false)) && !is_replaced(secret(2, true), secret(1, false)));
        let rotated =
            updated_in_place(&service(secret(2, true)), &running_task(secret(1, false)), Some(&node())).unwrap();
        assert_eq!(rotated.spec, secret(2, true));
        // A rolling update may take days to reach a task, so the rotation must not wait for it.
        let updated = |spec| service(TaskSpec { force_update: 1, ..spec });
        assert_eq!(
            updated_in_place(&updated(secret(2, true)), &running_task(secret(1, false)), None).as_ref(),
            Some(&rotated)
        );
        assert_eq!(updated_in_place(&updated(secret(2, false)), &running_task(secret(1, false)), None), None);
        // Other service updates do not set `in_place`, which must not replace the task.
        assert!(!is_replaced(secret(2, false), rotated.spec) && is_replaced(secret(1, false), secret(2, true)));
    }

    #[test]
    fn limits_and_satisfied_constraints_update_task_in_place() {
        let mut desired = service(spec(|s| {
            s.resources.limits.memory_bytes = 1 << 30;
            s.placement.constraints = vec!["node.hostname==a".into()];
        }));
        let waiting = Task { failures: 2, not_before_ns: 9, ..task(TaskState::Ready) };
        let renewed_task = updated_in_place(&desired, &waiting, Some(&node())).unwrap();
        assert_eq!(renewed_task.spec, desired.spec.task);
        assert_eq!((renewed_task.failures, renewed_task.not_before_ns), (0, 0), "it may run now");
        assert_eq!(updated_in_place(&desired, &renewed_task, Some(&node())), None);
        desired.spec.task.container.image = "web:2".into();
        assert_eq!(updated_in_place(&desired, &waiting, Some(&node())), None, "it is replaced");
    }

    #[test]
    fn enabling_single_flag_updates_running_task_in_place_unless_its_node_is_down() {
        let desired = service(spec(|s| s.single = true));
        let assigned = Task { node_id: "a".into(), ..task(TaskState::Running) };
        let mut updated = updated_in_place(&desired, &assigned, Some(&node())).unwrap();
        assert!(updated.spec.single && !updated.stops_on_lease_expiry(), "its node has yet to say that it knows");
        updated.status.single_since = updated.single_since;
        assert!(updated.stops_on_lease_expiry());
        let mut lost = node();
        lost.status.state = NodeState::Down;
        for node in [Some(&lost), None] {
            assert_eq!(
                (updated_in_place(&desired, &assigned, node), is_dirty(&desired, &assigned, node)),
                (None, true)
            );
        }
    }

    #[test]
    fn mesh_ports_update_in_place_only_for_tasks_on_the_ingress_network() {
        let port = |published_port| PortConfig { target_port: 80, published_port, ..PortConfig::default() };
        let mut desired = service(spec(|_| {}));
        desired.spec.endpoint.ports = vec![port(0)];
        desired.endpoint = Some(Endpoint { ports: vec![port(30000)], ..Endpoint::default() });
        let mut present = task(TaskState::Running);
        assert!(is_dirty(&desired, &present, None), "it has no leg there");
        let network_id = "mesh".into();
        present.networks = vec![NetworkAttachment { network_id, address: "10.0.0.3/24".into(), ..Default::default() }];
        present.endpoint.ports = vec![port(8080)];
        assert!(!is_dirty(&desired, &present, None));
        assert_eq!(updated_in_place(&desired, &present, None).unwrap().endpoint.ports, [port(30000)]);
        desired.endpoint = Some(Endpoint { ports: vec![port(1), port(2)], ..Endpoint::default() });
        assert_eq!(updated_in_place(&desired, &present, None), None, "they are not allocated yet");
        desired.spec.endpoint.ports.push(PortConfig { publish_mode: PublishMode::Host, ..port(81) });
        assert!(is_dirty(&desired, &present, None), "ports of the node are the container's");
    }
}
