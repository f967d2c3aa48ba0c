//! `skep -H ssh://…` against OpenSSH. Node 1 is the manager, and node 2 the laptop.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::api::finish;
use skep_tests::images::{Format, tutorial};
use skep_tests::program::{self, Followed};
use skep_tests::pty::Terminal;
use skep_tests::rogue::{Fault, RogueRegistry};
use skep_tests::ssh::Remote;
use skep_tests::{Finished, Lab, swarm, wait_until};

struct Fixture {
    remote: Remote,
    lab: Lab,
}

impl Fixture {
    fn new() -> Self {
        let lab = Lab::new(2).unwrap();
        let remote = Remote::start(&lab, 1).unwrap();
        swarm::init(lab.node(1));
        // The manager's commands cannot see the laptop's files.
        remote.host.sh(&format!("mount -t tmpfs hidden {}", lab.node(2).home.display())).ok();
        Self { remote, lab }
    }

    /// A script in the laptop's home directory, in which `$skep` is the binary.
    fn shell(&self, script: &str) -> Command {
        let laptop = self.lab.node(2).clone().with_binary("/bin/sh".into());
        let mut command = self.remote.command(&laptop, &["-c", &format!("set -eu; cd; {script}")]);
        command.env("skep", skep_tests::skep::binary().unwrap());
        command
    }

    #[track_caller]
    fn sh(&self, script: &str) -> Finished {
        finish(&mut self.shell(script))
    }

    fn follow(&self, arguments: &str) -> Followed {
        Followed::start(&mut self.shell(&format!("exec $skep {arguments}"))).unwrap()
    }

    fn start_web(&self) {
        let script = "echo page >/tmp/index.html; echo started; exec httpd -f -h /tmp";
        self.sh(&format!("$skep service create -d --name web busybox sh -c '{script}'")).ok();
        swarm::wait_running(self.lab.node(1), "web", 1);
    }

    fn start_sleeping_exec(&self) -> Followed {
        let mut exec = self.follow("service exec web sh -c 'sleep 4242 & echo ready; wait'");
        exec.until("ready");
        exec
    }

    fn wait_until_nothing_is_left(&self) {
        self.remote.wait_until_idle();
        wait_until(Duration::from_secs(30), "the end of the exec", || {
            let processes = self.lab.node(1).skep(&["service", "exec", "web", "ps"]).ok();
            if processes.contains("sleep 4242") { Err(processes) } else { Ok(()) }
        });
    }
}

const STACK: &str = "services:
  app: {image: busybox, command: sleep 100000, env_file: app.env, environment: {A: $A, B: $B}, secrets: [key], volumes: ['data:/d']}
secrets: {key: {file: key.txt}}
volumes: {data: {}}
";

#[test]
fn ssh_remote_uses_the_clients_files_variables_and_credentials() {
    let it = Fixture::new();
    let (manager, home) = (it.lab.node(1), &it.lab.node(2).home);
    fs::write(home.join("stack.yaml"), STACK).unwrap();
    it.sh("echo A=dotenv >.env; echo C=file >app.env; echo marked-7f3a >key.txt").ok();
    let plan = ["stack", "plan", "-c", "stack.yaml", "shop"];
    let local = finish(manager.command(&plan).current_dir(home).env("B", "shell")).ok();
    assert_eq!(it.sh("B=shell $skep stack plan -c - --out saved shop <stack.yaml").ok(), local);
    assert_eq!(fs::metadata(home.join("saved")).unwrap().permissions().mode() & 0o777, 0o600);
    it.sh("$skep stack deploy -d --apply saved shop; B=shell $skep stack deploy -d -c stack.yaml shop").ok();
    assert_eq!(it.remote.connections(), 3);
    swarm::wait_running(manager, "shop_app", 1);
    let script = "echo E >names; D=flag E=listed $skep service exec -e D --env-file names shop_app \
                  sh -c 'echo $A $B $C $D $E $(cat /run/secrets/key)'";
    assert_eq!(it.sh(script).ok(), "dotenv shell file flag listed marked-7f3a");
    it.sh("$skep secret create a key.txt; echo piped | $skep config create b -").ok();
    assert!(manager.skep(&["config", "inspect", "--pretty", "b"]).ok().contains("piped"));
    it.remote.host.sh(&format!("grep -rl -D skip marked-7f3a $SKEP_ROOT {}", manager.home.display())).fails(1);
    assert!(it.sh("B=shell $skep -H $SKEP_HOST stack config -c stack.yaml").ok().contains("dotenv"));

    it.sh("$skep secret create c missing").fails_saying(1, &["missing", "No such file"]);
    it.sh("sed s,data:/d,./d:/d, stack.yaml | $skep stack deploy -c - shop").fails_saying(1, &["relative source"]);
    it.sh("$skep service create -d --mount type=bind,src=./d,dst=/d busybox").fails_saying(125, &["absolute"]);
    it.sh("echo broken >p.json; $skep service create -d --security-opt seccomp=p.json busybox")
        .fails_saying(1, &["compacting json"]);
    credentials_are_read_only_on_request(&it);
    it.sh("echo y | $skep volume prune --all-nodes | grep -i reclaimed").ok();
}

fn credentials_are_read_only_on_request(it: &Fixture) {
    let (address, home) = (SocketAddr::from((it.lab.gateway(), 5001)), &it.lab.node(2).home);
    let image = tutorial::busybox("latest", Format::Oci).unwrap();
    let _registry =
        RogueRegistry::start(&it.lab.switch, address, &[image], Fault::Basic("u".into(), "p".into())).unwrap();
    fs::write(home.join("config.json"), r#"{"credsStore": "test"}"#).unwrap();
    let helper = r#"cat >queried; echo '{"Username": "u", "Secret": "p"}'"#;
    program::script(&home.join("docker-credential-test"), helper).unwrap();
    let create = "DOCKER_CONFIG=$HOME PATH=$PATH:$HOME $skep service create -d";
    it.sh(&format!("{create} --replicas 0 {address}/library/busybox")).fails_saying(1, &["skep login"]);
    assert!(!home.join("queried").exists());
    it.sh(&format!("{create} --with-registry-auth --name private {address}/library/busybox sleep 100000")).ok();
    assert_eq!(fs::read_to_string(home.join("queried")).unwrap(), address.to_string());
    swarm::wait_running(it.lab.node(1), "private", 1);
}

#[test]
fn ssh_remote_sessions_behave_as_local_ones_and_end_with_the_connection() {
    let it = Fixture::new();
    it.start_web();
    it.sh("head -c 5000000 /dev/urandom >data; $skep service exec -i web cat <data | cmp - data").ok();
    let both = it.sh("$skep service exec web sh -c 'echo out; echo err >&2; exit 7'");
    assert_eq!((both.code, both.stdout.trim(), both.stderr.trim()), (7, "out", "err"));
    assert_eq!(it.sh("echo kept | { $skep service logs --raw web; cat; }").ok(), "started\nkept");
    assert_eq!(it.sh("$skep service exec web yes | head -n 1").ok(), "y");
    assert_eq!(it.sh("$skep service cp web:/tmp/index.html - | tar -xO").ok(), "page");
    assert_eq!(it.sh("echo one-off | $skep service run -i web cat").ok(), "one-off");
    it.sh("$skep node ls >/dev/full").fails_saying(1, &["cannot write the output"]);
    terminals_work(&it);

    it.sh("$skep service exec web sh -c 'sleep 4343 >/dev/null 2>&1 &'").ok();
    let mut exec =
        it.follow(r#"service exec web sh -c 'trap "" HUP TERM; setsid sleep 4242 & echo ready; sleep 4242'"#);
    exec.until("ready");
    it.remote.cut();
    assert_eq!(exec.finish().unwrap(), 1);
    it.wait_until_nothing_is_left();
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let exec = it.start_sleeping_exec();
        kill(Pid::from_raw(exec.pid() as i32), signal).unwrap();
        assert_eq!(exec.finish().unwrap(), 128 + signal as i32);
        it.wait_until_nothing_is_left();
    }
    assert!(it.sh("$skep service exec web ps").ok().contains("sleep 4343"));
    ports_are_forwarded_until_a_cut(&it);
    a_cut_stores_no_partial_secret(&it);
    let mut run = it.follow("service run web sh -c 'echo ready; exec sleep 4242'");
    run.until("ready");
    it.remote.cut();
    assert_eq!(run.finish().unwrap(), 1);
    wait_until(Duration::from_secs(120), "the removal of the one-off task", || {
        let containers = it.lab.node(1).skep(&["ps", "-q"]).ok();
        if containers.lines().count() == 1 { Ok(()) } else { Err(containers) }
    });
}

fn terminals_work(it: &Fixture) {
    let script = "modes=$(stty | cksum); $skep service exec -it web sh || echo code=$?; test \"$modes\" = \"$(stty | cksum)\"; \
                  $skep config create typed -; exec $skep service logs -f web";
    let mut terminal = Terminal::start(&it.shell(script), 30, 100).unwrap();
    terminal.expect("# ").unwrap();
    terminal.send("while :; do stty size; sleep 0.1; done\r").unwrap();
    terminal.expect("30 100").unwrap();
    terminal.resize(40, 120).unwrap();
    terminal.expect("40 120").unwrap();
    terminal.send("\x03").unwrap();
    terminal.expect("# ").unwrap();
    terminal.send("exit 3\r").unwrap();
    terminal.expect("code=3").unwrap();
    terminal.send("by hand\r\x04").unwrap();
    terminal.expect("started").unwrap();
    terminal.send("\x03").unwrap();
    assert_eq!(terminal.finish().unwrap(), 130, "{}", terminal.screen());
    assert!(it.lab.node(1).skep(&["config", "inspect", "--pretty", "typed"]).ok().ends_with("by hand"));
}

fn ports_are_forwarded_until_a_cut(it: &Fixture) {
    let (address, laptop) = ("127.0.0.1:8080".parse().unwrap(), it.lab.node(2));
    let mut forward = it.follow("service port-forward web 8080:80");
    forward.until("Forwarding from 127.0.0.1:8080");
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(laptop.get(address, "/").unwrap().text().trim(), "page"));
        }
    });
    assert!(it.lab.node(1).get(address, "/").is_err());
    it.remote.cut();
    assert_eq!(forward.finish().unwrap(), 1);
    it.remote.wait_until_idle();
}

fn a_cut_stores_no_partial_secret(it: &Fixture) {
    let mut client = it.shell("exec $skep secret create half -").stdin(Stdio::piped()).spawn().unwrap();
    let mut input = client.stdin.take().unwrap();
    // Write more than a pipe holds, so that the transfer has started when the write returns.
    input.write_all(&vec![b'x'; 400_000]).unwrap();
    it.remote.cut();
    assert_eq!(client.wait().unwrap().code(), Some(1));
    it.remote.wait_until_idle();
    assert_eq!(it.lab.node(1).skep(&["secret", "ls", "-q"]).ok(), "");
}

#[test]
fn ssh_remote_uses_first_working_manager_and_reports_failed_hosts() {
    let it = Fixture::new();
    let (host, outsider) = (&it.remote.host, Remote::start(&it.lab, 2).unwrap());
    let (other, ops) = (outsider.url("root"), it.remote.url("ops"));
    let listed = it.sh(&format!("$skep -H {other}:23,{other},{ops} node ls"));
    assert!(listed.stderr.contains("cannot connect") && listed.stderr.contains("not a swarm manager"), "{listed}");
    assert!(listed.ok().contains("node1"));
    it.sh("$skep -H $SKEP_HOST,$SKEP_HOST service rm missing").fails(1);
    it.sh("$skep service ls --help; $skep completion bash").ok();
    assert_eq!(it.remote.connections(), 4, "a failed command is not repeated, and help needs no connection");
    host.sh("echo >/etc/sudoers").ok();
    it.sh(&format!("$skep -H {ops} node ls")).fails_saying(1, &["sudo and no password"]);

    host.sh(r#"sed -i 's|^|restrict,command="printf noise; exec skep remote" |' /etc/authorized_keys"#).ok();
    assert_eq!(it.sh("$skep node ls --format '{{.Hostname}}'").ok(), "node1");
    it.sh("$skep ps").fails_saying(1, &["`skep ps` is not available"]);
    it.sh("$skep -H $SKEP_HOST oci list").fails_saying(1, &["is not available"]);
    it.sh("$skep node ls --nope").fails_saying(125, &["unknown flag"]);
    it.sh("ssh $SKEP_HOST id").fails_saying(1, &["serves only"]);
    it.sh("PATH= $skep node ls").fails_saying(1, &["ssh is not in PATH"]);

    host.sh("umount -l /usr/local/bin/skep; rm /usr/local/bin/skep").ok();
    it.sh("$skep node ls").fails_saying(1, &["not installed", "/usr/local/bin"]);
    program::script(&host.path("/usr/local/bin/skep"), "echo skep: unknown command: skep $1 >&2; exit 1").unwrap();
    it.sh("$skep node ls").fails_saying(1, &["unknown command: skep remote", "upgrade skep there"]);
}

mod extended {
    use super::*;

    #[test]
    fn unresponsive_ssh_connection_is_closed_on_both_sides() {
        let it = Fixture::new();
        it.start_web();
        let exec = it.start_sleeping_exec();
        it.remote.signal_ssh(Signal::SIGSTOP);
        it.wait_until_nothing_is_left();
        assert_eq!(exec.finish().unwrap(), 1);
    }
}
