//! Generates the table of the release that introduced each field of the swarm's state.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

/// Generates the Rust tables that `src/store/schema_version.rs` includes. They list every protobuf message that a store transaction can
/// contain, and the skep release that introduced each field.
pub(crate) fn generate_schema_tables(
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
