//! The effect of `make` on the host: it unpacks missing packages under target/, and installs nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use skep_tests::program;

fn repository() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).canonicalize().unwrap()
}

#[test]
fn ci_deps_script_unpacks_missing_demo_packages_without_installing_them() {
    let directory = tempfile::tempdir().unwrap();
    let stub = |name: &str, script: &str| program::script(&directory.path().join(name), script).unwrap();
    // Only curl is installed. apt would add a dependency, and remove a package.
    stub("dpkg-query", "for last; do :; done; [ $last = curl ] && printf installed");
    let plan = "case $* in *--simulate*) printf 'Remv busybox\\nInst nginx (1)\\nInst nginx-common (1)\\n';; esac";
    stub("apt-get", &format!("echo \"$@\" >>'{}/calls'\n{plan}", directory.path().display()));
    let deps = || {
        let mut command = Command::new(repository().join(".ci/deps"));
        command.arg("demo").env("CARGO_TARGET_DIR", directory.path().join("target"));
        let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
        program::run(command.env("PATH", path)).unwrap().ok()
    };
    assert!(deps().contains("nginx nginx-common"));
    let calls = fs::read_to_string(directory.path().join("calls")).unwrap();
    assert!(calls.lines().all(|call| !call.contains(" install ") || call.contains("--simulate")), "{calls}");
    assert!(calls.contains("busybox-static") && calls.contains("download nginx nginx-common"), "{calls}");
    assert!(["curl", "docker.io", "qemu", "containerd"].iter().all(|package| !calls.contains(package)), "{calls}");
    assert_eq!(deps(), "", "the second time there is nothing to do");
}

#[test]
fn makefile_adds_sbin_directories_to_path() {
    let mut command = Command::new("make");
    command.args(["--silent", "--eval", "path: ; @echo $$PATH", "path"]).current_dir(repository());
    let path = program::run(command.env("PATH", "/usr/local/bin:/usr/bin:/bin")).unwrap().ok();
    let directories: Vec<&str> = path.split(':').collect();
    assert!(directories.contains(&"/usr/sbin") && directories.contains(&"/sbin"), "{path}");
}
