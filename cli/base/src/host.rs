//! The properties of this host that both `info` and the worker report. They are read on each call.

use skep_net::{Backend, Net};

/// The host's total memory in bytes, or 0 if it cannot be read.
pub fn memory_bytes() -> u64 {
    skep_common::procfs::memory_total_bytes()
}

/// The hostname in this node's UTS namespace.
pub fn hostname() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The name of the load balancer backend (`ipvs` or `nftables`), as reported by `info` and to the swarm managers.
pub fn load_balancer(net: &Net) -> &'static str {
    match net.load_balancer() {
        Backend::Ipvs => "ipvs",
        Backend::Nftables => "nftables",
    }
}
