//! AppArmor support (Debian, Ubuntu, SUSE): selects a container's profile and loads the default one.

use std::fs;
use std::path::Path;

use skep_common::id_map::in_user_namespace;

use crate::kernel::config::AppArmor;
use crate::kernel::error::{KernelError, Result};

/// The default profile. It has Docker's name and rules, so the first of skep and Docker to load it does so for both.
pub const DEFAULT: &str = "docker-default";
/// The compiled `docker-default` profile, in the oldest format known to kernels that support all of its rules.
static COMPILED_DEFAULT_PROFILE: &[u8] = include_bytes!("docker-default.bin");
/// The module's directory in securityfs.
const DIRECTORY: &str = "/sys/kernel/security/apparmor";

/// Whether AppArmor is enabled in this kernel.
pub fn is_enabled() -> bool {
    let enabled_parameter = fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    enabled_parameter.is_ok_and(|text| text.starts_with('Y')) && Path::new(DIRECTORY).exists()
}

/// The profile to execute a container's programs with. The default one is loaded where the kernel does not have it yet.
pub(super) fn resolve_profile(requested_profile: &AppArmor) -> Result<Option<String>> {
    let profile_name = match requested_profile {
        AppArmor::Unconfined => return Ok(None),
        AppArmor::Default => DEFAULT,
        AppArmor::Profile(name) => name,
    };
    if !is_enabled() {
        return match requested_profile {
            AppArmor::Profile(name) => Err(KernelError::Config(format!(
                "AppArmor is not enabled on this machine: it cannot confine the container by the profile {name:?}"
            ))),
            _ => Ok(None),
        };
    }
    if in_user_namespace() {
        // Rootless containers run without an AppArmor profile, because only root can use the host's profiles. Requesting a named profile is
        // therefore an error.
        return match requested_profile {
            AppArmor::Profile(name) => Err(KernelError::Config(format!(
                "only root can confine a container with the AppArmor profile {name:?}: leave it out, or run skep as \
                 root"
            ))),
            _ => Ok(None),
        };
    }
    if is_profile_loaded(profile_name) {
        return Ok(Some(profile_name.to_owned()));
    }
    if profile_name != DEFAULT {
        return Err(KernelError::Config(format!(
            "the AppArmor profile {profile_name:?} is not loaded: load it with apparmor_parser"
        )));
    }
    load_default().map(|()| Some(DEFAULT.to_owned())).map_err(|error| {
        KernelError::Config(format!(
            "the AppArmor profile {DEFAULT} cannot be loaded ({error}): allow this host to load profiles, or pass \
             --security-opt apparmor=unconfined"
        ))
    })
}

/// Loads the default profile, replacing an older version of it also for the containers that are running.
///
/// # Errors
/// The kernel has no AppArmor, or refuses the profile.
pub fn load_default() -> std::io::Result<()> {
    fs::write(Path::new(DIRECTORY).join(".replace"), COMPILED_DEFAULT_PROFILE)
}

/// Whether the kernel's list of profiles, each `NAME (MODE)`, has this name. Returns false if the list cannot be read.
fn is_profile_loaded(name: &str) -> bool {
    let loaded = fs::read_to_string(Path::new(DIRECTORY).join("profiles")).unwrap_or_default();
    loaded.lines().any(|line| line.rsplit_once(" (").is_some_and(|(loaded, _)| loaded == name))
}
