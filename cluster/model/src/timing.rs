//! All timeouts and intervals of the cluster, scaled by one factor for slow (emulated) hosts.

use std::iter;
use std::time::Duration;

/// Minimum interval between checks by code that watches the store for a rare change. Thousands of commits a second
/// would otherwise each wake it.
pub const STORE_POLL_MIN_INTERVAL: Duration = Duration::from_millis(10);

/// How long a service manager waits before it starts an agent that has died. The installer writes it into the agent's unit.
pub const AGENT_RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a new agent may take to read its state and register, on a busy host.
const AGENT_START_MAX: Duration = Duration::from_secs(14);

/// All transport and Raft timeouts, derived from one scale factor.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Timing {
    factor: f64,
    has_large_frames: bool,
}

impl Timing {
    /// Timeouts multiplied by `factor`; anything but a positive number counts as 1.
    pub fn scaled(factor: f64) -> Self {
        Self { factor: if factor.is_finite() && factor > 0.0 { factor } else { 1.0 }, has_large_frames: false }
    }

    /// The timing for connections that carry images. On them, a keepalive ping queues behind a frame or two, which take seconds on a slow
    /// link.
    pub fn with_large_frames(self) -> Self {
        Self { has_large_frames: true, ..self }
    }

    /// Time between two heartbeats of the raft leader.
    pub fn heartbeat_interval(self) -> Duration {
        self.scaled_millis(400)
    }

    /// How long a follower has to respond to the leader. Busy hosts and slow disks matter more here than network
    /// latency.
    pub fn follower_response_timeout(self) -> Duration {
        self.scaled_millis(1000)
    }

    /// After contact with a leader, a member votes for no other for this long. openraft requires it to be longer than
    /// [`Timing::follower_response_timeout`].
    pub fn leader_lease_duration(self) -> Duration {
        self.scaled_millis(1300)
    }

    /// How long a leader may be silent before another is elected. A leader known to be dead is replaced when its lease
    /// expires.
    pub fn leader_silence_timeout(self) -> Duration {
        self.scaled_millis(3000)
    }

    /// A leader stops acting as leader after this long without a response from a majority.
    pub fn quorum_loss_timeout(self) -> Duration {
        self.scaled_millis(5000)
    }

    /// How long a write or a consistent read may wait for a majority.
    pub fn proposal_timeout(self) -> Duration {
        self.scaled_millis(5000)
    }

    /// How long a request waits for a leader to be elected.
    pub fn leader_wait_timeout(self) -> Duration {
        self.scaled_millis(10_000)
    }

    /// A connection that has been idle for this long is sent a keepalive ping.
    pub fn keepalive_interval(self) -> Duration {
        self.scaled_millis(1000)
    }

    /// A connection that does not answer a keepalive ping within this time is considered dead.
    pub fn keepalive_timeout(self) -> Duration {
        self.scaled_millis(if self.has_large_frames { 20_000 } else { 2500 })
    }

    /// How long a node whose session broke has to register again if its host is silent too. Nodes notice the
    /// loss of the manager that proxies their session up to [`Timing::keepalive_interval`] after the leader does.
    pub fn node_reconnect_timeout(self) -> Duration {
        self.scaled_millis(1500)
    }

    /// How long a node keeps its tasks if its agent is gone while its host is up.
    pub fn agent_restart_timeout(self) -> Duration {
        self.scale_duration(AGENT_RESTART_DELAY + AGENT_START_MAX)
    }

    /// How long a stopping task waits for a node to stop routing traffic to it. That node may be starting hundreds of
    /// other tasks.
    pub fn drain_timeout(self) -> Duration {
        self.scaled_millis(20_000)
    }

    /// A node without a leader's response for this long stops its `--single` tasks.
    pub fn self_fence_timeout(self) -> Duration {
        self.scaled_millis(15_000)
    }

    /// The time after a node is declared down by which the node has certainly started to stop its `--single` tasks. Allows for a last
    /// response from a leader that had lost its majority, and for a busy host.
    pub fn self_fence_deadline(self) -> Duration {
        self.self_fence_timeout() + self.quorum_loss_timeout() + self.scaled_millis(10_000)
    }

    /// Timeout for a TCP connect and for a TLS handshake.
    pub fn connect_timeout(self) -> Duration {
        self.scaled_millis(5000)
    }

    /// A port that does not answer a new connection within this time counts as closed. Allows for one retransmission.
    pub fn reachability_timeout(self) -> Duration {
        self.scaled_millis(1500)
    }

    /// Timeout for a small request between nodes.
    pub fn request_timeout(self) -> Duration {
        self.scaled_millis(10_000)
    }

    /// Timeout for a request of this many bytes, assuming 200 kbit/s.
    pub fn transfer_timeout(self, bytes: usize) -> Duration {
        self.request_timeout() + self.scaled_millis(bytes as u64 / 25)
    }

    /// Maximum lifetime of a connection without a certificate: enough to obtain one, even across a leader election.
    pub fn anonymous_connection_timeout(self) -> Duration {
        self.scaled_millis(60_000)
    }

    /// How long a new manager may take to catch up.
    pub fn manager_catch_up_timeout(self) -> Duration {
        self.scaled_millis(60_000)
    }

    /// How long an agent without a swarm waits for a request to create or join one.
    pub fn idle_exit_timeout(self) -> Duration {
        self.scaled_millis(15_000)
    }

    /// The timeout scale, in percent of the defaults.
    pub fn scale_percent(self) -> u64 {
        self.scale_ms(100)
    }

    /// Multiplies a duration by the time scale factor.
    pub fn scale_duration(self, duration: Duration) -> Duration {
        duration.mul_f64(self.factor)
    }

    /// A duration of `ms` milliseconds, multiplied by the time scale factor.
    pub fn scaled_millis(self, ms: u64) -> Duration {
        Duration::from_millis(self.scale_ms(ms))
    }

    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    fn scale_ms(self, ms: u64) -> u64 {
        ((ms as f64 * self.factor) as u64).max(1)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::scaled(1.0)
    }
}

/// The intervals between samples of task resource usage. The first sample is only a baseline, so the second follows
/// soon.
pub fn usage_sample_intervals() -> impl Iterator<Item = Duration> {
    iter::once(Duration::from_secs(1)).chain(iter::repeat(Duration::from_secs(2)))
}
