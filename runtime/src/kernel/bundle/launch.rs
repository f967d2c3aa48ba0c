//! The parent's side of creating an OCI bundle's container: writes the ID mappings, runs the host's hooks, and
//! supervises the init process until it waits to be started.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::super::error::{KernelError, Result};
use super::super::start_ticks;
use super::super::status::{self, Message, Report, Step, read_messages, send_message};
use super::super::sys::{self, Fork};
use super::Bundle;
use super::enter::{self, HostHandles};
use super::hooks::{self, HookEnvironment, State};
use super::start_barrier::StartBarrier;
use crate::error_chain::DisplayChain;
use crate::kernel::pre_exec;

/// A container whose init process, a child of this process, is ready.
#[derive(Debug)]
pub(crate) struct Launched {
    pub(crate) pid: i32,
    /// Start time of the init process (clock ticks since boot).
    pub(crate) start_time: u64,
    /// Master of the pseudo-terminal, if it has one.
    pub(crate) terminal: Option<OwnedFd>,
    /// The channel on which the init process waits for confirmation.
    pub(crate) channel: OwnedFd,
}

/// The inputs for launching a container that the caller supplies in addition to the OCI bundle.
#[derive(Debug, Default)]
pub(crate) struct LaunchInputs {
    /// The container's standard streams; `None` inherits the caller's.
    pub(crate) streams: Option<[OwnedFd; 3]>,
    /// For each mount, the cloned host mount that it needs; if `None`, they are cloned according to the bundle.
    pub(crate) copies: Option<Vec<Option<OwnedFd>>>,
}

impl Launched {
    /// Lets the init process proceed to the start barrier. Until then, it exits when this process does or this value is
    /// dropped.
    pub(crate) fn confirm_created(self) -> io::Result<()> {
        status::resume_child(&self.channel)
    }
}

impl Bundle {
    /// The OCI state that is passed to the container's hooks.
    pub(crate) fn hook_state<'a>(&'a self, status: &'a str, pid: i32) -> State<'a> {
        State {
            oci_version: &self.version,
            id: &self.id,
            status,
            pid,
            bundle: &self.directory,
            annotations: self.annotations.as_ref(),
        }
    }
}

fn syscall_error(syscall_name: &'static str) -> impl FnOnce(io::Error) -> KernelError {
    move |source| KernelError::System { call: syscall_name, source }
}

/// Creates the container, except for its cgroups, which must already exist. The caller must be single-threaded, and its executable must not
/// be writable through its processes.
///
/// # Errors
/// Errors reported by the container's processes or hooks. Nothing is left running; the caller cleans up the cgroups.
pub(crate) fn launch_container(bundle: &Bundle, barrier: StartBarrier, inputs: LaunchInputs) -> Result<Launched> {
    let LaunchInputs { streams, copies: cloned_mounts } = inputs;
    let host_handles = HostHandles::open(bundle, cloned_mounts)?;
    let (channel, child_end) = status::create_status_channel().map_err(syscall_error("socketpair"))?;
    // Processes in a joined namespace must not be able to inspect or trace the processes that are entering it (CVE-2016-9962).
    nix::sys::prctl::set_dumpable(false).map_err(|error| syscall_error("prctl (dumpable)")(error.into()))?;
    let child_pid = match sys::fork().map_err(syscall_error("fork"))? {
        Fork::Child => {
            // Close the parent's end, so that the init process can see EOF on the channel.
            drop(channel);
            let child_result = pre_exec::set_standard_streams(streams)
                .and_then(|()| enter::enter_namespaces_and_fork_init(bundle, &host_handles, &barrier, &child_end));
            if let Err(error) = child_result {
                send_message(child_end.as_fd(), &Message::Failed(error), None);
            }
            sys::exit_now(1)
        }
        Fork::Parent(pid) => pid,
    };
    drop((child_end, host_handles, barrier, streams));
    let mut setup_report = Report::default();
    let setup_result = supervise_setup(bundle, child_pid, &channel, &mut setup_report);
    let init_identity = setup_report.pid.and_then(|pid| Some((pid, start_ticks(pid)?)));
    match (setup_result, init_identity) {
        (Ok(()), Some((pid, start_time))) => {
            waitpid(Pid::from_raw(child_pid), None).map_err(|error| syscall_error("waitpid")(error.into()))?;
            Ok(Launched { pid, start_time, terminal: setup_report.terminal, channel })
        }
        (setup_result, _) => {
            drop(channel);
            for pid in [Some(child_pid), setup_report.pid].into_iter().flatten().map(Pid::from_raw) {
                kill(pid, Signal::SIGKILL).ok();
                waitpid(pid, None).ok();
            }
            Err(setup_result.err().unwrap_or_else(early_exit_error))
        }
    }
}

/// The error for an init process that died without a report, for example by an OOM kill.
fn early_exit_error() -> KernelError {
    KernelError::Reported("the container's init process exited before it was ready".to_owned())
}

fn supervise_setup(bundle: &Bundle, child_pid: i32, channel: &OwnedFd, setup_report: &mut Report) -> Result<()> {
    if let Some(id_maps) = &bundle.users {
        wait_for_setup_step(channel, setup_report, Step::Users)?;
        id_maps.write_for_process(child_pid).map_err(syscall_error("write (the ids of the user namespace)"))?;
        status::resume_child(channel).map_err(syscall_error("sendmsg"))?;
    }
    wait_for_setup_step(channel, setup_report, Step::Mounted)?;
    let pid = setup_report.pid.ok_or_else(early_exit_error)?;
    if !bundle.links.is_empty() {
        skep_net::move_links(&bundle.links, Path::new(&format!("/proc/{pid}/ns/net")))
            .map_err(|error| KernelError::Reported(DisplayChain(&error).to_string()))?;
    }
    let (state, hooks) = (bundle.hook_state("created", pid), &bundle.hooks);
    let hook_env = HookEnvironment { directory: Some(bundle.directory.clone()), ..Default::default() };
    hooks::run_hooks("prestart", hooks.prestart().as_ref(), &state, &hook_env)?;
    hooks::run_hooks("createRuntime", hooks.create_runtime().as_ref(), &state, &hook_env)?;
    status::resume_child(channel).map_err(syscall_error("sendmsg"))?;
    if let Some(seccomp_agent) = &bundle.plan.agent {
        seccomp_agent.send_notify_fd(channel, setup_report)?;
    }
    wait_for_setup_step(channel, setup_report, Step::Ready)
}

/// Reads messages until the new process reaches `setup_step`. Its PID may arrive later, from another process.
fn wait_for_setup_step(channel: &OwnedFd, setup_report: &mut Report, setup_step: Step) -> Result<()> {
    let has_reached_step = |setup_report: &Report| {
        setup_report.step == Some(setup_step) && (setup_step == Step::Users || setup_report.pid.is_some())
    };
    read_messages(channel, setup_report, |setup_report| {
        setup_report.failure.is_some() || has_reached_step(setup_report)
    })
    .map_err(syscall_error("recvmsg"))?;
    match setup_report.failure.take() {
        Some(failure) => Err(KernelError::Process(failure)),
        None if has_reached_step(setup_report) => Ok(()),
        None => Err(early_exit_error()),
    }
}
