//! Requests to `skep api` that no Docker client would send, and hundreds of concurrent clients.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use skep_tests::api::{Api, finish};
use skep_tests::{Lab, wait_until};

/// The status and body that curl gets for `curl_args`, the last of which is the request path.
pub(crate) fn curl(api: &Api, curl_args: &[&str]) -> (u16, String) {
    let mut command = api.command("curl");
    command.args(["-sS", "--max-time", "60", "-w", "\n%{http_code}", "--unix-socket"]).arg(&api.socket);
    let (address, options) = curl_args.split_last().unwrap();
    let response = finish(command.args(options).arg(format!("http://docker{address}"))).ok();
    let (body, status) = response.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

#[track_caller]
fn refused(api: &Api, args: &[&str], status: u16, reason: &str) {
    let (found, body) = curl(api, args);
    let message =
        serde_json::from_str::<Value>(&body).map(|error| error["message"].as_str().unwrap_or_default().to_owned());
    assert!(found == status && message.is_ok_and(|message| message.contains(reason)), "{args:?}: {found} {body}");
}

#[test]
fn api_rejects_malformed_requests_with_a_reason() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "curl").unwrap();
    assert_eq!(curl(&api, &["/_ping"]), (200, "OK".to_owned()));
    refused(&api, &["/v1.12/info"], 400, "client version 1.12 is too old");
    refused(&api, &["/v1.99/info"], 400, "client version 1.99 is too new");
    refused(&api, &["/v1/info"], 400, "invalid API version");
    refused(&api, &["/v1.41/nothing"], 404, "page not found");
    refused(&api, &["-X", "DELETE", "/v1.41/info"], 404, "page not found");
    refused(&api, &["/containers/json?filters=name"], 400, "invalid filters");
    refused(&api, &["/containers/json?filters=%7B%22nothing%22:%5B%22a%22%5D%7D"], 400, "nothing");
    refused(&api, &["/containers/..%2F..%2Fetc/json"], 404, "No such container");

    for (body, reason) in [
        ("", "invalid JSON"),
        ("{", "invalid JSON"),
        ("[1]", "invalid JSON"),
        ("{}", "config cannot be empty"),
        ("{x", "invalid character 'x' looking for beginning of object key string"),
        ("{} x", "unexpected content after JSON"),
        (r#"{"Image": 7}"#, "invalid JSON"),
        (r#"{"Image": "busybox", "HostConfig": {"Memory": "much"}}"#, "invalid JSON"),
        (r#"{"Image": ""}"#, ""),
    ] {
        refused(&api, &["-d", body, "/containers/create"], 400, reason);
    }
    refused(&api, &["-H", "Content-Type: text/plain", "-d", "{}", "/volumes/create"], 400, "unsupported Content-Type");
    refused(&api, &["-d", &"[".repeat(100_000), "/containers/create"], 400, "invalid JSON");
    let long = lab.directory().join("long");
    fs::write(&long, format!("{{\"Image\": \"{}\"}}", "a".repeat(5 << 20))).unwrap();
    refused(&api, &["-d", &format!("@{}", long.display()), "/containers/create"], 413, "");
    // More than twice the size of one read.
    let long = ["X-One", "X-Two", "X-Three"].map(|name| format!("{name}: {}", "a".repeat(120_000)));
    let (status, _) = curl(&api, &["-H", &long[0], "-H", &long[1], "-H", &long[2], "/info"]);
    assert_eq!(status, 431);
    refused(&api, &["-T", "/etc/hostname", "/containers/nobody/archive?path=/"], 404, "No such container");
    assert_eq!(curl(&api, &["/_ping"]).0, 200, "and others are served all the same");
}

/// Creates an archive with one entry: a link or an empty file.
fn pack(archive: &Path, name: &str, target: Option<&str>) -> String {
    let mut builder = tar::Builder::new(fs::File::create(archive).unwrap());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    match target {
        Some(target) => {
            header.set_entry_type(tar::EntryType::Symlink);
            builder.append_link(&mut header, name, target).unwrap();
        }
        None => builder.append_data(&mut header, name, std::io::empty()).unwrap(),
    }
    builder.finish().unwrap();
    archive.display().to_string()
}

#[test]
fn api_rejects_path_traversal_in_dockerfile_and_object_names() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "out").unwrap();
    let context = pack(&lab.directory().join("out.tar"), "Dockerfile", Some("/etc/shadow"));
    for file in ["Dockerfile", "../../etc/shadow", "%2Fetc%2Fshadow"] {
        let address = format!("/build?dockerfile={file}");
        refused(&api, &["-X", "POST", "-T", &context, &address], 400, "Cannot locate specified Dockerfile");
    }
    // These names would resolve to a sibling of the directory being searched.
    for (address, status, reason) in [
        ("/containers/..%2Fvolumes", 404, "No such container"),
        ("/images/..%2Fvolumes", 400, "invalid reference format"),
        ("/networks/..%2Fvolumes", 404, "not found"),
        ("/volumes/..%2Fcontainers", 404, "no such volume"),
    ] {
        refused(&api, &["-X", "DELETE", address], status, reason);
    }
    api.docker(&["pull", "-q", "busybox"]).ok();
    for (address, body, reason) in [
        ("/containers/create?name=..%2Fout", r#"{"Image": "busybox"}"#, "Invalid container name"),
        ("/images/create?fromImage=..%2Fout", "", "invalid reference format"),
        ("/networks/create", r#"{"Name": "../out"}"#, "invalid network name"),
        ("/volumes/create", r#"{"Name": "../out"}"#, "invalid characters"),
    ] {
        refused(&api, &["-d", body, address], 400, reason);
    }
}

#[test]
fn api_parses_json_like_go_ignoring_key_case_and_nulls() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "go").unwrap();
    api.docker(&["pull", "-q", "busybox"]).ok();
    let body =
        r#"{"image": "busybox", "Hostname": null, "Tty": null, "cmd": ["true"], "hostconfig": {"MaskedPaths": []}}"#;
    let (status, created) = curl(&api, &["-d", body, "/containers/create?name=go"]);
    assert_eq!(status, 201, "{created}");
    let inspected: Value = serde_json::from_str(&curl(&api, &["/containers/go/json"]).1).unwrap();
    let guarded = ["MaskedPaths", "ReadonlyPaths"].map(|name| inspected["HostConfig"][name].as_array().map(Vec::len));
    assert_eq!((&inspected["Config"]["Cmd"][0], guarded), (&Value::from("true"), [Some(0), Some(5)]));

    let archive = pack(&lab.directory().join("home.tar"), "home", None);
    let archive_url = "/containers/go/archive?path=%2F";
    refused(
        &api,
        &["-T", &archive, &format!("{archive_url}&noOverwriteDirNonDir=1")],
        400,
        "cannot overwrite a directory",
    );
    // Without that option, a file replaces a directory.
    let (status, response) = curl(&api, &["-T", &archive, archive_url]);
    assert_eq!(status, 200, "{response}");
    api.docker(&["rm", "go"]).ok();
}

#[test]
fn api_exec_instance_can_only_be_started_once() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "twice").unwrap();
    api.docker(&["run", "-d", "--name", "twice", "busybox", "sleep", "1000"]).ok();
    let (status, created) = curl(&api, &["-d", r#"{"Cmd": ["true"], "AttachStdout": true}"#, "/containers/twice/exec"]);
    assert_eq!(status, 201, "{created}");
    let created: Value = serde_json::from_str(&created).unwrap();
    let start = format!("/exec/{}/start", created["Id"].as_str().unwrap());
    assert_eq!(curl(&api, &["-d", "{}", &start]), (200, String::new()));
    // An attached client is connected before the check, so the error arrives in the stream.
    let (status, response) = curl(&api, &["-d", "{}", &start]);
    assert!(status == 200 && response.contains("has already run"), "{status} {response}");
    refused(&api, &["-d", r#"{"Detach": true}"#, &start], 409, "has already run");
    api.docker(&["stop", "-t", "0", "twice"]).ok();
    refused(&api, &["-d", "{}", &start], 409, "is not running");
    api.docker(&["rm", "twice"]).ok();
}

/// Sends a raw request, and returns a reader for the response.
pub(crate) fn connect(api: &Api, request: &str) -> BufReader<UnixStream> {
    let mut stream = UnixStream::connect(&api.socket).unwrap();
    stream.set_read_timeout(Some(skep_tests::slow(Duration::from_secs(60)))).unwrap();
    stream.write_all(format!("{request}\r\nHost: docker\r\n\r\n").as_bytes()).unwrap();
    BufReader::new(stream)
}

/// Reads the response head, up to the empty line.
pub(crate) fn head(response: &mut BufReader<UnixStream>) -> String {
    let lines = response.by_ref().lines().map(Result::unwrap);
    lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

fn descriptors(api: &Api) -> usize {
    fs::read_dir(format!("/proc/{}/fd", api.pid())).unwrap().count()
}

/// The server's anonymous memory in KiB, without its threads' stacks: their use depends on the optimisation level, and the size of
/// the blocking pool on the machine's load.
fn memory(api: &Api) -> u32 {
    const STACK_KIB: u32 = 2048;
    let mappings = fs::read_to_string(format!("/proc/{}/smaps", api.pid())).unwrap();
    let values = |key: &'static str| {
        let lines = mappings.lines().filter_map(move |line| line.strip_prefix(key));
        lines.map(|value| value.trim().trim_end_matches(" kB").parse::<u32>().unwrap())
    };
    let used: u32 =
        values("Size:").zip(values("Anonymous:")).filter(|(size, _)| *size != STACK_KIB).map(|(_, used)| used).sum();
    assert!(used > 0, "{mappings}");
    used
}

/// Waits until the server has no more descriptors than it had `before` its clients came.
#[track_caller]
fn wait_left(api: &Api, before: usize) {
    wait_until(Duration::from_secs(60), "their descriptors to be closed", || {
        let open = descriptors(api);
        (open <= before).then_some(()).ok_or(format!("{open} of {before}"))
    });
}

/// A container's output until it exits. How it is split into frames depends on timing.
fn output(mut frames: impl Read) -> String {
    let (mut bytes, mut head) = (Vec::new(), [0; 8]);
    while frames.read_exact(&mut head).is_ok() {
        let [1, 0, 0, 0, length @ ..] = head else { panic!("a frame of standard output begins otherwise: {head:?}") };
        let before = bytes.len();
        frames.by_ref().take(u32::from_be_bytes(length).into()).read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes.len() - before, u32::from_be_bytes(length) as usize, "a frame is cut off");
    }
    String::from_utf8(bytes).unwrap()
}

#[test]
fn api_attach_keeps_sending_output_after_client_half_close() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "half").unwrap();
    let script = "cat; echo rest; sleep 1; echo end";
    for (request_tail, status) in [("HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp", 101), ("HTTP/1.1", 200)] {
        api.docker(&["create", "--name", "half", "-i", "busybox", "sh", "-c", script]).ok();
        let mut response =
            connect(&api, &format!("POST /containers/half/attach?stream=1&stdin=1&stdout=1 {request_tail}"));
        assert!(head(&mut response).starts_with(&format!("HTTP/1.1 {status}")));
        api.docker(&["start", "half"]).ok();
        response.get_mut().write_all(b"typed\n").unwrap();
        response.get_mut().shutdown(Shutdown::Write).unwrap();
        assert_eq!(output(response), "typed\nrest\nend\n");
        api.docker(&["rm", "half"]).ok();
    }
}

#[test]
fn api_streams_to_two_hundred_clients_without_leaks() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "many").unwrap();
    api.docker(&["run", "-d", "--name", "many", "busybox", "sh", "-c", "while :; do echo line; sleep 0.1; done"]).ok();
    // Plus one descriptor by which the server tracks whether the container is still running.
    let before = descriptors(&api) + 1;
    let filters = "%7B%22volume%22:%5B%22many%22%5D%7D";
    let mut clients: Vec<_> =
        (0..200).map(|_| connect(&api, &format!("GET /events?filters={filters} HTTP/1.1"))).collect();
    let mut others: Vec<_> = ["logs?follow=1&stdout=1", "stats"]
        .iter()
        .cycle()
        .take(100)
        .map(|endpoint| connect(&api, &format!("GET /containers/many/{endpoint} HTTP/1.1")))
        .collect();
    for client in clients.iter_mut().chain(&mut others) {
        assert!(head(client).starts_with("HTTP/1.1 200"));
    }
    api.docker(&["volume", "create", "many"]).ok();
    for client in &mut clients {
        let event = client.by_ref().lines().map(Result::unwrap).find(|line| line.contains("\"Action\"")).unwrap();
        assert!(event.contains("\"create\"") && event.contains("many"), "{event}");
    }
    let used = memory(&api);
    assert!(used < 12 << 10, "{used} KiB");
    wait_until(Duration::from_secs(60), "fewer threads than clients of the events", || {
        let threads = fs::read_dir(format!("/proc/{}/task", api.pid())).unwrap().count();
        (threads < clients.len()).then_some(()).ok_or(format!("{threads} threads"))
    });
    drop((clients, others));
    wait_left(&api, before);
    api.docker(&["rm", "-f", "many"]).ok();
    api.docker(&["volume", "rm", "many"]).ok();
}

#[test]
fn api_memory_stays_bounded_when_clients_never_read() {
    const EACH: usize = 10;
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "flood").unwrap();
    let flood = "yes \"$(seq -s ' ' 250)\" | tr '\\n' ' ' | head -c 8000000; echo";
    let script = format!("read word; {flood}; echo end; exec sleep 1000");
    api.docker(&["run", "-d", "-i", "--name", "flood", "busybox", "sh", "-c", &script]).ok();
    let before = descriptors(&api);
    let send = |request: &str| {
        let mut response = connect(&api, &format!("{request} HTTP/1.1"));
        assert!(head(&mut response).starts_with("HTTP/1.1 200"), "{request}");
        response
    };
    let exec = json!({"Cmd": ["sh", "-c", flood], "AttachStdout": true}).to_string();
    let mut clients = Vec::new();
    for _ in 0..EACH {
        clients.push(send("POST /containers/flood/attach?stream=1&stdin=1&stdout=1"));
        clients.push(send("GET /containers/flood/logs?stdout=1&follow=1"));
        let created: Value = serde_json::from_str(&curl(&api, &["-d", &exec, "/containers/flood/exec"]).1).unwrap();
        clients.push(send(&format!("POST /exec/{}/start", created["Id"].as_str().unwrap())));
    }
    clients[0].get_mut().write_all(b"word\n").unwrap();
    wait_until(Duration::from_secs(60), "all to be said", || {
        let last_line = api.docker(&["logs", "--tail", "1", "flood"]).stdout;
        (last_line == "end\n").then_some(()).ok_or_else(|| format!("{} bytes", last_line.len()))
    });
    // Clients that connect now have a large backlog to read.
    for _ in 0..EACH {
        let mut client = send("GET /containers/flood/logs?stdout=1&follow=1");
        client.read_exact(&mut [0]).unwrap();
        clients.push(client);
    }
    let used = memory(&api);
    assert!(used < 18 << 10, "{used} KiB");
    drop(clients);
    wait_left(&api, before);
    api.docker(&["rm", "-f", "flood"]).ok();
}
