//! What crosses between nodes: overlays, virtual addresses, names, the routing mesh.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use skep_tests::images::tutorial::welcome;
use skep_tests::lab::{MIXED, PREPARED};
use skep_tests::pty::Terminal;
use skep_tests::swarm::{self, container_of, lookup, wait_mesh, wait_running};
use skep_tests::{Lab, Node, leaks, wait_until};

fn inside(address: Ipv4Addr, prefix: &str) -> bool {
    address.to_string().starts_with(prefix)
}

/// The node that runs a task of `service`.
fn holder<'a>(lab: &'a Lab, service: &str) -> &'a Node {
    let task = wait_running(lab.node(1), service, 1).remove(0);
    lab.nodes.iter().find(|node| node.name == task.node).unwrap()
}

/// Waits until `name` has `count` addresses for `container` on `node`.
#[track_caller]
fn wait_names(node: &Node, container: &str, name: &str, count: usize) -> Vec<Ipv4Addr> {
    wait_until(Duration::from_secs(30), &format!("{count} addresses of {name}"), || {
        let found = lookup(node, container, name);
        if found.len() == count { Ok(found) } else { Err(format!("{found:?}")) }
    })
}

#[test]
fn overlays_names_and_virtual_addresses() {
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let id =
        one.skep(&["network", "create", "--driver", "overlay", "--attachable", "--subnet", "10.20.0.0/24", "app"]).ok();
    assert_eq!(id.len(), 25, "{id}");
    let listed = one.skep(&["network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]).ok();
    for network in ["app overlay swarm", "ingress overlay swarm", "skep_gwbridge bridge local"] {
        assert!(listed.contains(network), "no {network} in:\n{listed}");
    }
    let create = |words: &[&str]| {
        let mut all = vec!["service", "create", "-d", "--network", "app", "--name"];
        all.extend_from_slice(words);
        one.skep(&all).ok()
    };
    create(&["web", "--replicas", "3", "--publish", "8080:80", "nginx:alpine"]);
    create(&["client", "--constraint", "node.hostname==node2", "busybox", "sleep", "100000"]);
    create(&["listed", "--replicas", "2", "--endpoint-mode", "dnsrr", "nginx"]);
    wait_running(one, "web", 3);
    wait_running(one, "listed", 2);
    let node = holder(&lab, "client");
    let client = container_of(node, "client");
    let sh = |script: &str| node.skep(&["exec", &client, "sh", "-c", script]);

    // Names: the service's one address, its tasks' addresses, none in the way of others.
    let virtual_address = wait_names(node, &client, "web", 1)[0];
    assert!(inside(virtual_address, "10.20.0."), "{virtual_address}");
    // A running task is known to the manager before every node has been told of it.
    let tasks = wait_names(node, &client, "tasks.web", 3);
    assert!(!tasks.contains(&virtual_address) && tasks.iter().all(|address| inside(*address, "10.20.0.")));
    // No virtual address in this mode.
    wait_names(node, &client, "listed", 2);
    let shown = one.skep(&["service", "inspect", "--format", "{{json .Endpoint.VirtualIPs}}", "web"]).ok();
    assert!(shown.contains(&format!("{virtual_address}/24")), "{shown}");
    let told = one.skep(&["network", "inspect", "-v", "--format", "{{json .Services}}", "app"]).ok();
    assert!(told.contains(&format!("\"VIP\":\"{virtual_address}\"")), "{told}");
    sh("nslookup nobody-knows-this").fails(1);
    assert!(sh("cat /etc/resolv.conf").ok().contains("nameserver 127.0.0.11"));

    // Traffic, across nodes, by the address of each task and by the service's.
    for address in &tasks {
        wait_until(Duration::from_secs(20), &format!("an answer from {address}"), || {
            let page = sh(&format!("timeout 3 wget -q -O - http://{address}/"));
            page.stdout.contains(&welcome("alpine")).then_some(()).ok_or(page.to_string())
        });
    }
    let mut hosts = BTreeSet::new();
    wait_until(Duration::from_secs(30), "every task to be asked through the one address", || {
        let said = sh("timeout 3 wget -q -O - http://web/host");
        hosts.insert(said.stdout.trim().to_owned());
        hosts.remove("");
        (hosts.len() == 3).then_some(()).ok_or(format!("{hosts:?}\n{said}"))
    });
    let command = node.command(&["exec", "-it", &client, "ping", "-c", "1", "web"]);
    let mut terminal = Terminal::start(&command, 24, 80).unwrap();
    terminal.expect("1 packets transmitted, 1 packets received").unwrap();
    assert_eq!(terminal.finish().unwrap(), 0);
    let mtu = sh("cat /sys/class/net/eth0/mtu").ok();
    assert_eq!(mtu, "1450", "the underlay's less VXLAN's own");
    sh("ping -c 1 -s 1400 web").ok();
    assert_eq!(
        sh(&format!("wget -q -O - http://{}/v2/", lab.registry.address)).ok(),
        "{}",
        "out, by the gateway bridge"
    );

    // Really VXLAN: seen on the wire between the nodes.
    let far = wait_running(one, "web", 3).into_iter().find(|task| task.node != "node2").unwrap();
    let far = lab.nodes.iter().find(|node| node.name == far.node).unwrap();
    let capture = lab.capture_vxlan(2).unwrap();
    for address in &tasks {
        sh(&format!("ping -c 1 {address}")).ok();
    }
    let seen = capture.finish().unwrap();
    assert!(seen.contains("VXLAN") && seen.contains("vni "), "{seen}");
    assert!(
        seen.contains(&format!("{}.", node.address)) && seen.contains(&format!("> {}.4789", far.address)),
        "{seen}"
    );
    assert!(!seen.contains("ARP"), "neighbours are known, not asked for:\n{seen}");

    // A plain container may join, for the network is attachable.
    let answer = one.skep(&["run", "--rm", "--network", "app", "busybox", "wget", "-q", "-O", "-", "http://web/"]);
    assert!(answer.ok().contains(&welcome("alpine")));

    // Names follow the tasks.
    one.skep(&["service", "scale", "-d", "web=1"]).ok();
    wait_names(node, &client, "tasks.web", 1);
    for _ in 0..6 {
        assert!(sh("wget -q -O - http://web/").ok().contains(&welcome("alpine")));
    }
    one.skep(&["service", "rm", "web", "client", "listed"]).ok();
    wait_until(Duration::from_secs(40), "the network to be free", || {
        let removed = one.skep(&["network", "rm", "app"]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
}

#[test]
fn the_routing_mesh() {
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    if std::env::var_os(MIXED).is_some() {
        let has_ipvs = |number| lab.node(number).skep(&["info"]).ok().to_lowercase().contains("ipvs");
        assert_eq!([1, 2].map(has_ipvs), [true, false]);
    }
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "2", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 2);
    // Every node answers, also the one without a task, and asks all tasks in turn.
    swarm::wait_answers(&lab, 8080, 2);
    // From a machine outside the swarm.
    let there = lab.node(3).at(8080);
    let page = lab.switch.inside(move || skep_tests::http::get(there, "/")).unwrap();
    assert!(page.text().contains(&welcome("latest")));
    // Servers see who asks, whichever node lets it in: each asks both tasks in turn, and one node has none.
    let clients = |lab: &Lab| {
        let nodes: Vec<_> = lab.nodes.iter().map(|node| node.at(8080)).collect();
        let asked = nodes.into_iter().flat_map(|node| [node; 2]);
        let ask = move || {
            asked.map(|node| Ok(skep_tests::http::get(node, "/client")?.text())).collect::<Result<BTreeSet<_>, _>>()
        };
        lab.switch.inside(ask).unwrap()
    };
    assert_eq!(clients(&lab), BTreeSet::from([format!("{}\n", lab.gateway())]));

    // Host mode: only where a task is.
    one.skep(&[
        "service",
        "create",
        "-d",
        "--name",
        "local",
        "--constraint",
        "node.hostname==node2",
        "--publish",
        "mode=host,target=80,published=8090",
        "nginx:alpine",
    ])
    .ok();
    wait_running(one, "local", 1);
    wait_until(Duration::from_secs(20), "the port of the host", || {
        let page = swarm::fetch(one, lab.node(2), 8090, "/")?;
        page.contains(&welcome("alpine")).then_some(()).ok_or(page)
    });
    assert!(swarm::fetch(one, lab.node(3), 8090, "/").is_err());

    // A second port, added later; a removed one is closed.
    one.skep(&["service", "update", "--publish-add", "published=8081,target=80", "web"]).ok();
    wait_mesh(&lab, 8081, &welcome("latest"));
    wait_mesh(&lab, 8080, &welcome("latest"));
    // As docker has it, for whoever relies on that.
    one.skep(&[
        "service",
        "update",
        "--publish-rm",
        "80",
        "--publish-add",
        "published=8080,target=80,source=masquerade",
        "web",
    ])
    .ok();
    wait_until(Duration::from_secs(20), "the nodes to stand for their clients", || {
        let clients = clients(&lab);
        clients.iter().all(|client| client.starts_with("10.255.")).then_some(()).ok_or(format!("{clients:?}"))
    });

    // What a user finds who looks inside with the ordinary tools.
    let sandbox = one.run_root.join("netns/ingress_sbox");
    let enter = format!("--net={}", sandbox.display());
    let look = |words: &[&str]| {
        let mut all = vec!["nsenter", &enter];
        all.extend_from_slice(words);
        skep_tests::program::tool(&all).unwrap()
    };
    assert!(look(&["ip", "-o", "-4", "address"]).contains("10.255.0."));
    let information = one.skep(&["info"]).ok();
    let rules = look(&["nft", "list", "ruleset"]);
    if information.to_lowercase().contains("ipvs") {
        let servers = look(&["ipvsadm", "-Ln"]);
        assert!(servers.contains("rr") && servers.contains("10.255.0."), "{servers}");
    } else {
        assert!(information.contains("nftables"), "{information}");
        assert!(rules.contains("numgen") && rules.contains("dnat"), "{rules}");
    }
    let bridge = one.skep(&["network", "inspect", "skep_gwbridge"]).ok();
    assert!(bridge.contains("ingress-sbox"), "{bridge}");
    assert_eq!(bridge, one.skep(&["network", "inspect", "docker_gwbridge"]).ok(), "its old name is understood");
    one.skep(&["service", "update", "--publish-rm", "80", "web"]).ok();
    wait_until(Duration::from_secs(20), "the port to be closed", || match swarm::fetch(one, lab.node(3), 8080, "/") {
        Err(_) => Ok(()),
        Ok(page) => Err(page),
    });
    one.skep(&["service", "rm", "web", "local"]).ok();
}

#[test]
fn services_outside_of_the_swarms_networks() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let create = |name: &str, network: &str| {
        let words = ["service", "create", "--detach=false", "--name", name, "--network", network];
        one.skep(&[&words[..], &["busybox", "sleep", "100000"]].concat()).ok()
    };
    // The machine's own network: nothing has to be made for it, and nothing is waited for.
    assert!(create("on-host", "host").contains("converged"));
    let addresses = one.skep(&["exec", &container_of(one, "on-host"), "ip", "-o", "address"]).ok();
    assert!(addresses.contains(&format!("{}/24", one.address)), "{addresses}");
    let named = "name=bridge,driver-opt=com.docker.network.endpoint.ifname=lan0";
    assert!(create("on-bridge", named).contains("converged"));
    let container = container_of(one, "on-bridge");
    let addresses = one.skep(&["exec", &container, "ip", "-o", "address"]).ok();
    let bridge = one.skep(&["network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", "bridge"]).ok();
    let subnet = bridge.rsplit_once('.').unwrap().0;
    let own = addresses.lines().find(|line| line.contains(&format!("inet {subnet}.")));
    assert!(own.is_some_and(|line| line.contains("lan0")), "{addresses} has no lan0 of {bridge}");
    let registry = format!("http://{}/v2/", lab.registry.address);
    one.skep(&["exec", &container, "wget", "-q", "-O", "-", &registry]).ok();
    one.skep(&["service", "rm", "on-host", "on-bridge"]).ok();
}

#[test]
fn a_name_comes_before_the_beginning_of_another_networks_id() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let bridge = one.skep(&["network", "create", "meadow"]).ok();
    let name = &bridge[..3];
    let is = |what: &str| one.skep(&["network", "inspect", "--format", "{{.Name}} {{.Driver}}", name]).ok() == what;
    assert!(is("meadow bridge"));
    one.skep(&["run", "-d", "--name", "before", "--network", name, "busybox", "sleep", "1000"]).ok();
    one.skep(&["network", "create", "--driver", "overlay", "--attachable", name]).ok();
    assert!(is(&format!("{name} overlay")));
    one.skep(&["network", "create", name]).fails_saying(1, &["already exists"]);
    one.skep(&["network", "create", "--driver", "overlay", "meadow"]).fails_saying(1, &["already exists"]);
    let file = lab.directory().join("stack.yaml");
    std::fs::write(&file, "services: {a: {image: busybox}}\nnetworks: {default: {name: meadow}}\n").unwrap();
    let plan = one.skep(&["stack", "plan", "-c", file.to_str().unwrap(), "app"]);
    assert!(plan.stdout.contains("will be refused: network with name meadow already exists"), "{plan}");
    one.skep(&["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "app"]).fails_saying(1, &["already exists"]);

    one.skep(&["run", "-d", "--name", "after", "--network", name, "busybox", "sleep", "1000"]).ok();
    one.skep(&["network", "connect", name, "before"]).ok();
    let is_on_it = |container: &str| {
        let format = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}";
        one.skep(&["inspect", "--format", format, container]).ok().split(' ').any(|network| network == name)
    };
    assert!(is_on_it("before") && is_on_it("after"));
    one.skep(&["network", "disconnect", name, "before"]).ok();
    assert!(!is_on_it("before"));

    one.skep(&["rm", "-f", "before", "after"]).ok();
    one.skep(&["network", "rm", name]).ok();
    wait_until(Duration::from_secs(20), "the overlay to be gone", || {
        is("meadow bridge").then_some(()).ok_or("it is there".to_owned())
    });
    one.skep(&["network", "rm", name]).ok();
    one.skep(&["network", "inspect", "meadow"]).fails_saying(1, &["not found"]);
}

#[test]
fn on_a_worker_too_a_name_comes_before_the_beginning_of_an_id() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let bridge = two.skep(&["network", "create", "--subnet", "10.81.0.0/24", "meadow"]).ok();
    let name = &bridge[..8];
    let addresses = || two.skep(&["run", "--rm", "--network", name, "busybox", "ip", "address"]).ok();
    assert!(addresses().contains("10.81.0."));
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.82.0.0/24", name]).ok();
    assert!(addresses().contains("10.82.0."));

    // What was lent to the containers of a node that has left holds no network.
    two.skep(&["run", "-d", "--name", "left", "--network", name, "busybox", "sleep", "1000"]).ok();
    two.skep(&["swarm", "leave"]).ok();
    wait_until(Duration::from_secs(20), "the overlay to be free", || {
        let removed = one.skep(&["network", "rm", name]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
    two.skep(&["rm", "-f", "left"]).ok();
}

#[test]
fn what_the_swarm_has_forgotten_of_a_container_is_lent_again() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.83.0.0/24", "app"]).ok();
    let run = |node: &Node, name: &str, address: &str| {
        node.skep(&["run", "-d", "--name", name, "--network", "app", "--ip", address, "busybox", "sleep", "1000"])
    };
    run(two, "keeps", "10.83.0.100").ok();
    run(two, "loses", "10.83.0.101").ok();
    two.skep(&["network", "create", "--config-only", "--subnet", "10.84.0.0/24", "settings"]).ok();
    let own = ["network", "create", "-d", "bridge", "--scope", "swarm", "--config-from", "settings", "--attachable"];
    one.skep(&[&own[..], &["own"]].concat()).ok();
    two.skep(&["run", "-d", "--name", "holds", "--network", "own", "busybox", "sleep", "1000"]).ok();
    two.skep(&["swarm", "leave"]).ok();
    wait_until(Duration::from_secs(30), "an address to be free", || {
        let said = run(one, "asks", "10.83.0.101");
        (said.code == 0).then_some(()).ok_or(said.to_string())
    });
    one.skep(&["node", "rm", "node2"]).ok();
    wait_until(Duration::from_secs(30), "the agent to end", || {
        two.agents().is_empty().then_some(()).ok_or("it runs".to_owned())
    });
    swarm::join(one, two, "worker").ok();
    assert_eq!(wait_names(one, "asks", "keeps", 1), [Ipv4Addr::new(10, 83, 0, 100)]);
    assert_ne!(wait_names(one, "asks", "loses", 1), [Ipv4Addr::new(10, 83, 0, 101)]);
    for name in ["keeps", "loses"] {
        wait_until(Duration::from_secs(30), name, || {
            let said = one.skep(&["exec", "asks", "ping", "-c", "1", "-W", "1", name]);
            (said.code == 0).then_some(()).ok_or(said.to_string())
        });
    }
    // The agent tells of one container after the other: once the second is known, so is the first.
    two.skep(&["rename", "holds", "held"]).ok();
    two.skep(&["rename", "keeps", "kept"]).ok();
    wait_names(one, "asks", "kept", 1);
    one.skep(&["network", "rm", "own"]).fails_saying(1, &["in use by container"]);
    one.skep(&["rm", "-f", "asks"]).ok();
    two.skep(&["rm", "-f", "kept", "loses", "held"]).ok();
}

#[test]
fn a_subnets_route_and_a_containers_namespace_are_put_back() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let id = node.skep(&["run", "-d", "-p", "8080:80", "nginx"]).ok();
    let get = || node.get(node.at(8080), "/").map(drop).map_err(|error| format!("{error:#}"));
    wait_until(Duration::from_secs(30), "the server", get);
    let address = node.skep(&["inspect", "--format", "{{.NetworkSettings.Networks.bridge.IPAddress}}", &id]).ok();
    let subnet = format!("{}.0/16", address.rsplit_once('.').unwrap().0);
    node.namespace.tool(&["ip", "route", "del", &subnet]).unwrap();
    node.namespace.tool(&["sh", "-c", "echo 0 >/proc/sys/net/ipv4/conf/skep0/forwarding"]).unwrap();
    let namespace = node.skep(&["inspect", "--format", "{{.NetworkSettings.SandboxKey}}", &id]).ok();
    node.namespace.tool(&["umount", "-l", &namespace]).unwrap();
    let said = node.skep(&["network", "doctor", "--repair"]).stdout;
    assert!(said.contains(&format!("the route to {subnet}")) && said.contains("skep0/forwarding"), "{said}");
    wait_until(Duration::from_secs(30), "the server again", get);
    let said = node.skep(&["network", "doctor"]).stdout;
    assert!(!said.contains("skep0"), "{said}");
    node.skep(&["rm", "-f", &id]).ok();
}

#[test]
fn where_a_subnet_is_full_the_next_one_goes_on() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let create = ["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.20.0.0/29"];
    let second = ["--subnet", "10.21.0.0/24", "--gateway", "10.21.0.9", "app"];
    one.skep(&[&create[..], &["--subnet", "10.20.0.0/24", "app"]].concat()).fails_saying(1, &["overlaps"]);
    one.skep(&[&create[..], &second].concat()).ok();
    let format = "{{range .IPAM.Config}}{{.Subnet}} {{.Gateway}};{{end}}";
    let shown = one.skep(&["network", "inspect", "--format", format, "app"]).ok();
    assert_eq!(shown, "10.20.0.0/29 10.20.0.1;10.21.0.0/24 10.21.0.9;");
    let words = ["service", "create", "-d", "--name", "web", "--replicas", "6", "--network", "app", "nginx"];
    one.skep(&words).ok();
    wait_running(one, "web", 6);
    one.skep(&["run", "-d", "--name", "client", "--network", "app", "busybox", "sleep", "100000"]).ok();
    let tasks = wait_names(one, "client", "tasks.web", 6);
    assert!(["10.20.0.", "10.21.0."].iter().all(|subnet| tasks.iter().any(|task| inside(*task, subnet))), "{tasks:?}");
    let mut hosts = BTreeSet::new();
    wait_until(Duration::from_secs(30), "the tasks in both subnets to be asked", || {
        let said = one.skep(&["exec", "client", "timeout", "3", "wget", "-q", "-O", "-", "http://web/host"]);
        hosts.insert(said.stdout.trim().to_owned());
        hosts.remove("");
        (hosts.len() == 6).then_some(()).ok_or(format!("{hosts:?}\n{said}"))
    });
    one.skep(&["rm", "-f", "client"]).ok();
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn another_vxlan_port_and_another_mtu() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    one.skep(&["swarm", "init", "--advertise-addr", &one.address.to_string(), "--data-path-port", "7789"]).ok();
    swarm::join(one, two, "worker").ok();
    swarm::wait_status(one, "node2", "Ready");
    let option = "com.docker.network.driver.mtu=1300";
    one.skep(&["network", "create", "-d", "overlay", "--opt", option, "app"]).ok();
    let inspected = one.skep(&["network", "inspect", "--format", "{{json .Options}}", "app"]).ok();
    assert!(inspected.contains(r#""com.docker.network.driver.mtu":"1300""#), "{inspected}");
    for node in ["node1", "node2"] {
        let constraint = format!("node.hostname=={node}");
        let words = ["service", "create", "-d", "--name", node, "--network", "app", "--constraint", &constraint];
        one.skep(&[&words[..], &["busybox", "sleep", "100000"]].concat()).ok();
        wait_running(one, node, 1);
    }
    let client = container_of(one, "node1");
    let far = wait_names(one, &client, "tasks.node2", 1)[0].to_string();
    assert_eq!(one.skep(&["exec", &client, "cat", "/sys/class/net/eth0/mtu"]).ok(), "1300");
    let capture = lab.capture(2, &["udp", "and", "(port 7789 or port 4789)"]).unwrap();
    wait_until(Duration::from_secs(20), "the other node's task to answer", || {
        // As long as the link's MTU allows.
        let said = one.skep(&["exec", &client, "ping", "-c", "1", "-W", "2", "-s", "1272", &far]);
        (said.code == 0).then_some(()).ok_or(said.to_string())
    });
    let seen = capture.finish().unwrap();
    assert!(seen.contains("VXLAN") && seen.contains(&format!("> {}.7789", two.address)), "{seen}");
    // The colon ends a destination; the port that a packet comes from is any, 47890 say.
    assert!(!seen.contains(".4789:"), "{seen}");
    one.skep(&["service", "rm", "node1", "node2"]).ok();
}

#[test]
fn a_network_leaves_an_identifier_that_somebody_else_has_on_a_node() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    // The next that the managers give out.
    let other = ["ip", "link", "add", "other", "type", "vxlan", "id", "4097", "dstport", "4789"];
    two.namespace.tool(&other).unwrap();
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let identifier = || {
        let option = "{{index .Options \"com.docker.network.driver.overlay.vxlanid_list\"}}";
        one.skep(&["network", "inspect", "--format", option, "app"]).ok()
    };
    assert_eq!(identifier(), "4097");
    let place = ["--constraint", "node.hostname==node2", "--network", "app"];
    one.skep(&[&["service", "create", "-d", "--name", "web"][..], &place, &["nginx"]].concat()).ok();
    wait_running(one, "web", 1);
    assert_eq!(identifier(), "4099");
    let chosen = "com.docker.network.driver.overlay.vxlanid_list=4097";
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--opt", chosen, "fixed"]).ok();
    two.skep(&["run", "--network", "fixed", "nginx", "true"]).fails_saying(125, &["identifier 4097 is taken"]);
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn the_narrowest_way_between_nodes_counts_for_all() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    // A route that the default pool would run into.
    one.namespace.tool(&["ip", "route", "add", "10.0.0.0/23", "via", &lab.gateway().to_string()]).unwrap();
    two.namespace.tool(&["ip", "link", "set", "eth0", "mtu", "1400"]).unwrap();
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let subnet = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    assert_eq!(one.skep(&["network", "inspect", "--format", subnet, "app"]).ok(), "10.0.2.0/24");
    let own = format!("{}/29", one.address);
    let create = ["network", "create", "-d", "overlay", "--subnet", &own, "lan"];
    one.skep(&create).fails_saying(1, &["has the address 10.99.", "choose another --subnet"]);
    one.skep(&["network", "create", "-d", "overlay", "--subnet", "10.0.1.0/24", "far"])
        .fails_saying(1, &["overlaps with 10.0.0.0/23, which node node1 already has a route to"]);

    // Who joins later, from where the addresses are others', is told of, and stays.
    two.skep(&["swarm", "leave"]).ok();
    two.namespace.tool(&["ip", "route", "add", "10.0.2.0/23", "via", &lab.gateway().to_string()]).unwrap();
    swarm::join(one, two, "worker").ok();
    let clash = "subnet 10.0.2.0/24 of network app overlaps with 10.0.2.0/23";
    wait_until(Duration::from_secs(20), "the node to have told its routes", || {
        let said = one.skep(&["node", "ls"]);
        said.stderr.contains(&format!("WARNING: node2: {clash}")).then_some(()).ok_or(said.to_string())
    });
    two.skep(&["run", "-d", "--name", "other", "--network", "app", "busybox", "sleep", "100000"]).ok();
    assert!(one.skep(&["network", "inspect", "--format", "{{json .Peers}}", "app"]).ok().contains(clash));
    assert!(two.skep(&["network", "doctor"]).stdout.contains(clash));
    two.skep(&["rm", "-f", "other"]).ok();

    one.skep(&["run", "-d", "--name", "box", "--network", "app", "busybox", "sleep", "100000"]).ok();
    wait_until(Duration::from_secs(60), "a running container to keep to what the other node takes", || {
        let mtu = one.skep(&["exec", "box", "cat", "/sys/class/net/eth0/mtu"]).ok();
        (mtu == "1350").then_some(()).ok_or(mtu)
    });
}

#[test]
fn a_nodes_own_programs_keep_their_ports() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let listen = |port: u16| {
        let listener = two.namespace.inside(move || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?)).unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    };
    let _known = listen(22);
    swarm::form(&lab, 1);
    // Where no agent is away later: nothing is moved for that.
    let place = ["--constraint", "node.hostname==node1", "nginx"];
    let create = |name: &str, port: &str| {
        one.skep(&[&["service", "create", "-d", "--name", name, "-p", port], &place[..]].concat())
    };
    let wait_refused = |port: u16| {
        wait_until(Duration::from_secs(30), &format!("port {port} to be refused"), || {
            let said = create("refused", &format!("{port}:80"));
            if said.code == 0 {
                one.skep(&["service", "rm", "refused"]).ok();
            }
            said.stderr
                .contains(&format!("port '{port}' is in use on node node2"))
                .then_some(())
                .ok_or(said.to_string())
        });
    };
    wait_refused(22);

    // A single container's is its own for as long as it is there.
    two.skep(&["run", "-d", "--name", "box", "-p", "8090:80", "busybox", "sleep", "100000"]).ok();
    wait_refused(8090);
    two.skep(&["rm", "-f", "box"]).ok();
    wait_until(Duration::from_secs(30), "the port to be free", || {
        let said = create("after", "8090:80");
        (said.code == 0).then_some(()).ok_or(said.to_string())
    });
    one.skep(&["service", "rm", "after"]).ok();

    // A program that comes first while nobody holds the port, as at a start of the machine.
    create("web", "8080:80").ok();
    wait_mesh(&lab, 8080, &welcome("latest"));
    one.skep(&["network", "disconnect", "ingress", &swarm::container_of(one, "web")]).fails_saying(1, &["is a task"]);
    two.kill_agent();
    let program = listen(8080);
    two.start_agent().unwrap();
    let address = two.at(8080);
    wait_until(Duration::from_secs(30), "the program to hear its clients", || {
        one.namespace.inside(move || Ok(TcpStream::connect(address)?)).map_err(|error| error.to_string())?;
        program.accept().map_err(|error| error.to_string())
    });
    wait_until(Duration::from_secs(30), "the user to be told", || {
        let shown = one.skep(&["service", "inspect", "--pretty", "web"]).ok();
        let is_told = shown.contains("Not on node node2: a program of its own listens on 8080/tcp");
        is_told.then_some(()).ok_or(shown)
    });
    assert!(swarm::fetch(two, one, 8080, "/").unwrap().contains(&welcome("latest")));
    drop(program);
    wait_mesh(&lab, 8080, &welcome("latest"));
    one.skep(&["service", "rm", "web"]).ok();
}

/// Whether this kernel does IPsec with AES-GCM.
fn seals(node: &Node) -> bool {
    let key = format!("0x{}", "00".repeat(20));
    let association = ["src", "127.0.0.9", "dst", "127.0.0.9", "proto", "esp", "spi", "0x999"];
    let algorithm = ["mode", "transport", "aead", "rfc4106(gcm(aes))", &key, "128"];
    let tool = |verb, more: &[&str]| {
        node.namespace.tool(&[&["ip", "xfrm", "state", verb], &association[..], more].concat()).is_ok()
    };
    tool("add", &algorithm) && tool("delete", &[])
}

#[test]
fn encrypted_networks_carry_nothing_in_plain_text() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let create = ["network", "create", "-d", "overlay", "--attachable", "--opt"];
    one.skep(&[&create[..], &["encrypted=perhaps", "secret"]].concat()).fails_saying(1, &["perhaps"]);
    one.skep(&[&create[..], &["encrypted", "secret"]].concat()).ok();
    let task = |node: &str| {
        let constraint = format!("node.hostname=={node}");
        let words = ["service", "create", "-d", "--name", node, "--network", "secret", "--constraint", &constraint];
        one.skep(&[&words[..], &["busybox", "sleep", "100000"]].concat()).ok();
    };
    ["node1", "node2"].iter().for_each(|node| task(node));
    if !seals(one) {
        assert!(std::env::var_os(PREPARED).is_none(), "the virtual machine's kernel does IPsec");
        wait_until(Duration::from_secs(30), "the tasks to say why they are not there", || {
            let said = one.skep(&["service", "ps", "--no-trunc", "node1", "node2"]).stdout;
            (said.matches("kernel lacks IPsec support").count() >= 2).then_some(()).ok_or(said)
        });
        two.skep(&["run", "--network", "secret", "busybox", "true"]).fails_saying(125, &["kernel lacks IPsec support"]);
        return;
    }
    ["node1", "node2"].iter().for_each(|node| drop(wait_running(one, node, 1)));
    let client = container_of(one, "node1");
    let far = wait_names(one, &client, "tasks.node2", 1)[0].to_string();
    let ping = || one.skep(&["exec", &client, "ping", "-c", "1", "-W", "2", "-s", "1200", &far]);
    let no_rules: &[&str] = &["nft", "flush", "table", "ip", "skep"];
    let no_policies: &[&str] = &["ip", "xfrm", "policy", "flush"];
    let answers = |what: &str, expected: bool, spoil: &[&[&str]]| {
        wait_until(Duration::from_secs(30), what, || {
            spoil.iter().for_each(|words| drop(one.namespace.tool(words).unwrap()));
            let said = ping();
            ((said.code == 0) == expected).then_some(()).ok_or(said.to_string())
        });
    };
    let capture = lab.capture(2, &["udp", "port", "4789", "or", "esp"]).unwrap();
    answers("the other node's task to answer", true, &[]);
    if !std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap().starts_with("4.") {
        answers("packets to be kept in without a policy", false, &[no_policies]);
        answers("the policies to be put back", true, &[]);
    }
    answers("packets to be sealed without the host's rules", true, &[no_rules]);
    let seen = capture.finish().unwrap();
    let secret = seen.lines().filter(|line| line.contains("ESP(")).count();
    assert!(secret >= 2 && !seen.contains("10.0.1."), "{seen}");

    // Who sends in plain text is not heard. The agent puts everything back, soon.
    answers("plain text to be dropped", false, &[no_rules, no_policies]);
    answers("all to be put back", true, &[]);
    one.skep(&["service", "rm", "node1", "node2"]).ok();
    one.skep(&["network", "rm", "secret"]).ok();
    wait_until(Duration::from_secs(30), "the keys to go with the network", || {
        let left = two.namespace.tool(&["ip", "xfrm", "state"]).unwrap();
        left.trim().is_empty().then_some(()).ok_or(left)
    });
}

#[test]
fn the_gateway_bridge_by_its_old_name() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    one.skep(&["network", "create", "--subnet", "10.77.0.0/24", "docker_gwbridge"]).ok();
    let named = |name: &str| one.skep(&["network", "ls", "--filter", name, "--format", "{{.Name}}"]).ok();
    assert_eq!(named("name=docker_gwbridge"), "skep_gwbridge");
    assert_eq!(named("name=gwbridge"), "skep_gwbridge");
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    wait_mesh(&lab, 8080, &welcome("latest"));
    let address = one.namespace.tool(&["ip", "-o", "-4", "address", "show", "skep_gwbridge"]).unwrap();
    assert!(address.contains("10.77.0.1/24"), "{address}");
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn a_doctor_says_what_is_wrong_on_which_node_and_puts_it_right() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    wait_mesh(&lab, 8080, &welcome("latest"));
    let all = |more: &[&str]| one.skep(&[&["network", "doctor", "--all-nodes"], more].concat());
    // The machine below the lab may have findings of its own.
    let of_tunnels =
        |said: &str| said.lines().filter(|line| line.contains("tunnel")).map(str::to_owned).collect::<Vec<_>>();
    wait_until(Duration::from_secs(20), "both nodes to answer each other", || {
        let said = all(&[]).stdout;
        let is_well = said.contains("node1:") && said.contains("node2:") && of_tunnels(&said).is_empty();
        is_well.then_some(()).ok_or(said)
    });

    let wrong = |node: &Node| {
        let said = node.skep(&["network", "doctor"]);
        assert_eq!(said.code, 1, "{said}");
        said.stdout
    };
    // A router on the way takes apart what is too long: the tunnels only seem well.
    let relay = "echo 1 >/proc/sys/net/ipv4/ip_forward; \
                 for file in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 >$file; done";
    let (there, gateway) = (format!("{}/32", two.address), lab.gateway().to_string());
    lab.switch.tool(&["sh", "-c", relay]).unwrap();
    lab.switch.tool(&["ip", "route", "add", &there, "dev", "br0", "mtu", "lock", "1400"]).unwrap();
    one.namespace.tool(&["ip", "route", "add", &there, "via", &gateway]).unwrap();
    assert!(wrong(one).contains(&format!("reach node {} only when fragmented", two.address)));
    one.namespace.tool(&["ip", "route", "del", &there]).unwrap();

    let sandbox = format!("--net={}", two.run_root.join("netns/ingress_sbox").display());
    let in_sandbox =
        |words: &[&str]| two.namespace.tool(&[&["nsenter", sandbox.as_str()][..], words].concat()).unwrap();

    // As if a network card made wrong checksums for node1: the other node hears its pings, and nothing else.
    in_sandbox(&["nft", "add table ip deaf; add chain ip deaf guard { type filter hook input priority 0; }"]);
    in_sandbox(&["nft", "add", "rule", "ip", "deaf", "guard", "ip", "protocol", "udp", "drop"]);
    assert!(wrong(one).contains("checksums"));
    let repaired = one.skep(&["network", "doctor", "--repair"]).stdout;
    assert!(repaired.contains("checksums") && repaired.contains("lets only pings through"), "{repaired}");
    in_sandbox(&["nft", "delete", "table", "ip", "deaf"]);
    assert!(!one.skep(&["network", "doctor"]).stdout.contains("checksums"));

    // Nobody repairs by himself while his agent is away.
    two.kill_agent();
    in_sandbox(&["nft", "flush", "map", "ip", "skep", "ports"]);
    in_sandbox(&["ip", "link", "del", "eth1"]);
    let said = wrong(two);
    assert!(said.contains("rules in namespace ingress_sbox are missing, or were changed"), "{said}");
    assert!(said.contains("eth1"), "{said}");
    let repaired = two.skep(&["network", "doctor", "--repair", "--format", "{{.Repaired}} {{.Problem}}"]).stdout;
    assert!(repaired.contains("true link"), "{repaired}");
    assert!(!two.skep(&["network", "doctor"]).stdout.contains("ingress_sbox"));
    assert!(swarm::fetch(one, two, 8080, "/").unwrap().contains(&welcome("latest")));

    two.partition().unwrap();
    let said = wrong(two);
    assert!(said.contains(&format!("node {} does not answer through the tunnel", one.address)), "{said}");
    two.heal().unwrap();
    two.start_agent().unwrap();
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn tasks_are_reached_everywhere_when_their_node_has_another_address() {
    let mut lab = Lab::new(3).unwrap();
    swarm::form(&lab, 1);
    let one = lab.node(1).clone();
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "-d", "--network", "app", "--mode", "global", "--name"];
    one.skep(&[&create[..], &["web", "-p", "8080:80", "nginx"]].concat()).ok();
    one.skep(&[&create[..], &["client", "busybox", "sleep", "100000"]].concat()).ok();
    wait_running(&one, "web", 3);
    wait_running(&one, "client", 3);
    let before = format!(" dst {} ", lab.node(3).address);
    let ways_there =
        |node: &Node| leaks::told(node).into_iter().filter(|line| line.contains(&before)).collect::<Vec<_>>();
    wait_until(Duration::from_secs(20), "ways to the node", || {
        (!ways_there(&one).is_empty()).then_some(()).ok_or("none".to_owned())
    });

    lab.readdress(3).unwrap();
    let reaches_all = |node: &Node| -> Result<(), String> {
        let stale = ways_there(node);
        if !stale.is_empty() {
            return Err(format!("{stale:#?}"));
        }
        let names = swarm::containers(node);
        let client = names.iter().find(|name| name.starts_with("client.")).ok_or("no client runs")?;
        let tasks = lookup(node, client, "tasks.web");
        if tasks.len() != 3 {
            return Err(format!("{tasks:?}"));
        }
        // The service's own address leads to each of them in turn.
        let virtual_address = std::iter::repeat_n("web".to_owned(), 3);
        for server in tasks.iter().map(Ipv4Addr::to_string).chain(virtual_address) {
            let url = format!("http://{server}/");
            let page = node.skep(&["exec", client, "timeout", "2", "wget", "-q", "-O", "-", &url]);
            if !page.stdout.contains(&welcome("latest")) {
                return Err(format!("{server}: {page}"));
            }
        }
        Ok(())
    };
    for node in &lab.nodes {
        wait_until(Duration::from_secs(60), &format!("{} to reach all tasks", node.name), || reaches_all(node));
    }
    wait_mesh(&lab, 8080, &welcome("latest"));
    one.skep(&["service", "rm", "web", "client"]).ok();
}

#[test]
fn a_container_comes_back_onto_its_overlay_after_a_reboot() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let run = ["run", "-d", "--name", "back", "--restart", "always", "--network", "app"];
    two.skep(&[&run[..], &["busybox", "sleep", "100000"]].concat()).ok();
    two.skep(&["rename", "back", "first"]).ok();
    let beside = ["run", "-d", "--name", "beside", "--restart", "always", "--network", "container:first"];
    two.skep(&[&beside[..], &["busybox", "sleep", "100000"]].concat()).ok();
    two.skep(&["rename", "first", "back"]).ok();
    two.reboot().unwrap();
    two.start_agent().unwrap();
    for name in ["back", "beside"] {
        wait_until(Duration::from_secs(60), &format!("{name} to run again"), || {
            let status = two.skep(&["inspect", "--format", "{{.State.Status}}", name]).to_string();
            status.contains("running").then_some(()).ok_or(status)
        });
    }
    // Its node is told of each newcomer.
    wait_until(Duration::from_secs(30), "the container to be reached", || {
        let said = one.skep(&["run", "--rm", "--network", "app", "busybox", "ping", "-c", "1", "back"]);
        (said.code == 0).then_some(()).ok_or(said.to_string())
    });
}
