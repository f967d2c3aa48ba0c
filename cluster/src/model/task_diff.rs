//! Compares a task with its service's spec: whether it is dirty and must be replaced, and which changes can be applied
//! in place. The orchestrator replaces dirty tasks, and progress displays count the up-to-date ones.

use std::collections::BTreeMap;

use super::constraints::Constraint;
use super::{
    BlobReference, Endpoint, EndpointSpec, Node, PortConfig, Service, ServiceSpec, Task, TaskSpec, TaskState,
    constraints,
};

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
    let (kept, mut others): (Vec<&Task>, Vec<&Task>) =
        tasks.iter().partition(|task| task.spec.placement.max_replicas_per_node == limit);
    others.sort_by_key(|task| (!task.is_running_as_desired(), task.slot));
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    kept.iter().for_each(|task| *counts.entry(task.node_id.as_str()).or_default() += 1);
    let mut adopted = Vec::new();
    for task in others.into_iter().filter(|task| !task.node_id.is_empty()) {
        let count = counts.entry(task.node_id.as_str()).or_default();
        let mut limited = task.clone();
        limited.spec.placement.max_replicas_per_node = limit;
        if (limit == 0 || *count < limit) && !is_dirty(service, &limited, node_of(task)) {
            *count += 1;
            adopted.push(limited);
        }
    }
    adopted
}

impl TaskSpec {
    /// A predicate for the nodes that the placement constraints admit. Constraints on other services admit every node.
    pub fn constraint_filter(&self) -> impl Fn(&Node) -> bool + use<> {
        let rules = constraints::parse_stored_constraints(&self.placement.constraints);
        move |node| rules.iter().all(|rule| rule.matches(node))
    }
}

/// Whether changing the spec from `before` to `wanted` may require replacing tasks, regardless of their nodes.
pub(crate) fn requires_replacement(before: &ServiceSpec, wanted: &ServiceSpec) -> bool {
    let mut task = Task { spec: before.task.clone(), ..Task::default() };
    task.status.state = TaskState::Running;
    let (had, has) = (&before.endpoint.ports, &wanted.endpoint.ports);
    let is_of_host = |port: &&PortConfig| !port.is_ingress();
    let gains_routes = before.routes.is_empty() && !wanted.routes.is_empty();
    let joins_mesh =
        (gains_routes || has.iter().any(PortConfig::is_ingress)) && !had.iter().any(PortConfig::is_ingress);
    !spec_matches(&wanted.task, &task, None)
        || joins_mesh
        || had.iter().filter(is_of_host).ne(has.iter().filter(is_of_host))
}

/// The task with the changes that need no new container: limits, routing mesh ports, the restart policy and placement.
/// `None` if it is up to date. A dirty task gets only new ports and files.
pub(crate) fn updated_in_place(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    let renewed = with_spec_changes(service, task, node);
    // Route ports also change without a new spec, by another service's routes. A dirty task keeps those of its image.
    if task.endpoint.route_ports == service.route_ports()
        || !is_on_ingress_network(task)
        || is_dirty(service, task, node)
    {
        return renewed;
    }
    let mut renewed = renewed.unwrap_or_else(|| task.clone());
    renewed.endpoint.route_ports = service.route_ports().to_vec();
    Some(renewed)
}

fn with_spec_changes(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    if task.spec_version == service.spec_version || task.state() < TaskState::Pending {
        return None;
    }
    if is_dirty(service, task, node) {
        let with_ports = with_new_ports(service, task, node);
        return with_updated_secret_versions(service, with_ports.as_ref().unwrap_or(task)).or(with_ports);
    }
    let mut renewed = task.clone();
    if task.spec != service.spec.task {
        renewed.spec = spec_updated_in_place(&service.spec.task, task, node);
        renewed.spec.container.registry_auth.clone_from(&task.spec.container.registry_auth);
        renewed.spec.container.registry_login.clone_from(&task.spec.container.registry_login);
    }
    if renewed.spec.single && !task.spec.single && task.is_on_its_node() {
        renewed.single_since = service.spec_version;
    }
    let given = service.endpoint.as_ref().filter(|given| ports_match(&service.spec.endpoint.ports, &given.ports));
    if let Some(given) =
        given.filter(|given| is_on_ingress_network(task) || given.ports.iter().all(|port| !port.is_ingress()))
    {
        renewed.endpoint.ports.clone_from(&given.ports);
    }
    if renewed.spec.resources != task.spec.resources {
        // It may have failed for lack of resources.
        (renewed.failures, renewed.not_before_ns) = (0, 0);
    }
    (renewed != *task).then_some(renewed)
}

/// The routing mesh forwards all of a service's ports to all of its tasks, including those that an update has not
/// reached. The target ports of their existing ports stay unchanged.
fn with_new_ports(service: &Service, task: &Task, node: Option<&Node>) -> Option<Task> {
    let was_asked_for = |own: &PortConfig| {
        let is_it = |asked: &PortConfig| (asked.protocol, asked.target_port) == (own.protocol, own.target_port);
        // Of a task that is older still, the previous specification says nothing.
        let before = service.previous_spec.as_ref();
        before.is_none_or(|before| before.endpoint.ports.iter().any(is_it) || !spec_matches(&before.task, task, node))
    };
    let mut ports = task.endpoint.ports.clone();
    for given in service.allocated_ports().iter().filter(|port| port.is_ingress() && is_on_ingress_network(task)) {
        match ports.iter_mut().find(|own| own.is_same_port(given)) {
            Some(own) if own.is_ingress() && !was_asked_for(own) => own.clone_from(given),
            Some(_) => {}
            None => ports.push(given.clone()),
        }
    }
    (ports != task.endpoint.ports)
        .then(|| Task { endpoint: Endpoint { ports, ..task.endpoint.clone() }, ..task.clone() })
}

/// Applies in-place secret and config versions without waiting for the rolling update. References are matched by ID,
/// since the update may have reordered them.
fn with_updated_secret_versions(service: &Service, task: &Task) -> Option<Task> {
    let (wanted, mut swapped) = (&service.spec.task.container, None);
    for new in wanted.secrets.iter().chain(&wanted.configs).filter(|new| new.in_place) {
        let container = &mut swapped.get_or_insert_with(|| task.clone()).spec.container;
        let own = container.secrets.iter_mut().chain(&mut container.configs);
        own.filter(|own| own.blob_id == new.blob_id && !own.updates_in_running_task() && !own.is_env)
            .for_each(|own| update_secret_version(own, new));
    }
    swapped.filter(|swapped| swapped != task)
}

/// The task's spec after applying what can be changed in place from `wanted`.
fn spec_updated_in_place(wanted: &TaskSpec, task: &Task, node: Option<&Node>) -> TaskSpec {
    let mut spec = task.spec.clone();
    // The kernel changes them under a program that runs.
    spec.resources.limits.clone_from(&wanted.resources.limits);
    spec.resources.limit_pids = wanted.resources.limit_pids;
    spec.resources.swap_bytes = wanted.resources.swap_bytes;
    // Only the managers look at it.
    spec.restart = wanted.restart;
    // Its node looks at it when the task is to stop.
    spec.stop_drain_ns = wanted.stop_drain_ns;
    let containers = [
        (&mut spec.container.secrets, &wanted.container.secrets),
        (&mut spec.container.configs, &wanted.container.configs),
    ];
    for (present, wanted) in containers {
        present.iter_mut().zip(wanted).for_each(|(present, wanted)| update_secret_version(present, wanted));
    }
    // An unreachable node still follows its previous assignment.
    if task.node_id.is_empty() || node.is_some_and(|node| !node.is_down()) {
        spec.single = wanted.single;
    }
    // Fresh credentials are for the next pull; what runs needs none.
    if task.state() == TaskState::Running {
        spec.container.registry_auth.clone_from(&wanted.container.registry_auth);
        spec.container.registry_login.clone_from(&wanted.container.registry_login);
    }
    // A task may stay if its node satisfies the new placement as well.
    let met = node.is_some_and(|node| {
        let rules = constraints::parse(&wanted.placement.constraints);
        // What runs beside it is not looked at here: a new demand on that is for a new task.
        let is_known = |rule: &Constraint| spec.placement.constraints.iter().any(|old| old.trim() == rule.text());
        let stays = |rule: &Constraint| rule.matches(node) && (!rule.is_service_constraint() || is_known(rule));
        rules.is_ok_and(|rules| rules.iter().all(stays))
    });
    if met && wanted.placement.max_replicas_per_node == spec.placement.max_replicas_per_node {
        spec.placement.clone_from(&wanted.placement);
    }
    spec
}

/// Switches a file to the wanted version, if that is marked as in-place.
fn update_secret_version(present: &mut BlobReference, wanted: &BlobReference) {
    if wanted.in_place && !present.is_env || wanted.version == present.version {
        (present.version, present.in_place) = (wanted.version, wanted.in_place);
    }
}

fn spec_matches(wanted: &TaskSpec, task: &Task, node: Option<&Node>) -> bool {
    *wanted == task.spec || *wanted == spec_updated_in_place(wanted, task, node)
}

/// Whether the task has an endpoint on the ingress network, so that any routing mesh port can be forwarded to it.
pub(crate) fn is_on_ingress_network(task: &Task) -> bool {
    let asked = |network: &str| task.spec.networks.iter().any(|asked| asked.target == *network);
    task.networks.iter().any(|network| !network.address.is_empty() && !asked(&network.network_id))
}

/// Whether the task is on the ingress network, or will be once it is allocated, if its service's routes need that.
fn can_serve_routes(service: &Service, task: &Task) -> bool {
    service.route_ports().is_empty() || !task.endpoint.route_ports.is_empty() || is_on_ingress_network(task)
}

fn endpoint_matches(wanted: &EndpointSpec, task: &Task) -> bool {
    let Endpoint { ports, .. } = &task.endpoint;
    let of = |ports: &[PortConfig], ingress: bool| -> Vec<PortConfig> {
        ports.iter().filter(|port| port.is_ingress() == ingress).cloned().collect()
    };
    let mesh = of(&wanted.ports, true);
    ports_match(&of(&wanted.ports, false), &of(ports, false))
        && (mesh.is_empty() || is_on_ingress_network(task) || ports_match(&mesh, &of(ports, true)))
}

/// Whether the allocated ports match the requested ones; an unspecified published port matches any number.
pub(crate) fn ports_match(wanted: &[PortConfig], present: &[PortConfig]) -> bool {
    let fits = |want: &PortConfig, have: &PortConfig| {
        (want.published_port == 0 || want.published_port == have.published_port)
            && (&want.name, want.protocol, want.target_port, want.publish_mode)
                == (&have.name, have.protocol, have.target_port, have.publish_mode)
            && (want.masquerade, &want.host_ip) == (have.masquerade, &have.host_ip)
    };
    wanted.len() == present.len() && wanted.iter().zip(present).all(|(want, have)| fits(want, have))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ContainerSpec, NetworkAttachment, NodeDescription, NodeState, PublishMode, TaskStatus};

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

    fn check(wanted: TaskSpec, state: TaskState, dirty: bool) {
        assert_eq!(is_dirty(&service(wanted), &task(state), Some(&node())), dirty);
    }

    #[test]
    fn only_what_makes_another_container_makes_another_task() {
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
        check(container(|c| c.post_start.push(crate::model::Hook::default())), TaskState::Running, true);
        check(container(|c| c.pre_stop.push(crate::model::Hook::default())), TaskState::Running, true);
        check(spec(|s| s.restart = Some(crate::model::RestartPolicy::default())), TaskState::Running, false);
        // Credentials are for who still has to pull.
        check(container(|c| c.registry_auth = "x".into()), TaskState::Running, false);
        check(container(|c| c.registry_auth = "x".into()), TaskState::Preparing, true);
        check(container(|c| c.registry_login = "x".into()), TaskState::Running, false);
        check(container(|c| c.registry_login = "x".into()), TaskState::Preparing, true);
        // It may stay where the new constraints let it be.
        check(placed("node.hostname==a"), TaskState::Running, false);
        check(placed("node.hostname==b"), TaskState::Running, true);
    }

    #[test]
    fn a_file_changes_in_a_running_container_if_that_was_said() {
        let secret = |version, in_place| {
            let reference = BlobReference { blob_id: "db".into(), version, in_place, ..BlobReference::default() };
            spec(|spec| spec.container.secrets = vec![reference.clone()])
        };
        let with = |spec| Task { spec, ..task(TaskState::Running) };
        let is_replaced = |wanted, present| is_dirty(&service(wanted), &with(present), Some(&node()));
        assert!(is_replaced(secret(2, false), secret(1, false)) && !is_replaced(secret(2, true), secret(1, false)));
        let told = updated_in_place(&service(secret(2, true)), &with(secret(1, false)), Some(&node())).unwrap();
        assert_eq!(told.spec, secret(2, true));
        // An update may wait for days before it gets to a task.
        let updated = |spec| service(TaskSpec { force_update: 1, ..spec });
        assert_eq!(updated_in_place(&updated(secret(2, true)), &with(secret(1, false)), None).as_ref(), Some(&told));
        assert_eq!(updated_in_place(&updated(secret(2, false)), &with(secret(1, false)), None), None);
        // Any other change of the service says nothing of it.
        assert!(!is_replaced(secret(2, false), told.spec) && is_replaced(secret(1, false), secret(2, true)));
    }

    #[test]
    fn a_task_takes_over_what_needs_no_other_container() {
        let mut wanted = service(spec(|s| {
            s.resources.limits.memory_bytes = 1 << 30;
            s.placement.constraints = vec!["node.hostname==a".into()];
        }));
        let waiting = Task { failures: 2, not_before_ns: 9, ..task(TaskState::Ready) };
        let renewed_task = updated_in_place(&wanted, &waiting, Some(&node())).unwrap();
        assert_eq!(renewed_task.spec, wanted.spec.task);
        assert_eq!((renewed_task.failures, renewed_task.not_before_ns), (0, 0), "it may run now");
        assert_eq!(updated_in_place(&wanted, &renewed_task, Some(&node())), None);
        wanted.spec.task.container.image = "web:2".into();
        assert_eq!(updated_in_place(&wanted, &waiting, Some(&node())), None, "it is replaced");
    }

    #[test]
    fn only_a_node_that_answers_learns_that_its_task_is_the_only_one() {
        let wanted = service(spec(|s| s.single = true));
        let there = Task { node_id: "a".into(), ..task(TaskState::Running) };
        let mut told = updated_in_place(&wanted, &there, Some(&node())).unwrap();
        assert!(told.spec.single && !told.stops_on_lease_expiry(), "its node has yet to say that it knows");
        told.status.single_since = told.single_since;
        assert!(told.stops_on_lease_expiry());
        let mut lost = node();
        lost.status.state = NodeState::Down;
        for node in [Some(&lost), None] {
            assert_eq!((updated_in_place(&wanted, &there, node), is_dirty(&wanted, &there, node)), (None, true));
        }
    }

    #[test]
    fn ports_of_the_mesh_lead_to_whoever_has_a_leg_on_it() {
        let port = |published_port| PortConfig { target_port: 80, published_port, ..PortConfig::default() };
        let mut wanted = service(spec(|_| {}));
        wanted.spec.endpoint.ports = vec![port(0)];
        wanted.endpoint = Some(Endpoint { ports: vec![port(30000)], ..Endpoint::default() });
        let mut present = task(TaskState::Running);
        assert!(is_dirty(&wanted, &present, None), "it has no leg there");
        let network_id = "mesh".into();
        present.networks = vec![NetworkAttachment { network_id, address: "10.0.0.3/24".into(), ..Default::default() }];
        present.endpoint.ports = vec![port(8080)];
        assert!(!is_dirty(&wanted, &present, None));
        assert_eq!(updated_in_place(&wanted, &present, None).unwrap().endpoint.ports, [port(30000)]);
        wanted.endpoint = Some(Endpoint { ports: vec![port(1), port(2)], ..Endpoint::default() });
        assert_eq!(updated_in_place(&wanted, &present, None), None, "they are not allocated yet");
        wanted.spec.endpoint.ports.push(PortConfig { publish_mode: PublishMode::Host, ..port(81) });
        assert!(is_dirty(&wanted, &present, None), "ports of the node are the container's");
    }
}
