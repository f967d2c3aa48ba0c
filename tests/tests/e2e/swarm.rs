//! A swarm of three nodes: nodes, services, updates, failures of tasks, several managers.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::images::Format;
use skep_tests::images::tutorial::{self, welcome};
use skep_tests::pty::Terminal;
use skep_tests::rogue::{Fault, RogueRegistry};
use skep_tests::swarm::{self, running, wait_mesh, wait_running, wait_status};
use skep_tests::{Lab, Node, wait_until};

fn columns(listed: &str) -> String {
    let header: Vec<&str> = listed.lines().next().unwrap_or_default().split_whitespace().collect();
    header.join(" ")
}

fn images(node: &Node, service: &str) -> BTreeSet<String> {
    running(node, service).into_iter().map(|task| task.image).collect()
}

fn nodes_of(node: &Node, service: &str) -> BTreeSet<String> {
    running(node, service).into_iter().map(|task| task.node).collect()
}

/// Gives the tutorial's service a route, and requests it through every node.
fn serve_over_https(lab: &Lab) {
    let (one, root) = (lab.node(1), lab.directory().join("ca.pem"));
    one.skep(&["swarm", "update", "--proxy", "on"]).ok();
    one.skep(&["service", "update", "-d", "--route-add", "shop.internal:80", "nginx"]).ok();
    fs::write(&root, one.skep(&["route", "ca"]).ok()).unwrap();
    for node in &lab.nodes {
        let curl = format!(
            "curl -fsS --noproxy * --cacert {} --resolve shop.internal:443:{} https://shop.internal",
            root.display(),
            node.address
        );
        let page = wait_until(Duration::from_secs(60), &format!("HTTPS on {}", node.name), || {
            let page = lab.switch.tool(&curl.split(' ').collect::<Vec<_>>());
            page.map_err(|error| format!("{error:#}\n{}", one.skep(&["route", "ls"])))
        });
        assert!(page.contains(&welcome("alpine")), "{page}");
    }
}

/// Forms a three-node swarm with exactly the commands that skep prints.
#[test]
fn swarm_tutorial_works_on_three_nodes() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    let output = swarm::init(one);
    assert!(output.contains("Swarm initialized: current node (") && output.contains(") is now a manager."), "{output}");
    assert!(output.contains("To add a worker to this swarm, run the following command:"), "{output}");
    let printed = output.lines().find(|line| line.contains("swarm join --token")).unwrap();
    let parts: Vec<&str> = printed.split_whitespace().collect();
    assert_eq!(parts[0], "skep", "the printed command can be pasted");
    assert_eq!(*parts.last().unwrap(), format!("{}:2377", one.address));
    for node in [two, three] {
        assert_eq!(node.skep(&parts[1..]).ok(), "This node joined a swarm as a worker.");
    }
    for node in &lab.nodes {
        wait_status(one, &node.name, "Ready");
    }
    let listed = one.skep(&["node", "ls"]).ok();
    assert_eq!(columns(&listed), "ID HOSTNAME STATUS AVAILABILITY MANAGER STATUS ENGINE VERSION");
    let self_row = listed.lines().find(|line| line.contains("node1")).unwrap();
    assert!(self_row.contains(" * ") && self_row.contains("Leader") && self_row.contains("Active"), "{listed}");

    let output =
        one.skep(&["service", "create", "--name", "nginx", "--replicas", "2", "--publish", "8080:80", "nginx"]).ok();
    assert!(output.contains("overall progress: 2 out of 2 tasks"), "{output}");
    assert!(output.contains("verify: Service") && output.contains("converged"), "{output}");
    let listed = one.skep(&["service", "ls"]).ok();
    assert_eq!(columns(&listed), "ID NAME MODE REPLICAS IMAGE PORTS");
    let line: Vec<&str> = listed.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(line[1..].join(" "), "nginx replicated 2/2 nginx:latest *:8080->80/tcp");
    let listed = one.skep(&["service", "ps", "nginx"]).ok();
    assert_eq!(columns(&listed), "ID NAME IMAGE NODE DESIRED STATE CURRENT STATE ERROR PORTS");
    assert_eq!(nodes_of(one, "nginx").len(), 2, "two tasks are spread over two nodes");
    let pretty = one.skep(&["service", "inspect", "--pretty", "nginx"]).ok();
    for parts in [
        "Name:",
        "nginx",
        "Service Mode:",
        "Replicated",
        "Replicas:",
        "UpdateConfig:",
        "PublishedPort = 8080",
        "TargetPort = 80",
        "Endpoint Mode:",
        "nginx:latest@sha256:",
    ] {
        assert!(pretty.contains(parts), "no {parts:?} in:\n{pretty}");
    }
    let image =
        one.skep(&["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "nginx"]).ok();
    assert!(image.starts_with("nginx:latest@sha256:"), "{image}");
    wait_mesh(&lab, 8080, &welcome("latest"));

    let output = one.skep(&["service", "update", "--image", "nginx:alpine", "nginx"]).ok();
    assert!(output.contains("converged"), "{output}");
    assert_eq!(images(one, "nginx"), BTreeSet::from(["nginx:alpine".to_owned()]));
    wait_mesh(&lab, 8080, &welcome("alpine"));
    one.skep(&["service", "update", "--env-add", "COLOUR=blue", "nginx"]).ok();
    wait_running(one, "nginx", 2);
    let holder = lab.nodes.iter().find(|node| nodes_of(one, "nginx").contains(&node.name)).unwrap();
    let container = swarm::container_of(holder, "nginx");
    assert_eq!(holder.skep(&["exec", &container, "sh", "-c", "echo $COLOUR"]).ok(), "blue");

    let output = one.skep(&["service", "scale", "nginx=5"]).ok();
    assert!(output.contains("nginx scaled to 5") && output.contains("converged"), "{output}");
    wait_running(one, "nginx", 5);
    assert_eq!(nodes_of(one, "nginx").len(), 3);
    let logs = wait_until(Duration::from_secs(20), "service logs", || {
        swarm::fetch(one, one, 8080, "/")?;
        let logs = one.skep(&["service", "logs", "nginx"]).ok();
        logs.contains("GET / HTTP/1.1").then_some(logs.clone()).ok_or(logs)
    });
    assert!(logs.contains("nginx.") && logs.contains("@node"), "{logs}");
    serve_over_https(&lab);
    one.skep(&["service", "scale", "nginx=0"]).ok();
    wait_until(Duration::from_secs(60), "no containers", || {
        let all: Vec<String> = lab.nodes.iter().flat_map(swarm::containers).collect();
        all.is_empty().then_some(()).ok_or(format!("{all:?}"))
    });
    let listed = one.skep(&["service", "ls", "--format", "{{.Replicas}}"]).ok();
    assert_eq!(listed, "0/0");
    assert_eq!(one.skep(&["service", "rm", "nginx"]).ok(), "nginx");
    for node in [two, three] {
        assert_eq!(node.skep(&["swarm", "leave"]).ok(), "Node left the swarm.");
    }
    for node in [two, three] {
        wait_status(one, &node.name, "Down");
    }
    assert_eq!(one.skep(&["node", "rm", "node2", "node3"]).ok(), "node2\nnode3");
    assert_eq!(one.skep(&["swarm", "leave", "--force"]).ok(), "Node left the swarm.");
    for node in &lab.nodes {
        wait_until(Duration::from_secs(60), "everything of the swarm to be gone", || {
            let leftovers = node.leftovers();
            leftovers.is_empty().then_some(()).ok_or(format!("{}: {leftovers:#?}", node.name))
        });
    }
    // Form a second swarm on the same hosts.
    swarm::form(&lab, 1);
}

/// Each task finishes only once all have got their signal, so they must be stopped at the same time.
#[test]
fn swarm_leave_gives_all_tasks_their_stop_signal_and_grace_period() {
    let lab = Lab::new(1).unwrap();
    let (node, marks) = (lab.node(1), lab.directory().join("marks"));
    fs::create_dir(&marks).unwrap();
    swarm::init(node);
    let script = "end() { touch /m/got.$HOSTNAME; until [ $(ls /m/got.* | wc -l) = 20 ]; do sleep 1; done; \
                  touch /m/clean.$HOSTNAME; exit; }; trap end USR1; touch /m/up.$HOSTNAME; sleep 1000 & wait";
    let options =
        format!("--stop-signal USR1 --stop-grace-period 60s --mount type=bind,src={},dst=/m", marks.display());
    let create = format!("service create -d --name app --replicas 20 {options} busybox sh -c");
    node.skep(&Vec::from_iter(create.split(' ').chain([script]))).ok();
    let count = || fs::read_dir(&marks).unwrap().count();
    wait_until(Duration::from_secs(60), "the handlers", || (count() == 20).then_some(()).ok_or(count().to_string()));
    node.skep(&["swarm", "leave", "--force"]).ok();
    assert_eq!((count(), node.skep(&["ps", "-aq"]).ok()), (60, String::new()));
}

/// Tasks that fail, nodes that drain, global services, labels and constraints, modes of updating.
#[test]
fn services_react_to_constraints_task_failures_and_node_drain() {
    let lab = Lab::new(3).unwrap();
    let (one, three) = (lab.node(1), lab.node(3));
    swarm::form(&lab, 1);
    let create = |args: &[&str]| {
        let mut all = vec!["service", "create", "-d", "--restart-delay", "100ms", "--name"];
        all.extend_from_slice(args);
        one.skep(&all).ok()
    };
    create(&["web", "--replicas", "3", "nginx"]);
    create(&["everywhere", "--mode", "global", "busybox", "sleep", "1000"]);
    one.skep(&["node", "update", "--label-add", "disk=ssd", "node3"]).ok();
    create(&["picky", "--replicas", "2", "--constraint", "node.labels.disk==ssd", "busybox", "sleep", "1000"]);
    create(&["nowhere", "--constraint", "node.labels.disk==tape", "busybox", "sleep", "1000"]);
    wait_running(one, "web", 3);
    wait_running(one, "everywhere", 3);
    wait_running(one, "picky", 2);
    assert_eq!(nodes_of(one, "picky"), BTreeSet::from(["node3".to_owned()]));
    wait_until(Duration::from_secs(60), "the reason to be told", || {
        let tasks = swarm::tasks(one, "nowhere");
        let is_reported =
            tasks.iter().any(|task| task.current.starts_with("Pending") && task.error.contains("no suitable node"));
        is_reported.then_some(()).ok_or(format!("{tasks:?}"))
    });

    // A task whose process dies is replaced in its slot.
    let task = swarm::container_of(three, "everywhere");
    let pid = three.skep(&["inspect", "--format", "{{.State.Pid}}", &task]).ok();
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(30), "the failure and its replacement", || {
        let tasks = swarm::tasks(one, "everywhere");
        let failed = tasks.iter().any(|task| task.current.starts_with("Failed") && task.error.contains("137"));
        let replaced = running(one, "everywhere").len() == 3;
        (failed && replaced).then_some(()).ok_or(format!("{tasks:#?}"))
    });

    // A drained node's tasks move away; when it is active again, it gets its global tasks back.
    one.skep(&["node", "update", "--availability", "drain", "--stop-tasks", "node3"]).ok();
    wait_until(Duration::from_secs(40), "node3 to be drained", || {
        let remaining = swarm::containers(three);
        remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
    });
    wait_running(one, "web", 3);
    assert_eq!(wait_running(one, "everywhere", 2).len(), 2);
    assert!(!nodes_of(one, "web").contains("node3"));
    assert_eq!(one.skep(&["node", "ls", "--filter", "name=node3", "--format", "{{.Availability}}"]).ok(), "Drain");
    one.skep(&["node", "update", "--availability", "active", "node3"]).ok();
    wait_running(one, "everywhere", 3);
    wait_running(one, "picky", 2);
    let listed = one.skep(&["node", "ps", "node3", "--filter", "desired-state=running", "--format", "{{.Name}}"]).ok();
    assert!(listed.contains("picky.1") && listed.contains("everywhere."), "{listed}");

    // An update to a failing image is paused, and the other tasks keep running.
    one.skep(&[
        "service",
        "update",
        "-d",
        "--update-failure-action",
        "pause",
        "--update-monitor",
        "2s",
        "--args",
        "false",
        "--image",
        "busybox",
        "web",
    ])
    .ok();
    wait_until(Duration::from_secs(60), "the update to be paused", || {
        let state = one.skep(&["service", "inspect", "--format", "{{.UpdateStatus.State}}", "web"]);
        (state.stdout.trim() == "paused").then_some(()).ok_or(state.to_string())
    });
    assert!(images(one, "web").contains("nginx:latest"), "a paused update leaves the rest alone");
    one.skep(&["service", "rollback", "-d", "web"]);
    one.skep(&[
        "service",
        "update",
        "-d",
        "--args",
        "",
        "--image",
        "nginx:alpine",
        "--update-order",
        "start-first",
        "--update-parallelism",
        "2",
        "web",
    ])
    .ok();
    one.skep(&["service", "rm", "web", "everywhere", "picky", "nowhere"]).ok();
    wait_until(Duration::from_secs(40), "no containers", || {
        let all: Vec<String> = lab.nodes.iter().flat_map(swarm::containers).collect();
        all.is_empty().then_some(()).ok_or(format!("{all:?}"))
    });
}

/// With `--with-registry-auth`, credentials are sent with the service; progress is shown on a terminal.
#[test]
fn service_pulls_private_image_only_with_registry_auth() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let address = SocketAddr::new(IpAddr::V4(lab.gateway()), 5001);
    let image = tutorial::busybox("latest", Format::Oci).unwrap();
    let fault = Fault::Basic("someone".to_owned(), "a secret".to_owned());
    let _registry = RogueRegistry::start(&lab.switch, address, &[image], fault).unwrap();
    let reference = format!("{address}/library/busybox");
    one.skep(&["login", "-u", "someone", "-p", "a secret", &address.to_string()]).ok();
    let create = ["service", "create", "--constraint", "node.hostname==node2", "--restart-delay", "100ms"];
    let create_with = |flags: &[&str]| {
        let mut all = create.to_vec();
        all.extend_from_slice(flags);
        all.extend_from_slice(&[&reference, "sleep", "100000"]);
        one.command(&all)
    };
    let command = create_with(&["--name", "known", "--with-registry-auth"]);
    let mut terminal = Terminal::start(&command, 30, 100).unwrap();
    terminal.expect("overall progress: 1 out of 1 tasks").unwrap();
    assert_eq!(terminal.finish().unwrap(), 0);
    assert!(terminal.screen().contains("converged"), "{}", terminal.screen());
    let login = ["login", "-u", "someone", "-p", "a secret", &address.to_string()];
    let renewed = "The swarm's services pull with the new credentials, too.";
    let relogin = one.skep(&login);
    assert!(relogin.code == 0 && relogin.stderr.contains(renewed), "{relogin}");
    an_old_password_is_found_out(&lab, &address.to_string());
    one.skep(&["service", "rm", "known"]).ok();
    assert!(!one.skep(&login).stderr.contains(renewed), "no service uses them any more");
    wait_until(Duration::from_secs(30), "the image to be out of use", || {
        // While a container exists, `rmi` only removes the image's names.
        let containers = lab.node(2).skep(&["ps", "-a", "-q"]).ok();
        if !containers.is_empty() {
            return Err(containers);
        }
        // Pulled by digest, it has no tag.
        let image = lab.node(2).skep(&["images", "-q"]).ok();
        let removed = lab.node(2).skep(&["rmi", "-f", &image]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
    skep_tests::program::run(&mut create_with(&["--name", "unknown", "-d"])).unwrap().ok();
    wait_until(Duration::from_secs(30), "the refusal to be told", || {
        let tasks = swarm::tasks(one, "unknown");
        let is_reported = tasks.iter().any(|task| task.current.starts_with("Rejected") && !task.error.is_empty());
        is_reported.then_some(()).ok_or(format!("{tasks:?}"))
    });

    // A stack deployed without credentials gets them when it is redeployed with them.
    let placed = "{placement: {constraints: [node.hostname==node2]}, restart_policy: {delay: 100ms}}";
    let file = lab.directory().join("stack.yaml");
    let text = format!("services:\n  web: {{image: \"{reference}\", command: sleep 100000, deploy: {placed}}}\n");
    fs::write(&file, text).unwrap();
    for flags in [&[][..], &["--with-registry-auth"]] {
        one.skep(&[&["stack", "deploy", "-d", "-c", file.to_str().unwrap()], flags, &["app"]].concat()).ok();
    }
    wait_running(one, "app_web", 1);
}

/// An outdated password is detected, so that it does not replace the password of the account's other services.
fn an_old_password_is_found_out(lab: &Lab, registry: &str) {
    let directory = lab.directory().join("old");
    fs::create_dir(&directory).unwrap();
    // The `auth` value is `someone:old` in base64.
    let old = serde_json::json!({"auths": {registry: {"auth": "c29tZW9uZTpvbGQ="}}});
    fs::write(directory.join("config.json"), old.to_string()).unwrap();
    let mut update = lab.node(1).command(&["service", "update", "-d", "--with-registry-auth", "known"]);
    let output = skep_tests::program::run(update.env("DOCKER_CONFIG", &directory)).unwrap();
    assert!(output.code == 0 && output.stderr.contains("for these credentials"), "{output}");
}

/// Tokens, roles, three managers, commands sent to a follower.
#[test]
fn followers_serve_commands_and_rotated_join_token_replaces_old_one() {
    // Longer timeouts, so that the leader does not change.
    let lab = Lab::new(3).unwrap().patient();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 3);
    let status = |node: &str| {
        let filter = format!("name={node}");
        one.skep(&["node", "ls", "--filter", &filter, "--format", "{{.ManagerStatus}}"]).ok()
    };
    assert_eq!(status("node1"), "Leader");
    wait_until(Duration::from_secs(60), "all managers to be reachable", || {
        let both = format!("{} {}", status("node2"), status("node3"));
        (both == "Reachable Reachable").then_some(()).ok_or(both)
    });
    // A follower serves writes and reads.
    two.skep(&["service", "create", "-d", "--name", "web", "nginx"]).ok();
    assert_eq!(three.skep(&["service", "ls", "-q"]).ok(), one.skep(&["service", "ls", "-q"]).ok());
    wait_running(three, "web", 1);

    let token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    assert!(token.starts_with("SWMTKN-1-") && token.len() == 9 + 50 + 1 + 25, "{token}");
    let output = one.skep(&["swarm", "join-token", "worker"]).ok();
    assert!(output.contains(&format!("skep swarm join --token {token} {}:2377", one.address)), "{output}");
    let rotated = two.skep(&["swarm", "join-token", "-q", "--rotate", "worker"]).ok();
    assert_ne!(token, rotated);

    assert_eq!(one.skep(&["node", "demote", "node3"]).ok(), "Manager node3 demoted in the swarm.");
    three.skep(&["swarm", "leave"]).ok();
    wait_status(one, "node3", "Down");
    one.skep(&["node", "rm", "node3"]).ok();
    let manager_addr = format!("{}:2377", one.address);
    three.skep(&["swarm", "join", "--token", &token, &manager_addr]).fails_saying(1, &["token"]);
    three.skep(&["swarm", "join", "--token", &rotated, &manager_addr]).ok();
    wait_status(one, "node3", "Ready");
    assert_eq!(one.skep(&["node", "promote", "node3"]).ok(), "Node node3 promoted to a manager in the swarm.");
    wait_until(Duration::from_secs(90), "node3 to be a manager", || {
        let status = status("node3");
        (status == "Reachable").then_some(()).ok_or(status)
    });
    three.skep(&["service", "scale", "-d", "web=2"]).ok();
    wait_running(three, "web", 2);
    let inspected = one.skep(&["node", "inspect", "--pretty", "self"]).ok();
    assert!(inspected.contains("Hostname:") && inspected.contains("node1"), "{inspected}");
}

#[test]
fn empty_flag_value_unsets_service_or_swarm_setting() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let run = |line: &str| one.skep(&line.split(' ').collect::<Vec<_>>()).ok();
    run("service create -d --no-resolve-image --replicas 0 --name web --limit-memory 64m busybox");
    let service: &[&str] = &["service", "inspect", "--format", "{{json .Spec}}", "web"];
    let cluster: &[&str] = &["info", "--format", "{{json .Swarm.Cluster.Spec}}"];
    for (change, value, inspect_args, marker) in [
        ("service update -d web --log-driver", "local", service, "LogDriver"),
        ("service update -d web --memory-swap", "0", service, "SwapBytes"),
        ("swarm update --external-ca", "protocol=cfssl,url=https://signer.test", cluster, "signer.test"),
    ] {
        for value in [value, ""] {
            run(&format!("{change}={value}"));
            let spec = one.skep(inspect_args).ok();
            assert_eq!(spec.contains(marker), !value.is_empty(), "{change}={value}: {spec}");
        }
    }
}
