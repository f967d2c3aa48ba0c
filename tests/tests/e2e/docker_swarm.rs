//! A swarm created and managed only through the Docker CLI, from each of its nodes, and through client libraries.

use std::time::Duration;

use skep_tests::api::{Api, finish, script};
use skep_tests::swarm::{fetch, wait_mesh, wait_running};
use skep_tests::{Lab, wait_until};

use crate::docker_libraries::drive_swarm;

/// Serves the API on every node, and spreads the installed Docker CLIs over the nodes.
pub(crate) fn serve(lab: &Lab) -> Vec<Api> {
    let clients = Api::clients();
    let mut apis: Vec<Api> = lab.nodes.iter().map(|node| Api::serve(node, "cli").unwrap()).collect();
    for (api, client) in apis.iter_mut().zip(clients.iter().cycle()) {
        api.client.clone_from(client);
    }
    apis
}

/// Runs a Docker CLI command that updates a node or the swarm, and returns its output. The CLI reads the object first, so the command is
/// retried if the managers changed the object in between.
#[track_caller]
pub(crate) fn change(api: &Api, args: &[&str]) -> String {
    let result = wait_until(Duration::from_secs(60), "what nobody else changes", || match api.docker(args) {
        refused if refused.stderr.contains("update out of sequence") => Err(refused.to_string()),
        result => Ok(result),
    });
    result.ok()
}

#[test]
fn docker_cli_manages_swarm_from_each_node() {
    // Longer timeouts, so that no task moves and the leader does not change.
    let lab = Lab::new(3).unwrap().patient();
    let apis = serve(&lab);
    let [one, two, three] = &apis[..] else { panic!("three nodes") };
    form(&lab, &apis);
    services(&lab, one, two);
    hosts_network(one);
    unheeded_settings(one);
    attachable_bridge(one);
    secrets_and_configs(two);
    drive_swarm(&lab, two);
    stack(&lab, three);
    beside_a_drained_node(&lab, one);

    three.docker(&["swarm", "leave", "--force"]).ok();
    assert_eq!(three.docker(&["info", "-f", "{{.Swarm.LocalNodeState}}"]).ok(), "inactive");
    wait_until(Duration::from_secs(120), "a node to be given up", || {
        let removed = one.docker(&["node", "rm", "--force", "node3"]);
        (removed.code == 0).then_some(()).ok_or(removed.to_string())
    });
}

fn form(lab: &Lab, apis: &[Api]) {
    let output = apis[0].docker(&["swarm", "init", "--advertise-addr", &lab.node(1).address.to_string()]).ok();
    assert!(output.contains("docker swarm join --token SWMTKN-1-"), "{output}");
    let token = apis[0].docker(&["swarm", "join-token", "-q", "manager"]).ok();
    let manager_addr = format!("{}:2377", lab.node(1).address);
    for (api, node) in apis.iter().zip(&lab.nodes).skip(1) {
        let advertise_addr = node.address.to_string();
        let output =
            api.docker(&["swarm", "join", "--token", &token, "--advertise-addr", &advertise_addr, &manager_addr]).ok();
        assert_eq!(output, "This node joined a swarm as a manager.");
    }
    wait_until(Duration::from_secs(60), "all nodes to be ready", || {
        let listed = apis[1].docker(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
        let ready = listed.stdout.lines().filter(|line| line.contains(" Ready ")).count();
        (ready == 3 && listed.stdout.contains("node1 Ready Leader")).then_some(()).ok_or(listed.to_string())
    });
    change(&apis[1], &["node", "update", "--label-add", "disk=fast", "node3"]);
    assert_eq!(apis[2].docker(&["node", "inspect", "-f", "{{.Spec.Labels.disk}}", "self"]).ok(), "fast");
    assert!(apis[2].docker(&["node", "inspect", "--pretty", "self"]).ok().contains("Leader:"));
}

fn services(lab: &Lab, one: &Api, two: &Api) {
    one.docker(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let args = ["--name", "web", "--replicas", "2", "--network", "app", "-p", "8080:80", "-e", "A=b", "nginx"];
    let created = two.docker(&[&["service", "create"], &args[..]].concat()).ok();
    // Newer clients name the service by its id.
    assert!(created.lines().last().is_some_and(|line| line.ends_with(" converged")), "{created}");
    wait_mesh(lab, 8080, "nginx:latest");
    // This is how Shepherd detects that an update changed nothing.
    two.docker(&["service", "update", "-d", "web"]).ok();
    let before = ["service", "inspect", "-f", "{{.PreviousSpec.TaskTemplate.ContainerSpec.Image}}", "web"];
    assert!(two.docker(&before).ok().starts_with("nginx"));
    let update = ["service", "update", "--image", "nginx:alpine", "--env-add", "C=d", "--update-order", "start-first"];
    one.docker(&[&update[..], &["web"]].concat()).ok();
    wait_mesh(lab, 8080, "nginx:alpine");
    two.docker(&["service", "scale", "web=3"]).ok();
    assert_eq!(
        one.docker(&["service", "ls", "--format", "{{.Name}} {{.Replicas}} {{.Ports}}"]).ok(),
        "web 3/3 *:8080->80/tcp"
    );
    let listed =
        two.docker(&["service", "ps", "--filter", "desired-state=running", "--format", "{{.Name}} {{.Node}}", "web"]);
    assert_eq!(listed.ok().lines().count(), 3);
    let node_tasks = one.docker(&["node", "ps", "--format", "{{.Name}}", "node1", "node2", "node3"]).ok();
    assert!(node_tasks.lines().any(|line| line.trim_end() == "web.1"), "{node_tasks}");
    one.docker(&["service", "rollback", "web"]).ok();
    wait_running(lab.node(1), "web", 2);
    assert!(two.docker(&["service", "inspect", "--pretty", "web"]).ok().contains("Replicas:\t2"));
    wait_until(Duration::from_secs(60), "the access log of a visit to the first task", || {
        fetch(lab.node(1), lab.node(1), 8080, "/")?;
        let output = one.docker(&["service", "logs", "web"]).ok();
        output.contains("web.1.").then_some(()).ok_or(output)
    });
    let fetch_args = ["run", "--rm", "--network", "app", "busybox", "wget", "-q", "-O", "-", "http://web/"];
    assert!(two.docker(&fetch_args).ok().contains("Welcome to nginx!"));
    let job = ["service", "create", "--name", "job", "--mode", "replicated-job", "busybox", "echo", "done"];
    assert!(one.docker(&job).ok().contains("job complete"));
    wait_until(Duration::from_secs(60), "the job to be done", || {
        let output = two.docker(&["service", "logs", "--raw", "job"]);
        (output.stdout == "done\n").then_some(()).ok_or(output.to_string())
    });
    let task = two.docker(&["service", "ps", "-q", "job"]).ok();
    assert_eq!(one.docker(&["service", "logs", "--raw", &task]).ok(), "done");
    both_command_lines_agree(lab, one);
    one.docker(&["service", "rm", "web", "job"]).ok();
}

/// On a swarm with the network `app` and the service `web`, whose tasks have been replaced.
fn both_command_lines_agree(lab: &Lab, api: &Api) {
    let node = lab.node(1);
    for name in ["idle10", "idle2"] {
        api.docker(&["service", "create", "-d", "--name", name, "--replicas", "0", "busybox"]).ok();
    }
    let names = ["service", "ls", "--format", "{{.Name}}"];
    let defaults = ["service", "inspect", "-f", "{{.Spec.UpdateConfig.Order}}", "idle2"];
    for args in [&names[..], &defaults[..]] {
        assert_eq!(node.skep(args).ok(), api.docker(args).ok());
    }
    api.docker(&["service", "rm", "idle10", "idle2"]).ok();
    let tasks = node.skep(&["service", "ps", "--format", "table {{.Name}}", "web"]).ok();
    assert!(tasks.contains(" \\_ web."), "{tasks}");
    api.docker(&["run", "-d", "--name", "guest", "--network", "app", "busybox", "sleep", "1000"]).ok();
    let networks = ["ps", "-f", "name=guest", "--format", "{{.Networks}}"];
    assert_eq!([node.skep(&networks).ok(), api.docker(&networks).ok()], ["app", "app"]);
    api.docker(&["rm", "-f", "guest"]).ok();
}

/// Ansible recreates a network whose reported settings differ from the requested ones.
fn attachable_bridge(api: &Api) {
    api.docker(&["network", "create", "--attachable", "own"]).ok();
    assert_eq!(api.docker(&["network", "inspect", "-f", "{{.Attachable}}", "own"]).ok(), "true");
    api.docker(&["network", "rm", "own"]).ok();
}

/// The client looks up the `host` network among the swarm's networks.
fn hosts_network(api: &Api) {
    let networks = || api.docker(&["service", "inspect", "-f", "{{json .Spec.TaskTemplate.Networks}}", "bare"]).ok();
    api.docker(&["service", "create", "-d", "--name", "bare", "--replicas", "0", "--network", "host", "busybox"]).ok();
    assert_eq!(networks(), r#"[{"Target":"host"}]"#);
    api.docker(&["service", "update", "-d", "--network-rm", "host", "bare"]).ok();
    assert_eq!(networks(), "null");
    api.docker(&["service", "rm", "bare"]).ok();
}

/// Stack files contain settings that Docker accepts and ignores.
fn unheeded_settings(api: &Api) {
    let file = "{version: '3.8', networks: {host: {external: true}}, services: {a: {image: busybox, networks: [host], \
                deploy: {mode: global, rollback_config: {failure_action: rollback}, placement: \
                {constraints: [node.id==none], max_replicas_per_node: 1, preferences: [{spread: node.role}]}}}}}";
    let deploy = "echo \"$1\" | \"$0\" stack deploy -c - idle 2>&1";
    for expected in ["Creating service idle_a", "max_replicas_per_node is left out"] {
        let output = finish(api.command("sh").args(["-c", deploy, &api.client.display().to_string(), file])).ok();
        assert!(output.contains(expected), "{output}");
    }
    api.docker(&["stack", "rm", "idle"]).ok();
}

fn secrets_and_configs(api: &Api) {
    for kind in ["secret", "config"] {
        let create = format!("echo a word | \"$0\" {kind} create --label a=b word -");
        finish(api.command("sh").args(["-c", &create, &api.client.display().to_string()])).ok();
        assert_eq!(api.docker(&[kind, "ls", "--filter", "label=a=b", "--format", "{{.Name}}"]).ok(), "word");
        assert_eq!(api.docker(&[kind, "inspect", "-f", "{{.Spec.Name}}", "word"]).ok(), "word");
        api.docker(&[kind, "inspect", "nobody"]).fails_saying(1, &[kind, "nobody"]);
        api.docker(&[kind, "rm", "word"]).ok();
    }
}

/// Deploying again changes only what differs.
fn stack(lab: &Lab, api: &Api) {
    let deploy = |env_value: &str| {
        let mut command = api.command(&api.client);
        command.args(["stack", "deploy", "-c"]).arg(script("stack/stack.yaml")).arg("app").env("WHO", env_value);
        finish(&mut command).ok()
    };
    let output = deploy("us");
    for line in ["Creating network app_front", "Creating secret app_password", "Creating service app_worker"] {
        assert!(output.contains(line), "{output}");
    }
    wait_running(lab.node(1), "app_worker", 3);
    let tasks = || {
        wait_running(lab.node(1), "app_web", 2);
        api.docker(&["service", "ps", "-q", "app_web"]).ok()
    };
    let web = tasks();
    wait_mesh(lab, 8081, "nginx:alpine");
    let page = lab.node(1).get(lab.node(2).at(8081), "/page.html").unwrap();
    assert_eq!(page.text(), "A page of the stack.\n");
    let output = deploy("them");
    assert!(output.contains("Updating service app_web") && output.contains("Updating service app_worker"), "{output}");
    wait_until(Duration::from_secs(60), "the worker with another word", || {
        let output = api.docker(&["service", "logs", "--raw", "app_worker"]);
        let count = output.stdout.lines().filter(|line| line.starts_with("for them at node")).count();
        (count == 3 && output.stdout.contains("a secret word")).then_some(()).ok_or(output.to_string())
    });
    // A task writes output before its node reports it as running.
    wait_running(lab.node(1), "app_worker", 3);
    assert_eq!(tasks(), web, "what has not changed runs on");
    assert_eq!(
        api.docker(&["stack", "services", "app", "--format", "{{.Name}} {{.Replicas}}"]).ok(),
        "app_web 2/2\napp_worker 3/3"
    );
    assert!(api.docker(&["stack", "ps", "app"]).ok().contains("app_web.1"));
    assert_eq!(api.docker(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"]).ok(), "app 2");
    api.docker(&["stack", "rm", "app"]).ok();
    wait_until(Duration::from_secs(60), "the stack to be gone", || {
        let remaining = api.docker(&["network", "ls", "-q", "--filter", "label=com.docker.stack.namespace=app"]);
        remaining.stdout.is_empty().then_some(()).ok_or(remaining.to_string())
    });
}

/// The client waits for every node for which the API lists a task.
fn beside_a_drained_node(lab: &Lab, api: &Api) {
    api.docker(&["service", "create", "-d", "--name", "each", "--mode", "global", "nginx"]).ok();
    wait_running(lab.node(1), "each", 3);
    change(api, &["node", "update", "--availability", "drain", "node3"]);
    wait_running(lab.node(1), "each", 2);
    api.docker(&["service", "update", "--restart-max-attempts", "3", "--update-monitor", "1ms", "each"]).ok();
    api.docker(&["service", "rm", "each"]).ok();
}
