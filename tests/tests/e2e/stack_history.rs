//! `stack history`, `stack diff`, `stack rollback` and `stack rm --volumes`.

use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::api::finish;
use skep_tests::rogue::Fault;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

/// The keys of a service that stops and converges quickly.
const SLEEPER: &str = "command: sleep 1000, stop_signal: SIGKILL, deploy: {update_config: {monitor: 200ms}}";

fn new_swarm(nodes: u8) -> Lab {
    let lab = Lab::new(nodes).unwrap();
    swarm::form(&lab, 1);
    lab
}

#[track_caller]
fn run(node: &Node, line: &str) -> Finished {
    node.skep(&Vec::from_iter(line.split(' ')))
}

/// Runs a `stack` subcommand for the stack `s` with this file.
#[track_caller]
fn with_file(lab: &Lab, line: &str, text: &str) -> Finished {
    let file = lab.directory().join("stack.yaml");
    fs::write(&file, text).unwrap();
    finish(lab.node(1).command(&["stack"]).args(line.split(' ')).arg("-c").arg(file).arg("s").env("SUDO_USER", "ada"))
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

fn shop(version: u8, more: &str) -> String {
    format!(
        "services:
  migrate:
    image: busybox
    command: [sh, -c, 'printf {version} >>/log/runs; test ! -e /log/broken']
    volumes: ['log:/log']
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}
  web: {{image: busybox, {SLEEPER}, environment: [V={version}], secrets: [key], configs: [page],
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
  {more}
volumes: {{log: {{}}}}
secrets: {{key: {{content: hunter{version}}}}}
configs: {{page: {{content: page{version}}}}}"
    )
}

#[test]
fn stack_rollback_restores_services_and_configs_but_not_jobs_or_secrets() {
    let lab = new_swarm(1);
    let node = lab.node(1);
    let files = || run(node, "service exec s_web cat /page /run/secrets/key").ok();
    let in_volume = |command: &str| run(node, &format!("run --rm -v s_log:/log busybox {command}")).ok();
    let first = shop(1, "old: {image: busybox, scale: 0}");
    run(node, "stack history s").fails_saying(1, &["has no releases"]);
    with_file(&lab, "deploy --atomic -m first", &first).ok();
    run(node, "stack rollback s").fails_saying(1, &["no good release that differs"]);
    with_file(&lab, "deploy --atomic --prune", &shop(2, "new: {image: busybox, scale: 0}")).ok();
    assert_eq!(files(), "page2hunter2");

    let diff = run(node, "stack diff s 1").ok();
    assert_has(&diff, &["+ Data: page2", "+ Version: 2", "- service s_old", "+ service s_new", "Env: V=2"]);
    assert!(!diff.contains("hunter"), "{diff}");
    run(node, "stack rollback --to 9 s").fails_saying(1, &["no release 9"]);
    assert_has(&run(node, "stack rollback --plan s").ok(), &["to release 1", "+ Data: page1"]);
    run(node, "stack rollback s").ok();
    assert_eq!([files(), in_volume("cat /log/runs")], ["page1hunter2", "12"]);
    run(node, "stack rollback --to 1 --with-secrets s").ok();
    assert_eq!(files(), "page1hunter1");
    assert_has(&with_file(&lab, "plan --prune", &first).ok(), &["Nothing changes"]);
    let history = run(node, "stack history --format {{.Number}}/{{.Result}}/{{.Modified}}/{{.Description}} s").ok();
    assert_eq!(history, "4/succeeded//Rollback to 1\n3/succeeded//Rollback to 1\n2/succeeded//\n1/succeeded//first");
    run(node, "service update -d --label-add a=b s_web").ok();
    let table = run(node, "stack history s");
    assert_has(&table.stderr, &["Changed by hand since the last release: s_web"]);
    assert_has(&table.ok(), &["ada", "busybox:latest"]);

    in_volume("touch /log/broken");
    with_file(&lab, "deploy --fail-on-rollback", &shop(3, "")).fails_saying(1, &["s_migrate"]);
    assert_eq!(files(), "page1hunter1");
    in_volume("rm /log/broken");
    with_file(&lab, "deploy --fail-on-rollback", &shop(3, "")).ok();
    assert_eq!([files(), in_volume("cat /log/runs")], ["page3hunter3", "1233"]);
    run(node, "stack rollback --run-jobs s").ok();
    assert_eq!(in_volume("cat /log/runs"), "12331");

    in_volume("touch /log/broken");
    with_file(&lab, "deploy --atomic", &shop(4, "")).fails(1);
    assert_has(&run(node, "stack rollback --plan s").ok(), &["to release 7", "Nothing changes"]);
    run(node, "stack rm s").ok();
    run(node, "stack history s").fails(1);
}

#[test]
fn system_prune_keeps_the_local_images_that_stack_rollback_needs() {
    let lab = new_swarm(2);
    let node = lab.node(1);
    let build = |version: u8| {
        run(node, &format!("run --name builder busybox touch /v{version}")).ok();
        let id = run(node, "commit builder app").ok();
        run(node, "rm builder").ok();
        id
    };
    build(1);
    let flags = "--label com.docker.stack.namespace=s --mode global --stop-signal KILL --update-monitor 200ms";
    run(node, &format!("service create --name s_web {flags} app sleep 1000")).ok();
    let file =
        format!("services: {{web: {{image: app, {}}}}}", SLEEPER.replace("deploy: {", "deploy: {mode: global, "));
    let ids = [2, 3, 4].map(|version| {
        let id = build(version);
        with_file(&lab, "deploy --atomic", &file).ok();
        id
    });
    run(node, "system prune -af --all-nodes").ok();
    for node in &lab.nodes {
        let pruned = run(node, "system prune -af");
        assert_eq!((pruned.code, pruned.stderr.as_str()), (0, ""));
        run(node, &format!("image rm -f {}", ids[0])).ok();
    }
    wait_until(Duration::from_secs(60), "the nodes to report the removal", || {
        let plan = run(node, "stack rollback --plan --to 2 s");
        (plan.code == 1).then_some(()).ok_or(plan.stdout)
    });
    run(node, "stack rollback --to 2 s").fails_saying(1, &["s_web", "is on no reachable node"]);
    assert_eq!(run(node, "stack history -q s").ok(), "4\n3\n2\n1");
    run(node, "stack rollback --to 1 s").ok();
    for node in &lab.nodes {
        run(node, &format!("exec {} ls /v1", swarm::container_of(node, "s_web"))).ok();
    }

    node.stop_agent();
    assert_has(&run(node, "image prune -af").stderr, &["cannot ask which images"]);
    run(node, &format!("image inspect {}", ids[1])).ok();
}

#[test]
fn stack_rm_removes_only_stack_volumes_and_fails_for_unresponsive_node() {
    let lab = new_swarm(2);
    let (node, worker) = (lab.node(1), lab.node(2));
    let on = |host: &str| {
        SLEEPER.replace("deploy: {", &format!("deploy: {{placement: {{constraints: [node.hostname=={host}]}}, "))
    };
    let file = format!(
        "services:
  a: {{image: busybox, {}, volumes: ['files:/f', 'shared:/s', 'kept:/k']}}
  db: {{image: busybox, {}, volumes: ['data:/d'], x-skep: {{volume_affinity: true}}}}
volumes: {{files: {{}}, shared: {{}}, data: {{}}, kept: {{external: true, name: s_kept}}}}",
        on("node1"),
        on("node2")
    );
    let volumes = || [node, worker].map(|node| run(node, "volume ls -q").ok());
    run(node, "volume create --label com.docker.stack.namespace=s s_kept").ok();
    run(node, "volume create s_unrelated").ok();
    run(node, "service create -d --name other --replicas 0 --mount src=s_shared,dst=/s busybox").ok();
    with_file(&lab, "deploy --atomic", &file).ok();
    run(node, "service exec s_db touch /d/row").ok();

    let declined = run(node, "stack rm --volumes s");
    assert_has(&declined.stdout, &["node1", "s_files", "node2", "s_data"]);
    declined.fails_saying(1, &["nothing was removed", "service other uses it", "external volume"]);
    assert_has(&run(node, "stack rm --volumes --force s").ok(), &["Removing service s_db", "volume s_data on node2"]);
    assert_eq!(volumes(), ["s_kept\ns_shared\ns_unrelated", ""]);

    // The swarm must not wait for the data that was removed on purpose.
    with_file(&lab, "deploy --timeout 40s", &file).ok();
    assert_eq!(run(node, "service exec s_db ls /d").ok(), "");
    run(node, "stack rm --detach=false s").ok();
    worker.stop_agent();
    run(node, "stack rm --volumes --force s").fails_saying(1, &["may remain on node2"]);
    worker.start_agent().unwrap();
    wait_until(Duration::from_secs(30), "the removal on the returned node", || {
        run(node, "stack rm --volumes --force s").success().map_err(|error| error.to_string())
    });
    assert_eq!(volumes(), ["s_kept\ns_shared\ns_unrelated", ""]);
}

#[test]
fn stack_deploy_of_unchanged_file_retries_paused_update() {
    let lab = new_swarm(1);
    let file = |check: &str| {
        format!(
            "services: {{web: {{image: busybox, command: [sh, -c, '{check} && exec sleep 1000'], stop_signal: SIGKILL,
  volumes: ['d:/d'], deploy: {{restart_policy: {{condition: none}}}}}}}}\nvolumes: {{d: {{}}}}"
        )
    };
    with_file(&lab, "deploy -d", &file("true")).ok();
    swarm::wait_running(lab.node(1), "s_web", 1);
    with_file(&lab, "deploy --fail-on-rollback", &file("test -e /d/ready")).fails(1);
    run(lab.node(1), "run --rm -v s_d:/d busybox touch /d/ready").ok();
    assert_eq!(with_file(&lab, "deploy -d", &file("test -e /d/ready")).ok(), "Updating service s_web");
    swarm::wait_running(lab.node(1), "s_web", 1);
}

#[test]
fn stack_whose_configs_exceed_one_request_is_a_release_too() {
    let lab = new_swarm(1);
    fs::write(lab.directory().join("large"), "x".repeat(500_000)).unwrap();
    let list = |suffix: &str| Vec::from_iter((0..16).map(|index| format!("c{index}{suffix}"))).join(", ");
    let (names, configs) = (list(""), list(": {file: large}"));
    let file = format!("services: {{web: {{image: busybox, scale: 0, configs: [{names}]}}}}\nconfigs: {{{configs}}}");
    assert_has(&with_file(&lab, "deploy", &file).ok(), &["Creating config s_c15", "Release 1 succeeded."]);
    fs::write(lab.directory().join("large"), "y".repeat(500_000)).unwrap();
    assert_has(&with_file(&lab, "deploy", &file).ok(), &["Updating config s_c15"]);
    assert_eq!(run(lab.node(1), "stack history --format {{.Result}} s").ok(), "succeeded\nsucceeded");
}

#[test]
fn stack_rollback_after_service_scale_returns_to_the_earlier_release() {
    let lab = new_swarm(1);
    let node = lab.node(1);
    for version in [1, 2, 2] {
        with_file(
            &lab,
            "deploy --atomic",
            &format!("services: {{web: {{image: busybox, {SLEEPER}, environment: [V={version}]}}}}"),
        )
        .ok();
    }
    run(node, "service scale -d s_web=3").ok();
    assert_has(&run(node, "stack rollback --plan s").ok(), &["to release 1", "V=1"]);
}

#[test]
fn prune_keeps_the_services_of_inactive_profiles_and_the_deploy_names_them() {
    let lab = new_swarm(1);
    let file = format!(
        "services: {{web: {{image: busybox, {SLEEPER}}}, tools: {{image: busybox, {SLEEPER}, profiles: [debug]}}}}"
    );
    with_file(&lab, "deploy --atomic --profile debug", &file).ok();
    let deploy = with_file(&lab, "deploy --atomic --prune", &file);
    assert_has(&deploy.stderr, &["service s_tools still runs"]);
    deploy.ok();
    swarm::wait_running(lab.node(1), "s_tools", 1);
}

#[test]
fn strict_deploy_fails_before_any_change_if_the_registry_refuses_an_image() {
    let lab = new_swarm(1);
    let node = lab.node(1);
    let login = Fault::Basic("ada".to_owned(), "secret".to_owned());
    let _registry = crate::images::rogue(&lab, 5004, login);
    let server = format!("{}:5004", lab.gateway());
    let file = |image: &str, version: u8| {
        format!("services: {{web: {{image: '{image}', {SLEEPER}, environment: [V={version}]}}}}")
    };
    let image = format!("{server}/library/busybox:latest");
    run(node, &format!("login -u ada -p secret {server}")).ok();
    run(node, &format!("pull {image}")).ok();
    with_file(&lab, "deploy --atomic --with-registry-auth", &file(&image, 1)).ok();
    with_file(&lab, "deploy --atomic", &file("busybox:lastest", 2))
        .fails_saying(1, &["cannot look up", "Check the tag"]);
    run(node, &format!("logout {server}")).ok();
    let absent = image.replace("busybox", "nginx");
    with_file(&lab, "deploy", &file(&absent, 2)).fails_saying(1, &["cannot look up", "skep login"]);
    run(node, &format!("service update --image {absent} s_web")).fails_saying(1, &["skep login"]);
    assert_eq!(run(node, "stack history --format {{.Number}} s").ok(), "1");

    let plain = with_file(&lab, "deploy -d", &file(&image, 2));
    assert_has(&plain.stderr, &["s_web keeps the one that it has", "skep login"]);
    with_file(&lab, "deploy --atomic --resolve-image changed", &file(&image, 3)).ok();
    run(node, &format!("tag {image} local:1")).ok();
    with_file(&lab, "deploy --atomic", &file("local:1", 4)).ok();
    let unreachable = format!("{}:5005/app:1", lab.gateway());
    run(node, &format!("tag {image} {unreachable}")).ok();
    with_file(&lab, "deploy --atomic", &file(&unreachable, 5)).ok();
}

#[test]
fn deploy_does_not_replace_the_image_of_a_registry_that_is_down_with_a_local_one() {
    let lab = new_swarm(1);
    let node = lab.node(1);
    let registry = crate::images::rogue(&lab, 5004, Fault::Basic("ada".to_owned(), "secret".to_owned()));
    let server = format!("{}:5004", lab.gateway());
    let image = format!("{server}/library/busybox:latest");
    let file = format!("services: {{web: {{image: '{image}', {SLEEPER}}}}}");
    run(node, &format!("login -u ada -p secret {server}")).ok();
    with_file(&lab, "deploy --atomic --with-registry-auth", &file).ok();
    let tasks = run(node, "service ps -q s_web").ok();
    run(node, &format!("pull {image}")).ok();
    drop(registry);
    assert_has(&with_file(&lab, "deploy", &file).stderr, &["s_web keeps the one that it has"]);
    run(node, "pull nginx").ok();
    run(node, &format!("tag nginx {image}")).ok();
    with_file(&lab, "deploy --atomic", &file).fails_saying(1, &["a node's image would replace the registry's"]);
    with_file(&lab, "deploy --resolve-image changed", &file).ok();
    assert_eq!(run(node, "service ps -q s_web").ok(), tasks);
}

#[test]
fn atomic_deploy_waits_for_the_health_check_after_a_config_has_changed_in_place() {
    let lab = new_swarm(1);
    let file = |content: &str| {
        format!(
            "services:
  web:
    image: busybox
    command: sleep 1000
    stop_signal: SIGKILL
    configs: [{{source: conf, x-skep: {{on_change: none}}}}]
    healthcheck: {{test: grep -q good /conf, interval: 2s, retries: 4}}
    deploy: {{update_config: {{monitor: 3s}}}}
configs: {{conf: {{content: {content}}}}}"
        )
    };
    with_file(&lab, "deploy --atomic", &file("good")).ok();
    with_file(&lab, "deploy --atomic", &file("bad")).fails_saying(1, &["unhealthy", "Rolled back: s_web"]);
    assert_eq!(run(lab.node(1), "service exec s_web cat /conf").ok(), "good");
}

#[test]
fn atomic_deploy_restores_a_config_that_ends_its_tasks_by_a_signal() {
    let lab = new_swarm(1);
    let file = |content: &str| {
        format!(
            "services:
  web:
    image: busybox
    command: [sh, -c, 'trap \"grep -q good /conf || exit 3\" HUP; grep -q good /conf || exit 3; while :; do sleep 0.2; done']
    stop_signal: SIGKILL
    configs: [{{source: conf, x-skep: {{on_change: signal=HUP}}}}]
    deploy: {{update_config: {{monitor: 3s}}, restart_policy: {{delay: 1s}}}}
configs: {{conf: {{content: {content}}}}}"
        )
    };
    with_file(&lab, "deploy --atomic", &file("good1")).ok();
    let tasks = run(lab.node(1), "service ps -q s_web").ok();
    assert_has(&with_file(&lab, "deploy --atomic", &file("good2")).stderr, &["whether the program has loaded it"]);
    assert_eq!(run(lab.node(1), "service ps -q s_web").ok(), tasks);
    with_file(&lab, "deploy --atomic", &file("bad")).fails_saying(1, &["new config s_conf", "Rolled back: s_web"]);
    assert_eq!(run(lab.node(1), "service exec s_web cat /conf").ok(), "good2");
}

#[test]
fn deploy_does_not_take_a_config_for_applied_by_a_node_that_is_silent_but_still_ready() {
    let lab = Lab::new(2).unwrap().patient();
    swarm::form(&lab, 1);
    run(lab.node(1), "swarm update --dispatcher-heartbeat 1m").ok();
    let file = |content: &str| {
        format!(
            "services:
  web:
    image: busybox
    command: sleep 1000
    stop_signal: SIGKILL
    configs: [{{source: conf, x-skep: {{on_change: none}}}}]
    deploy: {{mode: global, update_config: {{monitor: 200ms}}}}
configs: {{conf: {{content: {content}}}}}"
        )
    };
    with_file(&lab, "deploy --atomic", &file("first")).ok();
    let agent = Pid::from_raw(lab.node(2).agents()[0]);
    kill(agent, Signal::SIGSTOP).unwrap();
    let deploy = with_file(&lab, "deploy --progress-timeout 2s", &file("second"));
    kill(agent, Signal::SIGCONT).unwrap();
    deploy.fails_saying(1, &["node node2 has not applied the new config s_conf"]);
    with_file(&lab, "deploy --atomic", &file("second")).ok();
}
