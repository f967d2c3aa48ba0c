//! Networks of skep: plan, observe, diff, apply; addresses, load balancing, DNS records.
//!
//! The way of every change, first set-up, repair and teardown alike:
//!
//! ```text
//! intent ─validate→ resolve ─plan→ Plan ─┐
//!                                         diff → Vec<Op> ─apply→ kernel
//! kernel ─observe→ Plan ─────────────────┘
//! ```
//!
//! Knows nothing of containers' processes, images or clusters. Start at [`Net`].

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

pub mod dns;

mod amended;
mod apply;
mod balance;
mod closing;
mod descriptors;
mod diff;
mod doors;
mod endpoints;
mod error;
mod examine;
mod files;
mod firewalld;
#[cfg(test)]
mod formats;
mod forward;
mod held;
#[cfg(test)]
mod hostile;
mod ids;
mod inspect;
mod intent;
mod ipam;
mod ipv6;
mod ipvs;
mod landmarks;
mod legacy;
mod linux;
mod mend;
mod model;
mod moved;
mod names;
mod neighbours;
mod net;
mod netlink;
mod netns;
mod networks;
mod nft;
mod node;
mod observe;
mod options;
mod parent;
mod parts;
mod plan;
mod ports;
mod probe;
mod resolve;
mod results;
mod router;
mod services;
mod state;
mod store;
mod sys;
mod sysctl;
mod turns;
mod unplanned;
mod uplink;
mod xfrm;

pub use descriptors::have_descriptors;
pub use doors::Doors;
pub use endpoints::Endpoints;
pub use error::{Error, Result};
pub use files::NetPaths;
pub use forward::lead as lead_to_ports;
pub use held::{HeldPorts, HostPort};
pub use ids::{MacAddress, NetworkId, SandboxId, ServiceId};
pub use intent::{
    Balance, DnsPorts, EndpointIntent, NetworkRef, NodeIntent, NumberedSeal, OverlayEndpoint, OverlayIntent,
    PortMapping, PublishedPort, SandboxIntent, Seal, SealedPeer, ServiceIntent,
};
pub use ipam::Pool;
pub use ipv6::{Ipv6Pool, unique_local_subnet};
pub use moved::move_links;
pub use names::{GATEWAY_BRIDGE, mac_of, of_network as name_of_network};
pub use net::Net;
pub use netns::in_namespace;
pub use observe::is_device;
pub use parent::{Parent, Sharing, Vlan};
pub use results::{
    Backend, BoundPort, DisplacedPort, Endpoint, EndpointView, Finding, Ipv6Leg, NetworkView, NodeFailure, NodeReport,
    Sandbox, Surroundings,
};
pub use services::Services;
pub use skep_common::PortProtocol;
pub use store::{NetworkDefinition, NetworkDriver, NetworkSpec, NetworkStore};
pub use uplink::is_network_closed;
