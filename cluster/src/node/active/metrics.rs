//! Health status and Prometheus metrics of a node in a swarm.

use std::collections::BTreeMap;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use skep_cluster_api::{FilesystemUsage, LocalState};
use skep_cluster_manager::control::count_service_tasks;
use skep_cluster_manager::status::node_reports::NodeReports;
use skep_cluster_manager::status::problems::Evaluation;
use skep_cluster_manager::volumes::backup_health;
use skep_cluster_model::metrics::{register_gauge, register_gauges};
use skep_cluster_store::{Store, View};
use skep_common::duration::SECOND_NS;

use super::ActiveNode;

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
        let term_metric = ("skep_raft_term", "Current Raft term, which increases with every election");
        register_gauge(registry, term_metric, leadership.term);
        let leader_metric = ("skep_raft_leader", "Whether this manager leads");
        register_gauge(registry, leader_metric, u64::from(leadership.leading));
        let log_metric = ("skep_raft_log_bytes", "Size of the log that this manager keeps beside its last snapshot");
        register_gauge(registry, log_metric, raft.log_bytes() as u64);
        // Only the leader reports the swarm-wide metrics, so that a sum over all agents counts them once.
        if leadership.leading {
            register_swarm_metrics(&raft.view(), registry);
            register_backup_metrics(&raft.view(), self.clock().now_ns(), registry);
            if let Some(problem_monitor) = manager.problems() {
                register_problem_metrics(&raft.view(), &problem_monitor.evaluate(), registry);
                register_disk_metrics(&raft.view(), problem_monitor.node_reports(), registry);
            }
        }
    }
}

/// Registers a gauge with several labels.
fn register_series<'a, const N: usize>(
    registry: &mut Registry,
    (name, help): (&str, &str),
    series: impl Iterator<Item = ([(&'static str, &'a str); N], i64)>,
) {
    let family = Family::<[(&str, String); N], Gauge>::default();
    for (labels, value) in series {
        family.get_or_create(&labels.map(|(name, text)| (name, escape_label(text)))).set(value);
    }
    registry.register(name, help, family);
}

/// Escapes a Prometheus label value. The encoder does not escape values itself, and the text format has only these escape sequences.
fn escape_label(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn register_problem_metrics(view: &View, evaluation: &Evaluation, registry: &mut Registry) {
    let problem_series = evaluation.problems.iter().map(|it| {
        let silenced_label = if it.is_silenced { "true" } else { "false" };
        (
            [
                ("kind", &*it.kind),
                ("object", &it.object),
                ("id", &it.object_id),
                ("stack", &it.stack),
                ("silenced", silenced_label),
            ],
            1,
        )
    });
    register_series(registry, ("skep_problem", "A problem that skep status lists"), problem_series);
    register_gauge(registry, ("skep_problems", "Number of skep_problem series"), evaluation.problems.len() as u64);
    let incomplete_metric = ("skep_status_incomplete", "Whether the leader could not check everything");
    register_gauge(registry, incomplete_metric, (!evaluation.unchecked.is_empty()).into());
    let state_series = evaluation.services.iter().filter_map(|(id, summary)| {
        Some(([("service", view.services().get(id)?.name()), ("state", summary.state.name())], 1))
    });
    register_series(registry, ("skep_service_state", "The state of a service or job"), state_series);
    let certificate_expiries = evaluation.certificates.iter();
    let certificate_expiries = certificate_expiries
        .map(|((kind, name), time_ns)| ([("type", *kind), ("name", name.as_str())], time_ns / SECOND_NS));
    register_series(
        registry,
        ("skep_certificate_expiry_timestamp_seconds", "When a certificate expires"),
        certificate_expiries,
    );
}

fn register_disk_metrics(view: &View, reports: &NodeReports, registry: &mut Registry) {
    let reports = reports.snapshot();
    let mut register_disk_metric = |metric, read_value: fn(&FilesystemUsage) -> u64| {
        let disk_series = reports.iter().flat_map(|(id, report)| {
            let measured_disks =
                report.health.iter().flat_map(|health| &health.disks).filter(|disk| disk.error.is_empty());
            measured_disks.map(move |disk| {
                let labels = [("host", view.node_name(id)), ("id", id.as_str()), ("path", disk.path.as_str())];
                (labels, i64::try_from(read_value(disk)).unwrap_or(i64::MAX))
            })
        });
        register_series(registry, metric, disk_series);
    };
    register_disk_metric(("skep_disk_used_bytes", "Used space on a node's file system"), |disk| disk.used_bytes);
    register_disk_metric(("skep_disk_available_bytes", "Free space on a node's file system"), |disk| {
        disk.available_bytes
    });
    register_disk_metric(("skep_disk_used_inodes", "Used inodes on a node's file system"), |disk| disk.used_inodes);
    register_disk_metric(("skep_disk_available_inodes", "Free inodes on a node's file system"), |disk| {
        disk.available_inodes
    });
}

fn register_swarm_metrics(view: &View, registry: &mut Registry) {
    let tasks = view.tasks().values().map(|task| state_label(task.state().as_str_name(), "TASK_STATE_"));
    register_gauges(registry, ("skep_tasks", "Tasks of the swarm"), "state", count_occurrences(tasks));
    let nodes = view.nodes().values().map(|node| state_label(node.status.state.as_str_name(), "NODE_STATE_"));
    register_gauges(registry, ("skep_nodes", "Nodes of the swarm"), "state", count_occurrences(nodes));
    let (mut running_counts, mut desired_counts) = (Vec::new(), Vec::new());
    for service in view.services().values().filter(|service| !service.pending_delete) {
        let mut counts = count_service_tasks(view, service);
        if service.spec.mode.is_job() {
            // A job that has ended, or waits for its next run, should run nothing.
            let active_tasks =
                || view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run() && !task.has_completed());
            counts.desired = active_tasks().count() as u64;
            counts.running = active_tasks().filter(|task| task.is_running_as_desired()).count() as u64;
        }
        running_counts.push((service.name().to_owned(), counts.running));
        desired_counts.push((service.name().to_owned(), counts.desired));
    }
    let name = "skep_service_tasks_running";
    register_gauges(registry, (name, "Tasks of a service that run"), "service", running_counts.into_iter());
    let name = "skep_service_tasks_desired";
    register_gauges(registry, (name, "Tasks of a service that should run"), "service", desired_counts.into_iter());
}

fn register_backup_metrics(view: &View, now_ns: i64, registry: &mut Registry) {
    let [age_gauges, failure_gauges]: [Family<[(&str, String); 4], Gauge>; 2] = Default::default();
    for health in backup_health(view, now_ns) {
        let data_id = if health.data_id.is_empty() { health.copy_id } else { health.data_id };
        let labels =
            [("volume", health.volume), ("series", health.series), ("target", health.target), ("data", data_id)]
                .map(|(name, value)| (name, escape_label(&value)));
        let age_seconds = now_ns.saturating_sub(health.last_good_ns) / SECOND_NS;
        // A backup that is dated in the future has an unknown age, so it counts as failed.
        failure_gauges.get_or_create(&labels).set((!health.problem.is_empty() || age_seconds < 0).into());
        if health.last_good_ns != 0 && age_seconds >= 0 {
            age_gauges.get_or_create(&labels).set(age_seconds);
        }
    }
    registry.register("skep_volume_backup_age_seconds", "Time since the last successful backup started", age_gauges);
    registry.register(
        "skep_volume_backup_failed",
        "Whether the latest backup failed, is overdue or cannot be restored",
        failure_gauges,
    );
}

/// A state's name without its enum's common prefix.
fn state_label(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}

/// Counts the occurrences of each value.
fn count_occurrences(values: impl Iterator<Item = String>) -> impl Iterator<Item = (String, u64)> {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    values.for_each(|value| *counts.entry(value).or_default() += 1);
    counts.into_iter()
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use skep_cluster_api::{
        BackupPolicy, BackupTarget, OperationPurpose, StoreTransaction, VolumeOperation, VolumePhase,
    };
    use skep_cluster_model::{Cluster, Mode, Service, Task, TaskState, TaskStatus};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn prometheus_label_values_are_escaped() {
        assert_eq!(escape_label("a\"} 1\n\\é'"), r#"a\"} 1\n\\é'"#);
    }

    #[test]
    fn backup_metrics_separate_same_named_volumes_and_omit_age_for_future_date() {
        let backup_targets = vec![BackupTarget { name: "t".into(), ..BackupTarget::default() }];
        let backup = |node: &str, seconds: i64| {
            create(VolumeOperation {
                id: node.into(),
                phase: VolumePhase::Complete.into(),
                volumes: vec!["v".into()],
                source: node.into(),
                backup: Some(BackupPolicy { target: "t".into(), ..BackupPolicy::default() }),
                started_ns: seconds * SECOND_NS,
                ..VolumeOperation::with_purpose(OperationPurpose::Backup)
            })
        };
        let (mut view, mut registry, mut text) = (View::default(), Registry::default(), String::new());
        view.apply_speculatively(
            &[create(Cluster { backup_targets, ..Cluster::default() }), backup("a", 40), backup("b", 900)],
            0,
        );
        register_backup_metrics(&view, 100 * SECOND_NS, &mut registry);
        encode(&mut text, &registry).unwrap();
        let mut lines = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("skep_volume_backup_")));
        lines.sort_unstable();
        let line =
            |(name, node, value)| format!(r#"{name}{{volume="v",series="",target="t",data="v@{node}"}} {value}"#);
        assert_eq!(lines, [("age_seconds", "a", 60), ("failed", "a", 0), ("failed", "b", 1)].map(line));
    }

    #[test]
    fn swarm_metrics_for_thousand_tasks_stay_under_60_lines() {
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
