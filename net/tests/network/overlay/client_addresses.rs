//! Tests that tasks behind the routing mesh see their clients' addresses.

use super::*;

/// The client address that a server reported.
fn client(response: &str) -> &str {
    response.split(' ').nth(1).unwrap()
}

#[test]
fn routing_mesh_preserves_client_addresses() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        for node in &nodes {
            tcp_request_with_retries(None, node.address, 8080);
            // Requests alternate between the tasks, one of which is on the other node.
            for _ in 0..4 {
                assert_eq!(client(&tcp_request(node.address, 8080).unwrap()), "192.0.2.1");
            }
        }
        let (local, remote) = (&nodes[0], &nodes[1]);
        assert_eq!(client(&tcp_request_in(&local.path, remote.address, 8080).unwrap()), "192.0.2.11");
        // Every host has 127.0.0.1, so it is replaced by the gateway's address, or by the balancer's for a remote task.
        let from_itself =
            [(); 2].map(|()| client(&tcp_request_in(&local.path, Ipv4Addr::LOCALHOST, 8080).unwrap()).to_owned());
        assert_eq!(BTreeSet::from(from_itself), BTreeSet::from(["10.0.0.2".to_owned(), "172.18.0.1".to_owned()]));
        for node in &nodes {
            let mut masked = intent(&nodes, node, &TASKS);
            masked.services.change(|it| it.network == network(INGRESS), |it| it.ports[0].masquerade = true);
            assert!(node.run(|net| net.apply_node(&masked)).unwrap().failures.is_empty());
        }
        assert_eq!(client(&tcp_request(remote.address, 8080).unwrap()), "10.0.0.3");
        leave_quietly(&nodes);
    });
}

/// To the task, the connections differ only in the node through which they arrived.
#[test]
fn mesh_client_can_use_one_source_port_with_several_nodes() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        let _servers = serve(&tasks);
        let from = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 5000));
        let streams = nodes.each_ref().map(|node| {
            tcp_request_with_retries(None, node.address, 8080);
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.set_reuse_address(true).unwrap();
            socket.bind(&from.into()).unwrap();
            socket.connect(&SocketAddr::from((node.address, 8080)).into()).unwrap();
            TcpStream::from(socket)
        });
        for mut stream in &streams {
            let mut response = String::new();
            stream.set_read_timeout(Some(skep_test_support::slow(Duration::from_secs(10)))).unwrap();
            stream.read_to_string(&mut response).unwrap();
            assert_eq!(response, "web1 192.0.2.1");
        }
        leave_quietly(&nodes);
    });
}

/// For example, a cloud load balancer in 10.0.1.0/24, which is also the first overlay's subnet.
#[test]
fn mesh_preserves_client_address_that_overlaps_an_overlay_subnet() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let node = &nodes[0];
        run("ip", &["address", "add", "10.10.0.200/32", "dev", "wire"]);
        run("ip", &["route", "add", &node.address.to_string(), "dev", "wire", "src", "10.10.0.200"]);
        inside(&node.path, "ip", &["route", "add", "default", "via", "192.0.2.1"]);
        for serving in [&TASKS[..], &TASKS[..1]] {
            apply(&nodes, serving);
            tcp_request_with_retries(None, node.address, 8080);
            for _ in 0..4 {
                assert_eq!(client(&tcp_request(node.address, 8080).unwrap()), "10.10.0.200");
            }
        }
        leave_quietly(&nodes);
    });
}
