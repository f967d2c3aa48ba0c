//! A release that breaks a page fails, and the remedy for one that fails later returns to a good release.

use std::time::Duration;

use serde_json::json;
use skep_tests::receiver::Receiver;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(120);

fn run(node: &Node, line: &str) -> String {
    node.skep(&Vec::from_iter(line.split_whitespace())).ok()
}

fn start(lab: &Lab) -> &Node {
    let node = lab.node(1);
    swarm::init(node);
    run(node, "alert set disk --threshold 100");
    run(node, "swarm update --proxy on");
    node
}

/// Deploys a site that answers with one status for `/`, and with another for all other paths.
fn deploy(lab: &Lab, stack: &str, home_status: u16, other_status: u16) -> Finished {
    let respond = format!(
        "read -r _ path _; while read -r line && [ $${{#line}} -gt 1 ]; do :; done; status={other_status}; \
         [ x$$path = x/ ] && status={home_status}; echo served $$status >/proc/1/fd/1; printf \"HTTP/1.0 $$status X\\r\\nLocation: /login\\r\\n\\r\\n\""
    );
    let web = json!({
        "image": "busybox",
        "init": true,
        "command": ["nc", "-ll", "-p", "80", "-e", "sh", "-c", respond],
        "deploy": { "update_config": { "monitor": "1s" } },
        "x-skep": { "routes": [format!("{stack}.test:80,tls=off")] },
    });
    let file = lab.directory().join("stack.yaml");
    std::fs::write(&file, json!({ "services": { "web": web } }).to_string()).unwrap();
    lab.node(1).skep(&["stack", "deploy", "-c", file.to_str().unwrap(), stack])
}

fn request(node: &Node, path: &str) -> String {
    let url = format!("http://{}{path}", node.address);
    node.namespace.tool(&["curl", "-s", "-w", "%{http_code}", "-H", "Host: shop.test", &url]).unwrap_or_default()
}

#[test]
fn release_fails_and_is_undone_if_a_page_that_worked_no_longer_does() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    deploy(&lab, "shop", 200, 200).ok();
    deploy(&lab, "shop", 404, 404)
        .fails_saying(1, &["the page shop.test/ had status 200 before this release, and now has status 404"]);
    assert_eq!(request(node, "/"), "200");
}

#[test]
fn release_need_not_repair_a_page_that_did_not_work_and_may_add_a_login() {
    let lab = Lab::new(1).unwrap();
    start(&lab);
    for status in [500, 503, 200, 401] {
        deploy(&lab, "shop", status, 200).ok();
    }
}

#[test]
fn release_fails_for_the_page_that_a_redirect_leads_to() {
    let lab = Lab::new(1).unwrap();
    start(&lab);
    deploy(&lab, "shop", 302, 200).ok();
    deploy(&lab, "shop", 302, 302).fails_saying(1, &["and now redirects without end", "The release was undone"]);
}

#[test]
fn release_is_not_undone_while_its_page_stays_broken() {
    let lab = Lab::new(1).unwrap();
    let (node, file) = (start(&lab), lab.directory().join("stack.yaml"));
    let deploy_with = |migration: &str| {
        let volumes = [format!("{}:/www", lab.directory().join("www").display())];
        let job = json!({ "image": "busybox", "command": ["sh", "-c", migration], "volumes": volumes, "deploy": { "mode": "replicated-job" } });
        let routes = json!({ "routes": ["shop.test:80,tls=off"] });
        let web = json!({ "image": "busybox", "init": true, "command": "httpd -f -h /www", "volumes": volumes, "x-skep": routes });
        std::fs::write(&file, json!({ "services": { "web": web, "migrate": job } }).to_string()).unwrap();
        node.skep(&["stack", "deploy", "-c", file.to_str().unwrap(), "shop"])
    };
    std::fs::create_dir(lab.directory().join("www")).unwrap();
    deploy_with("touch /www/index.html").ok();
    let finished = deploy_with("rm /www/index.html");
    assert!(!finished.stderr.contains("was undone"), "{finished}");
    finished.fails_saying(1, &["now has status 404"]);
    assert!(node.skep(&["status"]).stdout.contains("its rollback failed too"));
}

#[test]
fn remedy_for_failing_requests_returns_to_the_good_release_and_ends_the_problem() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    deploy(&lab, "shop", 200, 200).ok();
    deploy(&lab, "shop", 200, 500).ok();
    let listed = wait_until(LIMIT, "the route", || {
        let (response, listed) = (request(node, "/cart"), node.skep(&["status"]).stdout);
        if listed.contains("got status 500") { Ok(listed) } else { Err(response + &listed) }
    });
    assert!(listed.contains("Log of shop.test:\n  served"), "{listed}");
    run(node, listed.split("run `skep ").nth(1).and_then(|rest| rest.split('`').next()).unwrap());
    assert_eq!(request(node, "/cart"), "200");
    // Far sooner than the failures stop being recent.
    wait_until(Duration::from_secs(20), "no problems", || {
        node.skep(&["status"]).success().map_err(|it| it.to_string())
    });
}

#[test]
fn target_gets_one_message_for_each_release_and_nothing_of_another_stack() {
    let lab = Lab::new(1).unwrap();
    let (node, receiver) = (start(&lab), Receiver::start(&lab).unwrap());
    run(node, "alert settings --group-interval 1s");
    deploy(&lab, "shop", 200, 200).ok();
    receiver.create_target(node, "team", &["--releases", "--stack", "shop"]).unwrap();
    receiver.create_target(node, "ops", &[]).unwrap();
    deploy(&lab, "blog", 200, 200).ok();
    run(node, "service create -d --name job --mode replicated-job --restart-condition none busybox false");
    receiver.wait_for_alert("/ops", "opened job-failed job");
    deploy(&lab, "shop", 200, 201).ok();
    run(node, "stack rollback shop");
    let titles = wait_until(LIMIT, "both releases", || {
        let titles = Vec::from_iter(receiver.requests("/team").iter().map(|it| it.json()["title"].to_string()));
        if titles.len() >= 2 { Ok(titles) } else { Err(format!("{titles:?}")) }
    });
    assert!(titles[0].contains("release 2 of shop succeeded") && titles[1].contains("release 3 of"), "{titles:?}");
    assert_eq!(receiver.requests("/team")[1].json()["release"]["rollback_to"], 1);
    assert_eq!((titles.len(), receiver.requests("/ops").len()), (2, 1));
}
