//! The status channel on which a new container process reports to its parent until it execs.
//!
//! The status channel is a `SOCK_SEQPACKET` socket pair with close-on-exec set on both ends. The parent therefore reads EOF once every
//! process that holds the child's end has called exec or exited.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};

use super::error::ProcessError;
use super::sys;

/// The maximum length of a status message; the kernel would truncate a longer one.
const MESSAGE_LEN_MAX: usize = 16 << 10;

/// A message on the status channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The PID of the process that will exec the command, as the parent sees it.
    Pid(i32),
    /// This message carries the descriptor of the pseudo-terminal's master.
    Terminal,
    /// A warning for the user; the command still runs.
    Warning(String),
    /// The program will not run.
    Failed(ProcessError),
    /// The new process waits for an answer, see [`report_step_and_wait`].
    Reached(Step),
}

/// A point at which the process of an OCI bundle's container waits for its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// The process is in a new user namespace whose ID maps have not been written yet.
    Users,
    /// The mounts are set up, but the root has not been changed yet.
    Mounted,
    /// The process has loaded its seccomp filter. The value is the notification descriptor in that process.
    Filtered(RawFd),
    /// The process has finished its setup, and only the exec of its command remains.
    Ready,
}

/// The messages received until the other side closed the channel.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) pid: Option<i32>,
    pub(crate) terminal: Option<OwnedFd>,
    pub(crate) warnings: Vec<String>,
    pub(crate) failure: Option<ProcessError>,
    pub(crate) step: Option<Step>,
}

/// Creates the channel, and returns the parent's and the child's end.
pub(crate) fn create_status_channel() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?)
}

/// Sends a message; it is not an error if the parent is gone.
pub(crate) fn send_message(channel: BorrowedFd<'_>, message: &Message, fd: Option<BorrowedFd<'_>>) {
    let message = match message {
        Message::Failed(error) => Message::Failed(ProcessError {
            message: error.message.chars().take(MESSAGE_LEN_MAX / 8).collect(),
            ..error.clone()
        }),
        other_message => other_message.clone(),
    };
    let Ok(text) = serde_json::to_vec(&message) else {
        return;
    };
    if let Err(error) = send_with_fd(channel, &text, fd) {
        tracing::debug!(%error, "cannot send the new process's status to its parent");
    }
}

/// Sends bytes, and a descriptor with them.
pub(crate) fn send_with_fd(socket: BorrowedFd<'_>, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let fds: Vec<RawFd> = fd.iter().map(AsRawFd::as_raw_fd).collect();
    let control_messages = [ControlMessage::ScmRights(&fds)];
    let control_messages = if fds.is_empty() { &[] } else { control_messages.as_slice() };
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], control_messages, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Reports the step reached and waits for permission to continue. An error means that the parent is gone and the
/// process must not continue.
///
/// Uses only read(2) and write(2), which no seccomp filter forbids.
pub(crate) fn report_step_and_wait(channel: BorrowedFd<'_>, step: Step) -> io::Result<()> {
    nix::unistd::write(channel, &serde_json::to_vec(&Message::Reached(step))?)?;
    wait_for_byte(channel)
}

/// Resumes a process that waits in [`report_step_and_wait`].
pub(crate) fn resume_child(channel: &OwnedFd) -> io::Result<()> {
    send_with_fd(channel.as_fd(), b"1", None)
}

/// Reads one byte; EOF is an error.
pub(crate) fn wait_for_byte(fd: BorrowedFd<'_>) -> io::Result<()> {
    loop {
        match nix::unistd::read(fd, &mut [0]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reads messages until the other side closes the channel or `should_stop_reading` returns true.
pub(crate) fn read_messages(
    status_socket: &OwnedFd,
    setup_report: &mut Report,
    should_stop_reading: impl Fn(&Report) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_LEN_MAX];
    while !should_stop_reading(setup_report) {
        let (length, fd) = match receive_with_fd(status_socket, &mut buffer) {
            Ok((0, _)) | Err(Errno::ECONNRESET) => return Ok(()),
            Ok(received_packet) => received_packet,
            Err(Errno::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };
        match serde_json::from_slice(&buffer[..length])? {
            Message::Pid(pid) => setup_report.pid = Some(pid),
            Message::Terminal => setup_report.terminal = fd,
            Message::Warning(text) => setup_report.warnings.push(text),
            Message::Failed(error) => setup_report.failure = Some(error),
            Message::Reached(step) => setup_report.step = Some(step),
        }
    }
    Ok(())
}

/// The length of the next message, and the descriptor that came with it.
fn receive_with_fd(channel: &OwnedFd, buffer: &mut [u8]) -> nix::Result<(usize, Option<OwnedFd>)> {
    let mut cmsg_buffer = nix::cmsg_space!([RawFd; 1]);
    let mut iov = [IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let received = recvmsg::<()>(channel.as_raw_fd(), &mut iov, Some(&mut cmsg_buffer), flags)?;
    let mut fds = Vec::new();
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw_fds) = message {
            fds.extend(raw_fds.into_iter().map(sys::take_fd_ownership));
        }
    }
    Ok((received.bytes, fds.into_iter().next()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::kernel::ProcessErrorKind;

    #[test]
    fn container_init_waits_on_the_status_channel_and_fails_if_the_parent_closes_it() {
        let (parent, child) = create_status_channel().unwrap();
        resume_child(&parent).unwrap();
        report_step_and_wait(child.as_fd(), Step::Mounted).unwrap();
        let mut report = Report::default();
        read_messages(&parent, &mut report, |report| report.step.is_some()).unwrap();
        assert_eq!(report.step, Some(Step::Mounted));
        drop(parent);
        assert!(report_step_and_wait(child.as_fd(), Step::Ready).is_err());
    }

    #[test]
    fn status_channel_delivers_messages_and_fds_until_eof() {
        let (parent, child) = create_status_channel().unwrap();
        let file = tempfile::tempfile().unwrap();
        send_message(child.as_fd(), &Message::Pid(7), None);
        send_message(child.as_fd(), &Message::Terminal, Some(file.as_fd()));
        let failure = ProcessError { kind: ProcessErrorKind::NotFound, message: "x".repeat(100_000) };
        send_message(child.as_fd(), &Message::Failed(failure), None);
        drop(child);
        let mut report = Report::default();
        read_messages(&parent, &mut report, |_| false).unwrap();
        assert_eq!(report.pid, Some(7));
        assert!(report.terminal.is_some());
        let failure = report.failure.unwrap();
        assert_eq!(failure.kind, ProcessErrorKind::NotFound);
        assert!(failure.message.starts_with("xxx"));
    }
}
