//! Tasks whose containers are affected by something other than their agent: a local user, a prune job or a host shutdown.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

const LIMIT: Duration = Duration::from_secs(30);
const UNSATISFIABLE_CONSTRAINT: &str = "node.hostname==none";

fn one_node() -> Lab {
    let lab = Lab::new(1).unwrap();
    swarm::init(lab.node(1));
    lab
}

/// Creates a service whose process exits with 0 on SIGTERM.
fn create(node: &Node, name: &str, flags: &[&str]) {
    let program = ["busybox", "sh", "-c", "trap 'exit 0' TERM; touch /up; sleep 100000 & wait"];
    node.skep(&[&["service", "create", "-d", "--restart-delay", "0s", "--name", name], flags, &program].concat()).ok();
}

/// The service's container, once its process has installed the signal handler.
fn up(node: &Node, service: &str) -> String {
    wait_running(node, service, 1);
    let container = swarm::container_of(node, service);
    node.skep(&["exec", &container, "sh", "-c", "until test -e /up; do sleep 0.1; done"]).ok();
    container
}

/// Returns the error of the task.
fn wait_state(node: &Node, service: &str, state: &str) -> String {
    wait_until(LIMIT, state, || {
        let all = swarm::tasks(node, service);
        all.iter().find(|task| task.current.starts_with(state)).map(|task| task.error.clone()).ok_or(format!("{all:?}"))
    })
}

#[test]
fn replaced_task_container_cannot_be_started_again() {
    let lab = one_node();
    let node = lab.node(1);
    create(node, "s", &["--single"]);
    let first = up(node, "s");
    node.skep(&["stop", &first]).ok();
    wait_state(node, "s", "Complete");
    let second = up(node, "s");
    node.skep(&["start", &first]).fails_saying(1, &["service update --force"]);
    node.skep(&["restart", &second]).fails_saying(1, &["service update --force"]);
    assert_eq!(swarm::containers(node), [second]);
}

#[test]
fn task_stopped_by_host_shutdown_is_failed_not_complete() {
    let lab = one_node();
    let node = lab.node(1);
    create(node, "s", &["--restart-condition", "on-failure"]);
    let init = node.skep(&["inspect", "--format", "{{.State.Pid}}", &up(node, "s")]).ok();
    let status = std::fs::read_to_string(format!("/proc/{init}/status")).unwrap();
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    kill(Pid::from_raw(shim.trim().parse().unwrap()), Signal::SIGTERM).unwrap();
    assert!(wait_state(node, "s", "Failed").contains("machine"));
    wait_running(node, "s", 1);
}

#[test]
fn unhealthy_task_is_failed_even_if_agent_missed_its_exit() {
    let lab = one_node();
    let node = lab.node(1);
    let check = ["--health-cmd", "test ! -e /sick", "--health-interval", "200ms", "--health-retries", "1"];
    create(node, "s", &check);
    let first = up(node, "s");
    node.stop_agent();
    node.skep(&["exec", &first, "touch", "/sick"]).ok();
    wait_until(LIMIT, "it to be unhealthy", || {
        let health = node.skep(&["inspect", "--format", "{{.State.Health.Status}}", &first]).ok();
        (health == "unhealthy").then_some(()).ok_or(health)
    });
    // As if the agent had requested the stop just before it exited.
    node.skep(&["stop", &first]).ok();
    node.start_agent().unwrap();
    swarm::wait_status(node, "node1", "Ready");
    assert!(wait_state(node, "s", "Failed").contains("unhealthy"));
}

#[test]
fn task_waiting_for_dependency_survives_system_prune() {
    let lab = one_node();
    let node = lab.node(1);
    create(node, "db", &["--constraint", UNSATISFIABLE_CONSTRAINT]);
    create(node, "web", &["--after", "db=healthy", "--restart-condition", "none"]);
    wait_state(node, "web", "Ready");
    node.skep(&["system", "prune", "-af", "--volumes"]).ok();
    node.skep(&["service", "update", "-d", "--constraint-rm", UNSATISFIABLE_CONSTRAINT, "db"]).ok();
    wait_running(node, "web", 1);
}

#[test]
fn after_started_dependency_waits_until_process_is_running() {
    let lab = one_node();
    let node = lab.node(1);
    create(node, "db", &["--constraint", UNSATISFIABLE_CONSTRAINT]);
    create(node, "web", &["--after", "db=started"]);
    wait_state(node, "web", "Ready");
    let broken = ["--entrypoint", "/missing", "--health-cmd", "false", "--health-start-period", "1h"];
    node.skep(
        &[&["service", "update", "-d", "--constraint-rm", UNSATISFIABLE_CONSTRAINT][..], &broken, &["db"]].concat(),
    )
    .ok();
    wait_state(node, "db", "Failed");
    wait_state(node, "web", "Ready");
    node.skep(&["service", "update", "-d", "--entrypoint", "env", "db"]).ok();
    wait_running(node, "web", 1);
}

#[test]
fn containers_stop_at_host_shutdown_and_restart_at_boot_by_policy() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let program = ["busybox", "sh", "-c", "trap 'sleep 0.2; exit 3' USR1; touch /up; sleep 100000 & wait"];
    let policies = ["no", "unless-stopped", "on-failure"];
    for name in policies {
        let args = ["run", "-d", "--name", name, "--restart", name, "--stop-signal", "USR1", "--network", "none"];
        node.skep(&[&args[..], &program].concat()).ok();
        node.skep(&["exec", name, "sh", "-c", "until test -e /up; do sleep 0.1; done"]).ok();
    }
    let all = |format: &str| policies.map(|name| node.skep(&["inspect", "--format", format, name]).ok());
    node.skep(&["system", "halt"]).ok();
    assert_eq!(all("{{.State.Status}} {{.State.ExitCode}}"), policies.map(|_| "exited 3"));
    node.reboot().unwrap();
    assert_eq!(all("{{.State.Status}}"), ["exited", "running", "running"]);
    node.skep(&[&["rm", "-f"][..], &policies].concat()).ok();
}
