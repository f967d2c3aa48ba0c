//! skep as a replacement for runc: the lifecycle of OCI bundles, including processes killed along the way.

use std::fs::{self, File, Permissions};
use std::io::{IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::{Value, json};
use skep_tests::images::tutorial::busybox_program;
use skep_tests::program::{exit_code, shown};
use skep_tests::{Finished, skep, wait_until};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A busybox bundle and the containers created from it. Dropping it removes them.
pub(crate) struct Bench {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) cgroup: String,
    commands: AtomicU32,
}

impl Bench {
    pub(crate) fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let cgroup = format!("/skep-oci-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let bench = Self { directory: tempfile::tempdir().unwrap(), cgroup, commands: AtomicU32::new(0) };
        // Make the directory world-readable: root in a user namespace is unprivileged on the host.
        fs::set_permissions(bench.directory.path(), Permissions::from_mode(0o755)).unwrap();
        busybox_in(&bench.path("rootfs"));
        bench.oci(&["spec", "--bundle", bench.path("").to_str().unwrap()]).ok();
        bench.configure(|config| {
            config["process"]["terminal"] = json!(false);
            config["root"]["readonly"] = json!(false);
        });
        bench
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn configure(&self, change: impl FnOnce(&mut Value)) {
        let path = self.path("config.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut config);
        fs::write(path, config.to_string()).unwrap();
    }

    /// Configures the container to run a script.
    pub(crate) fn script(&self, text: &str) {
        self.configure(|config| config["process"]["args"] = json!(["sh", "-c", text]));
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(skep::binary().unwrap());
        command.args(["oci", "--root"]).arg(self.path("state")).args(args).current_dir(self.directory.path());
        command
    }

    /// Starts a command with its output in files, because the container's processes keep the output open long after the command exits.
    fn spawn(&self, command: &mut Command) -> (Child, PathBuf) {
        let number = self.commands.fetch_add(1, Ordering::Relaxed);
        let output = self.path(&format!("stdout-{number}"));
        let errors = File::create(output.with_extension("errors")).unwrap();
        let child = command.stdin(Stdio::null()).stdout(File::create(&output).unwrap()).stderr(errors).spawn().unwrap();
        (child, output)
    }

    pub(crate) fn finish(&self, command: &mut Command) -> Finished {
        let (mut child, output) = self.spawn(command);
        let status = wait_until(TIMEOUT, "the command to end", || child.try_wait().unwrap().ok_or(shown(command)));
        let contents = |path: &Path| fs::read_to_string(path).unwrap();
        let stderr = contents(&output.with_extension("errors"));
        Finished { command: shown(command), code: exit_code(status), stdout: contents(&output), stderr }
    }

    pub(crate) fn oci(&self, args: &[&str]) -> Finished {
        self.finish(&mut self.command(args))
    }

    /// Creates a container under the fixture's cgroup, and returns the path of its output file.
    pub(crate) fn create(&self, id: &str) -> PathBuf {
        self.set_cgroup_path(id);
        self.make(&["create", id]).unwrap_or_else(|stderr| panic!("{stderr}"))
    }

    /// Creates a container with a full command line and the bundle's cgroup path. Returns the output file's path, or the error output.
    pub(crate) fn make(&self, args: &[&str]) -> Result<PathBuf, String> {
        let (mut child, output) = self.spawn(&mut self.command(args));
        match child.wait().unwrap().success() {
            true => Ok(output),
            false => Err(fs::read_to_string(output.with_extension("errors")).unwrap()),
        }
    }

    pub(crate) fn set_cgroup_path(&self, id: &str) {
        self.configure(|config| config["linux"]["cgroupsPath"] = json!(format!("{}/{id}", self.cgroup)));
    }

    /// Runs a container until it exits, removes it, and returns its output.
    fn run(&self, script: &str) -> String {
        self.script(script);
        self.set_cgroup_path("once");
        self.oci(&["run", "once"]).ok()
    }

    pub(crate) fn state(&self, id: &str) -> Value {
        serde_json::from_str(&self.oci(&["state", id]).ok()).unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, id: &str, status: &str) {
        wait_until(TIMEOUT, status, || {
            let state = self.state(id);
            if state["status"] == status { Ok(()) } else { Err(state.to_string()) }
        });
    }

    /// State directories and cgroups that containers have left on this host.
    pub(crate) fn leftovers(&self) -> Vec<PathBuf> {
        let entries = |path: &Path| -> Vec<PathBuf> {
            fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
        };
        let mut found: Vec<PathBuf> =
            entries(&self.path("state")).into_iter().filter(|path| !path.ends_with(".filters")).collect();
        for hierarchy in hierarchies() {
            let children = entries(&hierarchy.join(self.cgroup.trim_start_matches('/')));
            found.extend(children.into_iter().filter(|path| path.is_dir()));
        }
        found
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        for id in self.oci(&["list", "-q"]).stdout.lines() {
            self.oci(&["delete", "--force", id]);
        }
        remove_cgroup(self.cgroup.trim_start_matches('/'));
    }
}

/// Removes an empty cgroup.
pub(crate) fn remove_cgroup(path: &str) {
    for hierarchy in hierarchies() {
        fs::remove_dir(hierarchy.join(path)).ok();
    }
}

fn hierarchies() -> Vec<PathBuf> {
    let root = PathBuf::from("/sys/fs/cgroup");
    let children = fs::read_dir(&root).unwrap().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    children.chain([root.clone()]).collect()
}

/// A root file system with busybox and its commands.
pub(crate) fn busybox_in(rootfs: &Path) {
    for name in ["bin", "etc", "tmp"] {
        fs::create_dir_all(rootfs.join(name)).unwrap();
    }
    fs::copy(busybox_program().unwrap(), rootfs.join("bin/busybox")).unwrap();
    for name in
        ["sh", "cat", "echo", "ls", "sleep", "id", "mount", "hostname", "stat", "readlink", "grep", "tty", "touch"]
    {
        symlink("busybox", rootfs.join("bin").join(name)).unwrap();
    }
    fs::write(rootfs.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\n").unwrap();
}

#[test]
fn oci_container_is_created_started_killed_and_deleted() {
    let bench = Bench::new();
    bench.script("echo started; exec sleep 1000");
    let output = bench.create("one");
    let state = bench.state("one");
    assert_eq!(state["status"], "created", "{state}");
    assert_eq!((state["id"].as_str(), state["bundle"].as_str()), (Some("one"), bench.directory.path().to_str()));
    assert!(Path::new("/proc").join(state["pid"].to_string()).exists());
    assert_eq!(fs::read_to_string(&output).unwrap(), "", "the program has run already");
    bench.oci(&["create", "one"]).fails_saying(1, &["container with given ID already exists"]);

    bench.oci(&["start", "one"]).ok();
    bench.wait_for("one", "running");
    wait_until(TIMEOUT, "the program to speak", || {
        let printed = fs::read_to_string(&output).unwrap();
        if printed == "started\n" { Ok(()) } else { Err(printed) }
    });
    bench.oci(&["start", "one"]).fails_saying(1, &["cannot start an already running container"]);
    bench.oci(&["delete", "one"]).fails_saying(1, &["cannot delete container one that is not stopped: running"]);

    assert_eq!(bench.oci(&["list", "-q"]).ok(), "one");
    let listed: Value = serde_json::from_str(&bench.oci(&["list", "-f", "json"]).ok()).unwrap();
    assert_eq!((&listed[0]["pid"], &listed[0]["owner"]), (&state["pid"], &json!("root")));
    let table = bench.oci(&["list"]).ok();
    assert!(table.starts_with("ID          PID         STATUS      BUNDLE"), "{table}");
    assert_eq!(bench.oci(&["ps", "-f", "json", "one"]).ok(), format!("[{}]", state["pid"]));

    bench.oci(&["pause", "one"]).ok();
    bench.wait_for("one", "paused");
    bench.oci(&["exec", "one", "true"]).fails_saying(255, &["cannot exec in a paused container"]);
    bench.oci(&["resume", "one"]).ok();
    bench.oci(&["resume", "one"]).fails_saying(1, &["container not paused"]);

    bench.oci(&["kill", "one", "KILL"]).ok();
    bench.wait_for("one", "stopped");
    bench.oci(&["kill", "one"]).fails_saying(1, &["container not running"]);
    bench.oci(&["start", "one"]).fails_saying(1, &["cannot start a container that has stopped"]);
    bench.oci(&["delete", "one"]).ok();
    bench.oci(&["state", "one"]).fails_saying(1, &["container does not exist"]);
    bench.oci(&["delete", "one"]).fails_saying(1, &["container does not exist"]);
    bench.oci(&["delete", "--force", "one"]).ok();
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}

#[test]
fn oci_errors_are_written_to_json_log_file() {
    let bench = Bench::new();
    let log = bench.path("log");
    let stderr = bench.oci(&["--log", log.to_str().unwrap(), "--log-format", "json", "state", "none"]).fails(1);
    assert_eq!(stderr, "container does not exist");
    let line: Value = serde_json::from_str(fs::read_to_string(&log).unwrap().trim()).unwrap();
    assert_eq!((&line["level"], &line["msg"]), (&json!("error"), &json!("container does not exist")));
    bench.configure(|config| config["process"]["args"] = json!(["no-such-program"]));
    bench.set_cgroup_path("none");
    bench
        .oci(&["create", "none"])
        .fails_saying(1, &["exec: \\\"no-such-program\\\": executable file not found in $PATH"]);
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}

/// skep acts as the program whose name it is invoked by.
#[test]
fn symlink_named_runc_or_skep_oci_acts_as_oci_runtime() {
    let bench = Bench::new();
    for name in ["runc", "skep-oci"] {
        let link = bench.path(name);
        symlink(skep::binary().unwrap(), &link).unwrap();
        let version = bench.finish(Command::new(&link).arg("--version")).ok();
        assert!(version.starts_with(&format!("{name} version ")) && version.contains("\nspec: 1."), "{version}");
        let features = bench.finish(Command::new(&link).arg("features")).ok();
        let features: Value = serde_json::from_str(&features).unwrap();
        assert_eq!(features["linux"]["cgroup"]["v2"], true);
    }
}

#[test]
fn oci_exec_inherits_container_confinement_and_accepts_overrides() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    bench.create("one");
    bench.oci(&["start", "one"]).ok();
    assert_eq!(bench.oci(&["exec", "one", "sh", "-c", "hostname; exit 7"]).code, 7);
    bench.oci(&["exec", "one", "nope"]).fails_saying(255, &["exec failed", "executable file not found in $PATH"]);
    let status = |exec: &[&str]| {
        let text = bench.oci(&[exec, &["one", "cat", "/proc/self/status"]].concat()).ok();
        let lines = text.lines().filter(|line| {
            ["Cap", "NoNewPrivs", "Seccomp:", "Uid", "Groups"].iter().any(|name| line.starts_with(name))
        });
        lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>().join("\n")
    };
    let init_status = fs::read_to_string(format!("/proc/{}/status", bench.state("one")["pid"])).unwrap();
    let capabilities = init_status.lines().find(|line| line.starts_with("CapEff")).unwrap().replace('\t', " ");
    let plain = status(&["exec"]);
    assert!(plain.contains(&capabilities) && plain.contains("NoNewPrivs: 1"), "{plain}");
    let other = status(&["exec", "--user", "7:8", "-g", "9", "--cap", "CAP_NET_ADMIN"]);
    // As in a bundle, a non-root process keeps the capabilities that it is given.
    assert!(other.contains("Uid: 7 7 7 7") && other.contains("Groups: 8 9"), "{other}");
    assert!(!other.contains(&capabilities), "{other}");

    let process = json!({
        "args": ["sh", "-c", "echo $WORD in $(pwd)"],
        "cwd": "/tmp",
        "env": ["PATH=/bin", "WORD=hello"],
        "user": { "uid": 0, "gid": 0 },
    });
    fs::write(bench.path("process.json"), process.to_string()).unwrap();
    assert_eq!(bench.oci(&["exec", "--process", "process.json", "one"]).ok(), "hello in /tmp");
    let environment = bench.oci(&["exec", "-e", "WORD=old", "-e", "WORD=new", "one", "cat", "/proc/self/environ"]).ok();
    assert!(environment.contains("WORD=new") && !environment.contains("WORD=old"), "{environment:?}");
    let bad_pid_file = ["exec", "--detach", "--pid-file", "no/such/pid", "one", "sleep", "1000"];
    bench.oci(&bad_pid_file).fails_saying(255, &["no/such/pid"]);
    bench.oci(&["exec", "--detach", "--pid-file", "pid", "one", "sleep", "1000"]).ok();
    let pid: i32 = fs::read_to_string(bench.path("pid")).unwrap().parse().unwrap();
    let all: Vec<i32> = serde_json::from_str(&bench.oci(&["ps", "-f", "json", "one"]).ok()).unwrap();
    assert!(all.contains(&pid) && all.len() == 2, "{all:?} has not {pid}");
}

#[test]
fn oci_exec_cpu_affinity_applies_only_to_exec_processes() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    bench.configure(|config| config["process"]["execCPUAffinity"] = json!({ "initial": "0", "final": "0" }));
    bench.create("one");
    bench.oci(&["start", "one"]).ok();
    let allowed = |pid: &str| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status.lines().find(|line| line.starts_with("Cpus_allowed_list:")).unwrap().to_owned()
    };
    assert_eq!(
        bench.oci(&["exec", "one", "grep", "Cpus_allowed_list:", "/proc/self/status"]).ok(),
        "Cpus_allowed_list:\t0"
    );
    // The affinity does not apply to the container's init process.
    assert_eq!(allowed(&bench.state("one")["pid"].to_string()), allowed("self"));
}

/// Receives the terminal sent over a console socket.
fn terminal_from(listener: &UnixListener) -> File {
    received(listener).1
}

/// Accepts the next connection, and returns its message and the attached descriptor.
fn received(listener: &UnixListener) -> (String, File) {
    let (stream, _) = listener.accept().unwrap();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut text = [0; 4096];
    let length = recvmsg(&stream, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::empty()).unwrap().bytes;
    let fds = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(fds) => Some(fds.collect::<Vec<OwnedFd>>()),
        _ => None,
    });
    (String::from_utf8_lossy(&text[..length]).into_owned(), fds.flatten().next().expect("a descriptor").into())
}

/// Reads until the output contains `expected`.
fn read_until(terminal: &mut File, expected: &str) -> String {
    let (mut output, mut buffer) = (String::new(), [0; 256]);
    while !output.contains(expected) {
        let count = terminal.read(&mut buffer).unwrap_or(0);
        assert!(count > 0, "{output:?} has no {expected:?}");
        output.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    output
}

#[test]
fn oci_terminal_is_sent_to_console_socket() {
    let bench = Bench::new();
    bench.script("tty; read word; echo \"got $word\"; exec sleep 1000");
    bench.configure(|config| config["process"]["terminal"] = json!(true));
    bench.set_cgroup_path("one");
    bench.oci(&["create", "one"]).fails_saying(1, &["console socket"]);
    let listener = UnixListener::bind(bench.path("console")).unwrap();
    bench.oci(&["create", "--console-socket", "console", "one"]).ok();
    let mut terminal = terminal_from(&listener);
    bench.oci(&["start", "one"]).ok();
    read_until(&mut terminal, "/dev/pts/0\r\n");
    terminal.write_all(b"it\n").unwrap();
    read_until(&mut terminal, "got it\r\n");
    bench.oci(&["exec", "--detach", "--tty", "--console-socket", "console", "one", "tty"]).ok();
    read_until(&mut terminal_from(&listener), "/dev/pts/1\r\n");
}

#[test]
fn oci_run_passes_listen_and_preserved_fds_and_writes_pid_file() {
    let bench = Bench::new();
    bench.script("echo $LISTEN_FDS $LISTEN_PID; cat <&3; cat <&4; ls /proc/self/fd");
    bench.set_cgroup_path("one");
    fs::write(bench.path("first"), "first\n").unwrap();
    fs::write(bench.path("second"), "second\n").unwrap();
    let wrapper =
        "exec env LISTEN_FDS=1 LISTEN_PID=$$ \"$@\" --pid-file pid --preserve-fds 1 one 3<first 4<second 5<first";
    let run = bench.command(&["run"]);
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", wrapper, "sh"]).arg(run.get_program()).args(run.get_args()).current_dir(bench.directory.path());
    let output = bench.finish(&mut shell).ok();
    // The last descriptor belongs to `ls` itself.
    assert_eq!(
        output.split_whitespace().collect::<Vec<_>>(),
        ["1", "1", "first", "second", "0", "1", "2", "3", "4", "5"]
    );
    assert!(fs::read_to_string(bench.path("pid")).unwrap().parse::<i32>().is_ok());
}

#[test]
fn oci_bundle_mounts_personality_and_seccomp_are_applied() {
    let bench = Bench::new();
    fs::create_dir(bench.path("shown")).unwrap();
    fs::write(bench.path("shown/file"), "seen").unwrap();
    fs::create_dir(bench.path("rootfs/filled")).unwrap();
    fs::write(bench.path("rootfs/filled/before"), "").unwrap();
    bench.configure(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts.push(json!({ "destination": "/a/b", "source": "shown", "type": "none", "options": ["rbind", "ro", "nosuid"] }));
        mounts.push(json!({ "destination": "/filled", "type": "tmpfs", "source": "tmpfs", "options": ["tmpcopyup", "ro"] }));
        config["linux"]["devices"] =
            json!([{ "path": "/dev/fuse", "type": "c", "major": 10, "minor": 229, "fileMode": 0o640, "uid": 3, "gid": 4 }]);
        config["linux"]["sysctl"] = json!({ "net.ipv4.ip_forward": "1" });
        config["linux"]["readonlyPaths"] = json!(["/proc/sys"]);
        config["linux"]["maskedPaths"] = json!(["/etc/passwd"]);
        config["process"]["user"] = json!({ "uid": 5, "gid": 6, "additionalGids": [8], "umask": 0o27 });
        config["process"]["cwd"] = json!("/made/for/it");
        config["process"]["oomScoreAdj"] = json!(123);
        config["process"]["ioPriority"] = json!({ "class": "IOPRIO_CLASS_IDLE", "priority": 0 });
        config["process"]["scheduler"] = json!({ "policy": "SCHED_BATCH", "nice": 5 });
        config["process"]["rlimits"] = json!([{ "type": "RLIMIT_NOFILE", "soft": 77, "hard": 99 }]);
        config["hostname"] = json!("inside");
        config["linux"]["personality"] = json!({ "domain": "LINUX32" });
        // Without a cgroup namespace, cgroups are mounted differently.
        config["linux"]["namespaces"].as_array_mut().unwrap().retain(|namespace| namespace["type"] != "cgroup");
        config["linux"]["seccomp"] = json!({
            "defaultAction": "SCMP_ACT_ALLOW",
            "syscalls": [{ "names": ["sethostname"], "action": "SCMP_ACT_ERRNO", "errnoRet": 95 }],
        });
    });
    let output = bench.run(
        "cat /a/b/file; echo; touch /a/b/file 2>/dev/null || echo read-only; ls /filled; \
         touch /filled/x 2>/dev/null || echo read-only; stat -c '%a %u %g %t %T' /dev/fuse; \
         cat /proc/sys/net/ipv4/ip_forward; (echo 0 >/proc/sys/net/ipv4/ip_forward) 2>/dev/null || echo read-only; \
         cat /etc/passwd; id -u; id -g; id -G; umask; pwd; cat /proc/self/oom_score_adj; ulimit -Sn; ulimit -Hn; hostname; \
         busybox uname -m; readlink /dev/ptmx; busybox ionice; busybox cut -d' ' -f19,41 /proc/self/stat; \
         grep ' /sys/fs/cgroup' /proc/mounts | grep -vc noexec; cat /sys/class/net/lo/flags",
    );
    let expected = "seen\nread-only\nbefore\nread-only\n640 3 4 a e5\n1\nread-only\n5\n6\n6 8\n0027\n/made/for/it\n123\n77\n99\n\
                    inside\ni686\npts/ptmx\nidle\n5 3\n0\n0x9";
    assert_eq!(output.lines().collect::<Vec<_>>(), expected.lines().collect::<Vec<_>>());
}

/// Once the agent has gone, the kernel fails the notified calls with `ENOSYS`.
#[test]
fn oci_seccomp_notify_fd_and_state_are_sent_to_listener_path() {
    let bench = Bench::new();
    bench.script("busybox mkdir /tmp/made; exec sleep 1000");
    bench.configure(|config| {
        config["linux"]["seccomp"] = json!({
            "defaultAction": "SCMP_ACT_ALLOW",
            "listenerPath": bench.path("agent"),
            "listenerMetadata": "of ours",
            "syscalls": [{ "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_NOTIFY" }],
        });
    });
    bench.set_cgroup_path("one");
    bench.oci(&["create", "one"]).fails_saying(1, &["send the seccomp notification descriptor to the agent at"]);
    let listener = UnixListener::bind(bench.path("agent")).unwrap();
    let output = bench.create("one");
    let (message, notify_fd) = received(&listener);
    let (message, state): (Value, Value) = (serde_json::from_str(&message).unwrap(), bench.state("one"));
    assert_eq!((&message["fds"], &message["metadata"]), (&json!(["seccompFd"]), &json!("of ours")));
    assert_eq!((&message["pid"], &message["state"]["pid"]), (&state["pid"], &state["pid"]));
    assert_eq!((&message["state"]["id"], &message["state"]["status"]), (&json!("one"), &json!("creating")));

    bench.oci(&["start", "one"]).ok();
    drop(notify_fd);
    wait_until(TIMEOUT, "the call to be refused", || {
        let stderr = fs::read_to_string(output.with_extension("errors")).unwrap();
        if stderr.contains("Function not implemented") { Ok(()) } else { Err(stderr) }
    });
    bench.oci(&["exec", "one", "busybox", "true"]).ok();
    let message: Value = serde_json::from_str(&received(&listener).0).unwrap();
    assert!(message["state"]["pid"] == state["pid"] && message["pid"] != state["pid"], "{message}");

    // Without the agent, a process whose filter even intercepts close(2) cannot exit by itself.
    drop(listener);
    let path = bench.path("state/one/state.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record["specification"]["linux"]["seccomp"]["syscalls"][0]["names"] = json!(["close"]);
    fs::write(path, record.to_string()).unwrap();
    bench
        .oci(&["exec", "one", "busybox", "true"])
        .fails_saying(255, &["send the seccomp notification descriptor to the agent at"]);
}

/// A private network namespace of the caller stands in for the host's.
#[test]
fn oci_net_devices_are_moved_into_container() {
    let bench = Bench::new();
    bench.script("busybox ip -o address; cat /sys/class/net/eth0/flags; ls /sys/class/net");
    bench.configure(|config| {
        config["linux"]["netDevices"] = json!({ "one": { "name": "eth0" }, "two": { "name": "lan%d" }, "three": {} });
    });
    bench.set_cgroup_path("one");
    let setup = "ip link add one type veth peer name two; ip link add three type veth peer name stays; \
                ip address add 10.9.8.7/24 dev one; ip address add 2001:db8::7/64 dev one; exec \"$@\"";
    let run = bench.command(&["run"]);
    let mut host = Command::new("unshare");
    host.args(["--net", "sh", "-ec", setup, "sh"]).arg(run.get_program()).args(run.get_args()).arg("one");
    let output = bench.finish(host.current_dir(bench.directory.path())).ok();
    for expected in ["eth0    inet 10.9.8.7/24", "eth0    inet6 2001:db8::7/64", "0x1003", "eth0\nlan0\nlo\nthree"] {
        assert!(output.contains(expected), "{expected:?} is not in {output}");
    }
    bench.oci(&["create", "one"]).fails_saying(1, &["the host's link one to eth0", "No such device"]);
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}

/// Only the container's root is mounted in that namespace, and only while the container exists.
#[test]
fn oci_container_can_use_callers_or_existing_mount_namespace() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    // Omit cgroup mounts: other processes search the mount table for the host's cgroups, and would find these.
    bench.configure(|config| config["mounts"].as_array_mut().unwrap().retain(|mount| mount["type"] != "cgroup"));
    let mut other =
        Command::new("unshare").args(["--mount", "--propagation", "slave", "sleep", "1000"]).spawn().unwrap();
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
    let others = other.id().to_string();
    wait_until(TIMEOUT, "another mount namespace", || {
        if namespace(&others) == namespace("self") { Err("still in ours".to_owned()) } else { Ok(()) }
    });
    for (path, owner) in [(None, "self"), (Some(format!("/proc/{others}/ns/mnt")), others.as_str())] {
        bench.configure(|config| {
            let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
            namespaces.retain(|namespace| namespace["type"] != "mount");
            namespaces.extend(path.map(|path| json!({ "type": "mount", "path": path })));
        });
        bench.create("one");
        bench.oci(&["start", "one"]).ok();
        assert_eq!(namespace(&bench.state("one")["pid"].to_string()), namespace(owner));
        let output = bench.oci(&["exec", "one", "sh", "-c", "cat /etc/passwd; ls /proc/self/fd"]).ok();
        assert!(output.starts_with("root:x:0:0:root:/root:/bin/sh\n0\n1\n2\n"), "{output}");
        bench.oci(&["delete", "--force", "one"]).ok();
        assert!(bench.path("rootfs/bin/busybox").exists());
        let mounts = fs::read_to_string(format!("/proc/{owner}/mountinfo")).unwrap();
        assert!(!mounts.contains(bench.directory.path().to_str().unwrap()), "{mounts}");
    }
    other.kill().unwrap();
    other.wait().unwrap();
}

type Change<'a> = &'a dyn Fn(&mut Value);

#[test]
fn oci_bundle_with_excessive_or_invalid_config_is_rejected() {
    let bench = Bench::new();
    bench.set_cgroup_path("one");
    let valid_config = fs::read(bench.path("config.json")).unwrap();
    let no_namespace = bench.path("rootfs/etc/passwd");
    let changes: [(Change<'_>, &str); 4] = [
        (&|config| config["mounts"] = vec![config["mounts"][0].clone(); 1 << 17].into(), "131072 mounts"),
        (&|config| config["hooks"]["poststop"] = vec![json!({ "path": "/bin/true" }); 1 << 17].into(), "131072 hooks"),
        (
            &|config| {
                let long = "x".repeat(100);
                config["process"]["env"] = (0..1 << 17).map(|number| json!(format!("V{number}={long}"))).collect();
            },
            "argument list too long",
        ),
        (
            &|config| {
                let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
                namespaces.retain(|namespace| namespace["type"] != "network");
                namespaces.push(json!({ "type": "network", "path": no_namespace }));
            },
            "cannot join the net namespace",
        ),
    ];
    for (change, expected) in changes {
        bench.configure(change);
        bench.oci(&["run", "one"]).fails_saying(1, &[expected]);
        assert_eq!(bench.leftovers(), Vec::<PathBuf>::new(), "{expected}");
        fs::write(bench.path("config.json"), &valid_config).unwrap();
    }
}

/// The first process reaches its descriptors through /proc/self, so a mount there could redirect all other mounts.
#[test]
fn oci_rootfs_symlink_cannot_redirect_mount_over_proc() {
    let bench = Bench::new();
    fs::create_dir(bench.path("shown")).unwrap();
    let mount = |target: &str, source: &str| json!({ "destination": target, "source": source, "options": ["rbind"] });
    bench.configure(|config| config["mounts"].as_array_mut().unwrap().push(mount("/data", "shown")));
    bench.set_cgroup_path("one");
    let link = bench.path("rootfs/data");
    for link_target in ["/proc/self", "/proc", "/"] {
        symlink(link_target, &link).unwrap();
        bench.oci(&["create", "one"]).fails_saying(1, &["where nothing can be mounted"]);
        fs::remove_file(&link).unwrap();
    }
    let proc = bench.path("rootfs/proc");
    fs::create_dir_all(proc.join("self/fd")).unwrap();
    bench.configure(|config| {
        config["mounts"].as_array_mut().unwrap().retain(|mount| mount["destination"] != "/proc");
    });
    bench.oci(&["create", "one"]).fails_saying(1, &["have the bundle mount proc on /proc"]);
    fs::remove_dir_all(&proc).unwrap();
    symlink("/tmp", &proc).unwrap();
    bench.configure(|config| config["mounts"].as_array_mut().unwrap().insert(0, mount("/proc", "/proc")));
    bench.oci(&["create", "one"]).fails_saying(1, &["symbolic link"]);
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}

#[test]
fn oci_exec_joins_container_time_namespace() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    bench.configure(|config| {
        config["linux"]["namespaces"].as_array_mut().unwrap().push(json!({ "type": "time" }));
        config["linux"]["timeOffsets"] = json!({ "boottime": { "secs": 1_000_000_000 } });
    });
    bench.create("one");
    bench.oci(&["start", "one"]).ok();
    let uptime = bench.oci(&["exec", "one", "cat", "/proc/uptime"]).ok();
    assert!(uptime.split('.').next().unwrap().parse::<u64>().unwrap() >= 1_000_000_000, "{uptime}");
}

#[test]
fn oci_user_namespace_maps_process_and_mount_ids() {
    let bench = Bench::new();
    fs::create_dir(bench.path("shown")).unwrap();
    fs::write(bench.path("shown/file"), "").unwrap();
    // The container's root user creates the mount points.
    chown(bench.path("rootfs"), Some(100_000), Some(100_000)).unwrap();
    bench.configure(|config| {
        config["linux"]["namespaces"].as_array_mut().unwrap().push(json!({ "type": "user" }));
        for name in ["uidMappings", "gidMappings"] {
            config["linux"][name] = json!([{ "containerID": 0, "hostID": 100_000, "size": 1000 }]);
        }
        let mounts = config["mounts"].as_array_mut().unwrap();
        mounts.push(json!({ "destination": "/plain", "source": "shown", "options": ["bind"] }));
        mounts.push(json!({ "destination": "/mapped", "source": "shown", "options": ["bind", "idmap"] }));
    });
    let output =
        bench.run("id -u; cat /proc/self/uid_map; stat -c %u /plain/file /mapped/file; echo >/dev/null && echo null");
    assert_eq!(output.split_whitespace().collect::<Vec<_>>(), ["0", "0", "100000", "1000", "65534", "0", "null"]);
}

/// Bundles need no newer kernel features than skep's own containers do.
#[test]
fn oci_bundle_runs_under_emulated_4_18_kernel() {
    let bench = Bench::new();
    bench.script("echo hello; exec sleep 1000");
    bench.set_cgroup_path("old");
    let old = |args: &[&str]| {
        let inner = bench.command(args);
        let mut command = Command::new(env!("CARGO_BIN_EXE_skep-old-kernel"));
        bench.finish(command.arg(inner.get_program()).args(inner.get_args()).current_dir(bench.directory.path()))
    };
    old(&["create", "old"]).ok();
    old(&["start", "old"]).ok();
    assert_eq!(old(&["exec", "old", "id", "-u"]).ok(), "0");
    old(&["delete", "--force", "old"]).ok();
}

#[test]
fn oci_resource_limits_are_set_and_updated() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    bench.configure(|config| {
        config["linux"]["resources"]["memory"] = json!({ "limit": 64 << 20 });
        config["linux"]["resources"]["pids"] = json!({ "limit": 20 });
    });
    bench.create("one");
    let stats = || -> Value { serde_json::from_str(&bench.oci(&["events", "--stats", "one"]).ok()).unwrap() };
    let before = stats();
    assert_eq!((&before["type"], &before["data"]["memory"]["usage"]["limit"]), (&json!("stats"), &json!(64 << 20)));
    bench.oci(&["update", "--memory", &(128 << 20).to_string(), "one"]).ok();
    fs::write(bench.path("resources"), json!({ "pids": { "limit": 30 }, "memory": { "limit": 0 } }).to_string())
        .unwrap();
    bench.oci(&["update", "--resources", "resources", "one"]).ok();
    let after = stats();
    assert_eq!(after["data"]["memory"]["usage"]["limit"], json!(128 << 20));
    assert_eq!(after["data"]["pids"]["limit"], json!(30));
    // Removing the memory limit also removes the memory-plus-swap limit.
    bench.oci(&["update", "--memory", "96m", "--memory-swap", "128m", "one"]).ok();
    bench.oci(&["update", "--memory", "-1", "one"]).ok();
    assert!(stats()["data"]["memory"]["usage"]["limit"].as_u64() > Some(1 << 40));
}

#[test]
fn oci_cgroup_shared_by_two_containers_survives_deleting_one() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    for id in ["one", "two"] {
        bench.set_cgroup_path("same");
        bench.create(id);
        bench.oci(&["start", id]).ok();
        bench.wait_for(id, "running");
        if id == "one" {
            bench.set_cgroup_path("same");
            bench.oci(&["kill", "one", "KILL"]).ok();
            bench.wait_for("one", "stopped");
        }
    }
    bench.oci(&["delete", "one"]).ok();
    bench.wait_for("two", "running");
}

#[test]
fn concurrent_oci_creates_of_same_id_have_exactly_one_winner() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    bench.set_cgroup_path("one");
    let mut racers: Vec<(Child, PathBuf)> =
        (0..8).map(|_| bench.spawn(&mut bench.command(&["create", "one"]))).collect();
    let won = racers.iter_mut().filter_map(|(child, _)| child.wait().unwrap().success().then_some(())).count();
    assert_eq!(won, 1);
    assert_eq!(bench.state("one")["status"], "created");
    let mut racers: Vec<(Child, PathBuf)> =
        (0..8).map(|_| bench.spawn(&mut bench.command(&["start", "one"]))).collect();
    let won = racers.iter_mut().filter_map(|(child, _)| child.wait().unwrap().success().then_some(())).count();
    assert_eq!(won, 1);
    let mut racers: Vec<(Child, PathBuf)> =
        (0..8).map(|_| bench.spawn(&mut bench.command(&["delete", "--force", "one"]))).collect();
    assert!(racers.iter_mut().all(|(child, _)| child.wait().unwrap().success()));
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}

/// `create` is killed while it waits for a hook, on the host or in the container.
#[test]
fn killed_oci_create_is_cleaned_up_by_next_create_or_delete() {
    let bench = Bench::new();
    bench.script("exec sleep 1000");
    let marker = bench.path("there");
    for name in ["createRuntime", "createContainer"] {
        let script = format!("touch {}; exec sleep 1000", marker.display());
        let hook = json!([{ "path": "/bin/sh", "args": ["sh", "-c", script], "timeout": 60 }]);
        for heals in [&["create", "one"][..], &["delete", "--force", "one"]] {
            bench.configure(|config| config["hooks"] = json!({ name: hook }));
            bench.set_cgroup_path("one");
            let (mut child, _) = bench.spawn(&mut bench.command(&["create", "one"]));
            wait_until(TIMEOUT, "the hook to run", || marker.exists().then_some(()).ok_or(String::new()));
            assert_eq!(bench.state("one")["status"], "creating");
            let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id())).unwrap();
            child.kill().unwrap();
            child.wait().unwrap();
            fs::remove_file(&marker).unwrap();
            bench.configure(|config| config["hooks"] = json!({}));
            bench.oci(heals).ok();
            bench.oci(&["delete", "--force", "one"]).ok();
            assert_eq!(bench.leftovers(), Vec::<PathBuf>::new(), "{name}");
            // A hook that ran on the host is now an orphan.
            for pid in children.split_whitespace() {
                kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).ok();
            }
        }
    }
}

#[test]
fn oci_delete_force_aborts_start_blocked_in_hook() {
    let bench = Bench::new();
    let hook = json!([{ "path": "/bin/sleep", "args": ["sleep", "1000"] }]);
    bench.script("exec sleep 1000");
    bench.configure(|config| config["hooks"] = json!({ "startContainer": hook }));
    bench.create("one");
    let (mut start, _) = bench.spawn(&mut bench.command(&["start", "one"]));
    wait_until(TIMEOUT, "the hook to run", || {
        let all = bench.oci(&["ps", "-f", "json", "one"]).ok();
        if all.contains(',') { Ok(()) } else { Err(all) }
    });
    bench.oci(&["delete", "--force", "one"]).ok();
    assert!(!start.wait().unwrap().success());
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
}
