//! Causes each kind of problem in `problems.toml`, and sees it open and end in `skep status`, the dashboard, the metric and a webhook.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use skep_tests::pebble::Pebble;
use skep_tests::program::{self, Followed};
use skep_tests::receiver::{Receiver, Reply};
use skep_tests::{Lab, Node, swarm, wait_until};
use toml::Value;

use crate::recovery::SmallDisk;

const LIMIT: Duration = Duration::from_secs(200);
const TESTS: &str = env!("CARGO_MANIFEST_DIR");
const METRICS_PORT: u16 = 9323;
const DASHBOARD_PORT: u16 = 9324;
/// How the receiver first responds in a group's first steps.
const FAILURES: [Reply; 3] = [Reply::RetryAfter(1), Reply::Status(500), Reply::Hang];

fn table() -> toml::Table {
    toml::from_str(&fs::read_to_string(format!("{TESTS}/tests/e2e/problems.toml")).unwrap()).unwrap()
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap()
}

/// A shell function that runs `command` with further arguments.
fn shell_function(name: &str, command: &Command) -> String {
    let variables =
        command.get_envs().filter_map(|(key, value)| Some(format!("'{}={}' ", key.display(), value?.display())));
    let argv = [command.get_program()].into_iter().chain(command.get_args()).map(|arg| format!("'{}' ", arg.display()));
    format!("{name}() {{ env -i PATH=\"$PATH\" {}\"$@\"; }}\n", variables.chain(argv).collect::<String>())
}

/// A swarm whose problems are alerted without delay.
struct Observed<'a> {
    lab: &'a Lab,
    receiver: Receiver,
    /// What precedes every script.
    prelude: String,
    _dashboard: Followed,
    dashboard_url: String,
}

impl<'a> Observed<'a> {
    fn start(lab: &'a Lab, managers: usize) -> Self {
        let mut prelude = format!("{}\nSWITCH={}\n", table()["prelude"].as_str().unwrap(), lab.gateway());
        for (number, node) in (1..).zip(&lab.nodes) {
            prelude += &shell_function(&node.name, &node.command(&[]));
            prelude += &shell_function(&format!("on{number}"), &node.namespace.command());
            prelude += &format!("ROOT{number}='{}' RUN{number}='{}'\n", node.root.display(), node.run_root.display());
            run_script(lab, &prelude, &format!("start_agent {} --metrics {}", node.name, node.at(METRICS_PORT)));
            wait_until(LIMIT, "the agent", || scrape(node).ok_or_else(String::new));
        }
        swarm::form(lab, managers);
        run_script(lab, &prelude, "alert_at_once");
        let (node, receiver) = (lab.node(1), Receiver::start(lab).unwrap());
        receiver.create_target(node, "ops", &[]).unwrap();
        prelude += &format!("RECEIVER={}\n", receiver.url(""));
        let listen = format!("tcp://127.0.0.1:{DASHBOARD_PORT}");
        let mut dashboard = Followed::start(&mut node.command(&["dashboard", "--listen", &listen])).unwrap();
        let dashboard_url = dashboard.until("/?token=").pop().unwrap().trim().replace("?token=", "status?token=");
        Self { lab, receiver, prelude, _dashboard: dashboard, dashboard_url }
    }

    fn run(&self, script: &str) {
        run_script(self.lab, &self.prelude, script);
    }

    /// Waits until every view agrees on whether the row's problem is open. A view that does not answer agrees with neither.
    fn wait_for(&self, row: &Value, is_open: bool) {
        let (node, problem, cause) = (self.lab.node(1), text(row, "problem"), text(row, "says"));
        let (kind, object) = problem.split_once(' ').unwrap();
        let state = if is_open { "opened" } else { "resolved" };
        wait_until(LIMIT, &format!("{problem} to be {state}"), || {
            let alerts = self.receiver.alerts("/ops");
            let last_alert = alerts.iter().rev().find_map(|alert| alert.strip_suffix(problem));
            let status = node.skep(&["status", "--format", "{{.Kind}} {{.Object}}: {{.Cause}}"]);
            let line = status.stdout.lines().find(|line| line.starts_with(&format!("{problem}: ")));
            let is_expected = match line {
                Some(line) => is_open && status.code == 1 && line.contains(cause),
                None => !is_open && status.code == i32::from(!status.stdout.trim().is_empty()),
            };
            if !is_expected || last_alert.map(str::trim) != Some(state) {
                std::thread::sleep(Duration::from_millis(400));
                return Err(format!("{status}\nalerts: {alerts:?}"));
            }
            let page = node.namespace.tool(&["curl", "-sk", &self.dashboard_url]).unwrap();
            let json: serde_json::Value = serde_json::from_str(&page).unwrap();
            let listed = json["problems"].as_array().ok_or(page.clone())?;
            if listed.iter().any(|it| it["kind"] == kind && it["object"] == object) != is_open {
                return Err(page);
            }
            let metrics: String = self.lab.nodes.iter().filter_map(scrape).collect();
            let included = row.get("includes").and_then(Value::as_str).unwrap_or(kind);
            let (kind, object) = included.split_once(' ').unwrap_or((included, object));
            let labels = format!("kind=\"{kind}\",object=\"{object}\"");
            let has_series = metrics.lines().any(|line| line.starts_with("skep_problem{") && line.contains(&labels));
            (metrics.contains("skep_status_incomplete{") && has_series == is_open).then_some(()).ok_or(metrics)
        });
        eprintln!("{state} {problem}");
    }

    /// Runs a group's steps. The rows of one step are caused together, and repaired together.
    fn check(&self, group: &str) {
        let table = table();
        let group = &table["group"][group];
        self.run(text(group, "setup"));
        let mut failures = FAILURES.iter();
        for rows in group["row"].as_array().unwrap().chunk_by(|a, b| a["step"] == b["step"]) {
            let failure = failures.next().inspect(|reply| self.receiver.set_reply("/ops", **reply));
            rows.iter().for_each(|row| self.run(text(row, "cause")));
            if let Some(reply) = failure {
                wait_until(LIMIT, "a refused message", || {
                    self.receiver.requests("/ops").into_iter().find(|it| it.reply == *reply).ok_or_else(String::new)
                });
                self.receiver.set_reply("/ops", Reply::Status(200));
                // A successful test ends the pause before a retry.
                self.run("node1 alert test ops");
            }
            rows.iter().for_each(|row| self.wait_for(row, true));
            rows.iter().for_each(|row| self.follow_remedy(row));
            rows.iter().for_each(|row| self.wait_for(row, false));
        }
        self.wait_until_healthy();
    }

    /// Does the user's part of the printed remedy, and then runs each command that it says to run.
    fn follow_remedy(&self, row: &Value) {
        let listed = self.lab.node(1).skep(&["status", "--format", "{{.Kind}} {{.Object}}: {{.Remedy}}"]).stdout;
        let prefix = format!("{}: ", text(row, "problem"));
        let remedy = listed.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default();
        eprintln!("{prefix}{remedy}");
        assert!(row.get("repair").is_some() || remedy.contains("run `skep "), "{listed}");
        row.get("repair").and_then(Value::as_str).into_iter().for_each(|script| self.run(script));
        for (command, rest) in remedy.split("run `skep ").skip(1).filter_map(|part| part.split_once('`')) {
            let node = self.lab.nodes.iter().find(|node| rest.starts_with(&format!(" on {}", node.name)));
            let (node, words) = (node.unwrap_or(self.lab.node(1)), Vec::from_iter(command.split(' ')));
            wait_until(LIMIT, command, || node.skep(&words).success().map_err(|it| format!("{it:#}")));
        }
    }

    fn wait_until_healthy(&self) {
        wait_until(LIMIT, "no problems", || {
            self.lab.node(1).skep(&["status"]).success().map_err(|it| format!("{it:#}"))
        });
    }
}

fn run_script(lab: &Lab, prelude: &str, script: &str) {
    fs::write(lab.directory().join("prelude.sh"), prelude).unwrap();
    let mut shell = Command::new("sh");
    program::run(shell.args(["-ec", &format!(". ./prelude.sh\n{script}")]).current_dir(lab.directory())).unwrap().ok();
}

fn scrape(node: &Node) -> Option<String> {
    node.get(node.at(METRICS_PORT), "/metrics").ok().map(|response| response.text())
}

#[test]
fn every_kind_listed_by_alert_kinds_has_a_test_case_in_problems_toml() {
    let (lab, table) = (Lab::without_images(1).unwrap(), table());
    swarm::init(lab.node(1));
    let mut covered = BTreeSet::new();
    for (name, group) in table["group"].as_table().unwrap() {
        assert!(include_str!("problems.rs").contains(&format!(".check(\"{name}\")")), "no test runs the group {name}");
        for row in group["row"].as_array().unwrap() {
            covered.extend(text(row, "problem").split(' ').next());
            covered.extend(row.get("includes").and_then(Value::as_str).and_then(|it| it.split(' ').next()));
        }
    }
    for (kind, path) in table["unit_tested"].as_table().unwrap() {
        let source = fs::read_to_string(format!("{TESTS}/../{}", path.as_str().unwrap())).unwrap();
        assert!(source.contains(&format!("\"{kind} ")) && covered.insert(kind.as_str()), "{kind}");
    }
    assert_eq!(covered, BTreeSet::from_iter(lab.node(1).skep(&["alert", "kinds", "-q"]).ok().lines()));
}

#[test]
fn service_problems_are_reported_and_resolved() {
    let lab = Lab::new(1).unwrap();
    Observed::start(&lab, 1).check("services");
}

#[test]
fn rolling_update_and_node_drains_send_no_alert_even_without_delays() {
    let lab = Lab::new(2).unwrap().patient();
    let observed = Observed::start(&lab, 1);
    observed.run(table()["maintenance"].as_str().unwrap());
    observed.wait_until_healthy();
    // Any earlier alert would arrive before this one.
    observed.run("job last busybox false");
    observed.receiver.wait_for_alert("/ops", "opened job-failed last");
    assert_eq!(observed.receiver.alerts("/ops"), ["opened job-failed last"]);
}

mod extended {
    use super::*;

    #[test]
    fn node_problems_are_reported_and_resolved() {
        let lab = Lab::new(2).unwrap();
        let _disk = SmallDisk::under(lab.node(2));
        Observed::start(&lab, 1).check("nodes");
    }

    #[test]
    fn manager_problems_are_reported_and_resolved() {
        let lab = Lab::without_images(3).unwrap();
        Observed::start(&lab, 3).check("managers");
    }

    #[test]
    fn certificate_problems_are_reported_and_resolved() {
        let lab = Lab::new(2).unwrap();
        let pebble = Pebble::start(&lab, Duration::from_hours(90 * 24)).unwrap();
        let observed = Observed::start(&lab, 1);
        observed.run(&format!("node1 swarm update --proxy on {}", pebble.flags));
        observed.check("certificates");
    }

    #[test]
    fn backup_and_schedule_problems_are_reported_and_resolved() {
        let lab = Lab::new(1).unwrap();
        Observed::start(&lab, 1).check("backups");
    }
}
