//! Netlink: links, addresses, routes and neighbours through rtnetlink; a small blocking socket and codec for nftables
//! and IPVS; and monitoring of the kernel's change notifications.
//!
//! Used by what looks at the kernel or changes it, never by plans. The own codec knows only the attributes that are used: kernels
//! from 4.18 on differ in the others.

pub(crate) mod monitor;
pub(crate) mod policy_routing;
pub(crate) mod route;
pub(crate) mod route_lookup;
pub(crate) mod socket;
pub(crate) mod wire;

pub(crate) use socket::{NetlinkSocket, Protocol};
pub(crate) use wire::{Attributes, Message};
