//! `skep status`: its output, filters and exit codes, and the metrics and Prometheus rules for the same list.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use skep_tests::program::{self, Running};
use skep_tests::ssh::Remote;
use skep_tests::{Finished, Lab, Node, skep, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(90);
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn run(node: &Node, line: &str) -> Finished {
    node.skep(&Vec::from_iter(line.split_whitespace()))
}

/// Waits until the list is exactly this, as "KIND OBJECT".
#[track_caller]
fn wait_problems(node: &Node, expected: &[&str]) {
    wait_until(LIMIT, &format!("the problems {expected:?}"), || {
        let status = node.skep(&["status", "--format", "{{.Kind}} {{.Object}}"]);
        let is_expected =
            status.stdout.lines().eq(expected.iter().copied()) && status.code == i32::from(!expected.is_empty());
        is_expected.then_some(()).ok_or_else(|| run(node, "status").to_string())
    });
}

fn scrape(node: &Node) -> String {
    wait_until(LIMIT, "the metrics", || node.get(node.at(9323), "/metrics").map_err(|error| error.to_string())).text()
}

fn start_manager(node: &Node) -> Running {
    let agent = node.spawn(&["agent", "--metrics", "0.0.0.0:9323"]).unwrap();
    scrape(node);
    swarm::init(node);
    ignore_the_hosts_disk(node);
    agent
}

fn ignore_the_hosts_disk(node: &Node) {
    run(node, "alert set disk --threshold 100").ok();
}

fn deploy_job(lab: &Lab, program: &str) -> Finished {
    let file = lab.directory().join("shop.yaml");
    let job = format!(
        "{{image: busybox, command: ['{program}'], deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}}}"
    );
    fs::write(&file, format!("services:\n  migrate: {job}\n")).unwrap();
    run(lab.node(1), &format!("stack deploy --detach=false -c {} shop", file.display()))
}

#[test]
fn status_lists_failed_job_and_wrong_route_port_until_corrected() {
    let lab = Lab::new(2).unwrap();
    let (node, remote) = (lab.node(1), Remote::start(&lab, 1).unwrap());
    let _agent = start_manager(node);
    wait_problems(node, &[]);
    assert_eq!(run(node, "status").ok(), "No problems.");

    run(node, "swarm update --proxy on").ok();
    run(node, "service create -d --name web --route web.internal:81 --stop-grace-period 0s busybox httpd -f").ok();
    deploy_job(&lab, "false").fails(1);
    wait_problems(node, &["job-failed shop_migrate", "route web.internal"]);
    let table = remote.skep(lab.node(2), &["status"]);
    for expected in ["SINCE", "non-zero exit (1)", "refused on port 81", "what has failed in release 1"] {
        assert!(table.code == 1 && table.stdout.contains(expected), "{expected}: {table}");
    }
    let job: Value =
        serde_json::from_str(&run(node, "status --stack shop --kind job-failed --format json").stdout).unwrap();
    assert_eq!(job["ServiceID"], run(node, "service inspect -f {{.ID}} shop_migrate").ok());
    assert_eq!(run(node, "status --kind release-failed --format {{.Object}}").stdout.trim(), "shop");
    assert_eq!(run(node, "status --stack shop --kind route").ok(), "No matching problems.");
    assert_eq!(run(node, "status -q --node node1").ok(), "");
    run(node, "status --stack shpo").fails_saying(2, &["no such stack: shpo"]);
    run(node, "status --node nobody").fails_saying(2, &["nobody"]);
    run(node, "status --kind jobs").fails_saying(125, &["job-failed"]);
    let metrics = scrape(node);
    for line in [
        r#"skep_problem{node="node1",kind="release-failed",object="shop",id="shop",stack="shop",silenced="false"} 1"#,
        r#"skep_service_state{node="node1",service="shop_migrate",state="failed"} 1"#,
        r#"skep_service_tasks_desired{node="node1",service="shop_migrate"} 0"#,
        r#"skep_certificate_expiry_timestamp_seconds{node="node1",type="node",name="node1"}"#,
        r#"skep_certificate_expiry_timestamp_seconds{node="node1",type="route",name="web.internal"}"#,
        r#"skep_disk_available_bytes{node="node1",host="node1","#,
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }

    run(node, "service update -d --route-add web.internal:80 web").ok();
    deploy_job(&lab, "true").ok();
    wait_problems(node, &[]);
    assert!(!scrape(node).contains("skep_problem{"));
}

fn create_server(node: &Node, name: &str, flags: &str) {
    run(node, &format!("service create -d --name {name} --stop-grace-period 0s {flags} busybox httpd -f")).ok();
}

#[test]
fn status_reports_service_down_when_tasks_are_paused_completed_or_drained() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _agent = start_manager(node);
    run(node, "swarm update --proxy on").ok();
    create_server(node, "auth", "--replicas 0");
    create_server(node, "web", "--route host=web.internal,target=80,forward-auth=http://auth:80/");
    create_server(node, "global", "--mode global");
    for flags in ["--name once", "--name published -p 8080:80", "--name routed --route routed.internal:80"] {
        run(node, &format!("service create -d {flags} --restart-condition on-failure busybox true")).ok();
    }
    // A backup pauses a container in the same way.
    create_server(node, "store", "--mount type=volume,src=data,dst=/data --route store.internal:80");
    swarm::wait_running(node, "store", 1);
    node.skep(&["pause", &swarm::container_of(node, "store")]).ok();
    swarm::wait_running(node, "global", 1);
    let container = swarm::container_of(node, "global");
    node.skep(&["pause", &container]).ok();
    wait_problems(
        node,
        &["service-down global", "service-down published", "service-down routed", "route web.internal"],
    );

    node.skep(&["unpause", &container]).ok();
    run(node, "service rm once published routed store").ok();
    run(node, "service scale -d web=0").ok();
    wait_problems(node, &[]);
    run(node, "node update --availability drain node1").ok();
    wait_problems(node, &["service-down global"]);
}

#[test]
fn status_reports_a_cron_job_as_failed_if_each_run_is_replaced_before_it_finishes() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _agent = start_manager(node);
    create_server(node, "report", "--mode cron --schedule @yearly --overlap replace");
    let mut previous = String::new();
    for _ in 0..4 {
        wait_problems(node, &[]);
        run(node, "service update -d --force report").ok();
        previous = wait_until(LIMIT, "the next run", || {
            let ids = run(node, "ps -q").ok();
            if ids.lines().count() == 1 && ids != previous { Ok(ids) } else { Err(ids) }
        });
    }
    wait_problems(node, &["job-failed report"]);
    run(node, "service update -d --force --args true report").ok();
    wait_problems(node, &[]);
}

#[test]
fn status_reports_cron_run_stopped_by_drain_as_missed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _agent = start_manager(node);
    create_server(node, "report", "--mode cron --schedule @yearly");
    run(node, "service update -d --force report").ok();
    wait_until(LIMIT, "the run", || (!run(node, "ps -q").ok().is_empty()).then_some(()).ok_or(String::new()));
    run(node, "node update --availability drain node1").ok();
    wait_problems(node, &["job-missed report"]);
    run(node, "node update --availability active node1").ok();
    run(node, "service update -d --force --args true report").ok();
    wait_problems(node, &[]);
}

#[test]
fn status_reports_cron_job_as_failed_when_runs_pile_up() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _agent = start_manager(node);
    create_server(node, "report", "--mode cron --schedule @yearly --overlap allow");
    for count in 1..=4 {
        wait_problems(node, &[]);
        run(node, "service update -d --force report").ok();
        wait_until(LIMIT, "the next run", || {
            let ids = run(node, "ps -q").ok();
            (ids.lines().count() == count).then_some(()).ok_or(ids)
        });
    }
    wait_problems(node, &["job-failed report"]);
    run(node, "service update -d --force --args true report").ok();
    wait_problems(node, &[]);
}

#[test]
fn status_node_filter_lists_down_services_under_the_node_that_failed_last() {
    let lab = Lab::new(3).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    for (name, mode) in [("global", "--mode global"), ("pair", "--replicas 2 --replicas-max-per-node 1")] {
        create_server(node, name, &format!("{mode} --constraint node.role==worker"));
        swarm::wait_running(node, name, 2);
    }
    for number in [2, 3] {
        lab.node(number).kill_agent();
        swarm::wait_status(node, &format!("node{number}"), "Down");
    }
    wait_until(LIMIT, "the services of node3", || {
        let status = run(node, "status --node node3 --kind service-down --format {{.Object}}");
        status.stdout.lines().eq(["global", "pair"]).then_some(()).ok_or(status.to_string())
    });
}

#[test]
fn status_fails_on_node_that_cannot_check_the_swarm() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    run(one, "status").fails_saying(2, &["not a swarm manager"]);
    swarm::form(&lab, 1);
    ignore_the_hosts_disk(one);
    run(two, "status").fails_saying(2, &["not a swarm manager"]);
    run(one, "node promote node2").ok();
    wait_problems(two, &[]);
    wait_until(LIMIT, "two voters", || {
        let roles = run(one, "node ls --format {{.ManagerStatus}}").stdout;
        roles.contains("Reachable").then_some(()).ok_or(roles)
    });
    two.kill_agent();
    run(two, "status").fails_saying(2, &["not running"]);
    let status = run(one, "status --stack shop --format {{.Kind}}");
    assert_eq!((status.code, status.stdout.trim()), (1, "quorum"), "{status}");
    two.start_agent().unwrap();
    wait_problems(one, &[]);
}

#[test]
fn commands_and_flags_in_status_remedies_exist() {
    let files = fs::read_dir(format!("{REPOSITORY}/cluster/manager/src/status/problems"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let source: String = files.filter(|path| path.is_file()).map(|path| fs::read_to_string(path).unwrap()).collect();
    let commands: Vec<&str> = source.split("`skep ").skip(1).filter_map(|rest| rest.split('`').next()).collect();
    assert!(commands.len() > 30, "{commands:?}");
    for command in commands {
        let tokens = || command.split_whitespace().filter(|token| *token != "\\");
        let path: Vec<&str> = tokens().take_while(|token| token.starts_with(char::is_lowercase)).collect();
        let help = program::run(Command::new(skep::binary().unwrap()).args(&path).arg("--help")).unwrap().ok();
        assert!(help.contains(&format!("skep {}", path.join(" "))), "{command}");
        for flag in tokens().filter(|token| token.starts_with("--")).filter_map(|token| token.split('=').next()) {
            assert!(help.split([' ', '[']).any(|token| token == flag), "{command}: {flag}");
        }
    }
}

mod extended {
    use super::*;

    #[test]
    fn prometheus_rules_fire_on_real_series_and_across_leader_election() {
        let lab = Lab::new(1).unwrap();
        let _agent = start_manager(lab.node(1));
        deploy_job(&lab, "false").fails(1);
        let metrics = scrape(lab.node(1));
        let series =
            |needle: &str| metrics.lines().find(|line| line.contains(needle)).unwrap().rsplit_once(' ').unwrap().0;
        let (problem, leader, incomplete) =
            (series("release-failed"), series("skep_raft_leader{"), series("skep_status_incomplete{"));
        let firing = |minute: f64, name: &str| {
            let samples = if name.is_empty() {
                String::new()
            } else {
                format!("{{labels: '{{alertname=\"{name}\"}}', value: 1}}")
            };
            let query = r#"count by (alertname) (ALERTS{alertstate="firing"})"#;
            format!("{{expr: '{query}', eval_time: {}s, exp_samples: [{samples}]}}", minute * 60.0)
        };
        let expected = [
            (0.5, ""),
            (2.0, "SkepProblem"),
            (2.5, "SkepProblem"),
            (3.0, "SkepProblem"),
            (8.0, ""),
            (13.0, "SkepNoLeader"),
            (20.0, "SkepStatusIncomplete"),
        ];
        let expected = expected.map(|(minute, name)| firing(minute, name)).join(", ");
        let (rules, successor) =
            (format!("{REPOSITORY}/docs/reference/prometheus-rules.yml"), problem.replace("node1", "node2"));
        let test = format!(
            "rule_files: [{rules}]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {{series: '{problem}', values: '_ _ 1 1 1 stale'}}
  - {{series: '{successor}', values: '_ _ _ _ _ _ 1 1 1 stale'}}
  - {{series: '{leader}', values: '1+0x19 0+0x9 1+0x20'}}
  - {{series: '{incomplete}', values: '1+0x50'}}
  promql_expr_test: [{expected}]
"
        );
        let file = lab.directory().join("rules-test.yml");
        fs::write(&file, test).unwrap();
        program::run(Command::new("promtool").args(["check", "rules", "--lint-fatal", &rules])).unwrap().ok();
        program::run(Command::new("promtool").args(["test", "rules"]).arg(file)).unwrap().ok();
    }
}
