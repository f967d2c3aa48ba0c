//! Tests of the task manager against a fake container.

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use skep_cluster_model::env::ManualClock;
use skep_cluster_model::executor::{OpenedTunnel, TunnelOpenError};
use skep_cluster_model::{AssignedBlob, LogLine, LogOptions, NetworkAttachment, PortConfig, TaskSpec, TunnelEnd};

use super::*;

/// A fake container that runs until it is stopped, then exits slowly and successfully.
struct Slow {
    running: watch::Sender<bool>,
    may_end: watch::Sender<bool>,
    leases: std::sync::Mutex<Vec<Duration>>,
    is_open: watch::Sender<bool>,
    clients: watch::Sender<usize>,
    /// The hook's error; with `None` the hook hangs.
    hook: watch::Sender<Option<&'static str>>,
    exists: watch::Sender<bool>,
    started: watch::Sender<bool>,
    adjustments: watch::Sender<usize>,
}

impl Slow {
    fn new() -> Arc<Self> {
        let (running, may_end) = (watch::Sender::new(true), watch::Sender::new(false));
        let (is_open, clients) = (watch::Sender::new(true), watch::Sender::new(0));
        let (leases, hook) = (std::sync::Mutex::default(), watch::Sender::new(None));
        let (exists, started) = (watch::Sender::new(true), watch::Sender::new(true));
        let adjustments = watch::Sender::new(0);
        Arc::new(Self { running, may_end, leases, is_open, clients, hook, exists, started, adjustments })
    }
}

/// The shared state of a node whose lease lasts until `until_ns`, and a single-instance task.
fn alone(manual_clock: &ManualClock, state: &std::path::Path, until_ns: i64) -> (Arc<Shared>, Task) {
    let clock: Arc<dyn Clock> = Arc::new(manual_clock.clone());
    let shared = Arc::new(Shared {
        disk: WorkerStateDir::open(state, state).unwrap(),
        lease: Lease::resume_from_expiry(clock.clone(), Duration::from_secs(16), Some(until_ns)),
        reporter: Reporter::default(),
        carried: watch::channel(DataPlaneStatus::default()).1,
        secrets: watch::channel(SecretCache::default()).1,
        drains: TaskDrainer::new(None, Duration::ZERO, Duration::from_secs(2), clock.clone()),
        clock,
    });
    let task = Task {
        id: "one".into(),
        spec: TaskSpec { single: true, ..TaskSpec::default() },
        status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        desired_state: TaskState::Running,
        ..Task::default()
    };
    (shared, task)
}

#[async_trait::async_trait]
impl Controller for Slow {
    async fn prepare(&self, _: &str) -> Result<(), ExecutorError> {
        Ok(())
    }

    async fn adjust(&self, _: &Task) -> Result<(), ExecutorError> {
        self.adjustments.send_modify(|count| *count += 1);
        Ok(())
    }

    async fn start(&self, _: &[Arc<AssignedBlob>], _: Option<Duration>) -> Result<(), ExecutorError> {
        Ok(())
    }

    async fn post_start(&self) -> Result<(), ExecutorError> {
        let hook = *self.hook.borrow();
        match hook {
            Some("") => std::future::pending().await,
            Some(reason) => Err(ExecutorError::Fatal(reason.to_owned())),
            None => Ok(()),
        }
    }

    async fn lease(&self, remaining: Duration) -> Result<(), ExecutorError> {
        self.leases.lock().unwrap().push(remaining);
        Ok(())
    }

    async fn refresh(&self, _: &[Arc<AssignedBlob>]) -> Result<(), ExecutorError> {
        Ok(())
    }

    async fn observe(&self) -> Result<ContainerObservation, ExecutorError> {
        let (running, hooks_left) = (*self.running.borrow(), self.hook.borrow().is_some());
        let (exists, started) = (*self.exists.borrow(), *self.started.borrow());
        Ok(ContainerObservation { exists, started, running, hooks_left, ..ContainerObservation::default() })
    }

    async fn connections(&self) -> Result<usize, ExecutorError> {
        Ok(*self.clients.borrow())
    }

    async fn close_ports(&self) -> Result<(), ExecutorError> {
        self.is_open.send_replace(false);
        Ok(())
    }

    async fn changed(&self) {
        std::future::pending().await
    }

    async fn shutdown(&self) -> Result<(), ExecutorError> {
        self.may_end.subscribe().wait_for(|may_end| *may_end).await.unwrap();
        self.running.send_replace(false);
        Ok(())
    }

    async fn remove(&self) -> Result<(), ExecutorError> {
        self.exists.send_replace(false);
        Ok(())
    }

    async fn open(&self, _: &TunnelEnd) -> Result<OpenedTunnel, TunnelOpenError> {
        Err(TunnelOpenError { message: "nobody listens there".into(), exit_code: 1 })
    }

    fn logs(&self, _: &LogOptions) -> BoxStream<'static, Result<LogLine, ExecutorError>> {
        futures::stream::empty().boxed()
    }
}

#[tokio::test]
async fn single_task_stop_on_lease_expiry_is_not_reported_as_a_container_exit() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (shared, task) = alone(&clock, state.path(), 0);
    let controller = Slow::new();
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller.clone(), shared.clone());

    let mut stopping = Box::pin(manager.run_step());
    assert_eq!((&mut stopping).now_or_never(), None);
    shared.lease.renew(shared.lease.current_time());
    assert_eq!((&mut stopping).now_or_never(), None);
    assert!(controller.leases.lock().unwrap().is_empty(), "it gets no more time");
    controller.may_end.send_replace(true);
    assert_eq!((&mut stopping).now_or_never(), None, "it takes breath");
    clock.advance(BUSY_LOOP_DELAY);
    assert!(stopping.await);
    assert!(manager.run_step().await);
    assert_eq!((manager.state(), manager.task.status.err.as_str()), (TaskState::Shutdown, LEASE_EXPIRED_MESSAGE));
    manager.apply_assignment(&Task { id: "one".into(), ..Task::default() });
    assert_eq!(manager.task.to_report().cause, Some(TaskReason::LeaseExpired.into()), "an assignment keeps it");
}

#[tokio::test]
async fn host_port_connections_drain_before_task_stops() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (shared, mut task) = alone(&clock, state.path(), i64::MAX);
    (task.spec.single, task.desired_state) = (false, TaskState::Shutdown);
    task.endpoint.ports = vec![PortConfig { publish_mode: PublishMode::Host, ..PortConfig::default() }];
    let controller = Slow::new();
    controller.clients.send_replace(1);
    controller.may_end.send_replace(true);
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller.clone(), shared);

    let mut stopping = Box::pin(manager.run_step());
    assert_eq!((&mut stopping).now_or_never(), None);
    assert_eq!((*controller.is_open.borrow(), *controller.running.borrow()), (false, true));
    controller.clients.send_replace(0);
    clock.advance(Duration::from_secs(1));
    assert_eq!((&mut stopping).now_or_never(), None, "it takes breath");
    assert!(!*controller.running.borrow());
}

#[tokio::test]
async fn failed_post_start_hook_fails_task_and_hung_hook_does_not_block_stop() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (shared, mut task) = alone(&clock, state.path(), i64::MAX);
    (task.spec.single, task.status.state) = (false, TaskState::Starting);
    let managers = watch::Sender::new(DesiredTask::Assigned(Arc::new(task.clone())));
    let controller = Slow::new();
    controller.may_end.send_replace(true);
    let manager = || TaskManager::new(task.clone(), managers.subscribe(), controller.clone(), shared.clone());

    controller.hook.send_replace(Some(""));
    let mut hanging = manager();
    let mut waiting = Box::pin(hanging.run_step());
    assert_eq!((&mut waiting).now_or_never(), None);
    let reported_error = || shared.reporter.unacknowledged_statuses()[0].1.status.err.clone();
    assert_eq!(reported_error(), "");
    clock.advance(POLL_INTERVAL);
    assert_eq!(((&mut waiting).now_or_never(), reported_error()), (None, HOOKS_PENDING_MESSAGE.to_owned()));
    managers.send_replace(DesiredTask::Removed);
    assert!(waiting.await);

    managers.send_replace(DesiredTask::Assigned(Arc::new(task.clone())));
    controller.hook.send_replace(Some("the hook has failed"));
    let mut failing = manager();
    assert!(failing.run_step().await && !*controller.running.borrow());
    assert_eq!((failing.state(), failing.task.status.err.as_str()), (TaskState::Failed, "the hook has failed"));
}

#[tokio::test]
async fn task_manager_forwards_lease_deadline_to_shim() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (shared, task) = alone(&clock, state.path(), i64::MAX);
    let controller = Slow::new();
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller.clone(), shared.clone());
    let sent_leases = || controller.leases.lock().unwrap().iter().map(Duration::as_secs).collect::<Vec<_>>();
    // The shim's deadline is slightly later than the agent's.
    assert_eq!((manager.run_step().now_or_never(), sent_leases()), (None, vec![18]));
    assert_eq!((manager.run_step().now_or_never(), sent_leases()), (None, vec![18]), "there is nothing new");
    let mut waiting = Box::pin(manager.run_step());
    assert_eq!((&mut waiting).now_or_never(), None);
    let sent = shared.lease.current_time();
    clock.advance(Duration::from_secs(1));
    shared.lease.renew(sent);
    assert!(waiting.await, "it looks again at once");
    assert_eq!((manager.run_step().now_or_never(), sent_leases()), (None, vec![18, 17]));
}

#[tokio::test]
async fn never_started_container_is_removed_when_task_ends() {
    let directory = tempfile::tempdir().unwrap();
    let (shared, mut task) = alone(&ManualClock::starting_at(1_000_000_000_000), directory.path(), i64::MAX);
    task.spec.single = false;
    for (state, desired, started, should_exist) in [
        (TaskState::Ready, TaskState::Ready, false, true),
        (TaskState::Shutdown, TaskState::Shutdown, true, true),
        (TaskState::Failed, TaskState::Shutdown, false, true),
        (TaskState::Shutdown, TaskState::Shutdown, false, false),
    ] {
        (task.status.state, task.desired_state) = (state, desired);
        let controller = Slow::new();
        controller.running.send_replace(false);
        controller.started.send_replace(started);
        let (_managers, desired_rx) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
        let mut manager = TaskManager::new(task.clone(), desired_rx, controller.clone(), shared.clone());
        assert_eq!(manager.run_step().now_or_never(), None);
        assert_eq!(*controller.exists.borrow(), should_exist, "{state:?}, started: {started}");
    }
}

#[tokio::test]
async fn task_with_missing_network_is_rejected_after_five_minutes() {
    let (state, clock) = (tempfile::tempdir().unwrap(), ManualClock::starting_at(1_000_000_000_000));
    let (mut shared, mut task) = alone(&clock, state.path(), i64::MAX);
    let missing = [("app".into(), "its VXLAN ID is taken".to_owned())].into();
    let data_plane = watch::Sender::new(DataPlaneStatus { missing, ..DataPlaneStatus::default() });
    Arc::get_mut(&mut shared).unwrap().carried = data_plane.subscribe();
    (task.spec.single, task.slot, task.status.state) = (false, 1, TaskState::Preparing);
    task.networks = vec![NetworkAttachment { network_id: "app".into(), ..NetworkAttachment::default() }];
    let controller = Slow::new();
    for flag in [&controller.exists, &controller.started, &controller.running] {
        flag.send_replace(false);
    }
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller, shared);
    for _ in 0..30 {
        let mut waiting = Box::pin(manager.run_step());
        assert_eq!((&mut waiting).now_or_never(), None);
        clock.advance(POLL_INTERVAL);
        assert_eq!(waiting.now_or_never(), Some(true));
    }
    assert_eq!(manager.run_step().now_or_never(), Some(true));
    assert_eq!((manager.state(), &*manager.task.status.err), (TaskState::Rejected, "its VXLAN ID is taken"));
}

#[tokio::test]
async fn task_manager_updates_container_again_once_its_networks_are_ready() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (mut shared, mut task) = alone(&clock, state.path(), i64::MAX);
    let data_plane = watch::Sender::new(DataPlaneStatus::default());
    Arc::get_mut(&mut shared).unwrap().carried = data_plane.subscribe();
    task.spec.single = false;
    task.networks = vec![NetworkAttachment { network_id: "mesh".into(), ..NetworkAttachment::default() }];
    let controller = Slow::new();
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller.clone(), shared);

    let mut waiting = Box::pin(manager.run_step());
    assert_eq!((&mut waiting).now_or_never(), None);
    data_plane.send_replace(DataPlaneStatus { networks: ["mesh".into()].into(), ..DataPlaneStatus::default() });
    assert_eq!(waiting.now_or_never(), Some(true));
    let steps: Vec<_> = (0..3).map(|_| manager.run_step().now_or_never()).collect();
    assert_eq!(steps, [Some(true), None, None]);
    assert_eq!(*controller.adjustments.borrow(), 2);
}

#[tokio::test]
async fn open_connection_delays_task_stop_until_stop_drain_expires() {
    for (stop_drain_ns, seconds) in [(None, 5), (Some(8_000_000_000), 8)] {
        let state = tempfile::tempdir().unwrap();
        let clock = ManualClock::starting_at(1_000_000_000_000);
        let (shared, mut task) = alone(&clock, state.path(), i64::MAX);
        (task.spec.single, task.spec.stop_drain_ns, task.desired_state) = (false, stop_drain_ns, TaskState::Shutdown);
        task.endpoint.ports = vec![PortConfig { publish_mode: PublishMode::Host, ..PortConfig::default() }];
        let controller = Slow::new();
        controller.clients.send_replace(1);
        controller.may_end.send_replace(true);
        let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
        let mut manager = TaskManager::new(task, desired, controller.clone(), shared);

        let mut stopping = Box::pin(manager.run_step());
        for second in 0..=seconds {
            assert_eq!((&mut stopping).now_or_never(), None);
            assert_eq!(*controller.running.borrow(), second < seconds, "after {second} of {seconds} s");
            clock.advance(Duration::from_secs(1));
        }
    }
}

#[tokio::test]
async fn task_manager_renews_single_task_lease_while_draining_and_running_stop_hooks() {
    let state = tempfile::tempdir().unwrap();
    let clock = ManualClock::starting_at(1_000_000_000_000);
    let (shared, mut task) = alone(&clock, state.path(), i64::MAX);
    task.desired_state = TaskState::Shutdown;
    task.endpoint.ports = vec![PortConfig { publish_mode: PublishMode::Host, ..PortConfig::default() }];
    let controller = Slow::new();
    let (_managers, desired) = watch::channel(DesiredTask::Assigned(Arc::new(task.clone())));
    let mut manager = TaskManager::new(task, desired, controller.clone(), shared.clone());

    let mut stopping = Box::pin(manager.run_step());
    for clients in [1, 1, 0, 0] {
        controller.clients.send_replace(clients);
        clock.advance(Duration::from_secs(1));
        shared.lease.renew(shared.lease.current_time());
        assert_eq!((&mut stopping).now_or_never(), None);
        assert_eq!(controller.leases.lock().unwrap().pop(), Some(Duration::from_secs(18)), "{clients} clients");
    }
}
