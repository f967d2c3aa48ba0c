//! Runs a service's `post_start` and `pre_stop` hooks in its tasks' containers.
//!
//! Progress is recorded in the container's directory, because the agent may restart. **No hook runs twice**: the
//! outcome of a hook that was running when the agent exited is unknown. After an interrupted `post_start` the task
//! fails and its replacement starts over; after an interrupted `pre_stop` the container is stopped.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{ContainerSpec, Hook};
use skep_common::error::chain_of;
use skep_common::files::{Durability, replace_with_reserve};
use skep_runtime::ExecOptions;
use skep_runtime::asynchronous::hooks::exec_lifecycle_hooks;

use super::{ExecutorState, run_on_blocking_pool};
use crate::convert::task_to_container::stop_grace_period_seconds;

/// The marker file with the `post_start` failure reason; empty once the hooks have succeeded.
const POST_START: &str = "post-start";

/// The marker file that exists once the `pre_stop` hooks have started.
const PRE_STOP: &str = "pre-stop";

/// When a container exits, its hooks are killed, and their exits are reported before the container's. This delay keeps the failure from
/// being attributed to the hooks.
const EXIT_REPORT_DELAY: Duration = Duration::from_millis(200);

const INTERRUPTED: &str = "the agent ended while a post_start hook ran";

/// Whether the `post_start` hooks have yet to succeed in the container with this directory.
pub(super) fn is_post_start_pending(directory: &Path, container: &ContainerSpec) -> bool {
    let hooks_succeeded =
        || fs::metadata(directory.join(POST_START)).is_ok_and(|marker_metadata| marker_metadata.len() == 0);
    !container.post_start.is_empty() && !hooks_succeeded()
}

/// Runs the `post_start` hooks, or returns their recorded outcome.
pub(super) async fn run_post_start_hooks(
    executor: &ExecutorState,
    container_id: &str,
    container: &ContainerSpec,
) -> Result<(), ExecutorError> {
    let path = executor.container_directory(container_id).join(POST_START);
    match create_marker_if_absent(path.clone(), INTERRUPTED).await? {
        Some(reason) if reason.is_empty() => return Ok(()),
        Some(reason) => return Err(ExecutorError::Fatal(reason)),
        None => {}
    }
    let hook_result =
        exec_lifecycle_hooks(&executor.runtime, container_id, "post_start", to_exec_options(&container.post_start))
            .await;
    let reason = hook_result.err().map(|error| chain_of(&error)).unwrap_or_default();
    let post_start_result = run_on_blocking_pool(move || {
        write_marker_file(&path, &reason)?;
        if reason.is_empty() { Ok(()) } else { Err(ExecutorError::Fatal(reason)) }
    });
    let post_start_result = post_start_result.await;
    if post_start_result.is_err() {
        tokio::time::sleep(EXIT_REPORT_DELAY).await;
    }
    post_start_result
}

/// Runs the `pre_stop` hooks; none can prevent the stop. Returns the seconds left of the grace period.
pub(super) async fn run_pre_stop_hooks(executor: &ExecutorState, container_id: &str, container: &ContainerSpec) -> i64 {
    let grace_seconds = stop_grace_period_seconds(container);
    match create_marker_if_absent(executor.container_directory(container_id).join(PRE_STOP), "").await {
        Ok(Some(_)) => return grace_seconds,
        Ok(None) => {}
        Err(error) => {
            tracing::warn!(container.id = %container_id, %error, "cannot record the pre_stop hooks; a restarted \
                         agent would run them again")
        }
    }
    let started_at = Instant::now();
    let (hooks, grace) = (to_exec_options(&container.pre_stop), Duration::from_secs(grace_seconds.unsigned_abs()));
    if let Err(error) =
        skep_runtime::asynchronous::hooks::run_pre_stop_hooks(&executor.runtime, container_id, hooks, grace).await
    {
        tracing::warn!(container.id = %container_id, error = chain_of(&error), "a hook failed");
    }
    grace_seconds.saturating_sub_unsigned(started_at.elapsed().as_secs()).max(0)
}

/// Creates the marker file. Returns its content if it already existed.
async fn create_marker_if_absent(path: PathBuf, text: &'static str) -> Result<Option<String>, ExecutorError> {
    run_on_blocking_pool(move || match fs::read_to_string(&path) {
        Ok(existing_content) => Ok(Some(existing_content)),
        Err(error) if error.kind() == ErrorKind::NotFound => write_marker_file(&path, text).map(|()| None),
        Err(error) => Err(ExecutorError::Temporary(format!("cannot read {}: {error}", path.display()))),
    })
    .await
}

fn write_marker_file(path: &Path, text: &str) -> Result<(), ExecutorError> {
    let write_result = replace_with_reserve(path, text.as_bytes(), 0o600, Durability::Volatile);
    write_result.map_err(|error| ExecutorError::Temporary(chain_of(&error)))
}

fn to_exec_options(hooks: &[Hook]) -> Vec<ExecOptions> {
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let to_options = |hook: &Hook| ExecOptions {
        args: hook.command.clone(),
        env: hook.env.clone(),
        user: non_empty(&hook.user),
        working_dir: non_empty(&hook.dir),
        privileged: hook.privileged,
        ..ExecOptions::default()
    };
    hooks.iter().map(to_options).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn post_start_hook_stays_pending_until_its_marker_file_records_success() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(POST_START);
        let container = ContainerSpec { post_start: vec![Hook::default()], ..ContainerSpec::default() };
        assert!(
            is_post_start_pending(directory.path(), &container)
                && !is_post_start_pending(directory.path(), &ContainerSpec::default())
        );
        assert_eq!(create_marker_if_absent(path.clone(), INTERRUPTED).await.unwrap(), None);
        assert_eq!(create_marker_if_absent(path.clone(), INTERRUPTED).await.unwrap().as_deref(), Some(INTERRUPTED));
        assert!(is_post_start_pending(directory.path(), &container));
        write_marker_file(&path, "").unwrap();
        assert!(!is_post_start_pending(directory.path(), &container));
    }
}
