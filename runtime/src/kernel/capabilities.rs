//! Linux capabilities: parses their names, and computes and sets a process's capability sets.

use std::io;
use std::str::FromStr;

use super::error::{KernelError, Result};
use crate::kernel::sys;

/// Number of CAP_SYS_ADMIN.
pub(crate) const SYS_ADMIN: u32 = 21;
/// Number of CAP_SYS_RESOURCE.
pub(crate) const SYS_RESOURCE: u32 = 24;

/// Capabilities that the pre-exec setup needs, whatever the program gets: CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_SETGID,
/// CAP_SETUID, CAP_SETPCAP, CAP_SYS_NICE and CAP_SYS_RESOURCE.
const PRE_EXEC_CAPABILITIES: [u32; 7] = [0, 1, 6, 7, 8, 23, SYS_RESOURCE];

/// A process's capability sets, see capabilities(7). Bit N stands for capability N.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sets {
    /// The bounding set: no other capability can ever be gained.
    pub(crate) bounding: u64,
    pub(crate) effective: u64,
    pub(crate) permitted: u64,
    pub(crate) inheritable: u64,
    /// The capabilities that a non-root user keeps across exec.
    pub(crate) ambient: u64,
}

/// The capabilities granted to a process.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Grant {
    /// A bit mask of Linux capabilities that are granted only if the process runs as root (UID 0). A non-root process gets none.
    ToRoot(u64),
    /// Exactly these capability sets.
    Sets(Sets),
}

impl Grant {
    /// The capability sets of a process that runs as this user.
    pub(crate) fn capability_sets_for_user(&self, uid: u32) -> Sets {
        match *self {
            Self::ToRoot(capability_mask) => {
                let granted_mask = if uid == 0 { capability_mask } else { 0 };
                Sets { bounding: capability_mask, effective: granted_mask, permitted: granted_mask, ..Sets::default() }
            }
            Self::Sets(capability_sets) => capability_sets,
        }
    }
}

/// Whether this process may have the capability at all.
pub(crate) fn is_in_bounding_set(capability: u32) -> bool {
    sys::has_bounding_capability(capability).unwrap_or(false)
}

/// Number of a capability, with or without `CAP_`, in any case.
pub(crate) fn parse_capability_name(name: &str) -> Result<u32> {
    let uppercase_name = name.to_ascii_uppercase();
    let full_name = if uppercase_name.starts_with("CAP_") { uppercase_name } else { format!("CAP_{uppercase_name}") };
    caps::Capability::from_str(&full_name)
        .map(|capability| u32::from(capability.index()))
        .map_err(|_| KernelError::Config(format!("invalid capability: {name:?}")))
}

/// The requested capabilities, or all, limited to those that this process has. Bit N stands for capability N.
pub(crate) fn resolve_available_capabilities(
    names: &[String],
    privileged: bool,
    warnings: &mut Vec<String>,
) -> Result<u64> {
    let requested_capabilities: Vec<u32> = if privileged || names.iter().any(|name| name.eq_ignore_ascii_case("ALL")) {
        (0..64).take_while(|number| sys::has_bounding_capability(*number).is_ok()).collect()
    } else {
        names.iter().map(|name| parse_capability_name(name)).collect::<Result<_>>()?
    };
    let mut capability_mask = 0;
    let mut missing_capabilities = Vec::new();
    for capability in requested_capabilities {
        match sys::has_bounding_capability(capability) {
            Ok(true) => capability_mask |= 1u64 << capability,
            Ok(false) => missing_capabilities.push(capability_name(capability)),
            // Ignore a capability that is newer than this kernel: it guards nothing here.
            Err(_) => {}
        }
    }
    if !missing_capabilities.is_empty() {
        warnings.push(format!(
            "this host does not have {}: the container runs without these capabilities",
            missing_capabilities.join(", ")
        ));
    }
    Ok(capability_mask)
}

/// Permanently drops every capability that neither the program nor the pre-exec setup needs. `extra_capability` is an extra one
/// that the setup needs.
pub(crate) fn drop_unneeded_capabilities(program_sets: &Sets, extra_capability: Option<u32>) -> io::Result<()> {
    let pre_exec_capabilities =
        PRE_EXEC_CAPABILITIES.into_iter().chain(extra_capability).filter(|number| is_in_bounding_set(*number));
    let retained_mask = pre_exec_capabilities
        .fold(program_sets.permitted | program_sets.inheritable, |retained_mask, number| retained_mask | 1 << number);
    // Limit the bounding set too, or root would regain all capabilities at its next exec.
    limit_bounding_set(program_sets.bounding)?;
    sys::set_capabilities(retained_mask, retained_mask, 0)
}

/// Sets this process's capabilities, which must be in its bounding set.
pub(crate) fn apply_capability_sets(sets: &Sets) -> io::Result<()> {
    sys::clear_ambient_capabilities()?;
    sys::set_capabilities(sets.effective, sets.permitted, sets.inheritable)?;
    // The kernel allows only ambient capabilities that are both permitted and inheritable.
    let ambient_mask = sets.ambient & sets.permitted & sets.inheritable;
    (0..64).filter(|number| ambient_mask & (1 << number) != 0).try_for_each(sys::raise_ambient_capability)
}

fn capability_name(capability: u32) -> String {
    caps::all()
        .into_iter()
        .find(|candidate| u32::from(candidate.index()) == capability)
        .map_or_else(|| format!("capability {capability}"), |candidate| candidate.to_string())
}

/// Permanently drops all capabilities except those in `keep_mask` from the bounding set.
pub(crate) fn limit_bounding_set(keep_mask: u64) -> io::Result<()> {
    for capability in 0..64 {
        match sys::has_bounding_capability(capability) {
            Ok(true) if keep_mask & (1 << capability) == 0 => sys::drop_bounding_capability(capability)?,
            Ok(_) => {}
            // Past the last capability that the kernel supports.
            Err(_) => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::kernel::default_capabilities;

    #[test]
    fn default_capabilities_match_docker_bit_mask() {
        let set = default_capabilities()
            .iter()
            .map(|name| parse_capability_name(name).unwrap())
            .fold(0u64, |set, number| set | 1 << number);
        assert_eq!(set, 0xa804_25fb);
    }

    #[test]
    fn non_root_user_gets_only_the_bounding_capability_set() {
        let grant = Grant::ToRoot(6);
        assert_eq!(
            grant.capability_sets_for_user(0),
            Sets { bounding: 6, effective: 6, permitted: 6, ..Sets::default() }
        );
        assert_eq!(grant.capability_sets_for_user(7), Sets { bounding: 6, ..Sets::default() });
    }

    #[test]
    fn capability_names_parse_in_any_case_with_optional_prefix() {
        assert_eq!(parse_capability_name("net_admin").unwrap(), 12);
        assert_eq!(parse_capability_name("CAP_NET_ADMIN").unwrap(), 12);
        assert!(parse_capability_name("CAP_FLY").is_err());
    }
}
