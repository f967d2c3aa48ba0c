//! `stack rollback`: turns an earlier release into the input of an ordinary plan.

use std::collections::BTreeSet;

use serde_json::json;
use skep_cluster_api::{Release, ReleaseAction, ReleaseBlob, ReleaseStage, ReleaseState};
use skep_image::PullOptions;

use super::Prepared;
use super::desired::DesiredStack;
use super::plan::{Action, Change, Kind, Plan, Step, StepRequest, is_job, new_step};
use super::routes::route_secrets;
use super::state::State;
use crate::client::Swarm;
use crate::docker::service::FileReference;
use crate::error::{Error, Result};
use crate::swarm::blobs::BlobKind;

/// How a stack is rolled back.
#[derive(Debug, Clone, Copy, Default)]
pub struct RollBackStack {
    /// The release to return to. The default is the last successful release that differs from the running stack in more than a
    /// `service scale`. After a
    /// failed deploy, it is the last successful release even if that is already running.
    pub to: Option<u64>,
    /// Run the jobs that the rollback changes.
    pub run_jobs: bool,
    /// Also restore the values of the stack's secrets.
    pub with_secrets: bool,
}

/// The extra data that a `stack rollback` plan needs, such as the target release and the secret and config versions to restore.
#[derive(Debug, Clone, Default)]
pub(super) struct Rollback {
    pub(super) to: u64,
    pub(super) run_jobs: bool,
    /// Whether a service keeps a secret that has replaced one of the release's.
    pub(super) keeps_secrets: bool,
    /// The stored versions of secrets and configs that become current again.
    pub(super) versions: Vec<ReleaseBlob>,
    /// The services of releases after the rollback's target. The rollback may remove only these.
    pub(super) removable: BTreeSet<String>,
}

impl Rollback {
    /// Sets each secret and config in `state` to the version that the rollback restores, so that services are planned against those
    /// versions. Returns the plan steps that describe the version changes.
    pub(super) fn restore_versions(&self, state: &mut State) -> Vec<Step> {
        let restore_version = |version: &ReleaseBlob| {
            let (object_kind, blobs) =
                if version.is_secret { (Kind::Secret, &mut state.secrets) } else { (Kind::Config, &mut state.configs) };
            let previous_version =
                blobs.get_mut(&version.name).and_then(|blob| blob.content_version.replace(version.version));
            let version_change =
                Change { field: "Version".to_owned(), before: json!(previous_version), after: json!(version.version) };
            Step {
                changes: vec![version_change],
                ..new_step(object_kind, version.name.clone(), Action::Update, StepRequest::Nothing)
            }
        };
        self.versions.iter().map(restore_version).collect()
    }
}

impl Plan {
    /// The release that the plan returns to, if it is a rollback.
    pub fn rollback_target(&self) -> Option<u64> {
        self.rollback.as_ref().map(|rollback| rollback.to)
    }

    fn only_scales(&self) -> bool {
        let is_scaling =
            |step: &Step| !step.changes.is_empty() && step.changes.iter().all(|it| it.field.starts_with("Mode."));
        self.steps.iter().all(is_scaling)
    }
}

impl Swarm {
    /// Plans the return to an earlier release, for [`Self::release_stack`]. Changes nothing. A step whose image is no
    /// longer available is recorded as refused.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such release, or if a secret or config that it needs is gone.
    pub async fn plan_stack_rollback(
        &self,
        stack: &str,
        options: RollBackStack,
        pull_options: &PullOptions,
    ) -> Result<Plan> {
        let release_history = self.stack_history(stack).await?;
        let mut rollback_plan = match options.to {
            Some(number) => self.plan_return(stack, number, &release_history, options).await?,
            None => self.plan_return_to_last_good(stack, &release_history, options).await?,
        };
        // Clear the plan's hash (`index`). Verifying that hash requires a Compose file, and a rollback has none.
        rollback_plan.index.clear();
        self.check_rollback_images(&mut rollback_plan, pull_options).await?;
        if let Some(next_release) =
            release_history.iter().find(|release| Some(release.number) > rollback_plan.rollback_target())
        {
            let backup_notes = self.describe_backups_before(next_release, &rollback_plan).await;
            rollback_plan.warnings.extend(backup_notes);
        }
        Ok(rollback_plan)
    }

    async fn plan_return_to_last_good(
        &self,
        stack: &str,
        release_history: &[Release],
        options: RollBackStack,
    ) -> Result<Plan> {
        let has_succeeded = |release: &&Release| release.state() == ReleaseState::Succeeded;
        // A release that was rolled back is no longer good.
        let was_rolled_back = |release: &Release| {
            let later_releases =
                release_history.iter().filter(|later| later.number > release.number).filter(has_succeeded);
            later_releases.flat_map(|later| &later.options).any(|it| (1..release.number).contains(&it.rollback_to))
        };
        for release in release_history.iter().rev().filter(has_succeeded).filter(|it| !was_rolled_back(it)) {
            let plan = self.plan_return(stack, release.number, release_history, options).await?;
            // If a failed deploy has already been rolled back automatically, `deploy || rollback` must not go back any further.
            let is_running = |latest: &&Release| {
                plan.is_empty() || latest.content_digest == release.content_digest && plan.only_scales()
            };
            // A release that has changed nothing has only found the running one broken.
            let has_changed = |it: &&Release| it.services.iter().any(|service| service.action() != ReleaseAction::Keep);
            let latest_release = release_history.iter().rfind(|it| has_succeeded(it) || has_changed(it));
            let Some(latest_release) = latest_release.filter(has_succeeded).filter(is_running) else {
                return Ok(plan);
            };
            let is_rotated = |old: &ReleaseBlob| latest_release.blobs.iter().any(|new| new.id == old.id && new != old);
            let keeps_secrets = plan.rollback.as_ref().is_some_and(|rollback| rollback.keeps_secrets);
            if keeps_secrets
                || !options.with_secrets && release.blobs.iter().any(|blob| blob.is_secret && is_rotated(blob))
            {
                return Err(Error::conflict(format!(
                    "release {} differs from what runs only in the values of secrets: add --with-secrets to restore \
                     them, or choose a release with --to",
                    release.number
                )));
            }
        }
        Err(Error::not_found(format!(
            "stack {stack} has no good release that differs from what runs: see `skep stack history {stack}`"
        )))
    }

    async fn plan_return(
        &self,
        stack: &str,
        release_number: u64,
        history: &[Release],
        options: RollBackStack,
    ) -> Result<Plan> {
        let (release, desired_stack) = self.read_release(stack, release_number).await?;
        let stack_state = self.fetch_stack_state(stack).await?;
        let plan_future = async {
            self.plan_stack(&prepare_rollback(&release, desired_stack, history, &stack_state, options)?).await
        };
        plan_future.await.map_err(|error| error.because(format!("cannot return to release {release_number}")))
    }
}

pub(super) fn prepare_rollback(
    release: &Release,
    mut desired: DesiredStack,
    history: &[Release],
    state: &State,
    options: RollBackStack,
) -> Result<Prepared> {
    if release.state() != ReleaseState::Succeeded {
        if let Some(job) = find_unfinished_job(release, &desired).filter(|_| !options.run_jobs) {
            return Err(Error::conflict(format!(
                "its job {job} is not known to have completed: add --run-jobs, or choose a release that succeeded"
            )));
        }
        desired.warnings.push(format!("release {} has not succeeded", release.number));
    }
    let keeps_secrets = !options.with_secrets && keep_running_secrets(&mut desired, state);
    let restored_versions = select_versions(release, &mut desired, state, options.with_secrets)?;
    super::backups::keep_running_policies(&mut desired.services, state);
    let later_releases = history.iter().filter(|other| other.number > release.number);
    let later_services = later_releases
        .flat_map(|other| &other.services)
        .filter(|entry| !entry.is_external && entry.action() != ReleaseAction::Remove);
    let removable_services: BTreeSet<String> = later_services.map(|it| it.name.clone()).collect();
    let desired_names: BTreeSet<&String> = desired.services.iter().flat_map(|spec| &spec.name).collect();
    for name in
        state.services.keys().filter(|name| !desired_names.contains(name) && !removable_services.contains(*name))
    {
        desired.warnings.push(format!("{name} stays, because no release created it"));
    }
    let rollback = Rollback {
        to: release.number,
        run_jobs: options.run_jobs,
        versions: restored_versions,
        removable: removable_services,
        keeps_secrets,
    };
    Ok(Prepared { stack: release.stack.clone(), prune: true, desired, rollback: Some(rollback) })
}

/// Docker's way to rotate a secret is another one at the same target. Gives `desired` those, and returns whether there are any.
fn keep_running_secrets(desired: &mut DesiredStack, state: &State) -> bool {
    let target_of = |secret: &FileReference| secret.file.as_ref().and_then(|file| file.name.clone());
    let mut retired = Vec::new();
    for spec in &mut desired.services {
        let Some(running) = spec.name.as_ref().and_then(|name| state.services.get(name)) else { continue };
        let in_use = running.spec.task_template.container_spec.iter().flat_map(|it| &it.secrets).flatten();
        for secret in spec.task_template.container_spec.iter_mut().flat_map(|it| &mut it.secrets).flatten() {
            let successor =
                in_use.clone().find(|it| target_of(it) == target_of(secret) && it.secret_name != secret.secret_name);
            let Some((name, old_name)) =
                successor.and_then(|it| it.secret_name.clone().zip(secret.secret_name.clone()))
            else {
                continue;
            };
            desired
                .warnings
                .push(format!("secret {name} stays in place of {old_name}; --with-secrets restores the old one"));
            desired.external_blobs.push((BlobKind::Secret, name.clone()));
            (secret.secret_name, secret.secret_id) = (Some(name), None);
            retired.push((BlobKind::Secret, old_name));
        }
    }
    // A retired secret may have been removed, so the rollback must not ask for it.
    desired
        .secrets_and_configs
        .retain(|(kind, spec)| spec.name.clone().is_none_or(|name| !retired.contains(&(*kind, name))));
    desired.external_blobs.retain(|blob| !retired.contains(blob));
    !retired.is_empty()
}

/// Finds a job that did not complete in `release`. A rollback skips jobs by default and counts them as completed, so it would start
/// services that depend on a job, such as a migration, that never ran.
fn find_unfinished_job<'a>(release: &Release, desired: &'a DesiredStack) -> Option<&'a String> {
    let jobs = desired.services.iter().filter(|spec| is_job(spec) && spec.schedule.is_none());
    jobs.flat_map(|spec| &spec.name).find(|name| {
        release
            .services
            .iter()
            .any(|release_service| release_service.name == **name && release_service.stage() != ReleaseStage::Done)
    })
}

/// Selects the stored secret and config versions that a rollback to `release` restores. This applies only to secrets and configs whose
/// content the release does not contain. They are removed from `desired`.
fn select_versions(
    release: &Release,
    desired: &mut DesiredStack,
    state: &State,
    with_secrets: bool,
) -> Result<Vec<ReleaseBlob>> {
    let mut versions = Vec::new();
    for (is_secret, name) in used_secrets_and_configs(desired) {
        let kind = if is_secret { BlobKind::Secret } else { BlobKind::Config };
        let declaration_index = desired
            .secrets_and_configs
            .iter()
            .position(|(other_kind, spec)| *other_kind == kind && spec.name.as_ref() == Some(&name));
        let has_content = declaration_index
            .is_some_and(|declaration_index| desired.secrets_and_configs[declaration_index].1.data.is_some());
        if has_content || desired.external_blobs.contains(&(kind, name.clone())) {
            continue;
        }
        let current_object = state.secrets_or_configs(kind).get(&name).ok_or_else(|| {
            Error::not_found(format!("{kind} {name} was removed: create it again with `skep {kind} create`"))
        })?;
        let Some(release_version) = release.blobs.iter().find(|it| it.is_secret == is_secret && it.name == name) else {
            continue;
        };
        if current_object.id == release_version.id && current_object.content_version == Some(release_version.version) {
            continue;
        }
        if is_secret && !with_secrets {
            desired
                .warnings
                .push(format!("secret {name} keeps its current value; --with-secrets restores the old one"));
        } else if current_object.id != release_version.id && !is_secret {
            desired
                .warnings
                .push(format!("config {name} was removed and created again, and keeps its current content"));
        } else if current_object.id == release_version.id
            && current_object.content_versions.iter().flatten().any(|it| it.number == release_version.version)
        {
            versions.push(release_version.clone());
            if let Some(declaration_index) = declaration_index {
                desired.secrets_and_configs.remove(declaration_index);
            }
        } else {
            let remedy = if is_secret { "omit --with-secrets" } else { "deploy that release's file" };
            return Err(Error::not_found(format!("its version of {kind} {name} is no longer kept: {remedy}")));
        }
    }
    Ok(versions)
}

/// Returns every secret and config that the desired stack uses, as `(is_secret, name)` pairs. `is_secret` is false for a config.
fn used_secrets_and_configs(desired_stack: &DesiredStack) -> BTreeSet<(bool, String)> {
    let declared_objects = desired_stack
        .secrets_and_configs
        .iter()
        .filter_map(|(kind, spec)| Some((*kind == BlobKind::Secret, spec.name.clone()?)));
    let mut used_objects: BTreeSet<_> = declared_objects.collect();
    for spec in &desired_stack.services {
        used_objects.extend(route_secrets(spec).into_iter().map(|name| (true, name)));
        let Some(container) = &spec.task_template.container_spec else { continue };
        used_objects
            .extend(container.secrets.iter().flatten().filter_map(|file| Some((true, file.secret_name.clone()?))));
        used_objects
            .extend(container.configs.iter().flatten().filter_map(|file| Some((false, file.config_name.clone()?))));
    }
    used_objects
}
