//! What is in the swarm: its settings, nodes, services, stacks, volumes and routes, and this node's [`membership`].

pub mod alerts;
pub mod blobs;
mod encryption;
pub mod maintenance;
pub mod membership;
pub mod nodes;
pub mod overview;
pub mod proxy_options;
pub mod root;
pub mod routes;
pub mod services;
pub mod settings;
pub mod stacks;
pub mod status;
pub mod tokens;
pub mod usage;
pub mod usage_history;
pub mod volumes;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{
    self as api, Cluster, ClusterSpec, InfoRequest, ListNetworksRequest, RotateRoot, UpdateClusterRequest,
};
pub use skep_worker::check_installing_agent;

pub use self::membership::join::Founded;
pub use self::membership::start::AgentProgram;
pub use crate::client::{Role, Swarm};
use crate::convert::routes::merge_proxy_spec;
use crate::docker::info::SwarmInfo;
use crate::docker::mount::Driver;
use crate::docker::network::Network;
use crate::docker::swarm::{ExternalCa, ProxyConfig};
use crate::error::{Error, Result};

/// The minimum node certificate lifetime, in nanoseconds.
const CERTIFICATE_NS_MIN: i64 = 3_600_000_000_000;

/// Changes to a swarm's specification; a `None` field stays unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SwarmChange {
    /// The node certificate lifetime, in nanoseconds.
    pub node_cert_expiry_ns: Option<i64>,
    /// The heartbeat period of nodes, in nanoseconds.
    pub dispatcher_heartbeat_ns: Option<i64>,
    /// How many finished tasks are retained per slot.
    pub task_history_limit: Option<i64>,
    /// How many Raft snapshots are kept in addition to the latest.
    pub max_snapshots: Option<u64>,
    /// The number of Raft log entries between snapshots.
    pub snapshot_interval: Option<u64>,
    /// How nodes are chosen for tasks.
    pub placement_strategy: Option<PlacementStrategy>,
    /// Whether services have volume affinity unless they say otherwise.
    pub default_volume_affinity: Option<bool>,
    /// Whether a manager that was stopped needs the unlock key.
    pub autolock: Option<bool>,
    /// External CAs that sign the nodes' certificates instead of the managers.
    pub external_cas: Option<Vec<ExternalCa>>,
    /// The default log driver of new tasks. With an empty name, each node uses its own default.
    pub log_driver: Option<Driver>,
    /// The HTTP proxy's settings.
    pub proxy: Option<ProxyConfig>,
}

/// How nodes are chosen for tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlacementStrategy {
    /// The same number of tasks on every node.
    Spread,
    /// Pack tasks that have resource reservations onto as few nodes as possible.
    Binpack,
}

impl PlacementStrategy {
    /// Parses a strategy name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an unknown strategy.
    pub fn from_name(name: &str) -> Result<Self> {
        match name {
            "spread" => Ok(Self::Spread),
            "binpack" => Ok(Self::Binpack),
            _ => Err(Error::bad_argument(format!(
                "invalid placement strategy {name:?}, only spread and binpack are supported"
            ))),
        }
    }
}

impl From<PlacementStrategy> for api::PlacementStrategy {
    fn from(strategy: PlacementStrategy) -> Self {
        match strategy {
            PlacementStrategy::Spread => Self::Spread,
            PlacementStrategy::Binpack => Self::Binpack,
        }
    }
}

/// The credential that an update rotates.
#[derive(Debug, Clone, PartialEq)]
enum CredentialRotation {
    WorkerToken,
    ManagerToken,
    UnlockKey,
    Root(RotateRoot),
}

/// The token and address that a node needs to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinInfo {
    /// The join token for the role.
    pub token: String,
    /// `HOST:PORT` of a manager.
    pub address: String,
}

/// The result of [`Swarm::change`].
#[derive(Debug, Clone)]
pub struct SwarmChanged {
    /// The unlock key, if the change has turned autolock on.
    pub unlock_key: Option<String>,
    /// What the change does to the protection of routes.
    pub warnings: Vec<String>,
}

impl Swarm {
    /// This node's swarm membership.
    ///
    /// # Errors
    /// The agent cannot be queried.
    pub async fn info(&self) -> Result<SwarmInfo> {
        Ok(crate::host::info::to_docker_swarm_info(&self.client().info(InfoRequest {}).await?))
    }

    /// The swarm's networks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn networks(&self) -> Result<Vec<Network>> {
        let response = self.client().list_networks(ListNetworksRequest {}).await?;
        Ok(response.networks.iter().map(crate::convert::network::swarm_network_to_list_entry).collect())
    }

    /// Updates the swarm's specification and the proxy's options in one transaction.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`], or [`crate::ErrorKind::OutOfSequence`] if another client changed the swarm meanwhile.
    /// [`crate::ErrorKind::Conflict`] if the secret that a proxy option names has other uses.
    pub async fn change(&self, change: SwarmChange, options: Option<api::ProxyOptionsChange>) -> Result<SwarmChanged> {
        let cluster = self.fetch_cluster_object().await?;
        let mut spec = cluster.spec.clone().unwrap_or_default();
        let set_if_some = |field: &mut i64, value: Option<i64>| *field = value.unwrap_or(*field);
        set_if_some(&mut spec.node_cert_expiry_ns, change.node_cert_expiry_ns);
        set_if_some(&mut spec.dispatcher_heartbeat_ns, change.dispatcher_heartbeat_ns);
        spec.task_history_limit = change.task_history_limit.or(spec.task_history_limit);
        spec.max_snapshots = change.max_snapshots.unwrap_or(spec.max_snapshots);
        spec.snapshot_interval = change.snapshot_interval.unwrap_or(spec.snapshot_interval);
        settings::set_default_volume_affinity(&mut spec, change.default_volume_affinity);
        if let Some(strategy) = change.placement_strategy {
            spec.set_placement_strategy(strategy.into());
        }
        if let Some(requested_cas) = &change.external_cas {
            spec.external_cas = root::to_proto_external_cas(requested_cas, None)?;
        }
        if let Some(driver) = &change.log_driver {
            let driver = crate::swarm::services::merge_log_driver(spec.log_driver.as_ref(), driver);
            spec.log_driver = settings::parse_default_log_driver(Some(&driver))?;
        }
        spec.proxy = merge_proxy_spec(spec.proxy.take(), change.proxy.as_ref())?;
        let was_locked = spec.autolock;
        spec.autolock = change.autolock.unwrap_or(was_locked);
        let has_autolock = spec.autolock;
        let version = cluster.meta.unwrap_or_default().version;
        let request = UpdateClusterRequest { version, spec: Some(spec), ..UpdateClusterRequest::default() };
        let response = match options {
            Some(_) => {
                self.client()
                    .update_proxy_options(api::UpdateProxyOptionsRequest { change: options, cluster: Some(request) })
                    .await?
            }
            None => self.client().update_cluster(request).await?,
        };
        let mut unlock_key = None;
        if was_locked != has_autolock {
            self.wait_for_key_reencryption(&response.cluster.unwrap_or_default()).await?;
            if has_autolock {
                unlock_key = Some(self.unlock_key().await?);
            }
        }
        Ok(SwarmChanged { unlock_key, warnings: response.warnings })
    }

    /// The join token and manager address. `rotate_token` invalidates the tokens issued so far.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn join_info(&self, role: Role, rotate_token: bool) -> Result<JoinInfo> {
        let for_managers = role == Role::Manager;
        let mut cluster = self.fetch_cluster_object().await?;
        if rotate_token {
            let token_rotation =
                if for_managers { CredentialRotation::ManagerToken } else { CredentialRotation::WorkerToken };
            cluster =
                self.update_cluster_spec(&cluster, cluster.spec.clone().unwrap_or_default(), token_rotation).await?;
        }
        let tokens = cluster.root_ca.unwrap_or_default().join_tokens.unwrap_or_default();
        let token = if for_managers { tokens.manager } else { tokens.worker };
        Ok(JoinInfo { token, address: self.own_manager_address().await? })
    }

    /// `HOST:PORT` of this manager.
    async fn own_manager_address(&self) -> Result<String> {
        let info = self.client().info(InfoRequest {}).await?;
        let local_manager =
            info.managers.iter().find(|manager| manager.node_id == info.node_id).or(info.managers.first());
        Ok(local_manager.map(|manager| manager.addr.clone()).unwrap_or_default())
    }

    async fn update_cluster_spec(
        &self,
        current_cluster: &Cluster,
        spec: ClusterSpec,
        rotation: CredentialRotation,
    ) -> Result<Cluster> {
        let request = UpdateClusterRequest {
            version: current_cluster.meta.unwrap_or_default().version,
            spec: Some(spec),
            rotate_worker_token: rotation == CredentialRotation::WorkerToken,
            rotate_manager_token: rotation == CredentialRotation::ManagerToken,
            rotate_unlock_key: rotation == CredentialRotation::UnlockKey,
            rotate_root: if let CredentialRotation::Root(next_root) = rotation { Some(next_root) } else { None },
        };
        Ok(self.client().update_cluster(request).await?.cluster.unwrap_or_default())
    }
}

impl SwarmChange {
    /// Validates the change without contacting the swarm.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a setting is invalid.
    pub fn check(&self) -> Result<()> {
        settings::parse_default_log_driver(self.log_driver.as_ref().filter(|driver| driver.name.is_some()))?;
        merge_proxy_spec(None, self.proxy.as_ref())?;
        check_certificate_expiry(self.node_cert_expiry_ns)
    }
}

fn check_certificate_expiry(expiry_ns: Option<i64>) -> Result<()> {
    match expiry_ns.is_some_and(|expiry_ns| expiry_ns < CERTIFICATE_NS_MIN) {
        true => Err(Error::bad_argument("minimum certificate expiry time is 1h0m0s")),
        false => Ok(()),
    }
}
