//! Volumes with options of the driver `local`, and backups without a swarm.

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
fn volume_with_mount_options_is_mounted_while_containers_use_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let options = ["-o", "type=tmpfs", "-o", "device=tmpfs", "-o", "o=size=1m,noexec"];
    node.skep(&[&["volume", "create"], &options[..], &["fast"]].concat()).ok();
    let inspected = node.skep(&["volume", "inspect", "-f", "{{json .Options}}", "fast"]).ok();
    assert_eq!(inspected, r#"{"device":"tmpfs","o":"size=1m,noexec","type":"tmpfs"}"#);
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
fn bind_backed_volume_exposes_host_directory_and_rm_keeps_its_files() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let host_dir = lab.directory().join("export");
    fs::create_dir_all(host_dir.join("part/deep")).unwrap();
    fs::write(host_dir.join("part/deep/file"), "content").unwrap();
    std::os::unix::fs::symlink("/etc", host_dir.join("out")).unwrap();
    let mount = |extra_options: &str| {
        let device = host_dir.display();
        format!(
            "source=export,target=/data,volume-opt=type=none,volume-opt=device={device},volume-opt=o=bind{extra_options}"
        )
    };
    let read = ["busybox", "cat", "/data/deep/file"];
    let create = ["create", "--name", "reader", "--mount", &mount(",volume-subpath=part,volume-label=a=b")];
    node.skep(&[&create[..], &read].concat()).ok();
    assert_eq!(node.skep(&["start", "-a", "reader"]).ok(), "content");
    // `cp` also works on a stopped container.
    node.skep(&["cp", "reader:/data/deep/file", &host_dir.join("copy").display().to_string()]).ok();
    assert_eq!(fs::read_to_string(host_dir.join("copy")).unwrap(), "content");
    assert_eq!(node.skep(&["volume", "inspect", "-f", "{{.Labels.a}} {{.Options.o}}", "export"]).ok(), "b bind");

    // An existing volume does not stand in for one on another device, and symlinks cannot lead a subpath out of it.
    let other = ["run", "--rm", "--mount", "source=export,target=/data,volume-opt=type=tmpfs,volume-opt=device=x"];
    node.skep(&[&other[..], &["busybox", "true"]].concat()).fails_saying(125, &["its data is not on x"]);
    for subpath in ["out", "none"] {
        let refused =
            node.skep(&["run", "--rm", "--mount", &mount(&format!(",volume-subpath={subpath}")), "busybox", "ls"]);
        assert!(refused.code == 125 && refused.stderr.contains("invalid mount source"), "{refused}");
    }

    // An empty subpath is populated from the image, unless `volume-nocopy` is set.
    fs::create_dir(host_dir.join("empty")).unwrap();
    for (nocopy, count) in [(",volume-nocopy", 0), ("", 1)] {
        let mount_spec = mount(&format!(",volume-subpath=empty{nocopy}")).replace("/data", "/etc");
        node.skep(&["create", "--name", "filler", "--mount", &mount_spec, "busybox", "true"]).ok();
        node.skep(&["rm", "filler"]).ok();
        assert_eq!(fs::read_dir(host_dir.join("empty")).unwrap().count().min(1), count, "{mount_spec}");
    }

    let path = data(node, "export");
    node.skep(&["volume", "prune", "-af"]).ok();
    node.skep(&["rm", "reader"]).ok();
    assert!(!is_mounted(&path));
    // As in Docker, prune skips this volume even when it is unused: removing it would free no space.
    assert!(!node.skep(&["volume", "prune", "-af"]).ok().contains("export"));
    node.skep(&["volume", "rm", "export"]).ok();
    assert_eq!(fs::read_to_string(host_dir.join("part/deep/file")).unwrap(), "content");

    let plugin = node.skep(&["volume", "create", "-d", "rexray", "x"]);
    assert!(plugin.code != 0 && plugin.stderr.contains("use \"local\""), "{plugin}");
}

#[test]
fn anonymous_volume_is_overridden_by_other_mount_on_same_target() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for name in ["giver-1", "giver-2"] {
        let write = format!("echo {name} >/data/file");
        node.skep(&["run", "--name", name, "-v", "/data", "busybox", "sh", "-c", &write]).ok();
    }
    let read = |flags: &[&str]| {
        node.skep(&[&["run", "--rm", "-v", "/data"][..], flags, &["busybox", "cat", "/data/file"]].concat()).ok()
    };
    assert_eq!(read(&["--volumes-from", "giver-1", "--volumes-from", "giver-2"]), "giver-2");
    let host_dir = lab.directory().join("giver");
    fs::create_dir_all(&host_dir).unwrap();
    fs::write(host_dir.join("file"), "here").unwrap();
    assert_eq!(read(&["-v", &format!("{}:/data", host_dir.display())]), "here");
    node.skep(&["rm", "-v", "giver-1", "giver-2"]).ok();
}

#[test]
fn each_node_creates_service_volume_with_its_driver_options() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let shared_dir = lab.directory().join("shared");
    for node in ["node1", "node2"] {
        fs::create_dir_all(shared_dir.join(node)).unwrap();
        fs::write(shared_dir.join(node).join("name"), node).unwrap();
    }
    let device = shared_dir.display();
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
    let inspected = "{{json (index .Spec.TaskTemplate.ContainerSpec.Mounts 0).VolumeOptions}}";
    let inspected: serde_json::Value =
        serde_json::from_str(&one.skep(&["service", "inspect", "-f", inspected, "files"]).ok()).unwrap();
    assert_eq!(inspected["DriverConfig"]["Name"], "local");
    assert_eq!(inspected["DriverConfig"]["Options"]["o"], "bind");
    assert_eq!(inspected["Labels"]["a"], "b");
}

mod backups {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use skep_tests::program::tool;
    use skep_tests::volumes::{names, path};
    use skep_tests::wait_until;

    use super::*;
    use crate::recovery::SmallDisk;
    use crate::volume_backups::Repository;
    use crate::volume_moves::{LIMIT, skep};

    fn write(node: &Node, volume: &str, content: &str) {
        skep(node, &format!("volume create {volume}")).ok();
        fs::write(path(node, volume).join("file"), content).unwrap();
    }

    fn read(node: &Node, volume: &str) -> String {
        fs::read_to_string(path(node, volume).join("file")).unwrap()
    }

    #[test]
    fn backup_of_a_recreated_reverted_or_restored_volume_keeps_the_original_snapshots() {
        let lab = Lab::without_images(2).unwrap();
        let (node, spare, repository) = (lab.node(1), lab.node(2), Repository::directory(&lab));
        let run = |node, line: &str| skep(node, &repository.local(line));
        let back_up = |node, content| {
            write(node, "data", content);
            run(node, "volume backup data --keep-last 1")
        };
        let [volume, image] = [node.root.join("volumes/data"), node.root.join("image-of-data")];
        back_up(node, "first").ok();
        tool(&["cp", "-a", volume.to_str().unwrap(), image.to_str().unwrap()]).unwrap();
        let real = back_up(node, "real").ok();
        run(spare, "volume restore data").ok();
        let drill = back_up(spare, "drill").ok();
        run(node, "volume restore data --as copy").ok();
        assert_eq!(read(node, "copy"), "real");

        skep(node, "volume rm data").ok();
        fs::rename(image, volume).unwrap();
        back_up(node, "reverted").fails_saying(0, &["reverted or cloned"]);
        let reverted = back_up(node, "reverted again").ok();
        skep(node, "volume rm data").ok();
        let new = back_up(node, "new").ok();
        assert_eq!(run(node, "backup ls -q").ok(), [real.as_str(), &drill, &reverted, &new].join("\n"));

        let listed = run(node, "backup ls --format {{.Origin}},{{.Time}}").ok();
        let (origin, time) = listed.lines().next().unwrap().split_once(',').unwrap();
        run(node, "volume restore data").fails_saying(1, &["several origins", origin]);
        let restore = format!("volume restore data --origin {origin} --at {time}");
        run(node, &format!("{restore} --dry-run")).ok();
        assert_eq!(read(node, "data"), "new");
        run(node, &restore).ok();
        assert_eq!(read(node, "data"), "real");
        let next = back_up(node, "next").ok();
        assert_eq!(run(node, "backup ls -q").ok(), [drill, reverted, new, next].join("\n"));
    }

    #[test]
    fn volume_backup_of_two_volumes_runs_hooks_once_and_restores_both() {
        let lab = Lab::new(1).unwrap();
        let (node, repository) = (lab.node(1), Repository::directory(&lab));
        let run = |line: &str| skep(node, &repository.local(line));
        let write_both = |text| ["data", "wal"].map(|volume| write(node, volume, &format!("{text} {volume}\n")));
        write_both("saved");
        skep(node, "run -d --name db --network none -v data:/data -v wal:/wal busybox sleep 1000").ok();
        run("volume backup data wal --pre-hook echo>>/runs --post-hook echo>>/runs").ok();
        assert_eq!(skep(node, "exec db wc -l /runs").ok(), "2 /runs");
        write_both("later");
        run("volume restore data").fails_saying(1, &["stop it"]);
        skep(node, "rm -f db").ok();

        let line = repository.local("backup verify data --image busybox --mount /data --mount wal:/wal");
        let verify = |script| Vec::from_iter(line.split(' ').chain(["--", "sh", "-c", script]));
        let output = node.skep(&verify("cat /data/file /wal/file && rm /data/file && ! ip link show eth0")).ok();
        assert!(output.contains("saved data\nsaved wal"), "{output}");
        let killed = node.spawn(&verify("sleep 1000")).unwrap();
        wait_until(LIMIT, "the command", || (!skep(node, "ps -q").ok().is_empty()).then_some(()).ok_or(String::new()));
        kill(Pid::from_raw(killed.pid().try_into().unwrap()), Signal::SIGKILL).unwrap();
        killed.finish(LIMIT).unwrap();
        let failed = node.skep(&verify("seq 100000; exit 3"));
        assert!(failed.code != 0 && failed.stdout.ends_with("100000\n") && failed.stdout.len() < 5000, "{failed}");
        assert_eq!((names(node).join(" "), skep(node, "ps -aq").ok()), ("data wal".to_owned(), String::new()));

        run("volume restore wal --only").ok();
        assert_eq!([read(node, "data"), read(node, "wal")], ["later data\n", "saved wal\n"]);
        run("volume restore wal").ok();
        assert_eq!(read(node, "data"), "saved data\n");

        repository.packs().iter().for_each(|(_, pack)| fs::remove_file(pack).unwrap());
        assert_eq!(run("backup check").code, 1);
        run("volume restore data --dry-run").fails_saying(1, &["damaged"]);
        run("volume backup data wal --keep-last 1").ok();
        run("backup prune").ok();
        run("backup check --read-data").ok();
        assert_eq!(run("backup ls --format {{.Volume}}").ok().lines().count(), 2);
    }

    #[test]
    fn volume_and_backup_repository_of_0_2_0_keep_working() {
        let lab = Lab::without_images(1).unwrap();
        let (node, fixture) = (lab.node(1), concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/b8c88208.tar.gz"));
        skep(node, "volume ls").ok();
        tool(&["tar", "-xzf", fixture, "-C", node.root.to_str().unwrap(), "./volumes/saved", "./external/repository"])
            .unwrap();
        let repository = Repository::at(&lab, node.root.join("external/repository").to_str().unwrap());
        fs::write(lab.directory().join("password"), "sesame").unwrap();
        let run = |line: &str| skep(node, &repository.local(line)).ok();
        let (old, inspected) = (run("backup ls -q"), skep(node, "volume inspect saved").ok());
        run("volume restore saved --as old");
        assert_eq!(read(node, "old"), "before the backup");

        let [_, new] = [(); 2].map(|()| run("volume backup saved --keep-last 1"));
        assert_eq!(run("backup ls -q"), format!("{old}\n{new}"));
        assert_eq!(skep(node, "volume inspect saved").ok(), inspected);
        for (at, content) in [(old.as_str(), "before the backup"), ("latest", "after the backup")] {
            run(&format!("volume restore saved --at {at}"));
            assert_eq!(read(node, "saved"), content);
        }
    }

    #[test]
    fn volume_backup_and_its_retention_work_when_the_volume_disk_is_full() {
        let lab = Lab::without_images(1).unwrap();
        let (node, repository) = (lab.node(1), Repository::directory(&lab));
        let disk = SmallDisk::under(node);
        let back_up =
            |volume| skep(node, &repository.local(&format!("volume backup {volume} --consistency none --keep-last 1")));
        write(node, "regular", "content");
        write(node, "never", "content");
        back_up("regular").ok();
        disk.fill();
        back_up("never").fails_saying(0, &["cannot record this backup"]);
        for _ in 0..2 {
            back_up("regular").ok();
        }
        assert_eq!(skep(node, &repository.local("backup ls --format {{.Volume}}")).ok(), "never\nregular");
    }
}
