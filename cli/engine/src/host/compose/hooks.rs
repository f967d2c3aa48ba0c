//! Runs a service's `post_start` and `pre_stop` lifecycle hooks in its containers.

use std::time::Duration;

use skep_cluster_model::GRACE_DEFAULT_NS;
use skep_common::blocking::try_blocking;
use skep_compose::model::{Hook, Service};
use skep_runtime::ExecOptions;
use skep_runtime::asynchronous::hooks::{exec_lifecycle_hooks, run_pre_stop_hooks};

use super::shared::to_env_list;
use crate::engine::Engine;
use crate::error::Result;
use crate::host::streams::WaitCondition;

/// The longest expected delay between a container's exit and the recording of that exit.
const EXIT_RECORD_DELAY: Duration = Duration::from_secs(3);

fn to_exec_options(hook: &Hook) -> ExecOptions {
    ExecOptions {
        args: hook.command.clone(),
        env: to_env_list(&hook.environment),
        user: hook.user.clone(),
        working_dir: hook.working_dir.clone(),
        privileged: hook.privileged,
        ..ExecOptions::default()
    }
}

impl Engine {
    /// Runs hooks in a container.
    ///
    /// # Errors
    /// A hook cannot be run, or fails.
    pub(super) async fn run_container_hooks(&self, container: &str, phase: &str, hooks: &[Hook]) -> Result<()> {
        if hooks.is_empty() {
            return Ok(());
        }
        let engine = self.clone();
        let runtime = try_blocking(move || engine.runtime()).await?;
        let hooks_result =
            exec_lifecycle_hooks(&runtime, container, phase, hooks.iter().map(to_exec_options).collect()).await;
        hooks_result.map_err(|error| error.because(format!("container {container}")))
    }

    /// Runs the `pre_stop` hooks. A hook that exceeds the grace period does not prevent the stop. `timeout_seconds` overrides the grace
    /// period; a negative value means no limit.
    ///
    /// # Errors
    /// A hook fails, and the container keeps running.
    pub(super) async fn run_pre_stop_hooks(
        &self,
        container: &str,
        service: Option<&Service>,
        timeout_seconds: Option<i64>,
    ) -> Result<()> {
        let Some(service) = service.filter(|it| !it.pre_stop.is_empty()) else { return Ok(()) };
        let requested_ns = timeout_seconds.map(|timeout_seconds| timeout_seconds.saturating_mul(1_000_000_000));
        let grace_ns = requested_ns.or(service.stop_grace_period.map(|time| time.0)).unwrap_or(GRACE_DEFAULT_NS);
        let grace = u64::try_from(grace_ns).map_or(Duration::MAX, Duration::from_nanos);
        let (engine, hooks) = (self.clone(), service.pre_stop.iter().map(to_exec_options).collect());
        match run_pre_stop_hooks(&try_blocking(move || engine.runtime()).await?, container, hooks, grace).await {
            // A hook that tells the container's process to quit is killed with it.
            Err(error) if !self.is_exiting(container).await => Err(error.because(format!("container {container}"))),
            _ => Ok(()),
        }
    }

    /// Whether the container has exited or just does so, which also kills its hooks.
    pub(super) async fn is_exiting(&self, container: &str) -> bool {
        let wait_for_exit = async { self.wait(container, WaitCondition::NotRunning).await?.await };
        tokio::time::timeout(EXIT_RECORD_DELAY, wait_for_exit).await.is_ok()
    }
}
