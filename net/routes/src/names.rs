//! Looks up the short names of middlewares, Traefik services and hosts.
//!
//! A name means the object of the own stack, if that has one. Otherwise it means the object of the stack in which it was found before, and
//! only a new name is searched in the whole swarm.

use std::collections::{BTreeMap, HashMap};

use crate::error::{Error, Result, bail, error};
use crate::{Bindings, Declaration};

/// The stacks in which the names of one service's routes are found.
pub(crate) struct Scopes<'a> {
    pub bound: Option<&'a Bindings>,
    /// Has an empty value for a name that is not found.
    pub used: Bindings,
}

impl Declaration {
    /// The service's stack. A service outside a stack is a scope of its own.
    fn scope(&self) -> &str {
        self.stack.as_deref().unwrap_or(&self.name)
    }
}

/// A named middleware, Traefik service or alias, together with the swarm service that defines it. If several swarm services define the same
/// name, this holds the oldest service's definition.
struct Defined<'a, T> {
    owner: &'a Declaration,
    value: &'a T,
    /// Another swarm service that has a conflicting definition with the same name, if there is one.
    other: Option<&'a Declaration>,
}

/// A lookup table of middlewares, Traefik services or aliases, keyed by scope and then by their name. Every definition is also listed
/// under the empty scope, for swarm-wide lookups.
pub(crate) struct Names<'a, T> {
    kind: &'static str,
    defined: HashMap<&'a str, HashMap<&'a str, Defined<'a, T>>>,
}

impl<'a, T: PartialEq> Names<'a, T> {
    pub(crate) fn new<I: IntoIterator<Item = (&'a String, &'a T)>>(
        kind: &'static str,
        services: &[&'a Declaration],
        definitions_of: impl Fn(&'a Declaration) -> I,
    ) -> Self {
        let mut defined: HashMap<_, HashMap<_, _>> = HashMap::new();
        for &owner in services {
            for (name, value) in definitions_of(owner) {
                for scope in [owner.scope(), ""] {
                    let names = defined.entry(scope).or_default();
                    let first = names.entry(name.as_str()).or_insert(Defined { owner, value, other: None });
                    if first.other.is_none() && first.value != value {
                        first.other = Some(owner);
                    }
                }
            }
        }
        Self { kind, defined }
    }

    fn find_in(&self, scope: &str, name: &str) -> Result<Option<(&'a Declaration, &'a T)>> {
        let Some(definition) = self.defined.get(scope).and_then(|names| names.get(name)) else { return Ok(None) };
        if let Some(other) = definition.other {
            let (kind, owner, other) = (self.kind, &definition.owner.name, &other.name);
            bail!("the {kind} {name:?} is ambiguous between the services {owner} and {other}: use a unique name");
        }
        Ok(Some((definition.owner, definition.value)))
    }

    /// Looks up a name for `user`. `exact` is an object that the name means beyond doubt, unless the own stack has another.
    pub(crate) fn find<'s>(
        &'s self,
        user: &Declaration,
        name: &str,
        exact: Option<(&'s Declaration, &'s T)>,
        scopes: &mut Scopes<'_>,
    ) -> Result<Option<(&'s Declaration, &'s T)>> {
        let key = format!("{} {name} of {}", self.kind, user.scope());
        let bound = scopes.bound.and_then(|bindings| bindings.get(&key)).filter(|scope| !scope.is_empty());
        let scope = scopes.used.entry(key).or_default();
        *scope = bound.cloned().unwrap_or_default();
        let exact = exact.filter(|(owner, _)| bound.is_none_or(|bound| owner.scope() == bound));
        let found = match exact.filter(|(owner, _)| owner.scope() == user.scope()) {
            None => self.find_in(user.scope(), name)?.or(exact),
            own => own,
        };
        let found = if found.is_some() { found } else { self.find_in(scope, name)? };
        match (found, bound) {
            (Some((owner, _)), _) => owner.scope().clone_into(scope),
            (None, Some(bound)) => bail!(
                "the {} {name:?} of {bound} does not exist any more: deploy it again, use another name, or run `skep route \
                 accept` to look for it in other stacks",
                self.kind
            ),
            (None, None) => {}
        }
        Ok(found)
    }
}

impl<T: PartialEq> Names<'_, Result<T>> {
    /// Resolves `reference` to a middleware or Traefik service and the service that defines it, preferring `user`. Fails if the definition
    /// is missing or invalid. Names from imported files (`@file`) and names from service labels are separate namespaces.
    pub(crate) fn require<'s>(
        &'s self,
        user: &'s Declaration,
        file_provider: &'s Declaration,
        definitions_of: fn(&Declaration) -> &BTreeMap<String, Result<T>>,
        reference: &str,
        scopes: &mut Scopes<'_>,
    ) -> Result<(&'s Declaration, &'s T)> {
        let (name, provider) =
            reference.split_once('@').unwrap_or((reference, if user.is_file() { "file" } else { "swarm" }));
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
        let own = definitions_of(user).get(name).filter(|_| !user.is_file()).map(|value| (user, value));
        let (owner, value) = self.find(user, name, own, scopes)?.ok_or_else(undefined_error)?;
        Ok((owner, value.as_ref().map_err(|error| error.clone().context(format!("service {}", owner.name)))?))
    }
}
