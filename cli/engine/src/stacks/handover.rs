//! Finds the proxy routes that a deploy must remove from one service early, so that another service can take them over before the first is
//! updated. No I/O.
//!
//! The managers refuse a route that another service has. Usually the order of the steps avoids that, but no order does
//! if two services swap routes, or if the old owner depends on the new one.

use std::collections::BTreeMap;

use super::plan::{Plan, StepRequest};
use crate::convert::routes::route_name;
use crate::docker::service::{Service, ServiceSpec};

/// An extra service update that only removes proxy routes, so that another service can take them over.
pub(super) struct Release {
    /// The service that gives up the proxy routes, as it will be after this update and any earlier route removals of the same deploy.
    pub(super) service: Service,
}

/// Returns the extra service updates that remove proxy routes from their old owners. Each key names the service that takes the routes over;
/// the removals must run before that service is deployed.
pub(super) fn early_releases(plan: &Plan) -> BTreeMap<String, Vec<Release>> {
    let route_names =
        |spec: &ServiceSpec| spec.routes.iter().flatten().map(|route| route_name(route)).collect::<Vec<_>>();
    let (mut old_owners, mut services) = (BTreeMap::new(), BTreeMap::<usize, Service>::new());
    for (index, step) in plan.steps.iter().enumerate() {
        let StepRequest::Service(_, Some(existing_service)) = &step.request else { continue };
        let retained_routes = route_names(plan.changed.get(&existing_service.id).unwrap_or(&existing_service.spec));
        for name in route_names(&existing_service.spec).into_iter().filter(|name| !retained_routes.contains(name)) {
            old_owners.insert(name, index);
            services.entry(index).or_insert_with(|| (**existing_service).clone());
        }
    }
    let mut route_releases = BTreeMap::<String, Vec<Release>>::new();
    for (index, step) in plan.steps.iter().enumerate() {
        let StepRequest::Service(spec, _) = &step.request else { continue };
        let mut routes_by_old_owner = BTreeMap::<usize, Vec<String>>::new();
        for name in route_names(spec) {
            if let Some(owner_index) = old_owners.remove(&name).filter(|owner_index| *owner_index > index) {
                routes_by_old_owner.entry(owner_index).or_default().push(name);
            }
        }
        for (owner_index, routes) in routes_by_old_owner {
            let Some(service) = services.get_mut(&owner_index) else { continue };
            service.spec.routes.get_or_insert_default().retain(|route| !routes.contains(&route_name(route)));
            service.spec.routes.take_if(|remaining| remaining.is_empty());
            route_releases.entry(step.name.clone()).or_default().push(Release { service: service.clone() });
        }
    }
    route_releases
}
