//! `volume ls --all-nodes`: joins what the nodes report with the managers' records.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use skep_cluster_api::{ListVolumesRequest, ListVolumesResponse, VolumeCopy, VolumeStatus};

use super::health::backups_of_copy;
use crate::Result;
use crate::client::Swarm;
use crate::docker::volume::Volume;
use crate::filters::Filters;
use crate::swarm::maintenance::NodeResult;
use crate::time::timestamp;

/// The volumes of all nodes.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmVolumes {
    /// The volumes, sorted by name, then by node.
    pub volumes: Vec<NodeVolume>,
    /// One warning for each node that did not respond.
    pub warnings: Vec<String>,
}

/// A volume on one node.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeVolume {
    /// The node's host name.
    pub node: String,
    /// The volume's name.
    pub name: String,
    /// Bytes on disk, if known.
    pub size: Option<u64>,
    /// The slots that store their data in this volume, such as `db.1`.
    pub slots: Vec<String>,
    /// When the volume's last successful backup started.
    pub last_backup: Option<Timestamp>,
    /// Why the volume's data is unavailable, and why its backup counts as failed; empty if neither applies.
    pub problem: String,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
}

/// A volume on one node, with the ID of the data that the swarm expects it to hold.
#[derive(Debug, Clone)]
pub struct IdentifiedVolume {
    /// The volume's details, as listed by `volume ls --all-nodes`.
    pub volume: NodeVolume,
    /// The ID of the volume's data; empty if the managers do not know it.
    pub data_id: String,
}

impl Swarm {
    /// Queries every node for its volumes and their sizes. For a node that does not respond, lists the volumes that tasks have used there.
    ///
    /// # Errors
    /// A filter is invalid, or the managers are unreachable.
    pub async fn list_all_volumes(&self, filters: &Filters) -> Result<SwarmVolumes> {
        let (identified, warnings) = self.list_identified_volumes(filters).await?;
        Ok(SwarmVolumes { volumes: identified.into_iter().map(|identified| identified.volume).collect(), warnings })
    }

    /// The volumes of [`Self::list_all_volumes`] with their data IDs, and its warnings.
    ///
    /// # Errors
    /// A filter is invalid, or the managers are unreachable.
    pub async fn list_identified_volumes(&self, filters: &Filters) -> Result<(Vec<IdentifiedVolume>, Vec<String>)> {
        let volume_listing = self.client().list_volumes(ListVolumesRequest {}).await?;
        let nodes = self.volume_usage_of_all_nodes(filters).await?;
        let recorded_copies = volume_listing.volumes.iter().filter_map(|status| Some((status.copy.as_ref()?, status)));
        let mut recorded_copies: BTreeMap<&str, _> =
            recorded_copies.map(|copy_and_status| (&*copy_and_status.0.id, copy_and_status)).collect();
        let (mut volumes, default_status) = (Vec::new(), VolumeStatus::default());
        for node in &nodes {
            for volume in node.result.iter().flatten() {
                let default_copy = VolumeCopy {
                    id: VolumeCopy::id_of(&volume.name, &node.node_id),
                    name: volume.name.clone(),
                    hostname: node.hostname.clone(),
                    ..VolumeCopy::default()
                };
                let (volume_copy, status) =
                    recorded_copies.remove(&*default_copy.id).unwrap_or((&default_copy, &default_status));
                let mut volume_row = describe_copy(&volume_listing, volume_copy, status, &status.problem);
                volume_row.volume.node.clone_from(&node.hostname);
                volume_row.volume.size = volume.usage_data.and_then(|usage| u64::try_from(usage.size).ok());
                volume_row.volume.labels = volume.labels.clone().unwrap_or_default();
                volumes.push(volume_row);
            }
        }
        // List the volume copies that only the managers know about, but only if no filter is set. The managers' records lack the fields
        // that the filters match on.
        for (volume_copy, status) in recorded_copies.into_values().filter(|_| *filters == Filters::default()) {
            let absence_reason =
                explain_absence(volume_copy, status, nodes.iter().find(|node| node.node_id == volume_copy.node_id));
            volumes.extend(
                absence_reason
                    .map(|absence_reason| describe_copy(&volume_listing, volume_copy, status, absence_reason)),
            );
        }
        volumes.sort_by(|a, b| (&a.volume.name, &a.volume.node).cmp(&(&b.volume.name, &b.volume.node)));
        Ok((volumes, nodes.iter().filter_map(|node| warn_of_silent_node(node, &nodes)).collect()))
    }
}

type NodeListing = NodeResult<Vec<Volume>>;

fn warn_of_silent_node(node: &NodeListing, all_nodes: &[NodeListing]) -> Option<String> {
    let error = node.result.as_ref().err()?;
    let has_rejoined =
        all_nodes.iter().any(|other_node| other_node.hostname == node.hostname && other_node.result.is_ok());
    (!has_rejoined).then(|| format!("cannot list the volumes of {}: {error}", node.hostname))
}

/// The problem to show for a recorded volume copy that its node did not list; `None` if its absence is not a problem.
fn explain_absence<'a>(copy: &VolumeCopy, status: &'a VolumeStatus, node: Option<&NodeListing>) -> Option<&'a str> {
    match node.map(|node| &node.result) {
        _ if !status.problem.is_empty() && !status.users.is_empty() => Some(&status.problem),
        Some(Err(_)) => Some("its node does not respond"),
        Some(Ok(_)) if copy.is_unconfirmed => Some("missing: restore it"),
        _ => None,
    }
}

fn describe_copy(
    volume_listing: &ListVolumesResponse,
    copy: &VolumeCopy,
    status: &VolumeStatus,
    data_problem: &str,
) -> IdentifiedVolume {
    let (last_success_ns, mut problems) = backups_of_copy(volume_listing, copy);
    // A backup that failed because the data is missing repeats `data_problem`, so omit its message.
    problems.retain(|problem| data_problem.is_empty() || !problem.contains(data_problem));
    problems.insert(0, data_problem.to_owned());
    problems.retain(|problem| !problem.is_empty());
    problems.dedup();
    let format_slot = |service: &str, slot| if slot == 0 { service.to_owned() } else { format!("{service}.{slot}") };
    let volume = NodeVolume {
        node: copy.hostname.clone(),
        name: copy.name.clone(),
        slots: status.users.iter().map(|volume_user| format_slot(&volume_user.service, volume_user.slot)).collect(),
        last_backup: last_success_ns.and_then(timestamp),
        problem: problems.join("; "),
        ..NodeVolume::default()
    };
    IdentifiedVolume { volume, data_id: status.data_id.clone() }
}
