//! Data on the disks that a service's affinity or backups do not cover, although they seem to.

use itertools::Itertools;

use super::Inventory;
use crate::api::{FoundVolume, VolumeCopy};
use crate::model::{Node, Service};
use crate::store::View;

pub(crate) struct Finding<'a> {
    pub service: &'a Service,
    /// Stays the same for as long as the finding lasts.
    pub id: String,
    /// The volume's name, or the path of an anonymous one.
    pub volume: &'a str,
    pub node_id: &'a str,
    pub cause: String,
    pub remedy: String,
}

pub(crate) fn find_problems<'a>(view: &'a View, inventory: &'a Inventory) -> Vec<Finding<'a>> {
    let mut findings = Vec::new();
    for (node, volumes) in inventory.reports(view) {
        findings.extend(volumes.iter().filter_map(|(name, volume)| anonymous_volume(view, node, name, volume)));
    }
    for (node, name, volume) in inventory.idle_volumes(view).filter(|(_, _, volume)| volume.has_files) {
        findings.extend(unused_copy(view, node, name, volume).filter(|_| inventory.is_settled(view, &node.id, name)));
    }
    for (_, copies) in &view.volume_copies().values().chunk_by(|copy| &copy.name) {
        let copies = Vec::from_iter(copies.map(AsRef::as_ref));
        findings.extend(copies.iter().filter_map(|copy| second_writer(view, copy)));
        findings.extend(split_volume(view, &copies));
    }
    findings
}

fn anonymous_volume<'a>(view: &'a View, node: &'a Node, name: &'a str, volume: &'a FoundVolume) -> Option<Finding<'a>> {
    let mount = volume.mounts.iter().find(|mount| mount.is_anonymous && mount.is_writable)?;
    let task = view.tasks().get(mount.task_id.as_str()).filter(|task| task.is_desired_to_run())?;
    let service = view.services().get(&task.service_id).filter(|it| it.guards_data() || !it.spec.backups.is_empty())?;
    let (target, host) = (&mount.target, node.hostname());
    Some(Finding {
        service,
        id: format!("{}:{target}", service.id),
        volume: target,
        node_id: &node.id,
        cause: format!(
            "{target} in {} is an anonymous volume, so its files are not backed up or moved, and are lost when the task is replaced",
            service.name()
        ),
        remedy: format!(
            "mount a named volume at {target}, or a tmpfs if the files are not needed. To keep them, first stop the writes and run \
             `skep volume export {name} | skep volume import NAME -` on {host}"
        ),
    })
}

/// A volume that no slot uses, with the name of one that a service with affinity uses on another node.
fn unused_copy<'a>(view: &'a View, node: &'a Node, name: &'a str, volume: &'a FoundVolume) -> Option<Finding<'a>> {
    if view.volume_copy(name, &node.id).is_some_and(|copy| !copy.slots.is_empty() || view.is_superseded(copy)) {
        return None;
    }
    let (copy, service) = view.copies_of_volume(name).find_map(|copy| {
        let (service, _) = view.recorded_users(copy).into_iter().find(|(user, _)| user.has_volume_affinity())?;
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

/// Two services that have no copy of a volume in common, although no constraint keeps the first from the second's.
fn split_volume<'a>(view: &'a View, copies: &[&'a VolumeCopy]) -> Option<Finding<'a>> {
    copies.get(1)?;
    let copies = copies.iter().filter(|copy| view.node(&copy.node_id).is_some());
    let users = copies.flat_map(|copy| view.recorded_users(copy).into_iter().map(move |user| (user, *copy)));
    let replicas = users
        .filter(|((service, slot), _)| *slot != 0 && has_replica(view, service, *slot))
        .map(|((service, _), copy)| (service, copy));
    let by_service = replicas.sorted_by_key(|(service, _)| service.name()).chunk_by(|(service, _)| &service.id);
    let by_service = Vec::from_iter(by_service.into_iter().map(|(_, group)| group.collect_vec()));
    itertools::iproduct!(&by_service, &by_service).find_map(|(own, others)| {
        let ((service, copy), (other, other_copy)) = (own[0], others[0]);
        let is_split = (service.has_volume_affinity() || other.has_volume_affinity())
            && !own.iter().any(|(_, copy)| others.iter().any(|(_, other)| other.id == copy.id))
            && view.node(&other_copy.node_id).is_some_and(service.spec.task.constraint_filter());
        let (name, host, other_host) = (&copy.name, view.node_name(&copy.node_id), view.node_name(&other_copy.node_id));
        is_split.then(|| Finding {
            service,
            id: name.clone(),
            volume: name,
            node_id: &copy.node_id,
            cause: format!(
                "{} on {host} and {} on {other_host} have separate volumes {name}, and do not see each other's files",
                service.name(),
                other.name()
            ),
            remedy: format!(
                "to share the files of {host}, run `skep volume move {name} --from {host} --to {other_host} --replace`, which keeps \
                 the others under another name; to keep the volumes apart, give each service a constraint for its node"
            ),
        })
    })
}

fn has_replica(view: &View, service: &Service, slot: u64) -> bool {
    view.tasks_of_service(&service.id).any(|task| task.slot == slot && task.is_desired_to_run())
}

/// Two `--single` services that write to one copy, as after a rename that has left the old service running.
fn second_writer<'a>(view: &'a View, copy: &'a VolumeCopy) -> Option<Finding<'a>> {
    copy.slots.get(1)?;
    let writers = view.tasks_of_node(&copy.node_id).filter(|task| {
        task.spec.single
            && task.is_running_as_desired()
            && task.writable_volume_names(view.node_of(task)).contains(&copy.name)
    });
    let services = writers.filter_map(|task| view.services().get(&task.service_id)).unique_by(|it| &it.id);
    let (service, other) = services.sorted_by_key(|it| it.name()).next_tuple()?;
    Some(Finding {
        service,
        id: format!("{}:writers", copy.id),
        volume: &copy.name,
        node_id: &copy.node_id,
        cause: format!("{} and {} both write to volume {}, despite `single`", service.name(), other.name(), copy.name),
        remedy: "remove the old service with `skep service rm`, or mount the volume read-only in one".to_owned(),
    })
}
