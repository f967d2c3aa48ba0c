//! Log drivers: rotating files, and remote collectors that the test mocks.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::{Shutdown, TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::lab::words;
use skep_tests::slow;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, sweep, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);

/// `run` with a log driver, its options, further flags, and a shell command.
fn run(node: &Node, driver: &str, options: &[&str], flags: &[&str], script: &str) -> skep_tests::Finished {
    let options: Vec<&str> = options.iter().flat_map(|option| ["--log-opt", option]).collect();
    let command = [&["run", "--log-driver", driver], &options[..], flags, &["busybox", "sh", "-c", script]].concat();
    node.skep(&command)
}

fn directory_of(node: &Node, name: &str) -> PathBuf {
    node.root.join("containers").join(node.skep(&["inspect", "-f", "{{.Id}}", name]).ok())
}

/// The separate process that writes a container's log, when the shim does not.
fn keeper(node: &Node, name: &str) -> Pid {
    let id = node.skep(&["inspect", "-f", "{{.Id}}", name]).ok();
    let keeps = |pid: &i32| {
        let argv = words(*pid, "cmdline");
        argv.get(1).is_some_and(|arg| arg == "__log") && argv.contains(&id)
    };
    wait_until(TIMEOUT, "somebody to keep the log", || {
        sweep::pids().into_iter().find(keeps).map(Pid::from_raw).ok_or("there is nobody".to_owned())
    })
}

/// The numbers from `first` to 2999, each once.
#[track_caller]
fn assert_counts(text: &str, first: usize) {
    let mut lines = text.lines();
    for number in first..3000 {
        assert_eq!(lines.next(), Some(number.to_string().as_str()));
    }
    assert_eq!(lines.next(), None);
}

#[test]
fn logs_reads_and_follows_across_rotated_files() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let count = "i=0; while [ $i -lt 3000 ]; do echo $i; i=$((i+1)); done";
    for (driver, options) in [
        ("local", &["max-size=20k", "max-file=50"][..]),
        ("json-file", &["max-size=20k", "max-file=50", "compress=true", "tag={{.Name}}", "env=STAGE"]),
    ] {
        let name = format!("rotates-{driver}");
        let script = format!("until [ -e /go ]; do sleep 0.1; done; {count}");
        run(node, driver, options, &["-d", "--name", &name, "-e", "STAGE=prod"], &script).ok();
        let mut follower = node.command(&["logs", "-f", &name]).stdout(Stdio::piped()).spawn().unwrap();
        node.skep(&["exec", &name, "touch", "/go"]).ok();
        let mut followed = String::new();
        follower.stdout.take().unwrap().read_to_string(&mut followed).unwrap();
        assert!(follower.wait().unwrap().success());
        assert_counts(&followed, 0);
        assert_counts(&node.skep(&["logs", &name]).ok(), 0);
        for tail in [1, 700, 2999] {
            assert_counts(&node.skep(&["logs", "--tail", &tail.to_string(), &name]).ok(), 3000 - tail);
        }
        let compressed = || {
            fs::read_dir(directory_of(node, &name))
                .unwrap()
                .flatten()
                .filter(|entry| entry.path().extension().is_some_and(|extension| extension == "gz"))
        };
        assert!(compressed().count() > 2, "{driver}");
        assert_eq!(node.skep(&["inspect", "-f", "{{.HostConfig.LogConfig.Type}}", &name]).ok(), driver);
    }
    let details = node.skep(&["logs", "--details", "--tail", "1", "rotates-json-file"]).ok();
    assert_eq!(details, "STAGE=prod,tag=rotates-json-file 2999");
    node.skep(&["rm", "rotates-local", "rotates-json-file"]).ok();
}

#[test]
fn non_blocking_log_mode_does_not_stall_container() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "until [ -e /go ]; do sleep 0.1; done; head -c 3000000 /dev/zero | tr '\\0' x | fold -w 1000; \
                  touch /done; while :; do echo more; sleep 0.1; done";
    let options = ["mode=non-blocking", "max-buffer-size=100k"];
    run(node, "local", &options, &["-d", "--name", "hasty"], script).ok();
    let keeper = keeper(node, "hasty");
    kill(keeper, Signal::SIGSTOP).unwrap();
    node.skep(&["exec", "hasty", "touch", "/go"]).ok();
    wait_until(TIMEOUT, "all to be said", || {
        let done = node.skep(&["exec", "hasty", "ls", "/done"]);
        (done.code == 0).then_some(()).ok_or(done.to_string())
    });
    kill(keeper, Signal::SIGCONT).unwrap();
    let logged = |expected: &str| {
        wait_until(TIMEOUT, expected, || {
            let logged = node.skep(&["logs", "hasty"]);
            let found = logged.stderr.contains(expected) || logged.stdout.trim_end().ends_with(expected);
            found.then_some(logged.clone()).ok_or_else(|| logged.stderr.clone())
        })
    };
    logged("lines are missing here: they came faster than the log took them");
    let before = logged("more").stdout.lines().count();
    // A killed log process is restarted.
    kill(keeper, Signal::SIGKILL).unwrap();
    wait_until(TIMEOUT, "the log to go on", || {
        let now = node.skep(&["logs", "hasty"]).ok().lines().count();
        (now > before + 20).then_some(()).ok_or(format!("{before} lines, then {now}"))
    });
    node.skep(&["rm", "-f", "hasty"]).ok();
}

/// A server on the node's loopback, and its port.
fn listen(node: &Node, port: u16) -> (TcpListener, u16) {
    let listener = node.namespace.inside(move || Ok(TcpListener::bind(("127.0.0.1", port))?)).unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

#[test]
fn syslog_driver_delivers_lines_including_those_logged_during_outage() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // Use a non-ephemeral port, which the kernel will not hand out while the server is down.
    let (listener, port) = listen(node, 514);
    let address = format!("syslog-address=tcp://127.0.0.1:{port}");
    let options = [&address, "syslog-format=rfc5424", "syslog-facility=local0", "tag={{.Name}}/{{.ImageName}}"];
    let script = "echo one; echo two >&2; until [ -e /go ]; do sleep 0.1; done; echo three; sleep 1000";
    run(node, "syslog", &options, &["-d", "--name", "speaker"], script).ok();
    let connection = listener.accept().unwrap().0;
    let mut lines = BufReader::new(&connection).lines();
    let mut next = |priority: &str, text: &str| {
        let line = lines.next().unwrap().unwrap();
        assert!(line.starts_with(&format!("<{priority}>1 2")) && line.ends_with(&format!(" - {text}")), "{line}");
        assert!(line.contains(" node1 speaker/busybox "), "{line}");
    };
    next("134", "one");
    next("131", "two");
    drop(listener);
    connection.shutdown(Shutdown::Both).unwrap();
    drop(connection);
    node.skep(&["exec", "speaker", "touch", "/go"]).ok();
    // `logs` shows new lines even while the server is down.
    wait_until(TIMEOUT, "the third line", || {
        let output = node.skep(&["logs", "speaker"]).stdout;
        (output == "one\nthree\n").then_some(()).ok_or(output)
    });
    let (listener, _) = listen(node, port);
    let connection = listener.accept().unwrap().0;
    let mut lines = BufReader::new(&connection).lines();
    assert!(lines.next().unwrap().unwrap().ends_with(" - three"));
    node.skep(&["rm", "-f", "speaker"]).ok();
    drop(listener);

    let refused = run(node, "syslog", &[&address], &["--rm"], "true");
    refused.fails_saying(125, &["failed to initialize logging driver: dial tcp 127.0.0.1"]);
    // A datagram is sent even without a listener; without a local copy, `logs` has nothing to read.
    let socket = node.namespace.inside(|| Ok(UdpSocket::bind("127.0.0.1:0")?)).unwrap();
    socket.set_read_timeout(Some(slow(TIMEOUT))).unwrap();
    let address = format!("syslog-address=udp://{}", socket.local_addr().unwrap());
    run(node, "syslog", &[&address, "cache-disabled=true"], &["--name", "brief"], "echo hello").ok();
    let mut datagram = [0; 1000];
    let length = socket.recv(&mut datagram).unwrap();
    let output = String::from_utf8_lossy(&datagram[..length]).into_owned();
    assert!(output.starts_with("<30>") && output.ends_with("]: hello\n"), "{output}");
    node.skep(&["logs", "brief"]).fails_saying(1, &["configured logging driver does not support reading"]);
    node.skep(&["rm", "brief"]).ok();
}

#[test]
fn fluentd_and_gelf_drivers_deliver_container_output() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for (driver, options, expected) in [
        ("fluentd", "fluentd-async=true", &b"hello"[..]),
        ("gelf", "gelf-tcp-max-reconnect=5", b"\"short_message\":\"hello\""),
    ] {
        let (listener, port) = listen(node, 0);
        let address = format!("{driver}-address=tcp://127.0.0.1:{port}");
        let received = std::thread::spawn(move || {
            let mut received = Vec::new();
            listener.accept().unwrap().0.read_to_end(&mut received).unwrap();
            received
        });
        assert_eq!(run(node, driver, &[&address, options], &["--rm"], "echo hello").ok(), "hello");
        let received = received.join().unwrap();
        assert!(received.windows(expected.len()).any(|part| part == expected), "{received:x?}");
    }
}

#[test]
fn journald_driver_sends_docker_fields() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let directory = lab.directory().join("journal");
    fs::create_dir_all(directory.join("journal")).unwrap();
    node.skep(&["pull", "busybox"]).ok();
    let socket = UnixDatagram::bind(directory.join("journal/socket")).unwrap();
    socket.set_read_timeout(Some(slow(TIMEOUT))).unwrap();
    // A private mount namespace puts the mock socket at journald's path. The directory already exists if systemd runs.
    let created_dir = fs::create_dir("/run/systemd").is_ok();
    let skep = node.command(&["run", "--name", "noted", "--log-driver", "journald", "--log-opt", "labels=tier"]);
    let mut command = Command::new("/usr/bin/unshare");
    command
        .args(["--mount", "/bin/sh", "-c", "/bin/mount --bind \"$0\" /run/systemd && exec \"$@\""])
        .arg(&directory)
        .arg(skep.get_program())
        .args(skep.get_args())
        .args(["--label", "tier=web", "busybox", "sh", "-c", "echo hello >&2"])
        .env_clear()
        .envs(skep.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let result = command.output().unwrap();
    if created_dir {
        // Another process may have started using the directory.
        fs::remove_dir("/run/systemd").ok();
    }
    assert_eq!((result.status.code(), result.stderr), (Some(0), b"hello\n".to_vec()));
    let mut datagram = [0; 4096];
    let length = socket.recv(&mut datagram).unwrap();
    let fields = String::from_utf8_lossy(&datagram[..length]).into_owned();
    for field in ["PRIORITY=3", "MESSAGE=hello", "CONTAINER_NAME=noted", "IMAGE_NAME=busybox", "TIER=web"] {
        assert!(fields.lines().any(|line| line == field), "no {field} in {fields}");
    }
    assert_eq!(node.skep(&["logs", "noted"]).stderr, "hello\n");
    node.skep(&["rm", "noted"]).ok();
}

#[test]
fn unknown_log_driver_or_option_is_rejected_before_creation() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let listed = node.skep(&["info", "-f", "{{join .Plugins.Log \" \"}}"]).ok();
    assert_eq!(listed, "fluentd gelf journald json-file local syslog");
    swarm::init(node);
    for (driver, option, expected) in [
        ("nope", "a=b", "logger: no log driver named 'nope' is registered"),
        ("syslog", "max-size=1m", "unknown log opt 'max-size' for syslog log driver"),
        ("json-file", "tag={{.Nope}}", "Nope"),
        ("gelf", "tag=a", "gelf-address is a required parameter"),
    ] {
        let flags = ["--log-driver", driver, "--log-opt", option, "busybox"];
        node.skep(&[&["create"], &flags[..]].concat()).fails_saying(125, &[expected]);
        node.skep(&[&["service", "create", "-d"], &flags[..]].concat()).fails_saying(1, &[expected]);
    }
    assert_eq!(node.skep(&["ps", "-aq"]).ok() + &node.skep(&["service", "ls", "-q"]).ok(), "");
    // Tasks use the same log drivers as containers.
    let options = ["--log-driver", "local", "--log-opt", "max-size=1m", "busybox"];
    let command = ["sh", "-c", "echo hello; sleep 1000"];
    node.skep(&[&["service", "create", "-d", "--name", "said"], &options[..], &command].concat()).ok();
    wait_running(node, "said", 1);
    wait_until(TIMEOUT, "the task's log", || {
        let logs = node.skep(&["service", "logs", "--raw", "said"]);
        (logs.stdout == "hello\n").then_some(()).ok_or(logs.to_string())
    });
    assert!(directory_of(node, &swarm::container_of(node, "said")).join("container.log").exists());
}
