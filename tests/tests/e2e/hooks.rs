//! OCI bundle hooks: when they run, which state they receive, and the effect of a failure.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::oci::Bench;

#[test]
fn oci_hooks_run_in_order_with_expected_status_and_root() {
    let bench = Bench::new();
    let hook_log = bench.path("told");
    bench.script("echo program >&2; exec sleep 1000");
    let logging_hook = |name: &str, file: &str| {
        let line = format!("echo {name} $(grep -o '\"status\":\"[a-z]*\"' | cut -d: -f2 | tr -d '\"') >> {file}");
        json!([{ "path": "/bin/sh", "args": ["sh", "-c", line], "env": ["PATH=/bin:/usr/bin"], "timeout": 20 }])
    };
    let file = hook_log.to_str().unwrap();
    bench.configure(|config| {
        for name in ["prestart", "createRuntime", "createContainer", "poststart", "poststop"] {
            config["hooks"][name] = logging_hook(name, file);
        }
        // This hook runs inside the container's root.
        config["hooks"]["startContainer"] = json!([{ "path": "/bin/touch", "args": ["touch", "/tmp/started"] }]);
    });
    bench.create("one");
    let create_lines = "prestart created\ncreateRuntime created\ncreateContainer created\n";
    assert_eq!(fs::read_to_string(&hook_log).unwrap(), create_lines);
    assert!(!bench.path("rootfs/tmp/started").exists());
    bench.oci(&["start", "one"]).ok();
    assert!(bench.path("rootfs/tmp/started").exists());
    bench.oci(&["delete", "--force", "one"]).ok();
    assert_eq!(fs::read_to_string(&hook_log).unwrap(), format!("{create_lines}poststart running\npoststop stopped\n"));
}

#[test]
fn oci_hooks_receive_complete_container_state() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    let received = bench.path("told");
    let hook = json!([{ "path": "/bin/sh", "args": ["sh", "-c", format!("exec cat >{}", received.display())] }]);
    bench.configure(|config| {
        config["hooks"] = json!({ "createRuntime": hook });
        config["annotations"] = json!({ "org.example.of": "somebody" });
    });
    bench.create("one");
    let (received, now): (Value, Value) =
        (serde_json::from_slice(&fs::read(received).unwrap()).unwrap(), bench.state("one"));
    for name in ["ociVersion", "id", "pid", "bundle", "annotations"] {
        assert!(!now[name].is_null() && received[name] == now[name], "{name}: {received} {now}");
    }
}

#[test]
fn failing_oci_hook_aborts_container_without_leftovers() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    let fails = json!([{ "path": "/bin/sh", "args": ["sh", "-c", "echo no bridge; exit 3"] }]);
    for name in ["prestart", "createRuntime", "createContainer"] {
        bench.configure(|config| config["hooks"] = json!({ name: fails }));
        bench.set_cgroup_path("one");
        bench.oci(&["create", "one"]).fails_saying(1, &[name, "no bridge"]);
        assert_eq!(bench.leftovers(), Vec::<PathBuf>::new(), "{name}");
    }
    for name in ["startContainer", "poststart"] {
        bench.configure(|config| config["hooks"] = json!({ name: fails }));
        bench.create("one");
        bench.oci(&["start", "one"]).fails_saying(1, &[name, "no bridge"]);
        bench.wait_for("one", "stopped");
        bench.oci(&["delete", "one"]).ok();
    }
}
