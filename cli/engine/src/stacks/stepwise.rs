//! Deploys a stack by applying its plan step by step, where the swarm cannot store a release.

use std::collections::BTreeMap;

use skep_image::PullOptions;
use tokio::time::Instant;

use super::DeployStack;
use super::deploy::{Deployed, NETWORK_REMOVAL_TIMEOUT, StepNotice};
use super::dry_run::blob_update_request;
use super::handover::early_releases;
use super::plan::{Action, Kind, Plan, Step, StepRequest};
use super::state::State;
use crate::ErrorKind;
use crate::blobs::NewVersion;
use crate::client::Swarm;
use crate::convert::service_to_docker::to_docker_service;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::{Error, Result};
use crate::services::image::Pinning;
use crate::services::{UPDATE_ATTEMPTS_MAX, ValidatedSpec};

impl Swarm {
    /// Applies a plan, calling `report_step` before each step. Changes that others made after planning are not overwritten.
    ///
    /// # Errors
    /// Any swarm error: completed steps remain, and a repeated deploy resumes from there.
    pub(super) async fn deploy_stepwise(
        &self,
        plan: Plan,
        options: DeployStack,
        pull_options: &PullOptions,
        report_step: &mut dyn FnMut(StepNotice),
    ) -> Result<Deployed> {
        let mut route_releases = early_releases(&plan);
        let stack = plan.stack;
        let (resource_steps, services): (Vec<Step>, Vec<Step>) =
            plan.steps.into_iter().partition(|step| step.kind != Kind::Service);
        let mut deploy_result = Deployed { unchanged: plan.unchanged.clone(), ..Deployed::default() };
        for step in resource_steps {
            let affected_services = self.apply_resource_step(&step, &services, report_step).await;
            deploy_result.services.extend(affected_services.map_err(|error| add_step_context_to_error(error, &step))?);
        }
        if services.is_empty() && !options.with_registry_auth {
            return Ok(deploy_result);
        }
        // Fetch the state again to get the IDs of the objects that were just created.
        let stack_state = self.fetch_stack_state(&stack).await?;
        let digest_pinning = Pinning { as_named: true, with_auth: options.with_registry_auth, ..Pinning::default() };
        let mut trimmed_route_specs = BTreeMap::new();
        for mut step in services {
            for route_release in route_releases.remove(&step.name).unwrap_or_default() {
                report_step(StepNotice::new("Moving routes from", Kind::Service, route_release.service.name()));
                let release_result = self.release_routes(&route_release.service.id, &route_release.routes).await;
                release_result.map_err(|error| add_step_context_to_error(error, &step))?;
                trimmed_route_specs.insert(route_release.service.id, route_release.service.spec);
            }
            if let StepRequest::Service(_, Some(planned_service)) = &mut step.request
                && let Some(spec) = trimmed_route_specs.remove(&planned_service.id)
            {
                planned_service.spec = spec;
            }
            let step_result =
                self.apply_service_step(&step, &stack_state, pull_options, digest_pinning, report_step).await;
            let (id, warnings) = step_result.map_err(|error| add_step_context_to_error(error, &step))?;
            deploy_result.warnings.extend(warnings);
            deploy_result.services.extend(id.filter(|id| !deploy_result.services.contains(id)));
        }
        if options.with_registry_auth {
            for name in &plan.unchanged {
                self.renew_credentials(name, pull_options).await?;
            }
        }
        Ok(deploy_result)
    }

    /// Applies a network, secret or config step, and returns the services that receive a new secret or config version. A service that
    /// `later_steps` updates receives the version in that later update instead. A service rollback then returns to the previous deployment,
    /// not to a half-applied one.
    async fn apply_resource_step(
        &self,
        step: &Step,
        later_steps: &[Step],
        report_step: &mut dyn FnMut(StepNotice),
    ) -> Result<Vec<String>> {
        match &step.request {
            StepRequest::Network(request) => {
                report_step(StepNotice::new("Creating", Kind::Network, &step.name));
                // On each attempt, the managers wait a while for an overlapping network that is being removed.
                let deadline = Instant::now() + NETWORK_REMOVAL_TIMEOUT;
                while let Err(error) = self.engine().create_network(request).await {
                    if error.kind() != ErrorKind::InUse || Instant::now() > deadline {
                        return Err(error);
                    }
                }
            }
            StepRequest::Blob(kind, spec, None) => {
                report_step(StepNotice::new("Creating", step.kind, &step.name));
                self.create_blob(*kind, spec).await?;
            }
            StepRequest::Blob(kind, spec, Some(existing_object)) => {
                let mut request = blob_update_request(*kind, existing_object, spec)?;
                request.except_service_ids = updated_service_ids(later_steps);
                let version = NewVersion::from(self.client().update_blob(request).await?);
                if step.action == Action::Update || Some(version.number) != existing_object.content_version {
                    report_step(StepNotice::new("Updating", step.kind, &step.name));
                }
                return Ok(version.services);
            }
            StepRequest::Service(..) | StepRequest::Removal(_) | StepRequest::Nothing => {}
        }
        Ok(Vec::new())
    }

    /// Creates, updates or removes a service. Returns its ID if the caller should wait for its tasks.
    async fn apply_service_step(
        &self,
        step: &Step,
        state: &State,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
        report_step: &mut dyn FnMut(StepNotice),
    ) -> Result<(Option<String>, Vec<String>)> {
        let (desired_spec, planned_service) = match &step.request {
            StepRequest::Service(desired_spec, planned_service) => (desired_spec, planned_service),
            StepRequest::Removal(service_id) => {
                report_step(StepNotice::new("Removing", Kind::Service, &step.name));
                return match self.remove_service(service_id).await {
                    // Another client may have removed the service meanwhile.
                    Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                    _ => Ok((None, Vec::new())),
                };
            }
            // The secret or config update has already replaced the service's tasks.
            StepRequest::Nothing | StepRequest::Network(_) | StepRequest::Blob(..) => return Ok((None, Vec::new())),
        };
        let mut desired_spec: ServiceSpec = (**desired_spec).clone();
        state.resolve_names_to_ids(&mut desired_spec);
        let Some(planned_service) = planned_service else {
            report_step(StepNotice::new("Creating", Kind::Service, &step.name));
            let created_service = self
                .create_without_volume_warnings(ValidatedSpec::new(&desired_spec)?, pull_options, digest_pinning)
                .await?;
            return Ok((Some(created_service.id), created_service.warnings.unwrap_or_default()));
        };
        report_step(StepNotice::new("Updating", Kind::Service, &step.name));
        let mut attempt = 0;
        loop {
            attempt += 1;
            let service = self.find_service(&planned_service.id).await?;
            let version = expected_service_version(planned_service, Some(&to_docker_service(&service, None)));
            let (spec, warnings) =
                self.prepare_replacement(&service, &desired_spec, pull_options, digest_pinning).await?;
            match self.submit_replacement(&service, version, spec).await {
                // Retry on a version conflict, because the managers write to a service after an earlier plan step has changed a route to
                // it.
                Err(error) if attempt < UPDATE_ATTEMPTS_MAX && error.kind() == ErrorKind::OutOfSequence => {}
                update_result => return update_result.map(|_| (Some(service.id), warnings)),
            }
        }
    }
}

/// The IDs of the services that these steps update.
pub(super) fn updated_service_ids(steps: &[Step]) -> Vec<String> {
    let updated_service_id = |step: &Step| match &step.request {
        StepRequest::Service(_, Some(current_service)) => Some(current_service.id.clone()),
        _ => None,
    };
    steps.iter().filter_map(updated_service_id).collect()
}

/// The version to send with a service update. It is the planned one, so that the managers reject the update if others
/// changed the service; or the current one if only secret or config versions differ, which this deploy causes itself.
pub(super) fn expected_service_version(planned_service: &Service, current_service: Option<&Service>) -> u64 {
    let comparable_spec = |service: &Service| {
        let mut spec = service.spec.clone();
        if let Some(container) = &mut spec.task_template.container_spec {
            let files = container.secrets.iter_mut().chain(&mut container.configs).flatten();
            files.for_each(|file| file.content_version = None);
        }
        spec
    };
    current_service
        .filter(|current_service| comparable_spec(current_service) == comparable_spec(planned_service))
        .unwrap_or(planned_service)
        .version
        .index
}

/// Adds Docker's message for a failed step to an error.
pub(super) fn add_step_context_to_error(error: Error, step: &Step) -> Error {
    let verb = match step.action {
        Action::Create => "create",
        Action::Remove => "remove",
        Action::Update | Action::Replace | Action::Compare => "update",
    };
    error.because(format!("failed to {verb} {} {}", step.kind.word(), step.name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::blobs::BlobKind;
    use crate::docker::blob::{Blob, BlobSpec, Data};
    use crate::docker::service::Version;

    #[test]
    fn stack_deploy_sends_planned_service_version_if_spec_changed_after_planning() {
        let service = |index: u64, image: &str, content: u64| {
            let config = json!({ "ConfigID": "c", "ContentVersion": content });
            let container = json!({ "Image": image, "Configs": [config] });
            let spec = json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": container } });
            Service { version: Version { index }, spec: serde_json::from_value(spec).unwrap(), ..Service::default() }
        };
        let planned = service(7, "a", 1);
        assert_eq!(
            expected_service_version(&planned, Some(&service(9, "a", 2))),
            9,
            "another config is no change of the service"
        );
        assert_eq!(expected_service_version(&planned, Some(&service(9, "b", 1))), 7);
        assert_eq!(expected_service_version(&planned, None), 7);

        let present = Blob { id: "s".to_owned(), version: Version { index: 5 }, ..Blob::default() };
        let spec = |text: &str| BlobSpec { data: Some(Data(text.as_bytes().to_vec())), ..BlobSpec::default() };
        let request = blob_update_request(BlobKind::Secret, &present, &spec("word")).unwrap();
        assert_eq!((request.r#ref.as_str(), request.seen_version), ("s", 5));
        assert!(blob_update_request(BlobKind::Secret, &present, &spec("")).is_err(), "it would keep what it holds");
    }
}
