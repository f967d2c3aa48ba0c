//! Runs `post_start` and `pre_stop` hooks in a container.

use std::time::Duration;

use futures::future::BoxFuture;
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result};

use crate::asynchronous::AsyncSession;
use crate::{ExecOptions, Output, Runtime};

/// With no grace period, the hooks would not even start.
const PRE_STOP_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Runs `post_start` or `pre_stop` hooks in order. Used for local containers and for swarm tasks.
///
/// # Errors
/// A hook cannot be run, or fails.
pub fn exec_lifecycle_hooks<'a>(
    runtime: &'a Runtime,
    container: &'a str,
    hook_phase: &'a str,
    hooks: Vec<ExecOptions>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        for options in hooks {
            let command = options.args.join(" ");
            let (runtime, container) = (runtime.clone(), container.to_owned());
            let mut session = AsyncSession::new(try_blocking(move || Ok(runtime.exec(&container, &options)?)).await?)?;
            while let Some(output) = session.next().await? {
                if let Output::Ended(code) = output
                    && code != 0
                {
                    return Err(Error::conflict(format!("{hook_phase} hook {command:?} exited ({code})")));
                }
            }
        }
        Ok(())
    })
}

/// Runs a container's `pre_stop` hooks. Hooks that outlast the grace period do not prevent the stop.
///
/// # Errors
/// A hook cannot be run, or fails.
pub async fn run_pre_stop_hooks(
    runtime: &Runtime,
    container: &str,
    hooks: Vec<ExecOptions>,
    grace: Duration,
) -> Result<()> {
    let hooks = exec_lifecycle_hooks(runtime, container, "pre_stop", hooks);
    tokio::time::timeout(grace.max(PRE_STOP_TIMEOUT_MIN), hooks).await.unwrap_or_else(|_| {
        tracing::warn!(container, "the pre_stop hooks took the whole grace period");
        Ok(())
    })
}
