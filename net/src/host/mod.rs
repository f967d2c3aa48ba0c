//! Integration with the host: firewalld, IP forwarding and the rootless uplink.

pub(crate) mod firewalld;
pub(crate) mod input_firewall;
pub(crate) mod ip_forward;
pub(crate) mod iptables_legacy;
pub(crate) mod rootless;
