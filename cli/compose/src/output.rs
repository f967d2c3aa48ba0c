//! Renders a project as a single document, for the `config` command.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::Project;
use crate::location::{Error, Result};
use crate::node::{self, Node};
use crate::read;

/// Keys with user-defined values, which are printed unchanged even if empty.
const VERBATIM_KEYS: [&str; 11] = [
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
];

/// The project in long syntax, without unset values.
pub(crate) fn project_to_json(project: &Project, tree: &Node) -> Result<Value> {
    let mut project_json = Map::new();
    project_json.insert("name".to_owned(), json!(project.name));
    let sections = [
        ("services", section_to_json(&project.services, tree.get("services"))?),
        ("networks", section_to_json(&project.networks, tree.get("networks"))?),
        ("volumes", section_to_json(&project.volumes, tree.get("volumes"))?),
        ("secrets", section_to_json(&project.secrets, tree.get("secrets"))?),
        ("configs", section_to_json(&project.configs, tree.get("configs"))?),
    ];
    for (name, section) in sections {
        if !section.is_empty() || name == "services" {
            project_json.insert(name.to_owned(), Value::Object(section));
        }
    }
    for entry in tree.as_map().into_iter().flat_map(|map| &map.0).filter(|entry| entry.key.starts_with("x-")) {
        project_json.insert(entry.key.clone(), read::deserialize_from_node(&entry.value)?);
    }
    Ok(Value::Object(project_json))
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

pub(crate) fn to_yaml(document: &Value) -> Result<String> {
    yaml_serde::to_string(document).map_err(|error| Error::new(error.to_string()))
}

/// A mapping as a list of `NAME[=VALUE]`, in which the names are interpolated too.
pub(crate) fn to_pair_list(pairs: impl Iterator<Item = (String, Value)>) -> Result<Value> {
    let format_pair = |(name, value): (String, Value)| match value {
        Value::String(text) => Ok(format!("{name}={text}")),
        value if value.is_null() || value == json!({"condition": "service_started", "required": true}) => Ok(name),
        _ => Err(Error::new(format!(
            "{name} has options, so the names beside it cannot keep their variables: write them out"
        ))),
    };
    pairs.map(format_pair).collect()
}

fn section_to_json(
    section: &BTreeMap<String, impl Serialize>,
    source_node: Option<&Node>,
) -> Result<Map<String, Value>> {
    let source_nodes = source_node.and_then(Node::as_map).into_iter().flat_map(|map| &map.0);
    let source_nodes: BTreeMap<_, _> = source_nodes.map(|entry| (&entry.key, &entry.value)).collect();
    section
        .iter()
        .map(|(key, entry)| Ok((key.clone(), entry_to_json(entry, source_nodes.get(key).copied())?)))
        .collect()
}

/// Converts a service or a resource to JSON. `source_node` is its definition in the Compose files.
pub(crate) fn entry_to_json(entry: &impl Serialize, source_node: Option<&Node>) -> Result<Value> {
    Ok(prune_collection_item(serde_json::to_value(entry).map_err(|error| Error::new(error.to_string()))?, source_node))
}

/// Removes the empty values nested inside one element of a JSON list or map. The element itself stays in its collection even if it is
/// empty.
fn prune_collection_item(value: Value, source_node: Option<&Node>) -> Value {
    match value {
        Value::String(text) => Value::String(text),
        value => remove_empty_values("", value, source_node).unwrap_or(Value::Null),
    }
}

/// Removes empty values, unless the Compose files set them explicitly. Returns `None` if nothing remains. An explicit empty value, such as
/// `init: false` or `restart_policy: {}`, may mean something other than an absent one.
fn remove_empty_values(key: &str, value: Value, source_node: Option<&Node>) -> Option<Value> {
    let is_explicit = source_node.is_some_and(|node| node.value != node::Value::Null);
    let source_items = source_node.and_then(Node::as_list);
    match value {
        Value::Null => None,
        Value::Bool(false) if !is_explicit => None,
        Value::String(text) if text.is_empty() && !is_explicit => None,
        // Print an empty list only if the Compose file also had an empty list. The loader clears lists of file names, such as `env_file`,
        // after reading those files.
        Value::Array(list) if list.is_empty() && !source_items.is_some_and(<[Node]>::is_empty) => None,
        Value::Array(list) => {
            let prune_item = |(index, value): (usize, Value)| {
                prune_collection_item(value, source_items.and_then(|source_items| source_items.get(index)))
            };
            Some(list.into_iter().enumerate().map(prune_item).collect())
        }
        Value::Object(fields) if VERBATIM_KEYS.contains(&key) => (!fields.is_empty()).then_some(Value::Object(fields)),
        Value::Object(fields) => {
            let prune_field = |(name, value): (String, Value)| {
                let source_node = source_node.and_then(|node| node.get(&name));
                let value = match key {
                    // Keep empty entries: the name alone declares the network or dependency.
                    "networks" | "depends_on" => prune_collection_item(value, source_node),
                    _ => remove_empty_values(&name, value, source_node)?,
                };
                Some((name, value))
            };
            let fields: Map<String, Value> = fields.into_iter().filter_map(prune_field).collect();
            (is_explicit || !fields.is_empty()).then_some(Value::Object(fields))
        }
        value => Some(value),
    }
}
