//! Runs OCI lifecycle hooks. Each gets the container's state on its standard input.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use oci_spec::runtime::Hook;
use serde::Serialize;
use skep_common::subprocess::wait_or_kill;

use super::super::error::ProcessError;
use crate::kernel::pre_exec::setup_error;
use crate::kernel::selinux;

/// A container's state, as defined by the OCI runtime specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct State<'a> {
    pub(crate) oci_version: &'a str,
    pub(crate) id: &'a str,
    pub(crate) status: &'a str,
    /// The init process's PID; 0 if there is none.
    pub(crate) pid: i32,
    pub(crate) bundle: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) annotations: Option<&'a std::collections::HashMap<String, String>>,
}

/// The working directory and default environment of hooks.
#[derive(Debug, Clone, Default)]
pub(crate) struct HookEnvironment {
    pub(crate) directory: Option<PathBuf>,
    /// `None` inherits the caller's environment.
    pub(crate) environment: Option<Vec<CString>>,
    /// The SELinux label of the standard streams, for hooks that are confined like the container.
    pub(crate) stream_label: Option<String>,
}

/// Runs hooks in order, stopping at the first failure.
pub(crate) fn run_hooks(
    lifecycle_stage: &str,
    hooks: Option<&Vec<Hook>>,
    container_state: &State<'_>,
    hook_env: &HookEnvironment,
) -> Result<(), ProcessError> {
    for (index, hook) in hooks.into_iter().flatten().enumerate() {
        run_hook(hook, container_state, hook_env).map_err(|error| {
            setup_error(&format!("error running {lifecycle_stage} hook #{index} ({})", hook.path().display()), error)
        })?;
    }
    Ok(())
}

fn run_hook(hook: &Hook, state: &State<'_>, hook_env: &HookEnvironment) -> io::Result<()> {
    let create_memfd = |name| memfd_create(name, MFdFlags::MFD_CLOEXEC).map(File::from);
    let (mut input, mut output) = (create_memfd(c"state")?, create_memfd(c"output")?);
    if let Some(label) = &hook_env.stream_label {
        [&input, &output].into_iter().try_for_each(|stream| selinux::set_open_file_label(stream, label))?;
    }
    input.write_all(&serde_json::to_vec(state)?)?;
    input.rewind()?;
    let mut command = Command::new(hook.path());
    let arguments = hook.args().as_deref().unwrap_or_default();
    if let Some((name, arguments)) = arguments.split_first() {
        command.arg0(name).args(arguments);
    }
    if let Some(directory) = &hook_env.directory {
        command.current_dir(directory);
    }
    let explicit_env: Option<Vec<&OsStr>> = hook.env().as_ref().map(|env| env.iter().map(OsStr::new).collect());
    let default_env = hook_env.environment.as_ref();
    if let Some(environment) =
        explicit_env.or_else(|| Some(default_env?.iter().map(|entry| OsStr::from_bytes(entry.as_bytes())).collect()))
    {
        command.env_clear().envs(environment.into_iter().filter_map(split_env_entry));
    }
    let mut child = command.stdin(input).stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?;
    let limit = hook.timeout().and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs);
    let status = match limit {
        None => child.wait()?,
        Some(limit) => match wait_or_kill(&mut child, limit)? {
            Some(status) => status,
            None => return Err(io::Error::other(format!("timed out after {} seconds", limit.as_secs()))),
        },
    };
    if status.success() {
        return Ok(());
    }
    let mut message = String::new();
    output.rewind()?;
    output.read_to_string(&mut message).ok();
    Err(io::Error::other(format!("{status}: {}", message.trim())))
}

fn split_env_entry(entry: &OsStr) -> Option<(&OsStr, &OsStr)> {
    let bytes = entry.as_bytes();
    let equals_index = bytes.iter().position(|byte| *byte == b'=')?;
    Some((OsStr::from_bytes(&bytes[..equals_index]), OsStr::from_bytes(&bytes[equals_index + 1..])))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use oci_spec::runtime::HookBuilder;

    use super::*;

    fn run_script(script: &str, timeout: i64) -> Result<(), String> {
        let state = State {
            oci_version: "1.0.2",
            id: "box",
            status: "creating",
            pid: 7,
            bundle: Path::new("/b"),
            annotations: None,
        };
        let arguments = ["sh", "-c", script].map(str::to_owned).to_vec();
        let hook = HookBuilder::default().path("/bin/sh").args(arguments).timeout(timeout).build().unwrap();
        run_hooks("prestart", Some(&vec![hook]), &state, &HookEnvironment::default()).map_err(|error| error.message)
    }

    #[test]
    fn oci_hook_gets_state_on_stdin_and_its_error_includes_stderr() {
        let state = r#"{"ociVersion":"1.0.2","id":"box","status":"creating","pid":7,"bundle":"/b"}"#;
        run_script(&format!("test \"$(cat)\" = '{state}'"), i64::MAX).unwrap();
        let error = run_script("echo no such bridge >&2; exit 3", 60).unwrap_err();
        assert!(error.contains("prestart hook #0") && error.contains("3: no such bridge"), "{error}");
    }

    #[test]
    fn oci_hook_is_killed_after_its_timeout() {
        let error = run_script("sleep 600", 0).unwrap_err();
        assert!(error.contains("timed out after 0 seconds"), "{error}");
    }
}
