//! Tests of planning and checking. The end-to-end tests use the real firewalls.

use std::net::IpAddr;

use super::check::{find_closed_ports, find_exposed_vxlan};
use super::flows::{Flow, LocalAddress, Member, Tunnels};
use super::plan::{RULES_MAX, plan};
use super::rules::{Port, Rule, Ruleset, Zones, format_subnet, parse_subnet};
use super::{Firewall, firewalld, ufw};

/// A manager with `address` on eth1, which reaches other subnets through eth0.
fn manager(address: &str, peers: &[impl AsRef<str>]) -> (Member, Vec<Flow>) {
    let address = parse_subnet(address).unwrap();
    let peers = || peers.iter().map(|peer| peer.as_ref().parse::<IpAddr>().unwrap()).collect();
    let member = Member {
        data_path: address.addr(),
        manager: Some((address.addr(), 2377).into()),
        node_port: 7946,
        control_peers: peers(),
        tunnels: Some(Tunnels { port: 4789, peers: peers() }),
        proxy_ports: None,
        is_complete: true,
    };
    let flows = member.flows(&[LocalAddress { interface: "eth1".into(), address }], |_| Some("eth0".into())).unwrap();
    (member, flows)
}

/// ufw with the operator's tuples, followed by skep's rules.
fn ufw_with(tuples: &[&str], rules: &[Rule]) -> Ruleset {
    let added = rules.iter().map(|rule| {
        let [to, from] =
            [rule.destination.map(Into::into), rule.source].map(|it| format_subnet(it.unwrap_or_default()));
        let port = rule.port.number().map_or("any".to_owned(), |number| number.to_string());
        let direction = if rule.scope.is_empty() { "in".to_owned() } else { format!("in_{}", rule.scope) };
        format!("allow {} {port} {to} any {from} {direction} comment=736b6570", rule.port.protocol())
    });
    let lines: Vec<String> = tuples.iter().map(ToString::to_string).chain(added).collect();
    ufw::parse_rules(&format!("### tuple ### {}", lines.join("\n### tuple ### ")))
}

/// Applies plans until nothing changes. No step may close a port to a node.
fn settle(tuples: &[&str], flows: &[Flow], mut rules: Vec<Rule>, ceiling: Option<&[Rule]>) -> Vec<Rule> {
    for _ in 0..3 {
        let before = ufw_with(tuples, &rules);
        let plan = plan(&before, flows, &rules, ceiling);
        if plan.add.is_empty() && plan.remove.is_empty() {
            return rules;
        }
        rules.extend(plan.add);
        rules.retain(|rule| !plan.remove.contains(rule));
        let after = ufw_with(tuples, &rules);
        assert!(flows.iter().all(|flow| !flow.is_required || !before.accepts(flow) || after.accepts(flow)));
    }
    panic!("the plan does not settle");
}

fn texts(rules: &[Rule]) -> Vec<String> {
    rules.iter().map(Rule::text).collect()
}

fn open_port(port: Port) -> Rule {
    Rule { firewall: Firewall::Ufw, scope: String::new(), port, last_port: None, source: None, destination: None }
}

#[test]
fn firewall_needs_five_rules_for_1000_nodes_on_private_subnet() {
    let peers: Vec<String> = (0..1000).map(|n| format!("10.0.{}.{}", 1 + n / 250, n % 250)).collect();
    let expected = [
        "allow in on eth1 from any to 10.0.0.1 port 2377 proto tcp",
        "allow in on eth1 from 10.0.0.0/16 to any port 7946 proto tcp",
        "allow in on eth1 from 10.0.0.0/16 to any port 4789 proto udp",
        "allow in on eth1 from 10.0.0.0/16 to any proto esp",
        "allow in on eth1 from 10.0.0.0/16 to any port 2377 proto tcp",
    ];
    assert_eq!(texts(&settle(&[], &manager("10.0.0.1/16", &peers).1, Vec::new(), None)), expected);
    let routed = plan(&ufw_with(&[], &[]), &manager("10.0.0.1/24", &peers).1, &[], None);
    assert_eq!((routed.add.len(), routed.exceeds_limit), (RULES_MAX, true));
}

#[test]
fn firewall_rules_track_node_addresses_on_public_subnet() {
    let vxlan = |rules: &[Rule]| Vec::from_iter(texts(rules).into_iter().filter(|text| text.contains("4789")));
    let rules = settle(&[], &manager("192.0.2.1/24", &["192.0.2.2"]).1, Vec::new(), None);
    assert_eq!(vxlan(&rules), ["allow in on eth1 from 192.0.2.2 to any port 4789 proto udp"]);
    let rules = settle(&[], &manager("192.0.2.1/24", &["198.51.100.3"]).1, rules, None);
    assert_eq!(vxlan(&rules), ["allow in on eth0 from 198.51.100.3 to any port 4789 proto udp"]);
}

#[test]
fn firewall_plan_adds_no_rules_if_existing_ufw_rules_allow_or_deny_the_traffic() {
    let (_, flows) = manager("10.0.0.1/16", &["10.0.0.2"]);
    for tuple in [
        "allow any any 0.0.0.0/0 any 10.0.0.0/24 in",
        "allow any any 0.0.0.0/0 any 10.0.0.2 in",
        "allow_log any any 0.0.0.0/0 any 0.0.0.0/0 in_eth1",
        "deny any any 0.0.0.0/0 any 0.0.0.0/0 in_eth+",
    ] {
        assert_eq!(settle(&[tuple], &flows, Vec::new(), None), [], "{tuple}");
    }
    let unrelated = [
        "allow any any 0.0.0.0/0 any 192.0.2.9 in",
        "allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 OpenSSH - in",
        "route:allow any any 0.0.0.0/0 any 0.0.0.0/0 in",
        "allow any any 0.0.0.0/0 any 0.0.0.0/0 out",
        "allow any any ::/0 any ::/0 in",
    ];
    assert_eq!(settle(&unrelated, &flows, Vec::new(), None).len(), 5);
}

#[test]
fn firewall_upgrade_narrows_open_ports_and_opens_no_new_port() {
    let (_, flows) = manager("10.0.0.1/24", &["10.0.0.2"]);
    assert_eq!(settle(&[], &flows, Vec::new(), Some(&[])), []);
    let open = [open_port(Port::Udp(4789))];
    let narrowed = settle(&[], &flows, open.to_vec(), Some(&open));
    assert_eq!(texts(&narrowed), ["allow in on eth1 from 10.0.0.0/24 to any port 4789 proto udp"]);
    assert_eq!(settle(&[], &flows, open.to_vec(), Some(&[])), open, "nothing can replace it");
}

#[test]
fn firewalld_zone_is_selected_by_source_before_interface() {
    let zones = Zones {
        by_source: vec![(parse_subnet("fd00:2::/64").unwrap(), "work".into())],
        by_interface: [("eth1".into(), "internal".into())].into(),
        default: "public".into(),
        ..Zones::default()
    };
    let ruleset = Ruleset { firewall: Firewall::Firewalld, zones: Some(zones), entries: Vec::new() };
    let mut rules = plan(&ruleset, &manager("fd00:1::1/64", &["fd00:1::2", "fd00:2::2", "fd00:3::2"]).1, &[], None).add;
    rules.retain(|rule| rule.port == Port::Esp);
    assert_eq!(Vec::from_iter(rules.iter().map(|rule| &rule.scope)), ["internal", "work", "public"]);
    assert_eq!(rules[0].text(), r#"rule family="ipv6" source address="fd00:1::/64" protocol value="esp" accept"#);
}

#[test]
fn firewall_check_reports_denied_ports_and_exposed_vxlan() {
    let (member, flows) = manager("10.0.0.1/24", &["10.0.0.2"]);
    let rules = settle(&[], &flows, Vec::new(), None);
    let check = |tuple: &str| {
        let ruleset = ufw_with(&[tuple], &rules);
        let exposed = find_exposed_vxlan(&ruleset, &member, Some("eth0".into()));
        Vec::from_iter(find_closed_ports(&ruleset, &flows).into_iter().chain(exposed).map(|it| it.problem)).join("\n")
    };
    assert_eq!(check("allow udp 4789 0.0.0.0/0 any 0.0.0.0/0 in_eth1"), "");
    assert_eq!(check("reject tcp 80,7000:8000 0.0.0.0/0 any 10.0.0.2 in"), "ufw closes 7946/tcp to 10.0.0.2");
    assert!(check("allow any 4789 0.0.0.0/0 any 0.0.0.0/0 in").starts_with("ufw opens 4789/udp to everyone"));
}

#[test]
fn published_port_is_opened_unless_a_rule_admits_somebody_or_denies_everybody() {
    let ports = [5432, 5433]
        .into_iter()
        .chain(9000..9010)
        .map(|port| (super::ANY_ADDRESS, port, skep_net::PortProtocol::Tcp))
        .collect();
    let decide = |tuple: &str| {
        let ruleset = ufw_with(&[tuple], &[]);
        (ruleset.openings(&ports).len(), ruleset.restriction((skep_net::PortProtocol::Tcp, 5432), true).is_some())
    };
    assert_eq!(decide("allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in"), (3, false), "a long run of ports is one rule");
    assert_eq!(decide("deny any any 0.0.0.0/0 any 192.0.2.9 in"), (3, false));
    assert_eq!(decide("deny tcp 5432 0.0.0.0/0 any 192.0.2.9 in"), (3, true));
    assert_eq!(decide("deny udp 5432 0.0.0.0/0 any 0.0.0.0/0 in"), (3, false));
    assert_eq!(decide("deny any 5432 0.0.0.0/0 any 0.0.0.0/0 in"), (2, true));
    assert_eq!(decide("allow tcp 80,5432 0.0.0.0/0 any 10.0.0.0/8 in"), (2, true));
    assert_eq!(decide("allow tcp 5432 0.0.0.0/0 any 0.0.0.0/0 in_eth1"), (2, true));
    assert_eq!(decide("allow tcp 5432 0.0.0.0/0 any 0.0.0.0/0 in_lo"), (3, false));
    assert_eq!(decide("limit tcp 5432 0.0.0.0/0 any 0.0.0.0/0 in"), (2, true));
    assert_eq!(decide("allow tcp 5432 0.0.0.0/0 any 0.0.0.0/0 in"), (2, false));
}

#[test]
fn firewalld_rich_rule_quoted_log_prefix_is_not_parsed_as_action() {
    let fields = firewalld::parse_rich_rule(r#"rule source NOT ipset="a" log prefix="do not accept this" drop"#);
    let names = ["drop", "log", "log prefix", "rule", "source", "source ipset", "source not"];
    assert_eq!(Vec::from_iter(fields.keys()), names);
}
