//! Certificates from pebble: both challenges, renewal, errors and leader changes.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_tests::{Lab, Node, paced, swarm, wait_until};

use super::fixture::{DAY, LIMIT, Site, route_field, skep, wait_proxies, wait_route_error};

const HOST: &str = "shop.example.com";
const URL: &str = "https://shop.example.com/";

/// Kills the leader's agent, and returns the next leader.
fn replace_leader<'a>(lab: &'a Lab, leader: &Node) -> &'a Node {
    leader.kill_agent();
    let others: Vec<&Node> = lab.nodes.iter().filter(|node| node.name != leader.name).collect();
    wait_until(LIMIT, "another leader", || {
        let listed = skep(others[0], "node ls --format {{.Hostname}}={{.ManagerStatus}}");
        let name = listed.stdout.lines().find_map(|line| line.strip_suffix("=Leader"));
        others.iter().copied().find(|node| Some(node.name.as_str()) == name).ok_or(listed.to_string())
    })
}

#[test]
fn worker_serves_acme_http_01_and_tls_alpn_01_challenges() {
    let lab = Lab::new(2).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    // The allow list must not keep the ACME server out.
    site.create("shop", "--route shop.example.com:80 --route closed.example.com:80,allow=192.0.2.0/24");
    wait_route_error(one, HOST, "--acme-email");
    let updated = skep(one, "service update -d --route-add shop.example.com/api:80 shop");
    assert!(updated.stderr.contains("ACME is off"), "{updated}");
    site.run("service update -d --route-rm shop.example.com/api shop");
    let pebble = site.start_acme(DAY);
    site.wait_everywhere(URL);
    site.wait(one, "https://closed.example.com/", 403);
    assert!(pebble.has_tried_http(HOST));
    assert!(site.certificate_field(one, URL, "Issuer").contains("Pebble"));
    let field = |name| route_field(one, HOST, name).unwrap();
    assert_eq!(["Service", "Port", "Tasks", "TLS", "Error"].map(field), ["shop", "80", "1", "acme", ""]);
    assert!(field("Expires").starts_with("in "), "{}", field("Expires"));

    site.run("swarm update --acme-challenge tls-alpn-01");
    site.run("service update -d --route-add alpn.example.com:80 shop");
    site.wait_everywhere("https://alpn.example.com/");
    assert!(!pebble.has_tried_http("alpn.example.com"));
    assert_eq!(site.request(one, "https://unknown.example.com/").status(), 0);
    assert_eq!((pebble.orders(), pebble.issued()), (3, 3));
}

#[test]
fn acme_certificate_is_renewed_before_it_expires() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("shop", "--route shop.example.com:80");
    swarm::wait_running(one, "shop", 1);
    let pebble = site.start_acme(paced(Duration::from_secs(60)));
    site.wait(one, URL, 200);
    // curl verifies each time, so an expired certificate fails the test.
    let serial = || site.certificate_field(one, URL, "Serial Number");
    let (first, expiry) = (serial(), route_field(one, HOST, "ExpiresAt").unwrap());
    wait_until(LIMIT, "a new certificate", || (serial() != first).then_some(()).ok_or(first.clone()));
    assert_eq!(pebble.issued(), 2);
    assert_ne!(route_field(one, HOST, "ExpiresAt").unwrap(), expiry);
}

#[test]
fn acme_orders_one_certificate_despite_three_proxies_and_killed_leader() {
    let lab = Lab::new(3).unwrap();
    let site = Site::new(&lab, 3);
    let pebble = site.start_acme(DAY);
    site.create("shop", "--mode global --route web.internal:80");
    site.wait_everywhere("https://web.internal/");
    let leader = swarm::wait_leader(&lab);
    pebble.resolve_to(lab.nodes.iter().find(|node| node.name != leader.name).unwrap().address).unwrap();

    // The validation waits behind this rule, so that the leader dies in the middle of the order.
    let hold = "table ip hold { chain out { type filter hook output priority 0; tcp dport 80 drop; }; }";
    lab.switch.tool(&["nft", hold]).unwrap();
    site.run("service update -d --route-add shop.example.com:80 shop");
    wait_until(LIMIT, "the validation", || pebble.has_tried_http(HOST).then_some(()).ok_or(String::new()));
    leader.kill_agent();
    assert_eq!(pebble.issued(), 0);
    lab.switch.tool(&["nft", "delete table ip hold"]).unwrap();
    for node in lab.nodes.iter().filter(|node| node.name != leader.name) {
        site.wait(node, URL, 200);
    }
    leader.start_agent().unwrap();
    site.wait_everywhere(URL);
    let serials: BTreeSet<String> = lab
        .nodes
        .iter()
        .map(|node| site.wait(node, &format!("-w %{{certs}} {URL}"), 200).value("Serial Number:"))
        .collect();
    assert_eq!((serials.len(), pebble.orders(), pebble.issued()), (1, 1, 1), "{serials:?}");
}

#[test]
fn acme_error_and_backoff_survive_leader_change_until_route_retry() {
    let lab = Lab::new(3).unwrap();
    let (site, one) = (Site::new(&lab, 3), lab.node(1));
    let pebble = site.start_acme(DAY);
    lab.nodes.iter().for_each(|node| _ = wait_proxies(node, 1));
    // No proxy listens there.
    pebble.resolve_to(lab.gateway()).unwrap();
    site.run("swarm update --acme-challenge http-01");
    site.create("shop", "--mode global --route shop.example.com:80");
    let error = wait_route_error(one, HOST, "connection refused");
    assert!(error.contains("port 80"), "{error}");
    // The first delay is five seconds. The second, of two minutes, outlasts this test.
    wait_route_error(one, HOST, "next attempt in 1m");
    let orders = pebble.orders();

    let leader = replace_leader(&lab, swarm::wait_leader(&lab));
    pebble.resolve_to(leader.address).unwrap();
    // Another name's certificate shows that the new leader has looked for work.
    skep(leader, "service update -d --route-add other.example.com:80 shop").ok();
    site.wait(leader, "https://other.example.com/", 200);
    assert_eq!(pebble.orders(), orders + 1, "the new leader has ignored the back-off");
    wait_route_error(leader, HOST, "connection refused");

    skep(leader, "route retry shop.example.com").ok();
    assert_eq!(route_field(leader, HOST, "Error").unwrap(), "");
    site.wait(leader, URL, 200);
    assert_eq!(pebble.issued(), 2);
}
