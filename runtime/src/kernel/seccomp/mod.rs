//! Seccomp filters: Docker's default profile, or a custom one in Docker's JSON format.
//!
//! A filter depends on the profile and on the container's capabilities only, so it is compiled once for each
//! combination and cached in the run root.

mod agent;
mod cache;
mod compile;
mod profile;

use std::path::Path;

use super::capabilities;
use super::config::{KernelConfig, Process, Seccomp};
use super::error::{KernelError, Result};
use crate::kernel::sys::FilterInstruction;
pub(crate) use agent::Agent;

/// Docker's default profile, written down as data.
const DEFAULT_PROFILE: &str = include_str!("default.json");

/// Returns the default seccomp profile as an explicitly set profile, so that it also applies to a privileged container.
pub(crate) fn default_profile() -> Result<Seccomp> {
    serde_json::from_str(DEFAULT_PROFILE)
        .map(Seccomp::Profile)
        .map_err(|error| invalid_profile_error(error.to_string()))
}

/// The seccomp filter for a process of a container. A privileged container that uses the default profile gets no filter. Otherwise, if
/// `is_privileged` is set, the process gets the profile's rules for all capabilities.
pub(crate) fn container_filter(
    container: &KernelConfig,
    process: &Process,
    is_privileged: bool,
) -> Result<Option<Vec<FilterInstruction>>> {
    if container.privileged && container.seccomp == Seccomp::Default {
        return Ok(None);
    }
    let all_capabilities = ["ALL".to_owned()];
    load_or_compile_filter(
        &container.seccomp,
        if is_privileged { &all_capabilities } else { &process.capabilities },
        &container.filter_dir,
    )
}

/// The seccomp filter for a process with these capabilities; `None` means no filter.
pub(crate) fn load_or_compile_filter(
    seccomp: &Seccomp,
    capability_names: &[String],
    directory: &Path,
) -> Result<Option<Vec<FilterInstruction>>> {
    let bpf_program = build_filter_allowing_notify(seccomp, capability_names, directory)?;
    if bpf_program.iter().flatten().any(compile::is_notify_return) {
        return Err(invalid_profile_error(
            "SCMP_ACT_NOTIFY is only supported for OCI bundles, which specify a seccomp agent",
        ));
    }
    Ok(bpf_program)
}

/// Like `load_or_compile_filter`, but allows `SCMP_ACT_NOTIFY` rules, which an [`Agent`] handles.
pub(crate) fn build_filter_allowing_notify(
    seccomp: &Seccomp,
    capability_names: &[String],
    directory: &Path,
) -> Result<Option<Vec<FilterInstruction>>> {
    let text = match seccomp {
        Seccomp::Unconfined => return Ok(None),
        Seccomp::Default => DEFAULT_PROFILE.to_owned(),
        Seccomp::Profile(profile) => profile.to_string(),
    };
    let mut capability_mask = 0u64;
    for name in capability_names {
        if name.eq_ignore_ascii_case("ALL") {
            capability_mask = u64::MAX;
        } else {
            capability_mask |= 1 << capabilities::parse_capability_name(name)?;
        }
    }
    let key = cache::filter_cache_key(&text, capability_mask);
    if let Some(bpf_program) = cache::load_cached_filter(directory, &key) {
        return Ok(Some(bpf_program));
    }
    let profile = profile::parse(&text)?;
    let bpf_program = compile::compile_profile(&profile, capability_mask)?;
    cache::store_cached_filter(directory, &key, &bpf_program);
    Ok(Some(bpf_program))
}

fn invalid_profile_error(problem: impl Into<String>) -> KernelError {
    KernelError::SeccompProfile(problem.into())
}
