//! The output of a service, from all nodes, whoever leads.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, wait_until};

#[test]
fn logs_are_followed_beyond_a_leader_and_tell_what_is_missing() {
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
    // None is missing, and none comes twice.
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
        let there = listed.lines().filter(|line| line.ends_with("Reachable") || line.ends_with("Leader")).count();
        (there == 3).then_some(()).ok_or(listed)
    });
    three.partition().unwrap();
    wait_until(Duration::from_secs(60), "the missing node to be told", || {
        let said = two.skep(&["service", "logs", "count"]);
        let told = said.code == 1 && said.stderr.contains("incomplete log stream: node node3 ");
        told.then_some(()).ok_or(said.to_string())
    });
    three.heal().unwrap();
}

#[test]
fn a_reader_that_is_slow_holds_up_nobody() {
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
        // It has filled whatever lies between the container and the one who does not read.
        let (mut read, mut same) = (String::new(), 0);
        wait_until(Duration::from_secs(60), "a reader that is stuck", || {
            let now = std::fs::read_to_string(format!("/proc/{}/io", reader.id())).unwrap();
            let has_said = !now.contains("\nwchar: 0\n");
            same = if now == read && has_said { same + 1 } else { 0 };
            read = now;
            (same == 10).then_some(()).ok_or(read.clone())
        });
    }
    wait_until(Duration::from_secs(20), "what another service has said", || {
        let said = one.skep(&["service", "logs", "--raw", "chat"]);
        (said.stdout.trim() == "hello").then_some(()).ok_or(said.to_string())
    });
    let said = one.skep(&["service", "logs", "--raw", "--details", "chat"]).ok();
    assert_eq!(said, "com.docker.swarm.service.name=chat hello");
    for (until, expected) in [("0s", "hello"), ("1h", "")] {
        assert_eq!(one.skep(&["service", "logs", "--raw", "--until", until, "chat"]).ok(), expected);
    }
    for reader in &mut slow {
        reader.kill().unwrap();
        reader.wait().unwrap();
    }
}

#[test]
fn a_long_line_is_one_line() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let script = "head -c 40000 /dev/zero | tr '\\0' x; echo; echo short; exec sleep 1000";
    node.skep(&["service", "create", "-d", "--name", "long", "busybox", "sh", "-c", script]).ok();
    let said = wait_until(Duration::from_secs(30), "the last line", || {
        let said = node.skep(&["service", "logs", "--raw", "long"]).stdout;
        if said.contains("short") { Ok(said) } else { Err(format!("{} bytes", said.len())) }
    });
    assert_eq!(said.lines().map(str::len).collect::<Vec<_>>(), [40_000, 5]);
}
