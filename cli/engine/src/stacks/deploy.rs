//! Deploys a stack by handing its plan to the leader as a release.

use std::fmt;
use std::time::Duration;

use prost::Message as _;
use skep_cluster::api::{Release, ReleaseAction, ReleaseOptions, StartReleaseRequest};
use skep_image::PullOptions;
use tokio::time::Instant;

use super::DeployStack;
use super::desired::DesiredStack;
use super::document::Document;
use super::dry_run::REQUEST_BYTES_MAX;
use super::plan::{Action, Kind, Plan, Step, StepRequest};
use super::stepwise::add_step_context_to_error;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};

const NETWORK_RETRY_INTERVAL: Duration = Duration::from_millis(250);

const TOO_LARGE: &str = "the stack's services, secrets and configs exceed the 7 MiB of a release";

/// How long the tasks of a stack that was removed may take to leave its networks.
pub(super) const NETWORK_REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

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
    /// Warnings for the user.
    pub warnings: Vec<String>,
}

/// A deploy or rollback that has started.
#[derive(Debug, Clone, Default)]
pub struct StartedRelease {
    /// The release (the stored record of this deployment) that the swarm leader executes. `None` if the swarm cannot store releases. In
    /// that case the client has applied all changes itself and added a warning.
    pub release: Option<Release>,
    /// The deployment's services and warnings.
    pub deployed: Deployed,
}

impl Swarm {
    /// Submits a deployment plan to the leader as a stack release, and calls `report_step` for each step. The leader updates each service
    /// once its dependencies are met. The plan, not `options`, determines whether the release is a rollback.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] if the managers reject a step of the plan. [`ErrorKind::OutOfSequence`] if the stack has changed since
    /// the plan was computed. [`ErrorKind::NotSupported`] if a deploy option requires a stored stack release and the swarm cannot store
    /// one.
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
        let unsupported_reason = match self.try_release(&plan, deploy_options, options, pull_options).await? {
            Ok(started_release) => {
                plan.steps.iter().filter_map(notice_of).for_each(report_step);
                return Ok(started_release);
            }
            Err(unsupported_reason) => unsupported_reason,
        };
        let release_features = [
            ("a rollback", plan.rollback.is_some()),
            ("--atomic", options.atomic),
            ("--message", !options.message.is_empty()),
        ];
        if let Some((feature, _)) = release_features.iter().find(|(_, is_used)| *is_used) {
            return Err(Error::new(
                ErrorKind::NotSupported,
                format!("{feature} is not possible, because {unsupported_reason}"),
            ));
        }
        let mut deployed_stack = self.deploy_stepwise(plan, deploy_options, pull_options, report_step).await?;
        deployed_stack
            .warnings
            .push(format!("this deploy is not in the stack's history, because {unsupported_reason}"));
        Ok(StartedRelease { release: None, deployed: deployed_stack })
    }

    /// Tries to start the deployment plan as a stack release. The inner error says why the swarm cannot store the release.
    async fn try_release(
        &self,
        deploy_plan: &Plan,
        deploy_options: DeployStack,
        options: &ReleaseOptions,
        pull_options: &PullOptions,
    ) -> Result<Result<StartedRelease, &'static str>> {
        let Some(stack_document) = &deploy_plan.document else {
            return Ok(Err("its plan does not describe a whole stack"));
        };
        let release_history = self.list_releases(&deploy_plan.stack).await?;
        // Renew registry credentials before the release starts, or it would mistake these service updates for another client's.
        for name in deploy_plan.unchanged.iter().filter(|_| deploy_options.with_registry_auth) {
            self.renew_credentials(name, pull_options).await?;
        }
        let (mut request, warnings) =
            self.build_release_request(deploy_plan, options, deploy_options.with_registry_auth, pull_options).await?;
        request.document = stack_document.encode()?;
        if release_history.is_empty() {
            let stack_state = self.fetch_stack_state(&deploy_plan.stack).await?;
            if !stack_state.services.is_empty() {
                request.baseline_document = Document::new(&DesiredStack::default(), &stack_state, &[]).encode()?;
            }
        }
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Ok(Err(TOO_LARGE));
        }
        let release =
            self.submit_release(request, deploy_plan.steps.iter().any(|step| step.kind == Kind::Network)).await?;
        let changed_services = release.services.iter().filter(|release_service| {
            matches!(release_service.action(), ReleaseAction::Create | ReleaseAction::Update)
        });
        let services = changed_services.map(|service| service.service_id.clone()).collect();
        let deployed_stack = Deployed { services, unchanged: deploy_plan.unchanged.clone(), warnings };
        Ok(Ok(StartedRelease { release: Some(release), deployed: deployed_stack }))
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
