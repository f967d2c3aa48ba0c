//! Applies configuration updates. Only changed entries are compiled, so the others keep their rate limits, caches and connections.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use skep_routes::config::{Challenge, ChallengeResponse, Entry, ServiceRoutes, Settings};

use tokio::time::Instant;

use crate::lock;
use crate::metrics::{RouteCounters, RouteMetrics};
use crate::middleware::CompileError;
use crate::route::CompiledRoute;
use crate::router::Router;
use crate::state::State;
use crate::tls::{self, Certificates};
use crate::upstream::{Upstream, Upstreams};

/// A change of the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Update {
    /// Whether this update is the full proxy configuration rather than a delta. If so, every existing entry missing from `put` is removed,
    /// except `Entry::ExternalServer` entries.
    pub complete: bool,
    /// New and changed entries.
    pub put: Vec<Arc<Entry>>,
    /// The keys of removed entries.
    pub remove: Vec<String>,
}

/// The proxy's current settings, routes and certificates, as read by HTTP requests and TLS handshakes. A configuration change replaces the
/// whole struct at once.
#[derive(Default)]
pub(crate) struct Tables {
    pub settings: Settings,
    pub router: Router,
    pub certificates: Certificates,
    /// The responses to HTTP-01 challenges, by host and token.
    pub challenges: HashMap<(String, String), String>,
}

impl Tables {
    /// Whether the host has a certificate, or is going to get one.
    pub(crate) fn may_serve_https(&self, host: &str) -> bool {
        self.settings.is_acme_on.is_none_or(|is_acme_on| self.certificates.has_source_for(host, is_acme_on))
    }
}

/// A proxy configuration entry, such as a service's routes or a certificate, parsed and ready to be inserted into [`Tables`].
enum Compiled {
    Settings(Settings),
    Routes(Vec<Arc<CompiledRoute>>),
    Certificate(String, Arc<CertifiedKey>),
    TlsChallenge(String, Arc<CertifiedKey>),
    HttpChallenge((String, String), String),
    /// An upstream is updated in place, since its tasks change far more often than routes.
    Upstream(Arc<Upstream>),
}

#[derive(Default)]
pub(crate) struct Configuration {
    entries: BTreeMap<String, (Arc<Entry>, Compiled)>,
    pub upstreams: Upstreams,
    /// The request counters, keyed by service and route.
    counters: BTreeMap<(String, String), Arc<RouteCounters>>,
}

impl Configuration {
    /// Applies an update and returns the problems found. A certificate that cannot be used leaves the previous one in place.
    pub(crate) fn apply(&mut self, mut update: Update, proxy_state: &State) -> Vec<String> {
        if update.complete {
            let retained_keys: BTreeSet<String> = update.put.iter().map(|entry| entry.key()).collect();
            // Keep the entries for backends outside the swarm even if a full update omits them. An agent that has just restarted may not
            // have resolved their addresses yet.
            let removable_entries =
                self.entries.iter().filter(|(_, (entry, _))| !matches!(**entry, Entry::ExternalServer(_)));
            update.remove =
                removable_entries.map(|(key, _)| key).filter(|key| !retained_keys.contains(*key)).cloned().collect();
        }
        let (mut problems, mut removed_upstreams, mut needs_rebuild) = (Vec::new(), Vec::new(), false);
        let mut new_routes = Vec::new();
        for entry in update.put {
            let key = entry.key();
            if self.entries.get(&key).is_some_and(|(existing, _)| *existing == entry) {
                continue;
            }
            match self.compile(&entry, &mut problems) {
                Ok(compiled_entry) => {
                    needs_rebuild |= !matches!(compiled_entry, Compiled::Upstream(_));
                    if let Compiled::Routes(routes) = &compiled_entry {
                        new_routes.extend(routes.iter().cloned());
                    }
                    self.entries.insert(key, (entry, compiled_entry));
                }
                Err(error) => problems.push(format!("{key}: {error}")),
            }
        }
        for (_, compiled_entry) in update.remove.iter().filter_map(|key| self.entries.remove(key)) {
            match compiled_entry {
                Compiled::Upstream(upstream) => removed_upstreams.push(upstream),
                _ => needs_rebuild = true,
            }
        }
        if needs_rebuild {
            let new_tables = Arc::new(self.build_tables());
            let old_tables = std::mem::replace(&mut *lock(&proxy_state.tables), new_tables);
            drop(old_tables);
            self.counters.retain(|_, counters| Arc::strong_count(counters) > 1);
        }
        for destination in new_routes.iter().filter_map(|route| route.destination.as_ref()) {
            *lock(&destination.upstream.routed_at) = Some(Instant::now());
        }
        // Empty the backend lists of the removed upstreams only after the new route tables are installed. Until then, requests still use
        // the old routes and need those backends.
        removed_upstreams.iter().for_each(|upstream| upstream.set_tasks(&[]));
        problems
    }

    fn compile(&mut self, entry: &Entry, problems: &mut Vec<String>) -> Result<Compiled, CompileError> {
        Ok(match entry {
            Entry::Settings(settings) => Compiled::Settings(settings.clone()),
            Entry::Routes(service) => Compiled::Routes(self.compile_routes(service, problems)),
            Entry::Certificate(certificate) => Compiled::Certificate(certificate.host.clone(), tls::load(certificate)?),
            Entry::Challenge(Challenge { host, response }) => match response {
                ChallengeResponse::TlsAlpn(certificate) => {
                    Compiled::TlsChallenge(host.clone(), tls::load(certificate)?)
                }
                ChallengeResponse::Http { token, key_authorization } => {
                    Compiled::HttpChallenge((host.clone(), token.clone()), key_authorization.clone())
                }
            },
            Entry::Backends(backends) => Compiled::Upstream(self.upstreams.update_service(backends)),
            Entry::ExternalServer(server) => Compiled::Upstream(self.upstreams.update_external(server)?),
        })
    }

    fn compile_routes(&mut self, service: &ServiceRoutes, problems: &mut Vec<String>) -> Vec<Arc<CompiledRoute>> {
        let mut routes = Vec::new();
        for route in &service.routes {
            let name = route.matcher.to_string();
            let counters =
                self.counters.entry((service.service_name.clone(), name.clone())).or_insert_with_key(|key| {
                    let (service, route) = key.clone();
                    let metrics = Mutex::new(RouteMetrics { route, service, ..RouteMetrics::default() });
                    Arc::new(RouteCounters { metrics, ..RouteCounters::default() })
                });
            match CompiledRoute::new(route, counters.clone(), &mut self.upstreams) {
                Ok(compiled_route) => {
                    if let (Err(error), None) = (&compiled_route.steps, &route.error) {
                        problems.push(format!("route {name}: {error}"));
                    }
                    routes.push(Arc::new(compiled_route));
                }
                Err(error) => problems.push(format!("route {name}: {error}")),
            }
        }
        routes
    }

    fn build_tables(&self) -> Tables {
        let mut routing_tables = Tables::default();
        for (entry, compiled_entry) in self.entries.values() {
            if let Entry::Routes(service) = &**entry {
                service.routes.iter().for_each(|route| routing_tables.certificates.add_source(route));
            }
            match compiled_entry {
                Compiled::Settings(settings) => routing_tables.settings = settings.clone(),
                Compiled::Routes(routes) => routes.iter().for_each(|route| routing_tables.router.insert(route)),
                Compiled::Certificate(host, key) => routing_tables.certificates.insert(host, key.clone()),
                Compiled::TlsChallenge(host, key) => {
                    _ = routing_tables.certificates.challenges.insert(host.clone(), key.clone())
                }
                Compiled::HttpChallenge(key, response) => {
                    _ = routing_tables.challenges.insert(key.clone(), response.clone())
                }
                Compiled::Upstream(_) => {}
            }
        }
        routing_tables
    }

    pub(crate) fn outcomes(&self) -> Vec<crate::Outcomes> {
        let read = |route: &String, outcomes| crate::Outcomes { subject: route.clone(), ..outcomes };
        self.counters.iter().map(|((_, route), counters)| read(route, lock(&counters.outcomes).clone())).collect()
    }

    pub(crate) fn route_metrics(&self) -> impl Iterator<Item = RouteMetrics> {
        self.counters.values().map(|counters| lock(&counters.metrics).clone())
    }
}
