//! Tests of many `run` flags at a time, checked inside the container or from its effects on the host.

use std::fs;
use std::time::Duration;

use skep_tests::{Lab, wait_until};

#[test]
fn run_flags_and_env_and_label_files_are_applied() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let directory = lab.directory().join("flags");
    fs::create_dir(&directory).unwrap();
    let path = |name: &str| directory.join(name).display().to_string();
    let file = |name: &str, text: &str| {
        fs::write(path(name), text).unwrap();
        path(name)
    };
    let (variables, labels) = (file("variables", "# none\nA=1 2\n"), file("labels", "tier=front\nbare\n"));
    let cidfile = path("cid");
    let mut run = vec!["run", "-d", "--name", "flagged", "--env-file", &variables, "--label-file", &labels];
    run.extend(["--cidfile", &cidfile, "--annotation", "org.example/a=b", "--mac-address", "02:42:ac:11:77:99"]);
    run.extend(["--dns-option", "ndots:3", "--cgroupns", "host", "--device-cgroup-rule", "c 1:11 w"]);
    // Flags that Docker accepts on Linux, and that change nothing.
    run.extend(["--isolation", "default", "--volume-driver", "local", "--kernel-memory", "4m"]);
    run.extend(["--disable-content-trust", "busybox", "sleep", "1000"]);
    let started = node.skep(&run);
    for flag in ["--kernel-memory", "--disable-content-trust"] {
        assert!(started.stderr.contains(&format!("Flag {flag} has been deprecated, ")), "{started}");
    }
    let id = started.ok();
    assert_eq!(fs::read_to_string(&cidfile).unwrap(), id);
    node.skep(&run).fails_saying(125, &["container ID file found", &cidfile]);

    // The kernel log device, to which no container has access by default.
    let write = "mknod /kmsg c 1 11; echo -n 2>/dev/null >/kmsg && echo open || echo closed";
    let script = format!(
        "echo $A $B; ip link show eth0 | grep -o '02:42:[0-9a-f:]*'; grep -o ndots:3 /etc/resolv.conf; {write}; \
         grep -q {id} /proc/self/cgroup"
    );
    let exec_env_file = file("more", "B=3\n");
    let output = node.skep(&["exec", "--env-file", &exec_env_file, "flagged", "sh", "-c", &script]).ok();
    assert_eq!(output, "1 2 3\n02:42:ac:11:77:99\nndots:3\nopen");
    let default_script = format!("{write}; cut -d: -f3 /proc/self/cgroup | sort -u");
    assert_eq!(node.skep(&["run", "--rm", "busybox", "sh", "-c", &default_script]).ok(), "closed\n/");

    let format = "{{json .Config.Labels}} {{json .HostConfig.Annotations}}";
    let inspected = node.skep(&["inspect", "--format", format, "flagged"]).ok();
    assert_eq!(inspected, r#"{"bare":"","tier":"front"} {"org.example/a":"b"}"#);
    let listed = |filter: &str| node.skep(&["ps", "-q", "--no-trunc", "-f", "name=flagged", "-f", filter]).ok();
    assert_eq!(listed("isolation=default"), id);
    node.skep(&["rm", "-f", "flagged"]).ok();
}

#[test]
fn image_health_check_can_be_disabled_or_given_start_interval() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["create", "--name", "checked-base", "busybox"]).ok();
    let check = "HEALTHCHECK --interval=1h CMD true";
    node.skep(&["commit", "-c", check, "checked-base", "checked"]).ok();
    let run = |name: &str, flags: &[&str]| {
        node.skep(&[&["run", "-d", "--name", name], flags, &["checked", "sleep", "1000"]].concat()).ok();
    };
    run("unchecked", &["--no-healthcheck"]);
    run("eager", &["--health-start-period", "1h", "--health-start-interval", "100ms"]);
    wait_until(Duration::from_secs(20), "a check long before the hour is over", || {
        let health = node.skep(&["inspect", "-f", "{{.State.Health.Status}}", "eager"]).ok();
        (health == "healthy").then_some(()).ok_or(health)
    });
    let list_unchecked = ["ps", "-f", "name=^(unchecked|eager)$", "-f", "health=none", "--format", "{{.Names}}"];
    assert_eq!(node.skep(&list_unchecked).ok(), "unchecked");
    node.skep(&["rm", "-f", "unchecked", "eager", "checked-base"]).ok();
    node.skep(&["rmi", "checked"]).ok();
}
