//! OpenSSH on the lab's nodes, for `node add` and `skep -H`.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::host::{Host, INSTALLED};
use crate::lab::words;
use crate::{Finished, Lab, Node, program, wait_until};

/// Starts sshd for root and for the user `ops`, who may use sudo. It accepts the file `key` in the lab's directory, and ends with
/// the lab.
///
/// # Errors
/// The SSH server cannot be set up.
pub fn start_sshd(lab: &Lab, host: &Host) -> Result<()> {
    let (node, key) = (&host.node, lab.directory().join("key").display().to_string());
    if !fs::exists(&key)? {
        program::tool(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &key])?;
    }
    let settings = host.sh("env | grep -E '^(SKEP|CONTAINERS)_'").ok();
    let config = format!(
        "HostKey {key}\nAuthorizedKeysFile /etc/authorized_keys\nStrictModes no\nUsePAM no\nPidFile none\nSetEnv {}\n",
        settings.replace('\n', " ")
    );
    fs::write(host.path("/etc/sshd_config"), config)?;
    fs::write(
        host.path("/etc/sudoers"),
        "Defaults env_keep += \"SKEP_* CONTAINERS_*\"\nops ALL=(ALL) NOPASSWD: ALL\n",
    )?;
    // sudo resolves the host's name, and would wait for a DNS server that the lab does not reach.
    fs::remove_file(host.path("/etc/hosts")).ok();
    fs::write(host.path("/etc/hosts"), format!("127.0.0.1 localhost\n127.0.1.1 {}\n", host.node.name))?;
    let users = "root:*:0:0::/:/bin/sh\nsshd:*:990:990::/:/bin/false\nops:*:4242:4242::/:/bin/sh\n";
    fs::write(host.path("/etc/passwd"), users)?;
    host.sh(&format!(
        "chmod 440 /etc/sudoers; install -m 644 {key}.pub /etc/authorized_keys; rm -f /etc/shadow /etc/nsswitch.conf; mkdir /run/sshd"
    ))
    .ok();
    program::start(&mut host.shell("exec /usr/sbin/sshd -D -f /etc/sshd_config"))?;
    let address = node.at(22);
    wait_until(Duration::from_secs(30), "sshd", || {
        node.namespace.inside(move || Ok(TcpStream::connect(address)?)).map_err(|error| error.to_string())
    });
    Ok(())
}

/// A node that `skep -H` can reach.
pub struct Remote {
    /// The node's private files.
    pub host: Host,
    /// Holds a wrapper of `ssh` that uses the lab's key, and the wrapper's records.
    directory: PathBuf,
}

impl Remote {
    /// Installs skep and starts sshd on `node<number>`.
    ///
    /// # Errors
    /// Either fails.
    pub fn start(lab: &Lab, number: usize) -> Result<Self> {
        let (host, directory) = (Host::new(lab, number)?, lab.directory().join(format!("ssh{number}")));
        fs::create_dir(host.path("/usr/local/bin"))?;
        fs::write(host.path(INSTALLED), "")?;
        // With a link, `ops` would need access to the directories above the binary.
        host.sh(&format!("mount --bind '{}' {INSTALLED}", crate::skep::binary()?.display())).success()?;
        start_sshd(lab, &host)?;
        fs::create_dir(&directory)?;
        let wrapper = format!(
            "echo $$ >>{0}/pids\nexec /usr/bin/ssh -F none -i {0}/../key -E {0}/log -oLogLevel=VERBOSE -oBatchMode=yes \
             -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -oKexAlgorithms=curve25519-sha256 \"$@\"\n",
            directory.display()
        );
        program::script(&directory.join("ssh"), &wrapper)?;
        Ok(Self { host, directory })
    }

    /// The value of `-H` for an account.
    #[must_use]
    pub fn url(&self, user: &str) -> String {
        format!("ssh://{user}@{}", self.host.node.address)
    }

    /// A `PATH` whose `ssh` logs in without questions.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}:/usr/bin", self.directory.display())
    }

    /// skep on `client`, with `SKEP_HOST` set to this node.
    #[must_use]
    pub fn command(&self, client: &Node, arguments: &[&str]) -> Command {
        let mut command = client.command(arguments);
        command.env("PATH", self.path()).env("SKEP_HOST", self.url("root"));
        command
    }

    /// Runs [`Self::command`] to its end.
    #[track_caller]
    pub fn skep(&self, client: &Node, arguments: &[&str]) -> Finished {
        crate::api::finish(&mut self.command(client, arguments))
    }

    /// How often ssh was started.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.read("pids").lines().count()
    }

    /// The bytes that the last finished connection sent, by ssh's count.
    ///
    /// # Panics
    /// No connection has finished.
    #[must_use]
    pub fn bytes_sent(&self) -> u64 {
        let log = self.read("log");
        let count = log.rsplit_once("Transferred: sent ").and_then(|(_, rest)| rest.split_once(',')?.0.parse().ok());
        count.unwrap_or_else(|| panic!("ssh has reported no transfer: {log}"))
    }

    /// Kills the latest ssh process.
    pub fn cut(&self) {
        self.signal_ssh(Signal::SIGKILL);
    }

    /// Sends a signal to the latest ssh process.
    ///
    /// # Panics
    /// It has ended.
    pub fn signal_ssh(&self, signal: Signal) {
        let pid = self.read("pids").lines().last().and_then(|pid| pid.parse().ok());
        let log = self.directory.join("log").display().to_string();
        let running = pid.filter(|pid| words(*pid, "cmdline").contains(&log));
        assert!(running.is_some_and(|pid| kill(Pid::from_raw(pid), signal).is_ok()), "ssh is not running");
    }

    /// Waits until no `skep remote` and none of its commands runs on the node.
    pub fn wait_until_idle(&self) {
        let root = format!("SKEP_ROOT={}", self.host.node.root.display());
        wait_until(Duration::from_secs(60), "the end of `skep remote`", || {
            let entries = fs::read_dir("/proc").map_err(|error| error.to_string())?.flatten();
            let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            let is_remote = |pid| words(pid, "cmdline").iter().any(|word| word == "remote");
            let left = pids.find(|pid| is_remote(*pid) && words(*pid, "environ").contains(&root));
            left.map_or(Ok(()), |pid| Err(words(pid, "cmdline").join(" ")))
        });
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name)).unwrap_or_default()
    }
}
