//! Group commit for control API writes. While one transaction is being committed, new writers wait for the lock; they
//! then decide in order, each seeing the pending changes of those before it, and are committed as one batch. So what
//! was checked (a name, a port) still holds when it is stored, and many writers cost as many disk writes as one.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cluster_api::store_action::Action;
use skep_cluster_api::{Object, RequestDone, StoreAction, StoreTransaction, object};
use skep_cluster_model::error::Error;
use skep_cluster_store::{ObjectId, ProposeError, View, check_actions_fit_level};
use skep_common::ErrorKind;
use tokio::sync::{MutexGuard, Notify, OwnedMutexGuard};

use super::{ControlService, idempotency, propose_error_to_api};
use crate::routes::protection;

/// How often a change is attempted if it conflicts with concurrent writes to the same object.
const ATTEMPTS: usize = 20;
/// Maximum number of remembered rejections.
const REJECTIONS_MAX: usize = 200;
/// The maximum encoded size of the API writes that are batched into one Raft transaction. A single write that exceeds it is committed in a
/// separate transaction.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// State of the group commit, locked while deciding and while committing.
#[derive(Default)]
pub(crate) struct WriteState {
    batch: Option<WriteBatch>,
    /// A submitted transaction whose outcome is still unknown.
    unresolved: Option<StoreTransaction>,
    /// The guard of the lock that serializes IP address and port allocation. It is held here while the `unresolved` transaction, whose
    /// commit outcome is unknown, may contain allocations.
    allocation: Option<OwnedMutexGuard<()>>,
    refused: RecentRejections,
}

/// Recent rejections by idempotency key, so that a retried request is not executed just because it would succeed by
/// now.
#[derive(Default)]
struct RecentRejections(VecDeque<(String, Error)>);

impl RecentRejections {
    fn record_rejection(&mut self, request_id: String, rejection: Error) {
        if !request_id.is_empty() {
            self.0.truncate(REJECTIONS_MAX - 1);
            self.0.push_front((request_id, rejection));
        }
    }

    fn find_rejection(&self, request_id: &str) -> Option<&Error> {
        self.0.iter().find(|(id, _)| id == request_id).map(|(_, rejection)| rejection)
    }
}

/// On drop, wakes the task that resolves abandoned proposals, unless disarmed.
struct AbandonGuard<'a>(Option<&'a Notify>);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        if let Some(abandon_notify) = self.0 {
            abandon_notify.notify_one();
        }
    }
}

/// The changes of several calls, to be committed as one transaction.
struct WriteBatch {
    /// A copy of the cluster state with the first `applied` actions of this batch applied. It keeps the old version number because the new
    /// one is unknown until commit, so no two API calls in a batch may modify the same object. It is set to `None` on submit, because
    /// holding it would force the store to copy shared data before modifying it.
    view: Option<View>,
    /// The number of leading actions in `transaction` that have been applied to `view`. Actions are applied only when a later API call
    /// needs to read them, so those of the batch's last call are never applied.
    applied: usize,
    transaction: StoreTransaction,
    bytes: usize,
    changed: BTreeSet<ObjectId>,
    /// The API calls that wait for this batch. When the last one is gone, the batch is abandoned.
    members: Weak<BatchWaiters>,
}

/// The commit result and allocation lock shared by all API calls whose writes are batched into one transaction.
struct BatchWaiters {
    outcome: OnceLock<Result<u64, ProposeError>>,
    /// Whether the API calls in this write batch may allocate IP addresses and published ports.
    allocates: bool,
    /// The guard of the lock that serializes IP address and port allocation. It is held until the write batch is submitted to the store or
    /// abandoned.
    allocation: Mutex<Option<OwnedMutexGuard<()>>>,
}

/// The cluster state and locks that an API call needs to compute its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteScope<'a> {
    /// Only the secrets and configs with this name.
    BlobsCalled(&'a str),
    /// The call may read any part of the cluster state.
    State,
    /// The call may read any part of the cluster state, and needs the lock for allocating addresses and ports.
    Allocation,
}

impl WriteScope<'_> {
    /// Returns true if `action` changes nothing that an API call with this scope reads. The call then computes the same writes whether or
    /// not `action` has been applied.
    fn is_unaffected_by_action(self, action: &StoreAction) -> bool {
        match (self, &action.action) {
            (
                Self::BlobsCalled(name),
                Some(Action::Create(Object { object: Some(object::Object::Blob(created_object)), .. })),
            ) => created_object.annotations.as_ref().is_some_and(|annotations| annotations.name != name),
            _ => false,
        }
    }
}

/// The result of evaluating an API call against a snapshot of the cluster state: either an immediate response, or store actions to commit
/// before responding.
enum Decision<T> {
    Answer(Result<T, Error>),
    Change(Vec<StoreAction>, T),
}

impl ControlService {
    /// Computes a change from a fresh store view and commits it. Computes it again if an object was changed in between.
    pub(crate) async fn decide_and_commit<T: Serialize + DeserializeOwned + Send>(
        &self,
        build_actions: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.commit_in_scope(WriteScope::State, build_actions, &mut Vec::new()).await
    }

    /// Commits the store actions that `build_actions` returns, like `decide_and_commit`. `build_actions` must read only the secrets and
    /// configs called `name`, because its view may omit pending writes to other names.
    pub(super) async fn commit_named_secret_change<T: Serialize + DeserializeOwned + Send>(
        &self,
        name: &str,
        build_actions: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.commit_in_scope(WriteScope::BlobsCalled(name), build_actions, &mut Vec::new()).await
    }

    /// Like `decide_and_commit`, for a call that allocates addresses or ports. The allocator is locked out meanwhile.
    pub(crate) async fn commit_with_allocation_lock<T: Serialize + DeserializeOwned + Send>(
        &self,
        build_actions: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.commit_in_scope(WriteScope::Allocation, build_actions, &mut Vec::new()).await
    }

    /// Like `decide_and_commit`, and also returns what the change does to the protection of routes.
    pub(super) async fn commit_with_warnings<T: Serialize + DeserializeOwned + Send>(
        &self,
        scope: WriteScope<'_>,
        decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<(T, Vec<String>), Error> {
        let mut warnings = Vec::new();
        let response = self.commit_in_scope(scope, decide, &mut warnings).await?;
        Ok((response, warnings))
    }

    /// A change is decided again after a conflict, so `warnings` are those of the last attempt.
    async fn commit_in_scope<T: Serialize + DeserializeOwned + Send>(
        &self,
        scope: WriteScope<'_>,
        mut decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
        warnings: &mut Vec<String>,
    ) -> Result<T, Error> {
        let needs_allocation_lock = scope == WriteScope::Allocation;
        let request_id = idempotency::next_idempotency_key();
        let mut decide_on_view = |view: &View| {
            if let Some(response) = view.cached_response(&request_id).and_then(idempotency::decode_response) {
                tracing::info!(request_id, "repeated request: returning the stored response");
                return Decision::Answer(Ok(response));
            }
            match decide(view) {
                Ok((mut actions, call_response)) if !actions.is_empty() => {
                    *warnings = protection::guard(&mut self.route_resolver(), view, &mut actions, self.cause);
                    match check_actions_fit_level(self.store.level(), &actions) {
                        Ok(()) => Decision::Change(actions, call_response),
                        Err(error) => Decision::Answer(Err(propose_error_to_api(&error.into()))),
                    }
                }
                response => Decision::Answer(response.map(|(_, call_response)| call_response)),
            }
        };
        for _ in 0..ATTEMPTS {
            let (mut write_state, allocation_guard) = self.lock_write_state(needs_allocation_lock).await?;
            if let Some(rejection) = write_state.refused.find_rejection(&request_id) {
                return Err(rejection.clone());
            }
            let Some((mut batch, mut waiters)) =
                self.join_or_open_batch(&mut write_state, needs_allocation_lock, allocation_guard).await?
            else {
                continue;
            };
            let mut decision = decide_on_view(batch.view_with_pending_actions(scope, self.env.clock.now_ns()));
            if !batch.can_accept_decision(&decision) {
                let allocation_guard = self.commit_open_batch(&mut write_state).await.filter(|_| needs_allocation_lock);
                let Some(next_batch) =
                    self.join_or_open_batch(&mut write_state, needs_allocation_lock, allocation_guard).await?
                else {
                    continue;
                };
                (batch, waiters) = next_batch;
                decision = decide_on_view(batch.view_with_pending_actions(scope, self.env.clock.now_ns()));
            }
            let call_response = match decision {
                Decision::Answer(_) => {
                    write_state.batch = None;
                    // Evaluate the request again after a linearizable read. A request that writes nothing has no Raft commit to prove that
                    // this manager is still the leader and that its state is current.
                    match decide_on_view(&*self.read_linearizable_view().await?) {
                        Decision::Answer(response) => {
                            if let Err(rejection) = &response {
                                write_state.refused.record_rejection(request_id.clone(), rejection.clone());
                            }
                            return response;
                        }
                        Decision::Change(..) => continue,
                    }
                }
                Decision::Change(actions, call_response) => {
                    let idempotency_key = if request_id.is_empty() { self.env.random.id() } else { request_id.clone() };
                    let request_done = RequestDone {
                        id: idempotency_key,
                        answer: idempotency::encode_response(&call_response),
                        ..RequestDone::default()
                    };
                    batch.add_write_actions(actions, request_done);
                    call_response
                }
            };
            // Release the write lock, so that waiting calls join the batch before this call takes the lock again.
            drop(write_state);
            match self.wait_for_batch(&waiters).await {
                Ok(version) => {
                    tracing::debug!(version, "committed");
                    return Ok(call_response);
                }
                Err(ProposeError::Conflict(_)) => {}
                Err(error) => return Err(propose_error_to_api(&error)),
            }
        }
        Err(Error::new(ErrorKind::OutOfSequence, "too many concurrent changes to the object; try again"))
    }

    /// Takes the write lock and, for a call that allocates, the allocation lock unless the current batch holds it. It
    /// never waits for the allocation lock while holding the write lock, which would block other writers.
    async fn lock_write_state(
        &self,
        needs_allocation_lock: bool,
    ) -> Result<(MutexGuard<'_, WriteState>, Option<OwnedMutexGuard<()>>), Error> {
        let mut allocation_guard = None;
        loop {
            let write_state = self.writing.lock().await;
            if self.stop.is_cancelled() {
                // This `ControlService` has been stopped, so it rejects all further writes. If the manager regains Raft leadership, it
                // creates a new instance.
                return Err(propose_error_to_api(&ProposeError::NotLeader { leader: None }));
            }
            let has_allocation_lock =
                |batch: &WriteBatch| batch.members.upgrade().is_some_and(|waiters| waiters.allocates);
            if needs_allocation_lock
                && allocation_guard.is_none()
                && write_state.allocation.is_none()
                && !write_state.batch.as_ref().is_some_and(has_allocation_lock)
            {
                allocation_guard = self.allocation_lock.clone().try_lock_owned().ok();
                if allocation_guard.is_none() {
                    drop(write_state);
                    // The wait must be cancellable, because an unresolved proposal keeps the allocation lock and nothing resolves it once
                    // leadership is lost.
                    allocation_guard = self.stop.run_until_cancelled(self.allocation_lock.clone().lock_owned()).await;
                    continue;
                }
            }
            return Ok((write_state, allocation_guard));
        }
    }

    /// Returns the open write batch, or starts a new one. Returns `None` if the caller needs the address and port allocation lock and must
    /// retry to acquire it. Waiting for that lock here could deadlock, because its holder may be waiting for the write lock.
    async fn join_or_open_batch<'a>(
        &self,
        write_state: &'a mut WriteState,
        needs_allocation_lock: bool,
        allocation_guard: Option<OwnedMutexGuard<()>>,
    ) -> Result<Option<(&'a mut WriteBatch, Arc<BatchWaiters>)>, Error> {
        // Do not add writes to a batch whose `view` is `None`. That batch has already been submitted to the store by an API call that has
        // since ended.
        let open_batch = write_state.batch.as_ref().filter(|batch| batch.view.is_some());
        let batch_waiters = open_batch.and_then(|batch| batch.members.upgrade());
        let batch_waiters = batch_waiters.filter(|batch_waiters| {
            write_state.unresolved.is_none() && (!needs_allocation_lock || batch_waiters.allocates)
        });
        let (batch_waiters, view) = match batch_waiters {
            Some(batch_waiters) => (batch_waiters, self.store.view()),
            None => {
                let allocation_guard = allocation_guard.or(self.commit_open_batch(write_state).await);
                self.resolve_pending_proposal(&mut write_state.unresolved).await?;
                let allocation_guard =
                    match allocation_guard.or(write_state.allocation.take()).filter(|_| needs_allocation_lock) {
                        None if needs_allocation_lock => return Ok(None),
                        allocation_guard => allocation_guard,
                    };
                // Unless Raft reports this manager as leader, do a linearizable read, which fails without a quorum. This avoids submitting
                // a write that could still be committed when the quorum returns. The leader may use its local state, because a write based
                // on state that another leader has superseded is never committed.
                let view = if self.raft.as_ref().is_some_and(|raft| raft.is_leader()) {
                    self.store.view()
                } else {
                    self.read_linearizable_view().await?
                };
                (
                    Arc::new(BatchWaiters {
                        outcome: OnceLock::new(),
                        allocates: needs_allocation_lock,
                        allocation: Mutex::new(allocation_guard),
                    }),
                    view,
                )
            }
        };
        let batch = write_state.batch.get_or_insert_with(|| WriteBatch {
            view: Some(View::clone(&view)),
            applied: 0,
            transaction: StoreTransaction::default(),
            bytes: 0,
            changed: BTreeSet::new(),
            members: Arc::downgrade(&batch_waiters),
        });
        Ok(Some((batch, batch_waiters)))
    }

    /// Returns the commit result of the write batch. The first waiting call that gets here commits the batch.
    async fn wait_for_batch(&self, waiters: &BatchWaiters) -> Result<u64, ProposeError> {
        if waiters.outcome.get().is_none() {
            let mut write_state = self.writing.lock().await;
            if waiters.outcome.get().is_none() {
                self.commit_open_batch(&mut write_state).await;
            }
        }
        waiters.outcome.get().cloned().unwrap_or(Err(ProposeError::NoQuorum))
    }

    /// Commits the batch, if there is one and a call waits for it. Returns the allocation lock, if the batch held it
    /// and its outcome is known.
    async fn commit_open_batch(&self, write_state: &mut WriteState) -> Option<OwnedMutexGuard<()>> {
        let batch_waiters = write_state.batch.as_ref()?.members.upgrade();
        if let (Some(batch_waiters), Some(batch)) = (batch_waiters, &mut write_state.batch) {
            batch.view = None;
            let allocation_guard = batch_waiters.allocation.lock().unwrap_or_else(PoisonError::into_inner).take();
            write_state.allocation = allocation_guard.or(write_state.allocation.take());
            let transaction = batch.transaction.clone();
            // If this call is cancelled here, another call in the batch submits the transaction again; it is applied only once.
            let commit_result = self.submit_transaction(&mut write_state.unresolved, transaction).await;
            // This cannot fail: setting the batch's result requires the write lock, which this call holds.
            let _ = batch_waiters.outcome.set(commit_result);
        }
        write_state.batch = None;
        if write_state.unresolved.is_none() { write_state.allocation.take() } else { None }
    }

    /// Background loop that determines the outcome of Raft proposals whose API call was cancelled or that reached no quorum. IP address and
    /// port allocation stays blocked until the outcome is known.
    pub(super) async fn resolve_abandoned_proposals(&self) {
        loop {
            self.abandoned.notified().await;
            loop {
                let mut write_state = self.writing.lock().await;
                if self.resolve_pending_proposal(&mut write_state.unresolved).await.is_ok() {
                    write_state.allocation = None;
                    break;
                }
                drop(write_state);
                self.env.clock.sleep(self.timing.scaled_millis(500)).await;
            }
        }
    }

    /// Determines the outcome of an earlier transaction that may still be committed, because its objects must be visible before any check
    /// that a name is free.
    async fn resolve_pending_proposal(
        &self,
        unresolved_transaction: &mut Option<StoreTransaction>,
    ) -> Result<(), Error> {
        let Some(pending_transaction) = unresolved_transaction.clone() else { return Ok(()) };
        match self.submit_transaction(unresolved_transaction, pending_transaction).await {
            Ok(_) | Err(ProposeError::Conflict(_) | ProposeError::TooLarge { .. } | ProposeError::NotYet(_)) => Ok(()),
            Err(error) => Err(propose_error_to_api(&error)),
        }
    }

    /// Submits a transaction, keeping it in `unresolved_transaction` while it may still be committed, even if the caller disconnects.
    async fn submit_transaction(
        &self,
        unresolved_transaction: &mut Option<StoreTransaction>,
        transaction: StoreTransaction,
    ) -> Result<u64, ProposeError> {
        let previous_unresolved = unresolved_transaction.replace(transaction.clone());
        let mut abandon_guard = AbandonGuard(Some(&self.abandoned));
        let commit_result = self.store.submit(transaction).await;
        match &commit_result {
            Ok(_) | Err(ProposeError::Conflict(_) | ProposeError::TooLarge { .. } | ProposeError::NotYet(_)) => {
                *unresolved_transaction = None;
            }
            Err(ProposeError::NoQuorum) => {}
            // These errors mean that this attempt never reached the Raft log. Keep tracking the previous unresolved transaction, because it
            // may still be committed.
            Err(ProposeError::Full(_) | ProposeError::NotLeader { .. } | ProposeError::Stopped(_)) => {
                *unresolved_transaction = previous_unresolved
            }
        }
        if unresolved_transaction.is_none() {
            abandon_guard.0 = None;
        }
        commit_result
    }
}

impl WriteBatch {
    /// Returns whether the outcome of an API call can be added to this write batch. A call without writes cannot join a non-empty batch,
    /// because its response would be based on uncommitted state.
    fn can_accept_decision<T>(&self, call_outcome: &Decision<T>) -> bool {
        if self.transaction.actions.is_empty() {
            return true;
        }
        match call_outcome {
            Decision::Answer(_) => false,
            Decision::Change(actions, _) => {
                self.bytes + encoded_size(actions) <= BATCH_BYTES_MAX
                    && !actions.iter().filter_map(ObjectId::from_action).any(|id| self.changed.contains(&id))
            }
        }
    }

    /// Returns the cluster state that the next API call in this batch should read. The batch's uncommitted actions are applied only if they
    /// affect `scope`, because applying each one copies part of the state.
    fn view_with_pending_actions(&mut self, scope: WriteScope<'_>, now_ns: i64) -> &View {
        let unapplied_actions = self.transaction.actions.get(self.applied..).unwrap_or_default();
        let view = self.view.get_or_insert_default();
        if !unapplied_actions.iter().all(|action| scope.is_unaffected_by_action(action)) {
            view.apply_speculatively(unapplied_actions, now_ns);
            self.applied += unapplied_actions.len();
        }
        view
    }

    fn add_write_actions(&mut self, actions: Vec<StoreAction>, idempotency_record: RequestDone) {
        self.bytes += encoded_size(&actions);
        self.changed.extend(actions.iter().filter_map(ObjectId::from_action));
        self.transaction.actions.extend(actions);
        if self.transaction.request_id.is_empty() {
            (self.transaction.request_id, self.transaction.answer) = (idempotency_record.id, idempotency_record.answer);
        } else {
            self.transaction.also.push(idempotency_record);
        }
    }
}

fn encoded_size(actions: &[StoreAction]) -> usize {
    actions.iter().map(Message::encoded_len).sum()
}
