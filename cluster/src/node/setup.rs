//! Creates the node's state for `swarm init` and `swarm join`. The files are written to a staging directory, then
//! renamed into place atomically.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use skep_cluster_api::{InitRequest, JoinRequest};
use skep_cluster_manager::ca;
use skep_cluster_model::{NodeRole, is_usable_data_path_address};
use skep_cluster_transport::pki::{self, CaError, IssuedCertificate, JoinParams, JoinToken, NodeKey};
use skep_cluster_transport::{self as transport, Caller, DEFAULT_PORT, WireError};
use skep_common::ErrorKind;
use tokio::net::TcpListener;

use super::layout::{Layout, create_private_dir, remove_dir};
use super::local::StartResponder;
use super::state::{NodeFiles, State, StoredManager, parse_availability};
use super::{NodeConfig, NodeError, bootstrap};

/// A node's addresses in their stored form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Addresses {
    pub listen: String,
    pub advertise: String,
    pub data_path: String,
}

/// The result of creating a node's files.
pub(super) struct SetupOutcome {
    /// A manager's listener, which was bound before any file was written.
    pub listener: Option<TcpListener>,
    /// The unlock key needed to decrypt the newly created node state files. `None` if autolock is disabled.
    pub unlock_key: Option<skep_cluster_transport::pki::UnlockKey>,
}

/// A node whose swarm state files have been created but which has not started yet, with the responder for the API request that waits for
/// the start.
pub(super) struct PendingActivation {
    pub setup: SetupOutcome,
    pub responder: StartResponder,
}

/// Docker's error message for a second init or join.
pub(super) fn already_in_swarm_error() -> NodeError {
    NodeError::refused(
        ErrorKind::Conflict,
        "This node is already part of a swarm. Use \"skep swarm leave\" to leave this swarm and join another one.",
    )
}

/// Creates the files of a new swarm's first manager.
///
/// # Errors
/// If the request is invalid or a file cannot be created. No partial state remains.
pub(super) async fn create_first_manager_state(
    config: &NodeConfig,
    layout: &Layout,
    request: InitRequest,
) -> Result<SetupOutcome, NodeError> {
    if let Some(backup_source) = &request.restore {
        return super::restore::restore_swarm_from_backup(config, layout, &request, backup_source).await;
    }
    let addresses = parse_addresses(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)?;
    if addresses.advertise.is_empty() {
        return Err(NodeError::refused(
            ErrorKind::BadArgument,
            "could not choose an IP address to advertise - specify one with --advertise-addr",
        ));
    }
    let listener = bind_manager_port(&addresses.listen).await?;
    let description = config.executor.describe(&addresses.data_path).await?;
    let env = &config.env;
    let root_ca = ca::generate_root_ca(env.clock.now())?;
    let caller = Caller {
        node_id: env.random.id().into(),
        role: NodeRole::Manager,
        cluster_id: env.random.id(),
        addr: addresses.advertise.parse().ok(),
    };
    let key = NodeKey::generate()?;
    let root = pki::RootKey {
        cert_pem: String::from_utf8_lossy(&root_ca.cert_pem).into_owned(),
        key_pem: String::from_utf8_lossy(&root_ca.key_pem).into_owned(),
    };
    let validity = bootstrap::node_certificate_validity(request.spec.as_ref());
    let cert_chain = pki::sign_node(&root, &key.request_pem, &caller, validity, env.clock.now())?;
    let issued_certificate = IssuedCertificate {
        node_id: caller.node_id.to_string(),
        role: NodeRole::Manager,
        chain_pem: cert_chain.into_bytes(),
        cluster_id: caller.cluster_id.clone(),
    };
    let local_manager =
        StoredManager { node_id: issued_certificate.node_id.clone(), addr: addresses.advertise.clone() };
    let node_state = State::new(&issued_certificate, addresses, vec![local_manager]);
    let transaction = bootstrap::build_bootstrap_transaction(&caller, root_ca.clone(), request, description, env)?;
    create_state_dir(layout, |dir| {
        let files = NodeFiles::create(dir, &root_ca.cert_pem, &key, &issued_certificate.chain_pem, &node_state)?;
        bootstrap::save_bootstrap_transaction(&files.bootstrap_path(), &files.disk_key(), &transaction)
    })?;
    Ok(SetupOutcome { listener: Some(listener), unlock_key: None })
}

/// Obtains a certificate from one of the given managers and creates the node's files.
///
/// # Errors
/// If no manager responds, or one rejects the request. No local state remains.
pub(super) async fn create_joining_node_state(
    config: &NodeConfig,
    layout: &Layout,
    request: JoinRequest,
) -> Result<SetupOutcome, NodeError> {
    let token = JoinToken::parse(&request.token)?;
    let requested_addresses = parse_addresses(&request.listen_addr, &request.advertise_addr, &request.data_path_addr)?;
    let listener = bind_manager_port(&requested_addresses.listen).await;
    let join_params = JoinParams {
        token: token.to_string(),
        availability: parse_availability(request.availability),
        unable_to_manage: listener
            .as_ref()
            .err()
            .map(|error| skep_cluster_model::error::format_error_chain(error))
            .unwrap_or_default(),
    };
    let mut failure = None;
    for manager_addr in &request.remote_addrs {
        // Issuing the certificate adds a node to the swarm, so do everything that can fail locally first.
        let addresses = fill_default_addresses(requested_addresses.clone(), manager_addr)?;
        let key = NodeKey::generate()?;
        match request_first_certificate(config, manager_addr, &token, &key, join_params.clone()).await {
            Ok((root_pem, issued_certificate)) => {
                let listener = match issued_certificate.role {
                    NodeRole::Manager => Some(listener?),
                    NodeRole::Worker => None,
                };
                let managers = request.remote_addrs.iter();
                let managers =
                    managers.map(|addr| StoredManager { node_id: String::new(), addr: addr.clone() }).collect();
                let mut state = State::new(&issued_certificate, addresses, managers);
                if issued_certificate.role == NodeRole::Worker {
                    state.detours.clone_from(&request.remote_addrs);
                }
                create_state_dir(layout, |dir| {
                    NodeFiles::create(dir, &root_pem, &key, &issued_certificate.chain_pem, &state).map(drop)
                })?;
                return Ok(SetupOutcome { listener, unlock_key: None });
            }
            // Another manager may be reachable, but none would judge the token differently.
            Err(error @ CaError::Unreachable { .. }) => failure = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Err(failure.map_or(NodeError::Wire(WireError::NoManagers), NodeError::from))
}

async fn request_first_certificate(
    config: &NodeConfig,
    manager_addr: &str,
    token: &JoinToken,
    key: &NodeKey,
    join_params: JoinParams,
) -> Result<(Vec<u8>, IssuedCertificate), CaError> {
    let clock = &config.env.clock;
    let root = pki::fetch_root_certificate(manager_addr, token, config.timing, clock).await?;
    let channel = transport::channel_with_tls_config(
        manager_addr,
        config.timing,
        clock,
        transport::pinned_client(&root, clock)?,
    )?;
    let issued_certificate = pki::request_certificate(channel, manager_addr, key, join_params, config.timing).await?;
    pki::check_certificate_valid_now(&issued_certificate.chain_pem, clock.now())?;
    Ok((root, issued_certificate))
}

/// Fills in unset advertise and data path addresses with the source address from which this node reaches the manager.
fn fill_default_addresses(mut addresses: Addresses, manager_addr: &str) -> Result<Addresses, NodeError> {
    let is_unspecified = |addr: &str| addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
    if addresses.advertise.is_empty() || is_unspecified(&addresses.advertise) {
        let target = transport::parse_address(manager_addr, DEFAULT_PORT)?;
        let source_ip = transport::address_towards(target)
            .map_err(|source| WireError::Connect { addr: manager_addr.to_owned(), source })?;
        let port = addresses.listen.parse::<SocketAddr>().map_or(DEFAULT_PORT, |addr| addr.port());
        addresses.advertise = transport::join_host_port(source_ip, port);
    }
    if addresses.data_path.parse::<IpAddr>().map_or(true, |ip| ip.is_unspecified()) {
        addresses.data_path = ip_of_socket_addr(&addresses.advertise);
        check_data_path_address(&addresses.data_path)?;
    }
    Ok(addresses)
}

/// Parses the addresses that the user gave and derives the missing ones. An empty string means unset.
///
/// # Errors
/// If an address is malformed or unsuitable for its purpose.
pub(super) fn parse_addresses(
    listen_addr: &str,
    advertise_addr: &str,
    data_path: &str,
) -> Result<Addresses, NodeError> {
    let mut listen_addr =
        transport::parse_address(if listen_addr.is_empty() { "0.0.0.0" } else { listen_addr }, DEFAULT_PORT)?;
    let advertise_addr = match advertise_addr {
        "" if listen_addr.ip().is_unspecified() => String::new(),
        "" => listen_addr.to_string(),
        text => transport::parse_address(text, listen_addr.port())?.to_string(),
    };
    // In Docker, 0.0.0.0 means both IPv4 and IPv6.
    if listen_addr.ip().is_unspecified() && advertise_addr.parse::<SocketAddr>().is_ok_and(|addr| addr.is_ipv6()) {
        listen_addr.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let data_path = match data_path {
        "" => ip_of_socket_addr(&advertise_addr),
        text => transport::parse_address(text, DEFAULT_PORT)?.ip().to_string(),
    };
    check_data_path_address(&data_path)?;
    Ok(Addresses { listen: listen_addr.to_string(), advertise: advertise_addr, data_path })
}

/// Validates the data path address: VXLAN between nodes uses IPv4. It is unspecified until the node knows its address.
fn check_data_path_address(addr: &str) -> Result<(), NodeError> {
    match addr.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() && !is_usable_data_path_address(addr) => Err(NodeError::refused(
            ErrorKind::BadArgument,
            format!("data path address {addr} is not a node's IPv4 address - specify one with --data-path-addr"),
        )),
        _ => Ok(()),
    }
}

fn ip_of_socket_addr(addr: &str) -> String {
    addr.parse::<SocketAddr>().map(|addr| addr.ip().to_string()).unwrap_or_default()
}

/// Opens the manager's port.
///
/// # Errors
/// If the address is malformed or cannot be bound.
pub(super) async fn bind_manager_port(listen_addr: &str) -> Result<TcpListener, NodeError> {
    let addr = transport::parse_address(listen_addr, DEFAULT_PORT)?;
    transport::bind_node_listener(addr).await.map_err(|source| NodeError::Wire(WireError::Listen { addr, source }))
}

/// Creates the node's state directory, populated by `write_files`.
///
/// # Errors
/// If `write_files` or the rename fails. No partial state remains.
pub(super) fn create_state_dir(
    layout: &Layout,
    write_files: impl FnOnce(PathBuf) -> Result<(), NodeError>,
) -> Result<(), NodeError> {
    let dir = layout.staging_dir();
    remove_dir(&dir)?;
    create_private_dir(&dir)?;
    let result = write_files(dir.clone()).and_then(|()| layout.commit_staging_dir());
    if result.is_err() {
        remove_dir(&dir)?;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn manager_port_clamps_tcp_mss_to_fit_tunnels() {
        let listener = bind_manager_port("127.0.0.1:0").await.unwrap();
        let caller = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        for end in [caller, listener.accept().await.unwrap().0] {
            assert!(socket2::SockRef::from(&end).tcp_mss().unwrap() <= 1220);
        }
    }

    #[test]
    fn missing_listen_advertise_and_data_path_addresses_are_derived() {
        let parsed = parse_addresses("", "10.0.0.1", "").unwrap();
        assert_eq!((parsed.listen.as_str(), parsed.advertise.as_str()), ("0.0.0.0:2377", "10.0.0.1:2377"));
        assert_eq!(parsed.data_path, "10.0.0.1");
        let parsed = parse_addresses("127.0.0.1:99", "", "10.0.0.2").unwrap();
        assert_eq!((parsed.advertise.as_str(), parsed.data_path.as_str()), ("127.0.0.1:99", "10.0.0.2"));
        assert_eq!(parse_addresses("", "", "").unwrap().advertise, "");
        assert!(parse_addresses("", "no-such-name", "").is_err());
        assert!(parse_addresses("", "fd00::1", "").unwrap_err().to_string().contains("--data-path-addr"));
        assert_eq!(parse_addresses("", "fd00::1", "10.0.0.2").unwrap().data_path, "10.0.0.2");
    }

    #[test]
    fn wildcard_listen_address_becomes_ipv6_when_advertising_ipv6() {
        let listen = |requested| parse_addresses(requested, "fd00::1", "10.0.0.2").unwrap().listen;
        assert_eq!(listen("0.0.0.0:99"), "[::]:99");
        assert_eq!(listen("10.0.0.2"), "10.0.0.2:2377");
    }
}
