//! `status` sees what clients and the other checks see: the host's faults, failing requests, and the disks of tasks.

use std::net::TcpListener;
use std::time::Duration;

use skep_tests::lab::memory_at;
use skep_tests::program::tool;
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::volume_backups::{BACKUP, Repository};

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

fn problems(node: &Node) -> String {
    node.skep(&["status", "--format", "{{.Kind}} {{.Object}}: {{.Cause}}"]).stdout
}

#[test]
fn status_lists_every_finding_of_system_check_and_network_doctor() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    run(node, "service create -q --name web -p 8080:80 --route web.test:80,tls=off nginx");
    let findings = || {
        let outputs = [["system", "check"], ["network", "doctor"]]
            .map(|command| node.skep(&[&command[..], &["--format", "{{.Problem}}"]].concat()).stdout);
        Vec::from_iter(outputs.iter().flat_map(|it| it.lines()).filter(|it| !it.is_empty()).map(String::from))
    };
    let firewall = "table inet admin {
        chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established accept; }
        chain forward { type filter hook forward priority 0; policy drop; }
    }";
    node.namespace.tool(&["nft", &firewall.replace('\n', ";").replace("{;", "{")]).unwrap();
    node.namespace.tool(&["ip", "route", "add", "10.255.0.0/24", "dev", "eth0"]).unwrap();
    wait_until(LIMIT, "all findings in status", || {
        let (findings, listed) = (findings(), problems(node));
        let is_complete = ["forward", "443", "10.255.0.0/24"].iter().all(|it| findings.concat().contains(it));
        let missing = Vec::from_iter(findings.iter().filter(|finding| !listed.contains(*finding)));
        (is_complete && missing.is_empty()).then_some(()).ok_or(format!("{findings:#?}\n{listed}"))
    });
    node.namespace.tool(&["nft", "delete table inet admin"]).unwrap();
    node.namespace.tool(&["ip", "route", "del", "10.255.0.0/24"]).unwrap();
    wait_until(LIMIT, "no problems", || node.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
}

/// Starts the service `web`, whose tasks answer with the status in their file `/status`.
fn start_site(node: &Node, replicas: u8, status: u16) {
    let serve = r#"exec nc -ll -p 80 -e sh -c \
        'while read -r line && [ ${#line} -gt 1 ]; do :; done; printf "HTTP/1.0 $(cat /status) X\r\n\r\n"'"#;
    let create =
        format!("service create -q --init --name web --replicas {replicas} --route web.test:80,tls=off busybox sh -c");
    let script = format!("echo ${{STATUS:-{status}}} >/status; {serve}");
    node.skep(&Vec::from_iter(create.split(' ').chain([script.as_str()]))).ok();
}

fn request(node: &Node) -> String {
    let url = format!("http://{}/", node.address);
    node.namespace.tool(&["curl", "-s", "-w", "%{http_code}", "-H", "Host: web.test", &url]).unwrap_or_default()
}

#[test]
fn one_replica_of_three_that_answers_with_errors_is_a_problem() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    start_site(node, 3, 200);
    wait_until(LIMIT, "a page", || (request(node) == "200").then_some(()).ok_or(String::new()));
    let container = run(node, "ps -q --filter name=web.2");
    node.skep(&["exec", container.trim(), "sh", "-c", "echo 500 >/status"]).ok();
    wait_until(LIMIT, "the route", || {
        let (responses, listed) = ([(); 3].map(|()| request(node)), problems(node));
        listed.contains("got status 500").then_some(()).ok_or(format!("{responses:?} {listed}"))
    });
}

#[test]
fn internal_server_that_dies_in_a_running_task_is_a_problem() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    let create = "service create -q --init --name db busybox sh -c".split(' ');
    // The server lasts for two rounds of the agent's checks.
    let script = "timeout 22 httpd -f -p 5432; while sleep 1; do nc $(hostname -i) 5432; done";
    node.skep(&Vec::from_iter(create.chain([script]))).ok();
    wait_until(LIMIT, "the port", || {
        let listed = problems(node);
        (listed.starts_with("port db") && listed.contains("port 5432 any more")).then_some(()).ok_or(listed)
    });
}

#[test]
fn tunnel_that_loses_a_fifth_of_its_packets_is_a_problem() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let node = lab.node(1);
    run(node, "alert set disk --threshold 100");
    let table =
        "table ip loss { chain input { type filter hook input priority 0; udp dport 4789 numgen inc mod 5 0 drop; }; }";
    lab.node(2).namespace.tool(&["nft", table]).unwrap();
    wait_until(LIMIT, "the tunnel", || {
        let listed = problems(node);
        listed.starts_with("tunnel node2: a tenth or more").then_some(()).ok_or(listed)
    });
}

#[test]
fn lost_default_route_is_a_problem_and_fails_only_the_endpoint_for_checks() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.namespace.tool(&["ip", "route", "replace", "default", "dev", "eth0"]).unwrap();
    let _agent = node.spawn(&["agent", "--metrics", "127.0.0.1:9323"]).unwrap();
    wait_until(LIMIT, "the agent", || {
        node.namespace.tool(&["curl", "-s", "http://127.0.0.1:9323/health"]).map_err(|it| it.to_string())
    });
    start(&lab);
    wait_until(LIMIT, "no problems", || node.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
    node.namespace.tool(&["ip", "route", "del", "default"]).unwrap();
    wait_until(LIMIT, "the route", || {
        let listed = problems(node);
        listed.contains("lost its default route").then_some(()).ok_or(listed)
    });
    let get = |path| {
        node.namespace.tool(&["curl", "-s", "-w", "%{http_code}", &format!("http://127.0.0.1:9323{path}")]).unwrap()
    };
    assert_eq!(get("/health"), "ready\n200");
    assert_eq!(get("/health/checks"), "node-network: the host has lost its default route\n503");
}

#[test]
fn route_whose_requests_fail_is_a_problem_until_they_succeed() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    start_site(node, 1, 500);
    let wait_for = |status: &str, is_listed: bool| {
        wait_until(LIMIT, status, || {
            let (response, listed) = (request(node), problems(node));
            (response == status && listed.starts_with("route web.test") == is_listed)
                .then_some(())
                .ok_or(response + &listed)
        });
    };
    wait_for("500", true);
    assert!(run(node, "route ls --format {{.Error}}").contains("status 500"));
    node.skep(&["exec", &swarm::container_of(node, "web"), "sh", "-c", "echo 200 >/status"]).ok();
    wait_for("200", false);
}

#[test]
fn full_file_system_of_a_volume_is_a_problem() {
    let lab = Lab::new(1).unwrap();
    let node = start(&lab);
    let mount = "src=data,dst=/data,volume-opt=type=tmpfs,volume-opt=device=tmpfs,volume-opt=o=size=1m";
    let fill = "dd if=/dev/zero of=/data/full; sleep 1000";
    node.skep(&["service", "create", "-q", "--init", "--name", "db", "--mount", mount, "busybox", "sh", "-c", fill])
        .ok();
    wait_until(LIMIT, "the disk", || {
        let listed = problems(node);
        (listed.starts_with("disk node1") && listed.contains("/data/_data is 100% full")).then_some(()).ok_or(listed)
    });
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::server::Server;

    use super::*;

    #[test]
    fn failing_route_ends_without_further_requests() {
        let lab = Lab::new(1).unwrap();
        let node = start(&lab);
        start_site(node, 1, 500);
        wait_until(LIMIT, "the route", || {
            let (response, listed) = (request(node), problems(node));
            listed.starts_with("route web.test").then_some(()).ok_or(response + &listed)
        });
        wait_until(LIMIT + LIMIT, "no problems", || node.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
    }

    #[test]
    fn reboot_runs_pre_stop_hooks_and_revives_no_old_out_of_memory_kill() {
        let lab = Lab::new(2).unwrap();
        let server = Server::boot(&lab, 2, &[]).unwrap();
        server.sh("/srv/skep system install").ok();
        swarm::init(&server.node);
        let stack = "services: {a: {image: busybox, command: sleep 1000, init: true, volumes: ['/srv:/host'], \
                     deploy: {resources: {limits: {memory: 64M}}}, pre_stop: [{command: touch /host/stopped}]}}";
        std::fs::write(server.path("/srv/stack.yaml"), stack).unwrap();
        server.sh("/srv/skep stack deploy --detach=false -c /srv/stack.yaml s").ok();
        server
            .sh("/srv/skep service exec s_a sh -c 'echo 1000 >/proc/self/oom_score_adj; exec tail /dev/zero'")
            .fails(137);
        server.reboot().unwrap();
        assert!(server.path("/srv/stopped").exists(), "{}", server.sh("journalctl -u skep -u skep-agent").stdout);
        wait_until(LIMIT, "the old task's end", || {
            let tasks = server.node.skep(&["service", "ps", "--no-trunc", "s_a"]).stdout;
            assert!(!tasks.contains("out of memory"), "{tasks}");
            (tasks.lines().count() == 3 && tasks.matches("Running").count() == 2).then_some(()).ok_or(tasks)
        });
    }

    #[test]
    fn killed_agents_replace_no_task_and_reboots_fail_no_request_to_the_other_nodes() {
        let lab = Lab::new(4).unwrap();
        let servers = [2, 3, 4].map(|number| Server::boot(&lab, number, &[]).unwrap());
        servers.iter().for_each(|server| drop(server.sh("/srv/skep system install").ok()));
        let first = &servers[0].node;
        swarm::init(first);
        servers[1..].iter().for_each(|server| drop(swarm::join(first, &server.node, "manager").ok()));
        run(first, "alert set disk --threshold 100");
        run(first, "swarm update --proxy on");
        run(first, "service create -q --name web --mode global -p 8080:80 --route web.test:80,tls=off nginx");
        let wait_for_health = || {
            wait_until(LIMIT, "no problems", || first.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
            swarm::wait_running(first, "web", 3);
        };
        let tasks = run(first, "service ps -q web");
        for server in &servers {
            server.sh("pid=$(systemctl show --value -p MainPID skep-agent); kill -9 $pid; sleep 3").ok();
            wait_for_health();
        }
        assert_eq!(run(first, "service ps -q web"), tasks);

        let through_proxy = |node: &Node| {
            let url = format!("http://{}/", node.address);
            let request = ["curl", "-sSf", "-m", "5", "-H", "Host: web.test", &url];
            lab.node(1).namespace.tool(&request).map(drop).map_err(|error| format!("{error:#}"))
        };
        for server in &servers {
            let others =
                Vec::from_iter(servers.iter().map(|it| it.node.clone()).filter(|it| it.name != server.node.name));
            let clients = vec![swarm::passer_by(&lab, 8080), Box::new(through_proxy)];
            let ((), failures) = swarm::under_load(&others, clients, || {
                server.reboot().unwrap();
                wait_for_health();
            });
            assert!(failures.is_empty(), "{}: {failures:#?}", server.node.name);
        }
    }
}

#[test]
fn published_port_that_a_host_process_has_is_a_problem_until_it_ends() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let node = lab.node(1);
    run(node, "alert set disk --threshold 100");
    let listener = lab.node(2).namespace.inside(|| Ok(TcpListener::bind("0.0.0.0:8080")?)).unwrap();
    run(node, "service create -q --name web -p 8080:80 nginx");
    wait_until(LIMIT, "the port", || {
        let listed = problems(node);
        listed.starts_with("port web: another process has port 8080 on node2").then_some(()).ok_or(listed)
    });
    drop(listener);
    wait_until(LIMIT, "no problems", || node.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
}

#[test]
fn backup_directory_on_the_own_disk_of_one_node_is_a_problem_until_a_share_is_mounted() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (node, worker) = (lab.node(1), lab.node(2));
    run(node, "alert set disk --threshold 100");
    Repository::directory(&lab).registered(node);
    let placement = "--constraint node.hostname==node2 --mount src=data,dst=/data";
    run(node, &format!("service create -q --init --name db {placement} busybox sleep 1000"));
    run(node, "service exec db touch /data/row");
    run(node, BACKUP);
    worker.stop_agent();
    worker.start_agent().unwrap();
    wait_until(LIMIT, "the directory", || {
        let listed = problems(node);
        (listed.starts_with("backup-check offsite") && listed.contains("own disk of node2")).then_some(()).ok_or(listed)
    });
    let [directory, old] = ["repository", "old"].map(|name| lab.directory().join(name));
    std::fs::rename(&directory, &old).unwrap();
    memory_at(&directory).unwrap();
    tool(&["cp", "-aT", old.to_str().unwrap(), directory.to_str().unwrap()]).unwrap();
    run(node, BACKUP);
    wait_until(LIMIT, "no problems", || node.skep(&["status"]).success().map_err(|it| format!("{it:#}")));
}
