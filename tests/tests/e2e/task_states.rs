//! What `service ps` says about failures, and what becomes of tasks that are paused or whose machine joins again.

use std::time::Duration;

use skep_tests::{Lab, swarm, wait_until};

use crate::volume_moves::{skep, wait_output};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn service_ps_shows_the_output_of_a_failed_health_check() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let check = ["--health-cmd", "echo $WHY; exit 1", "--health-interval", "200ms", "--health-retries", "1"];
    let env_template = r#"WHY={{join "-" .Service.Name "cold"}}"#;
    node.skep(
        &[
            &["service", "create", "-d", "--name", "sick", "--init", "-e", env_template],
            &check[..],
            &["busybox", "sleep", "1000"],
        ]
        .concat(),
    )
    .ok();
    wait_until(LIMIT, "the output of the health check", || {
        let shown = node.skep(&["service", "ps", "sick"]).ok();
        shown.contains("\"unhealthy: sick-cold\"").then_some(()).ok_or(shown)
    });
}

#[test]
fn paused_task_leaves_load_balancer_until_unpaused() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["network", "create", "-d", "overlay", "--attachable", "net"]).ok();
    node.skep(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "2",
        "--network",
        "net",
        "-p",
        "8080:80",
        "nginx",
    ])
    .ok();
    swarm::wait_running(node, "web", 2);
    let task = swarm::container_of(node, "web");
    node.skep(&["run", "-d", "--init", "--name", "client", "--network", "net", "busybox", "sleep", "1000"]).ok();
    for (verb, serving) in [("pause", 1), ("unpause", 2)] {
        node.skep(&[verb, &task]).ok();
        wait_until(LIMIT, &format!("{serving} tasks to serve"), || {
            let addresses = swarm::lookup(node, "client", "tasks.web");
            (addresses.len() == serving).then_some(()).ok_or(format!("{addresses:?}"))
        });
        wait_until(LIMIT, "every request to be answered", || {
            (0..6).try_for_each(|_| swarm::fetch(node, node, 8080, "/").map(drop))
        });
    }
    assert_eq!(swarm::tasks(node, "web").len(), 2, "no task was replaced");
}

#[test]
fn rejoining_node_keeps_its_labels_and_volumes() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let (manager, worker) = (lab.node(1), lab.node(2));
    let old = manager.skep(&["node", "inspect", "-f", "{{.ID}}", "node2"]).ok();
    manager.skep(&["node", "update", "--label-add", "disk=ssd", "node2"]).ok();
    let placement = ["--constraint", "node.labels.disk==ssd", "--volume-affinity", "--mount", "src=data,dst=/d"];
    let program = ["busybox", "sh", "-c", "echo run >>/d/runs; exec sleep 1000"];
    manager.skep(&[&["service", "create", "-d", "--init", "--name", "db"], &placement[..], &program].concat()).ok();
    swarm::wait_running(manager, "db", 1);
    worker.skep(&["swarm", "leave", "--force"]).ok();
    swarm::wait_status(manager, "node2", "Down");
    swarm::join(manager, worker, "worker").ok();
    wait_until(LIMIT, "the task to run on its volume again", || {
        let runs = worker.skep(&["run", "--rm", "-v", "data:/d", "busybox", "cat", "/d/runs"]).ok();
        (runs == "run\nrun").then_some(()).ok_or(runs)
    });
    manager.skep(&["node", "rm", &old]).ok();
    assert_eq!(swarm::running(manager, "db")[0].node, "node2");
}

#[test]
fn service_ps_shows_the_reason_why_each_task_failed_or_is_pending() {
    let lab = Lab::new(1).unwrap().patient();
    let node = lab.node(1);
    swarm::init(node);
    // Each service is named after its reason.
    let services = [
        ("exited", "busybox false"),
        ("start-failed", "busybox /missing"),
        ("image-unavailable", "--no-resolve-image busybox:missing"),
        ("no-suitable-node", "--constraint node.labels.a==b busybox true"),
        ("out-of-memory", "--limit-memory 16M busybox dd if=/dev/zero of=/dev/null bs=200M"),
        ("unhealthy", "--init --health-cmd false --health-interval 200ms --health-retries 1 busybox sleep 1000"),
        ("dependency-pending", "--after no-suitable-node=started busybox true"),
    ];
    for (name, arguments) in services {
        skep(node, &format!("service create -d --restart-condition none --name {name} {arguments}")).ok();
    }
    for (name, _) in services {
        wait_output(node, &format!("service ps --format {{{{.Reason}}}} {name}"), name);
    }
    let labels = |service: &str| {
        let task = skep(node, &format!("service ps -q {service}")).ok();
        node.skep(&["inspect", "--format", "{{json .Labels}}", &task]).ok()
    };
    node.kill_agent();
    node.start_agent().unwrap();
    swarm::wait_leader(&lab);
    skep(node, "node update --label-add a=b node1").ok();
    wait_output(node, "service ps no-suitable-node", "Complete");
    assert_eq!(labels("no-suitable-node"), "{}");
    assert_eq!(labels("start-failed"), r#"{"skep.reason":"start-failed"}"#);
}
