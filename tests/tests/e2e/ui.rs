//! `ui`: its screens and keys, and the terminal's state after it exits.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use skep_tests::pty::Terminal;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, wait_until};

use crate::terminal::{below_shell, client_of, ended_well};

/// Renders the printed output as an 80 × 24 screen; the UI only prints what has changed.
fn picture(printed: &str) -> String {
    let mut lines = vec![vec![' '; 80]; 24];
    let (mut x, mut y) = (0, 0);
    let mut characters = printed.chars();
    while let Some(character) = characters.next() {
        if character != '\u{1b}' {
            if let Some(cell) = lines.get_mut(y).and_then(|line: &mut Vec<char>| line.get_mut(x)) {
                *cell = character;
            }
            x += 1;
            continue;
        }
        let mut numbers = String::new();
        let last = characters.by_ref().find(|character| {
            numbers.push(*character);
            character.is_ascii_alphabetic()
        });
        match last {
            Some('H') => {
                let mut at = numbers.split(['[', ';', 'H']).filter_map(|number| number.parse::<usize>().ok());
                (y, x) = (at.next().unwrap_or(1) - 1, at.next().unwrap_or(1) - 1);
            }
            // Leaving the alternate screen hides its content until it is redrawn.
            Some('l') if numbers == "[?1049l" => lines.iter_mut().for_each(|line| line.fill(' ')),
            Some('J') => lines.iter_mut().for_each(|line| line.fill(' ')),
            _ => {}
        }
    }
    lines.into_iter().map(|line| line.into_iter().collect::<String>().trim_end().to_owned() + "\n").collect()
}

/// Waits for a line that starts with `prefix` and contains all of `fragments`.
#[track_caller]
fn wait_line(terminal: &Terminal, prefix: &str, fragments: &[&str]) {
    wait_until(Duration::from_secs(60), &format!("{prefix:?} with {fragments:?}"), || {
        let rendered = picture(&terminal.screen());
        let is_match =
            |line: &str| line.starts_with(prefix) && fragments.iter().all(|fragment| line.contains(fragment));
        rendered.lines().any(is_match).then_some(()).ok_or(rendered)
    });
}

#[test]
fn terminal_ui_shows_live_swarm_changes() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    let program = ["busybox", "sh", "-c", "echo it talks; exec sleep 1000"];
    node.skep(&[&["service", "create", "-d", "--name", "web"], &program[..]].concat()).ok();
    wait_running(node, "web", 1);

    let mut terminal = Terminal::start(&below_shell(&node.command(&["ui"])), 24, 80).unwrap();
    wait_line(&terminal, "web ", &["1/1"]);
    node.skep(&["service", "scale", "-d", "web=2"]).ok();
    wait_line(&terminal, "web ", &["2/2"]);
    terminal.send("x").unwrap();
    wait_line(&terminal, "read-only", &["--allow-changes"]);
    terminal.send("\r").unwrap();
    wait_line(&terminal, "Tasks of service web (2)", &[]);
    wait_line(&terminal, "web.2 ", &["node1", "running"]);
    terminal.send("l").unwrap();
    wait_line(&terminal, "it talks", &[]);
    terminal.send("\u{1b}").unwrap();
    wait_line(&terminal, "web.1 ", &["running"]);
    terminal.send("s").unwrap();
    wait_line(&terminal, "read-only", &["shell"]);
    terminal.send("3").unwrap();
    wait_line(&terminal, "node1 ", &["ready", "active", "leader", "%"]);
    let job = ["--mode", "replicated-job", "--restart-condition", "none", "busybox", "false"];
    node.skep(&[&["service", "create", "-d", "--name", "work"], &job[..]].concat()).ok();
    terminal.send("1").unwrap();
    wait_line(&terminal, "work ", &["job-failed"]);
    terminal.send("7/work\r").unwrap();
    wait_line(&terminal, "job-failed ", &["work", "the job failed"]);
    terminal.send("\r").unwrap();
    wait_line(&terminal, "", &["--force"]);
    terminal.send("q").unwrap();
    ended_well(&mut terminal, 0);

    let mut terminal = Terminal::start(&below_shell(&node.command(&["ui", "--allow-changes"])), 24, 80).unwrap();
    wait_line(&terminal, "web ", &["2/2"]);
    terminal.send("\r").unwrap();
    wait_line(&terminal, "web.1 ", &["running"]);
    terminal.send("s").unwrap();
    terminal.expect("# ").unwrap();
    // Keys go to the shell for as long as it runs.
    terminal.send("echo in-$((40 + 2))-here; sleep 0.5; exit\n").unwrap();
    terminal.expect("in-42-here").unwrap();
    wait_line(&terminal, "web.1 ", &["running"]);
    terminal.send("\u{1b}").unwrap();
    wait_line(&terminal, "web ", &["2/2"]);
    terminal.send("c1\r").unwrap();
    wait_line(&terminal, "scale service web to 1? (y/N)", &[]);
    terminal.send("y").unwrap();
    wait_line(&terminal, "web ", &["1/1"]);
    wait_running(node, "web", 1);
    kill(client_of(&terminal), Signal::SIGTERM).unwrap();
    ended_well(&mut terminal, 143);
}

#[test]
fn terminal_ui_local_mode_shows_and_manages_containers() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["ui"]).fails_saying(1, &["needs a terminal", "'skep service ps'", "'skep ps'"]);
    let mut terminal =
        Terminal::start(&below_shell(&node.command(&["ui", "--local", "--allow-changes"])), 24, 80).unwrap();
    terminal.send("/seen-here\r").unwrap();
    wait_line(&terminal, "Containers (0)", &["seen-here"]);
    let script = "while echo it talks; do sleep 0.02; done";
    node.skep(&["run", "-d", "--name", "seen-here", "busybox", "sh", "-c", script]).ok();
    wait_line(&terminal, "seen-here ", &["running", "busybox"]);
    terminal.send("l").unwrap();
    wait_line(&terminal, "it talks", &[]);
    // Escape is handled even while log lines arrive continuously.
    terminal.send("\u{1b}").unwrap();
    wait_line(&terminal, "seen-here ", &["running"]);
    node.skep(&["kill", "seen-here"]).ok();
    wait_line(&terminal, "seen-here ", &["exited (137)"]);
    // Ctrl-Z, without a job control shell that could resume the process.
    terminal.send("\u{1a}").unwrap();
    terminal.send("2/busybox:latest\r").unwrap();
    wait_line(&terminal, "busybox:latest ", &[]);
    terminal.send("1/seen-here\r").unwrap();
    wait_line(&terminal, "seen-here ", &["exited (137)"]);
    // A confirmed action completes even if the user quits immediately.
    terminal.send("xyq").unwrap();
    ended_well(&mut terminal, 0);
    assert_eq!(node.skep(&["ps", "-aq", "--filter", "name=seen-here"]).ok(), "");
}
