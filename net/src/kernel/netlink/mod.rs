//! Netlink: links, addresses, routes and neighbours through rtnetlink; a small blocking socket and codec for nftables
//! and IPVS; and monitoring of the kernel's change notifications.
//!
//! Used by the code that observes or changes kernel state, never by planners. The custom codec knows only the attributes in use: the others
//! differ between kernels from 4.18 on.

pub(crate) mod monitor;
pub(crate) mod neighbour;
pub(crate) mod policy_routing;
pub(crate) mod route;
pub(crate) mod route_lookup;
pub(crate) mod socket;
pub(crate) mod wire;

pub(crate) use socket::{NetlinkSocket, Protocol};
pub(crate) use wire::{Attributes, Message};
