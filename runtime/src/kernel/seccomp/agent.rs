//! Seccomp notify agents: programs outside a container that receive the filter's notification descriptor and decide
//! some of its system calls.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde_json::Value;

use super::super::error::{KernelError, Result};
use super::super::status::{self, Report, Step, read_messages};
use super::super::sys;

/// The agent that handles the system calls for which the filter's action is to notify.
#[derive(Debug, Clone)]
pub(crate) struct Agent {
    /// The Unix socket that the seccomp notify agent listens on.
    pub(crate) socket: PathBuf,
    /// The container process state sent to the agent, as defined by the OCI runtime specification. A PID that is not
    /// set yet stands for the filtered process.
    pub(crate) state: Value,
}

impl Agent {
    /// Waits until a process has loaded its filter, then sends the notification descriptor to the agent. The process
    /// waits for this.
    ///
    /// # Errors
    /// Nothing listens at the socket. A failure of the process is left to the next reader of its channel.
    pub(crate) fn send_notify_fd(&self, channel: &OwnedFd, status_report: &mut Report) -> Result<()> {
        let has_loaded_filter = |status_report: &Report| matches!(status_report.step, Some(Step::Filtered(_)));
        read_messages(channel, status_report, |status_report| {
            status_report.failure.is_some() || has_loaded_filter(status_report)
        })
        .map_err(|source| KernelError::System { call: "recvmsg", source })?;
        let (Some(Step::Filtered(notify_fd_number)), Some(pid)) = (status_report.step, status_report.pid) else {
            return Ok(());
        };
        let send_to_agent = || -> io::Result<()> {
            let notify_fd = sys::duplicate_process_fd(pid, notify_fd_number)?;
            let agent_socket = UnixStream::connect(&self.socket)?;
            status::send_with_fd(
                agent_socket.as_fd(),
                self.state_for_pid(pid).to_string().as_bytes(),
                Some(notify_fd.as_fd()),
            )?;
            status::resume_child(channel)
        };
        send_to_agent().map_err(|source| KernelError::File {
            action: "send the seccomp notification descriptor to the agent at",
            path: self.socket.clone(),
            source,
        })
    }

    fn state_for_pid(&self, pid: i32) -> Value {
        let mut process_state_json = self.state.clone();
        for json_pointer in ["/pid", "/state/pid"] {
            if let Some(pid_value) = process_state_json.pointer_mut(json_pointer).filter(|pid_value| **pid_value == 0) {
                *pid_value = pid.into();
            }
        }
        process_state_json
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn seccomp_notify_message_replaces_zero_pids_and_keeps_existing_init_pid() {
        let state_with_init = |init: i32| {
            let state = json!({ "pid": 0, "state": { "pid": init } });
            Agent { socket: PathBuf::new(), state }.state_for_pid(7)
        };
        assert_eq!(state_with_init(0), json!({ "pid": 7, "state": { "pid": 7 } }));
        assert_eq!(state_with_init(3), json!({ "pid": 7, "state": { "pid": 3 } }));
    }
}
