//! Merges and prints files without interpolating them. Short syntax with a variable, such as `${PORT:-80}:80`, can only be expanded
//! after interpolation, so it passes through normalisation in a wrapper and is printed as it was written.

use serde_json::{Map, Value as Json, json};

use crate::interpolate::Interpolation;
use crate::location::{Error, Place, Result, Warning};
use crate::model::Model;
use crate::node::{Node, Value};
use crate::output::to_pair_list;
use crate::paths::PathBase;
use crate::{Environment, read};

/// Marks short syntax that is left unexpanded because it contains a variable. No name or path can contain this character.
const MARK: &str = "\0";

pub(crate) fn starts_with_variable(text: &str) -> bool {
    text.strip_prefix('$').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "{_".contains(c)))
}

/// Wraps short syntax that contains variables, so that it is not expanded. `path` is the key path of `node`, with `-` for a list item.
pub(crate) fn wrap_short_syntax(node: &mut Node, path: &[&str], path_base: &PathBase) {
    if matches!(path, [key] if key.starts_with("x-")) {
        return;
    }
    let wrap_unexpanded = |text: &str| Node::string_map(&node.position, [(MARK, text)]).value;
    match &mut node.value {
        Value::Map(map) => map
            .0
            .iter_mut()
            .for_each(|entry| wrap_short_syntax(&mut entry.value, &[path, &[&entry.key]].concat(), path_base)),
        Value::List(items) => {
            items.iter_mut().for_each(|item| wrap_short_syntax(item, &[path, &["-"]].concat(), path_base))
        }
        Value::Text(text) if text.contains('$') => {
            let name = text.split('=').next().unwrap_or_default();
            node.value = match path {
                ["services", _, "volumes", "-"] if text.starts_with(['.', '~']) => {
                    let (first_component, rest) = text.split_at(text.find(['/', ':']).unwrap_or(text.len()));
                    wrap_unexpanded(&format!("{}{rest}", path_base.resolve(first_component)))
                }
                ["services", _, "volumes" | "ports" | "devices", "-"]
                | ["services", _, "command" | "entrypoint"]
                | ["services", _, "post_start" | "pre_stop", "-", "command"] => wrap_unexpanded(text),
                [.., "extra_hosts", "-"] => Value::Text(format!("{MARK}={text}")),
                // The loader converts the following Compose lists to mappings. An item with a variable in its name needs a marker, because
                // mapping keys are never interpolated.
                [
                    ..,
                    "additional_contexts"
                    | "annotations"
                    | "args"
                    | "depends_on"
                    | "environment"
                    | "labels"
                    | "networks"
                    | "options"
                    | "ssh"
                    | "sysctls",
                    "-",
                ] if name.contains('$') => Value::Text(format!("{MARK}{name}={text}")),
                _ => return,
            };
        }
        Value::Text(_) | Value::Null => {}
    }
}

/// Returns the source positions of the YAML values whose interpolated text differs between the two sets of environment variables.
pub(crate) fn differing_values(node: &Node, environments: [&Environment; 2]) -> Vec<Place> {
    match &node.value {
        Value::Map(map) => map.0.iter().flat_map(|entry| differing_values(&entry.value, environments)).collect(),
        Value::List(items) => items.iter().flat_map(|item| differing_values(item, environments)).collect(),
        Value::Text(text) => {
            let [first_expansion, second_expansion] =
                environments.map(|environment| Interpolation::new(environment).interpolate(text));
            Vec::from_iter((first_expansion != second_expansion).then(|| node.position.clone()))
        }
        Value::Null => Vec::new(),
    }
}

/// Returns the original text of a node that `wrap_short_syntax` has wrapped.
pub(crate) fn short_syntax(node: &Node) -> Option<&str> {
    node.get(MARK).and_then(Node::as_text).or_else(|| node.as_text()?.strip_prefix(MARK)?.strip_prefix('='))
}

/// Validates the values in `tree` that contain no variable, and converts the tree to JSON.
pub(crate) fn to_document(tree: &Node) -> Result<Json> {
    let mut placeholder_tree = tree.clone();
    replace_variables(&mut placeholder_tree, "");
    to_json(tree, &json!(read::deserialize_from_node::<Model>(&placeholder_tree)?))
}

/// Replaces each value that contains a variable with a placeholder that is valid for its `key`.
fn replace_variables(node: &mut Node, key: &str) {
    if short_syntax(node).is_some() || key.starts_with(MARK) {
        node.value = Value::Null;
    }
    match &mut node.value {
        Value::Map(map) => map.0.iter_mut().for_each(|entry| replace_variables(&mut entry.value, &entry.key)),
        Value::List(items) => items.iter_mut().for_each(|item| replace_variables(item, key)),
        Value::Text(text) if text.contains('$') && key != "routes" => {
            *text = if key == "condition" { "service_started" } else { "0" }.to_owned();
        }
        Value::Text(_) | Value::Null => {}
    }
}

/// Converts `node` to JSON. `typed_json` is the corresponding part of the typed model, which distinguishes numbers and booleans from
/// strings.
fn to_json(node: &Node, typed_json: &Json) -> Result<Json> {
    if let Some(text) = short_syntax(node) {
        return Ok(json!(text));
    }
    Ok(match &node.value {
        Value::Null => Json::Null,
        Value::Text(text) if text.contains('$') => json!(text),
        // A YAML scalar with no counterpart in `typed_json` belongs to a Compose extension field (`x-*`), so convert it directly from the
        // YAML node.
        Value::Text(_) if typed_json.is_null() => read::deserialize_from_node(node)?,
        Value::Text(_) => typed_json.clone(),
        Value::List(items) => {
            items.iter().enumerate().map(|(index, item)| to_json(item, &typed_json[index])).collect::<Result<_>>()?
        }
        Value::Map(map) => {
            let json_fields =
                map.0.iter().map(|entry| Ok((entry.key.clone(), to_json(&entry.value, &typed_json[&entry.key])?)));
            let json_fields: Map<_, _> = json_fields.collect::<Result<_>>()?;
            if !json_fields.keys().any(|key| key.starts_with(MARK)) {
                return Ok(Json::Object(json_fields));
            }
            let pairs = json_fields.into_iter().map(|(key, value)| match value {
                Json::String(item) if key.starts_with(MARK) => (item, Json::Null),
                value => (key.replace('$', "$$"), value),
            });
            to_pair_list(pairs).map_err(|error: Error| error.with_default_position(&node.position))?
        }
    })
}

/// Warns about paths that start with a variable, because they cannot be made absolute.
pub(crate) fn warn_of_unresolved_paths(node: &Node, key: &str, warnings: &mut Vec<Warning>) {
    let path = match key {
        "volumes" if node.text_at_key("type") == "bind" => Some(node.text_at_key("source")),
        "volumes" => short_syntax(node),
        "env_file" => Some(node.text_at_key("path")),
        "file" | "label_file" | "context" | "device" => node.as_text(),
        _ => None,
    };
    if let Some(path) = path.filter(|path| starts_with_variable(path)) {
        let message =
            format!("if {path} becomes a relative path, it depends on the directory in which the output is used");
        warnings.push(Warning { place: Some(node.position.clone()), message });
    }
    match &node.value {
        Value::Map(map) => map.0.iter().for_each(|entry| warn_of_unresolved_paths(&entry.value, &entry.key, warnings)),
        Value::List(items) => items.iter().for_each(|item| warn_of_unresolved_paths(item, key, warnings)),
        Value::Text(_) | Value::Null => {}
    }
}
