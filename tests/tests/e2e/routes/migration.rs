//! The move from Traefik: `route check`, `route import`, and the order of steps in the manual.

use std::fs;

use skep_tests::{Finished, Lab, swarm};

use super::fixture::{Site, skep};

const DYNAMIC: &str = "http: {middlewares: {login: {basicAuth: {usersFile: /users}}}}";
const SHOP: &str = "-k -u ada:password https://shop.internal/";

/// Writes a stack whose service `edge` has these further keys, and returns its path.
fn write_stack(lab: &Lab, edge: &str) -> String {
    let text = format!(
        "configs: {{dynamic: {{file: ./dynamic.yml}}, users: {{content: 'ada:{{SHA}}W6ph5Mm5Pz8GgiULbPgzG37mj9g='}}}}
services:
  edge:
    image: whoami
    entrypoint: /traefik
    command: --global.checknewversion=false --global.sendanonymoususage=false --providers.swarm.refreshseconds=1
      --providers.swarm.exposedbydefault=false --providers.file.directory=/dynamic
      --entrypoints.plain.address=:80 --entrypoints.plain.http.redirections.entrypoint.to=tls
      --entrypoints.tls.address=:443 --entrypoints.tls.http.tls=true --entrypoints.tls.http.middlewares=login@file
    configs: [users, {{source: dynamic, target: /dynamic/a.yml}}]
    {edge}
  shop:
    image: whoami
    deploy:
      update_config: {{order: start-first, monitor: 0s}}
      labels:
        - traefik.enable=true
        - traefik.swarm.lbswarm=true
        - traefik.http.routers.shop.rule=Host(`shop.internal`)
        - traefik.http.services.shop.loadbalancer.server.port=80
"
    );
    fs::write(lab.directory().join("dynamic.yml"), DYNAMIC).unwrap();
    let path = lab.directory().join("site.yml");
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

#[track_caller]
fn assert_output(finished: &Finished, code: i32, texts: &[&str]) {
    let has = |text: &&str| finished.stdout.contains(text) || finished.stderr.contains(text);
    assert!(finished.code == code && texts.iter().all(has), "{texts:?}: {finished}");
}

#[test]
fn traefiks_configuration_is_checked_imported_and_served() {
    let lab = Lab::new(1).unwrap().patient();
    let (one, file) = (lab.node(1), write_stack(&lab, "deploy: {replicas: 0}"));
    let expected = ["Read /dynamic/a.yml", "Read /users", "serves them: site_shop"];
    assert_output(&one.skep(&["route", "check", "-c", &file]), 0, &expected);
    let site = Site::without_proxy(&lab, 1);
    one.skep(&["stack", "deploy", "-d", "-c", &file, "site"]).ok();
    swarm::wait_running(one, "site_shop", 1);
    assert_output(&skep(one, "route check"), 0, &expected);
    assert_output(&skep(one, "route import --traefik-dynamic /absent.yml"), 1, &["/absent.yml", "nothing was changed"]);
    assert_eq!(site.run("route import --show"), "");

    site.run("route import");
    assert_output(&skep(one, "route import --show"), 0, &["basicauth.users=<hidden>"]);
    site.run("swarm update --proxy on --proxy-labels traefik");
    site.wait(one, SHOP, 200);
    site.request(one, "-k https://shop.internal/").assert(401, &[]);
    site.request(one, "http://shop.internal/").assert(301, &[]);
    assert_output(&skep(one, "route import --clear"), 1, &["shop.internal", "--force"]);

    let update = "service update -d --label-add traefik.http.routers.shop.middlewares=zip@file site_shop";
    assert_output(&skep(one, update), 1, &["would stop being served", "zip@file"]);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("server.port", "server.prot")).unwrap();
    assert_output(&one.skep(&["stack", "deploy", "-d", "-c", &file, "site"]), 1, &["would stop being served", "prot"]);
    site.request(one, SHOP).assert(200, &[]);

    site.run("service update -d --label-add traefik.enable=false site_shop");
    let update = update.replace("-d", "-d --label-add traefik.enable=true");
    assert_output(&skep(one, &update), 0, &["is not served", "zip@file"]);
    assert_output(&skep(one, "route check --format json"), 1, &["\"Served\":false"]);
    site.wait(one, SHOP, 503);
    let dynamic = lab.directory().join("dynamic.yml");
    fs::write(&dynamic, DYNAMIC.replace("login:", "zip: {compress: {}}, login:")).unwrap();
    site.run_with_file("route import --traefik-dynamic", &dynamic);
    site.wait(one, SHOP, 200);

    // A later service of the same release may define a router's new middleware.
    let more = "server.port=80\n        - traefik.http.routers.shop.middlewares=zip\n  zip: {image: whoami, deploy: \
                {replicas: 0, labels: [traefik.enable=true, traefik.http.middlewares.zip.compress=true]}}";
    let text = fs::read_to_string(&file).unwrap().replace("server.prot=80", more);
    for text in [text.clone(), text.replace("=zip", "=gzip").replace(".zip.", ".gzip.")] {
        fs::write(&file, text).unwrap();
        one.skep(&["stack", "deploy", "-d", "-c", &file, "site"]).ok();
        site.wait(one, SHOP, 200);
    }
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::api::client;

    use super::*;
    use crate::routes::availability::failures_during;

    /// The nftables rules from docs/traefik.md that hold back new connections to ports 80 and 443.
    const HOLD: &str = "add table inet hold; add chain inet hold syn { type filter hook prerouting priority raw; }; \
                        add rule inet hold syn fib daddr type local tcp dport { 80, 443 } tcp flags syn / syn,ack drop";

    #[test]
    fn no_request_fails_during_the_documented_move_from_traefik() {
        let lab = Lab::new(1).unwrap().patient();
        let (site, one) = (Site::without_proxy(&lab, 1), lab.node(1));
        let edge = format!(
            "ports: ['80:80', '443:443']\n    volumes: ['{}:/traefik:ro', '/var/run/docker.sock:/var/run/docker.sock:ro']",
            client("proxies/bin/traefik").unwrap().display()
        );
        one.skep(&["stack", "deploy", "-d", "-c", &write_stack(&lab, &edge), "site"]).ok();
        site.wait(one, SHOP, 200);
        let clients = ["--http2", "--http1.1 -H Connection:close"].map(|flags| {
            site.curl(one, &format!("--fail --fail-early -o /dev/null --rate 10/s {flags} {SHOP}?[1-20]"))
        });
        let failures = failures_during(clients, || {
            site.run("route check");
            site.run("route import");
            site.run("swarm update --proxy on --proxy-labels traefik --proxy-http-port 8000 --proxy-https-port 8443");
            site.wait(one, "-k -u ada:password https://shop.internal:8443/", 200);
            one.namespace.tool(&["nft", HOLD]).unwrap();
            site.run("service update --detach --publish-rm 80 --publish-rm 443 site_edge");
            site.run("swarm update --proxy-http-port 80 --proxy-https-port 443");
            site.wait_refused(one, "https://shop.internal:8443/");
            one.namespace.tool(&["nft", "delete table inet hold"]).unwrap();
            site.wait(one, SHOP, 200);
        });
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        site.run("service rm site_edge");
        site.request(one, SHOP).assert(200, &[]);
        site.request(one, "-k https://shop.internal/").assert(401, &[]);
    }
}
