//! A host's containers after a power failure. `make test-vm` boots a VM twice from the same disk for this; elsewhere a lab node simulates
//! the reboot.

use std::process::Command;
use std::time::Duration;

use skep_tests::program::{run, start};
use skep_tests::{Finished, Lab, skep, wait_until};

use crate::oci::busybox_in;

/// The variable that identifies the current boot in the VM.
const BOOT: &str = "SKEP_TEST_BOOT";
const UNIT: &str = include_str!("../../../cli/src/install/data/skep-agent.service");

#[test]
fn containers_restart_in_dependency_order_after_reboot() {
    let on_this_machine = |arguments: &[&str]| run(Command::new(skep::binary().unwrap()).args(arguments)).unwrap();
    match std::env::var(BOOT).as_deref() {
        Ok("first") => leave_containers(&on_this_machine),
        Ok(_) => {
            let line = UNIT.lines().find_map(|line| line.strip_prefix("ExecStart=@BINARY@ ")).unwrap();
            let _agent = start(Command::new(skep::binary().unwrap()).args(line.split(' '))).unwrap();
            find_containers(&on_this_machine);
        }
        Err(_) => {
            let lab = Lab::without_images(1).unwrap();
            let node = lab.node(1);
            leave_containers(&|arguments| node.skep(arguments));
            node.reboot().unwrap();
            node.start_agent().unwrap();
            find_containers(&|arguments| node.skep(arguments));
        }
    }
}

fn leave_containers(skep: &dyn Fn(&[&str]) -> Finished) {
    let directory = tempfile::tempdir().unwrap();
    busybox_in(&directory.path().join("rootfs"));
    let archive = directory.path().join("box.tar").display().to_string();
    let rootfs = directory.path().join("rootfs").display().to_string();
    run(Command::new("tar").args(["-c", "-f", &archive, "-C", &rootfs, "."])).unwrap().ok();
    skep(&["import", &archive, "box"]).ok();

    let up = |name: &str, flags: &[&str]| {
        skep(&[&["run", "-d", "--name", name], flags, &["box", "sleep", "100000"]].concat()).ok();
    };
    up("store", &["--restart", "always"]);
    up("app", &["--restart", "unless-stopped", "--link", "store:shelf"]);
    up("beside", &["--restart", "always", "--network", "container:app"]);
    up("once", &["--restart", "no"]);
    up("passing", &["--rm"]);
    skep(&["create", "--rm", "--name", "unborn", "box", "true"]).ok();
    up("resting", &["--restart", "unless-stopped"]);
    up("stubborn", &["--restart", "always"]);
    skep(&["stop", "-t", "0", "resting", "stubborn"]).ok();
}

fn find_containers(skep: &dyn Fn(&[&str]) -> Finished) {
    let expected =
        ["app running", "beside running", "once exited", "resting exited", "store running", "stubborn running"];
    wait_until(Duration::from_secs(60), "the containers to be back", || {
        let listed = skep(&["ps", "-a", "--format", "{{.Names}} {{.State}}"]).ok();
        let mut states: Vec<&str> = listed.lines().collect();
        states.sort_unstable();
        if states == expected { Ok(()) } else { Err(listed) }
    });
    let inspect = |name: &str, template: &str| skep(&["inspect", "--format", template, name]).ok();
    let started = |name: &str| inspect(name, "{{.State.StartedAt}}").trim_end_matches('Z').to_owned();
    assert!(started("store") < started("app") && started("app") < started("beside"));
    let address = inspect("store", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}");
    let hosts = skep(&["exec", "app", "grep", "shelf", "/etc/hosts"]).ok();
    assert!(hosts.starts_with(&address), "{hosts} has not {address}");
    let network = |name: &str| skep(&["exec", name, "readlink", "/proc/self/ns/net"]).ok();
    assert_eq!(network("beside"), network("app"));
}
