//! The process `skep __proxy ROOT RUN_ROOT NAMESPACE`, and the agent's client for it.
//!
//! The proxy's standard input is a control socket, over which the agent sends the listening sockets and the initial configuration. The
//! proxy exits if that socket closes before the configuration is complete. An agent that is killed therefore never leaves a half-configured
//! proxy running.

mod client;
mod confine;
mod control;
mod listeners;
mod log_file;
mod protocol;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

pub use self::client::Client;
use self::control::Control;
pub use self::listeners::listen;
use self::log_file::LogFile;
pub use self::log_file::LogReader;
use self::protocol::{Connection, Kind};
pub use self::protocol::{Ports, Status};
use crate::{Limits, Options, Proxy, Scheme};

/// The hidden `skep` subcommand that runs the proxy process.
pub const COMMAND: &str = "__proxy";

const MAX_WORKERS: usize = 8;
/// The sizes at which the logs are rotated.
const ACCESS_LOG_BYTES: u64 = 10 << 20;
const ERROR_LOG_BYTES: u64 = 1 << 20;
const ERROR_LOG_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The directory of the control sockets.
pub fn socket_directory(run_root: &Path) -> PathBuf {
    run_root.join("proxy")
}

/// The control socket of a proxy process.
pub fn socket_path(run_root: &Path, pid: i32) -> PathBuf {
    socket_directory(run_root).join(format!("{pid}.sock"))
}

/// The access log of all proxy processes.
pub fn access_log_path(data_root: &Path) -> PathBuf {
    data_root.join("proxy/access.log")
}

/// The path of the proxy processes' standard error log: warnings and panics.
pub fn error_log_path(data_root: &Path) -> PathBuf {
    data_root.join("proxy/error.log")
}

/// Runs the proxy until it is retired. Takes the arguments after [`COMMAND`]. The caller must be single-threaded.
///
/// # Errors
/// The proxy cannot start, or the agent has gone before it was configured.
pub fn run(arguments: &[OsString]) -> io::Result<()> {
    let [data_root, run_root, namespace] = arguments else {
        return Err(io::Error::other("only the agent can start the proxy: use `skep swarm update --proxy on`"));
    };
    let mut agent_connection = Connection::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    let start_frame = agent_connection.receive(protocol::MAX_REQUEST_BYTES)?;
    let ports: Ports = serde_json::from_slice(&start_frame.body)?;
    let listeners: Vec<TcpListener> = start_frame.descriptors.into_iter().map(TcpListener::from).collect();
    let with_scheme = |listener: &TcpListener| {
        let scheme = if listener.local_addr()?.port() == ports.https { Scheme::Https } else { Scheme::Http };
        Ok((scheme, listener.try_clone()?))
    };
    let scheme_listeners = listeners.iter().map(with_scheme).collect::<io::Result<Vec<_>>>()?;

    let mut status = Status { ports, ..Status::default() };
    let mut open_log = |path: PathBuf, max_bytes| {
        let open_result = LogFile::open(&path, max_bytes).inspect_err(|error| {
            let (path, pid) = (path.display(), std::process::id());
            status.warning = format!("the proxy cannot open {path}: {error}; fix that, and restart it by `kill {pid}`");
        });
        open_result.ok()
    };
    let error_log = open_log(error_log_path(data_root.as_ref()), ERROR_LOG_BYTES);
    error_log.as_ref().map(nix::unistd::dup2_stderr).transpose()?;
    let access_log: Box<dyn Write + Send> = match open_log(access_log_path(data_root.as_ref()), ACCESS_LOG_BYTES) {
        Some(log) => Box::new(log),
        None => Box::new(io::sink()),
    };
    let (proxy, runtime, socket) = set_up(run_root.as_ref(), namespace.as_ref(), access_log)
        .inspect_err(|error| _ = agent_connection.send(Kind::ERROR, &error.to_string(), &[]))?;
    if let Some(log) = error_log {
        thread::Builder::new().name("error-log".to_owned()).spawn(move || rotate_periodically(&log))?;
    }
    agent_connection.send(Kind::OK, &status, &[])?;

    let control_state = Arc::new(Control::new(proxy.clone(), runtime.handle().clone(), status, listeners));
    control_state.receive_first_configuration(&mut agent_connection)?;
    control_state.serve_in_background(agent_connection)?;
    thread::Builder::new().name("control".to_owned()).spawn(move || control_state.accept_connections(&socket))?;
    let serve_result = runtime.block_on(proxy.serve(scheme_listeners));
    runtime.shutdown_background();
    serve_result
}

fn set_up(
    run_root: &Path,
    namespace: &Path,
    access_log: Box<dyn Write + Send>,
) -> io::Result<(Proxy, Runtime, UnixListener)> {
    nix::unistd::setsid().ok();
    nix::sys::prctl::set_name(c"skep").ok();
    let socket = bind_control_socket(run_root).map_err(context("create its control socket"))?;
    // Count the CPUs before the process is confined, because that reads the cgroup's files.
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let limits = Limits::for_open_files(confine::set_resource_limits().map_err(context("set its resource limits"))?);
    confine::forbid_new_privileges().map_err(context("drop its capabilities"))?;
    let host_socket = confine::spawn_host_socket_thread()?;
    confine::enter_ingress_namespace(namespace).map_err(context("enter the ingress network's namespace"))?;
    confine::drop_privileges(&run_root.join("proxy.empty")).map_err(context("drop its privileges"))?;

    let tokio_runtime = match cpus {
        1 => Builder::new_current_thread().enable_all().build()?,
        _ => Builder::new_multi_thread().worker_threads(cpus.min(MAX_WORKERS)).enable_all().build()?,
    };
    let options =
        Options { access_log, host_socket: Box::new(host_socket), task_socket: Box::new(confine::task_socket), limits };
    Ok((Proxy::new(options)?, tokio_runtime, socket))
}

fn bind_control_socket(run_root: &Path) -> io::Result<UnixListener> {
    skep_common::files::make_directory(&socket_directory(run_root)).map_err(|error| error.source)?;
    let path = socket_path(run_root, nix::unistd::getpid().as_raw());
    // Remove a socket left behind by a killed process with the same PID.
    fs::remove_file(&path).ok();
    let socket = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(socket)
}

fn rotate_periodically(log: &LogFile) {
    loop {
        log.append(&[]).ok();
        thread::sleep(ERROR_LOG_CHECK_INTERVAL);
    }
}

fn context(action: &'static str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {action}: {error}"))
}
