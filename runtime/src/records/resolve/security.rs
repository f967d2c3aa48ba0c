//! Capabilities and `--security-opt`.
//!
//! The security options are parsed every time the container starts. The `create` command also parses them, to reject invalid options before
//! it writes anything to disk.

use crate::error::{Error, Result};
use crate::kernel::selinux::Options as SelinuxOptions;
use crate::kernel::{self, AppArmor, Seccomp, apparmor};
use crate::records::config::ContainerConfig;

/// Docker's default capabilities, minus `cap_drop` and plus `cap_add`; `ALL` in either means every capability.
///
/// # Errors
/// A capability name is unknown.
pub(super) fn resolve_capabilities(cap_add: &[String], cap_drop: &[String]) -> Result<Vec<String>> {
    let mut known_capabilities: Vec<String> = caps::all().iter().map(ToString::to_string).collect();
    known_capabilities.sort();
    let normalize = |field: &str, name: &String| {
        let full_name = skep_common::names::capability(name);
        if full_name == "ALL" || known_capabilities.contains(&full_name) {
            Ok(full_name)
        } else {
            Err(Error::InvalidConfig(format!("invalid {field}: unknown capability: {full_name:?}")))
        }
    };
    let cap_add = cap_add.iter().map(|name| normalize("CapAdd", name)).collect::<Result<Vec<_>>>()?;
    let cap_drop = cap_drop.iter().map(|name| normalize("CapDrop", name)).collect::<Result<Vec<_>>>()?;
    let all_keyword = "ALL".to_owned();
    let mut capabilities = match (cap_add.contains(&all_keyword), cap_drop.contains(&all_keyword)) {
        (true, _) => known_capabilities.clone(),
        (false, true) => Vec::new(),
        (false, false) => kernel::default_capabilities(),
    };
    capabilities.retain(|name| !cap_drop.contains(name));
    for name in cap_add.into_iter().filter(|name| *name != all_keyword) {
        if !capabilities.contains(&name) {
            capabilities.push(name);
        }
    }
    Ok(capabilities)
}

/// The parsed `--security-opt` options.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Security {
    pub(crate) no_new_privileges: bool,
    pub(crate) seccomp: Option<Seccomp>,
    pub(crate) system_paths_unconfined: bool,
    pub(crate) writable_cgroups: bool,
    pub(crate) apparmor: Option<AppArmor>,
    pub(crate) selinux: SelinuxOptions,
}

impl Security {
    /// A container's masked and read-only paths.
    pub(crate) fn system_paths(&self, config: &ContainerConfig) -> [Vec<String>; 2] {
        let is_unconfined = config.privileged || self.system_paths_unconfined;
        let configured_or =
            |configured_paths: &Option<Vec<String>>, defaults: fn() -> Vec<String>| match configured_paths {
                Some(paths) => paths.clone(),
                None if is_unconfined => Vec::new(),
                None => defaults(),
            };
        [
            configured_or(&config.masked_paths, kernel::default_masked_paths),
            configured_or(&config.read_only_paths, kernel::default_read_only_paths),
        ]
    }
}

impl ContainerConfig {
    /// The container's masked and read-only paths.
    pub fn system_paths(&self) -> [Vec<String>; 2] {
        // Parsing cannot fail here: `create` rejects invalid options.
        parse_security_options(self).unwrap_or_default().system_paths(self)
    }
}

/// Reads `--security-opt`.
///
/// # Errors
/// An option is unknown or has an invalid value.
pub(crate) fn parse_security_options(config: &ContainerConfig) -> Result<Security> {
    let mut security_options = Security::default();
    for option in &config.security_opt {
        let invalid_option_error = || Error::InvalidConfig(format!("invalid --security-opt 2: {option:?}"));
        let (name, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        match (name, value) {
            ("no-new-privileges", "" | "true") => security_options.no_new_privileges = true,
            ("no-new-privileges", "false") => security_options.no_new_privileges = false,
            ("seccomp", "unconfined") => security_options.seccomp = Some(Seccomp::Unconfined),
            ("seccomp", "builtin") => security_options.seccomp = Some(Seccomp::Default),
            ("seccomp", profile) => {
                let profile = serde_json::from_str(profile)
                    .map_err(|error| Error::InvalidConfig(format!("Decoding seccomp profile failed: {error}")))?;
                security_options.seccomp = Some(Seccomp::Profile(profile));
            }
            ("systempaths", "unconfined") => security_options.system_paths_unconfined = true,
            ("writable-cgroups", "true") => security_options.writable_cgroups = true,
            ("writable-cgroups", "false") => security_options.writable_cgroups = false,
            ("apparmor", "unconfined") => security_options.apparmor = Some(AppArmor::Unconfined),
            ("apparmor", apparmor::DEFAULT) => security_options.apparmor = Some(AppArmor::Default),
            ("apparmor", profile) if is_valid_apparmor_profile_name(profile) => {
                security_options.apparmor = Some(AppArmor::Profile(profile.to_owned()));
            }
            ("label", "disable") => security_options.selinux.disable = true,
            ("label", part) => match part.split_once(':') {
                Some((key @ ("user" | "role" | "type" | "level" | "filetype"), value))
                    if is_valid_selinux_label_part(value) =>
                {
                    security_options.selinux.parts.push((key.to_owned(), value.to_owned()));
                }
                _ => return Err(invalid_option_error()),
            },
            _ => return Err(invalid_option_error()),
        }
    }
    Ok(security_options)
}

/// Validates part of an SELinux label, which also ends up in mount options.
fn is_valid_selinux_label_part(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.,:".contains(letter))
}

/// Validates an AppArmor profile name. The kernel ends a name at a newline, and treats `//&` as stacking two profiles.
fn is_valid_apparmor_profile_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('&') && !name.contains("//&") && !name.contains(char::is_control)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::{parse_security_options, resolve_capabilities};
    use crate::kernel::{AppArmor, Seccomp, default_masked_paths, default_read_only_paths};
    use crate::records::config::ContainerConfig;
    use crate::records::resolve::fixtures::strings;

    #[test]
    fn cap_add_and_cap_drop_modify_default_capabilities() {
        let default = resolve_capabilities(&[], &[]).unwrap();
        assert_eq!(default.len(), 14);
        let changed = resolve_capabilities(&strings(&["net_admin"]), &strings(&["CAP_CHOWN"])).unwrap();
        assert!(changed.contains(&"CAP_NET_ADMIN".to_owned()) && !changed.contains(&"CAP_CHOWN".to_owned()));
        assert_eq!(resolve_capabilities(&strings(&["KILL"]), &strings(&["all"])).unwrap(), ["CAP_KILL"]);
        let all = resolve_capabilities(&strings(&["ALL"]), &strings(&["SYS_ADMIN"])).unwrap();
        assert!(all.len() > 30 && !all.contains(&"CAP_SYS_ADMIN".to_owned()));
        let error = resolve_capabilities(&strings(&["nope"]), &[]).unwrap_err().to_string();
        assert_eq!(error, "invalid CapAdd: unknown capability: \"CAP_NOPE\"");
    }

    #[test]
    fn system_paths_are_masked_unless_privileged_unconfined_or_overridden() {
        let defaults = [default_masked_paths(), default_read_only_paths()];
        let none: [Vec<String>; 2] = [Vec::new(), Vec::new()];
        assert_eq!(ContainerConfig::default().system_paths(), defaults);
        assert_eq!(ContainerConfig { privileged: true, ..Default::default() }.system_paths(), none);
        let unconfined = strings(&["systempaths=unconfined"]);
        assert_eq!(ContainerConfig { security_opt: unconfined, ..Default::default() }.system_paths(), none);
        let [_, read_only] = defaults;
        let masked = strings(&["/proc/uptime"]);
        let config = ContainerConfig { masked_paths: Some(masked.clone()), ..Default::default() };
        assert_eq!(config.system_paths(), [masked, read_only]);
    }

    #[test]
    fn security_opt_values_are_parsed() {
        let read = |options: &[&str]| {
            parse_security_options(&ContainerConfig { security_opt: strings(options), ..Default::default() })
        };
        assert!(read(&["no-new-privileges"]).unwrap().no_new_privileges);
        assert!(!read(&["no-new-privileges=false"]).unwrap().no_new_privileges);
        assert_eq!(read(&["seccomp=unconfined"]).unwrap().seccomp, Some(Seccomp::Unconfined));
        assert!(matches!(
            read(&["seccomp={\"defaultAction\":\"SCMP_ACT_ALLOW\"}"]).unwrap().seccomp,
            Some(Seccomp::Profile(_))
        ));
        assert!(read(&["seccomp=/no/json"]).is_err());
        let parts = read(&["label=type:db_t", "label=disable"]).unwrap().selinux;
        assert!(parts.disable && parts.parts == [("type".to_owned(), "db_t".to_owned())]);
        assert!(read(&["systempaths=unconfined"]).unwrap().system_paths_unconfined);
        assert!(read(&["writable-cgroups=true"]).unwrap().writable_cgroups);
        assert!(read(&["writable-cgroups=maybe"]).is_err());
        assert_eq!(read(&["apparmor=mine"]).unwrap().apparmor, Some(AppArmor::Profile("mine".to_owned())));
        for wrong in ["nonsense", "label=type:a b", "label=nope:x", "apparmor=", "apparmor=a\nb", "apparmor=a//&b"] {
            assert!(read(&[wrong]).is_err(), "{wrong}");
        }
    }
}
