//! The level of the swarm's state, which keeps it readable by every manager during a rolling upgrade.
//!
//! A manager stops at a field that it does not know. So the level in the cluster object rises only when all managers have reported this
//! release's. Until then, the leader writes objects in the previous release's form, and **rejects whole any change that has no such
//! form**: a request is never applied in part.

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use skep_cluster_api::store_action::Action;
use skep_cluster_api::{StoreAction, StoreTransaction};
use skep_cluster_model::version::{LEVEL, PREVIOUS_LEVEL};
use skep_cluster_model::{Placement, Task, TaskSpec, previous_release};

use super::{View, create};

include!(concat!(env!("OUT_DIR"), "/state_fields.rs"));

struct Message {
    name: &'static str,
    /// The fields that are new, or may contain something new.
    fields: &'static [Field],
}

struct Field {
    number: u32,
    name: &'static str,
    kind: Kind,
}

enum Kind {
    /// The previous release does not know the field.
    New,
    /// A nested message, by its index in `MESSAGES`.
    Message(usize),
    Enum {
        new_values: &'static [u64],
    },
}

/// A field that not all managers support yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{field} has to wait until every manager runs a release of skep that supports it: upgrade the other managers, or \
     remove those that are gone (node rm)"
)]
pub struct UnsupportedByManagers {
    /// The protobuf field, as `MESSAGE.FIELD`.
    field: String,
}

/// The level that may be written. A swarm that is being created has the highest. An older swarm that was stopped for its upgrade has at
/// least the previous release's, because older managers are refused.
pub(crate) fn schema_level(view: &View) -> u32 {
    view.cluster().map_or(LEVEL, |cluster| cluster.level.clamp(PREVIOUS_LEVEL, LEVEL))
}

/// Checks that the actions can be written at `level`.
///
/// # Errors
/// An action uses a field that a manager may not know. The error names the first one.
pub fn check_actions_fit_level(level: u32, actions: &[StoreAction]) -> Result<(), UnsupportedByManagers> {
    if level == LEVEL {
        return Ok(());
    }
    actions.iter().try_for_each(|action| downgrade(&mut action.clone()))
}

/// The first field of a task that an agent of the previous release would ignore. Agents need neither placement nor restart policy.
pub fn field_unknown_to_previous_agents(spec: &TaskSpec) -> Option<String> {
    let spec = TaskSpec { restart: None, placement: Placement::default(), ..spec.clone() };
    downgrade(&mut create(Task { spec, ..Task::default() })).err().map(|unsupported| unsupported.field)
}

/// Converts a transaction to the form that all managers can read.
///
/// # Errors
/// As [`check_actions_fit_level`].
pub(crate) fn downgrade_for_managers(
    view: &View,
    mut transaction: StoreTransaction,
) -> Result<StoreTransaction, UnsupportedByManagers> {
    if schema_level(view) < LEVEL {
        transaction.actions.iter_mut().try_for_each(downgrade)?;
    }
    Ok(transaction)
}

fn downgrade(action: &mut StoreAction) -> Result<(), UnsupportedByManagers> {
    if let Some(Action::Create(object) | Action::Update(object)) = &mut action.action {
        previous_release::to_stored_form(object);
    }
    find_new_field(MESSAGES, 0, &action.encode_to_vec()).map_or(Ok(()), |field| Err(UnsupportedByManagers { field }))
}

/// Names the first field in `bytes`, an encoded `messages[index]`, that is new or has a new value.
fn find_new_field(messages: &[Message], index: usize, mut bytes: &[u8]) -> Option<String> {
    let message = &messages[index];
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let start = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        let Some(field) = message.fields.iter().find(|field| field.number == number) else { continue };
        let mut value = &start[..start.len() - bytes.len()];
        if wire_type == WireType::LengthDelimited {
            decode_varint(&mut value).ok()?;
        }
        let is_new = match field.kind {
            Kind::New => true,
            // A repeated field has several values.
            Kind::Enum { new_values } => {
                std::iter::from_fn(|| decode_varint(&mut value).ok()).any(|number| new_values.contains(&number))
            }
            Kind::Message(nested_index) => match find_new_field(messages, nested_index, value) {
                Some(nested_field) => return Some(nested_field),
                None => false,
            },
        };
        if is_new {
            return Some(format!("{}.{}", message.name, field.name));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{ObjectKind, ObjectRef};
    use skep_cluster_model::{Cluster, Node, Service, UpdateStatus};

    use super::*;

    #[test]
    fn objects_have_new_fields_unless_they_are_in_the_form_of_the_previous_release() {
        let service = Service { update_status: Some(UpdateStatus::default()), ..Service::default() };
        for (action, field) in [
            (create(Task::default()), "TaskStatus.details"),
            (create(service), "UpdateStatus.details"),
            (create(Node::default()), "NodeStatus.condition"),
        ] {
            assert_eq!(find_new_field(MESSAGES, 0, &action.encode_to_vec()).as_deref(), Some(field));
            assert_eq!(check_actions_fit_level(PREVIOUS_LEVEL, &[action]), Ok(()));
        }
        assert_eq!(field_unknown_to_previous_agents(&TaskSpec::default()), None);
    }

    #[test]
    fn new_value_of_an_enum_counts_as_a_new_field() {
        const KIND: Field =
            Field { number: 1, name: "kind", kind: Kind::Enum { new_values: &[ObjectKind::Blob as u64] } };
        let find = |kind: ObjectKind| {
            let reference = ObjectRef { kind: kind.into(), id: "a".into() };
            find_new_field(&[Message { name: "ObjectRef", fields: &[KIND] }], 0, &reference.encode_to_vec())
        };
        assert_eq!((find(ObjectKind::Task), find(ObjectKind::Blob)), (None, Some("ObjectRef.kind".to_owned())));
    }

    #[test]
    fn stored_level_of_an_older_swarm_counts_as_the_previous_level() {
        for (level, expected) in [(0, PREVIOUS_LEVEL), (PREVIOUS_LEVEL, PREVIOUS_LEVEL), (LEVEL, LEVEL)] {
            let (mut view, actions) = (View::default(), vec![create(Cluster { level, ..Cluster::default() })]);
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
            assert_eq!(schema_level(&view), expected);
        }
    }
}
