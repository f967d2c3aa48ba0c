//! Which clients reach a task, and what it receives: client addresses, authentication, route options and the ingress network.

use std::process::Command;

use skep_tests::api::finish;
use skep_tests::{Lab, swarm, wait_until};

use super::fixture::{LIMIT, Site, WEB, skep};

#[test]
fn proxy_forwards_client_address_and_only_trusted_balancers_can_set_it() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one, client) = (Site::new(&lab, 1), lab.node(1), lab.gateway());
    site.create(
        "web",
        "--route web.internal:80,https-redirect=false --route web.internal/office:80,allow=192.0.2.0/24",
    );
    let forged =
        "-H X-Forwarded-For:192.0.2.7 -H X-Real-IP:192.0.2.7 -H Forwarded:for=192.0.2.7 -H X-Forwarded-Proto:ftp";
    let response = site.wait(one, &format!("{forged} {WEB}"), 200);
    response.assert(200, &[&format!("for={client}"), &format!("real-ip={client}"), "forwarded=", "proto=https"]);
    response.assert(200, &["host=web.internal", "forwarded-host=web.internal", "forwarded-port=443"]);
    site.request(one, &format!("{forged} https://web.internal/office")).assert(403, &[]);
    let over_ipv6 =
        one.namespace.tool(&["curl", "-sS", "--noproxy", "*", "-H", "Host:web.internal", "http://[::1]/"]).unwrap();
    assert!(over_ipv6.lines().any(|line| line == "for=::1"), "{over_ipv6}");

    // curl names its own address in the PROXY header. With source NAT, the connection comes from another, as from a balancer.
    lab.switch.tool(&["ip", "address", "add", "192.0.2.7/32", "dev", "lo"]).unwrap();
    let nat =
        "table ip balancer { chain out { type nat hook postrouting priority 100; ip saddr 192.0.2.7 masquerade; }; }";
    lab.switch.tool(&["nft", nat]).unwrap();
    let balanced = |url: &str| format!("--interface 192.0.2.7 --haproxy-protocol {url}");
    assert_ne!(site.request(one, &balanced(WEB)).status(), 200);
    site.run(&format!("swarm update --proxy-protocol-from {client}/32"));
    site.wait(one, &balanced("https://web.internal/office"), 200).assert(200, &["for=192.0.2.7", "real-ip=192.0.2.7"]);
    site.request(one, &balanced("http://web.internal/")).assert(200, &["for=192.0.2.7", "proto=http"]);
    site.run("swarm update --proxy-protocol-from 192.0.2.0/24");
    site.wait(one, &balanced(WEB), 0);
}

#[test]
fn route_basic_auth_follows_updates_of_its_secret() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run_with_file("secret create admins", &site.htpasswd("old"));
    site.create("web", "--route web.internal:80 --route web.internal/admin:8080,basic-auth=admins");
    site.wait(one, "-u alice:old https://web.internal/admin", 200).assert(200, &["port=8080"]);
    for path in ["admin", "admin/users", "x/../admin", "%61dmin"] {
        site.request(one, &format!("--path-as-is {WEB}{path}")).assert(401, &[]);
    }
    site.request(one, "https://web.internal/administer").assert(200, &["port=80"]);
    skep(one, "secret rm admins").fails_saying(1, &["web"]);

    site.run_with_file("secret update admins", &site.htpasswd("new"));
    site.wait(one, "-u alice:new https://web.internal/admin", 200);
    site.request(one, "-u alice:old https://web.internal/admin").assert(401, &[]);
}

#[test]
fn forward_auth_works_with_service_or_external_server() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("login", "");
    site.run("run -d --name outside -p 9000:80 whoami");
    let cases =
        [("inner", "login:8080".to_owned(), "service rm login"), ("outer", one.at(9000).to_string(), "rm -f outside")];
    for (name, server, remove) in cases {
        site.create(
            name,
            &format!("--route {name}.internal:80,forward-auth=http://{server}/verify,forward-auth-header=X-User"),
        );
        let signed_in = format!("-b session=valid -H X-User:root https://{name}.internal/");
        site.wait(one, &signed_in, 200).assert(200, &["user=alice"]);
        site.request(one, &format!("https://{name}.internal/mail")).assert(401, &["sign in to see /mail"]);
        site.run(remove);
        wait_until(LIMIT, "an error without the authentication server", || {
            let response = site.request(one, &signed_in);
            (response.status() >= 500).then_some(()).ok_or(response.0.to_string())
        });
    }
}

#[test]
fn route_options_take_effect_without_new_tasks() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("web", "--replicas 2 --route web.internal:80");
    site.wait_tasks(WEB, 2);
    let tasks = site.run("service ps -q web");
    site.run(
        "service update -d web --route-add plain.internal:8080,tls=off \
         --route-add web.internal/api:8080,strip-prefix,request-header=X-User:robot,header=X-Frame-Options:DENY \
         --route-add web.internal/files:80,compress --route-add web.internal/cart:80,sticky=cart \
         --route-add web.internal/form:80,max-body=4 --route-add web.internal/rare:80,rate-limit=1/h \
         --route-add host=web.internal,path=/old,redirect=https://new.internal,permanent",
    );
    site.wait_tasks("http://plain.internal/", 2);
    let request = |line: &str| site.request(one, line);
    assert_eq!(request("http://web.internal/a?b").value("location:"), "https://web.internal/a?b");
    request("https://web.internal/old?a").assert(301, &["location: https://new.internal/old?a"]);
    request("https://web.internal/api/v1")
        .assert(200, &["port=8080", "uri=/v1", "prefix=/api", "user=robot", "x-frame-options: DENY"]);
    request("--compressed https://web.internal/files/large")
        .assert(200, &["content-encoding: gzip", &"x".repeat(1 << 20)]);
    request("-d 1234 https://web.internal/form").assert(200, &["method=POST"]);
    request("--http1.1 -d 12345 https://web.internal/form").assert(413, &[]);
    for status in [200, 429] {
        request("https://web.internal/rare").assert(status, &[]);
    }
    let with_cookies = format!("-b {0} -c {0} https://web.internal/cart", lab.directory().join("cookies").display());
    let task = request(&with_cookies).value("task=");
    for _ in 0..6 {
        assert_eq!(request(&with_cookies).value("task="), task);
    }
    site.run("service update -d --route-rm plain.internal web");
    site.wait(one, "http://plain.internal/", 404);
    assert_eq!(site.run("service ps -q web"), tasks);
}

#[test]
fn a_route_port_is_closed_to_other_tasks_and_to_outsiders() {
    let lab = Lab::new(2).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("web", "--constraint node.hostname==node1 --route web.internal:8080");
    site.create("neighbour", "--mode global -p 9000:80");
    site.wait_everywhere(WEB);
    swarm::wait_running(one, "neighbour", 2);
    let listed = site.run(&format!("exec {} ip -o -4 address show scope global", swarm::container_of(one, "web")));
    let addresses: Vec<&str> = listed.split_whitespace().filter_map(|word| Some(word.split_once('/')?.0)).collect();
    assert_eq!(addresses.len(), 2, "one on the ingress network, and one on the gateway bridge:\n{listed}");
    let ingress = format!("--net={}", one.run_root.join("netns/ingress_sbox").display());
    let connections = skep_tests::program::tool(&["nsenter", &ingress, "ss", "-Htn", "state", "connected"]).unwrap();
    let (_, dialled) = connections.trim().rsplit_once(':').expect("the proxy has connected to the task");

    let task = site.wait(one, WEB, 200).value("task=");
    let mut namespaces = vec![lab.switch.net.clone()];
    for node in &lab.nodes {
        site.wait_refused(node, "http://web.internal:8080/");
        let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", &swarm::container_of(node, "neighbour")]).ok();
        namespaces.push(format!("/proc/{pid}/ns/net").into());
    }
    for address in &addresses {
        lab.switch.tool(&["ip", "route", "add", address, "via", &one.address.to_string()]).unwrap();
    }
    for namespace in namespaces {
        let mut curl = Command::new("nsenter");
        curl.arg(format!("--net={}", namespace.display()));
        curl.args("curl -q -sS --noproxy * --parallel --connect-timeout 1 -w %{http_code},".split(' '));
        let finished =
            finish(curl.args(addresses.iter().map(|address| format!("http://{address}:{{8080,{dialled}}}/"))));
        // On another node, the address on the gateway bridge may be the neighbour's own.
        assert!(finished.stdout.matches("000,").count() >= 3 && !finished.stdout.contains(&task), "{finished}");
    }
}

#[test]
fn a_route_port_and_a_published_port_of_the_same_number_stay_apart() {
    let lab = Lab::new(2).unwrap().patient();
    let site = Site::new(&lab, 1);
    site.create("web", "-p 8080:80 --route web.internal:8080");
    for node in &lab.nodes {
        site.wait(node, WEB, 200).assert(200, &["port=8080"]);
        site.wait(node, "http://web.internal:8080/", 200).assert(200, &["port=80"]);
    }
}
