//! Tests of health checks: their results, their cost and what they block.

use std::fs;

use skep_runtime::StopOptions;
use skep_runtime::config::HealthCheck;
use skep_runtime::state::{ContainerState, HealthStatus};

use crate::fixture::{Case, Node, bind};

pub(crate) const ALL: &[Case] = &[
    ("health_is_found_out", health_is_found_out),
    ("only_news_of_the_health_is_written_to_the_disk", only_news_of_the_health_is_written_to_the_disk),
    ("a_probe_whose_program_cannot_be_opened_holds_nobody_up", a_probe_whose_program_cannot_be_opened_holds_nobody_up),
];

fn every_moment(test: &[&str]) -> HealthCheck {
    let test = test.iter().map(|word| (*word).to_owned()).collect();
    HealthCheck { test, interval_ns: 100_000_000, retries: 2, ..HealthCheck::default() }
}

fn is(wanted: HealthStatus) -> impl Fn(&ContainerState) -> bool {
    move |state| state.health.as_ref().is_some_and(|health| health.status == wanted)
}

fn health_is_found_out(node: &Node) {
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

fn only_news_of_the_health_is_written_to_the_disk(node: &Node) {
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
    assert!(node.state(&id).health.unwrap().log.len() >= 4, "all of it is on record in the end");
}

fn a_probe_whose_program_cannot_be_opened_holds_nobody_up(node: &Node) {
    let programs = node.directory.path().join("programs");
    fs::create_dir(&programs).unwrap();
    fs::copy("/bin/busybox", programs.join("true")).unwrap();
    let held = lease::hold(&programs.join("true"));
    let mut config = node.config(&["sleep", "1000"]);
    config.mounts = vec![bind(&programs, "/programs", false)];
    config.health = Some(HealthCheck { timeout_ns: 1_000_000_000, ..every_moment(&["CMD", "/programs/true"]) });
    let id = node.run(&config);
    let state = node.until(&id, |state| state.health.as_ref().is_some_and(|health| !health.log.is_empty()));
    let said = &state.health.unwrap().log[0].output;
    assert!(said.contains("exceeded timeout"), "{said}");
    drop(held);
    node.until(&id, is(HealthStatus::Healthy));
}

mod lease {
    //! A file that cannot be opened for a while, as on a server that does not answer.
    #![allow(unsafe_code)]

    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::path::Path;

    /// From fcntl.h.
    const F_SETSIG: libc::c_int = 10;

    /// Whoever opens the file waits as long as the result lives, but no longer than 45 seconds.
    pub(super) fn hold(path: &Path) -> File {
        let file = File::open(path).unwrap();
        let control = |command, argument: libc::c_int| {
            // SAFETY: both commands take an integer.
            let done = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
            assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
        };
        // Told of others by the signal that is usual, this process would end.
        control(F_SETSIG, libc::SIGURG);
        control(libc::F_SETLEASE, libc::F_WRLCK);
        file
    }
}
