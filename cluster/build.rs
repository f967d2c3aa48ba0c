//! Generates the table of the release that introduced each field of the swarm's state.
#![allow(
    clippy::disallowed_methods,
    reason = "Cargo passes the output directory to build scripts in an environment \
                         variable"
)]

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

/// The protobuf definitions of earlier releases, oldest first. A release that extends the swarm's state must add the previous release's
/// definitions here.
const EARLIER_RELEASES: [&str; 3] =
    ["tests/formats/first/wire", "tests/formats/second/wire", "tests/formats/third/wire"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let load_pool = |directory| {
        Ok::<_, Box<dyn Error>>(DescriptorPool::from_file_descriptor_set(protox::compile(
            ["node.proto"],
            [directory],
        )?)?)
    };
    let earlier_pools = EARLIER_RELEASES.into_iter().map(load_pool).collect::<Result<Vec<_>, _>>()?;
    let levels_path = std::path::Path::new(&std::env::var("OUT_DIR")?).join("levels.rs");
    std::fs::write(levels_path, generate_schema_tables(&load_pool("proto")?, &earlier_pools)?)?;
    Ok(())
}

/// Generates the Rust tables that `src/store/schema_version.rs` includes. They list every protobuf message that a store transaction can
/// contain, and the skep release that introduced each field.
fn generate_schema_tables(
    current_pool: &DescriptorPool,
    earlier_pools: &[DescriptorPool],
) -> Result<String, Box<dyn Error>> {
    let root_message =
        current_pool.get_message_by_name("skep.v1.StoreTransaction").ok_or("there is no StoreTransaction")?;
    let mut message_queue = vec![root_message];
    let mut index_by_message = BTreeMap::from([(message_queue[0].full_name().to_owned(), 0)]);
    let mut generated_code =
        format!("pub(crate) const LEVEL: u32 = {};\nstatic MESSAGES: &[Message] = &[\n", earlier_pools.len());
    let mut queue_index = 0;
    while let Some(message) = message_queue.get(queue_index).cloned() {
        queue_index += 1;
        writeln!(generated_code, "    Message {{ name: {:?}, fields: &[", message.name())?;
        for field in message.fields() {
            let field_kind = match field.kind() {
                Kind::Message(nested_message) => {
                    let message_index =
                        *index_by_message.entry(nested_message.full_name().to_owned()).or_insert(message_queue.len());
                    if message_index == message_queue.len() {
                        message_queue.push(nested_message);
                    }
                    format!("Kind::Message({message_index})")
                }
                Kind::Enum(enum_values) => {
                    let first_release = |number| {
                        let find_value =
                            |pool: &DescriptorPool| pool.get_enum_by_name(enum_values.full_name())?.get_value(number);
                        earlier_pools.iter().position(|pool| find_value(pool).is_some()).unwrap_or(earlier_pools.len())
                    };
                    let enum_values: Vec<_> =
                        enum_values.values().map(|value| (value.number(), first_release(value.number()))).collect();
                    format!("Kind::Enum(&{enum_values:?})")
                }
                _ => "Kind::Value".to_owned(),
            };
            let first_release =
                earlier_pools.iter().position(|pool| has_field(pool, &message, &field)).unwrap_or(earlier_pools.len());
            let (number, name) = (field.number(), field.name());
            writeln!(
                generated_code,
                "        Field {{ number: {number}, name: {name:?}, since: {first_release}, kind: {field_kind} }},"
            )?;
        }
        writeln!(generated_code, "    ] }},")?;
    }
    writeln!(generated_code, "];")?;
    Ok(generated_code)
}

fn has_field(pool: &DescriptorPool, message: &MessageDescriptor, field: &FieldDescriptor) -> bool {
    pool.get_message_by_name(message.full_name()).is_some_and(|message| message.get_field(field.number()).is_some())
}
