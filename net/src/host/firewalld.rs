//! firewalld: its table rejects what comes from links that are in none of its zones, and no other table can overrule that. So it
//! is asked to have the bridges in the zone that lets everything through, as by docker.
//!
//! Used after each change that may bring a bridge, and when a network goes. Invariant: a bridge that somebody has put into a zone stays there.

use std::time::Duration;

use skep_common::dbus::{Bus, Failure, Object, Text};

use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::kernel::nft::foreign;

/// Its table.
pub(crate) const TABLE: &str = "firewalld";
/// The zone that lets everything through.
pub(crate) const TRUSTED: &str = "trusted";
/// How long it may take to answer: containers wait.
const PATIENCE: Duration = Duration::from_secs(3);

const ZONES: Object = Object {
    name: "org.fedoraproject.FirewallD1",
    path: "/org/fedoraproject/FirewallD1",
    interface: "org.fedoraproject.FirewallD1.zone",
};

/// Has it let through what comes from the bridges that it does not know. That this fails is told by `diagnose`. Not to be called
/// with the lock held: all who wait for that would wait for firewalld.
pub(crate) fn let_through(bridges: &[String]) {
    if bridges.is_empty() {
        return;
    }
    let Ok(socket) = NetlinkSocket::open(Protocol::Netfilter) else { return };
    let unknown = foreign::unnamed(&socket, TABLE, bridges).unwrap_or_default();
    if !unknown.is_empty()
        && let Err(failure) = trust(&unknown)
    {
        tracing::warn!(%failure, bridges = unknown.join(" "), "firewalld does not let containers through");
    }
}

fn trust(bridges: &[&str]) -> Result<(), Failure> {
    let mut bus = Bus::connect(PATIENCE)?;
    for bridge in bridges {
        match ask(&mut bus, "addInterface", bridge) {
            Err(Failure::Refused { message, .. }) if is_in_a_zone(&message) => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Has it drop the rules of a bridge that never comes again: they would pile up until it is restarted. Not with the lock held either.
pub(crate) fn forget(bridge: &str) {
    let tables = NetlinkSocket::open(Protocol::Netfilter).ok().and_then(|socket| foreign::tables(&socket).ok());
    if tables.is_some_and(|tables| tables.iter().any(|table| table == TABLE))
        && let Err(failure) = Bus::connect(PATIENCE).and_then(|mut bus| ask(&mut bus, "removeInterface", bridge))
    {
        // It refuses one that it has never heard of, too.
        tracing::debug!(%failure, bridge, "firewalld has removed nothing");
    }
}

fn ask(bus: &mut Bus, method: &str, bridge: &str) -> Result<(), Failure> {
    let mut body = Text::default();
    body.string(TRUSTED);
    body.string(bridge);
    bus.call(&ZONES, method, "ss", body)
}

/// Its errors begin with their kind.
fn is_in_a_zone(refusal: &str) -> bool {
    ["ALREADY_ENABLED", "ZONE_ALREADY_SET", "ZONE_CONFLICT"].iter().any(|kind| refusal.starts_with(kind))
}
