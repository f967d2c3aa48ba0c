//! Tests of Docker's bridge options that control traffic between a network and the outside.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::common::{
    Machine, Outside, Server, ask, ask_in, ask_patiently, connect_web, container, inside, on_a_host, run,
};
use skep_net::{Error, Ipv6Pool, NetworkDefinition, NetworkSpec};

const HERE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const THERE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

fn outside(machine: &Machine) -> Outside {
    let outside = Outside::new(machine, "192.0.2.1/24", "192.0.2.9/24");
    inside(&outside.path, "ip", &["route", "add", "10.66.0.0/24", "via", "192.0.2.1"]);
    outside
}

fn create(machine: &Machine, options: &[(&str, &str)], more: NetworkSpec) -> Result<NetworkDefinition, Error> {
    let options = options.iter().map(|(name, value)| (format!("com.docker.network.{name}"), (*value).to_owned()));
    let subnet = Some("10.66.0.0/24".parse().unwrap());
    machine.net.networks().create(&NetworkSpec { name: "app".to_owned(), subnet, options: options.collect(), ..more })
}

#[test]
fn containers_are_reached_at_their_own_addresses_where_their_network_has_it_so() {
    for mode in ["routed", "nat-unprotected"] {
        on_a_host(move || {
            let is_routed = mode == "routed";
            let machine = Machine::new();
            let outside = outside(&machine);
            let options = [("bridge.gateway_mode_ipv4", mode), ("container_iface_prefix", "lan")];
            create(&machine, &options, NetworkSpec::default()).unwrap();
            let web = connect_web(&machine, "app", None);
            assert_eq!(web.endpoints[0].interface, "lan0");
            let _servers = [80, 81].map(|port| Server::start(&web.namespace, port, "web"));
            let address = web.endpoints[0].address.addr();
            assert_eq!(ask_patiently(Some(&outside.path), address, 80), "web 192.0.2.9");
            assert_eq!(ask_in(&outside.path, address, 81).is_ok(), !is_routed, "it is not published");
            assert_eq!(ask_in(&outside.path, HERE, 8080).is_ok(), !is_routed);
            let _far = Server::start(&outside.path, 9000, "far");
            let seen = if is_routed { IpAddr::from(address) } else { HERE.into() };
            assert_eq!(ask_in(&web.namespace, THERE, 9000).unwrap(), format!("far {seen}"));
            // As with ports of the host: who is about to stop gets nothing new.
            if is_routed {
                machine.net.close_ports(&web.id).unwrap();
                assert!(ask_in(&outside.path, address, 80).is_err());
            }
        });
    }
}

#[test]
fn containers_are_reached_over_ipv6_at_their_own_addresses_while_ipv4_is_translated() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = outside(&machine);
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let spec = NetworkSpec { ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let network = create(&machine, &[("bridge.gateway_mode_ipv6", "routed")], spec).unwrap();
        let subnet = network.ipv6.unwrap().subnet.unwrap().to_string();
        inside(&outside.path, "ip", &["route", "add", &subnet, "via", "2001:db8::1"]);
        let web = connect_web(&machine, "app", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv4Addr::UNSPECIFIED)]);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let address: Ipv6Addr = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert_eq!(ask_patiently(Some(&outside.path), address, 80), "web 2001:db8::9");
        assert!(ask_in(&outside.path, HERE, 8080).unwrap().starts_with("web "));
    });
}

#[test]
fn a_trusted_link_leads_to_published_ports_and_an_address_is_chosen_for_what_leaves() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = outside(&machine);
        run("ip", &["addr", "add", "192.0.2.77/24", "dev", "up0"]);
        let options = [("bridge.trusted_host_interfaces", "other:up0"), ("host_ipv4", "192.0.2.77")];
        create(&machine, &options, NetworkSpec::default()).unwrap();
        let web = connect_web(&machine, "app", Some(Ipv4Addr::LOCALHOST));
        let _servers = [80, 81].map(|port| Server::start(&web.namespace, port, "web"));
        let address = web.endpoints[0].address.addr();
        assert_eq!(ask_patiently(Some(&outside.path), address, 80), "web 192.0.2.9");
        assert!(ask_in(&outside.path, address, 81).is_err(), "it is not published");
        let _far = Server::start(&outside.path, 9000, "far");
        assert_eq!(ask_in(&web.namespace, THERE, 9000).unwrap(), "far 192.0.2.77");
    });
}

#[test]
fn the_host_has_no_address_where_it_is_to_have_none() {
    on_a_host(|| {
        for (option, value) in [("bridge.gateway_mode_ipv4", "isolated"), ("bridge.inhibit_ipv4", "true")] {
            let machine = Machine::new();
            let spec = NetworkSpec { internal: true, ..NetworkSpec::default() };
            let bridge = create(&machine, &[(option, value)], spec).unwrap().bridge.unwrap();
            let web = connect_web(&machine, "app", None);
            let _server = Server::start(&web.namespace, 80, "web");
            let address = web.endpoints[0].address.addr();
            let client = machine.net.connect(&container(&machine, 2, "app")).unwrap();
            assert!(ask_patiently(Some(&client.namespace), address, 80).starts_with("web "));
            let addresses = || run("ip", &["-4", "-o", "addr", "show", "dev", &bridge]);
            assert_eq!(addresses(), "");
            assert!(ask(address, 80).is_err());
            // One that the machine's owner gives it stays.
            run("ip", &["addr", "add", "10.66.0.200/24", "dev", &bridge]);
            machine.net.connect(&container(&machine, 3, "app")).unwrap();
            assert!(addresses().contains("10.66.0.200/24"), "{}", addresses());
            machine.net.disconnect_dead_sandboxes(|_| false).unwrap();
            machine.net.remove_network("app").unwrap();
        }
    });
}

#[test]
fn the_host_gives_itself_no_ipv6_address_where_it_is_to_have_none() {
    on_a_host(|| {
        let machine = Machine::new();
        let spec = NetworkSpec { internal: true, ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let bridge = create(&machine, &[("bridge.gateway_mode_ipv6", "isolated")], spec).unwrap().bridge.unwrap();
        let web = connect_web(&machine, "app", None);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let client = machine.net.connect(&container(&machine, 2, "app")).unwrap();
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(ask_patiently(Some(&client.namespace), address, 80).starts_with("web "));
        assert_eq!(run("ip", &["-6", "-o", "addr", "show", "dev", &bridge]), "");
    });
}

#[test]
fn options_that_keep_something_out_are_kept_or_refused() {
    on_a_host(|| {
        let machine = Machine::new();
        let create = |name: &str, option: &str, value: &str| {
            let options = [(format!("com.docker.network.{option}"), value.to_owned())].into();
            machine.net.networks().create(&NetworkSpec { name: name.to_owned(), options, ..NetworkSpec::default() })
        };
        create("near", "bridge.host_binding_ipv4", "127.0.0.1").unwrap();
        assert_eq!(connect_web(&machine, "near", None).ports[0].host_ip, Ipv4Addr::LOCALHOST);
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
fn the_host_is_told_when_an_address_has_another_holder() {
    on_a_host(|| {
        let machine = Machine::new();
        create(&machine, &[], NetworkSpec { ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() }).unwrap();
        // It keeps the bridge, and so what the host has learnt there.
        machine.net.connect(&container(&machine, 9, "app")).unwrap();
        let bridge = machine.net.networks().get("app").unwrap().bridge.unwrap();
        for family in ["ipv4", "ipv6"] {
            // It would ask again by itself after half a minute.
            let path = format!("/proc/sys/net/{family}/neigh/{bridge}/base_reachable_time_ms");
            std::fs::write(path, "3600000").unwrap();
            std::fs::write(format!("/proc/sys/net/{family}/neigh/{bridge}/delay_first_probe_time"), "3600").unwrap();
        }
        let mut held = None;
        for (number, mac) in [(1, Some("02:00:00:00:00:11")), (2, Some("02:00:00:00:00:12")), (3, None)] {
            let mut wanted = container(&machine, number, "app");
            wanted.endpoints[0].mac = mac.map(|mac| mac.parse().unwrap());
            (wanted.endpoints[0].address, wanted.endpoints[0].ipv6_address) = held.unzip();
            let sandbox = machine.net.connect(&wanted).unwrap();
            let leg = &sandbox.endpoints[0];
            let (ipv4, ipv6) = *held.insert((leg.address.addr(), leg.ipv6.as_ref().unwrap().address.addr()));
            let _server = Server::start_ipv6(&sandbox.namespace, 80, "web");
            for address in [IpAddr::from(ipv4), ipv6.into()] {
                ask_patiently(None, address, 80);
            }
            machine.net.disconnect(&sandbox.id).unwrap();
        }
    });
}

#[test]
fn a_machine_with_routes_to_all_private_addresses_has_networks() {
    on_a_host(|| {
        run("ip", &["link", "add", "up0", "up", "type", "bridge"]);
        run("ip", &["addr", "add", "192.0.2.1/24", "dev", "up0"]);
        for far in ["172.16.0.0/12", "192.168.0.0/16", "172.17.0.0/16"] {
            run("ip", &["route", "add", far, "via", "192.0.2.9"]);
        }
        let machine = Machine::new();
        let bridge = machine.net.networks().get("bridge").unwrap();
        assert_eq!(bridge.subnet, Some("172.18.0.0/16".parse().unwrap()));
    });
}

#[test]
fn an_address_on_the_loopback_has_the_mtu_of_the_way_out() {
    on_a_host(|| {
        let machine = Machine::new();
        let _outside = outside(&machine);
        run("ip", &["link", "set", "up0", "mtu", "1400"]);
        run("ip", &["route", "replace", "default", "via", "192.0.2.9"]);
        run("ip", &["addr", "add", "198.51.100.1/32", "dev", "lo"]);
        assert_eq!(machine.net.underlay_info(Ipv4Addr::new(198, 51, 100, 1)).unwrap().underlay_mtu, Some(1400));
    });
}
