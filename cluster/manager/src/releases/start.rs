//! Starts a release: validates all its changes of services, supersedes its predecessor, and applies the first stage.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use prost::Message;
use skep_cluster_api::{
    Release, ReleaseAction, ReleaseBaseline, ReleaseBlob, ReleaseFailure, ReleaseFailureKind, ReleaseOptions,
    ReleasePlan, ReleaseRouteMove, ReleaseService, ReleaseStage, ReleaseState, ReleaseStep, StartReleaseRequest,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, BlobKind, Service, ServiceSpec};
use skep_cluster_store::releases::{is_active, release_key};
use skep_cluster_store::{AdmissionState, View};

use super::history::{self, is_in_stack};
use super::{Draft, Monitor, Validator, baseline, dependencies, handover, in_place, live_service, specs};
use crate::routes::{RouteResolver, protection};

/// The change that a release applies to one service.
pub(crate) struct ServiceChange {
    /// Its index among the request's changes; `None` for an unchanged service.
    pub position: Option<usize>,
    pub id: String,
    pub action: ReleaseAction,
    /// The service spec to deploy, with any registry password removed. For a service that is unchanged or being removed, this is its
    /// current spec.
    pub spec: ServiceSpec,
}

/// Why one change of a release cannot be made.
pub(crate) struct Refusal {
    /// Its index among the request's changes, if it has one.
    pub position: Option<usize>,
    /// Such as "create service web".
    pub step: String,
    pub error: Error,
}

impl From<Refusal> for Error {
    /// Adds Docker's wording, such as "failed to create service web".
    fn from(Refusal { step, error, .. }: Refusal) -> Self {
        Self::new(error.kind(), format!("failed to {step}: {error}"))
    }
}

impl ServiceChange {
    fn refusal(&self, error: Error) -> Refusal {
        let verb = if self.action == ReleaseAction::Create { "create" } else { "update" };
        Refusal { position: self.position, step: format!("{verb} service {}", self.spec.annotations.name), error }
    }
}

/// What a release would lead to.
pub(crate) struct Outcome {
    /// The state after all changes that are not refused.
    pub draft: Draft,
    pub refusals: Vec<Refusal>,
    route_moves: Vec<ReleaseRouteMove>,
}

/// Knows where the services' data is.
pub(crate) trait DataRules {
    /// For each of the `changed` services, why going from the first view to the second would endanger its data. `deploy` has the IDs of
    /// all services of the release.
    fn refusals(
        &self,
        views: [&View; 2],
        deploy: &BTreeSet<String>,
        changed: &[&str],
        now_ns: i64,
    ) -> Vec<Option<String>>;
}

pub(crate) struct Start<'a> {
    pub validator: &'a dyn Validator,
    pub request: &'a StartReleaseRequest,
    pub data_rules: &'a dyn DataRules,
    /// The state before the release changed any secret or config.
    pub before: &'a View,
    /// The service changes, in the order of the client's plan.
    pub changes: Vec<ServiceChange>,
    /// Whether the secrets and configs were too large for the release's first commit, so that tasks have them already.
    pub are_blobs_committed: bool,
    /// The pages that must still work after the release.
    pub working_pages: &'a BTreeMap<String, u32>,
}

impl Start<'_> {
    /// Adds the new stack release to `draft_transaction`, which must already contain the stack's networks, secrets and configs. Returns the
    /// release number.
    pub(crate) fn store(mut self, draft_transaction: &mut Draft) -> Result<u64, Error> {
        let old_versions = in_place::mark_followers(self.before, draft_transaction.view(), &mut self.changes);
        let stack = &self.request.stack;
        if let Some(change) = self.changes.iter().duplicates_by(|change| &change.spec.annotations.name).next() {
            return Err(Error::bad_argument(format!(
                "the release lists service {} twice",
                change.spec.annotations.name
            )));
        }
        let Outcome { draft: resulting_draft, refusals, route_moves } = self.try_out(draft_transaction)?;
        if let Some(refusal) = refusals.into_iter().next() {
            return Err(refusal.into());
        }
        self.admit_idle_services(draft_transaction);
        self.record_existing_stack(draft_transaction)?;
        let mut release =
            self.new_release(draft_transaction.view(), self.request.options.clone(), draft_transaction.now_ns());
        if !self.are_blobs_committed {
            in_place::postpone(draft_transaction, &old_versions);
        }
        let mut release_steps: Vec<_> = self
            .changes
            .iter()
            .map(|it| self.plan_step(it, draft_transaction.view(), resulting_draft.view()))
            .collect();
        release_steps.extend(
            self.external_services(draft_transaction.view(), &release.blobs)
                .map(|entry| (entry, ReleaseStep::default())),
        );
        let mut release_plan =
            ReleasePlan { route_moves, working_pages: self.working_pages.clone(), ..ReleasePlan::default() };
        (release.services, release_plan.steps) =
            dependencies::order_steps(release_steps, resulting_draft.view()).into_iter().unzip();
        let baseline = baseline::capture(self.before, &release, &release_plan, draft_transaction.now_ns());
        // If there is nothing to return to, a failed release keeps its services, so that they can be examined or start later.
        let is_changed =
            |name: &String| release.services.iter().any(|it| it.name == *name && it.action() != ReleaseAction::Keep);
        let mut changed_services = baseline.services.iter().filter(|it| is_changed(&it.name));
        let can_undo =
            changed_services.any(|it| release.previous_good != 0 || it.service.is_some() && !it.was_never_good);
        release.options.iter_mut().for_each(|options| options.atomic &= can_undo);
        record_needs(&mut release, &release_plan, &baseline);
        supersede_latest(draft_transaction, stack);
        history::write_data(draft_transaction, &history::plan_key(stack), &release_plan.encode_to_vec())?;
        history::write_data(draft_transaction, &history::baseline_key(stack), &baseline.encode_to_vec())?;
        let (release_number, mut release_monitor) = (release.number, Monitor::new(&release, 0, true));
        store_with_document(draft_transaction, release, &self.request.document)?;
        super::advance(self.validator, draft_transaction, stack, &mut release_monitor);
        draft_transaction.apply(history::trim_history(draft_transaction.view(), stack));
        Ok(release_number)
    }

    /// Applies all service changes to a copy of `draft`, and checks each of them. A plan shows this outcome.
    ///
    /// # Errors
    /// The changes break a route together, so that none of them is to blame.
    pub(crate) fn try_out(&self, draft: &Draft) -> Result<Outcome, Error> {
        let service_ids: BTreeSet<String> = self.changes.iter().map(|change| change.id.clone()).collect();
        let (mut result, mut refusals, mut accepted) = (draft.clone(), Vec::new(), Vec::new());
        for change in self.changes.iter().filter(|it| it.action == ReleaseAction::Remove) {
            result.remove_service(&change.id);
        }
        for change in
            self.changes.iter().filter(|it| matches!(it.action, ReleaseAction::Create | ReleaseAction::Update))
        {
            match self.validator.with_spec(result.view(), &change.id, change.spec.clone(), &service_ids) {
                Ok(service) => {
                    result.put_service(service);
                    accepted.push(change);
                }
                Err(error) => refusals.push(change.refusal(error)),
            }
        }
        let (before, after) = (draft.view(), result.view());
        let accepted_ids = Vec::from_iter(accepted.iter().map(|change| change.id.as_str()));
        let data_refusals = self.data_rules.refusals([before, after], &service_ids, &accepted_ids, draft.now_ns());
        for (change, data_refusal) in accepted.iter().zip(data_refusals) {
            let reason = self.rollback_refusal(change).or(data_refusal);
            refusals.extend(reason.map(|reason| change.refusal(Error::conflict(reason))));
        }
        if let Some(conflict) = handover::find_lasting_conflict(self.validator, before, after, &service_ids) {
            let error = Error::conflict(conflict.message.clone());
            match accepted.iter().rfind(|change| conflict.service_ids.contains(&change.id)) {
                Some(change) => refusals.push(change.refusal(error)),
                None if refusals.is_empty() => return Err(error),
                None => {}
            }
        }
        if let Some(options) = self.request.options.as_ref().filter(|_| refusals.is_empty()) {
            // A release that is watched must not succeed with a route that answers 503.
            let is_strict = options.rollback_to == 0 && (options.atomic || options.progress_timeout_ns > 0);
            protection::check(&mut RouteResolver::default(), before, after, is_strict)?;
        }
        let route_moves = handover::find_route_moves(self.validator, before, after);
        Ok(Outcome { draft: result, refusals, route_moves })
    }

    /// Refuses a rollback past a good release that has changed where the service writes.
    fn rollback_refusal(&self, change: &ServiceChange) -> Option<String> {
        let target = self.request.options.as_ref().map(|it| it.rollback_to).filter(|number| *number > 0)?;
        self.before.restorable_releases(&self.request.stack).first().filter(|last_good| target < last_good.number)?;
        self.before.rollback_refusal(&*live_service(self.before, &change.id)?, &change.spec)
    }

    /// Explicitly marks existing services that have never had a task, such as a cron service before its first run, as allowed to start.
    /// Otherwise the deploy would block them as it does newly created services.
    fn admit_idle_services(&self, draft_transaction: &mut Draft) {
        for service in self.changes.iter().filter_map(|change| live_service(self.before, &change.id)) {
            if self.before.admission(&service) == AdmissionState::Never && !super::is_held(self.before, &service) {
                draft_transaction.apply([draft_transaction.view().admit_spec(&service)]);
            }
        }
    }

    fn plan_step(&self, change: &ServiceChange, view: &View, resulting_view: &View) -> (ReleaseService, ReleaseStep) {
        let current_service = live_service(view, &change.id);
        let mut release_step = ReleaseStep::default();
        let mut entry = ReleaseService {
            name: change.spec.annotations.name.clone(),
            service_id: change.id.clone(),
            ..ReleaseService::default()
        };
        if let Some(service) = live_service(resulting_view, &change.id) {
            entry = new_entry(&service, ReleaseStage::Waiting);
            release_step.conditions.clone_from(&service.spec.after);
            if change.action != ReleaseAction::Keep {
                release_step.spec = Some(specs::following_current_versions(view, service.spec.clone()).into());
                release_step.planned_fingerprint = current_service
                    .as_ref()
                    .map(|existing_service| specs::fingerprint(&existing_service.spec))
                    .unwrap_or_default();
                release_step.keeps_replicas = current_service
                    .as_ref()
                    .is_some_and(|existing_service| existing_service.spec.mode == service.spec.mode);
            }
        }
        release_step.is_first_start =
            current_service.as_ref().is_some_and(|service| super::is_held(self.before, service));
        entry.set_action(change.action);
        entry.spec_version = current_service.map_or(0, |service| service.spec_version);
        entry.message = "waits for the other services of the release".to_owned();
        (entry, release_step)
    }

    /// The other services that got a new version of one of the release's secrets or configs.
    fn external_services(&self, view: &View, blobs: &[ReleaseBlob]) -> impl Iterator<Item = ReleaseService> {
        let changed_ids: BTreeSet<&str> = self.changes.iter().map(|change| change.id.as_str()).collect();
        let updated_services = view.services().values().filter(move |service| {
            self.before.services().get(&service.id).is_some_and(|old| old.spec_version != service.spec_version)
                && !changed_ids.contains(service.id.as_str())
                && !service.spec.mode.is_job()
                && blobs.iter().any(|blob| service.uses_secret_or_config(&blob.id))
        });
        let action = ReleaseAction::Update.into();
        updated_services.map(move |it| ReleaseService {
            action,
            is_external: true,
            ..new_entry(it, ReleaseStage::Applied)
        })
    }

    fn new_release(&self, view: &View, options: Option<ReleaseOptions>, now_ns: i64) -> Release {
        let stack = &self.request.stack;
        let belongs_to_stack = |blob: &&Blob| blob.kind != BlobKind::Login && is_in_stack(&blob.annotations, stack);
        Release {
            id: self.validator.new_id(),
            stack: stack.clone(),
            number: view.latest_release(stack).map_or(0, |latest| latest.number) + 1,
            options: Some(options.unwrap_or_default()),
            started_at_ns: now_ns,
            previous_good: view.restorable_releases(stack).first().map_or(0, |good_release| good_release.number),
            blobs: view
                .blobs()
                .values()
                .map(AsRef::as_ref)
                .filter(belongs_to_stack)
                .map(specs::current_version)
                .collect(),
            ..Release::default()
        }
    }

    /// Records the current state of a stack that was deployed without releases as the stack's first release.
    fn record_existing_stack(&self, draft: &mut Draft) -> Result<(), Error> {
        let StartReleaseRequest { stack, baseline_document, .. } = self.request;
        if baseline_document.is_empty() || draft.view().latest_release(stack).is_some() {
            return Ok(());
        }
        let options = ReleaseOptions { message: "State before the first release".to_owned(), ..Default::default() };
        let mut release = self.new_release(self.before, Some(options), draft.now_ns());
        let live_services = self.before.services().values().filter(|service| !service.pending_delete);
        let services = live_services.filter(|service| is_in_stack(&service.spec.annotations, stack));
        let services = services.sorted_by_key(|it| it.name()).collect_vec();
        release.failure = services.iter().find_map(|service| unproven_spec(self.before, service, draft.now_ns()));
        let (state, stage) = match release.failure {
            Some(_) => (ReleaseState::Failed, ReleaseStage::Applied),
            None => (ReleaseState::Succeeded, ReleaseStage::Done),
        };
        release.services = services.into_iter().map(|service| new_entry(service, stage)).collect();
        history::end_release(&mut release, state, draft.now_ns());
        if release.services.is_empty() { Ok(()) } else { store_with_document(draft, release, baseline_document) }
    }
}

/// Why the service's stored spec is not one that a rollback should return to.
fn unproven_spec(view: &View, service: &Service, now_ns: i64) -> Option<ReleaseFailure> {
    let has_waiting_tasks = super::is_held(view, service) && view.tasks_of_service(&service.id).next().is_some();
    let failure_cause =
        if !service.spec.mode.is_job() && (has_waiting_tasks || view.admission(service) == AdmissionState::Withheld) {
            "it was waiting for a dependency"
        } else if view.has_failed_update(service, now_ns) {
            "its update had failed"
        } else {
            return None;
        };
    Some(ReleaseFailure {
        kind: ReleaseFailureKind::Paused.into(),
        service: service.name().to_owned(),
        service_id: service.id.to_string(),
        cause: failure_cause.to_owned(),
        ..ReleaseFailure::default()
    })
}

fn new_entry(service: &Service, stage: ReleaseStage) -> ReleaseService {
    ReleaseService {
        name: service.name().to_owned(),
        service_id: service.id.to_string(),
        stage: stage.into(),
        image: service.spec.task.container.image.clone(),
        mounted_images: specs::mounted_images(&service.spec).collect(),
        spec_version: service.spec_version,
        ..ReleaseService::default()
    }
}

fn store_with_document(draft_transaction: &mut Draft, mut release: Release, document: &[u8]) -> Result<(), Error> {
    let mut content_hash = specs::hash(document);
    content_hash.extend(release.blobs.iter().flat_map(Message::encode_to_vec));
    release.content_digest = specs::hash(&content_hash);
    history::write_data(draft_transaction, &release_key(&release.stack, release.number), document)?;
    history::put_release(draft_transaction, release);
    Ok(())
}

/// Lists in `release` the objects, such as secret and config versions, that its pending steps and its rollback state refer to, so that they
/// are not deleted. The list is needed because `plan` and `baseline` are stored compressed.
fn record_needs(release: &mut Release, plan: &ReleasePlan, baseline: &ReleaseBaseline) {
    let baseline_specs = || {
        baseline.services.iter().filter_map(|baseline_entry| Some(baseline::saved_service(baseline_entry, None)?.spec))
    };
    let pending_specs = plan.steps.iter().filter_map(|step| step.spec.clone()).map(ServiceSpec::from);
    let needed_versions =
        baseline_specs().chain(pending_specs).flat_map(specs::needed_blobs).chain(baseline.blobs.iter().cloned());
    release.needed_blobs = needed_versions.unique_by(|blob| (blob.id.clone(), blob.version)).collect();
    let images =
        |spec: ServiceSpec| specs::mounted_images(&spec).chain([spec.task.container.image.clone()]).collect_vec();
    release.baseline_images = baseline_specs().flat_map(images).unique().collect();
}

fn supersede_latest(draft_transaction: &mut Draft, stack: &str) {
    if let Some(mut release) =
        draft_transaction.view().latest_release(stack).filter(|latest| is_active(latest)).cloned()
    {
        let has_failed = release.state() == ReleaseState::Running && release.failure.is_some();
        let final_state = if has_failed { ReleaseState::Failed } else { ReleaseState::Superseded };
        history::end_release(&mut release, final_state, draft_transaction.now_ns());
        history::put_release(draft_transaction, release);
    }
}
