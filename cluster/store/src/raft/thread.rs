//! A dedicated thread for Raft log writes. The runtime's blocking pool can be exhausted, for example by containers that
//! are slow to stop, and a manager cannot work without writing its log.

use std::io;
use std::sync::mpsc::{Sender, channel};

use skep_cluster_model::env::Work;

/// A thread that runs jobs sequentially. It exits when dropped.
#[derive(Debug)]
pub(super) struct WorkerThread(Sender<Work>);

impl WorkerThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let (sender, receiver) = channel::<Work>();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || receiver.into_iter().for_each(|work| work()))?;
        Ok(Self(sender))
    }

    /// Queues `work`. If it cannot run, it is dropped, which a waiting caller notices.
    pub(super) fn submit(&self, work: Work) {
        if self.0.send(work).is_err() {
            tracing::error!("the raft log thread has exited");
        }
    }
}
