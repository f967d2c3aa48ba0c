//! skep's systemd units: enabling, starting and stopping them.

use std::path::Path;

use anyhow::Result;

use super::state::State;
use super::tool::Tool;
use super::warn;

const AGENT: &str = "skep-agent.service";
const API: &str = "skep-api.service";
const API_SOCKET: &str = "skep-api.socket";
/// Starts containers at boot and stops them at shutdown.
const CONTAINERS: &str = "skep.service";
const ENABLED: [&str; 3] = [CONTAINERS, AGENT, API_SOCKET];

/// Names and contents; `@BINARY@` stands for the binary's path.
pub(super) const UNITS: [(&str, &str); 4] = [
    (CONTAINERS, include_str!("data/skep.service")),
    (AGENT, include_str!("data/skep-agent.service")),
    (API, include_str!("data/skep-api.service")),
    (API_SOCKET, include_str!("data/skep-api.socket")),
];

/// As sd_booted(3).
pub(crate) fn is_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Enables the units at the first installation. If their files have `moved`, it renews the links of those that are enabled.
pub(crate) fn enable(state: &mut State, moved: bool) -> Result<()> {
    let Some(systemctl) = Tool::find("systemctl") else { return Ok(()) };
    for unit in ENABLED {
        let is_masked = std::fs::read_link(Path::new("/etc/systemd/system").join(unit))
            .is_ok_and(|to| to == Path::new("/dev/null"));
        if is_masked {
            continue;
        }
        if !state.record.units_enabled || (moved && systemctl.succeeds(&["is-enabled", "--quiet", unit])) {
            systemctl.run(&["reenable", unit])?;
        }
    }
    state.record.units_enabled = true;
    state.save()
}

pub(crate) fn reload() -> Result<()> {
    let systemctl = Tool::require("systemctl")?;
    systemctl.run(&["daemon-reload"])?;
    if systemctl.succeeds(&["is-active", "--quiet", "systemd-networkd"]) {
        let reloaded = Tool::require("networkctl").and_then(|networkctl| networkctl.run(&["reload"]));
        warn("reload systemd-networkd (restart it before you run containers)", reloaded.map(drop));
    }
    Ok(())
}

/// Starts the enabled units, once. Later, a stopped unit is the operator's choice.
pub(crate) fn start(state: &mut State) -> Result<()> {
    if state.record.units_started {
        return Ok(());
    }
    let systemctl = Tool::require("systemctl")?;
    for unit in ENABLED.into_iter().filter(|unit| systemctl.succeeds(&["is-enabled", "--quiet", unit])) {
        systemctl.run(&["start", unit])?;
    }
    state.record.units_started = true;
    state.save()
}

pub(crate) fn is_agent_active() -> bool {
    Tool::find("systemctl").is_some_and(|systemctl| systemctl.succeeds(&["is-active", "--quiet", AGENT]))
}

/// Restarts the agent and the API. Containers keep running.
pub(crate) fn restart_agent() -> Result<()> {
    Tool::require("systemctl")?.run(&["try-restart", AGENT, API]).map(drop)
}

/// `skep.service` refuses to be stopped; [`forget_units`] does that once its file is gone.
pub(crate) fn stop_and_disable() -> Result<()> {
    let Some(systemctl) = Tool::find("systemctl") else { return Ok(()) };
    for unit in [API_SOCKET, API, AGENT] {
        if is_running() && systemctl.run(&["show", "--value", "--property=LoadState", unit])? != "not-found" {
            systemctl.run(&["stop", unit])?;
        }
    }
    for unit in ENABLED.into_iter().filter(|unit| systemctl.succeeds(&["is-enabled", "--quiet", unit])) {
        systemctl.run(&["disable", unit])?;
    }
    Ok(())
}

/// After the unit files were removed.
pub(crate) fn forget_units() -> Result<()> {
    if is_running() {
        let systemctl = Tool::require("systemctl")?;
        systemctl.run(&["daemon-reload"])?;
        // It fails where the unit was never started.
        systemctl.succeeds(&["stop", CONTAINERS]);
    }
    Ok(())
}
