//! Tests of overlays, virtual addresses and the routing mesh over IPv6.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use skep_net::NodeIntent;

use super::{APP, TASKS, Task, app, app_ipv6, apply, connect, half_each, intent, leave_quietly, running, spread, wire};
use crate::common::{
    Server, filter_bridged, inside, on_a_host, run, tcp_request, tcp_request_in, tcp_request_with_retries,
};

#[test]
fn overlay_tasks_and_vips_are_reachable_over_ipv6() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = [("web1", &tasks[0]), ("web2", &tasks[1])];
        let _servers = servers.map(|(name, task)| Server::start_ipv6(&task.namespace, 81, name));
        let client = connect(&nodes[1], 10, &[(APP, app(10))]);
        for (task, name) in [(4, "web1"), (5, "web2")] {
            let response = tcp_request_with_retries(Some(&client.namespace), app_ipv6(task), 81);
            assert_eq!(response, format!("{name} {}", app_ipv6(10)));
        }
        let query_service =
            || tcp_request_in(&client.namespace, app_ipv6(2), 81).unwrap().split(' ').next().unwrap().to_owned();
        assert_eq!(spread(10, query_service), half_each(10));
        // As with IPv4, a task that stops serving gets no new connections.
        apply(&nodes, &[TASKS[0], Task { serving: false, ..TASKS[1] }]);
        assert_eq!(spread(6, query_service).len(), 1);
        for node in &nodes {
            let reapplied = node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap();
            assert!(reapplied.failures.is_empty() && reapplied.operations > 0, "{reapplied:?}");
            assert_eq!(node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations, 0);
        }
        // The service's VIP becomes the address of a removed task that the client has contacted before.
        let mut desired = intent(&nodes, &nodes[1], &TASKS[1..]);
        desired.services.change(|service| service.vip == Some(app(2)), |service| service.vip = Some(app(4)));
        let _over_ipv4 = super::serve(&tasks);
        assert!(tcp_request_with_retries(Some(&client.namespace), app(4), 80).starts_with("web1"));
        assert!(nodes[1].run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        assert!(tcp_request_in(&client.namespace, app(4), 80).unwrap().starts_with("web2"));
        assert!(tcp_request_in(&client.namespace, app_ipv6(4), 81).unwrap().starts_with("web2"));
    });
}

#[test]
fn routing_mesh_accepts_ipv6_clients() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        // Otherwise connections to `::1` are refused, as they are for a container's port.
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
            tcp_request_with_retries(None, address, 8080);
            // Every task is reached through every node, and sees the client's address.
            assert_eq!(spread(6, || tcp_request(address, 8080).unwrap()), half_each(6));
            assert!(tcp_request(address, 8080).unwrap().ends_with(" 2001:db8::1"));
            assert!(node.run(|_| tcp_request(address, 8080)).unwrap().starts_with("web"));
            assert!(node.run(|_| tcp_request(Ipv4Addr::LOCALHOST, 8080)).unwrap().starts_with("web"));
            assert_eq!(spread(6, || node.run(|_| tcp_request(Ipv6Addr::LOCALHOST, 8080)).unwrap()), half_each(6));
        }
        for node in &nodes {
            let desired = intent(&nodes, node, &TASKS);
            assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
        }
    });
}

#[test]
fn diagnosis_reports_when_mesh_is_unreachable_over_ipv6() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        let mut desired = intent(&nodes, node, &[]);
        // Remove all endpoints, so that no other node is probed.
        desired.endpoints.retain(|_| false);
        let problems = |desired: &NodeIntent, filters_bridged: &str| {
            let findings = node.run(|net| {
                filter_bridged(filters_bridged);
                assert!(net.apply_node(desired).unwrap().failures.is_empty());
                net.diagnose_and_repair(false).unwrap()
            });
            let of_ports = |problem: &String| problem.starts_with("published ports of services");
            findings.into_iter().map(|finding| finding.problem).filter(of_ports).collect::<String>()
        };
        assert_eq!(problems(&desired, "0"), "");
        let has_rules = node.run(|_| Path::new("/proc/sys/net/bridge").exists());
        assert_eq!(problems(&desired, "1").contains("refused at ::1"), has_rules);
        desired.networks[0].ipv6_subnet = None;
        assert_eq!(problems(&desired, "1"), "", "it never had any");
        leave_quietly(&nodes);
    });
}
