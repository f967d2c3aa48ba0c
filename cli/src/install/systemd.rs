//! skep's systemd units: enabling, starting and stopping them.

use std::path::Path;

use anyhow::{Context, Result};

use super::state::State;
use super::tool::Tool;
use super::warn_if_step_failed;

const AGENT: &str = "skep-agent.service";
const API: &str = "skep-api.service";
const API_SOCKET: &str = "skep-api.socket";
/// Starts containers at boot and stops them at shutdown.
const CONTAINERS: &str = "skep.service";
const ENABLED: [&str; 3] = [CONTAINERS, AGENT, API_SOCKET];
pub(super) const SERVICES: [&str; 3] = [CONTAINERS, AGENT, API];

/// The names and contents of the systemd units; `@BINARY@` stands for the binary's path.
pub(super) const UNITS: [(&str, &str); 4] = [
    (CONTAINERS, include_str!("data/skep.service")),
    (AGENT, include_str!("data/skep-agent.service")),
    (API, include_str!("data/skep-api.service")),
    (API_SOCKET, include_str!("data/skep-api.socket")),
];

/// Whether systemd is running, by the same check as sd_booted(3).
pub(crate) fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Enables the units at the first installation. If `unit_files_moved` is set, recreates the symlinks of the enabled units.
pub(crate) fn enable_units(install_state: &mut State, unit_files_moved: bool) -> Result<()> {
    let Some(systemctl) = Tool::find_in_path("systemctl") else { return Ok(()) };
    for unit in ENABLED {
        let is_masked = std::fs::read_link(Path::new("/etc/systemd/system").join(unit))
            .is_ok_and(|link_target| link_target == Path::new("/dev/null"));
        if is_masked {
            continue;
        }
        if !install_state.record.units_enabled
            || (unit_files_moved && systemctl.exits_successfully(&["is-enabled", "--quiet", unit]))
        {
            systemctl.run_for_stdout(&["reenable", unit])?;
        }
    }
    install_state.record.units_enabled = true;
    install_state.save()
}

pub(crate) fn reload_systemd_config() -> Result<()> {
    let systemctl = Tool::find_or_fail("systemctl")?;
    systemctl.run_for_stdout(&["daemon-reload"])?;
    if systemctl.exits_successfully(&["is-active", "--quiet", "systemd-networkd"]) {
        let reload_result =
            Tool::find_or_fail("networkctl").and_then(|networkctl| networkctl.run_for_stdout(&["reload"]));
        warn_if_step_failed("reload systemd-networkd (restart it before you run containers)", reload_result.map(drop));
    }
    Ok(())
}

/// Starts the enabled systemd units, but only once: if a unit is stopped later, that is the operator's choice.
pub(crate) fn start_units_once(install_state: &mut State) -> Result<()> {
    if install_state.record.units_started {
        return Ok(());
    }
    let systemctl = Tool::find_or_fail("systemctl")?;
    for unit in ENABLED.into_iter().filter(|unit| systemctl.exits_successfully(&["is-enabled", "--quiet", unit])) {
        let start_result = systemctl.run_for_stdout(&["start", unit]).map(drop);
        if unit == API_SOCKET {
            let fix_hint = "if there is no group docker, create it; then run `systemctl start skep-api.socket`";
            warn_if_step_failed("serve the Engine API", start_result.context(fix_hint));
        } else {
            start_result?;
        }
    }
    install_state.record.units_started = true;
    install_state.save()
}

pub(crate) fn is_agent_active() -> bool {
    Tool::find_in_path("systemctl")
        .is_some_and(|systemctl| systemctl.exits_successfully(&["is-active", "--quiet", AGENT]))
}

/// Restarts the agent and the API. Containers keep running.
pub(crate) fn restart_agent() -> Result<()> {
    Tool::find_or_fail("systemctl")?.run_for_stdout(&["try-restart", AGENT, API]).map(drop)
}

/// The main PID of `skep-api.service`, which is 0 if the service is not running. Returns `None` without systemd.
pub(super) fn api_pid() -> Result<Option<i32>> {
    if !is_systemd_running() {
        return Ok(None);
    }
    Ok(Tool::find_or_fail("systemctl")?.run_for_stdout(&["show", "--value", "--property=MainPID", API])?.parse().ok())
}

/// Restarts the API service if it is running. Clients wait at its socket during the restart.
pub(super) fn restart_api() -> Result<()> {
    Tool::find_or_fail("systemctl")?.run_for_stdout(&["try-restart", API]).map(drop)
}

/// Stops the agent and the API. The next installation starts them again.
pub(crate) fn stop_units_until_installed(install_state: &mut State) -> Result<()> {
    let Some(systemctl) = Tool::find_in_path("systemctl") else { return Ok(()) };
    install_state.record.units_started = false;
    install_state.save()?;
    stop_units(&systemctl)
}

/// Stops the API and agent units. `skep.service` rejects a manual stop, so [`unload_removed_units`] stops it once its unit file is removed.
fn stop_units(systemctl: &Tool) -> Result<()> {
    for unit in [API_SOCKET, API, AGENT] {
        if is_systemd_running()
            && systemctl.run_for_stdout(&["show", "--value", "--property=LoadState", unit])? != "not-found"
        {
            systemctl.run_for_stdout(&["stop", unit])?;
        }
    }
    Ok(())
}

pub(crate) fn stop_and_disable_units(install_state: &mut State) -> Result<()> {
    let Some(systemctl) = Tool::find_in_path("systemctl") else { return Ok(()) };
    // Reset the installation record first: if the removal fails, dpkg runs the installer, which then restores the units. A failure to save
    // it is only a warning, because a full disk must not prevent the removal.
    (install_state.record.units_enabled, install_state.record.units_started) = (false, false);
    warn_if_step_failed("record the removal", install_state.save());
    stop_units(&systemctl)?;
    for unit in ENABLED.into_iter().filter(|unit| systemctl.exits_successfully(&["is-enabled", "--quiet", unit])) {
        systemctl.run_for_stdout(&["disable", unit])?;
    }
    Ok(())
}

/// Unloads the units from systemd. Call it after the unit files were removed.
pub(crate) fn unload_removed_units() -> Result<()> {
    if is_systemd_running() {
        let systemctl = Tool::find_or_fail("systemctl")?;
        systemctl.run_for_stdout(&["daemon-reload"])?;
        // Stopping fails if the unit was never started.
        systemctl.exits_successfully(&["stop", CONTAINERS]);
    }
    Ok(())
}
