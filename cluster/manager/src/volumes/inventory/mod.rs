//! What is on the nodes' disks, and what follows from it: where a task runs, which change is refused, and what a prune keeps.
//!
//! The inventory is in the leader's memory only. A node that is down or does not answer is *unknown*: its last
//! report and the store's records still count as data there, and the lack of a report proves nothing. `docs/design/volumes.md` has the rules.

mod admission;
pub mod collector;
mod displaced;
mod findings;
mod kept;
mod locations;
mod placement;
mod sharing;

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use skep_cluster_api::{FoundVolume, VolumeCopy, VolumeOperationKind};
use skep_cluster_model::{Node, NodeId, is_directory};
use skep_cluster_store::{Store, View};
use tokio::sync::watch;

pub(crate) use self::admission::Admission;
pub(crate) use self::displaced::{Displaced, displaced_slots};
pub use self::findings::find_problems;
pub(crate) use self::kept::{directories_of, prune_protection};
pub(crate) use self::locations::DataMap;
pub(crate) use self::placement::Choice;
pub(crate) use self::sharing::Limits;

/// A node's volumes by name, and the sources of bind mounts by path.
pub type Volumes = BTreeMap<String, FoundVolume>;

/// The outcome of the last request to a node.
#[derive(Debug, Clone, Default)]
struct Entry {
    /// The last report; `None` if there has been none.
    volumes: Option<Arc<Volumes>>,
    /// Whether the last request has succeeded.
    is_current: bool,
    /// The store's version, and the number of refreshes, when the request was made.
    version: u64,
    refresh: u64,
}

/// The volumes of all nodes. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    nodes: OrdMap<NodeId, Entry>,
    /// Whether a collector runs, which needs an executor that has volumes. Without one, nothing waits for reports.
    pub is_collected: bool,
    /// How often a caller has asked for new reports.
    refreshes: u64,
    /// The directories that the latest callers have asked about, because no stored spec names them yet.
    planned_directories: imbl::Vector<Vec<String>>,
}

/// How many concurrent plans get an answer about their directories.
const PLANS_MAX: usize = 16;

/// Whether the leader asks this node for its volumes.
fn is_asked(node: &Node) -> bool {
    !node.is_down() && node.description.is_some()
}

impl Inventory {
    /// A copy that counts as recent enough for every task.
    pub(crate) fn without_waiting(&self) -> Self {
        Self { is_collected: false, ..self.clone() }
    }

    fn has_asked_all(&self, view: &View, is_recent: impl Fn(&Entry) -> bool) -> bool {
        let mut nodes = view.nodes().values().filter(|node| is_asked(node));
        !self.is_collected || nodes.all(|node| self.nodes.get(&node.id).is_some_and(&is_recent))
    }

    /// Whether every node that can be asked has answered, or failed to, since this version of the store.
    pub(crate) fn is_newer_than(&self, view: &View, version: u64) -> bool {
        self.has_asked_all(view, |entry| entry.version >= version)
    }

    /// Whether the node's last report shows what it has now.
    pub(crate) fn is_known(&self, node: &Node) -> bool {
        is_asked(node) && self.nodes.get(&node.id).is_some_and(|entry| entry.is_current)
    }

    /// The version of the store when the node was last asked.
    pub(crate) fn reported_version(&self, node_id: &str) -> u64 {
        self.nodes.get(node_id).map_or(0, |entry| entry.version)
    }

    /// What a node has reported under a name. A directory is reported even if it is missing.
    pub(crate) fn report(&self, node_id: &str, name: &str) -> Option<&FoundVolume> {
        self.nodes.get(node_id)?.volumes.as_ref()?.get(name)
    }

    /// A node's volume, or its directory if that has files.
    pub fn volume(&self, node_id: &str, name: &str) -> Option<&FoundVolume> {
        self.report(node_id, name).filter(|found| found.has_files || !is_directory(name))
    }

    /// The last report of each node of the swarm. A node that has left does not return, so its disk counts where it is now.
    fn reports<'a>(&'a self, view: &'a View) -> impl Iterator<Item = (&'a Node, &'a Volumes)> {
        self.nodes
            .iter()
            .filter_map(|(id, entry)| Some((view.node(id).filter(|node| !node.has_left())?, entry.volumes.as_deref()?)))
    }

    /// The volumes that no running container mounts, on the nodes that are known.
    pub(crate) fn idle_volumes<'a>(
        &'a self,
        view: &'a View,
    ) -> impl Iterator<Item = (&'a Node, &'a str, &'a FoundVolume)> {
        let reports = self.reports(view).filter(|(node, _)| self.is_known(node));
        let volumes =
            reports.flat_map(|(node, all)| all.iter().map(move |(name, volume)| (node, name.as_str(), volume)));
        volumes.filter(|(_, name, volume)| volume.mounts.is_empty() && !is_directory(name))
    }

    /// Whether the node has reported, since the copy was last recorded, that it lacks the volume.
    pub(crate) fn lacks(&self, view: &View, copy: &VolumeCopy) -> bool {
        view.node(&copy.node_id).is_some_and(|node| self.is_known(node))
            && self.reported_version(&copy.node_id) >= copy.meta.unwrap_or_default().version
            && self.volume(&copy.node_id, &copy.name).is_none()
            && self.is_settled(view, &copy.node_id, &copy.name)
    }

    /// Whether no move or restore can have changed the node's volume since its last report.
    pub(crate) fn is_settled(&self, view: &View, node_id: &str, name: &str) -> bool {
        let reported_at = self.reported_version(node_id);
        let operations =
            view.operations().filter(|it| !it.destination.is_empty() && it.nodes().any(|id| id == node_id));
        operations.filter(|it| it.volumes.iter().any(|volume| volume == name)).all(|it| {
            it.has_ended() && it.cleanup_nodes.is_empty() && it.meta.unwrap_or_default().version <= reported_at
        })
    }

    /// Whether a move has taken the volume from the node since its last report.
    fn was_moved_away(&self, view: &View, node_id: &str, name: &str) -> bool {
        let mut moves = view
            .operations()
            .filter(|it| it.kind() == VolumeOperationKind::Move && it.has_switched && it.source == node_id);
        moves.any(|it| it.volumes.iter().any(|volume| volume == name)) && !self.is_settled(view, node_id, name)
    }

    /// The node that has the newest state of a recorded copy's data, if that is another node and the state is no older than the record.
    pub(crate) fn find_moved_data<'a>(&'a self, view: &'a View, copy: &'a VolumeCopy) -> Option<&'a Node> {
        let (expected, home) = (view.data_identity(copy), view.node(&copy.node_id));
        let holders = self.reports(view).filter_map(|(node, volumes)| {
            let found = volumes.get(&copy.name)?.identity.as_ref()?;
            let is_current = match expected {
                Some(expected) => found.id == expected.id && found.generation >= expected.generation,
                // The node has left before it told the data's ID, so the data can only have come back with a later node.
                None => home.is_some_and(|home| home.has_left() && home.status.since_ns <= node.meta.created_at_ns),
            };
            (is_current && self.is_known(node) && self.is_settled(view, &node.id, &copy.name))
                .then(|| (found.generation, node.id == copy.node_id.as_str(), node))
        });
        let (_, is_at_home, node) = holders.max_by_key(|(generation, is_at_home, _)| (*generation, *is_at_home))?;
        let is_taken = |other: &VolumeCopy| !other.slots.is_empty() && !other.is_unconfirmed;
        (!is_at_home && !view.volume_copy(&copy.name, &node.id).is_some_and(is_taken)).then_some(node)
    }
}

/// The leader's inventory. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct SharedInventory(watch::Sender<Inventory>);

impl SharedInventory {
    /// An inventory that a [`collector::Collector`] will fill.
    pub fn collected() -> Self {
        Self(watch::Sender::new(Inventory { is_collected: true, ..Inventory::default() }))
    }

    /// What `self` has now, for a caller that cannot wait for reports.
    #[cfg(any(test, feature = "testing"))]
    pub fn frozen(&self) -> Self {
        Self(watch::Sender::new(self.get().without_waiting()))
    }

    pub fn get(&self) -> Inventory {
        self.0.borrow().clone()
    }

    /// Signals a changed report, and one that something has waited for.
    pub fn watch(&self) -> watch::Receiver<Inventory> {
        self.0.subscribe()
    }

    /// Drops a volume that a probe has found missing since the node's last report.
    pub fn forget(&self, node_id: &str, name: &str) {
        self.0.send_if_modified(|inventory| {
            let volumes = inventory.nodes.get_mut(node_id).and_then(|entry| entry.volumes.as_mut());
            volumes.filter(|it| it.contains_key(name)).and_then(|it| Arc::make_mut(it).remove(name)).is_some()
        });
    }

    /// Has all nodes asked again, also about `directories`, and waits until each has answered or failed to.
    pub async fn refresh(&self, store: &dyn Store, directories: Vec<String>) -> Inventory {
        let (mut changes, mut views, mut refresh) = (self.watch(), store.watch(), 0);
        self.0.send_modify(|inventory| {
            inventory.refreshes += 1;
            refresh = inventory.refreshes;
            inventory.planned_directories.push_front(directories);
            inventory.planned_directories.truncate(inventory.planned_directories.len().min(PLANS_MAX));
        });
        loop {
            let inventory = changes.borrow_and_update().clone();
            if inventory.has_asked_all(&store.view(), |entry| entry.refresh >= refresh) {
                return inventory;
            }
            // A node that goes down is no longer asked.
            tokio::select! {
                _ = changes.changed() => {}
                changed = views.changed() => if changed.is_err() { return inventory },
            }
        }
    }
}
