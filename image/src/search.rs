//! Searches a registry for repositories with Docker's v1 API, which Docker Hub and some others support.

use crate::pull::{PullError, PullOptions};
use crate::reference::DEFAULT_DOMAIN;
use crate::registries::{DOCKER_HUB, Endpoint};
use crate::registry::SearchResult;

/// The host of Docker Hub's search API.
const DOCKER_HUB_SEARCH: &str = "index.docker.io";

/// Searches a registry for repositories. Like an image name, the term may start with a registry host.
///
/// # Errors
/// See [`PullError`].
pub async fn search(term: &str, limit: u32, options: &PullOptions) -> Result<Vec<SearchResult>, PullError> {
    let (registry, query) = split_search_term(term);
    // The repository is a placeholder: only the registry's endpoints are needed.
    let placeholder_reference = format!("{registry}/library/any").parse().map_err(PullError::Name)?;
    let mut endpoints = options.registries.endpoints(&placeholder_reference).map_err(PullError::Registries)?;
    endpoints.retain(|endpoint| !endpoint.is_mirror);
    for Endpoint { host, repository, .. } in &mut endpoints {
        repository.clear();
        if host == DOCKER_HUB {
            *host = DOCKER_HUB_SEARCH.to_owned();
        }
    }
    options
        .repository_client_at(&placeholder_reference, endpoints)
        .await?
        .search(query, limit)
        .await
        .map_err(PullError::Registry)
}

/// Splits a search term into registry and query, by Docker's rule for registry prefixes.
fn split_search_term(term: &str) -> (&str, &str) {
    let (registry, query) = match term.split_once('/') {
        Some((first_segment, rest)) if first_segment.contains(['.', ':']) || first_segment == "localhost" => {
            (first_segment, rest)
        }
        _ => (DEFAULT_DOMAIN, term),
    };
    (registry, query.strip_prefix("library/").filter(|_| registry == DEFAULT_DOMAIN).unwrap_or(query))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_term_is_split_into_registry_and_query() {
        for (term, expected) in [
            ("nginx", ("docker.io", "nginx")),
            ("library/nginx", ("docker.io", "nginx")),
            ("someone/nginx", ("docker.io", "someone/nginx")),
            ("localhost/a/b", ("localhost", "a/b")),
            ("quay.io/a", ("quay.io", "a")),
        ] {
            assert_eq!(split_search_term(term), expected);
        }
    }
}
