//! A dedicated Docker daemon (Debian's) on a lab node.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Finished;
use crate::api::finish;
use crate::lab::{Lab, Node, memory_at};
use crate::wait::try_until;

/// A daemon that runs until this is dropped. The processes that it started end with the lab.
pub struct Dockerd {
    /// The socket that clients connect to.
    pub socket: PathBuf,
    node: Node,
    /// Docker's data root.
    pub root: PathBuf,
    command: Command,
    daemon: Option<Child>,
}

impl Dockerd {
    /// Starts dockerd on `node` with extra `options`. It pulls docker.io images from the lab's registry.
    ///
    /// # Errors
    /// The daemon cannot be started, or does not respond.
    pub fn start(lab: &Lab, node: &Node, options: &[&str]) -> Result<Self> {
        Self::start_program(Path::new("dockerd"), lab, node, options)
    }

    /// Like [`Self::start`], with another version of dockerd.
    ///
    /// # Errors
    /// The daemon cannot be started, or does not respond.
    pub fn start_program(program: &Path, lab: &Lab, node: &Node, options: &[&str]) -> Result<Self> {
        let directory = lab.directory().join(&node.name).join("docker");
        let mut daemon = node.namespace.command();
        daemon.arg(program);
        for (option, name) in [("--data-root", "data"), ("--exec-root", "exec"), ("--pidfile", "pid")] {
            daemon.arg(option).arg(directory.join(name));
        }
        memory_at(&directory.join("exec"))?;
        let socket = directory.join("socket");
        let log = File::create(directory.join("log"))?;
        let mirror = format!("--registry-mirror=http://{}", lab.registry.address);
        let plain = format!("--insecure-registry=http://{}", lab.registry.address);
        daemon.args(["--cgroup-parent", &node.cgroup_parent, &mirror, &plain]).args(options);
        daemon.arg(format!("--host=unix://{}", socket.display()));
        daemon.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut dockerd =
            Self { socket, node: node.clone(), root: directory.join("data"), command: daemon, daemon: None };
        dockerd.start_again()?;
        dockerd.wait_until_ready()?;
        Ok(dockerd)
    }

    /// Starts the daemon after [`Self::stop`], without waiting: a worker responds only once it has reached a manager.
    ///
    /// # Errors
    /// The daemon cannot be started.
    pub fn start_again(&mut self) -> Result<()> {
        self.daemon = Some(self.command.spawn().context("cannot start dockerd: run `make deps`")?);
        Ok(())
    }

    /// Waits until the daemon responds.
    ///
    /// # Errors
    /// It does not.
    pub fn wait_until_ready(&self) -> Result<()> {
        let mut try_info = || {
            UnixStream::connect(&self.socket).map_err(|error| error.to_string())?;
            self.docker(&["info"]).success().map(drop).map_err(|error| error.to_string())
        };
        try_until(Duration::from_secs(90), &mut try_info).map_err(|reason| {
            let log = fs::read_to_string(self.socket.with_file_name("log")).unwrap_or_default();
            anyhow!("dockerd does not answer: {reason}\n{log}")
        })
    }

    /// Shuts the daemon down as systemd does, which stops its containers.
    ///
    /// # Errors
    /// It is not running.
    pub fn stop(&mut self) -> Result<()> {
        let mut daemon = self.daemon.take().context("dockerd is not running")?;
        kill(Pid::from_raw(i32::try_from(daemon.id())?), Signal::SIGTERM)?;
        Ok(daemon.wait().map(drop)?)
    }

    /// The daemon's address in `DOCKER_HOST` format.
    #[must_use]
    pub fn address(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// Runs Docker's client with `arguments` to completion.
    ///
    /// # Panics
    /// When it cannot be started or does not end.
    #[track_caller]
    pub fn docker(&self, arguments: &[&str]) -> Finished {
        finish(self.node.namespace.command().args(["docker", "--host", &self.address()]).args(arguments))
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            daemon.kill().ok();
            daemon.wait().ok();
        }
    }
}
