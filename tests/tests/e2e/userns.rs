//! User namespaces for containers of root: who is root inside is nobody outside.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use skep_tests::lab::Node;
use skep_tests::{Lab, program, wait_until};

/// A machine whose owner has set `userns-remap`, and what only docker heeds, for one command.
const REMAPPED: &str = "cp -a /etc \"$0\" && mkdir -p \"$0/docker\" && \
    echo '{\"userns-remap\": \"default\", \"log-opts\": {\"a\": \"b\"}}' >\"$0/docker/daemon.json\" && \
    mount --bind \"$0\" /etc && exec \"$@\"";

/// Who a container's root is on the machine.
fn root_of(node: &Node, container: &str) -> u32 {
    let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", container]).ok();
    fs::metadata(format!("/proc/{pid}")).unwrap().uid()
}

#[test]
fn root_inside_is_nobody_outside_and_his_files_are_everybodys() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let exec = |name: &str, script: &str| one.skep(&["exec", name, "sh", "-c", script]).ok();
    for (name, port) in [("ann", "8080:80"), ("bob", "8081:80")] {
        let words = ["run", "-d", "--name", name, "--userns", "auto", "-p", port, "-v", "shared:/data", "busybox"];
        one.skep(&[&words[..], &["httpd", "-f", "-p", "80", "-h", "/data"]].concat()).ok();
    }
    let (a, b) = (root_of(one, "ann"), root_of(one, "bob"));
    assert!(a > 0 && b > 0 && a.abs_diff(b) >= 65_536, "{a} {b}");
    let words = exec("ann", "id -u; cat /proc/self/uid_map");
    assert_eq!(words.split_whitespace().collect::<Vec<_>>(), ["0", "0", &a.to_string(), "65536"]);
    assert_eq!(one.skep(&["inspect", "-f", "{{.HostConfig.UsernsMode}}", "ann"]).ok(), "auto");

    // In a volume, files belong to whom the container says, for other containers and on the disk.
    exec("ann", "echo hello >/data/file && chown 7:8 /data/file");
    assert_eq!(exec("bob", "stat -c %u:%g /data/file && echo more >>/data/file"), "7:8");
    let data = one.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", "shared"]).ok();
    assert_eq!(fs::metadata(format!("{data}/file")).unwrap().uid(), 7);
    wait_until(Duration::from_secs(30), "the file from outside", || match one.get(one.at(8080), "/file") {
        Ok(answer) if answer.body == b"hello\nmore\n" => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // So do its own, wherever they come from and go to.
    let here = lab.directory().join("here");
    fs::write(&here, "copied").unwrap();
    one.skep(&["cp", &here.display().to_string(), "ann:/copied"]).ok();
    exec("ann", "test $(stat -c %u /copied) = 0 && echo more >>/copied && chown 9 /copied");
    let back = lab.directory().join("back");
    one.skep(&["cp", "-a", "ann:/copied", &back.display().to_string()]).ok();
    assert_eq!((fs::read_to_string(&back).unwrap().as_str(), fs::metadata(&back).unwrap().uid()), ("copiedmore\n", 9));
    assert!(one.skep(&["diff", "ann"]).ok().lines().any(|line| line == "A /copied"));
    one.skep(&["commit", "ann", "committed"]).ok();
    let exported = lab.directory().join("exported").display().to_string();
    one.skep(&["export", "-o", &exported, "ann"]).ok();
    one.skep(&["import", &exported, "exported"]).ok();
    for image in ["committed", "exported"] {
        assert_eq!(one.skep(&["run", "--rm", image, "stat", "-c", "%u", "/copied"]).ok(), "9", "{image}");
    }

    // Its ids are its own as long as it is there, and those of whoever shares its network.
    one.skep(&["restart", "-t", "0", "ann"]).ok();
    assert_eq!((root_of(one, "ann"), exec("ann", "cat /copied")), (a, "copiedmore".to_owned()));
    one.skep(&["run", "-d", "--name", "beside", "--network", "container:ann", "busybox", "sleep", "1000"]).ok();
    assert_eq!(root_of(one, "beside"), a);

    // Who has its name later is somebody else.
    one.skep(&["rm", "-f", "ann"]).ok();
    one.skep(&["run", "-d", "--name", "ann", "--userns", "auto", "busybox", "sleep", "1000"]).ok();
    one.skep(&["restart", "-t", "0", "beside"]).fails_saying(1, &["No such container"]);
}

#[test]
fn what_is_the_hosts_stays_the_hosts() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let run =
        |flags: &[&str], script: &str| one.skep(&[&["run", "--rm"], flags, &["busybox", "sh", "-c", script]].concat());
    let shown = lab.directory().join("shown");
    fs::create_dir(&shown).unwrap();
    fs::write(shown.join("file"), "host's").unwrap();
    let bind = format!("{}:/shown", shown.display());
    let change = "echo changed >/shown/file || exit 3";
    run(&["--userns", "auto", "-v", &bind], change).fails_saying(3, &["permission denied"]);
    assert_eq!(fs::read_to_string(shown.join("file")).unwrap(), "host's");
    let device = format!("device={}", shown.display());
    one.skep(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, "hosts"]).ok();
    run(&["--userns", "auto", "-v", "hosts:/shown"], change).fails_saying(3, &["permission denied"]);
    run(&["--userns", "host", "-v", &bind], change).ok();

    // In its own network it is root, and its files and streams are its own, whoever it runs as.
    run(&["--userns", "auto", "--cap-add", "NET_ADMIN"], "ip link set lo down && echo x >>/etc/hosts").ok();
    let own = ["--userns", "auto", "--init", "--user", "1000", "--tmpfs", "/own", "--read-only"];
    assert_eq!(run(&own, "id -u && echo out >/dev/stdout && touch /own/file").ok(), "1000\nout");

    for (flags, words) in [
        (["--userns", "auto", "--privileged"], "privileged mode is incompatible with user namespaces"),
        (["--userns", "auto", "--network=host"], "cannot share the host's network namespace"),
        (["--userns", "auto", "--pid=host"], "cannot share the host PID namespace"),
        (["--userns", "keep-id", "--init"], "--userns: invalid USER mode"),
    ] {
        run(&flags, "true").fails_saying(125, &[words]);
    }
    let emulator = Command::new(env!("CARGO_BIN_EXE_skep-old-kernel"));
    let mut old = one.command_by(emulator, &["run", "--rm", "--userns", "auto", "busybox", "true"]);
    program::run(&mut old).unwrap().fails_saying(125, &["needs Linux 5.19", "--userns host"]);
}

#[test]
fn the_machines_owner_says_who_containers_are() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let skep = |words: &[&str]| {
        let mut machine = Command::new("/usr/bin/unshare");
        machine.args(["--mount", "--propagation", "slave", "/bin/sh", "-c", REMAPPED]);
        machine.arg(lab.directory().join(format!("etc{}", words.len())));
        let mut command = one.command_by(machine, words);
        program::run(command.env("PATH", "/usr/bin:/bin")).unwrap()
    };
    let map = ["busybox", "cat", "/proc/self/uid_map"];
    let ids = |flags: &[&str]| {
        let map = skep(&[&["run", "--rm"], flags, &map].concat()).ok();
        map.split_whitespace().nth(1).unwrap().parse::<u32>().unwrap()
    };
    assert!(ids(&[]) > 0);
    assert_eq!(ids(&["--userns", "host"]), 0);
    let info = skep(&["info"]);
    assert!(info.stderr.contains("skep ignores log-opts (give containers --log-driver"), "{info}");
    assert!(info.ok().contains("  userns\n"));
    assert!(!one.skep(&["info"]).ok().contains("  userns\n"));
}
