//! Early attach: connects to a container's streams before it has started.

use skep_runtime::asynchronous::await_session;
use skep_runtime::{Ahead, Attach};

use super::AsyncSession;
use crate::engine::Engine;
use crate::error::Result;

/// The streams of a container's process, from now on or from its start.
#[derive(Debug)]
pub struct Attachment {
    /// The process has a terminal, and so a single output stream.
    pub has_terminal: bool,
    /// The process accepts input.
    pub takes_input: bool,
    /// Whether the container's stdin is closed when this client's input ends.
    pub ends_input: bool,
    state: Ahead,
}

impl Engine {
    /// Attaches to a container whether or not it is running. No output is missed, regardless of which client starts it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is paused or about to be restarted.
    pub async fn attach_ahead(&self, container: &str, attach_options: Attach) -> Result<Attachment> {
        let container = container.to_owned();
        self.run_with_runtime(move |runtime| {
            let (record, _) = runtime.record(&container)?;
            Ok(Attachment {
                has_terminal: record.config.tty,
                takes_input: attach_options.stdin && record.config.stdin_open,
                ends_input: record.config.stdin_once && !record.config.tty,
                state: runtime.attach_ahead(&record.id, attach_options)?,
            })
        })
        .await
    }
}

impl Attachment {
    /// Waits for the process to start and returns its streams.
    ///
    /// # Errors
    /// The container was removed instead, or could not be started.
    pub async fn await_session(self) -> Result<AsyncSession> {
        await_session(self.state).await
    }
}
