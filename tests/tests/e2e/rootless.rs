//! Rootless containers: no root, no daemon, and no leftover processes.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::sweep::{hierarchies, pids};
use skep_tests::{Finished, Lab, program, wait_until};

use crate::scopes::{process_of, serve};

/// Where Debian has newuidmap, newgidmap and pasta.
const PROGRAMS: &str = "/usr/bin:/bin";
/// The number of subordinate IDs per user.
const RANGE: u32 = 65_536;
/// Sets up a host on which the user exists and the TUN device is open to all users, as it is with udev.
const MACHINE: &str = "cp -a /etc \"$1\" && cat \"$1/users\" >>\"$1/etc/passwd\" && \
    cp \"$1/ranges\" \"$1/etc/subuid\" && cp \"$1/ranges\" \"$1/etc/subgid\" && mount --bind \"$1/etc\" /etc && \
    mkdir -p /dev/net && mount -t tmpfs -o mode=755 none /dev/net && mknod -m 666 /dev/net/tun c 10 200 && \
    touch \"$1/ready\" && exec sleep 100000";

/// An unprivileged user.
struct User {
    id: u32,
    directory: PathBuf,
    /// The process that holds the mount namespace in which the user exists.
    mount_holder: Child,
    registries: PathBuf,
    /// The cgroup for the user's commands, if not the test's.
    cgroup: Option<PathBuf>,
}

impl User {
    /// Creates a user on the lab's first node. Each test passes a different `number`, and each lab has different IDs.
    fn on(lab: &Lab, number: u32) -> Self {
        let node = lab.node(1);
        let id = 5000 + 10 * u32::from(node.address.octets()[2]) + number;
        let directory = lab.directory().join(format!("user{id}"));
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("users"), format!("me{id}:x:{id}:{id}::{}:/bin/sh\n", directory.display())).unwrap();
        fs::write(directory.join("ranges"), format!("me{id}:{}:{RANGE}\n", id * RANGE)).unwrap();
        for subdirectory in ["home", "run"] {
            fs::create_dir(directory.join(subdirectory)).unwrap();
            chown(directory.join(subdirectory), Some(id), Some(id)).unwrap();
        }
        // Copy the binary: the user may have no access to its directory.
        fs::copy(skep_tests::skep::binary().unwrap(), directory.join("skep")).unwrap();
        let mut mount_holder = node.namespace.command();
        mount_holder.args(["unshare", "--mount", "--propagation", "slave", "sh", "-c", MACHINE, "sh"]).arg(&directory);
        let mount_holder = mount_holder.stdin(Stdio::null()).spawn().unwrap();
        let ready = directory.join("ready");
        wait_until(Duration::from_secs(20), "the user's machine", || ready.exists().then_some(()).ok_or(String::new()));
        Self { id, directory, mount_holder, registries: node.registries.clone(), cgroup: None }
    }

    fn command(&self, path: &str, arguments: &[&str]) -> Command {
        let enter = "[ -z \"$0\" ] || echo $$ >\"$0/cgroup.procs\"; exec \"$@\"";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", enter]).arg(self.cgroup.as_deref().unwrap_or(Path::new("")));
        command.args([
            "/usr/bin/nsenter",
            "--mount",
            "--net",
            "--uts",
            "--target",
            &self.mount_holder.id().to_string(),
        ]);
        let id = self.id.to_string();
        command.args(["/usr/bin/setpriv", "--reuid", &id, "--regid", &id, "--clear-groups"]);
        command.arg(self.directory.join("skep")).args(arguments).env_clear().env("PATH", path);
        command.env("HOME", self.directory.join("home")).env("XDG_RUNTIME_DIR", self.directory.join("run"));
        command.env("CONTAINERS_REGISTRIES_CONF", &self.registries);
        command
    }

    fn skep(&self, arguments: &[&str]) -> Finished {
        program::run(&mut self.command(PROGRAMS, arguments)).unwrap()
    }

    /// All of the user's processes, with their command lines.
    fn processes(&self) -> Vec<(i32, String)> {
        let is_users_id = |id: u32| id == self.id || id / RANGE == self.id;
        let owner = |pid: &i32| fs::metadata(format!("/proc/{pid}")).map(|process| process.uid());
        let user_pids = pids().into_iter().filter(|pid| owner(pid).is_ok_and(is_users_id));
        let called = user_pids.map(|pid| (pid, fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()));
        // A zombie has an empty command line.
        called.filter(|(_, cmdline)| !cmdline.is_empty()).collect()
    }

    /// The user's process that has this argument.
    fn process_of(&self, argument: &str) -> Pid {
        let all = self.processes();
        let (pid, _) = all.iter().find(|(_, cmdline)| cmdline.split('\0').any(|one| one == argument)).unwrap();
        Pid::from_raw(*pid)
    }

    /// Waits for all of the user's processes to exit: the rootless namespaces exist as long as any process is in them.
    fn wait_for_processes_to_exit(&self) {
        wait_until(Duration::from_secs(20), "all processes of the user to end", || {
            let remaining = self.processes();
            remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
        });
    }

    /// Removes all containers, after which none of the user's processes may remain.
    fn leave(self) {
        let all = self.skep(&["ps", "-aq"]).ok();
        let all: Vec<&str> = all.lines().collect();
        if !all.is_empty() {
            self.skep(&[&["rm", "-f"], all.as_slice()].concat()).ok();
        }
        self.wait_for_processes_to_exit();
    }
}

impl Drop for User {
    fn drop(&mut self) {
        self.mount_holder.kill().ok();
        self.mount_holder.wait().ok();
    }
}

#[test]
fn rootless_build_keeps_owners_and_deletions() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 9);
    let context = me.directory.join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), crate::userns::DOCKERFILE).unwrap();
    for is_cached in [false, true] {
        let build = me.skep(&["build", "-t", "made", context.to_str().unwrap()]);
        assert!(build.code == 0 && build.stderr.contains("CACHED") == is_cached, "{build}");
        assert_eq!(
            me.skep(&["run", "--rm", "made", "sh", "-c", "stat -c '%n %u:%g' /out/* /usr/*"]).ok(),
            crate::userns::BUILT
        );
    }
    me.skep(&["builder", "prune", "-af"]).ok();
    me.leave();
}

#[test]
fn rootless_containers_run_with_networking_and_leave_no_processes() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 1);
    assert_eq!(me.skep(&["run", "--rm", "busybox", "id", "-u"]).ok(), "0");
    assert_eq!(me.skep(&["run", "--rm", "--user", "1000:1000", "busybox", "id", "-u"]).ok(), "1000");

    me.skep(&["network", "create", "inner"]).ok();
    let serve = "echo hello >/tmp/index.html; echo started; exec httpd -f -p 80 -h /tmp";
    let web =
        ["run", "-d", "--name", "web", "--net", "inner", "-p", "127.0.0.1:15001:80", "busybox", "sh", "-c", serve];
    me.skep(&web).ok();
    let port = SocketAddr::from((Ipv4Addr::LOCALHOST, 15001));
    let wait_for_response = || {
        wait_until(Duration::from_secs(20), "an answer on the published port", || {
            let body = lab.node(1).get(port, "/").map_err(|error| format!("{error:#}"))?.text();
            body.contains("hello").then_some(()).ok_or(body)
        });
    };
    wait_for_response();
    // A killed port proxy is restarted.
    let listener = me.process_of("__ports");
    kill(listener, Signal::SIGKILL).unwrap();
    wait_for_response();
    assert_ne!(me.process_of("__ports"), listener);
    let fetch_args = ["run", "--rm", "--net", "inner", "busybox", "wget", "-q", "-O", "-", "http://web/"];
    assert_eq!(me.skep(&fetch_args).ok(), "hello");
    // Outbound traffic goes through pasta.
    let registry = format!("http://{}:5000/v2/", lab.gateway());
    me.skep(&["exec", "web", "wget", "-q", "-O", "-", &registry]).ok();

    assert_eq!(me.skep(&["logs", "web"]).ok(), "started");
    let file = me.directory.join("home/page");
    me.skep(&["cp", "web:/tmp/index.html", &file.display().to_string()]).ok();
    assert_eq!(fs::metadata(&file).unwrap().uid(), me.id, "root among his containers is himself");
    me.skep(&["stop", "-t", "1", "web"]).ok();
    me.skep(&["start", "web"]).ok();
    assert_eq!(me.skep(&["ps", "--format", "{{.Names}}"]).ok(), "web");
    me.leave();
}

#[test]
fn rootless_bind_mounted_host_cgroups_stay_visible_after_restart() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 7);
    let script = "ls /groups | xargs; false";
    let args = ["run", "-d", "--name", "watcher", "--network", "none", "--restart", "on-failure:1"];
    me.skep(&[&args[..], &["-v", "/sys/fs/cgroup:/groups", "busybox", "sh", "-c", script]].concat()).ok();
    let logs = wait_until(Duration::from_secs(60), "both lives to have looked", || {
        let logs = me.skep(&["logs", "watcher"]).stdout;
        (logs.lines().count() == 2).then(|| logs.clone()).ok_or(logs)
    });
    let runs: Vec<&str> = logs.lines().collect();
    assert!(!runs[0].is_empty() && runs[0] == runs[1], "{logs}");
    me.leave();
}

#[test]
fn rootless_error_for_a_second_data_root_suggests_another_run_root() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 9);
    let [root, run_root] = ["home/other", "run/other"].map(|path| me.directory.join(path).display().to_string());
    me.skep(&["ps"]).ok();
    let refused = me.skep(&["--root", &root, "ps"]);
    assert!(refused.stderr.contains("another --run-root") && !refused.stderr.contains("system halt"), "{refused}");
    me.skep(&["--root", &root, "--run-root", &run_root, "ps"]).ok();
    me.leave();
}

#[test]
fn rootless_commit_preserves_opaque_directories_and_owners() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 2);
    // A recreated directory hides the image's contents, and stays opaque in the committed image.
    let change = "rm -r /var && mkdir /var && echo new >/var/only && chown 7:8 /var/only";
    me.skep(&["run", "--name", "changed", "busybox", "sh", "-c", change]).ok();
    me.skep(&["commit", "changed", "another"]).ok();
    let check_args = ["run", "--rm", "--net", "none", "another", "sh", "-c", "ls /var; stat -c %u:%g /var/only"];
    assert_eq!(me.skep(&check_args).ok(), "only\n7:8");
    me.leave();
}

#[test]
fn rootless_exec_and_run_work_after_process_holding_namespaces_is_killed() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 3);
    me.skep(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]).ok();
    kill(me.process_of("__keeper"), Signal::SIGKILL).unwrap();
    assert_eq!(me.skep(&["exec", "box", "echo", "there"]).ok(), "there");
    assert_eq!(me.skep(&["run", "--rm", "busybox", "echo", "another"]).ok(), "another");
    me.leave();
}

#[test]
fn rootless_restart_after_shim_crash_kills_the_orphaned_container_process() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 6);
    let run = ["run", "-d", "--name", "box", "--net", "none", "--restart", "always", "--user", "1000"];
    me.skep(&[run.as_slice(), &["busybox", "sleep", "1000"]].concat()).ok();
    let program = me.skep(&["inspect", "--format", "{{.State.Pid}}", "box"]).ok();
    kill(me.process_of("__shim"), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(20), "the end of the keeper", || {
        let remaining = me.processes();
        let has_keeper = remaining.iter().any(|(_, cmdline)| cmdline.contains("__keeper"));
        (!has_keeper).then_some(()).ok_or(format!("{remaining:?}"))
    });
    assert_eq!(me.skep(&["ps", "--format", "{{.Names}}"]).ok(), "box");
    assert!(
        me.processes().iter().all(|(pid, _)| pid.to_string() != program),
        "it runs beside the one that was started"
    );
    me.leave();
}

#[test]
fn rootless_mode_reports_missing_helper_programs() {
    let lab = Lab::new(1).unwrap();
    let me = User::on(&lab, 4);
    let run_with_only = |programs: &[&str], arguments: &[&str]| {
        let tools = me.directory.join(format!("tools{}", programs.len()));
        fs::create_dir_all(&tools).unwrap();
        for name in programs {
            symlink(format!("/usr/bin/{name}"), tools.join(name)).ok();
        }
        program::run(&mut me.command(&tools.display().to_string(), arguments)).unwrap()
    };
    me.skep(&["swarm", "init"]).fails_saying(1, &["swarm commands require root"]);
    me.skep(&["run", "--rm", "-p", "80:80", "busybox", "true"]).fails_saying(125, &["port 80", "1024"]);
    me.skep(&["network", "create", "-d", "macvlan", "-o", "parent=eth0", "lan"])
        .fails_saying(1, &["cannot use the host's interfaces"]);

    let finished = run_with_only(&["newuidmap", "newgidmap"], &["run", "--rm", "busybox", "true"]);
    finished.fails_saying(125, &["pasta", "slirp4netns", "--network host"]);
    let no_network_args = ["run", "--rm", "--net", "none", "busybox", "id", "-u"];
    assert_eq!(run_with_only(&["newuidmap", "newgidmap"], &no_network_args).ok(), "0");

    // ID maps are fixed when the namespaces are created, so wait for the old ones to go away.
    me.wait_for_processes_to_exit();
    let finished = run_with_only(&[], &no_network_args);
    assert!(finished.stderr.contains("your own id only") && finished.stderr.contains("uidmap"), "{finished}");
    assert_eq!(finished.ok(), "0");
    me.leave();
}

/// Only cgroup v2 can be delegated to a user; the VM of `make test-vm` has it.
#[test]
fn rootless_limits_apply_with_delegated_cgroup_and_fail_without() {
    let lab = Lab::new(1).unwrap();
    let mut me = User::on(&lab, 5);
    let limited = ["run", "--rm", "--net", "none", "--memory", "64m", "busybox", "cat", "/sys/fs/cgroup/memory.max"];
    me.skep(&limited).fails_saying(125, &["a memory limit", "systemctl --user"]);

    let mounted = hierarchies();
    let [root] = mounted.as_slice() else { return me.leave() };
    // Delegate a cgroup to the user, as systemd does.
    let of_lab = lab.node(1).cgroup_parent.trim_start_matches('/').split('/').next().unwrap();
    let delegated = root.join(of_lab).join("user");
    fs::create_dir_all(delegated.join("scope")).unwrap();
    for cgroup in [root, &root.join(of_lab)] {
        fs::write(cgroup.join("cgroup.subtree_control"), "+memory +pids").unwrap();
    }
    for path in ["", "cgroup.procs", "cgroup.subtree_control", "scope", "scope/cgroup.procs"] {
        chown(delegated.join(path), Some(me.id), Some(me.id)).unwrap();
    }
    me.cgroup = Some(delegated.join("scope"));
    assert_eq!(me.skep(&limited).ok(), (64 << 20).to_string());
    me.skep(&["run", "-d", "--name", "box", "--net", "none", "--memory", "64m", "busybox", "sleep", "1000"]).ok();
    me.skep(&["exec", "box", "true"]).ok();
    // The kernel lets no process enter that cgroup from outside, unless the user's systemd moves it.
    me.cgroup = None;
    me.skep(&["exec", "box", "true"]).fails_saying(1, &["a container with resource limits", "systemctl --user"]);
    let runtime_directory = PathBuf::from(format!("/run/user/{}", me.id));
    serve_scopes(&runtime_directory.join("systemd"), me.id, delegated);
    me.skep(&["exec", "box", "true"]).ok();
    me.skep(&["pause", "box"]).ok();
    assert_eq!(me.skep(&["ps", "--filter", "status=paused", "--format", "{{.Names}}"]).ok(), "box");
    me.skep(&["unpause", "box"]).ok();
    assert!(me.skep(&["stats", "--no-stream", "box"]).ok().contains("/ 64MiB"));
    assert_eq!(me.skep(&limited).ok(), (64 << 20).to_string());
    me.leave();
    fs::remove_dir_all(runtime_directory).unwrap();
}

/// Mocks a user's systemd until the tests end: creates scopes under the `delegated` cgroup.
fn serve_scopes(directory: &Path, user: u32, delegated: PathBuf) {
    fs::create_dir_all(directory).unwrap();
    let listener = UnixListener::bind(directory.join("private")).unwrap();
    chown(directory.join("private"), Some(user), Some(user)).unwrap();
    std::thread::spawn(move || {
        let on_call = |call: &[u8]| -> io::Result<()> {
            let text = String::from_utf8_lossy(call);
            if text.contains("StartTransientUnit") {
                let name = text.split('\0').find(|field| field.ends_with(".scope")).unwrap();
                fs::create_dir(delegated.join(name))?;
                chown(delegated.join(name).join("cgroup.procs"), Some(user), Some(user))?;
                fs::write(delegated.join(name).join("cgroup.procs"), process_of(call).to_string())?;
            }
            Ok(())
        };
        for client in listener.incoming() {
            serve(client.unwrap(), user, on_call).unwrap();
        }
    });
}
