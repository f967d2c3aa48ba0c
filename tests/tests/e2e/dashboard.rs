//! The swarm in a browser: access control, live updates, problems, specs, logs and changes.

use std::time::Duration;

use serde_json::{Value, json};
use skep_tests::api::{client, finish, script};
use skep_tests::dashboard::Feed;
use skep_tests::program::{self, Followed};
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

/// A one-node swarm with the service `web`, which prints hello every second.
fn with_web() -> Lab {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["dashboard"]).fails_saying(1, &["not a swarm manager"]);
    swarm::init(node);
    let program = "while :; do echo hello; sleep 1; done";
    node.skep(&["service", "create", "-d", "--name", "web", "busybox", "sh", "-c", program]).ok();
    wait_running(node, "web", 1);
    lab
}

/// Starts a dashboard, and also returns the address that it prints.
fn serve(node: &Node, arguments: &[&str]) -> (Followed, String) {
    let mut serving = Followed::start(&mut node.command(&[&["dashboard"][..], arguments].concat())).unwrap();
    let address = serving.until("/?token=").pop().unwrap().trim().to_owned();
    (serving, address)
}

/// The status and the body that curl gets on `node`.
#[track_caller]
fn curl_request(node: &Node, arguments: &[&str]) -> (String, String) {
    let mut command = node.namespace.command();
    command.args(["curl", "-sk", "-w", "\n%{http_code}"]).args(arguments);
    let output = program::run(&mut command).unwrap().stdout;
    let (body, status) = output.rsplit_once('\n').unwrap();
    (status.to_owned(), body.to_owned())
}

/// Requests `path` from the dashboard that has printed `address`.
#[track_caller]
fn get(node: &Node, address: &str, path: &str) -> (String, String) {
    let (base, token) = address.split_once("?token=").unwrap();
    curl_request(node, &["-H", &format!("Authorization: Bearer {token}"), &format!("{base}{path}")])
}

#[track_caller]
fn wait_for_body(node: &Node, address: &str, path: &str, expected: &str) -> String {
    wait_until(Duration::from_secs(90), expected, || {
        let (_, body) = get(node, address, path);
        if body.contains(expected) { Ok(body) } else { Err(body) }
    })
}

/// `make test-all` runs the tests of the Shell tab with both kinds of binary.
fn is_built_with_xterm() -> bool {
    std::env::var_os("SKEP_BUILD_XTERM").is_some_and(|directory| !directory.is_empty())
}

#[test]
fn shell_tab_is_served_with_xterm_or_with_the_exec_command() {
    let lab = with_web();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0"]);
    let (status, text) = if is_built_with_xterm() { ("200", "./terminal.js") } else { ("404", "skep service exec") };
    for file in ["xterm.mjs", "xterm.css", "addon-fit.mjs"] {
        assert_eq!(get(node, &address, &format!("vendor/{file}")).0, status, "{file}");
    }
    assert!(get(node, &address, "shell.js").1.contains(text));
    // The page's command names the task by its ID.
    let task = node.skep(&["service", "ps", "-q", "--no-trunc", "web"]).ok();
    assert_eq!(node.skep(&["service", "exec", &task, "echo", "inside"]).ok(), "inside");
    serving.stop();
}

#[test]
fn dashboard_requires_token_and_is_read_only_by_default() {
    let lab = with_web();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", &format!("tcp://{}", node.at(0))]);
    let (base_url, token) = address.split_once("?token=").unwrap();
    assert!(base_url.starts_with("https://"), "{address}");
    let auth_header = format!("Authorization: Bearer {token}");
    assert!(curl_request(node, &[&address]).1.contains("<title>skep</title>"));
    for unknown in ["feed", "feed?token=wrong", "events", "volumes", "routes", "status", "services/web/spec"] {
        let (status, body) = curl_request(node, &[&format!("{base_url}{unknown}")]);
        assert!(status == "401" && body.contains("skep dashboard"), "{status} {body}");
    }
    assert_eq!(curl_request(node, &["-H", &auth_header, &format!("{base_url}nothing")]).0, "404");

    node.skep(&["service", "scale", "-d", "web=2"]).ok();

    let json = "Content-Type: application/json";
    let (scale, shell) = (format!("{base_url}apply"), format!("{base_url}tasks/web/shell?rows=24&columns=80"));
    for arguments in [&["-H", json, "-d", r#"{"id":"web","action":"scale","replicas":3}"#, &scale][..], &[&shell]] {
        let (status, body) = curl_request(node, &[&["-H", auth_header.as_str()][..], arguments].concat());
        assert!(status == "403" && body.contains("--allow-changes"), "{status} {body}");
    }
    let strange = ["-H", auth_header.as_str(), "-H", "Origin: https://example.com", base_url];
    assert_eq!(curl_request(node, &strange).0, "403");
    let replicas = ["service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", "web"];
    assert_eq!(node.skep(&replicas).ok(), "2");
    serving.stop();
}

#[test]
fn one_connection_carries_the_swarms_changes_and_a_log() {
    let lab = with_web();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0"]);
    let mut feed = Feed::open(node, &address).unwrap();
    feed.until("\"name\":\"web\"").unwrap();
    feed.request_log(&json!({ "name": "web", "tail": 1 })).unwrap();
    feed.until("\"log\":\"hello\"").unwrap();
    node.skep(&["service", "scale", "-d", "web=2"]).ok();
    feed.until("\"replicas\":2").unwrap();
    serving.stop();
}

#[track_caller]
fn post(node: &Node, address: &str, path: &str, change: &Value) -> String {
    let (url, request) = (address.replace("?token=", &format!("{path}?token=")), change.to_string());
    curl_request(node, &["-H", "Content-Type: application/json", "-d", &request, &url]).1
}

/// Plans a change, runs `meanwhile`, and agrees to the plan. Returns the plan and the result.
#[track_caller]
fn plan_and_apply_after(node: &Node, address: &str, mut change: Value, meanwhile: impl FnOnce()) -> [String; 2] {
    let plan = post(node, address, "plan", &change);
    change["digest"] = serde_json::from_str::<Value>(&plan).unwrap()["digest"].clone();
    meanwhile();
    [plan, post(node, address, "apply", &change)]
}

#[track_caller]
fn plan_and_apply(node: &Node, address: &str, change: Value) -> [String; 2] {
    plan_and_apply_after(node, address, change, || {})
}

#[test]
fn plan_that_is_out_of_date_is_not_applied() {
    let lab = with_web();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    let scale_by_hand = || drop(node.skep(&["service", "scale", "-d", "web=3"]).ok());
    let change = json!({ "id": "web", "action": "scale", "replicas": 2 });
    assert!(plan_and_apply_after(node, &address, change, scale_by_hand)[1].contains("out of date"));
    wait_running(node, "web", 3);
    serving.stop();
}

#[test]
fn result_of_a_change_says_why_it_has_failed_or_makes_no_progress() {
    let lab = with_web();
    let node = lab.node(1);
    let run = |line: &str| node.skep(&Vec::from_iter(line.split(' '))).ok();
    run("service create -d --name job --mode replicated-job --restart-condition none busybox false");
    run("service create -d --name cron --mode cron --schedule @yearly --restart-condition none busybox false");
    run("service create -q --name single --replicas-max-per-node 1 --init busybox sleep 1000");
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    for id in ["job", "cron"] {
        let [_, result] = plan_and_apply(node, &address, json!({ "id": id, "action": "restart" }));
        assert!(result.contains("\"failure\":") && result.contains("exit (1)"), "{result}");
    }
    let [_, result] = plan_and_apply(node, &address, json!({ "id": "single", "action": "scale", "replicas": 2 }));
    assert!(result.contains("makes no progress: no suitable node"), "{result}");
    serving.stop();
}

#[test]
fn plan_of_a_rollback_says_which_version_will_run() {
    let lab = with_web();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    let roll_back = || plan_and_apply(node, &address, json!({ "id": "web", "action": "roll_back" }));
    plan_and_apply(node, &address, json!({ "id": "web", "action": "scale", "replicas": 0 }));
    assert!(roll_back()[0].contains("the tasks keep their version"));
    node.skep(&["service", "update", "-d", "--replicas", "0", "--image", "nginx", "web"]).ok();
    let [plan, result] = roll_back();
    assert!(plan.contains("\"after\":\"busybox") && result.contains("has converged"), "{plan} {result}");
    assert!(roll_back()[0].contains("brings back the version that the last rollback has removed"));
    serving.stop();
}

#[test]
fn plan_and_result_of_a_drain_name_the_task_that_stays() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let node = lab.node(1);
    let create = "service create -q --name db --init --mount src=data,dst=/data busybox sleep 1000";
    for line in ["node update --availability pause node1", create, "node update --availability active node1"] {
        node.skep(&Vec::from_iter(line.split(' '))).ok();
    }
    node.skep(&["service", "exec", "db", "touch", "/data/row"]).ok();
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    let [plan, result] = plan_and_apply(node, &address, json!({ "id": "node2", "action": "drain" }));
    assert!(plan.contains("db.1 stays") && result.contains("db.1: stays on its drained node"), "{plan} {result}");
    let [plan, result] =
        plan_and_apply(node, &address, json!({ "id": "node2", "action": "drain", "withVolumes": true }));
    assert!(plan.contains("with its volumes") && result.contains("Done"), "{plan} {result}");
    assert_eq!(node.skep(&["service", "exec", "db", "ls", "/data"]).ok(), "row");
    serving.stop();
}

#[test]
fn dashboard_socket_accepts_changes_with_allow_changes() {
    let lab = with_web();
    let node = lab.node(1);
    let mut serving = Followed::start(&mut node.command(&["dashboard", "--allow-changes"])).unwrap();
    serving.until("http://localhost:8080");
    let socket = node.run_root.join("dashboard.sock");
    let by_socket = ["--unix-socket", socket.to_str().unwrap()];
    let request_status = |arguments: &[&str]| curl_request(node, &[&by_socket[..], arguments].concat()).0;
    wait_until(Duration::from_secs(60), "the socket", || match request_status(&["http://localhost:8080/"]).as_str() {
        "200" => Ok(()),
        status => Err(status.to_owned()),
    });
    // Other host names are rejected: anyone can point a DNS name at the user's machine.
    assert_eq!(request_status(&["http://example.com:8080/"]), "403");
    let json = ["-H", "Content-Type: application/json", "-d"];
    let [_, result] = ["plan", "apply"].map({
        let mut change = json!({ "id": "self", "action": "pause" });
        move |path| {
            let (request, url) = (change.to_string(), format!("http://localhost/{path}"));
            let (_, body) = curl_request(node, &[&by_socket[..], &json, &[&request, &url]].concat());
            change["digest"] = serde_json::from_str::<Value>(&body).unwrap()["digest"].clone();
            body
        }
    });
    assert_eq!(node.skep(&["node", "ls", "--format", "{{.Availability}}"]).ok(), "Pause", "{result}");
    for (request, status) in
        [(r#"{"id":"self","action":"nowhere"}"#, "422"), (r#"{"id":"none","action":"restart"}"#, "404")]
    {
        assert_eq!(request_status(&[&json[..], &[request, "http://localhost/plan"]].concat()), status);
    }
    serving.stop();
}

/// Two nodes. A backup of the service `db` has failed, and its task has gone to node2, because its volume was empty.
fn with_volume_problems() -> Lab {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let node = lab.node(1);
    let run = |line: &str| node.skep(&line.split(' ').collect::<Vec<_>>()).ok();
    run("node update --availability pause node2");
    run("service create -d --name db --init --mount source=data,target=/data busybox sleep 1000");
    wait_running(node, "db", 1);
    run("node update --availability active node2");
    run("service update -q --constraint-add node.hostname==node2 db");
    let (password, repository) = (lab.directory().join("password"), lab.directory().join("repository"));
    std::fs::write(&password, "secret").unwrap();
    run(&format!("secret create password {}", password.display()));
    run(&format!("backup target create local --url {} --password password", repository.display()));
    node.skep(&["volume", "backup", "data", "--target", "local", "--pre-hook", "echo '<u>broken' >&2; exit 1"])
        .fails(1);
    lab
}

#[test]
fn dashboard_serves_volumes_and_their_problems() {
    let lab = with_volume_problems();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    let url = |path: &str| address.replace("?token=", &format!("{path}?token="));
    wait_for_body(node, &address, "status", "backup-failed");
    Feed::open(node, &address).unwrap().until("<u>broken").unwrap();
    let (status, body) = curl_request(node, &[&url("volumes")]);
    assert_eq!(status, "200", "{body}");
    let response: Value = serde_json::from_str(&body).unwrap();
    let volume = response["Volumes"].as_array().unwrap().iter().find(|volume| volume["Node"] == "node2").unwrap();
    assert!(volume["Name"] == "data" && volume["Slots"][0] == "db.1" && volume["Size"].is_u64(), "{body}");
    assert_eq!(response["Warnings"], json!([]));
    let [_, result] = plan_and_apply(node, &address, json!({ "id": "db", "action": "roll_back" }));
    assert!(result.contains("has converged"), "{result}");
    serving.stop();
}

/// The proxy is off. The service `shop` has one route that is valid, and one with markup in its error.
fn with_routes() -> Lab {
    let lab = Lab::new(1).unwrap();
    let run = |line: &str| lab.node(1).skep(&line.split(' ').collect::<Vec<_>>()).ok();
    swarm::init(lab.node(1));
    run("service create -d --name shop --replicas 0 --route shop.localhost:8080 -l traefik.enable=true \
         -l traefik.http.routers.old.rule=Host(`old.localhost`) -l traefik.http.routers.old.middlewares=<u>broken \
         -l traefik.http.services.old.loadbalancer.server.port=80 busybox");
    run("swarm update --proxy-labels traefik");
    lab
}

#[test]
fn dashboard_serves_routes_and_their_errors() {
    let lab = with_routes();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", "--allow-changes"]);
    let body = wait_until(Duration::from_secs(60), "the route's error", || {
        let (_, body) = curl_request(node, &[&address.replace("?token=", "routes?token=")]);
        if body.contains("<u>broken") { Ok(body) } else { Err(body) }
    });
    let response: Value = serde_json::from_str(&body).unwrap();
    let route = response["Routes"].as_array().unwrap().iter().find(|route| route["Name"] == "shop.localhost").unwrap();
    assert!(route["Service"] == "shop" && route["Port"] == 8080 && route["TLS"] == "internal", "{body}");
    assert!(response["Warnings"].to_string().contains("--proxy on"), "{body}");
    serving.stop();
}

/// The stack `shop` has two releases, which differ in a variable and a config. The job `migrate` has failed.
fn with_stack() -> Lab {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let file = lab.directory().join("shop.yaml");
    for release in 1..=2 {
        let service = json!({
            "image": "busybox",
            "init": true,
            "command": ["sh", "-c", format!("seq 3000; echo '<u>Order {release}'; exec sleep 1000")],
            "environment": { "PASSWORD": format!("<u>s3cret-{release}") },
            "configs": ["settings"],
            "volumes": ["data:/data"],
            "deploy": { "update_config": { "monitor": "1s" } },
        });
        let configs = json!({ "settings": { "content": format!("s3cret-config-{release}") } });
        let stack = json!({ "services": { "web": service }, "volumes": { "data": {} }, "configs": configs });
        std::fs::write(&file, stack.to_string()).unwrap();
        let message = format!("<u>version {release}");
        node.skep(&["stack", "deploy", "--detach=false", "--message", &message, "-c", file.to_str().unwrap(), "shop"])
            .ok();
    }
    let job = "service create -d --name migrate --mode replicated-job --restart-condition none busybox sh -c";
    node.skep(&Vec::from_iter(job.split(' ').chain(["echo '<u>FATAL: cannot connect'; exit 3"]))).ok();
    lab
}

#[test]
fn dashboard_reveals_env_values_only_on_request_and_never_when_read_only() {
    let lab = with_stack();
    let node = lab.node(1);
    for may_change in [false, true] {
        let (serving, address) =
            serve(node, &["--listen", "tcp://127.0.0.1:0", &format!("--allow-changes={may_change}")]);
        for path in ["services/shop_web/spec", "stacks/shop/diff/1/2"] {
            let body = wait_for_body(node, &address, path, "Env.PASSWORD");
            assert!(!body.contains("s3cret"), "{body}");
            let (status, body) = get(node, &address, &format!("{path}?reveal=true"));
            assert_eq!(status, if may_change { "200" } else { "403" }, "{body}");
            assert_eq!(body.contains("s3cret-2"), may_change, "{body}");
        }
        assert!(!wait_for_body(node, &address, "stacks/shop/releases", "<u>version 2").contains("s3cret"));
        assert_eq!(get(node, &address, "stacks/shop/diff/1/9").0, "404");
        serving.stop();
    }
}

#[test]
fn dashboard_serves_problems_and_log_searches() {
    let lab = with_stack();
    let node = lab.node(1);
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0"]);
    let wait_for = |path, expected| wait_for_body(node, &address, path, expected);
    let status: Value = serde_json::from_str(&wait_for("status", "<u>FATAL: cannot connect")).unwrap();
    let job = node.skep(&["service", "inspect", "--format", "{{.ID}}", "migrate"]).ok();
    assert_eq!(status["services"][&job]["state"], "failed", "{status}");
    let listed = node.skep(&["service", "ls", "--filter", "name=migrate", "--format", "{{.Replicas}}"]).ok();
    assert_eq!(status["counts"][&job]["text"], listed, "{status}");
    wait_for("status", "usedBytes");
    assert!(!wait_for("events?hours=1", "\"exitCode\":\"3\"").contains("\"assigned\""));

    let mut feed = Feed::open(node, &address).unwrap();
    let mut search = |request: Value| feed.request_log(&request).and_then(|()| feed.until("isEnd")).unwrap();
    for (name, is_stack) in [("shop", true), ("shop_web", false)] {
        let found = search(json!({ "name": name, "isStack": is_stack, "grep": "order" }));
        assert_eq!(found.matches("\"name\":\"shop_web.1\"").count(), 2, "{found}");
    }
    let found = search(json!({ "name": "shop_web", "grep": ".", "isRegex": true }));
    assert!(found.contains("Only the newest 5000") && found.contains("Order 2"));
    assert_eq!(found.matches("shop_web.1").count(), 5000);
    assert!(!search(json!({ "name": "shop_web", "until": "2020-01-01T00:00:00Z" })).contains("shop_web.1"));
    assert!(!search(json!({ "name": "shop_web", "grep": "(" })).contains("failure"));
    assert!(search(json!({ "name": "shop_web", "grep": "(", "isRegex": true })).contains("\"isFinal\":true"));

    // The last report is not served once the agent cannot confirm it.
    node.skep(&["swarm", "leave", "--force"]).ok();
    wait_for("status", "\"message\":");
    assert_eq!(get(node, &address, "status").0, "503");
    serving.stop();
}

/// A stack that has `MARKER` in each field that may hold a credential. Each service but `fine` fails because of such a field.
const MARKED_STACK: &str = r#"
x-task: &task {image: busybox, init: true, command: [sh, -c, "sleep 1000 # MARKER"], deploy: {restart_policy: {condition: none}}}
services:
  fine:
    <<: *task
    environment: {KEY: MARKER}
    labels: {key: MARKER}
    configs: [settings]
    volumes: ["data:/data"]
    pre_stop: [{command: "echo MARKER", environment: {KEY: MARKER}}]
    deploy:
      labels:
        key: MARKER
        traefik.enable: "true"
        traefik.http.routers.old.rule: Host(`old.test`) && Header(`Key`, `MARKER`)
        traefik.http.routers.old.middlewares: login
        traefik.http.middlewares.login.basicauth.users: MARKER
        traefik.http.routers.bad.rule: Host(`bad.test`) && Nonsense(`MARKER`)
        traefik.http.services.old.loadbalancer.server.port: "80"
    x-skep:
      routes: ["a.test:80,tls=off,forward-auth=http://shop_fine:81/check?key=MARKER", "b.test:80,tls=off,request-header=Key:MARKER"]
  command: {<<: *task, init: false, command: ["mysql -pMARKER"]}
  health: {<<: *task, healthcheck: {test: "echo MARKER; false", interval: 1s, retries: 1}}
  hook: {<<: *task, post_start: [{command: "MARKER"}]}
  output: {<<: *task, post_start: [{command: "sh -c 'echo MARKER; false'"}]}
  mount: {<<: *task, volumes: ["share:/share"]}
  driver: {<<: *task, logging: {driver: syslog, options: {syslog-address: "tcp://127.0.0.1:1", tag: MARKER}}}
configs: {settings: {content: MARKER}}
volumes:
  data: {labels: {key: MARKER}}
  share: {driver_opts: {type: tmpfs, device: tmpfs, o: "password=MARKER"}}
networks: {default: {labels: {key: MARKER}}}
"#;

#[test]
fn read_only_dashboard_has_no_value_of_a_spec_in_any_response() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let run = |line: &str| node.skep(&Vec::from_iter(line.split(' '))).ok();
    swarm::init(node);
    run("swarm update --proxy on --proxy-labels traefik");
    run("node update --label-add key=MARKER node1");
    let file = lab.directory().join("shop.yaml");
    for text in ["services: {fine: {image: busybox, command: sleep 1000, init: true}}", MARKED_STACK] {
        std::fs::write(&file, text).unwrap();
        run(&format!("stack deploy --detach --atomic=false -c {} shop", file.display()));
    }
    let services = ["fine", "command", "health", "hook", "output", "mount", "driver"];
    wait_until(Duration::from_secs(90), "the errors", || {
        let errors = run("stack ps --no-trunc --format {{.Error}} shop");
        (errors.matches("MARKER").count() >= 4).then_some(()).ok_or(errors)
    });
    let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0"]);
    let mut responses = vec![Feed::open(node, &address).unwrap().until("shop_fine").unwrap()];
    let paths = ["status", "events?hours=1", "routes", "volumes", "stacks/shop/releases", "stacks/shop/diff/1/2"];
    for path in paths.map(str::to_owned).into_iter().chain(services.map(|name| format!("services/shop_{name}/spec"))) {
        let (status, body) = get(node, &address, &path);
        assert_eq!(status, "200", "{path}: {body}");
        responses.push(body);
    }
    let responses = responses.concat();
    let leaks = responses.match_indices("MARKER").map(|(index, _)| &responses[index.saturating_sub(150)..index]);
    assert_eq!(Vec::from_iter(leaks), [""; 0]);
    assert!(responses.contains("executable file not found") && responses.contains("forward-auth"), "{responses}");
    serving.stop();
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn dashboard_in_browser_shows_volumes_and_their_problems() {
        check_view(&with_volume_problems(), "volumes");
    }

    #[test]
    fn dashboard_in_browser_shows_routes_and_their_errors_as_text() {
        check_view(&with_routes(), "routes");
    }

    #[test]
    fn dashboard_in_browser_shows_live_updates_and_applies_changes() {
        check_view(&with_web(), "changes");
    }

    #[test]
    fn dashboard_in_browser_shows_specs_releases_charts_and_log_searches() {
        check_view(&with_stack(), "stack");
    }

    #[test]
    fn dashboard_in_browser_shows_nothing_green_while_agent_hangs() {
        check_view(&with_web(), "stale");
    }

    #[test]
    fn shell_tab_in_browser_connects_or_shows_the_exec_command() {
        check_view(&with_web(), "shell");
    }

    #[test]
    fn dashboard_in_browser_leads_from_a_problem_to_its_logs_and_to_the_last_good_release() {
        let lab = with_stack();
        let crash = "services: {web: {image: busybox, command: [sh, -c, 'echo FATAL: no database; exit 3'], volumes: ['data:/data']}}\n\
                     volumes: {data: }";
        let file = lab.directory().join("shop.yaml");
        std::fs::write(&file, crash).unwrap();
        wait_until(Duration::from_secs(60), "the job's failure", || {
            let tasks = lab.node(1).skep(&["service", "ps", "migrate"]).ok();
            tasks.contains("Failed").then_some(()).ok_or(tasks)
        });
        lab.node(1).skep(&["service", "rm", "migrate"]).ok();
        lab.node(1).skep(&["stack", "deploy", "--atomic=false", "-c", file.to_str().unwrap(), "shop"]).fails(1);
        check_view(&lab, "repair");
    }

    #[test]
    fn dashboard_in_browser_follows_a_log_through_an_outage_of_the_agent() {
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        swarm::init(node);
        let program = "for line in $(seq 9999); do echo line $line $(seq 200); sleep 0.2; done";
        node.skep(&["service", "create", "-q", "--init", "--name", "web", "busybox", "sh", "-c", program]).ok();
        let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0"]);
        let mut browser = Followed::start(&mut browser(node, &address, "outage")).unwrap();
        browser.until("following");
        node.stop_agent();
        browser.until("interrupted");
        node.start_agent().unwrap();
        browser.until("ok");
        serving.stop();
    }

    #[test]
    fn dashboard_in_browser_works_in_many_tabs_beside_an_old_link_and_on_a_phone() {
        check_view(&with_web(), "tabs");
    }

    #[test]
    fn dashboard_in_browser_works_through_the_printed_ssh_tunnel() {
        let lab = Lab::new(2).unwrap();
        let (remote, laptop) = (skep_tests::ssh::Remote::start(&lab, 1).unwrap(), lab.node(2));
        let node = &remote.host.node;
        swarm::init(node);
        node.skep(&[
            "service",
            "create",
            "-q",
            "--init",
            "--name",
            "web",
            "busybox",
            "sh",
            "-c",
            "echo hello; sleep 1000",
        ])
        .ok();
        let mut serving = Followed::start(&mut node.command(&["dashboard"])).unwrap();
        let printed =
            serving.until("ssh -N").pop().unwrap().replace(&format!(" {}", node.name), &format!(" {}", node.address));
        let mut ssh = laptop.namespace.command();
        let _tunnel =
            program::start(ssh.args(["sh", "-c", &format!("exec {printed}")]).env("PATH", remote.path())).unwrap();
        wait_for_body(laptop, "http://localhost:8080/?token=", "status", "hasLeader");
        assert!(finish(&mut browser(laptop, "http://localhost:8080/", "tunnel")).ok().ends_with("ok"));
        serving.stop();
    }

    fn browser(node: &Node, address: &str, view: &str) -> std::process::Command {
        let mut command = node.namespace.command();
        command
            .arg("node")
            .arg(script("dashboard.js"))
            .args([address, view])
            .args(node.agents().iter().map(i32::to_string));
        command.env("NODE_PATH", client("node/node_modules").unwrap()).env("HOME", &node.home);
        command
    }

    fn check_view(lab: &Lab, view: &str) {
        let node = lab.node(1);
        let changes = format!("--allow-changes={}", !["routes", "stale", "tabs"].contains(&view));
        let (serving, address) = serve(node, &["--listen", "tcp://127.0.0.1:0", &changes]);
        assert!(finish(&mut browser(node, &address, view)).ok().ends_with("ok"));
        serving.stop();
    }
}
