//! Alerts from a real swarm to a webhook in the lab.

use std::time::Duration;

use skep_tests::receiver::{Receiver, Reply};
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(120);
const FAILING_JOB: &str =
    "service create -d --name migrate --mode replicated-job --restart-condition none busybox false";

#[track_caller]
fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&Vec::from_iter(line.split(' ')))
}

fn start(managers: u8) -> (Lab, Receiver) {
    let lab = Lab::new(managers).unwrap();
    swarm::form(&lab, managers.into());
    skep(lab.node(1), "alert settings --group-interval 1s --resolve-after 1s --swarm-name lab").ok();
    let receiver = Receiver::start(&lab).unwrap();
    (lab, receiver)
}

fn write_file(lab: &Lab, text: &str) -> String {
    let path = lab.directory().join("url");
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn target_states(node: &Node) -> String {
    skep(node, "alert target ls --format {{.Name}}={{.State}}").ok().replace('\n', " ")
}

#[track_caller]
fn wait_for_output(node: &Node, line: &str, fragments: &[&str]) {
    wait_until(LIMIT, line, || {
        let output = skep(node, line);
        fragments.iter().all(|fragment| output.stdout.contains(fragment)).then_some(()).ok_or(output.to_string())
    });
}

/// Each heartbeat proves a pass of the alert loop.
#[track_caller]
fn wait_for_heartbeats(receiver: &Receiver, path: &str, count: usize) {
    let before = receiver.requests(path).len();
    wait_until(LIMIT, "heartbeats", || {
        (receiver.requests(path).len() >= before + count).then_some(()).ok_or(String::new())
    });
}

#[test]
fn failed_job_alert_is_sent_once_per_webhook_format_despite_receiver_errors() {
    let (lab, receiver) = start(1);
    let node = lab.node(1);
    for format in ["json", "slack", "discord", "ntfy"] {
        receiver.create_target(node, format, &["--format", format]).unwrap();
    }
    assert_eq!(target_states(node), "discord=untested json=untested ntfy=untested slack=untested");
    skep(node, "alert test json slack discord ntfy").ok();
    assert_eq!(target_states(node), "discord=ok json=ok ntfy=ok slack=ok");
    assert_eq!(receiver.requests("/discord")[0].query, "wait=true");
    assert_eq!(receiver.requests("/ntfy")[0].headers["x-title"], "skep swarm lab: test message");

    let failures = [("/slack", Reply::RetryAfter(86_400)), ("/discord", Reply::Status(500)), ("/ntfy", Reply::Hang)];
    failures.iter().for_each(|(path, reply)| receiver.set_reply(path, *reply));
    skep(node, FAILING_JOB).ok();
    receiver.wait_for_alert("/json", "opened job-failed migrate");
    wait_for_output(node, "status", &["alert-target", "status 429", "status 500", "no response"]);
    assert_eq!(receiver.requests("/slack").len(), 2, "Retry-After is obeyed");
    failures.iter().for_each(|(path, _)| receiver.set_reply(path, Reply::Status(200)));
    skep(node, "alert test slack").ok();
    wait_for_output(node, "alert target ls --format {{.Name}}={{.State}}", &["discord=ok", "ntfy=ok"]);

    let wait_for_one = |text: &str| {
        for (path, _) in failures {
            wait_until(LIMIT, text, || {
                let requests = receiver.requests(path);
                let count =
                    requests.iter().filter(|it| it.reply == Reply::Status(200) && it.body.contains(text)).count();
                (count == 1).then_some(()).ok_or(format!("{requests:#?}"))
            });
        }
    };
    wait_for_one("OPENED job-failed migrate");
    skep(node, "service rm migrate").ok();
    wait_for_one("RESOLVED job-failed migrate");
    wait_for_one("OPENED job-failed migrate");
    receiver.wait_for_alert("/json", "resolved job-failed migrate");
    assert!(!skep(node, "status").stdout.contains("alert-target"));
}

#[test]
fn service_not_named_in_node_down_alert_gets_separate_alert() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (node, receiver) = (lab.node(1), Receiver::start(&lab).unwrap());
    for line in ["settings --group-interval 1s", "set node-down --delay 1s", "set service-down --delay 2s"] {
        skep(node, &format!("alert {line}")).ok();
    }
    receiver.create_target(node, "ops", &[]).unwrap();
    receiver.create_target(node, "beat", &["--heartbeat", "1s"]).unwrap();
    let flags = "--mode global --constraint node.role==worker --stop-grace-period 0s";
    let create = |name: &str| skep(node, &format!("service create -d --name {name} {flags} busybox httpd -f")).ok();
    create("early");
    swarm::wait_running(node, "early", 1);
    lab.node(2).kill_agent();
    receiver.wait_for_alert("/ops", "opened node-down node2");
    wait_for_heartbeats(&receiver, "/beat", 2);
    create("late");
    receiver.wait_for_alert("/ops", "opened service-down late");
    let alerts = receiver.alerts("/ops");
    assert!(!alerts.iter().any(|alert| alert.ends_with("early")), "{alerts:?}");
}

#[test]
fn alerts_omit_health_check_output() {
    let (lab, receiver) = start(1);
    let node = lab.node(1);
    receiver.create_target(node, "ops", &[]).unwrap();
    skep(node, "alert set service-down --delay 1s").ok();
    let check = "--health-cmd $PASSWORD --health-interval 1s --health-retries 1";
    let flags = "-e PASSWORD=hunter2 --restart-condition none --stop-grace-period 0s";
    skep(node, &format!("service create -d --name db {flags} {check} busybox httpd -f")).ok();
    receiver.wait_for_alert("/ops", "opened service-down db");
    wait_for_output(node, "status", &["hunter2"]);
    let sent = format!("{:?}", receiver.requests("/ops"));
    assert!(sent.contains("unhealthy container") && !sent.contains("hunter2"), "{sent}");
}

#[test]
fn alert_url_stays_secret_follows_rotation_and_is_not_redirected() {
    let (lab, receiver) = start(1);
    let node = lab.node(1);
    receiver.create_target(node, "ops", &[]).unwrap();
    skep(node, "secret rm ops-url").fails_saying(1, &["alert target rm ops"]);
    let rotate = |url: &str| skep(node, &format!("secret update ops-url {}", write_file(&lab, url)));
    let mut shown = vec![rotate("hunter2").fails_saying(1, &["alert target ops", "not a URL"])];
    let url = receiver.url("/hunter2?key=hunter2").replace("://", "://user:hunter2@");
    shown.push(skep(node, &format!("alert target create x --url-secret {url}")).fails_saying(1, &["name of a secret"]));
    rotate(&format!("\u{feff}{url}\r\n")).ok();
    skep(node, "alert test ops").ok();
    assert_eq!(receiver.requests("/hunter2")[0].headers["authorization"], "Basic dXNlcjpodW50ZXIy");
    for (status, advice) in [(302, "redirects are not followed"), (307, "final URL"), (404, "check the URL")] {
        receiver.set_reply("/hunter2", Reply::Status(status));
        shown.push(skep(node, "alert test ops").fails_saying(1, &[advice]));
    }
    assert!(receiver.requests("/redirected").is_empty() && receiver.requests("/ops").is_empty());
    drop(receiver);
    shown.push(skep(node, "alert test ops").fails_saying(1, &["refused"]));
    skep(node, "alert target create beat --url-secret ops-url --heartbeat 1s").ok();
    wait_for_output(node, "status", &["alert test beat", "alert test ops"]);
    shown.extend([skep(node, "status").to_string(), skep(node, "alert target ls").ok(), node.diagnosis()]);
    assert!(!shown.concat().contains("hunter2"), "{shown:#?}");
    skep(node, "alert target rm ops beat").ok();
    skep(node, "secret rm ops-url").ok();
}

#[test]
fn alert_settings_are_stored_and_invalid_values_are_rejected() {
    let (lab, receiver) = start(1);
    let node = lab.node(1);
    receiver.create_target(node, "ops", &[]).unwrap();
    for (line, cause) in [
        ("target create ops --url-secret ops-url", "already exists"),
        ("target create x", "--url-secret"),
        ("target create x --url-secret none", "not found"),
        ("target create x --url-secret ops-url --format teams", "slack"),
        ("target create x --url-secret ops-url --heartbeat 0s", "from 1s"),
        ("target create x --url-secret ops-url --heartbeat 1m --format slack", "use --heartbeat without --format"),
        ("test none", "not found"),
        ("silence", "--all"),
        ("silence --stack=", "--all"),
        ("silence --kind disk --kind clock", "for each"),
        ("silence --kind typo", "job-failed"),
        ("silence --node typo", "not found"),
        ("silence --stack typo", "not found"),
        ("silence --all --for 0s", "from 1s"),
        ("unsilence none", "not found"),
        ("set disk", "--delay"),
        ("set disk --threshold 101", "100 percent"),
        ("set job-failed --threshold 1", "no threshold"),
        ("settings --group-interval 0s", "from 1s"),
    ] {
        skep(node, &format!("alert {line}")).fails_saying(1, &[cause]);
    }
    for (flags, expected) in [("--delay 1m", "1m0s,90"), ("--threshold 99", "1m0s,99"), ("--reset", "0s,90")] {
        skep(node, &format!("alert set disk {flags}")).ok();
        let kinds = skep(node, "alert kinds --format {{.Kind}},{{.Delay}},{{.Threshold}}").ok();
        assert!(kinds.contains(&format!("disk,{expected} percent")), "{kinds}");
    }
    let settings = skep(node, "alert settings --repeat-interval 0").ok();
    assert!(settings.contains("lab") && settings.contains("never"), "{settings}");
}

#[test]
fn alerts_survive_an_election_and_heartbeats_need_a_quorum() {
    let (lab, receiver) = start(3);
    let leader = swarm::wait_leader(&lab);
    let others = Vec::from_iter(lab.nodes.iter().filter(|node| node.name != leader.name));
    let node = others[0];
    receiver.create_target(node, "ops", &[]).unwrap();
    receiver.create_target(node, "beat", &["--heartbeat", "1s"]).unwrap();
    let job_alerts = || Vec::from_iter(receiver.alerts("/ops").into_iter().filter(|it| it.contains("job-failed")));
    let silence = skep(node, "alert silence --kind job-failed --for 1h").ok();
    assert_eq!(skep(node, "alert silences --format {{.ID}},{{.Matches}}").ok(), format!("{silence},kind=job-failed"));
    skep(node, FAILING_JOB).ok();
    wait_for_output(node, "status", &["job-failed"]);
    wait_for_heartbeats(&receiver, "/beat", 3);
    assert!(job_alerts().is_empty());
    skep(node, &format!("alert unsilence {silence}")).ok();
    receiver.wait_for_alert("/ops", "opened job-failed migrate");
    wait_for_heartbeats(&receiver, "/beat", 2);

    leader.kill_agent();
    wait_for_heartbeats(&receiver, "/beat", 4);
    skep(node, "service rm migrate").ok();
    receiver.wait_for_alert("/ops", "resolved job-failed migrate");
    assert_eq!(job_alerts(), ["opened job-failed migrate", "resolved job-failed migrate"]);

    let sender = receiver.requests("/beat").pop().unwrap().peer;
    others.iter().find(|node| node.address != sender).unwrap().kill_agent();
    wait_until(LIMIT, "the heartbeats to stop", || {
        let before = receiver.requests("/beat").len();
        std::thread::sleep(Duration::from_secs(3));
        (receiver.requests("/beat").len() == before).then_some(()).ok_or(String::new())
    });
    leader.start_agent().unwrap();
    wait_for_heartbeats(&receiver, "/beat", 1);
}

#[test]
fn restored_or_recovered_swarm_sends_no_alert_heartbeats() {
    let (lab, receiver) = start(1);
    let node = lab.node(1);
    receiver.create_target(node, "ops", &[]).unwrap();
    for name in ["beat", "resumed"] {
        receiver.create_target(node, name, &["--heartbeat", "1s"]).unwrap();
    }
    let file = lab.directory().join("snapshot").display().to_string();
    skep(node, &format!("swarm snapshot save {file}")).ok();
    let restore = format!("swarm snapshot restore --force --advertise-addr {} {file}", node.address);
    for (command, pauses_alerts) in [("swarm init --force-new-cluster", false), (&restore, true)] {
        skep(node, command).ok();
        assert_eq!(target_states(node).contains("ops=paused"), pauses_alerts);
        wait_for_output(node, "status", &["alert target resume beat"]);
        let before = receiver.requests("/beat").len();
        skep(node, "alert test beat").fails_saying(1, &["paused"]);
        skep(node, "alert target resume resumed").ok();
        wait_for_heartbeats(&receiver, "/resumed", 2);
        assert_eq!(receiver.requests("/beat").len(), before);
    }
}
