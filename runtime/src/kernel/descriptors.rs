//! Passes file descriptors between processes: over a unix socket, or inherited by socket activation.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Sends one length-prefixed message, with descriptors attached.
pub(crate) fn send_with_fds(stream: &UnixStream, payload: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let raw_fds: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let length = (payload.len() as u32).to_be_bytes();
    let scm_rights = [ControlMessage::ScmRights(&raw_fds)];
    let message = [length.as_slice(), payload].concat();
    let sent_bytes =
        sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&message)], &scm_rights, MsgFlags::MSG_NOSIGNAL, None)?;
    if sent_bytes < message.len() {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(())
}

/// Receives what [`send_with_fds`] sent. The descriptors are close-on-exec.
pub(crate) fn receive_with_fds(stream: &UnixStream) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut length = [0; 4];
    let mut cmsg_buffer = nix::cmsg_space!([RawFd; 8]);
    let mut fds = Vec::new();
    {
        let mut buffers = [IoSliceMut::new(&mut length)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_WAITALL;
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut buffers, Some(&mut cmsg_buffer), flags)?;
        if message.bytes < 4 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for control_message in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(received_fds) = control_message {
                fds.extend(received_fds.into_iter().map(crate::kernel::sys::take_fd_ownership));
            }
        }
    }
    let mut payload = vec![0; (u32::from_be_bytes(length) as usize).min(64 << 10)];
    (&*stream).read_exact(&mut payload)?;
    Ok((payload, fds))
}

/// Duplicates the `count` sockets inherited from descriptor 3 on (sd_listen_fds(3)). The originals stay open.
///
/// # Errors
/// Fewer than `count` sockets were inherited.
pub fn inherited_sockets(count: u32) -> io::Result<Vec<OwnedFd>> {
    (3..).take(count as usize).map(|number| crate::kernel::sys::borrow_fd(number).try_clone_to_owned()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::fd::AsFd;

    #[test]
    fn unix_socket_message_carries_file_descriptors() {
        let (a, b) = UnixStream::pair().unwrap();
        let (mut local, passed) = UnixStream::pair().unwrap();
        send_with_fds(&a, b"hello", &[passed.as_fd()]).unwrap();
        drop(passed);
        let (text, mut fds) = receive_with_fds(&b).unwrap();
        assert_eq!(text, b"hello");
        let mut passed = UnixStream::from(fds.remove(0));
        local.write_all(b"x").unwrap();
        let mut byte = [0];
        passed.read_exact(&mut byte).unwrap();
        assert_eq!(byte, *b"x");
        drop(a);
        assert!(receive_with_fds(&b).is_err());
    }
}
