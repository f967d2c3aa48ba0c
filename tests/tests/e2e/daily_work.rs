//! One-off tasks, a drain that waits, and a node that has joined again.

use std::fs::{self, File};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::program::{self, Running};
use skep_tests::pty::Terminal;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(60);
const STACK: &str = "services:
  app:
    image: busybox
    init: true
    command: [sh, -c, 'echo stored >/data/file; exec sleep 1000']
    environment: {OWNER: '{{.Service.Name}}', COLOUR: blue}
    secrets: [password]
    volumes: ['data:/data']
    ports: ['8080:80']
    deploy: {placement: {constraints: [node.hostname==node2]}}
volumes: {data: {}}
secrets: {password: {file: password}}";

fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
fn wait_for_lines(node: &Node, line: &str, count: usize) {
    wait_until(LIMIT, &format!("{count} lines from {line}"), || {
        let output = skep(node, line).ok();
        (output.lines().count() == count).then_some(()).ok_or(output)
    });
}

/// A manager, and a worker that runs `s_app`.
fn lab_with_stack() -> Lab {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    fs::write(lab.directory().join("password"), "hunter2\n").unwrap();
    fs::write(lab.directory().join("stack.yaml"), STACK).unwrap();
    skep(lab.node(1), &format!("stack deploy -d -c {}/stack.yaml s", lab.directory().display())).ok();
    swarm::wait_running(lab.node(1), "s_app", 1);
    lab
}

fn start_sleeping_task(lab: &Lab) -> Running {
    let client = lab.node(1).spawn(&["service", "run", "s_app", "sleep", "1000"]).unwrap();
    wait_for_lines(lab.node(2), "ps -q", 2);
    client
}

fn signal(client: &Running, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(client.pid()).unwrap()), signal).unwrap();
}

#[test]
fn service_run_uses_service_settings_and_client_streams() {
    let lab = lab_with_stack();
    let manager = lab.node(1);
    let sh = |flags: &[&str], script: &str| {
        manager.skep(&[&["service", "run"], flags, &["s_app", "sh", "-c", script]].concat())
    };
    let script =
        "echo $OWNER $COLOUR $PWD $(id -u) $(cat /run/secrets/password /data/file); ping -c 1 tasks.s_app >/dev/null";
    assert_eq!(sh(&["-e", "COLOUR={{red", "-w", "/tmp"], script).ok(), "s_app {{red /tmp 0 hunter2 stored");
    sh(&[], "touch /data/new; exit 7").fails_saying(7, &["--volumes rw", "Read-only file system"]);
    sh(&["--volumes", "rw"], "echo once >>/data/new; exit 3").fails(3);
    assert_eq!(skep(manager, "service run -u 5 --volumes none --entrypoint id s_app -u").ok(), "5");
    skep(manager, "service run s_app missing").fails_saying(127, &["missing"]);
    skep(manager, "service run nothing true").fails_saying(125, &["service nothing not found"]);

    let (path, input) = (lab.directory().join("input"), "0123456789\n".repeat(400_000));
    fs::write(&path, &input).unwrap();
    let mut cat = manager.command(&["service", "run", "-i", "s_app", "cat"]);
    let echoed = program::start(cat.stdin(File::open(path).unwrap())).unwrap().finish(LIMIT).unwrap().ok();
    assert!(echoed == input.trim_end(), "{} of {} bytes", echoed.len(), input.len());

    let mut terminal = Terminal::start(&manager.command(&["service", "run", "-it", "s_app", "sh"]), 31, 97).unwrap();
    terminal.expect("# ").unwrap();
    terminal.send("stty size; exit 5\n").unwrap();
    terminal.expect("31 97").unwrap();
    assert_eq!(terminal.finish().unwrap(), 5);

    assert_eq!(skep(manager, "service exec s_app cat /data/new").ok(), "once");
    skep(manager, "node update --availability pause node2").ok();
    skep(manager, "service run --timeout 1s s_app true").fails_saying(125, &["did not start within"]);
    assert_eq!(skep(manager, "service ls --format {{.Name}}").ok(), "s_app");
    wait_for_lines(lab.node(2), "ps -aq", 1);

    skep(manager, "node update --availability active node2").ok();
    let client = start_sleeping_task(&lab);
    assert_eq!(skep(manager, "stack services --format {{.Name}} s").ok(), "s_app");
    skep(manager, "stack rm s").ok();
    client.finish(LIMIT).unwrap().fails(143);
}

#[test]
fn service_run_task_ends_with_its_client() {
    let lab = lab_with_stack();
    let (manager, worker) = (lab.node(1), lab.node(2));
    for (cause, agent_dies) in [(Signal::SIGKILL, false), (Signal::SIGKILL, true), (Signal::SIGTERM, false)] {
        let client = start_sleeping_task(&lab);
        if agent_dies {
            signal(&client, Signal::SIGSTOP);
            worker.kill_agent();
        }
        signal(&client, cause);
        assert_eq!(client.finish(LIMIT).unwrap().code, 128 + cause as i32);
        if agent_dies {
            worker.start_agent().unwrap();
        }
        wait_for_lines(worker, "ps -q --filter name=-run-", 0);
        swarm::wait_running(manager, "s_app", 1);
    }
    wait_for_lines(manager, "service ls -q", 1);
    wait_for_lines(worker, "ps -aq --filter name=-run-", 0);
}

#[test]
fn service_run_task_survives_secret_update_and_uses_old_spec_while_update_is_pending() {
    let lab = lab_with_stack();
    let manager = lab.node(1);
    let script = "until test -e /data/go; do sleep 0.1; done";
    let client = manager.spawn(&["service", "run", "s_app", "sh", "-c", script]).unwrap();
    wait_for_lines(lab.node(2), "ps -q", 2);
    skep(manager, &format!("secret update s_password {}/stack.yaml", lab.directory().display())).ok();
    skep(manager, "service run --volumes rw s_app touch /data/go").ok();
    client.finish(LIMIT).unwrap().ok();

    skep(manager, "service create -d --name migrate --init --mode replicated-job busybox sleep 1000").ok();
    skep(manager, "service update -d --after migrate=completed --env-add COLOUR=green s_app").ok();
    assert_eq!(manager.skep(&["service", "run", "s_app", "sh", "-c", "echo $COLOUR"]).ok(), "blue");
}

#[test]
fn stack_build_applies_to_all_spellings_of_image_name_and_no_other_stack() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let stack = "services:
  web: {build: {context: ., network: none}, deploy: {replicas: 0}}
  app: {image: nginx, build: {context: ., network: none}, deploy: {replicas: 0}}
  worker: {image: 'docker.io/library/nginx:latest', deploy: {replicas: 0}}
";
    std::fs::write(node.home.join("stack.yaml"), stack).unwrap();
    let deploy = |version: u8, arguments: &[&str]| {
        let dockerfile = format!("FROM scratch\nCOPY stack.yaml /{version}\n");
        std::fs::write(node.home.join("Dockerfile"), dockerfile).unwrap();
        let mut command = node.command(&["stack", "deploy", "--detach=false", "-c", "stack.yaml"]);
        skep_tests::api::finish(command.args(arguments).current_dir(&node.home).env("PATH", "/usr/bin"))
    };
    let image =
        |name| node.skep(&["service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", name]).ok();
    deploy(1, &["--build", "--plan", "prod"]).fails_saying(1, &["--build cannot be combined with --plan"]);
    deploy(1, &["--build", "prod"]).ok();
    assert_eq!(image("prod_worker"), image("prod_app"));

    let first = image("prod_web");
    deploy(2, &["--build", "staging"]).ok();
    for is_first in [true, false] {
        let redeployed = deploy(2, &["prod"]);
        assert_eq!(redeployed.stderr.contains("prod_app gets another image"), is_first, "{redeployed}");
        assert!(redeployed.stderr.contains("prod_web keeps its image"), "{redeployed}");
        redeployed.ok();
        assert_eq!(image("prod_web"), first);
    }
    deploy(2, &["--build", "prod"]).ok();
    assert_ne!(image("prod_web"), first);
}

#[test]
fn stack_rollback_with_run_jobs_explains_how_to_rerun_an_unchanged_job() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let file = node.home.join("stack.yaml");
    for version in 1..=2 {
        let job = format!("image: busybox, command: 'echo version {version}', deploy: {{mode: replicated-job}}");
        std::fs::write(&file, format!("services: {{job: {{{job}}}}}")).unwrap();
        node.skep(&["stack", "deploy", "--atomic", "-c", file.to_str().unwrap(), "s"]).ok();
    }
    assert!(!node.skep(&["stack", "rollback", "--to", "1", "s"]).ok().contains("job complete"));
    let again = node.skep(&["stack", "rollback", "--to", "1", "--run-jobs", "s"]);
    assert!(again.stderr.contains("`skep service update --force s_job`"), "{again}");
    node.skep(&["service", "update", "--force", "s_job"]).ok();
    assert_eq!(node.skep(&["service", "logs", "s_job"]).ok().matches("version 1").count(), 2);
}

#[test]
fn node_drain_wait_waits_for_replacements_and_reports_unmovable_tasks() {
    let lab = Lab::new(2).unwrap();
    let (manager, worker) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    let create = |name: &str, flags: &str, count| {
        skep(manager, &format!("service create -d --init --name {name} {flags} busybox sleep 1000")).ok();
        swarm::wait_running(manager, name, count);
    };
    skep(manager, "node update --wait node2").fails_saying(1, &["require --availability drain"]);
    skep(manager, "node update --availability pause node1").ok();
    create("web", "--replicas 2", 2);
    create("db", "--mount src=data,dst=/data --volume-on-drain move", 1);
    skep(manager, "node update --availability active node1").ok();
    create("each", "--mode global", 2);
    assert_eq!(skep(manager, "node update --availability drain --wait node2").ok(), "node2");
    assert_eq!((swarm::containers(manager).len(), swarm::containers(worker).len()), (4, 0));

    skep(manager, "node update --availability active node2").ok();
    create("fixed", "--constraint node.hostname==node2", 1);
    skep(manager, "node update --availability drain --timeout 1s node2").fails_saying(1, &["within --timeout"]);
    skep(manager, "node update --availability drain --wait node2")
        .fails_saying(1, &["cannot move", "fixed.1: no suitable node"]);
}

#[test]
fn hostname_resolves_to_rejoined_node_not_its_old_entry() {
    let lab = Lab::new(2).unwrap();
    let (manager, worker) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    skep(worker, "swarm leave").ok();
    swarm::wait_status(manager, "node2", "Down");
    swarm::join(manager, worker, "worker").ok();
    let id = skep(worker, "info --format {{.Swarm.NodeID}}").ok();
    assert_eq!(skep(manager, "node inspect --format {{.ID}} node2").ok(), id);
    skep(manager, "node rm --force node2").fails_saying(1, &["ambiguous"]);
    skep(manager, "node promote node2").ok();
}
