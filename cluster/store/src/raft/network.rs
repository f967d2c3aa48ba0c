//! The Raft network transport: openraft's messages over gRPC, on the managers' TLS connections.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use openraft::LogId;
use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_cluster_api::RaftMessage;
use skep_cluster_api::raft_client::RaftClient;
use skep_cluster_model::env::Clock;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version;
use skep_cluster_transport::{ConnectionKind, Peers};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::codec;
use super::election::PreVote;
use super::log::LogProgress;
use super::types::{Node, RaftId, TypeConfig};
use crate::View;

/// Largest raft message: a snapshot's part or a batch of entries, encoded.
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// How long the Raft leader delays notifying a follower of a new commit index, in case it can send the index with the next log entry
/// instead of in a separate message.
const COMMIT_PIGGYBACK_DELAY: Duration = Duration::from_millis(2);
/// Under continuous writes, the minimum interval between appends to a Raft follower that is not needed for the quorum. This batches its
/// entries into one message and one disk sync. If that follower becomes needed, a write is delayed by twice this interval.
const NON_QUORUM_BATCH_DELAY: Duration = Duration::from_millis(5);
/// On a slow link, entries larger than this would delay a heartbeat queued behind them.
const LARGE_BYTES: usize = 16 << 10;

/// When each member last responded, and which are unresponsive.
#[derive(Debug, Clone)]
pub(super) struct PeerLiveness {
    members: Arc<Mutex<HashMap<RaftId, PeerStatus>>>,
    clock: Arc<dyn Clock>,
    timing: Timing,
    views: watch::Receiver<Arc<View>>,
}

#[derive(Debug, Default)]
struct PeerStatus {
    last_response: Option<Instant>,
    /// The state schema version that the peer last reported.
    level: u32,
    /// The time scale that the peer last reported, in percent.
    limits_percent: u64,
    /// Whether the last call got no response. A message is logged only when this flag changes.
    silent: bool,
    /// When and why the peer last rejected a call, unless it has responded since.
    refusal: Option<(Instant, String)>,
}

impl PeerLiveness {
    /// Creates a liveness tracker that has no information about any Raft peer yet.
    pub(super) fn new(clock: Arc<dyn Clock>, timing: Timing, views: watch::Receiver<Arc<View>>) -> Self {
        Self { members: Arc::default(), clock, timing, views }
    }

    /// Refuses a manager that cannot apply the log. It still appends to its own, but must count towards no majority.
    fn check_level(&self, level: u32) -> Result<(), Status> {
        if version::is_too_old(level) {
            return Err(version::refusal("it runs").into());
        }
        match self.views.borrow().cluster().is_some_and(|cluster| level < cluster.level) {
            true => Err(Status::failed_precondition("its release cannot read the swarm's state: upgrade it")),
            false => Ok(()),
        }
    }

    fn with_peer<T>(&self, member: RaftId, work: impl FnOnce(&mut PeerStatus) -> T) -> T {
        work(self.members.lock().unwrap_or_else(PoisonError::into_inner).entry(member).or_default())
    }

    fn record_response(&self, member: RaftId, addr: &str, response: &RaftMessage) {
        let now = self.clock.instant();
        let is_reachable_again = self.with_peer(member, |member| {
            (member.last_response, member.level, member.refusal) = (Some(now), response.level, None);
            std::mem::take(&mut member.silent)
        });
        if is_reachable_again {
            tracing::info!(addr, "the manager answers again");
        }
        if self.is_new_time_scale_mismatch(member, response.limits_percent) {
            let (peer_percent, local_percent) = (response.limits_percent, self.timing.scale_percent());
            tracing::warn!(
                addr,
                percent = peer_percent,
                own = local_percent,
                "another manager uses a different time scale: start all agents with the same SKEP_TIME_SCALE, or \
                 needless leader elections will occur"
            );
        }
    }

    /// Whether a member reports for the first time a time scale that differs from this member's.
    fn is_new_time_scale_mismatch(&self, member: RaftId, time_scale_percent: u64) -> bool {
        let previous_percent =
            self.with_peer(member, |member| std::mem::replace(&mut member.limits_percent, time_scale_percent));
        time_scale_percent != previous_percent
            && time_scale_percent != 0
            && time_scale_percent != self.timing.scale_percent()
    }

    fn record_no_response(&self, member: RaftId, addr: &str, status: &Status) {
        let refusal = skep_cluster_transport::refusal_reason(status).map(|reason| (self.clock.instant(), reason));
        // The member may come back running an earlier release.
        let already_logged = self.with_peer(member, |member| {
            member.level = 0;
            member.refusal = refusal.or(member.refusal.take());
            std::mem::replace(&mut member.silent, true)
        });
        if !already_logged {
            tracing::warn!(addr, reason = skep_cluster_transport::describe_status(status), "a manager does not answer");
        }
    }

    /// Why `member` last refused a call from this member, if that happened within the leader wait timeout.
    pub(super) fn recent_refusal(&self, member: RaftId) -> Option<String> {
        let (time, reason) = self.with_peer(member, |member| member.refusal.clone())?;
        (self.clock.instant().saturating_duration_since(time) < self.timing.leader_wait_timeout()).then_some(reason)
    }

    /// Whether `member` has responded within `limit`.
    pub(super) fn responded_within(&self, member: RaftId, limit: Duration) -> bool {
        let last_response = self.with_peer(member, |member| member.last_response);
        last_response.is_some_and(|responded_at| self.clock.instant().saturating_duration_since(responded_at) < limit)
    }

    /// The state schema version that `member` supports.
    pub(super) fn supported_schema_version(&self, member: RaftId) -> u32 {
        self.with_peer(member, |member| member.level)
    }
}

/// Creates a connection for each member.
#[derive(Debug, Clone)]
pub(super) struct Network {
    peers: Arc<Peers>,
    liveness: PeerLiveness,
    tip: watch::Receiver<LogProgress>,
}

impl Network {
    /// Uses the connections in `peers` and records responses in `liveness`. `log_progress` reports the local log's progress.
    pub(super) fn new(peers: Arc<Peers>, liveness: PeerLiveness, log_progress: watch::Receiver<LogProgress>) -> Self {
        Self { peers, liveness, tip: log_progress }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: RaftId, node: &Node) -> Connection {
        let Self { peers, liveness, tip: log_progress } = self.clone();
        let peer_client = Arc::new(PeerClient { peers, liveness, target, addr: node.addr.clone() });
        Connection {
            line: peer_client,
            tip: log_progress,
            delivery: None,
            has_delivered: false,
            is_spare: false,
            confirmed: None,
        }
    }
}

/// The RPC client for one member.
#[derive(Debug)]
struct PeerClient {
    peers: Arc<Peers>,
    liveness: PeerLiveness,
    target: RaftId,
    addr: String,
}

/// A member's client for one term, with its replication state.
#[derive(Debug)]
pub(super) struct Connection {
    line: Arc<PeerClient>,
    tip: watch::Receiver<LogProgress>,
    delivery: Option<InFlightAppend>,
    /// The last message carried entries, and the member accepted them.
    has_delivered: bool,
    /// Whether the last entries sent to this Raft follower reached a quorum without it. If so, the next append to it may be delayed for
    /// batching.
    is_spare: bool,
    /// The last log entry that the member has acknowledged.
    confirmed: Option<LogId<RaftId>>,
}

type AppendResult = Result<AppendEntriesResponse<RaftId>, RPCError<RaftId, Node, RaftError<RaftId>>>;

/// An append request that is in flight. openraft retries a request after one heartbeat interval. If each retry restarted the transfer, the
/// entries would never cross a slow link.
#[derive(Debug, Clone)]
struct InFlightAppend {
    after: Option<LogId<RaftId>>,
    last: LogId<RaftId>,
    /// The connection used for heartbeats while the entries are in flight.
    heartbeat_connection: ConnectionKind,
    response: Shared<BoxFuture<'static, Result<Vec<u8>, Status>>>,
}

#[derive(Debug, thiserror::Error)]
#[error("commit notification skipped: the next entry carries it")]
struct Superseded;

enum Method {
    Append(ConnectionKind),
    Vote,
    PreVote,
    Snapshot,
}

/// A member's response to [`PreVote`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PreVoteResponse {
    /// The member would vote for the candidate.
    Yes,
    /// The member would not vote for the candidate.
    No,
    /// The member is the leader.
    Leads,
    /// The member is not reachable at its address.
    Gone,
    /// No response before the timeout.
    Silent,
}

impl PeerClient {
    fn grpc_client(&self, connection_kind: ConnectionKind) -> Result<RaftClient<Channel>, Status> {
        let grpc_channel = self
            .peers
            .channel_of_kind(&self.addr, connection_kind)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(RaftClient::new(grpc_channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    async fn send_raw_request(
        &self,
        method: Method,
        payload: Vec<u8>,
        request_timeout: Duration,
    ) -> Result<Vec<u8>, Status> {
        let request = RaftMessage { payload, to: self.target, ..RaftMessage::default() };
        let mut client = self.grpc_client(if let Method::Append(connection_kind) = method {
            connection_kind
        } else {
            ConnectionKind::Calls
        })?;
        let rpc_future = async {
            match method {
                Method::Append(_) => client.append_entries(request).await,
                Method::Vote => client.vote(request).await,
                Method::PreVote => client.pre_vote(request).await,
                Method::Snapshot => client.install_snapshot(request).await,
            }
        };
        let response = self.liveness.clock.timeout(request_timeout, rpc_future).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
        let response =
            response.and_then(|response| self.liveness.check_level(response.get_ref().level).map(|()| response));
        match &response {
            Ok(response) => self.liveness.record_response(self.target, &self.addr, response.get_ref()),
            Err(status) => self.liveness.record_no_response(self.target, &self.addr, status),
        }
        Ok(response?.into_inner().payload)
    }

    async fn send_rpc<A: DeserializeOwned, E: std::error::Error + DeserializeOwned>(
        &self,
        method: Method,
        rpc: &(impl Serialize + Sync),
        limit: Duration,
    ) -> Result<A, RPCError<RaftId, Node, RaftError<RaftId, E>>> {
        self.decode_response(self.send_raw_request(method, self.encode_request(rpc)?, limit).await)
    }

    /// Sends the message without its entries, as a heartbeat.
    async fn send_heartbeat(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        connection_kind: ConnectionKind,
    ) -> AppendResult {
        let heartbeat = AppendEntriesRequest::<TypeConfig> { entries: Vec::new(), ..*rpc };
        self.send_rpc(Method::Append(connection_kind), &heartbeat, self.liveness.timing.follower_response_timeout())
            .await
    }

    /// Sends a heartbeat after a delay: openraft sends none while entries are in flight.
    async fn send_delayed_heartbeat(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        connection_kind: ConnectionKind,
    ) -> AppendResult {
        self.liveness.clock.sleep(self.liveness.timing.heartbeat_interval() / 2).await;
        self.send_heartbeat(rpc, connection_kind).await
    }

    fn encode_request(&self, rpc: &impl Serialize) -> Result<Vec<u8>, NetworkError> {
        codec::encode(rpc).map_err(|error| NetworkError::new(&error))
    }

    #[allow(clippy::result_large_err, reason = "it is openraft's")]
    fn decode_response<A: DeserializeOwned, E: std::error::Error + DeserializeOwned>(
        &self,
        response: Result<Vec<u8>, Status>,
    ) -> Result<A, RPCError<RaftId, Node, RaftError<RaftId, E>>> {
        let response = response.map_err(|status| to_rpc_error(&status))?;
        let result: Result<A, RaftError<RaftId, E>> =
            serde_json::from_slice(&response).map_err(|error| NetworkError::new(&error))?;
        result.map_err(|error| match error {
            // The remote member's Raft has stopped.
            RaftError::Fatal(fatal) => Unreachable::new(&fatal).into(),
            error => RemoteError::new(self.target, error).into(),
        })
    }
}

impl Connection {
    /// Sends the entries up to `last_log_id`, or keeps waiting for those already in flight.
    async fn send_entries(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        last_log_id: LogId<RaftId>,
    ) -> AppendResult {
        // Delay the append to a follower that the quorum does not need, so that entries are batched. Skip the delay if more entries are
        // already waiting, because the follower would fall further behind.
        if std::mem::take(&mut self.is_spare) && Some(last_log_id) >= self.tip.borrow().appended {
            self.line.liveness.clock.sleep(NON_QUORUM_BATCH_DELAY).await;
        }
        let in_flight_append = self.delivery.take().filter(|in_flight_append| {
            in_flight_append.after == rpc.prev_log_id && in_flight_append.last <= last_log_id
        });
        let was_already_sent = in_flight_append.is_some();
        let pending_append = match in_flight_append {
            Some(in_flight_append) => in_flight_append,
            None => {
                let (peer_client, payload) = (self.line.clone(), self.line.encode_request(rpc)?);
                let limit = peer_client.liveness.timing.transfer_timeout(payload.len());
                let heartbeat_connection =
                    if payload.len() > LARGE_BYTES { ConnectionKind::Heartbeats } else { ConnectionKind::Calls };
                let append_response = async move {
                    peer_client.send_raw_request(Method::Append(ConnectionKind::Calls), payload, limit).await
                };
                InFlightAppend {
                    after: rpc.prev_log_id,
                    last: last_log_id,
                    heartbeat_connection,
                    response: append_response.boxed().shared(),
                }
            }
        };
        self.delivery = Some(pending_append.clone());
        // Cancel safe: the entries stay in flight, and losing a heartbeat is harmless.
        let (append_response, matched_log_id) = tokio::select! {
            biased;
            append_response = pending_append.response => {
                let append_response = match self.line.decode_response(append_response).inspect_err(|_| self.delivery = None)? {
                    // This success belongs to a request sent by an earlier call, so confirm it with a new heartbeat. Otherwise openraft
                    // would treat the stale response as proof that the follower still accepts this leader.
                    AppendEntriesResponse::Success if was_already_sent => self.line.send_heartbeat(rpc, ConnectionKind::Calls).await?,
                    append_response => append_response,
                };
                self.delivery = None;
                (append_response, Some(pending_append.last))
            }
            // openraft accepts no progress report for a member with an empty log.
            append_response = self.line.send_delayed_heartbeat(rpc, pending_append.heartbeat_connection), if rpc.prev_log_id.is_some() => (append_response?, rpc.prev_log_id),
        };
        Ok(match append_response {
            AppendEntriesResponse::Success if matched_log_id < Some(last_log_id) => {
                AppendEntriesResponse::PartialSuccess(matched_log_id)
            }
            append_response => {
                self.delivery = None;
                append_response
            }
        })
    }

    /// Whether a commit notification can be skipped. openraft sends one after each entry and sends nothing else until
    /// the response, but the next entry carries the commit index anyway.
    async fn can_skip_commit_notification(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) -> bool {
        if !std::mem::take(&mut self.has_delivered) || !rpc.entries.is_empty() {
            return false;
        }
        let next_entry = self.tip.wait_for(|log_progress| log_progress.appended > rpc.prev_log_id);
        self.line
            .liveness
            .clock
            .timeout(COMMIT_PIGGYBACK_DELAY, next_entry)
            .await
            .is_ok_and(|wait_result| wait_result.is_ok())
    }

    /// Asks whether the member would vote for this node.
    pub(super) async fn request_pre_vote(&self, request: PreVote, limit: Duration) -> PreVoteResponse {
        let Ok(payload) = codec::encode(&request) else { return PreVoteResponse::Silent };
        match self.line.send_raw_request(Method::PreVote, payload, limit).await {
            Ok(response) => serde_json::from_slice(&response).unwrap_or(PreVoteResponse::No),
            Err(status) if status.code() == Code::Unavailable => PreVoteResponse::Gone,
            Err(_) => PreVoteResponse::Silent,
        }
    }
}

/// Converts to an openraft error. openraft retries immediately unless the member is unreachable, so other variants are
/// only for failures that already took time.
fn to_rpc_error<E: std::error::Error>(status: &Status) -> RPCError<RaftId, Node, E> {
    match status.code() {
        Code::DeadlineExceeded => NetworkError::new(status).into(),
        // Any other status counts as unreachable, including that of a peer that accepts the connection and then closes it.
        _ => Unreachable::new(status).into(),
    }
}

impl RaftNetwork<TypeConfig> for Connection {
    async fn append_entries(&mut self, rpc: AppendEntriesRequest<TypeConfig>, option: RPCOption) -> AppendResult {
        if self.can_skip_commit_notification(&rpc).await {
            // Raft treats the skipped message as lost, which it tolerates.
            return Err(NetworkError::new(&Superseded).into());
        }
        let sync_result = self.tip.wait_for(|log_progress| log_progress.has_synced(rpc.leader_commit)).await.map(drop);
        sync_result.map_err(|error| Unreachable::new(&error))?;
        let last_log_id = rpc.entries.last().map(|entry| entry.log_id);
        let response = match last_log_id {
            Some(last_log_id) => self.send_entries(&rpc, last_log_id).await,
            None => self.line.send_rpc(Method::Append(ConnectionKind::Calls), &rpc, option.hard_ttl()).await,
        };
        self.has_delivered = last_log_id.is_some() && matches!(response, Ok(AppendEntriesResponse::Success));
        self.is_spare = self.has_delivered && last_log_id <= self.tip.borrow().accepted;
        match &response {
            Ok(AppendEntriesResponse::Success) => self.confirmed = last_log_id.or(rpc.prev_log_id),
            Ok(AppendEntriesResponse::Conflict) if rpc.prev_log_id <= self.confirmed => {
                self.confirmed = None;
                tracing::warn!(
                    addr = self.line.addr.as_str(),
                    "a manager has lost log entries that it had acknowledged, as if its disk was restored from a \
                     copy; resending them"
                );
            }
            _ => {}
        }
        response
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<RaftId>, RPCError<RaftId, Node, RaftError<RaftId, InstallSnapshotError>>> {
        self.line.send_rpc(Method::Snapshot, &rpc, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RPCError<RaftId, Node, RaftError<RaftId>>> {
        self.line.send_rpc(Method::Vote, &rpc, option.hard_ttl()).await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use openraft::{CommittedLeaderId, Vote};
    use skep_cluster_model::env::{ManualClock, SystemClock};
    use skep_cluster_transport::WireError;

    use super::*;

    #[test]
    fn raft_peer_time_scale_mismatch_is_reported_once() {
        let liveness = PeerLiveness::new(Arc::new(SystemClock), Timing::default(), watch::channel(Arc::default()).1);
        let reported = [0, 100, 400, 400, 100, 400].map(|percent| liveness.is_new_time_scale_mismatch(1, percent));
        assert_eq!(reported, [false, false, true, false, false, true]);
        assert!(liveness.is_new_time_scale_mismatch(2, Timing::scaled(4.0).scale_percent()));
    }

    #[test]
    fn immediate_raft_rpc_failure_maps_to_unreachable_for_backoff() {
        for refusal in [Status::cancelled("connection closed"), Status::unavailable("gone"), Status::unknown("reset")] {
            assert!(matches!(to_rpc_error::<RaftError<RaftId>>(&refusal), RPCError::Unreachable(_)), "{refusal}");
        }
        assert!(matches!(to_rpc_error::<RaftError<RaftId>>(&Status::deadline_exceeded("late")), RPCError::Network(_)));
    }

    fn id(index: u64) -> LogId<RaftId> {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    /// A connection on which every send fails immediately, for a log of five entries.
    async fn unreachable_connection() -> (Connection, Arc<ManualClock>, watch::Sender<LogProgress>) {
        let clock = Arc::new(ManualClock::starting_at(0));
        let tip = watch::Sender::new(LogProgress { appended: Some(id(5)), ..LogProgress::default() });
        let peers = Arc::new(Peers::with_connector(|addr| Err(WireError::Address(addr.to_owned()))));
        let mut network = Network::new(
            peers,
            PeerLiveness::new(clock.clone(), Timing::default(), watch::channel(Arc::default()).1),
            tip.subscribe(),
        );
        (network.new_client(2, &Node::default()).await, clock, tip)
    }

    /// A request that announces `index` as committed.
    fn append_request(index: u64) -> AppendEntriesRequest<TypeConfig> {
        let last = Some(id(index));
        AppendEntriesRequest { vote: Vote::default(), prev_log_id: last, entries: vec![], leader_commit: last }
    }

    #[tokio::test]
    async fn raft_commit_is_not_announced_before_leader_log_is_synced() {
        let (mut connection, _, tip) = unreachable_connection().await;
        tip.send_modify(|tip| tip.unsynced = Some(5));
        assert!(
            connection
                .append_entries(append_request(4), RPCOption::new(COMMIT_PIGGYBACK_DELAY))
                .now_or_never()
                .is_some()
        );
        let mut append = pin!(connection.append_entries(append_request(5), RPCOption::new(COMMIT_PIGGYBACK_DELAY)));
        assert!(append.as_mut().now_or_never().is_none());
        tip.send_modify(|tip| tip.unsynced = None);
        assert!(append.now_or_never().is_some());
    }

    #[tokio::test]
    async fn raft_append_to_unreachable_follower_fails_despite_earlier_success_response() {
        let (mut connection, ..) = unreachable_connection().await;
        let success = Ok::<_, RaftError<RaftId>>(AppendEntriesResponse::<RaftId>::Success);
        let response = std::future::ready(Ok(serde_json::to_vec(&success).unwrap())).boxed().shared();
        connection.delivery = Some(InFlightAppend {
            after: Some(id(3)),
            last: id(5),
            heartbeat_connection: ConnectionKind::Calls,
            response,
        });
        connection.send_entries(&append_request(3), id(5)).await.unwrap_err();
        assert!(connection.delivery.is_some(), "the entries would be sent again");
    }

    #[tokio::test]
    async fn raft_leader_delays_append_to_follower_outside_quorum_unless_it_has_a_backlog() {
        let ((mut connection, ..), rpc) = (unreachable_connection().await, append_request(3));
        for (is_spare, last, waits) in [(true, 5, true), (true, 4, false), (false, 5, false)] {
            connection.is_spare = is_spare;
            assert_eq!(connection.send_entries(&rpc, id(last)).now_or_never().is_none(), waits);
        }
    }

    #[tokio::test]
    async fn raft_commit_notification_waits_briefly_to_piggyback_on_the_next_entry() {
        let ((mut connection, clock, tip), notification) = (unreachable_connection().await, append_request(5));
        assert_eq!(
            connection.can_skip_commit_notification(&notification).now_or_never(),
            Some(false),
            "a heartbeat, or a reader's question"
        );
        for is_followed in [false, true] {
            connection.has_delivered = true;
            let mut waiting = pin!(connection.can_skip_commit_notification(&notification));
            assert_eq!(waiting.as_mut().now_or_never(), None);
            match is_followed {
                true => tip.send_modify(|tip| tip.appended = Some(id(6))),
                false => clock.advance(COMMIT_PIGGYBACK_DELAY),
            }
            assert_eq!(waiting.now_or_never(), Some(is_followed));
        }
        assert_eq!(
            connection.can_skip_commit_notification(&notification).now_or_never(),
            Some(false),
            "never twice in a row"
        );
    }
}
