//! `Display` for operations: describes the drift that each one would repair.

use std::fmt;

use crate::model::op::Op;

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.namespace();
        match self {
            Self::AddNamespace { .. } => write!(f, "{place} is missing"),
            Self::RemoveNamespace { .. } => write!(f, "{place} is left over"),
            Self::AddLink { name, .. } => write!(f, "link {name} is missing in {place}"),
            Self::RemoveLink { link, .. } => {
                write!(f, "link {link} in {place} is unexpected or of the wrong kind")
            }
            Self::ChangeLink { name, .. } => write!(f, "link {name} in {place} has wrong settings"),
            Self::RaiseLink { link, up, .. } => {
                write!(f, "link {link} in {place} is {}", if *up { "down" } else { "up" })
            }
            Self::AddAddress { link, address, .. } => write!(f, "address {address} is missing on {link} in {place}"),
            Self::RemoveAddress { link, address, .. } => {
                write!(f, "address {address} is left over on {link} in {place}")
            }
            Self::SetNeighbour { link, address, .. } => {
                write!(f, "neighbour {address} is missing on {link} in {place}")
            }
            Self::RemoveNeighbour { link, address, .. } => {
                write!(f, "neighbour {address} is left over on {link} in {place}")
            }
            Self::SetForwarding { link, mac, node, .. } => {
                write!(f, "the forwarding entry for {mac} via node {node} is missing on {link} in {place}")
            }
            Self::RemoveForwarding { link, mac, node, .. } => {
                write!(f, "the forwarding entry for {mac} via node {node} is left over on {link} in {place}")
            }
            Self::AddRoute { route, .. } => {
                write!(f, "the route to {} over {} is missing in {place}", route.destination, route.link)
            }
            Self::RestoreSubnet { link, address, .. } => {
                write!(f, "the route to {} over {link} is missing in {place}", address.trunc())
            }
            Self::OpenPort { link, .. } => write!(f, "link {link} in {place} is blocked by its bridge"),
            Self::Unpin { link, mac, .. } => write!(f, "a bridge entry pins {mac} to {link} in {place}"),
            Self::RemoveRoute { route, .. } => {
                write!(f, "the route to {} over {} is left over in {place}", route.destination, route.link)
            }
            Self::AddWayBack { way, .. } => write!(f, "the return route to {} is missing in {place}", way.entry),
            Self::RemoveWayBack { way, .. } => write!(f, "the return route to {} is left over in {place}", way.entry),
            Self::SetFirewall { .. } | Self::AmendFirewall { .. } => {
                write!(f, "the rules in {place} are missing, or were changed")
            }
            Self::RemoveFirewall { .. } => write!(f, "the rules in {place} are left over"),
            Self::SetSealing { .. } => {
                write!(f, "the keys of encrypted networks in {place} are missing, or were changed")
            }
            Self::SetSysctls { values, .. } => {
                let said = values.iter().map(|(name, value)| format!("{name} in {place} is not {value}"));
                f.write_str(&said.collect::<Vec<_>>().join(", "))
            }
            Self::AddService { mark, .. } => write!(f, "virtual service {mark:#x} is missing in {place}"),
            Self::SetBalance { mark, .. } => {
                write!(f, "virtual service {mark:#x} in {place} uses the wrong balancing method")
            }
            Self::RemoveService { mark, .. } => write!(f, "virtual service {mark:#x} is left over in {place}"),
            Self::SetBackend { mark, backend, .. } => {
                write!(
                    f,
                    "virtual service {mark:#x} in {place} lacks backend {backend}, or has it with the wrong \
                         weight"
                )
            }
            Self::RemoveBackend { mark, backend, .. } => {
                write!(f, "virtual service {mark:#x} in {place} still has backend {backend}")
            }
        }
    }
}
