//! Merges Compose documents by the specification's rules: mappings merge by key and lists are concatenated, except for
//! values that a later file replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_common::mount_point;

use crate::location::{Error, Result};
use crate::node::{Map, MergeMark, Node, Value};
use crate::{deferred, extensions};

/// Merges `overlay` over `base`. `path` is their key path from the document root.
///
/// # Errors
/// The two values have different types.
pub(crate) fn merge_with_override(base: Node, overlay: Node, path: &[&str]) -> Result<Node> {
    if overlay.mark != MergeMark::None || base.mark == MergeMark::Reset || is_replaced_instead_of_merged(path) {
        return Ok(overlay);
    }
    if overlay.value == Value::Null {
        return Ok(base);
    }
    let (position, merge_mark) = (overlay.position, base.mark);
    let value = match (base.value, overlay.value) {
        (Value::Null, overlay) => overlay,
        (Value::Map(base), Value::Map(overlay)) if log_drivers_differ(path, &base, &overlay) => Value::Map(overlay),
        (Value::Map(base), Value::Map(overlay)) => Value::Map(merge_maps(base, overlay, path)?),
        // In an override file, a volume's list of backup policies or a backup hook replaces the earlier one instead of extending it.
        (_, overlay) if matches!(path, ["volumes", _, extensions::KEY, "backup", ..]) => overlay,
        (Value::List(mut base), Value::List(overlay)) => {
            // Routes are replaced here, not through `dedup_key_for_path`. Duplicates within one list must be an error, because the dropped
            // route might be the only one with authentication.
            if matches!(path, ["services", _, extensions::KEY, "routes"]) {
                let replaced_routes: BTreeSet<String> =
                    overlay.iter().filter_map(extensions::route::merge_key).collect();
                base.retain(|route| {
                    extensions::route::merge_key(route).is_none_or(|name| !replaced_routes.contains(&name))
                });
            }
            base.extend(overlay);
            Value::List(base)
        }
        (Value::Text(_), Value::Text(overlay)) => Value::Text(overlay),
        (base, overlay) => {
            let describe_type = |value| Node::new(&position, value).describe_value_type();
            let message =
                format!("cannot override {}: {} with {}", path.join("."), describe_type(base), describe_type(overlay));
            return Err(Error::at(&position, message));
        }
    };
    Ok(Node { value, position, mark: merge_mark, origin: overlay.origin })
}

fn merge_maps(mut base: Map, overlay: Map, path: &[&str]) -> Result<Map> {
    let index_by_key: BTreeMap<String, usize> =
        base.0.iter().zip(0..).map(|(entry, index)| (entry.key.clone(), index)).collect();
    for entry in overlay.0 {
        let Some(&index) = index_by_key.get(&entry.key) else {
            base.0.push(entry);
            continue;
        };
        let existing_entry = &mut base.0[index];
        let path: Vec<&str> = path.iter().copied().chain([entry.key.as_str()]).collect();
        existing_entry.value = merge_with_override(std::mem::take(&mut existing_entry.value), entry.value, &path)?;
        existing_entry.position = entry.position;
    }
    Ok(base)
}

/// Whether the later file's value replaces the earlier one entirely. For a variable, null also replaces it, because null selects the value
/// from the caller's environment.
fn is_replaced_instead_of_merged(path: &[&str]) -> bool {
    matches!(
        path,
        ["services", _, "command" | "entrypoint"]
            | ["services", _, "healthcheck", "test"]
            | ["services", _, "environment" | "ulimits", _]
            | ["services", _, "build", "args", _]
    )
}

/// Whether the two mappings name different log drivers, whose options must not be merged.
fn log_drivers_differ(path: &[&str], base: &Map, overlay: &Map) -> bool {
    let log_drivers = (base.get("driver"), overlay.get("driver"));
    matches!(path, ["services", _, "logging"]) && matches!(log_drivers, (Some(base), Some(overlay)) if base != overlay)
}

/// Finishes a merge: applies and clears the merge marks, and keeps the later of two list items with the same key.
pub(crate) fn finalize_merged_tree(node: &mut Node, path: &[&str]) {
    node.mark = MergeMark::None;
    match &mut node.value {
        Value::Map(map) => {
            map.0.retain(|entry| entry.value.mark != MergeMark::Reset);
            for entry in &mut map.0 {
                let path: Vec<&str> = path.iter().copied().chain([entry.key.as_str()]).collect();
                finalize_merged_tree(&mut entry.value, &path);
            }
        }
        Value::List(list) => {
            list.retain(|item| item.mark != MergeMark::Reset);
            list.iter_mut().for_each(|item| finalize_merged_tree(item, path));
            // Do not deduplicate the list if an item still contains an unexpanded variable. That item's deduplication key is unknown until
            // the list is loaded again with interpolation.
            if let Some(identity) = dedup_key_for_path(path)
                && !list.iter().any(|item| deferred::short_syntax(item).is_some())
            {
                *list = dedup_by_key(std::mem::take(list), identity);
            }
        }
        Value::Null | Value::Text(_) => {}
    }
}

type DedupKeyFn = fn(&Node) -> String;

/// Removes duplicate items. A later item replaces an earlier one with the same key, at the earlier position.
fn dedup_by_key(items: Vec<Node>, dedup_key: DedupKeyFn) -> Vec<Node> {
    let (mut unique_items, mut index_by_key) = (Vec::<Node>::new(), BTreeMap::new());
    for item in items {
        match index_by_key.get(&dedup_key(&item)) {
            Some(index) => unique_items[*index] = item,
            None => {
                index_by_key.insert(dedup_key(&item), unique_items.len());
                unique_items.push(item);
            }
        }
    }
    unique_items
}

/// The function that identifies items of the list at `path`, if they must be unique.
fn dedup_key_for_path(path: &[&str]) -> Option<DedupKeyFn> {
    let item_text = |item: &Node| item.as_text().unwrap_or_default().to_owned();
    Some(match path {
        ["networks", _, "ipam", "config"] => |item| item.text_at_key("subnet").to_owned(),
        ["services", _, extensions::KEY, "affinity" | "after" | "anti_affinity"] => {
            |item| item.text_at_key("service").to_owned()
        }
        ["services", _, "ports"] => port_dedup_key,
        ["services", _, "volumes" | "devices"] => |item| {
            let target = item.text_at_key("target");
            mount_point::target(target).unwrap_or_else(|| target.to_owned())
        },
        ["services", _, "secrets"] => |item| file_target_path("/run/secrets", item),
        ["services", _, "configs"] => |item| file_target_path("/", item),
        ["services", _, "env_file"] => |item| item.text_at_key("path").to_owned(),
        [
            "services",
            _,
            "cap_add" | "cap_drop" | "dns" | "dns_opt" | "dns_search" | "expose" | "extra_hosts" | "links" | "profiles"
            | "tmpfs",
        ]
        | ["services", _, "networks", _, "aliases" | "link_local_ips"] => item_text,
        _ => return None,
    })
}

/// The path of a secret or config inside the container.
fn file_target_path(directory: &str, item: &Node) -> String {
    let target = Some(item.text_at_key("target")).filter(|target| !target.is_empty());
    Path::new(directory).join(target.unwrap_or(item.text_at_key("source"))).display().to_string()
}

fn port_dedup_key(item: &Node) -> String {
    let field_or_default = |key: &str, fallback: &str| match item.text_at_key(key) {
        "" => fallback.to_owned(),
        text => text.to_owned(),
    };
    let (host_ip, published_port) = (field_or_default("host_ip", "0.0.0.0"), item.text_at_key("published"));
    format!("{host_ip}:{published_port}:{}/{}", item.text_at_key("target"), field_or_default("protocol", "tcp"))
}
