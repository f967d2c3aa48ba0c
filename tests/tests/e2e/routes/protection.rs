//! What changes of the configuration do to the protection of routes.

use std::fs;

use skep_tests::{Finished, Lab, swarm, wait_until};

use super::fixture::{LIMIT, Site, WEB, route_field, skep, wait_route_error};

const ADMIN: &str = "https://web.internal/admin";
const OFFICE: &str = "allow=192.0.2.0/24";

#[track_caller]
fn assert_warns(output: Finished, parts: &[&str]) {
    assert!(output.code == 0 && parts.iter().all(|part| output.stderr.contains(part)), "{output}");
}

fn stack(site: &Site<'_>, line: &str, text: &str) -> Finished {
    let file = site.lab.directory().join("stack.yaml");
    fs::write(&file, text).unwrap();
    skep(site.lab.node(1), &format!("stack {line} -c {}", file.display()))
}

#[test]
fn edit_opens_a_route_with_a_warning_and_rollback_keeps_its_protection() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("web", &format!("--route web.internal:80,{OFFICE}"));
    site.wait(one, WEB, 403);
    assert_eq!(route_field(one, "web.internal", "Protection").unwrap(), OFFICE);
    skep(one, "service update -d --route-add web.internal:80,compress web").fails_saying(1, &[OFFICE, "--route-rm"]);
    assert_warns(
        skep(one, "service update -d --route-rm web.internal --route-add web.internal:80,compress web"),
        &["web.internal becomes open", OFFICE],
    );
    site.wait(one, WEB, 200);
    assert_eq!(route_field(one, "web.internal", "Protection").unwrap(), "none");

    site.run(&format!("service update -d --route-add web.internal:80,{OFFICE},header=V:2 web"));
    site.wait(one, WEB, 403);
    assert_warns(skep(one, "service rollback -d web"), &["web.internal keeps", "skep route accept web.internal"]);
    for flag in ["--force", "-d --route-add web.internal:80,header=V:3"] {
        assert_warns(skep(one, &format!("service update {flag} web")), &["skep route accept web.internal"]);
    }
    site.request(one, WEB).assert(403, &[]);
    assert_warns(skep(one, "route ls"), &["web.internal keeps"]);
    skep(one, "route accept other.internal").fails_saying(1, &["no such route"]);
    site.run("route accept web.internal");
    site.wait(one, WEB, 200);
}

#[test]
fn removed_protection_stays_until_the_last_old_task_has_stopped() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let file = |keys: &str, more: &str| {
        format!(
            "services: {{web: {{image: whoami, {keys}, deploy: {{update_config: {{order: start-first, monitor: 1s}}}},
               x-skep: {{routes: ['web.internal:80', {more}]}}}}}}"
        )
    };
    stack(&site, "deploy --atomic s", &file("environment: [V=1]", &format!("'web.internal/admin:80,{OFFICE}'"))).ok();
    site.wait(one, ADMIN, 403);
    assert_warns(stack(&site, "plan s", &file("environment: [V=1]", "")), &["web.internal/admin becomes open"]);
    let renamed = file("environment: [V=1]", "").replace("{web:", "{api:");
    assert_warns(stack(&site, "plan --prune s", &renamed), &["web.internal/admin keeps"]);
    let broken = file("entrypoint: /missing", "");
    assert_warns(stack(&site, "plan s", &broken), &["web.internal/admin keeps", "old tasks of s_web"]);
    stack(&site, "deploy --fail-on-rollback s", &broken).fails(1);
    site.request(one, WEB).assert(200, &[]);
    site.request(one, ADMIN).assert(403, &[]);
    stack(&site, "deploy --atomic s", &file("environment: [V=3]", "")).ok();
    site.wait(one, ADMIN, 200);
}

#[test]
fn pruned_service_leaves_its_protection_on_the_route_that_takes_its_requests() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let service = |name, route: &str| format!("{name}: {{image: whoami, x-skep: {{routes: ['{route}']}}}}");
    let (web, admin) =
        (service("web", "web.internal:80"), service("admin", &format!("web.internal/admin:80,{OFFICE}")));
    stack(&site, "deploy --atomic s", &format!("services: {{{web}, {admin}}}")).ok();
    site.wait(one, ADMIN, 403);
    let pruned = stack(&site, "deploy --atomic --prune s", &format!("services: {{{web}}}"));
    assert_warns(pruned, &["skep route accept web.internal/admin"]);
    site.run("service update -d --route-add web.internal:80,compress --route-add later.internal:80 s_web");
    site.wait(one, "https://later.internal/", 200);
    site.request(one, ADMIN).assert(403, &[]);
    site.run("route accept web.internal/admin");
    site.wait(one, ADMIN, 200);
}

#[test]
fn router_keeps_its_protection_when_a_longer_rule_outranks_it() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("swarm update --proxy-labels traefik");
    let deploy = |aliases: &[&str], middleware: &str| {
        let aliases = aliases.iter().map(|alias| format!(" || Host(`{alias}.web.internal`)"));
        let labels = [
            &format!("routers.site.rule=Host(`web.internal`){}", Vec::from_iter(aliases).concat()),
            "routers.site.tls=true",
            "routers.admin.rule=Host(`web.internal`) && PathPrefix(`/admin`)",
            "routers.admin.tls=true",
            &format!("routers.admin.middlewares={middleware}"),
            "middlewares.office.ipallowlist.sourcerange=192.0.2.0/24",
            "services.site.loadbalancer.server.port=80",
        ];
        let labels = labels.map(|label| format!("'traefik.http.{label}'")).join(", ");
        stack(
            &site,
            "deploy --atomic s",
            &format!("services: {{web: {{image: whoami, deploy: {{labels: [{labels}]}}}}}}"),
        )
    };
    deploy(&[], "offise").fails_saying(1, &["web.internal/admin", "answers 503"]);
    deploy(&[], "office").ok();
    site.wait(one, ADMIN, 403);
    for aliases in [&["www"][..], &["new", "www"]] {
        assert_warns(deploy(aliases, "office"), &["skep route accept web.internal/admin"]);
        site.wait(one, &format!("https://{}.web.internal/", aliases[0]), 200);
        site.request(one, ADMIN).assert(403, &[]);
    }
    assert_eq!(skep(one, "service create -d --name other --route other.internal:80 whoami").stderr, "");
}

#[test]
fn swarm_setting_does_not_open_a_path_that_labels_protected() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("swarm update --proxy-labels traefik");
    let labels = [
        "routers.a.rule=Host(`web.internal`)&&PathPrefix(`/admin`)",
        "routers.a.middlewares=office",
        "middlewares.office.ipallowlist.sourcerange=192.0.2.0/24",
        "services.a.loadbalancer.server.port=80",
    ];
    site.create(
        "web",
        &format!("--route web.internal:80 --label traefik.http.{}", labels.join(" --label traefik.http.")),
    );
    site.wait(one, WEB, 200);
    assert_warns(skep(one, "swarm update --proxy-labels none"), &["web.internal/admin keeps"]);
    site.run("service update -d --route-add later.internal:80 web");
    site.wait(one, "https://later.internal/", 200);
    site.request(one, ADMIN).assert(403, &[]);
    site.request(one, "https://web.internal/ADMIN").assert(400, &[]);
}

#[test]
fn missing_login_service_is_not_replaced_by_that_of_another_stack() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let file = |name: &str, auth: &str| {
        let web = format!(
            "web: {{image: whoami, x-skep: {{routes: ['{name}.internal:80,forward-auth=http://auth:8080/verify']}}}}"
        );
        format!("services: {{{web}, {auth}}}")
    };
    let (auth, signed_in) = ("auth: {image: whoami}", "-b session=valid https://prod.internal/");
    for name in ["prod", "staging"] {
        stack(&site, &format!("deploy {name}"), &file(name, auth)).ok();
    }
    site.wait(one, signed_in, 200);
    stack(&site, "deploy --atomic --prune prod", &file("prod", "")).fails_saying(1, &["prod.internal", "answers 503"]);
    assert_warns(skep(one, "service rm prod_auth"), &["route prod.internal of service prod_web answers 503"]);
    wait_route_error(one, "prod.internal", "\"auth\" of prod does not exist any more");
    site.wait(one, signed_in, 503);
    let updated = file("prod", "").replace("image: whoami", "image: whoami, user: root");
    stack(&site, "deploy --atomic prod", &updated).fails_saying(1, &["prod.internal", "answers 503"]);
    wait_until(LIMIT, "a problem", || {
        let status = skep(one, "status");
        status.stdout.contains("prod.internal").then_some(()).ok_or(status.to_string())
    });

    // A stack that has no login service of its own shares another's, also after a second one appears.
    assert_warns(stack(&site, "deploy blog", &file("blog", "")), &["auth means that of staging"]);
    stack(&site, "deploy prod", &file("prod", auth)).ok();
    swarm::wait_running(one, "prod_auth", 1);
    site.wait(one, signed_in, 200);
    site.wait(one, "-b session=valid https://blog.internal/", 200);
    assert_eq!(skep(one, "route ls").stderr, "");
    assert_warns(stack(&site, "deploy blog", &file("blog", auth)), &["auth now means that of blog, not of staging"]);
    skep(one, "service rm blog_auth staging_auth").ok();
    assert_warns(skep(one, "route accept blog.internal"), &["auth now means that of prod, not of blog"]);
    assert_eq!(skep(one, "stack rm blog").stderr, "");
    let misspelt = file("shop", auth).replace("//auth", "//auht");
    for flag in ["--atomic", "--fail-on-rollback"] {
        stack(&site, &format!("deploy {flag} shop"), &misspelt).fails_saying(1, &["shop.internal", "answers 503"]);
    }
}

#[test]
fn rollback_keeps_the_protection_of_a_path_and_the_declared_secret() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("swarm update --proxy-labels traefik");
    let users = site.lab.directory().join("users");
    fs::write(&users, "ada:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n").unwrap();
    for name in ["old", "new"] {
        site.run(&format!("secret create {name} {}", users.display()));
    }
    site.create("web", "--route web.internal:80 --route other.internal:80,basic-auth=old");
    site.run(&format!(
        "service update --env-add V=2 --route-add web.internal/admin:80,{OFFICE} --route-add other.internal:80,basic-auth=new web"
    ));
    assert_warns(skep(one, "service rollback web"), &["skep route accept web.internal/admin"]);
    site.wait(one, WEB, 200);
    site.request(one, ADMIN).assert(403, &[]);
    for name in ["old", "new"] {
        skep(one, &format!("secret rm {name}")).fails_saying(1, &["in use"]);
    }
    // A kept protection is not taken for one that this mistake of another service would break.
    site.create(
        "app",
        "--label traefik.http.routers.a.rule=Host(`app.internal`) --label traefik.http.routers.a.middlewares=later",
    );
}

#[test]
fn middleware_of_another_stack_is_named_when_a_route_begins_to_use_it() {
    let lab = Lab::new(1).unwrap().patient();
    let site = Site::new(&lab, 1);
    site.run("swarm update --proxy-labels traefik");
    let file = |name: &str, definition: &str| {
        format!(
            "services: {{web: {{image: whoami, deploy: {{labels: ['traefik.http.routers.{name}.rule=Host(`{name}.internal`)',
               traefik.http.routers.{name}.middlewares=office, traefik.http.services.{name}.loadbalancer.server.port=80, {definition}]}}}}}}"
        )
    };
    let staging = file("staging", "traefik.http.middlewares.office.ipallowlist.sourcerange=192.0.2.0/24");
    assert_eq!(stack(&site, "deploy staging", &staging).stderr, "");
    assert_warns(stack(&site, "deploy prod", &file("prod", "")), &["middleware office means that of staging"]);
}

#[test]
fn protection_outlives_the_service_that_declared_it_and_the_name_of_its_host() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let service = |name: &str, keys: &str, routes: &str| {
        format!(
            "{name}: {{image: whoami, {keys}, deploy: {{update_config: {{order: start-first, monitor: 1s}}}},
               x-skep: {{routes: [{routes}]}}}}"
        )
    };
    let file = |services: &[&str]| format!("services: {{{}}}", services.join(", "));
    let admin_route = format!("'web.internal/admin:80,{OFFICE}'");
    let (web, admin) =
        (service("web", "user: root", "'web.internal:80'"), service("admin", "user: root", &admin_route));
    stack(&site, "deploy --atomic s", &file(&[&web])).ok();
    stack(&site, "deploy --atomic s", &file(&[&web, &admin])).ok();
    let broken = |host: &str| file(&[&service("web", "entrypoint: /missing", &format!("'{host}.internal:80'"))]);
    assert_warns(stack(&site, "plan --prune s", &broken("web")), &["skep route accept web.internal/admin"]);
    assert_warns(skep(one, "stack rollback s"), &["skep route accept web.internal/admin"]);
    site.wait(one, WEB, 200);
    site.request(one, ADMIN).assert(403, &[]);

    let renamed = stack(&site, "deploy --atomic=false s", &broken("new"));
    renamed.fails_saying(1, &["new.internal/admin keeps", "old tasks of s_web"]);
    site.wait(one, "https://new.internal/", 200);
    site.request(one, "https://new.internal/admin").assert(403, &[]);
}

#[test]
fn kept_protection_returns_when_the_labels_are_read_again() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("swarm update --proxy-labels traefik");
    let label = |text: &str| format!("--label traefik.http.{text}");
    let labels = ["routers.a.rule=Host(`web.internal`)", "services.a.loadbalancer.server.port=80"].map(label);
    site.create("web", &labels.join(" "));
    let labels = ["routers.a.middlewares=office", "middlewares.office.ipallowlist.sourcerange=192.0.2.0/24"].map(label);
    site.run(&format!("service update {} web", labels.join(" ").replace("--label", "--label-add")));
    site.run("service rollback web");
    site.run("swarm update --proxy-labels none");
    site.run("service update --force web");
    site.run("swarm update --proxy-labels traefik");
    site.wait(one, WEB, 403);
}

#[test]
fn wider_allow_list_or_another_host_does_not_reach_the_old_tasks_of_a_failed_update() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let file = |keys: &str, allow: &str| {
        format!(
            "services: {{web: {{image: whoami, {keys}, deploy: {{update_config: {{order: start-first, monitor: 1s}}}},
               x-skep: {{routes: ['web.internal:80,{allow}']}}}}}}"
        )
    };
    stack(&site, "deploy --atomic s", &file("environment: [V=1]", OFFICE)).ok();
    let with_alias = file("entrypoint: /missing", "allow=0.0.0.0/0', 'www.web.internal:80");
    stack(&site, "deploy --atomic=false s", &with_alias).fails(1);
    site.request(one, WEB).assert(403, &[]);
    site.wait(one, "https://www.web.internal/", 403);
    stack(&site, "deploy --atomic s", &file("environment: [V=3]", "allow=0.0.0.0/0")).ok();
    site.wait(one, WEB, 200);
}

#[test]
fn open_route_that_leads_past_a_protection_is_a_warning() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.run("swarm update --proxy-labels traefik");
    site.create("web", &format!("--route web.internal:80 --route web.internal/admin:80,{OFFICE}"));
    let alias = skep(one, "service update -d --route-add www.web.internal:80 web");
    assert_warns(alias, &["web.internal/admin has allow", "www.web.internal serves the same pages without it"]);
    assert_eq!(skep(one, "service update -d --route-add other.internal:8080 web").stderr, "");

    let labels = [
        "routers.admin.rule=Host(`a.internal`)&&PathPrefix(`/admin`)",
        "routers.admin.middlewares=office",
        "routers.site.rule=Host(`a.internal`)",
        "middlewares.office.ipallowlist.sourcerange=192.0.2.0/24",
        "services.a.loadbalancer.server.port=80",
    ];
    site.create("app", &format!("--label traefik.http.{}", labels.join(" --label traefik.http.")));
    assert_eq!(skep(one, "route ls").stderr, "");
    let overridden = ["a.internal/admin has allow", "higher priority"];
    assert_warns(skep(one, "service update -d --label-add traefik.http.routers.site.priority=999 app"), &overridden);
    assert_warns(skep(one, "route ls"), &["a.internal/admin keeps"]);
    site.run("route accept a.internal/admin");
    assert_warns(skep(one, "route ls"), &overridden);
}
