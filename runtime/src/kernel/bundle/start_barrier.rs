//! The start barrier: a container's init process waits here between `create` and `start`, and reports the result of its
//! exec.
//!
//! The init process holds two FIFOs open until its exec, so the kernel shows whether it is waiting and a kill leaves no
//! stale marker. It only reads and writes here, because its seccomp filter is already loaded.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::sys::stat::Mode;
use nix::unistd::{mkfifo, write};

use super::super::error::ProcessError;
use super::super::status::wait_for_byte;

const START: &str = "start";
const OUTCOME: &str = "outcome";

/// The container's side of the start barrier.
#[derive(Debug)]
pub(crate) struct StartBarrier {
    start: OwnedFd,
    outcome: OwnedFd,
}

impl StartBarrier {
    /// Creates and opens, in `directory`, the FIFOs on which the container's init process blocks between `create` and `start`. The
    /// container is considered to be waiting for `start` as long as any process keeps these descriptors open.
    pub(crate) fn create(directory: &Path) -> io::Result<Self> {
        let create_fifo = |name: &str| -> io::Result<OwnedFd> {
            let path = directory.join(name);
            match mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
            // Opened read-write, so that the open does not block for the other end.
            Ok(open(&path, OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())?)
        };
        Ok(Self { start: create_fifo(START)?, outcome: create_fifo(OUTCOME)? })
    }

    /// The descriptors that have to stay open.
    pub(super) fn fifo_descriptors(&self) -> [&OwnedFd; 2] {
        [&self.start, &self.outcome]
    }

    /// Waits for the start signal.
    pub(super) fn wait(&self) -> io::Result<()> {
        wait_for_byte(self.start.as_fd())
    }

    /// Reports that the program is about to be executed.
    pub(super) fn report_exec(&self) {
        // The write works even if no other process is reading, because this process holds both ends of the FIFO.
        write(&self.outcome, b" ").ok();
    }

    /// Reports why the program did not start. After a successful exec nothing more is written.
    pub(super) fn report_error(&self, error: &ProcessError) {
        let text = serde_json::to_vec(error).unwrap_or_default();
        write(&self.outcome, &text).ok();
    }
}

/// Whether a process waits at the start barrier in this directory.
pub(crate) fn is_init_process_waiting(directory: &Path) -> bool {
    open_start_fifo(directory).is_ok()
}

fn open_start_fifo(directory: &Path) -> nix::Result<OwnedFd> {
    // Fails if no process has the read end open.
    open(&directory.join(START), OFlag::O_WRONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty())
}

/// Releases the start barrier and waits for the exec. Returns the reason if the exec fails.
///
/// # Errors
/// Fails if no container init process is waiting to be started, or if that process exits before it executes the container's command.
pub(crate) fn release_barrier(directory: &Path) -> io::Result<Option<ProcessError>> {
    let start_fifo = open_start_fifo(directory)?;
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let outcome_fifo = open(&directory.join(OUTCOME), flags, Mode::empty())?;
    fcntl(&outcome_fifo, FcntlArg::F_SETFL(OFlag::empty()))?;
    write(&start_fifo, b"1")?;
    drop(start_fifo);
    let mut text = Vec::new();
    File::from(outcome_fifo).read_to_end(&mut text)?;
    match text.trim_ascii() {
        _ if text.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
        b"" => Ok(None),
        error => Ok(Some(serde_json::from_slice(error)?)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::kernel::ProcessErrorKind;

    #[test]
    fn releasing_start_fifo_unblocks_container_init_and_returns_its_exec_error_if_any() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert!(!is_init_process_waiting(path));
        for error in [None, Some(ProcessError { kind: ProcessErrorKind::Setup, message: "no".to_owned() })] {
            let gate = StartBarrier::create(path).unwrap();
            assert!(is_init_process_waiting(path));
            let reported = error.clone();
            let waiting = std::thread::spawn(move || {
                gate.wait().unwrap();
                gate.report_exec();
                reported.iter().for_each(|error| gate.report_error(error));
            });
            assert_eq!(release_barrier(path).unwrap(), error);
            waiting.join().unwrap();
            assert!(!is_init_process_waiting(path));
            assert!(release_barrier(path).is_err());
        }
        let gate = StartBarrier::create(path).unwrap();
        let killed = std::thread::spawn(move || gate.wait().unwrap());
        assert!(release_barrier(path).is_err());
        killed.join().unwrap();
    }
}
