//! Tests with the Docker CLI (Debian's, and a newer one if installed) on a host without Docker.

use std::fs;
use std::io::Write;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::api::{Api, finish};
use skep_tests::program::{Followed, start};
use skep_tests::pty::Terminal;
use skep_tests::{Lab, Node, lab, sweep, wait_until};

use crate::archives::{first_request, listen};

/// Runs `work` with each Docker CLI installed on this host.
fn each_client(name: &str, work: impl Fn(&Lab, &Node, &Api)) {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let mut api = Api::serve(node, name).unwrap();
    for client in Api::clients() {
        api.client = client;
        work(&lab, node, &api);
    }
}

fn inspect(api: &Api, format: &str, name: &str) -> String {
    api.docker(&["inspect", "--format", format, name]).ok()
}

#[test]
fn docker_cli_run_passes_streams_options_signals_and_exit_codes() {
    each_client("cli-run", |_, node, api| {
        let run = |args: &[&str]| api.docker(&[&["run", "--rm"], args].concat());
        assert_eq!(run(&["busybox", "echo", "hello"]).ok(), "hello");
        let both = run(&["busybox", "sh", "-c", "echo out; echo err >&2; exit 3"]);
        assert_eq!((both.code, both.stdout.as_str(), both.stderr.as_str()), (3, "out\n", "err\n"));
        run(&["busybox", "no-such-program"]).fails_saying(127, &["no-such-program", "not found"]);
        run(&["busybox", "/etc/passwd"]).fails_saying(126, &["permission denied"]);
        run(&["nobody/has:this", "true"]).fails_saying(125, &["nobody/has"]);
        run(&["--memory", "1", "busybox", "true"]).fails_saying(125, &["memory"]);

        // Round-trip more data than any intermediate buffer holds.
        let sums = "words() { seq -s ' ' 700000; }; words | md5sum; words | \"$0\" run --rm -i busybox cat | md5sum";
        let sums = finish(api.command("sh").args(["-c", sums, &api.client.display().to_string()])).ok();
        let (sent, returned) = sums.split_once('\n').unwrap();
        assert_eq!(sent, returned);

        let options = ["--hostname", "beehive", "-e", "A=1 2", "-w", "/new", "-u", "someone", "--tmpfs", "/t:size=1m"];
        let script = "hostname; echo $A; pwd; id -u; df -k /t | tail -1 | awk '{print $2}'";
        let output = run(&[&options[..], &["busybox", "sh", "-c", script]].concat()).ok();
        assert_eq!(output, "beehive\n1 2\n/new\n1000\n1024");
        // A sibling of the node's cgroup, still inside the lab's.
        let parent = node.cgroup_parent.trim_start_matches('/').replace(&node.name, "own.slice");
        let options = ["--cgroup-parent", &parent, "--cgroupns", "host"];
        let output = run(&[&options[..], &["busybox", "cat", "/proc/self/cgroup"]].concat()).ok();
        assert!(output.contains(&format!(":/{parent}/")), "{output}");

        // The client forwards signals, and exits with the container's exit code.
        let trap = "trap 'exit 22' TERM; echo ready; while :; do sleep 0.1; done";
        let mut client = api.command(&api.client);
        let mut running = Followed::start(client.args(["run", "--rm", "busybox", "sh", "-c", trap])).unwrap();
        running.until("ready");
        kill(Pid::from_raw(i32::try_from(running.pid()).unwrap()), Signal::SIGTERM).unwrap();
        assert_eq!(running.finish().unwrap(), 22);
    });
}

#[test]
fn docker_cli_terminal_supports_resize_detach_and_reattach() {
    each_client("cli-tty", |_, _, api| {
        let mut client = api.command(&api.client);
        client.args(["run", "-it", "--name", "cli-tty", "--detach-keys", "ctrl-x,x", "busybox"]);
        let mut terminal = Terminal::start(&client, 30, 100).unwrap();
        terminal.expect("/ # ").unwrap();
        sized(&mut terminal, "30 100");
        resized(&mut terminal, 41, 101);
        // After a detach, the container keeps running and can be attached to again.
        terminal.send("\u{18}x").unwrap();
        assert_eq!(terminal.finish().unwrap(), 0);
        assert_eq!(inspect(api, "{{.State.Running}}", "cli-tty"), "true");
        let mut client = api.command(&api.client);
        let mut terminal = Terminal::start(client.args(["attach", "cli-tty"]), 30, 100).unwrap();
        terminal.send("echo $((6 * 7)); exit 5\n").unwrap();
        terminal.expect("42\r\n").unwrap();
        assert_eq!(terminal.finish().unwrap(), 5);

        api.docker(&["start", "cli-tty"]).ok();
        let mut client = api.command(&api.client);
        let mut terminal = Terminal::start(client.args(["exec", "-it", "cli-tty", "sh"]), 24, 80).unwrap();
        terminal.expect("/ # ").unwrap();
        sized(&mut terminal, "24 80");
        resized(&mut terminal, 25, 90);
        terminal.send("exit 6\n").unwrap();
        assert_eq!(terminal.finish().unwrap(), 6);
        api.docker(&["rm", "-f", "cli-tty"]).ok();
    });
}

/// Resizes the window until the container sees the new size. The Docker CLI sends the initial size before it starts watching for changes,
/// so a resize in between is lost.
#[track_caller]
fn resized(terminal: &mut Terminal, rows: u16, columns: u16) {
    terminal
        .send(&format!("until [ \"$(stty size)\" = '{rows} {columns}' ]; do sleep 0.1; done; echo now '{rows}'\n"))
        .unwrap();
    wait_until(Duration::from_secs(60), "the other size", || {
        // Change the size first: setting the same size again would have no effect.
        terminal.resize(rows + 1, columns).unwrap();
        terminal.resize(rows, columns).unwrap();
        let screen = terminal.screen();
        screen.contains(&format!("now {rows}")).then_some(()).ok_or(screen)
    });
    terminal.expect(&format!("now {rows}")).unwrap();
    terminal.expect("/ # ").unwrap();
}

/// Polls the terminal size in the container until it matches: the new size arrives there with a delay.
#[track_caller]
fn sized(terminal: &mut Terminal, expected: &str) {
    terminal
        .send(&format!("until [ \"$(stty size)\" = '{expected}' ]; do sleep 0.1; done; echo it is '{expected}'\n"))
        .unwrap();
    terminal.expect(&format!("it is {expected}")).unwrap();
    terminal.expect("/ # ").unwrap();
}

#[test]
fn docker_cli_manages_container_lifecycle_and_sees_its_events() {
    each_client("cli-life", |_, node, api| {
        let docker = |args: &[&str]| api.docker(args);
        let since = node.namespace.tool(&["date", "+%s.%N"]).unwrap();
        let mut client = api.command(&api.client);
        let format = "{{.Action}} {{.Actor.Attributes.name}}";
        client.args(["events", "--since", since.trim(), "--filter", "label=life", "--format", format]);
        let mut events = Followed::start(&mut client).unwrap();

        let script = "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.1; done";
        let args = ["--name", "life", "--label", "life=1", "-m", "64m", "-p", "127.0.0.1:8099:80", "-v", "life:/data"];
        let id = docker(&[&["run", "-d"], &args[..], &["busybox", "sh", "-c", script]].concat()).ok();
        assert_eq!((id.len(), inspect(api, "{{.Id}}", "life")), (64, id.clone()));
        let mut client = api.command(&api.client);
        let mut logs = Followed::start(client.args(["logs", "-f", "--timestamps", "life"])).unwrap();
        assert!(logs.until(" up")[0].starts_with("20"));

        let listed = |filter: &str| docker(&["ps", "-a", "--no-trunc", "-f", "label=life", "-f", filter, "-q"]).ok();
        for filter in ["name=life", "status=running", "ancestor=busybox", "volume=life", "publish=8099", "health=none"]
        {
            assert_eq!(listed(filter), id, "{filter}");
        }
        assert_eq!(listed("status=exited"), "");
        let listed = docker(&["ps", "-s", "--filter", "name=life"]).ok();
        assert!(listed.contains("Up ") && listed.contains("127.0.0.1:8099->80/tcp"), "{listed}");
        assert_eq!(docker(&["port", "life"]).ok(), "80/tcp -> 127.0.0.1:8099");
        assert!(docker(&["top", "life"]).ok().contains("sleep 0.1"));
        assert!(docker(&["top", "life", "-o", "pid,comm"]).ok().starts_with("PID"));
        // The client shows dashes if no statistics arrive within two seconds, and the two samples are a second apart.
        wait_until(Duration::from_secs(60), "statistics in time", || {
            let format = "{{.Name}} {{.MemUsage}} {{.PIDs}}";
            let stats = docker(&["stats", "--no-stream", "--format", format, "life"]).ok();
            (stats.starts_with("life ") && stats.contains("/ 64MiB")).then_some(()).ok_or(stats)
        });

        docker(&["exec", "life", "sh", "-c", "exit 9"]).fails(9);
        // Like dockerd, the API reports the exec failure on the command's stdout.
        let missing = docker(&["exec", "life", "no-such-program"]);
        assert!(missing.code == 127 && missing.stdout.contains("\"no-such-program\": executable file"), "{missing}");
        assert_eq!(docker(&["exec", "-e", "A=b", "-w", "/tmp", "life", "sh", "-c", "echo $A; pwd"]).ok(), "b\n/tmp");
        docker(&["exec", "-d", "life", "touch", "/data/done"]).ok();
        wait_until(Duration::from_secs(60), "what runs in the background", || {
            let found = docker(&["exec", "life", "ls", "/data"]).stdout;
            (found == "done\n").then_some(()).ok_or(found)
        });

        docker(&["update", "-m", "96m", "--memory-swap", "96m", "--restart", "on-failure:3", "life"]).ok();
        let changed = inspect(api, "{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}}", "life");
        assert_eq!(changed, format!("{} on-failure", 96 << 20));
        docker(&["pause", "life"]).ok();
        assert_eq!(inspect(api, "{{.State.Status}}", "life"), "paused");
        docker(&["unpause", "life"]).ok();
        docker(&["rename", "life", "life2"]).ok();
        let waiting = start(api.command(&api.client).args(["wait", "life2"])).unwrap();
        docker(&["stop", "life2"]).ok();
        assert_eq!(waiting.finish(Duration::from_secs(60)).unwrap().ok(), "0");
        assert!(logs.until(" bye").len() == 1);
        assert_eq!(logs.finish().unwrap(), 0);
        assert!(
            docker(&["ps", "-a", "--filter", "label=life", "--format", "{{.Status}}"]).ok().starts_with("Exited (0)")
        );
        // Not `0s`: the Docker CLI would round that to whole seconds.
        let until = node.namespace.tool(&["date", "+%s.%N"]).unwrap();
        let times = ["--since", since.trim(), "--until", until.trim()];
        let renamed = [&times[..], &["--filter", "event=rename", "--filter", "label=life"]].concat();
        assert_eq!(docker(&[&["events", "--format", "{{.Action}}"], &renamed[..]].concat()).ok(), "rename");
        docker(&["start", "life2"]).ok();
        docker(&["restart", "-t", "1", "life2"]).ok();
        wait_until(Duration::from_secs(60), "the program to say that it is up", || {
            let last_line = docker(&["logs", "--tail", "1", "life2"]).ok();
            (last_line == "up").then_some(()).ok_or(last_line)
        });
        docker(&["kill", "-s", "KILL", "life2"]).ok();
        assert_eq!(docker(&["wait", "life2"]).ok(), "137");
        assert_eq!(docker(&["logs", "--tail", "1", "life2"]).ok(), "up");
        docker(&["rm", "nobody"]).fails_saying(1, &["No such container: nobody"]);
        docker(&["container", "prune", "-f", "--filter", "label=life"]).ok();
        assert_eq!(docker(&["ps", "-aq", "--filter", "label=life"]).ok(), "");
        docker(&["volume", "rm", "life"]).ok();

        let received = events.until("destroy life2");
        let received: Vec<&str> = received.iter().filter_map(|line| line.split_whitespace().next()).collect();
        for action in ["create", "start", "pause", "unpause", "rename", "die", "stop", "restart", "kill", "update"] {
            assert!(received.contains(&action), "no {action}: {received:?}");
        }
        events.stop();
    });
}

#[test]
fn docker_cli_copies_files_and_creates_images_from_containers() {
    each_client("cli-files", |lab, _, api| {
        let docker = |args: &[&str]| api.docker(args);
        let directory = lab.directory().join("cli-files");
        fs::create_dir_all(directory.join("tree/below")).unwrap();
        fs::write(directory.join("tree/below/file"), "from here\n").unwrap();
        let host_path = |name: &str| directory.join(name).display().to_string();

        docker(&["create", "--name", "files", "busybox", "cat", "/tree/below/file"]).ok();
        docker(&["cp", &host_path("tree"), "files:/"]).ok();
        assert_eq!(docker(&["start", "-a", "files"]).ok(), "from here");
        docker(&["cp", "files:/tree/below", &host_path("back")]).ok();
        assert_eq!(fs::read_to_string(directory.join("back/file")).unwrap(), "from here\n");
        let packed = finish(api.command("sh").args([
            "-c",
            "\"$0\" cp files:/tree - | tar t",
            &api.client.display().to_string(),
        ]));
        assert_eq!(packed.ok(), "tree/\ntree/below/\ntree/below/file");
        docker(&["cp", "files:/nowhere", &host_path("nowhere")]).fails_saying(1, &["/nowhere"]);
        assert_eq!(docker(&["diff", "files"]).ok(), "A /tree\nA /tree/below\nA /tree/below/file");

        let changes = ["-c", "CMD [\"cat\", \"/tree/below/file\"]", "-m", "with a file", "-a", "somebody"];
        let id = docker(&[&["commit"], &changes[..], &["files", "made:1"]].concat()).ok();
        assert_eq!(inspect(api, "{{.Id}} {{.Author}}", "made:1"), format!("{id} somebody"));
        assert_eq!(docker(&["run", "--rm", "made:1"]).ok(), "from here");
        assert!(docker(&["history", "made:1"]).ok().contains("with a file"));
        docker(&["export", "-o", &host_path("export.tar"), "files"]).ok();
        docker(&["import", "-c", "CMD cat /tree/below/file", &host_path("export.tar"), "made:2"]).ok();
        assert_eq!(docker(&["run", "--rm", "made:2"]).ok(), "from here");

        docker(&["rm", "files"]).ok();
        docker(&["save", "-o", &host_path("saved.tar"), "made:1", "made:2"]).ok();
        docker(&["rmi", "made:1", "made:2"]).ok();
        docker(&["run", "--rm", "--pull", "never", "made:1"]).fails_saying(125, &["made:1"]);
        let loaded = docker(&["load", "-i", &host_path("saved.tar")]).ok();
        assert!(loaded.contains("Loaded image: made:1") && loaded.contains("Loaded image: made:2"), "{loaded}");
        assert_eq!(docker(&["run", "--rm", "made:1"]).ok(), "from here");
        docker(&["rmi", "made:1", "made:2"]).ok();
        fs::remove_dir_all(directory).unwrap();
    });
}

#[test]
fn docker_cli_pulls_tags_pushes_and_removes_images() {
    each_client("cli-images", |lab, _, api| {
        let docker = |args: &[&str]| api.docker(args);
        let reference = format!("{}/cli/box:1", lab.registry.address);
        let pulled = docker(&["pull", "busybox:1.28.3"]).ok();
        assert!(
            pulled.contains("1.28.3: Pulling from library/busybox") && pulled.contains("Digest: sha256:"),
            "{pulled}"
        );
        docker(&["pull", "-a", "busybox"]).ok();
        docker(&["pull", "busybox:nothing"]).fails_saying(1, &["busybox:nothing", "not found"]);
        docker(&["tag", "busybox:1.28.3", &reference]).ok();
        let pushed = docker(&["push", &reference]).ok();
        assert!(pushed.contains("1: digest: sha256:"), "{pushed}");
        let format = "{{.Repository}}:{{.Tag}}";
        assert_eq!(docker(&["images", "--format", format, "--filter", "reference=*/cli/*"]).ok(), reference);
        let removed = docker(&["rmi", &reference]).ok();
        assert!(removed.contains(&format!("Untagged: {reference}")), "{removed}");
        assert_eq!(docker(&["run", "--rm", &reference, "cat", "/etc/busybox-tag"]).ok(), "1.28.3");
        docker(&["rmi", &reference]).ok();
        docker(&["rmi", "nobody:has"]).fails_saying(1, &["No such image: nobody:has"]);

        let context = lab.directory().join("cli-build");
        fs::create_dir_all(&context).unwrap();
        let dockerfile = "FROM busybox\nARG WORD\nCOPY Dockerfile /copied\nRUN echo \"$WORD\" >/word\nCMD cat /word\n";
        fs::write(context.join("Dockerfile"), dockerfile).unwrap();
        let mut build = api.command(&api.client);
        build.env("DOCKER_BUILDKIT", "0").args(["build", "--isolation", "chroot", "--build-arg", "WORD=a word"]);
        let built = finish(build.args(["--label", "cli=1", "-t", "cli-built", "."]).current_dir(&context)).ok();
        assert!(built.contains("Successfully tagged cli-built:latest"), "{built}");
        assert_eq!(docker(&["run", "--rm", "cli-built"]).ok(), "a word");
        assert_eq!(docker(&["images", "-q", "--filter", "label=cli=1"]).ok().lines().count(), 1);
        docker(&["rmi", "cli-built"]).ok();
        fs::remove_dir_all(context).unwrap();
    });
}

#[test]
fn api_build_without_output_is_cancelled_when_client_disconnects() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "cli-left").unwrap();
    let seconds = 20_000_000 + std::process::id();
    let context = lab.directory().join("cli-left");
    fs::create_dir_all(&context).unwrap();
    fs::write(context.join("Dockerfile"), format!("FROM busybox\nRUN exec sleep {seconds}\n")).unwrap();
    let mut build = api.command(&api.client);
    let client = start(build.env("DOCKER_BUILDKIT", "0").args(["build", "-q", "."]).current_dir(&context)).unwrap();
    let argv = [String::from("sleep"), seconds.to_string()];
    let sleeps = || sweep::pids().into_iter().any(|pid| lab::words(pid, "cmdline") == argv);
    wait_until(Duration::from_secs(60), "the build's step", || sleeps().then_some(()).ok_or_else(String::new));
    kill(Pid::from_raw(i32::try_from(client.pid()).unwrap()), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(60), "its end", || (!sleeps()).then_some(()).ok_or_else(String::new));
    client.finish(Duration::from_secs(60)).unwrap();
}

#[test]
fn api_pull_closes_registry_connection_when_client_is_killed() {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), "cli-gone").unwrap();
    let (address, registry) = listen(&lab, 5004);
    let client = start(api.command(&api.client).args(["pull", &format!("{address}/app:1")])).unwrap();
    let (mut connection, _) = first_request(&registry);
    connection.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n").unwrap();
    kill(Pid::from_raw(i32::try_from(client.pid()).unwrap()), Signal::SIGKILL).unwrap();
    // Keep sending data, because a stalled response would time out anyway.
    wait_until(Duration::from_secs(60), "nobody to take more", || match connection.write_all(b" ") {
        Ok(()) => Err("it is taken".to_owned()),
        Err(_) => Ok(()),
    });
    client.finish(Duration::from_secs(60)).unwrap();
}

#[test]
fn docker_cli_runs_network_volume_and_system_commands() {
    each_client("cli-other", |_, _, api| {
        let docker = |args: &[&str]| api.docker(args);
        docker(&["network", "create", "--subnet", "10.66.0.0/24", "--label", "other", "other"]).ok();
        docker(&["volume", "create", "--label", "other", "other"]).ok();
        docker(&["run", "-d", "--name", "other-a", "--network", "other", "-v", "other:/v", "busybox", "sleep", "1000"])
            .ok();
        docker(&["run", "-d", "--name", "other-b", "busybox", "sleep", "1000"]).ok();
        docker(&["network", "connect", "--alias", "second", "other", "other-b"]).ok();
        docker(&["exec", "other-a", "ping", "-c", "1", "second"]).ok();
        let subnets = "{{range .IPAM.Config}}{{.Subnet}}{{end}} {{len .Containers}}";
        assert_eq!(docker(&["network", "inspect", "-f", subnets, "other"]).ok(), "10.66.0.0/24 2");
        docker(&["network", "rm", "other"]).fails_saying(1, &["has active endpoints"]);
        docker(&["volume", "rm", "other"]).fails_saying(1, &["volume is in use"]);
        docker(&["network", "disconnect", "other", "other-b"]).ok();
        docker(&["rm", "-f", "other-a", "other-b"]).ok();
        assert_eq!(docker(&["network", "ls", "--filter", "label=other", "--format", "{{.Name}}"]).ok(), "other");
        assert_eq!(docker(&["volume", "ls", "--filter", "label=other", "--format", "{{.Name}}"]).ok(), "other");
        assert!(docker(&["volume", "inspect", "other"]).ok().contains("\"Mountpoint\": \""));
        docker(&["system", "prune", "-f", "--volumes", "--filter", "label=other"]).ok();
        assert_eq!(docker(&["network", "ls", "-q", "--filter", "label=other"]).ok(), "");
        docker(&["volume", "rm", "-f", "other"]).ok();

        let usage = docker(&["system", "df"]).ok();
        for kind in ["Images", "Containers", "Local Volumes", "Build Cache"] {
            assert!(usage.contains(kind), "{usage}");
        }
        assert!(docker(&["system", "df", "-v"]).ok().contains("busybox"));
        let info = docker(&["info", "--format", "{{.Name}} {{.OSType}} {{.Swarm.LocalNodeState}}"]).ok();
        assert_eq!(info, "node1 linux inactive");
        assert!(docker(&["info"]).ok().contains("Server Version: "));
        let version = docker(&["version", "--format", "{{.Client.APIVersion}} {{.Server.MinAPIVersion}}"]).ok();
        assert!(version.ends_with(" 1.24"), "{version}");
        assert!(docker(&["version"]).ok().contains("Server"));
        docker(&["inspect", "nobody"]).fails_saying(1, &["no such object: nobody"]);
        docker(&["plugin", "ls"]).ok();
        docker(&["node", "ls"]).fails_saying(1, &["not a swarm manager"]);
    });
}
