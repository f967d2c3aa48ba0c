//! Containers whose first process is an init (`--init`).

use std::process::Stdio;
use std::time::{Duration, Instant};

use skep_runtime::LogStream;
use skep_runtime::config::ContainerConfig;
use skep_test_support::slow;

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    ("container_init_reaps_orphaned_processes", container_init_reaps_orphaned_processes),
    ("container_init_forwards_signals_and_exit_code", container_init_forwards_signals_and_exit_code),
    (
        "command_under_init_is_terminal_foreground_process_group",
        command_under_init_is_terminal_foreground_process_group,
    ),
    (
        "container_init_leaks_no_fds_and_its_binary_is_not_writable",
        container_init_leaks_no_fds_and_its_binary_is_not_writable,
    ),
    ("init_option_is_ignored_in_host_pid_namespace", init_option_is_ignored_in_host_pid_namespace),
];

fn with_init(config: ContainerConfig) -> ContainerConfig {
    ContainerConfig { init: Some(true), ..config }
}

fn output(node: &Node, id: &str, script: &str) -> String {
    String::from_utf8(node.exec(id, &["sh", "-c", script]).stdout).unwrap()
}

fn commands(node: &Node, id: &str) -> Vec<String> {
    node.runtime.top(id).unwrap().into_iter().map(|row| row.command).collect()
}

fn container_init_reaps_orphaned_processes(node: &Node) {
    // Two orphans that only PID 1 can reap. A shell would reap them, so they must outlive it.
    let script = "w() { until [ -e /end ]; do sleep 0.1; done; }; (w & w &); exec sleep 1000";
    let config = node.shell(script);
    let zombies = |id: &str| output(node, id, "grep -l 'State:.Z' /proc/[0-9]*/status | wc -l").trim().to_owned();
    let until = |id: &str, count: &str| {
        let deadline = Instant::now() + slow(Duration::from_secs(60));
        while zombies(id) != count {
            assert!(Instant::now() < deadline, "{} and not {count}: {:?}", zombies(id), commands(node, id));
        }
    };
    let end = |id: &str| {
        let deadline = Instant::now() + slow(Duration::from_secs(60));
        while !commands(node, id).iter().any(|command| command == "sleep 1000") {
            assert!(Instant::now() < deadline, "{:?}", commands(node, id));
        }
        output(node, id, "touch /end");
    };
    let without_init = node.run(&config);
    end(&without_init);
    until(&without_init, "2");
    let id = node.run(&with_init(config));
    end(&id);
    let first = format!("/sbin/docker-init -- sh -c {script}");
    let deadline = Instant::now() + slow(Duration::from_secs(60));
    while commands(node, &id) != [first.as_str(), "sleep 1000"] {
        assert!(Instant::now() < deadline, "{:?}", commands(node, &id));
    }
    assert_eq!(zombies(&id), "0");
    assert_eq!(
        output(node, &id, "cat /proc/1/comm; echo $FROM; tr '\\0' '\\n' < /proc/1/environ | grep FROM"),
        "docker-init\nimage\nFROM=image\n"
    );
}

fn container_init_forwards_signals_and_exit_code(node: &Node) {
    let ended = |id: &str| node.runtime.wait(id).unwrap();
    for (script, code) in [("exit 7", 7), ("kill -9 $$", 137), ("kill -15 $$", 143)] {
        assert_eq!(ended(&node.run(&with_init(node.shell(script)))), code, "{script}");
    }
    let waiting = "trap 'echo hup' HUP; trap 'echo usr2; exit 3' USR2; trap 'echo winch' WINCH; echo up; while :; do sleep 0.01; done";
    let id = node.run(&with_init(node.shell(waiting)));
    node.until_printed(&id, "up");
    for (signal, text) in [("HUP", "hup"), ("WINCH", "winch"), ("USR2", "usr2")] {
        node.runtime.kill(&id, signal).unwrap();
        node.until_printed(&id, text);
    }
    assert_eq!(ended(&id), 3);
    // An unhandled signal kills the program, whereas PID 1 of a container would ignore it.
    for (signal, code) in [("TERM", 143), ("40", 168)] {
        let id = node.run(&with_init(node.config(&["sleep", "1000"])));
        node.runtime.kill(&id, signal).unwrap();
        assert_eq!(ended(&id), code);
    }
    for (program, code) in [("nosuch", 127), ("/etc/passwd", 126)] {
        let error = |config: &ContainerConfig| {
            let error = node.runtime.start(&node.create(config)).unwrap_err();
            let text = error.to_string();
            (text.split_once("exec: ").unwrap().1.to_owned(), error.exit_code())
        };
        let config = node.config(&[program]);
        let failure = error(&with_init(config.clone()));
        assert_eq!(failure, error(&config));
        assert_eq!(failure.1, code);
    }
}

fn command_under_init_is_terminal_foreground_process_group(node: &Node) {
    // Fields 5 and 8 of stat(5): the process group and the terminal's foreground group.
    let script = "cut -d' ' -f5,8 /proc/$$/stat; tty; exit 2";
    let mut config = with_init(node.shell(script));
    (config.tty, config.stdin_open) = (true, true);
    let id = node.create(&config);
    let output = node.helper("__start", &id, &[]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let (group, foreground) = lines[0].split_once(' ').unwrap();
    assert_eq!((group, lines[1]), (foreground, "/dev/pts/0"), "{text}");
}

fn container_init_leaks_no_fds_and_its_binary_is_not_writable(node: &Node) {
    let mut config = with_init(node.config(&["sleep", "1000"]));
    config.cap_add = vec!["SYS_ADMIN".to_owned()];
    config.security_opt = vec!["seccomp=unconfined".to_owned()];
    let id = node.run(&config);
    let program = std::fs::metadata("/proc/self/exe").unwrap();
    // Even a process that may mount can neither write to the init binary nor make it writable.
    let script = "ls /proc/1/fd | wc -l; ls /proc/$(pidof sleep)/fd | wc -l; touch /file; \
        (: >> /proc/1/exe) 2>/dev/null || echo closed; chmod 777 /proc/1/exe 2>/dev/null || echo kept; \
        mount -o remount,bind,rw /proc/1/exe 2>/dev/null || echo read-only; \
        mount -o bind /proc/1/exe /file 2>/dev/null || echo elsewhere; \
        grep -c skep /proc/1/environ; tr '\\0' ' ' < /proc/1/cmdline";
    assert_eq!(
        output(node, &id, script),
        "3\n3\nclosed\nkept\nread-only\nelsewhere\n0\n/sbin/docker-init -- sleep 1000 "
    );
    let after = std::fs::metadata("/proc/self/exe").unwrap();
    assert_eq!((after.len(), after.permissions()), (program.len(), program.permissions()));

    // Run as another user, on a read-only root file system to which no init can be added.
    let mut config = with_init(node.shell("id -u; cut -d' ' -f4 /proc/$$/stat; ls -l /proc/1/exe >/dev/null"));
    (config.user, config.read_only) = (Some("1000".to_owned()), true);
    config.cap_drop = vec!["ALL".to_owned()];
    config.security_opt = vec!["no-new-privileges".to_owned()];
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "1000\n1\n");
}

fn init_option_is_ignored_in_host_pid_namespace(node: &Node) {
    let mut config = with_init(node.config(&["sleep", "1000"]));
    config.pid_mode = "host".to_owned();
    let id = node.run(&config);
    assert_eq!(commands(node, &id), ["sleep 1000"]);
}
