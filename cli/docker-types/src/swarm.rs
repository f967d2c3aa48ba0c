//! The swarm itself: `GET /swarm`, and the bodies of `POST /swarm/init`, `/swarm/join` and `/swarm/update`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::json::with_parts;
use super::mount::Driver;
use super::node::TlsInfo;
use super::service::{GenericResource, Version};

with_parts! {
    SwarmSpec: other;
    InitRequest: advertised other;
    JoinRequest: advertised other;
}

/// The response of `GET /swarm`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: SwarmSpec,
    #[serde(rename = "TLSInfo", skip_serializing_if = "Option::is_none")]
    pub tls_info: Option<TlsInfo>,
    pub root_rotation_in_progress: bool,
    pub default_addr_pool: Option<Vec<String>>,
    pub subnet_size: u32,
    pub data_path_port: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
}

/// The swarm as it appears in a manager's `GET /info`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterInfo {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<SwarmSpec>,
    #[serde(rename = "TLSInfo", skip_serializing_if = "Option::is_none")]
    pub tls_info: Option<TlsInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_rotation_in_progress: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_addr_pool: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subnet_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_port: Option<u32>,
}

/// The tokens that a node must present to join.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

/// The swarm's settings; times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct SwarmSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub orchestration: Orchestration,
    pub raft: Raft,
    pub dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub task_defaults: TaskDefaults,
    pub encryption_config: EncryptionConfig,
    /// A skep extension: the HTTP proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyConfig>,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The HTTP proxy's settings. An update leaves omitted settings unchanged. A setting is reset by 0, an empty string or an empty list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProxyConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Vec<String>>,
    #[serde(rename = "HTTPPort", skip_serializing_if = "Option::is_none")]
    pub http_port: Option<u32>,
    #[serde(rename = "HTTPSPort", skip_serializing_if = "Option::is_none")]
    pub https_port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_protocol_from: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traefik_labels: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_log: Option<bool>,
    #[serde(rename = "ACMEEmail", skip_serializing_if = "Option::is_none")]
    pub acme_email: Option<String>,
    #[serde(rename = "ACMEDirectory", skip_serializing_if = "Option::is_none")]
    pub acme_directory: Option<String>,
    /// The root certificate of the ACME server's API, in PEM.
    #[serde(rename = "ACMECACert", skip_serializing_if = "Option::is_none")]
    pub acme_ca_cert: Option<String>,
    /// The ACME challenge type: `auto`, `http-01` or `tls-alpn-01`.
    #[serde(rename = "ACMEChallenge", skip_serializing_if = "Option::is_none")]
    pub acme_challenge: Option<String>,
}

/// Orchestration settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Orchestration {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_history_retention_limit: Option<i64>,
    /// A skep extension: the task placement strategy, `spread` or `binpack`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement_strategy: Option<String>,
    /// A skep extension: replicated services with writable named volumes have volume affinity by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_volume_affinity: Option<bool>,
}

/// Raft settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Raft {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_interval: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_old_snapshots: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_entries_for_slow_followers: Option<u64>,
    pub election_tick: u32,
    pub heartbeat_tick: u32,
}

/// Dispatcher settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dispatcher {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_period: Option<i64>,
}

/// Certificate authority settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_cert_expiry: Option<i64>,
    #[serde(rename = "ExternalCAs", skip_serializing_if = "Option::is_none")]
    pub external_cas: Option<Vec<ExternalCa>>,
    #[serde(rename = "SigningCACert", skip_serializing_if = "Option::is_none")]
    pub signing_ca_cert: Option<String>,
    #[serde(rename = "SigningCAKey", skip_serializing_if = "Option::is_none")]
    pub signing_ca_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_rotate: Option<u64>,
}

/// An external CA that signs the nodes' certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExternalCa {
    pub protocol: String,
    #[serde(rename = "URL")]
    pub url: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    #[serde(rename = "CACert")]
    pub ca_cert: String,
}

/// Defaults for tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<Driver>,
}

/// Encryption of the managers' state at rest.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
}

/// `POST /swarm/init`
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct InitRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u32,
    pub force_new_cluster: bool,
    pub spec: SwarmSpec,
    pub auto_lock_managers: bool,
    pub availability: String,
    pub default_addr_pool: Option<Vec<String>>,
    pub subnet_size: u32,
    /// Whether to encrypt the overlays; by default, if a node has a public address. The Engine API has no such field.
    #[serde(skip)]
    pub encrypt: Option<bool>,
    #[serde(flatten, skip_deserializing)]
    pub advertised: Advertised,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The engine labels and generic resources that a host advertises; omitted ones are unchanged. Docker has these in the
/// daemon's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Advertised {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine_labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generic_resources: Option<Vec<GenericResource>>,
}

/// `POST /swarm/join`
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct JoinRequest {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Option<Vec<String>>,
    pub join_token: String,
    pub availability: String,
    #[serde(flatten, skip_deserializing)]
    pub advertised: Advertised,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The part of the swarm that `info` shows.
impl From<Swarm> for ClusterInfo {
    fn from(swarm: Swarm) -> Self {
        Self {
            id: swarm.id,
            version: Some(swarm.version),
            created_at: Some(swarm.created_at),
            updated_at: Some(swarm.updated_at),
            spec: Some(swarm.spec),
            tls_info: swarm.tls_info,
            root_rotation_in_progress: Some(swarm.root_rotation_in_progress),
            default_addr_pool: swarm.default_addr_pool,
            subnet_size: Some(swarm.subnet_size),
            data_path_port: Some(swarm.data_path_port),
        }
    }
}
