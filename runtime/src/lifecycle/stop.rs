//! Requests to a container's shim: stop, kill, restart, pause, wait, resize and update.

use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use skep_common::signal;
use skep_net::SandboxId;

use crate::error::{Error, Result};
use crate::files::{self, Durability, FileLock};
use crate::kernel::BlockLimitKind;
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::process::ProcessId;
use crate::kernel::secret_files::ContentsMemfd;
use crate::kernel::{fence, process, sys};
use crate::launch::Launch;
use crate::records::config::{ContainerRecord, Limits, RestartPolicy};
use crate::records::resolve;
use crate::records::state::{ContainerState, Status};
use crate::records::transitions::Operation;
use crate::runtime::Runtime;
use crate::streams::control::{self, Ended, Request, kind};

/// How long a container may take to exit after SIGKILL, as in Docker.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a shim's response. Shorter than the timeout for the container's lock, which the caller may hold.
const SHIM_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Options for stopping a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StopOptions {
    /// The stop signal; `None` uses the container's.
    pub signal: Option<String>,
    /// Seconds until SIGKILL; `None` uses the container's timeout, -1 waits forever.
    pub timeout: Option<i64>,
}

/// The changes to apply to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Update {
    /// New limits; `None` fields are unchanged. Block device limits replace all existing ones of the same kind.
    pub limits: Limits,
    /// The kinds of block device limits to remove.
    pub unlimited: Vec<BlockLimitKind>,
    /// Restart policy.
    pub restart: Option<RestartPolicy>,
}

impl Runtime {
    /// Stops a container: sends its stop signal, waits for the timeout, then sends SIGKILL. Returns once it has exited
    /// and is torn down. It is not an error if it is not running.
    ///
    /// # Errors
    /// [`Error::InvalidSignal`] for an unknown signal, [`Error::NoSuchContainer`] if the container does not exist, [`Error::Shim`] if
    /// communication with its shim fails, [`Error::WillNotDie`] if it does not exit even after SIGKILL.
    pub fn stop(&self, name_or_id: &str, options: &StopOptions) -> Result<()> {
        if let Some(record) = self.stop_without_event(name_or_id, options)? {
            self.journal().record_container_event(&record, "stop", &[]);
        }
        Ok(())
    }

    /// Stops all containers in parallel for a host shutdown, each with its own signal and timeout, and waits for them.
    /// They do not count as stopped by the user, so their restart policies apply after the next boot.
    ///
    /// # Errors
    /// The containers cannot be listed.
    pub fn halt(&self) -> Result<()> {
        self.net().drain_local_tasks();
        let (ids, current_boot_id) = (self.all_container_ids()?, skep_common::procfs::boot_id());
        let states = ids.iter().filter_map(|container_id| self.load_container_state(container_id).ok().flatten());
        let mut shims: Vec<_> =
            states.filter(|state| state.boot_id == current_boot_id).filter_map(|state| state.shim).collect();
        shims.retain(|shim| process::signal_if_alive(*shim, libc::SIGTERM).is_ok());
        shims.into_iter().for_each(|shim| shim.wait_for_exit(Duration::MAX));
        Ok(())
    }

    /// Like [`Runtime::stop`], but records no `stop` event, for use within another operation. Returns the container's record, or `None` if
    /// it was not running.
    pub(crate) fn stop_without_event(
        &self,
        name_or_id: &str,
        options: &StopOptions,
    ) -> Result<Option<ContainerRecord>> {
        let signal = options.signal.as_deref().map(signal::parse).transpose()?;
        self.stop_with_signal(name_or_id, signal, options.timeout, false)
    }

    fn stop_with_signal(
        &self,
        name_or_id: &str,
        signal: Option<i32>,
        timeout: Option<i64>,
        for_removal: bool,
    ) -> Result<Option<ContainerRecord>> {
        let (record, state) = self.record(name_or_id)?;
        if !state.status.can_stop() {
            // The shim records the exit before it tears the container down.
            if state.status == Status::Exited {
                self.wait_for_stable_state(&record.id)?;
            }
            return Ok(None);
        }
        match self.send_shim_request(&record.id, &Request::Stop { signal, timeout, for_removal }) {
            Ok(stream) => {
                let wait_limit = u64::try_from(timeout.unwrap_or(record.resolved.stop_timeout)).ok();
                let wait_limit = wait_limit.map(|seconds| Duration::from_secs(seconds).saturating_add(KILL_TIMEOUT));
                if !self.stops_within_timeout(&record.id, state.shim, &stream, wait_limit)? {
                    self.kill_unresponsive_shim(&record, &state)?;
                }
            }
            // The container exited in the meantime.
            Err(Error::NotRunning(_)) => drop(self.exit_code_after_disconnect(&record.id, state.shim)?),
            Err(error) => return Err(error),
        }
        Ok(Some(record))
    }

    /// Whether a shim that was asked to stop finishes in time. Once its process has exited, `timeout` is extended
    /// while other containers ahead of it leave their networks, which they do one at a time.
    fn stops_within_timeout(
        &self,
        container_id: &str,
        shim: Option<ProcessId>,
        stream: &UnixStream,
        mut timeout: Option<Duration>,
    ) -> Result<bool> {
        let mut previous_disconnect = None;
        loop {
            stream.set_read_timeout(timeout).map_err(Error::syscall_error("setsockopt (SO_RCVTIMEO)"))?;
            match self.wait_for_container_exit(container_id, shim, stream) {
                Err(Error::Shim { source, .. }) if source.kind() == ErrorKind::WouldBlock => {}
                result => return result.map(|_| true),
            }
            let container_has_stopped = self
                .load_container_state(container_id)
                .is_ok_and(|state| state.is_none_or(|state| !state.status.is_active()));
            let last_disconnect = self.net().last_disconnect_started_at(&SandboxId::new(container_id)?);
            if !container_has_stopped || previous_disconnect.replace(last_disconnect) == Some(last_disconnect) {
                return Ok(false);
            }
            timeout = Some(if last_disconnect.is_some() { SHIM_RESPONSE_TIMEOUT } else { KILL_TIMEOUT });
        }
    }

    /// Kills a container that is about to be removed, with SIGKILL.
    pub(super) fn kill_for_removal(&self, id: &str) -> Result<()> {
        self.stop_with_signal(id, Some(libc::SIGKILL), Some(0), true).map(drop)
    }

    /// Kills a container whose shim fails to stop it, and that shim. Both may be blocked on the disk, so nothing is written or logged
    /// before they are killed.
    fn kill_unresponsive_shim(&self, record: &ContainerRecord, state: &ContainerState) -> Result<()> {
        let container_id = &record.id;
        if let Some(shim) = state.shim.filter(|shim| shim.is_alive()) {
            sys::kill(shim.pid, libc::SIGKILL).ok();
            self.kill_processes(record, state);
            shim.wait_for_exit(KILL_TIMEOUT);
        } else {
            // Do not kill through the cgroup, which may belong to a later run of the container.
            fence::kill_container(state.init, None);
        }
        tracing::warn!(container.id = %container_id, "killed the container's shim because it did not respond");
        let lock = match self.lock_container(container_id) {
            Err(Error::NoSuchContainer(_)) => return Ok(()),
            lock => lock?,
        };
        if let Some(state) = self.load_container_state(container_id)? {
            let state = ContainerState { stopped_by_user: true, ..state };
            state.store(&self.container_paths(container_id), Durability::Whole)?;
        }
        let repair_result = self.repair_locked_container(container_id);
        drop(lock);
        let has_remaining_processes = || {
            Cgroup::find(&self.container_cgroup_path(record))
                .and_then(|cgroups| cgroups.processes())
                .is_ok_and(|remaining_pids| !remaining_pids.is_empty())
        };
        match repair_result {
            Err(_) if has_remaining_processes() => Err(Error::WillNotDie(record.name.clone())),
            other => other.map(drop),
        }
    }

    /// Kills a container's processes without its shim, and without using the disk.
    pub(super) fn kill_processes(&self, record: &ContainerRecord, state: &ContainerState) {
        fence::kill_container(state.init, Cgroup::find(&self.container_cgroup_path(record)).ok().as_ref());
    }

    /// Sends a signal to the container's first process. After SIGKILL it returns once the container has ended and is torn
    /// down, as docker does.
    ///
    /// # Errors
    /// [`Error::InvalidSignal`] for an unknown signal, [`Error::NotRunning`] if the container is not running. After SIGKILL, also the
    /// errors of [`Runtime::stop`].
    pub fn kill(&self, name_or_id: &str, signal: &str) -> Result<()> {
        if signal::parse(signal)? != libc::SIGKILL {
            return self.send_container_signal(name_or_id, signal);
        }
        let (record, state) = self.record(name_or_id)?;
        Operation::Kill.check_allowed_in_status(state.status, &record.id)?;
        self.stop_with_signal(&record.id, Some(libc::SIGKILL), Some(0), false).map(drop)
    }

    /// Sends a signal to the container's init process without waiting for it to exit.
    pub(crate) fn send_container_signal(&self, name_or_id: &str, signal: &str) -> Result<()> {
        let signal = signal::parse(signal)?;
        let (record, state) = self.record(name_or_id)?;
        Operation::Kill.check_allowed_in_status(state.status, &record.id)?;
        self.call_shim(&record.id, &Request::Kill { signal })
    }

    /// Replaces the contents of a running container's in-memory files, in order; `None` keeps one unchanged. The
    /// process gets each changed file's signal. Idempotent.
    ///
    /// # Errors
    /// [`Error::InvalidSignal`] for an unknown signal, [`Error::NotRunning`] if the container is not running. Also fails if memory runs
    /// out.
    pub fn replace_files(
        &self,
        name_or_id: &str,
        contents: &[Option<Vec<u8>>],
        signals: &[Option<String>],
    ) -> Result<()> {
        let signals = signals.iter().map(|signal| signal.as_deref().map(signal::parse).transpose());
        let signals = signals.collect::<Result<_, _>>()?;
        let id = self.resolve(name_or_id)?;
        let memfd = ContentsMemfd::new(contents.iter().flatten()).map_err(Error::syscall_error("memfd_create"))?;
        let source = format!("/proc/{}/fd/{}", process::current_process_id().pid, memfd.as_fd().as_raw_fd()).into();
        let sizes = contents.iter().map(|content| content.as_ref().map(|bytes| bytes.len() as u64)).collect();
        self.call_shim(&id, &Request::Files { source, sizes, signals })
    }

    /// Makes a running container stop by itself after `lease_duration`, unless the lease is renewed first; `None` cancels the lease. Time
    /// during which the host is suspended counts.
    ///
    /// # Errors
    /// [`Error::NotRunning`] if the container is not running.
    pub fn lease(&self, name_or_id: &str, lease_duration: Option<Duration>) -> Result<()> {
        let until_ms = lease_duration.map(process::boot_deadline_ms);
        let id = self.resolve(name_or_id)?;
        self.call_shim(&id, &Request::Lease { until_ms })
    }

    /// Stops a container if it is running, then starts it. Returns warnings for the user.
    ///
    /// # Errors
    /// Same errors as [`Runtime::stop`] and [`Runtime::start`].
    pub fn restart(&self, name_or_id: &str, options: &StopOptions) -> Result<Vec<String>> {
        let (record, _) = self.record(name_or_id)?;
        if !record.config.memory_files.is_empty() {
            return Err(Error::FilesMissing(name_or_id.to_owned()));
        }
        if record.is_task() {
            return Err(Error::TaskRunsOnce(name_or_id.to_owned()));
        }
        let _restart_lock = self.lock_for_restart(&record.id)?;
        self.stop(&record.id, options)?;
        let warnings = self.start(&record.id)?;
        self.journal().record_container_event(&record, "restart", &[]);
        Ok(warnings)
    }

    /// Protects a container between a stop and a start, until the lock is dropped. Meanwhile, only a forced removal deletes it, and
    /// its local networks cannot be removed. If the caller is killed while a `--rm` container is stopped, the next command removes it.
    ///
    /// # Errors
    /// The container does not exist, its lock file cannot be created, or a release that is too old started it with `--rm`. Also fails if one of its overlays
    /// could not be set up, because the container would stay stopped.
    pub fn lock_for_restart(&self, name_or_id: &str) -> Result<FileLock> {
        let (record, _) = self.record(name_or_id)?;
        self.check_overlays(&record)?;
        let paths = self.container_paths(&record.id);
        // Such a shim may delete the container when it stops.
        if record.config.auto_remove && self.roots().too_old_containers().contains(&record.name) {
            let reason = skep_common::release::too_old(&format!("container {} was started with --rm by", record.name));
            return Err(Error::InvalidConfig(format!("{reason}. Save its data, stop it and run it again")));
        }
        FileLock::shared(&paths.restart_lock()).map_err(|error| match error.is_not_found() {
            true => Error::NoSuchContainer(record.name.clone()),
            false => error.into(),
        })
    }

    /// Freezes all processes of a container.
    ///
    /// # Errors
    /// [`Error::NotRunning`] if the container is not running, [`Error::AlreadyPaused`] if it is paused. Also fails if the host cannot
    /// freeze processes.
    pub fn pause(&self, name_or_id: &str) -> Result<()> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Pause.check_allowed_in_status(state.status, &record.id)?;
        self.call_shim(&record.id, &Request::Pause)
    }

    /// Thaws all processes of a container.
    ///
    /// # Errors
    /// [`Error::NotPaused`] if the container is not paused.
    pub fn unpause(&self, name_or_id: &str) -> Result<()> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Unpause.check_allowed_in_status(state.status, &record.id)?;
        self.call_shim(&record.id, &Request::Unpause)
    }

    /// Sets the size of a container's terminal.
    ///
    /// # Errors
    /// [`Error::NotRunning`] if the container is not running.
    pub fn resize(&self, name_or_id: &str, rows: u16, columns: u16) -> Result<()> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Resize.check_allowed_in_status(state.status, &record.id)?;
        self.call_shim(&record.id, &Request::Resize { rows, columns })
    }

    /// Waits until a container does not run and will not be started again by itself; returns the exit code.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if the container does not exist, [`Error::Shim`] if communication with its shim fails.
    pub fn wait(&self, name_or_id: &str) -> Result<i32> {
        let (record, state) = self.record(name_or_id)?;
        if !state.status.is_active() {
            return Ok(state.exit_code);
        }
        match self.send_shim_request(&record.id, &Request::Wait { next: false }) {
            Ok(stream) => self.wait_for_container_exit(&record.id, state.shim, &stream),
            Err(Error::NotRunning(_)) => self.exit_code_after_disconnect(&record.id, state.shim),
            Err(error) => Err(error),
        }
    }

    /// Changes limits and restart policy, at once if the container runs.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the new settings are invalid. Also fails if the kernel refuses a limit.
    pub fn update(&self, name_or_id: &str, update: &Update) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        self.modify_repaired_container(&id, || self.update_locked_container(&id, update))
    }

    fn update_locked_container(&self, id: &str, update: &Update) -> Result<()> {
        let (mut record, container_state) =
            self.load_record_and_state(id)?.ok_or_else(|| Error::NoSuchContainer(id.to_owned()))?;
        Operation::Update.check_allowed_in_status(container_state.status, id)?;
        let limits = &mut record.config.limits;
        merge_limits(limits, update);
        let mut resources = resolve::resolve_resource_limits(
            limits,
            &record.config.device_rules,
            skep_common::procfs::processor_count(),
        )?;
        if let Some(policy) = update.restart {
            if record.config.auto_remove && policy != RestartPolicy::No {
                return Err(Error::RestartWithAutoRemove);
            }
            record.config.restart = policy;
        }
        if container_state.status.is_active() {
            Cgroup::find(&self.container_cgroup_path(&record))?.update(&resources.limits)?;
        }
        // A zero marks a removed limit, which was only needed to update the kernel.
        for limits in [&mut record.config.limits.cgroup, &mut resources.limits] {
            limits.block_devices.retain(|limit| limit.value != 0);
        }
        files::store_json(&self.container_paths(id).config_file(), &record)?;
        if let Some(mut launch_config) = Launch::load_if_exists(&self.container_paths(id))? {
            launch_config.restart = record.config.restart;
            launch_config.container.resources = resources;
            launch_config.store(&self.container_paths(id))?;
            if container_state.status.is_active() {
                self.call_shim(id, &Request::Reload)?;
            }
        }
        self.journal().record_container_event(&record, "update", &[]);
        Ok(())
    }

    /// Connects to a container's shim and sends a request.
    pub(crate) fn send_shim_request(&self, id: &str, request: &Request) -> Result<UnixStream> {
        let mut stream = self.connect_to_shim(id)?;
        send_request_on(&mut stream, id, request)?;
        Ok(stream)
    }

    /// Connects to a container's shim.
    pub(crate) fn connect_to_shim(&self, id: &str) -> Result<UnixStream> {
        let connect_result = files::open_socket(&self.container_paths(id).run, "shim.sock", UnixStream::connect);
        connect_result.map_err(|source| shim_unreachable_error(id, source))
    }

    /// Sends a request to which the shim responds immediately.
    fn call_shim(&self, container_id: &str, request: &Request) -> Result<()> {
        self.query_shim(container_id, request).map(drop)
    }

    /// Like `call_shim`, but returns the response's payload.
    pub(crate) fn query_shim(&self, id: &str, request: &Request) -> Result<Vec<u8>> {
        self.read_shim_response(id, &mut self.send_shim_request(id, request)?)
    }

    pub(super) fn read_shim_response(&self, container_id: &str, stream: &mut UnixStream) -> Result<Vec<u8>> {
        let to_error = |source: std::io::Error| match source.kind() {
            ErrorKind::WouldBlock => Error::ShimHangs(container_id.to_owned()),
            _ => Error::Shim { id: container_id.to_owned(), source },
        };
        stream
            .set_read_timeout(Some(SHIM_RESPONSE_TIMEOUT))
            .map_err(Error::syscall_error("setsockopt (SO_RCVTIMEO)"))?;
        loop {
            match control::read_frame(stream).map_err(to_error)? {
                Some((kind::DONE, response)) => return Ok(response),
                Some((kind::REFUSED, reason)) => {
                    return Err(Error::Refused(String::from_utf8_lossy(&reason).into_owned()));
                }
                // The container is exiting, so a signal would have no effect.
                Some((kind::ENDED, _)) | None => return Ok(Vec::new()),
                Some(_) => {}
            }
        }
    }

    /// Waits for a container's exit, which the shim reports or crash recovery detects.
    pub(crate) fn wait_for_container_exit(
        &self,
        container_id: &str,
        shim: Option<ProcessId>,
        mut stream: &UnixStream,
    ) -> Result<i32> {
        let shim_error = |source| Error::Shim { id: container_id.to_owned(), source };
        loop {
            match control::read_frame(&mut stream).map_err(shim_error)? {
                Some((kind::ENDED, payload)) => {
                    let exit_report = serde_json::from_slice(&payload).unwrap_or(Ended { exit_code: 125 });
                    return Ok(exit_report.exit_code);
                }
                Some((kind::REFUSED, reason)) => {
                    return Err(Error::Refused(String::from_utf8_lossy(&reason).into_owned()));
                }
                Some(_) => {}
                None => return self.exit_code_after_disconnect(container_id, shim),
            }
        }
    }
}

pub(super) fn send_request_on(stream: &mut UnixStream, id: &str, request: &Request) -> Result<()> {
    continue_shim(stream);
    control::send_request(stream, request).map_err(|source| shim_unreachable_error(id, source))
}

/// Sends SIGCONT to the shim, because a stopped process reads no requests.
pub(super) fn continue_shim(stream: &UnixStream) {
    if let Ok(shim_credentials) = getsockopt(stream, PeerCredentials) {
        sys::kill(shim_credentials.pid(), libc::SIGCONT).ok();
    }
}

/// The error for a request that did not reach the shim, which may just have exited.
fn shim_unreachable_error(id: &str, source: std::io::Error) -> Error {
    match source.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
            Error::NotRunning(id.to_owned())
        }
        _ => Error::Shim { id: id.to_owned(), source },
    }
}

fn merge_limits(limits: &mut Limits, Update { limits: update, unlimited: removed_limit_kinds, .. }: &Update) {
    let (old, new) = (&mut limits.cgroup, update.cgroup.clone());
    old.memory_swap = new.memory_swap.or(if new.memory.is_some() { None } else { old.memory_swap });
    old.memory = new.memory.or(old.memory);
    old.memory_reservation = new.memory_reservation.or(old.memory_reservation);
    if update.nano_cpus.is_some() {
        (old.cpu_quota, old.cpu_period) = (None, None);
    } else if new.cpu_quota.is_some() || new.cpu_period.is_some() {
        limits.nano_cpus = None;
    }
    limits.nano_cpus = update.nano_cpus.or(limits.nano_cpus);
    old.cpu_quota = new.cpu_quota.or(old.cpu_quota);
    old.cpu_period = new.cpu_period.or(old.cpu_period);
    old.cpu_rt_runtime = new.cpu_rt_runtime.or(old.cpu_rt_runtime);
    old.cpu_rt_period = new.cpu_rt_period.or(old.cpu_rt_period);
    old.cpu_shares = new.cpu_shares.or(old.cpu_shares);
    old.cpuset_cpus = new.cpuset_cpus.or(old.cpuset_cpus.take());
    old.cpuset_mems = new.cpuset_mems.or(old.cpuset_mems.take());
    old.pids = new.pids.or(old.pids);
    old.blkio_weight = new.blkio_weight.or(old.blkio_weight);
    // Removed limits must be written to the kernel too. They go before the new ones, because a device may have several names.
    for old in &mut old.block_devices {
        if removed_limit_kinds.contains(&old.kind) || new.block_devices.iter().any(|new| new.kind == old.kind) {
            old.value = 0;
        }
    }
    old.block_devices.extend(new.block_devices);
}

#[cfg(test)]
mod tests {
    use super::{Update, merge_limits};
    use crate::kernel::{BlockLimit, BlockLimitKind, CgroupLimits};
    use crate::records::config::Limits;

    #[test]
    fn container_update_replaces_all_block_device_limits_of_the_same_kind() {
        let limit = |device: &str, kind, value| BlockLimit { device: device.into(), kind, value };
        let limits = |block_devices| Limits {
            cgroup: CgroupLimits { block_devices, ..CgroupLimits::default() },
            ..Limits::default()
        };
        let [a, b] = ["/dev/a", "/dev/b"];
        let mut present = limits(vec![
            limit(a, BlockLimitKind::Reads, 1),
            limit(a, BlockLimitKind::Writes, 2),
            limit(b, BlockLimitKind::ReadBytes, 3),
        ]);
        let unlimited = vec![BlockLimitKind::ReadBytes];
        let change = Update { limits: limits(vec![limit(b, BlockLimitKind::Reads, 4)]), unlimited, restart: None };
        merge_limits(&mut present, &change);
        let expected = vec![
            limit(a, BlockLimitKind::Reads, 0),
            limit(a, BlockLimitKind::Writes, 2),
            limit(b, BlockLimitKind::ReadBytes, 0),
            limit(b, BlockLimitKind::Reads, 4),
        ];
        assert_eq!(present, limits(expected));
    }
}
