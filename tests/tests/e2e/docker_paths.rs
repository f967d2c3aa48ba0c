//! Docker's well-known paths and probes: its socket, its data directories, `dial-stdio` and the version fields.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skep_tests::api::{Api, finish};
use skep_tests::http::Connection;
use skep_tests::lab::words;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

const MOUNT: &str = "/var/run/docker.sock:/var/run/docker.sock:ro";

/// Asks the API through the socket that a container has.
fn request_via_socket(node: &Node, container: &str, path: &str) -> Result<String, String> {
    let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", container]).ok();
    let socket = format!("/proc/{pid}/root/var/run/docker.sock");
    let response = Connection::open(socket.as_ref()).and_then(|mut api| api.ask("GET", path, ""));
    response.map(|response| response.text()).map_err(|error| error.to_string())
}

/// The node's processes that have this argument.
fn processes(node: &Node, argument: &str) -> Vec<i32> {
    let all = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let expected = [argument.to_owned(), node.root.display().to_string()];
    all.filter(|pid| expected.iter().all(|arg| words(*pid, "cmdline").contains(arg))).collect()
}

/// Runs skep where `/var/lib` and `/run/docker.sock` are the test's own, after `prepare`.
fn on_own_host(node: &Node, prepare: &str, arguments: &[&str]) -> Finished {
    let mut shell = std::process::Command::new("/usr/bin/unshare");
    let script = format!("PATH=/usr/bin:/bin; mount -t tmpfs none /var/lib; {prepare}; exec \"$@\"");
    shell.args(["--mount", "/bin/sh", "-ec", &script, "sh"]);
    finish(&mut node.command_by(shell, arguments))
}

#[test]
fn docker_socket_mounted_in_container_keeps_working_after_api_server_is_killed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "docker").unwrap();
    let explicit_mount = format!("{}:/var/run/docker.sock", api.socket.display());
    for (name, mount) in [("plain", MOUNT), ("own", &explicit_mount)] {
        node.skep(&["run", "-d", "--init", "--name", name, "-v", mount, "busybox", "sleep", "1000"]).ok();
    }
    drop(api);
    for name in ["plain", "own"] {
        assert!(request_via_socket(node, name, "/containers/json").unwrap().contains("/plain"));
        processes(node, "--listen-stdin")
            .into_iter()
            .for_each(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap());
        wait_until(Duration::from_secs(20), "another API process", || request_via_socket(node, name, "/_ping"));
        node.skep(&["restart", name]).ok();
        assert_eq!(request_via_socket(node, name, "/_ping").unwrap(), "OK");
    }
    node.skep(&["stop", "plain", "own"]).ok();
    node.skep(&["cp", "plain:/etc/passwd", "-"]).ok();
    assert!(!node.run_root.join("docker.sock").exists());
    wait_until(Duration::from_secs(20), "the helpers to end", || {
        let left = [processes(node, "__socket"), processes(node, "--listen-stdin")].concat();
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
}

#[test]
fn worker_task_keeps_docker_socket_when_agent_is_killed() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let mount = "type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock";
    lab.node(1).skep(&["service", "create", "-d", "--name", "spy", "--mode", "global", "--mount", mount, "nginx"]).ok();
    swarm::wait_running(lab.node(1), "spy", 2);
    let container = swarm::container_of(lab.node(2), "spy");
    lab.node(2).kill_agent();
    assert_eq!(request_via_socket(lab.node(2), &container, "/_ping").unwrap(), "OK");
    assert!(
        request_via_socket(lab.node(1), &swarm::container_of(lab.node(1), "spy"), "/services").unwrap().contains("spy")
    );
}

#[test]
fn bind_mount_of_missing_socket_creates_no_directory() {
    let lab = Lab::new(1).unwrap();
    let socket = lab.directory().join("absent.sock");
    let mount = format!("{}:/a.sock", socket.display());
    lab.node(1).skep(&["run", "--rm", "-v", &mount, "busybox", "true"]).fails_saying(125, &["absent.sock"]);
    assert!(!socket.exists());
}

#[test]
fn docker_volumes_path_maps_to_skep_volumes_unless_used_by_docker() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["volume", "create", "ours"]).ok();
    let list = ["run", "--rm", "--network", "none", "-v", "/var/lib/docker/volumes:/v", "busybox", "ls", "/v"];
    assert!(on_own_host(node, "true", &list).ok().contains("ours"));
    let theirs = on_own_host(node, "mkdir -p /var/lib/docker/volumes/theirs", &list);
    assert!(theirs.stderr.contains(&format!("mount {}/volumes instead", node.root.display())), "{}", theirs.stderr);
    assert_eq!(theirs.ok(), "theirs");
}

#[test]
fn stale_docker_socket_is_replaced_with_warning_and_default_mode() {
    let lab = Lab::new(1).unwrap();
    let socket = lab.directory().join("proxy.sock");
    drop(UnixListener::bind(&socket).unwrap());
    let prepare = format!("mount -t tmpfs none /run; chmod 666 {0}; ln -s {0} /run/docker.sock", socket.display());
    let stat = ["run", "--rm", "--network", "none", "-v", "/run/docker.sock:/s", "busybox", "stat", "-c", "%a", "/s"];
    let finished = on_own_host(lab.node(1), &prepare, &stat);
    assert!(finished.stderr.contains("unrestricted API"), "{finished}");
    assert_eq!(finished.ok(), "660");
}

#[test]
fn dial_stdio_needs_no_running_api() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let mut relay =
        node.command(&["system", "dial-stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = relay.stdin.take().unwrap();
    input.write_all(b"GET /version HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    relay.stdout.take().unwrap().read_to_string(&mut response).unwrap();
    assert!(relay.wait().unwrap().success());
    processes(node, "--idle=1m").into_iter().for_each(|pid| kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap());
    let version: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert!(version["Version"].as_str().unwrap().starts_with("29."));
    assert_eq!(
        [&version["Components"][1]["Name"], &version["Components"][1]["Version"]],
        ["skep", env!("CARGO_PKG_VERSION")]
    );
    assert!(node.skep(&["compose", "version", "--short"]).ok().starts_with("5."));
}
