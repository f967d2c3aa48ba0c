//! Socket activation of the Engine API for one container.
//!
//! A bind mount pins a socket's inode, so a container loses the socket when its server binds a new one. Each container that mounts
//! the API socket therefore gets a socket of its own. A small process holds it for as long as the container runs, and starts
//! `skep api` from the installed binary when a client connects. Clients wait in the backlog while that process is replaced.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::installed_api;
use crate::error::{Error, Result};
use crate::kernel::helper::Helper;
use crate::kernel::{self, cgroup, inherited};
use crate::records::roots::{API_SOCKET, Roots};
use crate::{files, shim_log};

/// The polling interval, in milliseconds, at which the socket activation helper checks whether the container or the Engine API server that
/// it started has exited.
const CHECK_INTERVAL_MS: u16 = 250;
/// The shortest time between two starts of the API.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Creates the container's Engine API socket and starts its activator. The socket gets the group and mode of `source` only if `source` is
/// skep's own API socket.
pub(crate) fn start_socket_activator(roots: &Roots, id: &str, source: &Path) -> Result<()> {
    let paths = roots.container_paths(id);
    let path = paths.api_socket();
    if let Some(warning) = roots.replaced_socket_warning(source) {
        tracing::warn!(container.id = %id, "{warning}");
    }
    let source_metadata = fs::metadata(source).ok().filter(|stat| !stat.is_dir() && roots.is_skep_socket(source));
    let (group, mode) =
        source_metadata.map_or_else(|| (docker_group_id(), 0o660), |stat| (Some(stat.gid()), stat.mode() & 0o777));
    files::remove_file(&path)?;
    let bind_and_spawn = || {
        installed_api::check_available()?;
        let listener = files::open_socket(&paths.run, API_SOCKET, UnixListener::bind)?;
        chown(&path, None, group)?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        Helper::new("skep-socket")
            .args(["__socket"])
            .args(roots.helper_arguments(id))
            .spawn_detached(Some(listener.as_fd()), None)
    };
    bind_and_spawn().map_err(Error::file_error("serve the Engine API at", &path))
}

fn docker_group_id() -> Option<u32> {
    let group_file = fs::read_to_string("/etc/group").ok()?;
    group_file.lines().find_map(|line| line.strip_prefix("docker:")?.split(':').nth(1)?.parse().ok())
}

/// The entry point of the helper process that starts an Engine API server when a container connects to its API socket. The listening socket
/// is passed as standard input. Returns the process's exit code.
pub(crate) fn main(roots: &Roots, container_id: &str) -> i32 {
    match run_activator_loop(roots, container_id) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(container.id = %container_id, %error, "the container's API socket is not served; restart the container");
            1
        }
    }
}

fn run_activator_loop(roots: &Roots, container_id: &str) -> io::Result<()> {
    let listener = io::stdin().as_fd().try_clone_to_owned()?;
    inherited::detach_from_caller(c"skep-socket", listener.as_fd()).map_err(io::Error::other)?;
    shim_log::init(&roots.root);
    cgroup::move_to_shim_cgroup(&roots.cgroup_parent, &[]);
    // After an upgrade, the kernel appends ` (deleted)` to the path of the old binary.
    let program = std::env::current_exe()?.to_string_lossy().trim_end_matches(" (deleted)").to_owned();
    let path = roots.container_paths(container_id).api_socket();
    let socket_inode = || fs::metadata(&path).map(|stat| stat.ino()).ok();
    let initial_inode = socket_inode();
    let (mut api_process, mut next_start) = (None::<Child>, Instant::now());
    kernel::trim_memory();
    // The container's teardown removes the socket.
    while initial_inode.is_some() && socket_inode() == initial_inode {
        api_process.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        let may_start = api_process.is_none() && Instant::now() >= next_start;
        let mut poll_fds: Vec<_> =
            may_start.then(|| PollFd::new(listener.as_fd(), PollFlags::POLLIN)).into_iter().collect();
        if poll(&mut poll_fds, CHECK_INTERVAL_MS).is_ok_and(|ready_count| ready_count > 0) {
            next_start = Instant::now() + RESTART_DELAY;
            let spawn_result = start_api(&program, roots, &listener);
            api_process = spawn_result
                .inspect_err(
                    |error| tracing::warn!(container.id = %container_id, %error, program, "cannot start the API"),
                )
                .ok();
        }
    }
    if let Some(api_process) = api_process {
        kill(Pid::from_raw(api_process.id().cast_signed()), Signal::SIGTERM)?;
    }
    Ok(())
}

/// Starts the API server. `dispatch` recognises exactly the arguments passed here.
fn start_api(program: &str, roots: &Roots, listener: &OwnedFd) -> io::Result<Child> {
    let mut command = Command::new(program);
    command.arg("--root").arg(&roots.root).arg("--run-root").arg(&roots.run_root);
    command.args(["--cgroup-parent", &roots.cgroup_parent, "--log-level", "warn", "api", "--listen-stdin"]);
    command.stderr(fs::File::options().create(true).append(true).open(roots.root.join("shims.log"))?);
    command.stdin(listener.try_clone()?).spawn()
}
