//! Container options of services.

use std::fs;

use skep_tests::Lab;
use skep_tests::swarm::{self, wait_running};

#[test]
fn service_tasks_get_same_container_options_as_run() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let create = ["service", "create", "-d", "--name", "app", "--hostname", "{{.Service.Name}}-{{.Task.Slot}}"];
    let flags = ["--init", "--shm-size", "32m", "--ulimit", "nofile=100:200", "--security-opt", "no-new-privileges"];
    let tools = ["--mount", "type=image,source=nginx,target=/tools,image-subpath=etc", "--memory-swappiness", "10"];
    one.skep(&[create.as_slice(), &flags, &tools, &["--cap-add", "NET_ADMIN", "busybox", "sleep", "1000"]].concat())
        .ok();
    wait_running(one, "app", 1);
    let container = swarm::container_of(one, "app");
    let script = "hostname; ulimit -n; df -k /dev/shm | tail -n 1; ls -d /tools/nginx; grep NoNewPrivs /proc/self/status; \
                  tr '\\0' ' ' < /proc/1/cmdline";
    let output = one.skep(&["exec", &container, "sh", "-c", script]).ok();
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[..2], ["app-1", "100"], "{output}");
    assert!(lines[2].split_whitespace().any(|field| field == "32768"), "{output}");
    assert_eq!(lines[3..], ["/tools/nginx", "NoNewPrivs:\t1", "/sbin/docker-init -- sleep 1000"], "{output}");
    let swappiness = "{{.HostConfig.MemorySwappiness}}";
    assert_eq!(one.skep(&["inspect", "-f", swappiness, &container]).ok(), "10");
    let pretty = one.skep(&["service", "inspect", "--pretty", "app"]).ok();
    for expected in [" Init:\t\ttrue", "Ulimits:\n nofile: 100:200", "Capabilities:\n Add: CAP_NET_ADMIN"] {
        assert!(pretty.contains(expected), "no {expected:?} in:\n{pretty}");
    }

    for (flags, expected) in [
        (["--pid", "container:web"], "invalid PID mode"),
        (["--userns", "keep-id"], "invalid USER mode"),
        (["--device", "vendor.com/gpu"], "is not an absolute path"),
        (["--memory-swap", "64m"], "You should always set the Memory limit"),
    ] {
        let command = [["service", "create", "-d"].as_slice(), &flags, &["busybox"]].concat();
        one.skep(&command).fails_saying(1, &[expected]);
    }
}

#[test]
fn service_supports_host_pid_ipc_devices_and_privileged() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let create = |name: &str, flags: &[&str]| {
        let command = [&["service", "create", "-d", "--name", name], flags, &["busybox", "sleep", "1000"]].concat();
        one.skep(&command).ok();
        wait_running(one, name, 1);
        swarm::container_of(one, name)
    };
    let script = "readlink /proc/self/ns/pid; readlink /proc/self/ns/ipc; grep Seccomp: /proc/self/status; \
                  test -c /dev/card && echo card";
    let probe = |name: &str, flags: &[&str]| {
        let container = create(name, flags);
        one.skep(&["exec", &container, "sh", "-c", script]).stdout.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let of_host = ["pid", "ipc"].map(|kind| fs::read_link(format!("/proc/self/ns/{kind}")).unwrap());
    let of_host = of_host.map(|namespace| namespace.display().to_string());
    let (isolated, confined) = (probe("apart", &[]), "Seccomp:\t2");
    assert!(isolated[0] != of_host[0] && isolated[1] != of_host[1] && isolated[2..] == [confined], "{isolated:?}");
    let close = probe("close", &["--pid", "host", "--ipc", "host", "--device", "/dev/zero:/dev/card"]);
    assert_eq!(close, [&of_host[0], &of_host[1], confined, "card"]);
    assert_eq!(probe("free", &["--privileged"])[2..], ["Seccomp:\t0"]);
    let mapped = create("mapped", &["--userns", "auto"]);
    let ids = one.skep(&["exec", &mapped, "cat", "/proc/self/uid_map"]).ok();
    assert_ne!(ids.split_whitespace().nth(1), Some("0"), "{ids}");
}
