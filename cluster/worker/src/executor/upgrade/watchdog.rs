//! `__watchdog MODE ROOT RUN_ROOT`: a process of the old binary that restores it if the new agent fails its trial.
//!
//! The upgrade watchdog may be killed at any point; the next watchdog continues from the stored record of the new agent's trial run.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use skep_common::error::{Error, Result};
use skep_common::files::{self, FileLock};
use skep_common::human::ellipsis;
use skep_common::procfs;
use skep_runtime::Roots;
use skep_runtime::kernel::cgroup;

use super::supervisor::Supervisor;
use super::trial::{Trial, TrialStore};
use super::{MESSAGE_CHARS_MAX, binaries, program, wait_until};
use crate::installation;

pub(super) const COMMAND: &str = "__watchdog";
/// The `MODE` argument when the watchdog runs as a systemd unit.
pub(super) const UNIT: &str = "unit";
/// The `MODE` argument that makes `__watchdog` only spawn a detached watchdog process. The watchdog must not be a direct child of the old
/// agent, because the upgraded agent would never reap it.
pub(super) const LAUNCH: &str = "launch";
const DETACHED: &str = "detached";

pub(super) fn command(binary: &Path, mode: &str, roots: &Roots) -> Command {
    let mut command = Command::new(binary);
    command.args([COMMAND, mode]).arg(&roots.root).arg(&roots.run_root);
    command
}

/// Runs the watchdog process, which restores the old binary if the upgraded agent does not come up.
///
/// # Errors
/// The arguments are not those that the agent passes, or the rollback fails.
pub fn run_process(arguments: &[OsString]) -> Result<()> {
    let usage_error = || Error::bad_argument("only the agent starts this command");
    let [mode, root, run_root] = arguments else { return Err(usage_error()) };
    let roots = Roots { root: root.into(), run_root: run_root.into(), ..Roots::default() };
    match mode.to_str() {
        Some(UNIT) => run(Supervisor::Systemd, &roots),
        Some(LAUNCH) => program::spawn(&mut command(Path::new(binaries::RUNNING), DETACHED, &roots)).map(drop),
        Some(DETACHED) => {
            nix::unistd::setsid().ok();
            cgroup::leave_callers_unit();
            run(Supervisor::Other, &roots)
        }
        _ => Err(usage_error()),
    }
}

fn run(supervisor: Supervisor, roots: &Roots) -> Result<()> {
    let store = TrialStore::new(&roots.root);
    let _lock = match FileLock::exclusive(&store.lock_path()) {
        // The node has left its swarm.
        Err(error) if error.is_not_found() => return supervisor.remove_watchdog(),
        lock_result => lock_result?,
    };
    let mut binary_path: Option<PathBuf> = None;
    if let Some(upgrade_trial) = store.load_undecided()? {
        binary_path = Some(upgrade_trial.binary.clone());
        if let Some(reason) = wait_for_failure(supervisor, &store, &upgrade_trial) {
            store.fail(upgrade_trial, reason)?;
        }
    }
    if let Some(upgrade_trial) = store.load_failed()? {
        roll_back(supervisor, &upgrade_trial, roots)?;
        binary_path = Some(upgrade_trial.binary);
    }
    supervisor.remove_watchdog()?;
    // If skep was installed from a distribution package, delete the backup of the old binary. A package's directory must contain only files
    // that the package owns.
    if let Some(binary_path) = binary_path.filter(|binary_path| binaries::is_packaged(binary_path)) {
        files::remove_file(&installation::previous_binary(&binary_path))?;
    }
    Ok(())
}

/// Returns why the upgraded agent has failed, or `None` when its trial period has ended.
fn wait_for_failure(supervisor: Supervisor, upgrade_store: &TrialStore, pending_upgrade: &Trial) -> Option<String> {
    if pending_upgrade.boot_id != procfs::boot_id() {
        return Some("the host was restarted before the new agent had connected".to_owned());
    }
    let reason = match wait_until(pending_upgrade.limit, || {
        !upgrade_store.is_undecided() || !pending_upgrade.is_agent_running()
    }) {
        _ if !upgrade_store.is_undecided() => return None,
        true => "the new agent exited".to_owned(),
        false => format!("the new agent did not connect to the swarm within {} s", pending_upgrade.limit.as_secs()),
    };
    Some(match supervisor.last_log_line(pending_upgrade.pid) {
        Some(line) => format!("{reason} (last log line: {})", ellipsis(&line, MESSAGE_CHARS_MAX)),
        None => reason,
    })
}

fn roll_back(supervisor: Supervisor, upgrade_trial: &Trial, roots: &Roots) -> Result<()> {
    let is_trial_binary = |sha256: String| sha256 == upgrade_trial.new_sha256 || sha256 == upgrade_trial.old_sha256;
    if !upgrade_trial.binary.exists() || !is_trial_binary(binaries::sha256_of(&upgrade_trial.binary)?) {
        tracing::warn!("no rollback: {} was replaced or removed during the upgrade", upgrade_trial.binary.display());
        return Ok(());
    }
    binaries::restore_running(&upgrade_trial.binary)?;
    supervisor.restart_agent(upgrade_trial, roots)
}
