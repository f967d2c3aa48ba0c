//! Removes a bridge that no container uses, so that another engine can have its subnet.

use crate::error::{Error, Result};
use crate::kernel::netlink::route::{self, RouteSocket};

/// Removes the host's bridge of this name if it exists and has no port that is up.
///
/// # Errors
/// The kernel refuses.
pub fn remove_idle_bridge(name: &str) -> Result<()> {
    let remove = || {
        let socket = RouteSocket::open()?;
        let links = route::list_links(&socket)?;
        let is_idle = |index| links.iter().all(|link| link.master != Some(index) || !link.up);
        let bridge = links.iter().find(|link| link.name == name && link.kind == "bridge" && is_idle(link.index));
        bridge.map_or(Ok(()), |bridge| route::remove_link(&socket, bridge.index))
    };
    remove().map_err(|source| Error::Kernel {
        operation: format!("remove the bridge {name}"),
        place: "the host's namespace".to_owned(),
        source,
    })
}
