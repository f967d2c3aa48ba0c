//! Finds routes by host and path prefix. The cost does not grow with their number, except for those with regular expressions.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use skep_routes::HostMatch;

use crate::route::CompiledRoute;

#[derive(Default)]
pub(crate) struct HostIndex {
    exact: HashMap<String, PathIndex>,
    wildcards: HashMap<String, PathIndex>,
    others: PathIndex,
}

/// The routes of one host, by path prefix.
#[derive(Default)]
struct PathIndex {
    lengths: BTreeSet<usize>,
    routes: HashMap<String, Vec<Arc<CompiledRoute>>>,
}

impl HostIndex {
    pub(crate) fn insert(&mut self, prefix: &str, route: &Arc<CompiledRoute>) {
        let index = match &route.matcher.host {
            HostMatch::Exact(host) => self.exact.entry(host.clone()).or_default(),
            HostMatch::Wildcard(domain) => self.wildcards.entry(domain.clone()).or_default(),
            HostMatch::Any | HostMatch::Regex(_) => &mut self.others,
        };
        index.lengths.insert(prefix.len());
        index.routes.entry(prefix.to_owned()).or_default().push(route.clone());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.wildcards.is_empty() && self.others.routes.is_empty()
    }

    /// The routes with this host or a host pattern, and a prefix of this path.
    pub(crate) fn candidates<'a>(&'a self, host: &str, path: &str) -> impl Iterator<Item = &'a Arc<CompiledRoute>> {
        let wildcard_index = host.split_once('.').and_then(|(_, domain)| self.wildcards.get(domain));
        let path_indexes = [self.exact.get(host), wildcard_index, Some(&self.others)].into_iter().flatten();
        path_indexes
            .flat_map(move |path_index| {
                path_index.lengths.iter().filter_map(move |length| path_index.routes.get(path.get(..*length)?))
            })
            .flatten()
    }
}
