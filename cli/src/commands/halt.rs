//! `system halt`: stops the containers for a shutdown, or all of skep for a move of the data root.

use anyhow::{Result, ensure};
use skep_engine::Engine;
use skep_runtime::Roots;

use crate::args::system::Halt;
use crate::context::Node;
use crate::format::output;
use crate::install::state::{self, State};
use crate::install::{environment, systemd};

pub(super) fn halt_host(node: &Node, args: &Halt) -> Result<i32> {
    let (roots, configured_roots) = (node.engine().roots(), environment::configured_roots()?);
    let engine = match roots.conflicting_root() {
        // skep.env was edited after the containers had started, so use the data root that they were started with.
        Some(root) if roots.root == configured_roots.root => Engine::new(Roots { root, ..roots.clone() }),
        _ => node.engine().clone(),
    };
    if args.release {
        release_data_root(&engine, roots.run_root == configured_roots.run_root && state::is_installed())?;
    } else {
        engine.halt_containers()?;
    }
    Ok(0)
}

fn release_data_root(engine: &Engine, has_systemd_units: bool) -> Result<()> {
    ensure!(
        environment::is_host_root(),
        "permission denied: --release requires root, and stops root's containers. For another rootless data root, \
         use another --run-root"
    );
    engine.roots().check_run_root()?;
    engine.cancel_upgrade_rollback()?;
    let mut install_state = has_systemd_units.then(State::lock_and_load).transpose()?;
    if let Some(install_state) = &mut install_state {
        systemd::stop_units_until_installed(install_state)?;
    }
    engine.shut_down()?;
    let restart_hint = if has_systemd_units { " Run `skep system install` to start skep again." } else { "" };
    output::print_line(format!("{} is no longer in use.{restart_hint}", engine.roots().root.display()))?;
    Ok(())
}
