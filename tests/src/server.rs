//! A Debian server with real systemd in the network of a lab node. `tests/server/server` boots it, and describes it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;

use crate::lab::{Lab, Node};
use crate::program::{self, Finished};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/server/server");
/// Includes bootstrapping the root file system.
const BOOT_TIMEOUT: Duration = Duration::from_secs(1200);

/// Runs until its lab is dropped. It has the default directories, and the binary under test at `/srv/skep`, not yet installed.
pub struct Server {
    /// The node, whose commands run the `skep` on the server's `PATH`. Its directories and environment do not apply.
    pub node: Node,
    directory: PathBuf,
}

impl Server {
    /// Boots a server as `node<number>` of `lab`, with further Debian `packages`.
    ///
    /// # Errors
    /// The root file system cannot be bootstrapped, or systemd does not start.
    pub fn boot(lab: &Lab, number: usize, packages: &[&str]) -> Result<Self> {
        let node = lab.node(number);
        let (directory, wrapper) = (node.home.join("server"), node.home.join("skep-on-server"));
        program::script(&wrapper, &format!("#!/bin/sh\nexec '{SCRIPT}' run '{}' skep \"$@\"\n", directory.display()))?;
        let server = Self { node: node.clone().with_binary(wrapper), directory };
        let mut start = server.script("start");
        start.args(packages).env("SERVER_NAME", &node.name).env("SERVER_NET", &node.namespace.net);
        program::start(start.env("SERVER_CGROUP", &node.cgroup_parent))?.finish(BOOT_TIMEOUT)?.success()?;
        fs::create_dir_all(server.path("/etc/containers"))?;
        fs::copy(&node.registries, server.path("/etc/containers/registries.conf"))?;
        server.upload(&crate::skep::binary()?, "/srv/skep")?;
        Ok(server)
    }

    /// Where the tests see a path of this server. Absolute symbolic links do not resolve there.
    #[must_use]
    pub fn path(&self, path: &str) -> PathBuf {
        self.directory.join("root").join(path.trim_start_matches('/'))
    }

    /// Copies a file or a directory to the server.
    ///
    /// # Errors
    /// The source cannot be read, or the destination cannot be written.
    pub fn upload(&self, from: &Path, to: &str) -> Result<()> {
        program::run(Command::new("cp").arg("-rLT").arg(from).arg(self.path(to)))?.success().map(drop)
    }

    /// A script for root's `sh -e` on this server, ready to be started.
    #[must_use]
    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.script("run");
        command.args(["sh", "-ec", script]);
        command
    }

    /// Runs [`Self::shell`] to its end.
    ///
    /// # Panics
    /// When it cannot be started or does not end.
    #[track_caller]
    pub fn sh(&self, script: &str) -> Finished {
        match program::start(&mut self.shell(script)).and_then(|running| running.finish(Duration::from_secs(300))) {
            Ok(finished) => finished,
            Err(error) => panic!("{error:#}"),
        }
    }

    /// Shuts the server down and boots it again.
    ///
    /// # Errors
    /// systemd does not stop or start.
    pub fn reboot(&self) -> Result<()> {
        program::start(&mut self.script("reboot"))?.finish(BOOT_TIMEOUT)?.success().map(drop)
    }

    fn script(&self, action: &str) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg(action).arg(&self.directory).stdin(Stdio::null());
        command
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(journal) = program::run(&mut self.shell("journalctl --no-pager --lines=60"))
        {
            eprintln!("===== journal of {} =====\n{}", self.node.name, journal.stdout);
        }
    }
}
