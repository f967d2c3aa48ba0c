//! Accepts both hyphens and underscores in the keys of `x-skep`, by renaming them to the model's spelling before files are merged.

use super::KEY;
use crate::location::{Error, Result};
use crate::node::{Entry, Map, Node, Value};

/// The canonical spellings (hyphen or underscore) of the multi-word `x-skep` keys. `stack config` prints these spellings.
/// Unknown keys are not normalized, so that error messages quote what the user wrote.
const KEYS: &[&str] = &[
    "anti_affinity",
    "endpoint_balance",
    "endpoint_idle_timeout",
    "max_unavailable",
    "on_change",
    "post_hook",
    "pre_hook",
    "rebalance_parallelism",
    "restart_max_delay",
    "rollback_progress_deadline",
    "stop_drain",
    "time_zone",
    "update_canary",
    "update_progress_deadline",
    "volume_affinity",
    "volume_on_drain",
    // Route options are spelled as in `--route`, with hyphens.
    "basic-auth",
    "error-page",
    "error-status",
    "forward-auth",
    "forward-auth-header",
    "https-redirect",
    "idle-timeout",
    "max-body",
    "rate-burst",
    "rate-limit",
    "request-header",
    "strip-prefix",
    "target-ca",
    "target-name",
    "target-verify",
];

/// The paths of the mappings whose keys skep defines. `*` matches any key, and paths descend into lists.
const MAPPINGS: &[&[&str]] = &[
    &["services", "*", KEY],
    &["services", "*", KEY, "cron"],
    &["services", "*", KEY, "routes"],
    &["services", "*", "configs", KEY],
    &["services", "*", "secrets", KEY],
    &["volumes", "*", KEY, "backup"],
];

/// Renames the keys of every `x-skep` in a document.
///
/// # Errors
/// A mapping has two spellings of one key.
pub(crate) fn normalize_keys(document: &mut Node) -> Result<()> {
    MAPPINGS.iter().try_for_each(|path| normalize_at_path(document, path))
}

fn normalize_at_path(node: &mut Node, path: &[&str]) -> Result<()> {
    match (&mut node.value, path) {
        (Value::List(items), _) => items.iter_mut().try_for_each(|item| normalize_at_path(item, path)),
        (Value::Map(map), []) => KEYS.iter().try_for_each(|key| normalize_key(map, key)),
        (Value::Map(map), [key, remaining_path @ ..]) => {
            map.0.iter_mut().filter(|entry| *key == "*" || *key == entry.key).try_for_each(|entry| {
                normalize_at_path(&mut entry.value, remaining_path).map_err(|error| error.prepend_path_key(&entry.key))
            })
        }
        (Value::Text(_) | Value::Null, _) => Ok(()),
    }
}

fn normalize_key(map: &mut Map, key: &str) -> Result<()> {
    let matches_key = |entry: &Entry| entry.key.split(['-', '_']).eq(key.split(['-', '_']));
    let mut matching_entries = map.0.iter().filter(|entry| matches_key(entry));
    let Some(first_spelling) = matching_entries.next() else { return Ok(()) };
    if let Some(duplicate_spelling) = matching_entries.find(|entry| entry.mapping_id == first_spelling.mapping_id) {
        let message = format!(
            "'{}' is the same key as '{}' at line {}: remove one",
            duplicate_spelling.key, first_spelling.key, first_spelling.position.line
        );
        return Err(Error::at(&duplicate_spelling.position, message));
    }
    // Keep only the first spelling of the key. Any other spelling comes from a YAML merge key (`<<`), and merged entries are appended from
    // highest to lowest precedence.
    let retained_key = first_spelling.key.clone();
    map.0.retain(|entry| entry.key == retained_key || !matches_key(entry));
    map.0.iter_mut().filter(|entry| entry.key == retained_key).for_each(|entry| key.clone_into(&mut entry.key));
    Ok(())
}
