//! `migrate docker`: what Debian's docker has comes to a node, and from there to another one.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::Value;
use skep_tests::api::Api;
use skep_tests::dockerd::Dockerd;
use skep_tests::{Lab, Node, swarm};

const IMAGE: &str = "busybox:1.28.3";

/// Brings everything that `words` ask for; returns what was said.
fn migrate(node: &Node, from: &str, words: &[&str]) -> String {
    node.skep(&[&["migrate", "docker", "--from", from], words].concat()).ok()
}

/// What becomes of things, as `KIND NAME ACTION`.
fn planned(node: &Node, from: &str, words: &[&str]) -> Vec<String> {
    let format = "{{.Kind}} {{.Name}} {{.Action}}";
    let said = migrate(node, from, &[&["--dry-run", "--format", format], words].concat());
    said.lines().map(str::to_owned).collect()
}

/// An image with two names, a volume with files, a network, a container that is to be started and one that runs.
fn furnish(docker: &Dockerd) {
    let docker = |words: &[&str]| docker.docker(words).ok();
    docker(&["pull", "-q", IMAGE]);
    docker(&["tag", IMAGE, "app:1"]);
    docker(&["volume", "create", "--label", "a=b", "data"]);
    let script = "echo honey >/data/file; chown 12:34 /data/file; chmod 640 /data/file; ln -s file /data/link; \
                  ln /data/file /data/second; truncate -s 1G /data/sparse; chmod 750 /data";
    docker(&["run", "--rm", "--network", "none", "-v", "data:/data", IMAGE, "sh", "-c", script]);
    docker(&["network", "create", "--subnet", "172.30.5.0/24", "--label", "c=d", "app"]);
    let mounts = ["-v", "data:/data", "-v", "/scratch"];
    let words = ["--name", "reader", "--network", "none", "--restart", "on-failure:3", "--label", "k=v"];
    docker(&[&["create"], &words[..], &mounts, &["app:1", "cat", "/data/link"]].concat());
    docker(&["run", "-d", "--name", "web", "--network", "app", "--ip", "172.30.5.7", IMAGE, "sleep", "100000"]);
}

/// The files of the volume `data` on a node are those of docker's.
fn compare(node: &Node) {
    let place = node.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", "data"]).ok();
    let status = |name: &str| fs::symlink_metadata(Path::new(&place).join(name)).unwrap();
    let file = status("file");
    assert_eq!((file.uid(), file.gid(), file.mode() & 0o7777, file.nlink()), (12, 34, 0o640, 2));
    assert_eq!(fs::read_link(Path::new(&place).join("link")).unwrap(), Path::new("file"));
    assert_eq!((status(".").mode() & 0o7777, status("sparse").len()), (0o750, 1 << 30));
    assert!(status("sparse").blocks() * 512 < 1 << 20, "{} blocks", status("sparse").blocks());
}

fn of_swarm(docker: &Dockerd, theirs: &Node, ours: &Node) {
    let from = docker.address();
    let docker = |words: &[&str]| docker.docker(words).ok();
    docker(&["swarm", "init", "--advertise-addr", &theirs.address.to_string()]);
    docker(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.77.0.0/24", "shared"]);
    docker(&["config", "create", "settings", "/etc/debian_version"]);
    docker(&["secret", "create", "key", "/etc/debian_version"]);
    let words = ["--name", "worker", "--replicas", "2", "--network", "shared", "--config", "settings", "-e", "A=b"];
    docker(&[&["service", "create", "-d", "--no-resolve-image"], &words[..], &[IMAGE, "sleep", "100000"]].concat());

    let only = ["--only", "swarm"];
    assert!(planned(ours, &from, &only).iter().all(|line| line.ends_with(" impossible")));
    swarm::init(ours);
    let said = migrate(ours, &from, &[&only[..], &["--force"]].concat());
    assert!(said.contains("skep secret create key FILE") && said.contains("skep service scale worker=2"), "{said}");
    let content = ours.skep(&["config", "inspect", "-f", "{{json .Spec.Data}}", "settings"]).ok();
    let listed = docker(&["config", "inspect", "-f", "{{json .Spec.Data}}", "settings"]);
    assert_eq!(content, listed);
    let subnet = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    assert_eq!(ours.skep(&["network", "inspect", "-f", subnet, "shared"]).ok(), "10.77.0.0/24");
    assert_eq!(ours.skep(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]).ok(), "worker 0/0");
    assert!(planned(ours, &from, &only).iter().all(|line| !line.ends_with(" create")));
}

#[test]
fn only_a_docker_on_this_machine_is_asked() {
    let lab = Lab::shared(1);
    let refused = |words: &[&str]| lab.node(1).skep(&[&["migrate", "docker"], words].concat());
    refused(&["--from", "tcp://192.0.2.1:2376"]).fails_saying(1, &["run skep there"]);
    refused(&["--from", "unix:///nowhere"])
        .fails_saying(1, &["Cannot connect to the Docker daemon at unix:///nowhere"]);
    refused(&["--only", "plugins"]).fails_saying(1, &["use images, volumes, networks, containers or swarm"]);
    refused(&["--format", "json"]).fails_saying(1, &["add --dry-run"]);
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn what_docker_has_is_here_and_docker_goes_on() {
        let lab = Lab::new(2).unwrap();
        let docker = Dockerd::start(&lab, lab.node(1), &["--iptables=false"]).unwrap();
        let (node, from) = (lab.node(1), docker.address());
        furnish(&docker);
        let before = docker.docker(&["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.State}}"]).ok();

        // Nobody says yes.
        let said = migrate(node, &from, &[]);
        assert!(said.contains("  - volume data\n") && said.contains("[y/N]"), "{said}");
        assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
        let plan = planned(node, &from, &["--only", "images,networks,containers"]);
        let image = plan[0].strip_suffix(" create").unwrap();
        assert!(image.contains(IMAGE) && image.contains("app:1"), "{plan:?}");
        // Its volume would be an empty one.
        assert_eq!(plan[1], "network app create");
        assert!(plan.contains(&"container reader impossible".to_owned()), "{plan:?}");

        let said = migrate(node, &from, &["--force", "--start"]);
        assert!(
            said.contains("docker network rm app") && said.contains("docker stop web, then skep start web"),
            "{said}"
        );
        compare(node);
        assert_eq!(node.skep(&["wait", "reader"]).ok(), "0");
        assert_eq!(node.skep(&["logs", "reader"]).ok(), "honey");
        let shown: Value = serde_json::from_str(&node.skep(&["inspect", "reader", "web", "app"]).ok()).unwrap();
        let at = |pointer: &str| shown.pointer(pointer).cloned().unwrap_or_default();
        assert_eq!((at("/0/Config/Image"), at("/0/Config/Labels/k")), ("app:1".into(), "v".into()));
        assert_eq!(at("/0/HostConfig/RestartPolicy/MaximumRetryCount"), 3);
        assert_eq!(at("/1/State/Status"), "created");
        assert_eq!(at("/1/NetworkSettings/Networks/app/IPAMConfig/IPv4Address"), "172.30.5.7");
        assert_eq!((at("/2/IPAM/Config/0/Subnet"), at("/2/Labels/c")), ("172.30.5.0/24".into(), "d".into()));
        assert_eq!(node.skep(&["volume", "ls", "-q"]).ok().lines().count(), 2);

        let again = migrate(node, &from, &["--start"]);
        assert!(again.starts_with("This is here already:") && !again.contains("[y/N]"), "{again}");
        assert_eq!(docker.docker(&["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.State}}"]).ok(), before);

        // What speaks as docker does is a source as any other.
        let api = Api::serve(node, "migrate").unwrap();
        let (next, from) = (lab.node(2), format!("unix://{}", api.socket.display()));
        // Files that have stayed where they were are there for the next one to copy.
        migrate(next, &from, &["--only", "images,volumes,containers", "--volumes", "reference", "--force"]);
        assert_eq!(next.skep(&["start", "-a", "reader"]).ok(), "honey");
        next.skep(&["rm", "reader"]).ok();
        let volumes = next.skep(&["volume", "ls", "-q"]).ok();
        let volumes: Vec<&str> = volumes.lines().collect();
        next.skep(&[&["volume", "rm"], &volumes[..]].concat()).ok();
        migrate(next, &from, &["--force"]);
        compare(next);
        assert_eq!(next.skep(&["start", "-a", "reader"]).ok(), "honey");
        assert!(planned(next, &from, &[]).iter().all(|line| line.ends_with(" none")));

        of_swarm(&docker, lab.node(1), next);
    }
}
