//! Converts a plan to the request that starts its release.

use std::collections::BTreeSet;

use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    CreateServiceRequest, ReleaseOptions, RemoveServiceRequest, ServiceSpec, StartReleaseRequest, Trial,
    UpdateServiceRequest,
};
use skep_image::PullOptions;

use super::dry_run::blob_update_request;
use super::plan::{Action, DATA_FIELD, Plan, Step, StepRequest};
use super::rollback_checks::RegistryLogins;
use crate::client::Swarm;
use crate::convert::service_to_docker::to_docker_service;
use crate::docker::service::Service;
use crate::error::{Error, Result};
use crate::host::networks;
use crate::swarm::blobs;
use crate::swarm::services::ValidatedSpec;
use crate::swarm::services::image::Pinning;

impl Swarm {
    /// Converts `deploy_plan` to the request that starts a stack release, and returns it with any warnings about the services. The caller fills in
    /// the request's `document` and `baseline_document` fields.
    pub(super) async fn build_release_request(
        &self,
        deploy_plan: &Plan,
        options: &ReleaseOptions,
        with_auth: bool,
        pull_options: &PullOptions,
    ) -> Result<(StartReleaseRequest, Vec<String>)> {
        let stored_services = self.list_stored_services(&deploy_plan.stack).await?;
        let rollback = deploy_plan.rollback.clone().unwrap_or_default();
        let mut request = StartReleaseRequest {
            stack: deploy_plan.stack.clone(),
            options: Some(ReleaseOptions { rollback_to: rollback.to, run_jobs: rollback.run_jobs, ..options.clone() }),
            restored_blobs: rollback.versions,
            ..StartReleaseRequest::default()
        };
        for name in &deploy_plan.unchanged {
            let Some(StepRequest::Service(_, Some(planned_service))) = deploy_plan.dormant.get(name) else { continue };
            let current_service = stored_services.get(name).map(|service| to_docker_service(service, None));
            request.unchanged_service_ids.push(planned_service.id.clone());
            request.unchanged_versions.insert(
                planned_service.id.clone(),
                expected_service_version(planned_service, current_service.as_ref()),
            );
        }
        let mut builder = ChangeBuilder {
            swarm: self,
            registries: pull_options,
            pinning: Pinning { as_named: true, with_auth, ..Pinning::default() },
            updated_services: updated_service_ids(&deploy_plan.steps),
            updated_blobs: deploy_plan.steps.iter().filter_map(blob_with_new_content).collect(),
            logins: if deploy_plan.rollback.is_some() {
                RegistryLogins::of(stored_services.values())
            } else {
                RegistryLogins::default()
            },
            warnings: Vec::new(),
        };
        for step in &deploy_plan.steps {
            let change = builder.build(step).await.map_err(|error| add_step_context_to_error(error, step))?;
            request.changes.extend(change.map(|change| Trial { change: Some(change) }));
        }
        Ok((request, builder.warnings))
    }
}

fn blob_with_new_content(step: &Step) -> Option<&str> {
    let StepRequest::Blob(_, _, Some(blob)) = &step.request else { return None };
    let may_change = step.action == Action::Compare || step.changes.iter().any(|change| change.field == DATA_FIELD);
    may_change.then_some(&blob.id)
}

struct ChangeBuilder<'a> {
    swarm: &'a Swarm,
    registries: &'a PullOptions,
    pinning: Pinning,
    updated_services: Vec<String>,
    updated_blobs: BTreeSet<&'a str>,
    /// The registry logins for services that a rollback recreates or switches back to another registry.
    logins: RegistryLogins,
    warnings: Vec<String>,
}

impl ChangeBuilder<'_> {
    async fn build(&mut self, step: &Step) -> Result<Option<Change>> {
        Ok(Some(match &step.request {
            StepRequest::Nothing => return Ok(None),
            StepRequest::Network(request) => Change::CreateNetwork(networks::to_overlay_request(request)?),
            StepRequest::Blob(kind, spec, None) => Change::CreateBlob(blobs::to_create_request(*kind, spec)?),
            StepRequest::Blob(kind, spec, Some(current_object)) => {
                let mut request = blob_update_request(*kind, current_object, spec)?;
                request.except_service_ids.clone_from(&self.updated_services);
                Change::UpdateBlob(request)
            }
            StepRequest::Removal(id) => Change::RemoveService(RemoveServiceRequest { r#ref: id.clone() }),
            StepRequest::Service(spec, None) => {
                let prepared_spec =
                    self.swarm.prepare_creation(ValidatedSpec::new(spec)?, self.registries, self.pinning).await?;
                Change::CreateService(CreateServiceRequest { spec: Some(self.complete(prepared_spec)) })
            }
            StepRequest::Service(spec, Some(planned_service)) => {
                let service = self.swarm.find_service(&planned_service.id).await?;
                let prepared_spec =
                    self.swarm.prepare_replacement(&service, spec, self.registries, self.pinning).await?;
                Change::UpdateService(UpdateServiceRequest {
                    version: expected_service_version(planned_service, Some(&to_docker_service(&service, None))),
                    r#ref: service.id,
                    spec: Some(self.complete(prepared_spec)),
                    ..UpdateServiceRequest::default()
                })
            }
        }))
    }

    fn complete(&mut self, (mut spec, warnings): (ServiceSpec, Vec<String>)) -> ServiceSpec {
        self.warnings.extend(warnings);
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let references = container.secrets.iter_mut().chain(&mut container.configs);
        for reference in references.filter(|reference| self.updated_blobs.contains(reference.blob_id.as_str())) {
            // The managers fill in the secret or config version that this stack release creates.
            (reference.version, reference.in_place) = (0, false);
        }
        let registry_logins = self.logins.for_image(&container.image);
        if let Some(login) = registry_logins.last().filter(|_| !registry_logins.contains(&container.registry_login)) {
            container.registry_login.clone_from(login);
        }
        spec
    }
}

/// The IDs of the services that these steps update.
fn updated_service_ids(steps: &[Step]) -> Vec<String> {
    let updated_service_id = |step: &Step| match &step.request {
        StepRequest::Service(_, Some(current_service)) => Some(current_service.id.clone()),
        _ => None,
    };
    steps.iter().filter_map(updated_service_id).collect()
}

/// The version to send with a service update. It is the planned one, so that the managers reject the update if others
/// changed the service; or the current one if only secret or config versions differ, which this deploy causes itself.
fn expected_service_version(planned_service: &Service, current_service: Option<&Service>) -> u64 {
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
    use crate::docker::blob::{Blob, BlobSpec, Data};
    use crate::docker::service::Version;
    use crate::swarm::blobs::BlobKind;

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
