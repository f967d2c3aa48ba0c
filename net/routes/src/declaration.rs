//! What one service declares, parsed without regard to the others.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Error, Result, error};
use crate::{Middleware, Route, RouteSpec, Schemes, StickyCookie, Target, traefik};

const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The parts of a service's spec that routes depend on.
#[derive(Debug, Clone)]
pub struct ServiceInput<'a> {
    /// Its ID.
    pub id: &'a str,
    /// Its full name.
    pub name: &'a str,
    /// Its aliases on all networks.
    pub aliases: Vec<&'a str>,
    /// The labels of the service, not of its containers.
    pub labels: &'a BTreeMap<String, String>,
    /// Each in the syntax of `--route`.
    pub routes: &'a [String],
    /// The container ports that it publishes. If there is only one, it is the default for Traefik's labels.
    pub published_targets: Vec<u16>,
}

/// One service's routes, middlewares and names. It can be cached until the service changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declaration {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) stack: Option<String>,
    /// In lower case, with its short name in its stack.
    pub(crate) aliases: BTreeSet<String>,
    pub(crate) routes: Vec<DeclaredRoute>,
    pub(crate) middlewares: BTreeMap<String, Result<Definition>>,
    pub(crate) backends: BTreeMap<String, Result<Backend>>,
    /// The name and the reason for each router or route that yields no [`Route`].
    pub(crate) problems: Vec<(String, String)>,
    /// Labels of Traefik 1 restrict access, but newer routers supersede them.
    pub(crate) v1_restriction: Option<crate::traefik::SupersededFrontends>,
    errors: Vec<String>,
}

/// A route with its references to what any service may define.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeclaredRoute {
    pub(crate) route: Route,
    /// It needs a certificate, but names no source.
    pub(crate) default_tls: bool,
    pub(crate) middlewares: Vec<String>,
    pub(crate) backend: Option<String>,
}

/// A named middleware of Traefik.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Definition {
    Steps(Vec<Middleware>),
    Chain(Vec<String>),
}

/// What Traefik calls a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) target: Target,
    pub(crate) sticky: Option<StickyCookie>,
}

impl Declaration {
    /// Reads the service's routes and, if asked to, Traefik's labels.
    pub fn parse(service: &ServiceInput<'_>, traefik_labels: bool) -> Self {
        let stack = service.labels.get(STACK_LABEL);
        let short_name = stack.and_then(|stack| service.name.strip_prefix(stack.as_str())?.strip_prefix('_'));
        let mut declaration = Self {
            id: service.id.to_owned(),
            name: service.name.to_owned(),
            stack: stack.cloned(),
            aliases: service.aliases.iter().copied().chain(short_name).map(str::to_ascii_lowercase).collect(),
            ..Self::default()
        };
        let mut names = BTreeSet::new();
        for (index, text) in service.routes.iter().enumerate() {
            match declaration.add_route(text) {
                Ok(name) if !names.insert(name.clone()) => {
                    declaration.refuse(&error!("the route {name} is given twice: remove one"))
                }
                Ok(_) => {}
                Err(error) => declaration.add_invalid_route(index, text, error),
            }
        }
        if traefik_labels {
            traefik::read_labels(service, &mut declaration);
        }
        // Of two routes that conflict the first is kept, and that must be the one that blocks.
        declaration.routes.sort_by_key(|declared| declared.route.error.is_none());
        declaration
    }

    /// Reasons to refuse the service's spec. If it is stored already, the routes concerned have an [`error`](Route::error).
    pub fn errors(&self) -> &[String] {
        &self.errors
    }

    /// Whether it declares nothing, valid or not. A forward-auth URL can still name the service.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
            && self.middlewares.is_empty()
            && self.backends.is_empty()
            && self.problems.is_empty()
            && self.errors.is_empty()
    }

    pub(crate) fn refuse(&mut self, error: &Error) {
        // Enough to act on, and they fit in one response.
        const ERRORS_MAX: usize = 16;
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error.0) {
            self.errors.push(error.to_string());
        }
    }

    /// Returns the route's name.
    fn add_route(&mut self, text: &str) -> Result<String> {
        let spec: RouteSpec = text.parse()?;
        let route = spec.to_route(&self.id, &self.name)?;
        self.routes.push(DeclaredRoute { route, default_tls: !spec.has("tls"), ..DeclaredRoute::default() });
        Ok(spec.name())
    }

    /// Blocks the route's host and path, if those are valid.
    fn add_invalid_route(&mut self, index: usize, text: &str, error: Error) {
        let name = match RouteSpec::parse_name(text).and_then(|spec| spec.matcher()) {
            Ok(mut matcher) => {
                matcher.schemes = Schemes::Both;
                let name = matcher.to_string();
                let route = Route { matcher, error: Some(error.to_string()), ..Route::default() };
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
