//! Tests of the progress events for each state of a service.

use skep_cluster_api::{
    GlobalJob, JobStatus, ReplicatedJob, ReplicatedService, Service, ServiceSpec, Task, TaskSpec, TaskStatus,
    UpdateConfig, UpdateStatus, service_spec,
};

use super::*;

fn service(replicas: u64) -> Service {
    Service {
        id: "s".to_owned(),
        spec_version: 7,
        spec: Some(ServiceSpec {
            mode: Some(service_spec::Mode::Replicated(ReplicatedService { replicas })),
            task: Some(TaskSpec { force_update: 1, ..TaskSpec::default() }),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

fn task(slot: u64, state: TaskState, spec_version: u64) -> Task {
    Task {
        id: format!("t{slot}"),
        slot,
        spec_version,
        desired_state: TaskState::Running.into(),
        status: Some(TaskStatus { state: state.into(), ..TaskStatus::default() }),
        ..Task::default()
    }
}

fn message(service: Service, tasks: Vec<Task>) -> WatchServiceResponse {
    WatchServiceResponse { service: Some(service), tasks, ..WatchServiceResponse::default() }
}

fn seen(message: WatchServiceResponse) -> ServiceSnapshot {
    let mut snapshot = ServiceSnapshot::default();
    snapshot.apply_watch_message(message);
    snapshot
}

/// A convergence tracker, and the events of its last evaluation.
#[derive(Default)]
struct Poller(Convergence, VecDeque<Event>);

impl Poller {
    fn at(&mut self, message: &WatchServiceResponse, now: Instant) -> bool {
        self.1.clear();
        self.0.evaluate_snapshot(&seen(message.clone()), now, &mut self.1).unwrap()
    }
}

#[test]
fn service_converges_after_monitor_period() {
    let (mut tracker, start) = (Poller::default(), Instant::now());
    let starting = message(service(2), vec![task(1, TaskState::Running, 7), task(2, TaskState::Starting, 7)]);
    assert!(!tracker.at(&starting, start));
    assert_eq!(tracker.1.back(), Some(&Event::Overall { running: 1, expected: 2, rolling_back: false }));
    let running = message(service(2), vec![task(1, TaskState::Running, 7), task(2, TaskState::Running, 7)]);
    assert!(!tracker.at(&running, start));
    assert_eq!(tracker.1.back(), Some(&Event::Verifying(5)));
    assert!(!tracker.at(&running, start + Duration::from_millis(3900)));
    assert_eq!(tracker.1.back(), Some(&Event::Verifying(2)));
    assert!(tracker.at(&running, start + Duration::from_secs(5)));
    assert_eq!(tracker.1.back(), Some(&Event::Converged("s".to_owned())));
}

#[test]
fn service_progress_ends_when_exited_task_will_not_restart() {
    let end = |state: TaskState, err: &str| {
        let mut service = service(1);
        let spec = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        let condition = skep_cluster_api::RestartCondition::None.into();
        spec.restart = Some(skep_cluster_api::RestartPolicy { condition, ..Default::default() });
        let mut task = Task { spec: Some(spec.clone()), ..task(1, state, 7) };
        task.status.as_mut().unwrap().err = err.to_owned();
        if state != TaskState::Running {
            task.desired_state = TaskState::Shutdown.into();
        }
        let (snapshot, mut convergence, start) =
            (seen(message(service, vec![task])), Convergence::default(), Instant::now());
        assert!(!convergence.evaluate_snapshot(&snapshot, start, &mut VecDeque::new()).unwrap());
        convergence
            .evaluate_snapshot(&snapshot, start + Duration::from_secs(5), &mut VecDeque::new())
            .map_err(|it| it.to_string())
    };
    assert_eq!(end(TaskState::Complete, ""), Ok(true));
    assert!(end(TaskState::Failed, "exit 3").unwrap_err().contains("does not restart it: exit 3"));
    assert!(end(TaskState::Running, "not changed yet: too many").unwrap_err().contains("old settings: too many"));
}

#[test]
fn service_snapshot_applies_incremental_and_full_watch_messages() {
    let part = |tasks, removed: &[&str]| WatchServiceResponse {
        changes: true,
        gone_task_ids: removed.iter().map(|id| (*id).to_owned()).collect(),
        ..message(service(2), tasks)
    };
    let mut snapshot = seen(message(service(2), vec![task(1, TaskState::Running, 7), task(2, TaskState::Starting, 7)]));
    let states = |snapshot: &ServiceSnapshot| snapshot.tasks.values().map(|task| task.state()).collect::<Vec<_>>();
    snapshot.apply_watch_message(part(vec![task(2, TaskState::Running, 7)], &[]));
    assert_eq!(states(&snapshot), [TaskState::Running; 2]);
    snapshot.apply_watch_message(part(vec![task(3, TaskState::Starting, 7)], &["t1"]));
    assert_eq!(states(&snapshot), [TaskState::Running, TaskState::Starting]);
    snapshot.apply_watch_message(message(service(2), vec![]));
    assert!(states(&snapshot).is_empty(), "an earlier release tells all each time");
}

#[test]
fn service_progress_ends_once_canary_runs() {
    let (mut tracker, start) = (Poller::default(), Instant::now());
    let mut waiting = service(2);
    let mut status = UpdateStatus { message: "1 of 2".to_owned(), ..UpdateStatus::default() };
    status.set_state(UpdateState::Canary);
    waiting.update_status = Some(status);
    assert!(tracker.at(&message(waiting, vec![task(1, TaskState::Running, 7), task(2, TaskState::Running, 3)]), start));
    assert_eq!(tracker.1, [Event::Canary("1 of 2".to_owned())]);
}

#[test]
fn task_failure_restarts_convergence_monitor_period() {
    let (mut tracker, start) = (Poller::default(), Instant::now());
    let running = message(service(1), vec![task(1, TaskState::Running, 7)]);
    tracker.at(&running, start);
    tracker.at(&message(service(1), vec![task(1, TaskState::Failed, 7)]), start + Duration::from_secs(3));
    assert_eq!(tracker.1.back(), Some(&Event::Unstable));
    tracker.at(&running, start + Duration::from_secs(4));
    assert!(!tracker.at(&running, start + Duration::from_secs(6)));
}

#[test]
fn service_progress_ignores_tasks_of_older_spec() {
    let mut tracker = Poller::default();
    tracker.at(&message(service(1), vec![task(1, TaskState::Running, 3)]), Instant::now());
    assert_eq!(tracker.1.back(), Some(&Event::Overall { running: 0, expected: 1, rolling_back: false }));
}

#[test]
fn service_progress_reports_verifying_immediately_for_zero_replicas() {
    let mut tracker = Poller::default();
    tracker.at(&message(service(0), Vec::new()), Instant::now());
    assert_eq!(tracker.1.back(), Some(&Event::Verifying(5)));
}

#[test]
fn service_progress_reports_rollback_start_once_and_completion() {
    let (mut tracker, start) = (Poller::default(), Instant::now());
    let with_status = |state: UpdateState, text: &str| {
        let status = UpdateStatus { state: state.into(), message: text.to_owned(), ..UpdateStatus::default() };
        let service = Service { update_status: Some(status), ..service(1) };
        message(service, vec![task(1, TaskState::Running, 7)])
    };
    tracker.at(&with_status(UpdateState::RollbackStarted, "why"), start);
    assert_eq!(tracker.1.front(), Some(&Event::RollingBack("why".to_owned())));
    tracker.at(&with_status(UpdateState::RollbackStarted, "why"), start);
    assert_ne!(tracker.1.front(), Some(&Event::RollingBack("why".to_owned())), "once");
    tracker.at(&with_status(UpdateState::RollbackCompleted, "done"), start);
    assert!(tracker.at(&with_status(UpdateState::RollbackCompleted, "done"), start + Duration::from_secs(5)));
    assert_eq!(tracker.1.back(), Some(&Event::RolledBack("done".to_owned())));
}

#[test]
fn job_progress_ends_on_completion_or_permanent_failure() {
    let mut job = service(0);
    let mode = ReplicatedJob { max_concurrent: 2, total_completions: 3 };
    job.spec.get_or_insert_default().mode = Some(service_spec::Mode::ReplicatedJob(mode));
    job.job_status = Some(JobStatus { iteration: 4, last_execution_ns: 1, ..JobStatus::default() });
    let job_task = |iteration, slot, state| Task { job_iteration: Some(iteration), ..task(slot, state, 7) };
    let (complete, running, failed) = (TaskState::Complete, TaskState::Running, TaskState::Failed);
    let mut tracker = Poller::default();
    let started = vec![job_task(3, 3, complete), job_task(4, 1, complete), job_task(4, 2, running)];
    assert!(!tracker.at(&message(job.clone(), started), Instant::now()));
    assert_eq!(tracker.1[0], Event::Job(JobProgress { completed: 1, expected: 3, active: Some((1, 2)) }));
    let end = |last: Task| {
        let tasks = vec![job_task(4, 1, complete), job_task(4, 2, complete), last];
        let snapshot = seen(message(job.clone(), tasks));
        let mut events = VecDeque::new();
        Convergence::default()
            .evaluate_snapshot(&snapshot, Instant::now(), &mut events)
            .map(|ended| (ended, events.pop_back()))
    };
    assert_eq!(end(job_task(4, 3, complete)).unwrap(), (true, Some(Event::JobComplete)));
    assert!(!end(job_task(4, 3, failed)).unwrap().0, "it will be made again");
    let abandoned = Task { desired_state: TaskState::Shutdown.into(), ..job_task(4, 3, failed) };
    let error = end(abandoned).unwrap_err().to_string();
    assert_eq!(error, "the job failed: 1 out of 3 tasks did not complete");
    let lost = Task { desired_state: TaskState::Shutdown.into(), ..job_task(4, 3, running) };
    assert!(end(lost.clone()).is_err(), "it was given up with its node");
    job.spec.get_or_insert_default().mode = Some(service_spec::Mode::GlobalJob(GlobalJob::default()));
    let on_node = |node: &str, task: Task| Task { slot: 0, node_id: node.to_owned(), ..task };
    assert!(
        tracker.at(&message(job, vec![on_node("a", job_task(4, 1, complete)), on_node("gone", lost)]), Instant::now())
    );
}

#[test]
fn service_progress_fails_on_paused_update() {
    let paused =
        UpdateStatus { state: UpdateState::Paused.into(), message: "why".to_owned(), ..UpdateStatus::default() };
    let service = Service { update_status: Some(paused), ..service(1) };
    let step = Convergence::default().evaluate_snapshot(
        &seen(message(service, Vec::new())),
        Instant::now(),
        &mut VecDeque::new(),
    );
    assert_eq!(step.unwrap_err().to_string(), "service update paused: why");
}

#[tokio::test]
async fn progress_stream_ends_when_service_converges() {
    let mut brief = service(1);
    let update = UpdateConfig { monitor_ns: Some(1), ..UpdateConfig::default() };
    brief.spec.get_or_insert_default().update = Some(update);
    let running = message(brief, vec![task(1, TaskState::Running, 7)]);
    let mut follower = ProgressStream {
        swarm: None,
        service: "s".to_owned(),
        watched: stream::once(async { Ok(running) }).chain(stream::pending()).boxed(),
        newest: ServiceSnapshot::default(),
        has_snapshot: false,
        tick: interval(TICK),
        convergence: Convergence::default(),
        events: VecDeque::new(),
        failure: None,
        ended: false,
    };
    let mut last = None;
    while let Some(event) = follower.next_progress_event().await {
        last = Some(event.unwrap());
    }
    assert_eq!(last, Some(Event::Converged("s".to_owned())));
}

#[tokio::test]
async fn progress_stream_fails_when_manager_disconnects() {
    let mut follower = ProgressStream {
        swarm: None,
        service: "s".to_owned(),
        watched: stream::empty().boxed(),
        newest: ServiceSnapshot::default(),
        has_snapshot: false,
        tick: interval(TICK),
        convergence: Convergence::default(),
        events: VecDeque::new(),
        failure: None,
        ended: false,
    };
    assert_eq!(follower.next_progress_event().await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(follower.next_progress_event().await.is_none());
}

#[test]
fn global_service_progress_fails_when_all_nodes_are_paused() {
    use skep_cluster_api::{GlobalService, Node, NodeAvailability, NodeSpec};
    let end = |second: NodeAvailability| {
        let mut global = service(0);
        global.spec.get_or_insert_default().mode = Some(service_spec::Mode::Global(GlobalService::default()));
        let mut response = message(global, Vec::new());
        for (id, availability) in [("a", NodeAvailability::Pause), ("b", second)] {
            let spec = Some(NodeSpec { availability: availability.into(), ..NodeSpec::default() });
            response.nodes.push(Node { id: id.to_owned(), spec, ..Node::default() });
            response.tasks.push(Task { id: id.to_owned(), node_id: id.to_owned(), ..task(0, TaskState::Running, 3) });
        }
        let (snapshot, mut convergence, start) = (seen(response), Convergence::default(), Instant::now());
        assert!(!convergence.evaluate_snapshot(&snapshot, start, &mut VecDeque::new()).unwrap());
        convergence
            .evaluate_snapshot(&snapshot, start + Duration::from_secs(5), &mut VecDeque::new())
            .map_err(|it| it.to_string())
    };
    assert_eq!(end(NodeAvailability::Active), Ok(false));
    assert!(end(NodeAvailability::Pause).unwrap_err().contains("takes tasks again"));
}
