//! Task placement: node labels and resources, service constraints, and the reasons for pending tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_tests::pty::Terminal;
use skep_tests::swarm::{self, Task, wait_running, wait_status};
use skep_tests::{Finished, Lab, Node, wait_until};

const SLEEP: [&str; 3] = ["busybox", "sleep", "100000"];

fn create(node: &Node, flags: &[&str]) -> Finished {
    node.skep(&[&["service", "create", "-d"], flags, &SLEEP].concat())
}

fn nodes_of(tasks: &[Task]) -> BTreeSet<&str> {
    tasks.iter().map(|task| task.node.as_str()).collect()
}

/// Waits until a task of `service` is waiting with a reason that contains `expected`.
#[track_caller]
fn wait_reason(node: &Node, service: &str, expected: &str) {
    // Changed numbers in a reason are only written every 30 seconds.
    wait_until(Duration::from_secs(60), &format!("{service} to wait because of {expected:?}"), || {
        let tasks = swarm::tasks(node, service);
        let waits = |task: &Task| ["Pending", "Preparing", "Ready"].iter().any(|state| task.current.starts_with(state));
        let is_reported = tasks.iter().any(|task| waits(task) && task.error.contains(expected));
        is_reported.then_some(()).ok_or(format!("{tasks:#?}"))
    });
}

/// A node with two GPUs, named by index and by UUID as NVIDIA's generator does.
fn install_gpus(node: &Node) {
    let device = |(name, index): (&str, &str)| {
        format!(
            "{{name: '{name}', containerEdits: {{deviceNodes: [{{path: /dev/nvidia{index}, hostPath: /dev/null}}]}}}}"
        )
    };
    let devices =
        [("0", "0"), ("1", "1"), ("GPU-45cbf7b3-f919", "0"), ("GPU-9a1d2c44-0b7e", "1"), ("all", "ctl")].map(device);
    std::fs::create_dir_all(node.root.join("cdi")).unwrap();
    let spec = format!("{{cdiVersion: 0.6.0, kind: nvidia.com/gpu, devices: [{}]}}", devices.join(", "));
    std::fs::write(node.root.join("cdi/nvidia.yaml"), spec).unwrap();
}

/// The GPU devices of each running task.
fn gpus_of_tasks(node: &Node) -> Vec<String> {
    let list = |name: &String| node.skep(&["exec", name, "sh", "-c", "echo /dev/nvidia*"]).ok();
    let mut devices = Vec::from_iter(swarm::containers(node).iter().map(list));
    devices.sort();
    devices
}

#[test]
fn replicas_that_count_gpus_get_their_own_or_wait() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    install_gpus(node);
    swarm::init(node);
    let page = crate::manual::read_page(&lab, "docs/services.md");
    let stack = page.split("## Use GPUs").nth(1).unwrap().split("```").nth(1).unwrap().trim_start_matches("yaml");
    let file = node.home.join("stack.yaml");
    std::fs::write(&file, stack.replace("example/model", "busybox\n    command: sleep 1000")).unwrap();
    node.skep(&["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "ai"]).ok();
    wait_running(node, "ai_model", 2);
    assert_eq!(gpus_of_tasks(node), ["/dev/nvidia0", "/dev/nvidia1"]);
    create(node, &["--name", "third", "--generic-resource", "nvidia.com-gpu=1"]).ok();
    wait_reason(node, "third", "nvidia.com-gpu: needs 1, most free 0");
}

#[test]
fn generic_resource_that_names_a_gpu_gives_the_task_its_device() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    install_gpus(node);
    let units = ["GPU-45cbf7b3", "GPU-9a1d2c44-0b7e", "GPU-deadbeef"]
        .map(|unit| format!("--node-generic-resource=NVIDIA-GPU={unit}"));
    let address = format!("--advertise-addr={}", node.address);
    node.skep(&["swarm", "init", &address, &units[0], &units[1], &units[2]]).ok();
    create(node, &["--name", "cards", "--replicas", "3", "--generic-resource", "NVIDIA-GPU=1"]).ok();
    wait_running(node, "cards", 2);
    assert_eq!(gpus_of_tasks(node), ["/dev/nvidia0", "/dev/nvidia1"]);
    wait_reason(node, "cards", "no CDI file on this node defines the GPU NVIDIA-GPU=GPU-deadbeef");
    create(node, &["--name", "counted", "--generic-resource", "nvidia.com-gpu=1"]).ok();
    wait_reason(node, "counted", "nvidia.com-gpu: needs 1");
}

#[test]
fn tasks_are_placed_by_node_labels_and_generic_resources() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let address = one.address.to_string();
    let node_flags = ["--label", "disk=ssd", "--node-generic-resource", "GPU=a", "--node-generic-resource", "GPU=b"];
    one.skep(&[&["swarm", "init", "--advertise-addr", &address], &node_flags[..]].concat()).ok();
    let token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let manager_addr = format!("{address}:2377");
    std::fs::create_dir_all(two.root.join("cdi")).unwrap();
    let card = "{cdiVersion: 0.6.0, kind: skep.test/card, devices: [{name: a, containerEdits: {env: [CARD=a]}}]}";
    std::fs::write(two.root.join("cdi/card.yaml"), card).unwrap();
    two.skep(&["swarm", "join", "--token", &token, "--label", "disk=hdd", &manager_addr]).ok();
    wait_status(one, "node2", "Ready");
    one.skep(&["node", "update", "--label-add", "ssd_gb=200", "node2"]).ok();
    let inspected = one.skep(&["node", "inspect", "--pretty", "node1"]).ok();
    assert!(inspected.contains("GPU=a GPU=b") && inspected.contains(" - disk=ssd"), "{inspected}");

    create(one, &["--name", "cards", "--replicas", "3", "--generic-resource", "GPU=1"]).ok();
    assert_eq!(nodes_of(&wait_running(one, "cards", 2)), BTreeSet::from(["node1"]));
    let assigned = |name: &String| one.skep(&["exec", name, "sh", "-c", "echo $DOCKER_RESOURCE_GPU"]).ok();
    let assigned: BTreeSet<String> = swarm::containers(one).iter().map(assigned).collect();
    assert_eq!(assigned, BTreeSet::from(["a".to_owned(), "b".to_owned()]), "no card is given twice");
    wait_reason(one, "cards", "insufficient resources on 2 nodes (GPU: needs 1, most free 0 on ");

    create(one, &["--name", "named", "--device", "skep.test/card=a"]).ok();
    assert_eq!(nodes_of(&wait_running(one, "named", 1)), BTreeSet::from(["node2"]));
    let container = swarm::container_of(two, "named");
    assert_eq!(two.skep(&["exec", &container, "sh", "-c", "echo $CARD"]).ok(), "a");
    let inspected = one.skep(&["service", "inspect", "--pretty", "named"]).ok();
    assert!(inspected.contains("Devices:\n skep.test/card=a\n"), "{inspected}");
    assert!(two.skep(&["info"]).ok().contains(" Discovered Devices:\n  cdi: skep.test/card=a\n"));
    one.skep(&[
        "service",
        "update",
        "-d",
        "--device-rm",
        "skep.test/card=a",
        "--device-add",
        "skep.test/card=b",
        "named",
    ])
    .ok();
    wait_reason(one, "named", "no suitable node (devices missing on 2 nodes (skep.test/card=b on 2))");

    for (name, constraint) in [
        ("like", "engine.labels.disk==h*"),
        ("many", "node.labels.ssd_gb>=100"),
        ("list", "node.hostname in (x, node2)"),
    ] {
        create(one, &["--name", name, "--constraint", constraint]).ok();
        assert_eq!(nodes_of(&wait_running(one, name, 1)), BTreeSet::from(["node2"]), "{constraint}");
    }
    create(one, &["--name", "apart", "--replicas", "2", "--constraint", "service!=list"]).ok();
    assert_eq!(nodes_of(&wait_running(one, "apart", 2)), BTreeSet::from(["node1"]));
    create(one, &["--name", "never", "--constraint", "node.labels.ssd_gb>=300"]).ok();
    wait_reason(one, "never", "scheduling constraints not satisfied on 2 nodes (node.labels.ssd_gb>=300 on 2)");

    for (flag, value, expected) in [
        ("--placement-pref", "spread=node.shoe", "'spread=node.shoe'"),
        ("--placement-pref", "pack=node.id", "unsupported placement preference pack"),
        ("--constraint", "node.shoe==42", "the key must be node.id"),
        ("--generic-resource", "GPU=a", "give a number"),
    ] {
        let refused = create(one, &[flag, value]);
        assert!(refused.code != 0 && refused.stderr.contains(expected), "{refused}");
    }
}

#[test]
fn service_rebalance_moves_tasks_to_idle_node() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["node", "update", "--availability", "pause", "node2"]).ok();
    create(one, &["--name", "web", "--replicas", "4", "--update-monitor", "500ms"]).ok();
    assert_eq!(nodes_of(&wait_running(one, "web", 4)), BTreeSet::from(["node1"]));
    one.skep(&["node", "update", "--availability", "active", "node2"]).ok();
    assert_eq!(one.skep(&["service", "rebalance", "web"]).ok(), "web: 2 tasks moved");
    assert_eq!(nodes_of(&wait_running(one, "web", 4)).len(), 2);
    assert_eq!(
        one.skep(&["service", "rebalance", "web"]).ok(),
        "web: no task moved: each is where a new one would go, or failed there"
    );
}

#[test]
fn autoscaler_adds_tasks_to_service_with_high_cpu() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["swarm", "update", "--dispatcher-heartbeat", "1s"]).ok();
    let flags = ["--autoscale-min", "1", "--autoscale-max", "2", "--autoscale-cpu", "50", "--limit-cpu", "0.1"];
    let busy = ["busybox", "sh", "-c", "while :; do :; done"];
    one.skep(&[&["service", "create", "-d", "--name", "busy"], &flags[..], &busy].concat()).ok();
    wait_running(one, "busy", 2);
    let listed = one.skep(&["service", "ls", "--format", "{{.Replicas}}"]).ok();
    assert_eq!(listed, "2/2 (autoscale 1-2)");
    let refused = one.skep(&["service", "update", "--autoscale-min", "5", "busy"]);
    assert!(refused.code != 0 && refused.stderr.contains("invalid range of 5 to 2 tasks"), "{refused}");
    let format = "{{with .AutoscaleStatus}}{{.Replicas}} since {{.ChangedAt}}{{end}}";
    let followed = || one.skep(&["service", "inspect", "--format", format, "busy"]).ok();
    let before = followed();
    // The spec has had 1 replica all along.
    one.skep(&["service", "scale", "-d", "busy=1"]).ok();
    wait_until(Duration::from_secs(20), "it to have grown from 1 anew", || {
        let now = followed();
        (now != before && now.starts_with("2 ")).then_some(()).ok_or(now)
    });
    one.skep(&["service", "update", "-d", "--autoscale-max", "0", "busy"]).ok();
    assert_eq!(one.skep(&["service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", "busy"]).ok(), "2");
    one.skep(&["service", "update", "-d", "--replicas", "1", "busy"]).ok();
    wait_running(one, "busy", 1);
}

#[test]
fn tasks_wait_for_dependency_and_stay_on_their_volume_node() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let health = ["--health-cmd", "test -e /well", "--health-interval", "500ms", "--health-retries", "1000"];
    create(one, &[&["--name", "db", "--constraint", "node.hostname==node1"], &health[..]].concat()).ok();
    create(one, &["--name", "web", "--after", "db=healthy"]).ok();
    wait_reason(one, "web", "waits for service db to be healthy");
    let refused = one.skep(&["service", "update", "-d", "--after", "web=started", "db"]);
    assert!(refused.code != 0 && refused.stderr.contains("web waits for db"), "{refused}");
    let container = wait_until(Duration::from_secs(20), "the container of db", || {
        let containers = swarm::containers(one);
        containers.iter().find(|name| name.starts_with("db.")).cloned().ok_or(format!("{containers:?}"))
    });
    one.skep(&["exec", &container, "touch", "/well"]).ok();
    wait_running(one, "web", 1);
    one.skep(&["service", "rm", "db"]).ok();
    let update = one.command(&["service", "update", "--env-add", "A=1", "web"]);
    let mut terminal = Terminal::start(&update, 30, 100).unwrap();
    terminal.expect("waits for service db, which does not exist").unwrap();

    create(one, &["--name", "files", "--mount", "source=files,target=/files", "--volume-affinity"]).ok();
    let home = wait_running(one, "files", 1).remove(0).node;
    one.skep(&["service", "exec", "files", "touch", "/files/one"]).ok();
    one.skep(&["node", "update", "--availability", "drain", "--stop-tasks", &home]).ok();
    wait_reason(one, "files", &format!("its volumes are on {home}: no suitable node"));
    one.skep(&["node", "update", "--availability", "active", &home]).ok();
    assert_eq!(wait_running(one, "files", 1)[0].node, home);
}

#[test]
fn killed_task_restarts_with_the_old_spec_if_the_job_that_its_update_awaits_has_failed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    let job = ["--name", "migrate", "--mode", "replicated-job", "--restart-condition", "none", "busybox", "true"];
    node.skep(&[&["service", "create", "-d"], &job[..]].concat()).ok();
    create(node, &["--name", "app", "--after", "migrate=completed", "-e", "V=1", "--restart-delay", "100ms"]).ok();
    wait_running(node, "app", 1);
    node.skep(&["service", "update", "-d", "--args", "false", "migrate"]).ok();
    node.skep(&["service", "update", "-d", "--env-add", "V=2", "app"]).ok();
    let running = || node.skep(&["ps", "-q", "--filter", "name=app."]).ok();
    let first = running();
    node.skep(&["kill", &first]).ok();
    let second = wait_until(Duration::from_secs(30), "a replacement", || {
        Some(running()).filter(|id| !id.is_empty() && *id != first).ok_or(format!("{:#?}", swarm::tasks(node, "app")))
    });
    assert_eq!(node.skep(&["exec", &second, "sh", "-c", "echo $V"]).ok(), "1");
    let failed = node.skep(&["service", "update", "--env-add", "V=3", "app"]);
    assert!(failed.code != 0 && failed.stderr.contains("service migrate has failed"), "{failed}");
    node.skep(&["service", "rollback", "app"]).ok();
    assert_eq!(running(), second);
}
