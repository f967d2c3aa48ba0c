//! Anti-spoofing tests: what a container can do to others on an overlay.

use std::net::IpAddr;

use super::{APP, app, app_ipv6, connect, ingress, leave_quietly, running, serve};
use crate::common::{Listener, inside, on_a_host, run, send, tcp_request_with_retries};

#[test]
fn container_cannot_spoof_addresses_on_an_overlay() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let thief = connect(&nodes[1], 10, &[(APP, app(10))]);
        let listeners = tasks.each_ref().map(|task| Listener::start(&task.namespace));
        // The addresses of a local task, a remote task, a service, the gateway and the balancer, and an unassigned one.
        for last in [5, 4, 2, 1, 21, 77] {
            for (address, assigned) in
                [(IpAddr::from(app(last)), IpAddr::from(app(10))), (app_ipv6(last).into(), app_ipv6(10).into())]
            {
                let flag = if address.is_ipv6() { "nodad" } else { "noprefixroute" };
                inside(&thief.namespace, "ip", &["addr", "add", &address.to_string(), "dev", "eth0", flag]);
                for (listener, task) in listeners.iter().zip([4, 5]).filter(|(_, task)| *task != last) {
                    let target = if address.is_ipv4() { app(task).into() } else { IpAddr::from(app_ipv6(task)) };
                    send(&thief.namespace, assigned, target, "hello");
                    assert_eq!(listener.receive_text(), "hello");
                    send(&thief.namespace, address, target, "stolen");
                    send(&thief.namespace, assigned, target, "own");
                    assert_eq!(listener.receive_text(), "own", "{address}");
                }
                let length = if address.is_ipv4() { 32 } else { 128 };
                inside(&thief.namespace, "ip", &["addr", "del", &format!("{address}/{length}"), "dev", "eth0"]);
            }
        }
        assert!(tcp_request_with_retries(Some(&thief.namespace), app(2), 80).starts_with("web"));
        leave_quietly(&nodes);
    });
}

/// A host on the underlay that forges overlay frames.
#[test]
fn vxlan_packets_from_unknown_hosts_are_dropped() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let tunnel = ["link", "add", "strange", "type", "vxlan", "id", "4097", "dstport", "4789", "nolearning"];
        run("ip", &[&tunnel[..], &["local", "192.0.2.1", "remote", "192.0.2.11"]].concat());
        run("ip", &["addr", "add", "10.10.0.77/24", "dev", "strange"]);
        run("ip", &["link", "set", "strange", "up"]);
        let mac = skep_net::mac_of(app(4)).to_string();
        run("ip", &["neigh", "add", "10.10.0.4", "lladdr", &mac, "dev", "strange", "nud", "permanent"]);
        let listener = Listener::start(&tasks[0].namespace);
        let current_netns = std::path::Path::new("/proc/thread-self/ns/net");
        let inject = |text: &str| send(current_netns, app(77), app(4), text);
        inject("strange");
        send(&tasks[1].namespace, app(5), app(4), "known");
        assert_eq!(listener.receive_text(), "known");
        inside(&nodes[0].path, "nft", &["flush", "chain", "ip", "skep", "strangers"]);
        inject("strange");
        assert_eq!(listener.receive_text(), "strange", "which is why there is a rule");
        run("ip", &["link", "del", "strange"]);
        leave_quietly(&nodes);
    });
}

#[test]
fn container_cannot_inject_vxlan_packets() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let forger = connect(&nodes[1], 10, &[(APP, app(10))]);
        let ip = |args: &str| inside(&forger.namespace, "ip", &args.split(' ').collect::<Vec<_>>());
        ip("link add forged type vxlan id 4097 dstport 4789 nolearning remote 192.0.2.11");
        ip("addr add 10.10.0.77/32 dev forged");
        ip("link set forged up");
        ip("route add 10.10.0.4 dev forged");
        ip(&format!("neigh add 10.10.0.4 lladdr {} dev forged nud permanent", skep_net::mac_of(app(4))));
        let listener = Listener::start(&tasks[0].namespace);
        send(&forger.namespace, app(77), app(4), "forged");
        send(&tasks[1].namespace, app(5), app(4), "known");
        assert_eq!(listener.receive_text(), "known");
        inside(&nodes[1].path, "nft", &["flush", "chain", "ip", "skep", "guard"]);
        send(&forger.namespace, app(77), app(4), "forged");
        assert_eq!(listener.receive_text(), "forged", "which is why there is a rule");
        ip("link del forged");
        leave_quietly(&nodes);
    });
}

#[test]
fn ingress_network_cannot_reach_other_addresses_of_a_task() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let mesh = nodes[0].net.paths().namespace_file("ingress_sbox");
        inside(&mesh, "ip", &["route", "add", "10.10.0.4", "via", "10.0.0.7"]);
        inside(&mesh, "busybox", &["ping", "-c", "1", "-W", "20", "10.0.0.7"]);
        let listener = Listener::start(&tasks[0].namespace);
        send(&mesh, ingress(2), app(4), "around");
        send(&tasks[1].namespace, app(5), app(4), "known");
        assert_eq!(listener.receive_text(), "known");
        inside(&tasks[0].namespace, "nft", &["flush", "chain", "ip", "skep", "mesh-in"]);
        send(&mesh, ingress(2), app(4), "around");
        assert_eq!(listener.receive_text(), "around", "which is why there is a rule");
        leave_quietly(&nodes);
    });
}
