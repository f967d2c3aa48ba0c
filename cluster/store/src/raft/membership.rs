//! Raft membership changes and leadership transfer. Managers are added as learners first, and are removed from Raft
//! before they lose their role.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError as CoreError};
use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::raft_membership_client::RaftMembershipClient;
use skep_cluster_api::raft_membership_server::RaftMembership;
use skep_cluster_api::{
    GetRootCaRequest, JoinRaftRequest, JoinRaftResponse, LeaveRaftRequest, LeaveRaftResponse, PositionRequest,
    PositionResponse, RaftMember, ReachRequest, ReachResponse, StoreAction, TakeOverRequest, TakeOverResponse,
};
use skep_cluster_model::version::{self, LEVEL};
use skep_cluster_model::{self as model, ManagerStatus, NodeRole};
use skep_cluster_transport::Caller;
use skep_common::ErrorKind;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use super::node::{Member, RaftNode};
use super::types::{Node, RaftId, TypeConfig};
use crate::{ProposeError, Store, update};

/// How many removed Raft IDs are remembered.
const REMOVED_MAX: usize = 1000;

/// Why the membership was not changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// This member is not the leader.
    #[error("this manager is not the leader")]
    NotLeader,
    /// Timed out waiting for another membership change or for a quorum.
    #[error("the managers did not agree in time: {0}")]
    Timeout(String),
    /// The new manager cannot be reached.
    #[error("could not connect to prospective new cluster member using its advertised address {addr}: {reason}")]
    Unreachable {
        /// The address that the new manager advertised.
        addr: String,
        /// Why the connection failed.
        reason: String,
    },
    /// The manager runs a release that this one does not work with.
    #[error("{}", version::refusal("this node runs"))]
    TooOld,
    /// The manager's release does not support the swarm's state schema.
    #[error(
        "the swarm's state has parts that the release of skep on this node does not know: upgrade it and try again"
    )]
    Outdated,
    /// The Raft ID was used before, in this Raft cluster or one that it replaced.
    #[error("this manager's raft id was removed from the swarm: delete its swarm directory and join it again")]
    Removed,
    /// Two hosts claim to be the same member.
    #[error(
        "this manager still answers at {0}: if this machine is a copy, stop its agent and delete its swarm directory"
    )]
    Twice(String),
    /// No voter would be left.
    #[error("the last manager cannot be removed: promote another node first")]
    Last,
    /// The change was made in raft, but not in the store.
    #[error(transparent)]
    Store(#[from] ProposeError),
    /// openraft rejected the change.
    #[error("raft: {0}")]
    Core(String),
}

/// While this guard exists, the leader sends no heartbeats and writes nothing.
struct HandoverGuard<'a>(&'a RaftNode);

impl<'a> HandoverGuard<'a> {
    fn new(node: &'a RaftNode) -> Self {
        node.handing_over.send_replace(true);
        node.raft.runtime_config().heartbeat(false);
        Self(node)
    }
}

impl Drop for HandoverGuard<'_> {
    fn drop(&mut self) {
        self.0.raft.runtime_config().heartbeat(true);
        self.0.handing_over.send_replace(false);
    }
}

impl RaftNode {
    /// Adds a manager as a learner, then promotes it to voter once it has caught up. For an existing member, updates
    /// its address.
    ///
    /// # Errors
    /// If the member cannot be added. The change may have been partly applied.
    pub async fn add_member(&self, raft_id: RaftId, node: Node) -> Result<(), MembershipError> {
        self.add_member_with_schema_version(raft_id, node, LEVEL).await
    }

    /// Like `add_member`, for a manager that supports the given state schema version.
    pub(super) async fn add_member_with_schema_version(
        &self,
        raft_id: RaftId,
        node: Node,
        schema_version: u32,
    ) -> Result<(), MembershipError> {
        let _one_at_a_time = self.changing.lock().await;
        if version::is_too_old(schema_version) {
            return Err(MembershipError::TooOld);
        }
        if schema_version < self.level() {
            return Err(MembershipError::Outdated);
        }
        let was_removed = self.view().cluster().is_some_and(|cluster| cluster.removed_raft_ids.contains(&raft_id));
        if raft_id == 0 || was_removed {
            return Err(MembershipError::Removed);
        }
        self.probe_manager(&node.addr).await?;
        self.reject_non_member_with_log(raft_id, &node.addr).await?;
        let stale_members: Vec<Member> =
            self.members().into_iter().filter(|m| m.node_id == node.node_id && m.raft_id != raft_id).collect();
        for member in stale_members {
            self.remove_raft_member(member.raft_id).await?;
        }
        let existing_member = self.members().into_iter().find(|m| m.raft_id == raft_id);
        if let Some(moved_member) = existing_member.as_ref().filter(|member| member.addr != node.addr) {
            self.reject_cloned_member(moved_member, &node.addr).await?;
            // The member has a new address. Raft messages name their intended member, so one member is never mistaken for another.
            self.commit_membership_change(ChangeMembers::SetNodes(BTreeMap::from([(raft_id, node.clone())]))).await?;
        }
        // Do not add a learner again when it retries, because openraft restarts the snapshot transfer on every membership change.
        if existing_member.is_none() {
            self.commit_membership_change(ChangeMembers::AddNodes(BTreeMap::from([(raft_id, node.clone())]))).await?;
        }
        if !existing_member.is_some_and(|member| member.voter) {
            self.wait_for_catch_up(raft_id).await?;
            self.commit_membership_change(ChangeMembers::AddVoterIds(BTreeSet::from([raft_id]))).await?;
        }
        self.store_manager_status(
            &node.node_id,
            Some(ManagerStatus { raft_id, addr: node.addr.clone(), ..Default::default() }),
        )
        .await
    }

    /// Removes all members of a node. Does nothing if it has none.
    ///
    /// # Errors
    /// If a member cannot be removed. The change may have been partly applied.
    pub async fn remove_node(&self, node_id: &str) -> Result<(), MembershipError> {
        let _one_at_a_time = self.changing.lock().await;
        for member in self.members().into_iter().filter(|member| member.node_id == node_id) {
            self.remove_raft_member(member.raft_id).await?;
        }
        self.store_manager_status(node_id, None).await
    }

    /// Completes a membership change that a previous leader left unfinished.
    ///
    /// # Errors
    /// If the pending membership change could not be completed.
    pub async fn finish_joint_config(&self) -> Result<(), MembershipError> {
        let is_joint = self.raft.metrics().borrow().membership_config.membership().get_joint_config().len() > 1;
        if is_joint {
            let _one_at_a_time = self.changing.lock().await;
            self.commit_membership_change(ChangeMembers::AddVoterIds(BTreeSet::new())).await?;
        }
        Ok(())
    }

    /// Raises the store's schema version to the highest one that all managers have recently reported supporting. Holds the membership lock,
    /// so that no manager can join during the change.
    ///
    /// # Errors
    /// If the new schema level could not be committed.
    pub async fn raise_schema_version(&self) -> Result<(), MembershipError> {
        let _one_at_a_time = self.changing.lock().await;
        let schema_version_of = |id| match id == self.id {
            true => LEVEL,
            false if self.is_member_reachable(id) => self.liveness.supported_schema_version(id).min(LEVEL),
            false => 0,
        };
        let min_schema_version =
            self.members().iter().map(|member| schema_version_of(member.raft_id)).min().unwrap_or_default();
        if min_schema_version <= self.level() {
            return Ok(());
        }
        tracing::info!(level = min_schema_version, "raising the swarm's schema level: every manager supports it");
        self.propose_with_retry(|view| {
            let cluster = view.cluster().filter(|cluster| cluster.level < min_schema_version)?;
            Some(update(model::Cluster { level: min_schema_version, ..model::Cluster::clone(cluster) }))
        })
        .await
    }

    /// Raises the schema version once the last manager has been upgraded. Runs until `stop`.
    pub async fn run_schema_version_upgrade(&self, stop: &CancellationToken) {
        while self.level() < LEVEL {
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.settings.env.clock.sleep(self.settings.timing.scaled_millis(1000)) => {}
            }
            if let Err(error) = self.raise_schema_version().await {
                tracing::warn!(
                    error = skep_cluster_model::error::format_error_chain(&error),
                    "cannot raise the swarm's schema level"
                );
            }
        }
    }

    /// Transfers leadership to the most up-to-date voter that has responded recently. The current lease must expire
    /// first, so this takes a second or two.
    ///
    /// # Errors
    /// If no voter can take over, or the transfer times out.
    pub async fn transfer_leadership(&self) -> Result<(), MembershipError> {
        // Wait until all log entries are committed before transferring leadership. A successor that lacks entries would get no votes, and
        // this leader's lease does not expire while it is still replicating entries.
        let (last_index, metrics_waiter) =
            (self.raft.metrics().borrow().last_log_index, self.raft.wait(Some(self.settings.timing.request_timeout())));
        let commit_result = metrics_waiter.applied_index_at_least(last_index, "another voter has the log").await;
        commit_result.map_err(|_| MembershipError::Timeout("no answer from a majority".into()))?;
        let members = self.members();
        let successor_candidates =
            members.iter().filter(|m| m.voter && m.raft_id != self.id && self.is_member_reachable(m.raft_id));
        self.transfer_leadership_to(self.most_up_to_date_member(successor_candidates).ok_or(MembershipError::Last)?)
            .await
    }

    /// The candidate that has replicated the most of this leader's log.
    pub(super) fn most_up_to_date_member<'a>(&self, members: impl Iterator<Item = &'a Member>) -> Option<&'a Member> {
        let replication_progress = self.raft.metrics().borrow().replication.clone().unwrap_or_default();
        members.max_by_key(|member| replication_progress.get(&member.raft_id).copied())
    }

    /// Transfers leadership to the given member. Cancel safe.
    pub(super) async fn transfer_leadership_to(&self, successor: &Member) -> Result<(), MembershipError> {
        let _handover_guard = HandoverGuard::new(self);
        let timing = self.settings.timing;
        let unreachable_error = |reason: String| MembershipError::Unreachable { addr: successor.addr.clone(), reason };
        self.settings.env.clock.sleep(timing.scaled_millis(100) + timing.leader_lease_duration()).await;
        // Ask the successor to take over only if there is no new leader yet. If this manager's port refuses connections, the other managers
        // have already elected one.
        if !self.elections.other_member_is_leader().await {
            let channel =
                self.settings.peers.channel(&successor.addr).map_err(|error| unreachable_error(error.to_string()))?;
            let mut request = Request::new(TakeOverRequest {});
            request.set_timeout(timing.request_timeout());
            RaftMembershipClient::new(channel)
                .take_over(request)
                .await
                .map_err(|status| unreachable_error(status.message().to_owned()))?;
        }
        let (id, metrics_waiter) = (self.id, self.raft.wait(Some(timing.leader_wait_timeout())));
        let new_leader_elected = metrics_waiter
            .metrics(|metrics| metrics.current_leader.is_some_and(|leader| leader != id), "another leader");
        // Either `select!` branch can safely be cancelled: the first only waits for Raft metrics, and the second only polls the other
        // managers.
        tokio::select! {
            new_leader_elected = new_leader_elected => new_leader_elected.map(drop).map_err(|error| MembershipError::Timeout(error.to_string())),
            error = self.wait_for_successor() => Err(error),
        }
    }

    /// Polls until another manager is leader, and then triggers a Raft heartbeat, because an old leader that accepts no inbound connections
    /// learns of its successor only from a heartbeat response. A heartbeat sent before all members follow the successor would delay the
    /// election or get a response that names no leader. Returns only if Raft has stopped.
    async fn wait_for_successor(&self) -> MembershipError {
        loop {
            let has_new_leader = self.elections.other_member_is_leader().await;
            self.settings.env.clock.sleep(self.settings.timing.heartbeat_interval()).await;
            if has_new_leader && let Err(error) = self.raft.trigger().heartbeat().await {
                return MembershipError::Core(error.to_string());
            }
        }
    }

    async fn remove_raft_member(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.raft_id == raft_id) else { return Ok(()) };
        if member.voter {
            if members.iter().filter(|member| member.voter).count() == 1 {
                return Err(MembershipError::Last);
            }
            self.commit_membership_change(ChangeMembers::RemoveVoters(BTreeSet::from([raft_id]))).await?;
        }
        if self.members().iter().any(|member| member.raft_id == raft_id) {
            self.commit_membership_change(ChangeMembers::RemoveNodes(BTreeSet::from([raft_id]))).await?;
        }
        self.store_removed_raft_id(raft_id).await
    }

    async fn commit_membership_change(&self, change: ChangeMembers<RaftId, Node>) -> Result<(), MembershipError> {
        let limit = self.settings.timing.request_timeout();
        let clock = &self.settings.env.clock;
        let started_at = clock.instant();
        loop {
            let remaining_time = limit.saturating_sub(clock.instant().saturating_duration_since(started_at));
            let result = self.with_timeout(remaining_time, self.raft.change_membership(change.clone(), false)).await;
            match result {
                Err(_) => return Err(MembershipError::Timeout("no answer from a majority".into())),
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(CoreError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                    return Err(MembershipError::NotLeader);
                }
                Ok(Err(CoreError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_),
                )))) => clock.sleep(self.settings.timing.scaled_millis(100)).await,
                Ok(Err(error)) => return Err(MembershipError::Core(error.to_string())),
            }
        }
    }

    async fn wait_for_catch_up(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        let target_index = self.raft.metrics().borrow().last_log_index.unwrap_or(0);
        let metrics_waiter = self.raft.wait(Some(self.settings.timing.manager_catch_up_timeout()));
        let caught_up = metrics_waiter.metrics(
            |metrics| {
                let matched_log_id = metrics.replication.as_ref().and_then(|r| r.get(&raft_id)).copied().flatten();
                matched_log_id.is_some_and(|log_id| log_id.index >= target_index) || metrics.replication.is_none()
            },
            "the new member has caught up",
        );
        let metrics = caught_up.await.map_err(|error| MembershipError::Timeout(error.to_string()))?;
        if metrics.replication.is_none() { Err(MembershipError::NotLeader) } else { Ok(()) }
    }

    /// Sends the new manager an unprivileged request, to detect a wrong address before it counts towards the quorum.
    async fn probe_manager(&self, addr: &str) -> Result<(), MembershipError> {
        let unreachable_error = |reason: String| MembershipError::Unreachable { addr: addr.to_owned(), reason };
        let channel = self.settings.peers.channel(addr).map_err(|error| unreachable_error(error.to_string()))?;
        let mut request = Request::new(GetRootCaRequest {});
        request.set_timeout(self.settings.timing.connect_timeout());
        match CaClient::new(channel).get_root_ca(request).await {
            Ok(_) => Ok(()),
            Err(status) => {
                self.settings.peers.drop_connections_to(addr);
                Err(unreachable_error(skep_cluster_transport::describe_status(&status)))
            }
        }
    }

    /// Rejects a clone of a member's host, which believes that it has moved to `addr` and would replace the running
    /// member.
    async fn reject_cloned_member(&self, member: &Member, addr: &str) -> Result<(), MembershipError> {
        let known_node = Node { node_id: member.node_id.clone(), addr: member.addr.clone() };
        let is_duplicate = match member.raft_id == self.id {
            true => addr != self.settings.addr,
            false => self.elections.is_member_reachable_at(member.raft_id, &known_node).await,
        };
        if is_duplicate { Err(MembershipError::Twice(known_node.addr)) } else { Ok(()) }
    }

    /// Rejects a joining manager that is not a Raft member but already has Raft log entries, because Raft would mistake them for entries of
    /// the current log. This can happen after the swarm was recreated from a state too old to list that manager's Raft ID as removed.
    async fn reject_non_member_with_log(&self, raft_id: RaftId, addr: &str) -> Result<(), MembershipError> {
        let is_member = || self.members().iter().any(|member| member.raft_id == raft_id);
        if is_member() || !self.peer_has_log_entries(addr).await? {
            return Ok(());
        }
        // Confirm leadership first, because the peer will erase its log: a deposed leader must not send `Removed` to a voter that its
        // successor has added.
        self.propose(Vec::new()).await?;
        if is_member() { Ok(()) } else { Err(MembershipError::Removed) }
    }

    /// Whether the manager at `addr` has anything in its log.
    async fn peer_has_log_entries(&self, addr: &str) -> Result<bool, MembershipError> {
        let unreachable_error = |reason: String| MembershipError::Unreachable { addr: addr.to_owned(), reason };
        let channel = self.settings.peers.channel(addr).map_err(|error| unreachable_error(error.to_string()))?;
        let mut request = Request::new(PositionRequest {});
        request.set_timeout(self.settings.timing.connect_timeout());
        match RaftMembershipClient::new(channel).position(request).await {
            Ok(response) => Ok(response.into_inner().newest.is_some()),
            // The peer has state in which this leader is not a manager.
            Err(status) if status.code() == Code::PermissionDenied => Ok(true),
            Err(status) => Err(unreachable_error(skep_cluster_transport::describe_status(&status))),
        }
    }

    async fn store_manager_status(&self, node_id: &str, status: Option<ManagerStatus>) -> Result<(), MembershipError> {
        self.propose_with_retry(|view| {
            let node = view.nodes().get(node_id)?;
            // A manager that cannot write never sees that its error was stored, and keeps reporting it.
            if node
                .manager_status
                .clone()
                .map(|stored_status| ManagerStatus { trouble: String::new(), ..stored_status })
                == status
            {
                return None;
            }
            let mut node = model::Node::clone(node);
            node.manager_status = status.clone();
            Some(update(node))
        })
        .await
    }

    async fn store_manager_error(&self, node_id: &str, error: &str) -> Result<(), MembershipError> {
        self.propose_with_retry(|view| {
            let mut node = model::Node::clone(view.nodes().get(node_id)?);
            let status = node.manager_status.as_mut().filter(|status| status.trouble != error)?;
            error.clone_into(&mut status.trouble);
            Some(update(node))
        })
        .await
    }

    async fn store_removed_raft_id(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        self.propose_with_retry(|view| {
            let mut cluster = model::Cluster::clone(view.cluster()?);
            if cluster.removed_raft_ids.contains(&raft_id) {
                return None;
            }
            cluster.removed_raft_ids.push(raft_id);
            let excess_count = cluster.removed_raft_ids.len().saturating_sub(REMOVED_MAX);
            cluster.removed_raft_ids.drain(..excess_count);
            Some(update(cluster))
        })
        .await
    }

    async fn propose_with_retry(
        &self,
        plan_action: impl Fn(&crate::View) -> Option<StoreAction>,
    ) -> Result<(), MembershipError> {
        loop {
            let Some(action) = plan_action(&self.view()) else { return Ok(()) };
            match self.propose(vec![action]).await {
                Ok(_) => return Ok(()),
                Err(ProposeError::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The `RaftMembership` gRPC service.
pub struct MembershipService {
    raft: Arc<RaftNode>,
}

impl MembershipService {
    /// Creates the service for the cluster that `raft` belongs to.
    pub fn new(raft: Arc<RaftNode>) -> Self {
        Self { raft }
    }
}

fn to_grpc_status(error: &MembershipError) -> Status {
    match error {
        MembershipError::NotLeader | MembershipError::Timeout(_) | MembershipError::Store(_) => {
            skep_cluster_model::error::status_with_kind(
                Code::Unavailable,
                ErrorKind::NoQuorum,
                skep_cluster_model::error::format_error_chain(error),
            )
        }
        MembershipError::Removed => Status::aborted(error.to_string()),
        _ => Status::failed_precondition(error.to_string()),
    }
}

fn authenticated_caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    request.extensions().get::<Caller>().cloned().ok_or_else(|| Status::unauthenticated("no certificate"))
}

#[tonic::async_trait]
impl RaftMembership for MembershipService {
    async fn join_raft(&self, request: Request<JoinRaftRequest>) -> Result<Response<JoinRaftResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let request = request.into_inner();
        let view = self.raft.view();
        let node = view.nodes().get(caller.node_id.as_str());
        // A node that is being demoted must not rejoin.
        let should_be_manager = |node: &model::Node| node.spec.desired_role == NodeRole::Manager;
        if !node.is_some_and(|node| node.role == NodeRole::Manager && should_be_manager(node)) {
            return Err(Status::permission_denied("this node is not a manager of the swarm"));
        }
        tracing::info!(node = %caller.node_id, addr = request.addr, "a manager joins");
        let node = Node { node_id: caller.node_id.into(), addr: request.addr };
        // The change continues if the caller disconnects, so that it is not left half done.
        let raft = self.raft.clone();
        #[expect(clippy::disallowed_methods, reason = "awaited here; goes on when the caller hangs up")]
        let add_task = tokio::spawn(async move {
            let node_id = node.node_id.clone();
            raft.add_member_with_schema_version(request.raft_id, node, request.level).await?;
            raft.store_manager_error(&node_id, &request.trouble).await
        })
        .await;
        add_task.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| to_grpc_status(&error))?;
        let members = self.raft.members().into_iter();
        let members = members
            .map(|raft_member| RaftMember {
                raft_id: raft_member.raft_id,
                node_id: raft_member.node_id,
                addr: raft_member.addr,
            })
            .collect();
        let cluster_id = view.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
        Ok(Response::new(JoinRaftResponse { members, cluster_id }))
    }

    async fn leave_raft(&self, request: Request<LeaveRaftRequest>) -> Result<Response<LeaveRaftResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let request = request.into_inner();
        if caller.node_id != request.node_id {
            return Err(Status::permission_denied(
                "a manager can only remove itself from raft; to remove another \
                         manager, demote it",
            ));
        }
        tracing::info!(node = %caller.node_id, "a manager leaves");
        let raft = self.raft.clone();
        #[expect(clippy::disallowed_methods, reason = "awaited here; goes on when the caller hangs up")]
        let removal_result = tokio::spawn(async move { raft.remove_node(&request.node_id).await }).await;
        removal_result.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| to_grpc_status(&error))?;
        Ok(Response::new(LeaveRaftResponse {}))
    }

    async fn take_over(&self, _request: Request<TakeOverRequest>) -> Result<Response<TakeOverResponse>, Status> {
        let raft: &openraft::Raft<TypeConfig> = &self.raft.raft;
        raft.trigger().elect().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(TakeOverResponse {}))
    }

    async fn reach(&self, request: Request<ReachRequest>) -> Result<Response<ReachResponse>, Status> {
        let requested_ids = request.into_inner().raft_ids;
        Ok(Response::new(ReachResponse { raft_ids: self.raft.probe_members(&requested_ids).await }))
    }

    async fn position(&self, _request: Request<PositionRequest>) -> Result<Response<PositionResponse>, Status> {
        Ok(Response::new(self.raft.log_position()))
    }
}
