//! Tests with killed callers and concurrent callers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{
    Machine, Outside, Server, container, id, on_a_host, run, tcp_request_with_retries, until_links_are_gone,
};
use skep_net::{
    Balance, Net, NetworkId, NodeIntent, OverlayIntent, PortProtocol, PublishedPort, ServiceId, ServiceIntent,
};

/// The path of an example binary, which `cargo test` builds along with the tests.
fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let example = test.parent().unwrap().parent().unwrap().join("examples").join(name);
    assert!(example.exists(), "build it first: cargo build -p skep-net --example {name}");
    example
}

/// More iterations than a process can complete before it is killed.
const ROUNDS: &str = "1000000000";

/// Starts a process and kills it after a delay that varies by iteration. The primes make the kills hit different steps of its loop.
fn kill_half_way(program: &mut Command, iteration: u64) {
    let mut caller = program.stderr(Stdio::null()).spawn().unwrap();
    std::thread::sleep(Duration::from_millis(5 + iteration * 7 % 61));
    caller.kill().unwrap();
    assert!(caller.wait().unwrap().code().is_none(), "the caller ended before it was killed");
}

#[test]
fn connect_killed_at_any_point_is_repaired_by_next_call() {
    on_a_host(|| {
        let host = Machine::new();
        let paths = host.net.paths();
        for iteration in 0..24_u64 {
            let mut caller = Command::new(example("connect"));
            kill_half_way(caller.args([&paths.root, &paths.run_root]).args([id(1).as_str(), ROUNDS]), iteration);
            let sandbox = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
            if iteration % 8 == 0 {
                let server = Server::start(&sandbox.namespace, 80, "healed");
                assert!(tcp_request_with_retries(None, sandbox.endpoints[0].address.addr(), 80).starts_with("healed "));
                drop(server);
            }
            if iteration % 2 == 0 {
                host.net.disconnect(&id(1)).unwrap();
                assert_eq!(host.namespaces(), Vec::<String>::new());
                until_links_are_gone();
                assert_eq!(run("nft", &["list", "tables"]), "");
            }
        }
        host.net.disconnect_dead_sandboxes(|_| false).unwrap();
        assert_eq!(std::fs::read_dir(paths.run_root.join("net/sandboxes")).unwrap().count(), 0);
    });
}

/// A node of a swarm with the mesh, and a port in it.
fn node() -> NodeIntent {
    let ingress = NetworkId::new("ingress00000000000000000a").unwrap();
    let mut intent = NodeIntent::new("node", [192, 0, 2, 1].into());
    intent.networks.push(OverlayIntent {
        id: ingress.clone(),
        name: "ingress".to_owned(),
        subnet: "10.0.0.0/24".parse().unwrap(),
        ipv6_subnet: None,
        gateway: [10, 0, 0, 1].into(),
        more_subnets: Vec::new(),
        vni: 4096,
        ingress: true,
        keeps_source: true,
        mtu: None,
        internal: false,
        encrypted: false,
        lb_address: Some([10, 0, 0, 2].into()),
    });
    let protocol = PortProtocol::Tcp;
    intent.services.insert(ServiceIntent {
        id: ServiceId::new("web").unwrap(),
        name: "web".to_owned(),
        aliases: Vec::new(),
        network: ingress,
        vip: Some([10, 0, 0, 5].into()),
        balance: Balance::default(),
        idle_seconds: None,
        ports: vec![PublishedPort { host_ip: None, published: 8080, target: 80, protocol, masquerade: false }],
    });
    intent
}

#[test]
fn restarted_agent_repairs_overlay_setup_interrupted_by_kill() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let (paths, desired) = (host.net.paths(), node());
        let file = host.directory.path().join("intent.json");
        std::fs::write(&file, serde_json::to_vec(&desired).unwrap()).unwrap();
        for iteration in 0..24_u64 {
            let mut agent = Command::new(example("apply"));
            kill_half_way(agent.args([&paths.root, &paths.run_root, &file]).arg(ROUNDS), iteration);
            // The next agent starts without cached state.
            let next = Net::open(paths.clone()).unwrap();
            if iteration % 3 != 0 {
                let report = next.apply_node(&desired).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                assert_eq!(next.apply_node(&desired).unwrap().operations, 0);
            }
            if iteration % 2 == 0 {
                next.teardown_node().unwrap();
                assert_eq!(host.namespaces(), Vec::<String>::new());
                until_links_are_gone();
                assert!(!run("ip", &["-br", "link"]).contains("skep_gwbridge"));
                assert_eq!(run("nft", &["list", "tables"]), "");
            }
        }
        host.net.teardown_node().unwrap();
    });
}

#[test]
fn network_connect_works_inside_async_runtime() {
    on_a_host(|| {
        let host = Machine::new();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let sandbox = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
            assert_eq!(sandbox.endpoints[0].address.to_string(), "172.17.0.2/16");
            host.net.disconnect(&id(1)).unwrap();
        });
        assert_eq!(host.namespaces(), Vec::<String>::new());
    });
}

#[test]
fn concurrent_connects_get_distinct_addresses() {
    on_a_host(|| {
        let host = Machine::new();
        let addresses: Vec<_> = std::thread::scope(|scope| {
            let callers: Vec<_> = (1..=16)
                .map(|number| {
                    let host = &host;
                    scope.spawn(move || {
                        host.net.connect(&container(host, number, "bridge"), &[]).unwrap().endpoints[0].address
                    })
                })
                .collect();
            callers.into_iter().map(|caller| caller.join().unwrap()).collect()
        });
        assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), 16);
        assert_eq!(host.namespaces().len(), 16);
        std::thread::scope(|scope| {
            for number in 1..=16 {
                let net = &host.net;
                scope.spawn(move || net.disconnect(&id(number)).unwrap());
            }
        });
        assert_eq!(host.namespaces(), Vec::<String>::new());
        assert_eq!(run("nft", &["list", "tables"]), "");
    });
}
