//! A thread of the log's own. The runtime's threads for blocking work may all be taken, by containers that are slow to stop
//! for one, and a manager that cannot write its log is none.

use std::io;
use std::sync::mpsc::{Sender, channel};

use crate::env::Work;

/// Does one thing after the other. It ends when it is dropped.
#[derive(Debug)]
pub(super) struct Thread(Sender<Work>);

impl Thread {
    /// Starts it.
    ///
    /// # Errors
    /// If the system has none left.
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let (sender, waiting) = channel::<Work>();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || waiting.into_iter().for_each(|work| work()))?;
        Ok(Self(sender))
    }

    /// Has something done. Whoever waits for it learns if it does not come to that: the work is dropped.
    pub(super) fn begin(&self, work: Work) {
        if self.0.send(work).is_err() {
            tracing::error!("the log's thread has ended");
        }
    }
}
