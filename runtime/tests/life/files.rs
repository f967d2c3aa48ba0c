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
    ("container_has_dockerenv_and_mtab_that_diff_omits", container_has_dockerenv_and_mtab_that_diff_omits),
    ("access_to_stopped_container_files_waits_for_shim_exit", access_to_stopped_container_files_waits_for_shim_exit),
    (
        "read_only_container_cannot_write_hosts_hostname_or_resolv_conf",
        read_only_container_cannot_write_hosts_hostname_or_resolv_conf,
    ),
    ("auto_created_bind_source_is_recreated_at_start", auto_created_bind_source_is_recreated_at_start),
    ("memory_file_is_executable_only_if_its_mode_allows", memory_file_is_executable_only_if_its_mode_allows),
];

fn container_has_dockerenv_and_mtab_that_diff_omits(node: &Node) {
    let id = node.run(&node.shell("stat -c '%a %s' /.dockerenv; readlink /etc/mtab; grep -c ' / overlay ' /etc/mtab"));
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "755 0\n/proc/mounts\n1\n");
    let mut changed = Vec::new();
    let mut on_change = |change: &Change<'_>| {
        changed.push(change.path.to_owned());
        Ok(())
    };
    node.runtime.changes(&id, &mut on_change).unwrap();
    assert!(changed.is_empty(), "{changed:?}");
}

/// A slow shim may still be releasing resources after the container is recorded as exited.
fn access_to_stopped_container_files_waits_for_shim_exit(node: &Node) {
    let id = node.run(&node.shell("touch /made"));
    node.until(&id, |state| state.status == Status::Exited && state.shim.is_none());
    let mut shim = Command::new("sh").args(["-c", "read line; sleep 0.3"]).stdin(Stdio::piped()).spawn().unwrap();
    let pid = i32::try_from(shim.id()).unwrap();
    let path = node.runtime.roots().root.join("containers").join(&id).join("state.json");
    let mut state: serde_json::Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    state["shim"] = serde_json::json!({"pid": pid, "start_time": start_ticks(pid).unwrap()});
    fs::write(&path, state.to_string()).unwrap();
    shim.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    let mut shim_was_alive = None;
    let mut on_change = |_: &Change<'_>| {
        shim_was_alive = Some(start_ticks(pid).is_some());
        Ok(())
    };
    node.runtime.changes(&id, &mut on_change).unwrap();
    assert_eq!(shim_was_alive, Some(false));
    shim.wait().unwrap();
}

fn read_only_container_cannot_write_hosts_hostname_or_resolv_conf(node: &Node) {
    let script = "for file in hosts hostname resolv.conf; do echo x >> /etc/$file && echo $file; done; true";
    for (read_only, written) in [(false, "hosts\nhostname\nresolv.conf\n"), (true, "")] {
        let mut config = node.shell(script);
        config.read_only = read_only;
        let id = node.run(&config);
        assert_eq!(node.runtime.wait(&id).unwrap(), 0);
        assert_eq!(node.log(&id, LogStream::Stdout), written);
    }
}

fn auto_created_bind_source_is_recreated_at_start(node: &Node) {
    let [created, existing] = ["made", "given"].map(|name| node.directory.path().join(name));
    fs::create_dir(&existing).unwrap();
    let mut config = node.config(&["sleep", "1000"]);
    config.mounts = vec![bind(&created, "/made", true), bind(&existing, "/given", false)];
    let id = node.run(&config);
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    // Remove the source, as a reboot does on a tmpfs.
    fs::remove_dir(&created).unwrap();
    node.runtime.start(&id).unwrap();
    assert!(created.is_dir());
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    fs::remove_dir(&existing).unwrap();
    let error = node.runtime.start(&id).unwrap_err().to_string();
    assert!(error.contains("bind source path does not exist") && !existing.exists(), "{error}");
}

fn memory_file_is_executable_only_if_its_mode_allows(node: &Node) {
    let file = |target: &str, mode| MemoryFile { target: target.to_owned(), uid: 0, gid: 0, mode };
    let mut config = node.config(&["/entry"]);
    config.memory_files = vec![file("/entry", 0o555), file("/text", 0o444)];
    let contents = [b"#!/bin/sh\n/text || echo refused\n".to_vec(), b"#!/bin/sh\n".to_vec()];
    let id = node.create(&config);
    node.runtime.start_with(&id, StartOptions { contents: &contents, lease: None }).unwrap();
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "refused\n");
}
