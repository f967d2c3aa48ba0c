//! Loads the kernel modules and sets the sysctls during installation; systemd applies them at each later boot. Also updates the AppArmor
//! profile.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_common::files::{self, Durability};
use skep_runtime::kernel::apparmor;

use super::tool::Tool;
use super::warn_if_step_failed;

pub(super) const MODULES: &str = include_str!("data/modules.conf");
pub(super) const SYSCTLS: &str = include_str!("data/sysctl.conf");
const BRIDGE_SYSCTLS: &str = include_str!("data/bridge-sysctl.conf");
/// Configuration files that only kernels before 5.3 need. `br_netfilter` is loaded at boot so that its sysctls exist when they are applied.
const BRIDGE_FILES: [(&str, &str); 2] =
    [("/etc/modules-load.d/skep-bridge.conf", "br_netfilter\n"), ("/etc/sysctl.d/90-skep-bridge.conf", BRIDGE_SYSCTLS)];

/// Loads the kernel modules and applies the other kernel settings. Containers can run without them, so a failure is only a warning.
pub(crate) fn apply_settings() {
    // Check this before loading `br_netfilter`, because loading the module turns bridge filtering on.
    let was_filtered = is_bridged_traffic_filtered();
    warn_if_step_failed("load kernel modules", load_modules());
    warn_if_step_failed("apply sysctls", apply_sysctls().context("run `sysctl --system`, or reboot"));
    if was_filtered && !is_bridged_traffic_filtered() {
        eprintln!(
            "WARNING: net.bridge.bridge-nf-call-iptables and -ip6tables were turned off, because they disturb the routing \
             mesh on this kernel. Kubernetes, and Docker with icc=false, need them: for those, set them to 1 in \
             /etc/sysctl.d/90-skep-bridge.conf and run `sysctl --system`"
        );
    }
    let fix_hint = "a loaded profile stays in force; reboot to replace it";
    warn_if_step_failed("update the AppArmor profile", update_apparmor_profile().context(fix_hint));
}

fn is_bridged_traffic_filtered() -> bool {
    let read_sysctl = |name| fs::read_to_string(format!("/proc/sys/net/bridge/bridge-nf-call-{name}"));
    ["iptables", "ip6tables"].into_iter().any(|name| read_sysctl(name).is_ok_and(|value| value.trim() == "1"))
}

fn load_modules() -> Result<()> {
    let modprobe = Tool::find_or_fail("modprobe").context("install kmod, and run `skep system install`")?;
    let modules = non_comment_lines(MODULES).chain(has_global_br_netfilter().then_some("br_netfilter"));
    let missing_modules: Vec<&str> =
        modules.filter(|module| !modprobe.exits_successfully(&["--use-blacklist", module])).collect();
    ensure!(missing_modules.is_empty(), "{}. `skep info` shows what this kernel lacks", missing_modules.join(", "));
    Ok(())
}

/// Sets only skep's sysctls, using their effective values from all sysctl.d files, so that the operator's overrides still apply.
fn apply_sysctls() -> Result<()> {
    let mut lines: Vec<&str> = non_comment_lines(SYSCTLS).collect();
    if has_global_br_netfilter() {
        for (path, content) in BRIDGE_FILES.into_iter().filter(|(path, _)| !Path::new(path).exists()) {
            files::replace(Path::new(path), content.as_bytes(), 0o644, Durability::Durable)?;
        }
        lines.extend(non_comment_lines(BRIDGE_SYSCTLS));
    }
    let sysctl_prefix_args: Vec<String> =
        lines.iter().filter_map(|line| line.split(' ').next()).map(|key| format!("--prefix={key}")).collect();
    Tool::find_or_fail("systemd-sysctl")?
        .run_for_stdout(&sysctl_prefix_args.iter().map(String::as_str).collect::<Vec<_>>())
        .map(drop)
}

pub(crate) fn remove_bridge_settings() -> Result<()> {
    Ok(BRIDGE_FILES.into_iter().try_for_each(|(path, _)| files::remove_replaced(Path::new(path)))?)
}

/// Replaces the AppArmor profile that an earlier version loaded, which would otherwise stay until the next boot. A profile that the
/// operator maintains is left unchanged.
fn update_apparmor_profile() -> Result<()> {
    let is_operator_managed =
        ["docker", apparmor::DEFAULT].iter().any(|name| Path::new("/etc/apparmor.d").join(name).exists());
    if apparmor::is_enabled() && !is_operator_managed {
        apparmor::load_default()?;
    }
    Ok(())
}

fn non_comment_lines(file: &str) -> impl Iterator<Item = &str> {
    file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn has_global_br_netfilter() -> bool {
    let kernel_release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernel_version: Vec<u32> = kernel_release.split('.').take(2).map_while(|part| part.parse().ok()).collect();
    !kernel_version.is_empty() && kernel_version < vec![5, 3]
}
