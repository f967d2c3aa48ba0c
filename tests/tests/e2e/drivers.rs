//! Log drivers: files that rotate, and receivers of which each is played by the test.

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
use skep_tests::program::stop_listening;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, sweep, wait_until};

const PATIENCE: Duration = Duration::from_secs(30);

/// `run` with a log driver, its options, further flags, and a shell command.
fn run(node: &Node, driver: &str, options: &[&str], flags: &[&str], script: &str) -> skep_tests::Finished {
    let options: Vec<&str> = options.iter().flat_map(|option| ["--log-opt", option]).collect();
    let command = [&["run", "--log-driver", driver], &options[..], flags, &["busybox", "sh", "-c", script]].concat();
    node.skep(&command)
}

fn directory_of(node: &Node, name: &str) -> PathBuf {
    node.root.join("containers").join(node.skep(&["inspect", "-f", "{{.Id}}", name]).ok())
}

/// The process that keeps a container's log, where that is not the shim.
fn keeper(node: &Node, name: &str) -> Pid {
    let id = node.skep(&["inspect", "-f", "{{.Id}}", name]).ok();
    let keeps = |pid: &i32| {
        let words = words(*pid, "cmdline");
        words.get(1).is_some_and(|word| word == "__log") && words.contains(&id)
    };
    wait_until(PATIENCE, "somebody to keep the log", || {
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
fn a_log_that_rotates_is_read_as_one() {
    let lab = Lab::shared(1);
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
fn a_container_need_not_wait_for_its_log() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    let script = "until [ -e /go ]; do sleep 0.1; done; head -c 3000000 /dev/zero | tr '\\0' x | fold -w 1000; \
                  touch /done; while :; do echo more; sleep 0.1; done";
    let options = ["mode=non-blocking", "max-buffer-size=100k"];
    run(node, "local", &options, &["-d", "--name", "hasty"], script).ok();
    let keeper = keeper(node, "hasty");
    kill(keeper, Signal::SIGSTOP).unwrap();
    node.skep(&["exec", "hasty", "touch", "/go"]).ok();
    wait_until(PATIENCE, "all to be said", || {
        let there = node.skep(&["exec", "hasty", "ls", "/done"]);
        (there.code == 0).then_some(()).ok_or(there.to_string())
    });
    kill(keeper, Signal::SIGCONT).unwrap();
    let said = |words: &str| {
        wait_until(PATIENCE, words, || {
            let said = node.skep(&["logs", "hasty"]);
            let found = said.stderr.contains(words) || said.stdout.trim_end().ends_with(words);
            found.then_some(said.clone()).ok_or_else(|| said.stderr.clone())
        })
    };
    said("lines are missing here: they came faster than the log took them");
    let before = said("more").stdout.lines().count();
    // Who is killed has a successor.
    kill(keeper, Signal::SIGKILL).unwrap();
    wait_until(PATIENCE, "the log to go on", || {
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
fn syslog_gets_what_is_said_and_what_was_said_without_it() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    // One that the kernel gives to nobody while there is no server.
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
    stop_listening(listener).unwrap();
    connection.shutdown(Shutdown::Both).unwrap();
    drop(connection);
    node.skep(&["exec", "speaker", "touch", "/go"]).ok();
    // What `logs` shows does not wait for the server.
    wait_until(PATIENCE, "the third line", || {
        let said = node.skep(&["logs", "speaker"]).stdout;
        (said == "one\nthree\n").then_some(()).ok_or(said)
    });
    let (listener, _) = listen(node, port);
    let connection = listener.accept().unwrap().0;
    let mut lines = BufReader::new(&connection).lines();
    assert!(lines.next().unwrap().unwrap().ends_with(" - three"));
    node.skep(&["rm", "-f", "speaker"]).ok();
    stop_listening(listener).unwrap();

    let refused = run(node, "syslog", &[&address], &["--rm"], "true");
    refused.fails_saying(125, &["failed to initialize logging driver: dial tcp 127.0.0.1"]);
    // A datagram is sent whether somebody listens or not; without a copy there is nothing to read.
    let socket = node.namespace.inside(|| Ok(UdpSocket::bind("127.0.0.1:0")?)).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let address = format!("syslog-address=udp://{}", socket.local_addr().unwrap());
    run(node, "syslog", &[&address, "cache-disabled=true"], &["--name", "brief"], "echo hello").ok();
    let mut datagram = [0; 1000];
    let length = socket.recv(&mut datagram).unwrap();
    let said = String::from_utf8_lossy(&datagram[..length]).into_owned();
    assert!(said.starts_with("<30>") && said.ends_with("]: hello\n"), "{said}");
    node.skep(&["logs", "brief"]).fails_saying(1, &["configured logging driver does not support reading"]);
    node.skep(&["rm", "brief"]).ok();
}

#[test]
fn fluentd_and_gelf_get_what_is_said() {
    let lab = Lab::shared(1);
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
fn journald_gets_dockers_fields() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    let directory = lab.directory().join("journal");
    fs::create_dir_all(directory.join("journal")).unwrap();
    node.skep(&["pull", "busybox"]).ok();
    let socket = UnixDatagram::bind(directory.join("journal/socket")).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    // In a mount namespace of its own, it is where the journal's is. The directory is there where systemd runs.
    let made = fs::create_dir("/run/systemd").is_ok();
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
    let said = command.output().unwrap();
    if made {
        // Somebody else may have found a use for it.
        fs::remove_dir("/run/systemd").ok();
    }
    assert_eq!((said.status.code(), said.stderr), (Some(0), b"hello\n".to_vec()));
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
fn what_no_driver_knows_is_refused_before_anything_is_made() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let listed = node.skep(&["info", "-f", "{{join .Plugins.Log \" \"}}"]).ok();
    assert_eq!(listed, "fluentd gelf journald json-file local syslog");
    swarm::init(node);
    for (driver, option, words) in [
        ("nope", "a=b", "logger: no log driver named 'nope' is registered"),
        ("syslog", "max-size=1m", "unknown log opt 'max-size' for syslog log driver"),
        ("json-file", "tag={{.Nope}}", "Nope"),
        ("gelf", "tag=a", "gelf-address is a required parameter"),
    ] {
        let flags = ["--log-driver", driver, "--log-opt", option, "busybox"];
        node.skep(&[&["create"], &flags[..]].concat()).fails_saying(125, &[words]);
        node.skep(&[&["service", "create", "-d"], &flags[..]].concat()).fails_saying(1, &[words]);
    }
    assert_eq!(node.skep(&["ps", "-aq"]).ok() + &node.skep(&["service", "ls", "-q"]).ok(), "");
    // A task's log goes the same way as a container's.
    let options = ["--log-driver", "local", "--log-opt", "max-size=1m", "busybox"];
    let command = ["sh", "-c", "echo hello; sleep 1000"];
    node.skep(&[&["service", "create", "-d", "--name", "said"], &options[..], &command].concat()).ok();
    wait_running(node, "said", 1);
    wait_until(PATIENCE, "the task's log", || {
        let said = node.skep(&["service", "logs", "--raw", "said"]);
        (said.stdout == "hello\n").then_some(()).ok_or(said.to_string())
    });
    assert!(directory_of(node, &swarm::container_of(node, "said")).join("container.log").exists());
}
