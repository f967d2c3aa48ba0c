//! Why a route cannot be served, as far as the store shows it.

use skep_cluster_store::View;
use skep_routes::{Route, Target};

use super::roots::roots_from_secret;
use super::secrets::{SecretUse, find_secret, secret_uses, users_from_secret};
use super::serving_port;

pub(crate) const NO_INGRESS_NETWORK: &str =
    "routes need an ingress network: create one with `skep network create --driver overlay --ingress ingress`";

/// The errors in a route's options, and in the secrets that hold its basic authentication users and the CA of its tasks.
pub(crate) fn configuration_errors(view: &View, route: &Route) -> impl Iterator<Item = String> {
    let secret_errors = secret_uses(route).filter_map(|(name, usage)| match usage {
        SecretUse::Users => find_secret(view, name).and_then(|secret| users_from_secret(secret)).err(),
        SecretUse::Roots => find_secret(view, name).and_then(|secret| roots_from_secret(secret)).err(),
        SecretUse::Certificate(_) => None,
    });
    route.error.clone().into_iter().chain(secret_errors)
}

/// How many tasks accept requests for a route's target, or why none does.
pub(crate) fn count_backends(view: &View, target: &Target) -> Result<u32, String> {
    let service = view.services().get(target.service_id.as_str()).ok_or("its service was removed")?;
    let (name, port) = (service.name(), u32::from(target.port));
    if let Some(reason) = service.spec.unroutable_reason() {
        return Err(format!("service {name}: {reason}"));
    }
    let (mut running_count, mut serving_count) = (0, 0);
    for task in view.tasks_of_service(&service.id).filter(|task| task.is_running_as_desired() && !task.status.draining)
    {
        if view.node_of(task).is_none_or(|node| node.is_down()) {
            continue;
        }
        running_count += 1;
        serving_count += u32::from(serving_port(service, task, port).is_some());
    }
    match (running_count, serving_count) {
        (_, 1..) => Ok(serving_count),
        _ if !view.has_ingress_network() => Err(NO_INGRESS_NETWORK.to_owned()),
        (0, _) => Err(format!("no running task: see `skep service ps {name}`")),
        // The service's tasks join the ingress network when the proxy is turned on.
        _ if view.enabled_proxy().is_none() && service.route_ports().is_empty() => Ok(0),
        _ => Err(format!("no task has been updated for this route yet: see `skep service ps {name}`")),
    }
}
