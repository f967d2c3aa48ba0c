//! Makes the files that a node has the data that services use: for `volume use-existing`, and for a migration.

use itertools::Itertools;
use skep_cluster_api::{AcceptLossRequest, DataProblem, ObjectKind, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Node, Service};
use skep_cluster_store::{View, remove, update};

use super::copies::{CopyEdits, set_volume_nodes};
use super::data::edit_record;
use super::loss;
use crate::volumes::inventory::{DataMap, Inventory};

/// Gives each replica of a service the volumes on its node, unless it has a copy already, and pins it there if the service exists. Copies
/// on other nodes stay as they are, so `status` reports those that nothing uses.
pub(crate) fn assign(view: &View, name: &str, volumes: &[String], nodes: &[Option<&Node>]) -> Vec<StoreAction> {
    let (mut edits, service) =
        (CopyEdits::new(view), view.existing_service(name).filter(|it| it.has_volume_affinity()));
    let mut pinned = service.cloned();
    for (slot, node) in (1..).zip(nodes).filter_map(|(slot, node)| Some((slot, (*node)?))) {
        let (slot_name, mut is_at_home) = (format!("{name}.{slot}"), true);
        for volume in volumes {
            match view.copies_of_volume(volume).find(|copy| copy.slots.contains(&slot_name)) {
                Some(copy) => is_at_home &= node.id == copy.node_id.as_str(),
                None => edits.on_node(volume, node).slots.push(slot_name.clone()),
            }
        }
        if let Some(pinned) = pinned.as_mut().filter(|_| is_at_home) {
            pinned.volume_nodes.entry(slot).or_insert_with(|| node.id.to_string());
        }
    }
    edits.into_actions().chain(pinned.filter(|pinned| Some(pinned) != service).map(update)).collect()
}

/// Gives the volume on `node` to one waiting replica of each service that mounts it. Once no replica waits, the unused copies on other
/// nodes count as superseded. No file is deleted. Also returns notes for the user.
///
/// # Errors
/// The node has no such volume, a replica runs on another copy, or a node that is down may have the replica's data.
pub fn choose(
    view: &View,
    inventory: &Inventory,
    name: &str,
    node: Option<&Node>,
) -> Result<(Vec<StoreAction>, Vec<String>), Error> {
    let locations = DataMap::new(view, inventory).locations(name);
    let present = locations.iter().filter(|it| it.found.is_some() || it.has_data && it.users.is_empty());
    let present = present.filter(|it| view.node(it.node_id).is_some() && node.is_none_or(|node| node.id == it.node_id));
    let chosen = match present.collect_vec()[..] {
        [chosen] => chosen,
        [] => {
            let place = node.map_or("any node", Node::hostname);
            return Err(Error::not_found(format!(
                "volume {name} was not found on {place}: see `skep volume ls --all-nodes`; to start without its data, run `skep \
                 volume accept-loss {name}`"
            )));
        }
        ref several => {
            let hosts = several.iter().map(|it| it.hostname).sorted().join(", ");
            return Err(Error::bad_argument(format!(
                "volume {name} exists on several nodes ({hosts}): choose one with --from"
            )));
        }
    };
    let (host, has_problem) = (chosen.hostname, |copy| view.probed_problem(copy) != DataProblem::None);
    if chosen.record.is_some_and(|copy| has_problem(copy) && !copy.slots.is_empty()) {
        let request = AcceptLossRequest { volume: name.to_owned(), from: chosen.node_id.to_owned() };
        return loss::accept(view, &request).map(|(actions, response)| (actions, response.notes));
    }
    let node = view.node(chosen.node_id).ok_or_else(|| Error::not_found(format!("no such node: {host}")))?;
    let waiting = view.unassigned_tasks().filter(|task| task.is_desired_to_run() && task.slot != 0);
    let waiting = waiting.filter(|task| task.volume_names(Some(node)).iter().any(|it| it == name));
    let waiting = waiting.filter_map(|task| Some((view.existing_service(&task.service_annotations.name)?, task.slot)));
    let waiting = waiting.filter(|(service, _)| service.has_volume_affinity());
    let (waiting, excluded): (Vec<_>, Vec<_>) =
        waiting.partition(|(service, _)| service.spec.task.constraint_filter()(node));
    if let Some((service, _)) = excluded.first().filter(|_| waiting.is_empty() && chosen.users.is_empty()) {
        return Err(Error::conflict(format!(
            "the constraints of {} exclude {host}: change them, or choose another node",
            service.name()
        )));
    }
    // A replica that has its own intact copy elsewhere comes last.
    let has_copy = |(service, slot): &(&Service, u64)| {
        locations.iter().any(|it| {
            it.has_data && it.slots.contains(&(service.name(), *slot)) && it.record.is_some_and(|it| !has_problem(it))
        })
    };
    let is_here = |(service, slot): &(&Service, u64)| chosen.slots.contains(&(service.name(), *slot));
    // A replica joins another of its service only if constraints keep it from its own volume.
    let is_displaced = |(service, slot): &(&Service, u64)| {
        let home = service.node_holding_slot_volumes(*slot).and_then(|id| view.node(id));
        home.is_some_and(|home| !service.spec.task.single && !service.spec.task.constraint_filter()(home))
    };
    let takers = waiting.iter().copied().filter(|it| is_here(it) || !chosen.is_used_by(it.0) || is_displaced(it));
    let takers = takers
        .sorted_by_key(|it| (!is_here(it), has_copy(it), it.1))
        .unique_by(|it| (it.0.id.clone(), (is_displaced(it) && chosen.is_used_by(it.0)).then_some(it.1)))
        .collect_vec();
    let used = locations.iter().find(|it| !it.users.is_empty() && takers.is_empty() && chosen.users.is_empty());
    if let Some(used) = used {
        let (user, used_host) = (used.users[0].0.name(), used.hostname);
        let advice = format!(
            "{user} uses volume {name} on {used_host}: to replace that, run `skep volume move {name} --from {host} --to {used_host} --replace`"
        );
        // An outdated copy can be moved only once it counts as separate data.
        let outdated = chosen.record.filter(|copy| view.is_superseded(copy)).ok_or_else(|| Error::conflict(&advice))?;
        let actions = Vec::from_iter(edit_record(view, &outdated.id, |data| data.is_loss_accepted = true));
        return Ok((actions, vec![format!("volume {name} on {host} is now separate data"), advice]));
    }
    let slot_names = takers.iter().map(|(service, slot)| format!("{}.{slot}", service.name())).collect_vec();
    let (mut edits, mut actions, mut notes) = (CopyEdits::new(view), Vec::new(), Vec::new());
    let copy = edits.on_node(name, node);
    copy.slots.extend(slot_names.iter().cloned());
    if chosen.record.is_some_and(has_problem) {
        actions.extend(edit_record(view, &copy.id, |data| data.is_loss_accepted = true));
    }
    notes.push(format!(
        "{} volume {name} on {host}",
        if slot_names.is_empty() { "tasks use".to_owned() } else { format!("{} uses", slot_names.join(", ")) }
    ));
    let is_complete = takers.is_empty() || takers.len() == waiting.len();
    for other in locations.iter().filter(|it| it.node_id != chosen.node_id) {
        let is_taken_from = other.record.filter(|copy| copy.slots.iter().any(|slot| slot_names.contains(slot)));
        let Some(other_node) = view.node(other.node_id) else {
            actions.extend(is_taken_from.map(|copy| remove(ObjectKind::VolumeCopy, &copy.id)));
            continue;
        };
        let mut is_unowned = other.is_unowned();
        if let Some(copy) = is_taken_from {
            loss::check_node_is_up(view, copy)?;
            let copy = edits.existing(copy);
            copy.slots.retain(|slot| !slot_names.contains(slot));
            is_unowned = copy.slots.is_empty();
        }
        if is_complete && is_unowned && !other.is_outdated && other.has_files() {
            actions.extend(edit_record(view, &edits.on_node(name, other_node).id, |data| {
                data.identity = other.found.and_then(|found| found.identity.clone());
                (data.is_superseded, data.is_loss_accepted) = (true, false);
                data.set_problem(DataProblem::Outdated);
            }));
            notes.push(format!(
                "the volume on {} is kept, and no longer used: remove it with `skep volume rm` there",
                other.hostname
            ));
        }
    }
    actions.extend(edits.into_actions().chain(set_volume_nodes(takers, &node.id)));
    Ok((actions, notes))
}
