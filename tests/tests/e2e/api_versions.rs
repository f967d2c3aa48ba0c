//! Answers of `skep api` as each version of docker's API has them, and a program at the other end of a websocket.

use std::io::{Read, Write};

use serde_json::{Value, json};
use skep_tests::Lab;
use skep_tests::api::{Api, finish};
use skep_tests::http::Connection;

use crate::strange_clients::{connect, head};

#[test]
fn answers_are_those_of_the_version_that_is_asked_for() {
    let lab = Lab::shared(1);
    let api = Api::serve(lab.node(1), "versions").unwrap();
    api.docker(&["run", "-d", "--name", "versions", "busybox", "sleep", "1000"]).ok();
    api.docker(&["run", "--name", "versions-line", "busybox", "echo", "line"]).ok();
    let mut client = Connection::open(&api.socket).unwrap();
    let mut ask = |version: u16, path: &str| -> Value {
        let answer = client.ask("GET", &format!("/v1.{version}{path}"), "").unwrap();
        assert_eq!(answer.status, 200, "{path}: {}", answer.text());
        serde_json::from_slice(&answer.body).unwrap()
    };
    let path = "/containers/versions/json";
    let (oldest, old, new) = (ask(47, path), ask(51, path), ask(52, path));
    assert_eq!(oldest.get("ImageManifestDescriptor"), None);
    assert!(old["ImageManifestDescriptor"]["digest"].as_str().unwrap().starts_with("sha256:"));
    let address = &new["NetworkSettings"]["Networks"]["bridge"]["IPAddress"];
    assert_eq!((&old["NetworkSettings"]["IPAddress"], new["NetworkSettings"].get("IPAddress")), (address, None));

    let path = "/images/json?filters=%7B%22reference%22:%5B%22busybox:latest%22%5D%7D";
    let (old, new) = (ask(50, path), ask(51, path));
    assert_eq!(old[0]["Containers"], -1);
    assert!(new[0]["Containers"].as_u64().unwrap() >= 2 && new[0]["Descriptor"]["digest"].is_string(), "{new}");

    let network = ask(52, "/networks/bridge");
    let subnet = network["Status"]["IPAM"]["Subnets"].as_object().unwrap().values().next().unwrap();
    assert!(subnet["IPsInUse"].as_u64().unwrap() >= 4, "its ends, its gateway, and a container: {subnet}");
    let usage = ask(52, "/system/df?type=container&verbose=1");
    assert!(usage["ContainerUsage"]["Items"][0]["Id"].is_string() && usage.get("Containers").is_none(), "{usage}");
    let line = ask(54, "/containers/versions-line/logs?stdout=1&format=json");
    assert_eq!((&line["Line"], &line["Source"]), (&json!("line\n"), &json!("stdout")));

    let refused = client.ask("GET", "/images/busybox/attestations", "").unwrap();
    assert_eq!(refused.status, 501, "{}", refused.text());
    api.docker(&["rm", "-f", "versions", "versions-line"]).ok();
}

#[test]
fn the_docker_cli_speaks_the_oldest_version() {
    let lab = Lab::shared(1);
    let api = Api::serve(lab.node(1), "oldest").unwrap();
    // Debian's, as the newest speaks none of before 1.44.
    let docker = |words: &[&str]| finish(api.command(&api.client).env("DOCKER_API_VERSION", "1.24").args(words));
    assert_eq!(docker(&["version", "-f", "{{.Client.APIVersion}}"]).ok(), "1.24");
    assert_eq!(docker(&["run", "--name", "oldest", "busybox", "echo", "said"]).ok(), "said");
    assert_eq!(docker(&["logs", "oldest"]).ok(), "said");
    let listed = docker(&["ps", "-a", "-f", "name=oldest", "--format", "{{.Names}} {{.Image}} {{.Status}}"]).ok();
    assert!(listed.starts_with("oldest busybox Exited (0) "), "{listed}");
    let told = docker(&["inspect", "-f", "{{.Name}} {{.State.ExitCode}} {{.Config.Cmd}}", "oldest"]).ok();
    assert_eq!(told, "/oldest 0 [echo said]");
    docker(&["rm", "oldest"]).ok();
    // Such a client removes the container itself.
    docker(&["run", "--rm", "--name", "oldest", "busybox", "sh", "-c", "exit 3"]).fails(3);
    assert_eq!(docker(&["ps", "-aq", "-f", "name=oldest"]).ok(), "");
}

/// A message of a client, under a mask that changes nothing.
fn message(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len()).unwrap();
    assert!(length < 126);
    [&[0x82, 0x80 | length, 0, 0, 0, 0], text.as_bytes()].concat()
}

/// All messages until the server ends the conversation.
fn messages(answer: &mut impl Read) -> String {
    let mut said = Vec::new();
    loop {
        let mut head = [0; 2];
        answer.read_exact(&mut head).unwrap();
        assert!(head[1] < 126, "a short one, without a mask");
        let mut text = vec![0; head[1].into()];
        answer.read_exact(&mut text).unwrap();
        match head[0] {
            0x82 => said.extend(text),
            0x88 => return String::from_utf8(said).unwrap(),
            // A sign of life.
            other => assert_eq!(other, 0x89),
        }
    }
}

#[test]
fn a_websocket_leads_to_a_program() {
    let lab = Lab::shared(1);
    let api = Api::serve(lab.node(1), "websocket").unwrap();
    let script = "read word; echo \"out $word\"; echo err >&2";
    api.docker(&["create", "--name", "websocket", "-i", "busybox", "sh", "-c", script]).ok();
    // The key, and what has to come back for it, are those of RFC 6455.
    let upgrade = "HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let asked = "stream=1&stdin=1&stdout=1&stderr=1";
    let mut answer = connect(&api, &format!("GET /containers/websocket/attach/ws?{asked} {upgrade}"));
    let begun = head(&mut answer);
    assert!(begun.starts_with("HTTP/1.1 101") && begun.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{begun}");
    api.docker(&["start", "websocket"]).ok();
    answer.get_mut().write_all(&message("word\n")).unwrap();
    let said = messages(&mut answer);
    assert!(said.contains("out word\n") && said.contains("err\n"), "{said}");
    api.docker(&["rm", "websocket"]).ok();
}
