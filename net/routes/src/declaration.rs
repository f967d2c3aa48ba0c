//! Parses the routes, middlewares and backends that a single service declares. References to other services, and conflicts with them, are
//! resolved later.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Error, Result, error};
use crate::{
    Difference, FILE_PROVIDER, HostMatch, Middleware, Route, RouteSpec, Schemes, StickyCookie, Target, TraefikConfig,
    traefik,
};

const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The parts of a service's spec that routes depend on.
#[derive(Debug, Clone)]
pub struct ServiceInput<'a> {
    /// The service's ID.
    pub id: &'a str,
    /// The service's full name.
    pub name: &'a str,
    /// The service's aliases on all networks.
    pub aliases: Vec<&'a str>,
    /// The labels of the service, not of its containers.
    pub labels: &'a BTreeMap<String, String>,
    /// The service's routes, each in the syntax of `--route`.
    pub routes: &'a [String],
    /// The container ports that the service publishes. If there is only one, it is the default for Traefik's labels.
    pub published_targets: Vec<u16>,
}

/// One service's routes, middlewares and names. It can be cached until the service changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declaration {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) stack: Option<String>,
    /// The service's names in lower case, including its short name in its stack.
    pub(crate) aliases: BTreeSet<String>,
    pub(crate) routes: Vec<DeclaredRoute>,
    pub(crate) middlewares: BTreeMap<String, Result<Definition>>,
    pub(crate) backends: BTreeMap<String, Result<Backend>>,
    /// The name and the reason for each router or route that yields no [`Route`].
    pub(crate) problems: Vec<(String, String)>,
    /// Set if the service's Traefik 1 labels restrict access, but newer routers supersede those labels.
    pub(crate) v1_restriction: Option<crate::traefik::SupersededFrontends>,
    /// The `tls.domains` of the service's routers that have a certificate resolver.
    pub(crate) domains: Vec<HostMatch>,
    /// The differences from Traefik that do not depend on other services.
    pub(crate) differences: Vec<Difference>,
    errors: Vec<String>,
}

/// A route with unresolved references to middlewares and backends, which any service may define.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeclaredRoute {
    pub(crate) route: Route,
    /// The router's name; `None` for skep's own routes.
    pub(crate) router: Option<String>,
    /// Errors in this Traefik router's definition that make it invalid regardless of what other services define.
    pub(crate) errors: Vec<Error>,
    /// Whether the router's target is one of Traefik's own internal services.
    pub(crate) is_traefik_itself: bool,
    /// Traefik may have required a client certificate, which applies to all paths of the host.
    pub(crate) blocks_host: bool,
    /// The router names neither entrypoints nor TLS, and Traefik's own configuration is unknown.
    pub(crate) assumes_https: bool,
    /// The kind of TLS certificate that the route needs by default. Not used if the route explicitly sets where its certificate comes from.
    pub(crate) certificate: CertificateNeed,
    /// The domain names for which to obtain TLS certificates if the route matches hosts by a pattern instead of an exact name.
    pub(crate) domains: Vec<HostMatch>,
    pub(crate) entrypoint_middlewares: Vec<String>,
    pub(crate) middlewares: Vec<String>,
    pub(crate) backend: Option<Backend>,
    pub(crate) backend_name: Option<String>,
}

/// Which certificate a route needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum CertificateNeed {
    #[default]
    None,
    /// Any certificate will do, and the route does not trigger an ACME order.
    Private,
    /// A certificate from the ACME server, if the host name is public.
    Public,
}

/// A named middleware of Traefik.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Definition {
    Steps(Vec<Middleware>),
    Chain(Vec<String>),
}

/// A Traefik "service": the backend to which a router forwards requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) target: Target,
    /// The host in the Traefik service's server URL, which names the target swarm service.
    pub(crate) host: Option<String>,
    pub(crate) sticky: Option<StickyCookie>,
    pub(crate) host_header: HostHeader,
}

/// The `Host` that a task receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostHeader {
    Client,
    /// The `Host` header is set to the task's address.
    Task,
    Fixed(String),
}

impl Declaration {
    /// Reads the service's routes and, with a configuration, Traefik's labels.
    pub fn parse(service: &ServiceInput<'_>, traefik: Option<&TraefikConfig>) -> Self {
        let stack = service.labels.get(STACK_LABEL);
        let short_name = stack.and_then(|stack| service.name.strip_prefix(stack.as_str())?.strip_prefix('_'));
        let mut declaration = Self {
            stack: stack.cloned(),
            aliases: service.aliases.iter().copied().chain(short_name).map(str::to_ascii_lowercase).collect(),
            ..Self::named(service.id, service.name)
        };
        let mut route_names = BTreeSet::new();
        for (index, text) in service.routes.iter().enumerate() {
            match declaration.add_route(text) {
                Ok(name) if !route_names.insert(name.clone()) => {
                    declaration.refuse(&error!("the route {name} is given twice: remove one"))
                }
                Ok(_) => {}
                Err(error) => declaration.add_invalid_route(index, text, error),
            }
        }
        if let Some(config) = traefik {
            traefik::read_labels(service, config, &mut declaration);
        }
        declaration.sort_routes();
        declaration
    }

    pub(crate) fn named(service_id: &str, name: &str) -> Self {
        Self { id: service_id.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    /// Whether these routes and middlewares come from imported Traefik configuration files (Traefik's file provider) instead of from a
    /// swarm service.
    pub(crate) fn is_file(&self) -> bool {
        self.id == FILE_PROVIDER
    }

    /// Sorts routes with errors first. Of two conflicting routes the first is kept, and that must be the invalid one, which blocks
    /// requests.
    pub(crate) fn sort_routes(&mut self) {
        self.routes
            .sort_by_key(|declared_route| declared_route.route.error.is_none() && declared_route.errors.is_empty());
    }

    /// Returns the route validation errors for which the service's spec should be rejected. If the spec is already stored, each affected
    /// route has its [`error`](Route::error) set. Problems in Traefik labels are not included; they are reported as
    /// [`differences`](crate::Resolved::differences).
    pub fn errors(&self) -> &[String] {
        &self.errors
    }

    /// Whether the service declares no routes, middlewares or backends, not even invalid ones. Such a service can still be the
    /// authentication server in another service's forward-auth URL.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
            && self.middlewares.is_empty()
            && self.backends.is_empty()
            && self.problems.is_empty()
            && self.errors.is_empty()
    }

    fn refuse(&mut self, error: &Error) {
        // This many errors are enough to act on, and still fit in one response.
        const ERRORS_MAX: usize = 16;
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error.0) {
            self.errors.push(error.to_string());
        }
    }

    /// Parses and adds a route, and returns its name.
    fn add_route(&mut self, text: &str) -> Result<String> {
        let spec: RouteSpec = text.parse()?;
        let route = spec.to_route(&self.id, &self.name)?;
        let certificate = if spec.has("tls") { CertificateNeed::None } else { CertificateNeed::Public };
        self.routes.push(DeclaredRoute { route, certificate, ..DeclaredRoute::default() });
        Ok(spec.name())
    }

    /// Records the `error` of a route that failed to parse. If its host and path can still be parsed, adds a placeholder route that rejects
    /// all requests for them.
    fn add_invalid_route(&mut self, index: usize, text: &str, error: Error) {
        let name = match RouteSpec::parse_name(text).and_then(|spec| spec.matcher()) {
            Ok(mut route_matcher) => {
                route_matcher.schemes = Schemes::Both;
                let name = route_matcher.to_string();
                let route = Route { matcher: route_matcher, error: Some(error.to_string()), ..Route::default() };
                self.routes.push(DeclaredRoute { route, ..DeclaredRoute::default() });
                name
            }
            Err(_) => {
                let name = format!("#{}", index + 1);
                self.problems.push((name.clone(), error.to_string()));
                name
            }
        };
        self.refuse(&error.context(format!("route {name}")));
    }
}
