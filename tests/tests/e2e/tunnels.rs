//! Reaching task containers on any node from a manager.

use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::pty::Terminal;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

/// Waits until `ps` in the only container of `service` on `node` shows `program`, or no longer shows it.
#[track_caller]
fn wait_program(node: &Node, service: &str, program: &str, should_run: bool) {
    let container = swarm::container_of(node, service);
    wait_until(Duration::from_secs(20), &format!("{program} to run: {should_run}"), || {
        let listed = node.skep(&["exec", &container, "ps"]).ok();
        (listed.lines().any(|line| line.ends_with(program)) == should_run).then_some(()).ok_or(listed)
    });
}

#[test]
fn service_exec_reaches_tasks_on_other_nodes() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    // The first two nodes are managers: requests to the second are relayed through the first.
    swarm::form(&lab, 2);
    let create =
        ["service", "create", "-d", "--name", "box", "--constraint", "node.hostname==node3", "--replicas", "2"];
    one.skep(&[&create[..], &["-e", "COLOUR=blue", "busybox", "sleep", "1000"]].concat()).ok();
    wait_running(one, "box", 2);

    for manager in [one, two] {
        let message =
            manager.skep(&["service", "exec", "-e", "A=b", "-w", "/tmp", "box", "sh", "-c", "echo $COLOUR $A $PWD"]);
        assert_eq!(message.ok(), "blue b /tmp");
    }
    let ended = one.skep(&["service", "exec", "box.2", "sh", "-c", "echo oh >&2; exit 7"]);
    assert_eq!((ended.code, ended.stderr.trim()), (7, "oh"));
    let input: Vec<u8> = (0..4_u32 << 20).map(|number| (number % 251) as u8).collect();
    let mut counting = two.command(&["service", "exec", "-i", "box", "sh", "-c", "cat | tee /tmp/sum | wc -c"]);
    let mut child = counting.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), &input).unwrap();
    let counted = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&counted.stdout).trim(), input.len().to_string());

    for (args, code, message) in [
        (&["box", "nope"][..], 127, "nope"),
        (&["box", "/etc"], 126, "/etc"),
        (&["none", "true"], 1, "no such task or service: none"),
        (&["box.3", "true"], 1, "no task of box.3 is running"),
    ] {
        one.skep(&[&["service", "exec"], args].concat()).fails_saying(code, &[message]);
    }
    three.skep(&["service", "exec", "box", "true"]).fails_saying(1, &["not a swarm manager"]);

    // The terminal size is passed on to the remote node.
    let mut terminal = Terminal::start(&two.command(&["service", "exec", "-it", "box.1", "sh"]), 31, 97).unwrap();
    terminal.send("stty size\n").unwrap();
    terminal.expect("31 97").unwrap();
    terminal.resize(32, 98).unwrap();
    wait_until(Duration::from_secs(30), "the new size", || {
        terminal.send("stty size\n").unwrap();
        std::thread::sleep(Duration::from_millis(100));
        terminal.screen().contains("32 98").then_some(()).ok_or(terminal.screen())
    });
    terminal.send("exit 5\n").unwrap();
    assert_eq!(terminal.finish().unwrap(), 5);
    one.skep(&["service", "scale", "-d", "box=1"]).ok();
    wait_running(one, "box", 1);
    wait_until(Duration::from_secs(30), "one container", || {
        let remaining = swarm::containers(three);
        (remaining.len() == 1).then_some(()).ok_or(format!("{remaining:?}"))
    });

    // Signals are forwarded to the process, and killing the client also ends the process that it started.
    let trap = "trap 'exit 22' TERM; echo ready; while :; do sleep 0.1; done";
    let mut trapped = two.command(&["service", "exec", "box", "sh", "-c", trap]);
    let mut child = trapped.stdout(Stdio::piped()).spawn().unwrap();
    let mut first = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.take().unwrap()), &mut first).unwrap();
    assert_eq!(first, "ready\n");
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(22));
    let mut terminal =
        Terminal::start(&two.command(&["service", "exec", "-it", "box", "sleep", "777"]), 24, 80).unwrap();
    wait_program(three, "box", "sleep 777", true);
    kill(Pid::from_raw(terminal.leader()), Signal::SIGKILL).unwrap();
    terminal.finish().unwrap();
    wait_program(three, "box", "sleep 777", false);
    one.skep(&["service", "exec", "-d", "box", "sleep", "888"]).ok();
    wait_program(three, "box", "sleep 888", true);

    // The loss of the node is reported, also to a client with an open session.
    // The output is larger than all buffers, so the client has its session before `sleep` runs.
    let script = "head -c 30000000 /dev/zero; exec sleep $((998 + 1))";
    let sleeping = one.spawn(&["service", "exec", "box", "sh", "-c", script]).unwrap();
    wait_program(three, "box", "sleep 999", true);
    three.partition().unwrap();
    sleeping.finish(Duration::from_secs(30)).unwrap().fails_saying(1, &["lost the connection to the process"]);
    three.heal().unwrap();
}

#[test]
fn manager_forwards_ports_and_attaches_to_remote_tasks() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "--constraint", "node.hostname==node2", "nginx"]).ok();
    wait_running(one, "web", 1);
    one.skep(&["service", "port-forward", "web", "8081:81"]).fails_saying(1, &["port 81 in the container"]);
    let address = one.at(8080);
    let listen = format!("{address}:80");
    let mut forwarding = wait_until(Duration::from_secs(20), "nginx to listen", || {
        let mut forwarding = one.spawn(&["service", "port-forward", "web", &listen]).unwrap();
        let response = wait_until(Duration::from_secs(20), "an answer or an end", || match two.get(address, "/") {
            Ok(response) => Ok(Some(response.text())),
            Err(_) if !forwarding.is_running() => Ok(None),
            Err(error) => Err(format!("{error:#}")),
        });
        response.map(|_| forwarding).ok_or_else(|| "it does not listen yet".to_owned())
    });
    // Concurrent connections are independent.
    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| assert_eq!(two.get(address, "/").unwrap().status, 200));
        }
    });
    assert!(forwarding.is_running());
    kill(Pid::from_raw(i32::try_from(forwarding.pid()).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(forwarding.finish(Duration::from_secs(30)).unwrap().code, 143);

    let script = "trap 'exit 9' TERM; while :; do echo tick; sleep 0.1; done";
    let create = ["service", "create", "-d", "--name", "talk", "--constraint", "node.hostname==node2"];
    one.skep(&[&create[..], &["--restart-condition", "none", "busybox", "sh", "-c", script]].concat()).ok();
    wait_running(one, "talk", 1);
    let mut attached = one.command(&["service", "attach", "talk"]);
    let mut child = attached.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    let mut reader = std::io::BufReader::new(child.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut reader, &mut line).unwrap();
    assert_eq!(line, "tick\n");
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(9));
}
