//! The cluster object: the swarm's settings, its root CA and its blacklisted nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::duration;

use super::{ClusterId, ClusterSpec, LimitedToken, Meta, NetworkKey, NodeId, PlacementStrategy, RootCa};

/// UDP port of VXLAN (RFC 7348, section 5), where a swarm has chosen no other.
pub(crate) const DATA_PATH_PORT_DEFAULT: u32 = 4789;
/// TCP port at which every node is reached, for its images and by managers that have moved: docker's have it for their gossip.
pub(crate) const NODE_PORT: u16 = 7946;
/// Tasks kept of each slot, where the settings name none.
pub(crate) const HISTORY_DEFAULT: i64 = 5;
/// Time between two heartbeats of a node, where the settings name none.
pub(crate) const HEARTBEAT_DEFAULT: Duration = Duration::from_secs(5);

/// The shortest time between two heartbeats: after three of them a node counts as down, and a short stall is no end.
const HEARTBEAT_MIN: Duration = Duration::from_millis(500);

/// Checks the time between two heartbeats as a user gave it, in nanoseconds; 0 stands for the default.
///
/// # Errors
/// Why it cannot be.
pub(crate) fn check_heartbeat_period(period_ns: i64) -> Result<(), &'static str> {
    match duration::positive_duration(period_ns) {
        _ if period_ns < 0 => Err("heartbeat time period cannot be a negative duration"),
        Some(period) if period < HEARTBEAT_MIN => Err("minimum heartbeat time period must be: 500ms"),
        _ => Ok(()),
    }
}

/// The one object of its kind.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// Which.
    pub id: ClusterId,
    /// What the system keeps of every object.
    pub meta: Meta,
    /// The user's settings.
    pub spec: ClusterSpec,
    /// Whose certificates count, with its key; `None` only under test.
    pub root_ca: Option<RootCa>,
    /// Where the subnets of overlays come from (ADDRESS/LENGTH).
    pub default_address_pool: Vec<String>,
    /// Prefix length of a subnet from the pools.
    pub subnet_size: u32,
    /// UDP port of VXLAN.
    pub data_path_port: u32,
    /// Nodes whose certificates are refused, until when (seconds since the epoch) they would be valid.
    pub blacklisted_nodes: BTreeMap<NodeId, i64>,
    /// Raft ids of removed members; an id is never used again.
    pub removed_raft_ids: Vec<u64>,
    /// With which managers seal their keys on disk; empty while the swarm does not lock them.
    pub unlock_key: String,
    /// Grows with every change of it.
    pub unlock_version: u64,
    /// The longest life that a node's certificate could be given so far, nanoseconds; 0: that of now.
    pub longest_cert_expiry_ns: i64,
    /// Join tokens beside those of the roles.
    pub limited_tokens: Vec<LimitedToken>,
    /// How new the parts of the state may be, for every manager to know them.
    pub level: u32,
    /// Of encrypted overlays, oldest first.
    pub network_keys: Vec<NetworkKey>,
    /// The repositories that backups go to.
    pub backup_targets: Vec<crate::api::BackupTarget>,
}

impl Cluster {
    /// Tasks kept of each slot; negative keeps all.
    pub(crate) fn history_limit(&self) -> i64 {
        self.spec.task_history_limit.unwrap_or(HISTORY_DEFAULT)
    }

    /// How nodes are chosen.
    pub(crate) fn placement_strategy(&self) -> PlacementStrategy {
        self.spec.placement_strategy()
    }

    /// Time between two heartbeats of a node.
    pub(crate) fn heartbeat_period(&self) -> Duration {
        duration::positive_duration(self.spec.dispatcher_heartbeat_ns).unwrap_or(HEARTBEAT_DEFAULT).max(HEARTBEAT_MIN)
    }
}
