//! Adds bridges to firewalld's trusted zone, as Docker does. firewalld's table rejects traffic from links that are in
//! no zone, and no other table can override that.
//!
//! skep updates the firewalld zone after each network change that may create a bridge, and when a network is removed. A bridge that an
//! administrator has assigned to a firewalld zone is never moved out of it.

use std::time::Duration;

use skep_common::dbus::{Bus, Failure, Object, Text};

use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::kernel::nft::foreign;

/// The name of firewalld's nftables table.
pub(crate) const TABLE: &str = "firewalld";
/// The zone that lets everything through.
pub(crate) const TRUSTED: &str = "trusted";
/// The D-Bus timeout; short, because containers wait for it.
const DBUS_TIMEOUT: Duration = Duration::from_secs(3);

const ZONES: Object = Object {
    name: "org.fedoraproject.FirewallD1",
    path: "/org/fedoraproject/FirewallD1",
    interface: "org.fedoraproject.FirewallD1.zone",
};

/// A value that changes with firewalld's rules, and costs far less than asking it. `None` if it has no table.
pub fn firewalld_fingerprint() -> Option<Vec<u8>> {
    foreign::rule_handles(&NetlinkSocket::open(Protocol::Netfilter).ok()?, TABLE).ok()?
}

/// Adds the bridges that firewalld does not know to the trusted zone. `diagnose` reports a failure. Must not be called
/// with the network lock held, or all its waiters would wait for firewalld.
pub(crate) fn trust_bridges(bridges: &[String]) {
    if bridges.is_empty() {
        return;
    }
    let Ok(socket) = NetlinkSocket::open(Protocol::Netfilter) else { return };
    let unzoned_bridges = foreign::links_absent_from_table(&socket, TABLE, bridges).unwrap_or_default();
    if !unzoned_bridges.is_empty()
        && let Err(failure) = add_to_trusted_zone(&unzoned_bridges)
    {
        tracing::warn!(%failure, bridges = unzoned_bridges.join(" "), "cannot add bridges to firewalld's trusted zone");
    }
}

fn add_to_trusted_zone(bridges: &[&str]) -> Result<(), Failure> {
    let mut bus = Bus::connect(DBUS_TIMEOUT)?;
    for bridge in bridges {
        match call_zone_method(&mut bus, "addInterface", bridge) {
            Err(Failure::Refused { message, .. }) if is_already_in_zone_error(&message) => {}
            call_result => call_result?,
        }
    }
    Ok(())
}

/// Removes a deleted bridge from the zone, or its rules would pile up until firewalld restarts. Must not be called with
/// the network lock held.
pub(crate) fn remove_bridge_from_zone(bridge: &str) {
    let nft_tables =
        NetlinkSocket::open(Protocol::Netfilter).ok().and_then(|socket| foreign::list_table_names(&socket).ok());
    if nft_tables.is_some_and(|nft_tables| nft_tables.iter().any(|table| table == TABLE))
        && let Err(failure) =
            Bus::connect(DBUS_TIMEOUT).and_then(|mut bus| call_zone_method(&mut bus, "removeInterface", bridge))
    {
        // firewalld also returns an error for an unknown interface.
        tracing::debug!(%failure, bridge, "cannot remove bridge from firewalld's zone");
    }
}

fn call_zone_method(bus: &mut Bus, method: &str, bridge: &str) -> Result<(), Failure> {
    let mut body = Text::default();
    body.string(TRUSTED);
    body.string(bridge);
    bus.call(&ZONES, method, "ss", body)
}

/// Whether firewalld refused because the interface is already in a zone. Its error messages start with an error code.
fn is_already_in_zone_error(error_message: &str) -> bool {
    ["ALREADY_ENABLED", "ZONE_ALREADY_SET", "ZONE_CONFLICT"]
        .iter()
        .any(|error_code| error_message.starts_with(error_code))
}
