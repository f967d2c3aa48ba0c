//! The files in which the knowledge of the proxy's requests outlasts a restart. Without them, a failing route would look healthy again.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::error::chain_of;
use skep_common::files::{self, Durability};

/// The pages that have worked.
pub(super) const PAGES: &str = "proxy/pages.json";
/// The routes and the tasks whose requests fail.
pub(crate) const FAILURES: &str = "proxy/failures.json";

/// A missing or damaged file counts as empty, because the proxy must start anyway.
pub(crate) fn load<T: DeserializeOwned + Default>(data_root: &Path, file: &str) -> T {
    files::load(&data_root.join(file)).ok().flatten().unwrap_or_default()
}

/// Writes only a change, and only on a node that has run a proxy.
pub(crate) fn store(data_root: &Path, file: &str, content: &impl Serialize) {
    let path = data_root.join(file);
    if path.parent().is_some_and(Path::exists)
        && let Err(error) = files::store_if_changed(&path, content, Durability::Whole)
    {
        tracing::warn!(error = chain_of(&error), "cannot save what is known of the proxy's requests");
    }
}
