//! `Display` for operations: describes the drift that each one would repair.

use std::fmt;

use crate::model::op::Op;

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let netns = self.namespace();
        match self {
            Self::AddNamespace { .. } => write!(f, "{netns} is missing"),
            Self::RemoveNamespace { .. } => write!(f, "{netns} is left over"),
            Self::AddLink { name, .. } => write!(f, "link {name} is missing in {netns}"),
            Self::RemoveLink { link, .. } => {
                write!(f, "link {link} in {netns} is unexpected or of the wrong kind")
            }
            Self::ChangeLink { name, .. } => write!(f, "link {name} in {netns} has wrong settings"),
            Self::RaiseLink { link, up, .. } => {
                write!(f, "link {link} in {netns} is {}", if *up { "down" } else { "up" })
            }
            Self::AddAddress { link, address, .. } => write!(f, "address {address} is missing on {link} in {netns}"),
            Self::RemoveAddress { link, address, .. } => {
                write!(f, "address {address} is left over on {link} in {netns}")
            }
            Self::SetNeighbour { link, address, .. } => {
                write!(f, "neighbour {address} is missing on {link} in {netns}")
            }
            Self::RemoveNeighbour { link, address, .. } => {
                write!(f, "neighbour {address} is left over on {link} in {netns}")
            }
            Self::SetForwarding { link, mac, node, .. } => {
                write!(f, "the forwarding entry for {mac} via node {node} is missing on {link} in {netns}")
            }
            Self::RemoveForwarding { link, mac, node, .. } => {
                write!(f, "the forwarding entry for {mac} via node {node} is left over on {link} in {netns}")
            }
            Self::AddRoute { route, .. } => {
                write!(f, "the route to {} over {} is missing in {netns}", route.destination, route.link)
            }
            Self::RestoreSubnet { link, address, .. } => {
                write!(f, "the route to {} over {link} is missing in {netns}", address.trunc())
            }
            Self::OpenPort { link, .. } => write!(f, "link {link} in {netns} is blocked by its bridge"),
            Self::Unpin { link, mac, .. } => write!(f, "a bridge entry pins {mac} to {link} in {netns}"),
            Self::RemoveRoute { route, .. } => {
                write!(f, "the route to {} over {} is left over in {netns}", route.destination, route.link)
            }
            Self::AddWayBack { return_route, .. } => {
                write!(f, "the return route to {} is missing in {netns}", return_route.entry)
            }
            Self::RemoveWayBack { return_route, .. } => {
                write!(f, "the return route to {} is left over in {netns}", return_route.entry)
            }
            Self::SetFirewall { .. } | Self::AmendFirewall { .. } => {
                write!(f, "the rules in {netns} are missing, or were changed")
            }
            Self::RemoveFirewall { .. } => write!(f, "the rules in {netns} are left over"),
            Self::SetSealing { .. } => {
                write!(f, "the keys of encrypted networks in {netns} are missing, or were changed")
            }
            Self::SetSysctls { values, .. } => {
                let mismatches = values.iter().map(|(name, value)| format!("{name} in {netns} is not {value}"));
                f.write_str(&mismatches.collect::<Vec<_>>().join(", "))
            }
            Self::AddService { mark, .. } => write!(f, "virtual service {mark:#x} is missing in {netns}"),
            Self::SetBalance { mark, .. } => {
                write!(f, "virtual service {mark:#x} in {netns} uses the wrong balancing method")
            }
            Self::RemoveService { mark, .. } => write!(f, "virtual service {mark:#x} is left over in {netns}"),
            Self::SetBackend { mark, backend, .. } => {
                write!(
                    f,
                    "virtual service {mark:#x} in {netns} lacks backend {backend}, or has it with the wrong \
                         weight"
                )
            }
            Self::RemoveBackend { mark, backend, .. } => {
                write!(f, "virtual service {mark:#x} in {netns} still has backend {backend}")
            }
        }
    }
}
