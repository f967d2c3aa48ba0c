//! What a route table keeps from earlier tables: the meanings of short names, and protections that a change must not drop yet.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::overlap::has_same_requests;
use crate::protection::{is_allow_list, replaces};
use crate::resolve::port_uses;
use crate::{Declaration, Matcher, Middleware, Redirect, Resolved, Route, Schemes, Tls, Weakening};

/// The stack in which each short name of one service's routes is looked up.
pub type Bindings = BTreeMap<String, String>;

/// What is kept for the routes of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// Empty while the names need no binding to keep their meanings.
    pub bindings: Bindings,
    /// The protections that the routes have in addition to, or in place of, the declared ones.
    pub holds: Vec<Hold>,
    /// The holds that an unfinished edit has ended. They return if it is taken back.
    pub suspended_holds: Vec<Hold>,
    /// Routes that are no longer served, while tasks that ran behind them still do. A later route for their requests is compared with them.
    pub removed_routes: Vec<Route>,
}

/// A protection that stays although no spec declares it any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The protected requests.
    pub region: Matcher,
    /// The route that takes them, as it is declared.
    pub route: Route,
    /// A forward authentication's target is a service's name here, so that it can be created again.
    pub checks: Vec<Middleware>,
    /// Set if the requests need HTTPS, with the source of the certificate.
    pub tls: Option<Tls>,
    /// The service whose outdated tasks need the protection. `None` if it stays until the user removes it.
    pub until_update_of: Option<String>,
}

impl Hold {
    /// Keeps all that `weakening` loses. `before` is its first table, and `name_of` maps the IDs of that table's services.
    pub fn new(weakening: &Weakening<'_>, before: &Resolved, name_of: impl Fn(&str) -> Option<String>) -> Self {
        let mut checks = weakening.lost_checks.clone();
        for id in login_services(&mut checks) {
            *id = name_of(id).unwrap_or(std::mem::take(id));
        }
        let certificate = before.certificates.get(&weakening.region.host.to_string());
        Self {
            region: weakening.region.clone(),
            route: weakening.after.1.clone(),
            checks,
            tls: weakening.loses_tls.then(|| certificate.cloned().unwrap_or_default()),
            until_update_of: None,
        }
    }

    /// Whether this hold is about the same requests of the same route.
    pub fn is_for(&self, weakening: &Weakening<'_>) -> bool {
        has_same_requests(&self.region, &weakening.region)
            && has_same_requests(&self.route.matcher, &weakening.after.1.matcher)
    }

    /// Whether the protection that `weakening` loses is one that this hold keeps until the user gives it up.
    pub fn is_lost_by(&self, weakening: &Weakening<'_>) -> bool {
        self.awaits_user() && has_same_requests(&self.region, &weakening.before.1.matcher)
    }

    /// Whether `route` is declared as it was when this hold began.
    pub fn has_route(&self, route: &Route) -> bool {
        let own = &self.route;
        (&own.matcher, &own.middlewares, own.error.is_some())
            == (&route.matcher, &route.middlewares, route.error.is_some())
    }

    /// Whether only the user can end this hold.
    pub fn awaits_user(&self) -> bool {
        self.until_update_of.is_none() && self.route.error.is_none()
    }

    /// Drops the credentials that the declared route replaces with others, such as an old password. Returns whether anything is still held.
    pub fn keep_only_missing(&mut self) -> bool {
        let declared = self.route.protection();
        self.checks.retain(|check| is_allow_list(check) || !declared.has_kind_of(check));
        !self.checks.is_empty() || self.tls.is_some()
    }

    fn apply(&self, declared: &Route, services: &[&Declaration]) -> Route {
        let (mut route, mut checks) = (declared.clone(), self.checks.clone());
        for name in login_services(&mut checks) {
            match services.iter().find(|service| service.name == *name) {
                Some(service) => name.clone_from(&service.id),
                None => _ = route.error.get_or_insert(format!(
                    "its kept forward-auth service {name} does not exist: deploy that, or run `skep route accept {}`",
                    self.region
                )),
            }
        }
        if !has_same_requests(&self.region, &declared.matcher) {
            route.matcher = self.region.clone().in_place_of(&declared.matcher);
        }
        if let Some(tls) = &self.tls {
            route.middlewares.insert(0, Middleware::Redirect { to: Redirect::Https(None), permanent: false });
            route.tls = tls.clone();
        }
        // During an update, a client must be in the old and in the new allow list.
        let is_added = |step: &Middleware| self.until_update_of.is_some() && is_allow_list(step);
        route.middlewares.retain(|step| is_added(step) || !checks.iter().any(|check| replaces(check, step)));
        let is_redirect = |step: &Middleware| matches!(step, Middleware::Redirect { to: Redirect::Https(_), .. });
        let position = route.middlewares.iter().position(is_redirect).map_or(0, |index| index + 1);
        route.middlewares.splice(position..position, checks);
        route
    }
}

fn login_services(checks: &mut [Middleware]) -> impl Iterator<Item = &mut String> {
    checks.iter_mut().filter_map(|check| match check {
        Middleware::ForwardAuth(auth) => Some(&mut auth.target.as_mut()?.service_id),
        _ => None,
    })
}

impl Resolved {
    /// Adds the held protections to the routes, with the certificates and ports that they need.
    pub(crate) fn apply_holds(&mut self, memories: &BTreeMap<String, Memory>, services: &[&Declaration]) {
        for service in &mut self.services {
            let mut holds = Vec::from_iter(memories.get(&service.service_id).into_iter().flat_map(|it| &it.holds));
            // A part of a route also gets what is held for all of it.
            holds.sort_by_key(|hold| !has_same_requests(&hold.region, &hold.route.matcher));
            let declared_count = service.routes.len();
            for (hold, index) in holds.into_iter().flat_map(|hold| (0..declared_count).map(move |index| (hold, index)))
            {
                let is_twin = |other: &Route| has_same_requests(&other.matcher, &hold.route.matcher);
                if !is_twin(&service.routes[index]) {
                    continue;
                }
                let mut route = hold.apply(&service.routes[index], services);
                if hold.tls.is_some()
                    && !service.routes.iter().any(|it| is_twin(it) && it.matcher.schemes != Schemes::Http)
                {
                    route.matcher.schemes = Schemes::Both;
                }
                if route.tls != Tls::Off {
                    self.certificates.entry(route.matcher.host.to_string()).or_insert_with(|| route.tls.clone());
                }
                let helpers = Route { target: None, ..route.clone() };
                for (target, usage) in port_uses(&helpers, false).filter(|_| route.error.is_none()) {
                    self.ports.entry(target.service_id.clone()).or_default().insert(usage);
                    self.served_targets.insert(target.service_id.clone());
                }
                match is_twin(&route) {
                    true => service.routes[index] = route,
                    false => service.routes.push(route),
                }
            }
        }
    }
}
