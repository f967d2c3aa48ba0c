//! A swarm with routes, its backends and its clients.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::api::{finish, script};
use skep_tests::images::whoami;
use skep_tests::pebble::Pebble;
use skep_tests::program::{Followed, tool};
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

pub(super) const LIMIT: Duration = Duration::from_secs(90);
/// A certificate lifetime that outlasts any test.
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
/// The URL of most tests' service.
pub(super) const WEB: &str = "https://web.internal/";
/// Debian's Python: the first on the search path may not see Debian's modules.
const PYTHON: &str = "/usr/bin/python3";

/// Runs skep with the words of `line`.
#[track_caller]
pub(super) fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

/// A field of `route ls` for the first route of `host`.
pub(super) fn route_field(manager: &Node, host: &str, field: &str) -> Result<String, String> {
    let listed = manager.skep(&["route", "ls", "--format", &format!("{{{{.Host}}}}|{{{{.{field}}}}}")]);
    let value = listed.stdout.lines().find_map(|line| line.strip_prefix(host)?.strip_prefix('|'));
    value.map(str::to_owned).ok_or(listed.to_string())
}

/// Waits until `route ls` shows an error with `expected` for `host`, and returns it.
#[track_caller]
pub(super) fn wait_route_error(manager: &Node, host: &str, expected: &str) -> String {
    wait_until(LIMIT, &format!("an error of {host} with {expected:?}"), || {
        let error = route_field(manager, host, "Error")?;
        if error.contains(expected) { Ok(error) } else { Err(error) }
    })
}

/// Waits until the node has `count` proxy processes, and returns their IDs.
#[track_caller]
pub(super) fn wait_proxies(node: &Node, count: usize) -> Vec<i32> {
    wait_until(LIMIT, &format!("{count} proxies on {}", node.name), || {
        let proxies = node.proxies();
        if proxies.len() == count { Ok(proxies) } else { Err(format!("{proxies:?}")) }
    })
}

/// What `curl --include` has printed.
pub(super) struct Response(pub(super) Finished);

impl Response {
    /// 0 if the transfer failed.
    pub(super) fn status(&self) -> u16 {
        let status = self.0.stdout.split(' ').nth(1).filter(|_| self.0.code == 0);
        status.and_then(|status| status.parse().ok()).unwrap_or(0)
    }

    /// The rest of the first line that starts with `prefix`, in any case.
    #[track_caller]
    pub(super) fn value(&self, prefix: &str) -> String {
        let mut lines = self.0.stdout.lines().filter_map(|line| line.split_at_checked(prefix.len()));
        let Some((_, value)) = lines.find(|(start, _)| start.eq_ignore_ascii_case(prefix)) else {
            panic!("no line starts with {prefix:?}:\n{}", self.0);
        };
        value.trim().to_owned()
    }

    /// Asserts the status, and whole lines of the headers or the body, in any case.
    #[track_caller]
    pub(super) fn assert(&self, status: u16, lines: &[&str]) {
        assert_eq!(self.status(), status, "{}", self.0);
        for expected in lines {
            let found = self.0.stdout.lines().any(|line| line.trim().eq_ignore_ascii_case(expected));
            assert!(found, "no line {expected:?}:\n{}", self.0);
        }
    }
}

/// A lab whose nodes form a swarm. If the test fails, dropping it prints the routes, the tasks and the logs.
pub(super) struct Site<'a> {
    pub(super) lab: &'a Lab,
    /// The root certificates that clients trust.
    pub(super) roots: PathBuf,
}

impl<'a> Site<'a> {
    /// Forms the swarm, and turns the proxy on.
    pub(super) fn new(lab: &'a Lab, managers: usize) -> Self {
        let site = Self::without_proxy(lab, managers);
        site.run("swarm update --proxy on");
        site
    }

    pub(super) fn without_proxy(lab: &'a Lab, managers: usize) -> Self {
        lab.push(&whoami::image().unwrap()).unwrap();
        swarm::form(lab, managers);
        let site = Self { lab, roots: lab.directory().join("roots.pem") };
        site.trust(&site.run("route ca"));
        site
    }

    pub(super) fn trust(&self, root_pem: &str) {
        writeln!(File::options().create(true).append(true).open(&self.roots).unwrap(), "{root_pem}").unwrap();
    }

    /// Starts an ACME server, and makes the swarm use it.
    pub(super) fn start_acme(&self, lifetime: Duration) -> Pebble {
        let pebble = Pebble::start(self.lab, lifetime).unwrap();
        self.trust(&pebble.root_pem);
        self.run(&format!("swarm update {}", pebble.flags));
        pebble
    }

    /// Runs a command that has to succeed on node1.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        skep(self.lab.node(1), line).ok()
    }

    /// Like [`Self::run`], with a file as the last argument.
    #[track_caller]
    pub(super) fn run_with_file(&self, line: &str, file: &Path) -> String {
        let args: Vec<&str> = line.split(' ').chain(file.to_str()).collect();
        self.lab.node(1).skep(&args).ok()
    }

    /// Creates a service of the image `whoami`.
    #[track_caller]
    pub(super) fn create(&self, name: &str, flags: &str) {
        self.run(&format!("service create -d --name {name} --update-monitor 0s {flags} whoami"));
    }

    /// Creates a service on node1 that runs a script of `clients/routes` with this machine's Python.
    pub(super) fn create_python(&self, name: &str, file: &str, flags: &str) {
        self.run_with_file(&format!("config create {name}"), &script("routes").join(file));
        self.run(&format!(
            "service create -d --name {name} {flags} --constraint node.hostname==node1 --config src={name},target=/server.py \
             --mount type=bind,src=/usr,dst=/usr,ro --mount type=bind,src=/usr/lib,dst=/lib,ro \
             --mount type=bind,src=/usr/lib64,dst=/lib64,ro busybox {PYTHON} /server.py"
        ));
    }

    /// Serves WebSockets, events and uploads at `streams.internal`.
    pub(super) fn create_streams(&self) {
        let routes = "--route streams.internal:8000,compress --route streams.internal/ws:8001";
        self.create_python("streams", "streams_server.py", routes);
        self.wait_everywhere("https://streams.internal/");
    }

    /// Writes a file as `htpasswd` does, with the user alice.
    pub(super) fn htpasswd(&self, password: &str) -> PathBuf {
        let path = self.lab.directory().join("htpasswd");
        fs::write(&path, format!("alice:{}\n", tool(&["openssl", "passwd", "-apr1", password]).unwrap())).unwrap();
        path
    }

    /// A client script of `clients/routes`, with the roots as its first argument.
    pub(super) fn python(&self, file: &str) -> Command {
        let mut command = self.lab.switch.command();
        command.arg(PYTHON).arg(script("routes").join(file)).arg(&self.roots);
        command
    }

    /// curl with the words of `line`. It connects to `node`, whichever host the URL names.
    pub(super) fn curl(&self, node: &Node, line: &str) -> Command {
        let mut command = self.lab.switch.command();
        command.args(["curl", "-q", "-sS", "--noproxy", "*", "--max-time", "60", "--cacert"]).arg(&self.roots);
        command.args(["--connect-to", &format!("::{}:", node.address)]).args(line.split_whitespace());
        command
    }

    #[track_caller]
    pub(super) fn request(&self, node: &Node, line: &str) -> Response {
        Response(finish(self.curl(node, line).arg("--include")))
    }

    /// Repeats a request until it gets `status`.
    #[track_caller]
    pub(super) fn wait(&self, node: &Node, line: &str, status: u16) -> Response {
        wait_until(LIMIT, &format!("status {status} from {}", node.name), || {
            let response = self.request(node, line);
            if response.status() == status { Ok(response) } else { Err(response.0.to_string()) }
        })
    }

    #[track_caller]
    pub(super) fn wait_everywhere(&self, url: &str) {
        for node in &self.lab.nodes {
            self.wait(node, url, 200);
        }
    }

    /// Waits until `count` tasks have answered through each node.
    #[track_caller]
    pub(super) fn wait_tasks(&self, line: &str, count: usize) {
        for node in &self.lab.nodes {
            let mut tasks = BTreeSet::new();
            wait_until(LIMIT, &format!("{count} tasks to answer through {}", node.name), || {
                tasks.insert(self.wait(node, line, 200).value("task="));
                (tasks.len() >= count).then_some(()).ok_or(format!("{tasks:?}"))
            });
        }
    }

    /// Waits until the node refuses connections to the URL's port.
    #[track_caller]
    pub(super) fn wait_refused(&self, node: &Node, url: &str) {
        const COULD_NOT_CONNECT: i32 = 7;
        wait_until(LIMIT, &format!("{} to refuse connections", node.name), || {
            let Response(finished) = self.request(node, url);
            (finished.code == COULD_NOT_CONNECT).then_some(()).ok_or(finished.to_string())
        });
    }

    /// A field, such as `Subject`, of the certificate with which the node serves `url`. The request has to succeed.
    #[track_caller]
    pub(super) fn certificate_field(&self, node: &Node, url: &str, field: &str) -> String {
        let response = self.request(node, &format!("--write-out %{{certs}} {url}"));
        response.assert(200, &[]);
        response.value(&format!("{field}:"))
    }

    /// Runs `work` while a WebSocket to `streams.internal` through each node exchanges messages. None may close.
    pub(super) fn with_websockets(&self, work: impl FnOnce()) {
        let mut command = self.python("websocket_client.py");
        command.arg("streams.internal").args(self.lab.nodes.iter().map(|node| node.address.to_string()));
        let mut client = Followed::start(&mut command).unwrap();
        if client.next(1) == ["open"] {
            work();
            kill(Pid::from_raw(client.pid().try_into().unwrap()), Signal::SIGTERM).unwrap();
        }
        // After a failure, this shows the client's traceback.
        client.until("closed normally");
        assert_eq!(client.finish().unwrap(), 0);
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let show = |node: &Node, arguments: &[&str]| match node.try_skep(arguments) {
            Ok(finished) => eprintln!("{finished}"),
            Err(error) => eprintln!("{error:#}"),
        };
        if let Some(manager) = self.lab.nodes.iter().find(|node| !node.agents().is_empty()) {
            show(manager, &["route", "ls"]);
            let nodes = self.lab.nodes.iter().map(|node| node.name.as_str());
            show(manager, &["node", "ps", "--no-trunc"].into_iter().chain(nodes).collect::<Vec<_>>());
        }
        self.lab.nodes.iter().for_each(|node| show(node, &["route", "logs", "--tail", "10"]));
    }
}
