//! The nodes' sessions with this leader, and failure detection by heartbeat timeout.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_model::NodeId;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::ConnectionLiveness;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::drains::ApplyProgress;
use super::tables::AffectedNodes;

/// The number of missed heartbeat periods after which a node is DOWN.
pub(super) const MISSED_HEARTBEATS_MAX: u32 = 3;
/// The number of heartbeat periods that may be missed after a leader change.
const MISSED_BY_NEW_LEADER: u32 = 6;
/// Up to half of all nodes, and always at least one, may be marked down at once. If more are silent, this manager's own network may be at
/// fault. Nodes are then marked down only after a new leader's grace period, and at most `1 / MASS_FAILURE_STEPS` of them at a time.
const MASS_FAILURE_STEPS: usize = 10;
/// Up to this many silent nodes count as failed even if they are most of a small swarm, given evidence that this manager's own network
/// works.
const SMALL_FAILURE_MAX: usize = 4;
/// A gap this long between one-second ticks means that this process or its host was suspended.
const STALL_THRESHOLD: Duration = Duration::from_secs(4);
/// After a gap this long between ticks, reconnecting nodes may have been unable to register.
const LATE_TICK_THRESHOLD: Duration = Duration::from_millis(1250);
/// The maximum number of registrations by one node within [`RATE_WINDOW`].
const REGISTRATIONS_MAX: usize = 3;
const RATE_WINDOW: Duration = Duration::from_secs(8);

/// A node's session.
#[derive(Debug, Clone)]
pub(super) struct Session {
    /// The session ID that the node sends in its calls.
    pub id: String,
    /// Ends the session's streams when cancelled.
    pub ended: CancellationToken,
    /// Notifies the session's streams of updates for the node.
    pub updates: watch::Sender<()>,
    /// The node's progress in applying the assignments sent to it.
    pub progress: watch::Sender<ApplyProgress>,
    /// The store's schema version when the node registered. If the schema is upgraded, the node must register again so that previously
    /// dropped fields are stored.
    pub level: u32,
}

impl Session {
    /// The tracing span for the session's streams, which outlive their requests.
    pub(super) fn span(&self, node: &NodeId) -> tracing::Span {
        tracing::info_span!("session", node.id = %node, session.id = self.id)
    }
}

/// When a node was last heard from, and the heartbeat period that it was given.
#[derive(Debug, Clone, Copy)]
struct LastHeartbeat {
    at: Instant,
    /// The heartbeat period.
    period: Duration,
    /// How many heartbeats may be missed.
    missed: u32,
}

impl LastHeartbeat {
    /// Until when the node is believed to be alive.
    fn expiry_time(self) -> Instant {
        self.at + self.period * self.missed
    }

    /// When the node's heartbeat expires if many nodes have stopped sending heartbeats at once.
    fn mass_failure_deadline(self) -> Instant {
        self.at + self.period * MISSED_BY_NEW_LEADER
    }

    /// Whether the next heartbeat is overdue.
    fn is_late(self, now: Instant) -> bool {
        now > self.at + self.period * 3 / 2
    }
}

#[derive(Debug, Default)]
struct Entry {
    session: Option<Session>,
    /// The node's last heartbeat. `None` if no heartbeat is expected.
    sign: Option<LastHeartbeat>,
    /// After the node's connection broke, the time until which it is presumed alive.
    lost: Option<Instant>,
    /// Liveness of the connection on which the node registered. If the node closed it, the agent has exited but its host was still
    /// reachable, which distinguishes this from a network failure.
    line: ConnectionLiveness,
    /// The source address of the node's registration. It is written to the store later, if at all.
    from: Option<IpAddr>,
    /// Since when the node has been timed out without being marked down, because too many other nodes are silent.
    doubted: Option<Instant>,
    /// When the node was declared down, while that still counts as recent.
    declared_down_at: Option<Instant>,
    /// Whether the node's agent announced a restart.
    returns: bool,
    registrations: VecDeque<Instant>,
    /// The version of the cluster object when the times in `registrations` were recorded. The node's registration rate limit is reset when
    /// that version changes.
    cluster_version: u64,
}

impl Entry {
    /// Whether the node has a session, is expected to register, or was just declared down.
    fn is_tracked(&self) -> bool {
        self.session.is_some() || self.sign.is_some() || self.declared_down_at.is_some()
    }

    /// Until when the node is presumed alive; `None` if it is not presumed alive, or no heartbeat is expected.
    fn deadline(&self) -> Option<Instant> {
        [self.sign.map(LastHeartbeat::expiry_time), self.lost].into_iter().flatten().min()
    }

    /// Whether the node is silent: disconnected, declared down, late with a heartbeat, or idle for more than `idle_timeout`, which is the
    /// longest that a working connection stays idle.
    fn has_missed_heartbeats(&self, now: Instant, idle_timeout: Duration) -> bool {
        let last_seen = || self.line.last_activity().filter(|_| self.session.is_some());
        let is_connection_idle =
            || last_seen().is_some_and(|last_activity| now.saturating_duration_since(last_activity) > idle_timeout);
        self.lost.is_some()
            || self.declared_down_at.is_some()
            || self.sign.is_some_and(|heartbeat| heartbeat.is_late(now))
            || is_connection_idle()
    }

    fn record_heartbeat(&mut self, now: Instant, period: Duration) {
        self.sign = Some(LastHeartbeat { at: now, period, missed: MISSED_HEARTBEATS_MAX });
        (self.lost, self.doubted, self.declared_down_at) = (None, None, None);
    }

    fn restart_timeout(&mut self, now: Instant, period: Duration) {
        self.sign = Some(LastHeartbeat { at: now, period, missed: MISSED_HEARTBEATS_MAX });
        (self.lost, self.doubted) = (None, None);
    }

    fn mark_down(&mut self, now: Instant) {
        (self.sign, self.lost, self.doubted, self.declared_down_at) = (None, None, None, Some(now));
        if let Some(session) = self.session.take() {
            session.ended.cancel();
        }
    }
}

/// Counts of the nodes that have stopped sending heartbeats.
#[derive(Debug, Clone, Copy)]
struct SilentNodeCounts {
    /// The total number of tracked nodes.
    tracked: usize,
    silent: usize,
    /// The number of nodes that stopped sending heartbeats without closing their connection to the leader.
    vanished: usize,
    /// There are enough other managers that, if this one were partitioned, they would elect another leader and it could
    /// commit nothing.
    managers_respond: bool,
}

impl SilentNodeCounts {
    /// Whether the nodes have failed, as opposed to this manager's own network.
    fn indicates_node_failure(self) -> bool {
        let half_of_nodes = (self.tracked / 2).max(1);
        self.silent <= half_of_nodes
            || self.silent <= SMALL_FAILURE_MAX && (self.vanished <= half_of_nodes || self.managers_respond)
    }
}

/// The nodes whose heartbeats have timed out.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ExpiredNodes {
    /// Nodes declared down, whose sessions are ended.
    pub declared_down: Vec<NodeId>,
    /// Nodes that timed out but are not marked down, because so many are silent that this manager may be the one that is cut off. Each is
    /// listed once.
    pub doubted: Vec<NodeId>,
    /// The next heartbeat deadline.
    pub next: Option<Instant>,
}

/// The sessions of all nodes with this leader.
#[derive(Debug)]
pub(super) struct Sessions {
    env: AgentEnv,
    timing: Timing,
    nodes: Mutex<BTreeMap<NodeId, Entry>>,
    turned: Mutex<Instant>,
}

fn invalid_session_error() -> Status {
    Status::failed_precondition("invalid session: register again")
}

impl Sessions {
    /// Creates an empty session table.
    pub(super) fn new(env: AgentEnv, timing: Timing) -> Self {
        let last_tick = Mutex::new(env.clock.instant());
        Self { env, timing, nodes: Mutex::default(), turned: last_tick }
    }

    fn now(&self) -> Instant {
        self.env.clock.instant()
    }

    /// The longest that a working connection stays idle: each end sends a keepalive after half this time.
    fn idle_timeout(&self) -> Duration {
        self.timing.keepalive_interval() * 2
    }

    fn with_entries<T>(&self, work: impl FnOnce(&mut BTreeMap<NodeId, Entry>) -> T) -> T {
        work(&mut self.nodes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Creates a session for the node, ending its previous one.
    ///
    /// # Errors
    /// If the node registers too often.
    pub(super) fn register_node_session(
        &self,
        node: &NodeId,
        stop_token: &CancellationToken,
        heartbeat_period: Duration,
        progress: ApplyProgress,
        schema_level: u32,
        connection_liveness: ConnectionLiveness,
    ) -> Result<Session, Status> {
        let now = self.now();
        self.with_entries(|nodes| {
            let entry = nodes.entry(node.clone()).or_default();
            (entry.lost, entry.returns) = (None, false);
            while entry
                .registrations
                .front()
                .is_some_and(|registered_at| now.duration_since(*registered_at) > RATE_WINDOW)
            {
                entry.registrations.pop_front();
            }
            if entry.registrations.len() >= REGISTRATIONS_MAX {
                return Err(Status::resource_exhausted(
                    "too many registrations: wait a few seconds; if this goes on, look for a copy of this machine",
                ));
            }
            entry.registrations.push_back(now);
            if let Some(previous_session) = entry.session.take() {
                previous_session.ended.cancel();
            }
            let session = Session {
                id: self.env.random.id(),
                ended: stop_token.child_token(),
                updates: watch::Sender::new(()),
                progress: watch::Sender::new(progress),
                level: schema_level,
            };
            entry.session = Some(session.clone());
            entry.line = connection_liveness;
            entry.record_heartbeat(now, heartbeat_period);
            Ok(session)
        })
    }

    /// Resets the node's registration rate limit when the cluster object's version changes: each step of a root
    /// rotation makes the node register again, and waits for that.
    pub(super) fn reset_rate_limit_on_change(&self, node: &NodeId, cluster_version: u64) {
        self.with_entries(|nodes| {
            let entry = nodes.entry(node.clone()).or_default();
            if std::mem::replace(&mut entry.cluster_version, cluster_version) != cluster_version {
                entry.registrations.clear();
            }
        });
    }

    /// The node's session, if `session_id` names it.
    ///
    /// # Errors
    /// If `session_id` is not the node's session: the node has to register again.
    pub(super) fn get(&self, node: &NodeId, session_id: &str) -> Result<Session, Status> {
        self.with_entries(|nodes| nodes.get(node).and_then(|e| e.session.clone()))
            .filter(|active_session| active_session.id == session_id)
            .ok_or_else(invalid_session_error)
    }

    /// The node's session, if it is in one.
    pub(super) fn session_of(&self, node: &NodeId) -> Option<Session> {
        self.with_entries(|nodes| nodes.get(node).and_then(|entry| entry.session.clone()))
    }

    /// Records a heartbeat, which may announce that the agent is restarting. Returns the node's session.
    ///
    /// # Errors
    /// If `session` is not the ID of the node's session: the node has to register again.
    pub(super) fn record_node_heartbeat(
        &self,
        node: &NodeId,
        session: &str,
        is_restarting: bool,
        heartbeat_period: Duration,
    ) -> Result<Session, Status> {
        self.with_entries(|nodes| {
            let entry = nodes.get_mut(node).ok_or_else(invalid_session_error)?;
            let session = entry.session.clone().filter(|s| s.id == session).ok_or_else(invalid_session_error)?;
            entry.record_heartbeat(self.now(), heartbeat_period);
            entry.returns = is_restarting;
            Ok(session)
        })
    }

    /// Records that the node's connection broke or was closed by the node. It must register again within `timeout`.
    pub(super) fn mark_disconnected(&self, node: &NodeId, session: &str, timeout: Duration) {
        let reconnect_deadline = self.now() + timeout;
        self.with_entries(|nodes| {
            if let Some(entry) = nodes.get_mut(node)
                && entry.session.as_ref().is_some_and(|s| s.id == session)
                && !entry.returns
            {
                entry.lost = Some(reconnect_deadline);
            }
        });
    }

    /// Gives a disconnected node as long as after an announced restart. Its host is up, so its tasks still run.
    pub(super) fn await_agent_restart(&self, node: &NodeId, period: Duration) {
        let now = self.now();
        self.with_entries(|nodes| {
            if let Some(entry) = nodes.get_mut(node).filter(|entry| entry.lost.is_some()) {
                entry.restart_timeout(now, period);
                // The node still counts as disconnected, so it may return from another address.
                entry.lost = entry.deadline();
            }
        });
    }

    /// Gives nodes a grace period to register with a new leader.
    pub(super) fn await_node_registration<'a>(&self, ids: impl Iterator<Item = &'a NodeId>, period: Duration) {
        let last_heartbeat = Some(LastHeartbeat { at: self.now(), period, missed: MISSED_BY_NEW_LEADER });
        self.with_entries(|nodes| {
            for node_id in ids {
                let entry = nodes.entry(node_id.clone()).or_default();
                if entry.session.is_none() {
                    entry.sign = last_heartbeat;
                }
            }
        });
    }

    /// Makes a node time out immediately if this leader is still waiting for it to register. Does nothing if the node has a session.
    pub(super) fn expire_unregistered_node(&self, node: &NodeId) {
        let now = self.now();
        self.with_entries(|nodes| {
            if let Some(node_entry) =
                nodes.get_mut(node).filter(|node_entry| node_entry.session.is_none() && node_entry.sign.is_some())
            {
                node_entry.lost = Some(now);
            }
        });
    }

    /// Extends the nodes' timeouts after a stall of this process. It must be called every second; a longer gap between calls means that
    /// this process stalled, not the nodes.
    pub(super) fn compensate_for_process_stall(&self) {
        let now = self.now();
        let last_tick = std::mem::replace(&mut *self.turned.lock().unwrap_or_else(PoisonError::into_inner), now);
        let tick_gap = now.saturating_duration_since(last_tick);
        if tick_gap > LATE_TICK_THRESHOLD {
            let reconnect_deadline = now + self.timing.node_reconnect_timeout();
            let extend_reconnect_deadline = |entry: &mut Entry| {
                entry.lost.iter_mut().for_each(|node_deadline| *node_deadline = reconnect_deadline.max(*node_deadline))
            };
            self.with_entries(|nodes| nodes.values_mut().for_each(extend_reconnect_deadline));
        }
        if tick_gap > STALL_THRESHOLD {
            let reset_heartbeat = |entry: &mut Entry| entry.sign.iter_mut().for_each(|heartbeat| heartbeat.at = now);
            self.with_entries(|nodes| nodes.values_mut().for_each(reset_heartbeat));
        }
    }

    /// Declares nodes down whose heartbeats have timed out, but delays this if so many are silent that the leader itself may be
    /// partitioned. `period` is the current heartbeat period. `managers_respond` means that committing the result requires other managers,
    /// so a partitioned leader could not commit it.
    pub(super) fn expire_timed_out_nodes(&self, period: Duration, managers_respond: bool) -> ExpiredNodes {
        self.compensate_for_process_stall();
        let (now, idle_limit) = (self.now(), self.idle_timeout());
        self.with_entries(|nodes| {
            for node_entry in nodes.values_mut() {
                node_entry.declared_down_at =
                    node_entry.declared_down_at.filter(|at| now.duration_since(*at) < period * MISSED_HEARTBEATS_MAX);
            }
            let count_nodes =
                |predicate: &dyn Fn(&Entry) -> bool| nodes.values().filter(|node_entry| predicate(node_entry)).count();
            let tracked_count = count_nodes(&Entry::is_tracked);
            let silent_count = count_nodes(&|node_entry| node_entry.has_missed_heartbeats(now, idle_limit));
            let vanished_count = count_nodes(&|node_entry| {
                node_entry.has_missed_heartbeats(now, idle_limit) && !node_entry.line.is_closed_by_peer()
            });
            let is_node_failure = SilentNodeCounts {
                tracked: tracked_count,
                silent: silent_count,
                vanished: vanished_count,
                managers_respond,
            }
            .indicates_node_failure();
            // If only a few nodes are silent, wait no longer than Docker does. Rescheduling their tasks costs less than losing the requests
            // sent to them.
            let are_few_silent = silent_count <= SMALL_FAILURE_MAX;
            let mut mark_down_budget = match count_nodes(&|node_entry| node_entry.declared_down_at.is_some()) {
                _ if is_node_failure || are_few_silent => usize::MAX,
                0 => (nodes.len() / MASS_FAILURE_STEPS).max(1),
                _ => 0,
            };
            if is_node_failure {
                // Forget untracked nodes only when no mass failure is in progress. A mass failure marks nodes down in batches, and the
                // batch size must remain a fraction of the node count from when the failure started.
                nodes.retain(|_, node_entry| node_entry.is_tracked());
            }
            let latest_registration =
                nodes.values().filter_map(|node_entry| node_entry.registrations.back().copied()).max();
            let mut expired_nodes = ExpiredNodes::default();
            for (id, node_entry) in nodes.iter_mut() {
                let Some(at) = node_entry.deadline() else { continue };
                let deadline = node_entry.sign.map(|heartbeat| {
                    if are_few_silent { heartbeat.expiry_time() } else { heartbeat.mass_failure_deadline() }
                });
                let grace_period_expired = deadline.is_none_or(|deadline| deadline <= now);
                expired_nodes.next =
                    [expired_nodes.next, deadline.filter(|at| are_few_silent && *at > now)].into_iter().flatten().min();
                if at > now {
                    expired_nodes.next = [expired_nodes.next, Some(at)].into_iter().flatten().min();
                } else if is_node_failure
                    && node_entry.doubted.is_some_and(|suspected_since| latest_registration > Some(suspected_since))
                {
                    // Restart this node's heartbeat timeout instead of marking it down. Another node has reconnected since this one timed
                    // out, so this one may be about to reconnect too.
                    node_entry.restart_timeout(now, period);
                    expired_nodes.next = [expired_nodes.next, node_entry.deadline()].into_iter().flatten().min();
                } else if mark_down_budget > 0 && (is_node_failure || grace_period_expired) {
                    mark_down_budget -= 1;
                    node_entry.mark_down(now);
                    expired_nodes.declared_down.push(id.clone());
                } else if node_entry.doubted.is_none() {
                    node_entry.doubted = Some(now);
                    expired_nodes.doubted.push(id.clone());
                }
            }
            expired_nodes
        })
    }

    /// Notifies the affected nodes' sessions of updates.
    pub(super) fn notify_affected_sessions(&self, affected_nodes: &AffectedNodes) {
        let wake_session = |entry: &Entry| entry.session.iter().for_each(|session| session.updates.send_replace(()));
        self.with_entries(|nodes| match affected_nodes {
            AffectedNodes::All => nodes.values().for_each(wake_session),
            AffectedNodes::Nodes(ids) => ids.iter().filter_map(|id| nodes.get(id)).for_each(wake_session),
        });
    }

    /// Forgets a node that was removed.
    pub(super) fn remove_node_session(&self, node: &NodeId) {
        self.with_entries(|nodes| {
            if let Some(Entry { session: Some(session), .. }) = nodes.remove(node) {
                session.ended.cancel();
            }
        });
    }

    /// Whether the node has timed out but is not marked down yet.
    pub(super) fn is_node_suspected_down(&self, node: &NodeId) -> bool {
        self.with_entries(|nodes| nodes.get(node).is_some_and(|entry| entry.doubted.is_some()))
    }

    /// Whether the node was heard from recently, or is within its grace period after a leader change.
    pub(super) fn is_node_alive(&self, node: &NodeId) -> bool {
        let (now, idle_limit) = (self.now(), self.idle_timeout());
        self.with_entries(|nodes| {
            nodes.get(node).is_some_and(|entry| entry.sign.is_some() && !entry.has_missed_heartbeats(now, idle_limit))
        })
    }

    /// Records the source address of the node's new registration.
    pub(super) fn set_source_address(&self, node: &NodeId, source_ip: Option<IpAddr>) {
        self.with_entries(|nodes| {
            if let Some(entry) = nodes.get_mut(node) {
                entry.from = source_ip;
            }
        });
    }

    /// Whether the node has an apparently live session from an address other than `source_ip`.
    pub(super) fn has_session_elsewhere(&self, node: &NodeId, source_ip: IpAddr) -> bool {
        let uses_other_ip = |node_entry: &Entry| {
            node_entry.session.is_some() && !node_entry.returns && node_entry.from != Some(source_ip)
        };
        self.is_node_alive(node) && self.with_entries(|nodes| nodes.get(node).is_some_and(uses_other_ip))
    }

    /// Whether the node is in session now.
    pub(super) fn has_session(&self, node: &NodeId) -> bool {
        self.with_entries(|nodes| nodes.get(node).is_some_and(|node_entry| node_entry.session.is_some()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_cluster_model::env::{ManualClock, SystemRng};

    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);
    const TIMEOUT: Duration = Duration::from_secs(1);

    struct Swarm {
        clock: ManualClock,
        sessions: Sessions,
        nodes: Vec<(NodeId, Session)>,
        lines: Vec<ConnectionLiveness>,
    }

    fn register(sessions: &Sessions, node: &NodeId, line: &ConnectionLiveness) -> Session {
        sessions
            .register_node_session(node, &CancellationToken::new(), PERIOD, ApplyProgress::default(), 0, line.clone())
            .unwrap()
    }

    impl Swarm {
        fn new(nodes: usize) -> Self {
            let clock = ManualClock::starting_at(0);
            let env = AgentEnv::simulated(Arc::new(clock.clone()), Arc::new(SystemRng));
            let sessions = Sessions::new(env, Timing::scaled(1.0));
            let lines: Vec<ConnectionLiveness> = (0..nodes).map(|_| ConnectionLiveness::default()).collect();
            let nodes = lines.iter().enumerate().map(|(number, line)| {
                let id = NodeId::from(format!("node{number}"));
                let session = register(&sessions, &id, line);
                (id, session)
            });
            Self { nodes: nodes.collect(), clock, sessions, lines }
        }

        fn lose(&self, number: usize) {
            let (id, session) = &self.nodes[number];
            self.sessions.mark_disconnected(id, &session.id, TIMEOUT);
        }

        /// Advances the clock while all but the `silent` nodes send heartbeats. Returns how many are declared down, and how many are
        /// suspected.
        fn after(&self, time: Duration, silent: &[usize]) -> (usize, usize) {
            let (end, mut count) = (self.sessions.now() + time, (0, 0));
            while self.sessions.now() < end {
                self.clock.advance((end - self.sessions.now()).min(TIMEOUT / 2));
                for (number, (id, session)) in self.nodes.iter().enumerate() {
                    if !silent.contains(&number) {
                        // This fails for a node that was declared down, which would have to register again.
                        let _ = self.sessions.record_node_heartbeat(id, &session.id, false, PERIOD);
                    }
                }
                let expired = self.sessions.expire_timed_out_nodes(PERIOD, false);
                count = (count.0 + expired.declared_down.len(), count.1 + expired.doubted.len());
            }
            count
        }
    }

    #[test]
    fn disconnected_node_is_declared_down_early_unless_it_reregisters() {
        let mut swarm = Swarm::new(5);
        swarm.lose(0);
        swarm.lose(1);
        let id = swarm.nodes[1].0.clone();
        let new_session = register(&swarm.sessions, &id, &ConnectionLiveness::default());
        swarm.nodes[1].1 = new_session;
        assert_eq!(swarm.after(TIMEOUT / 2, &[0]), (0, 0));
        assert_eq!(swarm.after(TIMEOUT / 2, &[0]), (1, 0));
        assert!(!swarm.sessions.has_session(&swarm.nodes[0].0) && swarm.sessions.has_session(&id));
    }

    #[test]
    fn node_announcing_restart_gets_full_heartbeat_timeout() {
        let swarm = Swarm::new(5);
        let (id, session) = &swarm.nodes[0];
        swarm.lose(0);
        swarm.sessions.record_node_heartbeat(id, &session.id, true, PERIOD).unwrap();
        swarm.lose(0);
        assert_eq!(swarm.after(PERIOD, &[0]), (0, 0));
        assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX, &[0]), (1, 0));
    }

    #[test]
    fn disconnected_node_whose_host_is_up_gets_full_heartbeat_timeout() {
        let swarm = Swarm::new(5);
        assert_eq!(swarm.after(PERIOD, &[0]), (0, 0));
        swarm.lose(0);
        swarm.sessions.await_agent_restart(&swarm.nodes[0].0, PERIOD);
        assert!(!swarm.sessions.is_node_alive(&swarm.nodes[0].0));
        assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX - TIMEOUT, &[0]), (0, 0));
        assert_eq!(swarm.after(TIMEOUT, &[0]), (1, 0));
    }

    #[test]
    fn leader_process_stall_declares_no_node_down() {
        let swarm = Swarm::new(5);
        swarm.clock.advance(PERIOD * MISSED_HEARTBEATS_MAX * 2);
        assert!(swarm.sessions.expire_timed_out_nodes(PERIOD, false).declared_down.is_empty());
        assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX, &[0]), (1, 0));
    }

    #[test]
    fn reconnect_timeout_is_extended_after_leader_process_stall() {
        let swarm = Swarm::new(5);
        swarm.lose(0);
        swarm.clock.advance(TIMEOUT * 2);
        assert!(swarm.sessions.expire_timed_out_nodes(PERIOD, false).declared_down.is_empty());
        assert_eq!(swarm.after(TIMEOUT * 2, &[0]), (1, 0));
    }

    /// The nodes include the manager's own. Even in the smallest swarms, where the cause is ambiguous, one node may be declared down at
    /// once.
    #[test]
    fn leader_marks_disconnected_nodes_down_together_if_at_most_half_fail() {
        for (nodes, dead) in [(2, 1), (3, 1), (4, 2), (30, 15)] {
            let (swarm, silent) = (Swarm::new(nodes), (1..=dead).collect::<Vec<_>>());
            silent.iter().for_each(|number| swarm.lose(*number));
            assert_eq!(swarm.after(TIMEOUT, &silent), (dead, 0), "{dead} of {nodes}");
        }
    }

    #[test]
    fn failure_detector_blames_silent_majority_only_if_few_and_leader_is_not_isolated() {
        let is_node_failure = |tracked, silent, vanished, managers_respond| {
            SilentNodeCounts { tracked, silent, vanished, managers_respond }.indicates_node_failure()
        };
        // One manager and two workers, whose agents have exited or gone silent.
        assert!(is_node_failure(3, 2, 0, false) && is_node_failure(3, 2, 1, false) && !is_node_failure(3, 2, 2, false));
        // Three managers, and four workers.
        assert!(is_node_failure(7, 4, 4, true) && !is_node_failure(7, 4, 4, false));
        // Many silent nodes indicate a common cause, which partitions them or kills their agents.
        assert!(!is_node_failure(30, 16, 0, true) && is_node_failure(30, 15, 15, false));
    }

    #[test]
    fn leader_marks_two_of_three_nodes_down_if_connections_closed_but_waits_if_lost() {
        for (hung_up, declared_down, suspected) in [(true, 2, 0), (false, 0, 2)] {
            let swarm = Swarm::new(3);
            for number in 1..3 {
                if hung_up {
                    swarm.lines[number].mark_closed();
                }
                swarm.lose(number);
            }
            assert_eq!(swarm.after(TIMEOUT, &[1, 2]), (declared_down, suspected));
        }
    }

    /// Two connections over one broken link do not time out at the same moment.
    #[test]
    fn leader_delays_marking_worker_down_when_both_workers_stop_responding() {
        for (is_quiet, declared_down, suspected) in [(true, 0, 1), (false, 1, 0)] {
            let swarm = Swarm::new(3);
            swarm.lines.iter().for_each(|line| line.record_activity(swarm.sessions.now()));
            swarm.clock.advance(PERIOD / 2);
            swarm.sessions.compensate_for_process_stall();
            swarm.lose(1);
            if !is_quiet {
                swarm.lines[2].record_activity(swarm.sessions.now());
            }
            swarm.lines[0].record_activity(swarm.sessions.now());
            assert_eq!(swarm.after(TIMEOUT, &[1, 2]), (declared_down, suspected));
        }
    }

    #[test]
    fn leader_marks_second_failed_node_down_promptly_if_first_failed_long_ago() {
        let swarm = Swarm::new(3);
        swarm.lines.iter().for_each(|line| line.record_activity(swarm.sessions.now()));
        swarm.lose(1);
        assert_eq!(swarm.after(TIMEOUT, &[1]), (1, 0));
        for _ in 0..MISSED_HEARTBEATS_MAX * 5 {
            for number in [0, 2] {
                swarm.lines[number].record_activity(swarm.sessions.now());
            }
            assert_eq!(swarm.after(TIMEOUT, &[1]), (0, 0));
        }
        swarm.lose(2);
        swarm.lines[0].record_activity(swarm.sessions.now());
        assert_eq!(swarm.after(TIMEOUT, &[1, 2]), (1, 0));
    }

    #[test]
    fn leader_restarts_heartbeat_timeout_of_silent_node_when_another_reconnects() {
        let mut swarm = Swarm::new(3);
        swarm.lose(1);
        swarm.lose(2);
        assert_eq!(swarm.after(TIMEOUT * 2, &[1, 2]), (0, 2));
        let id = swarm.nodes[1].0.clone();
        swarm.nodes[1].1 = register(&swarm.sessions, &id, &ConnectionLiveness::default());
        assert_eq!(swarm.after(PERIOD * (MISSED_HEARTBEATS_MAX - 1), &[2]), (0, 0));
        assert_eq!(swarm.after(PERIOD * 2, &[2]), (1, 0));
    }

    #[test]
    fn leader_marks_nodes_down_in_batches_after_grace_period_if_most_miss_heartbeats() {
        for is_connected in [false, true] {
            let (swarm, silent) = (Swarm::new(30), (1..30).collect::<Vec<_>>());
            if !is_connected {
                silent.iter().for_each(|number| swarm.lose(*number));
            }
            let long = PERIOD * MISSED_BY_NEW_LEADER;
            assert_eq!(swarm.after(long - TIMEOUT, &silent), (0, 29), "its network has time to come back");
            assert_eq!(swarm.after(TIMEOUT, &silent), (3, 0));
            assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX, &silent), (3, 0), "in steps");
            assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX, &[]), (0, 0), "its network is back");
        }
    }

    #[test]
    fn all_dead_nodes_are_eventually_declared_down() {
        for (nodes, dead) in [(3, 2), (30, 20), (30, 29)] {
            let (swarm, silent) = (Swarm::new(nodes), (1..=dead).collect::<Vec<_>>());
            silent.iter().for_each(|number| swarm.lose(*number));
            assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX * 20, &silent).0, dead, "{dead} of {nodes}");
        }
    }

    #[test]
    fn leader_excludes_long_dead_nodes_when_sizing_batches_of_nodes_to_mark_down() {
        let swarm = Swarm::new(40);
        let first = |count| (1..=count).collect::<Vec<_>>();
        for dead in [10, 20, 30] {
            assert_eq!(swarm.after(PERIOD * MISSED_HEARTBEATS_MAX * 3, &first(dead)).0, 10);
        }
        assert_eq!(swarm.after(PERIOD * MISSED_BY_NEW_LEADER, &first(39)).0, 1);
    }
}
