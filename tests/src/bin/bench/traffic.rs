//! The overhead of published ports, the routing mesh and overlays: requests per second versus the same server in its node's namespace,
//! throughput versus a manually configured tunnel, and DNS latency.

use std::io::{BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_tests::namespace::Namespace;
use skep_tests::program::run;
use skep_tests::{Lab, Node, dns, swarm, wait_until};

use crate::measure::{Part, median};
use crate::metrics;
use crate::services::make_services;

/// How long each load lasts, in seconds.
const LOAD_S: &str = "2";
/// The load duration when paths are compared, each `TURNS` times per round: a host's speed varies within seconds.
const TURN_S: &str = "0.25";
const TURNS: usize = 6;
/// The number of concurrent clients.
const CLIENTS: &str = "16";
/// The clients' first address, which nodes reach through their default route.
const CLIENTS_FROM: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// The number of connections within a minute after which new ones should be as fast as before.
const MANY: u64 = 100_000;
const LIMIT: Duration = Duration::from_secs(60);
/// The number of published services among which one should be as fast as it is alone.
const SERVICES: usize = 1000;
/// The timeout for all those services to start.
const STARTED: Duration = Duration::from_secs(600);
/// The number of DNS queries that one container sends within a second.
const QUERIES: u32 = 10_000;
/// Where br_netfilter is loaded, or built in, this is 1 in every new namespace.
const BRIDGED_TO_RULES: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// A container's embedded DNS server.
pub(crate) const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

/// A network path to the server.
struct TrafficPath {
    name: &'static str,
    /// The clients' namespace.
    from: Namespace,
    to: SocketAddr,
    /// The target rates of new connections and of keep-alive requests, relative to the first path's.
    target: [Option<f64>; 2],
    /// Requests per second: with a new connection for each, and with keep-alive.
    loads: [Vec<f64>; 2],
}

impl TrafficPath {
    fn new(name: &'static str, from: &Namespace, to: (Ipv4Addr, u16), target: [Option<f64>; 2]) -> Self {
        Self { name, from: from.clone(), to: to.into(), target, loads: [Vec::new(), Vec::new()] }
    }

    /// Runs a load, and returns the requests per second and their total.
    fn load(&self, is_new: bool, seconds: &str) -> Result<(f64, u64)> {
        if !self.to.ip().is_loopback() {
            self.change_client()?;
        }
        self.load_as_before(is_new, seconds)
    }

    /// Like `load`, but reuses the previous clients' address.
    fn load_as_before(&self, is_new: bool, seconds: &str) -> Result<(f64, u64)> {
        let mut command = self.from.command();
        // `wrk` takes only whole seconds, but prints its results when interrupted, unless it is still starting.
        command.args(["timeout", "--preserve-status", "-s", "INT", seconds, "wrk", "-t1", "-c", CLIENTS, "-d", LOAD_S]);
        // The server closes each connection, except for the page `lasting`.
        let page = if is_new { "" } else { "lasting" };
        let output = run(command.arg(format!("http://{}/{page}", self.to)))?.success()?;
        let number = |before: &str, after: &str| -> Option<&str> {
            let line = output.lines().find(|line| line.contains(before) && line.contains(after))?;
            line.split_whitespace().find(|field| field.starts_with(|c: char| c.is_ascii_digit()))
        };
        let rate = number("Requests/sec:", "").context("wrk tells no rate")?.parse()?;
        let count = number("requests in", "").context("wrk tells no count")?.parse()?;
        Ok((rate, count))
    }

    /// Gives the next clients a new source address: closed connections exhaust one address's ports long before the server has handled a
    /// minute's worth.
    fn change_client(&self) -> Result<()> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let client = Ipv4Addr::from(CLIENTS_FROM.to_bits() + NEXT.fetch_add(1, Ordering::Relaxed));
        self.from.tool(&["ip", "address", "add", &format!("{client}/32"), "dev", "lo"])?;
        let (server, client) = (self.to.ip().to_string(), client.to_string());
        self.from.tool(&["ip", "route", "replace", &server, "dev", "br0", "src", &client]).map(drop)
    }
}

/// Prints medians of `rounds`, loading each path in turn.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(3)?;
    let (local, remote, plain) = (lab.node(1), lab.node(2), lab.node(3));
    let _agent = metrics::agent(remote)?;
    swarm::init(local);
    swarm::join(local, remote, "worker").ok();
    by_hand(plain, local)?;
    local.skep(&["run", "-d", "--name", "own", "--network", "host", "nginx"]).ok();
    local.skep(&["run", "-d", "--name", "published", "-p", "8081:80", "nginx"]).ok();
    local.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let constraint = format!("node.hostname=={}", local.name);
    let args = ["service", "create", "--name", "web", "--network", "app", "-p", "8080:80", "--constraint", &constraint];
    local.skep(&[&args[..], &["nginx"]].concat()).ok();
    let (outside, inside) = (&lab.switch, &local.namespace);
    let at = |node: &Node, port: u16| (node.address, port);
    let mut paths = [
        TrafficPath::new("in the node's own namespace", outside, at(local, 80), [None, None]),
        TrafficPath::new("mesh, task on the entered node", outside, at(local, 8080), [Some(0.75), Some(0.6)]),
        TrafficPath::new("mesh, no task there", outside, at(remote, 8080), [Some(0.6), None]),
        TrafficPath::new("run -p", outside, at(local, 8081), [Some(0.9), None]),
        TrafficPath::new("by hand: a veth and one rule", outside, at(plain, 8081), [None, None]),
        TrafficPath::new("by hand: one rule and a tunnel", outside, at(plain, 8080), [None, None]),
        TrafficPath::new("own namespace, from 127.0.0.1", inside, (Ipv4Addr::LOCALHOST, 80), [None, None]),
        TrafficPath::new("run -p, from 127.0.0.1", inside, (Ipv4Addr::LOCALHOST, 8081), [Some(0.9), None]),
    ];
    for path in &paths {
        wait_until(LIMIT, path.name, || path.load(true, "1").map(drop).map_err(|error| error.to_string()));
    }
    compare(&mut paths, rounds)?;
    if std::path::Path::new(BRIDGED_TO_RULES).exists() {
        let set = |value| [local, remote].iter().try_for_each(|node| show_bridged_to_rules(&node.namespace, value));
        print!("\nAgain as on a kernel without br_netfilter, which shows bridged frames to the rules for routed ones:");
        set("0")?;
        compare(&mut paths, rounds)?;
        set("1")?;
        println!();
    }
    after_many(local, &paths[1], rounds)?;
    tunnels(&lab, rounds)?;
    names(local)?;
    virtual_address(local, rounds)?;
    // The baseline is on a node that has none of the services.
    among_many(&lab, &paths[1], &paths[4], rounds)
}

/// Loads each path for `rounds` rounds and prints the results.
fn compare(paths: &mut [TrafficPath], rounds: usize) -> Result<()> {
    paths.iter_mut().for_each(|path| path.loads = Default::default());
    for round in 0..rounds * TURNS {
        let count = paths.len();
        for index in 0..count {
            let path = &mut paths[if round.is_multiple_of(2) { index } else { count - 1 - index }];
            for (kind, is_new) in [true, false].into_iter().enumerate() {
                let (rate, _) = path.load(is_new, TURN_S)?;
                path.loads[kind].push(rate);
            }
        }
    }
    print(paths);
    Ok(())
}

fn show_bridged_to_rules(at: &Namespace, value: &'static str) -> Result<()> {
    at.inside(move || Ok(std::fs::write(BRIDGED_TO_RULES, value)?))
}

/// The minimal manual setup, on a node without skep's rules: port 8081 is forwarded to a server in its own namespace, with no bridge and no
/// filter, and 8080 to such a server on the `other` node, through a dedicated tunnel.
fn by_hand(node: &Node, other: &Node) -> Result<()> {
    let [local_netns, remote_netns] = [node, other].map(|node| {
        node.skep(&["run", "-d", "--name", "plain", "--network", "none", "nginx"]).ok();
        namespace_of(node, "plain")
    });
    let tunnel = |to: &Node| format!("type vxlan id 79 dstport 4792 srcport 49152 49279 remote {}", to.address);
    tool(&node.namespace, &format!("ip link add here type veth peer name eth1 netns {}", local_netns.net.display()))?;
    tool(&node.namespace, &format!("ip link add there {}", tunnel(other)))?;
    tool(&other.namespace, &format!("ip link add eth1 netns {} {}", remote_netns.net.display(), tunnel(node)))?;
    for (inside, link, subnet) in [(&local_netns, "here", "10.251.0"), (&remote_netns, "there", "10.252.0")] {
        for (at, link, host) in [(&node.namespace, link, 1), (inside, "eth1", 2)] {
            tool(at, &format!("ip address add {subnet}.{host}/24 dev {link}"))?;
            tool(at, &format!("ip link set {link} up"))?;
        }
        tool(inside, &format!("ip route add default via {subnet}.1"))?;
    }
    node.namespace.inside(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
    let rules = "table ip hand {\n chain in { type nat hook prerouting priority -100\n\
                 tcp dport 8081 dnat to 10.251.0.2:80\n tcp dport 8080 dnat to 10.252.0.2:80\n }\n}";
    node.namespace.tool(&["nft", rules]).map(drop)
}

/// A container's network namespace.
pub(crate) fn namespace_of(node: &Node, container: &str) -> Namespace {
    let id = node.skep(&["inspect", "--format", "{{.Id}}", container]).ok();
    let net = node.run_root.join("netns").join(id.get(..12).unwrap_or_default());
    Namespace { net, uts: node.namespace.uts.clone() }
}

fn print(paths: &[TrafficPath]) {
    println!(
        "\nrequests a second of nginx ({CLIENTS} clients); in brackets: as parts of those in its node's own namespace"
    );
    println!("{:36}{:>34}{:>34}", "", "new connections", "lasting connections");
    for path in paths {
        // Loopback paths are compared with a loopback baseline.
        let baseline =
            paths.iter().find(|first| first.to.ip().is_loopback() == path.to.ip().is_loopback()).unwrap_or(path);
        print!("{:36}", path.name);
        for (kind, target) in path.target.iter().enumerate() {
            let (rate, part) = (median(&path.loads[kind]), Part::of(&path.loads[kind], &baseline.loads[kind]));
            let part = if path.to == baseline.to { String::new() } else { format!(" ({part})") };
            let goal = target.map(|goal| format!(" ≥{goal}")).unwrap_or_default();
            print!("{:>34}", format!("{rate:.0}{part}{goal}"));
        }
        println!();
    }
}

/// Measures whether closed connections slow down new ones. Each round starts with an empty conntrack table.
fn after_many(node: &Node, path: &TrafficPath, rounds: usize) -> Result<()> {
    let mut parts = Vec::new();
    for _ in 0..rounds {
        let others = std::fs::read_dir(node.run_root.join("netns"))?.map(|entry| Ok(entry?.path()));
        for net in others.chain([Ok(node.namespace.net.clone())]).collect::<Result<Vec<_>>>()? {
            tool(&Namespace { net, uts: node.namespace.uts.clone() }, "conntrack --flush")?;
        }
        let ((before, mut connections), start) = (path.load(true, "1")?, Instant::now());
        while connections < MANY && start.elapsed() < LIMIT {
            connections += path.load(true, LOAD_S)?.1;
        }
        ensure!(connections >= MANY, "only {connections} connections were made within a minute");
        parts.push(path.load(true, "1")?.0 / before);
    }
    println!("{}: after {MANY} connections, {:.2} of the new ones before them (≥1)", path.name, median(&parts));
    Ok(())
}

/// Measures whether other services, each with a port and a task on one of the nodes, slow down a service. They take minutes to start and a
/// host's speed varies, so each rate is taken relative to `baseline`.
fn among_many(lab: &Lab, path: &TrafficPath, baseline: &TrafficPath, rounds: usize) -> Result<()> {
    let parts = || -> Result<Vec<f64>> {
        (0..rounds * TURNS).map(|_| Ok(path.load(true, TURN_S)?.0 / baseline.load(true, TURN_S)?.0)).collect()
    };
    let single_service = parts()?;
    backends(lab, 1)?;
    make_services(&lab.nodes[..1], SERVICES - 1, |number| {
        format!("--name many{number} -p {}:80 --stop-grace-period 0s busybox sleep 100000", 10_000 + number)
    })?;
    wait_until(STARTED, "all services to run", || {
        let listed = lab.node(1).skep(&["service", "ls", "--format", "{{.Replicas}}"]).ok();
        let running = listed.lines().filter(|replicas| *replicas == "1/1").count();
        (running == SERVICES).then_some(()).ok_or(format!("{running} of {SERVICES}"))
    });
    let part = Part::of(&parts()?, &single_service);
    println!("{}: among {SERVICES} services, {part} of the new ones with one (≥0.95)", path.name);
    backends(lab, SERVICES)
}

/// Measures how long the agent of the node without tasks takes per change, while one of `services` services scales up and down.
fn backends(lab: &Lab, services: usize) -> Result<()> {
    let spent = || -> Result<[f64; 2]> {
        let page = metrics::scrape(lab.node(2))?;
        Ok([
            metrics::sum(&page, "skep_network_apply_seconds_sum")?,
            metrics::sum(&page, "skep_network_apply_seconds_count")?,
        ])
    };
    let mut times = Vec::new();
    for replicas in [2, 3, 4, 5, 6, 5, 4, 3, 2, 1] {
        let [before, counted] = spent()?;
        lab.node(1).skep(&["service", "scale", "-d", &format!("web={replicas}")]).ok();
        thread::sleep(Duration::from_secs(1));
        let [after, count] = spent()?;
        times.push((after - before) * 1000.0 / (count - counted).max(1.0));
    }
    let (scale_up, scale_down) = times.split_at(times.len() / 2);
    let (scale_up, scale_down) = (median(scale_up), median(scale_down));
    println!(
        "another node's agent, among {services}: a backend more {scale_up:.1} ms, one less {scale_down:.1} ms (≤50)"
    );
    Ok(())
}

/// Compares an overlay with a plain VXLAN link in each node's namespace.
fn tunnels(lab: &Lab, rounds: usize) -> Result<()> {
    const OTHER_PORT: &str = "4790";
    let (node_a, node_b) = (lab.node(1), lab.node(2));
    for (host, other, address) in [(node_a, node_b, "10.250.0.1/24"), (node_b, node_a, "10.250.0.2/24")] {
        let (local, remote) = (host.address.to_string(), other.address.to_string());
        let link = ["ip", "link", "add", "hand", "type", "vxlan", "id", "77", "dstport", OTHER_PORT];
        host.namespace.tool(&[&link[..], &["local", &local, "remote", &remote, "dev", "eth0"]].concat())?;
        host.namespace.tool(&["ip", "addr", "add", address, "dev", "hand"])?;
        host.namespace.tool(&["ip", "link", "set", "hand", "up"])?;
    }
    let container = |node: &Node| -> Result<(Namespace, Ipv4Addr)> {
        node.skep(&["run", "-d", "--name", "end", "--network", "app", "busybox", "sleep", "100000"]).ok();
        let address = node.skep(&["inspect", "--format", "{{.NetworkSettings.Networks.app.IPAddress}}", "end"]).ok();
        Ok((namespace_of(node, "end"), address.parse()?))
    };
    let (server, address) = container(node_a)?;
    let (client, _) = container(node_b)?;
    let plain = (node_a.namespace.clone(), node_b.namespace.clone(), Ipv4Addr::new(10, 250, 0, 1));
    let (first, second) = (bridged_by_hand(node_a, node_b, 1)?, bridged_by_hand(node_b, node_a, 2)?);
    let paths = [plain, (server, client, address), (first, second, Ipv4Addr::new(10, 249, 0, 1))];
    let mut found: [[Vec<f64>; 2]; 3] = Default::default();
    for _ in 0..rounds * TURNS {
        for (index, (server, client, address)) in paths.iter().enumerate() {
            let (rate, latency) = stream(server, client, *address)?;
            found[index][0].push(rate);
            found[index][1].push(latency);
        }
    }
    let [hand, overlay, bridged] = &found;
    let parts = |samples: &[Vec<f64>; 2]| [0, 1].map(|kind| Part::of(&samples[kind], &hand[kind]));
    let ([rate, latency], [of_rate, of_latency]) = (overlay.each_ref().map(|all| median(all)), parts(overlay));
    println!(
        "overlay: {rate:.0} MB/s ({of_rate} of a VXLAN made by hand, ≥0.97), {latency:.1} µs there and back ({of_latency}, ≤1.05)"
    );
    let [of_rate, of_latency] = parts(bridged);
    println!("by hand, behind a veth and a bridge: {of_rate}, and {of_latency}");
    let mut work: [Vec<f64>; 3] = Default::default();
    for _ in 0..rounds * TURNS * TURNS {
        for (times, (server, client, address)) in work.iter_mut().zip(&paths) {
            times.push(measure_round_trips(server, client, *address)?);
        }
    }
    let [overlay, bridged] = [1, 2].map(|index| Part::of(&work[index], &work[0]));
    println!(
        "there and back where nobody has to be woken: the overlay {overlay}, by hand behind a veth and a bridge {bridged}"
    );
    Ok(())
}

/// Seconds for a series of round trips with both ends in one thread. That measures only the kernel's work, and varies by 1% between runs,
/// where two threads vary by 10%.
fn measure_round_trips(server: &Namespace, client: &Namespace, address: Ipv4Addr) -> Result<f64> {
    let listener = server.inside(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    let to = SocketAddr::from((address, listener.local_addr()?.port()));
    let client_end = client.inside(move || Ok(TcpStream::connect_timeout(&to, LIMIT)?))?;
    let (server_end, start) = (listener.accept()?.0, Instant::now());
    for (mut from, mut to) in [(&client_end, &server_end), (&server_end, &client_end)].repeat(200) {
        from.write_all(b"?")?;
        to.read_exact(&mut [0])?;
    }
    Ok(start.elapsed().as_secs_f64())
}

/// The minimal setup for containers to share a tunnel, without any rules. Returns the namespace of this node's container, whose address
/// ends in `number`.
fn bridged_by_hand(node: &Node, other: &Node, number: u8) -> Result<Namespace> {
    let [wire, inside] = ["wire", "inside"].map(|name| {
        node.skep(&["run", "-d", "--name", name, "--network", "none", "busybox", "sleep", "100000"]).ok();
        namespace_of(node, name)
    });
    let (local, remote, wire_netns) = (node.address, other.address, wire.net.display());
    let tunnel =
        format!("ip link add tunnel netns {wire_netns} type vxlan id 78 dstport 4791 local {local} remote {remote}");
    for (at, line) in [
        (&node.namespace, tunnel.as_str()),
        (&wire, "ip link add br0 up type bridge"),
        (&wire, "ip link set tunnel mtu 1450 master br0 up"),
        (&inside, &format!("ip link add eth0 mtu 1450 up type veth peer name port mtu 1450 netns {wire_netns}")),
        (&wire, "ip link set port master br0 up"),
        (&inside, &format!("ip address add 10.249.0.{number}/24 dev eth0")),
    ] {
        tool(at, line)?;
    }
    // Not every kernel passes bridged frames to netfilter.
    show_bridged_to_rules(&wire, "0").ok();
    Ok(inside)
}

fn tool(at: &Namespace, line: &str) -> Result<()> {
    at.tool(&line.split(' ').collect::<Vec<_>>()).map(drop)
}

/// The throughput from client to server in MB/s, and the round-trip time in microseconds.
fn stream(server: &Namespace, client: &Namespace, address: Ipv4Addr) -> Result<(f64, f64)> {
    const PINGS: u32 = 2000;
    const PIECE: usize = 1 << 17;
    let listener = server.inside(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    let port = listener.local_addr()?.port();
    let serving = thread::spawn(move || -> Result<u64> {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut octet = [0; 1];
        for _ in 0..PINGS {
            stream.read_exact(&mut octet)?;
            stream.write_all(&octet)?;
        }
        // With small reads, the receiver would be the bottleneck.
        Ok(std::io::copy(&mut BufReader::with_capacity(PIECE, stream), &mut std::io::sink())?)
    });
    let (latency, started_at) = client.inside(move || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, port)), LIMIT)?;
        stream.set_nodelay(true)?;
        let (mut octet, started_at) = ([7; 1], Instant::now());
        for _ in 0..PINGS {
            stream.write_all(&octet)?;
            stream.read_exact(&mut octet)?;
        }
        let latency = started_at.elapsed().as_secs_f64() * 1e6 / f64::from(PINGS);
        let (octets, started_at) = (vec![7; PIECE], Instant::now());
        while started_at.elapsed() < Duration::from_millis(250) {
            stream.write_all(&octets)?;
        }
        Ok((latency, started_at))
    })?;
    let received = serving.join().map_err(|_| anyhow::anyhow!("the receiver panicked"))??;
    // `f64` is precise enough for these byte counts.
    #[allow(clippy::cast_precision_loss)]
    Ok((received as f64 / 1e6 / started_at.elapsed().as_secs_f64(), latency))
}

/// One container loads one task, through the service's VIP and through the task's address.
fn virtual_address(node: &Node, rounds: usize) -> Result<()> {
    let (client, mut paths) = (namespace_of(node, "end"), Vec::new());
    // Otherwise the client would exhaust its ports within seconds, whatever the destination.
    tool(&client, "sysctl -w net.ipv4.tcp_max_tw_buckets=1000")?;
    for name in ["tasks.web", "web"] {
        let address = swarm::lookup(node, "end", name).pop().with_context(|| format!("{name} is not known"))?;
        paths.push(TrafficPath::new(name, &client, (address, 80), [None, None]));
    }
    for (kind, (is_new, name)) in [(true, "new"), (false, "lasting")].into_iter().enumerate() {
        for pass in 0..2 * rounds {
            let path = &mut paths[pass % 2];
            let (rate, _) = path.load_as_before(is_new, LOAD_S)?;
            path.loads[kind].push(rate);
        }
        let (direct, rate) = (median(&paths[0].loads[kind]), median(&paths[1].loads[kind]));
        println!("a virtual address, {name} connections: {rate:.0} a second ({:.2} of the task's own)", rate / direct);
    }
    Ok(())
}

/// Measures a container's DNS latency for a service name, and how many of ten thousand queries within a second go unanswered.
fn names(node: &Node) -> Result<()> {
    let inside = namespace_of(node, "end");
    let mut times = inside.inside(|| {
        let query = || {
            let start = Instant::now();
            dns::ask_udp(RESOLVER, "web").map(|_| start.elapsed().as_secs_f64() * 1000.0)
        };
        (0..500).map(|_| query()).collect::<Result<Vec<f64>>>()
    })?;
    times.sort_by(f64::total_cmp);
    println!(
        "a name: {:.2} ms, one in a hundred {:.2} ms or more (≤0.3)",
        median(&times),
        times[times.len() * 99 / 100]
    );
    let (lost, took) = inside.inside(|| dns::lost_of(RESOLVER, "web", QUERIES, Duration::from_secs(1)))?;
    println!("{QUERIES} names within {:.2} s: {lost} without an answer (0)", took.as_secs_f64());
    Ok(())
}
