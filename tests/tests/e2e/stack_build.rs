//! `stack deploy --build` and `image push --to-host`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use skep_tests::api::finish;
use skep_tests::dockerd::Dockerd;
use skep_tests::ssh::Remote;
use skep_tests::{Finished, Lab, Node, lab, program, skep, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(90);
const DATA_BYTES: u64 = 4 << 20;
const DEPLOY: [&str; 7] = ["stack", "deploy", "--build", "--detach=false", "-c", "stack.yaml", "shop"];
const DOCKERFILE: &str = "FROM busybox\nCOPY data /data\nCOPY version /version\n";
/// The lab's registry has another image named nginx.
const STACK: &str = "services:
  web:
    image: nginx
    build: {context: ., network: host}
    command: sleep 1000
    stop_signal: SIGKILL
    deploy: {mode: global, update_config: {monitor: 100ms, parallelism: 0}}
";

/// A swarm whose manager is the first node, and a project on the last node, which is not in the swarm.
struct Fixture {
    remote: Remote,
    lab: Lab,
    directory: PathBuf,
}

impl Fixture {
    fn new(workers: u8) -> Self {
        let lab = Lab::new(workers + 2).unwrap();
        swarm::init(lab.node(1));
        for worker in lab.nodes.iter().skip(1).take(workers.into()) {
            swarm::join(lab.node(1), worker, "worker").ok();
            swarm::wait_status(lab.node(1), &worker.name, "Ready");
        }
        let directory = lab.directory().join("project");
        ["bin", "tmp"].iter().for_each(|name| fs::create_dir_all(directory.join(name)).unwrap());
        let mut random = File::open("/dev/urandom").unwrap().take(DATA_BYTES);
        io::copy(&mut random, &mut File::create(directory.join("data")).unwrap()).unwrap();
        let fixture = Self { remote: Remote::start(&lab, 1).unwrap(), lab, directory };
        for (name, text) in [("Dockerfile", DOCKERFILE), ("stack.yaml", STACK), ("version", "one")] {
            fixture.write(name, text);
        }
        fixture.laptop().skep(&["pull", "busybox"]).ok();
        fixture
    }

    fn laptop(&self) -> &Node {
        self.lab.nodes.last().unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.join(name), text).unwrap();
    }

    fn install_docker(&self, script: &str) {
        program::script(&self.directory.join("bin/docker"), &format!("set -u\n{script}\n")).unwrap();
    }

    fn in_project(&self, mut command: Command, builder: &str) -> Command {
        let path = format!("{}/bin:{}", self.directory.display(), self.remote.path());
        command.current_dir(&self.directory).env("PATH", path).env("SKEP_BUILDER", builder);
        command.env("TMPDIR", self.directory.join("tmp"));
        command
    }

    fn remote_command(&self, builder: &str, arguments: &[&str]) -> Command {
        self.in_project(self.remote.command(self.laptop(), arguments), builder)
    }

    fn run(&self, builder: &str, arguments: &[&str]) -> Finished {
        finish(&mut self.remote_command(builder, arguments))
    }

    fn build_on_laptop(&self, flags: &[&str]) {
        finish(&mut self.in_project(self.laptop().command(&[&["build", "."], flags].concat()), "skep")).ok();
    }

    fn running_version(&self, number: usize) -> String {
        let node = self.lab.node(number);
        node.skep(&["exec", &swarm::container_of(node, "shop_web"), "cat", "/version"]).ok()
    }

    /// The entries of a directory of the manager's image store.
    fn stored(&self, name: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.lab.node(1).root.join("images").join(name));
        entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    #[track_caller]
    fn assert_nothing_is_stored(&self) {
        assert_eq!(["work", "layers", "blobs/sha256"].map(|name| self.stored(name)).concat(), [] as [PathBuf; 0]);
        assert_eq!(self.lab.node(1).skep(&["service", "ls", "-q"]).ok(), "");
    }

    /// Deploys the project, a small change, and the same again.
    fn deploy_three_times(&self, builder: &str) {
        let first = self.run(builder, &DEPLOY);
        assert!(!first.stderr.contains("WARNING"), "{first}");
        first.ok();
        assert!(self.remote.bytes_sent() > DATA_BYTES);
        assert_eq!(self.running_version(1), "one");
        self.write("version", "two");
        let output = self.run(builder, &[&DEPLOY[..], &["--resolve-image=never"]].concat()).ok();
        assert!(output.contains(&format!("Image nginx (from {builder}): sent 1 of ")), "{output}");
        assert!(self.remote.bytes_sent() < DATA_BYTES / 100, "{}", self.remote.bytes_sent());
        assert_eq!(self.running_version(1), "two");
        let containers = swarm::containers(self.lab.node(1));
        let output = self.run(builder, &DEPLOY).ok();
        assert!(output.contains("already on the manager"), "{output}");
        assert_eq!(swarm::containers(self.lab.node(1)), containers);
    }
}

fn is_running(arguments: &[&str]) -> bool {
    let mut pids = fs::read_dir("/proc").unwrap().flatten().filter_map(|it| it.file_name().to_str()?.parse().ok());
    pids.any(|pid| lab::words(pid, "cmdline") == arguments)
}

#[test]
fn stack_build_reaches_all_nodes_and_sends_only_missing_layers() {
    let fixture = Fixture::new(1);
    fixture.deploy_three_times("skep");
    assert_eq!(fixture.running_version(2), "two");

    // On the manager itself, for a service without an image name.
    fixture.write("version", "three");
    fixture.write("stack.yaml", &STACK.replace("    image: nginx\n", ""));
    fixture.lab.node(1).skep(&["pull", "busybox"]).ok();
    finish(&mut fixture.in_project(fixture.lab.node(1).command(&DEPLOY), "")).ok();
    assert_eq!(fixture.running_version(2), "three");
}

#[test]
fn native_platform_build_prefers_local_base_image_to_registry() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "busybox:1.28.3"]).ok();
    node.skep(&["tag", "busybox:1.28.3", "busybox:latest"]).ok();
    let platform = node.skep(&["image", "inspect", "--format={{.Os}}/{{.Architecture}}", "busybox"]).ok();
    fs::write(node.home.join("Dockerfile"), "FROM busybox\nCMD cat /etc/busybox-tag\n").unwrap();
    finish(node.command(&["build", "--platform", &platform, "-t", "app"]).arg(&node.home).env("PATH", "/usr/bin")).ok();
    assert_eq!(node.skep(&["run", "--rm", "app"]).ok(), "1.28.3");
}

#[test]
fn stack_build_and_push_to_host_work_with_docker_as_builder() {
    let fixture = Fixture::new(0);
    let daemon = Dockerd::start(&fixture.lab, fixture.laptop(), &["--bridge=none", "--iptables=false"]).unwrap();
    fixture.install_docker(&format!("exec /usr/bin/docker --host {} \"$@\"", daemon.address()));
    fixture.deploy_three_times("docker");
    // skep's store lacks the name, so Docker's is used.
    let output = fixture.run("", &["push", "--to-host", "nginx"]).ok();
    assert!(output.contains("(from docker)"), "{output}");
}

#[test]
fn failed_image_push_to_host_or_stack_deploy_build_leaves_swarm_unchanged() {
    let fixture = Fixture::new(0);
    let push = |name| fixture.run("skep", &["image", "push", "--to-host", "-q", name]);
    fixture.laptop().skep(&["push", "--to-host", "busybox"]).fails_saying(1, &["SKEP_HOST"]);
    push("absent").fails_saying(1, &["cannot find the image absent:latest"]);
    fixture.write("Other", "FROM scratch\nCOPY version /\n");
    fixture.build_on_laptop(&["-f", "Other", "--platform=linux/s390x", "-t", "foreign"]);
    push("foreign").fails_saying(1, &["is for linux/s390x, but the swarm's nodes are linux/"]);
    let broken = r#"  worker: {build: {dockerfile_inline: "FROM scratch\nCOPY absent /"}}"#;
    fixture.write("stack.yaml", &format!("{STACK}{broken}\n"));
    fixture.run("skep", &DEPLOY).fails_saying(1, &["cannot build project-worker"]);

    let policy = fixture.remote.host.path("/etc/containers/policy.json");
    fs::create_dir_all(policy.parent().unwrap()).unwrap();
    fs::write(&policy, r#"{"default": [{"type": "reject"}]}"#).unwrap();
    push("busybox").fails_saying(1, &["signature policy"]);
    fixture.assert_nothing_is_stored();

    fs::remove_file(policy).unwrap();
    let id = |node: &Node, name| node.skep(&["image", "inspect", "--format={{.Id}}", name]).ok();
    let pinned = push("busybox").ok();
    assert_eq!(id(fixture.lab.node(1), pinned.trim()), id(fixture.laptop(), "busybox"));
}

#[test]
fn interrupted_stack_build_or_image_transfer_leaves_nothing_behind() {
    let fixture = Fixture::new(0);
    // A duration that identifies this test's processes.
    let seconds = format!("600.{}", std::process::id());
    let is_stalled = || is_running(&["/bin/sleep", &seconds]);
    let cut_when = |mut command: Command, is_ready: &dyn Fn() -> bool| {
        let mut client = program::start(&mut command).unwrap();
        wait_until(LIMIT, "the command to stall", || {
            (is_ready() || !client.is_running()).then_some(()).ok_or("it has not".to_owned())
        });
        assert!(client.is_running(), "{}", client.finish(LIMIT).unwrap());
        fixture.remote.cut();
        assert_ne!(client.finish(LIMIT).unwrap().code, 0);
        fixture.remote.wait_until_idle();
        wait_until(LIMIT, "the builder to end", || (!is_stalled()).then_some(()).ok_or("it runs".to_owned()));
        fixture.assert_nothing_is_stored();
    };

    fixture.write("Dockerfile", "FROM scratch\nCOPY data /\n");
    fixture.build_on_laptop(&["-t", "app"]);
    let (skep, half) = (skep::binary().unwrap().display().to_string(), DATA_BYTES / 2);
    fixture.install_docker(&format!("{skep} \"$@\" | head -c {half}\n[ \"$2\" != save ] || exec /bin/sleep {seconds}"));
    let is_unpacking = || {
        let mut files = fixture.stored("work").into_iter().flat_map(fs::read_dir).flatten().flatten();
        files.any(|file| file.path().join("diff/data").exists()) && is_stalled()
    };
    cut_when(fixture.remote_command("docker", &["push", "--to-host", "app"]), &is_unpacking);

    fixture.write("Dockerfile", &format!("FROM busybox\nRUN [\"/bin/sleep\", \"{seconds}\"]\n"));
    cut_when(fixture.remote_command("skep", &DEPLOY), &is_stalled);
    let files = fs::read_dir(fixture.directory.join("tmp")).unwrap().flatten().map(|file| file.path());
    assert_eq!(files.collect::<Vec<_>>(), [] as [PathBuf; 0]);
}
