//! Policy routing that sends replies back through the balancer on which their request arrived, whatever the client's
//! address (ip-rule(8)).
//!
//! The network reconciler installs these routes in the network namespaces of tasks behind the routing mesh. A connection's packets get a
//! firewall mark derived from the IP address of the load balancer that forwarded them. Each load balancer has one `ip rule` and one
//! single-route table, whose ID equals that mark. No IDs need to be allocated, and stale rules can be found again.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::RouteNetlinkMessage as Packet;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::route::{RouteSocket, address_family, list_all_table_routes};
use crate::model::Family;

/// The rule priority: ahead of other programs' rules, which usually count down from 32765.
const PRIORITY: u32 = 10;

/// The fwmark and routing table ID: the IPv4 address in network byte order, or the last four bytes of an IPv6 address.
fn mark_and_table_id(balancer_ip: IpAddr) -> u32 {
    let ipv4 = match balancer_ip {
        IpAddr::V4(balancer_ip) => balancer_ip,
        IpAddr::V6(balancer_ip) => Ipv4Addr::from_bits(balancer_ip.to_bits() as u32),
    };
    u32::from_ne_bytes(ipv4.octets())
}

fn empty_rule(family: Family) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(family);
    rule
}

/// Returns the IP addresses, in the given family, of the load balancers for which a policy route sends replies through the interface
/// `link_index`.
pub(crate) fn list_return_routes(socket: &RouteSocket, family: Family, link_index: u32) -> io::Result<Vec<IpAddr>> {
    let mark_from_packet = |packet| if let Packet::NewRule(rule) = packet { rule_mark(&rule) } else { None };
    let rule_marks: BTreeSet<u32> =
        socket.dump_objects(&Packet::GetRule(empty_rule(family)), mark_from_packet)?.into_iter().collect();
    if rule_marks.is_empty() {
        return Ok(Vec::new());
    }
    list_all_table_routes(socket, family, |route| {
        return_route_gateway(&route, link_index)
            .filter(|balancer_ip| rule_marks.contains(&mark_and_table_id(*balancer_ip)))
    })
}

/// Returns the firewall mark of a routing policy rule of the form `fwmark N lookup N`, or `None` for any other rule.
fn rule_mark(rule: &RuleMessage) -> Option<u32> {
    let find_attribute = |extract: fn(&RuleAttribute) -> Option<u32>| rule.attributes.iter().find_map(extract);
    let fwmark = find_attribute(|attribute| match attribute {
        RuleAttribute::FwMark(fwmark) => Some(*fwmark),
        _ => None,
    });
    let table = find_attribute(|attribute| match attribute {
        RuleAttribute::Table(table) => Some(*table),
        _ => None,
    });
    fwmark.filter(|_| fwmark == table)
}

/// If `route` is a policy route that sends replies to a load balancer through the interface `link_index`, returns its gateway, which is the
/// load balancer's IP address.
fn return_route_gateway(route: &RouteMessage, link_index: u32) -> Option<IpAddr> {
    let find_attribute = |extract: fn(&RouteAttribute) -> Option<u32>| route.attributes.iter().find_map(extract);
    let gateway = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(address)) => Some(IpAddr::from(*address)),
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => Some(IpAddr::from(*address)),
        _ => None,
    })?;
    let table = find_attribute(|attribute| match attribute {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    let link = find_attribute(|attribute| match attribute {
        RouteAttribute::Oif(link_index) => Some(*link_index),
        _ => None,
    });
    (table == Some(mark_and_table_id(gateway)) && link == Some(link_index)).then_some(gateway)
}

fn route_message(link_index: u32, balancer_ip: IpAddr) -> RouteMessage {
    let table = mark_and_table_id(balancer_ip);
    match balancer_ip {
        IpAddr::V4(balancer_ip) => RouteMessageBuilder::<Ipv4Addr>::new()
            .output_interface(link_index)
            .gateway(balancer_ip)
            .table_id(table)
            .build(),
        IpAddr::V6(balancer_ip) => RouteMessageBuilder::<Ipv6Addr>::new()
            .output_interface(link_index)
            .gateway(balancer_ip)
            .table_id(table)
            .build(),
    }
}

/// Builds the policy routing rule that selects a load balancer's routing table by fwmark.
fn rule_message(balancer_ip: IpAddr) -> RuleMessage {
    let mut rule = empty_rule(Family::from_address(balancer_ip));
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::FwMark(mark_and_table_id(balancer_ip)),
        RuleAttribute::Table(mark_and_table_id(balancer_ip)),
    ];
    rule
}

/// Adds the return route over a link to a balancer. The rule comes last, so that its table exists.
pub(crate) fn add_return_route(socket: &RouteSocket, link_index: u32, balancer_ip: IpAddr) -> io::Result<()> {
    socket.execute_request(socket.handle.route().add(route_message(link_index, balancer_ip)).replace().execute())?;
    let mut request = socket.handle.rule().add();
    *request.message_mut() = rule_message(balancer_ip);
    match socket.execute_request(request.execute()) {
        // The rule may already exist, because it outlives a removed link and its route.
        Err(failure) if failure.raw_os_error() == Some(nix::libc::EEXIST) => Ok(()),
        netlink_result => netlink_result,
    }
}

/// Removes the policy route that sends replies back through a load balancer.
pub(crate) fn remove_return_route(socket: &RouteSocket, index: u32, balancer_ip: IpAddr) -> io::Result<()> {
    socket.execute_request(socket.handle.rule().del(rule_message(balancer_ip)).execute())?;
    socket.execute_request(socket.handle.route().del(route_message(index, balancer_ip)).execute())
}
