//! `volume ls --all-nodes`: joins what the nodes report with the managers' records.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use skep_cluster::api::{ListVolumesRequest, VolumeCopy, VolumeOperation, VolumePhase, VolumeStatus};

use crate::Result;
use crate::client::Swarm;
use crate::filters::Filters;
use crate::time::timestamp;

/// The volumes of all nodes.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmVolumes {
    /// By name, then by node.
    pub volumes: Vec<NodeVolume>,
    /// One for each node that did not respond.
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
    /// The slots that have their data in it, as `db.1`.
    pub slots: Vec<String>,
    /// When its last successful backup started.
    pub last_backup: Option<Timestamp>,
    /// Why it is unavailable, or why its last backup failed; empty if neither.
    pub problem: String,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
}

impl Swarm {
    /// Asks every node for its volumes and their sizes. Of a node that does not respond, lists those that tasks have used.
    ///
    /// # Errors
    /// A filter is invalid, or the managers are unreachable.
    pub async fn list_all_volumes(&self, filters: &Filters) -> Result<SwarmVolumes> {
        let state = self.client().list_volumes(ListVolumesRequest {}).await?;
        let mut listed = SwarmVolumes::default();
        let nodes = self.volume_usage_of_all_nodes(filters).await?;
        for node in &nodes {
            let recorded = state.volumes.iter().filter_map(|status| Some((status.copy.as_ref()?, status)));
            let mut recorded: BTreeMap<&str, _> =
                recorded.filter(|(copy, _)| copy.node_id == node.node_id).map(|it| (it.0.name.as_str(), it)).collect();
            let row = |copy: &VolumeCopy, status: &VolumeStatus| NodeVolume {
                node: node.hostname.clone(),
                ..describe_copy(copy, status, &state.operations)
            };
            for volume in node.result.iter().flatten() {
                let unrecorded =
                    VolumeCopy { name: volume.name.clone(), hostname: node.hostname.clone(), ..VolumeCopy::default() };
                let unused = VolumeStatus::default();
                let (copy, status) = recorded.remove(volume.name.as_str()).unwrap_or((&unrecorded, &unused));
                listed.volumes.push(NodeVolume {
                    size: volume.usage_data.and_then(|usage| u64::try_from(usage.size).ok()),
                    labels: volume.labels.clone().unwrap_or_default(),
                    ..row(copy, status)
                });
            }
            // The records have too little to apply filters to.
            for (copy, status) in recorded.into_values().filter(|_| *filters == Filters::default()) {
                let problem = match &node.result {
                    Err(_) => "its node does not respond",
                    Ok(_) if copy.is_unconfirmed => "missing: restore it",
                    Ok(_) => continue,
                };
                listed.volumes.push(NodeVolume { problem: problem.to_owned(), ..row(copy, status) });
            }
            let has_rejoined = || nodes.iter().any(|other| other.hostname == node.hostname && other.result.is_ok());
            if let Err(error) = &node.result
                && !has_rejoined()
            {
                listed.warnings.push(format!("cannot list the volumes of {}: {error}", node.hostname));
            }
        }
        listed.volumes.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
        Ok(listed)
    }
}

fn describe_copy(copy: &VolumeCopy, status: &VolumeStatus, operations: &[VolumeOperation]) -> NodeVolume {
    let series = copy.series();
    let backups =
        || operations.iter().filter(|it| it.is_backup() && it.volumes.contains(&copy.name) && it.series == series);
    let good_ns =
        backups().filter(|backup| backup.phase() == VolumePhase::Complete).map(|backup| backup.started_ns).max();
    let failed = backups().find(|backup| super::operations::is_unresolved_backup_failure(backup, operations));
    let slot = |service: &str, slot| if slot == 0 { service.to_owned() } else { format!("{service}.{slot}") };
    NodeVolume {
        name: copy.name.clone(),
        slots: status.users.iter().map(|user| slot(&user.service, user.slot)).collect(),
        last_backup: good_ns.and_then(timestamp),
        problem: failed.map(|backup| format!("backup failed: {}", backup.error)).unwrap_or_default(),
        ..NodeVolume::default()
    }
}
