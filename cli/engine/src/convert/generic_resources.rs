//! Generic resources (those other than CPU and memory): converts between Docker's list and the swarm's counts and
//! names.

use std::collections::BTreeMap;

use skep_cluster_api::{ResourceUnits, Resources};

use crate::docker::service::{DiscreteResource, GenericResource, NamedResource};
use crate::error::{Error, Result};

/// Converts to Docker's list, with one entry per named unit; `None` if there are no resources.
pub(crate) fn to_docker_generic_resources(resources: &Resources) -> Option<Vec<GenericResource>> {
    let to_named_entry = |resource_kind: &String, name: &String| GenericResource {
        named_resource_spec: Some(NamedResource { kind: Some(resource_kind.clone()), value: Some(name.clone()) }),
        ..GenericResource::default()
    };
    let to_discrete_entry = |(resource_kind, count): (&String, &i64)| GenericResource {
        discrete_resource_spec: Some(DiscreteResource { kind: Some(resource_kind.clone()), value: Some(*count) }),
        ..GenericResource::default()
    };
    let named_entries = resources
        .named
        .iter()
        .flat_map(|(resource_kind, units)| units.names.iter().map(move |name| to_named_entry(resource_kind, name)));
    let entries: Vec<_> = named_entries.chain(resources.generic.iter().map(to_discrete_entry)).collect();
    (!entries.is_empty()).then_some(entries)
}

/// Parses a service's generic resource reservations into a count per resource kind.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for a named unit: the scheduler chooses the units.
pub(crate) fn parse_reservations(reservations: &[GenericResource]) -> Result<BTreeMap<String, i64>> {
    let Resources { generic, named: named_resources, .. } = parse_advertised_resources(reservations)?;
    match named_resources.first_key_value() {
        Some((kind, units)) => Err(Error::bad_argument(format!(
            "invalid generic-resource request {kind}={}, Named Generic Resources is not supported for service create or \
             update",
            units.names.join(",")
        ))),
        None => Ok(generic),
    }
}

/// Parses the generic resources that a node advertises.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if a resource kind has no name or is both counted and named, or if a unit or count is given twice.
pub(crate) fn parse_advertised_resources(advertised_resources: &[GenericResource]) -> Result<Resources> {
    let mut resources = Resources::default();
    for GenericResource { named_resource_spec, discrete_resource_spec } in advertised_resources {
        if let Some(NamedResource { kind: resource_kind, value }) = named_resource_spec {
            let (resource_kind, name) =
                (parse_resource_kind(resource_kind.as_deref())?, value.clone().unwrap_or_default());
            let ResourceUnits { names } = resources.named.entry(resource_kind.clone()).or_default();
            if name.is_empty() || names.contains(&name) {
                return Err(Error::bad_argument(format!(
                    "invalid generic resource {resource_kind}={name}: each unit needs a unique, non-empty name"
                )));
            }
            names.push(name);
        }
        if let Some(DiscreteResource { kind: resource_kind, value }) = discrete_resource_spec {
            let (resource_kind, count) = (parse_resource_kind(resource_kind.as_deref())?, value.unwrap_or_default());
            if count < 1 || resources.generic.insert(resource_kind.clone(), count).is_some() {
                return Err(Error::bad_argument(format!(
                    "invalid generic resource {resource_kind}={count}: the count must be given only once, and be at least 1"
                )));
            }
        }
    }
    match resources.generic.keys().find(|resource_kind| resources.named.contains_key(*resource_kind)) {
        Some(resource_kind) => Err(Error::bad_argument(format!(
            "invalid generic resource {resource_kind}: mixed discrete and named resources"
        ))),
        None => Ok(resources),
    }
}

/// Validates a resource kind, which becomes part of an environment variable's name.
pub(crate) fn parse_resource_kind(resource_kind: Option<&str>) -> Result<String> {
    let resource_kind = resource_kind.unwrap_or_default();
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match !resource_kind.is_empty() && resource_kind.chars().all(is_name_char) {
        true => Ok(resource_kind.to_owned()),
        false => Err(Error::bad_argument(format!(
            "invalid generic resource {resource_kind:?}: its kind may have letters, digits and -_."
        ))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn named(kind: &str, name: &str) -> GenericResource {
        let unit = NamedResource { kind: Some(kind.to_owned()), value: Some(name.to_owned()) };
        GenericResource { named_resource_spec: Some(unit), ..GenericResource::default() }
    }

    fn counted(kind: &str, count: i64) -> GenericResource {
        let units = DiscreteResource { kind: Some(kind.to_owned()), value: Some(count) };
        GenericResource { discrete_resource_spec: Some(units), ..GenericResource::default() }
    }

    #[test]
    fn advertised_generic_resources_round_trip() {
        let advertised = vec![named("GPU", "a"), named("GPU", "b"), counted("SSD", 2)];
        assert_eq!(to_docker_generic_resources(&parse_advertised_resources(&advertised).unwrap()), Some(advertised));
        assert_eq!(to_docker_generic_resources(&Resources::default()), None);
    }

    #[test]
    fn invalid_generic_resources_are_rejected() {
        for (resources, expected) in [
            (vec![named("GPU", "a"), named("GPU", "a")], "a unique, non-empty name"),
            (vec![named("GPU", "a"), counted("GPU", 1)], "mixed"),
            (vec![counted("SSD", 0)], "at least 1"),
            (vec![counted("a b", 1)], "its kind may have"),
        ] {
            assert!(parse_advertised_resources(&resources).unwrap_err().to_string().contains(expected), "{expected}");
        }
        assert!(parse_reservations(&[named("GPU", "a")]).unwrap_err().to_string().contains("not supported"));
        assert_eq!(parse_reservations(&[counted("GPU", 2)]).unwrap()["GPU"], 2);
    }
}
