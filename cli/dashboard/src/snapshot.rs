//! The swarm snapshot shared by all dashboard pages, and the delta that has not been sent yet. No I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use axum::body::Bytes;
use serde::Serialize;
use skep_engine::docker::event::Message;
use skep_engine::swarm::overview::{NetworkLine, NodeLine, Overview, ServiceLine, TaskLine};
use skep_engine::swarm::usage::TasksUsage;

use crate::encode_sse_event;
use crate::volumes::OperationLine;

/// Number of past events sent to a newly opened page.
const EVENTS_MAX: usize = 300;

/// An update from the managers.
pub(crate) enum SwarmUpdate {
    /// An update from the watch on all objects.
    Objects(Overview),
    /// The resource usage of tasks, for all services or for all nodes.
    Usage(Vec<TasksUsage>),
    /// All volume operations.
    Operations(Vec<OperationLine>),
    /// A swarm event.
    Event(Message),
}

/// A table row with an ID.
trait Line: PartialEq {
    fn id(&self) -> &str;
}

macro_rules! lines {
    ($($kind:ident)*) => {$(
        impl Line for $kind {
            fn id(&self) -> &str {
                &self.id
            }
        }
    )*};
}

lines! { NodeLine ServiceLine TaskLine NetworkLine OperationLine Load }

/// The combined usage of tasks, rounded to display precision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Load {
    /// The service or node ID.
    id: String,
    /// CPU usage, in hundredths of a CPU.
    cpu: u64,
    memory_mib: u64,
}

impl From<TasksUsage> for Load {
    fn from(usage: TasksUsage) -> Self {
        Self { id: usage.id, cpu: usage.nano_cpus / 10_000_000, memory_mib: usage.memory_bytes >> 20 }
    }
}

/// Rows of one kind by ID, and the IDs whose changes have not been sent.
struct Table<T> {
    lines: BTreeMap<String, T>,
    untold: BTreeSet<String>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { lines: BTreeMap::new(), untold: BTreeSet::new() }
    }
}

impl<T: Line> Table<T> {
    fn upsert_rows(&mut self, lines: impl IntoIterator<Item = T>) {
        for line in lines {
            let id = line.id().to_owned();
            if self.lines.get(&id) != Some(&line) {
                self.untold.insert(id.clone());
                self.lines.insert(id, line);
            }
        }
    }

    fn remove_row(&mut self, id: &str) {
        if self.lines.remove(id).is_some() {
            self.untold.insert(id.to_owned());
        }
    }

    fn replace_rows(&mut self, rows: Vec<T>) {
        let ids: BTreeSet<&str> = rows.iter().map(Line::id).collect();
        let removed_ids: Vec<String> = self.lines.keys().filter(|id| !ids.contains(id.as_str())).cloned().collect();
        removed_ids.iter().for_each(|id| self.remove_row(id));
        self.upsert_rows(rows);
    }

    fn all_rows(&self) -> Vec<&T> {
        self.lines.values().collect()
    }

    /// The changed rows. The IDs of removed rows are appended to `all_removed_ids`.
    fn pending_changes(&self, all_removed_ids: &mut Vec<String>) -> Vec<&T> {
        let (changed_ids, removed_ids): (Vec<&String>, _) =
            self.untold.iter().partition(|id| self.lines.contains_key(*id));
        all_removed_ids.extend(removed_ids.into_iter().cloned());
        changed_ids.into_iter().filter_map(|id| self.lines.get(id)).collect()
    }
}

/// One update message that is sent to a dashboard page in the browser.
#[derive(Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct PageUpdate<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    about: Option<DashboardInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<&'a NodeLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    services: Vec<&'a ServiceLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tasks: Vec<&'a TaskLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks: Vec<&'a NetworkLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    operations: Vec<&'a OperationLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    loads: Vec<&'a Load>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    events: Vec<&'a Message>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gone: Vec<String>,
}

/// Information about the dashboard itself, sent to pages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DashboardInfo {
    /// The manager's host name.
    pub(crate) manager: String,
    /// The manager's skep version.
    pub(crate) version: &'static str,
    pub(crate) may_change: bool,
}

/// The last known state of the swarm.
#[derive(Default)]
pub(crate) struct Snapshot {
    info: DashboardInfo,
    /// True if a complete swarm snapshot has been received but not yet broadcast to the dashboard's browser clients.
    is_new: bool,
    is_known: bool,
    nodes: Table<NodeLine>,
    services: Table<ServiceLine>,
    tasks: Table<TaskLine>,
    networks: Table<NetworkLine>,
    operations: Table<OperationLine>,
    loads: Table<Load>,
    /// Recent events, oldest first.
    events: VecDeque<Message>,
    events_untold: usize,
}

impl Snapshot {
    /// Creates an empty snapshot.
    pub(crate) fn new(info: DashboardInfo) -> Self {
        Self { info, ..Self::default() }
    }

    /// Discards the cached swarm state, keeping only the `info` field.
    pub(crate) fn reset(&mut self) {
        *self = Self::new(std::mem::take(&mut self.info));
    }

    /// Whether the dashboard's browser clients still need to be sent the complete swarm state, rather than a delta.
    pub(crate) fn needs_full_broadcast(&self) -> bool {
        self.is_new
    }

    pub(crate) fn apply_swarm_update(&mut self, update: SwarmUpdate) {
        match update {
            SwarmUpdate::Objects(overview) => self.apply_object_overview(overview),
            SwarmUpdate::Usage(usage) => self.loads.upsert_rows(usage.into_iter().map(Load::from)),
            SwarmUpdate::Operations(operations) => self.operations.replace_rows(operations),
            SwarmUpdate::Event(event) => {
                self.events.push_back(event);
                self.events_untold += 1;
                if self.events.len() > EVENTS_MAX {
                    self.events.pop_front();
                }
            }
        }
    }

    fn apply_object_overview(&mut self, overview: Overview) {
        if !overview.changes {
            self.nodes = Table::default();
            self.services = Table::default();
            self.tasks = Table::default();
            self.networks = Table::default();
            (self.is_new, self.is_known) = (true, true);
        }
        self.nodes.upsert_rows(overview.nodes);
        self.services.upsert_rows(overview.services);
        self.tasks.upsert_rows(overview.tasks);
        self.networks.upsert_rows(overview.networks);
        for id in overview.gone {
            self.nodes.remove_row(&id);
            self.services.remove_row(&id);
            self.tasks.remove_row(&id);
            self.networks.remove_row(&id);
            self.loads.remove_row(&id);
        }
    }

    /// The full snapshot, for a new page; `None` until the first one has arrived.
    pub(crate) fn encode_full_update(&self) -> Option<Bytes> {
        // Include only the events that were already broadcast. The others are in the next delta and would appear twice.
        let events_sent = self.events.len().saturating_sub(self.events_untold);
        let update = PageUpdate {
            about: Some(self.info.clone()),
            nodes: self.nodes.all_rows(),
            services: self.services.all_rows(),
            tasks: self.tasks.all_rows(),
            networks: self.networks.all_rows(),
            operations: self.operations.all_rows(),
            loads: self.loads.all_rows(),
            events: self.events.iter().take(events_sent).collect(),
            gone: Vec::new(),
        };
        self.is_known.then(|| encode_sse_event("all", &update))
    }

    /// Takes the pending update for pages that have received all earlier updates. Returns `None` if nothing changed.
    pub(crate) fn pending_changes(&mut self) -> Option<Bytes> {
        if !self.is_known {
            return None;
        }
        let encoded_update = if self.is_new {
            self.events_untold = 0;
            self.encode_full_update()
        } else {
            self.encode_delta_update()
        };
        self.is_new = false;
        self.events_untold = 0;
        self.nodes.untold.clear();
        self.services.untold.clear();
        self.tasks.untold.clear();
        self.networks.untold.clear();
        self.operations.untold.clear();
        self.loads.untold.clear();
        encoded_update
    }

    fn encode_delta_update(&self) -> Option<Bytes> {
        let mut removed_ids = Vec::new();
        let update = PageUpdate {
            about: None,
            nodes: self.nodes.pending_changes(&mut removed_ids),
            services: self.services.pending_changes(&mut removed_ids),
            tasks: self.tasks.pending_changes(&mut removed_ids),
            networks: self.networks.pending_changes(&mut removed_ids),
            operations: self.operations.pending_changes(&mut removed_ids),
            // Resource usage rows are removed together with their service or node.
            loads: self.loads.pending_changes(&mut Vec::new()),
            events: self.events.iter().skip(self.events.len().saturating_sub(self.events_untold)).collect(),
            gone: removed_ids,
        };
        (update != PageUpdate::default()).then(|| encode_sse_event("news", &update))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn read(event: Option<Bytes>) -> (String, Value) {
        let event = String::from_utf8(event.unwrap().to_vec()).unwrap();
        let (name, data) = event.trim_end().split_once("\ndata: ").unwrap();
        (name.trim_start_matches("event: ").to_owned(), serde_json::from_str(data).unwrap())
    }

    fn task(id: &str, state: &'static str) -> TaskLine {
        TaskLine { id: id.to_owned(), state, ..TaskLine::default() }
    }

    fn ids(rows: &Value) -> Vec<&str> {
        rows.as_array().into_iter().flatten().filter_map(|line| line["id"].as_str()).collect()
    }

    fn of_tasks(changes: bool, tasks: Vec<TaskLine>, removed: &[&str]) -> SwarmUpdate {
        let removed = removed.iter().map(|id| (*id).to_owned()).collect();
        SwarmUpdate::Objects(Overview { changes, tasks, gone: removed, ..Overview::default() })
    }

    #[test]
    fn dashboard_sends_full_snapshot_then_deltas() {
        let mut snapshot = Snapshot::new(DashboardInfo { may_change: true, ..DashboardInfo::default() });
        snapshot.apply_swarm_update(SwarmUpdate::Event(Message::default()));
        assert!(
            snapshot.encode_full_update().is_none() && snapshot.pending_changes().is_none(),
            "events alone are no swarm"
        );
        snapshot.apply_swarm_update(of_tasks(false, vec![task("a", "running"), task("b", "running")], &[]));
        assert!(snapshot.needs_full_broadcast());
        let (name, data) = read(snapshot.pending_changes());
        assert_eq!((&*name, ids(&data["tasks"]), &data["about"]["mayChange"]), ("all", vec!["a", "b"], &json!(true)));
        assert_eq!(data["events"].as_array().unwrap().len(), 1);
        assert!(snapshot.pending_changes().is_none());
        // An invisible change sends no update, and a row that changes twice is sent once.
        snapshot.apply_swarm_update(of_tasks(true, vec![task("a", "running")], &[]));
        assert!(snapshot.pending_changes().is_none());
        snapshot.apply_swarm_update(of_tasks(true, vec![task("a", "failed"), task("c", "new")], &["b"]));
        snapshot.apply_swarm_update(of_tasks(true, vec![task("c", "running")], &["never there"]));
        let (name, data) = read(snapshot.pending_changes());
        assert_eq!((&*name, ids(&data["tasks"]), &data["gone"]), ("news", vec!["a", "c"], &json!(["b"])));
        assert_eq!(data["tasks"][1]["state"], "running");
        assert_eq!(read(snapshot.encode_full_update()).1["tasks"].as_array().unwrap().len(), 2);
        snapshot.reset();
        assert!(snapshot.encode_full_update().is_none());
    }

    #[test]
    fn dashboard_sends_usage_only_when_displayed_value_changes() {
        let usage = |nano_cpus, memory_bytes| {
            let id = "n".to_owned();
            SwarmUpdate::Usage(vec![TasksUsage { id, nano_cpus, memory_bytes, ..TasksUsage::default() }])
        };
        let mut picture = Snapshot::default();
        picture.apply_swarm_update(of_tasks(false, Vec::new(), &[]));
        picture.apply_swarm_update(usage(500_000_000, 7 << 20));
        assert_eq!(read(picture.pending_changes()).1["loads"], json!([{"id": "n", "cpu": 50, "memoryMib": 7}]));
        picture.apply_swarm_update(usage(500_000_001, (7 << 20) + 4096));
        assert!(picture.pending_changes().is_none());
    }

    #[test]
    fn dashboard_update_omits_unchanged_volume_operations() {
        let poll = |operations: &[(&str, u64)]| {
            let line =
                |&(id, bytes): &(&str, u64)| OperationLine { id: id.to_owned(), bytes, ..OperationLine::default() };
            SwarmUpdate::Operations(operations.iter().map(line).collect())
        };
        let mut snapshot = Snapshot::default();
        snapshot.apply_swarm_update(poll(&[("a", 0), ("b", 0)]));
        snapshot.apply_swarm_update(of_tasks(false, Vec::new(), &[]));
        assert_eq!(ids(&read(snapshot.pending_changes()).1["operations"]), ["a", "b"]);
        snapshot.apply_swarm_update(poll(&[("a", 0), ("b", 0)]));
        assert!(snapshot.pending_changes().is_none());
        snapshot.apply_swarm_update(poll(&[("b", 7)]));
        let (_, update) = read(snapshot.pending_changes());
        assert_eq!((&update["operations"][0]["bytes"], &update["gone"]), (&json!(7), &json!(["a"])));
    }

    #[test]
    fn dashboard_drops_oldest_events_at_limit() {
        let mut snapshot = Snapshot::default();
        snapshot.apply_swarm_update(of_tasks(false, Vec::new(), &[]));
        snapshot.pending_changes();
        for time in 0..=EVENTS_MAX {
            snapshot.apply_swarm_update(SwarmUpdate::Event(Message {
                time: time.try_into().unwrap(),
                ..Message::default()
            }));
        }
        let (_, data) = read(snapshot.pending_changes());
        assert_eq!((data["events"].as_array().unwrap().len(), &data["events"][0]["time"]), (EVENTS_MAX, &json!(1)));
        snapshot.apply_swarm_update(SwarmUpdate::Event(Message::default()));
        // A new subscriber gets the latest event in the next delta, like all other subscribers.
        assert_eq!(read(snapshot.encode_full_update()).1["events"].as_array().unwrap().len(), EVENTS_MAX - 1);
        assert_eq!(read(snapshot.pending_changes()).1["events"].as_array().unwrap().len(), 1);
    }
}
