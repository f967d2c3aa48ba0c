//! How other programs' firewall rules affect containers and managers.

mod extended;

use std::time::Duration;

use skep_tests::images::tutorial::welcome;
use skep_tests::{Lab, http, swarm, wait_until};

#[test]
fn flushed_nftables_rules_are_restored_by_any_next_command() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--name", "web", "-p", "8080:80", "nginx:alpine"]).ok();
    let published = node.at(8080);
    let get = || lab.switch.inside(move || http::get(published, "/")).map(|page| page.text());
    wait_until(Duration::from_secs(30), "the published port", || match get() {
        Ok(page) if page.contains(&welcome("alpine")) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // The administrator's rules can match the original destination port.
    let rule = "type filter hook forward priority -1; meta l4proto tcp ct original proto-dst { 8080 } reject";
    node.namespace.tool(&["nft", &format!("table ip admin {{ chain forward {{ {rule}; }}; }}")]).unwrap();
    assert!(get().is_err());
    for command in [&["ps"][..], &["logs", "web"], &["exec", "web", "true"]] {
        // Flush all rules, as `systemctl restart nftables` does.
        node.namespace.tool(&["nft", "flush", "ruleset"]).unwrap();
        assert!(get().is_err(), "{command:?}");
        node.skep(command).ok();
        assert!(get().unwrap().contains(&welcome("alpine")), "{command:?}");
    }
    node.namespace.tool(&["nft", "flush table ip skep"]).unwrap();
    assert!(get().is_err());
    node.skep(&["ps"]).ok();
    get().unwrap();
    // An agent repairs without a command or a swarm, and also detects damage that commands do not check for.
    node.namespace.tool(&["ip", "route", "flush", "dev", "skep0"]).unwrap();
    node.start_agent().unwrap();
    wait_until(Duration::from_secs(30), "the route", || get().map(drop).map_err(|error| format!("{error:?}")));
    let socket = node.run_root.join("swarm/control.sock");
    wait_until(Duration::from_secs(30), "the agent", || socket.metadata().map(drop).map_err(|error| error.to_string()));
    node.namespace.tool(&["nft", "flush", "ruleset"]).unwrap();
    wait_until(Duration::from_secs(30), "the rules", || get().map(drop).map_err(|error| format!("{error:?}")));
    node.stop_agent();
    node.skep(&["rm", "-f", "web"]).ok();
}

#[test]
fn iptables_legacy_forward_drop_warns_on_first_container_only() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let remedy = ["iptables-legacy", "-P", "FORWARD", "ACCEPT"];
    node.namespace.tool(&["iptables-legacy", "-P", "FORWARD", "DROP"]).unwrap();
    let registry = format!("http://{}/v2/", lab.registry.address);
    // Without an init, `wget` would be PID 1 and would ignore the signal from `timeout`.
    let get = ["wget", "-q", "-O", "-", &registry];
    let run =
        |seconds: &str| node.skep(&[&["run", "--rm", "--init", "busybox", "timeout", seconds][..], &get].concat());
    let first = run("3");
    assert!(first.code != 0 && first.stderr.contains(&remedy.join(" ")), "{first}");
    assert!(node.skep(&["network", "doctor", "--format", "{{.Remedy}}"]).stdout.contains(&remedy.join(" ")));
    let second = run("3");
    assert!(second.code != 0 && !second.stderr.contains("iptables"), "{second}");
    node.namespace.tool(&remedy).unwrap();
    assert_eq!(run("60").ok(), "{}");
}

#[test]
fn leader_with_firewalled_port_steps_down_and_no_task_moves() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 3);
    let (leader, other) = (lab.node(1), lab.node(2));
    other.skep(&["service", "create", "-q", "--name", "idle", "--replicas", "3", "busybox", "sleep", "1000"]).ok();
    let tasks = || other.skep(&["service", "ps", "-q", "idle"]).ok();
    let before = tasks();
    let chain = "chain input { type filter hook input priority 0; iif != lo tcp dport 2377 reject with tcp reset; }";
    leader.namespace.tool(&["nft", &format!("table inet filter {{ {chain}; }}")]).unwrap();
    wait_until(Duration::from_secs(60), "another leader, which names the port", || {
        let nodes = other.skep(&["node", "ls"]).to_string();
        let is_named = nodes.contains(&format!("is {}:2377 closed by a firewall?", leader.address));
        if is_named && nodes.matches("Ready").count() == 3 { Ok(()) } else { Err(nodes) }
    });
    assert_eq!(tasks(), before);
}
