//! Debian's container engines, with skep instead of runc.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use skep_tests::{Finished, program, skep, wait_until};

use crate::oci::{Bench, remove_cgroup};

/// A symlink with the name under which skep acts as an OCI runtime.
fn runtime(bench: &Bench) -> PathBuf {
    let link = bench.path("skep-oci");
    symlink(skep::binary().unwrap(), &link).unwrap();
    link
}

struct Podman {
    bench: Bench,
    runtime: PathBuf,
}

impl Podman {
    fn run(&self, args: &[&str]) -> Finished {
        let mut command = Command::new("podman");
        for (flag, name) in [("--root", "storage"), ("--runroot", "run"), ("--tmpdir", "tmp")] {
            command.arg(flag).arg(self.bench.path(name));
        }
        command.args([
            "--storage-driver",
            "vfs",
            "--cgroup-manager",
            "cgroupfs",
            "--events-backend",
            "file",
            "--runtime",
        ]);
        self.bench.finish(command.arg(&self.runtime).args(args).env("TMPDIR", self.bench.directory.path()))
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        self.run(&["rm", "--all", "--force", "--time", "0"]);
        ["libpod_parent/conmon", "libpod_parent"].into_iter().for_each(remove_cgroup);
    }
}

/// A private containerd for one test.
struct Containerd {
    bench: Bench,
    runtime: PathBuf,
    daemon: Child,
}

impl Containerd {
    fn start() -> Self {
        let bench = Bench::new();
        let path = |name: &str| bench.path(name).display().to_string();
        let (root, state, socket, ttrpc) = (path("root"), path("daemon"), path("sock"), path("ttrpc"));
        let config = format!(
            "version = 2\nroot = {root:?}\nstate = {state:?}\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n\
             [grpc]\naddress = {socket:?}\n[ttrpc]\naddress = {ttrpc:?}\n",
        );
        std::fs::write(bench.path("config.toml"), config).unwrap();
        let mut command = program::bound_to_us("containerd");
        let log = std::fs::File::create(bench.path("log")).unwrap();
        command.arg("--config").arg(bench.path("config.toml")).stdout(Stdio::null()).stderr(log);
        let containerd = Self { runtime: runtime(&bench), daemon: command.spawn().unwrap(), bench };
        wait_until(Duration::from_secs(60), "containerd to answer", || match containerd.ctr(&["version"]) {
            result if result.code == 0 => Ok(()),
            refused => Err(refused.to_string()),
        });
        containerd
    }

    fn ctr(&self, args: &[&str]) -> Finished {
        self.bench.finish(Command::new("ctr").arg("--address").arg(self.bench.path("sock")).args(args))
    }

    /// Runs a container on the fixture's root file system.
    fn run(&self, mode_flag: &str, args: &[&str]) -> Finished {
        let (runtime, rootfs) = (self.runtime.to_str().unwrap(), self.bench.path("rootfs"));
        let flags = ["run", mode_flag, "--runc-binary", runtime, "--rootfs", rootfs.to_str().unwrap()];
        self.ctr(&[&flags[..], args].concat())
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        self.ctr(&["tasks", "rm", "--force", "one"]);
        self.daemon.kill().ok();
        self.daemon.wait().ok();
        remove_cgroup("default");
    }
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn podman_runs_containers_with_skep_as_oci_runtime() {
        let bench = Bench::new();
        let (archive, rootfs) = (bench.path("box.tar"), bench.path("rootfs"));
        program::tool(&["tar", "-C", rootfs.to_str().unwrap(), "-cf", archive.to_str().unwrap(), "."]).unwrap();
        let podman = Podman { runtime: runtime(&bench), bench };
        podman.run(&["import", archive.to_str().unwrap(), "box"]).ok();
        let once = ["run", "--rm", "--network", "none", "box"];
        assert_eq!(podman.run(&[&once[..], &["echo", "hello"]].concat()).ok(), "hello");
        assert_eq!(podman.run(&[&once[..], &["sh", "-c", "exit 5"]].concat()).code, 5);
        podman.run(&[&once[..], &["nope"]].concat()).fails_saying(127, &["executable file not found"]);

        podman.run(&["run", "-d", "--name", "one", "--network", "host", "-m", "64m", "box", "sleep", "1000"]).ok();
        assert_eq!(podman.run(&["exec", "one", "sh", "-c", "echo in; exit 4"]).code, 4);
        podman.run(&["exec", "one", "nope"]).fails_saying(127, &["executable file not found"]);
        let status = || podman.run(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}}", "one"]).ok();
        podman.run(&["pause", "one"]).ok();
        assert_eq!(status(), "paused 0");
        podman.run(&["unpause", "one"]).ok();
        podman.run(&["stop", "--time", "0", "one"]).ok();
        assert_eq!(status(), "exited 137");
        podman.run(&["start", "one"]).ok();
        assert_eq!(status(), "running 0");
        podman.run(&["rm", "--force", "--time", "0", "one"]).ok();
        assert_eq!(podman.run(&["ps", "--all", "--quiet"]).ok(), "");
    }

    #[test]
    fn containerd_runs_containers_with_skep_as_oci_runtime() {
        let containerd = Containerd::start();
        assert_eq!(containerd.run("--rm", &["once", "echo", "hello"]).ok(), "hello");
        assert_eq!(containerd.run("--rm", &["once", "sh", "-c", "exit 3"]).code, 3);
        containerd.run("--rm", &["once", "nope"]).fails_saying(1, &["executable file not found"]);
        containerd.run("--detach", &["one", "sleep", "1000"]).ok();
        assert_eq!(containerd.ctr(&["tasks", "exec", "--exec-id", "x", "one", "echo", "in"]).ok(), "in");
        let status = |expected: &str| {
            wait_until(Duration::from_secs(60), expected, || match containerd.ctr(&["tasks", "ls"]).ok() {
                listed if listed.contains(expected) => Ok(()),
                listed => Err(listed),
            });
        };
        containerd.ctr(&["tasks", "pause", "one"]).ok();
        status("PAUSED");
        containerd.ctr(&["tasks", "resume", "one"]).ok();
        status("RUNNING");
        containerd.ctr(&["tasks", "kill", "--signal", "SIGKILL", "one"]).ok();
        status("STOPPED");
        containerd.ctr(&["tasks", "rm", "one"]);
        containerd.ctr(&["containers", "rm", "one"]).ok();
    }
}
