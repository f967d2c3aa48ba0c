//! Verifies a volume backup by running a check command in a container created from the image of the service's task.

use std::sync::Arc;

use skep_cluster_api::{VolumeStep, VolumeStepResult};
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{Task, blob_references};
use skep_common::procfs::hostname;

use super::steps::{Step, to_entries_result};
use crate::convert::task_to_container;
use crate::convert::template::TemplateContext;
use crate::executor::ExecutorState;
use crate::executor::controller::{ensure_task_images, split_files_and_variables};
use crate::volume_data::verify::Verifier;

/// Runs the verification step. A failed command yields a result that contains an error, not an `Err`, so that its output reaches the user.
pub(super) async fn run(
    executor_state: &ExecutorState,
    step: &Arc<Step>,
    request: &VolumeStep,
) -> Result<VolumeStepResult, ExecutorError> {
    let task = request.task.clone().ok_or_else(|| ExecutorError::Fatal("the verification has no task".to_owned()))?;
    let mut task = Task::from(task);
    task.networks.clear();
    let container_template = task_to_container::container_config(&task, &hostname(), |_| None)?;
    let file_contents = render_blobs(&task, request)?;
    let container = &task.spec.container;
    ensure_task_images(executor_state, &task, request.images.get(&container.image).unwrap_or(&container.registry_auth))
        .await?;
    let run_verification = move |step: &Step| {
        let verifier = Verifier {
            runtime: &step.runtime,
            operation: &step.open_operation()?,
            items: &step.details.items,
            template: container_template,
            contents: &file_contents,
            command: &step.details.command,
            // No local timeout is needed: the leader ends the verification when its own timeout expires.
            timeout: None,
            progress: &step.progress,
        };
        verifier.run(&mut step.repository()?)
    };
    let (code, output) = step.run_on_thread(run_verification).await?;
    let last_line = skep_common::human::ellipsis(output.trim().lines().last().unwrap_or("no output"), 200);
    let error =
        if code == 0 { String::new() } else { format!("the command failed with exit code {code}: {last_line}") };
    let entries = step.details.items.iter().filter_map(|item| item.snapshot.clone()).collect();
    Ok(VolumeStepResult { error, output, ..to_entries_result(entries) })
}

/// The contents of the task's secrets and configs, in the order that starting a container expects.
fn render_blobs(task: &Task, request: &VolumeStep) -> Result<Vec<Vec<u8>>, ExecutorError> {
    if blob_references(&task.spec.container).count() != request.blobs.len() {
        return Err(ExecutorError::Fatal("the verification lacks a secret or config of its task".to_owned()));
    }
    let secrets_and_configs = Vec::from_iter(request.blobs.iter().cloned().map(Arc::new));
    let rendered_contents =
        TemplateContext::new(task, &hostname()).render_secrets_and_configs(task, &secrets_and_configs);
    let (files, variables) = split_files_and_variables(task, rendered_contents);
    files.into_iter().chain(variables).collect()
}
