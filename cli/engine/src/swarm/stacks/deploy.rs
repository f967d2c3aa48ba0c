//! Deploys a stack by handing its plan to the leader as a release.

use std::fmt;
use std::time::Duration;

use prost::Message as _;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{Release, ReleaseAction, ReleaseOptions, StartReleaseRequest, Trial};
use skep_image::PullOptions;
use tokio::time::Instant;

use super::DeployStack;
use super::desired::DesiredStack;
use super::document::Document;
use super::dry_run::REQUEST_BYTES_MAX;
use super::plan::{Action, DATA_FIELD, Kind, Plan, Step, StepRequest};
use super::release_request::add_step_context_to_error;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};

const NETWORK_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long the tasks of a stack that was removed may take to leave its networks.
const NETWORK_REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// A progress message about one step of a stack deployment, worded like Docker's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepNotice {
    verb: &'static str,
    kind: Kind,
    name: String,
}

impl fmt::Display for StepNotice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {} {}", self.verb, self.kind.word(), self.name)
    }
}

impl StepNotice {
    pub(super) fn new(verb: &'static str, kind: Kind, name: &str) -> Self {
        Self { verb, kind, name: name.to_owned() }
    }
}

/// A stack that is deployed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deployed {
    /// IDs of the services whose tasks are being created or replaced, in dependency order.
    pub services: Vec<String>,
    /// Names of the services that already matched the file. They are not necessarily running.
    pub unchanged: Vec<String>,
    /// Names of the secrets that get a new value.
    pub changed_secrets: Vec<String>,
    /// Warnings for the user.
    pub warnings: Vec<String>,
}

/// A deploy or rollback that has started.
#[derive(Debug, Clone, Default)]
pub struct StartedRelease {
    /// The release that the leader carries out.
    pub release: Release,
    /// The deployment's services and warnings.
    pub deployed: Deployed,
}

impl Swarm {
    /// Submits a deployment plan to the leader as a stack release, and calls `report_step` for each step. The leader updates each service
    /// once its dependencies are met. The plan, not `options`, determines whether the release is a rollback.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] if the managers reject a step of the plan. [`ErrorKind::OutOfSequence`] if the stack has changed since
    /// the plan was computed.
    pub async fn release_stack(
        &self,
        plan: Plan,
        deploy_options: DeployStack,
        options: &ReleaseOptions,
        pull_options: &PullOptions,
        report_step: &mut dyn FnMut(StepNotice),
    ) -> Result<StartedRelease> {
        if let Some((step, reason)) = plan.steps.iter().find_map(|step| Some((step, step.refused.clone()?))) {
            return Err(add_step_context_to_error(Error::bad_argument(reason), step));
        }
        let stack_document =
            plan.document.as_ref().ok_or_else(|| Error::bad_argument("the plan is not for a stack"))?;
        let release_history = self.list_releases(&plan.stack).await?;
        // Renew registry credentials before the release starts, or it would mistake these service updates for another client's.
        for name in plan.unchanged.iter().filter(|_| deploy_options.with_registry_auth) {
            self.renew_credentials(name, pull_options).await?;
        }
        // An explicit failure action in the file wins.
        let options = &ReleaseOptions {
            atomic: options.atomic && !plan.steps.iter().any(stays_after_failure),
            ..options.clone()
        };
        let (mut request, warnings) =
            self.build_release_request(&plan, options, deploy_options.with_registry_auth, pull_options).await?;
        request.document = stack_document.encode()?;
        if release_history.is_empty() {
            let stack_state = self.fetch_stack_state(&plan.stack).await?;
            if !stack_state.services.is_empty() {
                request.baseline_document = Document::new(&DesiredStack::default(), &stack_state, &[]).encode()?;
            }
        }
        if request.encoded_len() > REQUEST_BYTES_MAX {
            self.upload_blobs(&mut request).await?;
        }
        let release = self.submit_release(request, plan.steps.iter().any(|step| step.kind == Kind::Network)).await?;
        let changed_services = release.services.iter().filter(|release_service| {
            matches!(release_service.action(), ReleaseAction::Create | ReleaseAction::Update)
        });
        let services = changed_services.map(|service| service.service_id.clone()).collect();
        let is_new_value =
            |step: &&Step| step.kind == Kind::Secret && step.changes.iter().any(|it| it.field == DATA_FIELD);
        let changed_secrets = plan.steps.iter().filter(is_new_value).map(|step| step.name.clone()).collect();
        let deployed_stack = Deployed { services, unchanged: plan.unchanged.clone(), changed_secrets, warnings };
        plan.steps.iter().filter_map(notice_of).for_each(report_step);
        Ok(StartedRelease { release, deployed: deployed_stack })
    }

    /// Stores the secrets and configs of a request that is too large, and takes them out of it. Its services get them in the release.
    async fn upload_blobs(&self, request: &mut StartReleaseRequest) -> Result<()> {
        let is_blob = |trial: &mut Trial| matches!(trial.change, Some(Change::CreateBlob(_) | Change::UpdateBlob(_)));
        let blobs = Vec::from_iter(request.changes.extract_if(.., is_blob));
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Err(Error::bad_argument("the stack's services exceed the 7 MiB of a release: split the stack"));
        }
        for blob in blobs {
            match blob.change {
                Some(Change::CreateBlob(blob)) => drop(self.client().create_blob(blob).await?),
                Some(Change::UpdateBlob(blob)) => drop(self.client().update_blob(blob).await?),
                _ => {}
            }
        }
        Ok(())
    }

    /// Retries while a network that is being removed still holds the addresses of a new one.
    async fn submit_release(&self, request: StartReleaseRequest, creates_networks: bool) -> Result<Release> {
        let deadline = Instant::now() + NETWORK_REMOVAL_TIMEOUT;
        loop {
            match self.client().start_release(request.clone()).await {
                Err(error) if creates_networks && error.kind() == ErrorKind::InUse && Instant::now() < deadline => {
                    tokio::time::sleep(NETWORK_RETRY_INTERVAL).await;
                }
                start_result => return Ok(start_result?),
            }
        }
    }
}

/// Whether the step updates a service whose file asks for a failed update to pause or to continue.
fn stays_after_failure(step: &Step) -> bool {
    let StepRequest::Service(spec, Some(_)) = &step.request else { return false };
    spec.update_config.as_ref().and_then(|it| it.failure_action.as_deref()).is_some_and(|action| action != "rollback")
}

/// The progress message for a step. `None` for a service outside the file, which is only updated because a secret or config changed.
fn notice_of(step: &Step) -> Option<StepNotice> {
    let verb = match step.action {
        Action::Create => "Creating",
        Action::Remove => "Removing",
        Action::Update | Action::Replace | Action::Compare => "Updating",
    };
    let is_indirect_update = step.kind == Kind::Service && matches!(step.request, StepRequest::Nothing);
    (!is_indirect_update).then(|| StepNotice::new(verb, step.kind, &step.name))
}
