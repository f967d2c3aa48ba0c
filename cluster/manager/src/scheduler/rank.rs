//! Node ranking for a service's tasks. In order: spread evenly over the spread preferences' branches; avoid nodes where
//! the service keeps failing; fewest tasks of the service, adjusted by affinity weights; fewest tasks in total. Ties go
//! to nodes that have the image, then the least busy, then the lowest ID. With bin packing, the fullest node comes
//! first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::constraints::node_spread_attribute;
use skep_cluster_model::{FreeResources, NodeId, Resources, ServiceId, Task};

use super::PlacementHints;
use super::filters::Filter;
use super::neighbours::AffinityPreference;
use super::nodes::NodeInfo;

/// A node's score; lower is better. In order: repeated failures or no support for routes, affinity-adjusted task count, utilization
/// (fullest first) or being avoided, tasks of the service, total tasks.
type Score = (bool, i64, Reverse<i64>, usize, usize);
/// Breaks ties between equal scores; lower is better: whether the image is missing, then node load. **Never causes a
/// task to move.**
type TieBreaker = (bool, u32);
/// A queued node, ordered by score, then by tie breaker, then by node ID.
type Candidate = (Score, TieBreaker, NodeId);
/// How badly a task is placed: the number of its service's tasks in each spread tree branch above its node, and its node's score.
pub(super) type Imbalance = (Vec<usize>, Score);

/// How nodes are compared for one group of tasks.
pub(super) struct RankingPreferences {
    /// Weighted affinity and anti-affinity preferences.
    pub pulls: Vec<AffinityPreference>,
    /// The reservation used for bin packing, if tasks are packed.
    pub packed_by: Option<Resources>,
    /// Hints that break ties between otherwise equal nodes.
    pub hints: PlacementHints,
    /// The nodes that are a poor place for the task's volumes. With spread placement, they rank below other nodes that run the
    /// same number of the service's tasks.
    pub avoided: BTreeSet<NodeId>,
}

/// The nodes that may take a task of one group, best first.
pub(super) struct NodeQueue<'a> {
    task: &'a Task,
    taste: RankingPreferences,
    root: SpreadBranch,
}

/// A branch of the spread tree: the nodes with equal values for the preceding preferences.
#[derive(Default)]
struct SpreadBranch {
    /// The service's task count on the nodes of this spread tree branch.
    tasks: usize,
    /// Child branches, by the next preference's value.
    children: BTreeMap<String, SpreadBranch>,
    /// The child branches of the spread tree that still have candidate nodes, as pairs of task count and label value. The branch with the
    /// fewest tasks sorts first.
    order: BTreeSet<(usize, String)>,
    /// The candidate swarm nodes in this branch, best first. Only the leaves of the spread tree have any.
    nodes: BTreeSet<Candidate>,
}

impl SpreadBranch {
    /// Whether a node with this score may be among the `limit` best nodes in the spread tree leaf at `path`.
    fn may_rank_among_best(&self, path: &[String], score: &Score, limit: usize) -> bool {
        let leaf = path.iter().try_fold(self, |branch, value| branch.children.get(value));
        let worst_queued = leaf.filter(|leaf| leaf.nodes.len() >= limit).and_then(|leaf| leaf.nodes.last());
        worst_queued.is_none_or(|(worst_queued, ..)| score <= worst_queued)
    }

    /// Counts a node's tasks, and queues the node if it is among the `max_candidates` best nodes in the spread tree leaf at `path`.
    fn add_node(&mut self, path: &[String], task_count: usize, node: Option<Candidate>, max_candidates: usize) {
        self.tasks += task_count;
        let Some((value, remaining_path)) = path.split_first() else {
            self.nodes.extend(node);
            if self.nodes.len() > max_candidates {
                self.nodes.pop_last();
            }
            return;
        };
        let child = self.children.entry(value.clone()).or_default();
        self.order.remove(&(child.tasks, value.clone()));
        child.add_node(remaining_path, task_count, node, max_candidates);
        if !child.is_empty() {
            self.order.insert((child.tasks, value.clone()));
        }
    }

    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.order.is_empty()
    }

    /// The best node of the branch with the fewest tasks.
    fn best_node(&self) -> Option<&Candidate> {
        self.nodes.first().or_else(|| self.children.get(&self.order.first()?.1)?.best_node())
    }

    /// Removes and returns [`SpreadBranch::best_node`].
    fn pop_best_node(&mut self) -> Option<Candidate> {
        if let Some(node) = self.nodes.pop_first() {
            return Some(node);
        }
        let (task_count, label_value) = self.order.pop_first()?;
        let child = self.children.get_mut(&label_value)?;
        let best_candidate = child.pop_best_node();
        if !child.is_empty() {
            self.order.insert((task_count, label_value));
        }
        best_candidate
    }

    /// Returns the best node for a task, if it ranks higher than the task's current node. `path` is the current node's spread label values,
    /// and `current_candidate` is that node scored as if the task were not on it.
    fn find_better_node(&self, path: &[String], current_candidate: &Candidate) -> Option<&Candidate> {
        let Some((value, remaining_path)) = path.split_first() else {
            return self
                .nodes
                .iter()
                .find(|(.., node_id)| *node_id != current_candidate.2)
                .filter(|(score, ..)| *score < current_candidate.0);
        };
        let child = self.children.get(value)?;
        match self.order.iter().find(|(_, other_value)| other_value != value) {
            Some((task_count, other_value)) if task_count + 1 < child.tasks => {
                self.children.get(other_value)?.best_node()
            }
            _ => child.find_better_node(remaining_path, current_candidate),
        }
    }

    /// Returns the number of the service's tasks at each level of the spread preference tree, following the label values in `path`.
    fn task_counts_along_path(&self, path: &[String]) -> Vec<usize> {
        let mut branch = Some(self);
        let mut descend = |label_value: &String| {
            branch = branch?.children.get(label_value);
            branch.map(|branch| branch.tasks)
        };
        path.iter().map_while(&mut descend).collect()
    }
}

impl<'a> NodeQueue<'a> {
    /// Builds a priority queue of the nodes that pass `node_filter`. `tasks` is the number of tasks to place, so each branch of the spread
    /// preference tree keeps only that many of its best nodes.
    pub(super) fn new(
        task: &'a Task,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        node_filter: &Filter,
        preferences: RankingPreferences,
        tasks: usize,
    ) -> Self {
        let mut queue = Self { task, taste: preferences, root: SpreadBranch::default() };
        for info in nodes.values() {
            let (path, service_tasks) =
                (queue.spread_preference_values(info), info.service_task_count(&task.service_id));
            let score = queue.score_node(info, service_tasks, 0);
            let is_node_eligible =
                queue.root.may_rank_among_best(&path, &score, tasks) && node_filter.reject_reason(info).is_none();
            let candidate = is_node_eligible.then(|| queue.candidate_with_score(info, score));
            queue.root.add_node(&path, service_tasks, candidate, tasks);
        }
        queue
    }

    /// The node's value for each spread preference, such as its zone label.
    fn spread_preference_values(&self, info: &NodeInfo) -> Vec<String> {
        let spread_descriptors = self.task.spec.placement.spread.iter();
        spread_descriptors
            .filter_map(|descriptor| node_spread_attribute(&info.node, descriptor).map(str::to_owned))
            .collect()
    }

    /// Builds the ranking entry for a node, scored as if `removed_count` of the service's tasks had been removed from the node.
    fn build_candidate(&self, info: &NodeInfo, removed_count: usize) -> Candidate {
        let task_count = info.service_task_count(&self.task.service_id).saturating_sub(removed_count);
        self.candidate_with_score(info, self.score_node(info, task_count, removed_count))
    }

    /// Computes the node's placement score as if `removed_count` of the service's tasks had been removed from it, leaving `task_count`.
    fn score_node(&self, info: &NodeInfo, task_count: usize, removed_count: usize) -> Score {
        let this_service = &self.task.service_id;
        let is_penalized = info.has_repeated_service_failures(this_service, self.task.spec_version);
        let runs_on_node = |service: &ServiceId| {
            if service == this_service { task_count > 0 } else { info.service_task_count(service) > 0 }
        };
        let matching_affinities = self.taste.pulls.iter().filter(|affinity| affinity.services.iter().any(runs_on_node));
        let affinity: i64 = matching_affinities.map(|affinity| affinity.weight).sum();
        match &self.taste.packed_by {
            Some(reservation) => {
                let total_resources = info.node.resources().map(FreeResources::from_total).unwrap_or_default();
                (
                    is_penalized,
                    affinity.saturating_neg(),
                    Reverse(info.available.utilization_permille(&total_resources, reservation, removed_count)),
                    0,
                    0,
                )
            }
            None => {
                let adjusted_count = i64::try_from(task_count).unwrap_or(i64::MAX).saturating_sub(affinity);
                (
                    is_penalized,
                    adjusted_count,
                    Reverse(-i64::from(self.taste.avoided.contains(&info.node.id))),
                    task_count,
                    info.tasks.saturating_sub(removed_count),
                )
            }
        }
    }

    fn candidate_with_score(&self, info: &NodeInfo, score: Score) -> Candidate {
        let (id, hints) = (&info.node.id, &self.taste.hints);
        let tie_breaker = (!hints.nodes_with_image.contains(id), hints.busy.get(id).copied().unwrap_or(0));
        (score, tie_breaker, id.clone())
    }

    /// Removes and returns the best-ranked node that passes `node_filter`. Call [`NodeQueue::record_placement`] to put the node back into
    /// the queue.
    pub(super) fn pop_eligible_node<'n>(
        &mut self,
        nodes: &'n mut BTreeMap<NodeId, NodeInfo>,
        node_filter: &Filter,
    ) -> Option<&'n mut NodeInfo> {
        loop {
            let (.., id) = self.root.pop_best_node()?;
            if nodes.get(&id).is_some_and(|info| node_filter.reject_reason(info).is_none()) {
                return nodes.get_mut(&id);
            }
        }
    }

    /// Records that a task was just assigned to this node, and puts the node back into the priority queue with its new score.
    pub(super) fn record_placement(&mut self, info: &NodeInfo) {
        let candidate = self.build_candidate(info, 0);
        // Requeue the node without a size limit, so that no other candidate is dropped. This node may have no capacity left for the next
        // task.
        self.root.add_node(&self.spread_preference_values(info), 1, Some(candidate), usize::MAX);
    }

    /// Where a new task would go.
    pub(super) fn best_node(&self) -> Option<NodeId> {
        self.root.best_node().map(|(.., node_id)| node_id.clone())
    }

    /// Finds a node that would be a better placement for one of the service's tasks on the given node. Also returns a measure of how badly
    /// the task is placed now.
    pub(super) fn find_better_node(&self, node_info: &NodeInfo) -> Option<(Imbalance, NodeId)> {
        let path = self.spread_preference_values(node_info);
        let current_candidate = self.build_candidate(node_info, 1);
        let (.., destination) = self.root.find_better_node(&path, &current_candidate)?;
        Some(((self.root.task_counts_along_path(&path), current_candidate.0), destination.clone()))
    }
}
