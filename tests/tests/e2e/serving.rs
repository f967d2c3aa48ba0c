//! How `skep api` is started and how long it runs: under systemd from the first client to the last, under an agent for the agent's
//! lifetime. Also tests remote clients.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::api::{Api, finish};
use skep_tests::http::{Answer, Connection};
use skep_tests::program::{start, tool};
use skep_tests::{Lab, Node, lab, leaks, swarm, sweep, wait_until};

use crate::scopes;

fn ping(socket: &Path) -> Result<Answer> {
    Connection::open(socket)?.ask("GET", "/_ping", "")
}

#[track_caller]
fn wait_served(socket: &Path) -> Answer {
    wait_until(Duration::from_secs(60), "an answer", || ping(socket).map_err(|error| format!("{error:#}")))
}

#[test]
fn socket_activated_api_exits_after_its_last_client() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let socket = lab.directory().join("activated.sock");
    let server = node.command(&["api", "--idle", "1s"]);
    let mut systemd = Command::new("systemd-socket-activate");
    systemd.arg("--listen").arg(&socket);
    for (name, value) in server.get_envs() {
        let value = value.unwrap_or_default().to_str().unwrap();
        systemd.arg(format!("--setenv={}={value}", name.to_str().unwrap()));
    }
    let served = start(systemd.arg(server.get_program()).args(server.get_args())).unwrap();
    let mut client = wait_until(Duration::from_secs(60), "the socket", || {
        Connection::open(&socket).map_err(|error| format!("{error:#}"))
    });
    assert_eq!(client.ask("GET", "/_ping", "").unwrap().text(), "OK");
    // This request lasts longer than the server's idle timeout.
    let container = node.skep(&["run", "-d", "busybox", "sleep", "2"]).ok();
    let ended = client.ask("POST", &format!("/containers/{container}/wait"), "").unwrap();
    assert!(ended.text().starts_with("{\"StatusCode\":0"), "{}", ended.text());
    assert_eq!(ping(&socket).unwrap().text(), "OK");
    drop(client);
    served.finish(Duration::from_secs(60)).unwrap().ok();
    assert!(socket.exists(), "it is systemd's");
    let host = format!("unix://{}", socket.display());
    finish(node.command(&["rm", &container]).env("DOCKER_HOST", host)).ok();
}

#[test]
fn agent_under_systemd_notifies_ready_and_keeps_running_after_leave() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    let socket = lab.directory().join("notify.sock");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(skep_tests::slow(Duration::from_secs(60)))).unwrap();
    let mut agent = start(node.command(&["agent"]).env("NOTIFY_SOCKET", &socket)).unwrap();
    let mut message = [0_u8; 16];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
    assert!(node.run_root.join("swarm/control.sock").exists());
    for _ in 0..2 {
        swarm::init(node);
        node.skep(&["swarm", "leave", "--force"]).ok();
    }
    assert!(agent.is_running());
    node.stop_agent();
}

#[test]
fn spawned_agent_requests_systemd_scope_and_runs_without_one() {
    let (lab, directory) = (Lab::without_images(1).unwrap(), tempfile::tempdir().unwrap());
    let node = lab.node(1);
    let listener = UnixListener::bind(directory.path().join("private")).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        scopes::serve(listener.accept().unwrap().0, 0, |call| {
            sender.send(scopes::process_of(call)).unwrap();
            Err(std::io::ErrorKind::Unsupported.into())
        })
    });
    let setup = "/bin/mount -t tmpfs tmpfs /run && /bin/ln -s \"$0\" /run/systemd && exec \"$@\"";
    let unshare = tool(&["sh", "-c", "command -v unshare"]).unwrap();
    let mut wrapper = Command::new(unshare.trim());
    wrapper.args(["-m", "/bin/sh", "-c", setup]).arg(directory.path());
    let mut init = node.command_by(wrapper, &["swarm", "init", "--advertise-addr", &node.address.to_string()]);
    finish(&mut init).ok();
    assert_eq!(node.agents(), [i32::try_from(receiver.try_recv().unwrap()).unwrap()]);
    node.skep(&["swarm", "leave", "--force"]).ok();
}

/// The processes that serve a node's API.
fn servers(node: &Node) -> Vec<i32> {
    let is_server =
        |pid: &i32| lab::words(*pid, "cmdline").iter().any(|arg| arg == "api") && leaks::belongs(*pid, &node.run_root);
    sweep::pids().into_iter().filter(is_server).collect()
}

#[test]
fn agent_api_flag_serves_api_for_the_agents_lifetime() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let socket = node.run_root.join("docker.sock");
    node.skep(&["agent", "--api-mode", "0600"]).fails_saying(1, &["--api"]);
    let mut agent = node.spawn(&["agent", "--api", "--api-group", "7", "--api-mode", "0600"]).unwrap();
    wait_served(&socket);
    let socket_metadata = fs::metadata(&socket).unwrap();
    assert_eq!((socket_metadata.gid(), socket_metadata.mode() & 0o777), (7, 0o600));
    swarm::init(node);
    assert_eq!(ping(&socket).unwrap().header("swarm"), Some("active/manager"));
    let first = servers(node);
    assert_eq!(first.len(), 1, "{first:?}");
    kill(Pid::from_raw(first[0]), Signal::SIGKILL).unwrap();
    wait_served(&socket);
    assert!(agent.is_running() && servers(node) != first);
    let second = servers(node);
    node.skep(&["swarm", "leave", "--force"]).ok();
    assert_eq!(ping(&socket).unwrap().header("swarm"), Some("inactive"));
    swarm::init(node);
    node.skep(&["service", "create", "--name", "web", "busybox", "sleep", "100000"]).ok();
    assert!(agent.is_running() && servers(node) == second);
    node.kill_agent();
    wait_until(Duration::from_secs(60), "the API to end with the agent", || {
        let remaining = servers(node);
        remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
    });
    assert!(!socket.exists());
}

/// Creates the TLS files that the Docker CLI expects in its directory: one self-signed certificate for both sides.
fn certify(directory: &Path, node: &Node) -> [String; 3] {
    fs::create_dir_all(directory).unwrap();
    let [authority, certificate, key, settings] =
        ["ca.pem", "cert.pem", "key.pem", "settings"].map(|name| directory.join(name).display().to_string());
    // OpenSSL's default configuration would create a CA certificate, which is not valid for a server.
    let sections = "[req]\ndistinguished_name = name\nx509_extensions = server\n[name]\n[server]\nsubjectAltName = IP:";
    fs::write(&settings, format!("{sections}{}\n", node.address)).unwrap();
    let args = ["openssl", "req", "-x509", "-config", &settings, "-subj", "/CN=skep", "-nodes", "-newkey", "ec"];
    let curve = ["-pkeyopt", "ec_paramgen_curve:prime256v1"];
    tool(&[&args[..], &curve, &["-keyout", &key, "-out", &certificate]].concat()).unwrap();
    fs::copy(&certificate, &authority).unwrap();
    [authority, certificate, key]
}

#[test]
fn api_over_tcp_requires_mutual_tls() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let [authority, certificate, key] = certify(&node.home.join("tls/.docker"), node);
    let listen = ["--listen", "tcp://0.0.0.0:2376", "--tlscacert", &authority, "--tlscert", &certificate];
    let mut api = Api::serve_with(node, "tls", &[&listen[..], &["--tlskey", &key]].concat(), &[]).unwrap();
    // A client that trusts the server but has no certificate.
    let anonymous_home = node.home.join("stranger");
    fs::create_dir_all(anonymous_home.join(".docker")).unwrap();
    fs::copy(&authority, anonymous_home.join(".docker/ca.pem")).unwrap();
    let address = format!("tcp://{}:2376", node.address);
    for client in Api::clients() {
        api.client = client;
        let info_args = ["--tlsverify", "-H", &address, "info", "-f", "{{.Name}}"];
        assert_eq!(api.docker(&info_args).ok(), "node1");
        let refused =
            finish(api.command(&api.client).env("HOME", &anonymous_home).args(["--tlsverify", "-H", &address, "ps"]));
        assert!(refused.code == 1 && refused.stdout.is_empty(), "{refused}");
    }
}
