//! Common swarm operations for the tests, implemented with `skep` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::ensure;

use crate::http::Connection;
use crate::lab::{Lab, Node};
use crate::wait::slow;
use crate::wait_until;

/// One line of `service ps`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// `service.slot`.
    pub name: String,
    /// The image as specified, without its digest.
    pub image: String,
    /// The hostname of its node, empty before it has one.
    pub node: String,
    /// The desired state.
    pub desired: String,
    /// The current state and its age.
    pub current: String,
    /// Why the task failed or is pending.
    pub error: String,
}

/// Makes a swarm of all nodes of `lab`: the first `managers` of them managers, `node1` the first leader.
///
/// # Panics
/// When a command fails or a node does not become ready.
#[track_caller]
pub fn form(lab: &Lab, managers: usize) {
    let first = lab.node(1);
    init(first);
    for (index, node) in lab.nodes.iter().enumerate().skip(1) {
        let role = if index < managers { "manager" } else { "worker" };
        join(first, node, role).ok();
    }
    wait_until(Duration::from_secs(60), "all nodes to be ready", || {
        let listed = first.skep(&["node", "ls", "--format", "{{.Status}}"]);
        let ready = listed.stdout.lines().filter(|line| *line == "Ready").count();
        (ready == lab.nodes.len()).then_some(()).ok_or(listed.to_string())
    });
}

/// `swarm init` on `node`.
///
/// # Panics
/// When it fails.
#[track_caller]
pub fn init(node: &Node) -> String {
    let address = node.address.to_string();
    node.skep(&["swarm", "init", "--advertise-addr", &address]).ok()
}

/// `swarm join` on `node` with the token that `manager` gives for `role`.
#[track_caller]
pub fn join(manager: &Node, node: &Node, role: &str) -> crate::Finished {
    let token = manager.skep(&["swarm", "join-token", "-q", role]).ok();
    let manager_addr = format!("{}:2377", manager.address);
    let advertise_addr = node.address.to_string();
    node.skep(&["swarm", "join", "--token", &token, "--advertise-addr", &advertise_addr, &manager_addr])
}

/// The leader, as `node1` sees it, once every node is ready and every manager reachable.
///
/// # Panics
/// When two minutes (stretched on slow machines) pass without it.
#[track_caller]
pub fn wait_leader(lab: &Lab) -> &Node {
    wait_until(Duration::from_secs(120), "a leader and all nodes", || {
        let listed = lab.node(1).skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
        let is_whole = listed.stdout.lines().all(|line| line.contains(" Ready") && !line.contains("Unreachable"));
        let name = listed.stdout.lines().find_map(|line| line.strip_suffix(" Ready Leader"));
        lab.nodes.iter().find(|node| is_whole && Some(node.name.as_str()) == name).ok_or(listed.to_string())
    })
}

/// The tasks of `service` as `service ps` lists them, newest first within a slot.
///
/// # Panics
/// When the command fails.
#[must_use]
#[track_caller]
pub fn tasks(manager: &Node, service: &str) -> Vec<Task> {
    let format = "{{.Name}}|{{.Image}}|{{.Node}}|{{.DesiredState}}|{{.CurrentState}}|{{.Error}}";
    let listed = manager.skep(&["service", "ps", "--no-trunc", "--format", format, service]).ok();
    listed
        .lines()
        .map(|line| {
            let mut fields = line.trim().split('|').map(|field| field.trim().to_owned());
            let mut field = || fields.next().unwrap_or_default();
            Task {
                name: field().trim_start_matches("\\_ ").to_owned(),
                image: field().split('@').next().unwrap_or_default().to_owned(),
                node: field(),
                desired: field(),
                current: field(),
                error: field(),
            }
        })
        .collect()
}

/// The tasks of `service` whose current and desired states are both running.
///
/// # Panics
/// When the command fails.
#[must_use]
#[track_caller]
pub fn running(manager: &Node, service: &str) -> Vec<Task> {
    tasks(manager, service)
        .into_iter()
        .filter(|task| task.desired == "Running" && task.current.starts_with("Running"))
        .collect()
}

/// Waits until exactly `count` tasks of `service` run.
///
/// # Panics
/// When a minute and a half (stretched on slow machines) passes without it.
#[track_caller]
pub fn wait_running(manager: &Node, service: &str, count: usize) -> Vec<Task> {
    let description = format!("{count} running tasks of {service}");
    wait_until(Duration::from_secs(90), &description, || {
        let tasks = tasks(manager, service);
        let running: Vec<Task> = tasks
            .iter()
            .filter(|task| task.desired == "Running" && task.current.starts_with("Running"))
            .cloned()
            .collect();
        if running.len() == count { Ok(running) } else { Err(format!("{tasks:#?}")) }
    })
}

/// Waits until `node ls` on `manager` shows `status` for the node called `name`.
///
/// # Panics
/// After two minutes (scaled on slow hosts). The timeout is long because several lost nodes are marked down one after another.
#[track_caller]
pub fn wait_status(manager: &Node, name: &str, status: &str) {
    let description = format!("{name} to be {status}");
    let expected = format!("{name} {status}");
    wait_until(Duration::from_secs(120), &description, || {
        let listed = manager.skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}}"]);
        let found = listed.stdout.lines().any(|line| line == expected);
        found.then_some(()).ok_or(listed.to_string())
    });
}

/// The names of all running containers on `node`.
///
/// # Panics
/// When the command fails.
#[must_use]
#[track_caller]
pub fn containers(node: &Node) -> Vec<String> {
    let listed = node.skep(&["ps", "--format", "{{.Names}}"]).ok();
    listed.lines().map(ToOwned::to_owned).collect()
}

/// The running container on `node` that is a task of `service`.
///
/// # Panics
/// When there is none.
#[must_use]
#[track_caller]
pub fn container_of(node: &Node, service: &str) -> String {
    let prefix = format!("{service}.");
    let all = containers(node);
    match all.iter().find(|name| name.starts_with(&prefix)) {
        Some(name) => name.clone(),
        None => panic!("{} runs no task of {service}, but {all:?}", node.name),
    }
}

/// Fetches `path` from `port` of `node`, with `client` sending the request.
///
/// # Errors
/// The request fails, or the status is not 200.
pub fn fetch(client: &Node, node: &Node, port: u16, path: &str) -> Result<String, String> {
    match client.get(node.at(port), path) {
        Ok(response) if response.status == 200 => Ok(response.text()),
        Ok(response) => Err(format!("status {}: {}", response.status, response.text())),
        Err(error) => Err(format!("{error:#}")),
    }
}

/// A client that sends one request to a node, and returns the reason if it fails.
pub type Client<'a> = Box<dyn FnMut(&Node) -> Result<(), String> + Send + 'a>;

/// A client that requests the page on `port` over a new connection each time.
#[must_use]
pub fn passer_by(lab: &Lab, port: u16) -> Client<'_> {
    Box::new(move |node| fetch(lab.node(1), node, port, "/").map(drop))
}

/// A client that sends requests to the lab's nginx on `port` over one connection per node, for as long as the server keeps it open.
#[must_use]
pub fn regular(lab: &Lab, port: u16) -> Client<'_> {
    let mut open: BTreeMap<String, Connection<TcpStream>> = BTreeMap::new();
    Box::new(move |node| {
        let request = |connection: &mut Connection<TcpStream>| connection.ask("GET", "/lasting", "");
        let hangs = |error: &anyhow::Error| {
            let kind = error.downcast_ref().map(io::Error::kind);
            matches!(kind, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut))
        };
        match open.get_mut(&node.name).map(request) {
            Some(Ok(response)) if response.status == 200 => return Ok(()),
            Some(Ok(response)) => return Err(format!("status {}", response.status)),
            Some(Err(error)) if hangs(&error) => return Err(format!("a known connection: {error:#}")),
            // The server may close the connection between two requests; clients then retry (RFC 9112, section 9.3.1).
            Some(Err(_)) | None => {}
        }
        let address = node.at(port);
        let connected = lab.node(1).namespace.inside(move || Connection::to(address));
        let result = connected.and_then(|mut connection| {
            let status = request(&mut connection)?.status;
            ensure!(status == 200, "status {status}");
            Ok(connection)
        });
        open.insert(node.name.clone(), result.map_err(|error| format!("a new connection: {error:#}"))?);
        Ok(())
    })
}

/// A client that sends a datagram to `port`, from a new source port each time, and waits for the echo. Like other UDP clients, it retries a
/// lost datagram once.
#[must_use]
pub fn caller(lab: &Lab, port: u16) -> Client<'_> {
    Box::new(move |node| {
        let address = node.at(port);
        let echo = move || -> anyhow::Result<()> {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.set_read_timeout(Some(slow(Duration::from_secs(10))))?;
            socket.connect(address)?;
            socket.send(b"echo")?;
            let mut reply = [0; 8];
            let length = socket.recv(&mut reply)?;
            ensure!(reply.starts_with(b"echo") && length == 4, "another answer");
            Ok(())
        };
        let echoed = lab.node(1).namespace.inside(move || echo().or_else(|_| echo()));
        echoed.map_err(|error| format!("over UDP: {error:#}"))
    })
}

/// Runs `work` while a client requests the page on `port` from each node in turn, one connection at a time.
///
/// # Panics
/// When a request fails.
#[track_caller]
pub fn visited<T>(lab: &Lab, port: u16, work: impl FnOnce() -> T) -> T {
    let (done, failures) = under_load(&lab.nodes, vec![passer_by(lab, port)], work);
    assert!(failures.is_empty(), "{failures:#?}");
    done
}

/// Runs `work` while each client sends requests to the nodes in turn, and also returns the failed requests.
pub fn under_load<T>(nodes: &[Node], clients: Vec<Client<'_>>, work: impl FnOnce() -> T) -> (T, Vec<String>) {
    /// The number of requests that each client sends before the work starts.
    const VISITS: usize = 10;

    /// Stops the clients on drop, even if the work panics.
    struct Open<'a>(&'a AtomicBool);

    impl Drop for Open<'_> {
        fn drop(&mut self) {
            self.0.store(false, Ordering::SeqCst);
        }
    }

    let is_open = AtomicBool::new(true);
    // The channel closes once every client has started or panicked.
    let (started, all_started) = channel::<()>();
    let visit = |mut send_request: Client<'_>, started: Sender<()>| {
        let (mut started, mut failures) = (Some(started), Vec::new());
        for (visit, node) in nodes.iter().cycle().enumerate().take_while(|_| is_open.load(Ordering::SeqCst)) {
            if visit == VISITS {
                drop(started.take());
            }
            failures.extend(send_request(node).err().map(|error| format!("visit {visit}, {}: {error}", node.name)));
            thread::sleep(crate::paced(Duration::from_millis(10)));
        }
        failures
    };
    thread::scope(|scope| {
        let visit = &visit;
        let start = |client| {
            let started = started.clone();
            scope.spawn(move || visit(client, started))
        };
        let clients: Vec<_> = clients.into_iter().map(start).collect();
        drop(started);
        all_started.recv().ok();
        let open = Open(&is_open);
        let done = work();
        drop(open);
        let failures =
            clients.into_iter().flat_map(|client| client.join().unwrap_or_else(|panic| resume_unwind(panic)));
        (done, failures.collect())
    })
}

/// Waits until every node of `lab` serves a page on `port` that contains `expected`.
///
/// # Panics
/// When a minute (stretched on slow machines) passes without it.
#[track_caller]
pub fn wait_mesh(lab: &Lab, port: u16, expected: &str) {
    for node in &lab.nodes {
        let description = format!("{} to answer on port {port} with {expected:?}", node.name);
        wait_until(Duration::from_secs(60), &description, || {
            let page = fetch(lab.node(1), node, port, "/")?;
            page.contains(expected).then_some(()).ok_or(page)
        });
    }
}

/// Waits until `tasks` tasks of the lab's nginx have responded on `port` of every node: a running task may not be listening yet.
///
/// # Panics
/// When a minute (stretched on slow machines) passes without it.
#[track_caller]
pub fn wait_answers(lab: &Lab, port: u16, tasks: usize) {
    for node in &lab.nodes {
        let mut hosts = BTreeSet::new();
        wait_until(Duration::from_secs(60), &format!("{tasks} tasks to answer by way of {}", node.name), || {
            hosts.insert(fetch(lab.node(1), node, port, "/host")?);
            (hosts.len() >= tasks).then_some(()).ok_or(format!("{hosts:?}"))
        });
    }
}

/// The addresses that busybox's nslookup in `container` on `node` finds for `name`.
#[track_caller]
pub fn lookup(node: &Node, container: &str, name: &str) -> Vec<Ipv4Addr> {
    let output = node.skep(&["exec", container, "nslookup", name]);
    let mut addresses: Vec<Ipv4Addr> = output
        .stdout
        .lines()
        .skip_while(|line| !line.starts_with("Name:"))
        .filter(|line| line.starts_with("Address"))
        .filter_map(|line| line.split_whitespace().find_map(|field| field.parse().ok()))
        .collect();
    addresses.sort();
    addresses.dedup();
    addresses
}
