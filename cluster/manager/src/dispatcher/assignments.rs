//! Computes the assignment messages for a node: the complete set first, then deltas.

use std::collections::BTreeMap;

use itertools::{EitherOrBoth, Itertools};
use skep_cluster_api::{EncodedChanges, SplicedAssignments};
use skep_cluster_model::{Assignment, AssignmentKey, Assignments, Batch, Change, NetworkId};

use super::tables::{Table, Tables};

/// Secret and config contents are sent in chunks of about this many bytes, because message size is limited.
const BLOB_BYTES_MAX: usize = 16 << 20;

/// One assignment update message from the leader to a node.
#[derive(Debug)]
pub struct AssignmentUpdate {
    /// The changes specific to this node.
    pub(super) batch: Batch,
    /// The changes to the node's network tables and proxy configuration, sent after the node-specific changes.
    shared: Vec<EncodedChanges>,
}

impl AssignmentUpdate {
    /// Whether the update affects the node's networks.
    pub(super) fn affects_networks(&self) -> bool {
        self.batch.complete || !self.shared.is_empty() || self.batch.changes.iter().any(Change::affects_networks)
    }
}

impl From<AssignmentUpdate> for SplicedAssignments {
    fn from(update: AssignmentUpdate) -> Self {
        Self::new(update.batch.into(), update.shared)
    }
}

/// The assignments sent to a node in this session.
#[derive(Debug, Default)]
pub struct SentAssignments {
    /// The assignments specific to this node.
    node_assignments: Assignments,
    /// The store version at which `node_assignments` was computed. 0 forces a recomputation.
    computed_at: u64,
    /// The tables of the node's networks, as last sent to it.
    tables: BTreeMap<NetworkId, Table>,
    /// The configuration of the node's proxy, as last sent to it.
    proxy: Option<Table>,
    /// The encoded changes in the node's last message, cached for other nodes that get the same ones.
    shared: Vec<EncodedChanges>,
    /// The sequence number of the node's assignment set.
    pub(crate) sequence: u64,
    /// The last update did not fit in one message.
    pub(crate) has_more: bool,
}

impl SentAssignments {
    /// Whether nothing was sent yet, so that the next update is the complete set.
    pub fn is_empty(&self) -> bool {
        self.sequence == 0
    }

    /// Forces the next update to recompute this node's assignments, and drops the encoded changes shared with other nodes. This is done to
    /// free memory. A node's status reports trigger no update for that node, so those changes and old copies of its tasks would otherwise
    /// stay cached.
    pub(crate) fn invalidate_cached_assignments(&mut self) {
        self.computed_at = 0;
        self.shared.clear();
    }

    /// The next update that brings the node in line with `tables`, or its first part; `None` if the node is up to date.
    pub fn compute_next_update(&mut self, tables: &Tables, node_id: &str) -> Option<AssignmentUpdate> {
        let mut changes = Vec::new();
        if self.has_more || self.computed_at == 0 || self.computed_at < tables.node_assignments_version(node_id) {
            changes = self.diff_node_assignments(tables.node_specific_assignments(node_id));
            self.computed_at = tables.view().version();
        }
        let networks = self.node_assignments.keys().map_while(|key| match key {
            AssignmentKey::Network(id) => Some(id),
            _ => None,
        });
        let node_tables = networks.filter_map(|id| Some((id.clone(), tables.network_table(id)?.clone()))).collect();
        let mut shared_changes = self.diff_network_tables(node_tables, &mut changes);
        let previous_proxy = std::mem::replace(&mut self.proxy, tables.proxy_table(node_id).cloned());
        match &self.proxy {
            Some(table) => shared_changes.extend(table.changes_since(previous_proxy.as_ref())),
            None => changes.extend(previous_proxy.iter().flat_map(Table::changes_removing_all_entries)),
        }
        self.build_update(changes, shared_changes)
    }

    fn diff_node_assignments(&mut self, mut desired_assignments: Assignments) -> Vec<Change> {
        self.defer_excess_secrets(&mut desired_assignments);
        let (mut changes, mut upserts) = (Vec::new(), Vec::new());
        for sent_and_desired in
            self.node_assignments.iter().merge_join_by(&desired_assignments, |(sent, _), (key, _)| sent.cmp(key))
        {
            match sent_and_desired {
                EitherOrBoth::Left((key, _)) => changes.push(Change::Remove(key.clone())),
                EitherOrBoth::Both((_, sent), (_, desired_assignment)) if sent.has_same_content(desired_assignment) => {
                }
                EitherOrBoth::Both(_, (_, desired_assignment)) | EitherOrBoth::Right((_, desired_assignment)) => {
                    upserts.push(Change::Put(desired_assignment.clone()));
                }
            }
        }
        changes.append(&mut upserts);
        self.node_assignments = desired_assignments;
        changes
    }

    /// Returns the changes to the network tables. Removals for networks that the node has left are appended to
    /// `changes`.
    fn diff_network_tables(
        &mut self,
        tables: BTreeMap<NetworkId, Table>,
        changes: &mut Vec<Change>,
    ) -> Vec<EncodedChanges> {
        let removed_tables = self.tables.iter().filter(|(network, _)| !tables.contains_key(*network));
        changes.extend(removed_tables.flat_map(|(_, table)| table.changes_removing_all_entries()));
        let table_deltas =
            tables.iter().filter_map(|(network, table)| table.changes_since(self.tables.get(network))).collect();
        self.tables = tables;
        table_deltas
    }

    fn build_update(&mut self, changes: Vec<Change>, shared_changes: Vec<EncodedChanges>) -> Option<AssignmentUpdate> {
        let is_first_update = self.is_empty();
        if changes.is_empty() && shared_changes.is_empty() && !is_first_update {
            return None;
        }
        let applies_to = self.sequence.to_string();
        self.sequence += 1;
        self.shared.clone_from(&shared_changes);
        let batch = Batch { complete: is_first_update, applies_to, results_in: self.sequence.to_string(), changes };
        Some(AssignmentUpdate { batch, shared: shared_changes })
    }

    /// Defers to a later update the secrets and configs that would make the message too large. Their tasks wait until they arrive.
    fn defer_excess_secrets(&mut self, desired_assignments: &mut Assignments) {
        let mut total_bytes = 0;
        let original_count = desired_assignments.len();
        desired_assignments.retain(|key, assignment| match assignment {
            Assignment::Blob(secret) if !self.node_assignments.contains_key(key) => {
                let fits_in_message = total_bytes == 0 || total_bytes + secret.data.len() <= BLOB_BYTES_MAX;
                total_bytes += if fits_in_message { secret.data.len() } else { 0 };
                fits_in_message
            }
            _ => true,
        });
        self.has_more = desired_assignments.len() < original_count;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_cluster_model::{AssignedBlob, Task, TaskState, TaskStatus};

    use super::*;

    fn set(tasks: &[(&str, TaskState, TaskState)]) -> Assignments {
        let assignment = |(id, desired, observed): &(&str, TaskState, TaskState)| {
            let status = TaskStatus { state: *observed, ..TaskStatus::default() };
            let task = Task { id: (*id).into(), desired_state: *desired, status, ..Task::default() };
            Assignment::Task(Arc::new(task))
        };
        tasks.iter().map(assignment).map(|assignment| (assignment.key(), assignment)).collect()
    }

    fn step(sent: &mut SentAssignments, desired: Assignments) -> Option<Batch> {
        let changes = sent.diff_node_assignments(desired);
        sent.build_update(changes, Vec::new()).map(|update| update.batch)
    }

    #[test]
    fn assignments_are_sent_as_a_complete_set_and_then_as_deltas() {
        let mut sent = SentAssignments::default();
        let first = step(&mut sent, set(&[("a", TaskState::Running, TaskState::Assigned)])).unwrap();
        assert_eq!((first.complete, first.changes.len()), (true, 1));
        assert!(step(&mut sent, set(&[("a", TaskState::Running, TaskState::Running)])).is_none());
        let changed = step(&mut sent, set(&[("a", TaskState::Shutdown, TaskState::Running)])).unwrap();
        assert_eq!((changed.complete, changed.changes.len()), (false, 1));
        let next = step(&mut sent, set(&[("b", TaskState::Running, TaskState::Assigned)])).unwrap();
        assert_eq!(next.applies_to, changed.results_in);
        assert!(matches!(next.changes.as_slice(), [Change::Remove(_), Change::Put(_)]), "{next:?}");
    }

    #[test]
    fn large_secret_assignments_are_split_across_messages() {
        let secret = |index: usize| {
            let secret =
                AssignedBlob { id: index.to_string(), data: vec![0; 1 << 20].into(), ..AssignedBlob::default() };
            Assignment::Blob(Arc::new(secret))
        };
        let desired: Assignments = (0..40).map(secret).map(|secret| (secret.key(), secret)).collect();
        let mut sent = SentAssignments::default();
        let mut batches = Vec::new();
        while let Some(batch) = step(&mut sent, desired.clone()) {
            batches.push((batch.complete, batch.changes.len(), sent.has_more));
        }
        assert_eq!(batches, [(true, 16, true), (false, 16, true), (false, 8, false)]);
    }

    #[test]
    fn empty_initial_assignment_set_is_sent() {
        let mut sent = SentAssignments::default();
        assert!(step(&mut sent, Assignments::new()).unwrap().complete);
        assert!(step(&mut sent, Assignments::new()).is_none());
    }
}
