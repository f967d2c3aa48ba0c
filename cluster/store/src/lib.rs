//! The replicated state: [`View`] is an immutable snapshot, changed only by committed raft entries. [`raft`] replicates it.

#![allow(missing_docs, reason = "only the other crates of the swarm use this one")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

mod admission;
pub mod alerts;
pub mod backup;
mod batch;
mod change_log;
mod debounce_bypass;
mod encryption;
mod events;
mod groups;
mod inert;
mod migrate;
mod names;
mod problem_settings;
mod proxy_options;
mod queries;
pub mod raft;
mod reader;
mod records;
pub mod releases;
mod requests;
pub mod route_memory;
mod routes;
pub mod runs;
mod schema_version;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod view;
mod volume_data;
mod volumes;

pub use self::batch::TRANSACTION_BYTES_MAX;
use std::sync::Arc;

use async_trait::async_trait;
use skep_cluster_api::{Object, ObjectKind, ObjectRef, StoreAction, StoreTransaction, store_action};
use skep_cluster_model::version::LEVEL;
use tokio::sync::watch;

pub use self::batch::{TRANSACTION_ACTIONS_MAX, TransactionBatch, batch_into_transactions};
pub use self::change_log::{ChangeLog, ChangedObjects, ObjectId};
pub use self::debounce_bypass::DebounceBypass;
pub use self::events::{converged_event, reconstruct_task_events};
pub(crate) use self::schema_version::{UnsupportedByManagers, downgrade_for_managers, schema_level};
pub use self::schema_version::{check_actions_fit_level, field_unknown_to_previous_agents};
pub use admission::AdmissionState;
pub use groups::{NodeGroup, ServiceGroup};
pub use reader::{ChangeReader, ViewChanges};
pub use records::remove_record;
pub use view::{ApplyError, Table, View};
pub use volumes::ServiceSlot;

/// Why a transaction was not committed. Transactions never commit partially.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// An object was changed or removed since it was read: read again and decide again.
    #[error("update out of sequence")]
    Conflict(#[from] ApplyError),
    /// This manager is not the leader. The error has the leader's address if it is known.
    #[error("this manager is not the leader{}", .leader.as_deref().map(|a| format!(" (the leader is at {a})")).unwrap_or_default())]
    NotLeader {
        /// HOST:PORT of the leader.
        leader: Option<String>,
    },
    /// No majority of managers responded in time. The transaction may still be committed later.
    #[error("{}", skep_cluster_model::error::NO_LEADER)]
    NoQuorum,
    /// The transaction exceeds the size limit of a log entry.
    #[error("a change of {bytes} bytes is too large for the replicated store")]
    TooLarge {
        /// The encoded size of the transaction.
        bytes: usize,
    },
    /// This manager's disk is full. Nothing was written.
    #[error("{0}: the swarm's state can be read here, but not changed until disk space is freed")]
    Full(String),
    /// Not all managers support the data yet. Nothing was written.
    #[error(transparent)]
    NotYet(#[from] UnsupportedByManagers),
    /// The raft node has stopped.
    #[error("the raft node has stopped: {0}")]
    Stopped(String),
}

/// The replicated store's interface for the reconcilers and the control API.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// The newest committed state on this manager.
    fn view(&self) -> Arc<View>;

    /// A view with every change that was committed before the call. The default is for stores that are not replicated.
    async fn linearizable_view(&self) -> Result<Arc<View>, ProposeError> {
        Ok(self.view())
    }

    /// Signals newly committed views. Readers see the latest view and may miss intermediate ones.
    fn watch(&self) -> watch::Receiver<Arc<View>>;

    /// The highest schema level that may be written.
    fn level(&self) -> u32 {
        LEVEL
    }

    /// Commits all actions or none; returns the version once they are applied on this manager.
    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError>;

    /// As `propose`, for a transaction with a request ID. It may be resubmitted after [`ProposeError::NoQuorum`], which
    /// leaves the outcome unknown. Sets the transaction's timestamp.
    async fn submit(&self, transaction: StoreTransaction) -> Result<u64, ProposeError> {
        self.propose(transaction.actions).await
    }
}

/// Held from reading the view until the commit by code that allocates unique values. Object versions guard against
/// concurrent updates, but not against concurrent creations.
pub type AllocationLock = Arc<tokio::sync::Mutex<()>>;

/// Returns the store action that creates `object`.
pub fn create(object: impl Into<Object>) -> StoreAction {
    StoreAction { action: Some(store_action::Action::Create(object.into())) }
}

/// An update action; applied only if the object's `meta.version` is still the stored one.
pub fn update(object: impl Into<Object>) -> StoreAction {
    StoreAction { action: Some(store_action::Action::Update(object.into())) }
}

/// A remove action. Removing a missing object is not an error.
pub fn remove(kind: ObjectKind, id: impl Into<String>) -> StoreAction {
    StoreAction { action: Some(store_action::Action::Remove(ObjectRef { kind: kind.into(), id: id.into() })) }
}
