//! Tests of `skep api` responses for each Docker API version, and of attaching over a websocket.

use std::io::{Read, Write};

use serde_json::{Value, json};
use skep_tests::Lab;
use skep_tests::api::{Api, finish};
use skep_tests::http::Connection;

use crate::strange_clients::{connect, head};

#[test]
fn docker_api_responses_match_requested_api_version() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "versions").unwrap();
    api.docker(&["run", "-d", "--name", "versions", "busybox", "sleep", "1000"]).ok();
    api.docker(&["run", "--name", "versions-line", "busybox", "echo", "line"]).ok();
    let mut client = Connection::open(&api.socket).unwrap();
    let mut get_json = |version: u16, path: &str| -> Value {
        let response = client.ask("GET", &format!("/v1.{version}{path}"), "").unwrap();
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        serde_json::from_slice(&response.body).unwrap()
    };
    let path = "/containers/versions/json";
    let (oldest, old, new) = (get_json(47, path), get_json(51, path), get_json(52, path));
    assert_eq!(oldest.get("ImageManifestDescriptor"), None);
    assert!(old["ImageManifestDescriptor"]["digest"].as_str().unwrap().starts_with("sha256:"));
    let address = &new["NetworkSettings"]["Networks"]["bridge"]["IPAddress"];
    assert_eq!((&old["NetworkSettings"]["IPAddress"], new["NetworkSettings"].get("IPAddress")), (address, None));

    let path = "/images/json?filters=%7B%22reference%22:%5B%22busybox:latest%22%5D%7D";
    let (old, new) = (get_json(50, path), get_json(51, path));
    assert_eq!(old[0]["Containers"], -1);
    assert!(new[0]["Containers"].as_u64().unwrap() >= 2 && new[0]["Descriptor"]["digest"].is_string(), "{new}");

    let network = get_json(52, "/networks/bridge");
    let subnet = network["Status"]["IPAM"]["Subnets"].as_object().unwrap().values().next().unwrap();
    assert!(subnet["IPsInUse"].as_u64().unwrap() >= 4, "its ends, its gateway, and a container: {subnet}");
    let usage = get_json(52, "/system/df?type=container&verbose=1");
    assert!(usage["ContainerUsage"]["Items"][0]["Id"].is_string() && usage.get("Containers").is_none(), "{usage}");
    let line = get_json(54, "/containers/versions-line/logs?stdout=1&format=json");
    assert_eq!((&line["Line"], &line["Source"]), (&json!("line\n"), &json!("stdout")));

    let refused = client.ask("GET", "/images/busybox/attestations", "").unwrap();
    assert_eq!(refused.status, 501, "{}", refused.text());
    api.docker(&["rm", "-f", "versions", "versions-line"]).ok();
}

#[test]
fn docker_cli_works_with_api_version_1_24() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "oldest").unwrap();
    // Use Debian's client, because the newest one supports no API version before 1.44.
    let docker = |args: &[&str]| finish(api.command(&api.client).env("DOCKER_API_VERSION", "1.24").args(args));
    assert_eq!(docker(&["version", "-f", "{{.Client.APIVersion}}"]).ok(), "1.24");
    assert_eq!(docker(&["run", "--name", "oldest", "busybox", "echo", "said"]).ok(), "said");
    assert_eq!(docker(&["logs", "oldest"]).ok(), "said");
    let listed = docker(&["ps", "-a", "-f", "name=oldest", "--format", "{{.Names}} {{.Image}} {{.Status}}"]).ok();
    assert!(listed.starts_with("oldest busybox Exited (0) "), "{listed}");
    let inspected = docker(&["inspect", "-f", "{{.Name}} {{.State.ExitCode}} {{.Config.Cmd}}", "oldest"]).ok();
    assert_eq!(inspected, "/oldest 0 [echo said]");
    docker(&["rm", "oldest"]).ok();
    // At this API version, the client implements `--rm` itself.
    docker(&["run", "--rm", "--name", "oldest", "busybox", "sh", "-c", "exit 3"]).fails(3);
    assert_eq!(docker(&["ps", "-aq", "-f", "name=oldest"]).ok(), "");
}

/// A client's websocket frame, with an all-zero mask.
fn message(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len()).unwrap();
    assert!(length < 126);
    [&[0x82, 0x80 | length, 0, 0, 0, 0], text.as_bytes()].concat()
}

/// Reads all messages until the server sends a close frame.
fn messages(stream: &mut impl Read) -> String {
    let mut output = Vec::new();
    loop {
        let mut head = [0; 2];
        stream.read_exact(&mut head).unwrap();
        assert!(head[1] < 126, "a short one, without a mask");
        let mut text = vec![0; head[1].into()];
        stream.read_exact(&mut text).unwrap();
        match head[0] {
            0x82 => output.extend(text),
            0x88 => return String::from_utf8(output).unwrap(),
            // A ping frame.
            other => assert_eq!(other, 0x89),
        }
    }
}

#[test]
fn websocket_attach_carries_container_stdin_stdout_and_stderr() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "websocket").unwrap();
    let script = "read word; echo \"out $word\"; echo err >&2";
    api.docker(&["create", "--name", "websocket", "-i", "busybox", "sh", "-c", script]).ok();
    // The key and its expected accept value are from RFC 6455.
    let upgrade = "HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let query = "stream=1&stdin=1&stdout=1&stderr=1";
    let mut stream = connect(&api, &format!("GET /containers/websocket/attach/ws?{query} {upgrade}"));
    let handshake = head(&mut stream);
    assert!(handshake.starts_with("HTTP/1.1 101") && handshake.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{handshake}");
    api.docker(&["start", "websocket"]).ok();
    stream.get_mut().write_all(&message("word\n")).unwrap();
    let output = messages(&mut stream);
    assert!(output.contains("out word\n") && output.contains("err\n"), "{output}");
    api.docker(&["rm", "websocket"]).ok();
}
