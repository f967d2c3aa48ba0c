//! A hung agent: its watchdog, its dump, its clients and the checks. Also optional features that cannot start.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use skep_tests::lab::TIME_SCALE;
use skep_tests::program::{self, Followed};
use skep_tests::{Finished, Lab, Node, slow, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(90);
const CHECKS: [[&str; 2]; 2] = [["system", "check"], ["network", "doctor"]];

/// Runs a command with a tenth of its time limits.
fn run_impatiently(node: &Node, arguments: &[&str]) -> Finished {
    program::run(node.command(arguments).env(TIME_SCALE, "0.1")).unwrap()
}

#[track_caller]
fn wait_for_output(node: &Node, arguments: &[&str], condition: impl Fn(&str) -> bool) -> Finished {
    wait_until(LIMIT, "the expected output", || {
        let finished = node.skep(arguments);
        if condition(&finished.stdout) { Ok(finished) } else { Err(finished.to_string()) }
    })
}

#[track_caller]
fn wait_for_file(node: &Node, name: &str) -> String {
    let path = node.run_root.join("swarm").join(name);
    wait_until(LIMIT, name, || fs::read_to_string(&path).map_err(|error| error.to_string()))
}

fn agent_pid(node: &Node) -> Pid {
    Pid::from_raw(wait_for_file(node, "agent.pid").parse().unwrap())
}

/// Stops the threads of the agent's async runtime until it is dropped, as a deadlock would.
struct Deadlock(Vec<Pid>);

impl Deadlock {
    fn cause(agent: Pid) -> Self {
        let threads = fs::read_dir(format!("/proc/{agent}/task")).unwrap().flatten();
        let threads = threads.filter(|it| fs::read(it.path().join("comm")).is_ok_and(|name| name == b"agent\n"));
        let threads = threads.map(|thread| Pid::from_raw(thread.file_name().to_str().unwrap().parse().unwrap()));
        let stop = |thread: Pid| {
            ptrace::seize(thread, ptrace::Options::empty())?;
            ptrace::interrupt(thread)?;
            waitpid(thread, Some(WaitPidFlag::__WALL))
        };
        Self(threads.filter(|thread| stop(*thread).is_ok()).collect())
    }
}

impl Drop for Deadlock {
    fn drop(&mut self) {
        self.0.iter().for_each(|thread| _ = ptrace::detach(*thread, None));
    }
}

#[test]
fn agent_deadlock_stops_watchdog_pings_and_is_reported() {
    let lab = Lab::without_images(1).unwrap();
    let (node, path) = (lab.node(1), lab.directory().join("notify.sock"));
    let systemd = UnixDatagram::bind(&path).unwrap();
    let receive = |limit: Duration| {
        let mut buffer = [0; 100];
        systemd.set_read_timeout(Some(limit)).unwrap();
        systemd.recv(&mut buffer).ok().map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    let _agent = program::start(node.command(&["agent", "--watchdog-timeout=3s"]).env("NOTIFY_SOCKET", &path)).unwrap();
    let ping = "WATCHDOG_USEC=3000000\nWATCHDOG=1";
    assert_eq!([(); 3].map(|()| receive(slow(LIMIT)).unwrap()), ["READY=1", ping, ping]);

    let deadlock = wait_until(LIMIT, "a stall", || {
        // Tried again if a thread was stopped while it held a lock of the heap, or another has taken its place.
        let deadlock = Deadlock::cause(agent_pid(node));
        let is_silent = (0..60).any(|_| receive(Duration::from_secs(2)).is_none());
        let dump = run_impatiently(node, &["system", "dump"]).ok();
        let check = run_impatiently(node, &CHECKS[0]);
        let is_named = check.code == 1 && check.stdout.contains("the agent hangs: the loop \"async runtime\"");
        if is_silent && is_named && dump.contains("\"a loop of the agent") { Ok(deadlock) } else { Err(dump) }
    });
    assert!(wait_for_file(node, "hang.json").contains("\"is_stalled\": true"));
    drop(deadlock);
    assert_eq!(receive(slow(LIMIT)).unwrap(), ping);

    kill(agent_pid(node), Signal::SIGTERM).unwrap();
    let last = (0..1000).map(|_| receive(slow(LIMIT)).unwrap()).find(|message| message != ping);
    assert_eq!(last.unwrap(), "WATCHDOG_USEC=3153600000000000\nWATCHDOG=1");
}

#[test]
fn clients_report_suspended_agent_and_time_out() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let agent = agent_pid(node);
    let mut stream = Followed::start(node.command(&["node", "top"]).env(TIME_SCALE, "0.1")).unwrap();
    stream.next(1);
    // If the agent held the network lock, some commands would also wait half a minute for that.
    let mut suspend = Command::new("flock");
    suspend.arg(node.run_root.join("net/.lock")).args(["sh", "-c", &format!("kill -STOP {agent}; sleep 1")]);
    program::run(&mut suspend).unwrap().ok();
    let name = format!("agent (process {agent})");
    for command in CHECKS {
        let check = run_impatiently(node, &command);
        assert!(check.code == 1 && check.stdout.contains(&format!("{name} does not answer")), "{check}");
    }
    let (notice, error) = (format!("Waiting for this node's {name}"), format!("{name} has not answered"));
    run_impatiently(node, &["node", "ls"]).fails_saying(1, &[&notice, &error]);
    assert!(run_impatiently(node, &["info"]).stdout.contains(&error));
    let dump: Value = serde_json::from_str(&run_impatiently(node, &["system", "dump"]).ok()).unwrap();
    assert_eq!(dump["summary"], "the agent does not answer");
    assert_eq!(dump["process"]["threads"][0]["state"], "T");
    assert_eq!(stream.finish().unwrap(), 1);

    kill(agent, Signal::SIGCONT).unwrap();
    wait_for_output(node, &CHECKS[0], |output| !output.contains("agent"));
    node.kill_agent();
    assert!(node.skep(&CHECKS[0]).stdout.contains("its agent does not run"));
    assert!(node.skep(&["system", "dump"]).ok().contains("no agent runs"));
}

#[test]
fn volume_command_reports_suspended_lock_holder_and_times_out() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    node.skep(&["volume", "create", "first"]).ok();
    let mut flock = Command::new("flock");
    flock.arg("--no-fork").arg(node.root.join("volumes/.lock")).args(["sh", "-c", "echo held; kill -STOP $$"]);
    let mut holder = Followed::start(&mut flock).unwrap();
    holder.next(1);
    let refused = run_impatiently(node, &["volume", "create", "second"]);
    kill(Pid::from_raw(holder.pid().cast_signed()), Signal::SIGKILL).unwrap();
    refused.fails_saying(1, &[&format!("Waiting for process {}, which holds", holder.pid()), "is suspended"]);
    node.skep(&["volume", "create", "second"]).ok();
}

#[test]
fn run_gives_up_on_a_suspended_holder_of_the_namespace_lock() {
    let lab = Lab::new(1).unwrap();
    let (node, run) = (lab.node(1), ["run", "--rm", "busybox", "true"]);
    node.skep(&run).ok();
    let mut flock = Command::new("flock");
    flock.arg("--no-fork").arg(node.run_root.join("netns")).args(["sh", "-c", "echo held; kill -STOP $$"]);
    let mut holder = Followed::start(&mut flock).unwrap();
    holder.next(1);
    let refused = run_impatiently(node, &run);
    kill(Pid::from_raw(holder.pid().cast_signed()), Signal::SIGKILL).unwrap();
    assert_ne!(refused.code, 0);
    assert!(refused.stderr.contains(&format!("process {} holds the lock", holder.pid())), "{refused}");
    node.skep(&run).ok();
}

#[test]
fn logout_gives_up_on_a_suspended_lock_holder() {
    let lab = Lab::without_images(1).unwrap();
    let directory = lab.directory().join("docker");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("config.json"), r#"{"auths":{"example.test":{"auth":"eDp5"}}}"#).unwrap();
    let mut flock = Command::new("flock");
    flock.arg("--no-fork").arg(&directory).args(["sh", "-c", "echo held; kill -STOP $$"]);
    let mut holder = Followed::start(&mut flock).unwrap();
    holder.next(1);
    let mut logout = lab.node(1).command(&["logout", "example.test"]);
    let refused = program::run(logout.env("DOCKER_CONFIG", &directory).env(TIME_SCALE, "0.1"));
    kill(Pid::from_raw(holder.pid().cast_signed()), Signal::SIGKILL).unwrap();
    refused.unwrap().fails_saying(1, &[&format!("process {} holds the lock and is suspended", holder.pid())]);
}

#[test]
fn agent_starts_when_log_file_is_pipe_without_reader() {
    let lab = Lab::without_images(1).unwrap();
    let (node, pipe) = (lab.node(1), lab.directory().join("pipe"));
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let _agent = program::start(node.command(&["agent", "--log-file"]).arg(&pipe)).unwrap();
    wait_for_output(node, &CHECKS[0], |output| output.contains("log file"));
    let mut reader = Followed::start(Command::new("grep").args(["-m1", "-o", "works again"]).arg(&pipe)).unwrap();
    assert_eq!(reader.next(1), ["works again"]);
}

#[test]
fn agent_health_checks_fail_on_a_manager_that_was_removed_from_the_swarm() {
    let lab = Lab::without_images(3).unwrap();
    swarm::form(&lab, 3);
    let (manager, removed) = (lab.node(1), lab.node(3));
    removed.kill_agent();
    for command in [&["node", "demote", "node3"][..], &["node", "rm", "--force", "node3"]] {
        wait_until(LIMIT, "the removal", || manager.skep(command).success().map_err(|error| error.to_string()));
    }
    removed.start_agent().unwrap();
    for command in CHECKS {
        wait_until(LIMIT, "the cause", || {
            let check = removed.skep(&command);
            assert_eq!(check.code, 1, "{check}");
            check.stdout.contains("was removed from the swarm").then_some(()).ok_or(check.stdout)
        });
    }
}

#[test]
fn agent_state_dump_lists_background_loops_and_omits_secrets() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let mut init = node.command(&["swarm", "init", "--autolock", "--advertise-addr", &node.address.to_string()]);
    init.env("PASSWORD", "MARKED").env("SKEP_WATCHDOG_TIMEOUT", "MARKED");
    program::run(init.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://user:MARKED@127.0.0.1:9/MARKED")).unwrap().ok();
    let file = lab.directory().join("file");
    fs::write(&file, "https://chat.invalid/MARKED").unwrap();
    node.skep(&["secret", "create", "MARKED", file.to_str().unwrap()]).ok();
    let create = "service create -d --name MARKED --secret MARKED -e KEY=MARKED -l MARKED=1 busybox sleep 1000";
    node.skep(&Vec::from_iter(create.split(' '))).ok();
    swarm::wait_running(node, "MARKED", 1);
    let token = node.skep(&["swarm", "join-token", "-q", "manager"]).ok();
    let key = node.skep(&["swarm", "unlock-key", "-q"]).ok();

    kill(agent_pid(node), Signal::SIGUSR1).unwrap();
    let on_signal = wait_for_file(node, "dump.json");
    node.skep(&["system", "dump", "-o", file.to_str().unwrap()]).ok();
    for text in [on_signal, fs::read_to_string(&file).unwrap()] {
        assert!(!["MARKED", &token, &key, "://"].iter().any(|secret| text.contains(secret)), "{text}");
        let dump: Value = serde_json::from_str(&text).unwrap();
        assert!(dump["agent"]["failed_features"].as_array().unwrap().contains(&"watchdog".into()), "{text}");
        let loops = dump["agent"]["loops"].as_array().unwrap();
        for name in
            "worker,session,task manager,network reconciler,allocator,dispatcher,Raft probe,volume driver".split(',')
        {
            assert!(loops.iter().any(|wait| wait["name"] == name && wait["is_stalled"] == false), "{name}: {text}");
        }
    }
}

#[test]
fn failed_optional_agent_features_are_reported_and_retried() {
    let lab = Lab::without_images(1).unwrap();
    let (node, later) = (lab.node(1), lab.directory().join("later"));
    let mut agent = node.command(&["agent", "--api", "--api-group=no-such-group"]);
    agent.arg(format!("--metrics=unix://{}/m", later.display())).arg("--log-file").arg(later.join("log"));
    agent.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9").env("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
    let _agent = program::start(agent.env("SKEP_LOG", "a=b=c").env("SKEP_IMAGE_GC_HIGH", "70")).unwrap();
    let causes = ["no-such-group", "cannot serve metrics", "log file", "http/protobuf", "SKEP_LOG", "image-gc-high"];
    assert_eq!(wait_for_output(node, &CHECKS[0], |output| causes.iter().all(|it| output.contains(it))).code, 1);
    swarm::init(node);
    swarm::wait_status(node, "node1", "Ready");

    fs::create_dir(&later).unwrap();
    wait_for_output(node, &CHECKS[0], |output| !output.contains(causes[1]) && !output.contains(causes[2]));
    std::os::unix::net::UnixStream::connect(later.join("m")).unwrap();
    node.stop_agent();
    assert!(fs::read_to_string(later.join("log")).unwrap().contains("works again"));
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::server::Server;

    use super::*;

    #[test]
    fn systemd_restarts_a_hung_agent_without_a_core_dump_but_not_one_awaiting_its_unlock_key() {
        let lab = Lab::new(1).unwrap();
        let server = Server::boot(&lab, 1, &[]).unwrap();
        let sh = |script: &str| server.sh(script).ok();
        let property = |name: &str| sh(&format!("systemctl show --value -p {name} skep-agent"));
        sh("mkdir -p /etc/skep; echo SKEP_WATCHDOG_TIMEOUT=10s >/etc/skep/skep.env; /srv/skep system install");
        sh("skep swarm init --autolock; skep service create --name web nginx; systemctl daemon-reload");
        let container = || sh("skep inspect -f '{{.State.Pid}}' $(skep ps -q)");
        let (first, task) = (property("MainPID"), container());
        assert!(!sh(&format!("tr '\\0' ' ' </proc/{first}/environ")).contains(" WATCHDOG_"));

        sh(&format!("kill -STOP {first}"));
        wait_until(LIMIT, "a restart", || {
            let state = [property("NRestarts"), property("SubState")];
            (state == ["1", "running"]).then_some(()).ok_or(state.join(" "))
        });
        let journal = sh("journalctl -u skep-agent");
        assert!(journal.contains("result 'watchdog'") && journal.contains("code=killed"), "{journal}");
        assert_eq!(container(), task);

        // The agent still pings the watchdog after three timeout periods.
        let last_ping = || property("WatchdogTimestampMonotonic").parse::<u64>().unwrap();
        let goal = last_ping() + 30_000_000;
        wait_until(LIMIT, "further pings", || (last_ping() > goal).then_some(()).ok_or_else(String::new));
        assert_eq!(property("NRestarts"), "1");
        assert!(server.sh("skep system check").stdout.contains("this manager is locked"));
    }
}
