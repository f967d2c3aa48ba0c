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
        place: NetnsId,
        mark: u32,
    },
    RemoveBackend {
        place: NetnsId,
        mark: u32,
        backend: Ipv4Addr,
    },
    RemoveNeighbour {
        place: NetnsId,
        link: String,
        address: IpAddr,
        mac: MacAddress,
    },
    RemoveForwarding {
        place: NetnsId,
        link: String,
        mac: MacAddress,
        node: Ipv4Addr,
    },
    RemoveRoute {
        place: NetnsId,
        route: Route,
    },
    RemoveWayBack {
        place: NetnsId,
        way: ReturnRoute,
    },
    RemoveAddress {
        place: NetnsId,
        link: String,
        address: IpNet,
    },
    RemoveLink {
        place: NetnsId,
        link: String,
    },
    RemoveFirewall {
        place: NetnsId,
        layer: Layer,
    },
    /// Creates a link in the down state; a veth pair is created from its outer end.
    AddLink {
        place: NetnsId,
        name: String,
        link: Link,
        inner_mac: Option<MacAddress>,
    },
    /// Sets all of a link's mutable attributes except the up state.
    ChangeLink {
        place: NetnsId,
        name: String,
        link: Link,
    },
    AddAddress {
        place: NetnsId,
        link: String,
        address: IpNet,
    },
    SetNeighbour {
        place: NetnsId,
        link: String,
        address: IpAddr,
        mac: MacAddress,
    },
    SetForwarding {
        place: NetnsId,
        link: String,
        mac: MacAddress,
        node: Ipv4Addr,
    },
    /// Sysctls by name. They are one operation, because setting them in another namespace takes a thread.
    SetSysctls {
        place: NetnsId,
        values: BTreeMap<String, String>,
    },
    SetFirewall {
        place: NetnsId,
        ruleset: Arc<Ruleset>,
        /// The current ruleset, if known; only the differences are then applied.
        before: Option<Arc<Ruleset>>,
    },
    /// Changes part of a table and leaves its other chains and elements alone.
    AmendFirewall {
        place: NetnsId,
        before: Arc<Ruleset>,
        ruleset: Arc<Ruleset>,
        /// The digest of the whole current table; `None` queries the kernel.
        digest: Option<u64>,
    },
    SetSealing {
        place: NetnsId,
        sealing: IpsecState,
        /// The current state; only the differences are applied.
        before: IpsecState,
    },
    SetBalance {
        place: NetnsId,
        mark: u32,
        balance: Balance,
    },
    AddService {
        place: NetnsId,
        mark: u32,
    },
    SetBackend {
        place: NetnsId,
        mark: u32,
        backend: Ipv4Addr,
        weight: u32,
    },
    RaiseLink {
        place: NetnsId,
        link: String,
        up: bool,
    },
    AddRoute {
        place: NetnsId,
        route: Route,
    },
    /// Restores the kernel's prefix route for an address after it was removed externally.
    RestoreSubnet {
        place: NetnsId,
        link: String,
        address: Ipv4Net,
    },
    AddWayBack {
        place: NetnsId,
        way: ReturnRoute,
    },
    /// Unblocks a bridge port that was externally set to withhold frames.
    OpenPort {
        place: NetnsId,
        link: String,
    },
    /// Removes an externally added FDB entry that pins a MAC address to this link.
    Unpin {
        place: NetnsId,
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
            Self::RemoveService { place, .. }
            | Self::RemoveBackend { place, .. }
            | Self::RemoveNeighbour { place, .. }
            | Self::RemoveForwarding { place, .. }
            | Self::RemoveRoute { place, .. }
            | Self::RemoveAddress { place, .. }
            | Self::RemoveLink { place, .. }
            | Self::RemoveFirewall { place, .. }
            | Self::AddLink { place, .. }
            | Self::ChangeLink { place, .. }
            | Self::AddAddress { place, .. }
            | Self::SetNeighbour { place, .. }
            | Self::SetForwarding { place, .. }
            | Self::SetSysctls { place, .. }
            | Self::SetFirewall { place, .. }
            | Self::AmendFirewall { place, .. }
            | Self::SetSealing { place, .. }
            | Self::AddService { place, .. }
            | Self::SetBalance { place, .. }
            | Self::SetBackend { place, .. }
            | Self::RaiseLink { place, .. }
            | Self::AddRoute { place, .. }
            | Self::RestoreSubnet { place, .. }
            | Self::OpenPort { place, .. }
            | Self::Unpin { place, .. }
            | Self::RemoveWayBack { place, .. }
            | Self::AddWayBack { place, .. } => place.clone(),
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
            Self::RemoveWayBack { way, .. } | Self::AddWayBack { way, .. } => Some(&way.link),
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
