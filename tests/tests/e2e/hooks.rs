//! Hooks of OCI bundles: when they run, what they are told, and what their failure ends.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::oci::Bench;

#[test]
fn hooks_run_when_and_where_they_should() {
    let bench = Bench::new();
    let told = bench.path("told");
    bench.script("echo program >&2; exec sleep 1000");
    let tell = |name: &str, file: &str| {
        let line = format!("echo {name} $(grep -o '\"status\":\"[a-z]*\"' | cut -d: -f2 | tr -d '\"') >> {file}");
        json!([{ "path": "/bin/sh", "args": ["sh", "-c", line], "env": ["PATH=/bin:/usr/bin"], "timeout": 20 }])
    };
    let file = told.to_str().unwrap();
    bench.configure(|config| {
        for name in ["prestart", "createRuntime", "createContainer", "poststart", "poststop"] {
            config["hooks"][name] = tell(name, file);
        }
        // By then the container's root is its own.
        config["hooks"]["startContainer"] = json!([{ "path": "/bin/touch", "args": ["touch", "/tmp/started"] }]);
    });
    bench.create("one");
    let made = "prestart created\ncreateRuntime created\ncreateContainer created\n";
    assert_eq!(fs::read_to_string(&told).unwrap(), made);
    assert!(!bench.path("rootfs/tmp/started").exists());
    bench.oci(&["start", "one"]).ok();
    assert!(bench.path("rootfs/tmp/started").exists());
    bench.oci(&["delete", "--force", "one"]).ok();
    assert_eq!(fs::read_to_string(&told).unwrap(), format!("{made}poststart running\npoststop stopped\n"));
}

#[test]
fn hooks_are_told_of_the_container_whole() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    let told = bench.path("told");
    let hook = json!([{ "path": "/bin/sh", "args": ["sh", "-c", format!("exec cat >{}", told.display())] }]);
    bench.configure(|config| {
        config["hooks"] = json!({ "createRuntime": hook });
        config["annotations"] = json!({ "org.example.of": "somebody" });
    });
    bench.create("one");
    let (told, now): (Value, Value) = (serde_json::from_slice(&fs::read(told).unwrap()).unwrap(), bench.state("one"));
    for name in ["ociVersion", "id", "pid", "bundle", "annotations"] {
        assert!(!now[name].is_null() && told[name] == now[name], "{name}: {told} {now}");
    }
}

#[test]
fn a_hook_that_fails_ends_the_container() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    let fails = json!([{ "path": "/bin/sh", "args": ["sh", "-c", "echo no bridge; exit 3"] }]);
    for name in ["prestart", "createRuntime", "createContainer"] {
        bench.configure(|config| config["hooks"] = json!({ name: fails }));
        bench.place("one");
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
