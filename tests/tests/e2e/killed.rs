//! `kill -9` before each step of a command and of the shim that it starts: the next command reads or repairs what is left.

use std::collections::BTreeMap;
use std::fs;
use std::iter::successors;
use std::process::Command;
use std::time::Duration;

use skep_tests::program::{Finished, start};
use skep_tests::{Lab, Node, wait_until};

/// The system calls after which the disk, the kernel or another process knows more than before.
const STEPS: &str = "rename,renameat,renameat2,fsync,fdatasync,mkdir,mkdirat,rmdir,unlink,unlinkat,symlink,symlinkat,\
                     mount,umount2,pivot_root,setns,clone,clone3,sendmsg";
const NAME: &str = "victim";

/// `skep` with `arguments`, and all that it starts, to the end of the last of them; and what strace has written down meanwhile.
pub(crate) fn traced(node: &Node, options: &[&str], arguments: &[&str]) -> (Finished, String) {
    let log = node.home.join("strace");
    let mut strace = Command::new("/usr/bin/strace");
    strace.args(["-f", "-q", "-o"]).arg(&log).args(options);
    let running = start(&mut node.command_by(strace, arguments)).unwrap();
    (running.finish(Duration::from_secs(60)).unwrap(), fs::read_to_string(log).unwrap())
}

/// How often each system call was made by the process that made it most often.
fn counted(log: &str) -> BTreeMap<String, u32> {
    let mut calls: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    for line in log.lines() {
        let mut words = line.split_whitespace();
        if let (Some(pid), Some((call, _))) = (words.next(), words.next().and_then(|word| word.split_once('('))) {
            *calls.entry((call, pid)).or_default() += 1;
        }
    }
    let mut most = BTreeMap::new();
    for ((call, _), count) in calls {
        let before = most.entry(call.to_owned()).or_default();
        *before = count.max(*before);
    }
    most
}

/// Has `command` do its work again and again, each time with another process killed before another step: the first, the
/// second, the fourth and so on of its kind. The command `before` makes what it needs.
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
    for (call, most) in counted(&log) {
        for time in successors(Some(1), |time| Some(time * 2)).take_while(|time| *time <= most) {
            prepare();
            let kill = format!("inject={call}:signal=KILL:when={time}");
            let (finished, log) = traced(node, &["-e", &format!("trace={call}"), "-e", &kill], command);
            kills += u32::from(finished.code == 137 || log.contains("+++ killed by SIGKILL +++"));
            assert_works(node, &format!("killed before {call} number {time}:\n{finished}"));
        }
    }
    assert!(kills > 0, "nobody was killed in {command:?}");
    wait_until(Duration::from_secs(30), "everything to be gone", || {
        let left = node.leftovers();
        left.is_empty().then_some(()).ok_or(format!("{command:?} has left {left:#?}"))
    });
}

/// Whatever `happened`, containers are listed, the one that it was about is removed, and another one has its name.
fn assert_works(node: &Node, happened: &str) {
    node.skep(&["ps", "-a"]).ok();
    let removed = node.skep(&["rm", "-f", "-v", NAME]);
    assert!(removed.code == 0 || removed.stderr.contains("No such container"), "{removed}\n{happened}");
    let run = node.skep(&["run", "--rm", "--name", NAME, "busybox", "echo", "fine"]);
    assert!(run.code == 0 && run.stdout == "fine\n", "{run}\n{happened}");
}

#[test]
fn a_command_may_be_killed_before_each_of_its_steps() {
    let lab = Lab::new(3).unwrap();
    let create = ["create", "--name", NAME, "-v", "/data", "-p", "8080:80", "busybox", "true"];
    let run = ["run", "-d", "--name", NAME, "-v", "/data", "busybox", "sleep", "1000"];
    lab.nodes.iter().for_each(|node| _ = node.skep(&["pull", "-q", "busybox"]).ok());
    std::thread::scope(|scope| {
        scope.spawn(|| walk(lab.node(1), &["rmi", "-f", "busybox"], &["pull", "-q", "busybox"]));
        // With all that the shim does until its container is gone.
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
