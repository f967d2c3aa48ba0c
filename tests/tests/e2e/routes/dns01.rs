//! DNS-01 with pebble and Knot. pebble queries only the secondary server, and no host has an address for other challenges.

use std::fs;

use skep_tests::knot::{KEY, Knot, SECONDARY};
use skep_tests::pebble::Pebble;
use skep_tests::{Lab, wait_until};

use super::fixture::{DAY, LIMIT, Site};

/// `action` is `create` or `update`.
fn store_secret(site: &Site<'_>, action: &str, content: &str) {
    let file = site.lab.directory().join("dns.conf");
    fs::write(&file, content).unwrap();
    site.run_with_file(&format!("secret {action} dns"), &file);
}

fn start_acme(site: &Site<'_>, secret: &str) -> Pebble {
    let pebble = Pebble::with_name_server(site.lab, DAY, &format!("{SECONDARY}:53")).unwrap();
    site.trust(&pebble.root_pem);
    store_secret(site, "create", secret);
    site.run(&format!("swarm update --acme-dns example.com=dns {}", pebble.flags));
    pebble
}

#[track_caller]
fn wait_txt_names(knot: &Knot, expected: &[&str]) {
    wait_until(LIMIT, &format!("the TXT records {expected:?}"), || {
        let names = knot.txt_names().unwrap();
        (names == expected).then_some(()).ok_or(format!("{names:?}"))
    });
}

#[test]
fn dns01_validation_waits_until_the_secondary_dns_server_has_the_txt_records() {
    let lab = Lab::new(1).unwrap().patient();
    let site = Site::new(&lab, 1);
    let records = "_acme-challenge TXT foreign\n_acme-challenge.shop.eu CNAME delegated\n*.us CNAME ns1";
    let knot = Knot::start(&lab, records).unwrap();
    knot.set_lagging(true).unwrap();
    let pebble = start_acme(&site, &knot.secret);
    let hosts = ["*.example.com", "example.com", "www.example.com", "shop.eu.example.com", "shop.us.example.com"];
    site.create("shop", &hosts.map(|host| format!("--route {host}:80,tls=acme")).join(" "));
    let apex = "_acme-challenge";
    wait_txt_names(&knot, &[apex, apex, apex, "_acme-challenge.shop.us", "delegated"]);
    knot.set_lagging(false).unwrap();
    for host in hosts {
        site.wait_everywhere(&format!("https://{}/", host.replace('*', "any")));
    }
    wait_txt_names(&knot, &[apex]);
    assert_eq!((pebble.orders(), pebble.issued()), (4, 4), "www uses the wildcard, and no validation fails");
}

mod extended {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use skep_tests::{Node, swarm};

    use super::super::fixture::{skep, wait_proxies, wait_route_error};
    use super::*;

    /// Searches the writable memory of the node's agent and proxy.
    fn has_in_memory(node: &Node, text: &str) -> bool {
        node.agents().into_iter().chain(wait_proxies(node, 1)).any(|pid| {
            let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
            let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
            maps.lines().filter_map(|line| line.split_once(" rw-p ")?.0.split_once('-')).any(|(start, end)| {
                let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
                let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
                memory.read_exact_at(&mut bytes, start).is_ok() && String::from_utf8_lossy(&bytes).contains(text)
            })
        })
    }

    #[test]
    fn dns01_errors_name_their_cause_and_workers_get_no_credentials() {
        let lab = Lab::new(2).unwrap().patient();
        let (site, knot, one) = (Site::new(&lab, 1), Knot::start(&lab, "").unwrap(), lab.node(1));
        knot.set_lagging(true).unwrap();
        let pebble = start_acme(&site, &knot.secret.replace(KEY, "d3Jvbmc="));
        site.create("shop", "--mode global --route example.com:80");
        wait_route_error(one, "example.com", "check key-secret");
        store_secret(&site, "update", &knot.secret.replace("=skep", "=other"));
        wait_route_error(one, "example.com", "check key-name");
        store_secret(&site, "update", &format!("{}timeout=1s", knot.secret));
        wait_route_error(one, "example.com", &format!("ns2.example.com ({SECONDARY}:53) does not have"));
        knot.set_lagging(false).unwrap();
        store_secret(&site, "update", &knot.secret);
        site.wait_everywhere("https://example.com/");
        wait_txt_names(&knot, &[]);
        assert_eq!(pebble.issued(), 1);

        let refused = skep(one, "service update -d --secret-add dns shop");
        assert!(refused.code == 1 && refused.stderr.contains("--acme-dns"), "{refused}");
        assert_eq!([one, lab.node(2)].map(|node| has_in_memory(node, KEY)), [true, false]);
    }

    #[test]
    fn new_leader_finishes_dns01_order_and_removes_txt_records() {
        let lab = Lab::new(3).unwrap();
        let (site, knot) = (Site::new(&lab, 3), Knot::start(&lab, "").unwrap());
        knot.set_lagging(true).unwrap();
        let pebble = start_acme(&site, &knot.secret);
        site.create("shop", "--mode global --route *.example.com:80,tls=acme --route old.eu.example.com:80");
        wait_txt_names(&knot, &["_acme-challenge", "_acme-challenge.old.eu"]);
        let leader = swarm::wait_leader(&lab);
        site.run("service update -d --route-rm old.eu.example.com shop");
        leader.kill_agent();
        knot.set_lagging(false).unwrap();
        for node in lab.nodes.iter().filter(|node| node.name != leader.name) {
            site.wait(node, "https://any.example.com/", 200);
        }
        wait_txt_names(&knot, &[]);
        assert_eq!((pebble.orders(), pebble.issued()), (2, 1));
        leader.start_agent().unwrap();
    }
}
