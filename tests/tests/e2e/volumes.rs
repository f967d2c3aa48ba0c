//! Volumes whose files are elsewhere, by the options of the driver `local`.

use std::fs;

use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node};

fn data(node: &Node, volume: &str) -> String {
    node.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", volume]).ok()
}

fn is_mounted(path: &str) -> bool {
    fs::read_to_string("/proc/self/mountinfo").unwrap().lines().any(|line| line.split(' ').nth(4) == Some(path))
}

#[test]
fn a_volume_is_mounted_while_containers_use_it() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    let options = ["-o", "type=tmpfs", "-o", "device=tmpfs", "-o", "o=size=1m,noexec"];
    node.skep(&[&["volume", "create"], &options[..], &["fast"]].concat()).ok();
    let shown = node.skep(&["volume", "inspect", "-f", "{{json .Options}}", "fast"]).ok();
    assert_eq!(shown, r#"{"device":"tmpfs","o":"size=1m,noexec","type":"tmpfs"}"#);
    let path = data(node, "fast");
    for name in ["first", "second"] {
        node.skep(&["run", "-d", "--name", name, "-v", "fast:/fast", "busybox", "sleep", "1000"]).ok();
    }
    node.skep(&["exec", "first", "sh", "-c", "echo here > /fast/file"]).ok();
    assert_eq!(node.skep(&["exec", "second", "cat", "/fast/file"]).ok(), "here");
    let size = node.skep(&["exec", "second", "sh", "-c", "df -k /fast | awk 'END { print $2 }'"]).ok();
    assert_eq!(size, "1024");
    node.skep(&["rm", "-f", "first"]).ok();
    assert!(is_mounted(&path));
    assert_eq!(node.skep(&["exec", "second", "cat", "/fast/file"]).ok(), "here");
    node.skep(&["kill", "second"]).ok();
    node.skep(&["wait", "second"]).ok();
    node.skep(&["rm", "second"]).ok();
    assert!(!is_mounted(&path));
    node.skep(&["volume", "rm", "fast"]).ok();
}

#[test]
fn a_directory_of_the_host_is_a_volume_and_outlives_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let here = lab.directory().join("export");
    fs::create_dir_all(here.join("part/deep")).unwrap();
    fs::write(here.join("part/deep/file"), "content").unwrap();
    std::os::unix::fs::symlink("/etc", here.join("out")).unwrap();
    let mount = |more: &str| {
        let device = here.display();
        format!("source=export,target=/data,volume-opt=type=none,volume-opt=device={device},volume-opt=o=bind{more}")
    };
    let read = ["busybox", "cat", "/data/deep/file"];
    let create = ["create", "--name", "reader", "--mount", &mount(",volume-subpath=part,volume-label=a=b")];
    node.skep(&[&create[..], &read].concat()).ok();
    assert_eq!(node.skep(&["start", "-a", "reader"]).ok(), "content");
    // It need not run.
    node.skep(&["cp", "reader:/data/deep/file", &here.join("copy").display().to_string()]).ok();
    assert_eq!(fs::read_to_string(here.join("copy")).unwrap(), "content");
    assert_eq!(node.skep(&["volume", "inspect", "-f", "{{.Labels.a}} {{.Options.o}}", "export"]).ok(), "b bind");

    // What is there keeps its options; links in it lead nowhere else.
    let other = ["run", "--rm", "--mount", "source=export,target=/data,volume-opt=type=tmpfs,volume-opt=device=x"];
    assert_eq!(node.skep(&[&other[..], &["busybox", "cat", "/data/part/deep/file"]].concat()).ok(), "content");
    for subpath in ["out", "none"] {
        let refused =
            node.skep(&["run", "--rm", "--mount", &mount(&format!(",volume-subpath={subpath}")), "busybox", "ls"]);
        assert!(refused.code == 125 && refused.stderr.contains("invalid mount source"), "{refused}");
    }

    // An empty one is filled from the image, unless that is not wanted.
    fs::create_dir(here.join("empty")).unwrap();
    for (nocopy, count) in [(",volume-nocopy", 0), ("", 1)] {
        let wanted = mount(&format!(",volume-subpath=empty{nocopy}")).replace("/data", "/etc");
        node.skep(&["create", "--name", "filler", "--mount", &wanted, "busybox", "true"]).ok();
        node.skep(&["rm", "filler"]).ok();
        assert_eq!(fs::read_dir(here.join("empty")).unwrap().count().min(1), count, "{wanted}");
    }

    let path = data(node, "export");
    node.skep(&["volume", "prune", "-af"]).ok();
    node.skep(&["rm", "reader"]).ok();
    assert!(!is_mounted(&path));
    // As by docker, it stays also when nobody uses it: it would free nothing here.
    assert!(!node.skep(&["volume", "prune", "-af"]).ok().contains("export"));
    node.skep(&["volume", "rm", "export"]).ok();
    assert_eq!(fs::read_to_string(here.join("part/deep/file")).unwrap(), "content");

    let plugin = node.skep(&["volume", "create", "-d", "rexray", "x"]);
    assert!(plugin.code != 0 && plugin.stderr.contains("use \"local\""), "{plugin}");
}

#[test]
fn a_volume_that_only_has_a_place_gives_way() {
    let lab = Lab::shared(1);
    let node = lab.node(1);
    for name in ["giver-1", "giver-2"] {
        let write = format!("echo {name} >/data/file");
        node.skep(&["run", "--name", name, "-v", "/data", "busybox", "sh", "-c", &write]).ok();
    }
    let read = |flags: &[&str]| {
        node.skep(&[&["run", "--rm", "-v", "/data"][..], flags, &["busybox", "cat", "/data/file"]].concat()).ok()
    };
    assert_eq!(read(&["--volumes-from", "giver-1", "--volumes-from", "giver-2"]), "giver-2");
    let here = lab.directory().join("giver");
    fs::create_dir_all(&here).unwrap();
    fs::write(here.join("file"), "here").unwrap();
    assert_eq!(read(&["-v", &format!("{}:/data", here.display())]), "here");
    node.skep(&["rm", "-v", "giver-1", "giver-2"]).ok();
}

#[test]
fn each_node_makes_a_services_volume_with_its_options() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let there = lab.directory().join("shared");
    for node in ["node1", "node2"] {
        fs::create_dir_all(there.join(node)).unwrap();
        fs::write(there.join(node).join("name"), node).unwrap();
    }
    let device = there.display();
    let mount = format!(
        "type=volume,source=data,target=/data,volume-driver=local,volume-opt=type=none,\
         volume-opt=device={device}/{{{{.Node.Hostname}}}},volume-opt=o=bind,volume-label=a=b"
    );
    let sleep = ["busybox", "sleep", "100000"];
    one.skep(
        &[&["service", "create", "-d", "--name", "files", "--mode", "global", "--mount", &mount], &sleep[..]].concat(),
    )
    .ok();
    wait_running(one, "files", 2);
    for number in [1, 2] {
        let node = lab.node(number);
        let container = swarm::container_of(node, "files");
        assert_eq!(node.skep(&["exec", &container, "cat", "/data/name"]).ok(), format!("node{number}"));
    }
    let shown = "{{json (index .Spec.TaskTemplate.ContainerSpec.Mounts 0).VolumeOptions}}";
    let shown: serde_json::Value =
        serde_json::from_str(&one.skep(&["service", "inspect", "-f", shown, "files"]).ok()).unwrap();
    assert_eq!(shown["DriverConfig"]["Name"], "local");
    assert_eq!(shown["DriverConfig"]["Options"]["o"], "bind");
    assert_eq!(shown["Labels"]["a"], "b");
}
