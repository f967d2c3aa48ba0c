//! Tests of an overlay with several subnets.

use std::net::Ipv4Addr;

use skep_net::OverlayEndpoint;

use super::{APP, Node, TASKS, app, connect, half_each, intent, leave_quietly, network, spread, wire};
use crate::common::{Listener, Server, inside, on_a_host, send, tcp_request_in, tcp_request_with_retries};

fn further(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 20, 0, last)
}

#[test]
fn all_subnets_of_an_overlay_reach_each_other() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        // The second task, the service and the second node's balancer are in the second subnet.
        let desired = |node: &Node| {
            let mut desired = intent(&nodes, node, &TASKS);
            desired.networks[1].more_subnets = vec!["10.20.0.1/24".parse().unwrap()];
            desired.networks[1].lb_address = Some([app(20), further(21)][node.index]);
            desired.services.change(|it| it.network == network(APP), |it| it.vip = Some(further(2)));
            for last in [5, 21] {
                let moved = desired.endpoints.remove(&(network(APP), app(last)));
                desired.endpoints.extend(moved.map(|it| OverlayEndpoint { address: further(last), ..(*it).clone() }));
            }
            desired
        };
        let apply = || {
            nodes.each_ref().map(|node| {
                let report = node.run(|net| net.apply_node(&desired(node))).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                report.operations
            })
        };
        apply();
        let tasks = [connect(&nodes[0], 1, &[(APP, app(4))]), connect(&nodes[1], 2, &[(APP, further(5))])];
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply();
        assert_eq!(apply(), [0, 0]);
        let _servers =
            [("web1", &tasks[0]), ("web2", &tasks[1])].map(|(name, task)| Server::start(&task.namespace, 80, name));
        assert_eq!(tcp_request_with_retries(Some(&client.namespace), app(4), 80), "web1 10.10.0.10");
        assert_eq!(tcp_request_with_retries(Some(&client.namespace), further(5), 80), "web2 10.10.0.10");
        assert_eq!(tcp_request_with_retries(Some(&tasks[0].namespace), further(5), 80), "web2 10.10.0.4");
        for caller in [&client, &tasks[0], &tasks[1]] {
            tcp_request_with_retries(Some(&caller.namespace), further(2), 80);
            assert_eq!(spread(6, || tcp_request_in(&caller.namespace, further(2), 80).unwrap()), half_each(6));
        }

        // Address spoofing is blocked in every subnet.
        let listener = Listener::start(&tasks[1].namespace);
        inside(&client.namespace, "ip", &["addr", "add", "10.20.0.77", "dev", "eth0", "noprefixroute"]);
        send(&client.namespace, further(77), further(5), "stolen");
        send(&client.namespace, app(10), further(5), "own");
        assert_eq!(listener.receive_text(), "own");
        leave_quietly(&nodes);
    });
}
