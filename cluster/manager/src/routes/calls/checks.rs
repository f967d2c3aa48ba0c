//! Validation of changes that affect routes. Each check runs inside the commit's decision, so it sees all earlier writes.
//!
//! A change is refused only for problems that it introduces: a service whose labels were invalid when the swarm began to
//! read them can still be scaled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};

use itertools::Itertools;
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, BlobKind, Phase, ProxySpec, RoutePort, Service};
use skep_cluster_store::View;
use skep_routes::{Resolved, Route, RouteSpec};

use crate::control::ControlService;
use crate::releases::Draft;
use crate::routes::errors::NO_INGRESS_NETWORK;
use crate::routes::protection::{self, Cause};
use crate::routes::secrets::{SecretUse, find_secret, secret_data, secret_uses, users_from_secret};
use crate::routes::{RouteResolver, certificates, ports_to_open, target_ports};

impl ControlService {
    pub(crate) fn route_resolver(&self) -> MutexGuard<'_, RouteResolver> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This service, for commits that change routes for this reason.
    pub(crate) fn with_cause(&self, cause: Cause) -> Self {
        Self { cause, ..self.clone() }
    }

    /// Validates the proxy routes of a service that is being created, updated or rolled back, and returns the service ports that the routes
    /// target. `peer_services` are the services deployed in the same stack release. Route conflicts with them are allowed here, because the
    /// release's final routes are validated together.
    pub(crate) fn check_routes(
        &self,
        view: &View,
        service: &Service,
        peer_services: &BTreeSet<String>,
    ) -> Result<Vec<RoutePort>, Error> {
        let id = service.id.as_str();
        let mut resolver = self.route_resolver();
        let old_routes = resolver.resolve(view);
        let known_errors = resolver.spec_errors(id).to_vec();
        let new_routes = resolver.resolve_with(view, service);
        if let Some(error) = resolver.spec_errors(id).iter().find(|error| !known_errors.contains(error)) {
            return Err(Error::bad_argument(error.clone()));
        }
        drop(resolver);
        let mut conflicts =
            new_routes.conflicts.iter().filter(|it| it.service_ids.iter().any(|service_id| service_id == id));
        let involves_peer =
            |ids: &[String]| ids.iter().any(|service_id| service_id != id && peer_services.contains(service_id));
        if let Some(conflict) = conflicts.find(|new_conflict| {
            !old_routes.conflicts.contains(new_conflict) && !involves_peer(&new_conflict.service_ids)
        }) {
            return Err(Error::conflict(conflict.message.clone()));
        }
        check_targets(view, service, &old_routes, &new_routes)?;
        let known_secrets = secrets_of_service(&old_routes, id);
        for (key, route) in
            secrets_of_service(&new_routes, id).iter().filter(|(key, _)| !known_secrets.contains_key(key))
        {
            find_secret(view, key.0)
                .and_then(|route_secret| check_secret(route_secret, &key.1))
                .map_err(|reason| Error::bad_argument(format!("route {}: {reason}", route.matcher)))?;
        }
        // If this service takes over a route from another service in the same stack release, open its target ports now. It must already be
        // reachable when the proxy switches the route to it.
        let takes_over_route =
            new_routes.conflicts.iter().any(|it| it.service_ids[1] == id && involves_peer(&it.service_ids));
        Ok(if takes_over_route {
            target_ports(&new_routes, service)
        } else {
            ports_to_open(view, &new_routes, service)
        })
    }

    /// Checks that a change of one service breaks no route. A release is checked as a whole instead, because its services may pass
    /// middlewares to each other.
    pub(crate) fn check_breaks_no_route(&self, view: &View, service: &Service) -> Result<(), Error> {
        if !view.reads_traefik_labels() {
            return Ok(());
        }
        let mut draft = Draft::new(view, self.env.clock.now_ns());
        draft.put_service(service.clone());
        protection::check(&mut self.route_resolver(), view, draft.view(), false)
    }

    fn served_and_declared_routes(&self, view: &View) -> [Arc<Resolved>; 2] {
        let mut resolver = self.route_resolver();
        [resolver.resolve_declared(view), resolver.resolve(view)]
    }

    /// Rejects a version of a secret that a route could not use. `excluded_services` lists the services that are about to be updated.
    pub(crate) fn check_secret_fits_routes(
        &self,
        view: &View,
        secret: &Blob,
        excluded_services: &[String],
    ) -> Result<(), Error> {
        if secret.kind != BlobKind::Secret {
            return Ok(());
        }
        let tables = self.served_and_declared_routes(view);
        let mut checked_uses = BTreeSet::new();
        for (service, route) in tables
            .iter()
            .flat_map(|table| &table.services)
            .flat_map(|routed_service| routed_service.routes.iter().map(move |route| (routed_service, route)))
        {
            for (_, mut secret_use) in secret_uses(route).filter(|(name, _)| *name == secret.name()) {
                if matches!(secret_use, SecretUse::Certificate(_)) && excluded_services.contains(&service.service_id) {
                    // Accept a certificate for any host, because this service's update may change the route's host together with the
                    // certificate.
                    secret_use = SecretUse::Certificate("*".to_owned());
                }
                if checked_uses.insert(secret_use.clone()) {
                    check_secret(secret, &secret_use).map_err(|reason| {
                        Error::bad_argument(format!(
                            "route {} of service {}: {reason}",
                            route.matcher, service.service_name
                        ))
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Refuses to remove a secret that a route names, or will name if an unfinished update is rolled back.
    pub(crate) fn check_not_used_by_routes(&self, view: &View, secret: &Blob) -> Result<(), Error> {
        if secret.kind != BlobKind::Secret {
            return Ok(());
        }
        let name = secret.name();
        let tables = self.served_and_declared_routes(view);
        let serving_services = tables.iter().flat_map(|table| &table.services).filter(|candidate_service| {
            candidate_service.routes.iter().flat_map(secret_uses).any(|secret_reference| secret_reference.0 == name)
        });
        let updating_services = view
            .services()
            .values()
            .filter(|candidate_service| !candidate_service.pending_delete && candidate_service.phase() != Phase::Idle)
            .filter(|service| {
                let routes = service.previous_spec.iter().flat_map(|spec| &spec.routes);
                routes
                    .filter_map(|route| route.parse::<RouteSpec>().ok())
                    .flat_map(|route| route.secrets())
                    .any(|secret_name| secret_name == name)
            });
        let using_services = serving_services
            .map(|candidate_service| candidate_service.service_name.as_str())
            .chain(updating_services.map(|candidate_service| candidate_service.name()))
            .unique()
            .join(", ");
        if using_services.is_empty() {
            return Ok(());
        }
        Err(Error::in_use(format!(
            "secret '{name}' is in use by the routes of {using_services}: free it by `service update --route-rm` or `service rm`, or by \
             `route accept` if `route ls` says that it is only kept"
        )))
    }
}

/// Each use of a secret by a service's routes, with one such route.
fn secrets_of_service<'a>(resolved_routes: &'a Resolved, id: &str) -> BTreeMap<(&'a str, SecretUse), &'a Route> {
    let service_routes =
        resolved_routes.services.iter().filter(|service| service.service_id == id).flat_map(|service| &service.routes);
    service_routes.flat_map(|route| secret_uses(route).map(move |key| (key, route))).collect()
}

fn check_secret(secret: &Blob, secret_use: &SecretUse) -> Result<(), String> {
    match secret_use {
        SecretUse::Users => users_from_secret(secret).map(drop),
        SecretUse::Roots => crate::routes::roots::roots_from_secret(secret).map(drop),
        SecretUse::Certificate(host) => certificates::parse_bundle(secret_data(secret)?, host)
            .map(drop)
            .map_err(|reason| format!("secret {}: {reason}", secret.name())),
    }
}

/// Checks that proxies can reach each service that becomes a route target through the change of `service`, and can still reach `service`
/// itself.
fn check_targets(view: &View, service: &Service, old_routes: &Resolved, new_routes: &Resolved) -> Result<(), Error> {
    for target_service_id in new_routes.ports.keys() {
        let (is_new_target, is_same_service) =
            (!old_routes.ports.contains_key(target_service_id), target_service_id == service.id.as_str());
        if !is_new_target && !is_same_service {
            continue;
        }
        let stored_service = view.services().get(target_service_id.as_str()).map(AsRef::as_ref);
        let Some(target_service) = is_same_service.then_some(service).or(stored_service) else { continue };
        let was_routable =
            stored_service.is_none_or(|stored_service| stored_service.spec.unroutable_reason().is_none());
        if let Some(reason) = target_service.spec.unroutable_reason().filter(|_| is_new_target || was_routable) {
            return Err(Error::bad_argument(format!("service {}: {reason}", target_service.name())));
        }
        if is_new_target && !view.has_ingress_network() {
            return Err(Error::conflict(NO_INGRESS_NETWORK));
        }
    }
    Ok(())
}

/// Checks that the HTTP proxy's network and ports are available when the proxy is enabled or its ports change.
pub(crate) fn check_proxy_can_start(view: &View, proxy: &ProxySpec) -> Result<(), Error> {
    if view.enabled_proxy().is_some_and(|current_proxy| current_proxy.ports() == proxy.ports()) {
        return Ok(());
    }
    if !view.has_ingress_network() {
        return Err(Error::conflict(NO_INGRESS_NETWORK));
    }
    let managers = view.nodes().values().filter_map(|node| node.manager_status.as_ref());
    let mut manager_ports = managers.filter_map(|status| status.addr.rsplit_once(':')?.1.parse::<u32>().ok());
    if let Some(port) = manager_ports.find(|port| proxy.ports().contains(port)) {
        return Err(Error::bad_argument(format!(
            "port '{port}' is reserved by the swarm: choose another one for the proxy"
        )));
    }
    for service in view.services().values().filter(|service| !service.pending_delete) {
        if let Some(port) = service.ports().find(|port| port.is_used_by(proxy)) {
            return Err(Error::conflict(format!(
                "the proxy's port '{}' is already in use by service '{}': free it by `service update --publish-rm`, or \
                 set --proxy-http-port and --proxy-https-port",
                port.published_port,
                service.name()
            )));
        }
    }
    Ok(())
}
