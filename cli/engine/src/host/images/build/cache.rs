//! The build cache in `system df` and `builder prune`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use skep_builder::{Cache, CacheRecord};
use skep_runtime::kernel::remove_with_mounts;

use super::from_builder;
use crate::docker::usage::BuildCache;
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::time::parse_time_arg;

/// The filters that a prune accepts.
const FILTERS: [&str; 11] =
    ["until", "unused-for", "id", "parent", "type", "description", "inuse", "shared", "private", "label", "label!"];

impl Engine {
    /// Removes the records of the build cache that the filters select. Returns their IDs and the bytes reclaimed.
    ///
    /// # Errors
    /// The caller is not root, or [`crate::ErrorKind::BadArgument`] for a filter that cannot be read.
    pub fn prune_builds(&self, filters: &Filters) -> Result<(Vec<String>, u64)> {
        self.require_root()?;
        let is_selected = read_prune_filters(filters, Timestamp::now())?;
        let runtime = self.runtime()?;
        let cache = Cache::new(&runtime);
        let mut records = cache.records().map_err(from_builder)?;
        records.retain(|record| is_selected(&describe(record), record.used));
        let reclaimed = cache.remove(&records).map_err(from_builder)?;
        runtime.remove_abandoned_build_steps()?;
        // The cache and the work directories of skep 0.3, which no build reads.
        for directory in ["build-cache/storage", "builds"] {
            remove_with_mounts(&self.roots().root.join(directory)).map_err(skep_runtime::Error::from)?;
        }
        Ok((records.into_iter().map(|record| record.id).collect(), reclaimed))
    }

    pub(crate) fn build_cache_usage(&self) -> Result<Vec<BuildCache>> {
        Ok(Cache::new(&self.runtime()?).records().map_err(from_builder)?.iter().map(describe).collect())
    }
}

fn describe(record: &CacheRecord) -> BuildCache {
    let (id, kind, size) = (record.id.clone(), record.kind().to_owned(), record.size.try_into().unwrap_or(i64::MAX));
    BuildCache { id, kind, size, shared: record.is_shared(), in_use: false }
}

/// Returns the test for a record and its time of use. No record has a parent, a description or labels.
fn read_prune_filters(filters: &Filters, now: Timestamp) -> Result<impl Fn(&BuildCache, Timestamp) -> bool> {
    filters.reject_unknown_keys(&FILTERS)?;
    let ages = ["until", "unused-for"].into_iter().flat_map(|key| filters.values(key));
    let cutoffs = ages.map(|text| parse_time_arg(text, now)).collect::<Result<Vec<_>>>()?;
    let (in_use, shared, private) = (filters.flag("inuse")?, filters.flag("shared")?, filters.flag("private")?);
    let ids = filters.names("id")?;
    Ok(move |record: &BuildCache, used: Timestamp| {
        cutoffs.iter().all(|cutoff| used <= *cutoff)
            && in_use != Some(true)
            && shared != Some(!record.shared)
            && private != Some(record.shared)
            && ids.has(&record.id)
            && filters.any_value_matches("type", |kind| kind == record.kind)
            && filters.any_value_matches("parent", str::is_empty)
            && filters.any_value_matches("description", str::is_empty)
            && filters.matches_label_filters(&BTreeMap::new())
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn build_prune_filters_select_records() {
        let second = |second| Timestamp::from_second(second).unwrap();
        let record = BuildCache { id: "a1b2".to_owned(), kind: "regular".to_owned(), ..BuildCache::default() };
        let matches = |key: &str, value: &str| {
            let mut filters = Filters::default();
            filters.add(key, value);
            read_prune_filters(&filters, second(20_000)).ok().map(|test| test(&record, second(10_000)))
        };
        for (key, value, expected) in [
            ("until", "1h", Some(true)),
            ("unused-for", "24h", Some(false)),
            ("until", "soon", None),
            ("id", "a1b2", Some(true)),
            ("id", "x7f3", Some(false)),
            ("type", "regular", Some(true)),
            ("type", "exec.cachemount", Some(false)),
            ("parent", "x", Some(false)),
            ("inuse", "true", Some(false)),
            ("private", "true", Some(true)),
            ("shared", "true", Some(false)),
            ("shared", "maybe", None),
            ("label", "a", Some(false)),
            ("label!", "a", Some(true)),
            ("mutable", "true", None),
        ] {
            assert_eq!(matches(key, value), expected, "{key}={value}");
        }
    }
}
