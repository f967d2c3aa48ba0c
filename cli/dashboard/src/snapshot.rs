//! The swarm snapshot shared by all dashboard pages, and the delta that has not been sent yet. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::{Value, json};
use skep_engine::swarm::overview::Overview;
use skep_engine::swarm::usage::TasksUsage;

use crate::volumes::OperationLine;

/// The tables that an [`Overview`] fills.
const OBJECT_TABLES: [&str; 4] = ["nodes", "services", "tasks", "networks"];

/// An update from the managers.
pub(crate) enum SwarmUpdate {
    /// An update from the watch on all objects.
    Objects(Overview),
    /// The resource usage of tasks, for all services or for all nodes.
    Usage(Vec<TasksUsage>),
    /// All volume operations.
    Operations(Vec<OperationLine>),
}

/// A row's table and ID.
type Key = (&'static str, String);

/// The last known state of the swarm.
#[derive(Default)]
pub(crate) struct Snapshot {
    /// Whether all objects have been received.
    is_known: bool,
    /// Whether they have been received anew, so that the pages need all of them and not a delta.
    pub(crate) is_new: bool,
    rows: BTreeMap<Key, Value>,
    /// The rows that have changed or gone since the last message.
    unsent: BTreeSet<Key>,
}

impl Snapshot {
    pub(crate) fn apply_swarm_update(&mut self, update: SwarmUpdate) {
        match update {
            SwarmUpdate::Objects(overview) => {
                if !overview.changes {
                    self.rows.retain(|(table, _), _| !OBJECT_TABLES.contains(table));
                    (self.is_new, self.is_known) = (true, true);
                }
                self.put_rows("nodes", overview.nodes);
                self.put_rows("services", overview.services);
                self.put_rows("tasks", overview.tasks);
                self.put_rows("networks", overview.networks);
                for id in overview.gone {
                    self.rows.remove(&("loads", id.clone()));
                    OBJECT_TABLES.into_iter().for_each(|table| self.remove_row((table, id.clone())));
                }
            }
            // Rounded as on the page, in hundredths of a CPU, so that an invisible change sends nothing.
            SwarmUpdate::Usage(usage) => {
                let load = |it: TasksUsage| json!({ "id": it.id, "cpu": it.nano_cpus / 10_000_000, "memoryMib": it.memory_bytes >> 20 });
                self.put_rows("loads", usage.into_iter().map(load));
            }
            SwarmUpdate::Operations(operations) => {
                let ids = BTreeSet::from_iter(operations.iter().map(|operation| &operation.id));
                let known = self.rows.range(("operations", String::new())..).map(|(key, _)| key.clone());
                let gone =
                    Vec::from_iter(known.take_while(|key| key.0 == "operations").filter(|key| !ids.contains(&key.1)));
                gone.into_iter().for_each(|key| self.remove_row(key));
                self.put_rows("operations", operations);
            }
        }
    }

    fn put_rows(&mut self, table: &'static str, rows: impl IntoIterator<Item = impl Serialize>) {
        for row in rows.into_iter().map(|row| json!(row)) {
            let key = (table, row["id"].as_str().unwrap_or_default().to_owned());
            if self.rows.get(&key) != Some(&row) {
                self.unsent.insert(key.clone());
                self.rows.insert(key, row);
            }
        }
    }

    fn remove_row(&mut self, key: Key) {
        self.unsent.extend(self.rows.remove(&key).map(|_| key));
    }

    /// These rows by table, and the IDs of the missing ones under `gone`.
    fn encode<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Value {
        let mut tables = BTreeMap::<&str, Vec<Value>>::new();
        for key in keys {
            let (table, row) = self.rows.get(key).map_or_else(|| ("gone", json!(key.1)), |row| (key.0, row.clone()));
            tables.entry(table).or_default().push(row);
        }
        json!(tables)
    }

    /// All rows, for a new page; `None` until they are known.
    pub(crate) fn all_rows(&self) -> Option<Value> {
        self.is_known.then(|| self.encode(self.rows.keys()))
    }

    /// Takes the kind and the data of the next message for pages that have had all earlier ones; `None` if nothing has changed.
    pub(crate) fn pending_changes(&mut self) -> Option<(&'static str, Value)> {
        let unsent = std::mem::take(&mut self.unsent);
        if std::mem::take(&mut self.is_new) {
            return Some(("all", self.all_rows()?));
        }
        (self.is_known && !unsent.is_empty()).then(|| ("news", self.encode(&unsent)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_engine::swarm::overview::TaskLine;

    use super::*;

    fn read(message: Option<(&str, Value)>) -> (String, Value) {
        message.map(|(kind, data)| (kind.to_owned(), data)).unwrap()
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
        let mut snapshot = Snapshot::default();
        snapshot.apply_swarm_update(SwarmUpdate::Operations(vec![OperationLine::default()]));
        assert!(snapshot.all_rows().is_none() && snapshot.pending_changes().is_none(), "operations alone are no swarm");
        snapshot.apply_swarm_update(of_tasks(false, vec![task("a", "running"), task("b", "running")], &[]));
        let (name, data) = read(snapshot.pending_changes());
        assert_eq!((&*name, ids(&data["tasks"])), ("all", vec!["a", "b"]));
        assert!(snapshot.pending_changes().is_none());
        // An invisible change sends no update, and a row that changes twice is sent once.
        snapshot.apply_swarm_update(of_tasks(true, vec![task("a", "running")], &[]));
        assert!(snapshot.pending_changes().is_none());
        snapshot.apply_swarm_update(of_tasks(true, vec![task("a", "failed"), task("c", "new")], &["b"]));
        snapshot.apply_swarm_update(of_tasks(true, vec![task("c", "running")], &["never there"]));
        let (name, data) = read(snapshot.pending_changes());
        assert_eq!((&*name, ids(&data["tasks"]), &data["gone"]), ("news", vec!["a", "c"], &json!(["b"])));
        assert_eq!(data["tasks"][1]["state"], "running");
        assert_eq!(ids(&snapshot.all_rows().unwrap()["tasks"]), ["a", "c"]);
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
}
