//! `migrate docker`: moves the objects of Debian's Docker to a node, and from there to another node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use skep_tests::api::Api;
use skep_tests::dockerd::Dockerd;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

use crate::backup_origins::{read, write};
use crate::volume_moves::skep;

const IMAGE: &str = "busybox:1.28.3";
const STACK: &str = "
version: '3.9'
services:
  bare: {image: busybox, deploy: {replicas: 0}}
  full:
    image: busybox:1.28.3
    command: sleep 100000
    environment: [B=2, A=1]
    ports: ['8080:80', '81']
    secrets: [key]
    tmpfs: [/run]
    volumes: ['/etc:/host:ro']
    extra_hosts: ['db:192.0.2.1']
    healthcheck: {test: 'true', interval: 5s}
    logging: {driver: json-file, options: {max-size: 1m}}
    deploy:
      replicas: 0
      labels: {a: b}
      placement: {constraints: [node.role == manager]}
      resources: {limits: {cpus: '0.5', memory: 64M}}
      restart_policy: {condition: on-failure}
      update_config: {order: start-first}
secrets:
  key: {external: true}
";

/// Runs the migration with `args` and returns its output.
fn migrate(node: &Node, from: &str, args: &[&str]) -> String {
    node.skep(&[&["migrate", "docker", "--from", from], args].concat()).ok()
}

/// The migration plan, as `KIND NAME ACTION` lines.
fn planned(node: &Node, from: &str, args: &[&str]) -> Vec<String> {
    let format = "{{.Kind}} {{.Name}} {{.Action}}";
    let output = migrate(node, from, &[&["--dry-run", "--format", format], args].concat());
    output.lines().map(str::to_owned).collect()
}

/// An image with two names, a volume with files, a network, a container that is to be started and one that runs.
fn furnish(docker: &Dockerd) {
    let docker = |args: &[&str]| docker.docker(args).ok();
    docker(&["pull", "-q", IMAGE]);
    docker(&["tag", IMAGE, "app:1"]);
    docker(&["volume", "create", "--label", "a=b", "data"]);
    let script = "echo honey >/data/file; chown 12:34 /data/file; chmod 640 /data/file; ln -s file /data/link; \
                  ln /data/file /data/second; truncate -s 1G /data/sparse; chmod 750 /data";
    docker(&["run", "--rm", "--network", "none", "-v", "data:/data", IMAGE, "sh", "-c", script]);
    docker(&["network", "create", "--subnet", "172.30.5.0/24", "--label", "c=d", "app"]);
    let mounts = ["-v", "data:/data", "-v", "/scratch"];
    let args = ["--name", "reader", "--network", "none", "--restart", "on-failure:3", "--label", "k=v"];
    docker(&[&["create"], &args[..], &mounts, &["app:1", "cat", "/data/link"]].concat());
    docker(&["run", "-d", "--name", "web", "--network", "app", "--ip", "172.30.5.7", IMAGE, "sleep", "100000"]);
}

/// Asserts that the files of the volume `data` on a node match Docker's.
fn compare(node: &Node) {
    let mountpoint = node.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", "data"]).ok();
    let status = |name: &str| fs::symlink_metadata(Path::new(&mountpoint).join(name)).unwrap();
    let file = status("file");
    assert_eq!((file.uid(), file.gid(), file.mode() & 0o7777, file.nlink()), (12, 34, 0o640, 2));
    assert_eq!(fs::read_link(Path::new(&mountpoint).join("link")).unwrap(), Path::new("file"));
    assert_eq!((status(".").mode() & 0o7777, status("sparse").len()), (0o750, 1 << 30));
    assert!(status("sparse").blocks() * 512 < 1 << 20, "{} blocks", status("sparse").blocks());
}

fn of_swarm(docker: &Dockerd, theirs: &Node, ours: &Node) {
    let from = docker.address();
    let docker = |args: &[&str]| docker.docker(args).ok();
    docker(&["swarm", "init", "--advertise-addr", &theirs.address.to_string()]);
    docker(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.77.0.0/24", "shared"]);
    docker(&["config", "create", "settings", "/etc/debian_version"]);
    docker(&["secret", "create", "key", "/etc/debian_version"]);
    let args = ["--name", "worker", "--replicas", "2", "--network", "shared", "--config", "settings", "-e", "A=b"];
    docker(&[&["service", "create", "-d", "--no-resolve-image"], &args[..], &[IMAGE, "sleep", "100000"]].concat());

    let swarm_only = ["--only", "swarm"];
    assert!(migrate(ours, &from, &swarm_only).contains("service worker: at the switch"));
    swarm::init(ours);
    let migration = skep(ours, &format!("migrate docker --force --only swarm --from {from}"));
    let migration = migration.ok();
    assert!(
        migration.contains("docker does not reveal") && migration.contains("skep service scale worker=2"),
        "{migration}"
    );
    let content = ours.skep(&["config", "inspect", "-f", "{{json .Spec.Data}}", "settings"]).ok();
    let listed = docker(&["config", "inspect", "-f", "{{json .Spec.Data}}", "settings"]);
    assert_eq!(content, listed);
    let subnet = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    assert_eq!(ours.skep(&["network", "inspect", "-f", subnet, "shared"]).ok(), "10.77.0.0/24");
    assert_eq!(ours.skep(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]).ok(), "worker 0/0");

    // The copies compare as equal, although the two swarms fill in other defaults.
    skep(ours, "secret create key /etc/debian_version").ok();
    let stack = ours.home.join("stack.yaml");
    fs::write(&stack, STACK).unwrap();
    docker(&["stack", "deploy", "--resolve-image", "never", "-c", stack.to_str().unwrap(), "shop"]);
    migrate(ours, &from, &["--only", "swarm", "--force"]);
    docker(&["service", "scale", "-d", "worker=0"]);
    let plan = planned(ours, &from, &swarm_only);
    assert!(plan.contains(&"service shop_full none".to_owned()), "{plan:?}");
    assert!(plan.iter().all(|line| line.ends_with(" none")), "{plan:?}");
    docker(&["service", "update", "-d", "--limit-memory", "64m", "worker"]);
    assert!(planned(ours, &from, &swarm_only).contains(&"service worker impossible".to_owned()));
}

#[test]
fn migrate_docker_rejects_remote_or_missing_daemon_and_invalid_flags() {
    let lab = Lab::new(1).unwrap();
    let refused = |args: &[&str]| lab.node(1).skep(&[&["migrate", "docker"], args].concat());
    refused(&["--from", "tcp://192.0.2.1:2376"]).fails_saying(1, &["run skep there"]);
    refused(&["--from", "unix:///nowhere"])
        .fails_saying(1, &["Cannot connect to the Docker daemon at unix:///nowhere"]);
    refused(&["--only", "plugins"]).fails_saying(1, &["use images, volumes, networks, containers or swarm"]);
    refused(&["--format", "json"]).fails_saying(1, &["add --dry-run"]);
}

/// Migrates from another node's Engine API, which stands in for Docker.
fn start_from(source: &Api, node: &Node) -> Finished {
    skep(node, &format!("migrate docker --force --start --from unix://{}", source.socket.display()))
}

#[track_caller]
fn assert_refused(migration: &Finished, note: &str) {
    assert!(migration.code == 1 && migration.stdout.contains(note), "{migration}");
}

#[test]
fn migrate_docker_refuses_a_volume_that_it_did_not_copy() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    skep(old, "create --name app --network none -v data:/data busybox true").ok();
    write(old, "data", "docker's");
    skep(new, "volume create data").ok();
    write(new, "data", "skep's");
    assert_refused(&start_from(&source, new), "no record that it is a copy");
    assert_eq!([read(new, "data"), skep(new, "ps -aq").ok()], ["skep's", ""]);

    skep(new, "volume rm data").ok();
    start_from(&source, new).ok();
    assert_eq!(read(new, "data"), "docker's");
}

#[test]
fn migrate_docker_refuses_a_copy_whose_original_has_changed() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    skep(old, "create --name app --network none -v data:/data busybox true").ok();
    write(old, "data", "3 tickets");
    start_from(&source, new).ok();
    write(new, "data", "rehearsal");
    assert!(start_from(&source, new).ok().starts_with("This is here already:"));

    // No container shows this write, as after `docker compose down`.
    write(old, "data", "7 tickets");
    assert_refused(&start_from(&source, new), "volume data has changed both in docker and in skep");
    assert_eq!(read(new, "data"), "rehearsal");

    skep(new, &format!("rm -f {}", skep(new, "ps -aq --filter volume=data").ok())).ok();
    skep(new, "volume rm data").ok();
    start_from(&source, new).ok();
    assert_eq!(read(new, "data"), "7 tickets");

    write(old, "data", "8 tickets");
    start_from(&source, new).ok();
    assert_eq!(read(new, "data"), "8 tickets");
}

#[test]
fn migrate_docker_starts_only_what_ran_when_the_migration_began() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    skep(old, "run --name seed --network none -v data:/data busybox touch /data/seeded").ok();
    for name in ["db", "retired"] {
        skep(old, &format!("run -d --name {name} --network none -v data:/data busybox sleep 100000")).ok();
    }
    skep(old, "stop -t 0 retired").ok();
    skep(old, "exec db rm /data/seeded").ok();
    planned(new, &format!("unix://{}", source.socket.display()), &[]);
    skep(old, "stop -t 0 db").ok();
    start_from(&source, new).ok();
    assert_eq!(skep(new, "ps --format {{.Names}}").ok(), "db");
    assert_eq!(skep(new, "ps -aq --filter status=created").ok().lines().count(), 2);
    assert_eq!(skep(new, "exec db ls /data").ok(), "");
}

#[test]
fn migrate_docker_fails_for_a_container_that_is_left_behind_or_was_recreated() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    skep(old, "run -d --name db --network none -v pg15:/data busybox sleep 100000").ok();
    assert_refused(&start_from(&source, new), "docker stop db");
    skep(old, "stop -t 0 db").ok();
    start_from(&source, new).ok();

    skep(old, "rm db").ok();
    skep(old, "create --name db --network none -v pg16:/data busybox true").ok();
    assert_refused(&start_from(&source, new), "skep rm -f db");
    skep(new, "rm -f db").ok();
    start_from(&source, new).ok();
    assert_eq!(skep(new, "ps -a --filter volume=pg16 --format {{.Names}}").ok(), "db");
}

#[test]
fn migrate_docker_does_not_take_a_reference_for_a_copy() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    skep(old, "volume create data").ok();
    write(old, "data", "tickets");
    migrate(new, &format!("unix://{}", source.socket.display()), &["--force", "--volumes", "reference"]);
    assert_refused(&start_from(&source, new), "skep volume rm data");
    skep(new, "volume rm data").ok();
    start_from(&source, new).ok();
    skep(old, "volume rm data").ok();
    assert_eq!(read(new, "data"), "tickets");
}

#[test]
fn migrate_docker_refuses_the_anonymous_volume_of_a_task_and_a_service_with_other_volumes() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    // The label makes the stand-in for Docker leave the volume anonymous.
    for (node, mount) in [(old, "dst=/data --label skep.data=disposable"), (new, "src=other,dst=/data")] {
        swarm::init(node);
        skep(node, &format!("service create -d --name db --mount {mount} busybox sleep 100000")).ok();
    }
    swarm::wait_running(old, "db", 1);
    skep(old, &format!("exec {} touch /data/row", swarm::container_of(old, "db"))).ok();
    let migration = start_from(&source, new);
    assert_refused(&migration, "save them with docker cp");
    assert!(migration.stderr.contains("incomplete for volume"), "{migration}");
    assert_refused(&migration, "skep service rm db");
}

#[test]
fn migrate_docker_holds_the_copy_of_a_volume_in_use_and_omits_an_unused_one_without_a_name() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    let copy = || skep(new, &format!("migrate docker -f --only volumes --from unix://{}", source.socket.display()));
    skep(old, "volume create").ok();
    skep(old, "run -d --name db --network none -v data:/data busybox sleep 100000").ok();
    skep(old, "run -d --name reader --network none -v data:/data:ro busybox sleep 100000").ok();
    copy().ok();
    let read_copy = || skep(new, "run --rm --network none -v data:/data busybox ls /data");
    read_copy().fails_saying(125, &["not a current copy"]);
    skep(new, "volume export data").fails_saying(1, &["not a current copy"]);
    skep(old, "exec db touch /data/last").ok();
    skep(old, "stop -t 0 db").ok();
    copy().ok();
    assert_eq!(read_copy().ok(), "last");
    assert_eq!(skep(new, "volume ls -q").ok(), "data");
}

#[test]
fn migrate_docker_follows_a_changed_image_or_container_and_refuses_a_changed_service() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    swarm::init(old);
    swarm::init(new);
    skep(old, "create --name app --network none busybox true").ok();
    skep(old, "tag busybox shop").ok();
    skep(old, "network create -d overlay back").ok();
    skep(old, "service create -d --name api --network back --replicas 0 -e V=1 busybox true").ok();
    start_from(&source, new).ok();
    assert!(start_from(&source, new).ok().starts_with("This is here already:"));

    skep(old, "pull -q nginx").ok();
    for change in ["tag nginx shop", "update --restart on-failure app", "update --pids-limit 50 app"] {
        skep(old, change).ok();
        start_from(&source, new).ok();
    }
    skep(old, "service update -d --env-add V=2 api").ok();
    assert_refused(&start_from(&source, new), "skep service rm api, then run this again");
    skep(new, "service rm api").ok();
    wait_until(Duration::from_secs(60), "the service", || {
        start_from(&source, new).success().map_err(|error| error.to_string())
    });
    for query in [
        "image inspect -f {{.Id}} shop",
        "inspect -f {{.HostConfig.RestartPolicy.Name}},{{.HostConfig.PidsLimit}} app",
        "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} api",
    ] {
        assert_eq!(skep(new, query).ok(), skep(old, query).ok(), "{query}");
    }
}

#[test]
fn migrate_docker_follows_a_replaced_network_and_refuses_a_replaced_secret_or_config() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    for node in [old, new] {
        swarm::init(node);
        skep(node, "secret create key /etc/debian_version").ok();
    }
    skep(old, "network create --subnet 10.210.0.0/24 back").ok();
    skep(old, "config create settings /etc/debian_version").ok();
    start_from(&source, new).ok();

    for line in [
        "network rm back",
        "network create --internal --subnet 10.210.0.0/24 back",
        "secret rm key",
        "secret create key /etc/os-release",
        "config rm settings",
        "config create settings /etc/os-release",
    ] {
        skep(old, line).ok();
    }
    let migration = start_from(&source, new);
    for remedy in ["config rm settings", "secret rm key"] {
        assert_refused(&migration, remedy);
        skep(new, remedy).ok();
    }
    skep(new, "secret create key /etc/os-release").ok();
    start_from(&source, new).ok();
    assert_eq!(skep(new, "network inspect -f {{.Internal}} back").ok(), "true");
}

#[test]
fn migrate_docker_start_fails_for_a_service_that_an_earlier_run_left_without_tasks() {
    let lab = Lab::new(2).unwrap();
    let (old, new) = (lab.node(1), lab.node(2));
    let source = Api::serve(old, "source").unwrap();
    swarm::init(old);
    swarm::init(new);
    skep(old, "service create -d --name web busybox sleep 100000").ok();
    swarm::wait_running(old, "web", 1);
    migrate(new, &format!("unix://{}", source.socket.display()), &["--force"]);
    assert_refused(&start_from(&source, new), "skep service scale web=1");
    skep(new, "service scale -d web=1").ok();
    start_from(&source, new).ok();
    skep(old, "service scale -d web=2").ok();
    assert_refused(&start_from(&source, new), "skep service scale web=2");
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn migrate_docker_copies_objects_and_leaves_docker_unchanged() {
        let lab = Lab::new(2).unwrap();
        let docker = Dockerd::start(&lab, lab.node(1), &["--iptables=false"]).unwrap();
        let (node, from) = (lab.node(1), docker.address());
        furnish(&docker);
        let before = docker.docker(&["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.State}}"]).ok();

        let output = migrate(node, &from, &["--dry-run"]);
        assert!(output.contains("  - volume data\n"), "{output}");
        assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
        let plan = planned(node, &from, &["--only", "images,networks,containers"]);
        let image = plan[0].strip_suffix(" create").unwrap();
        assert!(image.contains(IMAGE) && image.contains("app:1"), "{plan:?}");
        // The container cannot be migrated, because its volume would be empty.
        assert_eq!(plan[1], "network app create");
        assert!(plan.contains(&"container reader impossible".to_owned()), "{plan:?}");

        let output = migrate(node, &from, &["--start", "--accept", "firewall"]);
        assert!(output.contains("docker stop web, then run this again"), "{output}");
        compare(node);
        assert_eq!(node.skep(&["start", "-a", "reader"]).ok(), "honey");
        let inspected: Value = serde_json::from_str(&node.skep(&["inspect", "reader", "web", "app"]).ok()).unwrap();
        let at = |pointer: &str| inspected.pointer(pointer).cloned().unwrap_or_default();
        assert_eq!((at("/0/Config/Image"), at("/0/Config/Labels/k")), ("app:1".into(), "v".into()));
        assert_eq!(at("/0/HostConfig/RestartPolicy/MaximumRetryCount"), 3);
        assert_eq!(at("/1/State/Status"), "created");
        assert_eq!(at("/1/NetworkSettings/Networks/app/IPAMConfig/IPv4Address"), "172.30.5.7");
        assert_eq!((at("/2/IPAM/Config/0/Subnet"), at("/2/Labels/c")), ("172.30.5.0/24".into(), "d".into()));
        assert_eq!(node.skep(&["volume", "ls", "-q"]).ok().lines().count(), 2);

        let second_run = migrate(node, &from, &["--start"]);
        assert!(second_run.starts_with("This is here already:"), "{second_run}");
        assert_eq!(docker.docker(&["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.State}}"]).ok(), before);

        // Any server that speaks the Docker API works as a source.
        let api = Api::serve(node, "migrate").unwrap();
        let (next, from) = (lab.node(2), format!("unix://{}", api.socket.display()));
        // Volume files that were only referenced can still be copied by a later migration.
        let flags = "--only images,volumes,containers --volumes reference --force";
        assert_refused(&skep(next, &format!("migrate docker {flags} --from {from}")), "its network app is missing");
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
