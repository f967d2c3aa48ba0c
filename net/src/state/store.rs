//! Definitions of this host's networks, one JSON file each below ROOT/networks.
//!
//! Used by `skep network …`, `skep run --network` and by [`crate::Net`]. Invariants: names are
//! unique; subnets of two networks that containers join never overlap; `bridge`, `host` and `none` always exist. Every
//! change is made under one lock, so concurrent commands see each other's.

use crate::model::network::NetworkDefinition;
use crate::model::network::NetworkDriver;
use crate::model::network::PREDEFINED;
use crate::model::network::is_predefined;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use ipnet::{Ipv4Net, Ipv6Net};
use skep_common::files::{FileLock, load_all, remove_replaced};
use skep_common::names::random_id;

use crate::error::{Error, Result};
use crate::files;
use crate::host::rootless::lacks_network_admin_rights;
use crate::kernel::host_links::HostRoute;
use crate::kernel::sysctl;
use crate::model::ids;
use crate::model::ids::NetworkId;
use crate::model::ipam::Pool;
use crate::model::ipv6;
use crate::model::ipv6::Ipv6Pool;
use crate::model::macvlan::{Parent, Vlan};
use crate::model::{ipam, names};
use crate::state::options;

/// A network to be created.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NetworkSpec {
    /// The network's name.
    pub name: String,
    /// The driver; it must be one that containers can join.
    pub driver: NetworkDriver,
    /// Only store the settings, as a template for other networks. Nothing is created or allocated yet.
    pub config_only: bool,
    /// Take the settings from this config-only network.
    pub config_from: Option<String>,
    /// The id of the swarm network that this one implements locally.
    pub swarm_id: Option<NetworkId>,
    /// The network's subnet; `None` for the next free one of the default pools, or `0.0.0.0/N` for one of that size.
    pub subnet: Option<Ipv4Net>,
    /// The subnet may still be in use on this host: the network is being migrated from another engine.
    pub moves_here: bool,
    /// The bridge's address; `None` for the subnet's first.
    pub gateway: Option<Ipv4Addr>,
    /// Part of the subnet from which addresses are taken.
    pub ip_range: Option<Ipv4Net>,
    /// Addresses in the subnet reserved for other devices, by name.
    pub reserved: BTreeMap<String, Ipv4Addr>,
    /// The network's IPv6 address pool, if any.
    pub ipv6: Option<Ipv6Pool>,
    /// Whether the network has no IPv4 addresses.
    pub ipv6_only: bool,
    /// No external connectivity in either direction.
    pub internal: bool,
    /// Whether the network is created as attachable; every local network is attachable anyway.
    pub attachable: bool,
    /// The network's labels.
    pub labels: BTreeMap<String, String>,
    /// Driver options, by Docker's names: `com.docker.network.…`, or `parent`, `macvlan_mode` and `ipvlan_mode` for drivers without a
    /// bridge.
    pub options: BTreeMap<String, String>,
}

impl NetworkSpec {
    /// Whether the spec configures the default bridge, which already exists.
    pub(crate) fn is_for_default_bridge(&self) -> bool {
        let has_settings = self.subnet.is_some() || self.ipv6.is_some() || !self.options.is_empty();
        let is_ordinary_network = !self.config_only && self.swarm_id.is_none();
        PREDEFINED[0] == (self.name.as_str(), self.driver) && has_settings && is_ordinary_network
    }
}

/// The networks defined on this host.
#[derive(Debug, Clone)]
pub struct NetworkStore {
    directory: PathBuf,
    /// Pools from which subnets are allocated when none is specified.
    pub(crate) pools: Arc<[Pool]>,
}

impl NetworkStore {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, pools: ipam::default_pools().into() }
    }

    /// Every network, the predefined ones first, then by name.
    ///
    /// # Errors
    /// When the directory cannot be read or written, or the host's routes cannot be read.
    pub fn list(&self) -> Result<Vec<NetworkDefinition>> {
        let mut networks = load_all(&self.directory)?;
        if !has_all_predefined_networks(&networks) {
            let _lock = self.lock()?;
            networks = self.load_and_create_predefined()?;
        }
        networks.iter_mut().filter(|network| network.name == PREDEFINED[0].0).for_each(options::apply_daemon_settings);
        Ok(sort_networks(networks))
    }

    /// The network with this name, id, or unique prefix of an id, in that order.
    ///
    /// # Errors
    /// [`Error::NetworkNotFound`] if no network matches, [`Error::NetworkAmbiguous`] if several do.
    pub fn get(&self, name: &str) -> Result<NetworkDefinition> {
        find_network(self.list()?, names::canonical_network_name(name))
    }

    /// Creates a network.
    ///
    /// # Errors
    /// [`Error::InvalidName`] or [`Error::NetworkNameTaken`] for an unusable name, [`Error::SubnetOverlaps`] or [`Error::InvalidSubnet`]
    /// for an unusable subnet, [`Error::PoolExhausted`] if no free subnet is left.
    pub fn create(&self, spec: &NetworkSpec) -> Result<NetworkDefinition> {
        if is_predefined(&spec.name) {
            return Err(Error::NetworkPredefined { name: spec.name.clone(), verb: "created" });
        }
        let _lock = self.lock()?;
        let existing_networks = self.load_and_create_predefined()?;
        let network_definition = match names::canonical_network_name(&spec.name) {
            // Users create the gateway bridge themselves to choose its subnet.
            names::GATEWAY_BRIDGE => build_definition(
                &gateway_bridge_spec(spec),
                Some(names::GATEWAY_BRIDGE),
                &existing_networks,
                &self.pools,
            )?,
            _ => build_definition(spec, None, &existing_networks, &self.pools)?,
        };
        if network_definition.name == names::GATEWAY_BRIDGE && network_definition.ipv6_only {
            let reason = "overlay networks use it for outbound IPv4 traffic: leave out --ipv4=false".to_owned();
            return Err(Error::InvalidOption { network: network_definition.name, reason });
        }
        self.write_definition(&network_definition)?;
        Ok(network_definition)
    }

    /// Replaces the default bridge's settings with those of `spec`, keeping its id. `clear_old_bridge` is called after they are
    /// validated and before they take effect.
    pub(crate) fn replace_default_bridge(
        &self,
        spec: &NetworkSpec,
        clear_old_bridge: impl FnOnce(&NetworkDefinition) -> Result<()>,
    ) -> Result<NetworkDefinition> {
        let _lock = self.lock()?;
        let mut other_networks = self.load_and_create_predefined()?;
        let old_definition = find_network(other_networks.clone(), &spec.name)?;
        other_networks.retain(|network| network.id != old_definition.id);
        let new_definition = build_definition(spec, Some(names::DEFAULT_BRIDGE), &other_networks, &self.pools)?;
        clear_old_bridge(&old_definition)?;
        let definition = NetworkDefinition { id: old_definition.id, ..new_definition };
        self.write_definition(&definition)?;
        Ok(definition)
    }

    /// Returns the overlays' gateway bridge network, creating it if missing and adding IPv6 if the mesh now needs it.
    pub(crate) fn ensure_gateway_bridge(&self, needs_ipv6: bool) -> Result<NetworkDefinition> {
        let _lock = self.lock()?;
        let existing_networks = self.load_and_create_predefined()?;
        let stored_bridge = existing_networks.iter().find(|network| network.name == names::GATEWAY_BRIDGE).cloned();
        if let Some(stored_bridge) =
            stored_bridge.clone().filter(|stored_bridge| stored_bridge.ipv6.is_some() || !needs_ipv6)
        {
            return Ok(stored_bridge);
        }
        let mut definition = match stored_bridge {
            Some(stored_bridge) => stored_bridge,
            None => build_definition(
                &gateway_bridge_spec(&NetworkSpec::default()),
                Some(names::GATEWAY_BRIDGE),
                &existing_networks,
                &self.pools,
            )?,
        };
        if needs_ipv6 {
            let other_networks: Vec<&NetworkDefinition> = existing_networks.iter().collect();
            definition.ipv6 = Some(resolve_ipv6_pool(&Ipv6Pool::default(), names::GATEWAY_BRIDGE, &other_networks)?);
        }
        self.write_definition(&definition)?;
        Ok(definition)
    }

    /// Deletes a network's definition. [`crate::Net::remove_network`] checks whether it is in use.
    pub(crate) fn delete_definition(&self, id: &NetworkId) -> Result<()> {
        let _lock = self.lock()?;
        Ok(remove_replaced(&self.definition_path(id))?)
    }

    fn load_and_create_predefined(&self) -> Result<Vec<NetworkDefinition>> {
        let mut networks: Vec<NetworkDefinition> = load_all(&self.directory)?;
        for (name, driver) in PREDEFINED {
            if networks.iter().any(|network| network.name == name) {
                continue;
            }
            let definition = match driver.assigns_container_addresses() {
                true => {
                    let spec = NetworkSpec { name: name.to_owned(), driver, ..NetworkSpec::default() };
                    build_definition(&spec, Some(names::DEFAULT_BRIDGE), &networks, &self.pools)?
                }
                false => empty_definition(name, driver)?,
            };
            self.write_definition(&definition)?;
            networks.push(definition);
        }
        Ok(networks)
    }

    fn write_definition(&self, definition: &NetworkDefinition) -> Result<()> {
        files::store_json_durably(&self.definition_path(&definition.id), definition)
    }

    fn definition_path(&self, id: &NetworkId) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    fn lock(&self) -> Result<FileLock> {
        Ok(FileLock::exclusive(&self.directory.join(".lock"))?)
    }
}

/// The spec of a user-created gateway bridge: containers of different overlays are isolated on it unless the user
/// specifies otherwise.
fn gateway_bridge_spec(requested_spec: &NetworkSpec) -> NetworkSpec {
    let mut spec = NetworkSpec { name: names::GATEWAY_BRIDGE.to_owned(), ..requested_spec.clone() };
    spec.options.entry(options::ICC.to_owned()).or_insert_with(|| "false".to_owned());
    spec
}

fn has_all_predefined_networks(networks: &[NetworkDefinition]) -> bool {
    PREDEFINED.iter().all(|(name, _)| networks.iter().any(|network| network.name == *name))
}

fn sort_networks(mut networks: Vec<NetworkDefinition>) -> Vec<NetworkDefinition> {
    networks.sort_by(|a, b| (!a.is_predefined(), &a.name).cmp(&(!b.is_predefined(), &b.name)));
    networks
}

/// Finds a network by full ID or name. The ID takes precedence, because a network can be named like the ID of another.
fn find_by_id_or_name<'a>(networks: &'a [NetworkDefinition], name: &str) -> Option<&'a NetworkDefinition> {
    networks
        .iter()
        .find(|network| network.id.as_str() == name)
        .or_else(|| networks.iter().find(|network| network.matches_name_or_id(name)))
}

fn find_network(networks: Vec<NetworkDefinition>, name: &str) -> Result<NetworkDefinition> {
    if let Some(matched_network) = find_by_id_or_name(&networks, name) {
        return Ok(matched_network.clone());
    }
    let mut prefix_matches = networks.into_iter().filter(|network| network.id.as_str().starts_with(name));
    match (prefix_matches.next(), prefix_matches.count()) {
        (Some(matched_network), 0) if !name.is_empty() => Ok(matched_network),
        (Some(_), other_count) if !name.is_empty() => {
            Err(Error::NetworkAmbiguous { prefix: name.to_owned(), count: other_count + 1 })
        }
        _ => Err(Error::NetworkNotFound { name: name.to_owned() }),
    }
}

/// The network's parent interface on the host, if it has one.
fn resolve_parent_link(spec: &NetworkSpec) -> Result<Option<Parent>> {
    let invalid_option_error = |reason| Error::InvalidOption { network: spec.name.clone(), reason };
    let parent_interface = Parent::from_options(spec.driver, &spec.options).map_err(invalid_option_error)?;
    if parent_interface.is_some() && lacks_network_admin_rights() {
        let reason = "a rootless user cannot use the host's interfaces: choose the driver bridge, or run skep as root";
        return Err(invalid_option_error(reason.to_owned()));
    }
    Ok(parent_interface)
}

/// Builds a complete network definition from a spec: chooses the subnet or checks it against the other networks, and resolves the gateway
/// and options.
fn build_definition(
    spec: &NetworkSpec,
    bridge: Option<&str>,
    existing_networks: &[NetworkDefinition],
    pools: &[Pool],
) -> Result<NetworkDefinition> {
    // Docker allows spaces inside a name.
    if spec.name.ends_with(' ') || !ids::is_valid_name(&spec.name.replace(' ', "_")) {
        return Err(Error::InvalidName { kind: "network name", value: spec.name.clone() });
    }
    if existing_networks.iter().any(|network| network.name == spec.name) {
        return Err(Error::NetworkNameTaken { name: spec.name.clone() });
    }
    if spec.config_only {
        return config_only_definition(spec);
    }
    let spec = &apply_config_from(spec, existing_networks)?;
    let existing_networks: Vec<&NetworkDefinition> =
        existing_networks.iter().filter(|network| !network.config_only).collect();
    options::validate_options(spec)?;
    let parent = resolve_parent_link(spec)?;
    let (vlan, parent_mtu) = match &parent {
        Some(parent) => parent_vlan_and_mtu(&parent.link, &spec.name, &existing_networks)?,
        None => (None, None),
    };
    let id = spec.swarm_id.clone().map_or_else(|| NetworkId::new(random_id()), Ok)?;
    let bridge = match (bridge, spec.options.get(options::BRIDGE_NAME)) {
        _ if parent.is_some() => None,
        (Some(fixed_name), _) => Some(fixed_name.to_owned()),
        (None, Some(name)) => Some(options::validate_bridge_name(name, &spec.name)?),
        (None, None) => Some(names::bridge_link_name(&id)),
    };
    let ipv4 = (!spec.ipv6_only)
        .then(|| resolve_ipv4_subnet(spec, bridge.as_deref(), &existing_networks, pools))
        .transpose()?;
    Ok(NetworkDefinition {
        version: 1,
        id,
        name: spec.name.clone(),
        driver: spec.driver,
        created_seconds: now_seconds(),
        subnet: ipv4.map(|(subnet, _)| subnet),
        gateway: ipv4.map(|(_, gateway)| gateway),
        ip_range: spec.ip_range,
        reserved: spec.reserved.clone(),
        ipv6: spec.ipv6.as_ref().map(|pool| resolve_ipv6_pool(pool, &spec.name, &existing_networks)).transpose()?,
        ipv6_only: spec.ipv6_only,
        bridge,
        parent,
        vlan,
        config_only: false,
        config_from: spec.config_from.clone(),
        is_swarms: spec.swarm_id.is_some(),
        internal: spec.internal,
        attachable: spec.attachable,
        icc: options::is_option_enabled(spec, options::ICC),
        masquerade: options::is_option_enabled(spec, options::MASQUERADE),
        mtu: options::parse_mtu_option(spec)?.or(parent_mtu),
        labels: spec.labels.clone(),
        options: spec.options.clone(),
    })
}

/// Chooses a network's IPv4 subnet and gateway, or checks the requested ones against the other networks.
fn resolve_ipv4_subnet(
    spec: &NetworkSpec,
    bridge: Option<&str>,
    existing_networks: &[&NetworkDefinition],
    pools: &[Pool],
) -> Result<(Ipv4Net, Ipv4Addr)> {
    let invalid_subnet_error = |reason: String| Error::InvalidSubnet { network: spec.name.clone(), reason };
    let subnet = match spec.subnet {
        Some(size_only_subnet) if size_only_subnet.addr().is_unspecified() => {
            let pools: Vec<Pool> =
                pools.iter().filter_map(|pool| pool.with_block_prefix(size_only_subnet.prefix_len())).collect();
            if pools.is_empty() {
                return Err(invalid_subnet_error(format!(
                    "no default address pool has subnets of size /{}",
                    size_only_subnet.prefix_len()
                )));
            }
            find_free_subnet(existing_networks, bridge, &pools)?
        }
        Some(subnet) => subnet.trunc(),
        None => find_free_subnet(existing_networks, bridge, pools)?,
    };
    if subnet.network().is_loopback() || subnet.network().is_multicast() {
        return Err(invalid_subnet_error(format!("{subnet} is for loopback or multicast: choose another subnet")));
    }
    let overlapping_network = existing_networks
        .iter()
        .find(|network| network.subnet.is_some_and(|other_subnet| ipam::subnets_overlap(&subnet, &other_subnet)));
    if let Some(NetworkDefinition { name, subnet: Some(other_subnet), .. }) = overlapping_network {
        return Err(Error::SubnetOverlaps { subnet: subnet.into(), other: format!("network {name} ({other_subnet})") });
    }
    if let Some(bridge) = bridge.filter(|_| spec.subnet.is_some() && !spec.moves_here) {
        check_route_conflicts(&subnet, bridge)?;
    }
    let gateway = match spec.gateway {
        Some(gateway) => gateway,
        None => ipam::default_gateway(&subnet)
            .ok_or_else(|| invalid_subnet_error(format!("{subnet} has no room for hosts")))?,
    };
    if subnet.prefix_len() > 30 || !ipam::is_host_address(&subnet, gateway) {
        return Err(invalid_subnet_error(format!("{gateway} cannot be the gateway of {subnet}")));
    }
    if spec.ip_range.is_some_and(|range| !subnet.contains(&range)) {
        return Err(invalid_subnet_error(format!("the address range is outside of {subnet}")));
    }
    let invalid_reserved =
        spec.reserved.iter().find(|(_, address)| !ipam::is_host_address(&subnet, **address) || **address == gateway);
    if let Some((name, address)) = invalid_reserved {
        return Err(invalid_subnet_error(format!(
            "the auxiliary address {name}={address} must be a host address in {subnet} other \
                         than the gateway"
        )));
    }
    Ok((subnet, gateway))
}

/// Chooses a network's IPv6 pool, or checks the requested one against the other networks.
fn resolve_ipv6_pool(
    requested_pool: &Ipv6Pool,
    network: &str,
    existing_networks: &[&NetworkDefinition],
) -> Result<Ipv6Pool> {
    let invalid_subnet_error = |reason: String| Error::InvalidSubnet { network: network.to_owned(), reason };
    if !sysctl::has_ipv6() {
        return Err(invalid_subnet_error("IPv6 is disabled in this host's kernel".to_owned()));
    }
    let subnet_of = |network: &NetworkDefinition| network.ipv6.as_ref().and_then(|pool| pool.subnet);
    let used_subnets: Vec<Ipv6Net> = existing_networks.iter().filter_map(|network| subnet_of(network)).collect();
    // Derive the default IPv6 subnet from a predefined network's ID, which is random and is generated with the first network.
    let site_id =
        existing_networks.iter().find(|network| network.is_predefined()).map_or("", |network| network.id.as_str());
    let pool = requested_pool.with_defaults(site_id, &used_subnets).map_err(invalid_subnet_error)?;
    let subnet = pool.subnet.unwrap_or_default();
    let overlap = existing_networks.iter().find_map(|network| {
        let overlap = subnet_of(network).filter(|overlap| ipv6::subnets_overlap(&subnet, overlap))?;
        Some(format!("network {} ({overlap})", network.name))
    });
    overlap.map_or(Ok(pool), |overlap| Err(Error::SubnetOverlaps { subnet: subnet.into(), other: overlap }))
}

/// The definition of a config-only network, with its settings as given.
fn config_only_definition(spec: &NetworkSpec) -> Result<NetworkDefinition> {
    if spec.config_from.is_some() {
        let reason = "--config-only cannot be combined with --config-from".to_owned();
        return Err(Error::InvalidOption { network: spec.name.clone(), reason });
    }
    Ok(NetworkDefinition {
        subnet: spec.subnet.map(|subnet| subnet.trunc()),
        gateway: spec.gateway,
        ip_range: spec.ip_range,
        reserved: spec.reserved.clone(),
        ipv6: spec.ipv6.clone(),
        ipv6_only: spec.ipv6_only,
        config_only: true,
        internal: spec.internal,
        labels: spec.labels.clone(),
        options: spec.options.clone(),
        ..empty_definition(&spec.name, NetworkDriver::Null)?
    })
}

/// Returns the network spec with the settings of the config-only network named in `config_from` filled in.
fn apply_config_from(spec: &NetworkSpec, existing_networks: &[NetworkDefinition]) -> Result<NetworkSpec> {
    let Some(config_network_name) = &spec.config_from else { return Ok(spec.clone()) };
    let invalid_option_error = |reason: String| Err(Error::InvalidOption { network: spec.name.clone(), reason });
    if spec.subnet.is_some() || spec.ipv6.is_some() || !spec.options.is_empty() || spec.internal {
        return invalid_option_error(format!(
            "it takes its settings from {config_network_name}: leave out its own subnet and options"
        ));
    }
    let Some(config_network) = find_by_id_or_name(existing_networks, config_network_name) else {
        return invalid_option_error(format!(
            "there is no network {config_network_name} here to take the settings from: create one with --config-only"
        ));
    };
    if !config_network.config_only {
        return invalid_option_error(format!(
            "network {config_network_name} is not a configuration network: --config-from needs one created with \
                         --config-only"
        ));
    }
    Ok(NetworkSpec {
        subnet: config_network.subnet,
        gateway: config_network.gateway,
        ip_range: config_network.ip_range,
        reserved: config_network.reserved.clone(),
        ipv6: config_network.ipv6.clone(),
        ipv6_only: config_network.ipv6_only,
        internal: config_network.internal,
        options: config_network.options.clone(),
        config_from: Some(config_network.name.clone()),
        ..spec.clone()
    })
}

/// Looks up a network's `parent` host interface. Returns its VLAN if it is a VLAN sub-interface that skep manages, and its MTU, which is
/// the maximum for the containers' interfaces.
fn parent_vlan_and_mtu(
    parent: &str,
    network: &str,
    existing_networks: &[&NetworkDefinition],
) -> Result<(Option<Vlan>, Option<u32>)> {
    let uses_same_parent =
        |network: &&&NetworkDefinition| network.parent.as_ref().is_some_and(|other_parent| other_parent.link == parent);
    let existing_vlan = existing_networks.iter().find(uses_same_parent).and_then(|network| network.vlan.clone());
    if let Some(link) = crate::kernel::host_links::find_host_link(parent)? {
        return Ok((existing_vlan, Some(link.mtu)));
    }
    if let Some(vlan) = existing_vlan.or_else(|| Vlan::parse_name(parent))
        && let Some(link) = crate::kernel::host_links::find_host_link(&vlan.link)?
    {
        return Ok((Some(vlan), Some(link.mtu)));
    }
    let reason = format!("its parent {parent} is not an interface of this host");
    Err(Error::InvalidOption { network: network.to_owned(), reason })
}

fn find_free_subnet(existing_networks: &[&NetworkDefinition], bridge: Option<&str>, pools: &[Pool]) -> Result<Ipv4Net> {
    let routes = other_host_routes(bridge)?;
    let find_in_pool = |pool: &Pool, avoid_all_routes: bool| {
        let existing_subnets = existing_networks.iter().filter_map(|network| network.subnet);
        let avoided_routes = routes.iter().filter(|host_route| {
            avoid_all_routes || host_route.is_near || !pool.has_smaller_blocks_than(&host_route.destination)
        });
        pool.first_free_subnet(
            &existing_subnets.chain(avoided_routes.map(|route| route.destination)).collect::<Vec<_>>(),
        )
    };
    // If a corporate router or a VPN has routes to all private addresses, fall back to a subnet within those routes.
    let free_subnet = [true, false]
        .into_iter()
        .find_map(|avoid_all_routes| pools.iter().find_map(|pool| find_in_pool(pool, avoid_all_routes)));
    free_subnet.ok_or(Error::PoolExhausted)
}

/// The host's routes and addresses. Routes of `bridge` itself do not conflict: a bridge outlives the loss of its
/// definition. Two /1 routes count as a default route, as VPNs set them.
fn other_host_routes(bridge: Option<&str>) -> Result<Vec<HostRoute>> {
    let mut routes = crate::kernel::host_links::host_routes()?;
    routes.retain(|route| bridge != Some(route.device.as_str()) && route.destination.prefix_len() > 1);
    Ok(routes)
}

/// Rejects a subnet whose bridge would shadow a route of the host. Part of a remote range may be free: a VPN often
/// routes a whole private range.
fn check_route_conflicts(subnet: &Ipv4Net, bridge: &str) -> Result<()> {
    let is_shadowed = |route: &HostRoute| {
        subnet.contains(&route.destination) || route.is_near && ipam::subnets_overlap(subnet, &route.destination)
    };
    match other_host_routes(Some(bridge))?.into_iter().find(is_shadowed) {
        None => Ok(()),
        Some(HostRoute { destination, device, .. }) => {
            let conflict_description = format!("{destination}, which this machine has at {device}");
            Err(Error::SubnetOverlaps { subnet: (*subnet).into(), other: conflict_description })
        }
    }
}

fn empty_definition(name: &str, driver: NetworkDriver) -> Result<NetworkDefinition> {
    Ok(NetworkDefinition {
        version: 1,
        id: NetworkId::new(random_id())?,
        name: name.to_owned(),
        driver,
        created_seconds: now_seconds(),
        subnet: None,
        gateway: None,
        ip_range: None,
        reserved: BTreeMap::new(),
        ipv6: None,
        ipv6_only: false,
        bridge: None,
        parent: None,
        vlan: None,
        config_only: false,
        config_from: None,
        is_swarms: false,
        internal: false,
        attachable: false,
        icc: true,
        masquerade: true,
        mtu: None,
        labels: BTreeMap::new(),
        options: BTreeMap::new(),
    })
}

#[expect(clippy::disallowed_methods, reason = "a network's creation time is only displayed")]
fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}
