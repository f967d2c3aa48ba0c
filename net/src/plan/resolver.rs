//! Redirects 127.0.0.11:53 to the ports of the container's embedded DNS server. Port 53 itself stays free for the
//! container's processes.

use skep_common::PortProtocol;

use crate::kernel::nft::{Chain, Hook, Rule};
use crate::model::intent::DnsPorts;
use crate::model::names::RESOLVER;
use crate::model::ruleset;
use crate::model::ruleset::{DESTINATION_PORT, SOURCE_PORT, concat_rule, replace_port};
use crate::state::DnsRedirect;

const PORT: u16 = 53;
/// The netfilter priorities of the chains that rewrite the ports of DNS queries and responses. They make the rewrite look like NAT to the
/// container's firewall: conntrack sees connections to port 53, and filter chains see the DNS server's real port.
const AFTER_NAT: i32 = -99;
const BEFORE_TRACKING: i32 = -300;

/// The chains that redirect DNS queries to the resolver's ports.
pub(super) fn dns_redirect_chains(ports: DnsPorts, mode: DnsRedirect) -> Vec<Chain> {
    let resolver_ip = RESOLVER.into();
    let rules_per_protocol = |resolver_match: Rule, redirect_rule: &dyn Fn(u16) -> Rule| {
        let build_rule = |(protocol, port)| {
            concat_rule([resolver_match.clone(), ruleset::match_protocol(protocol), redirect_rule(port)])
        };
        [(PortProtocol::Udp, ports.udp), (PortProtocol::Tcp, ports.tcp)].map(build_rule).to_vec()
    };
    match mode {
        DnsRedirect::Translated => {
            let redirect_rule =
                |port| concat_rule([ruleset::match_destination_port(PORT), ruleset::dnat(resolver_ip, port)]);
            vec![Chain::base_chain(
                "dns",
                "nat",
                Hook::Output,
                -100,
                rules_per_protocol(ruleset::match_destination_subnet(resolver_ip), &redirect_rule),
            )]
        }
        DnsRedirect::Stateless => {
            let query_rules = rules_per_protocol(ruleset::match_destination_subnet(resolver_ip), &|port| {
                replace_port(DESTINATION_PORT, PORT, port)
            });
            let response_rules = rules_per_protocol(ruleset::match_source_subnet(resolver_ip), &|port| {
                replace_port(SOURCE_PORT, port, PORT)
            });
            vec![
                Chain::base_chain("dns-questions", "filter", Hook::Output, AFTER_NAT, query_rules),
                Chain::base_chain("dns-answers", "filter", Hook::Output, BEFORE_TRACKING, response_rules),
            ]
        }
    }
}
