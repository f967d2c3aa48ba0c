//! A simulated swarm too large to scan in every round: its nodes act only on changes, and the leader commits in
//! batches, as in production.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use prost::Message;
use tonic::{Request, Status};

use super::world::act;
use super::{Machine, SECOND, World, on_network, replicated};
use crate::api::control_server::Control;
use crate::api::{CreateNetworkRequest, SplicedAssignments};
use crate::dispatcher::assignments::SentAssignments;
use crate::dispatcher::status::TaskStatusQueue;
use crate::dispatcher::tables::{AffectedNodes, Directory};
use crate::env::Chance;
use crate::model::{Annotations, NetworkSpec, NodeId, TaskId, TaskState, TaskStatus};
use crate::store::{ChangedObjects, Store, TRANSACTION_ACTIONS_MAX, TransactionBatch, View, batch_into_transactions};

/// The world.
pub struct Large {
    /// What it is made of.
    pub world: World,
    reports: TaskStatusQueue,
    directory: Directory,
    /// By node that is in touch: what it has been sent.
    sent: BTreeMap<NodeId, SentAssignments>,
    /// What was sent since somebody looked.
    traffic: Traffic,
    /// The nodes have acted on this.
    acted_on: Arc<View>,
    /// But on these tasks, of which their nodes did not hear.
    missed: Vec<(NodeId, TaskId)>,
}

/// What the leader has sent to the nodes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Traffic {
    /// Who got something.
    pub nodes: BTreeSet<String>,
    /// How many messages that took.
    pub messages: usize,
    /// Length of all messages.
    pub bytes: usize,
}

impl Large {
    /// So many nodes, without tasks.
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

    /// `service create`: so many tasks.
    ///
    /// # Errors
    /// As the control API says.
    pub fn add_service(&mut self, name: &str, tasks: u64) -> Result<(), Status> {
        self.world.add_service(name, replicated(tasks, "web:1"))
    }

    /// `network create` and `service create`: so many tasks with a network of their own.
    ///
    /// # Errors
    /// As the control API says.
    pub fn add_service_with_network(&mut self, name: &str, tasks: u64) -> Result<(), Status> {
        let network = format!("{name}-net");
        let annotations = Annotations { name: network.clone(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: "overlay".into(), ..NetworkSpec::default() };
        let request = CreateNetworkRequest { spec: Some(spec.into()) };
        let control = self.world.control.clone();
        let mut call = Control::create_network(&control, Request::new(request));
        // It waits for the allocator.
        let mut answer = (&mut call).now_or_never();
        if answer.is_none() {
            self.lead();
            answer = call.now_or_never();
        }
        answer.unwrap_or_else(|| Err(Status::internal("the control API waits")))?;
        self.world.add_service(name, on_network(replicated(tasks, "web:1"), &network))
    }

    /// Every reconciler decides once.
    pub fn lead(&mut self) {
        let world = &mut self.world;
        let mut brains = std::mem::take(&mut world.brains);
        for brain in brains.all() {
            world.view = world.store.view();
            let chance = world.chance.clone();
            let decision = brain.decide(&world.view, world.now_ns(), &mut || chance.id());
            for TransactionBatch { actions, .. } in batch_into_transactions(decision.changes, TRANSACTION_ACTIONS_MAX) {
                world.commit(actions);
            }
        }
        world.brains = brains;
    }

    /// Every reachable node brings on the tasks of which something has changed.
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
            let Some(machine) = self.world.machines.get(node.as_str()) else { continue };
            match view.tasks().get(&id) {
                None => machine.remove(&id),
                Some(task) if task.state() < TaskState::Assigned => {}
                Some(task) => reports.extend(act(machine, task.as_ref().clone(), now_ns).map(|status| (id, status))),
            }
        }
        self.report(reports);
    }

    /// The leader commits what is new of what nodes say of their tasks.
    fn report(&self, reports: impl IntoIterator<Item = (TaskId, TaskStatus)>) {
        let committed = self.reports.enqueue_reports(reports.into_iter().map(|(id, status)| (id, status.into())));
        let flushed = self.reports.commit_pending_reports(self.world.store.as_ref(), &self.world.clock).now_or_never();
        assert!(flushed.is_some(), "the store waits");
        assert!(matches!(committed.now_or_never(), Some(Ok(Ok(())))), "the reports are not committed");
    }

    /// Another manager leads, and knows what is in the store: every node tells it all that it has, and hears all that it needs.
    pub fn change_leader(&mut self) {
        self.world.change_leader(0);
        (self.directory, self.sent) = (Directory::default(), BTreeMap::new());
        let view = self.world.store.view();
        self.report(view.tasks().values().map(|task| (task.id.clone(), task.status.clone())));
    }

    /// The node is in touch again, and hears of all that it missed.
    pub fn heal(&mut self, node: &str) {
        self.world.heal(node);
        let containers = self.world.machines.get(node).map(Machine::containers).unwrap_or_default();
        let assigned = self.world.view.tasks_of_node(node).map(|task| task.id.clone());
        self.missed.extend(assigned.chain(containers.into_keys()).map(|task| (node.into(), task)));
        self.sent.remove(node);
    }

    /// The leader sends every reachable node what is new for it.
    fn tell(&mut self) {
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
            while let Some(parcel) = sent.compute_next_update(&tables, &node) {
                // Written out, as it is for the node's connection.
                self.traffic.bytes += std::hint::black_box(SplicedAssignments::from(parcel).encode_to_vec()).len();
                self.traffic.messages += 1;
                self.traffic.nodes.insert(node.to_string());
            }
        }
    }

    /// What was sent since the last call.
    pub fn traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.traffic)
    }

    /// Rounds until nobody has anything left to do; how many.
    pub fn settle(&mut self) -> usize {
        let mut rounds = 0;
        loop {
            let before = self.world.store.view().version();
            self.lead();
            self.tell();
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
    use super::*;
    use crate::sim::{Fate, scale};

    #[test]
    fn who_has_nothing_to_do_with_a_change_hears_nothing() {
        let mut large = Large::new(30);
        large.add_service_with_network("a", 100).unwrap();
        large.settle();
        assert_eq!(large.traffic().nodes.len(), 30);
        large.add_service_with_network("b", 3).unwrap();
        large.settle();
        let concerned: BTreeSet<String> = large.world.up("b").iter().map(|task| task.node_id.to_string()).collect();
        assert_eq!((concerned.len(), large.traffic().nodes), (3, concerned));
    }

    /// In a swarm of so many nodes with ten tasks each: transactions, messages, nodes that hear of it, and bytes.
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
    fn a_small_service_costs_the_same_in_a_small_and_in_a_large_swarm() {
        let costs = [20, 300].map(cost_of_a_small_service);
        for (transactions, messages, nodes, bytes) in costs {
            assert!(transactions <= 12 && messages <= 40 && nodes == 10 && bytes < 32 << 10, "{costs:?}");
        }
    }

    #[test]
    fn another_leader_changes_nothing_and_tells_every_node_what_it_has() {
        let mut large = Large::new(20);
        large.add_service_with_network("a", 100).unwrap();
        large.settle();
        let (before, all) = (large.world.transactions(), large.traffic());
        large.change_leader();
        large.settle();
        let again = large.traffic();
        assert_eq!((large.world.transactions(), &again.nodes), (before, &all.nodes));
        assert!(again.bytes < all.bytes);
    }

    #[test]
    fn a_large_world_is_the_same_world() {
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
    fn a_service_is_not_walked_for_each_task_that_comes_or_fails() {
        let mut large = Large::new(3);
        large.add_service("a", 5).unwrap();
        large.settle();
        large.world.set_fate("web:1", Fate::FailsToStart);
        large.world.update_service("a", scale(55)).unwrap();
        for round in 0..15 {
            let walks = View::count_task_scans(|| large.lead());
            assert!(walks < 50, "{walks} in round {round}");
            large.nodes_act();
            large.world.pass(10 * SECOND);
        }
        assert!(large.world.store.view().tasks().len() >= 105, "they have failed, and others have followed");
    }
}
