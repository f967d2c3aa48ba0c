//! Orders the steps of a stack deployment by dependency.
//!
//! A service is changed after the services that it depends on, and after those that give up
//! a port, a virtual address or a route which it takes.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{Action, Kind, Plan, Step, StepRequest};
use crate::convert::routes::resolve_own_routes;
use crate::docker::service::ServiceSpec;

/// A resource that only one service can hold at a time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ExclusiveResource<'a> {
    /// A published port, identified by protocol and number.
    Port(&'a str, u32),
    Address(&'a str),
    /// An HTTP route, identified by host and path.
    Route(String),
}

fn exclusive_ports_and_addresses(spec: &ServiceSpec) -> BTreeSet<ExclusiveResource<'_>> {
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).flatten().filter_map(|port| {
        Some(ExclusiveResource::Port(
            port.protocol.as_deref().unwrap_or("tcp"),
            port.published_port.filter(|number| *number > 0)?,
        ))
    });
    let addresses =
        spec.task_template.networks.iter().flatten().filter_map(|network| network.virtual_address.as_deref());
    let addresses = addresses.filter_map(|address| address.split('/').next()).filter(|address| !address.is_empty());
    ports.chain(addresses.map(ExclusiveResource::Address)).collect()
}

/// The routes that a service holds. Routes from Traefik labels are included even if the swarm ignores those labels, because the result only
/// affects the order of steps.
fn exclusive_routes(spec: &ServiceSpec) -> BTreeSet<ExclusiveResource<'_>> {
    let resolved_routes = resolve_own_routes(spec, true);
    let routes = resolved_routes.services.iter().flat_map(|service| &service.routes);
    routes.map(|route| ExclusiveResource::Route(route.matcher.to_string())).collect()
}

/// Sorts the plan's steps into execution order. Network, secret, config and removal steps have no dependencies and stay first. If services
/// take resources from each other in a cycle, as when two swap ports, only service dependencies decide the order, and the managers' dry run
/// reports the conflict. The leader moves routes in any order.
pub(super) fn sort_plan_steps(plan: &mut Plan) {
    let runs_first = |step: &Step| step.kind != Kind::Service || step.action == Action::Remove;
    let (leading_steps, services): (Vec<Step>, Vec<Step>) =
        std::mem::take(&mut plan.steps).into_iter().partition(runs_first);
    let sorted_indexes = {
        // Unchanged services are graph nodes too, because transitive dependencies pass through them.
        let steps = services.iter().map(|step| (step.name.as_str(), &step.request));
        let nodes: Vec<(&str, &StepRequest)> =
            steps.chain(plan.dormant.iter().map(|(name, request)| (name.as_str(), request))).collect();
        let dependencies = dependency_edges(&nodes);
        let required_edges =
            [dependencies.clone(), resource_handover_edges(&nodes, exclusive_ports_and_addresses)].concat();
        topological_sort(
            nodes.len(),
            &[required_edges.clone(), resource_handover_edges(&nodes, exclusive_routes)].concat(),
        )
        .or_else(|| topological_sort(nodes.len(), &required_edges))
        .or_else(|| topological_sort(nodes.len(), &dependencies))
        .unwrap_or_else(|| (0..nodes.len()).collect())
    };
    let mut services: Vec<Option<Step>> = services.into_iter().map(Some).collect();
    plan.steps = leading_steps
        .into_iter()
        .chain(sorted_indexes.into_iter().filter_map(|index| services.get_mut(index)?.take()))
        .collect();
}

/// Edges from a service to those that depend on it.
fn dependency_edges(nodes: &[(&str, &StepRequest)]) -> Vec<(usize, usize)> {
    let index_by_name: BTreeMap<&str, usize> = nodes.iter().map(|(name, _)| *name).zip(0..).collect();
    let mut edges = Vec::new();
    for (index, (_, request)) in nodes.iter().enumerate() {
        let StepRequest::Service(spec, _) = request else { continue };
        let prerequisite =
            spec.after.iter().flatten().filter_map(|dependency| index_by_name.get(dependency.service.as_str()));
        edges.extend(prerequisite.map(|prerequisite| (*prerequisite, index)));
    }
    edges
}

/// Edges from a service that gives up a resource to those that take it.
fn resource_handover_edges(
    nodes: &[(&str, &StepRequest)],
    resources: fn(&ServiceSpec) -> BTreeSet<ExclusiveResource<'_>>,
) -> Vec<(usize, usize)> {
    let (mut freed_resources, mut new_owners) = (Vec::new(), BTreeMap::<ExclusiveResource<'_>, Vec<usize>>::new());
    for (index, (_, request)) in nodes.iter().enumerate() {
        let StepRequest::Service(spec, existing_service) = request else { continue };
        let mut old_resources =
            existing_service.as_ref().map(|existing_service| resources(&existing_service.spec)).unwrap_or_default();
        for resource in resources(spec) {
            if !old_resources.remove(&resource) {
                new_owners.entry(resource).or_default().push(index);
            }
        }
        freed_resources.extend(old_resources.into_iter().map(|resource| (resource, index)));
    }
    freed_resources
        .iter()
        .flat_map(|(resource, old_owner)| {
            new_owners.get(resource).into_iter().flatten().map(|new_owner| (*old_owner, *new_owner))
        })
        .collect()
}

/// Sorts the graph nodes topologically, preferring the lowest index where there is a choice. Returns `None` if there is a cycle.
fn topological_sort(node_count: usize, edges: &[(usize, usize)]) -> Option<Vec<usize>> {
    let (mut in_degree, mut successors) = (vec![0_usize; node_count], vec![Vec::new(); node_count]);
    for &(from, to) in edges {
        in_degree[to] += 1;
        successors[from].push(to);
    }
    let mut ready_nodes: BTreeSet<usize> = (0..node_count).filter(|node| in_degree[*node] == 0).collect();
    let mut sorted_nodes = Vec::with_capacity(node_count);
    while let Some(node) = ready_nodes.pop_first() {
        sorted_nodes.push(node);
        for &successor in &successors[node] {
            in_degree[successor] -= 1;
            ready_nodes.extend((in_degree[successor] == 0).then_some(successor));
        }
    }
    (sorted_nodes.len() == node_count).then_some(sorted_nodes)
}
