//! Updates a connected container's DNS and port redirects, and deletes the conntrack entries that would keep the old
//! translation.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use nix::libc::{EINVAL, EOPNOTSUPP, EPERM};
use skep_common::PortProtocol;
use skep_common::files::load;

use super::Net;
use crate::error::{Error, Result};
use crate::files::Queue;
use crate::kernel::netlink::route;
use crate::kernel::netlink::socket::errno;
use crate::kernel::nft::conntrack::Connection;
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::{DnsPorts, PublishedPort};
use crate::model::names;
use crate::model::op::Op;
use crate::model::results::Endpoint;
use crate::model::{Family, Firewall, NetnsId, Plan, Scope};
use crate::reconcile::apply;
use crate::reconcile::diff;
use crate::reconcile::linux::Linux;
use crate::state::{DnsRedirect, SandboxRecord, State};
use crate::{files, plan, ports};

impl Net {
    /// Redirects the container's 127.0.0.11:53 to these ports on 127.0.0.11 in its own namespace.
    ///
    /// # Errors
    /// [`Error::SandboxNotFound`] if the container is not connected. Also fails if the kernel rejects the rules.
    pub fn redirect_dns(&self, id: &SandboxId, ports: DnsPorts) -> Result<()> {
        let (_locks, mut linux) = (self.paths.acquire_lock_queued(Queue::Joining)?, Linux::new(&self.paths));
        let previous_record = self.load_sandbox_record(id)?;
        let mut record = SandboxRecord { dns_redirect: DnsRedirect::Stateless, ..previous_record.clone() };
        record.intent.dns = Some(ports);
        Arc::make_mut(&mut record.sandbox).dns = Some(ports);
        // Do not try the stateless redirect in rootless mode. The kernel always rejects it in a user namespace, and takes about ten
        // milliseconds to do so.
        if self.uplink.is_some()
            || dns_redirect_needs_nat(id, self.set_sandbox_rules(&previous_record, &record, &mut linux))?
        {
            record.dns_redirect = DnsRedirect::Translated;
            self.set_sandbox_rules(&previous_record, &record, &mut linux)?;
        }
        // Write the sandbox's state file only after the kernel has accepted the rules, because a rejected configuration could not be used
        // for later repairs.
        files::store_volatile(&self.paths.sandbox_file(id), &record)
    }

    /// Changes the routing mesh ports that are forwarded to a container's endpoint on `network`. Connections continue;
    /// UDP flows are translated again.
    ///
    /// # Errors
    /// [`Error::SandboxNotFound`] if the container is not connected. Also fails if the kernel rejects the rules.
    pub fn update_mesh_ports(&self, id: &SandboxId, network: &NetworkId, ports: &[PublishedPort]) -> Result<()> {
        self.in_host_netns(|| {
            let (lock, mut linux) = (self.paths.acquire_lock()?, Linux::new(&self.paths));
            let previous_record = self.load_sandbox_record(id)?;
            let mut record = previous_record.clone();
            for endpoint in record.intent.endpoints.iter_mut().filter(|endpoint| endpoint.network.id() == network) {
                endpoint.published = ports.to_vec();
            }
            files::store_volatile(&self.paths.sandbox_file(id), &record)?;
            self.set_sandbox_rules(&previous_record, &record, &mut linux)?;
            // The host forwards to its local tasks without the balancer.
            let (network_state, mut desired_plan) = (self.load_state()?, Plan::default());
            let shared_rules = self.expected_shared_rules(&network_state, Some(&previous_record), &record);
            let observed_state = self.observe_with_shared_rules(
                &network_state,
                &shared_rules,
                &mut desired_plan,
                Scope::new(),
                &mut linux,
            )?;
            desired_plan.namespaces.retain(|netns, _| observed_state.namespaces.contains_key(netns));
            apply::execute_until_error(&mut linux, &diff::diff(&observed_state, &desired_plan))?;
            self.sync_balancers_with_containers(network_state, &mut linux);
            drop(lock);
            flush_unpublished_udp(&previous_record, &record, &mut linux);
            Ok(())
        })
    }

    /// Changes the TCP ports of a container that HTTP proxies may connect to. Connections continue.
    ///
    /// # Errors
    /// [`Error::SandboxNotFound`] if the container is not connected. Also fails if the kernel rejects the rules.
    pub fn update_route_ports(&self, id: &SandboxId, ports: &[(u16, u16)]) -> Result<()> {
        self.in_host_netns(|| {
            let (_lock, mut kernel_handle) = (self.paths.acquire_lock()?, Linux::new(&self.paths));
            let previous_record = self.load_sandbox_record(id)?;
            let record = SandboxRecord { route_ports: ports.to_vec(), ..previous_record.clone() };
            files::store_volatile(&self.paths.sandbox_file(id), &record)?;
            self.set_sandbox_rules(&previous_record, &record, &mut kernel_handle)
        })
    }

    /// Loads a container's stored network state: the requested configuration and the resulting sandbox.
    pub(crate) fn load_sandbox_record(&self, id: &SandboxId) -> Result<SandboxRecord> {
        load(&self.paths.sandbox_file(id))?.ok_or_else(|| Error::SandboxNotFound { id: id.to_string() })
    }

    /// Applies the rules for `record` in the container's namespace. If the current rules match `before`, applies only
    /// the differences.
    fn set_sandbox_rules(&self, before: &SandboxRecord, record: &SandboxRecord, linux: &mut Linux) -> Result<()> {
        // Load only the node's record, because the nftables rules inside a container's network namespace do not depend on other containers.
        let state = State { node: self.load_node_record()?, ..State::default() };
        let netns = NetnsId::Named(names::sandbox_netns_name(&record.intent.id));
        let firewall_op = |plan_firewall: fn(&State, &SandboxRecord) -> Option<Firewall>| {
            let ruleset = plan_firewall(&state, record)?.ruleset?;
            let before =
                plan_firewall(&state, before).and_then(|firewall| firewall.ruleset).filter(|before| *before != ruleset);
            Some(Op::SetFirewall { netns: netns.clone(), ruleset, before })
        };
        let ops: Vec<Op> =
            firewall_op(plan::sandbox_firewall).into_iter().chain(firewall_op(plan::sandbox_firewall_ipv6)).collect();
        apply::execute_until_error(linux, &ops)
    }
}

/// Whether the kernel rejects port rewriting, in a user namespace (`EPERM`) or altogether. Any other failure remains an
/// error.
fn dns_redirect_needs_nat(id: &SandboxId, result: Result<()>) -> Result<bool> {
    match result {
        Err(Error::Firewall { source, .. }) if matches!(errno(&source), Some(EPERM | EOPNOTSUPP | EINVAL)) => {
            tracing::info!(container.id = %id, %source, "the kernel does not allow stateless port rewriting here: \
                         redirecting DNS with NAT");
            Ok(true)
        }
        result => result.map(|()| false),
    }
}

/// Deletes the UDP conntrack entries for published ports that are in `previous_record` but no longer in `record`. Entries are deleted both
/// on the host and in the container's network namespace.
fn flush_unpublished_udp(previous_record: &SandboxRecord, record: &SandboxRecord, linux: &mut Linux) {
    let port_pairs = |record: &SandboxRecord| -> BTreeSet<(u16, u16)> {
        let published_ports = record.intent.endpoints.iter().flat_map(|endpoint| &endpoint.published);
        published_ports
            .filter(|port| port.protocol == PortProtocol::Udp)
            .map(|port| (port.published, port.target))
            .collect()
    };
    let unpublished_ports = &port_pairs(previous_record) - &port_pairs(record);
    if unpublished_ports.is_empty() {
        return;
    }
    let container_addresses: BTreeSet<IpAddr> =
        record.sandbox.endpoints.iter().flat_map(|endpoint| endpoint.addresses()).collect();
    let uses_unpublished_port = |connection: &Connection| {
        connection.is_udp()
            && container_addresses.contains(&connection.reply_source)
            && unpublished_ports.contains(&(connection.destination_port, connection.reply_source_port))
    };
    linux.flush_conntrack(&NetnsId::Named(names::sandbox_netns_name(&record.intent.id)), uses_unpublished_port);
    linux.flush_conntrack(&NetnsId::Host, uses_unpublished_port);
}

/// Deletes untranslated UDP conntrack entries for newly published ports. Otherwise a client that sends continuously
/// would never be forwarded.
pub(crate) fn flush_untranslated_udp(ports: &[u16], kernel_handle: &mut Linux) {
    if ports.is_empty() {
        return;
    }
    // Exclude outgoing traffic to a remote server with the same port, such as DNS.
    let mut host_addresses = BTreeSet::new();
    for family in Family::ALL {
        let link_addresses = kernel_handle
            .route_socket(&NetnsId::Host)
            .ok()
            .and_then(|socket| route::list_link_addresses(socket, family).ok());
        host_addresses.extend(link_addresses.into_iter().flatten().map(|(_, address)| address.addr()));
    }
    kernel_handle.flush_conntrack(&NetnsId::Host, |connection| {
        connection.is_udp()
            && !connection.is_dnat()
            && ports.contains(&connection.destination_port)
            && (host_addresses.contains(&connection.destination) || connection.destination.is_loopback())
    });
}

/// Deletes a container's DNAT conntrack entries, or the next container with its address would get its traffic.
pub(super) fn flush_container_conntrack(record: &SandboxRecord, linux: &mut Linux) {
    if record.sandbox.ports.is_empty() && record.intent.endpoints.iter().all(|endpoint| endpoint.published.is_empty()) {
        return;
    }
    let ipv4 = ports::published_ipv4_address(&record.sandbox);
    let ipv6 = ports::published_ipv6_address(&record.sandbox.endpoints);
    let container_addresses = [ipv4.map(IpAddr::from), ipv6.map(IpAddr::from)];
    linux.flush_conntrack_by_reply_source(&NetnsId::Host, ipv4.filter(|_| ipv6.is_none()), |connection| {
        container_addresses.contains(&Some(connection.reply_source))
    });
}

/// Deletes stale DNAT conntrack entries when a container's published ports move to another of its networks. If the container has left the
/// old network, all its entries are deleted. If it is still attached, only UDP entries are deleted, because TCP connections keep replying
/// from the old address.
pub(super) fn flush_conntrack_after_network_change(
    previous_record: &SandboxRecord,
    record: &SandboxRecord,
    linux: &mut Linux,
) {
    let is_still_attached =
        |old: &Endpoint| record.sandbox.endpoints.iter().any(|endpoint| endpoint.addresses().eq(old.addresses()));
    let ipv4 = ports::published_ipv4_address(&previous_record.sandbox).map(IpAddr::from);
    let ipv6 = ports::published_ipv6_address(&previous_record.sandbox.endpoints).map(IpAddr::from);
    let mut detached_addresses = previous_record
        .sandbox
        .endpoints
        .iter()
        .filter(|endpoint| !is_still_attached(endpoint))
        .flat_map(|endpoint| endpoint.addresses());
    if detached_addresses.any(|address| [ipv4, ipv6].contains(&Some(address))) {
        return flush_container_conntrack(previous_record, linux);
    }
    let current_addresses = [
        ports::published_ipv4_address(&record.sandbox).map(IpAddr::from),
        ports::published_ipv6_address(&record.sandbox.endpoints).map(IpAddr::from),
    ];
    let former_dnat_targets: Vec<IpAddr> =
        [ipv4, ipv6].into_iter().filter(|old| !current_addresses.contains(old)).flatten().collect();
    if !former_dnat_targets.is_empty() && !udp_host_ports([previous_record]).is_empty() {
        linux.flush_conntrack(&NetnsId::Host, |connection| {
            connection.is_udp() && connection.is_dnat() && former_dnat_targets.contains(&connection.reply_source)
        });
    }
}

/// Deletes UDP conntrack entries created while the host lacked skep's rules, as after a firewall reload. They would
/// stay untranslated as long as traffic flows, both to containers' ports and from containers outwards.
pub(crate) fn flush_udp_after_firewall_reset(state: &State, linux: &mut Linux) {
    let bridged_endpoints =
        state.sandbox_records().flat_map(|record| &record.sandbox.endpoints).filter(|endpoint| endpoint.is_bridged());
    let container_addresses: BTreeSet<IpAddr> = bridged_endpoints.flat_map(|endpoint| endpoint.addresses()).collect();
    if container_addresses.is_empty() {
        return;
    }
    flush_untranslated_udp(&udp_host_ports(state.sandbox_records()), linux);
    linux.flush_conntrack(&NetnsId::Host, |connection| {
        connection.is_udp()
            && !connection.has_reply
            && connection.reply_destination == connection.source
            && container_addresses.contains(&connection.source)
            && !container_addresses.contains(&connection.reply_source)
    });
}

/// The UDP host ports that these containers publish.
pub(super) fn udp_host_ports<'a>(records: impl IntoIterator<Item = &'a SandboxRecord>) -> Vec<u16> {
    let ports = records.into_iter().flat_map(|record| &record.sandbox.ports);
    ports.filter(|port| port.protocol == PortProtocol::Udp).map(|port| port.host_port).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use nix::libc::{EAGAIN, ENOMEM};

    use super::*;

    #[test]
    fn dns_redirect_falls_back_to_nat_only_if_kernel_lacks_support() {
        let id = SandboxId::new("web").unwrap();
        let after = |number| {
            let source = std::io::Error::from_raw_os_error(number);
            dns_redirect_needs_nat(&id, Err(Error::Firewall { place: String::new(), detail: String::new(), source }))
                .ok()
        };
        assert!(!dns_redirect_needs_nat(&id, Ok(())).unwrap());
        assert_eq!([EPERM, EOPNOTSUPP, EINVAL].map(after), [Some(true); 3]);
        assert_eq!([EAGAIN, ENOMEM].map(after), [None; 2]);
    }
}
