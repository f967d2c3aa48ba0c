//! Dry run of a plan: the managers apply it to a copy of their state, to find the steps they would reject and the
//! secrets and configs whose content changes.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use skep_cluster::api::trial::Change;
use skep_cluster::api::{BlobReference, RemoveServiceRequest, Trial, TryChangesRequest, UpdateBlobRequest};

use super::handover::early_releases;
use super::plan::{DATA_FIELD, Kind, Plan, Step, StepRequest, config_content_as_json};
use super::routes::route_secrets;
use crate::blobs::{BlobKind, NewVersion};
use crate::client::Swarm;
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::service::ServiceSpec;
use crate::error::{Error, Result};
use crate::services::{ListServices, compare};
use crate::{ErrorKind, blobs, networks};

/// Managers accept 8 MiB per request. A larger plan is applied step by step.
pub(super) const REQUEST_BYTES_MAX: usize = 7 << 20;

impl Swarm {
    /// Records why each step would be rejected, and the effects of changed secrets and configs.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`].
    pub(super) async fn dry_run_plan(&self, plan: &mut Plan) -> Result<()> {
        let changed = plan
            .changed
            .iter()
            .map(|(id, spec)| (spec.name.as_deref().unwrap_or_default(), (id.as_str(), spec)))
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
            plan.steps.iter().map(|step| step_to_change(&changed, &route_secrets, step)).collect();
        let releases = early_releases(plan);
        // Only a service's step has several trials. Secrets and configs come earlier, so their results keep their positions.
        let (mut trials, mut step_of_trial) = (Vec::new(), Vec::new());
        for (index, (step, change)) in plan.steps.iter_mut().zip(changes).enumerate() {
            for release in releases.get(&step.name).filter(|_| step.kind == Kind::Service).into_iter().flatten() {
                let change = compare::to_service_change(Some(&release.service.id), &release.service.spec)?;
                trials.push(Trial { change: Some(change) });
            }
            let change = change.unwrap_or_else(|error| {
                step.record_rejection(error.to_string());
                None
            });
            let free = match &step.request {
                // The managers do not know this host's local networks.
                StepRequest::Network(request) => self.engine().reject_duplicate_network_name(request).await,
                _ => Ok(()),
            };
            if let Err(error) = free {
                step.record_rejection(error.to_string());
            }
            trials.push(Trial { change });
            step_of_trial.resize(trials.len(), index);
        }
        if trials.iter().all(|trial| trial.change.is_none()) {
            return Ok(());
        }
        let request = TryChangesRequest { trials };
        if request.encoded_len() > REQUEST_BYTES_MAX {
            let message = "the plan is too large to be tried: rejected steps and changed secrets and configs will only \
                         show when it is applied";
            plan.warnings.push(message.to_owned());
            return Ok(());
        }
        let tried = match self.client().try_changes(request).await {
            Ok(tried) => tried,
            // An older leader has no dry run; it reports rejections when the plan is applied.
            Err(error) if error.kind() == ErrorKind::NotSupported => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        for (index, refusal) in step_of_trial.into_iter().zip(tried.refusals).filter(|(_, refusal)| !refusal.is_empty())
        {
            plan.steps[index].record_rejection(refusal);
        }
        let replaced = plan.record_secret_and_config_changes(tried.blobs.into_iter().map(NewVersion::from).collect());
        self.fill_old_config_contents(plan).await?;
        let mut followers = plan.unchanged_services_to_update();
        if !replaced.is_empty() {
            let services = self.list_services(&ListServices::default()).await?;
            followers.extend(services.into_iter().filter(|service| replaced.contains(&service.id)));
        }
        plan.add_dependent_services(followers);
        Ok(())
    }

    /// Adds the old content of changed configs to the plan. Secret contents are never returned.
    async fn fill_old_config_contents(&self, plan: &mut Plan) -> Result<()> {
        for step in &mut plan.steps {
            let StepRequest::Blob(kind @ BlobKind::Config, _, Some(present)) = &step.request else { continue };
            if let Some(change) = step.changes.iter_mut().find(|change| change.field == DATA_FIELD) {
                change.before = config_content_as_json(&self.get_secret_or_config(*kind, &present.id).await?.spec);
            }
        }
        Ok(())
    }
}

/// The update request for a secret or config that existed at planning time.
///
/// # Errors
/// [`ErrorKind::BadArgument`].
pub(super) fn blob_update_request(kind: BlobKind, present: &Blob, spec: &BlobSpec) -> Result<UpdateBlobRequest> {
    let request = blobs::to_update_request(kind, present, present.version.index, spec)?;
    // Empty data would mean "keep the current content", which only a rollback requests.
    match request.data.is_empty() && spec.data.is_some() {
        true => Err(Error::bad_argument(format!("{kind} data must be larger than 0 bytes"))),
        false => Ok(request),
    }
}

/// The change that a step requests from the managers, if it is one that they can reject.
fn step_to_change(
    changed: &BTreeMap<&str, (&str, &ServiceSpec)>,
    route_secrets: &BTreeSet<String>,
    step: &Step,
) -> Result<Option<Change>> {
    Ok(match &step.request {
        StepRequest::Network(request) => Some(Change::CreateNetwork(networks::to_overlay_request(request)?)),
        // The managers read the content of a route's secret.
        StepRequest::Blob(kind @ BlobKind::Secret, spec, None) if route_secrets.contains(&step.name) => {
            Some(Change::CreateBlob(blobs::to_create_request(*kind, spec)?))
        }
        StepRequest::Blob(kind, spec, None) => {
            let mut request = blobs::to_create_request(*kind, spec)?;
            // One byte stands for the content: none if it is too long, NUL if it cannot be an environment variable.
            let fits = (1..kind.bytes_max()).contains(&request.data.len());
            request.data = vec![u8::from(BlobReference::is_valid_env_value(&request.data))].into();
            request.data.truncate(usize::from(fits));
            Some(Change::CreateBlob(request))
        }
        StepRequest::Blob(kind, spec, Some(present)) => {
            Some(Change::UpdateBlob(blob_update_request(*kind, present, spec)?))
        }
        StepRequest::Service(spec, None) => Some(compare::to_service_change(None, spec)?),
        StepRequest::Removal(id) => Some(Change::RemoveService(RemoveServiceRequest { r#ref: id.clone() })),
        StepRequest::Nothing if step.kind != Kind::Service => None,
        StepRequest::Service(_, Some(_)) | StepRequest::Nothing => {
            changed.get(step.name.as_str()).map(|(id, spec)| compare::to_service_change(Some(id), spec)).transpose()?
        }
    })
}
