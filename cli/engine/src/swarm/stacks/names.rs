//! The network aliases of a stack's services: their own names from the Compose file, and the names that `links` give
//! them. No I/O.

use skep_cluster_model::PREDEFINED_NETWORKS;
use skep_compose::model::Service;
use skep_compose::{Project, Warning};

/// The aliases of a service on a network. A link alias is visible to the whole network, so it is added only if it names
/// no other service.
pub(super) fn service_aliases_on_network(project: &Project, service_key: &str, network: &str) -> Vec<String> {
    let service = project.services.get(service_key).filter(|service| service.networks.contains_key(network));
    let Some(service) = service else { return Vec::new() };
    let mut names = aliases_without_links(service_key, service, network);
    let services_on_network = project.services.values().filter(|other| other.networks.contains_key(network));
    for (_, name) in
        services_on_network.flat_map(parse_service_links).filter(|(linked_service, _)| *linked_service == service_key)
    {
        if !contains_name(&names, name) && !is_alias_taken(project, service_key, network, name) {
            names.push(name.to_owned());
        }
    }
    names
}

/// Warns about each Compose `links` entry whose name will not resolve to the linked service.
pub(super) fn warn_unresolvable_links(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) {
    let is_user_defined = |network: &str| {
        let definition = project.networks.get(network);
        definition.is_some_and(|network| !PREDEFINED_NETWORKS.contains(&network.name.as_str()))
    };
    for (linked_service, name) in parse_service_links(service) {
        let mut networks = service.networks.keys().filter(|network| is_user_defined(network));
        if !networks.any(|network| contains_name(&service_aliases_on_network(project, linked_service, network), name)) {
            let message = format!(
                "not in a swarm: no network of both can have {name:?} for {linked_service} alone: use an alias there"
            );
            warnings.push(project.warning(&["services", service_key, "links"], message));
        }
    }
}

/// A service's aliases, excluding those from links.
pub(super) fn aliases_without_links(service_key: &str, service: &Service, network: &str) -> Vec<String> {
    let attachment = service.networks.get(network).and_then(Option::as_ref);
    let mut names = attachment.map(|attachment| attachment.aliases.clone()).unwrap_or_default();
    for name in [Some(service_key), service.container_name.as_deref()].into_iter().flatten() {
        if !contains_name(&names, name) {
            names.push(name.to_owned());
        }
    }
    names
}

/// The services that a service links to, with their aliases.
pub(super) fn parse_service_links(service: &Service) -> impl Iterator<Item = (&str, &str)> {
    service.links.iter().map(|text| text.split_once(':').unwrap_or((text, text)))
}

fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|existing_name| existing_name == name)
}

/// Whether another service uses this name on the network.
fn is_alias_taken(project: &Project, key: &str, network: &str, name: &str) -> bool {
    let mut services_on_network = project.services.iter().filter(|(_, service)| service.networks.contains_key(network));
    services_on_network.any(|(other_key, service)| {
        let has_alias = other_key != key && contains_name(&aliases_without_links(other_key, service, network), name);
        has_alias || parse_service_links(service).any(|(linked_service, alias)| alias == name && linked_service != key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    const FILE: &str = "services:\n  web:\n    image: a\n    container_name: site\n    links: [\"db:mysql\", api]\n  \
                        api:\n    image: a\n    networks: {default: {aliases: [rest]}}\n  db: {image: b}\n";

    fn warned(project: &Project) -> Vec<String> {
        let mut warnings = Vec::new();
        warn_unresolvable_links(project, "web", &project.services["web"], &mut warnings);
        warnings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn stack_container_names_and_links_become_network_aliases() {
        let project = project(FILE);
        let names = |key: &str| service_aliases_on_network(&project, key, "default");
        assert_eq!(names("web"), ["web", "site"]);
        assert_eq!(names("api"), ["rest", "api"]);
        assert_eq!(names("db"), ["db", "mysql"]);
        assert!(warned(&project).is_empty());
    }

    #[test]
    fn ambiguous_or_unreachable_link_alias_is_dropped_with_warning() {
        let expected = "/p/compose.yaml:5: services.web.links: not in a swarm: no network of both can have \"mysql\"";
        for (text, replaced) in [
            ("aliases: [rest]", "aliases: [mysql]"),
            ("db: {image: b}", "db: {image: b, networks: [back]}\nnetworks: {back: }"),
            ("db: {image: b}", "db: {image: b}\n  old: {image: b}\n  other: {image: a, links: [\"old:mysql\"]}"),
            ("db: {image: b}", "db: {image: b, network_mode: host}"),
        ] {
            let project = project(&FILE.replace(text, replaced));
            let warnings = warned(&project);
            assert!(warnings.len() == 1 && warnings[0].starts_with(expected), "{replaced}: {warnings:?}");
            assert!(!contains_name(&service_aliases_on_network(&project, "db", "default"), "mysql"), "{replaced}");
        }
    }
}
