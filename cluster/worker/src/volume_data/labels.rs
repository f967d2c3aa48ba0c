//! Saves a volume's labels in a tag of its snapshots.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use skep_cluster_api::RestoreItem;

use super::OWNER_LABELS;

/// JSON in base64 follows, because restic splits tags at commas.
const PREFIX: &str = "labels=";
/// Every listing of a repository carries the tags of all its snapshots.
const JSON_BYTES_MAX: usize = 4096;

/// The tag for a volume's labels, if it has any. The error is a note for the user.
pub(super) fn to_tag(volume: &str, labels: &BTreeMap<String, String>) -> Result<Option<String>, String> {
    let json = serde_json::to_vec(labels).unwrap_or_default();
    if json.len() > JSON_BYTES_MAX {
        return Err(format!("the labels of volume {volume} are not saved, because they exceed {JSON_BYTES_MAX} bytes"));
    }
    Ok((!labels.is_empty()).then(|| format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json))))
}

/// The labels of a restored volume. Under another name, it does not belong to the original's stack or project, which could delete it.
pub(super) fn of_restored(item: &RestoreItem) -> BTreeMap<String, String> {
    let mut tags = item.snapshot.iter().flat_map(|snapshot| &snapshot.tags);
    let json = tags.find_map(|tag| URL_SAFE_NO_PAD.decode(tag.strip_prefix(PREFIX)?).ok()).unwrap_or_default();
    let mut labels: BTreeMap<String, String> = serde_json::from_slice(&json).unwrap_or_default();
    labels.retain(|key, _| !(item.is_fork && OWNER_LABELS.contains(&key.as_str())));
    labels
}
