//! A simulated swarm too large to scan in every round: its nodes act only on changes, and the leader commits in
//! batches, as in production.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use prost::Message;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{CreateNetworkRequest, SplicedAssignments};
use skep_cluster_manager::dispatcher::assignments::SentAssignments;
use skep_cluster_manager::dispatcher::status::TaskStatusQueue;
use skep_cluster_manager::dispatcher::tables::{AffectedNodes, Directory};
use skep_cluster_model::env::Random;
use skep_cluster_model::testing::{Machine, on_network, replicated};
use skep_cluster_model::{Annotations, NetworkSpec, NodeId, TaskId, TaskState, TaskStatus};
use skep_cluster_store::{
    ChangedObjects, Store, TRANSACTION_ACTIONS_MAX, TransactionBatch, View, batch_into_transactions,
};
use tonic::{Request, Status};

use super::world::act;
use super::{SECOND, World};

/// A large simulated swarm.
pub struct Large {
    /// The underlying simulation.
    pub world: World,
    reports: TaskStatusQueue,
    directory: Directory,
    /// The assignments sent to each connected node.
    sent: BTreeMap<NodeId, SentAssignments>,
    /// The traffic since the counters were last read.
    traffic: Traffic,
    /// The last view that the nodes have acted on.
    acted_on: Arc<View>,
    /// The tasks whose changes their nodes have not received.
    missed: Vec<(NodeId, TaskId)>,
}

/// The traffic that the leader has sent to the nodes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Traffic {
    /// The nodes that received a message.
    pub nodes: BTreeSet<String>,
    /// The number of messages.
    pub messages: usize,
    /// Length of all messages.
    pub bytes: usize,
}

impl Large {
    /// Creates a swarm with `nodes` nodes and no tasks.
    pub fn new(nodes: usize) -> Self {
        let world = World::new(nodes, 1);
        let mut large = Self {
            world,
            reports: TaskStatusQueue::default(),
            directory: Directory::default(),
            sent: BTreeMap::new(),
            traffic: Traffic::default(),
            acted_on: Arc::default(),
            missed: Vec::new(),
        };
        large.settle();
        large
    }

    /// Runs `service create` with `tasks` replicas.
    ///
    /// # Errors
    /// If the control API rejects the request.
    pub fn add_service(&mut self, name: &str, tasks: u64) -> Result<(), Status> {
        self.world.add_service(name, replicated(tasks, "web:1"))
    }

    /// Runs `network create`, and `service create` with `tasks` replicas on that network.
    ///
    /// # Errors
    /// If the control API rejects a request.
    pub fn add_service_with_network(&mut self, name: &str, tasks: u64) -> Result<(), Status> {
        let network = format!("{name}-net");
        let annotations = Annotations { name: network.clone(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: "overlay".into(), ..NetworkSpec::default() };
        let request = CreateNetworkRequest { spec: Some(spec.into()) };
        let control = self.world.control.clone();
        let mut call = Control::create_network(&control, Request::new(request));
        // The call waits for the allocator.
        let mut response = (&mut call).now_or_never();
        if response.is_none() {
            self.lead();
            response = call.now_or_never();
        }
        response.unwrap_or_else(|| Err(Status::internal("the control API waits")))?;
        self.world.add_service(name, on_network(replicated(tasks, "web:1"), &network))
    }

    /// Every reconciler decides once.
    pub fn lead(&mut self) {
        let world = &mut self.world;
        let mut reconcilers = std::mem::take(&mut world.reconcilers);
        for reconciler in reconcilers.all() {
            world.view = world.store.view();
            let rng = world.rng.clone();
            let decision = reconciler.decide(&world.view, world.now_ns(), &mut || rng.id());
            for TransactionBatch { actions, .. } in batch_into_transactions(decision.changes, TRANSACTION_ACTIONS_MAX) {
                world.apply(actions);
            }
        }
        world.reconcilers = reconcilers;
    }

    /// Every reachable node advances the tasks that have changed.
    fn nodes_act(&mut self) {
        let view = self.world.store.view();
        let before = std::mem::replace(&mut self.acted_on, view.clone());
        let changed = view.objects_changed_since(before.version()).unwrap_or_else(|| ChangedObjects::all(&view));
        let node = |id: &TaskId| view.tasks().get(id).or(before.tasks().get(id)).map(|task| task.node_id.clone());
        let touched = changed.tasks.into_iter().filter_map(|id| Some((node(&id)?, id)));
        let now_ns = self.world.now_ns();
        let mut reports = Vec::new();
        let missed = std::mem::take(&mut self.missed);
        for (node, id) in touched.chain(missed).filter(|(node, _)| !self.world.cut_off.contains(node.as_str())) {
            let Some(host) = self.world.machines.get(node.as_str()) else { continue };
            match view.tasks().get(&id) {
                None => host.remove(&id),
                Some(task) if task.state() < TaskState::Assigned => {}
                Some(task) => reports.extend(act(host, task.as_ref().clone(), now_ns).map(|status| (id, status))),
            }
        }
        self.report(reports);
    }

    /// The leader commits the changed task statuses that nodes report.
    fn report(&self, reports: impl IntoIterator<Item = (TaskId, TaskStatus)>) {
        let committed = self.reports.enqueue_reports(reports.into_iter().map(|(id, status)| (id, status.into())));
        let flushed = self.reports.commit_pending_reports(self.world.store.as_ref(), &self.world.clock).now_or_never();
        assert!(flushed.is_some(), "the store waits");
        assert!(matches!(committed.now_or_never(), Some(Ok(Ok(())))), "the reports are not committed");
    }

    /// Changes to a leader that has only the stored state. Every node reports all its tasks and receives all its assignments again.
    pub fn change_leader(&mut self) {
        self.world.change_leader(0);
        (self.directory, self.sent) = (Directory::default(), BTreeMap::new());
        let view = self.world.store.view();
        self.report(view.tasks().values().map(|task| (task.id.clone(), task.status.clone())));
    }

    /// Reconnects the node, which receives the changes that it missed.
    pub fn heal(&mut self, node: &str) {
        self.world.heal(node);
        let containers = self.world.machines.get(node).map(Machine::containers).unwrap_or_default();
        let assigned = self.world.view.tasks_of_node(node).map(|task| task.id.clone());
        self.missed.extend(assigned.chain(containers.into_keys()).map(|task| (node.into(), task)));
        self.sent.remove(node);
    }

    /// The leader sends every reachable node its changed assignments.
    fn send_updates(&mut self) {
        let view = self.world.store.view();
        let nodes: Vec<NodeId> = match self.directory.advance_to_view(view.clone()) {
            AffectedNodes::All => view.nodes().keys().cloned().collect(),
            AffectedNodes::Nodes(nodes) => nodes.into_iter().collect(),
        };
        let tables = self.directory.tables();
        let is_in_touch =
            |node: &NodeId| view.nodes().contains_key(node) && !self.world.cut_off.contains(node.as_str());
        for node in nodes.into_iter().filter(is_in_touch) {
            let sent = self.sent.entry(node.clone()).or_default();
            while let Some(update) = sent.compute_next_update(&tables, &node) {
                // Encode the message as the node's connection would.
                self.traffic.bytes += std::hint::black_box(SplicedAssignments::from(update).encode_to_vec()).len();
                self.traffic.messages += 1;
                self.traffic.nodes.insert(node.to_string());
            }
        }
    }

    /// Returns the traffic sent since the last call.
    pub fn traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.traffic)
    }

    /// Runs until nothing changes any more, and returns the number of iterations.
    pub fn settle(&mut self) -> usize {
        let mut rounds = 0;
        loop {
            let before = self.world.store.view().version();
            self.lead();
            self.send_updates();
            self.nodes_act();
            self.world.view = self.world.store.view();
            self.world.pass(SECOND);
            rounds += 1;
            if self.world.view.version() == before {
                return rounds;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::testing::{Fate, scale};

    use super::*;

    #[test]
    fn nodes_unaffected_by_a_new_service_receive_no_messages() {
        let mut large = Large::new(30);
        large.add_service_with_network("a", 100).unwrap();
        large.settle();
        assert_eq!(large.traffic().nodes.len(), 30);
        large.add_service_with_network("b", 3).unwrap();
        large.settle();
        let affected: BTreeSet<String> = large.world.up("b").iter().map(|task| task.node_id.to_string()).collect();
        assert_eq!((affected.len(), large.traffic().nodes), (3, affected));
    }

    /// The transactions, messages, notified nodes and bytes that a small service costs, with `nodes` nodes of ten tasks each.
    fn cost_of_a_small_service(nodes: usize) -> (u64, usize, usize, usize) {
        let mut large = Large::new(nodes);
        (0..nodes / 10).for_each(|index| large.add_service(&format!("web{index}"), 100).unwrap());
        large.settle();
        large.traffic();
        let before = large.world.transactions();
        large.add_service_with_network("small", 10).unwrap();
        large.settle();
        let sent = large.traffic();
        assert_eq!(large.world.up("small").len(), 10);
        (large.world.transactions() - before, sent.messages, sent.nodes.len(), sent.bytes)
    }

    #[test]
    fn small_service_needs_bounded_commits_and_messages_at_any_swarm_size() {
        let costs = [20, 300].map(cost_of_a_small_service);
        for (transactions, messages, nodes, bytes) in costs {
            assert!(transactions <= 12 && messages <= 40 && nodes == 10 && bytes < 32 << 10, "{costs:?}");
        }
    }

    #[test]
    fn leader_change_commits_nothing_and_resends_assignments_to_every_node() {
        let mut large = Large::new(20);
        large.add_service_with_network("a", 100).unwrap();
        large.settle();
        let (before, all) = (large.world.transactions(), large.traffic());
        large.change_leader();
        large.settle();
        let resent = large.traffic();
        assert_eq!((large.world.transactions(), &resent.nodes), (before, &all.nodes));
        assert!(resent.bytes < all.bytes);
    }

    #[test]
    fn large_swarm_simulator_runs_services_and_recovers_from_node_loss() {
        let mut large = Large::new(5);
        large.add_service("a", 20).unwrap();
        large.add_service_with_network("b", 20).unwrap();
        large.settle();
        assert_eq!((large.world.up("a").len(), large.world.up("b").len()), (20, 20));
        large.world.cut("node3");
        large.settle();
        assert_eq!(
            (large.world.up("a").len(), large.world.running().len()),
            (20, 48),
            "it goes on where nobody hears of it"
        );
        large.heal("node3");
        large.settle();
        assert_eq!(large.world.running().len(), 40);
        large.world.check();
        assert!(large.world.doubles.is_empty());
    }

    #[test]
    fn reconcilers_do_not_rescan_a_service_for_each_new_or_failed_task() {
        let mut large = Large::new(3);
        large.add_service("a", 5).unwrap();
        large.settle();
        large.world.set_fate("web:1", Fate::FailsToStart);
        large.world.update_service("a", scale(55)).unwrap();
        for pass in 0..15 {
            let walks = View::count_task_scans(|| large.lead());
            assert!(walks < 50, "{walks} in round {pass}");
            large.nodes_act();
            large.world.pass(10 * SECOND);
        }
        assert!(large.world.store.view().tasks().len() >= 105, "they have failed, and others have followed");
    }
}
