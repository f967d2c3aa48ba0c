//! The protections in Docker's `daemon.json` hold for skep's containers.

use std::fs;

use skep_tests::host::Host;
use skep_tests::{Lab, swarm};

#[test]
fn protections_of_daemon_json_are_in_force_or_the_command_fails() {
    let lab = Lab::new(2).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let run = |line: &str| host.node.skep(&Vec::from_iter(line.split_whitespace()));
    let configure = |settings: &str| fs::write(host.path("/etc/docker/daemon.json"), settings).unwrap();
    fs::create_dir_all(host.path("/etc/docker")).unwrap();
    let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["symlink", "symlinkat"], "action": "SCMP_ACT_ERRNO"}]}"#;
    fs::write(host.path("/etc/docker/profile.json"), profile).unwrap();
    configure(
        r#"{"ip": "127.0.0.1", "icc": false, "no-new-privileges": true, "seccomp-profile": "/etc/docker/profile.json", "new-key": 1,
            "default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}"#,
    );
    run("run -d --name web -p 8080:80 nginx").ok();
    run("network create app").ok();
    run("run -d --name app --network app -p 8081:80 nginx").ok();
    assert_eq!([run("port web 80").ok(), run("port app 80").ok()], ["127.0.0.1:8080", "127.0.0.1:8081"]);
    assert!(swarm::fetch(lab.node(2), lab.node(1), 8080, "/").is_err());
    let address = run("inspect -f {{.NetworkSettings.Networks.bridge.IPAddress}} web").ok();
    let ping = format!("run --rm busybox ping -c 1 -W 1 {address}");
    run(&ping).fails(1);
    assert!(run("run --rm busybox grep NoNewPrivs /proc/self/status").ok().ends_with('1'));
    run("run --rm busybox ln -s a /tmp/b").fails_saying(1, &["not permitted"]);
    run("run --rm --security-opt seccomp=builtin busybox ln -s a /tmp/b").ok();

    run("volume create data").ok();
    run("volume create -o type=tmpfs -o device=tmpfs data").fails_saying(1, &["its data is not on tmpfs"]);

    configure(r#"{"default-runtime": "runsc"}"#);
    run("run --rm busybox true").fails_saying(125, &["default-runtime"]);
    configure("{}");
    run(&ping).ok();
}
