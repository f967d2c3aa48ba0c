//! `container inspect`.

use anyhow::Result;
use serde_json::Value;

use crate::args::container::Inspect;
use crate::commands::inspect::print_objects;
use crate::context::Node;

/// Implements `skep container inspect`.
pub(crate) fn inspect_containers(node: &Node, args: &Inspect) -> Result<i32> {
    node.runtime()?;
    print_objects(&args.containers, args.format.as_deref(), |name| inspect_json(node, name, args.size))
}

/// A container as Docker's inspect JSON.
pub(crate) fn inspect_json(node: &Node, name: &str, size: bool) -> Result<Value> {
    Ok(serde_json::to_value(node.engine().inspect_container(name, size)?)?)
}
