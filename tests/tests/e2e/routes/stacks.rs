//! Stacks with `x-skep.routes`, and stacks that were written for Traefik and run without it.

use std::fs;

use skep_tests::api::script;
use skep_tests::{Lab, swarm};

use super::fixture::{DAY, Site, WEB, skep, wait_route_error};

#[test]
fn stack_routes_are_served_with_basic_auth_from_stack_secret() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let stack = format!(
        "services:
  web:
    image: whoami
    x-skep:
      routes:
        - web.internal:80
        - {{host: web.internal, path: /admin, target: 8080, basic-auth: admins, allow: [10.0.0.0/8]}}
secrets:
  admins:
    file: {}
",
        site.htpasswd("swordfish").display()
    );
    let file = lab.directory().join("shop.yaml");
    fs::write(&file, stack).unwrap();
    site.run_with_file("stack deploy -d shop -c", &file);
    site.wait(one, WEB, 200).assert(200, &["port=80"]);
    site.request(one, "https://web.internal/admin").assert(401, &[]);
    site.request(one, "-u alice:swordfish https://web.internal/admin").assert(200, &["port=8080"]);
    site.run("stack rm shop");
    site.wait(one, "http://web.internal/", 404);
}

#[test]
fn a_stack_with_traefik_middlewares_serves_unchanged() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let pebble = site.start_acme(DAY);
    site.run("swarm update --proxy-labels traefik");
    site.run_with_file("stack deploy -d office -c", &script("routes/office.yaml"));
    site.wait(one, "-b session=valid https://office.example.com/mail", 200).assert(200, &["user=alice"]);
    let request = |line: &str| site.request(one, line);
    request("https://office.example.com/mail").assert(401, &["sign in to see /mail"]);
    request("https://office.example.com/").assert(200, &["strict-transport-security: max-age=600"]);
    request("http://office.example.com/a").assert(301, &["location: https://office.example.com/a"]);
    request("https://office.example.com/calendar").assert(302, &["location: https://office.example.com/dav"]);
    request("https://office.example.com/admin/users").assert(401, &[]);
    request("-u alice:swordfish https://office.example.com/admin/users").assert(200, &["uri=/users"]);
    assert_eq!(pebble.issued(), 1);
}

#[test]
fn traefik_labels_can_be_turned_on_after_the_deploy() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("network create -d overlay edge");
    site.run_with_file("stack deploy -d wiki -c", &script("routes/wiki.yaml"));
    swarm::wait_running(one, "wiki_app", 1);
    assert_eq!(site.run("route ls --format {{.Host}}"), "");
    let database = site.run("service ps -q wiki_database");

    site.run("swarm update --proxy-labels traefik");
    site.wait(one, "https://wiki.localhost/", 200).assert(200, &["port=8080"]);
    assert_eq!(site.run("route ls --format {{.Host}}"), "wiki.localhost");
    assert_eq!(site.run("service ps -q wiki_database"), database);
    site.run("swarm update --proxy-labels none");
    site.wait(one, "http://wiki.localhost/", 404);
}

#[test]
fn proxy_returns_503_for_traefik_route_with_unsupported_or_missing_middleware() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let router = |name: &str| {
        format!(
            "-l traefik.enable=true -l traefik.http.routers.{name}.rule=Host(`{name}.web.internal`) \
             -l traefik.http.routers.{name}.tls=true -l traefik.http.routers.{name}.middlewares={name}-guard \
             -l traefik.http.services.{name}.loadbalancer.server.port=80"
        )
    };
    let unsupported =
        |name: &str| format!("{} -l traefik.http.middlewares.{name}-guard.digestauth.users=a:b:c", router(name));
    // This route would take the requests if the refused ones were simply left out.
    site.create("fallback", "--route *.web.internal:80");
    site.create("early", &unsupported("early"));
    site.wait(one, "https://early.web.internal/", 200);

    site.run("swarm update --proxy-labels traefik");
    let late = skep(one, &format!("service create -d {} whoami", unsupported("late")));
    assert!(late.code == 0 && late.stderr.contains("digestauth"), "{late}");
    // Another service may still define this one's middleware.
    site.create("waiting", &router("waiting"));
    for (name, reason) in [("early", "digestauth"), ("waiting", "waiting-guard")] {
        wait_route_error(one, &format!("{name}.web.internal"), reason);
        swarm::wait_running(one, name, 1);
        site.wait(one, &format!("https://{name}.web.internal/"), 503);
    }
    site.run("service update -d --label-add traefik.http.middlewares.waiting-guard.headers.framedeny=true waiting");
    site.wait(one, "https://waiting.web.internal/", 200).assert(200, &["x-frame-options: DENY"]);
}

#[test]
fn basic_auth_is_not_bypassed_by_url_spelling_host_pattern_or_http_router() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let labels = [
        "middlewares.staff.basicauth.users=alice:$apr1$labsalt1$.R6bQMDEmHYiQoDHH12zx0",
        "services.web.loadbalancer.server.port=80",
        "routers.site.rule=HostRegexp(`web.internal`,`{sub:www}.web.internal`)",
        "routers.admin.rule=Host(`admin.web.internal`)",
        "routers.admin.middlewares=staff",
        "routers.plain.rule=Host(`twin.internal`)",
        "routers.plain.entrypoints=web",
        "routers.secure.rule=Host(`twin.internal`)",
        "routers.secure.entrypoints=websecure",
        "routers.secure.middlewares=staff",
        "routers.both.rule=Host(`both.internal`)",
        "routers.both.entrypoints=web,websecure",
        "routers.both.middlewares=staff",
    ];
    let labels = labels.map(|label| format!("-l traefik.http.{label}")).join(" ");
    site.run("swarm update --proxy-labels traefik");
    site.create("web", &format!("{labels} --route a.internal:80 --route a.internal/Admin:80,allow=192.0.2.0/24"));
    site.wait(one, "https://a.internal/", 200);
    site.wait(one, "-u alice:swordfish https://admin.web.internal/", 200);
    let urls =
        ["https://a.internal/admin/", "https://admin.web.internal/", "http://twin.internal/", "http://both.internal/"];
    assert_eq!(urls.map(|url| site.request(one, url).status()), [400, 401, 301, 301]);
}
