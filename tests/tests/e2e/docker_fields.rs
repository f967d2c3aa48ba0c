//! Docker API fields that libraries use, but for which the Docker CLI (or its older releases) has no flags.

use std::fs;

use serde_json::{Value, json};
use skep_tests::Lab;
use skep_tests::api::Api;

use crate::strange_clients::curl;

/// Posts `body` to an API path and asserts success.
#[track_caller]
fn post(api: &Api, address: &str, body: &Value) {
    let (status, response) = curl(api, &["-d", &body.to_string(), address]);
    assert!((200..300).contains(&status), "{address}: {status} {response}");
}

#[test]
fn api_container_update_sets_and_clears_block_device_limits() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "fields-io").unwrap();
    api.docker(&["run", "-d", "--name", "fields-io", "busybox", "sleep", "1000"]).ok();
    // Columns of proc(5): major, minor, blocks, name.
    let disks = fs::read_to_string("/proc/partitions").unwrap();
    let disk: Vec<&str> = disks.lines().nth(2).unwrap().split_whitespace().collect();
    let (number, path) = (format!("{}:{}", disk[0], disk[1]), format!("/dev/{}", disk[3]));
    let limit = |devices: Value| {
        post(&api, "/containers/fields-io/update", &json!({"BlkioDeviceReadBps": devices}));
        let script = "cd /sys/fs/cgroup; cat io.max blkio/blkio.throttle.read_bps_device 2>/dev/null";
        let cgroup_limits = api.docker(&["exec", "fields-io", "sh", "-c", script]).stdout;
        let inspected = api.docker(&["inspect", "-f", "{{json .HostConfig.BlkioDeviceReadBps}}", "fields-io"]).ok();
        (cgroup_limits.contains(&format!("{number} ")), inspected)
    };
    let limited = (true, format!("[{{\"Path\":\"{path}\",\"Rate\":1048576}}]"));
    assert_eq!(limit(json!([{"Path": path, "Rate": 1_048_576}])), limited);
    assert_eq!(limit(Value::Null), limited);
    assert_eq!(limit(json!([])), (false, "null".to_owned()));
    api.docker(&["rm", "-f", "fields-io"]).ok();
}

#[test]
fn api_endpoint_link_local_ips_and_driver_opts_are_applied() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "fields-net").unwrap();
    api.docker(&["pull", "-q", "busybox"]).ok();
    api.docker(&["network", "create", "fields-net"]).ok();
    let endpoint = json!({
        "IPAMConfig": {"LinkLocalIPs": ["169.254.34.68", "fe80::3468"]},
        "DriverOpts": {
            "com.docker.network.endpoint.ifname": "lan0",
            "com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.log_martians=1",
        },
    });
    let body = json!({
        "Image": "busybox", "Cmd": ["sleep", "1000"], "HostConfig": {"NetworkMode": "fields-net"},
        "NetworkingConfig": {"EndpointsConfig": {"fields-net": endpoint}},
    });
    post(&api, "/containers/create?name=fields-net", &body);
    api.docker(&["start", "fields-net"]).ok();
    let script = "ip addr show lan0; cat /proc/sys/net/ipv4/conf/lan0/log_martians";
    let output = api.docker(&["exec", "fields-net", "sh", "-c", script]).ok();
    assert!(
        output.contains("169.254.34.68/16") && output.contains("fe80::3468/64") && output.ends_with("\n1"),
        "{output}"
    );
    let inspected = curl(&api, &["/containers/fields-net/json"]).1;
    let inspected = &serde_json::from_str::<Value>(&inspected).unwrap()["NetworkSettings"]["Networks"]["fields-net"];
    assert_eq!(
        (&inspected["IPAMConfig"], &inspected["DriverOpts"]),
        (&endpoint["IPAMConfig"], &endpoint["DriverOpts"])
    );
    api.docker(&["rm", "-f", "fields-net"]).ok();
    api.docker(&["network", "rm", "fields-net"]).ok();
}

#[test]
fn api_creates_ipv6_only_network() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "fields-six").unwrap();
    post(&api, "/networks/create", &json!({"Name": "fields-six", "EnableIPv4": false, "EnableIPv6": true}));
    for name in ["fields-six-a", "fields-six-b"] {
        api.docker(&["run", "-d", "--name", name, "--network", "fields-six", "busybox", "sleep", "1000"]).ok();
    }
    let script = "ping -6 -c 1 -W 2 fields-six-a >/dev/null && ip addr show eth0 | grep 'inet ' || echo none";
    assert_eq!(api.docker(&["exec", "fields-six-b", "sh", "-c", script]).ok(), "none");
    let inspected: Value = serde_json::from_str(&curl(&api, &["/networks/fields-six"]).1).unwrap();
    assert_eq!(
        (&inspected["EnableIPv4"], inspected["IPAM"]["Config"].as_array().map(Vec::len)),
        (&json!(false), Some(1))
    );
    let addresses = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
    assert!(api.docker(&["inspect", "-f", addresses, "fields-six-a"]).ok().starts_with(" fd"));
    api.docker(&["rm", "-f", "fields-six-a", "fields-six-b"]).ok();
    api.docker(&["network", "rm", "fields-six"]).ok();
}
