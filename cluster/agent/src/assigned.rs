//! This node's copy of its assignments, updated from the leader's full and incremental messages.

use std::sync::Arc;

use skep_cluster_model::{
    AssignedBlob, Assignment, AssignmentKey, Assignments, Batch, BlobId, Change, NetworkEndpoint, NetworkService,
    NetworkTables, ProxyEntries, Task, TaskId,
};
use skep_common::keyed_map::KeyedSet;

/// An incremental update does not apply to this node's current assignment set; the session must be restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("assignment update is out of sequence: it applies to set {expected}, but this node has set {present}")]
pub(crate) struct OutOfSequence {
    /// The assignment set that the update applies to.
    pub expected: String,
    /// The ID of the version of its assignments that this node currently has.
    pub present: String,
}

/// This node's copy of all its assignments from the leader.
#[derive(Debug, Default)]
pub(crate) struct Assigned {
    /// All assignments except endpoints, services and proxy entries, which may be numerous.
    set: Assignments,
    endpoints: KeyedSet<NetworkEndpoint>,
    services: KeyedSet<NetworkService>,
    proxy: ProxyEntries,
    sequence: String,
    /// A complete assignment set has been received since the agent started.
    pub complete: bool,
}

impl Assigned {
    /// Restores the assignments that were stored on disk.
    pub(crate) fn from_stored(tasks: Vec<Task>, tables: NetworkTables) -> Self {
        let tasks = tasks.into_iter().map(|task| Assignment::Task(Arc::new(task)));
        let assignments =
            tasks.chain(tables.networks.into_iter().map(|network| Assignment::Network(Arc::new(network))));
        let assignment_set = assignments.map(|assignment| (assignment.key(), assignment)).collect();
        Self { set: assignment_set, endpoints: tables.endpoints, services: tables.services, ..Self::default() }
    }

    /// Applies an assignment batch from the leader.
    ///
    /// # Errors
    /// The batch is an incremental update for an assignment set other than the current one.
    pub(crate) fn apply_assignment_batch(&mut self, batch: Batch) -> Result<(), OutOfSequence> {
        if batch.complete {
            *self = Self { complete: true, ..Self::default() };
        } else if batch.applies_to != self.sequence {
            return Err(OutOfSequence { expected: batch.applies_to, present: self.sequence.clone() });
        }
        self.sequence = batch.results_in;
        for change in batch.changes {
            match change {
                Change::Put(Assignment::Endpoint(endpoint)) => _ = self.endpoints.insert(endpoint),
                Change::Put(Assignment::Service(service)) => _ = self.services.insert(service),
                Change::Put(Assignment::Proxy(entry)) => _ = self.proxy.insert(entry.key(), entry),
                Change::Put(assignment) => _ = self.set.insert(assignment.key(), assignment),
                Change::Remove(AssignmentKey::Endpoint(network, address)) => {
                    self.endpoints.remove(&(network, address.into()));
                }
                Change::Remove(AssignmentKey::Service(network, id)) => _ = self.services.remove(&(network, id)),
                Change::Remove(AssignmentKey::Proxy(key)) => _ = self.proxy.remove(&key),
                Change::Remove(key) => _ = self.set.remove(&key),
            }
        }
        Ok(())
    }

    /// The proxy's configuration; `None` until a manager has sent it, since it is never stored.
    pub(crate) fn proxy_entries(&self) -> Option<ProxyEntries> {
        self.complete.then(|| self.proxy.clone())
    }

    /// The tasks assigned to this node.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.set.range(AssignmentKey::Task(TaskId::default())..).filter_map(|(_, assignment)| match assignment {
            Assignment::Task(task) => Some(task),
            _ => None,
        })
    }

    /// The secrets and configs that the node's tasks need.
    pub(crate) fn secrets_and_configs(&self) -> impl Iterator<Item = &Arc<AssignedBlob>> {
        self.set.range(AssignmentKey::Blob(BlobId::default(), 0)..).filter_map(|(_, assignment)| match assignment {
            Assignment::Blob(secret_or_config) => Some(secret_or_config),
            _ => None,
        })
    }

    /// Adds the assigned networks, endpoints and services to the swarm-wide `tables`.
    pub(crate) fn merge_into_network_tables(&self, tables: NetworkTables) -> NetworkTables {
        let networks = self.set.values().map_while(|assignment| match assignment {
            Assignment::Network(network) => Some(network.as_ref().clone()),
            _ => None,
        });
        let (endpoints, services) = (self.endpoints.clone(), self.services.clone());
        NetworkTables { networks: networks.collect(), endpoints, services, ..tables }
    }
}
