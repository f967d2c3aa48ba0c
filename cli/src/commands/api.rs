//! `api`: serves the Docker Engine API for this host, in the foreground.
//!
//! The API server is started by systemd, the swarm agent or the user. Containers keep running without the server. With systemd socket
//! activation, the server exits when idle and is started again for the next client.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::socket::{UnixAddr, getsockname};
use nix::unistd::getppid;
use skep_api::{Listening, ServeOptions, TcpClients, TlsFiles};
use skep_common::duration::positive_duration;
use skep_engine::host::images::BuildRelay;
use skep_runtime::kernel::inherited_sockets;
use tokio::signal::unix::{SignalKind, signal};

use super::image::build::buildkit;
use super::{agent, swarm};
use crate::args::system::Api;
use crate::context::{self, Node};
use crate::docker_host;
use crate::parse::listen::Address;

/// How long a socket-activated server stays up without a client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often freed heap memory is returned to the kernel.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// The group whose members may use Docker without being root.
const DEFAULT_SOCKET_GROUP: &str = "docker";

/// Implements `skep api`.
pub(super) fn run_api_server(node: &Node, args: &Api) -> Result<i32> {
    node.engine().require_root()?;
    if let Some(agent_pid) = args.agent {
        exit_with_parent(agent_pid)?;
    }
    let inherited_fds = match args.listen_stdin {
        true => vec![take_stdin_socket().context("cannot take over the socket on the standard input")?],
        false => {
            inherited_sockets(context::listen_fds_count()).context("cannot take over the sockets of $LISTEN_FDS")?
        }
    };
    let serve_options = ServeOptions {
        group: resolve_socket_gid(args.group.as_deref())?,
        mode: args.mode,
        tcp: tcp_client_policy(args)?,
        idle: args
            .idle
            .and_then(positive_duration)
            .or((!inherited_fds.is_empty() && args.listen.is_empty()).then_some(IDLE_TIMEOUT)),
    };
    let mut listeners: Vec<Listening> = inherited_fds.into_iter().map(Listening::Open).collect();
    listeners.extend(args.listen.iter().map(|address| match address {
        Address::Unix(path) => Listening::Unix(path.clone()),
        Address::Tcp(address) => Listening::Tcp(*address),
    }));
    if listeners.is_empty() {
        listeners.push(Listening::Unix(node.engine().roots().run_root.join("docker.sock")));
    }
    if !args.listen_stdin {
        mark_own_sockets(node, &listeners);
    }
    let api_node = skep_api::Node {
        engine: node.engine().clone(),
        program: swarm::agent_launch_settings(node)?,
        environment: context::registry_environment(),
        builds: BuildRelay::new(node.engine().clone(), buildkit::daemon_from_environment()),
    };
    skep_net::raise_open_file_limit();
    agent::spawn_memory_trimmer(TRIM_INTERVAL);
    context::block_on(async {
        let shutdown = shutdown_signal()?;
        Ok(skep_api::serve(api_node, listeners, &serve_options, shutdown).await?)
    })?;
    Ok(0)
}

/// Replaces the standard input by /dev/null, so that no child inherits the socket.
fn take_stdin_socket() -> std::io::Result<OwnedFd> {
    let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdin(fs::File::open("/dev/null")?)?;
    Ok(socket)
}

/// Marks the Unix sockets as this node's, so that `skep` commands accept a `DOCKER_HOST` that points to one of them.
fn mark_own_sockets(node: &Node, listening: &[Listening]) {
    let run_root = &node.engine().roots().run_root;
    let unserved_socket_path = |listening: &Listening| match listening {
        // Skip a socket on which another server is listening.
        Listening::Unix(socket_path) => UnixStream::connect(socket_path).is_err().then(|| socket_path.clone()),
        Listening::Open(socket) => Some(getsockname::<UnixAddr>(socket.as_raw_fd()).ok()?.path()?.to_owned()),
        Listening::Tcp(_) => None,
    };
    for socket in listening.iter().filter_map(unserved_socket_path) {
        if let Err(error) = docker_host::register_own_socket(&socket, run_root) {
            tracing::warn!(socket = %socket.display(), %error, "cannot mark the socket as this node's; skep commands \
                         will treat it as another engine's");
        }
    }
}

/// Returns a future that resolves on SIGTERM or SIGINT.
///
/// # Errors
/// The signal handlers cannot be installed.
pub(super) fn shutdown_signal() -> Result<impl Future<Output = ()>> {
    let (mut sigterm, mut sigint) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        // Cancel safe: both branches only wait for a signal.
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = sigint.recv() => {}
        }
    })
}

/// Makes this process exit when its parent agent does.
fn exit_with_parent(agent_pid: i32) -> Result<()> {
    set_pdeathsig(Signal::SIGTERM).context("cannot set the parent-death signal")?;
    if getppid().as_raw() != agent_pid {
        bail!("the agent that started this API server has exited");
    }
    // Do not inherit the agent's protection from the OOM killer; if the write fails, the lower score stays.
    fs::write("/proc/self/oom_score_adj", "0").ok();
    Ok(())
}

/// Which clients may connect over TCP.
fn tcp_client_policy(args: &Api) -> Result<TcpClients> {
    match (&args.tlscacert, &args.tlscert, &args.tlskey, args.insecure_tcp) {
        (None, None, None, false) => Ok(TcpClients::Nobody),
        (None, None, None, true) => Ok(TcpClients::Everybody),
        (Some(ca_file), Some(cert_file), Some(key_file), false) => Ok(TcpClients::Certified(TlsFiles {
            authorities: ca_file.clone(),
            certificate: cert_file.clone(),
            key: key_file.clone(),
        })),
        (.., true) => {
            bail!("--insecure-tcp cannot be combined with --tlscacert, --tlscert or --tlskey")
        }
        _ => bail!("--tlscacert, --tlscert and --tlskey must be used together"),
    }
}

/// The GID for the sockets: that of the requested group, or else of `docker` if that group exists.
pub(super) fn resolve_socket_gid(requested_group: Option<&str>) -> Result<Option<u32>> {
    let group_file = fs::read_to_string("/etc/group").unwrap_or_default();
    let Some(name) = requested_group else { return Ok(find_gid(&group_file, DEFAULT_SOCKET_GROUP)) };
    let group_id = name.parse().ok().or_else(|| find_gid(&group_file, name));
    group_id.map(Some).with_context(|| format!("group {name} does not exist; create it with groupadd --system {name}"))
}

/// Looks up a group's GID in the contents of group(5).
fn find_gid(group_file: &str, name: &str) -> Option<u32> {
    let fields = group_file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    fields.split(':').nth(1)?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn api_socket_group_resolves_by_exact_name_or_gid() {
        let groups = "root:x:0:\ndockers:x:7:\ndocker:x:999:ann,bob\n";
        assert_eq!((find_gid(groups, "docker"), find_gid(groups, "dock")), (Some(999), None));
        assert_eq!(resolve_socket_gid(Some("1234")).unwrap(), Some(1234));
        assert!(resolve_socket_gid(Some("no such group")).unwrap_err().to_string().contains("groupadd"));
    }

    #[test]
    fn api_tcp_clients_need_tls_or_the_insecure_flag() {
        let args = |file: Option<&str>, insecure_tcp| Api {
            agent: None,
            group: None,
            idle: None,
            insecure_tcp,
            listen: Vec::new(),
            listen_stdin: false,
            mode: 0o660,
            tlscacert: file.map(Into::into),
            tlscert: file.map(Into::into),
            tlskey: file.map(Into::into),
        };
        assert_eq!(tcp_client_policy(&args(None, false)).unwrap(), TcpClients::Nobody);
        assert_eq!(tcp_client_policy(&args(None, true)).unwrap(), TcpClients::Everybody);
        assert!(matches!(tcp_client_policy(&args(Some("/a.pem"), false)).unwrap(), TcpClients::Certified(_)));
        tcp_client_policy(&args(Some("/a.pem"), true)).unwrap_err();
        tcp_client_policy(&Api { tlskey: None, ..args(Some("/a.pem"), false) }).unwrap_err();
    }
}
