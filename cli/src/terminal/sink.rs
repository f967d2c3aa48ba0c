//! A non-blocking, buffered writer to one of this process's descriptors, for a container's output.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, fstat, open};
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use rustix::termios::isatty;

/// An output descriptor and the bytes that are queued for it.
#[derive(Debug)]
pub(super) struct Sink {
    mode: WriteMode,
    terminal: bool,
    waiting: Vec<u8>,
    /// A write has failed or the terminal has hung up: further output is discarded.
    lost: bool,
}

/// How to write without blocking. The original descriptor's flags are not changed, because the shell and others share
/// it.
#[derive(Debug)]
enum WriteMode {
    /// Writes through a reopened, non-blocking descriptor.
    Reopened(File),
    /// Sends to a socket with `MSG_DONTWAIT` on each call.
    Socket(OwnedFd),
    /// Writes directly, because a regular file never blocks.
    Plain(File),
}

impl Sink {
    pub(super) fn new(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let terminal = isatty(fd);
        let file_type = FileType::from_raw_mode(fstat(fd)?.st_mode);
        let mode = match file_type {
            FileType::Socket => WriteMode::Socket(fd.try_clone_to_owned()?),
            _ if terminal || file_type == FileType::Fifo => {
                let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
                match open(format!("/proc/self/fd/{}", fd.as_raw_fd()), flags, Mode::empty()) {
                    Ok(reopened_fd) => WriteMode::Reopened(reopened_fd.into()),
                    // The reader is gone, which the first write will report.
                    Err(_) => WriteMode::Plain(fd.try_clone_to_owned()?.into()),
                }
            }
            _ => WriteMode::Plain(fd.try_clone_to_owned()?.into()),
        };
        Ok(Self { mode, terminal, waiting: Vec::new(), lost: false })
    }

    /// The number of pending bytes.
    pub(super) fn pending_bytes(&self) -> usize {
        self.waiting.len()
    }

    /// The descriptor to poll, if output is pending.
    pub(super) fn fd_awaiting_writability(&self) -> Option<BorrowedFd<'_>> {
        (!self.waiting.is_empty()).then_some(match &self.mode {
            WriteMode::Reopened(file) | WriteMode::Plain(file) => file.as_fd(),
            WriteMode::Socket(socket) => socket.as_fd(),
        })
    }

    /// Writes bytes, now or with the next [`Sink::flush`].
    ///
    /// # Errors
    /// Same errors as [`Sink::flush`].
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.lost {
            return Ok(());
        }
        self.waiting.extend_from_slice(bytes);
        self.flush()
    }

    /// Writes as many pending bytes as possible without blocking.
    ///
    /// # Errors
    /// The reader is gone, or the disk is full. A terminal hangup is not an error: the process may have other work to
    /// finish.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let mut bytes_written = 0;
        let mut flush_result = Ok(());
        while bytes_written < self.waiting.len() {
            let remaining_bytes = &self.waiting[bytes_written..];
            let write_result = match &mut self.mode {
                WriteMode::Reopened(file) | WriteMode::Plain(file) => file.write(remaining_bytes),
                WriteMode::Socket(socket) => {
                    send(socket, remaining_bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).map_err(io::Error::from)
                }
            };
            match write_result {
                Ok(count) => bytes_written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    bytes_written = self.waiting.len();
                    self.lost = true;
                    let hung_up = self.terminal && Errno::from_io_error(&error) == Some(Errno::IO);
                    flush_result = if hung_up { Ok(()) } else { Err(error) };
                }
            }
        }
        self.waiting.drain(..bytes_written);
        flush_result
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    /// Overfills an unread descriptor, then reads it all, checking that no write blocked and no data was lost.
    fn never_waits(reader: &mut impl Read, writer: BorrowedFd<'_>) {
        let mut sink = Sink::new(writer).unwrap();
        let sent: Vec<u8> = (0..1_u32 << 20).map(|number| number as u8).collect();
        for part in sent.chunks(10_000) {
            sink.write(part).unwrap();
        }
        assert!(sink.pending_bytes() > 0 && sink.fd_awaiting_writability().is_some());
        let mut read = Vec::new();
        let mut buffer = vec![0; 1 << 16];
        while read.len() < sent.len() {
            sink.flush().unwrap();
            let count = reader.read(&mut buffer).unwrap();
            read.extend_from_slice(&buffer[..count]);
        }
        assert!(read == sent && sink.fd_awaiting_writability().is_none());
    }

    #[test]
    fn output_sink_does_not_block_on_full_pipe() {
        let (mut reader, writer) = io::pipe().unwrap();
        never_waits(&mut reader, writer.as_fd());
        // The original open file description keeps its flags.
        let flags = rustix::fs::fcntl_getfl(&writer).unwrap();
        assert!(!flags.contains(OFlags::NONBLOCK));
        drop(reader);
        let error = Sink::new(writer.as_fd()).unwrap().write(b"x").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    #[test]
    fn output_sink_does_not_block_on_full_socket() {
        let (mut reader, writer) = UnixStream::pair().unwrap();
        never_waits(&mut reader, writer.as_fd());
    }

    #[test]
    fn output_sink_writes_file_at_current_offset() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"before ").unwrap();
        Sink::new(file.as_fd()).unwrap().write(b"after").unwrap();
        std::io::Seek::rewind(&mut file).unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "before after");
    }
}
