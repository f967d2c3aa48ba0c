//! Swarm availability when agents, leaders, network links or everything fails.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use skep_tests::images::tutorial::welcome;
use skep_tests::swarm::{self, containers, running, wait_mesh, wait_running, wait_status};
use skep_tests::{Lab, Node, slow, sweep, wait_until};

/// Kills the agents of `nodes` in turn, for longer than a silent host would keep its tasks.
fn assert_tasks_survive_killed_agents(lab: &Lab, nodes: &[&Node]) {
    let one = lab.node(1);
    // The restart may take long on a busy machine. The time limit for a silent host does not depend on this period.
    one.skep(&["swarm", "update", "--dispatcher-heartbeat", "30s"]).ok();
    one.skep(&["service", "create", "-d", "--name", "web", "--mode", "global", "nginx"]).ok();
    wait_running(one, "web", lab.nodes.len());
    let before = crate::upgrade::processes(lab, "web.");
    for (index, node) in nodes.iter().enumerate() {
        node.kill_agent();
        std::thread::sleep(Duration::from_secs(6));
        node.start_agent().unwrap();
        swarm::wait_leader(lab);
        // A new task shows that the agent has applied the leader's decisions.
        let (name, constraint) = (format!("probe{index}"), format!("node.hostname=={}", node.name));
        one.skep(&["service", "create", "-d", "--name", &name, "--constraint", &constraint, "nginx"]).ok();
        wait_running(one, &name, 1);
        wait_running(one, "web", lab.nodes.len());
        assert_eq!(crate::upgrade::processes(lab, "web."), before, "after killing the agent of {}", node.name);
    }
}

#[test]
fn killed_agent_of_a_worker_keeps_its_tasks() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    assert_tasks_survive_killed_agents(&lab, &[lab.node(2)]);
}

#[test]
fn killed_agent_of_the_leader_or_of_a_relayed_worker_keeps_its_tasks() {
    let lab = Lab::new(4).unwrap();
    swarm::form(&lab, 3);
    let (leader, worker) = (swarm::wait_leader(&lab), lab.node(4));
    // The worker can reach the leader only through another manager.
    let rule = format!("ip daddr {} tcp dport 2377 reject with tcp reset", leader.address);
    let table = format!("table ip relayed {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");
    worker.namespace.tool(&["nft", &table]).unwrap();
    assert_tasks_survive_killed_agents(&lab, &[worker, leader]);
}

#[test]
fn worker_tasks_survive_agent_loss_and_move_after_partition() {
    // Longer timeouts: the test has to check the tasks of a dead agent before they are rescheduled.
    let lab = Lab::new(3).unwrap().patient();
    let (one, three) = (lab.node(1), lab.node(3));
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "3", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 3);
    swarm::wait_answers(&lab, 8080, 3);
    let before = containers(three);
    let pid = |name: &str| three.skep(&["inspect", "--format", "{{.State.Pid}}", name]).ok();
    let process = pid(&before[0]);

    // Without the agent, containers, traffic and DNS keep working; a new agent adopts them.
    three.kill_agent();
    assert_eq!(containers(three), before);
    for _ in 0..6 {
        assert!(swarm::fetch(one, three, 8080, "/").unwrap().contains(&welcome("latest")));
    }
    three.start_agent().unwrap();
    wait_status(one, "node3", "Ready");
    wait_running(one, "web", 3);
    assert_eq!(containers(three), before, "the new agent adopts what runs");
    assert_eq!(pid(&before[0]), process);
    wait_mesh(&lab, 8080, &welcome("latest"));

    // During a partition the tasks run elsewhere; when the node returns, its old containers stop.
    three.partition().unwrap();
    wait_status(one, "node3", "Down");
    wait_until(Duration::from_secs(30), "the doctor to miss no node that is down", || {
        let report = one.skep(&["network", "doctor"]).stdout;
        (report.contains("node1:") && !report.contains("does not answer")).then_some(()).ok_or(report)
    });
    let rescheduled = || {
        let nodes: BTreeSet<String> = running(one, "web").into_iter().map(|task| task.node).collect();
        let enough = running(one, "web").len() == 3 && !nodes.contains("node3");
        enough.then_some(()).ok_or(format!("{nodes:?}"))
    };
    wait_until(Duration::from_secs(40), "the tasks to run elsewhere", rescheduled);
    assert_eq!(containers(three), before, "a node that is cut off keeps what it has");
    wait_until(Duration::from_secs(60), "the others to answer in its place", || {
        (0..6).try_for_each(|_| {
            let page = swarm::fetch(one, one, 8080, "/")?;
            page.contains(&welcome("latest")).then_some(()).ok_or(page)
        })
    });
    three.heal().unwrap();
    wait_status(one, "node3", "Ready");
    wait_until(Duration::from_secs(40), "the old tasks to go", || {
        let remaining = containers(three);
        remaining.iter().all(|name| !before.contains(name)).then_some(()).ok_or(format!("{remaining:?}"))
    });
    wait_mesh(&lab, 8080, &welcome("latest"));
    wait_running(one, "web", 3);
}

/// A node learns the changes made during its partition once it reconnects.
#[test]
fn node_has_no_stale_dns_records_after_partition_heals() {
    let lab = Lab::new(3).unwrap();
    let (one, three) = (lab.node(1), lab.node(3));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let client = ["--name", "client", "--mode", "global", "--network", "app", "busybox", "sleep", "100000"];
    one.skep(&[&["service", "create", "-d"][..], &client].concat()).ok();
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "2", "--network", "app", "nginx"]).ok();
    wait_running(one, "client", 3);
    wait_running(one, "web", 2);
    three.partition().unwrap();
    wait_status(one, "node3", "Down");
    one.skep(&["service", "update", "--image", "nginx:alpine", "--update-monitor", "0s", "web"]).ok();
    three.heal().unwrap();
    wait_status(one, "node3", "Ready");
    wait_running(one, "client", 3);
    let resolved = |node: &Node| -> Result<Vec<Ipv4Addr>, String> {
        let names = containers(node);
        let client = names.iter().find(|name| name.starts_with("client.")).ok_or("no client runs")?;
        for _ in 0..4 {
            let page = node.skep(&["exec", client, "timeout", "2", "wget", "-q", "-O", "-", "http://web/"]);
            if !page.stdout.contains(&welcome("alpine")) {
                return Err(page.to_string());
            }
        }
        Ok(swarm::lookup(node, client, "tasks.web"))
    };
    let expected = wait_until(Duration::from_secs(20), "the manager's own node to know the new tasks", || {
        resolved(one).and_then(|resolved| if resolved.len() == 2 { Ok(resolved) } else { Err(format!("{resolved:?}")) })
    });
    for node in &lab.nodes {
        wait_until(Duration::from_secs(20), &format!("{} to know the same", node.name), || {
            let resolved = resolved(node)?;
            (resolved == expected).then_some(()).ok_or(format!("{resolved:?} instead of {expected:?}"))
        });
    }
    one.skep(&["service", "rm", "web", "client"]).ok();
}

#[test]
fn partitioned_sole_manager_reschedules_no_tasks() {
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    // After six heartbeats the first worker would be marked down; the manager has to be back long before that.
    one.skep(&["swarm", "update", "--dispatcher-heartbeat", "30s"]).ok();
    for node in &lab.nodes[1..] {
        swarm::join(one, node, "worker").ok();
        wait_status(one, &node.name, "Ready");
    }
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "3", "busybox", "sleep", "1000"]).ok();
    wait_running(one, "web", 3);
    let all = || lab.nodes.iter().map(containers).collect::<Vec<_>>();
    let before = all();
    one.partition().unwrap();
    for node in ["node2", "node3"] {
        wait_status(one, node, "Unknown");
        let reason = one.skep(&["node", "inspect", "--format", "{{.Status.Message}}", node]).ok();
        assert!(reason.contains("the manager may have lost its network"), "{reason}");
    }
    one.heal().unwrap();
    for node in ["node2", "node3"] {
        wait_status(one, node, "Ready");
    }
    wait_running(one, "web", 3);
    assert_eq!(all(), before);
}

#[test]
fn singleton_task_stops_when_its_lease_expires_after_the_agent_dies() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let constraint = "node.hostname==node2";
    let create = [
        "service",
        "create",
        "-d",
        "--single",
        "--name",
        "only",
        "--stop-grace-period",
        "1s",
        "--constraint",
        constraint,
        "busybox",
        "sleep",
        "1000",
    ];
    one.skep(&create).ok();
    wait_running(one, "only", 1);
    one.skep(&["service", "update", "-d", "--constraint-rm", constraint, "only"]).ok();
    let before = swarm::container_of(two, "only");
    two.kill_agent();
    let rescheduled = || containers(one).into_iter().any(|name| name.starts_with("only."));
    // No agent is left on its node to stop it.
    wait_until(Duration::from_secs(40), "the container to stop by itself", || {
        assert!(!rescheduled(), "there are two");
        let remaining = containers(two);
        (!remaining.contains(&before)).then_some(()).ok_or(format!("{remaining:?}"))
    });
    let error = two.skep(&["inspect", "--format", "{{.State.Error}}", &before]).ok();
    assert!(error.contains("nobody has said in time that it may go on"), "{error}");
}

#[test]
fn swarm_recovers_from_loss_of_leader_quorum_and_all_managers() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 3);
    two.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    two.skep(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "3",
        "--network",
        "app",
        "-p",
        "8080:80",
        "nginx",
    ])
    .ok();
    wait_running(two, "web", 3);
    wait_mesh(&lab, 8080, &welcome("latest"));

    // Kill the leader: another manager serves writes.
    one.kill_agent();
    wait_until(Duration::from_secs(40), "another leader to serve a write", || {
        let scaled = two.skep(&["service", "scale", "-d", "web=4"]);
        (scaled.code == 0).then_some(()).ok_or(scaled.to_string())
    });
    wait_status(two, "node1", "Down");
    wait_running(two, "web", 4);
    let status = two.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).ok();
    assert!(status.contains(" Leader") && !status.contains("node1 Leader"), "{status}");

    // Kill the majority: writes fail instead of hanging (which would fail the test), and containers keep running.
    two.kill_agent();
    three.skep(&["service", "scale", "-d", "web=5"]).fails_saying(1, &["leader"]);
    assert!(swarm::fetch(three, three, 8080, "/").unwrap().contains(&welcome("latest")));

    // Kill all managers and restart them: the state is unchanged.
    three.kill_agent();
    for node in &lab.nodes {
        node.start_agent().unwrap();
    }
    wait_until(Duration::from_secs(60), "the managers to agree again", || {
        let listed = one.skep(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
        (listed.stdout.trim() == "web 4/4").then_some(()).ok_or(listed.to_string())
    });
    wait_until(Duration::from_secs(30), "the network to be listed", || {
        let listed = one.skep(&["network", "ls", "--format", "{{.Name}}"]);
        listed.stdout.lines().any(|name| name == "app").then_some(()).ok_or(listed.to_string())
    });
    for node in &lab.nodes {
        wait_status(one, &node.name, "Ready");
    }
    wait_mesh(&lab, 8080, &welcome("latest"));
    wait_until(Duration::from_secs(60), "one container for each task", || {
        let all: Vec<String> = lab.nodes.iter().flat_map(containers).collect();
        (all.len() == 4).then_some(()).ok_or(format!("{all:?}"))
    });
    one.skep(&["service", "scale", "-d", "web=1"]).ok();
    wait_running(three, "web", 1);
}

#[test]
fn manager_rejects_wrong_tokens_foreign_nodes_and_plaintext_clients() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::init(one);
    let manager_addr = format!("{}:2377", one.address);
    let token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let mut wrong = token.clone();
    let last = if wrong.pop() == Some('0') { '1' } else { '0' };
    wrong.push(last);
    two.skep(&["swarm", "join", "--token", &wrong, &manager_addr]).fails_saying(1, &["token"]);
    // Another swarm's token names a different CA.
    swarm::init(three);
    let foreign = three.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    two.skep(&["swarm", "join", "--token", &foreign, &manager_addr]).fails_saying(1, &["fingerprint"]);
    let mut foreign_digest = foreign.clone();
    foreign_digest.replace_range(59.., &token[59..]);
    two.skep(&["swarm", "join", "--token", &foreign_digest, &manager_addr]).fails_saying(1, &["fingerprint"]);
    two.skep(&["swarm", "join", "--token", &token, &format!("{}:2399", one.address)]).fails_saying(1, &["2399"]);
    assert!(two.skep(&["info"]).ok().contains("inactive"), "a refused node is in no swarm");

    // A plaintext client gets only a TLS alert or EOF.
    let address = one.at(2377);
    let reply = one.namespace.inside(move || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(slow(Duration::from_secs(5))))?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).ok();
        Ok(reply)
    });
    let reply = reply.unwrap();
    assert!(reply.is_empty() || reply[0] == 0x15, "a plain-text client was answered: {reply:?}");
    // A swarm with different certificates has no access either: node3 cannot even see node1's services.
    one.skep(&["service", "create", "-d", "--name", "secret", "nginx"]).ok();
    assert_eq!(three.skep(&["service", "ls", "-q"]).ok(), "");
    assert_eq!(one.skep(&["node", "ls", "-q"]).ok().lines().count(), 1);
    two.skep(&["swarm", "join", "--token", &token, &manager_addr]).ok();
    wait_status(one, "node2", "Ready");
}

/// A running demo, which is signalled to clean up however the test ends.
struct Demo {
    process: Child,
    directory: tempfile::TempDir,
}

impl Demo {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let output = File::create(directory.path().join("output")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_skep-demo"));
        let process = command.stdin(Stdio::null()).stdout(output).spawn().unwrap();
        Self { process, directory }
    }

    fn pid(&self) -> i32 {
        i32::try_from(self.process.id()).unwrap()
    }

    fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("output")).unwrap()
    }

    /// The demo's lab number, found from its lock file once it holds one, and a duplicate of that descriptor. The duplicate keeps the lock
    /// after the demo exits; otherwise another lab could reuse the number and start processes under it.
    fn lab(&self) -> Option<(u32, OwnedFd)> {
        let files = fs::read_dir(format!("/proc/{}/fd", self.process.id())).ok()?;
        files.flatten().find_map(|file| {
            let path = fs::read_link(file.path()).ok()?;
            let number = path.strip_prefix(sweep::BASE).ok()?.to_str()?.strip_suffix(".lock")?.parse().ok()?;
            let demo = pidfd_open(rustix::process::Pid::from_raw(self.pid())?, PidfdFlags::empty()).ok()?;
            let lock = pidfd_getfd(demo, file.file_name().to_str()?.parse().ok()?, PidfdGetfdFlags::empty()).ok()?;
            // The demo also opens other labs' lock files, to check whether their numbers are free.
            flock(&lock, FlockOperation::NonBlockingLockExclusive).ok()?;
            Some((number, lock))
        })
    }

    /// Interrupts the demo once `is_time` holds for its lab's directory, and checks for leftovers.
    fn interrupted_when(mut self, description: &str, is_time: impl Fn(&Self, &Path) -> bool) {
        let (number, directory, _lock) = wait_until(Duration::from_secs(90), description, || {
            let (number, lock) = self.lab().ok_or_else(|| self.output())?;
            let directory = Path::new(sweep::BASE).join(number.to_string());
            if is_time(&self, &directory) { Ok((number, directory, lock)) } else { Err(self.output()) }
        });
        let start_time = |pid: i32| {
            let line = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            line.rsplit(')').next()?.split(' ').nth(20).map(ToOwned::to_owned)
        };
        let namespaces = sweep::held_namespaces(&directory);
        let of_lab = || sweep::processes_of(number, &directory, &HashSet::new());
        let mut before = sweep::processes_of(number, &directory, &namespaces);
        before.retain(|pid| *pid != self.pid());
        let before: Vec<(i32, Option<String>)> = before.into_iter().map(|pid| (pid, start_time(pid))).collect();
        assert!(!before.is_empty(), "at least the registry runs");
        kill(Pid::from_raw(self.pid()), Signal::SIGINT).unwrap();
        let status = self.process.wait().unwrap();
        assert_eq!(status.code(), Some(130), "{}", self.output());
        assert!(!directory.exists());
        assert_eq!(sweep::mounts_below(&directory), Vec::<PathBuf>::new());
        // A killed process may still be exiting, or its PID may have been reused.
        wait_until(Duration::from_secs(60), "its processes to be gone", || {
            let mut remaining: Vec<i32> = of_lab();
            remaining.extend(
                before.iter().filter(|(pid, time)| time.is_some() && start_time(*pid) == *time).map(|(pid, _)| *pid),
            );
            remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
        });
        for hierarchy in sweep::hierarchies() {
            let cgroup = hierarchy.join(sweep::cgroup_name(number));
            assert!(!cgroup.exists(), "{} is left", cgroup.display());
        }
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // Once the process has been reaped, its PID may be reused.
        if matches!(self.process.try_wait(), Ok(None)) {
            kill(Pid::from_raw(self.pid()), Signal::SIGTERM).ok();
            self.process.wait().ok();
        }
    }
}

#[test]
fn demo_removes_its_test_cluster_when_interrupted_after_creating_a_service() {
    Demo::start().interrupted_when("the demo to have a service", |demo, directory| {
        let output = demo.output();
        assert!(!output.contains("== ") || output.contains(&directory.display().to_string()), "{output}");
        output.contains("node1# skep service ls")
    });
}

#[test]
fn demo_removes_its_test_cluster_when_interrupted_while_filling_the_registry() {
    Demo::start().interrupted_when("the demo to fill its registry", |_, directory| {
        // The first layer of the first image.
        directory.join("registry/data/docker/registry/v2/blobs").exists()
    });
}

#[test]
fn task_is_replaced_when_its_shim_is_killed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["service", "create", "-d", "--name", "s", "--restart-delay", "0s", "busybox", "sleep", "1000"]).ok();
    wait_running(node, "s", 1);
    let first = swarm::container_of(node, "s");
    let init = node.skep(&["inspect", "--format", "{{.State.Pid}}", &first]).ok();
    let status = fs::read_to_string(format!("/proc/{init}/status")).unwrap();
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().parse().unwrap();
    assert!(skep_tests::leaks::belongs(shim, &node.run_root));
    kill(Pid::from_raw(shim), Signal::SIGKILL).unwrap();
    // Query only the managers: a container command would itself repair the state.
    wait_until(Duration::from_secs(60), "another task to run", || {
        let states = node.skep(&["service", "ps", "--format", "{{.CurrentState}}", "s"]).ok();
        (states.contains("Failed") && states.contains("Running")).then_some(()).ok_or(states)
    });
    assert!(!Path::new(&format!("/proc/{init}/root")).exists(), "its program runs on");
}
