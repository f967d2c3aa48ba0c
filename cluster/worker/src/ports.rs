//! Converts port protocols between the swarm's and `net`'s types.

use skep_cluster_api::PortProtocol as ApiProtocol;
use skep_net::PortProtocol;

/// Converts a protocol to the swarm's type.
pub(crate) fn to_api_protocol(protocol: PortProtocol) -> ApiProtocol {
    match protocol {
        PortProtocol::Tcp => ApiProtocol::Tcp,
        PortProtocol::Udp => ApiProtocol::Udp,
        PortProtocol::Sctp => ApiProtocol::Sctp,
    }
}

/// Converts a protocol to the `net` crate's type.
pub(crate) fn to_net_protocol(protocol: ApiProtocol) -> PortProtocol {
    match protocol {
        ApiProtocol::Tcp => PortProtocol::Tcp,
        ApiProtocol::Udp => PortProtocol::Udp,
        ApiProtocol::Sctp => PortProtocol::Sctp,
    }
}
