//! Keeps a container frozen while its files are copied. Its shim thaws it if this process dies or is stopped, and a thread
//! ends the hold at its limit if the caller hangs.

use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};

use super::stop::{continue_shim, send_request_on};
use crate::error::{Error, Result};
use crate::runtime::Runtime;
use crate::streams::control::{self, HOLD_TRACKED, Request, kind};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a container frozen. Dropping it returns once the shim has thawed the container and recorded that.
#[derive(Debug)]
pub(crate) struct Hold {
    runtime: Runtime,
    container_id: String,
    stream: UnixStream,
    /// Whether the container's shim will notify this process when the container is thawed. False if the user had already
    /// paused the container.
    pub(crate) is_tracked: bool,
    /// Ends the thread that sends the keepalives.
    _keepalives: Sender<()>,
}

impl Runtime {
    /// Freezes a container's processes for at most `max_duration`.
    pub(crate) fn hold(&self, container_id: &str, max_duration: Duration) -> Result<Hold> {
        let mut stream = self.connect_to_shim(container_id)?;
        send_keepalive(&stream);
        send_request_on(&mut stream, container_id, &Request::Hold)?;
        let keepalive_guard =
            spawn_keepalives(&stream, max_duration).map_err(Error::syscall_error("start a thread"))?;
        let mut freeze_guard = Hold {
            runtime: self.clone(),
            container_id: container_id.to_owned(),
            stream,
            is_tracked: false,
            _keepalives: keepalive_guard,
        };
        freeze_guard.is_tracked = self.read_shim_response(container_id, &mut freeze_guard.stream)? == HOLD_TRACKED;
        Ok(freeze_guard)
    }
}

impl Hold {
    /// Tells the shim to thaw the container, and does not wait for it.
    pub(crate) fn release(&self) {
        release(&self.stream);
    }

    /// Whether the container has certainly not run since it was frozen.
    pub(crate) fn is_intact(&self) -> bool {
        self.is_tracked && self.next_frame_kind() == Err(Errno::EAGAIN)
    }

    /// Whether the shim thawed the container because this process stopped sending keepalives.
    pub(crate) fn has_expired(&self) -> bool {
        self.next_frame_kind() == Ok(kind::REFUSED)
    }

    fn next_frame_kind(&self) -> nix::Result<u8> {
        let mut byte = [0];
        recv(self.stream.as_raw_fd(), &mut byte, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT).map(|_| byte[0])
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release();
        // The shim responds to a later request only after it has handled the release. A shim that has exited holds nothing frozen.
        if self.is_tracked {
            self.runtime.query_shim(&self.container_id, &Request::Reload).ok();
        }
    }
}

fn spawn_keepalives(stream: &UnixStream, max_duration: Duration) -> std::io::Result<Sender<()>> {
    let (stream, started_at, (sender, drop_receiver)) = (stream.try_clone()?, Instant::now(), mpsc::channel());
    thread::Builder::new().spawn(move || {
        while drop_receiver.recv_timeout(KEEPALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if started_at.elapsed() >= max_duration {
                return release(&stream);
            }
            send_keepalive(&stream);
        }
    })?;
    Ok(sender)
}

/// Sends a keepalive frame without blocking, and returns whether the shim is still connected.
fn send_keepalive(stream: &UnixStream) -> bool {
    let frame = control::encode_frame(kind::KEEPALIVE, b"");
    matches!(
        send(stream.as_raw_fd(), &frame, MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT),
        Ok(_) | Err(Errno::EAGAIN)
    )
}

fn release(stream: &UnixStream) {
    if send_keepalive(stream) {
        continue_shim(stream);
    }
    stream.shutdown(Shutdown::Both).ok();
}
