//! Tests of overlays, virtual addresses and the routing mesh over IPv6.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use skep_net::NodeIntent;

use super::{APP, TASKS, Task, app, app_ipv6, apply, connect, half_each, intent, leave_quietly, running, spread, wire};
use crate::common::{Server, ask, ask_in, ask_patiently, filter_bridged, inside, on_a_host, run};

#[test]
fn tasks_and_virtual_addresses_are_reached_over_ipv6() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = [("web1", &tasks[0]), ("web2", &tasks[1])];
        let _servers = servers.map(|(name, task)| Server::start_ipv6(&task.namespace, 81, name));
        let client = connect(&nodes[1], 10, &[(APP, app(10))]);
        for (task, name) in [(4, "web1"), (5, "web2")] {
            let answer = ask_patiently(Some(&client.namespace), app_ipv6(task), 81);
            assert_eq!(answer, format!("{name} {}", app_ipv6(10)));
        }
        let ask_service = || ask_in(&client.namespace, app_ipv6(2), 81).unwrap().split(' ').next().unwrap().to_owned();
        assert_eq!(spread(10, ask_service), half_each(10));
        // As over IPv4: who does not serve any more gets nothing new.
        apply(&nodes, &[TASKS[0], Task { serving: false, ..TASKS[1] }]);
        assert_eq!(spread(6, ask_service).len(), 1);
        for node in &nodes {
            let again = node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap();
            assert!(again.failures.is_empty() && again.operations > 0, "{again:?}");
            assert_eq!(node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations, 0);
        }
        // The service gets the address of a task that is gone, and that the client has known.
        let mut wanted = intent(&nodes, &nodes[1], &TASKS[1..]);
        wanted.services.change(|service| service.vip == Some(app(2)), |service| service.vip = Some(app(4)));
        let _over_ipv4 = super::serve(&tasks);
        assert!(ask_patiently(Some(&client.namespace), app(4), 80).starts_with("web1"));
        assert!(nodes[1].run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        assert!(ask_in(&client.namespace, app(4), 80).unwrap().starts_with("web2"));
        assert!(ask_in(&client.namespace, app_ipv6(4), 81).unwrap().starts_with("web2"));
    });
}

#[test]
fn the_mesh_is_entered_over_ipv6() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        // Otherwise it is refused at ::1, as a container's port is.
        nodes.iter().for_each(|node| node.run(|_| filter_bridged("0")));
        apply(&nodes, &TASKS);
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "wire", "nodad"]);
        let addresses = nodes.each_ref().map(|node| {
            let address: Ipv6Addr = format!("2001:db8::{}", 11 + node.index).parse().unwrap();
            inside(&node.path, "ip", &["addr", "add", &format!("{address}/64"), "dev", "eth0", "nodad"]);
            address
        });
        let servers = [("web1", &tasks[0]), ("web2", &tasks[1])];
        let _servers = servers.map(|(name, task)| Server::start_ipv6(&task.namespace, 80, name));
        for (node, address) in nodes.iter().zip(addresses) {
            ask_patiently(None, address, 8080);
            // Every task, over every node, and each sees who asks.
            assert_eq!(spread(6, || ask(address, 8080).unwrap()), half_each(6));
            assert!(ask(address, 8080).unwrap().ends_with(" 2001:db8::1"));
            assert!(node.run(|_| ask(address, 8080)).unwrap().starts_with("web"));
            assert!(node.run(|_| ask(Ipv4Addr::LOCALHOST, 8080)).unwrap().starts_with("web"));
            assert_eq!(spread(6, || node.run(|_| ask(Ipv6Addr::LOCALHOST, 8080)).unwrap()), half_each(6));
        }
        for node in &nodes {
            let wanted = intent(&nodes, node, &TASKS);
            assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
        }
    });
}

#[test]
fn a_node_says_where_the_mesh_is_not_entered_over_ipv6() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        let mut wanted = intent(&nodes, node, &[]);
        // Nobody else is asked whether he answers.
        wanted.endpoints.retain(|_| false);
        let said = |wanted: &NodeIntent, filters_bridged: &str| {
            let findings = node.run(|net| {
                filter_bridged(filters_bridged);
                assert!(net.apply_node(wanted).unwrap().failures.is_empty());
                net.diagnose_and_repair(false).unwrap()
            });
            let of_ports = |problem: &String| problem.starts_with("published ports of services");
            findings.into_iter().map(|finding| finding.problem).filter(of_ports).collect::<String>()
        };
        assert_eq!(said(&wanted, "0"), "");
        let has_rules = node.run(|_| Path::new("/proc/sys/net/bridge").exists());
        assert_eq!(said(&wanted, "1").contains("refused at ::1"), has_rules);
        wanted.networks[0].ipv6_subnet = None;
        assert_eq!(said(&wanted, "1"), "", "it never had any");
        leave_quietly(&nodes);
    });
}
