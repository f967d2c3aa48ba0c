//! Runs `post_start` and `pre_stop` hooks in a container.

use futures::future::BoxFuture;
use skep_runtime::{ExecOptions, Output, Runtime};

use crate::blocking::run_blocking;
use crate::error::{Error, Result};
use crate::streams::AsyncSession;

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
            let mut session = AsyncSession::new(run_blocking(move || Ok(runtime.exec(&container, &options)?)).await?)?;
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
