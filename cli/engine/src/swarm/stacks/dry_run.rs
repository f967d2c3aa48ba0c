//! Dry run of a plan: the leader checks it as a release, to find the steps that it would refuse, and the secrets and configs whose
//! content changes.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    BlobReference, ReleaseOptions, RemoveServiceRequest, Service, StartReleaseRequest, Trial, TryChangesRequest,
    UpdateBlobRequest,
};

use super::plan::{DATA_FIELD, Kind, Plan, Step, StepRequest, config_content_as_json};
use super::routes::route_secrets;
use super::state::belongs_to_stack;
use crate::client::Swarm;
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::service::ServiceSpec;
use crate::error::{Error, Result};
use crate::host::networks;
use crate::swarm::blobs::{self, BlobKind, NewVersion};
use crate::swarm::services::{ListServices, compare};

/// Managers accept 8 MiB per request.
pub(super) const REQUEST_BYTES_MAX: usize = 7 << 20;

impl Swarm {
    /// Records why each step would be rejected, and the effects of changed secrets and configs.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub(super) async fn dry_run_plan(&self, plan: &mut Plan, stored: &[Service]) -> Result<()> {
        let stored = BTreeMap::from_iter(stored.iter().map(|service| (service.id.as_str(), service)));
        let changed_specs = plan
            .changed
            .iter()
            .filter_map(|(id, spec)| Some((spec.name.as_deref()?, (*stored.get(id.as_str())?, spec))))
            .collect();
        let route_secrets = plan
            .steps
            .iter()
            .flat_map(|step| match &step.request {
                StepRequest::Service(spec, _) => route_secrets(spec),
                _ => BTreeSet::new(),
            })
            .collect();
        let changes: Vec<Result<Option<Change>>> =
            plan.steps.iter().map(|step| step_to_change(&changed_specs, &route_secrets, step)).collect();
        let mut trials = Vec::new();
        for (step, change) in plan.steps.iter_mut().zip(changes) {
            let change = change.unwrap_or_else(|error| {
                step.record_rejection(error.to_string());
                None
            });
            let name_check = match &step.request {
                // The managers do not know this host's local networks.
                StepRequest::Network(request) => self.engine().reject_duplicate_network_name(request).await,
                _ => Ok(()),
            };
            if let Err(error) = name_check {
                step.record_rejection(error.to_string());
            }
            trials.push(Trial { change });
        }
        if trials.iter().all(|trial| trial.change.is_none()) {
            return Ok(());
        }
        let rollback = plan.rollback.clone().unwrap_or_default();
        let unchanged_services = plan.dormant.values().filter_map(|request| match request {
            StepRequest::Service(_, Some(service)) => Some(service.id.clone()),
            _ => None,
        });
        let request = StartReleaseRequest {
            stack: plan.stack.clone(),
            options: Some(ReleaseOptions { rollback_to: rollback.to, ..ReleaseOptions::default() }),
            changes: trials,
            unchanged_service_ids: unchanged_services.collect(),
            restored_blobs: rollback.versions,
            ..StartReleaseRequest::default()
        };
        if request.encoded_len() > REQUEST_BYTES_MAX {
            let message = "the plan is too large to be tried: rejected steps and changed secrets and configs will only \
                         show when it is applied";
            plan.warnings.push(message.to_owned());
            for step in &mut plan.steps {
                if let StepRequest::Blob(_, _, Some(existing)) = &step.request
                    && !belongs_to_stack(existing.spec.labels.as_ref(), &plan.stack)
                {
                    step.record_rejection(format!("it does not belong to stack {}: declare it `external`", plan.stack));
                }
            }
            return Ok(());
        }
        let mut response = match plan.stack.is_empty() {
            true => self.client().try_changes(TryChangesRequest { trials: request.changes }).await?,
            false => self.try_release_with_any_leader(request).await?,
        };
        plan.warnings.append(&mut response.warnings);
        for (step, refusal) in plan.steps.iter_mut().zip(response.refusals).filter(|(_, refusal)| !refusal.is_empty()) {
            step.record_rejection(refusal);
        }
        let affected_service_ids =
            plan.record_secret_and_config_changes(response.blobs.into_iter().map(NewVersion::from).collect());
        self.fill_old_config_contents(plan).await?;
        let mut dependent_services = plan.unchanged_services_to_update();
        if !affected_service_ids.is_empty() {
            let services = self.list_services(&ListServices::default()).await?;
            dependent_services
                .extend(services.into_iter().filter(|service| affected_service_ids.contains(&service.id)));
        }
        plan.add_dependent_services(dependent_services);
        Ok(())
    }

    /// Adds the old content of changed configs to the plan. Secret contents are never returned.
    async fn fill_old_config_contents(&self, plan: &mut Plan) -> Result<()> {
        for step in &mut plan.steps {
            let StepRequest::Blob(kind @ BlobKind::Config, _, Some(existing_config)) = &step.request else { continue };
            if let Some(change) = step.changes.iter_mut().find(|change| change.field == DATA_FIELD) {
                change.before =
                    config_content_as_json(&self.get_secret_or_config(*kind, &existing_config.id).await?.spec);
            }
        }
        Ok(())
    }
}

/// The update request for a secret or config that existed at planning time.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for empty content, an invalid template or a changed template driver.
pub(super) fn blob_update_request(
    kind: BlobKind,
    existing_object: &Blob,
    spec: &BlobSpec,
) -> Result<UpdateBlobRequest> {
    let request = blobs::to_update_request(kind, existing_object, existing_object.version.index, spec)?;
    // Reject an empty secret or config. The managers would interpret empty data as "keep the current content", which only a rollback
    // intends.
    match request.data.is_empty() && spec.data.is_some() {
        true => Err(Error::bad_argument(format!("{kind} data must be larger than 0 bytes"))),
        false => Ok(request),
    }
}

/// Converts a plan step to the change that the managers validate in a dry run. Returns `None` if the step contains nothing that they could
/// reject.
fn step_to_change(
    changed_specs: &BTreeMap<&str, (&Service, &ServiceSpec)>,
    route_secrets: &BTreeSet<String>,
    step: &Step,
) -> Result<Option<Change>> {
    let changed = changed_specs.get(step.name.as_str());
    Ok(match &step.request {
        StepRequest::Network(request) => Some(Change::CreateNetwork(networks::to_overlay_request(request)?)),
        // Send the real content of a route's secret, because the managers read it.
        StepRequest::Blob(kind @ BlobKind::Secret, spec, None) if route_secrets.contains(&step.name) => {
            Some(Change::CreateBlob(blobs::to_create_request(*kind, spec)?))
        }
        StepRequest::Blob(kind, spec, None) => {
            let mut request = blobs::to_create_request(*kind, spec)?;
            // Send a one-byte placeholder that validates like the real content. It is NUL if the content cannot be an environment variable,
            // and is omitted if the content is empty or too long.
            let has_valid_size = (1..kind.bytes_max()).contains(&request.data.len());
            request.data = vec![u8::from(BlobReference::is_valid_env_value(&request.data))].into();
            request.data.truncate(usize::from(has_valid_size));
            Some(Change::CreateBlob(request))
        }
        StepRequest::Blob(kind, spec, Some(existing_object)) => {
            Some(Change::UpdateBlob(blob_update_request(*kind, existing_object, spec)?))
        }
        StepRequest::Service(spec, None) => Some(compare::to_service_change(None, spec)?),
        StepRequest::Removal(id) => Some(Change::RemoveService(RemoveServiceRequest { r#ref: id.clone() })),
        StepRequest::Nothing if step.kind != Kind::Service => None,
        StepRequest::Service(spec, Some(_)) => {
            changed.map(|(stored, _)| compare::to_service_change(Some(stored), spec)).transpose()?
        }
        StepRequest::Nothing => {
            changed.map(|(stored, spec)| compare::to_service_change(Some(stored), spec)).transpose()?
        }
    })
}
