//! Dry run of a plan: the managers apply it to a copy of their state, to find the steps they would reject and the
//! secrets and configs whose content changes.

use std::collections::BTreeMap;

use prost::Message as _;
use skep_cluster::api::trial::Change;
use skep_cluster::api::{RemoveServiceRequest, Trial, TryChangesRequest, UpdateBlobRequest};

use super::plan::{Asked, DATA, Plan, Step, text};
use crate::blobs::{BlobKind, NewVersion};
use crate::client::Swarm;
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::service::ServiceSpec;
use crate::error::{Error, Result};
use crate::services::{ListServices, compare};
use crate::{ErrorKind, blobs, networks};

/// Managers take 8 MiB at once. The steps of a plan are taken one by one, and may have more together.
const BYTES_MAX: usize = 7 << 20;

impl Swarm {
    /// Records why each step would be rejected, and the effects of changed secrets and configs.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`].
    pub(super) async fn try_plan(&self, plan: &mut Plan) -> Result<()> {
        let changed = plan
            .changed
            .iter()
            .map(|(id, spec)| (spec.name.as_deref().unwrap_or_default(), (id.as_str(), spec)))
            .collect();
        let changes: Vec<Result<Option<Change>>> = plan.steps.iter().map(|step| change(&changed, step)).collect();
        let mut trials = Vec::new();
        for (step, change) in plan.steps.iter_mut().zip(changes) {
            let change = change.unwrap_or_else(|error| {
                step.refuse(error.to_string());
                None
            });
            let free = match &step.asked {
                // The managers do not know this machine's own networks.
                Asked::Network(request) => self.engine().check_network_name(request).await,
                _ => Ok(()),
            };
            if let Err(error) = free {
                step.refuse(error.to_string());
            }
            trials.push(Trial { change });
        }
        if trials.iter().all(|trial| trial.change.is_none()) {
            return Ok(());
        }
        let request = TryChangesRequest { trials };
        if request.encoded_len() > BYTES_MAX {
            let words = "the plan is too large to be tried: rejected steps and changed secrets and configs will only \
                         show when it is applied";
            plan.warnings.push(words.to_owned());
            return Ok(());
        }
        let tried = match self.client().try_changes(request).await {
            Ok(tried) => tried,
            // A leader of an earlier release says so when it is asked to do it.
            Err(error) if error.kind() == ErrorKind::NotSupported => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        for (step, refusal) in plan.steps.iter_mut().zip(tried.refusals).filter(|(_, refusal)| !refusal.is_empty()) {
            step.refuse(refusal);
        }
        let replaced = plan.compared(tried.blobs.into_iter().map(NewVersion::from).collect());
        self.show_configs(plan).await?;
        let mut followers = plan.dormant_users();
        if !replaced.is_empty() {
            let services = self.list_services(&ListServices::default()).await?;
            followers.extend(services.into_iter().filter(|service| replaced.contains(&service.id)));
        }
        plan.follow(followers);
        Ok(())
    }

    /// Adds the old content of changed configs to the plan. Secret contents are never returned.
    async fn show_configs(&self, plan: &mut Plan) -> Result<()> {
        for step in &mut plan.steps {
            let Asked::Blob(kind @ BlobKind::Config, _, Some(present)) = &step.asked else { continue };
            if let Some(change) = step.changes.iter_mut().find(|change| change.field == DATA) {
                change.before = text(&self.blob(*kind, &present.id).await?.spec);
            }
        }
        Ok(())
    }
}

/// What the managers are asked for by a secret or a config that was there when it was planned.
///
/// # Errors
/// [`ErrorKind::BadArgument`].
pub(super) fn changed_blob(kind: BlobKind, present: &Blob, spec: &BlobSpec) -> Result<UpdateBlobRequest> {
    let request = blobs::respecified(kind, present, present.version.index, spec)?;
    // Empty data would mean "keep the current content".
    match request.data.is_empty() {
        true => Err(Error::bad_argument(format!("{kind} data must be larger than 0 bytes"))),
        false => Ok(request),
    }
}

/// What the managers are asked for by a step, if they can refuse it.
fn change(changed: &BTreeMap<&str, (&str, &ServiceSpec)>, step: &Step) -> Result<Option<Change>> {
    Ok(match &step.asked {
        Asked::Network(request) => Some(Change::CreateNetwork(networks::overlay(request)?)),
        Asked::Blob(kind, spec, None) => {
            let mut request = blobs::wanted(*kind, spec)?;
            // Whether it is too long shows without what it holds.
            let fits = (1..kind.bytes_max()).contains(&request.data.len());
            request.data.truncate(usize::from(fits));
            Some(Change::CreateBlob(request))
        }
        Asked::Blob(kind, spec, Some(present)) => Some(Change::UpdateBlob(changed_blob(*kind, present, spec)?)),
        Asked::Service(spec, None) => Some(compare::change(None, spec)?),
        Asked::Removal(id) => Some(Change::RemoveService(RemoveServiceRequest { r#ref: id.clone() })),
        Asked::Service(_, Some(_)) | Asked::Nothing => {
            changed.get(step.name.as_str()).map(|(id, spec)| compare::change(Some(id), spec)).transpose()?
        }
    })
}
