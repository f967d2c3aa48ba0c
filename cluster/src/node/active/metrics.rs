//! Health status and Prometheus metrics of a node in a swarm.

use std::collections::BTreeMap;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use skep_common::duration::SECOND_NS;

use super::ActiveNode;
use crate::api::{LocalState, VolumePhase};
use crate::control::count_service_tasks;
use crate::metrics::{register_gauge, register_gauges};
use crate::store::{Store, View};
use crate::volumes::backup_health;

impl ActiveNode {
    /// Why the node is not fully operational; `None` if it is.
    pub(in crate::node) fn health_error(&self) -> Option<String> {
        let info = self.swarm_info();
        if !info.error.is_empty() {
            return Some(info.error);
        }
        let manager = self.manager.borrow().clone();
        let has_leader = manager.is_none_or(|manager| manager.raft().leadership().borrow().leader.is_some());
        let reason = match (info.state(), self.session.borrow().is_some(), has_leader) {
            (LocalState::Active, true, true) => return None,
            (LocalState::Active, false, _) => "there is no session with a manager yet",
            (LocalState::Active, true, false) => "the managers have no leader",
            _ => "this node is joining the managers",
        };
        Some(reason.to_owned())
    }

    /// Registers the node's metrics.
    pub(in crate::node) fn register_metrics(&self, registry: &mut Registry) {
        let Some(manager) = self.manager.borrow().clone() else { return };
        let raft = manager.raft();
        let leadership = raft.leadership().borrow().clone();
        let term = ("skep_raft_term", "Current Raft term, which increases with every election");
        register_gauge(registry, term, leadership.term);
        let leader = ("skep_raft_leader", "Whether this manager leads");
        register_gauge(registry, leader, u64::from(leadership.leading));
        let log = ("skep_raft_log_bytes", "Size of the log that this manager keeps beside its last snapshot");
        register_gauge(registry, log, raft.log_bytes() as u64);
        // Only the leader reports these, so they can be summed over all agents.
        if leadership.leading {
            register_swarm_metrics(&raft.view(), registry);
            register_backup_metrics(&raft.view(), self.clock().now_ns(), registry);
        }
    }
}

fn register_swarm_metrics(view: &View, registry: &mut Registry) {
    let tasks = view.tasks().values().map(|task| state_label(task.state().as_str_name(), "TASK_STATE_"));
    register_gauges(registry, ("skep_tasks", "Tasks of the swarm"), "state", count_occurrences(tasks));
    let nodes = view.nodes().values().map(|node| state_label(node.status.state.as_str_name(), "NODE_STATE_"));
    register_gauges(registry, ("skep_nodes", "Nodes of the swarm"), "state", count_occurrences(nodes));
    let (mut running, mut desired) = (Vec::new(), Vec::new());
    for service in view.services().values().filter(|service| !service.pending_delete) {
        let counts = count_service_tasks(view, service);
        running.push((service.name().to_owned(), counts.running));
        desired.push((service.name().to_owned(), counts.desired));
    }
    let name = "skep_service_tasks_running";
    register_gauges(registry, (name, "Tasks of a service that run"), "service", running.into_iter());
    let name = "skep_service_tasks_desired";
    register_gauges(registry, (name, "Tasks of a service that should run"), "service", desired.into_iter());
}

fn register_backup_metrics(view: &View, now_ns: i64, registry: &mut Registry) {
    let [age, failed]: [Family<[(&str, String); 3], Gauge>; 2] = Default::default();
    for (latest, good_ns) in backup_health(view) {
        let labels = [
            ("volume", latest.volumes.concat()),
            ("series", latest.series.escape_default().to_string()),
            ("target", latest.target().to_owned()),
        ];
        failed.get_or_create(&labels).set((latest.phase() == VolumePhase::Failed).into());
        if let Some(good_ns) = good_ns {
            age.get_or_create(&labels).set(now_ns.saturating_sub(good_ns).max(0) / SECOND_NS);
        }
    }
    registry.register("skep_volume_backup_age_seconds", "Time since the last successful backup started", age);
    registry.register("skep_volume_backup_failed", "Whether the latest backup failed", failed);
}

/// A state's name without its enum's common prefix.
fn state_label(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}

/// Counts the occurrences of each value.
fn count_occurrences(words: impl Iterator<Item = String>) -> impl Iterator<Item = (String, u64)> {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    words.for_each(|word| *counts.entry(word).or_default() += 1);
    counts.into_iter()
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;
    use crate::api::StoreTransaction;
    use crate::model::{Mode, Service, Task, TaskState, TaskStatus};
    use crate::store::create;

    #[test]
    fn a_swarm_of_a_thousand_tasks_is_told_in_a_few_lines() {
        let services = (0..20).map(|number| {
            let mut service = Service { id: format!("s{number}").into(), ..Service::default() };
            service.spec.annotations.name = format!("web{number}");
            service.spec.mode = Mode::Replicated(50);
            create(service)
        });
        let tasks = (0..1000).map(|number: usize| {
            let state = if number < 10 { TaskState::Rejected } else { TaskState::Running };
            let status = TaskStatus { state, ..TaskStatus::default() };
            let service_id = format!("s{}", number % 20).into();
            create(Task { id: format!("t{number}").into(), service_id, status, ..Task::default() })
        });
        let (mut view, actions) = (View::default(), services.chain(tasks).collect());
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let (mut registry, mut text) = (Registry::default(), String::new());
        register_swarm_metrics(&view, &mut registry);
        encode(&mut text, &registry).unwrap();
        for line in [
            "skep_tasks{state=\"running\"} 990",
            "skep_tasks{state=\"rejected\"} 10",
            "skep_service_tasks_running{service=\"web0\"} 49",
            "skep_service_tasks_desired{service=\"web0\"} 50",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(text.lines().count() < 60, "{text}");
    }
}
