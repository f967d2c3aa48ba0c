//! Which network a name, an ID or an ID prefix refers to, also after networks are removed or created.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_tests::{Lab, swarm, wait_until};

#[test]
fn container_keeps_its_network_when_the_id_prefix_later_names_another_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let network_id = node.skep(&["network", "create", "--internal", "--subnet", "10.91.0.0/24", "backend"]).ok();
    let prefix = &network_id[..12];
    node.skep(&["create", "--name", "created", "--network", prefix, "busybox", "ip", "address"]).ok();
    node.skep(&["create", "--name", "connected", "busybox", "ip", "address"]).ok();
    node.skep(&["network", "connect", prefix, "connected"]).ok();
    node.skep(&["network", "create", "--subnet", "10.92.0.0/24", prefix]).ok();
    for container in ["created", "connected"] {
        let addresses = node.skep(&["start", "-a", container]).ok();
        assert!(addresses.contains("10.91.0.") && !addresses.contains("10.92.0."), "{addresses}");
    }
}

#[test]
fn stopped_container_starts_after_it_is_connected_to_its_recreated_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let network_id = node.skep(&["network", "create", "backend"]).ok();
    node.skep(&["create", "--name", "app", "--network", &network_id, "busybox", "ip", "address"]).ok();
    node.skep(&["network", "rm", "backend"]).ok();
    node.skep(&["network", "create", "--subnet", "10.91.0.0/24", "backend"]).ok();
    node.skep(&["network", "connect", "backend", "app"]).ok();
    assert!(node.skep(&["start", "-a", "app"]).ok().contains("10.91.0."));
}

#[test]
fn network_name_takes_precedence_over_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let bridge = one.skep(&["network", "create", "meadow"]).ok();
    let name = &bridge[..3];
    let resolves_to =
        |expected: &str| one.skep(&["network", "inspect", "--format", "{{.Name}} {{.Driver}}", name]).ok() == expected;
    assert!(resolves_to("meadow bridge"));
    one.skep(&["run", "-d", "--name", "before", "--network", name, "busybox", "sleep", "1000"]).ok();
    one.skep(&["network", "create", "--driver", "overlay", "--attachable", name]).ok();
    assert!(resolves_to(&format!("{name} overlay")));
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
    one.skep(&["network", "disconnect", name, "before"]).fails_saying(1, &["is not connected"]);

    one.skep(&["rm", "-f", "before", "after"]).ok();
    one.skep(&["network", "rm", name]).ok();
    wait_until(Duration::from_secs(20), "the overlay to be gone", || {
        resolves_to("meadow bridge").then_some(()).ok_or("it is there".to_owned())
    });
    one.skep(&["network", "rm", name]).ok();
    one.skep(&["network", "inspect", "meadow"]).fails_saying(1, &["not found"]);
}

#[test]
fn network_name_takes_precedence_over_id_prefix_on_worker() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let bridge = two.skep(&["network", "create", "--subnet", "10.81.0.0/24", "meadow"]).ok();
    let name = &bridge[..8];
    let addresses = || two.skep(&["run", "--rm", "--network", name, "busybox", "ip", "address"]).ok();
    assert!(addresses().contains("10.81.0."));
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.82.0.0/24", name]).ok();
    assert!(addresses().contains("10.82.0."));

    // Addresses leased to the containers of a node that has left do not keep the network in use.
    two.skep(&["run", "-d", "--name", "left", "--network", name, "busybox", "sleep", "1000"]).ok();
    two.skep(&["swarm", "leave"]).ok();
    wait_until(Duration::from_secs(20), "the overlay to be free", || {
        let removed = one.skep(&["network", "rm", name]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
    two.skep(&["rm", "-f", "left"]).ok();
}

#[test]
fn name_of_a_removed_network_is_not_read_as_an_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let other_id = node.skep(&["network", "create", "public"]).ok();
    let name = &other_id[..8];
    node.skep(&["network", "create", "--internal", name]).ok();
    node.skep(&["create", "--name", "created", "--network", name, "busybox", "ip", "address"]).ok();
    node.skep(&["create", "--name", "connected", "busybox", "ip", "address"]).ok();
    node.skep(&["network", "connect", name, "connected"]).ok();
    node.skep(&["network", "rm", name]).ok();
    for container in ["created", "connected"] {
        node.skep(&["start", container]).fails_saying(1, &[&format!("network {name} not found")]);
    }
    node.skep(&["network", "create", "--internal", "--subnet", "10.91.0.0/24", name]).ok();
    for container in ["created", "connected"] {
        assert!(node.skep(&["start", "-a", container]).ok().contains("10.91.0."));
    }
}

#[test]
fn inspect_does_not_report_another_networks_id_for_a_removed_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let other_id = node.skep(&["network", "create", "public"]).ok();
    let name = &other_id[..8];
    let removed_id = node.skep(&["network", "create", name]).ok();
    node.skep(&["run", "--name", "by-name", "--network", name, "busybox", "true"]).ok();
    node.skep(&["run", "--name", "by-id", "--network", &removed_id, "busybox", "true"]).ok();
    let format = "{{range .NetworkSettings.Networks}}{{.NetworkID}}{{end}}";
    let network_ids = || ["by-name", "by-id"].map(|container| node.skep(&["inspect", "-f", format, container]).ok());
    assert_eq!(network_ids(), [removed_id.as_str(); 2]);
    node.skep(&["network", "rm", name]).ok();
    assert_eq!(network_ids(), ["", removed_id.as_str()]);
    let recreated_id = node.skep(&["network", "create", name]).ok();
    assert_eq!(network_ids(), [recreated_id, removed_id]);
}

#[test]
fn link_on_a_removed_network_is_not_resolved_on_the_default_bridge() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let bridge_id = node.skep(&["network", "inspect", "-f", "{{.Id}}", "bridge"]).ok();
    let name = &bridge_id[..8];
    node.skep(&["network", "create", name]).ok();
    node.skep(&["create", "--name", "app", "--network", name, "--link", "database", "busybox", "true"]).ok();
    node.skep(&["network", "rm", name]).ok();
    node.skep(&["start", "app"]).fails_saying(1, &[&format!("network {name} not found")]);
}

#[test]
fn name_of_a_network_that_does_not_exist_yet_is_not_read_as_an_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let existing_ids = node.skep(&["network", "ls", "-q"]).ok();
    let names: Vec<_> = "0123456789abcdef"
        .chars()
        .map(String::from)
        .filter(|name| !existing_ids.lines().any(|id| id.starts_with(name)))
        .collect();
    for name in &names {
        node.skep(&["create", "--name", &format!("on-{name}"), "--network", name, "busybox", "true"]).ok();
    }
    let name = (0..20)
        .map(|index| node.skep(&["network", "create", &format!("other{index}")]).ok()[..1].to_owned())
        .find(|prefix| names.contains(prefix))
        .unwrap();
    node.skep(&["start", &format!("on-{name}")]).fails_saying(1, &[&format!("network {name} not found")]);
    node.skep(&["network", "create", &name]).ok();
    node.skep(&["start", "-a", &format!("on-{name}")]).ok();
}

#[test]
fn disconnect_rejects_an_ambiguous_id_prefix_and_a_prefix_of_a_name() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["create", "--name", "app", "--network", "missing", "busybox", "true"]).ok();
    node.skep(&["network", "disconnect", "miss", "app"]).fails_saying(1, &["is not connected"]);
    // At least two of 17 IDs start with the same digit.
    let mut prefixes = BTreeSet::new();
    let ambiguous_prefix = (0..17).find_map(|index| {
        let id = node.skep(&["network", "create", &format!("other{index}")]).ok();
        node.skep(&["network", "connect", &id, "app"]).ok();
        prefixes.replace(id[..1].to_owned())
    });
    node.skep(&["network", "disconnect", &ambiguous_prefix.unwrap(), "app"]).fails_saying(1, &["is ambiguous"]);
}

#[test]
fn stopped_container_starts_after_it_is_connected_to_an_overlay_that_replaced_its_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    node.skep(&["network", "create", "backend"]).ok();
    node.skep(&["create", "--name", "app", "--network", "backend", "busybox", "ip", "address"]).ok();
    node.skep(&["network", "rm", "backend"]).ok();
    node.skep(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.91.0.0/24", "backend"]).ok();
    node.skep(&["network", "connect", "backend", "app"]).ok();
    assert!(node.skep(&["start", "-a", "app"]).ok().contains("10.91.0."));
}

#[test]
fn short_id_prefix_becomes_a_name_only_until_the_first_start() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "public"]).ok();
    for (network, subnet_prefix) in [("bridge", "10.91.0."), ("public", "10.92.0.")] {
        let id = node.skep(&["network", "inspect", "-f", "{{.Id}}", network]).ok();
        let name = &id[..8];
        let containers = [(); 3].map(|()| node.skep(&["create", "--network", name, "busybox", "ip", "address"]).ok());
        let [started, _, connected] = &containers;
        node.skep(&["start", "-a", started]).ok();
        node.skep(&["network", "create", "--internal", "--subnet", &format!("{subnet_prefix}0/24"), name]).ok();
        node.skep(&["network", "connect", name, connected]).ok();
        for container in &containers {
            let addresses = node.skep(&["start", "-a", container]).ok();
            assert_eq!(addresses.contains(subnet_prefix), container != started, "{addresses}");
            assert!(addresses.contains("eth0") && !addresses.contains("eth1"), "{addresses}");
        }
    }
}

#[test]
fn failed_first_start_does_not_bind_a_short_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let other_id = node.skep(&["network", "create", "--subnet", "10.92.0.0/24", "public"]).ok();
    let name = &other_id[..8];
    node.skep(&["create", "--name", "created", "--network", name, "--network", "later", "busybox", "ip", "address"])
        .ok();
    node.skep(&["start", "created"]).fails_saying(1, &["network later not found"]);
    node.skep(&["run", "--name", "run", "--network", name, "--ip", "10.91.0.9", "busybox", "ip", "address"])
        .fails_saying(125, &["cannot be used on network public"]);
    node.skep(&["network", "create", "--internal", "--subnet", "10.91.0.0/24", name]).ok();
    node.skep(&["network", "create", "--internal", "later"]).ok();
    for container in ["created", "run"] {
        let addresses = node.skep(&["start", "-a", container]).ok();
        assert!(addresses.contains("10.91.0.") && !addresses.contains("10.92.0."), "{addresses}");
    }
}
