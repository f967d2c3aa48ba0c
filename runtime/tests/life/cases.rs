//! Tests of each command's normal behavior and of the input it rejects.

use std::io::{PipeReader, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, umask};
use skep_runtime::config::{CgroupLimits, Limits, LogConfig, RestartPolicy};
use skep_runtime::state::Status;
use skep_runtime::{
    Error, ExecOptions, LogOptions, LogStream, RemoveOptions, Runtime, StartOptions, StopOptions, Update,
};

use crate::fixture::{Case, Node, bind, is_running, process_exists, volume};

pub(crate) const ALL: &[Case] = &[
    ("container_output_and_exit_code_are_recorded", container_output_and_exit_code_are_recorded),
    ("attached_start_receives_all_container_output", attached_start_receives_all_container_output),
    ("attached_stdin_reaches_container_and_ends_with_eof", attached_stdin_reaches_container_and_ends_with_eof),
    ("exec_runs_in_the_container", exec_runs_in_the_container),
    (
        "missing_or_non_executable_command_fails_start_with_127_or_126",
        missing_or_non_executable_command_fails_start_with_127_or_126,
    ),
    ("stop_sends_sigterm_then_sigkill_after_timeout", stop_sends_sigterm_then_sigkill_after_timeout),
    ("real_time_signal_gives_exit_code_128_plus_signal", real_time_signal_gives_exit_code_128_plus_signal),
    (
        "host_pid_container_exits_with_its_init_despite_background_process",
        host_pid_container_exits_with_its_init_despite_background_process,
    ),
    ("container_stops_when_its_lease_is_not_renewed", container_stops_when_its_lease_is_not_renewed),
    ("restart_policy_counts_restarts_and_honours_maximum", restart_policy_counts_restarts_and_honours_maximum),
    (
        "kill_with_stop_signal_suppresses_restart_but_other_signal_does_not",
        kill_with_stop_signal_suppresses_restart_but_other_signal_does_not,
    ),
    ("container_names_are_unique_and_id_prefixes_resolve", container_names_are_unique_and_id_prefixes_resolve),
    ("volumes_are_populated_from_image_persisted_and_removed", volumes_are_populated_from_image_persisted_and_removed),
    ("caller_umask_does_not_affect_container", caller_umask_does_not_affect_container),
    ("auto_remove_deletes_container_and_anonymous_volumes", auto_remove_deletes_container_and_anonymous_volumes),
    (
        "paused_container_rejects_exec_and_can_be_unpaused_or_stopped",
        paused_container_rejects_exec_and_can_be_unpaused_or_stopped,
    ),
    ("container_stays_frozen_until_last_hold_is_released", container_stays_frozen_until_last_hold_is_released),
    ("container_keeps_cgroup_parent_it_was_created_with", container_keeps_cgroup_parent_it_was_created_with),
    ("json_file_logs_can_be_followed_and_are_rotated", json_file_logs_can_be_followed_and_are_rotated),
    ("memory_limit_is_enforced_and_can_be_updated", memory_limit_is_enforced_and_can_be_updated),
    ("removing_running_container_requires_force", removing_running_container_requires_force),
    ("tty_container_gets_pty_with_requested_size", tty_container_gets_pty_with_requested_size),
    (
        "detached_tty_exec_gets_no_sighup_and_its_output_is_drained",
        detached_tty_exec_gets_no_sighup_and_its_output_is_drained,
    ),
    ("background_processes_do_not_inherit_caller_fds", background_processes_do_not_inherit_caller_fds),
];

fn container_output_and_exit_code_are_recorded(node: &Node) {
    let id = node.run(&node.shell("echo out; echo err >&2; printf part; exit 7"));
    assert_eq!(node.runtime.wait(&id).unwrap(), 7);
    let state = node.state(&id);
    // The shim may still be tearing down.
    assert_eq!((state.status, state.exit_code, state.init), (Status::Exited, 7, None));
    assert_eq!(node.log(&id, LogStream::Stdout), "out\npart");
    assert_eq!(node.log(&id, LogStream::Stderr), "err\n");
    assert!(node.runtime.list(false).unwrap().is_empty());
    assert_eq!(node.runtime.list(true).unwrap()[0].id, id);
    // The container can be started again, with its existing files.
    node.runtime.start(&id).unwrap();
    node.runtime.wait(&id).unwrap();
    assert_eq!(node.log(&id, LogStream::Stdout), "out\npartout\npart");
}

fn attached_start_receives_all_container_output(node: &Node) {
    let id = node.create(&node.shell("i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done; exit 3"));
    let output = node.helper("__start", &id, &[]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.lines().count(), 20000);
    assert!(text.ends_with("line 19999\n"));
}

fn attached_stdin_reaches_container_and_ends_with_eof(node: &Node) {
    let mut config = node.config(&["cat"]);
    (config.stdin_open, config.stdin_once) = (true, true);
    let id = node.create(&config);
    let mut child = node.helper("__start", &id, &[]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let text = vec![b'x'; 1 << 20];
    let mut stdin = child.stdin.take().unwrap();
    let sent = text.clone();
    let writer = std::thread::spawn(move || stdin.write_all(&sent));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert!(output.stdout == text, "{} of {} bytes came back", output.stdout.len(), text.len());
}

fn exec_runs_in_the_container(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.env = vec!["MINE=1".to_owned()];
    config.hostname = Some("hive".to_owned());
    let id = node.run(&config);
    let output = node.exec(&id, &["sh", "-c", "hostname; echo $MINE$FROM; echo $$ >&2; exit 5"]);
    assert_eq!(output.status.code(), Some(5));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "hive\n1image\n");
    assert_eq!(node.exec(&id, &["/no/such"]).status.code(), Some(127));
    let mut command = node.helper("__execute", &id, &["i", "cat"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"through").unwrap();
    assert_eq!(child.wait_with_output().unwrap().stdout, b"through");
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    let output = node.exec(&id, &["true"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not running"));
}

fn missing_or_non_executable_command_fails_start_with_127_or_126(node: &Node) {
    for (program, code) in [("/no/such/program", 127), ("nonesuch", 127), ("/etc/passwd", 126), ("/etc", 126)] {
        let id = node.create(&node.config(&[program]));
        let error = node.runtime.start(&id).unwrap_err();
        assert_eq!(error.exit_code(), code, "{program}: {error}");
        assert!(error.to_string().contains(program), "{error}");
        let state = node.state(&id);
        assert_eq!((state.status, state.exit_code), (Status::Created, code));
        assert!(state.error.contains(program));
    }
    let error = node.runtime.create(&node.config(&["x"]).clone_with_image("nonesuch")).unwrap_err();
    assert!(error.to_string().contains("No such image: nonesuch"), "{error}");
}

trait WithImage {
    fn clone_with_image(self, image: &str) -> Self;
}

impl WithImage for skep_runtime::config::ContainerConfig {
    fn clone_with_image(mut self, image: &str) -> Self {
        image.clone_into(&mut self.image);
        self
    }
}

fn stop_sends_sigterm_then_sigkill_after_timeout(node: &Node) {
    // `i64::MAX` seconds would overflow the clock.
    for timeout in [None, Some(i64::MAX)] {
        let polite = node.run(&node.shell("trap 'echo bye; exit 4' TERM; echo ready; while :; do sleep 0.1; done"));
        node.until_printed(&polite, "ready");
        node.runtime.stop(&polite, &StopOptions { signal: None, timeout }).unwrap();
        assert_eq!(node.state(&polite).exit_code, 4);
    }
    let ignores_term = node.run(&node.shell("trap '' TERM; echo ready; while :; do sleep 0.1; done"));
    node.until_printed(&ignores_term, "ready");
    node.runtime.stop(&ignores_term, &StopOptions { signal: None, timeout: Some(1) }).unwrap();
    assert_eq!(node.state(&ignores_term).exit_code, 137);
    let killed = node.run(&node.config(&["sleep", "1000"]));
    node.runtime.kill(&killed, "KILL").unwrap();
    // The exit is already recorded when `kill` returns.
    assert_eq!((node.state(&killed).status, node.state(&killed).exit_code), (Status::Exited, 137));
    assert!(matches!(node.runtime.kill(&killed, "KILL"), Err(Error::NotRunning(_))));
    assert!(matches!(node.runtime.kill(&killed, "NOPE"), Err(Error::InvalidSignal(_))));
}

fn real_time_signal_gives_exit_code_128_plus_signal(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    // PID 1 of a namespace is not killed by any signal but SIGKILL.
    config.pid_mode = "host".to_owned();
    let id = node.run(&config);
    let output = node.exec(&id, &["sh", "-c", "kill -40 $$"]);
    assert_eq!(output.status.code(), Some(168), "{}", String::from_utf8_lossy(&output.stderr));
    node.runtime.kill(&id, "40").unwrap();
    assert_eq!(node.runtime.wait(&id).unwrap(), 168);
    assert_eq!(node.state(&id).status, Status::Exited);
}

fn host_pid_container_exits_with_its_init_despite_background_process(node: &Node) {
    let mut config = node.shell("yes & exit 3");
    config.pid_mode = "host".to_owned();
    config.log.driver = "none".to_owned();
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 3);
}

fn container_stops_when_its_lease_is_not_renewed(node: &Node) {
    let mut config = node.shell("trap 'exit 5' TERM; echo ready; while :; do sleep 0.1; done");
    config.restart = RestartPolicy::Always;
    let id = node.create(&config);
    let lease = Some(Duration::from_secs(3600));
    node.runtime.start_with(&id, StartOptions { lease, ..StartOptions::default() }).unwrap();
    assert!(node.state(&id).leased);
    node.runtime.lease(&id, None).unwrap();
    assert!(!node.state(&id).leased);
    node.runtime.lease(&id, lease).unwrap();
    assert!(node.state(&id).leased && is_running(&node.state(&id)));
    node.until_printed(&id, "ready");
    // The latest lease wins.
    node.runtime.lease(&id, Some(Duration::ZERO)).unwrap();
    assert_eq!(node.runtime.wait(&id).unwrap(), 5);
    let state = node.state(&id);
    assert_eq!(
        (state.status, state.restart_count),
        (Status::Exited, 0),
        "the restart policy must not apply after the lease expires"
    );
    assert!(state.error.contains("nobody has said in time"), "{}", state.error);
    assert!(matches!(node.runtime.lease(&id, lease), Err(Error::NotRunning(_))));
}

fn restart_policy_counts_restarts_and_honours_maximum(node: &Node) {
    let mut config = node.shell("echo life; exit 9");
    config.restart = RestartPolicy::OnFailure(2);
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 9);
    assert_eq!(node.state(&id).restart_count, 2);
    assert_eq!(node.log(&id, LogStream::Stdout), "life\nlife\nlife\n");
    config = node.shell("exit 0");
    config.restart = RestartPolicy::Always;
    let id = node.run(&config);
    node.until(&id, |state| state.restart_count > 1);
    node.runtime.stop(&id, &StopOptions::default()).unwrap();
    let state = node.state(&id);
    assert_eq!((state.status, state.stopped_by_user), (Status::Exited, true));
}

fn kill_with_stop_signal_suppresses_restart_but_other_signal_does_not(node: &Node) {
    let mut config = node.shell("trap 'exit 4' TERM USR1; echo ready; while :; do sleep 0.1; done");
    (config.restart, config.stop_signal) = (RestartPolicy::Always, Some("USR1".to_owned()));
    let id = node.run(&config);
    node.until_printed(&id, "ready");
    node.runtime.kill(&id, "TERM").unwrap();
    node.until(&id, |state| state.restart_count == 1 && is_running(state));
    node.until_printed(&id, "ready\nready");
    node.runtime.kill(&id, "USR1").unwrap();
    assert_eq!(node.runtime.wait(&id).unwrap(), 4);
    assert!(node.state(&id).stopped_by_user);
}

fn container_names_are_unique_and_id_prefixes_resolve(node: &Node) {
    let mut config = node.config(&["true"]);
    config.name = Some("web".to_owned());
    let id = node.create(&config);
    let error = node.runtime.create(&config).unwrap_err().to_string();
    let expected = format!(
        "Conflict. The container name \"/web\" is already in use by container \"{id}\". You have to remove (or rename) \
         that container to be able to reuse that name."
    );
    assert_eq!(error, expected);
    for name in ["web", "/web", &id[..12], &id] {
        assert_eq!(node.runtime.resolve(name).unwrap(), id, "{name}");
    }
    assert_eq!(node.runtime.resolve("nope").unwrap_err().to_string(), "No such container: nope");
    node.runtime.rename("web", "api").unwrap();
    assert!(node.runtime.resolve("web").is_err());
    assert_eq!(node.runtime.details("api").unwrap().record.name, "api");
    let other = node.create(&config);
    assert!(matches!(node.runtime.rename("api", "web"), Err(Error::NameConflict { .. })));
    node.runtime.remove(&other, &RemoveOptions::default()).unwrap();
    node.runtime.rename("api", "web").unwrap();
    config.name = Some("-bad".to_owned());
    assert!(matches!(node.runtime.create(&config), Err(Error::InvalidName(_))));
    assert_eq!(node.runtime.list(true).unwrap().len(), 1);
}

fn volumes_are_populated_from_image_persisted_and_removed(node: &Node) {
    let mut config =
        node.shell("cat /data/file && stat -c %a:%u /data/file && readlink /data/sub/link && echo x > /data/new");
    config.mounts = vec![volume("honey", "/data"), volume("", "/scratch")];
    let id = node.run(&config);
    node.runtime.wait(&id).unwrap();
    assert_eq!(node.log(&id, LogStream::Stdout), "from the image640:1000\nfile\n");
    let volumes = node.runtime.volumes();
    assert_eq!(std::fs::read_to_string(volumes.get("honey").unwrap().mountpoint.join("new")).unwrap(), "x\n");
    assert_eq!(volumes.list().unwrap().len(), 2);
    let error = volumes.remove("honey", false).unwrap_err().to_string();
    assert_eq!(error, format!("remove honey: volume is in use - [{id}]"));
    node.runtime.remove(&id, &RemoveOptions { force: false, volumes: true }).unwrap();
    assert_eq!(volumes.list().unwrap().len(), 1);
    volumes.remove("honey", false).unwrap();
    assert_eq!(volumes.remove("honey", false).unwrap_err().to_string(), "get honey: no such volume");
    let mut config = node.config(&["true"]);
    config.mounts = vec![bind(Path::new("/no/such/directory"), "/x", false)];
    let error = node.runtime.create(&config).unwrap_err().to_string();
    assert!(error.contains("bind source path does not exist: /no/such/directory"), "{error}");
}

fn caller_umask_does_not_affect_container(node: &Node) {
    let created = node.directory.path().join("made/for/it");
    let mut config = node.shell("cat /etc/resolv.conf /etc/hosts /etc/hostname >/dev/null && ls /made && umask");
    config.user = Some("1000".to_owned());
    config.mounts = vec![bind(&created, "/made", true)];
    let before = umask(Mode::from_bits_truncate(0o077));
    let id = node.run(&config);
    umask(before);
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "0022\n");
    for directory in [created.as_path(), created.parent().unwrap()] {
        assert_eq!(std::fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o755);
    }
}

fn auto_remove_deletes_container_and_anonymous_volumes(node: &Node) {
    let mut config = node.shell("exit 6");
    config.auto_remove = true;
    config.mounts = vec![volume("", "/scratch")];
    let id = node.create(&config);
    let output = node.helper("__start", &id, &[]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(6));
    assert!(node.runtime.list(true).unwrap().is_empty());
    assert!(node.runtime.volumes().list().unwrap().is_empty());
    config.cmd = vec!["/no/such".to_owned()];
    let id = node.create(&config);
    assert_eq!(node.runtime.start(&id).unwrap_err().exit_code(), 127);
    assert!(node.runtime.list(true).unwrap().is_empty());
}

fn paused_container_rejects_exec_and_can_be_unpaused_or_stopped(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    node.runtime.pause(&id).unwrap();
    assert_eq!(node.state(&id).status, Status::Paused);
    assert!(matches!(node.runtime.pause(&id), Err(Error::AlreadyPaused(_))));
    assert!(String::from_utf8_lossy(&node.exec(&id, &["true"]).stderr).contains("is paused"));
    node.runtime.unpause(&id).unwrap();
    assert!(is_running(&node.state(&id)));
    node.runtime.pause(&id).unwrap();
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    assert_eq!(node.state(&id).status, Status::Exited);
}

/// An archive writer that signals each write, and blocks until the receiver is dropped.
struct Waits(SyncSender<()>);

impl Write for Waits {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        // The test receives the first message to know that packing has started. A small archive takes one write, so a second send must
        // block it.
        self.0.send(()).and_then(|()| self.0.send(())).ok();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn container_stays_frozen_until_last_hold_is_released(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    assert_eq!(node.exec(&id, &["touch", "/tmp/changed"]).status.code(), Some(0));
    let status = || node.state(&id).status;
    std::thread::scope(|scope| {
        let start_packing = || {
            let (archive, written) = sync_channel(0);
            let (runtime, id) = (node.runtime.clone(), &id);
            let packing = scope.spawn(move || runtime.pack_changes(id, true, &mut Waits(archive)));
            written.recv().unwrap();
            (written, packing)
        };
        let (first, second) = (start_packing(), start_packing());
        for ((written, packing), expected) in [(first, Status::Paused), (second, Status::Running)] {
            drop(written);
            packing.join().unwrap().unwrap();
            assert_eq!(status(), expected);
        }
    });
    // A backup runs its post-hook as soon as it has released the hold.
    for _ in 0..20 {
        node.runtime.pack_changes(&id, true, &mut std::io::sink()).unwrap();
        assert_eq!(status(), Status::Running);
    }
    // Releasing a hold does not undo the user's pause.
    node.runtime.pause(&id).unwrap();
    node.runtime.pack_changes(&id, true, &mut std::io::sink()).unwrap();
    assert_eq!(status(), Status::Paused);
}

fn container_keeps_cgroup_parent_it_was_created_with(node: &Node) {
    let mut roots = node.runtime.roots().clone();
    roots.cgroup_parent.push_str("/inner");
    let inner = roots.cgroup_parent.trim_start_matches('/').to_owned();
    let other = Runtime::open(roots).unwrap();
    let id = other.create(&node.config(&["sleep", "1000"])).unwrap().id;
    // Start the container from a runtime that is not configured with that cgroup.
    node.runtime.start(&id).unwrap();
    let cgroups = std::fs::read_to_string(format!("/proc/{}/cgroup", node.state(&id).init.unwrap().pid)).unwrap();
    assert!(cgroups.contains(&format!("/{inner}/{id}")), "{cgroups}");
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: false }).unwrap();
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten() {
        std::fs::remove_dir(hierarchy.path().join(&inner)).ok();
    }
}

fn json_file_logs_can_be_followed_and_are_rotated(node: &Node) {
    let mut config = node.shell("i=0; while [ $i -lt 300 ]; do echo line $i; i=$((i+1)); done; read x < /fifo");
    config.cmd[2] = format!("mkfifo /fifo; {}", config.cmd[2]);
    let options = [("max-size".to_owned(), "4k".to_owned()), ("max-file".to_owned(), "3".to_owned())];
    config.log = LogConfig { driver: "json-file".to_owned(), options: options.into() };
    let id = node.run(&config);
    node.until_printed(&id, "line 299");
    let follow = LogOptions { follow: true, tail: Some(2), ..LogOptions::default() };
    let mut reader = node.runtime.logs(&id, follow).unwrap();
    assert_eq!(reader.next().unwrap().unwrap().line, b"line 298\n");
    assert_eq!(reader.next().unwrap().unwrap().line, b"line 299\n");
    // This exec lets the init process exit, and may be killed with the container before it finishes.
    let let_go = node.exec(&id, &["sh", "-c", "echo go > /fifo"]).status.code();
    assert!(matches!(let_go, Some(0 | 137)), "{let_go:?}");
    assert!(reader.next().is_none());
    let directory = node.runtime.roots().root.join("containers").join(&id);
    let files = std::fs::read_dir(directory).unwrap().flatten();
    let logs = files.filter(|entry| entry.file_name().to_string_lossy().contains("-json.log")).count();
    assert_eq!(logs, 3);
    config.log.driver = "none".to_owned();
    config.log.options.clear();
    let silent = node.create(&config);
    assert!(matches!(node.runtime.logs(&silent, LogOptions::default()), Err(Error::LogNotReadable)));
}

fn memory_limit_is_enforced_and_can_be_updated(node: &Node) {
    let mut config = node.shell("cat /dev/zero | tail");
    let limits = |memory, pids| Limits {
        cgroup: CgroupLimits { memory: Some(memory), pids, ..CgroupLimits::default() },
        ..Limits::default()
    };
    config.limits = limits(16 << 20, Some(50));
    let id = node.run(&config);
    node.runtime.wait(&id).unwrap();
    assert!(node.state(&id).oom_killed);
    let idle = node.run(&node.config(&["sleep", "1000"]));
    let update = Update { limits: limits(32 << 20, None), ..Update::default() };
    node.runtime.update(&idle, &update).unwrap();
    let sample = node.runtime.stats(&idle).unwrap();
    assert_eq!(sample.cgroup.unwrap().memory_limit, 32 << 20);
    assert_eq!(node.runtime.top(&idle).unwrap()[0].command, "sleep 1000");
    let used = node.runtime.usage(&idle).unwrap().unwrap().counted;
    let counted = node.runtime.stats(&idle).unwrap().cgroup.unwrap();
    assert!((1..=counted.cpu_usage_ns).contains(&used.cpu_ns), "{used:?} {counted:?}");
    assert!((1..=counted.memory_limit).contains(&used.memory_bytes), "{used:?} {counted:?}");
    // Previously cached data must be invalidated.
    node.runtime.rename(&idle, "idle").unwrap();
    assert_eq!(node.runtime.stats(&idle).unwrap().name, "idle");
    node.runtime.stop(&idle, &StopOptions { signal: Some("KILL".to_owned()), timeout: None }).unwrap();
    assert_eq!((node.runtime.usage("idle").unwrap(), node.runtime.stats(&idle).unwrap().cgroup), (None, None));
}

fn removing_running_container_requires_force(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.name = Some("busy".to_owned());
    let id = node.run(&config);
    let pid = node.state(&id).init.unwrap().pid;
    let error = node.runtime.remove("busy", &RemoveOptions::default()).unwrap_err().to_string();
    let expected =
        "cannot remove container \"/busy\": container is running: stop the container before removing or force remove";
    assert_eq!(error, expected);
    node.runtime.remove("busy", &RemoveOptions { force: true, volumes: false }).unwrap();
    assert!(!process_exists(pid));
    assert!(node.runtime.resolve("busy").is_err());
}

fn tty_container_gets_pty_with_requested_size(node: &Node) {
    let mut config = node.shell("tty; stty size; exit 2");
    (config.tty, config.stdin_open, config.terminal_size) = (true, true, Some((33, 77)));
    let id = node.create(&config);
    let output = node.helper("__start", &id, &[]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "/dev/pts/0\r\n33 77\r\n");
}

fn detached_tty_exec_gets_no_sighup_and_its_output_is_drained(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    // The output exceeds the terminal's buffer, so it must be drained.
    let script = "trap 'touch /hup' HUP; sleep 1; yes | head -c 100000; touch /survived; sleep 1000";
    let output = node.helper("__execute", &id, &["dt", "sh", "-c", script]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let ps = || String::from_utf8(node.exec(&id, &["ps"]).stdout).unwrap();
    let exists = |path: &str| node.exec(&id, &["test", "-e", path]).status.success();
    let deadline = Instant::now() + skep_test_support::slow(Duration::from_secs(60));
    while !exists("/survived") && !exists("/hup") {
        assert!(Instant::now() < deadline, "it was ended: {}", ps());
    }
    assert!(!exists("/hup"));
}

/// Whether another process still holds the write end of the pipe.
fn is_held(reader: &mut PipeReader) -> bool {
    let mut fds = [PollFd::new(reader.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).unwrap();
    !fds[0].revents().unwrap().contains(PollFlags::POLLHUP)
}

/// Like a script's `exec 3>&1; id=$(skep run -d …)`, which ends only when the last writer closes the pipe.
fn background_processes_do_not_inherit_caller_fds(node: &Node) {
    let leaking = || {
        let (reader, writer) = std::io::pipe().unwrap();
        // Clear close-on-exec, which the library sets on every descriptor that it opens.
        fcntl(&writer, FcntlArg::F_SETFD(FdFlag::empty())).unwrap();
        (reader, writer)
    };
    let (mut reader, writer) = leaking();
    let id = node.run(&node.config(&["sleep", "1000"]));
    drop(writer);
    assert!(!is_held(&mut reader), "the shim or its container inherited the caller's pipe");

    let (mut reader, writer) = leaking();
    let options = ExecOptions { args: vec!["sleep".to_owned(), "1000".to_owned()], ..ExecOptions::default() };
    for tty in [false, true] {
        node.runtime.exec_detached(&id, &ExecOptions { tty, ..options.clone() }).unwrap();
    }
    drop(writer);
    assert!(!is_held(&mut reader), "a detached exec process or its helper inherited the caller's pipe");

    // Ending a session or a service kills every process in its cgroups.
    let keeper = std::fs::read_dir("/proc").unwrap().flatten().find(|entry| {
        std::fs::read_to_string(entry.path().join("comm")).is_ok_and(|name| name == "skep-exec\n")
            && std::fs::read_to_string(entry.path().join("cmdline")).is_ok_and(|line| line.contains(&id))
    });
    for pid in [node.state(&id).shim.unwrap().pid.to_string(), keeper.unwrap().file_name().into_string().unwrap()] {
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        let others = cgroups.lines().filter(|line| !line.ends_with("/shims") && *line != "0::/");
        assert_eq!(others.collect::<Vec<_>>(), [""; 0]);
    }
}
