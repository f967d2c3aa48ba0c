//! Writers, gathered in rounds. While one transaction is being committed, whoever comes meanwhile waits for the lock; then
//! all decide one after the other, each on what those before it are about to make, and are committed together. So what
//! was checked (a name, a port) is still so when it is stored, and many writers cost as many disk writes as one.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_common::ErrorKind;
use tokio::sync::{MutexGuard, Notify, OwnedMutexGuard};

use super::{ControlService, idempotency, refusal};
use crate::api::store_action::Action;
use crate::api::{Object, RequestDone, StoreAction, StoreTransaction, object};
use crate::error::Error;
use crate::store::{ObjectId, ProposeError, View, check_level};

/// How often a change is decided again when something else changed the same object.
const ATTEMPTS: usize = 20;
/// So many refusals are remembered.
const REFUSED_MAX: usize = 200;
/// With so many bytes a round takes nobody else. What has more by itself is committed alone.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// What is being written. Held by who decides, and by who commits.
#[derive(Default)]
pub(super) struct Writing {
    round: Option<Round>,
    /// What was submitted, and nobody knows yet what has become of it.
    unsettled: Option<StoreTransaction>,
    /// The allocator's turn, where that may give out addresses and ports.
    turn: Option<OwnedMutexGuard<()>>,
    refused: Refused,
}

/// What was refused lately, by the names of the requests: one that comes again is not carried out because it could be by now.
#[derive(Default)]
struct Refused(VecDeque<(String, Error)>);

impl Refused {
    fn note(&mut self, request_id: String, refusal: Error) {
        if !request_id.is_empty() {
            self.0.truncate(REFUSED_MAX - 1);
            self.0.push_front((request_id, refusal));
        }
    }

    fn find(&self, request_id: &str) -> Option<&Error> {
        self.0.iter().find(|(id, _)| id == request_id).map(|(_, refusal)| refusal)
    }
}

/// Calls for who settles what is left, unless there is nothing.
struct Left<'a>(Option<&'a Notify>);

impl Drop for Left<'_> {
    fn drop(&mut self) {
        if let Some(left) = self.0 {
            left.notify_one();
        }
    }
}

/// What several calls want to be committed as one.
struct Round {
    /// The stored state with what they want, as far as it is `foreseen`. Its version is that of the stored one: which one theirs will have is not
    /// known yet, so that nobody may change what another of them has changed.
    /// Gone when it is submitted: the store would have to copy whatever it changes of what is looked at.
    view: Option<View>,
    /// So many of the transaction's actions. Those of whoever is the last are never needed.
    foreseen: usize,
    transaction: StoreTransaction,
    bytes: usize,
    changed: BTreeSet<ObjectId>,
    /// Gone with the last of them: then nobody wants it any more.
    members: Weak<Members>,
}

/// Whoever waits for a round.
struct Members {
    outcome: OnceLock<Result<u64, ProposeError>>,
    /// They may give out addresses and ports.
    gives: bool,
    /// Held until what they give out is submitted, or nobody wants it any more.
    turn: Mutex<Option<OwnedMutexGuard<()>>>,
}

/// What a call needs for its decision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need<'a> {
    /// The secrets and configs of this name.
    BlobsCalled(&'a str),
    /// Anything of the state.
    State,
    /// That, and the allocator's turn.
    Turn,
}

impl Need<'_> {
    /// Whether the decision is the same before and after `action`.
    fn ignores(self, action: &StoreAction) -> bool {
        match (self, &action.action) {
            (Self::BlobsCalled(name), Some(Action::Create(Object { object: Some(object::Object::Blob(blob)) }))) => {
                blob.annotations.as_ref().is_some_and(|annotations| annotations.name != name)
            }
            _ => false,
        }
    }
}

/// What a call comes to on one state.
enum Decision<T> {
    Answer(Result<T, Error>),
    Change(Vec<StoreAction>, T),
}

impl ControlService {
    /// Decides on a fresh view and commits; decides again when an object was changed in between.
    pub(super) async fn write<T: Serialize + DeserializeOwned + Send>(
        &self,
        decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.change(Need::State, decide).await
    }

    /// The same for who looks at nothing but the secrets and configs of one name.
    pub(super) async fn write_blob_called<T: Serialize + DeserializeOwned + Send>(
        &self,
        name: &str,
        decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.change(Need::BlobsCalled(name), decide).await
    }

    /// The same for who gives out addresses or ports: the allocator gives none meanwhile.
    pub(super) async fn write_endpoint<T: Serialize + DeserializeOwned + Send>(
        &self,
        decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        self.change(Need::Turn, decide).await
    }

    async fn change<T: Serialize + DeserializeOwned + Send>(
        &self,
        need: Need<'_>,
        mut decide: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        let gives = need == Need::Turn;
        let request_id = idempotency::next_change();
        let mut decide = |view: &View| {
            if let Some(answer) = view.answer(&request_id).and_then(idempotency::read) {
                tracing::info!(request_id, "the request came again: it has been carried out");
                return Decision::Answer(Ok(answer));
            }
            match decide(view) {
                Ok((actions, result)) if !actions.is_empty() => match check_level(self.store.level(), &actions) {
                    Ok(()) => Decision::Change(actions, result),
                    Err(error) => Decision::Answer(Err(refusal(&error.into()))),
                },
                answer => Decision::Answer(answer.map(|(_, result)| result)),
            }
        };
        for _ in 0..ATTEMPTS {
            let (mut writing, turn) = self.lock(gives).await?;
            if let Some(refusal) = writing.refused.find(&request_id) {
                return Err(refusal.clone());
            }
            let (mut round, mut members) = self.round(&mut writing, gives, turn).await?;
            let mut decision = decide(round.view(need, self.surroundings.clock.now_ns()));
            if !round.takes(&decision) {
                let turn = self.commit(&mut writing).await.filter(|_| gives);
                (round, members) = self.round(&mut writing, gives, turn).await?;
                decision = decide(round.view(need, self.surroundings.clock.now_ns()));
            }
            let result = match decision {
                Decision::Answer(_) => {
                    writing.round = None;
                    // No commit says whether this manager still leads, and has seen everything.
                    match decide(&*self.read().await?) {
                        Decision::Answer(answer) => {
                            if let Err(refusal) = &answer {
                                writing.refused.note(request_id.clone(), refusal.clone());
                            }
                            return answer;
                        }
                        Decision::Change(..) => continue,
                    }
                }
                Decision::Change(actions, result) => {
                    let name = if request_id.is_empty() { self.surroundings.chance.id() } else { request_id.clone() };
                    let done =
                        RequestDone { id: name, answer: idempotency::written(&result), ..RequestDone::default() };
                    round.add(actions, done);
                    result
                }
            };
            // Who waits for the lock now is in the round before this call has it again.
            drop(writing);
            match self.outcome(&members).await {
                Ok(version) => {
                    tracing::debug!(version, "committed");
                    return Ok(result);
                }
                Err(ProposeError::Conflict(_)) => {}
                Err(error) => return Err(refusal(&error)),
            }
        }
        Err(Error::new(ErrorKind::OutOfSequence, "the object is being changed all the time; try again"))
    }

    /// The lock on what is written; for who gives out addresses with the allocator's turn, unless the present round has it.
    /// Nobody waits for that with the lock: the others would, too.
    async fn lock(&self, gives: bool) -> Result<(MutexGuard<'_, Writing>, Option<OwnedMutexGuard<()>>), Error> {
        let mut turn = None;
        loop {
            let writing = self.writing.lock().await;
            if self.stop.is_cancelled() {
                // Where this manager leads again, others write.
                return Err(refusal(&ProposeError::NotLeader { leader: None }));
            }
            let has_turn = |round: &Round| round.members.upgrade().is_some_and(|members| members.gives);
            if gives && turn.is_none() && writing.turn.is_none() && !writing.round.as_ref().is_some_and(has_turn) {
                turn = self.giving.clone().try_lock_owned().ok();
                if turn.is_none() {
                    drop(writing);
                    turn = Some(self.giving.clone().lock_owned().await);
                    continue;
                }
            }
            return Ok((writing, turn));
        }
    }

    /// The round that takes changes now.
    async fn round<'a>(
        &self,
        writing: &'a mut Writing,
        gives: bool,
        turn: Option<OwnedMutexGuard<()>>,
    ) -> Result<(&'a mut Round, Arc<Members>), Error> {
        // One that was submitted, by a call that has ended since, takes nobody else.
        let open = writing.round.as_ref().filter(|round| round.view.is_some());
        let members = open.and_then(|round| round.members.upgrade());
        let members = members.filter(|members| writing.unsettled.is_none() && (!gives || members.gives));
        let (members, view) = match members {
            Some(members) => (members, self.store.view()),
            None => {
                let turn = turn.or(self.commit(writing).await);
                self.settle(&mut writing.unsettled).await?;
                let turn = match turn.or(writing.turn.take()).filter(|_| gives) {
                    None if gives => Some(self.giving.clone().lock_owned().await),
                    turn => turn,
                };
                // Without a majority nothing is submitted that would be committed when there is one again. What is decided on
                // an older state than another leader's is never committed.
                let view = if self.raft.as_ref().is_some_and(|raft| raft.leads()) {
                    self.store.view()
                } else {
                    self.read().await?
                };
                (Arc::new(Members { outcome: OnceLock::new(), gives, turn: Mutex::new(turn) }), view)
            }
        };
        let round = writing.round.get_or_insert_with(|| Round {
            view: Some(View::clone(&view)),
            foreseen: 0,
            transaction: StoreTransaction::default(),
            bytes: 0,
            changed: BTreeSet::new(),
            members: Arc::downgrade(&members),
        });
        Ok((round, members))
    }

    /// What has become of the round. The first of its members that asks commits it.
    async fn outcome(&self, members: &Members) -> Result<u64, ProposeError> {
        if members.outcome.get().is_none() {
            let mut writing = self.writing.lock().await;
            if members.outcome.get().is_none() {
                self.commit(&mut writing).await;
            }
        }
        members.outcome.get().cloned().unwrap_or(Err(ProposeError::NoQuorum))
    }

    /// Commits the round, if there is one and somebody waits for it. Returns the allocator's turn, if it had that and it is
    /// known what has become of the round.
    async fn commit(&self, writing: &mut Writing) -> Option<OwnedMutexGuard<()>> {
        let members = writing.round.as_ref()?.members.upgrade();
        if let (Some(members), Some(round)) = (members, &mut writing.round) {
            round.view = None;
            let turn = members.turn.lock().unwrap_or_else(PoisonError::into_inner).take();
            writing.turn = turn.or(writing.turn.take());
            let transaction = round.transaction.clone();
            // Where this call ends here, the others of the round submit it again, and it counts once.
            let outcome = self.submit(&mut writing.unsettled, transaction).await;
            // Nobody else writes an outcome: whoever does holds the lock.
            let _ = members.outcome.set(outcome);
        }
        writing.round = None;
        if writing.unsettled.is_none() { writing.turn.take() } else { None }
    }

    /// Settles what nobody waits for any more, or no majority has answered: until then the allocator has no turn.
    pub(super) async fn settle_what_is_left(&self) {
        loop {
            self.left.notified().await;
            loop {
                let mut writing = self.writing.lock().await;
                if self.settle(&mut writing.unsettled).await.is_ok() {
                    writing.turn = None;
                    break;
                }
                drop(writing);
                self.surroundings.clock.sleep(self.timing.scale(500)).await;
            }
        }
    }

    /// An earlier transaction may be committed yet: what it makes has to be there before anybody looks whether a name is
    /// free.
    async fn settle(&self, unsettled: &mut Option<StoreTransaction>) -> Result<(), Error> {
        let Some(earlier) = unsettled.clone() else { return Ok(()) };
        match self.submit(unsettled, earlier).await {
            Ok(_) | Err(ProposeError::Conflict(_) | ProposeError::TooLarge { .. } | ProposeError::NotYet(_)) => Ok(()),
            Err(error) => Err(refusal(&error)),
        }
    }

    /// Submits, and keeps in `unsettled` what may be committed later, also where the caller hangs up meanwhile.
    async fn submit(
        &self,
        unsettled: &mut Option<StoreTransaction>,
        transaction: StoreTransaction,
    ) -> Result<u64, ProposeError> {
        let before = unsettled.replace(transaction.clone());
        let mut left = Left(Some(&self.left));
        let outcome = self.store.submit(transaction).await;
        match &outcome {
            Ok(_) | Err(ProposeError::Conflict(_) | ProposeError::TooLarge { .. } | ProposeError::NotYet(_)) => {
                *unsettled = None;
            }
            Err(ProposeError::NoQuorum) => {}
            // This time nothing is left to this leader, which says nothing of the time before.
            Err(ProposeError::Full(_) | ProposeError::NotLeader { .. } | ProposeError::Stopped(_)) => {
                *unsettled = before
            }
        }
        if unsettled.is_none() {
            left.0 = None;
        }
        outcome
    }
}

impl Round {
    /// Whether a call may join with what it has decided. One that changes nothing must not answer by what is not
    /// committed yet.
    fn takes<T>(&self, decision: &Decision<T>) -> bool {
        if self.transaction.actions.is_empty() {
            return true;
        }
        match decision {
            Decision::Answer(_) => false,
            Decision::Change(actions, _) => {
                self.bytes + bytes(actions) <= ROUND_BYTES_MAX
                    && !actions.iter().filter_map(ObjectId::of).any(|id| self.changed.contains(&id))
            }
        }
    }

    /// On which the next one decides. Each change of it copies a part of the stored one, so it gets none before somebody needs it.
    fn view(&mut self, need: Need<'_>, now_ns: i64) -> &View {
        let unseen = self.transaction.actions.get(self.foreseen..).unwrap_or_default();
        let view = self.view.get_or_insert_default();
        if !unseen.iter().all(|action| need.ignores(action)) {
            view.foresee(unseen, now_ns);
            self.foreseen += unseen.len();
        }
        view
    }

    fn add(&mut self, actions: Vec<StoreAction>, done: RequestDone) {
        self.bytes += bytes(&actions);
        self.changed.extend(actions.iter().filter_map(ObjectId::of));
        self.transaction.actions.extend(actions);
        if self.transaction.request_id.is_empty() {
            (self.transaction.request_id, self.transaction.answer) = (done.id, done.answer);
        } else {
            self.transaction.also.push(done);
        }
    }
}

fn bytes(actions: &[StoreAction]) -> usize {
    actions.iter().map(Message::encoded_len).sum()
}
