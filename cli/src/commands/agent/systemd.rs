//! The agent's messages to systemd; see sd_notify(3).
//!
//! The agent turns the watchdog on itself, and the unit has no `WatchdogSec=`. An earlier release, which never feeds the
//! watchdog, can therefore run under the same unit, and child processes inherit no `WATCHDOG_` variable.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A watchdog timeout that in practice never expires. Using it avoids depending on how each systemd version treats 0.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Systemd {
    /// The systemd notification socket. It is opened once, so that an agent without free file descriptors can still ping the watchdog.
    socket: UnixDatagram,
    address: SocketAddr,
    /// The watchdog's timeout while it is on. The lock keeps a late ping from turning it on again.
    timeout: Mutex<Option<Duration>>,
}

impl Systemd {
    pub(super) fn open(path: &OsStr) -> io::Result<Self> {
        let address = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(path)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self { socket, address, timeout: Mutex::default() })
    }

    /// Reports that the agent has started, and turns on the watchdog if there is a `timeout`.
    pub(super) fn notify_ready(&self, timeout: Option<Duration>) {
        self.send_reliably("READY=1");
        if is_main_process() {
            *self.timeout.lock().unwrap_or_else(PoisonError::into_inner) = timeout;
            self.send_reliably(&ping(timeout.unwrap_or(NEVER)));
        }
    }

    pub(super) fn feed_watchdog(&self) {
        if let Some(timeout) = &*self.timeout.lock().unwrap_or_else(PoisonError::into_inner)
            && let Err(error) = self.send(&ping(*timeout))
        {
            tracing::warn!(%error, "cannot feed systemd's watchdog");
        }
    }

    /// Disables the watchdog before the agent exits or executes another binary, which may start slowly or be an earlier release.
    pub(super) fn stop_watchdog(&self) {
        if self.timeout.lock().unwrap_or_else(PoisonError::into_inner).take().is_some() {
            self.send_reliably(&ping(NEVER));
        }
    }

    /// Waits for up to a minute while systemd's queue is full, as during a reload.
    fn send_reliably(&self, message: &str) {
        let mut remaining_attempts = 1..12;
        while let Err(error) = self.send(message) {
            let is_temporary = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
            if !is_temporary || remaining_attempts.next().is_none() {
                return tracing::warn!(%error, "cannot notify systemd");
            }
        }
    }

    fn send(&self, message: &str) -> io::Result<()> {
        self.socket.send_to_addr(message.as_bytes(), &self.address).map(drop)
    }
}

/// The `WatchdogSec=` of a user's own unit or drop-in.
pub(super) fn unit_watchdog_timeout() -> Option<Duration> {
    let microseconds = number_from_env("WATCHDOG_USEC").filter(|value| *value > 0 && is_main_process())?;
    Some(Duration::from_micros(microseconds).min(NEVER))
}

/// False if `WATCHDOG_PID` or `SYSTEMD_EXEC_PID` names another process. The variables were then inherited from another service, whose
/// watchdog this process must not touch.
fn is_main_process() -> bool {
    let mut pids = ["WATCHDOG_PID", "SYSTEMD_EXEC_PID"].into_iter().filter_map(number_from_env);
    pids.all(|pid| pid == u64::from(std::process::id()))
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn ping(timeout: Duration) -> String {
    format!("WATCHDOG_USEC={}\nWATCHDOG=1", timeout.as_micros())
}
