//! Keeps needrestart, which Debian and Ubuntu run after apt, from restarting skep's units.

use std::fs;
use std::path::Path;

use anyhow::Result;
use skep_common::files::{self, Durability};

const FILE: &str = "/etc/needrestart/conf.d/skep.conf";
const DIRECTORIES: [&str; 2] = ["/etc/needrestart/conf.d", "/etc/needrestart"];
const CONTENT: &str = include_str!("data/needrestart.conf");

/// Writes a needrestart configuration file that excludes skep's systemd units from automatic restarts, unless the file exists. On
/// Debian-based hosts it is written even if needrestart is absent, because needrestart may be installed later.
pub(crate) fn exempt_units() -> Result<()> {
    let path_exists = |path: &str| fs::symlink_metadata(path).is_ok();
    if (path_exists("/etc/debian_version") || path_exists("/etc/needrestart")) && !path_exists(FILE) {
        files::make_directory_for_all(Path::new(DIRECTORIES[0]))?;
        files::replace(Path::new(FILE), CONTENT.as_bytes(), 0o644, Durability::Durable)?;
    }
    Ok(())
}

/// Removes the needrestart exemption. If its file was edited, only a purge removes it.
pub(crate) fn remove_exemption(purge: bool) -> Result<()> {
    if fs::read(FILE).is_ok_and(|content| purge || content == CONTENT.as_bytes()) {
        files::remove_replaced(Path::new(FILE))?;
        // The directories stay if they contain other files.
        DIRECTORIES.into_iter().try_for_each(fs::remove_dir).ok();
    }
    Ok(())
}
