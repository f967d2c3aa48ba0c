//! The cluster object: the swarm's settings, its root CA and its blacklisted nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::duration;

use super::{ClusterId, ClusterSpec, LimitedToken, Meta, NetworkKey, NodeId, PlacementStrategy, RootCa};

/// Default VXLAN UDP port (RFC 7348, section 5).
pub const DATA_PATH_PORT_DEFAULT: u32 = 4789;
/// TCP port on which every node serves images and receives managers' address changes. Docker uses it for gossip.
pub const NODE_PORT: u16 = 7946;
/// Default task history limit per slot.
pub const HISTORY_DEFAULT: i64 = 5;
/// Default node heartbeat period.
pub const HEARTBEAT_DEFAULT: Duration = Duration::from_secs(5);

/// Minimum heartbeat period. A node counts as down after three periods, and a short stall must not trigger that.
const HEARTBEAT_MIN: Duration = Duration::from_millis(500);

/// Validates a user-supplied heartbeat period in nanoseconds; 0 means the default.
///
/// # Errors
/// Why the period is invalid.
pub fn check_heartbeat_period(period_ns: i64) -> Result<(), &'static str> {
    match duration::positive_duration(period_ns) {
        _ if period_ns < 0 => Err("heartbeat time period cannot be a negative duration"),
        Some(period) if period < HEARTBEAT_MIN => Err("minimum heartbeat time period must be: 500ms"),
        _ => Ok(()),
    }
}

/// The singleton cluster object.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// The cluster ID.
    pub id: ClusterId,
    /// Common object metadata.
    pub meta: Meta,
    /// The user's settings.
    pub spec: ClusterSpec,
    /// The root CA, with its key; `None` only in tests.
    pub root_ca: Option<RootCa>,
    /// Address pools (CIDR) from which overlay subnets are allocated.
    pub default_address_pool: Vec<String>,
    /// Prefix length of a subnet from the pools.
    pub subnet_size: u32,
    /// UDP port of VXLAN.
    pub data_path_port: u32,
    /// Nodes whose certificates are rejected, with the certificates' expiry (seconds since the epoch).
    pub blacklisted_nodes: BTreeMap<NodeId, i64>,
    /// Raft ids of removed members; an id is never used again.
    pub removed_raft_ids: Vec<u64>,
    /// The key with which managers encrypt their keys on disk; empty if autolock is off.
    pub unlock_key: String,
    /// Increases whenever the unlock key changes.
    pub unlock_version: u64,
    /// The longest node certificate validity configured so far, in nanoseconds; 0: the current setting.
    pub longest_cert_expiry_ns: i64,
    /// Join tokens in addition to the worker and manager tokens.
    pub limited_tokens: Vec<LimitedToken>,
    /// The state schema version that all managers support.
    pub level: u32,
    /// Keys for encrypted overlays, oldest first.
    pub network_keys: Vec<NetworkKey>,
    /// The repositories that backups go to.
    pub backup_targets: Vec<skep_cluster_api::BackupTarget>,
}

impl Cluster {
    /// Task history limit per slot; negative keeps all.
    pub fn history_limit(&self) -> i64 {
        self.spec.task_history_limit.unwrap_or(HISTORY_DEFAULT)
    }

    /// The scheduler's strategy for choosing nodes.
    pub fn placement_strategy(&self) -> PlacementStrategy {
        self.spec.placement_strategy()
    }

    /// Time between two heartbeats of a node.
    pub fn heartbeat_period(&self) -> Duration {
        duration::positive_duration(self.spec.dispatcher_heartbeat_ns).unwrap_or(HEARTBEAT_DEFAULT).max(HEARTBEAT_MIN)
    }
}
