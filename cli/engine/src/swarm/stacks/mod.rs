//! Stacks: deploys a Compose file to the swarm. A plan is computed first, then handed to the leader as a release.
//!
//! ```text
//! Project, saved plan, or a release's document ─ desired ─┐
//!                                                         ├─ plan (pure) ─ dry run ─ release
//!                                          swarm ─ state ─┘
//! ```
//!
//! Names and labels are Docker's, so that other tools find the stack.
//!
//! Invariants:
//! - **Objects that already match the file are not touched**: no transaction, no task replaced.
//! - **A plan has an index**, a hash that changes when the stack or the Compose file changes.

mod addresses;
mod backups;
mod built_images;
mod deploy;
mod desired;
mod devices;
mod diff;
mod document;
mod dry_run;
mod extensions;
mod file;
mod hand_edits;
mod history;
mod names;
mod order;
mod plan;
mod privileges;
mod release_request;
mod remove;
mod retry;
mod rollback;
mod rollback_checks;
#[cfg(test)]
mod rollback_tests;
#[cfg(test)]
mod round_trip_tests;
mod route_check;
mod routes;
mod single_service;
mod spec;
mod state;
mod unset_variables;
mod unsupported_keys;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

pub use skep_cluster_api::{
    Release, ReleaseAction, ReleaseFailure, ReleaseFailureKind, ReleaseOptions, ReleaseService, ReleaseStage,
    ReleaseState,
};
use skep_common::blocking::try_blocking;
use skep_image::PullOptions;

pub use self::deploy::{Deployed, StartedRelease, StepNotice};
pub use self::history::{describe_release_failures, release_state_name};
pub use self::plan::{Action, Change, Kind, Plan, Step};
pub use self::remove::RemovedStack;
pub use self::rollback::RollBackStack;
pub use self::route_check::services_to_check;
pub use self::routes::validate_routes;
pub use self::volumes::{StackVolume, StackVolumes};
use crate::client::Swarm;
use crate::docker::service::Platform;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::host::compose::shared::invalid_project_error;
use crate::host::images::{PlatformChoice, PullPolicy};
use crate::swarm::services::ListServices;
use crate::swarm::services::compare::PinnedImage;

/// The label that holds the stack name, set on all of a stack's objects.
pub const NAMESPACE: &str = "com.docker.stack.namespace";

/// The label that holds a service's image name from before it was pinned.
const IMAGE: &str = "com.docker.stack.image";

/// When to resolve an image tag at its registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ResolveImage {
    /// Resolve image tags on every deploy.
    #[default]
    Always,
    /// Resolve an image tag only when the Compose file names a different image than the service has.
    Changed,
    /// Do not resolve image tags to digests at deploy time. Each node resolves the tag itself.
    Never,
}

impl ResolveImage {
    /// Parses a value of Docker's `--resolve-image` option.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an unknown mode.
    pub fn read(text: &str) -> Result<Self> {
        match text {
            "always" => Ok(Self::Always),
            "changed" => Ok(Self::Changed),
            "never" => Ok(Self::Never),
            _ => Err(Error::bad_argument(format!(
                "Invalid option {text} for flag --resolve-image: use always, changed or never"
            ))),
        }
    }
}

/// How a stack is deployed.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeployStack {
    /// When image tags are resolved.
    pub resolve: ResolveImage,
    /// Remove the services that the file does not have.
    pub prune: bool,
    /// Send the caller's registry credentials to the swarm.
    pub with_registry_auth: bool,
    /// A tag that the registry denies and no node has fails the deploy. Otherwise that is a warning.
    pub is_strict: bool,
}

/// The desired state of a stack: all requests to the swarm, with images pinned as the registries resolve them now.
#[derive(Debug, Clone)]
pub struct Prepared {
    stack: String,
    prune: bool,
    desired: desired::DesiredStack,
    rollback: Option<rollback::Rollback>,
}

impl Prepared {
    /// The stack's name.
    pub fn stack(&self) -> &str {
        &self.stack
    }
}

/// An image that was built for a deploy, and that a node has.
#[derive(Debug, Clone)]
pub struct BuiltImage(PinnedImage);

impl BuiltImage {
    /// `pinned_reference` is the image's name including its digest.
    pub fn new(pinned_reference: String, platforms: Vec<Platform>) -> Self {
        Self(PinnedImage { name: pinned_reference, platforms, warning: None })
    }
}

/// A stack in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stack {
    /// The stack's name.
    pub name: String,
    /// The number of services in the stack.
    pub services: usize,
}

/// Rejects an invalid stack name.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if the name is invalid.
pub fn check_name(name: &str) -> Result<()> {
    let is_allowed_char = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    match name.chars().all(is_allowed_char) && name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        true => Ok(()),
        false => Err(Error::bad_argument(format!(
            "invalid stack name: {name:?}: letters, digits, hyphens, underscores and dots, a letter or a digit first"
        ))),
    }
}

/// Filters that select the objects of a stack.
pub fn stack_filters(name: &str) -> Filters {
    let mut filters = Filters::default();
    filters.add("label", format!("{NAMESPACE}={name}"));
    filters
}

impl Swarm {
    /// The stacks, by name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn list_stacks(&self) -> Result<Vec<Stack>> {
        let mut stacks = BTreeMap::new();
        for service in self.list_services(&ListServices::default()).await? {
            if let Some(name) = service.spec.labels.as_ref().and_then(|labels| labels.get(NAMESPACE)) {
                *stacks.entry(name.clone()).or_insert(0) += 1;
            }
        }
        Ok(stacks.into_iter().map(|(name, services)| Stack { name, services }).collect())
    }

    /// Converts a project to swarm requests, resolving its images at their registries. It does not resolve the entries of `images`, which
    /// are keyed by the service's name in the Compose file. Other services that name the same image get the same entry.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] or [`crate::ErrorKind::NotSupported`] for an invalid or unsupported setting, naming its line in
    /// the Compose file.
    pub async fn prepare_stack(
        &self,
        project: &skep_compose::Project,
        options: DeployStack,
        pull_options: &PullOptions,
        images: &BTreeMap<String, BuiltImage>,
    ) -> Result<Prepared> {
        check_name(&project.name)?;
        let mut desired = desired::build_desired_stack(project)?;
        let stack_state = self.fetch_stack_state(&project.name).await?;
        // Check that the stack's external objects exist first, so that this error does not wait for registry lookups.
        stack_state.require_external_objects_exist(&desired)?;
        unset_variables::check(project, &desired, &stack_state)?;
        let mut images_by_service = built_images::earlier_builds(project, &stack_state);
        images_by_service.extend(images.clone());
        self.require_built_images_exist(project, &images_by_service).await?;
        let pinned_images = built_images::assign(project, &images_by_service, &mut desired);
        let misplaced_warnings = routes::misplaced_label_warnings(project);
        if !misplaced_warnings.is_empty() && self.reads_traefik_labels().await? {
            routes::check_misplaced_middlewares(project)?;
            desired.warnings.extend(misplaced_warnings);
        }
        let pruned_services =
            stack_state.services.keys().filter(|_| options.prune).map(String::as_str).collect::<Vec<_>>();
        let label_warnings = self.label_warnings(&Vec::from_iter(&desired.services), &pruned_services).await?;
        desired.warnings.extend(label_warnings);
        self.pin_stack_images(&mut desired, &stack_state, options, pinned_images, pull_options).await?;
        built_images::warn_of_moved_tags(project, &images_by_service, &stack_state, &mut desired);
        Ok(Prepared { stack: project.name.clone(), prune: options.prune, desired, rollback: None })
    }

    /// Rejects services that have only `build` if their image is missing on this host.
    async fn require_built_images_exist(
        &self,
        project: &skep_compose::Project,
        images: &BTreeMap<String, BuiltImage>,
    ) -> Result<()> {
        let build_only_services =
            project.services.iter().filter(|(key, service)| service.image.is_none() && !images.contains_key(*key));
        let build_only_services: Vec<(String, String)> =
            build_only_services.map(|(key, service)| (key.clone(), spec::image_name(project, key, service))).collect();
        let engine = self.engine().clone();
        let missing_image = try_blocking(move || {
            for (key, image) in build_only_services {
                if !engine.has_image(&image, &PlatformChoice::default(), PullPolicy::Missing)? {
                    return Ok(Some((key, image)));
                }
            }
            Ok(None)
        });
        match missing_image.await? {
            None => Ok(()),
            Some((key, image)) => {
                let message = format!(
                    "a swarm builds nothing, and {image} is not here: run `skep compose build` first, or deploy with --build"
                );
                Err(invalid_project_error(project.key_error(&["services", &key, "build"], message)))
            }
        }
    }

    /// Plans the stack's deployment against the current state. Changes nothing.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for a missing external resource. Steps that the managers would reject are
    /// recorded in the plan.
    pub async fn plan_stack(&self, prepared_stack: &Prepared) -> Result<Plan> {
        let mut stack_state = self.fetch_stack_state(&prepared_stack.stack).await?;
        stack_state.require_external_objects_exist(&prepared_stack.desired)?;
        let mut plan = plan::build_release_plan(prepared_stack, &mut stack_state)?;
        if prepared_stack.rollback.is_none() {
            self.refuse_dropped_protections(&mut plan, &stack_state.stored_services).await?;
            self.plan_retries(&mut plan).await?;
        }
        // A changed secret or config also replaces tasks.
        self.dry_run_plan(&mut plan, &stack_state.stored_services).await?;
        plan.set_replaced_tasks(self.tasks_replaced_by(&plan.changed).await?);
        plan.add_job_warnings();
        for step in &plan.steps {
            let is_ignored_by_docker = |privilege: &&String| {
                privileges::IGNORED_BY_DOCKER.contains(&privilege.split(':').next().unwrap_or_default())
            };
            let ignored_by_docker: Vec<&str> =
                step.grants.iter().filter(is_ignored_by_docker).map(String::as_str).collect();
            if !ignored_by_docker.is_empty() {
                plan.warnings.push(format!(
                    "{} gets what docker stack would ignore: {}",
                    step.name,
                    ignored_by_docker.join(", ")
                ));
            }
        }
        let path_warnings: BTreeSet<String> =
            prepared_stack.desired.services.iter().flat_map(|spec| self.engine().docker_path_warnings(spec)).collect();
        plan.warnings.extend(path_warnings);
        let mut deployed_specs = Vec::new();
        for spec in &prepared_stack.desired.services {
            let current_service = spec.name.as_ref().and_then(|name| stack_state.services.get(name));
            deployed_specs.push(current_service.map_or(spec, |current_service| {
                plan.changed.get(&current_service.id).unwrap_or(&current_service.spec)
            }));
        }
        let pruned = plan.steps.iter().filter(|step| step.action == Action::Remove).map(|step| step.name.clone());
        let volume_warnings = self.volume_warnings_for_specs(&plan.stack, &deployed_specs, pruned.collect()).await?;
        plan.warnings.extend(volume_warnings);
        Ok(plan)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn invalid_stack_names_are_rejected() {
        for (name, is_sound) in [("app", true), ("App-1.b_c", true), ("", false), ("-a", false), ("a b", false)] {
            assert_eq!(check_name(name).is_ok(), is_sound, "{name:?}");
        }
        assert!(ResolveImage::read("sometimes").is_err());
    }
}
