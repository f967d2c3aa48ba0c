//! Tests of the files that containers get in addition to the image's.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use skep_common::procfs::start_ticks;
use skep_runtime::config::MemoryFile;
use skep_runtime::state::Status;
use skep_runtime::{Change, LogStream, StartOptions, StopOptions};

use crate::fixture::{Case, Node, bind};

pub(crate) const ALL: &[Case] = &[
    ("a_container_knows_that_it_is_one_and_nobody_calls_it_changed", a_container_knows_that_it_is_one),
    ("files_at_rest_are_looked_at_once_the_shim_is_gone", files_at_rest_are_looked_at_once_the_shim_is_gone),
    ("a_container_that_may_only_read_cannot_change_its_names", a_container_that_may_only_read_cannot_change_its_names),
    ("a_source_that_is_gone_is_made_again", a_source_that_is_gone_is_made_again),
    ("a_file_in_memory_is_a_program_by_its_mode", a_file_in_memory_is_a_program_by_its_mode),
];

fn a_container_knows_that_it_is_one(node: &Node) {
    let id = node.run(&node.shell("stat -c '%a %s' /.dockerenv; readlink /etc/mtab; grep -c ' / overlay ' /etc/mtab"));
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "755 0\n/proc/mounts\n1\n");
    let mut changed = Vec::new();
    let mut tell = |change: &Change<'_>| {
        changed.push(change.path.to_owned());
        Ok(())
    };
    node.runtime.changes(&id, &mut tell).unwrap();
    assert!(changed.is_empty(), "{changed:?}");
}

/// A slow one still gives back what the container had when that is on record as ended.
fn files_at_rest_are_looked_at_once_the_shim_is_gone(node: &Node) {
    let id = node.run(&node.shell("touch /made"));
    node.until(&id, |state| state.status == Status::Exited && state.shim.is_none());
    let mut shim = Command::new("sh").args(["-c", "read line; sleep 0.3"]).stdin(Stdio::piped()).spawn().unwrap();
    let pid = i32::try_from(shim.id()).unwrap();
    let path = node.runtime.roots().root.join("containers").join(&id).join("state.json");
    let mut state: serde_json::Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    state["shim"] = serde_json::json!({"pid": pid, "start_time": start_ticks(pid).unwrap()});
    fs::write(&path, state.to_string()).unwrap();
    shim.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    let mut was_there = None;
    let mut tell = |_: &Change<'_>| {
        was_there = Some(start_ticks(pid).is_some());
        Ok(())
    };
    node.runtime.changes(&id, &mut tell).unwrap();
    assert_eq!(was_there, Some(false));
    shim.wait().unwrap();
}

fn a_container_that_may_only_read_cannot_change_its_names(node: &Node) {
    let script = "for file in hosts hostname resolv.conf; do echo x >> /etc/$file && echo $file; done; true";
    for (read_only, written) in [(false, "hosts\nhostname\nresolv.conf\n"), (true, "")] {
        let mut config = node.shell(script);
        config.read_only = read_only;
        let id = node.run(&config);
        assert_eq!(node.runtime.wait(&id).unwrap(), 0);
        assert_eq!(node.log(&id, LogStream::Stdout), written);
    }
}

fn a_source_that_is_gone_is_made_again(node: &Node) {
    let [made, given] = ["made", "given"].map(|name| node.directory.path().join(name));
    fs::create_dir(&given).unwrap();
    let mut config = node.config(&["sleep", "1000"]);
    config.mounts = vec![bind(&made, "/made", true), bind(&given, "/given", false)];
    let id = node.run(&config);
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    // As a reboot does with what is in memory.
    fs::remove_dir(&made).unwrap();
    node.runtime.start(&id).unwrap();
    assert!(made.is_dir());
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    fs::remove_dir(&given).unwrap();
    let error = node.runtime.start(&id).unwrap_err().to_string();
    assert!(error.contains("bind source path does not exist") && !given.exists(), "{error}");
}

fn a_file_in_memory_is_a_program_by_its_mode(node: &Node) {
    let file = |target: &str, mode| MemoryFile { target: target.to_owned(), uid: 0, gid: 0, mode };
    let mut config = node.config(&["/entry"]);
    config.memory_files = vec![file("/entry", 0o555), file("/text", 0o444)];
    let contents = [b"#!/bin/sh\n/text || echo refused\n".to_vec(), b"#!/bin/sh\n".to_vec()];
    let id = node.create(&config);
    node.runtime.start_with(&id, StartOptions { contents: &contents, lease: None }).unwrap();
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "refused\n");
}
