//! Creates, inspects, lists, removes and prunes local and swarm networks.

mod diagnose;
mod list;
mod remove;
mod status;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_cluster_api::{
    Annotations, CreateNetworkRequest, GetNetworkRequest, GetNetworkResponse, IpamConfig, NetworkSpec as SwarmSpec,
};
use skep_common::blocking::try_blocking;
use skep_net::{Ipv6Pool, NetworkDefinition, NetworkDriver, NetworkSpec, NetworkView};

pub use self::diagnose::Examined;
pub use self::list::{ListNetworks, ListedNetworks, is_builtin};
pub use self::remove::{PruneNetworks, PrunedNetworks};
pub use self::status::{Status, status};
use crate::ErrorKind;
use crate::convert::network;
pub(crate) use crate::convert::network::BRIDGE_OPTION;
use crate::docker::network::{CreateRequest, IpamConfig as IpamPool, Network};
use crate::docker::{reject_if_set, reject_unknown_fields};
use crate::engine::Engine;
use crate::error::{Error, Result};

/// The timeout for asking the swarm whether a name is taken. Local networks can be created without its response.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl Engine {
    /// Rejects a name that a local and a swarm network would share: containers would resolve it to one network,
    /// services to the other. Only a manager knows the swarm's names.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a local and a swarm network would have the same name.
    pub(crate) async fn reject_duplicate_network_name(&self, request: &CreateRequest) -> Result<()> {
        if !self.is_in_swarm() || request.config_only == Some(true) {
            return Ok(());
        }
        let name = request.name.as_str();
        let is_name_taken = if request.driver == "overlay" || request.scope.as_deref() == Some("swarm") {
            let local_network = self
                .local_network_view_async(name)
                .await
                .ok()
                .flatten()
                .filter(is_local_scope)
                .and_then(|view| view.definition);
            local_network.is_some_and(|network| network.name == name && network.resolves_container_names())
        } else {
            let swarm_lookup = tokio::time::timeout(NAME_CHECK_TIMEOUT, self.get_swarm_network(name.to_owned())).await;
            matches!(swarm_lookup, Ok(Ok(response)) if response.network.as_ref().is_some_and(|swarm_network| network::swarm_network_to_list_entry(swarm_network).name == name))
        };
        match is_name_taken {
            true => Err(Error::conflict(format!("network with name {name} already exists"))),
            false => Ok(()),
        }
    }

    /// Creates an overlay network in the swarm, or a bridge network on this host. Returns its ID.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid option, [`ErrorKind::NotSupported`] for an unsupported one, [`ErrorKind::Conflict`] for a
    /// name that is taken, or the swarm's error for an overlay.
    pub async fn create_network(&self, request: &CreateRequest) -> Result<String> {
        self.reject_duplicate_network_name(request).await?;
        let (engine, owned_request) = (self.clone(), request.clone());
        match try_blocking(move || engine.create_network_blocking(&owned_request)).await? {
            Some(network_id) => Ok(network_id),
            None => self.create_overlay(request).await,
        }
    }

    /// [`Self::create_network`] without an async runtime: blocks and creates a local network. Returns `None` for an
    /// overlay, which the swarm creates. Does not check the name against the swarm.
    ///
    /// # Errors
    /// As [`Self::create_network`].
    pub fn create_network_blocking(&self, request: &CreateRequest) -> Result<Option<String>> {
        self.create_local_network(request, false)
    }

    /// Creates a network migrated from another engine on this host, which still holds its addresses.
    ///
    /// # Errors
    /// As [`Self::create_network`].
    pub(crate) async fn migrate_network(&self, request: &CreateRequest) -> Result<String> {
        let (engine, owned_request) = (self.clone(), request.clone());
        match try_blocking(move || engine.create_local_network(&owned_request, true)).await? {
            Some(network_id) => Ok(network_id),
            None => self.create_overlay(request).await,
        }
    }

    fn create_local_network(&self, request: &CreateRequest, is_migration: bool) -> Result<Option<String>> {
        reject_unsupported_options(request)?;
        let driver = if request.driver.is_empty() { "bridge" } else { request.driver.as_str() };
        // A config-only network is always local: as in Docker, driver and scope are ignored.
        let (driver, scope) = match request.config_only {
            Some(true) => ("bridge", None),
            _ => (driver, request.scope.as_deref()),
        };
        match (driver, scope) {
            ("overlay", _) => Ok(None),
            ("bridge" | "macvlan" | "ipvlan", Some("swarm")) if config_source_network(request).is_some() => Ok(None),
            ("bridge" | "macvlan" | "ipvlan", Some("swarm")) => Err(Error::bad_argument(format!(
                "a swarm-scoped {driver} network needs per-node settings: store them on each node with network \
                 create --config-only and refer to them with --config-from, or use the overlay driver"
            ))),
            ("bridge" | "macvlan" | "ipvlan", _) => {
                let mut spec = NetworkSpec { moves_here: is_migration, ..to_local_spec(request, driver)? };
                // Fail on an unreadable `daemon.json`, whose address pools would otherwise be silently ignored.
                let settings =
                    skep_common::daemon_json::read().map_err(|error| Error::bad_argument(error.to_string()))?;
                let defaults = settings.get("default-network-opts").and_then(|options| options[driver].as_object());
                for (name, value) in
                    defaults.into_iter().flatten().filter(|_| !is_migration && spec.config_from.is_none())
                {
                    spec.options
                        .entry(name.clone())
                        .or_insert(value.as_str().map_or_else(|| value.to_string(), str::to_owned));
                }
                let runtime = self.runtime()?;
                let created_network = runtime.net().create_network(&spec)?;
                runtime.journal().network("create", &created_network);
                Ok(Some(created_network.id.to_string()))
            }
            ("host" | "null" | "none", _) => {
                Err(Error::new(ErrorKind::Forbidden, format!("only one instance of \"{driver}\" network is allowed")))
            }
            (driver, _) => Err(Error::not_found(format!(
                "could not find plugin {driver} in v1 plugin registry: use bridge, macvlan, ipvlan or overlay"
            ))),
        }
    }

    /// Creates an overlay network in the swarm. Returns its ID.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] if the request is invalid, or the error that the swarm returns.
    pub(crate) async fn create_overlay(&self, request: &CreateRequest) -> Result<String> {
        let overlay_request = to_overlay_request(request)?;
        Ok(self.connect_to_local_agent().await?.create_network(overlay_request).await?.network.unwrap_or_default().id)
    }

    /// Inspects a network, combining local and swarm state.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the network does not exist, or if this node is a worker and does not have it. Also fails if the
    /// network is not on this host and the swarm cannot be queried.
    pub async fn inspect_network(&self, name: &str) -> Result<Network> {
        let (engine, owned_name) = (self.clone(), name.to_owned());
        match try_blocking(move || engine.inspect_network_blocking(&owned_name)).await? {
            Some(network) => Ok(network),
            None => self.inspect_overlay(name).await,
        }
    }

    /// [`Self::inspect_network`] without an async runtime: blocks and inspects a local network. Returns `None` if it
    /// may be a swarm network.
    ///
    /// # Errors
    /// As [`Self::inspect_network`].
    pub fn inspect_network_blocking(&self, name: &str) -> Result<Option<Network>> {
        let local_view = match self.local_network_view(name) {
            Err(error) if error.kind() == ErrorKind::BadArgument && self.is_in_swarm() => None,
            local_view => local_view?,
        };
        match local_view {
            Some(view)
                if is_local_scope(&view)
                    && view.definition.as_ref().is_some_and(|network| is_unambiguously_local(network, name)) =>
            {
                Ok(Some(network::local_view_to_docker(&view)))
            }
            _ if self.is_in_swarm() => Ok(None),
            Some(view) => Ok(Some(network::local_view_to_docker(&view))),
            None => Err(network_not_found_error(name)),
        }
    }

    /// Inspects a swarm network from the swarm's state, or else from this host's.
    ///
    /// # Errors
    /// As [`Self::inspect_network`].
    pub async fn inspect_overlay(&self, name: &str) -> Result<Network> {
        match self.resolve_network(name).await {
            Ok(ResolvedNetwork::Machines(view)) => Ok(network::local_view_to_docker(&view)),
            Ok(ResolvedNetwork::Swarms(response)) => {
                let id = response.network.as_ref().map_or("", |network| &network.id);
                Ok(network::swarm_network_to_docker(&response, self.local_network_view_async(id).await?.as_ref()))
            }
            // A worker cannot query the managers, but knows the networks that are set up on it.
            Err(error) => match self.local_network_view_async(name).await? {
                Some(view) => Ok(network::local_view_to_docker(&view)),
                // As in Docker. Compose creates a project's network only after this answer.
                None if error.kind() == ErrorKind::NotAManager => Err(Error::not_found(format!(
                    "network {name} not found (only a manager knows the swarm networks that this node does not use)"
                ))),
                None => Err(error),
            },
        }
    }

    /// Resolves a name that is not clearly a local network's: to the swarm network of that name, or else to the local
    /// or swarm network with that id prefix.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no network matches, or [`ErrorKind::BadArgument`] if the prefix matches both a local and a swarm network.
    /// Also fails if the swarm cannot be queried.
    pub(crate) async fn resolve_network(&self, name: &str) -> Result<ResolvedNetwork> {
        let local_view = match self.local_network_view_async(name).await {
            // The name is a prefix of the IDs of several local networks.
            Err(error) if error.kind() == ErrorKind::BadArgument => {
                let exact_match = self
                    .get_swarm_network(name.to_owned())
                    .await
                    .ok()
                    .filter(|swarm_network| matches_id_or_name(swarm_network, name));
                return exact_match.map(|response| ResolvedNetwork::Swarms(Box::new(response))).ok_or(error);
            }
            local_view => local_view?.filter(is_local_scope),
        };
        match (self.get_swarm_network(name.to_owned()).await, local_view) {
            (Err(error), Some(view)) if error.kind() == ErrorKind::NotAManager && has_name(&view, name) => {
                Ok(ResolvedNetwork::Machines(Box::new(view)))
            }
            (Ok(response), Some(view)) if !matches_id_or_name(&response, name) && has_name(&view, name) => {
                Ok(ResolvedNetwork::Machines(Box::new(view)))
            }
            (Ok(response), Some(_)) if !matches_id_or_name(&response, name) => {
                Err(Error::bad_argument(format!("network {name} is ambiguous (2 matches found based on ID prefix)")))
            }
            (Ok(response), _) => Ok(ResolvedNetwork::Swarms(Box::new(response))),
            (Err(error), Some(view)) if error.kind() == ErrorKind::NotFound => {
                Ok(ResolvedNetwork::Machines(Box::new(view)))
            }
            (Err(error), None) if error.kind() == ErrorKind::NotFound => Err(network_not_found_error(name)),
            (Err(error), _) => Err(error),
        }
    }

    async fn local_network_view_async(&self, name: &str) -> Result<Option<NetworkView>> {
        let (engine, owned_name) = (self.clone(), name.to_owned());
        try_blocking(move || engine.local_network_view(&owned_name)).await
    }

    fn local_network_view(&self, name: &str) -> Result<Option<NetworkView>> {
        match self.runtime()?.net().inspect_network(name) {
            Ok(view) => Ok(Some(view)),
            Err(skep_net::Error::NetworkNotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn get_swarm_network(&self, name: String) -> Result<GetNetworkResponse> {
        Ok(self.connect_to_local_agent().await?.get_network(GetNetworkRequest { r#ref: name }).await?)
    }
}

/// Builds the request that creates the network in the swarm.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for invalid settings, such as an IPv6 gateway, or [`ErrorKind::NotSupported`] for unsupported ones, such as
/// disabling IPv4.
pub(crate) fn to_overlay_request(request: &CreateRequest) -> Result<CreateNetworkRequest> {
    if request.enable_ipv4 == Some(false) {
        let message =
            "IPv4 cannot be disabled in a Swarm scoped network: its IPv6 addresses are derived from the IPv4 ones";
        return Err(Error::new(ErrorKind::NotSupported, message));
    }
    let Pools { ipv4, ipv6 } = parse_address_pools(request)?;
    if ipv6.as_ref().is_some_and(|pool| Ipv6Pool { subnet: pool.subnet, ..Ipv6Pool::default() } != *pool) {
        return Err(Error::bad_argument(
            "on an overlay the IPv6 addresses follow from the IPv4 addresses: leave out the IPv6 gateway, range and \
             auxiliary addresses",
        ));
    }
    let ipv6_subnet = ipv6.map(|pool| match pool.subnet {
        Some(requested_subnet) if requested_subnet.addr().is_unspecified() => {
            Ipv6Net::new(skep_net::unique_local_subnet().addr(), requested_subnet.prefix_len())
                .map_or(requested_subnet, |subnet| subnet.trunc())
        }
        subnet => subnet.unwrap_or_else(skep_net::unique_local_subnet),
    });
    let ipam_configs = ipv4.iter().map(|pool| IpamConfig {
        subnet: pool.subnet.to_string(),
        gateway: pool.gateway.map(|gateway| gateway.to_string()).unwrap_or_default(),
        range: pool.range.map(|range| range.to_string()).unwrap_or_default(),
        reserved: pool.reserved.iter().map(|(name, address)| (name.clone(), address.to_string())).collect(),
    });
    let labels = request.labels.clone().unwrap_or_default();
    let spec = SwarmSpec {
        annotations: Some(Annotations { name: request.name.clone(), labels: labels.into_iter().collect() }),
        driver: if request.driver.is_empty() { "overlay".to_owned() } else { request.driver.clone() },
        config_from: config_source_network(request).unwrap_or_default(),
        driver_options: request.options.clone().unwrap_or_default().into_iter().collect(),
        internal: request.internal,
        attachable: request.attachable,
        ingress: request.ingress,
        ipam: ipam_configs.collect(),
        ipv6_subnet: ipv6_subnet.map(|subnet| subnet.to_string()).unwrap_or_default(),
    };
    Ok(CreateNetworkRequest { spec: Some(spec) })
}

/// The local or swarm network that a name resolves to.
pub(crate) enum ResolvedNetwork {
    Machines(Box<NetworkView>),
    Swarms(Box<GetNetworkResponse>),
}

/// Whether the network is local, as opposed to this host's part of a swarm network.
fn is_local_scope(view: &NetworkView) -> bool {
    view.definition.as_ref().is_some_and(|network| !network.is_swarms)
}

/// Whether `name` refers to this local network regardless of the swarm's networks. That holds for the network's ID, and for its name unless
/// the name looks like a swarm network ID, because an ID match takes precedence.
pub(crate) fn is_unambiguously_local(network: &NetworkDefinition, name: &str) -> bool {
    const SWARM_ID_LENGTH: usize = 25;
    let is_base36 = name.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
    network.matches_name_or_id(name) && !(name.len() == SWARM_ID_LENGTH && is_base36)
}

fn has_name(view: &NetworkView, name: &str) -> bool {
    view.definition.as_ref().is_some_and(|network| network.name == name)
}

pub(crate) fn matches_id_or_name(response: &GetNetworkResponse, name: &str) -> bool {
    let Some(network) = &response.network else { return false };
    network.id == name || network::swarm_network_to_list_entry(network).name == name
}

fn network_not_found_error(name: &str) -> Error {
    Error::not_found(format!("network {name} not found"))
}

/// Rejects requested options that skep's networks do not support.
fn reject_unsupported_options(request: &CreateRequest) -> Result<()> {
    reject_unknown_fields(&request.other)?;
    let Some(ipam) = &request.ipam else { return Ok(()) };
    if let Some(option) = ipam.options.iter().flat_map(BTreeMap::keys).next() {
        let reason =
            format!("IPAM option {option} is not supported: addresses are chosen by --subnet, --ip-range and --ip");
        return Err(Error::new(ErrorKind::NotSupported, reason));
    }
    reject_if_set("IPAM.Driver", &Some(ipam.driver.as_str()).filter(|driver| *driver != "default"))
}

/// A network's requested address pools.
#[derive(Default)]
struct Pools {
    ipv4: Vec<Ipv4Pool>,
    ipv6: Option<Ipv6Pool>,
}

/// A subnet and its requested settings.
struct Ipv4Pool {
    subnet: Ipv4Net,
    gateway: Option<Ipv4Addr>,
    range: Option<Ipv4Net>,
    reserved: BTreeMap<String, Ipv4Addr>,
}

fn invalid_value_error(field: &str, text: &str) -> Error {
    Error::bad_argument(format!("invalid {field} {text}"))
}

fn non_empty(text: &Option<String>) -> Option<String> {
    text.clone().filter(|text| !text.is_empty())
}

fn parse_address_pools(request: &CreateRequest) -> Result<Pools> {
    let configs = request.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    let mut pools = Pools::default();
    for config in configs {
        match parse_optional_field("subnet", &config.subnet)? {
            Some(IpNet::V4(subnet)) => pools.ipv4.push(parse_ipv4_pool(subnet, config)?),
            Some(IpNet::V6(_)) if pools.ipv6.is_some() => return Err(multiple_subnets_error(&request.driver)),
            Some(IpNet::V6(subnet)) => pools.ipv6 = Some(parse_ipv6_pool(subnet, config)?),
            None => reject_addresses_without_subnet(config)?,
        }
    }
    match (request.enable_ipv6.flatten(), &pools.ipv6) {
        (Some(true), _) => _ = pools.ipv6.get_or_insert_default(),
        (_, Some(_)) => return Err(Error::bad_argument("an IPv6 subnet is for networks with IPv6: add --ipv6")),
        (_, None) => {}
    }
    let has_ipv4 = request.enable_ipv4 != Some(false);
    if !has_ipv4 && pools.ipv6.is_none() {
        return Err(Error::bad_argument("a network without IPv4 has to have IPv6: add --ipv6"));
    }
    if !has_ipv4 && !pools.ipv4.is_empty() {
        return Err(Error::bad_argument("an IPv4 subnet is for networks with IPv4: leave out --ipv4=false"));
    }
    Ok(pools)
}

/// The error for too many subnets. Only the bridge message is Docker's: its other drivers support several.
fn multiple_subnets_error(driver: &str) -> Error {
    match driver {
        "" | "bridge" => Error::forbidden("bridge driver doesn't support multiple subnets"),
        "overlay" => Error::bad_argument(
            "overlay networks have one IPv6 subnet at most; it must be large enough to map all of their IPv4 \
             addresses",
        ),
        _ => Error::bad_argument(format!("{driver} networks have one subnet of each family")),
    }
}

/// Rejects a gateway, range or auxiliary address that has no subnet.
fn reject_addresses_without_subnet(config: &IpamPool) -> Result<()> {
    let address_fields = [
        ("gateway", non_empty(&config.gateway).is_some()),
        ("range", non_empty(&config.ip_range).is_some()),
        ("aux-address", config.auxiliary_addresses.iter().flatten().next().is_some()),
    ];
    match address_fields.iter().find(|(_, is_set)| *is_set) {
        Some((field, _)) => Err(Error::bad_argument(format!("no matching subnet for {field}"))),
        None => Ok(()),
    }
}

fn parse_ipv4_pool(subnet: Ipv4Net, config: &IpamPool) -> Result<Ipv4Pool> {
    Ok(Ipv4Pool {
        subnet,
        gateway: parse_optional_field("gateway", &config.gateway)?,
        range: parse_optional_field("ip-range", &config.ip_range)?,
        reserved: parse_aux_addresses(config)?,
    })
}

fn parse_ipv6_pool(subnet: Ipv6Net, config: &IpamPool) -> Result<Ipv6Pool> {
    Ok(Ipv6Pool {
        subnet: Some(subnet),
        gateway: parse_optional_field("gateway", &config.gateway)?,
        ip_range: parse_optional_field("ip-range", &config.ip_range)?,
        reserved: parse_aux_addresses(config)?,
    })
}

fn parse_optional_field<T: FromStr>(field: &str, text: &Option<String>) -> Result<Option<T>> {
    non_empty(text).map(|text| text.parse().map_err(|_| invalid_value_error(field, &text))).transpose()
}

/// Parses auxiliary addresses, keyed by name.
fn parse_aux_addresses<T: FromStr>(config: &IpamPool) -> Result<BTreeMap<String, T>> {
    let entries = config.auxiliary_addresses.iter().flatten();
    entries
        .map(|(name, text)| Ok((name.clone(), text.parse().map_err(|_| invalid_value_error("aux-address", text))?)))
        .collect()
}

/// The network to take the configuration from.
fn config_source_network(request: &CreateRequest) -> Option<String> {
    request.config_from.as_ref()?.as_ref().map(|source| source.network.clone()).filter(|name| !name.is_empty())
}

fn to_local_spec(request: &CreateRequest, driver: &str) -> Result<NetworkSpec> {
    // `attachable` is accepted: any local container may join anyway, and Compose always sets it.
    if request.ingress {
        return Err(Error::bad_argument("--ingress is for overlay networks only: add --driver overlay"));
    }
    let Pools { mut ipv4, ipv6 } = parse_address_pools(request)?;
    let pool = ipv4.pop();
    if !ipv4.is_empty() {
        return Err(multiple_subnets_error(driver));
    }
    Ok(NetworkSpec {
        name: request.name.clone(),
        driver: match driver {
            "macvlan" => NetworkDriver::Macvlan,
            "ipvlan" => NetworkDriver::Ipvlan,
            _ => NetworkDriver::Bridge,
        },
        config_only: request.config_only == Some(true),
        config_from: config_source_network(request),
        swarm_id: None,
        subnet: pool.as_ref().map(|pool| pool.subnet),
        moves_here: false,
        gateway: pool.as_ref().and_then(|pool| pool.gateway),
        ip_range: pool.as_ref().and_then(|pool| pool.range),
        reserved: pool.map(|pool| pool.reserved).unwrap_or_default(),
        ipv6,
        ipv6_only: request.enable_ipv4 == Some(false),
        internal: request.internal,
        attachable: request.attachable,
        labels: request.labels.clone().unwrap_or_default(),
        options: request.options.clone().unwrap_or_default(),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;

    fn read_bridge(body: &str) -> Result<NetworkSpec> {
        let request: CreateRequest = serde_json::from_str(body).unwrap();
        reject_unsupported_options(&request)?;
        to_local_spec(&request, "bridge")
    }

    #[test]
    fn local_network_create_leaves_overlays_to_the_swarm_and_rejects_host_or_unknown_drivers() {
        let (root, run_root) = ("/nowhere/root".into(), "/nowhere/run".into());
        let engine = Engine::new(skep_runtime::Roots { root, run_root, cgroup_parent: "/skep".to_owned() });
        let create = |driver: &str| {
            let request = CreateRequest { name: "n".to_owned(), driver: driver.to_owned(), ..CreateRequest::default() };
            engine.create_network_blocking(&request)
        };
        assert_eq!(create("overlay").unwrap(), None);
        assert_eq!(create("host").unwrap_err().kind(), ErrorKind::Forbidden);
        assert_eq!(create("vxlan").unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn bridge_network_request_parses_subnet_gateway_and_ipv6_only() {
        let spec =
            read_bridge(r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"10.9.0.0/24","Gateway":"10.9.0.1"}]}}"#).unwrap();
        assert_eq!(spec.subnet.map(|subnet| subnet.to_string()).as_deref(), Some("10.9.0.0/24"));
        assert_eq!(spec.gateway, Some(Ipv4Addr::new(10, 9, 0, 1)));
        assert!(read_bridge(r#"{"Name":"n"}"#).unwrap().subnet.is_none());
        let six = read_bridge(r#"{"Name":"n","EnableIPv4":false,"EnableIPv6":true}"#).unwrap();
        assert!(six.ipv6_only && six.ipv6.is_some());
    }

    #[test]
    fn network_create_parses_gateway_and_ip_range_per_subnet() {
        let body = r#"{"Name":"n","Driver":"overlay","IPAM":{"Config":[{"Subnet":"10.9.0.0/24","Gateway":"10.9.0.9"},{},
            {"Subnet":"10.8.0.0/24","IPRange":"10.8.0.128/25","AuxiliaryAddresses":{"router":"10.8.0.7"}}]}}"#;
        let pools = parse_address_pools(&serde_json::from_str(body).unwrap()).unwrap();
        let [first, second] = &pools.ipv4[..] else { panic!("{} subnets", pools.ipv4.len()) };
        assert_eq!((first.gateway, first.range), (Some(Ipv4Addr::new(10, 9, 0, 9)), None));
        assert_eq!((second.gateway, second.range), (None, Some("10.8.0.128/25".parse().unwrap())));
        assert_eq!(second.reserved["router"], Ipv4Addr::new(10, 8, 0, 7));
    }

    #[test]
    fn network_create_rejects_invalid_or_unsupported_options() {
        for (body, expected) in [
            (r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"fd00::/64"}]}}"#, "an IPv6 subnet is for networks with IPv6"),
            (r#"{"Name":"n","IPAM":{"Driver":"dhcp"}}"#, "IPAM.Driver is not supported: \"dhcp\""),
            (r#"{"Name":"n","IPAM":{"Options":{"a":"b"}}}"#, "IPAM option a is not supported"),
            (r#"{"Name":"n","EnableIPv4":false}"#, "a network without IPv4 has to have IPv6"),
            (
                r#"{"Name":"n","EnableIPv4":false,"EnableIPv6":true,"IPAM":{"Config":[{"Subnet":"10.9.0.0/24"}]}}"#,
                "an IPv4 subnet is for networks with IPv4",
            ),
            (r#"{"Name":"n","Ingress":true}"#, "for overlay networks only"),
            (r#"{"Name":"n","IPAM":{"Config":[{"Gateway":"10.9.0.1"}]}}"#, "no matching subnet for gateway"),
            (
                r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"10.9.0.0/24"},{"Gateway":"10.9.0.1"}]}}"#,
                "no matching subnet for gateway",
            ),
            (r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"x"}]}}"#, "invalid subnet x"),
            (
                r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"10.9.0.0/24"},{"Subnet":"10.9.1.0/24"}]}}"#,
                "bridge driver doesn't support multiple subnets",
            ),
            (r#"{"Name":"n","Surprise":{"of":"theirs"}}"#, "Surprise is not supported"),
        ] {
            let error = read_bridge(body).unwrap_err().to_string();
            assert!(error.contains(expected), "{body}: {error}");
        }
        read_bridge(r#"{"Name":"n","Surprise":{"of":""},"ConfigFrom":null,"IPAM":{"Driver":"default"}}"#).unwrap();
    }
}
