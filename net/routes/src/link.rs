//! Links a route to the middlewares, Traefik services and authentication servers that it names.

use std::collections::{BTreeMap, HashMap};

use crate::declaration::{Backend, DeclaredRoute, Definition, HostHeader};
use crate::error::{Error, Result, bail, error};
use crate::{Declaration, Headers, Middleware, PageServer, Protocol, Route, Target, TaskTls, values};

/// The maximum number of middlewares of one route, including those in chains. It also ends a chain that contains itself.
const MIDDLEWARES_MAX: usize = 64;

/// The oldest definition of a name.
struct Defined<'a, T> {
    owner: &'a Declaration,
    value: &'a T,
    /// A service that defines the name differently.
    other: Option<&'a Declaration>,
}

/// Definitions by stack and name. Each is also under the stack `""`, for the whole swarm.
struct Names<'a, T> {
    kind: &'static str,
    defined: HashMap<&'a str, HashMap<&'a str, Defined<'a, T>>>,
}

impl<'a, T: PartialEq> Names<'a, T> {
    fn new<I: IntoIterator<Item = (&'a String, &'a T)>>(
        kind: &'static str,
        services: &[&'a Declaration],
        definitions: impl Fn(&'a Declaration) -> I,
    ) -> Self {
        let mut defined: HashMap<_, HashMap<_, _>> = HashMap::new();
        for &owner in services {
            for (name, value) in definitions(owner) {
                for stack in owner.stack.as_deref().into_iter().chain([""]) {
                    let first_definition = defined.entry(stack).or_default().entry(name.as_str()).or_insert(Defined {
                        owner,
                        value,
                        other: None,
                    });
                    if first_definition.other.is_none() && first_definition.value != value {
                        first_definition.other = Some(owner);
                    }
                }
            }
        }
        Self { kind, defined }
    }

    /// Looks up a name in the stack of `from`, then in the whole swarm.
    fn find(&self, from: &Declaration, name: &str) -> Result<Option<(&Declaration, &T)>> {
        let in_stack = |stack: &str| self.defined.get(stack)?.get(name);
        let Some(definition) = from.stack.as_deref().and_then(in_stack).or_else(|| in_stack("")) else {
            return Ok(None);
        };
        if let Some(other) = definition.other {
            bail!(
                "the {} {name:?} is ambiguous between the services {} and {}: use a unique name",
                self.kind,
                definition.owner.name,
                other.name
            );
        }
        Ok(Some((definition.owner, definition.value)))
    }
}

impl<T: PartialEq> Names<'_, Result<T>> {
    /// Returns a valid definition and its service, preferring the definitions of `from`. A reference to a label's definition never resolves
    /// to a file's, or the reverse.
    fn require<'s>(
        &'s self,
        from: &'s Declaration,
        file: &'s Declaration,
        definitions: fn(&Declaration) -> &BTreeMap<String, Result<T>>,
        reference: &str,
    ) -> Result<(&'s Declaration, &'s T)> {
        let (name, provider) =
            reference.split_once('@').unwrap_or((reference, if from.is_file() { "file" } else { "swarm" }));
        if provider == "file" {
            let Some(value) = definitions(file).get(name) else {
                bail!(
                    "no imported file defines the {} \"{}@file\": give its file to `skep route import`",
                    self.kind,
                    name.escape_debug()
                );
            };
            return Ok((file, value.as_ref().map_err(Error::clone)?));
        }
        let undefined_error =
            || error!("no service defines the {} {name:?}: deploy the service with its labels", self.kind);
        let (owner, value) = match definitions(from).get(name).filter(|_| !from.is_file()) {
            Some(value) => (from, value),
            None => self.find(from, name)?.ok_or_else(undefined_error)?,
        };
        Ok((owner, value.as_ref().map_err(|error| error.clone().context(format!("service {}", owner.name)))?))
    }
}

/// A route's middlewares so far.
#[derive(Default)]
struct Chain {
    steps: Vec<Middleware>,
    errors: Vec<Error>,
    count: usize,
}

/// The names that all services define.
pub(crate) struct Linker<'a> {
    file: &'a Declaration,
    services: HashMap<String, &'a Declaration>,
    aliases: Names<'a, String>,
    middlewares: Names<'a, Result<Definition>>,
    backends: Names<'a, Result<Backend>>,
}

impl<'a> Linker<'a> {
    pub(crate) fn new(services: &[&'a Declaration], file: &'a Declaration) -> Self {
        Self {
            file,
            services: services.iter().map(|service| (service.name.to_ascii_lowercase(), *service)).collect(),
            aliases: Names::new("host", services, |service| service.aliases.iter().map(|alias| (alias, &service.id))),
            middlewares: Names::new("middleware", services, |service| &service.middlewares),
            backends: Names::new("Traefik service", services, |service| &service.backends),
        }
    }

    /// The route with all its middlewares, or with none and all its errors. It keeps its target either way, since a service's tasks
    /// are replaced when it loses its last port.
    pub(crate) fn link(&self, service: &Declaration, declared: &DeclaredRoute) -> (Route, Vec<Error>) {
        let mut route = Route { middlewares: Vec::new(), ..declared.route.clone() };
        let mut chain = Chain { errors: declared.errors.clone(), ..Chain::default() };
        for name in &declared.entrypoint_middlewares {
            // A service must not replace an entrypoint's middleware with its own of the same name.
            let provider = if name.contains('@') || service.is_file() { "" } else { "@swarm" };
            self.expand(self.file, &[format!("{name}{provider}")], &mut chain);
        }
        self.add_steps(service, &declared.route.middlewares, &mut chain);
        self.expand(service, &declared.middlewares, &mut chain);
        match declared
            .backend_name
            .as_ref()
            .map(|name| self.backend(service, name))
            .or(declared.backend.clone().map(Ok))
        {
            Some(Ok(backend)) => {
                (route.target, route.sticky) = (Some(backend.target), backend.sticky);
                route.task_as_host = backend.host_header == HostHeader::Task;
                if let HostHeader::Fixed(host) = backend.host_header {
                    let request = vec![("host".to_owned(), host)];
                    chain.steps.push(Middleware::Headers(Headers { request, ..Headers::default() }));
                }
            }
            Some(Err(error)) => chain.errors.push(error),
            None => {}
        }
        route.error = route.error.or_else(|| Error::join(&chain.errors));
        if route.error.is_none() {
            route.middlewares = chain.steps;
        }
        (route, chain.errors)
    }

    fn backend(&self, from: &Declaration, name: &str) -> Result<Backend> {
        let (owner, backend) = self.backends.require(from, self.file, |it| &it.backends, name)?;
        let mut backend = backend.clone();
        if let Some(host) = &backend.host {
            let Some(service) = self.service(owner, without_tasks(host))? else {
                bail!(
                    "the server {host} of the Traefik service {name:?} is not a swarm service: deploy it, or a service that \
                     forwards to it"
                );
            };
            backend.target.service_id.clone_from(&service.id);
        }
        Ok(backend)
    }

    fn expand(&self, from: &Declaration, names: &[String], chain: &mut Chain) {
        for name in names {
            chain.count += 1;
            if chain.count > MIDDLEWARES_MAX {
                chain.errors.push(error!(
                    "the router has more than {MIDDLEWARES_MAX} middlewares: check for a chain that contains itself"
                ));
                return;
            }
            match self.middlewares.require(from, self.file, |it| &it.middlewares, name) {
                Ok((owner, Definition::Steps(steps))) => self.add_steps(owner, steps, chain),
                Ok((owner, Definition::Chain(names))) => self.expand(owner, names, chain),
                Err(error) => chain.errors.push(error),
            }
        }
    }

    fn add_steps(&self, owner: &Declaration, steps: &[Middleware], chain: &mut Chain) {
        for mut step in steps.iter().cloned() {
            chain.errors.extend(self.link_step(owner, &mut step).err());
            chain.steps.push(step);
        }
    }

    fn link_step(&self, owner: &Declaration, step: &mut Middleware) -> Result<()> {
        match step {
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

    fn service(&self, from: &Declaration, name: &str) -> Result<Option<&Declaration>> {
        match self.services.get(name) {
            Some(service) => Ok(Some(*service)),
            None => Ok(self.aliases.find(from, name)?.map(|(service, _)| service)),
        }
    }

    /// Resolves a URL to the swarm service and port that it names; `None` for a server outside the swarm.
    fn url_target(&self, from: &Declaration, url: &str, tls: Option<&TaskTls>) -> Result<Option<Target>> {
        let url = values::url(url)?;
        let name = without_tasks(&url.host);
        // A service may have its public name as an alias. With https, the public name is meant.
        if values::is_address(name) || (url.is_https && name.contains('.')) {
            return Ok(None);
        }
        match self.service(from, name)? {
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
