//! What of its speed a server keeps behind published ports, the routing mesh and an overlay: requests a second beside the
//! same server in its node's own namespace, octets beside a tunnel that is made by hand, and how long names take.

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
/// The same where ways are compared, each so many times in a round: a machine's speed changes within seconds.
const TURN_S: &str = "0.25";
const TURNS: usize = 6;
/// Clients at the same time.
const CLIENTS: &str = "16";
/// Their first address. The nodes' way to it is the one to anywhere.
const CLIENTS_FROM: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Connections within a minute, after which new ones are to be as fast as before.
const MANY: u64 = 100_000;
const LIMIT: Duration = Duration::from_secs(60);
/// Published services, among which one is to be as fast as alone.
const SERVICES: usize = 1000;
/// For all of them to run.
const STARTED: Duration = Duration::from_secs(600);
/// Of one container, within a second.
const QUESTIONS: u32 = 10_000;
/// Where br_netfilter is loaded, or built in, this is 1 in every new namespace.
const BRIDGED_TO_RULES: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// Where a container asks for names.
pub(crate) const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

/// A way to the server.
struct Way {
    name: &'static str,
    /// Where the clients are.
    from: Namespace,
    to: SocketAddr,
    /// The target rates of new connections and of keep-alive requests, relative to the first path's.
    target: [Option<f64>; 2],
    /// Requests a second: with a connection for each, and without.
    loads: [Vec<f64>; 2],
}

impl Way {
    fn new(name: &'static str, from: &Namespace, to: (Ipv4Addr, u16), target: [Option<f64>; 2]) -> Self {
        Self { name, from: from.clone(), to: to.into(), target, loads: [Vec::new(), Vec::new()] }
    }

    /// Requests a second, and how many there were.
    fn load(&self, is_new: bool, seconds: &str) -> Result<(f64, u64)> {
        if !self.to.ip().is_loopback() {
            self.change_client()?;
        }
        self.load_as_before(is_new, seconds)
    }

    /// The same, from the address that the last clients had.
    fn load_as_before(&self, is_new: bool, seconds: &str) -> Result<(f64, u64)> {
        let mut command = self.from.command();
        // It knows whole seconds only, and tells what it has seen when it is interrupted; not while it still begins.
        command.args(["timeout", "--preserve-status", "-s", "INT", seconds, "wrk", "-t1", "-c", CLIENTS, "-d", LOAD_S]);
        // The server ends connections by itself, but for one page.
        let page = if is_new { "" } else { "lasting" };
        let said = run(command.arg(format!("http://{}/{page}", self.to)))?.success()?;
        let number = |before: &str, after: &str| -> Option<&str> {
            let line = said.lines().find(|line| line.contains(before) && line.contains(after))?;
            line.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))
        };
        let rate = number("Requests/sec:", "").context("wrk tells no rate")?.parse()?;
        let count = number("requests in", "").context("wrk tells no count")?.parse()?;
        Ok((rate, count))
    }

    /// Has the next clients ask from an address of their own: the ports of one are used up by connections that have ended,
    /// long before a server has seen as many as it does in a minute.
    fn change_client(&self) -> Result<()> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let client = Ipv4Addr::from(CLIENTS_FROM.to_bits() + NEXT.fetch_add(1, Ordering::Relaxed));
        self.from.tool(&["ip", "address", "add", &format!("{client}/32"), "dev", "lo"])?;
        let (server, client) = (self.to.ip().to_string(), client.to_string());
        self.from.tool(&["ip", "route", "replace", &server, "dev", "br0", "src", &client]).map(drop)
    }
}

/// Prints medians of `rounds`, each way's load in turn.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(3)?;
    let (near, far, plain) = (lab.node(1), lab.node(2), lab.node(3));
    let _agent = metrics::agent(far)?;
    swarm::init(near);
    swarm::join(near, far, "worker").ok();
    by_hand(plain, near)?;
    near.skep(&["run", "-d", "--name", "own", "--network", "host", "nginx"]).ok();
    near.skep(&["run", "-d", "--name", "published", "-p", "8081:80", "nginx"]).ok();
    near.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let here = format!("node.hostname=={}", near.name);
    let words = ["service", "create", "--name", "web", "--network", "app", "-p", "8080:80", "--constraint", &here];
    near.skep(&[&words[..], &["nginx"]].concat()).ok();
    let (outside, inside) = (&lab.switch, &near.namespace);
    let at = |node: &Node, port: u16| (node.address, port);
    let mut ways = [
        Way::new("in the node's own namespace", outside, at(near, 80), [None, None]),
        Way::new("mesh, task on the entered node", outside, at(near, 8080), [Some(0.75), Some(0.6)]),
        Way::new("mesh, no task there", outside, at(far, 8080), [Some(0.6), None]),
        Way::new("run -p", outside, at(near, 8081), [Some(0.9), None]),
        Way::new("by hand: a veth and one rule", outside, at(plain, 8081), [None, None]),
        Way::new("by hand: one rule and a tunnel", outside, at(plain, 8080), [None, None]),
        Way::new("own namespace, from 127.0.0.1", inside, (Ipv4Addr::LOCALHOST, 80), [None, None]),
        Way::new("run -p, from 127.0.0.1", inside, (Ipv4Addr::LOCALHOST, 8081), [Some(0.9), None]),
    ];
    for way in &ways {
        wait_until(LIMIT, way.name, || way.load(true, "1").map(drop).map_err(|error| error.to_string()));
    }
    compare(&mut ways, rounds)?;
    if std::path::Path::new(BRIDGED_TO_RULES).exists() {
        let set = |value| [near, far].iter().try_for_each(|node| show_bridged_to_rules(&node.namespace, value));
        print!("\nAgain as on a kernel without br_netfilter, which shows bridged frames to the rules for routed ones:");
        set("0")?;
        compare(&mut ways, rounds)?;
        set("1")?;
        println!();
    }
    after_many(near, &ways[1], rounds)?;
    tunnels(&lab, rounds)?;
    names(near)?;
    virtual_address(near, rounds)?;
    // On a node that has none of them.
    among_many(&lab, &ways[1], &ways[4], rounds)
}

/// Prints what the ways make of so many rounds.
fn compare(ways: &mut [Way], rounds: usize) -> Result<()> {
    ways.iter_mut().for_each(|way| way.loads = Default::default());
    for round in 0..rounds * TURNS {
        let count = ways.len();
        for turn in 0..count {
            let way = &mut ways[if round.is_multiple_of(2) { turn } else { count - 1 - turn }];
            for (kind, is_new) in [true, false].into_iter().enumerate() {
                let (rate, _) = way.load(is_new, TURN_S)?;
                way.loads[kind].push(rate);
            }
        }
    }
    print(ways);
    Ok(())
}

fn show_bridged_to_rules(at: &Namespace, value: &'static str) -> Result<()> {
    at.inside(move || Ok(std::fs::write(BRIDGED_TO_RULES, value)?))
}

/// The least that it takes, on a node without any rule of ours: port 8081 leads to a server in a namespace of its own, with no
/// bridge and no filter, and 8080 to such a one on the `other` node, which has the end of a tunnel to itself.
fn by_hand(node: &Node, other: &Node) -> Result<()> {
    let [here, there] = [node, other].map(|node| {
        node.skep(&["run", "-d", "--name", "plain", "--network", "none", "nginx"]).ok();
        namespace_of(node, "plain")
    });
    let tunnel = |to: &Node| format!("type vxlan id 79 dstport 4792 srcport 49152 49279 remote {}", to.address);
    tool(&node.namespace, &format!("ip link add here type veth peer name eth1 netns {}", here.net.display()))?;
    tool(&node.namespace, &format!("ip link add there {}", tunnel(other)))?;
    tool(&other.namespace, &format!("ip link add eth1 netns {} {}", there.net.display(), tunnel(node)))?;
    for (inside, link, subnet) in [(&here, "here", "10.251.0"), (&there, "there", "10.252.0")] {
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

/// Where a container's network is.
pub(crate) fn namespace_of(node: &Node, container: &str) -> Namespace {
    let id = node.skep(&["inspect", "--format", "{{.Id}}", container]).ok();
    let net = node.run_root.join("netns").join(id.get(..12).unwrap_or_default());
    Namespace { net, uts: node.namespace.uts.clone() }
}

fn print(ways: &[Way]) {
    println!(
        "\nrequests a second of nginx ({CLIENTS} clients); in brackets: as parts of those in its node's own namespace"
    );
    println!("{:36}{:>34}{:>34}", "", "new connections", "lasting connections");
    for way in ways {
        // Who asks from 127.0.0.1 is compared with who does the same.
        let beside = ways.iter().find(|first| first.to.ip().is_loopback() == way.to.ip().is_loopback()).unwrap_or(way);
        print!("{:36}", way.name);
        for (kind, target) in way.target.iter().enumerate() {
            let (rate, part) = (median(&way.loads[kind]), Part::of(&way.loads[kind], &beside.loads[kind]));
            let part = if way.to == beside.to { String::new() } else { format!(" ({part})") };
            let goal = target.map(|goal| format!(" ≥{goal}")).unwrap_or_default();
            print!("{:>34}", format!("{rate:.0}{part}{goal}"));
        }
        println!();
    }
}

/// Whether connections that have ended stand in the way of new ones. Each round begins with a node that tracks none.
fn after_many(node: &Node, way: &Way, rounds: usize) -> Result<()> {
    let mut parts = Vec::new();
    for _ in 0..rounds {
        let others = std::fs::read_dir(node.run_root.join("netns"))?.map(|entry| Ok(entry?.path()));
        for net in others.chain([Ok(node.namespace.net.clone())]).collect::<Result<Vec<_>>>()? {
            tool(&Namespace { net, uts: node.namespace.uts.clone() }, "conntrack --flush")?;
        }
        let ((before, mut made), begun) = (way.load(true, "1")?, Instant::now());
        while made < MANY && begun.elapsed() < LIMIT {
            made += way.load(true, LOAD_S)?.1;
        }
        ensure!(made >= MANY, "only {made} connections were made within a minute");
        parts.push(way.load(true, "1")?.0 / before);
    }
    println!("{}: after {MANY} connections, {:.2} of the new ones before them (≥1)", way.name, median(&parts));
    Ok(())
}

/// Whether other services stand in the way of one, each with a port and a task on one of the nodes. They take minutes to start, and
/// a machine's speed changes: so each rate counts as a part of one `beside` it.
fn among_many(lab: &Lab, way: &Way, beside: &Way, rounds: usize) -> Result<()> {
    let parts = || -> Result<Vec<f64>> {
        (0..rounds * TURNS).map(|_| Ok(way.load(true, TURN_S)?.0 / beside.load(true, TURN_S)?.0)).collect()
    };
    let alone = parts()?;
    backends(lab, 1)?;
    make_services(&lab.nodes[..1], SERVICES - 1, |number| {
        format!("--name many{number} -p {}:80 --stop-grace-period 0s busybox sleep 100000", 10_000 + number)
    })?;
    wait_until(STARTED, "all services to run", || {
        let listed = lab.node(1).skep(&["service", "ls", "--format", "{{.Replicas}}"]).ok();
        let running = listed.lines().filter(|replicas| *replicas == "1/1").count();
        (running == SERVICES).then_some(()).ok_or(format!("{running} of {SERVICES}"))
    });
    let part = Part::of(&parts()?, &alone);
    println!("{}: among {SERVICES} services, {part} of the new ones with one (≥0.95)", way.name);
    backends(lab, SERVICES)
}

/// How long the agent of the node without them takes for each change, while a service among so many gets tasks and loses them.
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
    let (more, less) = times.split_at(times.len() / 2);
    let (more, less) = (median(more), median(less));
    println!("another node's agent, among {services}: a backend more {more:.1} ms, one less {less:.1} ms (≤50)");
    Ok(())
}

/// An overlay beside a VXLAN link in each node's namespace.
fn tunnels(lab: &Lab, rounds: usize) -> Result<()> {
    const OTHER_PORT: &str = "4790";
    let (near, far) = (lab.node(1), lab.node(2));
    for (own, other, address) in [(near, far, "10.250.0.1/24"), (far, near, "10.250.0.2/24")] {
        let (local, remote) = (own.address.to_string(), other.address.to_string());
        let link = ["ip", "link", "add", "hand", "type", "vxlan", "id", "77", "dstport", OTHER_PORT];
        own.namespace.tool(&[&link[..], &["local", &local, "remote", &remote, "dev", "eth0"]].concat())?;
        own.namespace.tool(&["ip", "addr", "add", address, "dev", "hand"])?;
        own.namespace.tool(&["ip", "link", "set", "hand", "up"])?;
    }
    let container = |node: &Node| -> Result<(Namespace, Ipv4Addr)> {
        node.skep(&["run", "-d", "--name", "end", "--network", "app", "busybox", "sleep", "100000"]).ok();
        let address = node.skep(&["inspect", "--format", "{{.NetworkSettings.Networks.app.IPAddress}}", "end"]).ok();
        Ok((namespace_of(node, "end"), address.parse()?))
    };
    let (server, address) = container(near)?;
    let (client, _) = container(far)?;
    let plain = (near.namespace.clone(), far.namespace.clone(), Ipv4Addr::new(10, 250, 0, 1));
    let (first, second) = (bridged_by_hand(near, far, 1)?, bridged_by_hand(far, near, 2)?);
    let ways = [plain, (server, client, address), (first, second, Ipv4Addr::new(10, 249, 0, 1))];
    let mut found: [[Vec<f64>; 2]; 3] = Default::default();
    for _ in 0..rounds * TURNS {
        for (way, (server, client, address)) in ways.iter().enumerate() {
            let (rate, latency) = stream(server, client, *address)?;
            found[way][0].push(rate);
            found[way][1].push(latency);
        }
    }
    let [hand, overlay, bridged] = &found;
    let parts = |of: &[Vec<f64>; 2]| [0, 1].map(|kind| Part::of(&of[kind], &hand[kind]));
    let ([rate, latency], [of_rate, of_latency]) = (overlay.each_ref().map(|all| median(all)), parts(overlay));
    println!(
        "overlay: {rate:.0} MB/s ({of_rate} of a VXLAN made by hand, ≥0.97), {latency:.1} µs there and back ({of_latency}, ≤1.05)"
    );
    let [of_rate, of_latency] = parts(bridged);
    println!("by hand, behind a veth and a bridge: {of_rate}, and {of_latency}");
    let mut work: [Vec<f64>; 3] = Default::default();
    for _ in 0..rounds * TURNS * TURNS {
        for (times, (server, client, address)) in work.iter_mut().zip(&ways) {
            times.push(there_and_back(server, client, *address)?);
        }
    }
    let [overlay, bridged] = [1, 2].map(|way| Part::of(&work[way], &work[0]));
    println!(
        "there and back where nobody has to be woken: the overlay {overlay}, by hand behind a veth and a bridge {bridged}"
    );
    Ok(())
}

/// Seconds for some round trips of which one thread has both ends. That is the kernel's work on the way and nothing else: it differs by
/// a hundredth from turn to turn, where two threads differ by a tenth.
fn there_and_back(server: &Namespace, client: &Namespace, address: Ipv4Addr) -> Result<f64> {
    let listener = server.inside(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    let to = SocketAddr::from((address, listener.local_addr()?.port()));
    let asking = client.inside(move || Ok(TcpStream::connect_timeout(&to, LIMIT)?))?;
    let (answering, begun) = (listener.accept()?.0, Instant::now());
    for (mut from, mut to) in [(&asking, &answering), (&answering, &asking)].repeat(200) {
        from.write_all(b"?")?;
        to.read_exact(&mut [0])?;
    }
    Ok(begun.elapsed().as_secs_f64())
}

/// The least that it takes for containers to share a tunnel, without any rule. Returns where this node's container is, whose
/// address ends in `number`.
fn bridged_by_hand(node: &Node, other: &Node, number: u8) -> Result<Namespace> {
    let [wire, inside] = ["wire", "inside"].map(|name| {
        node.skep(&["run", "-d", "--name", name, "--network", "none", "busybox", "sleep", "100000"]).ok();
        namespace_of(node, name)
    });
    let (local, remote, place) = (node.address, other.address, wire.net.display());
    let tunnel =
        format!("ip link add tunnel netns {place} type vxlan id 78 dstport 4791 local {local} remote {remote}");
    for (at, line) in [
        (&node.namespace, tunnel.as_str()),
        (&wire, "ip link add br0 up type bridge"),
        (&wire, "ip link set tunnel mtu 1450 master br0 up"),
        (&inside, &format!("ip link add eth0 mtu 1450 up type veth peer name port mtu 1450 netns {place}")),
        (&wire, "ip link set port master br0 up"),
        (&inside, &format!("ip address add 10.249.0.{number}/24 dev eth0")),
    ] {
        tool(at, line)?;
    }
    // Not every kernel shows bridged frames to rules.
    show_bridged_to_rules(&wire, "0").ok();
    Ok(inside)
}

fn tool(at: &Namespace, line: &str) -> Result<()> {
    at.tool(&line.split(' ').collect::<Vec<_>>()).map(drop)
}

/// Octets a second in millions from client to server, and how many microseconds one takes there and back.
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
        // In small pieces it would be the receiver that is measured.
        Ok(std::io::copy(&mut BufReader::with_capacity(PIECE, stream), &mut std::io::sink())?)
    });
    let (latency, begun) = client.inside(move || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, port)), LIMIT)?;
        stream.set_nodelay(true)?;
        let (mut octet, begun) = ([7; 1], Instant::now());
        for _ in 0..PINGS {
            stream.write_all(&octet)?;
            stream.read_exact(&mut octet)?;
        }
        let latency = begun.elapsed().as_secs_f64() * 1e6 / f64::from(PINGS);
        let (octets, begun) = (vec![7; PIECE], Instant::now());
        while begun.elapsed() < Duration::from_millis(250) {
            stream.write_all(&octets)?;
        }
        Ok((latency, begun))
    })?;
    let received = serving.join().map_err(|_| anyhow::anyhow!("the receiver panicked"))??;
    // Precise enough: nobody sends petabytes in a second.
    #[allow(clippy::cast_precision_loss)]
    Ok((received as f64 / 1e6 / begun.elapsed().as_secs_f64(), latency))
}

/// One container asks one task, by its service's address and by its own.
fn virtual_address(node: &Node, rounds: usize) -> Result<()> {
    let (client, mut ways) = (namespace_of(node, "end"), Vec::new());
    // Its own ports would be used up within seconds, whomever it asks.
    tool(&client, "sysctl -w net.ipv4.tcp_max_tw_buckets=1000")?;
    for name in ["tasks.web", "web"] {
        let address = swarm::lookup(node, "end", name).pop().with_context(|| format!("{name} is not known"))?;
        ways.push(Way::new(name, &client, (address, 80), [None, None]));
    }
    for (kind, (is_new, name)) in [(true, "new"), (false, "lasting")].into_iter().enumerate() {
        for turn in 0..2 * rounds {
            let way = &mut ways[turn % 2];
            let (rate, _) = way.load_as_before(is_new, LOAD_S)?;
            way.loads[kind].push(rate);
        }
        let (own, rate) = (median(&ways[0].loads[kind]), median(&ways[1].loads[kind]));
        println!("a virtual address, {name} connections: {rate:.0} a second ({:.2} of the task's own)", rate / own);
    }
    Ok(())
}

/// How long a container waits for the address of a service, and how many of ten thousand questions within a second stay unanswered.
fn names(node: &Node) -> Result<()> {
    let inside = namespace_of(node, "end");
    let mut times = inside.inside(|| {
        let ask = || {
            let begun = Instant::now();
            dns::ask_udp(RESOLVER, "web").map(|_| begun.elapsed().as_secs_f64() * 1000.0)
        };
        (0..500).map(|_| ask()).collect::<Result<Vec<f64>>>()
    })?;
    times.sort_by(f64::total_cmp);
    println!(
        "a name: {:.2} ms, one in a hundred {:.2} ms or more (≤0.3)",
        median(&times),
        times[times.len() * 99 / 100]
    );
    let (lost, took) = inside.inside(|| dns::lost_of(RESOLVER, "web", QUESTIONS, Duration::from_secs(1)))?;
    println!("{QUESTIONS} names within {:.2} s: {lost} without an answer (0)", took.as_secs_f64());
    Ok(())
}
