//! Detects when a service has converged, that is, all its tasks run as specified. Reported to watchers of all events.

use std::collections::BTreeMap;

use skep_cluster_api::object_facts::Object;
use skep_cluster_api::{SwarmEvent, TaskState};
use skep_cluster_model::{Service, ServiceId, Task};
use skep_cluster_store::{View, converged_event};

use super::services::count_service_tasks;

/// When each unconverged service started to change, in nanoseconds since the epoch.
#[derive(Debug, Default)]
pub(super) struct ConvergenceTracker(BTreeMap<ServiceId, i64>);

impl ConvergenceTracker {
    /// Creates a tracker for the services in `view` that have not converged, that is, whose tasks do not all run as specified yet.
    pub(super) fn from_view(view: &View) -> Self {
        let started_at = |service: &Service| {
            let pending_tasks = view
                .tasks_of_service(&service.id)
                .filter(|task| task.is_desired_to_run() && !task.is_running_as_desired());
            pending_tasks.map(|task| task.meta.created_at_ns).min().unwrap_or(service.meta.updated_at_ns)
        };
        let services = view.services().values().filter(|service| !service.spec.mode.is_job());
        let services = services.filter(|service| !is_converged(view, service));
        Self(services.map(|service| (service.id.clone(), started_at(service))).collect())
    }

    /// Appends an event for each service that has converged through `events`.
    pub(super) fn append_converged_events(&mut self, view: &View, events: &mut Vec<SwarmEvent>) {
        let (mut affected_services, mut last_event_ns) = (BTreeMap::new(), BTreeMap::new());
        for event in events.iter() {
            let (id, starts_converging) = match event.now.as_ref().and_then(|facts| facts.object.as_ref()) {
                Some(Object::Service(_)) => (ServiceId::from(event.id.as_str()), true),
                Some(Object::Task(task)) => {
                    let id = ServiceId::from(task.service_id.as_str());
                    last_event_ns.insert(id.clone(), event.time_ns);
                    (id, is_task_running(view, event))
                }
                _ => continue,
            };
            *affected_services.entry(id.clone()).or_insert(self.0.contains_key(&id)) |= starts_converging;
            self.0.entry(id).or_insert_with(|| change_start_time_ns(view, event));
        }
        for (id, was_converging) in affected_services {
            let service = view.services().get(&id).filter(|service| !service.pending_delete);
            if service.is_some_and(|service| !service.spec.mode.is_job() && !is_converged(view, service)) {
                continue;
            }
            // Emit a convergence event only if the service was waiting for tasks to run. A service update that affects no task, or only
            // removes an extra one, produces no such event.
            let start_and_end = self.0.remove(&id).zip(last_event_ns.get(&id)).filter(|_| was_converging);
            if let (Some(service), Some((started_at, end_ns))) =
                (service.filter(|it| !it.spec.mode.is_job()), start_and_end)
            {
                events.push(converged_event(service, *end_ns, end_ns.saturating_sub(started_at).max(0)));
            }
        }
        events.sort_by_key(|event| event.time_ns);
    }
}

/// Returns the start time for measuring how long a service takes to converge after `event`. For an event about a starting or running task,
/// this is the task's creation time, which precedes the event. Otherwise it is the event's time.
fn change_start_time_ns(view: &View, event: &SwarmEvent) -> i64 {
    let task = view.tasks().get(event.id.as_str()).filter(|task| task.state() <= TaskState::Running);
    task.map_or(event.time_ns, |task| task.meta.created_at_ns)
}

fn is_task_running(view: &View, event: &SwarmEvent) -> bool {
    view.tasks().get(event.id.as_str()).is_some_and(|task| task.state() == TaskState::Running)
}

/// Whether the desired number of tasks is running, all with the current spec.
fn is_converged(view: &View, service: &Service) -> bool {
    let counts = count_service_tasks(view, service);
    let is_outdated = |task: &Task| view.is_task_outdated(service, task);
    counts.running == counts.desired
        && !view.tasks_of_service(&service.id).any(|task| task.is_running_as_desired() && is_outdated(task))
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{StoreAction, StoreTransaction};
    use skep_cluster_model::{Mode, TaskStatus};
    use skep_cluster_store::{create, update};

    use super::*;

    #[derive(Default)]
    struct Swarm {
        view: View,
        tracker: ConvergenceTracker,
    }

    impl Swarm {
        /// Commits `actions`; returns the duration, in nanoseconds, of each resulting converged event.
        fn commit(&mut self, time_ns: i64, actions: Vec<StoreAction>) -> Vec<i64> {
            let version = self.view.version();
            self.view
                .apply_transaction(&StoreTransaction { actions, time_ns, ..StoreTransaction::default() }, version + 1)
                .unwrap();
            let tables = [self.view.events(), self.view.task_events()];
            let mut events =
                tables.into_iter().flat_map(|table| table.keys_changed_since(version).unwrap()).cloned().collect();
            self.tracker.append_converged_events(&self.view, &mut events);
            events.iter().filter_map(|event| event.converged_after_ns).collect()
        }

        fn task(&self, id: &str, state: TaskState) -> Task {
            let stored = self.view.tasks().get(id).map(|task| Task::clone(task)).unwrap_or_default();
            let status = TaskStatus { state, ..TaskStatus::default() };
            let desired_state = TaskState::Running;
            Task { id: id.into(), service_id: "s".into(), slot: 1, status, desired_state, ..stored }
        }
    }

    #[test]
    fn converged_event_reports_time_since_service_change() {
        let mut swarm = Swarm::default();
        let service = Service { id: "s".into(), ..Service::default() };
        assert!(swarm.commit(10, vec![create(service)]).is_empty());
        assert!(swarm.commit(12, vec![create(swarm.task("a", TaskState::New))]).is_empty());
        assert_eq!(swarm.commit(40, vec![update(swarm.task("a", TaskState::Running))]), [30]);
        let mut labelled = Service::clone(&swarm.view.services()["s"]);
        labelled.spec.annotations.labels.insert("tier".into(), "front".into());
        assert!(swarm.commit(50, vec![update(labelled)]).is_empty(), "it was there already");
        assert!(swarm.commit(60, vec![update(swarm.task("a", TaskState::Failed))]).is_empty());
        // A watcher that connects now, perhaps after a leader change, also gets the event.
        let mut late_watcher = Swarm { view: swarm.view.clone(), tracker: ConvergenceTracker::from_view(&swarm.view) };
        for swarm in [&mut swarm, &mut late_watcher] {
            assert!(swarm.commit(65, vec![create(swarm.task("b", TaskState::New))]).is_empty());
            assert_eq!(swarm.commit(70, vec![update(swarm.task("b", TaskState::Running))]).len(), 1);
        }
        let mut scaled = Service::clone(&swarm.view.services()["s"]);
        scaled.spec.mode = Mode::Replicated(2);
        assert!(swarm.commit(80, vec![update(scaled)]).is_empty());
        assert_eq!(swarm.commit(95, vec![create(swarm.task("c", TaskState::Running))]), [15]);
        assert!(swarm.commit(99, vec![create(swarm.task("d", TaskState::Shutdown))]).is_empty(), "it stayed there");
    }
}
