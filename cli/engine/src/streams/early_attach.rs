//! Early attach: connects to a container's streams before it has started.

use skep_runtime::{Ahead, Attach};
use tokio::net::UnixListener;

use super::AsyncSession;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// Streams of a container's program, from now on or from its start.
#[derive(Debug)]
pub struct Attachment {
    /// The process has a terminal, and so a single output stream.
    pub has_terminal: bool,
    /// The process accepts input.
    pub takes_input: bool,
    /// Its stdin is closed when this client's input ends.
    pub ends_input: bool,
    ahead: Ahead,
}

impl Engine {
    /// Attaches to a container whether or not it is running. No output is missed, regardless of which client starts it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::Conflict`] for one that is paused or about to be restarted.
    pub async fn attach_ahead(&self, container: &str, attach: Attach) -> Result<Attachment> {
        let container = container.to_owned();
        self.run_blocking(move |runtime| {
            let (record, _) = runtime.record(&container)?;
            Ok(Attachment {
                has_terminal: record.config.tty,
                takes_input: attach.stdin && record.config.stdin_open,
                ends_input: record.config.stdin_once && !record.config.tty,
                ahead: runtime.attach_ahead(&record.id, attach)?,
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
        await_session(self.ahead).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `await_session`")]
    pub async fn session(self) -> Result<AsyncSession> {
        self.await_session().await
    }
}

pub(super) async fn await_session(ahead: Ahead) -> Result<AsyncSession> {
    let awaited = match ahead {
        Ahead::Running(session) => return AsyncSession::new(session),
        Ahead::Awaited(awaited) => awaited,
    };
    let failed = |source| Error::from(skep_runtime::Error::System { call: "wait for a container's start", source });
    let listener = UnixListener::from_std(awaited.listener()?).map_err(failed)?;
    let (socket, _) = listener.accept().await.map_err(failed)?;
    AsyncSession::new(awaited.session(socket.into_std().map_err(failed)?)?)
}
