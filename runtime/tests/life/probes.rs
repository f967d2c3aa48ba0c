//! Tests of health checks: their results, their cost and what they block.

use std::fs;

use skep_runtime::StopOptions;
use skep_runtime::config::HealthCheck;
use skep_runtime::state::{ContainerState, HealthStatus};

use crate::fixture::{Case, Node, bind};

pub(crate) const ALL: &[Case] = &[
    ("health_probes_set_healthy_and_unhealthy_status", health_probes_set_healthy_and_unhealthy_status),
    ("unchanged_health_status_does_not_rewrite_state_json", unchanged_health_status_does_not_rewrite_state_json),
    (
        "health_probe_blocked_opening_its_executable_does_not_block_shim",
        health_probe_blocked_opening_its_executable_does_not_block_shim,
    ),
];

fn every_moment(test: &[&str]) -> HealthCheck {
    let test = test.iter().map(|arg| (*arg).to_owned()).collect();
    HealthCheck { test, interval_ns: 100_000_000, retries: 2, ..HealthCheck::default() }
}

fn is(expected: HealthStatus) -> impl Fn(&ContainerState) -> bool {
    move |state| state.health.as_ref().is_some_and(|health| health.status == expected)
}

fn health_probes_set_healthy_and_unhealthy_status(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.health = Some(every_moment(&["CMD-SHELL", "echo looked; test ! -e /sick"]));
    let id = node.run(&config);
    let state = node.until(&id, is(HealthStatus::Healthy));
    assert_eq!(state.health.unwrap().log[0].output, "looked\n");
    assert_eq!(node.exec(&id, &["touch", "/sick"]).status.code(), Some(0));
    let state = node.until(&id, is(HealthStatus::Unhealthy));
    assert!(state.health.unwrap().failing_streak >= 2);
    let listed = node.runtime.list(false).unwrap().remove(0);
    assert_eq!(listed.state.health.map(|health| health.status), Some(HealthStatus::Unhealthy));
}

fn unchanged_health_status_does_not_rewrite_state_json(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.health = Some(every_moment(&["CMD", "true"]));
    let id = node.run(&config);
    let path = node.runtime.roots().root.join("containers").join(&id).join("state.json");
    let written_after = |probes| {
        node.until(&id, |state| state.health.as_ref().is_some_and(|health| health.log.len() >= probes));
        fs::metadata(&path).unwrap().modified().unwrap()
    };
    assert_eq!(written_after(2), written_after(4));
    node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
    assert!(node.state(&id).health.unwrap().log.len() >= 4, "the final state must include the health check log");
}

fn health_probe_blocked_opening_its_executable_does_not_block_shim(node: &Node) {
    let programs = node.directory.path().join("programs");
    fs::create_dir(&programs).unwrap();
    fs::copy("/bin/busybox", programs.join("true")).unwrap();
    let file_lease = lease::hold(&programs.join("true"));
    let mut config = node.config(&["sleep", "1000"]);
    config.mounts = vec![bind(&programs, "/programs", false)];
    config.health = Some(HealthCheck { timeout_ns: 1_000_000_000, ..every_moment(&["CMD", "/programs/true"]) });
    let id = node.run(&config);
    let state = node.until(&id, |state| state.health.as_ref().is_some_and(|health| !health.log.is_empty()));
    let message = &state.health.unwrap().log[0].output;
    assert!(message.contains("exceeded timeout"), "{message}");
    drop(file_lease);
    node.until(&id, is(HealthStatus::Healthy));
}

mod lease {
    //! Makes opening a file block for a while, as on an unresponsive server.
    #![allow(unsafe_code)]

    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::path::Path;

    /// The value of `F_SETSIG` in fcntl.h.
    const F_SETSIG: libc::c_int = 10;

    /// Takes a lease: opening the file blocks until the result is dropped, for at most 45 seconds.
    pub(super) fn hold(path: &Path) -> File {
        let file = File::open(path).unwrap();
        let control = |command, argument: libc::c_int| {
            // SAFETY: both commands take an integer.
            let done = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
            assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
        };
        // The default lease-break signal, `SIGIO`, would kill this process.
        control(F_SETSIG, libc::SIGURG);
        control(libc::F_SETLEASE, libc::F_WRLCK);
        file
    }
}
