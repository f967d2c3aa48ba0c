//! An agent's session with the leader's dispatcher: registration, heartbeats, incoming assignments and outgoing status
//! reports. It ends when any of these fails; the agent then opens a new one.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::{
    AppliedRequest, AssignmentsRequest, GetRootCaRequest, HeartbeatRequest, SessionMessage, SessionRequest,
    TaskStatusUpdate, TellUsageRequest, UpdateTaskStatusRequest,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::usage_sample_intervals;
use skep_cluster_model::version::{self, LEVEL};
use skep_cluster_model::{NodeCondition, NodeDescription, Task, TaskId, TaskReport};
use skep_cluster_transport::ConnectionKind;
use skep_common::ErrorKind;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::meter::UsageSampler;
use super::network::DataPlaneStatus;
use super::reporter::Reporter;
use super::task::Shared;
use super::worker::{LocalTasks, Worker};
use super::{AgentConfig, ManagerLink, publisher};

/// The message size limit. The network tables of a large swarm come in one message. So do all routes and certificates, because a proxy must
/// never serve only some routes.
const MESSAGE_MAX: usize = 1 << 30;
/// How often the host is polled for changes to the node description.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(20);
/// Mean interval between checks for a better manager to relay the session. Jittered, so that nodes do not all check at
/// once.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(300);
/// How long to wait for the leader's response, in milliseconds before the time scale is applied.
const RESPONSE_TIMEOUT_MS: u64 = 5000;
/// Timeout for a status report to be committed, in milliseconds before scaling. A busy leader responds late, and new
/// sessions would add to its load; a dead leader is detected earlier by the heartbeats.
const COMMIT_TIMEOUT_MS: u64 = 30_000;
/// How long a restarting agent waits for the leader to respond to its last heartbeat, which announces the restart. In milliseconds, before
/// the configured time scale is applied.
const LAST_HEARTBEAT_TIMEOUT_MS: u64 = 300;
/// The minimum heartbeat interval, even if the managers request a shorter one.
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// The interval between status reports while tasks are starting. When the last task has finished starting, the report is sent at once.
const REPORT_PAUSE: Duration = Duration::from_millis(50);
/// Longest time a heartbeat waits for the network report that it carries.
const NETWORK_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of task statuses in one report call.
const REPORT_MAX: usize = 200;

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    /// No manager is reachable.
    #[error(transparent)]
    Connect(#[from] super::ConnectError),
    /// A manager rejected the request, or the connection broke.
    #[error("{}", skep_cluster_transport::describe_status(.0))]
    Refused(Box<Status>),
    /// The managers run a release that this one does not work with.
    #[error(transparent)]
    TooOld(skep_cluster_model::error::Error),
    /// A manager did not respond.
    #[error("the manager did not answer {0} in time")]
    Timeout(&'static str),
    /// The manager ended the session's stream.
    #[error("the manager ended the session")]
    Ended,
    /// Incremental assignment updates were lost.
    #[error(transparent)]
    OutOfSequence(#[from] super::assigned::OutOfSequence),
    /// The node description differs from the registered one: register again.
    #[error("the node's description has changed")]
    Described,
    /// Another manager should relay the session.
    #[error("another manager serves this node now")]
    Moves,
}

impl SessionError {
    /// Whether the node is denied access, as after its removal. An election does not fix that.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Refused(status) if skep_cluster_model::error::error_kind_of_status(status) == ErrorKind::Forbidden)
    }
}

impl From<Status> for SessionError {
    fn from(status: Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

async fn call_with_timeout<T>(
    config: &AgentConfig,
    operation: &'static str,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, SessionError> {
    call_with_timeout_ms(RESPONSE_TIMEOUT_MS, config, operation, call).await
}

async fn call_with_timeout_ms<T>(
    limit_ms: u64,
    config: &AgentConfig,
    operation: &'static str,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, SessionError> {
    let call = skep_cluster_model::liveness::waiting("a response of the leader", call);
    match config.env.clock.timeout(config.timing.scaled_millis(limit_ms), call).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(SessionError::Timeout(operation)),
    }
}

/// Runs one session with the leader, and returns why it ended. `on_registered` is called once the leader has registered the node.
pub(super) async fn run_leader_session(
    config: &AgentConfig,
    worker: &mut Worker,
    on_registered: impl FnOnce(),
) -> SessionError {
    match register_and_run_session(config, worker, on_registered).await {
        Ok(never) => match never {},
        Err(error) => error,
    }
}

async fn register_and_run_session(
    config: &AgentConfig,
    worker: &mut Worker,
    on_registered: impl FnOnce(),
) -> Result<Infallible, SessionError> {
    let channel = config.managers.channel(ConnectionKind::Calls).await?;
    check_managers(config, channel.clone()).await?;
    let mut client = DispatcherClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    // A node registers even if it cannot describe itself.
    let description =
        skep_cluster_model::liveness::step("the node's description", config.executor.describe(&config.data_path_addr))
            .await
            .ok();
    let mut authority_changes = config.authority.subscribe();
    let current_authority = authority_changes.borrow_and_update().clone();
    let (condition, unready_reason) = check_readiness(config, worker.shared());
    let request = SessionRequest {
        description: description.clone().map(|host| NodeDescription { level: LEVEL, ..host }),
        authority: Some(current_authority).filter(|current_authority| !current_authority.trusted.is_empty()),
        session_id: String::new(),
        data_path_addr: config.data_path_addr.clone(),
        acknowledges: true,
        unready_reason,
        condition: Some(condition.into()),
    };
    let mut session = call_with_timeout(config, "the registration", client.session(Request::new(request))).await?;
    let first_message =
        config.env.clock.timeout(config.timing.scaled_millis(RESPONSE_TIMEOUT_MS), session.message()).await;
    let first_message =
        first_message.map_err(|_| SessionError::Timeout("the registration"))??.ok_or(SessionError::Ended)?;
    let session_id = first_message.session_id.clone();
    tracing::info!(session.id = session_id, "registered with the leader");
    worker.apply_session_message(&first_message);
    config.session.send_replace(Some(first_message));
    on_registered();
    let shared_state = worker.shared().clone();
    shared_state.reporter.mark_all_unacknowledged();
    let request = AssignmentsRequest { session_id: session_id.clone() };
    let mut assignments = call_with_timeout(config, "the request for assignments", client.assignments(request)).await?;
    let sampler = UsageSampler::new(config.executor.clone(), worker.local_tasks().clone(), config.env.clock.clone());
    let heartbeat_loop = send_heartbeats(
        config,
        client.clone(),
        session_id.clone(),
        sampler,
        (&shared_state, worker.local_tasks().clone()),
    );
    let usage_reporting = report_usage(config, client.clone(), &session_id, worker.local_tasks().clone());
    let status_loop = report_statuses(config, client.clone(), session_id.clone(), &shared_state.reporter);
    let ack_loop = acknowledge_applied_assignments(config, client.clone(), &session_id, shared_state.carried.clone());
    let description_change = wait_for_description_change(config, description);
    let (open_tunnels, output_channel) =
        (watch::Sender::new(()), config.managers.channel(ConnectionKind::Output).await?);
    let log_publisher =
        publisher::serve_log_subscriptions(config, output_channel, worker.local_tasks().clone(), open_tunnels.clone());
    let better_manager = wait_for_better_manager(&*config.managers, &config.env, &session_id, &open_tunnels);
    tokio::pin!(
        heartbeat_loop,
        usage_reporting,
        status_loop,
        ack_loop,
        description_change,
        log_publisher,
        better_manager
    );
    loop {
        tokio::select! {
            error = &mut heartbeat_loop => return Err(error),
            never = &mut usage_reporting => match never {},
            error = &mut status_loop => return Err(error),
            error = &mut ack_loop => return Err(error),
            error = &mut description_change => return Err(error),
            error = &mut better_manager => return Err(error),
            // Cancel safe: it only waits. The sender is in `config`.
            _ = authority_changes.changed() => return Err(SessionError::Described),
            () = &mut log_publisher => return Err(SessionError::Ended),
            message = next_message(&mut session) => {
                let message = message?;
                worker.apply_session_message(&message);
                config.session.send_replace(Some(message));
            }
            message = next_message(&mut assignments) => worker.apply_assignment_batch(&session_id, message?.message.into())?,
        }
    }
}

/// Refuses managers that are too old. This comes before the registration, because they would assign tasks to a registered node.
async fn check_managers(config: &AgentConfig, channel: Channel) -> Result<(), SessionError> {
    let mut client = CaClient::new(channel.clone());
    let response =
        call_with_timeout(config, "the check of its release", client.get_root_ca(GetRootCaRequest {})).await?;
    // The rest of the check may wait for a leader. If there is none, the registration fails and says why.
    let limit = config.timing.scaled_millis(RESPONSE_TIMEOUT_MS);
    let check =
        skep_cluster_model::liveness::waiting("a response of the leader", version::check_managers(&response, channel));
    config.env.clock.timeout(limit, check).await.unwrap_or(Ok(())).map_err(SessionError::TooOld)
}

/// Cancel-safe: polling a stream consumes a message only when it returns that message.
async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T, SessionError> {
    stream.message().await?.ok_or(SessionError::Ended)
}

/// Why the node can start no task, with a text that is empty if it can.
fn check_readiness(config: &AgentConfig, shared_state: &Shared) -> (NodeCondition, String) {
    let now = config.env.clock.instant();
    config.health.set_disk_error(shared_state.disk.check_health(now, config.timing));
    config.health.condition(now)
}

async fn send_heartbeats(
    config: &AgentConfig,
    mut client: DispatcherClient<Channel>,
    session_id: String,
    mut sampler: UsageSampler,
    (shared_state, local_tasks): (&Shared, LocalTasks),
) -> SessionError {
    let clock = config.env.clock.as_ref();
    let mut measured_tasks = Vec::new();
    loop {
        let task_usage =
            skep_cluster_model::liveness::step("the tasks' resource usage", sampler.sample_task_usage(&measured_tasks))
                .await;
        let read_network_report = config.env.clock.timeout(NETWORK_REPORT_TIMEOUT, config.executor.network_report());
        let network_report = read_network_report.await.ok();
        let (session_id, busy_quarters) = (session_id.clone(), config.executor.busy_quarters());
        let (condition, unready_reason) = check_readiness(config, shared_state);
        let restart_pending = config.executor.upgrader().is_some_and(|upgrader| upgrader.is_restart_pending());
        let request = HeartbeatRequest {
            session_id,
            returns: false,
            network_report,
            usage: task_usage,
            busy_quarters,
            unready_reason,
            condition: Some(condition.into()),
            restart_pending,
            health: Some(config.health.report(&config.env)),
            findings: config.health.findings(),
            shuts_down: false,
        };
        let sent_at = shared_state.lease.current_time();
        match call_with_timeout(config, "a heartbeat", client.heartbeat(request)).await {
            Ok(heartbeat_response) => {
                measured_tasks = heartbeat_response.measured_tasks;
                let until_ns = shared_state.lease.renew(sent_at);
                if local_tasks.has_single_instance_task() {
                    shared_state.disk.store_lease_expiry(until_ns);
                }
                let mut heartbeat_period =
                    Duration::from_nanos(heartbeat_response.period_ns.unsigned_abs()).max(HEARTBEAT_MIN);
                while !heartbeat_period.is_zero() {
                    let heartbeat_delay = heartbeat_period.min(shared_state.lease.renewal_interval());
                    let network_changed = clock.timeout(heartbeat_delay, config.executor.network_news()).await.is_ok();
                    // Send the next heartbeat now if the network changed or this node has a `--single` task, which may have been assigned
                    // during the wait. Such a task is stopped unless heartbeats renew its lease in time.
                    heartbeat_period = if network_changed || local_tasks.has_single_instance_task() {
                        Duration::ZERO
                    } else {
                        heartbeat_period - heartbeat_delay
                    };
                }
            }
            Err(error) => return error,
        }
    }
}

/// Reports the resource usage of local tasks to the leader while a client watches it. A failure does not end the
/// session: the client sees that the data is missing.
async fn report_usage(
    config: &AgentConfig,
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    local_tasks: LocalTasks,
) -> Infallible {
    let is_watched =
        |message: &Option<SessionMessage>| message.as_ref().is_some_and(|message| message.is_usage_watched);
    let (mut session, clock) = (config.session.subscribe(), &config.env.clock);
    loop {
        // Cannot fail: `config` holds the sender.
        let _ = session.wait_for(is_watched).await;
        let mut sampler = UsageSampler::new(config.executor.clone(), local_tasks.clone(), clock.clone());
        for sample_interval in usage_sample_intervals() {
            if !is_watched(&session.borrow()) {
                break;
            }
            let tasks: Vec<String> = local_tasks.all_assigned_tasks().iter().map(|task| task.id.to_string()).collect();
            let request =
                TellUsageRequest { session_id: session_id.to_owned(), usage: sampler.sample_task_usage(&tasks).await };
            if let Err(error) = call_with_timeout(config, "a usage report", client.tell_usage(request)).await {
                tracing::debug!(%error, "cannot report task resource usage");
            }
            clock.sleep(sample_interval).await;
        }
    }
}

/// Tells the leader why this agent stops. If only the agent restarts, as for an upgrade, the node keeps its tasks. If the host shuts down,
/// they leave the load balancers and finish their connections first.
pub(super) async fn announce_stop(config: &AgentConfig, worker: &Worker, shuts_down: bool) {
    let Some(session_id) = config.session.borrow().as_ref().map(|session| session.session_id.clone()) else { return };
    let send_announcement = async {
        let mut client = DispatcherClient::new(config.managers.channel(ConnectionKind::Calls).await?);
        let (condition, unready_reason) = config.health.condition(config.env.clock.instant());
        let last_heartbeat = HeartbeatRequest {
            session_id,
            returns: true,
            shuts_down,
            unready_reason,
            condition: Some(condition.into()),
            ..HeartbeatRequest::default()
        };
        client.heartbeat(last_heartbeat).await.map_err(SessionError::from)
    };
    // If the leader misses the restart announcement, it waits only if it can tell that this host is up.
    let limit =
        if shuts_down { config.timing.drain_timeout() } else { config.timing.scaled_millis(LAST_HEARTBEAT_TIMEOUT_MS) };
    let is_acknowledged = matches!(config.env.clock.timeout(limit, send_announcement).await, Ok(Ok(_)));
    if shuts_down && is_acknowledged {
        let drain = async |task: Arc<Task>| {
            let limit = Duration::from_nanos(task.spec.connection_drain_timeout_ns().unsigned_abs()).min(limit);
            worker
                .shared()
                .drains
                .wait_for_connections_to_close(config.executor.controller(&task).as_ref(), limit)
                .await;
        };
        config.env.clock.sleep(config.drain).await;
        futures::future::join_all(worker.local_tasks().all_assigned_tasks().into_iter().map(drain)).await;
    }
}

async fn report_statuses(
    config: &AgentConfig,
    mut client: DispatcherClient<Channel>,
    session_id: String,
    reporter: &Reporter,
) -> SessionError {
    let clock = &config.env.clock;
    loop {
        let pending_statuses = reporter.unacknowledged_statuses();
        if pending_statuses.is_empty() {
            reporter.arrived.notified().await;
            continue;
        }
        let next_report_at = clock.instant() + REPORT_PAUSE;
        for reports in pending_statuses.chunks(REPORT_MAX) {
            let updates = reports.iter().map(to_status_update).collect();
            let request = UpdateTaskStatusRequest { session_id: session_id.clone(), updates };
            match call_with_timeout_ms(COMMIT_TIMEOUT_MS, config, "a report", client.update_task_status(request)).await
            {
                Ok(_) => reporter.mark_acknowledged(reports),
                Err(error) => return error,
            }
        }
        let _ = clock
            .timeout(next_report_at.saturating_duration_since(clock.instant()), reporter.wait_until_none_starting())
            .await;
    }
}

/// Acknowledges to the leader which assignment set the node's networks have applied: other nodes wait for it.
async fn acknowledge_applied_assignments(
    config: &AgentConfig,
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    mut data_plane: watch::Receiver<DataPlaneStatus>,
) -> SessionError {
    let mut acknowledged_set = None;
    loop {
        let applied_set = data_plane.borrow_and_update().applied.clone();
        if let Some(assignment_set) = applied_set.filter(|assignment_set| {
            assignment_set.session_id == session_id && acknowledged_set.as_ref() != Some(&assignment_set.name)
        }) {
            let request = AppliedRequest { session_id: session_id.to_owned(), set: assignment_set.name.clone() };
            match call_with_timeout(config, "an acknowledgement of assignments", client.applied(request)).await {
                Ok(_) => acknowledged_set = Some(assignment_set.name),
                Err(error) => return error,
            }
        }
        if data_plane.changed().await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

fn to_status_update((id, report): &(TaskId, TaskReport)) -> TaskStatusUpdate {
    let TaskReport { status, cause, blob_versions, applied_limits } = report.clone();
    let (reason, volume) = cause.map(|cause| (cause.reason.name().to_owned(), cause.volume)).unwrap_or_default();
    TaskStatusUpdate {
        task_id: id.to_string(),
        status: Some(status.into()),
        reason,
        volume,
        blob_versions,
        applied_limits,
    }
}

/// Waits until the agent should move its session with the leader to a preferable manager. It does not return while a tunnel to a container
/// is open, because switching managers would disconnect the attached clients.
async fn wait_for_better_manager(
    managers: &dyn ManagerLink,
    AgentEnv { clock, random: rng, .. }: &AgentEnv,
    session_id: &str,
    open_tunnels: &watch::Sender<()>,
) -> SessionError {
    loop {
        clock.sleep(REBALANCE_INTERVAL.mul_f64(rng.within(0.5..1.5))).await;
        if open_tunnels.receiver_count() == 0 && managers.has_better(session_id).await {
            return SessionError::Moves;
        }
    }
}

async fn wait_for_description_change(
    config: &AgentConfig,
    registered_description: Option<NodeDescription>,
) -> SessionError {
    loop {
        config.env.clock.sleep(DESCRIBE_INTERVAL).await;
        match skep_cluster_model::liveness::step(
            "the node's description",
            config.executor.describe(&config.data_path_addr),
        )
        .await
        {
            Ok(current_description) if Some(&current_description) != registered_description.as_ref() => {
                return SessionError::Described;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot read this node's description (host name, platform, resources)")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use async_trait::async_trait;
    use futures::FutureExt;
    use skep_cluster_model::env::{ManualClock, SystemRng};

    use super::*;
    use crate::ConnectError;

    /// Always offers a better manager.
    struct Better;

    #[async_trait]
    impl ManagerLink for Better {
        async fn channel(&self, _: ConnectionKind) -> Result<Channel, ConnectError> {
            Err(ConnectError("nobody is there".into()))
        }

        fn failed(&self) {}

        async fn has_better(&self, _: &str) -> bool {
            true
        }
    }

    #[test]
    fn session_error_is_forbidden_for_removed_node_but_not_demoted_manager() {
        assert!(SessionError::from(Status::permission_denied("removed")).is_forbidden());
        let demoted = skep_cluster_model::error::status_with_kind(
            tonic::Code::PermissionDenied,
            ErrorKind::NotAManager,
            "demoted",
        );
        assert!(!SessionError::from(demoted).is_forbidden());
    }

    #[test]
    fn agent_defers_switching_managers_until_container_tunnels_are_closed() {
        let (clock, tunnels) = (ManualClock::starting_at(0), watch::Sender::new(()));
        let env = AgentEnv::simulated(Arc::new(clock.clone()), Arc::new(SystemRng));
        let mut moving = Box::pin(wait_for_better_manager(&Better, &env, "session", &tunnels));
        assert!((&mut moving).now_or_never().is_none());
        let open = tunnels.subscribe();
        clock.advance(REBALANCE_INTERVAL * 2);
        assert!((&mut moving).now_or_never().is_none(), "somebody would be thrown out");
        drop(open);
        clock.advance(REBALANCE_INTERVAL * 2);
        assert!(matches!(moving.now_or_never(), Some(SessionError::Moves)));
    }
}
