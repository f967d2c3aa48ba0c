//! Tests of containers on one node, through the CLI.

mod concurrency;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::images::tutorial;
use skep_tests::lab::words;
use skep_tests::namespace::identity;
use skep_tests::pty::Terminal;
use skep_tests::{Lab, Node, leaks, program, skep, swarm, sweep, wait_until};

/// The number of bytes in all files that docker masks; which of them a kernel has differs.
const MASKED: &str = "for file in acpi kcore keys latency_stats timer_list sched_debug scsi; do \
    [ -d /proc/$file ] && ls /proc/$file; [ -f /proc/$file ] && cat /proc/$file; done | wc -c";

/// `run --rm busybox` with `options` and the shell command `script`.
#[track_caller]
fn sh(node: &Node, options: &[&str], script: &str) -> skep_tests::Finished {
    let mut all = vec!["run", "--rm"];
    all.extend_from_slice(options);
    all.extend_from_slice(&["busybox", "sh", "-c", script]);
    node.skep(&all)
}

fn inspect(node: &Node, name: &str, format: &str) -> String {
    node.skep(&["inspect", "--format", format, name]).ok()
}

#[track_caller]
fn nothing_left(node: &Node) {
    wait_until(Duration::from_secs(30), "everything to be gone", || {
        let leftovers = node.leftovers();
        leftovers.is_empty().then_some(()).ok_or(format!("{leftovers:#?}"))
    });
}

#[test]
fn stop_waits_for_the_teardown_of_a_container_that_has_just_exited() {
    let lab = Lab::new(1).unwrap();
    let (node, limit) = (lab.node(1), Duration::from_secs(60));
    node.skep(&["run", "-d", "--name", "app", "busybox", "sleep", "1000"]).ok();
    let network_lock = fs::File::open(node.run_root.join("net/.lock")).unwrap();
    network_lock.lock().unwrap();
    let killing = node.spawn(&["kill", "app"]).unwrap();
    wait_until(limit, "the exit", || {
        let status = inspect(node, "app", "{{.State.Status}}");
        (status == "exited").then_some(()).ok_or(status)
    });
    let mut stopping = node.spawn(&["stop", "app"]).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    assert!(stopping.is_running());
    network_lock.unlock().unwrap();
    for command in [killing, stopping] {
        command.finish(limit).unwrap().ok();
    }
}

/// Each container exits with 0 only if the other has also received SIGTERM.
#[test]
fn stop_and_rm_handle_multiple_containers_in_parallel() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["volume", "create", "meeting"]).ok();
    for (this, other) in [("left", "right"), ("right", "left")] {
        let rendezvous = format!("touch /m/{this}; until [ -e /m/{other} ]; do sleep 0.1; done; exit 0");
        let script = format!("trap '{rendezvous}' TERM; touch /m/{this}-up; while :; do sleep 0.1; done");
        node.skep(&["run", "-d", "--name", this, "-v", "meeting:/m", "busybox", "sh", "-c", &script]).ok();
        let up = format!("until [ -e /m/{this}-up ]; do sleep 0.1; done");
        sh(node, &["-v", "meeting:/m"], &up).ok();
    }
    let stopped = node.skep(&["stop", "-t", "60", "left", "nobody", "right"]);
    assert_eq!(stopped.stdout.trim(), "left\nright");
    stopped.fails_saying(1, &["nobody"]);
    for name in ["left", "right"] {
        assert_eq!(inspect(node, name, "{{.State.ExitCode}}"), "0");
    }
    assert_eq!(node.skep(&["rm", "-v", "right", "left"]).ok(), "right\nleft");
    node.skep(&["volume", "rm", "meeting"]).ok();
}

#[test]
fn container_exit_codes_match_docker() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let run = |args: &[&str]| {
        let mut all = vec!["run", "--rm", "busybox"];
        all.extend_from_slice(args);
        node.skep(&all)
    };
    assert_eq!(run(&["echo", "hello"]).ok(), "hello");
    run(&["false"]).fails(1);
    run(&["sh", "-c", "exit 42"]).fails(42);
    run(&["sh", "-c", "echo out; echo err >&2; exit 3"]).fails_saying(3, &["err"]);
    run(&["no-such-program"]).fails_saying(127, &["no-such-program", "not found"]);
    run(&["/etc/passwd"]).fails_saying(126, &["/etc/passwd", "permission denied"]);
    run(&["/etc"]).fails(126);
    node.skep(&["run", "-d", "--name", "codes", "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "codes", "sh", "-c", "exit 9"]).fails(9);
    let mut heedless = Command::new("/usr/bin/perl");
    heedless.args(["-e", "$SIG{CHLD} = 'IGNORE'; exec @ARGV"]);
    program::run(&mut node.command_by(heedless, &["exec", "codes", "sh", "-c", "exit 9"])).unwrap().fails(9);
    node.skep(&["exec", "codes", "no-such-program"]).fails(127);
    node.skep(&["exec", "codes", "/etc/passwd"]).fails(126);
    node.skep(&["kill", "codes"]).ok();
    assert_eq!(node.skep(&["wait", "codes"]).ok(), "137");
    node.skep(&["exec", "codes", "true"]).fails_saying(1, &["container", "not running"]);
    node.skep(&["rm", "codes"]).ok();
    let mut input = program::start(
        node.command(&["run", "--rm", "-i", "busybox", "cat"]).stdin(fs::File::open("/etc/debian_version").unwrap()),
    )
    .unwrap();
    input.is_running();
    let output = input.finish(Duration::from_secs(60)).unwrap().ok();
    assert_eq!(output, fs::read_to_string("/etc/debian_version").unwrap().trim_end());
}

#[test]
fn container_lifecycle_commands_update_status() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.1; done";
    let id = node.skep(&["create", "--name", "life", "busybox", "sh", "-c", script]).ok();
    assert!(id.len() == 64 && id.chars().all(|c| c.is_ascii_hexdigit()), "{id}");
    assert_eq!(inspect(node, "life", "{{.State.Status}} {{.State.Running}}"), "created false");
    assert_eq!(node.skep(&["ps", "-q"]).ok(), "");
    assert_eq!(node.skep(&["start", "life"]).ok(), "life");
    let up = |times: usize| {
        wait_until(Duration::from_secs(30), "the first line", || {
            let logs = node.skep(&["logs", "life"]).ok();
            (logs.matches("up").count() == times).then_some(()).ok_or(logs)
        });
    };
    up(1);
    let listed = node.skep(&["ps"]).ok();
    let mut lines = listed.lines();
    let header: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
    assert_eq!(header.join(" "), "CONTAINER ID IMAGE COMMAND CREATED STATUS PORTS NAMES");
    let line = lines.next().unwrap();
    assert!(line.starts_with(&id[..12]) && line.contains("Up ") && line.ends_with("life"), "{line}");
    assert_eq!(node.skep(&["stop", "life"]).ok(), "life");
    assert_eq!(inspect(node, "life", "{{.State.Status}} {{.State.ExitCode}}"), "exited 0");
    assert!(node.skep(&["logs", "life"]).ok().ends_with("bye"));
    assert!(node.skep(&["ps", "-a", "--format", "{{.Status}}"]).ok().starts_with("Exited (0) "));
    node.skep(&["restart", "life"]).ok();
    assert_eq!(inspect(node, &id[..6], "{{.State.Status}}"), "running");
    // A container's PID 1 ignores a signal until it has installed a handler.
    up(2);
    node.skep(&["kill", "-s", "TERM", "life"]).ok();
    assert_eq!(node.skep(&["wait", "life"]).ok(), "0");
    node.skep(&["start", "life"]).ok();
    assert_eq!(node.skep(&["rm", "-f", "life"]).ok(), "life");
    assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
    nothing_left(node);
}

#[test]
fn run_options_take_effect_inside_container() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    assert_eq!(sh(node, &["-e", "A=1 2", "-e", "B=x"], "echo $A$B").ok(), "1 2x");
    assert_eq!(sh(node, &["-w", "/new/place"], "pwd").ok(), "/new/place");
    assert_eq!(
        sh(node, &["-u", "someone"], "id -u; id -g; id -G; echo $HOME").ok(),
        "1000\n1000\n1000 10\n/home/someone"
    );
    assert_eq!(sh(node, &["-u", "1234:5678"], "id -u; id -g").ok(), "1234\n5678");
    assert_eq!(sh(node, &["--hostname", "beehive"], "hostname; cat /etc/hostname").ok(), "beehive\nbeehive");
    assert_eq!(node.skep(&["run", "--rm", "--entrypoint", "echo", "busybox", "a", "b"]).ok(), "a b");
    assert_eq!(sh(node, &["--read-only"], "touch /x 2>/dev/null || echo no").ok(), "no");
    assert_eq!(
        sh(node, &["--read-only", "--tmpfs", "/t:size=1m"], "touch /t/x && df -k /t | tail -1 | awk '{print $2}'").ok(),
        "1024"
    );
    assert_eq!(sh(node, &[], "touch /x && echo yes").ok(), "yes");
    sh(node, &["--pids-limit", "4"], "for i in 1 2 3 4 5 6; do sleep 1 & done").fails_saying(2, &["can't fork"]);
    let limit = "cat /sys/fs/cgroup/memory.max 2>/dev/null || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
    assert_eq!(sh(node, &["-m", "64m"], limit).ok(), (64 << 20).to_string());
    let quota = "cat /sys/fs/cgroup/cpu.max 2>/dev/null || cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us";
    assert!(sh(node, &["--cpus", "0.5"], quota).ok().starts_with("50000"));
    let host = lab.directory().join("shared");
    fs::create_dir_all(&host).unwrap();
    fs::write(host.join("file"), "from the host\n").unwrap();
    let host = host.to_str().unwrap();
    assert_eq!(
        sh(node, &["-v", &format!("{host}:/data:ro")], "cat /data/file; touch /data/x 2>/dev/null || echo ro").ok(),
        "from the host\nro"
    );
    let mount = format!("type=bind,source={host},target=/data");
    sh(node, &["--mount", &mount], "echo inside > /data/new").ok();
    assert_eq!(fs::read_to_string(format!("{host}/new")).unwrap(), "inside\n");
    sh(node, &["-v", "named:/data"], "echo kept > /data/file").ok();
    assert_eq!(sh(node, &["-v", "named:/data"], "cat /data/file").ok(), "kept");
    assert_eq!(
        sh(node, &["--mount", "type=tmpfs,target=/t,tmpfs-size=2m"], "grep -c ' /t tmpfs' /proc/mounts").ok(),
        "1"
    );
    node.skep(&["run", "-d", "--name", "labels", "--label", "a=b", "--label", "c", "busybox", "sleep", "1000"]).ok();
    assert_eq!(inspect(node, "labels", "{{json .Config.Labels}}"), r#"{"a":"b","c":""}"#);
    assert_eq!(node.skep(&["ps", "--filter", "label=a=b", "--format", "{{.Names}}"]).ok(), "labels");
    node.skep(&["rm", "-f", "labels"]).ok();
}

#[test]
fn cgroup_mount_is_read_only_unless_writable_cgroups_is_set() {
    let lab = Lab::new(1).unwrap();
    let mounted = |options: &[&str]| sh(lab.node(1), options, "grep ' /sys/fs/cgroup ' /proc/mounts").ok();
    assert!(mounted(&[]).contains(" ro,"), "{}", mounted(&[]));
    let writable = mounted(&["--security-opt", "writable-cgroups=true"]);
    assert!(writable.contains(" rw,"), "{writable}");
}

/// Container monitoring agents and images with systemd are run this way.
#[test]
fn bind_mounted_host_cgroups_stay_visible_after_restart() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // With cgroup v1, the hierarchies are in subdirectories.
    let script = "for at in /host/fs/cgroup /groups; do ls $at/cgroup.procs $at/*/cgroup.procs 2>/dev/null | grep -q . \
                && echo seen; done; grep -q $(hostname) /proc/self/cgroup && echo own; false";
    let mounts = ["-v", "/sys:/host:ro", "-v", "/sys/fs/cgroup:/groups:ro", "--cgroupns", "host"];
    let args = ["run", "-d", "--name", "watcher", "--restart", "on-failure:1"];
    node.skep(&[&args[..], &mounts, &["busybox", "sh", "-c", script]].concat()).ok();
    wait_until(Duration::from_secs(60), "both lives to have looked", || {
        let logs = node.skep(&["logs", "watcher"]).ok();
        (logs == "seen\nseen\nown\nseen\nseen\nown").then_some(()).ok_or(logs)
    });
    node.skep(&["rm", "-f", "watcher"]).ok();
}

#[test]
fn docker_client_config_sets_proxies_and_ps_format() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let directory = lab.directory().join("docker-settings");
    fs::create_dir(&directory).unwrap();
    let settings = r#"{"psFormat": "{{.Names}}", "proxies": {"default": {"httpProxy": "http://proxy:1"}}}"#;
    fs::write(directory.join("config.json"), settings).unwrap();
    let stdout_of = |args: &[&str]| {
        let output = node.command(args).env("DOCKER_CONFIG", &directory).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let environment = stdout_of(&["run", "--rm", "busybox", "env"]);
    assert!(environment.contains("http_proxy=http://proxy:1\n"), "{environment}");
    assert_eq!(stdout_of(&["ps", "-a", "--filter", "name=^nobody$"]), "", "the table has a header");
}

#[test]
fn commands_are_rejected_when_docker_env_targets_another_daemon() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["create", "--name", "meant-elsewhere", "busybox"]).ok();
    let remove = |name: &str, value: &str| {
        let output = node.command(&["rm", "-f", "meant-elsewhere"]).env(name, value).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for (name, value) in [("DOCKER_HOST", "ssh://prod"), ("DOCKER_CONTEXT", "prod")] {
        let (code, errors) = remove(name, value);
        assert!(code == Some(1) && errors.starts_with(&format!("Error: {name} is {value}, ")), "{errors}");
    }
    // This is the value for Docker clients that talk to this node.
    let node_socket = format!("unix://{}", node.run_root.join("docker.sock").display());
    assert_eq!(remove("DOCKER_HOST", &node_socket), (Some(0), String::new()));
    let other = format!("unix://{}", node.run_root.join("unusual.sock").display());
    assert_eq!(remove("DOCKER_HOST", &other).0, Some(1));
    let _api = skep_tests::api::Api::serve(node, "unusual").unwrap();
    assert_eq!(remove("DOCKER_HOST", &other).0, Some(0));
}

#[test]
fn blkio_and_cpuset_limits_are_applied_to_container_cgroup() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // Columns of proc(5): major, minor, blocks, name.
    let disks = fs::read_to_string("/proc/partitions").unwrap();
    let disk: Vec<&str> = disks.lines().nth(2).unwrap().split_whitespace().collect();
    let (number, path) = (format!("{}:{}", disk[0], disk[1]), format!("/dev/{}", disk[3]));
    let [read, written, reads, writes] = ["1mb", "2mb", "60", "70"].map(|limit| format!("{path}:{limit}"));
    let mut run = vec!["run", "-d", "--name", "slow", "--device-read-bps", &read, "--device-write-bps", &written];
    run.extend(["--device-read-iops", &reads, "--device-write-iops", &writes, "--blkio-weight", "300"]);
    run.extend(["--memory-swappiness", "10", "--oom-kill-disable", "--cpuset-mems", "0", "busybox", "sleep", "1000"]);
    let started = node.skep(&run);
    let has_weights = !started.stderr.contains("does not support block I/O weights");
    started.ok();
    let inside =
        |script: &str| node.skep(&["exec", "slow", "sh", "-c", &format!("cd /sys/fs/cgroup; {script}")]).stdout;
    let actual = inside(
        "if [ -e io.max ]; then cat io.max cpuset.mems; else cd blkio; cat blkio.throttle.read_bps_device \
         blkio.throttle.write_bps_device blkio.throttle.read_iops_device blkio.throttle.write_iops_device \
         ../cpuset/cpuset.mems ../memory/memory.swappiness; grep oom_kill_disable ../memory/memory.oom_control; fi",
    );
    let legacy = format!("{number} 1048576\n{number} 2097152\n{number} 60\n{number} 70\n0\n10\noom_kill_disable 1\n");
    assert!(
        actual == legacy || actual == format!("{number} rbps=1048576 wbps=2097152 riops=60 wiops=70\n0\n"),
        "{actual}"
    );
    // cgroup v2 weights range from 1 to 10000.
    let weights = inside("cat blkio/blkio.weight blkio/blkio.bfq.weight io.weight 2>/dev/null");
    assert_eq!(weights.lines().any(|line| ["300", "default 2930"].contains(&line)), has_weights, "{weights}");
    let format = "{{json .HostConfig.BlkioDeviceReadBps}} {{json .HostConfig.BlkioDeviceWriteIOps}} {{.HostConfig.MemorySwappiness}}";
    let expected = format!("[{{\"Path\":\"{path}\",\"Rate\":1048576}}] [{{\"Path\":\"{path}\",\"Rate\":70}}] 10");
    assert_eq!(inspect(node, "slow", format), expected);
    node.skep(&["rm", "-f", "slow"]).ok();
    sh(node, &["--device-read-bps", "/dev/null:1mb"], "true").fails_saying(125, &["/dev/null is not a block device"]);
}

fn status(text: &str) -> BTreeMap<String, String> {
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect()
}

#[test]
fn run_and_exec_get_docker_default_confinement() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let status_with = |options: &[&str]| status(&sh(node, options, "cat /proc/self/status").ok());
    let fields = status_with(&[]);
    assert_eq!(fields["CapEff"], "00000000a80425fb");
    assert_eq!(fields["CapBnd"], "00000000a80425fb");
    assert_eq!(fields["CapInh"], "0000000000000000");
    assert_eq!(fields["Seccomp"], "2");
    assert_eq!(fields["NoNewPrivs"], "0");
    assert_eq!(status_with(&["-u", "1000"])["CapEff"], "0000000000000000");
    assert_eq!(status_with(&["--cap-drop", "ALL"])["CapBnd"], "0000000000000000");
    assert_eq!(status_with(&["--cap-drop", "ALL", "--cap-add", "CHOWN"])["CapEff"], "0000000000000001");
    assert_eq!(status_with(&["--security-opt", "no-new-privileges"])["NoNewPrivs"], "1");
    assert_eq!(status_with(&["--security-opt", "seccomp=unconfined"])["Seccomp"], "0");
    assert_eq!(status_with(&["--privileged"])["Seccomp"], "0");

    let refused = |script: &str| sh(node, &[], &format!("{script} 2>/dev/null || echo refused")).ok();
    assert_eq!(refused("mount -t tmpfs none /mnt"), "refused");
    assert_eq!(refused("echo 1 > /proc/sys/kernel/sysrq"), "refused");
    assert_eq!(refused("unshare -m true"), "refused");
    assert_eq!(refused("mknod /dev/x b 8 0 && head -c1 /dev/x"), "refused");
    assert_eq!(refused("hostname another"), "refused");
    assert_eq!(sh(node, &[], MASKED).ok(), "0", "what docker masks can be read");
    assert_eq!(sh(node, &[], "ls /proc/self/fd | wc -l").ok(), "4", "a descriptor leaked into the container");

    for options in [
        &["-u", "1000"][..],
        &["--cap-drop", "NET_RAW"],
        &["--security-opt", "no-new-privileges"],
        &["--memory", "64m"],
    ] {
        let mut all = vec!["run", "-d", "--name", "confined"];
        all.extend_from_slice(options);
        all.extend_from_slice(&["busybox", "sleep", "1000"]);
        node.skep(&all).ok();
        let exec = |script: &str| node.skep(&["exec", "confined", "sh", "-c", script]).ok();
        let first = status(&exec("cat /proc/1/status"));
        let joined = status(&exec("cat /proc/self/status"));
        for field in [
            "Uid",
            "Gid",
            "Groups",
            "CapInh",
            "CapPrm",
            "CapEff",
            "CapBnd",
            "CapAmb",
            "NoNewPrivs",
            "Seccomp",
            "Seccomp_filters",
        ] {
            assert_eq!(first[field], joined[field], "{field} with {options:?}");
        }
        assert_eq!(exec("cat /proc/1/cgroup"), exec("cat /proc/self/cgroup"), "with {options:?}");
        let pid = inspect(node, "confined", "{{.State.Pid}}");
        let sleeper = node.spawn(&["exec", "confined", "sleep", "77"]).unwrap();
        let joined = wait_until(Duration::from_secs(30), "the exec'd process", || {
            let is_it = |pid: &i32| words(*pid, "cmdline") == ["sleep", "77"];
            sweep::pids().into_iter().find(is_it).ok_or("not there".to_owned())
        });
        for namespace in ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"] {
            let at = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/{namespace}")).unwrap();
            assert_eq!(at(&pid), at(&joined.to_string()), "{namespace} with {options:?}");
        }
        node.skep(&["rm", "-f", "confined"]).ok();
        sleeper.finish(Duration::from_secs(30)).unwrap().fails(137);
    }
}

#[test]
fn tty_flag_gives_container_a_working_pseudo_terminal() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let command = node.command(&["run", "--rm", "-it", "--name", "shell", "busybox"]);
    let mut terminal = Terminal::start(&command, 33, 101).unwrap();
    terminal.expect("/ # ").unwrap();
    terminal.send("tty; stty size\n").unwrap();
    terminal.expect("/dev/pts/0").unwrap();
    terminal.expect("33 101").unwrap();
    terminal.resize(44, 120).unwrap();
    wait_until(Duration::from_secs(30), "the new size", || {
        terminal.send("stty size\n").map_err(|error| error.to_string())?;
        terminal.expect("/ # ").map_err(|error| error.to_string())?;
        let screen = terminal.screen();
        screen.contains("44 120").then_some(()).ok_or(screen)
    });
    terminal.send("sleep 1000\n").unwrap();
    wait_until(Duration::from_secs(30), "the sleep to run", || {
        let listed = node.skep(&["exec", "shell", "ps"]).ok();
        listed.contains("sleep 1000").then_some(()).ok_or(listed)
    });
    terminal.send("\u{3}").unwrap();
    terminal.send("echo $?; exit 5\n").unwrap();
    terminal.expect("130").unwrap();
    assert_eq!(terminal.finish().unwrap(), 5);

    node.skep(&["run", "-d", "--name", "host", "busybox", "sleep", "1000"]).ok();
    let command = node.command(&["exec", "-it", "host", "sh"]);
    let mut terminal = Terminal::start(&command, 20, 80).unwrap();
    terminal.send("stty size; exit 6\n").unwrap();
    terminal.expect("20 80").unwrap();
    assert_eq!(terminal.finish().unwrap(), 6);
    node.skep(&["exec", "-t", "host", "true"]).ok();
    node.skep(&["run", "--rm", "-it", "busybox", "true"]).fails_saying(1, &["not a tty"]);
    node.skep(&["rm", "-f", "host"]).ok();
}

#[test]
fn init_flag_runs_command_in_foreground_under_docker_init() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let command = node.command(&["run", "--rm", "-it", "--init", "--name", "minded", "busybox"]);
    let mut terminal = Terminal::start(&command, 33, 101).unwrap();
    terminal.expect("/ # ").unwrap();
    let inspected = inspect(node, "minded", "{{.Path}} {{.HostConfig.Init}}");
    assert_eq!(inspected, "sh true");
    let listed = || node.skep(&["top", "minded"]).ok();
    assert!(listed().contains("/sbin/docker-init -- sh"), "{}", listed());
    terminal.send("sleep 1000\n").unwrap();
    wait_until(Duration::from_secs(30), "the sleep to run", || {
        listed().contains("sleep 1000").then_some(()).ok_or_else(listed)
    });
    let columns = node.skep(&["top", "minded", "-o", "stat,args"]).ok();
    assert!(columns.starts_with("STAT ") && columns.contains(" sleep 1000"), "{columns}");
    // The shell is in the foreground, and so is what it starts.
    terminal.send("\u{3}").unwrap();
    terminal.send("echo $?; exit 5\n").unwrap();
    terminal.expect("130").unwrap();
    assert_eq!(terminal.finish().unwrap(), 5);
    sh(node, &["--init"], "kill -9 $$").fails(137);
    node.skep(&["run", "--rm", "--init", "busybox", "no-such-program"])
        .fails_saying(127, &["no-such-program", "not found"]);
}

#[test]
fn restart_policies_and_health_checks_update_container_state() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&[
        "run",
        "-d",
        "--name",
        "flaky",
        "--restart",
        "on-failure:2",
        "busybox",
        "sh",
        "-c",
        "echo try; exit 3",
    ])
    .ok();
    wait_until(Duration::from_secs(20), "two restarts", || {
        let state = inspect(node, "flaky", "{{.State.Status}} {{.RestartCount}} {{.State.ExitCode}}");
        (state == "exited 2 3").then_some(()).ok_or(state)
    });
    assert_eq!(node.skep(&["logs", "flaky"]).ok(), "try\ntry\ntry");
    node.skep(&["rm", "flaky"]).ok();

    node.skep(&["run", "-d", "--name", "always", "--restart", "always", "busybox", "sleep", "1000"]).ok();
    let pid = inspect(node, "always", "{{.State.Pid}}");
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(20), "a new process", || {
        let state = inspect(node, "always", "{{.State.Status}} {{.State.Pid}}");
        (state.starts_with("running") && state != format!("running {pid}")).then_some(()).ok_or(state)
    });
    node.skep(&["stop", "-t", "0", "always"]).ok();
    assert_eq!(inspect(node, "always", "{{.State.Status}}"), "exited", "stop is stronger than the policy");
    node.skep(&["rm", "always"]).ok();

    let health = ["--health-cmd", "test -e /well", "--health-interval", "200ms", "--health-retries", "2"];
    let mut all = vec!["run", "-d", "--name", "patient"];
    all.extend_from_slice(&health);
    all.extend_from_slice(&["busybox", "sleep", "1000"]);
    node.skep(&all).ok();
    let becomes = |expected: &str| {
        wait_until(Duration::from_secs(20), expected, || {
            let health = inspect(node, "patient", "{{.State.Health.Status}}");
            (health == expected).then_some(()).ok_or(health)
        });
    };
    becomes("unhealthy");
    node.skep(&["exec", "patient", "touch", "/well"]).ok();
    becomes("healthy");
    assert!(node.skep(&["ps", "--filter", "name=patient", "--format", "{{.Status}}"]).ok().contains("(healthy)"));
    node.skep(&["rm", "-f", "patient"]).ok();
}

#[test]
fn container_logs_support_follow_tail_and_timestamps() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "for i in 1 2 3 4 5; do echo line $i; done; sleep 0.2; echo err >&2; sleep 0.2; printf partial";
    let label_flags = ["--label", "tier=web", "--log-opt", "labels=tier,none"];
    node.skep(&[&["run", "--name", "logs"], &label_flags[..], &["busybox", "sh", "-c", script]].concat()).ok();
    let logs = node.skep(&["logs", "logs"]);
    assert_eq!(logs.stdout, "line 1\nline 2\nline 3\nline 4\nline 5\npartial");
    assert_eq!(logs.stderr, "err\n");
    let last = node.skep(&["logs", "--tail", "3", "logs"]);
    assert_eq!(format!("{}{}", last.stderr, last.stdout), "err\nline 5\npartial");
    let stamped = node.skep(&["logs", "-t", "--tail", "1", "logs"]).ok();
    assert!(stamped.ends_with("Z partial") && stamped.contains('T'), "{stamped}");
    assert_eq!(node.skep(&["logs", "--details", "--tail", "1", "logs"]).ok(), "tier=web partial");
    node.skep(&["rm", "logs"]).ok();
    let script = "echo one; sleep 0.5; echo two";
    node.skep(&["run", "-d", "--name", "followed", "busybox", "sh", "-c", script]).ok();
    assert_eq!(node.skep(&["logs", "-f", "followed"]).ok(), "one\ntwo");
    node.skep(&["rm", "followed"]).ok();
}

#[test]
fn bridge_networks_provide_published_ports_egress_and_dns() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--name", "web", "-p", "8080:80", "nginx:alpine"]).ok();
    let welcome = tutorial::welcome("alpine");
    let page = || {
        let page = swarm::fetch(node, node, 8080, "/")?;
        page.contains(&welcome).then_some(()).ok_or(page)
    };
    wait_until(Duration::from_secs(30), "the published port", page);
    // Also from another host: the switch has its own address.
    let published = node.at(8080);
    let response = lab.switch.inside(move || skep_tests::http::get(published, "/client")).unwrap();
    assert_eq!(response.text().trim(), lab.gateway().to_string(), "the client's address is hidden");
    assert_eq!(
        node.skep(&["ps", "--format", "{{.Ports}}"]).ok(),
        "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp".replace(", [::]:8080->80/tcp", "")
    );
    let address = inspect(node, "web", "{{.NetworkSettings.IPAddress}}");
    let get = format!("wget -q -O - http://{address}/");
    assert!(sh(node, &[], &get).ok().contains(&welcome), "container to container");
    // Outbound traffic uses the node's address.
    let registry = format!("wget -q -O - http://{}/v2/", lab.registry.address);
    assert_eq!(sh(node, &[], &registry).ok(), "{}");
    assert_eq!(sh(node, &["--network", "none"], "ip -o link | wc -l").ok(), "1");
    assert!(sh(node, &["--network", "host"], "ip -o address").ok().contains(&node.address.to_string()));
    assert_eq!(sh(node, &["--network", "container:web"], "ip -o -4 address show eth0 | grep -c inet").ok(), "1");
    assert!(sh(node, &["--network", "container:web"], "wget -q -O - http://127.0.0.1/").ok().contains(&welcome));

    node.skep(&["network", "create", "--subnet", "172.30.0.0/24", "mine"]).ok();
    node.skep(&["run", "-d", "--name", "named", "--network", "mine", "nginx"]).ok();
    assert!(inspect(node, "named", "{{.NetworkSettings.Networks.mine.IPAddress}}").starts_with("172.30.0."));
    let welcome = tutorial::welcome("latest");
    wait_until(Duration::from_secs(30), "an answer by name", || {
        let by_name = sh(node, &["--network", "mine"], "wget -q -O - http://named/");
        by_name.stdout.contains(&welcome).then_some(()).ok_or_else(|| by_name.to_string())
    });
    let outside_lookup = sh(node, &[], "timeout 3 nslookup named > /dev/null 2>&1 || echo unknown").ok();
    assert_eq!(outside_lookup, "unknown", "names are of a network");
    let listed = node.skep(&["network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]).ok();
    for network in ["bridge bridge local", "host host local", "none null local", "mine bridge local"] {
        assert!(listed.contains(network), "{listed}");
    }
    node.skep(&["rm", "-f", "web", "named"]).ok();
    node.skep(&["network", "rm", "mine"]).ok();
    assert!(swarm::fetch(node, node, 8080, "/").is_err(), "the port outlives its container");
    nothing_left(node);
}

#[test]
fn lingering_tcp_connection_does_not_leak_container_veth() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // This server never reads, so data stays in the sender's buffer.
    let server = node.namespace.inside(|| Ok(std::net::TcpListener::bind("0.0.0.0:7000")?)).unwrap();
    sh(node, &[], &format!("timeout 1 nc {} 7000 < /dev/zero; true", node.address)).ok();
    nothing_left(node);
    // This server responds and keeps the connection open, so its kernel delays the ACK of the client's FIN.
    let responder = node.namespace.inside(|| Ok(std::net::TcpListener::bind("0.0.0.0:7001")?)).unwrap();
    let responder = std::thread::spawn(move || {
        let (mut client, _) = responder.accept().unwrap();
        assert_ne!(client.read(&mut [0; 1024]).unwrap(), 0);
        client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
        client
    });
    assert_eq!(sh(node, &[], &format!("wget -q -O - http://{}:7001/", node.address)).ok(), "ok");
    let _client = responder.join().unwrap();
    nothing_left(node);
    server.set_nonblocking(true).unwrap();
    assert!(server.accept().is_ok(), "nobody had come");
}

/// The processes of this node whose command line contains `needle`.
fn processes(node: &Node, needle: &str) -> Vec<i32> {
    sweep::pids()
        .into_iter()
        .filter(|pid| leaks::belongs(*pid, &node.run_root))
        .filter(|pid| words(*pid, "cmdline").iter().any(|part| part.contains(needle)))
        .collect()
}

#[test]
fn container_state_is_repaired_after_shim_or_cli_is_killed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "busybox"]).ok();
    // Kill the shim: every command must then report its container as not running.
    let id = node.skep(&["run", "-d", "--name", "orphan", "busybox", "sleep", "1000"]).ok();
    let init: i32 = inspect(node, "orphan", "{{.State.Pid}}").parse().unwrap();
    let shims: Vec<i32> = processes(node, &id).into_iter().filter(|pid| *pid != init).collect();
    assert!(!shims.is_empty(), "no shim names its container in its command line");
    for pid in shims {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    wait_until(Duration::from_secs(30), "the container to be seen as ended", || {
        let state = inspect(node, "orphan", "{{.State.Status}}");
        (state == "exited").then_some(()).ok_or(state)
    });
    wait_until(Duration::from_secs(30), "the container's process to be gone", || {
        let state = fs::read_to_string(format!("/proc/{init}/stat")).unwrap_or_default();
        (state.is_empty() || state.contains(") Z ")).then_some(()).ok_or(state)
    });
    node.skep(&["start", "orphan"]).ok();
    assert_eq!(node.skep(&["exec", "orphan", "echo", "back"]).ok(), "back");
    node.skep(&["rm", "-f", "orphan"]).ok();
    nothing_left(node);

    // Kill the CLI at various points of `run`: later commands work, and any leftovers can be removed.
    for delay in [2, 5, 10, 20, 40, 80] {
        let name = format!("cut{delay}");
        let run = node.spawn(&["run", "-d", "--name", &name, "busybox", "sleep", "1000"]).unwrap();
        std::thread::sleep(Duration::from_millis(delay));
        kill(Pid::from_raw(i32::try_from(run.pid()).unwrap()), Signal::SIGKILL).unwrap();
        run.finish(Duration::from_secs(30)).unwrap();
        let removed = node.skep(&["rm", "-f", &name]);
        assert!(removed.code == 0 || removed.stderr.contains("No such container"), "{removed}");
        node.skep(&["run", "--rm", "--name", &name, "busybox", "true"]).ok();
    }
    assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
    nothing_left(node);
}

#[test]
fn root_and_cgroup_parent_flags_work_like_their_env_variables() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let flags = |args: &[&str]| {
        let mut command = Command::new("/usr/bin/nsenter");
        command.arg(format!("--net={}", node.namespace.net.display()));
        command.arg(format!("--uts={}", node.namespace.uts.display()));
        command.arg(skep::binary().unwrap());
        command.arg("--root").arg(&node.root).arg("--run-root").arg(&node.run_root);
        command.args(["--cgroup-parent", &node.cgroup_parent]).args(args);
        command.env_clear().env("PATH", "").env("CONTAINERS_REGISTRIES_CONF", &node.registries);
        program::run(&mut command).unwrap()
    };
    flags(&["run", "-d", "--name", "placed", "busybox", "sleep", "1000"]).ok();
    assert_eq!(node.skep(&["ps", "--format", "{{.Names}}"]).ok(), "placed");
    let pid = inspect(node, "placed", "{{.State.Pid}}");
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    assert!(cgroup.contains(&format!(":{}/", node.cgroup_parent)), "{cgroup}");
    flags(&["rm", "-f", "placed"]).ok();
    let address = node.address.to_string();
    flags(&["swarm", "init", "--advertise-addr", &address]).ok();
    let agent = node.agents();
    assert_eq!(agent.len(), 1, "`agent` and the run root stand in its command line or environment");
    for (name, file) in [("net", &node.namespace.net), ("uts", &node.namespace.uts)] {
        let agent_ns = std::path::PathBuf::from(format!("/proc/{}/ns/{name}", agent[0]));
        assert_eq!(identity(&agent_ns), identity(file), "the agent has left the {name} namespace");
    }
    flags(&["swarm", "leave", "--force"]).ok();
    nothing_left(node);
}

#[test]
fn start_and_exec_under_an_emulated_4_18_kernel() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let old = |args: &[&str]| {
        let emulator = Command::new(env!("CARGO_BIN_EXE_skep-old-kernel"));
        program::run(&mut node.command_by(emulator, args)).unwrap()
    };
    old(&["pull", "busybox"]).ok();
    assert_eq!(old(&["run", "--rm", "busybox", "echo", "hello"]).ok(), "hello");
    // The shim holds more sockets than the container's open file limit.
    old(&["run", "--rm", "-p", "10000-11100:10000-11100/udp", "busybox", "true"]).ok();
    assert!(old(&["run", "--rm", "--init", "busybox", "ps"]).ok().contains("/sbin/docker-init -- ps"));
    old(&["run", "-d", "--name", "old", "-m", "64m", "--read-only", "-v", "vol:/vol", "busybox", "sleep", "1000"]).ok();
    let inside = status(&old(&["exec", "old", "cat", "/proc/self/status"]).ok());
    assert_eq!(inside["CapEff"], "00000000a80425fb");
    assert_eq!(inside["Seccomp"], "2");
    assert_eq!(old(&["exec", "-u", "1000", "old", "id", "-u"]).ok(), "1000");
    assert_eq!(old(&["exec", "old", "sh", "-c", MASKED]).ok(), "0");
    old(&["stop", "-t", "0", "old"]).ok();
    old(&["start", "old"]).ok();
    old(&["rm", "-f", "old"]).ok();
    nothing_left(node);
}

#[test]
fn invalid_container_options_are_rejected_with_specific_errors() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    assert_eq!(node.skep(&["run", "--rm", "-u", "5:6", "--group-add", "77", "busybox", "id", "-G"]).ok(), "6 77");
    assert!(node.skep(&["run", "--rm", "busybox", "id"]).ok().starts_with("uid=0(root) gid=0(root) groups=0(root)"));
    let id = node.skep(&["create", "--name", "", "busybox"]).ok();
    assert_ne!(inspect(node, &id, "{{.Name}}"), "/");
    node.skep(&["port", &id, "81"]).fails_saying(1, &["No public port '81' published for"]);
    node.skep(&["rm", &id]).ok();
    for (flags, expected) in [
        (["--network", "container:nono"], "No such container: nono"),
        (["--volumes-from", "nono"], "No such container: nono"),
        (["--cpuset-cpus", "7777"], "Requested CPUs are not available - requested 7777, available: 0"),
        (["--platform", "linux/mips64"], "linux/mips64"),
        (["--dns", "foo"], "foo is not an ip address"),
    ] {
        let args: Vec<&str> = ["run", "--rm"].into_iter().chain(flags).chain(["busybox", "true"]).collect();
        node.skep(&args).fails_saying(125, &[expected]);
    }
    let never = ["run", "--rm", "--pull", "never", "--platform", "linux/mips64", "busybox", "true"];
    node.skep(&never).fails_saying(125, &["does not match the specified platform (linux/mips64)"]);
    let limits = ["run", "--rm", "-m", "100m", "--memory-reservation", "500m", "busybox", "true"];
    node.skep(&limits).fails_saying(125, &["can not be less than memory reservation limit"]);
}

#[test]
fn ctrl_c_reaches_container_with_tty_but_no_stdin() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "trap 'echo caught; exit 7' INT; echo ready; while :; do sleep 0.1; done";
    let command = node.command(&["run", "--rm", "-t", "--name", "interrupted", "busybox", "sh", "-c", script]);
    let mut terminal = Terminal::start(&command, 24, 80).unwrap();
    terminal.expect("ready\r").unwrap();
    terminal.send("\u{3}").unwrap();
    terminal.expect("caught").unwrap();
    assert_eq!(terminal.finish().unwrap(), 7);
}

#[test]
fn restart_keeps_a_container_with_rm_and_its_anonymous_volumes() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--rm", "--name", "app", "-v", "/data", "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "app", "sh", "-c", "echo volume >/data/file; echo layer >/file"]).ok();
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| (0..3).for_each(|_| drop(node.skep(&["restart", "-t", "0", "app"]).ok())));
        // Every command removes the stopped containers with --rm that it finds.
        while !restarts.is_finished() {
            node.skep(&["ps", "-a"]).ok();
        }
    });
    assert_eq!(node.skep(&["exec", "app", "cat", "/data/file", "/file"]).ok(), "volume\nlayer");
    node.skep(&["stop", "-t", "0", "app"]).ok();
    assert_eq!([node.skep(&["ps", "-aq"]).ok(), node.skep(&["volume", "ls", "-q"]).ok()], ["", ""]);
}
