//! `service logs` from all nodes, across leader changes.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, wait_until};

#[test]
fn service_logs_follow_survives_leader_loss_and_missing_node_is_reported() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 3);
    let count = "i=0; while :; do i=$((i+1)); echo line $i; sleep 0.2; done";
    let create = ["service", "create", "-d", "--name", "count", "--constraint", "node.hostname==node3", "busybox"];
    two.skep(&[&create[..], &["sh", "-c", count]].concat()).ok();
    wait_running(two, "count", 1);
    let mut follow = two.command(&["service", "logs", "-f", "--raw", "count"]);
    let mut child = follow.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    for number in 1..=3 {
        assert_eq!(lines.next().unwrap(), format!("line {number}"));
    }
    one.kill_agent();
    // No line is lost or duplicated.
    for number in 4..=60 {
        assert_eq!(lines.next().unwrap(), format!("line {number}"));
    }
    one.start_agent().unwrap();
    // A task that starts later is followed, too.
    two.skep(&["service", "scale", "-d", "count=2"]).ok();
    assert!(lines.any(|line| line == "line 1"));
    child.kill().unwrap();
    child.wait().unwrap();

    wait_until(Duration::from_secs(60), "a majority without node3", || {
        let listed = two.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).ok();
        let reachable = listed.lines().filter(|line| line.ends_with("Reachable") || line.ends_with("Leader")).count();
        (reachable == 3).then_some(()).ok_or(listed)
    });
    three.partition().unwrap();
    wait_until(Duration::from_secs(60), "the missing node to be told", || {
        let output = two.skep(&["service", "logs", "count"]);
        let is_reported = output.code == 1 && output.stderr.contains("incomplete log stream: node node3 ");
        is_reported.then_some(()).ok_or(output.to_string())
    });
    three.heal().unwrap();
}

#[test]
fn slow_service_logs_reader_does_not_block_other_readers() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let flood = "i=0; while [ $i -lt 300 ]; do head -c 100000 /dev/zero | tr '\\0' x | fold -w 1000; i=$((i+1)); done";
    for (name, script) in [("flood", flood), ("chat", "echo hello")] {
        let create = ["service", "create", "-d", "--name", name, "--constraint", "node.hostname==node2"];
        let create = [&create[..], &["--log-opt", "labels=com.docker.swarm.service.name", "busybox"]].concat();
        one.skep(&[&create[..], &["sh", "-c", &format!("{script}; exec sleep 1000")]].concat()).ok();
        wait_running(one, name, 1);
    }
    let mut slow = [(); 2].map(|()| {
        let mut follow = one.command(&["service", "logs", "-f", "flood"]);
        follow.stdout(Stdio::piped()).spawn().unwrap()
    });
    for reader in &slow {
        // Wait until all buffers between the container and the stalled reader are full.
        let (mut read, mut unchanged_polls) = (String::new(), 0);
        wait_until(Duration::from_secs(60), "a reader that is stuck", || {
            let now = std::fs::read_to_string(format!("/proc/{}/io", reader.id())).unwrap();
            let has_written = !now.contains("\nwchar: 0\n");
            unchanged_polls = if now == read && has_written { unchanged_polls + 1 } else { 0 };
            read = now;
            (unchanged_polls == 10).then_some(()).ok_or(read.clone())
        });
    }
    wait_until(Duration::from_secs(20), "what another service has said", || {
        let output = one.skep(&["service", "logs", "--raw", "chat"]);
        (output.stdout.trim() == "hello").then_some(()).ok_or(output.to_string())
    });
    let output = one.skep(&["service", "logs", "--raw", "--details", "chat"]).ok();
    assert_eq!(output, "com.docker.swarm.service.name=chat hello");
    for (until, expected) in [("0s", "hello"), ("1h", "")] {
        assert_eq!(one.skep(&["service", "logs", "--raw", "--until", until, "chat"]).ok(), expected);
    }
    for reader in &mut slow {
        reader.kill().unwrap();
        reader.wait().unwrap();
    }
}

#[test]
fn service_logs_do_not_split_long_lines() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let script = "head -c 40000 /dev/zero | tr '\\0' x; echo; echo short; exec sleep 1000";
    node.skep(&["service", "create", "-d", "--name", "long", "busybox", "sh", "-c", script]).ok();
    let output = wait_until(Duration::from_secs(30), "the last line", || {
        let output = node.skep(&["service", "logs", "--raw", "long"]).stdout;
        if output.contains("short") { Ok(output) } else { Err(format!("{} bytes", output.len())) }
    });
    assert_eq!(output.lines().map(str::len).collect::<Vec<_>>(), [40_000, 5]);
}
