//! `service ls`.

use anyhow::Result;
use serde_json::{Value, json};
use skep_engine::docker::service::{PortConfig, Service};
use skep_engine::swarm::services::ListServices;

use super::image;
use crate::args::ListFlags;
use crate::args::service::List as Flags;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::List;
use crate::parse::filter;

/// The protocols, in the order in which a service's ports are listed.
const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];

/// Implements `skep service ls`.
pub(crate) fn list_services(node: &Node, args: &Flags) -> Result<i32> {
    let request = ListServices { filters: filter::to_filters(&args.list.filter) };
    request.check()?;
    let services =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.list_services(&request).await?) })?;
    print_service_table(&services, &args.list)
}

/// Prints the table of services.
pub(crate) fn print_service_table(services: &[Service], flags: &ListFlags) -> Result<i32> {
    let rows = services.iter().map(service_table_row).collect();
    let table = List {
        columns: &[
            ("ID", "ID"),
            ("NAME", "Name"),
            ("MODE", "Mode"),
            ("REPLICAS", "Replicas"),
            ("IMAGE", "Image"),
            ("PORTS", "Ports"),
        ],
        extra_columns: &[],
        rows,
    };
    table.print(flags.format.as_deref(), flags.quiet.then_some("ID"))?;
    Ok(0)
}

fn service_table_row(service: &Service) -> Value {
    let task = &service.spec.task_template;
    let image = task.container_spec.as_ref().and_then(|container| container.image.as_deref());
    json!({
        "ID": human::short_id(&service.id),
        "Name": service.name(),
        "Mode": service.spec.mode_word(),
        "Replicas": service.replica_counts(),
        "Image": image.map(image::display_name).unwrap_or_default(),
        "Ports": format_ingress_ports(service),
        "Label": service.spec.labels,
    })
}

fn format_ingress_ports(service: &Service) -> String {
    let ports = service.endpoint.ports.iter().flatten();
    let mut ports: Vec<&PortConfig> = ports.filter(|port| port.publish_mode.as_deref() == Some("ingress")).collect();
    let protocol_rank = |port: &PortConfig| PROTOCOLS.iter().position(|protocol| *protocol == protocol_of(port));
    ports.sort_by_key(|port| (protocol_rank(port), port.published_port));
    format_port_ranges(ports)
}

fn protocol_of(port: &PortConfig) -> &str {
    port.protocol.as_deref().unwrap_or("tcp")
}

/// Formats ports as in `*:8080->80/tcp`. Consecutive ports are merged into a range.
pub(crate) fn format_port_ranges<'a>(ports: impl IntoIterator<Item = &'a PortConfig>) -> String {
    let port_numbers =
        |port: &PortConfig| (port.published_port.unwrap_or_default(), port.target_port.unwrap_or_default());
    let mut ranges: Vec<(&PortConfig, u32)> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some((first_port, extra_ports))
                if protocol_of(first_port) == protocol_of(port) && first_port.host_ip == port.host_ip && {
                    let (published_port, target_port) = port_numbers(first_port);
                    port_numbers(port) == (published_port + *extra_ports + 1, target_port + *extra_ports + 1)
                } =>
            {
                *extra_ports += 1;
            }
            _ => ranges.push((port, 0)),
        }
    }
    let range_texts = ranges.iter().map(|(first_port, extra_ports)| {
        let format_range =
            |port: u32| if *extra_ports == 0 { port.to_string() } else { format!("{port}-{}", port + extra_ports) };
        let (published_port, target_port) = port_numbers(first_port);
        let address = match first_port.host_ip.as_deref() {
            Some(address) if address.contains(':') => format!("[{address}]"),
            address => address.unwrap_or("*").to_owned(),
        };
        format!("{address}:{}->{}/{}", format_range(published_port), format_range(target_port), protocol_of(first_port))
    });
    range_texts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_ls_merges_consecutive_ports_into_ranges() {
        let port = |published, target| PortConfig {
            published_port: Some(published),
            target_port: Some(target),
            ..PortConfig::default()
        };
        assert_eq!(format_port_ranges(&[port(8080, 80)]), "*:8080->80/tcp");
        let on_loopback = |port| PortConfig { host_ip: Some("127.0.0.1".to_owned()), ..port };
        assert_eq!(
            format_port_ranges(&[port(80, 80), on_loopback(port(81, 81))]),
            "*:80->80/tcp, 127.0.0.1:81->81/tcp"
        );
        let ipv6 = PortConfig { host_ip: Some("2001:db8::1".to_owned()), ..port(80, 80) };
        assert_eq!(format_port_ranges(&[ipv6]), "[2001:db8::1]:80->80/tcp");
        assert_eq!(
            format_port_ranges(&[port(8080, 80), port(8081, 81), port(9000, 90)]),
            "*:8080-8081->80-81/tcp, *:9000->90/tcp"
        );
    }

    #[test]
    fn service_ls_orders_ports_by_protocol_and_number() {
        let port = |protocol: &str, published| PortConfig {
            protocol: Some(protocol.to_owned()),
            published_port: Some(published),
            target_port: Some(1),
            publish_mode: Some("ingress".to_owned()),
            ..PortConfig::default()
        };
        let on_node = PortConfig { publish_mode: Some("host".to_owned()), ..port("tcp", 1) };
        let mut service = Service::default();
        service.endpoint.ports = Some(vec![port("sctp", 2), port("udp", 3), on_node, port("tcp", 9), port("tcp", 8)]);
        assert_eq!(format_ingress_ports(&service), "*:8->1/tcp, *:9->1/tcp, *:3->1/udp, *:2->1/sctp");
    }
}
