//! IP address allocation (IPAM): which addresses of each network are in use, and which comes next.
//!
//! **Invariant:** every node that may run a task of the network can still get an address for its load balancer, without
//! which the task could not run there. If that would use up the address that a replacement task needs, the task goes to
//! its predecessor's node, or to another that already has a load balancer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_cluster_model::{IpamConfig, Network, NetworkId, Node, Task, TaskState};
use skep_cluster_store::{NodeGroup, ServiceGroup, View};

/// The address spaces of the networks that have a subnet. Each is loaded on its first allocation: a large swarm has
/// many, and few are allocated from at a time.
#[derive(Debug)]
pub(crate) struct AddressSpaces {
    view: View,
    /// The networks in the cluster state, including any that were just allocated.
    networks: BTreeMap<NetworkId, Arc<Network>>,
    read: BTreeMap<NetworkId, AddressSpace>,
}

/// Caches each network's used IP addresses between allocations. The cache is valid only as long as nothing but those allocations changes
/// the swarm state.
#[derive(Debug, Default)]
pub(crate) struct AddressCache(BTreeMap<NetworkId, AddressSpace>);

#[derive(Debug)]
struct AddressSpace {
    /// The address pools of the network's subnets. Addresses are allocated from the first subnet that has any free.
    parts: Vec<SubnetPool>,
    /// The number of tasks that have an address and whose node may still need one for its load balancer.
    unplaced: usize,
    /// The number of nodes that may get tasks and have no load balancer address on this network.
    bare_nodes: usize,
}

/// The address pool of one subnet.
#[derive(Debug)]
struct SubnetPool {
    subnet: Ipv4Net,
    first: u32,
    last: u32,
    used: BTreeSet<u32>,
    /// Addresses requested by standalone containers. Automatic allocation uses them last.
    requested: BTreeSet<u32>,
    /// The number of free addresses between `first` and `last`.
    free_count: usize,
    /// The most recently allocated address.
    cursor: u32,
    cursor_time: i64,
}

/// Whether the task is pending and not yet assigned to a node. Scheduling it may make a node join the task's networks, which takes an IP
/// address on each. Tasks that already have a node are handled before any address is allocated.
fn is_task_awaiting_node(task: &Task) -> bool {
    task.state() == TaskState::Pending && task.node_id.is_empty()
}

/// Parses an address, dropping its prefix length; `None` if it is invalid.
pub(crate) fn parse_address_without_prefix(address: &str) -> Option<Ipv4Addr> {
    address.split('/').next()?.parse().ok()
}

impl AddressSpaces {
    /// Creates the IP address allocation state for the swarm state `view`. `networks` must hold the networks of `view`, including any whose
    /// subnets were just allocated.
    pub(crate) fn new(view: &View, networks: BTreeMap<NetworkId, Arc<Network>>) -> Self {
        Self { view: view.clone(), networks, read: BTreeMap::new() }
    }

    /// Exchanges the per-network IP address usage loaded so far with the contents of `cache`, to save it for a later allocation or to reuse
    /// it.
    pub(super) fn swap_with_cache(&mut self, cache: &mut AddressCache) {
        std::mem::swap(&mut self.read, &mut cache.0);
    }

    /// Whether the network has a subnet, or needs none.
    pub(crate) fn is_network_ready(&self, network: &str) -> bool {
        self.is_node_local(network)
            || self
                .networks
                .get(network)
                .is_some_and(|network| network.ipam.iter().any(|ipam| subnet_of(ipam).is_some()))
    }

    /// Whether each node allocates its own addresses on the network; the swarm's addresses for it are empty.
    pub(crate) fn is_node_local(&self, network: &str) -> bool {
        self.networks.get(network).is_some_and(|network| !network.is_overlay())
    }

    /// Returns the IP address usage of `network`, loading it from the committed swarm state on first use. It also includes the addresses
    /// allocated through `self` since then.
    fn load_address_space(&mut self, network: &str) -> Option<&mut AddressSpace> {
        if !self.read.contains_key(network) {
            let network = self.networks.get(network)?;
            self.read.insert(network.id.clone(), AddressSpace::from_committed_state(&self.view, network)?);
        }
        self.read.get_mut(network)
    }

    /// Allocates the next free address, with prefix length, for a service or standalone container.
    ///
    /// # Errors
    /// A user-facing message, if there is no such network or it is full.
    pub(crate) fn allocate_address(&mut self, network: &str) -> Result<String, String> {
        self.allocate_address_leaving_reserve(network, |address_space| {
            address_space.unplaced.min(address_space.bare_nodes)
        })
    }

    /// Allocates the next free IP address on `network` for a task that may be scheduled on any node. Leaves enough addresses free for the
    /// nodes that may have to join the network.
    ///
    /// # Errors
    /// The same errors as [`AddressSpaces::allocate_address`].
    pub(crate) fn allocate_task_address(&mut self, network: &str) -> Result<String, String> {
        self.allocate_for_unscheduled_task(network, |address_space| {
            (address_space.unplaced + 1).min(address_space.bare_nodes)
        })
    }

    /// Allocates the next free IP address on `network` for a replacement task that will run on `node`, where the previous task released its
    /// address. Leaves one address free if `node` has yet to join the network.
    ///
    /// # Errors
    /// The same errors as [`AddressSpaces::allocate_address`].
    pub(crate) fn allocate_successor_task_address(&mut self, network: &str, node: &Node) -> Result<String, String> {
        let node_lacks_address = node.attachments.iter().all(|attachment| attachment.network_id != *network);
        self.allocate_for_unscheduled_task(network, |_| usize::from(node_lacks_address))
    }

    /// Whether some nodes have no load balancer address on the network, and too few addresses are free to place `task_count` more tasks on
    /// those nodes.
    pub(crate) fn is_low_on_addresses(&mut self, network: &str, task_count: usize) -> bool {
        let Some(address_space) = self.load_address_space(network) else { return false };
        address_space.bare_nodes > 0
            && address_space.free_address_count()
                < task_count + (address_space.unplaced + task_count).min(address_space.bare_nodes)
    }

    fn allocate_for_unscheduled_task(
        &mut self,
        network: &str,
        reserve_size: impl FnOnce(&AddressSpace) -> usize,
    ) -> Result<String, String> {
        let address = self.allocate_address_leaving_reserve(network, reserve_size)?;
        if let Some(address_space) = self.load_address_space(network) {
            address_space.unplaced += 1;
        }
        Ok(address)
    }

    /// Allocates the next free IP address on `network` for the load balancer of `node`. It may use the last free addresses, which other
    /// allocations leave for this purpose.
    ///
    /// # Errors
    /// The same errors as [`AddressSpaces::allocate_address`].
    pub(crate) fn allocate_node_balancer_address(&mut self, network: &str, node: &Node) -> Result<String, String> {
        let address = self.allocate_address_leaving_reserve(network, |_| 0)?;
        if let Some(address_space) = self.load_address_space(network).filter(|_| node.may_take_tasks()) {
            address_space.bare_nodes = address_space.bare_nodes.saturating_sub(1);
        }
        Ok(address)
    }

    /// Allocates the next free IP address on `network`. Fails if fewer addresses would remain free than the `reserve_size` callback
    /// returns.
    fn allocate_address_leaving_reserve(
        &mut self,
        network: &str,
        reserve_size: impl FnOnce(&AddressSpace) -> usize,
    ) -> Result<String, String> {
        if self.is_node_local(network) {
            return Ok(String::new());
        }
        let name = self.network_name(network);
        let Some(address_space) = self.load_address_space(network) else {
            return Err(format!("network {name} not found or without a subnet yet"));
        };
        if address_space.free_address_count() > reserve_size(address_space)
            && let Some(free_address) = address_space.parts.iter_mut().find_map(SubnetPool::allocate_next_address)
        {
            return Ok(free_address);
        }
        Err(format!(
            "no free address in {} of network {name}: remove tasks or use a larger subnet",
            address_space.format_subnet_list()
        ))
    }

    /// Allocates a specific address.
    ///
    /// # Errors
    /// A user-facing message, if the address is outside the network or in use.
    pub(crate) fn allocate_requested_address(&mut self, network: &str, address: &str) -> Result<String, String> {
        let name = self.network_name(network);
        let Some(address_space) = self.load_address_space(network) else {
            return Err(format!("network {name} not found or without a subnet yet"));
        };
        let Some(requested_ip) = parse_address_without_prefix(address) else {
            return Err(format!("{address} is not an IPv4 address"));
        };
        let Some(pool) = address_space.pool_containing(requested_ip) else {
            return Err(format!(
                "address {requested_ip} is not in {} of network {name}",
                address_space.format_subnet_list()
            ));
        };
        if [pool.subnet.network(), pool.subnet.broadcast()].contains(&requested_ip) {
            return Err(format!(
                "address {requested_ip} is the network or broadcast address of {} on network {name}: choose another",
                pool.subnet.trunc()
            ));
        }
        if !pool.mark_address_used(u32::from(requested_ip)) {
            return Err(format!("address {requested_ip} is already in use on network {name}"));
        }
        Ok(format!("{requested_ip}/{}", pool.subnet.prefix_len()))
    }

    /// Allocates a specific address for a service, which may also use the auxiliary address reserved under its name.
    ///
    /// # Errors
    /// The same errors as [`AddressSpaces::allocate_requested_address`].
    pub(crate) fn allocate_requested_service_address(
        &mut self,
        network: &str,
        address: &str,
        service: &str,
    ) -> Result<String, String> {
        let is_same_address = |other_address: &String| {
            parse_address_without_prefix(other_address) == parse_address_without_prefix(address)
        };
        let mut pools = self.networks.get(network).into_iter().flat_map(|network| &network.ipam);
        let is_reserved = pools.any(|pool| pool.reserved.get(service).is_some_and(is_same_address));
        // A service of the same name that is being removed may still hold the address.
        let mut allocated_vips = self.view.services().values().flat_map(|service| service.virtual_ips());
        if is_reserved && !allocated_vips.any(|vip| vip.network_id == network && is_same_address(&vip.address)) {
            self.release_uncommitted_address(network, address);
        }
        self.allocate_requested_address(network, address)
    }

    /// Frees an address that was just taken. A committed address is free only once the change that releases it is
    /// committed: otherwise it could be allocated twice if that change failed.
    pub(crate) fn release_uncommitted_address(&mut self, network: &str, address: &str) {
        if let Some(address) = parse_address_without_prefix(address)
            && let Some(pool) = self.load_address_space(network).and_then(|space| space.pool_containing(address))
        {
            pool.mark_address_free(u32::from(address));
        }
    }

    /// Releases a task address that was just allocated.
    pub(crate) fn free_task_address(&mut self, network: &str, address: &str) {
        self.release_uncommitted_address(network, address);
        if let Some(address_space) = self.load_address_space(network) {
            address_space.unplaced = address_space.unplaced.saturating_sub(1);
        }
    }

    fn network_name(&self, network: &str) -> String {
        self.networks.get(network).map_or(network, |network| network.name()).to_owned()
    }
}

fn subnet_of(ipam: &IpamConfig) -> Option<Ipv4Net> {
    ipam.subnet.parse().ok()
}

impl AddressSpace {
    /// The network's address space with all allocations in `view`.
    fn from_committed_state(view: &View, network: &Network) -> Option<Self> {
        let pools: Vec<SubnetPool> = network.ipam.iter().filter_map(SubnetPool::new).collect();
        (!pools.is_empty()).then_some(())?;
        let bare_nodes = view.nodes().len() - view.nodes_in_group(&NodeGroup::Unavailable).count();
        let mut address_space = Self { parts: pools, unplaced: 0, bare_nodes };
        for node in view.nodes_of_network(&network.id) {
            address_space.bare_nodes -= usize::from(node.may_take_tasks());
            let allocation = node.attachments.iter().find(|attachment| attachment.network_id == network.id);
            allocation
                .into_iter()
                .for_each(|attachment| address_space.record_address_use(&attachment.address, i64::MIN, true));
        }
        for service in view.services_in_group(&ServiceGroup::AddressedOn(network.id.clone())) {
            let allocation = service.virtual_ips().iter().filter(|vip| vip.network_id == network.id);
            allocation.for_each(|vip| address_space.record_address_use(&vip.address, service.meta.created_at_ns, true));
        }
        for task in view.tasks_of_network(&network.id) {
            // A terminated task holds its IP address only until its replacement is created. It is still recorded after that, to determine
            // which address was allocated most recently.
            let holds_address = task.state() <= TaskState::Running || task.is_desired_to_run() && !task.has_completed();
            for allocation in task.networks.iter().filter(|allocation| allocation.network_id == network.id) {
                address_space.record_address_use(&allocation.address, task.meta.created_at_ns, holds_address);
                address_space.unplaced += usize::from(is_task_awaiting_node(task));
            }
        }
        for attachment in view.attachments().values().filter(|a| a.network_id == network.id) {
            if attachment.is_allocated() {
                address_space.record_address_use(&attachment.address, attachment.meta.created_at_ns, true);
            } else if let Some(address) = parse_address_without_prefix(&attachment.address)
                && let Some(pool) = address_space.pool_containing(address)
            {
                pool.requested.insert(u32::from(address));
            }
        }
        Some(address_space)
    }

    /// How many addresses are free.
    fn free_address_count(&self) -> usize {
        self.parts.iter().map(|pool| pool.free_count).sum()
    }

    fn record_address_use(&mut self, address: &str, allocated_at_ns: i64, is_in_use: bool) {
        let Some(address) = parse_address_without_prefix(address) else { return };
        let Some(pool) = self.pool_containing(address) else { return };
        let address = u32::from(address);
        if is_in_use {
            pool.mark_address_used(address);
        }
        if (allocated_at_ns, address) > (pool.cursor_time, pool.cursor) && (pool.first..=pool.last).contains(&address) {
            (pool.cursor_time, pool.cursor) = (allocated_at_ns, address);
        }
    }

    /// The subnet that contains an address.
    fn pool_containing(&mut self, address: Ipv4Addr) -> Option<&mut SubnetPool> {
        self.parts.iter_mut().find(|pool| pool.subnet.contains(&address))
    }

    /// The subnets as a comma-separated list.
    fn format_subnet_list(&self) -> String {
        self.parts.iter().map(|pool| pool.subnet.to_string()).collect::<Vec<_>>().join(", ")
    }
}

impl SubnetPool {
    fn new(ipam: &IpamConfig) -> Option<Self> {
        let subnet = subnet_of(ipam)?;
        let ip_range: Ipv4Net = ipam.range.parse().unwrap_or(subnet);
        let (network_address, broadcast_address) = (u32::from(subnet.network()), u32::from(subnet.broadcast()));
        let first_usable = u32::from(ip_range.network()).max(network_address.saturating_add(1));
        let last_usable = u32::from(ip_range.broadcast()).min(broadcast_address.saturating_sub(1));
        let mut pool = Self {
            subnet,
            first: first_usable,
            last: last_usable,
            used: BTreeSet::new(),
            requested: BTreeSet::new(),
            free_count: (first_usable..=last_usable).size_hint().0,
            cursor: first_usable.saturating_sub(1),
            cursor_time: i64::MIN,
        };
        for reserved_address in std::iter::once(&ipam.gateway)
            .chain(ipam.reserved.values())
            .filter_map(|address| parse_address_without_prefix(address))
        {
            pool.mark_address_used(u32::from(reserved_address));
        }
        Some(pool)
    }

    /// Allocates the next free address, with prefix length.
    fn allocate_next_address(&mut self) -> Option<String> {
        (self.free_count > 0).then_some(())?;
        let from_cursor = (self.cursor.saturating_add(1)..=self.last).chain(self.first..=self.cursor.min(self.last));
        let mut free_addresses = from_cursor.filter(|address| !self.used.contains(address));
        let free_address = free_addresses
            .clone()
            .find(|address| !self.requested.contains(address))
            .or_else(|| free_addresses.next())?;
        self.mark_address_used(free_address);
        self.cursor = free_address;
        Some(format!("{}/{}", Ipv4Addr::from(free_address), self.subnet.prefix_len()))
    }

    /// Marks the address as used, and returns whether it was free.
    fn mark_address_used(&mut self, address: u32) -> bool {
        let was_free = self.used.insert(address);
        if was_free && (self.first..=self.last).contains(&address) {
            self.free_count = self.free_count.saturating_sub(1);
        }
        was_free
    }

    fn mark_address_free(&mut self, address: u32) {
        if self.used.remove(&address) && (self.first..=self.last).contains(&address) {
            self.free_count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spaces(subnet: &str, range: &str) -> AddressSpaces {
        let (subnet, range) = (subnet.to_owned(), range.to_owned());
        let ipam = IpamConfig { subnet, range, gateway: "10.0.1.1".into(), ..IpamConfig::default() };
        let network = Network { id: "n".into(), ipam: vec![ipam], ..Network::default() };
        AddressSpaces::new(&View::default(), BTreeMap::from([("n".into(), Arc::new(network))]))
    }

    #[test]
    fn freed_address_is_reused_only_after_all_others() {
        let mut spaces = spaces("10.0.1.0/29", "");
        let allocated: Vec<_> = (0..3).map(|_| spaces.allocate_address("n").unwrap()).collect();
        assert_eq!(allocated, ["10.0.1.2/29", "10.0.1.3/29", "10.0.1.4/29"]);
        spaces.release_uncommitted_address("n", "10.0.1.3/29");
        let allocated: Vec<_> = (0..3).map(|_| spaces.allocate_address("n").unwrap()).collect();
        assert_eq!(allocated, ["10.0.1.5/29", "10.0.1.6/29", "10.0.1.3/29"]);
        assert!(spaces.allocate_address("n").unwrap_err().starts_with("no free address in 10.0.1.0/29"));
    }

    #[test]
    fn address_allocation_moves_to_next_subnet_when_full() {
        let subnet = |subnet: &str, gateway: &str| {
            let (subnet, gateway) = (subnet.to_owned(), gateway.to_owned());
            IpamConfig { subnet, gateway, ..IpamConfig::default() }
        };
        let ipam = vec![subnet("10.0.1.0/29", "10.0.1.1"), subnet("10.7.0.0/24", "10.7.0.1")];
        let network = Network { id: "n".into(), ipam, ..Network::default() };
        let mut spaces = AddressSpaces::new(&View::default(), BTreeMap::from([("n".into(), Arc::new(network))]));
        let allocated: Vec<_> = (0..7).map(|_| spaces.allocate_address("n").unwrap()).collect();
        assert_eq!(allocated[4..], ["10.0.1.6/29", "10.7.0.2/24", "10.7.0.3/24"]);
        spaces.release_uncommitted_address("n", "10.0.1.4/29");
        assert_eq!(spaces.allocate_address("n").unwrap(), "10.0.1.4/29");
        assert_eq!(spaces.allocate_requested_address("n", "10.7.0.200").unwrap(), "10.7.0.200/24");
        let refused = spaces.allocate_requested_address("n", "10.8.0.1").unwrap_err();
        assert_eq!(refused, "address 10.8.0.1 is not in 10.0.1.0/29, 10.7.0.0/24 of network n");
    }

    #[test]
    fn reserved_address_is_never_allocated() {
        let reserved = [("router".to_owned(), "10.0.1.2".to_owned())].into();
        let ipam =
            IpamConfig { subnet: "10.0.1.0/29".into(), gateway: "10.0.1.1".into(), reserved, ..Default::default() };
        let network = Network { id: "n".into(), ipam: vec![ipam], ..Network::default() };
        let mut spaces = AddressSpaces::new(&View::default(), BTreeMap::from([("n".into(), Arc::new(network))]));
        assert_eq!(spaces.allocate_address("n").unwrap(), "10.0.1.3/29");
        assert!(spaces.allocate_requested_address("n", "10.0.1.2").unwrap_err().contains("already in use"));
    }

    #[test]
    fn ip_range_limits_automatic_but_not_requested_addresses() {
        let mut spaces = spaces("10.0.1.0/24", "10.0.1.128/30");
        let allocated: Vec<_> = (0..4).map(|_| spaces.allocate_address("n").unwrap()).collect();
        assert_eq!(allocated, ["10.0.1.128/24", "10.0.1.129/24", "10.0.1.130/24", "10.0.1.131/24"]);
        assert!(spaces.allocate_address("n").is_err());
        assert_eq!(spaces.allocate_requested_address("n", "10.0.1.9").unwrap(), "10.0.1.9/24");
        assert!(spaces.allocate_requested_address("n", "10.0.1.9").unwrap_err().contains("already in use"));
        assert!(spaces.allocate_requested_address("n", "10.0.2.9").unwrap_err().contains("is not in 10.0.1.0/24"));
        assert!(spaces.allocate_requested_address("n", "10.0.1.1").unwrap_err().contains("already in use"));
        assert!(spaces.allocate_requested_address("n", "nine").unwrap_err().contains("is not an IPv4 address"));
    }

    proptest! {
        #[test]
        fn address_is_never_allocated_twice(ops in proptest::collection::vec(any::<bool>(), 0..200)) {
            let mut spaces = spaces("10.0.1.0/26", "");
            let mut held: Vec<String> = Vec::new();
            for take in ops {
                if take {
                    if let Ok(address) = spaces.allocate_address("n") {
                        prop_assert!(!held.contains(&address) && address != "10.0.1.1/26");
                        held.push(address);
                    } else {
                        prop_assert_eq!(held.len(), 61);
                    }
                } else if !held.is_empty() {
                    spaces.release_uncommitted_address("n", &held.remove(0));
                }
            }
        }
    }
}
