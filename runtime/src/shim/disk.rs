//! The shim's disk thread. It does the writes of a running container in order, so that a disk that hangs delays no
//! signal, thaw, lease renewal or DNS query.
//!
//! The thread starts with the first write and ends when the container exits, because the shim must be single-threaded to create a
//! container.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{self, SendError, Sender};
use std::thread::{self, JoinHandle};

use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::kernel::sys;

/// The number of pending writes at which callers stop adding more.
const BACKLOG_MAX: u64 = 1024;

type Job = Box<dyn FnOnce() + Send>;

/// Identifies a write by its position in the disk queue.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ticket(u64);

/// The writes that the event loop does not wait for.
#[derive(Default)]
pub(super) struct DiskQueue {
    worker: Option<Worker>,
    submitted: u64,
    completed: u64,
}

struct Worker {
    jobs: Sender<Job>,
    completions: Arc<EventFd>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn spawn() -> io::Result<Self> {
        sys::use_one_heap();
        let completions = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
        let ((job_sender, job_receiver), completion_counter) = (mpsc::channel::<Job>(), Arc::clone(&completions));
        let thread = thread::Builder::new().spawn(move || {
            for job in job_receiver {
                job();
                completion_counter.write(1).ok();
            }
        })?;
        Ok(Self { jobs: job_sender, completions, thread })
    }
}

impl DiskQueue {
    /// Queues a write. If the disk thread cannot be spawned, performs the write synchronously.
    pub(super) fn submit(&mut self, job: impl FnOnce() + Send + 'static) -> Ticket {
        self.worker = self.worker.take().or_else(|| Worker::spawn().ok());
        self.submitted += 1;
        let job: Job = Box::new(job);
        let send_result = match &self.worker {
            Some(worker) => worker.jobs.send(job),
            None => Err(SendError(job)),
        };
        if let Err(SendError(job)) = send_result {
            self.finish();
            job();
        }
        Ticket(self.submitted)
    }

    /// Readable when a write has completed.
    pub(super) fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        self.worker.as_ref().map(|worker| worker.completions.as_fd())
    }

    pub(super) fn collect_completions(&mut self) {
        self.completed += self.worker.as_ref().and_then(|worker| worker.completions.read().ok()).unwrap_or(0);
    }

    pub(super) fn is_complete(&self, ticket: Ticket) -> bool {
        ticket.0 <= self.completed
    }

    pub(super) fn is_full(&self) -> bool {
        self.submitted - self.completed >= BACKLOG_MAX
    }

    /// Waits for all writes, and ends the thread.
    pub(super) fn finish(&mut self) {
        if let Some(Worker { jobs, thread, .. }) = self.worker.take() {
            drop(jobs);
            thread.join().ok();
        }
        self.completed = self.submitted;
    }
}
