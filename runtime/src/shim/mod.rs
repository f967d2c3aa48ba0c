//! The shim: one small process per container, its init's parent, alive as long as the container.
//!
//! [`crate::lifecycle::start`] spawns the shim as `skep __shim ROOT RUN_ROOT CGROUP_PARENT ID`. The shim's standard input is a
//! socket to the spawning process (the starter). The table lists the shim's phases in order, with the module that implements each:
//!
//! | phase | what happens | file |
//! |---|---|---|
//! | detach | drops the state inherited from the starter | this one |
//! | request | start request and descriptors from the starter | `start_request` |
//! | register | state.json names the shim; only then the container's lock is released | this one |
//! | start | container created and started, now and at every restart; report to the starter | `start`, `run_state` |
//! | supervise | one poll(2), one handler for each event source | `event_loop` |
//! | – output | to the log file or log process, and to the clients | `output`, `log` |
//! | – clients | attach, wait, stop, kill, pause, resize | `clients`, `client`, `requests` |
//! | – signals | child exits, host shutdown | `signals` |
//! | – lease | lease expiry | `lease`, `alarm` |
//! | – freezing | `pause`, and holds for backups and commits | `freeze` |
//! | – disk | state, events and the log file, on a second thread | `disk`, `record`, `log_file` |
//! | – ports | reserved on the host, or proxied in rootless mode | `ports` |
//! | – health | probes and the resulting health status | `prober`, `health` |
//! | exit | records the exit and applies the restart policy | `end` |
//! | teardown | releases resources, notifies clients and exits | `end` |
//!
//! Invariants: the shim is single-threaded between runs. Its event loop never blocks on a client, on the log collector or on a write of the
//! state or the log. While it lives, it is the only writer of state.json, and also of the log unless there is a log process. It retains
//! only resources that it needs until it exits.

mod alarm;
mod client;
mod clients;
mod disk;
mod end;
mod event_loop;
mod freeze;
mod health;
mod lease;
mod log;
mod log_file;
mod namespaces;
mod output;
mod poll;
pub(crate) mod ports;
mod prober;
mod record;
mod requests;
mod run_state;
mod secret_env;
mod signals;
mod start;
mod start_request;

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Instant;

use nix::sys::signalfd::SignalFd;
use skep_net::dns::Server;

use self::clients::Clients;
use self::disk::{DiskQueue, Ticket};
use self::lease::Lease;
use self::output::Output;
use self::ports::Ports;
use self::run_state::{Phase, SupervisionSettings};
use self::start_request::StartInputs;
use crate::error::{Error, Result};
use crate::files::{self, Durability};
use crate::kernel::secret_files::ContentsMemfd;
use crate::kernel::{self, MountKind, Namespace, Shm, cgroup, inherited, process};
use crate::launch::Launch;
use crate::records::config;
use crate::records::restart_policy::Backoff;
use crate::records::roots::{ContainerPaths, Roots};
use crate::records::state::ContainerState;
use crate::rootless::{self, Presence};
use crate::shim_log;
use crate::streams::control::StartReport;
use crate::streams::early_attach;

/// A shim's OOM score adjustment, the same as Docker's.
const OOM_SCORE: i32 = -998;

/// The container that a shim supervises, and its paths.
struct ShimContext {
    roots: Roots,
    paths: ContainerPaths,
    id: String,
    /// The mount namespace of the command that started the container, in which the container's resources are released.
    mounts: OwnedFd,
}

/// The state of a running shim.
struct Shim {
    context: ShimContext,
    rules: SupervisionSettings,
    /// The current or pending contents of state.json.
    state: ContainerState,
    phase: Phase,
    backoff: Backoff,
    /// The host is shutting down: do not restart.
    going_down: bool,
    /// The client that stopped the container removes it next.
    is_being_removed: bool,
    /// When to release the memory used during the container's start.
    trim_at: Option<Instant>,
    signals: SignalFd,
    clients: Clients,
    output: Output,
    /// The container's DNS server.
    dns: Option<Server>,
    /// The container's published ports, reserved so that no other process can bind them.
    ports: Ports,
    /// Keeps the rootless namespaces alive while the shim runs.
    _presence: Option<Presence>,
    lease: Lease,
    disk: DiskQueue,
    /// The last queued write of the state or of an event.
    last_record: Ticket,
    /// The state changed while the disk queue was full.
    is_state_unsaved: bool,
    /// The contents of the container's in-memory files, for every run.
    files: ContentsMemfd,
    secret_env: secret_env::SecretEnv,
}

/// Runs a shim; the result is the process' exit code.
pub(crate) fn main(roots: Roots, container_id: String) -> i32 {
    let Ok(starter_socket) = std::io::stdin().as_fd().try_clone_to_owned() else { return 125 };
    let mut starter_socket = UnixStream::from(starter_socket);
    if let Err(error) = detach_from_starter(&starter_socket) {
        start_request::send_start_report(&mut starter_socket, &start_request::failure_report(&error));
        return 125;
    }
    let report_socket = starter_socket.try_clone();
    match start_request::receive_start_request(roots, container_id, starter_socket).and_then(supervise_container) {
        Ok(()) => 0,
        Err(error) => {
            if let Ok(mut starter_socket) = report_socket {
                start_request::send_start_report(&mut starter_socket, &start_request::failure_report(&error));
            }
            125
        }
    }
}

/// Drops the state that the shim inherited from the command that started it. The shim is already an orphan.
fn detach_from_starter(starter_socket: &UnixStream) -> Result<()> {
    kernel::prepare_process()?;
    inherited::detach_from_caller(c"skep-shim", starter_socket.as_fd())?;
    nix::sys::prctl::set_child_subreaper(true)
        .map_err(|errno| Error::syscall_error("prctl(PR_SET_CHILD_SUBREAPER)")(errno.into()))?;
    // When the host runs out of memory, it should kill a container's process and leave the shim to report that. Lowering the OOM score
    // requires privileges.
    inherited::set_oom_score(Some(OOM_SCORE)).ok();
    Ok(())
}

/// The shim's main function, once it has received its start request.
fn supervise_container(inputs: StartInputs) -> Result<()> {
    let StartInputs {
        context: shim_context,
        starter: mut starter_socket,
        order: request,
        first_client,
        dns,
        mut files,
        lock,
    } = inputs;
    let signal_fd = signals::block_and_open_signalfd()?;
    let launch_config = Launch::load(&shim_context.paths)?;
    let secret_env = secret_env::SecretEnv::take_from(&mut files, &launch_config.secret_env)?;
    let namespace_guard = Presence::acquire(&shim_context.roots.run_root)?;
    shim_log::init(&shim_context.roots.root);
    cgroup::move_to_shim_cgroup(
        &shim_context.roots.cgroup_parent,
        &rootless::keeper_and_network_pids(&shim_context.roots),
    );
    let bind_sources = launch_config.container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } => Some(source.as_path()),
        MountKind::Image { .. } | MountKind::Tmpfs { .. } => None,
    });
    let shared_memory = match &launch_config.container.shm {
        Shm::Path(path) => Some(path.as_path()),
        Shm::Private(_) | Shm::Missing => None,
    };
    namespaces::unmount_other_containers_mounts(
        network_namespace_path(&launch_config),
        &shim_context.roots,
        bind_sources.chain(shared_memory),
    );
    let state = register_shim(&shim_context.paths, request.restarted)?;
    // Connect to the clients that called `attach` or `wait` before the container started. This happens under the container's lock, so no
    // client is missed: any later one finds the container running.
    let early_clients = early_attach::connect_waiting_clients(&shim_context.roots, &shim_context.id);
    drop(lock);
    let clients = Clients::listen(&shim_context.paths)?;
    let (supervision, mut lease) = (SupervisionSettings::from_launch(&launch_config), Lease::default());
    lease
        .set(request.lease_until_ms, supervision.grace_period())
        .map_err(Error::syscall_error("set the lease's timer"))?;
    let mut shim = Shim {
        rules: supervision,
        phase: Phase::Beginning,
        backoff: Backoff::default(),
        going_down: false,
        is_being_removed: false,
        trim_at: None,
        output: Output::new(&launch_config.log, &shim_context),
        dns: launch_config
            .dns
            .as_ref()
            .zip(dns)
            .and_then(|(settings, sockets)| start::start_dns_server(settings, sockets)),
        ports: Ports::default(),
        _presence: namespace_guard,
        lease,
        disk: DiskQueue::default(),
        last_record: Ticket::default(),
        is_state_unsaved: false,
        files,
        secret_env,
        context: shim_context,
        state: ContainerState { leased: request.lease_until_ms.is_some(), ..state },
        signals: signal_fd,
        clients,
    };
    let reserve_result = shim.ports.reserve(&shim.context, &launch_config.ports, &launch_config.ipv4_ports);
    if let Some(index) = first_client.and_then(|stream| shim.clients.add_backpressure_client(stream)) {
        // The client's request has already arrived: handle it now, so that the client misses no output.
        shim.handle_client_frames(index);
    }
    shim.add_early_clients(early_clients);
    match reserve_result.and_then(|()| shim.start_container_process(launch_config)) {
        Ok(warnings) => start_request::send_start_report(&mut starter_socket, &StartReport::Started { warnings }),
        Err(error) => {
            let (message, exit_code) = shim.record_start_failure(&error);
            shim.save_state();
            shim.tear_down_container();
            start_request::send_start_report(&mut starter_socket, &StartReport::Failed { message, exit_code });
            return Ok(());
        }
    }
    drop(starter_socket);
    // Keep a pidfd open: every container listing checks whether this shim is alive.
    let _self_pidfd = process::own_pidfd();
    shim.run_event_loop();
    shim.tear_down_container();
    shim.notify_clients_of_exit();
    Ok(())
}

/// The container's own network namespace, if it is bound to a file.
fn network_namespace_path(launch: &Launch) -> Option<&Path> {
    match &launch.container.namespaces.network {
        Namespace::Path(path) => Some(path),
        Namespace::Private | Namespace::Host => None,
    }
}

/// Records this shim in state.json: from here on it owns the container's state.
fn register_shim(paths: &ContainerPaths, is_restart: bool) -> Result<ContainerState> {
    let previous_state: ContainerState = files::load_json(&paths.state_file())?.unwrap_or_default();
    let state = ContainerState {
        version: config::VERSION,
        status: previous_state.status,
        shim: Some(process::current_process_id()),
        boot_id: skep_common::procfs::boot_id(),
        restart_count: if is_restart { previous_state.restart_count } else { 0 },
        started_at: previous_state.started_at,
        finished_at: previous_state.finished_at,
        exit_code: previous_state.exit_code,
        ..ContainerState::default()
    };
    state.store(paths, Durability::Volatile)?;
    Ok(state)
}

impl Shim {
    /// Whether the container must not be restarted.
    fn is_stop_requested(&self) -> bool {
        self.state.stopped_by_user || self.going_down
    }
}
