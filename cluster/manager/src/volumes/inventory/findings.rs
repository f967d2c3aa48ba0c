//! Finds a service's volume that has other files on another node, as when that node was down at the service's first start.

use skep_cluster_api::{FoundVolume, VolumeCopy};
use skep_cluster_model::{DataLabel, DataSource, Node, Service};
use skep_cluster_store::View;

use super::Inventory;

pub struct Finding<'a> {
    pub service: &'a Service,
    /// Stays the same for as long as the finding lasts.
    pub id: String,
    pub volume: &'a str,
    pub node_id: &'a str,
    pub cause: String,
    pub remedy: String,
}

pub fn find_problems<'a>(view: &'a View, inventory: &'a Inventory) -> Vec<Finding<'a>> {
    let volumes =
        inventory.idle_volumes(view).filter(|(_, _, volume)| volume.has_files && volume.data_label.is_empty());
    let findings = volumes.filter_map(|(node, name, volume)| unused_copy(view, node, name, volume));
    findings.filter(|it| inventory.is_settled(view, it.node_id, it.volume)).collect()
}

/// A volume that no slot uses, with the name of one that a replica writes to on another node.
fn unused_copy<'a>(view: &'a View, node: &'a Node, name: &'a str, volume: &'a FoundVolume) -> Option<Finding<'a>> {
    if view.volume_copy(name, &node.id).is_some_and(|copy| !copy.slots.is_empty() || view.is_superseded(copy)) {
        return None;
    }
    let (copy, service) = view.copies_of_volume(name).find_map(|copy| {
        let is_meant = |it: &DataSource<'_>| it.name == name && it.is_writable && it.label != Some(DataLabel::Separate);
        let writes = |(user, slot): &(&Service, u64)| *slot != 0 && user.data_sources(*slot, None).iter().any(is_meant);
        let (service, _) = view.recorded_users(copy).into_iter().find(writes)?;
        Some((copy, service))
    })?;
    let is_same_data = view.data_identity(copy).zip(volume.identity.as_ref()).is_some_and(|(a, b)| a.id == b.id);
    let (host, used_host) = (node.hostname(), view.node(&copy.node_id).map_or(&*copy.hostname, Node::hostname));
    let content = if is_same_data { "another state of its data" } else { "other data" };
    Some(Finding {
        service,
        id: VolumeCopy::id_of(name, &node.id),
        volume: name,
        node_id: &node.id,
        cause: format!("{} uses volume {name} on {used_host}, and the one on {host} has {content}", service.name()),
        remedy: match view.node(&copy.node_id) {
            Some(used_node) if !used_node.is_down() => format!(
                "if {used_host} has the right data, run `skep volume use-existing {name} --from {used_host}`; otherwise run `skep \
                 volume move {name} --from {host} --to {used_host} --replace`"
            ),
            None => {
                format!("to continue with the files on {host}, run `skep volume use-existing {name} --from {host}`")
            }
            Some(_) => format!(
                "bring back the node that has the data, or remove it with `skep node rm {}` and run `skep volume use-existing {name} \
                 --from {host}`",
                view.node_reference(&copy.node_id)
            ),
        },
    })
}
