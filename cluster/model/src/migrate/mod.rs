//! Converts what earlier releases have stored, where it is read. The form of the data decides, and never the swarm's level: an object
//! keeps its old form until it is next written.

pub(crate) mod views;

use skep_cluster_api::{Object, object};

/// Moves the details that 0.3.0 stored beside an object into it.
pub fn stored_object(stored: &mut Object) {
    let Some(details) = stored.details.take() else { return };
    match &mut stored.object {
        Some(object::Object::Task(task)) => {
            task.status.get_or_insert_default().details = details.task;
            views::add_missing_reasons(task);
        }
        Some(object::Object::Service(service)) => {
            if let Some(status) = &mut service.update_status {
                status.details = Some(details.update.unwrap_or_default());
            }
        }
        Some(object::Object::Node(node)) => {
            node.status.get_or_insert_default().condition = Some(details.node_condition)
        }
        _ => {}
    }
}
