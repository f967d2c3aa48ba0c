//! Probes whether this kernel's IPVS is usable for load balancing.

use std::io;
use std::sync::OnceLock;

use nix::sched::{CloneFlags, unshare};

use super::{add_service, remove_service, resolve_family_id};
use crate::kernel::netlink::socket::errno;
use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::kernel::sysctl;

/// Whether IPVS works. Probed once per process.
pub(crate) fn is_usable() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        probe_ipvs()
            .inspect_err(|failure| tracing::warn!(%failure, "the IPVS probe failed; using nftables for load balancing"))
            .unwrap_or(false)
    })
}

fn probe_ipvs() -> io::Result<bool> {
    let socket = NetlinkSocket::open(Protocol::Generic)?;
    // Without the `net/ipv4/vs/conntrack` sysctl (`CONFIG_IP_VS_NFCT`), rules cannot SNAT IPVS traffic, and replies bypass the balancer.
    let Some(family) = resolve_family_id(&socket)?.filter(|_| sysctl::read("net/ipv4/vs/conntrack").is_ok()) else {
        return Ok(false);
    };
    let probe_result = std::thread::Builder::new().spawn(move || create_probe_service(family))?.join();
    // The round-robin scheduler is a separate module. Without permission to probe, as in rootless mode, assume that it
    // exists.
    Ok(!matches!(probe_result, Ok(Err(failure)) if errno(&failure) == Some(nix::libc::ENOENT)))
}

/// Tests IPVS by adding and removing a virtual service in a new network namespace. The calling thread stays in that namespace.
fn create_probe_service(family: u16) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let socket = NetlinkSocket::open(Protocol::Generic)?;
    add_service(&socket, family, 1)?;
    remove_service(&socket, family, 1)
}
