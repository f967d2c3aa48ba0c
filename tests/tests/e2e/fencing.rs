//! `--single` tasks stop, and frozen containers are thawed, when a disk hangs or skep's processes are killed or stopped.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::program::{Running, tool};
use skep_tests::{Lab, Node, swarm, volumes, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// Changes its user as a database does, ignores SIGTERM, prints, and counts its successful DNS queries.
const PROGRAM: &str = r#"echo 'db:x:70:70::/:/bin/sh' >>/etc/passwd
exec su db -c 'while :; do echo line; nslookup "$SERVICE" 2>&1 | grep -q ^Name: && echo >>/dev/shm/lookups; sleep 0.5; done'"#;

/// A file system of the lab on which every write blocks, until this is dropped.
struct HungDisk<'a>(&'a Path);

impl<'a> HungDisk<'a> {
    fn new(mount: &'a Path) -> Self {
        tool(&["mountpoint", &mount.to_string_lossy()]).unwrap();
        tool(&["fsfreeze", "--freeze", &mount.to_string_lossy()]).unwrap();
        Self(mount)
    }
}

impl Drop for HungDisk<'_> {
    fn drop(&mut self) {
        tool(&["fsfreeze", "--unfreeze", &self.0.to_string_lossy()]).ok();
    }
}

/// A container, observed through the kernel: a command would repair it, or wait for the disk.
struct Container {
    name: String,
    id: String,
    pid: i32,
}

impl Container {
    fn find(node: &Node, name: &str) -> Self {
        let found = node.skep(&["inspect", "--format", "{{.Id}} {{.State.Pid}}", name]).ok();
        let (id, pid) = found.split_once(' ').unwrap();
        Self { name: name.to_owned(), id: id.to_owned(), pid: pid.parse().unwrap() }
    }

    /// Signals the container's shim, its fence or both, as selected by `name_prefix`.
    fn signal_helpers(&self, name_prefix: &str, signal: Signal) {
        let pids =
            fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_helper = |pid: &i32| {
            proc_file(*pid, "comm").starts_with(name_prefix) && proc_file(*pid, "cmdline").contains(&self.id)
        };
        let helpers: Vec<_> = pids.filter(is_helper).map(Pid::from_raw).collect();
        assert!(!helpers.is_empty());
        // None of them gets the chance to react to the death of another.
        for signal in [Signal::SIGSTOP, signal] {
            helpers.iter().for_each(|pid| _ = kill(*pid, signal));
        }
    }

    fn is_alive(&self) -> bool {
        !proc_file(self.pid, "cmdline").is_empty()
    }

    fn wait_dead(&self) {
        wait_for(&format!("{} to die", self.name), || !self.is_alive());
    }

    fn wait_lookups(&self, more: usize) {
        let count = || proc_file(self.pid, "root/dev/shm/lookups").len();
        let before = count();
        wait_for("DNS answers", || count() >= before + more);
    }

    fn is_frozen(&self, node: &Node) -> bool {
        let read =
            |base, file| fs::read_to_string(format!("/sys/fs/cgroup/{base}/{}/{}/{file}", node.cgroup_parent, self.id));
        let state = read("freezer", "freezer.state").or_else(|_| read("", "cgroup.freeze")).unwrap();
        matches!(state.trim(), "FROZEN" | "1")
    }
}

fn proc_file(pid: i32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

#[track_caller]
fn wait_for(description: &str, condition: impl Fn() -> bool) {
    wait_until(LIMIT, description, || condition().then_some(()).ok_or(String::new()));
}

fn form_swarm(lab: &Lab) {
    swarm::form(lab, 1);
    lab.node(1).skep(&["network", "create", "-d", "overlay", "app"]).ok();
}

/// Runs [`PROGRAM`] as a service on the last node.
fn start_task(lab: &Lab, service: &str, flags: &[&str]) -> Container {
    let (manager, node) = (lab.node(1), lab.nodes.last().unwrap());
    let (constraint, variable) = (format!("--constraint=node.hostname=={}", node.name), format!("SERVICE={service}"));
    let create = ["service", "create", "-d", "--name", service, "--network=app", "--stop-grace-period=1s"];
    manager.skep(&[&create, flags, &[&constraint, "-e", &variable, "busybox", "sh", "-c", PROGRAM]].concat()).ok();
    swarm::wait_running(manager, service, 1);
    let container = Container::find(node, &swarm::container_of(node, service));
    container.wait_lookups(1);
    container
}

#[test]
fn singleton_task_stops_without_its_agent_even_if_its_shim_is_killed_or_stopped() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    form_swarm(&lab);
    let [updated, ordinary] = ["updated", "ordinary"].map(|name| start_task(&lab, name, &[]));
    node.skep(&["service", "update", "-d", "--single", "updated"]).ok();
    let [killed, all_killed, stopped, paused, signalled] =
        ["killed", "all-killed", "stopped", "paused", "signalled"].map(|name| start_task(&lab, name, &["--single"]));
    assert!(proc_file(killed.pid, "status").contains("Uid:\t70"));
    assert!(updated.is_alive());
    node.skep(&["pause", &paused.id]).ok();
    node.skep(&["kill", "--signal=TERM", &signalled.id]).ok();
    node.kill_agent();

    for container in [&killed, &updated, &ordinary] {
        container.signal_helpers("skep-shim", Signal::SIGKILL);
    }
    all_killed.signal_helpers("skep-", Signal::SIGKILL);
    for container in [&stopped, &paused] {
        container.signal_helpers("skep-", Signal::SIGSTOP);
    }
    for container in [&killed, &all_killed, &updated, &stopped, &paused, &signalled] {
        container.wait_dead();
    }
    assert!(ordinary.is_alive());
    assert_eq!(node.skep(&["wait", &stopped.id]).ok(), "137");
}

#[test]
fn single_task_is_pid_1_and_keeps_its_terminal_signals_and_exit_code() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let script = "trap 'exit 7' USR1; echo pid $$ >/dev/tty; touch /up; while :; do sleep 0.1; done";
    let create = ["service", "create", "-d", "--name=db", "--single", "--tty", "--restart-condition=none"];
    let check = ["--health-cmd=test -e /up", "--health-interval=200ms", "--health-retries=100"];
    node.skep(&[&create[..], &check, &["busybox", "sh", "-c", script]].concat()).ok();
    swarm::wait_running(node, "db", 1);
    let container = swarm::container_of(node, "db");
    // A health check is a process of skep's until it calls exec.
    wait_until(LIMIT, "a container without a process of skep's", || {
        let processes = node.skep(&["exec", &container, "ps"]).ok();
        if processes.contains("skep") { Err(processes) } else { Ok(()) }
    });
    node.skep(&["kill", "--signal=USR1", &container]).ok();
    assert_eq!(node.skep(&["wait", &container]).ok(), "7");
    assert_eq!(node.skep(&["logs", &container]).ok(), "pid 1");
}

#[test]
fn singleton_task_on_a_hung_disk_stops_only_when_its_node_is_partitioned() {
    let lab = Lab::new(2).unwrap();
    let node = lab.node(2);
    volumes::format_root(node, "ext4").unwrap();
    form_swarm(&lab);
    let single = start_task(&lab, "single", &["--single", "--health-cmd=true", "--health-interval=1s"]);
    let ordinary = start_task(&lab, "ordinary", &[]);
    let disk = HungDisk::new(&node.root);
    // For longer than a lease.
    single.wait_lookups(40);
    node.partition().unwrap();
    single.wait_dead();
    ordinary.wait_lookups(2);
    drop(disk);
    assert_eq!(node.skep(&["wait", &single.id]).ok(), "137");
    assert!(node.skep(&["logs", &single.id]).ok().lines().count() >= 40);
}

/// A container with a volume, on a file system that can be made to hang.
struct BackupLab {
    lab: Lab,
    container: Container,
    repository: PathBuf,
}

impl BackupLab {
    fn new() -> Self {
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        volumes::format_root(node, "ext4").unwrap();
        node.skep(&["run", "-d", "--name=db", "--network=none", "-v", "data:/data", "busybox", "sleep", "1000"]).ok();
        volumes::write_random(&volumes::path(node, "data").join("large"), 128).unwrap();
        fs::write(node.home.join("password"), "secret").unwrap();
        Self { container: Container::find(node, "db"), repository: node.home.join("repository"), lab }
    }

    /// Runs a backup in short steps, and leaves it stopped while it has the container frozen.
    fn suspend_backup(&self) -> (Running, Pid) {
        let node = self.lab.node(1);
        let [url, password] = [&self.repository, &node.home.join("password")].map(|path| path.display().to_string());
        let mut backup =
            node.spawn(&["volume", "backup", "data", "--url", &url, "--password-file", &password]).unwrap();
        let (pid, started) = (Pid::from_raw(backup.pid().cast_signed()), Instant::now());
        let file = File::options().write(true).open(volumes::path(node, "data").join("large")).unwrap();
        while !self.container.is_frozen(node) {
            assert!(backup.is_running() && started.elapsed() < skep_tests::slow(2 * LIMIT), "the freeze was missed");
            file.write_all_at(b"changed", 0).unwrap();
            for signal in [Signal::SIGCONT, Signal::SIGSTOP] {
                kill(pid, signal).unwrap();
                thread::sleep(Duration::from_millis(1));
            }
        }
        (backup, pid)
    }

    fn wait_thawed(&self) {
        wait_for("the thaw", || !self.container.is_frozen(self.lab.node(1)));
    }
}

#[test]
fn suspended_or_killed_backup_thaws_the_container_and_saves_nothing() {
    let lab = BackupLab::new();
    let node = lab.lab.node(1);
    let (backup, pid) = lab.suspend_backup();
    let disk = HungDisk::new(&node.root);
    lab.container.signal_helpers("skep-shim", Signal::SIGSTOP);
    lab.wait_thawed();
    drop(disk);
    kill(pid, Signal::SIGCONT).unwrap();
    backup.finish(LIMIT).unwrap().fails_saying(1, &["were unpaused before the copy was complete"]);

    let (_backup, pid) = lab.suspend_backup();
    kill(pid, Signal::SIGKILL).unwrap();
    lab.wait_thawed();
    wait_for("the thaw to be recorded", || {
        node.skep(&["inspect", "--format", "{{.State.Status}}", "db"]).ok() == "running"
    });
    assert_eq!(fs::read_dir(lab.repository.join("snapshots")).into_iter().flatten().count(), 0);
}
