//! Rootless networking: a network namespace that stands in for the host's, which an unprivileged user cannot change.
//!
//! Bridges, firewall rules and IP forwarding are configured inside the rootless network namespace, the same way that rootful mode
//! configures them on the host. pasta or slirp4netns provides outbound connectivity. Published ports are forwarded by
//! [`crate::ports::userland_proxy`].
//!
//! In rootless mode, [`crate::Net`] uses this network namespace wherever it would use the host's. The namespace survives if pasta or
//! slirp4netns exits, and that program is restarted when the next container connects to a network.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access, getuid};
use serde::{Deserialize, Serialize};
use skep_common::files::{FileError, FileLock, is_own, load, remove_replaced};
use skep_common::id_map::in_user_namespace;
use skep_common::procfs;

use crate::error::{Error, Result};
use crate::files::{self, NetPaths};
use crate::kernel::{netns, sys};

/// An uplink helper program, with its arguments before and after the namespace's path. Both helpers assign the same
/// addresses, and neither exposes the host's loopback.
struct UplinkHelper {
    name: &'static str,
    before: &'static [&'static str],
    after: &'static [&'static str],
}

/// The rootless networking helpers in order of preference; the first that is installed and works is used.
const HELPERS: [UplinkHelper; 2] = [
    UplinkHelper {
        name: "pasta",
        before: &[
            "--foreground",
            "--quiet",
            "--config-net",
            "--ipv4-only",
            // Pass `--interface=lo` so that pasta does not search for an outbound interface. It would fail to start on a host that has
            // none.
            "--interface=lo",
            "--mac-addr=52:55:0a:00:02:02",
            "--address=10.0.2.100",
            "--netmask=24",
            "--gateway=10.0.2.2",
            "--ns-ifname=tap0",
            "--no-map-gw",
            "--tcp-ports=none",
            "--udp-ports=none",
            "--tcp-ns=none",
            "--udp-ns=none",
            "--netns",
        ],
        after: &[],
    },
    UplinkHelper {
        name: "slirp4netns",
        before: &["--configure", "--mtu=65520", "--disable-host-loopback", "--netns-type=path"],
        after: &["tap0"],
    },
];

/// How long pasta or slirp4netns may take to provide connectivity, and the polling interval.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The running pasta or slirp4netns process.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct HelperProcess {
    pid: i32,
    start_ticks: u64,
}

impl HelperProcess {
    fn is_alive(self) -> bool {
        procfs::start_ticks(self.pid) == Some(self.start_ticks)
    }

    fn terminate(self) {
        if self.is_alive() {
            kill(Pid::from_raw(self.pid), Signal::SIGTERM).ok();
        }
    }
}

/// Whether this process may not modify its network namespace, as with an unprivileged user in the host's.
pub fn lacks_network_admin_rights() -> bool {
    // Check this last: the kernel searches the sysctls of all namespaces for the name, which slows down with more containers.
    let is_sysctl_denied = || access("/proc/sys/net/ipv4/ip_forward", AccessFlags::W_OK) == Err(Errno::EACCES);
    (!getuid().is_root() || in_user_namespace()) && is_sysctl_denied()
}

/// The user's rootless network namespace.
#[derive(Debug, Clone)]
pub(crate) struct Uplink {
    namespace: PathBuf,
    lock: PathBuf,
    record: PathBuf,
    log: PathBuf,
}

impl Uplink {
    pub(crate) fn new(paths: &NetPaths) -> Self {
        let net_file_path = |name: &str| paths.run_root.join("net").join(name);
        // Put the namespace file in a `netns` directory next to skep's runtime directory, as podman does, because AppArmor lets pasta
        // access only that location. Do not do so if the parent directory belongs to another user (such as `/tmp`), since it may hold other
        // users' namespaces.
        let parent = paths.run_root.parent().filter(|parent| is_own(parent));
        let directory = parent.map_or_else(|| net_file_path("netns"), |parent| parent.join("netns"));
        let namespace = directory.join(paths.run_root.file_name().unwrap_or_default());
        Self {
            namespace,
            lock: net_file_path(".uplink"),
            record: net_file_path("uplink.json"),
            log: net_file_path("uplink.log"),
        }
    }

    /// Whether the namespace has been created.
    pub(crate) fn namespace_exists(&self) -> bool {
        netns::exists(&self.namespace)
    }

    /// The PID of the uplink helper, if it is running.
    pub(crate) fn helper_pid(&self) -> Option<i32> {
        let uplink_process = load::<HelperProcess>(&self.record).ok()??;
        uplink_process.is_alive().then_some(uplink_process.pid)
    }

    /// Runs a closure inside the namespace.
    pub(crate) fn run_in_namespace<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        if !self.namespace_exists() {
            let _lock = FileLock::exclusive(&self.lock)?;
            netns::create(&self.namespace)?;
        }
        netns::in_namespace(&self.namespace, work)
    }

    /// Moves this process, which must be single-threaded, into the namespace.
    pub(crate) fn enter_namespace(&self) -> Result<()> {
        let enter_error = |source| Error::Namespace { operation: "enter", path: self.namespace.clone(), source };
        let namespace = File::open(&self.namespace).map_err(enter_error)?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).map_err(|errno| enter_error(errno.into()))
    }

    /// Ensures that the namespace exists and has outbound connectivity.
    ///
    /// # Errors
    /// [`Error::NoUplink`] if neither pasta nor slirp4netns is installed, or [`Error::Uplink`] if the helper fails to provide connectivity.
    pub(crate) fn ensure_outbound_connectivity(&self) -> Result<()> {
        let _lock = FileLock::exclusive(&self.lock)?;
        if self.namespace_exists() && self.has_default_route()? {
            return Ok(());
        }
        netns::create(&self.namespace)?;
        let mut failure = Error::NoUplink;
        for helper in &HELPERS {
            match self.start_helper(helper) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Stops pasta or slirp4netns and removes the rootless network namespace, once no container uses it.
    pub(crate) fn tear_down(&self) -> Result<()> {
        let _lock = FileLock::exclusive(&self.lock)?;
        if let Some(helper) = load::<HelperProcess>(&self.record)? {
            helper.terminate();
        }
        remove_replaced(&self.record)?;
        netns::remove(&self.namespace)
    }

    /// Starts an uplink helper and waits until it is ready. Returns false if the helper is not installed.
    fn start_helper(&self, program: &UplinkHelper) -> Result<bool> {
        let log_file = File::create(&self.log).map_err(FileError::context("create", &self.log))?;
        let mut command = Command::new(program.name);
        command.args(program.before).arg(&self.namespace).args(program.after);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log_file);
        sys::detach_session(&mut command);
        match command.spawn() {
            Ok(child) => self.wait_until_ready(program.name, child).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(Error::Uplink { program: program.name, reason: error.to_string() }),
        }
    }

    /// Waits until pasta or slirp4netns provides outbound connectivity.
    fn wait_until_ready(&self, program: &'static str, mut child: Child) -> Result<()> {
        let uplink_error = |failure_reason: String| Error::Uplink { program, reason: failure_reason };
        let pid = child.id().cast_signed();
        if let Some(start_ticks) = procfs::start_ticks(pid) {
            files::store_volatile(&self.record, &HelperProcess { pid, start_ticks })?;
        }
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.has_default_route()? {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(uplink_error(last_log_line(&self.log).unwrap_or_else(|| status.to_string())));
            }
            if Instant::now() > deadline {
                child.kill().and_then(|()| child.wait()).ok();
                return Err(uplink_error(format!("no default route after {} seconds", START_TIMEOUT.as_secs())));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether the default route exists. Both pasta and slirp4netns set it up last.
    fn has_default_route(&self) -> Result<bool> {
        let routes = netns::outside_async_runtime(|| {
            self.run_in_namespace(crate::kernel::host_links::host_route_destinations)
        })??;
        Ok(routes.iter().any(|route| route.prefix_len() == 0))
    }
}

/// The last line of the rootless networking helper's log.
fn last_log_line(log: &Path) -> Option<String> {
    let text = fs::read(log).ok()?;
    let text = String::from_utf8_lossy(&text);
    text.lines().rev().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn rootless_helpers_detect_cap_net_admin_and_read_last_nonempty_log_line() {
        assert!(!lacks_network_admin_rights());
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        assert_eq!(last_log_line(&log), None);
        fs::write(&log, "warning: x\n  no way out \n\n").unwrap();
        assert_eq!(last_log_line(&log).as_deref(), Some("no way out"));
    }

    #[test]
    fn each_run_root_gets_separate_rootless_network_namespace() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        let namespace_of = |run_root: &str| Uplink::new(&NetPaths::new("/home/me/skep", path_of(run_root))).namespace;
        assert_eq!(namespace_of("skep"), path_of("netns/skep"));
        assert_ne!(namespace_of("skep"), namespace_of("other"));
        // If another user owns the parent directory, the namespace goes inside the run root.
        std::os::unix::fs::chown(directory.path(), Some(1000), None).unwrap();
        assert_eq!(namespace_of("skep"), path_of("skep/net/netns/skep"));
    }
}
