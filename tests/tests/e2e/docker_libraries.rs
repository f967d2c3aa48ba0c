//! Libraries that take skep for a docker daemon. What each does is a program of its own, in `tests/clients`.

use std::process::Command;

use skep_tests::Lab;
use skep_tests::api::{Api, client, finish, script};

/// Debian's, by which Debian's libraries are found.
const PYTHON: &str = "/usr/bin/python3";

fn succeeds(name: &str, language: &str, file: &str, prepare: impl Fn(&mut Command)) {
    let lab = Lab::shared(1);
    let api = Api::serve(lab.node(1), name).unwrap();
    succeeds_with(&lab, &api, [language, file, name], prepare);
}

/// Runs a program of `tests/clients`, which says at last that all went well.
fn succeeds_with(lab: &Lab, api: &Api, [language, file, name]: [&str; 3], prepare: impl Fn(&mut Command)) {
    let mut command = api.command(language);
    command.arg(script(file)).arg(lab.registry.address.to_string()).arg(name);
    prepare(&mut command);
    assert!(finish(&mut command).ok().ends_with("ok"));
}

/// What they do to a swarm that the node behind `api` manages.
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
fn docker_py_of_debian() {
    succeeds("py-old", PYTHON, "docker_py.py", |_| ());
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn docker_py_of_today() {
        let libraries = client("python").unwrap();
        succeeds("py-new", PYTHON, "docker_py.py", |command| _ = command.env("PYTHONPATH", &libraries));
    }

    #[test]
    fn testcontainers() {
        let libraries = client("python").unwrap();
        succeeds("tc", PYTHON, "testcontainers_py.py", |command| {
            // What else removes its containers is an image that the lab has not.
            command
                .env("PYTHONPATH", &libraries)
                .env("TESTCONTAINERS_RYUK_DISABLED", "true")
                .env("TC_POOLING_INTERVAL", "0.1")
                .env("TC_MAX_TRIES", "600");
        });
    }

    #[test]
    fn dockerode() {
        let modules = client("node/node_modules").unwrap();
        succeeds("dockerode", "node", "dockerode.js", |command| _ = command.env("NODE_PATH", &modules));
    }
}
