//! Generates the table of the fields of the swarm's state, and marks those that the previous release does not know.
#![allow(clippy::disallowed_methods, reason = "Cargo passes the output directory in an environment variable")]

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;
use std::path::Path;

use protox::prost_reflect::{DescriptorPool, Kind};

fn main() -> Result<(), Box<dyn Error>> {
    let table = generate_table(&parse("../proto")?, &parse("../tests/formats/previous")?)?;
    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("state_fields.rs"), table)?)
}

fn parse(directory: &str) -> Result<DescriptorPool, Box<dyn Error>> {
    println!("cargo:rerun-if-changed={directory}");
    Ok(DescriptorPool::from_file_descriptor_set(protox::compile(["node.proto"], [directory])?)?)
}

/// Returns the Rust code that `src/schema_version.rs` includes. It lists every message that a store action can contain.
fn generate_table(current: &DescriptorPool, previous: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let root = current.get_message_by_name("skep.v1.StoreAction").ok_or("there is no StoreAction")?;
    let mut index_by_name = BTreeMap::from([(root.full_name().to_owned(), 0)]);
    let mut messages = vec![root];
    let mut code = "static MESSAGES: &[Message] = &[\n".to_owned();
    let mut position = 0;
    while let Some(message) = messages.get(position).cloned() {
        position += 1;
        writeln!(code, "    Message {{ name: {:?}, fields: &[", message.name())?;
        let previous_message = previous.get_message_by_name(message.full_name());
        for field in message.fields() {
            let is_new = previous_message.as_ref().and_then(|message| message.get_field(field.number())).is_none();
            let kind = match field.kind() {
                _ if is_new => "Kind::New".to_owned(),
                Kind::Message(nested) => {
                    let index = *index_by_name.entry(nested.full_name().to_owned()).or_insert(messages.len());
                    if index == messages.len() {
                        messages.push(nested);
                    }
                    format!("Kind::Message({index})")
                }
                Kind::Enum(values) => {
                    let previous_values = previous.get_enum_by_name(values.full_name());
                    let is_new = |number: &i32| previous_values.as_ref().and_then(|it| it.get_value(*number)).is_none();
                    let new_values = Vec::from_iter(values.values().map(|value| value.number()).filter(is_new));
                    format!("Kind::Enum {{ new_values: &{new_values:?} }}")
                }
                _ => continue,
            };
            writeln!(code, "        Field {{ number: {}, name: {:?}, kind: {kind} }},", field.number(), field.name())?;
        }
        writeln!(code, "    ] }},")?;
    }
    writeln!(code, "];")?;
    Ok(code)
}
