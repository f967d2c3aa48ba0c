//! Routes behind nginx, which plays a CDN.

use std::fs;

use skep_tests::api::{finish, script};
use skep_tests::program::Followed;
use skep_tests::test_ca::TestCa;
use skep_tests::{Lab, wait_until};

use super::fixture::{DAY, LIMIT, Response, Site, skep};

fn start_cdn(lab: &Lab, ca: &TestCa) -> Followed {
    let certificate = ca.issue("edge", "DNS:shop.example.com").unwrap();
    let template = fs::read_to_string(script("routes").join("cdn.conf")).unwrap();
    let config = template.replace("ORIGIN", &lab.node(1).address.to_string());
    fs::write(lab.directory().join("cdn.conf"), config.replace("CERTIFICATE", certificate.to_str().unwrap())).unwrap();
    let mut command = lab.switch.command();
    Followed::start(command.args(["nginx", "-e", "stderr", "-c", "cdn.conf", "-p"]).arg(lab.directory())).unwrap()
}

/// A request to the CDN from the loopback address `client`, which claims to be 127.0.0.2.
fn through_cdn(site: &Site<'_>, client: &str, path: &str) -> Response {
    let mut command = site.lab.switch.command();
    command.args(["curl", "-q", "-sSi", "--noproxy", "*", "--max-time", "60", "--cacert"]).arg(&site.roots);
    command.args(["--connect-to", "::127.0.0.1:", "--interface", client, "-H", "X-Forwarded-For: 127.0.0.2"]);
    Response(finish(command.arg(format!("https://shop.example.com{path}"))))
}

#[track_caller]
fn wait_through_cdn(site: &Site<'_>, path: &str, status: u16) {
    wait_until(LIMIT, &format!("status {status} through the CDN"), || {
        let response = through_cdn(site, "127.0.0.2", path);
        (response.status() == status).then_some(()).ok_or(response.0.to_string())
    });
}

#[test]
fn a_route_behind_a_cdn_gets_its_first_certificate_and_sees_the_client() {
    let lab = Lab::new(1).unwrap();
    let (site, node) = (Site::new(&lab, 1), lab.node(1));
    let ca = TestCa::create(&lab.directory().join("cdn")).unwrap();
    site.trust(&fs::read_to_string(&ca.root).unwrap());
    let cdn = start_cdn(&lab, &ca);
    let pebble = site.start_acme(DAY);
    pebble.resolve_to(lab.gateway()).unwrap();
    wait_through_cdn(&site, "/", 404);
    site.create("shop", "--route shop.example.com:80,allow=127.0.0.2");
    // curl verifies the certificate, whose challenge came over HTTPS.
    site.wait(node, "https://shop.example.com/", 403);
    through_cdn(&site, "127.0.0.2", "/plain").assert(301, &[]);

    site.run(&format!("swarm update --proxy-trusted-from {} --proxy-health-path /ping", lab.gateway()));
    for path in ["/", "/plain"] {
        wait_through_cdn(&site, path, 200);
        through_cdn(&site, "127.0.0.3", path).assert(403, &[]);
    }
    let info = site.run("info");
    assert!(info.contains(&format!("Trusted From: {}\n   Health Path: /ping\n", lab.gateway())), "{info}");

    site.run_with_file("secret create origin", &ca.issue("first", "DNS:first.test").unwrap());
    site.run("swarm update --proxy-fallback-cert origin");
    site.wait(node, "https://first.test/ping", 200);
    site.run_with_file("secret update origin", &ca.issue("second", "DNS:second.test").unwrap());
    site.wait(node, "https://second.test/ping", 200);
    skep(node, "secret rm origin").fails_saying(1, &["--proxy-fallback-cert"]);

    site.run("swarm update --proxy-trusted-from=");
    wait_through_cdn(&site, "/", 403);
    cdn.stop();
}

mod extended {
    use super::*;

    #[test]
    fn swarm_init_stores_trusted_proxy_settings_and_rejects_invalid_ones() {
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        let init = |flags| skep(node, &format!("swarm init --advertise-addr {} --proxy on {flags}", node.address));
        init("--proxy-trusted-from cdn").fails_saying(1, &["--proxy-trusted-from"]);
        init("--acme-dns dns").fails_saying(1, &["swarm update"]);
        init("--proxy-trusted-from 10.0.0.0/8 --proxy-client-ip-header X-Client").ok();
        let header = skep(node, "info --format {{.Swarm.Cluster.Spec.ProxyOptions.ClientIPHeader}}").ok();
        assert_eq!(header.trim(), "X-Client");
    }
}
