//! An in-memory store without Raft, for tests and simulators: one process, nothing on disk, always the leader.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use skep_cluster_api::{StoreAction, StoreTransaction};
use skep_cluster_model::env::{Clock, SystemClock};
use skep_cluster_model::version::LEVEL;
use tokio::sync::watch;

use crate::{ProposeError, Store, View, downgrade_for_managers, schema_level};

/// An in-memory store that commits valid transactions immediately, exactly as the replicated state machine would.
#[derive(Debug)]
pub struct MemoryStore {
    views: watch::Sender<Arc<View>>,
    clock: Arc<dyn Clock>,
    /// Makes the next transaction time out before it is committed.
    times_out_next: AtomicBool,
    /// A transaction whose proposal failed with a simulated timeout (see `times_out_next`). It is committed late, during the next proposal.
    in_flight: Mutex<Option<StoreTransaction>>,
    /// Whether writes are limited to the schema version that all managers support.
    heeds_level: AtomicBool,
}

impl MemoryStore {
    /// An empty store at version 0.
    pub fn new() -> Self {
        Self::with_view(View::default())
    }

    /// A store which begins with `view`.
    pub fn with_view(view: View) -> Self {
        Self {
            views: watch::Sender::new(Arc::new(view)),
            clock: Arc::new(SystemClock),
            times_out_next: AtomicBool::default(),
            in_flight: Mutex::default(),
            heeds_level: AtomicBool::default(),
        }
    }

    /// Uses this clock for timestamps.
    pub fn with_clock(self, clock: Arc<dyn Clock>) -> Self {
        Self { clock, ..self }
    }

    /// Makes the next transaction time out but still commit, before the one that follows it.
    pub fn time_out_next_transaction(&self) {
        self.times_out_next.store(true, Ordering::SeqCst);
    }

    /// Makes this store write at the swarm's level (`Cluster::level`), as the Raft store does.
    pub fn enforce_schema_level(&self) {
        self.heeds_level.store(true, Ordering::SeqCst);
    }

    fn commit_transaction(&self, transaction: &StoreTransaction) -> Result<u64, ProposeError> {
        let mut commit_result = Ok(0);
        self.views.send_if_modified(|current_view| {
            let mut next_view = View::clone(current_view);
            let version = next_view.version() + 1;
            match next_view.apply_transaction(transaction, version) {
                Ok(()) => {
                    *current_view = Arc::new(next_view);
                    commit_result = Ok(version);
                    true
                }
                Err(error) => {
                    commit_result = Err(error.into());
                    false
                }
            }
        });
        commit_result
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

#[async_trait]
impl Store for MemoryStore {
    fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.views.subscribe()
    }

    fn level(&self) -> u32 {
        if self.heeds_level.load(Ordering::SeqCst) { schema_level(&self.view()) } else { LEVEL }
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.submit(StoreTransaction { actions, ..StoreTransaction::default() }).await
    }

    async fn submit(&self, transaction: StoreTransaction) -> Result<u64, ProposeError> {
        let enforces_level = self.heeds_level.load(Ordering::SeqCst);
        let transaction = if enforces_level { downgrade_for_managers(&self.view(), transaction)? } else { transaction };
        let transaction = StoreTransaction { time_ns: self.clock.now_ns(), ..transaction };
        let mut in_flight = self.in_flight.lock().unwrap_or_else(PoisonError::into_inner);
        if self.times_out_next.swap(false, Ordering::SeqCst) {
            *in_flight = Some(transaction);
            return Err(ProposeError::NoQuorum);
        }
        if let Some(timed_out_transaction) = in_flight.take() {
            // The earlier transaction's caller has already timed out, so the result is ignored.
            let _ = self.commit_transaction(&timed_out_transaction);
        }
        self.commit_transaction(&transaction)
    }
}
