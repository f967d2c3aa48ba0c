//! Renders a project as a single document, for the `config` command.

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::Project;
use crate::location::{Error, Result};
use crate::node::Node;
use crate::read;

/// Keys with user-defined values, which are printed unchanged even if empty.
const VERBATIM_KEYS: [&str; 13] = [
    "annotations",
    "additional_contexts",
    "args",
    "aux_addresses",
    "driver_opts",
    "environment",
    "labels",
    "options",
    "ssh",
    "storage_opt",
    "sysctls",
    "command",
    "entrypoint",
];

/// Keys for which `false` is meaningful and is printed.
const KEEP_FALSE_KEYS: [&str; 13] = [
    "attach",
    "compress",
    "create_host_path",
    "enable_ipv4",
    "enable_ipv6",
    "https-redirect",
    "init",
    "permanent",
    "rebalance",
    "required",
    "single",
    "strip-prefix",
    "volume_affinity",
];

/// The project in long syntax, without unset values.
pub(crate) fn project_to_json(project: &Project, tree: &Node) -> Result<Value> {
    let mut top = Map::new();
    top.insert("name".to_owned(), json!(project.name));
    let sections = [
        ("services", section_to_json(&project.services)?),
        ("networks", section_to_json(&project.networks)?),
        ("volumes", section_to_json(&project.volumes)?),
        ("secrets", section_to_json(&project.secrets)?),
        ("configs", section_to_json(&project.configs)?),
    ];
    for (name, section) in sections {
        let Value::Object(entries) = section else { continue };
        let section: Map<String, Value> =
            entries.into_iter().map(|(key, entry)| (key, prune_collection_item(entry))).collect();
        if !section.is_empty() || name == "services" {
            top.insert(name.to_owned(), Value::Object(section));
        }
    }
    for entry in tree.as_map().into_iter().flat_map(|map| &map.0).filter(|entry| entry.key.starts_with("x-")) {
        top.insert(entry.key.clone(), read::deserialize_from_node(&entry.value)?);
    }
    Ok(Value::Object(top))
}

/// Escapes `$` in values so that it is not interpolated. Keys are never interpolated.
pub(crate) fn escape_dollars(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(list) => list.iter_mut().for_each(escape_dollars),
        Value::Object(fields) => fields.values_mut().for_each(escape_dollars),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

pub(crate) fn to_yaml(whole: &Value) -> Result<String> {
    yaml_serde::to_string(whole).map_err(|error| Error::new(error.to_string()))
}

fn section_to_json(section: &impl Serialize) -> Result<Value> {
    serde_json::to_value(section).map_err(|error| Error::new(error.to_string()))
}

/// Prunes an element of a collection, keeping it even if it is empty.
fn prune_collection_item(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(text),
        value => remove_empty_values("", value).unwrap_or(Value::Null),
    }
}

/// Removes empty and default values. `None` if nothing remains.
fn remove_empty_values(key: &str, value: Value) -> Option<Value> {
    match value {
        Value::Null => None,
        Value::Bool(false) if !KEEP_FALSE_KEYS.contains(&key) => None,
        Value::String(text) if text.is_empty() => None,
        Value::Array(list) if list.is_empty() && !VERBATIM_KEYS.contains(&key) => None,
        Value::Array(list) => Some(Value::Array(list.into_iter().map(prune_collection_item).collect())),
        Value::Object(fields) if VERBATIM_KEYS.contains(&key) => (!fields.is_empty()).then_some(Value::Object(fields)),
        // A name alone says that it is used.
        Value::Object(fields) if matches!(key, "networks" | "depends_on") => {
            let fields: Map<String, Value> =
                fields.into_iter().map(|(name, field)| (name, prune_collection_item(field))).collect();
            (!fields.is_empty()).then_some(Value::Object(fields))
        }
        Value::Object(fields) => {
            let fields: Map<String, Value> = fields
                .into_iter()
                .filter_map(|(name, field)| remove_empty_values(&name, field).map(|field| (name, field)))
                .collect();
            (!fields.is_empty()).then_some(Value::Object(fields))
        }
        value => Some(value),
    }
}
