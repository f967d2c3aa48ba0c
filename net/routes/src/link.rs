//! Links a route to the middlewares, Traefik services and authentication servers that it names.

use std::collections::HashMap;

use crate::declaration::{Backend, DeclaredRoute, Definition, HostHeader};
use crate::error::{Error, Result, bail, error};
use crate::names::{Names, Scopes};
use crate::{Declaration, Headers, Middleware, PageServer, Protocol, Route, Target, TaskTls, values};

/// The maximum number of middlewares of one route, including those in chains. It also ends a chain that contains itself.
const MIDDLEWARES_MAX: usize = 64;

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
    pub(crate) fn link(
        &self,
        service: &Declaration,
        declared_route: &DeclaredRoute,
        scopes: &mut Scopes<'_>,
    ) -> (Route, Vec<Error>) {
        let mut route = Route { middlewares: Vec::new(), ..declared_route.route.clone() };
        let mut middleware_chain = Chain { errors: declared_route.errors.clone(), ..Chain::default() };
        for name in &declared_route.entrypoint_middlewares {
            // A service must not replace an entrypoint's middleware with its own of the same name.
            let provider_suffix = if name.contains('@') || service.is_file() { "" } else { "@swarm" };
            self.expand(self.file, &[format!("{name}{provider_suffix}")], &mut middleware_chain, scopes);
        }
        self.add_steps(service, &declared_route.route.middlewares, &mut middleware_chain, scopes);
        self.expand(service, &declared_route.middlewares, &mut middleware_chain, scopes);
        match declared_route
            .backend_name
            .as_ref()
            .map(|name| self.backend(service, name, scopes))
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

    fn backend(&self, referring_service: &Declaration, name: &str, scopes: &mut Scopes<'_>) -> Result<Backend> {
        let (defining_service, backend) =
            self.backends.require(referring_service, self.file, |it| &it.backends, name, scopes)?;
        let mut backend = backend.clone();
        if let Some(host) = &backend.host {
            let Some(service) = self.service(defining_service, without_tasks(host), scopes)? else {
                bail!(
                    "the server {host} of the Traefik service {name:?} is not a swarm service: deploy it, or a service that \
                     forwards to it"
                );
            };
            backend.target.service_id.clone_from(&service.id);
        }
        Ok(backend)
    }

    fn expand(
        &self,
        referring_service: &Declaration,
        names: &[String],
        middleware_chain: &mut Chain,
        scopes: &mut Scopes<'_>,
    ) {
        for name in names {
            middleware_chain.count += 1;
            if middleware_chain.count > MIDDLEWARES_MAX {
                middleware_chain.errors.push(error!(
                    "the router has more than {MIDDLEWARES_MAX} middlewares: check for a chain that contains itself"
                ));
                return;
            }
            match self.middlewares.require(referring_service, self.file, |it| &it.middlewares, name, scopes) {
                Ok((owner, Definition::Steps(middlewares))) => {
                    self.add_steps(owner, middlewares, middleware_chain, scopes)
                }
                Ok((owner, Definition::Chain(names))) => self.expand(owner, names, middleware_chain, scopes),
                Err(error) => middleware_chain.errors.push(error),
            }
        }
    }

    fn add_steps(&self, owner: &Declaration, middlewares: &[Middleware], chain: &mut Chain, scopes: &mut Scopes<'_>) {
        for mut middleware in middlewares.iter().cloned() {
            chain.errors.extend(self.link_step(owner, &mut middleware, scopes).err());
            chain.steps.push(middleware);
        }
    }

    fn link_step(&self, owner: &Declaration, middleware: &mut Middleware, scopes: &mut Scopes<'_>) -> Result<()> {
        match middleware {
            Middleware::ForwardAuth(auth) => {
                auth.target = self.url_target(owner, &auth.url, auth.tls.as_ref(), scopes)?
            }
            Middleware::ErrorPages(pages) => {
                pages.target = match &pages.server {
                    PageServer::TraefikService(name) => Some(self.backend(owner, name, scopes)?.target),
                    // A missing error page service does not disable the route. `route ls` reports it.
                    PageServer::Url(url) => self.url_target(owner, url, None, scopes).ok().flatten(),
                };
            }
            _ => {}
        }
        Ok(())
    }

    /// The service that a host name means: the one with that alias in the own stack, or with that full name, or else with that alias.
    fn service(
        &self,
        referring_service: &Declaration,
        name: &str,
        scopes: &mut Scopes<'_>,
    ) -> Result<Option<&Declaration>> {
        let by_full_name = self.services.get(name).map(|service| (*service, &service.id));
        Ok(self.aliases.find(referring_service, name, by_full_name, scopes)?.map(|(service, _)| service))
    }

    /// Resolves a URL to the swarm service and port that it names; `None` for a server outside the swarm.
    fn url_target(
        &self,
        referring_service: &Declaration,
        url: &str,
        tls: Option<&TaskTls>,
        scopes: &mut Scopes<'_>,
    ) -> Result<Option<Target>> {
        let url = values::url(url)?;
        let name = without_tasks(&url.host);
        // A service may have its public DNS name as a network alias. An https URL with a dotted host refers to the public server, not to
        // that alias.
        if values::is_address(name) || (url.is_https && name.contains('.')) {
            return Ok(None);
        }
        match self.service(referring_service, name, scopes)? {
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
