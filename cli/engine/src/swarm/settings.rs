//! `GET /swarm` and `POST /swarm/update`: the swarm's settings as a whole, as docker's clients read them and write them back.

use std::time::Duration;

use skep_cluster_api::{
    self as api, Cluster, ClusterSpec, LogDriver, RotateRoot, ServiceSpec, TaskSpec, UpdateClusterRequest,
};

use super::{PlacementStrategy, check_certificate_expiry, proxy_options, root};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::convert::routes::{merge_proxy_spec, to_docker_proxy_config};
use crate::docker::info::SwarmInfo;
use crate::docker::mount::Driver;
use crate::docker::service::Version;
use crate::docker::{reject_unknown_fields, swarm as docker};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::swarm::services;
use crate::time::{rfc3339, timestamp};

/// How long `info` waits for the swarm's settings.
const INFO_SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// The only swarm name that Docker allows.
pub(super) const NAME: &str = "default";

/// Raft settings that are configurable in Docker and fixed in skep, at Docker's defaults: log entries kept for slow
/// followers, and the ticks until an election and between heartbeats.
const SLOW_FOLLOWERS: u64 = 500;
const ELECTION_TICK: u32 = 10;
const HEARTBEAT_TICK: u32 = 1;

/// The credentials that an update rotates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rotations {
    /// Rotate the worker join token.
    pub worker_token: bool,
    /// Rotate the manager join token.
    pub manager_token: bool,
    /// Rotate the unlock key.
    pub unlock_key: bool,
}

impl Swarm {
    /// The swarm, with its join tokens.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn inspect(&self) -> Result<docker::Swarm> {
        Ok(to_docker_swarm(self.fetch_cluster_object().await?))
    }

    /// Replaces the swarm's settings, if they are still at `version`. Omitted numbers are unchanged. A new root
    /// certificate, or a request for one, starts a CA rotation.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid setting, [`ErrorKind::NotSupported`] for an unsupported one, [`ErrorKind::OutOfSequence`]
    /// if `version` is out of date.
    pub async fn replace_spec(
        &self,
        version: u64,
        requested_spec: &docker::SwarmSpec,
        rotations: Rotations,
    ) -> Result<()> {
        validate_swarm_spec(requested_spec)?;
        let current_spec = self.fetch_cluster_object().await?.spec.unwrap_or_default();
        let rotate_root = requested_root_rotation(&requested_spec.ca_config, current_spec.force_rotate);
        let keeps_lock = current_spec.autolock && rotations.unlock_key;
        let mut spec = merge_cluster_spec(current_spec, requested_spec)?;
        // docker-py rotates the unlock key with an empty spec. A request for a new key never disables autolock.
        spec.autolock |= keeps_lock;
        let request = UpdateClusterRequest {
            version,
            spec: Some(spec),
            rotate_worker_token: rotations.worker_token,
            rotate_manager_token: rotations.manager_token,
            rotate_unlock_key: rotations.unlock_key,
            rotate_root,
        };
        let updated_cluster = self.client().update_cluster(request).await?.cluster.unwrap_or_default();
        self.wait_for_key_reencryption(&updated_cluster).await
    }
}

impl Engine {
    /// Adds the swarm's settings to a manager's info. Fetching them needs a leader, so the timeout is short.
    pub(crate) async fn add_swarm_settings(&self, info: &mut SwarmInfo) {
        if !info.control_available {
            return;
        }
        let fetch_settings = async {
            let client = self.swarm().await?;
            let (mut swarm, options) = tokio::try_join!(client.inspect(), client.proxy_options())?;
            // `inspect` omits the proxy options, because clients write its spec back.
            swarm.spec.other.extend(proxy_options::to_info_json(&options).map(|it| ("ProxyOptions".to_owned(), it)));
            Ok::<_, Error>(swarm)
        };
        match tokio::time::timeout(INFO_SETTINGS_TIMEOUT, fetch_settings).await {
            Ok(Ok(swarm)) => info.cluster = Some(swarm.into()),
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the swarm's settings; they are omitted from info"),
            Err(_) => tracing::debug!("timed out waiting for a leader; the swarm's settings are omitted from info"),
        }
    }
}

/// Rejects invalid or unsupported swarm settings.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid setting, [`ErrorKind::NotSupported`] for an unsupported one.
pub(super) fn validate_swarm_spec(requested: &docker::SwarmSpec) -> Result<()> {
    reject_unknown_fields(&requested.other)?;
    if !["", NAME].contains(&requested.name.as_deref().unwrap_or_default()) {
        return Err(Error::bad_argument(format!("swarm spec must be named {NAME:?}")));
    }
    check_certificate_expiry(requested.ca_config.node_cert_expiry)?;
    parse_default_log_driver(requested.task_defaults.log_driver.as_ref())?;
    parse_placement_strategy(&requested.orchestration)?;
    let fixed_settings = [
        (
            "LogEntriesForSlowFollowers",
            requested.raft.log_entries_for_slow_followers.unwrap_or_default(),
            SLOW_FOLLOWERS,
        ),
        ("ElectionTick", requested.raft.election_tick.into(), ELECTION_TICK.into()),
        ("HeartbeatTick", requested.raft.heartbeat_tick.into(), HEARTBEAT_TICK.into()),
    ];
    match fixed_settings.into_iter().find(|(_, requested, fixed_value)| ![0, *fixed_value].contains(requested)) {
        Some((name, requested, fixed_value)) => {
            let message = format!("Raft.{name} cannot be {requested}: it is {fixed_value}, or left out");
            Err(Error::new(ErrorKind::NotSupported, message))
        }
        None => Ok(()),
    }
}

/// The default log driver of tasks; `None` if each node uses its own.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for a log configuration that no node supports.
pub(super) fn parse_default_log_driver(requested_driver: Option<&Driver>) -> Result<Option<LogDriver>> {
    let is_driver_specified = |driver: &&Driver| {
        driver.name.as_ref().is_some_and(|name| !name.is_empty())
            || driver.options.as_ref().is_some_and(|options| !options.is_empty())
    };
    let Some(driver) = requested_driver.filter(is_driver_specified).map(services::to_proto_log_driver) else {
        return Ok(None);
    };
    let task = TaskSpec { log_driver: Some(driver.clone()), ..TaskSpec::default() };
    skep_worker::validate_container_spec(&ServiceSpec { task: Some(task), ..ServiceSpec::default() })?;
    Ok(Some(driver))
}

/// Parses the placement strategy; `None` leaves it unchanged.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown strategy.
pub(super) fn parse_placement_strategy(
    orchestration: &docker::Orchestration,
) -> Result<Option<api::PlacementStrategy>> {
    orchestration
        .placement_strategy
        .as_deref()
        .map(|name| PlacementStrategy::from_name(name).map(Into::into))
        .transpose()
}

fn merge_cluster_spec(current_spec: ClusterSpec, requested_spec: &docker::SwarmSpec) -> Result<ClusterSpec> {
    let docker::SwarmSpec { orchestration, raft, dispatcher, ca_config, .. } = requested_spec;
    let mut spec = ClusterSpec {
        task_history_limit: orchestration.task_history_retention_limit.or(current_spec.task_history_limit),
        snapshot_interval: raft.snapshot_interval.unwrap_or(current_spec.snapshot_interval),
        max_snapshots: raft.keep_old_snapshots.unwrap_or(current_spec.max_snapshots),
        dispatcher_heartbeat_ns: dispatcher.heartbeat_period.unwrap_or(current_spec.dispatcher_heartbeat_ns),
        node_cert_expiry_ns: ca_config.node_cert_expiry.unwrap_or(current_spec.node_cert_expiry_ns),
        force_rotate: ca_config.force_rotate.filter(|number| *number != 0).unwrap_or(current_spec.force_rotate),
        autolock: requested_spec.encryption_config.auto_lock_managers,
        default_volume_affinity: orchestration.default_volume_affinity.unwrap_or(current_spec.default_volume_affinity),
        no_default_volume_affinity: orchestration
            .default_volume_affinity
            .map_or(current_spec.no_default_volume_affinity, |is_on| !is_on),
        external_cas: root::to_proto_external_cas(
            ca_config.external_cas.as_deref().unwrap_or_default(),
            ca_config.signing_ca_cert.as_deref(),
        )?,
        log_driver: parse_default_log_driver(requested_spec.task_defaults.log_driver.as_ref())?,
        proxy: merge_proxy_spec(current_spec.proxy, requested_spec.proxy.as_ref())?,
        ..current_spec
    };
    if let Some(strategy) = parse_placement_strategy(orchestration)? {
        spec.set_placement_strategy(strategy);
    }
    spec.annotations.get_or_insert_default().labels = requested_spec.labels.clone().unwrap_or_default();
    Ok(spec)
}

/// The requested root CA rotation, if any. A `ForceRotate` other than 0 and `last_force_rotate` requests a rotation.
pub(super) fn requested_root_rotation(ca_config: &docker::CaConfig, last_force_rotate: u64) -> Option<RotateRoot> {
    let to_pem_bytes = |text: &Option<String>| text.clone().unwrap_or_default().into_bytes();
    let root_rotation = RotateRoot {
        cert_pem: to_pem_bytes(&ca_config.signing_ca_cert),
        key_pem: to_pem_bytes(&ca_config.signing_ca_key),
    };
    let is_rotation_forced =
        ca_config.force_rotate.is_some_and(|force_counter| force_counter != 0 && force_counter != last_force_rotate);
    (is_rotation_forced || root_rotation != RotateRoot::default()).then_some(root_rotation)
}

fn to_docker_swarm(cluster: Cluster) -> docker::Swarm {
    let meta = cluster.meta.unwrap_or_default();
    let root_ca = cluster.root_ca.unwrap_or_default();
    let join_tokens = root_ca.join_tokens.clone().unwrap_or_default();
    docker::Swarm {
        id: cluster.id,
        version: Version { index: meta.version },
        created_at: rfc3339(timestamp(meta.created_at_ns)),
        updated_at: rfc3339(timestamp(meta.updated_at_ns)),
        spec: to_docker_swarm_spec(cluster.spec.unwrap_or_default()),
        tls_info: Some(crate::convert::ca::to_docker_tls_info(&root_ca, &root_ca.desired_node_authority())),
        root_rotation_in_progress: root_ca.next().is_some(),
        default_addr_pool: Some(cluster.default_address_pool),
        subnet_size: cluster.subnet_size,
        data_path_port: cluster.data_path_port,
        join_tokens: Some(docker::JoinTokens { worker: join_tokens.worker, manager: join_tokens.manager }),
    }
}

fn to_docker_swarm_spec(spec: ClusterSpec) -> docker::SwarmSpec {
    let is_binpack = spec.placement_strategy() == api::PlacementStrategy::Binpack;
    let annotations = spec.annotations.unwrap_or_default();
    let external_cas: Vec<_> = spec.external_cas.iter().map(crate::convert::ca::to_docker_external_ca).collect();
    docker::SwarmSpec {
        name: Some(annotations.name),
        labels: Some(annotations.labels),
        orchestration: docker::Orchestration {
            task_history_retention_limit: spec.task_history_limit,
            placement_strategy: is_binpack.then(|| "binpack".to_owned()),
            default_volume_affinity: (spec.default_volume_affinity || spec.no_default_volume_affinity)
                .then_some(spec.default_volume_affinity),
        },
        task_defaults: docker::TaskDefaults {
            log_driver: spec.log_driver.map(|driver| Driver { name: Some(driver.name), options: Some(driver.options) }),
        },
        raft: docker::Raft {
            snapshot_interval: Some(spec.snapshot_interval),
            keep_old_snapshots: Some(spec.max_snapshots),
            log_entries_for_slow_followers: Some(SLOW_FOLLOWERS),
            election_tick: ELECTION_TICK,
            heartbeat_tick: HEARTBEAT_TICK,
        },
        dispatcher: docker::Dispatcher { heartbeat_period: Some(spec.dispatcher_heartbeat_ns) },
        ca_config: docker::CaConfig {
            node_cert_expiry: Some(spec.node_cert_expiry_ns),
            external_cas: (!external_cas.is_empty()).then_some(external_cas),
            force_rotate: (spec.force_rotate != 0).then_some(spec.force_rotate),
            ..docker::CaConfig::default()
        },
        encryption_config: docker::EncryptionConfig { auto_lock_managers: spec.autolock },
        proxy: spec.proxy.map(to_docker_proxy_config),
        ..docker::SwarmSpec::default()
    }
}

/// Stores the swarm's default only if the user has set it.
pub(super) fn set_default_volume_affinity(spec: &mut ClusterSpec, is_on: Option<bool>) {
    if let Some(is_on) = is_on {
        (spec.default_volume_affinity, spec.no_default_volume_affinity) = (is_on, !is_on);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};
    use skep_cluster_api::PlacementStrategy;

    use super::*;

    fn read(body: Value) -> docker::SwarmSpec {
        serde_json::from_value(body).unwrap()
    }

    fn present() -> ClusterSpec {
        let mut spec = ClusterSpec {
            task_history_limit: Some(3),
            snapshot_interval: 10_000,
            dispatcher_heartbeat_ns: 5_000_000_000,
            node_cert_expiry_ns: 7_776_000_000_000_000,
            autolock: true,
            log_driver: Some(LogDriver { name: "local".to_owned(), ..LogDriver::default() }),
            ..ClusterSpec::default()
        };
        spec.set_placement_strategy(PlacementStrategy::Binpack);
        spec.annotations.get_or_insert_default().name = NAME.to_owned();
        spec
    }

    #[test]
    fn swarm_spec_written_back_unmodified_changes_nothing() {
        let inspected = to_docker_swarm_spec(present());
        validate_swarm_spec(&inspected).unwrap();
        assert_eq!(merge_cluster_spec(present(), &inspected).unwrap(), present());
        assert_eq!(requested_root_rotation(&inspected.ca_config, 0), None);
    }

    #[test]
    fn swarm_inspect_json_has_same_keys_as_docker() {
        let recorded = include_str!("../../tests/fixtures/swarm-inspect.json");
        let recorded: Value = serde_json::from_str(recorded).unwrap();
        let inspected = to_docker_swarm(Cluster { spec: Some(present()), ..Cluster::default() });
        let inspected = serde_json::to_value(inspected).unwrap();
        for part in ["", "/Spec", "/Spec/Raft", "/Spec/CAConfig", "/JoinTokens"] {
            let keys = |swarm: &Value| {
                let fields = swarm.pointer(part).and_then(Value::as_object).unwrap();
                fields.keys().cloned().collect::<Vec<_>>()
            };
            assert_eq!(keys(&inspected), keys(&recorded), "{part}");
        }
    }

    #[test]
    fn swarm_update_preserves_omitted_numeric_settings() {
        let requested = read(json!({"Labels": {"a": "b"}, "Orchestration": {"TaskHistoryRetentionLimit": 7}}));
        let changed = merge_cluster_spec(present(), &requested).unwrap();
        assert_eq!((changed.task_history_limit, changed.snapshot_interval, changed.autolock), (Some(7), 10_000, false));
        assert_eq!(changed.placement_strategy(), PlacementStrategy::Binpack);
        assert_eq!(changed.annotations.unwrap().labels.len(), 1);
    }

    #[test]
    fn new_force_rotate_value_or_signing_cert_requests_root_rotation() {
        let rotation = |config: Value| requested_root_rotation(&read(json!({ "CAConfig": config })).ca_config, 3);
        assert_eq!(rotation(json!({"ForceRotate": 3})), None);
        assert_eq!(rotation(json!({"ForceRotate": 1})), Some(RotateRoot::default()));
        assert_eq!(rotation(json!({"ForceRotate": 0})), None);
        assert_eq!(rotation(json!({"SigningCACert": "pem"})).unwrap().cert_pem, b"pem");
    }

    #[test]
    fn invalid_swarm_settings_are_rejected_by_name() {
        for (body, expected) in [
            (json!({"Name": "mine"}), "swarm spec must be named \"default\""),
            (json!({"Raft": {"ElectionTick": 3}}), "Raft.ElectionTick cannot be 3: it is 10, or left out"),
            (json!({"TaskDefaults": {"LogDriver": {"Name": "nope"}}}), "logger: no log driver named 'nope'"),
            (json!({"Orchestration": {"PlacementStrategy": "pile"}}), "invalid placement strategy \"pile\""),
            (json!({"CAConfig": {"NodeCertExpiry": 1}}), "minimum certificate expiry time"),
        ] {
            let error = validate_swarm_spec(&read(body)).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn force_rotate_value_is_reported_and_survives_later_updates() {
        let forced = merge_cluster_spec(present(), &read(json!({"CAConfig": {"ForceRotate": 3}}))).unwrap();
        let later = merge_cluster_spec(forced, &read(json!({"CAConfig": {"ForceRotate": 0}}))).unwrap();
        assert_eq!(to_docker_swarm_spec(later).ca_config.force_rotate, Some(3));
    }

    #[test]
    fn default_volume_affinity_is_preserved_unless_request_sets_it() {
        let current = ClusterSpec { default_volume_affinity: true, ..ClusterSpec::default() };
        let mut request = to_docker_swarm_spec(current.clone());
        assert_eq!(request.orchestration.default_volume_affinity.take(), Some(true));
        assert!(merge_cluster_spec(current.clone(), &request).unwrap().default_volume_affinity);
        request.orchestration.default_volume_affinity = Some(false);
        let off = merge_cluster_spec(current, &request).unwrap();
        assert!(!off.default_volume_affinity && off.no_default_volume_affinity);
        assert_eq!(to_docker_swarm_spec(off).orchestration.default_volume_affinity, Some(false));
    }
}
