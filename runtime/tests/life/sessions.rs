//! Tests of attach and exec sessions, held and dropped by a multi-threaded process that has no terminal.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use skep_runtime::{
    Ahead, Attach, Awaited, Error, ExecOptions, Follow as _, Input, LogOptions, LogRead, Output, OutputDecoder,
    RemoveOptions, Result, Session,
};

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    ("a_dropped_session_ends_the_input_and_nothing_else", a_dropped_session_ends_the_input_and_nothing_else),
    ("whoever_leaves_keeps_the_input_open", whoever_leaves_keeps_the_input_open),
    ("a_terminal_takes_keys_sizes_and_signals", a_terminal_takes_keys_sizes_and_signals),
    ("an_end_is_told_once", an_end_is_told_once),
    ("many_sessions_are_held_at_once", many_sessions_are_held_at_once),
    ("a_follower_that_is_asked_never_waits", a_follower_that_is_asked_never_waits),
    ("who_comes_before_the_program_misses_nothing", who_comes_before_the_program_misses_nothing),
    ("who_waits_in_vain_is_told", who_waits_in_vain_is_told),
];

fn options(args: &[&str]) -> ExecOptions {
    ExecOptions { args: args.iter().map(|word| (*word).to_owned()).collect(), stdin: true, ..ExecOptions::default() }
}

/// As a server does: from a thread that is not the only one.
fn exec(node: &Node, id: &str, options: &ExecOptions) -> Session {
    let session = std::thread::scope(|scope| scope.spawn(|| node.runtime.exec(id, options)).join().unwrap()).unwrap();
    session.socket().set_nonblocking(false).unwrap();
    session
}

fn say(session: &Session, input: Input<'_>) {
    let mut bytes = Vec::new();
    input.encode(&mut bytes);
    let mut socket = session.socket();
    socket.write_all(&bytes).unwrap();
}

/// Everything until `done`, or the end.
fn hear(session: &Session, done: impl Fn(&str) -> bool) -> (String, Option<i32>) {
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
        let said = String::from_utf8_lossy(&text).into_owned();
        if count == 0 || done(&said) {
            return (said, None);
        }
    }
}

fn until_there(node: &Node, id: &str, path: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !node.exec(id, &["test", "-e", path]).status.success() {
        assert!(Instant::now() < deadline, "{path} never came");
    }
}

fn a_dropped_session_ends_the_input_and_nothing_else(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let session = exec(node, &id, &options(&["sh", "-c", "cat > /got; yes | head -c 1000000; touch /ended"]));
    say(&session, Input::Stdin(b"through"));
    drop(session);
    until_there(node, &id, "/ended");
    assert_eq!(node.exec(&id, &["cat", "/got"]).stdout, b"through");
}

fn whoever_leaves_keeps_the_input_open(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let session = exec(node, &id, &options(&["cat"]));
    say(&session, Input::Stdin(b"x"));
    assert_eq!(hear(&session, |text| text == "x").0, "x");
    say(&session, Input::Leave);
    // The helper has understood when it closes the connection.
    assert_eq!(hear(&session, |_| false), (String::new(), None));
    let ps = String::from_utf8(node.exec(&id, &["ps"]).stdout).unwrap();
    assert!(ps.lines().any(|line| line.ends_with(" cat")), "{ps}");
}

fn a_terminal_takes_keys_sizes_and_signals(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let on_terminal = |args| ExecOptions { tty: true, terminal_size: Some((20, 40)), ..options(args) };
    let session = exec(node, &id, &on_terminal(&["sh", "-c", "stty size; read line; stty size; exit 4"]));
    assert!(session.has_terminal() && session.takes_input());
    hear(&session, |text| text.contains("20 40"));
    say(&session, Input::Window { rows: 33, columns: 77 });
    say(&session, Input::Stdin(b"\n"));
    let (said, code) = hear(&session, |_| false);
    assert!(said.contains("33 77"), "{said}");
    assert_eq!(code, Some(4));
    // A signal overtakes what the program does not read.
    let session = exec(node, &id, &options(&["sleep", "1000"]));
    say(&session, Input::Stdin(&[b'x'; 100_000]));
    session.peer().signal(40).unwrap();
    assert_eq!(hear(&session, |_| false).1, Some(168));
    session.peer().signal(40).unwrap();
}

/// A signal may tell of an end that is known already: that of another child came just before.
fn an_end_is_told_once(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let script = "yes & sleep 0.3; kill $!; wait; touch /ended; exit 7";
    let session = exec(node, &id, &options(&["sh", "-c", script]));
    until_there(node, &id, "/ended");
    let ps = || String::from_utf8(node.exec(&id, &["ps"]).stdout).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while ps().contains(" sh") {
        assert!(Instant::now() < deadline, "{}", ps());
    }
    // It waits for its client to read.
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
    assert_eq!(hear(&session, |_| false).1, Some(7));
}

fn many_sessions_are_held_at_once(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let sessions: Vec<Session> = (0..8).map(|_| exec(node, &id, &options(&["cat"]))).collect();
    for (number, session) in sessions.iter().enumerate() {
        say(session, Input::Stdin(number.to_string().as_bytes()));
    }
    for (number, session) in sessions.iter().enumerate() {
        say(session, Input::EndOfStdin);
        assert_eq!(hear(session, |_| false), (number.to_string(), Some(0)));
    }
    // Nobody's child is left to be waited for.
    let waited = nix::sys::wait::waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG));
    assert_eq!(waited, Err(nix::errno::Errno::ECHILD));
    let mut config = node.config(&["cat"]);
    config.stdin_open = true;
    let open = node.run(&config);
    let session = node.runtime.attach(&open, Attach { stdin: true, stdout: true, stderr: true }).unwrap();
    session.socket().set_nonblocking(false).unwrap();
    say(&session, Input::Stdin(b"attached"));
    assert_eq!(hear(&session, |text| text == "attached").0, "attached");
    session.peer().signal(9).unwrap();
    assert_eq!(hear(&session, |_| false).1, Some(137));
}

fn a_follower_that_is_asked_never_waits(node: &Node) {
    let id = node.run(&node.shell("mkfifo /fifo; echo first; read x < /fifo"));
    node.until_printed(&id, "first");
    let follow = LogOptions { follow: true, ..LogOptions::default() };
    let mut reader = node.runtime.logs(&id, follow).unwrap();
    assert!(matches!(reader.try_next().unwrap(), LogRead::Entry(entry) if entry.line == b"first\n"));
    assert_eq!(reader.try_next().unwrap(), LogRead::Pending);
    assert!(reader.changes().is_some());
    // It lets the container's first process end, and is killed with it if that is faster.
    let let_go = node.exec(&id, &["sh", "-c", "echo go > /fifo"]).status.code();
    assert!(matches!(let_go, Some(0 | 137)), "{let_go:?}");
    assert!(reader.next().is_none());
}

fn awaited(ahead: Result<Ahead>) -> Awaited {
    match ahead.unwrap() {
        Ahead::Awaited(awaited) => awaited,
        Ahead::Running(_) => panic!("nobody has started it"),
    }
}

fn who_comes_before_the_program_misses_nothing(node: &Node) {
    let id = node.create(&node.shell("echo first; exit 7"));
    let outputs = Attach { stdin: false, stdout: true, stderr: true };
    // One life after the other.
    for _ in 0..2 {
        let attach = || awaited(node.runtime.attach_ahead(&id, outputs));
        let clients = [attach(), attach(), awaited(node.runtime.wait_for_next_exit(&id))];
        assert!(clients.iter().all(|client| client.accept().unwrap().is_none()));
        node.runtime.start(&id).unwrap();
        let told = clients.map(|client| {
            let session = client.accept().unwrap().unwrap();
            session.socket().set_nonblocking(false).unwrap();
            hear(&session, |_| false)
        });
        let all = ("first\n".to_owned(), Some(7));
        assert_eq!(told, [all.clone(), all, (String::new(), Some(7))]);
    }
    assert!(std::fs::read_dir(node.runtime.roots().run_root.join("ahead")).unwrap().next().is_none());
}

fn who_waits_in_vain_is_told(node: &Node) {
    let id = node.create(&node.config(&["true"]));
    let client = awaited(node.runtime.wait_for_next_exit(&id));
    node.runtime.remove(&id, &RemoveOptions::default()).unwrap();
    let session = client.accept().unwrap().unwrap();
    let (mut decoder, mut said, mut socket) = (OutputDecoder::default(), Vec::new(), session.socket());
    socket.read_to_end(&mut said).unwrap();
    decoder.push(&said);
    assert!(matches!(decoder.decode(), Err(Error::Refused(_))));
    assert!(node.runtime.wait_for_next_exit(&id).is_err());
}
