//! Tests of connecting existing containers to networks and disconnecting them.

use std::fs;
use std::net::Ipv6Addr;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::{Lab, Node, leaks, swarm, sweep, wait_until};

/// Puts containers of two nodes on the nodes' LAN with `driver`, and checks their connectivity.
fn share_the_nodes_network(lab: &Lab, driver: &str) {
    let (one, two) = (lab.node(1), lab.node(2));
    let subnet = format!("{}/24", one.address);
    let gateway = lab.gateway().to_string();
    let range = |part: u8| subnet.replace(".1/24", &format!(".{part}/26"));
    let create = |node: &Node, part: u8| {
        let args = ["network", "create", "-d", driver, "--subnet", &subnet, "--gateway", &gateway, "--ip-range"];
        let ipv6 = ["--ipv6", "--subnet", "fd00:70::/64", "--ip-range", &format!("fd00:70::{part}:0/112")];
        node.skep(&[&args[..], &[&range(part)], &ipv6, &["-o", "parent=eth0", "lan"]].concat()).ok();
    };
    create(one, 64);
    create(two, 128);
    let run = |node: &Node, name: &str| {
        let args = ["run", "-d", "--name", name, "--network", "lan", "-p", "8080:80", "busybox", "sleep", "100000"];
        node.skep(&args).ok();
        let address = |field: &str| {
            let format = format!("{{{{.NetworkSettings.Networks.lan.{field}}}}}");
            node.skep(&["inspect", "--format", &format, name]).ok()
        };
        [address("IPAddress"), address("GlobalIPv6Address")]
    };
    run(one, "near");
    let [_, nearer] = run(one, "nearer");
    let [remote, remote_ipv6] = run(two, "far");
    assert!(remote.ends_with(".128") && remote_ipv6.starts_with("fd00:70::128:"), "{remote} {remote_ipv6}");
    for other in ["nearer", &nearer, &remote, &remote_ipv6, &gateway, &two.address.to_string()] {
        one.skep(&["exec", "near", "ping", "-c", "1", other]).ok();
    }
    let ports = one.skep(&["ps", "--format", "{{.Ports}}"]).ok();
    assert!(!ports.contains("->"), "nothing is published, all is reached at its own address: {ports}");

    // Other networks that the container joins work as usual.
    one.skep(&["network", "connect", "bridge", "near"]).ok();
    one.skep(&["network", "disconnect", "lan", "near"]).ok();
    one.skep(&["exec", "near", "ping", "-c", "1", &gateway]).ok();
    one.skep(&["network", "rm", "lan"]).fails_saying(1, &["nearer"]);
    for (node, names) in [(one, &["near", "nearer"][..]), (two, &["far"])] {
        node.skep(&[&["rm", "-f"], names].concat()).ok();
        node.skep(&["network", "rm", "lan"]).ok();
    }
}

#[test]
fn macvlan_vlan_parent_exists_while_networks_use_it() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let create = |node: &Node, name: &str, third: usize, range: &str| {
        let subnet = format!("10.50.{third}.0/24");
        let range = format!("10.50.{third}.{range}/26");
        let args = ["network", "create", "-d", "macvlan", "-o", "parent=eth0.50", "--subnet", &subnet, "--ip-range"];
        node.skep(&[&args[..], &[&range, name]].concat())
    };
    let run = |node: &Node, network: &str| {
        node.skep(&["run", "-d", "--name", network, "--network", network, "busybox", "sleep", "100000"])
    };
    let has_vlan = |node: &Node| leaks::links(node).contains("eth0.50");
    one.skep(&["network", "create", "-d", "macvlan", "-o", "parent=eth7.50", "lan"])
        .fails_saying(1, &["eth7.50 is not an interface of this host"]);
    create(one, "lan", 1, "64").ok();
    create(two, "lan", 1, "128").ok();
    create(one, "other", 2, "64").ok();
    // Not every kernel supports VLANs.
    if one.namespace.tool(&["ip", "link", "add", "link", "eth0", "name", "probe", "type", "vlan", "id", "7"]).is_err() {
        run(one, "lan").fails_saying(125, &["kernel has no 8021q", "modprobe 8021q"]);
        return;
    }
    for node in [one, two] {
        run(node, "lan").ok();
        assert!(has_vlan(node));
    }
    one.skep(&["exec", "lan", "ping", "-c", "1", "10.50.1.128"]).ok();
    // Delete the VLAN link, as a reboot or another tool would.
    one.skep(&["rm", "-f", "lan"]).ok();
    one.namespace.tool(&["ip", "link", "del", "eth0.50"]).unwrap();
    run(one, "other").ok();
    one.skep(&["network", "rm", "lan"]).ok();
    assert!(has_vlan(one), "another network is on it");
    one.skep(&["rm", "-f", "other"]).ok();
    one.skep(&["network", "rm", "other"]).ok();
    assert!(!has_vlan(one));
    // A VLAN link that the host already had is not removed.
    one.namespace.tool(&["ip", "link", "add", "link", "eth0", "name", "eth0.50", "type", "vlan", "id", "50"]).unwrap();
    create(one, "lan", 1, "64").ok();
    run(one, "lan").ok();
    one.skep(&["rm", "-f", "lan"]).ok();
    one.skep(&["network", "rm", "lan"]).ok();
    assert!(has_vlan(one));
    two.skep(&["rm", "-f", "lan"]).ok();
}

#[test]
fn swarm_network_uses_per_node_config_only_network() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let subnet = format!("{}/24", one.address);
    let gateway = lab.gateway().to_string();
    for (node, range) in [(one, ".64/26"), (two, ".128/26")] {
        let range = subnet.replace(".1/24", range);
        let pool = ["--subnet", &subnet, "--gateway", &gateway, "--ip-range", &range, "-o", "parent=eth0"];
        node.skep(&[&["network", "create", "--config-only"][..], &pool, &["settings"]].concat()).ok();
    }
    // A config-only network is local and has no driver, whichever driver was specified.
    one.skep(&["network", "create", "-d", "overlay", "--config-only", "spare"]).ok();
    let spare = one.skep(&["network", "inspect", "--format", "{{.ConfigOnly}} {{.Driver}} {{.Scope}}", "spare"]).ok();
    assert_eq!(spare, "true null local");
    one.skep(&["run", "--rm", "--network", "settings", "busybox"]).fails_saying(125, &["--config-from settings"]);
    let create = ["network", "create", "-d", "macvlan", "--scope", "swarm"];
    one.skep(&[&create[..], &["lan"]].concat()).fails_saying(1, &["--config-only", "--config-from"]);
    one.skep(&[&create[..], &["--config-from", "settings", "lan"]].concat()).ok();
    let listed =
        || one.skep(&["network", "ls", "--filter", "name=lan", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]).ok();
    assert_eq!(listed(), "lan macvlan swarm");

    let args = ["service", "create", "-d", "--name", "sensors", "--mode", "global", "--network", "lan"];
    one.skep(&[&args[..], &["busybox", "sleep", "100000"]].concat()).ok();
    swarm::wait_running(one, "sensors", 2);
    assert_eq!(listed(), "lan macvlan swarm");
    let inspected =
        |name: &str| one.skep(&["network", "inspect", "--format", "{{.Id}} {{.Scope}} {{len .Containers}}", name]);
    let output = inspected("lan").ok();
    assert!(output.ends_with(" swarm 1"), "{output}");
    assert_eq!(inspected(&output[..6]).ok(), output, "its id may be cut short");
    let address = |node: &Node| {
        let format = "{{.NetworkSettings.Networks.lan.IPAddress}}";
        node.skep(&["inspect", "--format", format, &swarm::container_of(node, "sensors")]).ok()
    };
    let (first_ip, second_ip) = (address(one), address(two));
    assert!(first_ip.ends_with(".64") && second_ip.ends_with(".128"), "{first_ip} {second_ip}");
    one.skep(&["exec", &swarm::container_of(one, "sensors"), "ping", "-c", "1", &second_ip]).ok();
    two.skep(&["network", "rm", "settings"]).fails_saying(1, &["network lan"]);

    two.skep(&["run", "--rm", "--network", "lan", "busybox"]).fails_saying(125, &["not manually attachable"]);
    one.skep(&["service", "rm", "sensors"]).ok();
    one.skep(&["network", "rm", "lan"]).ok();
    single_containers_attach(&lab);
    skep_tests::wait_until(std::time::Duration::from_secs(60), "the nodes' part of it to be gone", || {
        let removed = two.skep(&["network", "rm", "settings"]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
    // A node that lacks the config-only network reports an error.
    one.skep(&[&create[..], &["--config-from", "nowhere", "lost"]].concat()).ok();
    let args = ["service", "create", "-d", "--name", "waits", "--network", "lost", "busybox", "sleep", "100000"];
    one.skep(&args).ok();
    skep_tests::wait_until(std::time::Duration::from_secs(60), "the reason to be told", || {
        let tasks = one.skep(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", "waits"]).ok();
        tasks.contains("there is no network nowhere here").then_some(()).ok_or(tasks)
    });
    skep_tests::wait_until(std::time::Duration::from_secs(60), "the node to be told that lacks the network", || {
        let output = one.skep(&["network", "inspect", "--format", "{{json .Peers}}", "lost"]).ok();
        let is_reported = output.contains("\"Name\":\"node") && output.contains("there is no network nowhere here");
        is_reported.then_some(()).ok_or(output)
    });
}

/// Attaches standalone containers to a swarm network built from each node's `settings` network.
fn single_containers_attach(lab: &Lab) {
    let (one, two) = (lab.node(1), lab.node(2));
    let create = ["network", "create", "-d", "macvlan", "--scope", "swarm", "--config-from", "settings"];
    one.skep(&[&create[..], &["--attachable", "open"]].concat()).ok();
    let [a, b, c, _] = two.address.octets();
    let address = format!("{a}.{b}.{c}.150");
    two.skep(&["run", "-d", "--name", "dns", "--network", "open", "--ip", &address, "busybox", "sleep", "100000"]).ok();
    two.skep(&["restart", "-t", "0", "dns"]).ok();
    for _ in 0..3 {
        one.skep(&["run", "--rm", "--network", "open", "busybox", "ping", "-c", "1", &address]).ok();
    }
    two.skep(&["network", "disconnect", "open", "dns"]).ok();
    two.skep(&["network", "connect", "open", "dns"]).ok();
    one.skep(&["network", "rm", "open"]).fails_saying(1, &["in use by container dns"]);
    two.skep(&["rm", "-f", "dns"]).ok();
    one.skep(&["network", "rm", "open"]).ok();
}

#[test]
fn macvlan_and_ipvlan_put_containers_on_host_lan() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    one.skep(&["network", "create", "-d", "macvlan", "lan"]).fails_saying(1, &["network lan", "--opt parent=LINK"]);
    let args = ["network", "create", "-d", "macvlan", "-o", "parent=eth7", "lan"];
    one.skep(&args).fails_saying(1, &["eth7 is not an interface of this host"]);
    share_the_nodes_network(&lab, "macvlan");
    // Not every kernel supports ipvlan.
    let ipvlan_probe = one.namespace.tool(&["ip", "link", "add", "probe", "link", "eth0", "type", "ipvlan"]);
    if ipvlan_probe.is_ok() {
        one.namespace.tool(&["ip", "link", "del", "probe"]).unwrap();
        share_the_nodes_network(&lab, "ipvlan");
    } else {
        one.skep(&["network", "create", "-d", "ipvlan", "-o", "parent=eth0", "--subnet", "10.7.0.0/24", "lan"]).ok();
        let run = ["run", "--rm", "--network", "lan", "busybox", "true"];
        one.skep(&run).fails_saying(125, &["kernel has no ipvlan", "modprobe ipvlan"]);
    }
}

#[test]
fn network_connect_and_disconnect_apply_to_running_container() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    one.skep(&["network", "create", "--subnet", "10.71.0.0/24", "app"]).ok();
    one.skep(&["network", "create", "--subnet", "10.72.0.0/24", "back"]).ok();
    let sleep = |name: &str, network: &str| {
        one.skep(&["run", "-d", "--name", name, "--network", network, "busybox", "sleep", "100000"]).ok()
    };
    sleep("web", "bridge");
    sleep("db", "app");
    let sh = |container: &str, script: &str| one.skep(&["exec", container, "sh", "-c", script]);
    let networks = |container: &str| {
        let format = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}";
        one.skep(&["inspect", "--format", format, container]).ok().trim().to_owned()
    };

    one.skep(&["network", "connect", "--alias", "www", "--ip", "10.71.0.77", "app", "web"]).ok();
    assert_eq!(networks("web"), "app bridge");
    // Both resolve each other by name, although `web` had no container DNS before.
    sh("db", "ping -c 1 www").ok();
    sh("web", "ping -c 1 db").ok();
    assert!(sh("web", "ip -o -4 address show eth1").ok().contains("10.71.0.77/24"));
    assert!(sh("web", "cat /etc/hosts").ok().contains("10.71.0.77\t"));
    assert!(sh("web", "ip route").ok().contains("default via") && sh("web", "ip link show eth0").code == 0);
    let duplicate = one.skep(&["network", "connect", "app", "web"]);
    duplicate.fails_saying(1, &["endpoint with name web already exists in network app"]);
    let address_in_use = one.skep(&["network", "connect", "--ip", "10.72.0.1", "back", "web"]);
    address_in_use.fails_saying(1, &["10.72.0.1"]);
    assert_eq!(networks("web"), "app bridge", "what failed has changed nothing");
    sh("web", "ping -c 1 db").ok();

    let mac = one.skep(&["inspect", "--format", "{{.NetworkSettings.Networks.app.MacAddress}}", "db"]).ok();
    let twin = one.skep(&["run", "--rm", "--network", "app", "--mac-address", &mac, "busybox", "true"]);
    twin.fails_saying(125, &[&mac, "container db has it"]);

    // Removing the first endpoint leaves the other unchanged.
    one.skep(&["network", "disconnect", "bridge", "web"]).ok();
    assert_eq!(networks("web"), "app");
    assert_eq!(sh("web", "ls /sys/class/net").ok(), "eth1\nlo");
    sh("web", "ping -c 1 db").ok();
    assert!(sh("web", "ip route").ok().contains("default via 10.71.0.1 dev eth1"));
    one.skep(&["network", "disconnect", "app", "web"]).ok();
    assert_eq!(sh("web", "ls /sys/class/net").ok(), "lo");
    one.skep(&["network", "disconnect", "app", "web"]).fails_saying(1, &["is not connected to network app"]);
    one.skep(&["network", "disconnect", "--force", "app", "web"]).fails_saying(1, &["is not connected to network app"]);

    // Changes to a stopped container take effect at its next start.
    one.skep(&["stop", "-t", "0", "web"]).ok();
    one.skep(&["network", "connect", "back", "web"]).ok();
    one.skep(&["network", "connect", "app", "web"]).ok();
    one.skep(&["start", "web"]).ok();
    assert_eq!(networks("web"), "app back");
    sh("db", "ping -c 1 web").ok();
    one.skep(&["network", "rm", "back"]).fails_saying(1, &["web"]);

    one.skep(&["network", "connect", "host", "web"]).fails_saying(1, &["cannot be connected to host network"]);
    one.skep(&["network", "connect", "nowhere", "web"]).fails_saying(1, &["network nowhere not found"]);
    one.skep(&["network", "connect", "app", "nobody"]).fails_saying(1, &["No such container: nobody"]);

    // Client libraries connect to a network by ID, and then look it up by name.
    let id = one.skep(&["network", "inspect", "--format", "{{.Id}}", "back"]).ok();
    one.skep(&["network", "connect", "--alias", "sql", &id[..12], "db"]).ok();
    assert_eq!(networks("db"), "app back");
    let on_back = |container: &str, field: &str| {
        let format = ["{{.NetworkSettings.Networks.back.", field, "}}"].concat();
        one.skep(&["inspect", "--format", &format, container]).ok()
    };
    assert_eq!(on_back("db", "Aliases"), "[sql]");
    one.skep(&["create", "--name", "idle", "--network", &id, "--mac-address", "02:00:00:00:00:07", "busybox"]).ok();
    assert_eq!(on_back("idle", "MacAddress"), "02:00:00:00:00:07");
    assert_eq!(one.skep(&["ps", "-aq", "--filter", "network=back"]).ok().lines().count(), 3);
    one.skep(&["rm", "idle"]).ok();
    one.skep(&["rm", "-f", "web", "db"]).ok();
    one.skep(&["network", "rm", "app", "back"]).ok();
}

#[test]
fn published_ports_follow_a_container_from_one_network_to_another() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--ipv6", "--subnet", "fd00:71::/64", "both"]).ok();
    let serve = ["busybox", "httpd", "-f", "-p", "80", "-h", "/bin"];
    node.skep(&[&["run", "-d", "--name", "web", "-p", "8080:80"][..], &serve].concat()).ok();
    for (from, to) in [("bridge", "both"), ("both", "bridge")] {
        node.skep(&["network", "disconnect", from, "web"]).ok();
        node.skep(&["run", "--rm", "-p", "8080:80", "busybox", "true"]).fails_saying(125, &["container web"]);
        node.skep(&["network", "connect", to, "web"]).ok();
        for address in ["127.0.0.1:8080", "[::1]:8080"] {
            let get = || node.get(address.parse().unwrap(), "/busybox").map_err(|error| format!("{error:#}"));
            assert_eq!(wait_until(Duration::from_secs(30), address, get).status, 200);
        }
    }
    node.skep(&["rm", "-f", "web"]).ok();
    node.skep(&["network", "rm", "both"]).ok();
}

#[test]
fn port_published_on_ipv4_wildcard_is_unreachable_over_ipv6() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--ipv6", "--subnet", "fd00:72::/64", "both"]).ok();
    for network in ["bridge", "both"] {
        let web = ["run", "-d", "--name", "web", "--network", network, "-p", "0.0.0.0:8080:80"];
        node.skep(&[&web[..], &["busybox", "httpd", "-f", "-p", "80", "-h", "/bin"]].concat()).ok();
        let get = |at: &str| node.get(at.parse().unwrap(), "/busybox").map(drop).map_err(|error| format!("{error:#}"));
        wait_until(Duration::from_secs(30), "the server", || get("127.0.0.1:8080"));
        assert!(get("[::1]:8080").is_err(), "{network}");
        assert_eq!(node.skep(&["port", "web"]).ok(), "80/tcp -> 0.0.0.0:8080");
        node.skep(&["rm", "-f", "web"]).ok();
    }
    node.skep(&["network", "rm", "both"]).ok();
}

#[test]
fn running_container_connects_to_attachable_overlay() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    one.skep(&["run", "-d", "--name", "db", "--network", "app", "busybox", "sleep", "100000"]).ok();
    two.skep(&["run", "-d", "--name", "web", "busybox", "sleep", "100000"]).ok();
    two.skep(&["network", "connect", "app", "web"]).ok();
    let reaches = |node: &skep_tests::Node, container: &str, other: &str| {
        skep_tests::wait_until(std::time::Duration::from_secs(20), &format!("{container} to reach {other}"), || {
            let output = node.skep(&["exec", container, "ping", "-c", "1", "-W", "1", other]);
            (output.code == 0).then_some(()).ok_or(output.to_string())
        });
    };
    reaches(two, "web", "db");
    reaches(one, "db", "web");
    one.skep(&["network", "rm", "app"]).fails(1);
    two.skep(&["run", "-d", "--name", "other", "--network", "app", "busybox", "sleep", "100000"]).ok();
    let link = || two.skep(&["exec", "other", "cat", "/sys/class/net/eth0/ifindex"]).ok();
    let before = link();
    two.skep(&["network", "disconnect", "app", "web"]).ok();
    two.skep(&["exec", "web", "ping", "-c", "1", "-W", "1", "db"]).fails(1);
    reaches(two, "other", "db");
    assert_eq!(link(), before, "who leaves takes nothing from those who stay");
    two.skep(&["rm", "-f", "other"]).ok();
    one.skep(&["rm", "-f", "db"]).ok();
    // The container's address has been released.
    skep_tests::wait_until(std::time::Duration::from_secs(20), "the network to be free", || {
        let removed = one.skep(&["network", "rm", "app"]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
    two.skep(&["rm", "-f", "web"]).ok();
}

#[test]
fn containers_get_ipv6_on_ipv6_enabled_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let create = |args: &[&str]| node.skep(&[&["network", "create"], args].concat());
    create(&["--subnet", "fd00:77::/64", "six"]).fails_saying(1, &["add --ipv6"]);
    create(&["--ipv6", "--gateway", "fd00:78::1", "six"])
        .fails_saying(1, &["no matching subnet for gateway fd00:78::1"]);
    create(&["--ipv6", "--subnet", "10.77.0.0/24", "--subnet", "fd00:77::/64", "--gateway", "fd00:77::9", "six"]).ok();
    create(&["--ipv4", "--ipv6", "own"]).ok();
    let pools = "{{.EnableIPv6}}{{range .IPAM.Config}} {{.Subnet}} {{.Gateway}}{{end}}";
    let six = node.skep(&["network", "inspect", "--format", pools, "six"]).ok();
    assert_eq!(six, "true 10.77.0.0/24 10.77.0.1 fd00:77::/64 fd00:77::9");
    // Without a subnet, the host picks a unique local one (RFC 4193).
    assert!(node.skep(&["network", "inspect", "--format", pools, "own"]).ok().contains(" fd"));

    let serve = ["busybox", "httpd", "-f", "-p", "[::]:80", "-h", "/bin"];
    let web = ["run", "-d", "--name", "web", "--network", "six", "--ip6", "fd00:77::7", "-p", "8080:80"];
    node.skep(&[&web[..], &serve].concat()).ok();
    node.skep(&["run", "-d", "--name", "near", "--network", "six", "busybox", "sleep", "100000"]).ok();
    let endpoint_format =
        "{{with .NetworkSettings.Networks.six}}{{.GlobalIPv6Address}}/{{.GlobalIPv6PrefixLen}} {{.IPv6Gateway}}{{end}}";
    assert_eq!(node.skep(&["inspect", "--format", endpoint_format, "web"]).ok(), "fd00:77::7/64 fd00:77::9");
    assert_eq!(
        node.skep(&["ps", "--filter", "name=web", "--format", "{{.Ports}}"]).ok(),
        "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp"
    );
    assert_eq!(node.skep(&["port", "web"]).ok(), "80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080");

    // Reachable by name, by address and through a published port.
    node.skep(&["exec", "near", "ping", "-6", "-c", "1", "web"]).ok();
    node.namespace.tool(&["ip", "addr", "add", "2001:db8::1/64", "dev", "eth0", "nodad"]).unwrap();
    let published = "[2001:db8::1]:8080".parse().unwrap();
    let get = || node.get(published, "/busybox").map(|response| response.status).map_err(|error| format!("{error:#}"));
    assert_eq!(wait_until(Duration::from_secs(30), "the server", get), 200);
    node.skep(&["exec", "near", "wget", "-q", "-O", "/dev/null", "http://[fd00:77::7]/busybox"]).ok();
    node.skep(&["restart", "-t", "0", "web"]).ok();
    assert_eq!(node.skep(&["inspect", "--format", endpoint_format, "web"]).ok(), "fd00:77::7/64 fd00:77::9");
    assert_eq!(wait_until(Duration::from_secs(30), "the server's next life", get), 200);

    let run = |args: &[&str]| node.skep(&[&["run", "--rm"], args, &["busybox", "true"]].concat());
    run(&["--network", "six", "--ip6", "fd00:77::7"]).fails_saying(125, &["fd00:77::7", "in use"]);
    run(&["-p", "[::1]:8081:80"]).fails_saying(125, &["no IPv6 address", "--ipv6"]);
    node.skep(&["rm", "-f", "web", "near"]).ok();
    node.skep(&["network", "rm", "six", "own"]).ok();
}

/// As with docker-proxy, clients that try `localhost` at ::1 first are not refused.
#[test]
fn published_port_of_ipv4_only_container_is_reachable_over_ipv6() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let serve = ["busybox", "httpd", "-f", "-p", "80", "-h", "/bin"];
    node.skep(&[&["run", "-d", "--name", "web", "-p", "8080:80"][..], &serve].concat()).ok();
    let published = "[::1]:8080".parse().unwrap();
    let get = || node.get(published, "/busybox").map(|response| response.status).map_err(|error| format!("{error:#}"));
    wait_until(Duration::from_secs(30), "the server", get);
    // The port proxy is restarted if it exits, and the ports also work after a container restart.
    let is_port_proxy = |pid: &i32| {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        name.trim() == "skep-ports" && leaks::belongs(*pid, &node.run_root)
    };
    let passing = sweep::pids().into_iter().find(is_port_proxy).unwrap();
    kill(Pid::from_raw(passing), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(30), "another one to pass clients on", get);
    node.skep(&["restart", "-t", "0", "web"]).ok();
    wait_until(Duration::from_secs(30), "the server's next life", get);
    node.skep(&["rm", "-f", "web"]).ok();
    assert!(get().is_err());
}

#[test]
fn services_get_ipv6_on_ipv6_enabled_overlay() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let create = ["network", "create", "-d", "overlay", "--attachable", "--ipv6"];
    one.skep(&[&create[..], &["--subnet", "fd00:79::/64", "six"]].concat()).ok();
    one.skep(&[&create[..], &["--subnet", "fd00:79::/80", "seven"]].concat()).fails_saying(1, &["overlaps", "six"]);
    one.skep(&[&create[..], &["own"]].concat()).ok();
    assert_eq!(one.skep(&["network", "ls", "--filter", "name=own", "--format", "{{.IPv6}}"]).ok(), "true");

    let args = ["service", "create", "--name", "web", "--mode", "global", "--network", "six"];
    one.skep(&[&args[..], &["busybox", "httpd", "-f", "-p", "[::]:80", "-h", "/bin"]].concat()).ok();
    for node in [one, two] {
        node.skep(&["run", "-d", "--name", "cli", "--network", "six", "busybox", "sleep", "100000"]).ok();
        for name in ["web", "tasks.web", "cli"] {
            skep_tests::wait_until(std::time::Duration::from_secs(20), &format!("{name} to answer"), || {
                let output = node.skep(&["exec", "cli", "ping", "-6", "-c", "1", "-W", "1", name]);
                (output.code == 0).then_some(()).ok_or(output.to_string())
            });
        }
        let vips = "{{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}";
        let vip = one.skep(&["service", "inspect", "--format", vips, "web"]).ok();
        let address: Ipv6Addr = format!("fd00:79::{}", vip.split('/').next().unwrap_or_default()).parse().unwrap();
        let address = format!("http://[{address}]/busybox");
        for _ in 0..4 {
            node.skep(&["exec", "cli", "wget", "-q", "-O", "/dev/null", &address]).ok();
        }
    }
    for node in [one, two] {
        node.skep(&["rm", "-f", "cli"]).ok();
    }
}

#[test]
fn routing_mesh_accepts_ipv6_when_ingress_network_has_ipv6() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "rm", "--force", "ingress"]).ok();
    one.skep(&["network", "create", "-d", "overlay", "--ingress", "--ipv6", "mesh"]).ok();
    for (node, address) in [(one, "2001:db8::1/64"), (two, "2001:db8::2/64")] {
        node.namespace.tool(&["ip", "addr", "add", address, "dev", "eth0", "nodad"]).unwrap();
    }
    let args = ["service", "create", "--name", "web", "-p", "8080:80", "--constraint", "node.role==worker"];
    one.skep(&[&args[..], &["busybox", "httpd", "-f", "-v", "-p", "[::]:80", "-h", "/bin"]].concat()).ok();
    // Connect from the other node through the node without a task: the task sees the client's address.
    for address in ["[2001:db8::1]:8080", "[2001:db8::2]:8080"] {
        skep_tests::wait_until(std::time::Duration::from_secs(20), &format!("an answer at {address}"), || {
            let response = two.get(address.parse().unwrap(), "/busybox");
            response.map(|response| response.status).map_err(|error| error.to_string())
        });
    }
    wait_until(Duration::from_secs(20), "the task to have said who asks", || {
        let logs = one.skep(&["service", "logs", "--raw", "web"]).to_string();
        logs.contains("[2001:db8::2]:").then_some(()).ok_or(logs)
    });

    let port = "published=8081,target=80,host_ip=2001:db8::1";
    one.skep(&["service", "update", "-d", "--publish-add", port, "web"]).ok();
    let fetch = |address: &str| two.get(address.parse().unwrap(), "/busybox");
    skep_tests::wait_until(std::time::Duration::from_secs(20), "an answer at one address only", || {
        fetch("[2001:db8::1]:8081").map(|response| response.status).map_err(|error| error.to_string())
    });
    assert!(fetch("[2001:db8::2]:8081").is_err());
    one.skep(&["service", "rm", "web"]).ok();
}

#[test]
fn net_admin_container_cannot_take_over_another_containers_address() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    for network in ["bridge", "app"] {
        let run = |name: &str, flags: &[&str]| {
            let args = ["run", "-d", "--name", name, "--network", network];
            node.skep(&[&args[..], flags, &["busybox", "sleep", "100000"]].concat()).ok();
        };
        run("victim", &[]);
        run("client", &[]);
        run("thief", &["--cap-add", "NET_ADMIN"]);
        let of_victim = |field: &str| {
            node.skep(&[
                "inspect",
                "--format",
                &format!("{{{{.NetworkSettings.Networks.{network}.{field}}}}}"),
                "victim",
            ])
            .ok()
        };
        let (address, mac) = (of_victim("IPAddress"), of_victim("MacAddress"));
        let sh = |name: &str, script: &str| node.skep(&["exec", name, "sh", "-c", script]).ok();
        sh("client", &format!("ping -c 1 {address}"));
        // The container broadcasts its claim as both an ARP request and an ARP reply.
        sh(
            "thief",
            &format!(
                "ip addr add {address} dev eth0; for mode in U A; do arping -$mode -c 1 -I eth0 {address}; done; true"
            ),
        );
        let neighbour = sh("client", &format!("ping -c 1 {address} >/dev/null && ip neigh show {address}"));
        assert!(neighbour.contains(&mac), "{mac}: {neighbour}");
        node.skep(&["rm", "-f", "victim", "client", "thief"]).ok();
    }
}

fn sleeper(node: &Node, name: &str, flags: &[&str]) {
    node.skep(&[&["run", "-d", "--name", name], flags, &["busybox", "sleep", "100000"]].concat()).ok();
}

#[test]
fn container_network_mode_rejoins_current_netns_on_restart() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    sleeper(node, "vpn", &[]);
    let run = ["run", "-d", "--name", "app", "--restart", "always", "--network", "container:vpn"];
    node.skep(&[&run[..], &["busybox", "sh", "-c", "until rm /go; do sleep 0.2; done"]].concat()).ok();
    node.skep(&["restart", "-t", "0", "vpn"]).ok();
    node.skep(&["exec", "app", "touch", "/go"]);
    wait_until(Duration::from_secs(30), "a life with a way out", || {
        let output = node.skep(&["exec", "app", "ip", "route"]);
        (output.stdout.contains("default via") && !output.stdout.contains("linkdown"))
            .then_some(())
            .ok_or(output.to_string())
    });
    node.skep(&["rm", "-f", "app", "vpn"]).ok();
}

#[test]
fn container_keeps_restarting_while_the_container_whose_network_it_shares_is_stopped() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    sleeper(node, "vpn", &[]);
    let run = ["run", "-d", "--name", "app", "--restart", "always", "--network", "container:vpn"];
    node.skep(&[&run[..], &["busybox", "sh", "-c", "until rm /go; do sleep 0.2; done"]].concat()).ok();
    let wait_for = |args: &[&str], expected: &str| {
        wait_until(Duration::from_secs(90), expected, || {
            let output = node.skep(args);
            output.stdout.contains(expected).then_some(()).ok_or(output.to_string())
        });
    };
    let state = ["inspect", "--format", "{{.State.Status}} {{.RestartCount}} {{.State.Error}}", "app"];
    node.skep(&["stop", "-t", "0", "vpn"]).ok();
    node.skep(&["exec", "app", "touch", "/go"]);
    wait_for(&state, "restarting 0 cannot join");
    node.skep(&["start", "vpn"]).ok();
    wait_for(&["exec", "app", "ip", "route"], "default via");
    node.skep(&["rm", "-f", "vpn"]).ok();
    node.skep(&["exec", "app", "touch", "/go"]);
    wait_for(&state, "exited 1");
    node.skep(&["rm", "app"]).ok();
}

#[test]
fn custom_default_route_survives_rename_connect_and_disconnect() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--internal", "back"]).ok();
    sleeper(node, "first", &["--cap-add", "NET_ADMIN"]);
    node.skep(&["exec", "first", "ip", "route", "replace", "default", "dev", "eth0"]).ok();
    for command in ["rename first vpn", "network connect back vpn", "network disconnect back vpn"] {
        node.skep(&Vec::from_iter(command.split(' '))).ok();
        assert!(node.skep(&["exec", "vpn", "ip", "route"]).ok().contains("default dev eth0"), "{command}");
    }
    node.skep(&["rm", "-f", "vpn"]).ok();
}

#[test]
fn static_container_address_stays_reserved_after_reboot() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--subnet", "10.71.0.0/24", "app"]).ok();
    let mut ids = [(); 2].map(|()| node.skep(&["create", "--restart", "always", "busybox", "sleep", "100000"]).ok());
    ids.sort();
    node.skep(&["network", "connect", "--ip", "10.71.0.2", "app", &ids[1]]).ok();
    node.skep(&["network", "connect", "app", &ids[0]]).ok();
    node.skep(&["start", &ids[1]]).ok();
    node.skep(&["start", &ids[0]]).ok();
    node.reboot().unwrap();
    assert_eq!(node.skep(&["ps", "-q"]).ok().lines().count(), 2);
    node.skep(&["rm", "-f", &ids[0], &ids[1]]).ok();
}

#[test]
fn network_connect_enables_dns_after_host_resolv_conf_changed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "app"]).ok();
    sleeper(node, "db", &["--network", "app"]);
    sleeper(node, "web", &[]);
    let file = node.home.join("resolv.conf");
    fs::write(&file, "nameserver 192.0.2.53\n").unwrap();
    let mut wrapper = std::process::Command::new("/usr/bin/unshare");
    wrapper.args(["-m", "/bin/sh", "-c", r#"/bin/mount --bind "$0" /etc/resolv.conf && exec "$@""#]).arg(&file);
    skep_tests::program::run(&mut node.command_by(wrapper, &["network", "connect", "app", "web"])).unwrap().ok();
    node.skep(&["exec", "web", "timeout", "10", "ping", "-c", "1", "db"]).ok();
    node.skep(&["rm", "-f", "web", "db"]).ok();
}

#[test]
fn legacy_link_resolves_to_default_bridge_address() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "app"]).ok();
    sleeper(node, "db", &["--network", "app"]);
    node.skep(&["network", "connect", "bridge", "db"]).ok();
    sleeper(node, "web", &["--link", "db"]);
    let check = || {
        let at = node.skep(&["inspect", "--format", "{{.NetworkSettings.Networks.bridge.IPAddress}}", "db"]).ok();
        let hosts = node.skep(&["exec", "web", "cat", "/etc/hosts"]).ok();
        assert!(hosts.contains(&format!("{at}\tdb ")), "{hosts}");
    };
    node.skep(&["restart", "-t", "0", "db"]).ok();
    check();
    node.skep(&["network", "disconnect", "bridge", "db"]).ok();
    sleeper(node, "squatter", &[]);
    node.skep(&["network", "connect", "bridge", "db"]).ok();
    check();
    node.skep(&["rm", "-f", "web", "db", "squatter"]).ok();
}
