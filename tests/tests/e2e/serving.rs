//! Who has `skep api` serve docker's clients, and for how long: systemd from the first client to the last, an agent as long as it
//! runs itself. And whom it serves on other machines.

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
fn systemd_opens_the_socket_and_the_server_leaves_after_its_last_client() {
    let lab = Lab::shared(1);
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
    // Longer than the server would wait for another client.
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
fn an_agent_of_systemd_says_when_it_answers_and_stays_for_the_next_swarm() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    let socket = lab.directory().join("notify.sock");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut agent = start(node.command(&["agent"]).env("NOTIFY_SOCKET", &socket)).unwrap();
    let mut said = [0_u8; 16];
    let length = systemd.recv(&mut said).unwrap();
    assert_eq!(&said[..length], b"READY=1");
    assert!(node.run_root.join("swarm/control.sock").exists());
    for _ in 0..2 {
        swarm::init(node);
        node.skep(&["swarm", "leave", "--force"]).ok();
    }
    assert!(agent.is_running());
    node.stop_agent();
}

#[test]
fn an_agent_that_a_command_starts_asks_for_a_scope_and_can_do_without() {
    let (lab, directory) = (Lab::without_images(1).unwrap(), tempfile::tempdir().unwrap());
    let node = lab.node(1);
    let listener = UnixListener::bind(directory.path().join("private")).unwrap();
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        scopes::serve(listener.accept().unwrap().0, 0, |call| {
            tell.send(scopes::process_of(call)).unwrap();
            Err(std::io::ErrorKind::Unsupported.into())
        })
    });
    let place = "/bin/mount -t tmpfs tmpfs /run && /bin/ln -s \"$0\" /run/systemd && exec \"$@\"";
    let unshare = tool(&["sh", "-c", "command -v unshare"]).unwrap();
    let mut apart = Command::new(unshare.trim());
    apart.args(["-m", "/bin/sh", "-c", place]).arg(directory.path());
    let mut init = node.command_by(apart, &["swarm", "init", "--advertise-addr", &node.address.to_string()]);
    finish(&mut init).ok();
    assert_eq!(node.agents(), [i32::try_from(told.try_recv().unwrap()).unwrap()]);
    node.skep(&["swarm", "leave", "--force"]).ok();
}

/// The processes that serve a node's API.
fn servers(node: &Node) -> Vec<i32> {
    let is_server = |pid: &i32| {
        lab::words(*pid, "cmdline").iter().any(|word| word == "api") && leaks::belongs(*pid, &node.run_root)
    };
    sweep::pids().into_iter().filter(is_server).collect()
}

#[test]
fn an_agent_has_the_api_served_beside_it_as_long_as_it_runs() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let socket = node.run_root.join("docker.sock");
    node.skep(&["agent", "--api-mode", "0600"]).fails_saying(1, &["--api"]);
    let mut agent = node.spawn(&["agent", "--api", "--api-group", "7", "--api-mode", "0600"]).unwrap();
    wait_served(&socket);
    let made = fs::metadata(&socket).unwrap();
    assert_eq!((made.gid(), made.mode() & 0o777), (7, 0o600));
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
        let left = servers(node);
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
    assert!(!socket.exists());
}

/// The files that docker's client looks for in its directory: a certificate that vouches for itself, on either side.
fn certify(directory: &Path, node: &Node) -> [String; 3] {
    fs::create_dir_all(directory).unwrap();
    let [authority, certificate, key, settings] =
        ["ca.pem", "cert.pem", "key.pem", "settings"].map(|name| directory.join(name).display().to_string());
    // With OpenSSL's own settings, it would be an authority's, which is no server's.
    let sections = "[req]\ndistinguished_name = name\nx509_extensions = server\n[name]\n[server]\nsubjectAltName = IP:";
    fs::write(&settings, format!("{sections}{}\n", node.address)).unwrap();
    let words = ["openssl", "req", "-x509", "-config", &settings, "-subj", "/CN=skep", "-nodes", "-newkey", "ec"];
    let curve = ["-pkeyopt", "ec_paramgen_curve:prime256v1"];
    tool(&[&words[..], &curve, &["-keyout", &key, "-out", &certificate]].concat()).unwrap();
    fs::copy(&certificate, &authority).unwrap();
    [authority, certificate, key]
}

#[test]
fn other_machines_are_answered_if_both_sides_show_certificates() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    let [authority, certificate, key] = certify(&node.home.join("tls/.docker"), node);
    let listen = ["--listen", "tcp://0.0.0.0:2376", "--tlscacert", &authority, "--tlscert", &certificate];
    let mut api = Api::serve_with(node, "tls", &[&listen[..], &["--tlskey", &key]].concat(), &[]).unwrap();
    // Who knows the server, and has nothing to show.
    let stranger = node.home.join("stranger");
    fs::create_dir_all(stranger.join(".docker")).unwrap();
    fs::copy(&authority, stranger.join(".docker/ca.pem")).unwrap();
    let address = format!("tcp://{}:2376", node.address);
    for client in Api::clients() {
        api.client = client;
        let ask = ["--tlsverify", "-H", &address, "info", "-f", "{{.Name}}"];
        assert_eq!(api.docker(&ask).ok(), "node1");
        let refused =
            finish(api.command(&api.client).env("HOME", &stranger).args(["--tlsverify", "-H", &address, "ps"]));
        assert!(refused.code == 1 && refused.stdout.is_empty(), "{refused}");
    }
}
