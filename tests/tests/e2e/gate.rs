//! Tests of the scripts that decide whether `make check`, `make test` and CI pass.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use skep_tests::program::{self, Finished};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn shell(script: &str) -> Finished {
    let mut command = Command::new("bash");
    command.args(["-ec", script]).current_dir(REPOSITORY).env("CI_SCRIPTS", format!("{REPOSITORY}/.ci"));
    program::run(command.env_remove("CARGO_TARGET_DIR").env_remove("MAKEFLAGS")).unwrap()
}

fn sample_crate(source: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let manifest = "[package]\nname = 'sample'\nedition = '2024'\n[lib]\npath = 'lib.rs'\n[workspace]\n";
    fs::write(directory.path().join("Cargo.toml"), manifest).unwrap();
    fs::write(directory.path().join("lib.rs"), source).unwrap();
    directory
}

#[test]
fn warnings_fail_the_lint_but_not_the_build() {
    for (source, problem) in [
        ("pub fn f() {}", None),
        ("#![deny(dead_code)] fn f() {}", Some("is never used")),
        ("/// [`Missing`]\npub fn f() {}", Some("unresolved link")),
    ] {
        let directory = sample_crate(source);
        let run = |script| shell(&format!("cd '{}'; {script}", directory.path().display()));
        // The second build compiles nothing, as in `make check` after `make demo`.
        run("unset CARGO_BUILD_TARGET; export RUSTC_WORKSPACE_WRAPPER=$CI_SCRIPTS/rustc; cargo build --offline; \
             cargo build --offline --message-format json >target/debug/messages.json")
        .ok();
        for _ in 0..2 {
            let lint = run("\"$CI_SCRIPTS/lint\" target/debug/messages.json");
            assert_eq!(lint.code != 0, problem.is_some(), "{source}: {}", lint.stderr);
            assert!(lint.stderr.contains(problem.unwrap_or_default()), "{source}: {}", lint.stderr);
        }
    }
}

#[test]
fn any_failing_command_makes_the_parallel_ci_script_exit_with_code_1() {
    assert_eq!(shell(".ci/beside 'echo a' 'echo b' 'echo c'").ok(), "c\na\nb");
    for commands in ["false true true", "true false true", "true true false"] {
        assert_eq!(shell(&format!(".ci/beside {commands}")).code, 1, "{commands}");
    }
}

/// Runs `.ci/test` on a crate with this source.
fn run_sample_tests(source: &str, arguments: &str) -> Finished {
    let directory = sample_crate(source);
    fs::create_dir(directory.path().join("target")).unwrap();
    symlink(skep_tests::skep::target().join("tools"), directory.path().join("target/tools")).unwrap();
    shell(&format!(
        "cd '{}'; unset RUSTC_WORKSPACE_WRAPPER ${{!NEXTEST@}}; CARGO_TARGET_DIR=target \"$CI_SCRIPTS/test\" --offline {arguments}",
        directory.path().display()
    ))
}

#[test]
fn ci_test_filter_matching_no_test_fails() {
    let source = "#[test] fn passes() {}";
    run_sample_tests(source, "passes").ok();
    run_sample_tests(source, "mistyped").fails_saying(4, &["no tests to run"]);
}

#[test]
fn ci_gives_each_test_a_process_and_reports_its_time_even_after_a_failure() {
    let source = "static ONCE: std::sync::OnceLock<()> = std::sync::OnceLock::new();
        #[test] fn fails() -> Result<(), ()> { Err(()) }
        #[test] fn first() { ONCE.set(()).unwrap() }
        #[test] fn second() { ONCE.set(()).unwrap() }";
    let run = run_sample_tests(source, "--color never");
    let timed = regex::Regex::new(r"(?m)^ *\d+\.\d  sample (fails|first|second)$").unwrap();
    assert_eq!(timed.find_iter(&run.stdout).count(), 3, "{run}");
    run.fails_saying(100, &["2 passed", "1 failed"]);
}

/// Guards `TEST_PROGRAMS` in the Makefile. nextest cannot run doctests, so a crate that enables them needs a `cargo test --doc` there.
#[test]
fn make_test_selects_every_target_that_has_tests() {
    let query = r#"[.packages[] | .targets[]
        | ((.kind[0] | IN("lib", "test")) or (.name | IN("skep", "skep-client"))) as $selected
        | select(.doctest or (.test and ($selected | not))).name]"#;
    assert_eq!(shell(&format!("cargo metadata --offline --no-deps --format-version 1 | jq -c '{query}'")).ok(), "[]");
}

#[test]
fn xterm_is_unpacked_only_with_the_pinned_checksum_and_downloaded_once() {
    let directory = tempfile::tempdir().unwrap();
    let run = |script: &str| shell(&format!("cd '{}'; {script}", directory.path().display()));
    run(r#"mkdir -p bin package registry/@a; cp "$CI_SCRIPTS/../cli/dashboard/xterm/fetch" .
        printf '%s\n' '#!/bin/bash' 'cp "registry/${@: -1}" "${@: -2:1}/b.tgz" && echo b.tgz' >bin/npm; chmod +x bin/npm
        echo pinned >package/file; tar -czf pinned package
        echo other >package/file; tar -czf other package
        echo "@a/b 1.0.0 MIT $(sha512sum <pinned | cut -d' ' -f1)" >packages.txt"#)
    .ok();
    let fetch = || run("PATH=$PWD/bin:$PATH ./fetch out");
    fetch().fails_saying(1, &["cannot download @a/b 1.0.0", "SKEP_BUILD_XTERM="]);
    run("cp other registry/@a/b@1.0.0").ok();
    fetch().fails_saying(1, &["does not have the checksum"]);
    run("test ! -e out/@a; cp pinned registry/@a/b@1.0.0").ok();
    fetch().ok();
    assert_eq!(run("rm -r registry; cat out/@a/b/file").ok(), "pinned");
    fetch().ok();
}

#[test]
fn ci_cache_keeps_only_current_dependencies() {
    let cache = tempfile::tempdir().unwrap();
    let run = |script| {
        let directory = "$CARGO_TARGET_DIR/$(uname -m)-unknown-linux-gnu/quick/.fingerprint";
        let script = format!("mkdir -p {directory}; cd {directory}; {script}");
        shell(&format!("SKEP_CI_CACHE='{}' .ci/with-cache sh -ec '{script}'", cache.path().display()))
    };
    run("mkdir tokio-1 skep-net-1").ok();
    run("test $(ls) = tokio-1; echo outdated >$CARGO_TARGET_DIR/dependencies.key").ok();
    run("test ! -e tokio-1").ok();
    assert_eq!(run("exit 3").code, 3);
}

/// Otherwise `make unit` compiles dependencies a second time. The remedy is a dev-dependency in cli/Cargo.toml.
#[test]
fn cli_package_selects_same_cargo_features_as_workspace() {
    let features = |selection| -> BTreeSet<String> {
        let tree = shell(&format!("cargo tree --locked --offline --prefix none --format '{{p}} {{f}}' {selection}"));
        tree.ok().lines().map(|line| line.replace("(*)", "").trim().to_owned()).collect()
    };
    assert_eq!(&features("-p skep-cli") - &features("--workspace"), BTreeSet::new());
}

#[test]
fn make_test_all_boots_every_virtual_machine() {
    let commands = shell("ARCHES= PART= make --dry-run test-all | grep /skep-vm").ok();
    let source = fs::read_to_string(format!("{REPOSITORY}/tests/src/bin/vm/machines.rs")).unwrap();
    let (_, list) = source.split_once("fn all()").unwrap();
    let names = list.split("Machine::new(\"").skip(1).map(|rest| rest.split('"').next().unwrap());
    let booted = commands.lines().flat_map(|line| line.split_once("skep-vm\"").unwrap().1.split_whitespace());
    assert_eq!(names.chain(["--vagrant"]).collect::<BTreeSet<_>>(), booted.collect());
}
