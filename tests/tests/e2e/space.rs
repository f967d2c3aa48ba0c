//! Disk usage, and reclaiming disk space.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use skep_tests::Lab;
use skep_tests::images::tutorial::busybox_program;
use skep_tests::lab::Node;
use skep_tests::program::tool;

use crate::killed::traced;
use crate::recovery::SmallDisk;

#[test]
fn system_df_reports_usage_and_prune_removes_unused_objects() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let write = "head -c 3000000 /dev/zero > /written; head -c 2000000 /dev/zero > /data/written";
    node.skep(&["run", "--name", "ended", "-v", "/data", "busybox", "sh", "-c", write]).ok();
    node.skep(&["run", "-d", "--name", "running", "busybox", "sleep", "1000"]).ok();
    node.skep(&["pull", "-q", "nginx"]).ok();
    node.skep(&["volume", "create", "named"]).ok();
    node.skep(&["network", "create", "unused"]).ok();

    let usage = node.skep(&["system", "df"]).ok();
    let lines: Vec<Vec<&str>> = usage.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines[0], ["TYPE", "TOTAL", "ACTIVE", "SIZE", "RECLAIMABLE"]);
    assert_eq!(lines[1][..3], ["Images", "2", "1"]);
    assert_eq!(lines[2][..3], ["Containers", "2", "1"]);
    assert!(lines[2][3].starts_with("3.0") && lines[2][4].starts_with("3.0"), "{usage}");
    assert_eq!(lines[3][..4], ["Local", "Volumes", "2", "1"]);
    assert!(lines[3][4].starts_with("2.0") && lines[3][6] == "(0%)", "{usage}");
    assert_eq!(lines[4], ["Build", "Cache", "0", "0", "0B", "0B"]);
    let types = node.skep(&["system", "df", "--format", "{{.Type}}:{{.TotalCount}}"]).ok();
    assert_eq!(types, "Images:2\nContainers:2\nLocal Volumes:2\nBuild Cache:0");
    let details = node.skep(&["system", "df", "-v"]).ok();
    for expected in [
        "Images space usage:",
        "SHARED SIZE   UNIQUE SIZE   CONTAINERS",
        "Containers space usage:",
        "Local Volumes space usage:",
        "VOLUME NAME",
        "Build cache usage: 0B",
    ] {
        assert!(details.contains(expected), "no {expected:?} in:\n{details}");
    }
    let json = node.skep(&["system", "df", "-v", "--format", "json"]).ok();
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((json["Images"].as_array().unwrap().len(), json["Volumes"].as_array().unwrap().len()), (2, 2));

    let sizes = node.skep(&["ps", "-a", "--format", "{{.Names}} {{.Size}}"]).ok();
    assert!(sizes.contains("ended 3") && sizes.contains("MB (virtual "), "{sizes}");
    let inspected: serde_json::Value = serde_json::from_str(&node.skep(&["inspect", "-s", "ended"]).ok()).unwrap();
    let [written, all] = ["SizeRw", "SizeRootFs"].map(|name| inspected[0][name].as_u64().unwrap());
    assert!(written > 3_000_000 && all > written, "{written} {all}");

    // The prompt is not confirmed.
    let prompted = node.skep(&["system", "prune"]);
    assert!(
        prompted.code == 0 && prompted.stdout.starts_with("WARNING! This will remove:\n  - all stopped"),
        "{prompted}"
    );
    assert!(prompted.stdout.contains("\n\nAre you sure you want to continue? [y/N] "), "{prompted}");
    node.skep(&["system", "prune", "--volumes", "--filter", "until=1h"]).fails_saying(1, &["not supported"]);
    node.skep(&["system", "prune", "--filter", "nope=1"]).fails_saying(1, &["invalid filter 'nope'"]);
    let none = node.skep(&["system", "prune", "-af", "--filter", "label=nobody"]).ok();
    assert_eq!(none, "Total reclaimed space: 0B");

    let mut prune = node.command(&["system", "prune", "-a", "--volumes"]);
    let mut child = prune.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"y\n").unwrap();
    let done = child.wait_with_output().unwrap();
    let report = String::from_utf8(done.stdout).unwrap();
    let order = ["Deleted Containers:", "Deleted Networks:\nunused\n", "Deleted Volumes:", "Deleted Images:"];
    let positions: Vec<Option<usize>> = order.iter().map(|expected| report.find(expected)).collect();
    assert!(positions.iter().all(Option::is_some) && positions.is_sorted(), "{report}");
    assert!(report.contains("untagged: nginx:latest") && !report.contains("untagged: busybox"), "{report}");
    assert!(report.lines().last().unwrap().starts_with("Total reclaimed space: "), "{report}");
    assert_eq!(node.skep(&["ps", "-a", "--format", "{{.Names}}"]).ok(), "running");
    assert_eq!(node.skep(&["volume", "ls", "-q"]).ok(), "named");
    let events = node.skep(&["events", "--since", "10m", "--until", "0s", "-f", "event=prune"]).ok();
    for kind in ["container prune", "network prune", "volume prune", "image prune"] {
        assert!(events.contains(kind) && events.contains("reclaimed="), "no {kind}:\n{events}");
    }
    assert!(node.skep(&["volume", "prune", "-af"]).ok().starts_with("Deleted Volumes:\nnamed\n"));
}

/// A file system that enforces project quotas.
struct Disk(PathBuf);

impl Disk {
    fn mount(image: &Path, at: &Path) -> Self {
        File::create(image).unwrap().set_len(300 << 20).unwrap();
        fs::create_dir_all(at).unwrap();
        let (image, mount_point) = (image.to_str().unwrap(), at.to_str().unwrap());
        tool(&["mkfs.ext4", "-q", "-F", "-O", "project,quota", image]).unwrap();
        tool(&["mount", "-t", "ext4", "-o", "loop,prjquota", image, mount_point]).unwrap();
        Self(at.to_owned())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        tool(&["umount", "-l", self.0.to_str().unwrap()]).ok();
    }
}

const WRITE_30_MB: &str = "head -c 15000000 /dev/zero >/one && head -c 15000000 /dev/zero >/two";

fn write_with_limit(node: &Node, option: &str) -> skep_tests::Finished {
    node.skep(&["run", "--rm", "--storage-opt", option, "busybox", "sh", "-c", WRITE_30_MB])
}

#[test]
fn storage_size_limit_is_rejected_without_project_quotas() {
    let lab = Lab::new(1).unwrap();
    let (plain, run) = (lab.node(1), write_with_limit);
    let message = "--storage-opt is supported only for overlay over xfs with 'pquota' mount option";
    run(plain, "size=20m").fails_saying(125, &[message]);
    run(plain, "dm.fs=xfs").fails_saying(125, &["unknown option dm.fs"]);
    run(plain, "size").fails_saying(125, &["invalid storage option"]);
    assert_eq!(plain.skep(&["ps", "-aq"]).ok(), "");
    let sized = ["volume", "create", "-o", "size=20m", "sized"];
    plain.skep(&sized).fails_saying(1, &["quota size requested but no quota support", "prjquota"]);
    assert_eq!(plain.skep(&["volume", "ls", "-q"]).ok(), "");
}

#[test]
fn commands_fail_cleanly_on_full_disk_and_succeed_once_space_is_freed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let disk = SmallDisk::under(node);
    let (archive, program) = (lab.directory().join("saved"), busybox_program().unwrap());
    let (archive, program) = (archive.to_str().unwrap(), program.to_str().unwrap());
    let write = "head -c 3000000 /dev/urandom > /large";
    node.skep(&["run", "--name", "written", "busybox", "sh", "-c", write]).ok();
    node.skep(&["create", "--name", "made", "busybox", "sleep", "1000"]).ok();
    node.skep(&["run", "-d", "--name", "running", "-v", "kept:/kept", "busybox", "sleep", "1000"]).ok();
    node.skep(&["save", "-o", archive, "busybox"]).ok();
    let snapshot = || {
        let listed = [&["ps", "-a", "--format", "{{.Names}}"][..], &["images", "-q"], &["volume", "ls", "-q"]];
        let files = fs::read_dir(node.root.join("volumes")).unwrap().count();
        (listed.map(|args| node.skep(args).ok()), files)
    };
    let before = snapshot();
    // A read-only command makes no call that would fail on a read-only disk or block on a frozen one.
    let (finished, log) = traced(node, &["-e", "trace=%file"], &["info"]);
    finished.ok();
    for call in log.lines().filter(|call| call.contains(node.root.to_str().unwrap())) {
        assert!(!["mkdir", "O_WRONLY", "O_RDWR"].iter().any(|needle| call.contains(needle)), "{call}");
    }
    let steps: [&[&str]; 10] = [
        &["create", "--name", "new", "busybox", "true"],
        &["run", "--rm", "-v", "filled:/etc", "busybox", "true"],
        &["volume", "create", "another"],
        &["start", "made"],
        &["exec", "running", "cp", "/bin/busybox", "/copy"],
        &["exec", "running", "cp", "/bin/busybox", "/kept/copy"],
        &["cp", program, "running:/copied"],
        &["load", "-i", archive],
        &["commit", "written", "committed"],
        &["restart", "-t", "0", "running"],
    ];
    for step in steps {
        // Refill the disk: the previous step's rollback has freed a little space.
        disk.fill();
        let refused = node.skep(step);
        assert!(refused.code != 0 && refused.stderr.contains("No space left on device"), "{refused}");
    }
    assert_eq!(snapshot(), before, "something is half made");
    disk.empty();
    // Run the steps in reverse, so that files are written into a container that is running again.
    for step in steps.iter().rev() {
        node.skep(step).ok();
    }
    node.skep(&["rm", "-f", "written", "made", "running", "new"]).ok();
}

/// Only in a virtual machine, whose kernel is known to have what they need.
mod in_vm {
    use super::*;

    #[test]
    fn container_and_volume_size_limits_are_enforced_with_project_quotas() {
        let lab = Lab::new(1).unwrap();
        let (limited, run, write) = (lab.node(1), write_with_limit, WRITE_30_MB);
        let sized = ["volume", "create", "-o", "size=20m", "sized"];
        let _disk = Disk::mount(&lab.directory().join("disk"), &limited.root);
        for _ in 0..2 {
            // The second run reuses the quota that the first has released.
            let full = run(limited, "size=20m");
            assert!(full.code == 1 && full.stderr.contains("head: "), "{full}");
        }
        run(limited, "size=40m").ok();
        limited.skep(&["run", "--rm", "busybox", "sh", "-c", write]).ok();
        // Each container has its own quota.
        for name in ["one", "two"] {
            let write = "head -c 15000000 /dev/zero >/one";
            limited.skep(&["run", "--name", name, "--storage-opt", "size=20m", "busybox", "sh", "-c", write]).ok();
        }
        let inspected = limited.skep(&["inspect", "-f", "{{.HostConfig.StorageOpt.size}}", "one"]).ok();
        assert_eq!(inspected, "20m");
        limited.skep(&["rm", "one", "two"]).ok();
        // Populating the volume from the image replaces its directory.
        let fill = ["run", "--rm", "-v", "sized:/etc", "busybox", "sh", "-c", "head -c 25000000 /dev/zero >/etc/a"];
        for _ in 0..2 {
            limited.skep(&sized).ok();
            let full = limited.skep(&fill);
            assert!(full.code == 1 && full.stderr.contains("head: "), "{full}");
            limited.skep(&["volume", "rm", "sized"]).ok();
        }
    }
}
