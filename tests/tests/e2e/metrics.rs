//! The agent's node and swarm telemetry: for Prometheus, for trace collectors and at the terminal.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use skep_tests::api::finish;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

const DASHBOARD: &str = include_str!("../../../vagrant/grafana-dashboard.json");

/// The metric names in a text, without their OpenMetrics suffixes.
fn metrics(text: &str) -> BTreeSet<String> {
    let names = text.match_indices("skep_").map(|(at, _)| {
        let rest = text[at..].chars();
        rest.take_while(|character| character.is_ascii_lowercase() || *character == '_').collect::<String>()
    });
    let suffixes = ["_bucket", "_sum", "_count", "_total", "_info"];
    let bare = |name: String| suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name).to_owned();
    names.map(bare).collect()
}

#[test]
fn agent_metrics_match_dashboard_and_top_shows_task_usage() {
    // Longer timeouts, so that the leader does not change: only the leader reports swarm metrics.
    let lab = Lab::new(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    let _agent = one.spawn(&["agent", "--metrics", "0.0.0.0:9323"]).unwrap();
    let fetch = |path: &str| one.get(one.at(9323), path).map_err(|error| format!("{error:#}"));
    wait_until(Duration::from_secs(60), "an agent without a swarm", || {
        let health = fetch("/health")?;
        let is_outside = health.status == 503 && health.text() == "this node is in no swarm\n";
        is_outside.then_some(()).ok_or(format!("{health:?}"))
    });
    swarm::form(&lab, 2);
    wait_until(Duration::from_secs(60), "a node that is ready", || {
        let health = fetch("/health")?;
        (health.status == 200).then_some(()).ok_or(health.text())
    });
    one.skep(&["service", "create", "-d", "--name", "web", "--mode", "global", "busybox", "sleep", "1000"]).ok();
    wait_running(one, "web", 2);
    let scraped = wait_until(Duration::from_secs(60), "what containers use", || {
        let page = fetch("/metrics")?.text();
        let is_measured = page.contains("skep_service_containers{node=\"node1\",service=\"web\"} 1\n");
        if is_measured && page.contains("skep_disk_used_bytes") { Ok(page) } else { Err(page) }
    });
    assert!(scraped.contains("skep_tasks{node=\"node1\",state=\"running\"} 2\n"), "{scraped}");
    assert_eq!(metrics(DASHBOARD), metrics(&scraped));

    let format = "{{.Name}} {{.Tasks}} {{.MemPerc}}";
    for (args, names) in [(["service", "top"], &["web 2 "][..]), (["node", "top"], &["node1 1 ", "node2 1 "])] {
        wait_until(Duration::from_secs(60), "both nodes to tell what tasks use", || {
            let output = one.skep(&[&args[..], &["--no-stream", "--format", format]].concat()).ok();
            let has_usage = |(line, name): (&str, &&str)| line.starts_with(*name) && line.ends_with('%');
            let is_whole = output.lines().count() == names.len() && output.lines().zip(names).all(has_usage);
            is_whole.then_some(()).ok_or(output)
        });
    }
    one.skep(&["service", "top", "--no-stream", "nobody"]).fails_saying(1, &["nobody"]);

    // One of two managers is not a quorum, so there is no leader.
    two.kill_agent();
    wait_until(Duration::from_secs(120), "a node without a leader", || {
        let health = fetch("/health")?;
        let is_lost = health.status == 503 && health.text() == "the managers have no leader\n";
        is_lost.then_some(()).ok_or(health.text())
    });
}

/// The trace collector's port.
const COLLECTOR: u16 = 4318;

/// Runs a trace collector on a node; the receiver gets each raw request, with its content readable.
fn collector(node: &Node) -> Receiver<String> {
    let address = node.at(COLLECTOR);
    let listener = node.namespace.inside(move || Ok(TcpListener::bind(address)?)).unwrap();
    let (sender, requests) = channel();
    thread::spawn(move || {
        let received = listener.incoming().map_while(Result::ok).filter_map(|stream| take(&stream).ok());
        received.map(|request| sender.send(request)).find(Result::is_err)
    });
    requests
}

fn take(mut stream: &TcpStream) -> std::io::Result<String> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    let lower = head.to_ascii_lowercase();
    let length = lower.split("content-length: ").nth(1).and_then(|rest| rest.lines().next()?.parse().ok());
    let mut body = vec![0; length.unwrap_or_default()];
    reader.read_exact(&mut body)?;
    stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")?;
    Ok(head + &String::from_utf8_lossy(&body))
}

#[test]
fn service_start_spans_are_exported_to_otlp_collector() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let endpoint = format!("http://{}", node.at(COLLECTOR));
    let with_tracing = |args: &[&str]| {
        let mut command = node.command(args);
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint).env("OTEL_EXPORTER_OTLP_HEADERS", "x-key=a-word");
        command.env("OTEL_SERVICE_NAME", "farm").env("OTEL_BSP_SCHEDULE_DELAY", "100");
        // Simulate a host that has no CA certificates.
        command.env("SSL_CERT_FILE", "/dev/null");
        command
    };
    let requests = collector(node);
    // The agent inherits the environment of the command that starts it.
    finish(&mut with_tracing(&["swarm", "init", "--advertise-addr", &node.address.to_string()])).ok();
    node.skep(&["service", "create", "-d", "--name", "web", "busybox", "sleep", "1000"]).ok();
    wait_running(node, "web", 1);
    let task = node.skep(&["service", "ps", "-q", "--no-trunc", "web"]).ok();
    assert_eq!(node.skep(&["service", "ps", "-q", "-f", "node=self", "web"]).ok(), task);
    let mut exported = String::new();
    wait_until(Duration::from_secs(60), "the traces", || {
        exported.extend(requests.try_iter());
        let steps = ["/skep.v1.Control/CreateService", "networks", "pull", "prepare", "start", &task];
        steps.iter().all(|step| exported.contains(step)).then_some(()).ok_or_else(|| exported.clone())
    });
    for expected in ["POST /v1/traces ", "x-key: a-word", "farm"] {
        assert!(exported.contains(expected), "{expected}: {exported}");
    }
}
