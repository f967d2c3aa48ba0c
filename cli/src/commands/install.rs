//! `system install` and `system uninstall`: the one implementation behind the packages, install.sh, `node add` and Vagrant.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use skep_common::human::binary_size;
use skep_engine::VERSION;
use skep_engine::installation::uninstall::StoredData;

use super::container::prune::prompt_confirmation;
use super::swarm::agent_launch_settings;
use crate::args::system::{Install, Uninstall};
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;
use crate::install::layout::Layout;
use crate::install::state::State;
use crate::install::{
    SETTINGS_DIRECTORY, data_root, environment, kernel, migrate, needrestart, selinux, servers, systemd,
    warn_if_step_failed,
};

/// Implements `skep system install`.
pub(super) fn install_on_host(node: &Node, args: &Install) -> Result<i32> {
    let prefix = args.prefix.as_deref().map(Path::new);
    if let Some(destdir) = &args.destdir {
        Layout::in_destdir(&std::path::absolute(destdir)?, prefix).write_files(args.docker)?;
        return Ok(0);
    }
    require_root()?;
    let data_root_dir = environment::configured_roots()?.root;
    data_root::require_usable(&data_root_dir)?;
    let install_layout = Layout::detect_on_host(prefix)?;
    // A package has replaced the binary already, and must not block the package manager.
    let upgrade_check = match context::block_on(async { Ok(node.engine().check_upgradable().await?) }) {
        Err(error) if !install_layout.is_packaged() => return Err(error.context("skep was not installed")),
        upgrade_check => upgrade_check,
    };
    let mut install_state = State::lock_and_load()?;
    let units_moved = install_files(&install_layout, args)?;
    install_state.create_settings_template()?;
    install_state.record.no_firewall |= args.no_firewall;
    install_state.record.no_proxy_firewall = args.no_proxy_firewall.unwrap_or(install_state.record.no_proxy_firewall);
    install_state.save()?;
    data_root::require_mounts(&data_root_dir)?;
    let remedy = "exempt skep-agent in its override_rc, or it may restart all managers at once";
    warn_if_step_failed("configure needrestart", needrestart::exempt_units().context(remedy));
    systemd::enable_units(&mut install_state, units_moved)?;
    if !systemd::is_systemd_running() {
        if !args.no_start {
            restart_outdated_servers(&install_layout);
        }
        output::print_line(format!(
            "Installed skep {VERSION} as {}. systemd is not running, so kernel modules, sysctls, the firewall and \
             services were left alone: run `skep system install` again once it is.",
            install_layout.binary_path().display()
        ))?;
        return Ok(0);
    }
    kernel::apply_settings();
    warn_if_step_failed(
        "label the binary for SELinux",
        selinux::label_binary(&mut install_state, &install_layout.binary_path()),
    );
    warn_if_step_failed("provide /var/run/docker.sock", install_layout.link_docker_socket());
    systemd::reload_systemd_config()?;
    if let Err(conflict) = upgrade_check.and_then(|()| Ok(node.engine().roots().check_run_root()?)) {
        let message = format!("no service was started or restarted, and the agent may not start again: {conflict}");
        // Failing here stops `swarm upgrade` while the old agent still runs. A packaged installation does not fail, because that would
        // block the package manager.
        ensure!(install_layout.is_packaged(), "the files are installed, but {message}");
        eprintln!("WARNING: {message}");
    } else {
        data_root::warn_of_other_roots(&data_root_dir, &node.engine().roots().root);
        warn_if_step_failed(
            "close the unused swarm ports",
            node.engine().close_unused_swarm_ports().map_err(Into::into),
        );
        if args.enforce_firewall {
            node.engine().enforce_firewall()?;
        }
        if !args.no_start {
            start_services(node, &mut install_state, &install_layout)?;
            restart_outdated_servers(&install_layout);
        }
    }
    output::print_line(format!("Installed skep {VERSION} as {}.", install_layout.binary_path().display()))?;
    Ok(0)
}

/// Installs skep's files unless a package provides them, and removes leftovers of an earlier installation. Returns whether that
/// installation's systemd units were in another directory.
fn install_files(layout: &Layout, args: &Install) -> Result<bool> {
    let mut units_moved = false;
    if layout.is_packaged() {
        ensure!(
            fs::canonicalize(context::current_binary()?).ok() == fs::canonicalize(layout.binary_path()).ok(),
            "a package of skep is installed: upgrade it with apt or dnf, or remove it first"
        );
        ensure!(!args.docker, "a package of skep is installed: install the package skep-docker for --docker");
        units_moved = migrate::remove_local_installation(layout)?;
    } else {
        layout.write_files(args.docker)?;
    }
    Ok(migrate::remove_old_units()? || units_moved)
}

/// Restarts outdated API servers, even on a manager: the API has no part in the quorum.
fn restart_outdated_servers(install_layout: &Layout) {
    let print_warnings = |warnings: Vec<String>| warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    warn_if_step_failed(
        "look for outdated API servers",
        servers::restart_outdated(&install_layout.binary_path()).map(print_warnings),
    );
}

/// Starts skep's systemd units, or restarts an agent that runs an outdated binary. It never restarts `skep.service`, because stopping that
/// unit halts all containers. It never restarts a manager's agent, because unattended upgrades could restart all managers at the same time.
fn start_services(node: &Node, install_state: &mut State, install_layout: &Layout) -> Result<()> {
    let Some(pid) = node.engine().agent_pid() else { return systemd::start_units_once(install_state) };
    let device_and_inode = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    if !systemd::is_agent_active() {
        output::print_line(format!(
            "An agent that systemd did not start is running. Hand over with: kill {pid} && systemctl start skep-agent"
        ))?;
    } else if device_and_inode(Path::new(&format!("/proc/{pid}/exe")))
        == device_and_inode(&install_layout.binary_path())
    {
        systemd::start_units_once(install_state)?;
    } else if may_be_manager(node) {
        output::print_line(
            "This node is a manager, and its agent still runs the old version. Restart the managers one at a time: \
             `systemctl restart skep-agent`, or `skep swarm upgrade`. Containers keep running.",
        )?;
    } else {
        systemd::restart_agent()?;
    }
    Ok(())
}

fn may_be_manager(node: &Node) -> bool {
    let is_worker = || {
        let info = context::block_on(async { Ok(node.engine().swarm().await?.info().await?) });
        info.is_ok_and(|info| info.local_node_state == "active" && !info.control_available)
    };
    node.engine().is_in_swarm() && !is_worker()
}

/// Implements `skep system uninstall`.
pub(super) fn uninstall_from_host(node: &Node, args: &Uninstall) -> Result<i32> {
    require_root()?;
    let (engine, install_layout) = (node.engine(), Layout::detect_on_host(None)?);
    data_root::require_usable(&engine.roots().root)?;
    engine.roots().check_run_root()?;
    data_root::require_host_roots(engine.roots())?;
    let data = engine.stored_data();
    let summary = format_uninstall_summary(&engine.roots().root, data.as_ref(), args.purge);
    if args.force {
        output::print_line(&summary)?;
    } else if !prompt_confirmation(&summary)? {
        bail!("nothing was changed; use --force to skip the confirmation");
    }
    // Cancel the rollback before taking the lock, because a rollback runs the installer.
    engine.cancel_upgrade_rollback()?;
    let mut install_state = State::lock_and_load()?;
    if args.purge && engine.is_in_swarm() {
        leave_swarm(node);
    }
    systemd::stop_and_disable_units(&mut install_state)?;
    engine.shut_down()?;
    engine.close_swarm_ports()?;
    warn_if_step_failed("remove the SELinux file context", selinux::remove_file_context(&mut install_state));
    install_layout.unlink_docker_socket()?;
    kernel::remove_bridge_settings()?;
    needrestart::remove_exemption(args.purge)?;
    data_root::forget_mounts()?;
    if args.purge {
        for foreign_path in engine.delete_stored_data()? {
            eprintln!("WARNING: {} is not skep's, and was not deleted", foreign_path.display());
        }
        migrate::remove_overrides()?;
    }
    install_state.remove_install_record(args.purge)?;
    if install_layout.is_packaged() {
        output::print_line("skep is stopped. Its program files belong to the package, which apt or dnf removes.")?;
    } else {
        migrate::remove_old_units()?;
        install_layout.remove_files()?;
        systemd::unload_removed_units()?;
        output::print_line("skep is uninstalled.")?;
    }
    Ok(0)
}

/// Leaves the swarm, and notifies the managers if they are reachable. The node's state is deleted either way.
fn leave_swarm(node: &Node) {
    let leave_result = context::block_on(async { Ok(node.engine().erase_swarm(&agent_launch_settings(node)?).await?) });
    match leave_result {
        Ok(warning) => warning.iter().for_each(|warning| eprintln!("WARNING: {warning}")),
        Err(error) => eprintln!(
            "WARNING: cannot leave the swarm ({}): remove this node on a manager with `skep node rm --force`",
            failure::format_error_chain(&error)
        ),
    }
}

fn format_uninstall_summary(root: &Path, data: Option<&StoredData>, should_purge: bool) -> String {
    let format_size = |bytes: u64| binary_size(bytes as f64);
    let mut lines = vec![
        "This stops all containers on this host and removes skep's services, network links and firewall rules."
            .to_owned(),
        if should_purge { "WARNING! It DELETES:" } else { "It keeps:" }.to_owned(),
        format!("  - the settings in {SETTINGS_DIRECTORY}"),
    ];
    if let Some(data) = data {
        lines.push(format!("  - the data in {}:", root.display()));
        lines.push(format!("    - {} containers, and {} of images", data.containers, format_size(data.image_bytes)));
        lines.extend(data.volumes.iter().map(|(name, bytes)| format!("    - volume {name} ({})", format_size(*bytes))));
        if data.has_swarm {
            lines
                .push("    - this node's swarm membership and, on a manager, its copy of the swarm's state".to_owned());
        }
    }
    lines.join("\n")
}

fn require_root() -> Result<()> {
    nix::unistd::geteuid().is_root().then_some(()).context("permission denied: this command requires root; use sudo")
}
