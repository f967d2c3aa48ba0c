//! Networks of skep: plan, observe, diff, apply; addresses, load balancing, DNS records.
//!
//! Every change, whether setup, repair or teardown, follows the same reconcile pipeline:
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
mod host;
pub mod interface_options;
mod kernel;
mod reconcile;

mod error;
mod files;
mod model;
mod net;
mod node;
mod plan;
mod ports;
mod state;

pub use error::{Error, Result};
pub use files::NetPaths;
pub use host::firewalld::firewalld_fingerprint;
pub use host::input_firewall::diagnose_proxy_ports;
pub use host::rootless::lacks_network_admin_rights;
pub use kernel::descriptors::raise_open_file_limit;
pub use kernel::esp_probe::EspProbe;
pub use kernel::idle_bridge::remove_idle_bridge;
pub use kernel::move_links::move_links;
pub use kernel::netns::in_namespace;
pub use model::endpoints::Endpoints;
pub use model::gate::{Addresses, Gate, GateAction, GateRule, Rate};
pub use model::ids::{MacAddress, NetworkId, SandboxId, ServiceId};
pub use model::intent::{
    Balance, DnsPorts, EncryptedPeer, EndpointIntent, NetworkRef, NodeIntent, NumberedEspKey, OverlayEndpoint,
    OverlayIntent, PortMapping, PublishedPort, SandboxIntent, Seal, ServiceIntent,
};
pub use model::ipam::Pool;
pub use model::ipv6::{Ipv6Pool, unique_local_subnet};
pub use model::macvlan::{Parent, Sharing, Vlan};
pub use model::names::{GATEWAY_BRIDGE, canonical_network_name, mac_of};
pub use model::network::{NetworkDefinition, NetworkDriver};
pub use model::results::{
    Backend, BoundPort, DisplacedPort, Endpoint, EndpointView, Finding, Ipv6Leg, NetworkView, NodeFailure, NodeReport,
    Sandbox, Surroundings,
};
pub use model::services::Services;
pub use net::Net;
pub use ports::ipv6_listeners::Ipv6Listeners;
pub use ports::reservation::{HeldPorts, HostPort};
pub use ports::userland_proxy::run_userland_proxy;
pub use reconcile::diagnose::tunnel_probe::{MarkerListener, TunnelState};
pub use reconcile::observe::is_physical_link;
pub use skep_common::PortProtocol;
pub use state::store::{NetworkSpec, NetworkStore};
