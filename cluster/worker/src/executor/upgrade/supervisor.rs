//! Starts the watchdog and restarts the agent, with and without systemd.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use skep_common::error::{Error, Result};
use skep_common::files::{self, Durability};
use skep_runtime::Roots;

use super::trial::Trial;
use super::{PROGRAM_TIMEOUT, program, wait_until, watchdog};
use crate::agent_lock::agent_pid;

const AGENT_UNIT: &str = "skep-agent.service";
/// The watchdog's systemd unit, which exists only during an upgrade trial. It is not one of the installed units, which the new binary
/// replaces.
const WATCHDOG_UNIT: &str = "skep-upgrade-watchdog.service";
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an unknown service manager gets to start the agent before the watchdog does.
const RESPAWN_TIME: Duration = Duration::from_secs(3);
/// How much of the end of a log file is read.
const LOG_TAIL_BYTES: u64 = 4096;

/// The service manager that started the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Supervisor {
    /// The agent runs as the systemd unit `skep-agent.service`. systemd restarts the upgrade watchdog if it is killed or the host reboots.
    Systemd,
    /// The agent runs outside `skep-agent.service`. The watchdog inherits the agent's environment and output, and passes them on to the
    /// restored agent.
    Other,
}

impl Supervisor {
    pub(super) fn of_this_process() -> Self {
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        if cgroups.split(['/', '\n']).any(|name| name == AGENT_UNIT) { Self::Systemd } else { Self::Other }
    }

    pub(super) fn start_watchdog(self, binary: &Path, roots: &Roots) -> Result<()> {
        if self == Self::Other {
            let mut launcher = program::spawn(&mut watchdog::command(binary, watchdog::LAUNCH, roots))?;
            return launcher.wait().map(drop).map_err(Error::file("wait for", binary));
        }
        let path = Path::new(UNIT_DIRECTORY).join(WATCHDOG_UNIT);
        files::replace(&path, watchdog_unit(binary, roots).as_bytes(), 0o644, Durability::Durable)?;
        systemctl(&["enable", "--quiet", WATCHDOG_UNIT])?;
        files::sync_directory(&Path::new(UNIT_DIRECTORY).join("multi-user.target.wants"))?;
        systemctl(&["restart", WATCHDOG_UNIT])
    }

    pub(super) fn remove_watchdog(self) -> Result<()> {
        let path = Path::new(UNIT_DIRECTORY).join(WATCHDOG_UNIT);
        if self == Self::Other || !path.exists() {
            return Ok(());
        }
        systemctl(&["disable", "--quiet", "--no-reload", WATCHDOG_UNIT])?;
        files::remove_file(&path)?;
        systemctl(&["daemon-reload"])
    }

    /// Kills the agent, which may hang, and starts the installed binary.
    pub(super) fn restart_agent(self, upgrade_trial: &Trial, roots: &Roots) -> Result<()> {
        if self == Self::Systemd {
            // Errors are ignored, because both `systemctl` calls fail if there is nothing to do.
            systemctl(&["kill", "--kill-who=main", "--signal=KILL", AGENT_UNIT]).ok();
            systemctl(&["reset-failed", AGENT_UNIT]).ok();
            return systemctl(&["restart", "--no-block", AGENT_UNIT]);
        }
        let running_agent_pid = agent_pid(&roots.root);
        for pid in running_agent_pid.into_iter().chain(upgrade_trial.is_agent_running().then_some(upgrade_trial.pid)) {
            kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        }
        if !wait_until(PROGRAM_TIMEOUT, || running_agent_pid.is_none() || agent_pid(&roots.root) != running_agent_pid) {
            return Err(super::failure("the new agent does not exit: start the agent when it has"));
        }
        if wait_until(RESPAWN_TIME, || agent_pid(&roots.root).is_some()) {
            return Ok(());
        }
        program::spawn(Command::new(&upgrade_trial.binary).args(&upgrade_trial.arguments)).map(drop)
    }

    /// The last line of the agent's log, if the watchdog can read it.
    pub(super) fn last_log_line(self, pid: i32) -> Option<String> {
        let agent_log = match self {
            Self::Systemd => {
                let arguments = ["--boot", "--quiet", "--output=cat", "--lines=1", &format!("_PID={pid}")];
                program::run(Path::new("journalctl"), &arguments, PROGRAM_TIMEOUT).ok()?
            }
            Self::Other => read_tail(Path::new("/proc/self/fd/2"))?,
        };
        agent_log.trim().lines().next_back().map(str::to_owned)
    }
}

fn read_tail(path: &Path) -> Option<String> {
    let length = fs::metadata(path).ok().filter(fs::Metadata::is_file)?.len();
    let (mut file, mut tail) = (File::open(path).ok()?, Vec::new());
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut tail).ok()?;
    Some(String::from_utf8_lossy(&tail).into_owned())
}

/// Whether systemd is shutting the host down. An agent that systemd does not run cannot tell.
pub(crate) fn is_host_stopping() -> bool {
    let arguments = ["show", "--property=SystemState", "--value"];
    Supervisor::of_this_process() == Supervisor::Systemd
        && program::run(Path::new("systemctl"), &arguments, Duration::from_secs(5)).is_ok_and(|it| it == "stopping")
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    program::run(Path::new("systemctl"), arguments, SYSTEMCTL_TIMEOUT).map(drop)
}

fn watchdog_unit(binary: &Path, roots: &Roots) -> String {
    let quote_path = |path: &Path| {
        format!("\"{}\"", path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%"))
    };
    let (root, run_root) = (quote_path(&roots.root), quote_path(&roots.run_root));
    let arguments = format!("{} {} {root} {run_root}", watchdog::COMMAND, watchdog::UNIT).replace('$', "$$");
    format!(
        "[Unit]\n\
         Description=skep: returns to the old binary if the upgraded agent fails\n\
         ConditionPathExists={}\n\
         RequiresMountsFor={root}\n\
         StartLimitIntervalSec=0\n\n\
         [Service]\n\
         ExecStart={} {arguments}\n\
         Restart=on-failure\n\
         RestartForceExitStatus=SIGHUP SIGINT SIGTERM\n\
         RestartSec=2\n\
         OOMScoreAdjust=-500\n\n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        binary.to_string_lossy().replace('%', "%%"),
        quote_path(binary)
    )
}
