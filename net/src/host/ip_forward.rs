//! Tracks whether skep enabled IP forwarding on the host, and restores the previous settings afterwards.
//!
//! Applying the desired network state can enable forwarding but never disables it, because that is the administrator's decision. So a
//! marker file records that skep enabled it. Invariant: the file exists from before forwarding is enabled until it is disabled again.

use std::{fs, io};

use skep_common::files::FileError;

use crate::error::Result;
use crate::files::NetPaths;
use crate::kernel::host_links::host_link_names;
use crate::kernel::{sys, sysctl};
use crate::model::Family;

/// The sysctl that enables IPv4 forwarding.
pub(crate) const FORWARDING: &str = "net/ipv4/ip_forward";
/// The sysctl that enables IPv6 forwarding.
pub(crate) const FORWARDING_IPV6: &str = "net/ipv6/conf/all/forwarding";

/// In the file that saves the host's original IP forwarding settings, the prefix of the line that lists the network interfaces that existed
/// then. Interfaces are listed by index, so that a renamed one is not mistaken for a new one. All other lines name sysctls.
const PRESENT: &str = "links ";

/// The forwarding sysctl for an address family.
pub(crate) fn forwarding_sysctl(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => FORWARDING,
        Family::Ipv6 => FORWARDING_IPV6,
    }
}

/// Whether skep enabled forwarding on the host, or would be the one to enable it now.
pub(crate) fn is_enabled_by_skep(paths: &NetPaths, family: Family) -> bool {
    paths.ip_forwarding_marker(family).exists()
        || sysctl::read(forwarding_sysctl(family)).is_ok_and(|value| value.trim() == "0")
}

/// Saves the current IP forwarding sysctls in the marker file. Call before enabling forwarding.
pub(crate) fn save_settings(paths: &NetPaths, family: Family) -> Result<()> {
    let marker_path = paths.ip_forwarding_marker(family);
    let mut lines = enabled_link_forwarding_sysctls(family);
    if lines.contains(&link_forwarding_sysctl(family, "default")) {
        lines.extend(format_existing_link_indices());
    }
    fs::write(&marker_path, lines.join("\n")).map_err(FileError::context("write", marker_path))?;
    if family == Family::Ipv6 {
        keep_router_advertisements();
    }
    Ok(())
}

/// Switches forwarding off, if skep enabled it.
pub(crate) fn restore_settings(paths: &NetPaths, family: Family) {
    let marker_path = paths.ip_forwarding_marker(family);
    let Ok(saved_settings) = fs::read_to_string(&marker_path) else { return };
    let saved_indices = saved_settings.lines().find_map(|line| line.strip_prefix(PRESENT));
    let new_link_sysctls =
        saved_indices.map(|saved_indices| new_links_forwarding_sysctls(family, saved_indices)).unwrap_or_default();
    let settings = saved_settings.lines().filter(|line| !line.starts_with(PRESENT));
    let disable_result = switch_forwarding_off(family);
    // Ignore errors: a link may have been removed since.
    settings.chain(new_link_sysctls.iter().map(String::as_str)).for_each(|setting| drop(sysctl::write(setting, "1")));
    if let Err(failure) = disable_result.and_then(|()| fs::remove_file(&marker_path)) {
        tracing::warn!(%failure, "cannot restore the IP forwarding setting; forwarding may stay enabled");
    }
}

/// The enabled per-link forwarding sysctls, including `default` for future links. Writing the global sysctl overwrites
/// them.
fn enabled_link_forwarding_sysctls(family: Family) -> Vec<String> {
    let links = host_link_names().unwrap_or_default();
    let links = links.iter().map(String::as_str).chain(["default"]);
    links
        .map(|link| link_forwarding_sysctl(family, link))
        .filter(|sysctl_name| is_sysctl_enabled(sysctl_name))
        .collect()
}

/// Formats the list of current network interface indices, for the file that saves the host's IP forwarding settings. When the settings are
/// restored, the list identifies interfaces created since. Those keep forwarding enabled if that was the host's default for new interfaces.
fn format_existing_link_indices() -> Option<String> {
    let links = host_link_names().ok()?;
    let indices = links.iter().filter_map(|link| sys::link_index(link).ok()).map(|index| index.to_string());
    Some(format!("{PRESENT}{}", indices.collect::<Vec<_>>().join(" ")))
}

/// The forwarding sysctls of links created since the marker file was written, except those whose forwarding the administrator has disabled.
fn new_links_forwarding_sysctls(family: Family, saved_indices: &str) -> Vec<String> {
    let saved_indices: Vec<u32> = saved_indices.split(' ').filter_map(|index| index.parse().ok()).collect();
    let links = host_link_names().unwrap_or_default();
    let new_links =
        links.iter().filter(|link| sys::link_index(link).is_ok_and(|index| !saved_indices.contains(&index)));
    new_links
        .map(|link| link_forwarding_sysctl(family, link))
        .filter(|sysctl_name| is_sysctl_enabled(sysctl_name))
        .collect()
}

fn link_forwarding_sysctl(family: Family, link: &str) -> String {
    let family_name = if family == Family::Ipv4 { "ipv4" } else { "ipv6" };
    format!("net/{family_name}/conf/{link}/forwarding")
}

fn is_sysctl_enabled(sysctl_name: &str) -> bool {
    sysctl::read(sysctl_name).is_ok_and(|value| value.trim() == "1")
}

/// Disables forwarding. For IPv4, restores `accept_redirects`, which the kernel would turn on regardless of the
/// administrator's setting.
fn switch_forwarding_off(family: Family) -> io::Result<()> {
    const REDIRECTS: &str = "net/ipv4/conf/all/accept_redirects";
    if family == Family::Ipv6 {
        return sysctl::write(FORWARDING_IPV6, "0");
    }
    let accept_redirects = sysctl::read(REDIRECTS)?;
    sysctl::write(FORWARDING, "0")?;
    sysctl::write(REDIRECTS, accept_redirects.trim())
}

/// Sets `accept_ra` to 2 on the links that accept router advertisements. Otherwise a host that enables forwarding ignores them, and would
/// lose a default route learned from one (see the kernel's ip-sysctl).
fn keep_router_advertisements() {
    let links = host_link_names().unwrap_or_default();
    for link in links.iter().map(String::as_str).chain(["default"]) {
        let sysctl_name = format!("net/ipv6/conf/{link}/accept_ra");
        if sysctl::read(&sysctl_name).is_ok_and(|value| value.trim() == "1")
            && let Err(failure) = sysctl::write(&sysctl_name, "2")
        {
            tracing::warn!(setting = sysctl_name, %failure, "cannot set accept_ra; router advertisements will be ignored");
        }
    }
}
