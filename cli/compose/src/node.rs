//! A YAML document tree in which every value has its source position.

use crate::location::{Error, Place};

/// A YAML value with its children and its source position.
#[derive(Debug, Clone, Default)]
pub(crate) struct Node {
    pub(crate) value: Value,
    pub(crate) position: Place,
    pub(crate) mark: MergeMark,
    pub(crate) origin: Origin,
}

/// Where a scalar came from. This is recorded while its file is loaded, because it is needed after the merge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Plain,
    /// A path that was relative to the file or to the home directory.
    RelativePath,
    /// The YAML value is the name of an environment variable that is set in the env file of a Compose `include`. The field holds the
    /// variable's value.
    IncludeVariable(Box<str>),
}

/// How a YAML value is merged with the value from an earlier Compose file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MergeMark {
    /// The value is merged normally.
    #[default]
    None,
    /// `!reset`: removes both this value and the earlier one.
    Reset,
    /// `!override`: replaces the earlier value.
    Override,
}

/// The size of a YAML document tree.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TreeSize {
    pub(crate) values: usize,
    /// Total bytes of keys and scalars.
    pub(crate) bytes: usize,
    pub(crate) depth: usize,
}

/// The most values that aliases, `extends`, `include` or port ranges may expand to.
const VALUES_MAX: usize = 1_000_000;
/// The most bytes of text that aliases, `extends`, `include`, port ranges or variables may expand to.
pub(crate) const BYTES_MAX: usize = 64 << 20;

impl TreeSize {
    /// Adds to a running total, and fails if it exceeds the size limits.
    pub(crate) fn add_within_limits(&mut self, added_size: TreeSize, position: &Place) -> Result<(), Error> {
        (self.values, self.bytes) = (self.values + added_size.values, self.bytes + added_size.bytes);
        if self.values > VALUES_MAX {
            return Err(Error::at(
                position,
                format!("the project is too large: it expands to more than {VALUES_MAX} values"),
            ));
        }
        if self.bytes > BYTES_MAX {
            return Err(Error::at(position, format!("the values expand to more than {} MiB", BYTES_MAX >> 20)));
        }
        Ok(())
    }
}

/// The content of a YAML node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum Value {
    #[default]
    Null,
    /// Any scalar. The consumer decides whether to parse it as a number.
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

/// Values by key, in the order in which they were written.
#[derive(Debug, Clone, Default)]
pub(crate) struct Map(pub(crate) Vec<Entry>);

/// A key and its value.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) position: Place,
    pub(crate) value: Node,
    /// The ID, within its file, of the YAML mapping in which this key was originally written. Copying the entry through a merge key (`<<`)
    /// preserves the ID. The ID is 0 for an entry that was not parsed from YAML.
    pub(crate) mapping_id: usize,
}

/// Equality ignores the source position.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

/// Equality ignores the order of keys.
impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.0.iter().all(|entry| other.entry(&entry.key) == Some(entry))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key && self.value == other.value
    }
}

impl Map {
    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.entry(key).map(|entry| &entry.value)
    }

    pub(crate) fn entry(&self, key: &str) -> Option<&Entry> {
        self.0.iter().find(|entry| entry.key == key)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        self.0.iter_mut().find(|entry| entry.key == key).map(|entry| &mut entry.value)
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Node> {
        let index = self.0.iter().position(|entry| entry.key == key)?;
        Some(self.0.remove(index).value)
    }

    /// Sets a value, replacing any existing one.
    pub(crate) fn set(&mut self, key: &str, value: Node) {
        match self.get_mut(key) {
            Some(existing_value) => *existing_value = value,
            None => self.0.push(Entry { key: key.to_owned(), position: value.position.clone(), value, mapping_id: 0 }),
        }
    }
}

impl Node {
    pub(crate) fn new(position: &Place, yaml_value: Value) -> Self {
        Self { value: yaml_value, position: position.clone(), mark: MergeMark::None, origin: Origin::Plain }
    }

    pub(crate) fn text(position: &Place, text: impl Into<String>) -> Self {
        Self::new(position, Value::Text(text.into()))
    }

    /// A map of these strings, omitting empty ones.
    pub(crate) fn string_map<const N: usize>(position: &Place, fields: [(&str, &str); N]) -> Self {
        let non_empty = fields.into_iter().filter(|(_, text)| !text.is_empty());
        let to_entry = |(key, text): (&str, &str)| Entry {
            key: key.to_owned(),
            position: position.clone(),
            value: Self::text(position, text),
            mapping_id: 0,
        };
        Self::new(position, Value::Map(Map(non_empty.map(to_entry).collect())))
    }

    pub(crate) fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn as_map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub(crate) fn as_map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub(crate) fn as_list(&self) -> Option<&[Node]> {
        match &self.value {
            Value::List(list) => Some(list),
            _ => None,
        }
    }

    /// The value of a key, if this node is a map.
    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.as_map()?.get(key)
    }

    /// The value at a path of nested keys.
    pub(crate) fn at_key_path(&self, path: &[&str]) -> Option<&Node> {
        path.iter().try_fold(self, |node, key| node.get(key))
    }

    /// The entries of the map at a key; none if there is no such map.
    pub(crate) fn entries_mut(&mut self, key: &str) -> &mut [Entry] {
        self.as_map_mut()
            .and_then(|yaml_mapping| yaml_mapping.get_mut(key)?.as_map_mut())
            .map_or(&mut [], |yaml_mapping| &mut yaml_mapping.0)
    }

    /// The string at a key, or an empty string.
    pub(crate) fn text_at_key(&self, key: &str) -> &str {
        self.get(key).and_then(Node::as_text).unwrap_or_default()
    }

    /// The source position of the last key of a nested key path.
    pub(crate) fn position_of_key_path(&self, path: &[&str]) -> Option<&Place> {
        let (key, remaining_path) = path.split_first()?;
        let (source_position, child_node) = match self.as_list() {
            Some(items) => items.get(key.parse::<usize>().ok()?).map(|item| (&item.position, item))?,
            None => self.as_map()?.entry(key).map(|entry| (&entry.position, &entry.value))?,
        };
        if remaining_path.is_empty() { Some(source_position) } else { child_node.position_of_key_path(remaining_path) }
    }

    /// The size of this node and all its descendants.
    pub(crate) fn tree_size(&self) -> TreeSize {
        let add_child = |total_size: TreeSize, (key, child): (&str, &Node)| {
            let child = child.tree_size();
            let depth = total_size.depth.max(child.depth + 1);
            TreeSize {
                values: total_size.values + child.values,
                bytes: total_size.bytes + key.len() + child.bytes,
                depth,
            }
        };
        let node_size = TreeSize { values: 1, bytes: self.as_text().map_or(0, str::len), depth: 0 };
        match &self.value {
            Value::Null | Value::Text(_) => node_size,
            Value::List(list) => list.iter().map(|item| ("", item)).fold(node_size, add_child),
            Value::Map(map) => map.0.iter().map(|entry| (entry.key.as_str(), &entry.value)).fold(node_size, add_child),
        }
    }

    /// The name of the value's type.
    pub(crate) fn describe_value_type(&self) -> &'static str {
        match &self.value {
            Value::Null => "nothing",
            Value::Text(_) => "a text",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }

    /// The error for a value that is not of the `expected` type.
    pub(crate) fn type_error(&self, expected: &str) -> Error {
        Error::at(&self.position, format!("must be {expected}, not {}", self.describe_value_type()))
    }
}
