//! Client libraries that use skep as a Docker daemon. Each has its own test program in `tests/clients`.

use std::process::Command;

use skep_tests::Lab;
use skep_tests::api::{Api, client, finish, script};

/// Debian's Python, which finds Debian's libraries.
const PYTHON: &str = "/usr/bin/python3";

fn succeeds(name: &str, language: &str, file: &str, prepare: impl Fn(&mut Command)) {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), name).unwrap();
    succeeds_with(&lab, &api, [language, file, name], prepare);
}

/// Runs a program from `tests/clients`, whose final output reports success.
fn succeeds_with(lab: &Lab, api: &Api, [language, file, name]: [&str; 3], prepare: impl Fn(&mut Command)) {
    let mut command = api.command(language);
    command.arg(script(file)).arg(lab.registry.address.to_string()).arg(name);
    prepare(&mut command);
    assert!(finish(&mut command).ok().ends_with("ok"));
}

/// Runs the libraries' tests against the swarm that the node behind `api` manages.
pub(crate) fn drive_swarm(lab: &Lab, api: &Api) {
    succeeds_with(lab, api, [PYTHON, "docker_py.py", "py-old"], |_| ());
    if skep_tests::api::is_test_all() {
        drive_swarm_with_current_libraries(lab, api);
    }
}

fn drive_swarm_with_current_libraries(lab: &Lab, api: &Api) {
    let (libraries, modules) = (client("python").unwrap(), client("node/node_modules").unwrap());
    let prepare = |command: &mut Command| _ = command.env("PYTHONPATH", &libraries);
    succeeds_with(lab, api, [PYTHON, "docker_py.py", "py-new"], prepare);
    succeeds_with(lab, api, ["node", "dockerode.js", "dockerode"], |command| _ = command.env("NODE_PATH", &modules));
}

#[test]
fn debian_docker_py_works_against_api() {
    succeeds("py-old", PYTHON, "docker_py.py", |_| ());
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn latest_docker_py_works_against_api() {
        let libraries = client("python").unwrap();
        succeeds("py-new", PYTHON, "docker_py.py", |command| _ = command.env("PYTHONPATH", &libraries));
    }

    #[test]
    fn python_testcontainers_works_against_api() {
        let libraries = client("python").unwrap();
        succeeds("tc", PYTHON, "testcontainers_py.py", |command| {
            // Disable the Ryuk container reaper, whose image is not in the lab.
            command
                .env("PYTHONPATH", &libraries)
                .env("TESTCONTAINERS_RYUK_DISABLED", "true")
                .env("TC_POOLING_INTERVAL", "0.1")
                .env("TC_MAX_TRIES", "600");
        });
    }

    #[test]
    fn dockerode_works_against_api() {
        let modules = client("node/node_modules").unwrap();
        succeeds("dockerode", "node", "dockerode.js", |command| _ = command.env("NODE_PATH", &modules));
    }
}
