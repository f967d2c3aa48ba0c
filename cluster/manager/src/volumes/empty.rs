//! Lets a slot leave a node that can no longer take it, if it has no files there.
//!
//! Only a report from after the slot's tasks have stopped shows that. A node that is down gives none, so its slots wait.

use skep_cluster_api::StoreAction;
use skep_cluster_model::Service;
use skep_cluster_store::{View, update};

use super::copies::CopyEdits;
use crate::orchestrator::shutdown_task_action;
use crate::scheduler::nodes_for_slots;
use crate::volumes::inventory::{Displaced, Inventory};

/// Stops the task of a slot without files whose update needs another node. An update would wait for its successor to be placed.
pub(super) fn stop_empty_predecessor(
    view: &View,
    inventory: &Inventory,
    displaced: &[Displaced<'_>],
    now_ns: i64,
) -> Option<Vec<StoreAction>> {
    displaced.iter().filter(|it| it.task.node_id.is_empty()).find_map(|it| {
        let mut tasks = view.tasks_of_node(&it.node.id).filter(|task| task.is_running_as_desired());
        let predecessor = tasks.find(|task| (&task.service_id, task.slot) == (&it.service.id, it.task.slot))?;
        let can_move = it.is_empty(view, inventory) == Some(true)
            && nodes_for_slots(view, &[(it.service, it.task.slot)], |_| true, now_ns).is_ok();
        can_move.then(|| vec![shutdown_task_action(predecessor, now_ns)])
    })
}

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
