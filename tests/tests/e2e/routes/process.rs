//! The proxy process: where and when it runs, its privileges, its faults, its log and its metrics.

use std::fs;
use std::net::TcpListener;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skep_tests::program::{self, Followed};
use skep_tests::{Lab, Node, swarm, wait_until};

use super::fixture::{LIMIT, Site, WEB, skep, wait_proxies};
use crate::recovery::SmallDisk;

/// Serves `web` on a swarm with one manager.
fn start_site(lab: &Lab) -> Site<'_> {
    let site = Site::new(lab, 1);
    site.create("web", "--constraint node.hostname==node1 --route web.internal:80");
    site.wait_everywhere(WEB);
    site
}

/// Waits until the warnings of `route ls` meet a condition.
#[track_caller]
fn wait_warnings(manager: &Node, condition: impl Fn(&str) -> bool) {
    wait_until(LIMIT, "the warnings of route ls", || {
        let listed = skep(manager, "route ls");
        (listed.code == 0 && condition(&listed.stderr)).then_some(()).ok_or(listed.to_string())
    });
}

/// Waits for a line with `text` in the access log, and returns it.
#[track_caller]
fn wait_logged(node: &Node, text: &str) -> String {
    wait_until(LIMIT, &format!("{text} in the access log"), || {
        let log = skep(node, "route logs");
        log.stdout.lines().find(|line| line.contains(text)).map(str::to_owned).ok_or(log.to_string())
    })
}

#[test]
fn the_proxy_is_off_by_default_and_ends_with_proxy_off_and_swarm_leave() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::without_proxy(&lab, 1), lab.node(1));
    site.create("web", "--route web.internal:80");
    swarm::wait_running(one, "web", 1);
    assert!(one.proxies().is_empty());
    wait_warnings(one, |warnings| warnings.contains("--proxy on"));
    for stop in ["swarm update --proxy off", "swarm leave --force"] {
        site.run("swarm update --proxy on");
        site.wait(one, WEB, 200);
        wait_proxies(one, 1);
        site.run(stop);
        wait_proxies(one, 0);
        site.wait_refused(one, WEB);
        site.wait_refused(one, "http://web.internal/");
    }
    wait_until(LIMIT, "a clean node", || {
        let left = one.leftovers();
        left.is_empty().then_some(()).ok_or(format!("{left:#?}"))
    });
}

#[test]
fn proxies_follow_constraints_and_node_labels() {
    let lab = Lab::new(2).unwrap().patient();
    let site = start_site(&lab);
    site.run("swarm update --proxy-constraint node.labels.edge==yes");
    for (edge, other) in [(lab.node(2), lab.node(1)), (lab.node(1), lab.node(2))] {
        site.run(&format!("node update --label-add edge=yes {}", edge.name));
        site.run(&format!("node update --label-add edge=no {}", other.name));
        wait_proxies(other, 0);
        site.wait_refused(other, WEB);
        site.wait(edge, WEB, 200);
    }
}

#[test]
fn the_proxy_has_no_privileges_and_comes_back_when_killed() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (start_site(&lab), lab.node(1));
    let proxy = wait_proxies(one, 1)[0];
    // Credentials belong to threads.
    for thread in fs::read_dir(format!("/proc/{proxy}/task")).unwrap().flatten() {
        let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        for ids in ["Uid:", "Gid:", "Groups:"] {
            assert!(field(ids).split_whitespace().all(|id| id != "0"), "{status}");
        }
        for set in ["CapInh:", "CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
            assert_eq!(u64::from_str_radix(field(set), 16), Ok(0), "{status}");
        }
        assert_eq!(field("NoNewPrivs:"), "1", "{status}");
    }
    assert!(!fs::exists(format!("/proc/{proxy}/root/etc")).unwrap(), "the proxy sees the host's files");

    kill(Pid::from_raw(proxy), Signal::SIGKILL).unwrap();
    site.wait(one, WEB, 200);
    let successor = wait_proxies(one, 1)[0];
    assert_ne!(successor, proxy);

    drop(site);
    drop(lab);
    wait_until(LIMIT, "the lab's clean-up to end the proxy", || {
        let line = skep_tests::lab::words(successor, "cmdline").join(" ");
        (!line.contains("__proxy")).then_some(()).ok_or(line)
    });
}

#[test]
fn proxy_port_in_use_is_reported_and_bound_once_free() {
    let lab = Lab::new(1).unwrap().patient();
    let one = lab.node(1);
    let occupant = one.namespace.inside(|| Ok(TcpListener::bind("0.0.0.0:443")?)).unwrap();
    let site = Site::new(&lab, 1);
    site.create("web", "--route web.internal:80");
    wait_warnings(one, |warnings| ["node1", "443", "in use"].iter().all(|word| warnings.contains(word)));
    swarm::wait_running(one, "web", 1);
    drop(occupant);
    site.wait(one, WEB, 200);
    wait_warnings(one, str::is_empty);

    skep(one, "service create -d -p 443:80 whoami").fails_saying(1, &["443", "proxy"]);
    site.run("swarm update --proxy-https-port 8443");
    site.wait(one, "https://web.internal:8443/", 200).assert(200, &["forwarded-port=8443"]);
    site.wait_refused(one, WEB);
    assert_eq!(site.request(one, "http://web.internal/").value("location:"), "https://web.internal:8443/");
}

#[test]
fn proxy_serves_requests_and_restarts_with_a_full_disk() {
    let lab = Lab::new(2).unwrap().patient();
    let worker = lab.node(2);
    let disk = SmallDisk::under(worker);
    let site = start_site(&lab);
    disk.fill();
    program::run(&mut site.curl(worker, "--fail --fail-early https://web.internal/[1-500]")).unwrap().ok();
    kill(Pid::from_raw(wait_proxies(worker, 1)[0]), Signal::SIGKILL).unwrap();
    site.run("service update -d --route-add new.internal:80 web");
    site.wait(worker, "https://new.internal/", 200);

    disk.empty();
    wait_until(LIMIT, "the access log to continue", || {
        site.request(worker, "https://web.internal/afterwards").assert(200, &[]);
        let log = skep(worker, "route logs --tail 5");
        log.stdout.contains("/afterwards").then_some(()).ok_or(log.to_string())
    });
}

#[test]
fn proxy_requests_appear_in_access_log_and_metrics() {
    let lab = Lab::new(1).unwrap().patient();
    let one = lab.node(1);
    let _agent = one.spawn(&["agent", "--metrics", "0.0.0.0:9323"]).unwrap();
    let scrape = || swarm::fetch(one, one, 9323, "/metrics");
    wait_until(LIMIT, "the agent", scrape);
    let site = start_site(&lab);
    site.request(one, "https://web.internal/files/missing?token=hidden").assert(404, &[]);
    let line = wait_logged(one, "/files/missing");
    assert!(!line.contains("hidden"), "{line}");
    let entry: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(entry["status"], 404, "{line}");
    let client = lab.gateway().to_string();
    for (field, value) in [("method", "GET"), ("host", "web.internal"), ("service", "web"), ("client", &client)] {
        assert_eq!(entry[field], value, "{line}");
    }

    let mut timeout = std::process::Command::new("/usr/bin/timeout");
    timeout.arg("90");
    let mut follower = Followed::start(&mut one.command_by(timeout, &["route", "logs", "-f"])).unwrap();
    follower.until("/files/missing");
    site.request(one, "https://web.internal/files/absent").assert(404, &[]);
    follower.until("/files/absent");
    kill(Pid::from_raw(follower.pid().try_into().unwrap()), Signal::SIGTERM).unwrap();
    follower.finish().unwrap();

    wait_until(LIMIT, "two client errors in the metrics", || {
        let page = scrape()?;
        let fragments = ["skep_proxy_requests_total{", "route=\"web.internal\"", "service=\"web\"", "code=\"404\""];
        let is_counted =
            page.lines().any(|line| fragments.iter().all(|fragment| line.contains(fragment)) && line.ends_with(" 2"));
        is_counted.then_some(()).ok_or(page)
    });
}
