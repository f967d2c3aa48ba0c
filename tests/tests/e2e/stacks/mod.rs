//! Typical Compose files run by skep itself, on one host and on a swarm.

mod config;
mod directories;
mod lifecycle;
mod scripts;
mod up;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use skep_tests::api::{finish, script};
use skep_tests::images::{Format, Image, tutorial};
use skep_tests::pty::Terminal;
use skep_tests::{Finished, Lab, Node, program, swarm, wait_until};

/// The lab's nodes have no `PATH`.
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// A project of `tests/clients` on a node, copied to where containers may write.
struct Project<'a> {
    node: &'a Node,
    directory: PathBuf,
    /// The socket that monitoring containers get as Docker's socket.
    socket: PathBuf,
}

impl<'a> Project<'a> {
    fn new(lab: &'a Lab, name: &str) -> Self {
        let directory = lab.directory().join(name);
        program::run(Command::new("cp").arg("-r").arg(script(name)).arg(&directory)).unwrap().ok();
        Self { node: lab.node(1), directory, socket: lab.directory().join("docker.sock") }
    }

    /// A project that consists of a single file.
    fn written(lab: &'a Lab, name: &str, text: &str) -> Self {
        let directory = lab.directory().join(name);
        fs::create_dir(&directory).unwrap();
        let project = Self { node: lab.node(1), directory, socket: lab.directory().join("docker.sock") };
        project.file("compose.yaml", text);
        project
    }

    fn file(&self, name: &str, text: &str) {
        fs::write(self.directory.join(name), text).unwrap();
    }

    #[track_caller]
    fn run(&self, args: &[&str]) -> Finished {
        let mut command = self.node.command(args);
        finish(command.current_dir(&self.directory).env("PATH", PATH).env("SOCKET", &self.socket))
    }

    #[track_caller]
    fn compose(&self, args: &[&str]) -> Finished {
        self.run(&[&["compose"], args].concat())
    }
}

fn page(node: &Node) -> Result<String, String> {
    let response = node.namespace.tool(&["curl", "-sS", "--max-time", "5", "http://127.0.0.1:8090/"]);
    response.map_err(|error| error.to_string())
}

#[test]
fn compose_files_run_on_single_host() {
    let lab = Lab::new(1).unwrap();
    let _socket = UnixListener::bind(lab.directory().join("docker.sock")).unwrap();
    shop(&lab);

    let blog = Project::new(&lab, "blog");
    let output = blog.compose(&["up", "--no-color", "--exit-code-from", "backup"]).ok();
    assert!(output.contains("/var/lib/db") && output.contains("a post"), "{output}");
    blog.compose(&["down", "-v"]).ok();

    let agent = Project::new(&lab, "agent");
    agent.compose(&["up", "-d"]).ok();
    wait_until(Duration::from_secs(30), "what it sees", || {
        let output = agent.compose(&["logs", "--no-color"]).ok();
        let all = ["node1", "/host/proc/1/comm", "there"].iter().all(|expected| output.contains(expected));
        all.then_some(()).ok_or(output)
    });
    agent.compose(&["exec", "-T", "agent", "grep", "collector", "/etc/hosts"]).ok();
    agent.compose(&["down", "-t", "0"]).ok();
    steps(&lab);
    together(&lab);
    daily(&lab);
    inline(&lab);
    hooks(&lab);
    kept(&lab);
    nothing_is_left(lab.node(1));
}

/// One service completes before the tests start; another runs alongside them and has no log.
const STEPS: &str = "services:\n  first: {image: busybox, command: \"true\"}\n  quiet:\n    image: busybox\n    \
                     command: sleep 1000\n    stop_signal: SIGKILL\n    logging: {driver: none}\n    \
                     volumes: [\"kept:/kept\"]\n  inside:\n    image: busybox\n    command: sleep 1000\n    \
                     stop_signal: SIGKILL\n    network_mode: service:quiet\n  tests:\n    image: busybox\n    \
                     command: sh -c 'exit 3'\n    depends_on: {first: {condition: service_completed_successfully}}\n\
                     volumes:\n  kept: {external: true, name: steps_kept}\n";

fn steps(lab: &Lab) {
    let steps = Project::written(lab, "steps", STEPS);
    steps.run(&["volume", "create", "--label", "com.docker.compose.project=steps", "steps_kept"]).ok();
    steps.compose(&["up", "--exit-code-from", "tests"]).fails(3);

    let up_subset = ["up", "-d", "quiet", "inside"];
    let id = |service: &str| steps.compose(&["ps", "-q", service]).ok();
    steps.compose(&up_subset).ok();
    let (quiet, inside) = (id("quiet"), id("inside"));
    assert!(!quiet.is_empty() && !inside.is_empty());
    // A container that shares another's network namespace is recreated along with it.
    steps.compose(&["up", "-d", "--force-recreate", "quiet"]).ok();
    steps.compose(&up_subset).ok();
    assert_ne!(id("inside"), inside);

    // Simulate a recreation that was killed before it renamed the new container.
    let quiet = id("quiet");
    let name = || steps.run(&["inspect", "--format", "{{.Name}}", &id("quiet")]).ok();
    let short: String = quiet.chars().take(12).collect();
    steps.run(&["rename", &quiet, &format!("{short}_steps-quiet-1")]).ok();
    steps.compose(&up_subset).ok();
    assert_eq!(name(), "/steps-quiet-1");

    // A container that cannot be replaced keeps running.
    let run_outsider = ["run", "-d", "--name", "guest", "--network", "steps_default", "busybox", "sleep", "1000"];
    steps.run(&run_outsider).ok();
    let quiet = id("quiet");
    steps.file("compose.yaml", &STEPS.replace("  quiet:\n", "  quiet:\n    container_name: guest\n"));
    let refused = steps.compose(&["up", "-d", "quiet"]);
    assert!(refused.code != 0, "{refused}");
    assert_eq!(id("quiet"), quiet);
    steps.compose(&["restart", "quiet"]).ok();
    assert_eq!(id("quiet"), quiet);

    // `down` removes neither resources that are in use nor external ones.
    let output = steps.compose(&["down", "-v"]);
    assert!(output.code == 0 && output.stderr.contains("steps_default  Resource is still in use"), "{output}");
    steps.run(&["rm", "-f", "guest"]).ok();
    steps.run(&["network", "rm", "steps_default"]).ok();
    steps.run(&["volume", "rm", "steps_kept"]).ok();
}

/// Of two services that need a third, one is to be restarted with it.
const TOGETHER: &str = "x-idle: &idle {image: busybox, command: sleep 1000, stop_signal: SIGKILL}\nservices:\n  db: {<<: *idle}\n  \
                        app: {<<: *idle, depends_on: {db: {condition: service_started, restart: true}}}\n  \
                        other: {<<: *idle, depends_on: [db]}\n";

fn together(lab: &Lab) {
    let project = Project::written(lab, "together", TOGETHER);
    let start_info = |service: &str| {
        let name = format!("together-{service}-1");
        project.run(&["inspect", "--format", "{{.Id}} {{.State.StartedAt}}", &name]).ok()
    };
    let id = |start_info: &str| start_info.split(' ').next().unwrap().to_owned();
    project.compose(&["up", "-d"]).ok();
    let (app, other) = (start_info("app"), start_info("other"));
    project.file("compose.yaml", &TOGETHER.replace("db: {<<: *idle}", "db: {<<: *idle, environment: {A: b}}"));
    project.compose(&["up", "-d"]).ok();
    let restarted = start_info("app");
    assert!(restarted != app && id(&restarted) == id(&app), "{app}: {restarted}");
    project.compose(&["restart", "db"]).ok();
    assert_ne!(start_info("app"), restarted);
    assert_eq!(start_info("other"), other);
    project.compose(&["down"]).ok();
}

/// Programs that run once a container has started, and before it stops.
const HOOKS: &str = "services:\n  a:\n    image: busybox\n    command: sleep 1000\n    stop_signal: SIGKILL\n    \
                     volumes: [\"./said:/said\"]\n    pre_stop: [{command: sh -c 'echo ends >>/said/log'}]\n    \
                     post_start: [{command: sh -c 'echo $$WHAT >>/said/log', environment: {WHAT: begun}}]\n";

fn hooks(lab: &Lab) {
    let project = Project::written(lab, "hooks", HOOKS);
    project.compose(&["up", "-d"]).ok();
    project.compose(&["down"]).ok();
    assert_eq!(fs::read_to_string(project.directory.join("said/log")).unwrap(), "begun\nends\n");
    project.file("compose.yaml", &HOOKS.replace("echo $$WHAT", "exit 3; echo"));
    project.compose(&["up", "-d"]).fails_saying(1, &["post_start hook", "exited (3)"]);
    project.compose(&["down"]).ok();
}

#[test]
fn stack_tasks_run_post_start_and_pre_stop_hooks() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let project = Project::written(&lab, "hooks", HOOKS);
    fs::create_dir(project.directory.join("said")).unwrap();
    let hook_log = || fs::read_to_string(project.directory.join("said/log")).unwrap_or_default();
    project.run(&["stack", "deploy", "-c", "compose.yaml", "--detach=false", "hooks"]).ok();
    assert_eq!(hook_log(), "begun\n");
    // An unrelated update preserves the hooks.
    project.run(&["service", "update", "--env-add", "A=b", "hooks_a"]).ok();
    assert_eq!(hook_log(), "begun\nends\nbegun\n");
    project.file("compose.yaml", &HOOKS.replace("echo $$WHAT", "exit 3; echo"));
    project.run(&["stack", "deploy", "-d", "-c", "compose.yaml", "hooks"]).ok();
    wait_until(Duration::from_secs(30), "a task to fail by its hook", || {
        let listed = project.run(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", "hooks_a"]).ok();
        let has_failed = listed.contains("post_start hook") && listed.contains("exited (3)");
        has_failed.then_some(()).ok_or(listed)
    });
    assert!(hook_log().starts_with("begun\nends\nbegun\nends\n"), "{}", hook_log());
}

#[test]
fn swarm_leave_runs_the_pre_stop_hooks_of_its_tasks() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let project = Project::written(&lab, "hooks", HOOKS);
    fs::create_dir(project.directory.join("said")).unwrap();
    project.run(&["stack", "deploy", "-c", "compose.yaml", "--detach=false", "hooks"]).ok();
    project.run(&["swarm", "leave", "--force"]).ok();
    assert_eq!(fs::read_to_string(project.directory.join("said/log")).unwrap(), "begun\nends\n");
}

/// One service is built locally, with its own image name and a port; the other uses a registry image.
const TYPED: &str = "x-idle: &idle {command: sleep 1000, stop_signal: SIGKILL}\nservices:\n  db: {<<: *idle, image: busybox}\n  \
                     web:\n    <<: *idle\n    image: typed-web\n    build: .\n    ports: [\"127.0.0.1:8070:80\"]\n";

#[test]
fn compose_inspection_and_lifecycle_commands_match_docker_compose() {
    let lab = Lab::new(1).unwrap();
    let project = Project::written(&lab, "typed", TYPED);
    project.file("Dockerfile", "FROM busybox\nENV A=b\n");
    let output_of = |args: &[&str]| project.compose(args).ok();
    let json = |args: &[&str]| -> serde_json::Value {
        serde_json::from_str(&output_of(&[args, &["--format", "json"]].concat())).unwrap()
    };
    assert_eq!(json(&["config"])["services"]["db"]["image"], "busybox");
    output_of(&["create"]);
    assert_eq!(output_of(&["ps", "-a", "--format", "{{.Service}} {{.State}}"]), "db created\nweb created");
    output_of(&["start"]);
    assert_eq!(output_of(&["ps", "--services"]), "db\nweb");

    let listed = &json(&["ls"])[0];
    assert!(listed["Name"] == "typed" && listed["Status"] == "running(2)", "{listed}");
    assert!(listed["ConfigFiles"].as_str().unwrap().ends_with("/typed/compose.yaml"), "{listed}");
    assert_eq!(json(&["images", "web"])[0]["Repository"], "typed-web");
    assert_eq!(output_of(&["images", "-q"]).lines().count(), 2);
    let top = output_of(&["top"]);
    assert!(top.starts_with("SERVICE") && top.matches("sleep 1000").count() == 2, "{top}");
    assert_eq!(output_of(&["port", "web", "80"]), "127.0.0.1:8070");
    let refused = project.compose(&["port", "web", "81"]);
    refused.fails_saying(1, &["no port 81/tcp for container typed-web-1: 80/tcp"]);

    project.file("word", "a word");
    output_of(&["cp", "word", "web:/word"]);
    output_of(&["cp", "web:/word", "copied"]);
    assert_eq!(fs::read_to_string(project.directory.join("copied")).unwrap(), "a word");
    let pushed = project.compose(&["push"]);
    assert!(pushed.code == 0 && pushed.stderr.contains("db  Skipped"), "{pushed}");
    assert_eq!(output_of(&["run", "--rm", "-v", "./word:/other", "db", "cat", "/other"]), "a word");
    parts_go(&project, &output_of);
}

/// Removes, in order, a container, its service, the rest, and the images.
fn parts_go(project: &Project<'_>, output_of: &dyn Fn(&[&str]) -> String) {
    let port = |name: &str, flags: &[&str], service: &str, port: &str| {
        output_of(&[&["run", "-d", "--name", name], flags, &[service]].concat());
        project.run(&["port", name, port]).ok()
    };
    assert_eq!(port("one", &["-p", "127.0.0.1:8071:90"], "db", "90"), "127.0.0.1:8071");
    output_of(&["kill", "web"]);
    assert_eq!(project.run(&["wait", "typed-web-1"]).ok(), "137");
    assert_eq!(output_of(&["rm", "-f"]), "Going to remove typed-web-1");
    assert_eq!(port("two", &["--service-ports"], "web", "80"), "127.0.0.1:8070");
    assert_eq!(output_of(&["rm", "-s", "-f"]), "Going to remove typed-db-1");
    let nothing = project.compose(&["rm", "-f"]);
    assert!(nothing.code == 0 && nothing.stderr.contains("No stopped containers"), "{nothing}");

    let images = || project.run(&["images", "--format", "{{.Repository}}"]).ok();
    project.file("compose.yaml", &TYPED.replace("    image: typed-web\n", ""));
    output_of(&["down", "--remove-orphans", "--rmi", "local"]);
    assert_eq!(images(), "busybox");
    output_of(&["down", "--rmi", "all"]);
    assert_eq!(images(), "");
}

/// A changed network is recreated. A changed volume is kept, with a warning.
fn kept(lab: &Lab) {
    let text = "services: {a: {image: busybox, volumes: [\"data:/data\"]}}\nnetworks: {default: {internal: false}}\n\
                volumes: {data: {labels: {a: b}}}\n";
    let project = Project::written(lab, "kept", text);
    let up = || project.compose(&["up", "--no-start"]);
    up().ok();
    let second_up = up();
    assert!(second_up.code == 0 && !second_up.stderr.contains("WARNING"), "{second_up}");
    project.file("compose.yaml", &text.replace("internal: false", "internal: true").replace("a: b", "a: c"));
    let changed = up();
    for expected in ["Network kept_default  Recreated", "volume kept_data stays as it is", "(labels)"] {
        assert!(changed.code == 0 && changed.stderr.contains(expected), "{changed}");
    }
    project.compose(&["down", "-v"]).ok();
}

/// An inline Dockerfile has no directory of its own; the build context stays the usual one.
fn inline(lab: &Lab) {
    let text = "services:\n  a:\n    build:\n      dockerfile_inline: |\n        FROM busybox\n        COPY word /word\n    \
                command: cat /word\n";
    let project = Project::written(lab, "inline", text);
    project.file("word", "found");
    project.compose(&["build"]).ok();
    assert_eq!(project.compose(&["run", "--rm", "a"]).ok(), "found");
    project.compose(&["down"]).ok();
}

/// The image is pulled again once the last pull is old enough.
fn daily(lab: &Lab) {
    let push = |content: &str| {
        let image = tutorial::busybox(content, Format::Docker).unwrap();
        lab.push(&Image { tag: "moves".to_owned(), ..image }).unwrap();
    };
    push("first");
    let text = "services:\n  a: {image: \"busybox:moves\", pull_policy: daily, command: cat /etc/busybox-tag}\n";
    let project = Project::written(lab, "daily", text);
    let output = || project.compose(&["run", "--rm", "a"]).ok();
    assert_eq!(output(), "first");
    push("second");
    assert_eq!(output(), "first");
    let id = project.run(&["images", "-q", "--no-trunc", "busybox:moves"]).ok();
    let config = project.node.root.join("images/blobs/sha256").join(id.trim_start_matches("sha256:"));
    let yesterday = SystemTime::now() - Duration::from_secs(25 * 60 * 60);
    fs::File::open(config).unwrap().set_modified(yesterday).unwrap();
    assert_eq!(output(), "second");
    project.compose(&["down"]).ok();
}

fn shop(lab: &Lab) {
    let shop = Project::new(lab, "shop");
    for args in [&["config", "-q"][..], &["pull"], &["build"], &["up", "-d"]] {
        shop.compose(args).ok();
    }
    wait_until(Duration::from_secs(30), "the proxy to answer", || {
        page(shop.node).and_then(|page| (page == "hello").then_some(()).ok_or(page))
    });
    let listed = shop.compose(&["ps"]).ok();
    assert!(listed.contains("shop-app-1") && listed.contains("(healthy)"), "{listed}");
    assert!(shop.compose(&["logs", "--no-color", "app"]).ok().contains("app-1  | "));
    let nearby = ["exec", "-T", "proxy", "wget", "-q", "-O", "-", "http://app:8000"];
    assert_eq!(shop.compose(&nearby).ok(), "hello");
    shop.compose(&["exec", "-T", "store", "sh", "-c", "echo a word >/usr/share/nginx/html/word; exit 3"]).fails(3);

    // Unchanged containers stay, and recreated ones keep their data.
    let all = || shop.compose(&["ps", "-q"]).ok();
    let before = all();
    shop.compose(&["up", "-d"]).ok();
    assert_eq!(all(), before);
    shop.compose(&["up", "-d", "--force-recreate", "--no-deps", "store"]).ok();
    wait_until(Duration::from_secs(30), "the new store to answer", || {
        let fetched = shop.compose(&["exec", "-T", "app", "sh", "-c", "wget -q -O - $STORE"]);
        (fetched.code == 0 && fetched.stdout.trim() == "a word").then_some(()).ok_or_else(|| fetched.to_string())
    });
    shop.compose(&["up", "-d", "--scale", "app=2"]).ok();
    assert_eq!(shop.compose(&["ps", "-q", "app"]).ok().lines().count(), 2);
    shop.compose(&["restart", "-t", "1", "store"]).ok();
    assert_eq!(shop.compose(&["run", "--rm", "app", "echo", "once"]).ok(), "once");
    shop.compose(&["stop", "-t", "1"]).ok();
    assert_eq!(shop.compose(&["ps", "-q"]).ok(), "");
    shop.compose(&["start"]).ok();
    shop.compose(&["down", "-v", "-t", "1"]).ok();
}

#[track_caller]
fn nothing_is_left(node: &Node) {
    for args in [["ps", "-aq"], ["network", "ls"], ["volume", "ls"]] {
        let filter = ["--filter", "label=com.docker.compose.project", "--format", "{{.Name}}"];
        assert_eq!(node.skep(&[&args[..], &filter].concat()).ok(), "", "{args:?}");
    }
}

/// The shop's override for a swarm: a port published on all nodes.
const SHOP: &str = "services:\n  proxy: {ports: !override [\"8090:80\"]}\n";

/// The blog's override for a swarm: each service gets its own volumes.
const BLOG: &str =
    "services:\n  backup:\n    volumes_from: !reset null\n    volumes: [\"/var/lib/db\"]\n    restart: \"no\"\n";

#[test]
fn compose_files_run_as_stacks_on_a_swarm() {
    let lab = Lab::new(3).unwrap();
    let _socket = UnixListener::bind(lab.directory().join("docker.sock")).unwrap();
    swarm::form(&lab, 3);
    let shop = Project::new(&lab, "shop");
    shop.file("swarm.yaml", SHOP);
    let files = ["-c", "docker-compose.yaml", "-c", "swarm.yaml"];
    let early = shop.run(&[&["stack", "plan"], &files[..], &["shop"]].concat());
    early.fails_saying(1, &["services.app.build: ", "shop-app is not here: run `skep compose build` first"]);
    shop.compose(&["build"]).ok();
    shop.run(&["push", "shop-app"]).ok();
    let deploy = |flags: &[&str]| shop.run(&[&["stack", "deploy"], &files[..], flags, &["shop"]].concat()).ok();
    let output = deploy(&["--detach=false"]);
    for line in ["Creating network shop_back", "Creating service shop_store", "Creating service shop_proxy"] {
        assert!(output.contains(line), "{output}");
    }
    for node in &lab.nodes {
        wait_until(Duration::from_secs(30), "the proxy to answer", || {
            page(node).and_then(|page| (page == "hello").then_some(()).ok_or(page))
        });
    }
    assert_eq!(shop.run(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"]).ok(), "shop 3");
    let listed = shop.run(&["stack", "services", "shop", "--format", "{{.Name}} {{.Replicas}}"]).ok();
    assert_eq!(listed, "shop_app 1/1\nshop_proxy 1/1\nshop_store 1/1");
    unchanged_and_changed(&shop, &files, &deploy);

    blog(&lab);
    let agent = Project::new(&lab, "agent");
    agent.run(&["stack", "deploy", "-c", "docker-compose.yml", "agent"]).ok();
    wait_until(Duration::from_secs(30), "what it sees", || {
        let output = agent.run(&["service", "logs", "--raw", "agent_agent"]);
        output.stdout.contains("there").then_some(()).ok_or(output.to_string())
    });
    shop.run(&["stack", "rm", "--detach=false", "shop", "blog", "agent"]).ok();
    wait_until(Duration::from_secs(30), "the stacks to be gone", || {
        let remaining = shop.run(&["network", "ls", "-q", "--filter", "label=com.docker.stack.namespace"]);
        remaining.stdout.is_empty().then_some(()).ok_or(remaining.to_string())
    });
}

/// An identical deploy changes nothing; a plan shows the changes, and is valid only while they still apply.
fn unchanged_and_changed(shop: &Project<'_>, files: &[&str], deploy: &impl Fn(&[&str]) -> String) {
    let versions = || {
        let format = "{{.ID}} {{.Version.Index}} {{.UpdatedAt}}";
        shop.run(&["service", "inspect", "--format", format, "shop_app", "shop_proxy", "shop_store"]).ok()
    };
    let tasks = || shop.run(&["stack", "ps", "-q", "shop"]).ok();
    let (before, running) = (versions(), tasks());
    assert_eq!(deploy(&["--prune"]), "");
    assert_eq!((versions(), tasks()), (before, running));

    let plan = || shop.run(&[&["stack", "plan"], files, &["shop"]].concat()).ok();
    assert!(plan().contains("Nothing changes: 3 services"));
    shop.file("swarm.yaml", &format!("{SHOP}  store: {{environment: {{COLOUR: blue}}}}\n"));
    let planned = plan();
    for expected in
        ["! service shop_store changes", "+ TaskTemplate.ContainerSpec.Env: COLOUR=blue", "tasks: shop_store.1"]
    {
        assert!(planned.contains(expected), "{planned}");
    }
    let index = planned.lines().last().unwrap().trim_start_matches("Check index: ").to_owned();
    shop.file("swarm.yaml", &format!("{SHOP}  store: {{environment: {{COLOUR: red}}}}\n"));
    let stale_deploy = [&["stack", "deploy", "-d", "--check-index", &index], files, &["shop"]].concat();
    shop.run(&stale_deploy).fails_saying(1, &["no longer holds"]);
    assert_eq!(deploy(&["-d"]), "Updating service shop_store");
}

fn blog(lab: &Lab) {
    let blog = Project::new(lab, "blog");
    let without_override = blog.run(&["stack", "deploy", "-c", "docker-compose.yml", "blog"]);
    without_override
        .fails_saying(1, &["docker-compose.yml:30: services.backup.volumes_from: tasks may be on different nodes"]);
    blog.file("swarm.yaml", BLOG);
    blog.run(&["stack", "deploy", "-c", "docker-compose.yml,swarm.yaml", "blog"]).ok();
    wait_until(Duration::from_secs(60), "the post to be read", || {
        let logs = blog.run(&["service", "logs", "--raw", "blog_backup"]);
        logs.stdout.contains("a post").then_some(()).ok_or(logs.to_string())
    });
}

#[test]
fn stack_deploy_updates_secret_or_config_when_its_file_changes() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let stack = Project::new(&lab, "stack");
    let deploy = || stack.run(&["stack", "deploy", "-c", "stack.yaml", "--detach=false", "app"]).ok();
    assert!(deploy().contains("Creating secret app_password"));
    let page = || swarm::fetch(stack.node, stack.node, 8081, "/page.html");
    // The managers know that a task is running before its node has been notified.
    assert_eq!(wait_until(Duration::from_secs(30), "the page", page), "A page of the stack.\n");
    let plan = || stack.run(&["stack", "plan", "-c", "stack.yaml", "app"]).ok();
    assert!(plan().contains("Nothing changes: 2 services"), "{}", plan());
    stack.file("page.html", "Another page.\n");
    let planned = plan();
    for expected in
        ["~ config app_page", "- Data: A page", "+ Data: Another page", "! service app_web", "tasks: app_web."]
    {
        assert!(planned.contains(expected), "{planned}");
    }
    let output = deploy();
    assert!(output.contains("Updating config app_page") && !output.contains("app_password"), "{output}");
    wait_until(Duration::from_secs(30), "the other page", || {
        page().and_then(|page| (page == "Another page.\n").then_some(()).ok_or(page))
    });
    stack.file("password", "another word\n");
    let planned = plan();
    let is_named = planned.contains("~ secret app_password") && planned.contains("tasks: app_worker.");
    assert!(is_named && !planned.contains("app_page") && !planned.contains("another word"), "{planned}");
    assert!(deploy().contains("Updating secret app_password"));
    refused_before_anything_is_done(&stack);
    tried_alone(&stack);

    // A saved plan is applied exactly as shown, even if the source files have changed, and only once.
    stack.file("page.html", "A third page.\n");
    stack.run(&["stack", "plan", "-c", "stack.yaml", "--out", "plan.json", "app"]).ok();
    let mode = fs::metadata(stack.directory.join("plan.json")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "it holds what secrets do");
    stack.file("page.html", "A fourth page.\n");
    let apply = || stack.run(&["stack", "deploy", "-d", "--apply", "plan.json", "app"]);
    assert!(apply().ok().contains("Updating config app_page"));
    wait_until(Duration::from_secs(30), "the page that was planned", || {
        page().and_then(|page| (page == "A third page.\n").then_some(()).ok_or(page))
    });
    apply().fails_saying(1, &["no longer holds"]);
    stack.file("plan.json", "{}");
    apply().fails_saying(1, &["cannot apply plan.json", "damaged"]);
    stack.file("page.html", "A third page.\n");
    pruned(&stack);
}

/// Services removed from the file stay, unless they are pruned.
fn pruned(stack: &Project<'_>) {
    stack.file("less.yaml", "services:\n  web: !reset null\n");
    let deploy = |flags: &[&str]| {
        stack.run(&[&["stack", "deploy", "-d", "-c", "stack.yaml,less.yaml"], flags, &["app"]].concat()).ok()
    };
    let services = || stack.run(&["stack", "services", "--format", "{{.Name}}", "app"]).ok();
    assert_eq!((deploy(&[]).as_str(), services().as_str()), ("", "app_web\napp_worker"));
    assert_eq!((deploy(&["--prune"]).as_str(), services().as_str()), ("Removing service app_web", "app_worker"));
    wait_until(Duration::from_secs(30), "its containers to be gone", || {
        let remaining = swarm::containers(stack.node);
        (!remaining.iter().any(|name| name.starts_with("app_web."))).then_some(()).ok_or(format!("{remaining:?}"))
    });
}

/// The managers report in advance what they would reject, so that no partial stack is created.
fn refused_before_anything_is_done(stack: &Project<'_>) {
    stack.file("taken.yaml", "services:\n  first: {image: busybox}\n  web: {image: busybox, ports: [\"8081:80\"]}\n");
    let port_in_use = "port '8081' is already in use by service 'app_web'";
    let refused = |args: &[&str]| {
        let plan = stack.run(args);
        assert_eq!(plan.code, 1, "{plan}");
        plan.stdout
    };
    let planned = refused(&["stack", "deploy", "--plan", "-c", "taken.yaml", "other"]);
    assert!(planned.contains("+ service other_first") && planned.contains(port_in_use), "{planned}");
    let args = ["stack", "deploy", "--plan", "--format", "json", "-c", "taken.yaml", "other"];
    let planned: serde_json::Value = serde_json::from_str(&refused(&args)).unwrap();
    assert_eq!(planned["Stack"], "other");
    let image = |resolve: &str| {
        let args = ["stack", "plan", "--resolve-image", resolve, "-c", "taken.yaml", "other"];
        refused(&args).contains("Image: busybox:latest@sha256:")
    };
    assert!(image("always") && image("changed") && !image("never"));
    let deployed = stack.run(&["stack", "deploy", "-d", "-c", "taken.yaml", "other"]);
    deployed.fails_saying(1, &["failed to create service other_web", port_in_use]);
    assert_eq!(stack.run(&["stack", "ls", "--format", "{{.Name}}"]).ok(), "app");
}

fn tried_alone(stack: &Project<'_>) {
    let update = |flags: &[&str]| {
        let items = ["service", "update", "--dry-run", "--env-add", "COLOUR=blue", "app_worker"];
        stack.run(&[&items[..], flags].concat()).ok()
    };
    let planned = update(&[]);
    for items in ["! service app_worker changes", "+ TaskTemplate.ContainerSpec.Env: COLOUR=blue", "tasks: app_worker."]
    {
        assert!(planned.contains(items), "{planned}");
    }
    let command = stack.node.command(&["service", "update", "--dry-run", "--env-add", "COLOUR=blue", "app_worker"]);
    let mut terminal = Terminal::start(&command, 30, 100).unwrap();
    terminal.expect("\u{1b}[32m+ TaskTemplate.ContainerSpec.Env: COLOUR=blue").unwrap();
    assert_eq!(terminal.finish().unwrap(), 0);
    let planned: serde_json::Value = serde_json::from_str(&update(&["--format", "json"])).unwrap();
    assert_eq!(planned["Steps"][0]["Action"], "replace", "{planned}");
    let present = stack.run(&["service", "inspect", "app_worker"]).ok();
    assert!(!present.contains("COLOUR"), "{present}");
}

const ROLLED: &str = "services:
  reader:
    image: busybox
    command: sleep 100000
    stop_grace_period: 0s
    configs: [word]
    networks: {fixed: {ipv4_address: 10.0.0.2}, any: }
    deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
  web:
    image: nginx
    networks: {fixed: {ipv4_address: 10.0.0.3}}
    deploy: {update_config: {monitor: 1s}}
configs: {word: {file: word}}
networks:
  any:
  fixed: {ipam: {config: [{subnet: 10.0.0.0/24}]}}
";

#[test]
fn stack_deploy_converges_to_its_file_from_any_previous_state() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let stack = Project::written(&lab, "rolled", ROLLED);
    let deploy = || stack.run(&["stack", "deploy", "-c", "compose.yaml", "--detach=false", "app"]);
    let plan = || stack.run(&["stack", "plan", "-c", "compose.yaml", "app"]).ok();
    let wait_for_output = |script: &str, expected: &str| {
        wait_until(Duration::from_secs(30), expected, || {
            let output = stack.run(&["service", "exec", "app_reader", "sh", "-c", script]);
            output.stdout.contains(expected).then_some(()).ok_or(output.to_string())
        });
    };
    for content in ["first", "second"] {
        stack.file("word", content);
        deploy().ok();
        wait_for_output("cat /word", content);
    }
    // The first subnet that the swarm would choose, and the first addresses in it.
    wait_for_output("timeout 3 wget -q -O - http://10.0.0.3/", "nginx");
    stack.run(&["service", "rollback", "app_reader"]).ok();
    wait_for_output("cat /word", "first");
    assert!(plan().contains("tasks: app_reader.1"), "{}", plan());
    stack.file("compose.yaml", &ROLLED.replace("10.0.0.3", "10.0.0.200"));
    deploy().ok();
    wait_for_output("cat /word", "second");
    wait_for_output("timeout 3 wget -q -O - http://10.0.0.200/", "nginx");
    assert!(plan().contains("Nothing changes"), "{}", plan());
    assert_eq!(deploy().ok(), "", "there is nothing to wait for");
    let conflicting = ["service", "create", "-d", "--network", "name=app_fixed,ip=10.0.0.200", "nginx"];
    stack.run(&conflicting).fails_saying(1, &["address 10.0.0.200 is already in use on network app_fixed"]);

    // A removed service frees its port for a new one, and a removed network its subnet.
    let single_service_file = |name: &str| {
        let service = "{image: busybox, command: sleep 100000, stop_grace_period: 3s, ports: [\"8082:80\"]}";
        format!(
            "services: {{{name}: {service}}}\nnetworks: {{default: {{ipam: {{config: [{{subnet: 10.44.0.0/24}}]}}}}}}\n"
        )
    };
    for name in ["first", "second"] {
        stack.file("alone.yaml", &single_service_file(name));
        stack.run(&["stack", "deploy", "-d", "--prune", "-c", "alone.yaml", "other"]).ok();
        swarm::wait_running(stack.node, &format!("other_{name}"), 1);
    }
    stack.run(&["stack", "rm", "-d", "other"]).ok();
    stack.run(&["stack", "deploy", "-d", "-c", "alone.yaml", "other"]).ok();

    // The deploy does not wait for a task that has completed.
    stack.file("compose.yaml", "services: {once: {image: busybox, command: 'true', restart: on-failure}}\n");
    stack.run(&["stack", "deploy", "-d", "-c", "compose.yaml", "app"]).ok();
    wait_until(Duration::from_secs(30), "it to be done", || {
        let state = stack.run(&["service", "ps", "--format", "{{.CurrentState}}", "app_once"]).ok();
        state.starts_with("Complete").then_some(()).ok_or(state)
    });
    deploy().ok();

    // A failed job still counts as failed when it is deployed again.
    let job = "services:\n  job: {image: busybox, command: 'false', restart: 'no', deploy: {mode: replicated-job}}\n";
    stack.file("compose.yaml", job);
    for _ in 0..2 {
        stack
            .run(&["stack", "deploy", "--atomic=false", "-c", "compose.yaml", "app"])
            .fails_saying(1, &["the job failed"]);
    }
    stack.file("compose.yaml", &job.replace("{mode:", "{labels: {a: b}, mode:"));
    let planned = stack.run(&["stack", "plan", "-c", "compose.yaml", "app"]);
    assert!(planned.stderr.contains("app_job is a job: it runs again"), "{planned}");

    let twice = "services: {web: {image: nginx, networks: [a, b]}}\nnetworks:\n  a: &pool\n    \
                 ipam: {config: [{subnet: 10.9.0.0/24}]}\n  b: *pool\n";
    stack.file("compose.yaml", twice);
    let refused = stack.run(&["stack", "plan", "-c", "compose.yaml", "app"]);
    assert!(refused.code == 1 && refused.stdout.contains("overlaps with 10.9.0.0/24 of network app_a"), "{refused}");
}

#[test]
fn volumes_flag_removes_only_the_anonymous_volumes_that_a_container_was_created_with() {
    let lab = Lab::new(1).unwrap();
    let text = "services:\n  db: {image: busybox, command: sleep 100000, stop_grace_period: 0s, volumes: [/data]}\n";
    let project = Project::written(&lab, "kept", text);
    for removal in [&["down", "-v"][..], &["rm", "-fsv"]] {
        project.compose(&["up", "-d"]).ok();
        assert_eq!(project.run(&["volume", "ls", "-q"]).ok().lines().count(), 1);
        project.compose(removal).ok();
        assert_eq!(project.run(&["volume", "ls", "-q"]).ok(), "", "{removal:?}");
    }
    // A volume that was referenced by its ID does not belong to the project, even if the file changes later.
    let other = project.run(&["volume", "create"]).ok();
    let with_named_volume = text.replace("[/data]", "[\"data:/data\"]");
    project.file(
        "compose.yaml",
        &format!("{with_named_volume}volumes: {{data: {{external: true, name: \"{other}\"}}}}\n"),
    );
    project.compose(&["up", "-d"]).ok();
    project.file("compose.yaml", text);
    project.compose(&["up", "-d"]).ok();
    project.compose(&["down", "-v"]).ok();
    assert_eq!(project.run(&["volume", "ls", "-q"]).ok(), other);
}

#[test]
fn compose_handles_failed_pulls_and_failing_or_hanging_hooks() {
    let lab = Lab::new(1).unwrap();
    let text = "services:\n  a: {image: nowhere/nothing}\n  b: {image: busybox, build: .}\n";
    let project = Project::written(&lab, "hooked", text);
    project.compose(&["pull", "-q"]).fails_saying(1, &["nowhere/nothing"]);
    project.run(&["image", "inspect", "busybox"]).ok();
    project.compose(&["pull", "-q", "--ignore-pull-failures"]).ok();
    let with_hook = |hook: &str| {
        format!("services:\n  a: {{image: busybox, command: sleep 100000, stop_grace_period: 0s, {hook}}}\n")
    };
    project.file("compose.yaml", &with_hook("post_start: [{command: 'false'}]"));
    for _ in 0..2 {
        project.compose(&["up", "-d"]).fails_saying(1, &["post_start hook"]);
    }
    project.file("compose.yaml", &with_hook("pre_stop: [{command: sleep 100000}]"));
    project.compose(&["up", "-d"]).ok();
    project.compose(&["down"]).ok();
}

const AGAIN: &str = "services:
  web: {image: nginx, configs: [word]}
  job: {image: busybox, command: 'true', deploy: {mode: replicated-job}}
configs: {word: {file: word}}
";

#[test]
fn stack_redeploy_changes_only_settings_that_differ() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let stack = Project::written(&lab, "again", AGAIN);
    let deploy = || stack.run(&["stack", "deploy", "-d", "--with-registry-auth", "-c", "compose.yaml", "app"]).ok();
    let snapshot = || {
        let queries = [("app_job", ".JobStatus.JobIteration"), ("app_web", ".Spec.TaskTemplate.ForceUpdate")];
        queries.map(|(name, field)| {
            stack.run(&["service", "inspect", "-f", &format!("{{{{json {field}}}}}"), name]).stdout
        })
    };
    stack.file("word", "first");
    deploy();
    stack.run(&["service", "update", "--force", "app_web"]).ok();
    let before = snapshot();
    assert!(before.iter().all(|snapshot| snapshot.contains(|it: char| it.is_ascii_digit() || it == '{')), "{before:?}");
    deploy();
    assert_eq!(snapshot(), before);
}

#[test]
fn stack_rollback_restores_image_and_config_together() {
    let lab = Lab::new(1).unwrap();
    swarm::form(&lab, 1);
    let stack = Project::written(&lab, "whole", AGAIN);
    let config_text = || stack.run(&["service", "exec", "app_web", "cat", "/word"]).ok();
    for image in ["nginx", "'nginx:alpine'"] {
        stack.file("word", image);
        stack.file("compose.yaml", &AGAIN.replace("nginx", image));
        stack.run(&["stack", "deploy", "--detach=false", "-c", "compose.yaml", "app"]).ok();
        assert_eq!(config_text(), image);
    }
    stack.run(&["service", "rollback", "app_web"]).ok();
    assert_eq!(config_text(), "nginx");
}

#[test]
fn stack_rm_does_not_wait_for_a_down_node() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let stack = Project::written(&lab, "lost", "services:\n  web: {image: nginx, deploy: {mode: global}}\n");
    stack.run(&["stack", "deploy", "-d", "-c", "compose.yaml", "app"]).ok();
    swarm::wait_running(lab.node(1), "app_web", 2);
    lab.node(2).partition().unwrap();
    swarm::wait_status(lab.node(1), "node2", "Down");
    stack.run(&["stack", "rm", "--detach=false", "app"]).ok();
    wait_unlisted(&stack, "app");
    lab.node(2).heal().unwrap();
}

fn wait_unlisted(project: &Project<'_>, stack: &str) {
    wait_until(Duration::from_secs(30), "its tasks to be gone", || {
        let listed = project.run(&["stack", "ps", stack]);
        listed.stderr.contains("nothing found in stack").then_some(()).ok_or(listed.to_string())
    });
}

#[test]
fn stack_ps_lists_tasks_of_removed_stack_until_they_exit() {
    let lab = Lab::new(1).unwrap();
    swarm::init(lab.node(1));
    let slow = "services: {db: {image: busybox, command: sleep 1000, stop_signal: SIGWINCH, stop_grace_period: 5m}}\n";
    let stack = Project::written(&lab, "slow", slow);
    stack.run(&["stack", "deploy", "-d", "-c", "compose.yaml", "app"]).ok();
    swarm::wait_running(stack.node, "app_db", 1);
    let container = stack.run(&["ps", "-q"]).ok();
    stack.run(&["stack", "rm", "-d", "app"]).ok();
    assert_eq!(stack.run(&["stack", "ps", "--format", "{{.Name}}", "app"]).ok(), "app_db.1");
    stack.run(&["stack", "ps", "other"]).fails_saying(1, &["nothing found in stack: other"]);
    stack.run(&["kill", &container]).ok();
    wait_unlisted(&stack, "app");
}
