//! Tests of Docker's bridge options that control traffic between a network and the outside.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::common::{
    Machine, Outside, Server, connect_web, container, inside, on_a_host, run, tcp_request, tcp_request_in,
    tcp_request_with_retries,
};
use skep_net::{Error, Ipv6Pool, NetworkDefinition, NetworkSpec};

const LOCAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

fn outside(host: &Machine) -> Outside {
    let outside = Outside::new(host, "192.0.2.1/24", "192.0.2.9/24");
    inside(&outside.path, "ip", &["route", "add", "10.66.0.0/24", "via", "192.0.2.1"]);
    outside
}

fn create(host: &Machine, options: &[(&str, &str)], base: NetworkSpec) -> Result<NetworkDefinition, Error> {
    let options = options.iter().map(|(name, value)| (format!("com.docker.network.{name}"), (*value).to_owned()));
    let subnet = Some("10.66.0.0/24".parse().unwrap());
    host.net.networks().create(&NetworkSpec { name: "app".to_owned(), subnet, options: options.collect(), ..base })
}

#[test]
fn routed_and_nat_unprotected_modes_expose_container_addresses() {
    for mode in ["routed", "nat-unprotected"] {
        on_a_host(move || {
            let is_routed = mode == "routed";
            let host = Machine::new();
            let outside = outside(&host);
            let options = [("bridge.gateway_mode_ipv4", mode), ("container_iface_prefix", "lan")];
            create(&host, &options, NetworkSpec::default()).unwrap();
            let web = connect_web(&host, "app", None);
            assert_eq!(web.endpoints[0].interface, "lan0");
            let _servers = [80, 81].map(|port| Server::start(&web.namespace, port, "web"));
            let address = web.endpoints[0].address.addr();
            assert_eq!(tcp_request_with_retries(Some(&outside.path), address, 80), "web 192.0.2.9");
            assert_eq!(tcp_request_in(&outside.path, address, 81).is_ok(), !is_routed, "it is not published");
            assert_eq!(tcp_request_in(&outside.path, LOCAL_ADDRESS, 8080).is_ok(), !is_routed);
            let _far = Server::start(&outside.path, 9000, "far");
            let expected_source = if is_routed { IpAddr::from(address) } else { LOCAL_ADDRESS.into() };
            assert_eq!(tcp_request_in(&web.namespace, REMOTE_ADDRESS, 9000).unwrap(), format!("far {expected_source}"));
            // As with host ports, a container that is about to stop gets no new connections.
            if is_routed {
                host.net.close_ports(&web.id).unwrap();
                assert!(tcp_request_in(&outside.path, address, 80).is_err());
            }
        });
    }
}

#[test]
fn routed_ipv6_gateway_mode_coexists_with_ipv4_nat() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = outside(&host);
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let spec = NetworkSpec { ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let network = create(&host, &[("bridge.gateway_mode_ipv6", "routed")], spec).unwrap();
        let subnet = network.ipv6.unwrap().subnet.unwrap().to_string();
        inside(&outside.path, "ip", &["route", "add", &subnet, "via", "2001:db8::1"]);
        let web = connect_web(&host, "app", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv4Addr::UNSPECIFIED)]);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let address: Ipv6Addr = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert_eq!(tcp_request_with_retries(Some(&outside.path), address, 80), "web 2001:db8::9");
        assert!(tcp_request_in(&outside.path, LOCAL_ADDRESS, 8080).unwrap().starts_with("web "));
    });
}

#[test]
fn trusted_host_interfaces_and_host_ipv4_options_are_applied() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = outside(&host);
        run("ip", &["addr", "add", "192.0.2.77/24", "dev", "up0"]);
        let options = [("bridge.trusted_host_interfaces", "other:up0"), ("host_ipv4", "192.0.2.77")];
        create(&host, &options, NetworkSpec::default()).unwrap();
        let web = connect_web(&host, "app", Some(Ipv4Addr::LOCALHOST));
        let _servers = [80, 81].map(|port| Server::start(&web.namespace, port, "web"));
        let address = web.endpoints[0].address.addr();
        assert_eq!(tcp_request_with_retries(Some(&outside.path), address, 80), "web 192.0.2.9");
        assert!(tcp_request_in(&outside.path, address, 81).is_err(), "it is not published");
        let _far = Server::start(&outside.path, 9000, "far");
        assert_eq!(tcp_request_in(&web.namespace, REMOTE_ADDRESS, 9000).unwrap(), "far 192.0.2.77");
    });
}

#[test]
fn isolated_or_inhibit_ipv4_bridge_has_no_host_address() {
    on_a_host(|| {
        for (option, value) in [("bridge.gateway_mode_ipv4", "isolated"), ("bridge.inhibit_ipv4", "true")] {
            let host = Machine::new();
            let spec = NetworkSpec { internal: true, ..NetworkSpec::default() };
            let bridge = create(&host, &[(option, value)], spec).unwrap().bridge.unwrap();
            let web = connect_web(&host, "app", None);
            let _server = Server::start(&web.namespace, 80, "web");
            let address = web.endpoints[0].address.addr();
            let client = host.net.connect(&container(&host, 2, "app"), &[]).unwrap();
            assert!(tcp_request_with_retries(Some(&client.namespace), address, 80).starts_with("web "));
            let addresses = || run("ip", &["-4", "-o", "addr", "show", "dev", &bridge]);
            assert_eq!(addresses(), "");
            assert!(tcp_request(address, 80).is_err());
            // An address that the operator adds to the bridge is preserved.
            run("ip", &["addr", "add", "10.66.0.200/24", "dev", &bridge]);
            host.net.connect(&container(&host, 3, "app"), &[]).unwrap();
            assert!(addresses().contains("10.66.0.200/24"), "{}", addresses());
            host.net.disconnect_dead_sandboxes(|_| false).unwrap();
            host.net.remove_network("app").unwrap();
        }
    });
}

#[test]
fn isolated_ipv6_bridge_has_no_host_address() {
    on_a_host(|| {
        let host = Machine::new();
        let spec = NetworkSpec { internal: true, ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let bridge = create(&host, &[("bridge.gateway_mode_ipv6", "isolated")], spec).unwrap().bridge.unwrap();
        let web = connect_web(&host, "app", None);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let client = host.net.connect(&container(&host, 2, "app"), &[]).unwrap();
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(tcp_request_with_retries(Some(&client.namespace), address, 80).starts_with("web "));
        assert_eq!(run("ip", &["-6", "-o", "addr", "show", "dev", &bridge]), "");
    });
}

#[test]
fn restrictive_bridge_options_are_applied_or_rejected() {
    on_a_host(|| {
        let host = Machine::new();
        let create = |name: &str, option: &str, value: &str| {
            let options = [(format!("com.docker.network.{option}"), value.to_owned())].into();
            host.net.networks().create(&NetworkSpec { name: name.to_owned(), options, ..NetworkSpec::default() })
        };
        create("near", "bridge.host_binding_ipv4", "127.0.0.1").unwrap();
        assert_eq!(connect_web(&host, "near", None).ports[0].host_ip, Ipv4Addr::LOCALHOST);
        assert_eq!(create("named", "bridge.name", "br-mine").unwrap().bridge.as_deref(), Some("br-mine"));
        for (option, value, reason) in [
            ("bridge.gateway_mode_ipv4", "isolated", "gateway_mode_ipv4=isolated requires a network created with"),
            ("bridge.gateway_mode_ipv6", "bridged", "must be nat, nat-unprotected, routed or isolated"),
            ("bridge.name", "lo", "bridge lo already exists"),
            ("bridge.host_binding_ipv4", "here", "is not an IPv4 address"),
            ("host_ipv6", "192.0.2.1", "is not an IPv6 address"),
            ("bridge.enable_icc", "perhaps", "is neither true nor false"),
            ("bridge.trusted_host_interfaces", "eth0 eth1", "is not a colon-separated list of interface names"),
            ("container_iface_prefix", "a/b", "is not a valid interface name prefix"),
            ("bridge.name", "br%d", "is not a valid interface name"),
            ("enable_ipv6", "true", "use --ipv6"),
            ("windowsshim.dnssuffix", "x", "windowsshim.dnssuffix=x is not supported"),
        ] {
            let refused = create("odd", option, value).unwrap_err().to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    });
}

#[test]
fn host_neighbour_cache_is_updated_when_address_changes_owner() {
    on_a_host(|| {
        let host = Machine::new();
        create(&host, &[], NetworkSpec { ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() }).unwrap();
        // This container keeps the bridge, and so the host's neighbour entries on it.
        host.net.connect(&container(&host, 9, "app"), &[]).unwrap();
        let bridge = host.net.networks().get("app").unwrap().bridge.unwrap();
        for family in ["ipv4", "ipv6"] {
            // The host would otherwise refresh its entries after half a minute.
            let path = format!("/proc/sys/net/{family}/neigh/{bridge}/base_reachable_time_ms");
            std::fs::write(path, "3600000").unwrap();
            std::fs::write(format!("/proc/sys/net/{family}/neigh/{bridge}/delay_first_probe_time"), "3600").unwrap();
        }
        let mut addresses = None;
        for (number, mac) in [(1, Some("02:00:00:00:00:11")), (2, Some("02:00:00:00:00:12")), (3, None)] {
            let mut intent = container(&host, number, "app");
            intent.endpoints[0].mac = mac.map(|mac| mac.parse().unwrap());
            (intent.endpoints[0].address, intent.endpoints[0].ipv6_address) = addresses.unzip();
            let sandbox = host.net.connect(&intent, &[]).unwrap();
            let endpoint = &sandbox.endpoints[0];
            let (ipv4, ipv6) =
                *addresses.insert((endpoint.address.addr(), endpoint.ipv6.as_ref().unwrap().address.addr()));
            let _server = Server::start_ipv6(&sandbox.namespace, 80, "web");
            for address in [IpAddr::from(ipv4), ipv6.into()] {
                tcp_request_with_retries(None, address, 80);
            }
            host.net.disconnect(&sandbox.id).unwrap();
        }
    });
}

#[test]
fn bridge_gets_subnet_when_host_routes_all_private_ranges() {
    on_a_host(|| {
        run("ip", &["link", "add", "up0", "up", "type", "bridge"]);
        run("ip", &["addr", "add", "192.0.2.1/24", "dev", "up0"]);
        for routed in ["172.16.0.0/12", "192.168.0.0/16", "172.17.0.0/16"] {
            run("ip", &["route", "add", routed, "via", "192.0.2.9"]);
        }
        let host = Machine::new();
        let bridge = host.net.networks().get("bridge").unwrap();
        assert_eq!(bridge.subnet, Some("172.18.0.0/16".parse().unwrap()));
    });
}

#[test]
fn underlay_mtu_for_loopback_address_comes_from_default_route() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = outside(&host);
        run("ip", &["link", "set", "up0", "mtu", "1400"]);
        run("ip", &["route", "replace", "default", "via", "192.0.2.9"]);
        run("ip", &["addr", "add", "198.51.100.1/32", "dev", "lo"]);
        assert_eq!(host.net.underlay_info(Ipv4Addr::new(198, 51, 100, 1)).unwrap().underlay_mtu, Some(1400));
    });
}
