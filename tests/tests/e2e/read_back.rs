//! What a client requests of a container is what `inspect` shows, and a container can be created again from that.

use proptest::prelude::*;
use proptest::sample::subsequence;
use proptest::test_runner::{Config, TestRunner};
use serde_json::{Value, json};
use skep_tests::Lab;
use skep_tests::api::Api;
use skep_tests::http::Connection;

fn call(api: &Api, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = Connection::open(&api.socket).unwrap().ask(method, &format!("/v1.44{path}"), &body).unwrap();
    (response.status, serde_json::from_slice(&response.body).unwrap_or_default())
}

fn inspect(api: &Api, id: &str) -> Value {
    call(api, "GET", &format!("/containers/{id}/json"), &Value::Null).1
}

fn create(api: &Api, request: &Value) -> String {
    let (status, created) = call(api, "POST", "/containers/create", request);
    assert_eq!(status, 201, "{created} for {request}");
    created["Id"].as_str().unwrap().to_owned()
}

/// Creates a container again from its `inspect` output, as Watchtower and Portainer do.
fn recreate(api: &Api, shown: &Value) -> String {
    let mut request = shown["Config"].clone();
    request["HostConfig"] = shown["HostConfig"].clone();
    request["NetworkingConfig"] = json!({"EndpointsConfig": shown["NetworkSettings"]["Networks"]});
    create(api, &request)
}

/// Settings that can be combined freely, by their JSON pointers.
fn settings() -> Vec<(&'static str, Value)> {
    vec![
        ("/Healthcheck", json!({"Test": ["CMD", "true"], "Retries": 2})),
        ("/StopSignal", json!("QUIT")),
        ("/StopTimeout", json!(3)),
        ("/Volumes", json!({"/anonymous": {}})),
        ("/Labels", json!({"a": ""})),
        ("/HostConfig/Binds", json!(["read-back:/v:rw", "/usr:/u/:ro,rslave", "other:/w:nocopy,ro"])),
        (
            "/HostConfig/Mounts",
            json!([
                {"Type": "volume", "Source": "read-back", "Target": "/m"},
                {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 4096}},
                {"Type": "bind", "Source": "/etc", "Target": "/e", "ReadOnly": true},
            ]),
        ),
        ("/HostConfig/Tmpfs", json!({"/scratch": "rw,size=1m"})),
        ("/HostConfig/SecurityOpt", json!(["no-new-privileges:true", "writable-cgroups"])),
        ("/HostConfig/NetworkMode", json!("bridge")),
        ("/HostConfig/PortBindings", json!({"80/tcp": [{"HostIp": "", "HostPort": "8000-8010"}]})),
        ("/HostConfig/PublishAllPorts", json!(true)),
        ("/HostConfig/CapAdd", json!(["net_admin", "CAP_SYS_TIME"])),
        ("/HostConfig/CgroupParent", json!("")),
        ("/HostConfig/Dns", json!(["10.0.0.1"])),
        ("/HostConfig/ExtraHosts", json!(["a:10.0.0.2"])),
        ("/HostConfig/Runtime", json!("runc")),
        ("/HostConfig/Isolation", json!("default")),
        ("/HostConfig/Memory", json!(67_108_864)),
        ("/HostConfig/RestartPolicy", json!({"Name": "on-failure", "MaximumRetryCount": 2})),
        ("/HostConfig/Ulimits", json!([{"Name": "nofile", "Soft": 100, "Hard": 200}])),
        ("/HostConfig/LogConfig", json!({"Type": "json-file", "Config": {"max-size": "1m"}})),
    ]
}

#[test]
fn container_recreated_from_inspect_output_has_identical_config() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "read-back").unwrap();
    api.docker(&["pull", "busybox"]).ok();
    let mut runner = TestRunner::new(Config { cases: 40, failure_persistence: None, ..Config::default() });
    let check = |chosen: Vec<(&str, Value)>| {
        let mut request = json!({"Image": "busybox", "Env": ["Unset", "A=1"], "HostConfig": {}});
        for (pointer, value) in &chosen {
            let (parent, key) = pointer.rsplit_once('/').unwrap();
            request.pointer_mut(parent).unwrap()[key] = value.clone();
        }
        let first = inspect(&api, &create(&api, &request));
        for (pointer, value) in &chosen {
            prop_assert_eq!(first.pointer(pointer).or(first["Config"].pointer(pointer)), Some(value), "{}", pointer);
        }
        prop_assert_eq!(&first["Config"]["Env"][0], "Unset");
        let second = inspect(&api, &recreate(&api, &first));
        prop_assert_eq!([&first["Config"], &first["HostConfig"]], [&second["Config"], &second["HostConfig"]]);
        Ok(())
    };
    runner.run(&subsequence(settings(), 0..=settings().len()), check).unwrap();
}

#[test]
fn container_cloned_from_inspect_runs_in_every_network_mode() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "copies").unwrap();
    skep_tests::swarm::init(node);
    let id = node.skep(&["network", "create", "local"]).ok();
    node.skep(&["network", "create", "-d", "overlay", "--attachable", "over"]).ok();
    let run =
        |network: &str| node.skep(&["run", "-d", "--init", "--network", network, "busybox", "sleep", "1000"]).ok();
    let modes = ["bridge", "host", "none", "local", &id, "over", &format!("container:{}", run("local"))];
    let mut originals: Vec<String> = modes.iter().map(|mode| run(mode)).collect();
    let moved = run("bridge");
    node.skep(&["network", "disconnect", "bridge", &moved]).ok();
    node.skep(&["network", "connect", "local", &moved]).ok();
    assert_eq!(inspect(&api, &moved)["HostConfig"]["NetworkMode"], "bridge");
    originals.push(moved);
    for original in originals {
        let shown = inspect(&api, &original);
        let copy = recreate(&api, &shown);
        node.skep(&["start", &copy]).ok();
        let networks = |shown: &Value| {
            shown["NetworkSettings"]["Networks"].as_object().unwrap().keys().cloned().collect::<Vec<_>>()
        };
        assert_eq!(networks(&inspect(&api, &copy)), networks(&shown));
    }
}

#[test]
fn container_api_requests_are_validated_where_docker_validates_them() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "validation").unwrap();
    api.docker(&["pull", "busybox"]).ok();
    for (host, expected) in [
        (json!({"IpcMode": "invalid"}), "invalid IPC mode"),
        (json!({"PidMode": "invalid"}), "invalid PID mode"),
        (json!({"UTSMode": "invalid"}), "invalid UTS mode"),
        (json!({"PidMode": "container:absent"}), "No such container"),
        (json!({"PortBindings": {"http/tcp": [{}]}}), "invalid port 'http'"),
        (json!({"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": -1}}), "cannot be negative"),
        (json!({"CpuShares": -1}), "invalid CPU shares"),
        (json!({"Annotations": {"": "a"}}), "invalid Annotations"),
        (json!({"Binds": ["aa:/x:ro,rw"]}), "invalid mode"),
        (json!({"Binds": ["/:/host:rprivate"]}), "rslave"),
    ] {
        let (status, error) =
            call(&api, "POST", "/containers/create", &json!({"Image": "busybox", "HostConfig": host}));
        assert!(status == 400 && error["message"].as_str().unwrap().contains(expected), "{host}: {status} {error}");
    }
    assert_eq!(
        call(&api, "POST", "/containers/create", &json!({"Image": "busybox", "Healthcheck": {"Retries": -1}})).0,
        400
    );

    // A network has to exist only at the start, and until then the endpoint can be changed.
    api.docker(&["create", "--name", "early", "--network", "late", "--pids-limit", "32", "busybox", "sleep", "1000"])
        .ok();
    api.docker(&["start", "early"]).fails_saying(1, &["late"]);
    api.docker(&["network", "create", "late"]).ok();
    api.docker(&["network", "connect", "--alias", "alias", "--driver-opt", "foo=bar", "late", "early"]).ok();
    api.docker(&["start", "early"]).ok();
    let endpoint = &inspect(&api, "early")["NetworkSettings"]["Networks"]["late"];
    assert_eq!([&endpoint["Aliases"][0], &endpoint["DriverOpts"]["foo"]], ["alias", "bar"]);
    api.docker(&["network", "connect", "late", "early"]).fails_saying(1, &["already exists"]);
    api.docker(&["network", "disconnect", "--force", "bridge", "early"]).fails_saying(1, &["not connected"]);

    assert_eq!(call(&api, "POST", "/containers/early/update", &json!({"PidsLimit": 0})).0, 200);
    assert_eq!(inspect(&api, "early")["HostConfig"]["PidsLimit"], 0);
    assert_eq!(
        node.skep(&["exec", "early", "sh", "-c", "cd /sys/fs/cgroup; cat pids.max 2>/dev/null || cat pids/pids.max"])
            .ok(),
        "max"
    );
}

#[test]
fn bad_requests_about_a_running_container_get_dockers_status() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "statuses").unwrap();
    api.docker(&["pull", "busybox"]).ok();
    let id = create(&api, &json!({"Image": "busybox", "Cmd": ["sleep", "1000"], "HostConfig": {"AutoRemove": true}}));
    assert_eq!(call(&api, "POST", &format!("/containers/{id}/start"), &Value::Null).0, 204);
    for (method, path, body, status, message) in [
        ("GET", "archive?path=/bin/busybox/", Value::Null, 400, "not a directory"),
        ("PUT", "archive?path=/bin/busybox", Value::Null, 400, "not a directory"),
        ("PUT", "archive?path=/missing", Value::Null, 404, "Could not find the file /missing"),
        ("POST", "resize?h=x&w=1", Value::Null, 400, "invalid resize height"),
        ("POST", "exec", json!({"Cmd": ["id"], "User": "missing"}), 400, "unable to find user missing"),
        ("POST", "update", json!({"RestartPolicy": {"Name": "always"}}), 409, "AutoRemove is enabled"),
    ] {
        let (actual, response) = call(&api, method, &format!("/containers/{id}/{path}"), &body);
        assert!(actual == status && response.to_string().contains(message), "{method} {path}: {actual} {response}");
    }

    api.docker(&["run", "-d", "--name", "ended", "busybox", "sleep", "1000"]).ok();
    let (_, exec) = call(&api, "POST", "/containers/ended/exec", &json!({"Cmd": ["sh"], "Tty": true}));
    api.docker(&["stop", "-t", "0", "ended"]).ok();
    let resize = format!("/exec/{}/resize?h=24&w=80", exec["Id"].as_str().unwrap());
    let (status, response) = call(&api, "POST", &resize, &Value::Null);
    assert!(status == 409 && response.to_string().contains("is not running"), "{status} {response}");
}

#[test]
fn service_inspect_returns_the_spec_as_submitted() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "specs").unwrap();
    let address = node.address.to_string();
    let (_, id) = call(&api, "POST", "/swarm/init", &json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": address}));
    // The node's version does not change by itself after `init` has returned.
    let path = format!("/nodes/{}", id.as_str().unwrap());
    let current = call(&api, "GET", &path, &Value::Null).1;
    std::thread::sleep(std::time::Duration::from_millis(300));
    let updated =
        call(&api, "POST", &format!("{path}/update?version={}", current["Version"]["Index"]), &current["Spec"]);
    assert_eq!(updated.0, 200, "{}", updated.1);

    let parts = vec![
        ("/TaskTemplate/ContainerSpec", "Init", json!(false)),
        ("/TaskTemplate/ContainerSpec", "DNSConfig", json!({})),
        ("/TaskTemplate/ContainerSpec", "StopGracePeriod", json!(10_000_000_000_u64)),
        ("/TaskTemplate", "Resources", json!({"Limits": {"NanoCPUs": 4_000_000}})),
        ("/TaskTemplate", "RestartPolicy", json!({"Condition": "any", "MaxAttempts": 0, "Window": 0})),
        ("/TaskTemplate", "Placement", json!({"Preferences": [{"Spread": {"SpreadDescriptor": "rack"}}]})),
        ("", "EndpointSpec", json!({"Mode": "vip"})),
    ];
    let mut runner = TestRunner::new(Config { cases: 16, failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&subsequence(parts.clone(), 0..=parts.len()), |chosen| {
        let task = json!({"ContainerSpec": {"Image": "busybox:latest", "Isolation": "default"}, "ForceUpdate": 0, "Runtime": "container"});
        let mut spec = json!({"Name": "s", "Labels": {}, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}});
        for (parent, key, value) in chosen {
            spec.pointer_mut(parent).unwrap()[key] = value;
        }
        let (status, created) = call(&api, "POST", "/services/create", &spec);
        prop_assert_eq!(status, 201, "{}", created);
        let first = call(&api, "GET", "/services/s", &Value::Null).1;
        let update = format!("/services/s/update?version={}", first["Version"]["Index"]);
        let updated = call(&api, "POST", &update, &first["Spec"]).0;
        let second = call(&api, "GET", "/services", &Value::Null).1;
        call(&api, "DELETE", "/services/s", &Value::Null);
        prop_assert_eq!((&first["Spec"], updated, &second[0]["Spec"]), (&spec, 200, &spec));
        Ok(())
    });
    outcome.unwrap();

    let limited =
        ["--name", "tiny", "--limit-cpu", "0.004", "--limit-pids", "9", "busybox", "sh", "-c", "echo up; sleep 1000"];
    let created = node.skep(&[&["service", "create", "--detach"][..], &limited].concat());
    assert!(created.stderr.contains("limited to 0.01 CPUs"), "{created}");
    skep_tests::swarm::wait_running(node, "tiny", 1);
    skep_tests::wait_until(std::time::Duration::from_secs(30), "the logs of a slot", || {
        let logs = node.skep(&["service", "logs", "--raw", "tiny.1"]);
        (logs.stdout.trim() == "up").then_some(()).ok_or(logs.to_string())
    });
    // One of these numbers may be the start of the task's ID.
    for slot in (2..=9).map(|number| format!("tiny.{number}")) {
        node.skep(&["service", "logs", &slot]).fails_saying(1, &[&format!("no such task or service: {slot}")]);
    }
}

#[test]
fn container_link_names_work_in_ps_inspect_and_delete() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "links").unwrap();
    let db = node.skep(&["run", "-d", "--name", "db", "busybox", "sleep", "1000"]).ok();
    node.skep(&["run", "-d", "--name", "app", "--link", "db:sql", "--link", "db:old", "busybox", "sleep", "1000"]).ok();
    let names = || node.skep(&["ps", "--no-trunc", "--filter", &format!("id={db}"), "--format", "{{.Names}}"]).ok();
    assert_eq!(names(), "db,app/sql,app/old");
    assert_eq!(node.skep(&["ps", "--format", "{{.Names}}"]).ok(), "app\ndb");
    assert_eq!(inspect(&api, "app/sql")["Id"], db);
    assert_eq!(call(&api, "DELETE", "/containers/app/sql?link=1", &Value::Null).0, 204);
    assert_eq!(call(&api, "DELETE", "/containers/app/sql?link=1", &Value::Null).0, 404);
    assert_eq!(call(&api, "DELETE", "/containers/app/old", &Value::Null).0, 404);
    node.skep(&["rm", "--link", "app"]).fails_saying(1, &["default name"]);
    node.skep(&["rm", "--link", "/app/old"]).ok();
    assert_eq!(names(), "db");
    node.skep(&["rm", "-f", "app", "db"]).ok();
}

#[test]
fn images_networks_and_mounts_follow_dockers_rules() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let api = Api::serve(node, "rules").unwrap();
    let script = "echo '  app:x:1500:1500::/:/bin/sh' >> /etc/passwd; mkdir /v/d; ln -s / /v/root; ln -s ../.. /v/d/up; ln -s d /v/good";
    node.skep(&["run", "--name", "base", "-v", "vol:/v", "busybox", "sh", "-c", script]).ok();
    node.skep(&["commit", "base", "child"]).ok();
    let field = |field: &str, image: &str| node.skep(&["image", "inspect", "-f", field, image]).ok();
    assert_eq!(field("{{.Parent}}", "child"), field("{{.Id}}", "busybox"));
    assert_eq!(node.skep(&["run", "--rm", "-u", "app", "child", "id", "-u"]).ok(), "1500");

    let mounted = |subpath: &str| {
        node.skep(&[
            "run",
            "--rm",
            "--mount",
            &format!("src=vol,dst=/v,volume-subpath={subpath}"),
            "busybox",
            "ls",
            "/v",
        ])
    };
    assert_eq!(mounted("good").ok(), "up");
    mounted("root").fails_saying(125, &["escapes the base directory"]);
    mounted("d/up").fails_saying(125, &["escapes the base directory"]);

    node.skep(&["network", "create", "two words"]).ok();
    node.skep(&["run", "--rm", "--network", "two words", "--name", "own", "busybox", "ping", "-c", "1", "own"]).ok();
    node.skep(&["network", "create", "trailing "]).fails_saying(1, &["invalid network name"]);
    node.skep(&["run", "--rm", "--pid", "container:base", "busybox", "true"])
        .fails_saying(125, &["failed to join PID namespace"]);
    assert_eq!(node.skep(&["run", "-d", "--rm", "busybox", "missing"]).stdout.trim().len(), 64);

    // An image in use keeps one tag.
    node.skep(&["tag", "busybox", "busybox:a"]).ok();
    node.skep(&["image", "prune", "--all", "--force"]).ok();
    assert_eq!(node.skep(&["images", "--format", "{{.Repository}}:{{.Tag}}"]).ok(), "busybox:latest");

    for source in ["-&platform=macos/arm64", "%252Fdata%252Ffile.tar"] {
        assert_eq!(call(&api, "POST", &format!("/images/create?fromSrc={source}"), &Value::Null).0, 400, "{source}");
    }
}
