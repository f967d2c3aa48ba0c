//! Handles a container's exit in the shim: records it, then schedules a restart or releases its resources.

use std::mem;
use std::time::Instant;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;

use super::Shim;
use super::lease::Lease;
use super::run_state::Phase;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, Durability};
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::process;
use crate::kernel::process::ProcessId;
use crate::records::restart_policy;
use crate::records::state::{ContainerState, Status};
use crate::runtime::Runtime;
use crate::streams::control::{Ended, kind};

impl Shim {
    /// Handles the exit of the container's process.
    pub(super) fn handle_container_exit(&mut self, exit_code: i32) {
        let Phase::Running(mut container_run) = mem::replace(&mut self.phase, Phase::Over) else { return };
        let cgroup = Cgroup::find(&self.rules.cgroup);
        // In a shared PID namespace, the other processes do not die with the init process, and might keep writing forever.
        if let Ok(cgroup) = &cgroup {
            cgroup.signal_all_processes(Signal::SIGKILL).ok();
        }
        self.end_holds();
        self.disk.finish();
        self.output.drain_remaining_output(&mut container_run.ends, &mut self.clients);
        let oom_kill_count = cgroup.map_or(0, |cgroup| cgroup.oom_kills());
        self.state.init = None;
        self.state.exit_code = exit_code;
        let had_oom_kill = oom_kill_count > container_run.oom_kills;
        // The host's shutdown has ended this run, however long ago one of its processes was killed.
        self.state.oom_killed = had_oom_kill && !self.going_down;
        self.state.finished_at = Some(process::now());
        if !self.is_stop_requested()
            && restart_policy::should_restart(self.rules.policy, exit_code, self.state.restart_count)
        {
            self.state.status = Status::Restarting;
            self.phase = Phase::Between(Instant::now() + self.backoff.next_delay(container_run.started_at.elapsed()));
            self.clients.notify_run_ended(exit_code);
        } else {
            self.state.status = Status::Exited;
        }
        self.save_state();
        if had_oom_kill {
            self.emit_event("oom", &[]);
        }
        let (exit_code, seconds) = (exit_code.to_string(), container_run.started_at.elapsed().as_secs().to_string());
        self.emit_event("die", &[("exitCode", &exit_code), ("execDuration", &seconds)]);
        self.send_recorded_replies();
    }

    /// Releases the container's kernel and network resources. Its exit status is already recorded.
    pub(super) fn tear_down_container(&mut self) {
        self.disk.finish();
        self.lease = Lease::default();
        // The DNS server's sockets hold the container's network namespace, whose links would otherwise outlive the container.
        self.dns = None;
        // Release the published ports now, because the next container to start checks that they are free.
        self.ports.release();
        // A client notified of the exit must find the complete log.
        self.output.log.close();
        if self.state.status.is_active() {
            self.state.status = Status::Exited;
            self.save_state();
        }
        if let Err(error) = self.release_resources() {
            tracing::error!(container.id = %self.context.id, error = %DisplayChain(&error), "cannot fully tear down the container");
        }
        if self.context.paths.config_file().exists() {
            let shim = self.state.shim.take();
            // Replace `state.json` atomically, but skip the directory fsync. If a power failure undoes the rename, the old file only names
            // a dead shim process, which is treated the same as having no shim.
            let write_result = self.write_state_file(Durability::Whole);
            if write_result.is_err() {
                self.log_write_error(self.write_fallback_exit_state(shim));
            }
            self.log_write_error(write_result);
        }
    }

    /// Writes the exit state to a fallback file. Without that file, a container still recorded as running after its shim has exited would
    /// appear to have been killed.
    fn write_fallback_exit_state(&self, shim: Option<ProcessId>) -> Result<()> {
        let directory = self.context.roots.fallback_exit_dir();
        files::make_directory(&directory)?;
        files::store_json_without_sync(
            &directory.join(&self.context.id),
            &ContainerState { shim, ..self.state.clone() },
        )
    }

    /// Releases the container's resources in the mount namespace of the command that started it, where its mounts were created.
    fn release_resources(&self) -> Result<()> {
        let context = &self.context;
        // setns(2) fails while the file system attributes are shared, for example with a thread that is still exiting.
        unshare(CloneFlags::CLONE_FS)
            .and_then(|()| setns(&context.mounts, CloneFlags::CLONE_NEWNS))
            .map_err(|errno| Error::syscall_error("setns (into the starter's mount namespace)")(errno.into()))?;
        let is_restart = self.state.stopped_by_user && context.paths.is_being_restarted();
        Runtime::open_existing(context.roots.clone())?
            .tear_down_container(&context.id, self.rules.auto_remove && !is_restart)
    }

    /// Sends the exit code to all clients, and waits briefly for them to read it.
    pub(super) fn notify_clients_of_exit(&mut self) {
        self.clients.accept_pending();
        let payload = serde_json::to_vec(&Ended { exit_code: self.state.exit_code }).unwrap_or_default();
        for index in self.clients.indices() {
            self.handle_client_frames(index);
            self.clients.client_mut(index).send_final_frame(kind::ENDED, &payload);
        }
        self.clients.flush();
    }
}
