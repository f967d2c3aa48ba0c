//! Networking between nodes: overlays, virtual IPs, DNS and the routing mesh.

mod encryption;
mod references;
mod standalone;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use skep_tests::images::tutorial::welcome;
use skep_tests::lab::{IN_VM, MIXED};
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
fn overlay_provides_dns_virtual_ips_and_vxlan_traffic_between_nodes() {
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
    let create = |args: &[&str]| {
        let mut all = vec!["service", "create", "-d", "--network", "app", "--name"];
        all.extend_from_slice(args);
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

    // DNS: the service has one virtual IP, which differs from its tasks' addresses.
    let virtual_address = wait_names(node, &client, "web", 1)[0];
    assert!(inside(virtual_address, "10.20.0."), "{virtual_address}");
    // The manager knows a running task before every node has been notified of it.
    let tasks = wait_names(node, &client, "tasks.web", 3);
    assert!(!tasks.contains(&virtual_address) && tasks.iter().all(|address| inside(*address, "10.20.0.")));
    // No virtual address in this mode.
    wait_names(node, &client, "listed", 2);
    let vips = one.skep(&["service", "inspect", "--format", "{{json .Endpoint.VirtualIPs}}", "web"]).ok();
    assert!(vips.contains(&format!("{virtual_address}/24")), "{vips}");
    let services_json = one.skep(&["network", "inspect", "-v", "--format", "{{json .Services}}", "app"]).ok();
    assert!(services_json.contains(&format!("\"VIP\":\"{virtual_address}\"")), "{services_json}");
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
        let output = sh("timeout 3 wget -q -O - http://web/host");
        hosts.insert(output.stdout.trim().to_owned());
        hosts.remove("");
        (hosts.len() == 3).then_some(()).ok_or(format!("{hosts:?}\n{output}"))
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

    // The capture between the nodes shows that the traffic is VXLAN.
    let remote = wait_running(one, "web", 3).into_iter().find(|task| task.node != "node2").unwrap();
    let remote = lab.nodes.iter().find(|node| node.name == remote.node).unwrap();
    let capture = lab.capture_vxlan(2).unwrap();
    for address in &tasks {
        sh(&format!("ping -c 1 {address}")).ok();
    }
    let captured = capture.finish().unwrap();
    assert!(captured.contains("VXLAN") && captured.contains("vni "), "{captured}");
    assert!(
        captured.contains(&format!("{}.", node.address)) && captured.contains(&format!("> {}.4789", remote.address)),
        "{captured}"
    );
    assert!(!captured.contains("ARP"), "neighbours are known, not asked for:\n{captured}");

    // A standalone container can join, because the network is attachable.
    let response = one.skep(&["run", "--rm", "--network", "app", "busybox", "wget", "-q", "-O", "-", "http://web/"]);
    assert!(response.ok().contains(&welcome("alpine")));

    // DNS records are updated when tasks change.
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
fn routing_mesh_serves_published_ports_on_every_node() {
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    if std::env::var_os(MIXED).is_some() {
        let has_ipvs = |number| lab.node(number).skep(&["info"]).ok().to_lowercase().contains("ipvs");
        assert_eq!([1, 2].map(has_ipvs), [true, false]);
    }
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "2", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 2);
    // Every node responds, including the one without a task, and balances over all tasks.
    swarm::wait_answers(&lab, 8080, 2);
    // From a machine outside the swarm.
    let published = lab.node(3).at(8080);
    let page = lab.switch.inside(move || skep_tests::http::get(published, "/")).unwrap();
    assert!(page.text().contains(&welcome("latest")));
    // Servers see the client's address through any ingress node: each node alternates between both tasks, and one node has no task.
    let clients = |lab: &Lab| {
        let nodes: Vec<_> = lab.nodes.iter().map(|node| node.at(8080)).collect();
        let targets = nodes.into_iter().flat_map(|node| [node; 2]);
        let fetch_all = move || {
            targets.map(|node| Ok(skep_tests::http::get(node, "/client")?.text())).collect::<Result<BTreeSet<_>, _>>()
        };
        lab.switch.inside(fetch_all).unwrap()
    };
    assert_eq!(clients(&lab), BTreeSet::from([format!("{}\n", lab.gateway())]));

    // Host mode: the port is only open on nodes with a task.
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
    wait_until(Duration::from_secs(60), "the port of the host", || {
        let page = swarm::fetch(one, lab.node(2), 8090, "/")?;
        page.contains(&welcome("alpine")).then_some(()).ok_or(page)
    });
    assert!(swarm::fetch(one, lab.node(3), 8090, "/").is_err());

    // A second port, added later; a removed one is closed.
    one.skep(&["service", "update", "--publish-add", "published=8081,target=80", "web"]).ok();
    wait_mesh(&lab, 8081, &welcome("latest"));
    wait_mesh(&lab, 8080, &welcome("latest"));
    // Docker's behaviour is available for users who rely on it.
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
    wait_until(Duration::from_secs(60), "the nodes to stand for their clients", || {
        let clients = clients(&lab);
        clients.iter().all(|client| client.starts_with("10.255.")).then_some(()).ok_or(format!("{clients:?}"))
    });

    // The ingress sandbox can be inspected with standard tools.
    let sandbox = one.run_root.join("netns/ingress_sbox");
    let enter = format!("--net={}", sandbox.display());
    let in_sandbox = |args: &[&str]| {
        let mut all = vec!["nsenter", &enter];
        all.extend_from_slice(args);
        skep_tests::program::tool(&all).unwrap()
    };
    assert!(in_sandbox(&["ip", "-o", "-4", "address"]).contains("10.255.0."));
    let information = one.skep(&["info"]).ok();
    let rules = in_sandbox(&["nft", "list", "ruleset"]);
    if information.to_lowercase().contains("ipvs") {
        let servers = in_sandbox(&["ipvsadm", "-Ln"]);
        assert!(servers.contains("rr") && servers.contains("10.255.0."), "{servers}");
    } else {
        assert!(information.contains("nftables"), "{information}");
        assert!(rules.contains("numgen") && rules.contains("dnat"), "{rules}");
    }
    let bridge = one.skep(&["network", "inspect", "skep_gwbridge"]).ok();
    assert!(bridge.contains("ingress-sbox"), "{bridge}");
    assert_eq!(bridge, one.skep(&["network", "inspect", "docker_gwbridge"]).ok(), "its old name is understood");
    one.skep(&["service", "update", "--publish-rm", "80", "web"]).ok();
    wait_until(Duration::from_secs(60), "the port to be closed", || match swarm::fetch(one, lab.node(3), 8080, "/") {
        Err(_) => Ok(()),
        Ok(page) => Err(page),
    });
    one.skep(&["service", "rm", "web", "local"]).ok();
}

#[test]
fn services_run_on_host_and_bridge_networks() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let create = |name: &str, network: &str| {
        let args = ["service", "create", "--detach=false", "--name", name, "--network", network];
        one.skep(&[&args[..], &["busybox", "sleep", "100000"]].concat()).ok()
    };
    // The host network needs no setup, so the service waits for nothing.
    assert!(create("on-host", "host").contains("converged"));
    let addresses = one.skep(&["exec", &container_of(one, "on-host"), "ip", "-o", "address"]).ok();
    assert!(addresses.contains(&format!("{}/24", one.address)), "{addresses}");
    let network_spec = "name=bridge,driver-opt=com.docker.network.endpoint.ifname=lan0";
    assert!(create("on-bridge", network_spec).contains("converged"));
    let container = container_of(one, "on-bridge");
    let addresses = one.skep(&["exec", &container, "ip", "-o", "address"]).ok();
    let bridge = one.skep(&["network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", "bridge"]).ok();
    let subnet = bridge.rsplit_once('.').unwrap().0;
    let bridge_line = addresses.lines().find(|line| line.contains(&format!("inet {subnet}.")));
    assert!(bridge_line.is_some_and(|line| line.contains("lan0")), "{addresses} has no lan0 of {bridge}");
    let registry = format!("http://{}/v2/", lab.registry.address);
    one.skep(&["exec", &container, "wget", "-q", "-O", "-", &registry]).ok();
    one.skep(&["service", "rm", "on-host", "on-bridge"]).ok();
}

#[test]
fn container_overlay_addresses_forgotten_by_swarm_are_leased_again() {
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
    let create_bridge =
        ["network", "create", "-d", "bridge", "--scope", "swarm", "--config-from", "settings", "--attachable"];
    one.skep(&[&create_bridge[..], &["own"]].concat()).ok();
    two.skep(&["run", "-d", "--name", "holds", "--network", "own", "busybox", "sleep", "1000"]).ok();
    two.skep(&["swarm", "leave"]).ok();
    wait_until(Duration::from_secs(30), "an address to be free", || {
        let output = run(one, "asks", "10.83.0.101");
        (output.code == 0).then_some(()).ok_or(output.to_string())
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
            let output = one.skep(&["exec", "asks", "ping", "-c", "1", "-W", "1", name]);
            (output.code == 0).then_some(()).ok_or(output.to_string())
        });
    }
    // The agent reports containers in order: once the second is known, so is the first.
    two.skep(&["rename", "holds", "held"]).ok();
    two.skep(&["rename", "keeps", "kept"]).ok();
    wait_names(one, "asks", "kept", 1);
    one.skep(&["network", "rm", "own"]).fails_saying(1, &["in use by container"]);
    one.skep(&["rm", "-f", "asks"]).ok();
    two.skep(&["rm", "-f", "kept", "loses", "held"]).ok();
}

#[test]
fn deleted_subnet_route_and_container_netns_are_restored() {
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
    let report = node.skep(&["network", "doctor", "--repair"]).stdout;
    assert!(report.contains(&format!("the route to {subnet}")) && report.contains("skep0/forwarding"), "{report}");
    wait_until(Duration::from_secs(30), "the server again", get);
    let report = node.skep(&["network", "doctor"]).stdout;
    assert!(!report.contains("skep0"), "{report}");
    node.skep(&["rm", "-f", &id]).ok();
}

#[test]
fn overlay_allocates_from_next_subnet_when_first_is_full() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let create = ["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.20.0.0/29"];
    let second = ["--subnet", "10.21.0.0/24", "--gateway", "10.21.0.9", "app"];
    one.skep(&[&create[..], &["--subnet", "10.20.0.0/24", "app"]].concat()).fails_saying(1, &["overlaps"]);
    one.skep(&[&create[..], &second].concat()).ok();
    let format = "{{range .IPAM.Config}}{{.Subnet}} {{.Gateway}};{{end}}";
    let inspected = one.skep(&["network", "inspect", "--format", format, "app"]).ok();
    assert_eq!(inspected, "10.20.0.0/29 10.20.0.1;10.21.0.0/24 10.21.0.9;");
    let args = ["service", "create", "-d", "--name", "web", "--replicas", "6", "--network", "app", "nginx"];
    one.skep(&args).ok();
    wait_running(one, "web", 6);
    one.skep(&["run", "-d", "--name", "client", "--network", "app", "busybox", "sleep", "100000"]).ok();
    let tasks = wait_names(one, "client", "tasks.web", 6);
    assert!(["10.20.0.", "10.21.0."].iter().all(|subnet| tasks.iter().any(|task| inside(*task, subnet))), "{tasks:?}");
    let mut hosts = BTreeSet::new();
    wait_until(Duration::from_secs(30), "the tasks in both subnets to be asked", || {
        let output = one.skep(&["exec", "client", "timeout", "3", "wget", "-q", "-O", "-", "http://web/host"]);
        hosts.insert(output.stdout.trim().to_owned());
        hosts.remove("");
        (hosts.len() == 6).then_some(()).ok_or(format!("{hosts:?}\n{output}"))
    });
    one.skep(&["rm", "-f", "client"]).ok();
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn overlay_uses_custom_vxlan_port_and_mtu() {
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
        let args = ["service", "create", "-d", "--name", node, "--network", "app", "--constraint", &constraint];
        one.skep(&[&args[..], &["busybox", "sleep", "100000"]].concat()).ok();
        wait_running(one, node, 1);
    }
    let client = container_of(one, "node1");
    let remote = wait_names(one, &client, "tasks.node2", 1)[0].to_string();
    assert_eq!(one.skep(&["exec", &client, "cat", "/sys/class/net/eth0/mtu"]).ok(), "1300");
    let capture = lab.capture(2, &["udp", "and", "(port 7789 or port 4789)"]).unwrap();
    wait_until(Duration::from_secs(20), "the other node's task to answer", || {
        // The largest payload that fits the link's MTU.
        let output = one.skep(&["exec", &client, "ping", "-c", "1", "-W", "2", "-s", "1272", &remote]);
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
    let captured = capture.finish().unwrap();
    assert!(captured.contains("VXLAN") && captured.contains(&format!("> {}.7789", two.address)), "{captured}");
    // The colon matches only a destination port; a source port can be anything, such as 47890.
    assert!(!captured.contains(".4789:"), "{captured}");
    one.skep(&["service", "rm", "node1", "node2"]).ok();
}

#[test]
fn overlay_gets_new_vni_when_its_vni_is_in_use_on_a_node() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    // The next VNI that the managers allocate.
    let other = ["ip", "link", "add", "other", "type", "vxlan", "id", "4097", "dstport", "4789"];
    two.namespace.tool(&other).unwrap();
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let identifier = || {
        let option = "{{index .Options \"com.docker.network.driver.overlay.vxlanid_list\"}}";
        one.skep(&["network", "inspect", "--format", option, "app"]).ok()
    };
    assert_eq!(identifier(), "4097");
    let placement = ["--constraint", "node.hostname==node2", "--network", "app"];
    one.skep(&[&["service", "create", "-d", "--name", "web"][..], &placement, &["nginx"]].concat()).ok();
    wait_running(one, "web", 1);
    assert_eq!(identifier(), "4099");
    let chosen = "com.docker.network.driver.overlay.vxlanid_list=4097";
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--opt", chosen, "fixed"]).ok();
    two.skep(&["run", "--network", "fixed", "nginx", "true"]).fails_saying(125, &["identifier 4097 is taken"]);
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn overlay_uses_smallest_node_mtu_and_avoids_node_routes() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    // A route that overlaps the default pool.
    one.namespace.tool(&["ip", "route", "add", "10.0.0.0/23", "via", &lab.gateway().to_string()]).unwrap();
    two.namespace.tool(&["ip", "link", "set", "eth0", "mtu", "1400"]).unwrap();
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let subnet = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    assert_eq!(one.skep(&["network", "inspect", "--format", subnet, "app"]).ok(), "10.0.2.0/24");
    let host_subnet = format!("{}/29", one.address);
    let create = ["network", "create", "-d", "overlay", "--subnet", &host_subnet, "lan"];
    one.skep(&create).fails_saying(1, &["has the address 10.99.", "choose another --subnet"]);
    one.skep(&["network", "create", "-d", "overlay", "--subnet", "10.0.1.0/24", "far"])
        .fails_saying(1, &["overlaps with 10.0.0.0/23, which node node1 already has a route to"]);

    // A node that joins later with a conflicting route is reported, but stays in the swarm.
    two.skep(&["swarm", "leave"]).ok();
    two.namespace.tool(&["ip", "route", "add", "10.0.2.0/23", "via", &lab.gateway().to_string()]).unwrap();
    swarm::join(one, two, "worker").ok();
    let clash = "subnet 10.0.2.0/24 of network app overlaps with 10.0.2.0/23";
    wait_until(Duration::from_secs(20), "the node to have told its routes", || {
        let output = one.skep(&["node", "ls"]);
        output.stderr.contains(&format!("WARNING: node2: {clash}")).then_some(()).ok_or(output.to_string())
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
fn routing_mesh_does_not_take_over_ports_of_host_processes() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let listen = |port: u16| {
        let listener = two.namespace.inside(move || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?)).unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    };
    let _known = listen(22);
    swarm::form(&lab, 1);
    // Pin tasks to the node whose agent stays up, so that none is rescheduled.
    let placement = ["--constraint", "node.hostname==node1", "nginx"];
    let create = |name: &str, port: &str| {
        one.skep(&[&["service", "create", "-d", "--name", name, "-p", port], &placement[..]].concat())
    };
    let wait_refused = |port: u16| {
        wait_until(Duration::from_secs(30), &format!("port {port} to be refused"), || {
            let output = create("refused", &format!("{port}:80"));
            if output.code == 0 {
                one.skep(&["service", "rm", "refused"]).ok();
            }
            output
                .stderr
                .contains(&format!("port '{port}' is in use on node node2"))
                .then_some(())
                .ok_or(output.to_string())
        });
    };
    wait_refused(22);

    // A standalone container's port is reserved for as long as the container exists.
    two.skep(&["run", "-d", "--name", "box", "-p", "8090:80", "busybox", "sleep", "100000"]).ok();
    wait_refused(8090);
    two.skep(&["rm", "-f", "box"]).ok();
    wait_until(Duration::from_secs(30), "the port to be free", || {
        let output = create("after", "8090:80");
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
    one.skep(&["service", "rm", "after"]).ok();

    // A host process binds the port first while it is not reserved, as can happen at boot.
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
        let inspected = one.skep(&["service", "inspect", "--pretty", "web"]).ok();
        let is_reported = inspected.contains("Not on node node2: a program of its own listens on 8080/tcp");
        is_reported.then_some(()).ok_or(inspected)
    });
    assert!(swarm::fetch(two, one, 8080, "/").unwrap().contains(&welcome("latest")));
    drop(program);
    wait_mesh(&lab, 8080, &welcome("latest"));

    // A program that listens only on loopback keeps that, and the service gets the rest.
    let local = two.namespace.inside(|| Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 8081))?)).unwrap();
    local.set_nonblocking(true).unwrap();
    one.skep(&["service", "update", "--publish-add", "8081:80", "web"]).ok();
    wait_mesh(&lab, 8081, &welcome("latest"));
    let _client = two.namespace.inside(|| Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, 8081))?)).unwrap();
    wait_until(Duration::from_secs(10), "the program to hear its client", || {
        local.accept().map_err(|it| it.to_string())
    });
    one.skep(&["service", "rm", "web"]).ok();
}

/// Whether this kernel does IPsec with AES-GCM.
fn seals(node: &Node) -> bool {
    let key = format!("0x{}", "00".repeat(20));
    let association = ["src", "127.0.0.9", "dst", "127.0.0.9", "proto", "esp", "spi", "0x999"];
    let algorithm = ["mode", "transport", "aead", "rfc4106(gcm(aes))", &key, "128"];
    let tool = |verb, extra_args: &[&str]| {
        node.namespace.tool(&[&["ip", "xfrm", "state", verb], &association[..], extra_args].concat()).is_ok()
    };
    tool("add", &algorithm) && tool("delete", &[])
}

/// Runs the service `web` on node2, with port 8080 in the routing mesh.
fn start_large_file_server(manager: &Node) {
    let server = "head -c 100000 /dev/zero | tr '\\0' x >/tmp/large; exec httpd -f -h /tmp";
    let service = "service create -d --name web -p 8080:80 --constraint node.hostname==node2 busybox sh -c";
    manager.skep(&Vec::from_iter(service.split(' ').chain([server]))).ok();
    wait_running(manager, "web", 1);
}

/// Whether a request to `web` through node1 travels as ESP, and whether it travels as plain text.
fn mesh_packets(lab: &Lab) -> (bool, bool) {
    let fetch = || swarm::fetch(lab.node(2), lab.node(1), 8080, "/large").map(|body| assert_eq!(body.len(), 100_000));
    wait_until(Duration::from_secs(60), "a response through the other node", fetch);
    let capture = lab.capture(2, &["udp", "port", "4789", "or", "esp"]).unwrap();
    fetch().unwrap();
    let captured = capture.finish().unwrap();
    // tcpdump prints a sequence number for each TCP segment that it can read.
    println!("{}", Vec::from_iter(captured.lines().take(20)).join("\n"));
    (captured.contains("ESP("), captured.contains("], seq "))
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
        let args = ["service", "create", "-d", "--name", node, "--network", "secret", "--constraint", &constraint];
        one.skep(&[&args[..], &["busybox", "sleep", "100000"]].concat()).ok();
    };
    ["node1", "node2"].iter().for_each(|node| task(node));
    if !seals(one) {
        assert!(std::env::var_os(IN_VM).is_none(), "the virtual machine's kernel does IPsec");
        wait_until(Duration::from_secs(30), "the tasks to say why they are not there", || {
            let output = one.skep(&["service", "ps", "--no-trunc", "node1", "node2"]).stdout;
            (output.matches("kernel lacks IPsec support").count() >= 2).then_some(()).ok_or(output)
        });
        two.skep(&["run", "--network", "secret", "busybox", "true"]).fails_saying(125, &["kernel lacks IPsec support"]);
        return;
    }
    ["node1", "node2"].iter().for_each(|node| drop(wait_running(one, node, 1)));
    let client = container_of(one, "node1");
    let remote = wait_names(one, &client, "tasks.node2", 1)[0].to_string();
    let ping = || one.skep(&["exec", &client, "ping", "-c", "1", "-W", "2", "-s", "1200", &remote]);
    let no_rules: &[&str] = &["nft", "flush", "table", "ip", "skep"];
    let no_policies: &[&str] = &["ip", "xfrm", "policy", "flush"];
    let wait_ping = |description: &str, expected: bool, spoil: &[&[&str]]| {
        wait_until(Duration::from_secs(30), description, || {
            spoil.iter().for_each(|args| drop(one.namespace.tool(args).unwrap()));
            let output = ping();
            ((output.code == 0) == expected).then_some(()).ok_or(output.to_string())
        });
    };
    let capture = lab.capture(2, &["udp", "port", "4789", "or", "esp"]).unwrap();
    wait_ping("the other node's task to answer", true, &[]);
    if !std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap().starts_with("4.") {
        wait_ping("packets to be kept in without a policy", false, &[no_policies]);
        wait_ping("the policies to be put back", true, &[]);
    }
    wait_ping("packets to be sealed without the host's rules", true, &[no_rules]);
    let captured = capture.finish().unwrap();
    let secret = captured.lines().filter(|line| line.contains("ESP(")).count();
    assert!(secret >= 2 && !captured.contains("10.0.1."), "{captured}");

    // Plaintext packets are dropped. The agent then restores the rules and policies.
    wait_ping("plain text to be dropped", false, &[no_rules, no_policies]);
    wait_ping("all to be put back", true, &[]);
    one.skep(&["service", "rm", "node1", "node2"]).ok();
    one.skep(&["network", "rm", "secret"]).ok();
    wait_until(Duration::from_secs(30), "the keys to go with the network", || {
        let remaining = two.namespace.tool(&["ip", "xfrm", "state"]).unwrap();
        remaining.trim().is_empty().then_some(()).ok_or(remaining)
    });
}

#[test]
fn docker_gwbridge_is_an_alias_for_skep_gwbridge() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    one.skep(&["network", "create", "--subnet", "10.77.0.0/24", "docker_gwbridge"]).ok();
    let matching = |name: &str| one.skep(&["network", "ls", "--filter", name, "--format", "{{.Name}}"]).ok();
    assert_eq!(matching("name=docker_gwbridge"), "skep_gwbridge");
    assert_eq!(matching("name=gwbridge"), "skep_gwbridge");
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    wait_mesh(&lab, 8080, &welcome("latest"));
    let address = one.namespace.tool(&["ip", "-o", "-4", "address", "show", "skep_gwbridge"]).unwrap();
    assert!(address.contains("10.77.0.1/24"), "{address}");
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn network_doctor_reports_faults_per_node_and_repairs_them() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    wait_mesh(&lab, 8080, &welcome("latest"));
    let all = |flags: &[&str]| one.skep(&[&["network", "doctor", "--all-nodes"], flags].concat());
    // The lab's host may cause unrelated findings.
    let of_tunnels =
        |report: &str| report.lines().filter(|line| line.contains("tunnel")).map(str::to_owned).collect::<Vec<_>>();
    wait_until(Duration::from_secs(20), "both nodes to answer each other", || {
        let report = all(&[]).stdout;
        let is_well = report.contains("node1:") && report.contains("node2:") && of_tunnels(&report).is_empty();
        is_well.then_some(()).ok_or(report)
    });

    let wrong = |node: &Node| {
        let report = node.skep(&["network", "doctor"]);
        assert_eq!(report.code, 1, "{report}");
        report.stdout
    };
    // A router on the path fragments large packets, so the tunnels only appear healthy.
    let relay = "echo 1 >/proc/sys/net/ipv4/ip_forward; \
                 for file in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 >$file; done";
    let (peer_route, gateway) = (format!("{}/32", two.address), lab.gateway().to_string());
    lab.switch.tool(&["sh", "-c", relay]).unwrap();
    lab.switch.tool(&["ip", "route", "add", &peer_route, "dev", "br0", "mtu", "lock", "1400"]).unwrap();
    one.namespace.tool(&["ip", "route", "add", &peer_route, "via", &gateway]).unwrap();
    assert!(wrong(one).contains(&format!("reach node {} only when fragmented", two.address)));
    one.namespace.tool(&["ip", "route", "del", &peer_route]).unwrap();

    let sandbox = format!("--net={}", two.run_root.join("netns/ingress_sbox").display());
    let in_sandbox = |args: &[&str]| two.namespace.tool(&[&["nsenter", sandbox.as_str()][..], args].concat()).unwrap();

    // Simulate a NIC that computes bad checksums on node1: the other node receives its pings and nothing else.
    in_sandbox(&["nft", "add table ip deaf; add chain ip deaf guard { type filter hook input priority 0; }"]);
    in_sandbox(&["nft", "add", "rule", "ip", "deaf", "guard", "ip", "protocol", "udp", "drop"]);
    assert!(wrong(one).contains("checksums"));
    let repaired = one.skep(&["network", "doctor", "--repair"]).stdout;
    assert!(repaired.contains("checksums") && repaired.contains("lets only pings through"), "{repaired}");
    in_sandbox(&["nft", "delete", "table", "ip", "deaf"]);
    assert!(!one.skep(&["network", "doctor"]).stdout.contains("checksums"));

    // Without its agent, the node does not repair itself.
    two.kill_agent();
    in_sandbox(&["nft", "flush", "map", "ip", "skep", "ports"]);
    in_sandbox(&["ip", "link", "del", "eth1"]);
    let report = wrong(two);
    assert!(report.contains("rules in namespace ingress_sbox are missing, or were changed"), "{report}");
    assert!(report.contains("eth1"), "{report}");
    let repaired = two.skep(&["network", "doctor", "--repair", "--format", "{{.Repaired}} {{.Problem}}"]).stdout;
    assert!(repaired.contains("true link"), "{repaired}");
    assert!(!two.skep(&["network", "doctor"]).stdout.contains("ingress_sbox"));
    assert!(swarm::fetch(one, two, 8080, "/").unwrap().contains(&welcome("latest")));

    two.partition().unwrap();
    let report = wrong(two);
    assert!(report.contains(&format!("node {} does not answer through the tunnel", one.address)), "{report}");
    two.heal().unwrap();
    two.start_agent().unwrap();
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn tasks_stay_reachable_after_their_node_changes_address() {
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
    let old_address_entries =
        |node: &Node| leaks::kernel_state(node).into_iter().filter(|line| line.contains(&before)).collect::<Vec<_>>();
    wait_until(Duration::from_secs(20), "ways to the node", || {
        (!old_address_entries(&one).is_empty()).then_some(()).ok_or("none".to_owned())
    });

    lab.readdress(3).unwrap();
    let reaches_all = |node: &Node| -> Result<(), String> {
        let stale = old_address_entries(node);
        if !stale.is_empty() {
            return Err(format!("{stale:#?}"));
        }
        let names = swarm::containers(node);
        let client = names.iter().find(|name| name.starts_with("client.")).ok_or("no client runs")?;
        let tasks = lookup(node, client, "tasks.web");
        if tasks.len() != 3 {
            return Err(format!("{tasks:?}"));
        }
        // The service's virtual IP balances over all tasks.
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
fn container_rejoins_overlay_after_reboot() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let run = ["run", "-d", "--name", "back", "--restart", "always", "--network", "app"];
    two.skep(&[&run[..], &["busybox", "sleep", "100000"]].concat()).ok();
    two.skep(&["rename", "back", "first"]).ok();
    let sidecar = ["run", "-d", "--name", "beside", "--restart", "always", "--network", "container:first"];
    two.skep(&[&sidecar[..], &["busybox", "sleep", "100000"]].concat()).ok();
    two.skep(&["rename", "first", "back"]).ok();
    two.reboot().unwrap();
    two.start_agent().unwrap();
    for name in ["back", "beside"] {
        wait_until(Duration::from_secs(60), &format!("{name} to run again"), || {
            let status = two.skep(&["inspect", "--format", "{{.State.Status}}", name]).to_string();
            status.contains("running").then_some(()).ok_or(status)
        });
    }
    // The container's node is notified of each new endpoint.
    wait_until(Duration::from_secs(30), "the container to be reached", || {
        let output = one.skep(&["run", "--rm", "--network", "app", "busybox", "ping", "-c", "1", "back"]);
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
}
