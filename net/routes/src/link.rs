//! Links a route to the middlewares, Traefik services and authentication servers that it names.

use std::collections::{BTreeMap, HashMap};

use crate::declaration::{Backend, DeclaredRoute, Definition};
use crate::error::{Result, bail, error};
use crate::{Declaration, Middleware, Protocol, Route, Target, values};

/// For one route, chains included. It also ends a chain that contains itself.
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
                    let first = defined.entry(stack).or_default().entry(name.as_str()).or_insert(Defined {
                        owner,
                        value,
                        other: None,
                    });
                    if first.other.is_none() && first.value != value {
                        first.other = Some(owner);
                    }
                }
            }
        }
        Self { kind, defined }
    }

    /// Looks in the stack of `from`, then in the swarm.
    fn find(&self, from: &Declaration, name: &str) -> Result<Option<(&Declaration, &T)>> {
        let in_stack = |stack: &str| self.defined.get(stack)?.get(name);
        let Some(found) = from.stack.as_deref().and_then(in_stack).or_else(|| in_stack("")) else { return Ok(None) };
        if let Some(other) = found.other {
            bail!(
                "the {} {name:?} is ambiguous between the services {} and {}: use a unique name",
                self.kind,
                found.owner.name,
                other.name
            );
        }
        Ok(Some((found.owner, found.value)))
    }
}

impl<T: PartialEq> Names<'_, Result<T>> {
    /// A valid definition and its service. Those in `own` come first.
    fn require<'s>(
        &'s self,
        from: &'s Declaration,
        own: &'s BTreeMap<String, Result<T>>,
        name: &str,
    ) -> Result<(&'s Declaration, &'s T)> {
        let missing = || error!("no service defines the {} {name:?}: deploy the service with its labels", self.kind);
        let (owner, value) = match own.get(name) {
            Some(value) => (from, value),
            None => self.find(from, name)?.ok_or_else(missing)?,
        };
        Ok((owner, value.as_ref().map_err(|error| error.clone().context(format!("service {}", owner.name)))?))
    }
}

/// The names that all services define.
pub(crate) struct Linker<'a> {
    services: HashMap<String, &'a Declaration>,
    aliases: Names<'a, String>,
    middlewares: Names<'a, Result<Definition>>,
    backends: Names<'a, Result<Backend>>,
}

impl<'a> Linker<'a> {
    pub(crate) fn new(services: &[&'a Declaration]) -> Self {
        Self {
            services: services.iter().map(|service| (service.name.to_ascii_lowercase(), *service)).collect(),
            aliases: Names::new("forward-auth host", services, |service| {
                service.aliases.iter().map(|alias| (alias, &service.id))
            }),
            middlewares: Names::new("middleware", services, |service| &service.middlewares),
            backends: Names::new("Traefik service", services, |service| &service.backends),
        }
    }

    /// The route with all its middlewares, or with an error and none. It keeps its target either way, since a service's tasks are
    /// replaced when it loses its last port.
    pub(crate) fn link(&self, service: &Declaration, declared: &DeclaredRoute) -> Route {
        let mut route = Route { middlewares: Vec::new(), ..declared.route.clone() };
        let linked = self.set_backend(service, declared, &mut route).and_then(|()| {
            let mut steps = self.link_steps(service, &declared.route.middlewares)?;
            steps.extend(self.expand(service, &declared.middlewares, &mut 0)?);
            Ok(steps)
        });
        match linked {
            _ if route.error.is_some() => {}
            Ok(steps) => route.middlewares = steps,
            Err(error) => route.error = Some(error.0),
        }
        route
    }

    fn set_backend(&self, service: &Declaration, declared: &DeclaredRoute, route: &mut Route) -> Result<()> {
        if let Some(name) = &declared.backend {
            let (_, backend) = self.backends.require(service, &service.backends, name)?;
            route.target = Some(backend.target.clone());
            route.sticky = backend.sticky.clone();
        }
        Ok(())
    }

    fn expand(&self, from: &Declaration, names: &[String], count: &mut usize) -> Result<Vec<Middleware>> {
        let mut steps = Vec::new();
        for name in names {
            *count += 1;
            if *count > MIDDLEWARES_MAX {
                bail!(
                    "the router has more than {MIDDLEWARES_MAX} middlewares at {name:?}: check for a chain that contains itself"
                );
            }
            steps.extend(match self.middlewares.require(from, &from.middlewares, name)? {
                (owner, Definition::Steps(steps)) => self.link_steps(owner, steps)?,
                (owner, Definition::Chain(names)) => self.expand(owner, names, count)?,
            });
        }
        Ok(steps)
    }

    fn link_steps(&self, owner: &Declaration, steps: &[Middleware]) -> Result<Vec<Middleware>> {
        let mut steps = steps.to_vec();
        for step in &mut steps {
            if let Middleware::ForwardAuth(auth) = step {
                auth.target = self.auth_target(owner, &auth.url)?;
            }
        }
        Ok(steps)
    }

    /// `None` for a server outside the swarm.
    fn auth_target(&self, from: &Declaration, url: &str) -> Result<Option<Target>> {
        let url = values::url(url)?;
        let name = url.host.strip_prefix("tasks.").filter(|name| !name.contains('.')).unwrap_or(&url.host);
        // A service may have its public name as an alias. With https, the public name is meant.
        if values::is_address(name) || (url.is_https && name.contains('.')) {
            return Ok(None);
        }
        let service = match self.services.get(name) {
            Some(service) => Some(*service),
            None => self.aliases.find(from, name)?.map(|(service, _)| service),
        };
        match service {
            Some(_) if url.is_https => {
                bail!("the proxy does not speak TLS to tasks: use http:// for the forward-auth service {name}")
            }
            Some(service) => {
                Ok(Some(Target { service_id: service.id.clone(), port: url.port, protocol: Protocol::Http }))
            }
            None if name.contains('.') => Ok(None),
            None => bail!(
                "the forward-auth service {name:?} does not exist: deploy it, or name a server outside the swarm by its \
                 full domain name or IP address"
            ),
        }
    }
}
