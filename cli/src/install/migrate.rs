//! Removes what an earlier installation left that would override this one.

use std::fs;
use std::path::Path;

use anyhow::Result;
use skep_common::files;
use skep_image::Digest;

use super::layout::{LOCAL_PREFIX, Layout};
use super::systemd::UNITS;

const OPERATORS_UNITS: &str = "/etc/systemd/system";

/// SHA-256 of the units that were copied to /etc/systemd/system before 0.2.0.
const OLD_UNITS: [&str; 5] = [
    "22e03987fa39f5103702c658b8eb7d8ffadf8402e57cdd127291b8266576f5ef",
    "c318a744a1a336e7b97b12bd818657893026f166639ee75b703a0f46366e2639",
    "bc24b5e8243994c2ab139fa0c5aa885ca535ba0ff0a64f536b6d786af89cfa73",
    "dc4503c115eb95a24e372f6729ca93c37d9358f8371f5e25cbbec904acd30123",
    "00fa766ce9657c059be8861500fc76bd70896426c6df451c0c506e516e5ec351",
];

/// Files in /etc that override skep's installed files of the same names. Versions before 0.2.0 wrote them.
const OVERRIDES: [&str; 3] =
    ["/etc/modules-load.d/skep.conf", "/etc/sysctl.d/90-skep.conf", "/etc/systemd/network/00-skep.network"];

/// Removes unedited units of earlier versions, and warns of edited ones. Returns whether it removed any.
pub(crate) fn remove_old_units() -> Result<bool> {
    let mut removed_any = false;
    for (name, _) in UNITS {
        let path = Path::new(OPERATORS_UNITS).join(name);
        // A masked unit is empty.
        let Some(content) = fs::read(&path).ok().filter(|content| !content.is_empty()) else { continue };
        if OLD_UNITS.contains(&Digest::of(&content).hex().as_str()) {
            files::remove_file(&path)?;
            removed_any = true;
        } else {
            eprintln!(
                "WARNING: {} overrides skep's unit, and was kept: check the path in its ExecStart",
                path.display()
            );
        }
    }
    Ok(removed_any)
}

/// Removes an installation in `/usr/local`, whose binary and units would take precedence over the package's. Returns whether that
/// installation had units.
pub(crate) fn remove_local_installation(package_layout: &Layout) -> Result<bool> {
    let local_layout = Layout::in_destdir(Path::new("/"), Some(Path::new(LOCAL_PREFIX)));
    let had_units = skep_engine::installation::release::manifest(Path::new(LOCAL_PREFIX)).exists();
    if local_layout.has_docker_aliases() && !package_layout.has_docker_aliases() {
        eprintln!("WARNING: to keep the docker command and /var/run/docker.sock, install the package skep-docker");
    }
    local_layout.remove_files_except(Some(&package_layout.binary_path()))?;
    if local_layout.binary_path().exists() {
        eprintln!(
            "WARNING: {} comes before the package's binary in PATH: delete it",
            local_layout.binary_path().display()
        );
    }
    Ok(had_units)
}

/// Removes the operator's units, drop-ins and override files during a purge.
pub(crate) fn remove_overrides() -> Result<()> {
    for (name, _) in UNITS {
        files::remove_file(&Path::new(OPERATORS_UNITS).join(name))?;
        files::remove_tree(&Path::new(OPERATORS_UNITS).join(format!("{name}.d")))?;
    }
    Ok(OVERRIDES.into_iter().try_for_each(|path| files::remove_file(Path::new(path)))?)
}
