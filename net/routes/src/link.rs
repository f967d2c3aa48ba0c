//! Links a route to the middlewares, Traefik services and authentication servers that it names.

use std::collections::{BTreeMap, HashMap};

use crate::declaration::{Backend, DeclaredRoute, Definition, HostHeader};
use crate::error::{Error, Result, bail, error};
use crate::{Declaration, Headers, Middleware, PageServer, Protocol, Route, Target, TaskTls, values};

/// The maximum number of middlewares of one route, including those in chains. It also ends a chain that contains itself.
const MIDDLEWARES_MAX: usize = 64;

/// A named middleware, Traefik service or alias, together with the swarm service that defines it. If several swarm services define the same
/// name, this holds the oldest service's definition.
struct Defined<'a, T> {
    owner: &'a Declaration,
    value: &'a T,
    /// Another swarm service that has a conflicting definition with the same name, if there is one.
    other: Option<&'a Declaration>,
}

/// A lookup table of middlewares, Traefik services or aliases, keyed by stack name and then by their name. Every definition is also listed
/// under the empty stack name, for swarm-wide lookups.
struct Names<'a, T> {
    kind: &'static str,
    defined: HashMap<&'a str, HashMap<&'a str, Defined<'a, T>>>,
}

impl<'a, T: PartialEq> Names<'a, T> {
    fn new<I: IntoIterator<Item = (&'a String, &'a T)>>(
        definition_kind: &'static str,
        services: &[&'a Declaration],
        definitions_of: impl Fn(&'a Declaration) -> I,
    ) -> Self {
        let mut definitions_by_stack: HashMap<_, HashMap<_, _>> = HashMap::new();
        for &defining_service in services {
            for (name, value) in definitions_of(defining_service) {
                for stack in defining_service.stack.as_deref().into_iter().chain([""]) {
                    let first_definition = definitions_by_stack
                        .entry(stack)
                        .or_default()
                        .entry(name.as_str())
                        .or_insert(Defined { owner: defining_service, value, other: None });
                    if first_definition.other.is_none() && first_definition.value != value {
                        first_definition.other = Some(defining_service);
                    }
                }
            }
        }
        Self { kind: definition_kind, defined: definitions_by_stack }
    }

    /// Looks up a name in the stack of `referring_service`, then in the whole swarm.
    fn find(&self, referring_service: &Declaration, name: &str) -> Result<Option<(&Declaration, &T)>> {
        let find_in_stack = |stack: &str| self.defined.get(stack)?.get(name);
        let Some(definition) = referring_service.stack.as_deref().and_then(find_in_stack).or_else(|| find_in_stack(""))
        else {
            return Ok(None);
        };
        if let Some(conflicting_service) = definition.other {
            bail!(
                "the {} {name:?} is ambiguous between the services {} and {}: use a unique name",
                self.kind,
                definition.owner.name,
                conflicting_service.name
            );
        }
        Ok(Some((definition.owner, definition.value)))
    }
}

impl<T: PartialEq> Names<'_, Result<T>> {
    /// Resolves `reference` to a middleware or Traefik service and the service that defines it, preferring `referring_service`. Fails if
    /// the definition is missing or invalid. Names from imported files (`@file`) and names from service labels are separate namespaces.
    fn require<'s>(
        &'s self,
        referring_service: &'s Declaration,
        file_provider: &'s Declaration,
        definitions_of: fn(&Declaration) -> &BTreeMap<String, Result<T>>,
        reference: &str,
    ) -> Result<(&'s Declaration, &'s T)> {
        let (name, provider) = reference
            .split_once('@')
            .unwrap_or((reference, if referring_service.is_file() { "file" } else { "swarm" }));
        if provider == "file" {
            let Some(value) = definitions_of(file_provider).get(name) else {
                bail!(
                    "no imported file defines the {} \"{}@file\": give its file to `skep route import`",
                    self.kind,
                    name.escape_debug()
                );
            };
            return Ok((file_provider, value.as_ref().map_err(Error::clone)?));
        }
        let undefined_error =
            || error!("no service defines the {} {name:?}: deploy the service with its labels", self.kind);
        let (defining_service, value) =
            match definitions_of(referring_service).get(name).filter(|_| !referring_service.is_file()) {
                Some(value) => (referring_service, value),
                None => self.find(referring_service, name)?.ok_or_else(undefined_error)?,
            };
        Ok((
            defining_service,
            value.as_ref().map_err(|error| error.clone().context(format!("service {}", defining_service.name)))?,
        ))
    }
}

/// A route's middlewares so far.
#[derive(Default)]
struct Chain {
    steps: Vec<Middleware>,
    errors: Vec<Error>,
    count: usize,
}

/// Resolves the names that a route refers to, using an index of the middlewares, Traefik services and aliases that all swarm services
/// define.
pub(crate) struct Linker<'a> {
    file: &'a Declaration,
    services: HashMap<String, &'a Declaration>,
    aliases: Names<'a, String>,
    middlewares: Names<'a, Result<Definition>>,
    backends: Names<'a, Result<Backend>>,
}

impl<'a> Linker<'a> {
    pub(crate) fn new(services: &[&'a Declaration], file_provider: &'a Declaration) -> Self {
        Self {
            file: file_provider,
            services: services.iter().map(|service| (service.name.to_ascii_lowercase(), *service)).collect(),
            aliases: Names::new("host", services, |service| service.aliases.iter().map(|alias| (alias, &service.id))),
            middlewares: Names::new("middleware", services, |service| &service.middlewares),
            backends: Names::new("Traefik service", services, |service| &service.backends),
        }
    }

    /// Resolves the route's references and returns the route with its middlewares. On failure, returns the route without middlewares, along
    /// with all errors. The route keeps its target port even then, because removing a service's last route port would replace its tasks.
    pub(crate) fn link(&self, service: &Declaration, declared_route: &DeclaredRoute) -> (Route, Vec<Error>) {
        let mut route = Route { middlewares: Vec::new(), ..declared_route.route.clone() };
        let mut middleware_chain = Chain { errors: declared_route.errors.clone(), ..Chain::default() };
        for name in &declared_route.entrypoint_middlewares {
            // A service must not replace an entrypoint's middleware with its own of the same name.
            let provider_suffix = if name.contains('@') || service.is_file() { "" } else { "@swarm" };
            self.expand(self.file, &[format!("{name}{provider_suffix}")], &mut middleware_chain);
        }
        self.add_steps(service, &declared_route.route.middlewares, &mut middleware_chain);
        self.expand(service, &declared_route.middlewares, &mut middleware_chain);
        match declared_route
            .backend_name
            .as_ref()
            .map(|name| self.backend(service, name))
            .or(declared_route.backend.clone().map(Ok))
        {
            Some(Ok(backend)) => {
                (route.target, route.sticky) = (Some(backend.target), backend.sticky);
                route.task_as_host = backend.host_header == HostHeader::Task;
                if let HostHeader::Fixed(host) = backend.host_header {
                    let request = vec![("host".to_owned(), host)];
                    middleware_chain.steps.push(Middleware::Headers(Headers { request, ..Headers::default() }));
                }
            }
            Some(Err(error)) => middleware_chain.errors.push(error),
            None => {}
        }
        route.error = route.error.or_else(|| Error::join(&middleware_chain.errors));
        if route.error.is_none() {
            route.middlewares = middleware_chain.steps;
        }
        (route, middleware_chain.errors)
    }

    fn backend(&self, referring_service: &Declaration, name: &str) -> Result<Backend> {
        let (defining_service, backend) =
            self.backends.require(referring_service, self.file, |it| &it.backends, name)?;
        let mut backend = backend.clone();
        if let Some(host) = &backend.host {
            let Some(service) = self.service(defining_service, without_tasks(host))? else {
                bail!(
                    "the server {host} of the Traefik service {name:?} is not a swarm service: deploy it, or a service that \
                     forwards to it"
                );
            };
            backend.target.service_id.clone_from(&service.id);
        }
        Ok(backend)
    }

    fn expand(&self, referring_service: &Declaration, names: &[String], middleware_chain: &mut Chain) {
        for name in names {
            middleware_chain.count += 1;
            if middleware_chain.count > MIDDLEWARES_MAX {
                middleware_chain.errors.push(error!(
                    "the router has more than {MIDDLEWARES_MAX} middlewares: check for a chain that contains itself"
                ));
                return;
            }
            match self.middlewares.require(referring_service, self.file, |it| &it.middlewares, name) {
                Ok((owner, Definition::Steps(middlewares))) => self.add_steps(owner, middlewares, middleware_chain),
                Ok((owner, Definition::Chain(names))) => self.expand(owner, names, middleware_chain),
                Err(error) => middleware_chain.errors.push(error),
            }
        }
    }

    fn add_steps(&self, owner: &Declaration, middlewares: &[Middleware], chain: &mut Chain) {
        for mut middleware in middlewares.iter().cloned() {
            chain.errors.extend(self.link_step(owner, &mut middleware).err());
            chain.steps.push(middleware);
        }
    }

    fn link_step(&self, owner: &Declaration, middleware: &mut Middleware) -> Result<()> {
        match middleware {
            Middleware::ForwardAuth(auth) => auth.target = self.url_target(owner, &auth.url, auth.tls.as_ref())?,
            Middleware::ErrorPages(pages) => {
                pages.target = match &pages.server {
                    PageServer::TraefikService(name) => Some(self.backend(owner, name)?.target),
                    // A missing error page service does not disable the route. `route ls` reports it.
                    PageServer::Url(url) => self.url_target(owner, url, None).ok().flatten(),
                };
            }
            _ => {}
        }
        Ok(())
    }

    fn service(&self, referring_service: &Declaration, name: &str) -> Result<Option<&Declaration>> {
        match self.services.get(name) {
            Some(service) => Ok(Some(*service)),
            None => Ok(self.aliases.find(referring_service, name)?.map(|(service, _)| service)),
        }
    }

    /// Resolves a URL to the swarm service and port that it names; `None` for a server outside the swarm.
    fn url_target(&self, referring_service: &Declaration, url: &str, tls: Option<&TaskTls>) -> Result<Option<Target>> {
        let url = values::url(url)?;
        let name = without_tasks(&url.host);
        // A service may have its public DNS name as a network alias. An https URL with a dotted host refers to the public server, not to
        // that alias.
        if values::is_address(name) || (url.is_https && name.contains('.')) {
            return Ok(None);
        }
        match self.service(referring_service, name)? {
            Some(_) if url.is_https && tls.is_none() => {
                bail!("the proxy cannot verify the TLS certificate of the forward-auth service {name}: use http://")
            }
            Some(service) => {
                let tls = tls.filter(|_| url.is_https).cloned();
                Ok(Some(Target { service_id: service.id.clone(), port: url.port, protocol: Protocol::Http, tls }))
            }
            None if name.contains('.') => Ok(None),
            None => bail!(
                "the forward-auth service {name:?} does not exist: deploy it, or name a server outside the swarm by its \
                 full domain name or IP address"
            ),
        }
    }
}

/// `tasks.NAME` names the same service as `NAME`.
fn without_tasks(host: &str) -> &str {
    host.strip_prefix("tasks.").filter(|name| !name.contains('.')).unwrap_or(host)
}
