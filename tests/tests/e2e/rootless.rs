//! Containers of an ordinary user: no root, no daemon, and nothing that stays.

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
/// How many ids the machine's owner gives a user for his containers.
const RANGE: u32 = 65_536;
/// A machine that knows the user, and whose tunnels are open to everybody, as they are where udev runs.
const MACHINE: &str = "cp -a /etc \"$1\" && cat \"$1/users\" >>\"$1/etc/passwd\" && \
    cp \"$1/ranges\" \"$1/etc/subuid\" && cp \"$1/ranges\" \"$1/etc/subgid\" && mount --bind \"$1/etc\" /etc && \
    mkdir -p /dev/net && mount -t tmpfs -o mode=755 none /dev/net && mknod -m 666 /dev/net/tun c 10 200 && \
    touch \"$1/ready\" && exec sleep 100000";

/// Somebody who is not root.
struct User {
    id: u32,
    directory: PathBuf,
    /// Holds the mounts of the machine that knows him.
    machine: Child,
    registries: PathBuf,
    /// Where his commands are, if not where the test is.
    cgroup: Option<PathBuf>,
}

impl User {
    /// On the first node of a lab. Each test has another `number`, and each lab other ids.
    fn on(lab: &Lab, number: u32) -> Self {
        let node = lab.node(1);
        let id = 5000 + 10 * u32::from(node.address.octets()[2]) + number;
        let directory = lab.directory().join(format!("user{id}"));
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("users"), format!("me{id}:x:{id}:{id}::{}:/bin/sh\n", directory.display())).unwrap();
        fs::write(directory.join("ranges"), format!("me{id}:{}:{RANGE}\n", id * RANGE)).unwrap();
        for own in ["home", "run"] {
            fs::create_dir(directory.join(own)).unwrap();
            chown(directory.join(own), Some(id), Some(id)).unwrap();
        }
        // Others' directories may be closed to him.
        program::copy(&skep_tests::skep::binary().unwrap(), &directory.join("skep")).unwrap();
        let mut machine = node.namespace.command();
        machine.args(["unshare", "--mount", "--propagation", "slave", "sh", "-c", MACHINE, "sh"]).arg(&directory);
        let machine = machine.stdin(Stdio::null()).spawn().unwrap();
        let ready = directory.join("ready");
        wait_until(Duration::from_secs(20), "the user's machine", || ready.exists().then_some(()).ok_or(String::new()));
        Self { id, directory, machine, registries: node.registries.clone(), cgroup: None }
    }

    fn command(&self, path: &str, arguments: &[&str]) -> Command {
        let enter = "[ -z \"$0\" ] || echo $$ >\"$0/cgroup.procs\"; exec \"$@\"";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", enter]).arg(self.cgroup.as_deref().unwrap_or(Path::new("")));
        command.args(["/usr/bin/nsenter", "--mount", "--net", "--uts", "--target", &self.machine.id().to_string()]);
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

    /// All that runs for him, and how it was called.
    fn processes(&self) -> Vec<(i32, String)> {
        let is_his = |id: u32| id == self.id || id / RANGE == self.id;
        let owner = |pid: &i32| fs::metadata(format!("/proc/{pid}")).map(|process| process.uid());
        let his = pids().into_iter().filter(|pid| owner(pid).is_ok_and(is_his));
        let called = his.map(|pid| (pid, fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()));
        // Of one that has ended there may be remains, without words.
        called.filter(|(_, words)| !words.is_empty()).collect()
    }

    /// The one that was called with this word.
    fn process_of(&self, word: &str) -> Pid {
        let all = self.processes();
        let (pid, _) = all.iter().find(|(_, words)| words.split('\0').any(|one| one == word)).unwrap();
        Pid::from_raw(*pid)
    }

    /// The namespaces of his containers are there as long as anybody is in them.
    fn wait_for_nobody(&self) {
        wait_until(Duration::from_secs(20), "all processes of the user to end", || {
            let left = self.processes();
            left.is_empty().then_some(()).ok_or(format!("{left:?}"))
        });
    }

    /// Removes all containers; then nothing of his may run.
    fn leave(self) {
        let all = self.skep(&["ps", "-aq"]).ok();
        let all: Vec<&str> = all.lines().collect();
        if !all.is_empty() {
            self.skep(&[&["rm", "-f"], all.as_slice()].concat()).ok();
        }
        self.wait_for_nobody();
    }
}

impl Drop for User {
    fn drop(&mut self) {
        self.machine.kill().ok();
        self.machine.wait().ok();
    }
}

#[test]
fn a_user_has_containers_without_root_and_nothing_stays() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 1);
    assert_eq!(me.skep(&["run", "--rm", "busybox", "id", "-u"]).ok(), "0");
    assert_eq!(me.skep(&["run", "--rm", "--user", "1000:1000", "busybox", "id", "-u"]).ok(), "1000");

    me.skep(&["network", "create", "inner"]).ok();
    let serve = "echo hello >/tmp/index.html; echo started; exec httpd -f -p 80 -h /tmp";
    let web =
        ["run", "-d", "--name", "web", "--net", "inner", "-p", "127.0.0.1:15001:80", "busybox", "sh", "-c", serve];
    me.skep(&web).ok();
    let port = SocketAddr::from((Ipv4Addr::LOCALHOST, 15001));
    let wait_for_answer = || {
        wait_until(Duration::from_secs(20), "an answer on the published port", || {
            let answer = lab.node(1).get(port, "/").map_err(|error| format!("{error:#}"))?.text();
            answer.contains("hello").then_some(()).ok_or(answer)
        });
    };
    wait_for_answer();
    // Who listens there is followed by another.
    let listener = me.process_of("__ports");
    kill(listener, Signal::SIGKILL).unwrap();
    wait_for_answer();
    assert_ne!(me.process_of("__ports"), listener);
    let ask = ["run", "--rm", "--net", "inner", "busybox", "wget", "-q", "-O", "-", "http://web/"];
    assert_eq!(me.skep(&ask).ok(), "hello");
    // What leaves the machine goes by way of pasta.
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
fn a_user_sees_the_hosts_cgroups_where_they_are_mounted_in_every_life() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 7);
    let look = "ls /groups | xargs; false";
    let words = ["run", "-d", "--name", "watcher", "--network", "none", "--restart", "on-failure:1"];
    me.skep(&[&words[..], &["-v", "/sys/fs/cgroup:/groups", "busybox", "sh", "-c", look]].concat()).ok();
    let seen = wait_until(Duration::from_secs(60), "both lives to have looked", || {
        let seen = me.skep(&["logs", "watcher"]).stdout;
        (seen.lines().count() == 2).then(|| seen.clone()).ok_or(seen)
    });
    let lives: Vec<&str> = seen.lines().collect();
    assert!(!lives[0].is_empty() && lives[0] == lives[1], "{seen}");
    me.leave();
}

#[test]
fn a_second_data_root_is_refused_with_a_remedy_that_needs_no_root() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 9);
    let [root, run_root] = ["home/other", "run/other"].map(|path| me.directory.join(path).display().to_string());
    me.skep(&["ps"]).ok();
    let refused = me.skep(&["--root", &root, "ps"]);
    assert!(refused.stderr.contains("another --run-root") && !refused.stderr.contains("system halt"), "{refused}");
    me.skep(&["--root", &root, "--run-root", &run_root, "ps"]).ok();
    me.leave();
}

#[test]
fn an_image_is_built_on_for_a_user() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 2);
    // A directory that is made anew hides what an image has in it, and goes into another image so.
    let change = "rm -r /var && mkdir /var && echo new >/var/only && chown 7:8 /var/only";
    me.skep(&["run", "--name", "changed", "busybox", "sh", "-c", change]).ok();
    me.skep(&["commit", "changed", "another"]).ok();
    let look = ["run", "--rm", "--net", "none", "another", "sh", "-c", "ls /var; stat -c %u:%g /var/only"];
    assert_eq!(me.skep(&look).ok(), "only\n7:8");
    me.leave();
}

#[test]
fn containers_go_on_when_the_keeper_of_their_namespaces_is_killed() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 3);
    me.skep(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]).ok();
    kill(me.process_of("__keeper"), Signal::SIGKILL).unwrap();
    assert_eq!(me.skep(&["exec", "box", "echo", "there"]).ok(), "there");
    assert_eq!(me.skep(&["run", "--rm", "busybox", "echo", "another"]).ok(), "another");
    me.leave();
}

#[test]
fn a_program_ends_that_has_neither_shim_nor_keeper() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 6);
    let run = ["run", "-d", "--name", "box", "--net", "none", "--restart", "always", "--user", "1000"];
    me.skep(&[run.as_slice(), &["busybox", "sleep", "1000"]].concat()).ok();
    let program = me.skep(&["inspect", "--format", "{{.State.Pid}}", "box"]).ok();
    kill(me.process_of("__shim"), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(20), "the end of the keeper", || {
        let left = me.processes();
        let is_there = left.iter().any(|(_, words)| words.contains("__keeper"));
        (!is_there).then_some(()).ok_or(format!("{left:?}"))
    });
    assert_eq!(me.skep(&["ps", "--format", "{{.Names}}"]).ok(), "box");
    assert!(
        me.processes().iter().all(|(pid, _)| pid.to_string() != program),
        "it runs beside the one that was started"
    );
    me.leave();
}

#[test]
fn a_user_is_told_what_is_missing() {
    let lab = Lab::shared(1);
    let me = User::on(&lab, 4);
    let without = |programs: &[&str], arguments: &[&str]| {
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

    let finished = without(&["newuidmap", "newgidmap"], &["run", "--rm", "busybox", "true"]);
    finished.fails_saying(125, &["pasta", "slirp4netns", "--network host"]);
    let alone = ["run", "--rm", "--net", "none", "busybox", "id", "-u"];
    assert_eq!(without(&["newuidmap", "newgidmap"], &alone).ok(), "0");

    // The ids are those of the namespaces.
    me.wait_for_nobody();
    let finished = without(&[], &alone);
    assert!(finished.stderr.contains("your own id only") && finished.stderr.contains("uidmap"), "{finished}");
    assert_eq!(finished.ok(), "0");
    me.leave();
}

/// Cgroups can be a user's in version 2 alone; the machine of `make test-vm` has it.
#[test]
fn limits_are_kept_where_cgroups_are_the_users_and_refused_elsewhere() {
    let lab = Lab::shared(1);
    let mut me = User::on(&lab, 5);
    let limited = ["run", "--rm", "--net", "none", "--memory", "64m", "busybox", "cat", "/sys/fs/cgroup/memory.max"];
    me.skep(&limited).fails_saying(125, &["a memory limit", "systemctl --user"]);

    let mounted = hierarchies();
    let [root] = mounted.as_slice() else { return me.leave() };
    // As systemd hands one to a user.
    let of_lab = lab.node(1).cgroup_parent.trim_start_matches('/').split('/').next().unwrap();
    let own = root.join(of_lab).join("user");
    fs::create_dir_all(own.join("scope")).unwrap();
    for cgroup in [root, &root.join(of_lab)] {
        fs::write(cgroup.join("cgroup.subtree_control"), "+memory +pids").unwrap();
    }
    for path in ["", "cgroup.procs", "cgroup.subtree_control", "scope", "scope/cgroup.procs"] {
        chown(own.join(path), Some(me.id), Some(me.id)).unwrap();
    }
    me.cgroup = Some(own.join("scope"));
    assert_eq!(me.skep(&limited).ok(), (64 << 20).to_string());
    me.skep(&["run", "-d", "--name", "box", "--net", "none", "--memory", "64m", "busybox", "sleep", "1000"]).ok();
    me.skep(&["exec", "box", "true"]).ok();
    // From elsewhere, the kernel lets nobody into that cgroup, unless the user's systemd does.
    me.cgroup = None;
    me.skep(&["exec", "box", "true"]).fails_saying(1, &["a container with resource limits", "systemctl --user"]);
    let runtime_directory = PathBuf::from(format!("/run/user/{}", me.id));
    serve_scopes(&runtime_directory.join("systemd"), me.id, own);
    me.skep(&["exec", "box", "true"]).ok();
    me.skep(&["pause", "box"]).ok();
    assert_eq!(me.skep(&["ps", "--filter", "status=paused", "--format", "{{.Names}}"]).ok(), "box");
    me.skep(&["unpause", "box"]).ok();
    assert!(me.skep(&["stats", "--no-stream", "box"]).ok().contains("/ 64MiB"));
    assert_eq!(me.skep(&limited).ok(), (64 << 20).to_string());
    me.leave();
    fs::remove_dir_all(runtime_directory).unwrap();
}

/// Stands in for a user's systemd until the tests end: makes its scopes below his `own` cgroup.
fn serve_scopes(directory: &Path, user: u32, own: PathBuf) {
    fs::create_dir_all(directory).unwrap();
    let listener = UnixListener::bind(directory.join("private")).unwrap();
    chown(directory.join("private"), Some(user), Some(user)).unwrap();
    std::thread::spawn(move || {
        let hear = |call: &[u8]| -> io::Result<()> {
            let text = String::from_utf8_lossy(call);
            if text.contains("StartTransientUnit") {
                let name = text.split('\0').find(|word| word.ends_with(".scope")).unwrap();
                fs::create_dir(own.join(name))?;
                chown(own.join(name).join("cgroup.procs"), Some(user), Some(user))?;
                fs::write(own.join(name).join("cgroup.procs"), process_of(call).to_string())?;
            }
            Ok(())
        };
        for client in listener.incoming() {
            serve(client.unwrap(), user, hear).unwrap();
        }
    });
}
