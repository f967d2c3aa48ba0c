//! `inspect`: looks up a name among all object types, in Docker's order (containers first).

use anyhow::{Result, anyhow, bail};
use serde_json::Value;
use skep_engine::ErrorKind;
use skep_engine::host::images::PlatformChoice;
use skep_engine::swarm::blobs::BlobKind;

use super::{blob, container, image, network, node as nodes, service, volume};
use crate::args::system::Inspect;
use crate::context::Node;
use crate::failure;
use crate::format::output;

const OBJECT_KINDS: [&str; 9] =
    ["container", "image", "network", "volume", "service", "task", "node", "secret", "config"];

/// Implements `skep inspect`.
pub(super) fn inspect_objects(node: &Node, args: &Inspect) -> Result<i32> {
    print_objects(&args.names, args.format.as_deref(), |name| find_any_object(node, name, args))
}

/// Prints the named objects. A name that is not found is reported on stderr and makes the exit code 1.
pub(super) fn print_objects(
    names: &[String],
    format: Option<&str>,
    object: impl Fn(&str) -> Result<Value>,
) -> Result<i32> {
    let mut inspected_objects = Vec::new();
    let mut exit_code = 0;
    for name in names {
        match object(name) {
            Ok(object) => inspected_objects.push(object),
            Err(error) => {
                eprintln!("{}", failure::to_printable_failure(&error).message);
                exit_code = 1;
            }
        }
    }
    output::print_inspect_output(&inspected_objects, format)?;
    Ok(exit_code)
}

fn find_any_object(node: &Node, name: &str, args: &Inspect) -> Result<Value> {
    if let Some(object_type) = &args.r#type {
        return find_object_of_kind(node, name, object_type, args.size);
    }
    for object_type in OBJECT_KINDS {
        if matches!(object_type, "service" | "task" | "node" | "secret" | "config") && !node.engine().is_in_swarm() {
            continue;
        }
        match find_object_of_kind(node, name, object_type, args.size) {
            Ok(object) => return Ok(object),
            Err(error) if failure::engine_error_kind(&error).is_none_or(may_be_of_another_kind) => {}
            Err(error) => return Err(error),
        }
    }
    bail!("No such object: {name}")
}

/// Whether this error means that the lookup should continue with the next object type.
fn may_be_of_another_kind(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotFound | ErrorKind::BadArgument | ErrorKind::NotAManager | ErrorKind::NotInSwarm)
}

/// Looks up a name among the objects of one type.
pub(super) fn find_object_of_kind(node: &Node, name: &str, object_type: &str, include_size: bool) -> Result<Value> {
    match object_type {
        "container" => container::inspect::inspect_json(node, name, include_size),
        "image" => image::inspect::inspect_json(node, name, &PlatformChoice::default()),
        "network" => network::inspect::inspect_json(node, name),
        "volume" => volume::inspect_json(node, name),
        "service" => service::inspect::inspect_json(node, name),
        "task" => service::inspect::inspect_task_json(node, name),
        "node" => nodes::inspect_json(node, name),
        "secret" => blob::inspect_json(node, BlobKind::Secret, name),
        "config" => blob::inspect_json(node, BlobKind::Config, name),
        unknown_type => Err(anyhow!("{unknown_type:?} is not a kind of object: see --type in `skep inspect --help`")),
    }
}
