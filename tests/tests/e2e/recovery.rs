//! The swarm's state survives a full disk, and the loss of most or all managers.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_tests::images::tutorial::welcome;
use skep_tests::pty::Terminal;
use skep_tests::swarm::{containers, wait_running, wait_status};
use skep_tests::{Lab, Node, swarm, wait_until};

/// A node whose root is on a small disk of its own.
pub(crate) struct SmallDisk<'a>(&'a Node);

impl<'a> SmallDisk<'a> {
    pub(crate) fn under(node: &'a Node) -> Self {
        fs::create_dir_all(&node.root).unwrap();
        mount(Some("none"), &node.root, Some("tmpfs"), MsFlags::empty(), Some("size=48m")).unwrap();
        Self(node)
    }

    pub(crate) fn fill(&self) {
        let mut file = fs::File::create(self.0.root.join("filler")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    pub(crate) fn empty(&self) {
        fs::remove_file(self.0.root.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        let _ = self.0.skep(&["swarm", "leave", "--force"]);
        let _ = umount2(&self.0.root, MntFlags::MNT_DETACH);
    }
}

#[test]
fn manager_on_full_disk_serves_reads_reports_error_and_recovers() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    let disk = SmallDisk::under(one);
    swarm::init(one);
    one.skep(&["service", "create", "-d", "--no-resolve-image", "--replicas", "0", "--name", "web", "busybox"]).ok();
    disk.fill();
    let large = "x".repeat(100_000);
    let change = |number: usize| {
        let label = format!("a={number}{large}");
        one.skep(&["service", "update", "-d", "--no-resolve-image", "--label-add", &label, "web"])
    };
    // Some space is reserved for Raft's own writes, so the first few changes still succeed.
    let refused = (0..100).map(change).find(|finished| finished.code != 0).unwrap();
    let message = refused.to_string();
    assert!(message.contains("no space left on device at") && message.contains("can be read here"), "{message}");
    assert_eq!(one.skep(&["service", "ls", "--format", "{{.Name}}"]).ok(), "web");
    let listed = one.skep(&["node", "ls"]).ok();
    assert!(listed.contains("Leader (no space left on device at"), "{listed}");
    assert!(one.skep(&["info"]).ok().contains("no space left on device at"));
    wait_until(Duration::from_secs(60), "an incomplete status", || {
        change(999);
        let status = one.skep(&["status", "--kind", "service-down"]);
        (status.code != 0 && status.to_string().contains("out of date")).then_some(()).ok_or(status.to_string())
    });

    disk.empty();
    wait_until(Duration::from_secs(20), "changes to be taken again", || {
        let finished = change(1000);
        (finished.code == 0).then_some(()).ok_or(finished.to_string())
    });
    wait_until(Duration::from_secs(20), "no complaint", || {
        let listed = one.skep(&["node", "ls"]).ok();
        (!listed.contains("no space")).then_some(()).ok_or(listed)
    });
}

#[test]
fn leader_on_full_disk_transfers_leadership() {
    let lab = Lab::without_images(3).unwrap();
    let disks = Vec::from_iter(lab.nodes.iter().map(SmallDisk::under));
    swarm::form(&lab, 3);
    let leader = swarm::wait_leader(&lab);
    let (full, others): (Vec<_>, Vec<_>) = disks.iter().partition(|disk| disk.0.name == leader.name);
    let other = others[0].0;
    other.skep(&["service", "create", "-d", "--no-resolve-image", "--replicas", "0", "--name", "web", "busybox"]).ok();
    full[0].fill();
    // More than the log has preallocated.
    for number in 0..15 {
        let label = format!("a={number}{}", "x".repeat(100_000));
        wait_until(Duration::from_secs(120), "a leader that can write", || {
            let update = other.skep(&["service", "update", "-d", "--no-resolve-image", "--label-add", &label, "web"]);
            (update.code == 0).then_some(()).ok_or(update.stderr)
        });
    }
    let roles = other.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).ok();
    assert!(!roles.contains(&format!("{} Leader", leader.name)), "{roles}");
    full[0].empty();
}

#[test]
fn swarm_snapshot_is_saved_and_restored() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    one.skep(&["service", "create", "-d", "--no-resolve-image", "--replicas", "0", "--name", "web", "busybox"]).ok();
    let token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let file = lab.directory().join("saved").display().to_string();
    assert_eq!(one.skep(&["swarm", "snapshot", "save", &file]).ok(), file);
    let key = format!("{file}.key");
    // After being reused, the key must still decrypt the first snapshot.
    one.skep(&["swarm", "snapshot", "save", "--key", &key, &format!("{file}-later")]).ok();
    one.skep(&["swarm", "snapshot", "save", "--key", &file, &format!("{file}-never")])
        .fails_saying(1, &["is not a snapshot key"]);
    let described = one.skep(&["swarm", "snapshot", "inspect", "--key", &key, &file]).ok();
    assert!(described.contains("\"Services\": 1") && described.contains("\"SHA256\""), "{described}");

    one.skep(&["service", "rm", "web"]).ok();
    let advertise_addr = one.address.to_string();
    let restore = |flags: &[&str]| {
        one.skep(&[&["swarm", "snapshot", "restore", "--advertise-addr", &advertise_addr], flags, &[&file]].concat())
    };
    restore(&[]).fails_saying(1, &["already part of a swarm", "--force"]);
    restore(&["--force", "--listen-addr", "192.0.2.9:2377"]).fails_saying(1, &["cannot listen on 192.0.2.9:2377"]);
    assert_eq!(one.skep(&["service", "ls", "-q"]).ok(), "", "it is a manager still");
    assert!(restore(&["--force"]).ok().contains("is now a manager"));
    assert_eq!(one.skep(&["service", "ls", "--format", "{{.Name}}"]).ok(), "web");
    assert_eq!(one.skep(&["swarm", "join-token", "-q", "worker"]).ok(), token);
    one.skep(&["service", "scale", "-d", "web=0"]).ok();

    let mut damaged = fs::read(&file).unwrap();
    let last = damaged.len() - 1;
    damaged[last] ^= 1;
    fs::write(&file, damaged).unwrap();
    restore(&["--force"]).fails_saying(1, &["checksum"]);
    assert_eq!(one.skep(&["service", "ls", "--format", "{{.Name}}"]).ok(), "web", "nothing was given up for it");
}

#[test]
fn force_new_cluster_warns_about_ignored_init_flags() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    let advertise_addr = one.address.to_string();
    let warned_of = |flags: &[&str]| -> Vec<String> {
        let output =
            one.skep(&[&["swarm", "init", "--force-new-cluster", "--advertise-addr", &advertise_addr], flags].concat());
        assert_eq!(output.code, 0, "{output}");
        let warnings =
            output.stderr.lines().filter_map(|line| line.strip_prefix("WARNING: with --force-new-cluster, "));
        warnings.map(|warning| warning.replace(" stays as it was", "")).collect()
    };
    assert!(warned_of(&["--data-path-port=5000"]).is_empty(), "there was no swarm");
    let all = ["--availability=drain", "--data-path-port=6000", "--default-addr-pool=10.99.0.0/16"];
    assert_eq!(warned_of(&all), ["--availability", "--data-path-port", "--default-addr-pool"]);
    assert_eq!(one.skep(&["info", "--format", "{{.Swarm.Cluster.DataPathPort}}"]).ok(), "5000");
}

#[test]
fn host_restoring_swarm_snapshot_keeps_its_node_identity() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    one.skep(&["node", "update", "--label-add", "disk=fast", "node1"]).ok();
    let placement = ["--constraint", "node.labels.disk==fast", "--volume-affinity", "--mount", "src=data,dst=/data"];
    let stops = ["--stop-grace-period", "0s", "--restart-delay", "100ms"];
    let program = ["busybox", "sh", "-c", "echo started >>/data/log; sleep 9999"];
    one.skep(&[&["service", "create", "-d", "--name", "db"][..], &placement, &stops, &program].concat()).ok();
    wait_running(one, "db", 1);
    let log = || one.skep(&["service", "exec", "db", "cat", "/data/log"]);
    let wait_for_starts = |count: usize| {
        wait_until(Duration::from_secs(60), "the task to have started", || {
            let read = log();
            (read.code == 0 && read.stdout.lines().count() == count).then_some(()).ok_or(read.to_string())
        });
    };
    wait_for_starts(1);
    let (nodes, file) = (one.skep(&["node", "ls", "-q"]).ok(), lab.directory().join("saved").display().to_string());
    one.skep(&["swarm", "snapshot", "save", &file]).ok();
    one.skep(&["swarm", "snapshot", "restore", "--force", "--advertise-addr", &one.address.to_string(), &file]).ok();
    assert_eq!(one.skep(&["node", "ls", "-q"]).ok(), nodes);
    one.skep(&["backup", "resume", "--replace-original"]).ok();
    wait_for_starts(2);
}

#[test]
fn swarm_recover_makes_last_of_three_managers_the_sole_manager() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    two.skep(&["swarm", "recover"]).fails_saying(1, &["not part of a swarm"]);
    swarm::form(&lab, 3);
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "3", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 3);
    let survivors = containers(three);
    let started = || three.skep(&["inspect", "--format", "{{.State.Pid}} {{.State.StartedAt}}", &survivors[0]]).ok();
    let before = started();
    three.skep(&["swarm", "recover"]).fails_saying(1, &["has not lost its managers", "--force"]);

    one.kill_agent();
    two.kill_agent();
    three.skep(&["service", "scale", "-d", "web=4"]).fails_saying(1, &["skep swarm recover"]);
    let dry_run = three.skep(&["swarm", "recover", "--dry-run"]).ok();
    let line = |name: &str| dry_run.lines().find(|line| line.starts_with(name)).unwrap_or(&dry_run);
    assert!(line("node3 *").contains("Reachable") && line("node3 *").contains(" ago)"), "{dry_run}");
    assert!(line("node1 ").contains("Unreachable") && line("node2 ").contains("Unreachable"), "{dry_run}");
    assert!(dry_run.contains("Managers that answer: 1 of 3 (2 needed)") && dry_run.contains("WARNING!"), "{dry_run}");
    three.skep(&["swarm", "recover"]).fails_saying(1, &["--force", "--dry-run"]);
    let recover_with = |reply: &str| {
        let mut terminal = Terminal::start(&three.command(&["swarm", "recover"]), 40, 200).unwrap();
        terminal.expect("Are you sure you want to continue? [y/N] ").unwrap();
        terminal.send(reply).unwrap();
        assert_eq!(terminal.finish().unwrap(), 0, "{}", terminal.screen());
        terminal.screen()
    };
    assert!(!recover_with("n\n").contains("is now the only manager"));
    three.skep(&["service", "ls"]).fails_saying(1, &["skep swarm recover"]);
    let output = recover_with("y\n");
    assert!(output.contains("node3 is now the only manager of the swarm."), "{output}");

    // The service continues: tasks of the lost nodes are recreated here, and running tasks are untouched.
    wait_status(three, "node1", "Down");
    wait_running(three, "web", 3);
    assert_eq!(started(), before, "what runs is not touched");
    assert!(swarm::fetch(three, three, 8080, "/").unwrap().contains(&welcome("latest")));

    // Follow the printed commands: the node leaves, its old entry is removed, and it joins as a new node.
    let printed = |command: &str| {
        let line = output.lines().map(str::trim).find(|line| line.starts_with(command)).unwrap_or(&output);
        line.split_whitespace().skip(1).map(str::to_owned).collect::<Vec<_>>()
    };
    let run = |node: &Node, command: &str| {
        let args = printed(command);
        node.skep(&args.iter().map(String::as_str).collect::<Vec<_>>()).ok()
    };
    run(two, "skep swarm leave --force");
    wait_status(three, "node2", "Down");
    run(three, "skep node rm");
    assert_eq!(run(two, "skep swarm join --token"), "This node joined a swarm as a manager.");
    wait_status(three, "node2", "Ready");
    assert_eq!(three.skep(&["node", "ls", "-q"]).ok().lines().count(), 2);
    wait_until(Duration::from_secs(30), "the node to answer for the service", || {
        swarm::fetch(three, two, 8080, "/").map(|page| assert!(page.contains(&welcome("latest"))))
    });
}

#[test]
fn node_with_corrupt_swarm_file_names_it_and_can_leave() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for (file, length) in [("state.json", 0), ("certificates/node.pem", 0), ("raft/log", 1000)] {
        swarm::init(node);
        node.kill_agent();
        let path = node.root.join("swarm").join(file);
        std::fs::File::options().write(true).open(path).unwrap().set_len(length).unwrap();
        node.start_agent().unwrap();
        wait_until(Duration::from_secs(30), &format!("{file} to be named"), || {
            let output = node.skep(&["service", "ls"]);
            output.stderr.contains(&format!("{file} is damaged")).then_some(()).ok_or(output.to_string())
        });
        node.skep(&["swarm", "leave", "--force"]).ok();
        wait_until(Duration::from_secs(30), "the agent to end", || {
            node.agents().is_empty().then_some(()).ok_or("it runs".to_owned())
        });
    }
}

#[test]
fn agent_keeps_running_when_its_log_device_is_full() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let full = || fs::File::options().write(true).open("/dev/full").unwrap();
    let mut agent = node.command(&["--log-level", "info", "agent"]).stdout(full()).stderr(full()).spawn().unwrap();
    wait_until(Duration::from_secs(30), "the agent's socket", || {
        node.run_root.join("swarm/control.sock").exists().then_some(()).ok_or("there is none".to_owned())
    });
    swarm::init(node);
    wait_status(node, "node1", "Ready");
    assert_eq!(agent.try_wait().unwrap(), None);
    node.skep(&["swarm", "leave", "--force"]).ok();
    assert!(agent.wait().unwrap().success());
}

#[test]
fn workers_follow_sole_manager_to_its_new_address() {
    let mut lab = Lab::without_images(3).unwrap();
    swarm::form(&lab, 1);
    lab.node(3).kill_agent();
    lab.readdress(1).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    let finds_it = |worker: &Node| {
        wait_until(Duration::from_secs(90), &format!("{} to know where the manager is", worker.name), || {
            let managers = worker.skep(&["info", "--format", "{{range .Swarm.RemoteManagers}}{{.Addr}}{{end}}"]);
            (managers.stdout.trim() == format!("{}:2377", one.address)).then_some(()).ok_or(managers.to_string())
        });
        wait_status(one, &worker.name, "Ready");
    };
    finds_it(two);
    // This also works for a worker that was down meanwhile, and after the manager's agent has restarted.
    one.kill_agent();
    one.start_agent().unwrap();
    three.start_agent().unwrap();
    finds_it(three);
}

#[test]
fn the_orchestrator_works_again_after_a_write_error_in_the_raft_log() {
    let lab = Lab::without_images(1).unwrap();
    let (node, log) = (lab.node(1), lab.directory().join("limited-agent.log"));
    // With SIGXFSZ ignored, a write beyond the file size limit fails with EFBIG.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"trap '' XFSZ; exec "$@" >"$0" 2>&1"#]).arg(&log);
    let _agent = skep_tests::program::start(&mut node.command_by(shell, &["agent"])).unwrap();
    let read_log = || fs::read_to_string(&log).unwrap_or_default();
    let timeout = Duration::from_secs(60);
    wait_until(timeout, "the agent", || {
        node.run_root.join("swarm/control.sock").exists().then_some(()).ok_or_else(read_log)
    });
    swarm::init(node);
    let limit_file_size = |limit: &str| {
        let arguments = [format!("--pid={}", node.agents()[0]), format!("--fsize={limit}:")];
        assert!(Command::new("prlimit").args(arguments).status().unwrap().success());
    };

    // The service fits into the preallocated part of the log, but its tasks do not.
    limit_file_size(&fs::metadata(node.root.join("swarm/raft/log")).unwrap().len().to_string());
    let create = format!(
        "service create -d --name big --no-resolve-image --replicas 40 --constraint node.id==none -e A={} busybox",
        "x".repeat(50_000)
    );
    node.skep(&create.split(' ').collect::<Vec<_>>()).ok();
    wait_until(timeout, "the write error", || read_log().contains("has stopped").then_some(()).ok_or_else(read_log));
    limit_file_size("unlimited");
    wait_until(timeout, "all tasks", || {
        (node.skep(&["service", "ps", "-q", "big"]).stdout.lines().count() == 40).then_some(()).ok_or_else(read_log)
    });
}

#[test]
fn manager_that_missed_ca_rotation_does_not_suggest_swarm_recover() {
    let lab = Lab::new(3).unwrap();
    let (one, three) = (lab.node(1), lab.node(3));
    swarm::form(&lab, 3);
    let (state, copy) = (three.root.join("swarm"), three.root.join("swarm-copy"));
    three.kill_agent();
    assert!(Command::new("cp").arg("-a").args([&state, &copy]).status().unwrap().success());
    three.start_agent().unwrap();
    one.skep(&["swarm", "ca", "--rotate", "--quiet"]).ok();
    wait_until(Duration::from_secs(60), "the managers to drop the old root", || {
        let roots = |node: &Node| fs::read_to_string(node.root.join("swarm/certificates/root-ca.crt")).unwrap();
        let counts = [one, lab.node(2)].map(|node| roots(node).matches("BEGIN CERTIFICATE").count());
        if counts == [1, 1] { Ok(()) } else { Err(format!("{counts:?} roots")) }
    });
    three.kill_agent();
    fs::remove_dir_all(&state).unwrap();
    fs::rename(&copy, &state).unwrap();
    three.start_agent().unwrap();

    let cause = "trust different root certificates";
    wait_until(Duration::from_secs(60), "info to name the cause", || {
        let info = three.skep(&["info"]).stdout;
        if info.contains(cause) { Ok(()) } else { Err(info) }
    });
    for command in [["node", "ls"], ["swarm", "leave"]] {
        let output = three.skep(&command);
        assert!(!output.stderr.contains("swarm recover"), "{}", output.stderr);
        output.fails_saying(1, &[cause, "join it again"]);
    }
    let plan = three.skep(&["swarm", "recover", "--dry-run"]);
    assert_eq!(plan.stdout.matches(" Refused ").count(), 2, "{}", plan.stdout);
    plan.fails_saying(1, &[cause, "split the swarm"]);
}
