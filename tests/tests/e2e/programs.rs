//! skep executes no other programs, only itself and the containers' commands. Also checks which work short commands avoid.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use skep_tests::program::{Finished, Running, start};
use skep_tests::{Lab, Node, program, skep, swarm, wait_until};

const EXECUTIONS: &str = "trace=execve,execveat";

/// Runs `skep` with `arguments` on `node`, and traces `calls` of it and its children into `log`.
fn traced(node: &Node, log: &Path, calls: &str, arguments: &[&str]) -> Running {
    let mut strace = Command::new("/usr/bin/strace");
    strace.args(["-f", "-qq", "-s", "4096", "-e", calls, "-e", "signal=none", "-o"]).arg(log);
    start(&mut node.command_by(strace, arguments)).unwrap()
}

/// The paths of the executed programs; `nsenter` belongs to the lab.
fn executed(log: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(log).unwrap();
    let calls = text.lines().filter(|line| line.contains("exec") && line.ends_with(" = 0"));
    let paths = calls.map(|line| line.split('"').nth(1).unwrap_or(line).to_owned());
    paths.filter(|path| path != "/usr/bin/nsenter").collect()
}

/// Whether `path` is the skep binary, including the path by which a process re-executes itself.
fn is_skep(path: &str) -> bool {
    let path = PathBuf::from(path);
    path.starts_with("/proc") || path == skep::binary().unwrap()
}

fn finish(running: Running) -> Finished {
    running.finish(Duration::from_secs(120)).unwrap()
}

#[test]
fn run_executes_only_skep_and_container_command() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let log = lab.directory().join("run.strace");
    let run = ["run", "--rm", "-m", "64m", "-p", "8080:80", "-v", "kept:/kept", "busybox", "/bin/echo", "hello"];
    assert_eq!(finish(traced(node, &log, EXECUTIONS, &run)).ok(), "hello");
    let others: Vec<String> = executed(&log).into_iter().filter(|path| !is_skep(path)).collect();
    assert_eq!(others, ["/bin/echo"]);
}

/// A credential helper is the only program that a pull executes, and only if the user's config names it.
#[test]
fn pull_executes_only_the_configured_credential_helper() {
    let lab = Lab::new(1).unwrap();
    let mut node = lab.node(1).clone();
    let programs = lab.directory().join("programs");
    let helper = programs.join("docker-credential-lab");
    program::script(&helper, "echo credentials not found in native keychain; exit 1").unwrap();
    node.environment.push(("PATH".to_owned(), programs.display().to_string()));
    let executed_with = |config: &str| -> Vec<String> {
        fs::create_dir_all(node.home.join(".docker")).unwrap();
        fs::write(node.home.join(".docker/config.json"), config).unwrap();
        let log = lab.directory().join("pull.strace");
        finish(traced(&node, &log, EXECUTIONS, &["pull", "busybox"])).ok();
        executed(&log).into_iter().filter(|path| !is_skep(path)).collect()
    };
    assert_eq!(executed_with("{}"), Vec::<String>::new());
    assert_eq!(executed_with(r#"{"credsStore": "lab"}"#), [helper.display().to_string()]);
}

#[test]
fn swarm_agent_executes_no_external_binaries_except_container_commands() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let log = lab.directory().join("swarm.strace");
    let address = node.address.to_string();
    // The trace includes the agent that `swarm init` spawns, which exits when the node leaves.
    let init = traced(node, &log, EXECUTIONS, &["swarm", "init", "--advertise-addr", &address]);
    wait_until(Duration::from_secs(60), "the swarm", || {
        let listed = node.skep(&["node", "ls", "--format", "{{.Status}}"]);
        (listed.stdout.trim() == "Ready").then_some(()).ok_or(listed.to_string())
    });
    node.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "-d", "--name", "web", "--network", "app", "-p", "8080:80", "nginx"];
    node.skep(&create).ok();
    swarm::wait_running(node, "web", 1);
    swarm::wait_mesh(&lab, 8080, "Welcome to nginx!");
    node.skep(&["service", "rm", "web"]).ok();
    wait_until(Duration::from_secs(40), "no containers", || {
        let remaining = swarm::containers(node);
        remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
    });
    node.skep(&["swarm", "leave", "--force"]).ok();
    finish(init).ok();
    let others: Vec<String> = executed(&log).into_iter().filter(|path| !is_skep(path)).collect();
    assert!(others.iter().all(|path| path.ends_with("/nginx")) && !others.is_empty(), "{others:?}");
}

#[test]
fn local_commands_start_no_async_runtime() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // An async runtime's threads set their names with prctl(2).
    let names_of_runtime = |arguments: &[&str]| {
        let log = lab.directory().join("threads.strace");
        finish(traced(node, &log, "trace=prctl", arguments)).ok();
        let text = fs::read_to_string(&log).unwrap();
        text.lines().filter(|line| line.contains("PR_SET_NAME, \"tokio-")).count()
    };
    assert_ne!(names_of_runtime(&["pull", "busybox"]), 0, "what a runtime looks like");
    for arguments in [
        ["network", "create", "app"].as_slice(),
        &["network", "ls"],
        &["network", "inspect", "app"],
        &["network", "rm", "app"],
        &["network", "prune", "-f"],
        &["inspect", "bridge"],
        &["create", "--name", "web", "busybox", "true"],
        &["rm", "web"],
        &["events", "--since", "1h", "--until", "0s"],
    ] {
        assert_eq!(names_of_runtime(arguments), 0, "{arguments:?}");
    }
}

#[test]
fn ps_reads_each_container_record_once_and_caches_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let run = ["run", "-d", "busybox", "sleep", "1000"];
    let containers = [node.skep(&run).ok(), node.skep(&run).ok()];
    let log = lab.directory().join("ps.strace");
    finish(traced(node, &log, "trace=openat", &["ps"])).ok();
    let text = fs::read_to_string(&log).unwrap();
    for id in &containers {
        for file in ["config.json", "state.json"] {
            let file = format!("{id}/{file}");
            assert_eq!(text.lines().filter(|line| line.contains(&file)).count(), 1, "{file}:\n{text}");
        }
    }
    // Once the containers have been unchanged for a moment, `ps` reuses the previous listing's cache.
    wait_until(Duration::from_secs(30), "a list that reads of no container", || {
        finish(traced(node, &log, "trace=openat", &["ps"])).ok();
        let text = fs::read_to_string(&log).unwrap();
        let is_read = |id: &String| text.contains(&format!("{id}/")) || text.contains(&format!("{id}.json"));
        if containers.iter().any(is_read) { Err(text) } else { Ok(()) }
    });
    // Changes by other commands show up immediately.
    node.skep(&["rename", &containers[0], "renamed"]).ok();
    assert!(node.skep(&["ps", "--format", "{{.Names}}"]).ok().contains("renamed"));
    node.skep(&["rm", "-f", &containers[0]]).ok();
    assert_eq!(node.skep(&["ps", "-q", "--no-trunc"]).ok(), containers[1]);
    node.skep(&["rm", "-f", &containers[1]]).ok();
}

#[test]
fn container_commands_fsync_only_state_that_must_survive_power_loss() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "--name", "first", "busybox", "true"]).ok();
    let log = lab.directory().join("sync.strace");
    let syncs = |arguments: &[&str]| {
        finish(traced(node, &log, "trace=fsync,fdatasync,syncfs", arguments)).ok();
        fs::read_to_string(&log).unwrap().matches("sync(").count()
    };
    assert_eq!(syncs(&["run", "--rm", "busybox", "true"]), 1);
    // The state file, the record, and their directory.
    assert_eq!(syncs(&["create", "busybox", "true"]), 3);
    // Mount points are not created in each container's writable layer.
    let id = node.skep(&["inspect", "-f", "{{.Id}}", "first"]).ok();
    assert_eq!(fs::read_dir(node.root.join("containers").join(id).join("upper")).unwrap().count(), 0);
}

#[test]
fn worker_fsyncs_its_network_tables_file_before_the_parent_directory() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    let (log, address) = (lab.directory().join("sync.strace"), node.address.to_string());
    let mut strace = Command::new("/usr/bin/strace");
    strace.args(["-f", "-qq", "-y", "-e", "trace=fsync", "-o"]).arg(&log);
    let init = start(&mut node.command_by(strace, &["swarm", "init", "--advertise-addr", &address])).unwrap();
    wait_until(Duration::from_secs(60), "the tables to be synced, then their directory", || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        let is_synced = text.split_once("/worker/.tables.tmp>").is_some_and(|(_, later)| later.contains("/worker>"));
        is_synced.then_some(()).ok_or(text)
    });
    wait_until(Duration::from_secs(60), "the swarm", || {
        let listed = node.skep(&["node", "ls"]);
        (listed.code == 0).then_some(()).ok_or(listed.stderr)
    });
    node.skep(&["swarm", "leave", "--force"]).ok();
    // Ignore the result: the node may have left before `swarm init` got its response.
    finish(init);
}
