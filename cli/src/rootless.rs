//! Rootless mode: chooses an unprivileged user's state directories, and enters the user namespace in which that user is
//! root.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rustix::process::{geteuid, getuid};
use skep_runtime::Roots;
use skep_runtime::rootless::{self, Presence};

use crate::args::container::Command as OfContainer;
use crate::args::{Command, Global, compose, stack, system};
use crate::failure;
use crate::install::data_root;

/// What a command requires when run by an unprivileged user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requirement {
    /// The command needs no state directories, namespaces or root privileges.
    Nothing,
    /// Per-user state directories.
    Place,
    /// The command works with containers, so it must enter the unprivileged user's rootless namespaces.
    Containers,
    /// The command needs root privileges on the host; root inside a user namespace is not enough.
    Root,
}

impl Requirement {
    fn for_command(command: &Command) -> Self {
        match command {
            Command::Version(_)
            | Command::Completion(_)
            | Command::Man(_)
            | Command::Logout(_)
            // `system install` and `system uninstall` check for root themselves, since `--destdir` does not need it.
            | Command::System(system::Command::Install(_) | system::Command::Uninstall(_))
            | Command::Stack(stack::Command::Config(_)) => Self::Nothing,
            Command::Compose(args) if matches!(args.command, compose::Command::Config(_)) => Self::Nothing,
            Command::Login(_) | Command::Search(_) => Self::Place,
            Command::Agent(_)
            | Command::Dashboard(_)
            | Command::Swarm(_)
            | Command::Node(_)
            | Command::Service(_)
            | Command::Route(_)
            | Command::Stack(_)
            | Command::Status(_)
            | Command::Config(_)
            | Command::System(system::Command::Dump(_))
            | Command::Secret(_) => Self::Root,
            _ => Self::Containers,
        }
    }
}

/// For an unprivileged user, replaces the default `--root` and `--run-root`, which only root can access, with per-user
/// directories.
pub(crate) fn apply_user_directories(command: &Command, global_flags: &mut Global) -> Result<()> {
    if geteuid().is_root() || matches!(Requirement::for_command(command), Requirement::Nothing | Requirement::Root) {
        return Ok(());
    }
    let default_roots = Roots::default();
    if global_flags.root == default_roots.root {
        global_flags.root = user_data_directory(|name| std::env::var_os(name))?;
    }
    if global_flags.run_root == default_roots.run_root {
        let runtime_dir = directory_from_env(&|name| std::env::var_os(name), "XDG_RUNTIME_DIR");
        global_flags.run_root = match runtime_dir.filter(|directory| !is_owned_by_other_user(directory)) {
            Some(directory) => directory.join("skep"),
            None => fallback_runtime_directory()?,
        };
    }
    Ok(())
}

/// Rejects an unusable data root, or a run directory that belongs to another data root, before the command starts or calls an agent.
pub(crate) fn check_run_root(command: &Command, roots: &Roots) -> Result<()> {
    match (Requirement::for_command(command), command) {
        (Requirement::Nothing | Requirement::Place, _) => Ok(()),
        // `system halt` resolves a conflict over the run directory by using that directory's data root.
        (_, Command::System(system::Command::Halt(_))) if roots.conflicting_root().is_some() => Ok(()),
        (Requirement::Root, _) if !geteuid().is_root() => Ok(()),
        _ => data_root::require_usable(&roots.root)
            .and_then(|()| refuse_other_data_root(roots))
            .map_err(|error| to_command_failure(command, error)),
    }
}

/// Rejects a run directory that belongs to another data root. Unprivileged users get a different hint, because the one for root stops the
/// host's containers and does not fix a user's run directory.
fn refuse_other_data_root(roots: &Roots) -> Result<()> {
    if geteuid().is_root() {
        return Ok(roots.check_run_root()?);
    }
    let Some(owning_root) = roots.conflicting_root() else { return Ok(()) };
    let (run_root, root, owning_root) = (roots.run_root.display(), roots.root.display(), owning_root.display());
    bail!(
        "{run_root} belongs to the data root {owning_root}, and cannot be shared with {root}: use --root {owning_root}, or \
         another --run-root (SKEP_RUN_ROOT)"
    )
}

/// Enters an unprivileged user's namespaces as root, if the command needs them. The process must be single-threaded,
/// and must keep the result until it exits.
pub(crate) fn enter_rootless_namespaces(command: &Command, roots: &Roots) -> Result<Option<Presence>> {
    match Requirement::for_command(command) {
        _ if geteuid().is_root() => return Ok(None),
        Requirement::Nothing | Requirement::Place => return Ok(None),
        Requirement::Root => bail!("permission denied: swarm commands require root (try: sudo skep …)"),
        Requirement::Containers => {}
    }
    let username = ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok().filter(|name| !name.is_empty()));
    let enter_result = rootless::enter(roots, username.as_deref());
    let (namespace_guard, warnings) = enter_result.map_err(|error| to_command_failure(command, error.into()))?;
    for warning in warnings {
        eprintln!("WARNING: {warning}");
    }
    Ok(Some(namespace_guard))
}

/// Gives an error from the setup of a command the message format and exit code of that command.
fn to_command_failure(command: &Command, error: anyhow::Error) -> anyhow::Error {
    match command {
        Command::Run(_) | Command::Container(OfContainer::Run(_)) => failure::to_run_command_failure("run", &error),
        Command::Create(_) | Command::Container(OfContainer::Create(_)) => {
            failure::to_run_command_failure("create", &error)
        }
        _ => error,
    }
}

/// Whether another user owns a directory, as with a session's directory after `su`.
fn is_owned_by_other_user(directory: &Path) -> bool {
    std::fs::metadata(directory).is_ok_and(|metadata| metadata.uid() != getuid().as_raw())
}

/// Reads a directory from an environment variable, ignoring an empty or relative value (XDG Base Directory Specification).
fn directory_from_env(read_env: &dyn Fn(&str) -> Option<OsString>, name: &str) -> Option<PathBuf> {
    read_env(name).map(PathBuf::from).filter(|path| path.is_absolute())
}

fn user_data_directory(read_env: impl Fn(&str) -> Option<OsString>) -> Result<PathBuf> {
    let data_home = directory_from_env(&read_env, "XDG_DATA_HOME")
        .or_else(|| Some(directory_from_env(&read_env, "HOME")?.join(".local/share")));
    Ok(data_home.context("HOME is not set: set it, or choose a data directory with --root")?.join("skep"))
}

/// The run root for a user without a session: in systemd's directory, or else in a private one under /tmp.
fn fallback_runtime_directory() -> Result<PathBuf> {
    let uid = getuid().as_raw();
    let is_private_directory = |path: &Path| {
        let metadata = std::fs::symlink_metadata(path);
        metadata.is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == uid && metadata.mode() & 0o077 == 0)
    };
    let run_dir = PathBuf::from(format!("/run/user/{uid}"));
    if is_private_directory(&run_dir) {
        return Ok(run_dir.join("skep"));
    }
    let tmp_dir = PathBuf::from(format!("/tmp/skep-{uid}"));
    // The directory may already exist; its owner and mode are checked next.
    DirBuilder::new().mode(0o700).create(&tmp_dir).ok();
    if !is_private_directory(&tmp_dir) {
        bail!(
            "{} is not a private directory owned by you: set XDG_RUNTIME_DIR, or choose another with --run-root",
            tmp_dir.display()
        );
    }
    Ok(tmp_dir.join("run"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::args::usage;

    #[test]
    fn rootless_data_directory_follows_xdg_data_home() {
        let data_dir = |variables: &[(&str, &str)]| {
            let value = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
            user_data_directory(value).map_err(|error| error.to_string())
        };
        assert_eq!(data_dir(&[("HOME", "/h")]).unwrap(), Path::new("/h/.local/share/skep"));
        assert_eq!(data_dir(&[("HOME", "/h"), ("XDG_DATA_HOME", "/d")]).unwrap(), Path::new("/d/skep"));
        assert_eq!(data_dir(&[("HOME", "/h"), ("XDG_DATA_HOME", "d")]).unwrap(), Path::new("/h/.local/share/skep"));
        assert!(data_dir(&[]).unwrap_err().contains("--root"));
    }

    #[test]
    fn only_swarm_commands_require_root() {
        for (line, need) in [
            ("skep run busybox", Requirement::Containers),
            ("skep network ls", Requirement::Containers),
            ("skep version", Requirement::Nothing),
            ("skep login", Requirement::Place),
            ("skep swarm init", Requirement::Root),
            ("skep service ls", Requirement::Root),
        ] {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(
                Requirement::for_command(&usage::parse_command_line(&args).unwrap().command.unwrap()),
                need,
                "{line}"
            );
        }
    }
}
