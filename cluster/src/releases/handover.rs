//! Passes routes, ports, addresses and volumes from one service of a release to another.
//!
//! While a route moves, both services declare it. The new owner is on standby, which means that its tasks join the ingress network but the
//! old owner wins the conflict over the route. The commit that removes the route from the old owner therefore moves it.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_routes::{Resolved, route_name};

use super::Validator;
use super::pass::Pass;
use crate::api::{MountType, ReleaseAction, ReleaseData, ReleaseRouteMove, ReleaseStage, StoreAction};
use crate::error::Error;
use crate::model::{NetworkAttachmentSpec, Service, ServiceSpec, UpdateState};
use crate::store::releases::STANDBY_PREFIX;
use crate::store::{View, remove_record};

/// The routes that have another owner in `outcome`. Refuses conflicts that would outlast the release.
pub(super) fn find_route_moves(
    validator: &dyn Validator,
    view: &View,
    outcome: &View,
    service_ids: &BTreeSet<String>,
) -> Result<Vec<ReleaseRouteMove>, Error> {
    let (before, after) = (validator.resolve_routes(view), validator.resolve_routes(outcome));
    // A move that an earlier release left unfinished must be completed or given up.
    let standby = &view.standby_services() & service_ids;
    if let Some(conflict) =
        after.conflicts.iter().find(|it| !before.conflicts.contains(it) || standby.contains(&it.service_ids[1]))
    {
        return Err(Error::conflict(conflict.message.clone()));
    }
    let (before, after) = (route_owners(&before), route_owners(&after));
    let new_owners: BTreeMap<_, _> = after.difference(&before).cloned().collect();
    let moves = before.difference(&after).cloned().filter_map(|(route, from_service_id)| {
        Some(ReleaseRouteMove { to_service_id: new_owners.get(&route)?.clone(), route, from_service_id })
    });
    Ok(moves.collect())
}

fn route_owners(resolved: &Resolved) -> BTreeSet<(String, String)> {
    let services = resolved.services.iter();
    services.flat_map(|it| it.routes.iter().map(|route| (route.matcher.to_string(), it.service_id.clone()))).collect()
}

/// Ends the standby of the services that no longer lose a route conflict.
pub(crate) fn finished_standbys(validator: &dyn Validator, view: &View) -> Vec<StoreAction> {
    let loses_conflict =
        |id: &String| validator.resolve_routes(view).conflicts.iter().any(|it| it.service_ids[1] == *id);
    let finished = view.standby_services().into_iter().filter(|id| !loses_conflict(id));
    finished.map(|id| remove_record::<ReleaseData>(&format!("{STANDBY_PREFIX}{id}"))).collect()
}

/// Whether the control API refuses `spec` while `holder` has its ports and addresses.
pub(super) fn holds_endpoint(holder: &Service, spec: &ServiceSpec) -> bool {
    let has_address = |network: &NetworkAttachmentSpec| {
        let held = holder.endpoint.as_ref().and_then(|endpoint| endpoint.virtual_ip_on(&network.target));
        held.is_some_and(|held| held.split('/').next() == network.virtual_address.split('/').next())
    };
    spec.endpoint.ports.iter().any(|port| holder.conflicting_port(port).is_some())
        || spec.task.networks.iter().any(has_address)
}

/// Whether `holder`, which is to be removed, must be removed before another service changes from `current` to `spec`.
pub(super) fn must_go_first(holder: &Service, current: Option<&ServiceSpec>, spec: &ServiceSpec) -> bool {
    let gained = &node_resources(spec) - &current.map(node_resources).unwrap_or_default();
    holds_endpoint(holder, spec) || !gained.is_disjoint(&node_resources(&holder.spec))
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

fn copy_traefik_labels(from: &ServiceSpec, to: &mut ServiceSpec) {
    to.annotations.labels.retain(|key, _| !is_traefik_label(key));
    to.annotations.labels.extend(from.annotations.labels.clone().into_iter().filter(|(key, _)| is_traefik_label(key)));
}

impl Pass<'_> {
    pub(super) fn start_standby(&mut self, index: usize) {
        let id = &self.entry(index).service_id;
        if self.plan.route_moves.iter().any(|it| it.to_service_id == *id) {
            let marker = self.view().put_record(&format!("{STANDBY_PREFIX}{id}"), ReleaseData::default());
            self.draft.apply([marker]);
        }
    }

    /// The routes that the service gives up, and that their new owners cannot serve yet.
    pub(super) fn retained_routes(&self, index: usize) -> impl Iterator<Item = &String> {
        let moves = self.plan.route_moves.iter().filter(move |it| it.from_service_id == self.entry(index).service_id);
        moves.filter(|it| !self.can_take_routes(&it.to_service_id)).map(|it| &it.route)
    }

    fn can_take_routes(&self, id: &str) -> bool {
        self.release.services.iter().find(|entry| entry.service_id == id).is_none_or(|entry| match entry.stage() {
            ReleaseStage::Done | ReleaseStage::Canary => true,
            // A service that also gives up a route need not converge first, because two services that swap routes must not both lose the
            // route conflict.
            ReleaseStage::Applied => self.plan.route_moves.iter().any(|it| it.from_service_id == id),
            _ => false,
        })
    }

    pub(super) fn with_retained_routes(
        &self,
        index: usize,
        current: &ServiceSpec,
        mut spec: ServiceSpec,
    ) -> ServiceSpec {
        for name in self.retained_routes(index) {
            match current.routes.iter().find(|route| route_name(route).is_ok_and(|it| it == *name)) {
                Some(route) => spec.routes.push(route.clone()),
                // Keep all of the Traefik labels, because they cannot be separated by route.
                None if current.has_traefik_labels() => copy_traefik_labels(current, &mut spec),
                None => {}
            }
        }
        spec
    }

    /// Takes the routes that can move now from their old owners.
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

    fn drop_moved_routes(&mut self, index: usize) -> Result<(), Error> {
        let (Some(current), Some(planned)) = (self.service(index), self.planned_spec(index)) else { return Ok(()) };
        let target_spec = self.with_retained_routes(index, &current.spec, planned);
        let is_moved = |name: String| self.plan.route_moves.iter().any(|it| it.route == name);
        let mut spec = current.spec.clone();
        spec.routes.retain(|route| target_spec.routes.contains(route) || !route_name(route).is_ok_and(is_moved));
        copy_traefik_labels(&target_spec, &mut spec);
        if spec == current.spec || current.update_state() == UpdateState::RollbackStarted {
            return Ok(());
        }
        let mut service = self.validate(index, spec)?;
        // This completes the release's update, and is not one that `service rollback` should undo by itself.
        service.previous_spec.clone_from(&current.previous_spec);
        service.previous_spec_version = current.previous_spec_version;
        self.draft.apply(self.view().admit_spec(&service));
        self.put_service(index, service);
        if self.entry(index).stage() == ReleaseStage::Done {
            self.set_stage(index, ReleaseStage::Applied, String::new());
        }
        Ok(())
    }
}
