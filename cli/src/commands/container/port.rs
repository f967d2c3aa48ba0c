//! `port`: lists a container's published ports.

use anyhow::{Result, bail};
use skep_engine::docker::container::Port;

use crate::args::container::Port as Flags;
use crate::context::Node;
use crate::format::output;

/// The host address of a published port. An IPv6 address is in brackets.
pub(crate) fn published_address(port: &Port) -> Option<String> {
    let (address, host_port) = (port.ip.as_ref()?, port.public_port?);
    Some(if address.contains(':') { format!("[{address}]:{host_port}") } else { format!("{address}:{host_port}") })
}

/// Implements `skep port`.
pub(crate) fn print_published_ports(node: &Node, args: &Flags) -> Result<i32> {
    let ports = node.engine().container_ports(&args.container)?;
    let host_address = |port: &Port| published_address(port).unwrap_or_default();
    let Some(requested_port) = &args.port else {
        for port in &ports {
            output::print_line(format!("{}/{} -> {}", port.private_port, port.kind, host_address(port)))?;
        }
        return Ok(0);
    };
    let (number, protocol) = requested_port.split_once('/').unwrap_or((requested_port, "tcp"));
    let Ok(number) = number.parse::<u16>() else { bail!("Invalid port: {requested_port}") };
    let mut found_port = false;
    for port in ports.iter().filter(|port| port.private_port == number && port.kind == protocol) {
        output::print_line(host_address(port))?;
        found_port = true;
    }
    if !found_port {
        bail!("No public port '{requested_port}' published for {}", args.container);
    }
    Ok(0)
}
