//! The remaining Docker CLI commands: client-side ones that still use the socket, and ones that skep does not support.

use std::fs;
use std::io::{Read, Write};
use std::process::Stdio;

use skep_tests::Lab;
use skep_tests::api::Api;

#[test]
fn docker_cli_reaches_skep_through_contexts_and_dial_stdio() {
    let lab = Lab::new(1).unwrap();
    let mut api = Api::serve(lab.node(1), "cli-context").unwrap();
    let endpoint = format!("host=unix://{}", api.socket.display());
    for client in Api::clients() {
        api.client = client;
        let file = lab.directory().join("cli-context.tar");
        let exported = file.display().to_string();
        let docker = |args: &[&str]| api.docker(&[&["context"], args].concat());
        docker(&["create", "hive", "--description", "bees", "--docker", &endpoint]).ok();
        assert!(docker(&["ls", "--format", "{{.Name}}"]).ok().contains("hive"));
        assert_eq!(api.docker(&["--context", "hive", "version", "-f", "{{.Server.Os}}"]).ok(), "linux");
        docker(&["export", "hive", &exported]).ok();
        docker(&["import", "other", &exported]).ok();
        docker(&["update", "other", "--description", "wasps"]).ok();
        assert_eq!(docker(&["inspect", "-f", "{{.Name}}", "other"]).ok(), "other");
        docker(&["use", "other"]).ok();
        docker(&["use", "default"]).ok();
        docker(&["rm", "hive", "other"]).ok();
        fs::remove_file(file).unwrap();

        // `dial-stdio` is how clients connect over ssh.
        let mut command = api.command(&api.client);
        let mut proxy =
            command.args(["system", "dial-stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut typed = proxy.stdin.take().unwrap();
        typed.write_all(b"GET /_ping HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        proxy.stdout.take().unwrap().read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("OK"), "{response}");
        drop(typed);
        proxy.wait().unwrap();
    }
}

#[test]
fn docker_cli_plugin_and_checkpoint_commands_fail_as_unsupported() {
    let lab = Lab::new(1).unwrap();
    let mut api = Api::serve(lab.node(1), "cli-absent").unwrap();
    let plugin = lab.directory().join("cli-absent");
    fs::create_dir_all(plugin.join("rootfs")).unwrap();
    let interface = r#"{"types": ["docker.volumedriver/1.0"], "socket": "a.sock"}"#;
    fs::write(plugin.join("config.json"), format!(r#"{{"entrypoint": ["/a"], "interface": {interface}}}"#)).unwrap();
    let plugin = plugin.display().to_string();
    for client in Api::clients() {
        api.client = client;
        for args in [
            &["create", "bee", &plugin][..],
            &["install", "--grant-all-permissions", "bee"],
            &["enable", "bee"],
            &["disable", "bee"],
            &["set", "bee", "A=b"],
            &["push", "bee"],
            &["rm", "bee"],
        ] {
            api.docker(&[&["plugin"], args].concat()).fails_saying(1, &["skep has no plugins"]);
        }
        for verb in ["inspect", "upgrade"] {
            api.docker(&["plugin", verb, "bee"]).fails_saying(1, &["plugin", "bee"]);
        }
        for args in [&["create", "bee", "1"][..], &["ls", "bee"], &["rm", "bee", "1"]] {
            api.docker(&[&["checkpoint"], args].concat()).fails_saying(1, &["experimental"]);
        }
    }
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn commands_added_in_newer_docker_cli_work() {
        let lab = Lab::new(1).unwrap();
        let mut api = Api::serve(lab.node(1), "cli-newer").unwrap();
        let file = lab.directory().join("cli-newer.yaml");
        fs::write(&file, "services:\n  web:\n    image: ${WORD:-nginx}\n").unwrap();
        let file = file.display().to_string();
        // Debian's client has none of these commands.
        api.client = skep_tests::api::newest("docker");
        let docker = |args: &[&str]| api.docker(args);
        assert_eq!(docker(&["context", "show"]).ok(), "default");
        assert!(docker(&["stack", "config", "-c", &file]).ok().contains("image: nginx"));
        docker(&["volume", "create", "cli-newer"]).ok();
        docker(&["volume", "update", "--availability", "drain", "cli-newer"])
            .fails_saying(1, &["can only update cluster volumes"]);
        docker(&["volume", "rm", "cli-newer"]).ok();
    }

    #[test]
    fn docker_cli_creates_manifest_lists() {
        let lab = Lab::new(1).unwrap();
        let mut api = Api::serve(lab.node(1), "cli-manifest").unwrap();
        let [image, list] = ["box:1", "list:1"].map(|name| format!("{}/cli-manifest/{name}", lab.registry.address));
        api.docker(&["pull", "-q", "busybox"]).ok();
        api.docker(&["tag", "busybox", &image]).ok();
        api.docker(&["push", "-q", &image]).ok();
        // Debian's client does not support OCI media types.
        api.client = skep_tests::api::newest("docker");
        let docker = |args: &[&str]| api.docker(&[&["manifest"], args].concat());
        docker(&["create", "--insecure", &list, &image]).ok();
        docker(&["annotate", "--os", "linux", "--arch", "arm64", &list, &image]).ok();
        docker(&["push", "--insecure", &list]).ok();
        docker(&["rm", &list]).ok();
        assert!(docker(&["inspect", "--insecure", &list]).ok().contains("arm64"));
        api.docker(&["rmi", &image]).ok();
    }
}
