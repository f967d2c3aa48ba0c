//! Passes routes, ports, addresses and volumes from one service of a release to another.
//!
//! While a route moves, both services declare it. The new owner is on standby, which means that its tasks join the ingress network but the
//! old owner wins the conflict over the route. The commit that removes the route from the old owner therefore moves it.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{MountType, ReleaseAction, ReleaseData, ReleaseRouteMove, ReleaseStage, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_model::{NetworkAttachmentSpec, Service, ServiceSpec, UpdateState};
use skep_cluster_store::releases::STANDBY_PREFIX;
use skep_cluster_store::{View, remove_record};
use skep_routes::{Conflict, Resolved, route_name};

use super::Validator;
use super::pass::Pass;

/// A route conflict that would outlast the release.
pub(super) fn find_lasting_conflict(
    validator: &dyn Validator,
    view: &View,
    resulting_view: &View,
    service_ids: &BTreeSet<String>,
) -> Option<Conflict> {
    let (old_routes, new_routes) = (validator.resolve_routes(view), validator.resolve_routes(resulting_view));
    // An earlier deploy may have left an HTTP route half moved, declared by both its old and its new service. Treat that as a conflict too,
    // so that this deploy must complete or abandon the move.
    let standby_ids = &view.standby_services() & service_ids;
    let is_lasting = |it: &&Conflict| !old_routes.conflicts.contains(it) || standby_ids.contains(&it.service_ids[1]);
    new_routes.conflicts.iter().find(is_lasting).cloned()
}

/// The routes that belong to a different service in `resulting_view`.
pub(super) fn find_route_moves(validator: &dyn Validator, view: &View, resulting_view: &View) -> Vec<ReleaseRouteMove> {
    let [old_routes, new_routes] = [view, resulting_view].map(|view| route_owners(&validator.resolve_routes(view)));
    let new_owners: BTreeMap<_, _> = new_routes.difference(&old_routes).cloned().collect();
    let route_moves = old_routes.difference(&new_routes).cloned().filter_map(|(route, from_service_id)| {
        Some(ReleaseRouteMove { to_service_id: new_owners.get(&route)?.clone(), route, from_service_id })
    });
    route_moves.collect()
}

fn route_owners(route_table: &Resolved) -> BTreeSet<(String, String)> {
    let services = route_table.services.iter();
    services.flat_map(|it| it.routes.iter().map(|route| (route.matcher.to_string(), it.service_id.clone()))).collect()
}

/// Returns the actions that delete the standby marker of each service that has finished taking over HTTP routes, meaning that no other
/// service's conflicting route overrides its routes any more.
pub(crate) fn finished_standbys(validator: &dyn Validator, view: &View) -> Vec<StoreAction> {
    let loses_conflict = |id: &String| {
        validator.resolve_routes(view).conflicts.iter().any(|route_conflict| route_conflict.service_ids[1] == *id)
    };
    let finished_standby_ids = view.standby_services().into_iter().filter(|id| !loses_conflict(id));
    finished_standby_ids.map(|id| remove_record::<ReleaseData>(&format!("{STANDBY_PREFIX}{id}"))).collect()
}

/// Whether `spec` requests a published port or virtual IP that the service `holder` currently has. The control API rejects such a spec.
pub(super) fn holds_endpoint(holder: &Service, spec: &ServiceSpec) -> bool {
    let has_address = |network: &NetworkAttachmentSpec| {
        let virtual_ip = holder.endpoint.as_ref().and_then(|endpoint| endpoint.virtual_ip_on(&network.target));
        virtual_ip.is_some_and(|virtual_ip| virtual_ip.split('/').next() == network.virtual_address.split('/').next())
    };
    spec.endpoint.ports.iter().any(|port| holder.conflicting_port(port).is_some())
        || spec.task.networks.iter().any(has_address)
}

/// Whether the obsolete `holding_service` must be removed before another service is updated from `current_spec` to `spec`. This is the case
/// if it holds a port, virtual IP or node resource that the new spec needs.
pub(super) fn must_go_first(holding_service: &Service, current_spec: Option<&ServiceSpec>, spec: &ServiceSpec) -> bool {
    let gained_resources = &node_resources(spec) - &current_spec.map(node_resources).unwrap_or_default();
    holds_endpoint(holding_service, spec) || !gained_resources.is_disjoint(&node_resources(&holding_service.spec))
}

/// A resource that two tasks on one node may be unable to share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum NodeResource<'a> {
    Port(u32),
    HostNetwork,
    WritableMount(&'a str),
}

fn node_resources(spec: &ServiceSpec) -> BTreeSet<NodeResource<'_>> {
    let ports = spec.endpoint.host_ports().map(|(_, port)| NodeResource::Port(port));
    let network = spec.task.networks.iter().any(|it| it.target == "host").then_some(NodeResource::HostNetwork);
    let mounts = spec.task.container.mounts.iter().filter(|mount| {
        matches!(mount.r#type(), MountType::Bind | MountType::Volume) && !mount.read_only && !mount.source.is_empty()
    });
    mounts.map(|mount| NodeResource::WritableMount(&mount.source)).chain(ports).chain(network).collect()
}

/// Whether a label is one of Traefik's, or one of skep's additions to Traefik's routers and services.
fn is_traefik_label(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    ["traefik.", "skep.routers.", "skep.services."].iter().any(|prefix| key.starts_with(prefix))
}

pub(super) fn copy_traefik_labels(from: &ServiceSpec, to: &mut ServiceSpec) {
    to.annotations.labels.retain(|key, _| !is_traefik_label(key));
    to.annotations.labels.extend(from.annotations.labels.clone().into_iter().filter(|(key, _)| is_traefik_label(key)));
}

impl Pass<'_> {
    pub(super) fn start_standby(&mut self, service_index: usize) {
        let id = &self.entry(service_index).service_id;
        if self.plan.route_moves.iter().any(|route_move| route_move.to_service_id == *id) {
            let standby_record = self.view().put_record(&format!("{STANDBY_PREFIX}{id}"), ReleaseData::default());
            self.draft.apply([standby_record]);
        }
    }

    /// The routes that the service gives up, and that their new owners cannot serve yet.
    pub(super) fn retained_routes(&self, index: usize) -> impl Iterator<Item = &String> {
        let route_moves = self
            .plan
            .route_moves
            .iter()
            .filter(move |route_move| route_move.from_service_id == self.entry(index).service_id);
        route_moves
            .filter(|route_move| !self.can_take_routes(&route_move.to_service_id))
            .map(|route_move| &route_move.route)
    }

    fn can_take_routes(&self, id: &str) -> bool {
        self.release.services.iter().find(|entry| entry.service_id == id).is_none_or(|entry| match entry.stage() {
            ReleaseStage::Done | ReleaseStage::Canary => true,
            // A service that both gains and gives up HTTP routes may take its new routes before its update has converged. Otherwise two
            // services that swap routes would both stay on standby, losing their route conflicts.
            ReleaseStage::Applied => self.plan.route_moves.iter().any(|it| it.from_service_id == id),
            _ => false,
        })
    }

    pub(super) fn with_retained_routes(
        &self,
        service_index: usize,
        current_spec: &ServiceSpec,
        mut spec: ServiceSpec,
    ) -> ServiceSpec {
        for name in self.retained_routes(service_index) {
            match current_spec.routes.iter().find(|route| route_name(route).is_ok_and(|it| it == *name)) {
                Some(route) => spec.routes.push(route.clone()),
                // Keep all of the Traefik labels, because they cannot be separated by route.
                None if current_spec.has_traefik_labels() => copy_traefik_labels(current_spec, &mut spec),
                None => {}
            }
        }
        spec
    }

    /// Removes from their old services the routes that the new owning services can now serve.
    pub(super) fn move_routes(&mut self) {
        for id in self.plan.route_moves.iter().map(|it| &it.from_service_id).unique() {
            let position = self.release.services.iter().position(|entry| entry.service_id == *id);
            if let Some(index) = position.filter(|index| self.entry(*index).action() == ReleaseAction::Update)
                && matches!(
                    self.entry(index).stage(),
                    ReleaseStage::Applied | ReleaseStage::Done | ReleaseStage::Canary
                )
                && let Err(error) = self.drop_moved_routes(index)
            {
                self.refuse(index, error.to_string());
            }
        }
    }

    fn drop_moved_routes(&mut self, service_index: usize) -> Result<(), Error> {
        let (Some(current_service), Some(planned_spec)) =
            (self.service(service_index), self.planned_spec(service_index))
        else {
            return Ok(());
        };
        let target_spec = self.with_retained_routes(service_index, &current_service.spec, planned_spec);
        let is_moved = |name: String| self.plan.route_moves.iter().any(|it| it.route == name);
        let mut spec = current_service.spec.clone();
        spec.routes.retain(|route| target_spec.routes.contains(route) || !route_name(route).is_ok_and(is_moved));
        copy_traefik_labels(&target_spec, &mut spec);
        if spec == current_service.spec || current_service.update_state() == UpdateState::RollbackStarted {
            return Ok(());
        }
        let mut service = self.validate(service_index, spec)?;
        // Keep the existing `previous_spec`. Dropping the moved routes is only the last part of the deploy's update, so `service rollback`
        // should undo the whole update rather than just this change.
        service.previous_spec.clone_from(&current_service.previous_spec);
        service.previous_spec_version = current_service.previous_spec_version;
        self.draft.apply([self.view().admit_spec(&service)]);
        self.put_service(service_index, service);
        if self.entry(service_index).stage() == ReleaseStage::Done {
            self.set_stage(service_index, ReleaseStage::Applied, String::new());
        }
        Ok(())
    }
}
