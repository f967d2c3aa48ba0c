//! Tests of the Docker CLI's registry and prune commands.

use std::fs;

use skep_tests::Lab;
use skep_tests::api::{Api, finish};
use skep_tests::rogue::Fault;

use crate::archives::serve_search;
use crate::images::rogue;

#[test]
fn docker_cli_logs_in_to_and_searches_registry() {
    let lab = Lab::new(1).unwrap();
    let mut api = Api::serve(lab.node(1), "cli-login").unwrap();
    let _registry = rogue(&lab, 5004, Fault::Basic("someone".to_owned(), "a secret".to_owned()));
    let server = format!("{}:5004", lab.gateway());
    let image = format!("{server}/library/busybox");
    for client in Api::clients() {
        api.client = client;
        let docker = |args: &[&str]| api.docker(args);
        docker(&["pull", &image]).fails(1);
        docker(&["login", "-u", "someone", "-p", "wrong", &server]).fails_saying(1, &["unauthorized"]);
        assert!(docker(&["login", "-u", "someone", "-p", "a secret", &server]).ok().contains("Login Succeeded"));
        docker(&["pull", &image]).ok();
        docker(&["rmi", &image]).ok();
        assert!(docker(&["logout", &server]).ok().contains(&server));
        docker(&["pull", &image]).fails(1);

        let (address, served) = serve_search(&lab, 5005);
        let format = "{{.Name}} {{.StarCount}} {{.IsOfficial}}";
        let found = docker(&["search", "--filter", "stars=2", "--format", format, &format!("{address}/app")]).ok();
        assert_eq!(found, "team/app 5 [OK]");
        assert!(served.join().unwrap().starts_with("GET /v1/search?q=app&n=25 HTTP/1.1"));
        docker(&["search", "--limit", "101", "x"]).fails_saying(1, &["outside the range of [1, 100]"]);
    }
}

#[test]
fn docker_cli_prunes_only_unused_objects() {
    let lab = Lab::new(1).unwrap();
    let mut api = Api::serve(lab.node(1), "cli-prune").unwrap();
    let context = lab.directory().join("cli-prune");
    fs::create_dir_all(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM busybox\nRUN echo word >/word\n").unwrap();
    for client in Api::clients() {
        api.client = client;
        let docker = |args: &[&str]| api.docker(args);
        docker(&["run", "--name", "made", "-v", "/data", "busybox", "touch", "/made"]).ok();
        let volume = docker(&["inspect", "-f", "{{range .Mounts}}{{.Name}}{{end}}", "made"]).ok();
        let nameless = docker(&["commit", "made"]).ok();
        let pruned = |kind: &str| {
            let output = docker(&[kind, "prune", "-f"]).ok();
            assert!(kind == "network" || output.contains("Total reclaimed space: "), "{output}");
            output
        };
        assert!(!pruned("volume").contains(&volume), "it is in use");
        docker(&["rm", "made"]).ok();
        assert!(pruned("volume").contains(&volume));
        let images = pruned("image");
        assert!(images.contains(&nameless) && !images.contains("busybox"), "{images}");
        docker(&["network", "create", "unused"]).ok();
        assert_eq!(pruned("network"), "Deleted Networks:\nunused");

        // Without the BuildKit plugin, both commands are built into the client.
        let legacy = |args: &[&str]| {
            let mut command = api.command(&api.client);
            finish(command.env("DOCKER_BUILDKIT", "0").args(args).current_dir(&context)).ok()
        };
        legacy(&["build", "--isolation", "chroot", "-t", "built", "."]);
        assert!(legacy(&["builder", "prune", "-f"]).contains("Deleted build cache objects"));
        docker(&["rmi", "built"]).ok();
    }
}
