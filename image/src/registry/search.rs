//! Repository search, the only remaining part of Docker's v1 registry API.

use serde::Deserialize;

use super::{RegistryError, Repository, Transport};

const RESULTS_BYTES_MAX: usize = 4 << 20;

/// A repository in a search response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SearchResult {
    /// The repository's name within the registry.
    pub name: String,
    /// The repository's description, written by its owner.
    pub description: Option<String>,
    /// The number of stars.
    pub star_count: i64,
    /// Whether it is a Docker Official Image.
    pub is_official: bool,
    /// Whether it is a Docker Hub automated build (discontinued).
    pub is_automated: bool,
}

#[derive(Deserialize)]
struct SearchResponse {
    #[serde(default)]
    results: Vec<SearchResult>,
}

impl Repository {
    /// Searches for repositories that match `query`, in the registry's ranking order.
    pub(crate) async fn search(&self, query: &str, limit: u32) -> Result<Vec<SearchResult>, RegistryError> {
        let build_path = |transport: &Transport| {
            // URLs are relative to `/v2/`; search is under `/v1/`.
            let mut url = transport.api_url("../v1/search").ok();
            url.iter_mut().for_each(|url| {
                url.query_pairs_mut().append_pair("q", query).append_pair("n", &limit.to_string());
            });
            format!("../v1/search?{}", url.as_ref().and_then(reqwest::Url::query).unwrap_or_default())
        };
        let (transport, response) = self.get_with_failover(build_path, None).await?;
        let body = transport.read_body(response, "search result", RESULTS_BYTES_MAX).await?;
        let parse_error =
            |error: serde_json::Error| RegistryError::Broken { host: transport.host(), reason: error.to_string() };
        Ok(serde_json::from_slice::<SearchResponse>(&body).map_err(parse_error)?.results)
    }
}
