//! The values of services in which an unset variable has become a blank string. A deploy refuses some of them.

use serde::{Deserialize, Serialize};

use crate::node::{Node, Value};
use crate::{Error, Place, Project};

/// A value that refers to a variable which is unset and has no default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blank {
    /// The variable's name.
    pub variable: String,
    /// The value after interpolation.
    pub text: String,
    /// The innermost key above the value, such as the name of a container's variable.
    pub key: String,
    /// The key of the service under which the value stands, such as `image`.
    pub(crate) section: String,
    pub(crate) file: String,
    pub(crate) line: usize,
}

impl Blank {
    /// An error at the value's line.
    pub fn error(&self, message: String) -> Error {
        Error::at(&Place { file: self.file.as_str().into(), line: self.line }, message)
    }

    /// Whether the value has survived the merge as part of `node`. A short syntax passes its line on to its parts.
    fn is_in(&self, node: &Node) -> bool {
        match &node.value {
            Value::List(items) => items.iter().any(|item| self.is_in(item)),
            Value::Map(map) => map.0.iter().any(|entry| self.is_in(&entry.value)),
            Value::Text(_) | Value::Null => {
                (&*node.position.file, node.position.line) == (self.file.as_str(), self.line)
            }
        }
    }
}

impl Project {
    /// The blanks under a key of a service. `keys` is the path to it, which starts below the service.
    pub fn blanks_under<'a>(&'a self, service: &str, keys: &[&'a str]) -> impl Iterator<Item = &'a Blank> + use<'a> {
        let path = [&["services", service], keys].concat();
        let (node, section) = (self.tree.at_key_path(&path).filter(|_| !self.blanks.is_empty()), keys.first().copied());
        self.blanks
            .iter()
            .filter(move |blank| Some(blank.section.as_str()) == section && node.is_some_and(|it| blank.is_in(it)))
    }
}
