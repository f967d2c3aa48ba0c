//! Containers on bridges: addresses, names, published ports.

use std::io::Read;
use std::net::TcpStream;

use skep_net::{NetworkSpec, PortMapping, PortProtocol};
use skep_runtime::config::{EndpointConfig, NetworkMode, RestartPolicy};
use skep_runtime::state::Status;
use skep_runtime::{LogStream, RemoveOptions};

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    ("published_port_reaches_container_on_default_bridge", published_port_reaches_container_on_default_bridge),
    ("container_network_mode_shares_hostname_and_hosts_file", container_network_mode_shares_hostname_and_hosts_file),
    ("restart_does_not_join_shared_namespace_by_stale_pid", restart_does_not_join_shared_namespace_by_stale_pid),
    ("dev_shm_is_shared_along_with_ipc_namespace", dev_shm_is_shared_along_with_ipc_namespace),
    ("containers_on_same_network_resolve_each_other", containers_on_same_network_resolve_each_other),
    ("container_without_networks_forwards_no_dns_queries", container_without_networks_forwards_no_dns_queries),
    ("host_gateway_is_loopback_in_host_network_mode", host_gateway_is_loopback_in_host_network_mode),
];

fn published_port_reaches_container_on_default_bridge(node: &Node) {
    let mut config = node.config(&["nc", "-l", "-p", "80", "-e", "echo", "hello"]);
    config.network = NetworkMode::Endpoints;
    config.ports =
        vec![PortMapping { host_ip: None, host_port: Some(18080), container_port: 80, protocol: PortProtocol::Tcp }];
    let id = node.run(&config);
    let endpoint = node.runtime.details(&id).unwrap().sandbox.unwrap().endpoints.remove(0);
    assert_eq!(endpoint.network_name, "bridge");
    let address = endpoint.address.addr().to_string();
    assert!(address.starts_with("172."), "{address}");
    let hosts = String::from_utf8(node.exec(&id, &["cat", "/etc/hosts"]).stdout).unwrap();
    assert!(hosts.contains(&address), "{hosts}");
    let error = node.runtime.start(&node.create(&config)).unwrap_err().to_string();
    assert!(error.contains("port is already allocated"), "{error}");
    let mut text = String::new();
    let mut stream = loop {
        if let Ok(stream) = TcpStream::connect("127.0.0.1:18080") {
            break stream;
        }
        assert!(node.runtime.list(false).unwrap().len() == 1, "it has ended: {}", node.log(&id, LogStream::Stderr));
    };
    stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "hello\n");
    node.runtime.wait(&id).unwrap();
    // The port is free at once.
    node.runtime.start(&id).unwrap();
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }).unwrap();
}

fn container_network_mode_shares_hostname_and_hosts_file(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Endpoints;
    config.hostname = Some("hive".to_owned());
    config.extra_hosts = vec!["flower:10.9.8.7".to_owned()];
    let owner = node.run(&config);
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Container(owner.clone());
    let joiner = node.run(&config);
    config.network = NetworkMode::Container(joiner.clone());
    let indirect_joiner = node.run(&config);
    for id in [&joiner, &indirect_joiner] {
        for script in ["hostname", "cat /etc/hosts /etc/resolv.conf /etc/hostname", "ip address"] {
            let output = |id: &str| node.exec(id, &["sh", "-c", script]).stdout;
            assert_eq!(output(id), output(&owner), "{script}");
        }
    }
}

fn restart_does_not_join_shared_namespace_by_stale_pid(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.ipc_mode = "shareable".to_owned();
    let owner = node.run(&config);
    let mut config = node.shell("[ -e /again ] && exec sleep 1000; touch /again; until [ -e /go ]; do sleep 0.1; done");
    config.restart = RestartPolicy::Always;
    config.ipc_mode = format!("container:{owner}");
    config.network = NetworkMode::Container(owner.clone());
    let id = node.run(&config);
    // Simulate PID reuse: the PID in `launch.json` now belongs to the test process.
    let path = node.runtime.roots().run_root.join("containers").join(&id).join("launch.json");
    let text = std::fs::read_to_string(&path).unwrap();
    let mut launch: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(launch["container"]["namespaces"]["network"].to_string().contains("netns"), "{launch}");
    let init = node.state(&owner).init.unwrap().pid;
    let test_pid = std::process::id();
    launch["joined"][0]["pid"] = test_pid.into();
    let text = launch.to_string().replace(&format!("/proc/{init}/ns"), &format!("/proc/{test_pid}/ns"));
    std::fs::write(&path, text).unwrap();
    node.exec(&id, &["touch", "/go"]);
    let state = node.until(&id, |state| state.status == Status::Exited);
    assert!(state.error.contains("cannot join a namespace of a non running container"), "{}", state.error);
}

fn dev_shm_is_shared_along_with_ipc_namespace(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    let mut run = |mode: &str| {
        config.ipc_mode = mode.to_owned();
        node.create(&config)
    };
    let [open, closed, without_shm] = ["shareable", "", "none"].map(&mut run);
    [&open, &closed, &without_shm].iter().for_each(|id| drop(node.runtime.start(id).unwrap()));
    let joiner = run(&format!("container:{open}"));
    node.runtime.start(&joiner).unwrap();
    node.exec(&joiner, &["sh", "-c", "echo hello > /dev/shm/note"]);
    assert_eq!(node.exec(&open, &["cat", "/dev/shm/note"]).stdout, b"hello\n");
    assert!(!node.exec(&without_shm, &["test", "-e", "/dev/shm"]).status.success());
    let refused = node.runtime.start(&run(&format!("container:{closed}"))).unwrap_err().to_string();
    assert!(refused.contains("non-shareable IPC"), "{refused}");
}

fn containers_on_same_network_resolve_each_other(node: &Node) {
    let spec = NetworkSpec { name: "meadow".to_owned(), ..NetworkSpec::default() };
    node.runtime.net().networks().create(&spec).unwrap();
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Endpoints;
    let aliases = vec!["alias".to_owned()];
    config.endpoints = vec![EndpointConfig { network: "meadow".to_owned(), aliases, ..EndpointConfig::default() }];
    config.name = Some("flower".to_owned());
    let flower = node.run(&config);
    config.name = Some("bee".to_owned());
    config.endpoints[0].aliases.clear();
    let bee = node.run(&config);
    // The second container's shim does not keep the first container's namespace mounted.
    let shim = node.state(&bee).shim.unwrap().pid;
    let mounts = std::fs::read_to_string(format!("/proc/{shim}/mountinfo")).unwrap();
    // Count only this node's namespaces: those that other nodes on this host create later propagate into the shim.
    let of_node = |line: &&str| line.contains(" nsfs ") && line.contains(node.directory.path().to_str().unwrap());
    assert_eq!(mounts.lines().filter(of_node).count(), 1, "{mounts}");
    let resolv = String::from_utf8(node.exec(&bee, &["cat", "/etc/resolv.conf"]).stdout).unwrap();
    assert!(resolv.starts_with("nameserver 127.0.0.11\n"), "{resolv}");
    for name in ["flower", "alias"] {
        let output = node.exec(&bee, &["ping", "-c", "1", "-W", "5", name]);
        assert_eq!(output.status.code(), Some(0), "{name}: {}", String::from_utf8_lossy(&output.stdout));
    }
    assert_ne!(node.exec(&bee, &["ping", "-c", "1", "-W", "1", "weed"]).status.code(), Some(0));
    for id in [flower, bee] {
        node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }).unwrap();
    }
    node.runtime.net().remove_network("meadow").unwrap();
}

fn container_without_networks_forwards_no_dns_queries(node: &Node) {
    let spec = NetworkSpec { name: "heath".to_owned(), ..NetworkSpec::default() };
    node.runtime.net().networks().create(&spec).unwrap();
    let endpoint = EndpointConfig { network: "heath".to_owned(), ..EndpointConfig::default() };
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Endpoints;
    config.endpoints = vec![endpoint.clone()];
    let id = node.run(&config);
    let path = node.runtime.roots().run_root.join("containers").join(&id).join("launch.json");
    let forwards_queries = || {
        let launch: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        launch["dns"]["host_servers"].as_bool().unwrap()
    };
    node.runtime.disconnect_network(&id, "heath").unwrap();
    assert!(!forwards_queries());
    node.runtime.connect_network(&id, endpoint).unwrap();
    assert!(forwards_queries());
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }).unwrap();
    node.runtime.net().remove_network("heath").unwrap();
}

fn host_gateway_is_loopback_in_host_network_mode(node: &Node) {
    let mut config = node.config(&["cat", "/etc/hosts"]);
    config.network = NetworkMode::Host;
    config.extra_hosts = vec!["machine:host-gateway".to_owned()];
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 0);
    let hosts = node.log(&id, LogStream::Stdout);
    assert!(hosts.ends_with("127.0.0.1\tmachine\n"), "{hosts}");
}
