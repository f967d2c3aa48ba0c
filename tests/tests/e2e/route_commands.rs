//! The commands, flags and stack keys of HTTP routes, without traffic. No host here gets its certificate by ACME.

use std::fs;
use std::time::Duration;

use skep_tests::api::Api;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

use crate::docker_swarm::change;

/// Two users in the format of htpasswd, whose password is `password`.
const USERS: [&str; 2] = ["ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=", "bob:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="];

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&split_args(line))
}

fn write_file(lab: &Lab, name: &str, text: &str) -> String {
    let path = lab.directory().join(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// `Spec.Routes` of a service.
#[track_caller]
fn routes(node: &Node, service: &str) -> Vec<String> {
    let inspected: serde_json::Value = serde_json::from_str(&node.skep(&["service", "inspect", service]).ok()).unwrap();
    let routes = inspected[0]["Spec"]["Routes"].as_array().into_iter().flatten();
    routes.map(|route| route.as_str().unwrap().to_owned()).collect()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[track_caller]
fn wait_listed(node: &Node, flags: &str, expected: &str) {
    wait_until(Duration::from_secs(60), expected, || match skep(node, &format!("route ls {flags}")).ok() {
        listed if listed == expected => Ok(()),
        listed => Err(listed),
    });
}

#[test]
fn service_route_flags_add_list_and_remove_routes() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    skep(node, "route ls").fails_saying(1, &["not a swarm manager"]);
    swarm::init(node);
    let create = |flags: &str| skep(node, &format!("service create -d --replicas 0 {flags} busybox"));
    create("--name web --route Shop.localhost:80 --route shop.localhost/api:90,strip-prefix").ok();
    assert_eq!(routes(node, "web"), ["shop.localhost:80", "shop.localhost/api:90,strip-prefix"]);
    assert_contains(&skep(node, "service inspect --pretty web").ok(), &["Routes:\n shop.localhost:80\n"]);
    create("--route shop.localhost:81").fails_saying(1, &["shop.localhost", "web"]);
    create("--route a.localhost:80,compres").fails_saying(1, &["compres"]);
    create("--route a.localhost:80,basic-auth=missing").fails_saying(1, &["missing"]);

    wait_listed(node, "-q", "shop.localhost\nshop.localhost/api");
    let listed = skep(node, "route ls --no-trunc");
    assert_contains(&listed.stderr, &["WARNING: ", "--proxy on"]);
    assert_contains(&listed.ok(), &["ROUTE", "web:90"]);
    let fields = "--format {{.Host}},{{.Service}},{{.Port}},{{.Tasks}},{{.TLS}}";
    wait_listed(node, &format!("-f name=shop.localhost/ -f service=web {fields}"), "shop.localhost,web,90,0,internal");
    wait_listed(node, "-q -f tls=acme", "");
    skep(node, "route ls -f colour=red").fails_saying(1, &["colour"]);
    skep(node, "route retry other.localhost").fails_saying(1, &["other.localhost"]);
    assert!(skep(node, "route ca").ok().starts_with("-----BEGIN CERTIFICATE-----"));

    let update = |flags: &str| skep(node, &format!("service update -d {flags} web"));
    update("--route-rm shop.localhost/app")
        .fails_saying(1, &["shop.localhost/app", "shop.localhost, shop.localhost/api"]);
    update("--route-rm shop.localhost/api --route-add shop.localhost:81").ok();
    assert_eq!(routes(node, "web"), ["shop.localhost:81"]);
    update("--rollback").ok();
    assert_eq!(routes(node, "web").len(), 2);
}

#[test]
fn the_docker_cli_keeps_routes_and_proxy_settings() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let init = |flags: &str| skep(node, &format!("swarm init --advertise-addr {} {flags}", node.address));
    init("--proxy yes").fails_saying(125, &["on or off"]);
    init("--acme-challenge dns-01").fails_saying(1, &["tls-alpn-01"]);
    init("--proxy on --proxy-http-port 8080 --proxy-constraint node.role==worker --proxy-access-log off").ok();
    skep(node, "swarm update --acme-email ops@example.com --acme-directory https://127.0.0.1:1/dir").ok();
    skep(node, "swarm update --proxy-protocol-from nonsense").fails_saying(1, &["nonsense"]);
    let text = "version: '3.8'\nservices:\n  web:\n    image: busybox\n    deploy: {replicas: 0}\n";
    let file = write_file(&lab, "routed.yaml", &format!("{text}    x-skep: {{routes: ['web.localhost:80']}}\n"));
    node.skep(&["stack", "deploy", "-d", "-c", &file, "app"]).ok();

    let mut api = Api::serve(node, "cli").unwrap();
    let deploy = format!("stack deploy --resolve-image never -c {} app", write_file(&lab, "plain.yaml", text));
    for client in Api::clients() {
        api.client = client;
        for line in ["service update -d --env-add A=b app_web", "service scale -d app_web=0", &deploy] {
            change(&api, &split_args(line));
            assert_eq!(routes(node, "app_web"), ["web.localhost:80"], "{line}");
        }
        change(&api, &split_args("swarm update --task-history-limit 3"));
    }
    let info = || node.skep(&["info", "--format", "{{json .Swarm.Cluster.Spec.Proxy}}"]).ok();
    assert_contains(&info(), &["\"Enabled\":true", "8080", "node.role==worker", "ops@example.com"]);
    skep(node, "swarm update --proxy off --proxy-http-port= --proxy-constraint= --acme-email=").ok();
    assert!(!info().contains("Constraints") && !info().contains("ACMEEmail"));
    assert_contains(
        &skep(node, "info").ok(),
        &["  Proxy: off\n   HTTP Port: 80\n", "Access Log: off", "127.0.0.1:1/dir"],
    );
}

const STACK: &str = "services:
  api:
    image: busybox
    deploy: {replicas: 0}
    labels: [traefik.enable=true]
    x-skep: {routes: [API]}
  web:
    image: busybox
    command: sleep 1000
    stop_signal: SIGKILL
    x-skep: {routes: [WEB]}
secrets:
  users: {file: users.txt}
";

#[test]
fn stack_plan_and_deploy_add_move_and_remove_http_routes() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let stack = |verb: &str, api: &str, web: &str| {
        let file = write_file(&lab, "app.yaml", &STACK.replace("API", api).replace("WEB", web));
        skep(node, format!("stack {verb} -c {file} {}", if verb == "config" { "" } else { "app" }).trim_end())
    };
    let (admin, shop) = ("{host: admin.localhost, target: 90, basic-auth: users}", "'shop.localhost:80'");
    write_file(&lab, "users.txt", USERS[0]);
    stack("config", admin, "'shop.localhost:80,compres'").fails_saying(1, &["app.yaml:11", "compres"]);
    assert_contains(&stack("config", admin, shop).ok(), &["basic-auth: users", "- shop.localhost:80"]);
    let planned = stack("plan", admin, "");
    assert!(!planned.stderr.contains("deploy.labels"), "{planned}");
    assert_contains(&planned.ok(), &["+ secret app_users", "+ Routes: admin.localhost:90,basic-auth=app_users"]);
    let deployed = stack("deploy", admin, "");
    assert_contains(&deployed.stderr, &["the proxy is off"]);
    deployed.ok();
    swarm::wait_running(node, "app_web", 1);

    // Only the first route replaces tasks.
    assert_contains(&stack("plan", admin, shop).ok(), &["! service app_web", "+ Routes: shop.localhost:80"]);
    stack("deploy --detach=false", admin, shop).ok();
    assert_contains(&stack("plan", admin, shop).ok(), &["Nothing changes"]);
    assert_contains(&stack("plan", shop, admin).ok(), &["~ service app_web", "- Routes: shop.localhost:80"]);
    stack("deploy", shop, admin).ok();
    assert_eq!(routes(node, "app_api"), ["shop.localhost:80"]);
    assert_eq!(routes(node, "app_web"), ["admin.localhost:90,basic-auth=app_users"]);

    write_file(&lab, "users.txt", USERS[1]);
    assert_eq!(stack("deploy --prune", shop, admin).ok(), "Updating secret app_users");
    skep(node, "service create -d --name other --replicas 0 --route taken.localhost:80 busybox").ok();
    let refused = stack("plan", "'taken.localhost:80'", admin);
    assert_eq!(refused.code, 1, "{refused}");
    assert_contains(&refused.stdout, &["will be refused", "other"]);

    skep(node, "swarm update --proxy-labels traefik").ok();
    let deployed = stack("deploy", admin, "");
    assert_contains(&deployed.stderr, &["app.yaml:5", "deploy.labels"]);
    deployed.ok();
    assert!(routes(node, "app_web").is_empty());
    skep(node, "stack rm app").ok();
    assert_eq!(skep(node, "secret ls -q").ok(), "");
    wait_listed(node, "-q", "taken.localhost");
}

#[test]
fn traefik_labels_cause_warnings_only_if_the_swarm_reads_them() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let warnings = |name: &str| {
        let labels = format!(
            "-l traefik.enable=true -l traefik.http.routers.{name}.rule=Host(`{name}.example.com`) \
             -l traefik.http.routers.{name}.tls.certresolver=le -l traefik.http.services.{name}.loadbalancer.server.port=80"
        );
        let created = skep(node, &format!("service create -d --replicas 0 {labels} busybox"));
        assert_eq!(created.code, 0, "{created}");
        created.stderr
    };
    assert_eq!(warnings("a"), "");
    skep(node, "swarm update --proxy-labels traefik").ok();
    assert_contains(&warnings("b"), &["the proxy is off"]);
    skep(node, "swarm update --proxy on").ok();
    assert_contains(&warnings("c"), &["ACME is off", "c.example.com"]);
}

#[test]
fn stack_config_override_replaces_route_with_same_normalized_host_and_path() {
    let lab = Lab::without_images(1).unwrap();
    let merged = |base: &str, later: &str| {
        let [base, later] = [("base.yaml", base), ("later.yaml", later)].map(|(name, routes)| {
            write_file(&lab, name, &format!("services: {{web: {{image: i, x-skep: {{routes: [{routes}]}}}}}}"))
        });
        lab.node(1).skep(&["stack", "config", "-c", &base, "-c", &later])
    };
    for other in ["'a:81,Path=/admin'", "'a:81,path = /admin'", "{host: a, path: /admin, target: 81}"] {
        assert_contains(&merged(other, "'a:80'").ok(), &["/admin", "a:80"]);
        assert!(!merged(other, "'A/%61dmin/:80'").ok().contains("81"), "{other}");
    }
    merged("{host: a, target: 80, allow: [!reset x]}", "").fails_saying(1, &["must not be empty"]);
}
