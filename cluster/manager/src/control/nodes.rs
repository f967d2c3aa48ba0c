//! Control API for nodes: list, inspect, update and remove, with the managers' Raft status.

use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_cluster_api::{
    self as api, GetNodeRequest, GetNodeResponse, ListNodesRequest, ListNodesResponse, ObjectKind, RemoveNodeRequest,
    RemoveNodeResponse, UpdateNodeRequest, UpdateNodeResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Cluster, Node, NodeRole, NodeSpec, NodeState, Reachability, subnet};
use skep_cluster_store::{View, remove, update};
use skep_common::duration::SECOND_NS;
use tonic::Request;

use super::{ControlService, idempotency, network_spec, out_of_sequence_error, refs, spec};
use crate::ca::certificate_blacklist_expiry;

impl ControlService {
    pub(super) async fn list_nodes(&self, _: Request<ListNodesRequest>) -> Result<ListNodesResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let subnets = used_subnets(&view);
        let to_response_node = |node: &Arc<Node>| {
            with_route_conflict(self.with_raft_status(node), network_spec::describe_route_conflict(node, &subnets))
        };
        Ok(ListNodesResponse { nodes: view.nodes().values().map(to_response_node).collect() })
    }

    pub(super) async fn get_node(&self, request: Request<GetNodeRequest>) -> Result<GetNodeResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let node = refs::resolve_node(&view, &request.into_inner().r#ref)?;
        Ok(GetNodeResponse {
            node: Some(with_route_conflict(
                self.with_raft_status(&node),
                network_spec::describe_route_conflict(&node, &used_subnets(&view)),
            )),
        })
    }

    pub(super) async fn update_node(&self, request: Request<UpdateNodeRequest>) -> Result<UpdateNodeResponse, Error> {
        let request = request.into_inner();
        let spec = request.spec.ok_or_else(|| Error::bad_argument("no node specification given"))?;
        spec::check_encoded_size("a node", &spec)?;
        let spec = NodeSpec::from(spec);
        let node = refs::resolve_node(&self.store.view(), &request.r#ref)?;
        if spec.desired_role == NodeRole::Worker && node.manager_status.is_some() {
            self.wait_for_voters(&node).await;
        }
        let updated_node_id = self
            .decide_and_commit(|view| {
                let mut node = Node::clone(&*refs::resolve_node(view, &request.r#ref)?);
                if node.meta.version != request.version {
                    return Err(out_of_sequence_error(&format!("node {}", node.id)));
                }
                let is_demotion = node.spec.desired_role == NodeRole::Manager && spec.desired_role == NodeRole::Worker;
                if is_demotion {
                    self.check_demotion(view, &node)?;
                }
                node.spec = spec.clone();
                let updated_node_id = node.id.clone();
                Ok((vec![update(node)], updated_node_id))
            })
            .await?;
        let view = self.store.view();
        Ok(UpdateNodeResponse { node: view.nodes().get(&updated_node_id).map(|node| self.with_raft_status(node)) })
    }

    pub(super) async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Result<RemoveNodeResponse, Error> {
        let request = request.into_inner();
        self.demote_if_down(&request).await?;
        self.wait_for_demotion(&request.r#ref).await;
        let removed_node_id = self
            .decide_and_commit(|view| {
                let node = refs::resolve_node_to_remove(view, &request.r#ref)?;
                if is_being_demoted(&node) {
                    return Err(Error::conflict(format!(
                        "node {} is being demoted, and still a member of the raft cluster: the managers have not agreed on \
                         its removal in time; see \"skep node ls\" and try again",
                        node.id
                    )));
                }
                if self.is_raft_member(&node.id) {
                    return Err(Error::conflict(format!(
                        "node {} is a cluster manager and is a member of the raft cluster. It must be demoted to worker \
                         before removal",
                        node.id
                    )));
                }
                // After a leader change, a live node is not known to be alive until it registers again.
                if !node.is_down() && node.has_registered() && !request.force {
                    return Err(Error::conflict(format!(
                        "node {} is not down and can't be removed: have it leave (\"skep swarm leave\" there), or use --force",
                        node.id
                    )));
                }
                check_may_be_running(view, &node, request.force)?;
                let mut actions = vec![remove(ObjectKind::Node, node.id.as_str())];
                if let Some(cluster) = view.cluster() {
                    let mut cluster = Cluster::clone(cluster);
                    let now_ns = self.env.clock.now_ns();
                    let now = now_ns / SECOND_NS;
                    cluster.blacklisted_nodes.retain(|_, expiry_time| *expiry_time > now);
                    cluster.blacklisted_nodes.insert(node.id.clone(), certificate_blacklist_expiry(&cluster, now_ns));
                    actions.push(update(cluster));
                }
                Ok((actions, node.id.clone()))
            })
            .await?;
        Ok(RemoveNodeResponse { id: removed_node_id.into() })
    }

    /// Demotes a manager that is down, so that one command removes it.
    async fn demote_if_down(&self, request: &RemoveNodeRequest) -> Result<(), Error> {
        let is_down_manager = |node: &Node| node.is_down() && node.spec.desired_role == NodeRole::Manager;
        if !refs::resolve_node_to_remove(&self.store.view(), &request.r#ref).is_ok_and(|node| is_down_manager(&node)) {
            return Ok(());
        }
        let demote = self.decide_and_commit(|view| {
            let mut node = Node::clone(&*refs::resolve_node_to_remove(view, &request.r#ref)?);
            check_may_be_running(view, &node, request.force)?;
            self.check_demotion(view, &node)?;
            let is_due = is_down_manager(&node);
            node.spec.desired_role = NodeRole::Worker;
            Ok((Vec::from_iter(is_due.then(|| update(node))), ()))
        });
        idempotency::without_key(demote).await
    }

    /// Waits until a node that is being demoted is a worker, or the timeout passes.
    async fn wait_for_demotion(&self, reference: &str) {
        let mut view_rx = self.store.watch();
        let is_demotion_done =
            |view: &Arc<View>| !refs::resolve_node_to_remove(view, reference).is_ok_and(|node| is_being_demoted(&node));
        // Cancel safe: both arms only wait. If this manager loses leadership, perhaps through this demotion, the next leader waits instead.
        tokio::select! {
            () = self.stop.cancelled() => {}
            _ = self.env.clock.timeout(self.timing.request_timeout(), view_rx.wait_for(is_demotion_done)) => {}
        }
    }

    /// Waits for the other managers to become reachable voters, if `node` could not be demoted without them.
    async fn wait_for_voters(&self, node: &Node) {
        let Some(raft) = &self.raft else { return };
        raft.wait_for_voters().await;
        if self.check_demotion(&self.store.view(), node).is_ok() {
            return;
        }
        let awaits_promotion = |other_node: &Node| {
            let is_pending_manager =
                other_node.spec.desired_role == NodeRole::Manager && other_node.manager_status.is_none();
            is_pending_manager && other_node.status.state == NodeState::Ready
        };
        let mut view_rx = self.store.watch();
        let all_voters_ready =
            view_rx.wait_for(|view| !view.nodes().values().any(|other_node| awaits_promotion(other_node)));
        // Ignore a timeout. The demotion check that follows does not count newly promoted managers that have not become Raft voters by
        // then.
        let _ = self.env.clock.timeout(self.timing.request_timeout(), all_voters_ready).await;
        raft.wait_for_voters().await;
    }

    fn is_raft_member(&self, node_id: &str) -> bool {
        self.raft.as_ref().is_some_and(|raft| raft.members().iter().any(|member| member.node_id == node_id))
    }

    fn check_demotion(&self, view: &View, node: &Node) -> Result<(), Error> {
        // A node that never registered, because its `join` was interrupted, does not count as a manager.
        let can_lead =
            |other_node: &Node| other_node.spec.desired_role == NodeRole::Manager && other_node.description.is_some();
        let other_managers =
            view.nodes().values().filter(|other_node| other_node.id != node.id && can_lead(other_node));
        if other_managers.count() == 0 {
            return Err(Error::conflict(
                "attempting to demote the last manager of the swarm: promote another node first (\"skep node promote\")",
            ));
        }
        let Some(raft) = &self.raft else { return Ok(()) };
        let members = raft.members();
        let remaining_voters: Vec<_> = members.iter().filter(|m| m.voter && node.id != m.node_id).collect();
        let reachable_count = remaining_voters.iter().filter(|m| raft.is_member_reachable(m.raft_id)).count();
        if reachable_count < remaining_voters.len() / 2 + 1 {
            return Err(Error::conflict(format!(
                "can't remove member from the raft: this would result in a loss of quorum: without node {} only {reachable_count} of \
                 {} managers can be reached (\"skep node ls\"): bring the others back first, or promote another node",
                node.id,
                remaining_voters.len()
            )));
        }
        Ok(())
    }

    /// Adds leadership and reachability, which come from Raft and are never stored. A manager is shown as a voter only
    /// once the membership change is complete: an operator who relied on it earlier could stop one manager too many.
    pub(super) fn with_raft_status(&self, node: &Node) -> api::Node {
        let mut node = node.clone();
        let Some(raft) = &self.raft else { return node.into() };
        let member = raft.members().into_iter().find(|member| member.voter && node.id == member.node_id);
        node.manager_status = match (member, node.manager_status.take()) {
            (Some(member), Some(mut status)) if status.raft_id == member.raft_id => {
                status.addr = member.addr;
                status.leader = member.raft_id == raft.id();
                if status.leader {
                    status.trouble = raft.storage_error().unwrap_or_default();
                } else if status.trouble.is_empty() && raft.has_inbound_only_connectivity(member.raft_id) {
                    status.trouble = format!("it runs: is {} closed by a firewall?", status.addr);
                }
                status.set_reachability(match raft.is_member_reachable(member.raft_id) {
                    true => Reachability::Reachable,
                    false => Reachability::Unreachable,
                });
                Some(status)
            }
            _ => None,
        };
        node.into()
    }
}

fn check_may_be_running(view: &View, node: &Node, is_forced: bool) -> Result<(), Error> {
    let Some(task) = view.unfenced_tasks(&node.id).next().filter(|_| !is_forced) else { return Ok(()) };
    Err(Error::conflict(format!(
        "node {} is down, but may still run {}, which must not run twice: switch the node off, and use --force",
        node.hostname(),
        task.slot_name()
    )))
}

/// The subnets of all networks.
fn used_subnets(view: &View) -> Vec<(Ipv4Net, &str)> {
    let networks = view.networks().values().filter(|network| !network.pending_delete);
    subnet::subnets_with_network_names(networks.map(|network| (network.ipam.as_slice(), network.name())))
}

/// Sets a route conflict as the node's status message, unless it already has one.
fn with_route_conflict(mut node: api::Node, route_conflict: Option<String>) -> api::Node {
    if let Some((status, route_conflict)) = node.status.as_mut().zip(route_conflict)
        && status.message.is_empty()
    {
        status.message = route_conflict;
    }
    node
}

/// Whether the node's demotion is still pending. Its role changes only after it has been removed from the Raft group.
fn is_being_demoted(node: &Node) -> bool {
    node.role == NodeRole::Manager && node.spec.desired_role == NodeRole::Worker
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::control_server::Control;
    use skep_cluster_model::ManagerStatus;
    use skep_cluster_model::env::AgentEnv;
    use skep_cluster_model::timing::Timing;
    use skep_cluster_store::testing::lone_leader;
    use skep_cluster_store::{Store, create};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::logs::LogBroker;

    #[tokio::test(flavor = "multi_thread")]
    async fn raft_learner_is_not_listed_as_manager() {
        let directory = tempfile::tempdir().unwrap();
        let raft = lone_leader(directory.path(), "a", &[(7, "b"), (8, "c")]).await.unwrap();
        let manager_node = |id: &str, raft_id| {
            let manager_status = Some(ManagerStatus { raft_id, ..ManagerStatus::default() });
            create(Node { id: id.into(), manager_status, ..Node::default() })
        };
        let worker_node = create(Node { id: "c".into(), ..Node::default() });
        raft.propose(vec![manager_node("a", raft.id()), manager_node("b", 7), worker_node]).await.unwrap();
        assert_eq!(raft.members().len(), 3);

        let (env, stop) = (AgentEnv::system(), CancellationToken::new());
        let logs = LogBroker::new(raft.clone(), env.clone(), stop.clone());
        let control = ControlService::new(raft.clone(), Some(raft.clone()), logs, Timing::default(), env, stop);
        let request = tonic::Request::new(api::ListNodesRequest {});
        let listed = Control::list_nodes(&control, request).await.unwrap().into_inner().nodes;
        let managers = listed.iter().filter(|node| node.manager_status.is_some());
        assert_eq!(Vec::from_iter(managers.map(|node| node.id.as_str())), ["a"]);
    }
}
