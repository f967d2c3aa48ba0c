//! Async streams for long-running operations: exec and attach sessions, logs, events, statistics and progress.
//!
//! Used by the front ends. Each stream may be dropped at any time and leaves no thread or descriptor
//! behind. Short blocking calls run on the runtime's blocking threads.

mod early_attach;
mod keys;
mod progress;

use std::time::Duration;

use futures::Stream;
use skep_common::blocking::{blocking_read, try_blocking};
pub use skep_runtime::asynchronous::{AsyncSession, SessionInput, WaitCondition, events, logs, stats, wait};
use skep_runtime::{Attach, ExecOptions, LogEntry, LogOptions, Runtime, StatsSample};

pub use self::early_attach::Attachment;
use crate::engine::Engine;
use crate::error::Result;
pub use keys::{DetachKeys, parse_detach_keys};
pub use progress::{ProgressReporter, progress};

impl Engine {
    /// Runs a process in a container; returns once it has started.
    ///
    /// # Errors
    /// Same errors as [`Runtime::exec`].
    pub async fn exec(&self, container: &str, options: ExecOptions) -> Result<AsyncSession> {
        let container = container.to_owned();
        AsyncSession::new(self.run_with_runtime(move |runtime| runtime.exec(&container, &options)).await?)
    }

    /// Runs a detached process in a container.
    ///
    /// # Errors
    /// Same errors as [`Runtime::exec_detached`].
    pub async fn exec_detached(&self, container: &str, options: ExecOptions) -> Result<()> {
        let container = container.to_owned();
        self.run_with_runtime(move |runtime| runtime.exec_detached(&container, &options)).await
    }

    /// Attaches to the streams of a running container.
    ///
    /// # Errors
    /// Same errors as [`Runtime::attach`].
    pub async fn attach(&self, container: &str, attach: Attach) -> Result<AsyncSession> {
        let container = container.to_owned();
        AsyncSession::new(self.run_with_runtime(move |runtime| runtime.attach(&container, attach)).await?)
    }

    /// Starts a container, attaching to its streams before its process runs.
    ///
    /// # Errors
    /// Same errors as [`Runtime::start_attached`].
    pub async fn start_attached(&self, container: &str, attach: Attach) -> Result<AsyncSession> {
        let container = container.to_owned();
        AsyncSession::new(self.run_with_runtime(move |runtime| runtime.start_attached(&container, attach)).await?)
    }

    /// A container's output, oldest first.
    ///
    /// # Errors
    /// Same errors as [`Runtime::logs`].
    pub async fn logs(
        &self,
        container: &str,
        options: LogOptions,
    ) -> Result<impl Stream<Item = Result<LogEntry>> + Send + use<>> {
        let container = container.to_owned();
        Ok(logs(self.read_with_runtime(move |runtime| runtime.logs(&container, options)).await?))
    }

    /// Whether a container's process has a terminal, and so a single output stream.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub async fn has_terminal(&self, container: &str) -> Result<bool> {
        let container = container.to_owned();
        self.read_with_runtime(move |runtime| Ok(runtime.record(&container)?.0.config.tty)).await
    }

    /// Samples a container's resource usage now and after every `interval`.
    ///
    /// # Errors
    /// Same errors as [`Runtime::resolve`].
    pub async fn stats(
        &self,
        container: &str,
        interval: Duration,
    ) -> Result<impl Stream<Item = Result<StatsSample>> + Send + use<>> {
        let runtime = self.runtime()?;
        let container = container.to_owned();
        let id = self.read_with_runtime(move |runtime| runtime.resolve(&container)).await?;
        Ok(stats(runtime, id, interval))
    }

    /// Waits for a container, as [`wait`].
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist.
    pub async fn wait(
        &self,
        container: &str,
        condition: WaitCondition,
    ) -> Result<impl Future<Output = Result<i32>> + Send + use<>> {
        wait(self.runtime()?, container.to_owned(), condition).await
    }

    /// Runs short blocking work on another thread.
    async fn run_with_runtime<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Runtime) -> skep_runtime::Result<T> + Send + 'static,
    ) -> Result<T> {
        let engine = self.clone();
        try_blocking(move || Ok(work(&engine.runtime()?)?)).await
    }

    /// Runs short, blocking, read-only work on another thread.
    async fn read_with_runtime<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Runtime) -> skep_runtime::Result<T> + Send + 'static,
    ) -> Result<T> {
        let engine = self.clone();
        blocking_read(move || Ok(work(&engine.runtime()?)?)).await
    }
}
