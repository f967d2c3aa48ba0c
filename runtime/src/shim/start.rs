//! Starts each run of a container in the shim: creates it in the kernel, starts its process and records the state.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use skep_net::dns::{Config, Server, Upstream};

use super::Shim;
use super::prober::Prober;
use super::run_state::{ContainerRun, Phase};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::events::Journal;
use crate::files::{self, Durability};
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::process::ProcessId;
use crate::kernel::{self, process};
use crate::launch::{DnsSettings, Launch};
use crate::lifecycle::create::ensure_bind_sources;
use crate::records::config::{ContainerRecord, NetworkMode};
use crate::records::state::{Health, Status};
use crate::streams::stdio::HostStdio;

/// How long the shim waits after starting the container before it trims its own memory: if the container exits quickly, the shim needs much
/// of that memory again.
const TRIM_DELAY: Duration = Duration::from_millis(200);

/// The configuration of a container's DNS server.
pub(super) fn dns_config(settings: &DnsSettings) -> Config {
    let upstream = if settings.host_servers {
        Upstream::ResolvConf("/etc/resolv.conf".into())
    } else if settings.servers.is_empty() {
        Upstream::None
    } else {
        Upstream::Servers(settings.servers.clone())
    };
    Config { record_files: settings.record_files.clone(), links: settings.links.clone(), upstream }
}

/// Starts the container's DNS server in this process. If that fails, the container still runs.
pub(super) fn start_dns_server(settings: &DnsSettings, (udp, tcp): (OwnedFd, OwnedFd)) -> Option<Server> {
    Server::new(dns_config(settings), udp.into(), tcp.into())
        .inspect_err(|error| tracing::warn!(%error, "cannot start the container's DNS server"))
        .ok()
}

/// Checks that the processes whose namespaces are joined still exist: their PIDs may have been reused.
fn require_namespace_owners_alive(launch: &Launch) -> Result<()> {
    match launch.joined.iter().all(|process| process.is_alive()) {
        true => Ok(()),
        false => Err(Error::InvalidConfig("cannot join a namespace of a non running container".to_owned())),
    }
}

impl Shim {
    /// Creates the container and starts its process. Returns warnings for the user.
    ///
    /// # Errors
    /// The container cannot be created, or its program cannot be run. Nothing of this run is left then, except what `tear_down_container`
    /// removes.
    pub(super) fn start_container_process(&mut self, mut launch_config: Launch) -> Result<Vec<String>> {
        require_namespace_owners_alive(&launch_config)?;
        self.output.log.start()?;
        self.secret_env.apply_to(&mut launch_config.container.process);
        launch_config.container.contents =
            self.files.read().map_err(Error::syscall_error("read the contents of the in-memory files"))?;
        let (mut host_stdio, stdio) =
            HostStdio::new(launch_config.container.process.terminal, launch_config.stdin_open)
                .map_err(Error::syscall_error("pipe2"))?;
        let mut created_container = kernel::create_fenced(
            &launch_config.container,
            &self.context.paths.bundle(),
            stdio,
            self.lease.fence_timer(),
        )?;
        if let Some(master_fd) = created_container.pty_master.take() {
            host_stdio
                .set_terminal(master_fd, launch_config.stdin_open)
                .map_err(Error::syscall_error("open the terminal"))?;
        }
        // Check again that the owners of the joined namespaces are alive, in case a PID was reused before its namespace was joined.
        let start_result = require_namespace_owners_alive(&launch_config)
            .and_then(|()| self.lease.require_valid())
            .and_then(|()| Ok(kernel::start(&mut created_container)?));
        if let Err(error) = start_result {
            let child = Pid::from_raw(created_container.fence_pid.unwrap_or(created_container.init_pid));
            kill(child, Signal::SIGKILL).ok();
            waitpid(child, None).ok();
            return Err(error);
        }
        let init_process = ProcessId { pid: created_container.init_pid, start_time: created_container.init_start_time };
        self.phase = Phase::Running(Box::new(ContainerRun {
            init: init_process,
            fence_pid: created_container.fence_pid,
            external_fence: None,
            started_at: Instant::now(),
            ends: host_stdio,
            memory_files: created_container.memory_files.take(),
            prober: self.rules.health_check.clone().map(|check| {
                let first_probe_delay = Health::starting().next_probe_delay(&check, Duration::ZERO);
                Prober::new(check, first_probe_delay)
            }),
            oom_kills: Cgroup::find(&self.rules.cgroup).map_or(0, |cgroup| cgroup.oom_kills()),
            kill_at: None,
        }));
        self.ensure_fence()?;
        self.state.status = Status::Running;
        self.state.init = Some(init_process);
        self.state.started_at = Some(process::now());
        self.state.exit_code = 0;
        self.state.oom_killed = false;
        self.state.error = String::new();
        self.state.health = self.rules.health_check.as_ref().map(|_| Health::starting());
        // Remove the previous run's health results.
        files::remove_file_and_temporary(&self.context.paths.health_file())?;
        self.write_state_file(Durability::Durable)?;
        Journal::new(&self.context.roots).record_container_event_from_disk(&self.context.paths, "start", &[]);
        self.trim_at = Some(Instant::now() + TRIM_DELAY);
        Ok(created_container.warnings)
    }

    /// Restarts the container's process, or postpones the restart. Returns false if the container will not run again.
    pub(super) fn restart_container_process(&mut self) -> bool {
        let restart_result = Launch::load(&self.context.paths).and_then(|launch_config| {
            let record: Option<ContainerRecord> = files::load_json(&self.context.paths.config_file())?;
            if let Some(path) = super::network_namespace_path(&launch_config)
                && let Err(error) = super::namespaces::rebind_netns(path, &self.context.mounts)
            {
                if error.kind() == ErrorKind::NotFound
                    && let Some(NetworkMode::Container(network_owner)) =
                        record.as_ref().map(|record| &record.config.network)
                    && self.context.roots.container_paths(network_owner).config_file().exists()
                {
                    self.wait_for_network_of(network_owner);
                    return Ok(());
                }
                return Err(Error::file_error("join the network at", path)(error));
            }
            kernel::delete(&launch_config.container)?;
            record.iter().try_for_each(|record| ensure_bind_sources(&self.context.roots, &record.mounts))?;
            self.state.restart_count += 1;
            self.start_container_process(launch_config).map(drop)
        });
        match restart_result {
            Ok(()) => true,
            Err(error) => {
                self.record_start_failure(&error);
                self.state.status = Status::Exited;
                self.save_state();
                false
            }
        }
    }

    /// Waits for the container that owns the network, which may be started again. Waiting does not count as a restart.
    fn wait_for_network_of(&mut self, network_owner: &str) {
        self.phase = Phase::Between(Instant::now() + self.backoff.next_delay(Duration::ZERO));
        if self.state.error.is_empty() {
            self.state.error = format!("cannot join network namespace of a non running container: {network_owner}");
            self.save_state_unsynced();
        }
    }

    /// Records why a run failed to start, with Docker's message.
    pub(super) fn record_start_failure(&mut self, error: &Error) -> (String, i32) {
        // The start may have failed after the container's process began to run. Kill that process before the failure is written to disk.
        if let Phase::Running(container_run) = std::mem::replace(&mut self.phase, Phase::Over) {
            kernel::fence::kill_container(Some(container_run.init), Cgroup::find(&self.rules.cgroup).ok().as_ref());
        }
        let (message, exit_code) = match error {
            Error::Kernel(source) => {
                let message = DisplayChain(error).to_string();
                let message_prefix =
                    "failed to create task for container: failed to create shim task: OCI runtime create failed";
                (format!("{message_prefix}: {message}"), source.exit_code())
            }
            other => (DisplayChain(other).to_string(), other.exit_code()),
        };
        self.state.error.clone_from(&message);
        self.state.exit_code = exit_code;
        (message, exit_code)
    }
}
