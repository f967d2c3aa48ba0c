//! A running Raft member: starts openraft on its files, proposes transactions, serves linearizable reads, and tracks
//! the leader.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::future::BoxFuture;
use openraft::error::{CheckIsLeaderError, ClientWriteError, RaftError as CoreError};
use openraft::{Config, Raft, RaftMetrics, ServerState, SnapshotPolicy, StorageHelper};
use prost::Message;
use skep_cluster_api::{PositionResponse, StoreAction, StoreTransaction};
use skep_cluster_model::env::{AgentEnv, Clock, Elapsed};
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::Peers;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::disk_full::{self, DiskSpace};
use super::election::{Elections, LeaderContact};
use super::files::{FileSystem, file_error};
use super::log::Log;
use super::machine::StateMachine;
use super::network::{Network, PeerLiveness};
use super::snapshot::SnapshotFile;
use super::types::{Node, RaftId, Transaction, TypeConfig};
use super::{DiskKey, RaftError, RaftService};
use crate::{ProposeError, Store, View, downgrade_for_managers, schema_level};

/// Entries retained after snapshotting, for slightly lagging followers.
const ENTRIES_KEPT: u64 = 500;
/// The maximum total bytes of the log entries that are retained after a snapshot.
const LOG_BYTES_KEPT: usize = 16 << 20;
/// This many bytes of entries trigger a snapshot, regardless of the entry count.
const LOG_BYTES_MAX: usize = 64 << 20;
/// Size of a snapshot chunk before encoding, which makes it up to four times as large. If one chunk times out, the
/// whole transfer restarts.
const SNAPSHOT_CHUNK_BYTES: u64 = 128 << 10;
/// The largest transaction; the callers split theirs well below it.
const TRANSACTION_BYTES_MAX: usize = 8 << 20;
/// How many timed-out proposals are remembered. Each writer has at most one.
const TIMED_OUT_PROPOSALS_MAX: usize = 16;

/// Minimum interval between reads of openraft's metrics, which change several times per entry.
const METRICS_MIN_INTERVAL: Duration = Duration::from_millis(5);

/// The settings and dependencies of a Raft member.
#[derive(Debug, Clone)]
pub struct RaftSettings {
    /// `ROOT/swarm/raft`; created if missing.
    pub dir: PathBuf,
    /// The file system that holds `dir`.
    pub files: Arc<dyn FileSystem>,
    /// The encryption key for the files in `dir`.
    pub key: Arc<DiskKey>,
    /// The local node's ID.
    pub node_id: String,
    /// `HOST:PORT` at which the other managers reach this node.
    pub addr: String,
    /// Connections to the other managers.
    pub peers: Arc<Peers>,
    /// Raft's time limits.
    pub timing: Timing,
    /// The clock and random number generator.
    pub env: AgentEnv,
    /// Entries between two snapshots, until the swarm's own setting is known.
    pub snapshot_interval: u64,
}

/// A manager in the raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's Raft ID.
    pub raft_id: RaftId,
    /// The member's node ID.
    pub node_id: String,
    /// The member's address, as `HOST:PORT`.
    pub addr: String,
    /// Whether the member has caught up and votes.
    pub voter: bool,
}

/// This member's view of the current leadership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// This member is the leader, and a quorum has responded recently.
    pub leading: bool,
    /// The raft term.
    pub term: u64,
    /// The leader; `None` during elections and without a quorum.
    pub leader: Option<Member>,
    /// Why openraft has stopped, most likely an unwritable disk.
    pub failed: Option<String>,
}

/// A running Raft member.
pub struct RaftNode {
    pub(crate) raft: Raft<TypeConfig>,
    pub(super) id: RaftId,
    pub(super) settings: RaftSettings,
    pub(super) changing: tokio::sync::Mutex<()>,
    /// A leadership transfer is in progress: this member writes nothing until it completes.
    pub(super) handing_over: watch::Sender<bool>,
    pristine: bool,
    log: Log,
    snapshots: Arc<SnapshotFile>,
    pub(super) disk_space: DiskSpace,
    /// Total bytes of in-flight transactions.
    submitted: Arc<AtomicUsize>,
    /// Timed-out proposals, newest first.
    timed_out: Mutex<Vec<Proposal>>,
    pub(super) liveness: PeerLiveness,
    views: watch::Receiver<Arc<View>>,
    leadership: watch::Receiver<Leadership>,
    pub(super) elections: Elections,
    helpers: [JoinHandle<()>; 3],
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode").field("id", &self.id).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Loads the files and starts the Raft member. A new member's log is empty: it must be initialized or join a
    /// cluster.
    ///
    /// # Errors
    /// If the files cannot be used or are damaged, or openraft does not start.
    pub async fn start(settings: RaftSettings) -> Result<Arc<Self>, RaftError> {
        let raft_dir = settings.dir.clone();
        let files = settings.files.clone();
        files.make_directory(&raft_dir).map_err(file_error("create", &raft_dir))?;
        let log = raft_dir.join("log");
        let has_log = files.list(&raft_dir).map_err(file_error("list", &raft_dir))?.contains(&log);
        let id = load_or_create_member_id(files.as_ref(), &raft_dir.join("id"), has_log, &settings.env)?;
        let clock = settings.env.clock.clone();
        let disk_space = DiskSpace::new(files.clone(), clock.clone());
        let log = Log::open(&log, settings.key.clone(), disk_space.clone())?;
        let is_log_empty = log.was_never_written();
        let path = raft_dir.join("snapshot");
        let snapshot = SnapshotFile::open(files, &path, settings.key.clone())?;
        let log = log.with_snapshot(&snapshot).with_member_id(id);
        let mut state_machine = StateMachine::new(snapshot, &path, disk_space.clone())?.with_member_id(id);
        force_reelection(id, log.clone(), &mut state_machine).await?;
        let (view_receiver, snapshot_store) = (state_machine.watch_views(), state_machine.snapshot_file());
        let liveness = PeerLiveness::new(clock.clone(), settings.timing, view_receiver.clone());
        let network = Network::new(settings.peers.clone(), liveness.clone(), log.watch_progress());
        let config = Arc::new(openraft_config(&settings)?);
        let raft = Raft::new(id, config, network.clone(), log.clone(), state_machine).await;
        let raft = raft.map_err(|error| RaftError::Core(error.to_string()))?;
        let (sender, leadership) = watch::channel(Leadership::default());
        #[expect(clippy::disallowed_methods, reason = "the handle is stored in `helpers` and aborted on shutdown")]
        let leadership_task = tokio::spawn(track_leadership(raft.metrics(), sender, settings.timing, clock.clone()));
        #[expect(clippy::disallowed_methods, reason = "the handle is stored in `helpers` and aborted on shutdown")]
        let snapshot_task = tokio::spawn(run_snapshot_loop(
            raft.clone(),
            log.clone(),
            view_receiver.clone(),
            settings.snapshot_interval,
            clock.clone(),
        ));
        let handing_over = watch::Sender::new(false);
        let elections = Elections {
            raft: raft.clone(),
            log: log.clone(),
            contact: LeaderContact::new(clock),
            network,
            leadership: leadership.clone(),
            handing_over: handing_over.subscribe(),
            timing: settings.timing,
            env: settings.env.clone(),
        };
        #[expect(clippy::disallowed_methods, reason = "the handle is stored in `helpers` and aborted on shutdown")]
        let election_task = tokio::spawn(elections.clone().run_election_timer());
        Ok(Arc::new(Self {
            raft,
            id,
            settings,
            changing: tokio::sync::Mutex::default(),
            handing_over,
            pristine: is_log_empty,
            log,
            snapshots: snapshot_store,
            disk_space,
            submitted: Arc::default(),
            timed_out: Mutex::default(),
            liveness,
            views: view_receiver,
            leadership,
            elections,
            helpers: [leadership_task, snapshot_task, election_task],
        }))
    }

    /// The member's Raft ID.
    pub fn id(&self) -> RaftId {
        self.id
    }

    /// Whether the log was empty at startup: this member was never part of a swarm, or has lost its disk.
    pub fn started_with_empty_log(&self) -> bool {
        self.pristine
    }

    /// Rewrites all files, encrypted with the node's newest key. Blocking.
    ///
    /// # Errors
    /// If a file cannot be written. The older keys are then still needed.
    pub fn reencrypt(&self) -> Result<(), RaftError> {
        self.log.reencrypt()?;
        self.snapshots.reencrypt()
    }

    /// Initializes a single-member cluster. Does nothing if this member already belongs to one.
    ///
    /// # Errors
    /// If openraft has stopped.
    pub async fn initialize_single_member_cluster(&self) -> Result<(), RaftError> {
        let node = Node { node_id: self.settings.node_id.clone(), addr: self.settings.addr.clone() };
        match self.raft.initialize(BTreeMap::from([(self.id, node)])).await {
            Ok(()) | Err(CoreError::APIError(openraft::error::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(RaftError::Core(error.to_string())),
        }
    }

    /// The gRPC service that receives the other members' messages.
    pub fn grpc_service(&self) -> RaftService {
        RaftService::new(self.raft.clone(), self.id, self.elections.clone())
    }

    /// Watches the current leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// This member's position in the Raft log.
    pub fn log_position(&self) -> PositionResponse {
        PositionResponse { leads: self.leadership.borrow().leading, newest: self.log.last_entry_position() }
    }

    /// The state at the end of the log, including entries that may never commit. Never a basis for a write.
    pub fn uncommitted_view(&self) -> View {
        let mut view = Arc::unwrap_or_clone(self.view());
        self.log.replay_onto(&mut view);
        view
    }

    /// The members, by Raft ID.
    pub fn members(&self) -> Vec<Member> {
        members(&self.raft.metrics().borrow())
    }

    /// Whether this leader has recently heard from a member. Always true for itself.
    pub fn is_member_reachable(&self, member: RaftId) -> bool {
        self.has_member_responded_within(member, self.settings.timing.quorum_loss_timeout())
    }

    /// Whether a member has responded within `limit`. Always true for this member itself.
    pub fn has_member_responded_within(&self, member: RaftId, limit: Duration) -> bool {
        member == self.id || self.liveness.responded_within(member, limit)
    }

    /// Whether this member believes that it is the leader: a majority has responded recently and no handover is in
    /// progress. If another has been elected since, nothing submitted here will commit.
    pub fn is_leader(&self) -> bool {
        self.leadership.borrow().leading && !*self.handing_over.borrow()
    }

    /// The leader, if it is this member with a quorum, or has been heard within its lease. [`Leadership::leader`] of a follower
    /// never expires.
    pub fn live_leader(&self) -> Option<Member> {
        let current_leadership = self.leadership.borrow();
        let is_leader_alive = current_leadership.leading
            || self.elections.contact.time_since_contact() <= self.settings.timing.leader_lease_duration();
        current_leadership.leader.clone().filter(|_| is_leader_alive)
    }

    /// Returns when [`Store::view`] shows everything that was committed before the call, and this member still leads.
    ///
    /// # Errors
    /// If another member leads, or no majority answers.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.wait_for_leadership_transfer().await?;
        let confirm_leadership = async {
            loop {
                let rejection = match self.raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // Retry: a follower with a busy disk or CPU may respond next time.
                    Err(CoreError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => None,
                    Err(CoreError::APIError(CheckIsLeaderError::ForwardToLeader(redirect))) => {
                        Some(ProposeError::NotLeader { leader: redirect.leader_node.map(|node| node.addr) })
                    }
                    Err(CoreError::Fatal(error)) => Some(ProposeError::Stopped(error.to_string())),
                };
                if let Some(rejection) = rejection {
                    return Err(rejection);
                }
                self.settings.env.clock.sleep(self.settings.timing.scaled_millis(50)).await;
            }
        };
        self.with_timeout(self.settings.timing.proposal_timeout(), confirm_leadership)
            .await
            .unwrap_or(Err(ProposeError::NoQuorum))
    }

    /// Waits until any leadership transfer has completed or this member has resumed as leader.
    async fn wait_for_leadership_transfer(&self) -> Result<(), ProposeError> {
        let mut handing_over = self.handing_over.subscribe();
        let transfer_finished = self
            .with_timeout(
                self.settings.timing.leader_wait_timeout(),
                handing_over.wait_for(|is_transferring| !is_transferring),
            )
            .await
            .is_ok();
        if transfer_finished { Ok(()) } else { Err(ProposeError::NoQuorum) }
    }

    /// Waits until every voter has responded or timed out. A new leader has not heard from any yet.
    pub async fn wait_for_voters(&self) {
        let all_responded = async {
            while self.members().iter().any(|member| member.voter && !self.is_member_reachable(member.raft_id)) {
                self.settings.env.clock.sleep(self.settings.timing.scaled_millis(50)).await;
            }
        };
        // A voter that is silent this long counts as unreachable.
        let _ = self.with_timeout(self.settings.timing.follower_response_timeout() * 2, all_responded).await;
    }

    /// Runs `work` with a timeout of `limit`.
    pub(super) async fn with_timeout<W: Future>(&self, limit: Duration, work: W) -> Result<W::Output, Elapsed> {
        self.settings.env.clock.timeout(limit, work).await
    }

    /// Stops the Raft member and keeps its files.
    pub async fn shutdown(&self) {
        // Ends all waits for disk space.
        self.disk_space.cancel_space_waits();
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "raft did not stop cleanly");
        }
        self.helpers.iter().for_each(JoinHandle::abort);
        self.log.close().await;
    }

    /// Why this member must be restarted: openraft or one of the tasks that drive it has ended.
    pub fn failure(&self) -> Option<String> {
        let error = self.raft.metrics().borrow().running_state.as_ref().err().map(ToString::to_string);
        error.or_else(|| self.helpers.iter().any(JoinHandle::is_finished).then(|| "one of its tasks ended".to_owned()))
    }

    /// Returns when openraft has applied all that it knows to be committed, or has stopped. It needs no other member.
    pub async fn wait_until_committed_is_applied(&self) {
        if let Ok(committed_log_id) = self.raft.with_raft_state(|state| state.committed).await {
            self.raft.metrics().wait_for(|metrics| metrics.last_applied >= committed_log_id).await.ok();
        }
    }

    /// The total size of the entries in the log, in bytes.
    pub fn log_bytes(&self) -> usize {
        self.log.total_entry_bytes()
    }

    /// Describes why this manager cannot write.
    pub fn storage_error(&self) -> Option<String> {
        self.disk_space
            .disk_full_error()
            .or_else(|| self.disk_space.stalled_write_error(self.settings.timing.proposal_timeout()))
    }

    /// The error message for users while Raft has stopped here or is blocked on its disk, and so cannot learn of a new
    /// leader.
    pub fn unavailable_reason(&self) -> Option<String> {
        let raft_failure = self.leadership.borrow().failed.clone();
        let reason =
            raft_failure.or_else(|| self.disk_space.stalled_write_error(self.settings.timing.proposal_timeout()))?;
        Some(format!(
            "The manager at {} does not work: {reason}. Fix that, or use another manager. A change that was under \
             way may still be made.",
            self.settings.addr
        ))
    }

    /// Checks whether a full disk has free space again.
    pub async fn recheck_disk_space(&self) {
        if self.disk_space.disk_full_error().is_some() {
            // The result can be ignored, because `reserve_log_space` itself records in `disk_space` whether the disk is still full.
            let _ = self.reserve_log_space(0).await;
        }
    }

    /// Waits for the proposal's result, with a timeout. A timed-out proposal with a request ID is kept for the retry.
    async fn await_proposal(&self, mut proposal: Proposal) -> Result<u64, ProposeError> {
        let Ok(write_result) = self.with_timeout(self.settings.timing.proposal_timeout(), &mut proposal.written).await
        else {
            if !proposal.transaction.request_id.is_empty() {
                let mut timed_out = self.timed_out.lock().unwrap_or_else(PoisonError::into_inner);
                timed_out.insert(0, proposal);
                timed_out.truncate(TIMED_OUT_PROPOSALS_MAX);
            }
            return Err(ProposeError::NoQuorum);
        };
        let AgentEnv { clock, measures: metrics, .. } = &self.settings.env;
        write_result
            .inspect(|_| metrics.record_commit_latency(clock.instant().saturating_duration_since(proposal.started)))
    }

    /// Takes the pending proposal of the same transaction if it timed out in this term. Submitting a duplicate behind it would take even
    /// longer and delay all other writes.
    fn take_timed_out_proposal(&self, term: u64, transaction: &StoreTransaction) -> Option<Proposal> {
        let mut timed_out_proposals = self.timed_out.lock().unwrap_or_else(PoisonError::into_inner);
        timed_out_proposals.retain(|proposal| proposal.term == term);
        let index = timed_out_proposals.iter_mut().position(|proposal| {
            proposal.transaction.time_ns = transaction.time_ns;
            proposal.transaction == *transaction
        })?;
        Some(timed_out_proposals.remove(index))
    }

    async fn reserve_log_space(&self, bytes: usize) -> Result<(), ProposeError> {
        if self.log.has_space_for(bytes) {
            return Ok(());
        }
        match self.log.reserve_space(bytes).await {
            Err(error) if disk_full::is_disk_full(&error) => {
                Err(ProposeError::Full(disk_full::disk_full_message(&self.settings.dir.join("log"))))
            }
            // Try the append anyway. It either succeeds or stops Raft, so that a manager with a working disk takes over.
            Err(error) => {
                tracing::warn!(%error, "cannot preallocate space for the raft log");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }
}

#[async_trait]
impl Store for RaftNode {
    async fn linearizable_view(&self) -> Result<Arc<View>, ProposeError> {
        self.read_barrier().await?;
        Ok(self.view())
    }

    fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.views.clone()
    }

    fn level(&self) -> u32 {
        schema_level(&self.view())
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.submit(StoreTransaction { actions, ..StoreTransaction::default() }).await
    }

    async fn submit(&self, transaction: StoreTransaction) -> Result<u64, ProposeError> {
        self.wait_for_leadership_transfer().await?;
        let is_empty = transaction.actions.is_empty();
        let mut transaction = downgrade_for_managers(&self.view(), transaction)?;
        if transaction.actions.is_empty() && !is_empty {
            // The caller will retry, so slow it down.
            self.settings.env.clock.sleep(self.settings.timing.scaled_millis(500)).await;
            return Ok(self.view().version());
        }
        let term = self.leadership.borrow().term;
        transaction.time_ns = self.settings.env.clock.now_ns();
        if let Some(pending_proposal) = self.take_timed_out_proposal(term, &transaction) {
            return self.await_proposal(pending_proposal).await;
        }
        let encoded_transaction = transaction.encode_to_vec();
        if encoded_transaction.len() > TRANSACTION_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: encoded_transaction.len() });
        }
        // Reserve space for all in-flight proposals. The empty proposal with which a leader starts is always allowed.
        let in_flight_guard = InFlightBytes::new(&self.submitted, encoded_transaction.len());
        if !is_empty {
            // If the disk hangs, let Raft block on it too, so that another leader is elected.
            self.with_timeout(
                self.settings.timing.proposal_timeout(),
                self.reserve_log_space(in_flight_guard.together),
            )
            .await
            .unwrap_or(Ok(()))?;
        }
        let commit_future = Box::pin(commit_transaction(self.raft.clone(), Transaction(encoded_transaction.into())));
        let proposal =
            Proposal { term, transaction, started: self.settings.env.clock.instant(), written: commit_future };
        skep_cluster_model::liveness::waiting("a majority of the managers", self.await_proposal(proposal)).await
    }
}

async fn commit_transaction(raft: Raft<TypeConfig>, transaction: Transaction) -> Result<u64, ProposeError> {
    match raft.client_write(transaction).await {
        Ok(response) => match response.data.refused {
            Some(apply_error) => Err(apply_error.into()),
            None => Ok(response.data.version),
        },
        Err(CoreError::APIError(ClientWriteError::ForwardToLeader(redirect))) => {
            Err(ProposeError::NotLeader { leader: redirect.leader_node.map(|node| node.addr) })
        }
        Err(error) => Err(ProposeError::Stopped(error.to_string())),
    }
}

/// A transaction submitted to Raft.
struct Proposal {
    term: u64,
    transaction: StoreTransaction,
    started: Instant,
    written: BoxFuture<'static, Result<u64, ProposeError>>,
}

/// Accounts for the size of an in-flight transaction.
struct InFlightBytes {
    all: Arc<AtomicUsize>,
    bytes: usize,
    /// Total bytes, including transactions that were already in flight.
    together: usize,
}

impl InFlightBytes {
    fn new(total_bytes: &Arc<AtomicUsize>, bytes: usize) -> Self {
        Self { all: total_bytes.clone(), bytes, together: total_bytes.fetch_add(bytes, Ordering::SeqCst) + bytes }
    }
}

impl Drop for InFlightBytes {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Makes a restarted leader stand for election again, unless it is the only member. openraft would let it continue in its term. If its
/// files lack entries that it has sent, it would reuse their indexes, and followers would mistake the new entries for those they have.
async fn force_reelection(id: RaftId, mut log: Log, state_machine: &mut StateMachine) -> Result<(), RaftError> {
    let stored_membership = StorageHelper::<TypeConfig, _, _>::new(&mut log, state_machine).get_membership().await;
    let stored_membership = stored_membership.map_err(|error| RaftError::Core(error.to_string()))?;
    if stored_membership.effective().nodes().any(|(member, _)| *member != id) {
        log.clear_own_leadership(id);
    }
    Ok(())
}

fn openraft_config(settings: &RaftSettings) -> Result<Config, RaftError> {
    let to_millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let timing = settings.timing;
    let config = Config {
        cluster_name: "skep".into(),
        // These openraft settings serve only as response timeouts: skep runs heartbeats and elections itself.
        heartbeat_interval: to_millis(timing.follower_response_timeout()),
        election_timeout_min: to_millis(timing.leader_lease_duration()) - 1,
        election_timeout_max: to_millis(timing.leader_lease_duration()),
        enable_elect: false,
        install_snapshot_timeout: to_millis(timing.request_timeout()),
        snapshot_policy: SnapshotPolicy::Never,
        replication_lag_threshold: settings.snapshot_interval.saturating_add(ENTRIES_KEPT),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT.min(settings.snapshot_interval / 2),
        ..Config::default()
    };
    config.validate().map_err(|error| RaftError::Core(error.to_string()))
}

/// Reads the Raft ID from `path`, or creates it if there is no log yet. With an existing log and a new ID, a member
/// would wait for a leader forever.
fn load_or_create_member_id(
    files: &dyn FileSystem,
    path: &Path,
    has_log: bool,
    env: &AgentEnv,
) -> Result<RaftId, RaftError> {
    match files.read(path) {
        Ok(file_contents) => {
            let member_id =
                std::str::from_utf8(&file_contents).ok().and_then(|file_contents| file_contents.trim().parse().ok());
            member_id.ok_or_else(|| RaftError::Corrupt { path: path.to_owned(), offset: 0 })
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !has_log => {
            let member_id = env.random.number().max(1);
            files.replace(path, member_id.to_string().as_bytes())?;
            Ok(member_id)
        }
        Err(error) => Err(file_error("read", path)(error)),
    }
}

fn members(metrics: &RaftMetrics<RaftId, Node>) -> Vec<Member> {
    let membership = metrics.membership_config.membership();
    let voters: Vec<RaftId> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, node)| Member {
            raft_id: *id,
            node_id: node.node_id.clone(),
            addr: node.addr.clone(),
            voter: voters.contains(id),
        })
        .collect()
}

/// Keeps [`Leadership`] up to date, because openraft's leader never steps down by itself when it is cut off from the quorum.
async fn track_leadership(
    mut metrics: watch::Receiver<RaftMetrics<RaftId, Node>>,
    sender: watch::Sender<Leadership>,
    timing: Timing,
    clock: Arc<dyn Clock>,
) {
    let (mut leader_since, mut reported_at) = (None, clock.instant());
    loop {
        let mut latest_metrics = metrics.borrow_and_update().clone();
        // Add the age of the metrics to `millis_since_quorum_ack`. openraft publishes no new metrics while it is blocked on the disk, so
        // that value would otherwise stop growing.
        let report_age = clock.instant().saturating_duration_since(reported_at);
        let report_age = u64::try_from(report_age.as_millis()).unwrap_or(u64::MAX);
        latest_metrics.millis_since_quorum_ack =
            latest_metrics.millis_since_quorum_ack.map(|ms| ms.saturating_add(report_age));
        let new_leadership = leadership(&latest_metrics, &mut leader_since, timing, clock.instant());
        sender.send_if_modified(|current_leadership| {
            let changed = *current_leadership != new_leadership;
            *current_leadership = new_leadership;
            changed
        });
        clock.sleep(METRICS_MIN_INTERVAL).await;
        // Cancel safe: both arms only wait.
        tokio::select! {
            changed = metrics.changed() => match changed {
                Ok(()) => reported_at = clock.instant(),
                Err(_) => return,
            },
            () = clock.sleep(timing.scaled_millis(500)) => {}
        }
    }
}

/// Triggers a snapshot at the swarm's configured entry interval, since openraft's own policy is fixed at startup. With
/// large entries, it snapshots earlier and retains fewer.
async fn run_snapshot_loop(
    raft: Raft<TypeConfig>,
    log: Log,
    views: watch::Receiver<Arc<View>>,
    default_interval: u64,
    clock: Arc<dyn Clock>,
) {
    let mut metrics = raft.metrics();
    let (mut purged_index, mut triggered_at_snapshot) = (0, None);
    while metrics.changed().await.is_ok() {
        let (applied_index, snapshot_index) = {
            let current_metrics = metrics.borrow_and_update();
            let index_of = |id: Option<openraft::LogId<RaftId>>| id.map_or(0, |id| id.index);
            (index_of(current_metrics.last_applied), index_of(current_metrics.snapshot))
        };
        let entries_since_snapshot = applied_index.saturating_sub(snapshot_index);
        let exceeds_size_limit =
            log.total_entry_bytes() > LOG_BYTES_MAX && log.entry_bytes_after_index(snapshot_index) > LOG_BYTES_MAX / 2;
        let is_snapshot_due =
            entries_since_snapshot >= snapshot_interval(&views.borrow(), default_interval) || exceeds_size_limit;
        // Trigger only once: every trigger makes Raft publish metrics, and a full disk may delay the snapshot for a long time.
        if is_snapshot_due && triggered_at_snapshot != Some(snapshot_index) {
            triggered_at_snapshot = Some(snapshot_index);
            if let Err(error) = raft.trigger().snapshot().await {
                tracing::warn!(%error, "cannot trigger a raft snapshot");
            }
        }
        if let Some(purge_index) = log
            .purge_index_for_size(LOG_BYTES_KEPT)
            .map(|purge_index| purge_index.min(snapshot_index))
            .filter(|purge_index| *purge_index > purged_index)
        {
            purged_index = purge_index;
            if let Err(error) = raft.trigger().purge_log(purge_index).await {
                tracing::warn!(%error, "cannot purge the raft log entries that the snapshot covers");
            }
        }
        clock.sleep(METRICS_MIN_INTERVAL).await;
    }
}

fn snapshot_interval(view: &View, default_interval: u64) -> u64 {
    let configured_interval = view.cluster().map_or(0, |cluster| cluster.spec.snapshot_interval);
    if configured_interval == 0 { default_interval } else { configured_interval }
}

fn leadership(
    metrics: &RaftMetrics<RaftId, Node>,
    leader_since: &mut Option<Instant>,
    timing: Timing,
    now: Instant,
) -> Leadership {
    let is_leader = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
    let leading_since = if is_leader { *leader_since.get_or_insert(now) } else { now };
    if !is_leader {
        *leader_since = None;
    }
    let is_sole_voter = metrics.membership_config.membership().voter_ids().count() == 1;
    let quorum_timeout_ms = u64::try_from(timing.quorum_loss_timeout().as_millis()).unwrap_or(u64::MAX);
    let has_quorum_ack = match metrics.millis_since_quorum_ack {
        Some(quorum_ack_age_ms) => quorum_ack_age_ms < quorum_timeout_ms,
        None => now.saturating_duration_since(leading_since) < timing.quorum_loss_timeout(),
    };
    let is_active_leader = is_leader && (is_sole_voter || has_quorum_ack);
    let leader = metrics.current_leader.filter(|id| *id != metrics.id || is_active_leader);
    Leadership {
        leading: is_active_leader,
        term: metrics.current_term,
        leader: leader.and_then(|id| members(metrics).into_iter().find(|member| member.raft_id == id)),
        failed: metrics.running_state.as_ref().err().map(ToString::to_string),
    }
}

#[cfg(test)]
#[path = "node_tests.rs"]
mod tests;
