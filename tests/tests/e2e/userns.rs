//! User namespaces for rootful containers: root in the container is unprivileged on the host.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use skep_tests::lab::Node;
use skep_tests::{Lab, program, wait_until};

/// Runs one command with a daemon.json that sets `userns-remap` and an option that only Docker honours.
const REMAPPED: &str = "cp -a /etc \"$0\" && mkdir -p \"$0/docker\" && \
    echo '{\"userns-remap\": \"default\", \"log-opts\": {\"a\": \"b\"}}' >\"$0/docker/daemon.json\" && \
    mount --bind \"$0\" /etc && exec \"$@\"";

/// Uses each way in which a build step gets and leaves files.
pub(crate) const DOCKERFILE: &str = "FROM busybox AS base\nCOPY --chown=7:8 Dockerfile /in/copied\n\
    RUN --mount=type=cache,target=/c --mount=source=Dockerfile,target=/m cp /m /c/m && cp /c/m /in/made && chown 9:10 /in/made\n\
    FROM busybox\nCOPY --from=base /in /out\nRUN rm -r /usr && mkdir -p /usr/new\n";
/// The files that it gives, with their owners.
pub(crate) const BUILT: &str = "/out/copied 7:8\n/out/made 9:10\n/usr/new 0:0";

/// The host UID of a container's root user.
fn root_of(node: &Node, container: &str) -> u32 {
    let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", container]).ok();
    fs::metadata(format!("/proc/{pid}")).unwrap().uid()
}

#[test]
fn userns_auto_maps_root_to_private_range_and_keeps_file_ownership() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let exec = |name: &str, script: &str| one.skep(&["exec", name, "sh", "-c", script]).ok();
    for (name, port) in [("ann", "8080:80"), ("bob", "8081:80")] {
        let parts = ["run", "-d", "--name", name, "--userns", "auto", "-p", port, "-v", "shared:/data", "busybox"];
        one.skep(&[&parts[..], &["httpd", "-f", "-p", "80", "-h", "/data"]].concat()).ok();
    }
    let (a, b) = (root_of(one, "ann"), root_of(one, "bob"));
    assert!(a > 0 && b > 0 && a.abs_diff(b) >= 65_536, "{a} {b}");
    let parts = exec("ann", "id -u; cat /proc/self/uid_map");
    assert_eq!(parts.split_whitespace().collect::<Vec<_>>(), ["0", "0", &a.to_string(), "65536"]);
    assert_eq!(one.skep(&["inspect", "-f", "{{.HostConfig.UsernsMode}}", "ann"]).ok(), "auto");

    // Files in a volume have the owner that the container set, both for other containers and on disk.
    exec("ann", "echo hello >/data/file && chown 7:8 /data/file");
    assert_eq!(exec("bob", "stat -c %u:%g /data/file && echo more >>/data/file"), "7:8");
    let data = one.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", "shared"]).ok();
    assert_eq!(fs::metadata(format!("{data}/file")).unwrap().uid(), 7);
    wait_until(Duration::from_secs(30), "the file from outside", || match one.get(one.at(8080), "/file") {
        Ok(response) if response.body == b"hello\nmore\n" => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // The same holds for the container's own files, when copied in or out.
    let source = lab.directory().join("here");
    fs::write(&source, "copied").unwrap();
    one.skep(&["cp", &source.display().to_string(), "ann:/copied"]).ok();
    exec("ann", "test $(stat -c %u /copied) = 0 && echo more >>/copied && chown 9 /copied");
    let copied_out = lab.directory().join("back");
    one.skep(&["cp", "-a", "ann:/copied", &copied_out.display().to_string()]).ok();
    assert_eq!(
        (fs::read_to_string(&copied_out).unwrap().as_str(), fs::metadata(&copied_out).unwrap().uid()),
        ("copiedmore\n", 9)
    );
    assert!(one.skep(&["diff", "ann"]).ok().lines().any(|line| line == "A /copied"));
    one.skep(&["commit", "ann", "committed"]).ok();
    let exported = lab.directory().join("exported").display().to_string();
    one.skep(&["export", "-o", &exported, "ann"]).ok();
    one.skep(&["import", &exported, "exported"]).ok();
    for image in ["committed", "exported"] {
        assert_eq!(one.skep(&["run", "--rm", image, "stat", "-c", "%u", "/copied"]).ok(), "9", "{image}");
    }

    // A container keeps its ID range for its lifetime, and shares it with containers that join its network.
    one.skep(&["restart", "-t", "0", "ann"]).ok();
    assert_eq!((root_of(one, "ann"), exec("ann", "cat /copied")), (a, "copiedmore".to_owned()));
    one.skep(&["run", "-d", "--name", "beside", "--network", "container:ann", "busybox", "sleep", "1000"]).ok();
    assert_eq!(root_of(one, "beside"), a);

    // A later container with the same name is a different container.
    one.skep(&["rm", "-f", "ann"]).ok();
    one.skep(&["run", "-d", "--name", "ann", "--userns", "auto", "busybox", "sleep", "1000"]).ok();
    one.skep(&["restart", "-t", "0", "beside"]).fails_saying(1, &["No such container"]);
}

#[test]
fn userns_container_has_no_privileges_over_host_resources() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let run =
        |flags: &[&str], script: &str| one.skep(&[&["run", "--rm"], flags, &["busybox", "sh", "-c", script]].concat());
    let host_dir = lab.directory().join("shown");
    fs::create_dir(&host_dir).unwrap();
    fs::write(host_dir.join("file"), "host's").unwrap();
    let bind = format!("{}:/shown", host_dir.display());
    let change = "echo changed >/shown/file || exit 3";
    run(&["--userns", "auto", "-v", &bind], change).fails_saying(3, &["permission denied"]);
    assert_eq!(fs::read_to_string(host_dir.join("file")).unwrap(), "host's");
    let device = format!("device={}", host_dir.display());
    one.skep(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, "hosts"]).ok();
    run(&["--userns", "auto", "-v", "hosts:/shown"], change).fails_saying(3, &["permission denied"]);
    run(&["--userns", "host", "-v", &bind], change).ok();

    // The container is privileged in its own network namespace, and can use its files and streams as any user.
    run(&["--userns", "auto", "--cap-add", "NET_ADMIN"], "ip link set lo down && echo x >>/etc/hosts").ok();
    let user_flags = ["--userns", "auto", "--init", "--user", "1000", "--tmpfs", "/own", "--read-only"];
    assert_eq!(run(&user_flags, "id -u && echo out >/dev/stdout && touch /own/file").ok(), "1000\nout");

    for (flags, expected) in [
        (["--userns", "auto", "--privileged"], "privileged mode is incompatible with user namespaces"),
        (["--userns", "auto", "--network=host"], "cannot share the host's network namespace"),
        (["--userns", "auto", "--pid=host"], "cannot share the host PID namespace"),
        (["--userns", "keep-id", "--init"], "--userns: invalid USER mode"),
    ] {
        run(&flags, "true").fails_saying(125, &[expected]);
    }
    let emulator = Command::new(env!("CARGO_BIN_EXE_skep-old-kernel"));
    let mut old = one.command_by(emulator, &["run", "--rm", "--userns", "auto", "busybox", "true"]);
    program::run(&mut old).unwrap().fails_saying(125, &["needs Linux 5.19", "--userns host"]);
}

#[test]
fn userns_remap_in_daemon_json_sets_default_user_namespace() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let skep = |arguments: &[&str]| {
        let mut wrapper = Command::new("/usr/bin/unshare");
        wrapper.args(["--mount", "--propagation", "slave", "/bin/sh", "-c", REMAPPED]);
        wrapper.arg(lab.directory().join(format!("etc{}", arguments.len())));
        let mut command = one.command_by(wrapper, arguments);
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
    assert!(info.stderr.contains("skep ignores log-opts"), "{info}");
    assert!(info.ok().contains("  userns\n"));

    let context = lab.directory().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), DOCKERFILE).unwrap();
    skep(&["build", "--tag", "made", context.to_str().unwrap()]).ok();
    assert_eq!(one.skep(&["run", "--rm", "made", "sh", "-c", "stat -c '%n %u:%g' /out/* /usr/*"]).ok(), BUILT);
    assert!(!one.skep(&["info"]).ok().contains("  userns\n"));
}

#[test]
fn cp_maps_capabilities_and_owners_for_userns_container() {
    const CAPABILITY: &str = "security.capability";
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let path = |name: &str| lab.directory().join(name).display().to_string();
    // CAP_NET_RAW, in the format that applies in every user namespace.
    let net_raw = [0x0200_0001, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    fs::write(path("program"), "content").unwrap();
    rustix::fs::setxattr(path("program"), CAPABILITY, &net_raw, rustix::fs::XattrFlags::empty()).unwrap();
    let bind = format!("{}:/bind", path("bind"));
    one.skep(&["run", "-d", "--name", "mapped", "--userns", "auto", "-v", &bind, "busybox", "sleep", "1000"]).ok();
    let root_uid = root_of(one, "mapped");
    let assert_capability_round_trips = || {
        one.skep(&["cp", "-a", "mapped:/program", &path("copy")]).ok();
        let mut value = [0; 32];
        let length = rustix::fs::getxattr(path("copy"), CAPABILITY, &mut value).unwrap();
        assert_eq!(value[..length], net_raw);
    };
    one.skep(&["cp", &path("program"), "mapped:/program"]).ok();
    assert_capability_round_trips();

    one.skep(&["stop", "-t", "0", "mapped"]).ok();
    // As at a start, the missing source of a `-v` bind mount is created.
    fs::remove_dir(path("bind")).unwrap();
    assert_capability_round_trips();
    one.skep(&["cp", &path("program"), "mapped:/bind"]).ok();
    assert_eq!(fs::metadata(path("bind/program")).unwrap().uid(), root_uid);
    // This archive has no entry for the directory.
    let mut tar = Command::new("tar");
    program::run(tar.args(["--owner=0", "--group=0", "-cf", &path("file.tar"), "-C", &path(""), "bind/program"]))
        .unwrap()
        .ok();
    let mut copy = one.command(&["cp", "-", "mapped:/bind"]);
    assert!(copy.stdin(fs::File::open(path("file.tar")).unwrap()).status().unwrap().success());
    assert_eq!(fs::metadata(path("bind/bind")).unwrap().uid(), root_uid);
}
