//! Checks `DOCKER_HOST` and the Docker context. When skep is installed as `docker`, these may select another host or
//! engine: such a command is rejected, so that it never runs against this host.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use crate::args::{Command, compose, stack, system};
use crate::{context, defaults};

const HOST: &str = "DOCKER_HOST";
const CONTEXT: &str = "DOCKER_CONTEXT";
/// The name of Docker's default context.
const DEFAULT_CONTEXT: &str = "default";
const SOCKET: &str = "docker.sock";
/// The default socket directories of Docker and skep.
const SOCKET_DIRECTORIES: [&str; 2] = ["/run", "/run/skep"];
/// A file in the run root that lists, one per line, the other sockets on which this node's API has listened since boot.
const EXTRA_SOCKETS_FILE: &str = "docker-sockets";

/// Rejects a Docker command that targets another host or engine.
///
/// # Errors
/// The command targets another host or engine.
pub(crate) fn reject_remote_target(command: &Command, run_root: &Path) -> Result<()> {
    if ignores_docker_host(command) {
        return Ok(());
    }
    let read_env_var = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    let user_runtime_dir = context::registry_environment().runtime_directory;
    let socket_dirs =
        SOCKET_DIRECTORIES.into_iter().map(Path::new).chain([run_root]).chain(user_runtime_dir.as_deref());
    let context_lookups =
        Contexts { current: &defaults::current_docker_context, host_of: &defaults::host_of_docker_context };
    let list_sockets = || {
        socket_dirs.clone().map(|directory| directory.join(SOCKET)).chain(read_registered_sockets(run_root)).collect()
    };
    require_local_target(read_env_var, &context_lookups, &list_sockets)
}

/// Records a socket as this node's, so that a `DOCKER_HOST` pointing to it is accepted.
///
/// # Errors
/// The list of sockets cannot be written.
pub(crate) fn register_own_socket(socket: &Path, run_root: &Path) -> io::Result<()> {
    let socket = std::path::absolute(socket)?;
    if socket == run_root.join(SOCKET) || read_registered_sockets(run_root).contains(&socket) {
        return Ok(());
    }
    skep_common::files::make_directory(run_root).map_err(|error| error.source)?;
    let mut sockets_file = fs::File::options().create(true).append(true).open(run_root.join(EXTRA_SOCKETS_FILE))?;
    sockets_file.write_all(format!("{}\n", socket.display()).as_bytes())
}

fn read_registered_sockets(run_root: &Path) -> Vec<PathBuf> {
    fs::read_to_string(run_root.join(EXTRA_SOCKETS_FILE)).unwrap_or_default().lines().map(PathBuf::from).collect()
}

/// Whether the command is not one of Docker's, or does not use an engine.
fn ignores_docker_host(command: &Command) -> bool {
    match command {
        Command::Compose(args) => matches!(args.command, compose::Command::Config(_) | compose::Command::Version(_)),
        Command::Agent(_)
        | Command::Api(_)
        | Command::Completion(_)
        | Command::Dashboard(_)
        | Command::Logout(_)
        | Command::Man(_)
        | Command::Migrate(_)
        | Command::Oci(_)
        | Command::Stack(stack::Command::Config(_))
        | Command::System(system::Command::Install(_) | system::Command::Uninstall(_))
        | Command::Ui(_)
        | Command::Version(_) => true,
        _ => false,
    }
}

/// Makes a child skep process operate on the local host, by removing the environment variables that select a remote host and selecting the
/// default Docker context.
pub(crate) fn force_local_target(command: &mut std::process::Command) {
    command.env_remove(skep_client::HOST_VARIABLE).env_remove(HOST).env(CONTEXT, DEFAULT_CONTEXT);
}

/// Lookups in Docker's context files.
struct Contexts<'a> {
    current: &'a dyn Fn() -> Option<String>,
    host_of: &'a dyn Fn(&str) -> Option<String>,
}

/// Fails unless Docker's settings select this host. As in Docker, `DOCKER_HOST` takes precedence over the context, and the environment over
/// the configuration file.
fn require_local_target(
    env_var: impl Fn(&str) -> Option<String>,
    docker_contexts: &Contexts<'_>,
    list_sockets: &dyn Fn() -> Vec<PathBuf>,
) -> Result<()> {
    let non_empty_var =
        |name: &str| env_var(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    if let Some(host) = non_empty_var(HOST) {
        if !is_local_socket(&host, &list_sockets()) {
            bail!(
                "{HOST} is {host}, but skep manages only this host's own containers: unset {HOST} to use them, or \
                 use skep -H ssh://HOST for a remote swarm"
            );
        }
        return Ok(());
    }
    let context_from_file = || Some(("docker's currentContext", (docker_contexts.current)()?));
    let selected_context = non_empty_var(CONTEXT).map(|context| (CONTEXT, context)).or_else(context_from_file);
    let is_local_context =
        |context: &str| (docker_contexts.host_of)(context).is_some_and(|host| is_local_socket(&host, &list_sockets()));
    if let Some((name, context)) = selected_context
        .filter(|(_, context)| !context.is_empty() && context != DEFAULT_CONTEXT && !is_local_context(context))
    {
        bail!(
            "{name} is {context}, but skep manages only this host's own containers: set {CONTEXT}={DEFAULT_CONTEXT} to use \
             them, or use skep -H ssh://HOST for a remote swarm"
        );
    }
    Ok(())
}

/// Whether an address is that of one of these sockets.
fn is_local_socket(address: &str, sockets: &[PathBuf]) -> bool {
    let Some(path) = address.strip_prefix("unix://") else { return false };
    // `/var/run` is the same directory as `/run`.
    let normalize_path = |path: &Path| match path.strip_prefix("/var/run") {
        Ok(relative_path) => Path::new("/run").join(relative_path),
        Err(_) => path.to_owned(),
    };
    sockets.iter().any(|socket| normalize_path(socket) == normalize_path(Path::new(path)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::usage;

    /// The error message, if any, for these variables and this `currentContext` in Docker's config file.
    fn message_for(variables: &[(&str, &str)], file: Option<&str>) -> Option<String> {
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        let sockets =
            ["/run", "/run/skep", "/srv/n1", "/var/run/n2"].map(|directory| Path::new(directory).join(SOCKET));
        let host_of = |context: &str| match context {
            "rootless" => Some("unix:///srv/n1/docker.sock".to_owned()),
            "prod" => Some("ssh://prod".to_owned()),
            _ => None,
        };
        let contexts = Contexts { current: &|| file.map(str::to_owned), host_of: &host_of };
        require_local_target(variable, &contexts, &|| sockets.to_vec()).err().map(|error| error.to_string())
    }

    #[test]
    fn remote_docker_host_or_context_is_rejected() {
        for host in ["ssh://prod", "tcp://10.0.0.1:2376", "unix:///run/podman/podman.sock", "/run/docker.sock"] {
            let message = message_for(&[(HOST, host)], None).unwrap();
            assert!(
                message.starts_with(&format!("DOCKER_HOST is {host}, ")) && message.contains("unset DOCKER_HOST"),
                "{message}"
            );
        }
        let of_variable = message_for(&[(CONTEXT, "prod")], Some(DEFAULT_CONTEXT)).unwrap();
        assert!(of_variable.starts_with("DOCKER_CONTEXT is prod, "), "{of_variable}");
        let of_file = message_for(&[(HOST, "")], Some("prod")).unwrap();
        assert!(of_file.starts_with("docker's currentContext is prod, "), "{of_file}");
        assert!(of_file.contains("set DOCKER_CONTEXT=default"), "{of_file}");
    }

    #[test]
    fn local_docker_host_or_context_is_accepted() {
        for directory in ["/run", "/var/run", "/run/skep", "/srv/n1", "/run/n2", "/var/run/n2"] {
            let path = format!("{directory}/docker.sock");
            assert_eq!(
                message_for(&[(HOST, &format!("unix://{path}")), (CONTEXT, "prod")], Some("prod")),
                None,
                "{path}"
            );
        }
        assert_eq!(message_for(&[(CONTEXT, DEFAULT_CONTEXT)], Some("prod")), None);
        assert_eq!(message_for(&[], Some("rootless")), None);
        assert_eq!(message_for(&[], Some("")), None);
        assert_eq!(message_for(&[], None), None);
    }

    #[test]
    fn skep_only_and_offline_commands_ignore_docker_host() {
        for (line, expected) in [
            ("skep api", true),
            ("skep migrate docker --from unix:///x", true),
            ("skep completion bash", true),
            ("skep logout", true),
            ("skep stack config -c x", true),
            ("skep compose config", true),
            ("skep compose down", false),
            ("skep rm -f web", false),
            ("skep swarm leave", false),
        ] {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(
                ignores_docker_host(&usage::parse_command_line(&args).unwrap().command.unwrap()),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn child_skep_process_ignores_remote_docker_context() {
        let mut program = std::process::Command::new("skep");
        force_local_target(&mut program);
        let set = program.get_envs().filter_map(|(name, value)| Some((name.to_str()?, value?.to_str()?)));
        assert_eq!(message_for(&set.collect::<Vec<_>>(), Some("prod")), None);
    }
}
