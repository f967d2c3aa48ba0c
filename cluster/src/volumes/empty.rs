//! Lets a slot leave a node that can no longer take it, if it has no files there.
//!
//! Only a report from after the slot's tasks have stopped shows that. A node that is down gives none, so its slots wait.

use super::copies::CopyEdits;
use crate::api::StoreAction;
use crate::inventory::{Displaced, Inventory};
use crate::model::Service;
use crate::store::{View, update};

/// Unpins one displaced slot that has stopped and has no files.
pub(super) fn release_empty_slot(
    view: &View,
    inventory: &Inventory,
    displaced: &[Displaced<'_>],
) -> Option<Vec<StoreAction>> {
    let Displaced { service, task, node, .. } = displaced.iter().find(|it| {
        let mut tasks = view
            .tasks_of_node(&it.node.id)
            .filter(|task| (&task.service_id, task.slot) == (&it.service.id, it.task.slot));
        !tasks.any(|task| task.is_on_its_node()) && it.is_empty(view, inventory) == Some(true)
    })?;
    let (mut edits, mut service, slot) = (CopyEdits::new(view), Service::clone(service), task.slot_name());
    for copy in view.copies_of_slot(task, Some(node)) {
        edits.existing(copy).slots.retain(|it| *it != slot);
    }
    service.volume_nodes.remove(&task.slot);
    Some(edits.into_actions().chain([update(service)]).collect())
}
