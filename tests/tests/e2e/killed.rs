//! `kill -9` before each step of a command and of the shim that it starts: the next command reads or repairs the leftover state.

use std::collections::BTreeMap;
use std::fs;
use std::iter::successors;
use std::process::Command;
use std::time::Duration;

use skep_tests::program::{Finished, start};
use skep_tests::{Lab, Node, wait_until};

/// The system calls that change state on disk, in the kernel or in another process.
const STEPS: &str = "rename,renameat,renameat2,fsync,fdatasync,mkdir,mkdirat,rmdir,unlink,unlinkat,symlink,symlinkat,\
                     mount,umount2,pivot_root,setns,clone,clone3,sendmsg";
const NAME: &str = "victim";

/// Runs `skep` with `arguments` under strace until all its descendants have exited, and also returns the trace.
pub(crate) fn traced(node: &Node, options: &[&str], arguments: &[&str]) -> (Finished, String) {
    let log = node.home.join("strace");
    let mut strace = Command::new("/usr/bin/strace");
    strace.args(["-f", "-q", "-o"]).arg(&log).args(options);
    let running = start(&mut node.command_by(strace, arguments)).unwrap();
    (running.finish(Duration::from_secs(60)).unwrap(), fs::read_to_string(log).unwrap())
}

/// For each system call, the highest count in any one process.
fn counted(log: &str) -> BTreeMap<String, u32> {
    let mut calls: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    for line in log.lines() {
        let mut fields = line.split_whitespace();
        if let (Some(pid), Some((call, _))) = (fields.next(), fields.next().and_then(|field| field.split_once('('))) {
            *calls.entry((call, pid)).or_default() += 1;
        }
    }
    let mut max_counts = BTreeMap::new();
    for ((call, _), count) in calls {
        let before = max_counts.entry(call.to_owned()).or_default();
        *before = count.max(*before);
    }
    max_counts
}

/// Runs `command` repeatedly, each time killing a process before a different step: the first, second, fourth and so on of each system call.
/// The command `before` sets up its preconditions.
fn walk(node: &Node, before: &[&str], command: &[&str]) {
    let prepare = || {
        if !before.is_empty() {
            node.skep(before).ok();
        }
    };
    prepare();
    let (finished, log) = traced(node, &["-e", &format!("trace={STEPS}")], command);
    finished.ok();
    assert_works(node, "nobody was killed");
    let mut kills = 0;
    for (call, max_count) in counted(&log) {
        for time in successors(Some(1), |time| Some(time * 2)).take_while(|time| *time <= max_count) {
            prepare();
            let kill = format!("inject={call}:signal=KILL:when={time}");
            let (finished, log) = traced(node, &["-e", &format!("trace={call}"), "-e", &kill], command);
            kills += u32::from(finished.code == 137 || log.contains("+++ killed by SIGKILL +++"));
            assert_works(node, &format!("killed before {call} number {time}:\n{finished}"));
        }
    }
    assert!(kills > 0, "nobody was killed in {command:?}");
    wait_until(Duration::from_secs(30), "everything to be gone", || {
        let leftovers = node.leftovers();
        leftovers.is_empty().then_some(()).ok_or(format!("{command:?} has left {leftovers:#?}"))
    });
}

/// Asserts that containers can be listed, the test's container can be removed, and its name can be reused. `context` is added to failure
/// messages.
fn assert_works(node: &Node, context: &str) {
    node.skep(&["ps", "-a"]).ok();
    let removed = node.skep(&["rm", "-f", "-v", NAME]);
    assert!(removed.code == 0 || removed.stderr.contains("No such container"), "{removed}\n{context}");
    let run = node.skep(&["run", "--rm", "--name", NAME, "busybox", "echo", "fine"]);
    assert!(run.code == 0 && run.stdout == "fine\n", "{run}\n{context}");
}

#[test]
fn next_command_repairs_container_state_after_sigkill_at_any_step_of_a_command() {
    let lab = Lab::new(3).unwrap();
    let create = ["create", "--name", NAME, "-v", "/data", "-p", "8080:80", "busybox", "true"];
    let run = ["run", "-d", "--name", NAME, "-v", "/data", "busybox", "sleep", "1000"];
    lab.nodes.iter().for_each(|node| _ = node.skep(&["pull", "-q", "busybox"]).ok());
    std::thread::scope(|scope| {
        scope.spawn(|| walk(lab.node(1), &["rmi", "-f", "busybox"], &["pull", "-q", "busybox"]));
        // This includes all of the shim's steps until its container exits.
        scope.spawn(|| walk(lab.node(2), &create, &["start", NAME]));
        scope.spawn(|| {
            let node = lab.node(3);
            walk(node, &[], &create);
            assert_eq!(node.skep(&["volume", "ls", "-q"]).ok(), "");
            walk(node, &run, &["exec", NAME, "true"]);
            walk(node, &run, &["stop", "-t", "0", NAME]);
            walk(node, &run, &["rm", "-f", "-v", NAME]);
        });
    });
}
