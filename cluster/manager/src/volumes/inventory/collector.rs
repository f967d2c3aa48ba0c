//! Decides when each node is asked for its volumes, and told which ones a prune must keep. The volume driver does the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_cluster_api::{KeptVolumes, ReportVolumesRequest};
use skep_cluster_model::NodeId;
use skep_cluster_model::data_guard::waits_for_data;
use skep_cluster_store::View;

use super::kept::{asked_directories, kept_names};
use super::placement::awaited_version;
use super::{Entry, Inventory, SharedInventory, Volumes, displaced_slots, is_asked};

/// Each node is asked this often while a service names a volume.
const PERIOD: Duration = Duration::from_secs(30);
/// A node is asked this often while a task waits for one of its volumes. A failed request is repeated after twice the time, and so on.
pub(crate) const ROUND: Duration = Duration::from_secs(2);
pub(crate) const CONCURRENT_NODES: usize = 64;

/// What the nodes are told and asked.
#[derive(Default, PartialEq)]
struct Questions {
    /// The reasons to keep volumes, by their names.
    kept: BTreeMap<String, String>,
    directories: BTreeSet<String>,
}

type Names = Arc<Questions>;

pub struct Request {
    pub node_id: NodeId,
    pub message: ReportVolumesRequest,
    entry: Entry,
    /// Whether something waits for the answer, even if it is the same as before.
    is_awaited: bool,
}

#[derive(Default)]
struct LastRequest {
    names: Names,
    at: Duration,
    /// The node may have restarted with another disk when this changes.
    node_since_ns: i64,
    failures: u32,
}

pub struct Collector {
    inventory: SharedInventory,
    /// The kept names, and the state from which they come.
    names: Option<([u64; 3], Names)>,
    last: BTreeMap<NodeId, LastRequest>,
    busy_nodes: BTreeSet<NodeId>,
}

impl Collector {
    pub fn new(inventory: SharedInventory) -> Self {
        Self { inventory, names: None, last: BTreeMap::new(), busy_nodes: BTreeSet::new() }
    }

    /// Returns the same allocation for as long as the names are the same.
    fn current_names(&mut self, view: &View, inventory: &Inventory) -> Names {
        let releases = view.latest_releases().map(|it| it.number << 8 | u64::from(it.state.unsigned_abs())).sum();
        let state = [view.services_version(), inventory.refreshes, releases];
        let names = match self.names.take() {
            Some((earlier_state, names)) if earlier_state == state => names,
            earlier => {
                let names =
                    Arc::new(Questions { kept: kept_names(view), directories: asked_directories(view, inventory) });
                earlier.map(|(_, earlier)| earlier).filter(|earlier| *earlier == names).unwrap_or(names)
            }
        };
        self.names.insert((state, names)).1.clone()
    }

    /// The requests to send now. `elapsed` is monotonic. Each must be passed to [`Self::finish`].
    pub fn plan(&mut self, view: &View, elapsed: Duration) -> Vec<Request> {
        let inventory = self.inventory.get();
        let names = self.current_names(view, &inventory);
        let awaited_version = view.unassigned_tasks().filter_map(|task| awaited_version(view, task)).max();
        let displaced = displaced_slots(view);
        let waiting_tasks = view.unassigned_tasks().filter(|task| waits_for_data(task));
        let awaited_volumes: BTreeSet<String> = waiting_tasks.flat_map(|task| task.volume_names(None)).collect();
        if self.last.len() > view.nodes().len() {
            self.last.retain(|id, _| view.node(id).is_some());
            let removed = inventory.nodes.keys().filter(|id| view.node(id).is_none());
            self.inventory.0.send_modify(|current| removed.for_each(|id| drop(current.nodes.remove(id))));
        }
        let mut requests = Vec::new();
        for node in view.nodes().values().filter(|node| is_asked(node)) {
            if self.busy_nodes.len() >= CONCURRENT_NODES || self.busy_nodes.contains(&node.id) {
                continue;
            }
            let entry = inventory.nodes.get(&node.id);
            let awaited_version =
                displaced.iter().filter(|it| it.node.id == node.id).map(|it| it.version).max().max(awaited_version);
            let is_awaited =
                entry.is_none_or(|it| Some(it.version) < awaited_version || it.refresh < inventory.refreshes);
            let last = self.last.entry(node.id.clone()).or_default();
            let is_informed = Arc::ptr_eq(&last.names, &names) && last.node_since_ns == node.status.since_ns;
            let interval = match last.failures {
                0 if awaited_volumes.iter().any(|name| inventory.volume(&node.id, name).is_some()) => ROUND,
                0 if *names == Questions::default() => Duration::MAX,
                0 => PERIOD,
                failures => PERIOD.min(ROUND * (1 << (failures - 1).min(4))),
            };
            if !is_awaited && is_informed && elapsed.saturating_sub(last.at) < interval {
                continue;
            }
            let kept = (!is_informed || last.failures > 0).then(|| KeptVolumes { names: names.kept.clone() });
            let message = ReportVolumesRequest { kept, directories: names.directories.iter().cloned().collect() };
            (last.names, last.at, last.node_since_ns) = (names.clone(), elapsed, node.status.since_ns);
            let entry = Entry { version: view.version(), refresh: inventory.refreshes, ..Entry::default() };
            // The task of a changed service may begin to wait while the request is under way.
            let is_awaited = is_awaited || inventory.reported_version(&node.id) < view.services_version();
            self.busy_nodes.insert(node.id.clone());
            requests.push(Request { node_id: node.id.clone(), message, entry, is_awaited });
        }
        requests
    }

    /// Takes a node's report. Without one, the earlier report stays.
    pub fn finish(&mut self, request: Request, report: Option<Volumes>) {
        let Request { node_id, entry, is_awaited, .. } = request;
        self.busy_nodes.remove(&node_id);
        let Some(last) = self.last.get_mut(&node_id) else { return };
        last.failures = if report.is_some() { 0 } else { last.failures.saturating_add(1) };
        self.inventory.0.send_if_modified(|inventory| {
            let earlier = inventory.nodes.get(&node_id).cloned().unwrap_or_default();
            let is_current = report.is_some();
            let changed_report = report.filter(|volumes| earlier.volumes.as_deref() != Some(volumes));
            let has_changed = changed_report.is_some() || is_current != earlier.is_current;
            let volumes = changed_report.map(Arc::new).or(earlier.volumes);
            inventory.nodes.insert(node_id, Entry { volumes, is_current, ..entry });
            has_changed || is_awaited
        });
    }
}
