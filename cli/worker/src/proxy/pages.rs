//! The file in which the proxy's known pages outlast its restart. Without them, a route that answers 4xx would look healthy again.

use std::path::{Path, PathBuf};

use skep_base::error::chain_of;
use skep_common::files::{self, Durability};
use skep_proxy::SavedPages;

fn path(data_root: &Path) -> PathBuf {
    data_root.join("proxy/pages.json")
}

/// A missing or damaged file counts as empty, because the proxy must start anyway.
pub(super) fn load(data_root: &Path) -> SavedPages {
    files::load(&path(data_root)).ok().flatten().unwrap_or_default()
}

/// An idle proxy causes no write.
pub(super) fn store(data_root: &Path, pages: &SavedPages) {
    if let Err(error) = files::store_if_changed(&path(data_root), pages, Durability::Whole) {
        tracing::warn!(error = chain_of(&error), "cannot save the proxy's known pages");
    }
}
