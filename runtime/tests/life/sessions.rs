//! Tests of attach and exec sessions, held and dropped by a multi-threaded process that has no terminal.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use skep_runtime::{
    Ahead, Attach, Awaited, Error, ExecOptions, Follow as _, Input, LogOptions, LogRead, Output, OutputDecoder,
    RemoveOptions, Result, Session,
};
use skep_test_support::slow;

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    (
        "dropped_exec_session_closes_stdin_and_process_keeps_running",
        dropped_exec_session_closes_stdin_and_process_keeps_running,
    ),
    ("detaching_from_exec_session_keeps_stdin_open", detaching_from_exec_session_keeps_stdin_open),
    ("exec_terminal_receives_input_resizes_and_signals", exec_terminal_receives_input_resizes_and_signals),
    ("exec_exit_is_reported_only_once", exec_exit_is_reported_only_once),
    ("concurrent_exec_sessions_are_independent", concurrent_exec_sessions_are_independent),
    ("log_follower_try_next_does_not_block", log_follower_try_next_does_not_block),
    (
        "clients_attached_before_start_get_all_output_and_exit_code",
        clients_attached_before_start_get_all_output_and_exit_code,
    ),
    ("wait_for_next_exit_fails_when_container_is_removed", wait_for_next_exit_fails_when_container_is_removed),
];

fn options(args: &[&str]) -> ExecOptions {
    ExecOptions { args: args.iter().map(|arg| (*arg).to_owned()).collect(), stdin: true, ..ExecOptions::default() }
}

/// Calls `exec` from a secondary thread, as a server does.
fn exec(node: &Node, id: &str, options: &ExecOptions) -> Session {
    let session = std::thread::scope(|scope| scope.spawn(|| node.runtime.exec(id, options)).join().unwrap()).unwrap();
    session.socket().set_nonblocking(false).unwrap();
    session
}

fn send_input(session: &Session, input: Input<'_>) {
    let mut bytes = Vec::new();
    input.encode(&mut bytes);
    let mut socket = session.socket();
    socket.write_all(&bytes).unwrap();
}

/// Reads output until `done` returns true or the session ends.
fn read_output_until(session: &Session, done: impl Fn(&str) -> bool) -> (String, Option<i32>) {
    let (mut decoder, mut text, mut buffer) = (OutputDecoder::default(), Vec::new(), [0; 4096]);
    loop {
        let mut socket = session.socket();
        let count = socket.read(&mut buffer).unwrap();
        decoder.push(&buffer[..count]);
        while let Some(output) = decoder.decode().unwrap() {
            match output {
                Output::Stdout(bytes) | Output::Stderr(bytes) => text.extend(bytes),
                Output::Ended(code) => return (String::from_utf8(text).unwrap(), Some(code)),
            }
        }
        let received = String::from_utf8_lossy(&text).into_owned();
        if count == 0 || done(&received) {
            return (received, None);
        }
    }
}

fn wait_for_path(node: &Node, id: &str, path: &str) {
    let deadline = Instant::now() + slow(Duration::from_secs(60));
    while !node.exec(id, &["test", "-e", path]).status.success() {
        assert!(Instant::now() < deadline, "timed out waiting for {path}");
    }
}

fn dropped_exec_session_closes_stdin_and_process_keeps_running(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let session = exec(node, &id, &options(&["sh", "-c", "cat > /got; yes | head -c 1000000; touch /ended"]));
    send_input(&session, Input::Stdin(b"through"));
    drop(session);
    wait_for_path(node, &id, "/ended");
    assert_eq!(node.exec(&id, &["cat", "/got"]).stdout, b"through");
}

fn detaching_from_exec_session_keeps_stdin_open(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let session = exec(node, &id, &options(&["cat"]));
    send_input(&session, Input::Stdin(b"x"));
    assert_eq!(read_output_until(&session, |text| text == "x").0, "x");
    send_input(&session, Input::Leave);
    // The helper closes the connection once it has handled the request.
    assert_eq!(read_output_until(&session, |_| false), (String::new(), None));
    let ps = String::from_utf8(node.exec(&id, &["ps"]).stdout).unwrap();
    assert!(ps.lines().any(|line| line.ends_with(" cat")), "{ps}");
}

fn exec_terminal_receives_input_resizes_and_signals(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let on_terminal = |args| ExecOptions { tty: true, terminal_size: Some((20, 40)), ..options(args) };
    let session = exec(node, &id, &on_terminal(&["sh", "-c", "stty size; read line; stty size; exit 4"]));
    assert!(session.has_terminal() && session.takes_input());
    read_output_until(&session, |text| text.contains("20 40"));
    send_input(&session, Input::Window { rows: 33, columns: 77 });
    send_input(&session, Input::Stdin(b"\n"));
    let (output, code) = read_output_until(&session, |_| false);
    assert!(output.contains("33 77"), "{output}");
    assert_eq!(code, Some(4));
    // A signal is delivered even while unread input is pending.
    let session = exec(node, &id, &options(&["sleep", "1000"]));
    send_input(&session, Input::Stdin(&[b'x'; 100_000]));
    session.peer().signal(40).unwrap();
    assert_eq!(read_output_until(&session, |_| false).1, Some(168));
    session.peer().signal(40).unwrap();
}

/// `SIGCHLD` may report an exit that is already known, if another child's signal came just before.
fn exec_exit_is_reported_only_once(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let script = "yes & sleep 0.3; kill $!; wait; touch /ended; exit 7";
    let session = exec(node, &id, &options(&["sh", "-c", script]));
    wait_for_path(node, &id, "/ended");
    let ps = || String::from_utf8(node.exec(&id, &["ps"]).stdout).unwrap();
    let deadline = Instant::now() + slow(Duration::from_secs(60));
    while ps().contains(" sh") {
        assert!(Instant::now() < deadline, "{}", ps());
    }
    // The helper is waiting for its client to read.
    let is_helper = |pid: &i32| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.contains("__exec") && line.contains(&id)
    };
    let pids =
        std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let helpers: Vec<i32> = pids.filter(is_helper).collect();
    assert!(!helpers.is_empty());
    for helper in helpers {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(helper), nix::sys::signal::Signal::SIGCHLD).ok();
    }
    assert_eq!(read_output_until(&session, |_| false).1, Some(7));
}

fn concurrent_exec_sessions_are_independent(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let sessions: Vec<Session> = (0..8).map(|_| exec(node, &id, &options(&["cat"]))).collect();
    for (number, session) in sessions.iter().enumerate() {
        send_input(session, Input::Stdin(number.to_string().as_bytes()));
    }
    for (number, session) in sessions.iter().enumerate() {
        send_input(session, Input::EndOfStdin);
        assert_eq!(read_output_until(session, |_| false), (number.to_string(), Some(0)));
    }
    // No child process is left to reap.
    let waited = nix::sys::wait::waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG));
    assert_eq!(waited, Err(nix::errno::Errno::ECHILD));
    let mut config = node.config(&["cat"]);
    config.stdin_open = true;
    let open = node.run(&config);
    let session = node.runtime.attach(&open, Attach { stdin: true, stdout: true, stderr: true }).unwrap();
    session.socket().set_nonblocking(false).unwrap();
    send_input(&session, Input::Stdin(b"attached"));
    assert_eq!(read_output_until(&session, |text| text == "attached").0, "attached");
    session.peer().signal(9).unwrap();
    assert_eq!(read_output_until(&session, |_| false).1, Some(137));
}

fn log_follower_try_next_does_not_block(node: &Node) {
    let id = node.run(&node.shell("mkfifo /fifo; echo first; read x < /fifo"));
    node.until_printed(&id, "first");
    let follow = LogOptions { follow: true, ..LogOptions::default() };
    let mut reader = node.runtime.logs(&id, follow).unwrap();
    assert!(matches!(reader.try_next().unwrap(), LogRead::Entry(entry) if entry.line == b"first\n"));
    assert_eq!(reader.try_next().unwrap(), LogRead::Pending);
    assert!(reader.changes().is_some());
    // This exec lets the init process exit, and may be killed with the container before it finishes.
    let let_go = node.exec(&id, &["sh", "-c", "echo go > /fifo"]).status.code();
    assert!(matches!(let_go, Some(0 | 137)), "{let_go:?}");
    assert!(reader.next().is_none());
}

fn awaited(result: Result<Ahead>) -> Awaited {
    match result.unwrap() {
        Ahead::Awaited(pending) => pending,
        Ahead::Running(_) => panic!("the container is running before it was started"),
    }
}

fn clients_attached_before_start_get_all_output_and_exit_code(node: &Node) {
    let id = node.create(&node.shell("echo first; exit 7"));
    let outputs = Attach { stdin: false, stdout: true, stderr: true };
    // Two consecutive runs of the container.
    for _ in 0..2 {
        let attach = || awaited(node.runtime.attach_ahead(&id, outputs));
        let clients = [attach(), attach(), awaited(node.runtime.wait_for_next_exit(&id))];
        assert!(clients.iter().all(|client| client.accept().unwrap().is_none()));
        node.runtime.start(&id).unwrap();
        let received = clients.map(|client| {
            let session = client.accept().unwrap().unwrap();
            session.socket().set_nonblocking(false).unwrap();
            read_output_until(&session, |_| false)
        });
        let all = ("first\n".to_owned(), Some(7));
        assert_eq!(received, [all.clone(), all, (String::new(), Some(7))]);
    }
    assert!(std::fs::read_dir(node.runtime.roots().run_root.join("ahead")).unwrap().next().is_none());
}

fn wait_for_next_exit_fails_when_container_is_removed(node: &Node) {
    let id = node.create(&node.config(&["true"]));
    let client = awaited(node.runtime.wait_for_next_exit(&id));
    node.runtime.remove(&id, &RemoveOptions::default()).unwrap();
    let session = client.accept().unwrap().unwrap();
    let (mut decoder, mut received, mut socket) = (OutputDecoder::default(), Vec::new(), session.socket());
    socket.read_to_end(&mut received).unwrap();
    decoder.push(&received);
    assert!(matches!(decoder.decode(), Err(Error::Refused(_))));
    assert!(node.runtime.wait_for_next_exit(&id).is_err());
}
