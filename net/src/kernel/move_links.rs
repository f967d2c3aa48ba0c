//! Moves host links into a container's namespace, as requested in the OCI bundles of other engines. Unlike the rest of
//! a container's network, this is done once and never reconciled.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use crate::error::{Error, Result};
use crate::kernel::netlink::route;
use crate::kernel::netlink::route::{LinkChange, RouteSocket};
use crate::kernel::netns;

const CONTAINER_NAMESPACE: &str = "the container's namespace";

/// Moves links from the caller's namespace into the one at `namespace`, renames each as the map says, restores its
/// permanent addresses and sets it up. `%d` in a name stands for the first free number.
///
/// When the namespace is destroyed, the kernel moves physical devices back and deletes all other links.
///
/// # Errors
/// A link does not exist, or its name is taken in the target namespace. Links already moved stay there.
pub fn move_links(links: &BTreeMap<String, String>, namespace: &Path) -> Result<()> {
    let socket_error = |netns_name: &str| {
        let netns_name = netns_name.to_owned();
        move |source| Error::Socket { place: netns_name, source }
    };
    let host_socket = RouteSocket::open().map_err(socket_error("the host's namespace"))?;
    let container_socket =
        netns::in_namespace(namespace, RouteSocket::open)?.map_err(socket_error(CONTAINER_NAMESPACE))?;
    let netns_file = File::open(namespace).map_err(|source| Error::Namespace {
        operation: "open",
        path: namespace.to_owned(),
        source,
    })?;
    for (name, new_name) in links {
        move_link(&host_socket, &container_socket, name, new_name, netns_file.as_fd()).map_err(|source| {
            Error::Kernel {
                operation: format!("move the host's link {name} to {new_name}"),
                place: CONTAINER_NAMESPACE.to_owned(),
                source,
            }
        })?;
    }
    Ok(())
}

fn move_link(
    host_socket: &RouteSocket,
    container_socket: &RouteSocket,
    name: &str,
    new_name: &str,
    namespace: BorrowedFd<'_>,
) -> io::Result<()> {
    let no_device_error = || io::Error::from_raw_os_error(nix::libc::ENODEV);
    let link = route::get_link_by_name(host_socket, name)?.ok_or_else(no_device_error)?;
    // The kernel drops the addresses when the link moves.
    let addresses = route::permanent_addresses(host_socket, link.index)?;
    let existing_names: Vec<String> = route::list_links(container_socket)?.into_iter().map(|link| link.name).collect();
    let new_name = expand_name_template(new_name, &existing_names);
    route::move_link(host_socket, link.index, &new_name, namespace)?;
    let index = route::get_link_by_name(container_socket, &new_name)?.ok_or_else(no_device_error)?.index;
    addresses.into_iter().try_for_each(|address| route::add_address(container_socket, index, address))?;
    route::set_link(container_socket, index, LinkChange { up: Some(true), ..LinkChange::default() })
}

/// Replaces `%d` in a name, if present, with the first number that makes it unused.
fn expand_name_template(name: &str, existing_names: &[String]) -> String {
    let mut candidate_names = (0..=existing_names.len()).map(|number| name.replacen("%d", &number.to_string(), 1));
    candidate_names.find(|name| !existing_names.contains(name)).unwrap_or_else(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_name_template_expands_to_first_free_number() {
        let existing = ["lo", "eth0", "eth1"].map(str::to_owned);
        for (name, expected) in [("eth%d", "eth2"), ("lan%d", "lan0"), ("eth0", "eth0"), ("wan", "wan")] {
            assert_eq!(expand_name_template(name, &existing), expected);
        }
    }
}
