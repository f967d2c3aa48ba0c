//! A node with a /etc, /usr/local and /run of its own, on which skep can be installed without touching the machine.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::lab::{Lab, Node};
use crate::program::{self, Finished};

/// Where `system install` puts the binary.
pub const INSTALLED: &str = "/usr/local/bin/skep";

/// `$1` is the lab's directory, `$2` the node's home. The mounts of other tests are released first, or they would outlive them.
const SET_UP: &str = r#"set -e
findmnt --raw --noheadings --output TARGET | grep -E '^(/var)?/tmp/' | grep -v "^$1/" | grep -E '/skep-lab/|/\.tmp' | sort -r |
    while read -r other; do umount --lazy "$other" 2>/dev/null || true; done
cp -a /etc "$2/etc"
mount --bind "$2/etc" /etc
mount -t tmpfs -o mode=755 local /usr/local
mount -t tmpfs -o mode=755 run /run
echo ready
exec sleep infinity"#;

/// The mount namespace lives until this is dropped.
pub struct Host {
    /// The node, whose commands run in that namespace.
    pub node: Node,
    holder: Child,
}

impl Host {
    /// Gives `node<number>` of `lab` its own mounts. systemd is not running there, whatever the machine has.
    ///
    /// # Errors
    /// The namespace cannot be set up.
    pub fn new(lab: &Lab, number: usize) -> Result<Self> {
        let mut node = lab.node(number).clone();
        let mut command = program::bound_to_us("unshare");
        command.args(["--mount", "sh", "-c", SET_UP, "sh"]).arg(lab.directory()).arg(&node.home);
        let mut holder = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut ready = [0; 6];
        std::io::Read::read_exact(holder.stdout.as_mut().context("no pipe")?, &mut ready)
            .context("no mount namespace")?;
        node.mounts = Some(format!("/proc/{}/ns/mnt", holder.id()).into());
        Ok(Self { node, holder })
    }

    /// The node, running the binary that is installed on it.
    #[must_use]
    pub fn installed(&self) -> Node {
        self.node.clone().with_binary(INSTALLED.into())
    }

    /// Where the tests see a path of this host.
    #[must_use]
    pub fn path(&self, path: &str) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.holder.id())).join(path.trim_start_matches('/'))
    }

    /// A shell script on this host, with the node's environment, ready to be started.
    #[must_use]
    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.node.clone().with_binary("/bin/sh".into()).command(&["-c", script]);
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    /// Runs [`Self::shell`] to its end.
    ///
    /// # Panics
    /// When it cannot be started or does not end.
    #[track_caller]
    pub fn sh(&self, script: &str) -> Finished {
        crate::api::finish(&mut self.shell(script))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.holder.kill().ok();
        self.holder.wait().ok();
    }
}
