//! Orders through a front that makes pebble lag, as Let's Encrypt's replicas can.

use std::fs;

use skep_tests::pebble::Pebble;
use skep_tests::program::Followed;
use skep_tests::{Lab, wait_until};

use super::fixture::{DAY, LIMIT, Site, skep, wait_route_error};

const HOST: &str = "shop.example.com";
const URL: &str = "https://shop.example.com/";

#[test]
fn acme_with_external_account_binding_issues_one_certificate_despite_server_lag() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one, directory) = (Site::new(&lab, 1), lab.node(1), lab.directory().join("pebble"));
    let pebble = Pebble::start(&lab, DAY).unwrap();
    site.trust(&pebble.root_pem);
    let mut front =
        Followed::start(site.python("lagging_acme.py").arg(lab.gateway().to_string()).arg(&directory)).unwrap();
    front.until("listening");
    let count = |event| fs::read_to_string(directory.join("front")).unwrap().lines().filter(|it| *it == event).count();
    let store_binding = |command, hmac: &str| {
        fs::write(directory.join("eab"), format!("kid=customer\nhmac={hmac}\n")).unwrap();
        site.run_with_file(command, &directory.join("eab"));
    };
    let switch_to = |path| format!("swarm update {}", pebble.flags.replace(":14000", &format!(":14001{path}")));

    store_binding("secret create eab", &"A".repeat(44));
    site.run(&format!("{} --acme-eab eab", switch_to("")));
    site.create("shop", "--route shop.example.com:80 --route web.internal:80");
    wait_route_error(one, HOST, "--acme-eab");
    assert_eq!(site.run("route retry --all"), HOST);
    let retried = skep(one, "route retry unknown.example.com shop.example.com");
    assert_eq!((retried.code, retried.stdout.trim()), (1, HOST), "{retried}");
    wait_route_error(one, HOST, "--acme-eab");

    store_binding("secret update eab", &"B".repeat(44));
    site.wait(one, URL, 200);
    // The account, the order, the authorization and the certificate.
    assert_eq!((count("lagged"), count("too-early"), pebble.orders(), pebble.issued()), (4, 0, 1, 1));
    assert!(count("nonce-plz") <= count("dir"), "a session needs one new nonce");
    assert_eq!(site.run("route retry --all"), "");

    let serial = || site.certificate_field(one, URL, "Serial Number");
    let production = serial();
    site.run(&switch_to("/staging"));
    wait_until(LIMIT, "the test order", || {
        let listed = skep(one, "route ls");
        listed.stderr.contains("succeeded for 1 of 1").then_some(()).ok_or(listed.to_string())
    });
    assert_eq!(serial(), production);
    skep(one, "route renew shop.example.com").fails_saying(1, &["staging"]);
    front.stop();
}
