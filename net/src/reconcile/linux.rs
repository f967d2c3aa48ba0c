//! The Linux implementation of `Kernel`: netlink sockets for each namespace, and the calls that execute each operation.
//!
//! Created for each call of [`crate::Net`]. Invariant: a namespace is entered only to open a socket in it or to write a
//! sysctl; everything else goes through the sockets.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::PathBuf;

use skep_common::files::FileError;

use crate::error::{Error, Result};
use crate::files::NetPaths;
use crate::host::ip_forward;
use crate::kernel::ipvs;
use crate::kernel::netlink::policy_routing;
use crate::kernel::netlink::route::{KernelLink, LinkChange, NewLink, RouteSocket};
use crate::kernel::netlink::socket::errno;
use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::kernel::netlink::{neighbour, route};
use crate::kernel::netns;
use crate::kernel::nft::conntrack;
use crate::kernel::nft::conntrack::Connection;
use crate::kernel::nft::{Hook, change, table};
use crate::kernel::sysctl::Settings;
use crate::kernel::{sys, xfrm};
use crate::model::ids::MacAddress;
use crate::model::names;
use crate::model::op::Op;
use crate::model::ruleset::Ruleset;
use crate::model::{Family, Layer, Link, LinkKind, NetnsId};
use crate::reconcile::apply::Kernel;

/// The stack size of the thread that closes sockets.
const CLOSING_STACK: usize = 64 << 10;

/// The kernel, as seen from the calling thread's namespace.
#[derive(Debug)]
pub(crate) struct Linux {
    paths: NetPaths,
    sockets: BTreeMap<(NetnsId, Protocol), NetlinkSocket>,
    routing: BTreeMap<NetnsId, RouteSocket>,
    ipvs_family: Option<Option<u16>>,
    /// Cached link indices; cleared whenever a link is added or removed.
    indices: BTreeMap<(NetnsId, String), u32>,
}

impl Drop for Linux {
    /// Closing a netfilter socket waits until every CPU has released the last removed rules, some ten milliseconds. A
    /// separate thread does it, so that the caller need not wait.
    fn drop(&mut self) {
        let sockets: Vec<NetlinkSocket> = std::mem::take(&mut self.sockets).into_values().collect();
        if !sockets.is_empty() {
            let close_thread = std::thread::Builder::new().name("skep-close".to_owned()).stack_size(CLOSING_STACK);
            // If no thread can be spawned, the sockets are closed on this one.
            close_thread.spawn(move || drop(sockets)).ok();
        }
    }
}

impl Linux {
    pub(crate) fn new(paths: &NetPaths) -> Self {
        Self {
            paths: paths.clone(),
            sockets: BTreeMap::new(),
            routing: BTreeMap::new(),
            ipvs_family: None,
            indices: BTreeMap::new(),
        }
    }

    pub(crate) fn namespace_exists(&self, netns: &NetnsId) -> bool {
        match netns {
            NetnsId::Host => true,
            NetnsId::Named(name) => netns::exists(&self.paths.namespace_file(name)),
        }
    }

    /// The netlink socket for this protocol in a network namespace, opened on first use.
    pub(crate) fn netlink_socket(&mut self, netns: &NetnsId, protocol: Protocol) -> Result<&NetlinkSocket> {
        let key = (netns.clone(), protocol);
        if !self.sockets.contains_key(&key) {
            let open_result = self.run_in_namespace(netns, || NetlinkSocket::open(protocol))?;
            let socket = open_result.map_err(|source| Error::Socket { place: netns.to_string(), source })?;
            self.sockets.insert(key.clone(), socket);
        }
        match self.sockets.get(&key) {
            Some(socket) => Ok(socket),
            None => Err(Error::Socket { place: netns.to_string(), source: io::ErrorKind::NotFound.into() }),
        }
    }

    /// The routing socket in a namespace, opened on first use.
    pub(crate) fn route_socket(&mut self, netns: &NetnsId) -> Result<&RouteSocket> {
        if !self.routing.contains_key(netns) {
            let open_result = self.run_in_namespace(netns, RouteSocket::open)?;
            let socket = open_result.map_err(|source| Error::Socket { place: netns.to_string(), source })?;
            self.routing.insert(netns.clone(), socket);
        }
        match self.routing.get(netns) {
            Some(socket) => Ok(socket),
            None => Err(Error::Socket { place: netns.to_string(), source: io::ErrorKind::NotFound.into() }),
        }
    }

    /// How many netlink messages were sent.
    pub(crate) fn messages_sent(&self) -> usize {
        let route_message_counts = self.routing.values().map(RouteSocket::messages_sent);
        self.sockets.values().map(NetlinkSocket::messages_sent).chain(route_message_counts).sum()
    }

    /// Runs `work` inside a network namespace.
    pub(crate) fn run_in_namespace<T: Send>(&self, netns: &NetnsId, work: impl FnOnce() -> T + Send) -> Result<T> {
        match netns {
            NetnsId::Host => Ok(work()),
            NetnsId::Named(name) => netns::in_namespace(&self.paths.namespace_file(name), work),
        }
    }

    /// The generic netlink family ID of IPVS, if the kernel has IPVS.
    pub(crate) fn ipvs_family(&mut self) -> Result<Option<u16>> {
        if let Some(cached_family) = self.ipvs_family {
            return Ok(cached_family);
        }
        let socket = self.netlink_socket(&NetnsId::Host, Protocol::Generic)?;
        let family_id = ipvs::resolve_family_id(socket).map_err(|source| Error::Observe {
            what: "generic netlink families",
            place: NetnsId::Host.to_string(),
            source,
        })?;
        self.ipvs_family = Some(family_id);
        Ok(family_id)
    }

    /// Probes whether this kernel can encrypt packets with IPsec.
    ///
    /// # Errors
    /// IPsec is unavailable. The error says why.
    pub(crate) fn probe_ipsec(&mut self) -> io::Result<()> {
        match self.netlink_socket(&NetnsId::Host, Protocol::Xfrm) {
            Ok(socket) => xfrm::probe_support(socket),
            Err(Error::Socket { source, .. }) => Err(source),
            Err(other) => Err(io::Error::other(other)),
        }
    }

    /// Deletes stale conntrack entries. On failure they just remain until they time out.
    pub(crate) fn flush_conntrack(&mut self, netns: &NetnsId, is_stale: impl Fn(&Connection) -> bool) {
        self.flush_conntrack_by_reply_source(netns, None, is_stale);
    }

    /// Like `flush_conntrack`, but faster if all stale entries are known to have the reply source `reply_source`.
    pub(crate) fn flush_conntrack_by_reply_source(
        &mut self,
        netns: &NetnsId,
        reply_source: Option<Ipv4Addr>,
        is_stale: impl Fn(&Connection) -> bool,
    ) {
        let Ok(socket) = self.netlink_socket(netns, Protocol::Netfilter) else { return };
        match conntrack::delete_stale_connections(socket, reply_source, is_stale) {
            Ok(count) => tracing::debug!(place = %netns, count, "forgot connections"),
            Err(failure) => tracing::debug!(place = %netns, %failure, "cannot delete conntrack entries"),
        }
    }

    fn namespace_file(&self, netns: &NetnsId) -> PathBuf {
        match netns {
            NetnsId::Host => PathBuf::from("/proc/thread-self/ns/net"),
            NetnsId::Named(name) => self.paths.namespace_file(name),
        }
    }

    fn link_index(&mut self, netns: &NetnsId, name: &str) -> Result<Option<u32>> {
        let cache_key = (netns.clone(), name.to_owned());
        if let Some(index) = self.indices.get(&cache_key) {
            return Ok(Some(*index));
        }
        let link = route::get_link_by_name(self.route_socket(netns)?, name);
        let link = link.map_err(|source| Error::Observe { what: "links", place: netns.to_string(), source })?;
        Ok(link.map(|link| link.index).inspect(|index| _ = self.indices.insert(cache_key, *index)))
    }

    /// Replaces the link index cache; other links are looked up on demand.
    pub(crate) fn cache_link_indices(&mut self, link_indices: impl Iterator<Item = ((NetnsId, String), u32)>) {
        self.indices = link_indices.collect();
    }

    /// Runs an operation on a link that must exist.
    pub(crate) fn run_link_operation(
        &mut self,
        netns: &NetnsId,
        name: &str,
        describe_operation: impl FnOnce() -> String,
        send_request: impl FnOnce(&RouteSocket, u32) -> io::Result<()>,
    ) -> Result<()> {
        let index = self.link_index(netns, name)?;
        let socket = self.route_socket(netns)?;
        let no_device_error = || io::Error::from_raw_os_error(nix::libc::ENODEV);
        let result = index.ok_or_else(no_device_error).and_then(|index| send_request(socket, index));
        result.map_err(|source| Error::Kernel { operation: describe_operation(), place: netns.to_string(), source })
    }

    /// The index of a host link that is the parent of other links.
    fn parent_link_index(&mut self, link: &str) -> io::Result<u32> {
        let index = self.link_index(&NetnsId::Host, link).map_err(io::Error::other)?;
        index.ok_or_else(|| io::Error::other(format!("host interface {link} no longer exists")))
    }

    fn add_link(&mut self, netns: &NetnsId, name: &str, link: &Link, inner_mac: Option<MacAddress>) -> Result<()> {
        let kernel_error =
            |source| Error::Kernel { operation: format!("add link {name}"), place: netns.to_string(), source };
        let mac = link.mac.map(|mac| mac.0);
        match &link.kind {
            LinkKind::Bridge => {
                route::add_link(self.route_socket(netns)?, name, mac, link.mtu, &NewLink::Bridge).map_err(kernel_error)
            }
            LinkKind::Veth { peer: Some((peer_netns, peer)), .. } => {
                let netns_file = File::open(self.namespace_file(peer_netns)).map_err(kernel_error)?;
                let peer_mac = inner_mac.map(|mac| mac.0);
                let new_link = NewLink::Veth { peer, peer_mac, peer_namespace: netns_file.as_fd() };
                route::add_link(self.route_socket(netns)?, name, mac, link.mtu, &new_link).map_err(kernel_error)
            }
            LinkKind::Vlan(vlan) => {
                let new_link =
                    NewLink::Vlan { parent: self.parent_link_index(&vlan.link).map_err(kernel_error)?, id: vlan.id };
                match route::add_link(self.route_socket(netns)?, name, mac, link.mtu, &new_link) {
                    Err(source) if is_link_kind_unsupported(&source) => {
                        Err(Error::NoSuchLinks { kind: "8021q", source })
                    }
                    create_result => create_result.map_err(kernel_error),
                }
            }
            LinkKind::Shared(parent) => {
                let index = self.parent_link_index(&parent.link).map_err(kernel_error)?;
                let netns_file = File::open(self.namespace_file(netns)).map_err(kernel_error)?;
                let new_link =
                    NewLink::Shared { parent: index, sharing: parent.sharing, namespace: netns_file.as_fd() };
                self.create_link_via_host(netns, name, link, parent.sharing.driver().name(), &new_link)
            }
            LinkKind::Vxlan { vni, port, local, encrypted } => {
                let netns_file = File::open(self.namespace_file(netns)).map_err(kernel_error)?;
                let new_link = NewLink::Vxlan {
                    vni: *vni,
                    port: *port,
                    local: *local,
                    checksums: !*encrypted,
                    namespace: netns_file.as_fd(),
                };
                // Create the VXLAN link from the host's namespace, so that its packets leave through it.
                match self.create_link_via_host(netns, name, link, "vxlan", &new_link) {
                    Err(Error::Kernel { source, .. }) if errno(&source) == Some(nix::libc::EEXIST) => {
                        let vni_owner = self.describe_host_link(|link| link.vni == Some(*vni));
                        let vni_owner = vni_owner.unwrap_or_else(|| "a tunnel in another namespace".to_owned());
                        Err(Error::VxlanIdentifierTaken { vni: *vni, owner: vni_owner, source })
                    }
                    Ok(()) if self.paths.bad_checksums_marker().exists() => self.disable_checksum_offload(netns, name),
                    create_result => create_result,
                }
            }
            LinkKind::Loopback | LinkKind::Veth { peer: None, .. } | LinkKind::Other => Ok(()),
        }
    }

    /// Creates a link in another namespace under a unique temporary name, then renames it: kernels before 6.14 reject a
    /// name that exists on the host.
    fn create_link_via_host(
        &mut self,
        netns: &NetnsId,
        name: &str,
        link: &Link,
        link_kind: &'static str,
        link_spec: &NewLink<'_>,
    ) -> Result<()> {
        let temporary_name = names::outer_veth_name(&netns.to_string(), name);
        let mac = link.mac.map(|mac| mac.0);
        if let Err(source) =
            route::add_link(self.route_socket(&NetnsId::Host)?, &temporary_name, mac, link.mtu, link_spec)
        {
            return Err(match is_link_kind_unsupported(&source) {
                true => Error::NoSuchLinks { kind: link_kind, source },
                false => Error::Kernel { operation: format!("add link {name}"), place: netns.to_string(), source },
            });
        }
        let describe_operation = || format!("rename link to {name}");
        self.run_link_operation(netns, &temporary_name, describe_operation, |socket, index| {
            route::rename_link(socket, index, name)
        })
    }

    /// Disables checksum offload on a tunnel.
    pub(crate) fn disable_checksum_offload(&self, netns: &NetnsId, link: &str) -> Result<()> {
        let result = self.run_in_namespace(netns, || sys::disable_checksum_offload(link))?;
        result.map_err(|source| Error::Kernel {
            operation: format!("disable checksum offload on link {link}"),
            place: netns.to_string(),
            source,
        })
    }

    /// Describes the host's first matching link, for error messages.
    fn describe_host_link(&mut self, predicate: impl Fn(&KernelLink) -> bool) -> Option<String> {
        let links = self.route_socket(&NetnsId::Host).ok().and_then(|socket| route::list_links(socket).ok())?;
        links.into_iter().find(predicate).map(|link| format!("link {}", link.name))
    }

    fn change_link(&mut self, netns: &NetnsId, name: &str, link: &Link) -> Result<()> {
        let master = match &link.master {
            Some(master) => self.link_index(netns, master)?,
            None => None,
        };
        let link_change = LinkChange { up: None, mac: link.mac.map(|mac| mac.0), mtu: link.mtu, master };
        let port = link.master.is_some().then_some(link.port);
        self.run_link_operation(
            netns,
            name,
            || format!("change link {name}"),
            |socket, index| {
                route::set_link(socket, index, link_change)?;
                port.map_or(Ok(()), |port| route::set_bridge_port_flags(socket, index, port.isolated, port.hairpin))
            },
        )
    }

    fn set_link_state(&mut self, netns: &NetnsId, name: &str, is_up: bool) -> Result<()> {
        let link_change = LinkChange { up: Some(is_up), ..LinkChange::default() };
        let operation_text = || format!("set link {name} {}", if is_up { "up" } else { "down" });
        let result = self.run_link_operation(netns, name, operation_text, |socket, index| {
            route::set_link(socket, index, link_change)
        });
        if !is_up {
            return ignore_missing(result);
        }
        match result {
            Err(Error::Kernel { operation: operation_text, place: netns_name, source })
                if errno(&source) == Some(nix::libc::EADDRINUSE) =>
            {
                let link = route::get_link_by_name(self.route_socket(netns)?, name).ok().flatten();
                Err(match link.and_then(|link| link.port) {
                    Some(port) => {
                        let port_owner = self.describe_host_link(|other| other.up && other.port == Some(port));
                        let port_owner =
                            port_owner.unwrap_or_else(|| format!("a program (see `ss -ulnp 'sport = :{port}'`)"));
                        Error::VxlanPortTaken { port, owner: port_owner, source }
                    }
                    // Another link on the same parent has the same MAC address.
                    None => Error::Kernel { operation: operation_text, place: netns_name, source },
                })
            }
            result => result,
        }
    }

    fn change_route(&mut self, netns: &NetnsId, route_entry: &crate::model::Route, is_add: bool) -> Result<()> {
        let verb = if is_add { "add" } else { "remove" };
        let describe_operation = || format!("{verb} route to {} over {}", route_entry.destination, route_entry.link);
        let send_request = |socket: &RouteSocket, index| {
            route::add_or_remove_route(socket, is_add, route_entry.destination, route_entry.gateway, index)
        };
        if is_add {
            self.run_link_operation(netns, &route_entry.link, describe_operation, send_request)
        } else {
            ignore_missing(self.run_link_operation(netns, &route_entry.link, describe_operation, send_request))
        }
    }

    fn set_sysctls(&mut self, netns: &NetnsId, values: &BTreeMap<String, String>) -> Result<()> {
        for family in [Family::Ipv4, Family::Ipv6] {
            if *netns == NetnsId::Host && values.contains_key(ip_forward::forwarding_sysctl(family)) {
                ip_forward::save_settings(&self.paths, family)?;
            }
        }
        let write_sysctl = |settings: &Settings, (name, value): (&String, &String)| match settings.write(name, value) {
            Err(failure) if failure.kind() == io::ErrorKind::NotFound && is_optional_sysctl(name) => Ok(()),
            Err(source) => {
                Err(Error::Sysctl { name: name.clone(), value: value.clone(), place: netns.to_string(), source })
            }
            Ok(()) => Ok(()),
        };
        self.run_in_namespace(netns, || {
            let settings = Settings::default();
            values.iter().try_for_each(|setting| write_sysctl(&settings, setting))
        })?
    }

    /// Disables the IP forwarding that skep enabled, so that it does not outlast the rules that filter it.
    fn restore_ip_forwarding_settings(&self, netns: &NetnsId, layer: Layer) {
        if let (NetnsId::Host, Layer::Packets(family)) = (netns, layer) {
            ip_forward::restore_settings(&self.paths, family);
        }
    }

    fn run_ipvs_operation(
        &mut self,
        netns: &NetnsId,
        describe_operation: impl FnOnce() -> String,
        send_request: impl FnOnce(&NetlinkSocket, u16) -> io::Result<()>,
    ) -> Result<()> {
        let family = self.ipvs_family()?;
        let socket = self.netlink_socket(netns, Protocol::Generic)?;
        let unsupported_error = || io::Error::from_raw_os_error(nix::libc::EPROTONOSUPPORT);
        let result = family.ok_or_else(unsupported_error).and_then(|family| send_request(socket, family));
        result.map_err(|source| Error::Kernel { operation: describe_operation(), place: netns.to_string(), source })
    }
}

/// Whether a sysctl may be missing: on kernels without IPv6, IPVS or `br_netfilter`, or before 4.11.
pub(crate) fn is_optional_sysctl(name: &str) -> bool {
    ["net/ipv6/", "net/ipv4/vs/", "net/bridge/"].iter().any(|prefix| name.starts_with(prefix))
        || matches!(name, "net/ipv4/ip_unprivileged_port_start" | "net/ipv4/ping_group_range")
}

/// Whether the kernel has no such kind of link.
fn is_link_kind_unsupported(failure: &io::Error) -> bool {
    errno(failure) == Some(nix::libc::EOPNOTSUPP)
}

/// Whether the error means that the kernel lacks nftables support for the table's family or for a kind of rule.
fn is_nftables_feature_missing(failure: &io::Error) -> bool {
    matches!(errno(failure), Some(nix::libc::ENOENT | nix::libc::EOPNOTSUPP | nix::libc::EAFNOSUPPORT))
}

/// Treats the removal of a missing object as success.
fn ignore_missing(removal_result: Result<()>) -> Result<()> {
    match removal_result {
        Err(Error::Kernel { source, .. }) if is_missing_object_error(&source) => Ok(()),
        other_result => other_result,
    }
}

fn is_missing_object_error(failure: &io::Error) -> bool {
    matches!(errno(failure), Some(nix::libc::ENODEV | nix::libc::ENOENT | nix::libc::ESRCH | nix::libc::EADDRNOTAVAIL))
}

fn table_error(netns: &NetnsId, failure: table::TableError) -> Error {
    Error::Firewall { place: netns.to_string(), detail: failure.detail, source: failure.source }
}

impl Kernel for Linux {
    fn execute(&mut self, op: &Op) -> Result<()> {
        let outcome = self.execute_op(op);
        if matches!(op, Op::AddLink { .. } | Op::RemoveLink { .. } | Op::RemoveNamespace { .. }) {
            // Clear the whole interface index cache, because adding or removing one interface can also add or remove others, such as its
            // veth peer.
            self.indices.clear();
        }
        outcome
    }
}

impl Linux {
    fn execute_op(&mut self, op: &Op) -> Result<()> {
        match op {
            Op::AddNamespace { name } => netns::create(&self.paths.namespace_file(name)).map(drop),
            Op::RemoveNamespace { name } => {
                let removed_netns = NetnsId::Named(name.clone());
                self.sockets.retain(|(netns, _), _| *netns != removed_netns);
                self.routing.remove(&removed_netns);
                netns::remove(&self.paths.namespace_file(name))
            }
            Op::AddLink { netns, name, link, inner_mac } => self.add_link(netns, name, link, *inner_mac),
            Op::ChangeLink { netns, name, link } => self.change_link(netns, name, link),
            Op::RaiseLink { netns, link, up } => self.set_link_state(netns, link, *up),
            Op::RemoveLink { netns, link } => ignore_missing(self.run_link_operation(
                netns,
                link,
                || format!("remove link {link}"),
                route::remove_link,
            )),
            Op::AddAddress { netns, link, address } => {
                let describe_operation = || format!("add address {address} to {link}");
                match self.run_link_operation(netns, link, describe_operation, |socket, index| {
                    route::add_address(socket, index, *address)
                }) {
                    // A dump may miss an existing address if addresses change while it runs.
                    Err(Error::Kernel { source, .. }) if errno(&source) == Some(nix::libc::EEXIST) => Ok(()),
                    op_result => op_result,
                }
            }
            Op::RemoveAddress { netns, link, address } => ignore_missing(self.run_link_operation(
                netns,
                link,
                || format!("remove address {address} from {link}"),
                |socket, index| route::remove_address(socket, index, *address),
            )),
            Op::AddRoute { netns, route } => self.change_route(netns, route, true),
            Op::RestoreSubnet { netns, link, address } => self.run_link_operation(
                netns,
                link,
                || format!("add route to {} over {link}", address.trunc()),
                |socket, index| route::add_subnet_route(socket, index, *address),
            ),
            Op::OpenPort { netns, link } => self.run_link_operation(
                netns,
                link,
                || format!("unblock bridge port {link}"),
                route::unblock_bridge_port,
            ),
            Op::Unpin { netns, link, is_bridge, mac } => {
                let delete_entry =
                    if *is_bridge { neighbour::delete_bridge_fdb_entry } else { neighbour::delete_port_fdb_entry };
                let describe_operation = || format!("remove the forwarding entry for {mac}");
                ignore_missing(self.run_link_operation(netns, link, describe_operation, |socket, index| {
                    delete_entry(socket, index, mac.0)
                }))
            }
            Op::RemoveRoute { netns, route } => self.change_route(netns, route, false),
            Op::AddWayBack { netns, return_route } => self.run_link_operation(
                netns,
                &return_route.link,
                || format!("add the return route via {}", return_route.entry),
                |socket, index| policy_routing::add_return_route(socket, index, return_route.entry),
            ),
            Op::RemoveWayBack { netns, return_route } => ignore_missing(self.run_link_operation(
                netns,
                &return_route.link,
                || format!("remove the return route via {}", return_route.entry),
                |socket, index| policy_routing::remove_return_route(socket, index, return_route.entry),
            )),
            Op::SetNeighbour { netns, link, address, mac } => self.change_neighbour(netns, link, *address, *mac, true),
            Op::RemoveNeighbour { netns, link, address, mac } => {
                self.change_neighbour(netns, link, *address, *mac, false)
            }
            Op::SetForwarding { netns, link, mac, node } => self.change_fdb_entry(netns, link, *mac, *node, true),
            Op::RemoveForwarding { netns, link, mac, node } => self.change_fdb_entry(netns, link, *mac, *node, false),
            Op::SetSysctls { netns, values } => self.set_sysctls(netns, values),
            Op::SetFirewall { netns, ruleset, before } => self.set_firewall(netns, ruleset, before.as_deref()),
            Op::AmendFirewall { netns, before, ruleset, digest } => {
                self.patch_firewall(netns, before, ruleset, *digest)
            }
            Op::RemoveFirewall { netns, layer } => {
                self.restore_ip_forwarding_settings(netns, *layer);
                let socket = self.netlink_socket(netns, Protocol::Netfilter)?;
                table::remove(socket, *layer).map_err(|failure| table_error(netns, failure))
            }
            Op::SetSealing { netns, ipsec, before } => {
                xfrm::reconcile_ipsec_state(self.netlink_socket(netns, Protocol::Xfrm)?, before, ipsec).map_err(
                    |source| Error::Kernel {
                        operation: "set the keys of encrypted networks".to_owned(),
                        place: netns.to_string(),
                        source,
                    },
                )
            }
            Op::AddService { .. }
            | Op::SetBalance { .. }
            | Op::RemoveService { .. }
            | Op::SetBackend { .. }
            | Op::RemoveBackend { .. } => self.execute_ipvs_op(op),
        }
    }

    fn set_firewall(&mut self, netns: &NetnsId, ruleset: &Ruleset, old_ruleset: Option<&Ruleset>) -> Result<()> {
        if !ruleset.chains.iter().filter_map(|chain| chain.base).any(|base| base.hook == Hook::Forward) {
            self.restore_ip_forwarding_settings(netns, ruleset.layer);
        }
        let socket = self.netlink_socket(netns, Protocol::Netfilter)?;
        if old_ruleset
            .is_some_and(|old_ruleset| change::apply_ruleset_delta(socket, old_ruleset.digest(), old_ruleset, ruleset))
        {
            return Ok(());
        }
        let Err(refused) = table::replace(socket, ruleset) else { return Ok(()) };
        // A marker file records the feature that this kernel lacks, so that later plans omit it.
        let is_unsupported = is_nftables_feature_missing(&refused.source);
        let applies_without_timeouts =
            || !ruleset.idle_timeouts().is_empty() && table::replace(socket, &ruleset.without_idle_timeouts()).is_ok();
        let (missing_feature, marker_path) = match ruleset.layer {
            Layer::Frames if is_unsupported => ("rules for bridges", self.paths.no_bridge_rules_marker()),
            Layer::Packets(_) if is_unsupported && applies_without_timeouts() => {
                ("time-outs of services", self.paths.no_service_timeouts_marker())
            }
            _ => return Err(table_error(netns, refused)),
        };
        tracing::warn!(%refused.source, "this kernel has no {missing_feature}");
        Ok(std::fs::write(&marker_path, []).map_err(FileError::context("write", marker_path))?)
    }

    fn patch_firewall(
        &mut self,
        netns: &NetnsId,
        old_ruleset: &Ruleset,
        ruleset: &Ruleset,
        digest: Option<u64>,
    ) -> Result<()> {
        let socket = self.netlink_socket(netns, Protocol::Netfilter)?;
        let firewall_error =
            |source| Error::Firewall { place: netns.to_string(), detail: "some rules".to_owned(), source };
        // The ruleset's digest is unchanged if only set elements differ. Reusing it avoids querying the kernel, which would list all
        // chains.
        let digest = digest.or_else(|| Some(old_ruleset.digest()).filter(|digest| *digest == ruleset.digest()));
        let digest = digest
            .map_or_else(|| table::read_recorded_digest(socket, ruleset.layer), |known_digest| Ok(Some(known_digest)));
        match digest.map_err(firewall_error)? {
            Some(digest) if change::apply_ruleset_delta(socket, digest, old_ruleset, ruleset) => Ok(()),
            _ => Err(firewall_error(std::io::Error::other("the nftables table was changed externally"))),
        }
    }

    fn change_neighbour(
        &mut self,
        netns: &NetnsId,
        link: &str,
        address: IpAddr,
        mac: MacAddress,
        is_add: bool,
    ) -> Result<()> {
        let send_request =
            |socket: &RouteSocket, index| neighbour::set_or_remove_neighbour(socket, is_add, index, address, mac.0);
        if is_add {
            self.run_link_operation(netns, link, || format!("set neighbour {address}"), send_request)
        } else {
            ignore_missing(self.run_link_operation(netns, link, || format!("remove neighbour {address}"), send_request))
        }
    }

    fn change_fdb_entry(
        &mut self,
        netns: &NetnsId,
        link: &str,
        mac: MacAddress,
        node: Ipv4Addr,
        is_add: bool,
    ) -> Result<()> {
        let send_request =
            |socket: &RouteSocket, index| neighbour::set_or_remove_fdb_entry(socket, is_add, index, mac.0, node);
        if is_add {
            self.run_link_operation(netns, link, || format!("forward {mac} to {node}"), send_request)
        } else {
            ignore_missing(self.run_link_operation(
                netns,
                link,
                || format!("stop forwarding {mac} to {node}"),
                send_request,
            ))?;
            // The bridge has learned the MAC address too; if the address reappeared elsewhere, frames would still go into the tunnel.
            ignore_missing(self.run_link_operation(
                netns,
                link,
                || format!("unlearn {mac}"),
                |socket, index| neighbour::delete_port_fdb_entry(socket, index, mac.0),
            ))
        }
    }

    fn execute_ipvs_op(&mut self, op: &Op) -> Result<()> {
        match op {
            Op::AddService { netns, mark } => self.run_ipvs_operation(
                netns,
                || format!("add virtual service {mark:#x}"),
                |ipvs_socket, family| {
                    ipvs::add_service(ipvs_socket, family, *mark)?;
                    ipvs::extend_tcp_idle_timeout(ipvs_socket, family)
                },
            ),
            Op::SetBalance { netns, mark, balance } => self.run_ipvs_operation(
                netns,
                || format!("set the scheduler of virtual service {mark:#x}"),
                |ipvs_socket, family| ipvs::set_balancing_method(ipvs_socket, family, *mark, *balance),
            ),
            Op::RemoveService { netns, mark } => self.run_ipvs_operation(
                netns,
                || format!("remove virtual service {mark:#x}"),
                |ipvs_socket, family| ipvs::remove_service(ipvs_socket, family, *mark),
            ),
            Op::SetBackend { netns, mark, backend, weight } => self.run_ipvs_operation(
                netns,
                || format!("set backend {backend} of {mark:#x}"),
                |ipvs_socket, family| ipvs::set_backend_weight(ipvs_socket, family, *mark, *backend, *weight),
            ),
            Op::RemoveBackend { netns, mark, backend } => self.run_ipvs_operation(
                netns,
                || format!("remove backend {backend} of {mark:#x}"),
                |ipvs_socket, family| ipvs::remove_backend(ipvs_socket, family, *mark, *backend),
            ),
            _ => Ok(()),
        }
    }
}
