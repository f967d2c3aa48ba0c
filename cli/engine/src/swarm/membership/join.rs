//! `swarm init`, `join` and `leave`. Starts an agent if none is running.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_cluster_api::{Annotations, ClusterSpec, InitRequest, JoinRequest, LeaveRequest, NodeAvailability, NodeRole};
use skep_cluster_transport::address_towards;
use skep_common::blocking::try_blocking;

use super::addresses::{self, InterfaceAddress};
use super::connectivity::ConnectivityReport;
use super::start::{Agent, AgentProgram};
use crate::ErrorKind;
use crate::client::Role;
use crate::convert::enum_names::parse_availability;
use crate::convert::routes::merge_proxy_spec;
use crate::docker::{reject_unknown_fields, swarm as docker};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::swarm::{PlacementStrategy, SwarmChange, root, settings};

const ALREADY_IN_SWARM: &str = "This node is already part of a swarm. Use \"skep swarm leave\" to leave this swarm and join \
                       another one.";

/// The default listen address of Docker's client.
const LISTEN_DEFAULT: &str = "0.0.0.0:2377";

/// The default node certificate lifetime, in nanoseconds: 90 days.
const CERTIFICATE_EXPIRY_DEFAULT_NS: i64 = 7_776_000_000_000_000;

/// The default heartbeat period, in nanoseconds.
const HEARTBEAT_NS: i64 = 5_000_000_000;

/// How long `swarm init` waits for the first heartbeat of the new node.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(6);

/// A newly created swarm, and how to join it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founded {
    /// This node, the swarm's only manager.
    pub node_id: String,
    /// The worker join token.
    pub worker_token: String,
    /// `HOST:PORT` of this node.
    pub manager_address: String,
    /// The unlock key for a stopped manager, if autolock is on.
    pub unlock_key: Option<String>,
}

/// A node's listen, advertise and data path addresses.
pub(super) struct Addresses {
    pub(super) listen: SocketAddr,
    pub(super) advertise: SocketAddr,
    pub(super) data_path: String,
}

/// Parses like [`parse_availability`], but an empty string means `active`.
fn parse_initial_availability(text: &str) -> Result<NodeAvailability> {
    non_empty(text).map_or(Ok(NodeAvailability::Active), parse_availability)
}

impl Engine {
    /// Creates a swarm with this node as its only manager. With `force_new_cluster`, keeps the state of its current
    /// swarm and changes only the settings that the request names.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`], [`ErrorKind::Conflict`] if this node is in a swarm, or the agent's error.
    pub async fn swarm_init(&self, request: &docker::InitRequest, agent_program: &AgentProgram) -> Result<Founded> {
        reject_unknown_fields(&request.other)?;
        let availability = parse_initial_availability(&request.availability)?;
        self.require_root()?;
        if self.is_in_swarm() && !request.force_new_cluster {
            return Err(Error::conflict(ALREADY_IN_SWARM));
        }
        let port = request.data_path_port;
        if port != 0 && !(1024..=49151).contains(&port) {
            return Err(Error::bad_argument(format!("data path port number {port} is not in the range 1024-49151")));
        }
        settings::validate_swarm_spec(&request.spec)?;
        // The first root CA is new anyway, so any `ForceRotate` value is accepted.
        let ca_config = &request.spec.ca_config;
        if settings::requested_root_rotation(ca_config, ca_config.force_rotate.unwrap_or_default()).is_some() {
            let message = "a swarm begins with a root certificate of its own: put yours in its place afterwards, with \
                         \"swarm ca --rotate\"";
            return Err(Error::new(ErrorKind::NotSupported, message));
        }
        let settings_change = self.is_in_swarm().then(|| requested_settings_change(request)).transpose()?;
        let interfaces = addresses::interfaces()?;
        let [listen_addr, advertise_addr, data_path_addr] = match self.is_in_swarm() {
            true => resolve_changed_addresses(request, &interfaces)?,
            false => {
                let (advertise_address, data_path_address) =
                    (non_empty(&request.advertise_addr), non_empty(&request.data_path_addr));
                let node_addresses =
                    resolve_node_addresses(&request.listen_addr, advertise_address, data_path_address, &interfaces)?;
                [node_addresses.listen.to_string(), node_addresses.advertise.to_string(), node_addresses.data_path]
            }
        };
        let own_address = non_empty(&data_path_addr).or(advertise_addr.split(':').next()).unwrap_or_default();
        let is_public = !self.is_in_swarm() && skep_cluster_model::has_public_address(own_address);
        let encryption = request.encrypt.or(is_public.then_some(true));
        if encryption == Some(true) {
            let remedy = format!(
                "cannot encrypt the traffic of {own_address} (`skep swarm init --encrypt=false` sends plain text)"
            );
            self.check_encryption_support().await.map_err(|error| error.because(remedy))?;
        }
        self.store_advertised_settings(&request.advertised)?;
        let external_cas = root::to_proto_external_cas(ca_config.external_cas.as_deref().unwrap_or_default(), None)?;
        let autolock = request.auto_lock_managers || request.spec.encryption_config.auto_lock_managers;
        let log_driver = settings::parse_default_log_driver(request.spec.task_defaults.log_driver.as_ref())?;
        let mut spec = ClusterSpec { autolock, external_cas, log_driver, ..to_cluster_spec(&request.spec) };
        settings::set_default_volume_affinity(&mut spec, request.spec.orchestration.default_volume_affinity);
        spec.proxy = merge_proxy_spec(None, request.spec.proxy.as_ref())?;
        if let Some(strategy) = settings::parse_placement_strategy(&request.spec.orchestration)? {
            spec.set_placement_strategy(strategy);
        }
        let request = InitRequest {
            listen_addr,
            advertise_addr,
            data_path_addr,
            data_path_port: port,
            default_address_pool: request.default_addr_pool.clone().unwrap_or_default(),
            subnet_size: request.subnet_size,
            spec: Some(spec),
            availability: availability.into(),
            force_new_cluster: request.force_new_cluster,
            restore: None,
        };
        let new_swarm = self.init_swarm_via_agent(request, agent_program).await?;
        if let Some(settings_change) =
            settings_change.filter(|settings_change| *settings_change != SwarmChange::default())
        {
            let swarm = self.swarm().await?;
            // Retry once: a new leader may be updating the cluster object at the same time.
            if swarm.change(settings_change.clone(), None).await.is_err() {
                swarm.change(settings_change, None).await.map_err(|error| {
                    let message = "this node is now the only manager, but the settings were not applied (use \"skep \
                         swarm update\")";
                    Error::new(error.kind(), format!("{message}: {error}"))
                })?;
            }
        }
        if let Some(is_on) = encryption {
            let remedy = "the swarm exists, but lacks its setting --encrypt: set it with `skep swarm update`";
            self.swarm().await?.set_encryption(is_on).await.map_err(|error| error.because(remedy))?;
        }
        self.wait_for_first_heartbeat(&new_swarm.node_id).await;
        Ok(new_swarm)
    }

    /// Waits for the node's first heartbeat, which stores its network report and so changes the node's version. Otherwise a client that
    /// reads the node right after `swarm init` and then updates it would be rejected as out of sequence.
    async fn wait_for_first_heartbeat(&self, node_id: &str) {
        let first_heartbeat = async {
            let swarm = self.swarm().await.ok()?;
            let request = skep_cluster_api::GetNodeRequest { r#ref: node_id.to_owned() };
            while swarm.client().get_node(request.clone()).await.ok()?.node?.network_report.is_none() {
                tokio::time::sleep(FIRST_HEARTBEAT_POLL_INTERVAL).await;
            }
            Some(())
        };
        // Ignore a timeout, because the swarm works even if the heartbeat is late.
        tokio::time::timeout(FIRST_HEARTBEAT_TIMEOUT, first_heartbeat).await.ok();
    }

    /// Joins a swarm, and waits up to `timeout` for the node's connections to work. `None` skips that check.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`], [`ErrorKind::Conflict`] if this node is in a swarm, or the agent's error.
    /// [`ErrorKind::Unavailable`] if the check fails: the node then stays in the swarm.
    pub async fn swarm_join(
        &self,
        request: &docker::JoinRequest,
        program: &AgentProgram,
        timeout: Option<Duration>,
    ) -> Result<ConnectivityReport> {
        let join_result = self.request_membership(request, program).await;
        // Treat a timed-out join as membership if this node is in the swarm, because the agent keeps trying to join. The connectivity check
        // below can then explain why the join is slow.
        let joined_or_joining =
            join_result.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Timeout && self.is_in_swarm());
        if joined_or_joining {
            self.wait_for_firewall().await;
        }
        let Some(timeout) = timeout.filter(|_| joined_or_joining) else {
            return Ok(ConnectivityReport {
                role: join_result?,
                problems: Vec::new(),
                warnings: Vec::new(),
                is_plain_text: false,
            });
        };
        match self.check_connectivity(timeout).await {
            Ok(connectivity_report) if connectivity_report.problems.is_empty() => Ok(connectivity_report),
            // It would work, and get tasks. A manager stays, because its leaving could cost the quorum.
            Ok(report) if report.is_plain_text && report.role == Role::Worker => {
                self.swarm_leave(false, program).await?;
                let problems = report.format_problems();
                Err(Error::new(
                    ErrorKind::Unavailable,
                    format!(
                        "This node has left the swarm again. Remove its entry on a manager with `skep node rm`.\n{problems}"
                    ),
                ))
            }
            Ok(connectivity_report) => {
                Err(failed_check_error(connectivity_report.role, &connectivity_report.format_problems()))
            }
            Err(error) => Err(failed_check_error(join_result?, &format!("  {}", chain_of(&error)))),
        }
    }

    async fn request_membership(&self, request: &docker::JoinRequest, agent_program: &AgentProgram) -> Result<Role> {
        reject_unknown_fields(&request.other)?;
        let availability = parse_initial_availability(&request.availability)?;
        self.require_root()?;
        if self.is_in_swarm() {
            return Err(Error::conflict(ALREADY_IN_SWARM));
        }
        if request.join_token.is_empty() {
            return Err(Error::bad_argument("a join token is required: --token or --token-file"));
        }
        if !request.join_token.starts_with("SWMTKN-1-") {
            return Err(Error::bad_argument("invalid join token: it has to look like SWMTKN-1-…"));
        }
        let manager_addresses = resolve_manager_addresses(request.remote_addrs.as_deref().unwrap_or_default()).await?;
        let node_addresses = resolve_join_addresses(
            &request.listen_addr,
            non_empty(&request.advertise_addr),
            non_empty(&request.data_path_addr),
            // VXLAN between the nodes is IPv4.
            manager_addresses
                .iter()
                .filter(|manager| manager.is_ipv4())
                .find_map(|manager| address_towards(*manager).ok()),
            &addresses::interfaces()?,
        )?;
        self.store_advertised_settings(&request.advertised)?;
        let request = JoinRequest {
            listen_addr: node_addresses.listen.to_string(),
            advertise_addr: node_addresses.advertise.to_string(),
            data_path_addr: node_addresses.data_path,
            token: request.join_token.clone(),
            remote_addrs: manager_addresses.iter().map(SocketAddr::to_string).collect(),
            availability: availability.into(),
        };
        let agent = Agent::connect_or_spawn(self, agent_program).await?;
        match agent.client.join(request).await {
            Ok(response) => Ok(match response.role() {
                NodeRole::Worker => Role::Worker,
                NodeRole::Manager => Role::Manager,
            }),
            Err(error) => {
                agent.stop_if_unused(self).await;
                Err(error.into())
            }
        }
    }

    /// The replicas that have files on this node's disk, each with its volume or directory.
    ///
    /// # Errors
    /// The containers cannot be read.
    pub async fn service_data_here(&self) -> Result<Vec<String>> {
        let runtime = self.runtime()?;
        try_blocking(move || skep_worker::replica_data_here(&runtime)).await
    }

    /// Leaves the swarm. The last manager keeps a snapshot of its services and secrets. Returns a warning about what remains, if anything.
    ///
    /// # Errors
    /// [`ErrorKind::NotInSwarm`]. Without `force`, also if the swarm needs this manager, or a replica has its data here.
    pub async fn swarm_leave(&self, force: bool, agent_program: &AgentProgram) -> Result<Option<String>> {
        self.leave(force, force, agent_program).await
    }

    /// Leaves the swarm by force, and keeps no snapshot of it.
    ///
    /// # Errors
    /// [`ErrorKind::NotInSwarm`].
    pub async fn erase_swarm(&self, agent_program: &AgentProgram) -> Result<Option<String>> {
        self.leave(true, false, agent_program).await
    }

    async fn leave(&self, force: bool, keeps_state: bool, agent_program: &AgentProgram) -> Result<Option<String>> {
        self.require_root()?;
        if !self.is_in_swarm() {
            return Err(Error::new(ErrorKind::NotInSwarm, "This node is not part of a swarm"));
        }
        if !force && let data @ [_, ..] = &self.service_data_here().await?[..] {
            return Err(Error::conflict(format!(
                "this node has the only copy of the data of {}. Move it first, with `skep node update --availability drain --move-volumes {}` \
                 or `skep volume move` on a manager. With --force, the files stay here, and those tasks stop and wait for them",
                data.join(", "),
                skep_common::procfs::hostname()
            )));
        }
        // Start the agent if necessary: leaving must also work while it is not running.
        let agent = Agent::connect_or_spawn(self, agent_program).await?;
        let saved = if keeps_state { self.save_if_last_manager().await } else { None };
        // The client removes the snapshots, because a restore sends the agent the same request, and then still needs to read one.
        let snapshots = skep_cluster_store::backup::UpgradeSnapshots::new(&self.roots().root);
        let remove_snapshots = || if saved.is_none() { snapshots.remove_all() } else { Ok(()) };
        if force {
            // None may remain if this process is killed. The second attempt reports an error.
            remove_snapshots().ok();
        }
        let response = agent.client.leave(LeaveRequest { force }).await?;
        let engine = self.clone();
        let close_ports_result = try_blocking(move || engine.close_unused_swarm_ports()).await;
        remove_snapshots().map_err(|error| {
            Error::from(error).because("this node left the swarm, but a snapshot with its secrets remains: delete it")
        })?;
        let open_ports =
            close_ports_result.err().map(|error| format!("the swarm's ports are still open: {}", chain_of(&error)));
        let kept = saved.map(|path| {
            format!(
                "this was the last manager, so the swarm's services and secrets are saved in {0}. `skep swarm snapshot restore {0}` brings \
                 them back. Delete that directory if you do not need them",
                path.display()
            )
        });
        let warnings = [non_empty(&response.warning), open_ports.as_deref(), kept.as_deref()];
        let warnings = Vec::from_iter(warnings.into_iter().flatten());
        Ok((!warnings.is_empty()).then(|| warnings.join("; ")))
    }
}

fn failed_check_error(role: Role, problems: &str) -> Error {
    let force_flag = if role == Role::Manager { " --force" } else { "" };
    let message = format!(
        "This node is now in the swarm with the role {}, but does not work properly:\n{problems}\nIt stays in the swarm \
         and may get tasks. Fix the cause and run `skep swarm check`, or run `skep swarm leave{force_flag}`. \
         `skep swarm join --no-check` omits this check.",
        role.word()
    );
    Error::new(ErrorKind::Unavailable, message)
}

/// Returns `Some(text)`, or `None` if `text` is empty.
pub(super) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// The settings that `force_new_cluster` changes, other than autolock. Docker's clients send a period of 0 for unset.
fn requested_settings_change(request: &docker::InitRequest) -> Result<SwarmChange> {
    let docker::SwarmSpec { orchestration, raft, dispatcher, ca_config, task_defaults, .. } = &request.spec;
    Ok(SwarmChange {
        node_cert_expiry_ns: ca_config.node_cert_expiry.filter(|time| *time != 0),
        dispatcher_heartbeat_ns: dispatcher.heartbeat_period.filter(|time| *time != 0),
        task_history_limit: orchestration.task_history_retention_limit,
        max_snapshots: raft.keep_old_snapshots,
        snapshot_interval: raft.snapshot_interval.filter(|entries| *entries != 0),
        placement_strategy: orchestration
            .placement_strategy
            .as_deref()
            .map(PlacementStrategy::from_name)
            .transpose()?,
        autolock: None,
        default_volume_affinity: orchestration.default_volume_affinity,
        external_cas: ca_config.external_cas.clone().filter(|authorities| !authorities.is_empty()),
        log_driver: task_defaults.log_driver.clone(),
        proxy: request.spec.proxy.clone(),
    })
}

fn to_cluster_spec(spec: &docker::SwarmSpec) -> ClusterSpec {
    ClusterSpec {
        annotations: Some(Annotations {
            name: settings::NAME.to_owned(),
            labels: spec.labels.clone().unwrap_or_default(),
        }),
        task_history_limit: spec.orchestration.task_history_retention_limit,
        snapshot_interval: spec.raft.snapshot_interval.unwrap_or_default(),
        max_snapshots: spec.raft.keep_old_snapshots.unwrap_or_default(),
        dispatcher_heartbeat_ns: spec.dispatcher.heartbeat_period.unwrap_or(HEARTBEAT_NS),
        node_cert_expiry_ns: spec.ca_config.node_cert_expiry.unwrap_or(CERTIFICATE_EXPIRY_DEFAULT_NS),
        force_rotate: spec.ca_config.force_rotate.unwrap_or_default(),
        autolock: spec.encryption_config.auto_lock_managers,
        ..ClusterSpec::default()
    }
}

/// Derives missing addresses from the others and from the interfaces in `host_addresses`.
pub(super) fn resolve_node_addresses(
    listen_address: &str,
    advertise_address: Option<&str>,
    data_path: Option<&str>,
    host_addresses: &[InterfaceAddress],
) -> Result<Addresses> {
    let listen_address = addresses::resolve_socket_address(listen_address, addresses::PORT, host_addresses)?;
    let advertise_address = addresses::choose_advertise_address(advertise_address, listen_address, host_addresses)?;
    let data_path = match data_path {
        Some(requested_address) => addresses::resolve_socket_address(requested_address, 0, host_addresses)?.ip(),
        None => advertise_address.ip(),
    };
    Ok(Addresses { listen: listen_address, advertise: advertise_address, data_path: data_path.to_string() })
}

/// The listen, advertise and data path addresses for `force_new_cluster`; "" for each that the request leaves
/// unchanged.
fn resolve_changed_addresses(
    request: &docker::InitRequest,
    host_addresses: &[InterfaceAddress],
) -> Result<[String; 3]> {
    let resolve_if_set = |requested_address: &str| match requested_address {
        "" => Ok(String::new()),
        requested_address => addresses::resolved(requested_address, host_addresses),
    };
    let listen_address =
        non_empty(&request.listen_addr).filter(|listen_address| *listen_address != LISTEN_DEFAULT).unwrap_or_default();
    Ok([
        resolve_if_set(listen_address)?,
        resolve_if_set(&request.advertise_addr)?,
        resolve_if_set(&request.data_path_addr)?,
    ])
}

/// By default, a joining node advertises the address from which it reaches the manager.
fn resolve_join_addresses(
    listen_address: &str,
    advertise_address: Option<&str>,
    data_path: Option<&str>,
    source_ip_to_manager: Option<IpAddr>,
    host_addresses: &[InterfaceAddress],
) -> Result<Addresses> {
    let listens_everywhere =
        addresses::resolve_socket_address(listen_address, addresses::PORT, host_addresses)?.ip().is_unspecified();
    let source_ip = source_ip_to_manager
        .filter(|source_ip| listens_everywhere && !source_ip.is_loopback())
        .map(|source_ip| source_ip.to_string());
    resolve_node_addresses(listen_address, advertise_address.or(source_ip.as_deref()), data_path, host_addresses)
}

/// Resolves managers given as `HOST[:PORT]`, IPv4 addresses first. Only one has to resolve.
async fn resolve_manager_addresses(remote_addrs: &[String]) -> Result<Vec<SocketAddr>> {
    let (mut manager_addresses, mut failure) = (Vec::new(), None);
    for text in remote_addrs {
        let (host, port) = addresses::split_host_port(text, addresses::PORT)?;
        let host = host.trim_matches(['[', ']']);
        match skep_http::resolve_host_name(host).await {
            Ok(ips) => manager_addresses.extend(ips.into_iter().map(|address| SocketAddr::new(address, port))),
            Err(reason) => failure = Some(reason),
        }
    }
    manager_addresses.sort_by_key(SocketAddr::is_ipv6);
    match failure {
        Some(reason) if manager_addresses.is_empty() => {
            Err(Error::bad_argument(format!("cannot find the manager: {reason}")))
        }
        _ => Ok(manager_addresses),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn join_resolves_manager_host_names_and_default_port() {
        let remote_addrs = ["10.0.0.1", "[fd00::1]", "manager.localhost:99"].map(str::to_owned);
        let found = resolve_manager_addresses(&remote_addrs).await.unwrap_or_default();
        let found: Vec<String> = found.iter().map(SocketAddr::to_string).collect();
        assert_eq!(found, ["10.0.0.1:2377", "127.0.0.1:99", "[fd00::1]:2377", "[::1]:99"]);
    }

    #[test]
    fn force_new_cluster_changes_only_specified_settings() {
        let changed = |json: &str| {
            let request: docker::InitRequest = serde_json::from_str(json).map_err(|error| error.to_string())?;
            requested_settings_change(&request).map_err(|error| error.to_string())
        };
        assert_eq!(
            changed(include_str!("../../../tests/fixtures/request-swarm-init.json")),
            Ok(SwarmChange::default())
        );
        let limit = SwarmChange { task_history_limit: Some(5), ..SwarmChange::default() };
        assert_eq!(changed(r#"{"Spec": {"Orchestration": {"TaskHistoryRetentionLimit": 5}}}"#), Ok(limit));
    }

    #[test]
    fn join_advertises_source_address_of_route_to_manager() {
        let host_addresses =
            [InterfaceAddress { interface: "eth0".to_owned(), address: [10, 0, 0, 9].into(), is_device: true }];
        for (listen, requested, source_ip, advertised) in [
            (LISTEN_DEFAULT, None, [10_u8, 8, 0, 2], "10.8.0.2:2377"),
            (LISTEN_DEFAULT, None, [127, 0, 0, 1], "10.0.0.9:2377"),
            (LISTEN_DEFAULT, Some("eth0"), [10, 8, 0, 2], "10.0.0.9:2377"),
            ("eth0:99", None, [10, 8, 0, 2], "10.0.0.9:99"),
        ] {
            let at = resolve_join_addresses(listen, requested, None, Some(IpAddr::from(source_ip)), &host_addresses);
            assert_eq!(at.ok().map(|at| at.advertise.to_string()).as_deref(), Some(advertised));
        }
    }

    #[test]
    fn force_new_cluster_changes_only_specified_addresses() {
        let eth1 = InterfaceAddress { interface: "eth1".to_owned(), address: [10, 0, 0, 9].into(), is_device: true };
        let changed = |listen: &str, advertise: &str| {
            let (listen_addr, advertise_addr) = (listen.to_owned(), advertise.to_owned());
            let request = docker::InitRequest { listen_addr, advertise_addr, ..docker::InitRequest::default() };
            resolve_changed_addresses(&request, std::slice::from_ref(&eth1))
        };
        assert_eq!(changed(LISTEN_DEFAULT, "").ok(), Some(["", "", ""].map(str::to_owned)));
        assert_eq!(changed("eth1:99", "eth1").ok(), Some(["10.0.0.9:99", "10.0.0.9", ""].map(str::to_owned)));
        assert!(changed("", "eth7").is_err());
    }

    #[test]
    fn node_availability_is_parsed_case_insensitively() {
        assert_eq!(parse_availability("Drain").ok(), Some(NodeAvailability::Drain));
        assert!(parse_availability("maybe").is_err());
    }
}
