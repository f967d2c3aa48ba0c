//! Containers on bridges: addresses, names, published ports.

use std::io::Read;
use std::net::TcpStream;

use skep_net::{NetworkSpec, PortMapping, PortProtocol};
use skep_runtime::config::{EndpointConfig, NetworkMode, RestartPolicy};
use skep_runtime::state::Status;
use skep_runtime::{LogStream, RemoveOptions};

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    ("a_published_port_answers", a_published_port_answers),
    ("a_shared_network_comes_with_its_names", a_shared_network_comes_with_its_names),
    ("a_namespace_of_another_is_not_joined_by_number", a_namespace_of_another_is_not_joined_by_number),
    ("shared_memory_goes_with_the_ipc_namespace", shared_memory_goes_with_the_ipc_namespace),
    ("containers_of_a_network_find_each_other", containers_of_a_network_find_each_other),
    ("who_is_on_no_network_asks_nobody_for_names", who_is_on_no_network_asks_nobody_for_names),
    ("the_host_has_its_name_in_its_own_network_too", the_host_has_its_name_in_its_own_network_too),
];

fn a_published_port_answers(node: &Node) {
    let mut config = node.config(&["nc", "-l", "-p", "80", "-e", "echo", "hello"]);
    config.network = NetworkMode::Endpoints;
    config.ports =
        vec![PortMapping { host_ip: None, host_port: Some(18080), container_port: 80, protocol: PortProtocol::Tcp }];
    let id = node.run(&config);
    let leg = node.runtime.details(&id).unwrap().sandbox.unwrap().endpoints.remove(0);
    assert_eq!(leg.network_name, "bridge");
    let address = leg.address.addr().to_string();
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

fn a_shared_network_comes_with_its_names(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Endpoints;
    config.hostname = Some("hive".to_owned());
    config.extra_hosts = vec!["flower:10.9.8.7".to_owned()];
    let owner = node.run(&config);
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Container(owner.clone());
    let guest = node.run(&config);
    config.network = NetworkMode::Container(guest.clone());
    let guests_guest = node.run(&config);
    for id in [&guest, &guests_guest] {
        for question in ["hostname", "cat /etc/hosts /etc/resolv.conf /etc/hostname", "ip address"] {
            let answer = |id: &str| node.exec(id, &["sh", "-c", question]).stdout;
            assert_eq!(answer(id), answer(&owner), "{question}");
        }
    }
}

fn a_namespace_of_another_is_not_joined_by_number(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.ipc_mode = "shareable".to_owned();
    let owner = node.run(&config);
    let mut config = node.shell("[ -e /again ] && exec sleep 1000; touch /again; until [ -e /go ]; do sleep 0.1; done");
    config.restart = RestartPolicy::Always;
    config.ipc_mode = format!("container:{owner}");
    config.network = NetworkMode::Container(owner.clone());
    let id = node.run(&config);
    // The number in its launch.json is another process' by now: this one's.
    let path = node.runtime.roots().run_root.join("containers").join(&id).join("launch.json");
    let text = std::fs::read_to_string(&path).unwrap();
    let mut launch: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(launch["container"]["namespaces"]["network"].to_string().contains("netns"), "{launch}");
    let init = node.state(&owner).init.unwrap().pid;
    let own = std::process::id();
    launch["joined"][0]["pid"] = own.into();
    let text = launch.to_string().replace(&format!("/proc/{init}/ns"), &format!("/proc/{own}/ns"));
    std::fs::write(&path, text).unwrap();
    node.exec(&id, &["touch", "/go"]);
    let state = node.until(&id, |state| state.status == Status::Exited);
    assert!(state.error.contains("cannot join a namespace of a non running container"), "{}", state.error);
}

fn shared_memory_goes_with_the_ipc_namespace(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    let mut run = |mode: &str| {
        config.ipc_mode = mode.to_owned();
        node.create(&config)
    };
    let [open, closed, without] = ["shareable", "", "none"].map(&mut run);
    [&open, &closed, &without].iter().for_each(|id| drop(node.runtime.start(id).unwrap()));
    let guest = run(&format!("container:{open}"));
    node.runtime.start(&guest).unwrap();
    node.exec(&guest, &["sh", "-c", "echo hello > /dev/shm/note"]);
    assert_eq!(node.exec(&open, &["cat", "/dev/shm/note"]).stdout, b"hello\n");
    assert!(!node.exec(&without, &["test", "-e", "/dev/shm"]).status.success());
    let refused = node.runtime.start(&run(&format!("container:{closed}"))).unwrap_err().to_string();
    assert!(refused.contains("non-shareable IPC"), "{refused}");
}

fn containers_of_a_network_find_each_other(node: &Node) {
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
    // The shim of the second one does not keep the first one's namespace.
    let shim = node.state(&bee).shim.unwrap().pid;
    let mounts = std::fs::read_to_string(format!("/proc/{shim}/mountinfo")).unwrap();
    // Those that other nodes of this machine make later come and go in it as they do on the host.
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

fn who_is_on_no_network_asks_nobody_for_names(node: &Node) {
    let spec = NetworkSpec { name: "heath".to_owned(), ..NetworkSpec::default() };
    node.runtime.net().networks().create(&spec).unwrap();
    let endpoint = EndpointConfig { network: "heath".to_owned(), ..EndpointConfig::default() };
    let mut config = node.config(&["sleep", "1000"]);
    config.network = NetworkMode::Endpoints;
    config.endpoints = vec![endpoint.clone()];
    let id = node.run(&config);
    let path = node.runtime.roots().run_root.join("containers").join(&id).join("launch.json");
    let asks_outside = || {
        let launch: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        launch["dns"]["host_servers"].as_bool().unwrap()
    };
    node.runtime.disconnect_network(&id, "heath").unwrap();
    assert!(!asks_outside());
    node.runtime.connect_network(&id, endpoint).unwrap();
    assert!(asks_outside());
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }).unwrap();
    node.runtime.net().remove_network("heath").unwrap();
}

fn the_host_has_its_name_in_its_own_network_too(node: &Node) {
    let mut config = node.config(&["cat", "/etc/hosts"]);
    config.network = NetworkMode::Host;
    config.extra_hosts = vec!["machine:host-gateway".to_owned()];
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 0);
    let hosts = node.log(&id, LogStream::Stdout);
    assert!(hosts.ends_with("127.0.0.1\tmachine\n"), "{hosts}");
}
