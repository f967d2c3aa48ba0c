//! Flattens YAML and TOML to keys in the syntax of labels.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::input;
use yaml_serde::Value;

/// Traefik options by their dotted key, which is in lower case.
pub type Options = BTreeMap<String, String>;

/// The size limit for a configuration file, and for its keys and values once YAML aliases are expanded.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// The text of a configuration file.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    input::check_size(bytes, FILE_BYTES_MAX).map_err(|error| format!("{error}: remove what is unused"))?;
    Ok(input::decode(bytes).map_err(|error| error.to_string())?.into_owned())
}

pub(crate) fn extension(path: &str) -> String {
    path.rsplit_once('.').map(|(_, extension)| extension.to_ascii_lowercase()).unwrap_or_default()
}

/// Parses a file in the format that its name gives. An error quotes no line, which could hold a password.
pub(crate) fn parse(path: &str, text: &str) -> Result<Options, String> {
    let document = match extension(path).as_str() {
        "toml" => toml::from_str::<Value>(text).map_err(|error| {
            let before_error = text.bytes().take(error.span().map_or(0, |span| span.start));
            format!(
                "invalid TOML in line {}: {}",
                before_error.filter(|byte| *byte == b'\n').count() + 1,
                error.message()
            )
        })?,
        "yml" | "yaml" | "json" => yaml_serde::from_str(text).map_err(|error| format!("invalid YAML: {error}"))?,
        _ => return Err("its format is unknown: give it the extension .yml, .yaml or .toml".to_owned()),
    };
    let mut flattener = Flattener::default();
    match document {
        Value::Null | Value::Mapping(_) => flattener.add("", &document)?,
        _ => return Err("it is not a mapping of options: name a configuration file of Traefik".to_owned()),
    }
    flattener.options.remove("");
    Ok(flattener.options)
}

#[derive(Default)]
struct Flattener {
    options: Options,
    bytes: usize,
}

impl Flattener {
    fn add(&mut self, key: &str, value: &Value) -> Result<(), String> {
        match value {
            // Traefik skips a key without a value.
            Value::Null => Ok(()),
            Value::Mapping(_) => self.add_mapping(key, value),
            Value::Sequence(items) => {
                let scalar_items = items.iter().map(|item| scalar(item).filter(|text| !text.contains(',')));
                match scalar_items.collect::<Option<Vec<_>>>() {
                    Some(items) => self.insert(key, items.join(",")),
                    None => (0..).zip(items).try_for_each(|(index, item)| self.add(&format!("{key}[{index}]"), item)),
                }
            }
            _ => self.insert(key, scalar(value).ok_or_else(|| format!("{key} has a YAML tag: quote its value"))?),
        }
    }

    fn add_mapping(&mut self, key: &str, mapping: &Value) -> Result<(), String> {
        let (initial_count, mut names) = (self.options.len(), BTreeSet::new());
        for (name, value) in merged_entries(mapping)? {
            let name = name.to_ascii_lowercase();
            let full_key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
            // Reject dots in key names only near the top of the document. More deeply nested keys are user-defined, such as HTTP header
            // names, and may contain dots.
            if name.contains('.') && key.matches('.').count() < 2 {
                return Err(format!("the key {name:?} contains a dot: rename it, or nest its parts"));
            }
            if !names.insert(name) {
                return Err(format!("two keys differ from {full_key} only in case: rename or remove one"));
            }
            self.add(&full_key, value)?;
        }
        if self.options.len() == initial_count { self.insert(key, "true".to_owned()) } else { Ok(()) }
    }

    fn insert(&mut self, key: &str, option_value: String) -> Result<(), String> {
        self.bytes += key.len() + option_value.len();
        if self.bytes > FILE_BYTES_MAX {
            return Err("its options take more than 1 MiB: remove what is unused".to_owned());
        }
        self.options
            .insert(key.to_owned(), option_value)
            .map_or(Ok(()), |_| Err(format!("{key} is set twice: remove one")))
    }
}

/// A mapping's own entries, and those that it inherits by `<<`, at any depth.
fn merged_entries(value: &Value) -> Result<BTreeMap<String, &Value>, String> {
    let mapping = value.as_mapping().ok_or("invalid YAML: << must name mappings")?;
    let mut entries = BTreeMap::new();
    for (key, value) in mapping {
        entries.insert(scalar(key).ok_or("a key is not text: quote values that start with {")?, value);
    }
    let parents = entries
        .remove("<<")
        .map(|merge_value| merge_value.as_sequence().map_or(std::slice::from_ref(merge_value), Vec::as_slice));
    for parent in parents.unwrap_or_default() {
        for (key, value) in merged_entries(parent)? {
            entries.entry(key).or_insert(value);
        }
    }
    Ok(entries)
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Bool(value) => Some(value.to_string()),
        Value::Number(number) => Some(number.to_string().trim_end_matches(".0").to_owned()),
        Value::String(text) => Some(text.clone()),
        _ => None,
    }
}

/// Whether `key` is `section` or below it.
pub(crate) fn is_within(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Whether a boolean Traefik option or a configuration section is present, and not turned off.
pub(crate) fn is_enabled(options: &Options, section: &str) -> bool {
    match options.get(section) {
        Some(value) => !["false", "f", "0"].contains(&value.to_ascii_lowercase().as_str()),
        None => options.keys().any(|key| is_within(key, section)),
    }
}

/// The names of the direct children of `section`.
pub(crate) fn children(options: &Options, section: &str) -> BTreeSet<String> {
    let names = options.keys().filter_map(|key| key.strip_prefix(section)?.strip_prefix('.')?.split('.').next());
    names.map(str::to_owned).collect()
}
