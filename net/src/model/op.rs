//! One kernel operation in the diff between the observed state and a plan.

use crate::model::ids::MacAddress;
use crate::model::intent::Balance;
use crate::model::ruleset::Ruleset;
use crate::model::{IpsecState, Layer, Link, NetnsId, ReturnRoute, Route};
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// One operation on the kernel's network state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Op {
    AddNamespace {
        name: String,
    },
    RemoveNamespace {
        name: String,
    },
    RemoveService {
        netns: NetnsId,
        mark: u32,
    },
    RemoveBackend {
        netns: NetnsId,
        mark: u32,
        backend: Ipv4Addr,
    },
    RemoveNeighbour {
        netns: NetnsId,
        link: String,
        address: IpAddr,
        mac: MacAddress,
    },
    RemoveForwarding {
        netns: NetnsId,
        link: String,
        mac: MacAddress,
        node: Ipv4Addr,
    },
    RemoveRoute {
        netns: NetnsId,
        route: Route,
    },
    RemoveWayBack {
        netns: NetnsId,
        return_route: ReturnRoute,
    },
    RemoveAddress {
        netns: NetnsId,
        link: String,
        address: IpNet,
    },
    RemoveLink {
        netns: NetnsId,
        link: String,
    },
    RemoveFirewall {
        netns: NetnsId,
        layer: Layer,
    },
    /// Creates a link in the down state; a veth pair is created from its outer end.
    AddLink {
        netns: NetnsId,
        name: String,
        link: Link,
        inner_mac: Option<MacAddress>,
    },
    /// Sets all of a link's mutable attributes except the up state.
    ChangeLink {
        netns: NetnsId,
        name: String,
        link: Link,
    },
    AddAddress {
        netns: NetnsId,
        link: String,
        address: IpNet,
    },
    SetNeighbour {
        netns: NetnsId,
        link: String,
        address: IpAddr,
        mac: MacAddress,
    },
    SetForwarding {
        netns: NetnsId,
        link: String,
        mac: MacAddress,
        node: Ipv4Addr,
    },
    /// Sets sysctls by name. They form one operation, because setting them in another namespace requires a thread.
    SetSysctls {
        netns: NetnsId,
        values: BTreeMap<String, String>,
    },
    SetFirewall {
        netns: NetnsId,
        ruleset: Arc<Ruleset>,
        /// The current ruleset, if known; only the differences are then applied.
        before: Option<Arc<Ruleset>>,
    },
    /// Changes part of a table and leaves its other chains and elements alone.
    AmendFirewall {
        netns: NetnsId,
        before: Arc<Ruleset>,
        ruleset: Arc<Ruleset>,
        /// The hash of the entire nftables table before this partial update. If it is `None`, the hash is read from the kernel.
        digest: Option<u64>,
    },
    SetSealing {
        netns: NetnsId,
        ipsec: IpsecState,
        /// The current IPsec state. Only the differences from it are applied.
        before: IpsecState,
    },
    SetBalance {
        netns: NetnsId,
        mark: u32,
        balance: Balance,
    },
    AddService {
        netns: NetnsId,
        mark: u32,
    },
    SetBackend {
        netns: NetnsId,
        mark: u32,
        backend: Ipv4Addr,
        weight: u32,
    },
    RaiseLink {
        netns: NetnsId,
        link: String,
        up: bool,
    },
    AddRoute {
        netns: NetnsId,
        route: Route,
    },
    /// Restores the kernel's prefix route for an address after it was removed externally.
    RestoreSubnet {
        netns: NetnsId,
        link: String,
        address: Ipv4Net,
    },
    AddWayBack {
        netns: NetnsId,
        return_route: ReturnRoute,
    },
    /// Unblocks a bridge port that was externally set to withhold frames.
    OpenPort {
        netns: NetnsId,
        link: String,
    },
    /// Removes an externally added FDB entry that pins a MAC address to this link.
    Unpin {
        netns: NetnsId,
        link: String,
        is_bridge: bool,
        mac: MacAddress,
    },
}

impl Op {
    /// The namespace that is changed.
    pub(crate) fn namespace(&self) -> NetnsId {
        match self {
            Self::AddNamespace { name } | Self::RemoveNamespace { name } => NetnsId::Named(name.clone()),
            Self::RemoveService { netns, .. }
            | Self::RemoveBackend { netns, .. }
            | Self::RemoveNeighbour { netns, .. }
            | Self::RemoveForwarding { netns, .. }
            | Self::RemoveRoute { netns, .. }
            | Self::RemoveAddress { netns, .. }
            | Self::RemoveLink { netns, .. }
            | Self::RemoveFirewall { netns, .. }
            | Self::AddLink { netns, .. }
            | Self::ChangeLink { netns, .. }
            | Self::AddAddress { netns, .. }
            | Self::SetNeighbour { netns, .. }
            | Self::SetForwarding { netns, .. }
            | Self::SetSysctls { netns, .. }
            | Self::SetFirewall { netns, .. }
            | Self::AmendFirewall { netns, .. }
            | Self::SetSealing { netns, .. }
            | Self::AddService { netns, .. }
            | Self::SetBalance { netns, .. }
            | Self::SetBackend { netns, .. }
            | Self::RaiseLink { netns, .. }
            | Self::AddRoute { netns, .. }
            | Self::RestoreSubnet { netns, .. }
            | Self::OpenPort { netns, .. }
            | Self::Unpin { netns, .. }
            | Self::RemoveWayBack { netns, .. }
            | Self::AddWayBack { netns, .. } => netns.clone(),
        }
    }

    /// The link that the operation applies to.
    pub(crate) fn link(&self) -> Option<&str> {
        match self {
            Self::RemoveNeighbour { link, .. }
            | Self::RemoveForwarding { link, .. }
            | Self::RemoveAddress { link, .. }
            | Self::RemoveLink { link, .. }
            | Self::AddAddress { link, .. }
            | Self::RestoreSubnet { link, .. }
            | Self::OpenPort { link, .. }
            | Self::Unpin { link, .. }
            | Self::SetNeighbour { link, .. }
            | Self::SetForwarding { link, .. }
            | Self::RaiseLink { link, .. } => Some(link),
            Self::AddLink { name, .. } | Self::ChangeLink { name, .. } => Some(name),
            Self::RemoveRoute { route, .. } | Self::AddRoute { route, .. } => Some(&route.link),
            Self::RemoveWayBack { return_route, .. } | Self::AddWayBack { return_route, .. } => {
                Some(&return_route.link)
            }
            Self::AddNamespace { .. }
            | Self::RemoveNamespace { .. }
            | Self::RemoveService { .. }
            | Self::RemoveBackend { .. }
            | Self::RemoveFirewall { .. }
            | Self::SetSysctls { .. }
            | Self::SetFirewall { .. }
            | Self::AmendFirewall { .. }
            | Self::SetSealing { .. }
            | Self::AddService { .. }
            | Self::SetBalance { .. }
            | Self::SetBackend { .. } => None,
        }
    }
}
