//! A moved container is the same container: each is observed from inside and from another host, under dockerd and after the switch.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_tests::api::finish;
use skep_tests::dockerd::Dockerd;
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(60);
const SERVER: [&str; 4] =
    ["busybox", "sh", "-c", "mkdir -p /tmp/www; echo page >/tmp/www/index.html; exec httpd -f -h /tmp/www"];
/// What a container shows of itself.
const INSIDE: &str = "hostname; id; cat /proc/1/limits /proc/1/uid_map; grep -E '^(NoNewPrivs|Seccomp|CapBnd):' /proc/1/status; \
    grep -E '^(search|nameserver 192)' /etc/resolv.conf | sort; ip route | grep default | cut -d ' ' -f 3; \
    stat -c '%n %a %u %Y' /tmp/kept /data/file 2>&1; cat /tmp/kept /data/file 2>&1; ls /bin/vi /home 2>&1; \
    cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max 2>/dev/null; true";
/// Container `n` gets those whose bit is set in a number that is derived from `n`.
const FLAGS: [&str; 9] = [
    "--hostname node1",
    "--network app",
    "--ulimit nofile=2048:4096",
    "--cap-drop NET_RAW --memory 64m",
    "--security-opt no-new-privileges=false",
    "--dns-search own.test",
    "--volume data:/data",
    "--user 7:7",
    "--security-opt seccomp=unconfined",
];

/// node1, and dockerd on it.
struct Machine<'a> {
    lab: &'a Lab,
    node: Node,
    dockerd: Dockerd,
}

impl<'a> Machine<'a> {
    fn new(lab: &'a Lab, program: &Path, options: &str) -> Self {
        let dockerd = Dockerd::start_program(program, lab, lab.node(1), &Vec::from_iter(options.split_whitespace()));
        Self { lab, node: lab.node(1).clone(), dockerd: dockerd.unwrap() }
    }

    #[track_caller]
    fn docker(&self, line: &str, rest: &[&str]) -> String {
        self.dockerd.docker(&Vec::from_iter(line.split_whitespace().chain(rest.iter().copied()))).ok()
    }

    fn skep(&self, line: &str, rest: &[&str]) -> Finished {
        self.node.skep(&Vec::from_iter(line.split_whitespace().chain(rest.iter().copied())))
    }

    fn migrate(&self, flags: &str) -> Finished {
        self.skep(&format!("migrate docker --from {} {flags}", self.dockerd.address()), &[])
    }

    /// Everything that the containers and another host can see. `engine` runs a command of either.
    fn observe(&self, count: u16, engine: impl Fn(&str, &[&str]) -> String) -> Vec<String> {
        let neighbour = engine("exec neighbour hostname -i", &[]);
        let observe = |number| {
            let inside = engine(&format!("exec c{number} sh -c"), &[INSIDE]);
            let reaches = format!("nc -w 1 {neighbour} 80 </dev/null && echo reached || echo isolated");
            let ports = engine(&format!("port c{number} 80"), &[]);
            let port = ports.lines().next().unwrap().rsplit(':').next().unwrap().parse().unwrap();
            let outside = swarm::fetch(self.lab.node(2), self.lab.node(1), port, "/").is_ok();
            format!(
                "c{number}: port {port} {outside}, {}\n{inside}",
                engine(&format!("exec c{number} sh -c"), &[&reaches])
            )
        };
        (0..count).map(observe).collect()
    }

    /// Creates containers, moves them, and compares.
    fn move_generated_containers(mut self, count: u16, seed: u16) -> Self {
        self.docker("network create app", &[]);
        self.docker("run -d --name neighbour --restart always --stop-signal KILL", &SERVER);
        self.docker("run --rm -v data:/data busybox sh -c", &["echo row >/data/file; chown 7 /data/file"]);
        for number in 0..count {
            let bits = (number + seed).wrapping_mul(0x9e37) >> 3;
            let flags =
                Vec::from_iter(FLAGS.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1).map(|it| *it.1));
            let port =
                [format!("-p {}:80", 8000 + number), "-p 80".to_owned(), format!("-p 127.0.0.1:{}:80", 8000 + number)];
            let (port, flags) = (&port[usize::from(number) % 3], flags.join(" "));
            self.docker(
                &format!("run -d --name c{number} --restart always --stop-signal KILL {port} {flags}"),
                &SERVER,
            );
            let write = "echo kept >/tmp/kept; chown 9 /tmp/kept; rm -rf /bin/vi /home; mkdir -p /home/new";
            self.docker(&format!("exec -u 0 c{number} sh -c"), &[write]);
        }
        for number in 0..count {
            let is_serving =
                || self.dockerd.docker(&["exec", &format!("c{number}"), "nc", "127.0.0.1", "80"]).success();
            wait_until(LIMIT, "the server", || is_serving().map_err(|error| error.to_string()));
        }
        let before = self.observe(count, |line, rest| self.docker(line, rest));
        self.migrate("").ok();
        self.dockerd.stop().unwrap();
        self.migrate("--switch").ok();
        let after = self.observe(count, |line, rest| self.skep(line, rest).ok());
        before.iter().zip(&after).for_each(|(before, after)| assert!(before == after, "{before}\n\nbecame\n\n{after}"));
        self
    }
}

const STRICT: &str = "--ip 127.0.0.1 --icc=false --no-new-privileges --dns 192.0.2.53 --dns-search daemon.test \
    --default-ulimit nproc=900:1000 --bip 172.29.0.1/24";

#[test]
fn generated_containers_are_the_same_after_the_move_and_take_their_files_back() {
    let lab = Lab::new(2).unwrap().patient();
    let mut machine = Machine::new(&lab, Path::new("dockerd"), STRICT).move_generated_containers(6, 0);
    let rules = lab.node(1).namespace.tool(&["iptables", "-t", "nat", "-S"]).unwrap();
    assert!(!rules.contains("docker0"), "{rules}");
    machine.skep("exec -u 0 c0 sh -c", &["echo later >/tmp/kept"]).ok();
    machine.migrate("--back").ok();
    machine.dockerd.start_again().unwrap();
    machine.dockerd.wait_until_ready().unwrap();
    wait_until(LIMIT, "docker's container with skep's files", || {
        let read = machine.dockerd.docker(&["exec", "c0", "cat", "/tmp/kept"]);
        (read.stdout.trim() == "later").then_some(()).ok_or(read.to_string())
    });
}

#[test]
fn difference_fails_the_move_until_it_is_accepted_by_name() {
    let lab = Lab::new(2).unwrap().patient();
    let mut machine = Machine::new(&lab, Path::new("dockerd"), "--iptables=false");
    machine.docker("run --rm -v data:/data busybox sh -c", &["mkdir /data/sub; echo old >/data/sub/file"]);
    let inner = machine.dockerd.root.join("volumes/data/_data/sub");
    let always = "run -d --restart always --stop-signal KILL";
    machine.docker(&format!("{always} --name web -p 8080:80 -v {}:/inner", inner.display()), &SERVER);
    machine.docker(&format!("{always} --name renamed --cap-add SYS_ADMIN --security-opt apparmor=unconfined"), &SERVER);
    machine.docker("exec renamed hostname by-hand", &[]);
    // This one takes the subnet that skep's default bridge has.
    machine.skep("network ls", &[]).ok();
    machine.docker("network create late", &[]);
    machine.docker(&format!("{always} --name late --network late"), &SERVER);

    machine.migrate("").fails_saying(1, &["firewall: dockerd has --iptables=false", "--accept firewall"]);
    machine.dockerd.stop().unwrap();
    machine.migrate("--switch").fails_saying(1, &["--accept firewall"]);
    assert_eq!(machine.skep("ps -q", &[]).ok(), "");
    machine.migrate("--switch --accept firewall").fails_saying(1, &["renamed/hostname: it was \"by-hand\""]);
    machine.migrate("--switch --accept renamed/hostname").ok();
    assert_eq!(machine.skep("ps -q", &[]).ok().lines().count(), 3);
    machine.skep("exec web sh -c", &["echo new >/inner/file"]).ok();
    assert_eq!(fs::read_to_string(inner.join("file")).unwrap(), "old\n");
    assert_eq!(machine.skep("run --rm -v data:/data busybox cat /data/sub/file", &[]).ok(), "new");
}

const PROJECT: &str = "services:
  web:
    image: busybox
    command: httpd -f
    restart: unless-stopped
    stop_signal: SIGKILL
    environment: {A: b}
    ports: ['8080:80', '127.0.0.1:8081:80']
    volumes: ['data:/data', './site:/site:ro', '/scratch']
    networks: [front, back]
    cap_drop: [NET_RAW]
    mem_limit: 64m
    labels: {team: shop}
    healthcheck: {test: 'true', interval: 1s}
    links: ['db:database', db]
  tool:
    image: busybox
    command: [sleep, '100000']
    stop_signal: SIGKILL
    network_mode: bridge
    volumes_from: [web]
  db:
    image: busybox
    command: [sleep, '100000']
    container_name: database
    hostname: db
    user: '7'
    stop_signal: SIGKILL
    tmpfs: [/ready]
    networks: {back: {aliases: [store]}}
    logging: {driver: json-file, options: {max-size: 1m}}
    secrets: [password]
volumes: {data: {}}
networks: {front: {}, back: {internal: true}}
secrets: {password: {file: ./password}}
";

/// Starts a project with Docker Compose, moves it, and runs `skep compose up`.
fn move_project(lab: &Lab, dockerd: &Path, compose: PathBuf, project: &str) {
    let mut machine = Machine::new(lab, dockerd, "--userland-proxy=false");
    let (directory, file) = (lab.directory().join("shop"), lab.directory().join("shop/compose.yaml"));
    fs::create_dir_all(directory.join("site")).unwrap();
    fs::write(directory.join("password"), "sesame").unwrap();
    fs::write(&file, project).unwrap();
    let mut command = lab.node(1).namespace.command();
    command.arg(compose).env("DOCKER_HOST", machine.dockerd.address()).env("PASSWORD", "sesame");
    finish(command.arg("--file").arg(&file).args(["up", "--detach"])).ok();
    machine.migrate("").ok();
    machine.dockerd.stop().unwrap();
    machine.migrate("--switch").ok();
    machine.node.environment.extend([("PASSWORD".to_owned(), "sesame".to_owned())]);
    let ids = || {
        ["web", "db", "tool"]
            .map(|name| machine.skep(&format!("ps -q -f label=com.docker.compose.service={name}"), &[]).ok())
    };
    let (moved, up) = (ids(), || machine.skep(&format!("compose -f {} up -d", file.display()), &[]).ok());
    assert_eq!(machine.skep("exec database cat /run/secrets/password", &[]).ok(), "sesame");
    up();
    assert_eq!(ids(), moved, "the first `up` recreates nothing");
    fs::write(&file, project.replace("environment: {A: b}", "")).unwrap();
    up();
    assert_eq!([0, 1].map(|index| ids()[index] == moved[index]), [false, true]);
}

#[test]
fn first_compose_up_after_the_move_recreates_only_what_has_changed() {
    move_project(&Lab::new(1).unwrap().patient(), Path::new("dockerd"), "docker-compose".into(), PROJECT);
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::api::client;
    use skep_tests::host::Host;

    use super::*;

    fn newer_dockerd() -> PathBuf {
        client("builders/usr/sbin/dockerd").unwrap()
    }

    #[test]
    fn generated_containers_of_a_plain_daemon_are_the_same_after_the_move() {
        drop(Machine::new(&Lab::new(2).unwrap().patient(), Path::new("dockerd"), "").move_generated_containers(12, 6));
    }

    #[test]
    fn generated_containers_of_the_newer_dockerd_are_the_same_after_the_move() {
        for (seed, settings, options) in
            [(20, "{}", STRICT), (30, r#"{"features": {"containerd-snapshotter": true}}"#, "")]
        {
            let lab = Lab::new(2).unwrap().patient();
            let file = lab.directory().join("daemon.json");
            fs::write(&file, settings).unwrap();
            let options = format!("{options} --userland-proxy=false --config-file {}", file.display());
            drop(Machine::new(&lab, &newer_dockerd(), &options).move_generated_containers(9, seed));
        }
    }

    #[test]
    fn remapped_containers_keep_their_owners_in_both_directions() {
        let lab = Lab::new(2).unwrap().patient();
        let (host, dockerd) = (Host::new(&lab, 1).unwrap(), lab.directory().join("dockerd"));
        fs::create_dir_all(host.path("/etc/docker")).unwrap();
        fs::write(host.path("/etc/docker/daemon.json"), r#"{"userns-remap": "nobody"}"#).unwrap();
        let ranges = lab.directory().join("ranges");
        for file in [host.path("/etc/subuid"), host.path("/etc/subgid"), ranges.clone()] {
            fs::write(file, "nobody:200000:65536\nnogroup:200000:65536\n").unwrap();
        }
        let mounts = format!("for file in subuid subgid; do mount --bind {} /etc/$file; done", ranges.display());
        let script = format!("#!/bin/sh\nexec unshare -m sh -c '{mounts}; exec dockerd \"$@\"' sh \"$@\"\n");
        skep_tests::program::script(&dockerd, &script).unwrap();
        let mut machine =
            Machine { node: host.node.clone(), ..Machine::new(&lab, &dockerd, "--userns-remap nobody:nogroup") };
        let (names, owners) = (["mapped", "plain"], "stat -c %u:%g /tmp/a /data/a");
        for (name, flags) in names.into_iter().zip(["", "--userns host"]) {
            machine.docker(
                &format!("run -d --restart always --stop-signal KILL --name {name} -v {name}:/data {flags}"),
                &SERVER,
            );
            machine.docker(&format!("exec {name} sh -c"), &["touch /tmp/a /data/a; chown 70:71 /tmp/a /data/a"]);
        }
        machine.migrate("").ok();
        machine.dockerd.stop().unwrap();
        machine.migrate("--switch").ok();
        for name in names {
            assert_eq!(machine.skep(&format!("exec {name} {owners}"), &[]).ok(), "70:71\n70:71", "{name}");
            machine.skep(&format!("exec {name} touch /b /tmp/b /data/b"), &[]).ok();
        }
        machine.migrate("--back").ok();
        machine.dockerd.start_again().unwrap();
        machine.dockerd.wait_until_ready().unwrap();
        for name in names {
            machine.docker("start", &[name]);
            assert_eq!(
                machine.docker(&format!("exec {name} {owners} /b /data/b"), &[]),
                "70:71\n70:71\n0:0\n0:0",
                "{name}"
            );
        }
    }

    #[test]
    fn project_of_compose_v2_keeps_its_inline_secret_and_is_not_recreated() {
        let (compose, project) =
            (client("conda/bin/docker-compose").unwrap(), PROJECT.replace("file: ./password", "environment: PASSWORD"));
        move_project(&Lab::new(1).unwrap().patient(), &newer_dockerd(), compose, &project);
    }
}
